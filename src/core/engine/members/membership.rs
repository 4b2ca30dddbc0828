//! [`Membership`] holds the state of all modules in `members`: the cluster's id, its members, their liveness and the
//! links that this node needs. The replica changes it through a `MembershipContext`, and others read it through a
//! [`MembershipView`].

use std::collections::{BTreeMap, BTreeSet};

use super::Electorate;
use super::expiry::AbsenceTimers;
use super::forgetting::ForgetTimers;
use super::freshness::{HasDataFlag, WakeDetector};
use super::gate::{self, FEATURE_LEVEL, LEVEL_OF_0_5};
use super::host_metrics::HostMetricsTable;
use super::incarnations::LiveIncarnations;
use super::member::{Member, Members};
use super::overview::{Overviews, VoterlessReach};
use super::peer::Peers;
use super::probes::Prober;
use super::tree::RelayTree;
use crate::clock::{Clock, ClusterId, NodeId, ReplicaId};
use crate::document::Document;
use crate::engine::keys::ReplicaIdentity;
use crate::engine::message::{FoundingReadiness, HostMetrics, MemberAttributes, Message, Overview};
use crate::engine::outbox::Outbox;
use crate::engine::paxos::{LeaseState, QuorumError};
use crate::engine::state::State;
use crate::engine::{Config, Liveness, Now};

/// This node's knowledge of its cluster: the cluster's id, the members and their liveness, and the links that this node
/// needs.
#[derive(Debug)]
pub(in crate::engine) struct Membership {
    pub(super) cluster: Option<ClusterId>,
    /// True if the cluster id is on the disk. The node does not act on the id before that.
    is_cluster_durable: bool,
    pub(super) founding: FoundingReadiness,
    pub(super) data: HasDataFlag,
    /// True if this node has caught up with another member since this start.
    pub(super) has_synced: bool,
    pub(super) members: Members,
    /// The tree along which members forward batches. It is updated when a heartbeat is due. `None` in a full mesh.
    pub(super) tree: Option<RelayTree>,
    pub(super) tree_due: bool,
    /// The links that the tree and the voters need. A new one has the time by which it must be open, in ms.
    pub(super) wanted: BTreeMap<NodeId, Option<u64>>,
    pub(super) overviews: Overviews,
    pub(super) reach: VoterlessReach,
    pub(super) wake_detector: WakeDetector,
    pub(super) attributes: MemberAttributes,
    /// True while this node refuses writes.
    pub(in crate::engine) cannot_write: bool,
    /// The time at which this process began an orderly stop, in ms.
    pub stopping_since_ms: Option<u64>,
    pub(super) prober: Prober,
    pub(super) host_metrics: HostMetricsTable,
    pub(super) incarnations: LiveIncarnations,
    pub(super) absences: AbsenceTimers,
    pub(super) forget_timers: ForgetTimers,
    pub(super) own_expiry_count: u64,
    pub(super) unreachable: Vec<NodeId>,
    /// The version of the voters with which `unreachable` was computed, and whether this node voted. `None` after a
    /// change of the members or of their overviews.
    pub(super) unreachable_for: Option<(u64, bool)>,
    /// The members whose document or link has changed since then.
    pub(super) changed: BTreeSet<NodeId>,
    /// Maps a number of disks to the ops that a voter has confirmed to be on that many disks.
    pub(super) counted_copies: BTreeMap<usize, Clock>,
}

/// Answers questions about the members: who is alive, which ops they have, and whether this node is up to date.
#[derive(Clone, Copy, Debug)]
pub struct MembershipView<'a> {
    pub(in crate::engine) membership: &'a Membership,
    pub(in crate::engine) config: &'a Config,
    pub(in crate::engine) own: &'a ReplicaIdentity,
    pub(in crate::engine) state: &'a State,
    pub(in crate::engine) electorate: Electorate<'a>,
    pub(in crate::engine) durable: &'a Clock,
    pub(in crate::engine) peers: &'a Peers,
}

/// The fields of the replica that [`Membership`] borrows for one call. It can change the links to peers and emit
/// outputs, but it can only read the documents and the voters.
pub(in crate::engine) struct MembershipContext<'a> {
    pub now: Now,
    pub config: &'a Config,
    pub own: &'a ReplicaIdentity,
    pub state: &'a State,
    pub electorate: Electorate<'a>,
    /// The ops on this node's disk.
    pub durable: &'a Clock,
    pub peers: &'a mut Peers,
    pub out: &'a mut Outbox,
}

impl MembershipContext<'_> {
    pub(super) fn send(&mut self, peer: NodeId, message: &Message<'_>) {
        self.peers.send(peer, message, self.state.replica_table(), self.out);
    }
}

impl Membership {
    /// `cluster` and `has_data` are the rows of the store, if it has them.
    pub fn load(cluster: Option<ClusterId>, has_data: Option<bool>, now: Now) -> Self {
        Self {
            cluster,
            is_cluster_durable: cluster.is_some(),
            founding: FoundingReadiness::Never,
            data: HasDataFlag::load(has_data),
            has_synced: false,
            members: Members::default(),
            tree: None,
            tree_due: true,
            wanted: BTreeMap::new(),
            overviews: Overviews::default(),
            reach: VoterlessReach::default(),
            wake_detector: WakeDetector::new(now),
            attributes: MemberAttributes::ORDINARY,
            cannot_write: false,
            stopping_since_ms: None,
            prober: Prober::default(),
            host_metrics: HostMetricsTable::default(),
            incarnations: LiveIncarnations::default(),
            absences: AbsenceTimers::default(),
            forget_timers: ForgetTimers::default(),
            own_expiry_count: 0,
            unreachable: Vec::new(),
            unreachable_for: None,
            changed: BTreeSet::new(),
            counted_copies: BTreeMap::new(),
        }
    }

    pub(super) fn view<'a>(&'a self, cx: &'a MembershipContext<'_>) -> MembershipView<'a> {
        let MembershipContext { config, own, state, electorate, durable, .. } = *cx;
        MembershipView { membership: self, config, own, state, electorate, durable, peers: cx.peers }
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    pub fn tree(&self) -> Option<&RelayTree> {
        self.tree.as_ref()
    }

    /// This node's own overview.
    pub fn overview(&self) -> &Overview {
        &self.overviews.own
    }

    /// The id of the cluster, once it is on the disk.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.is_cluster_durable)
    }

    /// The id of the cluster, also before it is on the disk.
    pub fn chosen_cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Makes this node the first member of a new cluster.
    pub fn found_cluster(&mut self, cluster: ClusterId, config: &Config, out: &mut Outbox) {
        self.cluster = Some(cluster);
        self.data.is_set = true;
        self.open_gate(FEATURE_LEVEL, config);
        out.commit.request();
    }

    /// Call this after a commit with the cluster's id. Returns the id if it was not on the disk before.
    pub fn on_cluster_stored(&mut self) -> Option<ClusterId> {
        self.cluster.filter(|_| !std::mem::replace(&mut self.is_cluster_durable, true))
    }

    /// Follows a change of a member's document. `member` is what `document` now says.
    pub fn set_member(
        &mut self,
        node: NodeId,
        member: Option<Member>,
        document: Option<&Document>,
        own: &NodeId,
        config: &Config,
    ) {
        let place = |member: Option<&Member>| member.map(|member| (member.left, member.region.clone()));
        if place(self.members.get(&node)) != place(member.as_ref()) {
            self.tree_due = true;
            self.unreachable_for = None;
        }
        self.changed.insert(node);
        if member.as_ref().is_none_or(|member| member.left) {
            self.host_metrics.forget(&node);
            self.incarnations.forget(&node);
        }
        self.members.gate.update(node, member.as_ref());
        self.open_gate(self.members.gate.recorded(), config);
        self.members.shrink_queue.update(node, document.filter(|_| member.as_ref().is_some_and(|member| member.left)));
        let has_expired = member.as_ref().is_some_and(Member::has_expired);
        self.own_expiry_count += u64::from(node == *own && has_expired && !self.members.has_expired(own));
        match member.as_ref().is_some_and(|member| !member.left && member.absent_ms > 0) {
            true => self.absences.recorded.insert(node),
            false => self.absences.recorded.remove(&node),
        };
        self.forget_timers.update(node, member.as_ref());
        self.members.set(node, member);
        self.members.record_expiry(node, document.filter(|_| has_expired));
    }

    /// Follows a change of a document with marks. Returns the forgotten nodes that still have a member document.
    pub fn read_marks(&mut self, document: &Document) -> Vec<NodeId> {
        self.members.read_marks(document);
        self.members.keys().copied().filter(|node| self.members.is_forgotten(node)).collect()
    }

    /// Opens the gate up to this level, for this process. The record follows once this node has a member document.
    pub fn open_gate(&mut self, level: u64, config: &Config) {
        self.members.gate.opened = self.members.gate.opened.max(level.min(gate::own_level(config)));
        self.require_level(level, config);
    }

    /// Raises [`Members::required_level`] to this level.
    pub fn require_level(&mut self, level: u64, config: &Config) {
        self.members.gate.required = self.members.gate.required.max(level.min(gate::own_level(config)));
    }

    /// Starts with the required level that the store has, or with the level of this version's own writes.
    pub fn load_required_level(&mut self, level: u64, config: &Config) {
        self.require_level(level.max(LEVEL_OF_0_5), config);
        self.members.gate.stored = level;
    }

    /// True if [`Members::required_level`] has risen since the last call.
    pub fn take_required_level_rise(&mut self) -> bool {
        self.members.gate.take_rise()
    }

    pub fn set_host_metrics(&mut self, values: &[u8], cx: &MembershipContext<'_>) {
        self.host_metrics.set_own(values, cx);
    }

    pub fn request_host_metrics(&mut self, cx: &mut MembershipContext<'_>) {
        self.host_metrics.request(&self.members, cx);
    }

    pub fn on_host_metrics_request(&self, peer: NodeId, cx: &mut MembershipContext<'_>) {
        self.host_metrics.on_request(peer, cx);
    }

    pub fn on_host_metrics(
        &mut self,
        peer: NodeId,
        answers: bool,
        hosts: Vec<HostMetrics>,
        cx: &MembershipContext<'_>,
    ) {
        self.host_metrics.on_metrics(peer, answers, hosts, &self.members, cx);
    }
}

impl<'a> MembershipView<'a> {
    /// True if this node reaches enough voters for a decision.
    pub fn has_quorum(&self) -> bool {
        self.check_quorum().is_ok()
    }

    /// Returns an error with the reason if this node cannot get a decision now.
    pub fn check_quorum(&self) -> Result<(), QuorumError> {
        self.electorate.check_quorum(self.peers)
    }

    /// The number of voters that this node can ask now, and the number of all voters.
    pub fn voters_reached(&self) -> (usize, usize) {
        self.electorate.voters_reached(self.peers)
    }

    /// The lease state of a held lock, from local knowledge. Only voters receive renewals.
    pub fn lease_state(&self, name: &str, now: Now) -> LeaseState {
        match self.has_quorum() && self.electorate.is_local_voter() {
            true => self.electorate.lease_timers.lease_state(name, now.mono_us),
            false => LeaseState::Unknown,
        }
    }

    /// True if this node has the lowest id of all reachable members. Each side of a partition has such a node.
    pub fn is_leader(&self) -> bool {
        self.members().is_leader(&self.own.id.node, |node| self.liveness(node))
    }

    pub(in crate::engine) fn members(&self) -> &'a Members {
        &self.membership.members
    }

    pub(in crate::engine) fn cluster(&self) -> Option<ClusterId> {
        self.membership.cluster()
    }

    /// True if this node's own document says that it is a member.
    pub(in crate::engine) fn is_member(&self) -> bool {
        self.members().is_present(&self.own.id.node)
    }

    /// The attributes of this node, or the last ones that a peer has sent. All other nodes have the default.
    pub fn attributes(&self, node: &NodeId) -> MemberAttributes {
        let of_peer = || self.peers.get(node).map(|peer| peer.attributes).unwrap_or_default();
        if *node == self.own.id.node { self.membership.attributes } else { of_peer() }
    }

    /// How often this process has learned that its node had expired.
    pub fn own_expiry_count(&self) -> u64 {
        self.membership.own_expiry_count
    }

    /// True if the replica ran on this host before. Such a replica belongs to an earlier start of this node, or to a
    /// lost node that this node replaced under the same name.
    pub fn is_predecessor(&self, replica: &ReplicaId) -> bool {
        let is_replaced = |member: &Member| member.left && member.name == self.config.name;
        let is_of_host =
            replica.node == self.own.id.node || self.membership.members.get(&replica.node).is_some_and(is_replaced);
        is_of_host && *replica != self.own.id
    }

    /// The newest metrics of a host that this node has.
    pub fn host_metrics(&self, node: &NodeId, now: Now) -> Option<HostMetrics> {
        self.membership.host_metrics.get(node, now)
    }

    /// True if this node must ask for the metrics of some hosts, and has not asked just now.
    pub fn may_request_host_metrics(&self, now: Now) -> bool {
        self.membership.host_metrics.may_request(self.members(), self.config, now)
    }

    /// True until all live peers have answered the last request for the metrics of hosts.
    pub fn awaits_host_metrics(&self) -> bool {
        self.membership.host_metrics.awaited().iter().any(|node| self.link_liveness(node) == Liveness::Alive)
    }
}

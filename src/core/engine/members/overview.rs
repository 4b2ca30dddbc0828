//! Tells each node whether the members that it has no link to are alive, and computes which ops all members have
//! stored. Clean-ups, such as the removal of tombstones, depend on that.
//!
//! Every member has a link to each voter. So only the voters hear from all members of a large cluster. Each voter
//! sends its [`Overview`] to its peers. A node uses it only for members about which it has no direct knowledge.
//!
//! One voter is enough to tell a node about all members. On a side of a partition that has no voter, the neighbours do
//! it, along the relay tree that batches take. The members form groups there, and *gateways* link the groups. A gateway
//! tells the other group which members of its own group it reaches. The gateway there tells its own group. No report
//! flows back to its source, so a dead member cannot stay alive in a loop.
//!
//! Each report also names the incarnations that the members run. A report can overtake the first writes of a restarted
//! member, and must not make what it wrote before the restart look current again.
//!
//! Two clocks come from the overviews:
//!
//! - The *stable clock* covers the ops on the disk of every member. It stops while one member is off.
//! - The *clean-up clock* skips the members that are *away*: those that have lacked ops for
//!   [`Limits::away_ms`](crate::engine::Limits::away_ms). It also skips an ephemeral member that was lost before it
//!   reported any op of this process. Such a member would hold the clock at zero until it expires, and by then another
//!   one has often been lost in the same way.
//!
//! Neither clock may decide what a reader sees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::membership::MembershipContext;
use super::{Membership, MembershipView};
use crate::clock::{Clock, NodeId, ReplicaId};
use crate::engine::message::{IncarnationKeys, Message, Overview, ReachReport};
use crate::engine::paxos::Voters;
use crate::engine::{Liveness, Mutant};

/// After this time without a voter, the reports decide who is a gateway, in ms.
const VOTERLESS_MS: u64 = 3_000;
/// A node that has not heard a voter since its start waits this much longer for each member, in ms. After a power cut,
/// all members dial the voters at once. If each then took itself for the last gateway, it would dial all the others.
const START_MS_PER_MEMBER: u64 = 300;
const START_MS_MAX: u64 = 60_000;

/// This node's own [`Overview`], and the latest ones that it has received from the voters. An overview says which
/// members a voter reaches and which ops all members have stored, so a node learns from it about members that it has no
/// link to.
#[derive(Debug, Default)]
pub(super) struct Overviews {
    /// This node's own view. Its sets are empty unless this node is a voter.
    pub own: Overview,
    /// The overview that this voter sent last.
    sent: Overview,
    /// The last overview of each voter that this node reaches.
    received: BTreeMap<NodeId, Arc<Overview>>,
    /// For each member, the time in ms at which it will count as away, unless it reports this clock before.
    deadlines: BTreeMap<NodeId, (u64, Arc<Clock>)>,
}

impl Overviews {
    pub fn is_unwritable(&self, node: &NodeId) -> bool {
        self.received.values().any(|overview| overview.unwritable.contains(node))
    }
}

/// What a node in a large cluster knows while it is cut off from all voters: since when that has lasted, and which
/// members its neighbours report as reachable. These reports replace the voters' view of who is alive.
#[derive(Debug, Default)]
pub(super) struct VoterlessReach {
    /// The time since which this node hears no voter, in ms.
    since_ms: Option<u64>,
    had_voter_overview: bool,
    /// True if this node has heard no voter for [`VOTERLESS_MS`].
    pub is_voterless: bool,
    /// The members that the neighbours reach. Empty while this node hears a voter.
    pub members: BTreeSet<NodeId>,
    /// The incarnations that these members run.
    incarnations: IncarnationKeys,
}

impl<'a> MembershipView<'a> {
    /// The status of a member. If this node needs no link to the member, the view of the voters counts, or else that of
    /// the neighbours. A member about which nothing is known counts as down.
    pub fn liveness(&self, node: &NodeId) -> Liveness {
        match self.link_liveness(node) {
            Liveness::Alive => Liveness::Alive,
            _ if self.is_vouched_for(node) => Liveness::Alive,
            _ if self.membership.reach.members.contains(node) && !self.wants_link(node) => Liveness::Alive,
            liveness => liveness,
        }
    }

    /// The status of this node's own link to a member.
    pub fn link_liveness(&self, node: &NodeId) -> Liveness {
        if *node == self.own.id.node {
            return Liveness::Alive;
        }
        self.peers.get(node).map_or(Liveness::Down, |peer| peer.liveness)
    }

    /// The current members that this node cannot reach. If it needs no link to a member, the view of the voters counts.
    pub fn unreachable(&self) -> &'a [NodeId] {
        &self.membership.unreachable
    }

    /// True if this node is a voter, or has the overview of one.
    pub(super) fn has_voter_overview(&self) -> bool {
        self.electorate.is_local_voter() || !self.membership.overviews.received.is_empty()
    }

    /// The members that any voter counts as away.
    pub fn away(&self) -> BTreeSet<NodeId> {
        let Overviews { own, received, .. } = &self.membership.overviews;
        received.values().flat_map(|overview| &overview.away).chain(&own.away).copied().collect()
    }

    /// The ops that all members had on their disks a few seconds ago, except those that are [away](Self::away).
    pub fn cleanup_clock(&self) -> &'a Clock {
        &self.membership.overviews.own.cleanup
    }

    /// A result of [`Self::stable_clock`] from the last few seconds.
    pub fn recent_stable_clock(&self) -> &'a Clock {
        &self.membership.overviews.own.stable
    }

    /// True if any voter counts the member as away.
    pub(super) fn is_away(&self, node: &NodeId) -> bool {
        let Overviews { own, received, .. } = &self.membership.overviews;
        own.away.contains(node) || received.values().any(|overview| overview.away.contains(node))
    }

    /// True if any voter reaches the member. `None` if this node hears from no voter, or if `node` is not a member.
    pub(in crate::engine) fn voters_reach(&self, node: &NodeId) -> Option<bool> {
        let member = self.membership.members.get(node)?;
        if member.left || self.config.planted(Mutant::UnlinkedIsDown) || !self.has_voter_overview() {
            return None;
        }
        if self.electorate.is_local_voter() && self.link_liveness(node) != Liveness::Down {
            return Some(true);
        }
        Some(self.membership.overviews.received.values().any(|overview| overview.reached.contains(node)))
    }

    /// True if the voters or the neighbours reach the node of this incarnation, but none of them reaches this
    /// incarnation.
    pub(super) fn others_reach_another_incarnation(&self, replica: &ReplicaId) -> bool {
        let Membership { reach, overviews, .. } = self.membership;
        let of_neighbours = reach.members.contains(&replica.node).then_some(&reach.incarnations);
        let reaching = overviews.received.values().filter(|overview| overview.reached.contains(&replica.node));
        let of_voters = reaching.map(|overview| &*overview.incarnations);
        let mut reports = of_voters.chain(of_neighbours).peekable();
        reports.peek().is_some() && !reports.any(|keys| keys.contains(&replica.key()))
    }

    /// True if this voter or another one hears from the node, even if it is no member.
    pub(super) fn has_link_to_voter(&self, node: &NodeId) -> bool {
        self.link_liveness(node) != Liveness::Down
            || self.membership.overviews.received.values().any(|overview| overview.reached.contains(node))
    }

    /// The ops that are known to be on the disks of all current members and all linked nodes. A linked node can be a
    /// new member, or an evicted one that comes back. It counts as having no ops until its first report.
    pub fn stable_clock(&self) -> Clock {
        self.common_clock(&BTreeSet::new(), |overview| &overview.stable)
    }

    /// The ops that all nodes except `skipped` have on their disks. `of_voter` stands in for the members without a
    /// link.
    fn common_clock(&self, skipped: &BTreeSet<NodeId>, of_voter: impl Fn(&Overview) -> &Clock) -> Clock {
        let mut clock = self.durable.clone();
        for node in
            self.membership.members.present().filter(|node| *node != self.own.id.node && !skipped.contains(node))
        {
            let Some(peer) = self.peers.get(&node) else {
                clock = Clock::new();
                break;
            };
            clock.meet(&peer.durable);
        }
        self.membership.overviews.received.values().for_each(|overview| clock.join(of_voter(overview)));
        let linked = self.peers.iter().filter(|(node, peer)| peer.established().is_some() && !skipped.contains(*node));
        linked.for_each(|(_, peer)| clock.meet(&peer.durable));
        clock.meet(self.durable);
        clock
    }

    /// True if the member is alive, but this node needs no link to it any more.
    pub(in crate::engine) fn is_reached_elsewhere(&self, node: &NodeId) -> bool {
        !self.membership.tree_due && self.liveness(node) != self.link_liveness(node)
    }
}

impl Membership {
    /// Computes both clocks again. `is_beyond_fence` is true if this node has own ops that a fence bars.
    pub fn update_clocks(&mut self, is_beyond_fence: bool, cx: &MembershipContext<'_>) {
        self.update_away(is_beyond_fence, cx);
        let is_lost_at_once = |node: &NodeId| match cx.peers.get(node) {
            Some(peer) => peer.link.is_none() && peer.durable.get(cx.own.slot) == 0,
            None => self.unreachable.contains(node),
        };
        let mut skipped = self.view(cx).away();
        skipped.extend(self.members.present().filter(is_lost_at_once).filter(|node| self.members.is_ephemeral(node)));
        self.overviews.own.cleanup = self.view(cx).common_clock(&skipped, |overview| &overview.cleanup);
        self.overviews.own.stable = self.view(cx).stable_clock();
    }

    /// A member is away if it is off or cut off, but also if its disk hangs. So the test is its progress, not its link.
    fn update_away(&mut self, is_beyond_fence: bool, cx: &MembershipContext<'_>) {
        // A voter without a quorum may be the one that is away. One beyond its fence has ops that all others refuse.
        if !cx.electorate.is_local_voter() || !self.view(cx).has_quorum() || is_beyond_fence {
            self.overviews.deadlines.clear();
            return self.overviews.own.away.clear();
        }
        if !self.view(cx).is_up_to_date(cx.now) {
            return;
        }
        let next = (cx.now.mono_ms().saturating_add(cx.config.limits.away_ms), Arc::new(cx.durable.clone()));
        let Overviews { own, received, deadlines, .. } = &mut self.overviews;
        let mut earlier = std::mem::take(deadlines);
        for node in self.members.present().filter(|node| *node != cx.own.id.node) {
            let peer = cx.peers.get(&node).filter(|peer| peer.liveness != Liveness::Down);
            let is_open = |(_, clock): &(u64, Arc<Clock>)| !peer.is_some_and(|peer| peer.durable.covers_all(clock));
            let (mut at_ms, clock) = earlier.remove(&node).filter(is_open).unwrap_or_else(|| next.clone());
            // So a restart of this voter does not start the wait again.
            if peer.is_none() && received.values().any(|overview| overview.away.contains(&node)) {
                at_ms = 0;
            }
            deadlines.insert(node, (at_ms, clock));
        }
        own.away =
            deadlines.iter().filter(|(_, (at_ms, _))| *at_ms <= cx.now.mono_ms()).map(|(node, _)| *node).collect();
    }

    /// If this node is a voter, sends its overview to the peers that lack it.
    pub fn send_overview(&mut self, cx: &mut MembershipContext<'_>) {
        if !cx.electorate.is_local_voter() {
            self.overviews.own.reached = Arc::default();
            // If this node becomes a voter, all its peers need an overview.
            for link in cx.peers.iter_mut().filter_map(|(_, peer)| peer.link.as_mut()) {
                link.has_overview = false;
            }
            return;
        }
        self.update_own_reach(cx);

        let has_changed = self.overviews.own != self.overviews.sent;
        let mut receivers = Vec::new();
        for (node, peer) in cx.peers.iter_mut() {
            let Some(link) = peer.link.as_mut().filter(|link| link.established) else { continue };
            if has_changed || !link.has_overview {
                link.has_overview = true;
                receivers.push(*node);
            }
        }
        if receivers.is_empty() {
            return;
        }
        self.overviews.sent = self.overviews.own.clone();
        let message = Message::Overview(self.overviews.own.clone());
        for peer in receivers {
            cx.send(peer, &message);
        }
    }

    /// Notes in this voter's overview which nodes it reaches, which incarnations they run, and which refuse writes.
    fn update_own_reach(&mut self, cx: &MembershipContext<'_>) {
        let own = cx.own.id.node;
        let peers = cx.peers.iter().filter(|(_, peer)| peer.liveness != Liveness::Down);
        let Overview { reached, unwritable, incarnations, .. } = &mut self.overviews.own;

        // The links share this set, and compare its address first. So replace it only if it has changed.
        let nodes = peers.clone().map(|(node, _)| node);
        let is_current = reached.contains(&own) && nodes.clone().eq(reached.iter().filter(|node| **node != own));
        if !is_current {
            *reached = Arc::new(nodes.copied().chain([own]).collect());
        }

        let replicas = peers.clone().filter_map(|(_, peer)| peer.replica).chain([cx.own.id]);
        let keys: IncarnationKeys = replicas.map(|replica| replica.key()).collect();
        if **incarnations != keys {
            *incarnations = Arc::new(keys);
        }

        let refusing = peers.filter(|(_, peer)| peer.cannot_write).map(|(node, _)| *node);
        *unwritable = refusing.chain(self.cannot_write.then_some(own)).collect();
    }

    /// Selects the overviews that count: those of the current voters that are not down.
    pub(super) fn select_overviews(&mut self, cx: &MembershipContext<'_>) {
        let of = |node: NodeId| {
            let peer = cx.peers.get(&node).filter(|peer| peer.liveness != Liveness::Down)?;
            Some((node, peer.established()?.overview.clone()?))
        };
        let voters = cx.electorate.voters.map(Voters::nodes).unwrap_or_default();
        let received: BTreeMap<_, _> = voters.into_iter().filter_map(of).collect();
        let before = self.overviews.received.values().map(|it| (&it.reached, &it.unwritable, &it.incarnations));
        self.tree_due |= !before.eq(received.values().map(|it| (&it.reached, &it.unwritable, &it.incarnations)));
        self.overviews.received = received;
    }

    pub fn on_reach(&self, peer: NodeId, mut report: ReachReport, cx: &mut MembershipContext<'_>) {
        report.nodes.retain(|node| self.members.contains_key(node));
        if let Some(link) = cx.peers.link_mut(&peer) {
            link.reach = report;
        }
    }

    /// Collects the reports of the neighbours, and sends the own reports that have changed.
    pub(super) fn exchange_reach(&mut self, cx: &mut MembershipContext<'_>) {
        let has_voters = self.tree.is_some() && cx.electorate.voters.is_some();
        let hears_voter = has_voters && self.view(cx).has_voter_overview();
        self.reach.had_voter_overview |= hears_voter;
        let tree = self.tree.as_ref().filter(|_| has_voters && !hears_voter);
        if tree.is_none() && self.reach.since_ms.is_none() {
            return;
        }
        let is_mate = |node: &NodeId| tree.is_some_and(|tree| tree.is_in_own_group(node));
        let [mut reached, mut within, mut beyond] = <[ReachReport; 3]>::default();
        for (node, peer) in cx.peers.iter().filter(|(_, peer)| tree.is_some() && peer.liveness != Liveness::Down) {
            let Some((link, replica)) = peer.established().zip(peer.replica) else { continue };
            reached.merge(&link.reach);
            if is_mate(node) {
                within.add(&replica);
            } else {
                beyond.add(&replica);
                beyond.merge(&link.reach);
            }
        }
        let mut reports = Vec::new();
        for (node, peer) in cx.peers.iter_mut() {
            let report = if is_mate(node) { &beyond } else { &within };
            if let Some(link) = peer.link.as_mut().filter(|link| link.established && link.sent_reach != *report) {
                link.sent_reach.clone_from(report);
                reports.push((*node, Message::Reach(report.clone())));
            }
        }
        let ReachReport { nodes: members, incarnations } = reached;
        let since_ms = tree.map(|_| self.reach.since_ms.unwrap_or(cx.now.mono_ms()));
        let start_ms = (START_MS_PER_MEMBER * self.members.present_len() as u64).min(START_MS_MAX);
        let wait_ms = VOTERLESS_MS + if self.reach.had_voter_overview { 0 } else { start_ms };
        let is_voterless = since_ms.is_some_and(|since_ms| cx.now.mono_ms() >= since_ms + wait_ms);
        self.tree_due |= is_voterless != self.reach.is_voterless || members != self.reach.members;
        self.tree_due |= incarnations != self.reach.incarnations;
        self.reach = VoterlessReach { since_ms, is_voterless, members, incarnations, ..self.reach };
        for (peer, report) in reports {
            cx.send(peer, &report);
        }
    }
}

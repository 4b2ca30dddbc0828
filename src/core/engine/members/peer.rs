//! What this node knows about each other node: a [`Peer`] holds its liveness and the ops that it has stored, and a
//! [`Link`] holds the state of the current connection to it, if there is one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::contact::ContactPeriods;
use super::detector::FailureDetector;
use super::member::Members;
use super::probes::{PROBE_MS, ProbeState};
use crate::clock::{Clock, Dot, NodeId, ReplicaId, ReplicaTable, Slot};
use crate::engine::io::LinkId;
use crate::engine::limits::{HEARTBEAT_MS, LINK_DOWN_MS};
use crate::engine::message::{
    FoundingReadiness, MemberAttributes, Message, Overview, PROTOCOL, ProcessPhase, ReachReport,
};
use crate::engine::outbox::Outbox;
use crate::engine::paxos::{DurabilityEvidence, StoreId};
use crate::engine::wire::messages::LinkCodec;
use crate::engine::{Liveness, Now};

/// No healthy link on Earth has a round trip of this many ms.
const SLOW_ROUND_TRIP_MS: u64 = 500;

/// The table of this node's peers, with their links. It contains the members that this node has met since it started,
/// and other nodes that had a link lately.
#[derive(Debug, Default)]
pub struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    /// What this node knows about another node.
    pub fn get(&self, id: &NodeId) -> Option<&Peer> {
        self.0.get(id)
    }

    /// All peers, sorted by id.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&NodeId, &Peer)> + Clone {
        self.0.iter()
    }

    /// The nodes with an established link.
    pub fn established_ids(&self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(|(_, peer)| peer.established().is_some()).map(|(id, _)| *id)
    }

    /// The peers with a link, established or not.
    pub(in crate::engine) fn linked(&self) -> Vec<NodeId> {
        self.iter().filter(|(_, peer)| peer.link.is_some()).map(|(id, _)| *id).collect()
    }

    pub(in crate::engine) fn values(&self) -> impl Iterator<Item = &Peer> {
        self.0.values()
    }

    pub(in crate::engine) fn established(&self, id: &NodeId) -> Option<&Link> {
        self.get(id)?.established()
    }

    /// The start of a peer that this node has talked to last.
    pub(in crate::engine) fn replica_of(&self, id: &NodeId) -> Option<ReplicaId> {
        self.get(id)?.replica
    }

    /// Check this before you answer an earlier question. Each start of a node numbers its questions from 1, so a later
    /// start would take the answer for that to another question.
    pub(in crate::engine) fn is_latest_start(&self, asker: &ReplicaId) -> bool {
        self.replica_of(&asker.node) == Some(*asker)
    }

    /// True if an answer of this peer would probably take long: its link is busy or far, or it has fallen silent.
    pub(in crate::engine) fn is_slow(&self, id: &NodeId, now: Now) -> bool {
        let is_quick = |link: &Link| !link.is_busy(now) && link.probing.expected_round_trip_ms() < SLOW_ROUND_TRIP_MS;
        !self.get(id).is_some_and(|peer| peer.liveness == Liveness::Alive && peer.established().is_some_and(is_quick))
    }

    pub(in crate::engine) fn get_mut(&mut self, id: &NodeId) -> Option<&mut Peer> {
        self.0.get_mut(id)
    }

    pub(in crate::engine) fn iter_mut(&mut self) -> impl Iterator<Item = (&NodeId, &mut Peer)> {
        self.0.iter_mut()
    }

    /// The link to a peer, established or not.
    pub(in crate::engine) fn link_mut(&mut self, id: &NodeId) -> Option<&mut Link> {
        self.get_mut(id)?.link.as_mut()
    }

    /// `None` if this link is closed, or has carried a malformed message.
    pub(in crate::engine) fn wire(&mut self, peer: &NodeId, link: LinkId) -> Option<&mut LinkCodec> {
        self.link_mut(peer).filter(|open| open.id == link && !open.wire.is_broken).map(|open| &mut open.wire)
    }

    /// Does nothing without a link.
    pub(in crate::engine) fn send(
        &mut self,
        peer: NodeId,
        message: &Message<'_>,
        table: &ReplicaTable,
        out: &mut Outbox,
    ) {
        self.link_mut(&peer).into_iter().for_each(|link| link.send(peer, message, table, out));
    }

    /// Adds a link. It replaces an earlier one to the same peer.
    pub(in crate::engine) fn open(&mut self, peer: NodeId, link: Link) {
        let record = self.0.entry(peer).or_insert_with(|| Peer::new(link.since_ms));
        record.contact.end(record.last_message_ms);
        record.link = Some(link);
    }

    /// Removes a link. Returns false if another one has replaced it.
    pub(in crate::engine) fn close(&mut self, peer: &NodeId, link: LinkId, now: Now) -> bool {
        let Some(record) = self.get_mut(peer) else { return false };
        let seen_ms = record.seen_ms(now);
        if record.link.take_if(|open| open.id == link).is_none() {
            return false;
        }
        record.seen_ms = seen_ms;
        // A peer that is already down must not become suspect again.
        if record.liveness != Liveness::Down {
            record.link_down_ms = now.mono_ms();
        }
        record.missing = None;
        true
    }

    /// Forgets the nodes that are not members, and have been silent for this long. Returns them.
    pub(in crate::engine) fn forget_non_members(&mut self, members: &Members, silent_ms: u64, now: Now) -> Vec<NodeId> {
        let gone = self.0.extract_if(.., |node, peer| {
            let is_gone = peer.link.is_none() && peer.liveness == Liveness::Down;
            is_gone && now.mono_ms() >= peer.last_message_ms + silent_ms && !members.is_present(node)
        });
        gone.map(|(node, _)| node).collect()
    }
}

/// What this node knows about another node: the current connection to it, whether it seems alive, and which ops it has
/// reported as durable.
#[derive(Debug)]
pub struct Peer {
    /// The current connection, if there is one.
    pub link: Option<Link>,
    /// Estimates from the heartbeats whether the peer has failed.
    pub detector: FailureDetector,
    /// The result of the latest such estimate.
    pub liveness: Liveness,
    pub(in crate::engine) contact: ContactPeriods,
    /// The ops that the peer itself reported as durable. This clock is kept when the link breaks.
    pub durable: Clock,
    /// Set while this node lacks ops that the peer reported. Holds the time in ms at which the gap was noticed, and the
    /// peer's durable clock at that time.
    pub missing: Option<(u64, Clock)>,
    /// The time at which the link went down, in ms.
    pub link_down_ms: u64,
    /// The arrival time of the peer's last message, in ms.
    pub last_message_ms: u64,
    /// The arrival time of the peer's last report of its durable ops, in ms.
    pub reported_ms: u64,
    /// The result of [`Peer::seen_ms`] when the last link broke.
    seen_ms: u64,
    /// This node has all ops that the peer had stored at this time, in ms. See [`freshness`](super::freshness).
    pub synced_ms: u64,
    /// The readable name of the node.
    pub name: String,
    /// The id under which the peer writes, once it is known.
    pub replica: Option<ReplicaId>,
    /// The store id of the peer's acceptor.
    pub store: Option<StoreId>,
    /// The version of the voters in the peer's last heartbeat. See `Consensus::version_to_report`.
    pub voters: u64,
    /// The attributes in the peer's last heartbeat.
    pub attributes: MemberAttributes,
    /// The latest phase that the peer's process has announced. It is kept when the link breaks.
    pub phase: ProcessPhase,
    /// True if the peer refuses writes, according to its last heartbeat.
    pub cannot_write: bool,
    /// The last own op and the number of commits with votes that the peer has reported since its hello.
    pub(in crate::engine) reported_own: (u64, u64),
    /// The peer's last report of its own ops.
    pub evidence: Option<DurabilityEvidence>,
    /// This node's last report of its own ops, as the peer remembers it.
    pub evidence_of_us: Option<DurabilityEvidence>,
}

impl Peer {
    /// A peer without a link.
    pub fn new(now_ms: u64) -> Self {
        Self {
            link: None,
            detector: FailureDetector::new(HEARTBEAT_MS, now_ms),
            liveness: Liveness::Down,
            contact: ContactPeriods::default(),
            durable: Clock::new(),
            missing: None,
            link_down_ms: now_ms.saturating_sub(LINK_DOWN_MS),
            last_message_ms: now_ms,
            reported_ms: now_ms,
            seen_ms: now_ms,
            synced_ms: 0,
            name: String::new(),
            replica: None,
            store: None,
            voters: 0,
            attributes: MemberAttributes::default(),
            phase: ProcessPhase::Starting,
            cannot_write: false,
            reported_own: (0, 0),
            evidence: None,
            evidence_of_us: None,
        }
    }

    /// The link, once both sides know that they are in the same cluster.
    pub fn established(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.established)
    }

    /// Establishes the link. `base` covers the ops that both sides have on their disks.
    pub(in crate::engine) fn establish(&mut self, base: &Clock, now: Now) {
        if let Some(link) = &mut self.link {
            link.established = true;
            link.reported = base.clone();
            link.probing.on_established(now.mono_ms().saturating_sub(link.since_ms));
        }
        self.durable.join(base);
        self.restart_detector(now);
    }

    pub(super) fn restart_detector(&mut self, now: Now) {
        self.detector = FailureDetector::new(HEARTBEAT_MS, now.mono_ms());
    }

    /// Call this for each message of the peer.
    pub(in crate::engine) fn on_message(&mut self, now: Now) {
        self.last_message_ms = now.mono_ms();
        self.link.iter_mut().for_each(|link| link.probing.on_message());
    }

    /// The last time at which the peer could be reached, in ms. For a quiet peer this is an estimate: some node probes
    /// it about once a second, and this node would have heard of a failure.
    pub(in crate::engine) fn seen_ms(&self, now: Now) -> u64 {
        match self.established() {
            Some(link) if link.probing.is_quiet => {
                let asked_ms = link.probing.unanswered_since_ms.unwrap_or(now.mono_ms());
                asked_ms.saturating_sub(PROBE_MS).max(self.last_message_ms)
            }
            Some(_) => self.detector.last_heartbeat_ms(),
            None => self.seen_ms,
        }
    }

    /// The time at which [`Peer::durable`] is assumed to have been current, in ms, for measuring the peer's lag. A
    /// quiet peer reports rarely, which does not mean that it lags, so its last report counts. Any other peer should
    /// have reported just now.
    pub fn durable_at_ms(&self, now: Now) -> u64 {
        if self.is_quiet() && self.liveness == Liveness::Alive { self.reported_ms } else { now.mono_ms() }
    }

    /// Returns true for the first heartbeat of the link.
    pub(in crate::engine) fn on_heartbeat(&mut self, voters: u64, has_data: bool, now: Now) -> bool {
        self.voters = voters;
        self.contact.begin(now.mono_ms());
        self.detector.on_heartbeat(now.mono_ms());
        self.link.as_mut().is_some_and(|link| {
            link.has_data = has_data;
            !std::mem::replace(&mut link.contacted, true)
        })
    }

    /// Notes ops that are durable at the peer. `clock` is this node's clock.
    pub(in crate::engine) fn on_report(&mut self, report: impl Iterator<Item = (Slot, u64)>, clock: &Clock, now: Now) {
        self.reported_ms = now.mono_ms();
        report.for_each(|(slot, seq)| self.durable.raise(slot, seq));
        self.link.iter_mut().for_each(|link| link.on_acknowledged(&self.durable));
        self.missing.take_if(|(_, mark)| clock.covers_all(mark));
        if self.missing.is_none() && !clock.covers_all(&self.durable) {
            self.missing = Some((now.mono_ms(), self.durable.clone()));
        }
    }

    /// The state of the peer at this monotonic time.
    pub fn liveness_at(&self, now_ms: u64) -> Liveness {
        match &self.link {
            Some(link) if link.established && link.probing.is_quiet => link.probing.liveness(now_ms),
            Some(link) if link.established => self.detector.liveness(now_ms),
            _ if now_ms < self.link_down_ms + LINK_DOWN_MS => Liveness::Suspect,
            _ => Liveness::Down,
        }
    }
}

/// A connection to a peer. This state is dropped when the connection breaks.
#[derive(Debug)]
pub struct Link {
    /// Tells this connection from others to the same peer.
    pub id: LinkId,
    /// The version of the protocol that both ends speak.
    pub protocol: u16,
    pub(in crate::engine) probing: ProbeState,
    /// The time at which this host measured the metrics that the peer got last, in ms.
    pub(super) host_metrics_ms: Option<u64>,
    /// The time of the last clock report to the peer, in ms.
    pub(in crate::engine) clock_reported_ms: Option<u64>,
    /// The time at which the link came up, in ms.
    pub since_ms: u64,
    /// Both sides said hello, are in one cluster, and have found the base for their clocks.
    pub established: bool,
    /// The peer said hello.
    pub greeted: bool,
    /// The peer's readiness to create a cluster, according to its last hello.
    pub founding: FoundingReadiness,
    /// The peer sent its first heartbeat on this link. This node compares digests as soon as that heartbeat arrives.
    pub contacted: bool,
    /// The peer has the data of the cluster, according to its last heartbeat.
    pub has_data: bool,
    pub(in crate::engine) wire: LinkCodec,
    /// The ops that this node reported to the peer as durable.
    pub reported: Clock,
    /// The seqs that the peer has reported, but that a fence keeps out of [`Peer::durable`] so far.
    pub(in crate::engine) beyond_fence: BTreeMap<Slot, u64>,
    /// The time in the peer's last heartbeat, in ms of the peer's clock.
    pub echo_ms: u64,
    /// The send time of this node's latest heartbeat that the peer has answered, in ms.
    pub(in crate::engine) answered_ms: u64,
    /// The next value of [`Peer::synced_ms`], and the ops that this node needs for it.
    pub syncing: Option<(u64, Clock)>,
    /// The last overview that the peer sent.
    pub overview: Option<Arc<Overview>>,
    /// This node has sent its last overview to the peer.
    pub has_overview: bool,
    /// The members that the peer reaches, if it hears no voter.
    pub reach: ReachReport,
    /// The last such report that this node sent to the peer.
    pub sent_reach: ReachReport,
    /// The revision of the freed clock that this node has sent to the peer.
    pub freed_revision: u64,
    /// The size of the live batches that the peer has sent since this node last reported to it.
    pub unreported_bytes: usize,
    /// The peer waits for reports up to this dot, because its write asked for `replicas:N`.
    pub awaited: Option<Dot>,
    window: VecDeque<(Dot, usize)>,
    window_bytes: usize,
    window_bytes_max: usize,
    /// True if too many sent bytes are unacknowledged. The peer gets no live batches until it has caught up.
    pub lagging: bool,
    /// True while the peer counts as [expired](super::expiry). It gets no live batches either.
    pub is_held_back: bool,
    /// True while the peer wants no live batches, because it needs its link for a catch-up.
    pub(in crate::engine) is_paused_by_peer: bool,
    /// True while this node has asked the peer for such a pause.
    pub(in crate::engine) is_paused_by_us: bool,
    /// Until this time in ms, data of the peer counts as waiting for the link.
    pub backlog_until_ms: u64,
}

impl Link {
    /// A link on which nothing was exchanged yet.
    pub fn new(id: LinkId, since_ms: u64, window_bytes_max: usize) -> Self {
        Self {
            id,
            protocol: PROTOCOL,
            probing: ProbeState::default(),
            host_metrics_ms: None,
            clock_reported_ms: None,
            since_ms,
            window_bytes_max,
            established: false,
            greeted: false,
            founding: FoundingReadiness::Never,
            contacted: false,
            has_data: false,
            wire: LinkCodec::default(),
            reported: Clock::new(),
            beyond_fence: BTreeMap::new(),
            echo_ms: 0,
            answered_ms: 0,
            syncing: None,
            overview: None,
            has_overview: false,
            reach: ReachReport::default(),
            sent_reach: ReachReport::default(),
            freed_revision: 0,
            unreported_bytes: 0,
            awaited: None,
            window: VecDeque::new(),
            window_bytes: 0,
            lagging: false,
            is_held_back: false,
            is_paused_by_peer: false,
            is_paused_by_us: false,
            backlog_until_ms: 0,
        }
    }

    /// Until the link is established, it carries only the messages that establish it.
    pub(in crate::engine) fn send(
        &mut self,
        peer: NodeId,
        message: &Message<'_>,
        table: &ReplicaTable,
        out: &mut Outbox,
    ) {
        if self.established || matches!(message, Message::Hello(_) | Message::Refuse(_) | Message::Base(_)) {
            self.wire.send((peer, self.id), message, table, out);
        }
    }

    /// True if data of the peer waits for the link.
    pub(in crate::engine) fn is_busy(&self, now: Now) -> bool {
        now.mono_ms() < self.backlog_until_ms
    }

    /// False if the peer must get new ops by a catch-up instead.
    pub(in crate::engine) fn takes_live_batches(&self) -> bool {
        self.established && !self.lagging && !self.is_held_back && !self.is_paused_by_peer
    }

    /// Records a sent batch that ends at `last`.
    pub fn on_batch_sent(&mut self, last: Dot, bytes: usize) {
        self.window.push_back((last, bytes));
        self.window_bytes += bytes;
        self.lagging = self.window_bytes > self.window_bytes_max;
    }

    /// Records the ops that are durable at the peer.
    pub fn on_acknowledged(&mut self, durable: &Clock) {
        while let Some((_, bytes)) = self.window.front().copied().filter(|(last, _)| durable.covers(*last)) {
            self.window_bytes -= bytes;
            self.window.pop_front();
        }
        self.lagging &= self.window_bytes > self.window_bytes_max / 2;
    }

    /// The ops that became durable here since the last report on this link.
    pub(in crate::engine) fn next_report(&mut self, durable: &Clock) -> Vec<(Slot, u64)> {
        let report = durable.above(&self.reported).collect();
        self.reported.clone_from(durable);
        self.unreported_bytes = 0;
        self.awaited.take_if(|dot| durable.covers(*dot));
        report
    }

    /// True if a writer at the peer waits for this node's disk, or if the peer has sent `report_bytes` or more.
    pub fn waits_for_report(&self, report_bytes: usize) -> bool {
        self.awaited.is_some() || self.unreported_bytes >= report_bytes
    }

    /// The bytes that were sent, but are not yet confirmed.
    pub fn window_bytes(&self) -> usize {
        self.window_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Slot;

    #[test]
    fn a_peer_that_does_not_acknowledge_gets_at_most_a_window_of_live_bytes() {
        let mut link = Link::new(LinkId(1), 0, 8 << 20);
        let mut seq = 0;
        while !link.lagging {
            seq += 1;
            link.on_batch_sent(Dot::new(Slot(0), seq), 1 << 20);
        }
        assert!(link.window_bytes() <= (8 << 20) + (1 << 20));
        let durable = |seq| [(Slot(0), seq)].into_iter().collect::<Clock>();
        link.on_acknowledged(&durable(1));
        assert!(link.lagging, "one acknowledged batch is not enough to go on");
        link.on_acknowledged(&durable(seq));
        assert!(!link.lagging && link.window_bytes() == 0);
    }
}

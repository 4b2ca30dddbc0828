//! A peer, and its link if there is one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::detector::{Detector, Liveness};
use super::overview::Overview;
use super::standing::Standing;
use crate::clock::{Clock, Dot, NodeId, ReplicaId};
use crate::engine::consensus::{DurabilityEvidence, StoreId};
use crate::engine::io::LinkId;
use crate::engine::limits::{HEARTBEAT_MS, LINK_DOWN_MS};
use crate::engine::message::Founding;
use crate::engine::wire::messages::Wire;

/// The members that this node has met since it started, and other nodes that had a link lately.
pub type Peers = BTreeMap<NodeId, Peer>;

/// What this node knows about another node.
#[derive(Debug)]
pub struct Peer {
    /// The current connection, if there is one.
    pub link: Option<Link>,
    /// Estimates from the heartbeats whether the peer has failed.
    pub detector: Detector,
    /// The result of the latest such estimate.
    pub liveness: Liveness,
    /// The ops that the peer itself reported as durable. This clock is kept when the link breaks.
    pub durable: Clock,
    /// Set while this node lacks ops that the peer reported. Holds the time in ms at which the gap was noticed, and the
    /// peer's durable clock at that time.
    pub missing: Option<(u64, Clock)>,
    /// The time at which the link went down, in ms.
    pub link_down_ms: u64,
    /// The arrival time of the peer's last message, in ms.
    pub heard_ms: u64,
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
    /// The standing in the peer's last heartbeat.
    pub standing: Standing,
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
            detector: Detector::new(HEARTBEAT_MS, now_ms),
            liveness: Liveness::Down,
            durable: Clock::new(),
            missing: None,
            link_down_ms: now_ms.saturating_sub(LINK_DOWN_MS),
            heard_ms: now_ms,
            synced_ms: 0,
            name: String::new(),
            replica: None,
            store: None,
            voters: 0,
            standing: Standing::default(),
            evidence: None,
            evidence_of_us: None,
        }
    }

    /// The link, once both sides know that they are in the same cluster.
    pub fn established(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.established)
    }

    /// The state of the peer at this monotonic time.
    pub fn liveness_at(&self, now_ms: u64) -> Liveness {
        match &self.link {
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
    /// The time at which the link came up, in ms.
    pub since_ms: u64,
    /// Both sides said hello, are in one cluster, and have found the base for their clocks.
    pub established: bool,
    /// The peer said hello.
    pub greeted: bool,
    /// The peer's readiness to create a cluster, according to its last hello.
    pub founding: Founding,
    /// The peer sent its first heartbeat on this link. This node compares digests as soon as that heartbeat arrives.
    pub contacted: bool,
    /// The peer has the data of the cluster, according to its last heartbeat.
    pub has_data: bool,
    pub(in crate::engine) wire: Wire,
    /// The ops that this node reported to the peer as durable.
    pub told: Clock,
    /// The time in the peer's last heartbeat, in ms of the peer's clock.
    pub echo_ms: u64,
    /// The next value of [`Peer::synced_ms`], and the ops that this node needs for it.
    pub syncing: Option<(u64, Clock)>,
    /// The last overview that the peer sent.
    pub overview: Option<Arc<Overview>>,
    /// This node has sent its last overview to the peer.
    pub has_overview: bool,
    /// The members that the peer reaches, if it hears no voter.
    pub reach: BTreeSet<NodeId>,
    /// The last such report that this node sent to the peer.
    pub told_reach: BTreeSet<NodeId>,
    /// The revision of the freed clock that this node has sent to the peer.
    pub freed_revision: u64,
    /// The size of the live batches that the peer has sent since this node last reported to it.
    pub untold_bytes: usize,
    /// The peer waits for reports up to this dot, because its write asked for `replicas:N`.
    pub awaited: Option<Dot>,
    window: VecDeque<(Dot, usize)>,
    window_bytes: usize,
    window_bytes_max: usize,
    /// True if too many sent bytes are unacknowledged. The peer gets no live batches until it has caught up.
    pub lagging: bool,
    /// Until this time in ms, data of the peer counts as waiting for the link.
    pub backlog_until_ms: u64,
}

impl Link {
    /// A link on which nothing was exchanged yet.
    pub fn new(id: LinkId, since_ms: u64, window_bytes_max: usize) -> Self {
        Self {
            id,
            since_ms,
            window_bytes_max,
            established: false,
            greeted: false,
            founding: Founding::Never,
            contacted: false,
            has_data: false,
            wire: Wire::default(),
            told: Clock::new(),
            echo_ms: 0,
            syncing: None,
            overview: None,
            has_overview: false,
            reach: BTreeSet::new(),
            told_reach: BTreeSet::new(),
            freed_revision: 0,
            untold_bytes: 0,
            awaited: None,
            window: VecDeque::new(),
            window_bytes: 0,
            lagging: false,
            backlog_until_ms: 0,
        }
    }

    /// Records a sent batch that ends at `last`.
    pub fn sent(&mut self, last: Dot, bytes: usize) {
        self.window.push_back((last, bytes));
        self.window_bytes += bytes;
        self.lagging = self.window_bytes > self.window_bytes_max;
    }

    /// Records the ops that are durable at the peer.
    pub fn acknowledged(&mut self, durable: &Clock) {
        while let Some((_, bytes)) = self.window.front().copied().filter(|(last, _)| durable.covers(*last)) {
            self.window_bytes -= bytes;
            self.window.pop_front();
        }
        self.lagging &= self.window_bytes > self.window_bytes_max / 2;
    }

    /// True if a writer at the peer waits for this node's disk, or if the peer has sent `report_bytes` or more.
    pub fn waits_for_report(&self, report_bytes: usize) -> bool {
        self.awaited.is_some() || self.untold_bytes >= report_bytes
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
            link.sent(Dot::new(Slot(0), seq), 1 << 20);
        }
        assert!(link.window_bytes() <= (8 << 20) + (1 << 20));
        let durable = |seq| [(Slot(0), seq)].into_iter().collect::<Clock>();
        link.acknowledged(&durable(1));
        assert!(link.lagging, "one acknowledged batch is not enough to go on");
        link.acknowledged(&durable(seq));
        assert!(!link.lagging && link.window_bytes() == 0);
    }
}

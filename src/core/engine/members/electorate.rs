//! A read-only view of the voters, the members that take part in consensus. The consensus module changes the set of
//! voters. The membership code only reads it, for example to tell whether this node reaches a quorum.

use std::collections::BTreeMap;

use super::peer::{Peer, Peers};
use crate::clock::NodeId;
use crate::engine::Liveness;
use crate::engine::paxos::lock::LeaseTimers;
use crate::engine::paxos::{DurabilityEvidence, QuorumError, StoreId, Voter, Voters};

/// A read-only view of this node's consensus state. It tells which members are voters, whether this node is one of
/// them, and whether it reaches a quorum.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Electorate<'a> {
    pub node: &'a NodeId,
    /// The store that holds the promises of this node.
    pub store: &'a StoreId,
    /// `None` until this node knows them.
    pub voters: Option<&'a Voters>,
    /// The last report of each voter about its disk.
    pub evidence: &'a BTreeMap<NodeId, DurabilityEvidence>,
    /// The number of commits with votes on this node's disk.
    pub durable_votes: u64,
    /// Times the leases that this node has seen.
    pub lease_timers: &'a LeaseTimers,
}

impl Electorate<'_> {
    /// True if this node is a voter.
    pub fn is_local_voter(&self) -> bool {
        self.voters.is_some_and(|voters| voters.contains(&self.own()))
    }

    /// The position of `node` among the voters. `None` if the voters do not include `node` with the local store id.
    pub fn position(&self, node: &NodeId) -> Option<usize> {
        let own = Voter { node: *node, store: *self.store };
        self.voters?.all().iter().position(|voter| *voter == own)
    }

    /// True if this node can ask the voter now. A peer with another store id is another voter.
    pub fn reaches(&self, peers: &Peers, voter: &Voter) -> bool {
        let answers = |peer: &Peer| {
            peer.store == Some(voter.store) && peer.established().is_some() && peer.liveness != Liveness::Down
        };
        *voter == self.own() || peers.get(&voter.node).is_some_and(answers)
    }

    /// The number of voters that this node can ask now, and the number of all voters.
    pub fn voters_reached(&self, peers: &Peers) -> (usize, usize) {
        let all = self.voters.map(Voters::all).unwrap_or_default();
        (all.iter().filter(|voter| self.reaches(peers, voter)).count(), all.len())
    }

    /// Returns an error if this node cannot ask a quorum now.
    pub fn check_quorum(&self, peers: &Peers) -> Result<(), QuorumError> {
        let voters = self.voters.ok_or(QuorumError::NoVoters)?;
        if voters.is_quorum(|voter| self.reaches(peers, voter)) {
            return Ok(());
        }
        let (reached, of) = self.voters_reached(peers);
        let has_lost_vote = voters.with_node(self.node).next().is_some() && !voters.contains(&self.own());
        Err(if reached == 0 && has_lost_vote {
            QuorumError::LostVote
        } else {
            QuorumError::NoQuorum { reached, voters: of }
        })
    }

    /// True if this node reaches a majority of voters that accept writes. The others may still vote, because a node
    /// refuses writes long before its disk has no room for votes. So this is no reason to refuse a request.
    pub fn reaches_writable_quorum(&self, peers: &Peers, can_write_here: bool) -> bool {
        let can_write = |node: &NodeId| match node == self.node {
            true => can_write_here,
            false => peers.get(node).is_some_and(|peer| !peer.cannot_write),
        };
        self.voters.is_some_and(|voters| voters.is_quorum(|it| self.reaches(peers, it) && can_write(&it.node)))
    }

    /// The last report of a peer. This node sends it back to the peer. Prefers the last report that the peer made as a
    /// voter: a rollback can undo the peer's resignation, and the peer then returns with its old store id.
    pub fn evidence_of(&self, peer: &NodeId, record: &Peer) -> Option<DurabilityEvidence> {
        self.evidence.get(peer).copied().or(record.evidence)
    }

    fn own(&self) -> Voter {
        Voter { node: *self.node, store: *self.store }
    }
}

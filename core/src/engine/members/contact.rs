//! Tells whether a node has the data of its cluster.
//!
//! A catch-up alone does not prove it, because the peer may have lost its store too. The cluster id does not prove it
//! either: a node stores the id before its first catch-up, and recovers it from a damaged store.

use crate::clock::ReplicaId;
use crate::engine::consensus::{Voter, Voters};
use crate::engine::{Now, Replica};

impl Replica {
    /// True if this node knows the voters, and has ops of each of them. A new or rebuilt store gets both only from a
    /// member that has the data. The result stays true until the process ends.
    pub fn has_cluster_state(&self) -> bool {
        self.has_state
    }

    /// True if this node has caught up with its cluster since its start, or is the only member. Until then, the node
    /// may lack acknowledged writes, because its disk may have been restored from a copy.
    pub fn has_met(&self) -> bool {
        let alone = || !self.members.present().any(|id| id != self.id.node);
        self.cluster().is_some() && self.has_state && (self.met || alone())
    }

    /// Sets the batches that were recovered from a damaged store. Call this if the node restarted during its rebuild.
    pub fn resume_salvage(&mut self, batches: Vec<(ReplicaId, Vec<u8>)>) {
        self.salvaged = batches;
    }

    pub(in crate::engine) fn note_cluster_state(&mut self, now: Now) {
        self.has_state = self.has_state || self.consensus.voters().is_some_and(|voters| self.has_ops_of(voters));
        // Salvaged batches can replace ops of any member, so they need the whole state.
        if self.has_state && self.met && !self.salvaged.is_empty() {
            self.offer_salvaged(now);
        }
    }

    /// Every voter has written at least its member document. A new founder has not, so this store needs no own ops.
    fn has_ops_of(&self, voters: &Voters) -> bool {
        let (state, own) = (&self.state, Voter { node: self.id.node, store: self.consensus.store() });
        let has_written =
            |node| state.clock.iter().any(|(slot, seq)| seq > 0 && state.replica_table.id(slot).node == node);
        voters.all().iter().all(|voter| *voter == own || has_written(voter.node))
    }
}

//! Tells whether a node has the data of its cluster.
//!
//! A catch-up alone does not prove it, because the peer may have lost its store too. The cluster id does not prove it
//! either: a node stores the id before its first catch-up, and recovers it from a damaged store.

use crate::engine::Replica;
use crate::engine::consensus::Voters;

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

    pub(in crate::engine) fn note_cluster_state(&mut self) {
        self.has_state = self.has_state || self.consensus.voters().is_some_and(|voters| self.has_ops_of(voters));
    }

    /// Every voter has written at least its member document. A new founder has not, so this store needs no own ops.
    fn has_ops_of(&self, voters: &Voters) -> bool {
        let writers = || {
            let slots = self.state.clock.iter().filter(|(_, seq)| *seq > 0);
            slots.map(|(slot, _)| self.state.replica_table.id(slot))
        };
        voters.all().iter().all(|voter| match voter.node == self.id.node {
            false => writers().any(|writer| writer.node == voter.node),
            true if voter.store == self.consensus.store() => true,
            // The store was copied or rebuilt, and the node has written since. So only other ops count. A store has
            // the id of the incarnation that created it.
            true => writers().any(|writer| writer.node != voter.node || writer.incarnation.0 == voter.store.0),
        })
    }
}

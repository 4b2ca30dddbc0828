//! Tells whether a node has the data of its cluster.
//!
//! A catch-up alone does not prove it, because the peer may have lost its store too. The cluster id does not prove it
//! either: a node stores the id before its first catch-up, and recovers it from a damaged store.

use crate::clock::Incarnation;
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

    /// Every voter has written at least its member document. Only ops from the voter's own store count, because a node
    /// with a rebuilt store writes before it has the data. A store has the id of the incarnation that created it.
    fn has_ops_of(&self, voters: &Voters) -> bool {
        let writers = || {
            let slots = self.state.clock.iter().filter(|(_, seq)| *seq > 0);
            slots.map(|(slot, _)| self.state.replica_table.id(slot))
        };
        let wrote_here = |incarnation| self.fences.wrote_here(incarnation);
        voters.all().iter().all(|voter| {
            let creator = Incarnation(voter.store.0);
            if voter.node != self.id.node {
                // The creator may have crashed before its first write. A later start then announced the store.
                let announced = self.members.get(&voter.node).and_then(|member| member.acceptor);
                return announced == Some(voter.store) || writers().any(|writer| writer.incarnation == creator);
            }
            // The voter's store, or a copy of it, needs no ops. A rebuilt store needs ops from before the rebuild.
            voter.store == self.consensus.store()
                || wrote_here(creator)
                || writers().any(|writer| writer.node == voter.node && !wrote_here(writer.incarnation))
        })
    }
}

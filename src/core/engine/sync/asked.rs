//! The clock in a request, and the answer to it. Both also carry the heads of chains, which reveal forks.

use crate::clock::{Clock, NodeId, Slot};
use crate::engine::message::{AskedClock, ClockEntry};
use crate::engine::{Incident, Mutant, Now, Replica};

/// The number of heads that a node sends after the states have diverged. They take up to 250 KB.
const SUSPECTED_HEADS_MAX: usize = 4_096;

impl Replica {
    /// Normally only the replicas that wrote last get a head. An older fork also makes the states diverge.
    pub(in crate::engine) fn asked_clock(&self, has_diverged: bool) -> AskedClock {
        let newest = self.state.newest_rows().take(if has_diverged { SUSPECTED_HEADS_MAX } else { self.active_rows() });
        let heads = newest.filter_map(|slot| Some((slot, self.short_head(slot)?))).collect();
        AskedClock { clock: self.state.clock.clone(), heads }
    }

    /// The rows of this node's clock that differ from `theirs`. Without the lower ones, this node would seem to have
    /// removed the writes that it lacks.
    pub(in crate::engine) fn clock_beyond(&self, theirs: &Clock) -> Vec<ClockEntry> {
        let lowers = !self.config.hooks.planted(Mutant::DifferenceOnlyRaises);
        let rows = self.state.clock.differences(theirs).filter(|(_, ours, theirs)| lowers || ours > theirs);
        Vec::from_iter(rows.map(|(slot, seq, _)| {
            let (head_seq, head) = self.state.head(slot);
            ClockEntry { slot, seq, head_seq, head }
        }))
    }

    /// Looks for a rollback and for a fork. In a fork, this node and the peer have the same seq for a replica, but
    /// different hashes.
    pub(in crate::engine) fn check_asked_clock(&mut self, peer: NodeId, asked: &AskedClock, now: Now) {
        for (slot, seq) in Vec::from_iter(asked.clock.above(&self.state.clock)) {
            self.check_own_replica(peer, slot, seq, now);
        }
        for &(slot, head) in &asked.heads {
            let seq = asked.clock.get(slot);
            if seq == self.state.clock.get(slot) && self.short_head(slot).is_some_and(|ours| ours != head) {
                self.frozen.insert(slot, ());
                self.raise(Incident::Forked { replica: self.state.replica_table.id(slot).into(), seq }, now);
            }
        }
    }

    /// `None` if the chain does not reach the replica's seq in the clock.
    fn short_head(&self, slot: Slot) -> Option<[u8; 8]> {
        let (seq, head) = self.state.head(slot);
        head.first_chunk().copied().filter(|_| seq > 0 && seq == self.state.clock.get(slot))
    }
}

//! The digest of the clock, and the order in which its rows changed. Both follow the changes, and never visit all rows.

use std::collections::BTreeSet;

use smallvec::SmallVec;

use super::State;
use crate::clock::{Clock, HybridTime, Slot};
use crate::engine::fingerprint;

/// The rows at the last call of [`State::note_clock`].
#[derive(Debug, Default)]
pub(super) struct NotedRows {
    clock: Clock,
    digest: u128,
    /// For each slot, its *recency*: the size of the replica table at the last change of the row, or 0 for an empty
    /// row. A row that has only appeared counts as being as old as its slot.
    recency: Vec<u32>,
    by_recency: BTreeSet<(u32, Slot)>,
}

impl State {
    /// The digest of the clock. It is computed from replica ids, not from local slots.
    pub fn clock_digest(&self) -> u128 {
        self.digest_of(&self.clock)
    }

    /// The number of replicas with an op in this state.
    pub fn writer_count(&self) -> usize {
        let new = self.clock.differences(&self.noted.clock).filter(|(slot, ..)| self.recency(*slot) == 0);
        self.noted.by_recency.len() + new.count()
    }

    /// The digest of any clock with the slots of this state. It is 0 for the empty clock.
    pub(in crate::engine) fn digest_of(&self, clock: &Clock) -> u128 {
        if clock.is_empty() {
            return 0;
        }
        clock.differences(&self.noted.clock).fold(self.noted.digest, |digest, row| self.changed_digest(digest, row))
    }

    /// The slots of the clock. Those that changed last come first.
    pub(in crate::engine) fn newest_rows(&self) -> impl Iterator<Item = Slot> {
        self.noted.by_recency.iter().rev().map(|(_, slot)| *slot)
    }

    pub(in crate::engine) fn note_clock(&mut self) {
        let changed: SmallVec<[_; 4]> = self.clock.differences(&self.noted.clock).collect();
        for row @ (slot, new, old) in changed {
            self.noted.digest = self.changed_digest(self.noted.digest, row);
            self.noted.clock.set(slot, new);
            self.raise_recency(slot, if old == 0 { slot.0 + 1 } else { self.replica_table.len() as u32 });
        }
    }

    pub(in crate::engine) fn recency(&self, slot: Slot) -> u32 {
        self.noted.recency.get(slot.index()).copied().unwrap_or(0)
    }

    pub(in crate::engine) fn raise_recency(&mut self, slot: Slot, new: u32) {
        let old = self.recency(slot);
        if new > old {
            let NotedRows { recency, by_recency, .. } = &mut self.noted;
            recency.resize(recency.len().max(slot.index() + 1), 0);
            recency[slot.index()] = new;
            by_recency.remove(&(old, slot));
            by_recency.insert((new, slot));
        }
    }

    fn changed_digest(&self, digest: u128, (slot, new, old): (Slot, u64, u64)) -> u128 {
        let hash = |seq: u64| match self.replica_hashes.get(slot.index()).filter(|_| seq > 0) {
            Some(replica) => fingerprint::entry_hash(*replica, seq, 0, HybridTime::default(), b"clock"),
            None => 0,
        };
        digest.wrapping_sub(hash(old)).wrapping_add(hash(new))
    }
}

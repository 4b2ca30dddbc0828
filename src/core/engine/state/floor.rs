//! Garbage collection of tombstones. The *collection floor* is the version vector up to which tombstones may have been
//! dropped, and raising it drops the tombstones that it then covers. The state lists its tombstones by dot, so only the
//! documents that have one are visited.

use std::collections::BTreeSet;

use super::State;
use crate::clock::{Clock, Dot, Slot};
use crate::document::EntryRef;
use crate::engine::Mutant;
use crate::engine::rows::journal::JournalChange;

impl State {
    /// Raises the floor to cover `stable` and drops the tombstones that the new floor covers.
    pub fn raise_floor(&mut self, stable: &Clock) {
        if self.floor.covers_all(stable) {
            return;
        }
        let raised: Clock = stable.above(&self.floor).collect();
        let tombstones = raised.iter().flat_map(|(slot, seq)| self.tombstones_up_to(slot, seq));
        let documents: BTreeSet<u32> = tombstones.map(|(_, at)| at).collect();
        self.journal.push(&JournalChange::Floor(raised));
        self.floor.join(stable);
        let floor = self.floor.clone();
        let mut position = self.feed.end();
        self.feed.read(&mut position);
        let unsifted_before = self.leftovers.unchecked.len();
        for at in documents {
            let document = self.stored[at as usize].document.clone();
            for cell in document.cells() {
                let forgotten = |entry: &EntryRef<'_>| entry.value.is_none() && floor.covers(entry.dot);
                if cell.entries().any(|entry| forgotten(&entry)) {
                    self.edit_cell(at, cell.key, |_, packed| {
                        cell.entries().filter(|entry| !forgotten(entry)).for_each(|entry| entry.encode_into(packed));
                    });
                }
            }
            self.release_if_empty(at);
        }
        // Dropping tombstones changes nothing that a reader could see.
        self.feed
            .read(&mut position)
            .iter_mut()
            .for_each(|it| (it.notifies_watchers, it.has_new_values) = (false, false));
        self.leftovers.unchecked.truncate(unsifted_before);
    }

    /// Like [`State::raise_floor`], but stops below `goal` after about `most` documents.
    pub(in crate::engine) fn raise_floor_towards(&mut self, goal: &Clock, most: usize) {
        let mut step = Clock::new();
        let mut documents = BTreeSet::new();
        let mut tombstones = 0;
        let mut further_pages = 0;
        'slots: for (slot, seq) in goal.above(&self.floor) {
            for (dot, at) in self.tombstones_up_to(slot, seq) {
                if !documents.contains(&at) {
                    // Each step reads its documents whole. So large sets must not lose only a few tombstones at a time.
                    if documents.len() >= most.max(1) && tombstones >= further_pages {
                        step.set(slot, dot.seq().saturating_sub(1));
                        break 'slots;
                    }
                    documents.insert(at);
                    further_pages += self.stored[at as usize].document.pages().len().saturating_sub(1);
                }
                tombstones += 1;
            }
            step.set(slot, seq);
        }
        self.raise_floor(&step);
    }

    /// Does nothing unless a test has planted `EndedReplicaForgotten`.
    pub(in crate::engine) fn plant_forgotten_replica(&mut self, stable: &Clock, own: Slot) {
        if self.planted(Mutant::EndedReplicaForgotten)
            && let Some((slot, _)) = stable.iter().find(|(slot, _)| *slot != own && self.is_superseded(*slot, stable))
        {
            self.restore_clock(slot, 0, self.head(slot));
        }
    }

    /// Does nothing, and returns false, unless a test has planted `PrunedTooEarly`.
    pub(in crate::engine) fn plant_early_pruning(&mut self, durable: &Clock) -> bool {
        let Some(kept) = self.planted(Mutant::PrunedTooEarly).then(|| self.floor.clone()) else { return false };
        self.raise_floor(durable);
        self.floor = kept;
        true
    }

    /// The tombstones of a replica between the floor and `seq`, each with the number of its document.
    fn tombstones_up_to(&self, slot: Slot, seq: u64) -> impl Iterator<Item = (Dot, u32)> {
        let low = self.floor.get(slot).min(Dot::SEQ_MAX);
        let high = seq.min(Dot::SEQ_MAX);
        let tombstones = self.removals.range(Dot::new(slot, low)..=Dot::new(slot, high));
        tombstones.filter(move |(dot, _)| dot.seq() > low).map(|(dot, at)| (*dot, *at))
    }
}

//! Merges the cells that a peer has sent into the state, at the end of a catch-up (one session of anti-entropy). This
//! is the join of a state-based CRDT.

use std::cmp::Ordering;

use super::State;
use crate::clock::{Clock, Dot};
use crate::document::CellRef;
use crate::engine::Mutant;
use crate::engine::message::chunk::{StagedCell, StagedEntry};
use crate::engine::rows::journal::JournalChange;

impl State {
    /// Joins a peer's cells of one document. Call this for all documents of a session in one step, and then merge the
    /// clocks (rule R2). An entry is dropped only if one side lacks it although that side's clock covers it. If
    /// `complete` is true, a cell that is missing from `theirs` counts as empty on the peer.
    pub fn join_document(&mut self, name: &str, theirs: &[StagedCell<'_>], their_clock: &Clock, complete: bool) {
        let at = self.find_or_create(name);
        let clock = self.clock().clone();
        let mut everything = Clock::new();
        if self.hooks.planted(Mutant::JoinDropsUncovered) {
            self.replica_table.iter().for_each(|(slot, _)| everything.set(slot, Dot::SEQ_MAX));
        }
        let their_clock = if everything.is_empty() { their_clock } else { &everything };
        let seals = self.hooks.planted(Mutant::EndedReplicaSealed);
        for cell in theirs {
            if seals && cell.entries.iter().any(|staged| self.is_superseded(staged.entry.dot.slot(), &clock)) {
                continue;
            }
            self.change_cell(at, cell.key, |old, packed| {
                join_cell(CellRef { key: cell.key, packed: old }, &cell.entries, &clock, their_clock, packed);
            });
        }
        if complete {
            let document = self.stored[at as usize].document.clone();
            for own in document.cells() {
                if theirs.binary_search_by(|cell| cell.key.cmp(own.key)).is_err() {
                    self.change_cell(at, own.key, |_, packed| join_cell(own, &[], &clock, their_clock, packed));
                }
            }
        }
        self.release_if_empty(at);
    }

    /// Changes a cell without an op, and logs the difference. `change` gets the old entries, and writes the new ones
    /// into an empty buffer.
    pub(super) fn change_cell(&mut self, at: u32, key: &[u8], change: impl FnOnce(&[u8], &mut Vec<u8>)) {
        self.edit_cell(at, key, change);
        let old = &self.scratch_old;
        let new = &self.scratch;
        if !self.journal.is_recording() || old == new {
            return;
        }
        let by_dot = |packed| CellRef { key, packed }.entries().map(|entry| (entry.dot, entry));
        let mut dropped = Vec::new();
        let mut added = Vec::with_capacity(new.len());
        for pair in zip_by_dot(by_dot(old), by_dot(new)) {
            match pair {
                (Some(old), None) => dropped.extend(old.dot.0.to_le_bytes()),
                (None, Some(new)) => new.encode_into(&mut added),
                _ => {}
            }
        }
        let document = &self.stored[at as usize].name;
        self.journal.push(&JournalChange::Cell { document, key, dropped: &dropped, added: &added });
    }

    /// Like [`State::finish_join`], but the added dots may be old. A repair restores such dots.
    pub(in crate::engine) fn index_added_dots(&mut self) {
        self.added.sort_unstable();
        for (dot, at) in std::mem::take(&mut self.added) {
            self.index.insert(dot, at);
        }
    }
}

/// Writes the join of one cell into `packed`.
fn join_cell(own: CellRef<'_>, theirs: &[StagedEntry<'_>], clock: &Clock, their_clock: &Clock, packed: &mut Vec<u8>) {
    packed.clear();
    let mine = own.entries().map(|entry| (entry.dot, entry));
    for pair in zip_by_dot(mine, theirs.iter().map(|theirs| (theirs.entry.dot, theirs))) {
        match pair {
            (Some(mine), Some(_)) => mine.encode_into(packed),
            (Some(mine), None) if !their_clock.covers(mine.dot) => mine.encode_into(packed),
            (None, Some(StagedEntry { entry, is_known: false })) if !clock.covers(entry.dot) => {
                entry.encode_into(packed);
            }
            _ => {}
        }
    }
}

/// Pairs each item of `a` with the item of `b` that has the same dot. Both lists must be sorted by dot. The result is
/// sorted too.
pub(super) fn zip_by_dot<A, B>(
    a: impl Iterator<Item = (Dot, A)>,
    b: impl Iterator<Item = (Dot, B)>,
) -> impl Iterator<Item = (Option<A>, Option<B>)> {
    let mut a = a.peekable();
    let mut b = b.peekable();
    std::iter::from_fn(move || {
        let order = match (a.peek(), b.peek()) {
            (Some((a, _)), Some((b, _))) => a.cmp(b),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return None,
        };
        let a = a.next_if(|_| order.is_le());
        let b = b.next_if(|_| order.is_ge());
        Some((a.map(|(_, item)| item), b.map(|(_, item)| item)))
    })
}

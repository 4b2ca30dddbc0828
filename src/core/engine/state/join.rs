//! Brings this state together with a peer's. At the end of a catch-up (one session of anti-entropy),
//! [`Joiner::join_document`] merges the cells that the peer has sent. This is the join of a state-based CRDT.
//!
//! What a join cannot find, a comparison of the two states finds, entry by entry. An entry is compared only if the
//! clocks of both states cover it.
//!
//! A state may lack an entry although its clock covers the entry. There are two possible reasons. Either the entry is
//! *dead* (a later op removed or replaced it), or a fault of the disk or memory destroyed it.
//! [`iblt`](crate::engine::sync::iblt) finds the entries that only one side has. The next step depends on why the
//! states were compared:
//!
//! - *In a catch-up below the sender's collection floor* (rule R3), the entries that only the receiver has are dead.
//!   [`Joiner::remove_dead`] drops them.
//! - *In a repair*, [`State::repair_document`] adds the entries that only the sender has. With [`RepairMode::Take`],
//!   [`State::remove_dead_entries`] also drops the entries that only the receiver has.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::slices::Joiner;
use super::{NamedDocument, State};
use crate::clock::{Clock, Dot, HybridTime};
use crate::document::{CellRef, Document, EntryRef};
use crate::engine::Mutant;
use crate::engine::fingerprint::{self, ShardSet};
use crate::engine::message::chunk::{StagedCell, StagedEntry};
use crate::engine::rows::journal::JournalChange;

/// The part of the state that two nodes compare entry by entry, in a catch-up or a repair. An entry belongs to it if
/// `meet`, the minimum of the clocks of both nodes, covers the entry. If `shards` is set, its document must also be in
/// one of these shards.
#[derive(Clone, Debug)]
pub struct ComparisonScope {
    /// The salt for the hashes of the entries. Each session has its own salt.
    pub salt: u64,
    pub meet: Clock,
    /// Tombstones above this clock are compared, too. `None`: no tombstones are compared.
    pub tombstones_above: Option<Clock>,
    pub shards: Option<ShardSet>,
}

/// Says whose entries a repair keeps, when this node and a peer (the *sender*) have applied the same ops but hold
/// different data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairMode {
    /// Keep the sender's entries. This node asked other nodes, and most of them agree with the sender.
    Take,
    /// Keep the entries of both sides, because nobody knows which side is right. If two different entries have the same
    /// dot, both sides keep the later entry. If the times are equal, they keep the entry whose value sorts last.
    Union,
}

/// How many CRDT entries a repair added and dropped. A repair reconciles this node's data with a peer's after the two
/// have silently diverged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    pub added: usize,
    pub dropped: usize,
}

impl ComparisonScope {
    /// Calls `each` for every entry in the scope, with its salted hash.
    pub fn for_each_entry<'a>(
        &self,
        documents: impl IntoIterator<Item = (&'a Arc<str>, &'a Document)>,
        state: &State,
        mut each: impl FnMut(&'a Arc<str>, CellRef<'a>, EntryRef<'a>, u64),
    ) {
        for (name, document) in documents {
            let document_hash = fingerprint::document_hash(name);
            if !self.includes_hash(document_hash) {
                continue;
            }
            for cell in document.cells() {
                let cell_hash = fingerprint::cell_hash(document_hash, cell.key);
                for entry in cell.entries().filter(|entry| self.meet.covers(entry.dot)) {
                    if entry.value.is_none() && !self.includes_tombstone(entry.dot) {
                        continue;
                    }
                    let hash = state.entry_hash(&entry, cell.key, cell_hash);
                    let salt = self.salt.wrapping_add(u64::from(entry.value.is_none()));
                    each(name, cell, entry, xxh3_64_with_seed(&hash.to_le_bytes(), salt));
                }
            }
        }
    }

    /// The hashes of the entries of these documents that are in the scope.
    pub fn entry_hashes(&self, documents: &[NamedDocument], state: &State) -> Vec<u64> {
        let mut items = Vec::new();
        let documents = documents.iter().map(|(name, document)| (name, document));
        self.for_each_entry(documents, state, |_, _, _, item| items.push(item));
        items
    }

    fn includes_hash(&self, document_hash: u64) -> bool {
        self.shards.as_ref().is_none_or(|shards| shards.contains(fingerprint::shard_of(document_hash)))
    }

    pub(in crate::engine) fn includes_document(&self, name: &str) -> bool {
        self.shards.is_none() || self.includes_hash(fingerprint::document_hash(name))
    }

    /// Returns true if the comparison includes the tombstone with this dot.
    fn includes_tombstone(&self, dot: Dot) -> bool {
        self.tombstones_above.as_ref().is_some_and(|floor| !floor.covers(dot))
    }

    /// Returns true if the document has not changed since the comparison began.
    fn covers_all_entries(&self, document: &Document) -> bool {
        document.cells().flat_map(|cell| cell.entries()).all(|entry| self.meet.covers(entry.dot))
    }
}

/// The entries that a catch-up below the sender's collection floor must remove, although it brings no tombstone for them.
#[derive(Debug)]
pub(in crate::engine) struct DeadEntries<'a> {
    pub scope: &'a ComparisonScope,
    /// The hashes of the entries in the scope that only this node has.
    pub hashes: &'a BTreeSet<u64>,
    /// This node's clock when it requested the session.
    pub asked: &'a Clock,
    pub theirs: &'a Clock,
}

impl Joiner<'_> {
    /// The number of entries, with the hidden changes.
    pub fn entry_count(&self) -> usize {
        self.0.counts.entries
    }

    /// Joins a peer's cells of one document. Call this within [`Joiner::hide`], and merge the clocks only after the last
    /// document (rule R2). An entry is dropped only if one side lacks it although that side's clock covers it. If
    /// `complete` is true, a cell that is missing from `theirs` counts as empty on the peer.
    pub fn join_document(&mut self, name: &str, theirs: &[StagedCell<'_>], their_clock: &Clock, complete: bool) {
        let state = &mut *self.0;
        let at = state.find_or_create(name);
        let clock = state.clock().clone();
        let mut everything = Clock::new();
        if state.hooks.planted(Mutant::JoinDropsUncovered) {
            for (slot, _) in state.replica_table.iter() {
                everything.set(slot, Dot::SEQ_MAX);
            }
        }
        let their_clock = if everything.is_empty() { their_clock } else { &everything };
        let seals = state.hooks.planted(Mutant::EndedReplicaSealed);
        for cell in theirs {
            if seals && cell.entries.iter().any(|staged| state.is_superseded(staged.entry.dot.slot(), &clock)) {
                continue;
            }
            state.change_cell(at, cell.key, |old, packed| {
                join_cell(CellRef { key: cell.key, packed: old }, &cell.entries, &clock, their_clock, packed);
            });
        }
        if complete {
            let document = state.stored[at as usize].document.clone();
            for own in document.cells().filter(|own| find_cell(theirs, own.key).is_none()) {
                state.change_cell(at, own.key, |_, packed| join_cell(own, &[], &clock, their_clock, packed));
            }
        }
        state.release_if_empty(at);
    }

    /// Drops the dead entries of a document, and returns their number. `sent` are the peer's cells of this document.
    ///
    /// The comparison has not seen the entries that arrived by gossip during the session. Such an entry is dead if the
    /// sender's clock covers it, but the sender has not sent it.
    pub fn remove_dead(&mut self, name: &str, sent: &[StagedCell<'_>], dead: &DeadEntries<'_>) -> usize {
        let state = &mut *self.0;
        let Some(at) = state.find(name) else { return 0 };
        let name = state.stored(at).name.clone();
        let document = state.stored(at).document.clone();
        let mut doomed = Vec::new();
        dead.scope.for_each_entry([(&name, &document)], state, |_, cell, entry, hash| {
            doomed.extend(dead.hashes.contains(&hash).then_some((cell.key, entry.dot)));
        });
        for cell in document.cells() {
            let sent = find_cell(sent, cell.key).map_or(&[][..], |cell| &cell.entries);
            let dots = cell.entries().map(|entry| entry.dot);
            let recent = dots.filter(|dot| !dead.asked.covers(*dot) && dead.theirs.covers(*dot));
            let unsent = recent.filter(|dot| sent.iter().all(|staged| staged.entry.dot != *dot));
            doomed.extend(unsent.map(|dot| (cell.key, dot)));
        }
        for (key, dot) in &doomed {
            state.remove_entry(at, key, *dot);
        }
        state.release_if_empty(at);
        doomed.len()
    }
}

fn find_cell<'a, 'c>(cells: &'a [StagedCell<'c>], key: &[u8]) -> Option<&'a StagedCell<'c>> {
    cells.binary_search_by(|cell| cell.key.cmp(key)).ok().map(|at| &cells[at])
}

impl State {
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

    /// Updates the index with the dots that were added since the last call. They may be old, because a repair restores dots.
    pub(in crate::engine) fn index_added_dots(&mut self) {
        self.added.sort_unstable();
        for (dot, at) in std::mem::take(&mut self.added) {
            self.index.insert(dot, at);
        }
    }

    /// Drops the entries whose hashes are in `dead`, and returns how many were dropped. Skips the documents that have
    /// changed since the comparison.
    pub(in crate::engine) fn remove_dead_entries(&mut self, scope: &ComparisonScope, dead: &BTreeSet<u64>) -> usize {
        let mut doomed: Vec<(Arc<str>, Vec<u8>, Dot)> = Vec::new();
        let documents = self.documents_from(std::ops::Bound::Unbounded);
        let documents = documents.filter(|(_, document)| scope.covers_all_entries(document));
        scope.for_each_entry(documents, self, |name, cell, entry, item| {
            if dead.contains(&item) {
                doomed.push((name.clone(), cell.key.to_vec(), entry.dot));
            }
        });
        for (name, key, dot) in &doomed {
            let at = self.find_or_create(name);
            self.remove_entry(at, key, *dot);
            self.release_if_empty(at);
        }
        doomed.len()
    }

    /// Repairs one document: adds the entries in `theirs` that this state lacks. Counts the changes in `repaired`.
    pub(in crate::engine) fn repair_document(
        &mut self,
        name: &str,
        theirs: &[StagedCell<'_>],
        scope: &ComparisonScope,
        repaired: &mut RepairCounts,
    ) {
        if self.document(name).is_some_and(|document| !scope.covers_all_entries(document)) {
            return;
        }
        let at = self.find_or_create(name);
        for cell in theirs {
            for entry in cell.entries.iter().map(|staged| staged.entry).filter(|entry| entry.value.is_some()) {
                let ours = entry_at(&self.stored(at).document, cell.key, entry.dot);
                let wins = ours.as_ref().is_none_or(|(at, value)| (entry.at, entry.value) > (*at, value.as_deref()));
                if !scope.meet.covers(entry.dot) || !wins {
                    continue;
                }
                if ours.is_some() {
                    // Remove the old entry first, because the digest changes only when a dot is added or removed.
                    self.remove_entry(at, cell.key, entry.dot);
                    repaired.dropped += 1;
                }
                self.change_cell(at, cell.key, |old, packed| {
                    let mut entries: Vec<EntryRef<'_>> = CellRef { key: cell.key, packed: old }.entries().collect();
                    entries.push(entry);
                    entries.sort_by_key(|entry| entry.dot);
                    for entry in &entries {
                        entry.encode_into(packed);
                    }
                });
                repaired.added += 1;
            }
        }
        self.release_if_empty(at);
    }

    /// Marks the changes of cells since the last batch or catch-up as those of a repair.
    pub(in crate::engine) fn log_repair(&mut self) {
        self.journal.push(&JournalChange::Repaired);
    }

    fn remove_entry(&mut self, at: u32, key: &[u8], dot: Dot) {
        self.change_cell(at, key, |old, packed| {
            let entries = CellRef { key, packed: old }.entries().filter(|entry| entry.dot != dot);
            for entry in entries {
                entry.encode_into(packed);
            }
        });
    }
}

/// Writes the join of one cell into `packed`.
pub(in crate::engine) fn join_cell(
    own: CellRef<'_>,
    theirs: &[StagedEntry<'_>],
    clock: &Clock,
    their_clock: &Clock,
    packed: &mut Vec<u8>,
) {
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

fn entry_at(document: &Document, key: &[u8], dot: Dot) -> Option<(HybridTime, Option<Vec<u8>>)> {
    let packed = document.entries_of(key);
    let entry = CellRef { key, packed }.entries().find(|entry| entry.dot == dot)?;
    Some((entry.at, entry.value.map(<[u8]>::to_vec)))
}

/// Damages the first cell of a field: `keep` writes what remains of each entry.
#[cfg(test)]
pub(in crate::engine) fn rot(
    state: &mut State,
    document: &str,
    field: &str,
    keep: impl Fn(EntryRef<'_>, &mut Vec<u8>),
) {
    let cell = state.document(document).unwrap().cells_of(field).next().unwrap();
    let key = cell.key.to_vec();
    let packed = cell.packed.to_vec();
    let at = state.find(document).unwrap();
    state.change_cell(at, &key, |_, _| {});
    state.change_cell(at, &key, |_, new| {
        CellRef { key: &key, packed: &packed }.entries().for_each(|entry| keep(entry, new));
    });
    state.index_added_dots();
}

//! Tracks the documents with hidden cells that a background sweep must free. There are two kinds of such cells. The
//! [leftovers] of a deletion are edits that were concurrent with it, and so have survived it. The other kind records
//! which increments the removal of a counter took away.
//!
//! A deletion removes one cell after the other, so a half-deleted document would seem to have leftovers. That is why a
//! change only queues its document. The queued documents are examined (*sifted*) once, when the transaction or the
//! catch-up is complete.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::{State, StoredDocument};
use crate::crdt::cell::is_removed_shares;
use crate::crdt::creation::Creations;
use crate::document::decided::is_decided;
use crate::document::view::EXISTENCE_KEY;
use crate::document::{CellRef, Document, leftovers};

/// The time since which a document has had leftovers on this node. *Leftovers* are the hidden cells of edits that were
/// concurrent with the document's deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftoversSince {
    /// The leftovers were already in the store when the node started.
    BeforeStart,
    /// A time of the monotonic clock, in ms.
    At(u64),
}

/// The documents with hidden cells that a background sweep must free: edits that have survived a concurrent deletion,
/// or records of the increments that were removed with a counter.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// `None` if the document has only records of removed increments.
    documents: BTreeMap<Arc<str>, Option<LeftoversSince>>,
    pub(super) unchecked: Vec<Arc<str>>,
    changes: u64,
}

impl Leftovers {
    /// `None` if the document has no leftovers.
    pub fn since(&self, name: &str) -> Option<LeftoversSince> {
        self.documents.get(name).copied().flatten()
    }

    /// Rises whenever a document gets leftovers or a record of removed increments.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// False if the document has no leftovers, even after the changes that are not sifted yet.
    pub fn may_be_in(&self, name: &str) -> bool {
        !self.unchecked.is_empty() || self.since(name).is_some()
    }

    /// True if this change of a cell can give its document leftovers (edits that were made for a deleted document of
    /// the same name), or take them away.
    pub(super) fn may_change(&self, stored: &StoredDocument, old: CellRef<'_>, new: CellRef<'_>) -> bool {
        if new.key == EXISTENCE_KEY {
            return old.has_value() && Creations::of(old) != Creations::of(new);
        }
        // The document has changed already, so it no longer tells whether an old decision was lost.
        let was_lost = || is_decided(old) || leftovers::are_in_cell(&stored.document, old);
        leftovers::are_in_cell(&stored.document, new) || self.has(&stored.name) && was_lost()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.documents.contains_key(name)
    }
}

impl State {
    pub fn leftovers(&self) -> &Leftovers {
        &self.leftovers
    }

    /// The documents with leftovers or with records of removed increments, in the order of their names.
    pub fn leftovers_from<'a>(&'a self, from: Bound<&str>) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> {
        let names = self.leftovers.documents.range::<str, _>((from, Bound::Unbounded));
        names.filter_map(|(name, _)| Some((name, self.document(name)?)))
    }

    pub(super) fn queue_leftover_check(&mut self, at: u32) {
        let name = &self.stored[at as usize].name;
        if self.leftovers.unchecked.last().is_none_or(|last| !Arc::ptr_eq(last, name)) {
            self.leftovers.unchecked.push(name.clone());
        }
    }

    pub(in crate::engine) fn has_unchecked_leftovers(&self) -> bool {
        !self.leftovers.unchecked.is_empty()
    }

    /// Looks at the queued documents. Returns those that have leftovers.
    pub(in crate::engine) fn check_leftovers(&mut self, now: LeftoversSince) -> Vec<Arc<str>> {
        let mut deleted = Vec::new();
        for name in std::mem::take(&mut self.leftovers.unchecked) {
            let has_records = |document: &Document| document.live_cells().any(|cell| is_removed_shares(cell.key));
            let document = self.document(&name);
            let has_leftovers = document.is_some_and(|document| leftovers::of(document).next().is_some());
            if !has_leftovers && !document.is_some_and(has_records) {
                self.leftovers.documents.remove(&name);
                continue;
            }
            deleted.extend(has_leftovers.then(|| name.clone()));
            let since = self.leftovers.documents.entry(name).or_default();
            *since = has_leftovers.then(|| since.unwrap_or(now));
            self.leftovers.changes += 1;
        }
        deleted
    }
}

//! Compares the documents that the two sides of a network partition changed, for the report of that partition. It reads
//! their names in order, spread over several steps of the replica.

use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;

use super::cause::{Cause, ConflictAfterHeal};
use super::observation::NAMES_MAX;
use super::report::wall_ms;
use super::tracker::FOUND_MAX;
use super::{PartitionContext, PartitionTracker};
use crate::crdt::{FieldKind, Value, map};
use crate::document::address::collection_of;
use crate::document::leftovers::tracks_lost_edits;
use crate::document::{CellKey, CellRef};
use crate::engine::work::{WorkBudget, count_visits};

/// To look up and remember the conflicts of a document takes as long as to visit this many documents.
const CONFLICTS_COST: usize = 4;
/// To read this many bytes of a document takes as long as to visit one.
const BYTES_PER_VISIT: usize = 1_024;

/// The totals for the report of a partition: how many documents changed on this side (`here`), on the other side
/// (`there`), and on both. They cover all members that came back, and are computed over several steps.
#[derive(Debug, Default)]
pub(super) struct SideComparison {
    /// The last name that was read.
    after: Arc<str>,
    pub is_done: bool,
    pub here: u64,
    pub there: u64,
    pub both: CountedNames,
    /// The changed work documents, such as tasks.
    pub work: CountedNames,
    /// The documents in which the type `lww` has overruled a value.
    pub overruled: CountedNames,
    /// The conflicts between the sides that had no room in [`PartitionTracker::conflicts`].
    pub further_conflicts: u64,
}

/// A count of documents for the report of a partition, with the first few names as examples.
#[derive(Debug, Default)]
pub(super) struct CountedNames {
    pub count: u64,
    pub names: Vec<String>,
}

impl CountedNames {
    fn add(&mut self, name: &str) {
        self.count += 1;
        self.names.extend((self.names.len() < NAMES_MAX).then(|| name.to_owned()));
    }
}

impl PartitionTracker {
    /// Starts the comparison when all changes are known, and continues it until the budget ends.
    pub(super) fn compare(&mut self, budget: &mut WorkBudget, cx: &PartitionContext<'_>) {
        let conflicts = cx.documents.conflicts;
        let has_arrived = self.returned.values().all(|back| back.has_arrived);
        if has_arrived && self.searches.is_empty() && self.has_seen_all(!conflicts.is_behind(), cx.now.mono_ms()) {
            self.comparison.get_or_insert_default();
        }
        let from_ms = self.began_ms().map_or(0, |began_ms| wall_ms(began_ms, cx.now));
        let Some(comparison) = self.comparison.as_mut().filter(|comparison| !comparison.is_done) else { return };
        let rest = (Bound::Excluded(&*comparison.after), Bound::Unbounded);
        let sides = self.returned.values().flat_map(|back| [(&back.changed.here, true), (&back.changed.there, false)]);
        let mut sets = Vec::from_iter(sides.map(|(names, is_here)| (names.range::<str, _>(rest).peekable(), is_here)));
        let mut collection = "";
        let mut is_work = false;
        while budget.has_remaining() {
            let Some(name) = sets.iter_mut().filter_map(|(names, _)| names.peek().copied()).min() else {
                comparison.is_done = true;
                return;
            };
            count_visits(1);
            budget.spend(sets.len());
            let mut is_here = false;
            let mut is_there = false;
            for (names, is_of_here) in &mut sets {
                *(if *is_of_here { &mut is_here } else { &mut is_there }) |= names.next_if_eq(&name).is_some();
            }
            comparison.after = name.clone();
            comparison.here += u64::from(is_here);
            comparison.there += u64::from(is_there);
            if collection != collection_of(name) {
                collection = collection_of(name);
                let mut fields = cx.documents.schemas.of(collection).0.fields.values();
                is_work = fields.any(|field| field.kind == FieldKind::Quorum);
            }
            if is_work {
                comparison.work.add(name);
            }
            if !(is_here && is_there) {
                continue;
            }
            comparison.both.add(name);
            if let Some(document) = cx.documents.state.document(name).filter(|_| tracks_lost_edits(collection)) {
                budget.spend(document.live_bytes() / BYTES_PER_VISIT);
                if document.live_cells().any(|cell| has_overruled_value(cell, from_ms)) {
                    comparison.overruled.add(name);
                }
            }
            budget.spend(CONFLICTS_COST * conflicts.contested_registers(name).max(1));
            for conflict in conflicts.listed_in(name).filter(|conflict| !conflict.involves_other_documents()) {
                // A full list gets no more entries, so no conflict counts twice.
                let has_room = self.conflicts.len() < FOUND_MAX;
                let Entry::Vacant(entry) = self.conflicts.entry(conflict.id()) else { continue };
                // As long as the list has room, it has each conflict that began after the sides met.
                let found = ConflictAfterHeal::of(&conflict.unpack(), !has_room, cx.documents.state.replica_table());
                if has_room {
                    entry.insert(found);
                } else if found.cause(self.returned.values()) == Cause::Partition {
                    comparison.further_conflicts += 1;
                }
            }
        }
    }
}

/// True for a cell of the type `lww` with different concurrent values, of which one was written since `from_ms`.
fn has_overruled_value(cell: CellRef<'_>, from_ms: u64) -> bool {
    let Some(CellKey { tag, sub, .. }) = CellKey::decode(cell.key) else { return false };
    let kind = match FieldKind::from_tag(tag) {
        Some(FieldKind::Map) => map::decode_key(sub).map(|(kind, _)| kind),
        kind => kind,
    };
    if kind != Some(FieldKind::Lww) || cell.live_entries().all(|entry| entry.at.ms() < from_ms) {
        return false;
    }
    let mut values = cell.live_entries().filter_map(|entry| Value::decode(entry.value?).ok());
    let first = values.next();
    values.any(|value| Some(&value) != first.as_ref())
}

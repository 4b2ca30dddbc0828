//! Finds the writes of a document whose writers had not seen each other.
//!
//! The archive does not keep what a writer had seen, but each op names the entries of its cell that it replaced. A
//! write of a register replaces all that it sees, so an entry that outlives such a write was concurrent with it. This
//! proves nothing about writes of different cells, nor about counters, sets and texts, which keep every write.

use std::collections::{BTreeMap, BTreeSet};

use super::files::Result;
use super::segment::PastOp;
use super::view::{ArchiveView, exact_from};
use crate::clock::{Dot, HybridTime, Slot};
use crate::crdt::cell::CellKey;
use crate::crdt::register::Winner;
use crate::crdt::{FieldKind, Value, map};

/// For the stamp of each concurrent write, the replicas that wrote the same register meanwhile.
pub type ConcurrentWrites = BTreeMap<HybridTime, BTreeSet<Slot>>;

impl ArchiveView {
    /// Finds the concurrent writes of a document, at least those from `since` on. It leaves out the time before a gap
    /// in the history, because a value looks concurrent if the op that replaced it is missing.
    pub fn concurrent_writes(&self, name: &str, since: HybridTime) -> Result<ConcurrentWrites> {
        let mut found = ConcurrentWrites::new();
        let mut starts = self.start_points().filter(|base| self.has_no_gaps(*base));
        let latest = starts.clone().rev().find(|base| exact_from(*base) < since);
        let Some(base) = latest.or_else(|| starts.next()) else { return Ok(found) };
        let past = self.read_from(base, HybridTime::MAX, true);
        let all = past.ops_of(name)?;
        if all.has_one_writer() {
            return Ok(found);
        }
        // A value that was replaced before `since` is no rival of a later write.
        let mut ops = all.between(HybridTime(since.0.saturating_sub(1)), HybridTime::MAX)?;
        ops.retain(|op| self.live.clock.covers(op.entry.dot) && competes(op.key, op.entry.value));
        past.omitted.remove_ops(name, &mut ops, |_, _| ());
        ops.sort_by_key(|op| (op.key, op.entry.at, op.entry.dot));
        for cell in ops.chunk_by(|a, b| a.key == b.key) {
            if cell.iter().any(|op| op.entry.dot.slot() != cell[0].entry.dot.slot()) {
                CellHistory::new(cell).find_concurrent(&mut found);
            }
        }
        Ok(found)
    }
}

/// True if this entry of the cell `key` is a whole value or its removal, so that a concurrent one can overrule it.
pub fn competes(key: &[u8], value: Option<&[u8]>) -> bool {
    kind_of(key).is_some_and(FieldKind::can_lose_value) && !value.is_some_and(Value::is_count)
}

fn kind_of(key: &[u8]) -> Option<FieldKind> {
    CellKey::tag_of(key).and_then(FieldKind::from_tag)
}

/// The type of the values in a cell. That of a map is the type of its entry.
fn kind_of_values(key: &[u8]) -> Option<FieldKind> {
    match kind_of(key)? {
        FieldKind::Map => map::decode_key(CellKey::decode(key)?.sub).map(|(kind, _)| kind),
        kind => Some(kind),
    }
}

/// True if a write of `next` leaves the entry with the value `first` even if it has seen that entry.
fn would_keep(key: &[u8], first: &[u8], next: &[u8]) -> bool {
    let Some(kind) = kind_of_values(key) else { return false };
    // A put stores its value beside a better one of a `max` or `min` field.
    if let Some(Winner::Extreme(end)) = kind.winner() {
        return matches!((Value::decode(first), Value::decode(next)), (Ok(first), Ok(next)) if end.beats(&first, &next));
    }
    // To repeat the value of an `fww` field leaves the first entry. Only the ids before the values can differ.
    kind.as_register().is_some_and(|rules| rules.keeps_first_entry) && (first.ends_with(next) || next.ends_with(first))
}

/// The ops of one cell, linked by the dots that they replaced.
struct CellHistory<'a> {
    /// In the order of their stamps.
    ops: &'a [PastOp<'a>],
    by_dot: BTreeMap<Dot, &'a PastOp<'a>>,
    /// The number of ops that replaced each entry.
    successors: BTreeMap<Dot, usize>,
    /// The ops that are known to be concurrent with a write of this replica. No branch is followed twice.
    marked: BTreeSet<(Dot, Slot)>,
}

impl<'a> CellHistory<'a> {
    fn new(ops: &'a [PastOp<'a>]) -> Self {
        let by_dot = ops.iter().map(|op| (op.entry.dot, op)).collect();
        let mut successors = BTreeMap::new();
        for dot in ops.iter().flat_map(|op| op.supersedes.iter()) {
            *successors.entry(*dot).or_default() += 1;
        }
        Self { ops, by_dot, successors, marked: BTreeSet::new() }
    }

    fn find_concurrent(mut self, found: &mut ConcurrentWrites) {
        // The newest op of each replica, unless it was replaced.
        let mut heads = BTreeMap::<Slot, &PastOp<'_>>::new();
        for op in self.ops {
            let writer = op.entry.dot.slot();
            heads.retain(|slot, head| *slot != writer && !op.supersedes.contains(&head.entry.dot));
            for (slot, head) in heads.iter().filter(|(_, head)| was_unseen(head, op)) {
                self.mark_branch(op, *slot, found);
                self.mark_branch(head, writer, found);
            }
            heads.insert(writer, op);
        }
    }

    /// Marks `tip` as concurrent with a write of `other`, and also the earlier values that lead only to `tip`.
    fn mark_branch(&mut self, tip: &'a PastOp<'a>, other: Slot, found: &mut ConcurrentWrites) {
        let mut branch = vec![tip];
        while let Some(op) = branch.pop() {
            if op.entry.dot.slot() == other || !self.marked.insert((op.entry.dot, other)) {
                continue;
            }
            found.entry(op.entry.at).or_default().insert(other);
            let unshared = op.supersedes.iter().filter(|dot| self.successors.get(*dot) == Some(&1));
            let earlier = unshared.filter_map(|dot| self.by_dot.get(dot).copied());
            branch.extend(earlier.filter(|op| op.entry.value.is_some()));
        }
    }
}

/// True if it is certain that the writer of `later` had not seen `earlier`, which it did not replace.
fn was_unseen(earlier: &PastOp<'_>, later: &PastOp<'_>) -> bool {
    let replace_the_same = || earlier.supersedes.iter().any(|dot| later.supersedes.contains(dot));
    match (earlier.entry.value, later.entry.value) {
        (None, None) => false,
        // The writer may have seen and then collected the tombstone, unless it still saw the removed value.
        (None, Some(_)) => replace_the_same(),
        (Some(first), Some(next)) if would_keep(later.key, first, next) => replace_the_same(),
        (Some(_), _) => true,
    }
}

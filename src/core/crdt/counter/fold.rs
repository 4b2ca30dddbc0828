//! Compacts a counter: replaces the shares (the counts of single replicas) that can no longer change by one entry, the
//! *fold*. These are the shares of [forgotten](crate::engine::members::forgetting) members, and of starts that have
//! [ended](crate::engine::members::ended). Otherwise a counter would keep an entry for every start of every host that
//! has ever incremented it.
//!
//! A plain sum would be wrong, because assignments and removals have copies of the single shares, and subtract them.
//! Rewriting these copies would be wrong too: the rewritten assignment would compete with a concurrent one. So a fold
//! leaves them alone, and notes what its shares add *under each assignment that it knows*.
//!
//! That is enough, because the caller waits until the shares are [`FinalShares`]. Any assignment or removal that the
//! fold does not know has then seen all of them. So the fold adds nothing to such an assignment, and such a removal
//! cancels it. A removal is recognized by its copy of one folded share, the *witness*, or by its copy of a fold.
//!
//! The cluster lists these members and starts in numbered records, called *marks*, and a fold covers all marks up to
//! some number. So if two voters fold at once, the fold with the higher mark contains the other one, and readers count
//! only the higher fold.
//!
//! A fold does not remember the single shares. If a later version of one arrives, from a disk that nobody waited for,
//! nothing tells its new increments from the folded ones. The next plan drops it, so that nothing counts twice. Only
//! an operator's command looks the folded version up in the history: see [`late`](super::late).
//!
//! ```text
//! fold     the kind `bytes` u8 | first mark u64 | last mark u64 | witness: writer u64, version u64 | amount…
//! amount   a hash of the copies of an assignment u64 | what the shares add to it i128
//! ```
//!
//! # Known limits
//!
//! - The fold does not wait for evicted members, or for a copy of a member's disk. If a folded start is still running,
//!   it refuses increments.
//! - An increment beside the removal of its counter can bring back earlier ones if its node loses it in a crash, and
//!   the only other copy is on a member that is away, or on a backup of a disk.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::{
    COPIES_MAX, CounterAssignment, KINDS, Share, cell_at, encode_shares, is_assigned, is_counter, kind_of_cell, newest,
    read_copies, removal_key, shares, writer_key,
};
use crate::clock::{Clock, HybridTime, ReplicaId, ReplicaTable};
use crate::crdt::cell::{CellLookup, CellRef, PlannedOp};
use crate::crdt::field::{TypedCell, live_kinds};
use crate::crdt::kind::FieldKind;
use crate::crdt::live::{CellState, LiveEntry};
use crate::crdt::map;
use crate::crdt::value::Value;

/// The writers whose counter shares can no longer change, each with the number of the *mark* (a replicated, numbered
/// record) that says so.
#[derive(Clone, Debug, Default)]
pub struct FoldMarks {
    /// The forgotten nodes, by their [keys](crate::clock::NodeId::key).
    pub nodes: BTreeMap<u64, u64>,
    /// The starts that have ended, by the [keys](ShareAuthor::key) of their shares.
    pub starts: BTreeMap<u64, u64>,
}

impl FoldMarks {
    /// The first mark that covers shares of this replica.
    pub fn of_replica(&self, replica: &ReplicaId) -> Option<u64> {
        self.of_start(replica).into_iter().chain(self.nodes.get(&replica.node.key()).copied()).min()
    }

    /// True if a mark says that this start has ended.
    pub fn has_ended(&self, replica: &ReplicaId) -> bool {
        self.of_start(replica).is_some()
    }

    fn of_start(&self, replica: &ReplicaId) -> Option<u64> {
        if self.starts.is_empty() {
            return None;
        }
        KINDS.iter().filter_map(|kind| self.starts.get(&writer_key(*kind, replica))).min().copied()
    }

    /// The node of an ended start can be forgotten later. The share then belongs to the folds of the first mark.
    pub(super) fn of_share(&self, share: &Share) -> Option<u64> {
        self.starts.get(&share.writer).into_iter().chain(self.nodes.get(&share.node)).min().copied()
    }
}

/// Describes who wrote a share of a counter, and when. The voters decide from this which starts to mark as ended.
#[derive(Clone, Copy, Debug)]
pub struct ShareAuthor {
    /// The start that wrote the share.
    pub replica: ReplicaId,
    /// A hash of the replica and of the counter's type. The copies of a share name their writer only in this way.
    pub key: u64,
    /// The stamp of the last increment.
    pub at: HybridTime,
    /// True if a version up to 0.4 may have added the shares of earlier starts to this one.
    pub may_have_inherited: bool,
}

/// The authors of the shares in a cell. Empty unless the cell belongs to a counter.
pub fn share_authors(cell: CellRef<'_>, replica_table: &ReplicaTable) -> Vec<ShareAuthor> {
    let Some((kind, _)) = kind_of_cell(cell.key).filter(|(kind, _)| kind.is_counter()) else { return Vec::new() };
    let author = |entry: &LiveEntry<'_>| {
        let share = Share::of(kind, entry);
        let may_have_inherited = share.origin.is_none_or(|origin| origin.has_inherited);
        ShareAuthor { replica: entry.replica, key: share.writer, at: entry.at, may_have_inherited }
    };
    let state = CellState::of(cell, replica_table);
    state.live.iter().filter(|entry| Value::is_count(entry.value)).map(author).collect()
}

/// Says which shares of counters can no longer change, and may therefore be folded into one entry: those that the marks
/// up to a given number cover. The caller guarantees that every member has these shares, and that this node has all
/// that a member wrote before it had them.
#[derive(Clone, Copy, Debug)]
pub struct FinalShares<'a> {
    /// All marks that this node knows.
    pub marks: &'a FoldMarks,
    /// The shares are those of the marks up to this one.
    pub last: u64,
    /// No fold that is concurrent with these ops can still arrive.
    pub settled: &'a Clock,
}

impl FinalShares<'_> {
    fn mark_of(&self, share: &Share) -> Option<u64> {
        self.marks.of_share(share).filter(|mark| *mark <= self.last)
    }
}

/// One entry of a counter that replaces the shares of the forgotten nodes and ended starts that are listed in the marks
/// from `first` to `last`. It stores what these shares add to the count under each assignment that it knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fold {
    first: u64,
    last: u64,
    witness: (u64, u64),
    amounts: BTreeMap<u64, i128>,
}

impl Fold {
    /// `None` for a share.
    #[inline]
    pub(super) fn of(entry: &LiveEntry<'_>) -> Option<Self> {
        if Value::is_count(entry.value) { None } else { Self::decode(entry.value) }
    }

    /// The fold that counts in a cell.
    pub(super) fn of_cell(cell: &TypedCell<'_>) -> Option<Self> {
        let folds = cell.state.live.iter().filter_map(|entry| Some((Self::of(entry)?, entry.rank())));
        folds.max_by_key(|(fold, rank)| (fold.last, *rank)).map(|(fold, _)| fold)
    }

    /// What the shares add to the count if this assignment wins.
    pub(super) fn amount(&self, assignment: &CounterAssignment) -> i128 {
        self.amounts.get(&key_of(assignment)).copied().unwrap_or(0)
    }

    /// The copy that assignments and removals store. It belongs to no node, and counts nothing.
    pub(super) fn as_share(&self, kind: FieldKind) -> Share {
        Share { node: NO_NODE, writer: kind.tag().into(), version: self.last, net: 0, origin: None }
    }

    /// True if a concurrent removal has taken the shares away.
    pub(super) fn is_cancelled(&self, kind: FieldKind, removed: &[Share]) -> bool {
        let (writer, version) = self.witness;
        last_removed(kind, removed) >= self.first
            || removed.iter().any(|it| it.writer == writer && it.version >= version)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = [self.first, self.last, self.witness.0, self.witness.1].map(u64::to_le_bytes).concat();
        for (key, amount) in &self.amounts {
            bytes.extend(key.to_le_bytes());
            bytes.extend(amount.to_le_bytes());
        }
        Value::Bytes(bytes).encode()
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let Ok(Value::Bytes(bytes)) = Value::decode(value) else { return None };
        let (head, amounts) = bytes.split_at_checked(32)?;
        let (([first, last, writer, version], _), (amounts, [])) = (head.as_chunks::<8>(), amounts.as_chunks::<24>())
        else {
            return None;
        };
        let [first, last, writer, version] = [*first, *last, *writer, *version].map(u64::from_le_bytes);
        let amount = |bytes: &[u8; 24]| {
            // There are at most 2^24 shares of 64 bits. So no sum of amounts overflows.
            let amount = Some(i128::from_le_bytes(*bytes.last_chunk()?)).filter(|it| it.unsigned_abs() >> 96 == 0)?;
            Some((u64::from_le_bytes(*bytes.first_chunk()?), amount))
        };
        let amounts = amounts.iter().map(amount).collect::<Option<_>>()?;
        Some(Self { first, last, witness: (writer, version), amounts })
    }
}

/// Stands in for the node in the copy of a fold, because a fold belongs to no node.
pub(super) const NO_NODE: u64 = 0;

/// Only the copies of an assignment decide what the shares add to it.
fn key_of(assignment: &CounterAssignment) -> u64 {
    xxh3_64(&encode_shares(&assignment.seen))
}

/// The last mark of the folds that removals have seen, or 0.
fn last_removed(kind: FieldKind, removed: &[Share]) -> u64 {
    removed.iter().filter(|copy| copy.writer == u64::from(kind.tag())).map(|copy| copy.version).max().unwrap_or(0)
}

/// The last mark whose shares were ever folded in this cell, or 0. `removed` has the copies that removals have left.
pub(super) fn last_folded(kind: FieldKind, cell: CellRef<'_>, removed: &[Share]) -> u64 {
    let folds = cell.entries().filter_map(|entry| Fold::decode(entry.value?));
    folds.map(|fold| fold.last).fold(last_removed(kind, removed), u64::max)
}

/// The ops that fold the final shares of a field, or of one key of a map. They change no count.
pub(crate) fn plan(
    document: &dyn CellLookup,
    (field, key): (&str, Option<&str>),
    seen: &[TypedCell<'_>],
    until: FinalShares<'_>,
) -> Vec<PlannedOp> {
    // Among values of different types the newest wins, and a fold would make the counter the newest.
    let has_conflict = live_kinds(seen).into_iter().any(|kind| kind.is_counter() && !is_assigned(seen, kind));
    if has_conflict || !seen.iter().any(is_counter) {
        return Vec::new();
    }
    let keys = [map::register_cell_key(field, FieldKind::Contested, key), removal_key(field, key)];
    let register = cell_at(document, &keys[0]);
    let record = cell_at(document, &keys[1]);
    let assigned = register.entries().filter_map(|entry| CounterAssignment::decode(entry.value?));
    let mut count = FoldPlanner {
        assignments: assigned.chain([CounterAssignment::default()]).collect(),
        shares: shares(seen).map(|(kind, entry)| Share::of(kind, entry)).collect(),
        removed: read_copies(record.packed),
    };
    let mut ops = Vec::new();
    for mut op in seen.iter().filter(|cell| is_counter(cell)).filter_map(|cell| count.fold(cell, until)) {
        // These dots are in other cells, so they stay. But no node applies the fold before them (rule R1).
        op.supersedes.extend(register.entries().chain(record.entries()).map(|entry| entry.dot));
        // Only an op without a value may replace any number of entries.
        if op.supersedes.len() > COPIES_MAX {
            ops.push(PlannedOp { key: op.key.clone(), value: None, supersedes: std::mem::take(&mut op.supersedes) });
        }
        ops.push(op);
    }
    let (needless, kept): (Vec<_>, Vec<_>) =
        newest(&count.removed).into_values().partition(|copy| until.mark_of(copy).is_some());
    if !needless.is_empty() && record.live_entries().all(|entry| until.settled.covers(entry.dot)) {
        let value = (!kept.is_empty()).then(|| Value::Bytes(encode_shares(kept.iter().take(COPIES_MAX))).encode());
        ops.push(PlannedOp { value, ..PlannedOp::removal_of(record) });
    }
    ops
}

/// A working copy of a counter's state while a fold is planned: its assignments, the shares that are not folded, and
/// the copies of removed shares. The plan compares the count with and without the folded shares to find what they add.
struct FoldPlanner {
    assignments: Vec<CounterAssignment>,
    shares: Vec<Share>,
    removed: Vec<Share>,
}

impl FoldPlanner {
    /// Plans the op for the cell of one kind. Also removes folds that are cancelled or needless.
    fn fold(&mut self, cell: &TypedCell<'_>, until: FinalShares<'_>) -> Option<PlannedOp> {
        let earlier = Fold::of_cell(cell);
        let live = &cell.state.live;
        let folded = earlier.as_ref().map_or(0, |fold| fold.last).max(last_removed(cell.kind, &self.removed));
        let parts = live.iter().map(|entry| (entry, Share::of(cell.kind, entry)));
        let parts = parts.filter_map(|(entry, share)| Some((share.writer, (until.mark_of(&share)?, entry, share))));
        // An evicted member or a copied disk can return with a later version of a folded share. It would count twice.
        let (new, late): (BTreeMap<_, _>, BTreeMap<_, _>) = parts.partition(|(_, (mark, ..))| *mark > folded);
        self.shares.retain(|share| !late.contains_key(&share.writer));
        let cancelled = cell.hidden.iter().filter(|entry| Fold::of(entry).is_some());
        let gone = new.values().chain(late.values()).map(|(_, entry, _)| *entry).chain(cancelled);
        let mut op = PlannedOp { key: cell.key.to_vec(), value: None, supersedes: gone.map(|it| it.dot).collect() };
        let Some((.., witness)) = new.values().max_by_key(|(_, entry, _)| entry.rank()) else {
            return (!op.supersedes.is_empty()).then_some(op);
        };
        let before = self.shares.clone();
        self.shares.retain(|share| !new.contains_key(&share.writer));
        let amount = |it: &CounterAssignment| {
            let added = it.count(&before, &self.removed) - it.count(&self.shares, &self.removed);
            (key_of(it), added + earlier.as_ref().map_or(0, |fold| fold.amount(it)))
        };
        let fold = Fold {
            first: new.values().map(|(mark, ..)| *mark).chain(earlier.as_ref().map(|fold| fold.first)).min()?,
            last: until.last,
            witness: (witness.writer, witness.version),
            amounts: self.assignments.iter().map(amount).collect(),
        };
        op.supersedes.extend(live.iter().filter(|entry| Fold::of(entry).is_some()).map(|entry| entry.dot));
        Some(PlannedOp { value: Some(fold.encode()), ..op })
    }
}

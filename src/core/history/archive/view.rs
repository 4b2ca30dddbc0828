//! Reads documents as they were at an earlier time, and lists their changes. A read starts from a *base* (a stored
//! snapshot), and joins the archived ops that are stamped up to that time. It also tells whether the archive lacks ops
//! that could change the answer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::cache::{IndexCache, PartIndex};
use super::coverage::BaseClocks;
use super::files::Result;
use super::lifetimes::{DocumentOps, Lifetimes};
use super::merge::{SegmentMerger, Selection, covered_by};
use super::ranges::{OpRange, OpRanges};
use super::segment::{OmittedFields, PastOp, Segment, SegmentKind};
use crate::clock::{Clock, Dot, HybridTime, ReplicaId, ReplicaTable, Slot};
use crate::crdt::Value;
use crate::crdt::cell::{CellKey, is_removed_shares};
use crate::crdt::creation::{CreationId, split_creation_ids};
use crate::document::Document;
use crate::document::address::collection_of;
use crate::document::expiry::MARK_KEY;
use crate::document::view::EXISTENCE_KEY;

/// What a read of the past needs to know about the node's current (*live*) state: its version vector, the ids of its
/// replicas, and the fields that keep no history.
#[derive(Clone, Debug)]
pub struct LiveStateInfo {
    /// Gives the ids of the replicas in the clock.
    pub replica_table: ReplicaTable,
    /// Only the ops that this clock covers are part of the past.
    pub clock: Clock,
    /// The fields that have no history.
    pub omitted: OmittedFields,
    /// A bug that a test has planted.
    pub mutant: Option<ArchiveMutant>,
}

/// A deliberate bug that the simulator can plant in reads of the past, to prove that its checks notice it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveMutant {
    /// A read starts from a base that does not fit its moment.
    AnyBase,
    /// Missing ops are not reported.
    GapsIgnored,
    /// An op also replaces entries of other cells.
    ReplacedAcrossCells,
    /// The discarded writes of a fenced replica are visible again.
    DiscardedReturn,
}

/// A snapshot of the archive's segments, from which documents can be read as they were at any retained time. Its reads
/// block while they wait for files.
#[derive(Debug)]
pub struct ArchiveView {
    pub(super) live: LiveStateInfo,
    pub(super) all: Vec<Arc<Segment>>,
    pub(super) ops: Vec<Arc<Segment>>,
    /// The bases that the live clock covers, oldest first.
    pub(super) bases: Vec<Arc<Segment>>,
    pub(super) horizon: Option<Arc<Segment>>,
    /// The ops that the segments in `ops` cover.
    pub(super) kept: OpRanges,
    pub(super) base_clocks: BaseClocks,
    pub(super) indexes: Arc<IndexCache>,
    /// See [`ArchiveView::trust_until`].
    trusted_until: HybridTime,
}

/// An entry in the list of past changes that the archive returns. It says which document a transaction changed, when,
/// and on which replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchivedChange {
    /// The stamp of the change.
    pub at: HybridTime,
    /// The document, as `collection/id`.
    pub document: String,
    /// The replica that made the change.
    pub writer: ReplicaId,
    /// The seq of one of its ops.
    pub seq: u64,
}

impl ArchiveView {
    /// The ops in `waiting` count as kept.
    pub(super) fn new(
        live: LiveStateInfo,
        segments: &[Arc<Segment>],
        waiting: &OpRanges,
        clocks: &mut BaseClocks,
    ) -> Self {
        let of = |kind| segments.iter().filter(move |segment| segment.summary.kind == kind).cloned();
        let is_valid = |base: &Arc<Segment>| {
            clocks.get_or_load(base, &live).is_some_and(|clock| live.clock.covers_all(clock))
                || live.mutant == Some(ArchiveMutant::DiscardedReturn)
        };
        let ops = Vec::from_iter(of(SegmentKind::Ops));
        let mut bases = Vec::from_iter(of(SegmentKind::Base).filter(is_valid));
        bases.sort_by_key(|base| base.summary.at);
        let horizon = of(SegmentKind::Horizon).max_by_key(|horizon| horizon.summary.at);
        let kept = OpRanges::union([&covered_by(&ops), waiting]);
        let base_clocks = clocks.clone();
        let trusted_until = HybridTime::MAX;
        let indexes = Arc::default();
        Self { base_clocks, indexes, live, all: segments.to_vec(), ops, bases, horizon, kept, trusted_until }
    }

    pub(super) fn index<T: PartIndex>(&self, segment: &Arc<Segment>, part: &str) -> Result<Arc<T>> {
        self.indexes.get(segment, part, self.replica_table())
    }

    /// Declares that all stamps after `stamp` come from a clock that was ahead.
    ///
    /// A base that closed a gap can contain such stamps. Normally it is exact only from its highest stamp. After this
    /// call, it counts as exact from its own time, for reads up to `stamp`. These reads still lack the values with
    /// wrong stamps. [`ArchiveView::is_base_ahead`] tells whether a read lacks such a value.
    pub fn trust_until(&mut self, stamp: HybridTime) {
        self.trusted_until = stamp;
    }

    /// The time from which `base` is exact, for a read at `at`.
    fn exact_for(&self, base: Option<&Arc<Segment>>, at: HybridTime) -> HybridTime {
        match base {
            Some(base) if at <= self.trusted_until && self.trusted_until < base.summary.exact_from => base.summary.at,
            _ => exact_from(base),
        }
    }

    /// True if the base for `at` has ops of the selected documents with later stamps. See [`ArchiveView::trust_until`].
    pub fn is_base_ahead(&self, selection: &Selection, at: HybridTime) -> Result<bool> {
        let (base, is_complete) = self.base_for(at, at);
        let Some(base) = base.filter(|base| is_complete && base.summary.exact_from > at) else { return Ok(false) };
        let mut merge = SegmentMerger::new(std::slice::from_ref(base), self.replica_table(), selection, Clock::new());
        while let Some((_, ops)) = merge.next_document()? {
            if ops.iter().any(|op| op.entry.at > at) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The documents of this view use these slots.
    pub fn replica_table(&self) -> &ReplicaTable {
        &self.live.replica_table
    }

    /// The size of all segments.
    pub fn bytes(&self) -> usize {
        self.all.iter().map(|segment| segment.source.bytes()).sum()
    }

    /// The retention has deleted the history before this time.
    pub fn retained_from(&self) -> HybridTime {
        self.horizon.as_ref().map_or(HybridTime(0), |horizon| horizon.summary.at)
    }

    /// The places where a read can start, oldest first. `None` stands for the empty state.
    pub(super) fn start_points(&self) -> impl DoubleEndedIterator<Item = Option<&Arc<Segment>>> + Clone {
        [None].into_iter().chain(self.bases.iter().map(Some))
    }

    /// The time from which the history is complete. `None` while recent ops are missing.
    pub fn complete_from(&self) -> Option<HybridTime> {
        self.start_points().filter(|base| self.has_no_gaps(*base)).map(|base| self.exact_for(base, HybridTime(0))).min()
    }

    /// True if this node could answer completely for `at`, after it has fetched all segments of `peers` that its
    /// retention allows.
    pub fn could_complete<'a>(&self, at: HybridTime, peers: impl Iterator<Item = &'a Self>) -> bool {
        let is_retained = |base: &&Arc<Segment>| base.summary.at >= self.retained_from();
        let theirs = peers.flat_map(|peer| peer.ops.iter().chain(peer.bases.iter().filter(is_retained)));
        let joined = Self::new(
            self.live.clone(),
            &Vec::from_iter(self.all.iter().cloned().chain(theirs.cloned())),
            &self.kept,
            &mut self.base_clocks.clone(),
        );
        at >= self.retained_from() && joined.complete_from().is_some_and(|from| from <= at)
    }

    /// The join of all ops that are stamped up to `at`.
    pub fn at(&self, at: HybridTime) -> PastState<'_> {
        self.with_base_until(at, at)
    }

    /// Like [`ArchiveView::at`], but the documents keep the tombstones from `since` on. Bases have no tombstones.
    pub fn at_with_tombstones(&self, since: HybridTime, at: HybridTime) -> PastState<'_> {
        PastState { removals_since: Some(since), ..self.with_base_until(since.min(at), at) }
    }

    /// A deleted document as it would be without its deletion: with all writes before it, and with the concurrent ones.
    /// These are stamped up to `until`. Returns `None` if the history lacks a part of the document.
    pub fn document_without_deletion(&self, name: &str, until: HybridTime) -> Result<Option<Document>> {
        let selection = Selection::document(name);
        let write = |op: &PastOp<'_>| (op.entry.at, op.entry.dot.slot());
        let segments = Vec::from_iter(self.ops.iter().chain(&self.bases).cloned());
        let mut merge = SegmentMerger::new(&segments, self.replica_table(), &selection, Clock::new());
        let ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
        let existence = || ops.iter().filter(|op| op.key == EXISTENCE_KEY && self.live.clock.covers(op.entry.dot));
        let created = existence().filter(|op| op.entry.value.is_some()).map(|op| op.entry.at).max();
        // Several nodes may have deleted the document.
        let deletions = BTreeSet::from_iter(existence().filter(|op| Some(op.entry.at) > created).map(write));
        let Some(((first, _), (last, _))) = deletions.first().zip(deletions.last()) else { return Ok(None) };
        let past = self.with_base_until(HybridTime(first.0.saturating_sub(1)), until.max(*last));
        let mut merge = past.merge(&selection);
        let mut ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
        ops.retain(|op| op.key != MARK_KEY && !deletions.contains(&write(op)));
        Ok(past.is_complete().then(|| past.document(name, ops)))
    }

    /// The deletions against which the edits with these times have lost, the oldest first. A name can be used many
    /// times, so these are only the deletions of the [creation](crate::crdt::creation) that the edits were made for.
    pub fn deletions_against(&self, name: &str, edits_ms: &[u64]) -> Result<Vec<ArchivedChange>> {
        let selection = Selection::document(name);
        let segments = Vec::from_iter(self.ops.iter().chain(&self.bases).cloned());
        let mut merge = SegmentMerger::new(&segments, self.replica_table(), &selection, Clock::new());
        let mut ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
        ops.retain(|op| self.live.clock.covers(op.entry.dot));
        let (existence, others) = ops.iter().partition::<Vec<&PastOp<'_>>, _>(|op| op.key == EXISTENCE_KEY);
        let (creations, mut deletions) =
            existence.into_iter().partition::<Vec<&PastOp<'_>>, _>(|op| op.entry.value.is_some());
        let edits = others.into_iter().filter(|op| edits_ms.contains(&op.entry.at.ms()));
        let mut ids = BTreeSet::from_iter(edits.clone().flat_map(creation_ids));
        // An increment names no creation. It was made for the newest one at its time.
        if ids.is_empty() {
            let edited = edits.map(|op| op.entry.at).max();
            let earlier = creations.iter().copied().filter(|op| Some(op.entry.at) <= edited);
            ids.extend(earlier.max_by_key(|op| op.entry.at).into_iter().flat_map(creation_ids));
        }
        let edited = creations.into_iter().filter(|op| creation_ids(op).iter().any(|id| ids.contains(id)));
        let edited = BTreeSet::from_iter(edited.map(|op| op.entry.dot));
        deletions.retain(|op| op.supersedes.iter().any(|dot| edited.contains(dot)));
        let deletions = BTreeSet::from_iter(deletions.into_iter().map(|op| (op.entry.at, op.entry.dot)));
        let change = |(at, dot): (HybridTime, Dot)| {
            let writer = *self.replica_table().id(dot.slot());
            ArchivedChange { at, document: name.to_owned(), writer, seq: dot.seq() }
        };
        Ok(deletions.into_iter().map(change).collect())
    }

    /// The last share that a replica has written into this cell of a counter, even if it was removed since. `None` if
    /// the history lacks it, or lacks ops of the replica that may have a later one.
    pub fn last_share(&self, name: &str, key: &[u8], writer: Slot) -> Result<Option<(Dot, Vec<u8>)>> {
        let field = CellKey::decode(key).map(|key| key.field).unwrap_or_default();
        let last_seq = self.live.clock.get(writer);
        for base in self.start_points().rev() {
            let past = self.read_from(base, HybridTime::MAX, false);
            let base_seq = past.base.get(writer);
            let later = OpRange::new(*self.replica_table().id(writer), base_seq + 1, last_seq);
            if base_seq < last_seq && !self.kept.contains(later) || past.omits(collection_of(name), field) {
                continue;
            }
            let mut merge = past.merge(&Selection::document(name));
            let ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
            let entries = ops.iter().filter(|op| op.key == key).map(|op| op.entry);
            let own = entries.filter(|entry| entry.dot.slot() == writer && self.live.clock.covers(entry.dot));
            let shares = own.filter_map(|entry| Some((entry.dot, entry.value.filter(|it| Value::is_count(it))?)));
            if let Some((dot, value)) = shares.max_by_key(|(dot, _)| *dot) {
                return Ok(Some((dot, value.to_vec())));
            }
        }
        Ok(None)
    }

    fn with_base_until(&self, base_until: HybridTime, at: HybridTime) -> PastState<'_> {
        let (base, is_complete) = self.base_for(base_until, at);
        self.read_from(base, at, is_complete)
    }

    /// Chooses the base for a read. The flag is true if the read is complete.
    pub(super) fn base_for(&self, base_until: HybridTime, at: HybridTime) -> (Option<&Arc<Segment>>, bool) {
        let is_flawed = |flaw| self.live.mutant == Some(flaw);
        let is_reached = |time| time <= base_until || is_flawed(ArchiveMutant::AnyBase);
        let is_complete = |base: &Option<&Arc<Segment>>| {
            let is_later = |gap| at <= self.kept.stamp_before(gap) || is_flawed(ArchiveMutant::GapsIgnored);
            is_reached(self.exact_for(*base, at)) && self.gaps(*base).spans().iter().all(is_later)
        };
        let mut starts = self.start_points().rev().filter(|base| base.is_none_or(|base| is_reached(base.summary.at)));
        let complete = starts.clone().find(is_complete);
        (complete.or(starts.next()).flatten(), complete.is_some())
    }

    pub(super) fn read_from(&self, base: Option<&Arc<Segment>>, at: HybridTime, is_complete: bool) -> PastState<'_> {
        let later = self.ops.iter().filter(|ops| base.is_none() || !self.base_contains(base, &ops.summary.covered));
        let mut segments: Vec<_> = base.into_iter().chain(later).cloned().collect();
        let mut omitted = self.live.omitted.clone();
        segments.iter().for_each(|segment| omitted.extend(&segment.summary.omitted));
        segments.retain(|segment| segment.index.earliest <= at || !segment.summary.origin.is_empty());
        let origin = base.map(|base| base.summary.origin.to_clock(self.replica_table())).unwrap_or_default();
        let base = self.clock_of(base);
        PastState { view: self, at, segments, base, origin, omitted, is_complete, removals_since: None }
    }

    /// The oldest changes within `range`. The result exceeds `limit` only by changes with the same stamp as the last
    /// one. So the next page can begin at the next stamp.
    pub fn changes(
        &self,
        selection: &Selection,
        range: RangeInclusive<HybridTime>,
        limit: usize,
    ) -> Result<Vec<ArchivedChange>> {
        let mut merge =
            SegmentMerger::new(&self.segments_within(&range), self.replica_table(), selection, Clock::new());
        let mut changes = Vec::new();
        let mut range = range;
        let mut trim_at = limit;
        while let Some((document, mut ops)) = merge.next_document()? {
            ops.retain(|op| range.contains(&op.entry.at) && self.live.clock.covers(op.entry.dot));
            self.live.omitted.remove_ops(document, &mut ops, |_, _| ());
            let changed = |(at, dot): (_, Dot)| ArchivedChange {
                at,
                document: document.to_owned(),
                writer: *self.replica_table().id(dot.slot()),
                seq: dot.seq(),
            };
            changes.extend(writes_of(&mut ops).map(changed));
            if changes.len() > trim_at {
                trim(&mut changes, &mut range, limit);
                trim_at = 2 * changes.len();
            }
        }
        trim(&mut changes, &mut range, limit);
        Ok(changes)
    }

    /// The newest changes within `range` whose stamp and document `is_wanted` accepts. Unlike [`ArchiveView::changes`],
    /// it can end inside a large transaction, and it reads no segment that is too old for the result. Changes that
    /// differ only in their writer count as one for `limit`.
    pub fn newest_changes(
        &self,
        selection: &Selection,
        range: RangeInclusive<HybridTime>,
        is_wanted: impl Fn(HybridTime, &str) -> bool,
        limit: usize,
    ) -> Result<Vec<ArchivedChange>> {
        let mut segments = self.segments_within(&range);
        segments.sort_by_key(|segment| Reverse(segment.index.latest));
        let mut newest = NewestChanges { view: self, range, is_wanted, limit, writers: BTreeMap::new() };
        for segment in segments {
            if segment.index.latest < *newest.range.start() {
                break;
            }
            match only_document(selection) {
                Some(name) => newest.add_from_index(name, &*self.index(&segment, name)?)?,
                None => {
                    let mut merge = SegmentMerger::new(&[segment], self.replica_table(), selection, Clock::new());
                    while let Some((document, ops)) = merge.next_document()? {
                        newest.add(document, ops);
                    }
                }
            }
        }
        let changes = newest.writers.into_iter().rev().flat_map(|((at, document), writers)| {
            writers.into_iter().map(move |(writer, seq)| ArchivedChange { at, document: document.clone(), writer, seq })
        });
        Ok(changes.collect())
    }

    fn segments_within(&self, range: &RangeInclusive<HybridTime>) -> Vec<Arc<Segment>> {
        let overlaps =
            |segment: &&Arc<Segment>| segment.index.earliest <= *range.end() && *range.start() <= segment.index.latest;
        // Only a base knows the values whose ops are missing.
        let bases = self.bases.iter().filter(|base| !self.has_ops_of(base));
        self.ops.iter().chain(bases).filter(overlaps).cloned().collect()
    }
}

/// Collects the result of [`ArchiveView::newest_changes`].
struct NewestChanges<'a, F> {
    view: &'a ArchiveView,
    /// Its start rises when there are enough changes.
    range: RangeInclusive<HybridTime>,
    is_wanted: F,
    limit: usize,
    /// For each stamp and document, the seq of an op of each writer.
    writers: BTreeMap<(HybridTime, String), BTreeMap<ReplicaId, u64>>,
}

impl<F: Fn(HybridTime, &str) -> bool> NewestChanges<'_, F> {
    /// Stops at the first write that is too old for the result.
    fn add_from_index(&mut self, document: &str, index: &Lifetimes) -> Result<()> {
        for at in index.stamps_back_from(*self.range.end()) {
            if at < *self.range.start() {
                break;
            }
            self.add(document, index.ops_at(at)?);
        }
        Ok(())
    }

    fn add(&mut self, document: &str, mut ops: Vec<PastOp<'_>>) {
        let live = &self.view.live;
        ops.retain(|op| self.range.contains(&op.entry.at) && live.clock.covers(op.entry.dot));
        live.omitted.remove_ops(document, &mut ops, |_, _| ());
        for (at, dot) in writes_of(&mut ops).filter(|(at, _)| (self.is_wanted)(*at, document)) {
            let writer = *live.replica_table.id(dot.slot());
            self.writers.entry((at, document.to_owned())).or_default().insert(writer, dot.seq());
            if self.writers.len() > self.limit
                && let Some(((dropped, _), _)) = self.writers.pop_first()
            {
                self.range = dropped.max(*self.range.start())..=*self.range.end();
            }
        }
    }
}

fn only_document(selection: &Selection) -> Option<&str> {
    Some(selection.prefix.as_str()).filter(|name| selection.exact && selection.contains(name))
}

pub(super) fn exact_from(base: Option<&Arc<Segment>>) -> HybridTime {
    base.map_or(HybridTime(0), |base| base.summary.exact_from)
}

/// The stamp and one dot of each of the transactions on one document. Leaves out the cleanups, such as the one after an
/// expiry, because readers see no change.
fn writes_of(ops: &mut [PastOp<'_>]) -> impl Iterator<Item = (HybridTime, Dot)> {
    let write = |op: &PastOp<'_>| (op.entry.at, op.entry.dot.slot());
    let is_cleanup = |ops: &[PastOp<'_>]| {
        ops.iter().all(|op| op.entry.value.is_none() || is_removed_shares(op.key))
            && (ops.iter().any(|op| op.key == MARK_KEY) || ops.iter().all(|op| is_removed_shares(op.key)))
    };
    ops.sort_unstable_by_key(write);
    let writes = ops.chunk_by(move |a, b| write(a) == write(b)).filter(move |ops| !is_cleanup(ops));
    writes.map(|ops| (ops[0].entry.at, ops[0].entry.dot))
}

fn creation_ids<'a>(op: &PastOp<'a>) -> &'a [CreationId] {
    split_creation_ids(op.key, op.entry.value.unwrap_or_default()).0
}

/// Sorts the changes. If there are enough for a page, narrows them and `range` to this page.
fn trim(changes: &mut Vec<ArchivedChange>, range: &mut RangeInclusive<HybridTime>, limit: usize) {
    changes.sort_unstable();
    if let Some(last) = changes.get(limit.saturating_sub(1)) {
        *range = *range.start()..=last.at;
        changes.retain(|change| range.contains(&change.at));
    }
}

/// The documents as they were at one past time. It holds the base and the segments that this time needs, and rebuilds
/// each document on demand.
#[derive(Debug)]
pub struct PastState<'a> {
    view: &'a ArchiveView,
    at: HybridTime,
    pub(super) segments: Vec<Arc<Segment>>,
    /// The clock of the base.
    base: Clock,
    /// The ops that a read includes regardless of their stamps.
    origin: Clock,
    pub(super) omitted: OmittedFields,
    is_complete: bool,
    removals_since: Option<HybridTime>,
}

impl PastState<'_> {
    /// Removes the counter shares from an earlier version of a document that later shares include or have reset.
    pub fn drop_replaced_shares(&self, name: &str, earlier: &mut Document) -> Result<()> {
        let selection = Selection::document(name);
        let mut merge = SegmentMerger::new(&self.segments, self.view.replica_table(), &selection, self.base.clone());
        let Some((_, ops)) = merge.next_document()? else { return Ok(()) };
        let counts = |op: &&PastOp<'_>| op.entry.at <= self.at && self.view.live.clock.covers(op.entry.dot);
        for op in ops.iter().filter(counts).filter(|op| op.entry.value.is_some_and(Value::is_count)) {
            let Some(cell) = earlier.cell(op.key) else { continue };
            let mut kept = Vec::new();
            cell.entries().filter(|old| !op.supersedes.contains(&old.dot)).for_each(|old| old.encode_into(&mut kept));
            earlier.put(op.key, &kept);
        }
        Ok(())
    }

    /// The version of a document from which several sides went apart, at `since` or later. It has the earlier writes,
    /// and those that a write of another side had seen, together with what their replica wrote before them.
    pub fn common_ancestor(
        &self,
        name: &str,
        since: HybridTime,
        side_of: impl Fn(Slot) -> Option<usize>,
    ) -> Result<Document> {
        let mut merge = self.merge(&Selection::document(name));
        let mut ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
        let mut seen_across = Clock::new();
        for op in ops.iter().filter(|op| self.has_happened(op)) {
            let own_side = side_of(op.entry.dot.slot());
            for dot in op.supersedes.iter().filter(|dot| side_of(dot.slot()) != own_side) {
                seen_across.set(dot.slot(), dot.seq().max(seen_across.get(dot.slot())));
            }
        }
        // The ops of one transaction have the same stamp, and arrive together.
        let write = |op: &PastOp<'_>| (op.entry.at, op.entry.dot.slot());
        let mut shared = BTreeSet::new();
        shared.extend(ops.iter().filter(|op| seen_across.covers(op.entry.dot)).map(write));
        ops.retain(|op| op.entry.at < since || shared.contains(&write(op)));
        Ok(self.document(name, ops))
    }

    /// False if the archive lacks ops that may be stamped up to this time.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// True if the field has no history. It is then absent from all documents.
    pub fn omits(&self, collection: &str, field: &str) -> bool {
        self.omitted.contains(collection, field)
    }

    pub(super) fn merge(&self, selection: &Selection) -> SegmentMerger {
        SegmentMerger::new(&self.segments, self.view.replica_table(), selection, self.base.clone())
    }

    pub(super) fn ops_of(&self, name: &str) -> Result<DocumentOps<'_>> {
        DocumentOps::new(self.view, &self.segments, name, &self.base)
    }

    /// Iterates over the documents that have values, in the order of their names. This includes hidden documents.
    pub fn documents<'a>(
        &'a self,
        selection: &Selection,
    ) -> impl Iterator<Item = Result<(String, Document)>> + use<'a> {
        self.documents_with_stamps(selection, |_, _| ())
    }

    /// Like [`PastState::documents`], and calls `on_stamp` with the document and the stamp of each op that shapes this
    /// state. These include the removals, which leave no trace in the documents.
    pub fn documents_with_stamps<'a, F: FnMut(&str, HybridTime)>(
        &'a self,
        selection: &Selection,
        mut on_stamp: F,
    ) -> impl Iterator<Item = Result<(String, Document)>> + use<'a, F> {
        let only = only_document(selection).map(|name| {
            let all = self.ops_of(name)?;
            Ok((name.to_owned(), self.join_ops(name, all.between(self.at, self.at)?, |at| on_stamp(name, at))))
        });
        let mut merge = only.is_none().then(|| self.merge(selection));
        let mut has_failed = false;
        let scanned = std::iter::from_fn(move || {
            let next = merge.as_mut().filter(|_| !has_failed)?.next_document().transpose()?;
            has_failed = next.is_err();
            Some(next.map(|(name, ops)| (name.to_owned(), self.join_ops(name, ops, |at| on_stamp(name, at)))))
        });
        only.into_iter().chain(scanned).filter(|next| !next.as_ref().is_ok_and(|(_, document)| document.is_empty()))
    }

    pub(super) fn has_happened(&self, op: &PastOp<'_>) -> bool {
        op.entry.at <= self.at || self.origin.covers(op.entry.dot)
    }

    pub(super) fn document(&self, name: &str, ops: Vec<PastOp<'_>>) -> Document {
        self.join_ops(name, ops, |_| ())
    }

    fn join_ops(&self, name: &str, mut ops: Vec<PastOp<'_>>, mut on_stamp: impl FnMut(HybridTime)) -> Document {
        let LiveStateInfo { clock, mutant, .. } = &self.view.live;
        ops.retain(|op| {
            self.has_happened(op) && (clock.covers(op.entry.dot) || *mutant == Some(ArchiveMutant::DiscardedReturn))
        });
        self.omitted.remove_ops(name, &mut ops, |_, _| ());
        let is_kept =
            |op: &PastOp<'_>| op.entry.value.is_some() || self.removals_since.is_some_and(|since| op.entry.at >= since);
        let mut document = Document::default();
        let mut packed = Vec::new();
        for cell in ops.chunk_by(|a, b| a.key == b.key) {
            // An op can name dots of other cells, such as the creation of its document. That replaces nothing.
            let replaced = replaced_by(if *mutant == Some(ArchiveMutant::ReplacedAcrossCells) { &ops } else { cell });
            packed.clear();
            for op in cell.iter().filter(|op| replaced.binary_search(&op.entry.dot).is_err()) {
                on_stamp(op.entry.at);
                if is_kept(op) {
                    op.entry.encode_into(&mut packed);
                }
            }
            document.put(cell[0].key, &packed);
        }
        self.omitted.adjust_expiry_marks(name, &mut document);
        document
    }
}

/// The dots that these ops name, sorted.
pub(super) fn replaced_by<'a>(ops: impl IntoIterator<Item = &'a PastOp<'a>>) -> Vec<Dot> {
    let mut dots: Vec<Dot> = ops.into_iter().flat_map(|op| op.supersedes.iter().copied()).collect();
    dots.sort_unstable();
    dots
}

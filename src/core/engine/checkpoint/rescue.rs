//! Joins the [`Remains`] of a damaged data directory into one checkpoint, and works out what that checkpoint may lack.
//!
//! A value survives if some source has it, no known op replaces it, and no snapshot has seen it go. A snapshot (a
//! store, a checkpoint or a base) has seen a value go if its clock covers the value, but the value is not there. That
//! holds only where the snapshot is intact, so a hole never counts as a deletion.
//!
//! The result may lack ops that its clock covers. So it must only start a new cluster: in the old one, the peers would
//! take each missing value for a deleted one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::CheckpointSnapshot;
use super::remains::{NameRange, Remains, RescueSource, SourceKind};
use crate::clock::{Clock, ClusterId, Dot, HybridTime, ReplicaTable, Slot};
use crate::document::address::collection_of;
use crate::document::codec::ByteReader;
use crate::document::{CellKey, Document, DocumentView, builtin, exists};
use crate::engine::LoadedStore;
use crate::engine::members::fence::{self, FenceState};
use crate::engine::members::gate::FEATURE_LEVEL;
use crate::engine::state::State;
use crate::history::archive::{
    ArchiveError, OmittedFields, OpRange, OpRanges, PastOp, SegmentMerger, SegmentOps, Selection,
};

/// What a rescued checkpoint lacks, or may lack. It cannot know of writes that are newer than all readable ones.
#[derive(Debug, Default)]
pub struct RescueLosses {
    /// The number of ops that are known to have happened, and that no source has. They can concern any document.
    pub lost_ops: u64,
    /// The documents in these ranges may be missing.
    pub holes: Vec<NameRange>,
    /// These documents are in the checkpoint, but they may be old, incomplete or deleted.
    pub doubtful: Vec<String>,
    /// The fields without history that may be old or missing, by collection and field, each with the number of the
    /// other documents that this concerns.
    pub doubtful_fields: BTreeMap<(String, String), u64>,
    /// The time of the newest rescued write, in ms since 1970.
    pub newest_ms: u64,
    /// The time in which writes can be missing without a trace, in ms since 1970. A node gets a new replica id at each
    /// start, so later ops do not show whether the last ops of the previous id are lost. The range goes from the newest
    /// write in a snapshot, or from 0, to the last time that a replica began which no snapshot knows.
    pub unverified_ms: Option<Range<u64>>,
}

impl Remains {
    /// Returns a full checkpoint with the time `at_ms`, or `None` if nothing was readable.
    pub fn rescue(
        mut self,
        cluster: ClusterId,
        at_ms: u64,
    ) -> Result<Option<(CheckpointSnapshot, RescueLosses)>, ArchiveError> {
        let mut sources = self.take_sources()?;
        let (mut state, mut losses) = SourceJoin::new(&sources, OpRanges::default()).run()?;
        // The history keeps writes that a quorum has discarded, and only the joined documents tell which ones.
        let discarded = discarded_ops(&state, &sources);
        if !discarded.is_empty() {
            sources.retain(|source| source.kind == SourceKind::Ops || !source.covered.overlaps(&discarded));
            (state, losses) = SourceJoin::new(&sources, discarded).run()?;
        }
        if state.counts().entries == 0 {
            return Ok(None);
        }
        let loaded = LoadedStore { state, cluster: Some(cluster), ballots: self.ballots, ..LoadedStore::default() };
        let Ok(mut snapshot) = CheckpointSnapshot::of_store(loaded, "rescue", at_ms) else { return Ok(None) };
        snapshot.header.token_max = snapshot.header.token_max.max(self.token_max);
        // The row with the feature level may be lost, so older versions must refuse the file.
        snapshot.header.required_level = FEATURE_LEVEL;
        Ok(Some((snapshot, losses)))
    }
}

/// The ops in `state` that a quorum has discarded, unless the store itself still has them.
fn discarded_ops(state: &State, sources: &[RescueSource]) -> OpRanges {
    let schema = builtin(fence::COLLECTION).cloned().unwrap_or_default();
    let table = state.replica_table();
    let fences = state
        .collection(fence::COLLECTION)
        .filter_map(|(name, document)| fence::of_view(name, &DocumentView::of(document, &schema, table)?));
    let spans = fences.filter(|(_, fence)| fence.state == FenceState::Discarded).filter_map(|(replica, fence)| {
        Some(OpRange::new(replica, fence.seq.saturating_add(1), state.clock().get(table.slot(&replica)?)))
    });
    let stores = sources.iter().filter(|source| matches!(source.kind, SourceKind::Store | SourceKind::DamagedStore));
    OpRanges::from(Vec::from_iter(spans)).difference(&OpRanges::union(stores.map(|store| &store.covered)))
}

/// Says whether the sources account for all known ops in some part of a document.
#[derive(Clone, Copy, Debug)]
struct Completeness {
    is_complete: bool,
    is_complete_without_damaged_store: bool,
}

/// The positions of the sources that lack a part of a document, because of a hole or because they omit the field.
type Absent = Vec<usize>;

/// One pass over all sources, in the order of the documents' names.
struct SourceJoin<'a> {
    sources: &'a [RescueSource],
    table: ReplicaTable,
    /// The clock of each source. It is empty unless the source is a snapshot.
    clocks: Vec<Clock>,
    discarded: OpRanges,
    /// The ops that some source accounts for.
    known: OpRanges,
    /// Covers all ops that are known to have happened.
    clock: Clock,
    has_gaps: bool,
    omitted: OmittedFields,
    completeness: BTreeMap<Absent, Completeness>,
    latest: HybridTime,
    /// The time of the newest write in a snapshot other than a damaged store.
    latest_in_snapshots: HybridTime,
    /// The time of each replica's oldest readable op.
    first_writes: BTreeMap<Slot, HybridTime>,
    losses: RescueLosses,
}

impl<'a> SourceJoin<'a> {
    fn new(sources: &'a [RescueSource], discarded: OpRanges) -> Self {
        let mut table = ReplicaTable::default();
        let mut omitted = OmittedFields::default();
        for source in sources {
            let writers = source.covered.spans().iter().map(|span| &span.replica);
            writers.chain(&source.segment.index.replicas).for_each(|id| _ = table.intern(*id));
            omitted.extend(&source.segment.summary.omitted);
        }
        let clock_of = |source: &RescueSource| match source.kind {
            SourceKind::Ops => Clock::new(),
            _ => source.covered.to_clock(&table),
        };
        let clocks = sources.iter().map(clock_of).collect();
        let known = OpRanges::union(sources.iter().map(|source| &source.covered)).difference(&discarded);
        let mut clock = Clock::new();
        for span in known.spans() {
            table.slot(&span.replica).into_iter().for_each(|slot| clock.raise(slot, span.last));
        }
        Self {
            sources,
            has_gaps: known.spans().iter().any(|span| span.first > 1),
            table,
            clocks,
            discarded,
            known,
            clock,
            omitted,
            completeness: BTreeMap::new(),
            latest: HybridTime::default(),
            latest_in_snapshots: HybridTime::default(),
            first_writes: BTreeMap::new(),
            losses: RescueLosses::default(),
        }
    }

    fn run(mut self) -> Result<(State, RescueLosses), ArchiveError> {
        let mut state = State::default();
        self.table.iter().for_each(|(_, id)| _ = state.intern(*id));
        let segments = Vec::from_iter(self.sources.iter().map(|source| source.segment.clone()));
        let mut merge = SegmentMerger::new(&segments, &self.table, &Selection::default(), Clock::new());
        while let Some((name, found)) = merge.next_document_by_segment()? {
            let document = self.join_document(name, found);
            if !document.is_empty() {
                state.load_document(name.into(), document);
            }
        }
        self.clock.iter().for_each(|(slot, seq)| state.advance_clock(slot, seq));
        state.load_row(b"latest", &mut ByteReader::new(&self.latest.0.to_le_bytes()))?;
        state.finish_load();
        // The result has no tombstones.
        state.raise_floor(&self.clock);

        let lost = OpRanges::from_clock(&self.clock, &self.table).difference(&self.known).difference(&self.discarded);
        self.losses.lost_ops = lost.spans().iter().map(|span| span.last + 1 - span.first).sum();
        self.losses.newest_ms = self.latest.ms();
        self.losses.unverified_ms = self.unverified_ms();
        self.losses.holes = self.unfilled_holes();
        Ok((state, self.losses))
    }

    fn join_document(&mut self, name: &str, found: Vec<SegmentOps<'_>>) -> Document {
        let mut ops = Vec::new();
        for (segment, of_segment) in found {
            let Some(source) = self.sources.iter().position(|source| Arc::ptr_eq(&source.segment, segment)) else {
                continue;
            };
            ops.extend(of_segment.into_iter().filter(|op| !self.is_discarded(op.entry.dot)).map(|op| (source, op)));
        }
        for (source, op) in &ops {
            self.note_time(*source, op);
            for dot in op.supersedes.iter().chain([&op.entry.dot]).filter(|dot| dot.slot().index() < self.table.len()) {
                self.clock.raise(dot.slot(), dot.seq());
            }
        }
        ops.sort_by_key(|(_, op)| (op.key, op.entry.dot));
        let dots = BTreeSet::from_iter(ops.iter().map(|(_, op)| op.entry.dot));
        let collection = collection_of(name);
        let in_holes = self.sources_where(|source| source.holes.iter().any(|hole| hole.contains(name)));
        let mut document = Document::default();
        for cell in ops.chunk_by(|(_, a), (_, b)| a.key == b.key) {
            let key = cell[0].1.key;
            let Some(CellKey { field, .. }) = CellKey::decode(key) else { continue };
            let absent = self.absent_for_field(&in_holes, collection, field);
            document.put(key, &self.join_cell(cell, &absent, &dots));
        }
        self.note_doubts(name, &in_holes, &mut document);
        document
    }

    fn note_time(&mut self, source: usize, op: &PastOp<'_>) {
        let at = op.entry.at;
        self.latest = self.latest.max(at);
        if self.sources[source].kind.is_sound_snapshot() && !at.is_raised() {
            self.latest_in_snapshots = self.latest_in_snapshots.max(at);
        }
        let first = self.first_writes.entry(op.entry.dot.slot()).or_insert(at);
        *first = at.min(*first);
    }

    fn unverified_ms(&self) -> Option<Range<u64>> {
        let snapshots = self.sources.iter().zip(&self.clocks).filter(|(source, _)| source.kind.is_sound_snapshot());
        let is_new = |slot: Slot| snapshots.clone().all(|(_, clock)| clock.get(slot) == 0);
        let end = self.first_writes.iter().filter(|(slot, _)| is_new(**slot)).map(|(_, at)| at.ms()).max()?;
        Some(self.latest_in_snapshots.ms().min(end)..end)
    }

    /// Returns the packed values that survive. `cell` is sorted by dot, and `dots` are those of the whole document.
    fn join_cell(&mut self, cell: &[(usize, PastOp<'_>)], absent: &Absent, dots: &BTreeSet<Dot>) -> Vec<u8> {
        let completeness = self.completeness(absent);
        // A damaged store may have more faults than it shows, so it counts only where it is needed.
        let counts = |source: usize| {
            self.sources[source].kind != SourceKind::DamagedStore || !completeness.is_complete_without_damaged_store
        };
        let replaced = BTreeSet::from_iter(cell.iter().flat_map(|(_, op)| op.supersedes.iter().copied()));
        // If an op replaces a lost one, the lost one had replaced the earlier values of its own writer.
        let mut replaced_by_lost_ops = Clock::new();
        if self.has_gaps || !completeness.is_complete {
            let lost = replaced.iter().filter(|dot| !dots.contains(*dot) && dot.slot().index() < self.table.len());
            lost.for_each(|dot| replaced_by_lost_ops.raise(dot.slot(), dot.seq()));
        }
        let is_witness =
            |source: &usize| !self.clocks[*source].is_empty() && counts(*source) && !absent.contains(source);
        let witnesses = Vec::from_iter((0..self.sources.len()).filter(is_witness));
        let mut packed = Vec::new();
        for copies in cell.chunk_by(|(_, a), (_, b)| a.entry.dot == b.entry.dot) {
            let Some((_, op)) = copies.iter().find(|(source, _)| counts(*source)) else { continue };
            let dot = op.entry.dot;
            let has_value =
                |witness: usize| copies.iter().any(|(source, op)| *source == witness && op.entry.value.is_some());
            let is_gone = witnesses.iter().any(|witness| self.clocks[*witness].covers(dot) && !has_value(*witness));
            let is_replaced = replaced.contains(&dot) || replaced_by_lost_ops.covers(dot);
            if op.entry.value.is_some() && !is_gone && !is_replaced && dot.slot().index() < self.table.len() {
                op.entry.encode_into(&mut packed);
            }
        }
        packed
    }

    fn note_doubts(&mut self, name: &str, in_holes: &Absent, document: &mut Document) {
        let collection = collection_of(name);
        let mut doubtful_fields = OmittedFields::default();
        for field in Vec::from_iter(self.omitted.of_collection(collection).map(str::to_owned)) {
            let absent = self.absent_for_field(in_holes, collection, &field);
            if !self.completeness(&absent).is_complete {
                doubtful_fields.insert(collection, &field);
            }
        }
        doubtful_fields.adjust_expiry_marks(name, document);
        if !exists(document) {
            return;
        }
        if !self.completeness(in_holes).is_complete {
            self.losses.doubtful.push(name.to_owned());
            return;
        }
        for field in doubtful_fields.of_collection(collection) {
            *self.losses.doubtful_fields.entry((collection.to_owned(), field.to_owned())).or_default() += 1;
        }
    }

    /// The holes that the other sources do not make up for.
    fn unfilled_holes(&mut self) -> Vec<NameRange> {
        let mut unfilled = BTreeSet::new();
        let sources = self.sources;
        for hole in sources.iter().flat_map(|source| &source.holes) {
            let absent = self.sources_where(|source| source.holes.iter().any(|other| other.overlaps(hole)));
            if !self.completeness(&absent).is_complete {
                unfilled.insert(hole.clone());
            }
        }
        unfilled.into_iter().collect()
    }

    fn sources_where(&self, holds: impl Fn(&RescueSource) -> bool) -> Absent {
        (0..self.sources.len()).filter(|at| holds(&self.sources[*at])).collect()
    }

    fn absent_for_field(&self, in_holes: &Absent, collection: &str, field: &str) -> Absent {
        let mut absent = in_holes.clone();
        if self.omitted.contains(collection, field) {
            absent.extend(self.sources_where(|source| source.segment.summary.omitted.contains(collection, field)));
        }
        absent
    }

    fn completeness(&mut self, absent: &Absent) -> Completeness {
        if let Some(known) = self.completeness.get(absent) {
            return *known;
        }
        let present = self.sources.iter().enumerate().filter(|(at, _)| !absent.contains(at)).map(|(_, source)| source);
        let undamaged = present.clone().filter(|source| source.kind != SourceKind::DamagedStore);
        let completeness = Completeness {
            is_complete: OpRanges::union(present.map(|source| &source.covered)).covers(&self.known),
            is_complete_without_damaged_store: OpRanges::union(undamaged.map(|it| &it.covered)).covers(&self.known),
        };
        self.completeness.insert(absent.clone(), completeness);
        completeness
    }

    fn is_discarded(&self, dot: Dot) -> bool {
        dot.slot().index() < self.table.len()
            && self.discarded.contains(OpRange::new(*self.table.id(dot.slot()), dot.seq(), dot.seq()))
    }
}

//! Holds this node's archive of past ops: the list of its *segments* (immutable files of ops), and the new ops that are
//! not in a segment yet.
//!
//! Committed batches wait in memory until a read or a flush needs them. A flush saves them as a file, before the
//! write-ahead log deletes them. After a crash, the log provides the unsaved batches again.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::cache::IndexCache;
use super::coverage::BaseClocks;
use super::files::{ArchiveError, ArchiveFiles, Result, UnfinishedSegment, locked};
use super::merge::{combine, sort_and_dedup};
use super::ranges::{OpRange, OpRanges};
use super::segment::{OmittedFields, PastOp, Segment, SegmentKind, SegmentSource, SegmentSummary, SegmentWriter};
use super::throttle::ArchiveThrottle;
use super::view::{ArchiveView, LiveStateInfo};
use crate::clock::{Dot, ReplicaId, ReplicaTable, Slot};
use crate::document::EntryRef;
use crate::document::batch::{Batch, OpReader, ReplicaNaming};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

/// The limit for the waiting batches, and also for the unsaved segments. Above it, the oldest ops become a gap. This
/// happens only if the disk fails, because the log is smaller than this limit.
const UNSAVED_BYTES_MAX: usize = 192 << 20;
/// The same limit for a node without history. It keeps its newest ops, because its peers may have missed them.
const RECENT_BYTES_MAX: usize = 8 << 20;
/// Each read can add an unsaved segment. At this count, the small ones are merged.
const UNSAVED_SEGMENTS_MAX: usize = 32;
/// For the [`ArchiveThrottle`], decoding an op and comparing two names count as this many bytes.
const DECODING_BYTES: usize = 32;
const COMPARISON_BYTES: usize = 4;

/// This node's archive of past ops, from which it reads documents as they were at an earlier time. The threads of a
/// node share one archive. A commit never waits for a read or for a file.
#[derive(Debug, Default)]
pub struct Archive {
    /// `None` if the node keeps no history.
    files: Option<Arc<dyn ArchiveFiles>>,
    next_name: AtomicU64,
    /// True from the time when a full disk took the whole history until the next base. Nothing is fetched meanwhile.
    pub(super) is_dropped_for_space: AtomicBool,
    segments: Mutex<Vec<Arc<Segment>>>,
    waiting: Mutex<UnindexedBatches>,
    base_clocks: Mutex<BaseClocks>,
    indexes: Arc<IndexCache>,
    damage: Mutex<Option<ArchiveDamage>>,
}

/// Reports the damaged files that the archive of past ops has found since it was opened: how many there are, and what
/// was wrong with the latest one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveDamage {
    /// The number of damaged files.
    pub files: usize,
    /// What was wrong with the latest one.
    pub last_cause: String,
}

/// Committed batches of ops that wait in memory until the archive sorts them by document into a *segment*, the form in
/// which past ops are read and stored.
#[derive(Debug, Default)]
struct UnindexedBatches {
    batches: VecDeque<(OpRange, Vec<u8>)>,
    bytes: usize,
}

impl Archive {
    /// Sets damaged files aside, and ignores files of a newer format. The ops of both count as missing.
    pub fn open(files: Arc<dyn ArchiveFiles>) -> Result<Self> {
        let archive = Self { files: Some(files.clone()), ..Self::default() };
        for (name, len) in files.list()? {
            archive.next_name.fetch_max(name.saturating_add(1), Ordering::Relaxed);
            match Segment::open(SegmentSource::File { files: files.clone(), name, len }) {
                Err(ArchiveError::Damaged(cause)) => {
                    archive.report_damage(name, &cause);
                    files.set_aside(name);
                }
                Err(ArchiveError::NewerFormat) => archive.report_damage(name, "it has the format of a newer version"),
                opened => locked(&archive.segments).push(opened?),
            }
        }
        Ok(archive)
    }

    /// The damage that was found so far, if any.
    pub fn damage(&self) -> Option<ArchiveDamage> {
        self.drop_retired(&mut locked(&self.segments));
        locked(&self.damage).clone()
    }

    fn report_damage(&self, file: u64, cause: &str) {
        tracing::error!(file, cause, "a file of the history is damaged; its writes count as missing");
        let mut damage = locked(&self.damage);
        let files = damage.as_ref().map_or(0, |damage| damage.files) + 1;
        *damage = Some(ArchiveDamage { files, last_cause: cause.to_owned() });
    }

    fn drop_retired(&self, segments: &mut Vec<Arc<Segment>>) {
        for segment in segments.extract_if(.., |segment| segment.is_retired()) {
            segment.damage().into_iter().for_each(|(file, cause)| self.report_damage(file, cause));
        }
        self.indexes.drop_unused();
    }

    /// Fails if the disk has too little space for the history.
    pub fn check_space(&self) -> Result<()> {
        self.files.as_ref().map_or(Ok(()), |files| files.check_space())
    }

    /// False if this node stores no files of history.
    pub fn keeps_history(&self) -> bool {
        self.files.is_some()
    }

    fn unsaved_bytes_max(&self) -> usize {
        if self.keeps_history() { UNSAVED_BYTES_MAX } else { RECENT_BYTES_MAX }
    }

    /// Adds the committed ops `first..=last` of a replica. `ops` names replicas by full ids.
    pub fn add_batch(&self, replica: ReplicaId, first: u64, last: u64, ops: &[u8]) {
        let size = |ops: &[u8]| ops.len() + size_of::<(OpRange, Vec<u8>)>();
        let mut waiting = locked(&self.waiting);
        waiting.bytes += size(ops);
        waiting.batches.push_back((OpRange::new(replica, first, last), ops.to_vec()));
        while waiting.bytes > self.unsaved_bytes_max()
            && let Some((_, oldest)) = waiting.batches.pop_front()
        {
            waiting.bytes -= size(&oldest);
        }
    }

    /// A view of all ops that were added so far.
    pub fn view(&self, live: LiveStateInfo) -> Result<ArchiveView> {
        let mut segments = locked(&self.segments);
        self.index_waiting(&mut segments, &live.omitted, &mut ArchiveThrottle::default())?;
        let mut view = ArchiveView::new(live, &segments, &OpRanges::default(), &mut locked(&self.base_clocks));
        view.indexes = self.indexes.clone();
        Ok(view)
    }

    /// A cheaper view, which only tells which ops the archive has. Do not read documents from it.
    pub(super) fn coverage_view(&self, live: LiveStateInfo) -> ArchiveView {
        let mut segments = locked(&self.segments);
        self.drop_retired(&mut segments);
        let waiting: Vec<OpRange> = locked(&self.waiting).batches.iter().map(|(span, _)| *span).collect();
        ArchiveView::new(live, &segments, &waiting.into(), &mut locked(&self.base_clocks))
    }

    /// Writes all unsaved ops to a file. After an error, they stay in memory for the next attempt. Calls `pause`
    /// after each small portion of the work. Commits go on meanwhile, but reads of the past wait.
    pub fn save(&self, omitted: &OmittedFields, pause: &dyn Fn()) -> Result<()> {
        if !self.keeps_history() {
            return Ok(());
        }
        let mut pace = ArchiveThrottle::new(pause);
        let unsaved = self.index_waiting(&mut locked(&self.segments), omitted, &mut pace)?;
        match &unsaved[..] {
            [] => Ok(()),
            [only] => self.replace(&unsaved, &only.source.read(0, only.source.bytes())?),
            _ => self.replace(&unsaved, &combine(&unsaved, &mut pace)?),
        }
    }

    /// Saves a new segment, and then retires the `old` ones.
    pub(super) fn replace(&self, old: &[Arc<Segment>], new: &[u8]) -> Result<()> {
        self.create_segment()?.finish(new).map(|new| self.insert(old, new))
    }

    pub(super) fn create_segment(&self) -> Result<UnfinishedSegment> {
        let files = self.files.clone().ok_or(ArchiveError::Unavailable)?;
        Ok(UnfinishedSegment::new(files, self.next_name.fetch_add(1, Ordering::Relaxed)))
    }

    /// Deletes segments, as soon as nobody reads them.
    pub(super) fn remove(&self, old: &[Arc<Segment>]) {
        let mut segments = locked(&self.segments);
        old.iter().for_each(|old| old.retire());
        self.drop_retired(&mut segments);
    }

    /// Adds a saved segment in the place of the `old` ones.
    pub(super) fn insert(&self, old: &[Arc<Segment>], new: Arc<Segment>) {
        let mut segments = locked(&self.segments);
        old.iter().for_each(|old| old.retire());
        self.drop_retired(&mut segments);
        segments.push(new);
    }

    /// Turns the waiting batches into a segment in memory. Returns all unsaved segments.
    fn index_waiting(
        &self,
        segments: &mut Vec<Arc<Segment>>,
        omitted: &OmittedFields,
        pace: &mut ArchiveThrottle<'_>,
    ) -> Result<Vec<Arc<Segment>>> {
        self.drop_retired(segments);
        let mut batches = std::mem::take(&mut *locked(&self.waiting)).batches;
        if !batches.is_empty() {
            let covered = |kind| {
                segments.iter().filter(move |it| it.summary.kind == kind).map(|segment| &segment.summary.covered)
            };
            // A horizon names every incarnation that the cluster has seen, so it stays out of the union.
            let kept = OpRanges::union(covered(SegmentKind::Ops));
            let known = Vec::from_iter(covered(SegmentKind::Horizon).chain([&kept]));
            batches.retain(|(span, _)| !known.iter().any(|known| known.contains(*span)));
        }
        let mut unsaved: Vec<_> = segments.extract_if(.., |segment| !segment.is_saved()).collect();
        if !batches.is_empty() {
            unsaved.push(Segment::open(SegmentSource::Memory(segment_of(&batches, omitted, pace)?))?);
        }
        while unsaved.iter().map(|segment| segment.source.bytes()).sum::<usize>() > self.unsaved_bytes_max() {
            unsaved.remove(0);
        }
        if unsaved.len() >= UNSAVED_SEGMENTS_MAX {
            let small = unsaved.split_off(count_large(&unsaved));
            unsaved.push(Segment::open(SegmentSource::Memory(combine(&small, pace)?))?);
        }
        segments.extend(unsaved.iter().cloned());
        Ok(unsaved)
    }
}

/// The number of first segments that are each larger than all later ones together. To merge them too would copy much
/// for the sake of a few ops.
fn count_large(segments: &[Arc<Segment>]) -> usize {
    let bytes = |segments: &[Arc<Segment>]| segments.iter().map(|it| it.index.raw_bytes()).sum::<usize>();
    (0..segments.len() / 2).take_while(|n| segments[*n].index.raw_bytes() > bytes(&segments[n + 1..])).count()
}

/// A segment in memory with all ops of these batches, which name replicas by their full ids.
pub(crate) fn segment_of_batches(batches: &VecDeque<(OpRange, Vec<u8>)>) -> Result<Arc<Segment>> {
    let bytes = segment_of(batches, &OmittedFields::default(), &mut ArchiveThrottle::default())?;
    Segment::open(SegmentSource::Memory(bytes))
}

fn segment_of(
    batches: &VecDeque<(OpRange, Vec<u8>)>,
    omitted: &OmittedFields,
    pace: &mut ArchiveThrottle<'_>,
) -> Result<Vec<u8>> {
    let table = GrowingTable::default();
    let mut spans = Vec::new();
    let mut all = Vec::new();
    for (span, ops) in batches {
        let replica = table.slot(span.replica)?;
        let mut span = *span;
        let count = (span.last + 1 - span.first) as usize;
        let batch = Batch { replica, first: span.first, count, signature: [0; 64], ops };
        for (op, seq) in OpReader::new(&batch, &table).zip(span.first..) {
            let op = op?;
            if !op.at.is_raised() {
                span.next_after = op.at;
            }
            let entry = EntryRef { dot: Dot::new(replica, seq), at: op.at, value: op.value };
            all.push((op.document, PastOp { key: op.key, entry, supersedes: op.supersedes }));
            pace.record_work(DECODING_BYTES);
        }
        spans.push(span);
    }
    let mut order: Vec<(&str, usize)> = all.iter().enumerate().map(|(at, (document, _))| (*document, at)).collect();
    order.sort_by(|a, b| {
        pace.record_work(COMPARISON_BYTES);
        a.0.cmp(b.0)
    });
    let table = table.0.into_inner();
    let mut writer = SegmentWriter::new(&table);
    let mut summary = SegmentSummary::of_ops(spans.into());
    for of_document in order.chunk_by(|a, b| a.0 == b.0) {
        let document = of_document[0].0;
        let mut ops = of_document.iter().map(|(_, at)| all[*at].1.clone()).collect();
        omitted.remove_ops(document, &mut ops, |collection, field| summary.omitted.insert(collection, field));
        sort_and_dedup(&mut ops);
        writer.push(document, &ops);
        pace.record_work(ops.iter().map(PastOp::bytes).sum());
    }
    Ok(writer.finish(&summary))
}

/// A temporary table that maps full replica ids to small numbers (*slots*), which the archive needs to decode batches
/// of ops. It gives each new replica the next slot.
#[derive(Default)]
struct GrowingTable(RefCell<ReplicaTable>);

impl GrowingTable {
    fn slot(&self, id: ReplicaId) -> std::result::Result<Slot, DecodeError> {
        self.0.borrow_mut().intern(id).ok_or(DecodeError::Bounds("the number of replicas"))
    }
}

impl ReplicaNaming for &GrowingTable {
    fn write(&self, _: Slot, _: &mut ByteWriter) {
        unreachable!("the archive only reads batches")
    }

    fn read(&self, reader: &mut ByteReader<'_>) -> std::result::Result<Slot, DecodeError> {
        let _one = reader.u8()?;
        self.slot(ReplicaId::from_bytes(&reader.array()?))
    }
}

//! A k-way merge of segments, the archive's sorted files of past ops. It returns the ops of all segments document by
//! document, which serves both to read the past and to combine small segments into one.

use std::ops::Range;
use std::sync::Arc;

pub use folkmoot_base::selection::Selection;

use super::files::Result;
use super::ranges::{OpRange, OpRanges};
use super::segment::{PastOp, Segment, SegmentKind, SegmentSummary, SegmentWriter};
use super::throttle::ArchiveThrottle;
use crate::clock::{Clock, ReplicaTable, Slot};
use crate::document::CellKey;
use crate::document::batch::check_name;
use crate::document::codec::{ByteReader, DecodeError};

/// The read position in one input of a k-way merge of *segments*, the archive's sorted files of past ops. It holds the
/// current block of the file, and the current document in that block.
struct SegmentCursor {
    segment: Arc<Segment>,
    slots: Vec<Slot>,
    next_block: usize,
    block: Vec<u8>,
    /// The current document. Empty at the start and at the end.
    document: String,
    /// The place of the document's ops in `block`.
    ops: Range<usize>,
}

impl SegmentCursor {
    /// The cursor stands before the first selected document.
    fn new(segment: &Arc<Segment>, slots: Vec<Slot>, selection: &Selection) -> Self {
        Self {
            segment: segment.clone(),
            slots,
            next_block: segment.index.blocks.partition_point(|block| selection.starts_after(&block.last_document)),
            block: Vec::new(),
            document: String::new(),
            ops: 0..0,
        }
    }

    fn advance(&mut self, selection: &Selection) -> Result<()> {
        self.document.clear();
        loop {
            if self.ops.end == self.block.len() {
                let Some(block) = self.segment.index.blocks.get(self.next_block) else { return Ok(()) };
                self.block = self.segment.read_block(block)?;
                self.next_block += 1;
                self.ops = 0..0;
            }
            let mut reader = ByteReader::new(&self.block[self.ops.end..]);
            let name = reader.str()?;
            let ops = reader.slice()?;
            // An empty name would end this cursor, and hide the rest of the segment from `verify`.
            if name.is_empty() {
                return Err(DecodeError::Bounds("a document's name").into());
            }
            let end = self.block.len() - reader.rest().len();
            self.ops = end - ops.len()..end;
            if !selection.starts_after(name) {
                self.document.extend(selection.contains(name).then_some(name));
                return Ok(());
            }
        }
    }
}

/// A segment, with its ops of one document.
pub(crate) type SegmentOps<'a> = (&'a Arc<Segment>, Vec<PastOp<'a>>);

/// A k-way merge of *segments*, the archive's sorted files of past ops. It iterates over the selected documents in the
/// order of their names, and gathers the ops of each document from all segments.
pub struct SegmentMerger {
    cursors: Vec<SegmentCursor>,
    selection: Selection,
    /// Ops that this clock covers are taken only from bases.
    base: Clock,
    /// The document that was returned last.
    document: String,
}

impl SegmentMerger {
    /// The ops get the slots of `table`. Replicas that are not in the table get a slot that no clock covers.
    pub fn new(segments: &[Arc<Segment>], table: &ReplicaTable, selection: &Selection, base: Clock) -> Self {
        let cursor = |segment| SegmentCursor::new(segment, slots_of(segment, table), selection);
        Self {
            cursors: segments.iter().map(cursor).collect(),
            selection: selection.clone(),
            base,
            document: String::new(),
        }
    }

    /// Returns the next document and its ops. They are sorted by cell and dot, without duplicates.
    pub fn next_document(&mut self) -> Result<Option<(&str, Vec<PastOp<'_>>)>> {
        if !self.advance()? {
            return Ok(None);
        }
        let mut ops = Vec::with_capacity(32);
        for cursor in self.cursors.iter().filter(|cursor| cursor.document == self.document) {
            let mut reader = ByteReader::new(&cursor.block[cursor.ops.clone()]);
            while !reader.is_empty() {
                let op = PastOp::read(&mut reader, &cursor.slots)?;
                if cursor.segment.summary.kind == SegmentKind::Base || !self.base.covers(op.entry.dot) {
                    ops.push(op);
                }
            }
        }
        sort_and_dedup(&mut ops);
        Ok(Some((&self.document, ops)))
    }

    /// Like [`SegmentMerger::next_document`], but returns all ops unsorted, each with the segment that has it.
    pub(crate) fn next_document_by_segment(&mut self) -> Result<Option<(&str, Vec<SegmentOps<'_>>)>> {
        if !self.advance()? {
            return Ok(None);
        }
        let mut found = Vec::new();
        for cursor in self.cursors.iter().filter(|cursor| cursor.document == self.document) {
            let mut reader = ByteReader::new(&cursor.block[cursor.ops.clone()]);
            let mut ops = Vec::new();
            while !reader.is_empty() {
                ops.push(PastOp::read(&mut reader, &cursor.slots)?);
            }
            found.push((&cursor.segment, ops));
        }
        Ok(Some((&self.document, found)))
    }

    /// Goes to the next document. Returns false at the end.
    fn advance(&mut self) -> Result<bool> {
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.document == self.document) {
            cursor.advance(&self.selection)?;
        }
        self.cursors.retain(|cursor| !cursor.document.is_empty());
        let Some(first) = self.cursors.iter().map(|cursor| &cursor.document).min() else { return Ok(false) };
        self.document.clone_from(first);
        Ok(true)
    }
}

/// The slot in `table` of each replica of the segment. An unknown replica gets a slot that no clock covers.
pub(super) fn slots_of(segment: &Segment, table: &ReplicaTable) -> Vec<Slot> {
    segment.index.replicas.iter().map(|id| table.slot(id).unwrap_or(Slot(Slot::MAX))).collect()
}

/// The ops of one document, as the segment stores them.
pub(super) fn encoded_ops(segment: &Arc<Segment>, name: &str) -> Result<Vec<u8>> {
    let selection = Selection::document(name);
    let mut cursor = SegmentCursor::new(segment, Vec::new(), &selection);
    cursor.advance(&selection)?;
    Ok(if cursor.document.is_empty() { Vec::new() } else { cursor.block[cursor.ops].to_vec() })
}

/// Sorts by cell and dot. Of two ops with the same dot, the first one stays.
pub fn sort_and_dedup(ops: &mut Vec<PastOp<'_>>) {
    ops.sort_by_key(|op| (op.key, op.entry.dot));
    ops.dedup_by_key(|op| op.entry.dot);
}

fn replicas_of(segments: &[Arc<Segment>]) -> ReplicaTable {
    let mut table = ReplicaTable::default();
    segments.iter().flat_map(|segment| &segment.index.replicas).for_each(|id| _ = table.intern(*id));
    table
}

/// Builds one segment from the selected documents of several. It gets only the ops that `summary` covers.
pub fn rewrite(segments: &[Arc<Segment>], selection: &Selection, summary: SegmentSummary) -> Result<Vec<u8>> {
    rewrite_throttled(&mut ArchiveThrottle::default(), segments, selection, summary)
}

fn rewrite_throttled(
    pace: &mut ArchiveThrottle<'_>,
    segments: &[Arc<Segment>],
    selection: &Selection,
    mut summary: SegmentSummary,
) -> Result<Vec<u8>> {
    segments.iter().for_each(|segment| summary.omitted.extend(&segment.summary.omitted));
    let takes_all = segments.iter().all(|segment| summary.covered.covers(&segment.summary.covered));
    let table = replicas_of(segments);
    let mut merge = SegmentMerger::new(segments, &table, selection, Clock::new());
    let mut writer = SegmentWriter::new(&table);
    while let Some((document, mut ops)) = merge.next_document()? {
        ops.retain(|op| takes_all || is_in(&summary.covered, op, &table));
        writer.push(document, &ops);
        pace.record_work(ops.iter().map(PastOp::bytes).sum());
    }
    Ok(writer.finish(&summary))
}

/// Builds one segment with all ops of several.
pub(super) fn combine(segments: &[Arc<Segment>], pace: &mut ArchiveThrottle<'_>) -> Result<Vec<u8>> {
    rewrite_throttled(pace, segments, &Selection::default(), SegmentSummary::of_ops(covered_by(segments)))
}

pub fn covered_by(segments: &[Arc<Segment>]) -> OpRanges {
    OpRanges::union(segments.iter().map(|segment| &segment.summary.covered))
}

fn is_in(ranges: &OpRanges, op: &PastOp<'_>, table: &ReplicaTable) -> bool {
    let dot = op.entry.dot;
    ranges.contains(OpRange::new(*table.id(dot.slot()), dot.seq(), dot.seq()))
}

/// Checks every op of a segment that came from a peer. `covered` is from its whole summary.
pub fn verify(segment: &Arc<Segment>, covered: &OpRanges) -> Result<()> {
    let segments = std::slice::from_ref(segment);
    let table = replicas_of(segments);
    let mut previous = String::new();
    let is_valid = |op: &PastOp<'_>| CellKey::decode(op.key).is_some() && is_in(covered, op, &table);
    let mut merge = SegmentMerger::new(segments, &table, &Selection::default(), Clock::new());
    while let Some((document, ops)) = merge.next_document()? {
        check_name(document)?;
        if *document <= *previous || !ops.iter().all(is_valid) {
            return Err(DecodeError::Bounds("an op of a segment").into());
        }
        document.clone_into(&mut previous);
    }
    Ok(())
}

//! The format of a *segment*: an immutable file of the archive, with past ops sorted by document, in compressed blocks.
//!
//! ```text
//! segment  block… | description | its length u64 | its xxh3-64 | "fkmhist1"
//! block    LZ4 of (document slice | slice of its ops)…
//! op       cell key slice | dot | stamp u64 | value length + 1 varint (0 = removal), value | count, replaced dots
//! dot      position in the index's list of replicas varint | seq varint
//! ```
//!
//! The description is the bincode of the summary, the index, the origin, and whether a stamp is raised. Older segments
//! lack the last one or two of these, and older readers ignore them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::files::{ArchiveError, ArchiveFiles, Result, copy_range};
use super::ranges::OpRanges;
use crate::clock::{Dot, HybridTime, ReplicaId, ReplicaTable, Slot};
use crate::document::address::collection_of;
use crate::document::batch::Dots;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, encode_serde};
use crate::document::{CellKey, Document, EntryRef, expiry};

const MAGIC: [u8; 8] = *b"fkmhist1";
const FOOTER_BYTES: usize = 24;
/// A block ends with the document that brings it to this size, and a document of this size has a block to itself. A read
/// of one document decompresses one block.
const BLOCK_BYTES: usize = 16 << 10;
/// A base goes to the disk in pieces of this size. Each takes about a millisecond.
const PIECE_BYTES: usize = 256 << 10;
/// LZ4 cannot compress data by more than this factor.
const COMPRESSION_MAX: usize = 255;
/// A peer can claim any size for a block, and a failed allocation ends the process.
const RAW_BYTES_MAX: usize = 1 << 30;
const DECODED_BYTES_MAX: usize = 64 << 20;

/// What a thread has decoded and decompressed, for the tests that count work.
#[cfg(test)]
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReadWork {
    pub ops: usize,
    pub block_bytes: usize,
}

#[cfg(test)]
thread_local! {
    pub(super) static READ_WORK: std::cell::RefCell<ReadWork> = Default::default();
}

/// The fields whose ops the archive leaves out, by collection. These fields have no history, so reads of the past lack
/// them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OmittedFields(BTreeMap<String, BTreeSet<String>>);

impl OmittedFields {
    /// Leaves a field out of the history.
    pub fn insert(&mut self, collection: &str, field: &str) {
        if !self.contains(collection, field) {
            self.0.entry(collection.to_owned()).or_default().insert(field.to_owned());
        }
    }

    /// True if the history leaves this field out.
    pub fn contains(&self, collection: &str, field: &str) -> bool {
        self.0.get(collection).is_some_and(|fields| fields.contains(field))
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(collection, fields)| fields.iter().all(|field| self.contains(collection, field)))
    }

    /// The fields that are left out in a collection.
    pub(crate) fn of_collection(&self, collection: &str) -> impl Iterator<Item = &str> {
        self.0.get(collection).into_iter().flatten().map(String::as_str)
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (collection, fields) in &other.0 {
            fields.iter().for_each(|field| self.insert(collection, field));
        }
    }

    /// Keeps an expired document hidden, although it lacks these fields.
    pub(crate) fn adjust_expiry_marks(&self, name: &str, document: &mut Document) {
        if let Some(fields) = self.0.get(collection_of(name)) {
            expiry::ignore_fields(document, |field| fields.contains(field));
        }
    }

    /// Removes the ops on these fields. Calls `removed` with the collection and the field of each.
    pub(super) fn remove_ops(&self, document: &str, ops: &mut Vec<PastOp<'_>>, mut removed: impl FnMut(&str, &str)) {
        let collection = collection_of(document);
        let Some(fields) = self.0.get(collection) else { return };
        ops.retain(|op| {
            let omitted = CellKey::decode(op.key).filter(|key| fields.contains(key.field));
            omitted.inspect(|key| removed(collection, key.field)).is_none()
        });
    }
}

/// An op as the archive stores it: the key of its cell, the entry that it wrote, and the dots that it replaced. It
/// lacks the name of its document, because a segment groups its ops by document.
#[derive(Clone, Debug)]
pub struct PastOp<'a> {
    pub key: &'a [u8],
    pub entry: EntryRef<'a>,
    pub supersedes: Dots,
}

impl<'a> PastOp<'a> {
    /// About the size in a block.
    pub fn bytes(&self) -> usize {
        16 + self.key.len() + self.entry.value.map_or(0, <[u8]>::len)
    }

    /// `slots` has the reader's slot for each replica of the segment.
    pub fn read(r: &mut ByteReader<'a>, slots: &[Slot]) -> std::result::Result<Self, DecodeError> {
        let dot = |r: &mut ByteReader<'_>| match (slots.get(r.varint()? as usize), r.varint()?) {
            (Some(slot), seq @ 1..=Dot::SEQ_MAX) => Ok(Dot::new(*slot, seq)),
            _ => Err(DecodeError::Bounds("a dot")),
        };
        #[cfg(test)]
        READ_WORK.with_borrow_mut(|work| work.ops += 1);
        let key = r.slice()?;
        let entry = EntryRef { dot: dot(r)?, at: HybridTime(r.u64()?), value: r.optional_slice()? };
        let mut supersedes = Dots::new();
        for _ in 0..r.count(2)? {
            supersedes.push(dot(r)?);
        }
        Ok(Self { key, entry, supersedes })
    }
}

/// What a file of the history archive (a *segment*) holds: past ops, a snapshot from which reads can start, or only a
/// marker that says up to which time the history was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentKind {
    /// Contains all ops that it covers.
    Ops,
    /// Contains the covered ops that are needed for reads at its time or later.
    Base,
    /// Contains nothing. It records that the retention has deleted the history before its time.
    Horizon,
}

/// Describes a segment (a file of the archive): its kind, the ops that it covers, and the time for which it is valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SegmentSummary {
    pub kind: SegmentKind,
    pub covered: OpRanges,
    /// The time of a base or a horizon.
    pub at: HybridTime,
    /// A base is known to be correct from this time on. This can be later than `at` if the base closed a gap.
    pub exact_from: HybridTime,
    /// The fields whose ops were left out.
    pub omitted: OmittedFields,
    /// The ops with which a restored cluster began. A read from this base includes them, whatever their stamps are.
    /// A segment stores them after its index, because older segments lack them.
    #[serde(skip)]
    pub origin: OpRanges,
}

impl SegmentSummary {
    pub fn of_ops(covered: OpRanges) -> Self {
        Self {
            kind: SegmentKind::Ops,
            covered,
            at: HybridTime::default(),
            exact_from: HybridTime::default(),
            omitted: OmittedFields::default(),
            origin: OpRanges::default(),
        }
    }
}

/// The table of contents of a segment, which lets a read find the block of a document.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SegmentIndex {
    pub replicas: Vec<ReplicaId>,
    /// The range of the stamps. Without ops, `earliest` is later than `latest`.
    pub earliest: HybridTime,
    pub latest: HybridTime,
    pub blocks: Vec<BlockHandle>,
    /// False if it is certain that no stamp is raised.
    #[serde(skip)]
    pub may_have_raised: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BlockHandle {
    pub last_document: String,
    offset: usize,
    pub len: usize,
    raw_len: usize,
    checksum: u64,
}

/// Where to read the bytes of a *segment* (an immutable set of archived ops): from memory, or from a file.
#[derive(Debug)]
pub enum SegmentSource {
    Memory(Vec<u8>),
    File { files: Arc<dyn ArchiveFiles>, name: u64, len: usize },
}

impl SegmentSource {
    pub fn bytes(&self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::File { len, .. } => *len,
        }
    }

    pub fn read(&self, offset: usize, len: usize) -> Result<Vec<u8>> {
        match self {
            Self::Memory(bytes) => copy_range(bytes, offset, len),
            Self::File { .. } if offset.saturating_add(len) > self.bytes() => Err(DecodeError::Truncated.into()),
            Self::File { files, name, .. } => files.read(*name, offset, len),
        }
    }

    fn read_checked(&self, offset: usize, len: usize, checksum: u64) -> Result<Vec<u8>> {
        let bytes = Some(self.read(offset, len)?).filter(|bytes| xxh3_64(bytes) == checksum);
        bytes.ok_or_else(|| ArchiveError::Damaged("a checksum is wrong".to_owned()))
    }
}

/// An open, immutable file of past ops. Its summary and its index are in memory, and its blocks are read on demand.
#[derive(Debug)]
pub struct Segment {
    /// For a base, `covered` is empty here. It names every incarnation that the cluster has seen, which is too much to
    /// keep in memory for each base. Ask the view, or read the [whole summary](Segment::read_full_summary).
    pub summary: SegmentSummary,
    pub index: SegmentIndex,
    pub source: SegmentSource,
    is_retired: AtomicBool,
    /// The cause, if a read found the segment damaged.
    damage: OnceLock<String>,
}

impl Segment {
    pub fn open(source: SegmentSource) -> Result<Arc<Self>> {
        let (mut summary, index) = Self::read_description(&source)?;
        if summary.kind == SegmentKind::Base {
            summary.covered = OpRanges::default();
        }
        Ok(Arc::new(Self { summary, index, source, is_retired: AtomicBool::new(false), damage: OnceLock::new() }))
    }

    /// Reads the summary again.
    pub fn read_full_summary(&self) -> Result<SegmentSummary> {
        Self::read_description(&self.source).map(|(summary, _)| summary)
    }

    fn read_description(source: &SegmentSource) -> Result<(SegmentSummary, SegmentIndex)> {
        let end = source.bytes().saturating_sub(FOOTER_BYTES);
        let footer = source.read(end, FOOTER_BYTES)?;
        let mut footer = ByteReader::new(&footer);
        let len = footer.u64()? as usize;
        let checksum = footer.u64()?;
        match footer.array()? {
            MAGIC => {}
            [name @ .., version] if name == MAGIC[..7] && version > MAGIC[7] => return Err(ArchiveError::NewerFormat),
            _ => return Err(ArchiveError::Damaged("its format is unknown".to_owned())),
        }
        let description = source.read_checked(end.saturating_sub(len), len, checksum)?;
        let ((summary, index), rest) = decode_start::<(SegmentSummary, SegmentIndex)>(&description)?;
        let (origin, rest) = decode_start::<OpRanges>(rest).unwrap_or_default();
        let may_have_raised = decode(rest).unwrap_or(true);
        Ok((SegmentSummary { origin, ..summary }, SegmentIndex { may_have_raised, ..index }))
    }

    /// The decompressed bytes of a block. Retires the segment if it is damaged.
    pub fn read_block(&self, block: &BlockHandle) -> Result<Vec<u8>> {
        #[cfg(test)]
        READ_WORK.with_borrow_mut(|work| work.block_bytes += block.raw_len);
        let bytes = self.source.read_checked(block.offset, block.len, block.checksum).and_then(|bytes| {
            let len = block.raw_len.min(bytes.len() * COMPRESSION_MAX).min(RAW_BYTES_MAX);
            lz4_flex::block::decompress(&bytes, len).map_err(|error| ArchiveError::Damaged(error.to_string()))
        });
        if let Err(ArchiveError::Damaged(cause)) = &bytes {
            self.damage.get_or_init(|| cause.clone());
            self.retire();
        }
        bytes
    }

    /// The name of the file and the cause, if a read found the file damaged.
    pub fn damage(&self) -> Option<(u64, &str)> {
        let SegmentSource::File { name, .. } = &self.source else { return None };
        Some((*name, self.damage.get()?.as_str()))
    }

    pub fn is_saved(&self) -> bool {
        matches!(self.source, SegmentSource::File { .. })
    }

    /// Takes the segment out of the archive. When the last reader is done, its file is deleted or set aside.
    pub fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if let (true, SegmentSource::File { files, name, .. }) = (self.is_retired(), &self.source) {
            if self.damage().is_some() { files.set_aside(*name) } else { files.delete(*name) }
        }
    }
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    decode_start(bytes).map(|(value, _)| value)
}

/// Also returns the bytes after the value.
fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8])> {
    let decoded =
        bincode::serde::decode_from_slice(bytes, bincode::config::standard().with_limit::<DECODED_BYTES_MAX>());
    decoded.map(|(value, len)| (value, &bytes[len..])).map_err(|error| ArchiveError::Damaged(error.to_string()))
}

/// Encodes a *segment*, an immutable file of the history archive. It takes past ops in the order of their documents,
/// packs them into compressed blocks, and ends the file with an index.
#[derive(Debug)]
pub struct SegmentWriter<'a> {
    table: &'a ReplicaTable,
    /// For each slot of `table`, its position in the index's list of replicas.
    positions: Vec<Option<u64>>,
    index: SegmentIndex,
    last_document: String,
    ops: ByteWriter,
    block: ByteWriter,
    file: ByteWriter,
    /// The number of bytes that were taken from `file`.
    taken: usize,
}

impl<'a> SegmentWriter<'a> {
    /// The dots of all ops must have the slots of `table`.
    pub fn new(table: &'a ReplicaTable) -> Self {
        let index = SegmentIndex { earliest: HybridTime::MAX, ..SegmentIndex::default() };
        Self {
            table,
            positions: vec![None; table.len()],
            index,
            last_document: String::new(),
            ops: ByteWriter::default(),
            block: ByteWriter::default(),
            file: ByteWriter::default(),
            taken: 0,
        }
    }

    /// Adds all ops of a document. Add the documents in the order of their names.
    pub fn push(&mut self, document: &str, ops: &[PastOp<'_>]) {
        if ops.is_empty() {
            return;
        }
        self.ops.bytes.clear();
        for PastOp { key, entry, supersedes } in ops {
            self.index.earliest = self.index.earliest.min(entry.at);
            self.index.latest = self.index.latest.max(entry.at);
            self.index.may_have_raised |= entry.at.is_raised();
            self.ops.slice(key);
            self.push_dot(entry.dot);
            self.ops.u64(entry.at.0);
            self.ops.optional_slice(entry.value);
            // An op from a hostile peer can name a replica that this node does not know.
            let slots = self.positions.len();
            let known = supersedes.iter().filter(|dot| dot.slot().index() < slots);
            self.ops.varint(known.clone().count() as u64);
            known.for_each(|dot| self.push_dot(*dot));
        }
        if self.ops.bytes.len() >= BLOCK_BYTES && !self.block.bytes.is_empty() {
            self.end_block();
        }
        self.block.slice(document.as_bytes());
        self.block.slice(&self.ops.bytes);
        document.clone_into(&mut self.last_document);
        if self.block.bytes.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    /// Removes and returns the finished bytes, if they are worth a write. [`SegmentWriter::finish`] returns the rest.
    pub fn take_piece(&mut self) -> Option<Vec<u8>> {
        let piece = (self.file.bytes.len() >= PIECE_BYTES).then(|| std::mem::take(&mut self.file.bytes))?;
        self.taken += piece.len();
        Some(piece)
    }

    fn push_dot(&mut self, dot: Dot) {
        let position = self.positions[dot.slot().index()].get_or_insert_with(|| {
            self.index.replicas.push(*self.table.id(dot.slot()));
            self.index.replicas.len() as u64 - 1
        });
        self.ops.varint(*position);
        self.ops.varint(dot.seq());
    }

    fn end_block(&mut self) {
        let bytes = lz4_flex::block::compress(&self.block.bytes);
        self.index.blocks.push(BlockHandle {
            last_document: self.last_document.clone(),
            offset: self.taken + self.file.bytes.len(),
            len: bytes.len(),
            raw_len: self.block.bytes.len(),
            checksum: xxh3_64(&bytes),
        });
        self.file.raw(&bytes);
        self.block.bytes.clear();
    }

    pub fn finish(mut self, summary: &SegmentSummary) -> Vec<u8> {
        if !self.block.bytes.is_empty() {
            self.end_block();
        }
        let description = encode_serde(&(summary, &self.index, &summary.origin, self.index.may_have_raised));
        self.file.raw(&description);
        self.file.u64(description.len() as u64);
        self.file.u64(xxh3_64(&description));
        self.file.raw(&MAGIC);
        self.file.bytes
    }
}

impl SegmentIndex {
    /// The size of the ops before compression.
    pub fn raw_bytes(&self) -> usize {
        self.blocks.iter().fold(0, |sum, block| sum.saturating_add(block.raw_len))
    }
}

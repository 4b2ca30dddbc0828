//! The bytes of a checkpoint: a header, and then compressed blocks of records.
//!
//! Each checksum is the seed of the next one. So a reader notices a block that is missing, moved, or from another file.

use lz4_flex::block::{compress, decompress_into};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::CheckpointError;
use crate::clock::ClusterId;
use crate::document::codec::{DecodeError, Reader, Writer, decode_serde, encode_serde};

/// [`Header::read`] needs at most this many bytes from the start of a file.
pub const HEADER_BYTES_MAX: usize = 16 << 10;

const MAGIC: [u8; 4] = *b"fkcp";
const VERSION: u8 = 2;
/// A block ends after the record that brings it to this size. LZ4 uses a smaller, faster table for blocks below 64 KiB.
pub(super) const BLOCK_BYTES: usize = 56 << 10;
/// LZ4 cannot compress better than this. The limit prevents a huge allocation if a length is wrong.
const RATIO_MAX: u64 = 255;

/// The description of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Identifies the checkpoint.
    pub id: String,
    /// The id of the previous checkpoint in the chain. `None` in a full checkpoint.
    pub parent: Option<String>,
    /// The id of the cluster whose state was saved.
    pub cluster: ClusterId,
    /// The name of the node that took the checkpoint.
    pub node: String,
    /// The wall clock of that node, in ms since 1970.
    pub at_ms: u64,
    /// The number of visible documents in the whole state.
    pub documents: u64,
    /// The number of documents in this file, including deleted ones.
    pub changed: u64,
    /// The digest of the whole state.
    pub digest: u128,
    /// The number of the voters' registers. `None` if no majority answered.
    pub registers: Option<u64>,
    /// No fencing token that the node knew of is above this number.
    pub token_max: u64,
    /// The members whose latest writes may be missing. A file lists as many as fit into its header.
    pub missing: Vec<String>,
}

impl Header {
    /// Reads the header from the first bytes of a file.
    pub fn read(start: &[u8]) -> Result<Self, CheckpointError> {
        FileReader::open(start).map(|(header, _)| header)
    }

    fn encode(&self) -> Vec<u8> {
        const FRAMING_BYTES: usize = 16;
        let mut header = self.clone();
        loop {
            let bytes = encode_serde(&header);
            if bytes.len() + FRAMING_BYTES <= HEADER_BYTES_MAX || header.missing.pop().is_none() {
                return bytes;
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Record<'a> {
    /// A row of the store's tree `meta`: a replica with its seq, the collection floor, the latest stamp, or the digests.
    Meta {
        key: &'a [u8],
        value: &'a [u8],
    },
    /// A register. If it has no value, the register was removed after the parent checkpoint.
    Register {
        name: &'a str,
        value: Option<&'a [u8]>,
    },
    /// All pages of this document follow. If none follows, the document has become empty.
    Document(&'a str),
    Page(&'a [u8]),
}

impl<'a> Record<'a> {
    fn write(self, writer: &mut Writer) {
        let (tag, key, value) = match self {
            Self::Meta { key, value } => (1, key, Some(value)),
            Self::Register { name, value } => (2, name.as_bytes(), value),
            Self::Document(name) => (3, name.as_bytes(), None),
            Self::Page(bytes) => (4, &[][..], Some(bytes)),
        };
        writer.u8(tag);
        writer.slice(key);
        writer.optional_slice(value);
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let text = |key| std::str::from_utf8(key).map_err(|_| DecodeError::Utf8);
        match (reader.u8()?, reader.slice()?, reader.optional_slice()?) {
            (1, key, Some(value)) => Ok(Self::Meta { key, value }),
            (2, name, value) => Ok(Self::Register { name: text(name)?, value }),
            (3, name, None) => Ok(Self::Document(text(name)?)),
            (4, [], Some(bytes)) => Ok(Self::Page(bytes)),
            _ => Err(DecodeError::Bounds("the kind of a record")),
        }
    }
}

/// Compressed blocks. They have no checksums yet, so they do not depend on the blocks before them.
#[derive(Debug, Default)]
pub struct Blocks(Vec<(u64, Vec<u8>)>);

/// Collects records, and compresses them into blocks.
#[derive(Default)]
pub(super) struct BlockWriter {
    records: Writer,
    blocks: Blocks,
}

impl BlockWriter {
    pub fn push(&mut self, record: Record<'_>) {
        record.write(&mut self.records);
        if self.records.bytes.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    pub fn finish(mut self) -> Blocks {
        // An empty block would end the file.
        if !self.records.bytes.is_empty() {
            self.end_block();
        }
        self.blocks
    }

    fn end_block(&mut self) {
        let raw = &mut self.records.bytes;
        self.blocks.0.push((raw.len() as u64, compress(raw)));
        raw.clear();
    }
}

/// Joins a header and blocks into the bytes of a file.
#[derive(Debug)]
pub struct FileWriter {
    output: Writer,
    checksum: u64,
}

impl FileWriter {
    pub(super) fn new(header: &Header) -> Self {
        let mut output = Writer::new();
        output.raw(&MAGIC);
        output.u8(VERSION);
        let checksum = write_checked(&mut output, &header.encode(), 0);
        Self { output, checksum }
    }

    /// Adds compressed blocks to the file.
    pub fn append(&mut self, blocks: &Blocks) {
        for (raw_len, compressed) in &blocks.0 {
            self.output.varint(*raw_len);
            self.checksum = write_checked(&mut self.output, compressed, self.checksum ^ raw_len);
        }
    }

    /// Removes and returns the bytes that are ready.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output.bytes)
    }

    /// Ends the file. Returns the bytes that were not taken yet.
    pub fn finish(mut self) -> Vec<u8> {
        // A block without records marks the end.
        self.append(&Blocks(vec![(0, compress(&[]))]));
        self.output.bytes
    }
}

fn write_checked(output: &mut Writer, bytes: &[u8], seed: u64) -> u64 {
    let checksum = xxh3_64_with_seed(bytes, seed);
    output.slice(bytes);
    output.u64(checksum);
    checksum
}

/// The reason why a file is damaged.
pub(super) type Damage = Box<dyn std::error::Error>;

/// The blocks of a file.
pub(super) struct FileReader<'a> {
    reader: Reader<'a>,
    checksum: u64,
}

impl<'a> FileReader<'a> {
    pub fn open(bytes: &'a [u8]) -> Result<(Header, Self), CheckpointError> {
        let mut file = Self { reader: Reader::new(bytes), checksum: 0 };
        let header = match (file.reader.array(), file.reader.u8()) {
            (Ok(MAGIC), Ok(VERSION)) => file.checked().ok().and_then(|header| decode_serde(header).ok()),
            (Ok(MAGIC), Ok(version @ 1..VERSION)) => return Err(CheckpointError::OlderFormat(version)),
            (Ok(MAGIC), Ok(version)) if version > VERSION => return Err(CheckpointError::NewerFormat(version)),
            _ => None,
        };
        Ok((header.ok_or(CheckpointError::NotACheckpoint)?, file))
    }

    /// Passes every record to `visit`, in order.
    pub fn read(mut self, mut visit: impl FnMut(Record<'_>) -> Result<(), Damage>) -> Result<(), Damage> {
        let mut raw = Vec::new();
        loop {
            let len = self.reader.varint()?;
            self.checksum ^= len;
            let compressed = self.checked()?;
            if len == 0 {
                return Ok(self.reader.finish()?);
            }
            raw.resize(len.min(compressed.len() as u64 * RATIO_MAX) as usize, 0);
            if !decompress_into(compressed, &mut raw).is_ok_and(|found| found as u64 == len) {
                return Err("a block cannot be decompressed".into());
            }
            let mut records = Reader::new(&raw);
            while !records.is_empty() {
                visit(Record::read(&mut records)?)?;
            }
        }
    }

    fn checked(&mut self) -> Result<&'a [u8], Damage> {
        let bytes = self.reader.slice().map_err(|_| "the file ends in the middle of a block")?;
        self.checksum = xxh3_64_with_seed(bytes, self.checksum);
        if self.reader.u64()? == self.checksum { Ok(bytes) } else { Err("a block has a wrong checksum".into()) }
    }
}

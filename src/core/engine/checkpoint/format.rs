//! The bytes of a checkpoint: a header, and then compressed blocks of records.
//!
//! Each checksum is the seed of the next one. So a reader notices a block that is missing, moved, or from another file.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};

use lz4_flex::block::{compress, decompress_into};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::CheckpointError;
use crate::clock::ClusterId;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, decode_serde, encode_serde};
use crate::engine::members::gate::{FEATURE_LEVEL, LEVEL_OF_0_5};

/// [`CheckpointHeader::read`] needs at most this many bytes from the start of a file.
pub const HEADER_BYTES_MAX: usize = 16 << 10;

const MAGIC: [u8; 4] = *b"fkcp";
/// The format of version 0.2, whose feature level is 0. All later ones have the same layout, and each level adds 1, so
/// that a program refuses a file with entries that it would misread.
const VERSION_MIN: u8 = 3;
const VERSION: u8 = VERSION_MIN + FEATURE_LEVEL as u8;
/// A block ends after the record that brings it to this size. LZ4 uses a smaller, faster table for blocks below 64 KiB.
pub(super) const BLOCK_BYTES: usize = 56 << 10;
/// LZ4 cannot compress better than this. The limit prevents a huge allocation if a length is wrong.
const RATIO_MAX: u64 = 255;

/// The header of a checkpoint file, which says who took the checkpoint and when, what it contains, and which checkpoint
/// it builds on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointHeader {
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
    /// The number of the voters' registers. `None` if the node did not ask for them, or no majority answered.
    pub registers: Option<u64>,
    /// True if the node reached a majority of the voters.
    pub quorum: bool,
    /// The number of ops that the clock covers. It shows which of two members is ahead.
    pub ops: u64,
    /// No fencing token that the node knew of is above this number.
    pub token_max: u64,
    /// The members whose latest writes may be missing. A file lists as many as fit into its header.
    pub missing: Vec<String>,
    /// When the node last reached the missing members, as far as it knows, in ms since 1970.
    pub last_seen_ms: BTreeMap<String, u64>,
    /// The feature level that a program needs to read the contents. The version of the format stores it.
    #[serde(skip)]
    pub required_level: u64,
}

impl CheckpointHeader {
    /// Reads the header from the first bytes of a file.
    pub fn read(start: &[u8]) -> Result<Self, CheckpointError> {
        FileReader::open(start).map(|(header, _)| header)
    }

    fn encode(&self) -> Vec<u8> {
        const FRAMING_BYTES: usize = 16;
        let mut header = self.clone();
        loop {
            let bytes = encode_serde(&header);
            if bytes.len() + FRAMING_BYTES <= HEADER_BYTES_MAX
                || header.last_seen_ms.pop_last().is_none() && header.missing.pop().is_none()
            {
                return bytes;
            }
        }
    }
}

/// One record in the body of a checkpoint file, such as a row of metadata, a consensus register, or a page of a
/// document.
#[derive(Clone, Copy, Debug)]
pub(super) enum CheckpointRecord<'a> {
    /// A row of the store's tree `meta`: a replica, the latest stamp, or the digests.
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
    /// Stands for `count` pages of the document's previous version, from the position `first` on.
    Unchanged {
        first: u32,
        count: u32,
    },
}

impl<'a> CheckpointRecord<'a> {
    fn write(self, writer: &mut ByteWriter) {
        let numbers;
        let (tag, key, value) = match self {
            Self::Meta { key, value } => (1, key, Some(value)),
            Self::Register { name, value } => (2, name.as_bytes(), value),
            Self::Document(name) => (3, name.as_bytes(), None),
            Self::Page(bytes) => (4, &[][..], Some(bytes)),
            Self::Unchanged { first, count } => {
                numbers = [first, count].map(u32::to_le_bytes);
                (5, numbers.as_flattened(), None)
            }
        };
        writer.u8(tag);
        writer.slice(key);
        writer.optional_slice(value);
    }

    fn read(reader: &mut ByteReader<'a>) -> Result<Self, DecodeError> {
        let text = |key| std::str::from_utf8(key).map_err(|_| DecodeError::Utf8);
        match (reader.u8()?, reader.slice()?, reader.optional_slice()?) {
            (1, key, Some(value)) => Ok(Self::Meta { key, value }),
            (2, name, value) => Ok(Self::Register { name: text(name)?, value }),
            (3, name, None) => Ok(Self::Document(text(name)?)),
            (4, [], Some(bytes)) => Ok(Self::Page(bytes)),
            (5, &[a, b, c, d, e, f, g, h], None) => {
                Ok(Self::Unchanged { first: u32::from_le_bytes([a, b, c, d]), count: u32::from_le_bytes([e, f, g, h]) })
            }
            _ => Err(DecodeError::Bounds("the kind of a record")),
        }
    }
}

/// Compressed blocks of records, ready to be appended to a checkpoint file. They have no checksums yet, so they do not
/// depend on the blocks before them, and several threads can compress at once.
#[derive(Debug, Default)]
pub struct CompressedBlocks(Vec<(u64, Vec<u8>)>);

/// Collects the records of a checkpoint file, such as the pages of documents, and compresses them into blocks.
#[derive(Default)]
pub(super) struct BlockWriter {
    records: ByteWriter,
    blocks: CompressedBlocks,
}

impl BlockWriter {
    pub fn push(&mut self, record: CheckpointRecord<'_>) {
        record.write(&mut self.records);
        if self.records.bytes.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    /// Removes and returns the blocks that are complete.
    pub fn take(&mut self) -> CompressedBlocks {
        std::mem::take(&mut self.blocks)
    }

    pub fn finish(mut self) -> CompressedBlocks {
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

/// Assembles the bytes of a checkpoint file from its header and its compressed blocks, and adds their checksums.
#[derive(Debug)]
pub struct FileWriter {
    output: ByteWriter,
    checksum: u64,
}

impl FileWriter {
    pub(super) fn new(header: &CheckpointHeader) -> Self {
        let mut output = ByteWriter::new();
        output.raw(&MAGIC);
        output.u8(VERSION_MIN + header.required_level.clamp(LEVEL_OF_0_5, FEATURE_LEVEL) as u8);
        let checksum = write_checked(&mut output, &header.encode(), 0);
        Self { output, checksum }
    }

    /// Adds compressed blocks to the file.
    pub fn append(&mut self, blocks: &CompressedBlocks) {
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
        self.append(&CompressedBlocks(vec![(0, compress(&[]))]));
        self.output.bytes
    }
}

fn write_checked(output: &mut ByteWriter, bytes: &[u8], seed: u64) -> u64 {
    let checksum = xxh3_64_with_seed(bytes, seed);
    output.slice(bytes);
    output.u64(checksum);
    checksum
}

/// The reason why a file is damaged.
pub(super) type DamageReason = Box<dyn std::error::Error>;

/// Reads the records of one checkpoint. It has one block in memory.
#[derive(Debug)]
pub(super) struct FileReader<R> {
    pub input: R,
    checksum: u64,
    block: Vec<u8>,
    position: usize,
}

impl<R: BufRead> FileReader<R> {
    pub fn open(input: R) -> Result<(CheckpointHeader, Self), CheckpointError> {
        let mut file = Self { input, checksum: 0, block: Vec::new(), position: 0 };
        let header = match (file.array::<4>(), file.array::<1>()) {
            (Ok(MAGIC), Ok([version @ VERSION_MIN..=VERSION])) => {
                let header: Option<CheckpointHeader> = file.checked().ok().and_then(|bytes| decode_serde(&bytes).ok());
                header.map(|header| CheckpointHeader { required_level: (version - VERSION_MIN).into(), ..header })
            }
            (Ok(MAGIC), Ok([version @ 1..VERSION_MIN])) => return Err(CheckpointError::OlderFormat(version)),
            (Ok(MAGIC), Ok([version])) if version > VERSION => return Err(CheckpointError::NewerFormat(version)),
            _ => None,
        };
        Ok((header.ok_or(CheckpointError::NotACheckpoint)?, file))
    }

    /// Returns `None` once, at the end of the checkpoint.
    pub fn next_record(&mut self) -> Result<Option<CheckpointRecord<'_>>, DamageReason> {
        if self.position == self.block.len() {
            let len = self.varint()?;
            self.checksum ^= len;
            let compressed = self.checked()?;
            if len == 0 {
                return Ok(None);
            }
            self.position = 0;
            self.block.resize(len.min(compressed.len() as u64 * RATIO_MAX) as usize, 0);
            if !decompress_into(&compressed, &mut self.block).is_ok_and(|found| found as u64 == len) {
                return Err("a block cannot be decompressed".into());
            }
        }
        let mut records = ByteReader::new(&self.block[self.position..]);
        let record = CheckpointRecord::read(&mut records)?;
        self.position = self.block.len() - records.rest().len();
        Ok(Some(record))
    }

    fn checked(&mut self) -> Result<Vec<u8>, DamageReason> {
        let len = self.varint()?;
        let mut bytes = Vec::with_capacity(len.min(2 * BLOCK_BYTES as u64) as usize);
        self.input.by_ref().take(len).read_to_end(&mut bytes)?;
        self.checksum = xxh3_64_with_seed(&bytes, self.checksum);
        let stored = u64::from_le_bytes(self.array()?);
        if stored == self.checksum { Ok(bytes) } else { Err("a block has a wrong checksum".into()) }
    }

    fn varint(&mut self) -> Result<u64, DamageReason> {
        let mut bytes = [0; 10];
        for byte in &mut bytes {
            *byte = u8::from_le_bytes(self.array()?);
            if *byte < 0x80 {
                break;
            }
        }
        Ok(ByteReader::new(&bytes).varint()?)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DamageReason> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|_| "the file ends in the middle of a block")?;
        Ok(bytes)
    }
}

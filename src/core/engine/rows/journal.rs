//! The contents of a record of the write-ahead log. Each commit writes one record, which lists the changes since the
//! previous commit. The [`Journal`] collects these changes, and encodes them as follows:
//!
//! ```text
//! 1 replica   id 48
//! 2 batch     replica id 48 | previous head 32 | first varint | count varint | signature 64 | ops slice, with full ids
//! 3 cell      document slice | cell key slice | dropped dots slice, u64 each | added entries slice
//! 4 joined    slot varint | seq varint | head's seq varint | head 32 | latest stamp u64
//! 5 repaired
//! 6 floor     slice of (slot varint | seq varint)…
//! 7 row       tree u8 | key slice | value length + 1 varint (0 = removed), value
//! 8 end       wall clock in ms varint | checksum of the state u64
//! ```

use super::persist::StoreTree;
use crate::clock::{Clock, Dot, HybridTime, ReplicaId, Slot};
use crate::crdt::cell::entries_are_well_formed;
use crate::document::CellKey;
use crate::document::batch::check_name;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, FORMAT_VERSION};

/// One change of the replica's durable data, as the write-ahead log records it.
#[derive(Debug)]
pub enum JournalChange<'a> {
    /// A replica got the next slot.
    Replica(ReplicaId),
    /// A batch was applied. `previous` is the hash of the batch before it, which is needed to check the signature.
    /// The node's own batches have zeros as their signature, because it signs them while the disk writes.
    Batch { replica: ReplicaId, previous: [u8; 32], batch: PortableBatch<'a> },
    /// A catch-up or a repair changed a cell. `dropped` contains dots, and `added` contains packed entries.
    Cell { document: &'a str, key: &'a [u8], dropped: &'a [u8], added: &'a [u8] },
    /// A catch-up advanced the clock to `last`. The log does not contain the ops that it skipped. None of them is
    /// stamped after `latest`.
    Joined { last: Dot, head: (u64, [u8; 32]), latest: HybridTime },
    /// The cell changes directly before this mark came from a repair.
    Repaired,
    /// These rows of the collection floor rose.
    Floor(Clock),
    /// A change of a row outside the state, for example a voter's promise.
    Row { tree: StoreTree, key: &'a [u8], value: Option<&'a [u8]> },
    /// The last change of each record that commits the state.
    End { at_ms: u64, checksum: u64 },
}

impl<'a> JournalChange<'a> {
    /// Iterates over the changes of a record. Ends after the first error.
    pub fn read_all(record: &'a [u8]) -> impl Iterator<Item = Result<Self, DecodeError>> {
        let mut reader = ByteReader::new(record);
        std::iter::from_fn(move || {
            (!reader.is_empty()).then(|| Self::read(&mut reader).inspect_err(|_| reader = ByteReader::new(&[])))
        })
    }

    fn read(r: &mut ByteReader<'a>) -> Result<Self, DecodeError> {
        Ok(match r.u8()? {
            1 => Self::Replica(ReplicaId::from_bytes(&r.array()?)),
            2 => Self::Batch {
                replica: ReplicaId::from_bytes(&r.array()?),
                previous: r.array()?,
                batch: PortableBatch::new(r.varint()?, r.varint()?, r.array()?, r.slice()?)?,
            },
            3 => {
                let document = r.str()?;
                let key = r.slice()?;
                let dropped = r.slice()?;
                let added = r.slice()?;
                check_name(document)?;
                if CellKey::decode(key).is_none() || !entries_are_well_formed(added) {
                    return Err(DecodeError::Bounds("a cell"));
                }
                Self::Cell { document, key, dropped, added }
            }
            4 => Self::Joined { last: read_dot(r)?, head: (r.varint()?, r.array()?), latest: HybridTime(r.u64()?) },
            5 => Self::Repaired,
            6 => Self::Floor(decode_clock(r.slice()?)?),
            7 => {
                let tree = StoreTree::from_tag(r.u8()?).ok_or(DecodeError::Bounds("a tree"))?;
                Self::Row { tree, key: r.slice()?, value: r.optional_slice()? }
            }
            8 => Self::End { at_ms: r.varint()?, checksum: r.u64()? },
            _ => return Err(DecodeError::Bounds("the kind of a change")),
        })
    }

    pub(in crate::engine) fn write(&self, w: &mut ByteWriter) {
        match self {
            Self::Replica(id) => {
                w.u8(1);
                w.raw(&id.to_bytes());
            }
            Self::Batch { replica, previous, batch } => {
                w.u8(2);
                w.raw(&replica.to_bytes());
                w.raw(previous);
                w.varint(batch.first);
                w.varint(batch.count as u64);
                w.raw(&batch.signature);
                w.slice(batch.ops);
            }
            Self::Cell { document, key, dropped, added } => {
                w.u8(3);
                [document.as_bytes(), key, dropped, added].into_iter().for_each(|part| w.slice(part));
            }
            Self::Joined { last, head, latest } => {
                w.u8(4);
                [last.slot().0.into(), last.seq(), head.0].into_iter().for_each(|number| w.varint(number));
                w.raw(&head.1);
                w.u64(latest.0);
            }
            Self::Repaired => w.u8(5),
            Self::Floor(floor) => {
                w.u8(6);
                w.slice(&encode_clock(floor));
            }
            Self::Row { tree, key, value } => {
                w.u8(7);
                w.u8(*tree as u8);
                w.slice(key);
                w.optional_slice(*value);
            }
            Self::End { at_ms, checksum } => {
                w.u8(8);
                w.varint(*at_ms);
                w.u64(*checksum);
            }
        }
    }
}

fn read_dot(reader: &mut ByteReader<'_>) -> Result<Dot, DecodeError> {
    let slot = reader.varint()?;
    let seq = reader.varint()?;
    let fits = slot <= u64::from(Slot::MAX) && seq <= Dot::SEQ_MAX;
    fits.then(|| Dot::new(Slot(slot as u32), seq)).ok_or(DecodeError::Bounds("a dot"))
}

fn encode_clock(clock: &Clock) -> Vec<u8> {
    let mut writer = ByteWriter::new();
    for (slot, seq) in clock.iter() {
        writer.varint(slot.0.into());
        writer.varint(seq);
    }
    writer.bytes
}

fn decode_clock(bytes: &[u8]) -> Result<Clock, DecodeError> {
    let mut reader = ByteReader::new(bytes);
    let mut clock = Clock::new();
    while !reader.is_empty() {
        let dot = read_dot(&mut reader)?;
        clock.set(dot.slot(), dot.seq());
    }
    Ok(clock)
}

/// A signed batch of ops in a form that can be read without this node's replica table, because it names replicas by
/// their full ids instead of their positions in that table (*slots*). The format is: version, first, count, signature,
/// ops.
#[derive(Debug, Clone, Copy)]
pub struct PortableBatch<'a> {
    pub first: u64,
    pub count: usize,
    pub signature: [u8; 64],
    pub ops: &'a [u8],
}

impl<'a> PortableBatch<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = ByteWriter::new();
        writer.u8(FORMAT_VERSION);
        writer.varint(self.first);
        writer.varint(self.count as u64);
        writer.raw(&self.signature);
        writer.raw(self.ops);
        writer.bytes
    }

    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = ByteReader::new(bytes);
        reader.version(FORMAT_VERSION)?;
        Self::new(reader.varint()?, reader.varint()?, reader.array()?, reader.rest())
    }

    /// Fails if the numbers are out of range.
    pub fn new(first: u64, count: u64, signature: [u8; 64], ops: &'a [u8]) -> Result<Self, DecodeError> {
        // An op has at least five bytes.
        let fits = (1..=ops.len() as u64 / 5).contains(&count) && first > 0 && first <= Dot::SEQ_MAX - count;
        if !fits {
            return Err(DecodeError::Bounds("a batch's header"));
        }
        Ok(Self { first, count: count as usize, signature, ops })
    }

    pub fn last(&self) -> u64 {
        self.first + self.count as u64 - 1
    }
}

/// Buffers the changes since the last commit, which become the next record of the write-ahead log. If the record grows
/// too large, the journal drops it and stops recording. The next commit then skips the log, and writes directly to the
/// store. The default journal is stopped.
#[derive(Debug, Default)]
pub struct Journal {
    record: Option<ByteWriter>,
    bytes_max: usize,
}

impl Journal {
    pub fn is_recording(&self) -> bool {
        self.record.is_some()
    }

    pub fn bytes(&self) -> usize {
        self.record.as_ref().map_or(0, |record| record.bytes.len())
    }

    pub fn push(&mut self, change: &JournalChange<'_>) {
        self.record.iter_mut().for_each(|record| change.write(record));
        if self.bytes() > self.bytes_max {
            self.stop();
        }
    }

    /// A journal with the same limit, for changes that are [appended](Journal::append) later.
    pub(in crate::engine) fn empty_copy(&self) -> Self {
        Self { record: Some(ByteWriter::new()), bytes_max: self.bytes_max }
    }

    /// Adds the changes of `later`. Stops if `later` has stopped, or if both together are too large.
    pub(in crate::engine) fn append(&mut self, later: Self) {
        let fits = self.bytes() + later.bytes() <= self.bytes_max;
        match (&mut self.record, later.record) {
            (Some(record), Some(mut later)) if fits => {
                // The later changes can take megabytes. Moving them in place is far quicker than filling new memory.
                later.bytes.splice(..0, record.bytes.drain(..));
                *record = later;
            }
            _ => self.stop(),
        }
    }

    pub fn stop(&mut self) {
        self.record = None;
    }

    /// Begins a new record. Returns the previous one, or `None` if the journal had stopped.
    pub fn restart(&mut self, bytes_max: usize) -> Option<ByteWriter> {
        self.bytes_max = bytes_max;
        let empty = ByteWriter { bytes: Vec::with_capacity(super::log::SECTOR_BYTES) };
        self.record.replace(empty)
    }
}

//! A batch holds the ops of one local transaction, or of a few grouped transactions. The dots of these ops are
//! consecutive and belong to one replica. A batch is signed once and chained by hash. It is applied, sent and stored as
//! a whole.
//!
//! A [`ReplicaNaming`] defines how ops name replicas. On a link, ops use slots. In the log and in the signed bytes,
//! they use full ids. The encoding of an op is
//!
//! ```text
//! document (length, 0 = as before; name) | cell key | value (length + 1, 0 = a removal) | time (signed delta)
//!   | superseded: count, then for each: 0, how many seqs before this op      (a dot of the batch's own replica)
//!                                    or replica, seq                        (a dot of another replica)
//! ```

use smallvec::SmallVec;

use super::address::{COLLECTION_BYTES_MAX, ID_BYTES_MAX, is_address};
use super::codec::{ByteReader, ByteWriter, DecodeError};
use crate::clock::{Dot, HybridTime, ReplicaId, ReplicaTable, Slot};
use crate::crdt::cell::CellKey;

/// The maximum number of ops in one batch. A batch is applied in one step.
pub const OPS_MAX: usize = 65_536;
/// The maximum size of the encoded ops of one batch. This is enough for two request bodies of the maximum size.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// The maximum size in bytes of a value that a node accepts from a peer. The values that a node writes are shorter, see
/// [`value::VALUE_BYTES_MAX`](crate::crdt::value::VALUE_BYTES_MAX).
pub const VALUE_BYTES_MAX: usize = 8 << 20;

/// The ids (*dots*) of the earlier ops whose values an op overwrites or removes. Most ops supersede none or one.
pub type Dots = SmallVec<[Dot; 2]>;

/// An op: one change of one cell of a document, which stores a value or a removal and names the entries that it
/// supersedes. It borrows its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpRef<'a> {
    /// `collection/id`.
    pub document: &'a str,
    pub key: &'a [u8],
    /// `None` stands for a removal.
    pub value: Option<&'a [u8]>,
    pub at: HybridTime,
    pub supersedes: Dots,
}

/// Consecutive ops of one replica under one signature, which is the unit that nodes send, store and apply. The ops are
/// still encoded: [`Batch::read_ops`] decodes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch<'a> {
    pub replica: Slot,
    /// Seq of the first op. Never 0.
    pub first: u64,
    pub count: usize,
    pub signature: [u8; 64],
    pub ops: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Seq of the last op.
    pub fn last(&self) -> u64 {
        self.first + self.count as u64 - 1
    }

    pub fn read_ops(&self, naming: impl ReplicaNaming) -> Result<Vec<OpRef<'a>>, DecodeError> {
        OpReader::new(self, naming).collect()
    }

    /// Encodes this batch's ops again, with other names for the replicas.
    pub fn encode_ops(&self, ops: &[OpRef<'_>], naming: impl ReplicaNaming) -> Vec<u8> {
        let mut writer = OpWriter::new(self.replica, naming);
        ops.iter().zip(self.first..).for_each(|(op, seq)| writer.push(seq, op));
        writer.into_bytes()
    }
}

/// Defines how replicas are identified in the binary encoding of ops: by a node's short local numbers on a link, or by
/// full ids in signatures and on disk. A name never starts with 0, because that byte stands for the batch's author.
pub trait ReplicaNaming {
    fn write(&self, slot: Slot, writer: &mut ByteWriter);
    /// Reads a name, and returns our slot of the replica.
    fn read(&self, reader: &mut ByteReader<'_>) -> Result<Slot, DecodeError>;
}

/// The [`ReplicaNaming`] in which encoded ops refer to replicas by this node's own slots (its short local numbers for
/// them). A node uses this naming for all ops that it sends.
#[derive(Debug, Clone, Copy)]
pub struct OwnSlots;

impl ReplicaNaming for OwnSlots {
    fn write(&self, slot: Slot, writer: &mut ByteWriter) {
        writer.varint(u64::from(slot.0) + 1);
    }

    fn read(&self, reader: &mut ByteReader<'_>) -> Result<Slot, DecodeError> {
        let name = reader.varint()?;
        let slot = name.checked_sub(1).filter(|n| *n <= u64::from(Slot::MAX));
        slot.map(|n| Slot(n as u32)).ok_or(DecodeError::Bounds("a slot"))
    }
}

/// Translates a peer's slots (its short local numbers for replicas) into ours, in order to decode the ops that the peer
/// sends. The peer announces the replica of a slot before it first uses the slot on a link.
#[derive(Debug, Clone, Default)]
pub struct PeerSlots {
    /// Our slot for each announced slot. In an old cluster, most pages stay empty.
    pages: Vec<Vec<Option<Slot>>>,
    count: usize,
}

impl PeerSlots {
    const PAGE_SLOTS: usize = 512;

    /// The table of a peer that has the same first slots as this node.
    pub fn identity(count: usize) -> Self {
        (0..count as u32).map(Slot).collect()
    }

    /// Fails if the peer has announced another replica for this slot.
    pub fn insert(&mut self, theirs: Slot, ours: Slot) -> Result<(), DecodeError> {
        let page = theirs.index() / Self::PAGE_SLOTS;
        let at = theirs.index() % Self::PAGE_SLOTS;
        self.pages.resize_with(self.pages.len().max(page + 1), Vec::new);
        let page = &mut self.pages[page];
        page.resize(page.len().max(at + 1), None);
        self.count += usize::from(page[at].is_none());
        if *page[at].get_or_insert(ours) == ours { Ok(()) } else { Err(DecodeError::Bounds("the replicas of a slot")) }
    }

    /// The number of announced slots.
    pub fn count(&self) -> usize {
        self.count
    }
}

/// Takes our slots for the peer's slots 0, 1, 2, and so on.
impl FromIterator<Slot> for PeerSlots {
    fn from_iter<I: IntoIterator<Item = Slot>>(ours: I) -> Self {
        let ours: Vec<_> = ours.into_iter().map(Some).collect();
        Self { pages: ours.chunks(Self::PAGE_SLOTS).map(<[_]>::to_vec).collect(), count: ours.len() }
    }
}

impl ReplicaNaming for &PeerSlots {
    fn write(&self, _: Slot, _: &mut ByteWriter) {
        unreachable!("a node writes in its own slots")
    }

    fn read(&self, reader: &mut ByteReader<'_>) -> Result<Slot, DecodeError> {
        let theirs = OwnSlots.read(reader)?.index();
        let page = self.pages.get(theirs / PeerSlots::PAGE_SLOTS);
        page.and_then(|page| *page.get(theirs % PeerSlots::PAGE_SLOTS)?)
            .ok_or(DecodeError::Bounds("a slot never announced"))
    }
}

/// The [`ReplicaNaming`] in which encoded ops refer to replicas by their full ids, which mean the same on every node.
/// Signatures and the log use this form.
#[derive(Debug, Clone, Copy)]
pub struct FullIds<'a> {
    pub replica_table: &'a ReplicaTable,
}

impl ReplicaNaming for FullIds<'_> {
    fn write(&self, slot: Slot, writer: &mut ByteWriter) {
        writer.u8(1);
        writer.raw(&self.replica_table.id(slot).to_bytes());
    }

    fn read(&self, reader: &mut ByteReader<'_>) -> Result<Slot, DecodeError> {
        let _one = reader.u8()?;
        let id = ReplicaId::from_bytes(&reader.array()?);
        self.replica_table.slot(&id).ok_or(DecodeError::Bounds("a replica not in the table"))
    }
}

/// Encodes the ops of a batch, one after another. To save bytes, it writes the document's name and the time of each op
/// relative to the previous op.
#[derive(Debug)]
pub struct OpWriter<N> {
    writer: ByteWriter,
    naming: N,
    replica: Slot,
    document: String,
    at: HybridTime,
}

impl<N: ReplicaNaming> OpWriter<N> {
    pub fn new(replica: Slot, naming: N) -> Self {
        Self { writer: ByteWriter::new(), naming, replica, document: String::new(), at: HybridTime::default() }
    }

    /// Appends an op with the sequence number `seq`.
    pub fn push(&mut self, seq: u64, op: &OpRef<'_>) {
        let writer = &mut self.writer;
        write_cell_name(writer, &mut self.document, op.document, op.key);
        writer.optional_slice(op.value);
        writer.signed(op.at.0.wrapping_sub(self.at.0) as i64);
        self.at = op.at;
        writer.varint(op.supersedes.len() as u64);
        for dot in &op.supersedes {
            if dot.slot() == self.replica {
                writer.varint(0);
                writer.varint(seq - dot.seq());
            } else {
                self.naming.write(dot.slot(), writer);
                writer.varint(dot.seq());
            }
        }
    }

    pub fn len(&self) -> usize {
        self.writer.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.writer.bytes.is_empty()
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.writer.bytes
    }
}

/// Reads the ops of a batch, and checks that each op is within all limits.
#[derive(Debug)]
pub struct OpReader<'a, N> {
    reader: ByteReader<'a>,
    naming: N,
    replica: Slot,
    seq: u64,
    left: usize,
    document: &'a str,
    at: HybridTime,
}

impl<'a, N: ReplicaNaming> OpReader<'a, N> {
    pub fn new(batch: &Batch<'a>, naming: N) -> Self {
        Self {
            reader: ByteReader::new(batch.ops),
            naming,
            replica: batch.replica,
            seq: batch.first,
            left: batch.count,
            document: "",
            at: HybridTime::default(),
        }
    }

    fn read(&mut self) -> Result<OpRef<'a>, DecodeError> {
        let reader = &mut self.reader;
        let key = read_cell_name(reader, &mut self.document)?;
        let value = reader.optional_slice()?;
        if value.is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(DecodeError::Bounds("a value's length"));
        }
        self.at = HybridTime(self.at.0.wrapping_add(reader.signed()? as u64));
        let count = reader.count(2)?;
        let mut supersedes = Dots::with_capacity(count);
        for _ in 0..count {
            supersedes.push(self.read_dot()?);
        }
        let op = OpRef { document: self.document, key, value, at: self.at, supersedes };
        self.seq += 1;
        Ok(op)
    }

    fn read_dot(&mut self) -> Result<Dot, DecodeError> {
        let (slot, seq) = if self.reader.rest().first() == Some(&0) {
            self.reader.u8()?;
            let back = self.reader.varint()?;
            (self.replica, self.seq.checked_sub(back).filter(|_| back > 0).unwrap_or(0))
        } else {
            (self.naming.read(&mut self.reader)?, self.reader.varint()?)
        };
        if seq == 0 || seq > Dot::SEQ_MAX {
            return Err(DecodeError::Bounds("a superseded dot"));
        }
        Ok(Dot::new(slot, seq))
    }
}

impl<'a, N: ReplicaNaming> Iterator for OpReader<'a, N> {
    type Item = Result<OpRef<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            let trailing = !self.reader.is_empty();
            self.reader = ByteReader::new(&[]);
            return trailing.then_some(Err(DecodeError::Trailing));
        }
        self.left -= 1;
        let op = self.read();
        if op.is_err() {
            self.left = 0;
            self.reader = ByteReader::new(&[]);
        }
        Some(op)
    }
}

/// Writes a document's name and a cell's key. `last` is the previous name. A repeated name is written as an empty
/// string.
#[inline]
pub fn write_cell_name(writer: &mut ByteWriter, last: &mut String, document: &str, key: &[u8]) {
    if last == document {
        writer.varint(0);
    } else {
        writer.slice(document.as_bytes());
        last.clear();
        last.push_str(document);
    }
    writer.slice(key);
}

/// Reads the output of [`write_cell_name`]. Returns the key, and stores the document's name in `last`.
pub fn read_cell_name<'a>(reader: &mut ByteReader<'a>, last: &mut &'a str) -> Result<&'a [u8], DecodeError> {
    let name = reader.str()?;
    if !name.is_empty() {
        check_name(name)?;
        *last = name;
    }
    let key = reader.slice()?;
    let fits = !last.is_empty() && CellKey::decode(key).is_some();
    if fits { Ok(key) } else { Err(DecodeError::Bounds("a cell's name")) }
}

/// Returns an error if the document name is invalid.
pub fn check_name(name: &str) -> Result<(), DecodeError> {
    let fits = name.len() <= COLLECTION_BYTES_MAX + 1 + ID_BYTES_MAX;
    if fits && is_address(name) { Ok(()) } else { Err(DecodeError::Bounds("a document's name")) }
}

/// The hash that a replica signs for a batch. It is also the head of the replica's chain after the batch:
/// `blake3(previous head | replica | first | count | ops with full ids)`.
pub fn chain_hash(previous: &[u8; 32], replica: &ReplicaId, first: u64, count: usize, ops: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(previous).update(&replica.to_bytes());
    hasher.update(&first.to_le_bytes()).update(&(count as u64).to_le_bytes());
    hasher.update(ops);
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smallvec::smallvec;

    use super::*;

    fn ops() -> Vec<OpRef<'static>> {
        let at = HybridTime::from_ms(1_700_000_000_000);
        let dot = |slot, seq| Dot::new(Slot(slot), seq);
        let set = |document, value, supersedes| OpRef { document, key: b"\x01a\x02", value, at, supersedes };
        vec![
            set("vms/1", Some(&b"x"[..]), smallvec![]),
            set("vms/1", None, smallvec![dot(0, 10), dot(2, 7)]),
            OpRef { at: HybridTime(at.0 - 5), ..set("vms/größe", Some(&b""[..]), smallvec![dot(0, 3)]) },
        ]
    }

    fn batch(ops: &[u8], count: usize) -> Batch<'_> {
        Batch { replica: Slot(0), first: 10, count, signature: [0; 64], ops }
    }

    fn encode(naming: impl ReplicaNaming) -> Vec<u8> {
        batch(&[], 3).encode_ops(&ops(), naming)
    }

    #[test]
    fn ops_round_trip_with_slots_and_with_full_ids() {
        let bytes = encode(OwnSlots);
        assert_eq!(batch(&bytes, 3).read_ops(OwnSlots), Ok(ops()));

        let mut replica_table = ReplicaTable::default();
        (0..3).for_each(|n| _ = replica_table.intern(ReplicaId::from_bytes(&[n; 48])));
        let bytes = encode(FullIds { replica_table: &replica_table });
        assert_eq!(batch(&bytes, 3).read_ops(FullIds { replica_table: &replica_table }), Ok(ops()));
    }

    #[test]
    fn a_slot_that_was_not_announced_is_refused() {
        let bytes = encode(OwnSlots);
        let read = batch(&bytes, 3).read_ops(&PeerSlots::from_iter([Slot(5)]));
        assert_eq!(read, Err(DecodeError::Bounds("a slot never announced")));
    }

    #[test]
    fn an_op_count_that_is_too_low_or_too_high_is_an_error() {
        let bytes = encode(OwnSlots);
        for count in [2, 4] {
            assert!(OpReader::new(&batch(&bytes, count), OwnSlots).any(|op| op.is_err()), "{count}");
        }
    }

    proptest! {
        #[test]
        fn the_reader_never_panics(cut in 0usize..120, flip in any::<(usize, u8)>(), noise: Vec<u8>) {
            let mut bytes = encode(OwnSlots);
            let at = flip.0 % bytes.len();
            bytes[at] ^= flip.1;
            bytes.truncate(cut);
            for bytes in [&bytes, &noise] {
                let _ = OpReader::new(&batch(bytes, 3), OwnSlots).filter(|op| op.is_ok()).count();
            }
        }
    }
}

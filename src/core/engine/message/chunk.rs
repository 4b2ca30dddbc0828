//! Encodes the cells of a catch-up session. Documents are sorted by name, and their cells are sorted by key.
//!
//! ```text
//! document: name (length, bytes; 0 = the one before) | cell key | entries: count, then for each
//!     kind u8 (0 known, 1 removal, 2 value) | replica | seq | time u64, unless known | value, if any
//! ```
//!
//! If the receiver's clock covers an entry, only the entry's dot is sent. The receiver either has this entry, or has
//! already removed or replaced it.

use crate::clock::{Clock, Dot, HybridTime};
use crate::document::batch::{OwnSlots, ReplicaNaming, VALUE_BYTES_MAX, read_cell_name, write_cell_name};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::document::{CellRef, EntryRef};

/// A cell that a peer has sent in a catch-up. It is *staged*: buffered, and merged into the state only when the
/// catch-up ends.
#[derive(Clone, Debug)]
pub struct StagedCell<'a> {
    pub key: &'a [u8],
    /// The entries, sorted by dot.
    pub entries: Vec<StagedEntry<'a>>,
}

/// One version of a cell (the smallest replicated part of a document), as a peer sends it in a catch-up. It comes in
/// full, or only as its dot (the id of its write) if the receiver has already seen that write.
#[derive(Clone, Copy, Debug)]
pub struct StagedEntry<'a> {
    pub entry: EntryRef<'a>,
    /// Only the dot was sent, because the receiver's clock covered it. The receiver has the entry, or has already
    /// removed it.
    pub is_known: bool,
}

/// The full name of a cell: its document and its key. A catch-up sends cells in the order of these names, so a name
/// also marks how far a transfer has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CellName {
    pub document: String,
    pub key: Vec<u8>,
}

impl CellName {
    /// True if the cell with this `document` and `key` is `self`, or comes before it.
    pub fn is_at_or_after(&self, document: &str, key: &[u8]) -> bool {
        (document, key) <= (self.document.as_str(), self.key.as_slice())
    }
}

/// Encodes cells into one chunk of a catch-up. `clock` is the receiver's clock: of an entry that it covers, only the
/// dot is written.
#[derive(Debug)]
pub struct ChunkWriter<'a> {
    pub writer: ByteWriter,
    clock: &'a Clock,
    document: String,
}

impl<'a> ChunkWriter<'a> {
    pub fn new(clock: &'a Clock) -> Self {
        Self { writer: ByteWriter::new(), clock, document: String::new() }
    }

    pub fn push(&mut self, document: &str, cell: CellRef<'_>) {
        let clock = self.clock;
        let entries = || cell.entries().map(|entry| StagedEntry { entry, is_known: clock.covers(entry.dot) });
        write_cell(&mut self.writer, &mut self.document, document, cell.key, entries);
    }
}

/// `last` is the document of the previous cell.
pub fn write_cell<'a, I: Iterator<Item = StagedEntry<'a>>>(
    w: &mut ByteWriter,
    last: &mut String,
    document: &str,
    key: &[u8],
    entries: impl Fn() -> I,
) {
    write_cell_name(w, last, document, key);
    w.varint(entries().count() as u64);
    for StagedEntry { entry, is_known } in entries() {
        w.u8(if is_known { 0 } else { 1 + u8::from(entry.value.is_some()) });
        OwnSlots.write(entry.dot.slot(), w);
        w.varint(entry.dot.seq());
        if !is_known {
            w.u64(entry.at.0);
            if let Some(value) = entry.value {
                w.slice(value);
            }
        }
    }
}

/// Iterates over the cells of one chunk, each with the name of its document. The iterator ends after the first error.
pub fn read_cells<'a>(
    bytes: &'a [u8],
    names: impl ReplicaNaming + Copy,
) -> impl Iterator<Item = Result<(&'a str, StagedCell<'a>), DecodeError>> {
    let mut reader = ByteReader::new(bytes);
    let mut document = "";
    std::iter::from_fn(move || {
        if reader.is_empty() {
            return None;
        }
        let cell = read_cell(&mut reader, &mut document, names);
        if cell.is_err() {
            reader = ByteReader::new(&[]);
        }
        Some(cell.map(|cell| (document, cell)))
    })
}

fn read_cell<'a>(
    r: &mut ByteReader<'a>,
    last: &mut &'a str,
    names: impl ReplicaNaming,
) -> Result<StagedCell<'a>, DecodeError> {
    let key = read_cell_name(r, last)?;
    let count = r.count(3)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let kind = r.u8()?;
        let slot = names.read(r)?;
        let seq = r.varint()?;
        if seq == 0 || seq > Dot::SEQ_MAX {
            return Err(DecodeError::Bounds("a dot"));
        }
        let at = HybridTime(if kind == 0 { 0 } else { r.u64()? });
        let value = match kind {
            0 | 1 => None,
            2 => Some(r.slice()?),
            _ => return Err(DecodeError::Bounds("an entry's kind")),
        };
        if value.is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(DecodeError::Bounds("a value's length"));
        }
        entries.push(StagedEntry { entry: EntryRef { dot: Dot::new(slot, seq), at, value }, is_known: kind == 0 });
    }
    // The sender may number replicas in another order.
    entries.sort_by_key(|staged| staged.entry.dot);
    if entries.windows(2).any(|pair| pair[0].entry.dot == pair[1].entry.dot) {
        return Err(DecodeError::Bounds("a dot twice in one cell"));
    }
    Ok(StagedCell { key, entries })
}

/// Calls `each` once for every document in `cells`, and passes all cells of the document.
pub fn for_each_document<'a>(
    cells: impl Iterator<Item = (&'a str, StagedCell<'a>)>,
    mut each: impl FnMut(&str, &[StagedCell<'_>]),
) {
    let mut cells = cells.peekable();
    let mut staged = Vec::new();
    while let Some((document, first)) = cells.next() {
        staged.push(first);
        while let Some((_, cell)) = cells.next_if(|(of, _)| *of == document) {
            staged.push(cell);
        }
        each(document, &staged);
        staged.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Slot;
    use crate::document::batch::PeerSlots;

    fn chunk(clock: &Clock) -> Vec<u8> {
        let entry = |seq, value| EntryRef { dot: Dot::new(Slot(0), seq), at: HybridTime(9), value };
        let mut packed = Vec::new();
        for entry in [entry(1, Some(&b"old"[..])), entry(4, None), entry(5, Some(&b"new"[..]))] {
            entry.encode_into(&mut packed);
        }
        let mut writer = ChunkWriter::new(clock);
        writer.push("vms/1", CellRef { key: b"\x01a\x02", packed: &packed });
        writer.push("vms/1", CellRef { key: b"\x01b\x02", packed: &packed });
        writer.writer.bytes
    }

    #[test]
    fn an_entry_that_the_receiver_covers_is_sent_without_its_value() {
        let clock: Clock = [(Slot(0), 3)].into_iter().collect();
        let bytes = chunk(&clock);
        let cells: Vec<_> = read_cells(&bytes, &PeerSlots::from_iter([Slot(6)])).map(Result::unwrap).collect();
        assert_eq!(cells.iter().map(|(document, _)| *document).collect::<Vec<_>>(), ["vms/1", "vms/1"]);
        let read = cells[0].1.entries.iter().map(|staged| (staged.entry, staged.is_known));
        let read: Vec<_> = read.map(|(e, known)| (e.dot.slot().0, e.dot.seq(), known, e.value)).collect();
        assert_eq!(read, [(6, 1, true, None), (6, 4, false, None), (6, 5, false, Some(&b"new"[..]))]);
    }
}

//! A cell is the smallest unit of a document that merges: a register, a counter, one element of a set, or one key of a
//! map. It contains entries, each with its own dot (the id of the op that wrote the entry). An entry without a value is
//! a *tombstone*: it stands for a removal that some members may not have seen yet.
//!
//! In the packed form, the entries of a cell are sorted by dot. Numbers are little-endian. Each entry has this layout:
//! `dot u64 | hybrid time u64 | value length + 1, u32 (0 = tombstone) | value`.

use std::collections::BTreeSet;

use crate::clock::{Dot, HybridTime};

/// The maximum length of a field name, in bytes.
pub const FIELD_BYTES_MAX: usize = 128;
/// The maximum length of a set element or a map key, in bytes.
pub const SUB_BYTES_MAX: usize = 4096;

/// The tag of the cell that records the increments which the removal of a [counter](super::counter) took away. It is no
/// field type, and readers do not see the cell.
pub const REMOVED_SHARES: u8 = 17;

/// True if this encoded key has the tag [`REMOVED_SHARES`].
#[inline]
pub fn is_removed_shares(key: &[u8]) -> bool {
    CellKey::tag_of(key) == Some(REMOVED_SHARES)
}

const ENTRY_HEADER: usize = 20;

/// The name of a cell within its document. It contains the field and the tag of the field's type. For a set or a map,
/// it also contains the element or key. Because of the tag, nodes that disagree about the type write to different
/// cells.
///
/// The encoding is `field length u8 | field | tag u8 | sub`. So the cells of one field sort next to each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CellKey<'a> {
    pub field: &'a str,
    pub tag: u8,
    pub sub: &'a [u8],
}

impl<'a> CellKey<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(2 + self.field.len() + self.sub.len());
        self.encode_into(&mut bytes);
        bytes
    }

    /// The caller must have checked the field name against [`FIELD_BYTES_MAX`].
    pub fn encode_into(&self, bytes: &mut Vec<u8>) {
        debug_assert!(self.field.len() <= FIELD_BYTES_MAX);
        bytes.push(self.field.len() as u8);
        bytes.extend_from_slice(self.field.as_bytes());
        bytes.push(self.tag);
        bytes.extend_from_slice(self.sub);
    }

    /// The tag of an encoded key.
    #[inline]
    pub fn tag_of(key: &[u8]) -> Option<u8> {
        key.get(1 + usize::from(*key.first()?)).copied()
    }

    /// Returns `None` if the bytes are not a cell key.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first()?;
        let (field, rest) = rest.split_at_checked(*len as usize)?;
        let (tag, sub) = rest.split_first()?;
        let well_formed = field.len() <= FIELD_BYTES_MAX && sub.len() <= SUB_BYTES_MAX;
        well_formed.then_some(Self { field: std::str::from_utf8(field).ok()?, tag: *tag, sub })
    }
}

/// One entry of a cell, borrowed from the cell's packed bytes: a value or a tombstone, with the id (`dot`) and the time
/// of the op that wrote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryRef<'a> {
    pub dot: Dot,
    pub at: HybridTime,
    /// `None` marks a tombstone.
    pub value: Option<&'a [u8]>,
}

impl<'a> EntryRef<'a> {
    pub fn encode_into(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.dot.0.to_le_bytes());
        bytes.extend_from_slice(&self.at.0.to_le_bytes());
        bytes.extend_from_slice(&self.value.map_or(0, |v| v.len() as u32 + 1).to_le_bytes());
        bytes.extend_from_slice(self.value.unwrap_or_default());
    }

    #[inline]
    fn split_from(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (header, rest) = bytes.split_at_checked(ENTRY_HEADER)?;
        let word = |from: usize| u64::from_le_bytes(header[from..from + 8].try_into().unwrap_or_default());
        let len = u32::from_le_bytes(header[16..20].try_into().unwrap_or_default()) as usize;
        let (value, rest) = rest.split_at_checked(len.saturating_sub(1))?;
        let value = (len > 0).then_some(value);
        Some((Self { dot: Dot(word(0)), at: HybridTime(word(8)), value }, rest))
    }
}

/// A borrowed view of one cell, the smallest unit of a document that merges: its encoded key, and its entries in the
/// packed form in which they are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CellRef<'a> {
    pub key: &'a [u8],
    pub packed: &'a [u8],
}

impl<'a> CellRef<'a> {
    #[inline]
    pub fn entries(&self) -> CellEntries<'a> {
        CellEntries { rest: self.packed }
    }

    /// False if the cell has only tombstones.
    #[inline]
    pub fn has_value(&self) -> bool {
        self.entries().any(|entry| entry.value.is_some())
    }

    /// Each entry, with a cell that has only this entry.
    pub fn single_entry_cells(self) -> impl Iterator<Item = (EntryRef<'a>, Self)> {
        let mut rest = self.packed;
        std::iter::from_fn(move || {
            let (entry, tail) = EntryRef::split_from(rest)?;
            Some((entry, Self { packed: rest.split_off(..rest.len() - tail.len())?, ..self }))
        })
    }

    /// Entries with a value. Reads ignore all other entries.
    pub fn live_entries(&self) -> impl Iterator<Item = EntryRef<'a>> + use<'a> {
        self.entries().filter(|entry| entry.value.is_some())
    }
}

/// Iterates over the values and tombstones in the packed bytes of one cell (the smallest unit of a document that
/// merges), ordered by the ids of their ops. It stops at invalid bytes, which [`entries_are_well_formed`] detects.
#[derive(Clone, Debug)]
pub struct CellEntries<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for CellEntries<'a> {
    type Item = EntryRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<EntryRef<'a>> {
        let (entry, rest) = EntryRef::split_from(self.rest)?;
        self.rest = rest;
        Some(entry)
    }
}

/// Read access to the cells of one document, by key. This is all that the field types need from a document, so they do
/// not depend on how documents are stored.
pub trait CellLookup: std::fmt::Debug {
    /// Finds a cell by its encoded key.
    fn cell(&self, key: &[u8]) -> Option<CellRef<'_>>;

    /// The cells that have a value, and whose encoded keys begin with `prefix`, in the order of their keys.
    fn live_cells_with_prefix(&self, prefix: &[u8]) -> Vec<CellRef<'_>>;
}

/// A change of one cell that a local write has planned but not yet applied. It gets its dot (the id of the op) and its
/// time when the write is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedOp {
    /// The encoded cell key.
    pub key: Vec<u8>,
    /// `None` stands for a removal.
    pub value: Option<Vec<u8>>,
    /// The entries that the op replaces.
    pub supersedes: Vec<Dot>,
}

impl PlannedOp {
    /// Removes all entries of a cell.
    pub fn removal_of(cell: CellRef<'_>) -> Self {
        Self { key: cell.key.to_vec(), value: None, supersedes: cell.entries().map(|entry| entry.dot).collect() }
    }
}

/// Returns true if `packed` contains only complete entries, sorted by dot. Use it to check bytes from a disk.
pub fn entries_are_well_formed(packed: &[u8]) -> bool {
    let mut rest = packed;
    let mut last = None;
    while !rest.is_empty() {
        let Some((entry, tail)) = EntryRef::split_from(rest) else { return false };
        if last >= Some(entry.dot) {
            return false;
        }
        rest = tail;
        last = Some(entry.dot);
    }
    true
}

/// Applies an op to a cell, and writes the result to `packed`. The entries in `superseded` are removed, and `new` is
/// added. Every op changes cells in this way, without regard to type, schema or time (rule R5 in `ARCHITECTURE.md`).
pub fn apply_op(cell: &[u8], superseded: &[Dot], new: EntryRef<'_>, packed: &mut Vec<u8>) {
    packed.clear();
    // The reset of a counter can replace tens of thousands of shares.
    let many = (superseded.len() > 64).then(|| BTreeSet::from_iter(superseded));
    let mut pending = Some(new);
    for entry in (CellEntries { rest: cell }) {
        if pending.is_some_and(|new| new.dot < entry.dot)
            && let Some(new) = pending.take()
        {
            new.encode_into(packed);
        }
        if !many.as_ref().map_or_else(|| superseded.contains(&entry.dot), |many| many.contains(&entry.dot)) {
            entry.encode_into(packed);
        }
    }
    if let Some(new) = pending {
        new.encode_into(packed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Slot;

    fn entry(seq: u64, value: Option<&[u8]>) -> EntryRef<'_> {
        EntryRef { dot: Dot::new(Slot(1), seq), at: HybridTime(seq * 10), value }
    }

    fn pack(entries: &[EntryRef<'_>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        entries.iter().for_each(|entry| entry.encode_into(&mut bytes));
        bytes
    }

    #[test]
    fn an_op_removes_what_it_supersedes_and_adds_itself_in_order() {
        let cell = pack(&[entry(1, Some(b"a")), entry(3, None), entry(9, Some(b""))]);
        let mut packed = Vec::new();
        apply_op(&cell, &[Dot::new(Slot(1), 1), Dot::new(Slot(1), 3)], entry(5, Some(b"b")), &mut packed);
        assert_eq!(packed, pack(&[entry(5, Some(b"b")), entry(9, Some(b""))]));
        assert!(entries_are_well_formed(&packed));
    }

    #[test]
    fn an_empty_value_is_not_a_tombstone() {
        let packed = pack(&[entry(1, Some(b"")), entry(2, None)]);
        let values: Vec<_> = CellRef { key: &[], packed: &packed }.entries().map(|e| e.value).collect();
        assert_eq!(values, [Some(&b""[..]), None]);
    }

    #[test]
    fn truncated_or_unsorted_entries_are_detected() {
        let packed = pack(&[entry(1, Some(b"abc")), entry(2, None)]);
        assert!((1..packed.len()).filter(|cut| *cut != 23).all(|cut| !entries_are_well_formed(&packed[..cut])));
        assert!(!entries_are_well_formed(&pack(&[entry(2, None), entry(1, None)])));
        assert!(!entries_are_well_formed(&pack(&[entry(2, None), entry(2, None)])));
    }

    #[test]
    fn a_cell_key_round_trips() {
        let key = CellKey { field: "größe", tag: 5, sub: b"\x01gpu" };
        assert_eq!(CellKey::decode(&key.encode()), Some(key));
        assert_eq!(CellKey::decode(b""), None);
        assert_eq!(CellKey::decode(b"\x05abc"), None);
    }
}

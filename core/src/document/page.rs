//! A page stores many cells in one allocation, sorted by key.
//!
//! Each cell is encoded as `key length u16 | entries length u32 | key | entries`. A document with 20 small fields is
//! one page of less than a kilobyte. A set of a million elements consists of many pages.

use super::cell::{CellKey, CellRef, entries_are_whole};

/// A page that exceeds this size is split in two. On average, an edit moves at most half as many bytes.
pub const PAGE_BYTES_MAX: usize = 4096;

const CELL_HEADER: usize = 6;

/// A sorted sequence of cells. The `id` is unique within the document, and identifies the page's row on disk.
#[derive(Clone, Debug)]
pub struct Page {
    pub id: u32,
    bytes: Vec<u8>,
}

/// The position of an existing cell, or the position at which to insert a new cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Found { start: usize, end: usize },
    Vacant { at: usize },
}

/// The bytes are not a valid page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not a sequence of cells in ascending order")]
pub struct MalformedPage;

impl Page {
    pub(super) fn new(id: u32) -> Self {
        Self { id, bytes: Vec::new() }
    }

    /// Validates bytes that were read from disk, and builds a page from them.
    pub fn from_bytes(id: u32, bytes: Vec<u8>) -> Result<Self, MalformedPage> {
        let page = Self { id, bytes };
        let (mut end, mut last): (usize, &[u8]) = (0, &[]);
        for cell in page.cells() {
            let rising = cell.key > last;
            if !rising || CellKey::decode(cell.key).is_none() || !entries_are_whole(cell.packed) {
                return Err(MalformedPage);
            }
            end += packed_len(&cell);
            last = cell.key;
        }
        if end == page.bytes.len() { Ok(page) } else { Err(MalformedPage) }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The memory that this page uses, including spare capacity.
    pub fn allocated(&self) -> usize {
        self.bytes.capacity() + size_of::<Self>()
    }

    pub fn cells(&self) -> Cells<'_> {
        Cells { rest: &self.bytes }
    }

    pub(super) fn first_key(&self) -> Option<&[u8]> {
        self.cells().next().map(|cell| cell.key)
    }

    pub(super) fn place(&self, key: &[u8]) -> Place {
        // Most keys exist, and it is faster to test for equality than for order.
        if let Some(found) = self.find(key) {
            return found;
        }
        let before = self.cells().take_while(|cell| is_before(cell.key, key));
        Place::Vacant { at: before.map(|cell| packed_len(&cell)).sum() }
    }

    /// The place of an existing cell. Keys differ most at their ends, so the ends are compared first.
    pub(super) fn find(&self, key: &[u8]) -> Option<Place> {
        let end_of_key = key.last_chunk::<8>();
        let mut rest = self.bytes.as_slice();
        while let Some((header, cell)) = rest.split_first_chunk::<CELL_HEADER>() {
            let (key_len, packed_len) = lengths(header);
            let (name, after) = cell.split_at_checked(key_len)?;
            if key_len == key.len() && name.last_chunk::<8>() == end_of_key && name == key {
                let start = self.bytes.len() - rest.len();
                return Some(Place::Found { start, end: start + CELL_HEADER + key_len + packed_len });
            }
            rest = after.get(packed_len..)?;
        }
        None
    }

    /// The cell at `place`. `key_len` must be the length of the key that was looked up.
    pub(super) fn cell_at(&self, place: Place, key_len: usize) -> Option<CellRef<'_>> {
        let Place::Found { start, end } = place else { return None };
        let (key, packed) = self.bytes[start + CELL_HEADER..end].split_at(key_len);
        Some(CellRef { key, packed })
    }

    /// Replaces all entries of the cell at `place`. If `entries` is empty, the cell is removed.
    pub(super) fn put(&mut self, place: Place, key: &[u8], entries: &[u8]) {
        let (start, end) = match place {
            Place::Found { start, end } => (start, end),
            Place::Vacant { at } => (at, at),
        };
        if entries.is_empty() {
            self.bytes.drain(start..end);
            return;
        }
        let len = CELL_HEADER + key.len() + entries.len();
        self.make_room(start, end, len);
        let cell = &mut self.bytes[start..start + len];
        cell[..2].copy_from_slice(&(key.len() as u16).to_le_bytes());
        cell[2..6].copy_from_slice(&(entries.len() as u32).to_le_bytes());
        cell[6..6 + key.len()].copy_from_slice(key);
        cell[6 + key.len()..].copy_from_slice(entries);
    }

    /// Changes the length of `start..end` to `len` bytes. Reserves little spare capacity, because there are at least as
    /// many pages as documents.
    fn make_room(&mut self, start: usize, end: usize, len: usize) {
        let (old_len, have) = (self.bytes.len(), end - start);
        if len > have {
            let more = len - have;
            if self.bytes.capacity() < old_len + more {
                self.bytes.reserve_exact(more + (old_len + more) / 16);
            }
            self.bytes.resize(old_len + more, 0);
            self.bytes.copy_within(end..old_len, end + more);
        } else if len < have {
            self.bytes.copy_within(end..old_len, start + len);
            self.bytes.truncate(old_len - (have - len));
        }
    }

    /// Returns true if the page exceeds its size limit and can be split between cells.
    pub(super) fn wants_split(&self) -> bool {
        self.bytes.len() > PAGE_BYTES_MAX && self.cells().nth(1).is_some()
    }

    /// Moves the upper half into a new page.
    pub(super) fn split(&mut self, id: u32) -> Page {
        let (mut at, middle) = (0, self.bytes.len() / 2);
        for cell in self.cells() {
            let end = at + packed_len(&cell);
            if at > 0 && end > middle {
                break;
            }
            at = end;
        }
        // If the last cell is larger than half of the page, nothing would be left for the new page.
        if at == self.bytes.len() {
            at -= self.cells().last().as_ref().map_or(0, packed_len);
        }
        let upper = Page { id, bytes: self.bytes[at..].to_vec() };
        self.bytes.truncate(at);
        self.bytes.shrink_to_fit();
        upper
    }
}

/// The same as `key < bound`, but faster for short keys, because it does not call `memcmp`.
pub(super) fn is_before(mut key: &[u8], mut bound: &[u8]) -> bool {
    while let (Some((a, key_rest)), Some((b, bound_rest))) = (key.split_first_chunk(), bound.split_first_chunk()) {
        if a != b {
            return u64::from_be_bytes(*a) < u64::from_be_bytes(*b);
        }
        (key, bound) = (key_rest, bound_rest);
    }
    key.iter().lt(bound)
}

fn packed_len(cell: &CellRef<'_>) -> usize {
    CELL_HEADER + cell.key.len() + cell.packed.len()
}

/// The lengths of a cell's key and of its entries.
fn lengths(header: &[u8; CELL_HEADER]) -> (usize, usize) {
    let [a, b, c, d, e, f] = *header;
    (u16::from_le_bytes([a, b]) as usize, u32::from_le_bytes([c, d, e, f]) as usize)
}

/// Iterates over cells, sorted by key.
#[derive(Clone, Debug)]
pub struct Cells<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Cells<'a> {
    type Item = CellRef<'a>;

    fn next(&mut self) -> Option<CellRef<'a>> {
        let (header, rest) = self.rest.split_first_chunk::<CELL_HEADER>()?;
        let (key_len, packed_len) = lengths(header);
        let (key, rest) = rest.split_at_checked(key_len)?;
        let (packed, rest) = rest.split_at_checked(packed_len)?;
        self.rest = rest;
        Some(CellRef { key, packed })
    }
}

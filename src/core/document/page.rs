//! A page stores many cells in one allocation, sorted by key.
//!
//! Each cell is encoded as `key length u16 | entries length u32 | key | entries`. A document with 20 small fields is
//! one page of about a kilobyte. A set of a million elements consists of many pages.

use std::sync::Arc;

use crate::crdt::cell::{CellKey, CellRef, entries_are_well_formed};

/// A page that exceeds this size is split in two. On average, an edit moves at most half as many bytes.
pub const PAGE_BYTES_MAX: usize = 4096;

const CELL_HEADER: usize = 6;

/// A block of a document's cells, sorted by key and packed into one buffer. The `id` is unique within the document, and
/// identifies the page's row on disk.
///
/// Copies of a page share their bytes until one of them changes.
#[derive(Clone, Debug)]
pub struct CellPage {
    pub id: u32,
    summary: PageSummary,
    /// An `Arc<Vec<u8>>` would cost each read one more cache miss.
    buffer: Arc<[u8]>,
}

/// Two facts about a page, packed into one word: the number of bytes that its cells take in the buffer, and whether any
/// cell has a value and not only tombstones. Two fields would cost each document 8 bytes more.
#[derive(Clone, Copy, Debug, Default)]
struct PageSummary(u32);

impl PageSummary {
    fn new(len: usize, has_values: bool) -> Self {
        Self((len as u32) << 1 | u32::from(has_values))
    }

    #[inline]
    fn len(self) -> usize {
        (self.0 >> 1) as usize
    }

    #[inline]
    fn has_values(self) -> bool {
        self.0 & 1 == 1
    }
}

/// The result of looking up a key in a page: the byte range of the existing cell, or the offset at which to insert a
/// new cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageLocation {
    Found { start: usize, end: usize },
    Vacant { at: usize },
}

/// The error for bytes from disk that are not a valid page of a document, that is, a sequence of well-formed cells in
/// the order of their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not a sequence of cells in ascending order")]
pub struct MalformedPage;

impl CellPage {
    pub(super) fn new(id: u32) -> Self {
        Self { id, summary: PageSummary::default(), buffer: Arc::default() }
    }

    fn copied_from(id: u32, bytes: &[u8]) -> Self {
        let has_values = PageCells { rest: bytes }.any(|cell| cell.has_value());
        Self { id, summary: PageSummary::new(bytes.len(), has_values), buffer: bytes.into() }
    }

    /// Validates bytes that were read from disk, and builds a page from them.
    pub fn from_bytes(id: u32, bytes: &[u8]) -> Result<Self, MalformedPage> {
        let page = Self::copied_from(id, bytes);
        let mut end: usize = 0;
        let mut last: &[u8] = &[];
        for cell in page.cells() {
            let rising = cell.key > last;
            if !rising || CellKey::decode(cell.key).is_none() || !entries_are_well_formed(cell.packed) {
                return Err(MalformedPage);
            }
            end += packed_len(&cell);
            last = cell.key;
        }
        if end == bytes.len() { Ok(page) } else { Err(MalformedPage) }
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.buffer[..self.summary.len()]
    }

    pub fn is_empty(&self) -> bool {
        self.summary.len() == 0
    }

    /// False if the page has only tombstones. Readers skip such a page.
    pub fn has_values(&self) -> bool {
        self.summary.has_values()
    }

    /// Returns true if `other` is a copy of this page and neither has changed since.
    pub(super) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.buffer, &other.buffer)
    }

    #[inline]
    pub fn cells(&self) -> PageCells<'_> {
        PageCells { rest: self.bytes() }
    }

    /// The cells whose key is at least `bound`.
    pub(super) fn cells_from(&self, bound: &[u8]) -> PageCells<'_> {
        let mut cells = self.cells();
        loop {
            let rest = cells.rest;
            if !cells.next().is_some_and(|cell| is_before(cell.key, bound)) {
                return PageCells { rest };
            }
        }
    }

    pub(super) fn first_key(&self) -> Option<&[u8]> {
        self.cells().next().map(|cell| cell.key)
    }

    pub(super) fn locate(&self, key: &[u8]) -> PageLocation {
        // Most keys exist, and it is faster to test for equality than for order.
        self.find(key)
            .unwrap_or_else(|| PageLocation::Vacant { at: self.bytes().len() - self.cells_from(key).rest.len() })
    }

    /// The place of an existing cell. Keys differ most at their ends, so the ends are compared first.
    pub(super) fn find(&self, key: &[u8]) -> Option<PageLocation> {
        let end_of_key = key.last_chunk::<8>();
        let mut rest = self.bytes();
        while let Some((header, cell)) = rest.split_first_chunk::<CELL_HEADER>() {
            let (key_len, packed_len) = lengths(header);
            let (name, after) = cell.split_at_checked(key_len)?;
            if key_len == key.len() && name.last_chunk::<8>() == end_of_key && name == key {
                let start = self.bytes().len() - rest.len();
                return Some(PageLocation::Found { start, end: start + CELL_HEADER + key_len + packed_len });
            }
            rest = after.get(packed_len..)?;
        }
        None
    }

    /// The cell at `place`. `key_len` must be the length of the key that was looked up.
    #[inline]
    pub(super) fn cell_at(&self, place: PageLocation, key_len: usize) -> Option<CellRef<'_>> {
        let PageLocation::Found { start, end } = place else { return None };
        let (key, packed) = self.buffer[start + CELL_HEADER..end].split_at(key_len);
        Some(CellRef { key, packed })
    }

    /// Replaces all entries of the cell at `place`. If `entries` is empty, the cell is removed.
    pub(super) fn put(&mut self, place: PageLocation, key: &[u8], entries: &[u8]) {
        let (start, end) = match place {
            PageLocation::Found { start, end } => (start, end),
            PageLocation::Vacant { at } => (at, at),
        };
        if entries.is_empty() {
            self.make_room(start, end, 0);
        } else {
            let cell = self.make_room(start, end, CELL_HEADER + key.len() + entries.len());
            cell[..2].copy_from_slice(&(key.len() as u16).to_le_bytes());
            cell[2..6].copy_from_slice(&(entries.len() as u32).to_le_bytes());
            cell[6..6 + key.len()].copy_from_slice(key);
            cell[6 + key.len()..].copy_from_slice(entries);
        }
        // Look behind the cell first. A set that is emptied in order has only tombstones before it.
        let (before, behind) = self.bytes().split_at(start);
        let any_value = |rest| PageCells { rest }.any(|cell| cell.has_value());
        let is_value = CellRef { key, packed: entries }.has_value();
        let has_values = is_value || self.has_values() && (any_value(behind) || any_value(before));
        self.summary = PageSummary::new(self.summary.len(), has_values);
    }

    /// Changes the length of `start..end` to `len` bytes, and returns these bytes. Reserves little spare capacity,
    /// because there are at least as many pages as documents.
    fn make_room(&mut self, start: usize, end: usize, len: usize) -> &mut [u8] {
        let old_len = self.summary.len();
        let new_len = old_len - (end - start) + len;
        // A buffer also shrinks, because a write during a snapshot copies all of it.
        if new_len > self.buffer.len() || new_len < self.buffer.len() / 2 {
            // A larger page has only one cell, or is split at once.
            let spare = if new_len > PAGE_BYTES_MAX { 0 } else { new_len / 16 };
            let mut fitted = vec![0; new_len + spare];
            fitted[..start].copy_from_slice(&self.buffer[..start]);
            fitted[start + len..new_len].copy_from_slice(&self.buffer[end..old_len]);
            self.buffer = fitted.into();
        } else if new_len != old_len {
            Arc::make_mut(&mut self.buffer).copy_within(end..old_len, start + len);
        }
        self.summary = PageSummary::new(new_len, self.has_values());
        &mut Arc::make_mut(&mut self.buffer)[start..start + len]
    }

    /// Returns true if the page exceeds its size limit and can be split between cells.
    pub(super) fn wants_split(&self) -> bool {
        self.bytes().len() > PAGE_BYTES_MAX && self.cells().nth(1).is_some()
    }

    /// Moves the upper half into a new page.
    pub(super) fn split(&mut self, id: u32) -> CellPage {
        let mut at = 0;
        let middle = self.bytes().len() / 2;
        for cell in self.cells() {
            let end = at + packed_len(&cell);
            if at > 0 && end > middle {
                break;
            }
            at = end;
        }
        // If the last cell is larger than half of the page, nothing would be left for the new page.
        if at == self.bytes().len() {
            at -= self.cells().last().as_ref().map_or(0, packed_len);
        }
        let (lower, upper) = self.bytes().split_at(at);
        let upper = Self::copied_from(id, upper);
        *self = Self::copied_from(self.id, lower);
        upper
    }
}

/// The same as `key < bound`, but faster for short keys, because it does not call `memcmp`.
#[inline]
pub(super) fn is_before(mut key: &[u8], mut bound: &[u8]) -> bool {
    while let (Some((a, key_rest)), Some((b, bound_rest))) = (key.split_first_chunk(), bound.split_first_chunk()) {
        if a != b {
            return u64::from_be_bytes(*a) < u64::from_be_bytes(*b);
        }
        key = key_rest;
        bound = bound_rest;
    }
    key.iter().lt(bound)
}

/// The bytes that a cell takes in its page.
#[inline]
pub(crate) fn packed_len(cell: &CellRef<'_>) -> usize {
    CELL_HEADER + cell.key.len() + cell.packed.len()
}

/// The lengths of a cell's key and of its entries.
#[inline]
fn lengths(header: &[u8; CELL_HEADER]) -> (usize, usize) {
    let [a, b, c, d, e, f] = *header;
    (u16::from_le_bytes([a, b]) as usize, u32::from_le_bytes([c, d, e, f]) as usize)
}

/// Iterates over the cells of one page, in the order of their keys.
#[derive(Clone, Debug, Default)]
pub struct PageCells<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for PageCells<'a> {
    type Item = CellRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<CellRef<'a>> {
        let (header, rest) = self.rest.split_first_chunk::<CELL_HEADER>()?;
        let (key_len, packed_len) = lengths(header);
        let (key, rest) = rest.split_at_checked(key_len)?;
        let (packed, rest) = rest.split_at_checked(packed_len)?;
        self.rest = rest;
        Some(CellRef { key, packed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_frees_its_memory_when_a_large_value_shrinks() {
        let mut page = CellPage::new(0);
        for (key, len) in [(b"a", 10), (b"b", 100_000), (b"c", 30), (b"b", 20)] {
            page.put(page.locate(key), key, &vec![key[0]; len]);
        }
        let values: Vec<_> = page.cells().map(|cell| cell.packed).collect();
        assert_eq!(values, [&[b'a'; 10][..], &[b'b'; 20], &[b'c'; 30]]);
        // The buffer has two reference counts in front of it.
        let allocated = page.buffer.len() + 2 * size_of::<usize>();
        assert!(allocated < 200, "{allocated} bytes");
    }
}

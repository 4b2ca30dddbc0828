//! [`Document`], the form in which a node holds a document in memory: its cells, sorted by key and packed into one or
//! more copy-on-write pages.

use smallvec::SmallVec;

use super::page::{CellPage, PageCells, PageLocation, is_before};
use super::page_list::PageList;
use crate::crdt::cell::{CellLookup, CellRef};

/// The cells of a document, sorted by key.
///
/// Snapshots share the pages. An edit copies a page only while a snapshot uses it. So a snapshot costs one pointer for
/// each page and never blocks a writer.
#[derive(Clone, Debug, Default)]
pub struct Document {
    /// Sorted by key. No page is empty.
    pages: PageList,
}

/// The pages of a document that the write of one cell has changed, by id. Each page is a row on disk, so this tells the
/// caller which rows it must write or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TouchedPages {
    Page(u32),
    /// The page exceeded its size limit and was split. Both halves changed.
    Split(u32, u32),
    /// The page lost its last cell and was removed.
    Gone(u32),
    Nothing,
}

/// The result of looking up a key in a stored document: the position of the cell (a unit that merges, such as a
/// register) with that key, or the position at which to insert it. It is valid until the document changes.
#[derive(Clone, Copy, Debug)]
pub struct CellPosition(Option<(usize, PageLocation)>);

impl Document {
    /// Builds a document from its stored pages. Returns `None` if their cells overlap.
    pub fn from_pages(mut pages: Vec<CellPage>) -> Option<Self> {
        pages.retain(|page| !page.is_empty());
        pages.sort_by(|a, b| a.first_key().cmp(&b.first_key()));
        let last_key = |page: &CellPage| page.cells().last().map(|cell| cell.key.to_vec());
        let disjoint = pages.windows(2).all(|pair| last_key(&pair[0]).as_deref() < pair[1].first_key());
        disjoint.then(|| Self { pages: pages.into() })
    }

    /// Returns true if `other` is a copy of this document and neither has changed since.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.pages.len() == other.pages.len() && self.pages.iter().zip(other.pages()).all(|(a, b)| a.ptr_eq(b))
    }

    /// Calls `compute`, unless this large document or a copy of it has kept the result since its last change. Besides
    /// the cells, the result may depend only on what `key` stands for. Only the result for the first key is kept.
    pub fn memoized(&self, key: u64, compute: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let Some(memo) = self.pages.memo() else { return compute() };
        if let Some((known, result)) = memo.get()
            && *known == key
        {
            return *result;
        }
        // `get_or_init` would block other readers, and `compute` may be waiting for their memory.
        let result = compute();
        _ = memo.set((key, result));
        result
    }

    /// True if the document has no cells.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The size of all pages.
    pub fn bytes(&self) -> usize {
        self.pages.iter().map(|page| page.bytes().len()).sum()
    }

    /// The size of the pages that a read or a write visits.
    pub fn live_bytes(&self) -> usize {
        self.pages.iter().filter(|page| page.has_values()).map(|page| page.bytes().len()).sum()
    }

    /// True if the document has several pages, and one of them has only tombstones.
    pub fn has_tombstone_only_pages(&self) -> bool {
        self.pages.len() > 1 && !self.pages.iter().all(CellPage::has_values)
    }

    /// The blocks in which the cells are stored.
    pub fn pages(&self) -> &[CellPage] {
        &self.pages
    }

    /// All cells, including those that have only tombstones.
    pub fn cells(&self) -> impl Iterator<Item = CellRef<'_>> {
        Cursor { cells: PageCells::default(), later: self.pages.iter() }
    }

    /// The cells that have a value. While a member is away, a busy set can have many more tombstones than values. This
    /// iterator skips their pages.
    pub fn live_cells(&self) -> impl Iterator<Item = CellRef<'_>> {
        LiveCursor(Cursor { cells: PageCells::default(), later: self.pages.iter() })
    }

    /// Like [`Document::live_cells`], for the cells whose key is at least `bound`.
    pub fn live_cells_from<'a>(&'a self, bound: &[u8]) -> impl Iterator<Item = CellRef<'a>> + use<'a> {
        LiveCursor(self.cursor(bound))
    }

    /// Returns the cells of one field that have a value, whatever their tag.
    pub fn cells_of(&self, field: &str) -> impl Iterator<Item = CellRef<'_>> {
        let prefix = field_prefix(field);
        self.live_cells_from(&prefix).take_while(move |cell| cell.key.starts_with(&prefix))
    }

    /// Returns the cell of a field, if the field has exactly one cell. Each write calls this for each index, so a
    /// document of one page has a fast path.
    pub(super) fn only_cell_of(&self, field: &str) -> Option<CellRef<'_>> {
        let [page] = &self.pages[..] else {
            let mut cells = self.cells_of(field);
            return cells.next().filter(|_| cells.next().is_none());
        };
        let is_of_field = |cell: &CellRef<'_>| {
            let Some((len, rest)) = cell.key.split_first() else { return false };
            // Names are short, so this loop is faster than a call of `memcmp`.
            usize::from(*len) == field.len()
                && rest.len() >= field.len()
                && field.bytes().zip(rest).all(|(a, b)| a == *b)
        };
        let mut cells = page.cells();
        cells.find(is_of_field).filter(|_| !cells.next().is_some_and(|next| is_of_field(&next)))
    }

    /// Returns the cells whose key is at least `bound`, sorted by key.
    pub fn cells_from<'a>(&'a self, bound: &[u8]) -> impl Iterator<Item = CellRef<'a>> {
        self.cursor(bound)
    }

    fn cursor(&self, bound: &[u8]) -> Cursor<'_> {
        let mut later = self.pages[self.page_for(bound).unwrap_or(0)..].iter();
        Cursor { cells: later.next().map(|page| page.cells_from(bound)).unwrap_or_default(), later }
    }

    /// Finds a cell by its encoded key.
    pub fn cell(&self, key: &[u8]) -> Option<CellRef<'_>> {
        let page = &self.pages[self.page_for(key)?];
        page.cell_at(page.find(key)?, key.len())
    }

    /// The packed entries of a cell. Empty if there is no such cell.
    pub fn entries_of(&self, key: &[u8]) -> &[u8] {
        self.cell(key).map_or(&[], |cell| cell.packed)
    }

    /// Replaces all entries of the cell `key`. If `entries` is empty, the cell is removed.
    pub fn put(&mut self, key: &[u8], entries: &[u8]) -> TouchedPages {
        self.put_at(self.seek(key), key, entries)
    }

    /// Looks up `key` once, so that you can then read and write its cell.
    pub fn seek(&self, key: &[u8]) -> CellPosition {
        let position = |page: usize| (page, self.pages[page].locate(key));
        CellPosition(self.page_for(key).map(position))
    }

    /// Like [`Document::entries_of`], for a key that you looked up before.
    pub fn entries_at(&self, position: CellPosition, key: &[u8]) -> &[u8] {
        let cell = position.0.and_then(|(page, place)| self.pages[page].cell_at(place, key.len()));
        cell.map_or(&[], |cell| cell.packed)
    }

    /// Like [`Document::put`], for a key that you looked up before.
    pub fn put_at(&mut self, position: CellPosition, key: &[u8], entries: &[u8]) -> TouchedPages {
        let Some((at, place)) = position.0 else {
            return self.put_first(key, entries);
        };
        if entries.is_empty() && matches!(place, PageLocation::Vacant { .. }) {
            return TouchedPages::Nothing;
        }
        let new_id = self.pages.next_id();
        let page = &mut self.pages[at];
        let id = page.id;
        page.put(place, key, entries);
        if page.is_empty() {
            self.pages.remove(at);
            return TouchedPages::Gone(id);
        }
        if !page.wants_split() {
            return TouchedPages::Page(id);
        }
        let upper = page.split(new_id);
        self.pages.insert(at + 1, upper);
        TouchedPages::Split(id, new_id)
    }

    fn put_first(&mut self, key: &[u8], entries: &[u8]) -> TouchedPages {
        if entries.is_empty() {
            return TouchedPages::Nothing;
        }
        let mut page = CellPage::new(self.pages.next_id());
        page.put(PageLocation::Vacant { at: 0 }, key, entries);
        let id = page.id;
        self.pages.insert(0, page);
        TouchedPages::Page(id)
    }

    /// Returns the page in which `key` belongs. This is the last page that starts at or before `key`. If all pages
    /// start after `key`, it is the first page. Returns `None` if there are no pages.
    fn page_for(&self, key: &[u8]) -> Option<usize> {
        let starts_early = |page: &CellPage| page.first_key().is_none_or(|first| !is_before(key, first));
        match self.pages.len() {
            0 => None,
            1 => Some(0),
            _ => Some(self.pages.partition_point(starts_early).saturating_sub(1)),
        }
    }
}

impl CellLookup for Document {
    fn cell(&self, key: &[u8]) -> Option<CellRef<'_>> {
        Document::cell(self, key)
    }

    fn live_cells_with_prefix(&self, prefix: &[u8]) -> Vec<CellRef<'_>> {
        self.live_cells_from(prefix).take_while(|cell| cell.key.starts_with(prefix)).collect()
    }
}

/// Iterates over the cells of a stored document (its registers, counters, set elements and so on) in the order of their
/// keys. The cells are packed into pages, so it reads the rest of one page and then the later pages.
struct Cursor<'a> {
    cells: PageCells<'a>,
    later: std::slice::Iter<'a, CellPage>,
}

impl<'a> Iterator for Cursor<'a> {
    type Item = CellRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<CellRef<'a>> {
        loop {
            if let Some(cell) = self.cells.next() {
                return Some(cell);
            }
            self.cells = self.later.next()?.cells();
        }
    }
}

/// Iterates over the cells of a stored document (its registers, counters, set elements and so on) that have a value.
/// Unlike [`Cursor`], it skips the cells and the whole pages that hold only tombstones.
struct LiveCursor<'a>(Cursor<'a>);

impl<'a> Iterator for LiveCursor<'a> {
    type Item = CellRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<CellRef<'a>> {
        loop {
            match self.0.cells.next() {
                Some(cell) if cell.has_value() => return Some(cell),
                Some(_) => {}
                None => self.0.cells = self.0.later.find(|page| page.has_values())?.cells(),
            }
        }
    }
}

/// Returns the key prefix that all cells of `field` share.
fn field_prefix(field: &str) -> SmallVec<[u8; 32]> {
    let mut prefix = SmallVec::new();
    prefix.push(field.len() as u8);
    prefix.extend_from_slice(field.as_bytes());
    prefix
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::clock::{Dot, HybridTime, Slot};
    use crate::document::{CellKey, EntryRef};

    fn packed(seq: u64, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let value = vec![seq as u8; len];
        EntryRef { dot: Dot::new(Slot(0), seq), at: HybridTime(seq), value: Some(&value) }.encode_into(&mut bytes);
        bytes
    }

    #[test]
    fn the_cells_of_a_field_are_found_among_others() {
        let mut document = Document::default();
        for (seq, (field, tag)) in [("ab", 2), ("a", 9), ("ab", 1), ("abc", 1)].into_iter().enumerate() {
            document.put(&CellKey { field, tag, sub: b"" }.encode(), &packed(seq as u64 + 1, 3));
        }
        let tags: Vec<u8> = document.cells_of("ab").map(|cell| cell.key[3]).collect();
        assert_eq!(tags, [1, 2]);
        assert_eq!(document.cells_of("b").count(), 0);
    }

    #[test]
    fn a_memoized_result_serves_all_copies_until_they_change() {
        let key = |field| CellKey { field, tag: 1, sub: b"" }.encode();
        let mut document = Document::default();
        for field in ["a", "b", "c"] {
            document.put(&key(field), &packed(1, 3_000));
        }
        let copy = document.clone();
        assert_eq!(copy.memoized(0, || Some(1)), Some(1));
        assert_eq!(document.memoized(0, || Some(2)), Some(1));
        assert_eq!(document.memoized(1, || Some(2)), Some(2), "another key");
        for (entries, result) in [(packed(2, 10), Some(3)), (Vec::new(), Some(4))] {
            document.put(&key("a"), &entries);
            assert_eq!(document.memoized(0, || result), result);
        }
        assert_eq!(copy.memoized(0, || None), Some(1));
    }

    #[test]
    fn a_snapshot_is_not_affected_by_later_edits() {
        let mut document = Document::default();
        document.put(b"\x01a\x01", &packed(1, 3));
        let snapshot = document.clone();
        document.put(b"\x01a\x01", &packed(2, 9));
        assert_eq!(snapshot.entries_of(b"\x01a\x01"), packed(1, 3));
        assert_eq!(document.entries_of(b"\x01a\x01"), packed(2, 9));
    }

    #[test]
    fn a_copy_differs_after_an_edit_that_needs_no_more_room() {
        let mut document = Document::default();
        document.put(b"\x01a\x01", &packed(1, 3));
        document.put(b"\x01b\x01", &packed(2, 3));
        for entries in [packed(3, 3), Vec::new()] {
            let snapshot = document.clone();
            let before = document.pages()[0].bytes().to_vec();
            assert!(snapshot.ptr_eq(&document));
            document.put(b"\x01b\x01", &entries);
            assert!(!snapshot.ptr_eq(&document));
            assert_eq!(snapshot.pages()[0].bytes(), before);
        }
    }

    proptest! {
        #[test]
        fn keys_are_ordered_like_byte_strings(
            shared in prop::collection::vec(any::<u8>(), 0..20),
            ends in [prop::collection::vec(0u8..3, 0..12), prop::collection::vec(0u8..3, 0..12)],
        ) {
            let [a, b] = ends.map(|end| [shared.as_slice(), &end].concat());
            prop_assert_eq!(is_before(&a, &b), a < b);
        }

        /// Applies the same edits to a document and to an ordered map, and compares the results. Some edits split a
        /// page or leave it empty. At the end, the document must load from its stored rows.
        #[test]
        fn a_document_is_an_ordered_map_of_cells(
            edits in prop::collection::vec((0u8..40, 0usize..900, any::<bool>()), 1..200),
        ) {
            let mut document = Document::default();
            let mut model = BTreeMap::new();
            let mut rows = BTreeMap::new();
            for (seq, (name, len, remove)) in edits.into_iter().enumerate() {
                let key = CellKey { field: &format!("f{name}"), tag: 1, sub: b"" }.encode();
                let entries = if remove { Vec::new() } else { packed(seq as u64 + 1, len) };
                let touched = document.put(&key, &entries);
                if remove { model.remove(&key); } else { model.insert(key, entries); }
                let store = |id: u32, rows: &mut BTreeMap<u32, Vec<u8>>| {
                    let page = document.pages().iter().find(|page| page.id == id).unwrap();
                    rows.insert(id, page.bytes().to_vec());
                };
                match touched {
                    TouchedPages::Page(id) => store(id, &mut rows),
                    TouchedPages::Split(a, b) => { store(a, &mut rows); store(b, &mut rows); }
                    TouchedPages::Gone(id) => { rows.remove(&id); }
                    TouchedPages::Nothing => {}
                }
            }
            let cells: Vec<_> = document.cells().map(|c| (c.key.to_vec(), c.packed.to_vec())).collect();
            prop_assert_eq!(&cells, &model.into_iter().collect::<Vec<_>>());
            prop_assert!(cells.iter().all(|(key, entries)| document.entries_of(key) == entries));
            for bound in (0..41).map(|name| CellKey { field: &format!("f{name}"), tag: 1, sub: b"" }.encode()) {
                let expected = cells.iter().map(|(key, _)| key.as_slice()).filter(|key| **key >= *bound);
                prop_assert!(document.cells_from(&bound).map(|cell| cell.key).eq(expected));
            }
            let pages = rows.into_iter().map(|(id, bytes)| CellPage::from_bytes(id, &bytes).unwrap()).collect();
            let loaded = Document::from_pages(pages).unwrap();
            prop_assert_eq!(loaded.cells().map(|c| c.key.to_vec()).collect::<Vec<_>>(), cells.into_iter().map(|c| c.0).collect::<Vec<_>>());
        }
    }
}

//! Makes the pages of a search that is sorted by field values.
//!
//! A write can change the place of a document in this order. So a page cannot simply start after the last value of the
//! previous page: it would repeat or skip such a document. Instead the node keeps the order of the names in a cursor.
//!
//! Most clients read only the first page. So the first page sorts only its own documents. The request for the second
//! page sorts all others, once.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use folkmoot_core::query::{Column, FieldSource, SortKey};

use super::cursors::{PageToken, SortedNames};
use super::scan::{CandidateDocument, IndexRestriction, SearchScan};
use super::search::SearchPageBuilder;
use super::{FindError, Query};

/// The memory for the keys and names of one sort. A document takes about 60 bytes if its key is a number or a short
/// text, so this is enough for 2 million documents.
pub(super) const SORT_BYTES_MAX: usize = 128 << 20;
/// A sort that needs more memory than this waits for one of the few places for large sorts.
const SMALL_SORT_BYTES: usize = 1 << 20;
/// A filter rejects some documents. So the first page takes this many times its size from the index.
const SPARE: usize = 8;

impl SearchScan<'_> {
    pub fn fill_sorted(
        &self,
        page: &mut SearchPageBuilder,
        query: &Query,
        sort: &[Column],
        after: Option<&str>,
    ) -> Result<(), FindError> {
        let cursors = &self.node.state.searches.cursors;
        let owner = format!("{:?}", (&self.scope, &query.filter, &query.sort));
        let Some(after) = after else {
            let first = self.first(sort, page.limit + 1)?;
            let names = first.iter().take(page.limit).map(|(name, _)| name.clone()).collect();
            // The caller may cut the page, and then needs a cursor even if no more documents follow.
            let id = if first.len() > 1 { cursors.open(owner, SortedNames { names, is_complete: false }) } else { 0 };
            let _ = first
                .iter()
                .zip(1..)
                .try_for_each(|(copy, at)| page.try_push(self, copy, || PageToken { id, at }.to_string()));
            return Ok(());
        };
        let PageToken { id, at } = PageToken::parse(after).ok_or(FindError::CursorExpired)?;
        let mut order = cursors.get(id, &owner).ok_or(FindError::CursorExpired)?;
        if !order.is_complete {
            order = cursors.complete(id, self.all(sort, &order.names)?).ok_or(FindError::CursorExpired)?;
        }
        let at = Cell::new(at);
        let copies = order.names.iter().skip(at.get()).inspect(|_| at.set(at.get() + 1)).map(|name| self.copy(name));
        self.visit_matching(Box::new(copies), &mut |copy, _| {
            Ok(page.try_push(self, copy, || PageToken { id, at: at.get() }.to_string()))
        })
    }

    /// The first `len` documents. An index on the first sort field tells where they probably are.
    fn first(&self, sort: &[Column], len: usize) -> Result<Vec<CandidateDocument>, FindError> {
        let Column { path, descending, .. } = &sort[0];
        let wanted = if self.filter.is_some() { SPARE * len } else { len };
        if let Some((ranges, is_one_key)) = self.with_index(path, |index| index.first_keys(wanted, *descending)) {
            let indexes = self.explanation.borrow().indexes.clone();
            let first = self.smallest(sort, len, Some((path.clone(), ranges)), is_one_key && sort.len() == 1)?;
            if first.len() == len {
                return Ok(first);
            }
            self.explanation.borrow_mut().indexes = indexes;
        }
        self.smallest(sort, len, None, false)
    }

    /// The first `len` documents within `narrowed`. If `all_tie` is true, the first ids are the result.
    fn smallest(
        &self,
        sort: &[Column],
        len: usize,
        narrowed: Option<IndexRestriction>,
        all_tie: bool,
    ) -> Result<Vec<CandidateDocument>, FindError> {
        let mut best: Vec<(SortKey, CandidateDocument)> = Vec::new();
        self.for_each_match(None, narrowed.clone(), &mut |copy, reader| {
            if narrowed.as_ref().is_none_or(|(path, ranges)| ranges.contains(&SortKey::of(&path.read(reader)))) {
                // The documents come in the order of their ids, so a tie goes after the earlier documents.
                let key = key_of(sort, &self.queried(copy, reader));
                if best.get(len - 1).is_none_or(|(last, _)| key < *last) {
                    best.truncate(len - 1);
                    best.insert(best.partition_point(|(other, _)| *other <= key), (key, copy.clone()));
                }
            }
            Ok(if all_tie && best.len() == len { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(best.into_iter().map(|(_, copy)| copy).collect())
    }

    /// The names in `first`, followed by all other documents in order.
    fn all(&self, sort: &[Column], first: &[Arc<str>]) -> Result<SortedNames, FindError> {
        let known: BTreeSet<&str> = first.iter().map(|name| &**name).collect();
        let mut others = Vec::new();
        let mut bytes = 0;
        let mut place = None;
        self.for_each_match(None, None, &mut |copy, reader| {
            let name = &copy.0;
            if !known.contains(&**name) {
                let key = key_of(sort, &self.queried(copy, reader));
                bytes += key.bytes() + SortedNames::bytes_of(name);
                others.push((key, name.clone()));
            }
            if bytes > SMALL_SORT_BYTES && place.is_none() {
                place = Some(self.permit.acquire_yielding(&self.node.state.searches.large_sorts)?);
            }
            if bytes > SORT_BYTES_MAX { Err(FindError::TooManyToSort) } else { Ok(ControlFlow::Continue(())) }
        })?;
        // This sort is stable, so ties stay in the order of their ids.
        others.sort_by(|a, b| a.0.cmp(&b.0));
        let names = first.iter().cloned().chain(others.into_iter().map(|(_, name)| name)).collect();
        Ok(SortedNames { names, is_complete: true })
    }
}

fn key_of(sort: &[Column], document: &dyn FieldSource) -> SortKey {
    let mut key = SortKey::default();
    sort.iter().for_each(|column| key.push(&SortKey::of(&column.path.read(document)), column.descending));
    key
}

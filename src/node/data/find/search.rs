//! Runs one search, and makes a page of documents or a list of counts.

use std::ops::ControlFlow;
use std::time::Instant;

use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::query::Column;

use super::scan::{CandidateDocument, SearchScan};
use super::scheduler::SearchPermit;
use super::validation::QueryColumns;
use super::{FindError, Found, Paging, Query};
use crate::data::DataNode;
use crate::data::past::StateAtMoment;
use crate::data::read::resolve_copy_for_json;
use crate::data::verbatim::Verbatim;
use crate::runtime::trees::tree_bytes_of_document;

/// The default and the maximum number of documents on a page.
const PAGE_LEN_MAX: usize = 1_000;

/// Collects copies of the matching documents for one page of a search, up to a number and a size. The copies are
/// decoded in full only when the page is complete.
pub(super) struct SearchPageBuilder {
    /// Each copy comes with the value of `after` that continues after it.
    copies: Vec<(CandidateDocument, String)>,
    /// If this is not empty, only these values count towards the size.
    select: Vec<Column>,
    pub limit: usize,
    bytes_left: usize,
    pub has_more: bool,
}

impl SearchPageBuilder {
    /// Adds a document. Breaks if the page was already full.
    pub fn try_push(
        &mut self,
        walk: &SearchScan<'_>,
        copy: &CandidateDocument,
        after: impl FnOnce() -> String,
    ) -> ControlFlow<()> {
        if self.copies.len() == self.limit || self.bytes_left == 0 {
            self.has_more = true;
            return ControlFlow::Break(());
        }
        let selected = walk.selected_cells(&copy.1, &self.select);
        self.bytes_left = self.bytes_left.saturating_sub(tree_bytes_of_document(selected.as_ref().unwrap_or(&copy.1)));
        self.copies.push((copy.clone(), after()));
        ControlFlow::Continue(())
    }
}

/// Blocks until the page is complete, or until the search is stopped.
pub(super) fn search(
    node: &DataNode,
    collection: &str,
    query: &Query,
    paging: &Paging,
    state: Option<&StateAtMoment>,
    turn: &SearchPermit,
) -> Result<Found, FindError> {
    let start = Instant::now();
    let mut walk = SearchScan::new(node, collection, &query.prefix, state.map(StateAtMoment::reader), turn);
    let columns = walk.parse(query)?;
    let is_in_order_of_ids = columns.sort.is_empty() && !columns.is_count();
    if !paging.delimiters.is_empty() && !is_in_order_of_ids {
        return Err(FindError::Combination("`delimiters` needs the order of the ids: leave out `sort` and `count_by`"));
    }
    if paging.after.is_none() {
        walk.check_names(query, &columns)?;
    }
    walk.index_relations(&query.prefix);
    let mut found = match (columns.is_count(), &paging.after) {
        (true, Some(_)) => return Err(FindError::Combination("a count has only one page: leave out `after`")),
        (true, None) => {
            let [by, summed] = [&columns.count_by, &columns.sum].map(|list| list.first().map(|column| &column.path));
            Found { groups: Some(walk.groups(by, summed, query.limit)?), ..Found::default() }
        }
        (false, _) => walk.page(query, &columns, paging)?,
    };
    if paging.after.is_none() && found.items.is_empty() && found.groups.iter().flatten().all(|it| it.count == 0) {
        walk.check_types()?;
    }
    walk.warn_of_unseen_paths();
    found.explanation = walk.explanation.take();
    found.explanation.reason = found.explanation.indexes.is_empty().then(|| walk.why_no_index());
    found.explanation.took_us = start.elapsed().as_micros() as u64;
    Ok(Found { warning: walk.warning.take(), coverage: state.map(|state| state.coverage.clone()), ..found })
}

impl SearchScan<'_> {
    fn page(&self, query: &Query, columns: &QueryColumns, paging: &Paging) -> Result<Found, FindError> {
        let QueryColumns { sort, select, .. } = columns;
        let limit = query.limit.unwrap_or(PAGE_LEN_MAX).clamp(1, PAGE_LEN_MAX);
        let mut page = SearchPageBuilder {
            copies: Vec::new(),
            select: select.clone(),
            limit,
            bytes_left: paging.bytes_max.max(1),
            has_more: false,
        };
        if sort.is_empty() {
            let after = paging.after.as_ref().map(|after| format!("{}/{after}", self.collection));
            if let Some(after) = &after {
                self.skip_folder_of(after, &paging.delimiters);
            }
            self.for_each_match(after.as_deref(), None, &mut |copy, _| {
                self.skip_folder_of(&copy.0, &paging.delimiters);
                Ok(page.try_push(self, copy, || id_of(&copy.0).to_owned()))
            })?;
        } else {
            self.fill_sorted(&mut page, query, sort, paging.after.as_deref())?;
        }
        let next = page.copies.last().filter(|_| page.has_more).map(|(_, after)| after.clone());
        let mut verbatim = Verbatim::default();
        let is_only_serialized = paging.is_for_json && self.past.is_none();
        let mut resolve = |copy: &CandidateDocument| {
            if !select.is_empty() {
                return self.resolve_selected(copy, select);
            }
            if !is_only_serialized {
                return self.resolve(copy);
            }
            Some((id_of(&copy.0).to_owned(), resolve_copy_for_json(self.node, &self.rules(), copy, &mut verbatim)?))
        };
        let resolved = page.copies.into_iter().filter_map(|(copy, after)| Some((resolve(&copy)?, after)));
        let (items, after_items) = resolved.unzip();
        Ok(Found { items, verbatim, after_items, next, ..Found::default() })
    }

    fn why_no_index(&self) -> String {
        let replica = self.node.inner.replica.read();
        match &replica.schemas().of(self.collection).0.index[..] {
            _ if self.past.is_some() => "indexes have only the current values".to_owned(),
            [] => "the schema declares no index".to_owned(),
            _ if self.missed_indexes.get() => "the indexes are still being built".to_owned(),
            names => format!("no index fits this query; the indexes are on {}", names.join(", ")),
        }
    }
}

//! The entry point of searches, and their public types: the query, the page to read, the result and the errors.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{Coverage, Explanation, Group};
use folkmoot_core::history::archive::Selection;
use folkmoot_core::query::{KEY_TEXT_BYTES_MAX, QueryError};
use folkmoot_fleet::vector::VectorError;
pub use folkmoot_handles::Query;

use super::groups::GROUPS_MAX;
use super::nearest::RESULT_BYTES_MAX;
use super::scan::SearchScan;
use super::scheduler::{run_on_search_thread, run_on_watch_thread};
use super::search::search;
use super::sorted::SORT_BYTES_MAX;
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::filtered::FilteredWatchSpec;
use crate::data::past::{Moment, PastError};
use crate::data::verbatim::Verbatim;
use crate::{Broken, ResolvedDocument};

/// One step of a watch's scan ends after this time, so that other watches get their turns.
const SCAN_STEP_MAX: Duration = Duration::from_millis(20);

/// Says which page of a search's results to read, and how large it may be.
#[derive(Debug, Clone)]
pub struct Paging {
    /// [`Found::next`] of the previous page.
    pub after: Option<String>,
    /// The page ends when its documents take about this much memory.
    pub bytes_max: usize,
    /// True if the caller only serializes the documents, and does so with [`Found::verbatim`].
    #[doc(hidden)]
    pub is_for_json: bool,
    /// Ids that are equal up to their first of these characters after the prefix are in one *folder*. The pages have
    /// only the first match of each folder, and the node does not read the others.
    pub delimiters: String,
}

impl Default for Paging {
    fn default() -> Self {
        Self { after: None, bytes_max: 16 << 20, is_for_json: false, delimiters: String::new() }
    }
}

/// One page of a search's results: the matching documents or their counts, and where the next page starts.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// The documents with their ids.
    pub items: Vec<(String, ResolvedDocument)>,
    /// Empty without [`Paging::is_for_json`].
    #[doc(hidden)]
    pub verbatim: Verbatim,
    /// For each item, the value of [`Paging::after`] that continues after it.
    pub after_items: Vec<String>,
    /// The value of [`Paging::after`] for the next page. `None` on the last page.
    pub next: Option<String>,
    /// The result of [`Query::count_by`], with the largest count first.
    pub groups: Option<Vec<Group>>,
    /// Names a document for which the filter failed, or a wrong type that explains an empty result.
    pub warning: Option<String>,
    /// How the node found the documents.
    pub explanation: Explanation,
    /// Present if the query has a moment. Read the next pages at `coverage.at`, so that all show the same state.
    pub coverage: Option<Coverage>,
}

/// The reason why a search failed. A search changes nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FindError {
    /// `part` is `where`, `sort`, `select`, `count_by` or `sum`.
    #[error("error in `{part}`, {error}")]
    Query {
        /// The name of the parameter.
        part: &'static str,
        /// What went wrong.
        error: QueryError,
    },
    /// Two parts of the query exclude each other.
    #[error("{0}")]
    Combination(&'static str),
    /// The node no longer has the order of this list. Start again with the first page.
    #[error(
        "this node does not have the order of this sorted list: it expired, or the list began at another node or with \
         another query. Start again with the first page"
    )]
    CursorExpired,
    /// Sorting would need too much memory.
    #[error("sorting these documents needs more than {} MiB: select fewer with a filter", SORT_BYTES_MAX >> 20)]
    TooManyToSort,
    /// The counted field has too many different values.
    #[error("the field has more than {GROUPS_MAX} different values: count fewer documents, or by another field")]
    TooManyGroups,
    /// A value of the counted field is too long.
    #[error("the field has a value of more than {KEY_TEXT_BYTES_MAX} bytes: count by a field with shorter values")]
    GroupTooLong,
    /// The sum is beyond the largest float.
    #[error("the sum is too large for a number of JSON")]
    SumTooLarge,
    /// A number or a length is outside its limits.
    #[error("{part} must be from {min} to {max}")]
    OutOfRange {
        /// The name of the parameter.
        part: &'static str,
        /// The lowest valid value.
        min: usize,
        /// The highest valid value.
        max: usize,
    },
    /// The vector of the query is not valid.
    #[error("the vector {0}")]
    Vector(VectorError),
    /// The text of the query got no vector.
    #[error(transparent)]
    Embed(crate::EmbedError),
    /// The vector and the stored embeddings differ in length.
    #[error("the vector has {asked} dimensions, but the embedding of {document} has {stored}: use one model for both")]
    Dimensions {
        /// The dimensions of the query's vector.
        asked: usize,
        /// A document with another length.
        document: String,
        /// The dimensions of that document's embedding.
        stored: usize,
    },
    /// The results are too large for one answer.
    #[error("the results have more than {} MiB: lower the limit, or select fewer fields", RESULT_BYTES_MAX >> 20)]
    ResultTooLarge,
    /// The search was cancelled.
    #[error("the search was stopped before it finished")]
    Stopped,
    /// The past state cannot be read.
    #[error(transparent)]
    Past(#[from] PastError),
    /// The node has stopped, or has no data yet.
    #[error(transparent)]
    Broken(#[from] Broken),
}

impl DataNode {
    /// See [`Node::find`].
    pub(crate) async fn find(&self, collection: &str, query: &Query, paging: Paging) -> Result<Found, FindError> {
        let past = match &query.at {
            Some(at) => {
                let at = &at.parse::<Moment>().map_err(PastError::from)?;
                Some(self.history().state_at(&Selection::prefix(&format!("{collection}/{}", query.prefix)), at).await?)
            }
            None => None,
        };
        let collection = collection.to_owned();
        let query = query.clone();
        run_on_search_thread(self, move |node, turn| search(node, &collection, &query, &paging, past.as_ref(), turn))
            .await
    }
}

/// One step of a watch's scan: the names of up to `limit` matching documents after the name `after`. Also returns
/// the name after which the scan continues, or `None` at its end.
pub(crate) async fn matching_names(
    node: &DataNode,
    FilteredWatchSpec { prefix, names: pattern, filter, may_read, .. }: FilteredWatchSpec,
    after: Option<Arc<str>>,
    limit: usize,
) -> Result<(Vec<Arc<str>>, Option<Arc<str>>), FindError> {
    run_on_watch_thread(node, true, move |node, turn| {
        let (collection, prefix) = prefix.split_once('/').unwrap_or_default();
        let walk = SearchScan::new(node, collection, prefix, None, turn);
        let start = Instant::now();
        let mut names = Vec::new();
        let mut next = None;
        walk.for_each_match_within(after.as_deref(), &walk.restrictions(&filter), &mut |copy, reader| {
            let name = &copy.0;
            // The filter must not see other documents: its running time would reveal their values.
            if pattern.matches(name) && may_read(name) && filter.test(&walk.queried(copy, reader)) == Ok(true) {
                names.push(name.clone());
            }
            next = (names.len() == limit || start.elapsed() > SCAN_STEP_MAX).then(|| name.clone());
            Ok(if next.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok((names, next))
    })
    .await
}

/// Parses a filter, and checks its field names against the documents whose ids start with `prefix`.
pub async fn check_filter(node: &DataNode, collection: &str, prefix: &str, filter: &str) -> Result<(), FindError> {
    let collection = collection.to_owned();
    let query = Query { prefix: prefix.to_owned(), ..Query::filter(filter) };
    run_on_search_thread(node, move |node, turn| {
        let mut walk = SearchScan::new(node, &collection, &query.prefix, None, turn);
        let columns = walk.parse(&query)?;
        walk.check_names(&query, &columns)
    })
    .await
}

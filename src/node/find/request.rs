//! A query, its result, and the limits on running searches.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Semaphore;

use super::cursors::Cursors;
use super::search::{GROUPS_MAX, search};
use super::sorted::SORT_BYTES_MAX;
use super::walk::Walk;
use crate::contract::{Coverage, Explanation, Group};
use crate::history::archive::Selection;
use crate::node::past::{Moment, PastError};
use crate::node::{Node, Shown};
use crate::query::{KEY_TEXT_BYTES_MAX, QueryError};

/// The maximum number of searches that run at once. Others wait. Each may use a processor, and memory for sorting.
const SEARCHES_MAX: usize = 4;

/// Says which documents to find. The default finds all documents, in the order of their ids.
///
/// A `&str` converts into a query that has this string as its filter.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Only ids that start with this text.
    pub prefix: String,
    /// A [`Filter`](crate::query::Filter), such as `host == "ash" && memory_mb > 1024`.
    pub filter: Option<String>,
    /// The fields to sort by, such as `host,-memory_mb`. A minus puts the largest value first.
    pub sort: Option<String>,
    /// Return only these fields, such as `host,labels.env`.
    pub select: Option<String>,
    /// Return the number of documents for each value of this field, instead of the documents.
    pub count_by: Option<String>,
    /// Search the state at this moment. A search of the past uses no index.
    pub at: Option<Moment>,
    /// The maximum number of results. For [`Node::find`], this is the size of one page, and the default is 1,000.
    pub limit: Option<usize>,
}

impl Query {
    pub fn filter(filter: impl Into<String>) -> Self {
        Self { filter: Some(filter.into()), ..Self::default() }
    }

    pub fn sort(self, fields: impl Into<String>) -> Self {
        Self { sort: Some(fields.into()), ..self }
    }

    pub fn limit(self, limit: usize) -> Self {
        Self { limit: Some(limit), ..self }
    }
}

impl From<&str> for Query {
    fn from(filter: &str) -> Self {
        Self::filter(filter)
    }
}

/// Says which page to read.
#[derive(Debug, Clone)]
pub struct Paging {
    /// [`Found::next`] of the previous page.
    pub after: Option<String>,
    /// The page ends when its documents have this stored size.
    pub bytes_max: usize,
}

impl Default for Paging {
    fn default() -> Self {
        Self { after: None, bytes_max: 16 << 20 }
    }
}

/// One page of results.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// The documents with their ids.
    pub items: Vec<(String, Shown)>,
    /// For each item, the value of [`Paging::after`] that continues after it.
    pub after_items: Vec<String>,
    /// The value of [`Paging::after`] for the next page. `None` on the last page.
    pub next: Option<String>,
    /// The result of [`Query::count_by`], with the largest count first.
    pub groups: Option<Vec<Group>>,
    /// Names a document that does not match because the filter failed for it.
    pub warning: Option<String>,
    pub explanation: Explanation,
    /// Present if the query has a moment. Read the next pages at `coverage.at`, so that all show the same state.
    pub coverage: Option<Coverage>,
}

/// The reason why a search failed. A search changes nothing.
#[derive(Debug, thiserror::Error)]
pub enum FindError {
    /// `part` is `where`, `sort`, `select` or `count_by`.
    #[error("error in `{part}`, {error}")]
    Query { part: &'static str, error: QueryError },
    #[error("{0}")]
    Combination(&'static str),
    #[error(
        "this node does not have the order of this sorted list: it expired, or the list began at another node or with \
         another query. Start again with the first page"
    )]
    CursorExpired,
    #[error("sorting these documents needs more than {} MiB: select fewer with a filter", SORT_BYTES_MAX >> 20)]
    TooManyToSort,
    #[error("the field has more than {GROUPS_MAX} different values: count fewer documents, or by another field")]
    TooManyGroups,
    #[error("the field has a value of more than {KEY_TEXT_BYTES_MAX} bytes: count by a field with shorter values")]
    GroupTooLong,
    #[error("the search was stopped before it finished")]
    Stopped,
    #[error(transparent)]
    Past(#[from] PastError),
}

/// The state that all searches of a node share.
#[derive(Debug)]
pub(in crate::node) struct Searches {
    pub(super) running: Arc<Semaphore>,
    pub(super) cursors: Arc<Cursors>,
}

impl Default for Searches {
    fn default() -> Self {
        Self { running: Arc::new(Semaphore::new(SEARCHES_MAX)), cursors: Arc::default() }
    }
}

/// Tells the thread of a search that nobody waits for it any more.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Node {
    /// Finds one page of documents in a collection. The search stops if you drop the future.
    ///
    /// No document is on two pages. A document that matches from the first page to the last is on exactly one page.
    /// The returned values of each document match the filter.
    pub async fn find(&self, collection: &str, query: &Query, paging: Paging) -> Result<Found, FindError> {
        let past = match &query.at {
            Some(at) => Some(self.state_at(&Selection::prefix(&format!("{collection}/{}", query.prefix)), at).await?),
            None => None,
        };
        let (collection, query) = (collection.to_owned(), query.clone());
        self.on_thread(move |node, stopped| search(node, &collection, &query, &paging, past.as_ref(), stopped)).await
    }

    /// Parses a filter, and checks its field names against the documents whose ids start with `prefix`.
    pub async fn check_filter(&self, collection: &str, prefix: &str, filter: &str) -> Result<(), FindError> {
        let (collection, query) = (collection.to_owned(), Query { prefix: prefix.to_owned(), ..Query::filter(filter) });
        self.on_thread(move |node, stopped| {
            let mut walk = Walk::new(node, &collection, &query.prefix, None, stopped);
            let columns = walk.parse(&query)?;
            walk.check_names(&query, &columns)
        })
        .await
    }

    /// The names of up to `limit` matching documents after the name `after`. `scope` is a collection, a slash and a
    /// prefix. Unknown field names are no error.
    pub(in crate::node) async fn matching_names(
        &self,
        scope: &str,
        filter: &str,
        after: Option<Arc<str>>,
        limit: usize,
    ) -> Result<Vec<Arc<str>>, FindError> {
        let (scope, query) = (scope.to_owned(), Query::filter(filter));
        self.on_thread(move |node, stopped| {
            let (collection, prefix) = scope.split_once('/').unwrap_or_default();
            let (mut walk, mut names) = (Walk::new(node, collection, prefix, None, stopped), Vec::new());
            walk.parse(&query)?;
            walk.each(after.as_deref(), None, &mut |(name, _), _| {
                names.push(name.clone());
                Ok(if names.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
            Ok(names)
        })
        .await
    }

    /// Waits for a turn, and runs `work` on a thread that may block. `work` gets a flag that becomes true when the
    /// caller stops waiting.
    async fn on_thread<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Node, &AtomicBool) -> Result<R, FindError> + Send + 'static,
    ) -> Result<R, FindError> {
        let permit = self.inner.searches.running.clone().acquire_owned().await.map_err(|_| FindError::Stopped)?;
        let stop = StopOnDrop(Arc::default());
        let (node, stopped) = (self.clone(), stop.0.clone());
        let thread = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&node, &stopped)
        });
        thread.await.map_err(|_| FindError::Stopped)?
    }
}

//! Opens and resumes a filtered watch: a stream of events that say when a document begins to match a filter, changes,
//! or stops matching.

use std::sync::Arc;

use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_core::document::address::check_collection;
use folkmoot_core::query::Filter;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::router::ChangeSource;
use super::session::{FilteredWatchSpec, NAMES_AT_ONCE, WatchSession, WatchStepOutcome};
use super::sessions::SessionHandle;
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::find::{matching_names, run_on_watch_thread};
use crate::data::shared_reads::SharedDocument;
use crate::{Position, ResolvedDocument, WatchError};

/// An event of a filtered watch. The events of one document are `Enter`, any number of `Update`, and `Leave`. Then it
/// can enter again. A slow reader gets fewer events, but newer states.
#[derive(Debug, Clone, PartialEq)]
pub enum FilterEvent<T = ResolvedDocument> {
    /// The document matches now. A new watch begins with this event for each matching document.
    Enter {
        /// The id of the document.
        id: String,
        /// The current state of the document.
        document: T,
    },
    /// The fields or the siblings of the document have changed, and it still matches.
    Update {
        /// The id of the document.
        id: String,
        /// The current state of the document.
        document: T,
    },
    /// The document does not match anymore, or it was deleted.
    Leave {
        /// The id of the document.
        id: String,
        /// False if the document still exists.
        deleted: bool,
    },
    /// The reader now holds exactly the documents that matched in one state of the node. This event comes once, unless
    /// the watch is from [`Node::watch_with_marks`].
    Synced {
        /// The number of matching documents.
        documents: usize,
    },
}

/// The stream of a filtered watch. Each event comes with the position from which the watch can be resumed. The stream
/// ends after an error, or if another stream resumes the watch.
pub type FilterEvents<T = ResolvedDocument> = BoxStream<'static, Result<(Position, FilterEvent<T>), WatchError>>;

impl<T> FilterEvent<T> {
    /// Converts the document of the event. `convert` also gets its id.
    pub fn map<U>(self, convert: impl FnOnce(&str, T) -> U) -> FilterEvent<U> {
        match self {
            Self::Enter { id, document } => FilterEvent::Enter { document: convert(&id, document), id },
            Self::Update { id, document } => FilterEvent::Update { document: convert(&id, document), id },
            Self::Leave { id, deleted } => FilterEvent::Leave { id, deleted },
            Self::Synced { documents } => FilterEvent::Synced { documents },
        }
    }
}

impl FilteredWatchSpec {
    /// The interest of a reader that may read everything. `prefix` is a collection, or a pattern of names in it.
    pub fn new(prefix: &str, filter: Filter) -> Result<Self, WatchError> {
        let names = NamePattern::new(prefix);
        let (collection, start) = match names.start().split_once('/') {
            Some(parts) => parts,
            // `vm*` stands for several collections.
            None if names.has_star() => return Err(WatchError::NoCollection),
            None => (names.start(), ""),
        };
        check_collection(collection).map_err(|_| WatchError::NoCollection)?;
        crate::data::find::refuse_unstored(collection, filter.text(), filter.mentions())?;
        let prefix = format!("{collection}/{start}");
        // `vms` and `vms/` are the same watch, and can resume each other.
        let names = if names.has_star() { names } else { NamePattern::new(&format!("={prefix}")) };
        let filter = Arc::new(filter);
        Ok(Self { prefix, names, filter, reader: String::new(), may_read: Arc::new(|_| true), marks: false })
    }
}

/// See [`Node::watch_where`].
pub(in crate::data) fn watch_resolved(
    node: &DataNode,
    interest: &FilteredWatchSpec,
    since: Option<Position>,
) -> Result<FilterEvents, WatchError> {
    let (_, events) = watch_filtered(node, interest, since)?;
    Ok(events.map_ok(|(position, event)| (position, event.map(|_, shared| shared.into_resolved()))).boxed())
}

/// Like [`Node::watch_where`], with documents that other watches share. Also returns the position before the first
/// event.
pub fn watch_filtered(
    node: &DataNode,
    interest: &FilteredWatchSpec,
    since: Option<Position>,
) -> Result<(Position, FilterEvents<Arc<SharedDocument>>), WatchError> {
    node.check_has_data()?;
    let source = Arc::new(ChangeSource::new(node, interest)?);
    let weight = node.state.filtered.charge_filter(&interest.filter)?;
    let (reader, resumes) = match since {
        None => (SessionHandle::register(node, WatchSession::new(node, interest.clone(), weight.clone())), 0),
        Some(since) => resume(node, interest, since).ok_or(WatchError::Forgotten)?,
    };
    let start = since.unwrap_or(Position { run: reader.id, count: 0 });
    let interest = interest.clone();
    let events = async_stream::try_stream! {
        // A resumed stream has its own copy of the filter.
        let _weight = weight;
        while let Some(progress) = advance(&reader, &source, resumes, &interest.filter).await {
            reader.node.supervisor().check_intact()?;
            match progress? {
                WatchStepOutcome::Event(count, event) => yield (Position { run: reader.id, count }, event),
                WatchStepOutcome::Search(after) => {
                    // The filter is valid. So a search fails only if the runtime shuts down.
                    let search = matching_names(&reader.node, interest.clone(), after, NAMES_AT_ONCE);
                    let Ok((names, next)) = search.await else { break };
                    with_session(&reader.session, resumes, |session| session.on_search_result(names, next));
                }
                WatchStepOutcome::Busy => tokio::task::yield_now().await,
                WatchStepOutcome::Idle(None) => source.registration.changed().await,
                WatchStepOutcome::Idle(Some(until)) => {
                    let _ = tokio::time::timeout_at(until.into(), source.registration.changed()).await;
                }
            }
        }
        reader.node.supervisor().check_intact()?;
    };
    Ok((start, events.boxed()))
}

fn resume(node: &DataNode, interest: &FilteredWatchSpec, since: Position) -> Option<(SessionHandle, u64)> {
    let reader = SessionHandle::attach(node, since.run)?;
    let mut session = reader.session.lock();
    let resumes = session.resume(interest, since.count).then_some(session.resumes);
    drop(session);
    Some((reader, resumes?))
}

/// Returns `None` if another stream has resumed the watch.
fn with_session<R>(
    session: &Mutex<WatchSession>,
    resumes: u64,
    step: impl FnOnce(&mut WatchSession) -> R,
) -> Option<R> {
    let mut session = session.lock();
    (session.resumes == resumes).then(|| step(&mut session))
}

/// The CEL interpreter can take 50 ms for one document. It must not occupy a thread that also serves requests.
/// Costly watches have their own queue, so that they cannot delay cheap ones.
async fn advance(
    reader: &SessionHandle,
    source: &Arc<ChangeSource>,
    resumes: u64,
    filter: &Filter,
) -> Option<Result<WatchStepOutcome, WatchError>> {
    let session = reader.session.clone();
    let source = source.clone();
    let step = move |node: &DataNode| with_session(&session, resumes, |session| session.advance(node, &source));
    if filter.is_native() {
        return step(&reader.node);
    }
    let is_costly = reader.session.lock().is_costly();
    run_on_watch_thread(&reader.node, is_costly, move |node, _| Ok(step(node))).await.ok()?
}

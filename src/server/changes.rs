//! Translates the node's watches into the events of the API.
//!
//! Server-sent events (`resources/watch.rs`) and the WebSocket (`socket/`) both take their events from here. They differ
//! only in how they frame an event, and in what they do if the client is slow or nothing happens.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{Coverage, Document, DocumentDeleted, DocumentLeft, DocumentPut, SubscriptionEvent, Time};
use folkmoot_core::document::Address;
use folkmoot_core::document::address::{COLLECTION_BYTES_MAX, ID_BYTES_MAX, collection_of};
use folkmoot_core::query::Filter;
use folkmoot_node::data::filtered::{FilteredWatchSpec, watch_filtered};
use folkmoot_node::data::find::{FindError, check_filter};
use folkmoot_node::data::past::{PastChange, PastError, replay_where};
use folkmoot_node::data::shared_reads::SharedDocument;
use folkmoot_node::data::watch::{WatchExtras, WatchItem, watch_names_where};
use folkmoot_node::{FilterEvent, Moment, Node, Position, WatchError};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use crate::http::caller::Caller;
use crate::http::condition::quoted;
use crate::http::problem::Problem;
use crate::http::wire;

/// The longest name, with a leading `=` or a final star.
pub(crate) const PREFIX_BYTES_MAX: usize = COLLECTION_BYTES_MAX + 2 + ID_BYTES_MAX;
/// If nothing changes for this long, a watch sends its position. That keeps proxies from closing the stream, and lets
/// the server detect dead clients. Changes of other documents would otherwise also make the client's position expire.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Events, each with its position. After an error, the stream has lost changes.
pub(crate) type Changes = BoxStream<'static, Result<(Position, PreparedEvent), WatchError>>;

/// An event whose document is already JSON text, which all subscribers share. Serialize `event` in your frame, and let
/// [`PreparedEvent::complete`] put the document in.
#[derive(Debug)]
pub(crate) struct PreparedEvent {
    /// Its document has only an id and an ETag.
    pub event: SubscriptionEvent,
    /// The document without its ETag.
    pub document: Option<Arc<String>>,
}

impl PreparedEvent {
    fn of_shared(
        kind: fn(DocumentPut) -> SubscriptionEvent,
        collection: &str,
        id: &str,
        shared: Arc<SharedDocument>,
        position: Position,
    ) -> Self {
        let empty = Document { id: id.to_owned(), etag: Some(quoted(shared.etag())), ..Document::default() };
        let put = DocumentPut {
            collection: collection.to_owned(),
            document: empty,
            at: None,
            position: position.to_string(),
        };
        let text = shared.into_text(|resolved| wire::text(&Document { etag: None, ..wire::document(id, resolved) }));
        Self { event: kind(put), document: Some(text) }
    }

    /// Fills in the empty document of a serialized event. No string can contain the texts that this looks for, because
    /// it would have their quotes escaped.
    pub fn complete(document: Option<&Arc<String>>, frame: String) -> String {
        let Some(document) = document else { return frame };
        let Some((before, after)) = frame.split_once(r#","fields":{},"siblings":{}"#) else { return frame };
        let Some(start) = document.find(r#","fields":"#) else { return frame };
        [before, &document[start..document.len() - 1], after].concat()
    }
}

impl From<SubscriptionEvent> for PreparedEvent {
    fn from(mut event: SubscriptionEvent) -> Self {
        let (SubscriptionEvent::Enter(put) | SubscriptionEvent::Update(put) | SubscriptionEvent::Put(put)) = &mut event
        else {
            return Self { event, document: None };
        };
        let empty = Document { id: put.document.id.clone(), etag: put.document.etag.take(), ..Document::default() };
        let text = wire::text(&std::mem::replace(&mut put.document, empty));
        Self { event, document: Some(Arc::new(text)) }
    }
}

/// Follows the changes under `prefix` after `start`, as far as the caller may see them.
pub(crate) fn live(
    node: &Node,
    caller: &Caller,
    prefix: &str,
    extras: WatchExtras,
    start: Position,
) -> Result<Changes, WatchError> {
    let reader = caller.clone();
    let items = watch_names_where(node.data(), move |name| reader.has_document(name), prefix, Some(start), extras)?;
    let caller = caller.clone();
    let events = items.filter_map(move |item| std::future::ready(live_event(&caller, item).map(Ok)));
    // The node ends such a watch only if it has fallen too far behind.
    let expired = futures::stream::iter([Err(WatchError::Expired { oldest: None })]);
    Ok(events.chain(expired).boxed())
}

fn live_event(caller: &Caller, item: WatchItem) -> Option<(Position, PreparedEvent)> {
    match item {
        WatchItem::Mark(position) => Some((position, SubscriptionEvent::synced(position.to_string()).into())),
        WatchItem::Change(position, address, Some(shared)) => {
            let put =
                PreparedEvent::of_shared(SubscriptionEvent::Put, address.collection(), address.id(), shared, position);
            Some((position, put))
        }
        WatchItem::Change(position, address, None) => Some((position, deleted(&address, None, position.to_string()))),
        WatchItem::Conflict(position, note, sources, ended) => {
            let event = if ended { SubscriptionEvent::ConflictEnded } else { SubscriptionEvent::Conflict };
            caller.may_see(&sources).then(|| (position, event(*note).into()))
        }
    }
}

/// Follows the documents that match a filter. Returns the position before the first event, and the events. They end
/// without an error if another connection resumes the watch.
pub(crate) fn filtered(
    node: &Node,
    interest: &FilteredWatchSpec,
    since: Option<Position>,
) -> Result<(Position, Changes), WatchError> {
    let (start, events) = watch_filtered(node.data(), interest, since)?;
    let collection = collection_of(&interest.prefix).to_owned();
    let events = events.map_ok(move |(position, event)| (position, filter_event(&collection, event, position)));
    Ok((start, events.boxed()))
}

fn filter_event(collection: &str, event: FilterEvent<Arc<SharedDocument>>, position: Position) -> PreparedEvent {
    match event {
        FilterEvent::Enter { id, document } => {
            PreparedEvent::of_shared(SubscriptionEvent::Enter, collection, &id, document, position)
        }
        FilterEvent::Update { id, document } => {
            PreparedEvent::of_shared(SubscriptionEvent::Update, collection, &id, document, position)
        }
        FilterEvent::Leave { id, deleted } => {
            let collection = collection.to_owned();
            let position = position.to_string();
            SubscriptionEvent::Leave(DocumentLeft { collection, id, deleted: Some(deleted), position }).into()
        }
        FilterEvent::Synced { documents } => {
            SubscriptionEvent::Synced { position: position.to_string(), documents: Some(documents as u64) }.into()
        }
    }
}

/// The past changes under `prefix` that the caller may see. [`past_event`] turns each into an event.
pub(crate) async fn replay(
    node: &Node,
    caller: Caller,
    prefix: &str,
    from: &Moment,
) -> Result<(BoxStream<'static, Result<PastChange, PastError>>, Coverage), PastError> {
    replay_where(node.data(), move |name| caller.has_document(name), prefix, from).await
}

/// The node has no position for a past change. Each protocol has its own way to resume a replay.
pub(crate) fn past_event(PastChange { at, address, document }: PastChange, position: String) -> PreparedEvent {
    let Some(resolved) = document else { return deleted(&address, Some(at), position) };
    let collection = address.collection().to_owned();
    let document = wire::past_document(address.id(), resolved);
    SubscriptionEvent::Put(DocumentPut { collection, document, at: Some(at), position }).into()
}

fn deleted(address: &Address, at: Option<Time>, position: String) -> PreparedEvent {
    let collection = address.collection().to_owned();
    SubscriptionEvent::Delete(DocumentDeleted { collection, id: address.id().to_owned(), at, position }).into()
}

/// The documents under `prefix` that match `filter`, and that the caller may read.
pub(crate) fn interest_of(caller: &Caller, prefix: &str, filter: &str) -> Result<FilteredWatchSpec, Problem> {
    let filter = Filter::parse(filter).map_err(|error| FindError::Query { part: "where", error })?;
    let caller = caller.clone();
    let reader = format!("{:?}", caller.token().map(|token| (&token.id, token.role, &token.collections)));
    Ok(FilteredWatchSpec {
        reader,
        may_read: Arc::new(move |name| caller.has_document(name)),
        ..FilteredWatchSpec::new(prefix, filter)?
    })
}

/// Refuses a filter that names an unknown field. The error lists the fields of the documents, so only a caller with
/// access to all of them gets this check.
pub(crate) async fn check_typos(node: &Node, caller: &Caller, interest: &FilteredWatchSpec) -> Result<(), Problem> {
    if caller.check_all(&interest.prefix).is_err() {
        return Ok(());
    }
    let (collection, prefix) = interest.prefix.split_once('/').unwrap_or_default();
    Ok(check_filter(node.data(), collection, prefix, interest.filter.text()).await?)
}

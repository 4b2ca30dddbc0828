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
use folkmoot_node::data::watch::{WatchExtras, WatchItem, watch_names_where};
use folkmoot_node::{Change, FilterEvent, Moment, Node, Position, WatchError, WatchEvent};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use crate::http::caller::Caller;
use crate::http::problem::Problem;
use crate::http::wire;

/// The longest name, with a leading `=` or a final star.
pub(crate) const PREFIX_BYTES_MAX: usize = COLLECTION_BYTES_MAX + 2 + ID_BYTES_MAX;
/// If nothing changes for this long, a watch sends its position. That keeps proxies from closing the stream, and lets
/// the server detect dead clients. Changes of other documents would otherwise also make the client's position expire.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Events, each with its position. After an error, the stream has lost changes.
pub(crate) type Changes = BoxStream<'static, Result<(Position, SubscriptionEvent), WatchError>>;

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

fn live_event(caller: &Caller, item: WatchItem) -> Option<(Position, SubscriptionEvent)> {
    match item {
        WatchItem::Mark(position) => Some((position, SubscriptionEvent::synced(position.to_string()))),
        WatchItem::Event(WatchEvent::Change(Change { position, address, document, .. })) => {
            let document = document.map(|resolved| wire::document(address.id(), resolved));
            Some((position, put_or_delete(&address, document, None, position.to_string())))
        }
        WatchItem::Event(WatchEvent::Conflict { position, note, sources, ended }) => {
            let event = if ended { SubscriptionEvent::ConflictEnded(note) } else { SubscriptionEvent::Conflict(note) };
            caller.may_see(&sources).then_some((position, event))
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

fn filter_event(collection: &str, event: FilterEvent, position: Position) -> SubscriptionEvent {
    let collection = collection.to_owned();
    let position = position.to_string();
    match event.map(wire::document) {
        FilterEvent::Enter { document, .. } => {
            SubscriptionEvent::Enter(DocumentPut { collection, document, at: None, position })
        }
        FilterEvent::Update { document, .. } => {
            SubscriptionEvent::Update(DocumentPut { collection, document, at: None, position })
        }
        FilterEvent::Leave { id, deleted } => {
            SubscriptionEvent::Leave(DocumentLeft { collection, id, deleted: Some(deleted), position })
        }
        FilterEvent::Synced { documents } => SubscriptionEvent::Synced { position, documents: Some(documents as u64) },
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
pub(crate) fn past_event(PastChange { at, address, document }: PastChange, position: String) -> SubscriptionEvent {
    let document = document.map(|resolved| wire::past_document(address.id(), resolved));
    put_or_delete(&address, document, Some(at), position)
}

fn put_or_delete(
    address: &Address,
    document: Option<Document>,
    at: Option<Time>,
    position: String,
) -> SubscriptionEvent {
    let collection = address.collection().to_owned();
    match document {
        Some(document) => SubscriptionEvent::Put(DocumentPut { collection, document, at, position }),
        None => SubscriptionEvent::Delete(DocumentDeleted { collection, id: address.id().to_owned(), at, position }),
    }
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

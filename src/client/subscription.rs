//! The subscriptions of a session. Each has its own WebSocket, so a slow reader never delays another subscription.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{Document, DocumentPut, Event, Subscribe, Synced};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use serde_json::Value;

use super::connection::CONNECT_TIMEOUT;
use super::nodes::Nodes;
use super::reader::{Break, Reader};
use super::resync::Held;
use super::retry::{Retry, locked};
use super::{Error, SessionError};

/// A change of the documents of a subscription.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// The document is new to the subscription.
    Enter(Document),
    /// The document has changed, and still matches the filter.
    Update(Document),
    /// The document was deleted, or no longer matches the filter.
    Leave {
        /// The id of the document, without its collection.
        id: String,
    },
    /// You now have all documents. They show one state of a node. This event comes again if a node could not resume the
    /// subscription, and with marks after each group of changes.
    Synced,
}

/// A stream that continues after a broken connection. It ends after an error, and when its session is closed.
pub type Subscription<T> = BoxStream<'static, Result<T, SessionError>>;

/// After a gap, the node sends all documents again. Only the differences reach the caller.
pub(super) fn changes(mut events: Subscription<Value>) -> Subscription<Change> {
    let whole = |put: DocumentPut| Document { collection: Some(put.collection), ..put.document };
    Box::pin(async_stream::try_stream! {
        let mut held = Held::default();
        while let Some(frame) = events.next().await {
            for event in translate(&mut held, frame?)? {
                yield match event {
                    Event::Enter(put) => Change::Enter(whole(put)),
                    Event::Update(put) => Change::Update(whole(put)),
                    Event::Leave(left) => Change::Leave { id: left.id },
                    _ => Change::Synced,
                };
            }
        }
    })
}

fn translate(held: &mut Held, frame: Value) -> Result<Vec<Event>, SessionError> {
    Ok(match frame["event"].as_str() {
        Some("enter" | "update" | "leave") => held.translate(serde_json::from_value(frame).map_err(malformed)?),
        Some("synced") => held.translate(Event::Synced(Synced { documents: None, position: String::new() })),
        Some("gap") => {
            held.restart();
            Vec::new()
        }
        _ => Vec::new(),
    })
}

pub(super) fn events(nodes: Arc<Nodes>, subscribe: Subscribe) -> Subscription<Value> {
    locked(&nodes.session_clock).advance(None, subscribe.clock.as_deref());
    let mut reader = Reader {
        client: nodes.client.at(nodes.client.node()),
        subscribe,
        seen: Some(nodes.session_clock.clone()),
        handshake_max: CONNECT_TIMEOUT,
        silence_max: nodes.options.timeout,
        socket: None,
    };
    let session = nodes.clone();
    let events = async_stream::try_stream! {
        let mut retry = nodes.retry();
        loop {
            let frame = reader.next(|reader, failure| pause_after(&nodes, &mut retry, reader, failure)).await?;
            reader.subscribe.since = frame["position"].as_str().map(str::to_owned);
            yield frame;
        }
    };
    events.take_until(async move { session.closed().await }).boxed()
}

/// A subscription waits through an outage, as the writes of its session do.
fn pause_after(
    nodes: &Nodes,
    retry: &mut Retry,
    reader: &mut Reader,
    failure: Break,
) -> Result<Duration, SessionError> {
    let error = match failure.error {
        // A subscription changes nothing, so its outcome is never unknown.
        Error::NoAnswer { cause, .. } => SessionError::Unavailable(cause),
        error @ Error::Answer { .. } => SessionError::Invalid(error.to_string()),
        error => error.into(),
    };
    if failure.was_open {
        retry.on_caught_up();
        // Only the same node can resume without sending all documents again.
        if matches!(error, SessionError::Unavailable(_)) {
            *retry = nodes.retry();
            return Ok(retry.pause(&error));
        }
    }
    reader.leave(failure.node);
    retry.after(error, &nodes.session_clock)
}

fn malformed(error: serde_json::Error) -> SessionError {
    SessionError::Invalid(format!("cannot understand a frame of the node: {error}"))
}

//! The subscriptions of a session. Each has its own WebSocket, so a slow reader never delays another subscription.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{ClientFrame, Document, DocumentPut, Event, Subscribe, Synced};
use futures::stream::BoxStream;
use futures::{SinkExt, StreamExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::connection::CONNECT_TIMEOUT;
use super::nodes::Nodes;
use super::resync::Held;
use super::retry::{Retry, Seen};
use super::{Client, Error, Problem, SessionError};

/// A change of the documents of a subscription.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    Enter(Document),
    Update(Document),
    /// The document was deleted, or no longer matches the filter.
    Leave {
        id: String,
    },
    /// You now have all documents. This event comes again if a node could not resume the subscription.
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
        Some("synced") => held.translate(Event::Synced(Synced { documents: 0, position: String::new() })),
        Some("gap") => {
            held.restart();
            Vec::new()
        }
        _ => Vec::new(),
    })
}

pub(super) fn events(nodes: Arc<Nodes>, subscribe: Subscribe) -> Subscription<Value> {
    let (node, retry, seen) = (nodes.current(), nodes.retry(), Mutex::<Seen>::default());
    seen.lock().succeeded(subscribe.clock.clone().or_else(|| nodes.clock()));
    let subscribe = Subscribe { sub: "s".to_owned(), ..subscribe };
    let mut reader = Reader { nodes: nodes.clone(), subscribe, node, retry, seen, socket: None, is_subscribed: false };
    let events = async_stream::try_stream! {
        loop {
            yield reader.next().await?;
        }
    };
    events.take_until(async move { nodes.closed().await }).boxed()
}

struct Reader {
    nodes: Arc<Nodes>,
    subscribe: Subscribe,
    node: usize,
    retry: Retry,
    seen: Mutex<Seen>,
    socket: Option<Socket>,
    is_subscribed: bool,
}

impl Reader {
    async fn next(&mut self) -> Result<Value, SessionError> {
        loop {
            let error = match self.next_of_connection().await {
                Ok(event) => return Ok(event),
                Err(error) => error,
            };
            self.socket = None;
            if std::mem::take(&mut self.is_subscribed) && matches!(error, SessionError::Unavailable(_)) {
                // Only the same node can resume without sending all documents again.
                self.retry = self.nodes.retry();
                self.retry.pause(&error).await;
            } else {
                self.node = (self.node + 1) % self.nodes.clients.len();
                self.retry.after(error, &self.seen).await?;
            }
        }
    }

    async fn next_of_connection(&mut self) -> Result<Value, SessionError> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => {
                let subscribe = Subscribe { clock: self.seen.get_mut().clock.clone(), ..self.subscribe.clone() };
                none.insert(Socket::open(&self.nodes.clients[self.node], subscribe).await?)
            }
        };
        loop {
            let frame = socket.next(self.nodes.options.timeout).await?;
            match frame["type"].as_str() {
                Some("subscribed") => {
                    self.is_subscribed = true;
                    self.seen.get_mut().succeeded(None);
                }
                Some("error") => {
                    let problem: Problem = serde_json::from_value(frame["problem"].clone()).map_err(malformed)?;
                    return Err(Error::Refused(problem).into());
                }
                Some("event") => {
                    self.subscribe.since = frame["position"].as_str().map(str::to_owned);
                    self.seen.get_mut().succeeded(frame["clock"].as_str().map(str::to_owned));
                    socket.unacknowledged = frame["seq"].as_u64();
                    return Ok(frame);
                }
                _ => {}
            }
        }
    }
}

struct Socket {
    stream: WebSocketStream<reqwest::Upgraded>,
    /// An event is acknowledged when the caller asks for the next one.
    unacknowledged: Option<u64>,
}

impl Socket {
    async fn open(client: &Client, subscribe: Subscribe) -> Result<Self, SessionError> {
        let upgraded = timeout(CONNECT_TIMEOUT, client.upgrade("/v1/ws")).await.map_err(broken)??;
        let stream = WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await;
        let mut socket = Self { stream, unacknowledged: None };
        socket.send(ClientFrame::Subscribe(subscribe)).await?;
        Ok(socket)
    }

    async fn send(&mut self, frame: ClientFrame) -> Result<(), SessionError> {
        self.stream.send(Message::text(json!(frame).to_string())).await.map_err(broken)
    }

    /// Fails if the node is silent for `silence_max`, although it got a ping.
    async fn next(&mut self, silence_max: Duration) -> Result<Value, SessionError> {
        if let Some(seq) = self.unacknowledged.take() {
            self.send(ClientFrame::Ack { seq }).await?;
        }
        let mut has_pinged = false;
        loop {
            match timeout(silence_max / 2, self.stream.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return serde_json::from_str(&text).map_err(malformed),
                Ok(Some(Ok(Message::Close(_))) | None) => return Err(broken("the node closed it")),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(error))) => return Err(broken(error)),
                Err(_) if has_pinged => return Err(broken("the node does not answer")),
                Err(_) => {
                    has_pinged = true;
                    self.send(ClientFrame::Ping).await?;
                }
            }
        }
    }
}

fn broken(cause: impl std::fmt::Display) -> SessionError {
    SessionError::Unavailable(format!("the WebSocket failed: {cause}"))
}

fn malformed(error: serde_json::Error) -> SessionError {
    SessionError::Invalid(format!("cannot understand a frame of the node: {error}"))
}

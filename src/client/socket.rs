//! A WebSocket with one subscription. A [reader](super::reader) replaces it when it breaks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{ClientFrame, Delta, EVENT_BYTES_MAX, Subscribe};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::connection::gunzip;
use super::{Client, Error, Problem};

/// The pause after the rate limit of the token has refused the subscription.
const RATE_PAUSE: Duration = Duration::from_secs(1);

type Connection = WebSocketStream<reqwest::Upgraded>;
type Sink = Arc<Mutex<SplitSink<Connection, Message>>>;

#[derive(Debug)]
pub(super) struct Socket {
    /// It is pinned to the node of the socket.
    pub client: Client,
    stream: SplitStream<Connection>,
    sink: Sink,
    /// Ends with the socket.
    heartbeat: JoinSet<()>,
    /// The connection counts as broken if the node is silent for this long, although it got a ping.
    silence_max: Duration,
    /// An event is acknowledged when the caller asks for the next one.
    unacknowledged: Option<u64>,
    /// The JSON texts that the next deltas refer to. The node limits their size.
    texts: HashMap<String, String>,
}

impl Socket {
    /// Connects, and waits until the node has accepted the subscription.
    pub(super) async fn open(
        client: &Client,
        subscribe: Subscribe,
        handshake_max: Duration,
        silence_max: Duration,
    ) -> Result<Self, Error> {
        let (node, upgraded) =
            timeout(handshake_max, client.upgrade("/v1/ws")).await.map_err(|late| broken(client, late))??;
        let (sink, stream) = WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await.split();
        let sink = Arc::new(Mutex::new(sink));
        let heartbeat = JoinSet::new();
        let client = client.at(node);
        let texts = HashMap::new();
        let mut socket = Self { client, stream, sink, heartbeat, silence_max, unacknowledged: None, texts };
        let subscribe = Subscribe { sub: "s".to_owned(), deltas: true, gzip: true, ..subscribe };
        let subscribe = ClientFrame::Subscribe(Box::new(subscribe));
        let mut rate_wait = socket.client.rate_wait;
        loop {
            socket.send(&subscribe).await?;
            match socket.next_of_type("subscribed").await {
                Err(error) if error.status() == Some(429) && rate_wait >= RATE_PAUSE => rate_wait -= RATE_PAUSE,
                answer => return answer.map(|_| socket),
            }
            tokio::time::sleep(RATE_PAUSE).await;
        }
    }

    /// Waits for the frame of the next event. If you drop the future, no event is lost.
    pub(super) async fn next(&mut self) -> Result<Value, Error> {
        if let Some(seq) = self.unacknowledged {
            self.send(&ClientFrame::Ack { seq }).await?;
            self.unacknowledged = None;
        }
        let frame = self.next_of_type("event").await?;
        self.unacknowledged = frame["seq"].as_u64();
        self.rebuild(frame).ok_or_else(|| self.client.malformed("a delta does not fit its document"))
    }

    /// Replaces the delta of an event with the whole document.
    fn rebuild(&mut self, mut frame: Value) -> Option<Value> {
        let Some(delta) = frame.as_object_mut()?.remove("delta") else { return Some(frame) };
        let delta = Delta::deserialize(delta).ok()?;
        if !delta.parts.is_empty() {
            let name = format!("{}/{}", frame["collection"].as_str()?, frame["id"].as_str()?);
            let text = self.texts.entry(name).or_default();
            *text = delta.apply(text)?;
            frame.as_object_mut()?.extend(serde_json::from_str::<Map<String, Value>>(text).ok()?);
        }
        for name in &delta.forget {
            self.texts.remove(name);
        }
        Some(frame)
    }

    async fn next_of_type(&mut self, wanted: &str) -> Result<Value, Error> {
        loop {
            let frame = self.receive().await?;
            if frame["type"] == wanted {
                return Ok(frame);
            }
            if let Some(timeout_ms) = frame["timeout_ms"].as_u64().filter(|_| self.heartbeat.is_empty()) {
                self.heartbeat.spawn(send_heartbeats(self.sink.clone(), Duration::from_millis(timeout_ms / 4)));
            }
            if frame["type"] == "error" {
                let problem = Problem::deserialize(&frame["problem"]);
                return Err(problem.map_or_else(|error| self.client.malformed(error), Error::Refused));
            }
        }
    }

    async fn receive(&mut self) -> Result<Value, Error> {
        let mut has_pinged = false;
        loop {
            match timeout(self.silence_max / 2, self.stream.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => {
                    return serde_json::from_str(&text).map_err(|error| self.client.malformed(error));
                }
                Ok(Some(Ok(Message::Binary(packed)))) => {
                    let text = gunzip(self.client.api(), &packed, EVENT_BYTES_MAX)?;
                    return serde_json::from_slice(&text).map_err(|error| self.client.malformed(error));
                }
                Ok(Some(Ok(Message::Close(_))) | None) => return Err(broken(&self.client, "the node closed it")),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(error))) => return Err(broken(&self.client, error)),
                Err(_) if has_pinged => return Err(broken(&self.client, "the node does not answer")),
                Err(_) => {
                    has_pinged = true;
                    self.send(&ClientFrame::Ping).await?;
                }
            }
        }
    }

    async fn send(&mut self, frame: &ClientFrame) -> Result<(), Error> {
        let message = Message::text(json!(frame).to_string());
        self.sink.lock().await.send(message).await.map_err(|error| broken(&self.client, error))
    }
}

/// Keeps the connection open while the caller works on an event, and so answers no ping. The node does not reply to a
/// pong (RFC 6455, section 5.5.3).
async fn send_heartbeats(sink: Sink, pause: Duration) {
    loop {
        tokio::time::sleep(pause).await;
        if sink.lock().await.send(Message::Pong(Default::default())).await.is_err() {
            return;
        }
    }
}

fn broken(client: &Client, cause: impl std::fmt::Display) -> Error {
    Error::NoAnswer { api: client.api().to_owned(), cause: format!("the WebSocket failed: {cause}"), is_write: false }
}

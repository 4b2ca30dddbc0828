//! A WebSocket with one subscription. Watches and the subscriptions of a session both use it.

use std::time::Duration;

use folkmoot_contract::{ClientFrame, Subscribe};
use futures::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::{Client, Error, Problem};

/// The pause after the rate limit of the token has refused the subscription.
const RATE_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Socket {
    client: Client,
    stream: WebSocketStream<reqwest::Upgraded>,
    /// The connection counts as broken if the node is silent for this long, although it got a ping.
    silence_max: Duration,
    /// An event is acknowledged when the caller asks for the next one.
    unacknowledged: Option<u64>,
}

impl Socket {
    /// Connects, and waits until the node has accepted the subscription.
    pub(super) async fn open(
        client: &Client,
        subscribe: Subscribe,
        handshake_max: Duration,
        silence_max: Duration,
    ) -> Result<Self, Error> {
        let upgraded =
            timeout(handshake_max, client.upgrade("/v1/ws")).await.map_err(|late| broken(client, late))??;
        let stream = WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await;
        let mut socket = Self { client: client.clone(), stream, silence_max, unacknowledged: None };
        let subscribe = ClientFrame::Subscribe(Box::new(Subscribe { sub: "s".to_owned(), ..subscribe }));
        let mut rate_wait = client.rate_wait;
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
        Ok(frame)
    }

    async fn next_of_type(&mut self, wanted: &str) -> Result<Value, Error> {
        loop {
            let frame = self.receive().await?;
            if frame["type"] == wanted {
                return Ok(frame);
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
        self.stream.send(Message::text(json!(frame).to_string())).await.map_err(|error| broken(&self.client, error))
    }
}

fn broken(client: &Client, cause: impl std::fmt::Display) -> Error {
    Error::NoAnswer { api: client.api().to_owned(), cause: format!("the WebSocket failed: {cause}"), is_write: false }
}

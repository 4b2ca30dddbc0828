//! A WebSocket client that sends and reads single frames.

use futures::{SinkExt, StreamExt};
use reqwest::{Response, Upgraded};
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::harness::{Http, LIMIT};

pub const HANDSHAKE: [(&str, &str); 4] = [
    ("connection", "Upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
];

pub struct Peer {
    pub socket: WebSocketStream<Upgraded>,
    /// The number and the position of the last event.
    pub seq: u64,
    pub position: String,
}

impl Peer {
    pub async fn open(http: &Http) -> Self {
        Self::with(http, "", &[]).await
    }

    pub async fn with(http: &Http, query: &str, headers: &[(&str, &str)]) -> Self {
        Self::of(http.open(&format!("/v1/ws{query}"), &[&HANDSHAKE, headers].concat()).await).await
    }

    pub async fn of(response: Response) -> Self {
        assert_eq!(response.status(), 101);
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        let socket = WebSocketStream::from_raw_socket(response.upgrade().await.unwrap(), Role::Client, None).await;
        let mut peer = Self { socket, seq: 0, position: String::new() };
        assert_eq!(peer.frame().await["type"], "hello");
        peer
    }

    pub async fn send(&mut self, frame: Value) {
        self.socket.send(Message::text(frame.to_string())).await.unwrap();
    }

    /// Returns the next frame, or `{"closed": CODE}`. Checks the sequence numbers.
    pub async fn frame(&mut self) -> Value {
        let frame: Value = loop {
            match tokio::time::timeout(LIMIT, self.socket.next()).await.expect("a frame in time").unwrap().unwrap() {
                Message::Text(text) => break serde_json::from_str(&text).unwrap(),
                Message::Close(frame) => return json!({ "closed": frame.map(|frame| u16::from(frame.code)) }),
                _ => {}
            }
        };
        if frame["type"] == "event" {
            self.seq += 1;
            self.position = frame["position"].as_str().unwrap().to_owned();
            assert_eq!(frame["seq"], self.seq);
        }
        frame
    }

    /// Returns the answer. `sub` is `s`, unless the request has it.
    pub async fn try_subscribe(&mut self, mut request: Value) -> Value {
        request["type"] = json!("subscribe");
        request.as_object_mut().unwrap().entry("sub").or_insert(json!("s"));
        self.send(request).await;
        self.frame().await
    }

    pub async fn subscribe(&mut self, request: Value) {
        let answer = self.try_subscribe(request).await;
        assert_eq!(answer["type"], "subscribed", "{answer}");
    }

    pub async fn ack(&mut self) {
        self.send(json!({ "type": "ack", "seq": self.seq })).await;
    }

    /// Returns the next event, and acknowledges it.
    pub async fn event(&mut self) -> Value {
        let event = self.frame().await;
        assert_eq!(event["type"], "event", "{event}");
        self.ack().await;
        event
    }

    /// Checks the next events, such as `enter a` or `synced`. Returns the last one.
    pub async fn expect(&mut self, lines: &[&str]) -> Value {
        let mut event = Value::Null;
        for line in lines {
            event = self.event().await;
            let subject = event["document"].as_str().or(event["id"].as_str()).unwrap_or("");
            assert_eq!(format!("{} {subject}", event["event"].as_str().unwrap()).trim(), *line);
        }
        event
    }

    /// Checks that the node has sent nothing else so far.
    pub async fn expect_nothing(&mut self) {
        self.send(json!({ "type": "ping" })).await;
        assert_eq!(self.frame().await, json!({ "type": "pong" }));
    }
}

pub fn docs(prefix: &str) -> Value {
    json!({ "kind": "docs", "prefix": prefix })
}

pub fn since(request: &Value, position: &str) -> Value {
    let mut request = request.clone();
    request["since"] = json!(position);
    request
}

/// Writes the documents `0000`, `0001` and so on in one batch.
pub async fn fill(http: &Http, collection: &str, count: usize, fields: Value) {
    let put = |n| json!({ "op": "put", "collection": collection, "id": format!("{n:04}"), "fields": fields });
    http.post("/v1/batch?durability=memory", json!({ "writes": (0..count).map(put).collect::<Vec<_>>() })).await.ok();
}

pub async fn summary_shows(http: &Http, good: impl Fn(&Value) -> bool) {
    http.shows("/v1/ws/connections", good).await;
}

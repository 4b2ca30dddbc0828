//! Measures the bytes that a partial update saves: for a subscriber, and in the gossip between nodes.

use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_lab::driver::Driver;
use folkmoot_terminal::exit::Error;
use futures::{SinkExt, StreamExt};
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::cluster::{TIMEOUT, machine, send};
use super::command::HeadlineSizes;

/// A large document also has a text of this length, such as the XML of a libvirt domain or a file for cloud-init.
pub const TEXT_BYTES: usize = 4 << 10;

/// In percent of the bytes that the same updates take for a subscriber without deltas. Each document has a text of
/// `text_bytes` beside its 20 fields, unless that is zero.
pub async fn saved_for_subscriber(cluster: &Driver, sizes: HeadlineSizes, text_bytes: usize) -> Result<f64, Error> {
    let collection = format!("subscribed{text_bytes}");
    let mut documents = Vec::from_iter((0..sizes.samples).map(|n| machine(&collection, n)));
    for (_, write) in &mut documents {
        if let Write::Put(fields) = write
            && text_bytes > 0
        {
            fields.insert("user_data".to_owned(), json!(Alphanumeric.sample_string(&mut rand::rng(), text_bytes)));
        }
    }
    let client = cluster.node(0)?.client;
    send(&client, &documents).await?;
    cluster.wait_equal(TIMEOUT).await?;

    let api = cluster.node(1)?.ready.api;
    let mut whole = Subscriber::open(&api, &collection, false).await?;
    let mut partial = Subscriber::open(&api, &collection, true).await?;
    let mut whole_bytes = 0;
    let mut partial_bytes = 0;
    for (address, _) in &documents {
        send(&client, &[stop(address)]).await?;
        whole_bytes += whole.wait_for("update").await?;
        partial_bytes += partial.wait_for("update").await?;
    }
    Ok(100.0 * (1.0 - partial_bytes as f64 / whole_bytes as f64))
}

/// In percent of the bytes that all nodes send to each other for a new document.
pub async fn saved_in_gossip(cluster: &Driver, sizes: HeadlineSizes) -> Result<f64, Error> {
    let whole = Vec::from_iter((0..sizes.samples).map(|n| machine("patched", n)));
    let patches = Vec::from_iter(whole.iter().map(|(address, _)| stop(address)));
    let client = cluster.node(0)?.client;
    let mut bytes = Vec::new();
    for writes in [whole, patches] {
        let before = cluster.bytes_sent(0).await?.unwrap_or(0);
        for write in writes.chunks(1) {
            send(&client, write).await?;
        }
        cluster.wait_equal(TIMEOUT).await?;
        let sent = cluster.bytes_sent(before).await?;
        bytes.push(sent.ok_or_else(|| Error::Failed("a node does not count the bytes that it sends".to_owned()))?);
    }
    Ok(100.0 * (1.0 - bytes[1] as f64 / bytes[0] as f64))
}

/// The partial update: it changes one field.
fn stop(address: &Address) -> (Address, Write) {
    (address.clone(), Write::Edits(vec![Edit::Set { field: "power_state".to_owned(), value: json!("stopped") }]))
}

/// A plain WebSocket, because the client turns each delta into a whole document before its caller sees it.
struct Subscriber(WebSocketStream<TcpStream>);

impl Subscriber {
    /// Returns when the subscriber has all documents of the collection.
    async fn open(api: &str, collection: &str, deltas: bool) -> Result<Self, Error> {
        let address = api.trim_start_matches("http://");
        let stream = TcpStream::connect(address).await.map_err(failed)?;
        let (socket, _) = client_async(format!("ws://{address}/v1/ws"), stream).await.map_err(failed)?;
        let mut subscriber = Self(socket);
        let prefix = format!("{collection}/");
        let subscribe = json!({ "type": "subscribe", "sub": "s", "kind": "docs", "prefix": prefix, "deltas": deltas });
        subscriber.send(&subscribe).await?;
        subscriber.wait_for("synced").await?;
        Ok(subscriber)
    }

    /// Returns the bytes of the next event of this kind, with its clock and its position.
    async fn wait_for(&mut self, event: &str) -> Result<usize, Error> {
        loop {
            let message = timeout(TIMEOUT, self.0.next()).await.map_err(failed)?;
            let message = message.ok_or_else(|| failed("the node has closed the connection"))?.map_err(failed)?;
            let Message::Text(text) = message else { continue };
            let frame: Value = serde_json::from_str(&text).map_err(failed)?;
            if frame["type"] == "error" {
                return Err(failed(&frame["problem"]));
            }
            if frame["type"] == "event" {
                self.send(&json!({ "type": "ack", "seq": frame["seq"] })).await?;
            }
            if frame["event"] == event {
                return Ok(text.len());
            }
        }
    }

    async fn send(&mut self, frame: &Value) -> Result<(), Error> {
        self.0.send(Message::text(frame.to_string())).await.map_err(failed)
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the subscription failed: {error}"))
}

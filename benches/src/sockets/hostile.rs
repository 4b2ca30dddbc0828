//! Clients that misbehave. Each runs until it is cancelled.

use folkmoot_client::Client;
use folkmoot_contract::{ClientFrame, WRITES_MAX};
use folkmoot_lab::documents;
use futures::{SinkExt, StreamExt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_tungstenite::tungstenite::{self, Message};

use super::peer::Peer;
use super::{Measured, audience};

/// A collection of a few large documents, and one of many small ones.
const LARGE: &str = "large";
const MANY: &str = "many";

#[derive(Debug, Clone, Copy)]
pub enum Hostile {
    /// Subscribes to large documents and to the measured changes, and never reads.
    SlowReader,
    /// Subscribes, unsubscribes and pings as fast as the node reads.
    Flood,
    /// Reads the state of a huge collection, again and again.
    HugeSubscription,
    /// Tries to connect from a foreign web page, again and again.
    ForeignOrigin,
}

impl Hostile {
    /// Each kind, with its name and the number of its clients.
    pub const ALL: [(Self, &str, usize); 4] = [
        (Self::SlowReader, "slow readers", 200),
        (Self::Flood, "floods", 8),
        (Self::HugeSubscription, "huge subscriptions", 2),
        (Self::ForeignOrigin, "foreign origins", 2),
    ];

    /// Returns when all clients are at work. A client ends only after an error.
    pub async fn start(self, api: &str, count: usize) -> JoinSet<Measured<()>> {
        let (mut clients, (started, mut all_started)) = (JoinSet::new(), mpsc::channel(1));
        for _ in 0..count {
            clients.spawn(self.run(api.to_owned(), started.clone()));
        }
        drop(started);
        all_started.recv().await;
        clients
    }

    /// Drops `started` when the client is at work.
    async fn run(self, api: String, started: mpsc::Sender<()>) -> Measured<()> {
        let mut peer = Peer::connect(&api, None).await?;
        if let Self::SlowReader = self {
            peer.subscribe(LARGE).await?;
            peer.subscribe(audience::COLLECTION).await?;
        }
        drop(started);
        loop {
            match self {
                Self::SlowReader => std::future::pending().await,
                Self::Flood => return flood(peer).await,
                Self::HugeSubscription => drop(Peer::synced(&api, MANY).await?),
                Self::ForeignOrigin => match Peer::connect(&api, Some("https://evil.example")).await {
                    Err(error) if matches!(error.downcast_ref(), Some(tungstenite::Error::Http(_))) => {}
                    Err(error) => return Err(error),
                    Ok(_) => return Err("the node accepted a foreign origin".into()),
                },
            }
        }
    }
}

async fn flood(peer: Peer) -> Measured<()> {
    let subscribe = json!({ "type": "subscribe", "sub": "s", "kind": "docs", "prefix": audience::COLLECTION });
    let frames = [subscribe, json!(ClientFrame::Unsubscribe { sub: "s".to_owned() }), json!(ClientFrame::Ping)];
    let mut frames = futures::stream::iter(frames.map(|frame| Message::text(frame.to_string()))).cycle().map(Ok);
    let (mut sink, answers) = peer.0.split();
    tokio::select! {
        sent = sink.send_all(&mut frames) => sent?,
        _ = answers.count() => {}
    }
    Err("the node closed the connection of a flood".into())
}

/// Writes the documents that the hostile clients subscribe to.
pub async fn load(client: &Client, count: usize) -> Measured<()> {
    let large = (0..4).map(|n| documents::put(&format!("{LARGE}/{n}"), json!({ "text": "x".repeat(100_000) })));
    let many = (0..count).map(|n| documents::put(&format!("{MANY}/{n}"), json!({ "n": n, "text": "x".repeat(80) })));
    for writes in large.chain(many).collect::<Vec<_>>().chunks(WRITES_MAX) {
        documents::send(client, writes, "local").await?;
    }
    Ok(())
}

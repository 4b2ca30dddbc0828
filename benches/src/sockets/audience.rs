//! The subscribers whose delay is measured.

use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_contract::SubscriptionEvent;
use folkmoot_lab::documents;
use futures::future::try_join_all;
use serde_json::json;

use super::Measured;
use super::peer::Peer;

pub const COLLECTION: &str = "news";
/// The pause between two changes, so that a run also covers the periodic work of the nodes.
const PAUSE: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_secs(30);

pub struct Audience {
    writer: Client,
    peers: Vec<Peer>,
    changes: u64,
}

impl Audience {
    /// Spreads the subscribers over all nodes. The first node gets the writes.
    pub async fn gather(nodes: &[Client], count: usize) -> Measured<Self> {
        let peers = nodes.iter().cycle().take(count).map(|node| Peer::synced(node.api(), COLLECTION));
        Ok(Self { writer: nodes[0].clone(), peers: try_join_all(peers).await?, changes: 0 })
    }

    /// For each change and each subscriber, the time from the start of the write request until the event has arrived.
    pub async fn delays(&mut self, changes: u64) -> Measured<Vec<Duration>> {
        let mut delays = Vec::new();
        for _ in 0..changes {
            tokio::time::sleep(PAUSE).await;
            delays.extend(tokio::time::timeout(DELAY_MAX, self.change()).await??);
        }
        Ok(delays)
    }

    async fn change(&mut self) -> Measured<Vec<Duration>> {
        self.changes += 1;
        let (number, start) = (self.changes, Instant::now());
        let writes = [documents::put(&format!("{COLLECTION}/latest"), json!({ "n": number, "text": "x".repeat(80) }))];
        let arrivals = try_join_all(self.peers.iter_mut().map(|peer| arrival(peer, number, start)));
        let write = async { Measured::Ok(documents::send(&self.writer, &writes, "memory").await?) };
        Ok(tokio::try_join!(write, arrivals)?.1)
    }
}

async fn arrival(peer: &mut Peer, number: u64, start: Instant) -> Measured<Duration> {
    match peer.event().await? {
        SubscriptionEvent::Enter(put) | SubscriptionEvent::Update(put)
            if put.document.fields.get("n") == Some(&json!(number)) =>
        {
            Ok(start.elapsed())
        }
        other => Err(format!("a subscriber expected change {number}, and got {other:?}").into()),
    }
}

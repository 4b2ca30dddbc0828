//! Follows the documents with one watch on each node. In the end, each watch must show the documents of its node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use folkmoot_client::{Client, WatchOptions};
use folkmoot_contract::Event;
use folkmoot_lab::documents;
use folkmoot_lab::processes::until;
use futures::future::select_all;
use parking_lot::Mutex;
use serde_json::Value;

use crate::load::ledger::{COLLECTION, COUNTER};
use crate::load::nodes::NODES;
use crate::load::report::Criterion;

/// The pause before a new watch, after a watch has given up on a node that is down.
const REOPEN_PAUSE: Duration = Duration::from_millis(500);
/// A watch pauses for up to 8 s before it connects again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub struct Watches([Mutex<View>; NODES]);

#[derive(Debug, Default)]
struct View {
    documents: BTreeMap<String, Value>,
    events: u64,
}

impl Watches {
    pub async fn run(&self, clients: &[Client]) -> Infallible {
        select_all(clients.iter().zip(&self.0).map(|(client, view)| Box::pin(follow(client, view)))).await.0
    }

    /// Call this after the last write, while the watches still run.
    pub async fn evaluate(&self, clients: &[Client]) -> Criterion {
        let mut wrong = Vec::new();
        for (client, view) in clients.iter().zip(&self.0) {
            let equal = async {
                let stored = documents::read(client, COLLECTION).await?;
                let what = format!("the watch of {} shows the documents", client.api());
                until(&what, CATCH_UP_TIMEOUT, async || Ok((view.lock().documents == stored).then_some(()))).await
            };
            wrong.extend(equal.await.err().map(|error| error.to_string()));
        }
        let events = self.0.iter().map(|view| view.lock().events).sum();
        Criterion::without("each watch ends with the documents of its node", &wrong, events, "events")
    }
}

/// A watch with a filter begins with the present documents, and continues after a restart of its node.
async fn follow(client: &Client, view: &Mutex<View>) -> Infallible {
    let (prefix, filter) = (Some(format!("{COLLECTION}/")), Some(format!("{COUNTER} > 0")));
    loop {
        let options = WatchOptions { prefix: prefix.clone(), filter: filter.clone(), ..WatchOptions::default() };
        let mut watch = client.watch(options);
        while let Ok(event) = watch.next().await {
            let mut view = view.lock();
            view.events += 1;
            match event {
                Event::Enter(put) | Event::Update(put) => {
                    view.documents.insert(put.document.id, Value::Object(put.document.fields));
                }
                Event::Leave(left) => _ = view.documents.remove(&left.id),
                _ => {}
            }
        }
        view.lock().documents.clear();
        tokio::time::sleep(REOPEN_PAUSE).await;
    }
}

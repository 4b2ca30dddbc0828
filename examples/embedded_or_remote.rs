//! An agent with its own types, a counter, a watch, a lock and a queue. The same code runs with a node of its own, and
//! with a node in another process.
//!
//! ```sh
//! cargo run --example embedded_or_remote                      # brings its own node
//! cargo run --example embedded_or_remote -- 127.0.0.1:7117    # uses the node of `folkmoot run`
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot::quorum::LockOptions;
use folkmoot::tasks::{AttemptFailed, Claim, TaskSpec, WorkOptions};
use folkmoot::{Client, Collection, CollectionEvent, Error, Handle, Node};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const PAGES: [(&str, &str); 3] =
    [("intro", "every host keeps working"), ("merge", "counters add up"), ("locks", "one holder at a time")];

#[derive(Debug, Serialize, Deserialize)]
struct Page {
    text: String,
    state: State,
}

#[derive(Debug, Serialize, Deserialize)]
enum State {
    New,
    Read { words: i64 },
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Totals {
    /// A counter, because several workers add to it.
    words: i64,
    /// A plain number, which only the holder of the lock changes.
    reports: u32,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let totals = match std::env::args().nth(1) {
        Some(address) => remote(&address).await?,
        None => embedded().await?,
    };
    println!("{totals:?}");
    Ok(())
}

async fn embedded() -> Result<Totals, Error> {
    let node = Node::builder().start().await?;
    let totals = agent(node.handle()).await;
    node.shutdown().await?;
    totals
}

async fn remote(address: &str) -> Result<Totals, Error> {
    agent(Client::new(address)?.handle()).await
}

/// Queues some pages, counts their words, and makes a report when all are read.
async fn agent(handle: Handle) -> Result<Totals, Error> {
    let pages = handle.collection::<Page>("pages")?;
    let totals = handle.collection::<Totals>("totals")?;
    let queue = handle.queue("pages");
    for (id, text) in PAGES {
        pages.put(id, &Page { text: text.to_owned(), state: State::New }).await?;
        queue.push(&TaskSpec { payload: json!(id), ..TaskSpec::default() }).await?;
    }

    // The worker runs until the watch has seen the last page, and then finishes its task.
    let mut watched = Ok(());
    let stop = async { watched = until_all_are_read(&pages).await };
    queue.work(&WorkOptions::of("ada"), stop, |claim| read_page(claim, pages.clone(), totals.clone())).await?;
    watched?;

    // The guard renews the lock. An early return would drop the guard, and so release the lock too.
    let guard = handle.lock("report").acquire(&LockOptions::of("ada")).await?;
    totals.update("all", |totals| totals.reports += 1).await?;
    let report = totals.get("all").await?.unwrap_or_default();
    println!("report {} is made under the token {}", report.reports, guard.token());
    guard.release().await?;
    Ok(report)
}

async fn read_page(
    claim: Arc<Claim>,
    pages: Collection<Page>,
    totals: Collection<Totals>,
) -> Result<Value, AttemptFailed> {
    let id: String = serde_json::from_value(claim.task().payload.clone())?;
    let Some(page) = pages.get(&id).await? else {
        return Err(AttemptFailed { error: format!("there is no page {id}"), retry: false });
    };
    let words = page.text.split_whitespace().count() as i64;
    totals.incr("all", "words", words).await?;
    pages.update(&id, |page| page.state = State::Read { words }).await?;
    Ok(json!(words))
}

async fn until_all_are_read(pages: &Collection<Page>) -> Result<(), Error> {
    let mut unread = BTreeSet::from(PAGES.map(|(id, _)| id));
    let mut events = pages.watch();
    while !unread.is_empty()
        && let Some(event) = events.try_next().await?
    {
        if let CollectionEvent::Enter { id, document } | CollectionEvent::Update { id, document } = event
            && let State::Read { words } = document?.state
        {
            println!("{id} has {words} words");
            unread.remove(id.as_str());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use folkmoot::server::{Options, serve};

    use super::*;

    const EXPECTED: Totals = Totals { words: 4 + 3 + 5, reports: 1 };

    #[tokio::test]
    async fn the_agent_runs_embedded() {
        assert_eq!(embedded().await.unwrap(), EXPECTED);
    }

    #[tokio::test]
    async fn the_agent_runs_remote() {
        let node = Node::builder().start().await.unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(serve(node, listener, Options::default(), std::future::pending()));
        assert_eq!(remote(&address).await.unwrap(), EXPECTED);
    }
}

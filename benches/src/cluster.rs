//! Measures whole clusters of real processes over HTTP.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use folkmoot_client::view::ClusterView;
use folkmoot_client::{Answer, Body, Client, Terms};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::documents;
use folkmoot_lab::documents::send;
use folkmoot_lab::driver::{Driver, Fault};
use folkmoot_lab::processes::{Plan, spawn_all};
use folkmoot_sim::rng::Rng;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::measurement::Measurement;

pub async fn measure(store: Option<&String>, quick: bool, output: Output) -> Result<Vec<Measurement>, Error> {
    let (samples, wire_writes, heal_documents) = if quick { (200, 300, 1_000) } else { (2_000, 2_000, 10_000) };
    let (write_length, heal_cut) = if quick { (2, 5) } else { (8, 20) };
    let mut figures = Vec::new();
    output.say("3 nodes: visibility, durable writes…");
    let (dir, _temporary) = directory(None)?;
    let cluster = start(store, 3, dir).await?;
    figures.extend(visible(&cluster, samples).await?);
    for clients in [1, 8, 64] {
        figures.extend(durable(&cluster, clients, Duration::from_secs(write_length)).await?);
    }
    let _ = cluster.stop().await;
    output.say("5 nodes: visibility, bytes, a split and its healing…");
    let (dir, _temporary) = directory(None)?;
    let cluster = start(store, 5, dir).await?;
    figures.extend(visible(&cluster, samples).await?);
    figures.extend(wire_bytes(&cluster, wire_writes).await?);
    figures.extend(heal(&cluster, heal_documents, Duration::from_secs(heal_cut)).await?);
    let _ = cluster.stop().await;
    Ok(figures)
}

const MEET_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a cluster. Waits until all nodes have joined and have the same state.
pub async fn start(store: Option<&String>, nodes: usize, dir: PathBuf) -> Result<Driver, Error> {
    let names = (1..=nodes).map(|n| format!("node-{n}")).collect();
    let plan = Plan { names, dir, store: store.cloned(), ..Plan::default() };
    let cluster = Driver::start(plan).await?;
    cluster.wait_joined(MEET_TIMEOUT).await?;
    cluster.wait_equal(MEET_TIMEOUT).await?;
    Ok(cluster)
}

/// Puts a document. `path` includes the durability.
async fn put(client: &Client, path: &str, fields: Value) -> Result<Answer, folkmoot_client::Error> {
    client.send(Method::PUT, path, Some(Body::json(fields)), &Terms::default()).await
}

/// Measures the time until a write can be read on every node.
///
/// A client writes to the first node. It then reads from all other nodes at once, with the clock of the receipt. Each
/// node answers as soon as it has the write. The first figure starts at the receipt, and includes one HTTP round trip.
/// The second figure starts at the write request, and includes two round trips.
pub async fn visible(cluster: &Driver, samples: u32) -> Result<[Measurement; 2], Error> {
    let clients = cluster.clients();
    let (mut commit, mut sent) = (Vec::new(), Vec::new());
    // The first 20 writes are not measured, because they also open the connections.
    for n in 0..samples + 20 {
        let before = Instant::now();
        let fields = json!({ "n": n, "text": "x".repeat(80) });
        let answer = put(&clients[0], "/v1/docs/bench/visible?durability=memory", fields).await?;
        let committed = Instant::now();
        let terms = Terms { clock: answer.clock, ..Terms::default() };
        try_join_all(clients[1..].iter().map(|other| read_visible(other, &terms, n))).await?;
        if n >= 20 {
            commit.push(committed.elapsed());
            sent.push(before.elapsed());
        }
    }
    let nodes = clients.len();
    Ok([
        Measurement::times(format!("commit → readable on all, {nodes} nodes"), &commit),
        Measurement::times(format!("request → readable on all, {nodes} nodes"), &sent),
    ])
}

async fn read_visible(client: &Client, terms: &Terms, expected: u32) -> Result<(), Error> {
    let document: Value = client.parse(&client.send(Method::GET, "/v1/docs/bench/visible", None, terms).await?)?;
    match document["fields"]["n"] == expected {
        true => Ok(()),
        false => Err(Error::Failed(format!(
            "{} answered with older state than the session's clock: {document}",
            client.api()
        ))),
    }
}

/// Each client overwrites this many documents in turn. No other client writes them.
const DOCUMENTS_PER_CLIENT: u64 = 100;

/// Measures durable writes of 100 bytes to one node. `clients` is the number of concurrent writers.
async fn durable(cluster: &Driver, clients: u64, length: Duration) -> Result<[Measurement; 2], Error> {
    let start = Instant::now();
    let client = cluster.node(0)?.client;
    let write = |index| write_durably(client.clone(), index, start + length);
    let times = spawn_all((0..clients).map(write)).await?.concat();
    let took = start.elapsed();
    Ok([
        Measurement::rate(format!("durable writes on one node, {clients} HTTP clients"), times.len() as u64, took),
        Measurement::times(format!("… one such write, {clients} HTTP clients"), &times),
    ])
}

async fn write_durably(client: Client, index: u64, until: Instant) -> Result<Vec<Duration>, Error> {
    let mut times = Vec::new();
    while Instant::now() < until {
        let count = times.len() as u64;
        let path = format!("/v1/docs/bench/w-{index}-{}?durability=local", count % DOCUMENTS_PER_CLIENT);
        let before = Instant::now();
        put(&client, &path, json!({ "text": text(count) })).await?;
        times.push(before.elapsed());
    }
    Ok(times)
}

/// Measures the bytes that all nodes send for one write of 100 bytes. The result includes heartbeats.
pub async fn wire_bytes(cluster: &Driver, writes: u64) -> Result<Option<Measurement>, Error> {
    let clients = cluster.clients();
    let before = cluster.bytes_sent(0).await?.unwrap_or(0);
    for n in 0..writes {
        put(&clients[0], &format!("/v1/docs/bench/wire-{n}?durability=memory"), json!({ "text": text(n) })).await?;
    }
    cluster.wait_equal(Duration::from_secs(30)).await?;
    let sent = cluster.bytes_sent(before).await?;
    let name = format!("bytes sent cluster-wide per 100-byte write, {} nodes", clients.len());
    Ok(sent.map(|sent| Measurement { samples: writes, ..Measurement::once(name, sent as f64 / writes as f64, "B") }))
}

/// Returns 100 bytes that differ for each write and do not compress well.
fn text(n: u64) -> String {
    let mut rng = Rng::new(n);
    (0..100).map(|_| char::from(b'a' + rng.below(26) as u8)).collect()
}

const BATCH_LEN: usize = 250;
const NOTICE_TIMEOUT: Duration = Duration::from_secs(15);
const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Splits five nodes into groups of two and three. Measures how fast they detect the split, and how fast they catch up
/// after it ends.
pub async fn heal(cluster: &Driver, documents_per_side: u64, cut: Duration) -> Result<Vec<Measurement>, Error> {
    let clients = cluster.clients();
    let cut_at = Instant::now();
    cluster.apply(&Fault::partition(&[vec![0, 1], vec![2, 3, 4]])).await?;
    let noticed = |views: &[ClusterView]| views.iter().all(|view| view.partitioned);
    cluster.wait_until("all nodes detect the partition", NOTICE_TIMEOUT, noticed).await?;
    let noticed = cut_at.elapsed();
    let write = |node: usize, side| write_side(&clients[node], side, documents_per_side);
    tokio::try_join!(write(0, "west"), write(2, "east"))?;
    tokio::time::sleep(cut.saturating_sub(cut_at.elapsed())).await;
    let before = cluster.bytes_sent(0).await?.unwrap_or(0);
    let start = Instant::now();
    cluster.apply(&Fault::Heal).await?;
    cluster.wait_equal(HEAL_TIMEOUT).await?;
    let took = start.elapsed();
    let sent = cluster.bytes_sent(before).await?;
    let what =
        format!("2|3 split, {documents_per_side} documents per side, cut for {:.0} s", (start - cut_at).as_secs_f64());
    let mut figures = vec![
        Measurement::once("a split is noticed by all of 5 nodes", noticed.as_secs_f64() * 1e3, "ms"),
        Measurement::once(format!("heal: {what}"), took.as_secs_f64() * 1e3, "ms"),
    ];
    figures.extend(sent.map(|sent| Measurement::once("… bytes sent, all nodes", sent as f64, "B")));
    Ok(figures)
}

async fn write_side(client: &Client, side: &str, documents: u64) -> Result<(), Error> {
    let fields = |n| json!({ "state": "running", "side": side, "n": n });
    let writes: Vec<_> = (0..documents).map(|n| documents::put(&format!("bench/{side}-{n}"), fields(n))).collect();
    for batch in writes.chunks(BATCH_LEN) {
        send(client, batch, "memory").await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_has_100_bytes_and_is_unique() {
        let texts: std::collections::BTreeSet<String> = (0..1_000).map(text).collect();
        assert_eq!(texts.len(), 1_000);
        assert!(texts.iter().all(|text| text.len() == 100));
    }
}

//! Measures batches, the receivers of a fleet, and an embedded node.

use std::hint::black_box;
use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_client::view::{all_equal, read_all};
use folkmoot_lab::processes::{processor_s, spawn_all, until};
use folkmoot_node::{Collection, Node};
use folkmoot_terminal::exit::Error;
use serde::{Deserialize, Serialize};

use super::compared::{creator, metric};
use super::{CLIENTS, SustainedArgs};
use crate::measurement::{Measurement, Target};
use crate::scratch::Scratch;
use crate::writes::{BATCH_LEN, KEYS, Protocol, Request};

const BATCH_CLIENTS: usize = 8;
const PATCHES_PER_S: f64 = 300.0;
const EQUAL_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn batches(args: &SustainedArgs) -> Result<Vec<Measurement>, Error> {
    let (_data, servers) = args.start(Protocol::Folkmoot, 1).await?;
    let mut client = creator(&servers);
    client.request = Request::Batch;
    let (times, took) = client.load(BATCH_CLIENTS, args.length() / 5).await?;
    servers.kill().await;
    let rate = Measurement::rate(format!("writes in batches of {BATCH_LEN}"), times.len() as u64 * BATCH_LEN, took);
    Ok(vec![rate.with_target(Target::AtLeast(50_000.0)), Measurement::times("latency of a batch", &times)])
}

/// The costs include the work that an idle node does in the same time.
pub async fn fleet(args: &SustainedArgs) -> Result<Vec<Measurement>, Error> {
    let (_data, servers) = args.start(Protocol::Folkmoot, 3).await?;
    let (mut client, nodes, ids) = (servers.client(), servers.folkmoot_clients(), servers.process_ids()?);
    client.keys = KEYS.min(args.documents.into());
    client.fill(client.keys).await?;
    let are_equal = async || Ok(all_equal(&read_all(&nodes).await?).then_some(()));
    until("all nodes have the documents", EQUAL_TIMEOUT, are_equal).await?;
    tokio::time::sleep(args.length() / 30).await;

    let before = costs(&nodes[1..], &ids[1..]).await?;
    (client.request, client.rate) = (Request::Patch, Some(PATCHES_PER_S));
    let (times, _) = client.load(BATCH_CLIENTS, args.length() / 5).await?;
    until("all nodes have the patches", EQUAL_TIMEOUT, are_equal).await?;
    let after = costs(&nodes[1..], &ids[1..]).await?;
    servers.kill().await;

    let received = (times.len() * (nodes.len() - 1)) as f64;
    let mut figures = vec![Measurement::times(format!("fleet: latency at {PATCHES_PER_S} patches per second"), &times)];
    for (n, (cost, unit)) in [("CPU time", "µs"), ("commits", "syncs"), ("disk", "B")].into_iter().enumerate() {
        let name = format!("fleet: {cost} of a receiver for each patch");
        figures.push(Measurement::once(name, (after[n] - before[n]) / received, unit));
    }
    Ok(figures)
}

/// The microseconds of CPU time, the commits, and the bytes for the disk of these nodes since their start.
async fn costs(nodes: &[Client], ids: &[u32]) -> Result<[f64; 3], Error> {
    let mut sum = [0.0; 3];
    for (node, id) in nodes.iter().zip(ids) {
        let unknown = || Error::Failed(format!("cannot read the costs of a node in /proc/{id}"));
        let io = std::fs::read_to_string(format!("/proc/{id}/io")).unwrap_or_default();
        let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<f64>().ok());
        sum[0] += 1e6 * processor_s(*id).ok_or_else(unknown)?;
        sum[1] += metric(node, "folkmoot_commits_total").await?;
        sum[2] += bytes.ok_or_else(unknown)?;
    }
    Ok(sum)
}

#[derive(Serialize, Deserialize)]
struct Document {
    v: String,
}

pub async fn embedded(args: &SustainedArgs) -> Result<Vec<Measurement>, Error> {
    let data = Scratch::new(args.dir.clone())?;
    let node = Node::builder().data_dir(data.path().join("embedded")).start().await.map_err(failed)?;
    let figures = write_and_read(&node, args.length() / 5).await;
    node.shutdown().await;
    figures
}

async fn write_and_read(node: &Node, length: Duration) -> Result<Vec<Measurement>, Error> {
    let (documents, start) = (|| node.collection::<Document>("bench").map_err(failed), Instant::now());
    let writers = (0..CLIENTS).map(|writer| Ok(write(documents()?, writer, start + length)));
    let counts = spawn_all(writers.collect::<Result<Vec<_>, Error>>()?).await?;
    let writes =
        Measurement::rate(format!("embedded: writes of {CLIENTS} tasks"), counts.iter().sum(), start.elapsed());

    // Each writer has written at least this many documents.
    let (documents, each) = (documents()?, counts.into_iter().min().unwrap_or(1));
    let reads = tokio::task::spawn_blocking(move || {
        let (mut count, start) = (0, Instant::now());
        while start.elapsed() < length {
            let id = id(rand::random_range(0..CLIENTS), rand::random_range(0..each));
            black_box(documents.get(&id).map_err(failed)?.ok_or_else(|| failed(format!("{id} is missing")))?);
            count += 1;
        }
        Ok::<_, Error>(Measurement::rate("embedded: random reads of one thread", count, start.elapsed()))
    });
    Ok(vec![writes, reads.await.map_err(failed)??.with_target(Target::AtLeast(100_000.0))])
}

/// Writes at least one new document. Returns their number.
async fn write(documents: Collection<Document>, writer: usize, end: Instant) -> Result<u64, Error> {
    let mut count = 0;
    while count == 0 || Instant::now() < end {
        let v = format!("{:032x}", rand::random::<u128>()).repeat(3) + "0000";
        documents.put(&id(writer, count), &Document { v }).await.map_err(failed)?;
        count += 1;
    }
    Ok(count)
}

fn id(writer: usize, n: u64) -> String {
    format!("k{n:08}{writer:02}")
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the embedded node failed: {error}"))
}

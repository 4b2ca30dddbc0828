//! Measures a node with many documents.

use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_lab::driver::Fault;
use folkmoot_lab::processes::resident_bytes;
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

use super::command::Bench;
use crate::client::{BATCH_LEN, Protocol, Request};
use crate::measurement::{Measurement, Target, median};
use crate::systems::{FIRST_KEY, metric};

/// Before each later start, the node gets this share of its documents as new ones. So each start has a log to replay.
const NEW_FRACTION: u64 = 100;

pub async fn memory(bench: &Bench<'_>, figures: &mut Vec<Measurement>) -> Result<(), Error> {
    let documents = bench.documents();
    let pause = Duration::from_secs_f64(bench.args.seconds);
    for system in &bench.systems {
        let name = system.name();
        bench.output.say(format!("{name}: writing {documents} documents…"));
        let servers = bench.start(*system).await?;
        let mut client = servers.creator();
        client.write(documents).await?;
        // Let the system finish its background work.
        tokio::time::sleep(pause).await;
        let bytes = servers.memory(resident_bytes)? as f64 / documents as f64;
        let memory = Measurement::once(format!("{name}: memory for each of {documents} documents"), bytes, "B");
        if let Some(node) = servers.folkmoot_clients().first() {
            let name = format!("{name}: longest hold of the lock with {documents} documents");
            let hold = Measurement::once(name, longest_hold_ms(node, &client.key(FIRST_KEY), pause).await?, "ms");
            figures.extend([memory.with_target(Target::AtMost(400.0)), hold.with_target(Target::AtMost(5.0))]);
        } else {
            figures.push(memory);
        }
        servers.kill().await;
    }
    Ok(())
}

/// The longest hold since the start, after a deletion and a checkpoint. The node cleans up a deletion within seconds.
async fn longest_hold_ms(node: &Client, id: &str, pause: Duration) -> Result<f64, Error> {
    let deletion = json!({ "writes": [{ "op": "delete", "collection": "bench", "id": id }] });
    node.call::<Value>(Method::POST, "/v1/batch", &deletion).await?;
    tokio::time::sleep(pause).await;
    node.call::<Value>(Method::POST, "/v1/checkpoints", &json!({})).await?;
    Ok(1e3 * metric(node, "folkmoot_replica_lock_longest_seconds").await?)
}

/// Kills a node right after its last write. The time ends when the next process has returned that document. The files
/// are still in the cache of the operating system.
pub async fn start(bench: &Bench<'_>, figures: &mut Vec<Measurement>) -> Result<(), Error> {
    let documents = bench.documents();
    let mut times = Vec::new();
    bench.output.say(format!("start: writing {documents} documents…"));
    let servers = bench.start(Protocol::Folkmoot).await?;
    let mut client = servers.creator();
    client.request = Request::Batch;
    for round in 0..bench.args.rounds {
        let new = if round == 0 { documents } else { documents.div_ceil(NEW_FRACTION) };
        client.write(new.div_ceil(BATCH_LEN)).await?;
        let last = client.key(client.written * BATCH_LEN - 1);
        let cluster = servers.driver()?;
        cluster.apply(&Fault::Kill(0)).await?;
        let started = Instant::now();
        cluster.apply(&Fault::Start(0)).await?;
        cluster.node(0)?.client.read::<Value>(&format!("/v1/docs/bench/{last}")).await?;
        times.push(started.elapsed().as_secs_f64());
    }
    servers.kill().await;
    let name = format!("start with {documents} documents");
    let slowest = times.iter().copied().fold(0.0, f64::max);
    figures.extend([
        Measurement {
            samples: times.len() as u64,
            ..Measurement::once(format!("{name}: median"), median(times.clone()), "s")
        },
        Measurement::once(format!("{name}: slowest"), slowest, "s").with_target(Target::AtMost(3.0)),
    ]);
    Ok(())
}

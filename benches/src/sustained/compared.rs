//! Compares writes and memory with etcd and Redis, and reads with nginx.

use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_lab::processes::resident_bytes;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use reqwest::Method;
use serde_json::{Value, json};

use super::{CLIENTS, SustainedArgs};
use crate::measurement::{Measurement, Target};
use crate::systems::{Servers, nginx, version};
use crate::writes::{KEYS, Protocol, Request, Server};

/// Keys count from this number, so they all have the same length.
const FIRST_KEY: u64 = 1_000_000_000;
const READ_TURNS: u32 = 5;

pub async fn writes(args: &SustainedArgs, output: Output) -> Result<Vec<Measurement>, Error> {
    let (mut figures, mut rates) = (Vec::new(), Vec::new());
    for system in [Protocol::Folkmoot, Protocol::Etcd, Protocol::Redis] {
        if let Err(reason) = version(system).await {
            output.say(reason);
            continue;
        }
        let name = system.name();
        output.say(format!("{name}: writing as fast as possible…"));
        let (_data, servers) = args.start(system, 1).await?;
        let (times, took) = creator(&servers).load(CLIENTS, args.length()).await?;
        servers.kill().await;
        let rate = Measurement::rate(format!("{name}: sustained writes"), times.len() as u64, took);
        rates.push((system, rate.value));
        figures.extend([rate, Measurement::times(format!("{name}: latency at this rate"), &times)]);
    }
    let (offered, mut tails) = (0.8 * rates.iter().map(|(_, rate)| *rate).fold(f64::MAX, f64::min), Vec::new());
    for (system, _) in &rates {
        output.say(format!("{}: writing {offered:.0} documents per second…", system.name()));
        let measured = at_rate(args, *system, offered).await?;
        tails.extend(measured.iter().find_map(|latency| latency.p99).map(|p99| (*system, p99)));
        figures.extend(measured);
    }
    figures.extend(ratio("sustained writes", &rates, Protocol::Etcd, Target::AtLeast(2.0)));
    figures.extend(ratio("sustained writes", &rates, Protocol::Redis, Target::None));
    figures.extend(ratio("99th percentile at the same rate", &tails, Protocol::Etcd, Target::AtMost(0.5)));
    Ok(figures)
}

/// Measures the latency at this rate. Then fills the node, and measures its memory and its lock.
async fn at_rate(args: &SustainedArgs, system: Protocol, rate: f64) -> Result<Vec<Measurement>, Error> {
    let (name, (_data, servers)) = (system.name(), args.start(system, 1).await?);
    let mut client = creator(&servers);
    client.rate = Some(rate);
    let (times, _) = client.load(CLIENTS, args.length() / 5).await?;
    client.rate = None;
    let documents = times.len().max(args.documents as usize);
    client.write((documents - times.len()) as u64).await?;
    // Let the system finish its background work.
    let pause = args.length() / 30;
    tokio::time::sleep(pause).await;
    let bytes = servers.memory(resident_bytes)? as f64 / documents as f64;
    let target = if system == Protocol::Folkmoot { Target::AtMost(400.0) } else { Target::None };
    let mut figures = vec![
        Measurement::times(format!("{name}: latency at {rate:.0} writes per second"), &times),
        Measurement::once(format!("{name}: memory for each of {documents} documents"), bytes, "B").with_target(target),
    ];
    if let Some(node) = servers.folkmoot_clients().first() {
        let name = format!("{name}: longest hold of the lock with {documents} documents");
        figures
            .push(Measurement::once(name, longest_hold_ms(node, pause).await?, "ms").with_target(Target::AtMost(5.0)));
    }
    servers.kill().await;
    Ok(figures)
}

/// The longest hold since the start, after a deletion and a checkpoint. The node cleans up a deletion within seconds.
async fn longest_hold_ms(node: &Client, pause: Duration) -> Result<f64, Error> {
    node.call::<Value>(
        Method::POST,
        "/v1/batch",
        &json!({ "writes": [
            { "op": "delete", "collection": "bench", "id": format!("k{FIRST_KEY}") },
        ]}),
    )
    .await?;
    tokio::time::sleep(pause).await;
    node.call::<Value>(Method::POST, "/v1/checkpoints", &json!({})).await?;
    Ok(1e3 * metric(node, "folkmoot_replica_lock_longest_seconds").await?)
}

pub async fn reads(args: &SustainedArgs, output: Output) -> Result<Vec<Measurement>, Error> {
    let (data, servers) = args.start(Protocol::Folkmoot, 1).await?;
    let (mut readers, mut children) = (vec![servers.client()], Vec::new());
    readers[0].fill(KEYS.min(args.documents.into())).await?;
    if nginx::is_installed().await {
        let answer = servers.folkmoot_clients()[0].get("/v1/docs/bench/k00000").await?;
        let (child, reader) = nginx::start(answer.body.len(), data.path()).await?;
        children.push(child);
        readers.push(reader);
    } else {
        output.say("nginx is left out: `nginx` is not installed. Its Debian package is nginx.");
    }
    let mut totals = vec![(0, Duration::ZERO); readers.len()];
    for _ in 0..READ_TURNS {
        for (reader, (count, time)) in readers.iter_mut().zip(&mut totals) {
            (reader.request, reader.keys) = (Request::Read, KEYS.min(args.documents.into()));
            let (times, took) = reader.load(CLIENTS, args.length() / 5 / READ_TURNS).await?;
            (*count, *time) = (*count + times.len() as u64, *time + took);
        }
    }
    servers.kill().await;
    let rate =
        |(it, (count, time)): (&Server, _)| Measurement::rate(format!("{}: reads over HTTP", it.name), count, time);
    let mut figures: Vec<_> = readers.iter().zip(totals).map(rate).collect();
    if let [ours, fixed] = &figures[..] {
        let ratio = Measurement::once("reads over HTTP: Folkmoot / nginx", ours.value / fixed.value, "×");
        figures.push(ratio.with_target(Target::AtLeast(0.7)));
    }
    Ok(figures)
}

/// A client that never writes a key twice.
pub fn creator(servers: &Servers) -> Server {
    let mut client = servers.client();
    (client.keys, client.written) = (u64::MAX, FIRST_KEY);
    client
}

/// The value of a metric without labels.
pub async fn metric(node: &Client, name: &str) -> Result<f64, Error> {
    let page = node.get("/metrics").await?;
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
    let value = String::from_utf8_lossy(&page.body).lines().find_map(value);
    value.ok_or_else(|| Error::Failed(format!("the node has no metric {name}: measure a newer program")))
}

/// Folkmoot's value, divided by the value of `peer`.
fn ratio(what: &str, values: &[(Protocol, f64)], peer: Protocol, target: Target) -> Option<Measurement> {
    let of = |wanted| values.iter().find(|(system, _)| *system == wanted).map(|(_, value)| *value);
    let name = format!("{what}: Folkmoot / {}", peer.name());
    Some(Measurement::once(name, of(Protocol::Folkmoot)? / of(peer)?, "×").with_target(target))
}

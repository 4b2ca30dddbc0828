//! `folkmoot-bench sustained`: compares minutes of writes with etcd and Redis. Unlike short turns, such a run includes
//! the flushes, checkpoints and compactions of each system.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_lab::processes::{resident_bytes, until_signal};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::Protocol;
use crate::command::profile;
use crate::measurement::{Measurement, Target, table};
use crate::scratch::Scratch;
use crate::systems::{FIRST_KEY, Servers, metric, version};

const CLIENTS: usize = 64;

/// Compare sustained writes with etcd and Redis.
///
/// 64 clients write new documents of 100 bytes to one node of each system, as fast as it makes them durable. Then a new
/// node of each system gets 80 % of the lowest rate, which makes the latencies comparable, and is filled to measure its
/// memory. A system that is not installed is left out. The defaults take about 25 minutes, and need 8 GB of memory.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench sustained
  folkmoot-bench sustained --seconds 30 --documents 100000 --json > figures.json
  folkmoot-bench sustained --program target/dist/folkmoot")]
pub struct SustainedArgs {
    /// The time for which each system writes as fast as it can. The run at the same rate takes a fifth of it
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Measure the memory and the lock with at least this many documents
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    documents: u32,
    /// The program that runs the nodes, to measure another build [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl SustainedArgs {
    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// Starts one node in a new directory.
    async fn start(&self, system: Protocol) -> Result<(Scratch, Servers), Error> {
        let data = Scratch::new(self.dir.clone())?;
        let servers = Servers::start_with(system, 1, data.path(), self.program.clone()).await?;
        Ok((data, servers))
    }
}

pub async fn sustained(args: &SustainedArgs, output: Output) -> Result<(), Error> {
    let profile = args.program.as_deref().map_or_else(|| profile(output), profile_of);
    let mut figures = Vec::new();
    // The run is long, so a failure does not discard the earlier figures.
    let ended = until_signal(measure(args, &mut figures, output)).await;
    let answer = json!({
        "version": env!("CARGO_PKG_VERSION"), "program": args.program, "profile": profile, "figures": figures,
    });
    let program = args.program.as_deref().unwrap_or(Path::new("this program")).display();
    output.either(&answer, || Block(format!("Nodes: {program}, profile {profile}.\n{}", table(&figures).0)))?;
    ended
}

async fn measure(args: &SustainedArgs, figures: &mut Vec<Measurement>, output: Output) -> Result<(), Error> {
    let mut rates = Vec::new();
    for system in [Protocol::Folkmoot, Protocol::Etcd, Protocol::Redis] {
        if let Err(reason) = version(system).await {
            output.say(reason);
            continue;
        }
        let name = system.name();
        output.say(format!("{name}: writing as fast as possible…"));
        let (_data, servers) = args.start(system).await?;
        let (times, took) = servers.creator().load(CLIENTS, args.length()).await?;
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
    figures.extend(ratio("sustained writes", &rates, Protocol::Etcd).map(|it| it.with_target(Target::AtLeast(2.0))));
    figures.extend(ratio("sustained writes", &rates, Protocol::Redis));
    let tail = ratio("99th percentile at the same rate", &tails, Protocol::Etcd);
    figures.extend(tail.map(|it| it.with_target(Target::AtMost(0.5))));
    Ok(())
}

/// Measures the latency at this rate. Then fills the node, and measures its memory and its lock.
async fn at_rate(args: &SustainedArgs, system: Protocol, rate: f64) -> Result<Vec<Measurement>, Error> {
    let (name, (_data, servers)) = (system.name(), args.start(system).await?);
    let mut client = servers.creator();
    client.rate = Some(rate);
    let (times, _) = client.load(CLIENTS, args.length() / 5).await?;
    client.rate = None;
    let documents = times.len().max(args.documents as usize);
    client.write((documents - times.len()) as u64).await?;
    // Let the system finish its background work.
    let pause = args.length() / 30;
    tokio::time::sleep(pause).await;
    let bytes = servers.memory(resident_bytes)? as f64 / documents as f64;
    let mut figures = vec![Measurement::times(format!("{name}: latency at {rate:.0} writes per second"), &times)];
    let memory = Measurement::once(format!("{name}: memory for each of {documents} documents"), bytes, "B");
    if let Some(node) = servers.folkmoot_clients().first() {
        let name = format!("{name}: longest hold of the lock with {documents} documents");
        let hold = Measurement::once(name, longest_hold_ms(node, pause).await?, "ms");
        figures.extend([memory.with_target(Target::AtMost(400.0)), hold.with_target(Target::AtMost(5.0))]);
    } else {
        figures.push(memory);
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

/// Folkmoot's value, divided by the value of `peer`.
fn ratio(what: &str, values: &[(Protocol, f64)], peer: Protocol) -> Option<Measurement> {
    let of = |wanted| values.iter().find(|(system, _)| *system == wanted).map(|(_, value)| *value);
    let name = format!("{what}: Folkmoot / {}", peer.name());
    Some(Measurement::once(name, of(Protocol::Folkmoot)? / of(peer)?, "×"))
}

/// Cargo puts a program into the directory of its profile. The program itself cannot tell `dist` from `release`.
fn profile_of(program: &Path) -> &'static str {
    let is_in = |profile: &&str| program.parent().is_some_and(|dir| dir.ends_with(profile));
    ["dist", "release", "checked", "debug"].into_iter().find(is_in).unwrap_or("unknown")
}

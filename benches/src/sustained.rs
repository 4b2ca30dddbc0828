//! `folkmoot-bench sustained`: compares long runs of new documents. Unlike short turns, they include the flushes,
//! checkpoints and compactions of each system.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use folkmoot_lab::processes::{resident_bytes, until_signal};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use crate::command::profile;
use crate::measurement::{Measurement, Target, table};
use crate::scratch::Scratch;
use crate::systems::{Servers, version};
use crate::writes::{Protocol, Server};

/// Compare the sustained writes and the memory of Folkmoot, etcd and Redis.
///
/// 64 clients write new documents of 100 bytes to one node of each system in turn. First they write as fast as they
/// can. Then a new node of each system gets 80 % of the lowest of these rates, for a fifth of the time. This node is
/// then filled, to measure its memory. The defaults take about 25 minutes, and need 8 GB of memory.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench sustained
  folkmoot-bench sustained --seconds 40 --documents 300000 --json > figures.json")]
pub struct SustainedArgs {
    /// The time for which each system writes as fast as it can
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Measure the memory with at least this many documents
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    documents: u32,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

const CLIENTS: usize = 64;
/// Keys count from this number, so they all have the same length.
const FIRST_KEY: u64 = 1_000_000_000;

pub async fn sustained(args: &SustainedArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let figures = until_signal(measure(args, output)).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &SustainedArgs, output: Output) -> Result<Vec<Measurement>, Error> {
    let (length, mut figures, mut rates) = (Duration::from_secs(args.seconds), Vec::new(), Vec::new());
    for system in [Protocol::Folkmoot, Protocol::Etcd, Protocol::Redis] {
        if let Err(reason) = version(system).await {
            output.say(reason);
            continue;
        }
        let (name, data) = (system.name(), Scratch::new(args.dir.clone())?);
        output.say(format!("{name}: writing as fast as possible…"));
        let servers = Servers::start(system, 1, data.path()).await?;
        let (times, took) = creator(&servers).load(CLIENTS, length).await?;
        servers.kill().await;
        let rate = Measurement::rate(format!("{name}: sustained writes"), times.len() as u64, took);
        rates.push((system, rate.value));
        figures.extend([rate, Measurement::times(format!("{name}: latency at this rate"), &times)]);
    }
    let (offered, mut tails) = (0.8 * rates.iter().map(|(_, rate)| *rate).fold(f64::MAX, f64::min), Vec::new());
    for (system, _) in &rates {
        output.say(format!("{}: writing {offered:.0} documents per second…", system.name()));
        let [latency, memory] = at_rate(args, *system, offered).await?;
        tails.extend(latency.p99.map(|p99| (*system, p99)));
        figures.extend([latency, memory]);
    }
    figures.extend(ratio("sustained writes", &rates, Protocol::Etcd, Target::AtLeast(4.0)));
    figures.extend(ratio("sustained writes", &rates, Protocol::Redis, Target::AtLeast(0.5)));
    figures.extend(ratio("99th percentile at the same rate", &tails, Protocol::Etcd, Target::AtMost(1.0)));
    Ok(figures)
}

/// Returns the latency at this rate, and the memory for each document.
async fn at_rate(args: &SustainedArgs, system: Protocol, rate: f64) -> Result<[Measurement; 2], Error> {
    let (name, length, data) = (system.name(), Duration::from_secs(args.seconds), Scratch::new(args.dir.clone())?);
    let servers = Servers::start(system, 1, data.path()).await?;
    let mut client = creator(&servers);
    client.rate = Some(rate);
    let (times, _) = client.load(CLIENTS, length / 5).await?;
    client.rate = None;
    let documents = times.len().max(args.documents as usize);
    client.write((documents - times.len()) as u64).await?;
    // Let the system finish its background work.
    tokio::time::sleep(length / 30).await;
    let bytes = servers.memory(resident_bytes)? as f64 / documents as f64;
    servers.kill().await;
    let target = if system == Protocol::Folkmoot { Target::AtMost(450.0) } else { Target::None };
    Ok([
        Measurement::times(format!("{name}: latency at {rate:.0} writes per second"), &times),
        Measurement::once(format!("{name}: memory for each of {documents} documents"), bytes, "B").with_target(target),
    ])
}

/// A client that never writes a key twice.
fn creator(servers: &Servers) -> Server {
    let mut client = servers.client();
    (client.keys, client.written) = (u64::MAX, FIRST_KEY);
    client
}

/// Folkmoot's value, divided by the value of `peer`.
fn ratio(what: &str, values: &[(Protocol, f64)], peer: Protocol, target: Target) -> Option<Measurement> {
    let of = |wanted| values.iter().find(|(system, _)| *system == wanted).map(|(_, value)| *value);
    let name = format!("{what}: Folkmoot / {}", peer.name());
    Some(Measurement::once(name, of(Protocol::Folkmoot)? / of(peer)?, "×").with_target(target))
}

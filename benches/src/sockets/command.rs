//! Runs the measurements, and prints their table.

use std::time::Duration;

use clap::Args;
use folkmoot_contract::SocketSummary;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::driver::{Driver, NodeInfo};
use folkmoot_lab::percentile_ms;
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::StreamExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::task::JoinSet;

use super::Measured;
use super::audience::Audience;
use super::hostile::{self, Hostile};
use super::peer::Peer;
use crate::cluster;
use crate::command::profile;
use crate::measurement::{Measurement, Target, table};

const AGREE_TIME_MAX: Duration = Duration::from_secs(120);

/// Measure how fast a change reaches WebSocket subscribers, with and without idle and hostile clients.
///
/// The subscribers are spread over three local nodes. The first node gets the writes, all idle connections and all
/// hostile clients. Each idle connection has one subscription that never changes. Each delay counts from the write
/// request. The clients run in this process, and compete with the nodes for processors. A run takes about two minutes.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench sockets --quick
  folkmoot-bench sockets --json > figures.json")]
pub struct SocketsArgs {
    /// Use a tenth of the idle connections, changes and documents
    #[arg(long)]
    quick: bool,
    /// The number of subscribers
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    subscribers: u16,
    /// The number of idle connections
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u16).range(10..=15_000))]
    idle: u16,
    /// The number of changes in each measurement
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..=2_000))]
    changes: u16,
    /// The number of documents in a huge subscription
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    documents: u32,
}

pub async fn sockets(args: &SocketsArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    // If the limit stays too low, a connection fails later and reports the cause.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let failed = |error| Error::Failed(format!("the measurement failed: {error}"));
    let figures = until_signal(async { measure(args, output).await.map_err(failed) }).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &SocketsArgs, output: Output) -> Measured<Vec<Measurement>> {
    let part = if args.quick { 10 } else { 1 };
    let (idle, changes) = (usize::from(args.idle) / part, u64::from(args.changes).div_ceil(part as u64));
    let (dir, _temporary) = directory(None)?;
    let cluster = cluster::start(None, 3, dir).await?;
    output.say(format!("{} subscribers beside {idle} idle connections…", args.subscribers));
    let mut figures = beside_idle(&cluster, args.subscribers.into(), idle, changes).await?;
    hostile::load(&cluster.node(0)?.client, args.documents as usize / part).await?;
    cluster.wait_equal(AGREE_TIME_MAX).await?;
    let mut audience = Audience::gather(&cluster.clients(), args.subscribers.into()).await?;
    for (kind, name, count) in Hostile::ALL {
        output.say(format!("beside {name}…"));
        let alone = audience.delays(changes).await?;
        let mut clients = kind.start(cluster.node(0)?.client.api(), count).await;
        let beside = audience.delays(changes).await?;
        clients.try_join_next().transpose()?.transpose()?;
        clients.shutdown().await;
        let ratio = percentile_ms(&beside, 99) / percentile_ms(&alone, 99);
        figures.extend([
            Measurement::once(format!("p99 beside {count} {name}, against p99 alone"), ratio, "×")
                .with_target(Target::AtMost(2.0)),
            Measurement::times("  alone", &alone),
            Measurement::times("  beside them", &beside),
        ]);
    }
    let _ = cluster.stop().await;
    Ok(figures)
}

async fn beside_idle(cluster: &Driver, subscribers: usize, idle: usize, changes: u64) -> Measured<Vec<Measurement>> {
    let (node, mut readers) = (&cluster.node(0)?, JoinSet::new());
    let before = resident_bytes(node)?;
    for n in 0..idle {
        // The client must read, or it does not answer the node's pings.
        readers.spawn(Peer::synced(node.client.api(), &format!("idle/{n}-")).await?.0.count());
    }
    let each_kib = resident_bytes(node)?.saturating_sub(before) as f64 / idle as f64 / 1024.0;
    let delays = Audience::gather(&cluster.clients(), subscribers).await?.delays(changes).await?;
    let summary: SocketSummary = node.client.read("/v1/ws/connections").await?;
    if readers.try_join_next().is_some() {
        return Err(format!("the node closed an idle connection: {:?}", summary.closed).into());
    }
    readers.shutdown().await;
    let name = format!("write → {subscribers} subscribers on 3 nodes, {idle} idle connections");
    Ok(vec![
        Measurement::once(name, percentile_ms(&delays, 99), "ms p99").with_target(Target::AtMost(100.0)),
        Measurement::times("  all delays", &delays),
        Measurement::once("memory of an idle connection with a subscription", each_kib, "KiB")
            .with_target(Target::AtMost(32.0)),
    ])
}

fn resident_bytes(node: &NodeInfo) -> Measured<u64> {
    Ok(node.pid.and_then(folkmoot_lab::processes::resident_bytes).ok_or("the node has ended")?)
}

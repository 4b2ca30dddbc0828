//! Runs the rounds. Each round takes every measurement once. Folkmoot and etcd take turns.

use std::time::Duration;

use clap::Args;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::{until_signal, wait_for_voters};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use super::rows::{OURS, Rounds, table};
use super::service::Service;
use super::{alone, speed};
use crate::cluster::start;
use crate::command::profile;
use crate::systems::{Servers, version};
use crate::writes::Protocol;

/// Compare the speed of locks in Folkmoot and in etcd.
///
/// Starts Folkmoot clusters of 3 and 5 nodes. If etcd is installed (Debian: `etcd-server`), also starts etcd clusters
/// of the same sizes. All clusters use the same disk, and get the same HTTP requests in turn. Requests to etcd go to
/// its leader. Requests to Folkmoot go to its first node. In Folkmoot, a majority of the voters writes each lease
/// renewal to disk. In etcd, a renewal is stored only in the leader's memory.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench locks --quick
  folkmoot-bench locks --json > figures.json")]
pub struct LocksArgs {
    /// Run fewer rounds, with fewer samples
    #[arg(long)]
    quick: bool,
    /// The store of the nodes
    #[arg(long, value_parser = ["sled", "redb", "memory"], default_value = "sled")]
    store: String,
    /// The cluster sizes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,5", value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: Vec<u8>,
}

pub async fn locks(args: &LocksArgs, output: Output) -> Result<(), Error> {
    let count = if args.quick { 2 } else { 5 };
    let profile = profile(output);
    let peer = version(Protocol::Etcd).await;
    match &peer {
        Ok(version) => output.say(format!("compared with etcd {version}")),
        Err(reason) => output.say(reason),
    }
    let rounds = until_signal(measure(args, count, peer.is_ok(), output)).await?;
    let rows = rounds.rows();
    let answer = json!({
        "version": env!("CARGO_PKG_VERSION"), "profile": profile, "store": args.store, "etcd": peer.ok(),
        "rounds": count, "figures": rows,
    });
    output.either(&answer, || table(&rows))
}

async fn measure(args: &LocksArgs, count: u64, beside: bool, output: Output) -> Result<Rounds, Error> {
    let mut rounds = Rounds::default();
    // In each round, a latency is measured `samples` times, and a rate is measured for `length` seconds.
    let (samples, length) = if args.quick { (50, 1) } else { (300, 3) };
    let length = Duration::from_secs(length);
    for nodes in args.nodes.iter().copied().map(usize::from) {
        let (dir, _temporary) = directory(None)?;
        let cluster = start(Some(&args.store), nodes, dir.clone()).await?;
        wait_for_voters(&cluster.clients()).await?;
        alone::declare_votes(&cluster).await?;
        let etcd = if beside { Some(Servers::start(Protocol::Etcd, nodes, &dir).await?) } else { None };
        let mut services = vec![Service::folkmoot(cluster.node(0)?.client)];
        if let Some(etcd) = &etcd {
            services.extend(Service::etcd(etcd)?);
        }
        for round in 0..count {
            output.say(format!("{nodes} nodes, round {} of {count}", round + 1));
            for (service, figure) in speed::measure(&services, &dir, round, samples, length).await? {
                rounds.add(nodes, service, figure);
            }
            for figure in alone::measure(&cluster, round, length).await? {
                rounds.add(nodes, OURS, figure);
            }
        }
        let _ = cluster.stop().await;
        if let Some(etcd) = etcd {
            etcd.kill().await;
        }
    }
    Ok(rounds)
}

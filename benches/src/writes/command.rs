//! Starts the servers and runs the rounds. The servers take turns, so that noise affects all of them alike.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_lab::processes::{Plan, Process, until_signal};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use super::CLIENTS;
use super::load::{KEYS, Protocol, Server};
use super::report::{Report, Rounds};
use crate::command::profile;
use crate::scratch::Scratch;
use crate::sync;
use crate::systems::{Servers, version};

/// Compare the speed of durable writes in Folkmoot, etcd and Redis.
///
/// Starts one Folkmoot node with sled and one with redb. Also starts etcd and Redis, if they are installed. Then 1, 8
/// and 64 clients write values of 100 bytes to each server in turn. The results are the medians over all rounds. They
/// are compared with the time of one sync of the same disk.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench writes
  folkmoot-bench writes --rounds 3 --seconds 15
  folkmoot-bench writes --dir /var/tmp --json > figures.json")]
pub struct WritesArgs {
    /// The number of rounds
    #[arg(long, value_name = "N", default_value_t = ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The time for the writes of all rounds together
    #[arg(long, value_name = "N", default_value_t = SECONDS, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

const ROUNDS: u32 = 7;
const SECONDS: u32 = 55;

impl WritesArgs {
    pub fn new(quick: bool) -> Self {
        let (rounds, seconds) = if quick { (3, 12) } else { (ROUNDS, SECONDS) };
        Self { rounds, seconds, dir: None }
    }
}

pub async fn writes(args: &WritesArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let report = until_signal(measure(args, output)).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "writes": report });
    output.either(&answer, || report.text())
}

/// Runs the whole comparison. An early return drops the servers, which kills them.
pub async fn measure(args: &WritesArgs, output: Output) -> Result<Report, Error> {
    let data = Scratch::new(args.dir.clone())?;
    let dir = data.path();
    let (mut servers, mut notes) = (Vec::new(), Vec::new());
    let (mut nodes, mut peers) = (Vec::new(), Vec::new());
    for store in ["sled", "redb"] {
        let plan = Plan { names: vec![store.into()], dir: dir.into(), store: Some(store.into()), ..Plan::default() };
        let node = Process::start(&plan, 0, None).await?;
        servers.push(Server::new(&format!("Folkmoot {store}"), Protocol::Folkmoot, &node.ready.api));
        nodes.push(node);
    }
    for (system, note) in
        [(Protocol::Etcd, "is measured through gRPC."), (Protocol::Redis, "runs with `appendfsync always`.")]
    {
        match version(system).await {
            Ok(version) => {
                let started = Servers::start(system, 1, dir).await?;
                servers.push(started.client());
                peers.push(started);
                notes.push(format!("{} {version} {note}", system.name()));
            }
            Err(reason) => notes.push(reason),
        }
    }
    let rounds = run_rounds(args, &mut servers, dir, output).await;
    for node in nodes {
        node.kill().await;
    }
    for peer in peers {
        peer.kill().await;
    }
    Ok(Report::new(&servers, &rounds?, notes))
}

const SYNCS_PER_ROUND: u64 = 200;

async fn run_rounds(args: &WritesArgs, servers: &mut [Server], dir: &Path, output: Output) -> Result<Rounds, Error> {
    // All keys exist before the first round. Otherwise a slow server would create keys while a fast one replaces them.
    output.say(format!("durable writes: creating {KEYS} keys…"));
    for server in servers.iter_mut() {
        server.fill(KEYS).await?;
    }
    let count = servers.len();
    let length = Duration::from_secs(u64::from(args.seconds)) / args.rounds / (count * CLIENTS.len()) as u32;
    let mut rounds = Rounds::default();
    for round in 0..args.rounds as usize {
        output.say(format!("durable writes: round {} of {}", round + 1, args.rounds));
        rounds.appends.extend(sync::append(dir, 128, SYNCS_PER_ROUND)?);
        rounds.overwrites.extend(sync::overwrite(dir, 512, SYNCS_PER_ROUND)?);
        for clients in CLIENTS {
            // Each round begins with a different server.
            for index in (0..count).map(|turn| (round + turn) % count) {
                let (times, took) = servers[index].load(clients, length).await?;
                rounds.add(index, clients, &times, took);
            }
        }
    }
    Ok(rounds)
}

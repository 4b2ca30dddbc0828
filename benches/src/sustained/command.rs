//! The arguments, and the order of the parts.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;

use super::{backlog, rates, size};
use crate::client::Protocol;
use crate::command::profile;
use crate::measurement::{Measurement, table};
use crate::scratch::{Scratch, settle};
use crate::systems::{Servers, version};

pub(super) const CLIENTS: usize = 64;
const DOCUMENTS: u64 = 1_000_000;

/// Measure sustained writes to one node, beside etcd and Redis.
///
/// All writes are durable, and create documents of 100 bytes with random ids. Each measurement gets a new node, and all
/// directories stay until the end. A system that is not installed is left out. The defaults take about 25 minutes, and
/// need 30 GB of disk space. A missed target does not change the exit code.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench sustained
  folkmoot-bench sustained --only rates --seconds 60 --json > figures.json
  folkmoot-bench sustained --only backlog --documents 1000000
  folkmoot-bench sustained --only start --program target/dist/folkmoot")]
pub struct SustainedArgs {
    /// Run only these parts
    #[arg(long, value_name = "PART", value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// The length of one turn in `rates`. A round has six turns, or seven with Redis. `backlog` takes 40 times as long
    #[arg(long, value_name = "N", default_value_t = 15.0, value_parser = parse_seconds)]
    pub(super) seconds: f64,
    /// The rates and the start are the medians of this many rounds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) rounds: u32,
    /// The documents for `memory` and `start` [default: a million]. `backlog` overwrites its documents when it has this
    /// many [default: as many as fill half of the memory budget]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(super) documents: Option<u64>,
    /// The program that runs the nodes, to measure another build [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The highest rates of 64 writers, and the latencies at one rate. The systems take turns
    Rates,
    /// The memory for each document, and the longest hold of the lock
    Memory,
    /// The time from the start of a killed node to its first answer
    Start,
    /// The work that waits while batches arrive at the highest rate, and another thread keeps a core busy
    Backlog,
}

fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    text.parse::<f64>()
        .ok()
        .filter(|seconds| (0.01..=3_600.0).contains(seconds))
        .ok_or("give a number from 0.01 to 3600")
}

/// What all parts share.
#[derive(Debug)]
pub(super) struct Bench<'a> {
    pub args: &'a SustainedArgs,
    pub output: Output,
    /// The installed systems.
    pub systems: Vec<Protocol>,
    data: &'a Scratch,
    started: Cell<usize>,
}

impl Bench<'_> {
    /// Starts one node in a new directory.
    pub async fn start(&self, system: Protocol) -> Result<Servers, Error> {
        let dir = self.data.path().join(self.started.replace(self.started.get() + 1).to_string());
        let servers = Servers::start_with(system, 1, &dir, self.args.program.clone()).await?;
        settle();
        Ok(servers)
    }

    /// The directory that holds the data of all servers.
    pub fn dir(&self) -> &Path {
        self.data.path()
    }

    pub fn documents(&self) -> u64 {
        self.args.documents.unwrap_or(DOCUMENTS)
    }
}

pub async fn sustained(args: &SustainedArgs, output: Output) -> Result<(), Error> {
    let profile = args.program.as_deref().map_or_else(|| profile(output), profile_of);
    let data = Scratch::new(args.dir.clone())?;
    let mut figures = Vec::new();
    // The run is long, so a failure does not discard the earlier figures.
    let ended = until_signal(Box::pin(measure(args, &data, &mut figures, output))).await;
    let answer = json!({
        "version": env!("CARGO_PKG_VERSION"), "program": args.program, "profile": profile, "figures": figures,
    });
    let program = args.program.as_deref().unwrap_or(Path::new("this program")).display();
    output.either(&answer, || Block(format!("Nodes: {program}, profile {profile}.\n{}", table(&figures).0)))?;
    ended
}

async fn measure(
    args: &SustainedArgs,
    data: &Scratch,
    figures: &mut Vec<Measurement>,
    output: Output,
) -> Result<(), Error> {
    let mut systems = Vec::new();
    for system in [Protocol::Folkmoot, Protocol::Etcd, Protocol::Redis] {
        match version(system).await {
            Ok(_) => systems.push(system),
            Err(reason) => output.say(reason),
        }
    }
    let bench = Bench { args, output, systems, data, started: Cell::new(0) };
    for part in Part::value_variants().iter().filter(|part| args.only.is_empty() || args.only.contains(part)) {
        match part {
            Part::Rates => rates::measure(&bench, figures).await?,
            Part::Memory => size::memory(&bench, figures).await?,
            Part::Start => size::start(&bench, figures).await?,
            Part::Backlog => backlog::measure(&bench, figures).await?,
        }
    }
    Ok(())
}

/// Cargo puts a program into the directory of its profile. The program itself cannot tell `dist` from `release`.
fn profile_of(program: &Path) -> &'static str {
    let is_in = |profile: &&str| program.parent().is_some_and(|dir| dir.ends_with(profile));
    ["dist", "release", "checked", "debug"].into_iter().find(is_in).unwrap_or("unknown")
}

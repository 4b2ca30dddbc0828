//! The options, and the order of the parts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;

use super::{alone, compared};
use crate::command::profile;
use crate::measurement::{Measurement, table};
use crate::scratch::Scratch;
use crate::systems::Servers;
use crate::writes::Protocol;

/// Measure sustained writes and reads, beside etcd, Redis and nginx.
///
/// Each document has 100 bytes, and each write is durable. A system that is not installed is left out. The defaults
/// take about half an hour, and need 8 GB of memory.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench sustained
  folkmoot-bench sustained --seconds 30 --documents 100000 --json > figures.json
  folkmoot-bench sustained --parts reads,fleet --program target/dist/folkmoot")]
pub struct SustainedArgs {
    /// The time for which each system writes as fast as it can. Each other measurement takes a fifth of it
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Measure the memory and the lock with at least this many documents
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) documents: u32,
    /// The measurements to take
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "writes,reads,batches,fleet,embedded")]
    parts: Vec<Part>,
    /// The program that runs the nodes, to measure another build [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// 64 clients write new documents to each system. Then new nodes get 80 % of the lowest rate, and are filled
    Writes,
    /// 64 clients read over HTTP, in turns with nginx
    Reads,
    /// 8 clients write new documents through /v1/batch
    Batches,
    /// One of three nodes gets 300 patches per second. Measures the cost at the two others
    Fleet,
    /// Writes and reads of a node in this program, even with --program
    Embedded,
}

impl SustainedArgs {
    pub(super) fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// Starts the nodes in a new directory.
    pub(super) async fn start(&self, system: Protocol, nodes: usize) -> Result<(Scratch, Servers), Error> {
        let data = Scratch::new(self.dir.clone())?;
        let servers = Servers::start_with(system, nodes, data.path(), self.program.clone()).await?;
        Ok((data, servers))
    }
}

pub async fn sustained(args: &SustainedArgs, output: Output) -> Result<(), Error> {
    let own = profile(output);
    let profile = args.program.as_deref().map_or(own, profile_of);
    let mut figures = Vec::new();
    // The run is long, so a failure does not discard the earlier parts.
    let ended = until_signal(measure(args, &mut figures, output)).await;
    let answer = json!({
        "version": env!("CARGO_PKG_VERSION"), "program": args.program, "profile": profile, "embedded_profile": own,
        "figures": figures,
    });
    let program = args.program.as_deref().unwrap_or(Path::new("this program")).display();
    let title = format!("Nodes: {program}, profile {profile}. Embedded node: profile {own}.");
    output.either(&answer, || Block(format!("{title}\n{}", table(&figures).0)))?;
    ended
}

async fn measure(args: &SustainedArgs, figures: &mut Vec<Measurement>, output: Output) -> Result<(), Error> {
    for part in &args.parts {
        output.say(format!("{part:?}…"));
        figures.extend(match part {
            Part::Writes => compared::writes(args, output).await?,
            Part::Reads => compared::reads(args, output).await?,
            Part::Batches => alone::batches(args).await?,
            Part::Fleet => alone::fleet(args).await?,
            Part::Embedded => alone::embedded(args).await?,
        });
    }
    Ok(())
}

/// Cargo puts a program into the directory of its profile. The program itself cannot tell `dist` from `release`.
fn profile_of(program: &Path) -> &'static str {
    let is_in = |profile: &&str| program.parent().is_some_and(|dir| dir.ends_with(profile));
    ["dist", "release", "checked", "debug"].into_iter().find(is_in).unwrap_or("unknown")
}

//! `folkmoot-bench part`: takes one measurement for `peers` or `growth`, and prints it as JSON.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::{Value, json};

use crate::{core, growth, history};

/// Take one measurement in this process. `peers` and `growth` run this command.
#[derive(Debug, Clone, Args)]
pub struct PartArgs {
    part: Part,
    #[arg(value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    size: u32,
    /// An empty directory
    dir: PathBuf,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// All costs of a node with this many cells
    Cells,
    /// The time in ns to read a field of one of this many documents
    Field,
    /// The times in ms to read one and all of this many documents at a past time
    Past,
    /// All costs of a simulated cluster with this many nodes
    Nodes,
}

pub async fn part(args: &PartArgs, output: Output) -> Result<(), Error> {
    // A part can use gigabytes of memory for minutes, so it must stop when the benchmark is killed.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let measured = measure(args, output).await.map_err(|error| Error::Failed(error.to_string()))?;
    output.compact(&measured)
}

async fn measure(args: &PartArgs, output: Output) -> Result<Value, Box<dyn std::error::Error>> {
    let size = args.size as usize;
    Ok(match args.part {
        Part::Cells => json!(core::cell_costs(size, &args.dir, output).await?),
        Part::Field => json!(core::field_read_ns(size, output)),
        Part::Past => json!(history::past_ms(&args.dir, args.size.into()).await.map_err(|error| error.to_string())?),
        Part::Nodes => json!(growth::node_costs(size)?),
    })
}

//! Runs the measurements, and prints their table.

use std::path::PathBuf;

use clap::Args;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use super::{Measured, embedded, writes};
use crate::command::profile;
use crate::measurement::{Measurement, table};

/// Measure the cost of history and checkpoints.
///
/// Two nodes take turns at durable writes: one keeps history, and the other does not. Then a node in this process reads
/// the past and writes checkpoints. The targets apply to the default sizes. A run takes a few minutes.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench history
  folkmoot-bench history --dir /var/tmp --json > figures.json")]
pub struct HistoryArgs {
    /// The number of rounds
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// The durable writes in each turn. A node archives after 8 MiB of log, so short turns hide this cost
    #[arg(long, value_name = "N", default_value_t = 60_000, value_parser = clap::value_parser!(u64).range(1..1 << 32))]
    writes: u64,
    /// The number of documents for reads and checkpoints
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..1 << 23))]
    documents: u64,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub async fn history(args: &HistoryArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let failed = |error| Error::Failed(format!("the measurement failed: {error}"));
    let figures = until_signal(async { measure(args, output).await.map_err(failed) }).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &HistoryArgs, output: Output) -> Measured<Vec<Measurement>> {
    let (parent, _temporary) = directory(args.dir.clone())?;
    let data = tempfile::Builder::new().prefix("folkmoot-").tempdir_in(parent)?;
    let mut figures = writes::measure(data.path(), args.rounds, args.writes, output).await?;
    output.say(format!("reads and checkpoints of {} documents…", args.documents));
    figures.extend(embedded::measure(data.path(), args.rounds, args.documents).await?);
    Ok(figures)
}

//! Runs the measurements, and prints their table.

use std::path::PathBuf;

use clap::Args;
use folkmoot_contract::Durability;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::until_signal;
use folkmoot_node::Node;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use super::sqlite::Sqlite;
use super::{Measured, data, searches, writes};
use crate::command::profile;
use crate::measurement::{Measurement, table};

/// The node on the disk has at most this many documents. Storing more would take most of the run.
const DURABLE_DOCUMENTS_MAX: u64 = 50_000;

/// Measure searches with and without an index, and the cost of indexes for writes.
///
/// A node in this process keeps the documents in memory. If the program sqlite3 is installed, it gets the same data in
/// memory, and both must give the same results. The targets apply to the default size. A run takes about a minute, and
/// needs 2 GB of memory.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench find
  folkmoot-bench find --documents 100000 --json > figures.json")]
pub struct FindArgs {
    /// The number of documents
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(100..=2_000_000))]
    documents: u64,
    /// The number of rounds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// A directory on the disk for the durable writes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub async fn find(args: &FindArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let failed = |error| Error::Failed(format!("the measurement failed: {error}"));
    let figures = until_signal(async { measure(args, output).await.map_err(failed) }).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &FindArgs, output: Output) -> Measured<Vec<Measurement>> {
    let FindArgs { documents, rounds, .. } = *args;
    output.say(format!("writing {documents} documents…"));
    let mut sqlite = Sqlite::start(documents).await?;
    if sqlite.is_none() {
        output.say("the program sqlite3 is not installed, so there is no comparison with SQLite");
    }
    let node = Node::builder().history(None).start().await?;
    data::load(&node, documents).await?;
    output.say("searching…");
    let mut figures = searches::measure(&node, &mut sqlite, documents, rounds).await?;
    output.say("writing with and without indexes…");
    let plain = Node::builder().history(None).start().await?;
    data::load(&plain, documents).await?;
    figures.extend(measure_writes([plain, node], Durability::Memory, documents, rounds).await?);

    let (parent, _temporary) = directory(args.dir.clone())?;
    let dir = tempfile::Builder::new().prefix("folkmoot-").tempdir_in(parent)?;
    let documents = documents.min(DURABLE_DOCUMENTS_MAX);
    let start = |name: &str| Node::builder().data_dir(dir.path().join(name)).start();
    let nodes = [start("plain").await?, start("indexed").await?];
    for node in &nodes {
        data::load(node, documents).await?;
    }
    figures.extend(measure_writes(nodes, Durability::Local, documents, rounds).await?);
    Ok(figures)
}

async fn measure_writes(
    nodes: [Node; 2],
    durability: Durability,
    documents: u64,
    rounds: u64,
) -> Measured<[Measurement; 3]> {
    let figures = writes::measure(&nodes, durability, documents, rounds).await;
    for node in nodes {
        node.shutdown().await;
    }
    figures
}

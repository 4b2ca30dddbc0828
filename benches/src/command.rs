//! The command line. Without a subcommand, it runs the main measurements in turn.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use folkmoot_lab::processes::until_signal;
use folkmoot_node::runtime::huge_pages;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::measurement::{Measurement, table};
use crate::{
    cache, cluster, core, find, growth, headline, history, load, locks, nearest, part, peers, queues, replay, sockets,
    sustained, trial, writes,
};

/// Measure this build on this machine.
///
/// The first part measures the core in this process: clocks, ops, reads, writes, memory, catch-up and disks. Each
/// result is shown next to its target. The second part measures local clusters of 3 and 5 processes over HTTP. It
/// reports the replication delay, durable writes per second, network traffic, and the time to recover from a partition.
/// The third part is `folkmoot-bench writes`. It is left out if you use `--only` or `--store`.
/// Build with `--profile dist`. Compare results only if they come from the same run on the same machine.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "folkmoot-bench",
    version,
    max_term_width = 110,
    after_long_help = "\
Examples:
  folkmoot-bench --quick
  folkmoot-bench --only core
  folkmoot-bench headline --out results
  folkmoot-bench peers --out results
  folkmoot-bench growth --out results
  folkmoot-bench locks
  folkmoot-bench queues
  folkmoot-bench writes
  folkmoot-bench sustained
  folkmoot-bench history
  folkmoot-bench find
  folkmoot-bench nearest
  folkmoot-bench sockets
  folkmoot-bench cache
  folkmoot-bench metrics
  folkmoot-bench load --out load
  folkmoot-bench soak --out soak
  folkmoot-bench replay --workers openb_nodes.csv --tasks openb_pods.csv
  folkmoot-bench trial --workers openb_nodes.csv --tasks openb_pods.csv --out hour
  folkmoot-bench --store redb --json > figures.json"
)]
struct BenchArgs {
    /// Print data as JSON
    #[arg(long, global = true)]
    json: bool,
    /// Take fewer samples
    #[arg(long)]
    quick: bool,
    /// The store of the nodes
    #[arg(long, value_parser = ["sled", "redb", "memory"])]
    store: Option<String>,
    /// Measure only the core, or only whole clusters
    #[arg(long, value_name = "core|cluster", value_parser = ["core", "cluster"])]
    only: Option<String>,
    #[command(subcommand)]
    what: Option<What>,
}

#[derive(Debug, Clone, Subcommand)]
enum What {
    Headline(headline::HeadlineArgs),
    Peers(peers::PeersArgs),
    Growth(growth::GrowthArgs),
    #[command(hide = true)]
    Part(part::PartArgs),
    Locks(locks::LocksArgs),
    Queues(queues::QueuesArgs),
    Writes(writes::WritesArgs),
    Sustained(sustained::SustainedArgs),
    History(history::HistoryArgs),
    Find(find::FindArgs),
    Nearest(nearest::NearestArgs),
    Sockets(sockets::SocketsArgs),
    Cache(cache::CacheArgs),
    Metrics(crate::metrics::MetricsArgs),
    Load(load::LoadArgs),
    Soak(load::SoakArgs),
    Replay(replay::ReplayArgs),
    Trial(trial::TrialArgs),
}

/// Parses the command line, runs the benchmark, and prints errors to stderr.
pub fn main() -> ExitCode {
    // Some benchmarks measure this process, so it uses huge pages as a node does.
    huge_pages::suspend();
    let args = BenchArgs::parse();
    let output = Output { json: args.json };
    let Err(error) = run(args, output) else { return ExitCode::SUCCESS };
    if !matches!(error, Error::PipeClosed) {
        output.say(error.message());
    }
    ExitCode::from(error.code())
}

fn run(args: BenchArgs, output: Output) -> Result<(), Error> {
    // clap's `args_conflicts_with_subcommands` would also refuse `--json` before a subcommand.
    if args.what.is_some() && (args.quick || args.store.is_some() || args.only.is_some()) {
        return Err(Error::Usage("put the options after the name of the benchmark. Its --help lists them".to_owned()));
    }
    let runtime = Runtime::new().map_err(|error| Error::Failed(format!("cannot start the runtime: {error}")))?;
    runtime.spawn(huge_pages::resume_when_large());
    runtime.block_on(bench(args, output))
}

async fn bench(args: BenchArgs, output: Output) -> Result<(), Error> {
    match &args.what {
        Some(What::Headline(args)) => return Box::pin(headline::headline(args, output)).await,
        Some(What::Peers(args)) => return Box::pin(peers::peers(args, output)).await,
        Some(What::Growth(args)) => return Box::pin(growth::growth(args, output)).await,
        Some(What::Part(args)) => return Box::pin(part::part(args, output)).await,
        Some(What::Locks(args)) => return locks::locks(args, output).await,
        Some(What::Queues(args)) => return queues::queues(args, output).await,
        Some(What::Writes(args)) => return writes::writes(args, output).await,
        Some(What::Sustained(args)) => return Box::pin(sustained::sustained(args, output)).await,
        Some(What::History(args)) => return history::history(args, output).await,
        Some(What::Find(args)) => return find::find(args, output).await,
        Some(What::Nearest(args)) => return nearest::nearest(args, output).await,
        Some(What::Sockets(args)) => return sockets::sockets(args, output).await,
        Some(What::Load(args)) => return Box::pin(load::load(args, output)).await,
        Some(What::Soak(args)) => return Box::pin(load::soak(args, output)).await,
        Some(What::Replay(args)) => return until_signal(replay::replay(args, output)).await,
        Some(What::Trial(args)) => return Box::pin(trial::trial(args, output)).await,
        Some(What::Cache(args)) => return cache::cache(args, output).await,
        Some(What::Metrics(args)) => return crate::metrics::metrics(args, output).await,
        None => {}
    }
    let profile = profile(output);
    let figures = until_signal(measure(&args, output)).await?;
    let writes = match args.only.is_none() && args.store.is_none() {
        true => Some(until_signal(writes::measure(&writes::WritesArgs::new(args.quick), output)).await?),
        false => None,
    };
    let answer =
        json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures, "writes": writes });
    output.either(&answer, || match &writes {
        Some(writes) => Block(format!("{}\n\n{}", table(&figures).0, writes.text().0)),
        None => table(&figures),
    })
}

async fn measure(args: &BenchArgs, output: Output) -> Result<Vec<Measurement>, Error> {
    let mut figures = Vec::new();
    let (quick, wants) = (args.quick, |half: &str| args.only.as_deref().is_none_or(|only| only == half));
    if wants("core") {
        // Measure on another thread, so that Ctrl-C ends the command at once.
        let (done, measured) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || done.send(core::measure(quick, output)));
        let early = |_| Error::Failed(String::from("the measurement of the core ended early: see above"));
        figures.extend(measured.await.map_err(early)?);
    }
    if wants("cluster") {
        figures.extend(cluster::measure(args.store.as_ref(), quick, output).await?);
    }
    Ok(figures)
}

/// The profile of this build. Warns if it is a debug build.
pub(super) fn profile(output: Output) -> &'static str {
    if cfg!(debug_assertions) {
        output.say("This is a debug build, which is much slower than the packages. Build with --profile dist.");
    }
    env!("BUILD_PROFILE")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_example_of_the_help_is_valid() {
        let program = BenchArgs::command();
        for command in program.get_subcommands().chain([&program]).filter(|command| !command.is_hide_set()) {
            for example in command.get_after_long_help().unwrap().to_string().replace("\\\n", "").lines().skip(1) {
                let parsed = BenchArgs::try_parse_from(example.split_whitespace().take_while(|word| *word != ">"));
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
        }
    }
}

//! The command line.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use folkmoot_node::runtime::huge_pages;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use tokio::runtime::Runtime;

use crate::{calls, headline, heal, load, peers, sustained, tasks, trial};

/// Measure this build on this machine.
///
/// This program contains the code of the nodes, so it needs no installed `folkmoot`. `just bench` builds it as the
/// packages are built, and runs it. Compare results only if they come from the same machine.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "folkmoot-bench",
    version,
    max_term_width = 110,
    after_long_help = "\
Examples:
  folkmoot-bench headline --out results
  folkmoot-bench sustained --json > figures.json
  folkmoot-bench peers --out results
  folkmoot-bench tasks --out results
  folkmoot-bench heal --out results
  folkmoot-bench load --out load
  folkmoot-bench trial --workers openb_nodes.csv --tasks openb_pods.csv --out hour"
)]
struct BenchArgs {
    /// Print data as JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Clone, Subcommand)]
enum Benchmark {
    Headline(headline::HeadlineArgs),
    Sustained(sustained::SustainedArgs),
    Peers(peers::PeersArgs),
    Tasks(tasks::TasksArgs),
    Heal(heal::HealArgs),
    Load(load::LoadArgs),
    Trial(trial::TrialArgs),
    #[command(hide = true)]
    Calls(calls::CallsArgs),
}

/// Parses the command line, runs the benchmark, and prints errors to stderr.
pub fn main() -> ExitCode {
    // `headline` measures a node in this process, so it uses huge pages as a node does.
    huge_pages::suspend();
    let args = BenchArgs::parse();
    let output = Output { json: args.json };
    let Err(error) = run(&args.benchmark, output) else { return ExitCode::SUCCESS };
    if !matches!(error, Error::PipeClosed) {
        output.say(error.message());
    }
    ExitCode::from(error.code())
}

fn run(benchmark: &Benchmark, output: Output) -> Result<(), Error> {
    let runtime = Runtime::new().map_err(|error| Error::Failed(format!("cannot start the runtime: {error}")))?;
    runtime.spawn(huge_pages::resume_when_large());
    match benchmark {
        Benchmark::Headline(args) => runtime.block_on(headline::headline(args, output)),
        Benchmark::Sustained(args) => runtime.block_on(sustained::sustained(args, output)),
        Benchmark::Peers(args) => runtime.block_on(peers::peers(args, output)),
        Benchmark::Tasks(args) => runtime.block_on(tasks::tasks(args, output)),
        Benchmark::Heal(args) => runtime.block_on(heal::heal(args, output)),
        Benchmark::Load(args) => runtime.block_on(load::load(args, output)),
        Benchmark::Trial(args) => runtime.block_on(trial::trial(args, output)),
        Benchmark::Calls(args) => runtime.block_on(calls::calls(args)),
    }
}

/// The profile of this build. Warns if it is a debug build.
pub(super) fn profile(output: Output) -> &'static str {
    if cfg!(debug_assertions) {
        output.say("This is a debug build, which is much slower than the packages. Use `just bench`.");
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
        for command in program.get_subcommands().chain([&program]) {
            for example in command.get_after_long_help().unwrap().to_string().replace("\\\n", "").lines().skip(1) {
                let parsed = BenchArgs::try_parse_from(example.split_whitespace().take_while(|word| *word != ">"));
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
        }
    }
}

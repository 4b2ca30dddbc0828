//! The commands of `folkmoot sim`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use folkmoot_contract::base::shell;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_sim::workload::Recording;
use folkmoot_sim::{HookChoice, RunOptions};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::Signals;

use crate::sim::file::Read;
use crate::sim::{many, one};
use crate::source::list_built_in;
use crate::trace::TraceFiles;

/// Run the deterministic simulator.
///
/// A scenario file describes the nodes, the faults, the clients or your own actors, and what must hold. The seed
/// decides everything else. The simulator runs the same replica code as a real node, in virtual time, and checks the
/// invariants after every step.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = format!("\
Built-in scenarios:
{}
Examples:
  folkmoot sim run split-brain --seeds 1..10
  folkmoot sim run simulations  # every scenario, its own seeds
  folkmoot sim run simulations/everything-at-once.toml --seeds 1..5000
  folkmoot sim replay simulations/split-brain-heals.toml --seed 13
  folkmoot sim report simulations/split-brain-heals.toml --seed 13 --out run.html", list_built_in()))]
pub struct SimArgs {
    #[command(subcommand)]
    command: SimCommand,
}

#[derive(Debug, Clone, Subcommand)]
enum SimCommand {
    Run(many::RunArgs),
    /// Run one seed and print every step
    Replay(OneRun),
    Shrink(one::ShrinkArgs),
    Report(one::ReportArgs),
    #[cfg(debug_assertions)]
    Mutants(crate::sim::mutants::MutantsArgs),
}

/// Options that plant a known bug or make rare code paths more likely. Only a build with debug assertions has
/// these options.
#[derive(Debug, Clone, Args)]
pub struct Planted {
    /// Plant this bug in every node
    #[cfg_attr(debug_assertions, arg(long, value_name = "NAME", value_parser = mutant))]
    #[cfg_attr(not(debug_assertions), arg(skip))]
    mutant: Option<Mutant>,
    /// Take each rare code path with a probability of N/256
    #[cfg_attr(debug_assertions, arg(long, value_name = "N", default_value_t = 0))]
    #[cfg_attr(not(debug_assertions), arg(skip))]
    rare: u8,
}

#[cfg(debug_assertions)]
fn mutant(name: &str) -> Result<Mutant, String> {
    let known = || Mutant::ALL.iter().map(|mutant| mutant.name()).collect::<Vec<_>>().join(", ");
    Mutant::named(name).ok_or_else(|| format!("the known bugs are {}", known()))
}

impl Planted {
    pub fn options(&self) -> RunOptions {
        RunOptions { hooks: HookChoice { mutant: self.mutant, rare: self.rare }, ..RunOptions::default() }
    }

    /// The command that runs the seed again.
    pub fn replay(&self, scenario: &Path, seed: u64, recorded: &Recorded) -> String {
        let mut command = format!("folkmoot sim replay {} --seed {seed}", shell::path(scenario));
        if let (Some(workers), Some(tasks)) = (&recorded.workers, &recorded.tasks) {
            command += &format!(" --workers {} --tasks {}", shell::path(workers), shell::path(tasks));
        }
        command.extend(self.mutant.iter().map(|mutant| format!(" --mutant {}", mutant.name())));
        command.extend(Some(self.rare).filter(|rare| *rare > 0).map(|rare| format!(" --rare {rare}")));
        command
    }
}

/// A scenario and the seed to run it with.
#[derive(Debug, Clone, Args)]
pub struct OneRun {
    /// A TOML file, or a built-in scenario: split-brain, no-quorum, restarts, pauses or leader
    #[arg(value_name = "SCENARIO")]
    pub scenario: PathBuf,
    /// The seed
    #[arg(long, value_name = "N")]
    pub seed: u64,
    #[command(flatten)]
    pub recorded: Recorded,
    #[command(flatten)]
    pub planted: Planted,
}

/// The files of a cluster trace, for scenarios with `trace` in their workload mix.
#[derive(Debug, Clone, Args)]
pub struct Recorded {
    /// The machines of a cluster trace, for scenarios that replay one
    #[arg(long, value_name = "CSV", requires = "tasks")]
    workers: Option<PathBuf>,
    /// The tasks of the cluster trace
    #[arg(long, value_name = "CSV", requires = "workers")]
    tasks: Option<PathBuf>,
}

impl Recorded {
    pub fn read(&self) -> Result<Option<Recording>, Error> {
        let (Some(workers), Some(tasks)) = (&self.workers, &self.tasks) else { return Ok(None) };
        TraceFiles::recording(workers.clone(), tasks.clone()).map(Some)
    }

    /// Refuses a trace that none of the scenarios would replay.
    pub fn check_use(&self, scenarios: &[Read]) -> Result<(), Error> {
        if self.workers.is_some() && !scenarios.iter().any(|read| read.scenario.lacks_recording()) {
            return Err(Error::Usage("no scenario has `trace` in its `mix`: leave out --workers and --tasks".into()));
        }
        Ok(())
    }
}

pub async fn sim(args: SimArgs, output: Output) -> Result<(), Error> {
    if let SimCommand::Run(run) = &args.command {
        tokio::spawn(many::stop_at_signal(Signals::listen()?, run.stop.clone(), output));
    }
    // Simulations never yield, so they must not run on the threads of async tasks.
    let done = tokio::task::spawn_blocking(move || match args.command {
        SimCommand::Run(args) => many::run(&args, output),
        SimCommand::Replay(args) => one::replay(&args, output),
        SimCommand::Shrink(args) => one::shrink(&args, output),
        SimCommand::Report(args) => one::report(&args, output),
        #[cfg(debug_assertions)]
        SimCommand::Mutants(args) => crate::sim::mutants::mutants(&args, output),
    });
    done.await.map_err(|error| Error::Failed(format!("the simulation ended early: {error}")))?
}

//! The `chaos` command: its arguments, its runs, and the files that it writes.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_contract::base::shell;
use folkmoot_core::clock::Millis;
use folkmoot_sim::{Plan, Scenario, node_name};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, many};
use serde_json::json;

use crate::chaos::input::Setting;
use crate::chaos::program::Guards;
use crate::chaos::report::{ChaosReport, Series, is_page};
use crate::chaos::run::{Options, run};
use crate::cluster::directory;
use crate::driver::namespace;
use crate::processes::until_signal;
use crate::sim::file;
use crate::source::{Source, list_built_in};

/// Test your program on real nodes, with faults
///
/// Starts a cluster, and runs COMMAND once for each node. It gets the address of its node in $FOLKMOOT_API, and the name
/// in $FOLKMOOT_NODE. If it brings its own node, that one joins $FOLKMOOT_JOIN, and then shares the cuts of its copy's
/// node. The time of the scenario begins when each copy has sent a request or has joined. After the faults, the nodes
/// settle. The exit code is 9 if the command fails, if a rule of a schema, an invariant or an expectation is broken, or
/// if nothing was written during the faults. Writes that lose against concurrent ones fail no run, but are counted.
///
/// A worker that never ends gets SIGTERM 2 s after the last fault. If your command must end by itself, use --wait.
/// Without COMMAND, the workload of the scenario tests Folkmoot itself. Only faults of single packets need root.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = format!("\
Built-in scenarios:
{}
Examples:
  folkmoot chaos split-brain -- ./worker
  folkmoot chaos restarts --wait 30s --junit chaos.xml -- ./check.sh
  folkmoot chaos split-brain --print  # the text, as a start for your own scenario
  folkmoot chaos my.toml --repeat 10 --report run.html -- python3 worker.py", list_built_in()))]
pub struct ChaosArgs {
    /// A TOML file, or a built-in scenario: split-brain, no-quorum, restarts, pauses or leader
    #[arg(value_name = "SCENARIO", required_unless_present = "clean")]
    scenario: Option<PathBuf>,
    /// Your program, and its arguments
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<OsString>,
    /// Fail unless the command ends by itself, at most this long after the last fault
    #[arg(long, value_name = "DURATION", requires = "command")]
    wait: Option<Millis>,
    /// The seed for the choices that the scenario leaves open
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The number of runs. Each run uses the next seed
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    repeat: u64,
    /// The store of the nodes
    #[arg(long, value_name = "STORE", default_value = "sled", value_parser = ["sled", "redb", "memory"])]
    store: String,
    /// Keep data and logs in this new directory [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Write a report: JSON, or a page if FILE ends in .html. After several runs, the page shows the first failed one
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Write the results as JUnit XML, for CI
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Write all requests for locks and quorum fields as lines of JSON, for a checker of linearizability
    #[arg(long, value_name = "FILE", conflicts_with = "repeat")]
    history: Option<PathBuf>,
    /// Print the text of the scenario, and do not run it
    #[arg(long, conflicts_with_all = OF_A_RUN)]
    print: bool,
    /// Remove the network namespaces that killed runs have left, and run no scenario
    #[arg(long, conflicts_with_all = OF_A_RUN, conflicts_with_all = ["scenario", "print"])]
    clean: bool,
}

const OF_A_RUN: [&str; 8] = ["command", "seed", "repeat", "store", "dir", "report", "junit", "history"];

pub async fn chaos(args: ChaosArgs, output: Output) -> Result<(), Error> {
    let Some(path) = &args.scenario else { return clean(output) };
    let source = Source::read(path)?;
    if args.print {
        return output.line(Block(source.text.trim_end().to_owned()));
    }
    let scenario = source.scenario(&Setting {
        has_command: !args.command.is_empty(),
        has_disks: args.store != "memory",
        records_history: args.history.is_some(),
        obstacle: namespace::obstacle(),
    })?;
    if !scenario.actors.is_empty() {
        output.say("the command takes the place of the actors of the scenario");
    }
    // A signal cancels the run. Dropping its future ends the processes and removes the network.
    let guards = Guards::default();
    let reports = until_signal(run_all(&args, &scenario, &guards, output)).await;
    guards.wait().await;
    conclude(&args, &Series::of(&scenario.name, reports?), output)
}

fn clean(output: Output) -> Result<(), Error> {
    if let Some(why) = namespace::obstacle() {
        return Err(Error::Failed(format!("cannot remove network namespaces here: {why}")));
    }
    match namespace::clean()?.join(", ").as_str() {
        "" => output.say("there is nothing to remove"),
        gone => output.say(format!("removed {gone}")),
    }
    Ok(())
}

async fn run_all(
    args: &ChaosArgs,
    scenario: &Scenario,
    guards: &Guards,
    output: Output,
) -> Result<Vec<ChaosReport>, Error> {
    let mut reports = Vec::new();
    for number in 1..=args.repeat {
        let dir =
            args.dir.as_ref().map(|dir| if args.repeat == 1 { dir.clone() } else { dir.join(number.to_string()) });
        let plan = Plan::new(scenario, args.seed.wrapping_add(number - 1));
        if scenario.storm.is_some() && plan.scenario.faults.is_empty() {
            let seed = plan.seed;
            return Err(Error::Usage(format!("the storm has no fault with seed {seed}: shorten its `every`")));
        }
        let mut report = once(args, &plan, dir, guards, output).await?;
        if args.repeat > 1 {
            match output.json {
                true => output.say(report.line(number)),
                false => output.line(report.line(number))?,
            }
            if report.has_failed() {
                output.say(Block(report.text()));
            }
        }
        // Only one run can be on the page.
        if reports.iter().any(ChaosReport::has_failed) || !report.has_failed() && number < args.repeat {
            report.entries = Vec::new();
        }
        reports.push(report);
    }
    Ok(reports)
}

async fn once(
    args: &ChaosArgs,
    plan: &Plan,
    dir: Option<PathBuf>,
    guards: &Guards,
    output: Output,
) -> Result<ChaosReport, Error> {
    let (dir, _temporary) = directory(dir)?;
    if dir.join(node_name(0)).exists() {
        return Err(Error::Usage(format!("{} has the data of an earlier run: name a new directory", dir.display())));
    }
    let wait = args.wait.map(|wait| Duration::from_millis(wait.0));
    let mut report =
        run(plan, &Options { command: &args.command, wait, guards, dir: &dir, store: &args.store, output }).await?;
    if let Some(story) = &mut report.story {
        story.repeat = Some(args.again(plan.seed));
    }
    Ok(report)
}

/// Prints the results, and writes the files. A file that cannot be written hides no finding.
fn conclude(args: &ChaosArgs, series: &Series, output: Output) -> Result<(), Error> {
    let shown = series.repeats.iter().find(|report| report.has_failed()).or(series.repeats.last());
    let Some(shown) = shown else { return Ok(()) };
    let (json, text) = if args.repeat == 1 { (json!(shown), shown.text()) } else { (json!(series), series.text()) };
    let report = |path: &Path| if is_page(path) { shown.page() } else { format!("{json:#}\n") };
    let files = [
        args.report.as_ref().map(|path| file::write(path, &report(path))),
        args.junit.as_ref().map(|path| file::write(path, &series.junit())),
        args.history.as_ref().map(|path| file::write(path, &shown.history)),
    ];
    output.either(&json, || Block(text))?;
    let written: Result<(), Error> = files.into_iter().flatten().collect();
    if let (1.., Err(error)) = (series.failed, &written) {
        output.say(error.message());
    }
    match (series.failed, args.repeat) {
        (0, _) => written,
        (_, 1) => Err(Error::Oracle(format!("{} failed", many(shown.wrong().count() as u64, "check")))),
        (failed, repeat) => Err(Error::Oracle(format!("checks failed in {failed} of {repeat} runs"))),
    }
}

impl ChaosArgs {
    /// The command line that repeats one run.
    fn again(&self, seed: u64) -> String {
        let scenario = self.scenario.as_deref().map(shell::path).unwrap_or_default();
        let mut words = vec![format!("folkmoot chaos {scenario} --seed {seed}")];
        words.extend((self.store != "sled").then(|| format!("--store {}", self.store)));
        words.extend(self.wait.map(|wait| format!("--wait {wait}")));
        words.extend((!self.command.is_empty()).then(|| "--".to_owned()));
        words.extend(self.command.iter().map(|word| shell::quote(&word.to_string_lossy()).into_owned()));
        words.join(" ")
    }
}

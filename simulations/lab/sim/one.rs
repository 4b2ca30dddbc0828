//! Runs one seed: prints its steps, finds the smallest scenario that fails, or writes a page about the run.

use std::path::PathBuf;

use clap::Args;
use folkmoot_sim::report::json;
use folkmoot_sim::{Finding, RunOptions, RunOutcome};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};

use crate::sim::args::OneRun;
use crate::sim::{file, page};

/// Find the smallest scenario that still fails
///
/// Writes a scenario that fails with the same seed, and prints the command to run it. The new scenario has no random
/// parts (`storm` and `swarm`).
#[derive(Debug, Clone, Args)]
pub struct ShrinkArgs {
    #[command(flatten)]
    run: OneRun,
    /// Write the scenario here [default: SCENARIO-seed-N.toml]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Write a self-contained HTML page about one run
#[derive(Debug, Clone, Args)]
pub struct ReportArgs {
    #[command(flatten)]
    run: OneRun,
    /// Write the page to this file [default: SCENARIO-seed-N.html]
    #[arg(long, value_name = "FILE.html")]
    out: Option<PathBuf>,
}

/// Fails if an oracle found an error.
fn end(finding: Option<Finding>) -> Result<(), Error> {
    finding.map_or(Ok(()), |finding| {
        let Finding { oracle, node, at_us, text } = finding;
        Err(Error::Oracle(format!("the check `{oracle}` failed at {} ms on n{node}: {text}", at_us / 1_000)))
    })
}

fn run_one(run: &OneRun, record: bool) -> Result<RunOutcome, Error> {
    let mut read = file::read_one(&run.scenario)?;
    read.attach_recording(run.recorded.read()?.as_ref())?;
    Ok(folkmoot_sim::run(&read.scenario, run.seed, RunOptions { record, ..run.planted.options() }))
}

pub fn replay(run: &OneRun, output: Output) -> Result<(), Error> {
    let outcome = run_one(run, true)?;
    for drawn in &outcome.plan.drawn {
        output.say(format!("drawn: {drawn}"));
    }
    for entry in &outcome.entries {
        output.either(entry, || {
            let peer = entry.peer.map_or(String::new(), |peer| format!(" n{peer}"));
            let what = format!("{:?}", entry.what).to_lowercase();
            format!("{:>12.3} ms  n{:<3} {what:<13}{peer:<4} {}", entry.at_us as f64 / 1_000.0, entry.node, entry.text)
        })?;
    }
    output.say(format!("trace {:016x}, {} events", outcome.hash, outcome.tally.events));
    end(outcome.finding)
}

pub fn shrink(args: &ShrinkArgs, output: Output) -> Result<(), Error> {
    let outcome = run_one(&args.run, false)?;
    let Some(finding) = outcome.finding else {
        output.say("This run does not fail, so there is nothing to shrink.");
        return Ok(());
    };
    let options = args.run.planted.options();
    let shrunk = folkmoot_sim::shrink(&outcome.plan, finding.oracle, options);
    let text = shrunk.scenario.to_toml();
    let name = format!("{}-seed-{}.toml", shrunk.scenario.name, args.run.seed);
    let path = args.out.clone().unwrap_or_else(|| name.into());
    file::write(&path, &text)?;
    output.line(Block(text))?;
    output.say(Block(format!(
        "{} runs. {} of {} faults are left. It still fails:\n  {}",
        shrunk.runs,
        shrunk.scenario.faults.len(),
        outcome.plan.scenario.faults.len(),
        args.run.planted.replay(&path, args.run.seed),
    )));
    Ok(())
}

pub fn report(args: &ReportArgs, output: Output) -> Result<(), Error> {
    let outcome = run_one(&args.run, true)?;
    let name = format!("{}-seed-{}.html", outcome.plan.scenario.name, args.run.seed);
    let path = args.out.clone().unwrap_or_else(|| name.into());
    file::write(&path, &page(&json(&outcome)))?;
    output.say(format!("wrote {}", path.display()));
    end(outcome.finding)
}

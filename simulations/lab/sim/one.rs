//! Runs one seed: prints its steps, finds the smallest scenario that fails, or writes a page about the run.

use std::path::PathBuf;

use clap::Args;
use folkmoot_sim::fault::name_of;
use folkmoot_sim::{RunOptions, RunOutcome, node_name};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;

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

/// Tells the story of a run that failed, and fails.
fn end(outcome: &RunOutcome, output: Output) -> Result<(), Error> {
    let Some((finding, story)) = outcome.finding.as_ref().zip(outcome.story.as_ref()) else { return Ok(()) };
    output.either(&json!({ "story": story }), || Block(story.to_string()))?;
    Err(Error::Oracle(format!("the check `{}` failed with seed {}", finding.oracle, outcome.seed)))
}

fn run_one(run: &OneRun, record: bool) -> Result<RunOutcome, Error> {
    let mut read = file::read_simulated(&run.scenario)?;
    run.recorded.check_use(std::slice::from_ref(&read))?;
    read.attach_recording(run.recorded.read()?.as_ref())?;
    let mut outcome = folkmoot_sim::run(&read.scenario, run.seed, RunOptions { record, ..run.planted.options() });
    if let Some(story) = &mut outcome.story {
        story.repeat = Some(run.planted.replay(&run.scenario, run.seed, &run.recorded));
    }
    Ok(outcome)
}

pub fn replay(run: &OneRun, output: Output) -> Result<(), Error> {
    let outcome = run_one(run, true)?;
    for drawn in &outcome.plan.drawn {
        output.say(format!("drawn: {drawn}"));
    }
    for entry in &outcome.entries {
        output.either(entry, || {
            let node = node_name(entry.node);
            let what = name_of(entry.what);
            let peer = entry.peer.map(node_name);
            let ms = entry.at_us as f64 / 1_000.0;
            let peer = peer.unwrap_or_default();
            format!("{ms:>12.3} ms  {node:<7} {what:<12} {peer:<7} {}", entry.text)
        })?;
    }
    if outcome.dropped > 0 {
        output.say(format!("{} further steps are left out", outcome.dropped));
    }
    output.say(format!("trace {:016x}, {} events", outcome.hash, outcome.statistics.events));
    end(&outcome, output)
}

pub fn shrink(args: &ShrinkArgs, output: Output) -> Result<(), Error> {
    let outcome = run_one(&args.run, false)?;
    let Some(finding) = &outcome.finding else {
        let cause = "this seed does not fail, so there is nothing to shrink: find one with `folkmoot sim run`";
        return Err(Error::Failed(cause.into()));
    };
    let options = args.run.planted.options();
    let shrunk = folkmoot_sim::shrink(&outcome.plan, finding, options);
    let text = shrunk.scenario.to_toml();
    let name = format!("{}-seed-{}.toml", shrunk.scenario.name, args.run.seed);
    let path = args.out.clone().unwrap_or_else(|| name.into());
    file::write(&path, &text)?;
    output.line(Block(text))?;
    output.say(Block(format!(
        "{} runs. {} of {} faults and {} of {} writes are left. It still fails:\n  {}",
        shrunk.runs,
        shrunk.scenario.faults.len(),
        outcome.plan.scenario.faults.len(),
        shrunk.writes,
        outcome.statistics.writes,
        args.run.planted.replay(&path, args.run.seed, &args.run.recorded),
    )));
    Ok(())
}

pub fn report(args: &ReportArgs, output: Output) -> Result<(), Error> {
    let outcome = run_one(&args.run, true)?;
    let name = format!("{}-seed-{}.html", outcome.plan.scenario.name, args.run.seed);
    let path = args.out.clone().unwrap_or_else(|| name.into());
    file::write(&path, &page(&folkmoot_sim::report::json(&outcome)))?;
    output.say(format!("wrote {}", path.display()));
    end(&outcome, output)
}

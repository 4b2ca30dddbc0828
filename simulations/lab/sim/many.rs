//! `folkmoot sim run`: runs scenarios with many seeds.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use clap::Args;
use folkmoot_sim::exemption::Exemption;
use folkmoot_sim::probe::{FEATURES, Probe, Probes};
use folkmoot_sim::report::{Case, exemptions, junit};
use folkmoot_sim::scenario::parse_seeds;
use folkmoot_sim::story::Story;
use folkmoot_sim::{RunMetrics, RunOptions, RunOutcome, run_with_progress};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, word};
use folkmoot_terminal::signals::{Signals, stopped};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;

use crate::sim::args::{Planted, Recorded};
use crate::sim::file;
use crate::sim::file::Read;

/// Run scenarios over many seeds
///
/// Takes scenario files, or directories of them. The run starts with the seeds that have failed in the past. They are
/// listed in `seeds.txt`, in the directory of the scenario. The exit code is 9 if an oracle found an error. Ctrl-C ends
/// the run early, with a summary of the seeds that were run.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// TOML files, directories of them, or built-in scenarios: split-brain, no-quorum, restarts, pauses or leader
    #[arg(value_name = "SCENARIO", required = true)]
    scenarios: Vec<PathBuf>,
    /// The first and the last seed to run, like 1..5000 [default: the seeds in the scenario]
    #[arg(long, value_name = "FIRST..LAST", value_parser = parse_seeds)]
    seeds: Option<RangeInclusive<u64>>,
    /// The number of threads [default: one for each core]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
    /// Continue with the next seeds until you press Ctrl-C or a seed fails
    #[arg(long)]
    forever: bool,
    /// List the rare events that no seed reached, and exit with 1 if there are any
    #[arg(long)]
    probes: bool,
    /// For each seed, print how fast writes spread and how many bytes the nodes sent
    #[arg(long)]
    figures: bool,
    /// Write the results as JUnit
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    #[command(flatten)]
    recorded: Recorded,
    #[command(flatten)]
    planted: Planted,
    /// If this is true, the run starts no more seeds.
    #[arg(skip)]
    pub stop: Arc<AtomicBool>,
}

/// After the first Ctrl-C, the running seeds finish, but no new seed starts. The second Ctrl-C ends the process.
pub async fn stop_at_signal(mut signals: Signals, stop: Arc<AtomicBool>, output: Output) {
    signals.end().await;
    stop.store(true, Ordering::Relaxed);
    output.say("finishing the seeds that have begun; press Ctrl-C again to end at once");
    signals.second_interrupt().await;
    std::process::exit(130);
}

impl RunArgs {
    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// At most this many failures are printed for each scenario. The others are only counted.
const TOLD_MAX: usize = 10;

/// The sums over all runs.
#[derive(Debug, Default, Serialize)]
struct Sum {
    seeds: u64,
    failed: u64,
    events: u64,
    faults: u64,
    writes: u64,
    power_cuts: u64,
    kills: u64,
    past_answers: u64,
    messages: u64,
    virtual_s: f64,
    slowest_convergence_ms: u64,
    #[serde(skip)]
    probes: Probes,
}

impl Sum {
    fn add(&mut self, outcome: &RunOutcome) {
        self.seeds += 1;
        self.failed += u64::from(outcome.finding.is_some());
        self.events += outcome.statistics.events;
        self.faults += outcome.statistics.faults;
        self.writes += outcome.statistics.writes;
        self.power_cuts += outcome.statistics.power_cuts;
        self.kills += outcome.statistics.kills;
        self.past_answers += outcome.statistics.past_answers;
        self.messages += outcome.statistics.messages;
        self.virtual_s += outcome.took_us as f64 / 1e6;
        self.slowest_convergence_ms = self.slowest_convergence_ms.max(outcome.converged_us.unwrap_or(0) / 1_000);
        self.probes.add(&outcome.probes);
    }
}

pub fn run(args: &RunArgs, output: Output) -> Result<(), Error> {
    let mut scenarios = Vec::new();
    for path in &args.scenarios {
        scenarios.extend(file::read(path)?);
    }
    args.recorded.check_use(&scenarios)?;
    let recording = args.recorded.read()?;
    scenarios.iter_mut().try_for_each(|read| read.attach_recording(recording.as_ref()))?;
    let options = args.planted.options();
    let jobs = args.jobs.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from)).clamp(1, 1024);
    let mut sum = Sum::default();
    let mut cases = Vec::new();
    let started = Instant::now();
    for round in 0..if args.forever { u64::MAX } else { 1 } {
        if sum.failed > 0 || args.is_stopped() {
            break;
        }
        for read in scenarios.iter().take_while(|_| !args.is_stopped()) {
            let seeds = args.seeds.clone().unwrap_or_else(|| read.scenario.seeds());
            let shift = round.saturating_mul((seeds.end() - seeds.start()).saturating_add(1));
            let seeds = seeds.start().saturating_add(shift)..=seeds.end().saturating_add(shift);
            cases.extend(run_scenario(args, read, seeds, options, jobs, &mut sum, output)?);
        }
    }
    if let Some(path) = &args.junit {
        file::write(path, &junit(&cases))?;
    }
    if scenarios.iter().any(|read| read.scenario.swarm.is_some_and(|swarm| swarm.nodes.is_some())) {
        tell_meetings(&sum.probes, output)?;
    }
    conclude(args, &sum, started.elapsed().as_secs_f64(), output)?;
    if args.is_stopped() { Err(stopped()) } else { Ok(()) }
}

/// Runs the seeds of one scenario. Returns `None` if the run was stopped before the last seed.
fn run_scenario(
    args: &RunArgs,
    read: &Read,
    seeds: RangeInclusive<u64>,
    options: RunOptions,
    jobs: usize,
    sum: &mut Sum,
    output: Output,
) -> Result<Option<Case>, Error> {
    let scenario = &read.scenario;
    let name = &read.scenario.name;
    let first = *seeds.start();
    let last = *seeds.end();
    let started = Instant::now();
    let earlier: Vec<u64> = file::seeds_that_failed(read)?.into_iter().filter(|seed| !seeds.contains(seed)).collect();
    let style = ProgressStyle::with_template("{prefix:36} {wide_bar} {pos}/{len} seeds {per_sec} {msg}");
    let bar = ProgressBar::new((last - first).saturating_add(1 + earlier.len() as u64)).with_prefix(name.clone());
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut failures: Vec<(u64, Story)> = Vec::new();
    let mut take = |outcome: RunOutcome| {
        sum.add(&outcome);
        bar.inc(1);
        if args.figures {
            bar.suspend(|| tell_figures(&outcome, output));
        }
        let Some(mut story) = outcome.story else { return };
        let seed = outcome.seed;
        let again = args.planted.replay(&read.path, outcome.seed, &args.recorded);
        story.repeat = Some(again.clone());
        if failures.len() < TOLD_MAX {
            // The first story is told in full. The others are mostly like it.
            let mut text = match failures.is_empty() {
                true => format!("{name} seed {seed}: {story}"),
                false => {
                    format!("{name} seed {seed}: {}\n  {again}", word(story.text.lines().next().unwrap_or_default()))
                }
            };
            if !outcome.plan.drawn.is_empty() {
                text += &format!("\n  The seed chose: {}", outcome.plan.drawn.join(", "));
            }
            bar.suspend(|| output.say(Block(text)));
        }
        failures.push((seed, story));
        bar.set_message(format!("{} failed", failures.len()));
    };
    // One seed of a large cluster can take an hour.
    let progress = |second| {
        if first == last {
            bar.set_message(format!("at {second} s of virtual time"));
        }
    };
    let run_seed = |seed| run_with_progress(scenario, seed, options, progress);
    if !earlier.is_empty() {
        let seeds = earlier.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        output.say(format!("{name}: starting with the seeds that failed earlier: {seeds}"));
    }
    for seed in earlier.into_iter().take_while(|_| !args.is_stopped()) {
        take(run_seed(seed));
    }
    in_order(first..=last, jobs, &args.stop, run_seed, &mut take);
    bar.finish_and_clear();
    if args.is_stopped() {
        return Ok(None);
    }
    if failures.len() > TOLD_MAX {
        output.say(format!("{name}: and {} more seeds failed", failures.len() - TOLD_MAX));
    }
    let seconds = started.elapsed().as_secs_f64();
    let seeds = format!("{first}..{last}");
    let listed = failures
        .iter()
        .take(TOLD_MAX)
        .map(|(seed, story)| json!({ "seed": seed, "found": story.text, "story": story }));
    let line = json!({
        "scenario": name, "seeds": seeds, "failed": failures.len(), "seconds": seconds,
        "failures": listed.collect::<Vec<_>>(),
    });
    output.either(&line, || {
        let failed = failures.len();
        let rate = (last - first + 1) as f64 / seconds;
        format!("{name:36} seeds {seeds:<14} {failed:>5} failed  {seconds:>7.1} s  {rate:>6.1} seeds/s")
    })?;
    Ok(Some(Case { scenario: name.clone(), seeds, seconds, failures }))
}

fn tell_figures(outcome: &RunOutcome, output: Output) {
    let RunOutcome { seed, metrics, .. } = outcome;
    let RunMetrics { p50_ms, p99_ms, max_ms, deliveries, copies, control_bytes_per_node_s, .. } = metrics;
    // Continue if stdout is closed.
    let _ = output.either(&json!({"seed": seed, "figures": metrics}), || {
        let idle = metrics.idle_bytes_per_node_s;
        let megabytes = metrics.bytes as f64 / 1e6;
        let control = metrics.control_share * 100.0;
        format!(
            "seed {seed}: visible after {p50_ms:.1} / {p99_ms:.1} / {max_ms:.1} ms (p50, p99, last of {deliveries}); \
             {copies:.2} copies; {megabytes:.1} MB, {control:.1} % control traffic, {control_bytes_per_node_s:.0} \
             control bytes per node per second; {idle:.0} bytes per node per second before the writes"
        )
    });
}

/// Prints in how many runs each pair of features met.
fn tell_meetings(probes: &Probes, output: Output) -> Result<(), Error> {
    let meetings = probes.meetings();
    let names = FEATURES.map(|(name, _)| name);
    let pairs =
        || meetings.iter().zip(names).flat_map(|(row, a)| row.iter().zip(names).map(move |(runs, b)| (*runs, a, b)));
    let listed = pairs().map(|(runs, a, b)| json!({ "features": [b, a], "runs": runs }));
    output.either(&json!({ "meetings": listed.collect::<Vec<_>>() }), || {
        let cells = |row: &mut dyn Iterator<Item = u64>| String::from_iter(row.map(|cell| format!("{cell:>5}")));
        let mut text = format!("runs in which two features met\n{:18}{}\n", "", cells(&mut (1..names.len() as u64)));
        for ((row, name), number) in meetings.iter().zip(names).zip(1..) {
            text += &format!("{number:>2} {name:15}{}\n", cells(&mut row.iter().copied()));
        }
        let missing = pairs().filter(|(runs, ..)| *runs == 0).count();
        Block(text + &format!("{missing} of {} pairs never met", pairs().count()))
    })
}

/// Says how often the oracles have let a case pass that the manual allows.
fn tell_exemptions(probes: &Probes, output: Output) {
    let used = Exemption::ALL.iter().filter(|exemption| probes.uses(**exemption) > 0);
    let lines =
        String::from_iter(used.map(|it| format!("\n{:>9}  {} (docs/{})", probes.uses(*it), it.name(), it.page())));
    if !lines.is_empty() && !output.json {
        output.say(Block(format!("exemptions that the checks have used:{lines}")));
    }
}

fn conclude(args: &RunArgs, sum: &Sum, seconds: f64, output: Output) -> Result<(), Error> {
    let missed: Vec<&str> = sum.probes.missed().into_iter().map(Probe::name).collect();
    let line = json!({"sum": sum, "seconds": seconds, "probes_missed": missed, "exemptions": exemptions(&sum.probes)});
    tell_exemptions(&sum.probes, output);
    output.either(&line, || {
        let Sum { seeds, failed, events, faults, writes, virtual_s, slowest_convergence_ms, .. } = sum;
        let [seeds_per_s, events_per_s, faults_per_s] = [seeds, events, faults].map(|count| *count as f64 / seconds);
        format!(
            "{seeds} seeds, {failed} failed, in {seconds:.1} s: {seeds_per_s:.1} seeds/s, {events_per_s:.0} events/s, \
             {faults_per_s:.0} faults/s, {writes} writes; {:.0} virtual seconds for each real one; slowest convergence \
             {slowest_convergence_ms} ms",
            virtual_s / seconds,
        )
    })?;
    if args.probes && !missed.is_empty() {
        output.say(format!("never happened: {}", missed.join("; ")));
    }
    match (sum.failed, args.probes && !missed.is_empty()) {
        (0, false) => Ok(()),
        (0, true) => Err(Error::Failed(format!("{} probes were never reached", missed.len()))),
        (failed, _) => Err(Error::Oracle(format!("{failed} of {} seeds failed", sum.seeds))),
    }
}

/// The channel of [`in_order`] holds at most this many outcomes for each thread. If the channel is full, the threads
/// wait until `take` has handled an outcome.
const AHEAD_MAX: usize = 64;

/// Runs `work` for each number of `range` on `jobs` threads, and passes the results to `take` in order. No new work
/// starts after `stop` is set.
pub(super) fn in_order<T: Send>(
    range: RangeInclusive<u64>,
    jobs: usize,
    stop: &AtomicBool,
    work: impl Fn(u64) -> T + Sync,
    mut take: impl FnMut(T),
) {
    let first = *range.start();
    let left = Mutex::new(range);
    let (sender, receiver) = sync_channel(jobs * AHEAD_MAX);
    thread::scope(|scope| {
        for _ in 0..jobs {
            let sender = sender.clone();
            let left = &left;
            let work = &work;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let Some(at) = left.lock().ok().and_then(|mut left| left.next()) else { return };
                    if sender.send((at, work(at))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut due = first;
        let mut early = BTreeMap::new();
        for (at, result) in receiver {
            early.insert(at, result);
            while let Some(result) = early.remove(&due) {
                due = due.wrapping_add(1);
                take(result);
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_come_in_order() {
        let stop = AtomicBool::new(false);
        let mut taken = Vec::new();
        in_order(1..=500, 4, &stop, |n| n * 2, |n| taken.push(n));
        assert_eq!(taken, (1..=500).map(|n| n * 2).collect::<Vec<_>>());
        taken.clear();
        let work = |n| {
            stop.fetch_or(n == 100, Ordering::Relaxed);
            n
        };
        in_order(1..=u64::MAX, 4, &stop, work, |n| taken.push(n));
        assert!(taken.len() >= 100 && taken.iter().copied().eq(1..=taken.len() as u64), "a gap, or an early end");
    }
}

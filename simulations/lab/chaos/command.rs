//! The `chaos` command. It injects the faults of a scenario, and waits until all nodes have the same state. Then it
//! compares this state with the answers that the clients got.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use folkmoot_sim::scenario::Expectation;
use folkmoot_sim::trace::What;
use folkmoot_sim::workload::{COLLECTION, Kind, SCHEMA};
use folkmoot_sim::{Plan, Scenario};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, interval, sleep_until};

use crate::chaos::clients::Clients;
use crate::chaos::contest::Contest;
use crate::chaos::report::{Report, Series};
use crate::chaos::stage::Stage;
use crate::chaos::timeline::{Act, Timeline, entry};
use crate::chaos::verdict::Verdict;
use crate::chaos::{deciders, verdict};
use crate::cluster::directory;
use crate::driver::namespace;
use crate::driver::namespace::Hosts;
use crate::processes;
use crate::processes::{until_signal, wait_for_voters};
use crate::sim::file;

/// Run a scenario of the simulator on real processes
///
/// Each node is a process in its own network namespace. This needs root and iproute2. The command delays, drops and
/// blocks packets. It also pauses or kills processes, and restores old disks. It skips faults that are impossible on a
/// real machine, and lists them. The exit code is 9 if a check fails.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot chaos simulations/split-brain-heals.toml
  folkmoot chaos simulations/chaos/worst-case-20s.toml --store redb --report run.json
  folkmoot chaos simulations/networks-of-all-shapes.toml --report run.html
  folkmoot chaos simulations/chaos/vm-owner-is-cut-off.toml --repeat 20
  folkmoot chaos --clean  # remove what a killed run left behind")]
pub struct ChaosArgs {
    /// The scenario
    #[arg(value_name = "SCENARIO.toml", required_unless_present = "clean")]
    scenario: Option<PathBuf>,
    /// The seed of the plan and the workload
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The number of runs. Each run uses the next seed
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    repeat: u64,
    /// The store of the nodes: sled, redb or memory
    #[arg(long, value_name = "sled|redb|memory", default_value = "sled")]
    store: String,
    /// Keep data and logs here [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Write a report of all steps and results. The format is JSON, or HTML if FILE ends in .html
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Write all requests for locks and quorum fields as lines of JSON, for a checker of linearizability
    #[arg(long, value_name = "FILE", conflicts_with = "repeat")]
    history: Option<PathBuf>,
    /// Clean up after runs that were killed, and run no scenario
    #[arg(long)]
    clean: bool,
}

/// The default time limit for all nodes to reach the same state after the last fault.
const EQUAL_WITHIN: Duration = Duration::from_secs(30);

pub async fn chaos(args: ChaosArgs, output: Output) -> Result<(), Error> {
    if let Some(why) = namespace::obstacle() {
        return Err(Error::Failed(format!("chaos on real processes cannot run here: {why}")));
    }
    if args.clean {
        match namespace::clean()?.join(", ").as_str() {
            "" => output.say("there is nothing to remove"),
            gone => output.say(format!("removed {gone}")),
        }
        return Ok(());
    }
    let path = args.scenario.clone().unwrap_or_default();
    // Real runs are slow, so use exactly the faults in the scenario. The seed does not add or remove faults.
    let scenario = Scenario { swarm: None, extra_faults: Some(false), ..file::read_one(&path)?.scenario };
    // A signal cancels the run. Dropping its future ends the processes and removes the network.
    match args.repeat {
        1 => until_signal(once(&args, &scenario, output)).await,
        _ => until_signal(many_times(&args, &scenario, output)).await,
    }
}

async fn once(args: &ChaosArgs, scenario: &Scenario, output: Output) -> Result<(), Error> {
    let plan = Plan::new(scenario, args.seed);
    let report = run(args, args.dir.clone(), &plan, output).await?;
    let written = args.report.as_ref().map_or(Ok(()), |path| file::write(path, &report.for_file(path, &plan)));
    // Print the findings even if the report cannot be written.
    output.either(&json!(report), || Block(report.text()))?;
    match report.wrong().count() {
        0 => written,
        wrong => Err(Error::Oracle(format!("{wrong} checks failed on real processes"))),
    }
}

/// Prints a line after each run, and a summary at the end.
async fn many_times(args: &ChaosArgs, scenario: &Scenario, output: Output) -> Result<(), Error> {
    let mut reports = Vec::new();
    for number in 1..=args.repeat {
        let dir = args.dir.as_ref().map(|dir| dir.join(number.to_string()));
        let report = run(args, dir, &Plan::new(scenario, args.seed + number - 1), output).await?;
        match output.json {
            true => output.say(report.line(number)),
            false => output.line(report.line(number))?,
        }
        if report.wrong().next().is_some() {
            output.say(Block(report.text()));
        }
        reports.push(report);
    }
    let series = Series::of(&scenario.name, reports);
    let json = || serde_json::to_string_pretty(&series).unwrap_or_default();
    let written = args.report.as_ref().map_or(Ok(()), |path| file::write(path, &json()));
    output.either(&json!(series), || Block(series.text()))?;
    match series.failed {
        0 => written,
        failed => Err(Error::Oracle(format!("checks failed in {failed} of {} repeats", args.repeat))),
    }
}

async fn run(args: &ChaosArgs, dir: Option<PathBuf>, plan: &Plan, output: Output) -> Result<Report, Error> {
    let (dir, _temporary) = directory(dir)?;
    let timeline = &Timeline::of(plan);
    output.say(format!("links: {}", timeline.network));
    timeline.skipped.iter().for_each(|what| output.say(format!("not done on real processes: {what}")));
    let mut stage = start(args, &dir, plan, timeline).await?;
    let mut contest = match &plan.scenario.contest {
        Some(settings) => Some(Contest::open(settings, plan, &stage, &dir).await?),
        None => None,
    };
    if has(plan, Kind::Decide) {
        deciders::prepare(stage.client(0)?).await?;
    }
    let (start, mut report) = (Instant::now(), Report::new(plan, timeline));
    let clients = Arc::new(Clients::new(plan.seed, start, stage.clients()));
    clients.record_voters(&stage).await;
    let now_us = || start.elapsed().as_micros() as u64;
    let (acted, ()) =
        tokio::join!(act_out(&mut stage, contest.as_mut(), timeline, start, &mut report, output), clients.run(plan));
    acted?;
    let within = equal_within(&plan.scenario);
    let equal_at_us = stage.wait_equal(within).await.then(now_us);
    stage.check_processes();
    report.entries.extend(stage.alerts(start));
    report.entries.extend(equal_at_us.map(|at_us| entry(at_us, 0, What::Event, "all nodes are equal")));
    let quiet_ms = plan.scenario.workload.until.0.max(report.done.last().map_or(0, |(at_ms, _)| *at_ms));
    report.equal_after_ms = equal_at_us.map(|at_us| (at_us / 1_000).saturating_sub(quiet_ms));
    let late = equal_at_us.is_none();
    let late = late.then(|| format!("not all nodes are equal {} s after the last fault", within.as_secs()));

    let history = std::mem::take(&mut *clients.history.lock());
    let mut verdicts = verdict::evaluate(&stage, &history, timeline).await?;
    report.add_history(history);
    verdicts.push(Verdict::new("all nodes become equal", report.nodes, late.into_iter().collect()));
    verdicts.extend(stage.verdicts(report.nodes, report.done.len()));
    clients.record_voters(&stage).await;
    verdicts.extend(clients.check_verbs(&stage, output).await);
    args.history.iter().try_for_each(|path| file::write(path, &clients.recorder.lines()))?;
    if let Some(contest) = contest {
        let record = contest.close(&stage).await;
        verdicts.extend(record.evaluate());
        report.contest = Some(record.figures());
    }
    (report.memory_mib_max, report.packets) = (stage.memory_kib_max / 1024, stage.hosts.switch().tally.clone());
    report.close(verdicts, now_us());
    stage.close().await;
    Ok(report)
}

/// Starts the hosts and the nodes of a scenario, and waits until they are ready.
async fn start(args: &ChaosArgs, dir: &Path, plan: &Plan, timeline: &Timeline) -> Result<Stage, Error> {
    let hosts = Hosts::new(timeline.hosts, plan.scenario.network.clone(), plan.seed)?;
    let processes = processes::Plan {
        names: (0..timeline.hosts).map(|node| format!("n{node}")).collect(),
        dir: dir.to_owned(),
        store: Some(args.store.clone()),
        seats: hosts.seats(),
        node_flags: node_flags(&plan.scenario, timeline.hosts),
        ..processes::Plan::default()
    };
    let stage = Stage::open(processes, hosts, plan.scenario.cluster.nodes).await?;
    let schema: Value = serde_json::from_str(SCHEMA).unwrap_or_default();
    stage.client(0)?.call::<Value>(Method::PUT, &format!("/v1/schemas/{COLLECTION}"), &schema).await?;
    if has(plan, Kind::Lock) || has(plan, Kind::Decide) || plan.scenario.contest.is_some() {
        wait_for_voters(&eligible(&stage, &plan.scenario)).await?;
    }
    Ok(stage)
}

fn node_flags(scenario: &Scenario, hosts: usize) -> Vec<(usize, String)> {
    let regions = scenario.network.regions.iter().cycle().map(|region| format!("--region={region}"));
    let non_voting = scenario.cluster.non_voting.iter().map(|node| (*node, "--vote=off".to_owned()));
    (0..hosts).zip(regions).chain(non_voting).collect()
}

/// The clients of the nodes that can become voters. A node behind NAT only breaks the tie between two others.
fn eligible(stage: &Stage, scenario: &Scenario) -> Vec<folkmoot_client::Client> {
    let willing = stage.running().filter(|(node, _)| !scenario.cluster.non_voting.contains(node));
    let (behind_nat, reachable): (Vec<_>, Vec<_>) =
        willing.partition(|(node, _)| scenario.network.behind_nat.contains(node));
    let third = behind_nat.first().filter(|_| reachable.len() == 2);
    reachable.iter().chain(third).map(|(_, process)| process.client.clone()).collect()
}

fn has(plan: &Plan, kind: Kind) -> bool {
    plan.scenario.workload.mix.contains_key(&kind)
}

/// Returns the time limit for all nodes to reach the same state after the last fault.
fn equal_within(scenario: &Scenario) -> Duration {
    let expects = scenario.expects.iter().filter(|expect| expect.oracle == Expectation::Converged);
    let within = expects.filter_map(|expect| expect.within).map(|ms| Duration::from_millis(ms.0)).max();
    within.unwrap_or(EQUAL_WITHIN)
}

/// Executes each step of the timeline at its scheduled time.
async fn act_out(
    stage: &mut Stage,
    mut contest: Option<&mut Contest>,
    timeline: &Timeline,
    start: Instant,
    report: &mut Report,
    output: Output,
) -> Result<(), Error> {
    let now_us = || start.elapsed().as_micros() as u64;
    report.entries.extend(stage.running().map(|(node, _)| entry(0, node, What::Start, "serves")));
    let mut look = interval(Duration::from_secs(1));
    for step in &timeline.steps {
        let due = start + Duration::from_millis(step.at_ms);
        while Instant::now() < due {
            tokio::select! {
                () = sleep_until(due) => {}
                _ = look.tick() => stage.check_processes(),
            }
        }
        let from_us = now_us();
        if let Some(contest) = &mut contest {
            contest.before(&step.act).await;
        }
        stage.act(&step.act).await?;
        let at_us = now_us();
        output.say(format!("{:>8.1} s  {}", at_us as f64 / 1e6, step.words()));
        report.entries.extend(step.entries(from_us, at_us));
        if !matches!(step.act, Act::Notice(_)) {
            report.done.push((at_us / 1_000, step.words()));
        }
    }
    Ok(())
}

//! Runs a seed in three phases, called acts. In the first act, the faults happen. In the second act, all faults are
//! healed, and the nodes must agree before a deadline. In the third act, the data is deleted: see [`closing`](super::closing).

use std::panic::{AssertUnwindSafe, catch_unwind};

use folkmoot_core::engine::{LoadedStore, Replica};
use serde::Serialize;

use super::acting::Acting;
use super::ageing::check_first_day;
use super::closing::exempt_false_overviews;
use super::decisions;
use super::driver::Driver;
use super::exemption::Exemption;
use super::expectations::Expectations;
use super::fault::FaultKind;
use super::history;
use super::host::{EPOCH_MS, Host, Process};
use super::nat;
use super::oracle::durability::DiskEpoch;
use super::oracle::partitions::{self, Cut};
use super::oracle::{Finding, Verdict, ages, agreement, audit, conflicts, locks, members, wrong};
use super::plan::Plan;
use super::probe::{Probe, Probes};
use super::retention;
use super::run_metrics::RunMetrics;
use super::scenario::Scenario;
use super::simulation::Simulation;
use super::story::Story;
use super::trace::{Entry, Trace};
use super::world::{HookChoice, Statistics, World};

/// After the nodes agree, they must know the state of all members within this time.
const MEMBERS_KNOWN_WITHIN_MS: u64 = 8_000;
/// After the faults are healed, the simulator checks at this interval whether the nodes agree.
const LOOK_MS: u64 = 20;

/// The minimum start time and the minimum duration of a planned cut. The nodes must report a cut as a partition only if
/// it meets both limits. The first limit gives all nodes time to connect. The second limit gives the slowest failure
/// detector time to notice the cut.
const CUT_MS_MIN: (u64, u64) = (1_500, 4_000);
/// With more skew than this in both directions, two clocks can differ by more than a second.
const SKEW_MS_MAX: u64 = 500;

/// The result of one seed.
#[derive(Debug, Default)]
pub struct RunOutcome {
    /// The source of all randomness in the run.
    pub seed: u64,
    /// The hash of all steps. With the same build, a seed always gives the same hash.
    pub hash: u64,
    /// The first broken invariant. `None` if the run passed.
    pub finding: Option<Finding>,
    /// Why the run failed. `None` if it passed.
    pub story: Option<Story>,
    /// The duration of the run in virtual time.
    pub took_us: u64,
    /// The time that the nodes needed to agree after all faults and writes had ended.
    pub converged_us: Option<u64>,
    /// Counts of writes, messages and faults.
    pub statistics: Statistics,
    /// The rare situations that the run reached.
    pub probes: Probes,
    /// The measured delays and traffic.
    pub metrics: RunMetrics,
    /// The choices that the seed made.
    pub plan: Plan,
    /// The steps of the run. Empty without [`RunOptions::record`].
    pub entries: Vec<Entry>,
    /// The number of entries that were not kept.
    pub dropped: u64,
}

/// How to run a seed.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct RunOptions {
    /// If true, the run records every step for a report.
    pub record: bool,
    /// Changes the behaviour of the replicas, to test the checks themselves.
    #[serde(skip)]
    pub hooks: HookChoice,
}

/// Runs one seed of a scenario. A scenario that the simulator cannot run or judge is reported as a finding.
pub fn run(scenario: &Scenario, seed: u64, options: RunOptions) -> RunOutcome {
    run_with_progress(scenario, seed, options, |_| ())
}

/// Like [`run`]. Calls `progress` with the virtual time in seconds, once a second, until the faults are healed.
pub fn run_with_progress(scenario: &Scenario, seed: u64, options: RunOptions, progress: impl Fn(u64)) -> RunOutcome {
    match scenario.check_simulated() {
        Ok(()) => run_caught(Plan::new(scenario, seed), options, &progress),
        Err(mistake) => failed("scenario", mistake.cause, Plan { scenario: scenario.clone(), seed, drawn: Vec::new() }),
    }
}

/// The outcome of a run of which only the plan is left.
fn failed(oracle: &'static str, text: String, plan: Plan) -> RunOutcome {
    let story = Some(Story { text: text.clone(), ..Story::default() });
    let finding = Some(Finding { oracle, node: 0, at_us: 0, text });
    RunOutcome { seed: plan.seed, finding, story, plan, ..RunOutcome::default() }
}

/// Runs the plan of a seed, or a changed copy of it. A panic in the code under test is reported as a finding.
pub fn run_plan(plan: Plan, options: RunOptions) -> RunOutcome {
    run_caught(plan, options, &|_| ())
}

fn run_caught(plan: Plan, options: RunOptions, progress: &dyn Fn(u64)) -> RunOutcome {
    let again = plan.clone();
    catch_unwind(AssertUnwindSafe(|| run_acts(plan, options, progress))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        failed("panic", format!("the run ended with a panic: {text}"), again)
    })
}

fn run_acts(plan: Plan, options: RunOptions, progress: &dyn Fn(u64)) -> RunOutcome {
    let trace = if options.record { Trace::recording() } else { Trace::default() };
    let hurt_us = plan.scenario.calm_ms() * 1_000;
    let mut simulation = Simulation::new(plan, options.hooks, trace);
    for second in 1..=hurt_us / 1_000_000 {
        simulation.run_until(second * 1_000_000);
        progress(second);
    }
    simulation.run_until(hurt_us);
    let driver = &mut simulation.driver;
    driver.expectations.on_calm(&mut driver.world);
    driver.programs.leased.check_on_calm(&mut driver.world);
    if driver.world.finding.is_some() {
        let metrics = driver.world.metrics();
        return outcome_of(simulation.driver.world, None, metrics);
    }
    driver.world.probes.stop_counting_meetings();
    simulation.faults.heal_all(driver);
    let converged_us = simulation.second_act(hurt_us);
    let metrics = simulation.driver.world.metrics();
    if converged_us.is_some() {
        simulation.third_act();
    }
    outcome_of(simulation.driver.world, converged_us, metrics)
}

fn outcome_of(mut world: World, converged_us: Option<u64>, metrics: RunMetrics) -> RunOutcome {
    world.probes.reached_if(Probe::AckUnknown, world.promises.unknown > 0);
    let hash = world.trace.hash();
    let story = world.story();
    let leases = if world.trace.is_recording() { world.evidence.leases.entries(world.now_us) } else { Vec::new() };
    let (mut entries, dropped) = world.trace.into_entries();
    if !leases.is_empty() {
        entries.splice(..0, leases);
        entries.sort_by_key(|entry| entry.at_us);
    }
    RunOutcome {
        seed: world.plan.seed,
        hash,
        finding: world.finding,
        story,
        took_us: world.now_us,
        converged_us,
        statistics: world.statistics,
        probes: world.probes,
        metrics,
        plan: world.plan,
        entries,
        dropped,
    }
}

impl Simulation {
    /// Waits until all remaining nodes agree, then checks that they still agree later.
    fn second_act(&mut self, healed_us: u64) -> Option<u64> {
        let deadline_us = healed_us.saturating_add(self.driver.world.plan.scenario.converged_within().as_us());
        if !self.lift_fences(deadline_us) {
            // A replica stays fenced, so the nodes cannot agree.
            return None;
        }
        if !self.pursue(deadline_us, LOOK_MS * 1_000, |driver| nodes_agree(&driver.world), |_| ()) {
            Expectations::fail_to_converge(&mut self.driver.world);
        }
        let world = &mut self.driver.world;
        if world.finding.is_some() {
            return None;
        }
        let converged_us = world.now_us - healed_us;
        self.check_members();
        nat::check_voters(self);
        self.check_attempts();
        self.settle_tasks_of_actors();
        self.check_views();
        self.check_sessions();
        self.check_shares();
        retention::undrain_all(&mut self.driver);
        super::locks::decide_at_end(self);
        decisions::read_at_end(self);
        self.end_all_tasks();
        self.run_all_vms();
        self.clients.messages.receive_all(&mut self.driver.world);
        history::ask_past_at_end(self);
        let world = &mut self.driver.world;
        // The nodes must still agree later, and their disks must have the same state.
        // A node may have written a partition report since they agreed. If its batch was lost, they differ now.
        let agreed_at = nodes_agree(world).then(|| clocks(world));
        self.run_until(self.driver.world.now_us + 1_500_000);
        // Wait for late changes. A disk that was slow may still be busy with an old write. Writes of a frozen replica
        // arrive only by catch-up, so the other nodes may have agreed without them. A new signed head of an audit may
        // still be in flight. Its arrival changes the clocks.
        let is_settled = |driver: &Driver| {
            let may_differ = driver.world.divergence_is_planned() || Some(clocks(&driver.world)) != agreed_at;
            let is_busy = disks_write(&driver.world) || joins(&driver.world) || Acting::actors_are_busy(&driver.world);
            !is_busy && (!may_differ || nodes_agree(&driver.world)) && !has_unreported_partitions(&driver.world)
        };
        self.pursue(self.driver.world.now_us + 10_000_000, LOOK_MS * 1_000, is_settled, |_| ());
        self.check_end();
        Some(converged_us)
    }

    /// Without voters, nobody hears from all members of a large cluster.
    fn check_members(&mut self) {
        let verdict = |driver: &Driver| {
            let running = driver.world.hosts.iter().filter(|host| host.is_up()).map(|host| host.node).collect();
            if driver.world.has_quorum() { members::check(driver.world.staying_replicas(), &running) } else { Ok(()) }
        };
        self.pursue(
            self.driver.world.now_us + MEMBERS_KNOWN_WITHIN_MS * 1_000,
            100_000,
            |driver| verdict(driver).is_ok(),
            |_| (),
        );
        let last = verdict(&self.driver);
        if last.is_err() && !exempt_false_overviews(&mut self.driver.world) {
            self.driver.world.record_verdict(0, last);
        }
    }

    fn check_end(&mut self) {
        let world = &mut self.driver.world;
        let stayers = world.stayers();
        if world.finding.is_none() && !nodes_agree(world) {
            world.record_verdict(0, wrong("agreement", "the nodes were equal and differ again, although nobody wrote"));
        }
        let verdicts = [
            locks::check_ballots(world.hosts.iter().filter_map(|host| host.replica())),
            agreement::check_bytes(world.staying_replicas()),
            conflicts::check_alike(world.staying_replicas()),
            partitions::check_alike(world.staying_replicas()),
        ];
        verdicts.into_iter().for_each(|verdict| world.record_verdict(0, verdict));
        self.check_partition();
        let world = &mut self.driver.world;
        for host in stayers.iter().copied() {
            let verdict = world.hosts[host].replica().map_or(Ok(()), |replica| world.decided.check_published(replica));
            world.record_verdict(host, verdict);
        }
        self.driver.programs.placements.check_at_end(world, &stayers);
        for host in stayers.iter().copied() {
            let verdict = world.hosts[host].replica().map_or(Ok(()), |replica| ages::check(replica, world.now(host)));
            world.record_verdict(host, verdict);
        }
        let in_use: Vec<_> = stayers.iter().map(|host| world.disk_epoch(*host)).collect();
        let shadow = stayers.iter().find_map(|host| Some(&world.hosts[*host].process.as_ref()?.shadow));
        world.probes.exempt_if(Exemption::LostDisk, shadow.is_some_and(|shadow| world.promises.is_any_lost(shadow)));
        self.clients.repeats.check_at_end(world, &in_use);
        self.clients.laws.check_at_end(world, &self.driver.programs.retention);
        for host in stayers {
            self.driver.world.collect_probes(host);
            let Some(process) = &self.driver.world.hosts[host].process else { continue };
            let verdict = self.check_process(process, &in_use);
            self.driver.world.record_verdict(host, verdict);
            self.check_disk(host);
        }
        let world = &mut self.driver.world;
        self.driver.programs.acting.check_at_end(world);
        self.driver.expectations.check_at_end(world, &self.driver.programs.tasks);
        self.checkpoints.check_disaster(world);
    }

    fn check_process(&self, Process { replica, shadow, .. }: &Process, in_use: &[DiskEpoch]) -> Verdict {
        let world = &self.driver.world;
        shadow.check_entries(replica, &world.ledger)?;
        check_first_day(world, replica)?;
        conflicts::check_list(replica)?;
        self.driver.sessions.increments.check_all(replica, shadow)?;
        if shadow.is_blind() { Ok(()) } else { world.promises.check(in_use, shadow, &world.ledger) }
    }

    /// Checks that the disk contains the state of the node.
    fn check_disk(&mut self, host: usize) {
        let Some(digest) = self.driver.world.hosts[host].replica().map(|replica| replica.state().digest()) else {
            return;
        };
        let verdict = match self.driver.world.load(host) {
            Ok(loaded) if loaded.state.digest() == digest => return self.check_audit(host, &loaded),
            Ok(_) => wrong(
                "durability",
                "long after the last write, the state on the disk differs from the state of the node",
            ),
            Err(damage) => wrong("durability", format!("the disk cannot be read: {damage}")),
        };
        self.driver.world.record_verdict(host, verdict);
    }

    /// Checks that the audit on the disk is the one that the node signed. Skips a node if its disk was changed, if the
    /// node was cloned, or if it is hostile.
    fn check_audit(&mut self, host: usize, loaded: &LoadedStore) {
        let world = &mut self.driver.world;
        let at = &world.hosts[host];
        let node = at.node;
        let fresh = u64::from(world.plan.scenario.cluster.acquainted);
        let twice = world.hosts.iter().any(|other| other.copy_of.is_some() && other.node == node);
        if world.probes.exempt_if(Exemption::LyingMember, at.fork.is_some() || at.attack.is_some())
            || world.probes.exempt_if(Exemption::CopiedDirectory, twice)
            || world.probes.exempt_if(Exemption::AuditOfChangedDisk, at.disk.epoch > fresh)
        {
            return;
        }
        let rows = loaded.audit.iter().map(|(key, row)| (key.as_slice(), row.as_slice()));
        let verdict = match audit::check(node, &*at.keys, rows, world.staying_replicas()) {
            Err(verdict) => verdict,
            Ok(report) => {
                world.probes.reached_if(Probe::AuditProven, report.anchors > 0);
                Ok(())
            }
        };
        world.record_verdict(host, verdict);
    }

    /// If a cut was the only fault, checks that the nodes report it as a partition.
    fn check_partition(&mut self) {
        let world = &mut self.driver.world;
        let (Some(cut), Some(replica)) = (planned_cut(world), world.hosts[0].replica()) else {
            return;
        };
        let verdict = partitions::check_planned(&cut, replica, &world.ledger);
        world.probes.reached(Probe::PartitionReported);
        let is_skewed = world.plan.scenario.cluster.skew_ms > SKEW_MS_MAX;
        if verdict.is_err() && !world.probes.exempt_if(Exemption::SkewedPartitionReport, is_skewed) {
            world.record_verdict(0, verdict);
        }
    }
}

fn disks_write(world: &World) -> bool {
    let will_commit = |replica: &Replica| !replica.disk().durable().covers_all(replica.state().clock());
    world.hosts.iter().any(|host| host.stays && !host.disk.in_flight.is_empty())
        || world.staying_replicas().any(will_commit)
}

fn nodes_agree(world: &World) -> bool {
    let replicas = world.staying_replicas();
    let up = replicas.clone().count() == world.stayers().len();
    let members = replicas.clone().all(|replica| replica.cluster().is_some());
    // If one node has the data of the cluster, all nodes must get it.
    let data_spread = replicas.clone().all(|replica| replica.membership().has_data())
        || !replicas.clone().any(|replica| replica.membership().has_data());
    up && members && data_spread && !joins(world) && agreement::agree(replicas)
}

/// True if a node joins a catch-up. Equal nodes do that too, while a batch waits for an op that a crash has lost.
fn joins(world: &World) -> bool {
    world.staying_replicas().any(|replica| replica.state().join_stage().is_some())
}

/// True if a node has not yet reported a partition that has ended.
fn has_unreported_partitions(world: &World) -> bool {
    world.staying_replicas().any(|replica| replica.partitions().has_unreported())
}

fn planned_cut(world: &World) -> Option<Cut> {
    let [fault] = &world.plan.scenario.faults[..] else { return None };
    let groups = fault.groups.as_ref()?;
    let heal = fault.heal?;
    let calm = |host: &Host| host.generation == 1 && !host.disturbed;
    let covered = groups.iter().map(Vec::len).sum::<usize>() == world.hosts.len();
    let long = fault.at.0 >= CUT_MS_MIN.0 && heal.0 >= fault.at.0 + CUT_MS_MIN.1;
    if fault.kind != FaultKind::Partition || !covered || !long || !world.hosts.iter().all(calm) {
        return None;
    }
    let sides = groups.iter().map(|group| group.iter().map(|host| world.hosts[*host].node).collect());
    Some(Cut { from_us: fault.at.as_us(), until_us: heal.as_us(), epoch_ms: EPOCH_MS, sides: sides.collect() })
}

/// The sum of all sequence numbers in the clocks of the remaining nodes. It changes with every op that arrives.
fn clocks(world: &World) -> u64 {
    world.staying_replicas().flat_map(|replica| replica.state().clock().iter()).map(|(_, seq)| seq).sum()
}

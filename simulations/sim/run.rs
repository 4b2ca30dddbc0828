//! Runs a seed in two phases, called acts. In the first act, the faults happen. In the second act, all faults are
//! healed, and the nodes must agree before a deadline.

use std::panic::{AssertUnwindSafe, catch_unwind};

use folkmoot_core::engine::{Loaded, Replica};
use serde::Serialize;

use super::fault::FaultKind;
use super::host::{EPOCH_MS, Host, Process};
use super::oracle::durability::DiskEpoch;
use super::oracle::partitions::{self, Cut};
use super::oracle::{Finding, Verdict, ages, agreement, audit, conflicts, locks, members, wrong};
use super::plan::Plan;
use super::probe::{Probe, Probes};
use super::run_metrics::RunMetrics;
use super::scenario::Scenario;
use super::story::Story;
use super::trace::{Entry, Trace};
use super::workload::COUNTER;
use super::world::{HookChoice, Tally, World};

/// After the nodes agree, they must know the state of all members within this time.
const MEMBERS_KNOWN_WITHIN_MS: u64 = 8_000;
/// After the faults are healed, the simulator checks at this interval whether the nodes agree.
const LOOK_MS: u64 = 20;

/// The minimum start time and the minimum duration of a planned cut. The nodes must report a cut as a partition only if
/// it meets both limits. The first limit gives all nodes time to connect. The second limit gives the slowest failure
/// detector time to notice the cut.
const CUT_MS_MIN: (u64, u64) = (1_500, 4_000);
/// If the scenario allows more clock skew than this, the report of a planned cut is not checked.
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
    pub tally: Tally,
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
    match scenario.check_simulated() {
        Ok(()) => run_plan(Plan::new(scenario, seed), options),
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
    let again = plan.clone();
    catch_unwind(AssertUnwindSafe(|| run_acts(plan, options))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        failed("panic", format!("the run ended with a panic: {text}"), again)
    })
}

fn run_acts(plan: Plan, options: RunOptions) -> RunOutcome {
    let trace = if options.record { Trace::recording() } else { Trace::default() };
    let mut world = World::new(plan, options.hooks, trace);
    let hurt_ms = world.plan.scenario.calm_ms();
    world.run_until(hurt_ms * 1_000);
    let lacks_data = |host: &usize| world.hosts[*host].replica().is_some_and(|replica| !replica.has_data());
    world.expectations.not_joined = world.stayers().into_iter().filter(lacks_data).collect();
    if world.finding.is_some() {
        return world.outcome(None);
    }
    world.heal_all();
    let converged_us = world.second_act(hurt_ms * 1_000);
    world.outcome(converged_us)
}

impl World {
    /// Waits until all remaining nodes agree, then checks that they still agree later.
    fn second_act(&mut self, healed_us: u64) -> Option<u64> {
        let deadline_us = healed_us.saturating_add(self.plan.scenario.converged_within().us());
        if !self.lift_fences(deadline_us) {
            // A replica stays fenced, so the nodes cannot agree.
            return None;
        }
        if !self.pursue(deadline_us, LOOK_MS * 1_000, Self::agreed, |_| ()) {
            self.fail_to_converge();
        }
        if self.finding.is_some() {
            return None;
        }
        let converged_us = self.now_us - healed_us;
        self.check_members();
        self.check_voters();
        self.decide_at_end();
        self.read_decisions_at_end();
        self.end_all_tasks();
        self.run_all_vms();
        self.receive_all_messages();
        self.ask_past_at_end();
        // The nodes must still agree later, and their disks must have the same state.
        // A node may have written a partition report since they agreed. If its batch was lost, they differ now.
        let agreed = self.agreed().then(|| self.clocks());
        self.run_until(self.now_us + 1_500_000);
        // Wait for late changes. A disk that was slow may still be busy with an old write. Writes of a frozen replica
        // arrive only by catch-up, so the other nodes may have agreed without them. A new audit anchor may still be in
        // flight. Its arrival changes the clocks.
        let is_settled = |world: &Self| {
            let may_differ = world.faults.divergence_is_planned() || Some(world.clocks()) != agreed;
            let is_busy = world.disks_write() || world.actors_are_busy();
            !is_busy && (!may_differ || world.agreed()) && !world.has_unreported_partitions()
        };
        self.pursue(self.now_us + 10_000_000, LOOK_MS * 1_000, is_settled, |_| ());
        self.check_end();
        Some(converged_us)
    }

    /// Without voters, nobody hears from all members of a large cluster.
    fn check_members(&mut self) {
        let verdict = |world: &Self| {
            let running = world.hosts.iter().filter(|host| host.is_up()).map(|host| host.node).collect();
            if world.has_quorum() { members::check(world.staying_replicas(), &running) } else { Ok(()) }
        };
        self.pursue(self.now_us + MEMBERS_KNOWN_WITHIN_MS * 1_000, 100_000, |world| verdict(world).is_ok(), |_| ());
        self.record_verdict(0, verdict(self));
    }

    fn disks_write(&self) -> bool {
        let will_commit = |replica: &Replica| !replica.durable().covers_all(&replica.state().clock);
        self.hosts.iter().any(|host| host.stays && !host.disk.in_flight.is_empty())
            || self.staying_replicas().any(will_commit)
    }

    fn agreed(&self) -> bool {
        let replicas = self.staying_replicas();
        let up = replicas.clone().count() == self.stayers().len();
        let members = replicas.clone().all(|replica| replica.cluster().is_some());
        // If one node has the data of the cluster, all nodes must get it.
        let data_spread = replicas.clone().all(Replica::has_data) || !replicas.clone().any(Replica::has_data);
        up && members && data_spread && agreement::agree(replicas)
    }

    fn check_end(&mut self) {
        let stayers = self.stayers();
        if self.finding.is_none() && !self.agreed() {
            self.record_verdict(0, wrong("agreement", "the nodes were equal and differ again, although nobody wrote"));
        }
        let verdicts = [
            locks::check_ballots(self.hosts.iter().filter_map(|host| host.replica())),
            agreement::check_bytes(self.staying_replicas()),
            conflicts::check_alike(self.staying_replicas()),
            partitions::check_alike(self.staying_replicas()),
        ];
        verdicts.into_iter().for_each(|verdict| self.record_verdict(0, verdict));
        self.check_partition();
        for host in stayers.iter().copied() {
            let verdict = self.hosts[host].replica().map_or(Ok(()), |replica| self.decided.check_published(replica));
            self.record_verdict(host, verdict);
        }
        self.check_placements_at_end(&stayers);
        for host in stayers.iter().copied() {
            let verdict = self.hosts[host].replica().map_or(Ok(()), |replica| ages::check(replica, self.now(host)));
            self.record_verdict(host, verdict);
        }
        let in_use: Vec<_> = stayers.iter().map(|host| self.disk_epoch(*host)).collect();
        self.check_repeats_at_end(&in_use);
        self.check_laws_at_end();
        for host in stayers {
            self.collect_probes(host);
            let Some(process) = &self.hosts[host].process else { continue };
            let verdict = self.check_process(process, &in_use);
            self.record_verdict(host, verdict);
            self.check_disk(host);
        }
        self.check_own_program_at_end();
        self.check_expectations();
        self.check_disaster();
    }

    fn check_process(&self, Process { replica, shadow, .. }: &Process, in_use: &[DiskEpoch]) -> Verdict {
        shadow.check_entries(replica, &self.ledger)?;
        self.check_first_day(replica)?;
        conflicts::check_list(replica)?;
        self.clients.increments.check_all(COUNTER, replica, shadow)?;
        if shadow.is_blind() { Ok(()) } else { self.promises.check(in_use, shadow, &self.ledger) }
    }

    /// Checks that the disk contains the state of the node.
    fn check_disk(&mut self, host: usize) {
        let Some(digest) = self.hosts[host].replica().map(|replica| replica.state().digest()) else { return };
        let verdict = match self.load(host) {
            Ok(loaded) if loaded.state.digest() == digest => return self.check_audit(host, &loaded),
            Ok(_) => wrong(
                "durability",
                "long after the last write, the state on the disk differs from the state of the node",
            ),
            Err(damage) => wrong("durability", format!("the disk cannot be read: {damage}")),
        };
        self.record_verdict(host, verdict);
    }

    /// Checks that the audit on the disk is the one that the node signed. Skips a node if its disk was changed, if the
    /// node was cloned, or if it is hostile.
    fn check_audit(&mut self, host: usize, loaded: &Loaded) {
        let at = &self.hosts[host];
        let (node, fresh) = (at.node, u64::from(self.plan.scenario.cluster.acquainted));
        let twice = self.hosts.iter().any(|other| other.copy_of.is_some() && other.node == node);
        if at.disk.epoch > fresh || twice || at.fork.is_some() || at.attack.is_some() {
            return;
        }
        let rows = loaded.audit.iter().map(|(key, row)| (key.as_slice(), row.as_slice()));
        let verdict = match audit::check(node, &*at.keys, rows, self.staying_replicas()) {
            Err(verdict) => verdict,
            Ok(report) => {
                self.probes.reached_if(Probe::AuditProven, report.anchors > 0);
                Ok(())
            }
        };
        self.record_verdict(host, verdict);
    }

    /// True if a node has not yet reported a partition that has ended.
    fn has_unreported_partitions(&self) -> bool {
        self.staying_replicas().any(|replica| replica.cuts().has_unreported())
    }

    /// If a cut was the only fault, checks that the nodes report it as a partition.
    fn check_partition(&mut self) {
        let (Some(cut), Some(replica)) = (self.planned_cut(), self.hosts[0].replica()) else { return };
        let verdict = partitions::check_planned(&cut, replica, &self.ledger);
        self.probes.reached(Probe::PartitionTold);
        self.record_verdict(0, verdict);
    }

    fn planned_cut(&self) -> Option<Cut> {
        let [fault] = &self.plan.scenario.faults[..] else { return None };
        let (groups, heal) = (fault.groups.as_ref()?, fault.heal?);
        let calm = |host: &Host| {
            host.generation == 1 && !host.disturbed && host.replica().is_some_and(|replica| !replica.in_tree())
        };
        let covered = groups.iter().map(Vec::len).sum::<usize>() == self.hosts.len();
        let long = fault.at.0 >= CUT_MS_MIN.0 && heal.0 >= fault.at.0 + CUT_MS_MIN.1;
        let skewed = self.plan.scenario.cluster.skew_ms > SKEW_MS_MAX;
        if fault.kind != FaultKind::Partition || !covered || !long || skewed || !self.hosts.iter().all(calm) {
            return None;
        }
        let sides = groups.iter().map(|group| group.iter().map(|host| self.hosts[*host].node).collect());
        Some(Cut { from_us: fault.at.us(), until_us: heal.us(), epoch_ms: EPOCH_MS, sides: sides.collect() })
    }

    /// The sum of all sequence numbers in the clocks of the remaining nodes. It changes with every op that arrives.
    fn clocks(&self) -> u64 {
        self.staying_replicas().flat_map(|replica| replica.state().clock.iter()).map(|(_, seq)| seq).sum()
    }

    fn outcome(mut self, converged_us: Option<u64>) -> RunOutcome {
        self.probes.reached_if(Probe::AckUnknown, self.promises.unknown > 0);
        let (hash, metrics, story) = (self.trace.hash(), self.metrics(), self.story());
        let (entries, dropped) = self.trace.into_entries();
        RunOutcome {
            seed: self.plan.seed,
            hash,
            finding: self.finding,
            story,
            took_us: self.now_us,
            converged_us,
            tally: self.tally,
            probes: self.probes,
            metrics,
            plan: self.plan,
            entries,
            dropped,
        }
    }
}

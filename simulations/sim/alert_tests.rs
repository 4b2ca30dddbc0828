//! Tests of the built-in alerts. Each test causes a real condition in a simulated cluster, and every node samples and
//! evaluates once a second, as a real node does. `tests/it/daemon/alerts.rs` covers what needs a real host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use folkmoot_core::clock::Millis;
use folkmoot_core::engine::{Input, Mutant, Replica};
use folkmoot_fleet::alerts::{CheckpointAge, Evaluator, HostFacts, Rules, Sampler, State};

use super::conflict_actions::ConflictActions;
use super::disk::DiskFault;
use super::plan::Plan;
use super::probe::Probe;
use super::scenario::Scenario;
use super::simulation::Simulation;
use super::trace::Trace;
use super::workload::ConflictAction;
use super::world::{HookChoice, World};

/// The default interval of a real node's checkpoints.
const CHECKPOINT_EVERY_MS: u64 = 300_000;
/// The alert of an event fires for 15 minutes by default. The tests of faults do not wait for that long.
const SHORT_EVENTS: &str = "diverged.keep = '3s'\nmended.keep = '3s'\nforked.keep = '3s'\nforged.keep = '3s'\n\
                            cloned.keep = '3s'\nrolled_back.keep = '3s'\nset_back.keep = '3s'\n";

struct Watched {
    simulation: Simulation,
    rules: Rules,
    /// By host and generation.
    watchers: BTreeMap<(usize, u64), Watcher>,
    /// The kinds that have fired and that were resolved, each with the host.
    fired: BTreeSet<(String, usize)>,
    resolved: BTreeSet<(String, usize)>,
    checkpoints: u64,
}

/// The alerts of one process.
struct Watcher {
    sampler: Sampler,
    evaluator: Evaluator,
    checkpoint_ms: u64,
}

impl Watched {
    fn new(scenario: &Scenario, seed: u64, tuning: &str, mutant: Option<Mutant>) -> Self {
        let simulation = Simulation::new(Plan::new(scenario, seed), HookChoice { mutant, rare: 0 }, Trace::default());
        let rules = Rules::new(&toml::from_str(tuning).unwrap(), None).unwrap();
        Self {
            simulation,
            rules,
            watchers: BTreeMap::new(),
            fired: BTreeSet::new(),
            resolved: BTreeSet::new(),
            checkpoints: 0,
        }
    }

    /// `tables` are the tables of a scenario.
    fn of(tables: &str) -> Self {
        Self::new(&scenario(tables), 1, SHORT_EVENTS, None)
    }

    fn world(&self) -> &World {
        &self.simulation.driver.world
    }

    fn run_until(&mut self, second: u64) -> &mut Self {
        while self.world().now_us < second * 1_000_000 {
            self.simulation.run_until(self.world().now_us + 1_000_000);
            assert_eq!(self.world().finding, None);
            (0..self.world().hosts.len()).for_each(|host| self.evaluate(host));
        }
        self
    }

    fn evaluate(&mut self, index: usize) {
        let now = self.world().now(index);
        let host = &mut self.simulation.driver.world.hosts[index];
        let Some(process) = &mut host.process else { return };
        // The oracle of the past visits all ops every few seconds. A day would take too long with it.
        process.history = None;
        let watcher = self.watchers.entry((index, host.generation)).or_insert_with(|| Watcher {
            sampler: Sampler::default(),
            evaluator: Evaluator::new(self.rules.clone()),
            checkpoint_ms: now.mono_ms(),
        });
        let is_due = now.mono_ms() >= watcher.checkpoint_ms + CHECKPOINT_EVERY_MS;
        if is_due && matches!(host.disk.fault, DiskFault::None) && process.replica.checkpoint(None, None, now).is_ok() {
            watcher.checkpoint_ms = now.mono_ms();
            self.checkpoints += 1;
        }
        let age = CheckpointAge { age_ms: now.mono_ms() - watcher.checkpoint_ms, every_ms: CHECKPOINT_EVERY_MS };
        let facts = HostFacts { checkpoint: Some(age), ..HostFacts::default() };
        let sample = watcher.sampler.sample(&process.replica, &facts, now);
        for alert in watcher.evaluator.evaluate(sample.conditions, now) {
            println!(
                "{} s, {}, {}: {}",
                self.world().now_us / 1_000_000,
                crate::node_name(index),
                alert.state,
                alert.condition.text
            );
            let list = if alert.state == State::Firing { &mut self.fired } else { &mut self.resolved };
            list.insert((alert.condition.kind, index));
        }
    }

    /// The alerts that fire now in the running processes, like `n0 lag node-3`.
    fn firing(&self) -> Vec<String> {
        let runs = |(host, generation): &(usize, u64)| self.world().hosts[*host].generation == *generation;
        let mut lines = Vec::new();
        for ((host, _), watcher) in self.watchers.iter().filter(|(process, _)| runs(process)) {
            for alert in watcher.evaluator.active().iter().filter(|alert| alert.state == State::Firing) {
                let line = format!("{} {} {}", crate::node_name(*host), alert.condition.kind, alert.condition.subject);
                lines.push(line.trim_end().to_owned());
            }
        }
        lines.sort();
        lines
    }

    #[track_caller]
    fn expect(&mut self, second: u64, firing: &[&str]) -> &mut Self {
        assert_eq!(self.run_until(second).firing(), firing, "at {second} s");
        self
    }

    /// Checks that each kind has fired and was resolved, and that nothing fires any more.
    #[track_caller]
    fn expect_over(&mut self, second: u64, kinds: &[&str]) {
        self.expect(second, &[]);
        for kind in kinds {
            assert!(self.resolved.iter().any(|(resolved, _)| resolved == kind), "{kind}: {:?}", self.resolved);
        }
    }
}

fn scenario(tables: &str) -> Scenario {
    Scenario::parse(&format!("version = 1\nname = 'alerts'\nextra_faults = false\n{tables}")).unwrap()
}

fn file(name: &str) -> Scenario {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../{name}.toml"));
    let scenario = Scenario::parse(&std::fs::read_to_string(path).unwrap()).unwrap();
    Scenario { extra_faults: Some(false), swarm: None, ..scenario }
}

#[test]
fn a_partition_fires_on_both_sides_and_no_quorum_only_on_the_small_side() {
    let cut = "fault = [{ at = '3s', kind = 'isolate', node = 2, heal = '25s' }]\nworkload.rate = 5";
    let firing = [
        "node-1 partition",
        "node-1 voter_lost node-3",
        "node-2 partition",
        "node-2 voter_lost node-3",
        "node-3 no_quorum",
        "node-3 partition",
        "node-3 voter_lost node-1",
        "node-3 voter_lost node-2",
    ];
    Watched::of(cut).expect(3, &[]).expect(20, &firing).expect_over(30, &["partition", "no_quorum", "voter_lost"]);
}

#[test]
fn a_dead_voter_fires_but_a_quick_restart_does_not() {
    let mut cluster = Watched::of(
        "fault = [{ at = '3s', kind = 'kill', node = 1, heal = '4s' },
                  { at = '9s', kind = 'kill', node = 1, heal = '16s' }]
         workload.rate = 5",
    );
    assert!(cluster.run_until(9).fired.is_empty(), "{:?}", cluster.fired);
    cluster.expect(15, &["node-1 voter_lost node-2", "node-3 voter_lost node-2"]).expect_over(19, &["voter_lost"]);
}

#[test]
#[ignore = "slow"]
fn among_forty_members_all_nodes_report_the_one_that_is_off_and_no_other() {
    let mut cluster = Watched::of("cluster.nodes = 40\nworkload.rate = 1");
    assert!(cluster.run_until(30).fired.is_empty(), "{:?}", cluster.fired);
    // A gateway has the most links. Its loss changes the relay trees.
    let replica = |host: &usize| cluster.world().hosts[*host].replica().unwrap();
    let others = (0..40).filter(|host| !replica(host).consensus().is_voter(&replica(host).id().node));
    let off = others.max_by_key(|host| replica(host).membership().wanted_links().len()).unwrap();
    cluster.simulation.driver.stop(off, true);
    let wanted = (0..40).filter(|host| *host != off).map(|host| ("partition".to_owned(), host));
    assert_eq!(cluster.run_until(50).fired, wanted.collect());
    for second in 51..75 {
        let world = cluster.run_until(second).world();
        assert!(
            world.other_replicas(off).all(|replica| replica.membership().unreachable() == [world.hosts[off].node]),
            "{second} s"
        );
    }
    cluster.simulation.driver.start(off);
    cluster.expect_over(85, &["partition"]);
}

#[test]
fn a_node_that_cannot_join_says_so() {
    let cut = "fault = [{ at = '0s', kind = 'isolate', node = 1, heal = '65s' }]
               cluster.nodes = 2\nworkload.rate = 0";
    Watched::of(cut).expect(55, &[]).expect(64, &["node-2 not_joined"]).expect_over(68, &["not_joined"]);
}

#[test]
fn a_wrong_clock_fires_although_nobody_writes() {
    let skew = "fault = [{ at = '3s', kind = 'skew', node = 1, ms = 8000, heal = '21s' }]\nworkload.rate = 0";
    Watched::of(skew)
        .expect(20, &["node-1 skewed node-2", "node-3 skewed node-2"])
        .expect_over(36, &["skewed", "clock_behind"]);
}

#[test]
fn a_full_disk_fires_on_its_node_and_the_others_see_it_lag() {
    let full = "fault = [{ at = '3s', kind = 'disk-full', node = 2, heal = '50s' }]
                workload = { rate = 2, until = '50s' }";
    Watched::of(full)
        .expect(30, &["node-3 storage_failed"])
        .expect(49, &["node-1 lag node-3", "node-2 lag node-3", "node-3 storage_failed"])
        .expect_over(60, &["lag", "storage_failed"]);
}

#[test]
fn a_link_that_breaks_again_and_again_does_not_hide_the_lag() {
    let mut cluster = Watched::of(
        "fault = [{ at = '3s', kind = 'disk-full', node = 2, heal = '60s' },
                  { at = '15s', kind = 'isolate', node = 2, heal = '20s' },
                  { at = '30s', kind = 'isolate', node = 2, heal = '35s' },
                  { at = '45s', kind = 'isolate', node = 2, heal = '50s' }]
         workload = { rate = 2, until = '60s' }",
    );
    cluster.expect(58, &["node-1 lag node-3", "node-2 lag node-3", "node-3 storage_failed"]);
    assert!(!cluster.resolved.contains(&("lag".to_owned(), 0)), "the alert must not flap");
    cluster.expect_over(70, &["lag", "voter_lost"]);
}

#[test]
fn the_time_in_which_a_member_was_away_is_no_lag() {
    let mut cluster = Watched::of(
        "fault = [{ at = '3s', kind = 'disk-full', node = 2, heal = '120s' },
                  { at = '5s', kind = 'disk-full', node = 1, heal = '120s' },
                  { at = '5s', kind = 'isolate', node = 1, heal = '60s' }]
         workload = { rate = 2, until = '120s' }",
    );
    let mut lags = |second| cluster.run_until(second).firing().contains(&"node-1 lag node-2".to_owned());
    assert_eq!([lags(85), lags(115)], [false, true]);
}

#[test]
fn checkpoints_become_stale_while_they_cannot_be_written() {
    let full = "fault = [{ at = '400s', kind = 'disk-full', node = 0, heal = '1270s' }]
                cluster.nodes = 1\nworkload.rate = 0";
    let mut cluster = Watched::new(&scenario(full), 1, "storage_failed.enabled = false", None);
    cluster.expect(1_255, &[]).expect(1_265, &["node-1 checkpoint_stale"]).expect_over(1_275, &["checkpoint_stale"]);
}

#[test]
fn conflicts_of_a_partition_are_a_backlog_until_somebody_resolves_them() {
    let mut cluster = Watched::of(
        "fault = [{ at = '2s', kind = 'isolate', node = 1, heal = '5s' }]
         cluster.nodes = 2\nworkload = { mix = { contested = 1 }, rate = 100, keys = 48, from = '2s', until = '4s' }",
    );
    cluster.expect(300, &[]).expect(315, &["node-1 conflict_backlog", "node-2 conflict_backlog"]);
    while let Some(action) =
        ConflictActions::default().plan(&mut cluster.simulation.driver.world, 0, ConflictAction::Settle)
    {
        cluster.simulation.driver.write(0, &[action.write]);
    }
    cluster.expect_over(322, &["conflict_backlog"]);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs debug assertions, for the planted bugs")]
fn a_divergence_fires_until_it_is_repaired() {
    let fork = scenario(
        "fault = [{ at = '1s', kind = 'hostile', does = 'fork', node = 3, heal = '1200ms' },
                  { at = '9s', kind = 'kill', node = 3 }]
         cluster.nodes = 4\nworkload.rate = 0\nlimits.self_check_ms = 1000",
    );
    Watched::new(&fork, 1, SHORT_EVENTS, None).expect_over(25, &["diverged", "mended", "forked"]);
    let firing = Watched::new(&fork, 1, SHORT_EVENTS, Some(Mutant::NeverMended)).run_until(25).firing();
    assert!(firing.iter().any(|alert| alert.contains("diverged")), "without a repair, the alert stays: {firing:?}");
}

#[test]
fn a_forged_write_fires() {
    let forge = "fault = [{ at = '1s', kind = 'hostile', does = 'forge', node = 2, heal = '2s' }]\nworkload.rate = 5";
    Watched::of(forge).expect_over(8, &["forged"]);
}

#[test]
fn copied_and_restored_disks_fire() {
    let load = "workload = { rate = 20, until = '7s' }";
    let clone = "fault = [{ at = '2s', kind = 'clone', node = 2, heal = '6s' },
                          { at = '3s', kind = 'isolate', node = 2, heal = '4s' }]";
    Watched::of(&format!("{clone}\n{load}")).expect_over(15, &["cloned"]);
    let rewind = "fault = [{ at = '5s', kind = 'rewind', node = 1, ms = 3000 }]";
    Watched::of(&format!("{rewind}\n{load}")).expect_over(15, &["rolled_back", "set_back"]);
}

#[test]
fn a_restored_voter_that_is_alone_is_not_voting() {
    let alone = "fault = [{ at = '4s', kind = 'isolate', node = 1, heal = '9s' },
                          { at = '5s', kind = 'restore', node = 1, ms = 1000 }]\nworkload.rate = 5";
    Watched::of(alone).expect_over(20, &["not_voting"]);
}

#[test]
fn a_fence_fires_until_it_is_lifted() {
    let fences = "workload = { mix = { set = 8, fence = 1 }, rate = 10, from = '2s', until = '15s' }";
    let mut cluster = Watched::of(fences);
    assert!(cluster.run_until(16).simulation.lift_fences(20_000_000));
    cluster.expect_over(25, &["fenced"]);
}

#[test]
fn many_forged_batches_do_not_end_the_alert_of_a_fence() {
    let mut cluster = Watched::of("workload = { mix = { set = 8, fence = 1 }, rate = 10, from = '2s', until = '15s' }");
    let fenced = |replica: &Replica, now| {
        let conditions = Sampler::default().sample(replica, &HostFacts::default(), now).conditions;
        BTreeSet::from_iter(conditions.into_iter().filter(|it| it.kind == "fenced").map(|it| it.subject))
    };
    for second in 3..=16 {
        let now = cluster.run_until(second).world().now(0);
        let Some(process) = &mut cluster.simulation.driver.world.hosts[0].process else { continue };
        let replica: &mut Replica = &mut process.replica;
        let before = fenced(replica, now);
        if !before.is_empty() {
            let id = replica.id();
            let count = replica.config().limits.incidents as u64;
            (0..count).for_each(|seq| replica.handle(Input::Forged { replica: id, seq }, now));
            return assert_eq!(fenced(replica, now), before);
        }
    }
    panic!("the workload has fenced no replica");
}

/// `FOLKMOOT_QUIET_FOR=24h` runs a whole day.
#[test]
fn no_alert_fires_in_normal_operation() {
    let setting = |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let duration: Millis = setting("FOLKMOOT_QUIET_FOR", "320s").parse().unwrap();
    let mut day = file("alerts/normal-day");
    day.workload.until = duration;
    let mut cluster = Watched::new(&day, setting("FOLKMOOT_QUIET_SEED", "1").parse().unwrap(), "", None);
    cluster.run_until(duration.0 / 1_000);
    let count = |probe| cluster.world().probes.count(probe);
    let work = [
        ("writes", cluster.world().statistics.writes),
        ("locks that changed their holder", count(Probe::LockTaken)),
        ("conflicts that a person resolved", count(Probe::SettledByPerson)),
        ("checkpoints", cluster.checkpoints),
    ];
    println!("{duration} of normal operation: {work:?}");
    assert!(work.iter().all(|(_, count)| *count > 0), "{work:?}");
    assert!(cluster.fired.is_empty(), "{:?}", cluster.fired);
}

//! Reduces a failing run to a smaller one that still fails: fewer faults, fewer writes, fewer network problems, fewer
//! nodes.
//!
//! The search is greedy. It tries one kind of change after another. It stops when nothing more can be removed, or after
//! `RUNS_MAX` runs. It follows delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing
//! Input", 2002).

use folkmoot_core::clock::Millis;

use super::oracle::Finding;
use super::plan::Plan;
use super::run::{RunOptions, run_plan};
use super::scenario::{Cluster, Scenario};
use super::workload::Kind;

/// Maximum number of runs for one search.
const RUNS_MAX: usize = 400;

/// The result of the search.
#[derive(Debug)]
pub struct Shrunk {
    /// The reduced scenario. It has no `storm` and no `swarm`, so with the same seed it runs exactly as written.
    pub scenario: Scenario,
    /// The number of runs that the search took.
    pub runs: usize,
    /// The number of writes of clients and actors in the reduced run.
    pub writes: u64,
}

/// Makes `plan` smaller for as long as the check of `finding` still fails.
pub fn shrink(plan: &Plan, finding: &Finding, options: RunOptions) -> Shrunk {
    let mut shrinker = Shrinker {
        best: plan.clone(),
        check: check_of(finding),
        options: RunOptions { record: false, ..options },
        runs: 0,
    };
    loop {
        let before = shrinker.best.clone();
        shrinker.fewer_faults();
        shrinker.fewer_writes();
        shrinker.fewer_actors();
        shrinker.fewer_odds();
        shrinker.fewer_nodes();
        if shrinker.best == before || shrinker.runs >= RUNS_MAX {
            break;
        }
    }
    let writes = run_plan(shrinker.best.clone(), shrinker.options).statistics.writes;
    let mut scenario = shrinker.best.scenario;
    scenario.seeds = format!("{0}..{0}", plan.seed);
    Shrunk { scenario, runs: shrinker.runs, writes }
}

/// The oracle, and the name of the user's invariant, rule, actor or expectation.
fn check_of(finding: &Finding) -> (&'static str, Option<&str>) {
    let is_named = ["invariant", "expression", "rule", "actor", "expectation", "unchecked"].contains(&finding.oracle);
    (finding.oracle, finding.text.split('`').nth(1).filter(|_| is_named))
}

struct Shrinker<'a> {
    best: Plan,
    check: (&'static str, Option<&'a str>),
    options: RunOptions,
    runs: usize,
}

impl Shrinker<'_> {
    /// Keeps a change if the same oracle still finds an error.
    fn try_change(&mut self, change: impl FnOnce(&mut Scenario)) -> bool {
        if self.runs >= RUNS_MAX {
            return false;
        }
        let mut changed = self.best.clone();
        change(&mut changed.scenario);
        // The result must be a scenario that the user can run.
        let is_refused = changed.scenario.check_simulated().is_err() && self.best.scenario.check_simulated().is_ok();
        if changed == self.best || is_refused {
            return false;
        }
        self.runs += 1;
        // A smaller run may fail the scenario's expectations instead. Such a failure does not count, because a
        // different oracle reports it.
        let found = run_plan(changed.clone(), self.options).finding;
        let fails = found.is_some_and(|finding| check_of(&finding) == self.check);
        if fails {
            self.best = changed;
        }
        fails
    }

    /// Removes halves of the faults, then quarters, and so on down to single faults.
    fn fewer_faults(&mut self) {
        // Without a fault, `after = "heal"` names no event.
        self.try_change(|scenario| scenario.expects.iter_mut().for_each(|expect| expect.after = None));
        let mut piece = self.best.scenario.faults.len().div_ceil(2);
        while piece > 0 {
            let mut at = 0;
            while at < self.best.scenario.faults.len() {
                let to = (at + piece).min(self.best.scenario.faults.len());
                if !self.try_change(|scenario| _ = scenario.faults.drain(at..to)) {
                    at += piece;
                }
            }
            piece /= 2;
        }
    }

    /// Removes actors and their copies, and lets the others stop early.
    fn fewer_actors(&mut self) {
        for at in (0..self.best.scenario.actors.len()).rev() {
            if self.try_change(|scenario| _ = scenario.actors.remove(at)) {
                continue;
            }
            let turns = self.best.scenario.actors[at].turns.unwrap_or(u64::MAX);
            let mut fewer = [1, 2, 3, 4, 6, 8, 12, 16, 32, 64].into_iter().filter(|fewer| *fewer < turns);
            fewer.any(|fewer| self.try_change(|scenario| scenario.actors[at].turns = Some(fewer)));
            for node in self.best.scenario.actors[at].homes(self.best.scenario.cluster.nodes).into_iter().rev() {
                self.try_change(|scenario| {
                    let homes = scenario.actors[at].homes(scenario.cluster.nodes);
                    scenario.actors[at].nodes = Some(homes.into_iter().filter(|home| *home != node).collect());
                });
            }
        }
    }

    fn fewer_writes(&mut self) {
        if !self.best.scenario.has_workload() {
            return;
        }
        for part in [4, 2, 1] {
            let until = self.best.scenario.workload.until.0;
            while self.try_change(|scenario| {
                let workload = &mut scenario.workload;
                workload.until = Millis((workload.until.0 * part / (part + 1)).max(workload.from.0 + 10));
            }) && self.best.scenario.workload.until.0 + 50 < until
            {}
        }
        while self.try_change(|scenario| scenario.workload.rate = (scenario.workload.rate / 2.0).max(1.0)) {}
        let kinds: Vec<Kind> = self.best.scenario.workload.mix.keys().copied().collect();
        for kind in kinds {
            if self.best.scenario.workload.mix.len() > 1 {
                self.try_change(|scenario| _ = scenario.workload.mix.remove(&kind));
            }
        }
        while self.try_change(|scenario| scenario.workload.keys = (scenario.workload.keys / 2).max(1)) {}
        while self.try_change(|scenario| scenario.workload.clients = (scenario.workload.clients / 2).max(1)) {}
        self.try_change(|scenario| scenario.workload.read = 0.0);
    }

    fn fewer_odds(&mut self) {
        self.try_change(|scenario| scenario.network.loss = 0.0);
        self.try_change(|scenario| scenario.network.drop = 0.0);
        self.try_change(|scenario| scenario.network.duplicate = 0.0);
        self.try_change(|scenario| scenario.network.reorder = 0.0);
        self.try_change(|scenario| scenario.network.jitter_ms = 0.0);
        self.try_change(|scenario| scenario.cluster.skew_ms = 0);
        let limits: Vec<String> = self.best.scenario.limits.keys().cloned().collect();
        for limit in limits {
            self.try_change(|scenario| _ = scenario.limits.remove(&limit));
        }
    }

    /// Removes one node at a time, with the faults that name it.
    fn fewer_nodes(&mut self) {
        while self.best.scenario.cluster.nodes > 2
            && self.try_change(|scenario| {
                scenario.cluster.nodes -= 1;
                let gone = scenario.cluster.nodes;
                let Cluster { non_voting, ephemeral, previous_level, .. } = &mut scenario.cluster;
                [non_voting, ephemeral, previous_level].into_iter().for_each(|nodes| nodes.retain(|node| *node < gone));
                scenario.network.behind_nat.retain(|node| *node < gone);
                scenario
                    .faults
                    .retain(|fault| fault.node.is_none_or(|node| node < gone) && fault.peer.is_none_or(|p| p < gone));
                for group in scenario.faults.iter_mut().filter_map(|fault| fault.groups.as_mut()).flatten() {
                    group.retain(|node| *node < gone);
                }
                for nodes in scenario.actors.iter_mut().filter_map(|actor| actor.nodes.as_mut()) {
                    nodes.retain(|node| *node < gone);
                }
            })
        {}
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::hooks::Mutant;

    use super::*;
    use crate::{HookChoice, run};

    const STORMY: &str = include_str!("../everything-at-once.toml");

    #[test]
    #[cfg_attr(not(debug_assertions), ignore = "needs debug assertions, for the planted bugs")]
    #[ignore = "slow"]
    fn a_failing_run_gets_smaller_and_fails_when_read_back() {
        let scenario = Scenario::parse(STORMY).unwrap();
        let options =
            RunOptions { hooks: HookChoice { mutant: Some(Mutant::PrunedTooEarly), rare: 0 }, ..RunOptions::default() };
        let failing =
            (1..200).map(|seed| run(&scenario, seed, options)).find(|outcome| outcome.finding.is_some()).unwrap();
        let finding = failing.finding.unwrap();
        let shrunk = shrink(&failing.plan, &finding, options);
        let many = failing.plan.scenario.faults.len();
        let few = shrunk.scenario.faults.len();
        assert!(few <= many && shrunk.scenario.workload.mix.len() <= failing.plan.scenario.workload.mix.len());
        let read_back = Scenario::parse(&shrunk.scenario.to_toml()).unwrap();
        let again = run(&read_back, failing.seed, options).finding.unwrap();
        assert_eq!(again.oracle, finding.oracle);
    }
}

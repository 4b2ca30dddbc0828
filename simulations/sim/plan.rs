//! Turns a scenario and a seed into a plan. The plan records the random choices. It is itself a scenario, but has no
//! `storm` and no `swarm` table. You can print it, edit it, and make it smaller.

use std::collections::BTreeMap;
use std::fmt::Display;

use folkmoot_core::clock::Millis;
use folkmoot_core::engine::Limits;

use super::fault::{Attack, Fault, FaultKind};
use super::names::node_name;
use super::rng::Rng;
use super::scenario::{Cluster, Expectation, Scenario};

/// A scenario with fixed faults and limits. Other random choices are made during the run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The scenario with the choices of the seed filled in.
    pub scenario: Scenario,
    /// The source of all randomness in the run.
    pub seed: u64,
    /// The options that the swarm turned off or made small, as text for people.
    pub drawn: Vec<String>,
}

impl Plan {
    /// Makes the random choices that the scenario leaves open.
    pub fn new(scenario: &Scenario, seed: u64) -> Self {
        let mut builder = PlanBuilder { rng: Rng::of(seed, "plan"), scenario: scenario.clone(), drawn: Vec::new() };
        // The limits in `LATER` use a separate random generator, so that they do not change the other choices of a
        // seed.
        builder.draw_small(&LATER, &mut Rng::of(seed, "bounds"));
        builder.draw_swarm();
        builder.draw_storm();
        if let Some(nodes) = scenario.swarm.and_then(|swarm| swarm.nodes) {
            let mut rng = Rng::of(seed, "cluster");
            builder.draw_members(nodes, &mut rng);
            builder.draw_timers(&mut rng);
            builder.draw_work(&mut rng);
        }
        // A scenario that comes from a saved plan already has these choices.
        if builder.scenario.extra_faults.replace(false).unwrap_or(!scenario.is_about_own_program()) {
            builder.draw_hosts(&mut Rng::of(seed, "hosts"));
            builder.draw_fleet(&mut Rng::of(seed, "fleet"));
        }
        builder.draw_fault_parameters();
        for actor in &mut builder.scenario.actors {
            actor.until = Some(Millis(actor.until_ms(scenario.healed_ms())));
        }
        Self { scenario: builder.scenario, seed, drawn: builder.drawn }
    }

    /// The limits with which the replicas run.
    pub fn limits(&self) -> Limits {
        // A run is short and writes little. With the default limits, it would never flush.
        let mut limits =
            Limits { flush_bytes: 64 << 10, flush_ms: 2_000, kept_log_bytes: 256 << 10, ..Limits::default() };
        // Small portions let the indexes fall behind. This limit changes nothing else in a run.
        limits.indexed_at_once = 8 << (self.seed % 4);
        // Most runs index after every step, as if a search came each time.
        limits.indexed_together = if self.seed % 5 == 4 { 8 } else { 1 };
        // In two of three runs, catch-ups and clean-ups need many steps, as they do with a large state.
        limits.visited_at_once = [16, limits.visited_at_once, 1][self.seed as usize % 3];
        // In half of the runs, all links search for a base, as they do in an older cluster.
        limits.whole_clock_rows *= self.seed as usize % 2;
        for (name, value) in &self.scenario.limits {
            set_limit(&mut limits, name, *value);
        }
        limits
    }
}

macro_rules! limits {
    ($($limit:ident)*) => {
        /// The limits that a scenario can set.
        pub const LIMITS: &[&str] = &[$(stringify!($limit)),*];

        fn set_one(limits: &mut Limits, name: &str, value: u64) -> Option<()> {
            match name {
                $(stringify!($limit) => limits.$limit = value as _,)*
                _ => return None,
            }
            Some(())
        }
    };
}

limits!(
    group_us group_bytes batch_ops live_window_bytes report_bytes parked_batches parked_bytes missing_ms
    chunk_bytes chunks_unacked staged_bytes serves session_stall_ms session_resume_ms removal_records
    mesh_members group_members self_check_ms collect_ms checked_at_once incidents registers registers_max
    flush_bytes flush_ms record_bytes kept_log_bytes token_replicas away_ms voters whole_clock_rows
    leftovers_ms departed_ms ended_ms visited_at_once frontier_dots lock_fence_ms
);

/// Sets a limit by its name. Returns `None` if there is no such limit.
pub fn set_limit(limits: &mut Limits, name: &str, value: u64) -> Option<()> {
    set_one(limits, name, value)?;
    // Keep reports frequent enough for the window. A scenario can still set `report_bytes`.
    if name == "live_window_bytes" {
        limits.report_bytes = limits.live_window_bytes / 4;
    }
    Some(())
}

/// The limits that a swarm can lower, so that a few kilobytes of data reach them. Each entry has the name, the lowest
/// value and the highest value.
const SMALL: [(&str, u64, u64); 11] = [
    ("chunk_bytes", 200, 3_000),
    ("chunks_unacked", 1, 3),
    ("parked_batches", 1, 8),
    ("live_window_bytes", 500, 8_000),
    ("removal_records", 0, 12),
    ("mesh_members", 1, 12),
    ("group_members", 1, 3),
    ("self_check_ms", 300, 3_000),
    ("collect_ms", 200, 2_000),
    ("kept_log_bytes", 0, 20_000),
    ("group_us", 0, 20_000),
];

const LATER: [(&str, u64, u64); 5] = [
    ("checked_at_once", 1, 4),
    ("batch_ops", 1, 4),
    ("flush_bytes", 1_000, 10_000),
    ("flush_ms", 10, 500),
    ("record_bytes", 200, 4_000),
];

struct PlanBuilder {
    rng: Rng,
    scenario: Scenario,
    drawn: Vec<String>,
}

impl PlanBuilder {
    fn draw_small(&mut self, bounds: &[(&str, u64, u64)], rng: &mut Rng) {
        let Some(p) = self.scenario.swarm.map(|swarm| swarm.disable_p) else { return };
        for (name, low, high) in bounds.iter().copied() {
            if !rng.happens(p) && rng.happens(0.5) && !self.scenario.limits.contains_key(name) {
                let value = rng.between(low, high);
                self.scenario.limits.insert(name.into(), value);
                self.drawn.push(format!("{name} = {value}"));
            }
        }
    }

    fn draw_swarm(&mut self) {
        let mut rng = self.rng.clone();
        self.draw_small(&SMALL, &mut rng);
        self.rng = rng;
        let Some(swarm) = self.scenario.swarm.take() else { return };
        let p = swarm.disable_p;
        if self.scenario.has_workload() {
            self.thin_out("write", p, |scenario| &mut scenario.workload.mix);
            self.thin_out("durability", p, |scenario| &mut scenario.workload.durability);
        }
        let network = &mut self.scenario.network;
        for (name, odds) in [
            ("loss", &mut network.loss),
            ("drop", &mut network.drop),
            ("duplicate", &mut network.duplicate),
            ("reorder", &mut network.reorder),
        ] {
            if *odds > 0.0 && self.rng.happens(p) {
                *odds = 0.0;
                self.drawn.push(format!("no {name}"));
            }
        }
        if let Some(storm) = &mut self.scenario.storm {
            let kinds: Vec<FaultKind> = storm.kinds.keys().copied().collect();
            for kind in kinds {
                if storm.kinds.len() > 1 && self.rng.happens(p) {
                    storm.kinds.remove(&kind);
                    self.drawn.push(format!("no {kind}"));
                }
            }
        }
    }

    /// Removes some kinds from a mix, but never all.
    fn thin_out<K: Ord + Clone + Display>(
        &mut self,
        what: &str,
        p: f64,
        of: fn(&mut Scenario) -> &mut BTreeMap<K, u64>,
    ) {
        let names: Vec<K> = of(&mut self.scenario).keys().cloned().collect();
        for name in names {
            if of(&mut self.scenario).len() > 1 && self.rng.happens(p / 2.0) {
                of(&mut self.scenario).remove(&name);
                self.drawn.push(format!("no {what} {name}"));
            }
        }
    }

    /// Replaces the storm by random faults.
    fn draw_storm(&mut self) {
        let Some(storm) = self.scenario.storm.take() else { return };
        let kinds: Vec<(FaultKind, u64)> = storm.kinds.iter().map(|(kind, weight)| (*kind, *weight)).collect();
        let mut at = storm.from.0 + self.rng.gap(storm.every.0 as f64);
        while at < storm.until.0 {
            let Some(kind) = self.rng.weighted(&kinds) else { break };
            let mut fault = Fault { kind, at: Millis(at), ..Fault::default() };
            if !kind.is_instant() {
                let hold = self.rng.between(storm.hold[0].0, storm.hold[1].0).max(1);
                fault.heal = Some(Millis(at + hold));
            }
            self.scenario.faults.push(fault);
            at += 1 + self.rng.gap(storm.every.0 as f64);
        }
        self.scenario.faults.sort_by_key(|fault| fault.at);
    }

    /// Gives each node a role, and lets some stay away for long. The first three are permanent and may vote, and are never
    /// lost without a replacement.
    fn draw_members(&mut self, [least, most]: [usize; 2], rng: &mut Rng) {
        let scenario = &mut self.scenario;
        let nodes = rng.between(least as u64, most as u64) as usize;
        scenario.cluster.nodes = nodes;
        for node in 3..scenario.nodes_ever() {
            match rng.below(8) {
                0..4 => scenario.cluster.ephemeral.push(node),
                4..7 => scenario.cluster.non_voting.push(node),
                _ => {}
            }
        }
        scenario.cluster.previous_level.extend(rng.happens(0.5).then(|| rng.index(nodes)));
        scenario.cluster.manual_failover = rng.happens(0.7);
        let other = |rng: &mut Rng| Some(3 + rng.index(nodes - 3));
        let losses = scenario.faults.iter_mut().filter(|it| matches!(it.kind, FaultKind::Vanish | FaultKind::Leave));
        losses.for_each(|fault| fault.node = fault.node.or_else(|| other(rng)));
        let until = scenario.workload.until.0;
        for _ in 0..rng.between(1, 3) {
            let kinds = [(FaultKind::Isolate, 6), (FaultKind::Crash, 1), (FaultKind::Pause, 1)];
            let kind = rng.weighted(&kinds).unwrap_or_default();
            let at = rng.between(until / 10, until / 2);
            // Some return long after the last write, when the clean-ups have had their time.
            let latest = if rng.happens(0.5) { until } else { 3 * until };
            let node = other(rng).filter(|_| rng.happens(0.85));
            let heal = rng.between(at + until / 8, latest).max(at + 1);
            scenario.faults.push(Fault { kind, node, at: Millis(at), heal: Some(Millis(heal)), ..Fault::default() });
        }
        scenario.faults.sort_by_key(|fault| fault.at);
        let Cluster { ephemeral, non_voting, previous_level, .. } = &scenario.cluster;
        self.drawn.push(format!("{nodes} nodes"));
        for (role, nodes) in [("ephemeral", ephemeral), ("non-voting", non_voting), ("previous level", previous_level)]
        {
            self.drawn.extend(nodes.iter().map(|node| format!("{} {role}", node_name(*node))));
        }
    }

    /// Shrinks the long timers so that they end within the run, and keeps their order.
    fn draw_timers(&mut self, rng: &mut Rng) {
        let until = self.scenario.workload.until.0;
        let mut ms = 0;
        let [ephemeral, away, forget, permanent, leftovers, departed] =
            [(3_000, 5_000), (100, until / 8), (100, until / 2), (100, 2_000), (100, 2_000), (100, 2_000)].map(
                |(least, most)| {
                    ms += rng.between(least, most.max(least));
                    ms
                },
            );
        let cluster = &mut self.scenario.cluster;
        cluster.ephemeral_expire_after = (!cluster.ephemeral.is_empty()).then_some(Millis(ephemeral));
        cluster.forget_after = (!cluster.ephemeral.is_empty()).then_some(Millis(forget));
        cluster.expire_after = Some(Millis(permanent));
        self.drawn
            .push(format!("members expire after {ephemeral} or {permanent} ms, and are forgotten after {forget} ms"));
        for (name, ms) in [("away_ms", away), ("leftovers_ms", leftovers), ("departed_ms", departed)] {
            self.lower(name, ms);
        }
    }

    /// Keeps about half of the kinds of work. With all of them, each would be too rare to meet a fault.
    fn draw_work(&mut self, rng: &mut Rng) {
        let mix = &mut self.scenario.workload.mix;
        let kept: BTreeMap<_, _> =
            mix.iter().filter(|_| rng.happens(0.5)).map(|(kind, weight)| (*kind, *weight)).collect();
        if !kept.is_empty() {
            *mix = kept;
        }
        self.drawn.retain(|choice| !choice.starts_with("no write"));
        self.drawn.push(format!("only {}", Vec::from_iter(mix.keys().map(ToString::to_string)).join(" ")));
    }

    /// Adds faults to some runs of every scenario: a clock jumps, or a host is replaced. Half of the runs have a low
    /// limit of registers, so that the voters must free some.
    fn draw_hosts(&mut self, rng: &mut Rng) {
        let scenario = &mut self.scenario;
        let at = Millis(rng.between(1_000, scenario.writes_end_ms().max(1_001)));
        let kind = match rng.below(8) {
            0 => Some(FaultKind::Jump),
            1 => Some(FaultKind::Replace),
            _ => None,
        };
        // Other expectations assume that nodes keep their disks.
        let may_replace = scenario.expects.iter().all(|expect| expect.oracle == Expectation::Converged);
        let kind = kind.filter(|kind| *kind != FaultKind::Replace || may_replace);
        scenario.faults.extend(kind.map(|kind| Fault { kind, at, ..Fault::default() }));
        scenario.faults.sort_by_key(|fault| fault.at);
        if rng.happens(0.5) && !scenario.limits.contains_key("registers") {
            scenario.limits.insert("registers".into(), rng.between(0, 12));
        }
    }

    /// Makes some runs look like a real fleet: a member is off, the cluster is too large for a full mesh, or it is old.
    fn draw_fleet(&mut self, rng: &mut Rng) {
        // These scenarios measure a large cluster with the default limits.
        if self.scenario.cluster.acquainted {
            return;
        }
        if rng.happens(1.0 / 3.0) {
            self.scenario.cluster.bystander = true;
            self.drawn.push("a bystander".into());
        }
        if rng.happens(0.5) {
            self.lower("away_ms", rng.between(500, 4_000));
            self.lower("collect_ms", rng.between(200, 2_000));
        }
        if rng.happens(0.25) {
            self.lower("mesh_members", 1);
            self.lower("group_members", rng.between(1, 3));
            // Voters have links to all members. With five of them, most scenarios would still be a full mesh.
            if self.scenario.expects.iter().all(|expect| expect.oracle == Expectation::Converged) {
                self.lower("voters", 3);
            }
        }
        if rng.happens(0.1) {
            self.scenario.cluster.earlier_starts = rng.between(20, 60) as u16;
            self.drawn.push(format!("{} earlier starts", self.scenario.cluster.earlier_starts));
            self.lower("token_replicas", rng.between(2, 8));
            self.lower("removal_records", rng.between(0, 12));
        }
    }

    /// Sets a limit, unless the scenario or the swarm has set it.
    fn lower(&mut self, name: &str, value: u64) {
        if !self.scenario.limits.contains_key(name) {
            self.scenario.limits.insert(name.into(), value);
            self.drawn.push(format!("{name} = {value}"));
        }
    }

    /// Picks a random value for each fault parameter that the scenario does not set.
    fn draw_fault_parameters(&mut self) {
        let nodes = self.scenario.cluster.nodes;
        for fault in &mut self.scenario.faults {
            let rng = &mut self.rng;
            let drawn = fault.node.is_none() && fault.holder.is_none();
            use FaultKind::*;
            match fault.kind {
                Split => {
                    let mut order: Vec<usize> = (0..nodes).collect();
                    rng.shuffle(&mut order);
                    let cut = 1 + rng.index(nodes.saturating_sub(1).max(1));
                    let right = order.split_off(cut.min(order.len()));
                    fault.kind = Partition;
                    fault.groups = Some(vec![order, right]);
                }
                Partition if fault.groups.is_none() => {
                    let cut = 1 + rng.index(nodes.saturating_sub(1).max(1));
                    fault.groups = Some(vec![(0..cut.min(nodes)).collect(), (cut.min(nodes)..nodes).collect()]);
                }
                Ring | Swizzle | Loss | Slow | Join | Partition => {}
                _ if fault.holder.is_some() => {}
                _ => _ = fault.node.get_or_insert_with(|| rng.index(nodes)),
            }
            match fault.kind {
                OneWay if drawn && fault.peer.is_none() && nodes > 1 && rng.happens(0.5) => {
                    let node = fault.node.unwrap_or(0);
                    fault.peer = Some((node + 1 + rng.index(nodes - 1)) % nodes);
                }
                Flap => _ = fault.period.get_or_insert_with(|| Millis(rng.between(100, 1_000))),
                Loss => _ = fault.p.get_or_insert_with(|| rng.unit() * 0.3),
                Slow => _ = fault.factor.get_or_insert_with(|| 2.0 + (rng.unit() * 20.0).round()),
                Skew => _ = fault.ms.get_or_insert_with(|| rng.between(0, 4_000) as i64 - 2_000),
                Jump => {
                    let hour = 3_600_000;
                    let jumps = [hour, -hour, 5 * hour, -5 * hour, 700, -700, 5_000, -5_000];
                    _ = fault.ms.get_or_insert_with(|| *rng.pick(&jumps).unwrap_or(&hour));
                }
                Restore | Rewind => _ = fault.ms.get_or_insert_with(|| rng.between(100, 4_000) as i64),
                Hostile => {
                    use Attack::*;
                    let attacks = [Forge, Fork, Replay, Future, Flood, Lie];
                    _ = fault.does.get_or_insert_with(|| *rng.pick(&attacks).unwrap_or(&Forge));
                }
                _ => {}
            }
        }
    }
}

//! Starts and ends the faults of a scenario. A fault lasts from `at` until `heal`, or until the simulator ends all
//! faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_core::clock::Millis;
use folkmoot_core::engine::Input;

use super::disk::{DiskFault, Image};
use super::driver::Driver;
use super::fault::{Attack, Fault, FaultKind, REPLACE_MS_MAX};
use super::flows::SimHost;
use super::host::{Fork, Host};
use super::keys::SimKeys;
use super::oracle::timers::{FREEZE_US, Thaw};
use super::probe::Probe;
use super::stops::{self, Retirements};
use super::story::Outage;
use super::trace::What;
use super::world::{Next, World};

/// The active faults, and their effects.
#[derive(Debug, Default)]
pub struct Faults {
    lasting: BTreeSet<usize>,
    /// The connections that each fault has cut, as `(from, to)`.
    cuts: BTreeMap<usize, Vec<(usize, usize)>>,
    /// Images of disks for later restores, by fault.
    images: BTreeMap<usize, Image>,
    retirements: Retirements,
    healed: bool,
}

impl Faults {
    pub(super) fn plan(world: &mut World) {
        let faults = world.plan.scenario.faults.clone();
        for (index, fault) in faults.iter().enumerate() {
            world.at(fault.at.as_us(), Next::Fault { fault: index });
            if matches!(fault.kind, FaultKind::Restore | FaultKind::Rewind) {
                let age_us = fault.ms.unwrap_or(0).unsigned_abs() * 1_000;
                world.at(fault.at.as_us().saturating_sub(age_us), Next::Image { fault: index });
            }
            if let Some(heal) = fault.heal {
                world.at(heal.as_us(), Next::Heal { fault: index });
            }
        }
    }

    pub(super) fn take_image(&mut self, world: &mut World, fault: usize) {
        let node = world.plan.scenario.faults[fault].node.unwrap_or(0);
        if let Some(host) = world.hosts.get(node) {
            self.images.insert(fault, host.disk.image());
        }
    }

    pub(super) fn begin(&mut self, driver: &mut Driver, index: usize) {
        let world = &mut driver.world;
        let mut fault = world.plan.scenario.faults[index].clone();
        if let Some(name) = &fault.holder {
            match world.evidence.leases.of_role(name, world.now_us) {
                Some(lease) => fault = fault.at_holder(lease),
                None => return world.fail("unchecked", None, fault.without_holder()),
            }
        }
        let node = fault.node.unwrap_or(0);
        if self.healed || node >= world.hosts.len() {
            return;
        }
        world.statistics.faults += 1;
        world.happened(node, fault.peer, What::Fault, index as u64, || fault.to_string());
        self.lasting.insert(index);
        use FaultKind::*;
        let until_us = fault.is_momentary().then_some(world.now_us);
        world.evidence.outages.insert(index, Outage { fault: fault.clone(), from_us: world.now_us, until_us });
        match fault.kind {
            Partition | Split => {
                // Hosts in no group reach everyone.
                let group = |host| fault.groups.iter().flatten().position(|group| group.contains(&host));
                self.cut_where(
                    &mut driver.world,
                    index,
                    |a, b| matches!((group(a), group(b)), (Some(x), Some(y)) if x != y),
                );
            }
            Isolate => self.cut_where(&mut driver.world, index, |a, b| a == node || b == node),
            OneWay => {
                let to = fault.peer.map_or(0..driver.world.hosts.len(), |peer| peer..peer + 1);
                for to in to.filter(|to| *to != node) {
                    self.cut_for(&mut driver.world, index, node, to);
                }
            }
            Ring => {
                let n = driver.world.hosts.len();
                let next_to = |a: usize, b: usize| (a + 1) % n == b || (b + 1) % n == a;
                self.cut_where(&mut driver.world, index, |a, b| !next_to(a, b));
            }
            Bridge => {
                let half = driver.world.hosts.len() / 2;
                self.cut_where(&mut driver.world, index, |a, b| a != node && b != node && (a < half) != (b < half));
            }
            Flap | Swizzle => driver.world.after(0, Next::Step { fault: index, step: 0 }),
            Loss => driver.world.network.faults.loss = fault.p.unwrap_or(0.1),
            Slow => driver.world.network.faults.factor = fault.factor.unwrap_or(10.0),
            Crash | Kill => {
                driver.stop(node, fault.kind == Crash);
                if fault.heal.is_none() {
                    driver.world.after(1_000, Next::Start { host: node });
                }
            }
            Pause => {
                driver.world.hosts[node].disturbed = true;
                driver.world.hosts[node].paused = driver.world.hosts[node].process.is_some();
            }
            DiskFull => driver.world.hosts[node].disk.fault = DiskFault::Full,
            DiskError => driver.world.hosts[node].disk.fault = DiskFault::Failing,
            DiskSlow => driver.world.hosts[node].disk.fault = DiskFault::Slow,
            BitFlip | Misdirect | LostWrite | Restore | Rewind => self.tamper_with_disk(driver, index, &fault, node),
            Replace => driver.replace_host(node),
            Vanish => {
                driver.stop(node, true);
                driver.world.hosts[node].has_vanished = true;
                driver.world.hosts[node].stays = false;
            }
            Clone => clone_host(&mut driver.world, node),
            Skew | Jump => driver.world.hosts[node].clock.shift(fault.ms.unwrap_or(0)),
            Join => _ = driver.world.join_host(),
            Stop => stops::begin(&mut driver.world, node, fault.heal.is_none()),
            Retire => self.retirements.add(&mut driver.world, index, node),
            Leave => driver.leave(node),
            Evict => {
                self.cut_where(&mut driver.world, index, |a, b| a == node || b == node);
                driver.world.after(0, Next::Step { fault: index, step: 0 });
            }
            Upgrade => {
                driver.stop(node, false);
                driver.world.hosts[node].speaks_next = true;
                driver.world.after(50_000, Next::Start { host: node });
            }
            Hostile => turn_hostile(&mut driver.world, node, fault.does.unwrap_or(Attack::Forge)),
        }
    }

    pub(super) fn end(&mut self, driver: &mut Driver, index: usize) {
        if !self.lasting.remove(&index) {
            return;
        }
        let world = &mut driver.world;
        let Some(outage) = world.evidence.outages.get_mut(&index) else { return };
        outage.until_us.get_or_insert(world.now_us);
        let fault = outage.fault.clone();
        let node = outage.fault.node.unwrap_or(0);
        world.happened(node, None, What::Healed, index as u64, || fault.to_string());
        for (from, to) in self.cuts.remove(&index).unwrap_or_default() {
            world.heal(from, to);
        }
        use FaultKind::*;
        match fault.kind {
            Loss => driver.world.network.faults.loss = 0.0,
            Slow => driver.world.network.faults.factor = 1.0,
            Crash | Kill => driver.start(node),
            Stop => stops::start_afterwards(driver, node),
            Pause => driver.resume(node),
            DiskFull | DiskError | DiskSlow => driver.world.hosts[node].disk.fault = DiskFault::None,
            Skew => driver.world.hosts[node].clock.shift(-fault.ms.unwrap_or(0)),
            Upgrade => {
                driver.stop(node, false);
                driver.world.hosts[node].speaks_next = false;
                driver.start(node);
            }
            Clone => {
                // The operator notices the copy and stops it.
                let copies =
                    (0..driver.world.hosts.len()).filter(|host| driver.world.hosts[*host].copy_of == Some(node));
                for copy in Vec::from_iter(copies) {
                    driver.stop(copy, false);
                    // The cluster may have refused it, and then its next start is already due.
                    driver.world.hosts[copy].has_vanished = true;
                }
            }
            Hostile => {
                driver.world.hosts[node].attack = None;
                let ahead_ms = driver.world.hosts[node].clock.offset_ms;
                driver.world.hosts[node].clock.shift(-ahead_ms);
            }
            _ => {}
        }
    }

    /// Ends all faults, and starts every host that must be running at the end.
    pub(super) fn heal_all(&mut self, driver: &mut Driver) {
        self.healed = true;
        self.retirements.check_finished(&mut driver.world);
        stops::end_all(driver);
        let lasting: Vec<usize> = self.lasting.iter().copied().collect();
        lasting.into_iter().for_each(|fault| self.end(driver, fault));
        for host in 0..driver.world.hosts.len() {
            driver.world.hosts[host].disk.fault = DiskFault::None;
            driver.resume(host);
            if driver.world.hosts[host].stays {
                driver.start(host);
            }
        }
    }

    fn cut_for(&mut self, world: &mut World, fault: usize, from: usize, to: usize) {
        self.cuts.entry(fault).or_default().push((from, to));
        world.cut(from, to);
    }

    /// Cuts both directions between two hosts if `apart` is true for them. The first argument of `apart` is the lower
    /// host index.
    fn cut_where(&mut self, world: &mut World, fault: usize, apart: impl Fn(usize, usize) -> bool) {
        for a in 0..world.hosts.len() {
            for b in a + 1..world.hosts.len() {
                if apart(a, b) {
                    self.cut_for(world, fault, a, b);
                    self.cut_for(world, fault, b, a);
                }
            }
        }
    }

    /// Runs the next step of a fault that has steps: `flap`, `swizzle`, `evict` or `retire`.
    pub(super) fn step(&mut self, driver: &mut Driver, index: usize, step: u64) {
        if !self.lasting.contains(&index) {
            return;
        }
        let fault = driver.world.evidence.outages[&index].fault.clone();
        if fault.kind == FaultKind::Retire {
            return self.retirements.step(&mut driver.world);
        }
        if fault.kind == FaultKind::Evict {
            return driver.programs.evictions.step(&mut driver.world, index, fault.node.unwrap_or(0), step);
        }
        let world = &mut driver.world;
        let nodes = world.hosts.len();
        let healed = self.cuts.remove(&index).unwrap_or_default();
        match fault.kind {
            FaultKind::Flap => {
                if healed.is_empty() {
                    let node = fault.node.unwrap_or(0);
                    (0..nodes).filter(|other| *other != node).for_each(|other| {
                        self.cut_for(world, index, node, other);
                        self.cut_for(world, index, other, node);
                    });
                }
                healed.into_iter().for_each(|(from, to)| world.heal(from, to));
                world.after(fault.period.unwrap_or(Millis(500)).as_us(), Next::Step { fault: index, step: step + 1 });
            }
            _ => {
                // Most steps cut off one more node. Every third step restores the connection between two random nodes.
                let mut cuts = healed;
                let node = (step as usize * 2 + index) % nodes;
                if step % 3 == 2 && !cuts.is_empty() {
                    let back = world.rng.index(cuts.len());
                    let (a, b) = cuts[back];
                    let healed: Vec<_> = cuts.extract_if(.., |pair| *pair == (a, b) || *pair == (b, a)).collect();
                    healed.into_iter().for_each(|(from, to)| world.heal(from, to));
                } else {
                    for other in (0..nodes).filter(|other| *other != node) {
                        for pair in [(node, other), (other, node)] {
                            world.cut(pair.0, pair.1);
                            cuts.push(pair);
                        }
                    }
                }
                self.cuts.insert(index, cuts);
                world.after(400_000, Next::Step { fault: index, step: step + 1 });
            }
        }
    }

    /// Cuts the power, changes the disk as the fault says, and starts the node again.
    fn tamper_with_disk(&mut self, driver: &mut Driver, index: usize, fault: &Fault, node: usize) {
        driver.stop(node, true);
        let world = &mut driver.world;
        let disk = &mut world.hosts[node].disk;
        let rng = &mut world.rng;
        match fault.kind {
            FaultKind::BitFlip => disk.flip_bit(rng),
            FaultKind::Misdirect => disk.misdirect(rng),
            FaultKind::LostWrite => disk.lose_write(rng),
            FaultKind::Rewind => disk.rewind(self.images.remove(&index).unwrap_or_default()),
            _ => disk.restore(self.images.remove(&index).unwrap_or_default()),
        }
        world.after(50_000, Next::Start { host: node });
    }
}

fn note_thaw(world: &mut World, host: usize) {
    // On a real link, no heartbeat is lost or overtaken. Here, its report would be missing.
    let is_ordered = world.plan.scenario.network.drop == 0.0 && world.plan.scenario.network.reorder == 0.0;
    let thaw = Thaw::new(world.other_replicas(host), world.now(host));
    if let Some(process) = &mut world.hosts[host].process {
        process.thaw = (is_ordered && world.now_us > process.tick_us + FREEZE_US).then_some(thaw);
    }
}

/// Starts a second host from a copy of the node's disk.
fn clone_host(world: &mut World, node: usize) {
    let copy = world.add_host();
    let image = world.hosts[node].disk.image();
    let original = &world.hosts[node];
    let id = original.node;
    let name = original.name.clone();
    let keys = original.keys.clone();
    let clock = original.clock;
    let host = &mut world.hosts[copy];
    host.node = id;
    host.name = name;
    host.keys = keys;
    host.clock = clock;
    host.copy_of = Some(node);
    host.stays = false;
    host.disk.restore(image);
    world.after(10_000, Next::Start { host: copy });
    world.after(11_000, Next::Dial { host: copy });
}

/// Makes a member hostile. Its earlier writes stay valid.
fn turn_hostile(world: &mut World, node: usize, does: Attack) {
    world.hosts[node].attack = Some(does);
    world.hosts[node].stays = false;
    if does == Attack::Future {
        world.hosts[node].clock.shift(10 * 365 * 86_400_000);
    }
    if does == Attack::Fork {
        let head = world.hosts[node].replica().and_then(|replica| {
            let slot = replica.state().replica_table().slot(&replica.id())?;
            Some(replica.state().head(slot))
        });
        let (seq, head) = head.unwrap_or_default();
        world.hosts[node].fork = Some(Fork { seq, head, last: None });
    }
    world.after(0, Next::Attack { host: node });
}

impl Driver {
    fn resume(&mut self, host: usize) {
        if std::mem::take(&mut self.world.hosts[host].paused) {
            note_thaw(&mut self.world, host);
            self.world.probes.reached(Probe::Resumed);
            self.programs.vms.resume_guests(&mut self.world, host);
            let waiting = std::mem::take(&mut self.world.hosts[host].waiting);
            waiting.into_iter().for_each(|input| self.input(host, input));
            self.input(host, Input::Tick);
            self.continue_host(host);
        }
    }

    /// Replaces a host with a new one of the same name. Does nothing if no other running host is in a cluster.
    pub(super) fn replace_host(&mut self, node: usize) {
        let has_cluster = |host: &Host| host.stays && host.replica().is_some_and(|replica| replica.cluster().is_some());
        if !self.world.hosts.iter().enumerate().any(|(other, host)| other != node && has_cluster(host)) {
            return;
        }
        self.stop(node, true);
        let world = &mut self.world;
        let new = world.node_id(&format!("node {node} after {}", world.hosts[node].generation));
        let host = &mut world.hosts[node];
        host.node = new;
        host.notes = Default::default();
        host.keys = Arc::new(SimKeys(new));
        host.disk.wipe();
        host.disk.history = Default::default();
        let starts_us = world.rng.between(100_000, REPLACE_MS_MAX * 1_000);
        world.after(starts_us, Next::Start { host: node });
        world.after(starts_us + 1_000, Next::Dial { host: node });
    }

    /// The node announces that it leaves permanently.
    fn leave(&mut self, node: usize) {
        self.programs.evictions.history.leaves(self.world.hosts[node].node);
        let member = format!("members/{}", self.world.hosts[node].node);
        self.locally(node, &[member], |replica, now| {
            let _ = replica.announce_leaving(now);
        });
        self.world.notify_flows(node, SimHost::leave);
        self.world.hosts[node].stays = false;
        self.world.probes.reached(Probe::Left);
    }
}

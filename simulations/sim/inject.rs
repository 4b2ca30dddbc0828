//! Starts and ends the faults of a scenario. A fault lasts from `at` until `heal`, or until the simulator ends all
//! faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_core::clock::Millis;
use folkmoot_core::engine::Input;

use super::disk::{DiskFault, Image};
use super::fault::{Attack, Fault, FaultKind, REPLACE_MS_MAX};
use super::host::{Fork, Host};
use super::keys::SimKeys;
use super::oracle::timers::{FREEZE_US, Thaw};
use super::probe::Probe;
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
    healed: bool,
    diverged: bool,
}

impl Faults {
    /// True if a hostile member sent different data to different nodes. The nodes then differ until they repair the
    /// divergence.
    pub fn divergence_is_planned(&self) -> bool {
        self.diverged
    }
}

impl World {
    pub(super) fn plan_faults(&mut self) {
        let faults = self.plan.scenario.faults.clone();
        for (index, fault) in faults.iter().enumerate() {
            self.at(fault.at.us(), Next::Fault { fault: index });
            if matches!(fault.kind, FaultKind::Restore | FaultKind::Rewind) {
                let age_us = fault.ms.unwrap_or(0).unsigned_abs() * 1_000;
                self.at(fault.at.us().saturating_sub(age_us), Next::Image { fault: index });
            }
            if let Some(heal) = fault.heal {
                self.at(heal.us(), Next::Heal { fault: index });
            }
        }
    }

    fn fault(&self, index: usize) -> Fault {
        self.plan.scenario.faults[index].clone()
    }

    pub(super) fn take_image(&mut self, fault: usize) {
        let node = self.fault(fault).node.unwrap_or(0);
        if let Some(host) = self.hosts.get(node) {
            self.faults.images.insert(fault, host.disk.image());
        }
    }

    pub(super) fn fault_begins(&mut self, index: usize) {
        let fault = self.fault(index);
        let node = fault.node.unwrap_or(0);
        if self.faults.healed || node >= self.hosts.len() {
            return;
        }
        self.tally.faults += 1;
        self.happened(node, fault.peer, What::Fault, index as u64, || fault.to_string());
        self.faults.lasting.insert(index);
        use FaultKind::*;
        let until_us = fault.is_momentary().then_some(self.now_us);
        self.evidence.outages.insert(index, Outage { fault: fault.clone(), from_us: self.now_us, until_us });
        match fault.kind {
            Partition | Split => {
                // Hosts in no group reach everyone.
                let group = |host| fault.groups.iter().flatten().position(|group| group.contains(&host));
                self.cut_where(index, |a, b| matches!((group(a), group(b)), (Some(x), Some(y)) if x != y));
            }
            Isolate => self.cut_where(index, |a, b| a == node || b == node),
            OneWay => {
                let to = fault.peer.map_or(0..self.hosts.len(), |peer| peer..peer + 1);
                for to in to.filter(|to| *to != node) {
                    self.cut_for(index, node, to);
                }
            }
            Ring => {
                let n = self.hosts.len();
                let next_to = |a: usize, b: usize| (a + 1) % n == b || (b + 1) % n == a;
                self.cut_where(index, |a, b| !next_to(a, b));
            }
            Bridge => {
                let half = self.hosts.len() / 2;
                self.cut_where(index, |a, b| a != node && b != node && (a < half) != (b < half));
            }
            Flap | Swizzle => self.after(0, Next::Step { fault: index, step: 0 }),
            Loss => self.network.faults.loss = fault.p.unwrap_or(0.1),
            Slow => self.network.faults.factor = fault.factor.unwrap_or(10.0),
            Crash | Kill => {
                self.stop(node, fault.kind == Crash);
                if fault.heal.is_none() {
                    self.after(1_000, Next::Start { host: node });
                }
            }
            Pause => {
                self.hosts[node].disturbed = true;
                self.hosts[node].paused = self.hosts[node].process.is_some();
            }
            DiskFull => self.hosts[node].disk.fault = DiskFault::Full,
            DiskError => self.hosts[node].disk.fault = DiskFault::Failing,
            DiskSlow => self.hosts[node].disk.fault = DiskFault::Slow,
            BitFlip | Misdirect | LostWrite | Restore | Rewind => self.tamper_with_disk(index, &fault, node),
            Replace => self.replace_host(index, node),
            Clone => self.clone_host(node),
            Skew | Jump => self.hosts[node].clock.shift(fault.ms.unwrap_or(0)),
            Join => {
                let host = self.add_host();
                self.after(0, Next::Start { host });
                self.after(1_000, Next::Dial { host });
            }
            Leave => self.leave(node),
            Evict => {
                self.cut_where(index, |a, b| a == node || b == node);
                self.after(0, Next::Step { fault: index, step: 0 });
            }
            Upgrade => {
                self.stop(node, false);
                self.hosts[node].speaks_next = true;
                self.after(50_000, Next::Start { host: node });
            }
            Hostile => self.turn_hostile(node, fault.does.unwrap_or(Attack::Forge)),
        }
    }

    pub(super) fn fault_ends(&mut self, index: usize) {
        if !self.faults.lasting.remove(&index) {
            return;
        }
        let fault = self.fault(index);
        let node = fault.node.unwrap_or(0);
        if let Some(outage) = self.evidence.outages.get_mut(&index) {
            outage.until_us.get_or_insert(self.now_us);
        }
        self.happened(node, None, What::Healed, index as u64, || fault.to_string());
        for (from, to) in self.faults.cuts.remove(&index).unwrap_or_default() {
            self.heal(from, to);
        }
        use FaultKind::*;
        match fault.kind {
            Loss => self.network.faults.loss = 0.0,
            Slow => self.network.faults.factor = 1.0,
            Crash | Kill => self.start(node),
            Pause => self.resume(node),
            DiskFull | DiskError | DiskSlow => self.hosts[node].disk.fault = DiskFault::None,
            Skew => self.hosts[node].clock.shift(-fault.ms.unwrap_or(0)),
            Upgrade => {
                self.stop(node, false);
                self.hosts[node].speaks_next = false;
                self.start(node);
            }
            Clone => {
                // The operator notices the copy and stops it.
                let copies = (0..self.hosts.len()).filter(|host| self.hosts[*host].copy_of == Some(node));
                copies.collect::<Vec<_>>().into_iter().for_each(|copy| self.stop(copy, false));
            }
            Hostile => {
                self.hosts[node].attack = None;
                let ahead_ms = self.hosts[node].clock.offset_ms;
                self.hosts[node].clock.shift(-ahead_ms);
            }
            _ => {}
        }
    }

    /// Ends all faults, and starts every host that must be running at the end.
    pub(super) fn heal_all(&mut self) {
        self.faults.healed = true;
        let lasting: Vec<usize> = self.faults.lasting.iter().copied().collect();
        lasting.into_iter().for_each(|fault| self.fault_ends(fault));
        for host in 0..self.hosts.len() {
            self.hosts[host].disk.fault = DiskFault::None;
            self.resume(host);
            if self.hosts[host].stays {
                self.start(host);
            }
        }
    }

    fn cut_for(&mut self, fault: usize, from: usize, to: usize) {
        self.faults.cuts.entry(fault).or_default().push((from, to));
        self.cut(from, to);
    }

    /// Cuts both directions between two hosts if `apart` is true for them. The first argument of `apart` is the lower
    /// host index.
    fn cut_where(&mut self, fault: usize, apart: impl Fn(usize, usize) -> bool) {
        for a in 0..self.hosts.len() {
            for b in a + 1..self.hosts.len() {
                if apart(a, b) {
                    self.cut_for(fault, a, b);
                    self.cut_for(fault, b, a);
                }
            }
        }
    }

    /// Runs the next step of a fault that has steps: `flap`, `swizzle` or `evict`.
    pub(super) fn fault_steps(&mut self, index: usize, step: u64) {
        if !self.faults.lasting.contains(&index) {
            return;
        }
        let fault = self.fault(index);
        if fault.kind == FaultKind::Evict {
            return self.evict_step(index, fault.node.unwrap_or(0), step);
        }
        let nodes = self.hosts.len();
        let healed = self.faults.cuts.remove(&index).unwrap_or_default();
        match fault.kind {
            FaultKind::Flap => {
                if healed.is_empty() {
                    let node = fault.node.unwrap_or(0);
                    (0..nodes).filter(|other| *other != node).for_each(|other| {
                        self.cut_for(index, node, other);
                        self.cut_for(index, other, node);
                    });
                }
                healed.into_iter().for_each(|(from, to)| self.heal(from, to));
                self.after(fault.period.unwrap_or(Millis(500)).us(), Next::Step { fault: index, step: step + 1 });
            }
            _ => {
                // Most steps cut off one more node. Every third step restores the connection between two random nodes.
                let mut cuts = healed;
                let node = (step as usize * 2 + index) % nodes;
                if step % 3 == 2 && !cuts.is_empty() {
                    let back = self.rng.index(cuts.len());
                    let (a, b) = cuts[back];
                    let healed: Vec<_> = cuts.extract_if(.., |pair| *pair == (a, b) || *pair == (b, a)).collect();
                    healed.into_iter().for_each(|(from, to)| self.heal(from, to));
                } else {
                    for other in (0..nodes).filter(|other| *other != node) {
                        for pair in [(node, other), (other, node)] {
                            self.cut(pair.0, pair.1);
                            cuts.push(pair);
                        }
                    }
                }
                self.faults.cuts.insert(index, cuts);
                self.after(400_000, Next::Step { fault: index, step: step + 1 });
            }
        }
    }

    fn resume(&mut self, host: usize) {
        if std::mem::take(&mut self.hosts[host].paused) {
            self.note_thaw(host);
            self.resume_guests(host);
            let waiting = std::mem::take(&mut self.hosts[host].waiting);
            waiting.into_iter().for_each(|input| self.input(host, input));
            self.input(host, Input::Tick);
            self.continue_host(host);
        }
    }

    fn note_thaw(&mut self, host: usize) {
        // On a real link, no heartbeat is lost or overtaken. Here, its report would be missing.
        let is_ordered = self.plan.scenario.network.drop == 0.0 && self.plan.scenario.network.reorder == 0.0;
        let thaw = Thaw::new(self.other_replicas(host), self.now(host));
        if let Some(process) = &mut self.hosts[host].process {
            process.thaw = (is_ordered && self.now_us > process.tick_us + FREEZE_US).then_some(thaw);
        }
    }

    /// Cuts the power, changes the disk as the fault says, and starts the node again.
    fn tamper_with_disk(&mut self, index: usize, fault: &Fault, node: usize) {
        self.stop(node, true);
        let (disk, rng) = (&mut self.hosts[node].disk, &mut self.rng);
        match fault.kind {
            FaultKind::BitFlip => disk.flip_bit(rng),
            FaultKind::Misdirect => disk.misdirect(rng),
            FaultKind::LostWrite => disk.lose_write(rng),
            FaultKind::Rewind => disk.rewind(self.faults.images.remove(&index).unwrap_or_default()),
            _ => disk.restore(self.faults.images.remove(&index).unwrap_or_default()),
        }
        self.after(50_000, Next::Start { host: node });
    }

    /// Replaces a host with a new one of the same name. Does nothing if no other running host is in a cluster.
    fn replace_host(&mut self, fault: usize, node: usize) {
        let has_cluster = |host: &Host| host.stays && host.replica().is_some_and(|replica| replica.cluster().is_some());
        if !self.hosts.iter().enumerate().any(|(other, host)| other != node && has_cluster(host)) {
            return;
        }
        self.stop(node, true);
        let new = self.node_id(&format!("node {node} after {}", self.hosts[node].generation));
        let host = &mut self.hosts[node];
        let lost = std::mem::replace(&mut host.node, new);
        host.keys = Arc::new(SimKeys(new));
        host.disk.wipe();
        host.disk.history = Default::default();
        let starts_us = self.rng.between(100_000, REPLACE_MS_MAX * 1_000);
        self.after(starts_us, Next::Start { host: node });
        self.after(starts_us + 1_000, Next::Dial { host: node });
        self.after(starts_us + 1_000, Next::EvictLost { fault, host: node, lost });
    }

    /// Starts a second host from a copy of the node's disk.
    fn clone_host(&mut self, node: usize) {
        let copy = self.add_host();
        let (image, original) = (self.hosts[node].disk.image(), &self.hosts[node]);
        let (id, name, keys, clock) = (original.node, original.name.clone(), original.keys.clone(), original.clock);
        let host = &mut self.hosts[copy];
        (host.node, host.name, host.keys, host.clock) = (id, name, keys, clock);
        (host.copy_of, host.stays) = (Some(node), false);
        host.disk.restore(image);
        self.after(10_000, Next::Start { host: copy });
        self.after(11_000, Next::Dial { host: copy });
    }

    /// The node announces that it leaves permanently.
    fn leave(&mut self, node: usize) {
        self.evictions.history.leaves(self.hosts[node].node);
        let member = format!("members/{}", self.hosts[node].node);
        self.locally(node, &[member], |replica, now| {
            let _ = replica.announce_leaving(now);
        });
        self.hosts[node].stays = false;
        self.probes.reached(Probe::Left);
    }

    /// Makes a member hostile. Its earlier writes stay valid.
    fn turn_hostile(&mut self, node: usize, does: Attack) {
        self.hosts[node].attack = Some(does);
        self.hosts[node].stays = false;
        if does == Attack::Future {
            self.hosts[node].clock.shift(10 * 365 * 86_400_000);
        }
        if does == Attack::Fork {
            self.faults.diverged = true;
            let head = self.hosts[node].replica().and_then(|replica| {
                let slot = replica.state().replica_table.slot(&replica.id())?;
                Some(replica.state().head(slot))
            });
            let (seq, head) = head.unwrap_or_default();
            self.hosts[node].fork = Some(Fork { seq, head, last: None });
        }
        self.after(0, Next::Attack { host: node });
    }
}

//! Simulates clients that place things on workers and release these things. The clients also reclaim the rights of lost
//! replicas. They use the same workflows as a real node.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::crdt::Value;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::paxos::DocumentRegister;
use folkmoot_core::engine::{Liveness, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::capacity::{Amounts, COLLECTION, Capacities, Capacity, CapacityError, ESCROW, Escrow, Placed};
use serde_json::Map;

use super::flows::SimHost;
use super::oracle::capacity::CapacityHistory;
use super::oracle::decisions::DecisionRequest;
use super::oracle::durability::DiskEpoch;
use super::oracle::{Verdict, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::workload::Transaction;
use super::world::World;

/// Number of workers that clients place things on.
const WORKERS: usize = 2;
/// Capacity of each worker. It is small, so that clients use it up.
const LIMIT: u64 = 100;
const RESOURCE: &str = "memory_mb";
const THINGS: usize = 12;
/// Size of the largest thing.
const LARGEST: u64 = 30;

/// The index of a worker and the index of a thing.
type Place = (usize, usize);

#[derive(Debug, Default)]
pub struct Placements {
    rng: Rng,
    /// How often clients released each thing on each worker.
    releases: BTreeMap<Place, u64>,
    pub history: CapacityHistory,
}

fn worker(worker: usize) -> String {
    format!("w{worker}")
}

fn name(worker: usize) -> String {
    format!("{COLLECTION}/w{worker}")
}

/// Some things have the names of VMs, as in the manual. The upkeep must not take them for the leftovers of runs.
fn thing(thing: usize) -> String {
    let collection = if thing.is_multiple_of(2) { "vms" } else { "t" };
    format!("{collection}/{thing}")
}

fn amount(amount: u64) -> Amounts {
    [(RESOURCE, amount)].into_iter().collect()
}

fn escrow_of(bytes: Option<&[u8]>) -> Result<Escrow, CapacityError> {
    let json = bytes.map(|bytes| Value::decode(bytes).map(Value::into_json)).transpose();
    Escrow::of(json.map_err(|_| CapacityError::Unreadable)?.as_ref())
}

impl Placements {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "placements"), ..Self::default() }
    }

    /// Checks and records a quorum's decision about the capacity of a worker.
    pub fn decided(&mut self, document: &str, guard: &DocumentRegister) -> Verdict {
        let Some(worker) = (0..WORKERS).find(|worker| name(*worker) == document) else { return Ok(()) };
        match escrow_of(guard.fields.get(ESCROW)) {
            Ok(escrow) => self.history.answered(worker, guard.fields.version, &escrow),
            Err(error) => wrong("capacity", format!("{document} cannot be read: {error}")),
        }
    }

    /// Tells the oracle which disk a host has when it reclaims the right of a replica. This disk may lack some placements
    /// that the replica made with this right.
    pub(super) fn on_question(&mut self, world: &World, host: usize, asked: &DecisionRequest) {
        let Some(worker) = (0..WORKERS).find(|worker| name(*worker) == asked.document) else { return };
        let rights = |fields: &[(String, Option<Vec<u8>>)]| Some(escrow_of(fields.first()?.1.as_deref()).ok()?.rights);
        let (Some(before), Some(after)) = (rights(&asked.change.tests), rights(&asked.change.set)) else { return };
        let own = world.hosts[host].replica().map(|replica| replica.id().to_string());
        for gone in before.keys().filter(|replica| !after.contains_key(*replica) && own.as_ref() != Some(replica)) {
            self.history.settles(worker, gone, world.disk_epoch(host));
        }
    }

    fn releases(&self, at: Place) -> u64 {
        self.releases.get(&at).copied().unwrap_or_default()
    }

    /// Records that a replica placed a thing. `releases` is the thing's release count at the time of the client's
    /// request.
    fn placed(&mut self, at: Place, placed: Placed, releases: u64, disk: DiskEpoch) -> Verdict {
        let key = (at.0, placed.by, placed.n);
        self.history.wrote(key.clone(), &placed.thing, &placed.amounts, disk);
        // Another client released the thing in the meantime.
        if self.releases(at) != releases {
            self.history.released(at.0, &placed.thing);
        }
        self.history.acknowledged(&key)
    }

    /// A client acts on the capacity of a worker. If the client's node does not have the document of this capacity, the
    /// client creates it.
    pub(super) fn act(&mut self, world: &mut World, home: usize, transaction: &mut Transaction) {
        let at = self.rng.index(WORKERS);
        let Some(read) = capacity_at(world, home, at) else {
            let address = Address::parse(&name(at)).ok();
            transaction.writes.extend(address.map(|address| (address, Write::Put(Map::new()))));
            return;
        };

        if read.escrow.limits.is_nothing() {
            return world.begin_flow(home, None, move |sim_host| async move {
                let _ = Capacities::on(sim_host).set_limits(&worker(at), &amount(LIMIT)).await;
            });
        }
        let thing = self.rng.index(THINGS);
        let amounts = amount(self.rng.between(1, LARGEST));
        // A host runs one workflow at a time for each thing on a worker.
        let subject = format!("{} on {}", self::thing(thing), worker(at));
        match self.rng.below(20) {
            0..18 if world.flows.is_busy(home, &subject) => {}
            0..13 => {
                let releases = self.releases((at, thing));
                let flow = move |sim_host| place(sim_host, (at, thing), amounts, releases);
                world.begin_flow(home, Some(subject), flow);
            }
            13..18 => {
                *self.releases.entry((at, thing)).or_default() += 1;
                self.history.released(at, &self::thing(thing));
                world.begin_flow(home, Some(subject), move |sim_host| release(sim_host, (at, thing)));
            }
            18 => world.begin_flow(home, None, move |sim_host| give_back(sim_host, at)),
            _ => {
                let Some(here) = world.hosts[home].replica() else { return };
                let rights = read.escrow.rights.keys().filter_map(|replica| replica.parse::<ReplicaId>().ok());
                let silent = rights.filter(|replica| here.membership().liveness(&replica.node) != Liveness::Alive);
                let silent: Vec<ReplicaId> = silent.collect();
                if let Some(gone) = self.rng.pick(&silent).copied() {
                    world.begin_flow(home, None, move |sim_host| reclaim(sim_host, at, gone));
                }
            }
        }
    }

    /// Checks the capacity that the node reads for each worker whose document changed.
    pub(super) fn on_changed(world: &mut World, host: usize, names: &[Arc<str>]) {
        for worker in (0..WORKERS).filter(|worker| names.iter().any(|changed| **changed == *name(*worker))) {
            let Some(read) = capacity_at(world, host, worker) else { continue };
            let (_, void) = read.placements();
            let is_void = void.iter().any(|placed| !read.escrow.rights.contains_key(&placed.by));
            world.probes.reached_if(Probe::PlacementVoid, is_void);
            world.record_verdict(host, CapacityHistory::check_read(&read));
        }
    }

    pub(super) fn check_at_end(&mut self, world: &mut World, stayers: &[usize]) {
        let disks: Vec<DiskEpoch> = stayers.iter().map(|host| world.disk_epoch(*host)).collect();
        for (host, worker) in stayers.iter().flat_map(|host| (0..WORKERS).map(move |worker| (*host, worker))) {
            let Some(read) = capacity_at(world, host, worker) else { continue };
            let verdict = self.history.check_end(worker, &read, &disks, &mut world.probes);
            world.record_verdict(host, verdict);
        }
    }
}

async fn place(host: SimHost, at: Place, amounts: Amounts, releases: u64) {
    let capacities = Capacities::on(host.clone());
    let index = host.index();
    let thing = thing(at.1);
    let me = host.read_replica(Replica::id).to_string();
    let right = || capacities.read(&worker(at.0)).ok().and_then(|read| read.escrow.rights.get(&me).cloned());
    let before = right();
    let by = me.clone();
    let placed = thing.clone();
    host.report(move |programs, _| programs.placements.history.replaces(at.0, &by, &placed, false));
    let placed = capacities.place(&worker(at.0), &thing, &amounts).await;
    // If another replica had placed the thing already, the placement belongs to that other replica.
    if !placed.as_ref().is_ok_and(|placed| placed.by == me) {
        let by = me.clone();
        host.report(move |programs, _| {
            if programs.placements.releases(at) == releases {
                programs.placements.history.replaces(at.0, &by, &thing, true);
            }
        });
    }
    match placed {
        Ok(placed) => {
            host.reached(Probe::Placed);
            if right().is_some_and(|right| Some(right) != before) {
                host.reached(Probe::RightGranted);
            }
            if placed.by == me {
                host.report(move |programs, world| {
                    let disk = world.disk_epoch(index);
                    let verdict = programs.placements.placed(at, placed, releases, disk);
                    world.record_verdict(index, verdict);
                });
            }
        }
        Err(CapacityError::NoRoom { .. }) => host.reached(Probe::NoRoom),
        Err(_) => {}
    }
}

async fn release(host: SimHost, at: Place) {
    let _ = Capacities::on(host).release(&worker(at.0), &thing(at.1)).await;
}

async fn give_back(host: SimHost, at: usize) {
    if Capacities::on(host.clone()).give_back(&worker(at)).await.is_ok_and(|given| !given.is_nothing()) {
        host.reached(Probe::RightGivenBack);
    }
}

/// An operator reclaims the right of a replica that seems lost. The replica may still be alive and continue to place
/// things.
async fn reclaim(host: SimHost, at: usize, replica: ReplicaId) {
    if let Ok(reclaimed) = Capacities::on(host.clone()).reclaim(&worker(at), replica).await {
        host.reached(Probe::RightReclaimed);
        if !reclaimed.settled.is_empty() {
            host.reached(Probe::PlacementSettled);
        }
    }
}

fn capacity_at(world: &World, host: usize, at: usize) -> Option<Capacity> {
    // The oracle knows nothing of the reservations of actors.
    let replica = world.hosts[host].replica().filter(|_| !world.plan.scenario.capacity.contains_key(&worker(at)))?;
    let view = replica.view(&name(at))?;
    Capacity::of(&worker(at), &view.fields, false).ok()
}

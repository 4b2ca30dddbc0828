//! Orderly stops: the faults `stop` and `retire`. A simulated node hands over its vote with the same workflow as a real
//! one, and the oracle [`voters`] checks each handover.

use std::collections::VecDeque;

use folkmoot_core::engine::paxos::{Voter, Voters};
use folkmoot_fleet::members::hand_over_vote;

use super::driver::Driver;
use super::fault::FaultKind;
use super::names::node_name;
use super::oracle::voters::{self, Handover, Successor};
use super::oracle::wrong;
use super::probe::Probe;
use super::scenario::Expectation;
use super::story::Outage;
use super::world::{Due, Next, World};

/// The last flush of a node takes this long, in µs. It runs beside the handover.
const FLUSH_US: u64 = 30_000;
/// Some stops also ship a checkpoint, which takes up to this long, in µs.
const SHIPMENT_US_MAX: u64 = 1_000_000;
const SHIPMENT_P: f64 = 0.25;
/// The manual promises that a handover delays a stop by at most 5 s. This adds a margin, and is in µs.
const STOP_US_MAX: u64 = 5_100_000;
/// The interval at which the operator checks whether a new host is ready, or an old one has stopped, in µs.
const CHECK_US: u64 = 10_000;

/// The orderly stop of a host's process, which may have ended by now.
#[derive(Clone, Copy, Debug)]
pub struct OrderlyStop {
    began_us: u64,
    /// True if the node starts again as soon as it has stopped.
    restarts: bool,
}

/// The operator who replaces hosts one after another, as Kubernetes does with a pool.
#[derive(Debug, Default)]
pub(super) struct Retirements {
    /// The faults that have not ended, each with its old host. The first one is under way.
    waiting: VecDeque<(usize, usize)>,
    /// The new host of the first one.
    successor: Option<usize>,
}

impl Retirements {
    pub fn add(&mut self, world: &mut World, fault: usize, host: usize) {
        self.waiting.push_back((fault, host));
        if self.waiting.len() == 1 {
            self.step(world);
        }
    }

    pub fn step(&mut self, world: &mut World) {
        let Some(&(fault, old)) = self.waiting.front() else { return };
        let new = *self.successor.get_or_insert_with(|| world.join_host());
        // The same condition as that of `/readyz`.
        let is_ready =
            world.hosts[new].replica().is_some_and(|it| it.cluster().is_some() && it.membership().has_data());
        if is_ready {
            begin(world, old, false);
            world.hosts[old].has_vanished = true;
            world.hosts[old].stays = false;
        }
        if is_ready && world.hosts[old].process.is_none() {
            self.waiting.pop_front();
            self.successor = None;
            return self.step(world);
        }
        world.after(CHECK_US, Next::Step { fault, step: 0 });
    }

    /// A quorum at the end proves nothing if the old hosts still run.
    pub fn check_finished(&self, world: &mut World) {
        let expects_quorum = world.plan.scenario.expects.iter().any(|expect| expect.oracle == Expectation::Quorum);
        if let Some((_, old)) = self.waiting.front().filter(|_| expects_quorum) {
            world.fail("unchecked", Some(*old), format!("{} had not retired when the faults ended", node_name(*old)));
        }
    }
}

/// Sends SIGTERM to the process of a host. Does nothing if there is none, or if it is stopping already.
pub(super) fn begin(world: &mut World, host: usize, restarts: bool) {
    if world.hosts[host].process.is_none() || world.hosts[host].stop.is_some() {
        return;
    }
    world.hosts[host].stop = Some(OrderlyStop { began_us: world.now_us, restarts });
    let shipment_us = if world.rng.happens(SHIPMENT_P) { world.rng.between(0, SHIPMENT_US_MAX) } else { 0 };
    let flushed_us = world.now_us + FLUSH_US + shipment_us;
    world.due_at(host, world.now_us + STOP_US_MAX, Due::StopOverdue);
    world.begin_flow(host, None, move |sim_host| async move {
        hand_over_vote(&sim_host).await;
        sim_host.report(move |_, world| world.due_at(host, flushed_us, Due::Exit));
    });
}

pub(super) fn exit(driver: &mut Driver, host: usize) {
    driver.stop(host, false);
    if driver.world.hosts[host].stop.is_some_and(|stop| stop.restarts) {
        driver.start(host);
    }
}

/// Starts the node, once its stop has ended.
pub(super) fn start_afterwards(driver: &mut Driver, host: usize) {
    driver.world.hosts[host].stop.iter_mut().for_each(|stop| stop.restarts = true);
    driver.start(host);
}

/// Kills the processes that are still stopping, so that none ends during the last checks.
pub(super) fn end_all(driver: &mut Driver) {
    for host in 0..driver.world.hosts.len() {
        if driver.world.hosts[host].stop.is_some() {
            driver.stop(host, false);
        }
    }
}

/// Call this if the process still runs after [`STOP_US_MAX`]. Only a frozen process may do that.
pub(super) fn check_overdue(world: &mut World, host: usize) {
    let freezes = |outage: &Outage| outage.fault.kind == FaultKind::Pause && outage.fault.node == Some(host);
    if !world.evidence.outages.values().any(freezes) {
        world.record_verdict(host, wrong("voters", "the handover of its vote delays a stop for more than 5 s"));
    }
}

/// True if the process of this host takes part in a change that removes a voter which is stopping.
pub(super) fn interrupts_handover(world: &World, host: usize) -> bool {
    let voters = world.hosts[host].replica().and_then(|replica| replica.consensus().voters());
    let takes_part = |voters: &&Voters| voters.with_node(&world.hosts[host].node).next().is_some();
    let is_stopping = |old: usize| world.hosts[old].process.is_some();
    voters.filter(takes_part).and_then(|voters| stopped_voter(world, voters)).is_some_and(is_stopping)
}

/// Checks a new version of the voters. `host` is the first that knows it, and so the one that has proposed it.
pub(super) fn check_change(world: &mut World, host: usize, voters: &Voters) {
    let Some(old) = stopped_voter(world, voters) else { return };
    let Some(proposer) = world.hosts[host].replica() else { return };
    let node = world.hosts[old].node;
    let added = Vec::from_iter(voters.next.iter().flatten().filter(|voter| !voters.set.contains(voter)));
    // Other rules remove a voter without a replacement, whether or not it stops.
    let is_lost = voters.set.len() > 3 && proposer.consensus().down_voters().contains_key(&node);
    let is_unsuitable = proposer.members().has_left(&node) || abstains(world, old) || world.network.is_behind_nat(old);
    if is_unsuitable || is_lost && added.is_empty() {
        return;
    }
    // Once the voter has ended, the others cannot know at which moment a member begins to stop or has restarted.
    let began_us = world.hosts[old].stop.filter(|_| host == old).map(|stop| stop.began_us);
    let successor = |voter: &&Voter| {
        let new = world.host_of(&voter.node)?;
        let process = world.hosts[new].process.as_ref();
        let stopped_us = world.hosts[new].stop.map(|stop| stop.began_us);
        let has_restarted = world.hosts[new].generation > 1 && process.map(|it| it.started_us) > began_us;
        let is_behind = process.is_some_and(|it| !it.replica.membership().has_caught_up());
        Some(Successor {
            name: node_name(new),
            abstains: abstains(world, new),
            is_behind: began_us.is_some() && is_behind && !has_restarted,
            was_stopping: stopped_us.is_some() && stopped_us <= began_us,
        })
    };
    // A host that was replaced meanwhile has a new node, so nothing is known about its old one.
    let Some(to) = added.iter().map(successor).collect() else { return };
    let verdict = voters::check_handover(&Handover { from: node_name(old), to });
    world.probes.reached(if host == old { Probe::VoteHandedOver } else { Probe::StoppedVoterReplaced });
    world.record_verdict(host, verdict);
}

/// The host of the voter that a change removes, if it is stopping or has stopped in good order.
fn stopped_voter(world: &World, voters: &Voters) -> Option<usize> {
    let next = voters.next.as_ref()?;
    let removed = voters.set.iter().filter(|voter| next.iter().all(|other| other.node != voter.node));
    removed.filter_map(|voter| world.host_of(&voter.node)).find(|host| world.hosts[*host].stop.is_some())
}

fn abstains(world: &World, host: usize) -> bool {
    let cluster = &world.plan.scenario.cluster;
    cluster.non_voting.contains(&host) || cluster.ephemeral.contains(&host)
}

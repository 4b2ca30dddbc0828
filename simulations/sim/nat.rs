//! Hosts that can only dial out. Two of them get a link only through a relay: a host that has links with both. The
//! link has the delays of both hops, and breaks with either of them.

use folkmoot_core::engine::message::{MemberAttributes, Reachability};

use super::host::Host;
use super::network::{SimulatedNetwork, pair};
use super::oracle::{Verdict, voters};
use super::probe::Probe;
use super::scenario::Expectation;
use super::simulation::Simulation;
use super::world::{Next, World};

/// After the nodes agree, the right members must vote within this time. It allows for several changes of the voters.
const VOTERS_CHOSEN_WITHIN_US: u64 = 20_000_000;

/// The path of a relayed link.
#[derive(Clone, Copy, Debug)]
pub struct Circuit {
    pub relay: usize,
    /// The links of the two ends with the relay.
    hops: [u64; 2],
    is_broken: bool,
}

impl SimulatedNetwork {
    /// True if no other host can dial this host.
    pub fn is_behind_nat(&self, host: usize) -> bool {
        self.settings.behind_nat.contains(&host)
    }

    /// True unless the two hosts need a relay and have none.
    fn has_path(&self, hosts: &[Host], a: usize, b: usize) -> bool {
        !self.needs_relay(a, b) || self.circuit(hosts, a, b).is_some()
    }

    fn needs_relay(&self, a: usize, b: usize) -> bool {
        self.is_behind_nat(a) && self.is_behind_nat(b)
    }

    /// Different pairs of hosts prefer different relays.
    fn circuit(&self, hosts: &[Host], a: usize, b: usize) -> Option<Circuit> {
        let relays = (0..hosts.len()).map(|n| (n + a + b) % hosts.len());
        relays
            .filter(|relay| !self.is_behind_nat(*relay))
            .find_map(|relay| Some(Circuit { relay, hops: self.hops(hosts, a, b, relay)?, is_broken: false }))
    }

    /// The links of both hosts with `relay`, if both work.
    fn hops(&self, hosts: &[Host], a: usize, b: usize, relay: usize) -> Option<[u64; 2]> {
        let faults = &self.faults;
        let at = &hosts[relay];
        let hop = |end: usize| {
            let works = at.is_up() && !at.paused && !faults.is_cut(end, relay) && !faults.is_cut(relay, end);
            self.between.get(&pair(end, relay)).copied().filter(|_| works)
        };
        Some([hop(a.min(b))?, hop(a.max(b))?])
    }

    /// Chooses the relay of a new link, if it needs one.
    pub(super) fn choose_relay(&mut self, hosts: &[Host], a: usize, b: usize) {
        if self.needs_relay(a, b)
            && let Some(circuit) = self.circuit(hosts, a, b)
        {
            self.circuits.insert(pair(a, b), circuit);
        }
    }

    pub(super) fn can_meet(&self, hosts: &[Host], a: usize, b: usize) -> bool {
        let apart = self.faults.is_cut(a, b) || self.faults.is_cut(b, a) || !self.has_path(hosts, a, b);
        let a = &hosts[a];
        let b = &hosts[b];
        a.is_up() && b.is_up() && !apart && a.node != b.node
    }

    /// True if `host` already has a link to another host with the same node id as `peer`.
    pub(super) fn knows_a_twin(&self, hosts: &[Host], host: usize, peer: usize) -> bool {
        let node = hosts[peer].node;
        let mut others = self.open_links(host).map(|(_, link)| link.other(host));
        others.any(|other| other != peer && hosts[other].node == node)
    }

    /// True if the network lets a host reach another host, or a service near that host.
    pub(super) fn has_route(&self, a: usize, b: usize) -> bool {
        !self.faults.is_cut(a, b) && !self.faults.is_cut(b, a)
    }
}

/// True if the link has lost its relay. It then carries nothing more, and each end notices that after a while.
pub(super) fn has_lost_relay(world: &mut World, link: u64) -> bool {
    let Some([a, b]) = world.network.links.get(&link).map(|open| open.ends) else { return false };
    let Some(circuit) = world.network.circuits.get(&(a, b)).copied() else { return false };
    if circuit.is_broken || world.network.hops(&world.hosts, a, b, circuit.relay) == Some(circuit.hops) {
        return circuit.is_broken;
    }
    world.probes.reached(Probe::RelayLost);
    world.network.circuits.insert((a, b), Circuit { is_broken: true, ..circuit });
    for host in [a, b] {
        let notice_us = world.network.notice_us();
        world.after(notice_us, Next::Closed { link, host });
    }
    true
}

/// Tells the replica its attributes. A host behind NAT learns of the NAT only some time after its start.
pub(super) fn update_attributes(world: &mut World, host: usize) {
    const PROBE_US: u64 = 1_000_000;
    let Some(process) = &mut world.hosts[host].process else { return };
    let reachability = match world.network.is_behind_nat(host) {
        false => Reachability::Reachable,
        true if world.now_us < process.started_us + PROBE_US => Reachability::Unknown,
        true => Reachability::BehindNat,
    };
    let cluster = &world.plan.scenario.cluster;
    let abstains = cluster.non_voting.contains(&host) || cluster.ephemeral.contains(&host);
    process.replica.set_attributes(MemberAttributes { reachability, abstains });
}

/// Checks the expectation `voters`.
pub(super) fn check_voters(simulation: &mut Simulation) {
    if simulation.driver.world.plan.scenario.expects.iter().any(|expect| expect.oracle == Expectation::Voters) {
        simulation.pursue(
            simulation.driver.world.now_us + VOTERS_CHOSEN_WITHIN_US,
            100_000,
            |driver| judge_voters(&driver.world).is_ok(),
            |_| (),
        );
        simulation.driver.world.record_verdict(0, judge_voters(&simulation.driver.world));
    }
}

fn judge_voters(world: &World) -> Verdict {
    let member = |host: usize| {
        let replica = world.hosts[host].replica()?;
        Some(voters::Member {
            name: &replica.config().name,
            region: world.network.region(host),
            is_behind_nat: world.network.is_behind_nat(host),
            abstains: world.plan.scenario.cluster.non_voting.contains(&host),
            votes: replica.consensus().is_voter(&replica.id().node),
        })
    };
    voters::check(&world.stayers().into_iter().filter_map(member).collect::<Vec<_>>())
}

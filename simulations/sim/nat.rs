//! Hosts that can only dial out. Two of them get a link only through a relay: a host that has links with both. The
//! link has the delays of both hops, and breaks with either of them.

use folkmoot_core::engine::members::standing::{Reachability, Standing};

use super::network::{Network, pair};
use super::oracle::{Verdict, voters};
use super::probe::Probe;
use super::scenario::Expectation;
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

impl Network {
    /// True if no other host can dial this host.
    pub fn is_behind_nat(&self, host: usize) -> bool {
        self.settings.behind_nat.contains(&host)
    }
}

impl World {
    /// True unless the two hosts need a relay and have none.
    pub(super) fn has_path(&self, a: usize, b: usize) -> bool {
        !self.needs_relay(a, b) || self.circuit(a, b).is_some()
    }

    fn needs_relay(&self, a: usize, b: usize) -> bool {
        self.network.is_behind_nat(a) && self.network.is_behind_nat(b)
    }

    /// Different pairs of hosts prefer different relays.
    fn circuit(&self, a: usize, b: usize) -> Option<Circuit> {
        let hosts = (0..self.hosts.len()).map(|n| (n + a + b) % self.hosts.len());
        hosts
            .filter(|relay| !self.network.is_behind_nat(*relay))
            .find_map(|relay| Some(Circuit { relay, hops: self.hops(a, b, relay)?, is_broken: false }))
    }

    /// The links of both hosts with `relay`, if both work.
    fn hops(&self, a: usize, b: usize, relay: usize) -> Option<[u64; 2]> {
        let (faults, at) = (&self.network.faults, &self.hosts[relay]);
        let hop = |end: usize| {
            let works = at.is_up() && !at.paused && !faults.is_cut(end, relay) && !faults.is_cut(relay, end);
            self.network.between.get(&pair(end, relay)).copied().filter(|_| works)
        };
        Some([hop(a.min(b))?, hop(a.max(b))?])
    }

    /// Chooses the relay of a new link, if it needs one.
    pub(super) fn choose_relay(&mut self, a: usize, b: usize) {
        if self.needs_relay(a, b)
            && let Some(circuit) = self.circuit(a, b)
        {
            self.network.circuits.insert(pair(a, b), circuit);
        }
    }

    /// True if the link has lost its relay. It then carries nothing more, and each end notices that after a while.
    pub(super) fn has_lost_relay(&mut self, link: u64) -> bool {
        let Some([a, b]) = self.network.links.get(&link).map(|open| open.ends) else { return false };
        let Some(circuit) = self.network.circuits.get(&(a, b)).copied() else { return false };
        if circuit.is_broken || self.hops(a, b, circuit.relay) == Some(circuit.hops) {
            return circuit.is_broken;
        }
        self.probes.reached(Probe::RelayLost);
        self.network.circuits.insert((a, b), Circuit { is_broken: true, ..circuit });
        for host in [a, b] {
            let notice_us = self.network.notice_us();
            self.after(notice_us, Next::Closed { link, host });
        }
        true
    }

    /// Tells the replica its standing. A host behind NAT learns of the NAT only some time after its start.
    pub(super) fn update_standing(&mut self, host: usize) {
        const PROBE_US: u64 = 1_000_000;
        let Some(process) = &mut self.hosts[host].process else { return };
        let reachability = match self.network.is_behind_nat(host) {
            false => Reachability::Reachable,
            true if self.now_us < process.started_us + PROBE_US => Reachability::Unknown,
            true => Reachability::BehindNat,
        };
        let abstains = self.plan.scenario.cluster.non_voting.contains(&host);
        process.replica.set_standing(Standing { reachability, abstains });
    }

    /// Checks the expectation `voters`.
    pub(super) fn check_voters(&mut self) {
        if self.plan.scenario.expects.iter().any(|expect| expect.oracle == Expectation::Voters) {
            self.pursue(self.now_us + VOTERS_CHOSEN_WITHIN_US, 100_000, |world| world.judge_voters().is_ok(), |_| ());
            self.record_verdict(0, self.judge_voters());
        }
    }

    fn judge_voters(&self) -> Verdict {
        let member = |host: usize| {
            let replica = self.hosts[host].replica()?;
            Some(voters::Member {
                name: &replica.config().name,
                region: self.network.region(host),
                is_behind_nat: self.network.is_behind_nat(host),
                abstains: self.plan.scenario.cluster.non_voting.contains(&host),
                votes: replica.ballots().is_voter(&replica.id().node),
            })
        };
        voters::check(&self.stayers().into_iter().filter_map(member).collect::<Vec<_>>())
    }
}

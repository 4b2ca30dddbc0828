//! Simulates evictions. Operators ask a quorum to evict a member that is cut off. The simulation calls the same
//! functions as a real node. Sometimes the member that is cut off tries to evict another one.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::members::eviction::departure;
use folkmoot_core::engine::members::expiry::Absence;
use folkmoot_core::engine::own::OwnWrite;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{FieldsOutcome, QuorumError, QuorumReply, QuorumResult, Voters};

use super::driver::Driver;
use super::oracle::decisions::Asked;
use super::oracle::evictions::History;
use super::oracle::expiry::Absences;
use super::oracle::locks;
use super::probe::Probe;
use super::quorum_requests::{Question, Request};
use super::rng::Rng;
use super::trace::What;
use super::world::{Due, Next, World};

/// The pause between two attempts of an operator, µs.
const AGAIN_US: u64 = 200_000;
/// The share of attempts in which the member that is cut off tries to evict another one.
const BY_LOST: f64 = 0.25;

#[derive(Debug, Default)]
pub struct Evictions {
    rng: Rng,
    /// Evictions that a quorum agreed to, but that are not written to the member's document yet.
    agreed: Vec<Attempt>,
    requests: u128,
    /// The faults that have ended in an eviction.
    done: BTreeSet<usize>,
    pub history: History,
    absences: Absences,
}

#[derive(Debug)]
pub(super) struct Attempt {
    host: usize,
    generation: u64,
    fault: usize,
    member: NodeId,
    address: Address,
    asked: Asked,
    /// The voters that the node knew when it asked.
    voters: Option<Voters>,
}

impl Evictions {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "evictions"), ..Self::default() }
    }

    /// Attempts an eviction, and schedules the next attempt. Stops when the member is evicted or the fault has ended.
    pub(super) fn step(&mut self, world: &mut World, fault: usize, node: usize, step: u64) -> Option<Request> {
        if self.done.contains(&fault) {
            return None;
        }
        world.after(AGAIN_US, Next::Step { fault, step: step + 1 });
        let is_there = |host: &usize| world.hosts[*host].is_up() && world.hosts[*host].attack.is_none();
        let others: Vec<usize> = (0..world.hosts.len()).filter(|host| *host != node && is_there(host)).collect();
        let rng = &mut self.rng;
        let (by_lost, other) = (rng.happens(BY_LOST), rng.pick(&others).copied());
        let (by, member) = match other {
            Some(other) if by_lost && world.hosts[node].is_up() => (node, other),
            Some(other) => (other, node),
            None => return None,
        };
        self.ask_to_evict(world, fault, by, world.hosts[member].node)
    }

    /// A new host evicts the lost member that has the same name. Like a real node, the host retries until the member is
    /// gone.
    pub(super) fn evict_lost(&mut self, world: &mut World, fault: usize, host: usize, lost: NodeId) -> Option<Request> {
        let member = world.hosts[host].replica().and_then(|replica| replica.members().get(&lost));
        if member.is_some_and(|member| member.left) {
            return None;
        }
        world.after(1_000_000, Next::EvictLost { fault, host, lost });
        self.ask_to_evict(world, fault, host, lost)
    }

    fn ask_to_evict(&mut self, world: &mut World, fault: usize, by: usize, member: NodeId) -> Option<Request> {
        let now = world.now(by);
        self.requests += 1;
        let request = RequestId(self.requests);
        let replica = world.hosts[by].replica()?;
        // The node refuses the eviction if the member still answers, or has left.
        let (address, change) = replica.membership().plan_eviction(&member, "operator", request, now).ok()?;
        let voters = replica.ballots().voters().cloned();
        let asked = world.decided.asks(address.as_str(), change.clone());
        world.note(by, None, What::Write, || format!("asks to evict {address}"));
        let (name, generation) = (address.as_str().to_owned(), world.hosts[by].generation);
        let attempt = Attempt { host: by, generation, fault, member, address, asked, voters };
        Some(Request::Fields { host: by, name, change, question: Question::Eviction(attempt.into()) })
    }

    /// Handles the answer of the voters to an attempt.
    pub(super) fn on_answer(
        &mut self,
        world: &mut World,
        attempt: Attempt,
        outcome: QuorumResult,
        ballots: &locks::History,
    ) {
        let host = attempt.host;
        match &outcome {
            Ok(QuorumReply::Fields(verdict)) => {
                let mut checked = world.decided.answered(&attempt.asked, verdict);
                if checked.is_ok() && verdict.outcome == FieldsOutcome::Done {
                    // The set of voters may have changed while they decided.
                    let since = attempt.voters.as_ref().map_or(0, |voters| voters.version);
                    let later = ballots.voters_since(since);
                    let voters: Vec<&Voters> = attempt.voters.iter().chain(later).collect();
                    let replicas: Vec<_> = world.hosts.iter().filter_map(|host| host.replica()).collect();
                    let (history, version) = (&mut self.history, verdict.guard.fields.version);
                    checked = history.agreed(attempt.member, &attempt.address, version, &voters, &replicas);
                }
                world.record_verdict(host, checked);
            }
            Err(QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters) => {
                world.probes.reached(Probe::EvictionRefused)
            }
            _ => {}
        }
        if world.hosts[host].replica().is_some_and(|replica| replica.membership().agreed_to_evict(&outcome).is_ok()) {
            self.agreed.push(attempt);
        }
        world.due_at(host, world.now_us, Due::Workflows);
    }

    /// Returns the writes that mark members as gone after a quorum has agreed to the requests of this host.
    pub(super) fn take_agreed(&mut self, world: &mut World, host: usize) -> Vec<(Address, Write)> {
        let (generation, mut writes) = (world.hosts[host].generation, Vec::new());
        let here = self.agreed.extract_if(.., |attempt| attempt.host == host);
        for attempt in here.filter(|attempt| attempt.generation == generation) {
            self.done.insert(attempt.fault);
            world.probes.reached(Probe::Evicted);
            writes.push((attempt.address, Write::Edits(vec![departure()])));
        }
        writes
    }

    /// Notes which hosts the side with the quorum is without. Call this on each tick.
    pub(super) fn note_absences(&mut self, world: &World) {
        if world.plan.scenario.cluster.expire_after.is_none() {
            return;
        }
        let is_up = |host: &usize| world.hosts[*host].is_up();
        let reaches = |from: usize, to: usize| is_up(&to) && world.network.has_route(from, to);
        let has_quorum = |host: &usize| {
            let ballots = world.hosts[*host].replica().map(|replica| replica.ballots());
            let voters = ballots.filter(|it| it.is_voter(&world.hosts[*host].node)).and_then(|it| it.voters());
            voters
                .is_some_and(|it| it.is_quorum(|voter| world.host_of(&voter.node).is_some_and(|to| reaches(*host, to))))
        };
        let deciders = Vec::from_iter((0..world.hosts.len()).filter(is_up).filter(has_quorum));
        let absent = (0..world.hosts.len()).filter(|host| !deciders.iter().any(|voter| reaches(*voter, *host)));
        self.absences.note(Some(&absent.collect()).filter(|_| !deciders.is_empty()), world.now_us);
    }

    /// Call this before a node makes one of its own writes.
    pub(super) fn on_own_write(&mut self, world: &mut World, host: usize, own: &OwnWrite) {
        let OwnWrite::Absences(due) = own else { return };
        let after_ms = world.plan.scenario.cluster.expire_after.map_or(u64::MAX / 1_000, |after| after.0);
        for (member, _) in due.iter().filter(|(_, absence)| *absence == Absence::Expired) {
            self.history.leaves(*member);
            world.probes.reached(Probe::MemberExpired);
            let verdict = world.host_of(member).map(|lost| self.absences.check(lost, after_ms, world.now_us));
            world.record_verdict(host, verdict.unwrap_or(Ok(())));
        }
    }

    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        let Some(replica) = world.hosts[host].replica() else { return };
        let verdict = self.history.check(replica, names);
        world.record_verdict(host, verdict);
    }
}

impl Driver {
    /// An evicted member that is running announces itself again.
    pub(super) fn come_back(&mut self, host: usize) {
        let at = &self.world.hosts[host];
        if !at.stays || !at.replica().is_some_and(|replica| replica.membership().is_written_off()) {
            return;
        }
        self.world.probes.reached(Probe::CameBack);
        self.announce(host);
    }
}

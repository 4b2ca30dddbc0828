//! Simulates evictions. Operators ask a quorum to evict a member that is cut off. The simulation calls the same
//! functions as a real node. Sometimes the member that is cut off tries to evict another one.

use std::collections::BTreeSet;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::consensus::lock::RequestId;
use folkmoot_core::engine::consensus::{FieldsOutcome, QuorumError, QuorumReply, QuorumResult, Voters};
use folkmoot_core::engine::members::eviction::departure;

use super::oracle::decisions::Asked;
use super::oracle::evictions::History;
use super::probe::Probe;
use super::quorum_requests::Question;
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
}

impl World {
    /// Attempts an eviction, and schedules the next attempt. Stops when the member is evicted or the fault has ended.
    pub(super) fn evict_step(&mut self, fault: usize, node: usize, step: u64) {
        if self.evictions.done.contains(&fault) {
            return;
        }
        self.after(AGAIN_US, Next::Step { fault, step: step + 1 });
        let is_there = |host: &usize| self.hosts[*host].is_up() && self.hosts[*host].attack.is_none();
        let others: Vec<usize> = (0..self.hosts.len()).filter(|host| *host != node && is_there(host)).collect();
        let rng = &mut self.evictions.rng;
        let (by_lost, other) = (rng.happens(BY_LOST), rng.pick(&others).copied());
        let (by, member) = match other {
            Some(other) if by_lost && self.hosts[node].is_up() => (node, other),
            Some(other) => (other, node),
            None => return,
        };
        self.ask_to_evict(fault, by, self.hosts[member].node);
    }

    /// A new host evicts the lost member that has the same name. Like a real node, the host retries until the member is
    /// gone.
    pub(super) fn evict_lost(&mut self, fault: usize, host: usize, lost: NodeId) {
        let member = self.hosts[host].replica().and_then(|replica| replica.members().get(&lost));
        if !member.is_some_and(|member| member.left) {
            self.after(1_000_000, Next::EvictLost { fault, host, lost });
            self.ask_to_evict(fault, host, lost);
        }
    }

    fn ask_to_evict(&mut self, fault: usize, by: usize, member: NodeId) {
        let now = self.now(by);
        self.evictions.requests += 1;
        let request = RequestId(self.evictions.requests);
        let Some(replica) = self.hosts[by].replica() else { return };
        // The node refuses the eviction if the member still answers, or has left.
        let Ok((address, change)) = replica.plan_eviction(&member, "operator", request, now) else { return };
        let voters = replica.ballots().voters().cloned();
        let asked = self.decided.asks(address.as_str(), change.clone());
        self.note(by, None, What::Write, || format!("asks to evict {address}"));
        let (name, generation) = (address.as_str().to_owned(), self.hosts[by].generation);
        let attempt = Attempt { host: by, generation, fault, member, address, asked, voters };
        self.ask_fields(by, &name, change, Question::Eviction(attempt.into()));
    }

    /// Handles the answer of the voters to an attempt.
    pub(super) fn eviction_told(&mut self, attempt: Attempt, outcome: QuorumResult) {
        let host = attempt.host;
        match &outcome {
            Ok(QuorumReply::Fields(verdict)) => {
                let mut checked = self.decided.told(&attempt.asked, verdict);
                if checked.is_ok() && verdict.outcome == FieldsOutcome::Done {
                    // The set of voters may have changed while they decided.
                    let since = attempt.voters.as_ref().map_or(0, |voters| voters.version);
                    let later = self.locks.history.voters_since(since);
                    let voters: Vec<&Voters> = attempt.voters.iter().chain(later).collect();
                    let replicas: Vec<_> = self.hosts.iter().filter_map(|host| host.replica()).collect();
                    let (history, version) = (&mut self.evictions.history, verdict.guard.fields.version);
                    checked = history.agreed(attempt.member, &attempt.address, version, &voters, &replicas);
                }
                self.record_verdict(host, checked);
            }
            Err(QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters) => {
                self.probes.reached(Probe::EvictionRefused)
            }
            _ => {}
        }
        if self.hosts[host].replica().is_some_and(|replica| replica.agreed_to_evict(&outcome).is_ok()) {
            self.evictions.agreed.push(attempt);
        }
        self.due_at(host, self.now_us, Due::Workflows);
    }

    /// Marks members as gone after a quorum has agreed to evict them. Handles only the requests of this host.
    pub(super) fn follow_evictions(&mut self, host: usize) {
        let generation = self.hosts[host].generation;
        let here: Vec<_> = self.evictions.agreed.extract_if(.., |attempt| attempt.host == host).collect();
        for attempt in here.into_iter().filter(|attempt| attempt.generation == generation) {
            self.evictions.done.insert(attempt.fault);
            self.probes.reached(Probe::Evicted);
            self.write(host, &[(attempt.address, Write::Edits(vec![departure()]))]);
        }
    }

    /// An evicted member that is running announces itself again.
    pub(super) fn come_back(&mut self, host: usize) {
        let at = &self.hosts[host];
        if !at.stays || !at.replica().is_some_and(|replica| replica.is_written_off()) {
            return;
        }
        self.probes.reached(Probe::CameBack);
        self.announce(host);
    }
}

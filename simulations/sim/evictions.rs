//! Operators evict a member that is cut off, with the same workflow as a real node. Sometimes the member that is cut off
//! tries to evict another one. This module also tells the oracles about all evictions and expiries.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Expiry;
use folkmoot_core::engine::housekeeping::HousekeepingWrite;
use folkmoot_core::engine::members::expiry::AbsenceUpdate;
use folkmoot_core::engine::members::forgetting::GoneUpdate;
use folkmoot_core::engine::paxos::{FieldsOutcome, QuorumError, QuorumReply, QuorumResult, Voters};
use folkmoot_fleet::members::evict;

use super::oracle::decisions::DecisionRequest;
use super::oracle::evictions::EvictionHistory;
use super::oracle::expiry::Absences;
use super::oracle::{Verdict, locks};
use super::probe::Probe;
use super::rng::Rng;
use super::trace::What;
use super::world::{Next, World};

/// The pause between two attempts of an operator, µs.
const AGAIN_US: u64 = 200_000;
/// The share of attempts in which the member that is cut off tries to evict another one.
const BY_LOST: f64 = 0.25;

#[derive(Debug, Default)]
pub struct Evictions {
    rng: Rng,
    /// The faults that have ended in an eviction.
    done: BTreeSet<usize>,
    pub history: EvictionHistory,
    absences: Absences,
}

impl Evictions {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "evictions"), ..Self::default() }
    }

    /// Attempts an eviction, and schedules the next attempt. Stops when the member is evicted or the fault has ended.
    pub(super) fn step(&mut self, world: &mut World, fault: usize, node: usize, step: u64) {
        if self.done.contains(&fault) {
            return;
        }
        world.after(AGAIN_US, Next::Step { fault, step: step + 1 });
        let is_there = |host: &usize| world.hosts[*host].is_up() && world.hosts[*host].attack.is_none();
        let others: Vec<usize> = (0..world.hosts.len()).filter(|host| *host != node && is_there(host)).collect();
        let (by, member) = match (self.rng.happens(BY_LOST), self.rng.pick(&others).copied()) {
            (true, Some(other)) if world.hosts[node].is_up() => (node, world.hosts[other].node),
            (_, Some(other)) => (other, world.hosts[node].node),
            (_, None) => return,
        };
        world.note(by, None, What::Write, || format!("tries to evict {member}"));
        world.begin_flow(by, None, move |sim_host| async move {
            if evict(&sim_host, member, "operator").await.is_ok() {
                sim_host.report(move |programs, _| _ = programs.evictions.done.insert(fault));
            }
        });
    }

    /// Checks the answer of the voters to a request to evict `member`. The node knew `voters` when it asked.
    pub(super) fn on_answer(
        &mut self,
        world: &mut World,
        (member, voters): (NodeId, Option<Voters>),
        asked: &DecisionRequest,
        outcome: &QuorumResult,
        ballots: &locks::LockHistory,
    ) -> Verdict {
        match outcome {
            Ok(QuorumReply::Fields(verdict)) if verdict.outcome == FieldsOutcome::Done => {
                world.probes.reached(Probe::Evicted);
                // The set of voters may have changed while they decided.
                let later = ballots.voters_since(voters.as_ref().map_or(0, |voters| voters.version));
                let voters: Vec<&Voters> = voters.iter().chain(later).collect();
                let replicas: Vec<_> = world.hosts.iter().filter_map(|host| host.replica()).collect();
                return self.history.agreed(
                    member,
                    &asked.document,
                    verdict.register.fields.version,
                    &voters,
                    &replicas,
                );
            }
            Err(QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters) => {
                world.probes.reached(Probe::EvictionRefused)
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes which hosts the side with the quorum is without. Call this on each tick.
    pub(super) fn note_absences(&mut self, world: &World) {
        let cluster = &world.plan.scenario.cluster;
        if cluster.expire_after.is_none() && cluster.ephemeral.is_empty() {
            return;
        }
        let is_up = |host: &usize| world.hosts[*host].is_up();
        let reaches = |from: usize, to: usize| is_up(&to) && world.network.has_route(from, to);
        let has_quorum = |host: &usize| {
            let ballots = world.hosts[*host].replica().map(|replica| replica.consensus());
            let voters = ballots.filter(|it| it.is_voter(&world.hosts[*host].node)).and_then(|it| it.voters());
            voters
                .is_some_and(|it| it.is_quorum(|voter| world.host_of(&voter.node).is_some_and(|to| reaches(*host, to))))
        };
        let deciders = Vec::from_iter((0..world.hosts.len()).filter(is_up).filter(has_quorum));
        let absent = (0..world.hosts.len()).filter(|host| !deciders.iter().any(|voter| reaches(*voter, *host)));
        self.absences.note(Some(&absent.collect()).filter(|_| !deciders.is_empty()), world.now_us);
    }

    /// Call this before a node makes one of its own writes.
    pub(super) fn on_own_write(&mut self, world: &mut World, host: usize, own: &HousekeepingWrite) {
        if let HousekeepingWrite::Gone(due) = own {
            let after_ms = world.plan.scenario.cluster.forget_after.map_or(Expiry::EPHEMERAL.forget_ms, |it| it.0);
            for (member, _) in due.iter().filter(|(_, gone)| *gone == GoneUpdate::ForGood) {
                world.probes.reached(Probe::MemberForgotten);
                world.record_verdict(host, self.absences.check_forgotten(member, after_ms));
            }
        }
        let HousekeepingWrite::Absences(due) = own else { return };
        for (member, _) in due.iter().filter(|(_, absence)| *absence == AbsenceUpdate::Expired) {
            self.history.leaves(*member);
            world.probes.reached(Probe::MemberExpired);
            world.expired_us.insert(*member, world.now_us);
            let after_ms = |lost| world.plan.scenario.cluster.expiry(lost).after_ms;
            let verdict = world.host_of(member).map(|lost| self.absences.check(lost, after_ms(lost), world.now_us));
            world.record_verdict(host, verdict.unwrap_or(Ok(())));
        }
    }

    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        let Some(replica) = world.hosts[host].replica() else { return };
        let members = names.iter().filter_map(|name| name.strip_prefix("members/")?.parse().ok());
        members.filter(|member| replica.members().has_left(member)).for_each(|member| self.absences.note_gone(member));
        let verdict = self.history.check(replica, names);
        world.record_verdict(host, verdict);
    }
}

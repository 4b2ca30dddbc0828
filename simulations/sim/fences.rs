//! Simulates clients that ask a quorum to fence the replica of a running node. Later, the clients release or discard
//! the quarantined writes of this replica.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::crdt::Value;
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::fence::{self, FIELD, Fence, FenceState};
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{FieldsChange, FieldsOutcome, QuorumReply, QuorumResult};
use folkmoot_core::engine::state::JoinStage;
use folkmoot_core::engine::write::WriteError;
use serde_json::json;

use super::driver::Driver;
use super::exemption::Exemption;
use super::oracle::replicas::FencedWrites;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::{Question, Request};
use super::rng::Rng;
use super::simulation::Simulation;
use super::trace::What;
use super::workload::Transaction;
use super::world::{Due, Next, World};

/// Maximum number of discards in a run. A node whose writes are discarded restarts without its documents. It is not a
/// voter for a while.
const DISCARDS_MAX: u32 = 1;
/// Discards need at least this many voters, so that a majority remains when one voter drops out.
const VOTERS_MIN: usize = 3;
/// Hosts with a lower index are never fenced. If all hosts were fenced, none could record a release.
const NEVER_FENCED: usize = 2;
/// A node restarts after it learns that its writes were discarded. This delay, in µs, gives its disk time to record the
/// decision.
pub(super) const RESTART_US: u64 = 300_000;
/// The timeout for a question at the end of a run, µs. After the timeout, the question is repeated.
const PATIENCE_US: u64 = 500_000;
/// The interval between two checks for an answer at the end of a run, µs.
const LOOK_US: u64 = 20_000;

#[derive(Debug, Default)]
pub struct Fences {
    rng: Rng,
    /// The latest decision about each replica that any client received.
    decided: BTreeMap<ReplicaId, Option<Fence>>,
    requests: u128,
    discards: u32,
    pub fenced_writes: FencedWrites,
}

impl Fences {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "fences"), requests: 1 << 120, ..Self::default() }
    }

    /// A client at `home` fences another node's replica. If a replica is fenced already, the client releases it or
    /// discards its writes.
    pub(super) fn act(&mut self, world: &mut World, home: usize, transaction: &mut Transaction) -> Option<Request> {
        if let Some(known) = fences_known(world, home).into_iter().find(|fence| fence.state == FenceState::Fenced) {
            let discards = self.rng.happens(0.5) && self.may_discard(world, home);
            let state = if discards { FenceState::Discarded } else { FenceState::Released };
            return self.change_fence(world, home, &known, state);
        }
        let others = (NEVER_FENCED..world.hosts.len()).filter(|host| world.hosts[*host].node != world.hosts[home].node);
        let running: Vec<ReplicaId> = others.filter_map(|host| Some(world.hosts[host].replica()?.id())).collect();
        let replica = *self.rng.pick(&running)?;
        let address = fence::address(&replica).ok()?;
        let at = world.hosts[home].replica()?;
        if !world.is_visible(home, address.as_str()) {
            let node = Edit::Set { field: "node".into(), value: json!(replica.node.to_string()) };
            transaction.writes.push((address, Write::Upsert(vec![node])));
            return None;
        }
        let slot = at.state().replica_table().slot(&replica)?;
        let before = at.fences().get(slot).cloned();
        let covered = at.state().clock().get(slot);
        let seq = (covered + 3).saturating_sub(self.rng.below(6));
        let next = Fence {
            replica: replica.to_string(),
            version: before.as_ref().map_or(0, |fence| fence.version) + 1,
            seq,
            state: FenceState::Fenced,
            by: "a client".into(),
            reason: String::new(),
            at_ms: 0,
        };
        if !Fence::may_become(before.as_ref(), next.state) {
            return None;
        }
        self.follow_fenced(world, &replica);
        self.ask_fence(world, home, before.as_ref(), next)
    }

    fn may_discard(&self, world: &World, home: usize) -> bool {
        let voters = world.hosts[home].replica().and_then(|replica| replica.consensus().voters());
        let enough = voters.is_some_and(|voters| voters.next.is_none() && voters.set.len() >= VOTERS_MIN);
        enough && self.discards < DISCARDS_MAX
    }

    fn follow_fenced(&mut self, world: &mut World, replica: &ReplicaId) {
        let others = world.hosts.iter().filter(|host| host.node != replica.node).filter_map(|host| host.replica());
        let seqs = others.filter_map(|at| Some(at.state().clock().get(at.state().replica_table().slot(replica)?)));
        let seq = seqs.max().unwrap_or_default();
        self.fenced_writes.follow(*replica, seq);
    }

    fn change_fence(&mut self, world: &mut World, home: usize, known: &Fence, state: FenceState) -> Option<Request> {
        self.discards += u32::from(state == FenceState::Discarded);
        self.ask_fence(world, home, Some(known), Fence { state, version: known.version + 1, ..known.clone() })
    }

    fn ask_fence(&mut self, world: &mut World, home: usize, known: Option<&Fence>, next: Fence) -> Option<Request> {
        let replica = next.replica.parse().ok()?;
        self.requests += 1;
        let change = fence::change(RequestId(self.requests), known, &next);
        world.note(home, None, What::Write, || {
            plain(&format!("asks to set the fence of {} to {:?} after op {}", next.replica, next.state, next.seq))
        });
        request(home, replica, change, Some(next.state))
    }

    /// A client receives the answer of its node.
    pub(super) fn on_answer(
        &mut self,
        world: &mut World,
        replica: ReplicaId,
        next: Option<FenceState>,
        outcome: QuorumResult,
    ) {
        let Ok(QuorumReply::Fields(verdict)) = outcome else { return };
        let released = verdict.outcome == FieldsOutcome::Done && next == Some(FenceState::Released);
        world.probes.reached_if(Probe::Released, released);
        let decided = verdict.register.fields.get(FIELD).and_then(|bytes| Value::decode(bytes).ok());
        let decided = decided.and_then(|value| serde_json::from_value(value.into_json()).ok());
        self.decided.insert(replica, decided);
    }
}

/// An operator restarts a node whose writes were discarded.
pub(super) fn restart_discarded(driver: &mut Driver, host: usize) {
    // The replica may not have reached its fence yet.
    let fence = |replica: &Replica| {
        replica.fences().barring_state(replica.state().replica_table().slot(&replica.id())?, u64::MAX)
    };
    // A voter can learn of the decision before it has the document. If it restarts in between, it keeps the writes,
    // and its errors ask for another restart.
    let asks_again = |replica: &Replica| {
        matches!(replica.check_unfenced(), Err(WriteError::Fenced { state: FenceState::Discarded, .. }))
    };
    let is_due = |replica: &Replica| fence(replica) == Some(FenceState::Discarded) || asks_again(replica);
    let Some(replica) = driver.world.hosts[host].replica().filter(|replica| is_due(replica)) else { return };
    // A real node that stops first finishes and saves a join that its readers already see. The decision may be in it.
    if replica.state().join_stage() == Some(JoinStage::Revealed) {
        return driver.world.due_at(host, driver.world.now_us + RESTART_US, Due::Discarded);
    }
    driver.world.probes.exempt(Exemption::RestartAfterDiscard);
    driver.stop(host, false);
    driver.world.after(0, Next::Start { host });
}

impl Simulation {
    /// Asks the voters to release every fenced replica after all faults have ended. Returns `false` if a fence remains
    /// because no quorum is left.
    pub(super) fn lift_fences(&mut self, deadline_us: u64) -> bool {
        let mut turn = 0;
        // A pending question may still get its answer.
        self.pursue(deadline_us, PATIENCE_US, |driver| !awaits_a_fence(&driver.world), |_| ());
        let has_fence = is_any_fenced(&self.driver.world);
        self.driver.world.probes.exempt_if(Exemption::FenceLifted, has_fence);
        while self.driver.world.finding.is_none() && self.driver.world.now_us < deadline_us {
            self.driver.programs.fences.decided.clear();
            for replica in self.driver.programs.fences.fenced_writes.replicas() {
                self.lift_fence(replica, &mut turn, deadline_us);
            }
            if !is_any_fenced(&self.driver.world) {
                return true;
            }
        }
        self.driver.world.has_quorum()
    }

    fn lift_fence(&mut self, replica: ReplicaId, turn: &mut usize, deadline_us: u64) {
        while self.driver.world.finding.is_none() && self.driver.world.now_us < deadline_us {
            let decided = self.driver.programs.fences.decided.get(&replica).cloned();
            if matches!(&decided, Some(fence) if fence.as_ref().is_none_or(|fence| fence.state != FenceState::Fenced)) {
                return;
            }
            let homes: Vec<usize> = (0..self.driver.world.hosts.len())
                .filter(|home| can_write_down(&self.driver.world, *home, &replica))
                .collect();
            *turn += 1;
            if let Some(home) = homes.get(*turn % homes.len().max(1)).copied() {
                let request = match decided.flatten() {
                    None => request(home, replica, FieldsChange::read(RequestId(0)), None),
                    Some(known) => self.driver.programs.fences.change_fence(
                        &mut self.driver.world,
                        home,
                        &known,
                        FenceState::Released,
                    ),
                };
                self.driver.ask(request);
            }
            let until_us = (self.driver.world.now_us + PATIENCE_US).min(deadline_us);
            self.run_until((self.driver.world.now_us + LOOK_US).min(until_us));
            self.pursue(until_us, LOOK_US, |driver| !awaits_a_fence(&driver.world), |_| ());
        }
    }
}

fn fences_known(world: &World, home: usize) -> Vec<Fence> {
    let me = world.hosts[home].node;
    let replicas =
        world.hosts[home].replica().into_iter().flat_map(|replica| replica.fences().replicas(replica.state()));
    replicas.filter(|status| status.replica.node != me).filter_map(|status| status.fence).collect()
}

fn is_any_fenced(world: &World) -> bool {
    world
        .stayers()
        .into_iter()
        .flat_map(|host| fences_known(world, host))
        .any(|fence| fence.state == FenceState::Fenced)
}

fn awaits_a_fence(world: &World) -> bool {
    let mut asked =
        world.asked.iter().filter(|((host, generation, _), _)| world.hosts[*host].generation == *generation);
    asked.any(|(_, question)| matches!(question, Question::Fence(..)))
}

fn can_write_down(world: &World, home: usize, replica: &ReplicaId) -> bool {
    let Some(at) = world.hosts[home].replica().filter(|_| world.hosts[home].stays) else { return false };
    let is_visible = fence::address(replica).is_ok_and(|address| world.is_visible(home, address.as_str()));
    is_visible && at.id().node != replica.node && at.check_unfenced().is_ok()
}

fn request(host: usize, replica: ReplicaId, change: FieldsChange, next: Option<FenceState>) -> Option<Request> {
    let name = fence::address(&replica).ok()?.as_str().to_owned();
    Some(Request::Fields { host, name, change, question: Question::Fence(replica, next) })
}

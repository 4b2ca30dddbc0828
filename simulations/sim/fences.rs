//! Simulates clients that ask a quorum to fence the replica of a running node. Later, the clients release or discard
//! the quarantined writes of this replica.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::crdt::Value;
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_core::engine::consensus::lock::RequestId;
use folkmoot_core::engine::consensus::{FieldsChange, FieldsOutcome, QuorumReply, QuorumResult};
use folkmoot_core::engine::members::fence::{FIELD, Fence, FenceState};
use serde_json::json;

use super::oracle::replicas::FencedWrites;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::Question;
use super::rng::Rng;
use super::trace::What;
use super::workload::Transaction;
use super::world::{Next, World};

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
}

impl World {
    /// A client at `home` fences another node's replica. If a replica is fenced already, the client releases it or
    /// discards its writes.
    pub(super) fn fencer_acts(&mut self, home: usize, transaction: &mut Transaction) {
        if let Some(known) = self.fences_known(home).into_iter().find(|fence| fence.state == FenceState::Fenced) {
            let discards = self.fences.rng.happens(0.5) && self.may_discard(home);
            let state = if discards { FenceState::Discarded } else { FenceState::Released };
            return self.change_fence(home, &known, state);
        }
        let others = (NEVER_FENCED..self.hosts.len()).filter(|host| self.hosts[*host].node != self.hosts[home].node);
        let running: Vec<ReplicaId> = others.filter_map(|host| Some(self.hosts[host].replica()?.id())).collect();
        let Some(replica) = self.fences.rng.pick(&running).copied() else { return };
        let (Ok(address), Some(at)) = (Fence::address(&replica), self.hosts[home].replica()) else { return };
        if !self.is_visible(home, address.as_str()) {
            let node = Edit::Set { field: "node".into(), value: json!(replica.node.to_string()) };
            transaction.writes.push((address, Write::Upsert(vec![node])));
            return;
        }
        let Some(slot) = at.state().replica_table.slot(&replica) else { return };
        let (before, covered) = (at.fence(slot).cloned(), at.state().clock.get(slot));
        let seq = (covered + 3).saturating_sub(self.fences.rng.below(6));
        let next = Fence {
            replica: replica.to_string(),
            version: before.as_ref().map_or(0, |fence| fence.version) + 1,
            seq,
            state: FenceState::Fenced,
            by: "a client".into(),
            reason: String::new(),
            at_ms: 0,
        };
        if Fence::may_become(before.as_ref(), next.state) {
            self.follow_fenced(&replica);
            self.ask_fence(home, before.as_ref(), next);
        }
    }

    fn may_discard(&self, home: usize) -> bool {
        let voters = self.hosts[home].replica().and_then(|replica| replica.ballots().voters());
        let enough = voters.is_some_and(|voters| voters.next.is_none() && voters.set.len() >= VOTERS_MIN);
        enough && self.fences.discards < DISCARDS_MAX
    }

    fn follow_fenced(&mut self, replica: &ReplicaId) {
        let others = self.hosts.iter().filter(|host| host.node != replica.node).filter_map(|host| host.replica());
        let seqs = others.filter_map(|at| Some(at.state().clock.get(at.state().replica_table.slot(replica)?)));
        let seq = seqs.max().unwrap_or_default();
        self.fences.fenced_writes.follow(*replica, seq);
    }

    fn change_fence(&mut self, home: usize, known: &Fence, state: FenceState) {
        self.fences.discards += u32::from(state == FenceState::Discarded);
        self.ask_fence(home, Some(known), Fence { state, version: known.version + 1, ..known.clone() });
    }

    fn ask_fence(&mut self, home: usize, known: Option<&Fence>, next: Fence) {
        let Ok(replica) = next.replica.parse() else { return };
        self.fences.requests += 1;
        let change = Fence::change(RequestId(self.fences.requests), known, &next);
        self.note(home, None, What::Write, || {
            plain(&format!("asks to set the fence of {} to {:?} after op {}", next.replica, next.state, next.seq))
        });
        self.ask_quorum(home, replica, change, Some(next.state));
    }

    fn ask_quorum(&mut self, home: usize, replica: ReplicaId, change: FieldsChange, next: Option<FenceState>) {
        if let Ok(address) = Fence::address(&replica) {
            self.ask_fields(home, address.as_str(), change, Question::Fence(replica, next));
        }
    }

    /// A client receives the answer of its node.
    pub(super) fn fence_told(&mut self, replica: ReplicaId, next: Option<FenceState>, outcome: QuorumResult) {
        let Ok(QuorumReply::Fields(verdict)) = outcome else { return };
        let released = verdict.outcome == FieldsOutcome::Done && next == Some(FenceState::Released);
        self.probes.reached_if(Probe::Released, released);
        let decided = verdict.guard.fields.get(FIELD).and_then(|bytes| Value::decode(bytes).ok());
        let decided = decided.and_then(|value| serde_json::from_value(value.into_json()).ok());
        self.fences.decided.insert(replica, decided);
    }

    /// An operator restarts a node whose writes were discarded.
    pub(super) fn restart_discarded(&mut self, host: usize) {
        let fence = self.hosts[host].replica().and_then(|replica| replica.fenced(1));
        if fence.is_some_and(|fence| fence.state == FenceState::Discarded) {
            self.stop(host, false);
            self.after(0, Next::Start { host });
        }
    }

    fn fences_known(&self, home: usize) -> Vec<Fence> {
        let me = self.hosts[home].node;
        let replicas = self.hosts[home].replica().into_iter().flat_map(|replica| replica.replicas());
        replicas.filter(|status| status.replica.node != me).filter_map(|status| status.fence).collect()
    }

    /// Asks the voters to release every fenced replica after all faults have ended. Returns `false` if a fence remains
    /// because no quorum is left.
    pub(super) fn lift_fences(&mut self, deadline_us: u64) -> bool {
        let mut turn = 0;
        // A pending question may still get its answer.
        self.pursue(deadline_us, PATIENCE_US, |world| !world.awaits_a_fence(), |_| ());
        while self.finding.is_none() && self.now_us < deadline_us {
            self.fences.decided.clear();
            for replica in self.fences.fenced_writes.replicas() {
                self.lift_fence(replica, &mut turn, deadline_us);
            }
            if !self.is_any_fenced() {
                return true;
            }
        }
        self.has_quorum()
    }

    fn is_any_fenced(&self) -> bool {
        self.stayers()
            .into_iter()
            .flat_map(|host| self.fences_known(host))
            .any(|fence| fence.state == FenceState::Fenced)
    }

    fn lift_fence(&mut self, replica: ReplicaId, turn: &mut usize, deadline_us: u64) {
        while self.finding.is_none() && self.now_us < deadline_us {
            let decided = self.fences.decided.get(&replica).cloned();
            if matches!(&decided, Some(fence) if fence.as_ref().is_none_or(|fence| fence.state != FenceState::Fenced)) {
                return;
            }
            let homes: Vec<usize> = (0..self.hosts.len()).filter(|home| self.can_write_down(*home, &replica)).collect();
            *turn += 1;
            if let Some(home) = homes.get(*turn % homes.len().max(1)).copied() {
                match decided.flatten() {
                    None => self.ask_quorum(home, replica, FieldsChange::read(RequestId(0)), None),
                    Some(known) => self.change_fence(home, &known, FenceState::Released),
                }
            }
            let until_us = (self.now_us + PATIENCE_US).min(deadline_us);
            self.run_until((self.now_us + LOOK_US).min(until_us));
            self.pursue(until_us, LOOK_US, |world| !world.awaits_a_fence(), |_| ());
        }
    }

    fn awaits_a_fence(&self) -> bool {
        let mut asked =
            self.asked.iter().filter(|((host, generation, _), _)| self.hosts[*host].generation == *generation);
        asked.any(|(_, question)| matches!(question, Question::Fence(..)))
    }

    fn can_write_down(&self, home: usize, replica: &ReplicaId) -> bool {
        let Some(at) = self.hosts[home].replica().filter(|_| self.hosts[home].stays) else { return false };
        let is_visible = Fence::address(replica).is_ok_and(|address| self.is_visible(home, address.as_str()));
        is_visible && at.id().node != replica.node && at.fenced(1).is_none()
    }
}

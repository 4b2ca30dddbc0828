//! Confirms the writes under a lock in one round trip. The proposer sends its batch and its `Accept` side by side, and
//! each voter stores both in one commit.
//!
//! > A voter accepts a register only if it has the [confirmed writes](ConfirmedWrites) that the register names.
//!
//! So a majority has the writes of each decision. And if a proposer dies halfway, whoever has accepted its value can
//! also supply the writes. A question waits at the voter until they have arrived. The rule has one exception, which
//! lets a voter that is behind help with renewals: writes that an earlier decision has named. It does not apply while
//! the voters change, so the new ones have all confirmed writes before the old ones leave.
//!
//! At the proposer, the confirmations that wait for their turn share one decision, and give way to renewals.

use std::collections::BTreeMap;

use super::requests::{QueuedRequest, REQUEST_TIMEOUT_US, RunningRequest};
use super::{Consensus, ConsensusContext};
use crate::clock::{Clock, NodeId};
use crate::engine::hooks::Mutant;
use crate::engine::members::fence::FenceState;
use crate::engine::paxos::lock::LockChange;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{ConfirmedWrite, ConfirmedWrites, DocumentRegister, Question, QuorumReply, QuorumRequest};

/// The maximum number of questions that wait for writes. Further ones are dropped, and their proposers ask again.
const HELD_BACK_MAX: usize = 1_024;
/// The maximum number of requests that share one decision.
const SHARING_MAX: usize = 4_096;
/// A renewal waits for a confirmation for at most the length of its lease divided by this number. That leaves it time
/// for two round trips, if the confirmation needs no more than one.
const RENEWAL_WAIT_PART: u64 = 6;

/// The questions that wait for confirmed writes: the latest one of each proposer about each register.
pub(super) type HeldBackQuestions = BTreeMap<(String, NodeId), HeldBackQuestion>;

/// A request to accept a register, which waits at a voter until the confirmed writes in its value have arrived.
#[derive(Debug)]
pub(super) struct HeldBackQuestion {
    version: u64,
    question: Question,
    writes: ConfirmedWrites,
    since_us: u64,
}

impl Consensus {
    /// The keys of the replicas whose confirmed writes `clock` does not cover. Leaves out the writes that an operator
    /// has given up, by a recovery of the majority or by discarding them.
    pub(in crate::engine) fn missing_writes(
        &self,
        confirmed: &ConfirmedWrites,
        clock: &Clock,
        cx: &ConsensusContext<'_>,
    ) -> impl Iterator<Item = u64> {
        let is_missing = move |(key, write): &(&u64, &ConfirmedWrite)| {
            if write.voters_version < self.freed.since {
                return false;
            }
            let Some(slot) = cx.state.replica_table().slot_of_key(**key) else { return true };
            clock.get(slot) < write.seq && cx.fences.barring_state(slot, write.seq) != Some(FenceState::Discarded)
        };
        confirmed.last.iter().filter(is_missing).map(|(key, _)| *key)
    }

    /// Answers a question, or holds it back if this voter must first have its confirmed writes on the disk.
    pub(super) fn answer_or_hold_back(
        &mut self,
        peer: NodeId,
        register: String,
        version: u64,
        question: Question,
        cx: &ConsensusContext<'_>,
    ) {
        let Some(writes) = self.writes_to_await(&register, version, &question, cx) else {
            return self.on_question(peer, register, version, &question, cx);
        };
        let key = (register, peer);
        if self.held_back.len() < HELD_BACK_MAX || self.held_back.contains_key(&key) {
            self.held_back.insert(key, HeldBackQuestion { version, question, writes, since_us: cx.now.mono_us });
        }
    }

    fn writes_to_await(
        &self,
        register: &str,
        version: u64,
        question: &Question,
        cx: &ConsensusContext<'_>,
    ) -> Option<ConfirmedWrites> {
        let Question::Accept { ballot, value, .. } = question else { return None };
        if !register.starts_with(DOCUMENT_REGISTER_PREFIX) || cx.planted(Mutant::ConfirmedUnstored) {
            return None;
        }
        let writes = DocumentRegister::confirmed_in(value)?;
        // A refusal need not wait.
        let voters = self.voters.as_ref().filter(|voters| voters.version == version)?;
        if self.acceptor.get(register).is_some_and(|record| record.promised > *ballot) {
            return None;
        }
        let are_needed = !writes.are_stored || voters.next.is_some();
        let is_waiting = are_needed && self.missing_writes(&writes, cx.durable, cx).next().is_some();
        is_waiting.then_some(writes)
    }

    /// True if any question waits for writes.
    pub(in crate::engine) fn holds_back_questions(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// True if a question only waits for the next commit, because its writes have arrived.
    pub(in crate::engine) fn can_answer_held_back(&self, cx: &ConsensusContext<'_>) -> bool {
        self.held_back.values().any(|held| self.has_arrived(held, cx))
    }

    /// Answers the questions whose writes have arrived. Call this only right before a commit of the whole state. A vote
    /// that reached the disk without its writes could block the lock for ever.
    pub(in crate::engine) fn answer_held_back(&mut self, cx: &ConsensusContext<'_>) {
        for ((register, peer), held) in std::mem::take(&mut self.held_back) {
            if self.has_arrived(&held, cx) {
                self.on_question(peer, register, held.version, &held.question, cx);
            } else {
                self.held_back.insert((register, peer), held);
            }
        }
    }

    /// Drops the questions that no proposer waits for any more.
    pub(super) fn expire_held_back(&mut self, now_us: u64) {
        self.held_back.retain(|_, held| now_us < held.since_us + REQUEST_TIMEOUT_US);
    }

    fn has_arrived(&self, held: &HeldBackQuestion, cx: &ConsensusContext<'_>) -> bool {
        self.missing_writes(&held.writes, cx.state.clock(), cx).next().is_none()
    }
}

impl QueuedRequest {
    pub(super) fn is_confirmation(&self) -> bool {
        matches!(self.request, QuorumRequest::Confirm(_))
    }

    pub(super) fn is_renewal(&self) -> bool {
        matches!(self.request.lock_change(), Some(LockChange::Renew { .. }))
    }
}

impl RunningRequest {
    /// Lets a confirmation share the decision of one that waits in the queue. Returns false if there is none.
    pub(super) fn share_decision(&mut self, later: &QueuedRequest) -> bool {
        let QuorumRequest::Confirm(confirmation) = &later.request else { return false };
        for queued in &mut self.queue {
            if let QuorumRequest::Confirm(earlier) = &mut queued.request
                && earlier.token == confirmation.token
                && queued.sharing.len() < SHARING_MAX
            {
                earlier.include(confirmation);
                queued.sharing.push(later.id);
                return true;
            }
        }
        false
    }

    /// Ends the attempt of a confirmation early if a renewal waits behind it. The writes may take longer to arrive than
    /// the lease lasts.
    pub(super) fn hurry_for_renewal(&mut self, now_us: u64) {
        if !self.current.is_confirmation() || !self.queue.iter().any(QueuedRequest::is_renewal) {
            return;
        }
        let lease_ms =
            match self.proposal.as_ref().map(|proposal| proposal.verdict().and_then(|replies| replies.first())) {
                None => 0,
                Some(Some(QuorumReply::Lock(verdict))) => verdict.lock().held.as_ref().map_or(0, |held| held.lease_ms),
                // No voter waits for writes before it has a value to accept.
                Some(_) => return,
            };
        self.due_us = self.due_us.min(now_us + lease_ms * 1_000 / RENEWAL_WAIT_PART);
    }

    /// If the running request is a confirmation, takes the request that may overtake it out of the queue.
    pub(super) fn take_overtaking(&mut self) -> Option<QueuedRequest> {
        let position = self.queue.iter().position(|queued| !queued.is_confirmation());
        self.queue.remove(position.filter(|_| self.current.is_confirmation())?)
    }
}

//! This node's role as a voter (a Paxos acceptor): it answers the questions of proposers, once the answers are on its
//! disk. It also checks later that the values it has accepted were written into their documents, because the proposer
//! may die before it writes them.

use std::sync::Arc;

use super::owners;
use super::publish::plan_unpublished;
use super::state::Action;
use super::sweep::RegisterSweep;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::hooks::Mutant;
use crate::engine::io::Now;
use crate::engine::paxos::acceptor::RegisterRecord;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::request::{DOCUMENT_REGISTER_PREFIX, VOTERS};
use crate::engine::paxos::{
    Answer, ConsensusMessage, DeferredAnswer, DocumentRegister, FieldsChange, Question, QuorumRequest,
};
use crate::engine::state::State;

/// The delay before the first voter checks that an accepted value was published, in µs. The second voter waits twice as
/// long, and so on.
const PUBLISH_CHECK_US: u64 = 2_000_000;
/// The maximum number of documents that wait for this check. Further documents are not checked. If they lack decided
/// fields, the next quorum read publishes these fields.
const PUBLISH_CHECKS_MAX: usize = 4_096;
/// The commit of a lease's renewal may wait for the length of the lease divided by this number, so that many renewals
/// share one commit.
const RENEWAL_WAIT_PART: u64 = 100;
const RENEWAL_WAIT_US_MAX: u64 = 200_000;

impl Consensus {
    pub(super) fn on_question(
        &mut self,
        peer: NodeId,
        register: String,
        version: u64,
        question: &Question,
        cx: &ConsensusContext<'_>,
    ) {
        let Some(voters) = &self.voters else { return };
        // If a proposer knows a newer version of the voters, it sends that version before its question.
        if version > voters.version || version == voters.version && !self.is_voter(&self.id.node) {
            return;
        }
        let floor = voters.floor();
        // The limit is higher during a change of voters. The change can end only if the new voters store all registers
        // of the old voters.
        let limits = &cx.config.limits;
        let most = limits.registers_max * if voters.next.is_some() { limits.voters } else { 1 };
        // Do not answer an evicted member. Until it learns of its eviction, it may propose values from old documents.
        let has_left = peer != self.id.node && cx.members.has_left(&peer);
        if has_left {
            return;
        }
        // An older node does not know that the gate bars it, so it could propose itself as a voter.
        if register == VOTERS && peer != self.id.node && cx.members.is_barred_by_gate(&peer) {
            return;
        }
        if version < voters.version {
            let voters = voters.clone();
            self.send(peer, ConsensusMessage::Voters(voters), cx);
        }
        self.sweep.round = self.sweep.round.max(question.ballot().round);
        let before = self.acceptor.get(&register).cloned();
        // A change of the voters or an eviction may be the only way to make room.
        let is_limited =
            register.strip_prefix(DOCUMENT_REGISTER_PREFIX).is_some_and(|name| !name.starts_with("members/"));
        if before.is_none() && is_limited && self.acceptor.len() >= most {
            return self.send(peer, ConsensusMessage::Full { register }, cx);
        }
        let answer = self.acceptor.answer(version, &register, question);
        let is_kept = matches!(answer, Answer::Promised { .. } | Answer::Accepted);
        if is_kept && self.acceptor.get(&register) != before.as_ref() {
            self.store_register(&register, before.as_ref());
            self.sweep.used += usize::from(before.as_ref().is_none_or(|before| before.promised.round <= floor));
            if let Question::Accept { value, .. } = question {
                self.track_accepted(&register, value, cx.now);
            }
        }
        let overtaken = self.running.get_key_value(register.as_str()).filter(|_| peer != self.id.node);
        let overtaken = overtaken.map(|(register, _)| register.clone());
        let message = ConsensusMessage::Answer { register, ballot: question.ballot(), store: self.store(), answer };
        if !is_kept {
            return self.send(peer, message, cx);
        }
        self.actions.push(persist_action(before.as_ref(), question, cx.now));
        if cx.planted(Mutant::PromiseNotSynced) {
            return self.send(peer, message, cx);
        }
        // The proposer relies on a promise or a vote, so a crash must not make this voter forget it.
        self.answer_when_durable(peer, message);
        if let Some(register) = overtaken {
            self.yield_to_rival(&register, cx);
        }
    }

    /// Sends the answers whose rows are on the disk now.
    pub(in crate::engine) fn handle_persisted(&mut self, answers: Vec<DeferredAnswer>, cx: &ConsensusContext<'_>) {
        for (to, message) in answers {
            // After a resignation, the answers of the old store do not count.
            if message.store().is_none_or(|store| store == self.store()) {
                self.send(to, message, cx);
            }
        }
    }

    /// Watches a value that this voter accepted. Its decided fields must appear in the document, and its holder must
    /// renew the lock. It is possible that the value is never decided. So a takeover names the watched holder, and
    /// succeeds only if that holder has the lock.
    fn track_accepted(&mut self, register: &str, value: &[u8], now: Now) {
        let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) else { return };
        self.held.remove(name);
        let Ok(guard) = DocumentRegister::decode(Some(value)) else { return };
        self.lease_timers.on_accepted(name, &guard.lock, now.mono_us);
        self.track_register(name, &guard, now);
    }

    fn track_register(&mut self, name: &str, guard: &DocumentRegister, now: Now) {
        if guard.lock.held.is_some() {
            self.held.insert(name.into());
        }
        self.watch_accepted_warning(name, &guard.lock, now);
        self.schedule_publish_check(name, guard, now);
    }

    /// Checks later that the decided fields of this register are in their document.
    pub(super) fn schedule_fields_check(&mut self, register: &str, now: Now) {
        let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) else { return };
        if let Some(guard) = self.acceptor.document_register(name) {
            self.schedule_publish_check(name, &guard, now);
        }
    }

    /// A put that wins over a concurrent deletion brings its document back without the decided fields. So check later
    /// that the document still has them.
    pub(in crate::engine) fn on_user_document_changed(&mut self, name: &str, state: &State, now: Now) {
        let register = self.acceptor.document_register(name);
        if let Some(register) = register.filter(|register| owners::include_document(name, &register.fields, state)) {
            self.schedule_publish_check(name, &register, now);
        }
    }

    fn schedule_publish_check(&mut self, name: &str, guard: &DocumentRegister, now: Now) {
        if !guard.fields.is_empty() && self.publish_checks.len() < PUBLISH_CHECKS_MAX {
            let due_us = self.next_publish_check_us(now);
            self.publish_checks.entry(name.to_owned()).or_insert(due_us);
        }
    }

    /// Records all locks that were accepted before this start. Their age is unknown. Call this after a start.
    pub(in crate::engine) fn track_all_accepted(&mut self, now: Now) {
        self.sweep = RegisterSweep::started(now.mono_us);
        for (name, guard) in self.acceptor.document_registers().collect::<Vec<(Arc<str>, DocumentRegister)>>() {
            self.lease_timers.on_read(&name, &guard.lock, now.mono_us);
            self.track_register(&name, &guard, now);
        }
    }

    /// The time of this voter's next check, in µs. The voters check one after the other, so the first one usually does
    /// all the work.
    pub(super) fn next_publish_check_us(&self, now: Now) -> u64 {
        now.mono_us + PUBLISH_CHECK_US * (1 + self.position(&self.id.node).unwrap_or_default() as u64)
    }

    /// The documents for which [`Consensus::check_published`] is due.
    pub(in crate::engine) fn publish_checks_due(&self, now: Now) -> Vec<String> {
        let due = self.publish_checks.iter().filter(|(_, due_us)| **due_us <= now.mono_us);
        due.map(|(name, _)| name.clone()).collect()
    }

    /// If a value that this voter accepted is missing in the document, asks a quorum for the decided value.
    pub(in crate::engine) fn check_published(&mut self, name: &str, cx: &ConsensusContext<'_>) {
        if self
            .acceptor
            .document_register(name)
            .is_some_and(|guard| !plan_unpublished(name, &guard.fields, cx.state).is_empty())
        {
            // This voter does not know if the accepted value was decided, so it asks a quorum.
            self.publish_checks.insert(name.to_owned(), self.next_publish_check_us(cx.now));
            self.propose(name, QuorumRequest::Fields(FieldsChange::read(RequestId(0))), cx);
        } else {
            self.publish_checks.remove(name);
        }
    }
}

/// Asks for the commit of an answer. Only the renewal of a lease may wait: see [`RENEWAL_WAIT_PART`].
fn persist_action(before: Option<&RegisterRecord>, question: &Question, now: Now) -> Action {
    let Some(lease_ms) = renewed_lease_ms(before, question) else { return Action::Persist };
    let wait_us = lease_ms.saturating_mul(1_000) / RENEWAL_WAIT_PART;
    Action::PersistBy { at_us: now.mono_us + wait_us.min(RENEWAL_WAIT_US_MAX) }
}

/// The length of the lease, if the question only renews it. After another ballot, the same value may be the repeat of a
/// grant, for which a client waits, and which a rival could overtake again.
fn renewed_lease_ms(before: Option<&RegisterRecord>, question: &Question) -> Option<u64> {
    let Question::Accept { ballot, value, .. } = question else { return None };
    let follows_last_decision =
        |it: &&RegisterRecord| it.accepted.as_ref().is_some_and(|it| it.ballot.next() == *ballot);
    let mut renewed = before.filter(follows_last_decision)?.document_register()?;
    let proposed = DocumentRegister::decode(Some(value)).ok()?;
    let renewal = proposed.lock.held.as_ref()?.renewal;
    let held = renewed.lock.held.as_mut().filter(|held| held.renewal < renewal)?;
    held.renewal = renewal;
    let lease_ms = held.lease_ms;
    renewed.lock.handover.writes.clone_from(&proposed.lock.handover.writes);
    // The holder of such a lock is writing, and its next confirmation waits behind this renewal.
    let has_new_writes = !renewed.lock.confirmed.last.is_empty() && !renewed.lock.confirmed.are_stored;
    (renewed == proposed && !has_new_writes).then_some(lease_ms)
}

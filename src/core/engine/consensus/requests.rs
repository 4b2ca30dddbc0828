//! The requests that this node proposes, from their arrival to their result. Each register has one running request at a
//! time, and further requests queue behind it. The changes of a lock that wait together are decided together.

use std::collections::VecDeque;
use std::sync::Arc;

use super::forwarding::{Forwarder, Forwards};
use super::freed::has_document;
use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::engine::hooks::Mutant;
use crate::engine::io::Event;
use crate::engine::paxos::lock::{LockChange, LockVerdict};
use crate::engine::paxos::request::{DOCUMENT_REGISTER_PREFIX, PreparedRequests};
use crate::engine::paxos::{
    ConsensusMessage, FieldsOutcome, Lock, Proposal, Question, QuorumError, QuorumReply, QuorumRequest,
    QuorumRequestId, QuorumResult,
};
use crate::engine::state::State;

/// The maximum number of registers with a running request.
pub(super) const RUNNING_MAX: usize = 1_024;
/// The maximum number of requests that wait for one register.
const QUEUED_MAX: usize = 256;
/// The maximum number of changes of a lock that are decided together with the running one.
const COMPANIONS_MAX: usize = 64;
/// The timeout of a request, including all its attempts, in µs.
pub(super) const REQUEST_TIMEOUT_US: u64 = 5_000_000;

/// Says who waits for the result of a request to the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Local,
    /// Another node has forwarded the request to this one.
    Peer(Forwarder),
    /// Nobody waits, because the request only prepares a later one.
    Ahead,
}

/// A request to change a consensus register, for example to take a lock. Requests for one register run one at a time,
/// so it is either running or waiting for its turn.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub id: QuorumRequestId,
    pub origin: Origin,
    /// The later requests that get the same outcome.
    pub sharing: Vec<QuorumRequestId>,
    pub request: QuorumRequest,
    pub begun_us: u64,
    /// True if the request is about the fields of a document that this node saw. If a catch-up then deletes the
    /// document, an empty register does not mean that nothing was decided.
    pub needs_document: bool,
    /// True if a voter had no room for the register.
    pub met_full_voter: bool,
    /// True once an attempt asked voters to accept this change. From then on it may be decided at any time.
    pub accepting: bool,
    /// True once an attempt to release a lock has found its token valid.
    pub releasing: bool,
    pub forwards: Forwards,
}

impl QueuedRequest {
    /// True for the changes of a lock that may share a decision, and that another node may propose. A renewal is none,
    /// because it has rules of its own that protect its lease.
    pub fn is_shareable(&self) -> bool {
        self.request.lock_change().is_some() && !self.is_renewal()
    }

    pub fn is_release(&self) -> bool {
        matches!(self.request.lock_change(), Some(LockChange::Release { .. }))
    }

    /// What the caller is told of the voters' reply.
    fn result_of(&self, reply: QuorumReply) -> QuorumResult {
        match reply {
            QuorumReply::Unreadable => Err(QuorumError::Unreadable),
            QuorumReply::Behind => Err(QuorumError::Behind),
            QuorumReply::Fields(verdict) if verdict.outcome == FieldsOutcome::Unknown => Err(QuorumError::Unknown),
            // Another proposer has finished an earlier attempt of this release, and the lock has its next holder.
            QuorumReply::Lock(LockVerdict::NotHolder(lock)) if self.releasing => {
                Ok(QuorumReply::Lock(LockVerdict::Current(lock)))
            }
            // The deputy may have released the lock before it fell silent.
            QuorumReply::Lock(LockVerdict::NotHolder(_)) if self.forwards.is_unanswered() => Err(QuorumError::Unknown),
            reply => Ok(reply),
        }
    }
}

/// The request that this node is now proposing for one register, with its current attempt and the requests that queue
/// behind it.
#[derive(Debug)]
pub(super) struct RunningRequest {
    pub current: QueuedRequest,
    /// The requests that have left the queue for this attempt. It applies them after `current`, in their order.
    pub companions: Vec<QueuedRequest>,
    /// `None` between two attempts.
    pub proposal: Option<Proposal<PreparedRequests>>,
    /// The end of this attempt, or the start of the next one.
    pub due_us: u64,
    /// The question that this node, as a voter, answers only after another voter has accepted. Otherwise its next
    /// renewal would build on its own vote, and would have to wait until the others have the confirmed writes.
    pub own_question: Option<Question>,
    pub attempts: u32,
    /// True once a majority has answered a `Prepare` of this request.
    pub has_prepared: bool,
    /// True once the voters have refused an attempt of this request.
    pub was_overtaken: bool,
    pub queue: VecDeque<QueuedRequest>,
}

impl RunningRequest {
    /// The requests of this attempt, in their order.
    pub fn batch(&self) -> impl Iterator<Item = &QueuedRequest> {
        [&self.current].into_iter().chain(&self.companions)
    }

    /// Lets the changes at the head of the queue join the next attempt.
    pub fn gather_companions(&mut self) {
        while self.current.is_shareable()
            && self.companions.len() < COMPANIONS_MAX
            && let Some(next) = self.queue.pop_front_if(|next| next.is_shareable())
        {
            self.companions.push(next);
        }
    }

    /// Ends the attempt without a decision.
    pub fn abandon_attempt(&mut self) {
        self.proposal = None;
        for companion in self.companions.drain(..).rev() {
            self.queue.push_front(companion);
        }
    }

    /// Records a question of `proposal` before it is sent to the voters.
    pub fn record_question(&mut self, question: &Question) {
        let Question::Accept { value, .. } = question else { return };
        let Some(replies) = self.proposal.as_ref().and_then(Proposal::verdict) else { return };
        for (queued, reply) in [&mut self.current].into_iter().chain(&mut self.companions).zip(replies) {
            queued.accepting |= !reply.is_refusal_of_fields();
            queued.request.record_proposed(value);
            queued.releasing |= queued.is_release() && matches!(reply, QuorumReply::Lock(LockVerdict::Current(_)));
        }
    }
}

impl Consensus {
    /// Asks a quorum to change a lock, or the decided fields of the document with that name.
    pub(in crate::engine) fn propose(
        &mut self,
        name: &str,
        mut request: QuorumRequest,
        cx: &ConsensusContext<'_>,
    ) -> QuorumRequestId {
        let register = format!("{DOCUMENT_REGISTER_PREFIX}{name}");
        match &mut request {
            QuorumRequest::Peek => return self.begin_peek(&register, cx),
            QuorumRequest::Lock(change) | QuorumRequest::Handover(change, _) => {
                self.allow_takeover_if_expired(name, change, cx)
            }
            QuorumRequest::Fields(change) => {
                change.fenced = !cx.planted(Mutant::TokenNotChecked);
                change.take.iter_mut().for_each(|take| self.allow_takeover_if_expired(name, take, cx));
            }
            QuorumRequest::Confirm(_) | QuorumRequest::PassOn(_) => {}
            QuorumRequest::Voters(_) | QuorumRequest::Reaccept | QuorumRequest::Prepare => {}
        }
        self.propose_to_register(&register, request, cx)
    }

    /// Allows an `Acquire` to take over the lock if this node saw no renewal for a full lease.
    fn allow_takeover_if_expired(&self, name: &str, change: &mut LockChange, cx: &ConsensusContext<'_>) {
        if let LockChange::Acquire { expired, .. } = change {
            let at_once = cx.planted(Mutant::LeaseNotAwaited);
            *expired = self.lease_timers.expired(name, if at_once { u64::MAX } else { cx.now.mono_us });
        }
    }

    /// Asks to change a register. [`Action::Answered`] brings the result.
    pub(super) fn propose_to_register(
        &mut self,
        register: &str,
        request: QuorumRequest,
        cx: &ConsensusContext<'_>,
    ) -> QuorumRequestId {
        let queued = self.new_request(register, request, Origin::Local, cx);
        let id = queued.id;
        self.enqueue(&register.into(), queued, cx);
        id
    }

    /// The id of the next request. The result of a request can arrive before `propose_to_register` returns, so some
    /// callers need the id in advance.
    pub(in crate::engine) fn next_request_id(&self) -> QuorumRequestId {
        QuorumRequestId(self.last_request_id + 1)
    }

    pub(super) fn new_request(
        &mut self,
        register: &str,
        request: QuorumRequest,
        origin: Origin,
        cx: &ConsensusContext<'_>,
    ) -> QueuedRequest {
        let id = self.next_request_id();
        self.last_request_id = id.0;
        QueuedRequest {
            id,
            origin,
            sharing: Vec::new(),
            needs_document: matches!(request, QuorumRequest::Fields(_)) && has_document(register, cx),
            request,
            begun_us: cx.now.mono_us,
            met_full_voter: false,
            accepting: false,
            releasing: false,
            forwards: Forwards::default(),
        }
    }

    /// Starts a request, or lets it wait for the running one.
    pub(super) fn enqueue(&mut self, register: &Arc<str>, queued: QueuedRequest, cx: &ConsensusContext<'_>) {
        let Some(queued) = self.forwarded.hold_if_withdrawal(register, queued) else { return };
        if let Some(running) = self.running.get_mut(register) {
            if running.share_decision(&queued) {
                return;
            }
            if matches!(queued.request, QuorumRequest::Reaccept) {
                // All other requests wait until the new voters have accepted the register.
                running.queue.push_front(queued);
            } else if running.queue.len() < QUEUED_MAX {
                let first_confirmation = running.queue.iter().position(QueuedRequest::is_confirmation);
                let position = first_confirmation.filter(|_| queued.is_renewal()).unwrap_or(running.queue.len());
                running.queue.insert(position, queued);
                running.hurry_for_renewal(cx.now.mono_us);
            } else {
                self.fail(register, queued, QuorumError::Busy, cx);
            }
        } else if self.running.len() < RUNNING_MAX {
            self.run(register, [queued].into(), cx);
        } else {
            self.fail(register, queued, QuorumError::Busy, cx);
        }
    }

    /// Starts the first request of the queue, if there is one.
    pub(super) fn run(&mut self, register: &Arc<str>, mut queue: VecDeque<QueuedRequest>, cx: &ConsensusContext<'_>) {
        let Some(current) = queue.pop_front() else { return };
        let running = RunningRequest {
            current,
            companions: Vec::new(),
            proposal: None,
            due_us: cx.now.mono_us,
            own_question: None,
            attempts: 0,
            has_prepared: false,
            was_overtaken: false,
            queue,
        };
        self.running.insert(register.clone(), running);
        self.attempt(register, cx);
    }

    /// Ends the requests of an attempt that is decided. Each has its reply.
    pub(super) fn end_decided(&mut self, register: &Arc<str>, replies: Vec<QuorumReply>, cx: &ConsensusContext<'_>) {
        let Some(RunningRequest { current, companions, queue, .. }) = self.running.remove(register) else { return };
        match replies.last() {
            Some(QuorumReply::Lock(verdict)) => self.announce_lock(register, verdict.lock(), cx),
            Some(QuorumReply::Fields(verdict)) => self.announce_lock(register, &verdict.register.lock, cx),
            _ => {}
        }
        for (queued, reply) in [current].into_iter().chain(companions).zip(replies) {
            self.succeed(register, queued, reply, cx);
        }
        self.run(register, queue, cx);
    }

    /// Ends the running request without a decision, and starts the next one.
    pub(super) fn end_undecided(&mut self, register: &Arc<str>, error: QuorumError, cx: &ConsensusContext<'_>) {
        let Some(mut running) = self.running.remove(register) else { return };
        running.abandon_attempt();
        self.fail(register, running.current, error, cx);
        self.run(register, running.queue, cx);
    }

    pub(super) fn succeed(
        &mut self,
        register: &Arc<str>,
        queued: QueuedRequest,
        reply: QuorumReply,
        cx: &ConsensusContext<'_>,
    ) {
        let result = queued.result_of(reply);
        match (queued.origin, result) {
            (Origin::Local, result) => {
                self.statistics.decided += 1;
                self.latency.record(cx.now.mono_us.saturating_sub(queued.begun_us));
                self.answer_caller(register, queued, result, cx);
            }
            (Origin::Peer(forwarder), Ok(QuorumReply::Lock(verdict))) => {
                self.report_verdict(register, forwarder, verdict, cx)
            }
            (Origin::Peer(_), _) => self.decline(&queued, None, cx),
            (Origin::Ahead, _) => {}
        }
    }

    /// Ends a request that got no decision. If voters were asked to accept a value, that value may still be decided.
    pub(super) fn fail(
        &mut self,
        register: &Arc<str>,
        queued: QueuedRequest,
        error: QuorumError,
        cx: &ConsensusContext<'_>,
    ) {
        let error = if queued.accepting { QuorumError::Unknown } else { error };
        match queued.origin {
            Origin::Local => self.answer_caller(register, queued, Err(error), cx),
            Origin::Peer(_) => self.decline(&queued, None, cx),
            Origin::Ahead => {}
        }
    }

    fn answer_caller(
        &mut self,
        register: &Arc<str>,
        queued: QueuedRequest,
        outcome: QuorumResult,
        cx: &ConsensusContext<'_>,
    ) {
        for id in queued.sharing {
            self.answer_request(register, id, outcome.clone(), cx);
        }
        self.answer_request(register, queued.id, outcome, cx);
    }

    fn answer_request(
        &mut self,
        register: &Arc<str>,
        id: QuorumRequestId,
        outcome: QuorumResult,
        cx: &ConsensusContext<'_>,
    ) {
        match &outcome {
            Ok(_) => {}
            Err(QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters) => {
                self.statistics.no_quorum += 1
            }
            Err(QuorumError::VotersCannotWrite) => self.statistics.no_quorum += 1,
            Err(QuorumError::Unknown | QuorumError::Broken) => self.statistics.unknown += 1,
            Err(_) => self.statistics.refused += 1,
        }
        if !self.on_transfer_result(id, &outcome, cx) {
            self.actions.push(Action::Answered { register: register.clone(), id, outcome: Box::new(outcome) });
        }
    }

    /// Records a lock that this node has decided, and tells the next holder if it was passed on.
    fn announce_lock(&mut self, register: &str, lock: &Lock, cx: &ConsensusContext<'_>) {
        self.watch_decided_lock(register, lock, cx);
        if let Some(held) = lock.held.as_ref().filter(|held| held.unclaimed) {
            // Only the new holder should ask now. Requests from the other waiters would compete with its request.
            self.send_to_neighbours(&ConsensusMessage::Passed { request: held.request }, cx);
            self.actions.push(Action::Emit(Event::LockPassed(held.request)));
        }
    }

    pub(super) fn watch_decided_lock(&mut self, register: &str, lock: &Lock, cx: &ConsensusContext<'_>) {
        let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) else { return };
        self.lease_timers.on_read(name, lock, cx.now.mono_us);
        self.warnings.on_decided(name, lock, cx.now);
    }

    /// The documents with a running request. This node may write to them when the result comes.
    pub fn documents_with_requests(&self, state: &State) -> Vec<String> {
        let names = self.running.keys().filter_map(|register| register.strip_prefix(DOCUMENT_REGISTER_PREFIX));
        names.filter(|name| state.is_visible(name)).map(str::to_owned).collect()
    }
}

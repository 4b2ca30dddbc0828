//! This node's role as a proposer: it sends its requests to the voters, and retries them with backoff if they lose to
//! another proposer or time out. Each register has one running request at a time, and further requests queue behind it.

use std::collections::VecDeque;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::freed::has_document;
use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::hooks::Mutant;
use crate::engine::io::Event;
use crate::engine::paxos::lock::{LockChange, LockVerdict};
use crate::engine::paxos::request::{DOCUMENT_REGISTER_PREFIX, PreparedRequest};
use crate::engine::paxos::{
    Answer, Ballot, ConsensusMessage, DocumentRegister, FieldsOutcome, Lock, Promise, Proposal, ProposerStep, Question,
    QuorumError, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult, Voter, Voters,
};
use crate::engine::state::State;

/// The maximum number of registers with a running request.
const RUNNING_MAX: usize = 1_024;
/// The maximum number of requests that wait for one register.
const QUEUED_MAX: usize = 256;
/// The maximum number of promises that this node keeps. With a promise, the next change of a register skips `Prepare`.
const PROMISES_MAX: usize = 1_024;
/// The timeout of one attempt, in µs. When it expires, the proposer retries with a later ballot. The timeout is twice
/// the sync time of a slow disk.
const ATTEMPT_US: u64 = 1_000_000;
/// The timeout of a request, including all its attempts, in µs.
pub(super) const REQUEST_TIMEOUT_US: u64 = 5_000_000;
/// The maximum number of open questions to send to a voter that reconnects. Later attempts send the rest.
const RESENT_MAX: usize = 64;
/// The base delay before a proposer retries a failed attempt, in µs. The delay doubles with each failure, up to 32
/// times this value.
const BACKOFF_US: u64 = 10_000;
/// An attempt starts at most `1 << AHEAD_MAX` rounds after the highest known round.
const AHEAD_MAX: u32 = 10;
/// A renewal that has lost twice is *urgent*: its round is a multiple of this number. Other proposers then pause. They
/// would otherwise end the lease of a distant holder just by asking whether the lock is free.
const URGENT_ROUNDS: u64 = 1 << AHEAD_MAX;
/// The length of that pause, in µs. It covers a round trip to any place on earth.
const PAUSE_US: u64 = 500_000;

/// A request of this node to change a consensus register, for example to take a lock. Requests for one register
/// run one at a time, so it is either running or waiting for its turn.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub id: QuorumRequestId,
    /// The later requests that get the same outcome.
    pub sharing: Vec<QuorumRequestId>,
    pub request: QuorumRequest,
    pub begun_us: u64,
    /// True if the request is about the fields of a document that this node saw. If a catch-up then deletes the
    /// document, an empty register does not mean that nothing was decided.
    pub needs_document: bool,
    /// True if a voter had no room for the register.
    pub met_full_voter: bool,
    /// The latest urgent round of another proposer that this request has met, and the end of the pause for it.
    pub gave_way: (u64, u64),
}

/// The request that this node is now proposing for one register, with its current attempt and the requests that queue
/// behind it.
#[derive(Debug)]
pub(super) struct RunningRequest {
    pub current: QueuedRequest,
    /// `None` between two attempts.
    pub proposal: Option<Proposal<PreparedRequest>>,
    /// The end of this attempt, or the start of the next one.
    pub due_us: u64,
    /// True once an attempt asked voters to accept a value. From then on the value may be decided at any time.
    pub accepting: bool,
    /// True once an attempt to release a lock has found its token valid.
    releasing: bool,
    /// The question that this node, as a voter, answers only after another voter has accepted. Otherwise its next
    /// renewal would build on its own vote, and would have to wait until the others have the confirmed writes.
    own_question: Option<Question>,
    pub attempts: u32,
    pub queue: VecDeque<QueuedRequest>,
}

impl RunningRequest {
    /// Records a question of `proposal` before it is sent to the voters.
    pub fn record_question(&mut self, question: &Question) {
        if let Question::Accept { value, .. } = question {
            self.accepting = true;
            self.current.request.record_proposed(value);
            let verdict = self.proposal.as_ref().and_then(Proposal::verdict);
            self.releasing |= matches!(self.current.request.lock_change(), Some(LockChange::Release { .. }))
                && matches!(verdict, Some(QuorumReply::Lock(LockVerdict::Current(_))));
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
        match &mut request {
            QuorumRequest::Lock(change) | QuorumRequest::Handover(change, _) => {
                self.allow_takeover_if_expired(name, change, cx)
            }
            QuorumRequest::Fields(change) => {
                change.fenced = !cx.planted(Mutant::TokenNotChecked);
                change.take.iter_mut().for_each(|take| self.allow_takeover_if_expired(name, take, cx));
            }
            QuorumRequest::Confirm(_) | QuorumRequest::PassOn(_) => {}
            QuorumRequest::Voters(_) | QuorumRequest::Reaccept => {}
        }
        self.propose_to_register(&format!("{DOCUMENT_REGISTER_PREFIX}{name}"), request, cx)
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
        let id = self.next_request_id();
        self.last_request_id = id.0;
        let needs_document = matches!(request, QuorumRequest::Fields(_)) && has_document(register, cx);
        let begun_us = cx.now.mono_us;
        let queued = QueuedRequest {
            id,
            sharing: Vec::new(),
            request,
            begun_us,
            needs_document,
            met_full_voter: false,
            gave_way: (0, 0),
        };
        let register: Arc<str> = register.into();
        if let Some(running) = self.running.get_mut(&register) {
            if running.share_decision(&queued) {
                return id;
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
                self.answer_request(&register, id, Err(QuorumError::Busy), cx);
            }
        } else if self.running.len() < RUNNING_MAX {
            self.run(&register, queued, VecDeque::new(), cx);
        } else {
            self.answer_request(&register, id, Err(QuorumError::Busy), cx);
        }
        id
    }

    /// The id of the next request. The result of a request can arrive before `propose_to_register` returns, so some
    /// callers need the id in advance.
    pub(in crate::engine) fn next_request_id(&self) -> QuorumRequestId {
        QuorumRequestId(self.last_request_id + 1)
    }

    fn run(
        &mut self,
        register: &Arc<str>,
        current: QueuedRequest,
        queue: VecDeque<QueuedRequest>,
        cx: &ConsensusContext<'_>,
    ) {
        let due_us = cx.now.mono_us;
        let running = RunningRequest {
            current,
            proposal: None,
            due_us,
            accepting: false,
            releasing: false,
            own_question: None,
            attempts: 0,
            queue,
        };
        self.running.insert(register.clone(), running);
        self.attempt(register, cx);
    }

    fn attempt(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        if let Err(error) = self.electorate().check_quorum(cx.peers) {
            return self.end_undecided(register, error, cx);
        }
        let Some(voters) = &self.voters else { return };
        let counted = self.counted(voters, cx);
        let floor = voters.floor();
        let voters_version = voters.version;
        let needs_document = self.running.get(register).is_some_and(|running| running.current.needs_document);
        let published = self.published_fields(register, needs_document, cx);
        // The ballot must be above all ballots of earlier epochs, because voters may have freed the register.
        self.round = self.round.max(floor);
        // Do not use the promise if another proposer has a later ballot. The attempt would fail, and this node could
        // not tell later whether the attempt was applied.
        let promised = self.acceptor.get(register).map(|held| held.promised);
        let promise = self.promises.remove(register).filter(|promise| promised <= Some(promise.ballot));
        let Some(running) = self.running.get_mut(register) else { return };
        running.attempts += 1;
        running.due_us = cx.now.mono_us + ATTEMPT_US;
        // While this node waits to retry, a busy proposer advances by several rounds. So each attempt skips more rounds
        // than the previous attempt. Without this, frequent reads at one node would block the requests of all other
        // nodes.
        let round = match running.current.request.lock_change() {
            Some(LockChange::Renew { .. }) if running.attempts > 2 => {
                (self.round + URGENT_ROUNDS / 2).next_multiple_of(URGENT_ROUNDS)
            }
            _ => self.round + (1 << (running.attempts - 1).min(AHEAD_MAX)),
        };
        let floor = if cx.planted(Mutant::TokenGoesBack) { 0 } else { floor };
        let request = PreparedRequest {
            request: running.current.request.clone(),
            proposer: self.id,
            voters_version,
            follows_decision: true,
            floor,
            published,
        };
        let begun = match promise {
            Some(promise) => Proposal::resume(&counted, promise, request),
            None => Err(request),
        };
        let (proposal, question) = begun.unwrap_or_else(|request| {
            self.round = round;
            Proposal::new(
                counted,
                Ballot { round, by: self.id },
                PreparedRequest { follows_decision: false, ..request },
            )
        });
        running.proposal = Some(proposal);
        running.record_question(&question);
        self.send_question(register, &question, cx);
    }

    /// The voters that must agree. The planted bug `MinorityDecides` counts only this node.
    fn counted(&self, voters: &Voters, cx: &ConsensusContext<'_>) -> Voters {
        match cx.planted(Mutant::MinorityDecides) && voters.contains(&self.own_voter()) {
            true => Voters { set: vec![self.own_voter()], next: None, ..voters.clone() },
            false => voters.clone(),
        }
    }

    /// Sends a question to every voter.
    fn send_question(&mut self, register: &Arc<str>, question: &Question, cx: &ConsensusContext<'_>) {
        let Some(voters) = &self.voters else { return };
        let version = voters.version;
        let own = self.own_voter();
        let mut nodes = voters.nodes();
        let Some(running) = self.running.get_mut(register) else { return };
        running.hurry_for_renewal(cx.now.mono_us);
        let votes_last = running.current.is_confirmation()
            && matches!(question, Question::Accept { .. })
            && voters.contains(&own)
            && !voters.is_quorum(|voter| *voter == own);
        running.own_question = votes_last.then(|| question.clone());
        if votes_last {
            nodes.retain(|node| *node != own.node);
        }
        for node in nodes {
            let register = register.to_string();
            let question = question.clone();
            self.send(node, ConsensusMessage::Question { register, version, question }, cx);
        }
    }

    /// Sends the open questions to a voter that reconnects.
    pub(in crate::engine) fn handle_peer_up(&mut self, peer: NodeId, cx: &ConsensusContext<'_>) {
        let Some(voters) = self.voters.as_ref().filter(|voters| voters.with_node(&peer).next().is_some()) else {
            return;
        };
        let version = voters.version;
        let open = self.running.iter().filter_map(|(register, running)| {
            let proposal = running.proposal.as_ref().filter(|proposal| proposal.voters().version == version)?;
            Some(ConsensusMessage::Question { register: register.to_string(), version, question: proposal.question()? })
        });
        let open: Vec<ConsensusMessage> = open.take(RESENT_MAX).collect();
        open.into_iter().for_each(|question| self.send(peer, question, cx));
    }

    pub(super) fn on_answer(
        &mut self,
        voter: Voter,
        register: &Arc<str>,
        ballot: Ballot,
        answer: Answer,
        cx: &ConsensusContext<'_>,
    ) {
        if let Answer::Refused { promised } = &answer {
            self.round = self.round.max(promised.round);
        }
        if answer == Answer::Accepted {
            self.ask_own_voter(register, ballot, cx);
        }
        let Some(running) = self.running.get_mut(register) else { return };
        // A voter that has accepted the renewal has promised the next round, which is not urgent.
        if let Answer::Refused { promised: Ballot { round, by } } = answer
            && round.is_multiple_of(URGENT_ROUNDS)
            && round > running.current.gave_way.0
            && by != self.id
        {
            running.current.gave_way = (round, cx.now.mono_us + PAUSE_US);
        }
        let Some(proposal) = running.proposal.as_mut().filter(|proposal| proposal.ballot() == ballot) else { return };
        let mut step = proposal.on_answer(voter, answer.clone());
        if cx.planted(Mutant::VoteCountedTwice) && step == ProposerStep::Wait {
            // Planted bug: count the answer again for another voter.
            let others = proposal.voters().all();
            let other = others.into_iter().find(|other| other.node != voter.node);
            step = other.map_or(ProposerStep::Wait, |other| proposal.on_answer(other, answer));
        }
        let is_current = self.voters.as_ref().is_some_and(|voters| voters.version == proposal.voters().version);
        match step {
            ProposerStep::Wait => self.give_up_hopeless(register, cx),
            // The version of the voters has changed since this ballot was promised. In the meantime, the voters may
            // have freed the register and forgotten newer values.
            ProposerStep::Ask(_) if !is_current => self.try_later(register, cx),
            ProposerStep::Ask(question) => {
                running.record_question(&question);
                self.send_question(register, &question, cx);
            }
            ProposerStep::Decided { verdict: QuorumReply::Behind, .. }
                if running.current.needs_document && !has_document(register, cx) =>
            {
                self.end_undecided(register, QuorumError::Behind, cx);
            }
            // This node must catch up first.
            ProposerStep::Decided { verdict: QuorumReply::Behind, .. } => self.try_later(register, cx),
            ProposerStep::Decided { verdict, promise } => {
                self.statistics.decided += 1;
                self.latency.record(cx.now.mono_us.saturating_sub(running.current.begun_us));
                // Only an `Accept` shows that the new voters have the confirmed writes. It promises the next ballot.
                let was_accepted = promise.ballot != ballot;
                if was_accepted || promise.value.as_deref().and_then(DocumentRegister::confirmed_in).is_none() {
                    self.transfer.record_decided(register, promise.version);
                }
                self.keep_promise(register, promise);
                self.end(register, Ok(verdict), cx);
            }
            // After `Outdated`, this node has the new voters or will receive them soon.
            ProposerStep::Lost { .. } | ProposerStep::Outdated { .. } => self.try_later(register, cx),
        }
    }

    fn ask_own_voter(&mut self, register: &Arc<str>, ballot: Ballot, cx: &ConsensusContext<'_>) {
        let Some(running) = self.running.get_mut(register) else { return };
        let Some(version) = running.proposal.as_ref().map(|proposal| proposal.voters().version) else { return };
        if let Some(question) = running.own_question.take_if(|question| question.ballot() == ballot) {
            let register = register.to_string();
            self.send(self.id.node, ConsensusMessage::Question { register, version, question }, cx);
        }
    }

    /// Notes that a voter had no room for the register. The request goes on, because the other voters may have room,
    /// and this one may free registers soon.
    pub(super) fn on_full(&mut self, register: &str) {
        if let Some(running) = self.running.get_mut(register) {
            running.current.met_full_voter = true;
        }
    }

    /// The lock after this node's last request about it, if the node still remembers that.
    pub fn last_seen_lock(&self, name: &str) -> Option<Lock> {
        let promise = self.promises.get(format!("{DOCUMENT_REGISTER_PREFIX}{name}").as_str())?;
        Some(DocumentRegister::decode(promise.value.as_deref()).ok()?.lock)
    }

    fn keep_promise(&mut self, register: &Arc<str>, promise: Promise) {
        // The next attempt may use this ballot. Mark its round as used, so that no other attempt gets the same ballot.
        self.round = self.round.max(promise.ballot.round);
        if self.promises.len() >= PROMISES_MAX && !self.promises.contains_key(register) {
            self.promises.pop_first();
        }
        self.promises.insert(register.clone(), promise);
    }

    /// Ends an attempt early if too few voters can still agree, because the others refused or are unreachable.
    fn give_up_hopeless(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        let proposal = self.running.get(register).and_then(|running| running.proposal.as_ref());
        if proposal.is_some_and(|proposal| proposal.is_hopeless(|voter| self.electorate().reaches(cx.peers, voter))) {
            self.try_later(register, cx);
        }
    }

    fn try_later(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        let draw = xxh3_64(&[self.id.to_bytes().as_slice(), &self.round.to_le_bytes()].concat());
        let Some(running) = self.running.get_mut(register) else { return };
        self.statistics.lost += 1;
        running.proposal = None;
        let has_lost_for_long =
            running.attempts > 5 && cx.now.mono_us >= running.current.begun_us + REQUEST_TIMEOUT_US / 2;
        let most_us = match running.current.request {
            // Several voters may transfer the same register. On slow links, their short delays let no attempt finish.
            QuorumRequest::Reaccept if has_lost_for_long => 2 * ATTEMPT_US,
            QuorumRequest::Reaccept => 2 * BACKOFF_US,
            _ => BACKOFF_US << running.attempts.min(5),
        };
        running.due_us = cx.now.mono_us.max(running.current.gave_way.1) + most_us / 2 + draw % (most_us / 2);
    }

    /// Ends a request that got no decision. If voters were asked to accept a value, that value may still be decided.
    fn end_undecided(&mut self, register: &Arc<str>, error: QuorumError, cx: &ConsensusContext<'_>) {
        let accepting = self.running.get(register).is_some_and(|running| running.accepting);
        self.end(register, Err(if accepting { QuorumError::Unknown } else { error }), cx);
    }

    fn end(&mut self, register: &Arc<str>, outcome: QuorumResult, cx: &ConsensusContext<'_>) {
        let Some(mut running) = self.running.remove(register) else { return };
        let next = running.queue.pop_front();
        let outcome = match outcome {
            Ok(QuorumReply::Unreadable) => Err(QuorumError::Unreadable),
            Ok(QuorumReply::Behind) => Err(QuorumError::Behind),
            Ok(QuorumReply::Fields(verdict)) if verdict.outcome == FieldsOutcome::Unknown => Err(QuorumError::Unknown),
            // Another proposer has finished an earlier attempt of this release, and the lock has its next holder.
            Ok(QuorumReply::Lock(LockVerdict::NotHolder(lock))) if running.releasing => {
                Ok(QuorumReply::Lock(LockVerdict::Current(lock)))
            }
            outcome => outcome,
        };
        match &outcome {
            Ok(QuorumReply::Lock(verdict)) => self.on_lock_decided(register, verdict.lock(), cx),
            Ok(QuorumReply::Fields(verdict)) => self.on_lock_decided(register, &verdict.register.lock, cx),
            _ => {}
        }
        for id in running.current.sharing {
            self.answer_request(register, id, outcome.clone(), cx);
        }
        self.answer_request(register, running.current.id, outcome, cx);
        if let Some(next) = next {
            self.run(register, next, running.queue, cx);
        }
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

    fn on_lock_decided(&mut self, register: &Arc<str>, lock: &Lock, cx: &ConsensusContext<'_>) {
        let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) else { return };
        self.lease_timers.on_read(name, lock, cx.now.mono_us);
        self.warnings.on_decided(name, lock, cx.now);
        if let Some(held) = lock.held.as_ref().filter(|held| held.unclaimed) {
            // Only the new holder should ask now. Requests from the other waiters would compete with its request.
            self.send_to_neighbours(&ConsensusMessage::Passed { request: held.request }, cx);
            self.actions.push(Action::Emit(Event::LockPassed(held.request)));
        }
    }

    /// Continues every request that is due.
    pub(in crate::engine) fn handle_timeout(&mut self, cx: &ConsensusContext<'_>) {
        for register in self.running_where(|running| running.due_us <= cx.now.mono_us) {
            let Some(running) = self.running.get_mut(&register) else { continue };
            if cx.now.mono_us >= running.current.begun_us + REQUEST_TIMEOUT_US {
                let met_full_voter = running.current.met_full_voter;
                let error = self.cause_of_timeout(met_full_voter, cx);
                self.end_undecided(&register, error, cx);
            } else if let Some(next) = running.take_overtaking() {
                let Some(RunningRequest { current, mut queue, .. }) = self.running.remove(&register) else { continue };
                queue.push_front(current);
                self.run(&register, next, queue, cx);
            } else if running.proposal.take().is_some() {
                self.try_later(&register, cx);
            } else {
                self.attempt(&register, cx);
            }
        }
        self.handle_peer_down(cx);
        self.expire_held_back(cx.now.mono_us);
    }

    /// The best explanation for a request that has run out of time.
    fn cause_of_timeout(&self, met_full_voter: bool, cx: &ConsensusContext<'_>) -> QuorumError {
        if let Err(error) = self.electorate().check_quorum(cx.peers) {
            return error;
        }
        if met_full_voter {
            return QuorumError::Full;
        }
        if self.is_behind(cx) {
            return QuorumError::Behind;
        }
        // This is only a guess, because a voter that refuses writes may still have room for its votes.
        if !self.electorate().reaches_writable_quorum(cx.peers, !cx.cannot_write) {
            return QuorumError::VotersCannotWrite;
        }
        QuorumError::Unknown
    }

    /// Ends requests that can no longer reach a quorum, so that their callers need not wait.
    pub(in crate::engine) fn handle_peer_down(&mut self, cx: &ConsensusContext<'_>) {
        if self.running.is_empty() {
            return;
        }
        if let Err(error) = self.electorate().check_quorum(cx.peers) {
            let registers = self.running_where(|running| !running.accepting);
            registers.iter().for_each(|register| self.end(register, Err(error), cx));
        }
    }

    fn running_where(&self, is_meant: impl Fn(&RunningRequest) -> bool) -> Vec<Arc<str>> {
        self.running.iter().filter(|(_, running)| is_meant(running)).map(|(name, _)| name.clone()).collect()
    }

    /// The documents with a running request. This node may write to them when the result comes.
    pub fn documents_with_requests(&self, state: &State) -> Vec<String> {
        let names = self.running.keys().filter_map(|register| register.strip_prefix(DOCUMENT_REGISTER_PREFIX));
        names.filter(|name| state.is_visible(name)).map(str::to_owned).collect()
    }
}

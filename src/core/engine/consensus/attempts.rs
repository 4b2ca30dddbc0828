//! This node's role as a proposer: it sends its [requests](super::requests) to the voters, and retries them with backoff
//! if they lose to another proposer or time out.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::freed::has_document;
use super::requests::{Origin, QueuedRequest, REQUEST_TIMEOUT_US, RunningRequest};
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::hooks::Mutant;
use crate::engine::paxos::request::PreparedRequests;
use crate::engine::paxos::{
    Answer, Ballot, ConsensusMessage, DocumentRegister, Promise, Proposal, ProposerStep, Question, QuorumError,
    QuorumReply, QuorumRequest, Voter, Voters,
};

/// The time that the voters have to answer one question, in µs. When it expires, the proposer retries with a later
/// ballot. The timeout is twice the sync time of a slow disk.
pub(super) const QUESTION_US: u64 = 1_000_000;
/// The maximum number of open questions to send to a voter that reconnects. Later attempts send the rest.
const RESENT_MAX: usize = 64;
/// The base delay before a proposer retries a failed attempt, in µs. The delay doubles with each failure, up to 32
/// times this value.
const BACKOFF_US: u64 = 10_000;
/// An attempt starts at most `1 << AHEAD_MAX` rounds after the highest known round.
const AHEAD_MAX: u32 = 10;

impl Consensus {
    /// Starts the next attempt of the register's running request.
    pub(super) fn attempt(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        if let Err(error) = self.electorate().check_quorum(cx.peers) {
            return self.end_undecided(register, error, cx);
        }
        if self.pass_to_deputy(register, cx) {
            return;
        }
        let gives_way = self.gives_way(register, cx.now.mono_us);
        let Some(running) = self.running.get_mut(register) else { return };
        if gives_way {
            running.due_us = cx.now.mono_us + BACKOFF_US;
            return;
        }
        running.attempts += 1;
        running.due_us = cx.now.mono_us + QUESTION_US;
        running.gather_companions();

        let Some((proposal, question)) = self.begin_proposal(register, cx) else { return };
        let Some(running) = self.running.get_mut(register) else { return };
        if !running.batch().all(|queued| queued.allows(proposal.ballot())) {
            return self.decline_outdated(register, proposal.ballot(), cx);
        }
        running.proposal = Some(proposal);
        running.record_question(&question);
        self.send_question(register, &question, cx);
    }

    /// Chooses the ballot of an attempt, and its first question. With a promise, that is an `Accept`.
    fn begin_proposal(
        &mut self,
        register: &Arc<str>,
        cx: &ConsensusContext<'_>,
    ) -> Option<(Proposal<PreparedRequests>, Question)> {
        let voters = self.voters.as_ref()?;
        let counted = self.counted(voters, cx);
        let running = self.running.get(register)?;
        let promised = self.acceptor.get(register).map(|record| record.promised);
        // The ballot must be above all ballots of earlier epochs, because voters may have freed the register.
        self.round = self.round.max(voters.floor()).max(promised.map_or(0, |ballot| ballot.round));
        let mut requests = PreparedRequests {
            requests: running.batch().map(|queued| queued.request.clone()).collect(),
            proposer: self.id,
            round: 0,
            voters_version: voters.version,
            follows_decision: true,
            floor: if cx.planted(Mutant::TokenGoesBack) { 0 } else { voters.floor() },
            published: self.published_fields(register, running.current.needs_document, cx),
        };
        // If the voters may have no room for their votes, a `Prepare` goes first. A request that fails at that step has
        // changed nothing, so its caller can learn the cause.
        let may_skip_prepare = self.electorate().reaches_writable_quorum(cx.peers, !cx.cannot_write);
        // Do not use the promise if another proposer has a later ballot. The attempt would fail, and this node could
        // not tell later whether the attempt was applied.
        let is_usable = |promise: &Promise| {
            promised <= Some(promise.ballot) && running.batch().all(|queued| queued.allows(promise.ballot))
        };
        if let Some(promise) = self.promises.take(register).filter(|promise| may_skip_prepare && is_usable(promise)) {
            requests.round = promise.ballot.round;
            match Proposal::resume(&counted, promise, requests) {
                Ok(begun) => return Some(begun),
                Err(unused) => requests = unused,
            }
        }
        requests.follows_decision = false;
        let ballot = self.new_ballot(running, cx.now.mono_us);
        self.round = ballot.round;
        requests.round = ballot.round;
        if may_skip_prepare && let Some(promise) = self.promise_alone(register, ballot, cx) {
            match Proposal::resume(&counted, promise, requests) {
                Ok(begun) => return Some(begun),
                Err(unused) => requests = unused,
            }
        }
        Some(Proposal::new(counted, ballot, requests))
    }

    fn new_ballot(&self, running: &RunningRequest, now_us: u64) -> Ballot {
        if running.is_urgent(now_us) {
            return self.urgent_ballot();
        }
        // While this node waits to retry, a busy proposer advances by several rounds. So each attempt skips more rounds
        // than the previous attempt. Without this, frequent reads at one node would block the requests of all other
        // nodes.
        Ballot::ordinary(self.round + (1 << (running.attempts - 1).min(AHEAD_MAX)), self.id)
    }

    /// True if this node's own vote is a majority.
    pub(super) fn decides_alone(&self) -> bool {
        self.voters.as_ref().is_some_and(|voters| voters.is_quorum(|voter| *voter == self.own_voter()))
    }

    /// The promise of a sole voter to itself. It need not wait for the disk, because the `Accept` that follows goes to
    /// the same disk, and nobody learns a result before that is durable. So a decision takes one sync.
    fn promise_alone(&mut self, register: &str, ballot: Ballot, cx: &ConsensusContext<'_>) -> Option<Promise> {
        let version = self.voters.as_ref().filter(|_| self.decides_alone())?.version;
        self.on_question(self.id.node, register.to_owned(), version, &Question::Prepare { ballot }, cx);
        let record = self.acceptor.get(register).filter(|record| record.promised == ballot)?;
        Some(Promise { ballot, value: record.accepted.as_ref().map(|accepted| accepted.value.clone()), version })
    }

    /// Gives back the forwarded changes that are not valid for this ballot, and goes on with the other requests.
    fn decline_outdated(&mut self, register: &Arc<str>, ballot: Ballot, cx: &ConsensusContext<'_>) {
        let Some(mut running) = self.running.remove(register) else { return };
        running.abandon_attempt();
        running.queue.push_front(running.current);
        let is_outdated = |queued: &QueuedRequest| matches!(queued.origin, Origin::Peer(_)) && !queued.allows(ballot);
        let (outdated, queue) = running.queue.into_iter().partition(is_outdated);
        for queued in &outdated {
            self.decline(queued, Some(ballot), cx);
        }
        self.run(register, queue, cx);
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
        if let Answer::Refused { promised } = answer {
            self.on_other_ballot(register, promised, None);
        }
        if answer == Answer::Accepted {
            self.ask_own_voter(register, ballot, cx);
        }
        let Some(running) = self.running.get_mut(register) else { return };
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
                running.has_prepared = true;
                let last_us = running.due_us.max(running.current.begun_us + REQUEST_TIMEOUT_US);
                running.due_us = last_us.min(cx.now.mono_us + QUESTION_US);
                running.record_question(&question);
                self.send_question(register, &question, cx);
            }
            ProposerStep::Decided { verdict, .. } if verdict.contains(&QuorumReply::Behind) => {
                if running.current.needs_document && !has_document(register, cx) {
                    return self.end_undecided(register, QuorumError::Behind, cx);
                }
                // This node must catch up first.
                self.try_later(register, cx);
            }
            ProposerStep::Decided { verdict, promise } => {
                // Only an `Accept` shows that the new voters have the confirmed writes. It promises the next ballot.
                let was_accepted = promise.ballot != ballot;
                if was_accepted || promise.value.as_deref().and_then(DocumentRegister::confirmed_in).is_none() {
                    self.transfer.record_decided(register, promise.version);
                }
                // The next attempt may use this ballot, so no other attempt may get its round.
                self.round = self.round.max(promise.ballot.round);
                self.promises.keep(register, promise);
                self.end_decided(register, verdict, cx);
            }
            ProposerStep::Lost { .. } => self.on_overtaken(register, cx),
            // This node has the new voters, or will receive them soon.
            ProposerStep::Outdated { .. } => self.try_later(register, cx),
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

    /// Ends an attempt early if too few voters can still agree, because the others refused or are unreachable.
    fn give_up_hopeless(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        let proposal = self.running.get(register).and_then(|running| running.proposal.as_ref());
        if proposal.is_some_and(|proposal| proposal.is_hopeless(|voter| self.electorate().reaches(cx.peers, voter))) {
            self.on_overtaken(register, cx);
        }
    }

    /// Ends an attempt that the voters have refused. A backoff helps only against a proposer that is still at work.
    fn on_overtaken(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        if self.yield_to_rival(register, cx) {
            return;
        }
        // The questions of a proposer that is at work have reached this voter too.
        let was_unseen = self.acceptor.get(register).map(|record| record.promised) < self.latest_ballot(register);
        let Some(running) = self.running.get_mut(register) else { return };
        let was_only_outdated = was_unseen && running.attempts == 1 && !running.has_prepared;
        running.was_overtaken = true;
        running.current.forwards.has_competitor |= !was_only_outdated;
        self.try_later(register, cx);
        if was_only_outdated {
            self.attempt(register, cx);
        } else {
            self.pass_to_deputy(register, cx);
        }
    }

    fn try_later(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) {
        let draw = xxh3_64(&[self.id.to_bytes().as_slice(), &self.round.to_le_bytes()].concat());
        let Some(running) = self.running.get_mut(register) else { return };
        self.statistics.lost += 1;
        running.abandon_attempt();
        if running.current.origin == Origin::Ahead {
            return self.end_undecided(register, QuorumError::Busy, cx);
        }
        let has_lost_for_long =
            running.attempts > 5 && cx.now.mono_us >= running.current.begun_us + REQUEST_TIMEOUT_US / 2;
        let most_us = match running.current.request {
            // Several voters may transfer the same register. On slow links, their short delays let no attempt finish.
            QuorumRequest::Reaccept if has_lost_for_long => 2 * QUESTION_US,
            QuorumRequest::Reaccept => 2 * BACKOFF_US,
            _ => BACKOFF_US << running.attempts.min(5),
        };
        running.due_us = cx.now.mono_us + most_us / 2 + draw % (most_us / 2);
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
                queue.push_front(next);
                self.run(&register, queue, cx);
            } else if running.proposal.is_some() {
                self.try_later(&register, cx);
            } else {
                self.attempt(&register, cx);
            }
        }
        self.handle_peer_down(cx);
        self.expire_peeks(cx.now.mono_us);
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
        self.recall_forwarded(cx);
        if self.running.is_empty() {
            return;
        }
        if let Err(error) = self.electorate().check_quorum(cx.peers) {
            let registers = self.running_where(|running| !running.current.accepting);
            registers.iter().for_each(|register| self.end_undecided(register, error, cx));
        }
    }

    fn running_where(&self, is_meant: impl Fn(&RunningRequest) -> bool) -> Vec<Arc<str>> {
        self.running.iter().filter(|(_, running)| is_meant(running)).map(|(name, _)| name.clone()).collect()
    }
}

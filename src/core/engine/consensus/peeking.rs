//! Reads a lock from a majority of the voters without a ballot. A waiter does this to check that it is still in the
//! queue. A ballot would take the voters' promise from the holder, whose next write or renewal would then have to compete
//! with all waiters.
//!
//! > A peek shows every decision from before its start, because two majorities share a voter.
//!
//! It may also show a change that is never decided. So a peek only tells a waiter whether to ask with a ballot.
//! `tests/ballots` checks the rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::attempts::QUESTION_US;
use super::requests::RUNNING_MAX;
use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::io::Event;
use crate::engine::members::gate::LEVEL_OF_0_6;
use crate::engine::paxos::{
    AcceptedValue, ConsensusMessage, DocumentRegister, QuorumError, QuorumReply, QuorumRequestId, QuorumResult, Voter,
    Voters,
};

/// A running peek at one register.
#[derive(Debug)]
pub(super) struct Peek {
    register: Arc<str>,
    voters: Voters,
    /// The value that each voter has accepted last, as far as they have answered.
    answers: BTreeMap<Voter, Option<AcceptedValue>>,
    pub due_us: u64,
}

impl Consensus {
    pub(super) fn begin_peek(&mut self, register: &str, cx: &ConsensusContext<'_>) -> QuorumRequestId {
        let id = self.next_request_id();
        self.last_request_id = id.0;
        match self.electorate().check_quorum(cx.peers).and_then(|()| self.voters.clone().ok_or(QuorumError::NoVoters)) {
            Err(error) => self.end_peek(id, Err(error)),
            Ok(_) if !cx.members.is_gate_open(LEVEL_OF_0_6) => self.end_peek(id, Err(QuorumError::Behind)),
            Ok(_) if self.peeks.len() >= RUNNING_MAX => self.end_peek(id, Err(QuorumError::Busy)),
            Ok(voters) => {
                let question =
                    ConsensusMessage::Peek { register: register.to_owned(), id: id.0, version: voters.version };
                let nodes = voters.nodes();
                let due_us = cx.now.mono_us + QUESTION_US;
                self.peeks.insert(id, Peek { register: register.into(), voters, answers: BTreeMap::new(), due_us });
                nodes.into_iter().for_each(|node| self.send(node, question.clone(), cx));
            }
        }
        id
    }

    pub(super) fn on_peek(&mut self, peer: NodeId, register: &str, id: u64, version: u64, cx: &ConsensusContext<'_>) {
        if self.acceptor.version() == version && self.is_voter(&self.id.node) && !cx.members.has_left(&peer) {
            let accepted = self.acceptor.get(register).and_then(|record| record.accepted.clone());
            self.send(peer, ConsensusMessage::Peeked { id, store: self.store(), accepted }, cx);
        }
    }

    pub(super) fn on_peeked(
        &mut self,
        voter: Voter,
        id: QuorumRequestId,
        accepted: Option<AcceptedValue>,
        cx: &ConsensusContext<'_>,
    ) {
        let Some(peek) = self.peeks.get_mut(&id) else { return };
        peek.answers.insert(voter, accepted);
        if !peek.voters.is_quorum(|voter| peek.answers.contains_key(voter)) {
            return;
        }
        let Some(Peek { register, voters, answers, .. }) = self.peeks.remove(&id) else { return };
        let latest = answers.values().flatten().max_by_key(|accepted| accepted.ballot);
        let Ok(DocumentRegister { lock, .. }) = DocumentRegister::decode(latest.map(|it| &it.value[..])) else {
            return self.end_peek(id, Err(QuorumError::Unreadable));
        };
        // A value that a majority has accepted in one ballot is decided. A member without a vote sees the renewals only
        // this way.
        let is_decided = voters.is_quorum(|voter| answers.get(voter).is_some_and(|it| it.as_ref() == latest));
        if let Some(decided) = latest.filter(|_| is_decided) {
            self.watch_decided_lock(&register, &lock, cx);
            self.on_other_ballot(&register, decided.ballot, Some(decided.value.clone()));
        }
        self.end_peek(id, Ok(QuorumReply::Peeked(lock)));
    }

    pub(super) fn expire_peeks(&mut self, now_us: u64) {
        for (id, _) in Vec::from_iter(self.peeks.extract_if(.., |_, peek| peek.due_us <= now_us)) {
            self.end_peek(id, Err(QuorumError::Unknown));
        }
    }

    fn end_peek(&mut self, id: QuorumRequestId, outcome: QuorumResult) {
        self.actions.push(Action::Emit(Event::Answered { id, outcome: Box::new(outcome) }));
    }
}

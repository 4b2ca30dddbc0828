//! Reads all registers from a majority of the voters, for a checkpoint.
//!
//! A survey uses no ballot, so it disturbs no proposer. For each register it keeps the value with the highest ballot.
//! That value includes every decision made before the survey began. It may also include a request that is undecided.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::state::Action;
use super::{Consensus, Context};
use crate::clock::NodeId;
use crate::engine::io::Event;
use crate::engine::paxos::message::LISTED_MAX;
use crate::engine::paxos::{
    Accepted, BallotMessage, QuorumError, QuorumReply, QuorumRequestId, QuorumResult, Registers, Voter, Voters,
};

/// The maximum number of surveys that run at once.
const SURVEYS_MAX: usize = 4;
/// A survey fails if no voter answers for this long, in µs.
const SILENCE_US: u64 = 2_000_000;
/// An answer ends after the register that brings it to this size.
const PAGE_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct Survey {
    voters: Voters,
    /// The voters that have sent all their registers.
    complete: BTreeSet<Voter>,
    registers: Registers,
    due_us: u64,
}

impl Consensus {
    /// An upper bound of the tokens and field versions that this node knows of. Each token or version used at least one
    /// ballot round.
    pub(in crate::engine) fn token_max(&self) -> u64 {
        self.acceptor.version().max(self.round).max(self.sweep.round)
    }

    pub(in crate::engine) fn begin_survey(&mut self, cx: &Context<'_>) -> QuorumRequestId {
        let id = self.next_ask();
        self.asked = id.0;
        match self.electorate().check_quorum(cx.peers).and_then(|()| self.voters.clone().ok_or(QuorumError::NoVoters)) {
            Err(error) => self.end_survey(id, Err(error)),
            Ok(_) if self.surveys.len() >= SURVEYS_MAX => self.end_survey(id, Err(QuorumError::Busy)),
            Ok(voters) => {
                let question = BallotMessage::Survey { survey: id.0, version: voters.version, after: None };
                let (nodes, due_us) = (voters.nodes(), cx.now.mono_us + SILENCE_US);
                let survey = Survey { voters, complete: BTreeSet::new(), registers: Registers::new(), due_us };
                self.surveys.insert(id, survey);
                nodes.into_iter().for_each(|node| self.say(node, question.clone(), cx));
            }
        }
        id
    }

    /// Answers with the registers that follow the name `after`.
    pub(super) fn on_survey(&mut self, peer: NodeId, survey: u64, version: u64, after: Option<&str>, cx: &Context<'_>) {
        if self.acceptor.version() != version || !self.is_voter(&self.id.node) {
            return;
        }
        let (registers, next) = self.page_of_registers(after);
        let answer = BallotMessage::Surveyed { survey, store: self.store(), registers, next };
        if peer == self.id.node && after.is_some() {
            // An immediate answer would bring the next question at once, and one step would read all registers.
            self.actions.push(Action::Persist);
            return self.answer_later(peer, answer);
        }
        self.say(peer, answer, cx);
    }

    fn page_of_registers(&self, after: Option<&str>) -> (Vec<(String, Accepted)>, Option<String>) {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for (name, count) in self.acceptor.registers_after(after.map(Arc::from).as_ref()).zip(1..) {
            if let Some(accepted) = self.acceptor.get(name).and_then(|held| held.accepted.clone()) {
                bytes += accepted.value.len();
                page.push((name.to_string(), accepted));
            }
            if count == LISTED_MAX || bytes >= PAGE_BYTES {
                return (page, Some(name.to_string()));
            }
        }
        (page, None)
    }

    pub(super) fn on_surveyed(
        &mut self,
        voter: Voter,
        id: QuorumRequestId,
        registers: Vec<(String, Accepted)>,
        next: Option<String>,
        cx: &Context<'_>,
    ) {
        let most = cx.config.limits.registers_max * cx.config.limits.voters;
        let is_wanted = |survey: &&mut Survey| survey.voters.has(&voter) && survey.registers.len() <= most;
        let Some(survey) = self.surveys.get_mut(&id).filter(is_wanted) else { return };
        survey.due_us = cx.now.mono_us + SILENCE_US;
        for (name, accepted) in registers {
            self.round = self.round.max(accepted.ballot.round);
            if survey.registers.get(&name).is_none_or(|known| known.ballot < accepted.ballot) {
                survey.registers.insert(name, accepted);
            }
        }
        if next.is_some() {
            let question = BallotMessage::Survey { survey: id.0, version: survey.voters.version, after: next };
            return self.say(voter.node, question, cx);
        }
        survey.complete.insert(voter);
        if survey.voters.is_quorum(|voter| survey.complete.contains(voter)) {
            let registers = Arc::new(std::mem::take(&mut survey.registers));
            self.end_survey(id, Ok(QuorumReply::Registers(registers)));
        }
    }

    /// Runs on every tick.
    pub(in crate::engine) fn expire_surveys(&mut self, cx: &Context<'_>) {
        let expired = self.surveys.iter().filter(|(_, survey)| survey.due_us <= cx.now.mono_us);
        for id in expired.map(|(id, _)| *id).collect::<Vec<QuorumRequestId>>() {
            self.end_survey(id, Err(QuorumError::Unknown));
        }
    }

    fn end_survey(&mut self, id: QuorumRequestId, outcome: QuorumResult) {
        self.surveys.remove(&id);
        self.actions.push(Action::Emit(Event::Answered { id, outcome }));
    }
}

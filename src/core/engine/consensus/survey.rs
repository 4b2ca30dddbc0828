//! Reads all consensus registers from a majority of the voters, so that a checkpoint can save the locks and the decided
//! fields. Such a read is called a *survey*.
//!
//! A survey uses no ballot, so it disturbs no proposer. For each register it keeps the value with the highest ballot.
//! That value includes every decision made before the survey began. It may also include a request that is undecided.
//!
//! The voters mostly have the same values. So a voter sends the digest of its own page with each question, and gets
//! only the pages that differ.

use std::collections::BTreeSet;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::io::Event;
use crate::engine::paxos::message::LISTED_MAX;
use crate::engine::paxos::{
    AcceptedValue, Acceptor, ConsensusMessage, QuorumError, QuorumReply, QuorumRequestId, QuorumResult, Registers,
    Voter, Voters,
};

/// The maximum number of surveys that run at once.
const SURVEYS_MAX: usize = 4;
/// A survey fails if no voter answers for this long, in µs.
const SILENCE_US: u64 = 2_000_000;
/// The same while a voter's link is busy, because a page waits behind the other data. The voter may not answer at all.
const BUSY_SILENCE_US: u64 = 20_000_000;
/// An answer ends after the register that brings it to this size.
const PAGE_BYTES: usize = 128 << 10;

/// A running read of all registers from a majority of the voters, with the newest values received so far.
#[derive(Debug)]
pub(super) struct RegisterSurvey {
    voters: Voters,
    /// The voters that have sent all their registers.
    complete: BTreeSet<Voter>,
    registers: Registers,
    /// The time of the last answer, or of the start.
    answered_us: u64,
}

impl RegisterSurvey {
    fn is_overdue(&self, cx: &ConsensusContext<'_>) -> bool {
        let is_busy = |node: &NodeId| cx.peers.established(node).is_some_and(|link| link.is_busy(cx.now));
        let limit_us = if self.voters.nodes().iter().any(is_busy) { BUSY_SILENCE_US } else { SILENCE_US };
        cx.now.mono_us >= self.answered_us + limit_us
    }

    fn lacks(&self, name: &str, accepted: &AcceptedValue) -> bool {
        self.registers.get(name).is_none_or(|known| known.ballot < accepted.ballot)
    }
}

/// One page of a voter's registers with their accepted values. A voter answers a survey, which reads all registers,
/// with one page at a time.
struct RegisterPage<'a> {
    registers: Vec<(&'a str, &'a AcceptedValue)>,
    /// The next page begins after this name. `None` if no registers are left.
    next: Option<&'a str>,
}

impl<'a> RegisterPage<'a> {
    fn of(acceptor: &'a Acceptor, after: Option<&str>) -> Self {
        let after = after.map(Arc::<str>::from);
        let mut registers = Vec::new();
        let mut bytes = 0;
        for (name, count) in acceptor.registers_after(after.as_ref()).map(|name| &**name).zip(1..) {
            if let Some(accepted) = acceptor.get(name).and_then(|held| held.accepted.as_ref()) {
                bytes += accepted.value.len();
                registers.push((name, accepted));
            }
            if count == LISTED_MAX || bytes >= PAGE_BYTES {
                return Self { registers, next: Some(name) };
            }
        }
        Self { registers, next: None }
    }

    fn digest(&self) -> u128 {
        let mut hasher = Xxh3::new();
        for (name, AcceptedValue { ballot, value }) in &self.registers {
            for number in [name.len() as u64, value.len() as u64, ballot.round] {
                hasher.update(&number.to_le_bytes());
            }
            for bytes in [name.as_bytes(), &value[..], &ballot.by.to_bytes()[..]] {
                hasher.update(bytes);
            }
        }
        hasher.digest128()
    }
}

impl Consensus {
    /// An upper bound of the tokens and field versions that this node knows of. Each token or version used at least one
    /// ballot round.
    pub(in crate::engine) fn token_max(&self) -> u64 {
        self.acceptor.version().max(self.round).max(self.sweep.round)
    }

    pub(in crate::engine) fn begin_survey(&mut self, cx: &ConsensusContext<'_>) -> QuorumRequestId {
        let id = self.next_request_id();
        self.last_request_id = id.0;
        match self.electorate().check_quorum(cx.peers).and_then(|()| self.voters.clone().ok_or(QuorumError::NoVoters)) {
            Err(error) => self.end_survey(id, Err(error)),
            Ok(_) if self.surveys.len() >= SURVEYS_MAX => self.end_survey(id, Err(QuorumError::Busy)),
            Ok(voters) => {
                let nodes = Vec::from_iter(voters.nodes());
                let (complete, registers) = (BTreeSet::new(), Registers::new());
                self.surveys.insert(id, RegisterSurvey { voters, complete, registers, answered_us: cx.now.mono_us });
                self.request_page(id, &nodes, None, cx);
            }
        }
        id
    }

    /// Asks these voters for their page of the registers that follow the name `after`.
    fn request_page(&mut self, id: QuorumRequestId, nodes: &[NodeId], after: Option<&str>, cx: &ConsensusContext<'_>) {
        let own = self.own_voter();
        let Some(survey) = self.surveys.get_mut(&id) else { return };
        let version = survey.voters.version;
        let mut digest = None;
        if survey.voters.contains(&own) && self.acceptor.version() == version {
            // The survey must have this page before any answer may leave it out.
            let page = RegisterPage::of(&self.acceptor, after);
            for (name, accepted) in &page.registers {
                self.round = self.round.max(accepted.ballot.round);
                if survey.lacks(name, accepted) {
                    survey.registers.insert((*name).to_owned(), (*accepted).clone());
                }
            }
            digest = Some(page.digest());
        }
        for node in nodes {
            let survey = id.0;
            let after = after.map(str::to_owned);
            let question = match digest {
                Some(digest) => ConsensusMessage::SurveyUnlessSame { survey, version, after, digest },
                None => ConsensusMessage::Survey { survey, version, after },
            };
            self.send(*node, question, cx);
        }
    }

    /// Answers with the registers that follow the name `after`, unless they have the digest `known`.
    pub(super) fn on_survey(
        &mut self,
        peer: NodeId,
        survey: u64,
        version: u64,
        after: Option<&str>,
        known: Option<u128>,
        cx: &ConsensusContext<'_>,
    ) {
        if self.acceptor.version() != version || !self.is_voter(&self.id.node) {
            return;
        }
        let page = RegisterPage::of(&self.acceptor, after);
        let unknown = if known.is_some_and(|known| known == page.digest()) { &[][..] } else { &page.registers[..] };
        let registers = unknown.iter().map(|(name, accepted)| ((*name).to_owned(), (*accepted).clone())).collect();
        let next = page.next.map(str::to_owned);
        let answer = ConsensusMessage::Surveyed { survey, store: self.store(), registers, next };
        if peer == self.id.node && after.is_some() {
            // An immediate answer would bring the next question at once, and one step would read all registers.
            self.actions.push(Action::Persist);
            return self.answer_when_durable(peer, answer);
        }
        self.send(peer, answer, cx);
    }

    pub(super) fn on_surveyed(
        &mut self,
        voter: Voter,
        id: QuorumRequestId,
        registers: Vec<(String, AcceptedValue)>,
        next: Option<String>,
        cx: &ConsensusContext<'_>,
    ) {
        let most = cx.config.limits.registers_max * cx.config.limits.voters;
        let is_wanted = |survey: &&mut RegisterSurvey| survey.voters.contains(&voter) && survey.registers.len() <= most;
        let Some(survey) = self.surveys.get_mut(&id).filter(is_wanted) else { return };
        survey.answered_us = cx.now.mono_us;
        for (name, accepted) in registers {
            self.round = self.round.max(accepted.ballot.round);
            if survey.lacks(&name, &accepted) {
                survey.registers.insert(name, accepted);
            }
        }
        if next.is_some() {
            return self.request_page(id, &[voter.node], next.as_deref(), cx);
        }
        survey.complete.insert(voter);
        if survey.voters.is_quorum(|voter| survey.complete.contains(voter)) {
            let registers = Arc::new(std::mem::take(&mut survey.registers));
            self.end_survey(id, Ok(QuorumReply::Registers(registers)));
        }
    }

    /// Runs on every tick.
    pub(in crate::engine) fn expire_surveys(&mut self, cx: &ConsensusContext<'_>) {
        let expired = self.surveys.iter().filter(|(_, survey)| survey.is_overdue(cx));
        for id in expired.map(|(id, _)| *id).collect::<Vec<QuorumRequestId>>() {
            self.end_survey(id, Err(QuorumError::Unknown));
        }
    }

    fn end_survey(&mut self, id: QuorumRequestId, outcome: QuorumResult) {
        self.surveys.remove(&id);
        self.actions.push(Action::Emit(Event::Answered { id, outcome: Box::new(outcome) }));
    }
}

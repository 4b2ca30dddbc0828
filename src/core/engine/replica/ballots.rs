//! Connects the replica to the consensus (Paxos), which decides locks and quorum fields. The replica passes requests,
//! messages and timeouts to the consensus, and carries out the [`Action`]s that it returns.

use super::lend;
use crate::clock::NodeId;
use crate::document::Address;
use crate::engine::conflicts::escalation;
use crate::engine::conflicts::vote::nominee;
use crate::engine::consensus::publish::unpublished;
use crate::engine::consensus::{self, Action, Consensus};
use crate::engine::members::{fence, member};
use crate::engine::message::Message;
use crate::engine::paxos::lock::LockChange;
use crate::engine::paxos::request::GUARD;
use crate::engine::paxos::{
    BallotMessage, Fields, FieldsChange, QuorumReply, QuorumRequest, QuorumRequestId, Voter, Voters,
};
use crate::engine::write::build_on_existence;
use crate::engine::{Awaited, Event, Mutant, Now, Replica};

impl Replica {
    /// This node's part in consensus, as a voter and as a proposer.
    pub fn ballots(&self) -> &Consensus {
        &self.consensus
    }

    /// Asks a quorum to change a lock, or the decided fields of the document with that name. [`Event::Answered`] brings
    /// the result.
    pub fn ask_about(&mut self, name: &str, request: QuorumRequest, now: Now) -> QuorumRequestId {
        let id = self.drive(now, |consensus, cx| consensus.ask_about(name, request, cx));
        self.settle(now);
        id
    }

    /// Proposes a change of a lock. The result arrives as an event with the returned id.
    pub fn ask_lock(&mut self, name: &str, change: LockChange, now: Now) -> QuorumRequestId {
        self.ask_about(name, QuorumRequest::Lock(change), now)
    }

    /// Proposes a change of quorum fields. The result arrives as an event with the returned id.
    pub fn ask_fields(&mut self, name: &str, change: FieldsChange, now: Now) -> QuorumRequestId {
        self.ask_about(name, QuorumRequest::Fields(change), now)
    }

    /// Reads all registers from a majority of the voters. [`Event::Answered`] brings the result.
    pub fn read_registers(&mut self, now: Now) -> QuorumRequestId {
        let id = self.drive(now, Consensus::begin_survey);
        self.settle(now);
        id
    }

    /// Makes this node the only voter. An operator calls this when a majority of the voters is lost for good. If the
    /// other voters are still running, both sides can make different decisions.
    pub fn recover_voters(&mut self, now: Now) -> Voters {
        let voters = self.drive(now, Consensus::recover_voters);
        self.audit.record_recovery(&voters, &mut lend!(audit, self, now));
        self.settle(now);
        voters
    }

    /// Calls the consensus, and carries out its actions.
    pub(in crate::engine) fn drive<T>(
        &mut self,
        now: Now,
        handle: impl FnOnce(&mut Consensus, &consensus::Context<'_>) -> T,
    ) -> T {
        let done = handle(&mut self.consensus, &lend!(consensus, self, now));
        self.consensus.take_actions().into_iter().for_each(|action| self.carry_out(action, now));
        done
    }

    fn carry_out(&mut self, action: Action, now: Now) {
        match action {
            Action::Send { to, message } => {
                let Some(link) = self.peers.link_mut(&to) else { return };
                if matches!(message, BallotMessage::Question { .. }) {
                    link.probing.expect_answer();
                }
                let messages =
                    self.consensus.freed_for(link).map(Message::Freed).into_iter().chain([Message::Ballot(message)]);
                messages.for_each(|message| link.send(to, &message, self.state.replica_table(), &mut self.out));
            }
            Action::Vote { peer, message } => self.on_vote(peer, message, now),
            Action::Emit(event) => self.out.emit(event),
            Action::Persist => self.out.commit.touch(),
            Action::PersistBy { at_us } => self.out.commit.touch_by(at_us),
            Action::Answered { register, id, outcome } => {
                if let (Some(name), Ok(QuorumReply::Fields(verdict))) = (register.strip_prefix(GUARD), &outcome) {
                    self.publish(name, &verdict.guard.fields, now);
                }
                let recovery = self.consensus.last_recovery();
                if !self.inheritance.on_answer(id, &outcome, recovery) && !self.votes.on_answer(id, &outcome) {
                    self.out.emit(Event::Answered { id, outcome });
                }
            }
            Action::Resigned(incident) => {
                self.out.raise(incident, now);
                self.out.commit.touch();
                // From now on, this node's reports belong to the new store. Peers may only know the id of the old
                // store, so send them a new hello.
                self.greet_all(now);
            }
        }
    }

    pub(super) fn tick_ballots(&mut self, now: Now) {
        self.drive(now, Consensus::handle_timeout);
        self.drive(now, Consensus::sweep_if_due);
        self.drive(now, Consensus::expire_surveys);
        for name in self.consensus.publish_checks_due(now) {
            self.drive(now, |consensus, cx| consensus.check_published(&name, cx));
        }
        for (conflict, leader) in self.votes.on_tick(&self.conflicts, now) {
            self.nominate(leader, conflict, now);
        }
        while let Some(conflict) = self.votes.begin_next(&self.conflicts, lend!(membership, self), now) {
            for node in self.consensus.voters().map(Voters::nodes).unwrap_or_default() {
                let nominate = BallotMessage::Nominate { conflict: conflict.clone() };
                self.drive(now, |consensus, cx| consensus.say(node, nominate, cx));
            }
        }
        if let Some(claim) = self.inheritance.claim_if_due(lend!(membership, self), now) {
            let id = self.ask_fields(&member::name(self.own.id.node), claim, now);
            self.inheritance.on_asked(id);
        }
    }

    /// Writes the decided fields that are missing in the document.
    pub(super) fn publish(&mut self, name: &str, fields: &Fields, now: Now) {
        let Ok(address) = Address::parse(name) else { return };
        let cx = &mut lend!(data, self, now);
        // Enforce a fence even before it is in the document. The document may never get it, because all nodes that
        // could write it may be fenced.
        if address.collection() == fence::COLLECTION
            && let Some((replica, fence)) = fence::of_decided(name, fields)
        {
            self.parked.on_fence(replica, fence, cx);
        }
        let mut planned = Vec::from_iter(unpublished(name, fields, cx.state).into_iter().map(|op| (&address, op)));
        let (Some((_, first)), Some(document)) = (planned.first_mut(), cx.state.document(name)) else { return };
        if !cx.config.planted(Mutant::CreationNotAwaited) {
            build_on_existence(document, cx.own.slot, &cx.membership.overview().stable, &mut first.supersedes);
        }
        // This fails if this node is fenced. A voter then writes the fields later.
        let _ = self.writes.commit(&planned, Awaited::Here, cx);
    }

    fn on_vote(&mut self, peer: NodeId, message: BallotMessage, now: Now) {
        match message {
            BallotMessage::Nominate { conflict } if self.consensus.is_voter(&self.own.id.node) => {
                match self.conflicts.get(&conflict) {
                    Some(_) => self.nominate(peer, conflict, now),
                    None => self.votes.postpone(conflict, peer, now),
                }
            }
            BallotMessage::Nominated { conflict, store, value } => {
                let nomination = (Voter { node: peer, store }, value);
                let id = self.consensus.next_ask();
                let Some(voters) = self.consensus.voters() else { return };
                let Some(change) = self.votes.on_nominated(&conflict, nomination, voters, id) else { return };
                let note = format!("{}/{conflict}", escalation::COLLECTION);
                self.drive(now, |consensus, cx| consensus.ask_about(&note, QuorumRequest::Fields(change), cx));
            }
            _ => {}
        }
    }

    fn nominate(&mut self, leader: NodeId, conflict: String, now: Now) {
        let store = self.consensus.store();
        let value = nominee(&conflict, self.documents());
        let nominated = BallotMessage::Nominated { conflict, store, value };
        self.drive(now, |consensus, cx| consensus.say(leader, nominated, cx));
    }
}

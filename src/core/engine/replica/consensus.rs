//! Connects the replica to the consensus (Paxos), which decides locks and quorum fields. The replica passes requests,
//! messages and timeouts to the consensus, and carries out the [`Action`]s that it returns.

use std::sync::Arc;

use super::lend;
use crate::clock::{Clock, NodeId};
use crate::document::Address;
use crate::engine::conflicts::escalation;
use crate::engine::conflicts::vote::nominee;
use crate::engine::consensus::publish::{lacks_only_decision_of, plan_unpublished};
use crate::engine::consensus::{self, Action, Consensus, Rival};
use crate::engine::members::fence;
use crate::engine::message::{HeartbeatKind, Message};
use crate::engine::paxos::lock::LockChange;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{
    ConfirmedWrites, ConsensusMessage, DecidedFields, FieldsChange, QuorumReply, QuorumRequest, QuorumRequestId, Voter,
    Voters,
};
use crate::engine::session::warnings::WarningStep;
use crate::engine::write::depend_on_creation;
use crate::engine::{AwaitedDurability, Event, Now, Replica};

impl Replica {
    /// This node's part in consensus, as a voter and as a proposer.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Asks a quorum to change a lock, or the decided fields of the document with that name. [`Event::Answered`] brings
    /// the result.
    pub fn propose(&mut self, name: &str, request: QuorumRequest, now: Now) -> QuorumRequestId {
        self.propose_as(None, name, request, now)
    }

    /// Like [`Replica::propose`]. The history will name `author` for the fields that the request changes.
    pub fn propose_as(
        &mut self,
        author: Option<Arc<str>>,
        name: &str,
        request: QuorumRequest,
        now: Now,
    ) -> QuorumRequestId {
        // The voters wait for the writes, and the next commit sends them.
        if matches!(request, QuorumRequest::Confirm(_)) && !self.group.is_empty() {
            self.out.commit.request();
        }
        let authored = match &request {
            QuorumRequest::Fields(change) => author.map(|author| (change.request, author)),
            _ => None,
        };
        let id = self.consensus.propose(name, request, &lend!(consensus, self, now));
        // The answer can be among the first actions.
        self.decision_authors.extend(authored.map(|authored| (id, authored)));
        self.carry_out_actions(now);
        self.finish_step(now);
        id
    }

    /// Gets the voters' promises for these documents, all with one sync, so that the next decision on each takes one
    /// round trip. There is no result, because a decision works without its promise too.
    pub fn prepare_ahead(&mut self, names: &[String], now: Now) {
        self.with_consensus(now, |consensus, cx| consensus.prepare_ahead(names, cx));
        self.finish_step(now);
    }

    /// The other node that has proposed last for this document, if this node knows of one.
    pub fn rival_for(&self, name: &str) -> Option<Rival> {
        let node = self.consensus.last_proposer(name).filter(|node| *node != self.id().node)?;
        let round_trip_ms = self.peers.established(&node).map_or(0, |link| link.probing.expected_round_trip_ms());
        Some(Rival { node, round_trip_ms, has_won: self.consensus.has_unpublished_grant(name, &self.state) })
    }

    /// The keys of the replicas whose confirmed writes `clock` does not cover.
    pub fn missing_confirmed(&self, confirmed: &ConfirmedWrites, clock: &Clock, now: Now) -> Vec<u64> {
        let cx = lend!(consensus, self, now);
        self.consensus.missing_writes(confirmed, clock, &cx).collect()
    }

    /// Proposes a change of quorum fields. The result arrives as an event with the returned id.
    pub fn propose_fields_change(&mut self, name: &str, change: FieldsChange, now: Now) -> QuorumRequestId {
        self.propose(name, QuorumRequest::Fields(change), now)
    }

    /// Reads all registers from a majority of the voters. [`Event::Answered`] brings the result.
    pub fn read_registers(&mut self, now: Now) -> QuorumRequestId {
        let id = self.with_consensus(now, Consensus::begin_survey);
        self.finish_step(now);
        id
    }

    /// Makes this node the only voter. An operator calls this when a majority of the voters is lost for good. If the
    /// other voters are still running, both sides can make different decisions.
    pub fn recover_voters(&mut self, now: Now) -> Voters {
        let voters = self.with_consensus(now, Consensus::recover_voters);
        self.audit.record_recovery(&voters, &mut lend!(audit, self, now));
        self.finish_step(now);
        voters
    }

    /// Prepares an orderly stop of this process. The first call tells the peers, and lets a voter hand over its vote.
    /// Returns true once the voters no longer need this node. Repeat the call until then, but only for a limited time.
    pub fn prepare_stop(&mut self, now: Now) -> bool {
        if self.membership.stopping_since_ms.is_none() {
            self.membership.stopping_since_ms = Some(now.mono_ms());
            self.send_heartbeats(&Vec::from_iter(self.peers.established_ids()), HeartbeatKind::Probe, now);
            self.finish_step(now);
        }
        !consensus::stop::is_needed(&self.consensus, &lend!(consensus, self, now))
    }

    /// Calls the consensus, and carries out its actions.
    pub(in crate::engine) fn with_consensus<T>(
        &mut self,
        now: Now,
        handle: impl FnOnce(&mut Consensus, &consensus::ConsensusContext<'_>) -> T,
    ) -> T {
        let done = handle(&mut self.consensus, &lend!(consensus, self, now));
        self.carry_out_actions(now);
        done
    }

    fn carry_out_actions(&mut self, now: Now) {
        for action in self.consensus.take_actions() {
            self.carry_out(action, now);
        }
    }

    fn carry_out(&mut self, action: Action, now: Now) {
        match action {
            Action::Send { to, message } => {
                let Some(link) = self.peers.link_mut(&to) else { return };
                if matches!(
                    message,
                    ConsensusMessage::Question { .. }
                        | ConsensusMessage::Forward { .. }
                        | ConsensusMessage::Peek { .. }
                ) {
                    link.probing.expect_answer();
                }
                if let Some(freed) = self.consensus.take_freed_update(link) {
                    link.send(to, &Message::Freed(freed), self.state.replica_table(), &mut self.out);
                }
                link.send(to, &Message::Ballot(message), self.state.replica_table(), &mut self.out);
            }
            Action::Vote { peer, message } => self.on_vote(peer, message, now),
            Action::Emit(event) => self.out.emit(event),
            Action::Persist => self.out.commit.request(),
            Action::PersistBy { at_us } => self.out.commit.request_by(at_us),
            Action::Answered { register, id, outcome } => {
                let authored = self.decision_authors.remove(&id);
                if let (Some(name), Ok(QuorumReply::Fields(verdict))) =
                    (register.strip_prefix(DOCUMENT_REGISTER_PREFIX), &*outcome)
                {
                    let fields = &verdict.register.fields;
                    let authored =
                        authored.filter(|(request, _)| lacks_only_decision_of(*request, name, fields, &self.state));
                    self.publish_decided(name, fields, authored.as_ref().map(|(_, author)| &**author), now);
                }
                if !self.votes.on_answer(id, &outcome) {
                    self.out.emit(Event::Answered { id, outcome });
                }
            }
            Action::Resigned(incident) => {
                self.out.raise(incident, now);
                self.out.commit.request();
                // From now on, this node's reports belong to the new store. Peers may only know the id of the old
                // store, so send them a new hello.
                self.greet_all(now);
            }
        }
    }

    pub(super) fn tick_consensus(&mut self, now: Now) {
        self.with_consensus(now, Consensus::handle_timeout);
        self.with_consensus(now, Consensus::sweep_if_due);
        self.with_consensus(now, Consensus::expire_surveys);
        for name in self.consensus.publish_checks_due(now) {
            self.with_consensus(now, |consensus, cx| consensus.check_published(&name, cx));
        }
        for (name, seen) in self.consensus.warnings_due(now) {
            match self.sessions().warning_step(&seen) {
                WarningStep::Probe(peers) => self.send_heartbeats(&peers, HeartbeatKind::Probe, now),
                WarningStep::Read(handover) => {
                    let request = QuorumRequest::Handover(LockChange::Read, *handover);
                    self.with_consensus(now, |consensus, cx| consensus.propose(&name, request, cx));
                }
                WarningStep::Wait => {}
            }
        }
        for (conflict, leader) in self.votes.on_tick(&self.conflicts, now) {
            self.nominate(leader, conflict, now);
        }
        while let Some(conflict) = self.votes.begin_next(&self.conflicts, lend!(membership, self), now) {
            for node in self.consensus.voters().map(Voters::nodes).unwrap_or_default() {
                let nominate = ConsensusMessage::Nominate { conflict: conflict.clone() };
                self.with_consensus(now, |consensus, cx| consensus.send(node, nominate, cx));
            }
        }
    }

    /// Writes the decided fields that are missing in the document.
    pub(super) fn publish_decided(&mut self, name: &str, fields: &DecidedFields, author: Option<&str>, now: Now) {
        let Ok(address) = Address::parse(name) else { return };
        let cx = &mut lend!(data, self, now);
        // Enforce a fence even before it is in the document. The document may never get it, because all nodes that
        // could write it may be fenced.
        if address.collection() == fence::COLLECTION
            && let Some((replica, fence)) = fence::of_decided(name, fields)
        {
            self.parked.on_fence(replica, fence, &mut self.sync, cx);
        }
        let mut planned = Vec::from_iter(plan_unpublished(name, fields, cx.state).into_iter().map(|op| (&address, op)));
        let (Some((_, first)), Some(document)) = (planned.first_mut(), cx.state.document(name)) else { return };
        depend_on_creation(document, cx.own.slot, &cx.membership.overview().stable, &mut first.supersedes);
        // The voters have the decision on their disks, and a busy worker asks for the next one in a moment.
        let awaited =
            if address.collection() == "tasks" { AwaitedDurability::NextCommit } else { AwaitedDurability::Here };
        // This fails if this node is fenced. A voter then writes the fields later.
        let _ = self.writes.commit_as(author, &planned, awaited, cx);
    }

    fn on_vote(&mut self, peer: NodeId, message: ConsensusMessage, now: Now) {
        match message {
            ConsensusMessage::Nominate { conflict } if self.consensus.is_voter(&self.own.id.node) => {
                match self.conflicts.contains(&conflict) {
                    true => self.nominate(peer, conflict, now),
                    false => self.votes.postpone(conflict, peer, now),
                }
            }
            ConsensusMessage::Nominated { conflict, store, value } => {
                let nomination = (Voter { node: peer, store }, value);
                let id = self.consensus.next_request_id();
                let Some(voters) = self.consensus.voters() else { return };
                let Some(change) = self.votes.on_nominated(&conflict, nomination, voters, id) else { return };
                let note = format!("{}/{conflict}", escalation::COLLECTION);
                self.with_consensus(now, |consensus, cx| consensus.propose(&note, QuorumRequest::Fields(change), cx));
            }
            _ => {}
        }
    }

    fn nominate(&mut self, leader: NodeId, conflict: String, now: Now) {
        let store = self.consensus.store();
        let value = nominee(&conflict, self.documents());
        let nominated = ConsensusMessage::Nominated { conflict, store, value };
        self.with_consensus(now, |consensus, cx| consensus.send(leader, nominated, cx));
    }
}

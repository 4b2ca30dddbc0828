//! How the replica drives the consensus: it passes in events, and carries out the [`Action`]s.

use super::lock::LockChange;
use super::request::GUARD;
use super::state::Action;
use super::{
    BallotMessage, Consensus, Context, FieldsChange, LeaseState, QuorumError, QuorumReply, QuorumRequest,
    QuorumRequestId, Voters,
};
use crate::clock::NodeId;
use crate::engine::io::{Event, Now};
use crate::engine::message::Message;
use crate::engine::replica::Replica;

impl Replica {
    /// This node's part in consensus, as a voter and as a proposer.
    pub fn ballots(&self) -> &Consensus {
        &self.consensus
    }

    /// True if this node reaches enough voters for a decision.
    pub fn has_quorum(&self) -> bool {
        self.check_quorum().is_ok()
    }

    /// Returns an error with the reason if this node cannot get a decision now.
    pub fn check_quorum(&self) -> Result<(), QuorumError> {
        self.consensus.check_quorum(&self.peers)
    }

    /// The number of voters that this node can ask now, and the number of all voters.
    pub fn voters_reached(&self) -> (usize, usize) {
        self.consensus.voters_reached(&self.peers)
    }

    /// The lease state of a held lock, from local knowledge. Only voters receive renewals.
    pub fn lease(&self, name: &str, now: Now) -> LeaseState {
        match self.has_quorum() && self.consensus.is_voter(&self.id.node) {
            true => self.consensus.watch.lease(name, now.mono_us),
            false => LeaseState::Unknown,
        }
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
        self.record_recovery(&voters, now);
        self.settle(now);
        voters
    }

    /// Calls the consensus, and carries out its actions.
    pub(in crate::engine) fn drive<T>(
        &mut self,
        now: Now,
        handle: impl FnOnce(&mut Consensus, &Context<'_>) -> T,
    ) -> T {
        let cx = Context {
            now,
            config: &self.config,
            peers: &self.peers,
            members: &self.members,
            state: &self.state,
            overview: &self.overviews.own,
            standing: self.standing,
        };
        let done = handle(&mut self.consensus, &cx);
        for action in std::mem::take(&mut self.consensus.actions) {
            self.carry_out(action, now);
        }
        done
    }

    fn carry_out(&mut self, action: Action, now: Now) {
        match action {
            Action::Send { to, message } => self.send_ballot(to, message),
            Action::Vote { peer, message } => self.on_vote(peer, message, now),
            Action::Emit(event) => self.emit(event),
            Action::Persist => self.persistence.touch(),
            Action::Answered { register, id, outcome } => {
                if let (Some(name), Ok(QuorumReply::Fields(verdict))) = (register.strip_prefix(GUARD), &outcome) {
                    self.publish(name, &verdict.guard.fields, now);
                }
                if !self.on_estate_claimed(id, &outcome) && !self.on_voted(id, &outcome) {
                    self.emit(Event::Answered { id, outcome });
                }
            }
            Action::Resigned(incident) => {
                self.raise(incident, now);
                self.persistence.touch();
                // From now on, this node's reports belong to the new store. Peers may only know the id of the old
                // store, so send them a new hello.
                self.linked().into_iter().for_each(|peer| self.greet(peer));
            }
        }
    }

    /// The peer must know the [freed clock](super::freed) before it gets the message.
    fn send_ballot(&mut self, to: NodeId, message: BallotMessage) {
        let revision = self.consensus.freed_revision;
        let link = self.peers.get_mut(&to).and_then(|peer| peer.link.as_mut());
        if link
            .is_some_and(|link| link.established && std::mem::replace(&mut link.freed_revision, revision) != revision)
        {
            self.send(to, &Message::Freed(self.consensus.freed.clone()));
        }
        self.send(to, &Message::Ballot(message));
    }

    /// Runs on every tick.
    pub(in crate::engine) fn tick_ballots(&mut self, now: Now) {
        self.drive(now, Consensus::handle_timeout);
        self.drive(now, Consensus::sweep_if_due);
        self.drive(now, Consensus::expire_surveys);
        self.publish_if_due(now);
        self.tick_votes(now);
    }
}

//! The consensus at one node: its state, and its interface to the replica.
//!
//! The replica calls a `handle_…` method, or [`Consensus::propose_to_register`], with a [`ConsensusContext`]. It then
//! takes the [`Action`]s and carries them out in order (`Replica::with_consensus`). Nothing here does I/O or waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::confirming::HeldBackQuestions;
use super::forwarding::ForwardedRequests;
use super::peeking::Peek;
use super::promises::PromiseCache;
use super::requests::RunningRequest;
use super::storage::ConsensusStorage;
use super::survey::RegisterSurvey;
use super::sweep::RegisterSweep;
use super::transfer::RegisterTransfer;
use super::warnings::WarningWatch;
use crate::clock::{Clock, Incarnation, NodeId, ReplicaId};
use crate::engine::Config;
use crate::engine::hooks::Mutant;
use crate::engine::incident::Incident;
use crate::engine::io::{Event, Now};
use crate::engine::members::Electorate;
use crate::engine::members::fence::Fences;
use crate::engine::members::member::Members;
use crate::engine::members::peer::Peers;
use crate::engine::message::{MemberAttributes, Overview};
use crate::engine::paxos::lock::LeaseTimers;
use crate::engine::paxos::{
    Acceptor, ConsensusMessage, DeferredAnswer, DurabilityEvidence, FreedClock, QuorumRequestId, QuorumResult, StoreId,
    Voter, Voters,
};
use crate::engine::state::State;
use crate::engine::timing::DurationHistogram;

/// What the replica lends to the consensus for one call, all of it read-only: the time, the configuration, the
/// documents, and the other nodes as the replica sees them now.
pub(in crate::engine) struct ConsensusContext<'a> {
    pub now: Now,
    pub config: &'a Config,
    pub peers: &'a Peers,
    pub members: &'a Members,
    pub state: &'a State,
    /// The ops on this node's disk.
    pub durable: &'a Clock,
    pub fences: &'a Fences,
    pub overview: &'a Overview,
    /// The attributes of this node.
    pub attributes: MemberAttributes,
    /// The time at which this process began an orderly stop, in ms.
    pub stopping_since_ms: Option<u64>,
    /// True if this node refuses writes, for example because its disk is full.
    pub cannot_write: bool,
}

impl ConsensusContext<'_> {
    pub(super) fn planted(&self, mutant: Mutant) -> bool {
        self.config.hooks.planted(mutant)
    }
}

/// A side effect that the consensus code asks the replica to carry out, such as sending a message or writing to the
/// disk. The consensus code does no I/O itself.
#[derive(Debug)]
pub(in crate::engine) enum Action {
    /// Send this on an established link.
    Send {
        to: NodeId,
        message: ConsensusMessage,
    },
    /// Handle a message about a vote. The answer depends on documents and policies.
    Vote {
        peer: NodeId,
        message: ConsensusMessage,
    },
    Emit(Event),
    /// Write the changed rows to the disk soon. Answers may wait for them.
    Persist,
    /// Like `Persist`, but the write may wait for others until this time.
    PersistBy {
        at_us: u64,
    },
    /// A request ended.
    Answered {
        register: Arc<str>,
        id: QuorumRequestId,
        outcome: Box<QuorumResult>,
    },
    /// This node resigned as a voter. The incident gives the reason. Tell the peers the new store id.
    Resigned(Incident),
}

/// Counts how this node's requests to the voters, and their attempts, have ended since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsensusStatistics {
    /// The requests that a majority answered.
    pub decided: u64,
    /// The requests that reached no majority.
    pub no_quorum: u64,
    /// The requests that may or may not have taken effect.
    pub unknown: u64,
    /// The requests that failed because of a limit, or of missing or unreadable data.
    pub refused: u64,
    /// The attempts that failed and were scheduled again, because they lost to another proposer, timed out, or used
    /// outdated voters or documents.
    pub lost: u64,
}

/// This node's part in consensus, as a voter and as a proposer.
#[derive(Debug)]
pub struct Consensus {
    pub(super) id: ReplicaId,
    pub(super) storage: ConsensusStorage,
    pub(super) acceptor: Acceptor,
    pub(super) voters: Option<Voters>,
    /// The highest round that this node used or saw in a promise.
    pub(super) round: u64,
    pub(super) last_request_id: u64,
    pub(super) running: BTreeMap<Arc<str>, RunningRequest>,
    pub(super) forwarded: ForwardedRequests,
    pub(super) peeks: BTreeMap<QuorumRequestId, Peek>,
    pub(super) promises: PromiseCache,
    pub(super) lease_timers: LeaseTimers,
    pub(super) warnings: WarningWatch,
    pub(super) transfer: RegisterTransfer,
    /// The voters that are down. Each has the time when this node noticed the failure, in ms of the monotonic clock.
    pub(super) down_voters: BTreeMap<NodeId, u64>,
    /// The last time at which this node checked `down_voters` and was up to date, in ms.
    pub(super) down_checked_ms: u64,
    pub(super) sweep: RegisterSweep,
    pub(super) freed: FreedClock,
    /// Rises with each change of `freed`. It is 0 until the clock has a row on the disk.
    pub(super) freed_revision: u64,
    pub(super) surveys: BTreeMap<QuorumRequestId, RegisterSurvey>,
    /// The latest version of the voters that is on the disk. A former voter updates it only after it has removed its
    /// old registers.
    pub(super) version_on_disk: u64,
    /// The version of the voters in this node's heartbeats.
    pub(super) version_reported: u64,
    /// The documents in which this voter must check that its accepted values were published. Each has the time of its
    /// check, in µs.
    pub(super) publish_checks: BTreeMap<String, u64>,
    /// The last report of each voter. This node sends the report back, so that the voter can detect a rollback of its
    /// disk.
    pub(super) evidence: BTreeMap<NodeId, DurabilityEvidence>,
    /// The number of ops of each earlier incarnation of this node, as found on the disk at startup.
    pub(super) past: BTreeMap<Incarnation, u64>,
    pub(super) statistics: ConsensusStatistics,
    pub(super) latency: DurationHistogram,
    /// The names of the held locks, according to the values that this voter accepted. Without this set, listing the
    /// locks would read every register.
    pub(super) held: BTreeSet<Arc<str>>,
    /// Answers to send once the disk has their rows.
    pub(super) waiting: Vec<DeferredAnswer>,
    pub(super) held_back: HeldBackQuestions,
    pub(super) actions: Vec<Action>,
}

impl Consensus {
    /// The current voters, once this node knows them.
    pub fn voters(&self) -> Option<&Voters> {
        self.voters.as_ref()
    }

    /// The version of the voters to report in a heartbeat. Usually this is the latest version on the disk. A node that
    /// reports this version can become a voter, and other nodes rely on the documents of a voter. So a non-voter
    /// reports the version only after it has the ops of the freed clock. `durable` covers the ops on its disk.
    pub(in crate::engine) fn version_to_report(&mut self, durable: &Clock) -> u64 {
        let may_report = |voters: &Voters| voters.contains(&self.own_voter()) || durable.covers_all(&self.freed.clock);
        if self.version_reported < self.version_on_disk && self.voters.as_ref().is_some_and(may_report) {
            self.version_reported = self.version_on_disk;
        }
        self.version_reported
    }

    /// Identifies the store that holds the promises of the node.
    pub fn store(&self) -> StoreId {
        self.storage.id
    }

    /// The promises and accepted values of this node.
    pub fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    /// The voters that are down. Each has the time when this node noticed the failure, in ms of the monotonic clock.
    pub fn down_voters(&self) -> &BTreeMap<NodeId, u64> {
        &self.down_voters
    }

    /// Times the leases that this node has seen.
    pub fn lease_timers(&self) -> &LeaseTimers {
        &self.lease_timers
    }

    /// Statistics since the process started.
    pub fn statistics(&self) -> ConsensusStatistics {
        self.statistics
    }

    /// The duration of each decision since the start, from the request to its result.
    pub fn latency(&self) -> &DurationHistogram {
        &self.latency
    }

    /// The sorted names of the held locks, according to the values that this voter accepted.
    pub fn locks_held(&self) -> &BTreeSet<Arc<str>> {
        &self.held
    }

    /// True if this voter has accepted a value for the lock or document `name`, and has not freed it.
    pub fn has_accepted(&self, name: &str) -> bool {
        self.acceptor.document_register(name).is_some()
    }

    /// True if the lock is held, according to the last value that this voter accepted.
    pub fn is_lock_held(&self, name: &str) -> bool {
        self.held.contains(name)
    }

    /// True if the voters include `node` with the local store id.
    pub fn is_voter(&self, node: &NodeId) -> bool {
        self.position(node).is_some()
    }

    /// The position of `node` among the voters. `None` if the voters do not include `node` with the local store id.
    pub fn position(&self, node: &NodeId) -> Option<usize> {
        self.electorate().position(node)
    }

    /// The voters, and this node's attributes among them.
    pub(in crate::engine) fn electorate(&self) -> Electorate<'_> {
        Electorate {
            node: &self.id.node,
            store: &self.storage.id,
            voters: self.voters.as_ref(),
            evidence: &self.evidence,
            durable_votes: self.storage.votes.durable,
            lease_timers: &self.lease_timers,
        }
    }

    /// This node's id and store id as a [`Voter`]. The node need not be in the set of voters.
    pub(super) fn own_voter(&self) -> Voter {
        Voter { node: self.id.node, store: self.store() }
    }

    /// The time when the consensus needs the next tick, in µs.
    pub(in crate::engine) fn due_us(&self) -> u64 {
        let peeks = self.peeks.values().map(|peek| peek.due_us);
        let running = self.running.values().map(|running| running.due_us).chain(peeks).min().unwrap_or(u64::MAX);
        running.min(self.forwarded.due_us()).min(self.sweep.due_us()).min(self.warnings.due_us())
    }

    /// The actions since the last call, in order.
    pub(in crate::engine) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Handles a message. `peer` is the sender that the connection authenticated.
    pub(in crate::engine) fn handle_message(
        &mut self,
        peer: NodeId,
        message: ConsensusMessage,
        cx: &ConsensusContext<'_>,
    ) {
        match message {
            ConsensusMessage::Voters(voters) if peer == self.id.node => {
                self.version_on_disk = self.version_on_disk.max(voters.version);
            }
            ConsensusMessage::Voters(voters) => self.on_voters(voters, cx),
            ConsensusMessage::Question { register, version, question } => {
                self.answer_or_hold_back(peer, register, version, question, cx);
            }
            ConsensusMessage::Answer { register, ballot, store, answer } => {
                self.on_answer(Voter { node: peer, store }, &register.into(), ballot, answer, cx);
            }
            ConsensusMessage::Forward { register, id, change } => {
                self.on_forward(peer, &register.into(), id, *change, cx);
            }
            ConsensusMessage::Forwarded { id, answer } => self.on_deputy_answer(peer, QuorumRequestId(id), *answer, cx),
            ConsensusMessage::Peek { register, id, version } => self.on_peek(peer, &register, id, version, cx),
            ConsensusMessage::Peeked { id, store, accepted } => {
                self.on_peeked(Voter { node: peer, store }, QuorumRequestId(id), accepted, cx);
            }
            ConsensusMessage::Full { register } => self.on_full(&register),
            ConsensusMessage::List { version, after } => self.on_list(peer, version, after),
            ConsensusMessage::Listed { version, store, after, registers } => {
                self.on_listed(Voter { node: peer, store }, version, after, registers, cx);
            }
            ConsensusMessage::Survey { survey, version, after } => {
                self.on_survey(peer, survey, version, after.as_deref(), None, cx);
            }
            ConsensusMessage::SurveyUnlessSame { survey, version, after, digest } => {
                self.on_survey(peer, survey, version, after.as_deref(), Some(digest), cx);
            }
            ConsensusMessage::Surveyed { survey, store, registers, next } => {
                self.on_surveyed(Voter { node: peer, store }, QuorumRequestId(survey), registers, next, cx);
            }
            ConsensusMessage::Passed { request } => self.actions.push(Action::Emit(Event::LockPassed(request))),
            ConsensusMessage::Idle { version, registers } => self.on_idle(peer, version, registers, cx),
            ConsensusMessage::Agreed { version, store, first, registers } => {
                self.on_agreed(Voter { node: peer, store }, version, &first, registers, cx);
            }
            ConsensusMessage::Free { version, registers } => self.on_free(peer, version, &registers, cx),
            ConsensusMessage::Nominate { .. } | ConsensusMessage::Nominated { .. } => {
                self.actions.push(Action::Vote { peer, message });
            }
        }
    }

    /// Sends a message, if there is an established link. A message to this node itself is handled at once.
    pub(in crate::engine) fn send(&mut self, to: NodeId, message: ConsensusMessage, cx: &ConsensusContext<'_>) {
        if to == self.id.node {
            self.handle_message(to, message, cx);
        } else if cx.peers.get(&to).is_some_and(|peer| peer.established().is_some()) {
            self.actions.push(Action::Send { to, message });
        }
    }

    /// Sends a message on every established link.
    pub(super) fn send_to_neighbours(&mut self, message: &ConsensusMessage, cx: &ConsensusContext<'_>) {
        let linked = cx.peers.iter().filter(|(_, peer)| peer.established().is_some());
        self.actions.extend(linked.map(|(node, _)| Action::Send { to: *node, message: message.clone() }));
    }
}

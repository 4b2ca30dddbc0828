//! Lets one voter, the *deputy*, propose the changes of a contended lock for all nodes. Proposers that compete for one
//! register overtake each other's ballots. The deputy instead keeps its promise, and decides all waiting changes in one
//! round trip.
//!
//! Nobody elects the deputy: it is the voter that has proposed last. Safety does not depend on it, because a node whose
//! deputy is silent proposes the change itself.
//!
//! > A forwarded change is never applied after a later attempt of its own node has been decided.
//!
//! Otherwise a slow deputy could grant a lock again that its client has long released. So a forwarded change names the
//! highest round in which it may be proposed, and its node goes on above that round. `tests/ballots` checks this rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::requests::{Origin, QueuedRequest, REQUEST_TIMEOUT_US, RUNNING_MAX};
use super::{Consensus, ConsensusContext};
use crate::clock::{NodeId, ReplicaId};
use crate::engine::members::gate::LEVEL_OF_0_6;
use crate::engine::paxos::lock::{LockChange, LockVerdict, RequestId};
use crate::engine::paxos::message::{DeputyAnswer, ForwardedChange};
use crate::engine::paxos::{
    Ballot, ConsensusMessage, DocumentRegister, Lock, QuorumReply, QuorumRequest, QuorumRequestId, Voters,
};

/// The time that a deputy has for its answer, on top of its round trips, in µs. A waiter must still be able to claim its
/// lock afterwards.
const ANSWER_US: u64 = 500_000;
/// One round trip to the deputy, and three from there to the voters: a change may have to wait for a decision and a
/// renewal before it gets its own.
const ANSWER_ROUND_TRIPS: u64 = 5;
/// A forwarded change is valid for this many rounds after the highest one that its node knows.
pub(super) const ROUNDS_VALID: u64 = 1 << 12;
/// A node proposes a change itself after this many deputies have declined it.
const FORWARDS_MAX: u32 = 3;

/// Names the request of another node that this node proposes as its deputy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Forwarder {
    asker: ReplicaId,
    /// The id of the request, which is unique only within that start of the node.
    id: u64,
    /// The highest round in which the change may be proposed.
    round_max: u64,
}

/// The history of a request with deputies, which decides whether it goes to one.
#[derive(Debug, Default)]
pub(super) struct Forwards {
    count: u32,
    /// True if the request has lost a ballot against a proposer that was active at the same time.
    pub has_competitor: bool,
    /// If a deputy has not answered: the highest round in which it may still propose the change.
    unanswered_until: Option<u64>,
}

impl Forwards {
    pub fn is_unanswered(&self) -> bool {
        self.unanswered_until.is_some()
    }
}

/// The requests of this node that wait for the answer of a deputy.
#[derive(Debug, Default)]
pub(super) struct ForwardedRequests(BTreeMap<QuorumRequestId, ForwardedRequest>);

/// A request of this node that a deputy is proposing.
#[derive(Debug)]
struct ForwardedRequest {
    register: Arc<str>,
    queued: QueuedRequest,
    deputy: NodeId,
    round_max: u64,
    due_us: u64,
    /// The withdrawal of this request for a lock. It must not overtake the request, which would then stay in the queue.
    withdrawal: Option<QueuedRequest>,
}

impl ForwardedRequests {
    pub fn due_us(&self) -> u64 {
        self.0.values().map(|forwarded| forwarded.due_us).min().unwrap_or(u64::MAX)
    }

    /// Keeps a withdrawal until the request that it withdraws is back. Returns all other requests.
    pub fn hold_if_withdrawal(&mut self, register: &str, queued: QueuedRequest) -> Option<QueuedRequest> {
        let Some(request) = queued.withdrawn_request() else { return Some(queued) };
        let is_withdrawn = |it: &&mut ForwardedRequest| {
            *it.register == *register && it.queued.acquiring_request() == Some(request) && it.withdrawal.is_none()
        };
        let Some(forwarded) = self.0.values_mut().rev().find(is_withdrawn) else { return Some(queued) };
        forwarded.withdrawal = Some(queued);
        None
    }
}

impl QueuedRequest {
    fn acquiring_request(&self) -> Option<RequestId> {
        let LockChange::Acquire { waiter, .. } = self.request.lock_change()? else { return None };
        Some(waiter.request)
    }

    fn withdrawn_request(&self) -> Option<RequestId> {
        let LockChange::Withdraw { request, .. } = self.request.lock_change()? else { return None };
        Some(*request)
    }

    /// False if this node may not propose the request with this ballot.
    pub(super) fn allows(&self, ballot: Ballot) -> bool {
        match self.origin {
            Origin::Peer(forwarder) => ballot.round <= forwarder.round_max,
            _ => self.forwards.unanswered_until.is_none_or(|round| ballot.round > round),
        }
    }

    /// True if other nodes are likely to change this lock at the same time.
    fn is_contended(&self, lock: Option<Lock>) -> bool {
        if self.forwards.has_competitor || self.origin != Origin::Local {
            return true;
        }
        let Some(Lock { held: Some(held), waiters, .. }) = lock else { return false };
        held.unclaimed || !waiters.is_empty() || self.acquiring_request().is_some()
    }
}

impl Consensus {
    /// Passes the running request of a register on, if another voter should propose it. Returns true if it did.
    pub(super) fn pass_to_deputy(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) -> bool {
        let Some(deputy) = self.running.get(register).and_then(|it| self.deputy_for(register, &it.current, cx)) else {
            return false;
        };
        let Some(running) = self.running.remove(register) else { return false };
        match running.current.origin {
            Origin::Peer(_) => self.decline(&running.current, self.latest_ballot(register), cx),
            _ => self.forward(register, running.current, deputy, cx),
        }
        let queue = running.queue.into_iter().filter_map(|queued| self.forwarded.hold_if_withdrawal(register, queued));
        let queue = queue.collect();
        self.run(register, queue, cx);
        true
    }

    fn deputy_for(&self, register: &str, queued: &QueuedRequest, cx: &ConsensusContext<'_>) -> Option<NodeId> {
        let may_forward = queued.is_shareable()
            && queued.forwards.count < FORWARDS_MAX
            && !queued.forwards.is_unanswered()
            && self.forwarded.0.len() < RUNNING_MAX
            && cx.members.is_gate_open(LEVEL_OF_0_6);
        let last = self.latest_ballot(register).filter(|_| may_forward)?.by.node;
        if last == self.id.node || !queued.is_contended(self.likely_lock(register)) {
            return None;
        }
        let electorate = self.electorate();
        let mut reached = self.voters.as_ref()?.all().into_iter().filter(|voter| electorate.reaches(cx.peers, voter));
        // Only the voters have links to all members. So if another member has proposed last, a voter takes over.
        let first = reached.clone().next().filter(|_| !electorate.is_local_voter());
        reached.find(|voter| voter.node == last).or(first).map(|voter| voter.node)
    }

    fn forward(&mut self, register: &Arc<str>, mut queued: QueuedRequest, deputy: NodeId, cx: &ConsensusContext<'_>) {
        let (change, handover) = match &queued.request {
            QuorumRequest::Lock(change) => (change.clone(), None),
            QuorumRequest::Handover(change, handover) => (change.clone(), Some(handover.clone())),
            _ => unreachable!("only the changes of a lock have a deputy"),
        };
        let round_max = self.latest_ballot(register).map_or(0, |ballot| ballot.round).max(self.round) + ROUNDS_VALID;
        let change = Box::new(ForwardedChange { change, handover, round_max, releasing: queued.releasing });
        self.send(deputy, ConsensusMessage::Forward { register: register.to_string(), id: queued.id.0, change }, cx);

        let due_us = cx.now.mono_us + self.answer_us(cx);
        queued.forwards.count += 1;
        let register = register.clone();
        let forwarded = ForwardedRequest { register, queued, deputy, round_max, due_us, withdrawal: None };
        self.forwarded.0.insert(forwarded.queued.id, forwarded);
    }

    /// How long this node waits for a deputy. It does not know how far the deputy is from the other voters, so it takes
    /// its own slowest link to a voter for that. A node that gives up too early competes with the deputy, and so makes
    /// it late for the other nodes too.
    fn answer_us(&self, cx: &ConsensusContext<'_>) -> u64 {
        let voters = self.voters.iter().flat_map(Voters::nodes);
        let round_trips_ms =
            voters.filter_map(|node| Some(cx.peers.established(&node)?.probing.expected_round_trip_ms()));
        (ANSWER_US + ANSWER_ROUND_TRIPS * 1_000 * round_trips_ms.max().unwrap_or(0)).min(REQUEST_TIMEOUT_US * 2 / 3)
    }

    /// Takes the change of another node, as its deputy.
    pub(super) fn on_forward(
        &mut self,
        node: NodeId,
        register: &Arc<str>,
        id: u64,
        ForwardedChange { change, handover, round_max, releasing }: ForwardedChange,
        cx: &ConsensusContext<'_>,
    ) {
        // The voters do not answer an evicted member, so it must not get a decision this way either.
        let Some(asker) = cx.peers.replica_of(&node).filter(|_| !cx.members.has_left(&node)) else { return };
        let request = match handover {
            Some(handover) => QuorumRequest::Handover(change, handover),
            None => QuorumRequest::Lock(change),
        };
        let queued = self.new_request(register, request, Origin::Peer(Forwarder { asker, id, round_max }), cx);
        self.enqueue(register, QueuedRequest { releasing, ..queued }, cx);
    }

    /// Tells a node how the change that it has forwarded was decided. Call this after the promise was kept.
    pub(super) fn report_verdict(
        &mut self,
        register: &str,
        forwarder: Forwarder,
        verdict: LockVerdict,
        cx: &ConsensusContext<'_>,
    ) {
        let Some((ballot, value)) = self.promises.last_decision(register) else { return };
        let Lock { handover, confirmed, .. } = verdict.lock().clone();
        self.answer_forwarder(forwarder, DeputyAnswer::Decided { verdict, handover, confirmed, ballot, value }, cx);
    }

    /// Gives a forwarded change back to its node. `next` is the latest ballot, if its proposer may take the change.
    pub(super) fn decline(&mut self, queued: &QueuedRequest, next: Option<Ballot>, cx: &ConsensusContext<'_>) {
        let Origin::Peer(forwarder) = queued.origin else { return };
        let answer = DeputyAnswer::Declined { next, accepting: queued.accepting, releasing: queued.releasing };
        self.answer_forwarder(forwarder, answer, cx);
    }

    fn answer_forwarder(&mut self, forwarder: Forwarder, answer: DeputyAnswer, cx: &ConsensusContext<'_>) {
        let Forwarder { asker, id, .. } = forwarder;
        if cx.peers.is_latest_start(&asker) {
            self.send(asker.node, ConsensusMessage::Forwarded { id, answer: Box::new(answer) }, cx);
        }
    }

    pub(super) fn on_deputy_answer(
        &mut self,
        deputy: NodeId,
        id: QuorumRequestId,
        answer: DeputyAnswer,
        cx: &ConsensusContext<'_>,
    ) {
        if self.forwarded.0.get(&id).is_none_or(|forwarded| forwarded.deputy != deputy) {
            return self.on_late_answer(id, &answer);
        }
        let Some(ForwardedRequest { register, mut queued, withdrawal, .. }) = self.forwarded.0.remove(&id) else {
            return;
        };
        match answer {
            DeputyAnswer::Decided { mut verdict, handover, confirmed, ballot, value } => {
                verdict.lock_mut().handover = handover;
                verdict.lock_mut().confirmed = confirmed;
                // The same decision may have gone on to change the lock for other requests.
                if let Ok(latest) = DocumentRegister::decode(value.as_deref()) {
                    self.watch_decided_lock(&register, &latest.lock, cx);
                }
                self.on_other_ballot(&register, ballot, value);
                self.succeed(&register, queued, QuorumReply::Lock(verdict), cx);
            }
            DeputyAnswer::Declined { next, accepting, releasing } => {
                queued.accepting |= accepting;
                queued.releasing |= releasing;
                match next {
                    Some(ballot) => self.on_other_ballot(&register, ballot, None),
                    None => queued.forwards.count = FORWARDS_MAX,
                }
                self.enqueue(&register, queued, cx);
            }
        }
        if let Some(withdrawal) = withdrawal {
            self.enqueue(&register, withdrawal, cx);
        }
    }

    /// This node is proposing the request itself by now. If it is a release, it will find the lock with its next holder.
    fn on_late_answer(&mut self, id: QuorumRequestId, answer: &DeputyAnswer) {
        let mut requests = self.running.values_mut().flat_map(|running| {
            [&mut running.current].into_iter().chain(&mut running.companions).chain(&mut running.queue)
        });
        if let Some(queued) = requests.find(|queued| queued.id == id && queued.is_release()) {
            queued.releasing |= matches!(
                answer,
                DeputyAnswer::Decided { verdict: LockVerdict::Current(_), .. }
                    | DeputyAnswer::Declined { releasing: true, .. }
            );
        }
    }

    /// Takes back the requests whose deputy is late or out of reach, and proposes them here.
    pub(super) fn recall_forwarded(&mut self, cx: &ConsensusContext<'_>) {
        let is_lost = |_: &QuorumRequestId, forwarded: &mut ForwardedRequest| {
            forwarded.due_us <= cx.now.mono_us || cx.peers.established(&forwarded.deputy).is_none()
        };
        for (_, forwarded) in Vec::from_iter(self.forwarded.0.extract_if(.., is_lost)) {
            let ForwardedRequest { register, mut queued, round_max, withdrawal, .. } = forwarded;
            self.round = self.round.max(round_max);
            queued.forwards.unanswered_until = Some(round_max);
            queued.accepting = true;
            self.enqueue(&register, queued, cx);
            if let Some(withdrawal) = withdrawal {
                self.enqueue(&register, withdrawal, cx);
            }
        }
    }
}

//! Asks all nodes whether they have some ops that a session waits for, before these ops count as [lost](super::loss).
//! The regular reports cannot tell: they leave out ops that are only in memory, and a quiet peer reports rarely.
//!
//! A node asks its peers. Only the voters have links to all members, so each voter forwards the question to its own
//! peers, and answers for all of them. An answer lists the nodes that lack the ops, and is empty if one may have them.
//!
//! A question names no session, so the clients that wait for the same ops share one inquiry.

use std::collections::{BTreeMap, BTreeSet};

use crate::clock::{NodeId, ReplicaId};
use crate::engine::members::membership::MembershipContext;
use crate::engine::members::peer::Peer;
use crate::engine::message::{Message, PROTOCOL_OF_0_6, Question};
use crate::engine::{Event, Liveness, Now};

/// An inquiry is given up after this time, for example because a link broke before the answer, in ms.
const OPEN_MS: u64 = 10_000;
/// A result counts for this long, in ms. After that, a member may have returned with the ops.
const RESULT_MS: u64 = 5_000;
/// After its start, a node waits this long for missing members before it gives up its own earlier writes, in ms.
const START_MS: u64 = 20_000;
/// A client can invent tokens, and each inquiry sends a few messages to every member.
const INQUIRIES_MAX: usize = 256;

/// The inquiries of this node that are open or have just ended, for its own clients and for those of its peers.
#[derive(Debug)]
pub(in crate::engine) struct Inquiries {
    by_question: BTreeMap<Question, Inquiry>,
    next_number: u64,
    /// The end of [`START_MS`], until it has passed.
    starting_until_ms: Option<u64>,
}

#[derive(Debug)]
struct Inquiry {
    number: u64,
    until_ms: u64,
    awaited: BTreeSet<NodeId>,
    lacking: BTreeSet<NodeId>,
    /// The peers that wait for the result, each with the number of its own inquiry.
    askers: Vec<(ReplicaId, u64)>,
}

/// True if a question to this peer would arrive.
pub(super) fn can_answer(peer: &Peer) -> bool {
    peer.established().is_some() && peer.liveness != Liveness::Down
}

fn send(peer: NodeId, message: &Message<'_>, cx: &mut MembershipContext<'_>) {
    cx.peers.send(peer, message, cx.state.replica_table(), cx.out);
}

impl Inquiries {
    pub fn new(now: Now) -> Self {
        Self { by_question: BTreeMap::new(), next_number: 0, starting_until_ms: Some(now.mono_ms() + START_MS) }
    }

    pub fn has_just_started(&self) -> bool {
        self.starting_until_ms.is_some()
    }

    pub fn is_open(&self, question: &Question) -> bool {
        self.by_question.get(question).is_some_and(|inquiry| !inquiry.awaited.is_empty())
    }

    /// The nodes that lack the ops, once all have answered.
    pub fn result(&self, question: &Question) -> Option<&BTreeSet<NodeId>> {
        self.by_question.get(question).filter(|inquiry| inquiry.awaited.is_empty()).map(|inquiry| &inquiry.lacking)
    }

    /// Sends the question to all peers, unless it was just asked. This node must lack the ops itself.
    pub fn ask(&mut self, question: &Question, cx: &mut MembershipContext<'_>) {
        self.expire(cx.now);
        if self.by_question.contains_key(question) || self.by_question.len() >= INQUIRIES_MAX {
            return;
        }
        self.next_number += 1;
        let number = self.next_number;
        let knows_message = |peer: &Peer| peer.established().is_some_and(|link| link.protocol >= PROTOCOL_OF_0_6);
        let peers = cx.peers.iter().filter(|(_, peer)| can_answer(peer) && knows_message(peer));
        let awaited = BTreeSet::from_iter(peers.map(|(node, _)| *node));
        let message = Message::Inquiry { number, question: question.clone() };
        for peer in &awaited {
            send(*peer, &message, cx);
        }
        let until_ms = cx.now.mono_ms() + if awaited.is_empty() { RESULT_MS } else { OPEN_MS };
        let lacking = BTreeSet::from([cx.own.id.node]);
        let inquiry = Inquiry { number, until_ms, awaited, lacking, askers: Vec::new() };
        self.by_question.insert(question.clone(), inquiry);
    }

    /// `may_get` is true if this node has one of the ops, or may soon have it.
    pub fn on_question(
        &mut self,
        peer: NodeId,
        number: u64,
        question: Question,
        may_get: bool,
        cx: &mut MembershipContext<'_>,
    ) {
        if may_get {
            return send(peer, &Message::Lacking { number, nodes: BTreeSet::new() }, cx);
        }
        if question.is_forwarded || !cx.electorate.is_local_voter() {
            return send(peer, &Message::Lacking { number, nodes: BTreeSet::from([cx.own.id.node]) }, cx);
        }
        let forwarded = Question { is_forwarded: true, ..question };
        self.ask(&forwarded, cx);
        if let Some(inquiry) = self.by_question.get_mut(&forwarded) {
            inquiry.askers.extend(cx.peers.replica_of(&peer).map(|asker| (asker, number)));
            inquiry.answer_if_complete(cx);
        }
    }

    /// [`Event::Reported`] follows the last answer.
    pub fn on_answer(&mut self, peer: NodeId, number: u64, nodes: BTreeSet<NodeId>, cx: &mut MembershipContext<'_>) {
        let Some(inquiry) = self.by_question.values_mut().find(|inquiry| inquiry.number == number) else { return };
        if !inquiry.awaited.remove(&peer) {
            return;
        }
        if nodes.is_empty() {
            inquiry.awaited.clear();
            inquiry.lacking.clear();
        }
        inquiry.lacking.extend(nodes);
        if inquiry.awaited.is_empty() {
            inquiry.until_ms = cx.now.mono_ms() + RESULT_MS;
            cx.out.emit(Event::Reported { peer });
        }
        inquiry.answer_if_complete(cx);
    }

    /// Call this in each round of heartbeats.
    pub fn expire(&mut self, now: Now) {
        self.starting_until_ms.take_if(|until_ms| *until_ms <= now.mono_ms());
        self.by_question.retain(|_, inquiry| now.mono_ms() < inquiry.until_ms);
    }
}

impl Inquiry {
    fn answer_if_complete(&mut self, cx: &mut MembershipContext<'_>) {
        if !self.awaited.is_empty() {
            return;
        }
        for (asker, number) in std::mem::take(&mut self.askers) {
            if cx.peers.is_latest_start(&asker) {
                send(asker.node, &Message::Lacking { number, nodes: self.lacking.clone() }, cx);
            }
        }
    }
}

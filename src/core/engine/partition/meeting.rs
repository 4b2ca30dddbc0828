//! Compares two members when they meet again after a partition.
//!
//! The first heartbeat on a new link reports everything that is on the peer's disk. The difference to this node's own
//! clock shows the changes of both sides: the peer lacks dots of this side, and this node lacks dots of the other side.
//! Once the missing dots have arrived here, this node finds their documents. The first two members that meet see all
//! changes. Members that meet later see only the changes that are still missing on one side.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Cuts;
use super::cuts::{Away, Back, Changed};
use crate::clock::{Clock, Dot, NodeId};
use crate::document::collections::Property;
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::members::detector::Liveness;
use crate::engine::{Mutant, Now, Replica};

/// The maximum number of locks to remember when a partition begins. It is enough for a large fleet. Each lock takes 100
/// bytes.
const TOKENS_MAX: usize = 4_096;

impl Replica {
    /// Partitions that this node has not reported yet.
    pub fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    /// Notes that a member cannot be reached any more.
    pub(in crate::engine) fn on_lost(&mut self, peer: NodeId, now: Now) {
        let member = self.members.get(&peer).is_some_and(|member| !member.left);
        let Some(record) = self.peers.get(&peer).filter(|_| member) else { return };
        if self.cuts.away.contains_key(&peer) {
            return;
        }
        let since_ms = record.detector.last_heard_ms().min(now.mono_ms());
        let away =
            Away { since_ms, replica: record.replica, clock: self.state.clock.clone(), changed: Changed::default() };
        if self.cuts.is_empty() {
            self.cuts.tokens = self.tokens();
        }
        self.cuts.lose(peer, away);
    }

    /// Notes a heartbeat. `contact` is true for the first heartbeat on its link.
    pub(in crate::engine) fn on_heard(&mut self, peer: NodeId, contact: bool, now: Now) {
        if self.cuts.is_empty() {
            return;
        }
        if self.cuts.away.contains_key(&peer) {
            self.on_met(peer, contact, now);
        } else if let Some((back, record)) = self.cuts.back.get_mut(&peer).zip(self.peers.get(&peer))
            && !back.met
            && now.mono_ms() < back.until_ms + HEARTBEAT_MS
        {
            // Old heartbeats may arrive in one burst. The last one counts.
            back.high.join(&record.durable);
        }
        self.find_remote_changes();
    }

    fn on_met(&mut self, peer: NodeId, contact: bool, now: Now) {
        let Some((away, record)) = self.cuts.away.get(&peer).zip(self.peers.get(&peer)) else { return };
        let restarted = away.replica != record.replica;
        let high = record.durable.clone();
        // If the link survived the partition, batches may have arrived on it before this heartbeat.
        let mut low = if contact { self.state.clock.clone() } else { away.clock.clone() };
        let mut lacked = high.clone();
        let table = &self.state.replica_table;
        // Later heartbeats can still raise the rows of running replicas.
        let running = self.peers.values().filter_map(|peer| table.slot(&peer.replica?)).chain([self.slot]);
        let differing = Vec::from_iter(high.above(&low).chain(self.state.clock.above(&high)).map(|(slot, _)| slot));
        for slot in differing.into_iter().chain(running) {
            match self.is_of_this_side(&table.id(slot).node) {
                true => low.set(slot, Dot::SEQ_MAX),
                false => lacked.set(slot, Dot::SEQ_MAX),
            }
        }
        let lacked = self.changed_between(&lacked, &self.state.clock);
        let Some(Away { since_ms, mut changed, .. }) = self.cuts.away.remove(&peer) else { return };
        changed.here.extend(lacked.into_iter().take(self.cuts.room()));
        let back = Back { since_ms, until_ms: now.mono_ms(), restarted, low, high, met: false, changed };
        self.cuts.back.insert(peer, back);
    }

    /// Returns true if this node could reach `node` all the time. Unknown nodes belong to the other side.
    fn is_of_this_side(&self, node: &NodeId) -> bool {
        let reached = || self.peers.get(node).is_some_and(|peer| peer.liveness != Liveness::Down);
        *node == self.id.node || (reached() && !self.cuts.is_apart(node))
    }

    /// Finds the documents that each returning member had changed. Skips a member until all its changes have arrived.
    pub(in crate::engine) fn find_remote_changes(&mut self) {
        let came = |(_, back): &(&NodeId, &Back)| !back.met && self.state.clock.covers_all(&back.high);
        let came: Vec<NodeId> = self.cuts.back.iter().filter(came).map(|(node, _)| *node).collect();
        for node in came {
            self.look_at_what_came_of(node);
        }
    }

    pub(super) fn look_at_what_came_of(&mut self, node: NodeId) {
        let Some(back) = self.cuts.back.get(&node) else { return };
        let mut learned = self.changed_between(&back.low, &back.high);
        if self.config.hooks.planted(Mutant::OtherSideForgotten) {
            learned.clear();
        }
        let room = self.cuts.room();
        if let Some(back) = self.cuts.back.get_mut(&node) {
            back.met = true;
            back.changed.there.extend(learned.into_iter().take(room));
        }
    }

    fn changed_between(&self, low: &Clock, high: &Clock) -> Vec<Arc<str>> {
        let of_own =
            |name: &str| name.split_once('/').is_some_and(|(collection, _)| Property::PerNode.holds_for(collection));
        let names = self.state.documents_between(low, high).into_iter().map(|at| self.state.stored(at).name.clone());
        names.filter(|name| !of_own(name)).collect()
    }

    /// The tokens of all locks that this voter knows.
    pub(super) fn tokens(&self) -> BTreeMap<Arc<str>, u64> {
        let tokens = self.consensus.acceptor().guards().map(|(name, guard)| (name, guard.lock.token));
        tokens.filter(|(_, token)| *token > 0).take(TOKENS_MAX).collect()
    }
}

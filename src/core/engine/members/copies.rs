//! Counts the disks that have a write, for the durability `replicas:N`.
//!
//! Peers report their durable ops. In a large cluster, a node may have fewer peers than a write needs. It then asks the
//! voters, because all members report to them.

use super::peer::Peer;
use crate::clock::{Clock, NodeId};
use crate::engine::consensus::Voters;
use crate::engine::message::Message;
use crate::engine::{Event, Mutant, Replica};

impl Replica {
    /// Counts the nodes that have stored all ops in `clock` on disk. This node counts too.
    pub fn replicated_clock(&self, clock: &Clock) -> usize {
        self.copies(|durable| durable.covers_all(clock))
    }

    /// Counts the nodes that have stored this replica's ops up to `seq` on disk. This node counts too.
    pub fn replicated(&self, seq: u64) -> usize {
        let has = |durable: &Clock| durable.get(self.slot) >= seq;
        if self.config.hooks.planted(Mutant::HearsayAcknowledged) {
            return usize::from(has(self.durable())) + self.neighbour_count();
        }
        self.copies(has)
    }

    /// A clock that covers only this replica's ops up to `seq`.
    pub fn own_ops(&self, seq: u64) -> Clock {
        Clock::from_iter([(self.slot, seq)])
    }

    fn copies(&self, has: impl Fn(&Clock) -> bool) -> usize {
        let counted = self.counted_copies.iter().rev().find(|(_, clock)| has(clock));
        self.reported_copies(&has).max(counted.map_or(0, |(copies, _)| *copies))
    }

    fn reported_copies(&self, has: impl Fn(&Clock) -> bool) -> usize {
        // The disk of an evicted member is gone.
        let counts = |(node, peer): &(&NodeId, &Peer)| {
            has(&peer.durable) && (peer.link.is_some() || !self.members.get(*node).is_some_and(|member| member.left))
        };
        usize::from(has(self.durable())) + self.peers.iter().filter(counts).count()
    }

    /// Asks the voters how many nodes have the ops in `clock`. [`Event::Reported`] follows each answer. Does nothing in
    /// a full mesh.
    pub fn ask_for_copies(&mut self, clock: &Clock) {
        let voters = self.consensus.voters().filter(|_| self.in_tree()).map(Voters::nodes).unwrap_or_default();
        let linked: Vec<NodeId> = self.neighbours().filter(|node| voters.contains(node)).collect();
        linked.into_iter().for_each(|voter| self.send(voter, &Message::CountCopies(clock.clone())));
    }

    pub(in crate::engine) fn on_count_copies(&mut self, peer: NodeId, clock: Clock) {
        let copies = self.reported_copies(|durable| durable.covers_all(&clock));
        self.send(peer, &Message::Copies { copies, clock });
    }

    pub(in crate::engine) fn on_copies(&mut self, peer: NodeId, copies: usize, clock: &Clock) {
        self.counted_copies.entry(copies.min(self.members.len())).or_default().join(clock);
        self.emit(Event::Reported { peer });
    }
}

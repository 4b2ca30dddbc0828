//! Counts the nodes that have stored a write on their disks. A write with the durability `replicas:N` is acknowledged
//! once there are N of them.
//!
//! Peers report their durable ops. In a large cluster, a node may have fewer peers than a write needs. It then asks the
//! voters, because all members report to them.
//!
//! All ephemeral members together count as one disk, because a whole group of such hosts often ends at once. A member
//! without a disk does not count, not even for its own writes, unless no member has one, as in the cluster of a test.

use super::membership::MembershipContext;
use super::peer::Peer;
use super::{Membership, MembershipView};
use crate::clock::{Clock, NodeId};
use crate::engine::message::Message;
use crate::engine::paxos::Voters;
use crate::engine::{Event, Mutant};

impl<'a> MembershipView<'a> {
    /// Counts the nodes that have stored all ops in `clock` on disk, including this node.
    pub fn copies_of_clock(&self, clock: &Clock) -> usize {
        self.copies(|durable| durable.covers_all(clock))
    }

    /// Counts the nodes that have stored this replica's ops up to `seq` on disk, including this node.
    pub fn copies_of_own_ops(&self, seq: u64) -> usize {
        let has = |durable: &Clock| durable.get(self.own.slot) >= seq;
        if self.config.planted(Mutant::HearsayAcknowledged) {
            return usize::from(has(self.durable)) + self.peers.established_ids().count();
        }
        self.copies(has)
    }

    /// The highest seq of this replica that is known to be on the disk of a member.
    pub fn own_seq_durable_at(&self, id: &NodeId) -> u64 {
        let stable = if self.wants_link(id) { 0 } else { self.membership.overviews.own.stable.get(self.own.slot) };
        self.peers.get(id).map_or(0, |peer| peer.durable.get(self.own.slot)).max(stable)
    }

    /// A clock that covers only this replica's ops up to `seq`.
    pub fn own_ops_clock(&self, seq: u64) -> Clock {
        Clock::from_iter([(self.own.slot, seq)])
    }

    fn copies(&self, has: impl Fn(&Clock) -> bool) -> usize {
        let counted = self.membership.counted_copies.iter().rev().find(|(_, clock)| has(clock));
        self.reported_copies(&has).max(counted.map_or(0, |(copies, _)| *copies))
    }

    fn reported_copies(&self, has: impl Fn(&Clock) -> bool) -> usize {
        // The disk of an evicted member is gone.
        let counts = |(node, peer): &(&NodeId, &Peer)| {
            has(&peer.durable)
                && self.counts_as_copy(node)
                && (peer.link.is_some() || !self.membership.members.get(*node).is_some_and(|member| member.left))
        };
        let own_counts = has(self.durable) && self.counts_as_copy(&self.own.id.node);
        let own = own_counts.then_some(self.config.expiry.is_ephemeral);
        let peers = self.peers.iter().filter(counts).map(|(node, _)| self.may_be_ephemeral(node));
        disks(own.into_iter().chain(peers))
    }

    /// The highest number of copies that a write can get.
    pub fn copies_max(&self) -> usize {
        let others = self.membership.members.present().filter(|node| *node != self.own.id.node);
        let others = others.filter(|node| self.counts_as_copy(node));
        let own = self.counts_as_copy(&self.own.id.node).then_some(self.config.expiry.is_ephemeral);
        disks(others.map(|node| self.may_be_ephemeral(&node)).chain(own))
    }

    /// False if the member has no disk, although this node or another member has one.
    pub fn counts_as_copy(&self, node: &NodeId) -> bool {
        let members = &self.membership.members;
        let has_any_disk = || self.config.has_disk || members.present_entries().any(|(_, it)| !it.is_diskless);
        let has_disk = match *node == self.own.id.node {
            true => self.config.has_disk,
            false => members.get(node).is_none_or(|member| !member.is_diskless),
        };
        has_disk || !has_any_disk()
    }

    /// A node without a member document counts as ephemeral, because the document of a new member can arrive after its
    /// first report.
    fn may_be_ephemeral(&self, node: &NodeId) -> bool {
        self.membership.members.get(node).is_none_or(|member| member.expiry.is_ephemeral)
    }
}

/// Counts the disks of some nodes, with all ephemeral nodes as one. Takes a flag for each node, which is true if the
/// node is ephemeral.
fn disks(nodes: impl Iterator<Item = bool>) -> usize {
    let (permanent, any_ephemeral) =
        nodes.fold((0, false), |(permanent, any), it| (permanent + usize::from(!it), any || it));
    permanent + usize::from(any_ephemeral)
}

impl Membership {
    /// Asks the voters how many nodes have the ops in `clock`. [`Event::Reported`] follows each answer. Does nothing in
    /// a full mesh.
    pub fn request_copy_count(&self, clock: &Clock, cx: &mut MembershipContext<'_>) {
        let voters = cx.electorate.voters.filter(|_| self.tree.is_some()).map(Voters::nodes).unwrap_or_default();
        let linked: Vec<NodeId> = cx.peers.established_ids().filter(|node| voters.contains(node)).collect();
        linked.into_iter().for_each(|voter| cx.send(voter, &Message::CountCopies(clock.clone())));
    }

    pub fn on_count_copies(&self, peer: NodeId, clock: Clock, cx: &mut MembershipContext<'_>) {
        let copies = self.view(cx).reported_copies(|durable| durable.covers_all(&clock));
        cx.send(peer, &Message::Copies { copies, clock });
    }

    pub fn on_copies(&mut self, peer: NodeId, copies: usize, clock: &Clock, cx: &mut MembershipContext<'_>) {
        self.counted_copies.entry(copies.min(self.members.len())).or_default().join(clock);
        cx.out.emit(Event::Reported { peer });
    }
}

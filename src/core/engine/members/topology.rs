//! Decides which members this node keeps links to. A cluster that is too large for a full mesh forms a [`RelayTree`].

use std::collections::BTreeSet;

use super::membership::MembershipContext;
use super::peer::Peer;
use super::tree::RelayTree;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::engine::{Event, Liveness, Output};

/// A link that the tree does not need is closed after this time. By then, both nodes know that the other is a member.
const SPARE_LINK_MS: u64 = 10_000;
/// The time to open a link to a new voter or neighbour, in ms.
const NEW_LINK_MS: u64 = 5_000;

impl<'a> MembershipView<'a> {
    /// The members that this node needs links to. In a small cluster, these are all other members. In a large cluster,
    /// they are the voters and this node's neighbours in the tree.
    pub fn wanted_links(&self) -> BTreeSet<NodeId> {
        match &self.membership.tree {
            Some(tree) => self.needed(tree),
            None => self.membership.members.present().filter(|id| *id != self.own.id.node).collect(),
        }
    }

    /// True if this member is one of the [`Self::wanted_links`].
    pub fn wants_link(&self, member: &NodeId) -> bool {
        let is_voter = || self.electorate.voters.is_some_and(|voters| voters.with_node(member).next().is_some());
        self.membership.tree.as_ref().is_none_or(|tree| tree.is_neighbour(member) || is_voter())
    }

    /// True if a voter reaches this member, and a missing link to it says nothing: the link is not needed, or has not
    /// had the time to open.
    pub(super) fn is_vouched_for(&self, member: &NodeId) -> bool {
        let is_new = self.uses_tree() && self.membership.wanted.get(member) != Some(&None);
        (is_new || !self.wants_link(member)) && self.voters_reach(member) == Some(true)
    }

    /// Like [`Self::wants_link`], but false for nodes that are not members.
    pub(in crate::engine) fn is_wanted_member(&self, node: &NodeId) -> bool {
        let is_known =
            self.membership.tree.as_ref().map_or_else(|| self.members().is_present(node), |it| it.contains(node));
        is_known && self.wants_link(node)
    }

    /// The neighbours in the tree, and the voters. The voters are needed because this node asks each voter directly for
    /// decisions.
    fn needed(&self, tree: &RelayTree) -> BTreeSet<NodeId> {
        let voters = self.electorate.voters.map(|voters| voters.all()).unwrap_or_default();
        let voters =
            voters.into_iter().map(|voter| voter.node).filter(|node| *node != self.own.id.node && tree.contains(node));
        tree.neighbours().into_iter().chain(voters).collect()
    }

    /// Returns true if the cluster is too large for a full mesh.
    pub fn uses_tree(&self) -> bool {
        self.membership.tree.is_some()
    }

    /// True if the cluster has just become too large for a full mesh. The tree is built in the next round.
    pub fn awaits_tree(&self) -> bool {
        !self.uses_tree() && self.needs_tree()
    }

    fn needs_tree(&self) -> bool {
        self.members().present_len() > self.config.limits.mesh_members && self.members().is_present(&self.own.id.node)
    }
}

impl Membership {
    /// Builds the tree again after members have changed, or have gone down or come up.
    pub fn rebuild_tree_if_due(&mut self, cx: &mut MembershipContext<'_>) {
        if !std::mem::take(&mut self.tree_due) {
            return;
        }
        self.unreachable_for = None;
        let own = cx.own.id.node;
        let before = self.tree.as_ref().map(RelayTree::neighbours);
        self.tree = self.view(cx).needs_tree().then(|| {
            let members = self.members.present_entries();
            // All nodes have the same view through the voters. So they choose the same gateways.
            let is_down = |id: &NodeId| match self.view(cx).voters_reach(id) {
                Some(is_reached) => !is_reached,
                None if self.reach.is_voterless => {
                    self.view(cx).link_liveness(id) == Liveness::Down && !self.reach.members.contains(id)
                }
                None => cx.peers.get(id).is_some_and(|peer| peer.has_gone_down()),
            };
            RelayTree::new(
                own,
                members.map(|(id, member)| (*id, member.region.as_str())),
                cx.config.limits.group_members,
                is_down,
            )
        });
        if self.reach.is_voterless {
            self.tree.iter_mut().for_each(RelayTree::link_to_lost_groups);
        }
        if self.tree.as_ref().map(RelayTree::neighbours) != before {
            cx.out.emit(Event::NeighboursChanged);
        }
    }

    /// Notes the links that are needed from now on, and the new ones that have opened or are late.
    pub(super) fn update_wanted_links(&mut self, cx: &MembershipContext<'_>) {
        let Some(tree) = &self.tree else { return self.wanted.clear() };
        let needed = self.view(cx).needed(tree);
        let now_ms = cx.now.mono_ms();
        self.wanted.retain(|node, _| needed.contains(node));
        for node in needed {
            let is_open = self.view(cx).link_liveness(&node) == Liveness::Alive;
            let due_ms = self.wanted.entry(node).or_insert(Some(now_ms + NEW_LINK_MS));
            if due_ms.take_if(|due_ms| is_open || *due_ms <= now_ms).is_some() {
                self.changed.insert(node);
            }
        }
    }

    /// Closes links that the tree does not need. A link stays while it carries a catch-up: a new member cannot know its
    /// neighbours before it has the data, and with each new source it must first compare all that it has received.
    pub(super) fn close_spare_links(&self, has_session: impl Fn(&NodeId) -> bool, cx: &mut MembershipContext<'_>) {
        let Some(tree) = &self.tree else { return };
        // A voter keeps its links, because any node may send it a request.
        if cx.electorate.is_local_voter() {
            return;
        }
        let linked = cx.peers.iter().filter_map(|(id, peer)| Some((*id, peer.established()?)));
        let spare = linked.filter(|(id, _)| !self.view(cx).wants_link(id) && tree.contains(id) && !has_session(id));
        let old = spare.filter(|(_, link)| cx.now.mono_ms() >= link.since_ms + SPARE_LINK_MS);
        let old: Vec<_> = old.map(|(id, link)| (id, link.id)).collect();
        for (peer, link) in old {
            cx.out.push(Output::Disconnect { peer, link, reason: "not a neighbour in this cluster".into() });
        }
    }
}

impl Peer {
    /// True if the peer had a link earlier and is down now. A peer that was never linked may be up.
    fn has_gone_down(&self) -> bool {
        self.liveness == Liveness::Down && self.replica.is_some()
    }
}

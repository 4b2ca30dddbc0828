//! Links and forwarding in a cluster too large for a full mesh: which members this node keeps links to, and which
//! batches it forwards.

use std::collections::BTreeSet;

use super::tree::Tree;
use crate::clock::{Dot, NodeId};
use crate::document::batch::{Batch, OpRef, OwnSlots};
use crate::engine::members::detector::Liveness;
use crate::engine::message::Message;
use crate::engine::{Event, Now, Output, Replica};

/// A link that the tree does not need is closed after this time. By then, both nodes know that the other is a member.
const SPARE_LINK_MS: u64 = 10_000;

impl Replica {
    /// The members that this node needs links to. In a small cluster, these are all other members. In a large cluster,
    /// they are the voters and this node's neighbours in the tree.
    pub fn wanted_links(&self) -> BTreeSet<NodeId> {
        match &self.tree {
            Some(tree) => self.needed(tree),
            None => self.members.present().filter(|id| *id != self.id.node).collect(),
        }
    }

    /// True if this member is one of the [`Replica::wanted_links`].
    pub fn wants_link(&self, member: &NodeId) -> bool {
        let is_voter = || self.consensus.voters().is_some_and(|voters| voters.at(member).next().is_some());
        self.tree.as_ref().is_none_or(|tree| tree.is_neighbour(member) || is_voter())
    }

    /// The neighbours in the tree, and the voters. The voters are needed because this node asks each voter directly for
    /// decisions.
    fn needed(&self, tree: &Tree) -> BTreeSet<NodeId> {
        let voters = self.consensus.voters().map(|voters| voters.all()).unwrap_or_default();
        let voters =
            voters.into_iter().map(|voter| voter.node).filter(|node| *node != self.id.node && tree.knows(node));
        tree.neighbours().into_iter().chain(voters).collect()
    }

    /// Returns true if the cluster is too large for a full mesh.
    pub fn in_tree(&self) -> bool {
        self.tree.is_some()
    }

    /// Builds the tree again after members have changed, or have gone down or come up.
    pub(in crate::engine) fn grow_tree(&mut self) {
        if !std::mem::take(&mut self.tree_due) {
            return;
        }
        let own = self.id.node;
        let before = self.tree.as_ref().map(Tree::neighbours);
        let large = self.members.present().count() > self.config.limits.mesh_members;
        let is_member = self.members.get(&own).is_some_and(|member| !member.left);
        self.tree = (large && is_member).then(|| {
            let members = self.members.current();
            // All nodes have the same view through the voters. So they choose the same gateways.
            let is_down = |id: &NodeId| match self.voters_reach(id) {
                Some(is_reached) => !is_reached,
                None if self.reach.is_voterless => {
                    self.link_liveness(id) == Liveness::Down && !self.reach.members.contains(id)
                }
                None => self.peers.get(id).is_some_and(|peer| peer.gave_up()),
            };
            Tree::new(
                own,
                members.map(|(id, member)| (*id, member.region.as_str())),
                self.config.limits.group_members,
                is_down,
            )
        });
        if self.reach.is_voterless {
            self.tree.iter_mut().for_each(Tree::search);
        }
        if self.tree.as_ref().map(Tree::neighbours) != before {
            self.emit(Event::Neighbours);
        }
    }

    /// Closes links that the tree does not need.
    pub(in crate::engine) fn close_spare_links(&mut self, now: Now) {
        let Some(tree) = &self.tree else { return };
        // A voter keeps its links, because any node may send it a request.
        if self.consensus.is_voter(&self.id.node) {
            return;
        }
        let wanted = self.needed(tree);
        let spare = self.peers.iter().filter(|(id, _)| tree.knows(id) && !wanted.contains(id));
        let old = spare.filter_map(|(id, peer)| Some((*id, peer.established()?)));
        let old = old.filter(|(_, link)| now.mono_ms() >= link.since_ms + SPARE_LINK_MS);
        let old: Vec<_> = old.map(|(id, link)| (id, link.id)).collect();
        for (peer, link) in old {
            self.output(Output::Disconnect { peer, link, reason: "not a neighbour in this cluster".into() });
        }
    }

    /// The nodes that this node sends a batch to. `from` is the sender of the batch, or `None` if this node wrote it.
    /// This node also sends its own batches to neighbours that it does not know as members yet.
    pub(in crate::engine) fn receivers(&self, from: Option<&NodeId>, origin: &NodeId) -> Vec<NodeId> {
        let strangers = |tree: &Tree| self.neighbours().filter(|id| !tree.knows(id)).collect::<Vec<_>>();
        match &self.tree {
            None if from.is_none() => self.neighbours().collect(),
            None => Vec::new(),
            Some(tree) => {
                let mut to = tree.passes_on(from, origin);
                if from.is_none() {
                    to.extend(strangers(tree));
                }
                to
            }
        }
    }

    /// Forwards a batch, with the signature of its origin.
    pub(in crate::engine) fn relay(&mut self, from: NodeId, batch: &Batch<'_>, ops: &[OpRef<'_>]) {
        let origin = self.state.replica_table.id(batch.replica).node;
        let to = self.receivers(Some(&from), &origin);
        if to.is_empty() {
            return;
        }
        let ops = batch.encode_ops(ops, OwnSlots);
        let last = Dot::new(batch.replica, batch.last());
        let message = Message::Batch { batch: Batch { ops: &ops, ..*batch }, prompt: false };
        self.tally.batches_relayed += self.send_live(last, &to, &message) as u64;
    }
}

impl crate::engine::members::peer::Peer {
    /// True if the peer had a link earlier and is down now. A peer that was never linked may be up.
    fn gave_up(&self) -> bool {
        self.liveness == Liveness::Down && self.replica.is_some()
    }
}

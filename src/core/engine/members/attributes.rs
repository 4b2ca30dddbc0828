//! What each node says about itself in its heartbeats: whether others can dial it, and whether it may vote.
//!
//! These attributes are not in the member's replicated document, because they describe the running process, and are
//! known only after it has started.

use super::membership::MembershipContext;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::engine::Event;
use crate::engine::message::{MemberAttributes, Reachability};

impl<'a> MembershipView<'a> {
    /// The attributes of this node, or the last ones that a peer has sent. All other nodes have the default.
    pub fn attributes(&self, node: &NodeId) -> MemberAttributes {
        let of_peer = || self.peers.get(node).map(|peer| peer.attributes).unwrap_or_default();
        if *node == self.own.id.node { self.membership.attributes } else { of_peer() }
    }
}

impl Membership {
    pub fn own_attributes(&self) -> MemberAttributes {
        self.attributes
    }

    /// Sets the attributes that the next heartbeats carry.
    pub fn set_attributes(&mut self, attributes: MemberAttributes) {
        self.attributes = attributes;
    }

    /// Sets whether this node refuses writes.
    pub fn set_cannot_write(&mut self, cannot_write: bool) {
        self.cannot_write = cannot_write;
        self.unreachable_for = None;
    }

    pub fn on_attributes(&self, peer: NodeId, attributes: MemberAttributes, cx: &mut MembershipContext<'_>) {
        let before = cx.peers.get_mut(&peer).map(|peer| std::mem::replace(&mut peer.attributes, attributes));
        // A reachable node needs no relays.
        if before != Some(attributes) && self.attributes.reachability != Reachability::Reachable {
            cx.out.emit(Event::NeighboursChanged);
        }
    }
}

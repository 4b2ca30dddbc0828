//! What each node says about itself in its heartbeats: whether others can dial it, and whether it may vote.
//!
//! This is not a part of the member's document. It describes the running process, and is known only after the start.

use super::membership::Context;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::engine::Event;
use crate::engine::message::{Reachability, Standing};

impl<'a> MembershipView<'a> {
    /// The standing of this node, or the last one that a peer has sent. It is the default for all other nodes.
    pub fn standing(&self, node: &NodeId) -> Standing {
        let of_peer = || self.peers.get(node).map(|peer| peer.standing).unwrap_or_default();
        if *node == self.own.id.node { self.membership.standing } else { of_peer() }
    }
}

impl Membership {
    pub fn own_standing(&self) -> Standing {
        self.standing
    }

    /// Sets the standing that the next heartbeats carry.
    pub fn set_standing(&mut self, standing: Standing) {
        self.standing = standing;
    }

    /// Sets whether this node refuses writes.
    pub fn set_cannot_write(&mut self, cannot_write: bool) {
        (self.cannot_write, self.unreachable_for) = (cannot_write, None);
    }

    pub fn on_standing(&self, peer: NodeId, standing: Standing, cx: &mut Context<'_>) {
        let before = cx.peers.get_mut(&peer).map(|peer| std::mem::replace(&mut peer.standing, standing));
        // A reachable node needs no relays.
        if before != Some(standing) && self.standing.reachability != Reachability::Reachable {
            cx.out.emit(Event::Neighbours);
        }
    }
}

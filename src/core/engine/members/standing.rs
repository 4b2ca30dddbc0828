//! What each node says about itself in its heartbeats: whether others can dial it, and whether it may vote.
//!
//! This is not a part of the member's document. It describes the running process, and is known only after the start.

use super::membership::Context;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::document::codec::DecodeError;
use crate::engine::Event;

/// Whether other members can open a connection to a node. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reachability {
    /// All its peers can dial it.
    Reachable,
    /// Its peers have not tried yet.
    #[default]
    Unknown,
    /// At least one peer cannot dial it, because of a NAT or a firewall.
    BehindNat,
}

/// Tells how well a node suits as a voter, or as a relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Whether other members can dial the node.
    pub reachability: Reachability,
    /// True if the operator keeps the node from voting.
    pub abstains: bool,
}

impl Standing {
    /// The standing of a new replica, until [`Replica::set_standing`](crate::engine::Replica::set_standing) is called.
    pub const ORDINARY: Self = Self { reachability: Reachability::Reachable, abstains: false };

    /// True if at least one peer cannot dial the node.
    pub fn is_behind_nat(self) -> bool {
        self.reachability == Reachability::BehindNat
    }

    pub(in crate::engine) fn to_byte(self) -> u8 {
        ((self.reachability as u8) << 1) | u8::from(self.abstains)
    }

    pub(in crate::engine) fn from_byte(byte: u8) -> Result<Self, DecodeError> {
        let reachability = match byte >> 1 {
            0 => Reachability::Reachable,
            1 => Reachability::Unknown,
            2 => Reachability::BehindNat,
            _ => return Err(DecodeError::Bounds("the standing of a node")),
        };
        Ok(Self { reachability, abstains: byte & 1 == 1 })
    }
}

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

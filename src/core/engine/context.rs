//! The context of the parts that write ops, apply them, or exchange them with peers.

use super::arrivals::Arrivals;
use super::keys::{Identity, Keys};
use super::members::Membership;
use super::members::fence::Fences;
use super::members::peer::Peers;
use super::message::Message;
use super::outbox::Outbox;
use super::outgoing::Group;
use super::schemas::Schemas;
use super::state::State;
use super::{Config, Now};
use crate::clock::{HybridClock, NodeId};
use crate::document::batch::OpRef;

/// The data and the links, lent to one part for one call.
pub(super) struct Context<'a> {
    pub now: Now,
    pub config: &'a Config,
    pub own: &'a Identity,
    pub membership: &'a Membership,
    pub schemas: &'a Schemas,
    pub state: &'a mut State,
    pub hybrid: &'a mut HybridClock,
    pub arrivals: &'a mut Arrivals,
    pub fences: &'a mut Fences,
    pub group: &'a mut Group,
    pub peers: &'a mut Peers,
    pub out: &'a mut Outbox,
}

impl Context<'_> {
    /// See [`Peers::send`].
    pub fn send(&mut self, peer: NodeId, message: &Message<'_>) {
        self.peers.send(peer, message, self.state.replica_table(), self.out);
    }

    /// Signs and sends the own ops that wait. Call this before you show this node's clock to anybody, so that the
    /// clock covers only whole batches.
    pub fn flush_group(&mut self) {
        self.seal_group(None);
        self.send_sealed();
    }

    /// See [`Group::seal`].
    pub fn seal_group(&mut self, last: Option<&OpRef<'_>>) {
        if !self.group.is_empty() {
            self.send_sealed();
            self.group.seal(last, self.own, self.state, self.out, self.now);
        }
    }

    pub fn send_sealed(&mut self) {
        self.group.send_sealed(self.own, self.membership.tree(), self.state, self.peers, self.config, self.out);
    }
}

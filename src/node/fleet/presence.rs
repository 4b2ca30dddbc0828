//! Records the heartbeats of workers and agents that arrive at this node. Most of them stay in memory, and need no
//! write. See [`folkmoot_fleet::presence`].

use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::Host;
use folkmoot_fleet::presence::{Due, Presence};

use crate::data::DataNode;

/// A heartbeat of a worker or an agent that has just arrived, with the edits that it needs, if any. Create it before
/// the write of the request begins, because `new` locks the replica.
pub(super) struct Heartbeat<'a> {
    node: &'a DataNode,
    address: &'a Address,
    due: Due,
}

impl<'a> Heartbeat<'a> {
    pub fn new(node: &'a DataNode, presence: Presence, address: &'a Address) -> Self {
        Self { node, address, due: node.look(|replica| presence.due(replica, address.as_str())) }
    }

    /// Call this once the request is known to be valid. Returns the edits to write in place of `edits`.
    pub fn count(&self, edits: Vec<Edit>) -> Vec<Edit> {
        self.node.state.tables.contacts.note(self.address, &self.due, edits, self.node.now())
    }
}

//! Records the heartbeats of workers and agents that arrive at this node. Most of them stay in memory, and need no
//! write. See [`folkmoot_fleet::presence`].

use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::Host;
use folkmoot_fleet::presence::{PresenceFields, PresenceUpdate};

use crate::data::DataNode;

/// A heartbeat that has just arrived from a worker or an agent. Most heartbeats stay in memory, but some must also edit
/// the sender's document, and this value has those edits. Create it before the write of the request begins, because
/// `new` locks the replica.
pub(super) struct Heartbeat<'a> {
    node: &'a DataNode,
    address: &'a Address,
    due: PresenceUpdate,
}

impl<'a> Heartbeat<'a> {
    pub fn new(node: &'a DataNode, presence: PresenceFields, address: &'a Address) -> Self {
        Self { node, address, due: node.read_replica(|replica| presence.plan_update(replica, address.as_str())) }
    }

    /// Call this once the request is known to be valid. Returns the edits to write in place of `edits`.
    pub fn record(&self, edits: Vec<Edit>) -> Vec<Edit> {
        self.node.state.tables.heartbeats.record(self.address, &self.due, edits, self.node.now())
    }
}

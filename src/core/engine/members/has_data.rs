//! Tells whether a node has ever received the full state of its cluster. A node that has just joined, or has lost its
//! store, has not, so its empty state must not be mistaken for the cluster's data.
//!
//! The node that creates a cluster has the data. Every other node gets it by a catch-up from a node that has it.
//! A catch-up from another node is no proof, because that node may have lost its store too. The cluster id is no proof
//! either, because a node stores the id before it catches up.

use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::engine::Liveness;
use crate::engine::rows::keys::HAS_DATA;
use crate::engine::rows::persist::{StoreTree, WriteBatch};

/// A persistent flag that says whether this node has ever had the full state of its cluster, because it created the
/// cluster or caught up from a node that had the state.
#[derive(Debug)]
pub(super) struct HasDataFlag {
    /// This node has the data.
    pub is_set: bool,
    /// The value of the row [`HAS_DATA`].
    stored: Option<bool>,
}

impl HasDataFlag {
    /// The row is missing in a new store.
    pub fn load(stored: Option<bool>) -> Self {
        Self { is_set: stored.unwrap_or(false), stored }
    }
}

impl Membership {
    /// See [`MembershipView::has_data`].
    pub fn has_data(&self) -> bool {
        self.data.is_set
    }

    /// True if this node has the data, and has caught up with another member since its start.
    pub fn has_current_data(&self) -> bool {
        self.has_data() && self.has_synced
    }

    /// Call this when this node has all ops of a peer. `brings_data`: a catch-up has brought the data of the cluster.
    pub fn on_synced(&mut self, brings_data: bool) {
        self.has_synced = true;
        self.data.is_set |= brings_data;
    }

    /// Adds the row of the flag, if it has changed.
    pub fn take_rows(&mut self, rows: &mut WriteBatch) {
        if self.data.stored.replace(self.has_data()) != Some(self.has_data()) {
            rows.put(StoreTree::Quarantine, HAS_DATA, vec![u8::from(self.has_data())]);
        }
    }
}

impl MembershipView<'_> {
    /// True if this node has had the whole state of its cluster at some time. The state may be old. The result stays
    /// true for as long as the store exists.
    pub fn has_data(&self) -> bool {
        self.membership.has_data()
    }

    /// True if this node has the data, and has met another member since its start or is the only member. Until then,
    /// the node may lack acknowledged writes, because its disk may have been restored from a copy.
    ///
    /// An ephemeral member counts only until it has had the time to answer. It has often ended together with this node.
    pub fn has_caught_up(&self) -> bool {
        let has_waited = self.membership.wake_detector.woke_ms.is_none();
        let has_ended =
            |id: &NodeId| has_waited && self.members().is_ephemeral(id) && self.liveness(id) == Liveness::Down;
        let alone = || self.members().present().all(|id| id == self.own.id.node || has_ended(&id));
        self.membership.cluster().is_some() && self.has_data() && (self.membership.has_synced || alone())
    }
}

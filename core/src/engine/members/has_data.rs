//! Tells whether a node has the data of its cluster.
//!
//! The node that creates a cluster has the data. Every other node gets it by a catch-up from a node that has it.
//! A catch-up from another node is no proof, because that node may have lost its store too. The cluster id is no proof
//! either, because a node stores the id before it catches up.

use crate::engine::Replica;
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::engine::disk::rows::Loaded;

/// A store has this row from its first commit until the commit that brings the data.
pub(in crate::engine) const LACKS_DATA: &[u8] = b"lacks-data";

#[derive(Debug)]
pub(in crate::engine) struct DataFlag {
    /// This node has the data.
    pub is_set: bool,
    /// The store has the row [`LACKS_DATA`].
    has_row: bool,
}

impl DataFlag {
    pub fn load(loaded: &Loaded) -> Self {
        Self { is_set: loaded.has_data(), has_row: loaded.lacks_data }
    }

    /// Adds or removes the row, if the flag has changed.
    pub fn take_rows(&mut self, rows: &mut WriteBatch) {
        match (self.is_set, self.has_row) {
            (false, false) => rows.put(Tree::Quarantine, LACKS_DATA, Vec::new()),
            (true, true) => rows.remove(Tree::Quarantine, LACKS_DATA.to_vec()),
            _ => {}
        }
        self.has_row = !self.is_set;
    }
}

impl Loaded {
    /// Like [`Replica::has_data`], for a store.
    pub fn has_data(&self) -> bool {
        // A new or rebuilt store has had no commit, so it cannot have the row yet.
        let is_new = self.cluster.is_none() || self.wrote.is_empty() && self.state.clock.is_empty();
        !is_new && !self.lacks_data
    }
}

impl Replica {
    /// True if this node has had the whole state of its cluster at some time. The state may be old. The result stays
    /// true for as long as the store exists.
    pub fn has_data(&self) -> bool {
        self.data.is_set
    }

    /// True if this node has the data, and has met another member since its start or is the only member. Until then,
    /// the node may lack acknowledged writes, because its disk may have been restored from a copy.
    pub fn has_caught_up(&self) -> bool {
        let alone = || !self.members.present().any(|id| id != self.id.node);
        self.cluster().is_some() && self.has_data() && (self.met || alone())
    }
}

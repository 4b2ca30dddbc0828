//! The unpacked form of one cell: its *live* entries, which hold a value and which no op has superseded, and its
//! tombstones. Every field type computes its value from this form, and plans its writes on it.

use smallvec::SmallVec;

use super::cell::{CellLookup, CellRef, PlannedOp};
use super::creation;
use crate::clock::{Dot, HybridTime, ReplicaId, ReplicaTable};

/// A value that is currently stored in a cell, with the id, the author and the time of the op that wrote it. *Live*
/// means that no op has superseded it. A cell has several live entries after concurrent writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LiveEntry<'a> {
    /// The id of the op.
    pub dot: Dot,
    /// The replica that made the op.
    pub replica: ReplicaId,
    /// The stamp of the op.
    pub at: HybridTime,
    /// The encoded value.
    pub value: &'a [u8],
}

impl LiveEntry<'_> {
    /// Orders concurrent entries, the same way on every node: by time, then by replica, then by sequence number. The
    /// sequence number orders the ops of one batch.
    pub fn rank(&self) -> (HybridTime, ReplicaId, u64) {
        (self.at, self.replica, self.dot.seq())
    }
}

/// The unpacked entries of one cell at this replica: its current values and its tombstones. Reads compute a value from
/// them, and a write chooses which of them to supersede.
#[derive(Clone, Debug, Default)]
pub struct CellState<'a> {
    /// The entries that no op has superseded.
    pub live: SmallVec<[LiveEntry<'a>; 2]>,
    /// Tombstones. Readers ignore them. The next write supersedes them, so that they do not pile up.
    pub tombstones: SmallVec<[Dot; 2]>,
}

impl<'a> CellState<'a> {
    /// Unpacks a cell.
    pub fn of(cell: CellRef<'a>, replica_table: &ReplicaTable) -> Self {
        let mut state = Self::default();
        for entry in cell.entries() {
            match entry.value.map(|value| creation::split_creation_ids(cell.key, value).1) {
                Some(value) => {
                    let replica = *replica_table.id(entry.dot.slot());
                    state.live.push(LiveEntry { dot: entry.dot, replica, at: entry.at, value });
                }
                None => state.tombstones.push(entry.dot),
            }
        }
        state
    }

    /// The state of the cell with this key. Empty if there is no such cell.
    pub fn at(document: &'a dyn CellLookup, key: &[u8], replica_table: &ReplicaTable) -> Self {
        document.cell(key).map(|cell| Self::of(cell, replica_table)).unwrap_or_default()
    }

    /// Every dot of the cell, tombstones included.
    pub fn dots(&self) -> Vec<Dot> {
        self.live.iter().map(|entry| entry.dot).chain(self.tombstones.iter().copied()).collect()
    }

    /// Plans a write that replaces all entries of the cell.
    pub fn replace(&self, value: Vec<u8>) -> CellOp {
        CellOp { value: Some(value), supersedes: self.dots() }
    }

    /// Plans a removal. Returns `None` if there is nothing to remove.
    pub fn remove(&self) -> Option<CellOp> {
        (!self.live.is_empty()).then(|| CellOp { value: None, supersedes: self.dots() })
    }
}

/// A planned op on one cell: the value to store, and the entries that it replaces. [`CellOp::with_key`] adds the key of
/// the cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CellOp {
    /// `None` removes the value.
    pub value: Option<Vec<u8>>,
    /// The entries that the change replaces.
    pub supersedes: Vec<Dot>,
}

impl CellOp {
    /// The op that makes this change in the cell with this key.
    pub fn with_key(self, key: Vec<u8>) -> PlannedOp {
        PlannedOp { key, value: self.value, supersedes: self.supersedes }
    }
}

/// A live entry for tests. The slots and the ids sort in different orders. So a test fails if a read rule compares
/// slots, which differ between nodes.
#[cfg(test)]
pub(super) fn entry(node: u8, seq: u64, at: u64, value: &[u8]) -> LiveEntry<'_> {
    use crate::clock::{Incarnation, NodeId, Slot};
    let replica = ReplicaId { node: NodeId([node; 32]), incarnation: Incarnation([node; 16]) };
    LiveEntry { dot: Dot::new(Slot(9 - u32::from(node)), seq), replica, at: HybridTime(at), value }
}

//! Reads a damaged store and its log, and recovers the data that peers cannot provide.
//!
//! The promises of the voter are never recovered. A voter that remembers only some of them must not vote.

use super::replay::SideRows;
use crate::clock::{ClusterId, NodeId, ReplicaId};
use crate::engine::rows::journal::JournalChange;
use crate::engine::rows::keys::{CLUSTER, POSITION};
use crate::engine::rows::log::{LogFileContents, LogFileHeader, RecordCipher, corrected};
use crate::engine::rows::persist::{StoreTree, StoreWrite, WriteBatch};

/// Describes a damaged store that the node has replaced with a new one, so that the audit can record what was lost.
/// Empty if nothing is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreLoss {
    /// The damage that was found.
    pub reason: String,
    /// The directory to which the damaged store was moved. It is next to the new store.
    pub set_aside: String,
    /// The numbers of rows that could still be read. Not every tree is listed.
    pub trees: Vec<SalvagedRowCounts>,
}

/// Counts the rows that could still be read from one tree of a damaged store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SalvagedRowCounts {
    /// The name of the tree in the store.
    pub tree: &'static str,
    /// The number of readable rows.
    pub rows: u64,
    /// The number of rows that exist but cannot be trusted.
    pub bad: u64,
    /// True if all of the tree could be read, as far as the backend knows.
    pub whole: bool,
}

/// Rescues from a damaged store what peers cannot provide: the id of the cluster, the audit, and this node's own
/// batches of ops. Pass it the intact rows of [`Salvage::TREES`], and then the files of the log, oldest first.
#[derive(Debug)]
pub struct Salvage {
    node: NodeId,
    /// The number of the first record that the store lacks, or 0 if that is unknown.
    position: u64,
    rows: SideRows,
    /// The node's own batches, oldest first.
    pub batches: Vec<(ReplicaId, Vec<u8>)>,
    /// Counts the records and the broken sectors of the log.
    pub log: SalvagedRowCounts,
}

impl Salvage {
    pub const TREES: [StoreTree; 2] = [StoreTree::Meta, StoreTree::Audit];

    pub fn new(node: NodeId) -> Self {
        let log = SalvagedRowCounts { tree: "log", rows: 0, bad: 0, whole: true };
        Self { node, position: 0, rows: SideRows::new(), batches: Vec::new(), log }
    }

    pub fn add_row(&mut self, tree: StoreTree, key: &[u8], value: &[u8]) {
        match (tree, key) {
            (StoreTree::Meta, POSITION) => {
                self.position = LogFileHeader::decode(value).map_or(0, |header| header.first)
            }
            (StoreTree::Meta, CLUSTER) | (StoreTree::Audit, _) => {
                _ = self.rows.insert((tree, key.to_vec()), value.to_vec())
            }
            _ => {}
        }
    }

    pub fn add_file(&mut self, first: u64, bytes: &[u8]) {
        self.add_file_with(first, bytes, None);
    }

    /// Like [`Salvage::add_file`], for a log that may be encrypted.
    pub fn add_file_with(&mut self, first: u64, bytes: &[u8], cipher: Option<&dyn RecordCipher>) {
        let bytes = corrected(bytes);
        let contents = LogFileContents::read_with(first, &bytes, cipher);
        if let Some(cluster) = contents.header.and_then(|header| header.cluster)
            && *self.rows.entry((StoreTree::Meta, CLUSTER.to_vec())).or_insert(cluster.0.to_vec()) != cluster.0
        {
            return;
        }
        self.log.rows += contents.records.len() as u64;
        self.log.bad += contents.stray_sectors as u64;
        self.log.whole &= contents.damage.is_none();
        for change in contents.records.iter().flat_map(|record| JournalChange::read_all(record)).flatten() {
            match change {
                JournalChange::Batch { replica, batch, .. } if replica.node == self.node => {
                    self.batches.push((replica, batch.encode()));
                }
                JournalChange::Row { tree: tree @ StoreTree::Audit, key, value } if first >= self.position => {
                    StoreWrite { tree, key: key.to_vec(), value: value.map(<[u8]>::to_vec) }.apply_to(&mut self.rows);
                }
                _ => {}
            }
        }
    }

    /// True if the store or its log has named this cluster.
    pub fn belongs_to(&self, cluster: ClusterId) -> bool {
        self.rows.get(&(StoreTree::Meta, CLUSTER.to_vec())).is_some_and(|found| *found == cluster.0)
    }

    /// The rows for the new store: the cluster id, and the readable part of the audit.
    pub fn take_rows(&mut self) -> WriteBatch {
        let mut rows = WriteBatch::default();
        for ((tree, key), value) in std::mem::take(&mut self.rows) {
            rows.put(tree, key, value);
        }
        rows
    }
}

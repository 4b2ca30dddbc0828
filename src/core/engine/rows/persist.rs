//! The writes that a replica asks its disk for. These types do not depend on the kind of disk.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::keys::page_key;
use super::log::LogAppend;
use crate::document::page::CellPage;

/// A write that the replica asks its disk for: an append to the write-ahead log, or a flush to the store. At most one
/// of each runs at the same time.
#[derive(Clone, Debug)]
pub enum DiskWrite {
    /// Append a record to the log, and sync it.
    Append(Arc<LogAppend>),
    /// Write rows to the store, and sync them. After a crash, a start must find all of them or none.
    Flush(Arc<Flush>),
}

/// What the next flush does to free space on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reclaim {
    /// It deletes the log files that the node keeps for absent members.
    pub log: bool,
    /// It writes a new store from memory. That also repairs a damaged store, and takes the place of failed writes.
    pub store: bool,
}

/// The name of a document, and one of its pages.
pub type NamedPage = (Arc<str>, CellPage);

/// Pages that are looked up in a snapshot of the state when somebody first reads them.
type LazyPages = LazyLock<Vec<NamedPage>, Box<dyn FnOnce() -> Vec<NamedPage> + Send>>;

/// One atomic write to the store, with all rows that have changed since the previous flush. Afterwards, a start no
/// longer needs the records of the write-ahead log that had these changes.
#[derive(Debug, Default)]
pub struct Flush {
    pub(in crate::engine) rows: WriteBatch,
    /// The changed pages, which share their memory with the state. A catch-up can change a million, so it is the thread of
    /// the disk that lists them.
    pub(in crate::engine) pages: Vec<LazyPages>,
    /// True if the rows are those of a whole new store, which replaces the old one. Of the old store, only the trees
    /// [`StoreTree::KEPT_IN_REWRITE`] stay, and the rows change them as usual.
    pub is_rewrite: bool,
    /// True if this flush is also a commit. It then contains changes that are not in the log.
    pub is_commit: bool,
    /// True if the log has the votes of that commit, and may get newer ones while the flush runs.
    pub are_votes_logged: bool,
    /// The log record of this commit, from which the archive of past ops takes its batches. It has no batches if they
    /// exceeded the size limit of a record.
    pub record: Vec<u8>,
    /// After the flush, delete the log files whose names are below this number.
    pub keep_from: u64,
    /// The memory of the state that the store has after this flush. It is a high estimate of the size of all pages.
    pub state_bytes: usize,
}

impl Flush {
    pub fn rows(&self) -> WriteBatch {
        let mut rows = self.rows.clone();
        self.pages().for_each(|(name, page)| rows.put(StoreTree::Cells, page_key(name, page.id), page.bytes()));
        rows
    }

    /// The same rows as [`Flush::rows`], without a copy.
    pub fn borrowed_rows(&self) -> Vec<RowRef<'_>> {
        self.rows.writes.iter().map(RowRef::Write).chain(self.pages().map(RowRef::Page)).collect()
    }

    fn pages(&self) -> impl Iterator<Item = &NamedPage> {
        self.pages.iter().flat_map(|pages| pages.iter())
    }
}

/// A borrowed key-value row that a [`Flush`] writes to the store on disk: either a plain write of one key, or a changed
/// page (a part of a document's encoded data).
#[derive(Clone, Copy, Debug)]
pub enum RowRef<'a> {
    Write(&'a StoreWrite),
    Page(&'a NamedPage),
}

impl<'a> RowRef<'a> {
    pub fn tree(self) -> StoreTree {
        match self {
            Self::Write(write) => write.tree,
            Self::Page(_) => StoreTree::Cells,
        }
    }

    pub fn key(self) -> Vec<u8> {
        match self {
            Self::Write(write) => write.key.clone(),
            Self::Page((name, page)) => page_key(name, page.id),
        }
    }

    /// Compares the trees, and then the keys.
    pub fn cmp_by_key(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Write(a), Self::Write(b)) => (a.tree, &a.key).cmp(&(b.tree, &b.key)),
            // No name contains a zero byte, so this is the order of the keys.
            (Self::Page(a), Self::Page(b)) => (&a.0, a.1.id).cmp(&(&b.0, b.1.id)),
            _ => self.tree().cmp(&other.tree()).then_with(|| self.key().cmp(&other.key())),
        }
    }

    /// `None` removes the key.
    pub fn value(self) -> Option<&'a [u8]> {
        match self {
            Self::Write(write) => write.value.as_deref(),
            Self::Page((_, page)) => Some(page.bytes()),
        }
    }

    /// The approximate size of the key and the value.
    pub fn bytes(self) -> usize {
        match self {
            Self::Write(write) => write.key.len() + write.value.as_ref().map_or(0, Vec::len),
            Self::Page((name, page)) => name.len() + page.bytes().len(),
        }
    }
}

/// The trees of a store. Each is an ordered map from bytes to bytes. Its number is its *tag* on disk, so never change
/// these numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum StoreTree {
    /// The live state: pages of packed cells.
    Cells = 1,
    /// The records in which a store keeps many rows of `Cells` together. The engine never sees them.
    Runs = 2,
    /// The clock, the digests, the replica table, the cluster id and the position in the log.
    Meta = 3,
    /// The ledger of overruled values.
    History = 4,
    Audit = 5,
    Checkpoints = 6,
    /// The promises and votes of this node as a voter.
    Ballots = 7,
    /// The batches that a fenced replica wrote after its fence.
    Quarantine = 8,
}

impl StoreTree {
    /// The trees that the engine can write.
    pub const ALL: [StoreTree; 7] = [
        StoreTree::Cells,
        StoreTree::Meta,
        StoreTree::History,
        StoreTree::Audit,
        StoreTree::Checkpoints,
        StoreTree::Ballots,
        StoreTree::Quarantine,
    ];
    /// The trees to read at a start, in this order.
    pub const LOADED: [StoreTree; 6] = [
        StoreTree::Meta,
        StoreTree::Cells,
        StoreTree::History,
        StoreTree::Audit,
        StoreTree::Ballots,
        StoreTree::Quarantine,
    ];
    /// The trees that only the disk has in full. A rewrite of the store copies them, and takes all others from memory.
    pub const KEPT_IN_REWRITE: [StoreTree; 2] = [StoreTree::History, StoreTree::Audit];

    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|tree| *tree as u8 == tag)
    }

    pub fn name(self) -> &'static str {
        match self {
            StoreTree::Cells => "cells",
            StoreTree::Runs => "runs",
            StoreTree::Meta => "meta",
            StoreTree::History => "history",
            StoreTree::Audit => "audit",
            StoreTree::Checkpoints => "checkpoints",
            StoreTree::Ballots => "ballots",
            StoreTree::Quarantine => "aside",
        }
    }
}

/// A write or a removal of one key in a tree of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreWrite {
    pub tree: StoreTree,
    pub key: Vec<u8>,
    /// `None` removes the key.
    pub value: Option<Vec<u8>>,
}

impl StoreWrite {
    pub fn apply_to(&self, rows: &mut BTreeMap<(StoreTree, Vec<u8>), Vec<u8>>) {
        let key = (self.tree, self.key.clone());
        match &self.value {
            Some(value) => rows.insert(key, value.clone()),
            None => rows.remove(&key),
        };
    }
}

/// Writes that take effect together or not at all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteBatch {
    pub writes: Vec<StoreWrite>,
}

impl WriteBatch {
    pub fn put(&mut self, tree: StoreTree, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.writes.push(StoreWrite { tree, key: key.into(), value: Some(value.into()) });
    }

    pub fn remove(&mut self, tree: StoreTree, key: impl Into<Vec<u8>>) {
        self.writes.push(StoreWrite { tree, key: key.into(), value: None });
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

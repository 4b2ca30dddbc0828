//! Rebuilds the state in memory from the key-value [rows](crate::engine::rows::keys) of the store when a node starts,
//! and checks that no row is missing or changed. The replay of the write-ahead log follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::replay::{LoadedLog, LogReplay, SideRows};
use super::salvage::StoreLoss;
use crate::clock::{ClusterId, Dot, Incarnation, NodeId, ReplicaId, Slot};
use crate::document::batch::check_name;
use crate::document::codec::{ByteReader, DecodeError, decode_serde};
use crate::document::page::CellPage;
use crate::document::{Document, DocumentView, builtin};
use crate::engine::hooks::Hooks;
use crate::engine::members::fence::{self, Fence, FenceState};
use crate::engine::members::member::{self, Member};
use crate::engine::rows::journal::PortableBatch;
use crate::engine::rows::keys::{
    CLUSTER, HAS_DATA, POSITION, REQUIRED_LEVEL, RESTORED, STOPPED, WROTE, read_batch_key,
};
use crate::engine::rows::log::LogFileHeader;
use crate::engine::rows::persist::StoreTree;
use crate::engine::state::State;
use crate::history::ledger::{self, Ledger};

/// The reason why a store or its log cannot be loaded: it does not contain what this node wrote. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A row of the store cannot be decoded.
    #[error("the row {key:?} of {tree} cannot be decoded: {reason}")]
    Row {
        /// The tree that holds it.
        tree: &'static str,
        /// Its key, as text.
        key: String,
        /// What is wrong.
        reason: String,
    },
    /// A log file cannot be replayed.
    #[error("log file {file}: {reason}")]
    Log {
        /// The number of the file.
        file: u64,
        /// What is wrong.
        reason: String,
    },
    /// Parts of the stored data contradict each other.
    #[error("{0}")]
    Inconsistent(String),
}

impl LoadError {
    fn of_row(tree: StoreTree, key: &[u8], error: DecodeError) -> Self {
        let key = String::from_utf8_lossy(&key[..key.len().min(80)]).into_owned();
        Self::Row { tree: tree.name(), key, reason: error.to_string() }
    }
}

/// Rebuilds the state from the rows of a store when a node starts. Pass it the rows of the tree `meta` first, and then
/// those of the other trees. Continue with [`StoreLoader::into_replay`].
#[derive(Debug, Default)]
pub struct StoreLoader {
    loaded: LoadedStore,
    /// These rows are decoded after the replay, because the log can change them.
    side_rows: SideRows,
    digest: Option<Vec<u8>>,
    pages: PageReader,
}

/// Assembles documents from their stored pages, which are the rows of the tree `cells`. It needs no other rows, so it
/// can run on another thread than the [`StoreLoader`].
#[derive(Debug, Default)]
pub struct PageReader {
    /// The document being read. Rows are in order, so there is one document at a time.
    name: Arc<str>,
    pages: Vec<CellPage>,
    documents: Vec<(Arc<str>, Document)>,
}

/// The documents that a [`PageReader`] has assembled, in the order of their names, on their way to the [`StoreLoader`].
#[derive(Debug)]
pub struct LoadedDocuments(Vec<(Arc<str>, Document)>);

/// Everything that a node has read from its store and its write-ahead log at a start. The new replica is built from it.
#[derive(Debug, Default)]
pub struct LoadedStore {
    pub state: State,
    pub cluster: Option<ClusterId>,
    pub log: LoadedLog,
    /// The values that lost against concurrent values.
    pub(in crate::engine) ledger: Ledger,
    /// The rows of the audit. The replica reads them when it starts. They fit into memory, because a replica removes
    /// the oldest ones.
    pub audit: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The rows of the acceptor. If the store was damaged, this map is empty, and the node starts with a new acceptor.
    pub ballots: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The batches that a fenced replica wrote after its fence.
    pub(in crate::engine) quarantine: BTreeMap<(Slot, u64), Vec<u8>>,
    /// The incarnations of this node that wrote into this store.
    pub(in crate::engine) own_incarnations: BTreeSet<Incarnation>,
    /// See [`LoadedStore::has_data`].
    pub(in crate::engine) data_flag: Option<bool>,
    /// The feature level that a program needs to read the data, or 0 if the store does not say.
    pub(in crate::engine) required_level: u64,
    /// The batches of this node that were recovered from a damaged store. The node applies them again after it has
    /// caught up.
    pub salvaged: Vec<(ReplicaId, Vec<u8>)>,
    /// Details about a store that was damaged.
    pub loss: Option<StoreLoss>,
}

impl LoadedStore {
    /// True if the store has had the whole state of its cluster at some time.
    pub fn has_data(&self) -> bool {
        // The row is missing in a new store.
        self.data_flag.unwrap_or(false)
    }

    /// True if this node has left its cluster, according to its store. A member that has expired just returns.
    pub fn has_left(&self, node: &NodeId) -> bool {
        let document = self.state.document(&member::name(*node));
        let schema = builtin(member::COLLECTION).cloned().unwrap_or_default();
        let view = document.and_then(|document| DocumentView::of(document, &schema, self.state.replica_table()));
        view.map(|view| Member::from_view(&view)).is_some_and(|member| member.left && !member.has_expired())
    }

    /// Returns a reason if this node must start with an empty store. This is necessary if a quorum discarded writes
    /// that the node made in this store.
    pub fn discard_reason(&self, node: &NodeId) -> Option<String> {
        let schema = builtin(fence::COLLECTION).cloned().unwrap_or_default();
        let prefix = format!("{}/", fence::COLLECTION);
        let names = self.state.documents_from(std::ops::Bound::Included(prefix.as_str())).map(|(name, _)| name);
        let fences = names.take_while(|name| name.starts_with(&prefix)).filter_map(|name| {
            fence::of_view(name, &DocumentView::of(self.state.document(name)?, &schema, self.state.replica_table())?)
        });
        let mut discarded = fences.filter(|(replica, fence)| {
            let seq = self.state.replica_table().slot(replica).map_or(0, |slot| self.state.clock().get(slot));
            let is_own = replica.node == *node && self.own_incarnations.contains(&replica.incarnation);
            is_own && fence.state == FenceState::Discarded && fence.bars(seq)
        });
        discarded.next().map(|(_, Fence { replica, seq, by, .. })| {
            format!("a quorum discarded the writes of replica {replica} after seq {seq} (by {by})")
        })
    }

    /// Decodes a row that is not part of the state.
    pub(super) fn load_side_row(&mut self, tree: StoreTree, key: Vec<u8>, value: Vec<u8>) -> Result<(), LoadError> {
        let invalid = |error| LoadError::of_row(tree, &key, error);
        match tree {
            StoreTree::Quarantine if key == HAS_DATA => self.data_flag = Some(value == [1]),
            StoreTree::Quarantine if key == REQUIRED_LEVEL => {
                self.required_level = decode_serde(&value).map_err(invalid)?;
            }
            StoreTree::Quarantine if key == STOPPED => {}
            StoreTree::Quarantine => self.quarantine_row(&key, value).map_err(invalid)?,
            StoreTree::History if ledger::is_key(&key) => self.ledger.load_row(&key, &value).map_err(invalid)?,
            // The audit reports its own damage.
            StoreTree::Audit => _ = self.audit.insert(key, value),
            // If these rows are damaged, the node starts with a new acceptor.
            StoreTree::Ballots => _ = self.ballots.insert(key, value),
            StoreTree::Meta | StoreTree::Cells | StoreTree::Runs | StoreTree::History | StoreTree::Checkpoints => {}
        }
        Ok(())
    }

    fn quarantine_row(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), DecodeError> {
        if let Some(id) = key.strip_prefix(WROTE).and_then(|id| id.try_into().ok()) {
            self.own_incarnations.insert(Incarnation(id));
            return Ok(());
        }
        let place = read_batch_key(key)?;
        if place.0.index() >= self.state.replica_table().len() {
            return Err(DecodeError::Bounds("the replica of a quarantined batch"));
        }
        PortableBatch::decode(&value)?;
        self.quarantine.insert(place, value);
        Ok(())
    }
}

impl StoreLoader {
    pub fn load_row(&mut self, tree: StoreTree, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let invalid = |error| LoadError::of_row(tree, key, error);
        match tree {
            StoreTree::Meta => self.meta(key, value).map_err(invalid)?,
            StoreTree::Cells => {
                self.pages.read_row(key, value)?;
                let documents = self.pages.take();
                self.add_documents(documents)?;
            }
            _ => _ = self.side_rows.insert((tree, key.to_vec()), value.to_vec()),
        }
        Ok(())
    }

    /// Takes documents in the place of the rows of `cells`. All of them must come from one reader, in its order.
    pub fn add_documents(&mut self, documents: LoadedDocuments) -> Result<(), LoadError> {
        let state = &mut self.loaded.state;
        for (name, document) in documents.0 {
            let known = |dot: Dot| state.clock().covers(dot) && dot.slot().index() < state.replica_table().len();
            if !document.cells().flat_map(|cell| cell.entries()).all(|entry| known(entry.dot)) {
                let error = DecodeError::Bounds("a dot beyond the clock");
                return Err(LoadError::of_row(StoreTree::Cells, name.as_bytes(), error));
            }
            state.load_document(name, document);
        }
        Ok(())
    }

    /// The state that the rows so far give.
    pub(in crate::engine) fn state(&mut self) -> &mut State {
        &mut self.loaded.state
    }

    /// True if documents with these digests and this number of entries match the rows of `meta`.
    pub(in crate::engine) fn matches_digests(&self, values: u128, tombstone_digest: u128, entries: u64) -> bool {
        self.digest == Some(self.loaded.state.digest_row_of(values, tombstone_digest, entries))
    }

    /// Checks that no row is missing, and continues with the log.
    pub fn into_replay(mut self, hooks: Hooks) -> Result<LogReplay, LoadError> {
        let last = std::mem::take(&mut self.pages).finish()?;
        self.add_documents(last)?;
        let state = &mut self.loaded.state;
        state.finish_load();
        match &self.digest {
            Some(row) if *row != state.digest_row() => Err(LoadError::Inconsistent(
                "rows are missing or were changed: their digest differs from the stored one".into(),
            )),
            None if !state.replica_table().is_empty() || state.counts().entries > 0 => {
                Err(LoadError::Inconsistent("the digest row is missing".into()))
            }
            _ => Ok(LogReplay::new(self.loaded, self.side_rows, hooks)),
        }
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let mut reader = ByteReader::new(value);
        match key {
            CLUSTER => self.loaded.cluster = Some(ClusterId(reader.array()?)),
            b"digest" => self.digest = Some(reader.raw(value.len())?.to_vec()),
            RESTORED => self.loaded.log.restored_from = Some(String::from_utf8_lossy(reader.raw(value.len())?).into()),
            POSITION => self.loaded.log.next = Some(LogFileHeader::decode(reader.raw(value.len())?)?),
            key => self.loaded.state.load_row(key, &mut reader)?,
        }
        reader.finish()
    }
}

impl PageReader {
    pub fn read_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        self.page(key, value).map_err(|error| LoadError::of_row(StoreTree::Cells, key, error))
    }

    /// The number of documents that [`PageReader::take`] would return.
    pub fn ready_count(&self) -> usize {
        self.documents.len()
    }

    pub fn take(&mut self) -> LoadedDocuments {
        LoadedDocuments(std::mem::take(&mut self.documents))
    }

    /// Returns the remaining documents.
    pub fn finish(mut self) -> Result<LoadedDocuments, LoadError> {
        self.end_document().map_err(|error| LoadError::Inconsistent(error.to_string()))?;
        Ok(self.take())
    }

    fn page(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let (name, id) = key.split_last_chunk::<4>().ok_or(DecodeError::Truncated)?;
        let name = name.strip_suffix(&[0]).ok_or(DecodeError::Bounds("a page's key"))?;
        let name = std::str::from_utf8(name).map_err(|_| DecodeError::Utf8)?;
        let page = CellPage::from_bytes(u32::from_be_bytes(*id), value);
        let page = page.map_err(|_| DecodeError::Bounds("a page"))?;
        if self.pages.is_empty() || *name != *self.name {
            check_name(name)?;
            if *name <= *self.name {
                return Err(DecodeError::Bounds("the order of the documents"));
            }
            self.end_document()?;
            self.name = name.into();
        }
        self.pages.push(page);
        Ok(())
    }

    fn end_document(&mut self) -> Result<(), DecodeError> {
        let pages = std::mem::take(&mut self.pages);
        if !pages.is_empty() {
            let document = Document::from_pages(pages).ok_or(DecodeError::Bounds("a document's pages"))?;
            self.documents.push((self.name.clone(), document));
        }
        Ok(())
    }
}

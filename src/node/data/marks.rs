//! Lets a watch send a *mark*, the event `synced`: at that event, the reader's documents are one state of the node.
//!
//! A watch normally reads each document as it is at that moment, so its reader can have half of a transaction. Before
//! a mark, the watch therefore copies all documents that it still has to send from one snapshot, and sends these.
//!
//! # Known limits
//!
//! - The copies of all watches can take 256 MiB together. A watch that needs more delays its `synced`, also the first
//!   one, until it has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_core::document::Document;
use folkmoot_core::engine::schemas::Schemas;
use folkmoot_fleet::Host;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::read::resolve_copy_under;
use super::shared_reads::SharedDocument;
use super::snapshot::{DocumentCopy, QUICK_DOCUMENTS_MAX, Snapshot};
use crate::Broken;
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;

/// The copies of all watches may have this size together. A copy takes memory only once its original is replaced, but a
/// slow reader can keep it for that long.
const COPIED_BYTES_MAX: usize = 256 << 20;
/// Each watch has this much on top, so that slow readers cannot hold up the marks of those that keep up.
const OWN_BYTES: usize = 16 << 10;
/// The memory for the name of a change that waits to be sent.
const CHANGE_BYTES: usize = 64;

/// The memory that the copies of all watches share, in bytes.
#[derive(Debug)]
pub(super) struct CopyBudget(Arc<Semaphore>);

impl Default for CopyBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(COPIED_BYTES_MAX)))
    }
}

/// The documents that a watch sends before its next mark, all from one state.
#[derive(Debug)]
pub(super) struct PendingCopies {
    pub rules: Arc<Schemas>,
    documents: BTreeMap<Arc<str>, Document>,
    _memory: OwnedSemaphorePermit,
}

impl PendingCopies {
    /// Copies the documents with these names. Returns `None` if the memory for them is not free. The watch must then
    /// send them as they are when it gets to them, and try again afterwards.
    pub fn of(node: &DataNode, mut snapshot: Snapshot, names: &[Arc<str>]) -> Option<Self> {
        let mut copy = move || {
            let copies: Vec<DocumentCopy> = snapshot.copy(node, names);
            let mut documents = BTreeMap::new();
            documents.extend(copies);
            let bytes = documents.values().map(Document::bytes).sum::<usize>() + names.len() * CHANGE_BYTES;
            let shared_bytes = u32::try_from(bytes.saturating_sub(OWN_BYTES)).ok()?;
            let _memory = node.state.copy_budget.0.clone().try_acquire_many_owned(shared_bytes).ok()?;
            Some(Self { rules: snapshot.rules.clone(), documents, _memory })
        };
        if names.len() <= QUICK_DOCUMENTS_MAX { copy() } else { block_in_place(copy) }
    }

    /// Reads one of the documents that were asked for. `None` if it did not exist.
    pub fn read(&self, node: &DataNode, name: &str) -> Result<Option<Arc<SharedDocument>>, Broken> {
        let resolved =
            node.if_intact(|| resolve_copy_under(node, Some(&self.rules), name, self.documents.get(name)?))?;
        Ok(resolved.map(SharedDocument::new))
    }
}

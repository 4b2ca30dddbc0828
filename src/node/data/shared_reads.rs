//! Lets all watches of a changed document share one reading of it, and one encoding.
//!
//! The first watch that asks reads the document, and the others get its result until the document changes again. So
//! each watch sees the same as with a read of its own.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use folkmoot_core::document::{Address, Document};
use parking_lot::Mutex;

use super::read::is_slow_to_read;
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;
use crate::{Broken, ResolvedDocument};

/// The stored size of all kept documents. It is small, because a decoded document can be 60 times as large.
const KEPT_BYTES_MAX: usize = 2 << 20;
/// The memory of a kept read besides its fields.
const READ_BYTES: usize = 1 << 10;

/// One state of a document, which several watches may be sending.
#[derive(Debug)]
pub struct SharedDocument {
    pub(super) resolved: ResolvedDocument,
    /// Filtered watches compare states by this hash.
    pub(super) hash: OnceLock<u64>,
    text: OnceLock<Arc<String>>,
}

impl SharedDocument {
    pub(super) fn new(resolved: ResolvedDocument) -> Arc<Self> {
        Arc::new(Self { resolved, hash: OnceLock::new(), text: OnceLock::new() })
    }

    /// See [`ResolvedDocument::etag`].
    pub fn etag(&self) -> &str {
        &self.resolved.etag
    }

    /// Copies the document only if it is shared.
    pub fn into_resolved(self: Arc<Self>) -> ResolvedDocument {
        Arc::try_unwrap(self).map_or_else(|shared| shared.resolved.clone(), |own| own.resolved)
    }

    /// The result of `encode`, which runs only for the first caller. So all callers must encode alike.
    pub fn into_text(self: Arc<Self>, encode: impl FnOnce(ResolvedDocument) -> String) -> Arc<String> {
        match Arc::try_unwrap(self) {
            Ok(Self { text, resolved, .. }) => text.into_inner().unwrap_or_else(|| Arc::new(encode(resolved))),
            Err(shared) => shared.text.get_or_init(|| Arc::new(encode(shared.resolved.clone()))).clone(),
        }
    }
}

/// The documents that watches have read last.
#[derive(Debug, Default)]
pub(super) struct SharedReads {
    kept: Mutex<KeptReads>,
    /// The number of documents that watches have really read.
    count: AtomicU64,
}

#[derive(Debug, Default)]
struct KeptReads {
    by_name: HashMap<Box<str>, Arc<KeptRead>>,
    bytes: usize,
}

#[derive(Debug)]
struct KeptRead {
    /// The position of the ring before the read.
    position: u64,
    circumstances: Circumstances,
    bytes: usize,
    is_slow: bool,
    result: OnceLock<Result<Option<Arc<SharedDocument>>, Broken>>,
}

/// What changes the result of a read although the document stays the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Circumstances {
    rule_changes: u64,
    has_quorum: bool,
}

impl SharedReads {
    /// Frees the kept documents.
    pub fn clear(&self) {
        let kept = std::mem::take(&mut *self.kept.lock());
        drop(kept);
    }
}

/// Reads a document that has changed, as it is now. `None` if it does not exist.
pub(super) fn read_changed(node: &DataNode, address: &Address) -> Result<Option<Arc<SharedDocument>>, Broken> {
    let Some(kept) = find_or_add(node, address.as_str())? else { return read_alone(node, address) };
    let mut is_first = false;
    let read = || {
        is_first = true;
        read_alone(node, address)
    };
    // The wait for another watch's read must not hold up the other tasks of this thread.
    let may_wait_long = kept.is_slow && kept.result.get().is_none();
    let result =
        if may_wait_long { block_in_place(|| kept.result.get_or_init(read)) } else { kept.result.get_or_init(read) };
    // A field expires without a change.
    let can_expire = matches!(result, Ok(Some(document)) if !document.resolved.view.ttl_ms.is_empty());
    if can_expire && !is_first { read_alone(node, address) } else { result.clone() }
}

/// Like [`read_changed`], for a document that other watches are unlikely to need.
pub(super) fn read_alone(node: &DataNode, address: &Address) -> Result<Option<Arc<SharedDocument>>, Broken> {
    node.state.shared_reads.count.fetch_add(1, Ordering::Relaxed);
    Ok(node.read(address)?.document.map(SharedDocument::new))
}

/// The read of the document's present state, which may not have begun. `None` if it cannot be shared.
fn find_or_add(node: &DataNode, name: &str) -> Result<Option<Arc<KeptRead>>, Broken> {
    if node.requester.hides_copied_results(name) {
        return Ok(None);
    }
    // The ring changes only under the replica's lock. So a read never replaces one of a later position.
    let replica = node.read_data()?;
    let ring = &node.inner.ring;
    let circumstances =
        Circumstances { rule_changes: replica.schemas().rule_changes(), has_quorum: replica.membership().has_quorum() };
    let mut kept = node.state.shared_reads.kept.lock();
    if let Some(read) = kept.by_name.get(name)
        && read.circumstances == circumstances
        && !ring.may_have_changed(name, read.position)
    {
        return Ok(Some(read.clone()));
    }
    let stored = replica.state().document(name);
    let is_slow = stored.is_some_and(|stored| is_slow_to_read(&replica, stored));
    let bytes = READ_BYTES + stored.map_or(0, Document::live_bytes);
    if bytes > KEPT_BYTES_MAX {
        return Ok(None);
    }
    let read =
        Arc::new(KeptRead { position: ring.newest_position(), circumstances, bytes, is_slow, result: OnceLock::new() });
    let dropped = kept.insert(name, read.clone());
    // Freeing large documents must not hold up writers.
    drop((kept, replica));
    drop(dropped);
    Ok(Some(read))
}

impl KeptReads {
    /// Returns the reads that had to go.
    fn insert(&mut self, name: &str, read: Arc<KeptRead>) -> Vec<Arc<KeptRead>> {
        let mut dropped = Vec::from_iter(self.by_name.remove(name));
        self.bytes -= dropped.first().map_or(0, |old| old.bytes);
        // Watches that keep up need a read only for a moment, so it does not pay to choose among the old ones.
        if self.bytes + read.bytes > KEPT_BYTES_MAX {
            dropped.extend(self.by_name.drain().map(|(_, old)| old));
            self.bytes = 0;
        }
        self.bytes += read.bytes;
        self.by_name.insert(name.into(), read);
        dropped
    }
}

/// The number of documents that watches have read so far, for their tests.
pub fn count_reads(node: &DataNode) -> u64 {
    node.state.shared_reads.count.load(Ordering::Relaxed)
}

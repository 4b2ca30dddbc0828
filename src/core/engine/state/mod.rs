//! The replicated data in this node's memory: the documents, a version vector (the *clock*) that covers the dots of all
//! ops applied to them, and the indexes and digests derived from both.
//!
//! The main rule: *if the clock covers a dot and no document has an entry with that dot, the entry was removed or
//! replaced.* Three functions change cells. [`State::apply`] applies a live op. `change_cell` changes a cell without an
//! op, and logs the difference: catch-ups, repairs and the replay of the log use it. [`State::raise_floor`] drops old
//! tombstones. All three end in `edit_cell`, which updates fingerprint, index and counts together with the entries, but
//! logs nothing.
//!
//! All fields are private. The `clock` moves only in three methods, and other parts learn of changes from the `feed`.
//! While a catch-up is joined in [`slices`], readers get the documents, the digests and the counts from before it.
//!
//! Nothing here decides if an op may be applied. See [`live`](super::gossip::live) and [`pull`](super::sync::pull).

mod clock;
mod conflicts;
mod feed;
mod garbage;
mod index;
pub(super) mod join;
mod rows;
pub(super) mod slices;
mod snapshot;
mod table;
mod version;
mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use conflicts::ConflictState;
use index::DotIndex;
use join::zip_by_dot;
use rows::DirtyRows;
use slices::{JoinInProgress, Joiner, shown_document, shown_version};
use table::{DocumentNameIndex, DocumentTable};

use super::fingerprint::{self, Fingerprint, ShardSet};
use super::hooks::{Hooks, Mutant};
use super::message::Digests;
use crate::clock::{Clock, Dot, HybridTime, ReplicaTable, Slot};
use crate::crdt::cell::{apply_op, is_removed_shares};
use crate::crdt::creation;
use crate::document::batch::OpRef;
use crate::document::codec::ByteWriter;
use crate::document::excerpt::{RegisterPaths, register_of};
use crate::document::kinds::possible_kind_conflicts;
use crate::document::packed::{CellPosition, TouchedPages};
use crate::document::page::packed_len;
use crate::document::view::EXISTENCE_KEY;
use crate::document::{CellRef, Document, EntryRef};
use crate::engine::rows::journal::Journal;

pub(super) use conflicts::NewSibling;
pub(super) use feed::{ChangeFeed, FeedEntry};
pub use garbage::{Leftovers, LeftoversSince};
pub(super) use index::DotIndexWalk;
pub(super) use rows::ReplicaMark;
pub use slices::JoinStage;
pub(super) use snapshot::{DocumentCursor, NamedDocument};
pub use version::{StateVersion, VersionDifference};

/// The memory of a document without its cells and its name. Its reference counts take 32 bytes, the maps of names about
/// 56, and the index of dots 12.
const DOCUMENT_BYTES: usize = size_of::<StoredDocument>() + 100;
/// The list of added dots keeps this capacity. A start can add millions.
const ADDED_KEPT: usize = 1_024;

/// A document as the state holds it, with its name and the facts that the state caches about it.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredDocument {
    pub name: Arc<str>,
    hash: u64,
    pub document: Document,
    visible: bool,
    /// True if the name is in [`State::deleted`].
    is_deleted: bool,
    /// True if the document has an expiry mark.
    is_expiring: bool,
    conflict: ConflictState,
    /// The position of the feed after the last change of its pages, or 0.
    changed_at: u64,
}

const _: () = assert!(size_of::<StoredDocument>() <= 64);

/// The size of the state, as numbers of visible documents, cells, entries and tombstones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateCounts {
    pub documents: usize,
    pub cells: usize,
    pub entries: usize,
    pub tombstones: usize,
}

/// All documents of this node, with the version vector of the ops that they include, and the indexes and digests
/// derived from both.
#[derive(Debug, Default)]
pub struct State {
    replica_table: ReplicaTable,
    clock: clock::StateClock,
    floor: Clock,
    latest: HybridTime,
    stored: DocumentTable,
    free: Vec<u32>,
    by_name: DocumentNameIndex,
    /// The names of all documents except those in `deleted`.
    ordered: BTreeMap<Arc<str>, u32>,
    /// The names of the deleted and the expired documents. While a member is away, they can far outnumber the others.
    /// So they have their own map, which readers never visit.
    deleted: BTreeMap<Arc<str>, u32>,
    index: DotIndex,
    /// The dot of each tombstone, with the number of its document.
    removals: BTreeMap<Dot, u32>,
    fingerprint: Fingerprint,
    /// A sum like `fingerprint`, but over the tombstones. Nodes with the same data may have different sums. On one
    /// node, the sums in memory and on disk must be equal.
    tombstone_digest: u128,
    counts: StateCounts,
    /// The size of all cells and names.
    content_bytes: usize,
    visible: BTreeMap<Box<str>, usize>,
    /// The documents with an expiry mark.
    marked: BTreeSet<Arc<str>>,
    leftovers: Leftovers,
    dirty: DirtyRows,
    journal: Journal,
    feed: ChangeFeed,
    /// How often a cell has lost a value without getting a new one.
    values_removed: u64,
    added: Vec<(Dot, u32)>,
    /// Documents with a contested register that has siblings.
    contested: BTreeSet<Arc<str>>,
    /// Registers that have values of several types, or edits inside an object that may compete, by document.
    mixed: BTreeMap<Arc<str>, RegisterPaths>,
    /// The registers that have changed since the last check for conflicts, by document. A document is missing here if its
    /// next check must look at all registers.
    stale_registers: BTreeMap<Arc<str>, RegisterPaths>,
    /// The documents and registers with edits inside an object that have changed since `mixed` was updated for them.
    edited_objects: BTreeSet<(Arc<str>, Box<str>)>,
    join: Option<Box<JoinInProgress>>,
    /// Buffers that are kept between calls, so that applying an op does not allocate new ones.
    scratch: Vec<u8>,
    scratch_old: Vec<u8>,
    hooks: Hooks,
}

impl State {
    /// The replicas that this node has heard of, by their slots.
    pub fn replica_table(&self) -> &ReplicaTable {
        &self.replica_table
    }

    /// The collection floor. Tombstones that it covers may have been deleted (rule R3).
    pub fn floor(&self) -> &Clock {
        shown_version(self).map_or(&self.floor, |shown| &shown.floor)
    }

    /// `None` unless a catch-up is being joined.
    pub fn join_stage(&self) -> Option<JoinStage> {
        self.join.as_ref().map(|join| if join.shown.is_some() { JoinStage::Hidden } else { JoinStage::Revealed })
    }

    /// The latest stamp of all ops that the clock covers, including replaced ones.
    pub(super) fn latest_stamp(&self) -> HybridTime {
        self.latest
    }

    /// The changes that wait for the next commit.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// See [`Journal::restart`].
    pub(super) fn restart_journal(&mut self, bytes_max: usize) -> Option<ByteWriter> {
        self.journal.restart(bytes_max)
    }

    /// Makes the next commit write directly to the store.
    pub(super) fn stop_journal(&mut self) {
        self.journal.stop();
    }

    pub(super) fn set_hooks(&mut self, hooks: Hooks) {
        self.hooks = hooks;
    }

    /// True if a test has planted this bug.
    pub(super) fn planted(&self, mutant: Mutant) -> bool {
        self.hooks.planted(mutant)
    }

    /// Hashes of the clock and of the data, to compare nodes.
    pub fn digests(&self) -> Digests {
        Digests { clock: self.clock_digest(), state: self.digest() }
    }

    pub fn document(&self, name: &str) -> Option<&Document> {
        Some(&shown_document(self, self.find(name)?)?.document)
    }

    /// Returns true if readers see the document.
    pub fn is_visible(&self, name: &str) -> bool {
        self.find(name).is_some_and(|at| self.visible_by_number(at).is_some())
    }

    /// The documents with names at or after `from`, in order. Includes hidden documents.
    pub fn documents_from<'a>(
        &'a self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> + use<'a> {
        let mut others = self.ordered.range::<str, _>((from, Bound::Unbounded)).peekable();
        let mut deleted = self.deleted.range::<str, _>((from, Bound::Unbounded)).peekable();
        // The deleted documents have a map of their own, so merge the two sorted sequences.
        let names = std::iter::from_fn(move || match (others.peek(), deleted.peek()) {
            (Some((other, _)), Some((gone, _))) if gone < other => deleted.next(),
            (Some(_), _) => others.next(),
            (None, _) => deleted.next(),
        });
        names.filter_map(|(name, at)| Some((name, &shown_document(self, *at)?.document)))
    }

    /// The documents of one collection, in order of names. Includes hidden documents.
    pub fn collection<'a>(&'a self, collection: &str) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> + use<'a> {
        let prefix = format!("{collection}/");
        self.documents_from(Bound::Included(&prefix)).take_while(move |(name, _)| name.starts_with(&prefix))
    }

    /// The number of visible documents of each collection, in order.
    pub fn collections(&self) -> impl Iterator<Item = (&str, usize)> {
        let visible = shown_version(self).map_or(&self.visible, |shown| &shown.visible);
        visible.iter().filter(|(_, count)| **count > 0).map(|(name, count)| (&**name, *count))
    }

    pub fn counts(&self) -> StateCounts {
        let counts = shown_version(self).map_or(self.counts, |shown| shown.counts);
        StateCounts { documents: self.collections().map(|(_, count)| count).sum(), ..counts }
    }

    /// The digest of the state: equal clocks must mean equal digests.
    pub fn digest(&self) -> u128 {
        shown_version(self).map_or(self.fingerprint.total(), |shown| shown.digest)
    }

    /// An estimate of the memory that the state takes, bytes.
    pub fn bytes(&self) -> usize {
        // The allocator rounds sizes up, and pages have spare capacity.
        self.content_bytes + self.content_bytes / 8 + self.by_name.len() * DOCUMENT_BYTES
    }

    /// The changes that some reader may not have seen yet.
    pub(super) fn feed(&self) -> &ChangeFeed {
        &self.feed
    }

    /// Returns the changes after a reader's position, and moves the position to the end of the feed.
    pub(super) fn read_changes(&mut self, position: &mut u64) -> &mut [FeedEntry] {
        self.track_edited_objects();
        self.feed.read(position)
    }

    /// Drops the changes up to the lowest position of any reader. Without readers, pass `u64::MAX`.
    pub fn forget_changes(&mut self, position: u64) {
        self.feed.forget(position);
    }

    /// Notes that readers may see other values of a document, although no cell has changed.
    pub(super) fn mark_values_changed(&mut self, name: &str) {
        if let Some(number) = self.find(name) {
            self.feed_entry(number).has_new_values = true;
        }
    }

    /// Rises whenever a cell loses a value without getting a new one.
    pub(super) fn values_removed(&self) -> u64 {
        self.values_removed
    }

    /// Applies one op: removes the entries that it supersedes, and adds the op's own entry (rule R5). The caller checks
    /// rule R1 before this call. Afterwards it updates the clock and logs the batch.
    pub fn apply(&mut self, dot: Dot, op: &OpRef<'_>) {
        match shown_version(self) {
            None => _ = self.apply_to_table(dot, op),
            Some(_) => Joiner(self).apply_to_both_versions(dot, op),
        }
    }

    /// Returns the number of the document.
    fn apply_to_table(&mut self, dot: Dot, op: &OpRef<'_>) -> u32 {
        let at = self.find_or_create(op.document);
        let new = EntryRef { dot, at: op.at, value: op.value };
        let detectors = self.hooks.planted(Mutant::ApplyResolves);
        self.edit_cell(at, op.key, |old, packed| {
            apply_op(old, &op.supersedes, new, packed);
            if detectors
                && let Some(latest) = (CellRef { key: op.key, packed }).live_entries().max_by_key(|entry| entry.at)
            {
                let mut kept = Vec::new();
                latest.encode_into(&mut kept);
                *packed = kept;
            }
        });
        self.index_new_dots();
        at
    }

    /// True if a value or a tombstone of this replica is left.
    pub fn has_entries_of(&self, slot: Slot) -> bool {
        self.index.live_count(slot) > 0
    }

    /// True if the replica has written ops, but none of its entries is left.
    fn is_superseded(&self, slot: Slot, clock: &Clock) -> bool {
        clock.get(slot) > 0 && !self.has_entries_of(slot)
    }

    /// The names of the documents that may hold an op of this replica with a seq in the range `(low, high]`.
    pub fn names_with_ops(&self, slot: Slot, low: u64, high: u64) -> Vec<Arc<str>> {
        let [low, high] = [low, high].map(|seq| Clock::from_iter([(slot, seq)]));
        self.index.documents_between(&low, &high).into_iter().map(|at| self.stored(at).name.clone()).collect()
    }

    /// The numbers of the documents that may hold a dot in the range `(low, high]`, for work in slices.
    pub(super) fn walk(&self, low: &Clock, high: &Clock) -> DotIndexWalk {
        self.index.walk(low, high)
    }

    /// The shards of documents that may hold a dot above `clock`. Returns all shards if the answer would take more than
    /// `most` visits.
    pub fn shards_above(&self, clock: &Clock, most: usize) -> ShardSet {
        let mut walk = self.index.walk(clock, self.clock());
        let shards = walk.by_ref().take(most).map(|at| fingerprint::shard_of(self.stored[at as usize].hash)).collect();
        if walk.next().is_none() { shards } else { (0..fingerprint::SHARDS).collect() }
    }

    /// Four bytes of the digest of each shard. They are enough to notice that two shards differ.
    pub fn shard_digests(&self) -> Vec<u32> {
        (0..fingerprint::SHARDS).map(|shard| self.fingerprint.shard(shard) as u32).collect()
    }

    /// The document with the number `at`, and its name.
    pub(super) fn stored(&self, at: u32) -> &StoredDocument {
        &self.stored[at as usize]
    }

    /// Takes a document from the store, and derives all other data from its cells. The name must be new. No search
    /// finds the document before [`State::finish_load`], which lists all names at once.
    pub(super) fn load_document(&mut self, name: Arc<str>, document: Document) {
        let at = self.stored.grow();
        let hash = fingerprint::document_hash(&name);
        self.content_bytes += name.len();
        self.stored[at as usize] = StoredDocument { name, hash, ..StoredDocument::default() };
        let empty = Document::default();
        let mut has_hidden = false;
        for cell in document.cells() {
            self.update_derived(at, cell.key, empty.entries_of(cell.key), cell.packed);
            has_hidden |= is_removed_shares(cell.key) || crate::document::leftovers::are_in_cell(&document, cell);
        }
        let mixed = possible_kind_conflicts(&document);
        self.stored[at as usize].document = document;
        self.update_visibility(at, EXISTENCE_KEY);
        if has_hidden || !self.stored[at as usize].visible {
            self.queue_leftover_check(at);
        }
        for key in &mixed {
            self.track_mixed_types(at, key, true);
        }
    }

    /// Makes the next flush write the whole state. A state that did not come from the store needs this.
    pub(super) fn mark_all_dirty(&mut self) {
        self.dirty = DirtyRows::default();
        for (stored, at) in self.stored.iter().zip(0..) {
            for page in stored.document.pages() {
                self.dirty.mark_page_dirty(at, page.id);
            }
        }
    }

    /// Replaces the entries of a cell. `change` gets the old entries, and writes the new ones into an empty buffer.
    fn edit_cell(&mut self, at: u32, key: &[u8], change: impl FnOnce(&[u8], &mut Vec<u8>)) {
        let mut old = std::mem::take(&mut self.scratch_old);
        let mut new = std::mem::take(&mut self.scratch);
        old.clear();
        new.clear();
        let document = &self.stored[at as usize].document;
        let position = document.seek(key);
        old.extend_from_slice(document.entries_at(position, key));
        change(&old, &mut new);
        if old != new {
            let gained = self.update_derived(at, key, &old, &new);
            self.put_cell(at, position, key, &new);
            self.track_mixed_types(at, key, gained);
            self.track_overruled_edits(at, key, new.len() < old.len());
            if self.leftovers.may_change(self.stored(at), CellRef { key, packed: &old }, CellRef { key, packed: &new })
            {
                self.queue_leftover_check(at);
            }
            self.queue_for_detection(at, || register_of(key));
        }
        self.scratch_old = old;
        self.scratch = new;
    }

    fn put_cell(&mut self, at: u32, position: CellPosition, key: &[u8], packed: &[u8]) {
        let stored = &mut self.stored[at as usize];
        match stored.document.put_at(position, key, packed) {
            TouchedPages::Page(id) => self.dirty.mark_page_dirty(at, id),
            TouchedPages::Split(low, high) => {
                self.dirty.mark_page_dirty(at, low);
                self.dirty.mark_page_dirty(at, high);
            }
            TouchedPages::Gone(id) => self.dirty.mark_page_removed(&stored.name, id),
            TouchedPages::Nothing => {}
        }
        let is_news = self.on_cell_changed(at, key);
        let stored = &mut self.stored[at as usize];
        let change = self.feed.entry(&stored.name, at);
        change.notifies_watchers = change.notifies_watchers || is_news;
        change.has_new_values = true;
        change.pages_since.get_or_insert(stored.changed_at);
        stored.changed_at = self.feed.end();
    }

    /// The entry of the feed for a change of the document with this number.
    fn feed_entry(&mut self, at: u32) -> &mut FeedEntry {
        self.feed.entry(&self.stored[at as usize].name, at)
    }

    /// Updates fingerprint, index and counts when the entries of a cell change from `old` to `new`. Both are in order
    /// of dots. Returns whether the cell gained its first value.
    fn update_derived(&mut self, at: u32, key: &[u8], old: &[u8], new: &[u8]) -> bool {
        let cell_hash = fingerprint::cell_hash(self.stored[at as usize].hash, key);
        let old = CellRef { key, packed: old };
        let new = CellRef { key, packed: new };
        // The number of entries with a value, before and after the change.
        let mut had = 0u32;
        let mut has = 0u32;
        let mut has_new_value = false;
        for pair in
            zip_by_dot(old.entries().map(|entry| (entry.dot, entry)), new.entries().map(|entry| (entry.dot, entry)))
        {
            had += u32::from(pair.0.is_some_and(|entry| entry.value.is_some()));
            has += u32::from(pair.1.is_some_and(|entry| entry.value.is_some()));
            match pair {
                (Some(gone), None) => self.update_derived_for_entry(at, (key, cell_hash), &gone, false),
                (None, Some(new)) => {
                    has_new_value |= new.value.is_some();
                    self.update_derived_for_entry(at, (key, cell_hash), &new, true);
                }
                _ => {}
            }
        }
        self.values_removed += u64::from(has < had && !has_new_value);
        self.counts.cells = self.counts.cells + usize::from(old.packed.is_empty()) - usize::from(new.packed.is_empty());
        let bytes = |cell: CellRef<'_>| if cell.packed.is_empty() { 0 } else { packed_len(&cell) };
        self.content_bytes = self.content_bytes + bytes(new) - bytes(old);
        if had > 1 || has > 1 {
            self.track_siblings(at, old, new, (had > 1, has > 1));
        }
        had == 0 && has > 0
    }

    /// Adds one entry to fingerprint, index and counts, or takes it out of them.
    fn update_derived_for_entry(
        &mut self,
        at: u32,
        (key, cell_hash): (&[u8], u64),
        entry: &EntryRef<'_>,
        is_new: bool,
    ) {
        let hash = self.entry_hash(entry, key, cell_hash);
        let hash = if is_new { hash } else { hash.wrapping_neg() };
        let tombstones = usize::from(entry.value.is_none());
        if is_new {
            self.latest = self.latest.max(entry.at);
            self.counts.entries += 1;
            self.counts.tombstones += tombstones;
            self.added.push((entry.dot, at));
        } else {
            self.counts.entries -= 1;
            self.counts.tombstones -= tombstones;
            self.index.forget(entry.dot, at);
        }
        if entry.value.is_none() {
            self.tombstone_digest = self.tombstone_digest.wrapping_add(hash);
            _ = if is_new { self.removals.insert(entry.dot, at) } else { self.removals.remove(&entry.dot) };
        } else if is_new || !self.hooks.planted(Mutant::DigestForgetsRemoves) {
            self.fingerprint.add(self.stored[at as usize].hash, hash);
        }
    }

    pub(super) fn entry_hash(&self, entry: &EntryRef<'_>, key: &[u8], cell_hash: u64) -> u128 {
        let replica = self.clock_digests().replica_hash(entry.dot.slot());
        let value = creation::value_for_digest(key, entry.value.unwrap_or_default());
        fingerprint::entry_hash(replica, entry.dot.seq(), cell_hash, entry.at, value)
    }

    /// Updates the index with the dots that are new since the last call.
    fn index_new_dots(&mut self) {
        let mut added = std::mem::take(&mut self.added);
        if added.len() > 1 {
            added.sort_unstable();
        }
        for (dot, at) in added.drain(..) {
            self.index.push(dot, at);
        }
        added.shrink_to(ADDED_KEPT);
        self.added = added;
    }

    fn find(&self, name: &str) -> Option<u32> {
        self.by_name.find(fingerprint::document_hash(name), name, &self.stored)
    }

    fn find_or_create(&mut self, name: &str) -> u32 {
        if let Some(at) = self.find(name) {
            return at;
        }
        let hash = fingerprint::document_hash(name);
        let name: Arc<str> = name.into();
        let at = self.free.pop().unwrap_or_else(|| self.stored.grow());
        self.stored[at as usize] = StoredDocument { name: name.clone(), hash, ..StoredDocument::default() };
        self.by_name.insert(at, &self.stored);
        self.content_bytes += name.len();
        self.ordered.insert(name, at);
        at
    }

    /// Frees the place in the table of a document that has no cells left. The document's name stays readable there
    /// until another document takes the place.
    fn release_if_empty(&mut self, at: u32) {
        let stored = &self.stored[at as usize];
        if !stored.document.is_empty() || shown_document(self, at).is_some() {
            return;
        }
        if self.by_name.remove(at, stored.hash) {
            if stored.changed_at > 0 {
                self.feed.entry(&stored.name, at).is_gone = true;
            }
            self.deleted.remove(&stored.name).or_else(|| self.ordered.remove(&stored.name));
            self.content_bytes -= stored.name.len();
            self.free.push(at);
        }
    }
}

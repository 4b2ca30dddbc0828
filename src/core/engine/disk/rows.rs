//! The state as rows of a store: which rows to write after a change, and how to load them at a start.
//!
//! | tree | key | value |
//! |---|---|---|
//! | `meta` | `cluster` | cluster id, 16 bytes |
//! | `meta` | `replica/` slot u32 BE | replica id, seq, its chain's head (seq and hash), seq in the floor, recency u32 |
//! | `meta` | `log` | the [`Header`] of the first log file that the store lacks |
//! | `meta` | `latest` | the latest stamp of any op, u64 |
//! | `meta` | `digest` | clock digest, state digest, digest of the removal records, number of entries |
//! | `meta` | `restored` | the id of the checkpoint from which this store was restored, if any |
//! | `cells` | document, 0, page id u32 BE | the page's bytes |
//! | `history` | see [`ledger`] | one of several concurrent values |
//! | `audit` | see [`row`](crate::history::audit::row) | a record or an [anchor](crate::engine::audit::anchors) |
//! | `ballots` | see [`consensus`](crate::engine::consensus) | the promises and votes of this node as a voter |
//! | `aside` | slot u32 BE, first seq u64 BE | a signed batch beyond a fence, with full replica ids |
//! | `aside` | `wrote/` incarnation | empty. This incarnation of the node wrote into this store |
//! | `aside` | `estate` | the replicas whose shares the next start may [inherit](crate::engine::inheritance) |
//! | `aside` | `has-data` | u8. 1 if the store has got the data of its cluster, otherwise 0 |
//!
//! The digests are written in the same atomic step as the pages. So if the disk silently loses a page, the node notices
//! the loss at its next start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::log::Header;
use super::persist::{Flush, Tree};
use super::replay::{LoadedLog, Replay, SideRows};
use crate::clock::{Clock, ClusterId, Dot, HybridTime, Incarnation, ReplicaId, Slot};
use crate::document::Document;
use crate::document::batch::check_name;
use crate::document::codec::{DecodeError, FORMAT_VERSION, Reader, Writer, decode_serde};
use crate::document::page::Page;
use crate::engine::audit::Loss;
use crate::engine::hooks::Hooks;
use crate::engine::inheritance::{STOPPED, StoppedReplicas};
use crate::engine::members::fence::WROTE;
use crate::engine::members::has_data::HAS_DATA;
use crate::engine::state::State;
use crate::history::ledger::{self, Ledger};

/// A flush is due when this many pages have changed. Small ops on many pages could otherwise make a huge flush.
const FLUSH_PAGES: usize = 16_384;

/// Pages and rows that changed since they were last written out.
#[derive(Debug, Default)]
pub(in crate::engine) struct DirtyRows {
    pages: Vec<(u32, u32)>,
    gone: Vec<Vec<u8>>,
    written: ReplicaMark,
    /// The number of changed pages when duplicates were last removed from `pages`.
    distinct_pages: usize,
}

/// The rows of the replicas at one moment. The default has none. The head of a chain changes only with its seq.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct ReplicaMark {
    slots: usize,
    clock: Clock,
    floor: Clock,
}

impl DirtyRows {
    /// True if there are enough changes for a flush.
    pub fn is_full(&self) -> bool {
        self.distinct_pages + self.gone.len() >= FLUSH_PAGES
    }

    pub fn page(&mut self, document: u32, page: u32) {
        if self.pages.last() == Some(&(document, page)) {
            return;
        }
        self.pages.push((document, page));
        // Between two flushes, the same pages are added many times. Remove duplicates, so that the list grows to at
        // most twice the number of distinct pages.
        if self.pages.len() > (2 * self.distinct_pages).max(4096) {
            self.remove_duplicates();
            self.distinct_pages = self.pages.len();
        }
    }

    fn remove_duplicates(&mut self) {
        // One number sorts without branches, which is faster than a pair.
        self.pages.sort_unstable_by_key(|(document, page)| u64::from(*document) << 32 | u64::from(*page));
        self.pages.dedup();
    }

    pub fn gone(&mut self, name: &Arc<str>, page: u32) {
        self.gone.push(page_key(name, page));
    }
}

pub(in crate::engine) fn page_key(name: &str, page: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.len() + 5);
    key.extend_from_slice(name.as_bytes());
    key.push(0);
    key.extend_from_slice(&page.to_be_bytes());
    key
}

/// The cluster id is stored under this key in `meta`.
pub const CLUSTER: &[u8] = b"cluster";
/// The position of the store in the log is stored under this key in `meta`.
pub const POSITION: &[u8] = b"log";
/// The id of the checkpoint from which the store was restored is stored under this key in `meta`.
pub(super) const RESTORED: &[u8] = b"restored";

fn replica_key(slot: Slot) -> Vec<u8> {
    [b"replica/".as_slice(), &slot.0.to_be_bytes()].concat()
}

/// The key of the quarantined batch that starts at `first`.
pub(in crate::engine) fn batch_key(slot: Slot, first: u64) -> Vec<u8> {
    [slot.0.to_be_bytes().as_slice(), &first.to_be_bytes()].concat()
}

fn read_batch_key(key: &[u8]) -> Result<(Slot, u64), DecodeError> {
    let (slot, first) = key.split_first_chunk::<4>().ok_or(DecodeError::Truncated)?;
    let first = first.try_into().map_err(|_| DecodeError::Bounds("a batch's key"))?;
    let slot = Slot(u32::from_be_bytes(*slot));
    if slot.0 > Slot::MAX { Err(DecodeError::Bounds("a slot")) } else { Ok((slot, u64::from_be_bytes(first))) }
}

/// A signed batch with full replica ids, so that it can be read without the replica table. The format is: version,
/// first, count, signature, ops.
#[derive(Debug, Clone, Copy)]
pub struct PortableBatch<'a> {
    pub first: u64,
    pub count: usize,
    pub signature: [u8; 64],
    pub ops: &'a [u8],
}

impl<'a> PortableBatch<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new();
        writer.u8(FORMAT_VERSION);
        writer.varint(self.first);
        writer.varint(self.count as u64);
        writer.raw(&self.signature);
        writer.raw(self.ops);
        writer.bytes
    }

    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            FORMAT_VERSION => {}
            version => return Err(DecodeError::Version(version)),
        }
        Self::new(reader.varint()?, reader.varint()?, reader.array()?, reader.rest())
    }

    /// Fails if the numbers are out of range.
    pub fn new(first: u64, count: u64, signature: [u8; 64], ops: &'a [u8]) -> Result<Self, DecodeError> {
        // An op has at least five bytes.
        let fits = (1..=ops.len() as u64 / 5).contains(&count) && first > 0 && first <= Dot::SEQ_MAX - count;
        if !fits {
            return Err(DecodeError::Bounds("a batch's header"));
        }
        Ok(Self { first, count: count as usize, signature, ops })
    }

    pub fn last(&self) -> u64 {
        self.first + self.count as u64 - 1
    }
}

impl State {
    /// Takes all rows that changed since the last call. Together they are a consistent image of the current state.
    pub(in crate::engine) fn take_rows(&mut self, flush: &mut Flush) {
        let rows = &mut flush.rows;
        self.dirty.distinct_pages = 0;
        for key in std::mem::take(&mut self.dirty.gone) {
            rows.remove(Tree::Cells, key);
        }
        self.dirty.remove_duplicates();
        flush.pages.reserve_exact(self.dirty.pages.len());
        for dirty in std::mem::take(&mut self.dirty.pages).chunk_by(|a, b| a.0 == b.0) {
            // Visit the pages once. A search for each id would take quadratic time in a large set.
            let (at, stored) = (dirty[0].0, self.stored(dirty[0].0));
            for page in stored.document.pages().iter().filter(|page| dirty.binary_search(&(at, page.id)).is_ok()) {
                flush.pages.push((stored.name.clone(), page.clone()));
            }
        }
        self.note_clock();
        for (key, row) in self.meta_rows_since(&self.dirty.written) {
            flush.rows.put(Tree::Meta, key, row);
        }
        self.dirty.written = self.replica_mark();
    }

    pub(in crate::engine) fn replica_mark(&self) -> ReplicaMark {
        ReplicaMark { slots: self.replica_table.len(), clock: self.clock.clone(), floor: self.floor.clone() }
    }

    /// All rows of `meta` that describe the state, as keys and values.
    pub(in crate::engine) fn meta_rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.meta_rows_since(&ReplicaMark::default())
    }

    /// Like [`State::meta_rows`], without the replicas that have not changed since `mark`.
    pub(in crate::engine) fn meta_rows_since(&self, mark: &ReplicaMark) -> Vec<(Vec<u8>, Vec<u8>)> {
        let changed = self.clock.differences(&mark.clock).chain(self.floor.differences(&mark.floor));
        let changed = BTreeSet::from_iter(changed.map(|(slot, ..)| slot).filter(|slot| slot.index() < mark.slots));
        let new = (mark.slots as u32..self.replica_table.len() as u32).map(Slot);
        let replicas = changed.into_iter().chain(new).map(|slot| (replica_key(slot), self.replica_row(slot)));
        let others =
            [(b"latest".to_vec(), self.latest.0.to_le_bytes().to_vec()), (b"digest".to_vec(), self.digest_row())];
        replicas.chain(others).collect()
    }

    fn replica_row(&self, slot: Slot) -> Vec<u8> {
        let (mut writer, (head_seq, head)) = (Writer::new(), self.head(slot));
        writer.raw(&self.replica_table.id(slot).to_bytes());
        writer.u64(self.clock.get(slot));
        writer.u64(head_seq);
        writer.raw(&head);
        writer.u64(self.floor.get(slot));
        writer.raw(&self.recency(slot).to_le_bytes());
        writer.bytes
    }

    /// A hash of the clock and of all entries.
    pub(super) fn checksum(&self) -> u64 {
        xxh3_64(&self.digest_row())
    }

    fn digest_row(&self) -> Vec<u8> {
        self.digest_row_of(self.digest(), self.records, self.counts().entries as u64)
    }

    fn digest_row_of(&self, values: u128, records: u128, entries: u64) -> Vec<u8> {
        let mut row = Vec::with_capacity(56);
        row.extend_from_slice(&self.clock_digest().to_le_bytes());
        row.extend_from_slice(&values.to_le_bytes());
        row.extend_from_slice(&records.to_le_bytes());
        row.extend_from_slice(&entries.to_le_bytes());
        row
    }
}

/// The store does not contain what this node wrote. Nothing was changed.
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
    fn of_row(tree: Tree, key: &[u8], error: DecodeError) -> Self {
        let key = String::from_utf8_lossy(&key[..key.len().min(80)]).into_owned();
        Self::Row { tree: tree.name(), key, reason: error.to_string() }
    }
}

/// Reads the rows of a store: first `meta`, then the other trees. Continue with [`Loader::replay`].
#[derive(Debug, Default)]
pub struct Loader {
    loaded: Loaded,
    /// These rows are decoded after the replay, because the log can change them.
    side_rows: SideRows,
    digest: Option<Vec<u8>>,
    /// The pages of the document being read. Rows are in order, so there is one document at a time.
    name: String,
    pages: Vec<Page>,
    /// The pages that came out of order, with the names of their documents.
    unsorted: Option<Vec<(Box<str>, Page)>>,
}

/// The contents of a store.
#[derive(Debug, Default)]
pub struct Loaded {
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
    pub(in crate::engine) wrote: BTreeSet<Incarnation>,
    pub(in crate::engine) stopped: StoppedReplicas,
    /// See [`Loaded::has_data`].
    pub(in crate::engine) data_flag: Option<bool>,
    /// The batches of this node that were recovered from a damaged store. The node applies them again after it has
    /// caught up.
    pub salvaged: Vec<(ReplicaId, Vec<u8>)>,
    /// Details about a store that was damaged.
    pub loss: Option<Loss>,
}

impl Loaded {
    /// Decodes a row that is not part of the state.
    pub(super) fn side_row(&mut self, tree: Tree, key: Vec<u8>, value: Vec<u8>) -> Result<(), LoadError> {
        let invalid = |error| LoadError::of_row(tree, &key, error);
        match tree {
            Tree::Quarantine if key == HAS_DATA => self.data_flag = Some(value == [1]),
            Tree::Quarantine if key == STOPPED => self.stopped = decode_serde(&value).map_err(invalid)?,
            Tree::Quarantine => self.quarantine_row(&key, value).map_err(invalid)?,
            Tree::History if ledger::is_key(&key) => self.ledger.load(&key, &value).map_err(invalid)?,
            // The audit reports its own damage.
            Tree::Audit => _ = self.audit.insert(key, value),
            // If these rows are damaged, the node starts with a new acceptor.
            Tree::Ballots => _ = self.ballots.insert(key, value),
            Tree::Meta | Tree::Cells | Tree::History | Tree::Checkpoints => {}
        }
        Ok(())
    }

    fn quarantine_row(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), DecodeError> {
        if let Some(id) = key.strip_prefix(WROTE).and_then(|id| id.try_into().ok()) {
            self.wrote.insert(Incarnation(id));
            return Ok(());
        }
        let place = read_batch_key(key)?;
        if place.0.index() >= self.state.replica_table.len() {
            return Err(DecodeError::Bounds("the replica of a quarantined batch"));
        }
        PortableBatch::decode(&value)?;
        self.quarantine.insert(place, value);
        Ok(())
    }
}

impl Loader {
    /// A loader that takes the rows of `cells` in any order. An encrypted store has them in no useful order.
    pub fn unsorted() -> Self {
        Self { unsorted: Some(Vec::new()), ..Self::default() }
    }

    pub fn row(&mut self, tree: Tree, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let invalid = |error| LoadError::of_row(tree, key, error);
        match tree {
            Tree::Meta => self.meta(key, value).map_err(invalid)?,
            Tree::Cells => self.page(key, value).map_err(invalid)?,
            _ => _ = self.side_rows.insert((tree, key.to_vec()), value.to_vec()),
        }
        Ok(())
    }

    /// The state that the rows so far give.
    pub(in crate::engine) fn state(&mut self) -> &mut State {
        &mut self.loaded.state
    }

    /// True if documents with these digests and this number of entries match the rows of `meta`.
    pub(in crate::engine) fn expects(&self, values: u128, records: u128, entries: u64) -> bool {
        self.digest == Some(self.loaded.state.digest_row_of(values, records, entries))
    }

    /// Checks that no row is missing, and continues with the log.
    pub fn replay(mut self, hooks: Hooks) -> Result<Replay, LoadError> {
        self.end_pages().map_err(|error| LoadError::Inconsistent(error.to_string()))?;
        let state = &mut self.loaded.state;
        state.finish_join();
        state.note_clock();
        state.dirty.written = state.replica_mark();
        match &self.digest {
            Some(row) if *row != state.digest_row() => Err(LoadError::Inconsistent(
                "rows are missing or were changed: their digest differs from the stored one".into(),
            )),
            None if !state.replica_table.is_empty() || state.counts().entries > 0 => {
                Err(LoadError::Inconsistent("the digest row is missing".into()))
            }
            _ => Ok(Replay::new(self.loaded, self.side_rows, hooks)),
        }
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(value);
        let state = &mut self.loaded.state;
        match key {
            CLUSTER => self.loaded.cluster = Some(ClusterId(reader.array()?)),
            b"digest" => self.digest = Some(reader.raw(value.len())?.to_vec()),
            b"latest" => state.latest = HybridTime(reader.u64()?),
            RESTORED => self.loaded.log.restored_from = Some(String::from_utf8_lossy(reader.raw(value.len())?).into()),
            POSITION => self.loaded.log.next = Some(Header::decode(reader.raw(value.len())?)?),
            key => {
                let slot = key.strip_prefix(b"replica/").and_then(|slot| slot.try_into().ok());
                let slot = Slot(u32::from_be_bytes(slot.ok_or(DecodeError::Bounds("a meta key"))?));
                let id = ReplicaId::from_bytes(&reader.array()?);
                let (seq, head_seq, head) = (reader.u64()?, reader.u64()?, reader.array()?);
                // Rows are in order of slots, so each replica gets its old slot again.
                if state.intern(id) != Some(slot) || seq > Dot::SEQ_MAX {
                    return Err(DecodeError::Bounds("a replica's row"));
                }
                state.clock.set(slot, seq);
                state.heads[slot.index()] = (head_seq, head);
                state.floor.set(slot, reader.u64()?);
                state.raise_recency(slot, u32::from_le_bytes(reader.array()?));
            }
        }
        reader.finish()
    }

    fn page(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let (name, id) = key.split_last_chunk::<4>().ok_or(DecodeError::Truncated)?;
        let name = name.strip_suffix(&[0]).ok_or(DecodeError::Bounds("a page's key"))?;
        let name = std::str::from_utf8(name).map_err(|_| DecodeError::Utf8)?;
        let page = Page::from_bytes(u32::from_be_bytes(*id), value);
        let page = page.map_err(|_| DecodeError::Bounds("a page"))?;
        let state = &self.loaded.state;
        let known = |dot: Dot| state.clock.covers(dot) && dot.slot().index() < state.replica_table.len();
        if !page.cells().flat_map(|cell| cell.entries()).all(|entry| known(entry.dot)) {
            return Err(DecodeError::Bounds("a dot beyond the clock"));
        }
        let Some(unsorted) = &mut self.unsorted else { return self.next_page(name, page) };
        unsorted.push((name.into(), page));
        Ok(())
    }

    fn next_page(&mut self, name: &str, page: Page) -> Result<(), DecodeError> {
        if name != self.name {
            check_name(name)?;
            self.end_document()?;
            name.clone_into(&mut self.name);
        }
        self.pages.push(page);
        Ok(())
    }

    fn end_pages(&mut self) -> Result<(), DecodeError> {
        let mut pages = self.unsorted.take().unwrap_or_default();
        pages.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        pages.into_iter().try_for_each(|(name, page)| self.next_page(&name, page))?;
        self.end_document()
    }

    fn end_document(&mut self) -> Result<(), DecodeError> {
        let pages = std::mem::take(&mut self.pages);
        if !pages.is_empty() {
            let document = Document::from_pages(pages).ok_or(DecodeError::Bounds("a document's pages"))?;
            self.loaded.state.adopt(&self.name, document);
        }
        Ok(())
    }
}

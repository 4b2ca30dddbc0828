//! Reads the cells that the sender of a catch-up must transfer from its snapshot, and packs them into chunks.

use std::cmp::Ordering;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

use super::iblt::Encoder;
use super::large::LargeCell;
use super::reuse::salted_cell_hash;
use crate::clock::{Clock, ReplicaTable};
use crate::document::CellRef;
use crate::engine::message::chunk::{CellName, ChunkWriter};
use crate::engine::message::{Message, PieceHeader};
use crate::engine::state::join::ComparisonScope;
use crate::engine::state::{NamedDocument, State};
use crate::engine::work::{WorkBudget, cost_of, count_visits};

/// The part of the sender's snapshot that a catch-up has not sent yet. It shares its pages with the state, until a
/// write changes them.
///
/// A single step of the replica is too short to sort or read a whole snapshot. So the documents are in sorted groups,
/// and the chunks merge the groups. A *pass* visits one group after the other, in as many steps as it needs.
#[derive(Debug)]
pub(super) struct ChunkSource {
    /// The group with the first name is on top. No group is empty.
    groups: BinaryHeap<SortedDocuments>,
    /// The groups that the current pass has not visited yet.
    unvisited: Vec<SortedDocuments>,
    /// The next chunk starts in the first document, at this key.
    from: Vec<u8>,
    /// The pieces of this cell come before the documents.
    large: Option<LargeCell>,
    filter: CellFilter,
    /// The size in memory of the cells to send: of all, and of those that are done. Whole documents would give a wrong
    /// estimate of the rest, and the receiver would then leave a good peer just before the end.
    total_bytes: usize,
    done_bytes: usize,
    sent_bytes: usize,
}

/// A group of documents that an anti-entropy session has yet to send, sorted by name and small enough to process
/// without stalling the node. Groups are ordered by their first names, so that a heap can merge them.
#[derive(Debug)]
pub(super) struct SortedDocuments(VecDeque<NamedDocument>);

impl SortedDocuments {
    pub fn cost(&self) -> usize {
        count_visits(self.0.len());
        self.0.iter().map(|(_, document)| cost_of(document)).sum()
    }
}

impl Ord for SortedDocuments {
    fn cmp(&self, other: &Self) -> Ordering {
        let [ours, theirs] = [self, other].map(|group| group.0.front().map(|(name, _)| name));
        theirs.cmp(&ours)
    }
}

impl PartialOrd for SortedDocuments {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortedDocuments {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SortedDocuments {}

/// The items that a set reconciliation in a catch-up compares: the entries of the two states, or the cells that the
/// receiver has kept from an interrupted session.
#[derive(Debug)]
pub(super) enum ComparedItems {
    /// The entries of the two states.
    Entries(ComparisonScope),
    /// The chosen cells up to the last one that the receiver has kept. Their hashes depend on the session.
    Kept { session: u64, until: CellName },
}

/// The payload of one data message of a catch-up: either whole cells, or a piece of one large cell.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    pub body: Vec<u8>,
    piece: Option<PieceHeader>,
    /// The estimated size of all later chunks. It is 0 only for the last chunk.
    pub left_bytes: u64,
}

impl Chunk {
    pub fn message(&self, session: u64, index: u32) -> Message<'_> {
        let left_bytes = self.left_bytes;
        let body = self.body.as_slice();
        match self.piece {
            Some(piece) => Message::SyncPiece { session, index, left_bytes, piece, body },
            None => Message::SyncChunk { session, index, left_bytes, body },
        }
    }
}

/// The filter that selects which cells of the sender's snapshot a catch-up sends. It follows from the receiver's clock,
/// and from the cells that the receiver has asked for after a comparison.
#[derive(Debug)]
struct CellFilter {
    /// The receiver's clock. If it covers an entry, only the dot of this entry is sent.
    clock: Clock,
    /// If false, only the cells with an entry that the clock does not cover.
    is_all: bool,
    /// Up to this cell, only the `wanted` cells are sent.
    until: CellName,
    wanted: BTreeSet<(Arc<str>, Vec<u8>)>,
}

impl CellFilter {
    fn has(&self, name: &Arc<str>, cell: CellRef<'_>) -> bool {
        match self.until.is_at_or_after(name, cell.key) {
            true => self.wanted.contains(&(name.clone(), cell.key.to_vec())),
            false => self.is_lacked(cell),
        }
    }

    fn is_lacked(&self, cell: CellRef<'_>) -> bool {
        self.is_all || cell.entries().any(|entry| !self.clock.covers(entry.dot))
    }

    /// The size in memory of the group's chosen cells.
    fn chosen_bytes(&self, group: &SortedDocuments) -> usize {
        let cells = group.0.iter().flat_map(|(name, document)| document.cells().map(move |cell| (name, cell)));
        cells.filter(|(name, cell)| self.has(name, *cell)).map(|(_, cell)| size_of_cell(cell)).sum()
    }

    /// Calls `each` with the document, the key and the hash of every item in the group.
    fn each_item(
        &self,
        group: &SortedDocuments,
        items: &ComparedItems,
        state: &State,
        mut each: impl FnMut(&Arc<str>, &[u8], u64),
    ) {
        let documents = group.0.iter().map(|(name, document)| (name, document));
        match items {
            ComparedItems::Entries(scope) => {
                scope.for_each_entry(documents, state, |name, cell, _, item| each(name, cell.key, item))
            }
            ComparedItems::Kept { session, until } => {
                let cells = documents.flat_map(|(name, document)| document.cells().map(move |cell| (name, cell)));
                let cells = cells.take_while(|(name, cell)| until.is_at_or_after(name, cell.key));
                for (name, cell) in cells.filter(|(_, cell)| self.is_lacked(*cell)) {
                    each(
                        name,
                        cell.key,
                        salted_cell_hash(state, (*session, &self.clock), name, cell.key, cell.entries()),
                    );
                }
            }
        }
    }
}

fn size_of_cell(cell: CellRef<'_>) -> usize {
    cell.key.len() + cell.packed.len()
}

impl ChunkSource {
    /// `clock` is the receiver's clock. `is_all`: also send the cells that it covers.
    pub fn new(clock: Clock, is_all: bool) -> Self {
        Self {
            groups: BinaryHeap::new(),
            unvisited: Vec::new(),
            from: Vec::new(),
            large: None,
            filter: CellFilter { clock, is_all, until: CellName::default(), wanted: BTreeSet::new() },
            total_bytes: 0,
            done_bytes: 0,
            sent_bytes: 0,
        }
    }

    /// Adds documents of the snapshot, in any order.
    pub fn add(&mut self, mut documents: Vec<NamedDocument>) {
        documents.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.put(SortedDocuments(documents.into()));
    }

    fn put(&mut self, group: SortedDocuments) {
        self.total_bytes += self.filter.chosen_bytes(&group);
        self.groups.extend((!group.0.is_empty()).then_some(group));
    }

    /// The documents that were not sent.
    pub fn into_groups(self) -> impl Iterator<Item = SortedDocuments> {
        self.groups.into_iter().chain(self.unvisited)
    }

    /// Begins a pass. Call [`ChunkSource::continue_hashing`] or [`ChunkSource::continue_filtering`] until it returns
    /// true.
    pub fn begin_pass(&mut self) {
        self.unvisited.extend(self.groups.drain());
        self.total_bytes = 0;
    }

    /// Begins a pass that leaves out the cells that the receiver's clock covers.
    pub fn begin_filtering_new(&mut self) {
        self.filter.is_all = false;
        self.begin_pass();
    }

    /// Begins a pass that keeps, of the cells with these items, only those that the receiver asks for.
    pub fn begin_filtering_wanted(&mut self, items: &ComparedItems) {
        match items {
            ComparedItems::Kept { until, .. } => self.filter.until = until.clone(),
            ComparedItems::Entries(_) => {
                let last = self.groups.iter().filter_map(|group| group.0.back()).max_by_key(|(name, _)| name);
                if let Some((name, document)) = last {
                    let key = document.cells().last().map(|cell| cell.key.to_vec()).unwrap_or_default();
                    self.filter.until = CellName { document: name.to_string(), key };
                }
                // The receiver lacks these entries although its clock covers them. An empty clock sends them in full.
                self.filter.clock = Clock::new();
            }
        }
        self.begin_pass();
    }

    /// Continues a pass that adds all items to the encoder.
    pub fn continue_hashing(
        &mut self,
        items: &ComparedItems,
        encoder: &mut Encoder,
        state: &State,
        budget: &mut WorkBudget,
    ) -> bool {
        self.visit(budget, |choice, group| {
            let mut hashes = Vec::new();
            choice.each_item(group, items, state, |_, _, item| hashes.push(item));
            encoder.add(hashes);
        })
    }

    /// Continues a pass that drops the documents without a chosen cell. `wanted`: the hashes that the receiver lacks.
    pub fn continue_filtering(
        &mut self,
        items: &ComparedItems,
        wanted: &BTreeSet<u64>,
        state: &State,
        budget: &mut WorkBudget,
    ) -> bool {
        self.visit(budget, |choice, group| {
            let mut cells = Vec::new();
            if !wanted.is_empty() {
                choice.each_item(group, items, state, |name, key, item| {
                    cells.extend(wanted.contains(&item).then(|| (name.clone(), key.to_vec())));
                });
            }
            choice.wanted.extend(cells);
            group.0.retain(|(name, document)| document.cells().any(|cell| choice.has(name, cell)));
        })
    }

    /// Returns true if the pass has ended.
    fn visit(&mut self, budget: &mut WorkBudget, mut each: impl FnMut(&mut CellFilter, &mut SortedDocuments)) -> bool {
        while budget.has_remaining()
            && let Some(mut group) = self.unvisited.pop()
        {
            budget.spend(group.cost());
            each(&mut self.filter, &mut group);
            self.put(group);
        }
        self.unvisited.is_empty()
    }

    /// See [`LargeCell::skip`].
    pub fn skip_pieces(&mut self, cell: u128, have: usize) {
        if let Some(large) = &mut self.large {
            large.skip(cell, have);
        }
    }

    pub fn next_chunk(&mut self, chunk_bytes: usize, replicas: &ReplicaTable) -> Chunk {
        let chunk_bytes = chunk_bytes.max(1);
        let cells = if self.large.is_none() { self.next_cells(chunk_bytes, replicas) } else { Vec::new() };
        let piece = self.large.as_mut().filter(|_| cells.is_empty()).map(|large| large.next_piece(chunk_bytes));
        let (piece, body) = piece.map_or((None, cells), |(piece, body)| (Some(piece), body));
        self.large.take_if(|large| large.left_bytes() == 0);
        let passed = self.done_bytes;
        let left = self.total_bytes.saturating_sub(passed) as u128 * self.sent_bytes as u128 / passed.max(1) as u128;
        let left = if self.groups.is_empty() { 0 } else { (left as u64).max(1) };
        Chunk { body, piece, left_bytes: left + self.large.as_ref().map_or(0, LargeCell::left_bytes) as u64 }
    }

    /// Encodes cells until they fill a chunk, or until one of them becomes `self.large`.
    fn next_cells(&mut self, chunk_bytes: usize, replicas: &ReplicaTable) -> Vec<u8> {
        let clock = &self.filter.clock;
        let mut chunk = ChunkWriter::new(clock);
        'chunk: while let Some(mut group) = self.groups.peek_mut() {
            let (name, document) = &group.0[0];
            let from = std::mem::take(&mut self.from);
            for cell in document.cells_from(&from) {
                if chunk.writer.bytes.len() >= chunk_bytes || self.large.is_some() {
                    self.from = cell.key.to_vec();
                    break 'chunk;
                }
                if !self.filter.has(name, cell) {
                    continue;
                }
                self.done_bytes += size_of_cell(cell);
                if LargeCell::is_needed(cell, clock, chunk_bytes) {
                    self.large = Some(LargeCell::new(name, cell, clock, replicas));
                } else {
                    chunk.push(name, cell);
                }
            }
            count_visits(1);
            if group.0.len() > 1 {
                group.0.pop_front();
            } else {
                PeekMut::pop(group);
            }
        }
        self.sent_bytes += chunk.writer.bytes.len() + self.large.as_ref().map_or(0, LargeCell::left_bytes);
        chunk.writer.bytes
    }
}

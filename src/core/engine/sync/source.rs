//! Reads the cells of a session from the sender's snapshot.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::chunk::{CellName, ChunkWriter};
use super::compare::Scope;
use super::large::LargeCell;
use crate::clock::{Clock, ReplicaTable};
use crate::document::{CellRef, Document};
use crate::engine::message::{Message, Piece};
use crate::engine::state::State;

/// The part of a snapshot that is not sent yet. It shares its pages with the state, until a write changes them.
#[derive(Debug)]
pub(super) struct Source {
    documents: VecDeque<(Arc<str>, Document)>,
    /// The next chunk starts in the first document, at this key.
    from: Vec<u8>,
    /// The pieces of this cell come before the documents.
    large: Option<LargeCell>,
    choice: Choice,
    /// The size of the documents in memory: of all, and of those that are done.
    total_bytes: usize,
    done_bytes: usize,
    /// The size of the cells before `from`.
    begun_bytes: usize,
    sent_bytes: usize,
}

/// Whole cells, or a piece of one cell.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    pub body: Vec<u8>,
    piece: Option<Piece>,
    /// The estimated size of all later chunks. It is 0 only for the last chunk.
    pub left_bytes: u64,
}

impl Chunk {
    pub fn message(&self, session: u64, index: u32) -> Message<'_> {
        let (left_bytes, body) = (self.left_bytes, self.body.as_slice());
        match self.piece {
            Some(piece) => Message::SyncPiece { session, index, left_bytes, piece, body },
            None => Message::SyncChunk { session, index, left_bytes, body },
        }
    }
}

/// The cells to send.
#[derive(Debug)]
struct Choice {
    /// The receiver's clock. If it covers an entry, only the dot of this entry is sent.
    clock: Clock,
    /// If false, only the cells with an entry that the clock does not cover.
    is_all: bool,
    /// Up to this cell, only the `wanted` cells are sent.
    until: CellName,
    wanted: BTreeSet<(Arc<str>, Vec<u8>)>,
}

impl Choice {
    fn has(&self, name: &Arc<str>, cell: CellRef<'_>) -> bool {
        match self.until.reaches(name, cell.key) {
            true => self.wanted.contains(&(name.clone(), cell.key.to_vec())),
            false => self.is_all || cell.entries().any(|entry| !self.clock.covers(entry.dot)),
        }
    }
}

impl Source {
    /// `clock` is the receiver's clock. `is_all`: also send the cells that it covers.
    pub fn new(documents: Vec<(Arc<str>, Document)>, clock: Clock, is_all: bool) -> Self {
        Self {
            total_bytes: documents.iter().map(|(_, document)| document.bytes()).sum(),
            documents: documents.into(),
            from: Vec::new(),
            large: None,
            choice: Choice { clock, is_all, until: CellName::default(), wanted: BTreeSet::new() },
            done_bytes: 0,
            begun_bytes: 0,
            sent_bytes: 0,
        }
    }

    /// Leaves out the cells that the receiver's clock covers.
    pub fn choose_new(&mut self) {
        self.choice.is_all = false;
        self.drop_unchosen();
    }

    /// Chooses the cells with the entries that a repair asks for.
    pub fn choose_entries(&mut self, state: &State, scope: &Scope, items: &BTreeSet<u64>) {
        let Some((last, document)) = self.documents.back() else { return };
        let key = document.cells().last().map(|cell| cell.key.to_vec()).unwrap_or_default();
        self.choice.until = CellName { document: last.to_string(), key };
        state.each_item(
            self.documents.iter().map(|(name, document)| (name, document)),
            scope,
            |name, cell, _, item| {
                if items.contains(&item) {
                    self.choice.wanted.insert((name.clone(), cell.key.to_vec()));
                }
            },
        );
        // The receiver lacks these entries although its clock covers them. Use an empty clock to send them in full.
        self.choice.clock = Clock::new();
        self.drop_unchosen();
    }

    /// The chosen cells up to `until`: the hash, the document and the key of each.
    pub fn items<'a>(
        &'a self,
        state: &'a State,
        session: u64,
        until: &'a CellName,
    ) -> impl Iterator<Item = (u64, &'a Arc<str>, &'a [u8])> {
        let cells = self.documents.iter().flat_map(|(name, document)| document.cells().map(move |cell| (name, cell)));
        let cells = cells.take_while(move |(name, cell)| until.reaches(name, cell.key));
        cells.filter(move |(name, cell)| self.choice.has(name, *cell)).map(move |(name, cell)| {
            (state.cell_item((session, &self.choice.clock), name, cell.key, cell.entries()), name, cell.key)
        })
    }

    /// Up to `until`, the receiver has kept all chosen cells, except those with the hashes in `lacked`.
    pub fn skip_kept(&mut self, state: &State, session: u64, until: CellName, lacked: &BTreeSet<u64>) {
        let wanted = self.items(state, session, &until).filter(|(item, ..)| lacked.contains(item)).take(lacked.len());
        self.choice.wanted = wanted.map(|(_, name, key)| (name.clone(), key.to_vec())).collect();
        self.choice.until = until;
        self.drop_unchosen();
    }

    fn drop_unchosen(&mut self) {
        self.documents.retain(|(name, document)| document.cells().any(|cell| self.choice.has(name, cell)));
        self.total_bytes = self.documents.iter().map(|(_, document)| document.bytes()).sum();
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
        let passed = self.done_bytes + self.begun_bytes;
        let left = self.total_bytes.saturating_sub(passed) as u128 * self.sent_bytes as u128 / passed.max(1) as u128;
        let left = if self.documents.is_empty() { 0 } else { (left as u64).max(1) };
        Chunk { body, piece, left_bytes: left + self.large.as_ref().map_or(0, LargeCell::left_bytes) as u64 }
    }

    /// Encodes cells until they fill a chunk, or until one of them becomes `self.large`.
    fn next_cells(&mut self, chunk_bytes: usize, replicas: &ReplicaTable) -> Vec<u8> {
        let clock = &self.choice.clock;
        let mut chunk = ChunkWriter::new(clock);
        'chunk: while let Some((name, document)) = self.documents.front() {
            let from = std::mem::take(&mut self.from);
            for cell in document.cells_from(&from) {
                if chunk.writer.bytes.len() >= chunk_bytes || self.large.is_some() {
                    self.from = cell.key.to_vec();
                    break 'chunk;
                }
                self.begun_bytes += cell.key.len() + cell.packed.len();
                if !self.choice.has(name, cell) {
                    continue;
                }
                if LargeCell::is_needed(cell, clock, chunk_bytes) {
                    self.large = Some(LargeCell::new(name, cell, clock, replicas));
                } else {
                    chunk.push(name, cell);
                }
            }
            (self.done_bytes, self.begun_bytes) = (self.done_bytes + document.bytes(), 0);
            self.documents.pop_front();
        }
        self.sent_bytes += chunk.writer.bytes.len() + self.large.as_ref().map_or(0, LargeCell::left_bytes);
        chunk.writer.bytes
    }
}

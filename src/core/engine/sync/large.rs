//! Sends a large cell of a catch-up in pieces, so that its transfer can be resumed. Otherwise it could never cross a
//! slow link that often breaks.
//!
//! ```text
//! count | replica ids, sorted | the cell as in a chunk, with the positions in this list as slots
//! ```
//!
//! All nodes encode an equal cell as the same bytes, and the hash of these bytes names the cell. So any later session
//! can continue it: the receiver knows the hash in the first piece, and tells the sender how much to skip.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_128;

use super::puller::Puller;
use super::reuse::KEPT_MS;
use crate::clock::{Clock, Dot, NodeId, ReplicaId, ReplicaTable, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::document::{CellRef, EntryRef};
use crate::engine::Now;
use crate::engine::context::LinkContext;
use crate::engine::message::chunk::{StagedEntry, write_cell};
use crate::engine::message::{Message, PieceHeader};

/// Up to this size, the ids and the headers of pieces are not worth their bytes.
const WHOLE_BYTES: usize = 4 << 10;
/// A new session may bring other large cells before the one that broke off. So the receiver keeps several.
const UNFINISHED_MAX: usize = 4;

/// A cell that is too large for one chunk of a catch-up, while the sender transfers it in pieces: its encoded bytes,
/// their hash, and the offset of the next piece.
#[derive(Debug)]
pub(super) struct LargeCell {
    bytes: Vec<u8>,
    hash: u128,
    offset: usize,
}

impl LargeCell {
    /// True if the values that `clock` does not cover are too large for one chunk.
    pub fn is_needed(cell: CellRef<'_>, clock: &Clock, chunk_bytes: usize) -> bool {
        let bytes_max = chunk_bytes.saturating_mul(2).max(WHOLE_BYTES);
        let values = cell.entries().filter(|entry| !clock.covers(entry.dot)).filter_map(|entry| entry.value);
        cell.packed.len() > bytes_max && values.map(<[u8]>::len).sum::<usize>() > bytes_max
    }

    /// `clock` is the receiver's clock.
    pub fn new(document: &str, cell: CellRef<'_>, clock: &Clock, replicas: &ReplicaTable) -> Self {
        let mut entries: Vec<_> = cell.entries().map(|entry| (*replicas.id(entry.dot.slot()), entry)).collect();
        entries.sort_by_key(|(id, entry)| (*id, entry.dot.seq()));
        let mut ids: Vec<ReplicaId> = entries.iter().map(|(id, _)| *id).collect();
        ids.dedup();
        let mut w = ByteWriter::new();
        w.varint(ids.len() as u64);
        ids.iter().for_each(|id| w.raw(&id.to_bytes()));
        let renamed = entries.iter().map(|(id, entry)| {
            let dot = Dot::new(Slot(ids.partition_point(|other| other < id) as u32), entry.dot.seq());
            StagedEntry { entry: EntryRef { dot, ..*entry }, is_known: clock.covers(entry.dot) }
        });
        write_cell(&mut w, &mut String::new(), document, cell.key, || renamed.clone());
        Self { hash: xxh3_128(&w.bytes), bytes: w.bytes, offset: 0 }
    }

    pub fn left_bytes(&self) -> usize {
        self.bytes.len() - self.offset
    }

    pub fn next_piece(&mut self, bytes_max: usize) -> (PieceHeader, Vec<u8>) {
        let offset = self.offset;
        self.offset += bytes_max.min(self.left_bytes());
        (
            PieceHeader { cell: self.hash, offset, is_last: self.left_bytes() == 0 },
            self.bytes[offset..self.offset].to_vec(),
        )
    }

    /// The receiver has the first `have` bytes of the cell with this hash.
    pub fn skip(&mut self, hash: u128, have: usize) {
        if hash == self.hash && have < self.bytes.len() {
            self.offset = self.offset.max(have);
        }
    }
}

/// The large cells of which the receiver of a catch-up has only the first pieces. They are kept when a session breaks
/// off, so that a later session can continue them.
#[derive(Debug, Default)]
pub(super) struct PartialCells {
    /// The hash and the bytes of each cell. The first cell got the latest piece.
    cells: VecDeque<(u128, Vec<u8>)>,
    touched_ms: u64,
}

impl PartialCells {
    pub fn bytes(&self) -> usize {
        self.cells.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Call this only while no session exists, because a sender relies on the bytes that it has skipped.
    pub fn expire(&mut self, now: Now) {
        if now.mono_ms() >= self.touched_ms + KEPT_MS {
            self.cells.clear();
        }
    }

    fn take(&mut self, cell: u128) -> Vec<u8> {
        let at = self.cells.iter().position(|(hash, _)| *hash == cell);
        at.and_then(|at| self.cells.remove(at)).map(|(_, bytes)| bytes).unwrap_or_default()
    }

    fn keep(&mut self, cell: u128, bytes: Vec<u8>, now: Now) {
        self.cells.push_front((cell, bytes));
        self.cells.truncate(UNFINISHED_MAX);
        self.touched_ms = now.mono_ms();
    }
}

impl Puller {
    /// A piece counts as a chunk of its session. `position`: its index, and the estimated size of the later chunks.
    pub(super) fn on_sync_piece(
        &mut self,
        peer: NodeId,
        session: u64,
        position: (u32, u64),
        piece: PieceHeader,
        body: &[u8],
        cx: &mut LinkContext<'_>,
    ) -> Result<(), DecodeError> {
        let (index, left_bytes) = position;
        if !self.pull_mut(peer, session).is_some_and(|pull| pull.accept_chunk(index, body.len())) {
            return Ok(());
        }
        let mut bytes = self.unfinished.take(piece.cell);
        if body.is_empty() || piece.offset > bytes.len() || left_bytes == 0 && !piece.is_last {
            return Err(self.on_bad_chunk(DecodeError::Bounds("a piece of a cell"), cx));
        }
        bytes.extend_from_slice(body.get(bytes.len() - piece.offset..).unwrap_or_default());
        if piece.is_last {
            self.stage_large(piece.cell, &bytes, cx).map_err(|error| self.on_bad_chunk(error, cx))?;
            self.on_chunk_staged(left_bytes, 0, cx);
            return Ok(());
        }
        let have = bytes.len();
        self.unfinished.keep(piece.cell, bytes, cx.now);
        let ahead = have - piece.offset - body.len();
        if ahead > 0 {
            cx.send(peer, &Message::SyncSkip { session, cell: piece.cell, have });
        }
        self.on_chunk_staged(left_bytes.saturating_sub(ahead as u64).max(1), have, cx);
        Ok(())
    }

    fn stage_large(&mut self, hash: u128, bytes: &[u8], cx: &mut LinkContext<'_>) -> Result<(), DecodeError> {
        if xxh3_128(bytes) != hash {
            return Err(DecodeError::Bounds("the hash of a cell"));
        }
        let mut r = ByteReader::new(bytes);
        let mut slots = Vec::new();
        for _ in 0..r.count(ReplicaId::LEN)? {
            let id = ReplicaId::from_bytes(&r.array()?);
            slots.push(cx.intern(id).ok_or(DecodeError::Bounds("the number of replicas"))?);
        }
        self.stage_cells(r.rest(), &PeerSlots::from_iter(slots))
    }
}

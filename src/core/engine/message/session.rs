//! The parameters in the messages of a catch-up (an anti-entropy session): what the receiver asks for, how the sender
//! finds the missing entries, which sets are compared, and where a piece of a large cell belongs.

use super::chunk::CellName;
use crate::document::batch::{read_cell_name, write_cell_name};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::engine::fingerprint::ShardSet;

/// The maximum number of symbols in one comparison. Together they take 3.6 MB, and can reveal a difference of 190,000
/// items.
pub const SYMBOLS_MAX: usize = 1 << 18;

/// What a node asks for when it requests an anti-entropy session from a peer: a catch-up, the rest of an interrupted
/// one, or a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncGoal {
    /// All that it lacks. `kept_until`: the last cell that it has kept from an earlier session.
    CatchUp { kept_until: Option<CellName> },
    /// The rest of a session whose link broke, from this chunk on.
    Resume { chunk: u32 },
    /// The entries that it lacks in these shards.
    Repair(ShardSet),
}

impl SyncGoal {
    pub(super) fn write(&self, w: &mut ByteWriter) {
        match self {
            Self::CatchUp { kept_until: None } => w.u8(0),
            Self::CatchUp { kept_until: Some(cell) } => {
                w.u8(1);
                write_cell_name(w, &mut String::new(), &cell.document, &cell.key);
            }
            Self::Resume { chunk } => {
                w.u8(2);
                w.raw(&chunk.to_le_bytes());
            }
            Self::Repair(shards) => {
                w.u8(3);
                w.raw(&shards.to_bytes());
            }
        }
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        match r.u8()? {
            0 => Ok(Self::CatchUp { kept_until: None }),
            1 => {
                let mut document = "";
                let key = read_cell_name(r, &mut document)?.to_vec();
                Ok(Self::CatchUp { kept_until: Some(CellName { document: document.to_owned(), key }) })
            }
            2 => Ok(Self::Resume { chunk: u32::from_le_bytes(r.array()?) }),
            3 => Ok(Self::Repair(ShardSet::from_bytes(&r.array()?))),
            _ => Err(DecodeError::Bounds("a session's goal")),
        }
    }
}

/// How the sender in an anti-entropy session finds the data that the receiver lacks: it sends what is new, sends
/// everything, or compares the two states first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// Sends the cells with new entries. This mode requires that the sender still has all tombstones that the receiver
    /// needs.
    Incremental,
    /// Sends every cell.
    Complete,
    /// First compares the entries that both clocks cover. Sends cells only after that.
    Compare,
}

/// Says what a set reconciliation message of a catch-up compares: the states of the two nodes, or the data left from an
/// interrupted catch-up with the sender's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComparedSet {
    /// The entries of both states.
    States,
    /// The cells that the receiver has kept from an interrupted catch-up, and the cells of the sender's snapshot.
    Kept,
}

impl ComparedSet {
    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        match r.u8()? {
            0 => Ok(Self::States),
            1 => Ok(Self::Kept),
            _ => Err(DecodeError::Bounds("a comparison")),
        }
    }
}

/// The header of one fragment of a cell that is too large for a single chunk of a catch-up. It identifies the cell, and
/// gives the position of the fragment in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceHeader {
    /// The hash of the whole cell.
    pub cell: u128,
    /// The number of bytes before this piece.
    pub offset: usize,
    /// The cell ends with this piece.
    pub is_last: bool,
}

impl PieceHeader {
    pub(super) fn write(&self, w: &mut ByteWriter) {
        w.raw(&self.cell.to_le_bytes());
        w.varint(self.offset as u64);
        w.u8(u8::from(self.is_last));
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let cell = u128::from_le_bytes(r.array()?);
        Ok(Self { cell, offset: super::read_size(r, usize::MAX)?, is_last: r.u8()? != 0 })
    }
}

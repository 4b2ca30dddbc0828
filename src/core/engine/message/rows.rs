//! The rows of clocks in messages.

use super::{Message, read_all, read_seq};
use crate::clock::{Clock, Slot};
use crate::document::batch::{Naming, OpReader, OwnSlots, PeerSlots};
use crate::document::codec::{DecodeError, Reader, Writer};
use crate::engine::sync::chunk::read_cells;
use crate::engine::wire::references::{References, Role};

/// A replica in a clock, with the hash at the end of its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockEntry {
    pub slot: Slot,
    pub seq: u64,
    pub head_seq: u64,
    pub head: [u8; 32],
}

/// The sender's clock in a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AskedClock {
    pub clock: Clock,
    /// For the newest rows, eight bytes of the hash at the end of the chain. They are enough to notice a fork.
    pub heads: Vec<(Slot, [u8; 8])>,
}

impl AskedClock {
    pub(super) fn write(&self, w: &mut Writer, references: &mut References, named: &mut Vec<Slot>) {
        references.write(w, Role::Asked, &self.clock, named);
        w.varint(self.heads.len() as u64);
        for (slot, head) in &self.heads {
            OwnSlots.write(*slot, w);
            w.raw(head);
            named.push(*slot);
        }
    }

    pub(super) fn read(
        r: &mut Reader<'_>,
        references: &mut References,
        names: &PeerSlots,
    ) -> Result<Self, DecodeError> {
        let clock = references.read(r, Role::Asked, names)?;
        Ok(Self { clock, heads: read_all(r, 9, |r| Ok((names.read(r)?, r.array()?)))? })
    }
}

impl Message<'_> {
    /// The slots in an outgoing message, apart from its clocks. A slot can repeat.
    pub(in crate::engine) fn slots(&self) -> Vec<Slot> {
        match self {
            Self::Report(rows) | Self::Heartbeat { report: rows, .. } => rows.iter().map(|(slot, _)| *slot).collect(),
            Self::SyncStart { clock, .. } => clock.iter().map(|entry| entry.slot).collect(),
            Self::Batch { batch, .. } => {
                let replaced = OpReader::new(batch, OwnSlots).flatten().flat_map(|op| op.supersedes);
                replaced.map(|dot| dot.slot()).filter(|slot| *slot != batch.replica).chain([batch.replica]).collect()
            }
            Self::SyncChunk { body, .. } => {
                let entries = read_cells(body, OwnSlots).flatten().flat_map(|(_, cell)| cell.entries);
                entries.map(|staged| staged.entry.dot.slot()).collect()
            }
            _ => Vec::new(),
        }
    }
}

pub(in crate::engine) fn write_pairs(w: &mut Writer, pairs: &[(Slot, u64)]) {
    w.varint(pairs.len() as u64);
    for (slot, seq) in pairs {
        OwnSlots.write(*slot, w);
        w.varint(*seq);
    }
}

pub(in crate::engine) fn read_pairs(r: &mut Reader<'_>, names: &PeerSlots) -> Result<Vec<(Slot, u64)>, DecodeError> {
    read_all(r, 2, |r| Ok((names.read(r)?, read_seq(r)?)))
}

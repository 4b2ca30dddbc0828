//! Stores the values that the voters have decided by consensus in the `quorum` fields of a document, and reads them
//! back. Each decision becomes an ordinary entry, so it replicates like any other write.

use super::leftovers;
use super::packed::Document;
use super::plan::PlannedOp;
use crate::clock::ReplicaTable;
use crate::crdt::cell::{CellKey, CellRef};
use crate::crdt::creation::{CreationId, Creations};
use crate::crdt::quorum::{DecidedEntry, latest, publish};
use crate::crdt::{CellState, FieldKind};

/// The name of a hidden decided field that lists the [owners](crate::engine::consensus::owners) of the other decided
/// fields: the creations of the document for which the decisions were made.
pub const OWNERS: &str = "\0";
/// The first byte of the value of [`OWNERS`].
pub const OWNERS_KIND: u8 = 0x3e;
const OWNER_BYTES: usize = 19;

/// Each owner in a value of [`OWNERS`]: the id of the creation, and the replica's key and the seq of its dot.
pub fn decode_owners(owners: &[u8]) -> impl Iterator<Item = (CreationId, u64, u64)> {
    owners.get(1..).unwrap_or_default().as_chunks::<OWNER_BYTES>().0.iter().filter_map(|owner| {
        let (id, dot) = owner.split_first_chunk()?;
        Some((*id, u64::from_le_bytes(*dot.first_chunk()?), u64::from_le_bytes(*dot.last_chunk()?)))
    })
}

/// True if none of these owners is among the creations.
pub fn owners_are_foreign(owners: &[u8], creations: &Creations) -> bool {
    creations.excludes(&Vec::from_iter(decode_owners(owners).map(|(id, ..)| id)))
}

/// True if the decisions in this document were made for a deleted one, whose deletion had not seen them.
pub fn decisions_are_leftovers(document: &Document) -> bool {
    let entries = document.cells_of(OWNERS).flat_map(|cell| cell.live_entries());
    let latest = entries.filter_map(|entry| DecidedEntry::decode(entry.value?)).max();
    let owners = latest.and_then(|decided| decided.value).filter(|owners| owners.starts_with(&[OWNERS_KIND]));
    owners.is_some_and(|owners| owners_are_foreign(owners, &leftovers::creations(document)))
}

/// True if this cell holds decisions.
#[inline]
pub fn is_decided(cell: CellRef<'_>) -> bool {
    CellKey::tag_of(cell.key) == Some(FieldKind::Quorum.tag())
}

/// Plans the op that writes a decision into a document. Returns `None` if the document already has this decision or a
/// later one.
pub fn plan_decided(
    document: &Document,
    replica_table: &ReplicaTable,
    field: &str,
    decided: &DecidedEntry<'_>,
) -> Option<PlannedOp> {
    let key = CellKey { field, tag: FieldKind::Quorum.tag(), sub: b"" }.encode();
    Some(publish(&CellState::at(document, &key, replica_table), decided)?.with_key(key))
}

/// Plans the op that writes the latest decision for `field` once more, if the document has one.
pub fn plan_republish(document: &Document, replica_table: &ReplicaTable, field: &str) -> Option<PlannedOp> {
    let key = CellKey { field, tag: FieldKind::Quorum.tag(), sub: b"" }.encode();
    let state = CellState::of(document.cell(&key)?, replica_table);
    Some(state.replace(latest(&state.live)?.encode()).with_key(key))
}

/// Returns the latest decision for each field of the document.
pub fn latest_decisions<'d>(
    document: &'d Document,
    replica_table: &ReplicaTable,
) -> impl Iterator<Item = (&'d str, DecidedEntry<'d>)> {
    decided_cells(document).filter_map(|(field, cell)| Some((field, latest(&CellState::of(cell, replica_table).live)?)))
}

/// Returns each cell that holds decisions, with the name of its field.
pub fn decided_cells(document: &Document) -> impl Iterator<Item = (&str, CellRef<'_>)> {
    document.live_cells().filter_map(|cell| {
        let key = CellKey::decode(cell.key)?;
        (key.tag == FieldKind::Quorum.tag()).then_some((key.field, cell))
    })
}

/// Returns the latest decision for `field` in this document.
pub fn latest_decision<'d>(
    document: &'d Document,
    replica_table: &ReplicaTable,
    field: &str,
) -> Option<DecidedEntry<'d>> {
    let key = CellKey { field, tag: FieldKind::Quorum.tag(), sub: b"" }.encode();
    latest(&CellState::of(document.cell(&key)?, replica_table).live)
}

//! Reads and writes the decisions of a quorum in a document.

use super::packed::Document;
use super::plan::PlannedOp;
use crate::clock::ReplicaTable;
use crate::crdt::cell::{CellKey, CellRef};
use crate::crdt::quorum::{Decided, latest, publish};
use crate::crdt::{FieldKind, State};

/// The decided field that names the [owners](crate::engine::consensus::owners) of the others.
pub const OWNERS: &str = "\0";

/// Plans the op that writes a decision into a document. Returns `None` if the document already has this decision or a
/// later one.
pub fn plan_decided(
    document: &Document,
    replica_table: &ReplicaTable,
    field: &str,
    decided: &Decided<'_>,
) -> Option<PlannedOp> {
    let key = CellKey { field, tag: FieldKind::Quorum.tag(), sub: b"" }.encode();
    Some(publish(&State::at(document, &key, replica_table), decided)?.at(key))
}

/// Returns the latest decision for each field of the document.
pub fn all_published<'d>(
    document: &'d Document,
    replica_table: &ReplicaTable,
) -> impl Iterator<Item = (&'d str, Decided<'d>)> {
    decided_cells(document).filter_map(|(field, cell)| Some((field, latest(&State::of(cell, replica_table).live)?)))
}

/// Returns each cell that holds decisions, with the name of its field.
pub fn decided_cells(document: &Document) -> impl Iterator<Item = (&str, CellRef<'_>)> {
    document.live_cells().filter_map(|cell| {
        let key = CellKey::decode(cell.key)?;
        (key.tag == FieldKind::Quorum.tag()).then_some((key.field, cell))
    })
}

/// Returns the latest decision for `field` in this document.
pub fn published<'d>(document: &'d Document, replica_table: &ReplicaTable, field: &str) -> Option<Decided<'d>> {
    let key = CellKey { field, tag: FieldKind::Quorum.tag(), sub: b"" }.encode();
    latest(&State::of(document.cell(&key)?, replica_table).live)
}

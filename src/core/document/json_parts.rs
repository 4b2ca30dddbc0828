//! Reads some members of a `json` field, at a cost that does not depend on its other members.
//!
//! This works for a declared field whose value is an object without siblings. Any other field must be read whole.

use serde_json::Value as Json;

use super::packed::Document;
use super::schema::Schema;
use super::{leftovers, reading};
use crate::clock::ReplicaTable;
use crate::crdt::collaborative::AutomergeCells;
use crate::crdt::field::live_kinds;
use crate::crdt::object::PathSet;
use crate::crdt::{FieldKind, json};

pub(super) fn is_declared(field: &str, schema: &Schema) -> bool {
    schema.field(field).is_some_and(|declared| declared.kind == FieldKind::Json)
}

/// The value with only the members that are on the way to `paths`, or below them. `None` if the caller must read the
/// whole field.
pub(super) fn read(
    document: &Document,
    field: &str,
    paths: &PathSet,
    schema: &Schema,
    replica_table: &ReplicaTable,
) -> Option<Json> {
    if !is_declared(field, schema) || !schema.names(field).eq([field]) {
        return None;
    }
    if document.cells_of(field).any(|cell| leftovers::are_in_cell(document, cell)) {
        return None;
    }
    let seen = reading::cells(document, field, replica_table);
    if live_kinds(&seen)[..] != [FieldKind::Json] {
        return None;
    }
    json::read_within(&AutomergeCells::of(&seen, FieldKind::Json), paths)
}

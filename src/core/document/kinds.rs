//! Finds fields that have values of several types.
//!
//! After a write, all values of a field have the same type. But concurrent writes can use different types. For example,
//! one side of a partition writes a text, and the other side writes an object. These values conflict: one is shown,
//! and the others are its siblings. Counters and sets that continue from an earlier value are the exception, see
//! [`crdt::field`](crate::crdt::field).

use smallvec::SmallVec;

use super::packed::Document;
use super::reading;
use crate::clock::ReplicaTable;
use crate::crdt::cell::CellKey;
use crate::crdt::collaborative::{self, CHANGES};
use crate::crdt::creation::strip_creation_ids;
use crate::crdt::field::{FieldKinds, TypedCell, continuing_kind};
use crate::crdt::map::{self, map_cell_key, register_cell_key};
use crate::crdt::{CellState, FieldKind, object};

/// Returns the types of a field. The search jumps from type to type, so the cost does not depend on the size of a set.
pub fn kinds_of(document: &Document, field: &str) -> FieldKinds {
    live_kinds(document, &CellKey { field, tag: 0, sub: b"" }.encode())
}

/// Returns the types of the keys of a map. The cost does not depend on the number of keys.
pub(super) fn kinds_in_map(document: &Document, field: &str) -> FieldKinds {
    live_kinds(document, &CellKey { field, tag: FieldKind::Map.tag(), sub: &[0] }.encode())
}

/// Returns how the types of a register relate to each other. The register is a field, or one key of a map.
pub fn kind_relation(
    document: &Document,
    field: &str,
    key: Option<&str>,
    replica_table: &ReplicaTable,
) -> KindRelation {
    let first = match key {
        None => CellKey { field, tag: 0, sub: b"" }.encode(),
        Some(_) => CellKey { field, tag: FieldKind::Map.tag(), sub: &[0] }.encode(),
    };
    // This function runs at every change, so do the cheap check first. Searching for a live element is slow in a large
    // set that is being emptied.
    if tags(document, &first, false).nth(1).is_none() {
        return KindRelation::None;
    }
    let kinds = match key {
        None => kinds_of(document, field),
        Some(key) => kinds_of_key(document, field, key),
    };
    if kinds.len() < 2 {
        return KindRelation::None;
    }
    let register = contested_cell(document, field, key, replica_table);
    if continuing_kind(&kinds, register.as_ref()).is_some() {
        return KindRelation::Continues;
    }
    // A text contains the value that it started from.
    let has_text = kinds.iter().rev().take(2).any(|kind| kind.is_collaborative());
    if has_text && reading::cells(document, field, replica_table).iter().any(is_older_value) {
        return KindRelation::Continues;
    }
    KindRelation::Conflict
}

fn is_older_value(cell: &TypedCell<'_>) -> bool {
    !cell.hidden.is_empty() && !cell.kind.is_collaborative()
}

/// True if the register has edits inside a nested object. [`kind_relation`] does not apply to it then.
pub fn has_parts(document: &Document, field: &str, key: Option<&str>) -> bool {
    let prefix = match key {
        None => CellKey { field, tag: FieldKind::Object.tag(), sub: b"" }.encode(),
        Some(key) => CellKey { field, tag: FieldKind::Map.tag(), sub: &map::encode_key_of_parts(key) }.encode(),
    };
    document.live_cells_from(&prefix).next().is_some_and(|cell| cell.key.starts_with(&prefix))
}

/// False if a register with edits inside a nested object certainly has no siblings. It visits each of these edits.
pub fn may_have_edited_siblings(document: &Document, field: &str, key: Option<&str>, table: &ReplicaTable) -> bool {
    let seen = match key {
        None => reading::cells(document, field, table),
        Some(key) => map::cells_of_key(document, field, key, table),
    };
    !object::is_undisputed(&seen)
}

/// False if the field is no text or JSON value, or if that value certainly has all its edits. It loads nothing. See
/// [`collaborative::may_have_lost_edits`].
pub fn may_have_lost_edits(document: &Document, field: &str) -> bool {
    kinds_of(document, field).into_iter().filter(|kind| kind.is_collaborative()).any(|kind| {
        let cells = [&b""[..], CHANGES].map(|sub| document.cell(&CellKey { field, tag: kind.tag(), sub }.encode()));
        // Each entry of a writer builds on its earlier ones.
        let mut writers = cells.iter().flatten().flat_map(|cell| cell.live_entries()).map(|entry| entry.dot.slot());
        if writers.next().is_none_or(|first| writers.all(|writer| writer == first)) {
            return false;
        }
        let [snapshots, changes] = cells.map(|cell| {
            let entries = cell.into_iter().flat_map(|cell| cell.live_entries());
            Vec::from_iter(entries.filter_map(|entry| entry.value).map(strip_creation_ids))
        });
        collaborative::may_have_lost_edits(kind, &snapshots, &changes)
    })
}

/// True for a cell of a `text` or `json` field.
pub fn is_collaborative_cell(key: &[u8]) -> bool {
    CellKey::tag_of(key).and_then(FieldKind::from_tag).is_some_and(FieldKind::is_collaborative)
}

/// Finds the registers that may have siblings in several cells, in one pass over the document: those with several
/// types, with edits inside an object, or with a text or JSON value. Returns their cell keys. Check each register with
/// [`kind_relation`].
pub fn possible_kind_conflicts(document: &Document) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    // Describes the previous cell: its field, its tag, and the type of the first key in its map. The type is 0 if the
    // cell is not a map key.
    let mut last: Option<(&[u8], u8, u8)> = None;
    for cell in document.live_cells() {
        let Some((field, [tag, sub @ ..])) =
            cell.key.split_first().and_then(|(len, rest)| rest.split_at_checked(*len as usize))
        else {
            continue;
        };
        let inner = if *tag == FieldKind::Map.tag() { sub.first().copied().unwrap_or(0) } else { 0 };
        let (_, last_tag, first) = last.filter(|last| last.0 == field).unwrap_or((field, *tag, 0));
        let first = if first == 0 || last_tag != *tag { inner } else { first };
        // The keys of a map are sorted by type. So any key that is not of the first type may have appeared before, with
        // another type.
        if last_tag != *tag
            || inner != first
            || [*tag, inner].contains(&FieldKind::Object.tag())
            || sub.is_empty() && is_collaborative_cell(cell.key)
        {
            found.push(cell.key.to_vec());
        }
        last = Some((field, *tag, first));
    }
    found
}

/// Says whether a field, or one key of a map, has live values of several types, and if so, whether these values combine
/// into one or are in conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KindRelation {
    /// The register has at most one type.
    None,
    /// A counter, a set or a text includes the values of the other types, as a counter does that counts on from a plain
    /// integer.
    Continues,
    Conflict,
}

/// The types of one key of a map.
fn kinds_of_key(document: &Document, field: &str, key: &str) -> FieldKinds {
    // In nearly every map, all keys have the same type.
    let mut kinds = kinds_in_map(document, field);
    if kinds.len() > 1 {
        kinds.retain(|kind| {
            let cell = document.cell(&map_cell_key(field, *kind, key));
            cell.is_some_and(|cell| cell.live_entries().next().is_some())
        });
    }
    kinds
}

/// The contested cell of a register, if it has live entries.
pub fn contested_cell<'d>(
    document: &'d Document,
    field: &str,
    key: Option<&str>,
    replica_table: &ReplicaTable,
) -> Option<CellState<'d>> {
    let cell = document.cell(&register_cell_key(field, FieldKind::Contested, key))?;
    Some(CellState::of(cell, replica_table)).filter(|state| !state.live.is_empty())
}

/// The kinds with live cells under a prefix. `bound` is the prefix with a tag of 0.
fn live_kinds(document: &Document, bound: &[u8]) -> FieldKinds {
    tags(document, bound, true).filter_map(FieldKind::from_tag).collect()
}

/// The tags of the cells under a prefix, without duplicates. `bound` is the prefix with a tag of 0. If `live` is true,
/// only cells with live entries count.
fn tags<'d>(document: &'d Document, bound: &[u8], live: bool) -> impl Iterator<Item = u8> + use<'d> {
    let mut bound = SmallVec::<[u8; 64]>::from_slice(bound);
    let prefix_len = bound.len() - 1;
    let mut is_last = false;
    std::iter::from_fn(move || {
        if is_last {
            return None;
        }
        let next = if live { document.live_cells_from(&bound).next() } else { document.cells_from(&bound).next() };
        let tag = next.filter(|cell| cell.key.starts_with(&bound[..prefix_len]))?.key[prefix_len];
        bound[prefix_len] = tag.saturating_add(1);
        is_last = tag == u8::MAX;
        Some(tag)
    })
}

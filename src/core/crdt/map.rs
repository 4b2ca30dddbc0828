//! Maps: one cell per key, so each key merges on its own, as a register or a counter. The kind of a key is part of its
//! cell's key. If two nodes use different kinds for the same key, they write to different cells, as they would for a
//! field. Like a set, a map has a *marker* cell, which keeps it from disappearing with its last key.
//!
//! This file finds the cells of each key. The caller reads and writes them in the same way as those of a field.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::cell::{CellKey, CellLookup, CellRef, SUB_BYTES_MAX};
use super::field::{TypedCell, state_of};
use super::kind::FieldKind;
use super::live::CellState;
use super::plan::{CrdtRefusal, OpCollector, check_len};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::{counter, object, set};
use crate::clock::ReplicaTable;

pub(super) const MAP: KindRules = KindRules {
    family: Family::Map,
    fits: Json::is_object,
    expected: "an object",
    overruling: Overruling::Value,
    // Its keys may restrict their writes: see `nearest`.
    restore: Restore::Exactly,
};

/// The object with all keys for which `read_key` finds a value.
pub(crate) fn read(seen: &[TypedCell<'_>], read_key: impl Fn(&[TypedCell<'_>]) -> Option<Json>) -> Json {
    let entries = keys(seen).into_iter().filter_map(|(key, seen)| Some((key.to_owned(), read_key(&seen)?)));
    Json::Object(entries.collect())
}

/// Writes the whole map: calls `write_key` for each key of `value`, and removes all other keys. With
/// `names_all`, the map survives a concurrent removal. `is_shown` says whether readers see the map, and not one
/// of its siblings.
pub(crate) fn write<E>(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    value: &Json,
    names_all: bool,
    is_shown: impl FnOnce() -> bool,
    mut write_key: impl FnMut(&mut OpCollector<'_>, &str, &[TypedCell<'_>], &Json) -> Result<(), E>,
) -> Result<(), E> {
    plan.remove_cells(seen.iter().filter(|cell| cell.kind != FieldKind::Map));
    let marker = state_of(seen, FieldKind::Map, b"");
    plan.push(FieldKind::Map, if names_all { Some(set::add(&marker)) } else { set::add_if_missing(&marker) });
    let mut present = keys(seen);
    // If readers see a sibling of the map, the writer has not seen its counts, and cannot mean to assign them.
    if !present.is_empty() && !is_shown() {
        plan.remove_cells(present.values().flatten().filter(|cell| cell.kind.is_counter()));
        present.values_mut().for_each(|cells| cells.retain(|cell| !cell.kind.is_counter()));
    }
    for (key, value) in value.as_object().into_iter().flatten() {
        write_key(plan, key, &present.remove(key.as_str()).unwrap_or_default(), value)?;
    }
    plan.remove_cells(present.values().flatten());
    Ok(())
}

/// Restores a map whose keys have the type `inner`. Each key goes back as far as that type allows.
pub(crate) fn nearest(inner: FieldKind, past: serde_json::Map<String, Json>, live: &Json) -> Json {
    let mut restored = serde_json::Map::new();
    for (key, past) in past {
        let value = match live.get(&key) {
            Some(live) => inner.nearest(Some(past), live),
            None => Some(past),
        };
        restored.extend(value.map(|value| (key, value)));
    }
    Json::Object(restored)
}

/// The plan for one key of the map that `plan` writes.
pub(crate) fn plan_of_key<'k>(plan: &'k mut OpCollector<'_>, key: &'k str) -> Result<OpCollector<'k>, CrdtRefusal> {
    check_len("a map's key", 1 + key.len(), SUB_BYTES_MAX)?;
    let OpCollector { name, document, writer, .. } = *plan;
    Ok(OpCollector { name, key: Some(key), default: None, document, writer, out: plan.out })
}

/// The keys of a map, sorted. Each key has its cells in the same form as a field.
pub(crate) fn keys<'a>(seen: &[TypedCell<'a>]) -> BTreeMap<&'a str, Vec<TypedCell<'a>>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for cell in seen.iter().filter(|cell| cell.kind == FieldKind::Map) {
        if let Some((kind, key)) = decode_key(cell.sub) {
            let path = cell.sub.get(key.len() + 2..).unwrap_or_default();
            keys.entry(key).or_default().push(TypedCell { kind, sub: path, ..cell.clone() });
        }
    }
    for cells in keys.values_mut() {
        if cells.iter().any(|cell| cell.kind == FieldKind::Object) {
            object::hide_idle_removals(cells);
        }
    }
    keys
}

/// Looks up the cells of one key, without reading the other keys.
pub(crate) fn cells_of_key<'a>(
    document: &'a dyn CellLookup,
    field: &str,
    key: &str,
    table: &ReplicaTable,
) -> Vec<TypedCell<'a>> {
    let kinds = FieldKind::DECLARABLE.into_iter().filter(|kind| kind.fits_map());
    let found = kinds.filter_map(|kind| {
        let cell = document.cell(&map_cell_key(field, kind, key)).filter(CellRef::has_value)?;
        let copies = kind.is_counter().then(|| document.cell(&counter::removal_key(field, Some(key)))).flatten();
        let mut cell = TypedCell::new(kind, &[], cell.key, CellState::of(cell, table));
        copies.into_iter().for_each(|copies| counter::attach_copies_to_cell(&mut cell, kind, copies));
        Some(cell)
    });
    let mut seen = Vec::from_iter(found);
    let prefix = CellKey { field, tag: FieldKind::Map.tag(), sub: &encode_key_of_parts(key) }.encode();
    let part = |cell: CellRef<'a>| {
        TypedCell::new(FieldKind::Object, &cell.key[prefix.len()..], cell.key, CellState::of(cell, table))
    };
    seen.extend(document.live_cells_with_prefix(&prefix).into_iter().map(part));
    object::hide_idle_removals(&mut seen);
    seen
}

/// Returns the cell key under which a map stores `key`.
pub fn map_cell_key(field: &str, kind: FieldKind, key: &str) -> Vec<u8> {
    CellKey { field, tag: FieldKind::Map.tag(), sub: &encode_key(kind, key) }.encode()
}

/// The key of the cell that holds the whole value of a field, or of one of its keys.
pub(crate) fn register_cell_key(field: &str, kind: FieldKind, key: Option<&str>) -> Vec<u8> {
    match key {
        None => CellKey { field, tag: kind.tag(), sub: b"" }.encode(),
        Some(key) => map_cell_key(field, kind, key),
    }
}

/// Returns the bytes `kind tag u8 | key`. They identify a cell of the map within its field.
pub fn encode_key(kind: FieldKind, key: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + key.len());
    bytes.push(kind.tag());
    bytes.extend_from_slice(key.as_bytes());
    bytes
}

/// The bytes that come before the path of each [part](object) of the object in this key.
pub(crate) fn encode_key_of_parts(key: &str) -> Vec<u8> {
    let mut bytes = encode_key(FieldKind::Object, key);
    bytes.push(object::NAME_END);
    bytes
}

/// `None` if the bytes are not a key, or if this version does not know the key's kind.
pub fn decode_key(bytes: &[u8]) -> Option<(FieldKind, &str)> {
    let (tag, key) = bytes.split_first()?;
    let kind = FieldKind::from_tag(*tag).filter(|kind| kind.fits_map())?;
    let len = if kind == FieldKind::Object { key.iter().position(|it| *it == object::NAME_END)? } else { key.len() };
    Some((kind, std::str::from_utf8(&key[..len]).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_carries_its_kind() {
        let bytes = encode_key(FieldKind::PnCounter, "größe");
        assert_eq!(decode_key(&bytes), Some((FieldKind::PnCounter, "größe")));
        assert_eq!(decode_key(&encode_key(FieldKind::Map, "nested")), None);
        assert_eq!(decode_key(b""), None);
    }
}

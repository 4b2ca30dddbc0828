//! Finds and reads single keys of a map, at a cost that does not depend on its other keys.
//!
//! This works for a *plain map*: a field that has the marker of a map, and no value of another type. Readers see such
//! a field as an object, and each key depends only on its own cells. Any other field must be read whole.

use std::borrow::Cow;

use serde_json::Value as Json;
use smallvec::SmallVec;

use super::kinds::{kinds_in_map, kinds_of};
use super::packed::Document;
use super::schema::Schema;
use super::view::{DocumentView, value_of_register};
use super::{json_parts, leftovers, reading};
use crate::clock::ReplicaTable;
use crate::crdt::cell::{CellKey, CellLookup, CellRef, FIELD_BYTES_MAX, REMOVED_SHARES};
use crate::crdt::object::{NAME_END, PathSet};
use crate::crdt::{FieldKind, Value, counter, map};

const MAP: u8 = FieldKind::Map as u8;

/// The result of reading one key of a field without the other keys.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyLookup<'a> {
    /// The field is an object, and the key has this value.
    Found(Cow<'a, Json>),
    /// The field is an object without the key.
    Missing,
    /// The caller must read the whole field.
    Unknown,
}

impl KeyLookup<'_> {
    /// Reads only the cells of this key. It does not check that the document exists.
    pub fn of(document: &Document, field: &str, key: &str, schema: &Schema, replica_table: &ReplicaTable) -> Self {
        if json_parts::is_declared(field, schema) {
            let paths = PathSet::from_iter([vec![key.to_owned()]]);
            let object = json_parts::read(document, field, &paths, schema, replica_table);
            return object.map_or(Self::Unknown, |object| Self::in_object(object, key));
        }
        let Some(cells) = marker_and_cells_of_key(document, field, key, schema) else { return Self::Unknown };
        if cells[1..].iter().any(|cell| leftovers::are_in_cell(document, *cell)) {
            return Self::Unknown;
        }
        let plain = match cells[1..] {
            [] => return Self::Missing,
            [only] => plain_value(only, field),
            _ => None,
        };
        if let Some(value) = plain {
            return Value::decode(value).map_or(Self::Missing, |value| Self::Found(Cow::Owned(value.into_json())));
        }
        let mut seen = Vec::new();
        reading::unpack_cells(cells.into_iter(), replica_table, &mut seen);
        let mut view = DocumentView::default();
        let object = view.read(field, &seen, schema, replica_table);
        if !view.siblings.is_empty() {
            return Self::Unknown;
        }
        Self::in_object(object.unwrap_or_default(), key)
    }

    fn in_object(mut object: Json, key: &str) -> Self {
        object.get_mut(key).map_or(Self::Missing, |value| Self::Found(Cow::Owned(value.take())))
    }

    /// The same result, without a copy of the value.
    pub fn borrowed(&self) -> KeyLookup<'_> {
        match self {
            Self::Found(value) => KeyLookup::Found(Cow::Borrowed(value)),
            Self::Missing => KeyLookup::Missing,
            Self::Unknown => KeyLookup::Unknown,
        }
    }
}

/// True if the keys of this field can be read and written one by one.
pub(super) fn is_plain_map(document: &Document, field: &str, schema: &Schema) -> bool {
    may_be_plain_map(field, schema)
        && document.cells_of(field).next().is_some_and(|first| is_marker(document, first, field))
        && kinds_of(document, field)[..] == [FieldKind::Map]
}

/// The marker of a plain map and the cells of some keys, as far as they have values. They are sorted.
pub(super) fn cells_of_keys<'d, 'k>(
    document: &'d Document,
    field: &str,
    keys: impl Iterator<Item = &'k str>,
) -> Vec<CellRef<'d>> {
    let kinds = kinds_in_map(document, field);
    let has_counters = kinds.iter().any(|kind| kind.is_counter());
    let mut cells = Vec::from_iter(document.cell(&CellKey { field, tag: MAP, sub: b"" }.encode()));
    for key in keys {
        for &kind in &kinds {
            if kind == FieldKind::Object {
                let parts = CellKey { field, tag: MAP, sub: &map::encode_key_of_parts(key) }.encode();
                cells.extend(document.live_cells_with_prefix(&parts));
            } else {
                cells.extend(document.cell(&map::map_cell_key(field, kind, key)));
            }
        }
        if has_counters {
            cells.extend(document.cell(&counter::removal_key(field, Some(key))));
        }
    }
    cells.retain(CellRef::has_value);
    cells.sort_unstable_by_key(|cell| cell.key);
    cells
}

/// Like [`cells_of_keys`] for one key. `None` if the field is no plain map.
fn marker_and_cells_of_key<'d>(
    document: &'d Document,
    field: &str,
    key: &str,
    schema: &Schema,
) -> Option<SmallVec<[CellRef<'d>; 4]>> {
    if document.pages().len() > 1 {
        return is_plain_map(document, field, schema).then(|| cells_of_keys(document, field, [key].into_iter()).into());
    }
    // A search calls this for each document. Each lookup would read the only page again, so read it once.
    let mut cells = document.live_cells().filter(|cell| is_of_field(*cell, field));
    let marker = cells.next().filter(|first| is_marker(document, *first, field) && may_be_plain_map(field, schema))?;
    let mut found = SmallVec::new();
    found.push(marker);
    for cell in cells {
        let name = match &cell.key[1 + field.len()..] {
            [MAP | REMOVED_SHARES, _kind, name @ ..] => name,
            _ => return None,
        };
        // The path of a part follows the key.
        let ends_like_key = name.len() == key.len() || name.get(key.len()) == Some(&NAME_END);
        if ends_like_key && name.starts_with(key.as_bytes()) {
            found.push(cell);
        }
    }
    Some(found)
}

/// False if the schema makes readers see the field as another type, or with the cells of another name.
fn may_be_plain_map(field: &str, schema: &Schema) -> bool {
    field.len() <= FIELD_BYTES_MAX
        && schema.field(field).is_none_or(|declared| declared.kind == FieldKind::Map)
        && (!schema.has_renames() || schema.names(field).eq([field]))
}

#[inline]
fn is_of_field(cell: CellRef<'_>, field: &str) -> bool {
    matches!(cell.key, [len, rest @ ..] if usize::from(*len) == field.len() && rest.starts_with(field.as_bytes()))
}

/// True if this cell of `field` is the marker of a map, and readers see it.
fn is_marker(document: &Document, cell: CellRef<'_>, field: &str) -> bool {
    cell.key[1 + field.len()..] == [MAP] && !leftovers::are_in_cell(document, cell)
}

/// The encoded value of a key's cell, if it is a register with one value. Most keys have only such a cell.
fn plain_value<'d>(cell: CellRef<'d>, field: &str) -> Option<&'d [u8]> {
    let [MAP, kind, ..] = cell.key[1 + field.len()..] else { return None };
    value_of_register(cell, kind)
}

//! Copies a few registers out of a document. The concurrent values of a register depend only on its own cells, so a
//! view of the excerpt shows the same siblings as a view of the whole document, however large that is.
//!
//! Registers are named by their [`path`]. The path of a field stands for all its keys too.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::decided::OWNERS;
use super::kinds::{kinds_of, may_have_lost_edits, possible_kind_conflicts};
use super::packed::Document;
use super::path;
use super::schema::Schema;
use super::view::{EXISTENCE_KEY, exists};
use crate::crdt::cell::{CellKey, CellRef, REMOVED_SHARES};
use crate::crdt::{FieldKind, counter, map};

/// The paths of some registers of one document.
pub type RegisterPaths = BTreeSet<Box<str>>;

/// The register that a cell belongs to. `None` for a cell that concerns the whole document.
///
/// The marker of a map counts as its empty key. It matters only beside a value of another type, and in that case
/// [`unit_of_reading`] gives the whole field for every key.
pub fn register_of(cell_key: &[u8]) -> Option<Cow<'_, str>> {
    let cell = CellKey::decode(cell_key).filter(|cell| !cell.field.is_empty() && cell.field != OWNERS)?;
    let key = match cell.tag {
        tag if tag == FieldKind::Map.tag() => Some(map::decode_key(cell.sub).map_or("", |(_, key)| key)),
        REMOVED_SHARES => counter::key_of_removal(cell.sub),
        _ => None,
    };
    Some(path::join(cell.field, key))
}

/// The registers that have a cell with concurrent values. This visits each cell of the document.
pub fn registers_with_several_values(document: &Document) -> impl Iterator<Item = Cow<'_, str>> {
    let with_several = document.live_cells().filter(|cell| cell.live_entries().nth(1).is_some());
    with_several.filter_map(|cell| register_of(cell.key))
}

/// False if no register has siblings, so that no resolver has a say. This visits each cell, but decodes no value.
pub fn may_have_siblings(document: &Document) -> bool {
    registers_with_several_values(document).next().is_some() || !possible_kind_conflicts(document).is_empty()
}

/// An excerpt whose view has all siblings of the document. This visits each cell, but decodes no value.
pub fn contestable_part(document: &Document, schema: &Schema) -> Document {
    let document = &*schema.merge_stray_cells(document);
    let mixed = possible_kind_conflicts(document);
    let of_mixed = mixed.iter().filter_map(|key| register_of(key));
    let registers = BTreeSet::from_iter(registers_with_several_values(document).chain(of_mixed));
    excerpt(document, registers.iter().map(|it| &**it).filter(|register| can_have_siblings(document, register)))
}

/// The register itself, or its whole field if the register is a key of a map that competes with other types.
pub fn unit_of_reading<'r>(document: &Document, register: &'r str) -> &'r str {
    let (field, key) = path::split(register);
    let is_mixed = key.is_some() && kinds_of(document, &field).iter().any(|kind| *kind != FieldKind::Map);
    if is_mixed { path::without_key(register) } else { register }
}

/// False for a field that has only a set, a counter or a text with one history. They merge without siblings, and can be
/// large.
pub fn can_have_siblings(document: &Document, register: &str) -> bool {
    match kinds_of(document, &path::field(register))[..] {
        [only] => {
            only.can_have_siblings() || only.is_collaborative() && may_have_lost_edits(document, &path::field(register))
        }
        _ => true,
    }
}

/// The cells of a register, also those that have only tombstones.
pub fn cells_of_register<'d>(document: &'d Document, register: &str) -> Vec<CellRef<'d>> {
    let with_prefix =
        |prefix: &[u8]| Vec::from_iter(document.cells_from(prefix).take_while(|cell| cell.key.starts_with(prefix)));
    let (field, key) = path::split(register);
    let Some(key) = key else { return with_prefix(&[&[field.len() as u8], field.as_bytes()].concat()) };
    let parts = CellKey { field: &field, tag: FieldKind::Map.tag(), sub: &map::encode_key_of_parts(key) };
    let kinds = FieldKind::DECLARABLE.into_iter().filter(|kind| kind.fits_map());
    let keys = kinds.map(|kind| map::map_cell_key(&field, kind, key)).chain([counter::removal_key(&field, Some(key))]);
    keys.filter_map(|key| document.cell(&key)).chain(with_prefix(&parts.encode())).collect()
}

/// A document that has only these registers. It is empty if `document` is hidden.
pub fn excerpt<'r>(document: &Document, registers: impl IntoIterator<Item = &'r str>) -> Document {
    let units: BTreeSet<&str> = registers.into_iter().map(|register| unit_of_reading(document, register)).collect();
    let cells = units.into_iter().flat_map(|register| cells_of_register(document, register)).filter(CellRef::has_value);
    with_cells(document, cells)
}

/// A document that has only these cells of `document`. It is empty if `document` is hidden.
pub(super) fn with_cells<'d>(document: &'d Document, cells: impl Iterator<Item = CellRef<'d>>) -> Document {
    let mut excerpt = Document::default();
    if !exists(document) {
        return excerpt;
    }
    for cell in document.cell(EXISTENCE_KEY).into_iter().chain(document.cells_of(OWNERS)).chain(cells) {
        excerpt.put(cell.key, cell.packed);
    }
    excerpt
}

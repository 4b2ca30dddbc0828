//! Reads a stored document into the form that clients see: a JSON value for each field, and the concurrent values
//! (*siblings*) of the fields that are in conflict.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::conflict::Overruled;
use serde::Serialize;
use serde_json::{Map, Value as Json};
use xxhash_rust::xxh3::xxh3_64;

use super::decided::OWNERS;
use super::expiry::is_expired;
use super::leftovers;
use super::packed::Document;
use super::path;
use super::reading::{self, effective_field};
use super::schema::{Field, Schema};
use crate::clock::{Dot, ReplicaTable};
use crate::crdt::cell::{CellKey, CellRef, FIELD_BYTES_MAX, is_removed_shares};
use crate::crdt::field::{TypedCell, live_kinds, live_state_of};
use crate::crdt::value::integer_to_json;
use crate::crdt::{FieldKind, LiveEntry, NoBase, Value, ancestry, counter, map};

pub use folkmoot_base::conflict::{Sibling, present};

/// A read reserves room for this many fields at its start.
const FIELDS_EXPECTED: usize = 16;

/// A document as readers see it: the JSON value of each field, and the concurrent values of the fields that are in
/// conflict.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct DocumentView {
    /// The fields, sorted by name.
    pub fields: Map<String, Json>,
    /// The concurrent values of each field, newest first. They come from contested registers, from assignments of
    /// counters, or from writes of different types. They are listed by [path].
    pub siblings: BTreeMap<String, Vec<Sibling>>,
    /// The names of the undeclared fields, sorted.
    pub inferred: Vec<String>,
    /// Fields that the document lacks, and that show the default of the schema.
    #[serde(skip)]
    pub defaulted: Vec<String>,
    /// Fields that a quorum decides.
    #[serde(skip)]
    pub decided: Vec<String>,
    /// The counters among `siblings`. Their type decides between the assignments, not a resolver.
    #[serde(skip)]
    pub assigned: BTreeSet<String>,
    /// The `json` fields among `siblings`, each with the changes that its merge has lost.
    #[serde(skip)]
    pub overruled: BTreeMap<String, Vec<Overruled>>,
    /// The time to live of each field that has one, in ms.
    #[serde(skip)]
    pub ttl_ms: BTreeMap<String, u64>,
    /// If this is the view of an excerpt, the number of registers with siblings in the rest of the document.
    #[serde(skip)]
    pub contested_elsewhere: usize,
}

impl DocumentView {
    /// Returns `None` if the document was deleted, or if this node has not seen its creation.
    #[doc(hidden)]
    pub fn of(document: &Document, schema: &Schema, replica_table: &ReplicaTable) -> Option<Self> {
        Self::of_fields(document, schema, replica_table, &|_| true)
    }

    /// Like [`DocumentView::of`], but reads only the fields whose current names `is_wanted` accepts. The others look as
    /// if the document lacked them.
    #[doc(hidden)]
    pub fn of_fields(
        document: &Document,
        schema: &Schema,
        replica_table: &ReplicaTable,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Option<Self> {
        if !exists(document) {
            return None;
        }
        let gathered = schema.merge_stray_cells(document);
        let document = &*leftovers::strip(&gathered);
        let mut view = Self::default();
        let mut fields = Vec::with_capacity(FIELDS_EXPECTED);
        let mut seen = Vec::new();
        let mut cells = document.live_cells().peekable();
        while let Some(cell) = cells.next() {
            let name = CellKey::decode(cell.key).map(|key| key.field);
            // The existence cell has no name.
            let Some(name) = name.filter(|name| !name.is_empty() && is_wanted(schema.current_name(name))) else {
                continue;
            };
            let is_of_field = |next: &CellRef<'_>| next.key.starts_with(&cell.key[..=name.len()]);
            let value = match single_value(cell, name).filter(|_| !cells.peek().is_some_and(is_of_field)) {
                Some(value) => Value::decode(value).ok().map(Value::into_json),
                None => {
                    let of_field = std::iter::once(cell).chain(std::iter::from_fn(|| cells.next_if(is_of_field)));
                    seen.clear();
                    reading::unpack_cells(of_field, replica_table, &mut seen);
                    view.read(schema.current_name(name), &seen, schema, replica_table)
                }
            };
            if let Some(value) = value {
                fields.push((schema.current_name(name).to_owned(), value));
            }
        }
        Some(view.with_fields(fields, schema))
    }

    fn with_fields(mut self, mut fields: Vec<(String, Json)>, schema: &Schema) -> Self {
        // The cells are sorted by the length of the field's name first. Readers expect the fields to be sorted by name.
        fields.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.inferred.reserve(fields.len().saturating_sub(schema.fields.len()));
        for (name, _) in &fields {
            match schema.field(name) {
                Some(declared) => self.ttl_ms.extend(declared.ttl_ms.map(|ttl_ms| (name.clone(), ttl_ms))),
                None => self.inferred.push(name.clone()),
            }
        }
        for (name, default) in &schema.defaults {
            if let Err(at) = fields.binary_search_by(|(other, _)| other.cmp(name)) {
                fields.insert(at, (name.clone(), default.clone()));
                self.defaulted.push(name.clone());
            }
        }
        // A map is built faster from all its entries at once.
        self.fields = fields.into_iter().collect();
        self
    }

    /// Adds a field that the schema declares, and that has no siblings.
    pub(super) fn insert_declared(&mut self, name: &str, value: Json, schema: &Schema) {
        self.fields.insert(name.to_owned(), value);
        self.defaulted.retain(|other| other != name);
        let ttl_ms = schema.field(name).and_then(|declared| declared.ttl_ms);
        self.ttl_ms.extend(ttl_ms.map(|ttl_ms| (name.to_owned(), ttl_ms)));
    }

    /// Fields whose newest write is older than their time to live. They keep their values. `age_ms` returns the age of
    /// the newest write of a field.
    pub fn expired(&self, age_ms: impl Fn(&str) -> Option<u64>) -> Vec<String> {
        let expired = self.ttl_ms.iter().filter(|(name, ttl_ms)| age_ms(name).is_some_and(|age_ms| age_ms > **ttl_ms));
        expired.map(|(name, _)| name.clone()).collect()
    }

    /// The number of registers with siblings in the whole document.
    pub fn contested_registers(&self) -> usize {
        self.siblings.len() + self.contested_elsewhere
    }

    /// True if this field, or this key of a map, has siblings.
    pub fn has_siblings(&self, field: &str, key: Option<&str>) -> bool {
        self.siblings.contains_key(&*path::join(field, key))
    }

    /// True if this sibling is a version of a `text` or `json` field, and readers see all its changes.
    pub fn has_merged(&self, register: &str, sibling: &Sibling) -> bool {
        self.overruled.get(register).is_some_and(|all| !all.iter().any(|lost| lost.dots.contains(&sibling.dot)))
    }

    /// Returns the value of a field. Notes its siblings, and whether a quorum decides it.
    pub(super) fn read(
        &mut self,
        name: &str,
        seen: &[TypedCell<'_>],
        schema: &Schema,
        replica_table: &ReplicaTable,
    ) -> Option<Json> {
        let used = effective_field(seen, schema.field(name))?;
        let value = reading::read(seen, &used)?;
        if used.kind == FieldKind::Quorum {
            self.decided.push(name.to_owned());
        }
        self.add_siblings(&path::join(name, None), seen, &used, replica_table);
        Some(value)
    }

    fn add_siblings(&mut self, name: &str, seen: &[TypedCell<'_>], used: &Field, replica_table: &ReplicaTable) {
        if used.kind == FieldKind::Map {
            for (key, seen) in map::keys(seen) {
                if let Some(used) = effective_field(&seen, used.of_key().as_ref()) {
                    self.add_siblings(&format!("{name}.{key}"), &seen, &used, replica_table);
                }
            }
        }
        let mut values = reading::siblings(seen, used);
        if values.is_empty() {
            return;
        }
        if used.kind.is_counter() || live_kinds(seen).iter().any(|kind| kind.is_counter()) {
            show_counts(seen, &mut values);
        }
        let base = common_base(seen, &values);
        if !compete(&values, base.as_ref()) {
            return;
        }
        if counter::is_assigned(seen, used.kind) {
            self.assigned.insert(name.to_owned());
        }
        if used.kind.is_collaborative() && live_kinds(seen).len() == 1 {
            self.overruled.insert(name.to_owned(), lost_changes(seen, used.kind, replica_table));
        }
        let (base, no_base) = match base {
            Some(Ok(base)) => (Some(base), None),
            Some(Err(why)) => (None, Some(why)),
            None => (None, None),
        };
        let mut siblings = Vec::with_capacity(values.len());
        for (entry, value) in values {
            let written = reading::own_leaves(seen, &entry, &value);
            siblings.push(Sibling { base: base.clone(), no_base, written, ..sibling(&entry, value, replica_table) });
        }
        self.siblings.insert(name.to_owned(), siblings);
    }
}

/// Replaces each assignment of a counter by its count. So whoever chooses one keeps the increments since then.
fn show_counts(seen: &[TypedCell<'_>], siblings: &mut [(LiveEntry<'_>, Json)]) {
    let Some(register) = live_state_of(seen, FieldKind::Contested) else { return };
    for (entry, value) in siblings {
        if register.live.contains(entry)
            && let Some(count) = counter::count_if_won(seen, entry)
        {
            *value = integer_to_json(count);
        }
    }
}

/// The value that the siblings have replaced, or why it is missing. `None` if the field keeps no bases.
fn common_base(seen: &[TypedCell<'_>], siblings: &[(LiveEntry<'_>, Json)]) -> Option<Result<Json, NoBase>> {
    let is_register = seen.iter().all(|cell| cell.kind.is_register());
    if !is_register || !siblings.iter().any(|(entry, _)| ancestry::has_ancestry(entry.value)) {
        return None;
    }
    let entries = Vec::from_iter(siblings.iter().map(|(entry, _)| *entry));
    Some(match ancestry::merge_base(&entries) {
        Ok(base) => Value::decode(base).map(Value::into_json).map_err(|_| NoBase::NotRecorded),
        Err(why) => Err(why),
    })
}

/// True if a resolver has something to decide between these siblings.
fn compete(siblings: &[(LiveEntry<'_>, Json)], base: Option<&Result<Json, NoBase>>) -> bool {
    let Some((_, newest)) = siblings.first() else { return false };
    if siblings.iter().any(|(_, value)| value != newest) {
        return true;
    }
    // Equal values compete only if a resolver may add up their changes.
    match base {
        Some(Ok(base)) => base != newest,
        Some(Err(why)) => why.is_unknown(),
        None => false,
    }
}

/// The changes of a `text` or `json` field that its merge has lost.
fn lost_changes(seen: &[TypedCell<'_>], kind: FieldKind, replica_table: &ReplicaTable) -> Vec<Overruled> {
    let mut changes = Vec::new();
    for (entry, version) in reading::versions(seen, kind) {
        for lost in version.lost {
            changes.push(Overruled { dots: vec![format_dot(entry.dot, replica_table)], ..lost });
        }
    }
    changes
}

/// The result of reading a single field from its own cells, without building the view of the whole document. If the
/// field has concurrent values, the result is `Contested`, and the caller must read the whole document.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldReadResult {
    /// The field has no value.
    Missing,
    /// The field has one value, and needs no resolver.
    Plain(Json),
    /// A resolver may choose the value, and a resolver needs the whole document.
    Contested,
}

impl FieldReadResult {
    /// Reads only the cells of this field. It does not check that the document exists.
    pub fn of(document: &Document, name: &str, schema: &Schema, replica_table: &ReplicaTable) -> Self {
        let value = match schema.has_renames() {
            true => Self::stored(&schema.merge_stray_cells(document), schema.stored_name(name), schema, replica_table),
            false => Self::stored(document, name, schema, replica_table),
        };
        match value {
            Self::Missing => schema.default_of(name).cloned().map_or(Self::Missing, Self::Plain),
            value => value,
        }
    }

    fn stored(document: &Document, name: &str, schema: &Schema, replica_table: &ReplicaTable) -> Self {
        if name.is_empty() || name.len() > FIELD_BYTES_MAX {
            return Self::Missing;
        }
        let only_cell = document.only_cell_of(name).filter(|cell| !leftovers::are_in_cell(document, *cell));
        if let Some(value) = only_cell.and_then(|cell| single_value(cell, name)) {
            return Value::decode(value).map_or(Self::Missing, |value| Self::Plain(value.into_json()));
        }
        if document.cells_of(name).any(|cell| leftovers::are_in_cell(document, cell)) {
            return Self::stored(&leftovers::strip(document), name, schema, replica_table);
        }
        let mut view = DocumentView::default();
        let value = view.read(name, &reading::cells(document, name, replica_table), schema, replica_table);
        if view.siblings.is_empty() { value.map_or(Self::Missing, Self::Plain) } else { Self::Contested }
    }
}

/// The encoded value of a cell of the field `name`, if the cell is a register with one value. If the field has no other
/// cell, readers see this value, whatever the schema says. Most fields are like this.
fn single_value<'a>(cell: CellRef<'a>, name: &str) -> Option<&'a [u8]> {
    let [tag] = cell.key[1 + name.len()..] else { return None };
    value_of_register(cell, tag)
}

/// The encoded value of a cell whose kind has this tag, if the cell is a register with one value.
#[inline]
pub(super) fn value_of_register(cell: CellRef<'_>, tag: u8) -> Option<&[u8]> {
    let is_register = [FieldKind::Contested.tag(), FieldKind::Lww.tag()].contains(&tag);
    let mut values = cell.entries().filter_map(|entry| entry.value);
    values.next().filter(|_| is_register && values.next().is_none())
}

/// The names of the fields that have a value. A name can repeat several times in a row.
pub fn field_names(document: &Document) -> impl Iterator<Item = &str> {
    let keys = document.live_cells();
    keys.filter_map(|cell| Some(CellKey::decode(cell.key)?.field)).filter(|name| !name.is_empty() && *name != OWNERS)
}

fn sibling(entry: &LiveEntry<'_>, value: Json, replica_table: &ReplicaTable) -> Sibling {
    Sibling {
        value,
        dot: format_dot(entry.dot, replica_table),
        replica: replica_table.name(entry.dot.slot()).to_owned(),
        at: entry.at.ms(),
        base: None,
        no_base: None,
        written: None,
        author: None,
    }
}

/// Formats a dot as `<replica>:<seq>`. The result is the same on every node.
pub fn format_dot(dot: Dot, replica_table: &ReplicaTable) -> String {
    format!("{}:{}", replica_table.name(dot.slot()), dot.seq())
}

/// The key of a document's existence cell. It consists of an empty field name and the existence tag. The document is
/// visible while this cell holds a value, unless it has [expired](super::expiry).
pub const EXISTENCE_KEY: &[u8] = &[0, FieldKind::Existence as u8];

/// True if readers see the document.
pub fn exists(document: &Document) -> bool {
    document.cell(EXISTENCE_KEY).is_some_and(|cell| cell.live_entries().next().is_some()) && !is_expired(document)
}

/// A hash of the document's live dots. It is the same on every node that has the same content.
pub fn etag(document: &Document, replica_table: &ReplicaTable) -> u64 {
    let hash = |dot: Dot| {
        let mut bytes = [0; 56];
        bytes[..48].copy_from_slice(&replica_table.id(dot.slot()).to_bytes());
        bytes[48..].copy_from_slice(&dot.seq().to_le_bytes());
        xxh3_64(&bytes)
    };
    // Copies of removed shares count only if the value depends on them. So freeing them changes no tag.
    let is_needless =
        |cell: &CellRef<'_>| is_removed_shares(cell.key) && counter::copies_are_unused(document, *cell, replica_table);
    let cells = document.live_cells().filter(|cell| !is_needless(cell));
    let dots = cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.dot);
    dots.fold(0, |sum: u64, dot| sum.wrapping_add(hash(dot)))
}

/// Calls `each` with the name and the live cells of every field. Skips the existence cell.
pub(super) fn for_each_field<'a>(
    document: &'a Document,
    replica_table: &ReplicaTable,
    mut each: impl FnMut(&'a str, Vec<TypedCell<'a>>),
) {
    let mut cells = document.live_cells().peekable();
    while let Some(cell) = cells.next() {
        let Some(name) = CellKey::decode(cell.key).map(|key| key.field).filter(|name| !name.is_empty()) else {
            continue;
        };
        let is_of_field = |next: &CellRef<'_>| next.key.starts_with(&cell.key[..=name.len()]);
        // Most fields have one cell, and a `TypedCell` is large.
        let of_field = std::iter::from_fn(|| cells.next_if(is_of_field));
        let mut seen = Vec::with_capacity(1);
        reading::unpack_cells(std::iter::once(cell).chain(of_field), replica_table, &mut seen);
        each(name, seen);
    }
}

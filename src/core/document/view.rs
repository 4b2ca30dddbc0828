//! A document in the form that clients read.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value as Json};
use xxhash_rust::xxh3::xxh3_64;

use super::cell::{CellKey, CellRef, FIELD_BYTES_MAX};
use super::expiry::is_expired;
use super::packed::Document;
use super::reading::{self, Seen, in_use, keys, see};
use super::schema::{Field, Schema};
use crate::clock::{Dot, ReplicaTable};
use crate::crdt::{FieldKind, Live, NoBase, Value, based, register};

/// A read reserves room for this many fields at its start.
const FIELDS_EXPECTED: usize = 16;

/// The contents of a document.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DocumentView {
    /// The fields, sorted by name.
    pub fields: Map<String, Json>,
    /// The concurrent values of each field, newest first. They come from contested registers, or from writes of
    /// different types. They are listed by [path](super::path): `field`, or `field.key` for a map.
    pub siblings: BTreeMap<String, Vec<Sibling>>,
    /// The names of the undeclared fields, sorted.
    pub inferred: Vec<String>,
    /// Fields that the document lacks, and that show the default of the schema.
    #[serde(skip)]
    pub defaulted: Vec<String>,
    /// Fields that a quorum decides.
    #[serde(skip)]
    pub decided: Vec<String>,
    /// The time to live of each field that has one, in ms.
    #[serde(skip)]
    pub ttl_ms: BTreeMap<String, u64>,
}

/// A value of a conflict: it was written concurrently with other values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Sibling {
    /// What was written.
    pub value: Json,
    /// `<replica>:<seq>`.
    pub dot: String,
    /// The replica that wrote it.
    pub replica: String,
    /// Milliseconds since the Unix epoch, by the writer's clock.
    pub at: u64,
    /// The last value that all siblings descend from. It is the same in each sibling.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub base: Option<Json>,
    /// The reason why `base` is missing. Both are missing if the field keeps no base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_base: Option<NoBase>,
}

impl Sibling {
    /// The base of this value and its siblings.
    pub fn base(&self) -> Result<&Json, NoBase> {
        self.base.as_ref().ok_or(self.no_base.unwrap_or(NoBase::NotRecorded))
    }
}

/// Reads `null` as `Some(Json::Null)`. Only a missing member is `None`.
pub fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Json>, D::Error> {
    Json::deserialize(deserializer).map(Some)
}

impl DocumentView {
    /// Returns `None` if the document was deleted, or if this node has not seen its creation.
    pub fn of(document: &Document, schema: &Schema, replica_table: &ReplicaTable) -> Option<Self> {
        if !exists(document) {
            return None;
        }
        let document = &*schema.gather(document);
        let (mut view, mut fields, mut seen) = (Self::default(), Vec::with_capacity(FIELDS_EXPECTED), Vec::new());
        let mut cells = document.live_cells().peekable();
        while let Some(cell) = cells.next() {
            let Some(name) = CellKey::decode(cell.key).map(|key| key.field) else { continue };
            let is_of_field = |next: &CellRef<'_>| next.key.starts_with(&cell.key[..=name.len()]);
            let value = match single_value(cell, name).filter(|_| !cells.peek().is_some_and(is_of_field)) {
                Some(value) => Value::decode(value).ok().map(Value::into_json),
                None => {
                    let of_field = std::iter::once(cell).chain(std::iter::from_fn(|| cells.next_if(is_of_field)));
                    let known = of_field.filter_map(|cell| Some(see(cell, replica_table)?.1));
                    seen.clear();
                    seen.extend(known.filter(|cell| cell.kind != FieldKind::Existence));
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

    /// Fields whose newest write is older than their time to live. They keep their values. `age_ms` returns the age of
    /// the newest write of a field.
    pub fn expired(&self, age_ms: impl Fn(&str) -> Option<u64>) -> Vec<String> {
        let expired = self.ttl_ms.iter().filter(|(name, ttl_ms)| age_ms(name).is_some_and(|age_ms| age_ms > **ttl_ms));
        expired.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the value of a field. Notes its siblings, and whether a quorum decides it.
    fn read(&mut self, name: &str, seen: &[Seen<'_>], schema: &Schema, replica_table: &ReplicaTable) -> Option<Json> {
        let used = in_use(seen, schema.field(name))?;
        let value = reading::read(seen, &used)?;
        if used.kind == FieldKind::Quorum {
            self.decided.push(name.to_owned());
        }
        self.add_siblings(&super::path::join(name, None), seen, &used, replica_table);
        Some(value)
    }

    fn add_siblings(&mut self, name: &str, seen: &[Seen<'_>], used: &Field, replica_table: &ReplicaTable) {
        let kind_siblings = reading::kind_siblings(seen, used);
        if !kind_siblings.is_empty() {
            let siblings =
                kind_siblings.into_iter().map(|(entry, value)| sibling(&entry, value, replica_table)).collect();
            self.siblings.insert(name.to_owned(), siblings);
            return;
        }
        if used.kind == FieldKind::Map {
            for (key, seen) in keys(seen) {
                if let Some(used) = in_use(&seen, used.of_key().as_ref()) {
                    self.add_siblings(&format!("{name}.{key}"), &seen, &used, replica_table);
                }
            }
            return;
        }
        let Some(state) = reading::cell_of(seen, FieldKind::Contested) else { return };
        if used.kind == FieldKind::Contested && state.live.len() > 1 {
            let value = |entry: &Live<'_>| Value::decode(entry.value).map_or(Json::Null, Value::into_json);
            let siblings = register::siblings(&state.live);
            let mut siblings: Vec<_> =
                siblings.iter().map(|entry| sibling(entry, value(entry), replica_table)).collect();
            if state.live.iter().any(|entry| based::has_ancestry(entry.value)) {
                let decode = |base| Value::decode(base).map(Value::into_json).map_err(|_| NoBase::NotRecorded);
                let base = based::base(&state.live).and_then(decode);
                for sibling in &mut siblings {
                    (sibling.base, sibling.no_base) = (base.clone().ok(), base.as_ref().err().copied());
                }
            }
            self.siblings.insert(name.to_owned(), siblings);
        }
    }
}

/// The value of one field, read from its own cells only.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldValue {
    /// The field has no value.
    Missing,
    /// The field has one value, and needs no resolver.
    Plain(Json),
    /// A resolver may choose the value, and a resolver needs the whole document.
    Contested,
}

impl FieldValue {
    /// Reads only the cells of this field. It does not check that the document exists.
    pub fn of(document: &Document, name: &str, schema: &Schema, replica_table: &ReplicaTable) -> Self {
        let value = match schema.has_renames() {
            true => Self::stored(&schema.gather(document), schema.stored_name(name), schema, replica_table),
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
        if let Some(value) = document.only_cell_of(name).and_then(|cell| single_value(cell, name)) {
            return Value::decode(value).map_or(Self::Missing, |value| Self::Plain(value.into_json()));
        }
        let mut view = DocumentView::default();
        let value = view.read(name, &reading::cells(document, name, replica_table), schema, replica_table);
        if view.siblings.is_empty() { value.map_or(Self::Missing, Self::Plain) } else { Self::Contested }
    }
}

/// The encoded value of a cell of the field `name`, if the cell is a register with one value. If the field has no other
/// cell, readers see this value, whatever the schema says. Most fields are like this.
fn single_value<'a>(cell: CellRef<'a>, name: &str) -> Option<&'a [u8]> {
    let registers = [FieldKind::Contested.tag(), FieldKind::Lww.tag()];
    let is_register = matches!(cell.key[1 + name.len()..], [tag] if registers.contains(&tag));
    let mut values = cell.entries().filter_map(|entry| entry.value);
    values.next().filter(|_| is_register && values.next().is_none())
}

/// The names of the fields that have a value. A name can repeat several times in a row.
pub fn field_names(document: &Document) -> impl Iterator<Item = &str> {
    let keys = document.live_cells();
    keys.filter_map(|cell| Some(CellKey::decode(cell.key)?.field)).filter(|name| !name.is_empty())
}

fn sibling(entry: &Live<'_>, value: Json, replica_table: &ReplicaTable) -> Sibling {
    Sibling {
        value,
        dot: print_dot(entry.dot, replica_table),
        replica: replica_table.name(entry.dot.slot()).to_owned(),
        at: entry.at.ms(),
        base: None,
        no_base: None,
    }
}

/// Formats a dot as `<replica>:<seq>`. The result is the same on every node.
pub fn print_dot(dot: Dot, replica_table: &ReplicaTable) -> String {
    format!("{}:{}", replica_table.name(dot.slot()), dot.seq())
}

/// The key of a document's existence cell. It consists of an empty field name and the existence tag. The document is
/// visible while this cell holds a value, unless it has [expired](super::expiry).
pub const EXISTENCE_KEY: &[u8] = &[0, FieldKind::Existence as u8];

/// True if readers see the document.
pub fn exists(document: &Document) -> bool {
    document.cell(EXISTENCE_KEY).is_some_and(|cell| cell.valued().next().is_some()) && !is_expired(document)
}

/// A hash of the document's live dots. It is the same on every node that has the same content.
pub fn etag(document: &Document, replica_table: &ReplicaTable) -> u64 {
    let hash = |dot: Dot| {
        let mut bytes = [0; 56];
        bytes[..48].copy_from_slice(&replica_table.id(dot.slot()).to_bytes());
        bytes[48..].copy_from_slice(&dot.seq().to_le_bytes());
        xxh3_64(&bytes)
    };
    let cells = document.live_cells().filter(|cell| !super::cell::is_removed_shares(cell.key));
    let dots = cells.flat_map(|cell| cell.valued()).map(|entry| entry.dot);
    dots.fold(0, |sum: u64, dot| sum.wrapping_add(hash(dot)))
}

/// Calls `each` with the name and the live cells of every field. Skips the existence cell.
pub(super) fn for_each_field<'a>(
    document: &'a Document,
    replica_table: &ReplicaTable,
    mut each: impl FnMut(&'a str, &[Seen<'a>]),
) {
    let mut current: Option<(&str, Vec<Seen<'_>>)> = None;
    for (name, cell) in document.live_cells().filter_map(|cell: CellRef<'a>| see(cell, replica_table)) {
        match &mut current {
            _ if cell.kind == FieldKind::Existence => {}
            Some((open, cells)) if *open == name => cells.push(cell),
            _ => {
                if let Some((open, cells)) = current.replace((name, vec![cell])) {
                    each(open, &cells);
                }
            }
        }
    }
    if let Some((open, cells)) = current {
        each(open, &cells);
    }
}

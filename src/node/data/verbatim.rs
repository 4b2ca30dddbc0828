//! Sends the lists and objects of a large document to a client without parsing them.
//!
//! Such a value is stored as JSON text, and its [tree](crate::runtime::trees) can be a hundred times larger. So the
//! reader works on a copy of the document that has short placeholders, and the texts replace these in the answer.

use folkmoot_core::crdt::creation::strip_creation_ids;
use folkmoot_core::crdt::{FieldKind, Value, map};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{CellKey, CellRef, Document, EntryRef, Schema, collections};
use serde::Serialize;
use serde::de::IgnoredAny;

/// The receipt of a write and a small document fit into this size.
const USUAL_JSON_BYTES: usize = 512;

/// The texts that have been cut out of some documents. Serialize these documents only with [`Verbatim::to_json`].
#[derive(Debug, Clone, Default)]
pub struct Verbatim {
    /// A placeholder is this text and an index into `texts`. It is random, so that no stored string can pass for one.
    marker: String,
    texts: Vec<String>,
}

impl Verbatim {
    /// Returns a copy of the document with placeholders, or `None` if it needs none. The copy reads like the original
    /// unless it has siblings, because a resolver may look at any value.
    pub(super) fn cut(&mut self, name: &str, document: &Document, schema: &Schema) -> Option<Document> {
        // The node itself looks into the values of built-in documents.
        if collections::find(collection_of(name)).is_some() || schema.has_renames() {
            return None;
        }
        let mut copy = None;
        let cells = Vec::from_iter(document.live_cells());
        for of_field in cells.chunk_by(|a, b| field_of(a) == field_of(b)) {
            if !shows_stored_values(of_field, schema) {
                continue;
            }
            for cell in of_field {
                if let Some(packed) = self.cut_cell(cell) {
                    copy.get_or_insert_with(|| document.clone()).put(cell.key, &packed);
                }
            }
        }
        copy
    }

    /// The entries of the cell with a placeholder, if its only value is a list or an object.
    fn cut_cell(&mut self, cell: &CellRef<'_>) -> Option<Vec<u8>> {
        let mut values = cell.entries().filter_map(|entry| entry.value);
        let value =
            values.next().filter(|value| matches!(value.last(), Some(b']' | b'}')) && values.next().is_none())?;
        let Ok(Value::Json(text)) = Value::decode(value) else { return None };
        // The ids stay, because they decide whether readers see the value. A value with an ancestry is not cut.
        let own = strip_creation_ids(value);
        let ids = value.strip_suffix(own).filter(|_| own[1..] == *text.as_bytes())?;
        // A faulty peer must not break the answer.
        serde_json::from_str::<IgnoredAny>(&text).ok()?;
        if self.marker.is_empty() {
            self.marker = format!("{:032x}", rand::random::<u128>());
        }
        let mut placeholder = ids.to_vec();
        Value::Str(format!("{}{}", self.marker, self.texts.len())).encode_into(&mut placeholder);
        self.texts.push(text);
        let mut packed = Vec::new();
        for entry in cell.entries() {
            EntryRef { value: entry.value.map(|_| &placeholder[..]), ..entry }.encode_into(&mut packed);
        }
        Some(packed)
    }

    /// Serializes an answer, and puts the texts in the place of its placeholders.
    pub fn to_json(&self, answer: &impl Serialize) -> Vec<u8> {
        let mut json = Vec::with_capacity(USUAL_JSON_BYTES);
        if serde_json::to_writer(&mut json, answer).is_err() {
            json.clear();
        }
        if self.texts.is_empty() {
            return json;
        }
        let json = String::from_utf8_lossy(&json);
        let start = format!("\"{}", self.marker);
        let mut pieces = json.split(&start);
        let mut filled = vec![pieces.next().unwrap_or_default()];
        for piece in pieces {
            let (index, rest) = piece.split_once('"').unwrap_or_default();
            let text = index.parse().ok().and_then(|index: usize| self.texts.get(index));
            filled.extend([text.map_or("null", String::as_str), rest]);
        }
        filled.concat().into_bytes()
    }
}

fn field_of<'a>(cell: &CellRef<'a>) -> Option<&'a str> {
    CellKey::decode(cell.key).map(|key| key.field)
}

/// True if these cells are one plain register, or an undeclared map of them. Other types compute what readers see.
fn shows_stored_values(of_field: &[CellRef<'_>], schema: &Schema) -> bool {
    if let [only] = of_field {
        let kind = CellKey::tag_of(only.key).and_then(FieldKind::from_tag);
        if matches!(kind, Some(FieldKind::Contested | FieldKind::Lww)) {
            return true;
        }
    }
    let is_plain_key = |key: CellKey<'_>| {
        let is_plain = key.sub.is_empty() || matches!(map::decode_key(key.sub), Some((FieldKind::Contested, _)));
        key.tag == FieldKind::Map.tag() && is_plain && schema.field(key.field).is_none()
    };
    of_field.iter().all(|cell| CellKey::decode(cell.key).is_some_and(is_plain_key))
}

//! Keeps the values that a filter has read from one document. Each read decodes a value, so a filter that names a large
//! field many times would otherwise decode it as often.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeSet;

use serde_json::Value as Json;
use smallvec::SmallVec;

use super::FieldSource;
use crate::document::KeyLookup;

/// Wraps a document, and decodes each of some fields and keys at its first use.
pub(super) struct ReadOnce<'a> {
    document: &'a dyn FieldSource,
    fields: Cells<&'a str, Option<Cow<'a, Json>>>,
    keys: Cells<&'a [String; 2], KeyLookup<'a>>,
}

type Cells<Name, Value> = SmallVec<[(Name, OnceCell<Value>); 4]>;

impl<'a> ReadOnce<'a> {
    /// Each of the `keys` comes after the name of its field.
    pub fn new(document: &'a dyn FieldSource, fields: &'a BTreeSet<String>, keys: &'a BTreeSet<[String; 2]>) -> Self {
        Self {
            document,
            fields: fields.iter().map(|name| (name.as_str(), OnceCell::new())).collect(),
            keys: keys.iter().map(|names| (names, OnceCell::new())).collect(),
        }
    }
}

impl FieldSource for ReadOnce<'_> {
    fn collection(&self) -> &str {
        self.document.collection()
    }

    fn id(&self) -> &str {
        self.document.id()
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        let document = self.document;
        let Some((_, value)) = self.fields.iter().find(|(kept, _)| *kept == name) else { return document.field(name) };
        value.get_or_init(|| document.field(name)).as_deref().map(Cow::Borrowed)
    }

    fn key(&self, field: &str, key: &str) -> KeyLookup<'_> {
        let document = self.document;
        match self.keys.iter().find(|(kept, _)| **kept == [field, key]) {
            Some((_, lookup)) => lookup.get_or_init(|| document.key(field, key)).borrowed(),
            None => KeyLookup::Unknown,
        }
    }
}

//! Supplies the values that a search sees although the document does not store them, such as built-in defaults.
//!
//! A task stores no `state` while it is pending, because only a quorum can write that field. Without a default, the
//! filter `state == "pending"` would find nothing.

use std::borrow::Cow;

use folkmoot_core::document::{KeyLookup, Schema};
use folkmoot_core::query::{FieldPath, FieldSource};
use folkmoot_fleet::tasks;
use folkmoot_fleet::tasks::{TaskState, is_task};
use serde_json::{Value as Json, json};

use crate::ResolvedDocument;

/// The names under which a query sees whether fields have outlived their `ttl_ms`. Real fields with these names win.
pub(crate) const OF_EXPIRY: [&str; 2] = [EXPIRED, EXPIRED_FIELDS];
const EXPIRED: &str = "expired";
const EXPIRED_FIELDS: &str = "expired_fields";

/// A document as a query sees it. A field that a task does not store reads as its built-in default, such as `pending`
/// for `state`. The names [`OF_EXPIRY`] say what has expired.
pub(crate) struct Queried<'a, F> {
    pub document: &'a dyn FieldSource,
    /// Lists the expired fields, or returns `None` if the schema has no time to live. Few queries call it.
    pub expired: F,
}

impl<F: Fn() -> Option<Vec<String>>> FieldSource for Queried<'_, F> {
    fn collection(&self) -> &str {
        self.document.collection()
    }

    fn id(&self) -> &str {
        self.document.id()
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        let unstored = || match name {
            EXPIRED => (self.expired)().map(|fields| json!(!fields.is_empty())),
            EXPIRED_FIELDS => (self.expired)().map(Json::from),
            _ => default_of(self.collection(), name).filter(|_| is_task(self.id())),
        };
        self.document.field(name).or_else(|| unstored().map(Cow::Owned))
    }

    fn key(&self, field: &str, key: &str) -> KeyLookup<'_> {
        self.document.key(field, key)
    }
}

/// Wraps a document for a query, so that a field that the schema has renamed is also found under its former names.
pub(crate) struct WithFormerNames<'a>(pub &'a dyn FieldSource, pub &'a Schema);

impl FieldSource for WithFormerNames<'_> {
    fn collection(&self) -> &str {
        self.0.collection()
    }

    fn id(&self) -> &str {
        self.0.id()
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        // The document may have been read just before the schema changed.
        self.1.names(name).find_map(|name| self.0.field(name))
    }
}

/// True if queries see a default for this path. An index has only the stored values, so a query must not use the index
/// of such a path.
pub(super) fn has_default(collection: &str, schema: &Schema, path: &FieldPath) -> bool {
    path.field().is_some_and(|field| default_of(collection, field).is_some() || is_about_expiry(schema, field))
}

/// True if the value under this name can change as time passes.
pub(crate) fn is_about_expiry(schema: &Schema, name: &str) -> bool {
    OF_EXPIRY.contains(&name) && has_ttl(schema)
}

fn has_ttl(schema: &Schema) -> bool {
    schema.fields.values().any(|field| field.ttl_ms.is_some())
}

/// The value for [`Queried::expired`].
pub(crate) fn expired_of(resolved: &ResolvedDocument, schema: &Schema) -> Option<Vec<String>> {
    has_ttl(schema).then(|| resolved.expired.clone())
}

fn default_of(collection: &str, field: &str) -> Option<Json> {
    match (collection, field) {
        (tasks::COLLECTION, "state") => Some(json!(TaskState::Pending)),
        (tasks::COLLECTION, "attempt" | "round") => Some(json!(0)),
        (tasks::COLLECTION, "cancel" | "offline") => Some(json!(false)),
        _ => None,
    }
}

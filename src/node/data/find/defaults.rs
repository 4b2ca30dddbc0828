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

/// Wraps a document for a query, so that a field that a task does not store reads as its built-in default. For example,
/// a missing `state` reads as `pending`.
pub(crate) struct WithDefaults<'a>(pub &'a dyn FieldSource);

impl FieldSource for WithDefaults<'_> {
    fn collection(&self) -> &str {
        self.0.collection()
    }

    fn id(&self) -> &str {
        self.0.id()
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        let default = || default_of(self.collection(), name).filter(|_| is_task(self.id()));
        self.0.field(name).or_else(|| default().map(Cow::Owned))
    }

    fn key(&self, field: &str, key: &str) -> KeyLookup<'_> {
        self.0.key(field, key)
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
pub(super) fn has_default(collection: &str, path: &FieldPath) -> bool {
    path.field().is_some_and(|field| default_of(collection, field).is_some())
}

fn default_of(collection: &str, field: &str) -> Option<Json> {
    match (collection, field) {
        (tasks::COLLECTION, "state") => Some(json!(TaskState::Pending)),
        (tasks::COLLECTION, "attempt" | "round") => Some(json!(0)),
        (tasks::COLLECTION, "cancel" | "offline") => Some(json!(false)),
        _ => None,
    }
}

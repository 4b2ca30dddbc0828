//! `/v1/docs`, `/v1/batch` and `/v1/import`: documents.

use std::collections::BTreeMap;

use folkmoot_base::edit::{Edit, TextUnit};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Coverage, Findings, Indexed, Sibling, present};

/// The maximum number of operations in one patch. The same limit applies to the edits in one write.
pub const PATCH_OPS_MAX: usize = 1_000;
/// The maximum number of writes in one batch. The same limit applies to the documents in one import.
pub const WRITES_MAX: usize = 1_000;

/// A document as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Document {
    /// The collection of the document. Absent in a list, because the request already names the collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collection: Option<String>,
    /// The name of the document within its collection.
    pub id: String,
    /// The value of each field.
    pub fields: Map<String, Value>,
    /// The concurrent values of each field that has more than one value. The newest value comes first.
    pub siblings: BTreeMap<String, Vec<Sibling>>,
    /// True if at least one field has expired. Absent if no field has a `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<bool>,
    /// Fields whose newest write is older than their `ttl_ms`. They keep their last values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_fields: Vec<String>,
    /// The fields that may be out of date. A quorum decides these fields, and this node reaches no quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
    /// Fields that no schema declares.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inferred: Vec<String>,
    /// The ETag of the document, for a conditional write. A past version has an empty one, which each write refuses.
    #[serde(default = "crate::etag::missing", skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// The session's clock after this answer. Absent in a list, which has one clock for all documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
    /// Present if the request has `at`. A list has it once, for all documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Box<Coverage>>,
}

/// A page of documents, in the order of their ids unless the request has `sort`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Listing {
    /// The matching documents.
    pub items: Vec<Document>,
    /// To get the next page, send this as `after`. Null on the last page.
    pub next: Option<String>,
    /// The session token after this request, as in the header `Folkmoot-Clock`.
    pub clock: String,
    /// Present if the request has `at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// What the search reports beside the documents.
    #[serde(flatten)]
    pub findings: Findings,
}

/// An edit of a field. It needs `field` and exactly one operation, such as `set` or `add`. `key` is allowed only with
/// `set`, `unset` and `incr`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Op {
    /// The field to change.
    pub field: String,
    /// The key to change, if the field is a map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Writes this value.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub set: Option<Value>,
    /// The only allowed value is `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unset: Option<bool>,
    /// Adds this amount to a counter. It may be negative.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incr: Option<i64>,
    /// Adds this element to a set.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub add: Option<Value>,
    /// Removes this element from a set.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub remove: Option<Value>,
    /// Replaces a part of a text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub splice: Option<Splice>,
}

/// Replaces a part of a text.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Splice {
    /// The position at which the edit begins, counted from 0.
    pub at: usize,
    /// The length of the part to remove there.
    #[serde(default)]
    pub delete: usize,
    /// The text to put in its place.
    #[serde(default)]
    pub insert: String,
    /// What `at` and `delete` count. The default is `code-points`. A position inside a character is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<TextUnit>,
}

// This type is generic, because the API parses each write into its own type, which also checks the write.
/// A list of writes. Either all of them are applied, or none.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Batch")]
pub struct Batch<W = BatchWrite> {
    /// The changes. Either all are applied, or none.
    #[schemars(extend("minItems" = 1))]
    pub writes: Indexed<W, WRITES_MAX>,
}

/// A write in a batch. A put takes `fields`. A patch takes either `fields` or `ops`. A delete takes neither.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BatchWrite")]
pub struct BatchWrite<O = Op> {
    /// What a write does to its document.
    pub op: Verb,
    /// The collection that holds the document.
    pub collection: String,
    /// The name of the document within its collection.
    pub id: String,
    /// The values to write, by field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fields: Option<Map<String, Value>>,
    /// The edits of a patch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ops: Option<Indexed<O, PATCH_OPS_MAX>>,
    /// The ETag that the document must have, or `*` for any ETag.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub if_match: Option<String>,
    /// If set, this write uses this value instead of the request's `upsert` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upsert: Option<bool>,
    /// If set, this write uses this value instead of the request's `diff` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diff: Option<bool>,
}

/// What a write does to its document.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Verb {
    /// Writes every field of a document, and removes the others. To change some fields, use a patch.
    #[default]
    Put,
    /// Changes some fields of a document.
    Patch,
    /// Deletes a document.
    Delete,
}

/// A part of a backup to load.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Import {
    /// The documents, as an export wrote them.
    pub documents: Indexed<Exported, WRITES_MAX>,
}

/// A document of a backup.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ExportedDocument")]
pub struct Exported {
    /// The collection that holds the document.
    pub collection: String,
    /// The name of the document within its collection.
    pub id: String,
    /// The value of each field.
    pub fields: Map<String, Value>,
    /// The fields that had expired at the time of the backup. An import writes them again, which restarts their
    /// `ttl_ms`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_fields: Vec<String>,
}

/// The result of an import.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Imported {
    /// How many documents were restored.
    pub documents: usize,
    /// Documents that were not written, or only partly.
    pub refused: Vec<RefusedDocument>,
    /// Documents that were written, but still differ from the backup in some fields.
    pub kept: Vec<KeptFields>,
    /// The session token after this request, as in the header `Folkmoot-Clock`.
    pub clock: String,
}

/// A document that an import did not write, or wrote only partly.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RefusedDocument {
    /// The index of the document in the request.
    pub index: usize,
    /// The document, as `collection/id`.
    pub document: String,
    /// Why the document was not imported.
    pub cause: String,
    /// True if only a part of the document was written. It then has old and new values.
    pub partial: bool,
}

/// Fields that an import left unchanged.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KeptFields {
    /// The index of the document in the request.
    pub index: usize,
    /// The document, as `collection/id`.
    pub document: String,
    /// The fields that differ from the backup.
    pub fields: Vec<String>,
}

impl From<Edit> for Op {
    fn from(edit: Edit) -> Self {
        let none = Self::default();
        match edit {
            Edit::Set { field, value } => Self { field, set: Some(value), ..none },
            Edit::Unset { field } => Self { field, unset: Some(true), ..none },
            Edit::Incr { field, by } => Self { field, incr: Some(by), ..none },
            Edit::Add { field, value } => Self { field, add: Some(value), ..none },
            Edit::Remove { field, value } => Self { field, remove: Some(value), ..none },
            Edit::SetKey { field, key, value } => Self { field, key: Some(key), set: Some(value), ..none },
            Edit::UnsetKey { field, key } => Self { field, key: Some(key), unset: Some(true), ..none },
            Edit::IncrKey { field, key, by } => Self { field, key: Some(key), incr: Some(by), ..none },
            // Only the node itself reopens conflicts. In the API, the newest value stands for all.
            Edit::Siblings { field, values, .. } => Self { field, set: values.into_iter().next(), ..none },
            Edit::Splice { field, at, delete, insert } => {
                Self { field, splice: Some(Splice { at, delete, insert, unit: None }), ..none }
            }
            Edit::SpliceIn { field, unit, at, delete, insert } => {
                Self { field, splice: Some(Splice { at, delete, insert, unit: Some(unit) }), ..none }
            }
            // A node refuses an operation that does nothing.
            Edit::NotJson { field, .. } => Self { field, ..none },
        }
    }
}

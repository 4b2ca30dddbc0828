//! `/v1/docs`, `/v1/batch` and `/v1/import`: documents.

use crate::ordered::OrderedMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Indexed, Sibling, present};

/// Most operations in one patch, and most edits in one write.
pub const PATCH_OPS_MAX: usize = 1_000;
/// Most writes in one batch, and most documents in one import.
pub const WRITES_MAX: usize = 1_000;

/// A document as one node has it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Document {
    /// Absent in a list, whose collection is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collection: Option<String>,
    pub id: String,
    pub fields: Map<String, Value>,
    /// Fields with more than one live value, and these values, the newest first.
    pub siblings: OrderedMap<String, Vec<Sibling>>,
    /// True if a field outlived its time to live. Absent if no field has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<bool>,
    /// Fields whose newest write is older than their `ttl_ms`. They keep their last values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_fields: Vec<String>,
    /// Fields that a quorum decides and that may have changed, because this node reaches no quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
    /// Fields that no schema declares.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inferred: Vec<String>,
    /// The document's tag, in a list. When one document is read, the header `ETag` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// The session's clock after this answer. Absent in a list, which has one clock for all documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
}

/// A page of documents, in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Listing {
    pub items: Vec<Document>,
    /// The id to continue after; null on the last page.
    pub next: Option<String>,
    pub clock: String,
}

/// An edit of a field: `field` and exactly one of the verbs. `key` goes with `set`, `unset` and `incr`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Op {
    pub field: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub set: Option<Value>,
    /// Only `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unset: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incr: Option<i64>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub add: Option<Value>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub remove: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub splice: Option<Splice>,
}

/// Replaces a part of a text.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Splice {
    pub at: usize,
    #[serde(default)]
    pub delete: usize,
    #[serde(default)]
    pub insert: String,
}

// This type is generic, because the API parses each write into its own type, which also checks the write.
/// Writes that are applied all or not at all.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Batch")]
pub struct Batch<W = BatchWrite> {
    #[schemars(extend("minItems" = 1))]
    pub writes: Indexed<W, WRITES_MAX>,
}

/// A write of a batch. A put takes `fields`, a patch either `fields` or `ops`, a delete neither.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BatchWrite")]
pub struct BatchWrite<O = Op> {
    pub op: Verb,
    pub collection: String,
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fields: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ops: Option<Indexed<O, PATCH_OPS_MAX>>,
    /// A tag, or `*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    /// Overrides the parameter `upsert` of the request for this write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upsert: Option<bool>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Verb {
    #[default]
    Put,
    Patch,
    Delete,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Import {
    pub documents: Indexed<Exported, WRITES_MAX>,
}

/// A document of a backup.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ExportedDocument")]
pub struct Exported {
    pub collection: String,
    pub id: String,
    pub fields: Map<String, Value>,
    /// Fields whose `ttl_ms` had run out. An import writes them again, so they count as current.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_fields: Vec<String>,
}

/// The result of an import.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Imported {
    /// How many documents were restored.
    pub documents: usize,
    /// Documents that were not written.
    pub refused: Vec<RefusedDocument>,
    /// Documents that were written, but still differ from the backup in some fields.
    pub kept: Vec<KeptFields>,
    pub clock: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RefusedDocument {
    /// Its place in the request.
    pub index: usize,
    pub document: String,
    pub cause: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KeptFields {
    /// The document's place in the request.
    pub index: usize,
    pub document: String,
    /// The fields that differ from the backup.
    pub fields: Vec<String>,
}

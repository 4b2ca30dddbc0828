//! `/v1/schemas`: the types of fields.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The types of a collection's fields, and the rules between them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SchemaDefinition {
    /// The declared fields, by name.
    pub fields: BTreeMap<String, FieldDefinition>,
    /// Conditions that the documents should meet. A violation is reported as a conflict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Value>,
}

/// The declaration of one field in a schema.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct FieldDefinition {
    /// The type, which decides how concurrent writes merge.
    #[serde(rename = "type")]
    pub kind: String,
    /// Chooses or merges concurrent values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolver: Option<String>,
    /// More settings of the type and of the resolver.
    #[serde(flatten)]
    pub settings: Map<String, Value>,
}

/// The schema that a node uses for a collection.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Schema")]
pub struct CollectionSchema {
    /// The collection that the schema describes.
    pub collection: String,
    /// The origin of the schema. Without a schema, the types are inferred.
    #[schemars(extend("enum" = ["declared", "builtin", "inferred"]))]
    pub origin: String,
    /// The fields and rules of the schema.
    #[serde(flatten)]
    #[schemars(with = "SchemaDefinition")]
    pub definition: Value,
    /// The session's clock after this answer. Absent in a list, which has one clock for all schemas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
}

/// The schemas that a node knows.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SchemaListing")]
pub struct CollectionSchemas {
    /// The schemas, sorted by collection name.
    pub items: Vec<CollectionSchema>,
    /// The session token after this request, as in the header `Folkmoot-Clock`.
    pub clock: String,
}

/// What a schema would do to the documents that exist.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SchemaEffect {
    /// The number of documents that it would delete within 15 minutes.
    pub deleted: u64,
    /// The number of documents that would begin to break a rule.
    pub broken: u64,
    /// The effects as readable text, with examples.
    pub findings: Vec<String>,
    /// True if the schema is refused without `force`.
    pub needs_force: bool,
}

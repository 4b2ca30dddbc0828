//! `/v1/schemas`: the types of fields.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The types of a collection's fields, and the rules between them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SchemaDefinition {
    pub fields: BTreeMap<String, FieldDefinition>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Value>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct FieldDefinition {
    #[serde(rename = "type")]
    pub kind: String,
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
    pub collection: String,
    /// The origin of the schema. Without a schema, the types are inferred.
    #[schemars(extend("enum" = ["declared", "builtin", "inferred"]))]
    pub origin: String,
    #[serde(flatten)]
    #[schemars(with = "SchemaDefinition")]
    pub definition: Value,
    /// The session's clock after this answer. Absent in a list, which has one clock for all schemas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SchemaListing")]
pub struct CollectionSchemas {
    /// The schemas, sorted by collection name.
    pub items: Vec<CollectionSchema>,
    pub clock: String,
}

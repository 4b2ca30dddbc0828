//! `/v1/knowledge`: statements shared by agents.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Receipt;
use crate::domain::knowledge::Finding;
use crate::domain::knowledge::item::EMBEDDING_MAX;

/// An item to add.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KnowledgeItem {
    /// The id must be new. An item without an id gets one that sorts by time.
    pub id: Option<String>,
    /// Only items of one type are compared.
    #[serde(rename = "type")]
    pub kind: String,
    pub content: String,
    pub source: Option<String>,
    /// 0 is a guess, 1 is certain. Null is refused, because many programs write a NaN as null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "f64", range(min = 0, max = 1))]
    pub confidence: Option<f64>,
    /// How soon others should read it; larger is sooner.
    pub urgency: Option<i64>,
    /// How important it is; larger is more important.
    pub priority: Option<i64>,
    #[schemars(length(max = EMBEDDING_MAX))]
    pub embedding: Option<Vec<f32>>,
}

/// The result of adding an item.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeAdded {
    pub id: String,
    pub findings: Vec<Finding>,
    pub receipt: Receipt,
}

/// Selects items. Missing conditions match all items.
#[derive(Debug, Clone, Default, Serialize)]
pub struct KnowledgeFilter {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub source: Option<String>,
    /// The content must contain all these words, ignoring case.
    pub text: Option<String>,
    /// Only ids after this one.
    pub after: Option<String>,
}

/// A page of items, in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeListing {
    /// The fields of each document, and its `id`.
    pub items: Vec<Map<String, Value>>,
    /// The id to continue after; null on the last page.
    pub next: Option<String>,
}

/// The item to compare: the `id` of a stored item, or the `type` and `content` of a new text. The text is not stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KnowledgeQuestion {
    pub id: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub content: Option<String>,
    // This accepts any JSON, because `Item::from_json` gives better error messages than serde.
    #[schemars(with = "Option<Vec<f32>>", length(max = EMBEDDING_MAX))]
    pub embedding: Option<Value>,
    /// Compare only items that were written at most this long before or after the item.
    pub window_ms: Option<u64>,
    #[schemars(range(min = 0, max = 1))]
    pub duplicate: Option<f64>,
    #[schemars(range(min = 0, max = 1))]
    pub overlap: Option<f64>,
    #[schemars(range(min = 0, max = 1))]
    pub cosine: Option<f64>,
}

/// The duplicates, contradictions and overlaps of an item, the most likely first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeSimilar {
    pub findings: Vec<Finding>,
    pub index: KnowledgeIndex,
}

/// A page of a node's findings, the newest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeFindings {
    pub items: Vec<KnowledgeFound>,
    /// The number to continue before; null on the last page.
    pub next: Option<u64>,
    pub index: KnowledgeIndex,
}

/// Two items that repeat or contradict each other.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeFound {
    /// The number of the finding on this node.
    pub number: u64,
    /// The item that was added or changed.
    pub id: String,
    #[serde(flatten)]
    pub finding: Finding,
    /// When this node found it, ms.
    pub seen_ms: u64,
}

/// The items that a node compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeIndex {
    pub items: usize,
    /// Items that are not compared, because there was no room for them.
    pub left_out: usize,
    /// False shortly after a start, until all items are read.
    pub whole: bool,
}

//! `/v1/knowledge`: statements shared by agents.

use folkmoot_fleet::knowledge::Finding;
use folkmoot_fleet::vector::Embedding;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Receipt;

/// An item to add.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KnowledgeItem {
    /// The id must be new. If you give no id, the node generates one. Generated ids sort by time.
    pub id: Option<String>,
    /// The type of the item. An item is compared only with items of the same type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The statement, as text.
    pub content: String,
    /// Where the statement comes from.
    pub source: Option<String>,
    /// The confidence, from 0 (a guess) to 1 (certain). Null is refused, because many programs write a NaN as null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "f64", range(min = 0, max = 1))]
    pub confidence: Option<f64>,
    /// The urgency of the item. A larger number means that other agents should read it sooner.
    pub urgency: Option<i64>,
    /// The importance of the item. A larger number means a more important item.
    pub priority: Option<i64>,
    /// A vector for the meaning of the text, from the caller's own model.
    pub embedding: Option<Embedding>,
    /// Also sends the item as a message: to `all`, to `group:NAME`, or to one name. The urgency gives its priority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broadcast: Option<String>,
}

/// The result of adding an item.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeAdded {
    /// Identifies the item.
    pub id: String,
    /// The stored items that are related to it.
    pub findings: Vec<Finding>,
    /// The ids of the messages that a broadcast has dropped from its full mailbox.
    pub dropped: Vec<String>,
    /// Confirms the write.
    pub receipt: Receipt,
}

/// A filter for items. A condition that is not set matches all items.
#[derive(Debug, Clone, Default, Serialize)]
pub struct KnowledgeFilter {
    /// Selects the items of this type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Selects the items from this source.
    pub source: Option<String>,
    /// The content must contain all these words, ignoring case.
    pub text: Option<String>,
    /// The list starts after this id.
    pub after: Option<String>,
}

/// A page of items, in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeListing {
    /// The fields of each document, and its `id`.
    pub items: Vec<Map<String, Value>>,
    /// To get the next page, send this id as `after`. Null on the last page.
    pub next: Option<String>,
}

/// The item to compare: the `id` of a stored item, or the `type` and `content` of a new text. The text is not stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KnowledgeQuestion {
    /// A stored item to compare.
    pub id: Option<String>,
    /// The type of the new text.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The new text.
    pub content: Option<String>,
    // This accepts any JSON, because `Item::from_json` gives better error messages than serde.
    /// A vector for the meaning of the text, from the caller's own model.
    #[schemars(with = "Option<Embedding>")]
    pub embedding: Option<Value>,
    /// Two items are compared only if their write times differ by at most this many milliseconds.
    pub window_ms: Option<u64>,
    /// The similarity from which two texts are duplicates, from 0 to 1.
    #[schemars(range(min = 0, max = 1))]
    pub duplicate: Option<f64>,
    /// The similarity from which two texts overlap, from 0 to 1.
    #[schemars(range(min = 0, max = 1))]
    pub overlap: Option<f64>,
    /// The cosine similarity from which two embeddings are related.
    #[schemars(range(min = 0, max = 1))]
    pub cosine: Option<f64>,
}

/// The duplicates, contradictions and overlaps of an item, the most likely first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeSimilar {
    /// The stored items that are related to it.
    pub findings: Vec<Finding>,
    /// The state of the index that answered.
    pub index: KnowledgeIndex,
}

/// A page of a node's findings, the newest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeFindings {
    /// The entries of this page.
    pub items: Vec<KnowledgeFound>,
    /// To get the next page, send this number as `before`. Null on the last page.
    pub next: Option<u64>,
    /// The state of the index that answered.
    pub index: KnowledgeIndex,
}

/// Two items that repeat or contradict each other.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeFound {
    /// The number of the finding on this node.
    pub number: u64,
    /// The item that was added or changed.
    pub id: String,
    /// The related item, and the kind of relation.
    #[serde(flatten)]
    pub finding: Finding,
    /// The time when this node made the finding, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
}

/// The state of the index that a node uses to compare items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeIndex {
    /// The number of indexed items.
    pub items: usize,
    /// The number of items that are not compared, because the index was full.
    pub left_out: usize,
    /// True once the node has read all items after its start.
    pub whole: bool,
}

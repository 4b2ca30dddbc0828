//! `/v1/knowledge`: statements shared by agents.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::knowledge::Finding;
use folkmoot_base::vector::Embedding;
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
    /// Ranks the statements by these words, with BM25. After the best 100, only statements with all words follow. With
    /// an embeddings endpoint, up to five statements with a similar meaning are among the first ten.
    pub text: Option<String>,
    /// Also lists the observations of this memory. Over HTTP, the default is `memory`.
    pub memory: Option<String>,
    /// Also lists the statements that a decision has superseded.
    pub superseded: bool,
    /// The `next` of the page before.
    pub after: Option<String>,
}

/// A page of items, in the order of their ids, or the best first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeListing {
    /// The fields of each item without its vector, and its `id`. An observation has its `entity`. Where they apply:
    /// `disputed` (the ids of open conflicts), `superseded_by`, and the `score` of a match by meaning.
    pub items: Vec<Map<String, Value>>,
    /// To get the next page, send this as `after`. Null on the last page.
    pub next: Option<String>,
    /// Set if the search for the text lacked vectors, and so may have missed statements with a similar meaning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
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

/// A question about the memory of agents. The id of an observation is `MEMORY/entities/NAME#KEY`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MemoryQuestion {
    /// Finds the entities with an observation of a similar meaning. This needs an embeddings endpoint.
    pub text: Option<String>,
    /// Limits the answer to the observations with these ids. The node compares the first 16 before it answers.
    #[serde(default)]
    pub check: Vec<String>,
}

/// What the documents of a memory do not show.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct MemoryReview {
    /// The ids of the superseded observations. Each has the id of its successor, if that is an observation.
    pub superseded: BTreeMap<String, Option<String>>,
    /// The ids of the disputed observations, each with the ids of its open conflicts.
    pub disputed: BTreeMap<String, Vec<String>>,
    /// The names of the entities that fit the text.
    pub similar: BTreeSet<String>,
    /// Set if the search for the text lacked vectors, and so may have missed statements with a similar meaning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The state of the index that a node uses to compare items.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeIndex {
    /// The number of indexed items.
    pub items: usize,
    /// The number of items that are not compared, because the index was full.
    pub left_out: usize,
    /// The model of this node's embeddings endpoint, if it has one.
    pub model: Option<String>,
    /// The reason why the last request to that endpoint failed.
    pub warning: Option<String>,
}

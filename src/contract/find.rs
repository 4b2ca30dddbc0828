//! The parameters and results of a search in `/v1/docs/{collection}`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};

/// The parameters that turn a list request into a search.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Search {
    /// A CEL expression, such as `host == "ash" && memory_mb > 1024`.
    #[serde(rename = "where")]
    pub filter: Option<String>,
    /// A comma-separated list of fields. A minus before a field puts the largest value first.
    pub sort: Option<String>,
    /// A comma-separated list of fields.
    pub select: Option<String>,
    /// Counts the matches for each value of this field.
    pub count_by: Option<String>,
    /// Adds up the numbers at this path.
    pub sum: Option<String>,
    /// Also reports how the search ran.
    pub explain: bool,
}

/// The parts of an answer that only a search has.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Findings {
    /// Present if the request has `count_by` or `sum`. The largest sum comes first, or else the largest count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<Group>>,
    /// Names a document that is left out because the filter failed for it, for example on a value of the wrong type.
    /// It can also say that the query names fields of a collection without documents, or a path at which no document
    /// has a value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Present if the request has `explain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explain: Option<Explanation>,
}

/// The number of documents that have one value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DocumentGroup")]
pub struct Group {
    /// Null also stands for a missing field.
    pub value: Value,
    /// The number of matches with this value.
    pub count: u64,
    /// Present if the request has `sum`. A sum of integers is exact, if it fits into 64 bits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sum: Option<Number>,
}

/// Says how the node found one page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SearchExplanation")]
pub struct Explanation {
    /// The fields whose indexes were used.
    pub indexes: Vec<String>,
    /// The reason why no index was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The number of documents that the node read.
    pub examined: u64,
    /// The duration of the search, in microseconds.
    pub took_us: u64,
}

//! The input and the result of a [`survey`](super::survey).

use serde::{Deserialize, Serialize};

/// The records to examine, and the thresholds for patterns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start of the time range, inclusive.
    pub from_ms: u64,
    /// The end of the time range, exclusive.
    pub until_ms: u64,
    /// A field of a collection counts as recurring if it has at least this many conflicts.
    pub recurring: u64,
    /// A field is flapping if its resolved value changed back at least this many times in a row. In the series `a`,
    /// `b`, `a`, the value changes back once.
    pub flaps: u64,
    /// The maximum number of entries in each list.
    pub top: usize,
}

impl Window {
    /// A period in milliseconds since the Unix epoch, with the default thresholds.
    pub fn new(from_ms: u64, until_ms: u64) -> Self {
        Self { from_ms, until_ms, recurring: 3, flaps: 2, top: 20 }
    }
}

/// A name, and how often it occurs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct Count {
    /// What was counted.
    pub name: String,
    /// How often it occurred.
    pub count: u64,
}

/// A field, and the number of its conflicts in the document or collection `of`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct FieldCount {
    /// The document or the collection.
    pub of: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The number of conflicts.
    pub count: u64,
}

/// Two nodes, and the number of conflicts between their writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct PairCount {
    /// The two nodes whose writes conflicted.
    pub nodes: [String; 2],
    /// The number of conflicts.
    pub count: u64,
}

/// A field whose resolved value keeps changing between two values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct Flapping {
    /// The document, as `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The two values as JSON text, shortened. The later one comes first.
    pub values: [String; 2],
    /// How often the field went back to its earlier value.
    pub returns: u64,
}

/// The patterns that were found in a time range. Lists are sorted by count, then by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "AuditPatterns")]
pub struct Patterns {
    /// The number of records in the period.
    pub records: u64,
    /// The number of conflicts that were found.
    pub detected: u64,
    /// The number of resolutions.
    pub resolved: u64,
    /// The documents with the most conflicts.
    pub documents: Vec<Count>,
    /// The fields with the most conflicts, counted per document.
    pub fields: Vec<FieldCount>,
    /// The pairs of nodes with the most conflicts.
    pub pairs: Vec<PairCount>,
    /// The fields with recurring conflicts, counted per collection. A field is listed if its count reaches the
    /// threshold `recurring`.
    pub recurring: Vec<FieldCount>,
    /// The fields that keep changing between two values.
    pub flapping: Vec<Flapping>,
    /// How often each resolver was used.
    pub strategies: Vec<Count>,
    /// The number of manually resolved conflicts, divided by the number of all resolved conflicts. It is 0 if no
    /// conflict was resolved.
    pub manual_share: f64,
    /// A count in the lists can be too low by at most this number. This happens if there were too many items to track.
    pub short_by: u64,
    /// The number of resolved values that were not checked for flapping, because there were too many fields to track.
    pub unwatched: u64,
}

//! `/v1/partitions`: reports about periods in which members could not reach each other.

use folkmoot_base::partitions::Partition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Page, present};

/// The summary of a partition.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PartitionSummary {
    /// Identifies the report.
    pub id: String,
    /// When the partition began, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// When the partition ended, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// True if every member that could not be reached has sent its own report.
    pub complete: bool,
    /// The names of the members on each side.
    pub sides: Vec<Vec<String>>,
    /// True if the side of some member is a guess.
    #[serde(default)]
    pub uncertain: bool,
    /// The number of documents in which the sides came to differ.
    pub diverged: u64,
    /// The number of changed work documents, such as tasks.
    pub work: u64,
    /// The number of conflicts between the sides.
    pub conflicts: u64,
}

/// A page of partitions, the newest first.
pub type PartitionPage = Page<PartitionSummary>;

/// A request to resolve all conflicts between the sides of a partition.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PartitionResolution {
    /// `majority`, `newest`, the number of a side (from 1), or the name or id of a node on that side.
    pub keep: String,
    /// Show what would be written, and write nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The person or program that resolves the conflicts. This name is recorded.
    pub by: Option<String>,
}

/// A field or a document with conflicting writes from the sides of a partition.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ResolvedClash {
    /// The document, as `collection/id`.
    pub document: String,
    /// `field` or `field.key`. Null if one side deleted the document. Then the values are whole documents.
    pub field: Option<String>,
    /// What the request did with it.
    pub outcome: ClashOutcome,
    /// The side whose value the rule selects, from 1.
    pub side: Option<usize>,
    /// The value that readers saw before this request. Absent if there was none.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// The value that the rule selects. Absent for a deletion.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
    /// The cause of a refusal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// `resolved`: the selected value was written, or would be written in a dry run. `unchanged`: it is already the only
/// value. `written_since`: a write after the partition stays. `refused`: see `cause`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClashOutcome {
    /// The selected value was written, or would be written in a dry run.
    Resolved,
    /// The selected value is already the only one.
    Unchanged,
    /// A write after the partition stays.
    WrittenSince,
    /// The value could not be written. See `cause`.
    Refused,
}

impl From<Partition> for PartitionSummary {
    fn from(partition: Partition) -> Self {
        let named = |id: &String| partition.names.get(id).unwrap_or(id).clone();
        Self {
            id: partition.id,
            from_ms: partition.from_ms,
            until_ms: partition.until_ms,
            complete: partition.complete,
            sides: partition.sides.iter().map(|side| side.members.iter().map(named).collect()).collect(),
            uncertain: !partition.uncertain.is_empty(),
            diverged: partition.diverged.count,
            work: partition.work.count,
            conflicts: partition.conflict_count,
        }
    }
}

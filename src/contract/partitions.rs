//! `/v1/partitions`: reports about periods in which members could not reach each other.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;
use crate::domain::partitions::Partition;

/// The summary of a partition.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PartitionSummary {
    pub id: String,
    pub from_ms: u64,
    pub until_ms: u64,
    /// True if every member that could not be reached has sent its own report.
    pub complete: bool,
    /// The names of the members on each side.
    pub sides: Vec<Vec<String>>,
    pub diverged: u64,
    pub work: u64,
    pub conflicts: u64,
}

/// A page of partitions, the newest first.
pub type Partitions = Page<PartitionSummary>;

impl From<Partition> for PartitionSummary {
    fn from(partition: Partition) -> Self {
        let named = |id: &String| partition.names.get(id).unwrap_or(id).clone();
        Self {
            id: partition.id,
            from_ms: partition.from_ms,
            until_ms: partition.until_ms,
            complete: partition.complete,
            sides: partition.sides.iter().map(|side| side.members.iter().map(named).collect()).collect(),
            diverged: partition.diverged.count,
            work: partition.work.count,
            conflicts: partition.conflict_count,
        }
    }
}

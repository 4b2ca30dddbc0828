//! `/v1/checkpoints`: copies of the whole state, from which a lost cluster is restored.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;

/// A checkpoint, as the header of its file describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Checkpoint")]
pub struct CheckpointView {
    /// Identifies the checkpoint.
    pub id: String,
    /// The path or the URL of the file.
    pub file: String,
    /// The size of the file.
    pub bytes: u64,
    /// True if somebody asked for this checkpoint. Only those of the schedule are ever deleted automatically.
    #[serde(default)]
    pub manual: bool,
    /// True if reading the file needs a key.
    pub encrypted: bool,
    /// True if the file is encrypted, and the reader does not have its key. `unreadable` is then set too.
    pub needs_key: bool,
    /// The reason why the header cannot be read. If it is set, the following fields are empty.
    pub unreadable: Option<String>,
    /// An incremental checkpoint has only the changes since this checkpoint. Null for a full checkpoint.
    pub parent: Option<String>,
    /// The id of the cluster whose state was saved.
    pub cluster: String,
    /// The name of the node that wrote the file.
    pub node: String,
    /// Milliseconds since the Unix epoch.
    pub at: u64,
    /// The number of documents that a restore gives.
    pub documents: u64,
    /// The number of documents in this file.
    pub changed: u64,
    /// True if the node reached a majority of the voters.
    pub quorum: bool,
    /// The members that did not answer. The checkpoint may lack their latest writes.
    pub missing: Vec<String>,
}

/// A page of the list of checkpoints.
pub type CheckpointPage = Page<CheckpointView>;

/// A request for a manual checkpoint, which stays until somebody deletes it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewCheckpoint {
    /// Write the whole state, even if an incremental checkpoint is possible.
    pub full: bool,
    /// The maximum time to wait for the writes of other members, in milliseconds (default 5000).
    pub wait_ms: Option<u64>,
}

/// A retention rule. It applies to each node's checkpoints separately, and always keeps the newest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeepCheckpoints {
    /// Keep this many of the newest checkpoints.
    pub last: usize,
    /// Keep the newest checkpoint of each hour, for this many hours that have one.
    pub hourly: usize,
    /// Keep the newest checkpoint of each day (UTC), for this many days that have one.
    pub daily: usize,
}

/// A request to delete checkpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ForgetCheckpoints {
    /// Delete these checkpoints.
    pub ids: Vec<String>,
    /// Delete the scheduled checkpoints of this cluster that this rule does not keep.
    pub keep: Option<KeepCheckpoints>,
    /// Apply the rule to the manual checkpoints instead.
    pub manual: bool,
    /// Go ahead even if other nodes have written some of the checkpoints.
    pub force: bool,
    /// Answer as usual, but delete nothing.
    pub dry_run: bool,
}

/// The checkpoints that were deleted, or that would be deleted without `dry_run`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ForgottenCheckpoints {
    /// The checkpoints that were removed.
    pub ids: Vec<String>,
    /// The total size of their files.
    pub bytes: u64,
}

/// The state of a node's own checkpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct CheckpointStatus {
    /// The directory or the S3 URL.
    pub destination: String,
    /// The last checkpoint that this node wrote and verified.
    pub last: Option<CheckpointView>,
    /// The member that ships the changes between checkpoints to the destination. Null if this node knows of none.
    pub shipper: Option<String>,
}

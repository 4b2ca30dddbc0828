//! `/v1/replicas`: the incarnations of nodes, and their fences.

use folkmoot_base::fence::Fence;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Page;

/// Fences a replica.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NewFence {
    /// The replica's ops are accepted up to this seq. The default is the highest seq that this node has from the
    /// replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// The reason, which is recorded with the decision.
    #[schemars(length(max = 1_024))]
    pub reason: String,
}

/// Releases a fenced replica, or discards its quarantined writes.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FenceReason {
    /// The reason, which is recorded with the decision.
    #[schemars(length(max = 1_024))]
    pub reason: String,
}

/// An incarnation of a node, as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Replica {
    /// 32 hex digits.
    pub id: String,
    /// The id of the node.
    pub node: String,
    /// The name of the member. Empty if the node is not a member.
    pub name: String,
    /// True if the member writes with this replica now.
    pub current: bool,
    /// This node has applied the replica's ops up to this seq.
    pub seq: u64,
    /// The last decision about the replica: `replica`, `version`, `seq` (the last accepted op), `state` (`fenced`,
    /// `released` or `discarded`), `by`, `reason` and `at_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Map<String, Value>>")]
    pub fence: Option<Fence>,
    /// The highest seq of the fenced replica, as reported by the replica's own node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "told")]
    pub reported: Option<u64>,
    /// Its writes that this node keeps in quarantine.
    pub aside: Aside,
}

/// The quarantined batches of a fenced replica.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct Aside {
    /// The number of batches of writes.
    pub batches: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of batches that were dropped because the quarantine was full. The count begins when the node starts.
    pub dropped: u64,
}

/// A page of replicas, in the order of their ids.
pub type Replicas = Page<Replica>;

//! `/v1/delivery`: whether the work of a node has reached the rest of the cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Tells whether the cluster could do without a node: other members have saved the writes that the node has
/// acknowledged, and the voters have settled its provisional reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[must_use = "the work may not be delivered: check `delivered`"]
pub struct Delivery {
    /// True if nothing is missing.
    pub delivered: bool,
    /// The name of the node that has answered.
    pub node: String,
    /// The number of writes that the voters have not confirmed, counted in changes of single values. A node that has
    /// not reached the voters since its start counts all its earlier writes.
    pub writes: u64,
    /// The number of tasks with a provisional report that is not settled.
    pub reports: u64,
    /// Why the work is not delivered. Null if it is.
    pub obstacle: Option<DeliveryObstacle>,
    /// The answer as a sentence.
    pub detail: String,
    /// Names the writes that are still missing. Send it with the next request to this node, so that a long wait ignores
    /// the writes that were made meanwhile.
    pub rest: Option<String>,
}

/// The reason why work is not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeliveryObstacle {
    /// The node reaches the members that it needs, and the work is on its way.
    InProgress,
    /// The node reaches too few members.
    CutOff,
    /// The client has written at another node, and this node has not received those writes.
    Elsewhere,
    /// The node cannot send its writes, for example because it is fenced. This may need an operator.
    Blocked,
    /// The cluster has no other permanent member with a disk. A wait ends at once.
    Alone,
}

impl Delivery {
    /// True if a wait has nothing more to wait for.
    pub fn is_final(&self) -> bool {
        matches!(self.obstacle, None | Some(DeliveryObstacle::Alone))
    }
}

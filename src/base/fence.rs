//! The fence that stops the writes of a replica.

use serde::{Deserialize, Serialize};

/// How the cluster treats the later writes of a fenced replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FenceState {
    /// Later batches are quarantined.
    Fenced,
    /// The fence is lifted.
    Released,
    /// Later batches are dropped. This decision is final.
    Discarded,
}

/// A decision of a quorum about a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// `<node id>/<incarnation>`.
    pub replica: String,
    /// The sequence number of this decision. For each replica, the decision with the highest number applies.
    pub version: u64,
    /// The seq of the last op that the other nodes accept.
    pub seq: u64,
    /// How the cluster treats the later writes of a fenced replica.
    pub state: FenceState,
    /// The author of the decision. Only for display.
    pub by: String,
    /// The explanation that the operator gave.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The time of the decision, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl Fence {
    /// True if the fence blocks the op with the seq `last`.
    pub fn bars(&self, last: u64) -> bool {
        self.state != FenceState::Released && last > self.seq
    }

    /// True if a fence may change from `before` to the state `next`. A discard is final.
    pub fn may_become(before: Option<&Fence>, next: FenceState) -> bool {
        match (before.map(|fence| fence.state), next) {
            (None | Some(FenceState::Released), next) => next == FenceState::Fenced,
            (Some(FenceState::Fenced), next) => next != FenceState::Fenced,
            (Some(FenceState::Discarded), _) => false,
        }
    }
}

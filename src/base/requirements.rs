//! What a task requires of its worker.

use serde::{Deserialize, Serialize};

use crate::workers::{Resources, Selector};

/// What a task requires of its worker. The default requires nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Requirements {
    /// The resources that the task takes from the worker's capacity while it runs.
    #[serde(skip_serializing_if = "Resources::is_empty")]
    pub needs: Resources,
    /// The labels that the worker must have.
    #[serde(skip_serializing_if = "Selector::is_empty")]
    pub labels: Selector,
    /// The only worker that can take the task. The name of a host also stands for its automatic workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
}

impl Requirements {
    /// True if any worker can take the task.
    pub fn is_empty(&self) -> bool {
        self.needs.is_empty() && self.labels.is_empty() && self.worker.is_none()
    }
}

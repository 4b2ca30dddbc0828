//! `/v1/workers` and `/v1/assign`: workers, and which of them fit a piece of work.

use crate::ordered::OrderedSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;
use crate::domain::workers::{self, Resources, Selector};

/// A worker as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Worker {
    #[serde(flatten)]
    pub worker: workers::Worker,
    /// `status` and `alive` in one word.
    #[schemars(extend("enum" = workers::STATES))]
    pub state: String,
}

impl From<workers::Worker> for Worker {
    fn from(worker: workers::Worker) -> Self {
        Self { state: worker.state().to_owned(), worker }
    }
}

/// A page of workers, in the order of their ids.
pub type Workers = Page<Worker>;

/// A heartbeat of a worker.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkerHeartbeat {
    /// All tasks that the worker runs. Without this list, its tasks do not change.
    #[serde(default)]
    #[schemars(length(max = workers::RUNNING_MAX))]
    pub running_tasks: Option<OrderedSet<String>>,
}

/// Asks for workers that fit a piece of work.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkNeeds {
    #[serde(default)]
    pub needs: Resources,
    #[serde(default)]
    pub labels: Selector,
    /// The answer lists at most this many workers.
    #[serde(default = "ten")]
    #[schemars(range(min = 1, max = 1_000))]
    pub limit: usize,
}

fn ten() -> usize {
    10
}

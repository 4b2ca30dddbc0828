//! `/v1/workers` and `/v1/assign`: manage workers, and find suitable workers for a job.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::metrics::{Ranking, Summary};
use folkmoot_base::workers;
use folkmoot_base::workers::{Resources, Selector};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;

/// A worker as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Worker {
    /// The state that is read from the worker's document.
    #[serde(flatten)]
    pub worker: workers::Worker,
    /// A single word that summarizes `status` and `alive`.
    #[schemars(extend("enum" = workers::STATES))]
    pub state: String,
    /// The part of `capacity` that tasks, VMs and reservations leave.
    #[serde(default)]
    pub free: Resources,
}

impl Worker {
    /// Adds the state, and what is free.
    pub fn new(worker: workers::Worker, free: Resources) -> Self {
        Self { state: worker.state().to_owned(), worker, free }
    }
}

/// A page of workers, in the order of their ids.
pub type WorkerPage = Page<Worker>;

/// The work that a worker has now. A host also has the work of its automatic workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkerWork {
    /// The number of tasks that it has claimed, or that it reports as running while it is alive.
    pub tasks: u64,
    /// The number of VMs that it hosts, or has not reported as stopped.
    pub vms: u64,
    /// True if the worker gets no new work.
    pub drained: bool,
    /// True if the numbers may be out of date, because this node reaches no quorum or is catching up.
    pub stale: bool,
}

/// The worker that stands for the host of the caller.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OwnWorker {
    /// The name of the node, if the caller runs on its host. Otherwise null: use the name of your host.
    pub worker: Option<String>,
}

/// A heartbeat of a worker.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkerHeartbeat {
    /// All tasks that the worker runs. If this list is absent, the recorded tasks of the worker do not change.
    #[serde(default)]
    #[schemars(length(max = workers::RUNNING_MAX))]
    pub running_tasks: Option<BTreeSet<String>>,
}

/// New values of a worker's metrics.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedMetrics {
    /// A null value removes a metric. All other metrics stay unchanged.
    pub metrics: BTreeMap<String, Option<f64>>,
}

/// The metrics of the workers, by name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WorkerMetrics {
    /// The statistics of each metric, by its name.
    pub metrics: BTreeMap<String, Summary>,
}

/// A request to find suitable workers for a job.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkNeeds {
    /// The resources that a worker must have free.
    #[serde(default)]
    pub needs: Resources,
    /// The labels that a worker must have.
    #[serde(default)]
    pub labels: Selector,
    /// Ranks the workers by a metric, and not by their free capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Ranking>,
    /// The answer lists at most this many workers.
    #[serde(default = "ten")]
    #[schemars(range(min = 1, max = 1_000))]
    pub limit: usize,
}

fn ten() -> usize {
    10
}

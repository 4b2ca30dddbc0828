//! `/v1/tasks` and `/v1/queues`: tasks, each given to one worker at a time.

use std::collections::BTreeMap;

use folkmoot_fleet::tasks::{Task, TaskState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Page;

/// A page of tasks, in the order of their ids.
pub type Tasks = Page<Task>;

/// Claims a task for a worker.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskClaimRequest {
    pub worker: String,
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
}

/// A worker's claim on a task. It is valid until the lease ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskClaim {
    pub task: Task,
    /// The fencing token. It grows whenever another worker gets the task, and never shrinks.
    pub token: u64,
    pub expires_in_ms: u64,
}

/// The renewed lease of a task.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskRenewed {
    pub token: u64,
    pub expires_in_ms: u64,
    /// True if the worker must stop.
    pub cancel: bool,
}

/// Gives a task back.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskGivenBack {
    pub token: u64,
    /// True if the worker stopped because the task has to be cancelled.
    #[serde(default)]
    pub cancelled: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskProgress {
    /// Any JSON value.
    pub progress: Value,
}

/// Reports that a task is done.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskResult {
    pub token: u64,
    #[serde(default)]
    pub result: Value,
}

/// Reports that an attempt failed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskFailure {
    pub token: u64,
    pub error: String,
    /// If false, the task fails permanently, even if it has attempts left.
    #[serde(default = "yes")]
    pub retry: bool,
}

fn yes() -> bool {
    true
}

/// A new task in a queue.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskPushed {
    pub id: String,
    /// The clock of the session after the write: the same as the header `Folkmoot-Clock`.
    pub clock: String,
}

/// Asks for the next task of a queue.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueClaimRequest {
    pub worker: String,
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The maximum time to wait if the queue has no available task.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
}

/// The next task of a queue. `task` is null if there was none.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum QueueClaim {
    Claimed(Box<TaskClaim>),
    Nothing { task: () },
}

/// How many tasks of a queue are in each state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Queue {
    pub queue: String,
    pub tasks: BTreeMap<TaskState, u64>,
}

/// The queues that have at least one task, sorted by name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Queues {
    pub items: Vec<Queue>,
    /// True if this node reaches no quorum, so the numbers may be out of date.
    pub stale: bool,
}

//! `/v1/tasks` and `/v1/queues`: tasks, each given to one worker at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_base::task_state::TaskState;
use folkmoot_base::tasks::{Retention, Task};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Page;

/// The name and the value of the header that lets a node without a quorum answer a request about a task.
pub const PROVISIONAL: (&str, &str) = ("Folkmoot-Provisional", "allow");

/// A page of tasks, in the order of their ids.
pub type TaskPage = Page<Task>;

/// Claims a task for a worker.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskClaimRequest {
    /// The worker that gets the lease.
    pub worker: String,
    /// The length of the lease, in milliseconds.
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The name of the worker's host, whose capacity and labels it shares unless it is registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// A worker's claim on a task. It is valid until the lease ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskClaim {
    /// The task after the claim.
    pub task: Task,
    /// The result of each prerequisite of the task, by its id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub results: BTreeMap<String, Value>,
    /// The fencing token. It grows whenever the voters give the task to another worker. A provisional claim has 0.
    pub token: u64,
    /// The milliseconds until the lease ends, unless it is renewed.
    pub expires_in_ms: u64,
    /// Covers the writes that came with the grant. Merge it into your session's clock before you read at another node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub clock: String,
    /// True if this node may lack writes of the task's creator or of earlier attempts, for example after an expiry.
    #[serde(default)]
    pub writes_may_be_missing: bool,
}

/// The renewed lease of a task.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskRenewed {
    /// The fencing token. An offline task can get a new one after a partition.
    pub token: u64,
    /// The milliseconds until the lease ends, unless it is renewed.
    pub expires_in_ms: u64,
    /// True if the worker must stop.
    pub cancel: bool,
    /// True if the node has renewed the lease of an offline task without a quorum.
    #[serde(default)]
    pub provisional: bool,
}

/// Names the attempt that a request is about.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskHold {
    /// The fencing token that the holder got with its lease.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub token: Option<u64>,
    /// The id of the attempt, which can take the place of the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt_id: Option<String>,
}

/// Gives a task back.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskGivenBack {
    /// The fencing token that the holder got with its lease.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub token: Option<u64>,
    /// The id of the attempt, which can take the place of the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt_id: Option<String>,
    /// True if the worker stopped because the task has to be cancelled.
    #[serde(default)]
    pub cancelled: bool,
}

/// A worker's report on a task that is not finished.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskProgress {
    /// The fencing token that the holder got with its lease. Without it, anybody's report is accepted.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub token: Option<u64>,
    /// The id of the attempt, which can take the place of the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt_id: Option<String>,
    /// Any JSON value.
    pub progress: Value,
}

/// Reports that a task is done.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskResult {
    /// The fencing token that the holder got with its lease.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub token: Option<u64>,
    /// The id of the attempt, which can take the place of the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt_id: Option<String>,
    /// The output of the task: any JSON value.
    #[serde(default, deserialize_with = "super::UniqueKeys::value")]
    pub result: Value,
    /// Also claims the worker's next task, if one is ready. Send it only if the claim had an `attempt_id`, because a
    /// node of version 0.5 refuses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextClaimRequest>,
}

/// Reports that an attempt failed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TaskFailure {
    /// The fencing token that the holder got with its lease.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub token: Option<u64>,
    /// The id of the attempt, which can take the place of the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt_id: Option<String>,
    /// Why the attempt failed.
    pub error: String,
    /// If false, the task fails permanently, even if it has attempts left.
    #[serde(default = "yes")]
    pub retry: bool,
    /// Also claims the worker's next task, if one is ready. Send it only if the claim had an `attempt_id`, because a
    /// node of version 0.5 refuses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextClaimRequest>,
}

/// Asks for the next task together with a report. It does not wait for one.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NextClaimRequest {
    /// The queue from which the worker gets the task.
    pub queue: String,
    /// Up to 63 further queues. The worker gets the best task of all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_queues: Vec<String>,
    /// The worker that gets the lease.
    pub worker: String,
    /// The length of the lease, in milliseconds.
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The name of the worker's host. Unless the worker is registered, it shares the capacity, the labels and the drain
    /// of that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// A task after the report of its worker.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskReported {
    /// The task that was reported.
    #[serde(flatten)]
    pub task: Task,
    /// The worker's next task, if the request has asked for one, and one was ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Box<TaskClaim>>,
}

fn yes() -> bool {
    true
}

/// One request can wait for this many tasks.
pub const AWAITED_TASKS_MAX: usize = 1_000;
/// A client asks again for its awaited tasks after this time, because only an answer tells it that one is stalled.
pub const AWAIT_ROUND_MS: u64 = 10_000;

/// Waits until one of several tasks is done, has failed for good, or is cancelled.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AwaitedTasks {
    /// The ids of the tasks. One that the node does not know counts as unfinished, because it may still arrive.
    #[schemars(length(min = 1, max = 1_000))]
    pub ids: Vec<String>,
    /// The maximum time to wait.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
}

/// The awaited tasks that have finished. It is empty if the wait has ended first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct FinishedTasks {
    /// The finished tasks, up to about 1 MiB. Ask again for the others.
    pub items: Vec<Task>,
    /// The problem of each id that is malformed, or that the token may not read.
    pub refused: BTreeMap<String, Value>,
    /// For each task that will not finish unless something changes, the reason and what to do about it: a prerequisite
    /// has failed, or the node reaches no quorum.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stalled: BTreeMap<String, String>,
    /// The ids that the node does not know. They may be wrong, or their tasks may still be on the way from other nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
}

/// A task may be on its way from another node, so a wait reports it only if it is still unknown after this time.
const ARRIVAL_TIME: Duration = Duration::from_secs(5);
const UNKNOWN: &str = "the node does not know it. The id may be wrong, or the task may have expired";

/// Remembers why awaited tasks are stalled, so that a wait tells each reason once.
#[derive(Debug, Default)]
pub struct StallReports {
    reasons: BTreeMap<String, String>,
    unknown_since: BTreeMap<String, Duration>,
}

impl StallReports {
    /// Takes these parts of [`FinishedTasks`], and returns a warning for each new reason. Tasks with the same reason
    /// share a warning. `now` is the time on any monotonic clock.
    pub fn news(&mut self, mut stalled: BTreeMap<String, String>, unknown: Vec<String>, now: Duration) -> Vec<String> {
        for id in unknown {
            let since = *self.unknown_since.entry(id.clone()).or_insert(now);
            if now >= since + ARRIVAL_TIME {
                stalled.entry(id).or_insert_with(|| UNKNOWN.to_owned());
            }
        }
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (id, reason) in stalled {
            if self.reasons.insert(id.clone(), reason.clone()).as_ref() != Some(&reason) {
                by_reason.entry(reason).or_default().push(id);
            }
        }
        let warning = |(reason, ids): (String, Vec<String>)| match ids.len() {
            1 => format!("still waiting for the task {}: {reason}", ids[0]),
            count => format!("still waiting for the task {} and {} more: {reason}", ids[0], count - 1),
        };
        by_reason.into_iter().map(warning).collect()
    }

    /// Forgets the tasks that nobody waits for any more.
    pub fn retain(&mut self, is_awaited: impl Fn(&str) -> bool) {
        self.reasons.retain(|id, _| is_awaited(id));
        self.unknown_since.retain(|id, _| is_awaited(id));
    }
}

/// A new task in a queue.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TaskPushed {
    /// Identifies the task.
    pub id: String,
    /// The clock of the session after the write: the same as the header `Folkmoot-Clock`.
    pub clock: String,
}

/// Asks for the next task of a queue.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueClaimRequest {
    /// The worker that gets the lease.
    pub worker: String,
    /// The length of the lease, in milliseconds.
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The maximum time to wait if the queue has no available task.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
    /// The name of the worker's host. Unless the worker is registered, it shares the capacity, the labels and the drain
    /// of that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Up to 63 further queues. The worker gets the best task of all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_queues: Vec<String>,
}

/// The next task of a queue. `task` is null if there was none.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum QueueClaim {
    /// The worker got a task.
    Claimed(Box<TaskClaim>),
    /// No task was ready, or the worker is drained.
    Nothing {
        /// Always null.
        task: (),
        /// Set if the worker is drained, has left, or must ask the node of its host. The text says how it gets tasks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        drained: Option<String>,
    },
}

/// How many tasks of a queue are in each state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Queue")]
pub struct QueueView {
    /// The name of the queue.
    pub queue: String,
    /// The number of tasks in each state.
    pub tasks: BTreeMap<TaskState, u64>,
    /// The number of pending tasks that wait for a prerequisite.
    #[serde(default)]
    pub blocked: u64,
    /// The number of blocked tasks that go on only if somebody retries or creates a prerequisite.
    #[serde(default)]
    pub stuck: u64,
    /// The longest time that a task has been ready for a worker, in milliseconds. Null if no task is ready.
    pub waiting_ms: Option<u64>,
    /// True if new tasks go on without a quorum, unless they say otherwise.
    #[serde(default)]
    pub offline: bool,
    /// True if the queue hands out no tasks.
    #[serde(default)]
    pub paused: bool,
    /// Set if the request names a `worker`, and none of the pending tasks can come to that worker within an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_of_reach: Option<OutOfReach>,
    /// How long the queue keeps finished tasks.
    #[serde(flatten)]
    pub retention: Retention,
}

/// Counts the pending tasks of a queue by the reason why a worker would wait for them in vain.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct OutOfReach {
    /// They do not fit this worker.
    pub unfit: u64,
    /// They are due in more than an hour.
    pub delayed: u64,
    /// They are stuck, or wait for a prerequisite that is delayed like that, is paused, or fits no live worker.
    pub blocked: u64,
}

/// Asks to cancel the unfinished tasks of a queue. The default selects all of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QueueCancel {
    /// Continue after this task: the `next` of the previous answer.
    pub after: Option<String>,
    /// Only tasks whose id starts with this text.
    pub prefix: Option<String>,
    /// Only tasks in this state.
    pub state: Option<UnfinishedState>,
    /// Changes nothing, and counts the tasks of all pages as `asked`.
    pub dry_run: bool,
}

/// Selects tasks that have not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UnfinishedState {
    /// No worker has the task. This includes the blocked tasks.
    Pending,
    /// The task is pending, and waits for a prerequisite.
    Blocked,
    /// A worker has the task, and has not reported its start.
    Claimed,
    /// A worker has the task. This includes the claimed tasks.
    Running,
}

/// The result of cancelling the tasks of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QueueCancelled {
    /// The number of tasks that are now cancelled.
    pub cancelled: u64,
    /// The number of tasks that are cancelled as soon as their workers have stopped, or a quorum is reached. They are
    /// no longer handed out.
    pub asked: u64,
    /// If this is set, there are more tasks. Send it as `after`.
    pub next: Option<String>,
}

impl QueueCancelled {
    /// Adds the counts of the next page, and takes over its `next`.
    pub fn add_page(&mut self, page: Self) {
        *self = Self { cancelled: self.cancelled + page.cancelled, asked: self.asked + page.asked, next: page.next };
    }
}

/// Asks to retry the failed tasks of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QueueRetry {
    /// Continue after this task: the `next` of the previous answer.
    #[serde(default)]
    pub after: Option<String>,
}

/// The result of retrying the failed tasks of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct QueueRetried {
    /// The number of tasks that are pending again.
    pub retried: u64,
    /// The number of tasks that somebody else has retried, deleted, or asked to cancel.
    pub skipped: u64,
    /// If this is set, there are more failed tasks. Send it as `after`.
    pub next: Option<String>,
}

/// The result of discarding the failed tasks of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct QueueDiscarded {
    /// The number of failed tasks that were given up, including those that the retention had already deleted.
    pub discarded: u64,
    /// If this is set, there are more failed tasks. Send it as `after`.
    pub next: Option<String>,
}

/// The queues that have tasks or settings, sorted by name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Queues {
    /// One entry for each queue.
    pub items: Vec<QueueView>,
    /// True if this node reaches no quorum, so the numbers may be out of date.
    pub stale: bool,
}

//! Tasks: units of work in a queue. Each is given to one worker at a time.
//!
//! | field | merges | rule |
//! |---|---|---|
//! | `state`, `worker`, `attempt`, `attempt_id`, `round`, `not_before_ms`, `result`, `error`, `ended_under`, `expired` | decided by a quorum, under the lock of the task's document | legal transitions, one worker, one token |
//! | `queue`, `payload`, `priority`, `max_attempts`, `backoff_ms`, `created_ms`, `worker_requirements`, `attempt_timeout_ms` | written once, when the task is created | |
//! | `after`, `earlier_results`, `from_ms` | written once; plain writes cannot change them | the tasks that must be done first |
//! | `pushed_clock`, `ended_clock` | written once; decided by a quorum | the writes that the task [brings](crate::handover) |
//! | `offline` | `flag`, written once; plain writes cannot change it | the task goes on without a quorum: see [`offline`] |
//! | `attempts` | `map` of `lww`; only the nodes write it | the history, and the reports that await their [`settlement`] |
//! | `progress` | `lww` | written by one worker at a time |
//! | `cancel` | `flag` | a request on either side of a partition is kept |
//!
//! A task runs *at least once*. It runs again if an attempt fails, or if the lease ends before the worker reports a
//! result. `max_attempts` limits the number of runs. After a lease has ended, the old worker and the new worker may run
//! the task at the same time. They have different tokens.

mod admissions;
pub mod attempts;
mod claiming;
pub mod fit;
pub mod foreign_fields;
mod holding;
pub mod metrics;
mod next_claim;
pub mod offline;
mod prerequisites;
pub(crate) mod queue;
pub mod queue_index;
pub mod retention;
pub mod settlement;
pub mod tally;
mod task;
pub mod workflow;

use std::collections::BTreeSet;

pub use claiming::Claim;
pub use folkmoot_base::attempts::{ATTEMPTS, Attempt, Outcome};
pub use folkmoot_base::requirements::Requirements;
pub use folkmoot_base::task_state::TaskState;
pub use folkmoot_base::tasks::{
    AFTER, ATTEMPTS_DEFAULT, BACKOFF_DEFAULT, BACKOFF_MAX, Blocker, DELAY_MAX, DUE_MS, EARLIER_RESULTS, FROM_MS,
    OFFLINE, PAUSED, PUSHED_CLOCK, QUEUE_DEFAULT, QueueChange, REQUIREMENTS, TIMEOUT_MS, TaskSpec,
};
use folkmoot_core::document::AddressError;
pub use holding::{Hold, Renewed};
pub use next_claim::{NextClaim, Reported};
pub use prerequisites::PREREQUISITES_MAX;
pub use queue::Queue;
pub use queue_index::TaskFilter;
pub use retention::{Retention, RetentionChange};
use serde_json::{Map, Value as Json, json};
pub use task::{ATTEMPT_ID, Ended, ROUND, Task, decision_of_backup, restored};
pub use workflow::Tasks;

pub use super::name::NAME_MAX;
use super::name::{NameError, check_name};
use crate::broken_as_write_error;
use crate::deciding::DecideError;
use crate::leases::LockError;
use crate::workers::{LABELS_MAX, RESOURCES_MAX, Withheld};
use crate::write::WriteError;

/// The collection that holds the tasks and their agents.
pub const COLLECTION: &str = "tasks";
/// The highest allowed `max_attempts`.
pub const ATTEMPTS_MAX: u32 = 1_000;
/// A shorter time limit is more likely meant in seconds.
const TIMEOUT_MS_MIN: u64 = 100;
/// The maximum length of the error text of a failed attempt, in bytes.
pub const ERROR_MAX: usize = 4_096;
/// The fields that say what a task with prerequisites waits for. They never change.
pub const OF_PREREQUISITES: [&str; 4] = [AFTER, EARLIER_RESULTS, FROM_MS, DUE_MS];

/// The number of tasks that a bulk operation puts to the voters at once. They share their writes to the disk.
pub const DECIDED_AT_ONCE: usize = 32;

/// The reason why an operation on a task or a queue failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TaskError {
    /// The state of the task does not allow the operation.
    #[error("the task is {state}: only a task that is {wanted} can be {verb}")]
    State {
        /// The current state.
        state: TaskState,
        /// The operation, as in "claimed".
        verb: &'static str,
        /// The states that allow it.
        wanted: &'static str,
    },
    /// The task is being cancelled, so no worker can get it.
    #[error("the task is being cancelled: no worker can get it")]
    Cancelled,
    /// The task cannot be claimed yet.
    #[error("the task has to wait for another {ms} ms before a worker can claim it")]
    Early {
        /// The milliseconds that it must still wait.
        ms: u64,
    },
    /// These prerequisites of the task are not done.
    #[error("the task is blocked by {}: a worker can claim it when its prerequisites are done", Blocker::summary(.0))]
    Blocked(Vec<Blocker>),
    /// This node has no task with the id of this prerequisite.
    #[error(
        "the prerequisite `{0}` does not exist on this node: create it first, or leave it out if its retention has \
         ended"
    )]
    NoPrerequisite(String),
    /// The new task would wait for itself.
    #[error("task `{id}` would wait for itself through its prerequisite `{other}`: leave that one out")]
    Circle {
        /// The new task.
        id: String,
        /// The prerequisite that closes the circle.
        other: String,
    },
    /// The task has this many prerequisites.
    #[error("a task can have {PREREQUISITES_MAX} prerequisites, not {0}: let further tasks wait for groups of them")]
    Prerequisites(usize),
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The number of attempts is out of range.
    #[error("a task can have 1 to {ATTEMPTS_MAX} attempts, not {0}")]
    Attempts(u32),
    /// The pause has this many milliseconds, which is more than an hour.
    #[error("the pause before an attempt can be at most one hour, not {0} ms")]
    Wait(u64),
    /// The delay has this many milliseconds, which is more than 366 days.
    #[error("a task can be delayed by at most 366 days, not {0} ms")]
    Delay(u64),
    /// The time limit has this many milliseconds, which is out of range.
    #[error("the time limit of an attempt must be between 100 ms and 366 days, not {0} ms")]
    Timeout(u64),
    /// The request names more resources, labels or queues than allowed.
    #[error("this can name at most {max} {what}")]
    TooMany {
        /// What is counted.
        what: &'static str,
        /// The highest allowed number.
        max: usize,
    },
    /// The worker could not take the task even if it had nothing else to do.
    #[error("the task does not fit the worker `{worker}`: {reason}. `folkmoot worker update` sets labels and capacity")]
    Unfit {
        /// The worker whose capacity and labels count.
        worker: String,
        /// What it lacks.
        reason: String,
    },
    /// The worker's other work leaves too little room for the task.
    #[error("the task needs {needed} of `{resource}`, but only {free} are free on `{worker}`")]
    NoRoom {
        /// The worker whose capacity counts.
        worker: String,
        /// The scarce resource.
        resource: String,
        /// The amount that the task needs.
        needed: u64,
        /// The amount that is available.
        free: u64,
    },
    /// The queue with this name hands out no tasks.
    #[error("the queue `{0}` is paused, and hands out no tasks until `folkmoot queue resume`")]
    Paused(String),
    /// The attempt has taken longer than this many milliseconds.
    #[error("the attempt has reached its time limit of {0} ms")]
    TimedOut(u64),
    /// The retention has this many milliseconds, which is out of range.
    #[error("a retention must be between 1 s and 3,650 days, not {0} ms")]
    Retention(u64),
    /// The retention of the task has ended.
    #[error("the retention of the task has ended, and it is being deleted: create a new task")]
    Expired,
    /// The error text exceeds its size limit.
    #[error("the error text of a failed task can have at most {ERROR_MAX} bytes")]
    TooLong,
    /// The attempt of the request no longer has this task.
    #[error("this attempt no longer has task `{0}`: it has ended, or the task has gone on without it. Stop the work")]
    Superseded(String),
    /// Members of an older version may still run.
    #[error(
        "offline tasks, requirements, time limits and pauses need version 0.6 on all members: finish the upgrade. \
         `folkmoot status` shows for whom the gate waits"
    )]
    GateClosed,
    /// The id belongs to an agent of a task.
    #[error("`{0}` belongs to an agent of a task: the id of a task cannot contain `/agents/`")]
    NotATask(String),
    /// This node has no task with this id.
    #[error("task `{0}` does not exist on this node")]
    NotFound(String),
    /// This id is already in use.
    #[error("task `{0}` already exists")]
    Exists(String),
    /// Another claim on the task is still valid.
    #[error("`{worker}` has task `{id}`, under the token {token}")]
    Claimed {
        /// The id of the task.
        id: String,
        /// The worker that has it.
        worker: String,
        /// The fencing token of that worker.
        token: u64,
    },
    /// Concurrent changes kept getting in the way. Try again.
    #[error("other clients keep changing task `{0}`: try again later")]
    Contended(String),
    /// The worker gets no new work.
    #[error(transparent)]
    Withheld(#[from] Withheld),
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A decision by the voters failed.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// An operation on the lease failed.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Writing a document failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(TaskError);

/// The fields of the new task's document.
pub fn fields_of(spec: &TaskSpec, now_ms: u64) -> Result<Map<String, Json>, TaskError> {
    check_name("a queue", &spec.queue)?;
    if !(1..=ATTEMPTS_MAX).contains(&spec.max_attempts) {
        return Err(TaskError::Attempts(spec.max_attempts));
    }
    if spec.backoff_ms > BACKOFF_MAX.as_millis() as u64 {
        return Err(TaskError::Wait(spec.backoff_ms));
    }
    let longest_ms = DELAY_MAX.as_millis() as u64;
    if spec.delay_ms > longest_ms {
        return Err(TaskError::Delay(spec.delay_ms));
    }
    if let Some(ms) = spec.timeout_ms.filter(|ms| !(TIMEOUT_MS_MIN..=longest_ms).contains(ms)) {
        return Err(TaskError::Timeout(ms));
    }
    let requirements = spec.requirements();
    check_requirements(&requirements)?;
    if spec.after.len() > PREREQUISITES_MAX {
        return Err(TaskError::Prerequisites(spec.after.len()));
    }
    let mut fields = json!({
        "queue": spec.queue, "payload": spec.payload, "priority": spec.priority, "created_ms": now_ms,
        "max_attempts": spec.max_attempts, "backoff_ms": spec.backoff_ms, FROM_MS: now_ms.saturating_add(spec.delay_ms),
    });
    if !spec.after.is_empty() {
        let mut seen = BTreeSet::new();
        fields[AFTER] = spec.after.iter().filter(|id| seen.insert(*id)).cloned().collect();
    }
    if spec.offline == Some(true) {
        fields[OFFLINE] = true.into();
    }
    if !requirements.is_empty() {
        fields[REQUIREMENTS] = json!(requirements);
    }
    if let Some(ms) = spec.timeout_ms {
        fields[TIMEOUT_MS] = ms.into();
    }
    let Json::Object(fields) = fields else { return Ok(Map::new()) };
    Ok(fields)
}

/// Refuses what no worker can have.
pub fn check_requirements(Requirements { needs, labels, worker }: &Requirements) -> Result<(), TaskError> {
    for (count, what, max) in [(needs.0.len(), "resources", RESOURCES_MAX), (labels.0.len(), "labels", LABELS_MAX)] {
        if count > max {
            return Err(TaskError::TooMany { what, max });
        }
    }
    needs.0.keys().try_for_each(|resource| check_name("a resource", resource))?;
    labels.0.keys().try_for_each(|label| check_name("a label", label))?;
    labels.0.values().try_for_each(|value| check_name("a label's value", value))?;
    worker.as_deref().map_or(Ok(()), check_worker)
}

/// True if the document with this id is a task. The collection also holds documents of the agents that work on tasks.
pub fn is_task(id: &str) -> bool {
    !id.contains("/agents/")
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_worker(worker: &str) -> Result<(), TaskError> {
    Ok(check_name("a worker", worker)?)
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_queue(queue: &str) -> Result<(), TaskError> {
    Ok(check_name("a queue", queue)?)
}

#[cfg(test)]
mod tests {
    use folkmoot_core::crdt::FieldKind;
    use folkmoot_core::document::builtin;

    use super::*;

    #[test]
    fn task_fields_are_declared_and_decided_fields_have_the_type_quorum() {
        let schema = builtin(COLLECTION).unwrap();
        let fields = fields_of(&TaskSpec { after: vec!["a".into()], ..TaskSpec::default() }, 5).unwrap();
        let plain = fields.keys().map(String::as_str).chain([
            "progress",
            "cancel",
            EARLIER_RESULTS,
            ATTEMPTS,
            OFFLINE,
            REQUIREMENTS,
            TIMEOUT_MS,
        ]);
        for name in plain {
            assert!(schema.field(name).is_some_and(|field| field.kind != FieldKind::Quorum), "{name}");
        }
        for name in task::DECIDED {
            assert_eq!(schema.field(name).map(|field| field.kind), Some(FieldKind::Quorum), "{name}");
        }
    }

    #[test]
    fn an_invalid_task_is_refused_with_the_reason() {
        let spec = TaskSpec { max_attempts: 0, ..TaskSpec::default() };
        assert_eq!(fields_of(&spec, 0), Err(TaskError::Attempts(0)));
        let spec = TaskSpec { backoff_ms: 3_600_001, ..TaskSpec::default() };
        assert_eq!(fields_of(&spec, 0), Err(TaskError::Wait(3_600_001)));
        let delayed = |days: u64| fields_of(&TaskSpec { delay_ms: days * 86_400_000, ..TaskSpec::default() }, 0);
        assert!(delayed(366).is_ok() && matches!(delayed(367), Err(TaskError::Delay(_))));
        let spec = TaskSpec { queue: String::new(), ..TaskSpec::default() };
        assert!(fields_of(&spec, 0).unwrap_err().to_string().contains("valid name for a queue"));
        assert!(serde_json::from_value::<TaskSpec>(json!({ "que": "x" })).is_err(), "a name that is misspelt");
        assert!(is_task("a/b") && !is_task("a/agents/b"));
    }
}

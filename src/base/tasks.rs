//! Tasks, and how long a queue keeps them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::attempts::{self, ATTEMPTS, Attempt};
use crate::edit::Edit;
use crate::lease::LeaseState;
use crate::requirements::Requirements;
use crate::session::SessionToken;
use crate::task_state::TaskState;
use crate::workers::{Resources, Selector};

/// The queue that is used if a task names no queue.
pub const QUEUE_DEFAULT: &str = "default";

/// The default for `max_attempts`.
pub const ATTEMPTS_DEFAULT: u32 = 5;

/// The pause before the second attempt. The pause doubles with each further attempt.
pub const BACKOFF_DEFAULT: Duration = Duration::from_secs(1);

/// The longest pause between two attempts.
pub const BACKOFF_MAX: Duration = Duration::from_secs(3_600);

/// The longest delay before the first attempt, and the longest time limit of an attempt: 366 days.
pub const DELAY_MAX: Duration = Duration::from_secs(366 * 86_400);

/// A new task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TaskSpec {
    /// The queue from which workers claim the task.
    pub queue: String,
    /// The work, as any JSON value.
    pub payload: Json,
    /// Tasks with a higher priority are handed out first.
    pub priority: i64,
    /// The maximum number of attempts, from 1 to 1,000.
    pub max_attempts: u32,
    /// The pause before the second attempt, at most an hour. It doubles before each further attempt.
    pub backoff_ms: u64,
    /// The pause before the first attempt, at most 366 days.
    pub delay_ms: u64,
    /// The ids of up to 1,000 existing tasks, in any queue. A worker gets this task only when all of them are done.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// True if the task goes on without a quorum, so that it may run on each side of a partition. If this is left out,
    /// the setting of the queue decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offline: Option<bool>,
    /// The resources that the task takes from its worker's capacity while it runs, such as `cpus` and `memory_mb`.
    #[serde(skip_serializing_if = "Resources::is_empty")]
    pub needs: Resources,
    /// The labels that its worker must have.
    #[serde(skip_serializing_if = "Selector::is_empty")]
    pub labels: Selector,
    /// The only worker that can take it. The name of a host also stands for its automatic workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    /// An attempt that takes longer than this many milliseconds is stopped, and has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl TaskSpec {
    /// What the task requires of its worker. An amount of 0 requires nothing.
    pub fn requirements(&self) -> Requirements {
        let mut needs = self.needs.clone();
        needs.0.retain(|_, amount| *amount > 0);
        Requirements { needs, labels: self.labels.clone(), worker: self.worker.clone() }
    }
}

impl Default for TaskSpec {
    fn default() -> Self {
        Self {
            queue: QUEUE_DEFAULT.to_owned(),
            payload: Json::Null,
            priority: 0,
            max_attempts: ATTEMPTS_DEFAULT,
            backoff_ms: BACKOFF_DEFAULT.as_millis() as u64,
            delay_ms: 0,
            after: Vec::new(),
            offline: None,
            needs: Resources::default(),
            labels: Selector::default(),
            worker: None,
            timeout_ms: None,
        }
    }
}

/// The fields that a quorum decides.
pub const DECIDED: [&str; 11] = [
    "state",
    "worker",
    "attempt",
    ATTEMPT_ID,
    ROUND,
    "not_before_ms",
    "result",
    "error",
    "ended_under",
    ENDED_CLOCK,
    "expired",
];
/// The field for [`Task::attempt_id`].
pub const ATTEMPT_ID: &str = "attempt_id";
/// The field for [`Task::requires`].
pub const REQUIREMENTS: &str = "worker_requirements";
/// The field for [`Task::timeout_ms`].
pub const TIMEOUT_MS: &str = "attempt_timeout_ms";
/// The field of a queue that hands out no tasks.
pub const PAUSED: &str = "paused";
/// The field for [`Task::round`].
pub const ROUND: &str = "round";
/// The field for [`Task::offline`], and for the default of a queue.
pub const OFFLINE: &str = "offline";
/// The field for [`Task::pushed_clock`].
pub const PUSHED_CLOCK: &str = "pushed_clock";
/// The field for [`Task::ended_clock`].
pub const ENDED_CLOCK: &str = "ended_clock";

/// The field for [`Task::after`].
pub const AFTER: &str = "after";
/// The field for [`Task::earlier_results`].
pub const EARLIER_RESULTS: &str = "earlier_results";
/// The field with the time at which a new task is due.
pub const FROM_MS: &str = "from_ms";
/// Only read. It overrides [`FROM_MS`] in the tasks with prerequisites that version 0.5 has created.
pub const DUE_MS: &str = "due_ms";

/// A prerequisite that is not done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Blocker {
    /// The id of the prerequisite.
    pub id: String,
    /// Its state. Null if it was deleted, or has not reached the answering node.
    pub state: Option<TaskState>,
    /// True if waiting does not help: the prerequisite has failed, is cancelled or missing, or waits for such a task or
    /// for itself.
    pub stuck: bool,
}

impl Blocker {
    /// Names the first of these prerequisites, and counts the others.
    pub fn summary(blockers: &[Self]) -> String {
        match blockers {
            [] => String::new(),
            [only] => only.to_string(),
            [first, others @ ..] => format!("{first} and {} more", others.len()),
        }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.state {
            None => "missing",
            Some(TaskState::Pending) if self.stuck => "stuck",
            // Only offline tasks go on after a provisional result.
            Some(TaskState::Done) => "done provisionally",
            Some(state) => state.name(),
        };
        write!(f, "{} ({reason})", self.id)
    }
}

/// A task as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
pub struct Task {
    /// Identifies the task.
    pub id: String,
    /// Where a task is in its life cycle.
    pub state: TaskState,
    /// The queue from which workers claim the task.
    pub queue: String,
    /// The input for the worker: any JSON value.
    pub payload: Json,
    /// Tasks with a higher number are claimed first.
    pub priority: i64,
    /// What the task requires of its worker.
    #[serde(default, skip_serializing_if = "Requirements::is_empty")]
    pub requires: Requirements,
    /// Why no live worker could take this pending task, even if it had nothing else to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfit: Option<String>,
    /// The time limit of each attempt, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// When the task was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The number of attempts so far, including the current one.
    pub attempt: u32,
    /// The id of the latest attempt.
    #[serde(default)]
    pub attempt_id: Option<String>,
    /// How often the task was retried by hand.
    #[serde(default)]
    pub round: u32,
    /// The last 16 attempts, and all that the voters have not settled yet. The oldest comes first.
    #[serde(default)]
    pub attempts: Vec<Attempt>,
    /// True if the task goes on without a quorum.
    #[serde(default)]
    pub offline: bool,
    /// True if an attempt has changed the task without a quorum, and the voters have not settled that yet. An offline
    /// task already shows the outcome, which the other side of a partition may still overrule.
    #[serde(default)]
    pub provisional: bool,
    /// The task fails for good after this many attempts.
    pub max_attempts: u32,
    /// The pause before the first retry, in milliseconds.
    pub backoff_ms: u64,
    /// No worker gets the task before this time, in milliseconds since the Unix epoch. The time refers to the clock of
    /// the node that answers the request.
    pub not_before_ms: u64,
    /// The ids of the tasks that must be done first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// The prerequisites that are not done yet. A pending task that has any is *blocked*, and no worker gets it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_by: Vec<Blocker>,
    /// A copy of the results of prerequisites that were already done when the task was created.
    #[serde(skip)]
    pub earlier_results: Map<String, Json>,
    /// The worker that holds the task. After the task has ended, this is its last worker.
    pub worker: Option<String>,
    /// The latest report of the worker.
    pub progress: Option<Json>,
    /// The output of the task: any JSON value.
    pub result: Option<Json>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// The fencing token that was used most recently to report the end of an attempt.
    pub ended_under: Option<u64>,
    /// When the retention of a task with this id ended. Only a task that was created later is a new task.
    #[serde(skip)]
    pub expired: Option<u64>,
    /// What the creator of the task had written and seen.
    #[serde(skip)]
    pub pushed_clock: SessionToken,
    /// What the workers of the ended attempts had written and seen.
    #[serde(skip)]
    pub ended_clock: SessionToken,
    /// True if the task has finished, but the answering node may lack writes of its worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writes_may_be_missing: bool,
    /// True if somebody asked to cancel the task. Its worker must stop.
    pub cancel: bool,
    /// The state of the worker's lease, as the answering node knows it. Missing if no worker has the task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseState>,
    /// The fields that may be outdated because this node reaches no quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
}

impl Task {
    /// Reads a task from its document. Missing fields get their defaults.
    #[doc(hidden)]
    pub fn of(id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Self {
        let [expired, created_ms] = ["expired", "created_ms"].map(|field| fields.get(field).and_then(Json::as_u64));
        // The voters may still have the decisions about a deleted task with the same id.
        let reuses_id = expired.is_some() && expired < created_ms;
        let get = |field: &str| fields.get(field).filter(|_| !(reuses_id && DECIDED.contains(&field)));
        let text = |field: &str| get(field).and_then(Json::as_str);
        let number = |field: &str| get(field).and_then(Json::as_u64);
        let count = |field: &str| number(field).and_then(|n| u32::try_from(n).ok());
        let clock = |field: &str| text(field).unwrap_or_default().parse().unwrap_or(SessionToken::INCOMPLETE);
        let after = fields.get(AFTER).and_then(Json::as_array).into_iter().flatten();
        let mut task = Self {
            id: id.to_owned(),
            state: text("state").and_then(|name| name.parse().ok()).unwrap_or(TaskState::Pending),
            queue: text("queue").unwrap_or(QUEUE_DEFAULT).to_owned(),
            payload: fields.get("payload").cloned().unwrap_or_default(),
            priority: fields.get("priority").and_then(Json::as_i64).unwrap_or_default(),
            requires: fields.get(REQUIREMENTS).and_then(|it| Requirements::deserialize(it).ok()).unwrap_or_default(),
            unfit: None,
            timeout_ms: number(TIMEOUT_MS),
            created_ms: created_ms.unwrap_or_default(),
            attempt: count("attempt").unwrap_or_default(),
            attempt_id: text(ATTEMPT_ID).map(str::to_owned),
            round: count(ROUND).unwrap_or_default(),
            attempts: Vec::new(),
            offline: fields.get(OFFLINE).and_then(Json::as_bool).unwrap_or_default(),
            provisional: false,
            max_attempts: count("max_attempts").unwrap_or(ATTEMPTS_DEFAULT),
            backoff_ms: number("backoff_ms").unwrap_or(BACKOFF_DEFAULT.as_millis() as u64),
            not_before_ms: ["not_before_ms", DUE_MS, FROM_MS].into_iter().find_map(number).unwrap_or_default(),
            after: after.filter_map(Json::as_str).map(str::to_owned).collect(),
            blocked_by: Vec::new(),
            earlier_results: fields.get(EARLIER_RESULTS).and_then(Json::as_object).cloned().unwrap_or_default(),
            worker: text("worker").map(str::to_owned),
            progress: fields.get("progress").cloned(),
            result: get("result").cloned(),
            error: text("error").map(str::to_owned),
            ended_under: number("ended_under"),
            expired,
            pushed_clock: clock(PUSHED_CLOCK),
            ended_clock: clock(ENDED_CLOCK),
            writes_may_be_missing: false,
            cancel: fields.get("cancel").and_then(Json::as_bool).unwrap_or_default(),
            lease: None,
            stale,
        };
        task.attempts = attempts::read(&task, fields.get(ATTEMPTS).and_then(Json::as_object));
        task
    }

    /// The attempt with this id, if the task remembers it.
    pub fn attempt_with(&self, id: &str) -> Option<&Attempt> {
        self.attempts.iter().find(|attempt| attempt.id == id)
    }

    /// The attempt that has the task, or had it last.
    pub fn latest_attempt(&self) -> Option<&Attempt> {
        self.attempt_with(self.attempt_id.as_deref()?)
    }

    /// True if this attempt has the task.
    pub fn is_held_by(&self, attempt: &Attempt) -> bool {
        self.state.is_held() && self.attempt_id.as_ref() == Some(&attempt.id)
    }

    /// True if the document shows the decisions about a deleted task with the same id.
    #[doc(hidden)]
    pub fn has_leftovers(&self) -> bool {
        self.expired.is_some_and(|expired| expired < self.created_ms)
    }

    /// True if the retention of this task has ended, and the task is about to be deleted.
    pub fn is_expired(&self) -> bool {
        self.expired.is_some() && !self.has_leftovers()
    }

    /// The prerequisites whose results the task has no copy of.
    pub fn awaited(&self) -> impl Iterator<Item = &str> {
        self.after.iter().map(String::as_str).filter(|id| !self.earlier_results.contains_key(*id))
    }

    /// Asks the task's current or next worker to stop.
    #[doc(hidden)]
    pub fn ask_to_cancel() -> Edit {
        Edit::Set { field: "cancel".into(), value: true.into() }
    }

    /// The edit that publishes a worker's report.
    #[doc(hidden)]
    pub fn progress(progress: Json) -> Edit {
        Edit::Set { field: "progress".into(), value: progress }
    }

    /// The pause before the next attempt, in ms.
    pub fn backoff_ms(&self) -> u64 {
        let doubled = self.attempt.saturating_sub(1).min(32);
        self.backoff_ms.saturating_mul(1 << doubled).min(BACKOFF_MAX.as_millis() as u64)
    }
}

/// How long a queue keeps a task after it has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Retention {
    /// The time for done and cancelled tasks, in milliseconds. The default is one day.
    pub retention_ms: u64,
    /// The time for failed tasks, in milliseconds. The default is seven days, because they wait for an operator.
    pub failed_retention_ms: u64,
}

/// Changes the retention of a queue, also for tasks that have already finished. A missing field stays unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionChange {
    /// The time for done and cancelled tasks, in milliseconds: from one second to 3,650 days.
    pub retention_ms: Option<u64>,
    /// The time for failed tasks, with the same limits.
    pub failed_retention_ms: Option<u64>,
}

/// Changes the settings of a queue. A missing field stays unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QueueChange {
    /// How long done and cancelled tasks stay, in milliseconds: from one second to 3,650 days. It also applies to tasks
    /// that have already finished.
    pub retention_ms: Option<u64>,
    /// The time for failed tasks, with the same limits.
    pub failed_retention_ms: Option<u64>,
    /// Whether new tasks are offline tasks, unless they say otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offline: Option<bool>,
    /// Whether the queue hands out no tasks. Those that are running go on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
}

impl From<RetentionChange> for QueueChange {
    fn from(RetentionChange { retention_ms, failed_retention_ms }: RetentionChange) -> Self {
        Self { retention_ms, failed_retention_ms, ..Self::default() }
    }
}

impl Retention {
    /// The retention of a finished task in this state, in milliseconds.
    pub fn ms(self, state: TaskState) -> u64 {
        if state == TaskState::Failed { self.failed_retention_ms } else { self.retention_ms }
    }
}

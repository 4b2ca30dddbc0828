//! How long a queue keeps its finished tasks, and how they are deleted. The settings are in the document `queues/NAME`.
//!
//! A member that was away cannot run a deleted task again. Either the voters still have the task's last state, or they
//! have freed it. In that case, the member must first catch up to their *freed clock*, which covers the documents of
//! everything that they have freed.
//!
//! A failed task needs a person, so the retention notes its deletion in the document of the queue. The alert
//! `task_failed` then goes on until somebody discards that note.

use std::ops::RangeInclusive;

pub use folkmoot_base::tasks::{Retention, RetentionChange};
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::Decision;
use serde_json::{Map, Value as Json};

use super::offline::check_gate;
use super::workflow::address;
use super::{Ended, OFFLINE, PAUSED, QueueChange, Task, TaskError, TaskState, Tasks, task};
use crate::deciding::{decide, read_decided};
use crate::host::{Host, read_fields};
use crate::wall_clock::plausible_ms;

/// The collection with the settings of queues. A queue without a document has the defaults.
pub const COLLECTION: &str = "queues";
const DAY_MS: u64 = 86_400_000;
/// The lower limit lets a node answer the worker before the task is deleted.
const ALLOWED_MS: RangeInclusive<u64> = 1_000..=3_650 * DAY_MS;

const DELETED_FAILURES: &str = "deleted_failures";
const LAST_DELETED_FAILURE: &str = "last_deleted_failure";

/// The failed tasks that the retention has deleted from one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedFailures {
    /// Their number. A task counts twice if two voters have deleted it at the same time.
    pub count: u64,
    /// The id of the last one.
    pub last: String,
}

impl DeletedFailures {
    /// Reads the fields of a queue's document. `None` if there are no such tasks.
    pub fn of(fields: &Map<String, Json>) -> Option<Self> {
        let count = fields.get(DELETED_FAILURES)?.as_u64().filter(|count| *count > 0)?;
        let last = fields.get(LAST_DELETED_FAILURE).and_then(Json::as_str).unwrap_or_default();
        Some(Self { count, last: last.to_owned() })
    }

    /// Forgets those of a queue, as far as this node knows them. Returns their number.
    pub fn discard<H: Host>(host: &H, queue: &str) -> Result<u64, TaskError> {
        let Ok(address) = Address::new(COLLECTION, queue) else { return Ok(0) };
        let mut count = 0;
        host.write_with(|replica| {
            let Some(deleted) = replica.view(address.as_str()).and_then(|view| Self::of(&view.fields)) else {
                return Vec::new();
            };
            count = deleted.count;
            let edits = [DELETED_FAILURES, LAST_DELETED_FAILURE].map(|field| Edit::Unset { field: field.to_owned() });
            vec![(address, Write::Edits(edits.into()))]
        })?;
        Ok(count)
    }

    /// The write that adds a task, if it has failed.
    fn note(task: &Task) -> Option<(Address, Write)> {
        let address = Address::new(COLLECTION, &task.queue).ok().filter(|_| task.state == TaskState::Failed)?;
        let count = Edit::Incr { field: DELETED_FAILURES.to_owned(), by: 1 };
        let last = Edit::Set { field: LAST_DELETED_FAILURE.to_owned(), value: task.id.as_str().into() };
        Some((address, Write::Upsert(vec![count, last])))
    }
}

/// The edits of the queue's document.
pub fn edits(change: impl Into<QueueChange>) -> Result<Vec<Edit>, TaskError> {
    let change = change.into();
    let set = |field: &str, ms: u64| match ALLOWED_MS.contains(&ms) {
        true => Ok(Edit::Set { field: field.to_owned(), value: ms.into() }),
        false => Err(TaskError::Retention(ms)),
    };
    let fields = [("retention_ms", change.retention_ms), ("failed_retention_ms", change.failed_retention_ms)];
    let switches = [(OFFLINE, change.offline), (PAUSED, change.paused)];
    let switches = switches.into_iter().filter_map(|(field, is_on)| Some(Ok(Edit::set(field, is_on?))));
    fields.into_iter().filter_map(|(field, ms)| Some(set(field, ms?))).chain(switches).collect()
}

/// Reads the retention of a queue. A plain write can store an invalid value. That counts as the longest retention.
pub fn read(replica: &Replica, queue: &str) -> Retention {
    let fields = replica.view(&format!("{COLLECTION}/{queue}")).map(|view| view.fields).unwrap_or_default();
    let ms = |field: &str, default| match fields.get(field) {
        Some(value) => value.as_u64().filter(|ms| ALLOWED_MS.contains(ms)).unwrap_or(*ALLOWED_MS.end()),
        None => default,
    };
    Retention { retention_ms: ms("retention_ms", DAY_MS), failed_retention_ms: ms("failed_retention_ms", 7 * DAY_MS) }
}

/// True if a setting of the queue is on. While the gate is closed, such a field can only be a user's own.
pub fn is_on(replica: &Replica, queue: &str, field: &str) -> bool {
    let view = replica.view(&format!("{COLLECTION}/{queue}"));
    view.is_some_and(|view| view.fields.get(field).is_some_and(|value| *value == true)) && check_gate(replica).is_ok()
}

/// Deletes a task whose retention has ended, unless it has changed since it was read. Call this on a voter.
pub async fn delete<H: Host>(tasks: &Tasks<H>, task: &Task) -> Result<(), TaskError> {
    delete_with(tasks, task, DeletedFailures::note(task)).await
}

/// Deletes a failed task that somebody has given up. Fails if it has been retried meanwhile.
pub async fn discard<H: Host>(tasks: &Tasks<H>, id: &str) -> Result<(), TaskError> {
    tasks.settle(id).await?;
    let task = tasks.decided(id)?;
    if task.state != TaskState::Failed {
        return Err(TaskError::State { state: task.state, verb: "discarded", wanted: "failed" });
    }
    delete_with(tasks, &task, None).await
}

/// Deletes a finished task and its agents. The `note` is written together with the deletion of the task.
async fn delete_with<H: Host>(tasks: &Tasks<H>, task: &Task, note: Option<(Address, Write)>) -> Result<(), TaskError> {
    // With a time in the future, each new task with this id would count as finished.
    let now_ms = tasks.host.read_replica(|replica| plausible_ms(replica, tasks.host.now()));
    let host = &tasks.host;
    let address = address(&task.id)?;
    let decision = task::expire(task, now_ms)?;
    // Somebody may retry a task that is not done at this moment. And while the voters remember a task, a new task with
    // its id would count as finished. In a busy queue, most tasks are long forgotten and need no decision.
    let may_be_retried = task.state != TaskState::Done;
    if may_be_retried || host.read_replica(|replica| replica.consensus().has_accepted(address.as_str())) {
        decide(host, host.new_request_id(), &address, &decision).await?;
    }
    let agents: Vec<Address> = host.read_replica(|replica| {
        let documents = replica.state().visible(&format!("{address}/agents/"), None);
        documents.filter_map(|(name, _)| Address::parse(name).ok()).collect()
    });
    // Together, the documents may be too large for one write. The task is last, so a crash leaves no agent behind.
    for (document, note) in agents.into_iter().map(|agent| (agent, None)).chain([(address.clone(), note)]) {
        host.write_with(|replica| {
            let current = replica.view(address.as_str()).map(|view| Task::of(&task.id, &view.fields, Vec::new()));
            // A report that has arrived during the decision must be settled first.
            let is_same = current.is_some_and(|it| {
                (it.state, it.created_ms, &it.attempts) == (task.state, task.created_ms, &task.attempts)
            });
            if is_same { [(document, Write::Delete)].into_iter().chain(note).collect() } else { Vec::new() }
        })?;
    }
    Ok(())
}

/// The decision [before a client deletes](crate::deletion) the task, unless its retention has already ended.
pub(crate) fn last_decision<H: Host>(host: &H, task: &Task) -> Option<Decision> {
    let now_ms = host.read_replica(|replica| plausible_ms(replica, host.now()));
    (!task.is_expired()).then(|| task::withdraw(task, now_ms))
}

/// The `created_ms` for a task that this node creates now. That is its wall clock, unless the clock is behind the
/// deletion of an earlier task with the id, for which the voters would then take the new one.
pub async fn creation_ms<H: Host>(host: &H, address: &Address) -> u64 {
    let wall_ms = host.now().wall_ms;
    let deleted_ms = deleted_ms(host, address);
    // Most ids are new, so a member that does not vote asks only if it has a reason.
    let must_ask = deleted_ms.is_some()
        || host.read_replica(|replica| {
            let reports = replica.clock_reports();
            let is_ahead = |member| {
                reports.reported_until(&member).ms() > wall_ms
                    || reports.clock_ahead_ms(&member) > replica.config().max_clock_skew_ms
            };
            replica.consensus().position(&replica.id().node).is_some() || replica.members().present().any(is_ahead)
        });
    let expired_ms = if must_ask { expired_ms(host, address).await } else { None };
    expired_ms.or(deleted_ms).map_or(wall_ms, |ms| wall_ms.max(ms.saturating_add(1)))
}

/// Gives the fields of a plain put a `created_ms` with which the voters do not take the task for a deleted one.
pub async fn mark_as_new<H: Host>(host: &H, address: &Address, fields: &mut Map<String, Json>) {
    let here = read_fields(host, address).map(|(fields, _)| Task::of(address.id(), &fields, Vec::new()));
    let given_ms = fields.get("created_ms").and_then(Json::as_u64);
    let created_ms = match (here.filter(|task| !task.is_expired()), given_ms) {
        (Some(_), Some(_)) => None,
        // The put would remove the time that tells this task from a deleted one.
        (Some(task), None) => Some(task.created_ms).filter(|ms| *ms > 0),
        (None, None) => Some(creation_ms(host, address).await),
        (None, Some(given_ms)) => {
            let ended_ms = expired_ms(host, address).await.or_else(|| deleted_ms(host, address));
            ended_ms.filter(|ms| given_ms <= *ms).map(|ms| host.now().wall_ms.max(ms.saturating_add(1)))
        }
    };
    fields.extend(created_ms.map(|ms| ("created_ms".to_owned(), ms.into())));
}

/// When the last task with this id was deleted, or else created, if this node still has a trace of it.
fn deleted_ms<H: Host>(host: &H, address: &Address) -> Option<u64> {
    host.read_replica(|replica| {
        let existence = replica.state().document(address.as_str())?.cell(EXISTENCE_KEY)?;
        existence.entries().map(|entry| entry.at.ms()).max()
    })
}

/// Undoes the last decision about a deleted task that an import, a restore or a resolution has brought back.
pub async fn reinstate<H: Host>(tasks: &Tasks<H>, address: &Address) -> Result<(), TaskError> {
    // The read also writes the decisions into the document.
    if expired_ms(&tasks.host, address).await.is_none() {
        return Ok(());
    }
    let plan = |task: &Task| Ok(if task.is_expired() { task::reinstate(task) } else { Decision::default() });
    tasks.decide(address.id(), plan).await.map(drop)
}

/// When the retention of a task with this id has ended, if the voters remember one and can be reached.
async fn expired_ms<H: Host>(host: &H, address: &Address) -> Option<u64> {
    let may_remember = host.read_replica(|replica| {
        let is_voter = replica.consensus().position(&replica.id().node).is_some();
        (!is_voter || replica.consensus().has_accepted(address.as_str())) && replica.membership().has_quorum()
    });
    if !may_remember {
        return None;
    }
    read_decided(host, address).await.ok()?.fields.get("expired")?.as_u64()
}

/// Removes the decisions about a deleted task from a new task with its id, so that plain reads do not show them.
pub async fn clear_leftovers<H: Host>(tasks: &Tasks<H>, id: &str) -> Result<(), TaskError> {
    let plan = |task: &Task| {
        let decision = task::clear_leftovers(task);
        // A node that still has the deleted task can claim it from now on. These writes make it wait for the new one.
        Ok(if task.has_leftovers() { tasks.with_writes(task, Some(&Ended::GivenBack), decision) } else { decision })
    };
    tasks.decide(id, plan).await.map(drop)
}

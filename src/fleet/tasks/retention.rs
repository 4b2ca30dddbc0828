//! How long a queue keeps its finished tasks, and how they are deleted. The settings are in the document `queues/NAME`.
//!
//! A member that was away cannot run a deleted task again. Either the voters still have the task's last state, or they
//! have freed it. In that case, the member must first catch up to their *freed clock*, which covers the documents of
//! everything that they have freed.

use std::ops::RangeInclusive;

pub use folkmoot_base::tasks::{Retention, RetentionChange};
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::Decision;
use futures::future::join_all;
use serde_json::{Map, Value as Json};

use super::workflow::address;
use super::{DECIDED_AT_ONCE, Task, TaskError, TaskState, Tasks, task};
use crate::deciding::{decide, decide_before_creation};
use crate::host::Host;
use crate::leases::read_lock;
use crate::wall_clock::plausible_ms;

/// The collection with the settings of queues. A queue without a document has the defaults.
pub const COLLECTION: &str = "queues";
const DAY_MS: u64 = 86_400_000;
/// The lower limit lets a node answer the worker before the task is deleted.
const ALLOWED_MS: RangeInclusive<u64> = 1_000..=3_650 * DAY_MS;

/// The edits of the queue's document.
pub fn edits(change: RetentionChange) -> Result<Vec<Edit>, TaskError> {
    let set = |field: &str, ms: u64| match ALLOWED_MS.contains(&ms) {
        true => Ok(Edit::Set { field: field.to_owned(), value: ms.into() }),
        false => Err(TaskError::Retention(ms)),
    };
    let fields = [("retention_ms", change.retention_ms), ("failed_retention_ms", change.failed_retention_ms)];
    fields.into_iter().filter_map(|(field, ms)| Some(set(field, ms?))).collect()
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

/// Deletes a finished task and its agents, unless the task has changed since it was read. Call this on a voter.
pub async fn delete<H: Host>(tasks: &Tasks<H>, task: &Task) -> Result<(), TaskError> {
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
    for document in agents.into_iter().chain([address.clone()]) {
        host.write_with(|replica| {
            let current = replica.view(address.as_str()).map(|view| Task::of(&task.id, &view.fields, Vec::new()));
            let is_same = current.is_some_and(|it| (it.state, it.created_ms) == (task.state, task.created_ms));
            if is_same { vec![(document, Write::Delete)] } else { Vec::new() }
        })?;
    }
    Ok(())
}

/// Tells the voters that a plain write has deleted these tasks. Otherwise the next task with such an id would get the
/// state and the result of the old one. It fails without a quorum, and if a task has changed just before its
/// deletion.
pub async fn free_ids<H: Host>(host: &H, deleted: &[Task]) -> Result<(), TaskError> {
    for tasks in deleted.chunks(DECIDED_AT_ONCE) {
        join_all(tasks.iter().map(|task| free_id(host, task))).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn free_id<H: Host>(host: &H, task: &Task) -> Result<(), TaskError> {
    let is_untouched = task.state == TaskState::Pending && task.attempt == 0;
    if is_untouched || task.expired.is_some() {
        return Ok(());
    }
    let address = address(&task.id)?;
    let token = if task.state.is_held() { Some(read_lock(host, address.as_str()).await?.token) } else { None };
    decide_before_creation(host, host.new_request_id(), &address, &task::free_id(task, token)).await?;
    Ok(())
}

/// The decision that undoes [`free_ids`], if an import has brought the deleted task back. `here` are its fields now.
pub fn after_import(exported: &Task, here: &Map<String, Json>) -> Option<Decision> {
    let freed = here.get("expired").filter(|at| exported.expired.is_none() && **at == exported.created_ms)?;
    let tests = vec![("expired".to_owned(), Some(freed.clone()))];
    Some(Decision { tests, set: vec![("expired".to_owned(), None)], ..Decision::default() })
}

/// Removes the decisions about a deleted task from a new task with its id, so that plain reads do not show them.
pub async fn clear_leftovers<H: Host>(tasks: &Tasks<H>, id: &str) -> Result<(), TaskError> {
    tasks.decide(id, |task| Ok(task::clear_leftovers(task))).await.map(drop)
}

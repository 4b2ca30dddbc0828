//! Deletes finished tasks after the retention of their queue. As with a time to live, the node counts only the time for
//! which it has held the write that finished the task. So a wrong wall clock cannot cause a deletion.

use std::time::Duration;

use folkmoot_core::engine::{Now, Replica};
use futures::future::join_all;

use super::waiting::{tick, until_voter_with};
use super::{UpkeepHost, WriteAges};
use crate::partitions::evidence;
use crate::tasks::queue_index::QueueIndex;
use crate::tasks::{COLLECTION, DECIDED_AT_ONCE, Task, Tasks, foreign_fields, retention};

const EVERY: Duration = Duration::from_secs(1);

/// The pause between two steps. It allows more than 10,000 deletions per second, and leaves the locks to others.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The first voter deletes. Each further voter takes over if a task stays this much longer.
const VOTER_STAGGER: Duration = Duration::from_secs(5);

pub(super) async fn delete_finished_tasks<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    // The first task that is due, and the time since which it is the first.
    let mut first: Option<(String, H::Time)> = None;
    loop {
        until_voter_with(&host, &[COLLECTION]).await;
        tick(&host, EVERY).await;
        let Some(place) = host.read_replica(|replica| replica.consensus().position(&replica.id().node)) else {
            continue;
        };
        first = next_due(&tasks, 1).pop().map(|task| match first {
            Some((id, since)) if id == task.id => (id, since),
            _ => (task.id, host.monotonic_now()),
        });
        if first.as_ref().is_some_and(|(_, since)| host.monotonic_now() >= *since + VOTER_STAGGER * place as u32) {
            while delete_next(&tasks).await {
                host.sleep(STEP_PAUSE).await;
            }
        }
    }
}

/// Returns false if no task was deleted.
async fn delete_next<H: UpkeepHost>(tasks: &Tasks<H>) -> bool {
    let due = next_due(tasks, DECIDED_AT_ONCE);
    // The report of a partition may need their attempts.
    for task in due.iter().filter(|task| evidence::is_remarkable(task)) {
        evidence::record_task(&tasks.host, &task.id);
    }
    let results = join_all(due.iter().map(|task| retention::delete(tasks, task))).await;
    for (task, result) in due.iter().zip(&results) {
        if let Err(error) = result {
            tracing::debug!(task = task.id, %error, "the finished task stays for now");
        }
    }
    results.iter().any(Result::is_ok)
}

fn next_due<H: UpkeepHost>(tasks: &Tasks<H>, limit: usize) -> Vec<Task> {
    let host = &tasks.host;
    let ages = tasks.host.upkeep_state().ages();
    if !host.can_write() {
        return Vec::new();
    }
    tasks.with_index(|index| {
        host.read_replica(|replica| {
            // A node that is cut off or behind may have missed a longer retention.
            let membership = replica.membership();
            let now = host.now();
            let then = membership.synced_until(now).filter(|_| membership.is_up_to_date_with_quorum(now));
            then.map(|then| select(index, replica, &ages, then, limit)).unwrap_or_default()
        })
    })
}

fn select(index: &QueueIndex, replica: &Replica, ages: &WriteAges, now: Now, limit: usize) -> Vec<Task> {
    let age_ms = |name: &str| ages.field_age_ms(replica, replica.state().document(name)?, "state", now);
    let due = index.finished().flat_map(|(queue, state, ids)| {
        let retention_ms = retention::read(replica, queue).ms(state);
        let names = ids.map(|id| (id, format!("{COLLECTION}/{id}")));
        names.take_while(move |(_, name)| age_ms(name) > Some(retention_ms))
    });
    // A timer must not overrule a person who has to resolve a frozen conflict.
    due.filter(|(_, name)| replica.conflicts().frozen_in(name).next().is_none())
        .filter_map(|(id, name)| Some(foreign_fields::read(replica, id, &replica.view(&name)?.fields, Vec::new())))
        .take(limit)
        .collect()
}

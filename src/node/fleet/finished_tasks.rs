//! Deletes finished tasks after the retention of their queue. As with a time to live, only the time counts for which
//! this node has held the write. So a wrong wall clock cannot cause a deletion.

use std::time::{Duration, Instant};

use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::tasks::{COLLECTION, Task, retention};
use futures::future::join_all;

use crate::data::DataNode;
use crate::data::expiry::Ages;
use crate::data::sweep::held_ms;
use crate::fleet::leases::until_voter_with;
use crate::fleet::tasks::{DECIDED_AT_ONCE, Tasks};

const EVERY: Duration = Duration::from_secs(1);
/// The pause between two steps. It allows more than 10,000 deletions per second, and leaves the locks to others.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// The first voter deletes. Each further voter takes over if a task stays this much longer.
const TURN: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn delete_finished_tasks(node: DataNode) {
    let mut every = tokio::time::interval(EVERY);
    // The first task that is due, and the time since which it is the first.
    let mut first: Option<(String, Instant)> = None;
    while until_voter_with(&node, &[COLLECTION]).await && node.tick(&mut every).await {
        let Some(place) = node.look(|replica| replica.ballots().place(&node.id())) else { continue };
        first = next_due(&node, 1).pop().map(|task| match first {
            Some((id, since)) if id == task.id => (id, since),
            _ => (task.id, Instant::now()),
        });
        if first.as_ref().is_some_and(|(_, since)| since.elapsed() >= TURN * place as u32) {
            while delete_next(&node).await {
                tokio::time::sleep(STEP_PAUSE).await;
            }
        }
    }
}

/// Returns false if no task was deleted.
async fn delete_next(node: &DataNode) -> bool {
    let (tasks, due) = (Tasks::of(node), next_due(node, DECIDED_AT_ONCE));
    let results = join_all(due.iter().map(|task| retention::delete(&tasks.0, task))).await;
    for (task, result) in due.iter().zip(&results) {
        if let Err(error) = result {
            tracing::debug!(task = task.id, %error, "the finished task stays for now");
        }
    }
    results.iter().any(Result::is_ok)
}

fn next_due(node: &DataNode, limit: usize) -> Vec<Task> {
    if node.check_node().is_err() {
        return Vec::new();
    }
    let ages = node.state.noted_ages.0.lock().clone();
    Tasks::of(node).with_index(|index| {
        let replica = node.inner.replica.read();
        // A node that is cut off or behind may have missed a longer retention.
        let then = replica
            .membership()
            .synced(node.now())
            .filter(|_| replica.membership().has_quorum() && replica.membership().is_up_to_date(node.now()));
        then.map(|then| select(index, &replica, &ages, then, limit)).unwrap_or_default()
    })
}

fn select(index: &QueueIndex, replica: &Replica, ages: &Ages, now: Now, limit: usize) -> Vec<Task> {
    let age_ms = |name: &str| {
        let document = replica.state().document(name)?;
        Some(held_ms(replica, document, "state", now)?.max(ages.of(replica, document, "state", now)))
    };
    let due = index.finished().flat_map(|(queue, state, ids)| {
        let retention_ms = retention::read(replica, queue).ms(state);
        let names = ids.map(|id| (id, format!("{COLLECTION}/{id}")));
        names.take_while(move |(_, name)| age_ms(name) > Some(retention_ms))
    });
    // A timer must not overrule a person who has to resolve a frozen conflict.
    due.filter(|(_, name)| !replica.conflicts().of(name).iter().any(|conflict| conflict.is_frozen()))
        .filter_map(|(id, name)| Some(Task::of(id, &replica.view(&name)?.fields, Vec::new())))
        .take(limit)
        .collect()
}

//! Finds the conditions for the alerts `queue_stuck`, `task_failed` and `task_result_lost`. They come from the index of
//! the queues and from the findings of partitions, so their cost does not depend on the number of tasks.

use std::collections::BTreeMap;

use folkmoot_contract::base::shell;
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::Condition;
use folkmoot_fleet::partitions::findings::recently_lost_results;
use folkmoot_fleet::tasks::queue_index::QueueActivity;
use folkmoot_fleet::tasks::retention::{self, DeletedFailures};

use super::inspection::condition;
use crate::fleet::tasks::{RawQueue, Tasks};
use crate::monitoring::Monitor;

/// Workers that hold tasks may just have long tasks. So their queue may stand still for this many times as long.
const BUSY_PATIENCE: f64 = 12.0;
/// The maximum number of queues whose failures are conditions. Each evaluation visits them.
const QUEUES_MAX: usize = 1_024;
/// A lost result is an event, which nobody can undo. Its alert lasts this long, so that a person sees it.
const LOST_RESULT_MS: u64 = 3_600_000;

/// Finds the queues that are stuck.
#[derive(Default)]
pub(super) struct ProgressInspector {
    /// The monotonic time of the last inspection with a quorum, in ms.
    inspected_ms: u64,
    conditions: Vec<Condition>,
}

impl ProgressInspector {
    pub fn inspect(&mut self, monitor: &Monitor) -> Option<Vec<Condition>> {
        let now = monitor.node.now();
        if !monitor.node.read_replica(|replica| replica.membership().is_up_to_date_with_quorum(now)) {
            return self.drop_moving_queues(monitor);
        }
        let mut queues = Tasks::of(&monitor.node).activity().ok()?;
        queues.retain(|it| !RawQueue::of(&monitor.node, &it.queue).is_paused());
        self.inspected_ms = now.mono_ms();
        self.conditions = queues.iter().filter_map(|it| unclaimed(it).or_else(|| blocked_for_good(it))).collect();
        Some(self.conditions.clone())
    }

    /// Without a quorum, this node does not see all claims. But it does see that offline tasks get done on its side.
    fn drop_moving_queues(&mut self, monitor: &Monitor) -> Option<Vec<Condition>> {
        let now_ms = monitor.node.now().mono_ms();
        let blind_ms = now_ms.saturating_sub(self.inspected_ms);
        let before = self.conditions.len();
        self.conditions.retain(|condition| {
            let activity = Tasks::of(&monitor.node).0.with_index(|index| index.activity_of(&condition.subject, now_ms));
            activity.idle_ms.is_none_or(|idle_ms| idle_ms >= blind_ms)
                && !RawQueue::of(&monitor.node, &condition.subject).is_paused()
        });
        (self.conditions.len() < before).then(|| self.conditions.clone())
    }
}

/// The condition of a queue in which tasks wait for a worker. Its value is the time without progress, because a long
/// queue that moves is not stuck.
fn unclaimed(QueueActivity { queue, depth, waiting_ms, idle_ms, .. }: &QueueActivity) -> Option<Condition> {
    let seconds = (*waiting_ms)?.min(idle_ms.unwrap_or(u64::MAX)) as f64 / 1e3;
    let (value, cause, advice) = match depth.iter().any(|(state, count)| state.is_held() && *count > 0) {
        true => (seconds / BUSY_PATIENCE, "its workers finish nothing", "Add workers, or restart those that hang"),
        false => (seconds, "no worker claims them", "Start or undrain a worker for this queue"),
    };
    let text = format!("tasks wait in the queue {queue}, but {cause}");
    let advice =
        format!("{advice}. See `folkmoot worker ls` and `folkmoot task ls {}`", shell::option("--queue", queue));
    Some(Condition { value: Some(value), ..condition("queue_stuck", queue, text, advice) })
}

/// The condition of a queue with tasks that go on only if somebody retries or creates a prerequisite.
fn blocked_for_good(QueueActivity { queue, stuck, idle_ms, .. }: &QueueActivity) -> Option<Condition> {
    if *stuck == 0 {
        return None;
    }
    let text =
        format!("tasks in the queue {queue} wait for a prerequisite that has failed, is cancelled or is missing");
    let advice = format!(
        "See `folkmoot task ls {} --state blocked`. Retry or create the prerequisites, or cancel the tasks",
        shell::option("--queue", queue)
    );
    Some(Condition { value: idle_ms.map(|ms| ms as f64 / 1e3), ..condition("queue_stuck", queue, text, advice) })
}

/// One condition for each queue that has failed tasks, or whose retention has deleted some. It needs no quorum, because
/// a failure that this node knows stays one until somebody acts.
pub(super) fn inspect_failures(monitor: &Monitor) -> Option<Vec<Condition>> {
    monitor.node.read_replica(|replica| replica.membership().has_data()).then_some(())?;
    let mut queues = BTreeMap::<String, QueueFailures>::new();
    // The tasks come first. Otherwise one that is deleted between the two reads would be in neither.
    Tasks::of(&monitor.node).0.with_index(|index| {
        for (queue, count, first) in index.failed().take(QUEUES_MAX) {
            queues.entry(queue.to_owned()).or_default().kept = Some((count, first.to_owned()));
        }
    });
    for (queue, resolved) in monitor.node.documents(retention::COLLECTION, None) {
        if let Some(deleted) = DeletedFailures::of(&resolved.view.fields) {
            queues.entry(queue).or_default().deleted = Some(deleted);
        }
    }
    Some(queues.iter().take(QUEUES_MAX).map(|(queue, failures)| failures.condition(queue)).collect())
}

pub(super) fn inspect_lost_results(monitor: &Monitor) -> Option<Condition> {
    let mut names = recently_lost_results(&monitor.node, LOST_RESULT_MS);
    let first = names.next()?;
    let (text, count) = match names.count() {
        0 => (format!("{first} has succeeded, but was deleted before its report arrived"), 1),
        more => {
            (format!("{first} and {more} more have succeeded, but were deleted before their reports arrived"), more + 1)
        }
    };
    Some(Condition { value: Some(count as f64), ..Condition::new("task_result_lost", text) })
}

/// The tasks of one queue that have failed for good, and that nobody has dealt with.
#[derive(Default)]
struct QueueFailures {
    /// The number of those that still exist, and one of their ids.
    kept: Option<(usize, String)>,
    deleted: Option<DeletedFailures>,
}

impl QueueFailures {
    fn condition(&self, queue: &str) -> Condition {
        let in_queue = shell::option("--queue", queue);
        let mut parts = Vec::new();
        let mut total = 0;
        let mut advice = format!("Run `folkmoot task discard {in_queue}` to end this alert");
        if let Some((count, id)) = &self.kept {
            parts.push(format!("{}, such as {id}", failed_tasks(*count as u64)));
            total += *count as u64;
            advice = format!(
                "See the errors with `folkmoot task ls {in_queue} --state failed`, and remove their cause. Then \
                 run `folkmoot task retry {in_queue}`, or give the tasks up with `folkmoot task discard {in_queue} \
                 --force`"
            );
        }
        if let Some(DeletedFailures { count, last }) = &self.deleted {
            parts.push(format!("lost {} to its retention, the last of which was {last}", failed_tasks(*count)));
            total += count;
        }
        let text = format!("the queue {queue} has {}", parts.join(", and has "));
        Condition { value: Some(total as f64), ..condition("task_failed", queue, text, advice) }
    }
}

fn failed_tasks(count: u64) -> String {
    if count == 1 { "1 failed task".to_owned() } else { format!("{count} failed tasks") }
}

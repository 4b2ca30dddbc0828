//! Measures how long tasks wait and run, and chooses the queues that the metrics name.
//!
//! A node counts only the claims and the reports that it has served itself, so a sum over all nodes has each of them
//! once. The times are measured on this node's clocks wherever it has seen the start.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use folkmoot_core::engine::{Now, Replica};
use serde_json::{Map, Value as Json};

use super::attempts::own_name;
use super::queue_index::{Depth, QueueActivity};
use super::{ATTEMPT_ID, ATTEMPTS, Attempt, Outcome, QUEUE_DEFAULT, Tasks, check_queue};
use crate::host::{Host, locked};

/// The metrics name at most this many queues, each of which takes about 40 series.
pub const NAMED_QUEUES_MAX: usize = 100;
/// A queue keeps its name for at least this long after its last work, so that its series do not come and go.
const NAME_KEPT_MS: u64 = 600_000;
/// The upper bounds of the buckets, from a quick job to one that takes a day.
const BOUNDS_MS: [u64; 14] =
    [10, 100, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000, 300_000, 900_000, 3_600_000, 14_400_000, 86_400_000];

/// A histogram of the times of tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskTimes {
    counts: [u64; BOUNDS_MS.len() + 1],
    /// The sum of all times.
    pub sum_ms: u64,
}

impl TaskTimes {
    fn record(&mut self, took_ms: u64) {
        self.counts[BOUNDS_MS.partition_point(|bound| *bound < took_ms)] += 1;
        self.sum_ms = self.sum_ms.saturating_add(took_ms);
    }

    /// The upper bound in ms and the count of each bucket. The last one has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        BOUNDS_MS.into_iter().map(Some).chain([None]).zip(self.counts)
    }
}

/// What the metrics say about one queue, or about all that they do not name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueFigures {
    /// The number of tasks in each state.
    pub depth: Depth,
    /// The number of pending tasks that wait for a prerequisite.
    pub blocked: u64,
    /// The longest time that a task has been ready for a worker, or 0 if none is ready.
    pub oldest_ready_ms: u64,
    /// How long tasks were ready before this node handed them out.
    pub waits: TaskTimes,
    /// How long the attempts took whose end was reported to this node.
    pub runs: TaskTimes,
}

/// The figures of all queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueReport {
    /// The figures by the name of the queue. The empty name stands for all others, and is always there.
    pub queues: BTreeMap<String, QueueFigures>,
    /// The number of those others.
    pub unnamed: u64,
}

/// The queues that the metrics of this process name, with the times that it has measured.
#[derive(Debug, Default)]
pub struct QueueMetrics {
    named: BTreeMap<String, MeasuredQueue>,
    others: MeasuredQueue,
}

#[derive(Debug, Default)]
struct MeasuredQueue {
    waits: TaskTimes,
    runs: TaskTimes,
    /// Until this time on the monotonic clock, no other queue gets the place of this one.
    kept_until_ms: u64,
}

impl QueueMetrics {
    /// Combines the measured times with the current `activity` of all queues.
    pub fn report(&mut self, activity: &[QueueActivity], now_ms: u64) -> QueueReport {
        self.choose_names(activity, now_ms);
        let measured = self.named.iter().map(|(name, it)| (name.as_str(), it)).chain([("", &self.others)]);
        let mut report = QueueReport::default();
        for (name, MeasuredQueue { waits, runs, .. }) in measured {
            report.queues.insert(name.to_owned(), QueueFigures { waits: *waits, runs: *runs, ..Default::default() });
        }
        for queue in activity {
            let name = if self.named.contains_key(&queue.queue) { queue.queue.as_str() } else { "" };
            report.unnamed += u64::from(name.is_empty());
            let figures = report.queues.entry(name.to_owned()).or_default();
            for (state, count) in &queue.depth {
                *figures.depth.entry(*state).or_default() += count;
            }
            figures.blocked += queue.blocked;
            figures.oldest_ready_ms = figures.oldest_ready_ms.max(queue.waiting_ms.unwrap_or_default());
        }
        report
    }

    /// Gives the free places, and those of idle queues, to the queues with the most work.
    fn choose_names(&mut self, activity: &[QueueActivity], now_ms: u64) {
        let mut unnamed = Vec::new();
        for queue in activity {
            match self.named.get_mut(&queue.queue) {
                Some(named) => named.kept_until_ms = named.kept_until_ms.max(kept_until_ms(queue, now_ms)),
                None if check_queue(&queue.queue).is_ok() => unnamed.push(queue),
                // A plain write can put any text there, of any length.
                None => {}
            }
        }
        unnamed.sort_by_cached_key(|queue| Reverse((unfinished(queue), kept_until_ms(queue, now_ms))));
        for queue in unnamed {
            let kept_until_ms = kept_until_ms(queue, now_ms);
            if self.named.len() >= NAMED_QUEUES_MAX && (kept_until_ms <= now_ms || !self.forget_idlest(now_ms)) {
                return;
            }
            self.named.insert(queue.queue.clone(), MeasuredQueue { kept_until_ms, ..MeasuredQueue::default() });
        }
    }

    /// Returns false if no queue is idle. Its times do not go to `others`, where they would look like new ones.
    fn forget_idlest(&mut self, now_ms: u64) -> bool {
        let idle = self.named.iter().filter(|(_, it)| it.kept_until_ms <= now_ms);
        let idlest = idle.min_by_key(|(_, it)| it.kept_until_ms).map(|(name, _)| name.clone());
        idlest.is_some_and(|name| self.named.remove(&name).is_some())
    }

    /// The place for the times of a queue that has work now.
    fn measured(&mut self, queue: &str, now_ms: u64) -> &mut MeasuredQueue {
        if !self.named.contains_key(queue) && self.named.len() < NAMED_QUEUES_MAX && check_queue(queue).is_ok() {
            self.named.insert(queue.to_owned(), MeasuredQueue::default());
        }
        let measured = self.named.get_mut(queue).unwrap_or(&mut self.others);
        measured.kept_until_ms = now_ms + NAME_KEPT_MS;
        measured
    }
}

fn unfinished(queue: &QueueActivity) -> u64 {
    queue.depth.iter().filter(|(state, _)| !state.is_finished()).map(|(_, count)| count).sum()
}

fn kept_until_ms(queue: &QueueActivity, now_ms: u64) -> u64 {
    let idle_ms = if unfinished(queue) > 0 { Some(0) } else { queue.idle_ms };
    idle_ms.map_or(0, |idle_ms| (now_ms + NAME_KEPT_MS).saturating_sub(idle_ms))
}

/// An attempt whose worker has just reported its end.
pub(super) struct Run {
    queue: String,
    took_ms: u64,
}

impl Run {
    /// The run that ends when `attempt` is written into the task with this document `name` and these `fields`. `None`
    /// if the task has the report already, or if the work was not carried to an end.
    pub fn ended_by(
        attempt: &Attempt,
        name: &str,
        fields: &Map<String, Json>,
        replica: &Replica,
        now: Now,
    ) -> Option<Self> {
        let entries = fields.get(ATTEMPTS).and_then(Json::as_object);
        let is_stored = |outcome| entries.is_some_and(|entries| entries.contains_key(&attempt.key(outcome)));
        let ends = [Outcome::Done, Outcome::Failed, Outcome::Cancelled];
        if !ends.contains(&attempt.outcome) || ends.into_iter().any(is_stored) {
            return None;
        }
        let ended_ms = attempt.ended_ms?;
        // `started_ms` is on the clock of the node that served the claim. Any other node goes by the arrival of the
        // claim, unless the voters have not decided it.
        let is_decided = !attempt.offline && fields.get(ATTEMPT_ID).is_some_and(|id| *id == *attempt.id);
        let took_ms = match is_decided && attempt.host != own_name(replica) {
            true => replica.arrival_times().age_ms(replica.state().document(name)?, ATTEMPT_ID, now)?,
            false => ended_ms.saturating_sub(attempt.started_ms?),
        };
        let queue = fields.get("queue").and_then(Json::as_str).unwrap_or(QUEUE_DEFAULT);
        Some(Self { queue: queue.to_owned(), took_ms })
    }
}

impl<H: Host> Tasks<H> {
    /// Since when a task is ready, in ms on the monotonic clock. Ask before its claim, which ends that time.
    pub(super) fn ready_since_ms(&self, id: &str) -> i64 {
        self.with_index(|index| index.pending_since_ms(id)).unwrap_or_else(|| self.host.now().mono_ms().cast_signed())
    }

    /// Counts a task that this node hands out now.
    pub(super) fn count_wait(&self, queue: &str, ready_since_ms: i64) {
        let now_ms = self.host.now().mono_ms();
        let waited_ms = now_ms.saturating_sub_signed(ready_since_ms);
        locked(self.host.queue_index()).metrics.measured(queue, now_ms).waits.record(waited_ms);
    }

    pub(super) fn count_run(&self, run: &Run) {
        let now_ms = self.host.now().mono_ms();
        locked(self.host.queue_index()).metrics.measured(&run.queue, now_ms).runs.record(run.took_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::TaskState;

    fn queue(name: impl Into<String>, state: TaskState, count: u64) -> QueueActivity {
        let waiting_ms = (state == TaskState::Pending).then_some(count);
        QueueActivity { queue: name.into(), depth: [(state, count)].into(), waiting_ms, ..QueueActivity::default() }
    }

    fn many(state: TaskState) -> Vec<QueueActivity> {
        (0..NAMED_QUEUES_MAX).map(|n| queue(format!("q{n}"), state, 5)).collect()
    }

    #[test]
    fn the_queues_beyond_the_bound_are_summed_and_take_no_name_from_a_busy_one() {
        let mut metrics = QueueMetrics::default();
        let mut activity = vec![queue("a", TaskState::Pending, 1), queue("b", TaskState::Pending, 2)];
        activity.extend(many(TaskState::Pending));
        let first = metrics.report(&activity, 0);
        activity[0] = queue("a", TaskState::Pending, 900);
        metrics.measured("a", 1).waits.record(7);
        let later = metrics.report(&activity, 2 * NAME_KEPT_MS);
        assert!(first.queues.keys().eq(later.queues.keys()));
        assert_eq!((later.queues.len(), later.unnamed), (NAMED_QUEUES_MAX + 1, 2));
        let others = &later.queues[""];
        assert_eq!((others.depth[&TaskState::Pending], others.oldest_ready_ms, others.waits.sum_ms), (902, 900, 7));
    }

    #[test]
    fn an_empty_queue_keeps_its_name_until_it_has_long_been_idle_and_another_has_work() {
        let mut metrics = QueueMetrics::default();
        metrics.report(&many(TaskState::Pending), 0);
        metrics.measured("q0", 0).runs.record(7);
        let new = [queue("new", TaskState::Pending, 1), queue("old", TaskState::Done, 1)];
        let early = metrics.report(&new, NAME_KEPT_MS - 1);
        assert_eq!((early.unnamed, early.queues["q0"].runs.sum_ms), (2, 7));
        let late = metrics.report(&new, NAME_KEPT_MS);
        assert!(late.queues.contains_key("new") && !late.queues.contains_key("old") && !late.queues.contains_key("q0"));
        assert_eq!((late.queues.len(), late.queues[""].runs.sum_ms), (NAMED_QUEUES_MAX + 1, 0));
    }

    #[test]
    fn a_text_that_is_no_name_of_a_queue_is_no_label() {
        let activity = ["", "a\nb", &"x".repeat(10_000)].map(|name| queue(name, TaskState::Pending, 1));
        let report = QueueMetrics::default().report(&activity, 0);
        assert_eq!((report.queues.len(), report.queues[""].depth[&TaskState::Pending]), (1, 3));
    }
}

//! Counts the attempts of each worker. The [index of the queues](super::queue_index) reports each changed task, so the
//! counts need no write, and a request reads no task. They cover the attempts that the tasks on this node still list.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Attempt, Outcome};

/// The numbers of some attempts. One that was given back is in none of them, as it does not count for its task either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptCounts {
    /// Those that run, are finished or were lost.
    pub started: i64,
    /// Those whose worker has reported their end.
    pub finished: i64,
    /// The finished ones that ended with an error.
    pub failed: i64,
    /// Those that ended without a report.
    pub lost: i64,
}

impl AttemptCounts {
    /// Counts `by` more attempts with this outcome, or fewer if it is negative.
    fn count(&mut self, outcome: Outcome, by: i64) {
        self.started += by;
        match outcome {
            Outcome::Done | Outcome::Cancelled => self.finished += by,
            Outcome::Failed => {
                self.finished += by;
                self.failed += by;
            }
            Outcome::Lost => self.lost += by,
            Outcome::Running | Outcome::GivenBack => {}
        }
    }

    /// Adds the attempts of another worker.
    pub fn add(&mut self, other: Self) {
        self.started += other.started;
        self.finished += other.finished;
        self.failed += other.failed;
        self.lost += other.lost;
    }
}

/// A worker, and the member that has served it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Runner {
    worker: String,
    member: String,
}

/// The attempts of all tasks, by worker. It uses about 100 bytes of memory for each task that has any.
#[derive(Debug, Default)]
pub struct AttemptTally {
    /// What each task has added to the counts.
    of_task: BTreeMap<String, Vec<(Arc<Runner>, Outcome)>>,
    of_runner: BTreeMap<Arc<Runner>, AttemptCounts>,
}

impl AttemptTally {
    /// Replaces the attempts of a task. A deleted task has none.
    pub(super) fn update(&mut self, task: &str, attempts: &[Attempt]) {
        for (runner, outcome) in self.of_task.remove(task).unwrap_or_default() {
            let counts = self.of_runner.entry(runner.clone()).or_default();
            counts.count(outcome, -1);
            if counts.started == 0 {
                self.of_runner.remove(&runner);
            }
        }
        let mut counted = Vec::with_capacity(attempts.len());
        for attempt in attempts.iter().filter(|attempt| attempt.outcome != Outcome::GivenBack) {
            let runner = Runner { worker: attempt.worker.clone(), member: attempt.host.clone().unwrap_or_default() };
            let entry = self.of_runner.entry(Arc::new(runner));
            counted.push((entry.key().clone(), attempt.outcome));
            entry.or_default().count(attempt.outcome, 1);
        }
        if !counted.is_empty() {
            self.of_task.insert(task.to_owned(), counted);
        }
    }

    /// The attempts of one worker.
    pub fn of_worker(&self, worker: &str) -> AttemptCounts {
        let mut sum = AttemptCounts::default();
        for (_, counts) in self.runners_from(worker).take_while(|(runner, _)| runner.worker == worker) {
            sum.add(*counts);
        }
        sum
    }

    /// The attempts that `member` has served, for each worker whose name starts with `prefix`.
    pub fn served_by(&self, member: &str, prefix: &str) -> Vec<(String, AttemptCounts)> {
        let named = self.runners_from(prefix).take_while(|(runner, _)| runner.worker.starts_with(prefix));
        let served = named.filter(|(runner, _)| runner.member == member);
        served.map(|(runner, counts)| (runner.worker.clone(), *counts)).collect()
    }

    /// True if the counts of the worker include an attempt at this task.
    pub fn has_attempt(&self, worker: &str, task: &str) -> bool {
        self.of_task.get(task).is_some_and(|attempts| attempts.iter().any(|(runner, _)| runner.worker == worker))
    }

    fn runners_from(&self, worker: &str) -> impl Iterator<Item = (&Arc<Runner>, &AttemptCounts)> {
        self.of_runner.range(Runner { worker: worker.to_owned(), member: String::new() }..)
    }
}

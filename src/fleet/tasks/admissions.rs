//! Counts the resources that tasks use in each [pool](super::fit), from their pick until their report or the end of
//! their lease. The count follows from the running attempts, so nothing has to be released, and nothing can leak.

use std::collections::{BTreeMap, BTreeSet};

use super::{Attempt, Outcome, Task};
use crate::workers::Resources;

/// The resources that tasks use in each pool, as this node knows them.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    /// For each pool, by the ids of the task and of the attempt.
    by_pool: BTreeMap<String, BTreeMap<(String, String), Admission>>,
    /// For each task, its pools and attempts.
    by_task: BTreeMap<String, Vec<(String, String)>>,
    /// The tasks that this node is trying to claim, with their pools.
    picks: BTreeMap<String, (String, Resources)>,
    /// When an attempt that may still run stops counting, and its task.
    deadlines: BTreeSet<(u64, String)>,
}

#[derive(Debug)]
struct Admission {
    queue: String,
    needs: Resources,
    lease_ms: u64,
    /// Set once the attempt has lost its task. Its worker learns of that within a lease, and works until then.
    until_ms: Option<u64>,
}

impl Admissions {
    /// Follows a change of a task, or with `None` its deletion.
    pub fn update(&mut self, id: &str, task: Option<&Task>, now_ms: u64) {
        let mut admissions = self.remove(id);
        admissions.retain(|(_, attempt_id), admission| {
            let until_ms = *admission.until_ms.get_or_insert(now_ms + admission.lease_ms);
            until_ms > now_ms && !task.and_then(|task| task.attempt_with(attempt_id)).is_some_and(has_stopped)
        });
        for (task, attempt) in task.iter().flat_map(|task| task.attempts.iter().map(move |attempt| (task, attempt))) {
            if let Some(pool) = attempt.details.pool.clone().filter(|_| attempt.outcome == Outcome::Running) {
                let (queue, needs) = (task.queue.clone(), task.requires.needs.clone());
                let admission = Admission { queue, needs, lease_ms: attempt.details.lease_ms, until_ms: None };
                admissions.insert((pool, attempt.id.clone()), admission);
            }
        }
        self.insert(id, admissions);
    }

    /// Call this before all tasks are read again, because some of them may have been deleted.
    pub fn doubt_all(&mut self, now_ms: u64) {
        for id in Vec::from_iter(self.by_task.keys().cloned()) {
            self.update(&id, None, now_ms);
        }
    }

    /// Frees the resources of the attempts that cannot run any more.
    pub fn expire(&mut self, now_ms: u64) {
        while self.deadlines.first().is_some_and(|(at_ms, _)| *at_ms <= now_ms) {
            let Some((_, id)) = self.deadlines.pop_first() else { return };
            let mut admissions = self.remove(&id);
            admissions.retain(|_, admission| admission.until_ms.is_none_or(|until_ms| until_ms > now_ms));
            self.insert(&id, admissions);
        }
    }

    /// Frees the resources of an attempt that no worker has heard of.
    pub fn forget(&mut self, id: &str, attempt_id: &str) {
        let mut admissions = self.remove(id);
        admissions.retain(|(_, of), _| of != attempt_id);
        self.insert(id, admissions);
    }

    pub fn pick(&mut self, id: &str, pool: &str, needs: &Resources) {
        self.picks.insert(id.to_owned(), (pool.to_owned(), needs.clone()));
    }

    pub fn put_back(&mut self, id: &str) {
        self.picks.remove(id);
    }

    /// The sum for one pool. It leaves out the attempt with the id `except`.
    pub fn used(&self, pool: &str, except: Option<&str>) -> Resources {
        let mut used = Resources::default();
        let mut running = BTreeSet::new();
        for ((id, attempt_id), admission) in self.by_pool.get(pool).into_iter().flatten() {
            running.extend(admission.until_ms.is_none().then_some(id));
            if except != Some(attempt_id) {
                used.add(&admission.needs);
            }
        }
        // A pick ends a moment after its attempt has begun.
        let picks = self.picks.iter().filter(|(id, (of, _))| of == pool && !running.contains(id));
        picks.for_each(|(_, (_, needs))| used.add(needs));
        used
    }

    /// The pools in which tasks use resources. With a `queue`, only those that run one of its tasks.
    pub fn pools(&self, queue: Option<&str>) -> impl Iterator<Item = &str> {
        let serves = move |admission: &Admission| queue.is_none_or(|queue| admission.queue == queue);
        self.by_pool.iter().filter(move |(_, all)| all.values().any(serves)).map(|(pool, _)| pool.as_str())
    }

    /// The admissions of a task, by pool and attempt.
    fn remove(&mut self, id: &str) -> BTreeMap<(String, String), Admission> {
        let mut removed = BTreeMap::new();
        for (pool, attempt_id) in self.by_task.remove(id).unwrap_or_default() {
            let Some(of_pool) = self.by_pool.get_mut(&pool) else { continue };
            let admission = of_pool.remove(&(id.to_owned(), attempt_id.clone()));
            if of_pool.is_empty() {
                self.by_pool.remove(&pool);
            }
            if let Some(until_ms) = admission.as_ref().and_then(|admission| admission.until_ms) {
                self.deadlines.remove(&(until_ms, id.to_owned()));
            }
            removed.extend(admission.map(|admission| ((pool, attempt_id), admission)));
        }
        removed
    }

    fn insert(&mut self, id: &str, admissions: BTreeMap<(String, String), Admission>) {
        for ((pool, attempt_id), admission) in admissions {
            self.deadlines.extend(admission.until_ms.map(|until_ms| (until_ms, id.to_owned())));
            self.by_task.entry(id.to_owned()).or_default().push((pool.clone(), attempt_id.clone()));
            self.by_pool.entry(pool).or_default().insert((id.to_owned(), attempt_id), admission);
        }
    }
}

/// True if the worker has said so, or if somebody has seen its lease run out.
fn has_stopped(attempt: &Attempt) -> bool {
    let has_expired = attempt.outcome == Outcome::Lost && attempt.ended_ms.is_some() && !attempt.details.was_refused;
    attempt.outcome.is_report() || has_expired
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn task(state: &str, outcome: &str, ended_ms: Json) -> Task {
        let entry = json!({ "pool": "ash", "lease_ms": 100, "started_ms": 1, "ended_ms": ended_ms });
        let fields = json!({
            "state": state, "attempt_id": "a", "worker_requirements": { "needs": { "gpus": 2 } },
            "attempts": { format!("a.{outcome}"): entry },
        });
        Task::of("t", fields.as_object().unwrap(), Vec::new())
    }

    fn running() -> Admissions {
        let mut admissions = Admissions::default();
        admissions.update("t", Some(&task("claimed", "running", Json::Null)), 0);
        admissions
    }

    fn gpus(admissions: &Admissions) -> u64 {
        admissions.used("ash", None).get("gpus")
    }

    #[test]
    fn a_task_counts_once_from_its_pick_until_its_report_or_the_end_of_its_lease() {
        let mut admissions = Admissions::default();
        let claimed = task("claimed", "running", Json::Null);
        admissions.pick("t", "ash", &claimed.requires.needs);
        assert_eq!((gpus(&admissions), admissions.used("oak", None).get("gpus")), (2, 0));
        admissions.update("t", Some(&claimed), 0);
        assert_eq!(gpus(&admissions), 2);
        admissions.put_back("t");
        assert_eq!(gpus(&admissions), 2);
        for ended in [task("done", "done", json!(5)), task("pending", "lost", json!(5))] {
            let mut admissions = running();
            admissions.update("t", Some(&ended), 5);
            assert_eq!((gpus(&admissions), admissions.pools(None).count()), (0, 0));
        }
    }

    #[test]
    fn a_task_that_is_taken_from_a_live_worker_counts_for_one_more_lease() {
        for taken in [None, Some(task("cancelled", "running", Json::Null))] {
            let mut admissions = running();
            admissions.update("t", taken.as_ref(), 50);
            admissions.update("t", taken.as_ref(), 90);
            admissions.expire(149);
            assert_eq!(gpus(&admissions), 2);
            admissions.expire(150);
            assert_eq!(gpus(&admissions), 0);
        }
    }
}

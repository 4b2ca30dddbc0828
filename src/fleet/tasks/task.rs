//! Reads a task from its document, and builds the quorum decisions that change it. Each [`Decision`] applies only if
//! the task has not changed since it was read.

use std::collections::BTreeMap;

pub use folkmoot_base::tasks::{ATTEMPT_ID, DECIDED, ENDED_CLOCK, PUSHED_CLOCK, ROUND, Task};
use folkmoot_core::engine::paxos::{Decision, Take};
use serde_json::{Map, Value as Json, json};

use super::{ATTEMPTS, Attempt, FROM_MS, Outcome, TaskError, TaskState, check_worker};

/// The error of a task that its deletion has cancelled.
const DELETED: &str = "the task was deleted";

/// The outcome that a worker reports for its attempt to run a task.
#[derive(Clone, Debug, PartialEq)]
pub enum Ended {
    /// The work succeeded.
    Done {
        /// The output of the task: any JSON value.
        result: Json,
    },
    /// The task is retried later if `retry` is set and attempts are left.
    Failed {
        /// Why the attempt failed.
        error: String,
        /// False fails the task for good, even if attempts remain.
        retry: bool,
    },
    /// The worker gives the task back. The attempt does not count.
    GivenBack,
    /// Somebody asked to cancel the task.
    Cancelled,
}

impl Ended {
    /// The name of this end in the list of attempts.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Done { .. } => Outcome::Done,
            Self::Failed { .. } => Outcome::Failed,
            Self::GivenBack => Outcome::GivenBack,
            Self::Cancelled => Outcome::Cancelled,
        }
    }

    /// The report in a provisional entry. `None` if the worker has not reported.
    pub(super) fn of(attempt: &Attempt) -> Option<Self> {
        match attempt.outcome {
            Outcome::Running | Outcome::Lost => None,
            Outcome::GivenBack => Some(Self::GivenBack),
            Outcome::Cancelled => Some(Self::Cancelled),
            Outcome::Failed => Some(Self::Failed {
                error: attempt.error.clone().unwrap_or_default(),
                retry: !attempt.details.is_final,
            }),
            Outcome::Done => Some(Self::Done { result: attempt.result.clone().unwrap_or_default() }),
        }
    }
}

/// Returns a field name and the delay of a pending task in ms. The delay starts when this field is written. A
/// duration is used instead of a time of day, because the writer's clock may be wrong.
pub(super) fn delay(task: &Task, fields: &Map<String, Json>) -> Option<(&'static str, u64)> {
    if fields.contains_key("not_before_ms") {
        return Some(("not_before_ms", task.backoff_ms()));
    }
    fields.get("created_ms").map(|_| (FROM_MS, task.not_before_ms.saturating_sub(task.created_ms)))
}

/// Assigns the task to a worker for the duration of a lease. The attempt has no id while the gate is closed.
pub fn claim(task: &Task, take: Take, attempt_id: Option<&str>, now_ms: u64) -> Result<Decision, TaskError> {
    check_claim(task, &take.holder, now_ms)?;
    let set = [
        ("worker", json!(take.holder)),
        ("attempt", json!(task.attempt.saturating_add(1))),
        (ATTEMPT_ID, json!(attempt_id)),
        ("not_before_ms", Json::Null),
    ];
    Ok(Decision { take: Some(take), ..transition(task, TaskState::Claimed, set) })
}

/// Says why no worker can get the task now.
pub(super) fn check_claim(task: &Task, worker: &str, now_ms: u64) -> Result<(), TaskError> {
    check_worker(worker)?;
    check(task, task.state == TaskState::Pending, "claimed", "pending")?;
    if task.cancel {
        return Err(TaskError::Cancelled);
    }
    if !task.blocked_by.is_empty() {
        return Err(TaskError::Blocked(task.blocked_by.clone()));
    }
    if task.not_before_ms > now_ms {
        return Err(TaskError::Early { ms: task.not_before_ms - now_ms });
    }
    Ok(())
}

/// Assigns the task to an attempt that has gone on without the voters.
pub(super) fn assign(task: &Task, attempt: &Attempt) -> Decision {
    let state = if attempt.details.has_started { TaskState::Running } else { TaskState::Claimed };
    let set = [
        ("worker", json!(attempt.worker)),
        ("attempt", json!(task.attempt.max(attempt.number))),
        (ATTEMPT_ID, json!(attempt.id)),
        ("not_before_ms", Json::Null),
        ("ended_under", Json::Null),
    ];
    let mut decision = transition(task, state, set);
    if !task.has_leftovers() {
        decision.tests.push((ATTEMPT_ID.to_owned(), task.attempt_id.as_deref().map(Json::from)));
        decision.tests.push(("expired".to_owned(), None));
    }
    decision
}

/// Assigns the task to an attempt that has ended without the voters, and ends it, in one decision.
pub(super) fn conclude(task: &Task, attempt: &Attempt, now_ms: u64) -> Result<Decision, TaskError> {
    let assignment = assign(task, attempt);
    let mut held = task.clone();
    held.state = TaskState::Claimed;
    held.worker = Some(attempt.worker.clone());
    held.attempt = task.attempt.max(attempt.number);
    held.expired = None;
    let ending = match Ended::of(attempt) {
        Some(ended) => end(&held, attempt.token, &ended, now_ms)?,
        None => lose(&held),
    };
    let set = BTreeMap::from_iter(assignment.set.into_iter().chain(ending.set));
    Ok(Decision { set: set.into_iter().collect(), ..assignment })
}

/// Records that the worker starts the task.
pub fn start(task: &Task, token: u64) -> Result<Decision, TaskError> {
    check(task, task.state == TaskState::Claimed, "started", "claimed")?;
    Ok(Decision { token: Some(token), ..transition(task, TaskState::Running, []) })
}

/// Like [`start`], also for a task that is running already.
pub(super) fn keep_running(task: &Task, token: u64) -> Result<Decision, TaskError> {
    check(task, task.state.is_held(), "started", "claimed or running")?;
    Ok(Decision { token: Some(token), ..transition(task, TaskState::Running, []) })
}

/// Records how the worker ended the task.
pub fn end(task: &Task, token: u64, ended: &Ended, now_ms: u64) -> Result<Decision, TaskError> {
    check(task, task.state.is_held(), "ended", "claimed or running")?;
    let mut decision = match ended {
        Ended::Done { result } => {
            transition(task, TaskState::Done, [("result", result.clone()), ("error", Json::Null)])
        }
        Ended::Cancelled => transition(task, TaskState::Cancelled, []),
        Ended::Failed { error, retry } if *retry && task.attempt < task.max_attempts => {
            requeue(task, [("error", json!(error)), ("not_before_ms", json!(now_ms + task.backoff_ms()))])
        }
        Ended::Failed { error, .. } => transition(task, TaskState::Failed, [("error", json!(error))]),
        Ended::GivenBack => requeue(task, [("attempt", count_value(task.attempt.saturating_sub(1)))]),
    };
    decision.set.push(("ended_under".to_owned(), Some(token.into())));
    Ok(Decision { token: Some(token), release: true, ..decision })
}

/// True if this outcome is already recorded under this token. A worker repeats its report if the first answer was
/// lost.
pub fn has_ended(task: &Task, token: u64, ended: &Ended) -> bool {
    let is_so = match ended {
        Ended::Done { result } => {
            task.state == TaskState::Done && task.result.as_ref().unwrap_or(&Json::Null) == result
        }
        Ended::Cancelled => task.state == TaskState::Cancelled,
        Ended::GivenBack => task.state == TaskState::Pending,
        Ended::Failed { error, .. } => {
            matches!(task.state, TaskState::Pending | TaskState::Failed) && task.error.as_ref() == Some(error)
        }
    };
    is_so && task.ended_under == Some(token)
}

/// Takes the task from a worker whose lease ended.
pub fn take_back(task: &Task, take: Take) -> Result<Decision, TaskError> {
    check(task, task.state.is_held(), "taken back", "claimed or running")?;
    let mut decision = lose(task);
    // This tells a loss from a report until the attempt has its entry.
    decision.set.push(("ended_under".to_owned(), None));
    Ok(Decision { take: Some(take), release: true, ..decision })
}

/// Ends the attempt of a worker that was lost.
fn lose(task: &Task) -> Decision {
    let said = || json!(format!("the lease of {} ran out", task.worker.as_deref().unwrap_or("its worker")));
    if task.cancel {
        transition(task, TaskState::Cancelled, [])
    } else if task.attempt < task.max_attempts {
        requeue(task, [("error", said())])
    } else {
        transition(task, TaskState::Failed, [("error", said())])
    }
}

/// Cancels a pending task.
pub fn cancel(task: &Task) -> Result<Decision, TaskError> {
    check(task, task.state == TaskState::Pending, "cancelled", "pending")?;
    Ok(transition(task, TaskState::Cancelled, []))
}

/// Puts a failed or cancelled task back into the queue, and resets its number of attempts.
pub fn retry(task: &Task) -> Result<Decision, TaskError> {
    check(task, matches!(task.state, TaskState::Failed | TaskState::Cancelled), "tried again", "failed or cancelled")?;
    if task.cancel {
        return Err(TaskError::Cancelled);
    }
    if task.expired.is_some() {
        return Err(TaskError::Expired);
    }
    // The round keeps the attempts so far from counting later. Before the gate has opened, a task has no such attempts.
    let round = if task.offline || task.attempt_id.is_some() { task.round.saturating_add(1) } else { task.round };
    let set = [("attempt", Json::Null), ("ended_under", Json::Null), (ROUND, count_value(round))];
    let mut decision = requeue(task, set);
    decision.tests.push(("expired".to_owned(), None));
    Ok(decision)
}

/// Ends the retention of a finished task. Afterwards nobody can retry it, and a new task can use its id.
pub(super) fn expire(task: &Task, now_ms: u64) -> Result<Decision, TaskError> {
    check(task, task.state.is_finished(), "deleted", "done, failed or cancelled")?;
    // A member that is cut off may have created the same task a little later. Its copy must not count as new.
    let expired = task.expired.unwrap_or(now_ms.max(task.created_ms));
    let mut decision = transition(task, task.state, [("expired", json!(expired)), ("result", Json::Null)]);
    // The task may have been retried, and have failed again.
    decision.tests.push(("ended_under".to_owned(), task.ended_under.map(Json::from)));
    Ok(decision)
}

/// Ends the retention of a task in any state, because somebody deletes it. An unfinished task is cancelled, so that
/// nobody claims it any more. The result stays, because an import may need it.
pub(super) fn withdraw(task: &Task, now_ms: u64) -> Decision {
    // As in `expire`, a copy that a member has created a little later must not count as new.
    let expired = ("expired", json!(now_ms.max(task.created_ms)));
    if task.state.is_finished() {
        let mut decision = transition(task, task.state, [expired]);
        decision.tests.push(("ended_under".to_owned(), task.ended_under.map(Json::from)));
        return decision;
    }
    let attempt = count_value(task.attempt.saturating_sub(task.state.is_held().into()));
    let set = [expired, ("error", json!(DELETED)), ("worker", Json::Null), ("attempt", attempt)];
    transition(task, TaskState::Cancelled, set)
}

/// Undoes [`withdraw`] for a task that has been brought back.
pub(super) fn reinstate(task: &Task) -> Decision {
    let was_unfinished = task.state == TaskState::Cancelled && task.error.as_deref() == Some(DELETED);
    let mut decision = match was_unfinished {
        true => transition(task, TaskState::Pending, [("expired", Json::Null), ("error", Json::Null)]),
        false => transition(task, task.state, [("expired", Json::Null)]),
    };
    decision.tests.push(("expired".to_owned(), task.expired.map(Json::from)));
    decision
}

/// Removes the decided fields that a deleted task with the same id has left in the document of this task.
pub(super) fn clear_leftovers(task: &Task) -> Decision {
    if task.has_leftovers() { transition(task, TaskState::Pending, []) } else { Decision::default() }
}

fn check(task: &Task, is_so: bool, verb: &'static str, wanted: &'static str) -> Result<(), TaskError> {
    if is_so { Ok(()) } else { Err(TaskError::State { state: task.state, verb, wanted }) }
}

/// Puts the task back into the queue for its next attempt.
fn requeue<const N: usize>(task: &Task, set: [(&str, Json); N]) -> Decision {
    let mut decision = transition(task, TaskState::Pending, set);
    decision.set.push(("worker".into(), None));
    decision
}

/// Changes the state if the task has not changed since it was read. `null` removes a field.
fn transition<const N: usize>(task: &Task, state: TaskState, set: [(&str, Json); N]) -> Decision {
    let set = [("state", state_value(state))].into_iter().chain(set);
    let mut set: Vec<_> = set.map(|(field, value)| (field.to_owned(), non_null(value))).collect();
    let tests = match task.expired.filter(|_| task.has_leftovers()) {
        // The first decision about this task removes those about the deleted task with the same id.
        Some(expired) => {
            for field in DECIDED {
                if set.iter().all(|(name, _)| name != field) {
                    set.push((field.to_owned(), None));
                }
            }
            vec![("expired".to_owned(), Some(json!(expired)))]
        }
        None => {
            vec![
                ("state".to_owned(), non_null(state_value(task.state))),
                ("attempt".to_owned(), non_null(count_value(task.attempt))),
                (ROUND.to_owned(), non_null(count_value(task.round))),
            ]
        }
    };
    Decision { tests, set, ..Decision::default() }
}

/// Adjusts the fields of a task that is restored from a backup. A claimed or running task becomes pending, and its
/// unfinished attempt does not count. A delayed task keeps its original due time.
pub fn restored(mut fields: Map<String, Json>, now_ms: u64) -> Map<String, Json> {
    let task = Task::of("", &fields, Vec::new());
    // Another cluster would wait for these writes in vain.
    fields.retain(|field, _| field != PUSHED_CLOCK && field != ENDED_CLOCK);
    if task.expired.is_none() && fields.contains_key(FROM_MS) && fields.contains_key("created_ms") {
        fields.insert("created_ms".to_owned(), json!(task.created_ms.max(now_ms.min(task.not_before_ms))));
    }
    let created_ms = fields.get("created_ms").and_then(Json::as_u64).unwrap_or_default();
    for (key, entry) in fields.get_mut(ATTEMPTS).and_then(Json::as_object_mut).into_iter().flatten() {
        if let Some(attempt) = Attempt::of_entry(key, entry) {
            *entry = restored_attempt(attempt, &task, created_ms).to_entry();
        }
    }
    if task.state.is_held() {
        fields.remove("state");
        fields.remove("worker");
        match count_value(task.attempt.saturating_sub(1)) {
            Json::Null => fields.remove("attempt"),
            before => fields.insert("attempt".to_owned(), before),
        };
    }
    fields
}

/// Adjusts an attempt of `task`, which is restored with a new `created_ms`. A provisional report still awaits its
/// settlement, but an attempt that was running no longer holds the task.
fn restored_attempt(mut attempt: Attempt, task: &Task, created_ms: u64) -> Attempt {
    attempt.details.clock = None;
    if attempt.details.task_ms == task.created_ms {
        attempt.details.task_ms = created_ms;
    }
    attempt.provisional &= attempt.outcome != Outcome::Running;
    attempt
}

/// Builds the quorum decision for a restored task. `here` contains the task's current fields in this cluster. If this
/// cluster has already decided one of these fields, the decision is empty. So a completed task does not start again.
pub fn decision_of_backup(set: Vec<(String, Option<Json>)>, here: &Map<String, Json>) -> Decision {
    if DECIDED.iter().any(|field| here.contains_key(*field)) {
        return Decision::default();
    }
    let tests = ["state", "attempt"].map(|field| (field.to_owned(), None)).into();
    Decision { tests, set, ..Decision::default() }
}

/// A pending task has no state field.
fn state_value(state: TaskState) -> Json {
    if state == TaskState::Pending { Json::Null } else { json!(state) }
}

/// A count of 0 has no field either.
fn count_value(count: u32) -> Json {
    if count == 0 { Json::Null } else { json!(count) }
}

fn non_null(value: Json) -> Option<Json> {
    Some(value).filter(|value| !value.is_null())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use folkmoot_core::engine::paxos::lock::RequestId;

    use super::*;
    use crate::tasks::BACKOFF_MAX;

    fn take(holder: &str) -> Take {
        Take { holder: holder.to_owned(), lease: Duration::from_secs(5), request: RequestId(1) }
    }

    fn task(fields: Json) -> Task {
        Task::of("t", fields.as_object().unwrap(), Vec::new())
    }

    /// Applies a decision to a task. Panics if the task does not meet the conditions in `decision.tests`.
    fn after(task: &Task, decision: &Decision) -> Task {
        let now = [
            ("state", state_value(task.state)),
            ("attempt", count_value(task.attempt)),
            (ROUND, count_value(task.round)),
            ("expired", json!(task.expired)),
        ];
        for (field, value) in &decision.tests {
            let (_, is) = now.iter().find(|(name, _)| name == field).unwrap();
            assert_eq!(non_null(is.clone()), *value, "{field}");
        }
        let mut fields = json!({ "max_attempts": task.max_attempts, "backoff_ms": task.backoff_ms });
        let old = [("worker", json!(task.worker)), ("error", json!(task.error)), ("result", json!(task.result))];
        for (name, value) in now.into_iter().chain(old) {
            fields[name] = value;
        }
        for (field, value) in &decision.set {
            assert!(DECIDED.contains(&field.as_str()), "{field}");
            fields[field.as_str()] = value.clone().unwrap_or_default();
        }
        let next = super::Task::of("t", fields.as_object().unwrap(), Vec::new());
        assert!(task.state.may_become(next.state), "{} to {}", task.state, next.state);
        next
    }

    fn fails(retry: bool) -> Ended {
        Ended::Failed { error: "no disk".into(), retry }
    }

    #[test]
    fn a_task_is_claimed_begun_and_done_by_one_worker() {
        let new = task(json!({}));
        let claimed = after(&new, &claim(&new, take("ash"), None, 5).unwrap());
        assert_eq!((claimed.state, claimed.attempt, claimed.worker.as_deref()), (TaskState::Claimed, 1, Some("ash")));
        let running = after(&claimed, &start(&claimed, 7).unwrap());
        let ending = end(&running, 7, &Ended::Done { result: json!(42) }, 9).unwrap();
        assert!(ending.release && ending.token == Some(7));
        let done = after(&running, &ending);
        assert_eq!((done.state, done.result, done.ended_under), (TaskState::Done, Some(json!(42)), Some(7)));
        assert!(matches!(done_again(&running, &ending), Err(TaskError::State { .. })));
    }

    fn done_again(task: &Task, end: &Decision) -> Result<Decision, TaskError> {
        claim(&after(task, end), take("oak"), None, 10)
    }

    #[test]
    fn a_task_is_retried_with_growing_backoff_until_no_attempt_is_left() {
        let mut task = task(json!({ "max_attempts": 3, "backoff_ms": 100 }));
        let mut now_ms = 0;
        for wait_ms in [100, 200] {
            let claimed = after(&task, &claim(&task, take("ash"), None, now_ms).unwrap());
            task = after(&claimed, &end(&claimed, 1, &fails(true), now_ms).unwrap());
            assert_eq!((task.state, task.not_before_ms), (TaskState::Pending, now_ms + wait_ms));
            assert_eq!(claim(&task, take("ash"), None, now_ms + 1), Err(TaskError::Early { ms: wait_ms - 1 }));
            assert_eq!(task.error.as_deref(), Some("no disk"));
            now_ms += wait_ms;
        }
        let claimed = after(&task, &claim(&task, take("ash"), None, now_ms).unwrap());
        let dead = after(&claimed, &end(&claimed, 1, &fails(true), now_ms).unwrap());
        assert_eq!(dead.state, TaskState::Failed);
        let anew = after(&dead, &retry(&dead).unwrap());
        assert_eq!((anew.state, anew.attempt), (TaskState::Pending, 0));
        let claimed = after(&anew, &claim(&anew, take("ash"), None, now_ms).unwrap());
        assert_eq!(after(&claimed, &end(&claimed, 1, &fails(false), 0).unwrap()).state, TaskState::Failed, "no retry");
    }

    #[test]
    fn the_task_of_a_lost_worker_is_requeued_if_attempts_are_left() {
        let held = task(json!({ "state": "running", "attempt": 1, "worker": "ash", "max_attempts": 2 }));
        let again = after(&held, &take_back(&held, take("voter")).unwrap());
        assert_eq!((again.state, again.attempt, again.worker), (TaskState::Pending, 1, None));
        assert_eq!(again.error.as_deref(), Some("the lease of ash ran out"));
        let mut last = held.clone();
        last.attempt = 2;
        assert_eq!(after(&last, &take_back(&last, take("voter")).unwrap()).state, TaskState::Failed);
        let mut unwanted = held;
        unwanted.cancel = true;
        assert_eq!(after(&unwanted, &take_back(&unwanted, take("voter")).unwrap()).state, TaskState::Cancelled);
    }

    #[test]
    fn a_task_that_is_given_back_has_lost_no_attempt() {
        let held = task(json!({ "state": "claimed", "attempt": 1, "worker": "ash" }));
        let back = after(&held, &end(&held, 1, &Ended::GivenBack, 5).unwrap());
        assert_eq!((back.state, back.attempt, back.worker.as_deref()), (TaskState::Pending, 0, None));
    }

    #[test]
    fn a_cancel_request_blocks_claims_and_the_worker_cancels_a_running_task() {
        let asked = task(json!({ "cancel": true }));
        assert_eq!(claim(&asked, take("ash"), None, 0), Err(TaskError::Cancelled));
        assert_eq!(after(&asked, &cancel(&asked).unwrap()).state, TaskState::Cancelled);
        let running = task(json!({ "state": "running", "attempt": 1 }));
        assert!(matches!(cancel(&running), Err(TaskError::State { .. })));
        assert_eq!(after(&running, &end(&running, 1, &Ended::Cancelled, 0).unwrap()).state, TaskState::Cancelled);
    }

    #[test]
    fn a_restore_keeps_ended_tasks_and_requeues_the_others() {
        let restore = |fields: Json| Json::Object(restored(fields.as_object().unwrap().clone(), 0));
        let held = json!({ "state": "running", "worker": "ash", "attempt": 2, "error": "no disk", "payload": 1 });
        assert_eq!(restore(held), json!({ "attempt": 1, "error": "no disk", "payload": 1 }));
        assert_eq!(restore(json!({ "state": "claimed", "worker": "ash", "attempt": 1 })), json!({}));
        let done = json!({ "state": "done", "worker": "ash", "attempt": 1, "result": 5, "ended_under": 3 });
        assert_eq!(restore(done.clone()), done);
        let set = vec![("state".to_owned(), Some(json!("done")))];
        let decision = |here: Json| decision_of_backup(set.clone(), here.as_object().unwrap());
        assert_eq!(
            (decision(json!({ "payload": 1 })).set, decision(json!({ "state": "failed" })).set),
            (set.clone(), vec![])
        );
    }

    #[test]
    fn a_retry_and_the_end_of_the_retention_exclude_each_other() {
        let failed = task(json!({ "state": "failed", "attempt": 1, "created_ms": 5 }));
        let retrial = retry(&failed).unwrap();
        let expiry = expire(&failed, 9).unwrap();
        for (first, second) in [(&retrial, &expiry), (&expiry, &retrial)] {
            let is_broken = |test: &(String, _)| first.set.iter().any(|set| set.0 == test.0 && set.1 != test.1);
            assert!(second.tests.iter().any(is_broken), "{first:?}");
        }
        let mut expired = failed;
        expired.expired = Some(5);
        assert_eq!(retry(&expired), Err(TaskError::Expired));
    }

    #[test]
    fn only_a_newer_task_ignores_the_decisions_about_an_expired_one() {
        let created = |ms: u64| task(json!({ "state": "done", "attempt": 1, "expired": 5, "created_ms": ms })).state;
        assert_eq!([4, 5, 6].map(created), [TaskState::Done, TaskState::Done, TaskState::Pending]);
    }

    #[test]
    fn the_wait_between_attempts_is_bounded() {
        let task = task(json!({ "attempt": 60, "max_attempts": 1_000 }));
        assert_eq!(task.backoff_ms(), BACKOFF_MAX.as_millis() as u64);
    }
}

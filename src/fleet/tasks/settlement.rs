//! Settles the *provisional* outcomes of attempts, which nodes have saved without a quorum.
//!
//! One rule, [`accept`], says what an outcome does to its task. It reads only decided fields, and its decision tests
//! them, so the voters order it with all claims and cancellations. A node without a quorum applies the same rule to its
//! own copy, to [`foresee`] the state of an offline task.

use std::collections::BTreeMap;

use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::Decision;
use folkmoot_core::engine::session::SessionToken;
use serde_json::Value as Json;

use super::{Attempt, Ended, Outcome, Task, TaskError, TaskState, Tasks, task};
use crate::deciding::DecideError;
use crate::host::Host;

/// How far a settlement has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// No ended attempt of the task is provisional any more.
    Complete,
    /// An attempt has used the provisional result of a prerequisite, which must be settled first.
    AwaitsPrerequisite,
}

impl<H: Host> Tasks<H> {
    /// Asks the voters to settle the ended attempts of a task that are still provisional on this node.
    pub async fn settle(&self, id: &str) -> Result<Settlement, TaskError> {
        let task = self.decided(id)?;
        for attempt in unsettled_ends(&task).filter(|_| !self.host.planted(Mutant::NeverSettled)) {
            let Some(mut attempt) = self.with_settled_inputs(attempt) else {
                return Ok(Settlement::AwaitsPrerequisite);
            };
            if attempt.provisional && !self.host.planted(Mutant::ReportDropped) {
                match self.decide_on(id, &attempt).await {
                    Err(TaskError::Decide(cause @ DecideError::TooLarge(_))) => {
                        self.decide_on(id, &unstorable(&attempt, &cause)).await?;
                    }
                    decided => decided?,
                }
            }
            // The worker has left its node for one with a quorum, or else the voters will notice the loss themselves.
            if attempt.outcome == Outcome::Lost && self.decided(id)?.is_held_by(&attempt) {
                (attempt.outcome, attempt.ended_ms) = (Outcome::Running, None);
            }
            self.record_settled(id, attempt)?;
        }
        Ok(Settlement::Complete)
    }

    async fn decide_on(&self, id: &str, attempt: &Attempt) -> Result<(), TaskError> {
        let plan = |task: &Task, lock: Option<u64>| {
            let too_late = TaskError::State { state: task.state, verb: "settled", wanted: "open to this attempt" };
            let mut task = task.clone();
            task.offline |= self.host.planted(Mutant::LateReportWins);
            let ends_good_lease = attempt.outcome == Outcome::Lost && task.is_held_by(attempt);
            let decision = accept(&task, attempt, self.host.now().wall_ms).filter(|_| !ends_good_lease);
            let decision = Decision { token: lock, release: lock.is_some(), ..decision.ok_or(too_late)? };
            let writes = attempt.details.clock.as_deref().unwrap_or_default();
            task.ended_clock.merge(&writes.parse().unwrap_or(SessionToken::INCOMPLETE));
            Ok(self.with_writes(&task, Ended::of(attempt).as_ref(), decision))
        };
        let mut decided = self.decide(id, |task| plan(task, None)).await;
        // The lease is that of this attempt, or of a duplicate that can stop now.
        if let Err(TaskError::Claimed { token, .. }) = decided {
            decided = self.decide(id, |task| plan(task, Some(token))).await;
        }
        match decided {
            Ok(_) | Err(TaskError::State { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Notes whether the provisional results that an attempt has used have won. `None` while that is still open.
    pub(super) fn with_settled_inputs(&self, attempt: &Attempt) -> Option<Attempt> {
        let mut attempt = attempt.clone();
        for (prerequisite, used) in std::mem::take(&mut attempt.details.inputs) {
            let source = self.decided(&prerequisite).ok().and_then(|task| task.attempt_with(&used).cloned());
            if source.as_ref().is_some_and(|source| source.provisional) {
                return None;
            }
            attempt.input_lost |= source.is_none_or(|source| source.overruled || source.input_lost);
        }
        attempt.input_lost &= !self.host.planted(Mutant::InputLossUnflagged);
        Some(attempt)
    }
}

/// The failure that stands for a success whose result the voters cannot store. Another attempt would only repeat it.
fn unstorable(attempt: &Attempt, cause: &DecideError) -> Attempt {
    let error = Some(format!("the work is done, but its result cannot be stored: {cause}"));
    let mut failure = Attempt { outcome: Outcome::Failed, error, result: None, ..attempt.clone() };
    failure.details.is_final = true;
    failure
}

/// The ended attempts that await their settlement. Successes come first, so that the task never fails on its way there.
fn unsettled_ends(task: &Task) -> impl Iterator<Item = &Attempt> {
    let ends = || task.attempts.iter().filter(|it| it.is_unsettled() && it.outcome != Outcome::Running);
    ends().filter(|it| it.outcome == Outcome::Done).chain(ends().filter(|it| it.outcome != Outcome::Done))
}

/// The decision by which the end of an attempt counts, or `None` if it comes too late. Once the decision is made, the
/// result is `None` too, so a settlement can be repeated after a crash.
fn accept(task: &Task, attempt: &Attempt, now_ms: u64) -> Option<Decision> {
    if !may_go_on(task, attempt) {
        return None;
    }
    let is_latest = task.attempt_id.as_ref() == Some(&attempt.id);
    let has_lease = task.state.is_held();
    let counts = match attempt.outcome {
        Outcome::Running => false,
        Outcome::Done if task.offline => true,
        Outcome::Lost if is_latest => has_lease,
        _ if is_latest => has_lease || task.ended_under != Some(attempt.token),
        // Where both sides have made the same attempt, it counts once.
        _ => task.offline && task.state == TaskState::Pending && attempt.number > task.attempt,
    };
    counts.then(|| task::conclude(task, attempt, now_ms).ok())?
}

/// False if nothing that this attempt does can change the task any more.
pub(super) fn may_go_on(task: &Task, attempt: &Attempt) -> bool {
    let is_over = matches!(task.state, TaskState::Done | TaskState::Cancelled) || task.is_expired();
    !is_over && !attempt.of_other_task && attempt.round == task.round
}

/// Marks a task as provisional if its unsettled attempts are about to change it, and gives an offline task that state.
/// Returns the pause before its next attempt in ms, if a provisional outcome has put it back into the queue.
pub(super) fn foresee(task: &mut Task) -> Option<u64> {
    if !task.attempts.iter().any(|attempt| attempt.provisional) {
        return None;
    }
    let mut next = task.clone();
    for attempt in unsettled_ends(task).filter(|attempt| attempt.provisional) {
        // At the time 0, `not_before_ms` is the length of the pause.
        if let Some(decision) = accept(&next, attempt, 0) {
            apply(&mut next, decision);
        }
    }
    let mut running = task.attempts.iter().filter(|it| it.provisional && it.outcome == Outcome::Running);
    if let Some(attempt) = running.find(|it| may_go_on(&next, it) && !next.state.is_held()) {
        let decision = task::assign(&next, attempt);
        apply(&mut next, decision);
    }
    if !task.offline {
        task.provisional = next.provisional;
        return None;
    }
    *task = next;
    (task.provisional && task.state == TaskState::Pending).then_some(task.not_before_ms)
}

fn apply(task: &mut Task, decision: Decision) {
    let set = BTreeMap::from_iter(decision.set);
    let text = |value: &Option<Json>| value.as_ref().and_then(Json::as_str).map(str::to_owned);
    let number = |value: &Option<Json>| value.as_ref().and_then(Json::as_u64);
    for (field, value) in &set {
        match field.as_str() {
            "state" => task.state = text(value).and_then(|name| name.parse().ok()).unwrap_or(TaskState::Pending),
            "worker" => task.worker = text(value),
            "attempt" => task.attempt = number(value).unwrap_or_default() as u32,
            task::ATTEMPT_ID => task.attempt_id = text(value),
            "not_before_ms" => task.not_before_ms = number(value).unwrap_or_default(),
            "result" => task.result.clone_from(value),
            "error" => task.error = text(value),
            "ended_under" => task.ended_under = number(value),
            _ => {}
        }
    }
    task.provisional = true;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The task as its voters will decide it.
    fn settled(mut fields: Json, entries: Json) -> Task {
        fields["attempts"] = entries;
        let task = Task::of("t", fields.as_object().unwrap(), Vec::new());
        let mut next = task.clone();
        for attempt in unsettled_ends(&task) {
            if let Some(decision) = accept(&next, attempt, 0) {
                apply(&mut next, decision);
                assert_eq!(accept(&next, attempt, 0), None, "a settlement must be safe to repeat");
            }
        }
        next
    }

    fn entry(number: u32, token: u64) -> Json {
        json!({ "worker": "ash", "number": number, "token": token, "provisional": true, "result": 7, "error": "no disk" })
    }

    #[test]
    fn the_report_on_an_ordinary_task_counts_unless_a_later_attempt_has_begun_or_it_was_cancelled() {
        let state = |fields: Json| settled(fields, json!({ "a.done": entry(1, 4) })).state;
        for lost in [json!("claimed"), json!(null), json!("failed")] {
            assert_eq!(state(json!({ "state": lost, "attempt": 1, "attempt_id": "a" })), TaskState::Done);
        }
        assert_eq!(state(json!({ "state": "running", "attempt": 2, "attempt_id": "b" })), TaskState::Running);
        assert_eq!(state(json!({ "attempt": 2, "attempt_id": "b" })), TaskState::Pending);
        assert_eq!(state(json!({ "state": "cancelled", "attempt": 1, "attempt_id": "a" })), TaskState::Cancelled);
        assert_eq!(state(json!({ "attempt_id": "a", "round": 1 })), TaskState::Pending, "it was retried by hand");
    }

    #[test]
    fn the_success_of_an_offline_task_wins_over_a_failure_and_a_duplicate_but_not_over_a_result_or_a_cancellation() {
        let after = |state: &str| {
            let fields = json!({ "offline": true, "state": state, "attempt": 3, "attempt_id": "b", "result": 1 });
            let task = settled(fields, json!({ "a.done": entry(1, 0) }));
            (task.state, task.result.unwrap(), task.attempt)
        };
        assert_eq!(after("failed"), (TaskState::Done, json!(7), 3));
        assert_eq!(after("running"), (TaskState::Done, json!(7), 3));
        assert_eq!(after("done"), (TaskState::Done, json!(1), 3));
        assert_eq!(after("cancelled"), (TaskState::Cancelled, json!(1), 3));
    }

    #[test]
    fn offline_failures_use_up_the_attempts_with_a_growing_pause() {
        let fields = json!({ "offline": true, "max_attempts": 3, "backoff_ms": 100 });
        let mut entries = json!({ "a.failed": entry(1, 0), "b.failed": entry(2, 0), "twin.failed": entry(2, 0) });
        let task = settled(fields.clone(), entries.clone());
        assert_eq!((task.state, task.attempt, task.not_before_ms), (TaskState::Pending, 2, 200));
        entries["c.lost"] = entry(3, 0);
        assert_eq!(settled(fields, entries).state, TaskState::Failed);
    }

    #[test]
    fn the_success_of_a_deleted_task_does_not_finish_the_next_one_with_its_id() {
        let task = settled(json!({ "offline": true, "created_ms": 9 }), json!({ "a.done": entry(1, 0) }));
        assert_eq!(task.state, TaskState::Pending);
    }

    #[test]
    fn only_an_offline_task_shows_its_provisional_outcome() {
        let shown = |offline: bool| {
            let entries = json!({ "a.done": entry(1, 4) });
            let fields = json!({ "offline": offline, "state": "claimed", "attempt_id": "a", "attempts": entries });
            let mut task = Task::of("t", fields.as_object().unwrap(), Vec::new());
            foresee(&mut task);
            (task.state, task.result, task.provisional)
        };
        assert_eq!(shown(true), (TaskState::Done, Some(json!(7)), true));
        assert_eq!(shown(false), (TaskState::Claimed, None, true));
    }
}

//! The attempts of a task: who has worked on it, where, when, and with what outcome.
//!
//! The map `attempts` of the task's document has one *entry* for each attempt, under the key `ID.OUTCOME`. Whoever
//! learns of a new outcome writes that key, and removes the older one. So if a worker reports on one side of a
//! partition while the voters give up its lease on the other, both entries survive, and the reader ranks them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Not;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::task_state::TaskState;
use crate::tasks::Task;

/// The field for [`Task::attempts`].
pub const ATTEMPTS: &str = "attempts";

/// Shortens an error to `bytes_max` by dropping its middle. Some languages put the cause at the start of a stack trace,
/// and others at its end.
pub fn shorten_error(error: &str, bytes_max: usize) -> String {
    const GAP: &str = " … ";
    if error.len() <= bytes_max {
        return error.to_owned();
    }
    let half = bytes_max.saturating_sub(GAP.len()) / 2;
    let (start, end) = (error.floor_char_boundary(half), error.ceil_char_boundary(error.len() - half));
    [&error[..start], GAP, &error[end..]].concat()
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "AttemptOutcome")]
pub enum Outcome {
    /// It has not ended.
    #[default]
    Running,
    /// The worker has lost the task, and has not reported.
    Lost,
    /// The worker has given the task back, so the attempt does not count.
    GivenBack,
    /// The worker has stopped because the task had to be cancelled.
    Cancelled,
    /// The worker has reported an error.
    Failed,
    /// The worker has reported a result.
    Done,
}

impl Outcome {
    /// All variants, in the order of their declaration.
    pub const ALL: [Self; 6] = [Self::Running, Self::Lost, Self::GivenBack, Self::Cancelled, Self::Failed, Self::Done];

    /// The spelling in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Lost => "lost",
            Self::GivenBack => "given_back",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
            Self::Done => "done",
        }
    }

    /// True if the worker has said so itself.
    pub fn is_report(self) -> bool {
        self > Self::Lost
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One run of a task by one worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Attempt {
    /// Identifies the attempt. Requests can carry it in place of the token.
    pub id: String,
    /// Its number, counted from 1. Attempts on two sides of a partition can have the same one.
    pub number: u32,
    /// How often the task had been retried by hand before this attempt.
    pub round: u32,
    /// The worker that made the attempt.
    pub worker: String,
    /// The name of the member that served the worker.
    pub host: Option<String>,
    /// The fencing token, or 0 if the voters have granted none.
    pub token: u64,
    /// When the worker got the task, in milliseconds since the Unix epoch.
    pub started_ms: Option<u64>,
    /// When the attempt ended, on the clock of the node that learned of it.
    pub ended_ms: Option<u64>,
    /// How it has ended.
    pub outcome: Outcome,
    /// Why it has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The result, as long as the report is provisional.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Json>,
    /// True if a node has saved this without a quorum, and the voters have not settled it yet.
    #[serde(skip_serializing_if = "Not::not")]
    pub provisional: bool,
    /// True if the attempt began without a quorum.
    #[serde(skip_serializing_if = "Not::not")]
    pub offline: bool,
    /// True if the lease ended before the worker had reported, so that the task was free for others.
    #[serde(skip_serializing_if = "Not::not")]
    pub lease_lost: bool,
    /// True if the attempt has succeeded, but its result is not that of the task.
    #[serde(skip_serializing_if = "Not::not")]
    pub overruled: bool,
    /// True if the worker got the provisional result of a prerequisite, and that result was overruled.
    #[serde(skip_serializing_if = "Not::not")]
    pub input_lost: bool,
    /// True if the attempt belongs to another task with this id: a deleted one, or one that was created at the same
    /// time on the other side of a partition.
    #[serde(skip_serializing_if = "Not::not")]
    pub of_other_task: bool,
    /// What only the nodes need.
    #[doc(hidden)]
    #[serde(skip)]
    pub details: Details,
}

/// The part of an entry that answers leave out.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Details {
    /// The `created_ms` of the task. An entry can outlive the deletion of its task, and turn up in the next one.
    pub task_ms: u64,
    pub lease_ms: u64,
    /// The token of the claim, if the attempt has got another one since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_token: Option<u64>,
    /// True if the worker has reported its start without a quorum.
    #[serde(skip_serializing_if = "Not::not")]
    pub has_started: bool,
    /// True if the failure allows no further attempt.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_final: bool,
    /// For each prerequisite whose provisional result the worker got, the attempt that had reported it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub inputs: BTreeMap<String, String>,
    /// The worker from whose capacity the attempt takes what its task needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// True if the attempt was lost while its worker was alive, and may still be stopping.
    #[serde(skip_serializing_if = "Not::not")]
    pub was_refused: bool,
    /// The session token of a provisional report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
    /// True if an outranked entry of this attempt is provisional, and so still has to be removed.
    #[serde(skip)]
    pub has_provisional_entry: bool,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    attempt: Attempt,
    #[serde(flatten)]
    details: Details,
}

impl Attempt {
    /// True until the voters have settled all that nodes have saved about this attempt without them.
    pub fn is_unsettled(&self) -> bool {
        self.provisional || self.details.has_provisional_entry
    }

    /// The key of the entry that has this outcome.
    #[doc(hidden)]
    pub fn key(&self, outcome: Outcome) -> String {
        format!("{}.{outcome}", self.id)
    }

    /// The value of the entry. It leaves out what follows from the key, or from the task.
    #[doc(hidden)]
    pub fn to_entry(&self) -> Json {
        let mut entry = serde_json::json!(Entry { attempt: self.clone(), details: self.details.clone() });
        if let Some(members) = entry.as_object_mut() {
            let is_implied = |name: &str| ["id", "outcome", "overruled", "of_other_task"].contains(&name);
            members.retain(|name, value| !is_implied(name) && !value.is_null());
        }
        entry
    }

    /// Reads one entry. `None` if it is malformed.
    #[doc(hidden)]
    pub fn of_entry(key: &str, value: &Json) -> Option<Self> {
        let (id, name) = key.split_once('.')?;
        let outcome = Outcome::ALL.into_iter().find(|outcome| outcome.name() == name)?;
        let Entry { attempt, details } = Entry::deserialize(value).ok()?;
        Some(Self { id: id.to_owned(), outcome, details, ..attempt })
    }

    /// Among the entries of one attempt, the highest counts. The worker's word comes first. Then comes that of a node
    /// without a quorum, because it still hears the worker that the voters have given up.
    fn rank(&self) -> (bool, bool, Outcome) {
        (self.outcome.is_report(), !self.outcome.is_report() && self.provisional, self.outcome)
    }

    fn merged_with(self, other: Self) -> Self {
        let (mut winner, loser) = if self.rank() >= other.rank() { (self, other) } else { (other, self) };
        winner.lease_lost |= loser.lease_lost;
        winner.details.has_provisional_entry |= loser.is_unsettled();
        // A voter can give up a lease before the entry of its claim has arrived.
        if winner.started_ms.is_none() {
            winner.started_ms = loser.started_ms;
            winner.host = loser.host;
            winner.token = winner.token.max(loser.token);
            winner.details.lease_ms = loser.details.lease_ms;
        }
        winner
    }

    /// True if the last decision about the task is a report of this attempt.
    fn is_reported_in(&self, task: &Task) -> bool {
        !self.provisional && !task.state.is_held() && self.token > 0 && task.ended_under == Some(self.token)
    }

    /// Fills in what follows from the decided fields. A node can crash between a decision and its entry.
    fn compare_with(&mut self, task: &Task) {
        let is_latest = task.attempt_id.as_ref() == Some(&self.id);
        let is_result = is_latest && task.state == TaskState::Done;
        if is_result && self.outcome != Outcome::Done {
            self.outcome = Outcome::Done;
        } else if self.outcome == Outcome::Running && is_latest && self.is_reported_in(task) {
            (self.outcome, self.error) = match task.state {
                TaskState::Cancelled => (Outcome::Cancelled, None),
                _ if task.attempt < self.number => (Outcome::GivenBack, None),
                _ => (Outcome::Failed, task.error.clone()),
            };
        } else if !self.outcome.is_report() && !self.provisional {
            self.outcome = if is_latest && task.state.is_held() { Outcome::Running } else { Outcome::Lost };
            self.ended_ms = self.ended_ms.filter(|_| self.outcome == Outcome::Lost);
        }
        self.of_other_task = !is_latest && self.details.task_ms != task.created_ms;
        self.overruled = self.outcome == Outcome::Done && !self.provisional && !is_result;
    }
}

/// Reads the attempts of a task from the value of the field, oldest first.
pub(crate) fn read(task: &Task, entries: Option<&Map<String, Json>>) -> Vec<Attempt> {
    let mut by_id = BTreeMap::<String, Attempt>::new();
    for entry in entries.into_iter().flatten().filter_map(|(key, value)| Attempt::of_entry(key, value)) {
        let merged = match by_id.remove(&entry.id) {
            Some(other) => entry.merged_with(other),
            None => entry,
        };
        by_id.insert(merged.id.clone(), merged);
    }
    // The decision of a claim arrives before its entry.
    if let (Some(id), Some(worker)) = (&task.attempt_id, &task.worker) {
        by_id.entry(id.clone()).or_insert_with(|| Attempt {
            id: id.clone(),
            number: task.attempt,
            round: task.round,
            worker: worker.clone(),
            details: Details { task_ms: task.created_ms, ..Details::default() },
            ..Attempt::default()
        });
    }
    let mut attempts = Vec::from_iter(by_id.into_values());
    attempts.iter_mut().for_each(|attempt| attempt.compare_with(task));
    attempts.sort_by_key(|it| (!it.of_other_task, it.round, it.number, it.started_ms.unwrap_or(u64::MAX)));
    attempts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn attempts(mut fields: Json, entries: Json) -> Vec<Attempt> {
        fields[ATTEMPTS] = entries;
        Task::of("t", fields.as_object().unwrap(), Vec::new()).attempts
    }

    #[test]
    fn a_report_outranks_the_loss_of_its_lease_and_keeps_it_in_mind() {
        let entries = json!({
            "a.lost": { "worker": "ash", "lease_lost": true, "ended_ms": 9 },
            "a.done": { "worker": "ash", "provisional": true, "result": 7, "ended_ms": 5 },
        });
        let [attempt] = &attempts(json!({ "attempt_id": "a" }), entries)[..] else { panic!("not one attempt") };
        assert_eq!((attempt.outcome, &attempt.result, attempt.ended_ms), (Outcome::Done, &Some(json!(7)), Some(5)));
        assert!(attempt.provisional && attempt.lease_lost && !attempt.overruled);
    }

    #[test]
    fn a_worker_that_a_node_still_hears_runs_although_the_voters_have_given_it_up() {
        let entries = json!({ "a.lost": { "lease_lost": true }, "a.running": { "provisional": true } });
        assert_eq!(attempts(json!({ "attempt_id": "a" }), entries)[0].outcome, Outcome::Running);
    }

    #[test]
    fn the_decided_fields_make_up_for_a_missing_entry() {
        let outcomes = |state: &str, entries: Json| {
            let fields = json!({ "state": state, "attempt_id": "b", "attempt": 2, "worker": "oak" });
            Vec::from_iter(attempts(fields, entries).into_iter().map(|it| (it.worker, it.outcome)))
        };
        let earlier = json!({ "a.running": { "worker": "ash", "number": 1 } });
        assert_eq!(outcomes("claimed", earlier), [("ash".into(), Outcome::Lost), ("oak".into(), Outcome::Running)]);
        assert_eq!(outcomes("done", json!({})), [("oak".into(), Outcome::Done)]);
    }

    #[test]
    fn a_report_whose_entry_has_not_arrived_does_not_look_like_a_lost_worker() {
        let shown = |attempt: u32, ended_under: u64| {
            let fields =
                json!({ "attempt_id": "a", "attempt": attempt, "ended_under": ended_under, "error": "no disk" });
            let attempt = attempts(fields, json!({ "a.running": { "number": 1, "token": 4 } })).remove(0);
            (attempt.outcome, attempt.error)
        };
        assert_eq!(shown(1, 4), (Outcome::Failed, Some("no disk".into())));
        assert_eq!([shown(0, 4), shown(1, 3)], [(Outcome::GivenBack, None), (Outcome::Lost, None)]);
    }

    #[test]
    fn a_success_that_is_not_the_result_is_overruled_and_one_of_a_deleted_task_is_told_apart() {
        let fields = json!({ "state": "done", "attempt_id": "b", "created_ms": 5 });
        let entries = json!({ "a.done": { "task_ms": 5 }, "b.done": { "task_ms": 5 }, "c.done": { "task_ms": 1 } });
        let flags =
            Vec::from_iter(attempts(fields, entries).into_iter().map(|it| (it.id, it.overruled, it.of_other_task)));
        assert_eq!(flags, [("c".into(), true, true), ("a".into(), true, false), ("b".into(), false, false)]);
    }

    #[test]
    fn an_entry_reads_as_it_was_written_and_a_foreign_value_is_no_attempt() {
        let details = Details { lease_ms: 5, inputs: [("p".into(), "x".into())].into(), ..Details::default() };
        let attempt = Attempt { id: "a".into(), outcome: Outcome::Failed, token: 3, details, ..Attempt::default() };
        assert_eq!(Attempt::of_entry(&attempt.key(attempt.outcome), &attempt.to_entry()), Some(attempt));
        assert_eq!(attempts(json!({}), json!({ "first": { "worker": "ash" }, "a.done": 5 })), []);
    }
}

//! Tasks change state only as allowed, each has one worker at a time, none starts before its prerequisites are done,
//! and every task ends.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::crdt::Value;
use folkmoot_core::engine::paxos::DecidedFields;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::tasks::{AFTER, COLLECTION, Task, TaskState};
use serde_json::{Map, Value as Json};

use super::decisions::DecisionHistory;
use super::{Verdict, wrong};

/// The task that has only these fields.
pub fn decided_task(fields: &DecidedFields) -> Task {
    let value = |bytes: &Vec<u8>| Value::decode(bytes).ok().map(Value::into_json);
    let decided: Map<_, _> =
        fields.iter().filter_map(|(name, decided)| Some((name.to_owned(), value(decided.value.as_ref()?)?))).collect();
    Task::of("", &decided, Vec::new())
}

/// What the clients have done with the id of a task, as far as that allows further steps.
#[derive(Debug, Default)]
pub struct Uses {
    /// True if one of the tasks with this id is an offline task.
    pub is_offline: bool,
    /// How often a client has created the task again.
    pub reuses: usize,
    /// The attempts whose workers have sent a report.
    pub reported: BTreeSet<String>,
}

/// Checks that each change of state is allowed, and that a final state never changes. The history may have gaps,
/// because it contains only the decisions that a client received.
pub fn check(name: &str, history: &DecisionHistory, uses: &Uses) -> Verdict {
    let mut last = None::<(u64, Task)>;
    let mut outdated = BTreeSet::new();
    let mut reuses = uses.reuses;
    for (version, fields) in history.of(name) {
        // The freed register of a deleted task is empty, like that of a new one. Any decision in it is still wrong.
        if fields.iter().next().is_none() && history.was_deleted(name) {
            continue;
        }
        let now = decided_task(fields);
        let Some((at, before)) = last.replace((version, now.clone())) else { continue };
        if before.attempt_id != now.attempt_id {
            outdated.extend(before.attempt_id.clone());
        }
        if !uses.is_offline && now.attempt_id.as_ref().is_some_and(|id| outdated.contains(id)) {
            return wrong("tasks", format!("{name} went back to an earlier attempt at version {version}"));
        }
        let is_allowed = match before.state {
            TaskState::Done => now.state == TaskState::Done && before.attempt_id == now.attempt_id,
            state => state == now.state || at + 1 < version || state.may_become(now.state),
        };
        if is_allowed || is_settlement(&before, &now, uses) {
            continue;
        }
        if reuses == 0 || !before.state.is_finished() {
            let (before, now) = (before.state, now.state);
            return wrong("tasks", format!("{name} was {before} at version {at}, but is {now} at version {version}"));
        }
        reuses -= 1;
    }
    Ok(())
}

/// True if this step can be the outcome of an attempt that had no lease.
fn is_settlement(before: &Task, now: &Task, uses: &Uses) -> bool {
    let has_reported = now.attempt_id.as_ref().is_some_and(|id| uses.reported.contains(id));
    let is_late_report = has_reported && before.attempt_id == now.attempt_id && !now.state.is_held();
    matches!(before.state, TaskState::Pending | TaskState::Failed) && (uses.is_offline || is_late_report)
}

/// What the clients know about prerequisites, without asking a node.
#[derive(Debug, Default)]
pub struct Prerequisites {
    /// The prerequisites with which each task was created.
    pub of: BTreeMap<String, Vec<String>>,
    /// The results that workers have tried to report for each task.
    pub reported: BTreeMap<String, Vec<Json>>,
}

impl Prerequisites {
    /// Checks that a task may start. `results` are those of its claim.
    pub fn check_start(&self, id: &str, results: &BTreeMap<String, Json>) -> Verdict {
        for other in self.of.get(id).into_iter().flatten() {
            let Some(reported) = self.reported.get(other) else {
                return wrong("tasks", format!("{id} can start, but no worker has completed its prerequisite {other}"));
            };
            let given = results.get(other);
            if given.is_none_or(|given| !reported.contains(given)) {
                return wrong("tasks", format!("{id} got {given:?} as the result of {other}, not one of {reported:?}"));
            }
        }
        Ok(())
    }
}

/// Checks a task whose retention this node is about to end. A dependent that has only just arrived may be too late.
pub fn check_unneeded(replica: &Replica, name: &str, now: Now) -> Verdict {
    let task = |name: &str| Some(Task::of(&name[COLLECTION.len() + 1..], &replica.view(name)?.fields, Vec::new()));
    let Some(ending) = task(name).filter(|task| !task.is_expired()) else { return Ok(()) };
    for (other, document) in replica.state().visible_in(COLLECTION) {
        let needs_it = task(other).is_some_and(|it| it.state != TaskState::Done && it.after.contains(&ending.id));
        if needs_it && replica.arrival_times().age_ms(document, AFTER, now) > Some(500) {
            return wrong("tasks", format!("the retention deletes {name}, although {other} still needs it"));
        }
    }
    Ok(())
}

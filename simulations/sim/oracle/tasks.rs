//! Tasks change state only as allowed, each has one worker at a time, none starts before its prerequisites are done,
//! and every task ends.

use std::collections::BTreeMap;

use folkmoot_core::crdt::Value;
use folkmoot_core::engine::paxos::DecidedFields;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::tasks::{AFTER, COLLECTION, Task, TaskState};
use serde_json::{Map, Value as Json};

use super::decisions::DecisionHistory;
use super::{Verdict, wrong};

fn state(fields: &DecidedFields) -> TaskState {
    let value = |bytes: &Vec<u8>| Value::decode(bytes).ok().map(Value::into_json);
    let decided: Map<_, _> =
        fields.iter().filter_map(|(name, decided)| Some((name.to_owned(), value(decided.value.as_ref()?)?))).collect();
    Task::of("", &decided, Vec::new()).state
}

/// Checks that each change of state is allowed, and that a final state never changes. The history may have gaps,
/// because it contains only the decisions that a client received.
pub fn check(task: &str, history: &DecisionHistory) -> Verdict {
    let mut last = None::<(u64, TaskState)>;
    let mut ended = None::<(u64, TaskState)>;
    for (version, fields) in history.of(task) {
        // The freed register of a deleted task is empty, like that of a new one. Any decision in it is still wrong.
        if fields.iter().next().is_none() && history.was_deleted(task) {
            continue;
        }
        let now = state(fields);
        if let Some((at, end)) = ended.filter(|(_, end)| *end != now) {
            return wrong("tasks", format!("{task} was {end} at version {at}, but is {now} at version {version}"));
        }
        let follows = last.filter(|(at, before)| at + 1 == version && *before != now);
        if let Some((_, before)) = follows.filter(|(_, before)| !before.may_become(now)) {
            return wrong("tasks", format!("{task} went from {before} to {now} at version {version}"));
        }
        last = Some((version, now));
        ended = last.filter(|_| now == TaskState::Done).or(ended);
    }
    Ok(())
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

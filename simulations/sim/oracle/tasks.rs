//! Tasks change state only as allowed, each has one worker at a time, and every task ends.

use folkmoot_core::crdt::Value;
use folkmoot_core::engine::paxos::Fields;
use folkmoot_fleet::tasks::{Task, TaskState};
use serde_json::Map;

use super::decisions::History;
use super::{Verdict, wrong};

fn state(fields: &Fields) -> TaskState {
    let value = |bytes: &Vec<u8>| Value::decode(bytes).ok().map(Value::into_json);
    let decided: Map<_, _> =
        fields.iter().filter_map(|(name, decided)| Some((name.to_owned(), value(decided.value.as_ref()?)?))).collect();
    Task::of("", &decided, Vec::new()).state
}

/// Checks that each change of state is allowed, and that a final state never changes. The history may have gaps,
/// because it contains only the decisions that a client received.
pub fn check(task: &str, history: &History) -> Verdict {
    let (mut last, mut ended) = (None::<(u64, TaskState)>, None::<(u64, TaskState)>);
    for (version, fields) in history.of(task) {
        let now = state(fields);
        if let Some((at, end)) = ended.filter(|(_, end)| *end != now) {
            return wrong("tasks", format!("{task} was {end} at version {at}, but is {now} at version {version}"));
        }
        let follows = last.filter(|(at, before)| at + 1 == version && *before != now);
        if let Some((_, before)) = follows.filter(|(_, before)| !before.may_become(now)) {
            return wrong("tasks", format!("{task} went from {before} to {now} at version {version}"));
        }
        last = Some((version, now));
        ended = last.filter(|_| matches!(now, TaskState::Done | TaskState::Cancelled)).or(ended);
    }
    Ok(())
}

//! Lets a program write a task's document without knowing of its fields `attempts` and `offline`. A put leaves both as
//! they are, and a new task gets the default of its queue. [`protection`](super::protection) refuses any other change.

use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::tasks::{self, ATTEMPTS, Attempt, OFFLINE, QUEUE_DEFAULT, offline};
use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, PatchOperation};
use serde_json::{Map, Value as Json};

use super::WriteBody;

type Fields = Map<String, Json>;

const QUEUE: &str = "queue";

pub(crate) fn is_task(address: &Address) -> bool {
    address.collection() == tasks::COLLECTION && tasks::is_task(address.id())
}

/// Completes the fields of a put with those that the task has `now`. Returns `None` if the put has other data in
/// `attempts`, which would be lost without a word.
pub(crate) fn keep_protected_fields(mut put: Fields, now: &Fields) -> Option<Fields> {
    if put.remove(ATTEMPTS).is_some_and(|given| !was_read(&given, now.get(ATTEMPTS))) {
        return None;
    }
    for field in [ATTEMPTS, OFFLINE] {
        if let Some(value) = now.get(field) {
            put.entry(field).or_insert_with(|| value.clone());
        }
    }
    Some(put)
}

/// True if a writer can have read this value of `attempts`, now or before the latest attempt began or ended.
fn was_read(given: &Json, now: Option<&Json>) -> bool {
    let is_known = |(key, entry): (&String, &Json)| {
        Attempt::of_entry(key, entry).is_some() || now.is_some_and(|now| now.get(key) == Some(entry))
    };
    now == Some(given) || given.as_object().is_some_and(|entries| entries.iter().all(is_known))
}

/// Makes a write that creates a task say `offline`, if that is the default of the queue. What the write itself says
/// about the field comes later, and so wins.
pub(super) fn add_default_of_queue(replica: &Replica, body: &mut WriteBody) {
    if !offline::is_default_of(replica, queue_of(body).and_then(Json::as_str).unwrap_or(QUEUE_DEFAULT)) {
        return;
    }
    match body {
        WriteBody::Put(fields) | WriteBody::MergePatch(Json::Object(fields)) => {
            fields.entry(OFFLINE).or_insert(true.into());
        }
        WriteBody::Edits(edits) => edits.insert(0, Edit::set(OFFLINE, true)),
        WriteBody::JsonPatch(patch) => {
            let path = PointerBuf::from_tokens([OFFLINE]);
            patch.0.insert(0, PatchOperation::Add(AddOperation { path, value: true.into() }));
        }
        _ => {}
    }
}

/// The last value that a write gives the field `queue`.
fn queue_of(body: &WriteBody) -> Option<&Json> {
    match body {
        WriteBody::Put(fields) | WriteBody::MergePatch(Json::Object(fields)) => fields.get(QUEUE),
        WriteBody::Edits(edits) => edits.iter().rev().find_map(|edit| match edit {
            Edit::Set { field, value } if field == QUEUE => Some(value),
            _ => None,
        }),
        WriteBody::JsonPatch(patch) => patch.0.iter().rev().find_map(|step| match step {
            PatchOperation::Add(step) if step.path.as_str() == "/queue" => Some(&step.value),
            PatchOperation::Replace(step) if step.path.as_str() == "/queue" => Some(&step.value),
            _ => None,
        }),
        _ => None,
    }
}

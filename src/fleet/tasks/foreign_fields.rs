//! Tells a user's own fields from those of a task. Version 0.5 did not reserve the names of the fields about attempts,
//! so a stored task can have a *foreign* value under such a name. The document shows it, but it means nothing to the
//! task. Its stored type gives it away, because a plain write of 0.5 made neither a flag nor a decision.

use std::borrow::Cow;

use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::Edit;
use folkmoot_core::document::kinds::kinds_of;
use folkmoot_core::engine::Replica;
use serde_json::{Map, Value as Json};

use super::task::{ATTEMPT_ID, ROUND};
use super::workflow::address;
use super::{ATTEMPTS, COLLECTION, OFFLINE, Task, TaskError};
use crate::host::Host;

const KINDS: [(&str, FieldKind); 4] = [
    (ATTEMPTS, FieldKind::Map),
    (ATTEMPT_ID, FieldKind::Quorum),
    (OFFLINE, FieldKind::Flag),
    (ROUND, FieldKind::Quorum),
];

/// Reads a task from the fields of its document on this replica, without the foreign ones.
pub fn read(replica: &Replica, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Task {
    Task::of(id, &without_foreign(replica, id, fields), stale)
}

pub(super) fn without_foreign<'f>(
    replica: &Replica,
    id: &str,
    fields: &'f Map<String, Json>,
) -> Cow<'f, Map<String, Json>> {
    let mut own = Cow::Borrowed(fields);
    for field in foreign_fields(replica, id) {
        own.to_mut().remove(field);
    }
    own
}

/// Copies each foreign value that an attempt would replace to the field `own_NAME`.
pub(super) fn set_aside<H: Host>(host: &H, id: &str) -> Result<(), TaskError> {
    let foreign = host.read_replica(|replica| foreign_fields(replica, id));
    if foreign.is_empty() {
        return Ok(());
    }
    let address = address(id)?;
    let copies = |replica: &Replica| {
        let fields = replica.view(address.as_str()).map(|view| view.fields).unwrap_or_default();
        let mut edits = Vec::new();
        for name in foreign.into_iter().filter(|name| *name != OFFLINE) {
            let field = format!("own_{name}");
            if let Some(value) = fields.get(name).filter(|_| !fields.contains_key(&field)) {
                edits.push(Edit::Set { field, value: value.clone() });
            }
            // A decision hides a plain value, but a map takes no key beside one.
            edits.extend((name == ATTEMPTS).then(|| Edit::unset(name)));
        }
        edits
    };
    Ok(host.edit_with(&address, copies)?)
}

fn foreign_fields(replica: &Replica, id: &str) -> Vec<&'static str> {
    let Some(document) = replica.state().document(&format!("{COLLECTION}/{id}")) else { return Vec::new() };
    let is_foreign = |(field, kind): &(&str, FieldKind)| {
        let kinds = kinds_of(document, field);
        !kinds.is_empty() && !kinds.contains(kind)
    };
    KINDS.into_iter().filter(is_foreign).map(|(field, _)| field).collect()
}

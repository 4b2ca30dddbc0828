//! Protects the fields of built-in documents. These checks read the planned ops of a transaction and not its request,
//! so they hold for every form of write, whether it is a put, a patch, an import or a restore.

use std::collections::BTreeMap;

use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, CellKey, PlannedOp, Schema, builtin, collections};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::tasks::{
    self, AFTER, ATTEMPTS, Attempt, EARLIER_RESULTS, OF_PREREQUISITES, OFFLINE, PUSHED_CLOCK, Task, foreign_fields,
    offline, retention,
};
use folkmoot_fleet::vms;
use serde_json::{Map, Value as Json};

use super::apply::Transaction;
use super::task_fields::is_task;
use super::{WriteBody, WriteError, WriteOrigin};
use crate::data::requester::Requester;

const CREATED_MS: &str = "created_ms";
const POWER_STATE: &str = "power_state";

/// Checks the ops of a transaction, each of which comes with the index of its write.
pub(super) fn check_ops(
    requester: &Requester,
    replica: &Replica,
    Transaction { writes, origin, .. }: &Transaction,
    ops: &[(usize, PlannedOp)],
) -> Result<(), WriteError> {
    let is_of_client = origin.is_client();
    if *origin == WriteOrigin::Upkeep || !is_of_client && requester.task_scopes.is_none() {
        return Ok(());
    }
    let mut changes = BTreeMap::new();
    for (position, (index, op)) in ops.iter().enumerate() {
        let address = &writes[*index].address;
        let Some(schema) = builtin(address.collection()) else { continue };
        let new = || PlannedChange { replica, index: *index, address, schema, ops: Vec::new() };
        changes.entry(address.as_str()).or_insert_with(new).ops.push((position, op));
    }
    for change in changes.values() {
        // The resolution of a conflict or of a partition can bring a deleted document back as it was.
        let undoes_deletion = matches!(writes[change.index].body, WriteBody::Restore(_))
            && !replica.state().is_visible(change.address.as_str());
        let is_plain = is_of_client && !undoes_deletion;
        match change.address.collection() {
            tasks::COLLECTION => change.check_task(requester, is_plain)?,
            vms::COLLECTION if *origin == WriteOrigin::Client => change.refuse_stop_of_held_vm()?,
            _ => {}
        }
        if is_of_client {
            change.refuse_offline_at_closed_gate()?;
        }
        if is_plain {
            change.check_attempts_and_offline(requester)?;
            change.refuse_unrelated_document()?;
        }
    }
    Ok(())
}

/// The ops that a transaction is about to apply to one built-in document.
struct PlannedChange<'a> {
    replica: &'a Replica,
    /// The first write that changes the document.
    index: usize,
    address: &'a Address,
    /// The built-in schema. A user's schema cannot rename its fields.
    schema: &'a Schema,
    /// Each op with its position in the transaction.
    ops: Vec<(usize, &'a PlannedOp)>,
}

impl PlannedChange<'_> {
    fn touches(&self, field: &str) -> bool {
        self.ops.iter().any(|(_, op)| field_of(op) == Some(field))
    }

    fn sets(&self, field: &str) -> bool {
        self.ops.iter().any(|(_, op)| op.value.is_some() && field_of(op) == Some(field))
    }

    /// `None` if the document does not exist yet.
    fn fields_before(&self) -> Option<Map<String, Json>> {
        self.replica.view(self.address.as_str()).map(|view| view.fields)
    }

    /// `None` if the ops delete the document.
    fn fields_after(&self) -> Option<Map<String, Json>> {
        self.replica.view_after(self.address.as_str(), &self.ops).map(|view| view.fields)
    }

    /// A task passes on the results of its prerequisites, and its worker waits for the writes in its clock. So only the
    /// creation, an import or a restore may name prerequisites, and only those that the requester may read.
    fn check_task(&self, requester: &Requester, is_plain: bool) -> Result<(), WriteError> {
        if !OF_PREREQUISITES.iter().chain(&[PUSHED_CLOCK]).any(|field| self.touches(field)) {
            return Ok(());
        }
        let Some(after) = self.fields_after() else { return Ok(()) };
        let refuse = |field| Err(WriteError::Prerequisites { index: self.index, address: self.address.clone(), field });
        let before = self.fields_before();
        // Refuse the same value too. Otherwise a requester could test its guesses about a result that it cannot see.
        if before.is_some() && requester.hides_copied_results(self.address.as_str()) && self.touches(EARLIER_RESULTS) {
            return refuse(EARLIER_RESULTS);
        }
        let before = before.unwrap_or_default();
        let changes = |field: &str| before.get(field) != after.get(field);
        let task = Task::of(self.address.id(), &after, Vec::new());
        if changes(AFTER) && !task.after.iter().all(|id| requester.may_read_task(id)) {
            return refuse(AFTER);
        }
        if !is_plain {
            return Ok(());
        }
        let fixed: &[&'static str] = if before.contains_key(AFTER) { &OF_PREREQUISITES } else { &[AFTER] };
        if let Some(field) = fixed.iter().copied().find(|field| changes(field)) {
            return refuse(field);
        }
        let clock = &task.pushed_clock;
        let is_confirmed = clock.dropped().is_none() && self.replica.sessions().missing_replica_count(clock) == 0;
        if changes(PUSHED_CLOCK) && after.contains_key(PUSHED_CLOCK) && !is_confirmed {
            return Err(WriteError::UnknownClock { index: self.index, address: self.address.clone() });
        }
        Ok(())
    }

    /// Only the nodes record attempts, and only its creation makes a task an offline task.
    fn check_attempts_and_offline(&self, requester: &Requester) -> Result<(), WriteError> {
        if !is_task(self.address) || ![ATTEMPTS, OFFLINE, CREATED_MS].iter().any(|field| self.touches(field)) {
            return Ok(());
        }
        let refuse = |field| Err(WriteError::TaskField { index: self.index, address: self.address.clone(), field });
        // A put of a built-in document that exists is an edit, so only a creation writes the existence cell.
        if self.ops.iter().any(|(_, op)| op.key == EXISTENCE_KEY && op.value.is_some()) {
            return if self.sets(ATTEMPTS) { refuse(ATTEMPTS) } else { Ok(()) };
        }
        let (Some(before), Some(after)) = (self.fields_before(), self.fields_after()) else { return Ok(()) };
        let task = foreign_fields::read(self.replica, self.address.id(), &before, Vec::new());
        if self.touches(OFFLINE) && task.offline != is_offline(&after) {
            return refuse(OFFLINE);
        }
        // Refuse the same value too if it is hidden. Otherwise a requester could test its guesses.
        let changes_attempts = entries(&before) != entries(&after) || requester.hides(self.address.as_str(), ATTEMPTS);
        if self.touches(ATTEMPTS) && changes_attempts {
            return refuse(ATTEMPTS);
        }
        // With another time, the attempts would count as those of a deleted task, and their reports would be dropped.
        let is_open = !task.is_expired() && task.attempts.iter().any(Attempt::is_unsettled);
        if is_open && before.get(CREATED_MS) != after.get(CREATED_MS) {
            return refuse(CREATED_MS);
        }
        Ok(())
    }

    fn refuse_offline_at_closed_gate(&self) -> Result<(), WriteError> {
        let has_the_field = is_task(self.address) || self.address.collection() == retention::COLLECTION;
        if has_the_field
            && self.sets(OFFLINE)
            && offline::check_gate(self.replica).is_err()
            && self.fields_after().is_some_and(|after| is_offline(&after))
        {
            return Err(WriteError::GateClosed { index: self.index, address: self.address.clone() });
        }
        Ok(())
    }

    /// Refuses to list a VM as stopped while a worker holds it, because the write would not stop it. A missing or
    /// unknown power state reads as stopped too.
    fn refuse_stop_of_held_vm(&self) -> Result<(), WriteError> {
        if !self.replica.vms().may_run(self.address.as_str()) || !self.touches(POWER_STATE) {
            return Ok(());
        }
        let is_on = |value: &Json| value == vms::Power::Running.name() || value == vms::Power::Paused.name();
        if self.fields_after().is_none_or(|after| after.get(POWER_STATE).is_some_and(is_on)) {
            return Ok(());
        }
        let vm = self.fields_before().map(|before| vms::Vm::of(self.address.id(), &before, Vec::new()));
        match vm.and_then(|vm| vm.host.filter(|host| vm.running_on.contains(host))) {
            Some(host) => Err(WriteError::Runs { index: self.index, address: self.address.clone(), host }),
            None => Ok(()),
        }
    }

    /// Refuses a new document without any field of its collection. Its writer probably does not know that the name is
    /// reserved, and that a worker would run the to-do item `tasks/buy-milk`.
    fn refuse_unrelated_document(&self) -> Result<(), WriteError> {
        // A quorum writes only into a document that exists, so one that has nothing but quorum fields begins empty.
        let is_empty = self.ops.iter().all(|(_, op)| op.key == EXISTENCE_KEY || op.value.is_none());
        let kinds = || self.schema.fields.values().map(|field| field.kind);
        if is_empty && kinds().next().is_some() && kinds().all(|kind| kind == FieldKind::Quorum) {
            return Ok(());
        }
        let mut exists = self.replica.state().is_visible(self.address.as_str());
        let mut is_unrelated = false;
        for (_, op) in &self.ops {
            if op.key == EXISTENCE_KEY {
                is_unrelated = op.value.is_some() && (is_unrelated || !exists);
                exists = op.value.is_some();
            } else if op.value.is_some() && field_of(op).is_some_and(|field| self.schema.field(field).is_some()) {
                is_unrelated = false;
            }
        }
        let Some(row) = collections::find(self.address.collection()).filter(|_| is_unrelated) else { return Ok(()) };
        Err(WriteError::Unrelated { index: self.index, address: self.address.clone(), owner: row.owner })
    }
}

fn is_offline(fields: &Map<String, Json>) -> bool {
    fields.get(OFFLINE).is_some_and(|value| *value == true)
}

/// A value that is no object is a user's own, which the user may remove.
fn entries(fields: &Map<String, Json>) -> Option<&Map<String, Json>> {
    fields.get(ATTEMPTS)?.as_object()
}

fn field_of(op: &PlannedOp) -> Option<&str> {
    CellKey::decode(&op.key).map(|key| key.field)
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::Edit;
    use serde_json::json;

    use super::*;
    use crate::{DocumentWrite, Durability, Missing, Node};

    fn upsert(name: &str, body: WriteBody) -> DocumentWrite {
        DocumentWrite { missing: Missing::Create, ..DocumentWrite::new(name.parse().unwrap(), body) }
    }

    fn put(name: &str, fields: Json) -> DocumentWrite {
        upsert(name, WriteBody::Put(serde_json::from_value(fields).unwrap()))
    }

    #[tokio::test]
    async fn no_form_of_write_creates_an_unrelated_document_in_a_reserved_collection() {
        let node = Node::builder().start().await.unwrap();
        let add = serde_json::from_value(json!([{ "op": "add", "path": "/title", "value": "x" }])).unwrap();
        for write in [
            put("tasks/buy-milk", json!({ "title": "x" })),
            put("tasks/buy-milk", json!({})),
            upsert("tasks/buy-milk", WriteBody::MergePatch(json!({ "title": "x" }))),
            upsert("tasks/buy-milk", WriteBody::JsonPatch(add)),
            upsert("tasks/buy-milk", WriteBody::Edits(vec![Edit::set("title", "x")])),
        ] {
            let error =
                node.data().write(vec![put("notes/a", json!({})), write], Durability::Memory).await.unwrap_err();
            assert!(matches!(error, WriteError::Unrelated { index: 1, .. }), "{error}");
            assert!(error.to_string().contains("another collection") && error.to_string().contains("folkmoot task"));
        }
        assert_eq!(node.list("tasks", "", None, 1).unwrap().0, []);
        assert_eq!(node.list("notes", "", None, 1).unwrap().0, []);
    }

    #[tokio::test]
    async fn one_field_of_the_collection_is_enough_and_existing_documents_take_any_field() {
        let node = Node::builder().start().await.unwrap();
        node.write(vec![put("tasks/a", json!({ "payload": 1, "title": "x" }))], Durability::Memory).await.unwrap();
        node.write(vec![put("tasks/a", json!({ "title": "y" }))], Durability::Memory).await.unwrap();
        let backup = Map::from_iter([("title".to_owned(), json!("x"))]);
        node.import(&"vms/a".parse().unwrap(), backup).await.unwrap();

        let again = vec![upsert("tasks/a", WriteBody::Delete), put("tasks/a", json!({ "title": "z" }))];
        assert!(matches!(node.data().write(again, Durability::Memory).await, Err(WriteError::Unrelated { .. })));
    }
}

//! Keeps the decisions about a deleted task, VM, job or capacity away from the next one with its name. The voters
//! [decide before the deletion](folkmoot_fleet::deletion), so a deletion that needs them fails without a quorum.

use std::collections::BTreeSet;

use folkmoot_core::document::{Address, Edit, builtin};
use folkmoot_fleet::tasks::{self, DECIDED_AT_ONCE, Tasks, retention};
use folkmoot_fleet::{Host, deletion, vms};
use futures::future::join_all;
use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, Patch, PatchOperation};
use serde_json::Value as Json;

use super::apply::Transaction;
use super::decision::{DecideError, Decision};
use super::task_fields::{add_default_of_queue, is_task};
use super::{DocumentWrite, Missing, WriteBody, WriteError};
use crate::data::DataNode;

/// A worker changes a task three times in each attempt. The last round only finds that nothing is left to decide.
const ROUNDS_MAX: usize = 8;

/// True if the write must go through [`ask_voters`].
pub(super) fn may_need_voters(write: &DocumentWrite) -> bool {
    match write.body {
        WriteBody::Delete => deletion::may_need_decision(&write.address),
        WriteBody::Put(_) | WriteBody::Restore(_) => is_task(&write.address),
        _ => write.missing == Missing::Create && is_task(&write.address),
    }
}

/// Prepares the deletions of the transaction, and its writes of new tasks. Returns the tasks that it brings back, for
/// [`reinstate_tasks`].
pub(super) async fn ask_voters(node: &DataNode, transaction: &mut Transaction) -> Result<Vec<Address>, WriteError> {
    decide_deletions(node, transaction).await?;
    let mut restored = Vec::new();
    let mut creations = Vec::new();
    let mut deleted = BTreeSet::new();
    let is_plain = transaction.origin.is_client();
    for write in transaction.writes.iter_mut().filter(|it| is_task(&it.address)) {
        let is_missing = !node.read_replica(|replica| replica.state().is_visible(write.address.as_str()));
        let gets_default = is_plain && (is_missing || deleted.contains(&write.address));
        match write.body {
            WriteBody::Delete => _ = deleted.insert(write.address.clone()),
            WriteBody::Restore(_) if is_missing => restored.push(write.address.clone()),
            // The code that creates tasks has chosen the time already, and has asked the voters if it had to.
            WriteBody::Put(_) if !is_plain && write.create_only => {}
            WriteBody::Put(_) => creations.push(mark_as_new(node, write, gets_default)),
            _ if is_missing && write.missing == Missing::Create => {
                creations.push(mark_as_new(node, write, gets_default));
            }
            _ => {}
        }
    }
    while !creations.is_empty() {
        join_all(creations.drain(creations.len().saturating_sub(DECIDED_AT_ONCE)..)).await;
    }
    Ok(restored)
}

/// Adds the time of its creation to a task, and with `gets_default` what its queue says about new tasks. A write
/// without any field of a task stays as it is, because a new field would hide that the document is unrelated to tasks,
/// for which it is refused.
async fn mark_as_new(node: &DataNode, write: &mut DocumentWrite, gets_default: bool) {
    let DocumentWrite { address, body, .. } = write;
    match body {
        WriteBody::Put(fields) | WriteBody::MergePatch(Json::Object(fields))
            if fields.keys().any(|field| is_field_of_task(field)) =>
        {
            retention::mark_as_new(node, address, fields).await;
        }
        WriteBody::Edits(edits) if edits.iter().any(|edit| is_field_of_task(edit.field())) => {
            let value = retention::creation_ms(node, address).await.into();
            edits.insert(0, Edit::Set { field: "created_ms".to_owned(), value });
        }
        WriteBody::JsonPatch(Patch(steps))
            if steps.iter().filter_map(|step| step.path().first()).any(|field| is_field_of_task(field.encoded())) =>
        {
            let path = PointerBuf::from_tokens(["created_ms"]);
            let value = retention::creation_ms(node, address).await.into();
            steps.insert(0, PatchOperation::Add(AddOperation { path, value }));
        }
        _ => return,
    }
    if gets_default {
        node.read_replica(|replica| add_default_of_queue(replica, body));
    }
}

/// Lets tasks run again that their deletion had cancelled. After a failure, a task stays cancelled, and says why.
pub(super) async fn reinstate_tasks(node: &DataNode, restored: &[Address]) {
    let tasks = Tasks::on(node.clone());
    for chunk in restored.chunks(DECIDED_AT_ONCE) {
        let outcomes = join_all(chunk.iter().map(|address| retention::reinstate(&tasks, address))).await;
        for (address, outcome) in chunk.iter().zip(outcomes) {
            if let Err(error) = outcome {
                tracing::warn!(%address, %error, "the task still counts as deleted: delete it, and restore it again");
            }
        }
    }
}

fn is_field_of_task(field: &str) -> bool {
    builtin(tasks::COLLECTION).is_some_and(|schema| schema.field(field).is_some())
}

async fn decide_deletions(node: &DataNode, transaction: &mut Transaction) -> Result<(), WriteError> {
    for _ in 0..ROUNDS_MAX {
        let deletions = transaction.writes.iter().enumerate().filter(|(_, it)| matches!(it.body, WriteBody::Delete));
        let planned: Vec<(usize, Decision)> =
            deletions.filter_map(|(index, write)| Some((index, deletion::plan(node, &write.address)?))).collect();
        if planned.is_empty() {
            return Ok(());
        }
        // A transaction that is refused anyway must cancel nothing. This comes after the plans, so a document that has
        // changed since fails either here or at the voters.
        if !node.dry_run(transaction)? {
            continue;
        }
        for chunk in planned.chunks(DECIDED_AT_ONCE) {
            let writes = &mut transaction.writes;
            let proposals = chunk
                .iter()
                .map(|(index, decision)| deletion::propose(node, &writes[*index].address, decision.clone()));
            let outcomes = join_all(proposals).await;
            for ((index, _), outcome) in chunk.iter().zip(outcomes) {
                let write = &mut writes[*index];
                if outcome.map_err(|error| refusal(*index, &write.address, error))? {
                    // The condition held, and the decision itself has changed the tag.
                    write.if_match = None;
                }
            }
        }
    }
    Err(WriteError::Busy { detail: "the voters keep changing a document that the request deletes".to_owned() })
}

fn refusal(index: usize, address: &Address, error: DecideError) -> WriteError {
    let address = address.clone();
    match error {
        DecideError::Held { holder, .. } if address.collection() == vms::COLLECTION => {
            WriteError::Runs { index, address, host: holder }
        }
        error => WriteError::NotDeleted { index, address, error },
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use folkmoot_fleet::vms::{VmError, VmSpec};

    use super::*;
    use crate::{Durability, Node};

    /// This is the state of a node that the deletion has not reached, or whose deletion has failed after the decision.
    #[tokio::test]
    async fn a_node_that_still_has_a_deleted_vm_does_not_start_it() {
        let node = Node::builder().start().await.unwrap();
        let spec = VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() };
        node.vms().create("7", &spec).await.unwrap();
        node.vms().keep_stopped("7", true).await.unwrap();
        let address: Address = "vms/7".parse().unwrap();
        let decision = deletion::plan(node.data(), &address).unwrap();
        assert_eq!(deletion::propose(node.data(), &address, decision).await, Ok(true));

        let vms = vms::Vms::on(node.data().clone());
        let run = async || vms.run("7", "ash", Duration::from_secs(600), Duration::ZERO).await;
        assert_eq!(run().await, Err(VmError::Deleted("7".to_owned())));
        node.write(vec![DocumentWrite::new(address, WriteBody::Delete)], Durability::Memory).await.unwrap();
        node.vms().create("7", &spec).await.unwrap();
        run().await.unwrap();
    }
}

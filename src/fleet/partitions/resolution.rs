//! Describes how a conflict between the sides of a partition was resolved. The node first checks its list of conflicts.
//! If the conflict is no longer listed, the node reads the conflict's *note*: the document `conflicts/<id>`.

pub use folkmoot_base::partitions::PartitionConflict;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::conflicts::escalation;
use folkmoot_core::engine::partition::ConflictRef;

/// The maximum size of a value in a report, measured as JSON text. Larger values are left out.
pub const VALUE_BYTES_MAX: usize = 256;
/// The status of a conflict that was ended by an ordinary write. Such a conflict is not listed and has no note.
const WRITTEN: &str = "written_since";

/// Describes the conflict from this node's replicated state.
pub fn report(reference: &ConflictRef, replica: &Replica) -> PartitionConflict {
    let ConflictRef { id, document, field } = reference.clone();
    let mut reported =
        PartitionConflict { id, document, field, status: WRITTEN.to_owned(), by: None, policy: None, value: None };
    match replica.conflicts().get(&reference.id) {
        Some(conflict) => fill_from_conflict(&mut reported, &conflict),
        None => fill_from_note(&mut reported, replica),
    }
    reported.value.take_if(|value| value.to_string().len() > VALUE_BYTES_MAX);
    reported
}

fn fill_from_conflict(reported: &mut PartitionConflict, conflict: &Conflict) {
    reported.status = conflict.status.name().to_owned();
    reported.by = conflict.resolver.map(str::to_owned);
    reported.policy.clone_from(&conflict.policy);
    reported.value = conflict.value.clone().filter(|_| !conflict.status.waits());
}

fn fill_from_note(reported: &mut PartitionConflict, replica: &Replica) {
    let Some(note) = replica.view(&format!("{}/{}", escalation::COLLECTION, reported.id)) else { return };
    let text = |key: &str| note.fields.get(key)?.as_str().map(str::to_owned);
    reported.status = text("status").unwrap_or_else(|| WRITTEN.to_owned());
    // If a conflict was reopened or undone, its note names two people. Show the person who acted last. This name is
    // in `reopened_by` or `undone_by`.
    reported.by = text(&format!("{}_by", reported.status)).or_else(|| text("by"));
    reported.policy = text("policy");
    reported.value = note.fields.get("value").filter(|_| reported.status != "reopened").cloned();
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::test_cluster::TestCluster;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_reopened_conflict_shows_who_reopened_it_and_has_no_value() {
        let mut world = TestCluster::new(1);
        let note = |status: &str| json!({ "status": status, "by": "ada", "reopened_by": "bob", "value": "ash" });
        world.put(0, "conflicts/c1", note("resolved"));
        world.put(0, "conflicts/c2", note("reopened"));
        let reports = ["c1", "c2"].map(|id| {
            let reference = ConflictRef { id: id.to_owned(), document: "vms/7".to_owned(), field: None };
            let reported = report(&reference, world.replica(0));
            (reported.by.unwrap_or_default(), reported.value)
        });
        assert_eq!(reports, [("ada".to_owned(), Some(json!("ash"))), ("bob".to_owned(), None)]);
    }
}

//! Describes how a conflict between the sides of a partition was resolved. The node first checks its list of conflicts.
//! If the conflict is no longer listed, the node reads the conflict's *note*: the document `conflicts/<id>`.

use std::collections::BTreeSet;

use folkmoot_base::conflict::Sibling;
use folkmoot_base::conflict_reason;
use folkmoot_base::partitions::ConflictWrite;
pub use folkmoot_base::partitions::PartitionConflict;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, excerpt};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::conflicts::escalation;
use folkmoot_core::engine::partition::ConflictRef;
use serde::Deserialize;
use serde_json::{Map, Value as Json};

/// The maximum size of a value in a report, measured as JSON text. A report has only an excerpt of a larger one.
const VALUE_BYTES_MAX: usize = 256;
/// The status of a conflict that was ended by an ordinary write. Such a conflict is not listed and has no note.
const WRITTEN: &str = "written_since";

/// Describes the conflicts of a partition, sorted by document and field.
///
/// A conflict gets a new id with each further value, as when three sides meet one after the other. Its earlier ids look
/// like conflicts that a write has ended, so they are left out.
pub fn reports(references: &[ConflictRef], replica: &Replica) -> Vec<PartitionConflict> {
    let mut all = Vec::from_iter(references.iter().map(|reference| report(reference, replica)));
    all.sort_by_cached_key(|it| (it.document.clone(), it.field.clone(), it.status == WRITTEN));
    let mut fields = BTreeSet::new();
    all.retain(|it| {
        let is_first = it.field.clone().is_none_or(|field| fields.insert((it.document.clone(), field)));
        is_first || it.status != WRITTEN
    });
    all
}

/// Describes the conflict from this node's replicated state.
fn report(reference: &ConflictRef, replica: &Replica) -> PartitionConflict {
    let ConflictRef { id, document, field } = reference.clone();
    let mut reported = PartitionConflict {
        id,
        document,
        field,
        status: WRITTEN.to_owned(),
        by: None,
        policy: None,
        value: None,
        excerpt: None,
        deleted_by: Vec::new(),
        writes: Vec::new(),
        why: conflict_reason::of_record(&Map::new()),
    };
    match replica.conflicts().get(&reference.id) {
        Some(conflict) => fill_from_conflict(&mut reported, &conflict),
        None => fill_from_note(&mut reported, replica),
    }
    let written = shorten_writes(&mut reported.writes);
    reported.excerpt = take_excerpt(&mut reported.value, &written);
    reported
}

/// Replaces each long value by an excerpt. Returns the whole values.
pub(super) fn shorten_writes(writes: &mut [ConflictWrite]) -> Vec<Json> {
    let written = Vec::from_iter(writes.iter().filter_map(|write| write.value.clone()));
    for write in writes {
        write.excerpt = take_excerpt(&mut write.value, &written);
    }
    written
}

fn take_excerpt(value: &mut Option<Json>, rivals: &[Json]) -> Option<String> {
    let long = value.take_if(|value| value.to_string().len() > VALUE_BYTES_MAX)?;
    Some(excerpt(&long, &Vec::from_iter(rivals), SHORT_CHARS_MAX))
}

fn write_of(sibling: &Sibling) -> ConflictWrite {
    let node = sibling.replica.split('/').next().unwrap_or_default().to_owned();
    ConflictWrite { node, at_ms: sibling.at, value: Some(sibling.own_value().clone()), excerpt: None }
}

fn fill_from_conflict(reported: &mut PartitionConflict, conflict: &Conflict) {
    reported.status = conflict.status.name().to_owned();
    reported.by = conflict.resolver.map(str::to_owned);
    reported.policy.clone_from(&conflict.policy);
    reported.value = conflict.value.clone().filter(|_| !conflict.status.waits());
    reported.writes = conflict.siblings.iter().map(write_of).collect();
    reported.why = conflict_reason::of_current(conflict);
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
    let siblings = note.fields.get("siblings").and_then(|siblings| Vec::<Sibling>::deserialize(siblings).ok());
    reported.writes = siblings.iter().flatten().map(write_of).collect();
    reported.why = conflict_reason::of_record(&note.fields);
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

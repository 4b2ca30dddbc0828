//! Describes how a conflict between the sides of a partition was resolved. The node first checks its list of conflicts.
//! If the conflict is no longer listed, the node reads the conflict's *note*: the document `conflicts/<id>`.

use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::conflicts::escalation;
use folkmoot_core::engine::partition::ConflictRef;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

/// The maximum size of a value in a report, measured as JSON text. Larger values are left out.
pub const VALUE_BYTES_MAX: usize = 256;
/// The status of a conflict that was ended by an ordinary write. Such a conflict is not listed and has no note.
const WRITTEN: &str = "written_since";

/// A conflict, and its current state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PartitionConflict {
    /// Identifies the conflict.
    pub id: String,
    /// The document, as `collection/id`.
    pub document: String,
    /// The field, if the conflict is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// A conflict that is still listed is `settled`, `open`, `no_quorum` or `unresolved`. Afterwards, the status comes
    /// from the document `conflicts/<id>`: `resolved`, `undone`, `reopened` or `escalated`. If this document does not
    /// exist, the status is `written_since`.
    pub status: String,
    /// The resolver, or the author of the resolution.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The policy that chose the resolver, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The value that was chosen, if it is short.
    #[serde(
        default,
        deserialize_with = "folkmoot_core::document::view::present",
        skip_serializing_if = "Option::is_none"
    )]
    pub value: Option<Json>,
}

impl PartitionConflict {
    /// Describes the conflict from this node's replicated state.
    pub fn of(reference: &ConflictRef, replica: &Replica) -> Self {
        let ConflictRef { id, document, field } = reference.clone();
        let mut reported =
            Self { id, document, field, status: WRITTEN.to_owned(), by: None, policy: None, value: None };
        match replica.conflicts().get(&reference.id) {
            Some(conflict) => reported.take_listed(conflict),
            None => reported.take_noted(replica),
        }
        reported.value.take_if(|value| value.to_string().len() > VALUE_BYTES_MAX);
        reported
    }

    fn take_listed(&mut self, conflict: &Conflict) {
        self.status = conflict.status.name().to_owned();
        self.by = conflict.resolver.map(str::to_owned);
        self.policy.clone_from(&conflict.policy);
        self.value = conflict.value.clone().filter(|_| !conflict.status.waits());
    }

    fn take_noted(&mut self, replica: &Replica) {
        let Some(note) = replica.view(&format!("{}/{}", escalation::COLLECTION, self.id)) else { return };
        let text = |key: &str| note.fields.get(key)?.as_str().map(str::to_owned);
        self.status = text("status").unwrap_or_else(|| WRITTEN.to_owned());
        // If a conflict was reopened or undone, its note names two people. Show the person who acted last. This name is
        // in `reopened_by` or `undone_by`.
        self.by = text(&format!("{}_by", self.status)).or_else(|| text("by"));
        self.policy = text("policy");
        self.value = note.fields.get("value").filter(|_| self.status != "reopened").cloned();
    }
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
        let told = ["c1", "c2"].map(|id| {
            let reference = ConflictRef { id: id.to_owned(), document: "vms/7".to_owned(), field: None };
            let reported = PartitionConflict::of(&reference, world.replica(0));
            (reported.by.unwrap_or_default(), reported.value)
        });
        assert_eq!(told, [("ada".to_owned(), Some(json!("ash"))), ("bob".to_owned(), None)]);
    }
}

//! Simulates people who resolve the conflicts that their node lists. They later reopen some of these conflicts.

use std::collections::BTreeSet;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::document::Address;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::plan::{Edit, Write};
use serde_json::Value as Json;

use super::laws;
use super::oracle::counter::is_tally;
use super::oracle::wrong;
use super::probe::Probe;
use super::workload::ConflictAction;
use super::world::World;

/// Other oracles must know each write to these collections.
const LEFT_ALONE: [&str; 4] = [laws::COLLECTION, "vms", "workers", "disputes"];
/// Maximum number of resolved conflicts that can be reopened.
const RESOLVED_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct ConflictActions {
    /// Conflicts that clients resolved, and may reopen.
    resolved: Vec<Conflict>,
}

/// A planned write that resolves or reopens a conflict. The writing node must show the result at once.
#[derive(Debug)]
pub struct Planned {
    pub write: (Address, Write),
    action: ConflictAction,
    conflict: Conflict,
    /// The value that resolves the conflict.
    value: Json,
}

impl ConflictActions {
    pub(super) fn plan(&mut self, world: &mut World, home: usize, action: ConflictAction) -> Option<Planned> {
        let conflict = match action {
            ConflictAction::Reopen => self.resolved.pop()?,
            ConflictAction::Settle => {
                let replica = world.hosts[home].replica()?;
                let is_left_alone = |name: &str| LEFT_ALONE.contains(&collection_of(name)) || is_tally(name);
                let is_free = |it: &Conflict| !it.siblings.is_empty() && !is_left_alone(&it.document);
                let listed = replica.conflicts().in_single_documents().map(|listed| listed.unpack());
                let open: Vec<Conflict> = listed.filter(is_free).collect();
                world.rng.pick(&open)?.clone()
            }
        };
        // Skip keys of maps. They are resolved in the same way, one level deeper.
        let field = conflict.field.clone().filter(|field| !field.contains('.'))?;
        let value = world.rng.pick(&conflict.siblings)?.value.clone();
        let edits = match action {
            ConflictAction::Settle => {
                let collection = conflict.document.split('/').next().unwrap_or_default();
                let (schema, _) = world.hosts[home].replica()?.schemas().of(collection);
                schema.overrule(field, None, value.clone())
            }
            ConflictAction::Reopen => {
                let values = conflict.siblings.iter().map(|sibling| sibling.value.clone()).collect();
                vec![Edit::Siblings { field, key: None, values }]
            }
        };
        let address = Address::parse(&conflict.document).ok()?;
        Some(Planned { write: (address, Write::Edits(edits)), action, conflict, value })
    }

    /// Checks the result of a conflict action that the node accepted.
    pub(super) fn check(&mut self, world: &mut World, home: usize, planned: Planned) {
        let Planned { action, conflict, value, .. } = planned;
        let Some(replica) = world.hosts[home].replica() else { return };
        // The node may not have updated its list of conflicts since the write, because a step checks only a limited
        // number of documents. Reads are always up to date. Another check covers them.
        if replica.conflicts().is_behind() {
            return;
        }
        let field = conflict.field.as_deref().unwrap_or_default();
        let listed = replica.conflicts().of_register(&conflict.document, field);
        let Some(view) = replica.view(&conflict.document) else { return };
        let text = match action {
            ConflictAction::Settle if !reads_as(view.fields.get(field), &value) || listed.is_some() => Some(format!(
                "{} {field} was resolved with {value}, but reads return {:?}",
                conflict.document,
                view.fields.get(field)
            )),
            ConflictAction::Settle => {
                world.probes.reached(Probe::SettledByPerson);
                self.resolved.push(conflict);
                if self.resolved.len() > RESOLVED_MAX {
                    self.resolved.remove(0);
                }
                None
            }
            ConflictAction::Reopen => {
                let values = |siblings: &[folkmoot_core::document::Sibling]| {
                    siblings.iter().map(|sibling| sibling.value.clone()).collect::<Vec<_>>()
                };
                let now = view.siblings.get(field).map(|siblings| values(siblings)).unwrap_or_default();
                let restored = now == values(&conflict.siblings);
                world.probes.reached_if(Probe::Reopened, restored);
                (!restored).then(|| format!("{} {field} was reopened, but its siblings are {now:?}", conflict.document))
            }
        };
        if let Some(text) = text {
            world.record_verdict(home, wrong("conflicts", text));
        }
    }
}

/// True if a field shows the written value. A set may show its elements in another order.
fn reads_as(shown: Option<&Json>, written: &Json) -> bool {
    let elements = |json: &Json| Some(json.as_array()?.iter().map(Json::to_string).collect::<BTreeSet<_>>());
    shown.is_some_and(|shown| shown == written || elements(shown).is_some_and(|shown| Some(shown) == elements(written)))
}

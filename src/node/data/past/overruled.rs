//! Finds the values of a past write that readers did not get, because a concurrent write won.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_contract::OverruledValue;
use folkmoot_core::clock::{HybridTime, NodeId, ReplicaId};
use folkmoot_core::document::{Document, DocumentView, EntryRef, path};
use folkmoot_core::history::archive::{ArchiveView, ArchivedChange, competes};
use serde_json::Value;

use super::versions::written_fields;
use crate::data::DataNode;
use crate::runtime::names::member_name;

/// The writes that were siblings in some version, each by its replica and its time in ms, with the nodes of the other
/// siblings. This adds the conflicts that no single cell shows: in `json` fields, and between assignments of a counter.
#[derive(Default)]
pub(super) struct Rivals(BTreeMap<(ReplicaId, u64), BTreeSet<NodeId>>);

impl Rivals {
    pub fn add_siblings(&mut self, version: &DocumentView) {
        for siblings in version.siblings.values() {
            let writes = siblings.iter().filter_map(|it| Some((it.replica.parse::<ReplicaId>().ok()?, it.at)));
            let writes = Vec::from_iter(writes);
            for write in &writes {
                let others = writes.iter().filter(|other| other.0 != write.0).map(|other| other.0.node);
                self.0.entry(*write).or_default().extend(others);
            }
        }
    }

    pub fn of(&self, write: &ArchivedChange) -> impl Iterator<Item = NodeId> {
        self.0.get(&(write.writer, write.at.ms())).into_iter().flatten().copied()
    }
}

/// `document` is the state just after `write`, and `shown` is what readers get of it, unless it is deleted.
pub(super) fn overruled_values(
    node: &DataNode,
    archive: &ArchiveView,
    write: &ArchivedChange,
    document: &Document,
    shown: Option<&DocumentView>,
) -> Vec<OverruledValue> {
    let slot = archive.replica_table().slot(&write.writer);
    let is_of_writer = |entry: &EntryRef<'_>| Some(entry.dot.slot()) == slot;
    if shown.is_some() && document.cells().flat_map(|cell| cell.entries()).all(|entry| is_of_writer(&entry)) {
        return Vec::new();
    }
    let is_own =
        |key: &[u8], entry: &EntryRef<'_>| entry.at == write.at && is_of_writer(entry) && competes(key, entry.value);
    let written = written_fields(node, &write.document, document, is_own).into_iter().flatten();
    let is_shown = |field: &str, value: &Value| shown.is_some_and(|shown| includes(shown.fields.get(field), value));
    let mut lost = Vec::from_iter(written.filter(|(field, value)| !is_shown(field, value)));
    if let Some(shown) = shown {
        let mut more = lost_siblings(shown, &write.writer.to_string(), write.at);
        more.retain(|(register, _)| lost.iter().all(|(field, _)| *field != path::field(register)));
        lost.extend(more);
    }
    let by = member_name(&node.inner.replica.read(), &write.writer.node);
    lost.into_iter().map(|(field, value)| OverruledValue { field, by: by.clone(), value }).collect()
}

/// An assignment of a counter and an edit of a `json` field are no whole values, so only their siblings tell what was
/// written. Returns each with its path.
fn lost_siblings(shown: &DocumentView, replica: &str, at: HybridTime) -> Vec<(String, Value)> {
    let mut lost = Vec::new();
    for (register, siblings) in &shown.siblings {
        let Some(own) = siblings.iter().find(|it| it.replica == replica && it.at == at.ms()) else { continue };
        let is_lost = match shown.overruled.get(register) {
            Some(changes) => changes.iter().any(|change| change.dots.contains(&own.dot)),
            None => !includes(path::get(&shown.fields, register), &own.value),
        };
        lost.extend(is_lost.then(|| (register.clone(), own.own_value().clone())));
    }
    lost
}

/// True if readers find `written` in `shown`, also if it was merged with other values or is listed beside them.
fn includes(shown: Option<&Value>, written: &Value) -> bool {
    match (shown, written) {
        (Some(shown), _) if shown == written => true,
        (Some(Value::Object(shown)), Value::Object(written)) => {
            written.iter().all(|(key, value)| includes(shown.get(key), value))
        }
        (Some(Value::Array(shown)), _) if shown.contains(written) => true,
        (Some(Value::Array(shown)), Value::Array(written)) => {
            !written.is_empty() && written.iter().all(|element| shown.contains(element))
        }
        _ => false,
    }
}

//! Decides which values a restore to a past state writes into one document. Some fields must keep their present values,
//! such as those that a quorum decides or whose type can only grow, and some documents must not be touched at all.

use std::collections::BTreeSet;

use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::{Address, DocumentView, Field, Schema};
use folkmoot_fleet::tasks::{Outcome, Task};
use folkmoot_fleet::{tasks, vms, workers};
use serde_json::{Map, Value as Json};

use crate::data::reserved::is_revocation;
use crate::runtime::names::is_system;

/// The past and the present version of one document, from which a restore works out what it may write. A version is
/// `None` if the document does not exist at that time.
pub(super) struct PastAndLive<'a> {
    pub address: &'a Address,
    pub schema: &'a Schema,
    pub past: Option<&'a DocumentView>,
    pub live: Option<&'a DocumentView>,
    /// The fields without history.
    pub omitted: &'a BTreeSet<String>,
    /// True if the request names the collection.
    pub is_named: bool,
}

/// The content that a restore gives one document: its past values, except in the fields that cannot go back.
#[derive(Default)]
pub(super) struct RestoreTarget {
    /// `None` deletes the document.
    pub fields: Option<Map<String, Json>>,
    /// The fields that do not get their past values, each with the reason.
    pub kept: Vec<(String, &'static str)>,
}

impl PastAndLive<'_> {
    /// The reason why a restore must not write the document at all.
    pub fn refusal(&self) -> Option<&'static str> {
        let collection = self.address.collection();
        match (self.past, self.live) {
            _ if !self.is_named && is_system(collection) => Some("a system collection is restored only if you name it"),
            (None, Some(_)) if self.is_running_vm() => Some("not deleted, because the VM is running"),
            // Otherwise a second restore could create the token again, as it was before its revocation.
            (None, Some(live)) if live.fields.keys().any(|field| is_revocation(self.address, field, &live.fields)) => {
                Some("not deleted, because a revocation is final")
            }
            (None, Some(live)) if !live.decided.is_empty() => Some("not deleted, because a quorum decided its fields"),
            (None, Some(live)) if live.fields.keys().any(|field| self.omitted.contains(field)) => {
                Some("not deleted, because it has fields without history")
            }
            (None, Some(live)) if self.is_task() && has_attempts(live) => Some("not deleted, because the task has run"),
            (Some(past), None) if self.is_task() && (past.fields.contains_key("state") || has_succeeded(past)) => {
                Some("not created, because the task would run again")
            }
            _ => None,
        }
    }

    pub fn target(&self) -> RestoreTarget {
        let Some(past) = self.past else { return RestoreTarget::default() };
        let is_vm = self.address.collection() == vms::COLLECTION;
        let mut wanted = if is_vm { vms::restored(past.fields.clone()) } else { past.fields.clone() };
        let names: BTreeSet<String> = self.views().flat_map(|view| view.fields.keys()).cloned().collect();
        let mut kept = Vec::new();
        for name in names {
            let old = wanted.remove(&name);
            let live = self.live.and_then(|live| live.fields.get(&name));
            let (value, reason) = match self.protection(&name) {
                Some(reason) => (live.cloned(), reason),
                None if old.as_ref() != past.fields.get(&name) => (old, "a restore does not start a VM"),
                None => (nearest(self.schema.field(&name), old, live), "the type of the field cannot go back"),
            };
            if value.as_ref() != past.fields.get(&name) && !self.omitted.contains(&name) {
                kept.push((name.clone(), reason));
            }
            wanted.extend(value.map(|value| (name, value)));
        }
        RestoreTarget { fields: Some(wanted), kept }
    }

    /// The reason why a field keeps its present value.
    fn protection(&self, name: &String) -> Option<&'static str> {
        let is_declared = self.schema.field(name).is_some_and(|field| field.kind == FieldKind::Quorum);
        let reasons = [
            (self.omitted.contains(name), "the field has no history"),
            (is_declared || self.views().any(|view| view.decided.contains(name)), "only a quorum can change the field"),
            (vms::OF_ITS_HOST.contains(&name.as_str()) && self.is_running_vm(), "the VM is running"),
            (self.live.is_some_and(|live| is_revocation(self.address, name, &live.fields)), "a revocation is final"),
            (
                self.address.collection() == workers::COLLECTION && workers::is_self_reported(name),
                "only the worker can change the field",
            ),
            (tasks::OF_PREREQUISITES.contains(&name.as_str()) && self.has_prerequisites(), "it is set at the creation"),
            (name == tasks::OFFLINE && self.is_task() && self.live.is_some(), "it is set at the creation"),
            (name == tasks::ATTEMPTS && self.is_task(), "only the nodes record attempts"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    fn is_task(&self) -> bool {
        self.address.collection() == tasks::COLLECTION
    }

    /// The past version may be an earlier task with the same id.
    fn has_prerequisites(&self) -> bool {
        let is_live_task = self.is_task() && self.live.is_some();
        is_live_task && self.views().any(|view| view.fields.contains_key(tasks::AFTER))
    }

    fn is_running_vm(&self) -> bool {
        self.address.collection() == vms::COLLECTION && self.live.is_some_and(|live| vms::has_host(&live.fields))
    }

    fn views(&self) -> impl Iterator<Item = &DocumentView> {
        self.past.into_iter().chain(self.live)
    }
}

/// An offline task can have attempts before the voters have decided anything about it.
fn has_attempts(task: &DocumentView) -> bool {
    !Task::of("", &task.fields, Vec::new()).attempts.is_empty()
}

fn has_succeeded(task: &DocumentView) -> bool {
    let attempts = Task::of("", &task.fields, Vec::new()).attempts;
    attempts.iter().any(|attempt| attempt.outcome == Outcome::Done && !attempt.of_other_task)
}

/// The value closest to `past` that a write can give a field that now has the value `live`.
fn nearest(field: Option<&Field>, past: Option<Json>, live: Option<&Json>) -> Option<Json> {
    let (Some(field), Some(live)) = (field, live) else { return past };
    field.nearest_value(past, live)
}

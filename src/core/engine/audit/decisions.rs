//! Writes audit records for changes to policies, schemas and *conflict notes*. A note is the document `conflicts/<id>`,
//! which says how a conflict was decided or escalated. Each node records a change when it receives the change. The
//! record names the author, and refers to the state before the change.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value as Json, json};

use super::events::{MANUAL, NODES_MAX, excerpt_if_long, nodes_of_replicas, text_field, without_empty_fields};
use super::log::abbreviated;
use super::{Audit, AuditContext};
use crate::clock::{Dot, HybridTime, NodeId};
use crate::conflict::Conflict;
use crate::conflict::knowledge::is_knowledge_conflict;
use crate::conflict::policy::To;
use crate::document::CellRef;
use crate::document::address::{collection_of, split_name};
use crate::document::collections::TOKENS;
use crate::document::excerpt::{cells_of_register, unit_of_reading};
use crate::document::expiry::MARK_KEY;
use crate::document::view::EXISTENCE_KEY;
use crate::engine::conflicts::escalation::{COLLECTION, ESCALATED};
use crate::history::audit::detail::{BEFORE, NODES, STAMPS, STRATEGY, VALUE};
use crate::history::audit::rollback::MARK_REPLICAS_MAX;
use crate::history::audit::{Kind, RollbackMark};
use crate::history::authors::has_authors;

impl Audit {
    /// Records the change if the document is a policy, a schema, a token or a conflict note.
    pub(in crate::engine) fn record_document(&mut self, name: &Arc<str>, cx: &mut AuditContext<'_>) {
        if !self.is_recording {
            return;
        }
        match split_name(name) {
            Some((COLLECTION, id)) => self.record_decision(id, name, cx),
            Some(("policies" | "schemas", _)) => self.record_definition(name, cx),
            Some((TOKENS, _)) => self.record_token(name, cx),
            _ => {}
        }
    }

    fn record_decision(&mut self, id: &str, name: &Arc<str>, cx: &mut AuditContext<'_>) {
        let Some(decision) = decision_of(id, cx) else { return };
        let kind = match decision.get("status").and_then(Json::as_str) {
            Some("resolved") => Kind::Resolved,
            Some("reopened") => Kind::Reopened,
            Some("undone") => Kind::Undone,
            Some(ESCALATED) => return self.record_escalated(id, name, &decision, cx),
            _ => return,
        };
        // If a decision was taken back, the note names two people. Record the person who took the decision back.
        let by = match kind {
            Kind::Reopened => text_field(&decision, "reopened_by"),
            Kind::Undone => text_field(&decision, "undone_by").or_else(|| text_field(&decision, "by")),
            _ => text_field(&decision, "by"),
        };
        let writer = writer_of(name, cx).map(|node| node.to_string());
        let document = text_field(&decision, "document");
        let field = text_field(&decision, "field");
        let before = mark_before(&[name, document.as_deref().unwrap_or_default()], cx);
        let outcome = match kind {
            Kind::Resolved => "decided",
            Kind::Reopened => "reopened",
            _ => "undone",
        };
        self.counts.count_resolution(MANUAL, outcome);
        let siblings = decision.get("siblings").and_then(Json::as_array);
        let replicas = siblings.into_iter().flatten().filter_map(|sibling| sibling["replica"].as_str());
        let rivals = Vec::from_iter(siblings.into_iter().flatten().map(|sibling| &sibling["value"]));
        let detail = json!({
            STRATEGY: MANUAL, "excerpt": decision.get("value").and_then(|value| excerpt_if_long(value, &rivals)),
            VALUE: decision.get("value").map(abbreviated), "how": decision.get("how").map(abbreviated),
            NODES: nodes_of_replicas(replicas), "dot": decision.get("dot"), "written_at": writer,
            BEFORE: before.map(|mark| mark.to_value()),
        });
        let mut entry = self.entry(kind, cx.now).conflict(id);
        entry.document = document;
        entry.field = field;
        entry.actor = by.or(writer).unwrap_or(entry.actor);
        self.record(entry.detail(without_empty_fields(detail)), cx);
    }

    /// Records an escalation. The note contains the action and the policy.
    fn record_escalated(&mut self, id: &str, name: &Arc<str>, note: &Map<String, Json>, cx: &mut AuditContext<'_>) {
        let Some(to) = text_field(note, "to").and_then(|to| To::named(&to)) else { return };
        let writer = writer_of(name, cx).map(|node| node.to_string());
        self.counts.count_resolution(to.name(), ESCALATED);
        let mut entry = self.entry(Kind::Escalated, cx.now).conflict(id);
        entry.document = text_field(note, "document");
        entry.field = text_field(note, "field");
        entry.actor = text_field(note, "by").or_else(|| writer.clone()).unwrap_or(entry.actor);
        let detail = json!({
            "to": to.name(), "policy": note.get("policy"), "noted_ms": note.get("at_ms"), "written_at": writer,
        });
        self.record(entry.detail(without_empty_fields(detail)), cx);
    }

    fn record_definition(&mut self, name: &Arc<str>, cx: &mut AuditContext<'_>) {
        let view = cx.documents.view(name);
        let definition = view.as_ref().and_then(|view| view.fields.get(crate::engine::schemas::DEFINITION));
        let hash = definition.map(|json| blake3::hash(json.to_string().as_bytes()).to_hex()[..32].to_owned());
        let before = mark_before(&[name], cx).map(|mark| mark.to_value());
        let mut entry = self.entry(Kind::PolicyChanged, cx.now).document(&**name);
        entry.actor = writer_of(name, cx).map_or(entry.actor, |node| node.to_string());
        let detail = json!({
            "definition": definition.map(abbreviated), "hash": hash, "removed": definition.is_none(), BEFORE: before,
            STAMPS: stamp_of_last_write(name, cx),
        });
        self.record(entry.detail(without_empty_fields(detail)), cx);
    }
}

pub(super) fn decision_of(id: &str, cx: &AuditContext<'_>) -> Option<Map<String, Json>> {
    Some(cx.documents.view(&decision_name(id))?.fields)
}

/// The newest op of a document.
fn newest_of(name: &str, cx: &AuditContext<'_>) -> Option<(Dot, HybridTime)> {
    newest_in(cx.documents.state.document(name)?.cells(), cx)
}

fn newest_in<'c>(cells: impl Iterator<Item = CellRef<'c>>, cx: &AuditContext<'_>) -> Option<(Dot, HybridTime)> {
    let entries = cells.flat_map(|cell| cell.entries());
    let rank = |entry: &crate::crdt::cell::EntryRef<'_>| {
        (entry.at, *cx.documents.state.replica_table().id(entry.dot.slot()), entry.dot.seq())
    };
    entries.max_by_key(rank).map(|entry| (entry.dot, entry.at))
}

/// The node that last wrote this document.
pub(super) fn writer_of(name: &str, cx: &AuditContext<'_>) -> Option<NodeId> {
    newest_of(name, cx).map(|(dot, _)| cx.documents.state.replica_table().id(dot.slot()).node)
}

/// The cells of a conflict's register, and those that say whether its document exists. A broken rule has no register,
/// so for that it is all cells of the document.
fn cells_of_conflict<'c>(conflict: &Conflict, cx: &'c AuditContext<'_>) -> Vec<CellRef<'c>> {
    let name = &conflict.document;
    let Some(document) = cx.documents.state.document(name) else { return Vec::new() };
    let Some(register) = conflict.field.as_deref().filter(|_| !is_knowledge_conflict(name)) else {
        return document.cells().collect();
    };
    let paths = cx.documents.schemas.of(collection_of(name)).0.register_names(register);
    let of_register = paths.iter().flat_map(|path| cells_of_register(document, unit_of_reading(document, path)));
    let of_document = [EXISTENCE_KEY, MARK_KEY].into_iter().filter_map(|key| document.cell(key));
    of_register.chain(of_document).collect()
}

/// The node that last wrote the [cells of a conflict](cells_of_conflict), and the [`STAMPS`] of that write.
pub(super) fn write_that_ended(conflict: &Conflict, cx: &AuditContext<'_>) -> (Option<NodeId>, Vec<u64>) {
    let newest = newest_in(cells_of_conflict(conflict, cx).into_iter(), cx);
    let writer = newest.map(|(dot, _)| cx.documents.state.replica_table().id(dot.slot()).node);
    (writer, stamps(&conflict.document, newest.map(|(_, at)| at)))
}

pub(super) fn stamp_of_last_write(name: &str, cx: &AuditContext<'_>) -> Vec<u64> {
    stamps(name, newest_of(name, cx).map(|(_, at)| at))
}

/// A sibling has its time only in milliseconds, so the exact stamps come from the document.
pub(super) fn stamps_of_siblings(conflict: &Conflict, cx: &AuditContext<'_>) -> Vec<u64> {
    if conflict.siblings.is_empty() {
        return Vec::new();
    }
    let mut found = Vec::new();
    for entry in cells_of_conflict(conflict, cx).into_iter().flat_map(|cell| cell.entries()) {
        let dot = || format!("{}:{}", cx.documents.state.replica_table().id(entry.dot.slot()), entry.dot.seq());
        if conflict.siblings.iter().take(NODES_MAX).any(|it| it.at == entry.at.ms() && it.dot == dot()) {
            found.push(entry.at);
        }
    }
    stamps(&conflict.document, found)
}

/// The value for [`STAMPS`]. It is empty if the history names no authors for this document.
fn stamps(name: &str, writes: impl IntoIterator<Item = HybridTime>) -> Vec<u64> {
    if !has_authors(collection_of(name)) {
        return Vec::new();
    }
    BTreeSet::from_iter(writes).into_iter().map(|at| at.0).collect()
}

/// Returns a mark for the state just before the latest transaction that wrote `names[0]`.
///
/// All ops of a transaction have the same replica and timestamp. This function searches all documents in `names`
/// for these ops. The op with the lowest seq is the start of the transaction.
pub(super) fn mark_before(names: &[&str], cx: &AuditContext<'_>) -> Option<RollbackMark> {
    let (newest, at) = newest_of(names.first()?, cx)?;
    let documents = names.iter().filter_map(|name| cx.documents.state.document(name));
    let entries = documents.flat_map(|document| document.cells()).flat_map(|cell| cell.entries());
    let same = entries.filter(|entry| entry.at == at && entry.dot.slot() == newest.slot());
    let first = same.map(|entry| entry.dot.seq()).min()?;
    let clock = cx.documents.state.clock().iter().map(|(slot, seq)| {
        let seq = if slot == newest.slot() { seq.min(first - 1) } else { seq };
        (*cx.documents.state.replica_table().id(slot), seq)
    });
    // One row too many is enough to make the mark leave out its clock.
    let clock = clock.filter(|(_, seq)| *seq > 0).take(MARK_REPLICAS_MAX + 1);
    Some(RollbackMark::new(HybridTime(at.0.saturating_sub(1)), clock.collect()))
}

pub(super) fn decision_name(id: &str) -> String {
    format!("{COLLECTION}/{id}")
}

//! Records concurrent values in the ledger.

use std::sync::Arc;

use serde_json::Value as Json;

use super::{Conflicts, Context, Documents, Finding};
use crate::clock::Dot;
use crate::conflict::knowledge::DISPUTES;
use crate::crdt::collaborative::generations;
use crate::crdt::{FieldKind, Live, Value, map};
use crate::document::address::collection_of;
use crate::document::collections::{MAILBOXES, REPEATS};
use crate::document::view::print_dot;
use crate::document::{CellKey, EntryRef, Sibling, leftovers, path, reading};
use crate::engine::state::NewSibling;
use crate::engine::{Mutant, Now};
use crate::history::ledger::Entry;

/// The rule in the ledger for an edit that lost against a removal.
const REMOVED: &str = "removed";

impl Conflicts {
    /// Records new concurrent values in the ledger.
    pub(super) fn record_siblings(&mut self, cx: &mut Context<'_>) {
        if !self.noted.edited_fields.is_empty() {
            std::mem::take(&mut self.noted.edited_fields)
                .iter()
                .for_each(|(name, field)| self.enter_edits(name, field, cx));
        }
        if self.noted.siblings.is_empty() && self.noted.mixed.is_empty() {
            return;
        }
        let mut siblings = std::mem::take(&mut self.noted.siblings);
        // Readers of these collections use all concurrent values. So no value is overruled. Listing them would flood
        // the ledger.
        siblings.retain(|sibling| ![MAILBOXES, REPEATS, DISPUTES].contains(&collection_of(&sibling.document)));
        let with_registers = |name: Arc<str>| cx.state.mixed_registers(&name).map(|registers| (name, registers));
        let mixed = Vec::from_iter(std::mem::take(&mut self.noted.mixed).into_iter().filter_map(with_registers));
        if siblings.is_empty() && mixed.is_empty() {
            return;
        }
        for (document, registers) in mixed {
            self.enter_mixed(&document, &registers, cx);
        }
        for sibling in siblings {
            if cx.config.planted(Mutant::LedgerForgets) && sibling.dot.seq().is_multiple_of(2) {
                continue;
            }
            if let Some(kind) = CellKey::decode(&sibling.key).and_then(|key| FieldKind::from_tag(key.tag)) {
                self.findings.push_back(Finding::Merged(kind));
            }
            if let Some(entry) = self.reader(cx).entry_of(&sibling, cx.now) {
                self.ledger.enter(entry, &mut self.rows);
            }
        }
        cx.out.commit.touch();
    }

    /// See [`Documents::has_unnoted_siblings`].
    pub(super) fn record_unnoted_siblings(&mut self, name: &Arc<str>, cx: &mut Context<'_>) {
        let schema = cx.schemas.of(collection_of(name)).0.clone();
        let Some(document) = cx.state.document(name).cloned() else { return };
        let (gathered, rows) = (schema.gather(&document), self.rows.put.len());
        let cells = schema.strays(&document).filter_map(|(key, _)| gathered.cell(&key));
        for sibling in cells.flat_map(|cell| NewSibling::all_of(name, cell)) {
            if let Some(entry) = self.reader(cx).entry_of(&sibling, cx.now) {
                self.ledger.enter(entry, &mut self.rows);
            }
        }
        let listed = self.of(name).iter().filter_map(|conflict| conflict.field.as_deref());
        let registers: Vec<Box<str>> = listed.map(Box::from).collect();
        self.enter_mixed(name, &registers, cx);
        if self.rows.put.len() > rows {
            cx.out.commit.touch();
        }
    }

    /// Records the edits of a `text` or `json` field that lost against its removal.
    fn enter_edits(&mut self, name: &str, field: &str, cx: &mut Context<'_>) {
        let (schema, replica_table) = (cx.schemas.of(collection_of(name)).0, cx.state.replica_table());
        let Some(document) = cx.state.document(name).map(|document| schema.gather(document)) else { return };
        let seen = reading::cells(&document, schema.names(field).next().unwrap_or(field), replica_table);
        let field = &*path::join(schema.current_name(field), None);
        let is_new = |tie: &Live<'_>| !self.reader(cx).is_recorded(name, &print_dot(tie.dot, replica_table), field);
        let entry = |(tie, value): (Live<'_>, Json)| Entry {
            document: name.to_owned(),
            field: field.to_owned(),
            dot: print_dot(tie.dot, replica_table),
            at_ms: tie.at.ms(),
            value: value.to_string(),
            seen_ms: cx.now.wall_ms,
            winner: None,
            rule: REMOVED.to_owned(),
            policy: None,
        };
        let entries: Vec<Entry> = generations::overruled_edits(&seen, is_new).into_iter().map(entry).collect();
        for entry in entries {
            self.ledger.enter(entry, &mut self.rows);
            cx.out.commit.touch();
        }
    }

    /// Records the values of registers that have several types. Each type contributes one value. This value has the dot
    /// of the newest entry of that type.
    fn enter_mixed(&mut self, name: &str, registers: &[Box<str>], cx: &mut Context<'_>) {
        let Some(view) = cx.state.document(name).and_then(|document| self.reader(cx).show(name, document)) else {
            return;
        };
        for register in registers {
            let register = &cx.schemas.of(collection_of(name)).0.current_register(register);
            let siblings = view.siblings.get(&**register).map_or(&[][..], Vec::as_slice);
            let conflict =
                self.of(name).iter().find(|conflict| conflict.field.as_deref() == Some(&**register)).cloned();
            let shown = conflict.as_ref().and_then(|conflict| conflict.value.as_ref());
            let winner = siblings.iter().find(|sibling| shown.is_none_or(|shown| sibling.value == *shown));
            for sibling in siblings.iter().filter(|sibling| !view.has_merged(register, sibling)) {
                if self.reader(cx).is_recorded(name, &sibling.dot, register) {
                    continue;
                }
                let entry = Entry {
                    document: name.to_owned(),
                    field: register.clone(),
                    dot: sibling.dot.clone(),
                    at_ms: sibling.at,
                    value: sibling.value.to_string(),
                    seen_ms: cx.now.wall_ms,
                    winner: winner.map(|winner| winner.dot.clone()),
                    rule: conflict.as_ref().and_then(|conflict| conflict.resolver).unwrap_or("contested").to_owned(),
                    policy: conflict.as_ref().and_then(|conflict| conflict.policy.clone()),
                };
                self.ledger.enter(entry, &mut self.rows);
            }
        }
    }
}

impl<'a> Documents<'a> {
    /// The state notes different values within one cell. Only a check finds these siblings: values under two names of a
    /// renamed field, a set or a counter that continues from one of several values, equal values that add up, and
    /// versions of a JSON value that a removal had hidden.
    pub(super) fn has_unnoted_siblings(&self, name: &str) -> bool {
        let listed = self.conflicts.of(name);
        let are_equal = |all: &[Sibling]| all.len() > 1 && all.iter().all(|it| it.value == all[0].value);
        self.has_strays(name)
            || listed
                .iter()
                .any(|conflict| are_equal(&conflict.siblings) || conflict.resolver == Some(FieldKind::Json.name()))
            || !listed.is_empty() && self.state.had_mixed_types(name)
    }

    /// True if the ledger has this write, under any name of its register.
    fn is_recorded(&self, document: &str, dot: &str, register: &str) -> bool {
        let names = self.schemas.of(collection_of(document)).0.register_names(register);
        names.iter().any(|name| self.conflicts.ledger.knows(dot, name))
    }

    fn entry_of(&self, sibling: &NewSibling, now: Now) -> Option<Entry> {
        let replica_table = self.state.replica_table();
        let key = CellKey::decode(&sibling.key)?;
        let name = self.schemas.of(collection_of(&sibling.document)).0.current_name(key.field);
        let (kind, field) = match FieldKind::from_tag(key.tag)? {
            FieldKind::Map => {
                let (kind, sub) = map::decode_key(key.sub)?;
                (kind, path::join(name, Some(sub)).into_owned())
            }
            kind => (kind, path::join(name, None).into_owned()),
        };
        let dot = print_dot(sibling.dot, replica_table);
        if self.is_recorded(&sibling.document, &dot, &field) {
            return None;
        }
        let value = match kind {
            FieldKind::Json => self.overruled_json(&sibling.document, &field, &dot)?,
            _ => Value::decode(&sibling.value).map_or(Json::Null, Value::into_json),
        };
        let conflict =
            self.conflicts.of(&sibling.document).iter().find(|conflict| conflict.field.as_ref() == Some(&field));
        let (winner, rule, policy) = match conflict.filter(|_| kind == FieldKind::Contested) {
            Some(conflict) => {
                let shown = conflict.siblings.iter().find(|sibling| Some(&sibling.value) == conflict.value.as_ref());
                let rule = conflict.resolver.unwrap_or("contested").to_owned();
                (shown.map(|sibling| sibling.dot.clone()), rule, conflict.policy.clone())
            }
            None => (self.winner(sibling, kind).map(|dot| print_dot(dot, replica_table)), kind.name().to_owned(), None),
        };
        Some(Entry {
            document: sibling.document.to_string(),
            field,
            dot,
            at_ms: sibling.at.ms(),
            value: value.to_string(),
            seen_ms: now.wall_ms,
            winner,
            rule,
            policy,
        })
    }

    /// The JSON value that the write `dot` stored. `None` if the merged value has all its changes.
    fn overruled_json(&self, document: &str, field: &str, dot: &str) -> Option<Json> {
        let view = self.view(document)?;
        let version = view.siblings.get(field)?.iter().find(|sibling| sibling.dot == dot)?;
        (!view.has_merged(field, version)).then(|| version.value.clone())
    }

    /// The entry that a register of this kind shows now.
    fn winner(&self, sibling: &NewSibling, kind: FieldKind) -> Option<Dot> {
        let (document, key) = (self.state.document(&sibling.document)?, CellKey::decode(&sibling.key)?);
        let names = self.schemas.of(collection_of(&sibling.document)).0.names(key.field);
        let cells = names.filter_map(|field| document.cell(&CellKey { field, ..key }.encode()));
        let rank = |entry: &EntryRef<'_>| (entry.at, *self.state.replica_table().id(entry.dot.slot()), entry.dot.seq());
        let value =
            |entry: &EntryRef<'_>| entry.value.and_then(|bytes| Value::decode(bytes).ok()).unwrap_or(Value::Null);
        let by_value = |a: &EntryRef<'_>, b: &EntryRef<'_>| Value::compare(&value(a), &value(b));
        let creations = &leftovers::creations(document);
        let entries = cells.flat_map(|cell| cell.valued().filter(move |entry| !creations.is_lost(cell.key, entry)));
        let shown = match kind {
            // Readers see a merge of the versions, and the ledger has only those that the merge lacks.
            FieldKind::Json => None,
            FieldKind::Fww => entries.min_by_key(rank),
            FieldKind::Max => entries.max_by(by_value),
            FieldKind::Min => entries.min_by(by_value),
            // The stored default of a counter loses against any written value.
            _ => entries.max_by_key(|entry| (!entry.value.is_some_and(Value::is_count), rank(entry))),
        };
        shown.map(|entry| entry.dot)
    }
}

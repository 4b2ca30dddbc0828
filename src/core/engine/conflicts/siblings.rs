//! Records *siblings*, the concurrent values of one field, in the ledger. The ledger is this node's log of such values,
//! so that an overruled value is not lost without a trace.
//!
//! The siblings of a document enter the ledger when the document is checked. So the end of a partition fills the ledger
//! in portions, and each entry names the winner that the resolver has chosen. A crash in between loses no value,
//! because a start finds all siblings in the state again. A sibling that leaves the state is recorded at once, for the
//! same commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_base::conflict::NEW_HISTORY;
use serde_json::Value as Json;

use super::{Conflicts, DetectionContext, DetectionFinding, DocumentReader};
use crate::clock::{Dot, HybridTime};
use crate::conflict::Conflict;
use crate::conflict::knowledge::DISPUTES;
use crate::crdt::collaborative::{AutomergeCells, generations, overruling_rule};
use crate::crdt::field::{TypedCell, live_kinds};
use crate::crdt::{FieldKind, LiveEntry, Value, map};
use crate::document::address::collection_of;
use crate::document::collections::{LOCK_FENCES, MAILBOXES, REPEATS, is_attempts_of_task};
use crate::document::excerpt::RegisterPaths;
use crate::document::kinds::{has_parts, may_have_lost_edits};
use crate::document::view::format_dot;
use crate::document::{CellKey, Document, Sibling, leftovers, path, reading};
use crate::engine::state::{NewSibling, State};
use crate::engine::{Mutant, Now};
use crate::history::ledger::LedgerEntry;

/// The rule in the ledger for an edit that lost against a removal.
const REMOVED: &str = "removed";

/// The concurrent values that are not in the ledger of overruled values yet. They wait until their register is checked
/// for conflicts, because only that check tells which value has won.
#[derive(Debug, Default)]
pub(super) struct UnrecordedSiblings {
    /// The last version of each document that had all its siblings below. It shares its pages with the state.
    versions: BTreeMap<Arc<str>, Document>,
    /// They are sorted by document, and then by cell.
    siblings: BTreeSet<NewSibling>,
}

impl UnrecordedSiblings {
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub fn has(&self, document: &str) -> bool {
        self.versions.contains_key(document)
    }

    /// The siblings of one cell, or with `None` of the whole document.
    fn of<'a>(&'a self, document: &'a Arc<str>, key: Option<&'a [u8]>) -> impl Iterator<Item = &'a NewSibling> {
        let from_first = self.siblings.range(first_possible(document, key.unwrap_or_default())..);
        from_first.take_while(move |it| it.document == *document && key.is_none_or(|key| *it.key == *key))
    }

    /// Like [`UnrecordedSiblings::of`], and removes them.
    fn take(&mut self, document: &Arc<str>, key: Option<&[u8]>) -> Vec<NewSibling> {
        let count = self.of(document, key).count();
        let from_first = self.siblings.extract_if(first_possible(document, key.unwrap_or_default()).., |_| true);
        from_first.take(count).collect()
    }
}

/// Finds lost edits in the cells of a field, among the entries that the second argument accepts. Each comes with what
/// is left of its value.
type FindEdits = for<'a> fn(&[TypedCell<'a>], &dyn Fn(&LiveEntry<'_>) -> bool) -> Vec<(LiveEntry<'a>, Json)>;

/// The changes of a text or JSON value whose history is gone.
fn unattached_edits<'a>(
    seen: &[TypedCell<'a>],
    is_wanted: &dyn Fn(&LiveEntry<'_>) -> bool,
) -> Vec<(LiveEntry<'a>, Json)> {
    let mut edits = Vec::new();
    for kind in live_kinds(seen) {
        if let Some(rules) = kind.as_collaborative() {
            edits.extend(rules.unattached_edits(&AutomergeCells::of(seen, kind)));
        }
    }
    edits.retain(|(entry, _)| is_wanted(entry));
    edits
}

/// A bound that sorts before all siblings of this cell.
fn first_possible(document: &Arc<str>, key: &[u8]) -> NewSibling {
    NewSibling { document: document.clone(), key: key.into(), dot: Dot(0), at: HybridTime(0), value: Vec::new() }
}

impl Conflicts {
    /// Puts the new siblings of the documents that are `due` or waiting aside until their check.
    pub(super) fn defer_siblings(&mut self, due: &BTreeSet<Arc<str>>, state: &State) {
        for sibling in std::mem::take(&mut self.dirty.siblings) {
            let name = &sibling.document;
            // Readers of these collections use all concurrent values. So no value is overruled. Listing them would
            // flood the ledger.
            if [MAILBOXES, REPEATS, DISPUTES, LOCK_FENCES].contains(&collection_of(name)) {
                continue;
            }
            // Such values are what two nodes have noted about one outcome, and nobody may restore either.
            if CellKey::decode(&sibling.key).is_some_and(|key| is_attempts_of_task(name, key.field)) {
                continue;
            }
            let will_be_checked = (due.contains(name) || self.waiting.contains(name)) && state.is_visible(name);
            match state.document(name).filter(|document| will_be_checked && sibling.competes_in(document)) {
                Some(document) => {
                    self.unrecorded.versions.entry(name.clone()).or_insert_with(|| document.clone());
                    self.unrecorded.siblings.insert(sibling);
                }
                None => self.dirty.siblings.push(sibling),
            }
        }
    }

    /// Records the deferred siblings of each cell that has lost one of them, and of each document that is hidden now.
    pub(super) fn record_replaced(&mut self, changed: &[Arc<str>], cx: &DetectionContext<'_>) {
        for (name, key) in std::mem::take(&mut self.dirty.replaced) {
            let competes = |it: &NewSibling| cx.state.document(&name).is_some_and(|document| it.competes_in(document));
            if !self.unrecorded.of(&name, Some(&key)).all(competes) {
                self.record_deferred_in_cells(&name, [&*key], &[], cx);
            }
        }
        for name in changed {
            let Some(version) = self.unrecorded.versions.get_mut(name) else { continue };
            match cx.state.document(name).filter(|_| cx.state.is_visible(name)) {
                Some(document) => *version = document.clone(),
                None => _ = self.record_deferred(name, &[], cx),
            }
        }
    }

    /// Records all deferred siblings of a document, and returns their number. `found` has the conflicts that a check has
    /// just found in it, which saves unpacking them.
    pub(super) fn record_deferred(
        &mut self,
        name: &Arc<str>,
        found: &[Arc<Conflict>],
        cx: &DetectionContext<'_>,
    ) -> usize {
        let Some(version) = self.unrecorded.versions.remove(name) else { return 0 };
        let siblings = self.unrecorded.take(name, None);
        siblings.iter().for_each(|sibling| self.enter_sibling(sibling, Some(&version), found, cx));
        siblings.len()
    }

    /// Like [`Conflicts::record_deferred`], for the cells with these keys.
    pub(super) fn record_deferred_in_cells<'k>(
        &mut self,
        name: &Arc<str>,
        keys: impl IntoIterator<Item = &'k [u8]>,
        found: &[Arc<Conflict>],
        cx: &DetectionContext<'_>,
    ) -> usize {
        let Some(version) = self.unrecorded.versions.get(name).cloned() else { return 0 };
        let siblings = Vec::from_iter(keys.into_iter().flat_map(|key| self.unrecorded.take(name, Some(key))));
        siblings.iter().for_each(|sibling| self.enter_sibling(sibling, Some(&version), found, cx));
        siblings.len()
    }

    /// Records the new concurrent values that were not deferred.
    pub(super) fn record_siblings(&mut self, cx: &DetectionContext<'_>) {
        if !self.dirty.edited_fields.is_empty() {
            for (name, field) in std::mem::take(&mut self.dirty.edited_fields) {
                self.enter_edits(&name, &field, REMOVED, generations::overruled_edits, cx);
            }
        }
        if self.dirty.siblings.is_empty() && self.dirty.mixed.is_empty() {
            return;
        }
        for (name, mut registers) in std::mem::take(&mut self.dirty.mixed) {
            let Some(still_mixed) = cx.state.mixed_registers(&name) else { continue };
            registers.retain(|register| still_mixed.contains(register));
            self.enter_mixed(&name, &registers, cx);
            for field in registers.iter().map(|register| path::field(register)) {
                if cx.state.document(&name).is_some_and(|document| may_have_lost_edits(document, &field)) {
                    self.enter_edits(&name, &field, NEW_HISTORY, unattached_edits, cx);
                }
            }
        }
        for sibling in std::mem::take(&mut self.dirty.siblings) {
            self.enter_sibling(&sibling, cx.state.document(&sibling.document), &[], cx);
        }
    }

    /// Call this at the end of a step that may have added entries to the ledger.
    pub(super) fn finish_ledger_entries(&mut self, cx: &mut DetectionContext<'_>) {
        if self.ledger.has_unsaved() {
            self.ledger.update_overruled_count();
            cx.out.commit.request();
        }
    }

    fn enter_sibling(
        &mut self,
        sibling: &NewSibling,
        document: Option<&Document>,
        found: &[Arc<Conflict>],
        cx: &DetectionContext<'_>,
    ) {
        if cx.config.planted(Mutant::LedgerForgets) && sibling.dot.seq().is_multiple_of(2) {
            return;
        }
        if let Some(kind) = CellKey::decode(&sibling.key).and_then(|key| FieldKind::from_tag(key.tag)) {
            self.findings.push_back(DetectionFinding::Merged(kind));
        }
        if let Some(entry) = self.reader(cx).entry_of(sibling, document, found, cx.now) {
            self.ledger.insert(entry);
        }
    }

    /// See [`DocumentReader::has_untracked_siblings`].
    pub(super) fn record_untracked_siblings(
        &mut self,
        name: &Arc<str>,
        found: &[Arc<Conflict>],
        cx: &DetectionContext<'_>,
    ) {
        let schema = cx.schemas.of(collection_of(name)).0.clone();
        let Some(document) = cx.state.document(name).cloned() else { return };
        let gathered = schema.merge_stray_cells(&document);
        let cells = schema.stray_cells(&document).filter_map(|(key, _)| gathered.cell(&key));
        for sibling in cells.flat_map(|cell| NewSibling::all_of(name, cell)) {
            if let Some(entry) = self.reader(cx).entry_of(&sibling, Some(&document), found, cx.now) {
                self.ledger.insert(entry);
            }
        }
        let registers = found.iter().filter_map(|conflict| conflict.field.as_deref()).map(Box::from).collect();
        self.enter_mixed(name, &registers, cx);
    }

    /// Records the edits of a `text` or `json` field that have lost by this rule, and are no siblings.
    fn enter_edits(&mut self, name: &str, field: &str, rule: &str, find: FindEdits, cx: &DetectionContext<'_>) {
        let schema = cx.schemas.of(collection_of(name)).0;
        let replica_table = cx.state.replica_table();
        let Some(document) = cx.state.document(name).map(|document| schema.merge_stray_cells(document)) else { return };
        let seen = reading::cells(&document, schema.names(field).next().unwrap_or(field), replica_table);
        let field = &*path::join(schema.current_name(field), None);
        let is_new =
            |tie: &LiveEntry<'_>| !self.reader(cx).is_recorded(name, &format_dot(tie.dot, replica_table), field);
        let entry = |(tie, value): (LiveEntry<'_>, Json)| LedgerEntry {
            document: name.to_owned(),
            field: field.to_owned(),
            dot: format_dot(tie.dot, replica_table),
            at_ms: tie.at.ms(),
            value: value.to_string(),
            seen_ms: cx.now.wall_ms,
            winner: None,
            rule: rule.to_owned(),
            policy: None,
        };
        let entries: Vec<LedgerEntry> = find(&seen, &is_new).into_iter().map(entry).collect();
        entries.into_iter().for_each(|entry| self.ledger.insert(entry));
    }

    /// Records the values of registers that have several types. Each type contributes one value. This value has the dot
    /// of the newest entry of that type.
    fn enter_mixed(&mut self, name: &str, registers: &RegisterPaths, cx: &DetectionContext<'_>) {
        let Some(document) = cx.state.document(name).filter(|_| !registers.is_empty()) else { return };
        let paths = registers.iter().map(|register| &**register);
        let Some(view) = self.reader(cx).view_of_registers(name, document, paths) else { return };
        for register in registers {
            let register = &cx.schemas.of(collection_of(name)).0.current_register(register);
            let siblings = view.siblings.get(&**register).map_or(&[][..], Vec::as_slice);
            let conflict = self.of_register(name, register);
            let shown = conflict.as_ref().and_then(|conflict| conflict.value.as_ref());
            let mut winner = siblings.iter().find(|sibling| shown.is_none_or(|shown| sibling.value == *shown));
            let mut rule = conflict.as_ref().and_then(|conflict| conflict.resolver).unwrap_or("contested");
            // Readers of a text or a JSON value see a merge, and none of the siblings.
            if let Some(lost) = view.overruled.get(&**register) {
                winner = None;
                rule = overruling_rule(lost);
            }
            for sibling in siblings.iter().filter(|sibling| !view.has_merged(register, sibling)) {
                if self.reader(cx).is_recorded(name, &sibling.dot, register) {
                    continue;
                }
                let entry = LedgerEntry {
                    document: name.to_owned(),
                    field: register.clone(),
                    dot: sibling.dot.clone(),
                    at_ms: sibling.at,
                    value: sibling.value.to_string(),
                    seen_ms: cx.now.wall_ms,
                    winner: winner.map(|winner| winner.dot.clone()),
                    rule: rule.to_owned(),
                    policy: conflict.as_ref().and_then(|conflict| conflict.policy.clone()),
                };
                self.ledger.insert(entry);
            }
        }
    }
}

impl<'a> DocumentReader<'a> {
    /// The state notes different values within one cell. Only a check finds these siblings: values under two names of a
    /// renamed field, a set or a counter that continues from one of several values, equal values that add up, and
    /// versions of a JSON value that a removal had hidden. `found` has the conflicts that the check has found.
    pub(super) fn has_untracked_siblings(&self, name: &str, found: &[Arc<Conflict>]) -> bool {
        let are_equal = |all: &[Sibling]| all.len() > 1 && all.iter().all(|it| it.value == all[0].value);
        self.has_cells_under_other_names(name)
            || found.iter().any(|conflict| {
                are_equal(&conflict.siblings) || conflict.resolver == Some(overruling_rule(&conflict.overruled))
            })
            || !found.is_empty() && self.state.had_mixed_types(name)
    }

    /// True if the ledger has this write, under any name of its register.
    fn is_recorded(&self, document: &str, dot: &str, register: &str) -> bool {
        let names = self.schemas.of(collection_of(document)).0.register_names(register);
        names.iter().any(|name| self.conflicts.ledger.contains(dot, name))
    }

    /// `document` is the version that decides which value has won.
    fn entry_of(
        &self,
        sibling: &NewSibling,
        document: Option<&Document>,
        found: &[Arc<Conflict>],
        now: Now,
    ) -> Option<LedgerEntry> {
        let replica_table = self.state.replica_table();
        let key = CellKey::decode(&sibling.key)?;
        let name = self.schemas.of(collection_of(&sibling.document)).0.current_name(key.field);
        let (kind, of_map) = match FieldKind::from_tag(key.tag)? {
            FieldKind::Map => map::decode_key(key.sub).map(|(kind, key)| (kind, Some(key)))?,
            kind => (kind, None),
        };
        // `enter_mixed` records these values together with the edits inside them.
        let is_edited = |document: &Document| has_parts(document, key.field, of_map) && sibling.competes_in(document);
        if kind == FieldKind::Contested && self.state.document(&sibling.document).is_some_and(is_edited) {
            return None;
        }
        let field = path::join(name, of_map).into_owned();
        let dot = format_dot(sibling.dot, replica_table);
        if self.is_recorded(&sibling.document, &dot, &field) {
            return None;
        }
        let value = if kind.can_lose_changes() {
            self.overruled_json(&sibling.document, document?, &field, &dot)?
        } else {
            Value::decode(&sibling.value).map_or(Json::Null, Value::into_json)
        };
        let listed = || self.conflicts.of_register(&sibling.document, &field).map(Arc::new);
        let conflict = (kind == FieldKind::Contested).then(|| in_register(found, &field).cloned().or_else(listed));
        let (winner, rule, policy) = match conflict.flatten() {
            Some(conflict) => {
                let shown = conflict.siblings.iter().find(|sibling| Some(&sibling.value) == conflict.value.as_ref());
                let rule = conflict.resolver.unwrap_or("contested").to_owned();
                (shown.map(|sibling| sibling.dot.clone()), rule, conflict.policy.clone())
            }
            None => {
                let winner = document.and_then(|document| self.winner(sibling, document, kind));
                (winner.map(|dot| format_dot(dot, replica_table)), kind.name().to_owned(), None)
            }
        };
        Some(LedgerEntry {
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
    fn overruled_json(&self, name: &str, document: &Document, field: &str, dot: &str) -> Option<Json> {
        let view = self.view_of_registers(name, document, [field])?;
        let version = view.siblings.get(field)?.iter().find(|sibling| sibling.dot == dot)?;
        (!view.has_merged(field, version)).then(|| version.value.clone())
    }

    /// The entry that a register of this kind shows. `None` if readers see a merge of the entries.
    fn winner(&self, sibling: &NewSibling, document: &Document, kind: FieldKind) -> Option<Dot> {
        let rule = kind.winner()?;
        let key = CellKey::decode(&sibling.key)?;
        let names = self.schemas.of(collection_of(&sibling.document)).0.names(key.field);
        let cells = names.filter_map(|field| document.cell(&CellKey { field, ..key }.encode()));
        let creations = &leftovers::creations(document);
        let entries =
            cells.flat_map(|cell| cell.live_entries().filter(move |entry| !creations.is_lost(cell.key, entry)));
        let live = entries.filter_map(|entry| {
            let replica = *self.state.replica_table().id(entry.dot.slot());
            Some(LiveEntry { dot: entry.dot, replica, at: entry.at, value: entry.value? })
        });
        rule.among(live).map(|entry| entry.dot)
    }
}

/// Finds the conflict of a register. A check gives those of registers first, sorted by their paths.
fn in_register<'c>(found: &'c [Arc<Conflict>], register: &str) -> Option<&'c Arc<Conflict>> {
    let earlier = found.partition_point(|conflict| conflict.field.as_deref().is_some_and(|other| other < register));
    found.get(earlier).filter(|conflict| conflict.field.as_deref() == Some(register))
}

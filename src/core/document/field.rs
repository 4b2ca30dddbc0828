//! Plans a write of one field, or of one key of a map.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::cell::{CellKey, SUB_BYTES_MAX, is_removed_shares};
use super::draft::NewValue;
use super::infer::{fits, infer, infer_key};
use super::kinds::{contested_cell, key_cell, kinds_of};
use super::packed::Document;
use super::plan::{PlanError, PlannedOp, Planner};
use super::reading::{
    self, Seen, cell_of, collaborative_cells, continued, continues_from, in_use, is_missing, state_of,
};

use super::revision::Revised;
use super::schema::Field;
use crate::crdt::extreme::End;
use crate::crdt::text::TextEdit;
use crate::crdt::value::{VALUE_BYTES_MAX, within_depth};
use crate::crdt::{Change, FieldKind, Live, Overflow, State, Value, based, register, set};

mod counts;
mod elements;
mod keys;
mod texts;

/// The maximum nesting depth of a value. Every common JSON parser accepts more.
const DEPTH_MAX: usize = 64;

/// Which parts of a value a write names. `docs/data/merges.md` has the rules.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Intent<'r> {
    /// A plain put. It writes all parts, so that the value survives a concurrent removal.
    Put,
    /// Like `Put`, but a text is only edited, and a `max` or `min` that loses is not written.
    Set,
    /// Writes only the parts that differ from the stored value, or that have siblings.
    Update,
    /// Writes the parts that a patch changes or names.
    Revise(&'r Revised),
}

/// The properties of a write that apply to all its fields.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Occasion {
    /// The write creates the document. So no reader has seen its defaults.
    pub creates: bool,
    /// A value that does not fit its declared type is written as if no type were declared.
    pub is_restore: bool,
}

/// Plans the ops of one field, and appends them to `out`.
#[derive(Debug)]
pub(super) struct FieldPlan<'p> {
    pub name: &'p str,
    /// The map key, if this plan writes one key of a map.
    pub key: Option<&'p str>,
    pub declared: Option<Field>,
    /// The type of the map, if this plan writes one key of a map. Each key has its own type, and inherits the other
    /// settings from the map.
    pub map: Option<Field>,
    pub document: &'p Document,
    pub occasion: Occasion,
    pub planner: Planner<'p>,
    pub out: &'p mut Vec<PlannedOp>,
}

impl Intent<'_> {
    fn names_all(self) -> bool {
        matches!(self, Self::Put | Self::Set)
    }
}

impl<'p> FieldPlan<'p> {
    /// Plans a write of this field. A field with a time to live counts as written even if its value stays the same.
    pub fn write(
        &mut self,
        seen: &[Seen<'_>],
        plan: impl FnOnce(&mut Self) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        let before = self.out.len();
        plan(self)?;
        // The age of a field comes from its values. So the removal of an element alone would make it older.
        let has_ttl = self.declared.is_some_and(|declared| declared.ttl_ms.is_some());
        if has_ttl && self.out[before..].iter().all(|op| op.value.is_none() || is_removed_shares(&op.key)) {
            self.renew(seen, before)?;
        }
        Ok(())
    }

    /// Writes an entry of the field again, with the same value. Does nothing if an op from `out[before..]` removes that
    /// entry, because the whole field is then removed.
    fn renew(&mut self, seen: &[Seen<'_>], before: usize) -> Result<(), PlanError> {
        let Some(used) = in_use(seen, self.declared.as_ref()).filter(|used| used.kind != FieldKind::Quorum) else {
            return Ok(());
        };
        let cells = seen.iter().filter(|cell| !cell.state.live.is_empty());
        let Some(cell) = cells.min_by_key(|cell| (cell.kind != used.kind, cell.sub.len())) else { return Ok(()) };
        if self.out[before..].iter().any(|op| op.key == cell.key) {
            return Ok(());
        }
        match (used.kind, register::latest(&cell.state.live)) {
            (kind, _) if kind.is_counter() => self.renew_share(seen, kind),
            (FieldKind::Text, _) => self.collaborate(seen, used.kind, NewValue::Text(&[]), true)?,
            (FieldKind::Json, _) => self.collaborate(seen, used.kind, NewValue::JsonEdits(&[]), true)?,
            (_, Some(latest)) => {
                let supersedes = std::iter::once(latest.dot).chain(cell.state.records.iter().copied()).collect();
                let value = match cell.kind {
                    FieldKind::Contested if used.keeps_base => self.version(&[*latest], based::value(latest.value)),
                    FieldKind::Contested => based::value(latest.value).to_vec(),
                    _ => latest.value.to_vec(),
                };
                self.push_at(cell.key.to_vec(), Some(Change { value: Some(value), supersedes }));
            }
            (_, None) => {}
        }
        Ok(())
    }

    pub fn set(&mut self, seen: &[Seen<'_>], value: &Json, intent: Intent<'_>) -> Result<(), PlanError> {
        let used = in_use(seen, self.declared.as_ref());
        if self.declared.or(used).is_some_and(|used| used.kind == FieldKind::Quorum) {
            return Err(self.by_ballot());
        }
        let is_shown = || used.and_then(|used| reading::read(seen, &used)).as_ref() == Some(value);
        if intent == Intent::Update && used.is_some_and(|used| is_undisputed(seen, &used)) && is_shown() {
            return Ok(());
        }
        let field = match (self.declared, used) {
            (Some(declared), _) if fits(declared.kind, value) || declared.kind == FieldKind::Contested => declared,
            // A document that was read can be written back, also with a value from before the schema.
            (Some(_), _) if self.occasion.is_restore || is_shown() => self.inferred(None, value),
            (Some(declared), _) => declared,
            (None, Some(used)) if used.kind.is_set() && intent == Intent::Put && is_shown() => used,
            (None, _) => self.inferred(used, value),
        };
        self.check_value(&field, value)?;
        let is_put = intent == Intent::Put;
        match field.kind {
            FieldKind::GCounter | FieldKind::PnCounter => self.set_count(seen, &field, value),
            FieldKind::GSet | FieldKind::OrSet => self.set_elements(seen, field.kind, value, intent),
            FieldKind::Map => self.set_keys(seen, &field, value, intent),
            FieldKind::Text => {
                let steps = [TextEdit::Set(value.as_str().unwrap_or_default())];
                self.collaborate(seen, field.kind, NewValue::Text(&steps), is_put)
            }
            FieldKind::Json => match intent {
                Intent::Revise(it) if !it.steps.is_empty() => {
                    self.collaborate(seen, field.kind, NewValue::JsonEdits(&it.steps), false)
                }
                _ => self.collaborate(seen, field.kind, NewValue::Json(value), is_put),
            },
            FieldKind::Max => self.set_extreme(seen, &field, value, End::Largest, is_put),
            FieldKind::Min => self.set_extreme(seen, &field, value, End::Smallest, is_put),
            FieldKind::Fww => self.set_first(seen, &field, value),
            _ => self.set_register(seen, &field, value),
        }
    }

    /// The value that readers see before conflicts are resolved, without the default.
    pub fn shown(&self, seen: &[Seen<'_>]) -> Option<Json> {
        reading::read(seen, &in_use(seen, self.declared.as_ref())?)
    }

    pub fn unset(&mut self, seen: &[Seen<'_>]) -> Result<(), PlanError> {
        if self.is_decided(seen) {
            let is_none = reading::read(seen, &Field::of(FieldKind::Quorum)).is_none();
            return if is_none { Ok(()) } else { Err(self.by_ballot()) };
        }
        let is_gset = self.declared.is_some_and(|declared| declared.kind == FieldKind::GSet);
        if is_gset && matches!(self.shown(seen), Some(Json::Array(all)) if !all.is_empty()) {
            return Err(PlanError::GrowOnly { field: self.path() });
        }
        self.remove_cells(seen.iter());
        Ok(())
    }

    /// Returns true if a quorum decides this field. Checks the declared type, or the current type if the field is
    /// undeclared.
    pub fn is_decided(&self, seen: &[Seen<'_>]) -> bool {
        self.declared.or_else(|| in_use(seen, None)).is_some_and(|used| used.kind == FieldKind::Quorum)
    }

    fn by_ballot(&self) -> PlanError {
        PlanError::ByBallot { field: self.path() }
    }

    /// Returns the error for a partial edit of an old value that does not fit the current type of the field.
    pub fn misfit(&self, kind: FieldKind, value: &Json) -> PlanError {
        PlanError::Misfit { field: self.path(), kind, got: describe(value) }
    }

    /// The kind that an edit of this field works on.
    pub fn kind(&self, seen: &[Seen<'_>]) -> Option<FieldKind> {
        self.declared.or_else(|| in_use(seen, None)).map(|used| used.kind)
    }

    /// Restores several concurrent values, the newest first. Only the first op supersedes any entries, so all values
    /// stay.
    pub fn reopen(&mut self, seen: &[Seen<'_>], values: &[Json]) -> Result<(), PlanError> {
        let kind = self.declared.map_or(FieldKind::Contested, |declared| declared.kind);
        if kind != FieldKind::Contested && !kind.is_counter() {
            return Err(self.wrong_edit(kind, "reopen", "a contested field"));
        }
        // The assignments of a counter are in its register, too.
        let kind = FieldKind::Contested;
        self.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
        let mut superseded = state_of(seen, kind, b"").dots();
        for value in values.iter().rev() {
            self.check_depth(value)?;
            let change = Change { value: Some(Value::encode_json(value)), supersedes: std::mem::take(&mut superseded) };
            self.push_checked(kind, Some(change))?;
        }
        Ok(())
    }

    /// Chooses the type of an undeclared field when `value` is written to it. The type follows from the value in three
    /// cases: the value does not fit the current type, that type could refuse or ignore the write (such as `max`), or
    /// the field is a set. Otherwise, the field keeps its type.
    fn inferred(&self, used: Option<Field>, value: &Json) -> Field {
        let fresh = || if self.key.is_some() { infer_key() } else { infer(value) };
        let keeps = |used: &Field| {
            fits(used.kind, value) && !used.kind.is_set() && !restricts_writes(used.kind)
                || (self.key.is_some() && used.kind == infer_key())
        };
        let kind = used.filter(keeps).map_or_else(fresh, |used| used.kind);
        self.field_of(kind)
    }

    fn field_of(&self, kind: FieldKind) -> Field {
        self.map.map_or_else(|| Field::of(kind), |map| map.with_kind(kind))
    }

    /// The default of this field, if readers see it.
    fn shown_default(&self, is_missing: bool) -> Option<&'p Json> {
        self.planner.schema.default_of(self.name).filter(|_| is_missing && self.key.is_none())
    }

    /// Stores a default as the value that a counter or a set [continues from](reading). So it counts once, even if
    /// several nodes store it.
    fn continue_from(&mut self, default: Vec<u8>) {
        self.push(FieldKind::Contested, Some(State::default().replace(default)));
    }

    fn set_register(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json) -> Result<(), PlanError> {
        self.remove_cells(seen.iter().filter(|cell| cell.kind != field.kind));
        let (state, mut value) = (state_of(seen, field.kind, b""), Value::encode_json(value));
        if field.kind == FieldKind::Contested && field.keeps_base {
            value = self
                .converted(seen, &value)
                .unwrap_or_else(|| self.version(&reading::values(seen, field.kind), &value));
        }
        self.push_checked(field.kind, Some(state.replace(value)))
    }

    fn set_extreme(
        &mut self,
        seen: &[Seen<'_>],
        field: &Field,
        new: &Json,
        end: End,
        is_put: bool,
    ) -> Result<(), PlanError> {
        let wins = |old: &Json| fits(field.kind, old) && end.beats(&Value::from_json(old), &Value::from_json(new));
        match self.shown(seen).filter(wins) {
            Some(old) if is_put => self.set_register(seen, field, &old),
            Some(_) => Ok(()),
            None => self.set_register(seen, field, new),
        }
    }

    /// The earliest entry stays, because its time decides against concurrent values.
    fn set_first(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json) -> Result<(), PlanError> {
        if self.shown(seen).is_some_and(|old| old != *value) {
            return Err(PlanError::AlreadyWritten { field: self.path() });
        }
        let Some(first) = register::earliest(&reading::values(seen, field.kind)).map(|first| first.dot) else {
            return self.set_register(seen, field, value);
        };
        let has_first = |cell: &Seen<'_>| cell.state.live.iter().any(|entry| entry.dot == first);
        self.remove_cells(seen.iter().filter(|cell| cell.kind != field.kind && !has_first(cell)));
        let mut change = state_of(seen, field.kind, b"").replace(Value::encode_json(value));
        change.supersedes.retain(|dot| *dot != first);
        self.push_checked(field.kind, Some(change))
    }

    /// Adds the ancestry to a value that replaces entries of the contested register.
    fn version(&self, replaced: &[Live<'_>], value: &[u8]) -> Vec<u8> {
        self.planner.versioning.entry(self.planner.id(), &self.cell_key(FieldKind::Contested), replaced, value)
    }

    /// Like `version`, for a value that replaces the default, or a value of another type, such as a map from before the
    /// schema.
    fn converted(&self, seen: &[Seen<'_>], value: &[u8]) -> Option<Vec<u8>> {
        let old = match self.shown_default(is_missing(seen) && !self.occasion.creates) {
            Some(default) => default.clone(),
            None if seen.iter().all(|cell| cell.kind == FieldKind::Contested) => return None,
            // Of several concurrent values, none is the base.
            None => self.shown(seen).filter(|_| reading::values(seen, FieldKind::Contested).len() < 2)?,
        };
        let (old, cell) = (Value::encode_json(&old), self.cell_key(FieldKind::Contested));
        let replaced: Vec<Live<'_>> = seen.iter().flat_map(|cell| &cell.state.live).copied().collect();
        Some(self.planner.versioning.converted(self.planner.id(), &cell, &replaced, &old, value))
    }

    /// Writes a marker to show that the set or the map exists. Without the marker, the field would disappear with its
    /// last element. The marker is a cell with an empty element name.
    fn mark(&mut self, kind: FieldKind) {
        let cell_key = CellKey { field: self.name, tag: kind.tag(), sub: b"" }.encode();
        let change = set::ensure(&self.state_at(&cell_key));
        self.push_at(cell_key, change);
    }

    /// Returns the kind to use for an edit of one element or key. This is the declared kind, if there is one. An
    /// undeclared field keeps its current kind. A new undeclared field gets the kind `fresh`.
    fn kind_for(&self, live: &[FieldKind], fresh: FieldKind) -> FieldKind {
        if let Some(declared) = self.declared {
            return declared.kind;
        }
        match *live {
            [] => fresh,
            [only] => only,
            _ => {
                let register = contested_cell(self.document, self.name, None, self.planner.replica_table);
                let continued = continued(live, register.as_ref());
                continued.unwrap_or_else(|| in_use(&self.cells(), None).map_or(fresh, |used| used.kind))
            }
        }
    }

    /// Like [`Self::keep_only`]. It reads all cells only if the kinds `live` or the contested cell `register` need it.
    fn remove_other_kinds(&mut self, live: &[FieldKind], kind: FieldKind, register: Option<&State<'_>>) {
        let has_rival = register.is_some_and(|it| it.live.iter().any(|entry| !reading::builds_on(kind, entry)));
        if has_rival || live.iter().any(|other| !continues_from(kind, *other, register)) {
            self.keep_only(&self.cells(), kind);
        }
    }

    /// Removes the values that do not count for a field of type `kind`.
    fn keep_only(&mut self, seen: &[Seen<'_>], kind: FieldKind) {
        let is_other = |cell: &&Seen<'_>| cell.kind != FieldKind::Contested && !continues_from(kind, cell.kind, None);
        self.remove_cells(seen.iter().filter(is_other));
        let register = cell_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
        let supersedes: Vec<_> = register.filter(|it| !reading::builds_on(kind, it)).map(|it| it.dot).collect();
        if !supersedes.is_empty() {
            self.push(FieldKind::Contested, Some(Change { value: None, supersedes }));
        }
    }

    pub fn cells(&self) -> Vec<Seen<'p>> {
        reading::cells(self.document, self.name, self.planner.replica_table)
    }

    fn state_at(&self, cell_key: &[u8]) -> State<'p> {
        self.document.cell(cell_key).map(|cell| reading::state(cell, self.planner.replica_table)).unwrap_or_default()
    }

    fn remove_cells<'s, 'd: 's>(&mut self, cells: impl Iterator<Item = &'s Seen<'d>>) {
        let before = self.out.len();
        cells.for_each(|cell| self.remove_cell(cell));
        if self.out.len() > before {
            let mut copies = Vec::new();
            self.planner.copy_shares(self.document, self.out[before..].iter().map(|op| &op.key[..]), None, &mut copies);
            self.out.append(&mut copies);
        }
    }

    fn remove_cell(&mut self, cell: &Seen<'_>) {
        let mut supersedes = cell.state.dots();
        supersedes.extend(cell.hidden.iter().map(|entry| entry.dot));
        let has_value = !cell.state.live.is_empty() || !cell.hidden.is_empty();
        self.push_at(cell.key.to_vec(), has_value.then_some(Change { value: None, supersedes }));
    }

    fn push_checked(&mut self, kind: FieldKind, change: Option<Change>) -> Result<(), PlanError> {
        change.as_ref().map_or(Ok(()), |change| self.check_change(change))?;
        self.push(kind, change);
        Ok(())
    }

    fn check_change(&self, change: &Change) -> Result<(), PlanError> {
        self.check_len("a value", change.value.as_ref().map_or(0, Vec::len), VALUE_BYTES_MAX)
    }

    fn check_len(&self, what: &'static str, len: usize, max: usize) -> Result<(), PlanError> {
        if len <= max { Ok(()) } else { Err(PlanError::TooLong { field: self.path(), what, len, max }) }
    }

    fn push(&mut self, kind: FieldKind, change: Option<Change>) {
        self.push_at(self.cell_key(kind), change);
    }

    fn cell_key(&self, kind: FieldKind) -> Vec<u8> {
        match self.key {
            None => CellKey { field: self.name, tag: kind.tag(), sub: b"" }.encode(),
            Some(key) => key_cell(self.name, kind, key),
        }
    }

    fn push_at(&mut self, key: Vec<u8>, change: Option<Change>) {
        if let Some(Change { value, supersedes }) = change {
            self.out.push(PlannedOp { key, value, supersedes });
        }
    }

    fn check_value(&self, field: &Field, value: &Json) -> Result<(), PlanError> {
        if !fits(field.kind, value) && field.kind != FieldKind::Contested {
            return Err(PlanError::Type { field: self.path(), kind: field.kind, got: describe(value) });
        }
        self.check_depth(value)
    }

    fn check_depth(&self, value: &Json) -> Result<(), PlanError> {
        let fine = within_depth(value, DEPTH_MAX);
        if fine { Ok(()) } else { Err(PlanError::TooDeep { field: self.path(), max: DEPTH_MAX }) }
    }

    fn wrong_edit(&self, kind: FieldKind, edit: &'static str, wanted: &'static str) -> PlanError {
        PlanError::Edit { field: self.path(), kind, edit, wanted }
    }

    /// `field` or `field.key`, for error messages.
    fn path(&self) -> String {
        super::path::join(self.planner.schema.current_name(self.name), self.key).into_owned()
    }
}

/// True if this type refuses or ignores some values that fit it.
fn restricts_writes(kind: FieldKind) -> bool {
    matches!(kind, FieldKind::GCounter | FieldKind::GSet | FieldKind::Max | FieldKind::Min | FieldKind::Fww)
}

/// True if writing the shown value would end no conflict. The keys of a map decide this one by one.
fn is_undisputed(seen: &[Seen<'_>], used: &Field) -> bool {
    match used.kind {
        FieldKind::Map => false,
        FieldKind::Lww | FieldKind::Contested => reading::values(seen, used.kind).len() < 2 && seen.len() == 1,
        _ => reading::siblings(seen, used).is_empty(),
    }
}

fn describe(value: &Json) -> String {
    let kind = match value {
        Json::Null => return "null".to_owned(),
        Json::Bool(_) => "the boolean",
        Json::Number(_) => "the number",
        Json::String(_) => "the string",
        Json::Array(_) => "an array",
        Json::Object(_) => "an object",
    };
    let text = if value.is_array() || value.is_object() { String::new() } else { format!(" {value}") };
    kind.chars().chain(text.chars().take(60)).collect()
}

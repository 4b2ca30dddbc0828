//! Plans a write of one field, or of one key of a map.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::cell::{CellKey, SUB_BYTES_MAX};
use super::draft::NewValue;
use super::infer::{fits, infer, infer_key};
use super::kinds::{contested_cell, key_cell, kinds_of};
use super::packed::Document;
use super::plan::{PlanError, PlannedOp, Planner};
use super::reading::{
    self, Seen, base, cell_of, collaborative_cells, continued, continues_from, in_use, state_of, sum_with_base,
};
use super::schema::Field;
use crate::crdt::counter::{self, CountError, Counter, Step};
use crate::crdt::extreme::{self, End};
use crate::crdt::text::TextEdit;
use crate::crdt::value::{VALUE_BYTES_MAX, within_depth};
use crate::crdt::{Change, FieldKind, Live, Overflow, State, Value, based, flag, register, set};

mod elements;
mod keys;

/// The maximum nesting depth of a value. Every common JSON parser accepts more.
const DEPTH_MAX: usize = 64;

/// The reason why a field is set or unset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    /// Somebody set this field. If the field already shows the value, the value is written again only to resolve
    /// siblings or to win against concurrent writes.
    Edit,
    /// Somebody set the whole document. A field that already shows the requested value is written only to resolve its
    /// siblings.
    Make,
    /// Like `Make`, for a patch. A field that already shows the requested value is not written, even if it has
    /// concurrent values.
    Patch,
    /// Like `Make`, for a document from a backup. If a value does not fit the declared type, it is written as if no
    /// type were declared.
    Restore,
}

/// Plans the ops of one field, and appends them to `out`.
#[derive(Debug)]
pub struct FieldPlan<'p> {
    pub name: &'p str,
    /// The map key, if this plan writes one key of a map.
    pub key: Option<&'p str>,
    pub declared: Option<Field>,
    /// The type of the map, if this plan writes one key of a map. Each key has its own type, and inherits the other
    /// settings from the map.
    pub map: Option<Field>,
    pub planner: Planner<'p>,
    pub out: &'p mut Vec<PlannedOp>,
}

impl Intent {
    /// Returns true if the write skips fields that already show the requested value, even if they have siblings.
    pub fn only_differences(self) -> bool {
        matches!(self, Self::Patch | Self::Restore)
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
        if has_ttl && self.out[before..].iter().all(|op| op.value.is_none()) {
            self.renew(seen, before);
        }
        Ok(())
    }

    /// Writes the newest entry of the field again, with the same value. Does nothing if an op from `out[before..]`
    /// removes that entry, because the whole field is then removed.
    fn renew(&mut self, seen: &[Seen<'_>], before: usize) {
        let Some(used) = in_use(seen, self.declared.as_ref()).filter(|used| used.kind != FieldKind::Quorum) else {
            return;
        };
        let cells = seen.iter().filter(|cell| cell.kind == used.kind && !cell.state.live.is_empty());
        let Some(cell) = cells.min_by_key(|cell| cell.sub.len()) else { return };
        if self.out[before..].iter().any(|op| op.key == cell.key) {
            return;
        }
        let change = match register::latest(&cell.state.live) {
            _ if used.kind.is_counter() => Some(counter::renew(&cell.state, self.planner.id())),
            latest => latest.map(|latest| {
                let supersedes = std::iter::once(latest.dot).chain(cell.state.records.iter().copied()).collect();
                let value = match used.kind {
                    FieldKind::Contested if used.keeps_base => self.version(&[*latest], based::value(latest.value)),
                    FieldKind::Contested => based::value(latest.value).to_vec(),
                    _ => latest.value.to_vec(),
                };
                Change { value: Some(value), supersedes }
            }),
        };
        self.push_at(cell.key.to_vec(), change);
    }

    pub fn set(&mut self, seen: &[Seen<'_>], value: &Json, intent: Intent) -> Result<(), PlanError> {
        if self.is_decided(seen) {
            // A client may send back the value that it read.
            let same = reading::read(seen, &Field::of(FieldKind::Quorum)).as_ref() == Some(value);
            return if same && intent != Intent::Edit { Ok(()) } else { Err(self.by_ballot()) };
        }
        let used = in_use(seen, None);
        // Write nothing if an undeclared set already shows this array. A write would replace the set with a plain
        // array.
        if let Some(used) = used.filter(|used| used.kind.is_set() && self.declared.is_none())
            && intent != Intent::Edit
            && reading::kind_siblings(seen, &used).is_empty()
            && reading::read(seen, &used).as_ref() == Some(value)
        {
            return Ok(());
        }
        let field = match self.declared {
            Some(declared) if fits(declared.kind, value) => declared,
            // The value was written before the type was declared. Keep the value unchanged.
            Some(_)
                if intent != Intent::Edit
                    && used.and_then(|used| reading::read(seen, &used)).as_ref() == Some(value) =>
            {
                return Ok(());
            }
            Some(_) if intent == Intent::Restore => self.inferred(None, value),
            Some(declared) => declared,
            None => self.inferred(used, value),
        };
        self.check_value(&field, value)?;
        let kept = self.kept_value(seen, &field, value)?;
        let value = kept.as_ref().unwrap_or(value);
        let register = cell_of(seen, FieldKind::Contested);
        let stays = |kind: FieldKind| match field.kind.is_counter() {
            true => continues_from(field.kind, kind, register),
            false => kind == field.kind,
        };
        self.remove_cells(seen.iter().filter(|cell| !stays(cell.kind)));
        match field.kind {
            FieldKind::GCounter | FieldKind::PnCounter => self.set_count(seen, &field, value),
            FieldKind::GSet | FieldKind::OrSet => self.set_elements(seen, &field, value),
            FieldKind::Map => self.set_keys(seen, &field, value, intent),
            FieldKind::Text => {
                self.collaborate(seen, field.kind, NewValue::Text(&[TextEdit::Set(value.as_str().unwrap_or_default())]))
            }
            FieldKind::Json => self.collaborate(seen, field.kind, NewValue::Json(value)),
            _ => self.set_cell(seen, &field, value, intent),
        }
    }

    /// The types `max`, `min`, `fww` and `gset` also protect a value that was written before their declaration. Returns
    /// this old value if it wins over `new`. Fails if the type forbids the change.
    fn kept_value(&self, seen: &[Seen<'_>], field: &Field, new: &Json) -> Result<Option<Json>, PlanError> {
        if !restricts_writes(field.kind) || seen.iter().all(|cell| cell.kind == field.kind) {
            return Ok(None);
        }
        // After an `add`, a gset is in use. But its older elements are still in cells of other kinds.
        let used = in_use(seen, Some(field)).filter(|used| used.kind != field.kind || used.kind == FieldKind::GSet);
        let old = used.and_then(|used| reading::read(seen, &used)).filter(|old| fits(field.kind, old) && old != new);
        let Some(old) = old else { return Ok(None) };
        let order = || Value::compare(&Value::from_json(&old), &Value::from_json(new));
        match field.kind {
            FieldKind::Max => Ok(order().is_gt().then_some(old)),
            FieldKind::Min => Ok(order().is_lt().then_some(old)),
            FieldKind::Fww => Err(PlanError::AlreadyWritten { field: self.path() }),
            FieldKind::GCounter => match integer_of(new) - integer_of(&old) {
                0.. => Ok(None),
                by => Err(PlanError::Count { field: self.path(), cause: CountError::Shrinks(by) }),
            },
            _ if elements::encoded(&old).is_subset(&elements::encoded(new)) => Ok(None),
            _ => Err(PlanError::GrowOnly { field: self.path() }),
        }
    }

    pub fn unset(&mut self, seen: &[Seen<'_>], intent: Intent) -> Result<(), PlanError> {
        if self.is_decided(seen) {
            // A write of the whole document may omit this field. The field then keeps its value.
            let is_none = reading::read(seen, &Field::of(FieldKind::Quorum)).is_none();
            return if is_none || intent == Intent::Make { Ok(()) } else { Err(self.by_ballot()) };
        }
        let used = self.declared.filter(|it| it.kind == FieldKind::GSet).and_then(|it| in_use(seen, Some(&it)));
        if matches!(used.and_then(|used| reading::read(seen, &used)), Some(Json::Array(all)) if !all.is_empty()) {
            return Err(PlanError::GrowOnly { field: self.path() });
        }
        self.remove_cells(seen.iter());
        Ok(())
    }

    /// Returns true if a quorum decides this field. Checks the declared type, or the current type if the field is
    /// undeclared.
    fn is_decided(&self, seen: &[Seen<'_>]) -> bool {
        self.declared.or_else(|| in_use(seen, None)).is_some_and(|used| used.kind == FieldKind::Quorum)
    }

    fn by_ballot(&self) -> PlanError {
        PlanError::ByBallot { field: self.path() }
    }

    pub fn increment(&mut self, seen: &[Seen<'_>], by: i64) -> Result<(), PlanError> {
        let used = in_use(seen, self.declared.as_ref());
        let field = match (self.declared, used) {
            (Some(declared), _) => declared,
            (None, Some(used)) if !(used.kind == FieldKind::Contested && base(seen).is_some()) => {
                self.field_of(used.kind)
            }
            _ => self.field_of(FieldKind::PnCounter),
        };
        if !field.kind.is_counter() {
            let wanted = if self.declared.is_some() { "a gcounter or a pncounter" } else { "an integer" };
            return Err(self.wrong_edit(field.kind, "incr", wanted));
        }
        let register = cell_of(seen, FieldKind::Contested);
        if let Some(used) = used.filter(|used| !continues_from(field.kind, used.kind, register)) {
            return Err(self.misfit(field.kind, &reading::read(seen, &used).unwrap_or_default()));
        }
        self.remove_cells(seen.iter().filter(|cell| !continues_from(field.kind, cell.kind, register)));
        self.count(seen, &field, self.default_count(seen), i128::from(by))
    }

    /// Returns the error for a partial edit of an old value that does not fit the current type of the field.
    pub fn misfit(&self, kind: FieldKind, value: &Json) -> PlanError {
        PlanError::Misfit { field: self.path(), kind, got: describe(value) }
    }

    /// The kind that an edit of this field works on.
    pub fn kind(&self, seen: &[Seen<'_>]) -> Option<FieldKind> {
        self.declared.or_else(|| in_use(seen, None)).map(|used| used.kind)
    }

    /// Applies several edits of a text together.
    pub fn edit_text(&mut self, seen: &[Seen<'_>], steps: &[TextEdit<'_>]) -> Result<(), PlanError> {
        let kind = self.kind(seen).unwrap_or(FieldKind::Text);
        if kind != FieldKind::Text {
            return Err(self.wrong_edit(kind, "splice", "a text"));
        }
        self.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
        // All writers make the same change for the default, so it appears only once after a merge.
        let default = self.shown_default(seen.is_empty()).and_then(Json::as_str).map(TextEdit::Set);
        let steps: Vec<_> = default.into_iter().chain(steps.iter().copied()).collect();
        self.collaborate(seen, kind, NewValue::Text(&steps))
    }

    fn collaborate(&mut self, seen: &[Seen<'_>], kind: FieldKind, new_value: NewValue<'_>) -> Result<(), PlanError> {
        let changes =
            self.planner.drafts.edit(&self.path(), &collaborative_cells(seen, kind), self.planner.id(), new_value)?;
        for (sub, change) in changes {
            self.check_change(&change)?;
            self.push_at(CellKey { field: self.name, tag: kind.tag(), sub }.encode(), Some(change));
        }
        Ok(())
    }

    /// Restores several concurrent values, the newest first. Only the first op supersedes any entries, so all values
    /// stay.
    pub fn reopen(&mut self, seen: &[Seen<'_>], values: &[Json]) -> Result<(), PlanError> {
        let kind = self.declared.map_or(FieldKind::Contested, |declared| declared.kind);
        if kind != FieldKind::Contested {
            return Err(self.wrong_edit(kind, "reopen", "a contested field"));
        }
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

    fn default_count(&self, seen: &[Seen<'_>]) -> i64 {
        self.shown_default(seen.is_empty()).and_then(Json::as_i64).unwrap_or(0)
    }

    /// Stores a default as the value that a counter or a set [continues from](reading). So it counts once, even if
    /// several nodes store it.
    fn continue_from(&mut self, default: Vec<u8>) {
        self.push(FieldKind::Contested, Some(State::default().replace(default)));
    }

    fn set_count(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json) -> Result<(), PlanError> {
        let (wanted, default) = (integer_of(value), self.default_count(seen));
        // The first value of a gcounter may be below its default.
        let default = if field.kind == FieldKind::GCounter && wanted < i128::from(default) { 0 } else { default };
        let sum = i128::from(default) + sum_with_base(seen);
        let counter = counter_of(field, sum);
        let shown = counter.read(sum);
        // Write nothing if the counter exists and has this value. A missing counter reads as 0, but must be created.
        let register = cell_of(seen, FieldKind::Contested);
        let counts = |cell: &Seen<'_>| !cell.state.live.is_empty() && continues_from(field.kind, cell.kind, register);
        // A count from before the type was declared can be outside the range of this type.
        let read = || in_use(seen, Some(field)).and_then(|used| reading::read(seen, &used));
        if wanted == shown && seen.iter().any(counts) && read().as_ref() == Some(value) {
            return Ok(());
        }
        // With the policy `reset`, a sum past the bound reads as 0. So count from 0, not from the stored sum.
        let restarts = counter.overflow == Overflow::Reset && sum != shown;
        self.count(seen, field, default, if restarts { wanted } else { wanted - sum })
    }

    fn count(&mut self, seen: &[Seen<'_>], field: &Field, default: i64, by: i128) -> Result<(), PlanError> {
        let (state, sum) = (state_of(seen, field.kind, b""), i128::from(default) + sum_with_base(seen));
        let base = sum - counter::sum(&state.live);
        let step = counter_of(field, sum).increment(&state, self.planner.id(), base, by);
        if default != 0 && !matches!(step, Ok(Step::Restart(_))) {
            // No client can write a count to a register. So readers can tell this default from a real value.
            self.continue_from(counter::share(i128::from(default)).encode());
        }
        match step.map_err(|cause| PlanError::Count { field: self.path(), cause })? {
            Step::Share(change) => self.push(field.kind, Some(change)),
            // Create the counter, even if its value is 0.
            Step::Nothing if state.live.is_empty() => {
                self.push(field.kind, Some(state.replace(Value::Count { up: 0, down: 0 }.encode())))
            }
            Step::Nothing => {}
            Step::Restart(change) => {
                self.remove_cells(seen.iter().filter(|cell| cell.kind != field.kind));
                self.push(field.kind, Some(change));
            }
        }
        Ok(())
    }

    fn set_cell(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json, intent: Intent) -> Result<(), PlanError> {
        let state = state_of(seen, field.kind, b"");
        let made = intent != Intent::Edit;
        let change = match field.kind {
            FieldKind::Flag => {
                let on = value.as_bool().unwrap_or(false);
                let same = made && flag::read(&state.live, field.disable_wins) == Some(on);
                if same { None } else { flag::set(&state, on, field.disable_wins) }
            }
            FieldKind::Max => extreme::offer(&state, &Value::from_json(value), End::Largest),
            FieldKind::Min => extreme::offer(&state, &Value::from_json(value), End::Smallest),
            FieldKind::Fww => register::set_first(&state, Value::encode_json(value))
                .map_err(|_| PlanError::AlreadyWritten { field: self.path() })?,
            // Readers see an `mv` register as an array of its concurrent values. Writing that list again changes
            // nothing.
            FieldKind::Mv if reading::read(seen, field).as_ref() == Some(value) => None,
            FieldKind::Contested if field.keeps_base => {
                let versioned =
                    |value: Vec<u8>| self.converted(seen, &value).unwrap_or_else(|| self.version(&state.live, &value));
                register::set(&state, Value::encode_json(value))
                    .map(|change| Change { value: change.value.map(versioned), ..change })
            }
            _ => register::set(&state, Value::encode_json(value)),
        };
        self.push_checked(field.kind, change)
    }

    /// Adds the ancestry to a value that replaces entries of the contested register.
    fn version(&self, replaced: &[Live<'_>], value: &[u8]) -> Vec<u8> {
        self.planner.versioning.entry(self.planner.id(), &self.cell_key(FieldKind::Contested), replaced, value)
    }

    /// Like `version`, for a value that replaces one of another type, such as a map from before the schema.
    fn converted(&self, seen: &[Seen<'_>], value: &[u8]) -> Option<Vec<u8>> {
        let used = in_use(seen, self.declared.as_ref()).filter(|used| used.kind != FieldKind::Contested)?;
        let (old, cell) = (Value::encode_json(&reading::read(seen, &used)?), self.cell_key(FieldKind::Contested));
        let replaced: Vec<Live<'_>> = seen.iter().flat_map(|cell| &cell.state.live).copied().collect();
        Some(self.planner.versioning.converted(self.planner.id(), &cell, &replaced, &old, value))
    }

    /// Writes a marker to show that the set or the map exists. Without the marker, the field would disappear with its
    /// last element. The marker is a cell with an empty element name.
    fn mark(&mut self, document: &Document, kind: FieldKind) {
        let cell_key = CellKey { field: self.name, tag: kind.tag(), sub: b"" }.encode();
        let change = set::ensure(&self.state_at(document, &cell_key));
        self.push_at(cell_key, change);
    }

    /// Returns the kind to use for an edit of one element or key. This is the declared kind, if there is one. An
    /// undeclared field keeps its current kind. A new undeclared field gets the kind `fresh`.
    fn kind_for(&self, document: &Document, live: &[FieldKind], fresh: FieldKind) -> FieldKind {
        if let Some(declared) = self.declared {
            return declared.kind;
        }
        match *live {
            [] => fresh,
            [only] => only,
            _ => {
                let register = contested_cell(document, self.name, None, self.planner.replica_table);
                let continued = continued(live, register.as_ref());
                continued.unwrap_or_else(|| in_use(&self.cells(document), None).map_or(fresh, |used| used.kind))
            }
        }
    }

    /// Removes the cells of other kinds, unless their values still count for a field of type `kind` (see
    /// [`continues_from`]). `register` is the contested cell, if it is live.
    fn remove_other_kinds(
        &mut self,
        document: &Document,
        live: &[FieldKind],
        kind: FieldKind,
        register: Option<&State<'_>>,
    ) {
        if live.iter().any(|other| !continues_from(kind, *other, register)) {
            let cells = self.cells(document);
            self.remove_cells(cells.iter().filter(|cell| !continues_from(kind, cell.kind, register)));
        }
    }

    fn cells<'d>(&self, document: &'d Document) -> Vec<Seen<'d>> {
        reading::cells(document, self.name, self.planner.replica_table)
    }

    fn state_at<'d>(&self, document: &'d Document, cell_key: &[u8]) -> State<'d> {
        document.cell(cell_key).map(|cell| reading::state(cell, self.planner.replica_table)).unwrap_or_default()
    }

    fn remove_cells<'s, 'd: 's>(&mut self, cells: impl Iterator<Item = &'s Seen<'d>>) {
        for cell in cells {
            self.push_at(cell.key.to_vec(), cell.state.remove());
        }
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

/// A gcounter can continue from a negative number. That is not an overflow, so it does not reset the count.
fn counter_of(field: &Field, sum: i128) -> Counter {
    let is_below = field.kind == FieldKind::GCounter && sum < 0;
    Counter::new(field.kind, if is_below { Overflow::Saturate } else { field.overflow })
}

fn integer_of(value: &Json) -> i128 {
    value.as_number().and_then(serde_json::Number::as_i128).unwrap_or(0)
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

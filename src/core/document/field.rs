//! Plans a write of one field, or of one key of a map: chooses the kind, checks that the write suits it, and calls the
//! type in [`crdt`](crate::crdt).

use serde_json::{Map, Value as Json};

use super::draft::{EditDrafts, EditRequest};
use super::infer::{infer, infer_key};
use super::kinds::{contested_cell, kinds_of};
use super::map_keys;
use super::packed::Document;
use super::plan::PlanError;
use super::reading::{self, effective_field};
use super::revision::{RevisedField, RevisionSource};
use super::schema::{Field, Schema};
use crate::crdt::cell::{PlannedOp, is_removed_shares};
use crate::crdt::collaborative::CollaborativeWrite;
use crate::crdt::counter::{self, Counter};
use crate::crdt::extreme::{self, Extremum};
use crate::crdt::field::{FieldKinds, is_missing, live_kinds};
use crate::crdt::field::{TypedCell, can_continue_from_entry, continues_from, continuing_kind, live_state_of};
use crate::crdt::json::JsonWrite;
use crate::crdt::object::PathSet;
use crate::crdt::object::edit::{self as object_edit, ObjectEdit};
use crate::crdt::plan::{CrdtRefusal, OpCollector, WriteAuthor, check_depth};
use crate::crdt::set::{self, SetEditor};
use crate::crdt::text::TextEdit;
use crate::crdt::text_positions::TextStep;
use crate::crdt::{CellState, FieldKind, Resolver, map, quorum, register};

/// Says how much of a field's new value a write stores: all parts, or only those that have changed. This matters in a
/// merge, because only a part that was written survives a concurrent removal. `docs/data/merges.md` has the rules.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum WriteMode<'r> {
    /// A plain put. It writes all parts, so that the value survives a concurrent removal.
    Put,
    /// Like `Put`, but a text is only edited, and a `max` or `min` that loses is not written.
    Set,
    /// Writes only the parts that differ from the stored value, or that have siblings.
    Update,
    /// Writes the parts that a patch changes or names.
    Revise(&'r RevisedField),
}

impl WriteMode<'_> {
    fn writes_all_parts(self) -> bool {
        matches!(self, Self::Put | Self::Set)
    }
}

/// The context that all fields of one write share while it is planned: the schema, the precomputed edits of texts, the
/// writer, and what sort of write it is.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlanContext<'a> {
    pub schema: &'a Schema,
    pub drafts: &'a EditDrafts,
    pub writer: WriteAuthor<'a>,
    /// The write creates the document. So no reader has seen its defaults.
    pub creates: bool,
    /// `None` for a plain put, and for operations.
    pub source: Option<RevisionSource>,
    /// False if a nested object is always one ordinary value, as in the built-in collections.
    pub writes_parts: bool,
    pub indivisible: &'a PathSet,
}

/// For a write that names no paths, or has no indivisible objects.
pub(super) const NO_PATHS: &PathSet = &PathSet::new();

/// Turns the write of one field, or of one key of a map, into ops. It chooses the field's type from the schema or from
/// the values, checks that the write suits that type, and calls the type's own code.
#[derive(Debug)]
pub(super) struct FieldPlan<'p> {
    pub declared: Option<Field>,
    /// The type of the map, if this plan writes one key of a map. Each key has its own type, and inherits the other
    /// settings from the map.
    map: Option<Field>,
    document: &'p Document,
    context: &'p PlanContext<'p>,
    plan: OpCollector<'p>,
}

impl<'p> FieldPlan<'p> {
    /// The plan appends its ops to `out`.
    pub fn new(
        document: &'p Document,
        name: &'p str,
        context: &'p PlanContext<'p>,
        out: &'p mut Vec<PlannedOp>,
    ) -> Self {
        let PlanContext { schema, writer, .. } = context;
        let plan = OpCollector { name, key: None, default: schema.default_of(name), document, writer, out };
        Self { declared: schema.field(name).copied(), map: None, document, context, plan }
    }

    /// The plan for one key of the map that `plan` writes.
    fn of_key(
        document: &'p Document,
        context: &'p PlanContext<'p>,
        plan: &'p mut OpCollector<'_>,
        map: &Field,
        key: &'p str,
    ) -> Result<Self, PlanError> {
        let name = plan.name;
        let plan = map::plan_of_key(plan, key).map_err(|why| PlanError::refused(context.path(name, None), why))?;
        Ok(Self { declared: map.of_key(), map: Some(*map), document, context, plan })
    }

    /// Plans a write of this field. A field with a time to live counts as written even if its value stays the same.
    pub fn write(
        &mut self,
        seen: &[TypedCell<'_>],
        plan: impl FnOnce(&mut Self) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        let before = self.plan.out.len();
        plan(self)?;
        // The age of a field comes from its values. So the removal of an element alone would make it older.
        if self.has_ttl() && self.plan.out[before..].iter().all(|op| op.value.is_none() || is_removed_shares(&op.key)) {
            self.renew(seen, before)?;
        }
        Ok(())
    }

    /// Writes an entry of the field again, with the same value. Does nothing if an op from `out[before..]` removes that
    /// entry, because the whole field is then removed.
    fn renew(&mut self, seen: &[TypedCell<'_>], before: usize) -> Result<(), PlanError> {
        let Some(used) = effective_field(seen, self.declared.as_ref()) else { return Ok(()) };
        let cells = seen.iter().filter(|cell| !cell.state.live.is_empty());
        let Some(cell) = cells.min_by_key(|cell| (cell.kind != used.kind, cell.sub.len())) else { return Ok(()) };
        if self.plan.out[before..].iter().any(|op| op.key == cell.key) {
            return Ok(());
        }
        match used.kind {
            FieldKind::GCounter | FieldKind::PnCounter => counter::renew(&mut self.plan, seen, used.kind),
            FieldKind::Text => self.write_collaborative(seen, used.kind, EditRequest::Text(&[]), true)?,
            FieldKind::Json => {
                let unchanged = EditRequest::JsonEdits(JsonWrite::default());
                self.write_collaborative(seen, used.kind, unchanged, true)?;
            }
            FieldKind::GSet
            | FieldKind::OrSet
            | FieldKind::Flag
            | FieldKind::Max
            | FieldKind::Min
            | FieldKind::Lww
            | FieldKind::Fww
            | FieldKind::Mv
            | FieldKind::Map
            | FieldKind::Contested
            | FieldKind::Object => register::renew(&mut self.plan, cell, used.keeps_base),
            // Only the voters write a decision, and no field has an existence cell.
            FieldKind::Quorum | FieldKind::Existence => {}
        }
        Ok(())
    }

    pub fn set(&mut self, seen: &[TypedCell<'_>], value: &Json, intent: WriteMode<'_>) -> Result<(), PlanError> {
        let used = effective_field(seen, self.declared.as_ref());
        let kind = self.declared.or(used).map(|field| field.kind);
        if kind == Some(FieldKind::Quorum) {
            return Err(self.needs_quorum_error());
        }
        if intent == WriteMode::Update && self.is_unchanged(seen, used, value) {
            return Ok(());
        }
        if self.context.source == Some(RevisionSource::Update) && kind.is_some_and(FieldKind::is_counter) {
            return Err(PlanError::CounterInUpdate { field: self.path() });
        }
        if value.is_object() && self.write_object(seen, used, value, intent).map_err(|why| self.refused(why))? {
            return Ok(());
        }
        let field = self.field_to_write(seen, used, value, intent);
        self.check_value(&field, value)?;
        self.write_value(seen, used, &field, value, intent)
    }

    /// True if readers already see `value`, and writing it would have no other effect.
    fn is_unchanged(&self, seen: &[TypedCell<'_>], used: Option<Field>, value: &Json) -> bool {
        match used {
            Some(field) => has_no_conflict(seen, &field) && shows(seen, used, value),
            // Readers see a default like a value. But only a write starts a time to live.
            None => self.plan.default == Some(value) && !self.has_ttl(),
        }
    }

    /// Chooses the type in which `value` is stored. `used` is the type that readers see now.
    fn field_to_write(
        &self,
        seen: &[TypedCell<'_>],
        used: Option<Field>,
        value: &Json,
        intent: WriteMode<'_>,
    ) -> Field {
        if let Some(declared) = self.declared {
            if declared.kind.accepts(value) {
                return declared;
            }
            // A document that was read can be written back, also with a value from before the schema.
            if self.context.source == Some(RevisionSource::Restore) || shows(seen, used, value) {
                return self.inferred(None, value);
            }
            return declared;
        }
        // An array is inferred as a plain list. But a set that is only written back stays a set.
        if let Some(set) = used
            && set.kind.is_set()
            && intent == WriteMode::Put
            && shows(seen, used, value)
        {
            return set;
        }
        self.inferred(used, value)
    }

    /// Calls the type of `field` to write a value that it accepts.
    fn write_value(
        &mut self,
        seen: &[TypedCell<'_>],
        used: Option<Field>,
        field: &Field,
        value: &Json,
        intent: WriteMode<'_>,
    ) -> Result<(), PlanError> {
        let kind = field.kind;
        let is_put = intent == WriteMode::Put;
        let plan = &mut self.plan;
        // Only some types need the old value, so it is read on demand.
        let shown = || reading::read(seen, &used?);
        let planned = match kind {
            FieldKind::GCounter | FieldKind::PnCounter => counter_of(field).assign(plan, seen, shown(), value),
            FieldKind::GSet | FieldKind::OrSet => {
                let named = named_elements(seen, used, kind, intent);
                set::write(plan, seen, kind, shown(), value, named)
            }
            FieldKind::Max => extreme::write(plan, seen, Extremum::Largest, shown(), value, is_put),
            FieldKind::Min => extreme::write(plan, seen, Extremum::Smallest, shown(), value, is_put),
            FieldKind::Fww => register::write_fww(plan, seen, shown(), value),
            FieldKind::Contested if field.keeps_base => {
                register::write_with_base(plan, seen, shown, value, self.context.creates)
            }
            FieldKind::Flag | FieldKind::Lww | FieldKind::Mv | FieldKind::Contested => {
                register::write(plan, seen, kind, value)
            }
            // The stored keys are not those that the patch was applied to, so each key must be compared again.
            FieldKind::Map if matches!(intent, WriteMode::Revise(_)) && used.is_some_and(|used| used.kind != kind) => {
                return self.set_keys(seen, field, value, WriteMode::Update);
            }
            FieldKind::Map => return self.set_keys(seen, field, value, intent),
            FieldKind::Text => {
                let steps = [TextStep::set(value.as_str().unwrap_or_default())];
                return self.write_collaborative(seen, kind, EditRequest::Text(&steps), is_put);
            }
            FieldKind::Json => return self.write_collaborative(seen, kind, json_request(value, intent), is_put),
            FieldKind::Quorum => return Err(self.needs_quorum_error()),
            FieldKind::Existence | FieldKind::Object => return Err(self.type_error(kind, value)),
        };
        planned.map_err(|why| self.refused(why))
    }

    /// Writes an object as an indivisible value, or as edits inside a [nested object](crate::crdt::object). Returns
    /// false, and plans nothing, if it must become a map or an ordinary value.
    fn write_object(
        &mut self,
        seen: &[TypedCell<'_>],
        used: Option<Field>,
        new: &Json,
        intent: WriteMode<'_>,
    ) -> Result<bool, CrdtRefusal> {
        let PlanContext { writes_parts, indivisible, source, writer, .. } = *self.context;
        let has_resolver = self.map.is_some_and(|map| map.resolver != Resolver::default() || map.keeps_base);
        if !writes_parts || self.declared.is_some() || has_resolver {
            return Ok(false);
        }
        check_depth(new)?;
        let key = self.plan.key;
        let visible;
        let (old, named) = match intent {
            WriteMode::Revise(revised) => (revised.old_value(key), &revised.mentioned.paths),
            WriteMode::Update => {
                let used = used.filter(|used| used.kind != FieldKind::Map && has_no_conflict(seen, used));
                visible = used.and_then(|used| reading::read(seen, &used));
                (visible.as_ref(), NO_PATHS)
            }
            WriteMode::Put | WriteMode::Set => (None, NO_PATHS),
        };
        let old = old.filter(|old| old.is_object());
        let is_by_leaves = match key {
            // A field gets a map, unless it has been written as one value.
            None => old.is_some() && used.is_some_and(|used| used.kind != FieldKind::Map),
            Some(_) => old.is_some() || matches!(source, Some(RevisionSource::Patch | RevisionSource::Update)),
        };
        let edit = ObjectEdit { old, new, named, indivisible };
        if is_by_leaves && !writer.is_size_limited && object_edit::write(&mut self.plan, seen, edit)? {
            return Ok(true);
        }
        if !self.is_indivisible(seen) {
            return Ok(false);
        }
        register::write_indivisible(&mut self.plan, seen, new).map(|()| true)
    }

    /// True if the writer wants the object in this field or key as one value.
    fn is_indivisible(&self, seen: &[TypedCell<'_>]) -> bool {
        let paths = self.context.indivisible;
        if paths.is_empty() {
            return false;
        }
        let place = Vec::from_iter([self.plan.name].into_iter().chain(self.plan.key).map(str::to_owned));
        let is_counter = |cell: &TypedCell<'_>| {
            cell.kind == FieldKind::Map && map::decode_key(cell.sub).is_some_and(|(kind, _)| kind.is_counter())
        };
        match self.plan.key {
            // A map in which somebody counts must stay one, or concurrent increments would be overruled.
            None => paths.covers(&place) && !seen.iter().any(is_counter),
            Some(_) => paths.covers(&place) || paths.reaches_into(&place),
        }
    }

    /// The object that readers see in this field, if it is stored as one value rather than as a map.
    pub fn whole_object(&self) -> Option<Map<String, Json>> {
        let is_whole = |kind: &FieldKind| matches!(kind, FieldKind::Contested | FieldKind::Object);
        let may_be_map = self.declared.is_none_or(|declared| declared.kind == FieldKind::Map);
        if !may_be_map || !kinds_of(self.document, self.plan.name).iter().any(is_whole) {
            return None;
        }
        let seen = self.cells();
        let used = effective_field(&seen, self.declared.as_ref()).filter(|used| is_whole(&used.kind))?;
        if let Json::Object(members) = reading::read(&seen, &used)? { Some(members) } else { None }
    }

    /// Sets one key of the object in this field, or removes it.
    pub fn write_key(&mut self, key: &str, value: Option<&Json>, intent: WriteMode<'_>) -> Result<(), PlanError> {
        let is_written = self.write_members([(key, value)].into_iter(), intent)?;
        if is_written {
            return Ok(());
        }
        match value {
            Some(value) => self.edit_key(key, "set key", |key, seen| key.set(seen, value, intent)),
            None => self.unset_key(key),
        }
    }

    /// Sets or removes members of the object in this field. Returns false, and plans nothing, unless that is a
    /// [whole object](Self::whole_object).
    pub fn write_members<'m>(
        &mut self,
        members: impl Iterator<Item = (&'m str, Option<&'m Json>)>,
        intent: WriteMode<'_>,
    ) -> Result<bool, PlanError> {
        let Some(old) = self.whole_object() else { return Ok(false) };
        let revised = RevisedField::of_members(self.plan.name, old, members, intent != WriteMode::Update);
        let has_changes = revised.old != revised.new || !revised.mentioned.paths.is_empty();
        if let Some(new) = revised.new.as_ref().filter(|_| has_changes) {
            self.set(&self.cells(), new, WriteMode::Revise(&revised))?;
        }
        Ok(true)
    }

    pub fn unset(&mut self, seen: &[TypedCell<'_>]) -> Result<(), PlanError> {
        if self.is_decided(seen) {
            let is_none = quorum::read(seen).is_none();
            return if is_none { Ok(()) } else { Err(self.needs_quorum_error()) };
        }
        let is_gset = self.declared.is_some_and(|declared| declared.kind == FieldKind::GSet);
        if is_gset && matches!(self.visible_value(seen), Some(Json::Array(all)) if !all.is_empty()) {
            return Err(self.refused(CrdtRefusal::GrowOnly));
        }
        self.plan.remove_cells(seen.iter());
        Ok(())
    }

    /// Restores several concurrent values, the newest first.
    pub fn restore_siblings(&mut self, seen: &[TypedCell<'_>], values: &[Json]) -> Result<(), PlanError> {
        let kind = self.declared.map_or(FieldKind::Contested, |declared| declared.kind);
        if kind != FieldKind::Contested && !kind.is_counter() {
            return Err(self.wrong_edit(kind, "reopen", "a contested field"));
        }
        // The assignments of a counter are in its register, too.
        register::restore_siblings(&mut self.plan, seen, values).map_err(|why| self.refused(why))
    }

    pub fn increment(&mut self, seen: &[TypedCell<'_>], by: i64) -> Result<(), PlanError> {
        let used = effective_field(seen, self.declared.as_ref());
        let register = live_state_of(seen, FieldKind::Contested);
        let field = match self.declared {
            Some(declared) => declared,
            None => self.field_of(kind_to_increment(used, register)),
        };
        if !field.kind.is_counter() {
            let wanted = if self.declared.is_some() { "a gcounter or a pncounter" } else { "an integer" };
            return Err(self.wrong_edit(field.kind, "incr", wanted));
        }
        // A declared counter may still have a value from before the schema, from which it cannot count on.
        if let Some(used) = used
            && !continues_from(field.kind, used.kind, register)
        {
            return Err(self.misfit_error(field.kind, &reading::read(seen, &used).unwrap_or_default()));
        }
        counter_of(&field).increment(&mut self.plan, seen, by).map_err(|why| self.refused(why))
    }

    pub fn add(&mut self, value: &Json, intent: WriteMode<'_>) -> Result<(), PlanError> {
        self.open_set("add")?.add(&mut self.plan, value, intent == WriteMode::Update).map_err(|why| self.refused(why))
    }

    pub fn remove(&mut self, value: &Json) -> Result<(), PlanError> {
        self.open_set("remove")?.remove(&mut self.plan, value).map_err(|why| self.refused(why))
    }

    /// Prepares an edit of one element. Such an edit turns an undeclared list or gset into an orset.
    fn open_set(&mut self, edit: &'static str) -> Result<SetEditor<'p>, PlanError> {
        let live = self.live_kinds();
        let mut kind = self.kind_for(&live, FieldKind::OrSet);
        // A search for a missing cell reads a whole page.
        let register = live.contains(&FieldKind::Contested).then(|| self.register()).flatten();
        if self.declared.is_none() && continues_from(FieldKind::OrSet, kind, register.as_ref()) {
            kind = FieldKind::OrSet;
        }
        if !kind.is_set() {
            return Err(self.wrong_edit(kind, edit, "a gset or an orset"));
        }
        self.remove_other_kinds(&live, kind, register.as_ref());
        Ok(SetEditor { kind, live, register })
    }

    fn set_keys(
        &mut self,
        seen: &[TypedCell<'_>],
        map: &Field,
        value: &Json,
        intent: WriteMode<'_>,
    ) -> Result<(), PlanError> {
        let Self { document, context, declared, .. } = *self;
        let is_shown = || matches!(kind_to_edit(seen, declared), Some(FieldKind::Map | FieldKind::Object));
        map::write(&mut self.plan, seen, value, intent.writes_all_parts(), is_shown, |plan, key, seen, value| {
            let intent = match intent {
                WriteMode::Revise(_) if is_missing(seen) => WriteMode::Set,
                WriteMode::Revise(revised) if !revised.writes_key(key, value) => return Ok(()),
                intent => intent,
            };
            FieldPlan::of_key(document, context, plan, map, key)?.set(seen, value, intent)
        })
    }

    /// Plans an edit of one key of a map. `plan` gets a [`FieldPlan`] for the key, and the cells of the key.
    pub fn edit_key(
        &mut self,
        key: &str,
        edit: &'static str,
        plan: impl FnOnce(&mut FieldPlan<'_>, &[TypedCell<'_>]) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        let live = self.live_kinds();
        let kind = self.kind_for(&live, FieldKind::Map);
        if kind != FieldKind::Map {
            return Err(self.wrong_edit(kind, edit, "a map"));
        }
        self.remove_other_kinds(&live, kind, None);
        set::ensure_marker(&mut self.plan, kind);
        let map = self.declared.unwrap_or_else(|| Field::of(kind));
        let seen = map::cells_of_key(self.document, self.plan.name, key, self.plan.writer.replica_table);
        plan(&mut FieldPlan::of_key(self.document, self.context, &mut self.plan, &map, key)?, &seen)
    }

    /// The removal of a missing key writes nothing. A marker would keep the map beside a concurrent removal.
    fn unset_key(&mut self, key: &str) -> Result<(), PlanError> {
        if kinds_of(self.document, self.plan.name).is_empty() {
            return Ok(());
        }
        let before = self.plan.out.len();
        let mut is_there = false;
        self.edit_key(key, "unset key", |key, seen| {
            is_there = !is_missing(seen);
            key.unset(seen)
        })?;
        if !is_there {
            self.plan.out.truncate(before);
        }
        Ok(())
    }

    /// Applies several edits of a text together.
    pub fn edit_text(&mut self, seen: &[TypedCell<'_>], steps: &[TextStep<'_>]) -> Result<(), PlanError> {
        let kind = self.kind(seen).unwrap_or(FieldKind::Text);
        if kind != FieldKind::Text {
            return Err(self.wrong_edit(kind, "splice", "a text"));
        }
        let used = effective_field(seen, self.declared.as_ref()).filter(|used| used.kind != kind);
        let older = used.and_then(|used| reading::read(seen, &used)).filter(|older| !kind.fits(older));
        if let (Some(older), Some(TextEdit::Splice { .. })) = (older, steps.first().map(|step| step.edit)) {
            return Err(self.misfit_error(kind, &older));
        }
        self.write_collaborative(seen, kind, EditRequest::Text(steps), false)
    }

    fn write_collaborative(
        &mut self,
        seen: &[TypedCell<'_>],
        kind: FieldKind,
        new: EditRequest<'_>,
        is_put: bool,
    ) -> Result<(), PlanError> {
        let editing = CollaborativeWrite::new(&self.plan, seen, kind, || self.visible_value(seen), is_put);
        let changes = self.context.drafts.edit(&self.path(), &editing.cells, self.plan.writer.id(), new)?;
        editing.write(&mut self.plan, seen, changes).map_err(|why| self.refused(why))
    }

    pub fn cells(&self) -> Vec<TypedCell<'p>> {
        reading::cells(self.document, self.plan.name, self.plan.writer.replica_table)
    }

    /// Like [`Self::cells`], as if the map in this field had only the keys with which these paths begin. The members of
    /// a `json` field have no cells of their own.
    pub fn cells_within(&self, paths: &PathSet) -> Vec<TypedCell<'p>> {
        if self.declared.is_some_and(|declared| declared.kind == FieldKind::Json) {
            return self.cells();
        }
        let cells = map_keys::cells_of_keys(self.document, self.plan.name, paths.first_names());
        let mut seen = Vec::new();
        reading::unpack_cells(cells.into_iter(), self.plan.writer.replica_table, &mut seen);
        seen
    }

    /// The kinds that readers count. It reads all cells only if there are edits inside an object, which may be hidden.
    fn live_kinds(&self) -> FieldKinds {
        let stored = kinds_of(self.document, self.plan.name);
        if stored.contains(&FieldKind::Object) { live_kinds(&self.cells()) } else { stored }
    }

    fn register(&self) -> Option<CellState<'p>> {
        contested_cell(self.document, self.plan.name, None, self.plan.writer.replica_table)
    }

    /// The value that readers see before conflicts are resolved, without the default.
    pub fn visible_value(&self, seen: &[TypedCell<'_>]) -> Option<Json> {
        reading::read(seen, &effective_field(seen, self.declared.as_ref())?)
    }

    /// The kind that an edit of this field works on.
    pub fn kind(&self, seen: &[TypedCell<'_>]) -> Option<FieldKind> {
        kind_to_edit(seen, self.declared)
    }

    /// Returns true if a quorum decides this field.
    pub fn is_decided(&self, seen: &[TypedCell<'_>]) -> bool {
        self.kind(seen) == Some(FieldKind::Quorum)
    }

    /// Chooses the type of an undeclared field when `value` is written to it. The type follows from the value in three
    /// cases: the value does not fit the current type, that type could refuse or ignore the write (such as `max`), or
    /// the field is a set. Otherwise, the field keeps its type.
    fn inferred(&self, used: Option<Field>, value: &Json) -> Field {
        if let Some(Field { kind, .. }) = used
            && kind.fits(value)
            && !kind.is_set()
            && !kind.restricts_writes()
        {
            return self.field_of(kind);
        }
        self.field_of(if self.plan.key.is_some() { infer_key() } else { infer(value) })
    }

    pub fn has_ttl(&self) -> bool {
        self.declared.is_some_and(|declared| declared.ttl_ms.is_some())
    }

    fn field_of(&self, kind: FieldKind) -> Field {
        self.map.map_or_else(|| Field::of(kind), |map| map.with_kind(kind))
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
                let continued = continuing_kind(live, self.register().as_ref());
                continued.unwrap_or_else(|| effective_field(&self.cells(), None).map_or(fresh, |used| used.kind))
            }
        }
    }

    /// Like [`OpCollector::remove_incompatible_values`]. It reads all cells only if the kinds `live` or the contested
    /// cell `register` need it.
    fn remove_other_kinds(&mut self, live: &[FieldKind], kind: FieldKind, register: Option<&CellState<'_>>) {
        let has_sibling = register.is_some_and(|it| it.live.iter().any(|entry| !can_continue_from_entry(kind, entry)));
        if has_sibling || live.iter().any(|other| !continues_from(kind, *other, register)) {
            let seen = self.cells();
            self.plan.remove_incompatible_values(&seen, kind);
        }
    }

    fn check_value(&self, field: &Field, value: &Json) -> Result<(), PlanError> {
        if !field.kind.accepts(value) {
            return Err(self.type_error(field.kind, value));
        }
        check_depth(value).map_err(|why| self.refused(why))
    }

    fn refused(&self, why: CrdtRefusal) -> PlanError {
        PlanError::refused(self.path(), why)
    }

    fn type_error(&self, kind: FieldKind, value: &Json) -> PlanError {
        PlanError::Type { field: self.path(), kind, got: describe(value) }
    }

    fn needs_quorum_error(&self) -> PlanError {
        PlanError::ByBallot { field: self.path() }
    }

    /// Returns the error for a partial edit of an old value that does not fit the current type of the field.
    pub fn misfit_error(&self, kind: FieldKind, value: &Json) -> PlanError {
        PlanError::Misfit { field: self.path(), kind, got: describe(value) }
    }

    fn wrong_edit(&self, kind: FieldKind, edit: &'static str, wanted: &'static str) -> PlanError {
        PlanError::Edit { field: self.path(), kind, edit, wanted }
    }

    fn path(&self) -> String {
        self.context.path(self.plan.name, self.plan.key)
    }
}

impl PlanContext<'_> {
    /// `field` or `field.key`, for error messages.
    fn path(&self, name: &str, key: Option<&str>) -> String {
        super::path::join(self.schema.current_name(name), key).into_owned()
    }
}

/// The declared kind, or the current kind of an undeclared field.
fn kind_to_edit(seen: &[TypedCell<'_>], declared: Option<Field>) -> Option<FieldKind> {
    declared.or_else(|| effective_field(seen, None)).map(|used| used.kind)
}

/// True if readers see `value` in a field that they read as `used`.
fn shows(seen: &[TypedCell<'_>], used: Option<Field>, value: &Json) -> bool {
    used.and_then(|used| reading::read(seen, &used)).as_ref() == Some(value)
}

/// The elements that a write of a set stores even if they are unchanged. `None` if it must write the whole set.
fn named_elements<'r>(
    seen: &[TypedCell<'_>],
    used: Option<Field>,
    kind: FieldKind,
    intent: WriteMode<'r>,
) -> Option<Vec<&'r Json>> {
    if intent.writes_all_parts() {
        return None;
    }
    // Differences need an old value that the set continues from.
    if let Some(used) = used
        && !continues_from(kind, used.kind, live_state_of(seen, FieldKind::Contested))
    {
        return None;
    }
    match intent {
        WriteMode::Revise(revised) => Some(revised.mentioned_elements().collect()),
        _ => Some(Vec::new()),
    }
}

/// The edit that gives a `json` field this value.
fn json_request<'r>(value: &'r Json, intent: WriteMode<'r>) -> EditRequest<'r> {
    let WriteMode::Revise(revised) = intent else { return EditRequest::Json(value) };
    let RevisedField { steps, mentioned, only_paths, .. } = revised;
    let (value, edits) = if steps.is_empty() { (Some(value), &mentioned.scalars) } else { (None, steps) };
    let rewrites = !mentioned.parts.is_empty();
    EditRequest::JsonEdits(JsonWrite { value, edits, rewrites, within: only_paths.as_ref() })
}

/// The kind that an undeclared field has after an increment. A missing field and a plain integer become a `pncounter`.
fn kind_to_increment(used: Option<Field>, register: Option<&CellState<'_>>) -> FieldKind {
    let Some(used) = used else { return FieldKind::PnCounter };
    if !used.kind.is_counter() && continues_from(FieldKind::PnCounter, used.kind, register) {
        return FieldKind::PnCounter;
    }
    used.kind
}

fn counter_of(field: &Field) -> Counter {
    Counter { kind: field.kind, overflow: field.overflow }
}

/// True if writing the shown value would end no conflict. The keys of a map decide this one by one.
fn has_no_conflict(seen: &[TypedCell<'_>], used: &Field) -> bool {
    if used.kind == FieldKind::Map {
        return false;
    }
    if used.kind.is_plain_register() {
        return register::values(seen, used.kind).len() < 2 && seen.len() == 1;
    }
    reading::siblings(seen, used).is_empty()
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

//! Turns a write into ops. The plan is based on this replica's copy of the document.
//!
//! A plan supersedes only entries that it has seen, so concurrent entries stay. It writes only differences, so an
//! unchanged value produces no op. An edit of one field reads only the cells of that field.
//!
//! This file handles whole documents. [`field`](super::field) handles a single field.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value as Json};

use super::decided::decided_cells;
use super::draft::Drafts;
pub use super::edit::{Edit, PlanError, PlannedOp, Write};
use super::expiry::MARK_KEY;
use super::field::{FieldPlan, Intent};
use super::infer::fits;
use super::kinds::{contested_cell, kinds_of};
use super::packed::Document;
use super::reading::{Seen, cells, continues_from, in_use, read, state};
use super::schema::{FIELDS_MAX, Schema, check_field_name};
use super::view::{EXISTENCE_KEY, exists, for_each_field};
use crate::clock::{Dot, ReplicaId, ReplicaTable, Slot};
use crate::crdt::based::Versioning;
use crate::crdt::text::TextEdit;
use crate::crdt::{FieldKind, Value};

/// The context that a replica needs to plan a write.
#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    pub schema: &'a Schema,
    pub replica_table: &'a ReplicaTable,
    /// The slot of this replica, which the replica table must contain.
    pub me: Slot,
    pub versioning: Versioning<'a>,
    /// Precomputed edits of texts and JSON values.
    pub drafts: &'a Drafts,
}

/// Appends the ops of `write` to `out`. A write that changes nothing has no ops. Each cell has at most one op, unless a
/// conflict is reopened. After an error, `out` is unchanged.
pub fn plan(
    document: Option<&Document>,
    planner: Planner<'_>,
    write: &Write,
    out: &mut Vec<PlannedOp>,
) -> Result<(), PlanError> {
    let start = out.len();
    let empty = Document::default();
    let planned = planner.plan_renamed(document.unwrap_or(&empty), write, out);
    if planned.is_err() {
        out.truncate(start);
    }
    if let Some(document) = document {
        out[start..].iter_mut().for_each(|op| replace_removal_records(document, op));
    }
    planned
}

/// The planner reads only cells with values. An op that brings a removed cell back must still follow the removal.
fn replace_removal_records(document: &Document, op: &mut PlannedOp) {
    if op.supersedes.is_empty()
        && let Some(cell) = document.cell(&op.key).filter(|cell| !cell.has_value())
    {
        op.supersedes.extend(cell.entries().map(|entry| entry.dot));
    }
}

impl<'a> Planner<'a> {
    /// All other functions of the planner see only [stored names](super::names).
    fn plan_renamed(self, document: &Document, write: &Write, out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        if !self.schema.has_renames() {
            return self.plan(document, write, out);
        }
        let mut ops = Vec::new();
        self.plan(&self.schema.gather(document), &self.schema.with_stored_names(write)?, &mut ops)?;
        ops.into_iter().for_each(|op| self.schema.scatter(document, op, out));
        Ok(())
    }

    fn plan(self, document: &Document, write: &Write, out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        let exists = exists(document);
        match write {
            Write::Put(fields) if exists => {
                let before = out.len();
                self.make(document, fields, Intent::Make, out)?;
                if out.len() > before && !self.has_decided_fields(document) {
                    self.write_existence(document, out);
                }
                Ok(())
            }
            Write::Put(_) | Write::Upsert(_) | Write::Restore(_) if !exists => self.create(document, write, out),
            Write::Delete if exists => {
                // Keep an old expiry mark. The history treats the removal of a mark as a cleanup, and hides it.
                out.extend(document.live_cells().filter(|cell| cell.key != MARK_KEY).map(PlannedOp::removal_of));
                Ok(())
            }
            Write::Edits(edits) | Write::Upsert(edits) if exists => self.edit_all(document, edits, out),
            Write::Replace(fields, edits) if exists => {
                let start = out.len();
                self.make(document, fields, Intent::Patch, out)?;
                if !edits.is_empty() {
                    let mut draft = Draft::new(self.me, document);
                    draft.apply(&out[start..]);
                    self.edit_in_turn(&mut draft, edits, out)?;
                    draft.merge(start, out);
                }
                Ok(())
            }
            Write::Restore(fields) => self.make(document, fields, Intent::Restore, out),
            _ => Err(PlanError::Missing),
        }
    }

    /// Removes the values that a deleted document left behind, then writes the new ones.
    fn create(self, document: &Document, write: &Write, out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        let start = out.len();
        out.extend(document.live_cells().map(PlannedOp::removal_of));
        let cleared = out.len() > start;
        self.write_existence(document, out);
        let mut draft = Draft::new(self.me, document);
        if cleared {
            draft.apply(&out[start..]);
        }
        match write {
            Write::Put(fields) => self.make(&draft.document, fields, Intent::Make, out)?,
            Write::Restore(fields) => self.make(&draft.document, fields, Intent::Restore, out)?,
            Write::Upsert(edits) if cleared => self.edit_in_turn(&mut draft, edits, out)?,
            Write::Upsert(edits) => return self.edit_all(document, edits, out),
            Write::Edits(_) | Write::Replace(..) | Write::Delete => return Err(PlanError::Missing),
        }
        if cleared {
            draft.merge(start, out);
        }
        Ok(())
    }

    fn write_existence(self, document: &Document, out: &mut Vec<PlannedOp>) {
        let key = EXISTENCE_KEY.to_vec();
        let state = document.cell(&key).map(|cell| state(cell, self.replica_table)).unwrap_or_default();
        let change = state.replace(Value::Null.encode());
        out.push(PlannedOp { key, value: change.value, supersedes: change.supersedes });
    }

    /// A put usually wins over a concurrent deletion, but not in these documents. The voters forget the decisions about a
    /// deleted document. So a late put would bring it back with old decisions, and a finished task would run again.
    fn has_decided_fields(self, document: &Document) -> bool {
        let is_declared = self.schema.fields.values().any(|field| field.kind == FieldKind::Quorum);
        is_declared || decided_cells(document).next().is_some()
    }

    /// Writes `fields`, and removes all other fields of the document.
    fn make(
        self,
        document: &Document,
        fields: &Map<String, Json>,
        intent: Intent,
        out: &mut Vec<PlannedOp>,
    ) -> Result<(), PlanError> {
        // Unchanged fields do not count towards the limit. So a document that was read can always be written back.
        let mut written = 0;
        let mut present: BTreeMap<&str, Vec<Seen<'_>>> = BTreeMap::new();
        for_each_field(document, self.replica_table, |name, seen| {
            present.insert(name, seen.to_vec());
        });
        for (name, value) in fields {
            check_field_name(name)?;
            let seen = present.remove(name.as_str()).unwrap_or_default();
            // A stored default could overrule the late write of a real value.
            let is_default = || seen.is_empty() && self.schema.default_of(name) == Some(value) && exists(document);
            if intent.only_differences() && (self.reads_as(name, &seen, value) || is_default()) {
                continue;
            }
            let before = out.len();
            self.field(name, out).write(&seen, |field| field.set(&seen, value, intent))?;
            written += usize::from(out.len() > before);
        }
        if written > FIELDS_MAX && intent != Intent::Restore {
            return Err(PlanError::TooManyFields(written));
        }
        present.into_iter().try_for_each(|(name, seen)| self.field(name, out).unset(&seen, intent))
    }

    fn reads_as(self, name: &str, seen: &[Seen<'_>], value: &Json) -> bool {
        in_use(seen, self.schema.field(name)).and_then(|used| read(seen, &used)).as_ref() == Some(value)
    }

    /// Each edit sees the result of the edits before it. A draft is only needed if two edits change the same field.
    fn edit_all(self, document: &Document, edits: &[Edit], out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        let edits = &*self.with_conversions(document, edits)?;
        let mut names = BTreeSet::new();
        let apart = edits.len() < 2 || edits.iter().all(|edit| names.insert(edit.field()));
        if apart {
            return edits.iter().try_for_each(|edit| self.edit(document, edit, out));
        }
        let (start, mut draft) = (out.len(), Draft::new(self.me, document));
        self.edit_in_turn(&mut draft, edits, out)?;
        draft.merge(start, out);
        Ok(())
    }

    /// A field may still have a value from before its type was declared. A partial edit, such as `incr` or `add`,
    /// needs that value in the declared type. So this function first adds a `set` that converts the value.
    fn with_conversions<'e>(self, document: &Document, edits: &'e [Edit]) -> Result<Cow<'e, [Edit]>, PlanError> {
        if !edits.iter().any(|edit| edit.is_partial() && self.schema.field(edit.field()).is_some()) {
            return Ok(Cow::Borrowed(edits));
        }
        let mut names = BTreeSet::new();
        let mut converted = Vec::new();
        for edit in edits.iter().filter(|edit| names.insert(edit.field())) {
            if let Some(value) = self.to_convert(document, edit)? {
                converted.push(Edit::Set { field: edit.field().to_owned(), value });
            }
        }
        if converted.is_empty() {
            return Ok(Cow::Borrowed(edits));
        }
        converted.extend_from_slice(edits);
        Ok(Cow::Owned(converted))
    }

    fn to_convert(self, document: &Document, edit: &Edit) -> Result<Option<Json>, PlanError> {
        let name = edit.field();
        let Some(declared) = self.schema.field(name).filter(|_| edit.is_partial()) else { return Ok(None) };
        let live = kinds_of(document, name);
        if live.is_empty() || live.contains(&declared.kind) {
            return Ok(None);
        }
        let register = contested_cell(document, name, None, self.replica_table);
        if live.iter().all(|kind| continues_from(declared.kind, *kind, register.as_ref())) {
            return Ok(None);
        }
        let seen = self.seen(document, name);
        let value = in_use(&seen, None).and_then(|used| read(&seen, &used));
        match value {
            Some(value) if fits(declared.kind, &value) => Ok(Some(value)),
            Some(value) => Err(self.field(name, &mut Vec::new()).misfit(declared.kind, &value)),
            None => Ok(None),
        }
    }

    fn edit_in_turn(self, draft: &mut Draft, edits: &[Edit], out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        // An edit depends only on earlier edits of the same field, so the fields can be processed one by one.
        let mut fields: Vec<(&str, Vec<&Edit>)> = Vec::new();
        let mut places = BTreeMap::new();
        for edit in edits {
            let place = *places.entry(edit.field()).or_insert(fields.len());
            if place == fields.len() {
                fields.push((edit.field(), Vec::new()));
            }
            fields[place].1.push(edit);
        }
        for (name, edits) in fields {
            let mut rest = &edits[..];
            while let Some((edit, later)) = rest.split_first() {
                let before = out.len();
                let taken = self.edit_together(&draft.document, name, rest, out)?;
                if taken == 0 {
                    self.edit(&draft.document, edit, out)?;
                }
                rest = if taken == 0 { later } else { &rest[taken..] };
                draft.apply(&out[before..]);
            }
        }
        Ok(())
    }

    /// If `edits` starts with several edits of a text or JSON field, combines them into one change. The combined change
    /// costs no more than a single edit. Returns how many edits the caller can skip.
    fn edit_together(
        self,
        document: &Document,
        name: &str,
        edits: &[&Edit],
        out: &mut Vec<PlannedOp>,
    ) -> Result<usize, PlanError> {
        let is_run = |of: fn(&Edit) -> bool| edits.len() > 1 && edits[..2].iter().all(|edit| of(edit));
        let (steps, sets) = (is_run(|edit| edit.as_step().is_some()), is_run(Edit::is_set));
        if !steps && !sets {
            return Ok(0);
        }
        check_field_name(name)?;
        let seen = self.seen(document, name);
        let mut field = self.field(name, out);
        match field.kind(&seen) {
            Some(FieldKind::Text) if steps => {
                let steps: Vec<_> = edits.iter().map_while(|edit| edit.as_step()).collect();
                field.edit_text(&seen, &steps)?;
                Ok(steps.len())
            }
            // The last `set` determines the value.
            Some(FieldKind::Json) if sets => Ok(edits.iter().take_while(|edit| edit.is_set()).count() - 1),
            _ => Ok(0),
        }
    }

    fn seen<'d>(self, document: &'d Document, name: &str) -> Vec<Seen<'d>> {
        cells(document, name, self.replica_table)
    }

    /// The id of this replica.
    pub(super) fn id(&self) -> ReplicaId {
        *self.replica_table.id(self.me)
    }

    fn edit(self, document: &Document, edit: &Edit, out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        let name = edit.field();
        check_field_name(name)?;
        let mut field = self.field(name, out);
        if field.declared.is_some_and(|declared| declared.ttl_ms.is_some()) {
            return field.write(&self.seen(document, name), |field| self.edit_field(field, document, edit));
        }
        self.edit_field(&mut field, document, edit)
    }

    fn edit_field(self, field: &mut FieldPlan<'_>, document: &Document, edit: &Edit) -> Result<(), PlanError> {
        let seen = || self.seen(document, edit.field());
        match edit {
            Edit::Set { value, .. } => field.set(&seen(), value, Intent::Edit),
            Edit::Unset { .. } => field.unset(&seen(), Intent::Edit),
            Edit::Incr { by, .. } => field.increment(&seen(), *by),
            Edit::Splice { at, delete, insert, .. } => {
                field.edit_text(&seen(), &[TextEdit::Splice { at: *at, delete: *delete, insert }])
            }
            Edit::Add { value, .. } => field.add(document, value),
            Edit::Remove { value, .. } => field.remove(document, value),
            Edit::Siblings { key: None, values, .. } => field.reopen(&seen(), values),
            Edit::Siblings { key: Some(key), values, .. } => {
                field.edit_key(document, key, "reopen key", |key, seen| key.reopen(seen, values))
            }
            Edit::SetKey { key, value, .. } => {
                field.edit_key(document, key, "set key", |key, seen| key.set(seen, value, Intent::Edit))
            }
            Edit::UnsetKey { .. } if kinds_of(document, edit.field()).is_empty() => Ok(()),
            Edit::UnsetKey { key, .. } => {
                field.edit_key(document, key, "unset key", |key, seen| key.unset(seen, Intent::Edit))
            }
            Edit::IncrKey { key, by, .. } => {
                field.edit_key(document, key, "incr key", |key, seen| key.increment(seen, *by))
            }
        }
    }

    fn field<'p>(&self, name: &'p str, out: &'p mut Vec<PlannedOp>) -> FieldPlan<'p>
    where
        'a: 'p,
    {
        FieldPlan { name, key: None, declared: self.schema.field(name).copied(), map: None, planner: *self, out }
    }
}

/// A temporary copy of the document, to which planned ops are applied. The ops get placeholder dots. Only the changed
/// pages are really copied.
struct Draft {
    document: Document,
    me: Slot,
    /// Placeholders count down from the highest possible seq, which no real dot reaches.
    next_seq: u64,
}

impl Draft {
    fn new(me: Slot, document: &Document) -> Self {
        Self { document: document.clone(), me, next_seq: Dot::SEQ_MAX }
    }

    fn apply(&mut self, ops: &[PlannedOp]) {
        for op in ops {
            op.try_on(&mut self.document, Dot::new(self.me, self.next_seq));
            self.next_seq -= 1;
        }
    }

    /// Combines the ops of each cell into one op. The combined op has the last value. It supersedes the same dots as
    /// the original ops, except for the placeholders.
    fn merge(&self, start: usize, out: &mut Vec<PlannedOp>) {
        let mut merged: BTreeMap<Vec<u8>, PlannedOp> = BTreeMap::new();
        for op in out.drain(start..) {
            let into =
                merged.entry(op.key.clone()).or_insert_with(|| PlannedOp { supersedes: Vec::new(), ..op.clone() });
            into.value = op.value;
            let stands_in = |dot: Dot| dot.slot() == self.me && dot.seq() > self.next_seq;
            into.supersedes.extend(op.supersedes.into_iter().filter(|dot| !stands_in(*dot)));
        }
        for (_, mut op) in merged {
            op.supersedes.sort_unstable();
            op.supersedes.dedup();
            // A value that was added and removed within one write needs no op.
            if op.value.is_some() || !op.supersedes.is_empty() {
                out.push(op);
            }
        }
    }
}

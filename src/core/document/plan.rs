//! Turns a write into ops. The plan is based on this replica's copy of the document.
//!
//! A plan supersedes only entries that it has seen, so concurrent entries stay. It writes each value that the
//! write names, even if it is unchanged. An edit of one field reads only the cells of that field.
//!
//! This file handles whole documents. [`field`](super::field) handles a single field.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value as Json};

use super::address::collection_of;
use super::collections::{self, CollectionProperty};
use super::decided::decided_cells;
use super::draft::EditDrafts;
use super::edit::{as_member_edit, as_text_edit, is_partial, is_set, needs_map};
use super::expiry::MARK_KEY;
use super::field::{FieldPlan, NO_PATHS, PlanContext, WriteMode};
use super::kinds::{contested_cell, kinds_of};
use super::leftovers;
use super::packed::Document;
use super::revision::{RevisedField, Revision, RevisionSource};
use super::schema::{FIELDS_MAX, Schema, check_field_name};
use super::view::{EXISTENCE_KEY, exists, for_each_field};
use crate::clock::{Dot, ReplicaTable, Slot};
use crate::crdt::ancestry::Versioning;
use crate::crdt::cell::{CellKey, CellRef, EntryRef, is_removed_shares};
use crate::crdt::field::continues_from;
use crate::crdt::object::PathSet;
use crate::crdt::plan::WriteAuthor;
use crate::crdt::{CellState, FieldKind, Value, counter, creation};

pub use super::edit::{Edit, PlanError, PlannedOp, Write};
pub use crate::crdt::collaborative::HistoryRules;

/// Everything besides the document that a replica needs to turn a write into ops: the schema, its own identity, the
/// facts about the transaction, and some options.
#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    pub schema: &'a Schema,
    pub replica_table: &'a ReplicaTable,
    /// The slot of this replica, which the replica table must contain.
    pub me: Slot,
    pub versioning: Versioning<'a>,
    /// Precomputed edits of texts and JSON values.
    pub drafts: &'a EditDrafts,
    /// If true, a put writes only what differs, a nested object is written whole, and the removal of a counter stores no
    /// copies of its shares. This is for writes that are too large otherwise.
    pub is_size_limited: bool,
    /// False if the document is known to have no [`leftovers`]. To look for them takes long in a large one.
    pub may_have_leftovers: bool,
    pub histories: HistoryRules,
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
        out[start..].iter_mut().for_each(|op| replace_tombstones(document, op));
        leftovers::tie_to_creations(planner.collection(), document, &mut out[start..]);
    }
    planned
}

/// Removes what a deleted document has left behind, except for the increments that the deletion had not seen. They
/// would count in the new document if they arrived after its creation, so they must also count if they came before.
/// A fold goes, because a deletion that did not know it had seen all its shares.
fn clear_all_but_increments(document: &Document, out: &mut Vec<PlannedOp>) {
    for cell in document.live_cells().filter(|cell| !is_removed_shares(cell.key)) {
        let goes = |entry: &EntryRef<'_>| !entry.value.is_some_and(|value| counter::is_increment(cell.key, value));
        if cell.live_entries().any(|entry| goes(&entry)) {
            let supersedes = cell.entries().filter(goes).map(|entry| entry.dot).collect();
            out.push(PlannedOp { key: cell.key.to_vec(), value: None, supersedes });
        }
    }
}

/// The planner reads only cells with values. An op that brings a removed cell back must still follow the removal.
fn replace_tombstones(document: &Document, op: &mut PlannedOp) {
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
        self.plan(&self.schema.merge_stray_cells(document), &self.schema.with_stored_names(write)?, &mut ops)?;
        ops.into_iter().for_each(|op| self.schema.split_op_over_stray_cells(document, op, out));
        Ok(())
    }

    fn plan(self, document: &Document, write: &Write, out: &mut Vec<PlannedOp>) -> Result<(), PlanError> {
        let mut write = write;
        let mut options = WriteModifiers { is_diff: false, indivisible: NO_PATHS };
        while let Write::Diff(inner) | Write::Indivisible(_, inner) = write {
            match write {
                Write::Indivisible(paths, _) => options.indivisible = paths,
                _ => options.is_diff = true,
            }
            write = inner;
        }
        if !exists(document) {
            return self.create(document, write, options, out);
        }
        let start = out.len();
        if self.may_have_leftovers {
            self.clear_lost_edits(document, write, out);
        }
        if out.len() == start {
            return self.change(document, write, options, out);
        }
        let mut draft = ScratchDocument::new(self.me, document);
        draft.apply(&out[start..]);
        self.change(&draft.document, write, options, out)?;
        draft.coalesce_ops(start, out);
        Ok(())
    }

    /// Removes the edits of an earlier document from the fields that `write` is about, so that no type builds on them.
    fn clear_lost_edits(self, document: &Document, write: &Write, out: &mut Vec<PlannedOp>) {
        let fields: Option<BTreeSet<&str>> = match write {
            // A reopened conflict replaces all entries anyway, and its ops must not be combined.
            Write::Edits(edits) | Write::Upsert(edits) => {
                Some(edits.iter().filter(|edit| !matches!(edit, Edit::Siblings { .. })).map(Edit::field).collect())
            }
            Write::Revision(revision) => Some(revision.fields.iter().map(|field| field.name.as_str()).collect()),
            Write::Put(_) => None,
            Write::Diff(_) | Write::Indivisible(..) | Write::Delete => return,
        };
        let is_written = |key: CellKey<'_>| fields.as_ref().is_none_or(|fields| fields.contains(key.field));
        let mut lost = Document::default();
        for cell in leftovers::of(document).filter(|cell| CellKey::decode(cell.key).is_some_and(is_written)) {
            lost.put(cell.key, &[lost.entries_of(cell.key), cell.packed].concat());
        }
        out.extend(lost.live_cells().map(PlannedOp::removal_of));
    }

    /// Plans a write of a document that exists.
    fn change(
        self,
        document: &Document,
        write: &Write,
        options: WriteModifiers<'_>,
        out: &mut Vec<PlannedOp>,
    ) -> Result<(), PlanError> {
        let WriteModifiers { is_diff, indivisible } = options;
        let mut plan = DocumentPlan { context: self.plan_context(false, indivisible), mode: WriteMode::Set, out };
        if is_diff {
            plan.mode = WriteMode::Update;
        }
        match write {
            Write::Put(fields) if is_diff || self.is_put_an_edit(document, fields) => {
                DocumentPlan { mode: WriteMode::Update, ..plan }.replace_fields(document, fields)
            }
            Write::Put(fields) => {
                self.write_existence(document, leftovers::creations(document).existence_entry_for_put(), plan.out);
                DocumentPlan { mode: WriteMode::Put, ..plan }.replace_fields(document, fields)
            }
            Write::Edits(edits) | Write::Upsert(edits) => plan.edit_all(document, edits),
            Write::Revision(revision) => plan.revise(document, revision),
            Write::Diff(_) | Write::Indivisible(..) => Ok(()),
            Write::Delete => {
                // Keep an old expiry mark. The history treats the removal of a mark as a cleanup, and hides it.
                self.clear(document, |cell| cell.key != MARK_KEY, out);
                Ok(())
            }
        }
    }

    /// Removes the values that a deleted document left behind, then writes the new ones.
    fn create(
        self,
        document: &Document,
        write: &Write,
        options: WriteModifiers<'_>,
        out: &mut Vec<PlannedOp>,
    ) -> Result<(), PlanError> {
        let start = out.len();
        if matches!(write, Write::Upsert(_)) && leftovers::is_deleted(document) {
            clear_all_but_increments(document, out);
        } else if !document.is_empty() {
            self.clear(document, |_| true, out);
        }
        let cleared = out.len() > start;
        let existence = match leftovers::tracks_lost_edits(self.collection()) {
            true => creation::new_existence_entry(self.versioning.new_id(self.writer().id(), EXISTENCE_KEY)),
            false => Value::Null.encode(),
        };
        self.write_existence(document, existence, out);
        let mut draft = ScratchDocument::new(self.me, document);
        if cleared {
            draft.apply(&out[start..]);
        }
        let mut plan =
            DocumentPlan { context: self.plan_context(true, options.indivisible), mode: WriteMode::Put, out };
        match write {
            Write::Put(fields) => plan.replace_fields(&draft.document, fields)?,
            Write::Revision(revision) if revision.creates => plan.revise(&draft.document, revision)?,
            Write::Upsert(edits) if cleared => {
                DocumentPlan { mode: WriteMode::Set, ..plan }.edit_sequentially(&mut draft, edits)?
            }
            Write::Upsert(edits) => return DocumentPlan { mode: WriteMode::Set, ..plan }.edit_all(document, edits),
            Write::Edits(_) | Write::Revision(_) | Write::Diff(_) | Write::Indivisible(..) | Write::Delete => {
                return Err(PlanError::Missing);
            }
        }
        if cleared {
            draft.coalesce_ops(start, out);
        }
        Ok(())
    }

    /// Removes the cells for which `goes` is true.
    fn clear(self, document: &Document, goes: impl Fn(&CellRef<'_>) -> bool, out: &mut Vec<PlannedOp>) {
        let cells = || document.live_cells().filter(|cell| goes(cell) && !is_removed_shares(cell.key));
        out.extend(cells().map(PlannedOp::removal_of));
        out.extend(counter::copies_of_removed(document, &self.writer(), cells().map(|cell| cell.key)));
    }

    fn write_existence(self, document: &Document, value: Vec<u8>, out: &mut Vec<PlannedOp>) {
        let state =
            document.cell(EXISTENCE_KEY).map(|cell| CellState::of(cell, self.replica_table)).unwrap_or_default();
        out.push(state.replace(value).with_key(EXISTENCE_KEY.to_vec()));
    }

    /// True if a put must write only what differs, as an edit does. A put usually writes everything, and wins over a
    /// concurrent deletion.
    ///
    /// - Not in built-in collections: a stale copy of a VM would name a stopped host as running again. Internal
    ///   documents have no such parts, and the record of a repeated write must survive its expiry.
    /// - Not in a built-in document with decided fields, which would return without them: a finished task as pending.
    fn is_put_an_edit(self, document: &Document, fields: &Map<String, Json>) -> bool {
        let is_builtin = collections::find(self.collection()).is_some();
        let has_decided_fields = || {
            self.schema.fields.values().any(|field| field.kind == FieldKind::Quorum)
                || decided_cells(document).next().is_some()
        };
        self.is_size_limited
            || fields.len() > FIELDS_MAX
            || is_builtin && (!CollectionProperty::Internal.holds_for(self.collection()) || has_decided_fields())
    }

    fn collection(self) -> &'a str {
        collection_of(self.versioning.document)
    }

    fn plan_context(self, creates: bool, indivisible: &'a PathSet) -> PlanContext<'a> {
        let Self { schema, drafts, .. } = self;
        let writes_parts = collections::find(self.collection()).is_none();
        PlanContext { schema, drafts, writer: self.writer(), creates, source: None, writes_parts, indivisible }
    }

    fn writer(self) -> WriteAuthor<'a> {
        let Self { replica_table, me, versioning, is_size_limited, .. } = self;
        WriteAuthor { replica_table, me, versioning, is_size_limited, histories: self.histories }
    }
}

/// What the wrappers [`Write::Diff`] and [`Write::Indivisible`] say about the write inside them.
#[derive(Clone, Copy)]
struct WriteModifiers<'w> {
    is_diff: bool,
    indivisible: &'w PathSet,
}

/// Turns one write of a document into ops, field by field, and appends the ops to `out`.
struct DocumentPlan<'p> {
    context: PlanContext<'p>,
    mode: WriteMode<'p>,
    out: &'p mut Vec<PlannedOp>,
}

impl DocumentPlan<'_> {
    /// Writes `fields`, and removes all other fields of the document.
    fn replace_fields(&mut self, document: &Document, fields: &Map<String, Json>) -> Result<(), PlanError> {
        // Unchanged fields do not count towards the limit. So a document that was read can always be written back.
        let mut written = 0;
        let intent = self.mode;
        let mut present = BTreeMap::new();
        for_each_field(document, self.context.writer.replica_table, |name, seen| drop(present.insert(name, seen)));
        for (name, value) in fields {
            check_field_name(name)?;
            let seen = present.remove(name.as_str()).unwrap_or_default();
            let before = self.out.len();
            let mut field = self.field(document, name);
            // A client may send back the decided value that it read, or leave it out. That value may be old, so it is
            // never written again.
            if !field.is_decided(&seen) || field.visible_value(&seen).as_ref() != Some(value) {
                field.write(&seen, |field| field.set(&seen, value, intent))?;
            }
            written += usize::from(self.out.len() > before);
        }
        if written > FIELDS_MAX {
            return Err(PlanError::TooManyFields(written));
        }
        present.into_iter().try_for_each(|(name, seen)| {
            let mut field = self.field(document, name);
            if field.is_decided(&seen) { Ok(()) } else { field.unset(&seen) }
        })
    }

    fn revise(&mut self, document: &Document, revision: &Revision) -> Result<(), PlanError> {
        self.context.source = Some(revision.source);
        let written = revision.fields.iter().filter(|field| field.new.is_some() && field.new != field.old).count();
        if written > FIELDS_MAX && revision.source != RevisionSource::Restore {
            return Err(PlanError::TooManyFields(written));
        }
        for revised in &revision.fields {
            check_field_name(&revised.name)?;
            let mut field = self.field(document, &revised.name);
            let seen = match &revised.only_paths {
                Some(paths) => field.cells_within(paths),
                None => field.cells(),
            };
            let intent = if is_written_whole(revised) { WriteMode::Set } else { WriteMode::Revise(revised) };
            match &revised.new {
                Some(new) => field.write(&seen, |field| field.set(&seen, new, intent))?,
                None => field.unset(&seen)?,
            }
        }
        Ok(())
    }

    /// Each edit sees the result of the edits before it. A draft is only needed if two edits change the same field.
    fn edit_all(&mut self, document: &Document, edits: &[Edit]) -> Result<(), PlanError> {
        let edits = &*self.with_conversions(document, edits)?;
        let mut names = BTreeSet::new();
        let apart = edits.len() < 2 || edits.iter().all(|edit| names.insert(edit.field()));
        if apart {
            return edits.iter().try_for_each(|edit| self.edit(document, edit));
        }
        let start = self.out.len();
        let mut draft = ScratchDocument::new(self.context.writer.me, document);
        self.edit_sequentially(&mut draft, edits)?;
        draft.coalesce_ops(start, self.out);
        Ok(())
    }

    /// A field may still have a value from before its type was declared. A partial edit, such as `incr` or `add`,
    /// needs that value in the declared type. So this function first adds a `set` that converts the value. Likewise,
    /// an object that is stored as one value becomes a map before one of its keys can be a counter.
    fn with_conversions<'e>(&mut self, document: &Document, edits: &'e [Edit]) -> Result<Cow<'e, [Edit]>, PlanError> {
        let is_declared = |edit: &Edit| self.context.schema.field(edit.field()).is_some();
        if !edits.iter().any(|edit| needs_map(edit) || is_partial(edit) && is_declared(edit)) {
            return Ok(Cow::Borrowed(edits));
        }
        let mut names = BTreeSet::new();
        let mut converted = Vec::new();
        for edit in edits.iter().filter(|edit| names.insert(edit.field())) {
            if let Some(value) = self.converted(document, edit)? {
                converted.push(Edit::Set { field: edit.field().to_owned(), value });
            }
        }
        let mut names = BTreeSet::new();
        for field in edits.iter().filter(|edit| needs_map(edit)).map(Edit::field).filter(|name| names.insert(*name)) {
            if let Some(object) = self.field(document, field).whole_object() {
                // Without the removal, a write of only the differences would skip the `set`. A map must keep its counts.
                let has_map = kinds_of(document, field).contains(&FieldKind::Map);
                converted.extend((!has_map).then(|| Edit::unset(field)));
                converted.push(Edit::set(field, object));
            }
        }
        if converted.is_empty() {
            return Ok(Cow::Borrowed(edits));
        }
        converted.extend_from_slice(edits);
        Ok(Cow::Owned(converted))
    }

    fn converted(&mut self, document: &Document, edit: &Edit) -> Result<Option<Json>, PlanError> {
        let name = edit.field();
        let PlanContext { schema, writer, .. } = self.context;
        // A text starts from its older value by itself.
        let Some(declared) = schema.field(name).filter(|it| is_partial(edit) && it.kind != FieldKind::Text) else {
            return Ok(None);
        };
        let live = kinds_of(document, name);
        if live.is_empty() || live.contains(&declared.kind) {
            return Ok(None);
        }
        let register = contested_cell(document, name, None, writer.replica_table);
        if live.iter().all(|kind| continues_from(declared.kind, *kind, register.as_ref())) {
            return Ok(None);
        }
        let field = self.field(document, name);
        match field.visible_value(&field.cells()) {
            Some(value) if !declared.kind.fits(&value) => Err(field.misfit_error(declared.kind, &value)),
            value => Ok(value),
        }
    }

    fn edit_sequentially(&mut self, draft: &mut ScratchDocument, edits: &[Edit]) -> Result<(), PlanError> {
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
                let before = self.out.len();
                let taken = self.edit_together(&draft.document, name, rest)?;
                if taken == 0 {
                    self.edit(&draft.document, edit)?;
                }
                rest = if taken == 0 { later } else { &rest[taken..] };
                draft.apply(&self.out[before..]);
            }
        }
        Ok(())
    }

    /// If `edits` starts with several edits of a text, a JSON field or an object that is stored as one value, combines
    /// them into one change, which costs no more than a single edit. Returns how many edits the caller can skip.
    fn edit_together(&mut self, document: &Document, name: &str, edits: &[&Edit]) -> Result<usize, PlanError> {
        let [first, second, ..] = edits else { return Ok(0) };
        if as_member_edit(first).is_some() && as_member_edit(second).is_some() {
            let intent = self.mode;
            let members = edits.iter().map_while(|edit| as_member_edit(edit));
            let is_written = self.field(document, name).write_members(members.clone(), intent)?;
            return Ok(if is_written { members.count() } else { 0 });
        }
        let are_text_edits = as_text_edit(first).is_some() && as_text_edit(second).is_some();
        let are_sets = is_set(first) && is_set(second);
        if !are_text_edits && !are_sets {
            return Ok(0);
        }
        check_field_name(name)?;
        let mut field = self.field(document, name);
        let seen = field.cells();
        let kind = field.kind(&seen);
        if are_text_edits && kind == Some(FieldKind::Text) {
            let steps: Vec<_> = edits.iter().map_while(|edit| as_text_edit(edit)).collect();
            field.edit_text(&seen, &steps)?;
            return Ok(steps.len());
        }
        // The last `set` determines the value, so the caller needs to plan only that one.
        if are_sets && kind == Some(FieldKind::Json) {
            return Ok(edits.iter().take_while(|edit| is_set(edit)).count() - 1);
        }
        Ok(0)
    }

    fn edit(&mut self, document: &Document, edit: &Edit) -> Result<(), PlanError> {
        check_field_name(edit.field())?;
        let intent = self.mode;
        let mut field = self.field(document, edit.field());
        if field.has_ttl() {
            return field.write(&field.cells(), |field| edit_field(field, edit, intent));
        }
        edit_field(&mut field, edit, intent)
    }

    fn field<'f>(&'f mut self, document: &'f Document, name: &'f str) -> FieldPlan<'f> {
        FieldPlan::new(document, name, &self.context, self.out)
    }
}

/// True if a patch replaces the whole value of this field, rather than some of its parts.
fn is_written_whole(revised: &RevisedField) -> bool {
    if revised.mentioned.is_whole {
        return true;
    }
    if !revised.steps.is_empty() {
        return false;
    }
    // A new field, and a value that becomes an object, have no old parts to compare with.
    let Some(old) = &revised.old else { return true };
    !old.is_object() && revised.new.as_ref().is_some_and(Json::is_object)
}

fn edit_field(field: &mut FieldPlan<'_>, edit: &Edit, intent: WriteMode<'_>) -> Result<(), PlanError> {
    match edit {
        Edit::Set { value, .. } => field.set(&field.cells(), value, intent),
        Edit::Unset { .. } => field.unset(&field.cells()),
        Edit::Incr { by, .. } => field.increment(&field.cells(), *by),
        Edit::Splice { .. } | Edit::SpliceIn { .. } => field.edit_text(&field.cells(), as_text_edit(edit).as_slice()),
        Edit::Add { value, .. } => field.add(value, intent),
        Edit::Remove { value, .. } => field.remove(value),
        Edit::Siblings { key: None, values, .. } => field.restore_siblings(&field.cells(), values),
        Edit::Siblings { key: Some(key), values, .. } => {
            field.edit_key(key, "reopen key", |key, seen| key.restore_siblings(seen, values))
        }
        Edit::SetKey { key, value, .. } => field.write_key(key, Some(value), intent),
        Edit::UnsetKey { key, .. } => field.write_key(key, None, intent),
        Edit::IncrKey { key, by, .. } => field.edit_key(key, "incr key", |key, seen| key.increment(seen, *by)),
        Edit::NotJson { field, cause } => Err(PlanError::NotJson { field: field.clone(), cause: cause.clone() }),
    }
}

/// A scratch copy of the document, to which planned ops are applied, so that later edits of the same write see the
/// earlier ones. The ops get placeholder dots. Only the changed pages are really copied.
struct ScratchDocument {
    document: Document,
    me: Slot,
    /// Placeholders count down from the highest possible seq, which no real dot reaches.
    next_seq: u64,
}

impl ScratchDocument {
    fn new(me: Slot, document: &Document) -> Self {
        Self { document: document.clone(), me, next_seq: Dot::SEQ_MAX }
    }

    fn apply(&mut self, ops: &[PlannedOp]) {
        for op in ops {
            op.apply_to_copy(&mut self.document, Dot::new(self.me, self.next_seq));
            self.next_seq -= 1;
        }
    }

    /// Combines the ops of each cell into one op. The combined op has the last value. It supersedes the same dots as
    /// the original ops, except for the placeholders.
    fn coalesce_ops(&self, start: usize, out: &mut Vec<PlannedOp>) {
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

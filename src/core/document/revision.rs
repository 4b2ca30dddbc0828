//! Turns a patch, or a whole document that is meant as an edit, into the changes of single fields.
//!
//! These writes refer to the document as readers see it: after defaults and resolvers. The planner knows neither, so a
//! [`Revision`] tells it the old and the new value of each field, and which parts the writer *named*, that is,
//! mentioned in the patch. A named part is written even if its value stays the same.

use std::collections::{BTreeMap, BTreeSet};

use json_patch::PatchOperation;
use json_patch::jsonptr::PointerBuf;
use serde_json::{Map, Value as Json};

use super::edit::PlanError;
use super::patch::apply_patch;
use super::schema::Schema;
use super::view::DocumentView;
use crate::crdt::FieldKind;
use crate::crdt::json::JsonEdit;
use crate::crdt::object::PathSet;

/// The maximum size of the JSON text that a JSON Patch works on. A request has the same limit.
const PATCHED_BYTES_MAX: usize = 8 << 20;

type JsonFields = Map<String, Json>;

/// A change of a document that is expressed against the JSON that readers see, after defaults and resolvers: a JSON
/// Merge Patch, a JSON Patch, or a new version of the whole document. [`Revision::new`] works out which fields it
/// changes.
#[derive(Clone, Debug)]
pub enum Patch {
    /// A JSON Merge Patch (RFC 7396).
    Merge(Json),
    /// A JSON Patch (RFC 6902).
    Json(json_patch::Patch),
    /// The whole document, from a put that writes only differences. It renews the fields with a time to live, and may
    /// leave out the fields that a quorum decides.
    Put(JsonFields),
    /// The differences that the function of an `update` has made. Only what then differs is written, and no counter.
    Update(json_patch::Patch),
    /// The whole document, from a backup. A value that does not fit its declared type is written as if no type were
    /// declared.
    Restore(JsonFields),
}

/// A [`Patch`] after it was applied to the document that readers see: the old and the new value of each field that must
/// be written. The planner turns it into ops.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    pub(super) fields: Vec<RevisedField>,
    pub(super) creates: bool,
    pub(super) source: RevisionSource,
}

/// The sort of request that a [`Revision`] comes from, as far as the planner treats them differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevisionSource {
    /// A whole document. Its new objects are stored whole.
    Put,
    /// Like `Put`, but a value that does not fit its declared type is written as if no type were declared.
    Restore,
    /// A patch. Its new objects are stored leaf by leaf, so that they merge with one that is created concurrently.
    Patch,
    /// Like `Patch`, but it must not set a counter.
    Update,
}

/// One field of a [`Revision`], with its value before and after the patch. The field is listed because the patch
/// changes it, or mentions it with the value that it already has.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RevisedField {
    pub name: String,
    pub old: Option<Json>,
    pub new: Option<Json>,
    pub mentioned: MentionedParts,
    /// The operations of a JSON Patch that lead from `old` to `new`, if they are all inside the field.
    pub steps: Vec<JsonEdit>,
    /// If this is set, `old` and `new` are only about these keys of a map, or these members of a `json` field. All
    /// others stay as they are.
    pub only_paths: Option<PathSet>,
}

/// The parts of a field that a patch mentions explicitly. They are written even if their value is unchanged, so that
/// the write counts against a concurrent change or removal.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MentionedParts {
    pub is_whole: bool,
    /// The first name of each path into the field.
    pub parts: BTreeSet<String>,
    /// The whole paths into the field at which the patch puts a value.
    pub paths: PathSet,
    /// The strings, numbers and booleans that a merge patch of a `json` field puts into objects that are there already.
    pub scalars: Vec<JsonEdit>,
}

/// The reason why a patch does not apply. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch has different values under two names of one renamed field.
    #[error(transparent)]
    Names(#[from] PlanError),
    /// The patch does not fit the document.
    #[error("{0}")]
    Conflict(String),
}

impl Revision {
    /// Applies `patch` to the document `shown`. If that is `None`, the revision creates the document. With `is_diff`,
    /// a named value is written only if it differs, has siblings, or has a time to live.
    pub fn new(patch: Patch, shown: Option<DocumentView>, schema: &Schema, is_diff: bool) -> Result<Self, PatchError> {
        let creates = shown.is_none();
        let source = match patch {
            Patch::Merge(_) | Patch::Json(_) => RevisionSource::Patch,
            Patch::Put(_) => RevisionSource::Put,
            Patch::Update(_) => RevisionSource::Update,
            Patch::Restore(_) => RevisionSource::Restore,
        };
        let mut shown = shown.unwrap_or_default();
        let mut old = std::mem::take(&mut shown.fields);
        if creates && matches!(source, RevisionSource::Patch | RevisionSource::Update) {
            old.extend(schema.defaults.clone());
        }
        let mut fields = match patch {
            Patch::Merge(Json::Object(patch)) => merged(old, schema.with_current_names(patch)?, schema),
            Patch::Merge(_) => return Err(not_an_object()),
            Patch::Json(patch) => patched(old, with_current_names(patch, schema))?,
            Patch::Put(new) => {
                let new = schema.with_current_names(new)?;
                old.retain(|name, _| new.contains_key(name) || !shown.decided.contains(name));
                compared(old, new, |name| shown.ttl_ms.contains_key(name))
            }
            Patch::Update(patch) => {
                let (new, _) = applied(&old, &with_current_names(patch, schema))?;
                compared(old, new, |_| false)
            }
            Patch::Restore(new) => compared(old, schema.with_current_names(new)?, |_| false),
        };
        // A client may send back the decided value that it read. A missing field can have overruled edits to remove.
        let is_named = |field: &RevisedField| field.new.is_some() || field.mentioned.is_whole;
        fields.retain(|field| field.old != field.new || is_named(field) && !shown.decided.contains(&field.name));
        if is_diff && !creates {
            fields.retain_mut(|field| field.keep_differences(&shown));
        }
        Ok(Self { fields, creates, source })
    }

    /// The new value of each field that it writes, and `null` for each field that it removes.
    pub fn into_values(self) -> JsonFields {
        self.fields.into_iter().map(|field| (field.name, field.new.unwrap_or_default())).collect()
    }

    pub(super) fn renamed(&self, to: impl Fn(&str) -> String) -> Self {
        let fields = self.fields.iter().map(|field| RevisedField { name: to(&field.name), ..field.clone() });
        Self { fields: fields.collect(), ..*self }
    }
}

impl RevisedField {
    /// Sets or removes members of the object `old`. With `is_named`, an unchanged value is written too.
    pub fn of_members<'m>(
        name: &str,
        old: JsonFields,
        members: impl Iterator<Item = (&'m str, Option<&'m Json>)>,
        is_named: bool,
    ) -> Self {
        let mut new = old.clone();
        let mut mentioned = MentionedParts::default();
        for (key, value) in members {
            match value {
                Some(value) => new.insert(key.to_owned(), value.clone()),
                None => new.remove(key),
            };
            if is_named && value.is_some() {
                mentioned.paths.insert(vec![key.to_owned()]);
            }
        }
        Self {
            name: name.to_owned(),
            old: Some(old.into()),
            new: Some(new.into()),
            mentioned,
            steps: Vec::new(),
            only_paths: None,
        }
    }

    /// Returns false if nothing is left to write.
    fn keep_differences(&mut self, shown: &DocumentView) -> bool {
        let is_contested = shown.has_siblings(&self.name, None);
        if self.mentioned.is_whole && !is_contested {
            let keys = self.new.iter().filter_map(Json::as_object).flat_map(|new| new.keys().cloned());
            let paths = keys.clone().map(|key| vec![key]).collect();
            self.mentioned = MentionedParts { parts: keys.collect(), paths, ..MentionedParts::default() };
        }
        self.mentioned.scalars.clear();
        self.mentioned.parts.retain(|key| is_contested || shown.has_siblings(&self.name, Some(key)));
        let MentionedParts { parts, paths, .. } = &mut self.mentioned;
        paths.retain(|path| path.first().is_some_and(|key| parts.contains(key)));
        self.old != self.new || self.mentioned != MentionedParts::default() || shown.ttl_ms.contains_key(&self.name)
    }

    /// The old value of the field, or of one of its keys.
    pub fn old_value(&self, key: Option<&str>) -> Option<&Json> {
        self.old.as_ref().and_then(|old| key.map_or(Some(old), |key| old.get(key)))
    }

    /// True if this key of a map must be written.
    pub fn writes_key(&self, key: &str, new: &Json) -> bool {
        self.mentioned.parts.contains(key) || self.old_value(Some(key)) != Some(new)
    }

    /// The elements of a set that the patch names.
    pub fn mentioned_elements(&self) -> impl Iterator<Item = &Json> {
        let steps = self.steps.iter().filter(|step| step.path.len() == 1 && !self.mentioned.parts.is_empty());
        steps.filter_map(|step| step.value.as_ref())
    }
}

fn merged(mut old: JsonFields, patch: JsonFields, schema: &Schema) -> Vec<RevisedField> {
    let revise = |(name, patch): (String, Json)| {
        let old = old.remove(&name);
        let is_whole = !(patch.is_object() && old.as_ref().is_some_and(Json::is_object));
        let members = patch.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
        let parts = members.map(|(key, _)| key.clone()).collect();
        let mut mentioned = MentionedParts { is_whole, parts, ..MentionedParts::default() };
        if !is_whole {
            find_leaves(&patch, &mut Vec::new(), &mut mentioned.paths);
        }
        if let Some(old) = old.as_ref().filter(|_| schema.field(&name).is_some_and(|it| it.kind == FieldKind::Json)) {
            find_scalars(old, &patch, &mut Vec::new(), &mut mentioned.scalars);
        }
        let new = match patch {
            Json::Null => None,
            Json::Object(_) => {
                let mut new = old.clone().unwrap_or_default();
                json_patch::merge(&mut new, &patch);
                Some(new)
            }
            value => Some(value),
        };
        (old != new || mentioned != MentionedParts::default()).then_some(RevisedField {
            name,
            old,
            new,
            mentioned,
            steps: Vec::new(),
            only_paths: None,
        })
    };
    patch.into_iter().filter_map(revise).collect()
}

/// Adds the paths at which a merge patch puts a value other than an object.
fn find_leaves(patch: &Json, path: &mut Vec<String>, found: &mut PathSet) {
    for (key, new) in patch.as_object().into_iter().flatten().filter(|(_, new)| !new.is_null()) {
        path.push(key.clone());
        if new.is_object() {
            find_leaves(new, path, found);
        } else {
            found.insert(path.clone());
        }
        path.pop();
    }
}

fn find_scalars(old: &Json, patch: &Json, path: &mut Vec<String>, found: &mut Vec<JsonEdit>) {
    for (key, new) in patch.as_object().into_iter().flatten().filter(|(_, new)| !new.is_null() && !new.is_array()) {
        path.push(key.clone());
        if new.is_object() {
            find_scalars(&old[key], new, path, found);
        } else if old.is_object() {
            found.push(JsonEdit { path: path.clone(), value: Some(new.clone()), inserts: false, begins_move: false });
        }
        path.pop();
    }
}

/// The fields after a JSON Patch, and the changes that it made.
fn applied(old: &JsonFields, patch: &json_patch::Patch) -> Result<(JsonFields, Vec<JsonEdit>), PatchError> {
    let mut document = Json::Object(old.clone());
    let steps = apply_patch(&mut document, patch, PATCHED_BYTES_MAX).map_err(PatchError::Conflict)?;
    let Json::Object(new) = document else { return Err(not_an_object()) };
    Ok((new, steps))
}

fn patched(old: JsonFields, patch: json_patch::Patch) -> Result<Vec<RevisedField>, PatchError> {
    let (new, steps) = applied(&old, &patch)?;
    let names_all = steps.iter().any(|step| step.path.is_empty());
    let mut touched: BTreeMap<String, (MentionedParts, Vec<JsonEdit>)> = BTreeMap::new();
    for mut step in steps.into_iter().filter(|_| !names_all) {
        let (named, steps) = touched.entry(step.path.remove(0)).or_default();
        named.is_whole |= step.path.is_empty();
        // To remove an element or a key names nothing.
        named.parts.extend(step.path.first().filter(|_| step.value.is_some() || step.path.len() > 1).cloned());
        if step.value.is_some() && !step.path.is_empty() {
            named.paths.insert(step.path.clone());
        }
        steps.push(step);
    }
    let mut fields = compared(old, new, |name| names_all || touched.contains_key(name));
    for field in &mut fields {
        let (named, steps) = touched.remove(&field.name).unwrap_or_default();
        field.steps = if named.is_whole { Vec::new() } else { steps };
        field.mentioned = MentionedParts { is_whole: named.is_whole || names_all, ..named };
    }
    Ok(fields)
}

/// The fields that differ, and those for which `is_wanted` is true.
fn compared(mut old: JsonFields, new: JsonFields, is_wanted: impl Fn(&str) -> bool) -> Vec<RevisedField> {
    let revised = |name, old, new| RevisedField {
        name,
        old,
        new,
        mentioned: MentionedParts::default(),
        steps: Vec::new(),
        only_paths: None,
    };
    let written = new.into_iter().map(|(name, new)| {
        let old = old.remove(&name);
        revised(name, old, Some(new))
    });
    let mut fields: Vec<_> = written.filter(|field| field.old != field.new || is_wanted(&field.name)).collect();
    fields.extend(old.into_iter().map(|(name, old)| revised(name, Some(old), None)));
    fields
}

fn not_an_object() -> PatchError {
    PatchError::Conflict("the result of the patch is not a JSON object".to_owned())
}

fn with_current_names(mut patch: json_patch::Patch, schema: &Schema) -> json_patch::Patch {
    for pointer in patch.0.iter_mut().flat_map(pointers).filter(|_| schema.has_renames()) {
        let Some(name) = pointer.pop_front() else { continue };
        pointer.push_front(schema.current_name(&name.decoded()));
    }
    patch
}

fn pointers(step: &mut PatchOperation) -> Vec<&mut PointerBuf> {
    match step {
        PatchOperation::Add(step) => vec![&mut step.path],
        PatchOperation::Remove(step) => vec![&mut step.path],
        PatchOperation::Replace(step) => vec![&mut step.path],
        PatchOperation::Test(step) => vec![&mut step.path],
        PatchOperation::Move(step) => vec![&mut step.from, &mut step.path],
        PatchOperation::Copy(step) => vec![&mut step.from, &mut step.path],
    }
}

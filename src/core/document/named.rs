//! Reads only the fields and keys that a request names, so that its cost does not depend on the rest of the document.

use std::collections::{BTreeMap, BTreeSet};

use json_patch::PatchOperation;
use serde_json::Value as Json;

use super::edit::Indivisible;
use super::excerpt::with_cells;
use super::map_keys::{cells_of_keys, is_plain_map};
use super::packed::Document;
use super::revision::{Patch, PatchError, Revision};
use super::schema::Schema;
use super::view::DocumentView;
use crate::clock::ReplicaTable;

/// Some fields of a document. Each is named as a whole (`None`), or only by some of its keys.
#[derive(Clone, Debug, Default)]
pub struct NamedParts(BTreeMap<String, Option<BTreeSet<String>>>);

impl NamedParts {
    /// Names a field, or one of its keys.
    pub fn add(&mut self, field: &str, key: Option<&str>) {
        let keys = self.0.entry(field.to_owned()).or_insert_with(|| Some(BTreeSet::new()));
        match (keys.as_mut(), key) {
            (Some(keys), Some(key)) => _ = keys.insert(key.to_owned()),
            _ => *keys = None,
        }
    }

    /// The view of a document that has these parts, and maybe others. The rest looks as if the document lacked it.
    /// `None` if the document is hidden.
    pub fn view(&self, document: &Document, schema: &Schema, replica_table: &ReplicaTable) -> Option<DocumentView> {
        let mut cells = Vec::new();
        for (field, keys) in &self.0 {
            match keys.as_ref().filter(|_| is_plain_map(document, field, schema)) {
                Some(keys) => cells.extend(cells_of_keys(document, field, keys.iter().map(String::as_str))),
                None => cells.extend(schema.cells_of(document, field)),
            }
        }
        DocumentView::of(&with_cells(document, cells.into_iter()), schema, replica_table)
    }

    /// `None` if the patch concerns the whole document.
    fn of_patch(patch: &Patch) -> Option<Self> {
        let mut named = Self::default();
        match patch {
            Patch::Merge(Json::Object(fields)) => {
                for (field, value) in fields {
                    named.0.insert(field.clone(), value.as_object().map(|members| members.keys().cloned().collect()));
                }
            }
            Patch::Json(steps) | Patch::Update(steps) => {
                for step in &steps.0 {
                    let source = match step {
                        PatchOperation::Copy(step) => Some(&*step.from),
                        PatchOperation::Move(step) => Some(&*step.from),
                        _ => None,
                    };
                    for place in source.into_iter().chain([step.path()]) {
                        let mut names = place.tokens().map(|token| token.decoded().into_owned());
                        named.add(&names.next()?, names.next().as_deref());
                    }
                }
            }
            Patch::Merge(_) | Patch::Put(_) | Patch::Restore(_) => return None,
        }
        Some(named)
    }
}

/// The parts of a document that a patch reads or changes, as readers see them.
#[derive(Debug)]
pub struct PatchedParts {
    view: DocumentView,
    /// A field has keys here only if the view has no others.
    named: NamedParts,
}

impl PatchedParts {
    /// `None` if the document is hidden, or if the caller must read all of it: the patch concerns the whole document,
    /// or a part with siblings, whose resolver may look at any field.
    pub fn read(
        patch: &Patch,
        indivisible: &Indivisible,
        document: &Document,
        schema: &Schema,
        replica_table: &ReplicaTable,
    ) -> Option<Self> {
        let mut named = NamedParts::of_patch(patch)?;
        for (field, keys) in &mut named.0 {
            // An indivisible object is written as one value, with all its keys.
            keys.take_if(|_| indivisible.covers(std::slice::from_ref(field)) || !is_plain_map(document, field, schema));
        }
        let view = named.view(document, schema, replica_table)?;
        view.siblings.is_empty().then_some(Self { view, named })
    }

    /// Like [`Revision::new`] with a view of the whole document. `patch` must be the one that the parts were read for.
    pub fn revise(mut self, patch: Patch, schema: &Schema, is_diff: bool) -> Result<Revision, PatchError> {
        let mut revision = Revision::new(patch, Some(self.view), schema, is_diff)?;
        for field in &mut revision.fields {
            field.only_keys = self.named.0.remove(&field.name).flatten();
        }
        Ok(revision)
    }
}

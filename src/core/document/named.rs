//! Reads only the fields and keys that a request names, so that its cost does not depend on the rest of the document.

use std::collections::BTreeMap;

use json_patch::PatchOperation;
use serde_json::Value as Json;

use super::edit::{Indivisible, PathSet};
use super::excerpt::with_cells;
use super::json_parts;
use super::map_keys::{cells_of_keys, is_plain_map};
use super::packed::Document;
use super::revision::{Patch, PatchError, Revision};
use super::schema::Schema;
use super::view::DocumentView;
use crate::clock::ReplicaTable;
use crate::crdt::cell::CellRef;

/// A longer path into a `json` field stands for everything below its first names, which bounds its cost.
const JSON_NAMES_MAX: usize = 8;

/// Some fields of a document. Each is named as a whole (`None`), or only by some paths into it.
#[derive(Clone, Debug, Default)]
pub struct NamedParts(BTreeMap<String, Option<PathSet>>);

impl NamedParts {
    /// Names a field, or one of its keys.
    pub fn add(&mut self, field: &str, key: Option<&str>) {
        self.add_path(field, Vec::from_iter(key.map(str::to_owned)));
    }

    fn add_path(&mut self, field: &str, path: Vec<String>) {
        let paths = self.0.entry(field.to_owned()).or_insert_with(|| Some(PathSet::new()));
        match paths {
            Some(paths) if !path.is_empty() => paths.insert(path),
            _ => *paths = None,
        }
    }

    /// A document with the cells that have these parts. It is empty if `document` is hidden.
    pub fn excerpt(&self, document: &Document, schema: &Schema) -> Document {
        let cells = self.0.iter().flat_map(|(field, paths)| cells_of(document, field, paths.as_ref(), schema));
        with_cells(document, cells)
    }

    /// The view of a document that has these parts, and maybe others. The rest looks as if the document lacked it.
    /// `None` if the document is hidden.
    pub fn view(&self, document: &Document, schema: &Schema, replica_table: &ReplicaTable) -> Option<DocumentView> {
        let mut cells = Vec::new();
        let mut of_json = Vec::new();
        for (field, paths) in &self.0 {
            match paths.as_ref().and_then(|paths| json_parts::read(document, field, paths, schema, replica_table)) {
                Some(value) => of_json.push((field, value)),
                None => cells.extend(cells_of(document, field, paths.as_ref(), schema)),
            }
        }
        let mut view = DocumentView::of(&with_cells(document, cells.into_iter()), schema, replica_table)?;
        for (field, value) in of_json {
            view.insert_declared(field, value, schema);
        }
        Some(view)
    }

    /// `None` if the patch concerns the whole document.
    fn of_patch(patch: &Patch, schema: &Schema) -> Option<Self> {
        // The key of a map is read with all that it contains.
        let names_max = |field: &str| if json_parts::is_declared(field, schema) { JSON_NAMES_MAX } else { 1 };
        let mut named = Self::default();
        match patch {
            Patch::Merge(Json::Object(fields)) => {
                for (field, value) in fields {
                    let paths = value.is_object().then(|| paths_in(value, names_max(field)).into_iter().collect());
                    named.0.insert(field.clone(), paths);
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
                        let field = names.next()?;
                        named.add_path(&field, names.take(names_max(&field)).collect());
                    }
                }
            }
            Patch::Merge(_) | Patch::Put(_) | Patch::Restore(_) => return None,
        }
        Some(named)
    }
}

/// The cells of a field, or only those of some keys if it is a plain map.
fn cells_of<'d>(
    document: &'d Document,
    field: &'d str,
    paths: Option<&PathSet>,
    schema: &'d Schema,
) -> Vec<CellRef<'d>> {
    match paths.filter(|_| is_plain_map(document, field, schema)) {
        Some(paths) => cells_of_keys(document, field, paths.first_names()),
        None => schema.cells_of(document, field).collect(),
    }
}

/// The paths to the innermost members of a merge patch, cut after `names_max` names.
fn paths_in(patch: &Json, names_max: usize) -> Vec<Vec<String>> {
    let mut paths = Vec::new();
    for (name, member) in patch.as_object().into_iter().flatten() {
        let mut inner = if names_max > 1 { paths_in(member, names_max - 1) } else { Vec::new() };
        if inner.is_empty() {
            inner.push(Vec::new());
        }
        for mut path in inner {
            path.insert(0, name.clone());
            paths.push(path);
        }
    }
    paths
}

/// The parts of a document that a patch reads or changes, as readers see them.
#[derive(Debug)]
pub struct PatchedParts {
    view: DocumentView,
    /// A field has paths here only if the view has nothing else of it.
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
        let mut named = NamedParts::of_patch(patch, schema)?;
        for (field, paths) in named.0.iter_mut().filter(|(_, paths)| paths.is_some()) {
            let has_parts = is_plain_map(document, field, schema)
                || json_parts::read(document, field, &PathSet::new(), schema, replica_table).is_some();
            // An indivisible object is written as one value, with all its keys.
            paths.take_if(|_| indivisible.covers(std::slice::from_ref(field)) || !has_parts);
        }
        let view = named.view(document, schema, replica_table)?;
        view.siblings.is_empty().then_some(Self { view, named })
    }

    /// Like [`Revision::new`] with a view of the whole document. `patch` must be the one that the parts were read for.
    pub fn revise(mut self, patch: Patch, schema: &Schema, is_diff: bool) -> Result<Revision, PatchError> {
        let mut revision = Revision::new(patch, Some(self.view), schema, is_diff)?;
        for field in &mut revision.fields {
            field.only_paths = self.named.0.remove(&field.name).flatten();
        }
        Ok(revision)
    }
}

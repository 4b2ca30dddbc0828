//! Lets a schema rename fields. A rename moves no data: the cells of a field keep its first name, the *stored name*.
//!
//! Reads show the *current name*, and writes accept every name. So nodes with the old and the new schema write to the
//! same cells, and their writes merge as if there had been no rename.
//!
//! A node that lacks the new schema can still get a write under the new name. It then creates *stray* cells. Reads and
//! plans use a copy of the document in which these cells have the stored name: see [`Schema::merge_stray_cells`].

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::{Map, Value as Json};

use super::edit::{Edit, PlanError, PlannedOp, Write};
use super::packed::Document;
use super::path;
use super::schema::Schema;
use super::view::exists;
use crate::crdt::cell::{CellKey, CellRef};

type JsonFields = Map<String, Json>;

impl Schema {
    /// True if a field has `renamed_from`.
    pub fn has_renames(&self) -> bool {
        !self.renamed_from.is_empty()
    }

    /// The name under which readers see the field that has or had this name.
    pub fn current_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.renamed_to.get(name).map_or(name, String::as_str)
    }

    /// All names of the field that has or had this name, the oldest first.
    pub fn names<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
        let current = self.current_name(name);
        let former = self.renamed_from.get(current).map_or(&[][..], Vec::as_slice);
        former.iter().map(String::as_str).chain(former.iter().all(|it| it != current).then_some(current))
    }

    pub(super) fn stored_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.names(name).next().unwrap_or(name)
    }

    /// Like [`Schema::current_name`], for the [`path`] of a register.
    #[doc(hidden)]
    pub fn current_register(&self, register: &str) -> String {
        let (field, key) = path::split(register);
        path::join(self.current_name(&field), key).into_owned()
    }

    /// Like [`Schema::names`], for the [`path`] of a register.
    pub(crate) fn register_names(&self, register: &str) -> Vec<String> {
        let (field, key) = path::split(register);
        self.names(&field).map(|name| path::join(name, key).into_owned()).collect()
    }

    /// Gives each field its current name. Fails if two names of one field have different values.
    #[doc(hidden)]
    pub fn with_current_names(&self, fields: JsonFields) -> Result<JsonFields, PlanError> {
        if self.has_renames() { self.rename_all(fields, Self::current_name) } else { Ok(fields) }
    }

    fn rename_all(
        &self,
        fields: JsonFields,
        to: for<'a> fn(&'a Self, &'a str) -> &'a str,
    ) -> Result<JsonFields, PlanError> {
        let mut renamed = JsonFields::new();
        for (name, value) in fields {
            if *renamed.entry(to(self, &name)).or_insert_with(|| value.clone()) != value {
                return Err(PlanError::TwoNames { field: self.current_name(&name).to_owned() });
            }
        }
        Ok(renamed)
    }

    pub(super) fn with_stored_names(&self, write: &Write) -> Result<Write, PlanError> {
        let of_fields = |fields: &JsonFields| self.rename_all(fields.clone(), Self::stored_name);
        let of_edit = |edit: &Edit| edit.clone().with_field(self.stored_name(edit.field()));
        Ok(match write {
            Write::Put(fields) => Write::Put(of_fields(fields)?),
            Write::Edits(edits) => Write::Edits(edits.iter().map(of_edit).collect()),
            Write::Upsert(edits) => Write::Upsert(edits.iter().map(of_edit).collect()),
            Write::Diff(write) => self.with_stored_names(write)?.diff(),
            Write::Indivisible(paths, write) => {
                let of_path = |path: &Vec<String>| {
                    let mut path = path.clone();
                    path.iter_mut().take(1).for_each(|field| *field = self.stored_name(field).to_owned());
                    path
                };
                self.with_stored_names(write)?.with_indivisible(paths.iter().map(of_path).collect())
            }
            Write::Revision(revision) => Write::Revision(revision.renamed(|name| self.stored_name(name).to_owned())),
            Write::Delete => Write::Delete,
        })
    }

    /// The cells of a field that have a value, under all its names.
    #[doc(hidden)]
    pub fn cells_of<'a>(&'a self, document: &'a Document, name: &'a str) -> impl Iterator<Item = CellRef<'a>> {
        self.names(name).flat_map(move |name| document.cells_of(name))
    }

    /// The stray cells of a document, each with its key under the stored name.
    pub(crate) fn stray_cells<'a>(&'a self, document: &'a Document) -> impl Iterator<Item = (Vec<u8>, CellRef<'a>)> {
        self.renamed_from.keys().flat_map(move |field| {
            let cells = self.names(field).skip(1).flat_map(move |name| document.cells_of(name));
            cells.filter_map(move |cell| {
                Some((CellKey { field: self.stored_name(field), ..CellKey::decode(cell.key)? }.encode(), cell))
            })
        })
    }

    /// Returns the document with the entries of its stray cells under the stored names. They are then concurrent with
    /// the entries that are already there.
    #[doc(hidden)]
    pub fn merge_stray_cells<'d>(&self, document: &'d Document) -> Cow<'d, Document> {
        let mut gathered = Cow::Borrowed(document);
        // In an expired document, a moved entry would look like a renewal.
        if !self.has_renames() || !exists(document) {
            return gathered;
        }
        for (key, stray) in self.stray_cells(document) {
            let own = CellRef { key: &key, packed: gathered.entries_of(&key) };
            let mut entries: Vec<_> = own.entries().chain(stray.entries()).collect();
            entries.sort_by_key(|entry| entry.dot);
            let mut packed = Vec::new();
            entries.iter().for_each(|entry| entry.encode_into(&mut packed));
            gathered.to_mut().put(&key, &packed);
            gathered.to_mut().put(stray.key, &[]);
        }
        gathered
    }

    /// Turns an op on the gathered document into ops on the real one. An op replaces only entries of its own cell, so
    /// each stray cell needs a removal.
    pub(super) fn split_op_over_stray_cells(&self, document: &Document, mut op: PlannedOp, out: &mut Vec<PlannedOp>) {
        if let Some(own) = CellKey::decode(&op.key) {
            for field in self.names(own.field).filter(|name| *name != own.field) {
                let key = CellKey { field, ..own }.encode();
                let Some(stray) = document.cell(&key) else { continue };
                let dots: BTreeSet<_> = stray.entries().map(|entry| entry.dot).collect();
                let (supersedes, rest): (Vec<_>, Vec<_>) = op.supersedes.drain(..).partition(|dot| dots.contains(dot));
                op.supersedes = rest;
                if !supersedes.is_empty() {
                    out.push(PlannedOp { key, value: None, supersedes });
                }
            }
        }
        if op.value.is_some() || !op.supersedes.is_empty() {
            out.push(op);
        }
    }
}

//! The write of one document, with its preconditions. Also estimates the cost of planning it.

use std::collections::BTreeSet;

use folkmoot_core::document::patch::text_bytes;
use folkmoot_core::document::{Address, Document, Edit, PlanError, Schema};
use folkmoot_fleet::vms;
use json_patch::PatchOperation;
use json_patch::jsonptr::PointerBuf;
use serde_json::{Map, Value as Json};

/// The write of one document. [`Node::write`](crate::Node::write) applies several as one transaction.
#[derive(Debug, Clone)]
pub struct DocumentWrite {
    /// The name of the document.
    pub address: Address,
    /// The change.
    pub body: WriteBody,
    /// Refuse the write unless the document meets this condition.
    pub if_match: Option<IfMatch>,
    /// Refuse the write if the document exists.
    pub create_only: bool,
    /// What an edit does if the document does not exist.
    pub missing: Missing,
}

impl DocumentWrite {
    /// A write without preconditions. Only a `Put` creates a document that does not exist.
    pub fn new(address: Address, body: WriteBody) -> Self {
        Self { address, body, if_match: None, create_only: false, missing: Missing::Refuse }
    }

    /// Edits a document that exists.
    pub fn edit(address: Address, edits: Vec<Edit>) -> Self {
        Self::new(address, WriteBody::Edits(edits))
    }

    /// True if the write depends on the current content of the document.
    pub(super) fn reads_the_document(&self) -> bool {
        let reads = match &self.body {
            WriteBody::Put(_) => self.address.collection() == vms::COLLECTION,
            WriteBody::Edits(_) | WriteBody::Delete => false,
            _ => true,
        };
        reads || self.create_only || matches!(self.if_match, Some(IfMatch::Tags(_)))
    }

    /// True if the write has only increments. It then relies on no value of another writer.
    pub(super) fn only_counts(&self) -> bool {
        let counts = |edit: &Edit| matches!(edit, Edit::Incr { .. } | Edit::IncrKey { .. });
        matches!(&self.body, WriteBody::Edits(edits) if edits.iter().all(counts))
    }

    pub(super) fn deletes_vm(&self) -> bool {
        self.address.collection() == vms::COLLECTION && matches!(self.body, WriteBody::Delete)
    }

    /// The size of everything in the document that the write reads or replaces.
    pub(super) fn concerns(&self, document: &Document, schema: &Schema) -> usize {
        let WriteBody::Edits(edits) = &self.body else { return document.live_bytes() };
        if self.reads_the_document() {
            return document.live_bytes();
        }
        let whole = edits.iter().filter(|edit| matches!(edit, Edit::Set { .. } | Edit::Unset { .. }));
        let fields: BTreeSet<&str> = whole.map(Edit::field).collect();
        fields.into_iter().flat_map(|field| schema.cells_of(document, field)).map(|cell| cell.packed.len()).sum()
    }
}

/// The change that a write makes to its document.
#[derive(Debug, Clone)]
pub enum WriteBody {
    /// Creates the document, or replaces all its fields.
    Put(Map<String, Json>),
    /// Replaces the fields. Only differences are written, and a concurrent deletion wins.
    Replace(Map<String, Json>),
    /// Restores the document from a backup. See [`Write::Restore`](folkmoot_core::document::Write::Restore).
    Restore(Map<String, Json>),
    /// Changes single fields.
    Edits(Vec<Edit>),
    /// Applies a JSON Patch (RFC 6902).
    JsonPatch(json_patch::Patch),
    /// Applies a JSON Merge Patch (RFC 7396).
    MergePatch(Json),
    /// Deletes the document.
    Delete,
}

/// The behaviour of an edit if the document does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// The write fails.
    Refuse,
    /// The write creates the document.
    Create,
}

/// A precondition that only this node checks. Two writers on different sides of a partition can both meet it, and
/// conflict later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IfMatch {
    /// The document exists.
    Any,
    /// The document has one of these etags.
    Tags(Vec<String>),
}

impl WriteBody {
    /// Replaces the former names in a body that is applied to the fields that readers see.
    pub(crate) fn with_current_names(mut self, schema: &Schema) -> Result<Self, PlanError> {
        match &mut self {
            Self::Replace(fields) | Self::Restore(fields) | Self::MergePatch(Json::Object(fields)) => {
                *fields = schema.with_current_names(std::mem::take(fields))?;
            }
            Self::JsonPatch(patch) => {
                for pointer in patch.0.iter_mut().flat_map(pointers) {
                    let Some(name) = pointer.pop_front() else { continue };
                    pointer.push_front(schema.current_name(&name.decoded()));
                }
            }
            Self::Put(_) | Self::Edits(_) | Self::MergePatch(_) | Self::Delete => {}
        }
        Ok(self)
    }

    /// The factor by which this body can multiply the size of a document. Each `copy` of a JSON Patch can double it.
    pub(super) fn growth_max(&self) -> usize {
        let Self::JsonPatch(patch) = self else { return 1 };
        let copies = patch.0.iter().filter(|step| matches!(step, PatchOperation::Copy(_)));
        copies.fold(1, |growth, _| growth.saturating_mul(2))
    }

    /// The approximate length of the body as text.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Put(fields) | Self::Replace(fields) | Self::Restore(fields) => fields.values().map(text_bytes).sum(),
            Self::MergePatch(patch) => text_bytes(patch),
            Self::Edits(edits) => edits.iter().map(edit_bytes).sum(),
            Self::JsonPatch(patch) => patch.0.iter().map(step_bytes).sum(),
            Self::Delete => 0,
        }
    }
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

fn step_bytes(step: &PatchOperation) -> usize {
    match step {
        PatchOperation::Add(step) => text_bytes(&step.value),
        PatchOperation::Replace(step) => text_bytes(&step.value),
        PatchOperation::Test(step) => text_bytes(&step.value),
        PatchOperation::Remove(_) | PatchOperation::Move(_) | PatchOperation::Copy(_) => 0,
    }
}

fn edit_bytes(edit: &Edit) -> usize {
    match edit {
        Edit::Set { value, .. } | Edit::SetKey { value, .. } => text_bytes(value),
        Edit::Splice { insert, .. } => insert.len(),
        _ => 0,
    }
}

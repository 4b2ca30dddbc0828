//! The write of one document, with its preconditions. Also estimates the cost of planning it.

use std::collections::BTreeSet;

use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::patch::{text_bytes, tree_bytes};
use folkmoot_core::document::{Address, Document, Edit, Indivisible, Schema, Write};
use folkmoot_fleet::{tasks, vms};
use json_patch::PatchOperation;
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
    /// Write only the values that differ from those that this node shows. A put is then an edit: a concurrent deletion
    /// wins. So is a put with `if_match`.
    pub diff: bool,
    /// The objects that the write stores as one value each, so that their members never merge with those of a
    /// concurrent write. A typed [`Collection`](crate::Collection) lists its nested structs and enums here.
    #[doc(hidden)]
    pub indivisible: Indivisible,
}

impl DocumentWrite {
    /// A write without preconditions. Only a `Put` creates a document that does not exist.
    pub fn new(address: Address, body: WriteBody) -> Self {
        let indivisible = Indivisible::default();
        Self { address, body, if_match: None, create_only: false, missing: Missing::Refuse, diff: false, indivisible }
    }

    /// Edits a document that exists.
    pub fn edit(address: Address, edits: Vec<Edit>) -> Self {
        Self::new(address, WriteBody::Edits(edits))
    }

    /// Creates a document, and is refused if it exists.
    pub(crate) fn creation(address: Address, fields: Map<String, Json>) -> Self {
        Self { create_only: true, ..Self::new(address, WriteBody::Put(fields)) }
    }

    /// Converts a write of [`folkmoot_fleet`], which knows only the engine's type.
    pub(crate) fn from_workflow((address, write): (Address, Write)) -> Self {
        match write {
            Write::Put(fields) => Self::new(address, WriteBody::Put(fields)),
            Write::Edits(edits) => Self::edit(address, edits),
            Write::Upsert(edits) => Self { missing: Missing::Create, ..Self::edit(address, edits) },
            Write::Diff(write) => Self { diff: true, ..Self::from_workflow((address, *write)) },
            Write::Indivisible(indivisible, write) => Self { indivisible, ..Self::from_workflow((address, *write)) },
            Write::Delete => Self::new(address, WriteBody::Delete),
            Write::Revision(_) => unreachable!("only `resolve` turns a patch into a revision"),
        }
    }

    /// Returns this write with [`DocumentWrite::diff`] set, if it is a list of edits. The nodes repeat their own edits,
    /// and a repeat must write nothing if nothing has changed.
    pub(crate) fn with_diffed_edits(self) -> Self {
        Self { diff: self.diff || matches!(self.body, WriteBody::Edits(_)), ..self }
    }

    /// True if a put writes only what differs from the shown document. The put of a schema also ends its conflict.
    pub(crate) fn writes_only_differences(&self) -> bool {
        self.diff || self.if_match.is_some() && !CollectionProperty::System.holds_for(self.address.collection())
    }

    /// True if the write depends on the current content of the document.
    pub(super) fn reads_the_document(&self) -> bool {
        let reads = match &self.body {
            WriteBody::Put(_) => {
                self.writes_only_differences()
                    || [tasks::COLLECTION, vms::COLLECTION].contains(&self.address.collection())
            }
            WriteBody::Edits(_) | WriteBody::Delete => false,
            _ => true,
        };
        reads || self.create_only || matches!(self.if_match, Some(IfMatch::Tags(_)))
    }

    /// True if the write has only increments. It then relies on no value of another writer.
    pub(super) fn has_only_increments(&self) -> bool {
        let counts = |edit: &Edit| matches!(edit, Edit::Incr { .. } | Edit::IncrKey { .. });
        matches!(&self.body, WriteBody::Edits(edits) if edits.iter().all(counts))
    }

    pub(super) fn deletes_vm(&self) -> bool {
        self.address.collection() == vms::COLLECTION && matches!(self.body, WriteBody::Delete)
    }

    /// The size of everything in the document that the write reads or replaces.
    pub(super) fn touched_bytes(&self, document: &Document, schema: &Schema) -> usize {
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
#[non_exhaustive]
pub enum WriteBody {
    /// Creates the document, or replaces all its fields. It writes unchanged values too, and wins over a concurrent
    /// deletion.
    Put(Map<String, Json>),
    /// Applies the difference that an `update` has made, as a JSON Patch of `add` and `remove` steps. Only the values
    /// that then differ are written, and a concurrent deletion wins. It is refused if it would change a counter.
    Update(json_patch::Patch),
    /// Restores the document from a backup. See [`Patch::Restore`](folkmoot_core::document::Patch::Restore).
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

/// What a write does with the values that it sets, but does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unchanged {
    /// It skips them, so that a report or a heartbeat costs nothing when it is repeated.
    Skip,
    /// It writes them again. An order needs that, or it would lose against any concurrent order of the opposite.
    Write,
}

/// A precondition of a write, like `If-Match` in HTTP. Only this node checks it, so two writers on different sides of a
/// partition can both meet it, and conflict later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IfMatch {
    /// The document exists.
    Any,
    /// The document has one of these etags.
    Tags(Vec<String>),
}

impl WriteBody {
    /// The factor by which this body can multiply the size of a document. Each `copy` of a JSON Patch can double it.
    pub(super) fn growth_max(&self) -> usize {
        let (Self::JsonPatch(patch) | Self::Update(patch)) = self else { return 1 };
        let copies = patch.0.iter().filter(|step| matches!(step, PatchOperation::Copy(_)));
        copies.fold(1, |growth, _| growth.saturating_mul(2))
    }

    /// The approximate length of the body as text.
    pub(super) fn bytes(&self) -> usize {
        self.size_by(text_bytes)
    }

    /// The approximate memory of the body.
    pub(super) fn tree_bytes(&self) -> usize {
        self.size_by(tree_bytes)
    }

    fn size_by(&self, size: fn(&Json) -> usize) -> usize {
        match self {
            Self::Put(fields) | Self::Restore(fields) => fields.values().map(size).sum(),
            Self::MergePatch(patch) => size(patch),
            Self::Edits(edits) => edits.iter().map(|edit| edit_bytes(edit, size)).sum(),
            Self::JsonPatch(patch) | Self::Update(patch) => patch.0.iter().map(|step| step_bytes(step, size)).sum(),
            Self::Delete => 0,
        }
    }
}

impl From<WriteBody> for (WriteBody, Indivisible) {
    fn from(body: WriteBody) -> Self {
        (body, Indivisible::default())
    }
}

fn step_bytes(step: &PatchOperation, size: fn(&Json) -> usize) -> usize {
    match step {
        PatchOperation::Add(step) => size(&step.value),
        PatchOperation::Replace(step) => size(&step.value),
        PatchOperation::Test(step) => size(&step.value),
        PatchOperation::Remove(_) | PatchOperation::Move(_) | PatchOperation::Copy(_) => 0,
    }
}

fn edit_bytes(edit: &Edit, size: fn(&Json) -> usize) -> usize {
    match edit {
        Edit::Set { value, .. } | Edit::SetKey { value, .. } | Edit::Add { value, .. } | Edit::Remove { value, .. } => {
            size(value)
        }
        Edit::Siblings { values, .. } => values.iter().map(size).sum(),
        Edit::Splice { insert, .. } | Edit::SpliceIn { insert, .. } => insert.len(),
        Edit::Unset { .. } | Edit::UnsetKey { .. } | Edit::Incr { .. } | Edit::IncrKey { .. } => 0,
        Edit::NotJson { .. } => 0,
    }
}

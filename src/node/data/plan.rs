//! Turns a write with preconditions or a patch into a plain [`Write`] that the engine can apply. Also has the checks of
//! a write that depend on the present document, such as the refusal to change a field that a conflict has frozen.

use std::cell::{LazyCell, OnceCell};

use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::document::{Address, Indivisible, Patch, PatchError, PatchedParts, Revision, Schema, Write, path};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::{tasks, vms};
use json_patch::PatchOperation;
use serde_json::{Map, Value as Json};

use super::conflicts::COLLECTION;

use super::read::{DetachedDocument, ResolvedDocument};
use super::write::task_fields::{is_task, keep_protected_fields};
use super::write::{DocumentWrite, IfMatch, Missing, WriteBody, WriteError};
use crate::data::DataNode;

/// Refuses writes of a frozen field, unless they come with the decision that resolves its conflict.
pub(crate) fn refuse_frozen(
    replica: &Replica,
    index: usize,
    write: &DocumentWrite,
    all: &[DocumentWrite],
) -> Result<(), WriteError> {
    let settles =
        |id: &str| all.iter().any(|other| other.address.collection() == COLLECTION && other.address.id() == id);
    let shown = LazyCell::new(|| replica.view(write.address.as_str()).map(|view| view.fields).unwrap_or_default());
    for conflict in replica.conflicts().frozen_in(write.address.as_str()) {
        let register = conflict.field().unwrap_or_default();
        let schema = replica.schemas().of(write.address.collection()).0;
        let names = |field: &str| path::field(register) == schema.current_name(field);
        let touches = match &write.body {
            WriteBody::Edits(edits) => edits.iter().any(|edit| names(edit.field())),
            WriteBody::MergePatch(Json::Object(patch)) => patch.keys().any(|field| names(field)),
            WriteBody::JsonPatch(patch) | WriteBody::Update(patch) => patch.0.iter().any(|step| {
                let moved = if let PatchOperation::Move(step) = step { Some(&*step.from) } else { None };
                let mut places = moved.into_iter().chain([step.path()]);
                // An empty path stands for the whole document.
                places.any(|place| place.tokens().next().is_none_or(|field| names(&field.decoded())))
            }),
            WriteBody::Put(fields) | WriteBody::Restore(fields) => {
                let given = |field: &str| schema.names(field).find_map(|name| fields.get(name));
                shown.iter().any(|(field, value)| names(field) && given(field) != Some(value))
            }
            WriteBody::MergePatch(_) | WriteBody::Delete => true,
        };
        if touches && !settles(&conflict.id()) {
            let address = write.address.clone();
            let field = register.to_owned();
            let id = conflict.id();
            return Err(WriteError::Frozen { index, address, field, id });
        }
    }
    Ok(())
}

/// Gives access to a document as it was before a write, for checking preconditions and applying patches. It reads
/// either the locked replica or a copy.
pub(crate) struct DocumentBeforeWrite<'a> {
    node: &'a DataNode,
    exists: bool,
    schema: &'a Schema,
    source: PriorSource<'a>,
}

enum PriorSource<'a> {
    Here(&'a Replica, &'a str, Now),
    Copied(Option<&'a DetachedDocument>),
}

impl<'a> DocumentBeforeWrite<'a> {
    pub fn from_replica(node: &'a DataNode, replica: &'a Replica, address: &'a Address, now: Now) -> Self {
        let name = address.as_str();
        let schema = replica.schemas().of(address.collection()).0;
        Self { node, exists: replica.state().is_visible(name), schema, source: PriorSource::Here(replica, name, now) }
    }

    /// Reads a copy, without the replica's lock. `copied` is `None` if the write does not read the document.
    pub fn from_copy(
        node: &'a DataNode,
        exists: bool,
        schema: &'a Schema,
        copied: Option<&'a DetachedDocument>,
    ) -> Self {
        Self { node, exists, schema, source: PriorSource::Copied(copied) }
    }

    /// The document as readers see it.
    fn resolved(&self) -> Option<ResolvedDocument> {
        match self.source {
            PriorSource::Here(replica, name, now) => {
                self.node.resolve_locked(replica, name, replica.state().document(name)?, now)
            }
            PriorSource::Copied(copied) => self.node.resolve_detached(copied?, self.node.now()),
        }
    }

    /// The parts that a patch names, as readers see them. `None` if the caller must read the whole document.
    fn named_by(&self, patch: &Patch, indivisible: &Indivisible) -> Option<PatchedParts> {
        let (name, document, replica_table) = match self.source {
            PriorSource::Here(replica, name, _) => {
                (name, replica.state().document(name)?, replica.state().replica_table())
            }
            PriorSource::Copied(copied) => copied?.stored(),
        };
        // The fields of a knowledge conflict depend on each other. And only a read of the whole document leaves out what
        // the requester must not see.
        if is_knowledge_conflict(name) || self.node.requester.hides_copied_results(name) {
            return None;
        }
        PatchedParts::read(patch, indivisible, document, self.schema, replica_table)
    }
}

/// Says whether the earlier writes of the same transaction have written or deleted a document. The stored state does
/// not show these writes yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EarlierInTransaction {
    #[default]
    Nothing,
    Written,
    Deleted,
}

/// Checks the preconditions of a write, and applies its patch.
pub(crate) fn to_engine_write(
    before: &DocumentBeforeWrite<'_>,
    index: usize,
    write: &DocumentWrite,
    earlier: EarlierInTransaction,
) -> Result<Write, WriteError> {
    Ok(to_plain_write(before, index, write, earlier)?.with_indivisible(write.indivisible.clone()))
}

fn to_plain_write(
    before: &DocumentBeforeWrite<'_>,
    index: usize,
    write: &DocumentWrite,
    earlier: EarlierInTransaction,
) -> Result<Write, WriteError> {
    let address = &write.address;
    // A large document is slow to read, so it is read at most once.
    let read = OnceCell::new();
    let shown = || read.get_or_init(|| before.resolved()).as_ref();
    let exists = before.exists || earlier == EarlierInTransaction::Written;
    let etag = || shown().map(|resolved| resolved.etag.clone());
    let meets = match &write.if_match {
        None => true,
        Some(IfMatch::Any) => exists,
        Some(IfMatch::Tags(tags)) => etag().is_some_and(|etag| tags.contains(&etag)),
    };
    if !meets || write.create_only && exists {
        return Err(WriteError::Precondition { index, address: address.clone(), etag: etag() });
    }
    let create = write.missing == Missing::Create;
    if !exists && !create && !matches!(write.body, WriteBody::Put(_)) {
        return Err(WriteError::NotFound { index, address: address.clone() });
    }
    let refused = |reason: String| WriteError::Patch { index, reason: format!("{address}: {reason}") };
    let hides_copies = before.node.requester.hides_copied_results(address.as_str());
    let body = match write.body.clone() {
        // An edit that finds its value in place makes no op, and its success would reveal the hidden value.
        WriteBody::Edits(edits) if hides_copies && edits.iter().any(|edit| edit.field() == tasks::EARLIER_RESULTS) => {
            return Err(WriteError::Prerequisites { index, address: address.clone(), field: tasks::EARLIER_RESULTS });
        }
        WriteBody::Put(mut fields) if is_task(address) => {
            fields.retain(|field, _| !hides_copies || field != tasks::EARLIER_RESULTS);
            let now = if exists && earlier != EarlierInTransaction::Deleted { shown() } else { None };
            let kept = keep_protected_fields(fields, now.map_or(&Map::new(), |resolved| &resolved.view.fields));
            WriteBody::Put(kept.ok_or_else(|| WriteError::TaskField {
                index,
                address: address.clone(),
                field: tasks::ATTEMPTS,
            })?)
        }
        WriteBody::Put(fields) if exists && address.collection() == vms::COLLECTION => {
            WriteBody::Put(vms::keep_host_fields(fields, shown().map_or(&Map::new(), |resolved| &resolved.view.fields)))
        }
        body => body,
    };
    let with_flag = |plain: Write| if write.diff { plain.diff() } else { plain };
    // A put must leave alone what its writer cannot see.
    let is_diffed_put = write.writes_only_differences() || hides_copies;
    let patch = match body {
        WriteBody::Edits(edits) if create => return Ok(with_flag(Write::Upsert(edits))),
        WriteBody::Edits(edits) => return Ok(with_flag(Write::Edits(edits))),
        WriteBody::Delete => return Ok(Write::Delete),
        WriteBody::Put(fields) if !is_diffed_put || !exists => return Ok(Write::Put(fields)),
        // The resolved document lacks the earlier writes. Only the planner knows them.
        WriteBody::Put(fields) | WriteBody::Restore(fields) if earlier != EarlierInTransaction::Nothing => {
            return Ok(Write::Put(fields).diff());
        }
        WriteBody::JsonPatch(_) | WriteBody::MergePatch(_) | WriteBody::Update(_)
            if earlier == EarlierInTransaction::Written =>
        {
            let reason =
                "a patch in a batch cannot build on an earlier write of the same batch: combine the two writes";
            return Err(refused(reason.to_owned()));
        }
        WriteBody::Put(fields) => Patch::Put(fields),
        WriteBody::Update(patch) => Patch::Update(patch),
        WriteBody::Restore(fields) => Patch::Restore(fields),
        WriteBody::JsonPatch(patch) => Patch::Json(patch),
        WriteBody::MergePatch(patch) => Patch::Merge(patch),
    };
    let revision = if create && earlier == EarlierInTransaction::Deleted {
        Revision::new(patch, None, before.schema, write.diff)
    } else if let Some(parts) = before.named_by(&patch, &write.indivisible) {
        parts.revise(patch, before.schema, write.diff)
    } else {
        let whole = read.into_inner().unwrap_or_else(|| before.resolved());
        Revision::new(patch, whole.map(|resolved| resolved.view), before.schema, write.diff)
    };
    revision.map(Write::Revision).map_err(|error| match error {
        PatchError::Names(error) => WriteError::Plan { index, error },
        PatchError::Conflict(reason) => refused(reason),
    })
}

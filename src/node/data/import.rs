//! Imports the documents of a backup from `folkmoot export`. Each document is imported separately, so an error in one
//! does not affect the others. Ordinary documents first get the chance to share one write.
//!
//! A backup is older than the running cluster. So VMs, tasks and locks that are in use stay unchanged, and fields of
//! the type `quorum` change only by a new decision of the voters. The result names every field that differs from the
//! backup.
//!
//! # Known limits
//!
//! - An import of a million documents can delay other requests by about 20 ms.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::collections::{self, CollectionProperty};
use folkmoot_core::document::{Address, PlanError, Schema, path};
use folkmoot_fleet::capacity::CapacityError;
use folkmoot_fleet::deciding::{decide_before_creation, read_decided};
use folkmoot_fleet::presence::PresenceFields;
use folkmoot_fleet::{Host, broken_as_write_error, cache, runs, tasks, vms, workers};
use serde_json::{Map, Value as Json};

#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::impact::check_effect;
use crate::data::multipart::restore_document;
use crate::data::reserved::{WriteExtent, check_client_write, check_schema_change, is_revocation};
use crate::data::write::decision::{DecideError, Decision};
use crate::data::write::{DocumentWrite, Durability, IfMatch, Missing, TRIES_MAX, WriteBody, WriteError, WriteOrigin};

/// The reason why a document from a backup was not imported, or was imported only in part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The voters did not confirm the decision.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// The limits of a worker were not restored.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    /// Other writers keep changing this document.
    #[error("other writers keep changing {0}: import it again")]
    Contended(Address),
    /// An error after a write to the document. `cause` is `None` if the document needs too many slow parts.
    #[error("{address} is only partly written, and has old and new values. {}", next_step(.cause.as_deref()))]
    Partial {
        /// The name of the document.
        address: Address,
        /// What went wrong.
        cause: Option<Box<ImportError>>,
    },
}

broken_as_write_error!(ImportError);

impl ImportError {
    /// Marks an error that follows a write to the document.
    pub(crate) fn after_write(self, address: &Address) -> Self {
        match self {
            Self::Partial { .. } => self,
            cause => Self::Partial { address: address.clone(), cause: Some(Box::new(cause)) },
        }
    }
}

fn next_step(cause: Option<&ImportError>) -> String {
    match cause {
        None => "Repeat the command to continue".to_owned(),
        Some(ImportError::Contended(_) | ImportError::Write(WriteError::Precondition { .. })) => {
            "Another writer has changed it. Repeat the command to continue".to_owned()
        }
        Some(cause) => {
            // Remove the claim that nothing was written. It is true only for the failed step.
            let cause = cause.to_string().replace("; nothing was written", "").replace(". Nothing was changed", "");
            format!("A later step failed: {cause}. Fix the cause, then repeat the command")
        }
    }
}

/// Imports one document of a backup. See [`Node::import`].
pub(crate) async fn import_document(
    node: &DataNode,
    address: &Address,
    exported: Map<String, Json>,
) -> Result<Vec<String>, ImportError> {
    node.check_intact()?;
    // The value of a cache entry would look new, and could replace a newer one.
    if cache::is_copy(address.as_str()) {
        return Ok(Vec::new());
    }
    check_client_write(node, 0, address, WriteExtent::Whole(&exported))?;
    // An older schema would undo a rename, also in the documents that are not in the backup.
    check_schema_change(node, 0, address, WriteExtent::Whole(&exported))?;
    check_effect(node, 0, address, WriteExtent::Whole(&exported)).await?;
    // An older invalidation would make invalid cache entries valid again.
    if address.collection() == cache::INVALIDATIONS {
        return Ok(differing_fields(&exported, &current_fields(node, address)));
    }
    let schema = node.schema_of(address.collection());
    let exported = schema.with_current_names(exported).map_err(|error| WriteError::Plan { index: 0, error })?;
    let is_task = address.collection() == tasks::COLLECTION && tasks::is_task(address.id());
    let wanted = match address.collection() {
        vms::COLLECTION => vms::from_backup(exported),
        _ if is_task => tasks::restored(exported, node.wall_ms()),
        _ => exported,
    };
    let here = current_fields(node, address);
    let untouched = if is_task { fields_that_a_task_keeps(node, &wanted, &here) } else { BTreeSet::new() };
    let mut decision = decision_of_backup(node, address, &wanted, &here);
    drop(here);
    decision.set.retain(|(field, _)| !untouched.contains(field));
    let request = node.new_request_id();
    let decide = || async {
        if decision.set.is_empty() {
            return Ok(());
        }
        match decide_before_creation(node, request, address, &decision).await {
            // This cluster has made another decision since the backup. That decision stays.
            Ok(_) | Err(DecideError::Held { .. } | DecideError::Differs { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    // Decide first and write the document later. Otherwise a worker could see a completed task as pending.
    match decide().await {
        // A user's document must exist before it can own decisions. The read fails early if there is no quorum.
        Err(DecideError::NotFound(_)) => _ = read_decided(node, address).await?,
        decided => decided?,
    }
    let wanted = with_grow_only_elements(node, address, wanted);
    restore_document(node, address, &wanted, &untouched, None).await?;
    // Decide again now that the document exists. This writes the decided fields into the document, even if the
    // voters have already deleted the first decision.
    decide().await.map_err(|error| ImportError::from(error).after_write(address))?;
    let mut kept = node.if_intact(|| kept_fields(node, address, &schema, &wanted))?;
    kept.retain(|field| address.collection() != workers::COLLECTION || !workers::is_self_reported(field));
    Ok(kept)
}

/// Imports the ordinary ones among these documents in one write, and returns for each the fields that differ from the
/// backup. A document has `None` if it needs [`import_document`], as all do if one of them is refused.
pub(crate) async fn import_together(
    node: &DataNode,
    documents: &[(Address, Map<String, Json>)],
) -> Vec<Option<Vec<String>>> {
    let schemas = Vec::from_iter(documents.iter().map(|(address, _)| ordinary_schema(node, address.collection())));
    let ordinary = documents.iter().zip(&schemas).filter(|(_, schema)| schema.is_some());
    let restore = |(address, fields): &(Address, Map<String, Json>)| DocumentWrite {
        missing: Missing::Create,
        diff: true,
        ..DocumentWrite::new(address.clone(), WriteBody::Restore(fields.clone()))
    };
    let writes = Vec::from_iter(ordinary.map(|(document, _)| restore(document)));
    let has_repeats = BTreeSet::from_iter(writes.iter().map(|write| write.address.as_str())).len() < writes.len();
    if writes.is_empty() || has_repeats || node.write_as(WriteOrigin::Owner, writes, Durability::Memory).await.is_err()
    {
        return vec![None; documents.len()];
    }
    let mut kept = Vec::with_capacity(documents.len());
    for ((address, wanted), schema) in documents.iter().zip(schemas) {
        // Only a declared type can keep another value than the one that is written.
        let check = |schema: Arc<Schema>| match schema.fields.is_empty() {
            true => Vec::new(),
            false => kept_fields(node, address, &schema, wanted),
        };
        kept.push(schema.map(check));
    }
    kept
}

/// The schema of a collection whose documents an import can simply write: it is the user's, and needs no voters.
fn ordinary_schema(node: &DataNode, collection: &str) -> Option<Arc<Schema>> {
    let schema = node.schema_of(collection);
    let needs_care = schema.fields.values().any(|field| matches!(field.kind, FieldKind::Quorum | FieldKind::GSet));
    (collections::find(collection).is_none() && !needs_care && !schema.has_renames()).then_some(schema)
}

/// The fields that differ from the backup after the import of a document.
fn kept_fields(node: &DataNode, address: &Address, schema: &Schema, wanted: &Map<String, Json>) -> Vec<String> {
    let mut here = current_fields(node, address);
    here.retain(|field, value| wanted.contains_key(field) || schema.default_of(field) != Some(&*value));
    differing_fields(wanted, &here)
}

/// The fields about attempts that the import of a task must not write. `here` is the task that this cluster has.
fn fields_that_a_task_keeps(node: &DataNode, wanted: &Map<String, Json>, here: &Map<String, Json>) -> BTreeSet<String> {
    let is_gate_open = node.read_replica(tasks::offline::check_gate).is_ok();
    // A backup of version 0.5 can have any value under these names, and the voters must decide none that is malformed.
    let is_decidable = |field: &str, fits: fn(&Json) -> bool| is_gate_open && wanted.get(field).is_none_or(fits);
    let has_entries = wanted.get(tasks::ATTEMPTS).is_some_and(Json::is_object);
    let is_offline = wanted.get(tasks::OFFLINE).is_some_and(|value| *value == true);
    let has_own_history = here.contains_key("state") || here.contains_key(tasks::ATTEMPT_ID);
    let kept = [
        (tasks::ATTEMPTS, has_own_history || has_entries && !is_gate_open),
        (tasks::OFFLINE, !here.is_empty() || is_offline && !is_gate_open),
        (tasks::ATTEMPT_ID, !is_decidable(tasks::ATTEMPT_ID, Json::is_string)),
        (
            tasks::ROUND,
            !is_decidable(tasks::ROUND, |round| round.as_u64().is_some_and(|it| (1..=u32::MAX.into()).contains(&it))),
        ),
    ];
    kept.into_iter().filter(|(_, is_kept)| *is_kept).map(|(field, _)| field.to_owned()).collect()
}

pub(crate) fn current_fields(node: &DataNode, address: &Address) -> Map<String, Json> {
    node.read(address).ok().and_then(|read| read.document).map(|resolved| resolved.view.fields).unwrap_or_default()
}

/// Restores the fields that are not in `stays`. If a field does not accept an older value, it is added to `stays`.
/// If the write would replace a value that differs from `expected`, it fails with [`ImportError::Contended`].
pub(crate) async fn restore_fields(
    node: &DataNode,
    address: &Address,
    wanted: &Map<String, Json>,
    stays: &mut BTreeSet<String>,
    expected: Option<&Map<String, Json>>,
) -> Result<(), ImportError> {
    let mut tries = 0;
    while tries < TRIES_MAX {
        let here = node.read(address)?.document;
        let (etag, here) = here.map_or_else(Default::default, |resolved| (Some(resolved.etag), resolved.view.fields));
        if expected.is_some_and(|expected| has_changed(address, stays, expected, &here)) {
            break;
        }
        let stay = |field: &str| stays.contains(field) || is_protected(address, field, &here);
        let given = wanted.iter().filter(|(field, _)| !stay(field));
        let kept = here.iter().filter(|(field, _)| stay(field));
        let fields = given.chain(kept).map(|(field, value)| (field.clone(), value.clone())).collect();
        // The values can be large, and the write decodes them again.
        let present = BTreeSet::from_iter(here.into_iter().map(|(field, _)| field));
        let write = DocumentWrite {
            create_only: etag.is_none(),
            if_match: etag.map(|etag| IfMatch::Tags(vec![etag])),
            missing: Missing::Create,
            diff: true,
            ..DocumentWrite::new(address.clone(), WriteBody::Restore(fields))
        };
        match node.write_as(WriteOrigin::Owner, vec![write], Durability::Memory).await {
            Ok(_) => return Ok(()),
            Err(WriteError::Precondition { .. }) => tries += 1,
            Err(error) => match irreversible_field(&error, &present) {
                Some(field) if stays.insert(field.clone()) => {}
                _ => return Err(error.into()),
            },
        }
    }
    Err(ImportError::Contended(address.clone()))
}

/// Adds the present elements of grow-only sets to `wanted`, because no write can remove them.
fn with_grow_only_elements(node: &DataNode, address: &Address, mut wanted: Map<String, Json>) -> Map<String, Json> {
    let here = current_fields(node, address);
    for field in fields_of(node, address, |kind| kind == FieldKind::GSet) {
        if let (Some(Json::Array(wanted)), Some(Json::Array(here))) = (wanted.get_mut(&field), here.get(&field)) {
            let known: BTreeSet<String> = wanted.iter().map(Json::to_string).collect();
            wanted.extend(here.iter().filter(|element| !known.contains(&element.to_string())).cloned());
        }
    }
    wanted
}

pub(crate) fn decided_fields(node: &DataNode, address: &Address) -> BTreeSet<String> {
    fields_of(node, address, |kind| kind == FieldKind::Quorum)
}

/// The names of the declared fields whose type matches the predicate `wanted`.
fn fields_of(node: &DataNode, address: &Address, wanted: impl Fn(FieldKind) -> bool) -> BTreeSet<String> {
    let replica = node.inner.replica.read();
    let fields = replica.schemas().of(address.collection()).0.fields.iter();
    fields.filter(|(_, field)| wanted(field.kind)).map(|(name, _)| name.clone()).collect()
}

/// The decision that a quorum must make to restore the document.
fn decision_of_backup(
    node: &DataNode,
    address: &Address,
    wanted: &Map<String, Json>,
    here: &Map<String, Json>,
) -> Decision {
    let differs = |field: &String| wanted.get(field) != here.get(field);
    let fields = decided_fields(node, address).into_iter().filter(differs);
    let mut set: Vec<_> = fields.map(|field| (field.clone(), wanted.get(&field).cloned())).collect();
    match address.collection() {
        vms::COLLECTION => vms::decision_of_backup(set, here),
        tasks::COLLECTION => tasks::decision_of_backup(set, here),
        // With an older record, a job could run twice in one period. So restore only a missing record.
        runs::COLLECTION => {
            set.retain(|(field, _)| field != runs::FIELD || !here.contains_key(field));
            let record = set.iter().filter(|(field, _)| field == runs::FIELD);
            Decision { tests: record.map(|(field, _)| (field.clone(), None)).collect(), set, ..Decision::default() }
        }
        _ => Decision { set, ..Decision::default() },
    }
}

/// True if a field keeps its value in `here`, because a node, a host or a worker owns it, or it is a revocation.
fn is_protected(address: &Address, field: &str, here: &Map<String, Json>) -> bool {
    match address.collection() {
        tasks::COLLECTION if field == tasks::ATTEMPTS => here.contains_key(field),
        collection if !CollectionProperty::OwnFields.holds_for(collection) => false,
        vms::COLLECTION => vms::OF_ITS_HOST.contains(&field) && vms::has_host(here),
        // A heartbeat or a metric from a backup would look fresh.
        workers::COLLECTION if ["heartbeat", workers::metrics::FIELD].contains(&field) => true,
        _ if PresenceFields::of(address.as_str()).is_some_and(|presence| presence.nodes == field) => true,
        workers::COLLECTION => !here.is_empty() && workers::is_self_reported(field),
        _ => is_revocation(address, field, here),
    }
}

/// True if `old` and `here` differ in a field that [`restore_fields`] would write.
pub(crate) fn has_changed(
    address: &Address,
    stays: &BTreeSet<String>,
    old: &Map<String, Json>,
    here: &Map<String, Json>,
) -> bool {
    let is_written = |field: &str| !stays.contains(field) && !is_protected(address, field, here);
    old.keys().chain(here.keys()).any(|field| is_written(field) && old.get(field) != here.get(field))
}

/// If a write failed because a field does not accept an older value, returns that field. Returns `None` for all other
/// errors.
fn irreversible_field(error: &WriteError, present: &BTreeSet<String>) -> Option<String> {
    let path = match error {
        WriteError::Frozen { field, .. }
        | WriteError::Plan {
            error:
                PlanError::AlreadyWritten { field }
                | PlanError::ByBallot { field }
                | PlanError::Count { field, .. }
                | PlanError::GrowOnly { field },
            ..
        } => field,
        _ => return None,
    };
    Some(path::field(path).into_owned()).filter(|field| present.contains(field))
}

/// The fields whose values differ between `wanted` and `here`, sorted by name.
pub(crate) fn differing_fields(wanted: &Map<String, Json>, here: &Map<String, Json>) -> Vec<String> {
    let names: BTreeSet<&String> = wanted.keys().chain(here.keys()).collect();
    let differs = |field: &&String| match (wanted.get(*field), here.get(*field)) {
        // Ignore the order of the elements. Sets have no order, so a handwritten file may list them in any order.
        (Some(Json::Array(a)), Some(Json::Array(b))) => {
            a != b
                && BTreeSet::from_iter(a.iter().map(Json::to_string))
                    != BTreeSet::from_iter(b.iter().map(Json::to_string))
        }
        (a, b) => a != b,
    };
    names.into_iter().filter(differs).cloned().collect()
}

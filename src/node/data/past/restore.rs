//! Restores documents to a past state, with ordinary writes.
//!
//! Most documents are written in batches. If a batch fails, each of its documents is written alone, like a document of
//! a backup. So a large, frozen or busy document does not hold up the others.

use std::collections::BTreeSet;

use folkmoot_contract::{DiffKind, DocumentDiff, Durability, LeftAlone, RestoreReport, Time};
use folkmoot_core::document::collections::AllowedWrites;
use folkmoot_core::document::{Address, CellKey, CellRef, Document, Edit, Schema, path};
use folkmoot_core::history::archive::Selection;
use folkmoot_fleet::partitions::conflicts::ConflictSite;
use serde_json::{Map, Value as Json};
use tokio::runtime::Handle;

use super::diff::differing_documents;
use super::request::UnreachedMembers;
use super::state::{MomentReader, StateAtMoment, live_documents, resolve_copy};
use super::target::{PastAndLive, RestoreTarget};
use super::{PAGE_BYTES_MAX, PastError, weight_of_document};
use crate::data::conflicts::RecoveryKind;
use crate::data::import::current_fields;
use crate::data::multipart::restore_document;
use crate::data::reserved::{WriteExtent, check_client_write, write_rule_of};
use crate::data::write::WriteOrigin;
use crate::data::{DataNode, impact, import};
use crate::{DocumentWrite, IfMatch, ImportError, Missing, WriteBody, WriteError};

/// The documents of one transaction. Other writers wait while it is applied.
const BATCH_DOCUMENTS: usize = 128;
/// A restore waits for the disk after this many batches, so that it does not outrun the disk.
const BATCHES_UNSAVED_MAX: usize = 16;
/// The maximum length of a list in a report.
const LISTED_MAX: usize = 1_000;

const AHEAD: &str = "written while a clock was ahead, so its past is uncertain; check with --force --dry-run";
const TWICE: &str = "this node reaches no majority, and a second restore on the other side would change its texts \
                     twice; restore it on the larger side, or use --force on one side only";

/// One run that writes the selected documents back to a past state, or previews these writes. It runs on its own
/// thread, because it reads files of the history between its writes.
pub(super) struct RestoreRun<'a> {
    pub node: DataNode,
    pub selection: Selection,
    pub state: &'a StateAtMoment,
    pub past: MomentReader<'a>,
    pub unreached: UnreachedMembers,
    pub force: bool,
}

/// What a restore will do with one document that differs from its past state: the fields to write, and what it must
/// leave alone.
struct DocumentRestorePlan {
    address: Address,
    /// The tag of the live document, if it exists.
    etag: Option<String>,
    /// The fields of the live document.
    live: Map<String, Json>,
    target: Option<Map<String, Json>>,
    /// `None` if nothing is written.
    diff: Option<DocumentDiff>,
    left_alone: Option<LeftAlone>,
    omitted: BTreeSet<String>,
    /// True if the document must not be written in a batch.
    is_alone: bool,
    bytes: usize,
}

impl RestoreRun<'_> {
    pub fn preview(&self) -> Result<RestoreReport, PastError> {
        let mut report = self.empty_report();
        let mut steps = self.plan_documents(live_documents(&self.node, &self.selection));
        let page = take(&mut steps, LISTED_MAX)?;
        report.next = page.last().filter(|_| steps.next().is_some()).map(|last| last.address.to_string());
        for step in page {
            step.count(&mut report);
            report.changes.extend(step.diff);
        }
        Ok(RestoreReport { coverage: self.state.coverage_of_read(), ..report })
    }

    pub fn run(&self) -> Result<RestoreReport, PastError> {
        // Copy the live state first. Otherwise the restore could delete a document that is newer than `undo_at`.
        let live: Vec<_> = live_documents(&self.node, &self.selection).collect();
        let at = self.state.coverage.at;
        let undo_at = Time(self.node.history().next_stamp()?);
        tracing::info!(documents = ?self.selection.prefix, %at, %undo_at, "restore started");
        let mut report = RestoreReport { undo_at: Some(undo_at), ..self.empty_report() };
        if let Err(cause) = self.write_all(self.plan_documents(live.into_iter()), &mut report) {
            tracing::warn!(%cause, %undo_at, "restore stopped");
            let partial = report.left_alone.into_iter().filter(|left| left.partial).map(|left| left.document).collect();
            return Err(PastError::Interrupted { cause: Box::new(cause), undo_at, partial });
        }
        tracing::info!(report.created, report.changed, report.deleted, %undo_at, "restore finished");
        self.node.state.conflicts.on_recovered(RecoveryKind::Restore);
        Ok(RestoreReport { coverage: self.state.coverage_of_read(), ..report })
    }

    fn empty_report(&self) -> RestoreReport {
        let coverage = self.state.coverage.clone();
        let unreached_members = self.unreached.names.clone();
        RestoreReport { coverage, unreached_members, ..RestoreReport::default() }
    }

    fn plan_documents<'a>(
        &'a self,
        live: impl Iterator<Item = (String, Document)> + 'a,
    ) -> impl Iterator<Item = Result<DocumentRestorePlan, PastError>> {
        let pairs = differing_documents(self.past.documents(&self.selection), Box::new(live.map(Ok)));
        pairs.filter_map(|pair| {
            pair.map_err(PastError::from).and_then(|(name, both)| self.plan_document(&name, &both)).transpose()
        })
    }

    fn plan_document(&self, name: &str, both: &[Document; 2]) -> Result<Option<DocumentRestorePlan>, PastError> {
        let Ok(address) = Address::parse(name) else { return Ok(None) };
        let resolved = both.each_ref().map(|document| resolve_copy(&self.node, name, document));
        let [past, live] = resolved.each_ref().map(|resolved| resolved.as_ref().map(|resolved| &resolved.view));
        let schema = self.node.inner.replica.read().schemas().of(address.collection()).0.clone();
        let names = schema.fields.keys().chain(live.into_iter().flat_map(|live| live.fields.keys()));
        let omitted = names.filter(|field| schema.names(field).any(|it| self.past.omits(address.collection(), it)));
        let omitted = omitted.flat_map(|field| schema.names(field)).map(str::to_owned).collect();
        let is_named = !self.selection.prefix.is_empty();
        let comparison = PastAndLive { address: &address, schema: &schema, past, live, omitted: &omitted, is_named };
        let RestoreTarget { fields: target, kept } = comparison.target();
        let refusal = comparison.refusal();
        let diff = DocumentDiff::between(name, live.map(|live| &live.fields), target.as_ref());
        if diff.is_none() && kept.is_empty() {
            return Ok(None);
        }
        let is_ahead = diff.is_some() && self.is_ahead(name, &both[1], &omitted)?;
        let may_double =
            self.unreached.is_half_or_more && diff.as_ref().is_some_and(|diff| is_non_idempotent(diff, both, &schema));
        let doubt = is_ahead.then_some(AHEAD).or(may_double.then_some(TWICE));
        let refusal = self.reservation(&address, target.as_ref()).or(refusal.map(str::to_owned));
        let refusal = refusal.or(doubt.filter(|_| !self.force).map(str::to_owned));
        let refusal = refusal.or_else(|| self.effect(&address, target.as_ref()?));
        let etag = resolved[1].as_ref().map(|live| live.etag.clone());
        // A batch has one stamp. So a document with a future stamp would give the others such a stamp too.
        let is_alone = is_ahead || live.is_some_and(|live| !live.siblings.is_empty());
        let live = live.map(|live| live.fields.clone());
        let bytes = both.iter().map(weight_of_document).sum();
        let live = live.unwrap_or_default();
        let mut step =
            DocumentRestorePlan { address, etag, live, target, diff, left_alone: None, omitted, is_alone, bytes };
        match refusal {
            Some(reason) => step.refuse(reason),
            None => kept.into_iter().for_each(|(field, reason)| step.keep(field, reason)),
        }
        Ok(Some(step))
    }

    /// The reason why the table of the built-in collections forbids a step.
    fn reservation(&self, address: &Address, target: Option<&Map<String, Json>>) -> Option<String> {
        match write_rule_of(address)? {
            // A restore must be undoable. So it deletes no document that it cannot create again.
            (AllowedWrites::Never | AllowedWrites::OnlyDeletions, owner) => {
                Some(format!("it can only be changed by {owner}"))
            }
            _ => Some(
                check_client_write(&self.node, 0, address, target.map_or(WriteExtent::Deletion, WriteExtent::Whole))
                    .err()?
                    .to_string(),
            ),
        }
    }

    /// An old schema or policy meets today's documents, so it is checked like a new one.
    fn effect(&self, address: &Address, target: &Map<String, Json>) -> Option<String> {
        if self.force || !impact::needs_effect_check(address.collection()) {
            return None;
        }
        Some(
            Handle::current()
                .block_on(impact::check_effect(&self.node, 0, address, WriteExtent::Whole(target)))
                .err()?
                .to_string(),
        )
    }

    /// True if the document has writes with stamps in the future. This checks both the history and the live state. An
    /// old deletion is only in the history. A write in a gap of the history is only in the live state.
    fn is_ahead(&self, name: &str, live: &Document, omitted: &BTreeSet<String>) -> Result<bool, PastError> {
        let has_history = |cell: &CellRef<'_>| CellKey::decode(cell.key).is_none_or(|key| !omitted.contains(key.field));
        let stamps = live.cells().filter(has_history).flat_map(|cell| cell.entries()).map(|entry| entry.at);
        let trusted = self.node.history().last_trusted_stamp(self.state.coverage.at.0)?;
        Ok(stamps.max().is_some_and(|latest| latest > trusted) || self.state.has_future_writes(name)?)
    }

    fn write_all(
        &self,
        mut steps: impl Iterator<Item = Result<DocumentRestorePlan, PastError>>,
        report: &mut RestoreReport,
    ) -> Result<(), PastError> {
        let runtime = Handle::current();
        for number in 1.. {
            let mut batch = take(&mut steps, BATCH_DOCUMENTS)?;
            let written = runtime.block_on(self.write_batch(&mut batch));
            // Also after an error, because it must name the documents of this batch that are only partly written.
            batch.iter().for_each(|step| step.count(report));
            written?;
            if batch.is_empty() || number % BATCHES_UNSAVED_MAX == 0 {
                // An empty write waits until all earlier writes are durable.
                runtime.block_on(self.node.write(Vec::new(), Durability::Local))?;
            }
            if batch.is_empty() {
                break;
            }
        }
        Ok(())
    }

    async fn write_batch(&self, batch: &mut [DocumentRestorePlan]) -> Result<(), PastError> {
        let plain = batch.iter().filter(|step| step.diff.is_some() && !step.is_alone);
        let writes: Vec<_> = plain.map(DocumentRestorePlan::write).collect();
        let failed = self.node.write_as(WriteOrigin::Owner, writes, Durability::Memory).await.is_err();
        for step in batch.iter_mut().filter(|step| step.diff.is_some() && (failed || step.is_alone)) {
            match self.write_alone(step).await {
                Ok(kept) => kept.into_iter().for_each(|field| step.keep(field, "it is frozen or was written again")),
                Err(error) => step.fail(&error)?,
            }
        }
        Ok(())
    }

    /// Returns the fields that did not get their planned values.
    async fn write_alone(&self, step: &DocumentRestorePlan) -> Result<Vec<String>, ImportError> {
        let Some(target) = &step.target else {
            self.node.write_as(WriteOrigin::Owner, vec![step.write()], Durability::Memory).await?;
            return Ok(Vec::new());
        };
        restore_document(&self.node, &step.address, target, &step.omitted, Some(&step.live)).await?;
        let overwritten = self.overwrite_siblings(&step.address, target).await;
        overwritten.map_err(|error| ImportError::from(error).after_write(&step.address))?;
        let mut kept = import::differing_fields(target, &current_fields(&self.node, &step.address));
        kept.retain(|field| !step.omitted.contains(field));
        Ok(kept)
    }

    /// A write of a whole document skips a value that equals the newest sibling, even if the resolver shows another
    /// sibling. Such a value needs an explicit edit.
    async fn overwrite_siblings(&self, address: &Address, target: &Map<String, Json>) -> Result<(), WriteError> {
        let read = || self.node.read(address).map(|read| read.document.unwrap_or_default());
        let live = read()?.view;
        let differs = |name: &&String| path::get(target, name) != path::get(&live.fields, name);
        for name in live.siblings.keys().filter(differs) {
            // If the siblings are gone, somebody has just written the field.
            let now = read()?;
            let Some(edit) = edit_of(target, name).filter(|_| now.view.siblings.contains_key(name)) else { continue };
            let edit = DocumentWrite::edit(address.clone(), vec![edit]);
            let write = DocumentWrite { if_match: Some(IfMatch::Tags(vec![now.etag])), ..edit };
            match self.node.write_as(WriteOrigin::Owner, vec![write], Durability::Memory).await {
                Ok(_) | Err(WriteError::Frozen { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl DocumentRestorePlan {
    fn write(&self) -> DocumentWrite {
        let body = self.target.clone().map_or(WriteBody::Delete, WriteBody::Restore);
        DocumentWrite {
            diff: true,
            if_match: self.etag.clone().map(|etag| IfMatch::Tags(vec![etag])),
            create_only: self.etag.is_none(),
            missing: Missing::Create,
            ..DocumentWrite::new(self.address.clone(), body)
        }
    }

    /// Notes why the document was not restored. Fails if the node cannot write at all, which stops the whole restore.
    fn fail(&mut self, error: &ImportError) -> Result<(), PastError> {
        let cause = match error {
            ImportError::Partial { cause: Some(cause), .. } => &**cause,
            other => other,
        };
        if let ImportError::Write(cause) = cause
            && matches!(
                cause,
                WriteError::Storage(_)
                    | WriteError::MemoryFull
                    | WriteError::Fenced(_)
                    | WriteError::ShuttingDown
                    | WriteError::Broken(_)
            )
        {
            return Err(match error {
                ImportError::Partial { .. } => PastError::Partial(Box::new(error.clone())),
                _ => PastError::Write(cause.clone()),
            });
        }
        match error {
            // The document still counts as changed, so the user learns how to undo the restore.
            ImportError::Partial { .. } => {
                self.left_alone = Some(LeftAlone { partial: true, ..self.left_alone_entry(error.to_string()) })
            }
            ImportError::Contended(_) | ImportError::Write(WriteError::Precondition { .. }) => {
                self.refuse("it changed during the restore: restore it again".to_owned());
            }
            _ => self.refuse(error.to_string()),
        }
        Ok(())
    }

    fn left_alone_entry(&self, reason: String) -> LeftAlone {
        LeftAlone { document: self.address.to_string(), fields: Vec::new(), reason, partial: false }
    }

    /// Leaves the whole document alone.
    fn refuse(&mut self, reason: String) {
        self.diff = None;
        self.left_alone = Some(self.left_alone_entry(reason));
    }

    /// Notes that a field does not get its past value.
    fn keep(&mut self, field: String, reason: &str) {
        let new = self.left_alone_entry(reason.to_owned());
        let left = self.left_alone.get_or_insert(new);
        left.fields.push(field);
        if !left.reason.contains(reason) {
            left.reason.extend(["; ", reason]);
        }
    }

    fn count(&self, report: &mut RestoreReport) {
        match self.diff.as_ref().map(|diff| diff.change) {
            Some(DiffKind::Created) => report.created += 1,
            Some(DiffKind::Changed) => report.changed += 1,
            Some(DiffKind::Deleted) => report.deleted += 1,
            None => {}
        }
        report.left_alone_count += u64::from(self.left_alone.is_some());
        // The caller must learn that a document is only partly written, even if the list is full.
        if self.left_alone.as_ref().is_some_and(|left| left.partial)
            && report.left_alone.len() == LISTED_MAX
            && let Some(last_harmless) = report.left_alone.iter().rposition(|left| !left.partial)
        {
            report.left_alone.remove(last_harmless);
        }
        if report.left_alone.len() < LISTED_MAX {
            report.left_alone.extend(self.left_alone.clone());
        }
    }
}

/// Takes up to `limit` steps, and fewer if their documents are large.
fn take(
    steps: &mut impl Iterator<Item = Result<DocumentRestorePlan, PastError>>,
    limit: usize,
) -> Result<Vec<DocumentRestorePlan>, PastError> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while taken.len() < limit && bytes < PAGE_BYTES_MAX {
        let Some(step) = steps.next().transpose()? else { break };
        bytes += step.bytes;
        taken.push(step);
    }
    Ok(taken)
}

/// True if a changed field has a type in which two equal changes add up when they merge.
fn is_non_idempotent(diff: &DocumentDiff, both: &[Document; 2], schema: &Schema) -> bool {
    let registers = both.iter().flat_map(Document::cells).filter_map(|cell| ConflictSite::of(&cell));
    let mut adding = registers.filter(|(_, kind)| kind.is_collaborative());
    diff.change != DiffKind::Deleted
        && adding.any(|(of, _)| diff.fields.iter().any(|it| it.field == schema.current_name(&of.field)))
}

/// The edit that gives a register its value in `fields`.
fn edit_of(fields: &Map<String, Json>, register: &str) -> Option<Edit> {
    let value = path::get(fields, register)?.clone();
    Some(match path::split(register) {
        (field, None) => Edit::Set { field: field.into(), value },
        (field, Some(key)) => Edit::SetKey { field: field.into(), key: key.into(), value },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{fields, now, put};
    use super::*;
    use crate::Node;

    #[tokio::test]
    async fn a_write_during_a_restore_stays_and_is_reported() {
        let node = Node::builder().start().await.unwrap();
        let names = ["c/busy", "c/quiet"];
        for name in names {
            put(&node, name, json!({ "v": "good" })).await;
        }
        let selection = Selection::prefix("c/");
        let at = now(&node);
        for name in names {
            put(&node, name, json!({ "v": "bad" })).await;
        }
        let state = node.history().state_at(&selection, &at.parse().unwrap()).await.unwrap();
        let past = state.reader();
        let unreached = UnreachedMembers::default();
        let restore = RestoreRun { node: node.data().clone(), selection, state: &state, past, unreached, force: false };
        let mut batch = take(&mut restore.plan_documents(live_documents(node.data(), &restore.selection)), 2).unwrap();
        put(&node, "c/busy", json!({ "v": "bad", "paid": true })).await;
        restore.write_batch(&mut batch).await.unwrap();
        assert_eq!(
            names.map(|name| fields(&node, name)),
            [json!({ "v": "bad", "paid": true }), json!({ "v": "good" })]
        );
        assert!(batch[0].left_alone.as_ref().unwrap().reason.contains("changed during the restore"));

        let step = &mut batch[1];
        let mut report = RestoreReport::default();
        let address = step.address.clone();
        step.fail(&ImportError::Contended(address.clone()).after_write(&address)).unwrap();
        report.left_alone = vec![step.left_alone_entry("another reason".to_owned()); LISTED_MAX];
        step.count(&mut report);
        assert_eq!((report.changed, report.left_alone.len()), (1, LISTED_MAX));
        assert!(report.left_alone[LISTED_MAX - 1].partial);
        step.count(&mut report);
        assert_eq!(report.left_alone.iter().filter(|left| left.partial).count(), 2, "one has replaced the other");
        let stopping = ImportError::Write(WriteError::ShuttingDown);
        assert!(matches!(step.fail(&stopping), Err(PastError::Write(WriteError::ShuttingDown))));
        let said = step.fail(&stopping.after_write(&address)).unwrap_err().to_string();
        assert!(said.starts_with("c/quiet is only partly written") && !said.contains("nothing was written"), "{said}");
    }
}

//! Takes documents back to a past state, with ordinary writes.
//!
//! Most documents are written in batches. If a batch fails, each of its documents is written alone, like a document of
//! a backup. So a large, frozen or busy document does not hold up the others.

use serde_json::{Map, Value as Json};
use tokio::runtime::Handle;

use super::diff::differing;
use super::state::{Reader, selection};
use super::target::{Comparison, Target};
use super::{PAGE_BYTES_MAX, PastError};
use crate::contract::{Coverage, DiffKind, DocumentDiff, LeftAlone, RestoreReport, RestoreRequest, Time};
use crate::document::{Address, CellKey, CellRef, Document, Edit};
use crate::history::archive::Selection;
use crate::node::read::register_of;
use crate::node::{DocumentWrite, Durability, IfMatch, Missing, Node, RestoreError, WriteBody, WriteError, restore};
use crate::ordered::OrderedSet;

/// The documents of one transaction. Other writers wait while it is applied.
const BATCH_DOCUMENTS: usize = 128;
/// A restore waits for the disk after this many batches, so that it does not outrun the disk.
const BATCHES_UNSAVED_MAX: usize = 16;
/// The maximum length of a list in a report.
const LISTED_MAX: usize = 1_000;

impl Node {
    /// Writes the past values of documents again, and deletes documents that were created since. The writes are on this
    /// node's disk when the call returns. Once it writes, the restore continues even if the caller drops the future.
    pub async fn restore_at(&self, request: &RestoreRequest) -> Result<RestoreReport, PastError> {
        let selection = Selection { after: request.after.clone(), ..selection(&request.documents)? };
        let past = self.state_at(&selection, &request.at.parse()?).await?;
        if !request.force && (past.coverage.future || !past.coverage.complete) {
            return Err(PastError::Unreliable(past.coverage));
        }
        let (node, dry_run, force) = (self.clone(), request.dry_run, request.force);
        let work = move || {
            let restore = Restore { node, selection, past: past.reader(), coverage: &past.coverage, force };
            if dry_run { restore.preview() } else { restore.run() }
        };
        match tokio::task::spawn_blocking(work).await {
            Ok(report) => report,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(WriteError::ShuttingDown.into()),
        }
    }
}

/// A restore. It runs on its own thread, because it reads files between its writes.
struct Restore<'a> {
    node: Node,
    selection: Selection,
    past: Reader<'a>,
    coverage: &'a Coverage,
    force: bool,
}

/// The plan for a document that differs from its past state.
struct Step {
    address: Address,
    /// The tag of the live document, if it exists.
    etag: Option<String>,
    target: Option<Map<String, Json>>,
    /// `None` if nothing is written.
    diff: Option<DocumentDiff>,
    left_alone: Option<LeftAlone>,
    omitted: OrderedSet<String>,
    has_siblings: bool,
    bytes: usize,
}

impl Restore<'_> {
    fn preview(&self) -> Result<RestoreReport, PastError> {
        let mut report = RestoreReport { coverage: self.coverage.clone(), ..RestoreReport::default() };
        let mut steps = self.steps(self.node.live_documents(&self.selection));
        let page = take(&mut steps, LISTED_MAX)?;
        report.next = page.last().filter(|_| steps.next().is_some()).map(|last| last.address.to_string());
        for step in page {
            step.count(&mut report);
            report.changes.extend(step.diff);
        }
        Ok(report)
    }

    fn run(&self) -> Result<RestoreReport, PastError> {
        // Copy the live state first. Otherwise the restore could delete a document that is newer than `undo_at`.
        let live: Vec<_> = self.node.live_documents(&self.selection).collect();
        let (coverage, undo_at) = (self.coverage.clone(), Time(self.node.present()));
        tracing::info!(documents = ?self.selection.prefix, at = %coverage.at, %undo_at, "restore started");
        let mut report = RestoreReport { coverage, undo_at: Some(undo_at), ..RestoreReport::default() };
        if let Err(cause) = self.write_all(self.steps(live.into_iter()), &mut report) {
            tracing::warn!(%cause, %undo_at, "restore stopped");
            return Err(PastError::Interrupted { cause: Box::new(cause), undo_at });
        }
        tracing::info!(report.created, report.changed, report.deleted, %undo_at, "restore finished");
        Ok(report)
    }

    fn steps<'a>(
        &'a self,
        live: impl Iterator<Item = (String, Document)> + 'a,
    ) -> impl Iterator<Item = Result<Step, PastError>> {
        let pairs = differing(self.past.documents(&self.selection), Box::new(live.map(Ok)));
        pairs.filter_map(|pair| pair.map(|(name, both)| self.step(&name, &both)).map_err(PastError::from).transpose())
    }

    fn step(&self, name: &str, both: &[Document; 2]) -> Option<Step> {
        let address = Address::parse(name).ok()?;
        let shown = both.each_ref().map(|document| self.node.show_copy(name, document));
        let [past, live] = shown.each_ref().map(|shown| shown.as_ref().map(|shown| &shown.view));
        let schema = self.node.inner.replica.read().schema(address.collection()).0.clone();
        let names = schema.fields.keys().chain(live.into_iter().flat_map(|live| live.fields.keys()));
        let omitted = names.filter(|field| self.past.omits(address.collection(), field)).cloned().collect();
        let is_named = !self.selection.prefix.is_empty();
        let comparison = Comparison { address: &address, schema: &schema, past, live, omitted: &omitted, is_named };
        let (Target { fields: target, kept }, refusal) = (comparison.target(), comparison.refusal());
        let diff = DocumentDiff::between(name, live.map(|live| &live.fields), target.as_ref());
        if diff.is_none() && kept.is_empty() {
            return None;
        }
        let is_ahead = !self.force && diff.is_some() && self.has_future_values(&both[1], &omitted);
        let refusal = refusal.or(is_ahead.then_some("it has values from the future; --force restores it without undo"));
        let etag = shown[1].as_ref().map(|live| live.etag.clone());
        let has_siblings = live.is_some_and(|live| !live.siblings.is_empty());
        let bytes = both.iter().map(Document::bytes).sum();
        let mut step = Step { address, etag, target, diff, left_alone: None, omitted, has_siblings, bytes };
        match refusal {
            Some(reason) => step.refuse(reason.to_owned()),
            None => kept.into_iter().for_each(|(field, reason)| step.keep(field, reason)),
        }
        Some(step)
    }

    /// A host whose clock is ahead writes such values. The state at `undo_at` lacks them.
    fn has_future_values(&self, live: &Document, omitted: &OrderedSet<String>) -> bool {
        let has_history = |cell: &CellRef<'_>| CellKey::decode(cell.key).is_none_or(|key| !omitted.contains(key.field));
        let stamps = live.cells().filter(has_history).flat_map(|cell| cell.valued()).map(|entry| entry.at);
        stamps.max().is_some_and(|latest| self.node.is_future(latest))
    }

    fn write_all(
        &self,
        mut steps: impl Iterator<Item = Result<Step, PastError>>,
        report: &mut RestoreReport,
    ) -> Result<(), PastError> {
        let runtime = Handle::current();
        for number in 1.. {
            let mut batch = take(&mut steps, BATCH_DOCUMENTS)?;
            runtime.block_on(self.write_batch(&mut batch))?;
            batch.iter().for_each(|step| step.count(report));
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

    async fn write_batch(&self, batch: &mut [Step]) -> Result<(), WriteError> {
        let plain = batch.iter().filter(|step| step.diff.is_some() && !step.has_siblings);
        let writes: Vec<_> = plain.map(Step::write).collect();
        let failed = self.node.apply(&writes, Durability::Memory).await.is_err();
        for step in batch.iter_mut().filter(|step| step.diff.is_some() && (failed || step.has_siblings)) {
            match self.write_alone(step).await {
                Ok(kept) => kept.into_iter().for_each(|field| step.keep(field, "it is frozen or was written again")),
                Err(RestoreError::Write(
                    error @ (WriteError::Storage(_) | WriteError::Fenced(_) | WriteError::ShuttingDown),
                )) => return Err(error),
                Err(RestoreError::Contended(_) | RestoreError::Write(WriteError::Precondition { .. })) => {
                    step.refuse("it changed during the restore: restore it again".to_owned());
                }
                Err(error) => step.refuse(error.to_string()),
            }
        }
        Ok(())
    }

    /// Returns the fields that did not get their planned values.
    async fn write_alone(&self, step: &Step) -> Result<Vec<String>, RestoreError> {
        let Some(target) = &step.target else {
            self.node.apply(&[step.write()], Durability::Memory).await?;
            return Ok(Vec::new());
        };
        self.node.write_whole(&step.address, target, &step.omitted).await?;
        self.overwrite_siblings(&step.address, target).await?;
        let mut kept = restore::differing(target, &self.node.fields_here(&step.address));
        kept.retain(|field| !step.omitted.contains(field));
        Ok(kept)
    }

    /// A write of a whole document skips a value that equals the newest sibling, even if the resolver shows another
    /// sibling. Such a value needs an explicit edit.
    async fn overwrite_siblings(&self, address: &Address, target: &Map<String, Json>) -> Result<(), WriteError> {
        let live = self.node.read(address).document.unwrap_or_default().view;
        let differs = |name: &&String| register_of(target, name) != register_of(&live.fields, name);
        for edit in live.siblings.keys().filter(differs).filter_map(|name| edit_of(target, name)) {
            match self.node.apply(&[DocumentWrite::edit(address.clone(), vec![edit])], Durability::Memory).await {
                Ok(_) | Err(WriteError::Frozen { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Step {
    fn write(&self) -> DocumentWrite {
        DocumentWrite {
            address: self.address.clone(),
            body: self.target.clone().map_or(WriteBody::Delete, WriteBody::Restore),
            if_match: self.etag.clone().map(|etag| IfMatch::Tags(vec![etag])),
            create_only: self.etag.is_none(),
            missing: Missing::Create,
        }
    }

    /// Leaves the whole document alone.
    fn refuse(&mut self, reason: String) {
        self.diff = None;
        self.left_alone = Some(LeftAlone { document: self.address.to_string(), fields: Vec::new(), reason });
    }

    /// Notes that a field does not get its past value.
    fn keep(&mut self, field: String, reason: &str) {
        let new = || LeftAlone { document: self.address.to_string(), fields: Vec::new(), reason: reason.to_owned() };
        let left = self.left_alone.get_or_insert_with(new);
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
        if report.left_alone.len() < LISTED_MAX {
            report.left_alone.extend(self.left_alone.clone());
        }
    }
}

/// Takes up to `limit` steps, and fewer if their documents are large.
fn take(steps: &mut impl Iterator<Item = Result<Step, PastError>>, limit: usize) -> Result<Vec<Step>, PastError> {
    let (mut taken, mut bytes) = (Vec::new(), 0);
    while taken.len() < limit && bytes < PAGE_BYTES_MAX {
        let Some(step) = steps.next().transpose()? else { break };
        bytes += step.bytes;
        taken.push(step);
    }
    Ok(taken)
}

/// The edit that gives a register its value in `fields`. The register is a field, or `field.key` of a map.
fn edit_of(fields: &Map<String, Json>, register: &str) -> Option<Edit> {
    if let Some(value) = fields.get(register) {
        return Some(Edit::Set { field: register.to_owned(), value: value.clone() });
    }
    register.match_indices('.').find_map(|(at, _)| {
        let (field, key) = (register[..at].to_owned(), register[at + 1..].to_owned());
        Some(Edit::SetKey { value: fields.get(&field)?.get(&key)?.clone(), field, key })
    })
}

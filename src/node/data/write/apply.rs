//! Applies a local transaction. It passes [the checks](super::checks), is *planned* (turned into ops), and is applied
//! to the replica by `apply_to_replica`. A small transaction is planned under the replica's lock. A large one is
//! planned on copies of its documents, so that other requests do not wait.

use folkmoot_core::clock::Clock;
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::draft::EditDrafts;
use folkmoot_core::document::{Address, Document, Edit, Field, PlanError, PlannedOp, Write};
use folkmoot_core::engine::write::{PlannedWrite, Written};
use folkmoot_core::engine::{Now, Replica};
use rustc_hash::FxHashMap;
use tokio::sync::SemaphorePermit;

use super::checks::{admit, check_disk_space, check_under_lock, check_vm_deletions};
use super::durability::awaited;
use super::group::{self, GroupCommitOutcome};
use super::protection::check_ops;
use super::rules::{check_counter_names, check_rules};
use super::{DocumentWrite, Durability, Missing, WriteBody, WriteError, WriteOrigin};
use crate::SessionToken;
use crate::data::plan::{DocumentBeforeWrite, EarlierInTransaction, to_engine_write};
use crate::data::read::DetachedDocument;
use crate::data::{DataNode, expiry};
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::trees::StepShare;

/// Writes above this size are planned without the replica's lock. The size includes everything that the write reads or
/// replaces. Planning takes 1 to 5 ms for each 64 KiB.
pub(super) const QUICK_BYTES_MAX: usize = 64 << 10;
/// If documents change while a write is planned, the write is planned again. For a write up to this size, the second
/// attempt runs under the replica's lock.
const LOCKED_BYTES_MAX: usize = 256 << 10;
/// The maximum number of attempts to plan a large write if its documents change in the meantime.
const PLAN_ATTEMPTS_MAX: usize = 8;

/// Writes to documents that are applied together or not at all, with who makes them and how durable they must become.
pub(super) struct Transaction {
    pub origin: WriteOrigin,
    pub writes: Vec<DocumentWrite>,
    /// The size of their bodies.
    pub bytes: usize,
    pub durability: Durability,
}

impl Transaction {
    /// False for what the node writes by itself.
    fn is_of_program(&self) -> bool {
        let is_of_cluster = |write: &DocumentWrite| CollectionProperty::OfCluster.holds_for(write.address.collection());
        self.origin != WriteOrigin::Upkeep && !self.writes.iter().all(is_of_cluster)
    }

    pub fn new(origin: WriteOrigin, writes: Vec<DocumentWrite>, durability: Durability) -> Self {
        Self { origin, bytes: writes.iter().map(|write| write.body.bytes()).sum(), writes, durability }
    }

    /// True if the writes read and replace less than `bytes_max`, and delete no VM.
    fn is_quick(&self, replica: &Replica, bytes_max: usize) -> bool {
        self.bytes < bytes_max && self.cost_bytes(replica) < bytes_max
    }

    /// The bytes that the writes may read and replace. The deletion of a VM exceeds any limit.
    pub fn cost_bytes(&self, replica: &Replica) -> usize {
        if self.writes.iter().any(DocumentWrite::deletes_vm) {
            return usize::MAX;
        }
        let growth = self.writes.iter().map(|write| write.body.growth_max()).max().unwrap_or(1);
        let concerned = self.writes.iter().filter_map(|write| {
            let document = replica.state().document(write.address.as_str())?;
            Some(write.touched_bytes(document, replica.schemas().of(write.address.collection()).0))
        });
        (self.bytes + concerned.sum::<usize>()).max(1).saturating_mul(growth)
    }
}

/// A transaction that was applied to the local replica, but may not be durable yet. It names the ops that the writer
/// must wait for, and has the session token for reading the write at other nodes.
#[derive(Debug)]
pub(crate) struct AppliedTransaction {
    /// The seq of the last op. `None` if the documents already had these values.
    pub seq: Option<u64>,
    /// The ops that the writes rely on. They must become durable too.
    pub ops: Clock,
    pub token: SessionToken,
    /// See [`Receipt::put_as_edit`](super::Receipt::put_as_edit).
    pub put_as_edit: bool,
}

/// The outcome of trying to apply a transaction under the replica's lock, if no check has refused the transaction.
pub(super) enum ApplyOutcome {
    Applied(AppliedTransaction),
    /// Nothing was written, because planning would hold the replica's lock for too long, or because the write is under
    /// a lock and must be admitted again.
    TooSlow,
}

/// The writes of a transaction in the plain form that the CRDT engine accepts, each with the name of its document.
/// Their preconditions are already checked, and their patches applied.
type EngineWrites = Vec<(Address, Write)>;

/// Says where the ops of a transaction come from: they are computed now under the replica's lock, or were computed
/// before on copies of the documents.
pub(super) enum PlanSource<'a> {
    /// Plan under the lock, with these drafts of the slow edits.
    UnderLock(&'a EditDrafts),
    /// A plan that was made on copies, and is still current.
    Ready(&'a EngineWrites, Box<PlannedWrite>),
}

impl DataNode {
    /// Applies a transaction in the cheapest way that keeps the lock brief: in a group, alone, or with a plan made on
    /// copies. The writes are visible when this returns.
    pub(super) async fn apply(&self, transaction: Transaction) -> Result<AppliedTransaction, WriteError> {
        admit(self, &transaction).await?;
        let transaction = match group::apply(self, transaction).await {
            GroupCommitOutcome::Done(outcome) => return outcome,
            GroupCommitOutcome::Returned(transaction) => transaction,
        };
        for write in transaction.writes.iter().filter(|write| write.reads_the_document()) {
            self.preload_document(write.address.as_str());
        }
        let alone = |replica: &mut Replica, now| {
            self.try_apply_under_lock(replica, &transaction, QUICK_BYTES_MAX, &EditDrafts::quick(), now)
        };
        if let ApplyOutcome::Applied(applied) = self.inner.with_replica(alone)?? {
            return Ok(applied);
        }
        let _turn = self.acquire_plan_permit(&transaction).await?;
        for _ in 0..PLAN_ATTEMPTS_MAX {
            self.admit_under_locks().await?;
            let attempt = || {
                let _share = self.reserve_for_plan(&transaction);
                self.try_apply_planned(&transaction, self.plan_on_copies(&transaction)?)
            };
            if let ApplyOutcome::Applied(applied) = block_in_place(attempt)? {
                return Ok(applied);
            }
        }
        let detail = "other writers keep changing the documents before this write is ready";
        Err(WriteError::Busy { detail: detail.to_owned() })
    }

    /// Computes small writes from the current state, and applies them in the same step, so it cannot wait for the
    /// store. Edits write only differences, and must not change fields of the type `text` or `json`.
    #[track_caller]
    pub(in crate::data) fn apply_now<E: From<WriteError>>(
        &self,
        origin: WriteOrigin,
        durability: Durability,
        compute: impl FnOnce(&Replica, Now) -> Result<Vec<DocumentWrite>, E>,
    ) -> Result<AppliedTransaction, E> {
        self.check_accepts_writes()?;
        let step = self.inner.with_replica(|replica, now| {
            let writes = compute(replica, now)?;
            let needs_more_checks = origin == WriteOrigin::Client || writes.iter().any(DocumentWrite::deletes_vm);
            debug_assert!(!needs_more_checks, "`check_request` and `check_vm_deletions` cannot run under the lock");
            check_disk_space(self, &writes)?;
            let writes = writes.into_iter().map(DocumentWrite::with_diffed_edits).collect();
            let transaction = Transaction::new(origin, writes, durability);
            Ok(self.apply_to_replica(replica, &transaction, PlanSource::UnderLock(&EditDrafts::inline()), now)?)
        });
        step.map_err(WriteError::from)?
    }

    /// Applies many edits if the document has not changed since `copy`, and creates it if needed. Returns a copy of the
    /// result, or `None` if the document has changed. Unlike a check of the ETag, this does not read the document.
    pub(in crate::data) async fn apply_if_unchanged(
        &self,
        address: &Address,
        copy: &Document,
        edits: &[Edit],
    ) -> Result<Option<Document>, WriteError> {
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address.clone(), edits.to_vec()) };
        let transaction = Transaction::new(WriteOrigin::Owner, vec![write.with_diffed_edits()], Durability::Memory);
        admit(self, &transaction).await?;
        let _turn = self.acquire_plan_permit(&transaction).await?;
        block_in_place(|| {
            let (resolved, planned) = self.plan_on_copies(&transaction)?;
            let current = |replica: &Replica| replica.state().document(address.as_str()).cloned().unwrap_or_default();
            self.inner.with_replica(|replica, now| {
                if !replica.is_plan_current(&planned) || !current(replica).ptr_eq(copy) {
                    return Ok(None);
                }
                self.apply_to_replica(replica, &transaction, PlanSource::Ready(&resolved, planned), now)?;
                Ok(Some(current(replica)))
            })?
        })
    }

    /// Plans under the lock. That is too slow if the writes read or replace `bytes_max` or more, contain a slow edit
    /// that `drafts` lacks, or delete a VM.
    pub(super) fn try_apply_under_lock(
        &self,
        replica: &mut Replica,
        transaction: &Transaction,
        bytes_max: usize,
        drafts: &EditDrafts,
        now: Now,
    ) -> Result<ApplyOutcome, WriteError> {
        if !transaction.is_quick(replica, bytes_max) {
            return Ok(ApplyOutcome::TooSlow);
        }
        match self.apply_to_replica(replica, transaction, PlanSource::UnderLock(drafts), now) {
            Err(WriteError::Plan { error: PlanError::Undrafted, .. } | WriteError::LockUnchecked { .. }) => {
                Ok(ApplyOutcome::TooSlow)
            }
            outcome => outcome.map(ApplyOutcome::Applied),
        }
    }

    /// Applies a plan that was made on copies. If a document has changed since, it tries again under the lock.
    fn try_apply_planned(
        &self,
        transaction: &Transaction,
        (resolved, planned): (EngineWrites, Box<PlannedWrite>),
    ) -> Result<ApplyOutcome, WriteError> {
        // A stale plan is large, so it is dropped after the lock.
        let mut planned = Some(planned);
        let applied = self.inner.with_replica(|replica, now| {
            let planned = planned.take_if(|planned| replica.is_plan_current(planned))?;
            Some(self.apply_to_replica(replica, transaction, PlanSource::Ready(&resolved, planned), now))
        })?;
        match applied {
            Some(Err(WriteError::LockUnchecked { .. })) => return Ok(ApplyOutcome::TooSlow),
            Some(applied) => return applied.map(ApplyOutcome::Applied),
            None => {}
        }
        let drafts = planned.map_or_else(EditDrafts::quick, |planned| planned.into_drafts());
        self.inner.with_replica(|replica, now| {
            self.try_apply_under_lock(replica, transaction, LOCKED_BYTES_MAX, &drafts, now)
        })?
    }

    /// Waits until the transaction may be planned on copies.
    async fn acquire_plan_permit(&self, transaction: &Transaction) -> Result<SemaphorePermit<'_>, WriteError> {
        let (stored, has_texts) = self.stored_size_and_texts(&transaction.writes);
        let turn = self.state.plan_queues.acquire(transaction.bytes, stored, has_texts).await?;
        // The node may have stopped, or its disk may have failed or filled, during the wait.
        self.check_accepts_writes()?;
        check_disk_space(self, &transaction.writes).map(|()| turn)
    }

    /// Waits for the memory of a plan, which has a copy of each body. A JSON Patch can also copy stored values.
    fn reserve_for_plan(&self, Transaction { writes, .. }: &Transaction) -> Option<StepShare<'_>> {
        let trees = &self.inner.memory.trees;
        let bytes = writes.iter().map(|write| write.body.tree_bytes()).sum::<usize>();
        let has_copies = writes.iter().any(|write| write.body.growth_max() > 1);
        trees.reserve_step(if has_copies { bytes.max(trees.pool_bytes) } else { bytes })
    }

    /// Fails if the transaction would be refused now. Returns false if a document has changed during the check.
    pub(super) fn dry_run(&self, transaction: &Transaction) -> Result<bool, WriteError> {
        self.check_accepts_writes()?;
        let (_, planned) = block_in_place(|| self.plan_on_copies(transaction))?;
        self.inner.with_replica(|replica, _| {
            check_under_lock(self, replica, transaction)?;
            if !replica.is_plan_current(&planned) {
                return Ok(false);
            }
            let ops = replica.rebased_ops(*planned);
            self.check_plan(replica, transaction, &ops).map(|()| true)
        })?
    }

    fn plan_on_copies(
        &self,
        Transaction { writes, .. }: &Transaction,
    ) -> Result<(EngineWrites, Box<PlannedWrite>), WriteError> {
        let due = expiry::due_for(self, &self.inner.replica.read(), writes);
        expiry::mark(self, due);
        let (copies, snapshot) = {
            let replica = self.inner.replica.read();
            let copy = |write: &DocumentWrite| {
                let name = write.address.as_str();
                let schema = replica.schemas().of(write.address.collection()).0;
                let document = if write.reads_the_document() { replica.state().document(name) } else { None };
                let copied = document.map(|document| DetachedDocument::new(&replica, name, document));
                (replica.state().is_visible(name), schema.clone(), copied)
            };
            let copies: Vec<_> = writes.iter().map(copy).collect();
            (copies, replica.write_snapshot(writes.iter().map(|write| &write.address)))
        };
        // If a VM starts after this check, its document changes, and the plan is not current anymore.
        check_vm_deletions(self, writes)?;
        let resolved = to_engine_writes(writes, |n| {
            DocumentBeforeWrite::from_copy(self, copies[n].0, &copies[n].1, copies[n].2.as_ref())
        })?;
        let planned = snapshot.plan(&resolved).map_err(|error| WriteError::of(&resolved, error))?;
        Ok((resolved, Box::new(planned)))
    }

    /// Every transaction reaches the replica here.
    pub(super) fn apply_to_replica(
        &self,
        replica: &mut Replica,
        transaction: &Transaction,
        plan: PlanSource<'_>,
        now: Now,
    ) -> Result<AppliedTransaction, WriteError> {
        check_under_lock(self, replica, transaction)?;
        let locks = self.requester.locks.as_ref();
        if let Some(locks) = locks.filter(|_| transaction.origin != WriteOrigin::Upkeep) {
            locks.check_fences(replica)?;
        }
        let writes = &transaction.writes[..];
        let resolved_here;
        let (resolved, planned) = match plan {
            PlanSource::UnderLock(drafts) => {
                expiry::mark_before(self, replica, writes, now)?;
                let before = |n: usize| DocumentBeforeWrite::from_replica(self, replica, &writes[n].address, now);
                resolved_here = to_engine_writes(writes, before)?;
                (&resolved_here, replica.plan_ops(&resolved_here, drafts, now))
            }
            PlanSource::Ready(resolved, planned) => (resolved, Ok(replica.rebased_ops(*planned))),
        };
        let planned = planned.map_err(|error| WriteError::of(resolved, error))?;
        self.check_plan(replica, transaction, &planned)?;
        let author = self.requester.author.as_deref().filter(|_| transaction.origin != WriteOrigin::Upkeep);
        let written = replica.write_ops(resolved, planned, author, awaited(transaction.durability), now);
        let Written { mut seq, put_as_edit } = written.map_err(|error| WriteError::of(resolved, error))?;
        if let Some(locks) = locks {
            locks.on_applied(seq.is_some());
        }
        if self.inner.faults.records_activity() && transaction.is_of_program() {
            self.inner.faults.on_write();
        }
        if let Some(keyed) = &self.keyed {
            keyed.on_applied(writes);
            // The record was planned together with the put, so only a second write can tell a repeat about the edit.
            if put_as_edit && let Some(record) = keyed.record_put_as_edit(writes, now.wall_ms) {
                let record = Transaction::new(WriteOrigin::Upkeep, vec![record], transaction.durability);
                let drafts = EditDrafts::none();
                let unkeyed = self.with_request(None);
                let recorded = unkeyed.apply_to_replica(replica, &record, PlanSource::UnderLock(&drafts), now);
                // The put is applied, so a failure here must not make it look refused.
                seq = recorded.ok().and_then(|recorded| recorded.seq).or(seq);
            }
        }
        let sessions = replica.sessions();
        let stable = self.inner.stable.read();
        let names = writes.iter().filter(|write| !write.has_only_increments()).map(|write| write.address.as_str());
        let mut ops = sessions.write_dependencies(names, &stable);
        let mut token = sessions.token_of_clock(&ops, &stable);
        match seq {
            Some(seq) => token.merge(&SessionToken::of_write(self.inner.id.key(), seq)),
            None => ops = replica.state().clock().clone(),
        }
        Ok(AppliedTransaction { seq, ops, token, put_as_edit })
    }

    fn check_plan(
        &self,
        replica: &Replica,
        transaction: &Transaction,
        ops: &[(usize, PlannedOp)],
    ) -> Result<(), WriteError> {
        check_ops(&self.requester, replica, transaction, ops)?;
        check_counter_names(replica, &transaction.writes)?;
        check_rules(&self.requester, replica, transaction, ops)
    }

    /// The size of the documents that the writes change. Also returns true if one of their schemas declares a field of
    /// the type `text` or `json`.
    fn stored_size_and_texts(&self, writes: &[DocumentWrite]) -> (usize, bool) {
        let replica = self.inner.replica.read();
        let bytes = |write: &DocumentWrite| replica.state().document(write.address.as_str()).map_or(0, Document::bytes);
        let is_text =
            |field: &Field| field.kind.is_collaborative() || field.inner.is_some_and(FieldKind::is_collaborative);
        let has_text =
            |write: &DocumentWrite| replica.schemas().of(write.address.collection()).0.fields.values().any(is_text);
        (writes.iter().map(bytes).sum(), writes.iter().any(has_text))
    }
}

/// Checks the preconditions of all writes, and applies their patches. `before(n)` returns the document as it was before
/// write `n`.
fn to_engine_writes<'a>(
    writes: &[DocumentWrite],
    before: impl Fn(usize) -> DocumentBeforeWrite<'a>,
) -> Result<EngineWrites, WriteError> {
    let mut done = FxHashMap::default();
    let mut resolved = Vec::with_capacity(writes.len());
    for (index, write) in writes.iter().enumerate() {
        let earlier = done.get(&write.address).copied().unwrap_or_default();
        resolved.push((write.address.clone(), to_engine_write(&before(index), index, write, earlier)?));
        if index + 1 < writes.len() {
            let is_deleted = matches!(write.body, WriteBody::Delete);
            done.insert(
                &write.address,
                if is_deleted { EarlierInTransaction::Deleted } else { EarlierInTransaction::Written },
            );
        }
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use serde_json::{Map, Value as Json, json};

    use super::*;
    use crate::Node;

    fn writes(body: WriteBody) -> Vec<DocumentWrite> {
        vec![DocumentWrite { missing: Missing::Create, ..DocumentWrite::new(Address::new("docs", "1").unwrap(), body) }]
    }

    /// One field with a text of this length.
    fn text(bytes: usize) -> Map<String, Json> {
        Map::from_iter([("text".to_owned(), "x".repeat(bytes).into())])
    }

    fn stored(node: &Node) -> Option<Map<String, Json>> {
        node.read(&Address::new("docs", "1").unwrap()).unwrap().document.map(|resolved| resolved.view.fields)
    }

    /// Checks that the write is planned on copies. Such a write waits for its turn, while one that is planned under the
    /// lock is applied or refused as soon as it is polled.
    async fn write_on_copies(node: &Node, body: WriteBody) -> Result<(), WriteError> {
        let before = stored(node);
        let turn = node.data().state.plan_queues.acquire(2 * QUICK_BYTES_MAX, 0, false).await.unwrap();
        let mut write = pin!(node.data().write(writes(body), Durability::Memory));
        assert!(write.as_mut().now_or_never().is_none() && stored(node) == before, "it was planned under the lock");
        drop(turn);
        write.await.map(drop)
    }

    #[tokio::test]
    async fn a_small_write_to_a_small_document_is_applied_at_once() {
        let node = Node::builder().start().await.unwrap();
        let _ = node.write(writes(WriteBody::Put(text(1))), Durability::Memory).now_or_never();
        assert_eq!(stored(&node), Some(text(1)));
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_large_write_is_checked_without_the_lock() {
        let node = Node::builder().start().await.unwrap();
        let too_long = || text(2 << 20);
        let patch = WriteBody::MergePatch(too_long().into());
        for body in [WriteBody::Put(too_long()), WriteBody::Restore(too_long()), patch] {
            let refused = write_on_copies(&node, body).await.unwrap_err();
            assert!(matches!(refused, WriteError::Plan { error: PlanError::TooLong { .. }, .. }), "{refused}");
        }
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_small_patch_of_a_large_document_is_planned_without_the_lock() {
        let node = Node::builder().start().await.unwrap();
        write_on_copies(&node, WriteBody::Put(text(2 * QUICK_BYTES_MAX))).await.unwrap();
        let copy = serde_json::from_value(json!([{ "op": "copy", "from": "/text", "path": "/copy" }])).unwrap();
        for body in [WriteBody::MergePatch(json!({ "n": 1 })), WriteBody::JsonPatch(copy)] {
            write_on_copies(&node, body).await.unwrap();
        }
        let fields = stored(&node).unwrap();
        assert!(fields["n"] == 1 && fields["copy"] == fields["text"]);
        node.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_patch_that_doubles_itself_is_planned_without_the_lock() {
        let node = Node::builder().start().await.unwrap();
        let copies = (0..18).map(|n| json!({ "op": "copy", "from": "", "path": format!("/f{n}") }));
        let body = WriteBody::JsonPatch(serde_json::from_value(copies.collect()).unwrap());
        let writes = vec![DocumentWrite::new(Address::new("docs", "1").unwrap(), body)];
        let transaction = Transaction::new(WriteOrigin::Client, writes, Durability::Memory);
        assert!(!transaction.is_quick(&node.data().inner.replica.read(), QUICK_BYTES_MAX));
        node.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_large_writes_at_once_wait_for_each_other_and_succeed() {
        let node = Node::builder().start().await.unwrap();
        let writes = (0..64).map(|n| {
            let fields = Map::from_iter([("a".to_owned(), vec![n; 50_000].into())]);
            let write = DocumentWrite::new(Address::new("docs", &n.to_string()).unwrap(), WriteBody::Put(fields));
            let node = node.clone();
            // Each write has its own task, because planning a write blocks the task.
            tokio::spawn(async move { node.data().write(vec![write], Durability::Memory).await.map(drop) })
        });
        let written = futures::future::try_join_all(writes).await.unwrap();
        assert_eq!(written, vec![Ok(()); 64]);
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_stale_plan_is_made_again_under_the_lock_only_if_the_write_is_not_too_large() {
        for (bytes, stored_bytes) in [(2 * QUICK_BYTES_MAX, 2 * QUICK_BYTES_MAX), (2 * LOCKED_BYTES_MAX, 1)] {
            let node = Node::builder().start().await.unwrap();
            let transaction =
                Transaction::new(WriteOrigin::Client, writes(WriteBody::Put(text(bytes))), Durability::Memory);
            let plan = node.data().plan_on_copies(&transaction).unwrap();
            node.write(writes(WriteBody::Put(text(1))), Durability::Memory).await.unwrap();
            let attempt = node.data().try_apply_planned(&transaction, plan).unwrap();
            assert_eq!(matches!(attempt, ApplyOutcome::TooSlow), bytes != stored_bytes, "{bytes} bytes");
            assert!(stored(&node) == Some(text(stored_bytes)), "{bytes} bytes");
            node.shutdown().await.unwrap();
        }
    }
}

//! Checks, plans and applies a transaction. A small one is planned under the replica's lock. A large one is planned on
//! copies of its documents, so that other requests do not wait.

use std::sync::atomic::Ordering;

use folkmoot_core::clock::Clock;
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::draft::Drafts;
use folkmoot_core::document::{Address, Document, Edit, Field, PlanError, Write, collections};
use folkmoot_core::engine::write::{self as engine, Planned, Written};
use folkmoot_core::engine::{Awaited, Now, Replica};
use folkmoot_fleet::vms::Vms;
use rustc_hash::FxHashMap;

use super::durability::awaited;
use super::group::{self, Grouped};
use super::{DocumentWrite, Durability, WriteBody, WriteError};
use crate::SessionToken;
use crate::data::DataNode;
use crate::data::plan::{Before, Earlier, refuse_frozen, resolve};
use crate::data::read::Copied;
use crate::runtime::shared::block_in_place;

/// Writes above this size are planned without the replica's lock. The size includes everything that the write reads or
/// replaces. Planning takes 1 to 5 ms for each 64 KiB.
pub(super) const QUICK_BYTES_MAX: usize = 64 << 10;
/// If documents change while a write is planned, the write is planned again. For a write up to this size, the second
/// attempt runs under the replica's lock.
const LOCKED_BYTES_MAX: usize = 256 << 10;
/// The maximum number of attempts to plan a large write if its documents change in the meantime.
const DRAFTS_MAX: usize = 8;
/// The approximate size of a write in the log, without its values.
const LOGGED_BYTES: usize = 64;
/// A heartbeat or a renewal has at most this size.
const URGENT_BYTES_MAX: usize = 2 << 10;
/// The limit of an essential write on a full disk. The record of an idempotency key has the answer to a whole batch.
const ESSENTIAL_BYTES_MAX: usize = 64 << 10;
const LOCKED_OUT: &str = "this node has an old cluster key, so the key was rotated or the cluster was restored \
                          without it. Its writes might never reach the cluster";

/// The writes of one transaction.
pub(super) struct Transaction {
    writes: Vec<DocumentWrite>,
    /// The size of their bodies.
    bytes: usize,
    pub durability: Durability,
}

impl Transaction {
    fn new(writes: Vec<DocumentWrite>, durability: Durability) -> Self {
        Self { bytes: writes.iter().map(|write| write.body.bytes()).sum(), writes, durability }
    }

    /// True if the writes read and replace less than `bytes_max`, and delete no VM.
    fn is_quick(&self, replica: &Replica, bytes_max: usize) -> bool {
        let growth = self.writes.iter().map(|write| write.body.growth_max()).max().unwrap_or(1);
        let concerned = self.writes.iter().filter_map(|write| {
            let document = replica.state().document(write.address.as_str())?;
            Some(write.concerns(document, replica.schemas().of(write.address.collection()).0))
        });
        self.bytes < bytes_max
            && !self.writes.iter().any(DocumentWrite::deletes_vm)
            && self.bytes + concerned.sum::<usize>() < bytes_max / growth
    }
}

/// The result of applying a transaction.
#[derive(Debug)]
pub(crate) struct Applied {
    /// The seq of the last op. `None` if the documents already had these values.
    pub seq: Option<u64>,
    /// The ops that the writes rely on. They must become durable too.
    pub ops: Clock,
    pub token: SessionToken,
}

impl Applied {
    /// Call this in the step that has written `plain`, the resolved form of `writes`.
    fn of(
        node: &DataNode,
        replica: &Replica,
        (writes, plain): (&[DocumentWrite], &[(Address, Write)]),
        written: Result<Written, engine::WriteError>,
    ) -> Result<Self, WriteError> {
        let Written { seq } = written.map_err(|error| WriteError::of(plain, error))?;
        node.keyed.iter().for_each(|keyed| keyed.on_applied(writes));
        let (sessions, stable) = (replica.sessions(), node.inner.stable.read());
        let names = writes.iter().filter(|write| !write.only_counts()).map(|write| write.address.as_str());
        let mut ops = sessions.relied_on(names, &stable);
        let mut token = sessions.token_of_clock(&ops, &stable);
        match seq {
            Some(seq) => token.merge(&SessionToken::of_write(&node.inner.id, seq)),
            None => ops = replica.state().clock.clone(),
        }
        Ok(Self { seq, ops, token })
    }
}

/// Nothing was written, because the writes must be planned without the replica's lock.
const TOO_SLOW: WriteError = WriteError::Plan { index: 0, error: PlanError::Undrafted };

pub(super) fn is_too_slow(outcome: &Result<Applied, WriteError>) -> bool {
    matches!(outcome, Err(WriteError::Plan { error: PlanError::Undrafted, .. }))
}

fn is_essential(address: &Address) -> bool {
    collections::Property::Essential.holds_for(address.collection())
}

impl DataNode {
    /// Checks, plans and applies the writes as one transaction. They are visible when this returns. Writes that take
    /// long to plan are planned without the replica's lock, so that other requests do not wait for them.
    pub(crate) async fn apply(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Applied, WriteError> {
        self.check_reserve()?;
        self.refuse_if_full(&writes)?;
        let transaction = Transaction::new(writes, durability);
        self.admit(&transaction.writes, transaction.bytes).await?;
        let transaction = match group::apply(self, transaction).await {
            Grouped::Done(outcome) => return outcome,
            Grouped::Returned(transaction) => transaction,
        };
        for write in transaction.writes.iter().filter(|write| write.reads_the_document()) {
            self.warm(write.address.as_str());
        }
        let outcome = self.inner.with_replica(|replica, now| {
            self.try_apply(replica, &transaction, QUICK_BYTES_MAX, &Drafts::quick(), now)
        })?;
        if !is_too_slow(&outcome) {
            return outcome;
        }
        let (stored, has_texts) = self.stored(&transaction.writes);
        let _turn = self.state.drafting.turn(transaction.bytes, stored, has_texts).await?;
        // The node may have stopped, or its disk may have failed, during the wait.
        self.check_reserve()?;
        let mut attempts = (0..DRAFTS_MAX).map(|_| self.plan_and_apply(&transaction));
        block_in_place(|| attempts.find(|outcome| !is_too_slow(outcome))).unwrap_or_else(|| {
            let detail = "other writers keep changing the documents before this write is ready";
            Err(WriteError::Busy { detail: detail.to_owned() })
        })
    }

    /// Plans the writes without the replica's lock, and applies them. The outcome [is too slow](is_too_slow) if a
    /// document changed in the meantime and the writes are too large to plan under the lock. Then call this again.
    fn plan_and_apply(&self, transaction: &Transaction) -> Result<Applied, WriteError> {
        let writes = &transaction.writes[..];
        let (copies, snapshot) = {
            let replica = self.inner.replica.read();
            let copy = |write: &DocumentWrite| {
                let (name, schema) = (write.address.as_str(), replica.schemas().of(write.address.collection()).0);
                let document = write.reads_the_document().then(|| replica.state().document(name)).flatten();
                let copied = document.map(|document| Copied::new(&replica, name, document));
                (replica.state().is_visible(name), schema.clone(), copied)
            };
            let copies: Vec<_> = writes.iter().map(copy).collect();
            (copies, replica.write_snapshot(writes.iter().map(|write| &write.address)))
        };
        // If a VM starts after this check, its document changes, and the plan is not current anymore.
        self.refuse_running(writes)?;
        let plain = resolve_all(writes, |n| Before::copied(self, copies[n].0, &copies[n].1, copies[n].2.as_ref()))?;
        let planned = snapshot.plan(&plain).map_err(|error| WriteError::of(&plain, error))?;
        // A stale plan is large, so it is dropped after the lock.
        let mut planned = Some(planned);
        let applied = self.inner.with_replica(|replica, now| {
            let planned = planned.take_if(|planned| planned.is_current(replica.documents()))?;
            Some(self.check_locked(replica, writes).and_then(|()| {
                let written = replica.write_planned(&plain, planned, awaited(transaction.durability), now);
                Applied::of(self, replica, (writes, &plain), written)
            }))
        })?;
        applied.unwrap_or_else(|| {
            let drafts = planned.map_or_else(Drafts::quick, Planned::into_drafts);
            self.inner
                .with_replica(|replica, now| self.try_apply(replica, transaction, LOCKED_BYTES_MAX, &drafts, now))?
        })
    }

    /// Applies many edits if the document has not changed since `copy`, and creates it if needed. Returns a copy of the
    /// result, or `None` if the document has changed. Unlike a check of the ETag, this does not read the document.
    pub(crate) async fn edit_if_same(
        &self,
        address: &Address,
        copy: &Document,
        edits: &[Edit],
    ) -> Result<Option<Document>, WriteError> {
        let writes = [DocumentWrite::edit(address.clone(), edits.to_vec())];
        self.admit(&writes, writes[0].body.bytes()).await?;
        let (stored, has_texts) = self.stored(&writes);
        let _turn = self.state.drafting.turn(writes[0].body.bytes(), stored, has_texts).await?;
        self.check_writable()?;
        block_in_place(|| {
            let plain = [(address.clone(), Write::Upsert(edits.to_vec()).diff())];
            let snapshot = self.inner.replica.read().write_snapshot(std::iter::once(address));
            let planned = snapshot.plan(&plain).map_err(|error| WriteError::of(&plain, error))?;
            let current = |replica: &Replica| replica.state().document(address.as_str()).cloned().unwrap_or_default();
            self.inner.with_replica(|replica, now| {
                if !planned.is_current(replica.documents()) || !current(replica).is_same(copy) {
                    return Ok(None);
                }
                self.refuse_if_stopping()?;
                refuse_all_frozen(replica, &writes)?;
                let written = replica.write_planned(&plain, planned, Awaited::No, now);
                written.map(|_| Some(current(replica))).map_err(|error| WriteError::of(&plain, error))
            })?
        })
    }

    /// Computes edits from the current state of a document, and applies them in the same step. The edits must not
    /// change fields of the type `text` or `json`.
    pub(crate) fn edit_now(
        &self,
        address: &Address,
        edits: impl FnOnce(&Replica) -> Vec<Edit>,
    ) -> Result<(), WriteError> {
        self.check_reserve()?;
        self.inner.with_replica(|replica, now| {
            self.refuse_if_stopping()?;
            let writes = [DocumentWrite::edit(address.clone(), edits(replica)).of_upkeep()];
            self.refuse_if_full(&writes)?;
            refuse_frozen(replica, 0, &writes[0], &writes)?;
            let write = resolve(&Before::here(replica, address, now), 0, &writes[0], Earlier::Nothing)?;
            let plain = [(address.clone(), write)];
            replica.write(&plain, Awaited::Here, now).map(drop).map_err(|error| WriteError::of(&plain, error))
        })?
    }

    /// Computes writes from the current state, and applies them in the same step. It checks no preconditions.
    pub(crate) fn write_now(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError> {
        self.check_reserve()?;
        self.inner.with_replica(|replica, now| {
            self.refuse_if_stopping()?;
            let writes: Vec<_> =
                writes(replica).into_iter().map(|(address, write)| (address, write.of_upkeep())).collect();
            self.refuse_unless(|| writes.iter().all(|(at, write)| matches!(write, Write::Delete) || is_essential(at)))?;
            replica.write(&writes, Awaited::Here, now).map(drop).map_err(|error| WriteError::of(&writes, error))
        })?
    }

    /// Like [`DataNode::apply_locked`]. But the outcome [is too slow](is_too_slow) if the writes read or replace
    /// `bytes_max` or more, contain a slow edit that `drafts` lacks, or delete a VM.
    pub(super) fn try_apply(
        &self,
        replica: &mut Replica,
        transaction: &Transaction,
        bytes_max: usize,
        drafts: &Drafts,
        now: Now,
    ) -> Result<Applied, WriteError> {
        if !transaction.is_quick(replica, bytes_max) {
            return Err(TOO_SLOW);
        }
        self.apply_locked(replica, &transaction.writes, drafts, transaction.durability, now)
    }

    /// Checks, plans and applies writes while the caller holds the replica's lock.
    pub(super) fn apply_locked(
        &self,
        replica: &mut Replica,
        writes: &[DocumentWrite],
        drafts: &Drafts,
        durability: Durability,
        now: Now,
    ) -> Result<Applied, WriteError> {
        self.check_locked(replica, writes)?;
        let plain = resolve_all(writes, |n| Before::here(replica, &writes[n].address, now))?;
        let written = replica.write_drafted(&plain, drafts, awaited(durability), now);
        Applied::of(self, replica, (writes, &plain), written)
    }

    /// Waits while the store is behind. `bytes` is the size of the bodies. Heartbeats, renewals and other small writes
    /// to built-in collections never wait.
    async fn admit(&self, writes: &[DocumentWrite], bytes: usize) -> Result<(), WriteError> {
        self.inner.bottleneck.note_writer();
        let bytes = bytes + writes.len() * LOGGED_BYTES;
        let is_builtin = |write: &DocumentWrite| collections::find(write.address.collection()).is_some();
        if bytes <= URGENT_BYTES_MAX && writes.iter().all(is_builtin) {
            return Ok(());
        }
        self.inner.pressure.admit(bytes).await
    }

    /// Fails unless this node takes all kinds of writes.
    pub(crate) fn check_writable(&self) -> Result<(), WriteError> {
        self.check_reserve()?;
        self.refuse_unless(|| false)
    }

    /// Fails if this node takes no writes at all: not even deletions and essential ones.
    pub(crate) fn check_reserve(&self) -> Result<(), WriteError> {
        self.refuse_if_stopping()?;
        if self.inner.is_locked_out() {
            return Err(WriteError::Fenced(LOCKED_OUT.to_owned()));
        }
        self.inner.memory.measure();
        self.inner.storage_failure().map_or(Ok(()), |trouble| Err(WriteError::Storage(trouble)))
    }

    /// A limit must not block its remedy. So deletions and small essential writes may use the reserve of the disk.
    pub(super) fn refuse_if_full(&self, writes: &[DocumentWrite]) -> Result<(), WriteError> {
        let may_use_reserve = |write: &DocumentWrite| {
            matches!(write.body, WriteBody::Delete)
                || is_essential(&write.address) && write.body.bytes() <= ESSENTIAL_BYTES_MAX
        };
        self.refuse_unless(|| writes.iter().all(may_use_reserve))
    }

    fn refuse_unless(&self, may_use_reserve: impl Fn() -> bool) -> Result<(), WriteError> {
        self.inner.shortage().filter(|_| !may_use_reserve()).map_or(Ok(()), |trouble| Err(WriteError::Storage(trouble)))
    }

    /// Writes check this again under the replica's lock. Otherwise a write could come after the last flush.
    fn refuse_if_stopping(&self) -> Result<(), WriteError> {
        self.inner.supervisor.check()?;
        let is_leaving = self.inner.leave_calls.load(Ordering::SeqCst) > 0;
        if is_leaving || self.inner.is_stopping() { Err(WriteError::ShuttingDown) } else { Ok(()) }
    }

    /// The checks that must run in the step that applies the writes.
    fn check_locked(&self, replica: &Replica, writes: &[DocumentWrite]) -> Result<(), WriteError> {
        self.refuse_if_stopping()?;
        self.keyed.as_ref().map_or(Ok(()), |keyed| keyed.check_new(self, replica, writes))?;
        refuse_all_frozen(replica, writes)
    }

    fn refuse_running(&self, writes: &[DocumentWrite]) -> Result<(), WriteError> {
        for (index, write) in writes.iter().enumerate().filter(|(_, write)| write.deletes_vm()) {
            // A node that restarted or is cut off does not know the lease. The VM may still run.
            let vm = Vms::on(self.clone()).get(write.address.id());
            let host = vm.ok().filter(|vm| vm.is_held());
            if let Some(host) = host.and_then(|vm| vm.host) {
                return Err(WriteError::Runs { index, address: write.address.clone(), host });
            }
        }
        Ok(())
    }

    /// The size of the documents that the writes change. Also returns true if one of their schemas declares a field of
    /// the type `text` or `json`.
    fn stored(&self, writes: &[DocumentWrite]) -> (usize, bool) {
        let replica = self.inner.replica.read();
        let bytes = |write: &DocumentWrite| replica.state().document(write.address.as_str()).map_or(0, Document::bytes);
        let is_text = |field: &Field| {
            let is_slow = |kind| matches!(kind, FieldKind::Text | FieldKind::Json);
            is_slow(field.kind) || field.inner.is_some_and(is_slow)
        };
        let has_text =
            |write: &DocumentWrite| replica.schemas().of(write.address.collection()).0.fields.values().any(is_text);
        (writes.iter().map(bytes).sum(), writes.iter().any(has_text))
    }
}

fn refuse_all_frozen(replica: &Replica, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    writes.iter().enumerate().try_for_each(|(index, write)| refuse_frozen(replica, index, write, writes))
}

/// Checks the preconditions of all writes, and applies their patches. `before(n)` returns the document as it was before
/// write `n`.
fn resolve_all<'a>(
    writes: &[DocumentWrite],
    before: impl Fn(usize) -> Before<'a>,
) -> Result<Vec<(Address, Write)>, WriteError> {
    let mut done = FxHashMap::default();
    let mut plain = Vec::with_capacity(writes.len());
    for (index, write) in writes.iter().enumerate() {
        let earlier = done.get(&write.address).copied().unwrap_or_default();
        plain.push((write.address.clone(), resolve(&before(index), index, write, earlier)?));
        if index + 1 < writes.len() {
            let is_deleted = matches!(write.body, WriteBody::Delete);
            done.insert(&write.address, if is_deleted { Earlier::Deleted } else { Earlier::Written });
        }
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::{Map, Value as Json, json};

    use super::*;
    use crate::{Missing, Node};

    /// `writes` returns the longest hold of the lock, and the whole time, of each write. No hold may reach one part in
    /// `parts` of that time. A busy host can stop a thread that has the lock, so the best of five tries counts.
    async fn assert_brief(parts: u32, writes: impl AsyncFn(&Node) -> Vec<(Duration, Duration)>) {
        let mut tries = Vec::new();
        while tries.len() < 5 {
            let node = Node::builder().start().await.unwrap();
            let holds = writes(&node).await;
            node.shutdown().await;
            if holds.iter().all(|(held, took)| *held < *took / parts) {
                return;
            }
            tries.push(holds);
        }
        panic!("the lock was held too long: {tries:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn checking_a_large_write_holds_the_lock_briefly() {
        assert_brief(4, async |node| {
            let mut holds = Vec::new();
            let too_long = json!({ "a": vec![0; 1 << 20] });
            let fields = too_long.as_object().unwrap().clone();
            for body in [WriteBody::Put(fields.clone()), WriteBody::Restore(fields), WriteBody::MergePatch(too_long)] {
                let mut write = DocumentWrite::new(Address::new("docs", "1").unwrap(), body);
                write.missing = Missing::Create;
                let start = Instant::now();
                let refused = node.write(vec![write], Durability::Memory).await.unwrap_err();
                assert!(matches!(refused, WriteError::Plan { error: PlanError::TooLong { .. }, .. }), "{refused}");
                holds.push((node.data().inner.replica.longest(), start.elapsed()));
            }
            holds
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_small_write_to_a_large_document_holds_the_lock_briefly() {
        assert_brief(4, async |node| {
            let mut holds = Vec::new();
            let address = Address::new("docs", "1").unwrap();
            let fields = (0..4).map(|n| (format!("f{n}"), vec![0; 400_000].into())).collect();
            node.write(vec![DocumentWrite::new(address.clone(), WriteBody::Put(fields))], Durability::Memory)
                .await
                .unwrap();
            let copies = vec![json!({ "op": "copy", "from": "/f0", "path": "/copy" }); 5];
            let patches = [
                WriteBody::MergePatch(json!({ "n": 1 })),
                WriteBody::JsonPatch(serde_json::from_value(copies.into()).unwrap()),
            ];
            for body in patches {
                let start = Instant::now();
                let write = DocumentWrite::new(address.clone(), body);
                node.write(vec![write], Durability::Memory).await.unwrap();
                holds.push((node.data().inner.replica.longest(), start.elapsed()));
            }
            holds
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_patch_that_doubles_itself_is_planned_without_the_lock() {
        let node = Node::builder().start().await.unwrap();
        let copies = (0..18).map(|n| json!({ "op": "copy", "from": "", "path": format!("/f{n}") }));
        let body = WriteBody::JsonPatch(serde_json::from_value(copies.collect()).unwrap());
        let writes = vec![DocumentWrite::new(Address::new("docs", "1").unwrap(), body)];
        let transaction = Transaction::new(writes, Durability::Memory);
        assert!(!transaction.is_quick(&node.data().inner.replica.read(), QUICK_BYTES_MAX));
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_large_writes_at_once_wait_for_each_other_and_succeed() {
        let node = Node::builder().start().await.unwrap();
        let writes = (0..64).map(|n| {
            let fields = Map::from_iter([("a".to_owned(), vec![n; 50_000].into())]);
            let write = DocumentWrite::new(Address::new("docs", &n.to_string()).unwrap(), WriteBody::Put(fields));
            let node = node.clone();
            // Each write has its own task, because planning a write blocks the task.
            tokio::spawn(async move { node.write(vec![write], Durability::Memory).await.map(drop) })
        });
        let written = futures::future::try_join_all(writes).await.unwrap();
        assert_eq!(written, vec![Ok(()); 64]);
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_write_to_a_changing_document_holds_the_lock_briefly() {
        assert_brief(8, async |node| {
            let address = Address::new("docs", "1").unwrap();
            let put = |fields: Json| {
                let fields = fields.as_object().unwrap().clone();
                vec![DocumentWrite::new(address.clone(), WriteBody::Put(fields))]
            };
            node.write(put(json!({ "n": 0 })), Durability::Memory).await.unwrap();
            let (other, edited) = (node.clone(), address.clone());
            let edits = tokio::spawn(async move {
                for n in 0.. {
                    let edit = Edit::Set { field: "n".into(), value: n.into() };
                    let _ =
                        other.write(vec![DocumentWrite::edit(edited.clone(), vec![edit])], Durability::Memory).await;
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
            let large = put(json!({ "a": vec![0; 400_000], "b": vec![0; 400_000], "c": vec![0; 400_000] }));
            let start = Instant::now();
            let written = node.write(large, Durability::Memory).await;
            assert!(matches!(written, Ok(_) | Err(WriteError::Busy { .. })), "{written:?}");
            let hold = (node.data().inner.replica.longest(), start.elapsed());
            edits.abort();
            vec![hold]
        })
        .await;
    }
}

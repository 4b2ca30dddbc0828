//! The path of a transaction: it passes [the checks](super::checks), is planned, and is applied by `commit`. A small
//! one is planned under the replica's lock. A large one is planned on copies of its documents, so that other requests
//! do not wait.

use folkmoot_core::clock::Clock;
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::draft::Drafts;
use folkmoot_core::document::{Address, Document, Edit, Field, PlanError, Write};
use folkmoot_core::engine::write::{Planned, Written};
use folkmoot_core::engine::{Now, Replica};
use rustc_hash::FxHashMap;
use tokio::sync::SemaphorePermit;

use super::durability::awaited;
use super::group::{self, Grouped};
use super::{DocumentWrite, Durability, Missing, Origin, WriteBody, WriteError};
use crate::SessionToken;
use crate::data::DataNode;
use crate::data::plan::{Before, Earlier, resolve};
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

/// The writes of one transaction.
pub(super) struct Transaction {
    pub origin: Origin,
    pub writes: Vec<DocumentWrite>,
    /// The size of their bodies.
    pub bytes: usize,
    pub durability: Durability,
}

impl Transaction {
    pub fn new(origin: Origin, writes: Vec<DocumentWrite>, durability: Durability) -> Self {
        Self { origin, bytes: writes.iter().map(|write| write.body.bytes()).sum(), writes, durability }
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

/// The outcome of an attempt that no check has refused.
pub(super) enum Attempt {
    Applied(Applied),
    /// Nothing was written, because planning would hold the replica's lock for too long.
    TooSlow,
}

/// The writes of a transaction, with their preconditions checked and their patches applied.
type Resolved = Vec<(Address, Write)>;

enum Plan<'a> {
    /// Plan under the lock, with these drafts of the slow edits.
    Here(&'a Drafts),
    /// A plan that was made on copies, and is still current.
    Ready(&'a Resolved, Box<Planned>),
}

impl DataNode {
    /// Applies a transaction in the cheapest way that keeps the lock brief: in a group, alone, or with a plan made on
    /// copies. The writes are visible when this returns.
    pub(super) async fn apply(&self, transaction: Transaction) -> Result<Applied, WriteError> {
        self.admit(&transaction).await?;
        let transaction = match group::apply(self, transaction).await {
            Grouped::Done(outcome) => return outcome,
            Grouped::Returned(transaction) => transaction,
        };
        for write in transaction.writes.iter().filter(|write| write.reads_the_document()) {
            self.warm(write.address.as_str());
        }
        let alone =
            |replica: &mut Replica, now| self.attempt(replica, &transaction, QUICK_BYTES_MAX, &Drafts::quick(), now);
        if let Attempt::Applied(applied) = self.inner.with_replica(alone)?? {
            return Ok(applied);
        }
        let _turn = self.turn_to_plan(&transaction).await?;
        for _ in 0..DRAFTS_MAX {
            if let Attempt::Applied(applied) = block_in_place(|| self.attempt_on_copies(&transaction))? {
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
        origin: Origin,
        durability: Durability,
        compute: impl FnOnce(&Replica, Now) -> Result<Vec<DocumentWrite>, E>,
    ) -> Result<Applied, E> {
        self.check_node()?;
        let step = self.inner.with_replica(|replica, now| {
            let writes = compute(replica, now)?;
            let needs_more_checks = origin == Origin::Client || writes.iter().any(DocumentWrite::deletes_vm);
            debug_assert!(!needs_more_checks, "`check_request` and `check_vms` cannot run under the lock");
            self.check_room(&writes)?;
            let writes = writes.into_iter().map(DocumentWrite::of_upkeep).collect();
            let transaction = Transaction::new(origin, writes, durability);
            Ok(self.commit(replica, &transaction, Plan::Here(&Drafts::inline()), now)?)
        });
        step.map_err(WriteError::from)?
    }

    /// Applies many edits if the document has not changed since `copy`, and creates it if needed. Returns a copy of the
    /// result, or `None` if the document has changed. Unlike a check of the ETag, this does not read the document.
    pub(in crate::data) async fn apply_if_same(
        &self,
        address: &Address,
        copy: &Document,
        edits: &[Edit],
    ) -> Result<Option<Document>, WriteError> {
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address.clone(), edits.to_vec()) };
        let transaction = Transaction::new(Origin::Owner, vec![write.of_upkeep()], Durability::Memory);
        self.admit(&transaction).await?;
        let _turn = self.turn_to_plan(&transaction).await?;
        block_in_place(|| {
            let (resolved, planned) = self.plan_on_copies(&transaction)?;
            let current = |replica: &Replica| replica.state().document(address.as_str()).cloned().unwrap_or_default();
            self.inner.with_replica(|replica, now| {
                if !replica.is_current(&planned) || !current(replica).is_same(copy) {
                    return Ok(None);
                }
                self.commit(replica, &transaction, Plan::Ready(&resolved, planned), now)?;
                Ok(Some(current(replica)))
            })?
        })
    }

    /// Plans under the lock. That is too slow if the writes read or replace `bytes_max` or more, contain a slow edit
    /// that `drafts` lacks, or delete a VM.
    pub(super) fn attempt(
        &self,
        replica: &mut Replica,
        transaction: &Transaction,
        bytes_max: usize,
        drafts: &Drafts,
        now: Now,
    ) -> Result<Attempt, WriteError> {
        if !transaction.is_quick(replica, bytes_max) {
            return Ok(Attempt::TooSlow);
        }
        match self.commit(replica, transaction, Plan::Here(drafts), now) {
            Err(WriteError::Plan { error: PlanError::Undrafted, .. }) => Ok(Attempt::TooSlow),
            outcome => outcome.map(Attempt::Applied),
        }
    }

    /// Plans on copies. If a document has changed in the meantime, it tries again under the lock.
    fn attempt_on_copies(&self, transaction: &Transaction) -> Result<Attempt, WriteError> {
        let (resolved, planned) = self.plan_on_copies(transaction)?;
        // A stale plan is large, so it is dropped after the lock.
        let mut planned = Some(planned);
        let applied = self.inner.with_replica(|replica, now| {
            let planned = planned.take_if(|planned| replica.is_current(planned))?;
            Some(self.commit(replica, transaction, Plan::Ready(&resolved, planned), now))
        })?;
        if let Some(applied) = applied {
            return applied.map(Attempt::Applied);
        }
        let drafts = planned.map_or_else(Drafts::quick, |planned| planned.into_drafts());
        self.inner.with_replica(|replica, now| self.attempt(replica, transaction, LOCKED_BYTES_MAX, &drafts, now))?
    }

    /// Waits until the transaction may be planned on copies.
    async fn turn_to_plan(&self, transaction: &Transaction) -> Result<SemaphorePermit<'_>, WriteError> {
        let (stored, has_texts) = self.stored(&transaction.writes);
        let turn = self.state.drafting.turn(transaction.bytes, stored, has_texts).await?;
        // The node may have stopped, or its disk may have failed or filled, during the wait.
        self.check_node()?;
        self.check_room(&transaction.writes).map(|()| turn)
    }

    fn plan_on_copies(&self, Transaction { writes, .. }: &Transaction) -> Result<(Resolved, Box<Planned>), WriteError> {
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
        self.check_vms(writes)?;
        let resolved = resolve_all(writes, |n| Before::copied(self, copies[n].0, &copies[n].1, copies[n].2.as_ref()))?;
        let planned = snapshot.plan(&resolved).map_err(|error| WriteError::of(&resolved, error))?;
        Ok((resolved, Box::new(planned)))
    }

    /// Every transaction reaches the replica here.
    fn commit(
        &self,
        replica: &mut Replica,
        transaction: &Transaction,
        plan: Plan<'_>,
        now: Now,
    ) -> Result<Applied, WriteError> {
        self.check_step(replica, transaction)?;
        let (writes, awaited) = (&transaction.writes[..], awaited(transaction.durability));
        let Written { seq } = match plan {
            Plan::Here(drafts) => {
                let resolved = resolve_all(writes, |n| Before::here(replica, &writes[n].address, now))?;
                replica.write_drafted(&resolved, drafts, awaited, now).map_err(|error| WriteError::of(&resolved, error))
            }
            Plan::Ready(resolved, planned) => {
                replica.write_planned(resolved, *planned, awaited, now).map_err(|error| WriteError::of(resolved, error))
            }
        }?;
        self.keyed.iter().for_each(|keyed| keyed.on_applied(writes));
        let (sessions, stable) = (replica.sessions(), self.inner.stable.read());
        let names = writes.iter().filter(|write| !write.only_counts()).map(|write| write.address.as_str());
        let mut ops = sessions.relied_on(names, &stable);
        let mut token = sessions.token_of_clock(&ops, &stable);
        match seq {
            Some(seq) => token.merge(&SessionToken::of_write(&self.inner.id, seq)),
            None => ops = replica.state().clock().clone(),
        }
        Ok(Applied { seq, ops, token })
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

/// Checks the preconditions of all writes, and applies their patches. `before(n)` returns the document as it was before
/// write `n`.
fn resolve_all<'a>(writes: &[DocumentWrite], before: impl Fn(usize) -> Before<'a>) -> Result<Resolved, WriteError> {
    let mut done = FxHashMap::default();
    let mut resolved = Vec::with_capacity(writes.len());
    for (index, write) in writes.iter().enumerate() {
        let earlier = done.get(&write.address).copied().unwrap_or_default();
        resolved.push((write.address.clone(), resolve(&before(index), index, write, earlier)?));
        if index + 1 < writes.len() {
            let is_deleted = matches!(write.body, WriteBody::Delete);
            done.insert(&write.address, if is_deleted { Earlier::Deleted } else { Earlier::Written });
        }
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::{Map, Value as Json, json};

    use super::*;
    use crate::Node;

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
        let transaction = Transaction::new(Origin::Client, writes, Durability::Memory);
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

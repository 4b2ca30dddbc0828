//! Group commit for the small writes of a [front thread](front_thread), which serves the connections of many clients.
//! As in Redis, the thread reads the ready requests, locks the replica once, applies all, commits once, and answers
//! all.
//!
//! Each write is still a transaction of its own. A refused write gets its error at once. A write that would take long
//! goes back to its writer, who applies it alone.

use std::sync::{Arc, Weak};

use folkmoot_core::document::draft::EditDrafts;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::apply::{AppliedTransaction, ApplyOutcome, QUICK_BYTES_MAX, Transaction};
use super::{Durability, WriteError, wait_seq_on_disk};
use crate::Broken;
use crate::data::DataNode;
use crate::runtime::front_thread;

/// The maximum number of writes in a group. With many clients, the thread must read further requests while the disk
/// syncs. So one group must not take them all.
const WRITES_MAX: usize = 16;
/// A whole group reads and replaces no more than one write may under the lock.
const WRITE_BYTES_MAX: usize = QUICK_BYTES_MAX / WRITES_MAX;

/// Points to the group of writes that still takes new ones for its group commit. The pointer is weak and the group's
/// task owns the group, so a group whose runtime has stopped takes no more writes.
#[derive(Default)]
pub(crate) struct OpenCommitGroup(Mutex<Weak<CommitGroup>>);

#[derive(Default)]
struct CommitGroup {
    queued: Mutex<Vec<QueuedTransaction>>,
    is_full: Notify,
}

/// A transaction that waits to be applied and committed together with those of other clients (group commit), with the
/// channel that returns its outcome to the writer.
struct QueuedTransaction {
    /// The handle of the request, with its idempotency key.
    node: DataNode,
    transaction: Transaction,
    answer: oneshot::Sender<GroupCommitOutcome>,
}

/// The outcome of offering a transaction to a group commit with [`apply`]: it was applied or refused, or it is handed
/// back.
pub(super) enum GroupCommitOutcome {
    /// An applied write with the durability `local` is on the disk already.
    Done(Result<AppliedTransaction, WriteError>),
    /// Nothing was written. The caller must apply the transaction alone.
    Returned(Transaction),
}

/// Applies a transaction together with the others that are ready on this front thread.
pub(super) async fn apply(node: &DataNode, transaction: Transaction) -> GroupCommitOutcome {
    let Some(front) = front_thread::runtime() else { return GroupCommitOutcome::Returned(transaction) };
    let (answer, answered) = oneshot::channel();
    node.state.open_group.add(QueuedTransaction { node: node.clone(), transaction, answer }, &front);
    let stopped = |_| Broken { cause: "the thread that applies this write has stopped".to_owned() };
    answered.await.map_err(stopped).unwrap_or_else(|broken| GroupCommitOutcome::Done(Err(broken.into())))
}

impl OpenCommitGroup {
    fn add(&self, writer: QueuedTransaction, front: &Handle) {
        let mut open = self.0.lock();
        let group = open.upgrade().unwrap_or_else(|| {
            let group = Arc::<CommitGroup>::default();
            *open = Arc::downgrade(&group);
            front.spawn(run(writer.node.clone(), group.clone()));
            group
        });
        let mut writers = group.queued.lock();
        writers.push(writer);
        if writers.len() == WRITES_MAX {
            *open = Weak::new();
            group.is_full.notify_one();
        }
    }

    fn close(&self, group: &Arc<CommitGroup>) -> Vec<QueuedTransaction> {
        let mut open = self.0.lock();
        if open.as_ptr() == Arc::as_ptr(group) {
            *open = Weak::new();
        }
        std::mem::take(&mut group.queued.lock())
    }
}

async fn run(node: DataNode, group: Arc<CommitGroup>) {
    tokio::select! {
        biased;
        () = group.is_full.notified() => {}
        // The thread first serves the other connections that are ready.
        () = tokio::task::yield_now() => {}
    }
    let mut writers = node.state.open_group.close(&group);
    writers.retain(|writer| !writer.answer.is_closed());
    let outcomes = node.inner.with_replica(|replica, now| {
        replica.write_together(now, |replica| {
            let apply = |QueuedTransaction { node, transaction, .. }: &QueuedTransaction| {
                node.try_apply_under_lock(replica, transaction, WRITE_BYTES_MAX, &EditDrafts::none(), now)
            };
            Vec::from_iter(writers.iter().map(apply))
        })
    });
    let outcomes = outcomes.unwrap_or_else(|broken| writers.iter().map(|_| Err(broken.clone().into())).collect());
    // The group waits for the disk in place of its writers. So each of them wakes only once, and needs no timer.
    let mut waiting = Vec::with_capacity(writers.len());
    for (QueuedTransaction { node, transaction, answer }, outcome) in writers.into_iter().zip(outcomes) {
        match outcome {
            Ok(ApplyOutcome::Applied(applied))
                if applied.seq.is_some() && node.awaited_at_once(transaction.durability) == Durability::Local =>
            {
                waiting.push((answer, applied));
            }
            Ok(ApplyOutcome::Applied(applied)) => drop(answer.send(GroupCommitOutcome::Done(Ok(applied)))),
            Ok(ApplyOutcome::TooSlow) => drop(answer.send(GroupCommitOutcome::Returned(transaction))),
            Err(error) => drop(answer.send(GroupCommitOutcome::Done(Err(error)))),
        }
    }
    let Some(seq) = waiting.last().and_then(|(_, applied)| applied.seq) else { return };
    let stored = wait_seq_on_disk(&node, seq).await;
    for (answer, applied) in waiting {
        drop(answer.send(GroupCommitOutcome::Done(stored.clone().map(|()| applied))));
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::Address;
    use futures::FutureExt;
    use futures::future::join_all;
    use serde_json::{Value as Json, json};

    use super::*;
    use crate::{DocumentWrite, IdempotencyKey, Node, Receipt, WriteBody};

    fn put(id: &str, fields: Json) -> DocumentWrite {
        DocumentWrite::new(Address::new("docs", id).unwrap(), WriteBody::Put(fields.as_object().unwrap().clone()))
    }

    fn fields(node: &Node, id: &str) -> Option<Json> {
        node.read(&Address::new("docs", id).unwrap()).unwrap().document.map(|resolved| resolved.view.fields.into())
    }

    fn seq(receipt: &Receipt) -> u64 {
        receipt.dot.as_ref().unwrap().seq()
    }

    /// Runs `test` as one task of a front thread. So the writes that it starts together are in one group.
    async fn on_a_front<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Node) -> F) {
        let node = Node::builder().start().await.unwrap();
        let mut front = tokio::runtime::Builder::new_multi_thread();
        let front = front.worker_threads(1).on_thread_start(front_thread::mark_current).enable_all().build().unwrap();
        let outcome = front.spawn(test(node.clone())).await;
        front.shutdown_background();
        node.shutdown().await.unwrap();
        outcome.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_refused_slow_or_cancelled_write_harms_no_other_of_its_group() {
        on_a_front(async |node| {
            let write = |write| node.write(vec![write], Durability::Local);
            let large = json!({ "text": "x".repeat(2 * WRITE_BYTES_MAX) });
            let patch = WriteBody::MergePatch(json!({ "m": 2 }));
            assert!(write(put("cancelled", json!({}))).now_or_never().is_none());
            let (first, refused, slow, last) = tokio::join!(
                biased;
                write(put("a", json!({ "n": 1 }))),
                write(DocumentWrite { create_only: true, ..put("a", json!({ "n": 9 })) }),
                write(put("slow", large.clone())),
                write(DocumentWrite::new(Address::new("docs", "a").unwrap(), patch)),
            );
            assert_eq!(refused.unwrap_err().kind(), crate::ErrorKind::PreconditionFailed);
            let [first, slow, last] = [first, slow, last].map(|receipt| seq(&receipt.unwrap()));
            assert!(first < last && last < slow, "the slow write must come last: {first}, {last}, {slow}");
            assert_eq!(fields(&node, "a"), Some(json!({ "n": 1, "m": 2 })));
            assert_eq!((fields(&node, "slow"), fields(&node, "cancelled")), (Some(large), None));
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_write_of_several_groups_is_on_the_disk_when_it_is_answered() {
        on_a_front(async |node| {
            let node = &node;
            let write = |n: usize| async move {
                let receipt = node.write(vec![put(&n.to_string(), json!({ "n": n }))], Durability::Local).await;
                assert!(node.data().inner.is_durable(seq(&receipt.unwrap())));
                assert_eq!(fields(node, &n.to_string()), Some(json!({ "n": n })));
            };
            join_all((0..3 * WRITES_MAX + 1).map(write)).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_repeat_in_the_group_of_its_first_attempt_writes_nothing() {
        on_a_front(async |node| {
            let key: IdempotencyKey = "once".parse().unwrap();
            let write = || node.write_once(&key, vec![put("a", json!({ "n": 1 }))], Durability::Local);
            let (first, repeat) = tokio::join!(biased; write(), write());
            assert_eq!((first.unwrap().replayed, repeat.unwrap().replayed), (false, true));
        })
        .await;
    }
}

//! Applies a *shared request*, in which a client sends several independent writes together, in one step under the
//! replica's lock. Each write is a transaction of its own, and all wait for the same commit. A write that would take
//! long goes back to the client, who sends it alone.
//!
//! If the request has an idempotency key or a sequence number, its writes are *ordered*: the step ends at the first one
//! that is not applied. The idempotency record of the request then only has to list the applied writes, and a repeat
//! applies nothing more.

use folkmoot_contract::{SHARED_WRITE_BYTES_MAX, SHARED_WRITES_MAX};
use folkmoot_core::document::PlanError;
use folkmoot_core::document::draft::EditDrafts;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::tasks::retention;
use futures::FutureExt;
use serde::{Deserialize, Serialize};

use super::apply::{AppliedTransaction, PlanSource, QUICK_BYTES_MAX, Transaction};
use super::checks::{check_disk_space, check_request};
use super::deletion::may_need_voters;
use super::shared_write::{Created, ReadyWrite, SharedWrite, Source};
use super::{Durability, WriteError, WriteId, WriteOrigin};
use crate::SessionToken;
use crate::data::idempotency::ReplayedAnswer;
use crate::data::{DataNode, impact};

/// The outcome of one of the independent writes that a client has sent together in one request.
#[derive(Debug)]
pub enum WriteOutcome {
    /// The write is applied.
    Applied(AppliedWrite),
    /// Nothing was written.
    Refused(WriteError),
    /// Nothing was written. The client must send the write alone.
    Returned,
}

/// The parts of a [`Receipt`](super::Receipt) that differ between the writes of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// `None` if nothing had to change.
    pub id: Option<WriteId>,
    /// See [`Receipt::put_as_edit`](super::Receipt::put_as_edit).
    pub put_as_edit: bool,
    /// Set for a push and for a message.
    pub created: Option<Created>,
}

/// An applied write in the idempotency record of its request. The number is the distance of its seq from the one before,
/// or 0 for a write without an id. So a plain write takes about two bytes of the record. For a put that counted as an
/// edit, the bits of the number are inverted.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum RecordedWrite {
    Plain(i64),
    /// With the members of [`Created`].
    Creation(i64, String, Option<Vec<String>>),
}

/// The result of [`write_each`], which applies the independent writes of one request: the outcome of each write, and
/// one session token for all of them.
#[derive(Debug)]
pub struct MultiWriteOutcomes {
    /// The outcomes of the first writes. The others were not tried.
    pub each: Vec<WriteOutcome>,
    /// Covers the applied writes if they have reached their durability. Otherwise it says why they have not.
    pub token: Result<SessionToken, WriteError>,
}

/// Applies each write as one transaction, and waits for `durability`. `None` stands for a write that the caller
/// returns. Each write after the first is tried only if `admit_next` allows it. An error means that nothing was written.
pub async fn write_each(
    node: &DataNode,
    mut writes: Vec<Option<SharedWrite>>,
    durability: Durability,
    admit_next: impl FnMut() -> bool,
) -> Result<MultiWriteOutcomes, WriteError> {
    node.check_accepts_writes()?;
    node.admit_under_locks().await?;
    writes.truncate(SHARED_WRITES_MAX);
    for write in &mut writes {
        write.take_if(|write| durability == Durability::Quorum || !may_share(node, write));
    }
    if !admit(node, &writes).await? {
        writes.fill_with(|| None);
    }
    let (each, applied) = node.inner.with_replica(|replica, now| {
        replica.write_together(now, |replica| step(node, replica, &writes, durability, admit_next, now))
    })??;
    drop(writes);
    let token = match applied {
        Some(applied) => node.finish_write(applied, durability).await.map(|receipt| receipt.token),
        None => Ok(SessionToken::default()),
    };
    Ok(MultiWriteOutcomes { each, token })
}

/// The writes that the first attempt of a shared request has applied. Returns `None` if this node has lost the end of
/// that attempt in a crash.
pub fn replayed_writes(ReplayedAnswer { receipt, created_id }: &ReplayedAnswer) -> Option<Vec<AppliedWrite>> {
    let record = receipt.dot.as_ref()?;
    let mut seq = 0_u64;
    let write_of = |recorded: RecordedWrite| {
        let (number, created) = match recorded {
            RecordedWrite::Plain(number) => (number, None),
            RecordedWrite::Creation(number, id, dropped) => (number, Some(Created { id, dropped })),
        };
        let distance = number.max(!number).cast_unsigned();
        seq = seq.saturating_add(distance);
        AppliedWrite { id: (distance > 0).then(|| record.with_seq(seq)), put_as_edit: number < 0, created }
    };
    Some(serde_json::from_str::<Vec<RecordedWrite>>(created_id).ok()?.into_iter().map(write_of).collect())
}

/// The text that [`replayed_writes`] reads.
fn ids_text(each: &[WriteOutcome]) -> String {
    let mut recorded = Vec::with_capacity(each.len());
    let mut last = 0;
    for outcome in each {
        let WriteOutcome::Applied(AppliedWrite { id, put_as_edit, created }) = outcome else { break };
        let seq = id.as_ref().map_or(last, WriteId::seq);
        let distance = (seq - std::mem::replace(&mut last, seq)).cast_signed();
        let number = if *put_as_edit { !distance } else { distance };
        recorded.push(match created.clone() {
            None => RecordedWrite::Plain(number),
            Some(Created { id, dropped }) => RecordedWrite::Creation(number, id, dropped),
        });
    }
    serde_json::to_string(&recorded).unwrap_or_default()
}

/// Makes the checks that need no lock. A write that fails one gets its error when it is sent alone.
fn may_share(node: &DataNode, write: &SharedWrite) -> bool {
    let Source::Ready(ReadyWrite { transaction: Transaction { origin, writes, .. }, .. }) = &write.0 else {
        return true;
    };
    if check_disk_space(node, writes).is_err() {
        return false;
    }
    if !origin.is_client() {
        return true;
    }
    let is_slow = writes.iter().any(|it| may_need_voters(it) || impact::needs_effect_check(it.address.collection()));
    // The new tasks of this request have already taken their defaults from the settings of their queues.
    let changes_queue = writes.iter().any(|it| it.address.collection() == retention::COLLECTION);
    !is_slow && !changes_queue && check_request(node, WriteOrigin::Client, writes).is_ok()
}

/// Waits while the store is behind. Returns false instead if that would delay an urgent write. Tasks and messages that
/// come together are never urgent, because only this wait slows a flood of them down.
async fn admit(node: &DataNode, writes: &[Option<SharedWrite>]) -> Result<bool, WriteError> {
    let mut bytes = 0;
    let mut is_urgent = false;
    for write in writes.iter().flatten() {
        match &write.0 {
            Source::Ready(ReadyWrite { transaction, .. }) => {
                bytes += transaction.logged_bytes();
                is_urgent |= transaction.origin.is_client() && transaction.is_urgent();
            }
            Source::State { bytes: expected, .. } => bytes += expected,
        }
    }
    node.inner.bottleneck.record_writer_thread();
    let admitted = node.inner.pressure.admit(bytes);
    if is_urgent {
        return Ok(admitted.now_or_never().is_some());
    }
    admitted.await.map(|()| true)
}

/// Applies the transactions, and writes the idempotency record if the request has one. Returns the outcome of each, and
/// one `AppliedTransaction` that covers all applied writes, if there are any.
fn step(
    node: &DataNode,
    replica: &mut Replica,
    writes: &[Option<SharedWrite>],
    durability: Durability,
    admit_next: impl FnMut() -> bool,
    now: Now,
) -> Result<(Vec<WriteOutcome>, Option<AppliedTransaction>), WriteError> {
    let Some(keyed) = &node.keyed else { return Ok(apply_each(node, replica, writes, admit_next, now)) };
    let write_record = |replica: &mut Replica, node: &DataNode| {
        let record = Transaction::new(WriteOrigin::Upkeep, vec![keyed.record_write(now.wall_ms)], durability);
        node.apply_to_replica(replica, &record, PlanSource::UnderLock(&EditDrafts::none()), now)
    };
    // The transactions can reach a peer in several batches, and a crash can lose the last one. So the record comes
    // first, without the ids: whoever has one of the writes also knows that the request is not new.
    write_record(replica, node)?;
    let (each, mut sum) = apply_each(node, replica, writes, admit_next, now);
    node.record_created_id(&ids_text(&each));
    // This fails only if the node has begun to stop. A repeat then learns that the outcome is unknown.
    if let (Ok(record), Some(sum)) = (write_record(replica, &node.with_request(None)), &mut sum) {
        add(sum, record, replica);
    }
    Ok((each, sum))
}

fn apply_each(
    node: &DataNode,
    replica: &mut Replica,
    writes: &[Option<SharedWrite>],
    mut admit_next: impl FnMut() -> bool,
    now: Now,
) -> (Vec<WriteOutcome>, Option<AppliedTransaction>) {
    let mut each = Vec::with_capacity(writes.len());
    let mut sum = None::<AppliedTransaction>;
    // All writes together get as much time under the lock as one write may take.
    let drafts = EditDrafts::quick();
    let mut room = QUICK_BYTES_MAX;
    let mut has_turn = true;
    for write in writes {
        let planned;
        let (ready, is_planned_here) = match write.as_ref().map(|write| &write.0) {
            None => (None, false),
            Some(Source::Ready(ready)) => (Some(ready), false),
            Some(Source::State { plan, .. }) => {
                planned = plan(replica, now).filter(|it| check_disk_space(node, &it.transaction.writes).is_ok());
                (planned.as_ref(), true)
            }
        };
        let work = ready.map_or(usize::MAX, |it| it.transaction.cost_bytes(replica).saturating_add(it.extra_bytes));
        let mut outcome = WriteOutcome::Returned;
        if let Some(ReadyWrite { transaction, created, .. }) = ready
            && work < SHARED_WRITE_BYTES_MAX
        {
            if work > room || !(has_turn || admit_next()) {
                break;
            }
            room -= work;
            match node.apply_to_replica(replica, transaction, PlanSource::UnderLock(&drafts), now) {
                Ok(applied) => {
                    let id = applied.seq.map(|seq| node.inner.first_write.with_seq(seq));
                    let created = created.clone();
                    outcome = WriteOutcome::Applied(AppliedWrite { id, put_as_edit: applied.put_as_edit, created });
                    match &mut sum {
                        Some(sum) => add(sum, applied, replica),
                        None => sum = Some(applied),
                    }
                }
                Err(WriteError::Plan { error: PlanError::Undrafted, .. } | WriteError::LockUnchecked { .. }) => {}
                Err(error) => outcome = WriteOutcome::Refused(error),
            }
            has_turn = matches!(outcome, WriteOutcome::Returned);
        }
        // A plan that was made in vain may have read a whole mailbox, and `room` has not counted that.
        let is_last = (node.keyed.is_some() || is_planned_here) && !matches!(outcome, WriteOutcome::Applied(_));
        each.push(outcome);
        if is_last {
            break;
        }
    }
    (each, sum)
}

/// Lets `sum` also cover the transaction that `replica` has just applied.
fn add(sum: &mut AppliedTransaction, last: AppliedTransaction, replica: &Replica) {
    sum.token.merge(&last.token);
    // A write that has changed nothing waits for the whole clock, which then covers the other writes too.
    sum.seq = sum.seq.and(last.seq);
    match sum.seq {
        Some(_) => sum.ops.join(&last.ops),
        None => sum.ops = replica.state().clock().clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;
    use crate::{DocumentWrite, Node, WriteBody};

    fn put(name: &str, fields: Json) -> DocumentWrite {
        DocumentWrite::new(name.parse().unwrap(), WriteBody::Put(fields.as_object().unwrap().clone()))
    }

    async fn write(node: &Node, writes: Vec<DocumentWrite>) -> MultiWriteOutcomes {
        let writes = writes.into_iter().map(|write| Some(SharedWrite::plain(vec![write], Durability::Local))).collect();
        write_each(node.data(), writes, Durability::Local, || true).await.unwrap()
    }

    #[tokio::test]
    async fn all_writes_are_on_the_disk_at_the_end_also_beside_one_that_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::builder().data_dir(dir.path().join("data")).start().await.unwrap();
        write(&node, vec![put("docs/same", json!({ "n": 1 }))]).await.token.unwrap();
        for place in [None, Some(0), Some(1), Some(2)] {
            let mut writes = vec![put("docs/a", json!({ "n": 1 })), put("docs/b", json!({ "n": 1 }))];
            if let Some(place) = place {
                writes.insert(place, DocumentWrite { diff: true, ..put("docs/same", json!({ "n": 1 })) });
            }
            let MultiWriteOutcomes { each, token } = write(&node, writes).await;
            assert!(token.is_ok(), "{token:?}");
            for (index, outcome) in each.iter().enumerate() {
                let WriteOutcome::Applied(AppliedWrite { id, .. }) = outcome else { panic!("{outcome:?}") };
                assert_eq!(id.is_none(), place == Some(index));
                assert!(id.iter().all(|id| node.data().inner.is_durable(id.seq())), "{place:?}");
            }
        }
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn one_step_replaces_no_more_than_a_single_write_may() {
        let node = Node::builder().start().await.unwrap();
        let names = Vec::from_iter((0..20).map(|n| format!("docs/{n}")));
        let bytes = SHARED_WRITE_BYTES_MAX / 2;
        for name in &names {
            write(&node, vec![put(name, json!({ "text": "x".repeat(bytes) }))]).await.token.unwrap();
        }
        let each = write(&node, names.iter().map(|name| put(name, json!({}))).collect()).await.each;
        assert!((2..=QUICK_BYTES_MAX / bytes).contains(&each.len()), "{each:?}");
        let has_id = |outcome: &WriteOutcome| matches!(outcome, WriteOutcome::Applied(write) if write.id.is_some());
        assert!(each.iter().all(has_id), "{each:?}");
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_repeat_learns_which_puts_counted_as_edits() {
        let node = Node::builder().start().await.unwrap();
        let receipt = node.write(vec![put("docs/a", json!({}))], Durability::Memory).await.unwrap();
        let id = |seq: Option<u64>| receipt.dot.as_ref().zip(seq).map(|(dot, seq)| dot.with_seq(seq));
        let writes = [(Some(3), true), (None, true), (None, false), (Some(5), false)]
            .map(|(seq, put_as_edit)| AppliedWrite { id: id(seq), put_as_edit, created: None });
        let created_id = ids_text(&writes.clone().map(WriteOutcome::Applied));
        assert_eq!(replayed_writes(&ReplayedAnswer { receipt, created_id }).unwrap(), writes);
        node.shutdown().await.unwrap();
    }
}

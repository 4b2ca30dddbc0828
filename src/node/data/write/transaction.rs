//! The entry point of local writes. Implements [`Node::write`], which checks a transaction, applies it, and waits for
//! its durability. Also has the receipt of a write, and helpers such as create-if-absent and read-modify-write.

use folkmoot_core::document::{Address, Indivisible};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::{Host, deciding};
use serde_json::{Map, Value as Json};
use tokio::sync::OwnedMutexGuard;

use super::apply::{AppliedTransaction, Transaction};
use super::checks::{check_effects, check_request, check_values};
use super::decision::Decision;
use super::deletion::{ask_voters, may_need_voters, reinstate_tasks};
use super::durability::{wait_clock_durable, wait_for_durability, wait_seq_on_disk};
use super::{DocumentWrite, Durability, IfMatch, Missing, Unchanged, WriteBody, WriteError, WriteId, WriteOrigin};
#[cfg(doc)]
use crate::Node;
use crate::data::{DataNode, decided, impact, reserved};
use crate::{DecideError, Decided, ResolvedDocument, SessionToken};

/// The maximum number of attempts to change a document that other writers on this node keep changing.
pub(crate) const TRIES_MAX: usize = 16;

/// The confirmation of a successful write: its id, the durability that it has reached, and a session token for reading
/// it at other nodes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Receipt {
    /// The id of the write. `None` if nothing had to change.
    pub dot: Option<WriteId>,
    /// To read this write at another node, first pass the token to [`Node::wait_for`] there.
    pub token: SessionToken,
    /// The durability that was reached.
    pub durability: Durability,
    /// The number of decisions about the document so far. `None` if the write was not a decision.
    pub version: Option<u64>,
    /// True if an earlier request with the same idempotency key made the write.
    pub replayed: bool,
    /// True if a plain put counted as an edit, usually because it was too large to write all its values again. It has
    /// then written only the differences, and loses against a concurrent deletion.
    pub put_as_edit: bool,
}

impl DataNode {
    /// See [`Node::write`].
    pub(crate) fn write(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> impl Future<Output = Result<Receipt, WriteError>> {
        self.write_as(WriteOrigin::Client, writes, durability)
    }

    /// See [`Node::write_forced`].
    pub(crate) async fn write_forced(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        self.write_as(WriteOrigin::Forced, writes, durability).await
    }

    /// Fails if a client's writes would be refused now. It applies none of them, and does not ask the voters.
    pub(crate) fn rehearse(&self, writes: Vec<DocumentWrite>) -> Result<(), WriteError> {
        check_values(&writes)?;
        check_request(self, WriteOrigin::Client, &writes)?;
        self.dry_run(&Transaction::new(WriteOrigin::Client, writes, Durability::Memory)).map(drop)
    }

    /// Checks and applies the writes as one transaction, and waits for `durability`.
    pub(crate) fn write_as(
        &self,
        origin: WriteOrigin,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> impl Future<Output = Result<Receipt, WriteError>> {
        self.write_and_unlock(None, origin, writes, durability)
    }

    /// Like `DataNode::write_as`. It releases `update_lock` as soon as readers see the writes, so that the next update
    /// of the document waits neither for a disk nor for other nodes.
    async fn write_and_unlock(
        &self,
        update_lock: Option<OwnedMutexGuard<()>>,
        origin: WriteOrigin,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        let protected = self.under_locks_of_caller(durability)?;
        let node = protected.as_ref().unwrap_or(self);
        let receipt = node.check_and_write(update_lock, origin, writes, durability).await?;
        if protected.is_some() {
            Box::pin(node.confirm_writes()).await?;
        }
        Ok(receipt)
    }

    async fn check_and_write(
        &self,
        update_lock: Option<OwnedMutexGuard<()>>,
        origin: WriteOrigin,
        mut writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        self.check_has_data()?;
        check_values(&writes)?;
        check_request(self, origin, &writes)?;
        if origin == WriteOrigin::Client
            && writes.iter().any(|write| impact::needs_effect_check(write.address.collection()))
        {
            Box::pin(check_effects(self, &writes)).await?;
        }
        if durability == Durability::Quorum {
            let [write] = &writes[..] else {
                return Err(DecideError::Invalid("a quorum decides about one document at a time".to_owned()).into());
            };
            // Without the box, the future of every write would be as large as that of a decision.
            let decided = Box::pin(self.decide(&write.address, &write.decision()?)).await?;
            return Ok(decided_receipt(self, &decided));
        }
        writes.extend(self.keyed.as_ref().map(|keyed| keyed.record_write(self.wall_ms())));
        let mut transaction = Transaction::new(origin, writes, durability);
        let mut restored_tasks = Vec::new();
        if origin != WriteOrigin::Upkeep && transaction.writes.iter().any(may_need_voters) {
            self.admit_under_locks().await?;
            restored_tasks = Box::pin(ask_voters(self, &mut transaction)).await?;
        }
        let bytes = transaction.bytes;
        let applied = self.apply(transaction).await;
        drop(update_lock);
        share_thread(bytes).await;
        let applied = applied?;
        if !restored_tasks.is_empty() {
            Box::pin(reinstate_tasks(self, &restored_tasks)).await;
        }
        self.finish_write(applied, durability).await
    }

    /// Like [`Node::write`], for the edits of applications. They write only differences.
    pub(crate) async fn write_differences(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        self.write(writes.into_iter().map(DocumentWrite::with_diffed_edits).collect(), durability).await
    }

    /// Like `DataNode::write_differences`, for the code that owns a built-in collection.
    pub(crate) async fn write_as_owner(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        self.write_as(
            WriteOrigin::Owner,
            writes.into_iter().map(DocumentWrite::with_diffed_edits).collect(),
            durability,
        )
        .await
    }

    /// Like `DataNode::write_as_owner`, for small writes that depend on the state. `plan` runs under the replica's
    /// lock, so nothing changes until its writes are applied.
    pub(crate) async fn write_from_state<E: From<WriteError>>(
        &self,
        durability: Durability,
        plan: impl FnOnce(&Replica, Now) -> Result<Vec<DocumentWrite>, E>,
    ) -> Result<Receipt, E> {
        if durability == Durability::Quorum {
            let detail = "a quorum does not decide this write: choose the durability `replicas:N`".to_owned();
            return Err(WriteError::from(DecideError::Invalid(detail)).into());
        }
        let protected = self.under_locks_of_caller(durability)?;
        let node = protected.as_ref().unwrap_or(self);
        node.admit_under_locks().await?;
        let applied = node.apply_now(WriteOrigin::Owner, durability, |replica, now| {
            let mut writes = plan(replica, now)?;
            writes.extend(self.keyed.as_ref().map(|keyed| keyed.record_write(now.wall_ms)));
            Ok::<_, E>(writes)
        });
        share_thread(0).await;
        let receipt = node.finish_write(applied?, durability).await?;
        if protected.is_some() {
            Box::pin(node.confirm_writes()).await?;
        }
        Ok(receipt)
    }

    /// Waits until an applied transaction has reached `durability`.
    pub(super) async fn finish_write(
        &self,
        applied: AppliedTransaction,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        let AppliedTransaction { seq, mut ops, token, put_as_edit } = applied;
        match seq {
            Some(seq) => {
                let with_own = |replica: &Replica| {
                    ops.join(&replica.membership().own_ops_clock(seq));
                    ops
                };
                wait_for_durability(self, self.awaited_at_once(durability), wait_seq_on_disk(self, seq), with_own)
                    .await?;
            }
            None => Box::pin(wait_clock_durable(self, &ops, durability)).await?,
        }
        Ok(Receipt {
            dot: seq.map(|seq| self.inner.first_write.with_seq(seq)),
            token,
            durability,
            version: None,
            replayed: false,
            put_as_edit,
        })
    }

    /// Creates a document as its owner. Returns `None` if it exists already.
    pub(crate) async fn create_if_absent(
        &self,
        address: Address,
        fields: Map<String, Json>,
    ) -> Result<Option<Receipt>, WriteError> {
        match self.write_as_owner(vec![DocumentWrite::creation(address, fields)], Durability::Local).await {
            Err(WriteError::Precondition { .. }) => Ok(None),
            written => Ok(Some(written?)),
        }
    }

    /// Reads a document, and writes the result of `change`: a body, with its indivisible objects if it has any. Calls
    /// for one document wait for each other. If another kind of write changes the document first, `change` runs again,
    /// up to [`TRIES_MAX`] times.
    pub(crate) async fn read_modify_write<B: Into<(WriteBody, Indivisible)>, E: From<WriteError>>(
        &self,
        address: &Address,
        missing: Missing,
        unchanged: Unchanged,
        durability: Durability,
        mut change: impl FnMut(Option<ResolvedDocument>) -> Result<B, E>,
    ) -> Result<Receipt, E> {
        for _ in 0..TRIES_MAX {
            let lock = self.state.update_locks.lock(address).await;
            let resolved = self.read(address).map_err(WriteError::from)?.document;
            let if_match = resolved.as_ref().map(|resolved| IfMatch::Tags(vec![resolved.etag.clone()]));
            let create_only = resolved.is_none();
            let (body, indivisible) = change(resolved)?.into();
            let address = address.clone();
            let diff = unchanged == Unchanged::Skip;
            let write = DocumentWrite { address, body, if_match, create_only, missing, diff, indivisible };
            match self.write_and_unlock(Some(lock), WriteOrigin::Client, vec![write], durability).await {
                Err(WriteError::Precondition { .. }) => {}
                written => return Ok(written?),
            }
        }
        let detail = format!("other writers changed {address} {TRIES_MAX} times in a row");
        Err(WriteError::Busy { detail }.into())
    }

    /// Asks a majority of the voters to change the `quorum` fields of a document.
    pub(crate) async fn decide(&self, address: &Address, decision: &Decision) -> Result<Decided, DecideError> {
        reserved::check_decision(address)?;
        if !decided::is_visible(self, address) {
            Box::pin(decided::read_with_document(self, address)).await?;
        }
        deciding::decide(self, self.new_request_id(), address, decision).await
    }
}

/// Lets other tasks run after a write of this size. A write to memory waits for nothing, so a loop of such writes would
/// keep its thread for ever. The node's own tasks may need that thread to renew leases and to answer peers.
///
/// Call this after the write is applied, so that concurrent writes keep the order in which they were first polled.
async fn share_thread(bytes: usize) {
    // Tokio lets a task make 128 small writes in a row. That many of this size could take over 100 ms.
    const LARGE_BYTES: usize = 16 << 10;
    if bytes < LARGE_BYTES { tokio::task::coop::consume_budget().await } else { tokio::task::yield_now().await }
}

/// The receipt of a decision. This node has already written the decision into the document. So a session that uses
/// the receipt's token sees the decision.
pub fn decided_receipt(node: &DataNode, decided: &Decided) -> Receipt {
    let token = node.written_token();
    let durability = Durability::Quorum;
    Receipt { dot: None, token, durability, version: Some(decided.version), replayed: false, put_as_edit: false }
}

//! The replica's methods for local writes: the transactions of clients, and the clean-up writes that delete
//! [expired](crate::document::expiry) documents or free [leftovers](crate::document::leftovers) (edits that lost
//! against a concurrent deletion). The caller decides when such a clean-up is due.

use std::collections::BTreeSet;

use super::lend;
use crate::clock::{Clock, Dot, HybridTime};
use crate::crdt::cell::is_removed_shares;
use crate::crdt::counter;
use crate::crdt::counter::fold::FinalShares;
use crate::document::address::collection_of;
use crate::document::draft::EditDrafts;
use crate::document::expiry::{MARK_KEY, plan_cleanup, plan_mark};
use crate::document::folding::plan_folds;
use crate::document::{Address, CellRef, Document, DocumentView, PlannedOp, Write};
use crate::engine::write::{PlannedWrite, WriteError, WriteSnapshot, Written, check_fences, has_put_as_edit};
use crate::engine::{AwaitedDurability, Now, Replica};

impl Replica {
    /// Applies `writes` as one transaction: either all succeed or none does. They are visible on this node when the
    /// call returns.
    pub fn write(
        &mut self,
        writes: &[(Address, Write)],
        awaited: AwaitedDurability,
        now: Now,
    ) -> Result<Written, WriteError> {
        self.write_drafted(writes, &EditDrafts::inline(), awaited, now)
    }

    /// Like [`Replica::write`], but uses the edits in `drafts`. Fails with `PlanError::Undrafted` if a slow edit is
    /// missing there. In that case, plan the write with a [`WriteSnapshot`].
    pub fn write_drafted(
        &mut self,
        writes: &[(Address, Write)],
        drafts: &EditDrafts,
        awaited: AwaitedDurability,
        now: Now,
    ) -> Result<Written, WriteError> {
        let planned = self.plan_ops(writes, drafts, now)?;
        self.write_ops(writes, planned, None, awaited, now)
    }

    /// The first half of [`Replica::write_drafted`], for a caller that inspects the ops before it passes them to
    /// [`Replica::write_ops`]. Each op comes with the index of its write.
    pub fn plan_ops(
        &mut self,
        writes: &[(Address, Write)],
        drafts: &EditDrafts,
        now: Now,
    ) -> Result<Vec<(usize, PlannedOp)>, WriteError> {
        self.writes.plan(writes, drafts, &lend!(data, self, now))
    }

    /// Like [`Replica::plan_ops`], for writes that were planned on a [`WriteSnapshot`]. Call this only if
    /// [`Replica::is_plan_current`] is true.
    pub fn rebased_ops(&self, planned: PlannedWrite) -> Vec<(usize, PlannedOp)> {
        planned.into_rebased_ops(self.own_seq() + 1)
    }

    /// A document as readers would see it after its planned ops, each of which comes with its position in the
    /// transaction. `None` if the document would not exist.
    pub fn view_after(&self, name: &str, ops: &[(usize, &PlannedOp)]) -> Option<DocumentView> {
        self.documents().view_uncached(name, &self.document_after(name, ops))
    }

    pub(super) fn document_after(&self, name: &str, ops: &[(usize, &PlannedOp)]) -> Document {
        let mut document = self.state.document(name).cloned().unwrap_or_default();
        for (position, op) in ops {
            op.apply_to_copy(&mut document, Dot::new(self.own.slot, self.own_seq() + 1 + *position as u64));
        }
        document
    }

    /// Runs `write`, which makes several transactions. Each sees the earlier ones, and each can fail alone. No commit
    /// starts between them, so they share the next one.
    pub fn write_together<R>(&mut self, now: Now, write: impl FnOnce(&mut Self) -> R) -> R {
        self.is_writing_together = true;
        let result = write(self);
        self.is_writing_together = false;
        self.finish_step(now);
        result
    }

    /// Applies the planned ops of `writes`. The replica must not have changed since [`Replica::plan_ops`]. The history
    /// will name `author`.
    pub fn write_ops(
        &mut self,
        writes: &[(Address, Write)],
        planned: Vec<(usize, PlannedOp)>,
        author: Option<&str>,
        awaited: AwaitedDurability,
        now: Now,
    ) -> Result<Written, WriteError> {
        let put_as_edit = has_put_as_edit(writes, &planned);
        if planned.is_empty() {
            return Ok(Written { seq: None, put_as_edit });
        }
        let seq = self.writes.commit_all(writes, planned, author, awaited, &mut lend!(data, self, now))?;
        self.finish_step(now);
        Ok(Written { seq: Some(seq), put_as_edit })
    }

    /// Fails if a quorum has fenced this node, so that it cannot write.
    pub fn check_unfenced(&self) -> Result<(), WriteError> {
        check_fences(1, &self.fences, &self.state)
    }

    /// True if the ops can be applied as planned, because their documents, schemas and policies have not changed.
    pub fn is_plan_current(&self, planned: &PlannedWrite) -> bool {
        planned.is_current(&self.state, &self.schemas)
    }

    /// Copies the documents at these addresses, so that writes can be planned on the copies.
    pub fn write_snapshot<'a>(&self, addresses: impl Iterator<Item = &'a Address>) -> WriteSnapshot {
        self.writes.snapshot(
            addresses,
            self.own.slot,
            &self.state,
            &self.schemas,
            &self.membership,
            &self.config.limits,
        )
    }

    /// Returns a stamp that separates the earlier writes of this node from its later writes.
    pub fn next_stamp(&mut self, now: Now) -> HybridTime {
        self.hybrid.stamp(now.wall_ms)
    }

    /// Refuses local writes that grow the state beyond this [size](crate::engine::state::State::bytes).
    pub fn limit_growth(&mut self, state_bytes_max: usize) {
        self.writes.limit_growth(state_bytes_max);
    }

    /// Deletes these documents, unless a concurrent write renews them.
    pub fn expire(&mut self, addresses: &[Address], now: Now) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let schema = self.schemas.of(address.collection()).0;
            planned.extend(self.state.document(address.as_str()).map(|it| (address, plan_mark(it, schema))));
        }
        self.commit_any(&planned, now)
    }

    /// Frees the entries of expired documents. A renewal that arrives afterwards is lost.
    pub fn clean_up_expired(&mut self, addresses: &[Address], now: Now) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let ops = self.state.document(address.as_str()).into_iter().flat_map(plan_cleanup);
            planned.extend(ops.map(|op| (address, op)));
        }
        self.commit_any(&planned, now)
    }

    /// Frees the cells that `select` returns for each document: its leftovers, or records of removed increments.
    pub fn free_leftovers(
        &mut self,
        addresses: &[Address],
        select: impl for<'d> Fn(&Self, &str, &'d Document) -> Vec<CellRef<'d>>,
        now: Now,
    ) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let Some(document) = self.state.document(address.as_str()) else { continue };
            let cells = select(self, address.as_str(), document);
            // The history shows no version for a removal that names the cell of the marks.
            if cells.iter().any(|cell| !is_removed_shares(cell.key)) {
                planned.push((address, PlannedOp { key: MARK_KEY.to_vec(), value: None, supersedes: Vec::new() }));
            }
            let keys = BTreeSet::from_iter(cells.iter().map(|cell| cell.key));
            let copies = counter::copies_of_freed(document, self.state.replica_table(), keys.into_iter());
            let freed = cells.into_iter().filter(|cell| copies.iter().all(|op| op.key != cell.key));
            planned.extend(freed.map(|cell| (address, PlannedOp::removal_of(cell))));
            planned.extend(copies.into_iter().map(|op| (address, op)));
        }
        self.commit_any(&planned, now)
    }

    /// For each counter of a document, the ops that fold its final shares. [`FinalShares`] explains the arguments.
    pub fn plan_folds(&self, name: &str, last: u64, settled: &Clock) -> Vec<Vec<PlannedOp>> {
        let schema = self.schemas.of(collection_of(name)).0;
        let marks = self.members().forgotten().fold_marks();
        let plan =
            |document| plan_folds(document, schema, self.state.replica_table(), FinalShares { marks, last, settled });
        self.state.document(name).map(plan).unwrap_or_default()
    }

    /// Writes the ops of [`Replica::plan_folds`].
    pub fn fold_shares(
        &mut self,
        addresses: &[Address],
        last: u64,
        settled: &Clock,
        now: Now,
    ) -> Result<(), WriteError> {
        for address in addresses {
            for ops in self.plan_folds(address.as_str(), last, settled) {
                let planned = Vec::from_iter(ops.into_iter().map(|op| (address, op)));
                self.writes.commit(&planned, AwaitedDurability::Here, &mut lend!(data, self, now))?;
            }
        }
        self.finish_step(now);
        Ok(())
    }

    fn commit_any(&mut self, planned: &[(&Address, PlannedOp)], now: Now) -> Result<(), WriteError> {
        if !planned.is_empty() {
            self.writes.commit(planned, AwaitedDurability::Here, &mut lend!(data, self, now))?;
            self.finish_step(now);
        }
        Ok(())
    }
}

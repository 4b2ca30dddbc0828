//! The replica's methods for local writes: the transactions of clients, and the clean-up writes that delete
//! [expired](crate::document::expiry) documents or free [leftovers](crate::document::leftovers) (edits that lost
//! against a concurrent deletion). The caller decides when such a clean-up is due.

use super::lend;
use crate::clock::{Clock, HybridTime};
use crate::crdt::cell::is_removed_shares;
use crate::crdt::counter::fold::FinalShares;
use crate::document::address::collection_of;
use crate::document::draft::EditDrafts;
use crate::document::expiry::{MARK_KEY, plan_cleanup, plan_mark};
use crate::document::folding::plan_folds;
use crate::document::{Address, CellRef, Document, PlannedOp, Write};
use crate::engine::write::{PlannedWrite, WriteError, WriteSnapshot, Written, check_fences};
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
        let planned = self.writes.plan(writes, drafts, &lend!(data, self, now))?;
        self.commit_all(writes, planned, awaited, now)
    }

    /// Applies writes that were planned on a [`WriteSnapshot`]. Call this only if [`Replica::is_plan_current`] is true.
    pub fn write_planned(
        &mut self,
        writes: &[(Address, Write)],
        planned: PlannedWrite,
        awaited: AwaitedDurability,
        now: Now,
    ) -> Result<Written, WriteError> {
        let ops = planned.into_rebased_ops(self.own_seq() + 1);
        self.commit_all(writes, ops, awaited, now)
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

    fn commit_all(
        &mut self,
        writes: &[(Address, Write)],
        planned: Vec<(usize, PlannedOp)>,
        awaited: AwaitedDurability,
        now: Now,
    ) -> Result<Written, WriteError> {
        if planned.is_empty() {
            return Ok(Written { seq: None });
        }
        let seq =
            self.writes.commit_all(writes, planned, &mut self.inheritance, awaited, &mut lend!(data, self, now))?;
        self.finish_step(now);
        Ok(Written { seq: Some(seq) })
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
        self.writes.snapshot(addresses, self.own.slot, &self.config, &self.state, &self.schemas, &self.membership)
    }

    /// Returns a stamp that separates the earlier writes of this node from its later writes.
    pub fn next_stamp(&mut self, now: Now) -> HybridTime {
        self.hybrid.stamp(now.wall_ms)
    }

    /// Refuses local writes that grow the state beyond this [size](crate::engine::state::State::bytes).
    pub fn limit_growth(&mut self, state_bytes_max: usize) {
        self.writes.limit_growth(state_bytes_max);
    }

    /// Call this at a clean stop, before the last commit. From now on, writes to counters fail.
    pub fn close_counters(&mut self, now: Now) {
        if self.inheritance.stop_counting(&mut lend!(data, self, now)) {
            self.finish_step(now);
        }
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
            planned.extend(cells.into_iter().map(|cell| (address, PlannedOp::removal_of(cell))));
        }
        self.commit_any(&planned, now)
    }

    /// For each counter of a document, the ops that fold the shares of forgotten nodes. [`FinalShares`] explains the
    /// arguments.
    pub fn plan_folds(&self, name: &str, last: u64, settled: &Clock) -> Vec<Vec<PlannedOp>> {
        let schema = self.schemas.of(collection_of(name)).0;
        let marks = self.members().forgotten().by_node();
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

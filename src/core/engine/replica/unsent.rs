//! The replica's methods that bring back the [unsent](crate::engine::sync::unsent) writes of a forgotten host.

use super::changes::is_read_by_engine;
use super::lend;
use crate::clock::Dot;
use crate::crdt::counter::late::UnsentShare;
use crate::document::folding::plan_takeovers;
use crate::document::{Document, PlannedOp};
use crate::engine::state::State;
use crate::engine::sync::unsent::{LateShares, UnsentDocument, UnsentRefusal, UnsentWrites};
use crate::engine::{AwaitedDurability, Deferred, Now, Replica};

impl Replica {
    /// Finds the writes that the `old` state of a forgotten host has, and this node lacks. The state must belong to the
    /// same cluster. Returns `None` if this node has reached its limit of replicas.
    pub fn find_unsent(&mut self, old: State) -> Option<Deferred<UnsentWrites>> {
        let marks = self.members().forgotten().fold_marks().clone();
        UnsentWrites::find(old, &mut self.state, marks)
    }

    /// A document as it would be after [`Replica::join_unsent`].
    pub fn preview_unsent(&self, unsent: &UnsentDocument) -> Document {
        let mut document = unsent.joined.clone();
        for (op, seq) in self.plan_takeovers(&unsent.joined, &unsent.late_shares()).iter().zip(self.own_seq() + 1..) {
            op.apply_to_copy(&mut document, Dot::new(self.own.slot, seq));
        }
        document
    }

    /// Begins to join the writes. [`Replica::continue_join`] does the rest. Check first that this node may write, and
    /// that no other join runs.
    pub fn join_unsent(&mut self, writes: UnsentWrites, now: Now) -> Result<(), UnsentRefusal> {
        self.sync.join_unsent(writes, is_read_by_engine, &mut lend!(data, self, now))?;
        self.joined_us = None;
        self.continue_join(now);
        Ok(())
    }

    /// Call this in the step that reveals the shares. Then no reader, peer or commit gets them without these ops.
    pub(super) fn take_over(&mut self, late_shares: &LateShares, now: Now) {
        for (address, shares) in late_shares {
            let Some(document) = self.state.document(address.as_str()) else { continue };
            // Each op is a transaction of its own, so only a fence of this node can refuse it. The cluster then takes
            // no catch-up from this node either.
            for op in self.plan_takeovers(document, shares) {
                let _ = self.writes.commit(&[(address, op)], AwaitedDurability::Members, &mut lend!(data, self, now));
            }
        }
    }

    fn plan_takeovers(&self, document: &Document, shares: &[UnsentShare]) -> Vec<PlannedOp> {
        plan_takeovers(document, self.state.replica_table(), shares, self.own.id, self.own_seq() + 1)
    }
}

//! How a node enforces fences. A fence is a quorum's decision that the writes of one replica no longer count after a
//! certain seq. The node quarantines the later batches, allows no catch-up that would spread them, and refuses local
//! writes if it is fenced itself.

use std::collections::BTreeSet;

use super::{Fence, FenceState, Fences, QuarantineSize};
use crate::clock::{Clock, NodeId, ReplicaId, ReplicaTable, Slot};
use crate::document::batch::{Batch, FullIds, OpRef};
use crate::engine::hooks::Mutant;
use crate::engine::incident::Incident;
use crate::engine::members::peer::Peers;
use crate::engine::outbox::Outbox;
use crate::engine::rows::journal::PortableBatch;
use crate::engine::state::State;
use crate::engine::{Limits, Now};

/// The status of one replica (an incarnation of a node), as this node sees it: how many of its ops are applied here,
/// whether it is fenced, and how many of its writes are in quarantine.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The replica that is described.
    pub replica: ReplicaId,
    /// This node has applied the replica's ops up to this seq.
    pub seq: u64,
    /// The latest decision to fence it, if any.
    pub fence: Option<Fence>,
    /// The last seq that the fenced node reported. Set only if this seq is beyond the fence.
    pub reported: Option<u64>,
    /// Its writes that this node keeps in quarantine.
    pub quarantine: QuarantineSize,
}

impl Fences {
    /// All replicas that this node knows, in the order in which it first heard of them.
    pub fn replicas<'a>(&'a self, state: &'a State) -> impl Iterator<Item = ReplicaStatus> {
        state.replica_table().iter().map(|(slot, replica)| ReplicaStatus {
            replica: *replica,
            seq: state.clock().get(slot),
            fence: self.get(slot).cloned(),
            reported: self.reported.get(&slot).copied(),
            quarantine: self.quarantine.size(slot),
        })
    }

    /// The latest decision about a replica.
    pub fn get(&self, slot: Slot) -> Option<&Fence> {
        self.by_slot.get(&slot)
    }

    /// True if this node refuses the batches of a replica because of a fork or a forged signature.
    pub fn is_frozen(&self, slot: Slot) -> bool {
        self.frozen.contains(&slot)
    }

    pub(in crate::engine) fn freeze(&mut self, slot: Slot) {
        self.frozen.insert(slot);
    }

    /// The fence that forbids this node to write `more` further ops, if there is one. That is a fence on this replica,
    /// or on an earlier one of this node whose ops beyond the fence are in this store.
    pub(in crate::engine) fn fence_barring_write(&self, more: usize, state: &State) -> Option<&Fence> {
        let reach = |slot: Slot| state.clock().get(slot) + if slot == self.own.1 { more as u64 } else { 0 };
        let mut fences = self.by_slot.iter();
        fences.find(|(slot, fence)| self.is_own(**slot, state) && fence.bars(reach(**slot))).map(|(_, fence)| fence)
    }

    /// True if this node's state has its own writes that a quorum has discarded.
    pub fn has_discarded_writes(&self, state: &State) -> bool {
        let mut discards = self.by_slot.iter().filter(|(_, fence)| fence.state == FenceState::Discarded);
        discards.any(|(slot, fence)| self.is_own(*slot, state) && fence.bars(state.clock().get(*slot)))
    }

    /// True if the replica belongs to this node, and wrote into this store.
    fn is_own(&self, slot: Slot, state: &State) -> bool {
        let ReplicaId { node, incarnation } = state.replica_table().id(slot);
        *node == self.own.0.node && self.wrote.contains(incarnation)
    }

    /// Enforces a decision, unless a later one is known. If its document is removed, the fence stays: only another
    /// decision lifts it.
    pub(in crate::engine) fn enforce(
        &mut self,
        slot: Slot,
        fence: Fence,
        table: &ReplicaTable,
        peers: &Peers,
        out: &mut Outbox,
        now: Now,
    ) {
        let replica = table.id(slot);
        if self.get(slot).is_some_and(|known| known.version >= fence.version) {
            return;
        }
        // The fenced node still has the ops that it reported before the fence was known.
        let reported = peers.get(&replica.node).map_or(0, |peer| peer.durable.get(slot));
        if fence.bars(reported) {
            self.reported.insert(slot, reported);
        }
        self.by_slot.insert(slot, fence.clone());
        let text = replica.into();
        let Fence { seq, by, state, .. } = fence;
        out.clear_incidents(|incident| matches!(incident, Incident::Fenced { replica, .. } if *replica == text));
        match state {
            FenceState::Fenced => out.raise(Incident::Fenced { replica: text, seq, by }, now),
            FenceState::Released => {
                self.released.insert(slot);
                self.reported.remove(&slot);
            }
            FenceState::Discarded => {
                self.quarantine.forget(slot);
                self.released.remove(&slot);
                out.commit.request();
                out.raise(Incident::Discarded { replica: text, seq, by }, now);
            }
        }
    }

    /// True if a released replica has quarantined batches that are not applied yet.
    pub(in crate::engine) fn has_released(&self) -> bool {
        !self.released.is_empty()
    }

    pub(in crate::engine) fn take_released(&mut self) -> BTreeSet<Slot> {
        std::mem::take(&mut self.released)
    }

    pub(in crate::engine) fn has_quarantined(&self, slot: Slot) -> bool {
        self.quarantine.size(slot).batches > 0
    }

    /// The quarantined batches of one replica, in order.
    pub(in crate::engine) fn quarantined(&self, slot: Slot) -> Vec<Vec<u8>> {
        self.quarantine.rows(slot)
    }

    /// Quarantines a live batch. Returns true if the batch was added.
    pub(in crate::engine) fn quarantine(
        &mut self,
        batch: &Batch<'_>,
        ops: &[OpRef<'_>],
        state: &State,
        limits: &Limits,
        out: &mut Outbox,
    ) -> bool {
        let ops = batch.encode_ops(ops, FullIds { replica_table: state.replica_table() });
        let row = PortableBatch { first: batch.first, count: batch.count, signature: batch.signature, ops: &ops };
        let kept = self.quarantine.insert(batch.replica, &row, limits);
        if kept {
            out.commit.request();
            out.statistics.batches_quarantined += 1;
        }
        kept
    }

    /// Forgets quarantined batches whose ops arrived from another member meanwhile.
    pub(in crate::engine) fn forget_covered(&mut self, clock: &Clock, out: &mut Outbox) {
        if self.quarantine.forget_covered(clock) {
            out.commit.request();
        }
    }

    /// True if the peer has ops beyond its fence, and this node has not applied them. `theirs` is the peer's clock.
    pub(in crate::engine) fn has_ops_beyond_fence(&self, peer: &NodeId, theirs: &Clock, state: &State) -> bool {
        let mut beyond = self.beyond(state.replica_table(), peer, theirs, state.clock());
        beyond.next().is_some() && !state.planted(Mutant::FenceIgnored)
    }

    /// True if a catch-up from this node would include ops beyond its own fence. `theirs` is the peer's clock.
    pub(in crate::engine) fn would_leak_to(&self, theirs: &Clock, state: &State) -> bool {
        let mut beyond = self.beyond(state.replica_table(), &self.own.0.node, state.clock(), theirs);
        beyond.any(|slot| self.is_own(slot, state)) && !state.planted(Mutant::FenceIgnored)
    }

    /// Limits a reported seq to what this node may ever pull from the peer, so that ops beyond the fence do not count
    /// as missing. Records the full seq in [`ReplicaStatus::reported`].
    pub(in crate::engine) fn limit_report(&mut self, peer: &NodeId, slot: Slot, seq: u64, state: &State) -> u64 {
        if state.replica_table().id(slot).node != *peer {
            return seq;
        }
        let Some(fence) = self.by_slot.get(&slot).filter(|fence| fence.bars(seq)) else {
            self.reported.remove(&slot);
            return seq;
        };
        self.reported.insert(slot, seq);
        state.clock().get(slot).max(fence.seq).min(seq)
    }
}

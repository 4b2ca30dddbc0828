//! How a node enforces the fences that it knows.

use super::{COLLECTION, Fence, FenceState, QuarantineSize};
use crate::clock::{Clock, NodeId, ReplicaId, Slot};
use crate::document::batch::{Batch, FullIds, OpReader, OpRef, OpWriter};
use crate::engine::consensus::Fields;
use crate::engine::disk::rows::PortableBatch;
use crate::engine::hooks::Mutant;
use crate::engine::incident::Incident;
use crate::engine::io::Now;
use crate::engine::replica::Replica;

/// A replica as this node sees it.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The replica that is described.
    pub replica: ReplicaId,
    /// This node has applied the replica's ops up to this seq.
    pub seq: u64,
    /// The latest decision to fence it, if any.
    pub fence: Option<Fence>,
    /// The last seq that the fenced node reported. Set only if this seq is beyond the fence.
    pub told: Option<u64>,
    /// Its writes that this node keeps in quarantine.
    pub quarantine: QuarantineSize,
}

impl Replica {
    /// All replicas that this node knows, in the order in which it first heard of them.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaStatus> {
        self.state.replica_table.iter().map(|(slot, replica)| ReplicaStatus {
            replica: *replica,
            seq: self.state.clock.get(slot),
            fence: self.fences.by_slot.get(&slot).cloned(),
            told: self.fences.told.get(&slot).copied(),
            quarantine: self.fences.quarantine.size(slot),
        })
    }

    /// The latest decision about a replica.
    pub fn fence(&self, slot: Slot) -> Option<&Fence> {
        self.fences.by_slot.get(&slot)
    }

    /// Returns the fence that forbids a write, if there is one. `more` is the number of ops in the write. The write is
    /// forbidden if it would leave this node with ops of its own beyond the fence.
    pub fn fenced(&self, more: usize) -> Option<&Fence> {
        let reach = |slot: Slot| {
            let more = if slot == self.slot { more as u64 } else { 0 };
            self.state.clock.get(slot) + more
        };
        let is_own = |slot: Slot| {
            let ReplicaId { node, incarnation } = self.state.replica_table.id(slot);
            *node == self.id.node && self.fences.wrote.contains(incarnation)
        };
        let mut own = self.fences.by_slot.iter().filter(|(slot, _)| is_own(**slot));
        own.find(|(slot, fence)| fence.bars(reach(**slot))).map(|(_, fence)| fence)
    }

    /// Reads a fence from its document. If the document is removed, the fence stays: only another decision lifts it.
    pub(in crate::engine) fn reread_fence(&mut self, name: &str, now: Now) {
        if let Some((replica, fence)) = self.view(name).and_then(|view| Fence::of_view(name, &view)) {
            self.enforce(replica, fence, now);
        }
    }

    /// Enforces a decision as soon as this node hears of it, even before it is in the document. The document may never
    /// get the decision, because all nodes that could write it may be fenced.
    pub(in crate::engine) fn enforce_decided(&mut self, name: &str, fields: &Fields, now: Now) {
        let is_fence = name.strip_prefix(COLLECTION).is_some_and(|rest| rest.starts_with('/'));
        if let Some((replica, fence)) = Fence::of_decided(name, fields).filter(|_| is_fence) {
            self.enforce(replica, fence, now);
        }
    }

    fn enforce(&mut self, replica: ReplicaId, fence: Fence, now: Now) {
        let Some(slot) = self.state.intern(replica) else { return };
        if self.fences.by_slot.get(&slot).is_some_and(|known| known.version >= fence.version) {
            return;
        }
        // The fenced node still has the ops that it reported before the fence was known.
        let told = self.peers.get(&replica.node).map_or(0, |peer| peer.durable.get(slot));
        if fence.bars(told) {
            self.fences.told.insert(slot, told);
        }
        self.fences.by_slot.insert(slot, fence.clone());
        let text = (&replica).into();
        self.lift_incidents(|incident| matches!(incident, Incident::Fenced { replica, .. } if *replica == text));
        match fence.state {
            FenceState::Fenced => {
                self.raise(Incident::Fenced { replica: (&replica).into(), seq: fence.seq, by: fence.by }, now);
            }
            FenceState::Released => {
                self.fences.released.insert(slot);
                self.fences.told.remove(&slot);
            }
            FenceState::Discarded => {
                self.fences.quarantine.forget(slot);
                self.fences.released.remove(&slot);
                self.parked.forget(slot);
                self.persistence.touch();
                self.raise(Incident::Discarded { replica: (&replica).into(), seq: fence.seq, by: fence.by }, now);
            }
        }
    }

    /// Runs on every tick, as a separate step. Applies the quarantined batches of released replicas, and pulls the
    /// batches that did not fit into the quarantine.
    pub fn take_in_released(&mut self, now: Now) {
        std::mem::take(&mut self.fences.released).into_iter().for_each(|slot| self.release(slot, now));
    }

    pub(in crate::engine) fn has_released(&self) -> bool {
        !self.fences.released.is_empty()
    }

    fn release(&mut self, slot: Slot, now: Now) {
        let replica = *self.state.replica_table.id(slot);
        // The rows stay on the disk until the clock covers them.
        let rows = self.fences.quarantine.rows(slot);
        rows.iter().for_each(|row| self.park_portable(self.id.node, replica, row, now));
        self.unpark(now);
        self.forget_taken_quarantined();
        if replica.node != self.id.node {
            self.want_pull(replica.node, now);
        }
    }

    /// Quarantines a live batch. Returns true if the batch was added.
    pub(in crate::engine) fn quarantine(&mut self, batch: &Batch<'_>, ops: &[OpRef<'_>]) -> bool {
        let mut writer = OpWriter::new(batch.replica, FullIds { replica_table: &self.state.replica_table });
        ops.iter().zip(batch.first..).for_each(|(op, seq)| writer.push(seq, op));
        let ops = writer.into_bytes();
        let row = PortableBatch { first: batch.first, count: batch.count, signature: batch.signature, ops: &ops };
        let kept = self.fences.quarantine.keep(batch.replica, &row, &self.config.limits);
        if kept {
            self.persistence.touch();
            self.tally.batches_quarantined += 1;
        }
        kept
    }

    /// Parks a stored batch like one that was just received.
    pub(in crate::engine) fn park_portable(&mut self, from: NodeId, replica: ReplicaId, row: &[u8], now: Now) {
        let Ok(PortableBatch { first, count, signature, ops }) = PortableBatch::decode(row) else { return };
        let Some(slot) = self.state.intern(replica).filter(|slot| *slot != self.slot) else { return };
        let batch = Batch { replica: slot, first, count, signature, ops };
        let names = FullIds { replica_table: &self.state.replica_table };
        // Drop the batch if one of its ops supersedes an op of an unknown replica, because nobody has that op.
        let Ok(ops) = OpReader::new(&batch, names).collect::<Result<Vec<_>, _>>() else { return };
        if batch.last() > self.state.clock.get(slot) {
            self.park(from, &batch, &ops, now);
        }
    }

    /// True if the peer has ops beyond its fence, and this node has not applied them. `theirs` is the peer's clock.
    pub(in crate::engine) fn is_held_back(&self, peer: &NodeId, theirs: &Clock) -> bool {
        let mut beyond = self.fences.beyond(&self.state.replica_table, peer, theirs, &self.state.clock);
        beyond.next().is_some() && !self.config.hooks.planted(Mutant::FenceIgnored)
    }

    /// True if a catch-up from this node would include ops beyond its own fence. `theirs` is the peer's clock.
    pub(in crate::engine) fn would_leak_to(&self, theirs: &Clock) -> bool {
        let mut beyond = self.fences.beyond(&self.state.replica_table, &self.id.node, &self.state.clock, theirs);
        let wrote = |slot: Slot| self.fences.wrote.contains(&self.state.replica_table.id(slot).incarnation);
        beyond.any(wrote) && !self.config.hooks.planted(Mutant::FenceIgnored)
    }

    /// True if a fence stops pulls from this peer.
    pub(in crate::engine) fn is_fenced(&self, peer: &NodeId) -> bool {
        self.fences.is_fenced(&self.state.replica_table, peer)
    }

    /// Limits a reported seq to what this node may ever pull from the peer, so that ops beyond the fence do not count
    /// as missing. Records the full seq in `ReplicaStatus::told`.
    pub(in crate::engine) fn within_fence(&mut self, peer: &NodeId, slot: Slot, seq: u64) -> u64 {
        let is_own = self.state.replica_table.id(slot).node == *peer;
        match self.fences.by_slot.get(&slot) {
            Some(fence) if is_own && fence.bars(seq) => {
                self.fences.told.insert(slot, seq);
                self.state.clock.get(slot).max(fence.seq).min(seq)
            }
            _ => {
                if is_own {
                    self.fences.told.remove(&slot);
                }
                seq
            }
        }
    }

    /// Forgets quarantined batches whose ops arrived from another member meanwhile.
    pub(in crate::engine) fn forget_taken_quarantined(&mut self) {
        if self.fences.quarantine.forget_covered(&self.state.clock) {
            self.persistence.touch();
        }
    }
}

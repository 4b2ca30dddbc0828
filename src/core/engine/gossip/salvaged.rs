//! Applies the node's own batches that were recovered from a damaged store. The other members then pull them.
//!
//! A batch can replace ops of a member that is away. So the node keeps each batch until its clock covers it.

use std::collections::VecDeque;

use crate::clock::ReplicaId;
use crate::engine::disk::rows::PortableBatch;
use crate::engine::members::fence::FenceState;
use crate::engine::{Now, Replica};

/// The recovered batches that the node has not applied yet. The size of the damaged logs limits them.
#[derive(Debug)]
pub struct Salvaged {
    /// The batches of each replica, oldest first. Only the first batch of a queue can be applied.
    queues: Vec<(ReplicaId, VecDeque<Vec<u8>>)>,
    /// True if the node should try again. Each catch-up and each heartbeat sets this.
    pub is_due: bool,
}

impl Salvaged {
    pub fn new(batches: Vec<(ReplicaId, Vec<u8>)>) -> Self {
        let mut queues: Vec<(ReplicaId, VecDeque<_>)> = Vec::new();
        for (replica, row) in batches {
            match queues.last_mut().filter(|(last, _)| *last == replica) {
                Some((_, rows)) => rows.push_back(row),
                None => queues.push((replica, [row].into())),
            }
        }
        Self { queues, is_due: true }
    }

    pub fn count(&self) -> usize {
        self.queues.iter().map(|(_, rows)| rows.len()).sum()
    }
}

impl Replica {
    /// True if this node has the data of its cluster, but still lacks some of its recovered batches.
    pub fn has_waiting_salvage(&self) -> bool {
        let waits = |(replica, rows): &(ReplicaId, VecDeque<Vec<u8>>)| {
            let applied = self.state.replica_table.slot(replica).map_or(0, |slot| self.state.clock.get(slot));
            rows.back().is_some_and(|row| PortableBatch::decode(row).is_ok_and(|batch| batch.last() > applied))
        };
        self.has_data() && self.salvaged.queues.iter().any(waits)
    }

    /// Waits until the node has the data of its cluster, because that data contains the fences.
    pub(in crate::engine) fn offer_salvaged_if_due(&mut self, now: Now) {
        if !self.has_data() || !self.met || !std::mem::take(&mut self.salvaged.is_due) {
            return;
        }
        let mut queues = std::mem::take(&mut self.salvaged.queues);
        for (replica, rows) in &mut queues {
            while rows.front().is_some_and(|row| self.offer_salvaged(*replica, row, now)) {
                rows.pop_front();
            }
        }
        queues.retain(|(_, rows)| !rows.is_empty());
        self.salvaged.queues = queues;
    }

    /// Returns true if the node no longer needs the batch.
    fn offer_salvaged(&mut self, replica: ReplicaId, row: &[u8], now: Now) -> bool {
        let (Ok(batch), Some(slot)) = (PortableBatch::decode(row), self.state.intern(replica)) else { return true };
        if self.fences.bars(slot, batch.last()) == Some(FenceState::Discarded) || self.frozen.contains_key(&slot) {
            return true;
        }
        if batch.first == self.state.clock.get(slot) + 1 {
            self.park_portable(self.id.node, replica, row, now);
            self.unpark(now);
        }
        batch.last() <= self.state.clock.get(slot)
    }
}

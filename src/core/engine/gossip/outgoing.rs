//! Sends this node's ops. The node groups them for at most a millisecond, signs each group once, and sends it to every
//! neighbour.
//!
//! A transaction can be too large for one message, for example if it deletes a document with a million cells. Such a
//! transaction is signed and stored like any other, but it is not sent. Instead, the peers fetch the changed cells in a
//! catch-up. They apply all cells in one step, so nobody sees a part of the transaction.

use std::sync::Arc;

use crate::clock::{Dot, NodeId, Slot};
use crate::document::batch::{Batch, FullIds, OpReader, OpRef, OpWriter, OwnSlots, chain};
use crate::engine::message::Message;
use crate::engine::{Limits, Now, Replica};

/// Ops that are applied here and not yet signed.
#[derive(Debug)]
pub struct Group {
    first: u64,
    count: usize,
    ops: OpWriter<OwnSlots>,
    /// True if a writer waits for the disks of other members.
    pub prompt: bool,
    sent_us: u64,
    /// The previous group, if it is not sent yet.
    sealed: Option<Sealed>,
}

/// A batch that is in the journal, but not signed yet.
#[derive(Debug)]
struct Sealed {
    first: u64,
    count: usize,
    ops: Vec<u8>,
    head: [u8; 32],
    prompt: bool,
}

impl Group {
    pub fn new(slot: Slot) -> Self {
        Self { first: 0, count: 0, ops: OpWriter::new(slot, OwnSlots), prompt: false, sent_us: 0, sealed: None }
    }

    pub fn push(&mut self, dot: Dot, op: &OpRef<'_>) {
        if self.count == 0 {
            self.first = dot.seq();
        }
        self.ops.push(dot.seq(), op);
        self.count += 1;
    }

    /// True if a new write belongs to a burst: other ops wait already, or the last group was sent a moment ago.
    pub fn is_burst(&self, limits: &Limits, now: Now) -> bool {
        self.count > 0 || now.mono_us < self.sent_us + limits.group_us / 10
    }

    /// Returns true if a transaction still fits into the group. `ops` is the number of its ops. A transaction is never
    /// split over two batches.
    pub fn has_room_for(&self, ops: usize, limits: &Limits) -> bool {
        self.count + ops <= limits.batch_ops && self.ops.len() < limits.group_bytes
    }
}

impl Replica {
    /// The time at which the group must be sent. `None` if the group is empty.
    pub(in crate::engine) fn group_due_us(&self) -> Option<u64> {
        (self.group.count > 0).then_some(self.group.sent_us + self.config.limits.group_us)
    }

    /// Seals the group if it is full or due. After an idle period, the first write is sent at once. Writes that follow
    /// quickly are grouped.
    pub(in crate::engine) fn flush_group_if_due(&mut self, now: Now) {
        let full = self.group.ops.len() >= self.config.limits.group_bytes;
        if full || self.group_due_us().is_some_and(|due| due <= now.mono_us) {
            self.seal_group(None, now);
        }
    }

    /// Signs and sends the group. Call this before you show this node's clock to anybody, so that the clock covers only
    /// whole batches.
    pub(in crate::engine) fn flush_group(&mut self, now: Now) {
        self.seal_group(None, now);
        self.send_sealed();
    }

    /// Turns the group into a batch, and adds it to the journal. The batch is sent with the next outputs. If the group
    /// is one large transaction, `last` is its last op, and only this op is sent. The receivers cannot apply it, but
    /// they notice the gap before it and catch up at once.
    pub(in crate::engine) fn seal_group(&mut self, last: Option<&OpRef<'_>>, now: Now) {
        if self.group.count == 0 {
            return;
        }
        self.send_sealed();
        let group = std::mem::replace(&mut self.group, Group::new(self.slot));
        let ops = group.ops.into_bytes();
        let batch = Batch { replica: self.slot, first: group.first, count: group.count, signature: [0; 64], ops: &ops };
        let mut full = OpWriter::new(self.slot, FullIds { replica_table: &self.state.replica_table });
        for (op, seq) in OpReader::new(&batch, OwnSlots).zip(batch.first..) {
            // This node's own ops always decode.
            let Ok(op) = op else { return self.state.journal.stop() };
            full.push(seq, &op);
        }
        let full = full.into_bytes();
        let (_, previous) = self.state.heads[self.slot.index()];
        let head = chain(&previous, &self.id, batch.first, batch.count, &full);
        self.extend_chain(&batch, &full, head);
        let (first, count, ops) = match last {
            Some(last) => (
                batch.last(),
                1,
                Batch { first: batch.last(), ..batch }.encode_ops(std::slice::from_ref(last), OwnSlots),
            ),
            None => (group.first, group.count, ops),
        };
        self.group.sealed = Some(Sealed { first, count, ops, head, prompt: group.prompt });
        self.group.sent_us = now.mono_us;
        self.persistence.touch();
        self.tally.batches_sent += 1;
    }

    /// Signs and sends the sealed batch. A signature takes about 40 µs, so the commit starts before this call.
    pub(in crate::engine) fn send_sealed(&mut self) {
        let Some(Sealed { first, count, ops, head, prompt }) = self.group.sealed.take() else { return };
        let to = self.receivers(None, &self.id.node);
        if !to.is_empty() {
            let batch = Batch { replica: self.slot, first, count, signature: self.keys.sign(&head), ops: &ops };
            self.send_live(Dot::new(self.slot, batch.last()), &to, &Message::Batch { batch, prompt });
        }
    }

    /// Sends a batch to the nodes in `to`. Skips nodes that have no link or are lagging. `last` is the last dot of the
    /// batch. Returns the number of receivers.
    pub(in crate::engine) fn send_live(&mut self, last: Dot, to: &[NodeId], message: &Message<'_>) -> usize {
        let (named, message) = (message.slots(), Arc::<[u8]>::from(message.encode()));
        let mut sent = 0;
        for peer in to {
            let shed = self.config.hooks.rare();
            let link = self.peers.get_mut(peer).and_then(|peer| peer.link.as_mut());
            let Some(link) = link.filter(|link| link.established) else { continue };
            if !link.lagging && !shed {
                link.sent(last, message.len());
                self.tally.windows_closed += u64::from(link.lagging);
                self.send_bytes(*peer, &named, message.clone());
                sent += 1;
            }
        }
        sent
    }

    /// The nodes with an established link.
    pub fn neighbours(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.established().is_some()).map(|(id, _)| *id)
    }
}

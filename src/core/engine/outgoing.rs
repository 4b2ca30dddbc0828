//! Sends this node's ops. The node groups them for at most a millisecond, signs each group once, and sends it to every
//! neighbour, together with its [dependencies](super::frontier).
//!
//! A transaction can be too large for one message, for example if it deletes a document with a million cells. Such a
//! transaction is signed and stored like any other, but it is not sent. Instead, the peers fetch the changed cells in a
//! catch-up. They apply all cells in one step, so nobody sees a part of the transaction.
//!
//! A catch-up transfers cells, but not the ops that wrote them, so the receiver fetches these ops afterwards for its
//! history. An ephemeral node may be gone by then. So such a node keeps its latest batches, and sends them ahead of
//! each catch-up that it serves.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;

use super::frontier::Frontier;
use super::keys::ReplicaIdentity;
use super::members::peer::Peers;
use super::members::tree::RelayTree;
use super::message::{LiveBatch, Message};
use super::outbox::Outbox;
use super::state::State;
use super::{Config, Limits, Mutant, Now};
use crate::clock::{Clock, Dot, NodeId, Slot};
use crate::document::batch::{Batch, Dots, FullIds, OpReader, OpRef, OpWriter, OwnSlots, chain_hash};
use crate::document::collections::is_health_result;

/// The limits for the batches that an ephemeral node keeps. Signing this many takes 10 ms, and this size takes 4 s at
/// 128 kbit/s.
const RECENT_MAX: usize = 256;
const RECENT_BYTES_MAX: usize = 64 << 10;

/// The next outgoing batch of this node: local ops that are already applied here, but not yet signed and sent. Ops that
/// follow each other closely are collected here, so that they share one signature and one message.
#[derive(Debug)]
pub struct OpenBatch {
    first: u64,
    count: usize,
    ops: OpWriter<OwnSlots>,
    /// True if a writer waits for the disks of other members.
    prompt: bool,
    /// What the batch would depend on if it were sealed now.
    pub(super) frontier: Frontier,
    /// False while it has only health results. These list no dependencies, so that they also reach a host that lags.
    is_dependent: bool,
    sent_us: u64,
    /// Until this time, in µs, the group waits for a commit that others ask for.
    held_until_us: u64,
    /// The previous group, if it is not sent yet.
    sealed: Option<SealedBatch>,
    /// The latest batches that were sent, oldest first. Only an ephemeral node keeps any.
    recent: VecDeque<SealedBatch>,
    recent_bytes: usize,
}

/// A finished batch of this node's ops. It takes no further ops and is in the journal, but it is signed only when it is
/// sent.
#[derive(Debug)]
struct SealedBatch {
    first: u64,
    count: usize,
    ops: Vec<u8>,
    dependencies: Dots,
    head: [u8; 32],
    prompt: bool,
}

impl OpenBatch {
    /// `clock` covers the ops that the node has at its start.
    pub fn new(slot: Slot, clock: &Clock) -> Self {
        Self {
            first: 0,
            count: 0,
            ops: OpWriter::new(slot, OwnSlots),
            prompt: false,
            frontier: Frontier::at_start(clock),
            is_dependent: false,
            sent_us: 0,
            held_until_us: 0,
            sealed: None,
            recent: VecDeque::new(),
            recent_bytes: 0,
        }
    }

    pub fn push(&mut self, dot: Dot, op: &OpRef<'_>) {
        if self.count == 0 {
            self.first = dot.seq();
        }
        self.ops.push(dot.seq(), op);
        self.count += 1;
        self.is_dependent = self.is_dependent || !is_health_result(op.document, op.key);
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

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Asks the receivers of the group to report as soon as it is on their disks.
    pub fn request_prompt_reports(&mut self) {
        self.prompt = true;
    }

    /// Lets a new group wait until this time. The ops of a group that has begun keep their earlier time.
    pub fn hold_if_empty(&mut self, until_us: u64) {
        if self.is_empty() {
            self.held_until_us = until_us;
        }
    }

    pub fn end_hold(&mut self) {
        self.held_until_us = 0;
    }

    /// The time at which the group must be sent, in µs.
    pub fn due_us(&self, limits: &Limits) -> u64 {
        if self.is_empty() { u64::MAX } else { self.held_until_us.max(self.sent_us + limits.group_us) }
    }

    /// True if the group is full or due. After an idle period, the first write is sent at once. Writes that follow
    /// quickly are grouped.
    pub fn is_due(&self, limits: &Limits, now: Now) -> bool {
        self.ops.len() >= limits.group_bytes || self.due_us(limits) <= now.mono_us
    }

    /// Turns the group into a batch, and adds it to the journal. The batch is sent with the next outputs. If the group
    /// is one large transaction, `last` is its last op, and only this op is sent. The receivers cannot apply it, but
    /// they notice the gap before it and catch up at once.
    pub(in crate::engine) fn seal(
        &mut self,
        last: Option<&OpRef<'_>>,
        own: &ReplicaIdentity,
        state: &mut State,
        config: &Config,
        out: &mut Outbox,
        now: Now,
    ) {
        let ops = std::mem::replace(&mut self.ops, OpWriter::new(own.slot, OwnSlots)).into_bytes();
        let first = self.first;
        let count = std::mem::take(&mut self.count);
        let prompt = std::mem::take(&mut self.prompt);
        let batch = Batch { replica: own.slot, first, count, signature: [0; 64], ops: &ops };
        let dependencies = self.take_dependencies(Dot::new(own.slot, batch.last()), config);
        let mut full = OpWriter::new(own.slot, FullIds { replica_table: state.replica_table() });
        for (op, seq) in OpReader::new(&batch, OwnSlots).zip(batch.first..) {
            // This node's own ops always decode.
            let Ok(op) = op else { return state.stop_journal() };
            full.push(seq, &op);
        }
        let full = full.into_bytes();
        let head = chain_hash(&state.head(own.slot).1, &own.id, batch.first, batch.count, &full);
        state.extend_chain(&batch, &full, head);
        let (first, count, ops) = match last {
            Some(last) => {
                let only = Batch { first: batch.last(), ..batch };
                (only.first, 1, only.encode_ops(std::slice::from_ref(last), OwnSlots))
            }
            None => (first, count, ops),
        };
        self.sealed = Some(SealedBatch { first, count, ops, dependencies, head, prompt });
        self.sent_us = now.mono_us;
        self.end_hold();
        out.commit.request();
        out.statistics.batches_sent += 1;
    }

    fn take_dependencies(&mut self, last: Dot, config: &Config) -> Dots {
        if std::mem::take(&mut self.is_dependent) && !config.planted(Mutant::FrontierNotSent) {
            return self.frontier.take_dependencies(last, config);
        }
        self.frontier.add_batch(last, &[]);
        Dots::new()
    }

    /// Signs and sends the sealed batch. A signature takes about 40 µs, so the commit starts before this call.
    pub(in crate::engine) fn send_sealed(
        &mut self,
        own: &ReplicaIdentity,
        tree: Option<&RelayTree>,
        state: &State,
        peers: &mut Peers,
        config: &Config,
        out: &mut Outbox,
    ) {
        let Some(sealed) = self.sealed.take() else { return };
        // Neighbours that this node does not know as members yet get its own batches too.
        let mut to = tree.map(|tree| tree.next_hops(None, &own.id.node)).unwrap_or_default();
        to.extend(peers.established_ids().filter(|id| tree.is_none_or(|tree| !tree.contains(id))));
        if !to.is_empty() {
            send_live(&LiveBatch { prompt: sealed.prompt, ..sealed.signed(own) }, &to, state, peers, config, out);
        }
        if config.expiry.is_ephemeral {
            self.keep(sealed);
        }
    }

    fn keep(&mut self, sealed: SealedBatch) {
        self.recent_bytes += sealed.ops.len();
        self.recent.push_back(sealed);
        while (self.recent.len() > RECENT_MAX || self.recent_bytes > RECENT_BYTES_MAX)
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.ops.len();
        }
    }

    /// The kept batches that a peer can apply if it has this node's ops up to `seq`.
    pub(in crate::engine) fn recent_after(
        &self,
        seq: u64,
        own: &ReplicaIdentity,
    ) -> impl Iterator<Item = LiveBatch<'_>> {
        let lacked = self.recent.iter().skip_while(move |sealed| sealed.first <= seq);
        lacked.scan(seq + 1, |next, sealed| {
            let is_next = sealed.first == *next;
            *next = sealed.first + sealed.count as u64;
            is_next.then(|| sealed.signed(own))
        })
    }
}

impl SealedBatch {
    fn signed(&self, own: &ReplicaIdentity) -> LiveBatch<'_> {
        let Self { first, count, ref ops, ref head, .. } = *self;
        let batch = Batch { replica: own.slot, first, count, signature: own.keys.sign(head), ops };
        LiveBatch { batch, dependencies: self.dependencies.clone(), prompt: false }
    }
}

/// Sends a batch to the nodes in `to`. Skips nodes that have no link or must catch up. Returns the number of receivers.
pub(super) fn send_live(
    live: &LiveBatch<'_>,
    to: &[NodeId],
    state: &State,
    peers: &mut Peers,
    config: &Config,
    out: &mut Outbox,
) -> u64 {
    let last = Dot::new(live.batch.replica, live.batch.last());
    let encoded = LazyCell::new(|| {
        let message = Message::Batch(live.clone());
        (message.slots(), Arc::<[u8]>::from(message.encode()))
    });
    let mut sent = 0;
    for peer in to {
        let shed = config.hooks.takes_rare_path();
        let link = peers.link_mut(peer).filter(|link| link.takes_live_batches());
        if !shed && let Some(link) = link {
            let (named, message) = &*encoded;
            link.on_batch_sent(last, message.len());
            if live.prompt {
                link.probing.expect_answer();
            }
            out.statistics.windows_closed += u64::from(link.lagging);
            link.wire.send_bytes((*peer, link.id), named, message.clone(), state.replica_table(), out);
            sent += 1;
        }
    }
    sent
}

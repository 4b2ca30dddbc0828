//! The buffer for causal delivery. A received batch is *parked* here while this node lacks an op that it depends on.
//!
//! Mostly that op is on its way, and the batch waits for a millisecond. If the op does not come, for example because the
//! link to its writer is down, this node pulls it from a peer. A batch may be dropped, because a later catch-up brings
//! its ops. But it is never applied without its dependencies.

use std::collections::{BTreeMap, BTreeSet};

use crate::clock::{Clock, Dot, NodeId, Slot};
use crate::document::batch::{Batch, Dots};
use crate::engine::context::LinkContext;
use crate::engine::sync::Synchronizer;
use crate::engine::{Config, Liveness, Mutant};

/// The time after which a node pulls what a parked batch waits for, in ms. On healthy links, up to a sixth of all
/// batches are parked for a moment, so an immediate pull would cause a storm.
const WAIT_MS: u64 = 100;
/// The same if the op should still come by gossip, in ms. It allows for a lost packet or a busy peer.
const WAIT_FOR_GOSSIP_MS: u64 = 700;
/// The least time between two such pulls, in ms. For the same batch, it doubles with each pull.
const PULL_PAUSE_MS: u64 = 250;
/// The interval at which the node looks at the parked batches, in ms.
const CHECK_MS: u64 = 50;
/// A batch is dropped after this time, in ms. Its dependency may have been lost in a crash.
const EXPIRY_MS: u64 = 10_000;

/// The received batches that cannot be applied yet. Each is known by its first dot.
#[derive(Debug, Default)]
pub struct ParkedBatches {
    batches: BTreeMap<Dot, ParkedBatch>,
    bytes: usize,
    /// The batches by the dot that they wait for.
    waiting: BTreeSet<(Dot, Dot)>,
    /// The other batches, whose dot has arrived. They may still lack another one.
    woken: BTreeSet<Dot>,
    /// The time of the next look at the batches, in ms. `None` if no batch of a peer is parked.
    check_ms: Option<u64>,
    /// No pull starts before this time, in ms.
    pull_ms: u64,
    /// The latest batch of each replica that this node has forwarded along the tree.
    pub(super) forwarded: Clock,
}

/// A batch that waits for the ops that it depends on. Its ops contain the slots of this node.
#[derive(Debug)]
pub(super) struct ParkedBatch {
    pub count: usize,
    pub signature: [u8; 64],
    pub ops: Vec<u8>,
    pub dependencies: Dots,
    /// The peer that sent it, or this node if it comes from the disk.
    pub from: NodeId,
    /// A dot that the clock must cover first. If that is the batch's own last dot, it waits for the end of a catch-up.
    pub awaited: Dot,
    pub parked_ms: u64,
    /// The number of pulls that it has caused.
    pub pulls: u32,
}

impl ParkedBatch {
    pub fn batch(&self, first: Dot) -> Batch<'_> {
        let Self { count, signature, ref ops, .. } = *self;
        Batch { replica: first.slot(), first: first.seq(), count, signature, ops }
    }

    fn bytes(&self) -> usize {
        self.ops.len() + size_of_val(self.dependencies.as_slice())
    }

    /// True if it is time to pull the awaited op.
    fn is_overdue(&self, first: Dot, cx: &LinkContext<'_>) -> bool {
        let wait_ms = if self.may_come_by_gossip(first, cx) { WAIT_FOR_GOSSIP_MS } else { WAIT_MS };
        let backoff_ms = PULL_PAUSE_MS * ((1 << self.pulls.min(16)) - 1);
        cx.now.mono_ms() >= self.parked_ms + wait_ms + backoff_ms
    }

    fn may_come_by_gossip(&self, first: Dot, cx: &LinkContext<'_>) -> bool {
        let slot = self.awaited.slot();
        let writer = cx.state.replica_table().id(slot);
        let is_linked = cx.peers.get(&writer.node).is_some_and(|peer| {
            peer.replica == Some(*writer) && peer.established().is_some() && peer.liveness == Liveness::Alive
        });
        // The batches of one replica keep their order on a link, so an earlier one cannot follow.
        let has_route = cx.membership.tree().is_some() || is_linked && slot != first.slot();
        has_route && cx.fences.barring_state(slot, self.awaited.seq()).is_none()
    }

    /// The peer to pull from. The author has the awaited op, unless it has crashed since. A relay may not have it yet.
    fn source(&self, first: Dot, cx: &LinkContext<'_>) -> Option<NodeId> {
        let table = cx.state.replica_table();
        let author = table.id(first.slot()).node;
        let reporters = cx.peers.iter().filter(|(_, peer)| peer.durable.covers(self.awaited)).map(|(id, _)| *id);
        let mut sources = Vec::from_iter([author].into_iter().chain(reporters).chain([self.from]));
        sources.retain(|id| cx.peers.established(id).is_some() && !cx.fences.is_fenced(table, id));
        sources.sort_by_key(|id| cx.peers.is_slow(id, cx.now));
        sources.dedup();
        sources.get(self.pulls as usize % sources.len().max(1)).copied()
    }
}

impl ParkedBatches {
    pub fn len(&self) -> usize {
        self.batches.len()
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if some batches wait only for the next step.
    pub(in crate::engine) fn has_backlog(&self) -> bool {
        !self.woken.is_empty()
    }

    /// The time for [`ParkedBatches::pull_dependencies`], in µs.
    pub(in crate::engine) fn due_us(&self) -> u64 {
        self.check_ms.filter(|_| !self.is_empty()).map_or(u64::MAX, |ms| ms * 1_000)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Batch<'_>> {
        self.batches.iter().map(|(first, parked)| parked.batch(*first))
    }

    /// The sender of the first parked batch that has the op `seq` or a later one, and the op that this batch waits for.
    pub(in crate::engine) fn first_from(&self, slot: Slot, seq: u64) -> Option<(NodeId, Dot)> {
        let mut batches = self.batches.range(Dot::new(slot, 0)..=Dot::new(slot, Dot::SEQ_MAX));
        let (_, parked) = batches.find(|(first, parked)| parked.batch(**first).last() >= seq)?;
        Some((parked.from, parked.awaited))
    }

    /// The time at which the first parked batch of a replica has arrived, in ms.
    pub(super) fn waits_since_ms(&self, slot: Slot) -> Option<u64> {
        let (_, first) = self.batches.range(Dot::new(slot, 0)..=Dot::new(slot, Dot::SEQ_MAX)).next()?;
        Some(first.parked_ms)
    }

    /// True if a parked batch ends with this op.
    pub(super) fn has_batch_until(&self, last: Dot) -> bool {
        let before = self.batches.range(Dot::new(last.slot(), 0)..=last).next_back();
        before.is_some_and(|(first, parked)| parked.batch(*first).last() == last.seq())
    }

    /// Returns `Some(true)` if the batch is new, and `None` if it would exceed a limit.
    pub(super) fn insert(&mut self, first: Dot, batch: ParkedBatch, config: &Config) -> Option<bool> {
        if self.batches.contains_key(&first) {
            return Some(false);
        }
        let fits =
            self.len() < config.limits.parked_batches && self.bytes + batch.bytes() <= config.limits.parked_bytes;
        if !fits && !config.planted(Mutant::ParkingUnbounded) {
            return None;
        }
        if self.is_empty() || self.check_ms.is_none() {
            self.check_ms = Some(batch.parked_ms + WAIT_MS);
        }
        self.bytes += batch.bytes();
        self.waiting.insert((batch.awaited, first));
        self.batches.insert(first, batch);
        Some(true)
    }

    fn remove(&mut self, first: Dot) -> Option<ParkedBatch> {
        let batch = self.batches.remove(&first)?;
        self.bytes -= batch.bytes();
        self.waiting.remove(&(batch.awaited, first));
        self.woken.remove(&first);
        Some(batch)
    }

    /// Removes a batch whose awaited dot has arrived.
    pub(super) fn take_woken(&mut self, config: &Config) -> Option<(Dot, ParkedBatch)> {
        let first = *if config.hooks.takes_rare_path() { self.woken.last() } else { self.woken.first() }?;
        Some((first, self.remove(first)?))
    }

    /// Call this when the clock has reached `last`.
    pub(super) fn wake_until(&mut self, last: Dot) {
        let reached = (Dot::new(last.slot(), 0), Dot(0))..=(last, Dot(u64::MAX));
        self.woken.extend(self.waiting.extract_if(reached, |_| true).map(|(_, first)| first));
    }

    /// Lets the node try all batches of one replica again.
    pub(super) fn wake_batches_of(&mut self, slot: Slot) {
        self.woken.extend(self.waiting.extract_if(.., |(_, first)| first.slot() == slot).map(|(_, first)| first));
    }

    /// Call this at the end of a catch-up.
    pub(in crate::engine) fn wake_all(&mut self) {
        self.woken.extend(std::mem::take(&mut self.waiting).into_iter().map(|(_, first)| first));
    }

    /// Starts a catch-up for a batch that has waited too long, and drops those for which no catch-up has helped.
    pub(in crate::engine) fn pull_dependencies(&mut self, sync: &mut Synchronizer, cx: &mut LinkContext<'_>) {
        let now_ms = cx.now.mono_ms();
        if self.check_ms.is_none_or(|ms| now_ms < ms) {
            return;
        }
        // A running catch-up may bring what the old batches wait for.
        if !sync.puller().is_running() && !self.has_backlog() {
            self.drop_expired(cx);
        }
        let own = cx.own.id.node;
        self.check_ms = self.batches.values().any(|parked| parked.from != own).then_some(now_ms + CHECK_MS);
        if now_ms < self.pull_ms || self.has_backlog() || cx.config.planted(Mutant::NeverAskedAgain) {
            return;
        }
        // The later batches of a replica wait for its first one.
        let mut previous = None;
        let firsts = self.batches.iter_mut().filter(|(first, _)| previous.replace(first.slot()) != Some(first.slot()));
        let overdue = firsts.filter(|(first, parked)| parked.from != own && parked.is_overdue(**first, cx));
        let Some((first, parked)) = overdue.min_by_key(|(_, parked)| (parked.pulls, parked.parked_ms)) else { return };
        if cx.config.planted(Mutant::AppliedOnTimeout) {
            let first = *first;
            parked.dependencies.clear();
            return self.wake_batches_of(first.slot());
        }
        match parked.source(*first, cx) {
            Some(peer) if sync.pull_at_once(peer, cx) => self.pull_ms = now_ms + PULL_PAUSE_MS,
            Some(_) => return,
            None => {}
        }
        parked.pulls += 1;
    }

    /// Batches from the disk stay, because no peer may have them.
    fn drop_expired(&mut self, cx: &mut LinkContext<'_>) {
        let has_expired =
            |parked: &ParkedBatch| parked.from != cx.own.id.node && cx.now.mono_ms() >= parked.parked_ms + EXPIRY_MS;
        let expired = Vec::from_iter(self.batches.iter().filter(|(_, it)| has_expired(it)).map(|(first, _)| *first));
        for first in expired {
            self.remove(first);
            cx.out.statistics.batches_dropped += 1;
        }
    }
}

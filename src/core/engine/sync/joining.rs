//! Joins the cells of a catch-up to the state, once the last chunk has arrived. Each step of the replica does one
//! *slice* of this work, so the node goes on reading, writing and voting. A small catch-up needs only one slice.
//!
//! The state hides the slices from readers until the last one. See [`slices`](crate::engine::state::slices).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::flow_control::CatchUpProgress;
use super::pull::{Pull, SenderSnapshotInfo};
use super::request_clock::detect_cloned_node;
use super::staged::StagingBuffer;
use super::unsent::LateShares;
use crate::clock::{Clock, HybridTime, NodeId, ReplicaId, Slot};
use crate::document::batch::Dots;
use crate::engine::context::DataContext;
use crate::engine::members::fence::Fence;
use crate::engine::message::chunk::{StagedCell, for_each_document};
use crate::engine::state::join::{ComparisonScope, DeadEntries};
use crate::engine::state::slices::Joiner;
use crate::engine::state::{JoinStage, State};
use crate::engine::work::WorkBudget;
use crate::engine::{Event, Mutant};

/// To join one cell takes as long as to visit this many documents.
const CELL_COST: usize = 4;

/// A catch-up whose cells have all arrived, and that is being joined to the state.
#[derive(Debug)]
pub(in crate::engine) struct Join {
    peer: NodeId,
    /// The peer had the data of the cluster before the session began.
    has_data: bool,
    started_ms: u64,
    /// The latest stamp of all ops in the sender's snapshot.
    latest: HybridTime,
    frontier: Option<Dots>,
    /// The cells of this session and of earlier ones, until they are in `staged`.
    unmerged: Option<[StagingBuffer; 2]>,
    /// The cells that are not joined yet.
    staged: StagingBuffer,
    /// The number and the size of all staged cells.
    cells: usize,
    bytes: usize,
    walk: DocumentWalk,
    delayed_fences: BTreeMap<ReplicaId, Fence>,
    /// Empty unless the sender is the old store of a forgotten host.
    pub(super) late_shares: LateShares,
}

/// Joins one document after the other, in the order of their names.
#[derive(Debug)]
struct DocumentWalk {
    sender: SenderSnapshotInfo,
    /// This node's clock when it requested the session.
    request_clock: Clock,
    /// The scope of the comparison of the states, and the hashes of the entries that only this side has.
    compared: Option<(ComparisonScope, BTreeSet<u64>)>,
    /// The name of the last document that was joined.
    last: String,
    is_done: bool,
    /// The number of entries that the comparison has removed.
    dead: usize,
    /// The latest time of each replica's new ops, in ms. `None` if no other replica of this node has new ops.
    written_ms: Option<BTreeMap<Slot, u64>>,
    /// The latest stamp of the joined entries that is not after `trusted_until_ms`.
    latest_trusted: HybridTime,
    /// A later stamp comes from a wrong clock.
    trusted_until_ms: u64,
}

/// What one slice of a join has reached. The replica reacts to it in the order of the fields.
#[derive(Debug, Default)]
pub(in crate::engine) struct SliceOutcome {
    /// The shares of counters to take over. They come in the slice that reveals the join.
    pub late_shares: LateShares,
    /// The documents of which watchers must be told. They all come in that slice.
    pub changed: Vec<Arc<str>>,
    /// The fences that had to wait for that slice.
    pub fences: BTreeMap<ReplicaId, Fence>,
    pub finished: Option<FinishedCatchUp>,
}

/// The result of a catch-up that has ended.
#[derive(Debug)]
pub(in crate::engine) struct FinishedCatchUp {
    /// The peer had the data of the cluster.
    pub has_data: bool,
    pub event: Event,
}

impl Join {
    /// See [`Joiner::begin`] for `is_urgent`. Returns `None` if the sender has not announced its snapshot.
    pub fn begin(pull: Pull, is_urgent: fn(&str) -> bool, cx: &mut DataContext<'_>) -> Option<Self> {
        let Pull {
            peer, has_data, started_ms, latest, frontier, request_clock, compared, staged, reused, start, ..
        } = pull;
        let sender = start?;
        cx.link_context().flush_open_batch();
        Joiner(cx.state).begin(is_urgent);
        let is_other_self = |slot| cx.state.replica_table().id(slot).node == cx.own.id.node && slot != cx.own.slot;
        let may_be_cloned = sender.clock.above(cx.state.clock()).any(|(slot, _)| is_other_self(slot));
        let written_ms = may_be_cloned.then(BTreeMap::new);
        let walk = DocumentWalk {
            sender,
            request_clock,
            compared,
            last: String::new(),
            is_done: false,
            dead: 0,
            written_ms,
            latest_trusted: HybridTime(0),
            trusted_until_ms: cx.now.wall_ms + cx.config.max_clock_skew_ms,
        };
        let cells = staged.len() + reused.len();
        let bytes = staged.bytes() + reused.bytes();
        let (staged, unmerged) = match (staged.len(), reused.len()) {
            (_, 0) => (staged, None),
            (0, _) => (reused, None),
            _ => (StagingBuffer::default(), Some([staged, reused])),
        };
        let delayed_fences = BTreeMap::new();
        Some(Self {
            peer,
            has_data,
            started_ms,
            latest,
            frontier,
            unmerged,
            staged,
            cells,
            bytes,
            walk,
            delayed_fences,
            late_shares: LateShares::new(),
        })
    }

    /// The sender, and the size of its cells.
    pub fn source(&self) -> (NodeId, usize) {
        (self.peer, self.bytes)
    }

    pub fn progress(&self) -> CatchUpProgress {
        let joined = if self.unmerged.is_some() { 0 } else { self.cells - self.staged.len() };
        CatchUpProgress {
            peer: Some(self.peer),
            received_bytes: self.bytes as u64,
            left_bytes: Some(0),
            left_ms: None,
            joined_cells: Some((joined as u64, self.cells as u64)),
        }
    }

    /// Keeps a fence that would have barred this catch-up, and returns any other. A join cannot be undone, so it counts
    /// as earlier than the fence. No other op of a peer is applied meanwhile.
    pub fn delay_fence(&mut self, replica: ReplicaId, fence: Fence, state: &State) -> Option<Fence> {
        let seq_in = |clock: &Clock| state.replica_table().slot(&replica).map_or(0, |slot| clock.get(slot));
        let seq = seq_in(&self.walk.sender.clock);
        if replica.node != self.peer || seq <= seq_in(state.clock()) || !fence.bars(seq) {
            return Some(fence);
        }
        if self.delayed_fences.get(&replica).is_none_or(|delayed| delayed.version < fence.version) {
            self.delayed_fences.insert(replica, fence);
        }
        None
    }

    /// Does one slice.
    pub fn advance(&mut self, cx: &mut DataContext<'_>) -> SliceOutcome {
        let budget = &mut WorkBudget::of_step(&cx.config.limits);
        let mut outcome = SliceOutcome::default();
        if cx.state.join_stage() == Some(JoinStage::Hidden) {
            let mut joiner = Joiner(cx.state);
            let is_ready = self.merge(budget)
                && (self.walk.is_done || joiner.hide(|joiner| self.join_documents(joiner, budget)))
                && joiner.index_dots(budget)
                && (cx.config.planted(Mutant::FloorStays) || joiner.raise_floor(&self.walk.sender.floor, budget));
            if !is_ready {
                return outcome;
            }
            outcome.late_shares = std::mem::take(&mut self.late_shares);
            outcome.changed = self.reveal(cx);
            outcome.fences = std::mem::take(&mut self.delayed_fences);
        }
        if Joiner(cx.state).release(budget) {
            outcome.finished = Some(self.finish(cx));
        }
        outcome
    }

    /// Returns true once `staged` has all cells.
    fn merge(&mut self, budget: &mut WorkBudget) -> bool {
        while budget.has_remaining()
            && let Some([ours, theirs]) = &mut self.unmerged
        {
            let before = self.staged.len();
            if !self.staged.merge_block(ours, theirs) {
                self.unmerged = None;
                self.cells = self.staged.len();
                self.bytes = self.staged.bytes();
            }
            budget.spend(self.staged.len() - before);
        }
        self.unmerged.is_none()
    }

    /// Returns true after the last document.
    fn join_documents(&mut self, joiner: &mut Joiner<'_>, budget: &mut WorkBudget) -> bool {
        let Self { staged, walk, .. } = self;
        loop {
            let Some(block) = staged.block(0) else { break };
            let last = walk.last.clone();
            let mut is_in_budget = true;
            for_each_document(block.skip_while(|(name, _)| *name <= &*last), |name, cells| {
                is_in_budget =
                    is_in_budget && walk.join_unmentioned(Some(name), joiner, budget) && budget.has_remaining();
                if is_in_budget {
                    walk.join_document(name, cells, joiner, budget);
                }
            });
            if !is_in_budget {
                return false;
            }
            staged.consume_block(|_, _| ());
        }
        walk.is_done = walk.join_unmentioned(None, joiner, budget);
        walk.is_done
    }

    /// Shows the cells and merges the clocks, in one step (rule R2).
    fn reveal(&mut self, cx: &mut DataContext<'_>) -> Vec<Arc<str>> {
        cx.link_context().flush_open_batch();
        for (replica, at_ms) in self.walk.written_ms.take().into_iter().flatten() {
            detect_cloned_node(replica, at_ms, &mut cx.link_context());
        }
        // The next own write follows these ops, also in the history.
        let _ = cx.hybrid.observe(self.walk.latest_trusted, cx.now.wall_ms);
        if !cx.config.planted(Mutant::JoinSkipsFrontier) {
            cx.open_batch.frontier.add_catch_up(cx.state.clock(), &self.walk.sender.clock, self.frontier.as_deref());
        }
        let changed = Joiner(cx.state).reveal();
        cx.state.join_clock(&self.walk.sender.clock, &self.walk.sender.heads, self.latest);
        cx.arrivals.record_catch_up(cx.state.clock(), cx.now);
        if cx.config.planted(Mutant::ClockNotOfSnapshot)
            && let Some(peer) = cx.peers.get(&self.peer)
        {
            cx.state.join_clock(&peer.durable, &[], self.latest);
        }
        changed
    }

    fn finish(&self, cx: &mut DataContext<'_>) -> FinishedCatchUp {
        let cells = self.cells + self.walk.dead;
        cx.fences.forget_covered(cx.state.clock(), cx.out);
        cx.out.commit.request();
        cx.out.statistics.cells_pulled += cells as u64;
        cx.out.statistics.bytes_pulled += self.bytes as u64;
        let took_ms = cx.now.mono_ms().saturating_sub(self.started_ms);
        let complete = self.walk.visits_all();
        let event = Event::CaughtUp { peer: self.peer, cells, bytes: self.bytes, complete, took_ms };
        FinishedCatchUp { has_data: self.has_data, event }
    }
}

impl DocumentWalk {
    /// True if the catch-up also concerns the documents that the sender has not mentioned.
    fn visits_all(&self) -> bool {
        self.sender.complete || self.compared.is_some()
    }

    /// Joins this node's documents up to `before`, of which the sender has sent no cell. Returns false if the budget
    /// was too small.
    fn join_unmentioned(&mut self, before: Option<&str>, joiner: &mut Joiner<'_>, budget: &mut WorkBudget) -> bool {
        while self.visits_all() {
            let next = joiner.0.documents_from(Bound::Excluded(&self.last)).next().map(|(name, _)| name.clone());
            let Some(name) = next.filter(|name| before.is_none_or(|before| &**name < before)) else { break };
            if !budget.has_remaining() {
                return false;
            }
            self.join_document(&name, &[], joiner, budget);
        }
        true
    }

    fn join_document(
        &mut self,
        name: &str,
        cells: &[StagedCell<'_>],
        joiner: &mut Joiner<'_>,
        budget: &mut WorkBudget,
    ) {
        let own = joiner.0.document(name).filter(|_| self.visits_all());
        budget.spend(1 + CELL_COST * cells.len() + own.map_or(0, |document| document.cells().count()));
        let entries = cells.iter().flat_map(|cell| &cell.entries).map(|staged| staged.entry);
        for entry in entries.filter(|entry| !joiner.0.clock().covers(entry.dot) && !entry.at.is_raised()) {
            if entry.at.ms() <= self.trusted_until_ms {
                self.latest_trusted = self.latest_trusted.max(entry.at);
            }
            if let Some(written_ms) = &mut self.written_ms {
                let at_ms = written_ms.entry(entry.dot.slot()).or_default();
                *at_ms = entry.at.ms().max(*at_ms);
            }
        }
        let entries_before = joiner.entry_count();
        joiner.join_document(name, cells, &self.sender.clock, self.sender.complete);
        if let Some((scope, hashes)) = &self.compared
            && !joiner.0.planted(Mutant::ReconcileForgets)
        {
            let dead = DeadEntries { scope, hashes, asked: &self.request_clock, theirs: &self.sender.clock };
            self.dead += joiner.remove_dead(name, cells, &dead);
        }
        // A removal costs as much as a cell that was sent.
        budget.spend(CELL_COST * entries_before.saturating_sub(joiner.entry_count()));
        name.clone_into(&mut self.last);
    }
}

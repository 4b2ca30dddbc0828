//! The receiving side of a catch-up: an anti-entropy session in which this node fetches what it lacks from a peer, and
//! applies it atomically (rule R2).
//!
//! Chunks are *staged* (buffered) until the last one has arrived. Then they are [joined](super::joining) to the current
//! state, and readers see all of them at once. If the link breaks and comes back in time, the session continues at the
//! same chunk. Otherwise the next session can [`reuse`](super::reuse) the cells.
//!
//! A repair compares the states first. A catch-up compares them only if tombstones may be missing. See
//! [`reconcile`](super::reconcile).

use std::collections::BTreeSet;

use super::flow_control::ThroughputMeter;
use super::joining::Join;
use super::puller::Puller;
use super::reconcile::Reconciliation;
use super::request_clock::{clock_for_request, detect_rollback};
use super::reuse::ReuseProgress;
use super::staged::StagingBuffer;
use super::unsent::{UnsentRefusal, UnsentWrites};
use crate::clock::{Clock, HybridTime, NodeId, ReplicaId};
use crate::document::batch::{Dots, PeerSlots};
use crate::document::codec::DecodeError;
use crate::engine::context::{DataContext, LinkContext};
use crate::engine::fingerprint::ShardSet;
use crate::engine::message::chunk::read_cells;
use crate::engine::message::{ClockEntry, Message, SyncGoal, SyncMode};
use crate::engine::state::join::{ComparisonScope, RepairMode};
use crate::engine::state::slices::Joiner;
use crate::engine::{LinkId, Mutant, Now};

/// Why this node pulls from a peer: to catch up on ops that it has missed, or to repair shards in which the self-check
/// has found a divergence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::engine) enum PullPurpose {
    CatchUp,
    Repair(ShardSet, RepairMode),
}

/// The receiver's state of one anti-entropy session, which is a catch-up or a repair: the peer, the phase, and the
/// cells that have arrived so far.
#[derive(Debug)]
pub(in crate::engine) struct Pull {
    pub peer: NodeId,
    pub purpose: PullPurpose,
    /// The peer's process. If that process ends, its snapshot is lost and the session cannot be resumed.
    replica: Option<ReplicaId>,
    /// `None` while the link is down and the session waits for it.
    pub link: Option<LinkId>,
    /// The peer had the data of the cluster before this session began.
    pub has_data: bool,
    pub session: u64,
    /// This node's clock when it requested the session.
    pub request_clock: Clock,
    pub start: Option<SenderSnapshotInfo>,
    /// The latest stamp of all ops in the sender's snapshot.
    pub latest: HybridTime,
    /// The [frontier](crate::engine::frontier) of that snapshot, if the sender has listed it.
    pub frontier: Option<Dots>,
    pub phase: PullPhase,
    /// True if the request said that this node has kept cells from an interrupted catch-up.
    has_kept: bool,
    /// The scope of the comparison, and the hashes of the entries that only this side has.
    pub compared: Option<(ComparisonScope, BTreeSet<u64>)>,
    /// The cells that this session has brought.
    pub staged: StagingBuffer,
    /// The cells of earlier sessions that are also in this snapshot.
    pub reused: StagingBuffer,
    /// The size of the pieces of the next cell.
    begun_bytes: usize,
    /// The number of chunks that have arrived.
    chunks: u32,
    /// The sender's estimate in its latest chunk.
    pub left_bytes: Option<u64>,
    pub started_ms: u64,
    pub touched_ms: u64,
}

/// The phases of an anti-entropy session at the receiver, in their order. Most sessions skip the two comparisons, and
/// go straight from the request to receiving cells.
#[derive(Debug)]
pub(in crate::engine) enum PullPhase {
    Asked,
    /// The two states are compared.
    Reconciling(Reconciliation),
    /// The kept cells are compared with the snapshot.
    Reusing(ReuseProgress),
    Receiving(ThroughputMeter),
}

impl PullPhase {
    pub fn receiving(now: Now) -> Self {
        Self::Receiving(ThroughputMeter { since_ms: now.mono_ms(), bytes: 0 })
    }
}

/// What the sender has announced at the start of a catch-up: the vector clock of its snapshot, the heads of its hash
/// chains, and its collection floor (the clock up to which it may have deleted tombstones). The receiver merges them
/// into its own when the catch-up ends.
#[derive(Debug)]
pub(in crate::engine) struct SenderSnapshotInfo {
    /// The sender sends every cell that it has.
    pub complete: bool,
    pub clock: Clock,
    pub heads: Vec<ClockEntry>,
    pub floor: Clock,
}

impl PullPurpose {
    /// The shards to repair.
    fn shards(&self) -> Option<&ShardSet> {
        if let Self::Repair(shards, _) = self { Some(shards) } else { None }
    }
}

impl Pull {
    /// True if the session can continue after its link broke. A repair or an unfinished comparison must start again.
    fn resumable(&self) -> bool {
        self.purpose == PullPurpose::CatchUp && matches!(self.phase, PullPhase::Receiving(_))
    }

    pub fn bytes(&self) -> usize {
        self.staged.bytes() + self.reused.bytes() + self.begun_bytes
    }

    /// The speed at which the cells arrive, or 0 before the first one.
    pub fn bytes_per_s(&self, now: Now) -> u64 {
        match self.phase {
            PullPhase::Receiving(arrived) => arrived.bytes_per_s(now.mono_ms()),
            _ => 0,
        }
    }

    /// Counts a chunk of this size. Returns false, and changes nothing, unless the session waits for this chunk.
    pub fn accept_chunk(&mut self, index: u32, bytes: usize) -> bool {
        let (PullPhase::Receiving(arrived), true) = (&mut self.phase, self.chunks == index) else { return false };
        arrived.bytes += bytes as u64;
        true
    }

    /// Moves to the next phase once the sender knows which cells belong to the session: to the comparison of the kept
    /// cells if there are any, or else to receiving.
    pub fn expect_cells(&mut self, now: Now) {
        self.phase = if self.has_kept { PullPhase::Reusing(ReuseProgress::new()) } else { PullPhase::receiving(now) };
    }
}

impl Puller {
    pub(super) fn start_pull(&mut self, cx: &mut LinkContext<'_>) {
        // A session that waits for its link does not hold up others.
        if self.is_running() || self.awaits_parked || cx.now.mono_ms() < self.paused_until_ms {
            return;
        }
        while let Some((peer, purpose)) = self.take_next_session(cx) {
            let Some(known) = cx.peers.get(&peer) else { continue };
            let Some(link) = known.established() else { continue };
            return self.request_session(peer, purpose, known.replica, link.id, cx);
        }
    }

    /// Asks a peer to continue the interrupted catch-up, or else to begin a new session.
    fn request_session(
        &mut self,
        peer: NodeId,
        purpose: PullPurpose,
        replica: Option<ReplicaId>,
        link: LinkId,
        cx: &mut LinkContext<'_>,
    ) {
        cx.flush_open_batch();
        // Only the process that began a session has its snapshot.
        let interrupted = self.current.take_if(|pull| {
            purpose == PullPurpose::CatchUp && pull.peer == peer && pull.replica == replica && pull.resumable()
        });
        let (goal, pull) = if let Some(mut pull) = interrupted {
            pull.link = Some(link);
            pull.touched_ms = cx.now.mono_ms();
            pull.phase = PullPhase::receiving(cx.now);
            (SyncGoal::Resume { chunk: pull.chunks }, pull)
        } else {
            // This comes first, because it can add to the kept cells, which the new request names.
            self.abandon_pull(cx);
            let goal = match purpose.shards() {
                Some(shards) => SyncGoal::Repair(shards.clone()),
                None => SyncGoal::CatchUp { kept_until: self.kept.cells.last().cloned() },
            };
            (goal, self.new_pull(peer, purpose, replica, link, cx))
        };
        let message = Message::SyncRequest { session: pull.session, goal, clock: clock_for_request(false, cx) };
        self.current = Some(pull);
        cx.out.statistics.pulls += 1;
        cx.send(peer, &message);
    }

    fn new_pull(
        &mut self,
        peer: NodeId,
        purpose: PullPurpose,
        replica: Option<ReplicaId>,
        link: LinkId,
        cx: &LinkContext<'_>,
    ) -> Pull {
        self.next_session = self.next_session.wrapping_add(1);
        Pull {
            peer,
            has_kept: purpose == PullPurpose::CatchUp && self.kept.cells.len() > 0,
            purpose,
            replica,
            link: Some(link),
            has_data: cx.peers.established(&peer).is_some_and(|link| link.has_data),
            session: self.next_session,
            request_clock: cx.state.clock().clone(),
            start: None,
            latest: HybridTime(0),
            frontier: None,
            phase: PullPhase::Asked,
            compared: None,
            staged: StagingBuffer::default(),
            reused: StagingBuffer::default(),
            begun_bytes: 0,
            chunks: 0,
            left_bytes: None,
            started_ms: cx.now.mono_ms(),
            touched_ms: cx.now.mono_ms(),
        }
    }

    /// Begins the join of a forgotten host's writes, in place of the current session.
    pub(super) fn join_unsent(
        &mut self,
        writes: UnsentWrites,
        is_urgent: fn(&str) -> bool,
        cx: &mut DataContext<'_>,
    ) -> Result<(), UnsentRefusal> {
        if self.join.is_some() {
            return Err(UnsentRefusal::Outdated);
        }
        writes.check(cx)?;
        self.abandon_pull(&mut cx.link_context());
        let late_shares = writes.late_shares();
        let UnsentWrites { sender, latest, staged, .. } = writes;
        let own = cx.own.id.node;
        let pull = self.new_pull(own, PullPurpose::CatchUp, None, LinkId(0), &cx.link_context());
        self.join = Join::begin(Pull { start: Some(sender), latest, staged, ..pull }, is_urgent, cx);
        if let Some(join) = &mut self.join {
            join.late_shares = late_shares;
        }
        Ok(())
    }

    /// The current session, if it has this peer and this number.
    pub(super) fn pull_mut(&mut self, peer: NodeId, session: u64) -> Option<&mut Pull> {
        self.current.as_mut().filter(|pull| pull.peer == peer && pull.session == session)
    }

    pub(super) fn on_sync_start(
        &mut self,
        peer: NodeId,
        session: u64,
        mode: SyncMode,
        entries: &[ClockEntry],
        floor: Clock,
        cx: &mut LinkContext<'_>,
    ) {
        for entry in entries {
            detect_rollback(peer, entry.slot, entry.seq, cx);
        }
        let present = cx.config.planted(Mutant::DifferenceFromPresent).then(|| cx.state.clock().clone());
        let whole = cx.config.planted(Mutant::PartialTakenForWhole);
        let Some(pull) = self.pull_mut(peer, session).filter(|pull| pull.start.is_none()) else { return };
        // An op that has arrived since the request must not count as one that the sender has removed.
        let mut clock = present.unwrap_or_else(|| pull.request_clock.clone());
        entries.iter().for_each(|entry| clock.set(entry.slot, entry.seq));
        let complete = mode == SyncMode::Complete || whole;
        pull.touched_ms = cx.now.mono_ms();
        if mode == SyncMode::Compare {
            let mut meet = pull.request_clock.clone();
            meet.meet(&clock);
            let shards = pull.purpose.shards().cloned();
            let tombstones_above = shards.is_none().then(|| floor.clone());
            let scope = ComparisonScope { salt: session, meet, tombstones_above, shards };
            pull.compared = Some((scope, BTreeSet::new()));
        }
        pull.start = Some(SenderSnapshotInfo { complete, clock, heads: entries.to_vec(), floor });
        cx.out.statistics.pulls_full += u64::from(mode != SyncMode::Incremental || whole);
        if self.current.as_ref().is_some_and(|pull| is_barred(pull, cx)) {
            self.abandon_pull(cx);
            self.start_pull(cx);
            return;
        }
        let Some(pull) = &mut self.current else { return };
        match &pull.compared {
            Some(_) => pull.phase = PullPhase::Reconciling(Reconciliation::new(&cx.state)),
            None => pull.expect_cells(cx.now),
        }
        self.reconcile(cx);
    }

    pub(super) fn on_sync_chunk(
        &mut self,
        peer: NodeId,
        session: u64,
        (index, left_bytes): (u32, u64),
        body: &[u8],
        table: &PeerSlots,
        cx: &mut LinkContext<'_>,
    ) -> Result<(), DecodeError> {
        if !self.pull_mut(peer, session).is_some_and(|pull| pull.accept_chunk(index, body.len())) {
            return Ok(());
        }
        // A peer that sends empty chunks could keep the session open for ever. Only the last chunk may be empty.
        if body.is_empty() && left_bytes > 0 {
            return Err(DecodeError::Bounds("the cells of a chunk"));
        }
        self.stage_cells(body, table).map_err(|error| self.on_bad_chunk(error, cx))?;
        self.on_chunk_staged(left_bytes, 0, cx);
        Ok(())
    }

    /// Checks the cells now, so that the join at the end cannot fail half-way.
    pub(super) fn stage_cells(&mut self, cells: &[u8], table: &PeerSlots) -> Result<(), DecodeError> {
        let Some(pull) = &mut self.current else { return Ok(()) };
        read_cells(cells, table).try_for_each(|cell| {
            let (document, cell) = cell?;
            if pull.staged.push(document, &cell) { Ok(()) } else { Err(DecodeError::Bounds("the order of cells")) }
        })
    }

    /// Ends the current session, and keeps none of its cells.
    pub(super) fn on_bad_chunk(&mut self, error: DecodeError, cx: &mut LinkContext<'_>) -> DecodeError {
        self.current = None;
        cx.out.statistics.pulls_broken += 1;
        error
    }

    /// Acknowledges the latest chunk, or ends the session. `begun_bytes`: the size of a cell that is not whole yet.
    pub(super) fn on_chunk_staged(&mut self, left_bytes: u64, begun_bytes: usize, cx: &mut LinkContext<'_>) {
        let Some(pull) = &mut self.current else { return };
        pull.chunks += 1;
        pull.left_bytes = Some(left_bytes);
        pull.begun_bytes = begun_bytes;
        pull.touched_ms = cx.now.mono_ms();
        let peer = pull.peer;
        let session = pull.session;
        let next = pull.chunks;
        let bytes = pull.staged.bytes() + pull.reused.bytes() + self.unfinished.bytes();
        let staged_bytes_max = cx.config.limits.staged_bytes;
        if bytes > staged_bytes_max {
            return self.on_pull_too_large(peer, left_bytes.saturating_add(bytes as u64), cx);
        }
        if bytes + self.kept.cells.bytes() > staged_bytes_max {
            self.kept.cells = StagingBuffer::default();
        }
        self.kept.symbols = 0;
        if self.should_switch_peer(cx.now) {
            self.abandon_pull(cx);
            return self.start_pull(cx);
        }
        cx.send(peer, &Message::SyncAck { session, next });
        self.has_new_chunk = true;
    }

    /// Ends the session if its last chunk has just arrived. A catch-up then begins its join, and a repair is applied at
    /// once. Returns true after a repair. See [`Joiner::begin`] for `is_urgent`.
    pub(super) fn finish_if_complete(&mut self, is_urgent: fn(&str) -> bool, cx: &mut DataContext<'_>) -> bool {
        let Some(pull) = self.current.as_mut().filter(|_| std::mem::take(&mut self.has_new_chunk)) else {
            return false;
        };
        if cx.config.planted(Mutant::PagesBeforeClock)
            && let Some(start) = &pull.start
        {
            let staged = std::mem::take(&mut pull.staged);
            staged.consume(|name, cells| Joiner(cx.state).join_document(name, cells, &start.clock, start.complete));
            cx.state.index_added_dots();
        }
        let Some(pull) = self.current.take_if(|pull| pull.left_bytes == Some(0)) else { return false };
        self.on_finished(pull.peer, cx.now.mono_ms() < pull.started_ms + cx.config.limits.session_stall_ms);
        let is_repair = pull.purpose != PullPurpose::CatchUp;
        match pull.purpose {
            PullPurpose::Repair(_, how) => self.finish_repair(pull, how, cx),
            // The sender may have been fenced since the session began.
            PullPurpose::CatchUp if is_barred(&pull, &cx.link_context()) => cx.out.statistics.pulls_broken += 1,
            PullPurpose::CatchUp => {
                if pull.compared.is_some() || pull.start.as_ref().is_some_and(|start| start.complete) {
                    self.lost_symbols = 0;
                }
                self.join = Join::begin(pull, is_urgent, cx);
            }
        }
        self.start_pull(&mut cx.link_context());
        is_repair
    }
}

/// True if the sender's state contains batches that are quarantined here. A state cannot be joined in part.
fn is_barred(pull: &Pull, cx: &LinkContext<'_>) -> bool {
    pull.start.as_ref().is_some_and(|start| cx.fences.has_ops_beyond_fence(&pull.peer, &start.clock, &cx.state))
}

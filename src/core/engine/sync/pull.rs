//! The receiving side of a catch-up (rule R2).
//!
//! Chunks are staged until the last one has arrived. Readers do not see them before that. Then one step joins all
//! staged cells to the current state, and merges the clocks afterwards. If the link breaks and comes back in time, the
//! session continues at the same chunk. Otherwise the next session can [`reuse`](super::reuse) the cells.
//!
//! A repair compares the states first. A catch-up compares them only if removal records may be missing. See
//! [`reconcile`](super::reconcile).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::chunk::read_cells;
use super::compare::{Repair, Scope};
use super::iblt::Decoder;
use super::pace::Arrived;
use super::staged::Staged;
use crate::clock::{Clock, Dot, HybridTime, NodeId, ReplicaId, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;
use crate::engine::disk::journal::Change;
use crate::engine::fingerprint::Shards;
use crate::engine::members::peer::Peer;
use crate::engine::message::{ClockEntry, Goal, Message, Mode};
use crate::engine::{Event, LinkId, Mutant, Now, Replica};

/// The purpose of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::engine) enum Aim {
    CatchUp,
    Repair(Shards, Repair),
}

#[derive(Debug)]
pub(in crate::engine) struct Pull {
    pub peer: NodeId,
    pub aim: Aim,
    /// The peer's process. If that process ends, its snapshot is lost and the session cannot be resumed.
    replica: Option<ReplicaId>,
    /// `None` while the link is down and the session waits for it.
    pub link: Option<LinkId>,
    /// The peer had the data of the cluster before this session began.
    has_data: bool,
    pub session: u64,
    pub asked: Clock,
    pub start: Option<Start>,
    /// The latest stamp of all ops in the sender's snapshot.
    pub latest: HybridTime,
    pub phase: Phase,
    /// The request has named kept cells.
    has_kept: bool,
    /// The scope of the comparison, and the hashes of the entries that only this side has.
    pub compared: Option<(Scope, BTreeSet<u64>)>,
    /// The cells that this session has brought.
    pub staged: Staged,
    /// The cells of earlier sessions that are also in this snapshot.
    pub reused: Staged,
    /// The size of the pieces of the next cell.
    begun_bytes: usize,
    /// The number of chunks that have arrived.
    chunks: u32,
    /// The sender's estimate in its latest chunk.
    pub left_bytes: Option<u64>,
    pub started_ms: u64,
    pub touched_ms: u64,
}

/// The steps of a session, in their order. Most sessions skip both comparisons.
#[derive(Debug)]
pub(in crate::engine) enum Phase {
    Asked,
    /// The two states are compared.
    Reconciling(Decoder),
    /// The kept cells are compared with the snapshot. The decoder is built when the first symbols arrive.
    Reusing(Option<Decoder>),
    Receiving(Arrived),
}

impl Phase {
    pub fn receiving(now: Now) -> Self {
        Self::Receiving(Arrived { since_ms: now.mono_ms(), bytes: 0 })
    }
}

#[derive(Debug)]
pub(in crate::engine) struct Start {
    /// The sender sends every cell that it has.
    pub complete: bool,
    pub clock: Clock,
    heads: Vec<ClockEntry>,
    pub floor: Clock,
}

impl Aim {
    /// The shards to repair.
    fn shards(&self) -> Option<&Shards> {
        if let Self::Repair(shards, _) = self { Some(shards) } else { None }
    }
}

impl Pull {
    /// True if the session can continue after its link broke. A repair or an unfinished comparison must start again.
    fn resumable(&self) -> bool {
        self.aim == Aim::CatchUp && matches!(self.phase, Phase::Receiving(_))
    }

    pub fn bytes(&self) -> usize {
        self.staged.bytes() + self.reused.bytes() + self.begun_bytes
    }

    /// Counts a chunk of this size. Returns false, and changes nothing, unless the session waits for this chunk.
    pub fn accept_chunk(&mut self, index: u32, bytes: usize) -> bool {
        let (Phase::Receiving(arrived), true) = (&mut self.phase, self.chunks == index) else { return false };
        arrived.bytes += bytes as u64;
        true
    }

    /// Goes on when the sender knows which cells belong to the session.
    pub fn expect_cells(&mut self, now: Now) {
        self.phase = if self.has_kept { Phase::Reusing(None) } else { Phase::receiving(now) };
    }
}

impl Replica {
    pub(in crate::engine) fn start_pull(&mut self, now: Now) {
        // A session that waits for its link does not hold up others.
        if self.puller.is_running() || now.mono_ms() < self.puller.paused_until_ms {
            return;
        }
        while let Some((peer, aim)) = self.puller.next() {
            let established = self.peers.get(&peer).and_then(|peer| Some((peer.established()?.id, peer.replica)));
            let Some((link, replica)) = established else { continue };
            self.flush_group(now);
            let is_same = |pull: &Pull| pull.peer == peer && pull.replica == replica && pull.resumable();
            let (goal, pull) = match self.puller.current.take_if(|pull| aim == Aim::CatchUp && is_same(pull)) {
                Some(pull) => (
                    Goal::Resume { chunk: pull.chunks },
                    Pull { link: Some(link), touched_ms: now.mono_ms(), phase: Phase::receiving(now), ..pull },
                ),
                None => {
                    self.abandon_pull(now);
                    let catch_up = Goal::CatchUp { kept_until: self.puller.kept.cells.last().cloned() };
                    (aim.shards().cloned().map_or(catch_up, Goal::Repair), self.new_pull(peer, aim, replica, link, now))
                }
            };
            let message = Message::SyncRequest { session: pull.session, goal, clock: self.asked_clock(false) };
            self.puller.current = Some(pull);
            self.tally.pulls += 1;
            self.send(peer, &message);
            return;
        }
    }

    fn new_pull(&mut self, peer: NodeId, aim: Aim, replica: Option<ReplicaId>, link: LinkId, now: Now) -> Pull {
        self.puller.next_session = self.puller.next_session.wrapping_add(1);
        Pull {
            peer,
            has_kept: aim == Aim::CatchUp && self.puller.kept.cells.len() > 0,
            aim,
            replica,
            link: Some(link),
            has_data: self.peers.get(&peer).and_then(Peer::established).is_some_and(|link| link.has_data),
            session: self.puller.next_session,
            asked: self.state.clock.clone(),
            start: None,
            latest: HybridTime(0),
            phase: Phase::Asked,
            compared: None,
            staged: Staged::default(),
            reused: Staged::default(),
            begun_bytes: 0,
            chunks: 0,
            left_bytes: None,
            started_ms: now.mono_ms(),
            touched_ms: now.mono_ms(),
        }
    }

    /// The current session, if it has this peer and this number.
    pub(in crate::engine) fn pull_mut(&mut self, peer: NodeId, session: u64) -> Option<&mut Pull> {
        self.puller.current.as_mut().filter(|pull| pull.peer == peer && pull.session == session)
    }

    pub(in crate::engine) fn on_sync_start(
        &mut self,
        peer: NodeId,
        session: u64,
        mode: Mode,
        entries: &[ClockEntry],
        floor: Clock,
        now: Now,
    ) {
        for entry in entries {
            self.check_own_replica(peer, entry.slot, entry.seq, now);
        }
        let present = self.config.hooks.planted(Mutant::DifferenceFromPresent).then(|| self.state.clock.clone());
        let whole = self.config.hooks.planted(Mutant::PartialTakenForWhole);
        let Some(pull) = self.pull_mut(peer, session).filter(|pull| pull.start.is_none()) else { return };
        // An op that has arrived since the request must not count as one that the sender has removed.
        let mut clock = present.unwrap_or_else(|| pull.asked.clone());
        entries.iter().for_each(|entry| clock.set(entry.slot, entry.seq));
        let complete = mode == Mode::Complete || whole;
        pull.touched_ms = now.mono_ms();
        if mode == Mode::Compare {
            let mut meet = pull.asked.clone();
            meet.meet(&clock);
            let shards = pull.aim.shards().cloned();
            let records_above = shards.is_none().then(|| floor.clone());
            let scope = Scope { salt: session, meet, records_above, shards };
            pull.compared = Some((scope, BTreeSet::new()));
        }
        pull.start = Some(Start { complete, clock, heads: entries.to_vec(), floor });
        self.tally.pulls_full += u64::from(mode != Mode::Incremental || whole);
        if self.puller.current.as_ref().is_some_and(|pull| self.is_barred(pull)) {
            self.abandon_pull(now);
            self.start_pull(now);
            return;
        }
        let Some(pull) = &mut self.puller.current else { return };
        match &pull.compared {
            Some((scope, _)) => pull.phase = Phase::Reconciling(Decoder::new(self.state.items(scope))),
            None => pull.expect_cells(now),
        }
    }

    pub(in crate::engine) fn on_sync_chunk(
        &mut self,
        peer: NodeId,
        session: u64,
        (index, left_bytes): (u32, u64),
        body: &[u8],
        table: &PeerSlots,
        now: Now,
    ) -> Result<(), DecodeError> {
        if !self.pull_mut(peer, session).is_some_and(|pull| pull.accept_chunk(index, body.len())) {
            return Ok(());
        }
        // A peer that sends empty chunks could keep the session open for ever. Only the last chunk may be empty.
        if body.is_empty() && left_bytes > 0 {
            return Err(DecodeError::Bounds("the cells of a chunk"));
        }
        self.stage_cells(body, table).map_err(|error| self.on_bad_chunk(error))?;
        self.on_chunk_staged(left_bytes, 0, now);
        Ok(())
    }

    /// Checks the cells now, so that the join at the end cannot fail half-way.
    pub(super) fn stage_cells(&mut self, cells: &[u8], table: &PeerSlots) -> Result<(), DecodeError> {
        let Some(pull) = &mut self.puller.current else { return Ok(()) };
        read_cells(cells, table).try_for_each(|cell| {
            let (document, cell) = cell?;
            if pull.staged.push(document, &cell) { Ok(()) } else { Err(DecodeError::Bounds("the order of cells")) }
        })
    }

    /// Ends the current session, and keeps none of its cells.
    pub(super) fn on_bad_chunk(&mut self, error: DecodeError) -> DecodeError {
        self.puller.current = None;
        self.tally.pulls_broken += 1;
        error
    }

    /// Acknowledges the latest chunk, or ends the session. `begun_bytes`: the size of a cell that is not whole yet.
    pub(super) fn on_chunk_staged(&mut self, left_bytes: u64, begun_bytes: usize, now: Now) {
        let Some(pull) = &mut self.puller.current else { return };
        pull.chunks += 1;
        (pull.left_bytes, pull.begun_bytes, pull.touched_ms) = (Some(left_bytes), begun_bytes, now.mono_ms());
        let (peer, session, next) = (pull.peer, pull.session, pull.chunks);
        let bytes = pull.staged.bytes() + pull.reused.bytes() + self.puller.unfinished.bytes();
        let (staged_bytes_max, is_last) = (self.config.limits.staged_bytes, left_bytes == 0);
        if bytes > staged_bytes_max {
            return self.on_pull_too_large(peer, left_bytes.saturating_add(bytes as u64), now);
        }
        if bytes + self.puller.kept.cells.bytes() > staged_bytes_max {
            self.puller.kept.cells = Staged::default();
        }
        self.puller.kept.symbols = 0;
        if self.puller.gives_way(now) {
            self.abandon_pull(now);
            return self.start_pull(now);
        }
        self.send(peer, &Message::SyncAck { session, next });
        if self.config.hooks.planted(Mutant::PagesBeforeClock)
            && let Some(mut pull) = self.puller.current.take()
        {
            if let Some(start) = &pull.start {
                self.join_staged(std::mem::take(&mut pull.staged), start);
            }
            self.puller.current = Some(pull);
        }
        if is_last && let Some(pull) = self.puller.current.take() {
            self.finish_pull(pull, now);
        }
    }

    /// True if the sender's state contains batches that are quarantined here. A state cannot be joined in part.
    fn is_barred(&self, pull: &Pull) -> bool {
        pull.start.as_ref().is_some_and(|start| self.is_held_back(&pull.peer, &start.clock))
    }

    /// Joins everything in one atomic step: first the staged cells, then the clock, then the floor.
    fn finish_pull(&mut self, pull: Pull, now: Now) {
        self.puller.on_finished(pull.peer, now.mono_ms() < pull.started_ms + self.config.limits.session_stall_ms);
        if let Aim::Repair(_, how) = pull.aim {
            self.finish_repair(pull, how, now);
            return;
        }
        // The sender may have been fenced since the session began.
        if self.is_barred(&pull) {
            self.tally.pulls_broken += 1;
            self.start_pull(now);
            return;
        }
        let Some(start) = &pull.start else { return };
        self.flush_group(now);
        let staged = pull.staged.merge(pull.reused);
        let (mut cells, bytes, compared) = (staged.len(), staged.bytes(), pull.compared.is_some());
        if start.complete || compared {
            self.puller.lost_symbols = 0;
        }
        self.look_for_twins(&staged, start, now);
        let sent = staged.cells().take_while(|_| compared).flat_map(|(_, cell)| cell.entries);
        let sent = sent.map(|staged| staged.entry.dot).collect();
        self.join_staged(staged, start);
        if let Some((scope, dead)) = &pull.compared
            && !self.config.hooks.planted(Mutant::ReconcileForgets)
        {
            cells += self.state.strike(scope, dead, false);
            cells += self.state.strike_since(&pull.asked, &start.clock, &sent);
        }
        for entry in &start.heads {
            if start.clock.get(entry.slot) > self.state.clock.get(entry.slot) {
                let (last, head) = (Dot::new(entry.slot, start.clock.get(entry.slot)), (entry.head_seq, entry.head));
                self.state.heads[entry.slot.index()] = head;
                self.state.latest = self.state.latest.max(pull.latest);
                self.state.journal.push(&Change::Joined { last, head, latest: pull.latest });
            }
        }
        self.state.clock.join(&start.clock);
        self.note_caught_up(now);
        if self.config.hooks.planted(Mutant::ClockNotOfSnapshot)
            && let Some(peer) = self.peers.get(&pull.peer)
        {
            self.state.clock.join(&peer.durable);
        }
        if !self.config.hooks.planted(Mutant::FloorStays) {
            self.state.raise_floor(&start.floor);
        }
        self.forget_taken_quarantined();
        self.persistence.touch();
        self.met = true;
        self.data.is_set |= pull.has_data;
        self.salvaged.is_due = true;
        self.tally.cells_pulled += cells as u64;
        self.tally.bytes_pulled += bytes as u64;
        self.unpark(now);
        self.emit(Event::CaughtUp {
            peer: pull.peer,
            cells,
            bytes,
            complete: start.complete || compared,
            took_ms: now.mono_ms().saturating_sub(pull.started_ms),
        });
        self.start_pull(now);
    }

    /// Looks for ops that another process wrote with the identity of this node.
    fn look_for_twins(&mut self, staged: &Staged, start: &Start, now: Now) {
        let (node, own, clock) = (self.id.node, self.slot, &self.state.clock);
        if !start.clock.above(clock).any(|(slot, _)| self.state.replica_table.id(slot).node == node && slot != own) {
            return;
        }
        let mut latest: BTreeMap<Slot, u64> = BTreeMap::new();
        let entries = staged.cells().flat_map(|(_, cell)| cell.entries).map(|staged| staged.entry);
        for entry in entries.filter(|entry| !self.state.clock.covers(entry.dot) && !entry.at.is_raised()) {
            let at = latest.entry(entry.dot.slot()).or_default();
            *at = entry.at.ms().max(*at);
        }
        latest.into_iter().for_each(|(replica, at_ms)| self.check_twin(replica, at_ms, now));
    }

    fn join_staged(&mut self, staged: Staged, start: &Start) {
        let mut last = String::new();
        staged.consume(|document, cells| {
            self.join_unmentioned(&last, Some(document), start);
            self.state.join_document(document, cells, &start.clock, start.complete);
            document.clone_into(&mut last);
        });
        self.join_unmentioned(&last, None, start);
        self.state.finish_join();
    }

    /// Handles the local documents whose names lie between `after` and `before`. The peer did not send them. In a
    /// complete catch-up, this means that the peer has no cells of them. So each is joined with an empty document.
    fn join_unmentioned(&mut self, after: &str, before: Option<&str>, start: &Start) {
        if !start.complete {
            return;
        }
        let between = self.state.names_from(Bound::Excluded(after)).map(|(name, _)| name.clone());
        let names: Vec<_> = between.take_while(|name| before.is_none_or(|before| &**name < before)).collect();
        for name in names {
            self.state.join_document(&name, &[], &start.clock, true);
        }
    }
}

//! The receiving side of a catch-up (rule R2).
//!
//! Chunks are staged until the last one has arrived. Readers do not see them before that. Then one step joins all
//! staged cells to the current state, and merges the clocks afterwards. If the link breaks and comes back in time, the
//! session continues at the same chunk. If the link stays down, the staged chunks are dropped and nothing changes.
//!
//! A repair compares the states first. A catch-up compares them only if removal records may be missing. See
//! [`reconcile`](super::reconcile).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::chunk::{for_each_document, read_cells, staged_cells};
use super::compare::{Repair, Scope};
use super::iblt::Decoder;
use crate::clock::{Clock, Dot, HybridTime, Incarnation, NodeId, ReplicaId, Slot};
use crate::document::codec::DecodeError;
use crate::engine::disk::journal::Change;
use crate::engine::fingerprint::Shards;
use crate::engine::members::peer::Peer;
use crate::engine::message::{ClockEntry, Message, Mode, RequestEntry};
use crate::engine::{Event, Limits, LinkId, Mutant, Now, Replica};

/// The delay before a retry, if a peer refused a session or stopped answering.
const RETRY_MS: u64 = 500;
/// Each stall multiplies the time limit of a peer by this factor. On a slow link, an answer waits behind earlier data.
/// With a fixed limit, each new session would only add more such data, and none would ever end.
const STALL_FACTOR: u64 = 4;
/// By default, the longest time limit is 192 s.
const STALLS_MAX: u32 = 3;

/// Schedules the catch-ups and repairs of this node. Only one session runs at a time, and the others wait.
#[derive(Debug)]
pub struct Puller {
    wanted: BTreeSet<NodeId>,
    /// The time of the next attempt for each peer that refused a session or stopped answering.
    retries_ms: BTreeMap<NodeId, u64>,
    /// The number of stalled sessions of each peer, since its link came up or a session with it was fast.
    stalls: BTreeMap<NodeId, u32>,
    /// The next repair.
    repair: Option<(NodeId, Shards, Repair)>,
    pub(in crate::engine) current: Option<Pull>,
    next_session: u64,
}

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
    link: Option<LinkId>,
    /// The peer had the data of the cluster before this session began.
    has_data: bool,
    pub session: u64,
    asked: Clock,
    pub start: Option<Start>,
    /// The latest stamp of all ops in the sender's snapshot.
    pub latest: HybridTime,
    /// Set while the states are compared.
    pub decoder: Option<Decoder>,
    /// The scope of the comparison, and the hashes of the entries that only this side has.
    pub compared: Option<(Scope, BTreeSet<u64>)>,
    /// The chunks as they arrived, with the peer's slots.
    pub staged: Vec<Vec<u8>>,
    pub staged_bytes: usize,
    /// The last staged cell. Cells must be in order of documents and keys.
    last: (String, Vec<u8>),
    pub started_ms: u64,
    pub touched_ms: u64,
}

#[derive(Debug)]
pub(in crate::engine) struct Start {
    /// The sender sends every cell that it has.
    pub complete: bool,
    clock: Clock,
    heads: Vec<ClockEntry>,
    pub floor: Clock,
}

impl Puller {
    pub fn new(incarnation: &Incarnation) -> Self {
        let (seed, _) = incarnation.0.split_first_chunk().unwrap_or((&[0; 8], &[]));
        Self {
            wanted: BTreeSet::new(),
            retries_ms: BTreeMap::new(),
            stalls: BTreeMap::new(),
            repair: None,
            current: None,
            next_session: u64::from_le_bytes(*seed),
        }
    }

    /// Returns the peer of the current session, and the number of bytes staged so far.
    pub fn current(&self) -> Option<(NodeId, usize)> {
        self.current.as_ref().map(|pull| (pull.peer, pull.staged_bytes))
    }

    /// False if there is no session, or if the session waits for its link.
    pub(in crate::engine) fn is_running(&self) -> bool {
        self.current.as_ref().is_some_and(|pull| pull.link.is_some())
    }

    pub fn waiting(&self) -> usize {
        self.wanted.len()
    }

    /// The factor for the time limit of a session with `peer`. A slow peer must not hold up a faster one.
    fn stall_factor(&self, peer: &NodeId) -> u64 {
        let peers = self.wanted.iter().chain(self.repair.iter().map(|(peer, ..)| peer)).chain([peer]);
        STALL_FACTOR.pow(peers.map(|peer| self.stalls.get(peer).copied().unwrap_or(0)).min().unwrap_or(0))
    }

    /// The next session to start. A repair comes first, because there is at most one, and it is small.
    fn next(&mut self) -> Option<(NodeId, Aim)> {
        if let Some((peer, shards, how)) = self.repair.take() {
            return Some((peer, Aim::Repair(shards, how)));
        }
        self.wanted.pop_first().map(|peer| (peer, Aim::CatchUp))
    }

    /// True if a repair is waiting or running.
    pub(in crate::engine) fn is_repairing(&self) -> bool {
        self.repair.is_some()
            || self.current.as_ref().is_some_and(|pull| pull.aim != Aim::CatchUp && pull.link.is_some())
    }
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
        self.aim == Aim::CatchUp && self.start.is_some() && self.decoder.is_none()
    }
}

impl Replica {
    /// The state of this node's catch-ups.
    pub fn puller(&self) -> &Puller {
        &self.puller
    }

    /// Catches up with `peer` as soon as no other session runs.
    pub(in crate::engine) fn want_pull(&mut self, peer: NodeId, now: Now) {
        // If the link of an earlier request went down, that request gets no answer. So it does not count here.
        let asked = |pull: &Pull| pull.peer == peer && pull.start.is_none() && pull.link.is_some();
        let asked_already = self.puller.current.as_ref().is_some_and(asked);
        if !asked_already {
            self.puller.wanted.insert(peer);
            self.start_pull(now);
        }
    }

    /// Repairs some shards from the state of `peer`, as soon as no other session runs.
    pub(in crate::engine) fn want_repair(&mut self, peer: NodeId, shards: Shards, how: Repair, now: Now) {
        self.puller.repair = Some((peer, shards, how));
        self.start_pull(now);
    }

    pub(in crate::engine) fn start_pull(&mut self, now: Now) {
        // A session that waits for its link does not hold up others.
        if self.puller.is_running() {
            return;
        }
        while let Some((peer, aim)) = self.puller.next() {
            let established = self.peers.get(&peer).and_then(|peer| Some((peer.established()?.id, peer.replica)));
            let Some((link, replica)) = established else { continue };
            self.flush_group(now);
            let is_same = |pull: &Pull| pull.peer == peer && pull.replica == replica && pull.resumable();
            let pull = match self.puller.current.take().filter(|pull| aim == Aim::CatchUp && is_same(pull)) {
                Some(pull) => Pull { link: Some(link), touched_ms: now.mono_ms(), ..pull },
                None => self.new_pull(peer, aim, replica, link, now),
            };
            let resume = pull.start.is_some().then_some(pull.staged.len() as u32);
            let repair = pull.aim.shards().cloned();
            let message = Message::SyncRequest { session: pull.session, resume, repair, clock: self.asked_clock() };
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
            aim,
            replica,
            link: Some(link),
            has_data: self.peers.get(&peer).and_then(Peer::established).is_some_and(|link| link.has_data),
            session: self.puller.next_session,
            asked: self.state.clock.clone(),
            start: None,
            latest: HybridTime(0),
            decoder: None,
            compared: None,
            staged: Vec::new(),
            staged_bytes: 0,
            last: (String::new(), Vec::new()),
            started_ms: now.mono_ms(),
            touched_ms: now.mono_ms(),
        }
    }

    pub(in crate::engine) fn asked_clock(&self) -> Vec<RequestEntry> {
        let entry = |(slot, seq): (Slot, u64)| {
            let (head_seq, full) = self.state.heads[slot.index()];
            let mut head = [0; 8];
            if head_seq == seq {
                head.copy_from_slice(&full[..8]);
            }
            RequestEntry { slot, seq, head }
        };
        self.state.clock.iter().map(entry).collect()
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
        floor: &[(Slot, u64)],
        now: Now,
    ) {
        for entry in entries {
            self.check_own_replica(peer, entry.slot, entry.seq, now);
        }
        let whole = self.config.hooks.planted(Mutant::PartialTakenForWhole);
        let Some(pull) = self.pull_mut(peer, session).filter(|pull| pull.start.is_none()) else { return };
        let mut clock = pull.asked.clone();
        entries.iter().for_each(|entry| clock.set(entry.slot, entry.seq));
        let floor: Clock = floor.iter().copied().collect();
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
            self.puller.current = None;
            self.tally.pulls_broken += 1;
            self.start_pull(now);
            return;
        }
        if let Some(pull) = self.puller.current.as_mut()
            && let Some((scope, _)) = &pull.compared
        {
            pull.decoder = Some(Decoder::new(self.state.items(scope)));
        }
    }

    pub(in crate::engine) fn on_sync_chunk(
        &mut self,
        peer: NodeId,
        session: u64,
        (index, last): (u32, bool),
        body: &[u8],
        table: &[Slot],
        now: Now,
    ) -> Result<(), DecodeError> {
        let staged_bytes_max = self.config.limits.staged_bytes;
        let Some(pull) = self.pull_mut(peer, session) else { return Ok(()) };
        if index as usize != pull.staged.len() || pull.start.is_none() || pull.decoder.is_some() {
            return Ok(());
        }
        if pull.staged_bytes + body.len() > staged_bytes_max {
            return Err(DecodeError::Bounds("the bytes of a session"));
        }
        // Check the cells now, so that the join at the end cannot fail half-way.
        let mut cells = 0;
        for cell in read_cells(body, table) {
            let (document, cell) = cell?;
            cells += 1;
            if (document, cell.key) <= (pull.last.0.as_str(), pull.last.1.as_slice()) {
                return Err(DecodeError::Bounds("the order of cells"));
            }
            document.clone_into(&mut pull.last.0);
            cell.key.clone_into(&mut pull.last.1);
        }
        // A peer that sends empty chunks could keep the session open for ever. Only the last chunk may be empty.
        if cells == 0 && !last {
            return Err(DecodeError::Bounds("the cells of a chunk"));
        }
        pull.staged.push(body.to_vec());
        pull.staged_bytes += body.len();
        pull.touched_ms = now.mono_ms();
        let next = pull.staged.len() as u32;
        self.send(peer, &Message::SyncAck { session, next });
        if self.config.hooks.planted(Mutant::PagesBeforeClock)
            && let Some(pull) = self.puller.current.take()
        {
            if let Some(start) = &pull.start {
                self.join_staged(&pull.staged[pull.staged.len() - 1..], start, table);
            }
            self.puller.current = Some(pull);
        }
        if last && let Some(pull) = self.puller.current.take() {
            self.finish_pull(pull, table, now);
        }
        Ok(())
    }

    /// True if the sender's state contains batches that are quarantined here. A state cannot be joined in part.
    fn is_barred(&self, pull: &Pull) -> bool {
        pull.start.as_ref().is_some_and(|start| self.is_held_back(&pull.peer, &start.clock))
    }

    /// Joins everything in one atomic step: first the staged cells, then the clock, then the floor.
    fn finish_pull(&mut self, pull: Pull, table: &[Slot], now: Now) {
        if now.mono_ms() < pull.started_ms + self.config.limits.session_stall_ms {
            self.puller.stalls.remove(&pull.peer);
        }
        if let Aim::Repair(_, how) = pull.aim {
            self.finish_repair(pull, how, table, now);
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
        self.look_for_twins(&pull.staged, start, table, now);
        let mut cells = self.join_staged(&pull.staged, start, table);
        let compared = pull.compared.is_some();
        if let Some((scope, dead)) = &pull.compared
            && !self.config.hooks.planted(Mutant::ReconcileForgets)
        {
            cells += self.state.strike(scope, dead, false);
            let sent = staged_cells(&pull.staged, table).flat_map(|(_, cell)| cell.entries);
            let sent = sent.map(|staged| staged.entry.dot).collect();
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
        self.tally.bytes_pulled += pull.staged_bytes as u64;
        self.unpark(now);
        self.emit(Event::CaughtUp {
            peer: pull.peer,
            cells,
            bytes: pull.staged_bytes,
            complete: start.complete || compared,
            took_ms: now.mono_ms().saturating_sub(pull.started_ms),
        });
        self.start_pull(now);
    }

    /// Looks for ops that another process wrote with the identity of this node.
    fn look_for_twins(&mut self, chunks: &[Vec<u8>], start: &Start, table: &[Slot], now: Now) {
        let (node, own, clock) = (self.id.node, self.slot, &self.state.clock);
        let twin =
            |slot: Slot, id: &ReplicaId| id.node == node && slot != own && start.clock.get(slot) > clock.get(slot);
        if !self.state.replica_table.iter().any(|(slot, id)| twin(slot, id)) {
            return;
        }
        let mut latest: BTreeMap<Slot, u64> = BTreeMap::new();
        let entries = staged_cells(chunks, table).flat_map(|(_, cell)| cell.entries).map(|staged| staged.entry);
        for entry in entries.filter(|entry| !self.state.clock.covers(entry.dot) && !entry.at.is_raised()) {
            let at = latest.entry(entry.dot.slot()).or_default();
            *at = entry.at.ms().max(*at);
        }
        latest.into_iter().for_each(|(replica, at_ms)| self.check_twin(replica, at_ms, now));
    }

    fn join_staged(&mut self, chunks: &[Vec<u8>], start: &Start, table: &[Slot]) -> usize {
        let (mut cells, mut last) = (0, "");
        for_each_document(chunks, table, |document, staged| {
            self.join_unmentioned(last, Some(document), start);
            self.state.join_document(document, staged, &start.clock, start.complete);
            (cells, last) = (cells + staged.len(), document);
        });
        self.join_unmentioned(last, None, start);
        self.state.finish_join();
        cells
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

    /// Called when the peer ends a session. If the catch-up had started, this node asks again at once. If it had not
    /// started, the peer is busy, so this node asks again later.
    pub(in crate::engine) fn on_sync_gone(&mut self, peer: NodeId, session: u64, now: Now) {
        if let Some(started) = self.pull_mut(peer, session).map(|pull| pull.start.is_some()) {
            let is_repair = self.puller.current.take().is_some_and(|pull| pull.aim != Aim::CatchUp);
            self.tally.pulls_broken += 1;
            if is_repair {
                // The next self-check finds the remaining differences.
            } else if started {
                self.puller.wanted.insert(peer);
            } else if !self.is_fenced(&peer) {
                self.puller.retries_ms.insert(peer, now.mono_ms() + RETRY_MS);
            }
            self.start_pull(now);
        }
    }

    /// The link broke. The session waits until the peer comes back.
    pub(in crate::engine) fn suspend_pull(&mut self, peer: NodeId, now: Now) {
        self.puller.wanted.remove(&peer);
        self.puller.retries_ms.remove(&peer);
        self.puller.stalls.remove(&peer);
        if let Some(pull) = self.puller.current.as_mut().filter(|pull| pull.peer == peer) {
            pull.link = None;
            self.tally.pulls_broken += 1;
            self.start_pull(now);
        }
    }

    /// Ends a session that stalled or waited too long for its link. Also starts the retries that are due.
    pub(in crate::engine) fn check_pulls(&mut self, now: Now) {
        if let Some(pull) = &self.puller.current {
            let Limits { session_stall_ms, session_resume_ms, .. } = self.config.limits;
            let stall_ms = session_stall_ms * self.puller.stall_factor(&pull.peer);
            let patience_ms = if pull.link.is_some() { stall_ms } else { session_resume_ms };
            if now.mono_ms() >= pull.touched_ms + patience_ms {
                if pull.link.is_some() {
                    let stalls = self.puller.stalls.entry(pull.peer).or_insert(0);
                    *stalls = (*stalls + 1).min(STALLS_MAX);
                }
                if pull.aim == Aim::CatchUp {
                    // Ask the other peers first. Otherwise a peer that never answers could block all catch-ups.
                    self.puller.wanted.remove(&pull.peer);
                    self.puller.retries_ms.insert(pull.peer, now.mono_ms() + RETRY_MS);
                }
                self.puller.current = None;
                self.tally.pulls_broken += 1;
            }
        }
        let due: Vec<NodeId> =
            self.puller.retries_ms.iter().filter(|(_, at)| **at <= now.mono_ms()).map(|(peer, _)| *peer).collect();
        for peer in due {
            self.puller.retries_ms.remove(&peer);
            self.puller.wanted.insert(peer);
        }
        self.start_pull(now);
    }
}

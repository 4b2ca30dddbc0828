//! The sending side of a catch-up (rule R2). It sends an immutable snapshot in chunks, as fast as the receiver takes
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::chunk::ChunkWriter;
use super::compare::Scope;
use super::iblt::{self, Encoder};
use crate::clock::{Clock, NodeId, ReplicaId, Slot};
use crate::document::Document;
use crate::document::codec::Writer;
use crate::engine::fingerprint::Shards;
use crate::engine::message::{ClockEntry, Message, Mode, RequestEntry};
use crate::engine::{Incident, Mutant, Now, Replica};

/// The sessions that this node serves. There is at most one for each peer, and at most `Limits::serves` in total.
#[derive(Debug, Default)]
pub struct Server {
    serves: BTreeMap<NodeId, Serve>,
    /// For each peer, the start of its current rate limit period, and the number of comparisons since then. Peers
    /// without a recent comparison are not listed.
    compared: BTreeMap<NodeId, (u64, u32)>,
}

#[derive(Debug)]
struct Serve {
    session: u64,
    /// The receiver's clock. If it covers an entry, only the dot of this entry is sent.
    clock: Clock,
    /// Set while the states are compared. No cells are sent before the comparison ends.
    comparing: Option<Comparing>,
    choice: Choice,
    documents: Vec<(Arc<str>, Document)>,
    /// The next chunk starts in the document at index `at`, after the cell with the key `after`.
    at: usize,
    after: Option<Vec<u8>>,
    /// Chunks that the receiver has not acknowledged. The first of them has the number `acked`.
    unacked: VecDeque<(bool, Vec<u8>)>,
    acked: u32,
    finished: bool,
    touched_ms: u64,
}

/// The cells to send.
#[derive(Debug)]
enum Choice {
    /// Cells with an entry that the receiver's clock does not cover.
    News,
    All,
    /// The cells that a repair asked for, by document and key.
    Wanted(BTreeSet<(Arc<str>, Vec<u8>)>),
}

#[derive(Debug)]
struct Comparing {
    scope: Scope,
    encoder: Encoder,
}

/// The maximum number of comparisons that this node serves at the same time. A comparison takes 24 bytes per entry.
const COMPARISONS_MAX: usize = 2;

/// The maximum number of comparisons for one peer in one period. Each comparison reads the whole state. A single repair
/// can need 13 comparisons in a row, because it retries with half of its shards after each failure.
const COMPARISONS_PER_PERIOD: u32 = 26;
const COMPARISON_PERIOD_MS: u64 = 10_000;

impl Server {
    pub fn len(&self) -> usize {
        self.serves.len()
    }

    pub fn is_empty(&self) -> bool {
        self.serves.is_empty()
    }

    /// The session of a comparison in progress.
    #[cfg(test)]
    pub(in crate::engine) fn comparing(&self) -> Option<u64> {
        self.serves.values().find(|serve| serve.comparing.is_some()).map(|serve| serve.session)
    }

    /// Returns true if `peer` may have another comparison now.
    fn grants_comparison(&mut self, peer: NodeId, now_ms: u64) -> bool {
        self.compared.retain(|_, (began_ms, _)| now_ms < *began_ms + COMPARISON_PERIOD_MS);
        let (_, had) = self.compared.entry(peer).or_insert((now_ms, 0));
        *had += 1;
        *had <= COMPARISONS_PER_PERIOD
    }
}

impl Serve {
    /// Returns the next chunk, and a flag that is true for the last chunk. Returns `None` if no chunk is left.
    fn next_chunk(&mut self, chunk_bytes: usize) -> Option<(bool, Vec<u8>)> {
        if self.finished {
            return None;
        }
        let mut chunk = ChunkWriter::new(&self.clock);
        while chunk.writer.bytes.len() < chunk_bytes
            && let Some((name, document)) = self.documents.get(self.at)
        {
            let after = self.after.take();
            let mut cut = None;
            for cell in document.cells() {
                if after.as_deref().is_some_and(|after| cell.key <= after) {
                    continue;
                }
                let chosen = match &self.choice {
                    Choice::All => true,
                    Choice::News => cell.entries().any(|entry| !self.clock.covers(entry.dot)),
                    Choice::Wanted(cells) => cells.contains(&(name.clone(), cell.key.to_vec())),
                };
                if chosen {
                    chunk.push(name, cell);
                }
                if chunk.writer.bytes.len() >= chunk_bytes {
                    cut = Some(cell.key.to_vec());
                    break;
                }
            }
            match cut {
                Some(key) => self.after = Some(key),
                None => self.at += 1,
            }
        }
        self.finished = self.at >= self.documents.len();
        if self.finished {
            self.documents = Vec::new();
        }
        Some((self.finished, chunk.writer.bytes))
    }
}

impl Replica {
    /// If `COMPARISONS_MAX` is reached, ends the comparisons of disconnected peers. When such a peer reconnects, it
    /// must ask for a new session.
    fn drop_lost_comparisons(&mut self) {
        let comparing = self.server.serves.values().filter(|serve| serve.comparing.is_some()).count();
        if comparing >= COMPARISONS_MAX {
            let is_linked = |node: &NodeId| self.peers.get(node).is_some_and(|peer| peer.link.is_some());
            self.server.serves.retain(|node, serve| serve.comparing.is_none() || is_linked(node));
        }
    }

    pub(in crate::engine) fn on_sync_request(
        &mut self,
        peer: NodeId,
        session: u64,
        resume: Option<u32>,
        repair: Option<Shards>,
        clock: &[RequestEntry],
        now: Now,
    ) {
        self.flush_group(now);
        self.check_asked_clock(peer, clock, now);
        if let Some(chunk) = resume {
            self.resume_serve(peer, session, chunk, now);
            return;
        }
        // Do not answer a repeated request. The second answer would come from another snapshot. The receiver would
        // combine the chunks of the second answer with the clock of the first.
        if self.server.serves.get(&peer).is_some_and(|serve| serve.session == session) {
            return;
        }
        let theirs: Clock = clock.iter().map(|entry| (entry.slot, entry.seq)).collect();
        let Some(mode) = self.mode_for(peer, &theirs, repair.is_some(), now) else {
            self.send(peer, &Message::SyncGone { session });
            return;
        };
        self.tally.serves += 1;
        let mut meet = self.state.clock.clone();
        meet.meet(&theirs);
        let records_above = repair.is_none().then(|| self.state.floor.clone());
        let scope = Scope { salt: session, meet, records_above, shards: repair };
        let (documents, choice) = match mode {
            Mode::Incremental => (self.state.snapshot_above(&theirs), Choice::News),
            Mode::Complete => (self.state.snapshot(), Choice::All),
            // The comparison decides which cells of this snapshot are sent.
            Mode::Compare => (self.state.snapshot_in(&scope), Choice::All),
        };
        let comparing =
            (mode == Mode::Compare).then(|| Comparing { encoder: Encoder::new(self.state.items(&scope)), scope });
        let start = Message::SyncStart {
            session,
            mode,
            clock: self.clock_beyond(&theirs),
            floor: self.state.floor.iter().collect(),
            latest: self.state.latest,
        };
        self.send(peer, &start);
        let serve = Serve {
            session,
            clock: theirs,
            comparing,
            choice,
            documents,
            at: 0,
            after: None,
            unacked: VecDeque::new(),
            acked: 0,
            finished: false,
            touched_ms: now.mono_ms(),
        };
        self.server.serves.insert(peer, serve);
        self.send_symbols(peer);
        self.pump_chunks(peer);
    }

    /// Chooses how to serve a peer that has the clock `theirs`. Returns `None` if the peer cannot be served now.
    fn mode_for(&mut self, peer: NodeId, theirs: &Clock, is_repair: bool, now: Now) -> Option<Mode> {
        if self.would_leak_to(theirs) {
            return None;
        }
        // Rule R3: removal records below the floor may be gone, so the states must be compared.
        let below = !theirs.covers_all(&self.state.floor) && !self.config.hooks.planted(Mutant::FloorIgnored);
        let serves_max = self.config.limits.serves;
        let is_free = |server: &Server| server.serves.keys().filter(|other| **other != peer).count() < serves_max;
        if !is_repair && (!below || theirs.is_empty()) {
            // A newcomer has nothing to compare.
            let mode = if below { Mode::Complete } else { Mode::Incremental };
            return is_free(&self.server).then_some(mode);
        }
        self.drop_lost_comparisons();
        let compares = |(other, serve): &(&NodeId, &Serve)| **other != peer && serve.comparing.is_some();
        let granted = is_free(&self.server)
            && self.server.serves.iter().filter(compares).count() < COMPARISONS_MAX
            && self.server.grants_comparison(peer, now.mono_ms());
        granted.then_some(Mode::Compare)
    }

    fn serve_mut(&mut self, peer: NodeId, session: u64, now: Now) -> Option<&mut Serve> {
        let serve = self.server.serves.get_mut(&peer).filter(|serve| serve.session == session)?;
        serve.touched_ms = now.mono_ms();
        Some(serve)
    }

    /// Sends the next block of symbols, if a comparison with `peer` is running.
    fn send_symbols(&mut self, peer: NodeId) {
        let Some(serve) = self.server.serves.get_mut(&peer) else { return };
        let (session, Some(Comparing { encoder, .. })) = (serve.session, &mut serve.comparing) else { return };
        let (start, items) = (encoder.made(), encoder.len());
        let block = encoder.block(iblt::next_block(start));
        let mut w = Writer::new();
        iblt::write_symbols(&mut w, &block, start, items);
        self.send(peer, &Message::SyncSymbols { session, start, items, body: &w.bytes });
    }

    pub(in crate::engine) fn on_sync_more(&mut self, peer: NodeId, session: u64, have: usize, now: Now) {
        let Some(serve) = self.serve_mut(peer, session, now) else { return };
        if serve.comparing.as_ref().is_some_and(|comparing| comparing.encoder.made() == have) {
            self.send_symbols(peer);
        }
    }

    /// The receiver knows the differences, and says which cells it needs.
    pub(in crate::engine) fn on_sync_found(&mut self, peer: NodeId, session: u64, whole: bool, want: &[u64], now: Now) {
        let Some(serve) = self.serve_mut(peer, session, now) else { return };
        let Some(Comparing { scope, .. }) = serve.comparing.take() else { return };
        if scope.shards.is_some() {
            let documents = std::mem::take(&mut serve.documents);
            let wanted: BTreeSet<u64> = want.iter().copied().collect();
            let mut cells = BTreeSet::new();
            self.state.each_item(
                documents.iter().map(|(name, document)| (name, document)),
                &scope,
                |name, cell, _, item| {
                    if wanted.contains(&item) {
                        cells.insert((name.clone(), cell.key.to_vec()));
                    }
                },
            );
            let Some(serve) = self.serve_mut(peer, session, now) else { return };
            serve.documents = documents;
            serve
                .documents
                .retain(|(name, _)| cells.range((name.clone(), Vec::new())..).next().is_some_and(|c| c.0 == *name));
            serve.choice = Choice::Wanted(cells);
            // The receiver lacks these entries although its clock covers them. Use an empty clock to send them in full.
            serve.clock = Clock::new();
        } else if !whole {
            serve.choice = Choice::News;
        }
        self.pump_chunks(peer);
    }

    /// The entries of this node's clock that differ from `theirs`.
    fn clock_beyond(&self, theirs: &Clock) -> Vec<ClockEntry> {
        let slots = (0..self.state.replica_table.len() as u32).map(Slot);
        let differs = slots.filter(|slot| self.state.clock.get(*slot) != theirs.get(*slot));
        differs
            .map(|slot| {
                let (head_seq, head) = self.state.heads[slot.index()];
                ClockEntry { slot, seq: self.state.clock.get(slot), head_seq, head }
            })
            .collect()
    }

    /// Looks for a fork. In a fork, this node and the peer have the same seq for a replica, but different hashes.
    pub(in crate::engine) fn check_asked_clock(&mut self, peer: NodeId, clock: &[RequestEntry], now: Now) {
        for entry in clock {
            self.check_own_replica(peer, entry.slot, entry.seq, now);
            let (head_seq, head) = self.state.heads[entry.slot.index()];
            let same_seq = entry.seq > 0 && entry.seq == self.state.clock.get(entry.slot) && head_seq == entry.seq;
            if same_seq && head[..8] != entry.head && entry.head != [0; 8] {
                self.frozen.insert(entry.slot, ());
                let replica = *self.state.replica_table.id(entry.slot);
                self.raise(Incident::Forked { replica: (&replica).into(), seq: entry.seq }, now);
            }
        }
    }

    /// Checks if the peer has ops of this node that are missing here. If so, this disk was rolled back or copied.
    pub(in crate::engine) fn check_own_replica(&mut self, peer: NodeId, slot: Slot, theirs: u64, now: Now) {
        let replica: ReplicaId = *self.state.replica_table.id(slot);
        let ours = self.state.clock.get(slot);
        if replica.node == self.id.node && theirs > ours && !self.config.rebuilt {
            let text = (&replica).into();
            if !self
                .has_incident(|incident| matches!(incident, Incident::RolledBack { replica, .. } if *replica == text))
            {
                self.raise(Incident::RolledBack { replica: text, ours, theirs, peer: peer.into() }, now);
            }
        }
    }

    fn resume_serve(&mut self, peer: NodeId, session: u64, chunk: u32, now: Now) {
        let resumable = self.server.serves.get_mut(&peer).filter(|serve| {
            serve.session == session
                && serve.comparing.is_none()
                && chunk >= serve.acked
                && chunk <= serve.acked + serve.unacked.len() as u32
        });
        let Some(serve) = resumable else {
            self.send(peer, &Message::SyncGone { session });
            return;
        };
        serve.touched_ms = now.mono_ms();
        let taken = (chunk - serve.acked) as usize;
        serve.unacked.drain(..taken);
        serve.acked = chunk;
        let again: Vec<_> = serve.unacked.iter().cloned().zip(chunk..).collect();
        for ((last, body), index) in again {
            self.send(peer, &Message::SyncChunk { session, index, last, body: &body });
        }
        self.pump_chunks(peer);
    }

    pub(in crate::engine) fn on_sync_ack(&mut self, peer: NodeId, session: u64, next: u32, now: Now) {
        let Some(serve) = self.serve_mut(peer, session, now) else { return };
        while serve.acked < next && serve.unacked.pop_front().is_some() {
            serve.acked += 1;
        }
        if serve.finished && serve.unacked.is_empty() {
            self.server.serves.remove(&peer);
        } else {
            self.pump_chunks(peer);
        }
    }

    fn pump_chunks(&mut self, peer: NodeId) {
        let limits = self.config.limits;
        while let Some(serve) = self.server.serves.get_mut(&peer)
            && serve.comparing.is_none()
            && serve.unacked.len() < limits.chunks_unacked
            && let Some((last, body)) = serve.next_chunk(limits.chunk_bytes)
        {
            let (session, index) = (serve.session, serve.acked + serve.unacked.len() as u32);
            serve.unacked.push_back((last, body.clone()));
            self.send(peer, &Message::SyncChunk { session, index, last, body: &body });
        }
    }

    /// Ends sessions whose receiver was silent for too long.
    pub(in crate::engine) fn expire_serves(&mut self, now: Now) {
        let resume_ms = self.config.limits.session_resume_ms;
        self.server.serves.retain(|_, serve| now.mono_ms() < serve.touched_ms + resume_ms);
    }

    /// The sessions that this node is serving.
    pub fn server(&self) -> &Server {
        &self.server
    }
}

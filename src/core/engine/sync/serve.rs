//! The sending side of a catch-up (rule R2). It sends an immutable snapshot in chunks, as fast as the receiver takes
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::asked::{check_asked_clock, clock_beyond};
use super::chunk::CellName;
use super::compare::Scope;
use super::iblt::{self, Encoder};
use super::pace::ChunkWindow;
use super::source::{Chunk, Source};
use crate::clock::{Clock, NodeId};
use crate::document::codec::Writer;
use crate::engine::context::Context;
use crate::engine::message::{AskedClock, Compared, Goal, Message, Mode};
use crate::engine::{Limits, Mutant, Now};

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
    source: Source,
    /// Set during a comparison. No cells are sent before it ends.
    comparing: Option<Comparing>,
    /// The last cell that the receiver has kept, until these cells have been compared.
    kept_until: Option<CellName>,
    /// Chunks that the receiver has not acknowledged. The first of them has the number `acked`.
    unacked: VecDeque<Unacked>,
    acked: u32,
    window: ChunkWindow,
    finished: bool,
    touched_ms: u64,
    /// The time at which the link of the session broke.
    unlinked_ms: Option<u64>,
}

#[derive(Clone, Debug)]
struct Unacked {
    chunk: Chunk,
    sent_ms: u64,
}

#[derive(Debug)]
struct Comparing {
    /// The entries of the two states to compare. `None`: the receiver's kept cells are compared.
    scope: Option<Scope>,
    encoder: Encoder,
}

impl Comparing {
    fn of(&self) -> Compared {
        if self.scope.is_some() { Compared::States } else { Compared::Kept }
    }
}

/// A session with a link ends if the receiver acknowledges nothing for this long, in ms. At 128 kbit/s, a chunk can
/// wait 9 minutes behind a full window of live batches.
const IDLE_MS_MAX: u64 = 900_000;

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

    /// The link of `peer` broke, or was replaced.
    pub(super) fn on_unlinked(&mut self, peer: &NodeId, now: Now) {
        if let Some(serve) = self.serves.get_mut(peer) {
            serve.unlinked_ms.get_or_insert(now.mono_ms());
        }
    }

    /// The receiver does not need the session any more.
    pub(super) fn cancel(&mut self, peer: NodeId, session: u64) {
        self.serves.retain(|of, serve| (*of, serve.session) != (peer, session));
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
    fn may_send(&self, limits: &Limits) -> bool {
        !self.finished
            && self.comparing.is_none()
            && self.unacked.len() < limits.chunks_unacked
            && self.unacked.iter().map(|sent| sent.chunk.body.len()).sum::<usize>() < self.window.bytes()
    }
}

impl Server {
    /// If `COMPARISONS_MAX` is reached, ends the comparisons of disconnected peers. When such a peer reconnects, it
    /// must ask for a new session.
    fn drop_lost_comparisons(&mut self) {
        let comparing = self.serves.values().filter(|serve| serve.comparing.is_some()).count();
        if comparing >= COMPARISONS_MAX {
            self.serves.retain(|_, serve| serve.comparing.is_none() || serve.unlinked_ms.is_none());
        }
    }

    pub(super) fn on_sync_request(
        &mut self,
        peer: NodeId,
        session: u64,
        goal: Goal,
        clock: &AskedClock,
        cx: &mut Context<'_>,
    ) {
        cx.flush_group();
        check_asked_clock(peer, clock, cx);
        let (kept_until, repair) = match goal {
            Goal::Resume { chunk } => return self.resume_serve(peer, session, chunk, cx),
            Goal::CatchUp { kept_until } => (kept_until, None),
            Goal::Repair(shards) => (None, Some(shards)),
        };
        // Do not answer a repeated request. The second answer would come from another snapshot. The receiver would
        // combine the chunks of the second answer with the clock of the first.
        if self.serves.get(&peer).is_some_and(|serve| serve.session == session) {
            return;
        }
        let theirs = clock.clock.clone();
        let Some(mode) = self.mode_for(peer, &theirs, repair.is_some(), cx) else {
            cx.send(peer, &Message::SyncGone { session });
            return;
        };
        cx.out.tally.serves += 1;
        let mut meet = cx.state.clock.clone();
        meet.meet(&theirs);
        let records_above = repair.is_none().then(|| cx.state.floor.clone());
        let scope = Scope { salt: session, meet, records_above, shards: repair };
        let documents = match mode {
            Mode::Incremental => cx.state.snapshot_above(&theirs),
            Mode::Complete => cx.state.snapshot(),
            // The comparison decides which cells of this snapshot are sent.
            Mode::Compare => cx.state.snapshot_in(&scope),
        };
        let comparing = (mode == Mode::Compare)
            .then(|| Comparing { encoder: Encoder::new(cx.state.items(&scope)), scope: Some(scope) });
        let start = Message::SyncStart {
            session,
            mode,
            clock: clock_beyond(&theirs, cx),
            floor: cx.state.floor.clone(),
            latest: cx.state.latest,
        };
        cx.send(peer, &start);
        let serve = Serve {
            session,
            source: Source::new(documents, theirs, mode != Mode::Incremental),
            comparing,
            kept_until,
            unacked: VecDeque::new(),
            acked: 0,
            window: ChunkWindow::new(),
            finished: false,
            touched_ms: cx.now.mono_ms(),
            unlinked_ms: None,
        };
        self.serves.insert(peer, serve);
        self.begin_phase(peer, cx);
    }

    /// Sends the first symbols of the next comparison. If no comparison is left, sends the first chunks.
    fn begin_phase(&mut self, peer: NodeId, cx: &mut Context<'_>) {
        let Some(serve) = self.serves.get_mut(&peer) else { return };
        if let (None, Some(until)) = (&serve.comparing, &serve.kept_until) {
            let encoder = Encoder::new(serve.source.items(cx.state, serve.session, until).map(|(item, ..)| item));
            serve.comparing = Some(Comparing { scope: None, encoder });
        }
        self.send_symbols(peer, cx);
        self.pump_chunks(peer, cx);
    }

    /// Chooses how to serve a peer that has the clock `theirs`. Returns `None` if the peer cannot be served now.
    fn mode_for(&mut self, peer: NodeId, theirs: &Clock, is_repair: bool, cx: &mut Context<'_>) -> Option<Mode> {
        if cx.fences.would_leak_to(theirs, cx.state) {
            return None;
        }
        // Rule R3: removal records below the floor may be gone, so the states must be compared.
        let below = !theirs.covers_all(&cx.state.floor) && !cx.config.planted(Mutant::FloorIgnored);
        let serves_max = cx.config.limits.serves;
        let is_free = |server: &Server| server.serves.keys().filter(|other| **other != peer).count() < serves_max;
        if !is_repair && (!below || theirs.is_empty()) {
            // A newcomer has nothing to compare.
            let mode = if below { Mode::Complete } else { Mode::Incremental };
            return is_free(self).then_some(mode);
        }
        self.drop_lost_comparisons();
        let compares = |(other, serve): &(&NodeId, &Serve)| **other != peer && serve.comparing.is_some();
        let granted = is_free(self)
            && self.serves.iter().filter(compares).count() < COMPARISONS_MAX
            && self.grants_comparison(peer, cx.now.mono_ms());
        granted.then_some(Mode::Compare)
    }

    fn serve_mut(&mut self, peer: NodeId, session: u64, now: Now) -> Option<&mut Serve> {
        let serve = self.serves.get_mut(&peer).filter(|serve| serve.session == session)?;
        serve.touched_ms = now.mono_ms();
        Some(serve)
    }

    /// Sends the next block of symbols, if a comparison with `peer` is running.
    fn send_symbols(&mut self, peer: NodeId, cx: &mut Context<'_>) {
        let Some(serve) = self.serves.get_mut(&peer) else { return };
        let (session, Some(comparing)) = (serve.session, &mut serve.comparing) else { return };
        let (of, encoder) = (comparing.of(), &mut comparing.encoder);
        let (start, items) = (encoder.made(), encoder.len());
        let block = encoder.block(iblt::next_block(start));
        let mut w = Writer::new();
        iblt::write_symbols(&mut w, &block, start, items);
        cx.send(peer, &Message::SyncSymbols { session, of, start, items, body: &w.bytes });
    }

    pub(super) fn on_sync_more(&mut self, peer: NodeId, session: u64, have: usize, cx: &mut Context<'_>) {
        let Some(serve) = self.serve_mut(peer, session, cx.now) else { return };
        if serve.comparing.as_ref().is_some_and(|comparing| comparing.encoder.made() == have) {
            self.send_symbols(peer, cx);
        }
    }

    /// The receiver knows the differences, and says which cells it needs.
    pub(super) fn on_sync_found(
        &mut self,
        peer: NodeId,
        (session, of): (u64, Compared),
        whole: bool,
        wanted: &[u64],
        cx: &mut Context<'_>,
    ) {
        let Some(serve) = self.serves.get_mut(&peer).filter(|serve| serve.session == session) else { return };
        let Some(Comparing { scope, .. }) = serve.comparing.take_if(|comparing| comparing.of() == of) else { return };
        serve.touched_ms = cx.now.mono_ms();
        let wanted: BTreeSet<u64> = wanted.iter().copied().collect();
        match scope {
            Some(scope) if scope.shards.is_some() => serve.source.choose_entries(cx.state, &scope, &wanted),
            Some(_) if whole => {}
            Some(_) => serve.source.choose_new(),
            None => {
                if let Some(until) = serve.kept_until.take().filter(|_| !whole) {
                    serve.source.skip_kept(cx.state, session, until, &wanted);
                }
            }
        }
        self.begin_phase(peer, cx);
    }

    fn resume_serve(&mut self, peer: NodeId, session: u64, chunk: u32, cx: &mut Context<'_>) {
        let resumable = self.serves.get_mut(&peer).filter(|serve| {
            serve.session == session
                && serve.comparing.is_none()
                && chunk >= serve.acked
                && chunk <= serve.acked + serve.unacked.len() as u32
        });
        let Some(serve) = resumable else {
            cx.send(peer, &Message::SyncGone { session });
            return;
        };
        (serve.touched_ms, serve.unlinked_ms) = (cx.now.mono_ms(), None);
        let taken = (chunk - serve.acked) as usize;
        serve.unacked.drain(..taken);
        serve.acked = chunk;
        let again: Vec<_> = serve.unacked.iter().cloned().zip(chunk..).collect();
        for (Unacked { chunk, .. }, index) in again {
            cx.send(peer, &chunk.message(session, index));
        }
        self.pump_chunks(peer, cx);
    }

    pub(super) fn on_sync_ack(&mut self, peer: NodeId, session: u64, next: u32, cx: &mut Context<'_>) {
        let limits = cx.config.limits;
        let Some(serve) = self.serve_mut(peer, session, cx.now) else { return };
        while serve.acked < next
            && let Some(Unacked { chunk, sent_ms }) = serve.unacked.pop_front()
        {
            serve.window.on_ack(chunk.body.len(), cx.now.mono_ms().saturating_sub(sent_ms), &limits);
            serve.acked += 1;
        }
        if serve.finished && serve.unacked.is_empty() {
            self.serves.remove(&peer);
        } else {
            self.pump_chunks(peer, cx);
        }
    }

    pub(super) fn on_sync_skip(&mut self, peer: NodeId, session: u64, cell: u128, have: usize, now: Now) {
        if let Some(serve) = self.serve_mut(peer, session, now) {
            serve.source.skip_pieces(cell, have);
        }
    }

    fn pump_chunks(&mut self, peer: NodeId, cx: &mut Context<'_>) {
        let limits = cx.config.limits;
        while let Some(serve) = self.serves.get_mut(&peer).filter(|serve| serve.may_send(&limits)) {
            let chunk = serve.source.next_chunk(serve.window.chunk_bytes(&limits), &cx.state.replica_table);
            serve.finished = chunk.left_bytes == 0;
            let (session, index) = (serve.session, serve.acked + serve.unacked.len() as u32);
            serve.unacked.push_back(Unacked { chunk: chunk.clone(), sent_ms: cx.now.mono_ms() });
            cx.send(peer, &chunk.message(session, index));
        }
    }

    /// Ends sessions whose receiver was silent for too long.
    pub(super) fn expire_serves(&mut self, cx: &mut Context<'_>) {
        let resume_ms = cx.config.limits.session_resume_ms;
        let end_ms = |serve: &Serve| serve.unlinked_ms.map_or(serve.touched_ms + IDLE_MS_MAX, |ms| ms + resume_ms);
        let ended: Vec<_> = self.serves.extract_if(.., |_, serve| cx.now.mono_ms() >= end_ms(serve)).collect();
        for (peer, serve) in ended.into_iter().filter(|(_, serve)| serve.unlinked_ms.is_none()) {
            cx.send(peer, &Message::SyncGone { session: serve.session });
        }
    }
}

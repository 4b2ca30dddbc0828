//! The sending side of a catch-up, an anti-entropy session in which a peer fetches what it lacks (rule R2). This node
//! sends an immutable snapshot in chunks, as fast as the receiver takes them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::flow_control::ChunkWindow;
use super::iblt::{self, Encoder};
use super::request_clock::{check_request_clock, differing_clock_entries};
use super::source::{Chunk, ChunkSource, ComparedItems, SortedDocuments};
use crate::clock::{Clock, NodeId};
use crate::document::codec::ByteWriter;
use crate::engine::context::LinkContext;
use crate::engine::message::chunk::CellName;
use crate::engine::message::{ComparedSet, Message, RequestClock, SyncGoal, SyncMode};
use crate::engine::outgoing::send_live;
use crate::engine::state::DocumentCursor;
use crate::engine::state::join::ComparisonScope;
use crate::engine::work::WorkBudget;
use crate::engine::{Limits, Mutant, Now};

/// The catch-ups and repairs in which this node is the sender. There is at most one for each peer, and at most
/// `Limits::serves` in total.
#[derive(Debug, Default)]
pub struct SyncServer {
    sessions: BTreeMap<NodeId, ServeSession>,
    /// For each peer, the start of its current rate limit period, and the number of comparisons since then. Peers
    /// without a recent comparison are not listed.
    compared: BTreeMap<NodeId, (u64, u32)>,
    /// The rest of the snapshots of ended sessions. It is freed in slices.
    dropped: Vec<SortedDocuments>,
}

/// The sender's state of one catch-up or repair: the rest of its snapshot, any comparison in progress, and the chunks
/// in flight.
#[derive(Debug)]
struct ServeSession {
    session: u64,
    source: ChunkSource,
    /// The session sends nothing until this work is done.
    work: Option<ServeWork>,
    /// Set during a comparison. No cells are sent before it ends.
    comparing: Option<SenderReconciliation>,
    /// The last cell that the receiver has kept, until the comparison of these cells begins.
    kept_until: Option<CellName>,
    /// Chunks that the receiver has not acknowledged. The first of them has the number `acked`.
    unacked: VecDeque<UnackedChunk>,
    acked: u32,
    window: ChunkWindow,
    finished: bool,
    touched_ms: u64,
    /// The time at which the link of the session broke.
    unlinked_ms: Option<u64>,
}

/// A chunk of anti-entropy data that this node has sent, and that the peer has not acknowledged yet. It is kept so that
/// it can be sent again if the session resumes on a new link.
#[derive(Clone, Debug)]
struct UnackedChunk {
    chunk: Chunk,
    sent_ms: u64,
}

/// The preparation that the sender of an anti-entropy session must finish before it can send data, or the coded symbols
/// for a set reconciliation. Each kind reads the sender's whole snapshot, so it is spread over several steps of the
/// replica.
#[derive(Debug)]
enum ServeWork {
    /// Moves the snapshot into the source.
    List(DocumentCursor),
    /// Hashes the items of the comparison.
    Hash,
    /// Makes the next block of symbols.
    Encode,
    /// Applies the result of a comparison. The set has the hashes that the receiver lacks.
    Choose(ComparedItems, BTreeSet<u64>),
}

/// The sender's side of a set reconciliation in progress: the kind of items that are compared, and the encoder of their
/// symbols.
#[derive(Debug)]
struct SenderReconciliation {
    items: ComparedItems,
    encoder: Encoder,
}

impl SenderReconciliation {
    fn new(items: ComparedItems) -> Self {
        Self { items, encoder: Encoder::default() }
    }

    fn of(&self) -> ComparedSet {
        match self.items {
            ComparedItems::Entries(_) => ComparedSet::States,
            ComparedItems::Kept { .. } => ComparedSet::Kept,
        }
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

impl SyncServer {
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// The session of a comparison in progress.
    #[cfg(test)]
    pub(in crate::engine) fn comparing(&self) -> Option<u64> {
        self.sessions.values().find(|serve| serve.comparing.is_some()).map(|serve| serve.session)
    }

    /// False if `peer` has no session, or if its session waits for a link.
    pub(super) fn is_serving(&self, peer: &NodeId) -> bool {
        self.sessions.get(peer).is_some_and(|serve| serve.unlinked_ms.is_none())
    }

    /// The link of `peer` broke, or was replaced.
    pub(super) fn on_unlinked(&mut self, peer: &NodeId, now: Now) {
        if let Some(serve) = self.sessions.get_mut(peer) {
            serve.unlinked_ms.get_or_insert(now.mono_ms());
        }
    }

    /// The receiver does not need the session any more.
    pub(super) fn cancel(&mut self, peer: NodeId, session: u64) {
        self.end_if(|of, serve| (*of, serve.session) == (peer, session));
    }

    fn end_if(&mut self, mut is_ended: impl FnMut(&NodeId, &ServeSession) -> bool) {
        for (_, serve) in self.sessions.extract_if(.., |peer, serve| is_ended(peer, serve)) {
            // One group is freed now, so a small snapshot needs no tick.
            self.dropped.extend(serve.source.into_groups().skip(1));
        }
    }

    /// True if [`SyncServer::work`] has work to do.
    pub(super) fn has_work(&self) -> bool {
        !self.dropped.is_empty() || self.sessions.values().any(ServeSession::has_work)
    }

    /// Does one slice of the work of all sessions. Each session finishes its work before the next one gets any of the
    /// budget.
    pub(super) fn work(&mut self, cx: &mut LinkContext<'_>) {
        let budget = &mut WorkBudget::of_step(&cx.config.limits);
        while budget.has_remaining()
            && let Some(group) = self.dropped.pop()
        {
            budget.spend(group.cost());
        }
        for (peer, serve) in self.sessions.iter_mut().filter(|(_, serve)| serve.has_work()) {
            serve.advance(*peer, budget, cx);
        }
    }

    /// Returns true if `peer` may have another comparison now.
    fn grants_comparison(&mut self, peer: NodeId, now_ms: u64) -> bool {
        self.compared.retain(|_, (began_ms, _)| now_ms < *began_ms + COMPARISON_PERIOD_MS);
        let (_, had) = self.compared.entry(peer).or_insert((now_ms, 0));
        *had += 1;
        *had <= COMPARISONS_PER_PERIOD
    }
}

impl ServeSession {
    /// Without a link, the work waits until the receiver resumes the session.
    fn has_work(&self) -> bool {
        self.work.is_some() && self.unlinked_ms.is_none()
    }

    /// Like [`ServeSession::advance`], with the budget of a whole step.
    fn step(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) {
        self.advance(peer, &mut WorkBudget::of_step(&cx.config.limits), cx);
    }

    /// Works until the budget ends. When the work is done, sends the symbols or the chunks that are due.
    fn advance(&mut self, peer: NodeId, budget: &mut WorkBudget, cx: &mut LinkContext<'_>) {
        while budget.has_remaining()
            && let Some(work) = self.work.take()
        {
            self.work = self.work_on(work, peer, budget, cx);
        }
        let limits = cx.config.limits;
        while self.may_send(&limits) {
            let chunk = self.source.next_chunk(self.window.chunk_bytes(&limits), cx.state.replica_table());
            self.finished = chunk.left_bytes == 0;
            let index = self.acked + self.unacked.len() as u32;
            self.unacked.push_back(UnackedChunk { chunk: chunk.clone(), sent_ms: cx.now.mono_ms() });
            cx.send(peer, &chunk.message(self.session, index));
        }
    }

    /// Returns the work that is left.
    fn work_on(
        &mut self,
        work: ServeWork,
        peer: NodeId,
        budget: &mut WorkBudget,
        cx: &mut LinkContext<'_>,
    ) -> Option<ServeWork> {
        match work {
            ServeWork::List(mut listing) => {
                let mut documents = listing.next_group(budget);
                if let Some(SenderReconciliation { items: ComparedItems::Entries(scope), .. }) = &self.comparing {
                    documents.retain(|(name, _)| scope.includes_document(name));
                }
                self.source.add(documents);
                if listing.is_done() { self.begin_comparison() } else { Some(ServeWork::List(listing)) }
            }
            ServeWork::Hash => {
                let SenderReconciliation { items, encoder } = self.comparing.as_mut()?;
                Some(if self.source.continue_hashing(items, encoder, &cx.state, budget) {
                    ServeWork::Encode
                } else {
                    ServeWork::Hash
                })
            }
            ServeWork::Encode => {
                let comparing = self.comparing.as_mut()?;
                let of = comparing.of();
                let encoder = &mut comparing.encoder;
                let start = encoder.symbols_encoded();
                let items = encoder.len();
                let mut w = ByteWriter::new();
                if !encoder.prepare(iblt::next_block_len(start), budget) {
                    return Some(ServeWork::Encode);
                }
                iblt::write_symbols(&mut w, &encoder.block(iblt::next_block_len(start)), start, items);
                cx.send(peer, &Message::SyncSymbols { session: self.session, of, start, items, body: &w.bytes });
                None
            }
            ServeWork::Choose(items, wanted) => {
                match self.source.continue_filtering(&items, &wanted, &cx.state, budget) {
                    true => self.begin_comparison(),
                    false => Some(ServeWork::Choose(items, wanted)),
                }
            }
        }
    }

    /// Returns the first work of the next comparison. `None` if no comparison is left.
    fn begin_comparison(&mut self) -> Option<ServeWork> {
        if self.comparing.is_none() {
            let until = self.kept_until.take()?;
            self.comparing = Some(SenderReconciliation::new(ComparedItems::Kept { session: self.session, until }));
        }
        self.source.begin_pass();
        Some(ServeWork::Hash)
    }

    fn may_send(&self, limits: &Limits) -> bool {
        !self.finished
            && self.work.is_none()
            && self.comparing.is_none()
            && self.unacked.len() < limits.chunks_unacked
            && self.unacked.iter().map(|sent| sent.chunk.body.len()).sum::<usize>() < self.window.bytes()
    }
}

impl SyncServer {
    /// If `COMPARISONS_MAX` is reached, ends the comparisons of disconnected peers. When such a peer reconnects, it
    /// must ask for a new session.
    fn drop_lost_comparisons(&mut self) {
        let comparing = self.sessions.values().filter(|serve| serve.comparing.is_some()).count();
        if comparing >= COMPARISONS_MAX {
            self.end_if(|_, serve| serve.comparing.is_some() && serve.unlinked_ms.is_some());
        }
    }

    pub(super) fn on_sync_request(
        &mut self,
        peer: NodeId,
        session: u64,
        goal: SyncGoal,
        clock: &RequestClock,
        cx: &mut LinkContext<'_>,
    ) {
        cx.flush_open_batch();
        check_request_clock(peer, clock, cx);
        let (kept_until, repair) = match goal {
            SyncGoal::Resume { chunk } => return self.resume_serve(peer, session, chunk, cx),
            SyncGoal::CatchUp { kept_until } => (kept_until, None),
            SyncGoal::Repair(shards) => (None, Some(shards)),
        };
        // Do not answer a repeated request. The second answer would come from another snapshot. The receiver would
        // combine the chunks of the second answer with the clock of the first.
        if self.sessions.get(&peer).is_some_and(|serve| serve.session == session) {
            return;
        }
        let theirs = clock.clock.clone();
        let Some(mode) = self.mode_for(peer, &theirs, repair.is_some(), cx) else {
            cx.send(peer, &Message::SyncGone { session });
            return;
        };
        cx.out.statistics.serves += 1;
        for live in cx.open_batch.recent_after(theirs.get(cx.own.slot), cx.own) {
            send_live(&live, &[peer], &cx.state, cx.peers, cx.config, cx.out);
        }
        let mut meet = cx.state.clock().clone();
        meet.meet(&theirs);
        let tombstones_above = repair.is_none().then(|| cx.state.floor().clone());
        let scope = ComparisonScope { salt: session, meet, tombstones_above, shards: repair };
        // A comparison decides later which cells of the snapshot are sent.
        let listing = if mode == SyncMode::Incremental { cx.state.list_above(&theirs) } else { cx.state.list_all() };
        let comparing = (mode == SyncMode::Compare).then(|| SenderReconciliation::new(ComparedItems::Entries(scope)));
        let start = Message::SyncStart {
            session,
            mode,
            clock: differing_clock_entries(&theirs, cx),
            floor: cx.state.floor().clone(),
            latest: cx.state.latest_stamp(),
            frontier: cx.open_batch.frontier.dots(cx.config),
        };
        cx.send(peer, &start);
        let mut serve = ServeSession {
            session,
            source: ChunkSource::new(theirs, mode != SyncMode::Incremental),
            work: Some(ServeWork::List(listing)),
            comparing,
            kept_until,
            unacked: VecDeque::new(),
            acked: 0,
            window: ChunkWindow::new(),
            finished: false,
            touched_ms: cx.now.mono_ms(),
            unlinked_ms: None,
        };
        serve.step(peer, cx);
        self.end_if(|other, _| *other == peer);
        self.sessions.insert(peer, serve);
    }

    /// Chooses how to serve a peer that has the clock `theirs`. Returns `None` if the peer cannot be served now.
    fn mode_for(
        &mut self,
        peer: NodeId,
        theirs: &Clock,
        is_repair: bool,
        cx: &mut LinkContext<'_>,
    ) -> Option<SyncMode> {
        // A half-joined state lacks entries that the sender's clock would cover, and has others beyond it.
        let is_half_joined = cx.state.join_stage().is_some() && !cx.config.planted(Mutant::HalfJoinedServed);
        if is_half_joined || cx.fences.would_leak_to(theirs, &cx.state) {
            return None;
        }
        // Rule R3: tombstones below the floor may be gone, so the states must be compared. A newcomer has nothing to
        // compare, and gets every cell instead.
        let is_below_floor = !theirs.covers_all(cx.state.floor()) && !cx.config.planted(Mutant::FloorIgnored);
        if is_repair || is_below_floor && !theirs.is_empty() {
            return self.admit_comparison(peer, cx).then_some(SyncMode::Compare);
        }
        if !self.has_room_for(peer, cx) {
            return None;
        }
        Some(if is_below_floor { SyncMode::Complete } else { SyncMode::Incremental })
    }

    /// True if this node can serve one more session. The peer's own does not count, because the new one replaces it.
    fn has_room_for(&self, peer: NodeId, cx: &LinkContext<'_>) -> bool {
        self.sessions.keys().filter(|other| **other != peer).count() < cx.config.limits.serves
    }

    /// Returns true if the peer may begin a comparison now.
    fn admit_comparison(&mut self, peer: NodeId, cx: &LinkContext<'_>) -> bool {
        self.drop_lost_comparisons();
        if !self.has_room_for(peer, cx) {
            return false;
        }
        let running = self.sessions.iter().filter(|(other, serve)| **other != peer && serve.comparing.is_some());
        if running.count() >= COMPARISONS_MAX {
            return false;
        }
        // Ask this last, because it counts the request against the peer's quota.
        self.grants_comparison(peer, cx.now.mono_ms())
    }

    fn serve_mut(&mut self, peer: NodeId, session: u64, now: Now) -> Option<&mut ServeSession> {
        let serve = self.sessions.get_mut(&peer).filter(|serve| serve.session == session)?;
        serve.touched_ms = now.mono_ms();
        Some(serve)
    }

    pub(super) fn on_sync_more(&mut self, peer: NodeId, session: u64, have: usize, cx: &mut LinkContext<'_>) {
        let Some(serve) = self.serve_mut(peer, session, cx.now).filter(|serve| serve.work.is_none()) else { return };
        if serve.comparing.as_ref().is_some_and(|comparing| comparing.encoder.symbols_encoded() == have) {
            serve.work = Some(ServeWork::Encode);
            serve.step(peer, cx);
        }
    }

    /// The receiver knows the differences, and says which cells it needs.
    pub(super) fn on_sync_found(
        &mut self,
        peer: NodeId,
        (session, of): (u64, ComparedSet),
        whole: bool,
        wanted: &[u64],
        cx: &mut LinkContext<'_>,
    ) {
        let waits = |serve: &&mut ServeSession| serve.session == session && serve.work.is_none();
        let Some(serve) = self.sessions.get_mut(&peer).filter(waits) else { return };
        let Some(SenderReconciliation { items, .. }) = serve.comparing.take_if(|comparing| comparing.of() == of) else {
            return;
        };
        serve.touched_ms = cx.now.mono_ms();
        let is_repair = matches!(&items, ComparedItems::Entries(scope) if scope.shards.is_some());
        serve.work = if whole && !is_repair {
            serve.begin_comparison()
        } else if is_repair || of == ComparedSet::Kept {
            serve.source.begin_filtering_wanted(&items);
            Some(ServeWork::Choose(items, wanted.iter().copied().collect()))
        } else {
            serve.source.begin_filtering_new();
            Some(ServeWork::Choose(items, BTreeSet::new()))
        };
        serve.step(peer, cx);
    }

    fn resume_serve(&mut self, peer: NodeId, session: u64, chunk: u32, cx: &mut LinkContext<'_>) {
        let resumable = self.sessions.get_mut(&peer).filter(|serve| {
            serve.session == session
                && serve.comparing.is_none()
                && chunk >= serve.acked
                && chunk <= serve.acked + serve.unacked.len() as u32
        });
        let Some(serve) = resumable else {
            cx.send(peer, &Message::SyncGone { session });
            return;
        };
        serve.touched_ms = cx.now.mono_ms();
        serve.unlinked_ms = None;
        let taken = (chunk - serve.acked) as usize;
        serve.unacked.drain(..taken);
        serve.acked = chunk;
        let again: Vec<_> = serve.unacked.iter().cloned().zip(chunk..).collect();
        for (UnackedChunk { chunk, .. }, index) in again {
            cx.send(peer, &chunk.message(session, index));
        }
        serve.step(peer, cx);
    }

    pub(super) fn on_sync_ack(&mut self, peer: NodeId, session: u64, next: u32, cx: &mut LinkContext<'_>) {
        let limits = cx.config.limits;
        let Some(serve) = self.serve_mut(peer, session, cx.now) else { return };
        while serve.acked < next
            && let Some(UnackedChunk { chunk, sent_ms }) = serve.unacked.pop_front()
        {
            serve.window.on_ack(chunk.body.len(), cx.now.mono_ms().saturating_sub(sent_ms), &limits);
            serve.acked += 1;
        }
        if serve.finished && serve.unacked.is_empty() {
            self.sessions.remove(&peer);
        } else {
            serve.step(peer, cx);
        }
    }

    pub(super) fn on_sync_skip(&mut self, peer: NodeId, session: u64, cell: u128, have: usize, now: Now) {
        if let Some(serve) = self.serve_mut(peer, session, now) {
            serve.source.skip_pieces(cell, have);
        }
    }

    /// Ends sessions whose receiver was silent for too long.
    pub(super) fn expire_sessions(&mut self, cx: &mut LinkContext<'_>) {
        let resume_ms = cx.config.limits.session_resume_ms;
        let end_ms =
            |serve: &ServeSession| serve.unlinked_ms.map_or(serve.touched_ms + IDLE_MS_MAX, |ms| ms + resume_ms);
        self.end_if(|peer, serve| {
            let is_ended = cx.now.mono_ms() >= end_ms(serve);
            if is_ended && serve.unlinked_ms.is_none() {
                cx.send(*peer, &Message::SyncGone { session: serve.session });
            }
            is_ended
        });
    }
}

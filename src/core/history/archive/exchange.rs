//! Fetches history from peers, and serves their requests.
//!
//! A catch-up (anti-entropy) transfers the current state and skips the ops that led to it, so it leaves a gap in the
//! archive. The node then asks one peer after the other for its catalog. It fetches the missing ops that the peer has.
//! If the peer has only a base (a snapshot) that covers them, the node fetches this base. A node without history
//! fetches the segments for each query.
//!
//! Ops that reached all peers by a catch-up are only in their writer's archive. So a node that leaves waits until a
//! peer has fetched them: see [`HistoryExchange::hand_over`].
//!
//! A node has one request at a time, and gets the reply in parts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::files::{ArchiveError, Result, UnfinishedSegment};
use super::merge::{Selection, covered_by, rewrite, verify};
use super::ranges::OpRanges;
use super::segment::{Segment, SegmentKind, SegmentSource, SegmentSummary, decode};
use super::store::Archive;
use super::upkeep::ArchiveContext;
use super::view::{ArchiveView, exact_from};
use crate::clock::{HybridTime, NodeId};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, encode_serde};

/// The first part takes a second at 128 kbit/s. Parts grow while they arrive quickly, because a part that misses the
/// time limit ends its download.
const PART_BYTES_MIN: usize = 16 << 10;
const PART_BYTES_MAX: usize = 256 << 10;
/// A download of at least this size survives a break of its link: it asks for the next part up to `REPEATS_MAX` more
/// times. Otherwise a thin link that breaks now and then would carry the same beginning for ever.
const RESUMED_BYTES_MIN: usize = 64 << 10;
const REPEATS_MAX: u64 = 5;
/// The maximum size of a reply in memory. A base goes from disk to disk, and can be larger.
const REPLY_BYTES_MAX: usize = 2 << 30;
/// The maximum size of the reply to a query.
const QUERY_BYTES_MAX: usize = 64 << 20;
/// The node stops adding segments to a reply with ops after it has read this many bytes.
const OPS_BYTES: usize = 8 << 20;
/// The maximum number of peers that get a reply of several parts at the same time.
const REPLIES_MAX: usize = 4;
const QUERIES_MAX: usize = 64;
/// When the pause between rounds has reached its maximum, a round asks only this many peers, in turn. A gap can stay
/// open for days: for example, a new node never gets the ops that have already expired on its peers.
const RETRY_PEERS_MAX: usize = 4;
/// While the same peers lack the same ops, the pause doubles this many more times. With a patience of 10 s, the longest
/// pause is 43 minutes. Such ops are common: their writer has ended, and all others got them in a catch-up.
const DOUBLINGS_MAX: u32 = 8;
/// The ops before the oldest base help only if none of them has expired. So a round asks only for those of the first
/// few replicas. If a peer has them, the node asks it for larger portions, of about 250 KB.
const PROBED_REPLICAS: usize = 8;
const PORTION_REPLICAS: usize = 4_096;

/// A message between the archives of two nodes. A reply comes in parts, and the receiver asks for each further part.
#[derive(Debug, Serialize, Deserialize)]
enum ArchiveMessage {
    Ask(ArchiveRequest),
    /// Asks for the part of the reply that starts at this offset.
    More(usize),
    /// The length of the whole reply, the offset of this part, and its bytes.
    Part(usize, usize, Vec<u8>),
    Refused,
}

/// What a node can ask of a peer's archive of past ops: a list of what the peer has, missing ops, a stored snapshot, or
/// the history of some documents.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum ArchiveRequest {
    /// The ops that the peer has, and the summaries of its bases. Both name only ops within these ranges.
    Catalog(OpRanges),
    /// A segment with some of these ops.
    Ops(OpRanges),
    /// The base of this time that covers these ops.
    Base(HybridTime, OpRanges),
    /// All segments, reduced to these documents.
    Query(Selection),
}

/// What the caller must do for the [`HistoryExchange`]: send a message to a peer, or deliver the result of a
/// query.
#[derive(Debug)]
pub enum ExchangeOutput {
    /// Send a message to the archive of another node.
    Send {
        /// The receiver.
        peer: NodeId,
        /// The encoded message.
        message: Vec<u8>,
    },
    /// The result of the oldest open [`HistoryExchange::query`].
    Answer(Result<Box<ArchiveView>>),
}

/// A request for history that this node has sent to a peer's archive, with the part of the reply that has arrived.
#[derive(Debug)]
struct Download {
    peer: NodeId,
    request: ArchiveRequest,
    bytes: Vec<u8>,
    base: Option<UnfinishedSegment>,
    received: usize,
    /// How often the next part was asked for again.
    repeats: u64,
    deadline_ms: u64,
}

impl Download {
    /// A client waits for a query, so another peer must answer it.
    fn can_resume(&self) -> bool {
        self.received >= RESUMED_BYTES_MIN
            && self.repeats < REPEATS_MAX
            && !matches!(self.request, ArchiveRequest::Query(_))
    }

    /// Returns the number of bytes so far.
    fn add(&mut self, archive: &Archive, part: &[u8], reply_bytes: usize) -> Result<usize> {
        if let ArchiveRequest::Base(..) = self.request {
            let draft = self.base.take().map_or_else(|| archive.create_segment(), Ok)?;
            let draft = self.base.insert(draft);
            return draft.append(part).map(|()| draft.len);
        }
        if reply_bytes > REPLY_BYTES_MAX {
            return Err(DecodeError::Bounds("the size of a reply").into());
        }
        self.bytes.extend(part);
        Ok(self.bytes.len())
    }
}

#[derive(Debug)]
enum ReplyBody {
    Built(SegmentSource),
    Base(Arc<Segment>),
}

/// The reply to a peer's request for history from this node's archive, while it is being sent part by part.
#[derive(Debug)]
struct Reply {
    id: u64,
    body: ReplyBody,
    part_bytes: usize,
    deadline_ms: u64,
}

/// Fetches missing history from peers, and answers their requests.
#[derive(Debug, Default)]
pub struct HistoryExchange {
    /// The time limit for each message. It is also the longest pause between rounds, before its doublings.
    timeout_ms: u64,
    /// The id of the current request.
    id: u64,
    download: Option<Download>,
    /// The peers that this round has not asked yet.
    round: Vec<NodeId>,
    /// The ops that were missing at the start of the last round.
    requested_ops: OpRanges,
    /// See [`DOUBLINGS_MAX`].
    backoff_doublings: u32,
    /// The last time that a reader has found incomplete.
    wanted_at: Option<HybridTime>,
    /// The peers at the start of the last round. A peer that has lost its link or has not answered is removed.
    known_peers: Vec<NodeId>,
    pause_ms: u64,
    /// The start of the last round. `None` if the next one is due at once.
    round_started_ms: Option<u64>,
    queries: VecDeque<(Selection, HybridTime)>,
    /// The best reply to the current query so far: its history reaches furthest back.
    best: Option<Box<ArchiveView>>,
    replies: BTreeMap<NodeId, Reply>,
    /// The id of the requests of a handover, and the ops that no peer has confirmed yet.
    handover: Option<(u64, OpRanges)>,
    outputs: Vec<ExchangeOutput>,
}

impl HistoryExchange {
    /// `seed` must differ between the starts of a node.
    pub fn new(timeout_ms: u64, seed: u64) -> Self {
        Self { timeout_ms, id: seed, ..Self::default() }
    }

    /// Removes and returns what the caller must do.
    pub fn take_outputs(&mut self) -> Vec<ExchangeOutput> {
        std::mem::take(&mut self.outputs)
    }

    /// True while a download is in progress.
    pub fn is_fetching(&self) -> bool {
        self.download.is_some()
    }

    /// Asks the peers for the history of some documents, at the next tick. Only for a node without history. It takes
    /// the first reply that is complete from `from` on, or else the best one. Returns false if too many queries wait.
    pub fn query(&mut self, selection: Selection, from: HybridTime) -> bool {
        let fits = self.queries.len() < QUERIES_MAX;
        self.queries.extend(fits.then_some((selection, from)));
        fits
    }

    /// Call this if a reader finds the history incomplete at this time. It ends a long pause between rounds, and lets
    /// the node fetch a base for that time, however near its own bases are.
    pub fn on_incomplete_read(&mut self, at: HybridTime) {
        self.backoff_doublings = 0;
        self.wanted_at = Some(at);
    }

    /// Asks these peers which ops of the node `own` they have, which also wakes them to fetch the rest. Repeat the call
    /// until it returns true.
    pub fn hand_over(&mut self, archive: &Archive, own: NodeId, heirs: &[NodeId], now: &ArchiveContext) -> bool {
        let of_own = || {
            let kept = archive.coverage_view(now.live.clone()).kept;
            Vec::from_iter(kept.spans().iter().copied().filter(|span| span.replica.node == own)).into()
        };
        // The other requests count upwards.
        let (id, ops) = self.handover.get_or_insert_with(|| (self.id.wrapping_sub(1 << 32), of_own())).clone();
        for heir in heirs.iter().filter(|_| !ops.is_empty()) {
            self.send(*heir, id, &ArchiveMessage::Ask(ArchiveRequest::Catalog(ops.clone())));
        }
        ops.is_empty()
    }

    /// Handles the timeouts and the work that is due.
    pub fn tick(&mut self, archive: &Archive, now: &ArchiveContext) {
        // A reply waits for its link only while there is room for others.
        let grace_ms = if self.replies.len() < REPLIES_MAX { REPEATS_MAX * self.timeout_ms } else { 0 };
        self.replies.retain(|_, reply| now.mono_ms < reply.deadline_ms + grace_ms);
        let is_lost = |download: &mut Download| {
            now.mono_ms >= download.deadline_ms || !now.peers.contains(&download.peer) && !download.can_resume()
        };
        match self.download.take_if(is_lost) {
            Some(download) if download.can_resume() => {
                self.send(download.peer, self.id, &ArchiveMessage::More(download.received));
                let deadline_ms = now.mono_ms + self.timeout_ms;
                let repeats = download.repeats + 1;
                self.download = Some(Download { deadline_ms, repeats, ..download });
            }
            Some(download) => {
                self.known_peers.retain(|peer| *peer != download.peer);
                self.request_from_next_peer(now);
            }
            None => {}
        }
        if self.download.is_none()
            && (!self.queries.is_empty() || !now.is_link_needed && self.is_round_due(archive, now))
        {
            self.round.clone_from(&now.peers);
            self.round.rotate_left(self.id as usize % now.peers.len().max(1));
            if self.queries.is_empty() && self.pause_ms == self.timeout_ms {
                self.round.truncate(RETRY_PEERS_MAX);
            }
            self.request_from_next_peer(now);
        }
    }

    fn is_round_due(&mut self, archive: &Archive, now: &ArchiveContext) -> bool {
        if !archive.keeps_history() || now.peers.is_empty() || archive.is_dropped_for_space.load(Ordering::Relaxed) {
            return false;
        }
        let view = archive.coverage_view(now.live.clone());
        let missing = view.ops_to_request(PROBED_REPLICAS);
        if !self.requested_ops.covers(&missing) {
            self.pause_ms = self.timeout_ms / 32;
            self.round_started_ms = None;
            self.backoff_doublings = 0;
        }
        let linked = BTreeSet::from_iter(&now.peers);
        self.known_peers.retain(|peer| linked.contains(peer));
        if self.known_peers.len() < now.peers.len() {
            self.backoff_doublings = 0;
        }
        let has_paused = self
            .round_started_ms
            .is_none_or(|asked_ms| now.mono_ms >= asked_ms + (self.pause_ms << self.backoff_doublings));
        let is_due = !missing.is_empty() && has_paused;
        if is_due {
            self.backoff_doublings =
                DOUBLINGS_MAX.min(self.backoff_doublings + u32::from(self.pause_ms == self.timeout_ms));
            self.pause_ms = self.timeout_ms.min(2 * self.pause_ms);
            self.known_peers.clone_from(&now.peers);
            self.requested_ops = missing;
            self.round_started_ms = Some(now.mono_ms);
        }
        is_due
    }

    fn request_from_next_peer(&mut self, now: &ArchiveContext) {
        let Some(peer) = self.round.pop() else { return self.finish_query() };
        let query = self.queries.front().map(|(selection, _)| ArchiveRequest::Query(selection.clone()));
        self.send_request(peer, query.unwrap_or_else(|| ArchiveRequest::Catalog(self.requested_ops.clone())), now);
    }

    fn finish_query(&mut self) {
        let view = self.best.take().ok_or(ArchiveError::Unavailable);
        self.outputs.extend(self.queries.pop_front().map(|_| ExchangeOutput::Answer(view)));
    }

    fn send_request(&mut self, peer: NodeId, request: ArchiveRequest, now: &ArchiveContext) {
        self.id = self.id.wrapping_add(1);
        self.send(peer, self.id, &ArchiveMessage::Ask(request.clone()));
        self.download = Some(Download {
            peer,
            request,
            bytes: Vec::new(),
            base: None,
            received: 0,
            repeats: 0,
            deadline_ms: now.mono_ms + self.timeout_ms,
        });
    }

    fn send(&mut self, peer: NodeId, id: u64, message: &ArchiveMessage) {
        self.outputs.push(ExchangeOutput::Send { peer, message: encode_serde(&(id, message)) });
    }

    /// Ignores a message that is invalid or no longer expected.
    pub fn handle_message(&mut self, archive: &Archive, peer: NodeId, message: &[u8], now: &ArchiveContext) {
        let Ok((id, message)) = decode::<(u64, ArchiveMessage)>(message) else { return };
        if let (Some((_, ops)), ArchiveMessage::Part(_, _, catalog)) =
            (self.handover.as_mut().filter(|it| it.0 == id), &message)
        {
            let (kept, bases): (OpRanges, Vec<SegmentSummary>) = decode(catalog).unwrap_or_default();
            *ops = bases.iter().fold(ops.difference(&kept), |rest, base| rest.difference(&base.covered));
            return;
        }
        let deadline_ms = now.mono_ms + self.timeout_ms;
        match message {
            ArchiveMessage::Ask(request) => {
                self.replies.remove(&peer);
                match (self.replies.len() < REPLIES_MAX).then(|| serve(archive, &request, now)) {
                    Some(Ok(body)) => {
                        self.send_part(peer, Reply { id, body, part_bytes: PART_BYTES_MIN, deadline_ms }, 0)
                    }
                    _ => self.send(peer, id, &ArchiveMessage::Refused),
                }
            }
            ArchiveMessage::More(offset) => match self.replies.remove(&peer).filter(|reply| reply.id == id) {
                Some(reply) => {
                    let was_quick = deadline_ms < reply.deadline_ms + self.timeout_ms / 10;
                    let wanted = if was_quick { 2 * reply.part_bytes } else { reply.part_bytes / 2 };
                    let part_bytes = wanted.clamp(PART_BYTES_MIN, PART_BYTES_MAX);
                    self.send_part(peer, Reply { deadline_ms, part_bytes, ..reply }, offset);
                }
                None => self.send(peer, id, &ArchiveMessage::Refused),
            },
            ArchiveMessage::Part(_, offset, _) if self.download.as_ref().is_some_and(|it| it.received != offset) => {}
            reply => match (self.download.take_if(|download| (download.peer, self.id) == (peer, id)), reply) {
                (None, _) => {}
                (Some(mut download), ArchiveMessage::Part(len, _, part)) => {
                    let added = download.add(archive, &part, len);
                    if let Ok(received) = added
                        && received < len
                        && part.len() >= PART_BYTES_MIN
                    {
                        self.send(peer, id, &ArchiveMessage::More(received));
                        self.download = Some(Download { deadline_ms, received, repeats: 0, ..download });
                    } else if let Err(error) = added.and_then(|_| self.on_reply(archive, download, now)) {
                        tracing::warn!(peer = %peer.short(), %error, "cannot use the history that a peer sent");
                        self.request_from_next_peer(now);
                    }
                }
                (Some(_), _) => self.request_from_next_peer(now),
            },
        }
    }

    fn send_part(&mut self, peer: NodeId, reply: Reply, offset: usize) {
        let source = match &reply.body {
            ReplyBody::Built(source) => source,
            ReplyBody::Base(base) => &base.source,
        };
        let rest = source.bytes().saturating_sub(offset);
        let part = source.read(offset, rest.min(reply.part_bytes));
        self.send(
            peer,
            reply.id,
            &part.map_or(ArchiveMessage::Refused, |part| ArchiveMessage::Part(source.bytes(), offset, part)),
        );
        if rest > reply.part_bytes {
            self.replies.insert(peer, reply);
        }
    }

    fn on_reply(
        &mut self,
        archive: &Archive,
        Download { peer, request, bytes, base, .. }: Download,
        now: &ArchiveContext,
    ) -> Result<()> {
        let view = archive.coverage_view(now.live.clone());
        match request {
            ArchiveRequest::Catalog(asked) => {
                let (kept, bases): (OpRanges, Vec<SegmentSummary>) = decode(&bytes)?;
                // Expired ops are worth fetching again only if they make the answers exact.
                let asked = asked.difference(&view.kept);
                let takes_all = view.retains_beginning() || view.is_inexact() && kept.covers(&asked);
                let missing = if takes_all { asked } else { view.gaps_of_bases() };
                // For a reader, the latest base before its time needs the fewest ops.
                let for_reader = || bases.iter().rfind(|base| view.needs_base(base, self.wanted_at));
                match bases.iter().find(|base| view.needs_base(base, None)).or_else(for_reader).cloned() {
                    _ if missing.is_empty() && !view.is_inexact() => {}
                    _ if missing.overlaps(&kept) => {
                        self.send_request(peer, ArchiveRequest::Ops(missing.intersection(&kept)), now)
                    }
                    Some(base) => self.send_request(peer, ArchiveRequest::Base(base.at, base.covered), now),
                    None => self.request_from_next_peer(now),
                }
            }
            ArchiveRequest::Ops(_) | ArchiveRequest::Base(..) => {
                let segment = base.map_or_else(|| archive.create_segment(), Ok)?.finish(&bytes)?;
                let summary = &segment.read_full_summary().inspect_err(|_| segment.retire())?;
                let is_wanted = match (&request, summary.kind) {
                    (ArchiveRequest::Ops(asked), SegmentKind::Ops) => {
                        !summary.covered.is_empty() && asked.covers(&summary.covered)
                    }
                    (_, kind) => kind == SegmentKind::Base && view.needs_base(summary, self.wanted_at),
                };
                if !is_wanted {
                    // This is no damage: both archives can change between a request and its reply.
                    segment.retire();
                    self.request_from_next_peer(now);
                    return Ok(());
                }
                verify(&segment, &summary.covered).inspect_err(|_| segment.retire())?;
                archive.insert(&[], segment);
                let missing = archive.coverage_view(now.live.clone()).ops_to_request(PORTION_REPLICAS);
                if !missing.is_empty() {
                    self.send_request(peer, ArchiveRequest::Catalog(missing), now);
                }
            }
            ArchiveRequest::Query(_) => {
                let mut reader = ByteReader::new(&bytes);
                let mut segments = archive.view(now.live.clone())?.all;
                while !reader.is_empty() {
                    segments.push(open_received_segment(reader.slice()?)?);
                }
                let view =
                    Box::new(ArchiveView::new(view.live, &segments, &OpRanges::default(), &mut Default::default()));
                let start = |view: &ArchiveView| view.complete_from().unwrap_or(HybridTime::MAX);
                if self.queries.front().is_some_and(|(_, from)| start(&view) <= *from) {
                    self.round.clear();
                }
                self.best = self.best.take().filter(|best| start(best) < start(&view)).or(Some(view));
                self.request_from_next_peer(now);
                self.tick(archive, now);
            }
        }
        Ok(())
    }
}

fn open_received_segment(bytes: &[u8]) -> Result<Arc<Segment>> {
    let segment = Segment::open(SegmentSource::Memory(bytes.to_vec()))?;
    verify(&segment, &segment.read_full_summary()?.covered).map(|()| segment)
}

impl ArchiveView {
    /// The missing ops that could improve an answer. Those before the oldest base come from at most `replicas`.
    fn ops_to_request(&self, replicas: usize) -> OpRanges {
        let replicas = if self.retains_beginning() || self.is_inexact() { replicas } else { 0 };
        OpRanges::union([&self.gaps_of_bases(), &self.oldest_gaps(None, replicas)])
    }

    fn gaps_of_bases(&self) -> OpRanges {
        OpRanges::union(&Vec::from_iter(self.bases.iter().map(|base| self.gaps(Some(base)))))
    }

    /// True if a read within the retention can start from the empty state.
    fn retains_beginning(&self) -> bool {
        self.bases.first().is_none_or(|oldest| oldest.summary.at > self.retained_from())
    }

    /// True if some answers within the retention are incomplete.
    fn is_inexact(&self) -> bool {
        self.complete_from().is_none_or(|from| from > self.retained_from())
    }

    /// True if a peer's base helps: without it, every read at the time of the base lacks ops that the base covers.
    fn needs_base(&self, base: &SegmentSummary, wanted_at: Option<HybridTime>) -> bool {
        let is_wanted = |at| base.exact_from <= at && self.complete_from().is_none_or(|from| from > at);
        let mut own = self.start_points().filter(|own| exact_from(*own) <= base.exact_from);
        let lacked = base.covered.difference(&self.kept);
        base.at >= self.retained_from()
            && (!self.has_base_near(base.at) || wanted_at.is_some_and(is_wanted))
            && self.live_part_of(&base.covered).covers(&base.covered)
            && own.all(|own| !self.base_contains(own, &lacked))
    }

    /// The bases that a peer without history needs. Each names every incarnation that the cluster has seen, so this
    /// leaves out those that only make reads faster. The newest one stays, because it may have the result of a repair.
    fn bases_to_send(&self) -> impl Iterator<Item = &Arc<Segment>> {
        let has_all_fields = self.all.iter().all(|segment| self.live.omitted.covers(&segment.summary.omitted));
        let is_spare = move |at: usize| {
            let earlier = at.checked_sub(1).filter(|_| at + 1 < self.bases.len()).map(|at| &self.bases[at]);
            let is_enough = |earlier: &Arc<Segment>| {
                earlier.summary.exact_from <= self.bases[at].summary.exact_from && self.has_no_gaps(Some(earlier))
            };
            has_all_fields && earlier.is_some_and(is_enough)
        };
        self.bases.iter().enumerate().filter(move |(at, _)| !is_spare(*at)).map(|(_, base)| base)
    }

    /// True if an own base comes soon after this time, or will come by itself. Each peer closes a gap at another
    /// moment, and a few more seconds of exact answers are not worth a copy of the state.
    fn has_base_near(&self, at: HybridTime) -> bool {
        let later = self.bases.partition_point(|own| own.summary.at < at);
        let next = self.bases.get(later).or(self.bases.last());
        later > 0 && next.is_some_and(|own| own.summary.at.ms().abs_diff(at.ms()) < self.base_spacing_ms())
    }
}

fn serve(archive: &Archive, request: &ArchiveRequest, now: &ArchiveContext) -> Result<ReplyBody> {
    let live = now.live.clone();
    let view =
        if let ArchiveRequest::Catalog(_) = request { archive.coverage_view(live) } else { archive.view(live)? };
    let bytes = match request {
        ArchiveRequest::Catalog(asked) => {
            let bases = view.bases.iter().map(|base| {
                let SegmentSummary { kind, at, exact_from, .. } = base.summary;
                SegmentSummary {
                    kind,
                    at,
                    exact_from,
                    ..SegmentSummary::of_ops(view.covered_part_of(asked, &view.clock_of(Some(base))))
                }
            });
            Ok(encode_serde(&(asked.intersection(&view.kept), Vec::from_iter(bases))))
        }
        ArchiveRequest::Ops(wanted) => {
            let mut segments = Vec::new();
            let mut bytes = 0;
            // Send the newest ops first, because most reads need them.
            for ops in view.ops.iter().rev().filter(|ops| ops.summary.covered.overlaps(wanted)) {
                segments.extend((bytes < OPS_BYTES).then(|| ops.clone()));
                bytes = bytes.saturating_add(ops.index.raw_bytes());
            }
            rewrite(
                &segments,
                &Selection::default(),
                SegmentSummary::of_ops(covered_by(&segments).intersection(wanted)),
            )
        }
        ArchiveRequest::Base(at, covered) => {
            let base = view.bases.iter().find(|base| base.summary.at == *at && view.base_contains(Some(base), covered));
            let base = base.ok_or(ArchiveError::Unavailable)?;
            // Otherwise this node would never notice the damage, and would send the base again and again.
            base.index.blocks.iter().try_for_each(|block| base.read_block(block).map(drop))?;
            return Ok(ReplyBody::Base(base.clone()));
        }
        ArchiveRequest::Query(_) if !archive.keeps_history() => Err(ArchiveError::Unavailable),
        ArchiveRequest::Query(selection) => {
            let mut reply = ByteWriter::new();
            let ops = view.ops.iter().map(|ops| (ops, ops.summary.clone()));
            let bases = view.bases_to_send().map(|base| (base, view.summary_of(base)));
            // The peer needs only the time of the horizon.
            let horizon = view.horizon.iter().map(|horizon| {
                (
                    horizon,
                    SegmentSummary {
                        kind: SegmentKind::Horizon,
                        at: horizon.summary.at,
                        ..SegmentSummary::of_ops(OpRanges::default())
                    },
                )
            });
            for (segment, summary) in ops.chain(bases).chain(horizon) {
                reply.slice(&rewrite(std::slice::from_ref(segment), selection, summary)?);
                if reply.bytes.len() > QUERY_BYTES_MAX {
                    return Err(ArchiveError::Unavailable);
                }
            }
            Ok(reply.bytes)
        }
    };
    Ok(ReplyBody::Built(SegmentSource::Memory(bytes?)))
}

#[cfg(test)]
mod tests;

//! Fetches history from peers, and serves their requests.
//!
//! A catch-up (anti-entropy) transfers the current state and skips the ops that led to it, so it leaves a gap in the
//! archive. The node then asks one peer after the other for its catalog. It fetches the missing ops that the peer has.
//! If the peer has only a base (a snapshot) that covers them, the node fetches this base. A node without history
//! fetches the segments for each query.
//!
//! Ops that reached all peers by a catch-up are only in their writer's archive. So a node that leaves waits until a
//! peer has fetched them: see [`Exchange::hand_over`].
//!
//! A node has one request at a time, and gets the reply in parts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::files::{ArchiveError, Draft, Result};
use super::merge::{Selection, covered_by, rewrite, verify};
use super::ranges::Ranges;
use super::segment::{Kind, Segment, Source, Summary, decode};
use super::store::Archive;
use super::upkeep::Surroundings;
use super::view::{View, exact_from};
use crate::clock::{HybridTime, NodeId};
use crate::document::codec::{DecodeError, Reader, Writer, encode_serde};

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
enum Message {
    Ask(Request),
    /// Asks for the part of the reply that starts at this offset.
    More(usize),
    /// The length of the whole reply, the offset of this part, and its bytes.
    Part(usize, usize, Vec<u8>),
    Refused,
}

/// What a node can ask of the archive of a peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// The ops that the peer has, and the summaries of its bases. Both name only ops within these ranges.
    Catalog(Ranges),
    /// A segment with some of these ops.
    Ops(Ranges),
    /// The base of this time that covers these ops.
    Base(HybridTime, Ranges),
    /// All segments, reduced to these documents.
    Query(Selection),
}

/// What the caller must do for the [`Exchange`] of history: send a message to a peer, or deliver the result of a query.
#[derive(Debug)]
pub enum Output {
    /// Send a message to the archive of another node.
    Send {
        /// The receiver.
        peer: NodeId,
        /// The encoded message.
        message: Vec<u8>,
    },
    /// The result of the oldest open [`Exchange::query`].
    Answer(Result<Box<View>>),
}

/// The request that this node has open at a peer, with the part of the reply that has arrived.
#[derive(Debug)]
struct Download {
    peer: NodeId,
    request: Request,
    bytes: Vec<u8>,
    base: Option<Draft>,
    received: usize,
    /// How often the next part was asked for again.
    repeats: u64,
    deadline_ms: u64,
}

impl Download {
    /// A client waits for a query, so another peer must answer it.
    fn can_wait(&self) -> bool {
        self.received >= RESUMED_BYTES_MIN && self.repeats < REPEATS_MAX && !matches!(self.request, Request::Query(_))
    }

    /// Returns the number of bytes so far.
    fn add(&mut self, archive: &Archive, part: &[u8], reply_bytes: usize) -> Result<usize> {
        if let Request::Base(..) = self.request {
            let draft = self.base.take().map_or_else(|| archive.draft(), Ok)?;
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
enum Body {
    Built(Source),
    Base(Arc<Segment>),
}

/// A reply that this node is sending to a peer, part by part.
#[derive(Debug)]
struct Reply {
    id: u64,
    body: Body,
    part_bytes: usize,
    deadline_ms: u64,
}

/// Fetches missing history from peers, and answers their requests.
#[derive(Debug, Default)]
pub struct Exchange {
    /// The time limit for each message. It is also the longest pause between rounds, before its doublings.
    patience_ms: u64,
    /// The id of the current request.
    id: u64,
    download: Option<Download>,
    /// The peers that this round has not asked yet.
    round: Vec<NodeId>,
    /// The ops that were missing at the start of the last round.
    asked_for: Ranges,
    /// See [`DOUBLINGS_MAX`].
    doublings: u32,
    /// The peers at the start of the last round. A peer that has lost its link or has not answered is removed.
    known_peers: Vec<NodeId>,
    pause_ms: u64,
    /// The start of the last round. `None` if the next one is due at once.
    asked_ms: Option<u64>,
    queries: VecDeque<(Selection, HybridTime)>,
    /// The best reply to the current query so far: its history reaches furthest back.
    best: Option<Box<View>>,
    replies: BTreeMap<NodeId, Reply>,
    /// The id of the requests of a handover, and the ops that no peer has confirmed yet.
    handover: Option<(u64, Ranges)>,
    outputs: Vec<Output>,
}

impl Exchange {
    /// `seed` must differ between the starts of a node.
    pub fn new(patience_ms: u64, seed: u64) -> Self {
        Self { patience_ms, id: seed, ..Self::default() }
    }

    /// Removes and returns what the caller must do.
    pub fn take_outputs(&mut self) -> Vec<Output> {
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

    /// Ends a long pause between rounds. Call this if a reader finds the history incomplete.
    pub fn hurry(&mut self) {
        self.doublings = 0;
    }

    /// Asks these peers which ops of the node `own` they have, which also wakes them to fetch the rest. Repeat the call
    /// until it returns true.
    pub fn hand_over(&mut self, archive: &Archive, own: NodeId, heirs: &[NodeId], now: &Surroundings) -> bool {
        let of_own = || {
            let kept = archive.outline(now.live.clone()).kept;
            Vec::from_iter(kept.spans().iter().copied().filter(|span| span.replica.node == own)).into()
        };
        // The other requests count upwards.
        let (id, ops) = self.handover.get_or_insert_with(|| (self.id.wrapping_sub(1 << 32), of_own())).clone();
        for heir in heirs.iter().filter(|_| !ops.is_empty()) {
            self.send(*heir, id, &Message::Ask(Request::Catalog(ops.clone())));
        }
        ops.is_empty()
    }

    /// Handles the timeouts and the work that is due.
    pub fn tick(&mut self, archive: &Archive, now: &Surroundings) {
        // A reply waits for its link only while there is room for others.
        let grace_ms = if self.replies.len() < REPLIES_MAX { REPEATS_MAX * self.patience_ms } else { 0 };
        self.replies.retain(|_, reply| now.mono_ms < reply.deadline_ms + grace_ms);
        let is_lost = |download: &mut Download| {
            now.mono_ms >= download.deadline_ms || !now.peers.contains(&download.peer) && !download.can_wait()
        };
        match self.download.take_if(is_lost) {
            Some(download) if download.can_wait() => {
                self.send(download.peer, self.id, &Message::More(download.received));
                let deadline_ms = now.mono_ms + self.patience_ms;
                let repeats = download.repeats + 1;
                self.download = Some(Download { deadline_ms, repeats, ..download });
            }
            Some(download) => {
                self.known_peers.retain(|peer| *peer != download.peer);
                self.ask_next_peer(now);
            }
            None => {}
        }
        if self.download.is_none() && (!self.queries.is_empty() || self.is_round_due(archive, now)) {
            self.round.clone_from(&now.peers);
            self.round.rotate_left(self.id as usize % now.peers.len().max(1));
            if self.queries.is_empty() && self.pause_ms == self.patience_ms {
                self.round.truncate(RETRY_PEERS_MAX);
            }
            self.ask_next_peer(now);
        }
    }

    fn is_round_due(&mut self, archive: &Archive, now: &Surroundings) -> bool {
        if !archive.keeps_history() || now.peers.is_empty() || archive.is_given_up.load(Ordering::Relaxed) {
            return false;
        }
        let view = archive.outline(now.live.clone());
        let missing = view.to_ask(PROBED_REPLICAS);
        if !self.asked_for.covers(&missing) {
            self.pause_ms = self.patience_ms / 32;
            self.asked_ms = None;
            self.doublings = 0;
        }
        let linked = BTreeSet::from_iter(&now.peers);
        self.known_peers.retain(|peer| linked.contains(peer));
        if self.known_peers.len() < now.peers.len() {
            self.hurry();
        }
        let has_paused =
            self.asked_ms.is_none_or(|asked_ms| now.mono_ms >= asked_ms + (self.pause_ms << self.doublings));
        let is_due = !missing.is_empty() && has_paused;
        if is_due {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + u32::from(self.pause_ms == self.patience_ms));
            self.pause_ms = self.patience_ms.min(2 * self.pause_ms);
            self.known_peers.clone_from(&now.peers);
            self.asked_for = missing;
            self.asked_ms = Some(now.mono_ms);
        }
        is_due
    }

    fn ask_next_peer(&mut self, now: &Surroundings) {
        let Some(peer) = self.round.pop() else { return self.answer() };
        let query = self.queries.front().map(|(selection, _)| Request::Query(selection.clone()));
        self.ask(peer, query.unwrap_or_else(|| Request::Catalog(self.asked_for.clone())), now);
    }

    fn answer(&mut self) {
        let view = self.best.take().ok_or(ArchiveError::Unavailable);
        self.outputs.extend(self.queries.pop_front().map(|_| Output::Answer(view)));
    }

    fn ask(&mut self, peer: NodeId, request: Request, now: &Surroundings) {
        self.id = self.id.wrapping_add(1);
        self.send(peer, self.id, &Message::Ask(request.clone()));
        self.download = Some(Download {
            peer,
            request,
            bytes: Vec::new(),
            base: None,
            received: 0,
            repeats: 0,
            deadline_ms: now.mono_ms + self.patience_ms,
        });
    }

    fn send(&mut self, peer: NodeId, id: u64, message: &Message) {
        self.outputs.push(Output::Send { peer, message: encode_serde(&(id, message)) });
    }

    /// Ignores a message that is invalid or no longer expected.
    pub fn handle(&mut self, archive: &Archive, peer: NodeId, message: &[u8], now: &Surroundings) {
        let Ok((id, message)) = decode::<(u64, Message)>(message) else { return };
        if let (Some((_, ops)), Message::Part(_, _, catalog)) =
            (self.handover.as_mut().filter(|it| it.0 == id), &message)
        {
            let (kept, bases): (Ranges, Vec<Summary>) = decode(catalog).unwrap_or_default();
            *ops = bases.iter().fold(ops.without(&kept), |rest, base| rest.without(&base.covered));
            return;
        }
        let deadline_ms = now.mono_ms + self.patience_ms;
        match message {
            Message::Ask(request) => {
                self.replies.remove(&peer);
                match (self.replies.len() < REPLIES_MAX).then(|| serve(archive, &request, now)) {
                    Some(Ok(body)) => {
                        self.send_part(peer, Reply { id, body, part_bytes: PART_BYTES_MIN, deadline_ms }, 0)
                    }
                    _ => self.send(peer, id, &Message::Refused),
                }
            }
            Message::More(offset) => match self.replies.remove(&peer).filter(|reply| reply.id == id) {
                Some(reply) => {
                    let was_quick = deadline_ms < reply.deadline_ms + self.patience_ms / 10;
                    let wanted = if was_quick { 2 * reply.part_bytes } else { reply.part_bytes / 2 };
                    let part_bytes = wanted.clamp(PART_BYTES_MIN, PART_BYTES_MAX);
                    self.send_part(peer, Reply { deadline_ms, part_bytes, ..reply }, offset);
                }
                None => self.send(peer, id, &Message::Refused),
            },
            Message::Part(_, offset, _) if self.download.as_ref().is_some_and(|it| it.received != offset) => {}
            reply => match (self.download.take_if(|download| (download.peer, self.id) == (peer, id)), reply) {
                (None, _) => {}
                (Some(mut download), Message::Part(len, _, part)) => {
                    let added = download.add(archive, &part, len);
                    if let Ok(received) = added
                        && received < len
                        && part.len() >= PART_BYTES_MIN
                    {
                        self.send(peer, id, &Message::More(received));
                        self.download = Some(Download { deadline_ms, received, repeats: 0, ..download });
                    } else if let Err(error) = added.and_then(|_| self.on_reply(archive, download, now)) {
                        tracing::warn!(peer = %peer.short(), %error, "cannot use the history that a peer sent");
                        self.ask_next_peer(now);
                    }
                }
                (Some(_), _) => self.ask_next_peer(now),
            },
        }
    }

    fn send_part(&mut self, peer: NodeId, reply: Reply, offset: usize) {
        let source = match &reply.body {
            Body::Built(source) => source,
            Body::Base(base) => &base.source,
        };
        let rest = source.bytes().saturating_sub(offset);
        let part = source.read(offset, rest.min(reply.part_bytes));
        self.send(peer, reply.id, &part.map_or(Message::Refused, |part| Message::Part(source.bytes(), offset, part)));
        if rest > reply.part_bytes {
            self.replies.insert(peer, reply);
        }
    }

    fn on_reply(
        &mut self,
        archive: &Archive,
        Download { peer, request, bytes, base, .. }: Download,
        now: &Surroundings,
    ) -> Result<()> {
        let view = archive.outline(now.live.clone());
        match request {
            Request::Catalog(asked) => {
                let (kept, bases): (Ranges, Vec<Summary>) = decode(&bytes)?;
                // Expired ops are worth fetching again only if they make the answers exact.
                let asked = asked.without(&view.kept);
                let takes_all = view.retains_beginning() || view.is_inexact() && kept.covers(&asked);
                let missing = if takes_all { asked } else { view.gaps_of_bases() };
                match bases.into_iter().find(|base| view.needs(base)) {
                    _ if missing.is_empty() && !view.is_inexact() => {}
                    _ if missing.overlaps(&kept) => self.ask(peer, Request::Ops(missing.within(&kept)), now),
                    Some(base) => self.ask(peer, Request::Base(base.at, base.covered), now),
                    None => self.ask_next_peer(now),
                }
            }
            Request::Ops(_) | Request::Base(..) => {
                let segment = base.map_or_else(|| archive.draft(), Ok)?.finish(&bytes)?;
                let summary = &segment.whole_summary().inspect_err(|_| segment.retire())?;
                let is_wanted = match (&request, summary.kind) {
                    (Request::Ops(asked), Kind::Ops) => !summary.covered.is_empty() && asked.covers(&summary.covered),
                    (_, kind) => kind == Kind::Base && view.needs(summary),
                };
                if !is_wanted {
                    // This is no damage: both archives can change between a request and its reply.
                    segment.retire();
                    self.ask_next_peer(now);
                    return Ok(());
                }
                verify(&segment, &summary.covered).inspect_err(|_| segment.retire())?;
                archive.insert(&[], segment);
                let missing = archive.outline(now.live.clone()).to_ask(PORTION_REPLICAS);
                if !missing.is_empty() {
                    self.ask(peer, Request::Catalog(missing), now);
                }
            }
            Request::Query(_) => {
                let mut reader = Reader::new(&bytes);
                let mut segments = archive.view(now.live.clone())?.all;
                while !reader.is_empty() {
                    segments.push(received(reader.slice()?)?);
                }
                let view = Box::new(View::new(view.live, &segments, &Ranges::default(), &mut Default::default()));
                let start = |view: &View| view.complete_from().unwrap_or(HybridTime::MAX);
                if self.queries.front().is_some_and(|(_, from)| start(&view) <= *from) {
                    self.round.clear();
                }
                self.best = self.best.take().filter(|best| start(best) < start(&view)).or(Some(view));
                self.ask_next_peer(now);
                self.tick(archive, now);
            }
        }
        Ok(())
    }
}

fn received(bytes: &[u8]) -> Result<Arc<Segment>> {
    let segment = Segment::open(Source::Memory(bytes.to_vec()))?;
    verify(&segment, &segment.whole_summary()?.covered).map(|()| segment)
}

impl View {
    /// The missing ops that could improve an answer. Those before the oldest base come from at most `replicas`.
    fn to_ask(&self, replicas: usize) -> Ranges {
        let replicas = if self.retains_beginning() || self.is_inexact() { replicas } else { 0 };
        Ranges::union([&self.gaps_of_bases(), &self.oldest_gaps(None, replicas)])
    }

    fn gaps_of_bases(&self) -> Ranges {
        Ranges::union(&Vec::from_iter(self.bases.iter().map(|base| self.gaps(Some(base)))))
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
    fn needs(&self, base: &Summary) -> bool {
        let mut own = self.starts().filter(|own| exact_from(*own) <= base.exact_from);
        let lacked = base.covered.without(&self.kept);
        base.at >= self.retained_from()
            && !self.has_base_near(base.at)
            && self.wanted_of(&base.covered).covers(&base.covered)
            && own.all(|own| !self.contains(own, &lacked))
    }

    /// The bases that a peer without history needs. Each names every incarnation that the cluster has seen, so this
    /// leaves out those that only make reads faster. The newest one stays, because it may have the result of a repair.
    fn bases_to_send(&self) -> impl Iterator<Item = &Arc<Segment>> {
        let has_all_fields = self.all.iter().all(|segment| self.live.omitted.covers(&segment.summary.omitted));
        let is_spare = move |at: usize| {
            let earlier = at.checked_sub(1).filter(|_| at + 1 < self.bases.len()).map(|at| &self.bases[at]);
            let is_enough = |earlier: &Arc<Segment>| {
                earlier.summary.exact_from <= self.bases[at].summary.exact_from && self.is_whole(Some(earlier))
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
        later > 0 && next.is_some_and(|own| own.summary.at.ms().abs_diff(at.ms()) < self.spacing_ms())
    }
}

fn serve(archive: &Archive, request: &Request, now: &Surroundings) -> Result<Body> {
    let live = now.live.clone();
    let view = if let Request::Catalog(_) = request { archive.outline(live) } else { archive.view(live)? };
    let bytes = match request {
        Request::Catalog(asked) => {
            let bases = view.bases.iter().map(|base| {
                let Summary { kind, at, exact_from, .. } = base.summary;
                Summary { kind, at, exact_from, ..Summary::of_ops(view.part_of(asked, &view.clock_of(Some(base)))) }
            });
            Ok(encode_serde(&(asked.within(&view.kept), Vec::from_iter(bases))))
        }
        Request::Ops(wanted) => {
            let mut segments = Vec::new();
            let mut bytes = 0;
            // Send the newest ops first, because most reads need them.
            for ops in view.ops.iter().rev().filter(|ops| ops.summary.covered.overlaps(wanted)) {
                segments.extend((bytes < OPS_BYTES).then(|| ops.clone()));
                bytes = bytes.saturating_add(ops.index.raw_bytes());
            }
            rewrite(&segments, &Selection::default(), Summary::of_ops(covered_by(&segments).within(wanted)))
        }
        Request::Base(at, covered) => {
            let base = view.bases.iter().find(|base| base.summary.at == *at && view.contains(Some(base), covered));
            let base = base.ok_or(ArchiveError::Unavailable)?;
            // Otherwise this node would never notice the damage, and would send the base again and again.
            base.index.blocks.iter().try_for_each(|block| base.block(block).map(drop))?;
            return Ok(Body::Base(base.clone()));
        }
        Request::Query(_) if !archive.keeps_history() => Err(ArchiveError::Unavailable),
        Request::Query(selection) => {
            let mut reply = Writer::new();
            let ops = view.ops.iter().map(|ops| (ops, ops.summary.clone()));
            let bases = view.bases_to_send().map(|base| (base, view.summary_of(base)));
            // The peer needs only the time of the horizon.
            let horizon = view.horizon.iter().map(|horizon| {
                (horizon, Summary { kind: Kind::Horizon, at: horizon.summary.at, ..Summary::of_ops(Ranges::default()) })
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
    Ok(Body::Built(Source::Memory(bytes?)))
}

#[cfg(test)]
mod tests;

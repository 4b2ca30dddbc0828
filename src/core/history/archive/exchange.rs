//! Fetches history from peers, and serves their requests.
//!
//! A catch-up skips ops, so it leaves a gap in the archive. The node then asks one peer after the other for its
//! catalog. It fetches the missing ops that the peer has. If the peer has only a base that covers them, the node
//! fetches this base. A node without history fetches the segments for each query.
//!
//! A node has one request at a time, and gets the reply in parts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::files::{ArchiveError, Result};
use super::merge::{Selection, covered_by, rewrite, verify};
use super::ranges::Ranges;
use super::segment::{Kind, Segment, Source, Summary, decode};
use super::store::Archive;
use super::upkeep::Surroundings;
use super::view::{View, exact_from};
use crate::clock::{HybridTime, NodeId};
use crate::document::codec::{DecodeError, Reader, Writer, encode_serde};

const PART_BYTES: usize = 256 << 10;
/// The maximum size of a reply. A base is as large as the compressed state.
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

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Ask(Request),
    /// Asks for the part of the reply that starts at this offset.
    More(usize),
    /// The length of the whole reply, and its next bytes.
    Part(usize, Vec<u8>),
    Refused,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// The ops that the peer has, and the summaries of its bases.
    Catalog,
    /// A segment with some of these ops.
    Ops(Ranges),
    /// The base of this time and clock.
    Base(HybridTime, Ranges),
    /// All segments, reduced to these documents.
    Query(Selection),
}

/// An action for the caller.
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

#[derive(Debug)]
struct Download {
    peer: NodeId,
    request: Request,
    bytes: Vec<u8>,
    deadline_ms: u64,
}

#[derive(Debug)]
struct Reply {
    id: u64,
    bytes: Vec<u8>,
    deadline_ms: u64,
}

/// Fetches missing history from peers, and answers their requests.
#[derive(Debug, Default)]
pub struct Exchange {
    /// The time limit for each message. It is also the longest pause before a failed round is repeated.
    patience_ms: u64,
    /// The id of the current request.
    id: u64,
    download: Option<Download>,
    /// The peers that this round has not asked yet.
    round: Vec<NodeId>,
    /// The ops that were missing at the start of the last round.
    asked_for: Ranges,
    pause_ms: u64,
    next_round_ms: u64,
    queries: VecDeque<(Selection, HybridTime)>,
    /// The best reply to the current query so far: its history reaches furthest back.
    best: Option<Box<View>>,
    replies: BTreeMap<NodeId, Reply>,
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

    /// Handles the timeouts and the work that is due.
    pub fn tick(&mut self, archive: &Archive, now: &Surroundings) {
        self.replies.retain(|_, reply| now.mono_ms < reply.deadline_ms);
        let is_lost =
            |download: &mut Download| now.mono_ms >= download.deadline_ms || !now.peers.contains(&download.peer);
        if self.download.take_if(is_lost).is_some() {
            self.ask_next_peer(now);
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
        if !archive.keeps_history() || now.peers.is_empty() {
            return false;
        }
        let view = archive.outline(now.live.clone());
        let missing = if view.is_inexact() { view.missing } else { view.to_fetch() };
        if !self.asked_for.covers(&missing) {
            (self.pause_ms, self.next_round_ms) = (self.patience_ms / 32, 0);
        }
        let is_due = !missing.is_empty() && now.mono_ms >= self.next_round_ms;
        if is_due {
            self.pause_ms = self.patience_ms.min(2 * self.pause_ms);
            (self.asked_for, self.next_round_ms) = (missing, now.mono_ms + self.pause_ms);
        }
        is_due
    }

    fn ask_next_peer(&mut self, now: &Surroundings) {
        let Some(peer) = self.round.pop() else { return self.answer() };
        let query = self.queries.front().map(|(selection, _)| Request::Query(selection.clone()));
        self.ask(peer, query.unwrap_or(Request::Catalog), now);
    }

    fn answer(&mut self) {
        let view = self.best.take().ok_or(ArchiveError::Unavailable);
        self.outputs.extend(self.queries.pop_front().map(|_| Output::Answer(view)));
    }

    fn ask(&mut self, peer: NodeId, request: Request, now: &Surroundings) {
        self.id = self.id.wrapping_add(1);
        self.send(peer, self.id, &Message::Ask(request.clone()));
        self.download =
            Some(Download { peer, request, bytes: Vec::new(), deadline_ms: now.mono_ms + self.patience_ms });
    }

    fn send(&mut self, peer: NodeId, id: u64, message: &Message) {
        self.outputs.push(Output::Send { peer, message: encode_serde(&(id, message)) });
    }

    /// Ignores a message that is invalid or no longer expected.
    pub fn handle(&mut self, archive: &Archive, peer: NodeId, message: &[u8], now: &Surroundings) {
        let Ok((id, message)) = decode::<(u64, Message)>(message) else { return };
        let deadline_ms = now.mono_ms + self.patience_ms;
        match message {
            Message::Ask(request) => {
                self.replies.remove(&peer);
                match (self.replies.len() < REPLIES_MAX).then(|| serve(archive, &request, now)) {
                    Some(Ok(bytes)) => self.send_part(peer, Reply { id, bytes, deadline_ms }, 0),
                    _ => self.send(peer, id, &Message::Refused),
                }
            }
            Message::More(offset) => match self.replies.remove(&peer).filter(|reply| reply.id == id) {
                Some(reply) => self.send_part(peer, Reply { deadline_ms, ..reply }, offset),
                None => self.send(peer, id, &Message::Refused),
            },
            reply => match (self.download.take_if(|download| (download.peer, self.id) == (peer, id)), reply) {
                (None, _) => {}
                (Some(mut download), Message::Part(len @ ..=REPLY_BYTES_MAX, part)) => {
                    download.bytes.extend(&part);
                    if download.bytes.len() < len && part.len() == PART_BYTES {
                        self.send(peer, id, &Message::More(download.bytes.len()));
                        self.download = Some(Download { deadline_ms, ..download });
                    } else if let Err(error) = self.on_reply(archive, download, now) {
                        tracing::warn!(peer = %peer.short(), %error, "cannot use the history that a peer sent");
                        self.ask_next_peer(now);
                    }
                }
                (Some(_), _) => self.ask_next_peer(now),
            },
        }
    }

    fn send_part(&mut self, peer: NodeId, reply: Reply, offset: usize) {
        let rest = reply.bytes.get(offset..).unwrap_or_default();
        self.send(peer, reply.id, &Message::Part(reply.bytes.len(), rest[..rest.len().min(PART_BYTES)].to_vec()));
        if rest.len() > PART_BYTES {
            self.replies.insert(peer, reply);
        }
    }

    fn on_reply(
        &mut self,
        archive: &Archive,
        Download { peer, request, bytes, .. }: Download,
        now: &Surroundings,
    ) -> Result<()> {
        let view = archive.outline(now.live.clone());
        match request {
            Request::Catalog => {
                let (kept, bases): (Ranges, Vec<Summary>) = decode(&bytes)?;
                // Expired ops are worth fetching again only if they make the answers exact.
                let takes_all = view.is_inexact() && kept.covers(&view.missing);
                let missing = if takes_all { view.missing.clone() } else { view.to_fetch() };
                match bases.into_iter().find(|base| view.needs(base)) {
                    _ if missing.is_empty() && !view.is_inexact() => {}
                    _ if missing.overlaps(&kept) => self.ask(peer, Request::Ops(missing), now),
                    Some(base) => self.ask(peer, Request::Base(base.at, base.covered), now),
                    None => self.ask_next_peer(now),
                }
            }
            Request::Ops(_) | Request::Base(..) => {
                let summary = &received(&bytes)?.summary;
                let is_wanted = match (&request, summary.kind) {
                    (Request::Ops(asked), Kind::Ops) => !summary.covered.is_empty() && asked.covers(&summary.covered),
                    (_, kind) => kind == Kind::Base && view.needs(summary),
                };
                if !is_wanted {
                    return Err(DecodeError::Bounds("the ops of a reply").into());
                }
                archive.replace(&[], &bytes)?;
                self.ask(peer, Request::Catalog, now);
            }
            Request::Query(_) => {
                let (mut reader, mut segments) = (Reader::new(&bytes), archive.view(now.live.clone())?.all);
                while !reader.is_empty() {
                    segments.push(received(reader.slice()?)?);
                }
                let view = Box::new(View::new(view.live, &segments, &Ranges::default()));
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
    Segment::open(Source::Memory(bytes.to_vec())).and_then(|segment| verify(&segment).map(|()| segment))
}

impl View {
    /// The missing ops that a read within the retention can need.
    fn to_fetch(&self) -> Ranges {
        match self.bases.first().is_some_and(|oldest| oldest.summary.at <= self.retained_from()) {
            true => Ranges::union(&Vec::from_iter(self.bases.iter().map(|base| self.gaps(Some(base))))),
            false => self.missing.clone(),
        }
    }

    /// True if some answers within the retention are incomplete.
    fn is_inexact(&self) -> bool {
        self.complete_from().is_none_or(|from| from > self.retained_from())
    }

    /// True if a peer's base helps: without it, every read at the time of the base lacks ops that the base covers.
    fn needs(&self, base: &Summary) -> bool {
        let mut own = self.starts().filter(|own| exact_from(*own) <= base.exact_from);
        base.at >= self.retained_from()
            && self.wanted.covers(&base.covered)
            && own.all(|own| self.gaps(own).overlaps(&base.covered))
    }
}

fn serve(archive: &Archive, request: &Request, now: &Surroundings) -> Result<Vec<u8>> {
    let live = now.live.clone();
    let view = if let Request::Catalog = request { archive.outline(live) } else { archive.view(live)? };
    match request {
        Request::Catalog => {
            Ok(encode_serde(&(&view.kept, Vec::from_iter(view.bases.iter().map(|base| &base.summary)))))
        }
        Request::Ops(wanted) => {
            let (mut segments, mut bytes) = (Vec::new(), 0);
            // Send the newest ops first, because most reads need them.
            for ops in view.ops.iter().rev().filter(|ops| ops.summary.covered.overlaps(wanted)) {
                segments.extend((bytes < OPS_BYTES).then(|| ops.clone()));
                bytes = bytes.saturating_add(ops.index.raw_bytes());
            }
            rewrite(&segments, &Selection::default(), Summary::of_ops(covered_by(&segments).within(wanted)))
        }
        Request::Base(at, covered) => {
            let base = view.bases.iter().find(|base| (&base.summary.at, &base.summary.covered) == (at, covered));
            reduced(base.ok_or(ArchiveError::Unavailable)?, &Selection::default())
        }
        Request::Query(_) if !archive.keeps_history() => Err(ArchiveError::Unavailable),
        Request::Query(selection) => {
            let mut reply = Writer::new();
            for segment in view.ops.iter().chain(&view.bases).chain(&view.horizon) {
                reply.slice(&reduced(segment, selection)?);
                if reply.bytes.len() > QUERY_BYTES_MAX {
                    return Err(ArchiveError::Unavailable);
                }
            }
            Ok(reply.bytes)
        }
    }
}

fn reduced(segment: &Arc<Segment>, selection: &Selection) -> Result<Vec<u8>> {
    rewrite(std::slice::from_ref(segment), selection, segment.summary.clone())
}

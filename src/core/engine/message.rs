//! The messages between two nodes. Each has a version byte, a kind byte, and a body.
//!
//! A link is reliable, and each [`Lane`] is ordered. The sender names replicas by its own *slots*, which are short
//! numbers that each node assigns for itself. Before it uses a slot on a link for the first time, it sends the
//! replica's id in a [`Message::Announce`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::clocks::{read_frontier, read_pairs, write_frontier, write_pairs};
use self::references::{ClockRole, DeltaReferences};
use super::fingerprint::{SHARDS, ShardSet};
use super::paxos::{ConsensusMessage, DurabilityEvidence, FreedClock, StoreId};
use crate::clock::{Clock, ClusterId, Dot, HybridTime, NodeId, ReplicaId, Slot};
use crate::document::batch::{BATCH_BYTES_MAX, Batch, Dots, OPS_MAX, OwnSlots, PeerSlots, ReplicaNaming};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, FORMAT_VERSION, decode_serde, encode_serde};

pub mod chunk;
mod clocks;
mod lane;
mod presence;
pub(super) mod references;
mod session;

pub use self::clocks::{BaseRound, ClockEntry, ClockReport, RequestClock};
pub use self::lane::Lane;
pub use self::presence::{
    HOST_METRICS_BYTES_MAX, HeartbeatKind, HeartbeatStatus, HostMetrics, IncarnationKeys, MemberAttributes, Overview,
    ProcessPhase, ReachReport, Reachability, Timestamps,
};
pub use self::session::{ComparedSet, PieceHeader, SYMBOLS_MAX, SyncGoal, SyncMode};

/// The newest version of the protocol.
pub const PROTOCOL: u16 = PROTOCOL_OF_0_6;
/// It adds [`Message::Inquiry`] and [`Message::PauseGossip`]. The number also tells the nodes of 0.5 apart, so that an
/// open [gate](super::members::gate) can refuse them.
pub const PROTOCOL_OF_0_6: u16 = 5;
/// The newest version that Folkmoot 0.5 speaks, and the oldest that this program does.
pub const PROTOCOL_OF_0_5: u16 = 4;

/// The maximum size of a message. It is enough for the largest batch and its header. A chunk also fits, even though a
/// cell is never split across chunks.
pub const MESSAGE_BYTES_MAX: usize = BATCH_BYTES_MAX + (1 << 16);

/// The handshake message, which both sides of a link send first to say who they are and which cluster they belong to. A
/// node that joins a cluster sends it again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub replica: ReplicaId,
    /// `None` while the node has no cluster yet.
    pub cluster: Option<ClusterId>,
    pub founding: FoundingReadiness,
    pub name: String,
    pub software: String,
    /// The store of the sender's acceptor. This store contains all ops that the sender reports as durable.
    pub store: StoreId,
    /// The receiver's last report of its own ops, as the sender remembers it.
    pub evidence: Option<DurabilityEvidence>,
}

/// Whether a new node is ready to bootstrap a cluster together with the other hosts in its `--join` list. Each node
/// sends this in its [`Hello`], and of the nodes that are ready, the one with the lowest id creates the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FoundingReadiness {
    /// The node must not create a cluster. It already has one, or may have had one before its store was damaged.
    #[default]
    Never,
    /// A host in the list does not answer yet.
    Waits,
    /// No host in the list has a cluster.
    Ready,
}

/// The hashes of a node's vector clock and of its data, which it sends in each heartbeat. If two nodes have the same
/// clock hash but different state hashes, their data has diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    pub clock: u128,
    pub state: u128,
}

/// The reason that a node gives a peer for refusing its connection in the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkRefusal {
    OtherCluster {
        ours: ClusterId,
    },
    NameTaken {
        name: String,
        by: NodeId,
    },
    /// The refused node was an ephemeral member that the cluster has removed for good. See
    /// [`forgetting`](super::members::forgetting).
    Forgotten,
}

/// A batch of new ops, as it travels by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveBatch<'a> {
    pub batch: Batch<'a>,
    /// The ops that the receiver must have first, see [`frontier`](super::frontier). They are not signed.
    pub dependencies: Dots,
    /// True if a client waits until this batch is durable.
    pub prompt: bool,
}

/// Asks whether a node has any of some ops that the sender lacks. It names replicas as a session token does, because
/// the sender may not know them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// The [key](ReplicaId::key) of each replica, and the last seq that the asking node has.
    pub beyond: Vec<(u64, u64)>,
    /// True if a voter asks for another node.
    pub is_forwarded: bool,
}

/// A message between two nodes. Decoding translates the sender's slots to the receiver's slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// The first message on a link.
    Hello(Hello),
    /// The sender refuses the receiver.
    Refuse(LinkRefusal),
    /// Announces the replica ids for the sender's slots. Decoding does not translate these slots.
    Announce(Vec<(Slot, ReplicaId)>),
    /// One round of the handshake in which the two sides of a new link find a clock that both know, the
    /// [base](super::wire::base).
    Base(BaseRound),
    /// The next bytes of a large [`Message::SyncStart`].
    Part { last: bool, body: &'a [u8] },
    /// The feature level that a program needs to read the sender's data. This message precedes all data that needs the
    /// level, see [`gate`](super::members::gate).
    RequiredLevel(u64),
    /// New ops.
    Batch(LiveBatch<'a>),
    /// Asks the receiver to send no batches on this link (`true`), or to go on with new ones (`false`).
    PauseGossip(bool),
    /// The ops that became durable at the sender since its last report on this link.
    Report(Vec<(Slot, u64)>),
    /// Sent regularly. `report`: as in [`Message::Report`]. `voters`: the version of the voters that the sender knows.
    /// `has_data`: see [`MembershipView::has_data`](super::members::MembershipView::has_data).
    Heartbeat {
        digests: Digests,
        report: Vec<(Slot, u64)>,
        voters: u64,
        has_data: bool,
        times: Timestamps,
        attributes: MemberAttributes,
        status: HeartbeatStatus,
    },
    /// These members have not answered the sender's probes.
    Suspicion(BTreeSet<NodeId>),
    /// Asks for the metrics of the hosts that report to the receiver.
    AskHostMetrics,
    /// The sender's own metrics, or the answer to [`Message::AskHostMetrics`].
    HostMetrics { answers: bool, hosts: Vec<HostMetrics> },
    /// Asks for a catch-up or a repair.
    SyncRequest { session: u64, goal: SyncGoal, clock: RequestClock },
    /// Begins a catch-up. `clock`: the entries that differ from the request's clock. `floor`: the sender's whole
    /// collection floor. `latest`: the latest stamp of all its ops. `frontier`: `None` if the sender's is too large.
    SyncStart {
        session: u64,
        mode: SyncMode,
        clock: Vec<ClockEntry>,
        floor: Clock,
        latest: HybridTime,
        frontier: Option<Dots>,
    },
    /// Cells, as [`chunk`] writes them. `left_bytes` estimates the size of the later chunks. It
    /// is 0 only in the last chunk.
    SyncChunk { session: u64, index: u32, left_bytes: u64, body: &'a [u8] },
    /// A chunk with a piece of one large cell.
    SyncPiece { session: u64, index: u32, left_bytes: u64, piece: PieceHeader, body: &'a [u8] },
    /// The receiver has kept the first `have` bytes of the large cell with this hash.
    SyncSkip { session: u64, cell: u128, have: usize },
    /// The receiver has all chunks before `next`.
    SyncAck { session: u64, next: u32 },
    /// The session cannot continue. The receiver must ask again.
    SyncGone { session: u64 },
    /// The receiver has abandoned the session.
    SyncCancel { session: u64 },
    /// Symbols that encode the sender's set of entries, see [`iblt`](super::sync::iblt). `start` is the index of the
    /// first symbol. `items` is the number of entries in the set.
    SyncSymbols { session: u64, of: ComparedSet, start: usize, items: usize, body: &'a [u8] },
    /// Asks for more symbols.
    SyncMore { session: u64, have: usize },
    /// Ends the comparison. `wanted`: the entries to send. `whole`: the difference is too large, so send everything.
    SyncFound { session: u64, of: ComparedSet, whole: bool, wanted: Vec<u64> },
    /// The clock of the sender at one time.
    ClockReport(ClockReport),
    /// A voter's view of all members.
    Overview(Overview),
    /// The members that the sender can reach. It reports them while it is cut off from all voters.
    Reach(ReachReport),
    /// Asks a voter how many nodes have these ops on their disks.
    CountCopies(Clock),
    /// The answer to [`Message::CountCopies`].
    Copies { copies: usize, clock: Clock },
    /// Asks for ops that a session waits for, before they count as lost.
    Inquiry { number: u64, question: Question },
    /// The answer to [`Message::Inquiry`]: the nodes that lack the ops. It is empty if one may have them.
    Lacking { number: u64, nodes: BTreeSet<NodeId> },
    /// The sender's freed clock, which covers the documents of all consensus registers that the voters have freed.
    /// After the clock has changed, this message precedes the next [`Message::Ballot`].
    Freed(FreedClock),
    /// A request for history, or a part of the reply.
    Archive(&'a [u8]),
    /// A consensus message to or from a voter.
    Ballot(ConsensusMessage),
    /// Asks for the digests of the peer's shards.
    Check { session: u64, clock: RequestClock },
    /// The digests of the sender's shards, without the `touched` ones.
    ShardDigests { session: u64, clock: Clock, floor: Clock, touched: ShardSet, shard_digests: Vec<u32> },
}

/// The maximum number of entries that one repair session requests.
pub const WANTED_MAX: usize = 1 << 16;

const HELLO: u8 = 1;
const REFUSE: u8 = 2;
const ANNOUNCE: u8 = 3;
const BATCH: u8 = 4;
const REPORT: u8 = 5;
const HEARTBEAT: u8 = 6;
const SYNC_REQUEST: u8 = 7;
const SYNC_START: u8 = 8;
const SYNC_CHUNK: u8 = 9;
const SYNC_ACK: u8 = 10;
const SYNC_GONE: u8 = 11;
const BATCH_PROMPT: u8 = 12;
const SYNC_SYMBOLS: u8 = 13;
const SYNC_MORE: u8 = 14;
const SYNC_FOUND: u8 = 15;
const CHECK: u8 = 16;
const SHARD_DIGESTS: u8 = 17;
const BALLOT: u8 = 18;
const CLOCK_REPORT: u8 = 19;
const ARCHIVE: u8 = 20;
const OVERVIEW: u8 = 21;
const COUNT_COPIES: u8 = 22;
const COPIES: u8 = 23;
const FREED: u8 = 24;
const BASE: u8 = 25;
const PART: u8 = 26;
const REQUIRED_LEVEL: u8 = 27;
const DEPENDENT_BATCH: u8 = 28;
const DEPENDENT_BATCH_PROMPT: u8 = 29;
const SYNC_CANCEL: u8 = 40;
const SYNC_PIECE: u8 = 41;
const SYNC_SKIP: u8 = 42;
const REACH: u8 = 60;
const SUSPICION: u8 = 61;
const ASK_HOST_METRICS: u8 = 62;
const HOST_METRICS: u8 = 63;
const INQUIRY: u8 = 64;
const LACKING: u8 = 65;
const PAUSE_GOSSIP: u8 = 66;

impl Message<'_> {
    pub fn is_ballot(bytes: &[u8]) -> bool {
        bytes.get(1) == Some(&BALLOT)
    }

    /// The name of a message's kind, for logs and metrics.
    pub fn kind(bytes: &[u8]) -> &'static str {
        match bytes.get(1) {
            Some(&HELLO) => "hello",
            Some(&REFUSE) => "refuse",
            Some(&ANNOUNCE) => "announce",
            Some(&BATCH | &BATCH_PROMPT | &DEPENDENT_BATCH | &DEPENDENT_BATCH_PROMPT) => "batch",
            Some(&REPORT) => "report",
            Some(&HEARTBEAT) => "heartbeat",
            Some(&SYNC_REQUEST) => "sync request",
            Some(&SYNC_START) => "sync start",
            Some(&SYNC_CHUNK | &SYNC_PIECE) => "sync chunk",
            Some(&SYNC_SKIP) => "sync skip",
            Some(&SYNC_ACK) => "sync ack",
            Some(&SYNC_GONE) => "sync gone",
            Some(&SYNC_CANCEL) => "sync cancel",
            Some(&SYNC_SYMBOLS) => "sync symbols",
            Some(&SYNC_MORE) => "sync more",
            Some(&SYNC_FOUND) => "sync found",
            Some(&CHECK) => "check",
            Some(&SHARD_DIGESTS) => "sums",
            Some(&BALLOT) => "ballot",
            Some(&CLOCK_REPORT) => "word",
            Some(&ARCHIVE) => "archive",
            Some(&OVERVIEW) => "overview",
            Some(&REACH) => "reach",
            Some(&SUSPICION) => "doubt",
            Some(&ASK_HOST_METRICS) => "ask host metrics",
            Some(&HOST_METRICS) => "host metrics",
            Some(&COUNT_COPIES) => "count copies",
            Some(&COPIES) => "copies",
            Some(&INQUIRY) => "inquiry",
            Some(&LACKING) => "lacking",
            Some(&PAUSE_GOSSIP) => "pause gossip",
            Some(&BASE) => "base",
            Some(&PART) => "part",
            Some(&REQUIRED_LEVEL) => "required level",
            Some(&FREED) => "freed",
            _ => "noise",
        }
    }

    /// Encodes with this node's own slots, and with whole clocks.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(&mut DeltaReferences::default(), &mut Vec::new())
    }

    /// Decodes a message with whole clocks.
    pub fn decode<'a>(bytes: &'a [u8], names: &PeerSlots) -> Result<Message<'a>, DecodeError> {
        Message::decode_with(bytes, names, &mut DeltaReferences::default())
    }

    /// Encodes the clocks as differences, and adds the slots of these to `named`.
    pub(super) fn encode_with(&self, references: &mut DeltaReferences, named: &mut Vec<Slot>) -> Vec<u8> {
        let mut w = ByteWriter::new();
        w.u8(FORMAT_VERSION);
        match self {
            Message::Hello(hello) => serde_body(&mut w, HELLO, hello),
            Message::Refuse(refusal) => serde_body(&mut w, REFUSE, refusal),
            Message::Announce(ids) => {
                w.u8(ANNOUNCE);
                for (slot, id) in ids {
                    OwnSlots.write(*slot, &mut w);
                    w.raw(&id.to_bytes());
                }
            }
            Message::Base(round) => {
                w.u8(BASE);
                round.write(&mut w);
            }
            Message::Part { last, body } => {
                w.raw(&[PART, u8::from(*last)]);
                w.raw(body);
            }
            Message::RequiredLevel(level) => {
                w.u8(REQUIRED_LEVEL);
                w.varint(*level);
            }
            Message::Batch(LiveBatch { batch, dependencies, prompt }) => {
                if dependencies.is_empty() {
                    w.u8(if *prompt { BATCH_PROMPT } else { BATCH });
                } else {
                    w.u8(if *prompt { DEPENDENT_BATCH_PROMPT } else { DEPENDENT_BATCH });
                    write_frontier(&mut w, dependencies);
                }
                OwnSlots.write(batch.replica, &mut w);
                w.varint(batch.first);
                w.varint(batch.count as u64);
                w.raw(&batch.signature);
                w.raw(batch.ops);
            }
            Message::PauseGossip(is_paused) => w.raw(&[PAUSE_GOSSIP, u8::from(*is_paused)]),
            Message::Report(report) => {
                w.u8(REPORT);
                write_pairs(&mut w, report);
            }
            Message::Heartbeat { digests, report, voters, has_data, times, attributes, status } => {
                w.u8(HEARTBEAT);
                w.raw(&digests.clock.to_le_bytes());
                w.raw(&digests.state.to_le_bytes());
                write_pairs(&mut w, report);
                w.varint(*voters);
                w.u8(u8::from(*has_data));
                w.varint(times.sent_ms);
                w.varint(times.echo_ms);
                w.u8(attributes.to_byte());
                status.write(&mut w);
            }
            Message::Suspicion(nodes) => {
                w.u8(SUSPICION);
                write_nodes(&mut w, nodes);
            }
            Message::AskHostMetrics => w.u8(ASK_HOST_METRICS),
            Message::HostMetrics { answers, hosts } => {
                w.raw(&[HOST_METRICS, u8::from(*answers)]);
                w.varint(hosts.len() as u64);
                hosts.iter().for_each(|host| host.write(&mut w));
            }
            Message::SyncRequest { session, goal, clock } => {
                begin(&mut w, SYNC_REQUEST, *session);
                goal.write(&mut w);
                clock.write(&mut w, references, named);
            }
            Message::SyncStart { session, mode, clock, floor, latest, frontier } => {
                begin(&mut w, SYNC_START, *session);
                w.u8(*mode as u8);
                w.varint(clock.len() as u64);
                for entry in clock {
                    OwnSlots.write(entry.slot, &mut w);
                    w.varint(entry.seq);
                    w.varint(entry.head_seq);
                    w.raw(&entry.head);
                }
                references.write(&mut w, ClockRole::Floor, floor, named);
                w.u64(latest.0);
                if let Some(frontier) = frontier {
                    write_frontier(&mut w, frontier);
                }
            }
            Message::ClockReport(report) => {
                w.u8(CLOCK_REPORT);
                w.u8(u8::from(report.wants_reply));
                w.u64(report.at.0);
                w.u64(report.final_until.0);
                references.write(&mut w, ClockRole::Present, &report.clock, named);
                w.varint(report.down.len() as u64);
                for (node, heard) in &report.down {
                    w.raw(&node.0);
                    w.u64(heard.0);
                }
            }
            Message::Overview(overview) => {
                w.u8(OVERVIEW);
                overview.write(&mut w, references, named);
            }
            Message::Reach(report) => {
                w.u8(REACH);
                report.write(&mut w);
            }
            Message::CountCopies(clock) => {
                w.u8(COUNT_COPIES);
                references.write(&mut w, ClockRole::Counted, clock, named);
            }
            Message::Copies { copies, clock } => {
                w.u8(COPIES);
                w.varint(*copies as u64);
                references.write(&mut w, ClockRole::Counted, clock, named);
            }
            Message::Inquiry { number, question } => {
                begin(&mut w, INQUIRY, *number);
                w.u8(u8::from(question.is_forwarded));
                w.varint(question.beyond.len() as u64);
                for (key, seq) in &question.beyond {
                    w.varint(*key);
                    w.varint(*seq);
                }
            }
            Message::Lacking { number, nodes } => {
                begin(&mut w, LACKING, *number);
                write_nodes(&mut w, nodes);
            }
            Message::Freed(FreedClock { since, clock }) => {
                w.u8(FREED);
                w.varint(*since);
                references.write(&mut w, ClockRole::Freed, clock, named);
            }
            Message::Archive(message) => {
                w.u8(ARCHIVE);
                w.raw(message);
            }
            Message::SyncChunk { session, index, left_bytes, body } => {
                begin(&mut w, SYNC_CHUNK, *session);
                w.varint(u64::from(*index));
                w.varint(*left_bytes);
                w.raw(body);
            }
            Message::SyncPiece { session, index, left_bytes, piece, body } => {
                begin(&mut w, SYNC_PIECE, *session);
                w.varint(u64::from(*index));
                w.varint(*left_bytes);
                piece.write(&mut w);
                w.raw(body);
            }
            Message::SyncSkip { session, cell, have } => {
                begin(&mut w, SYNC_SKIP, *session);
                w.raw(&cell.to_le_bytes());
                w.varint(*have as u64);
            }
            Message::SyncAck { session, next } => {
                begin(&mut w, SYNC_ACK, *session);
                w.varint(u64::from(*next));
            }
            Message::SyncGone { session } => begin(&mut w, SYNC_GONE, *session),
            Message::SyncCancel { session } => begin(&mut w, SYNC_CANCEL, *session),
            Message::SyncSymbols { session, of, start, items, body } => {
                begin(&mut w, SYNC_SYMBOLS, *session);
                w.u8(*of as u8);
                w.varint(*start as u64);
                w.varint(*items as u64);
                w.raw(body);
            }
            Message::SyncMore { session, have } => {
                begin(&mut w, SYNC_MORE, *session);
                w.varint(*have as u64);
            }
            Message::SyncFound { session, of, whole, wanted } => {
                begin(&mut w, SYNC_FOUND, *session);
                w.u8(*of as u8);
                w.u8(u8::from(*whole));
                wanted.iter().for_each(|item| w.u64(*item));
            }
            Message::Ballot(message) => serde_body(&mut w, BALLOT, message),
            Message::Check { session, clock } => {
                begin(&mut w, CHECK, *session);
                clock.write(&mut w, references, named);
            }
            Message::ShardDigests { session, clock, floor, touched, shard_digests } => {
                begin(&mut w, SHARD_DIGESTS, *session);
                references.write(&mut w, ClockRole::Present, clock, named);
                references.write(&mut w, ClockRole::Floor, floor, named);
                w.raw(&touched.to_bytes());
                write_shard_digests(&mut w, shard_digests);
            }
        }
        w.bytes
    }

    /// Decodes what a peer sent. `names` maps the peer's slots, as announced on this link, to ours.
    pub(super) fn decode_with<'a>(
        bytes: &'a [u8],
        names: &PeerSlots,
        references: &mut DeltaReferences,
    ) -> Result<Message<'a>, DecodeError> {
        let mut r = ByteReader::new(bytes);
        r.version(FORMAT_VERSION)?;
        let message = match r.u8()? {
            HELLO => return Ok(Message::Hello(decode_serde(r.rest())?)),
            REFUSE => return Ok(Message::Refuse(decode_serde(r.rest())?)),
            BASE => Message::Base(BaseRound::read(&mut r)?),
            PART => return Ok(Message::Part { last: r.u8()? != 0, body: r.rest() }),
            REQUIRED_LEVEL => Message::RequiredLevel(r.varint()?),
            ANNOUNCE => {
                let mut ids = Vec::with_capacity(r.rest().len() / ReplicaId::LEN);
                while !r.is_empty() {
                    ids.push((OwnSlots.read(&mut r)?, ReplicaId::from_bytes(&r.array()?)));
                }
                Message::Announce(ids)
            }
            kind @ (BATCH | BATCH_PROMPT | DEPENDENT_BATCH | DEPENDENT_BATCH_PROMPT) => {
                let is_dependent = matches!(kind, DEPENDENT_BATCH | DEPENDENT_BATCH_PROMPT);
                let dependencies = if is_dependent { read_frontier(&mut r, names)? } else { Dots::new() };
                let prompt = matches!(kind, BATCH_PROMPT | DEPENDENT_BATCH_PROMPT);
                return Ok(Message::Batch(LiveBatch { batch: read_batch(r, names)?, dependencies, prompt }));
            }
            PAUSE_GOSSIP => Message::PauseGossip(r.u8()? != 0),
            REPORT => Message::Report(read_pairs(&mut r, names)?),
            HEARTBEAT => {
                let digests =
                    Digests { clock: u128::from_le_bytes(r.array()?), state: u128::from_le_bytes(r.array()?) };
                let report = read_pairs(&mut r, names)?;
                let voters = r.varint()?;
                let has_data = r.u8()? != 0;
                let times = Timestamps { sent_ms: r.varint()?, echo_ms: r.varint()? };
                let attributes = MemberAttributes::from_byte(r.u8()?)?;
                let status = HeartbeatStatus::read(&mut r)?;
                Message::Heartbeat { digests, report, voters, has_data, times, attributes, status }
            }
            SUSPICION => Message::Suspicion(read_nodes(&mut r)?),
            ASK_HOST_METRICS => Message::AskHostMetrics,
            HOST_METRICS => {
                Message::HostMetrics { answers: r.u8()? != 0, hosts: read_all(&mut r, 34, HostMetrics::read)? }
            }
            SYNC_REQUEST => {
                let session = r.u64()?;
                let goal = SyncGoal::read(&mut r)?;
                let clock = RequestClock::read(&mut r, references, names)?;
                Message::SyncRequest { session, goal, clock }
            }
            SYNC_START => {
                let session = r.u64()?;
                let mode = match r.u8()? {
                    0 => SyncMode::Incremental,
                    1 => SyncMode::Complete,
                    2 => SyncMode::Compare,
                    _ => return Err(DecodeError::Bounds("a session's mode")),
                };
                let clock = read_all(&mut r, 35, |r| {
                    let slot = names.read(r)?;
                    let seq = read_seq(r)?;
                    let head_seq = read_seq(r)?;
                    Ok(ClockEntry { slot, seq, head_seq, head: r.array()? })
                })?;
                Message::SyncStart {
                    session,
                    mode,
                    clock,
                    floor: references.read(&mut r, ClockRole::Floor, names)?,
                    latest: HybridTime(r.u64()?),
                    frontier: if r.is_empty() { None } else { Some(read_frontier(&mut r, names)?) },
                }
            }
            SYNC_CHUNK => {
                let session = r.u64()?;
                let index = read_size(&mut r, u32::MAX as usize)? as u32;
                return Ok(Message::SyncChunk { session, index, left_bytes: r.varint()?, body: r.rest() });
            }
            SYNC_PIECE => {
                let session = r.u64()?;
                let index = read_size(&mut r, u32::MAX as usize)? as u32;
                let left_bytes = r.varint()?;
                let piece = PieceHeader::read(&mut r)?;
                return Ok(Message::SyncPiece { session, index, left_bytes, piece, body: r.rest() });
            }
            SYNC_SKIP => {
                let session = r.u64()?;
                let cell = u128::from_le_bytes(r.array()?);
                Message::SyncSkip { session, cell, have: read_size(&mut r, usize::MAX)? }
            }
            SYNC_ACK => Message::SyncAck { session: r.u64()?, next: read_size(&mut r, u32::MAX as usize)? as u32 },
            SYNC_CANCEL => Message::SyncCancel { session: r.u64()? },
            SYNC_GONE => Message::SyncGone { session: r.u64()? },
            SYNC_SYMBOLS => {
                let session = r.u64()?;
                let of = ComparedSet::read(&mut r)?;
                let start = read_size(&mut r, SYMBOLS_MAX)?;
                let items = read_size(&mut r, u32::MAX as usize)?;
                return Ok(Message::SyncSymbols { session, of, start, items, body: r.rest() });
            }
            SYNC_MORE => Message::SyncMore { session: r.u64()?, have: read_size(&mut r, SYMBOLS_MAX)? },
            SYNC_FOUND => {
                let session = r.u64()?;
                let of = ComparedSet::read(&mut r)?;
                let whole = r.u8()? != 0;
                if r.rest().len() > SYMBOLS_MAX * 8 {
                    return Err(DecodeError::Bounds("the entries wanted"));
                }
                let mut wanted = Vec::with_capacity(r.rest().len() / 8);
                while !r.is_empty() {
                    wanted.push(r.u64()?);
                }
                Message::SyncFound { session, of, whole, wanted }
            }
            CLOCK_REPORT => Message::ClockReport(ClockReport {
                wants_reply: r.u8()? != 0,
                at: HybridTime(r.u64()?),
                final_until: HybridTime(r.u64()?),
                clock: references.read(&mut r, ClockRole::Present, names)?,
                down: read_all(&mut r, 40, |r| Ok((NodeId(r.array()?), HybridTime(r.u64()?))))?.into_iter().collect(),
            }),
            OVERVIEW => Message::Overview(Overview::read(&mut r, references, names)?),
            REACH => Message::Reach(ReachReport::read(&mut r)?),
            COUNT_COPIES => Message::CountCopies(references.read(&mut r, ClockRole::Counted, names)?),
            COPIES => Message::Copies {
                copies: read_size(&mut r, u32::MAX as usize)?,
                clock: references.read(&mut r, ClockRole::Counted, names)?,
            },
            INQUIRY => {
                let number = r.u64()?;
                let is_forwarded = r.u8()? != 0;
                let beyond = read_all(&mut r, 2, |r| Ok((r.varint()?, read_seq(r)?)))?;
                Message::Inquiry { number, question: Question { beyond, is_forwarded } }
            }
            LACKING => Message::Lacking { number: r.u64()?, nodes: read_nodes(&mut r)? },
            FREED => Message::Freed(FreedClock {
                since: r.varint()?,
                clock: references.read(&mut r, ClockRole::Freed, names)?,
            }),
            ARCHIVE => return Ok(Message::Archive(r.rest())),
            BALLOT => return Ok(Message::Ballot(decode_serde(r.rest())?)),
            CHECK => Message::Check { session: r.u64()?, clock: RequestClock::read(&mut r, references, names)? },
            SHARD_DIGESTS => {
                let session = r.u64()?;
                let clock = references.read(&mut r, ClockRole::Present, names)?;
                let floor = references.read(&mut r, ClockRole::Floor, names)?;
                let touched = ShardSet::from_bytes(&r.array()?);
                let shard_digests = read_shard_digests(&mut r, SHARDS - touched.iter().count())?;
                Message::ShardDigests { session, clock, floor, touched, shard_digests }
            }
            _ => return Err(DecodeError::Bounds("a message's kind")),
        };
        r.finish()?;
        Ok(message)
    }
}

/// Every message of a session starts with its kind and the session's number.
fn begin(w: &mut ByteWriter, kind: u8, session: u64) {
    w.u8(kind);
    w.u64(session);
}

fn serde_body<T: Serialize>(w: &mut ByteWriter, kind: u8, body: &T) {
    w.u8(kind);
    w.raw(&encode_serde(body));
}

fn read_batch<'a>(mut r: ByteReader<'a>, names: &PeerSlots) -> Result<Batch<'a>, DecodeError> {
    let replica = names.read(&mut r)?;
    let first = read_seq(&mut r)?;
    let count = r.varint()?;
    let signature = r.array()?;
    // An op takes at least five bytes.
    let fits = (1..=OPS_MAX as u64).contains(&count) && count <= (r.rest().len() / 5) as u64;
    if !fits || first == 0 || first + count > Dot::SEQ_MAX || r.rest().len() > BATCH_BYTES_MAX {
        return Err(DecodeError::Bounds("a batch's header"));
    }
    Ok(Batch { replica, first, count: count as usize, signature, ops: r.rest() })
}

fn read_seq(r: &mut ByteReader<'_>) -> Result<u64, DecodeError> {
    r.varint().and_then(|seq| if seq <= Dot::SEQ_MAX { Ok(seq) } else { Err(DecodeError::Bounds("a seq")) })
}

fn read_size(r: &mut ByteReader<'_>, max: usize) -> Result<usize, DecodeError> {
    let size = r.varint()?;
    usize::try_from(size).ok().filter(|size| *size <= max).ok_or(DecodeError::Bounds("a size"))
}

/// Reads a count, then that many items. Each takes at least `bytes_each` bytes.
pub(super) fn read_all<'a, T>(
    r: &mut ByteReader<'a>,
    bytes_each: usize,
    mut read: impl FnMut(&mut ByteReader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    (0..r.count(bytes_each)?).map(|_| read(r)).collect()
}

pub(super) fn write_nodes(w: &mut ByteWriter, nodes: &BTreeSet<NodeId>) {
    w.varint(nodes.len() as u64);
    nodes.iter().for_each(|node| w.raw(&node.0));
}

pub(super) fn read_nodes(r: &mut ByteReader<'_>) -> Result<BTreeSet<NodeId>, DecodeError> {
    read_all(r, 32, |r| r.array().map(NodeId)).map(BTreeSet::from_iter)
}

/// The digest of an empty shard is zero and takes one bit. In a small state, most shards are empty.
fn write_shard_digests(w: &mut ByteWriter, shard_digests: &[u32]) {
    for eight in shard_digests.chunks(8) {
        let which = eight.iter().enumerate().fold(0, |bits, (at, sum)| bits | u8::from(*sum != 0) << at);
        w.u8(which);
        eight.iter().filter(|sum| **sum != 0).for_each(|sum| w.raw(&sum.to_le_bytes()));
    }
}

fn read_shard_digests(r: &mut ByteReader<'_>, count: usize) -> Result<Vec<u32>, DecodeError> {
    let mut shard_digests = Vec::with_capacity(count);
    while shard_digests.len() < count {
        let which = r.u8()?;
        for at in 0..8.min(count - shard_digests.len()) {
            shard_digests.push(if which & (1 << at) != 0 { u32::from_le_bytes(r.array()?) } else { 0 });
        }
    }
    Ok(shard_digests)
}

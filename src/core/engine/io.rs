//! The interface between the replica, a state machine that does no I/O itself, and the node or simulator that drives
//! it. Inputs tell the replica what has happened, for example that a message has arrived. Outputs tell the caller what
//! to do, such as send a message or write to the disk.

use std::sync::Arc;

use super::Incident;
use super::message::LinkRefusal;
use super::paxos::lock::RequestId;
use super::paxos::{QuorumRequestId, QuorumResult, Voters};
use super::rows::persist::DiskWrite;
use crate::clock::{ClusterId, NodeId, ReplicaId};
use crate::conflict::Conflict;
use crate::conflict::detect::{BrokenRules, CrossDocumentCheck};

/// The current time, on both the wall clock and a monotonic clock. The replica reads no clock itself, so the caller
/// passes this in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Milliseconds since the Unix epoch. This clock may jump.
    pub wall_ms: u64,
    /// Microseconds of a clock that only goes forward.
    pub mono_us: u64,
}

impl Now {
    /// The monotonic time, in milliseconds.
    pub fn mono_ms(self) -> u64 {
        self.mono_us / 1_000
    }
}

/// The id of a connection to a peer. The transport chooses the id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// The id of one disk write. The replica issues it in [`Output::Persist`], and the caller passes it back when the write
/// is durable or has failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DiskWriteId(pub u64);

/// The status of a peer, as this node sees it. Failure detection never evicts a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The peer's heartbeats arrive.
    Alive,
    /// The peer's heartbeats are overdue.
    Suspect,
    /// The peer counts as unreachable.
    Down,
}

/// An outside event that the caller feeds into the replica's state machine, such as a new connection, a received
/// message or a finished disk write.
#[derive(Clone, Debug)]
pub enum Input {
    /// The node has seen routine events, such as an alert. The audit records them.
    Observed(Vec<crate::history::audit::AuditEntry>),
    /// A link to a peer is open.
    LinkUp {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
        /// The highest version of the protocol that both ends speak, up to [`PROTOCOL`](super::message::PROTOCOL).
        protocol: u16,
    },
    /// A link is closed.
    LinkDown {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
    },
    /// A message arrived on a link.
    Message {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Bytes arrive on a link, and more data waits behind them. The transport repeats this input while that lasts, at
    /// most every [`BACKLOG_MS`](super::limits::BACKLOG_MS).
    Backlog {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
    },
    /// This write is on the disk.
    Persisted {
        /// Identifies the write.
        ticket: DiskWriteId,
    },
    /// The redo file of this flush is on the disk, so a start would finish the flush. [`Input::Persisted`] follows when
    /// the store has all rows.
    RedoSynced {
        /// Identifies the write.
        ticket: DiskWriteId,
    },
    /// The write failed, and may be partly on the disk. The replica retries the write later.
    PersistFailed {
        /// Identifies the write.
        ticket: DiskWriteId,
        /// The error of the disk.
        reason: String,
    },
    /// The signature of an [`Output::Verify`] is wrong.
    Forged {
        /// The claimed author of the batch.
        replica: ReplicaId,
        /// The last seq of the batch.
        seq: u64,
    },
    /// The result of an [`Output::Check`].
    Checked(BrokenRules),
    /// The time of the last [`Output::Schedule`] has come. An extra tick at any other time is harmless.
    Tick,
}

/// An action that the replica asks its caller to perform, such as sending a message or writing to the disk, because the
/// replica does no I/O itself. The node carries it out, and the simulator simulates it.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a message on a link.
    Send {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
        /// The encoded message.
        message: Arc<[u8]>,
    },
    /// Close the link.
    Disconnect {
        /// The other node.
        peer: NodeId,
        /// Tells this connection from others to the same peer.
        link: LinkId,
        /// The cause, as readable text.
        reason: String,
    },
    /// Make this write durable, then pass [`Input::Persisted`].
    Persist {
        /// Identifies the write in the answer.
        ticket: DiskWriteId,
        /// What to store.
        write: DiskWrite,
    },
    /// Pass [`Input::Tick`] at this time. Replaces the last scheduled time.
    Schedule {
        /// The monotonic time, in microseconds.
        at_us: u64,
    },
    /// Check this signature when convenient. Pass [`Input::Forged`] if it is wrong.
    Verify(UnverifiedSignature),
    /// Run this check without the replica, then pass [`Input::Checked`]. The replica asks for the next check only after
    /// it has this result.
    Check(Box<CrossDocumentCheck>),
    /// Pass this message of a peer to the [`HistoryExchange`](crate::history::archive::HistoryExchange).
    Archive {
        /// The other node.
        peer: NodeId,
        /// The encoded message.
        message: Vec<u8>,
    },
    /// Pass this event to the embedding program.
    Emit(Event),
}

/// The digest of a received batch, with a signature that is not verified yet. The caller verifies it later, outside the
/// replica, see [`Output::Verify`]. The signer must be the node of `replica`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnverifiedSignature {
    /// The claimed author of the batch.
    pub replica: ReplicaId,
    /// The last seq of the batch.
    pub seq: u64,
    /// The digest that was signed.
    pub hash: [u8; 32],
    /// Made with the key of the node.
    pub signature: [u8; 64],
}

/// A notification from the replica to the program that embeds it, for example that documents have changed, that writes
/// are durable, or that the disk has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a step has few events, and a box would allocate for each decision")]
pub enum Event {
    /// The cells of these documents changed, in this order. Read the documents to see their values.
    Changed(Vec<Arc<str>>),
    /// This replica's ops up to `seq` are on this disk.
    Durable {
        /// The last own op that is on the disk.
        seq: u64,
    },
    /// The store failed. Writes that asked for durability did not get it. The replica tries again until the store
    /// works.
    StorageFailed {
        /// The error of the disk.
        reason: String,
    },
    /// Commits work again. This event does not follow a failed flush, which leaves the log working.
    StorageRecovered,
    /// A peer reported which ops it has.
    Reported {
        /// The other node.
        peer: NodeId,
    },
    /// The failure detector changed the status of a peer.
    Liveness {
        /// The other node.
        peer: NodeId,
        /// Its new state.
        liveness: Liveness,
    },
    /// These members cannot be reached now. The list is empty if all members are reachable.
    Partitioned(Vec<NodeId>),
    /// This node now needs links to different members, or different members suit as its relays.
    NeighboursChanged,
    /// An incarnation of a member has become live and able to write, or no longer is. See
    /// [`is_live`](super::members::MembershipView::is_live).
    LiveIncarnationChanged,
    /// This node founded or joined a cluster, and the cluster's id is durable.
    ClusterKnown(ClusterId),
    /// A peer refused this node.
    Refused {
        /// The other node.
        peer: NodeId,
        /// The reason that it gave.
        refusal: LinkRefusal,
    },
    /// A catch-up from a peer is complete.
    CaughtUp {
        /// The other node.
        peer: NodeId,
        /// The number of received cells.
        cells: usize,
        /// The size of the received data.
        bytes: usize,
        /// True if the catch-up covered the whole state.
        complete: bool,
        /// The duration, in milliseconds.
        took_ms: u64,
    },
    /// A fault that the operator should know of.
    Incident(Incident),
    /// A new conflict.
    ConflictDetected(Arc<Conflict>),
    /// A known conflict began to wait for a decision, or was escalated, or its resolution changed.
    ConflictChanged(Arc<Conflict>),
    /// A conflict waited for too long and was escalated.
    ConflictEscalated(Arc<Conflict>),
    /// This node has written the note that escalates a conflict. No other node emits this event for the note, and this
    /// node does not emit it again after a restart.
    ConflictOverdue(Arc<Conflict>),
    /// A conflict ended, because a write resolved it or its documents changed.
    ConflictEnded(Arc<Conflict>),
    /// The answer to a request to the quorum.
    Answered {
        /// Identifies the request.
        id: QuorumRequestId,
        /// The decision, or why there is none. A register is large, and would widen every other output.
        outcome: Box<QuorumResult>,
    },
    /// A lock was handed over to this request. The client that waits for the request must claim the lock.
    LockPassed(RequestId),
    /// The set of voters changed.
    VotersChanged(Voters),
}

impl Event {
    /// True for a change of a member's document, of the liveness of a member, of the wanted links, or of the voters.
    pub fn concerns_members(&self) -> bool {
        match self {
            Self::Changed(names) => names.iter().any(|name| name.starts_with("members/")),
            Self::Liveness { .. } | Self::Partitioned(_) | Self::NeighboursChanged | Self::LiveIncarnationChanged => {
                true
            }
            Self::ClusterKnown(_) | Self::VotersChanged(_) => true,
            _ => false,
        }
    }
}

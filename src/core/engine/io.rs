//! The inputs and outputs of the replica.

use std::sync::Arc;

use super::Incident;
use super::consensus::lock::RequestId;
use super::consensus::{AskId, Outcome, Voters};
use super::disk::persist::DiskWrite;
use super::members::detector::Liveness;
use super::message::Refusal;
use crate::clock::{ClusterId, NodeId, ReplicaId};
use crate::conflict::Conflict;

/// The current time. The caller passes it to the replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Milliseconds since the Unix epoch. This clock may jump.
    pub wall_ms: u64,
    /// Microseconds of a clock that only goes forward.
    pub mono_us: u64,
}

impl Now {
    pub fn mono_ms(self) -> u64 {
        self.mono_us / 1_000
    }
}

/// The id of a connection to a peer. The transport chooses the id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// The id of one [`Output::Persist`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

#[derive(Clone, Debug)]
pub enum Input {
    /// A link to a peer is open.
    LinkUp { peer: NodeId, link: LinkId },
    /// A link is closed.
    LinkDown { peer: NodeId, link: LinkId },
    /// A message arrived on a link.
    Message { peer: NodeId, link: LinkId, bytes: Vec<u8> },
    /// This write is on the disk.
    Persisted { ticket: Ticket },
    /// The write failed, and may be partly on the disk. The replica retries the write later.
    PersistFailed { ticket: Ticket, reason: String },
    /// The signature of an [`Output::Verify`] is wrong.
    Forged { replica: ReplicaId, seq: u64 },
    /// The time of the last [`Output::Schedule`] has come. An extra tick at any other time is harmless.
    Tick,
}

/// An action for the caller. The node carries it out, and the simulator simulates it.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a message on a link.
    Send { peer: NodeId, link: LinkId, message: Arc<[u8]> },
    /// Close the link.
    Disconnect { peer: NodeId, link: LinkId, reason: String },
    /// Make this write durable, then pass [`Input::Persisted`].
    Persist { ticket: Ticket, write: DiskWrite },
    /// Pass [`Input::Tick`] at this time. Replaces the last scheduled time.
    Schedule { at_us: u64 },
    /// Check this signature when convenient. Pass [`Input::Forged`] if it is wrong.
    Verify(Signed),
    /// Pass this message of a peer to the [`Exchange`](crate::history::archive::Exchange).
    Archive { peer: NodeId, message: Vec<u8> },
    /// Pass this event to the embedding program.
    Emit(Event),
}

/// A hash with a signature that is not checked yet. The signer must be the node of `replica`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signed {
    pub replica: ReplicaId,
    pub seq: u64,
    pub hash: [u8; 32],
    pub signature: [u8; 64],
}

/// An event for the embedding program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The cells of these documents changed, in this order. Read the documents to see their values.
    Changed(Vec<Arc<str>>),
    /// This replica's ops up to `seq` are on this disk.
    Durable { seq: u64 },
    /// The store failed. Writes that asked for durability did not get it. The replica tries again until the store
    /// works.
    StorageFailed { reason: String },
    /// The store works again.
    StorageRecovered,
    /// A peer reported which ops it has.
    Reported { peer: NodeId },
    /// The failure detector changed the status of a peer.
    Liveness { peer: NodeId, liveness: Liveness },
    /// These members cannot be reached now. The list is empty if all members are reachable.
    Partitioned(Vec<NodeId>),
    /// This node now needs links to different members. This happens only in a cluster too large for a full mesh.
    Neighbours,
    /// This node founded or joined a cluster, and the cluster's id is durable.
    ClusterKnown(ClusterId),
    /// A peer refused this node.
    Refused { peer: NodeId, refusal: Refusal },
    /// A catch-up from a peer is complete.
    CaughtUp { peer: NodeId, cells: usize, bytes: usize, complete: bool, took_ms: u64 },
    /// A fault that the operator should know of.
    Incident(Incident),
    /// A new conflict.
    ConflictDetected(Arc<Conflict>),
    /// A known conflict began to wait for a decision, or its resolution changed.
    ConflictTurned(Arc<Conflict>),
    /// A conflict waited for too long and was escalated.
    ConflictEscalated(Arc<Conflict>),
    /// A conflict ended, because a write resolved it or its documents changed.
    ConflictEnded(Arc<Conflict>),
    /// The answer to a request to the quorum.
    Asked { id: AskId, outcome: Outcome },
    /// A lock was handed over to this request. The client that waits for the request must claim the lock.
    LockPassed(RequestId),
    /// The set of voters changed.
    VotersChanged(Voters),
}

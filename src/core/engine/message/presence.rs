//! The contents of heartbeats and other membership messages: what a node says about itself, such as its reachability
//! and the metrics of its host, and what a voter says about the members that it reaches.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::references::{ClockRole, DeltaReferences, REACHED_MAX};
use super::{read_all, read_nodes, read_size, write_nodes};
use crate::clock::{Clock, NodeId, ReplicaId, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

/// The maximum size of the metrics of one host. Those of 4,096 hosts fit into a message.
pub const HOST_METRICS_BYTES_MAX: usize = 200;

/// The send time of a heartbeat, and an echo of the last send time that came from the receiver, as in TCP timestamps.
/// From the echo, the receiver learns the round-trip time, and how recent the heartbeat is. Each time is in ms of the
/// monotonic clock of the node that first sent it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timestamps {
    /// The sender's time.
    pub sent_ms: u64,
    /// The latest `sent_ms` that the sender has got on this link, or 0.
    pub echo_ms: u64,
}

/// The kind of a heartbeat: a regular one, a probe that asks for an answer, or such an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatKind {
    /// The sender sends one in each round. The receiver answers, unless it does the same.
    Steady,
    /// The receiver must answer.
    Probe,
    /// The answer to one of the others.
    Answer,
}

/// How far a process has come between its start and its end. It never returns to an earlier phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessPhase {
    /// It has not yet caught up with another member.
    Starting,
    /// It has caught up.
    Running,
    /// It has begun an orderly stop.
    Stopping,
}

/// The part of a heartbeat that gives its kind, and the status of the sender's process and disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatStatus {
    pub kind: HeartbeatKind,
    pub phase: ProcessPhase,
    /// True if the sender refuses writes, for example because its disk is full.
    pub cannot_write: bool,
    /// The number of commits with votes on the sender's disk. Peers remember it, so that a voter can detect that its
    /// disk was rolled back. See `rollback` in [`consensus`](crate::engine::consensus).
    pub votes: u64,
}

/// Whether other members can open a connection to a node. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reachability {
    /// All its peers can dial it.
    Reachable,
    /// Its peers have not tried yet.
    #[default]
    Unknown,
    /// At least one peer cannot dial it, because of a NAT or a firewall.
    BehindNat,
}

/// The properties that a member announces in its heartbeats. They tell how well the node is suited to be a voter or a
/// relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberAttributes {
    /// Whether other members can dial the node.
    pub reachability: Reachability,
    /// True if the operator keeps the node from voting.
    pub abstains: bool,
}

impl MemberAttributes {
    /// The attributes of a new replica, until [`Replica::set_attributes`](crate::engine::Replica::set_attributes) is
    /// called.
    pub const ORDINARY: Self = Self { reachability: Reachability::Reachable, abstains: false };

    /// True if at least one peer cannot dial the node.
    pub fn is_behind_nat(self) -> bool {
        self.reachability == Reachability::BehindNat
    }

    pub(super) fn to_byte(self) -> u8 {
        ((self.reachability as u8) << 1) | u8::from(self.abstains)
    }

    pub(super) fn from_byte(byte: u8) -> Result<Self, DecodeError> {
        let reachability = match byte >> 1 {
            0 => Reachability::Reachable,
            1 => Reachability::Unknown,
            2 => Reachability::BehindNat,
            _ => return Err(DecodeError::Bounds("the attributes of a node")),
        };
        Ok(Self { reachability, abstains: byte & 1 == 1 })
    }
}

/// A voter's summary of the cluster: which members it reaches, and which ops all members have stored. Only voters have
/// links to all members of a large cluster, so they send this summary to the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overview {
    /// The ops that every member had on its disk at the last clean-up (the *stable clock*).
    pub stable: Clock,
    /// The *clean-up clock*: like `stable`, which it covers, but without waiting for the members in `away`.
    pub cleanup: Clock,
    /// The nodes that the voter reaches, including itself. A list of those that are down would be shorter. But a voter
    /// that is new or behind does not know all members, and those that it left out would count as alive.
    pub reached: Arc<BTreeSet<NodeId>>,
    /// The members that the clean-up clock skips.
    pub away: BTreeSet<NodeId>,
    /// The reached nodes that refuse writes. Protocol 1 does not have them.
    pub unwritable: BTreeSet<NodeId>,
    /// The incarnations that the reached nodes run.
    pub incarnations: Arc<IncarnationKeys>,
}

/// The members that a node reaches while it is cut off from all voters. It reports them to its neighbours.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReachReport {
    pub nodes: BTreeSet<NodeId>,
    /// The incarnations that they run.
    pub incarnations: IncarnationKeys,
}

/// The [keys](ReplicaId::key) of the incarnations that some nodes run. From them, a node without a link to a member
/// can tell that the member has restarted.
pub type IncarnationKeys = BTreeSet<u64>;

/// The size of a [key](ReplicaId::key), in bytes.
const KEY_BYTES: usize = 5;

/// The latest measurements of one host, such as its load, in the form in which nodes send them to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostMetrics {
    pub node: NodeId,
    /// The time since the host measured them, without their time in the network.
    pub age_ms: u64,
    /// The encoded measurements. They are opaque to the engine.
    pub values: Arc<[u8]>,
}

impl HeartbeatStatus {
    pub(super) fn write(self, w: &mut ByteWriter) {
        let phase = match self.phase {
            ProcessPhase::Running => 0,
            ProcessPhase::Starting => 1,
            ProcessPhase::Stopping => 2,
        };
        w.u8((phase << 3) | ((self.kind as u8) << 1) | u8::from(self.cannot_write));
        w.varint(self.votes);
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let flags = r.u8()?;
        let kind = match (flags >> 1) & 3 {
            0 => HeartbeatKind::Steady,
            1 => HeartbeatKind::Probe,
            2 => HeartbeatKind::Answer,
            _ => return Err(DecodeError::Bounds("the kind of a heartbeat")),
        };
        let phase = match flags >> 3 {
            0 => ProcessPhase::Running,
            1 => ProcessPhase::Starting,
            2 => ProcessPhase::Stopping,
            _ => return Err(DecodeError::Bounds("the phase of a process")),
        };
        Ok(Self { kind, phase, cannot_write: flags & 1 == 1, votes: r.varint()? })
    }
}

impl Overview {
    /// Leaves out the empty sets at the end, because older versions do not know them.
    pub(super) fn write(&self, w: &mut ByteWriter, references: &mut DeltaReferences, named: &mut Vec<Slot>) {
        references.write(w, ClockRole::Cleanup, &self.cleanup, named);
        references.write(w, ClockRole::Stable, &self.stable, named);
        references.write_reached(w, &self.reached);
        write_nodes(w, &self.away);
        if !self.unwritable.is_empty() || !self.incarnations.is_empty() {
            write_nodes(w, &self.unwritable);
        }
        if !self.incarnations.is_empty() {
            references.write_incarnations(w, &self.incarnations);
        }
    }

    pub(super) fn read(
        r: &mut ByteReader<'_>,
        references: &mut DeltaReferences,
        names: &PeerSlots,
    ) -> Result<Self, DecodeError> {
        let mut cleanup = references.read(r, ClockRole::Cleanup, names)?;
        let stable = references.read(r, ClockRole::Stable, names)?;
        cleanup.join(&stable);
        let reached = references.read_reached(r)?;
        let away = read_nodes(r)?;
        let unwritable = if r.is_empty() { BTreeSet::new() } else { read_nodes(r)? };
        let incarnations = if r.is_empty() { Arc::default() } else { references.read_incarnations(r)? };
        Ok(Self { stable, cleanup, reached, away, unwritable, incarnations })
    }
}

impl ReachReport {
    pub fn add(&mut self, replica: &ReplicaId) {
        self.nodes.insert(replica.node);
        self.incarnations.insert(replica.key());
    }

    pub fn merge(&mut self, other: &Self) {
        self.nodes.extend(&other.nodes);
        self.incarnations.extend(&other.incarnations);
    }

    pub(super) fn write(&self, w: &mut ByteWriter) {
        write_nodes(w, &self.nodes);
        if !self.incarnations.is_empty() {
            write_keys(w, &self.incarnations);
        }
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let nodes = read_nodes(r)?;
        let incarnations = if r.is_empty() { IncarnationKeys::new() } else { read_keys(r)? };
        if incarnations.len() > REACHED_MAX {
            return Err(DecodeError::Bounds("the incarnations that a neighbour reaches"));
        }
        Ok(Self { nodes, incarnations })
    }
}

impl HostMetrics {
    pub(super) fn write(&self, w: &mut ByteWriter) {
        w.raw(&self.node.0);
        w.varint(self.age_ms);
        w.varint(self.values.len() as u64);
        w.raw(&self.values);
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let node = NodeId(r.array()?);
        let age_ms = r.varint()?;
        let length = read_size(r, HOST_METRICS_BYTES_MAX)?;
        Ok(Self { node, age_ms, values: r.raw(length)?.into() })
    }
}

pub(super) fn write_keys(w: &mut ByteWriter, keys: &IncarnationKeys) {
    w.varint(keys.len() as u64);
    keys.iter().for_each(|key| w.raw(&key.to_le_bytes()[..KEY_BYTES]));
}

pub(super) fn read_keys(r: &mut ByteReader<'_>) -> Result<IncarnationKeys, DecodeError> {
    let read_key = |r: &mut ByteReader<'_>| {
        let mut bytes = [0; 8];
        bytes[..KEY_BYTES].copy_from_slice(r.raw(KEY_BYTES)?);
        Ok(u64::from_le_bytes(bytes))
    };
    read_all(r, KEY_BYTES, read_key).map(BTreeSet::from_iter)
}

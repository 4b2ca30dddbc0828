//! `/v1/cluster`, `/v1/peers`, `/v1/leave` and `/v1/chaos`: the cluster as a node sees it.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DocumentDiff;

/// A cluster as one node sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub struct ClusterView {
    /// The id of the node.
    pub node: String,
    /// The id under which the node writes now.
    pub replica: String,
    /// The readable name of the node.
    pub name: String,
    /// The version of the node's program.
    pub version: String,
    /// Null until the node creates or joins a cluster.
    pub cluster_id: Option<String>,
    /// The addresses that the node contacts while it tries to join a cluster.
    pub joining: Vec<JoiningView>,
    /// The peers that this node refuses, because they share no protocol version with it or their gate is closed.
    pub incompatible: Vec<IncompatiblePeer>,
    /// Whether the cluster uses the features of this version. Null until the node has the data of its cluster.
    pub gate: Option<GateView>,
    /// True if any current member is unreachable from this node.
    pub partitioned: bool,
    /// The members that this node cannot reach.
    pub unreachable: Vec<String>,
    /// Equal on nodes that have received the same writes.
    pub clock_digest: String,
    /// Equal on nodes that have the same data.
    pub state_digest: String,
    /// The members that this node knows, including itself.
    pub members: Vec<MemberView>,
    /// The number of visible documents in each collection.
    pub collections: BTreeMap<String, u64>,
    /// The number of documents on this node.
    pub documents: u64,
    /// The number of cells. A cell is the unit that merges, such as a register or an element of a set.
    pub cells: u64,
    /// The number of entries in these cells. Concurrent writes leave several in one cell.
    pub entries: u64,
    /// The number of tombstones: the removals that the node remembers for its peers.
    pub removal_records: u64,
    /// The estimated size of the state in memory.
    pub bytes: u64,
    /// The number of received batches that wait for earlier ones.
    pub parked_batches: u64,
    /// The number of replicas in the clock. Each start of a node creates a new replica.
    pub replicas: u64,
    /// True until a new or rebuilt node has received the data of its cluster.
    pub lacks_data: bool,
    /// True while a session of a catch-up is open.
    pub pulling: bool,
    /// Null unless this node catches up, or waits to continue a catch-up.
    pub catch_up: Option<CatchUpView>,
    /// The number of peers that catch up from this node now.
    pub serving: u64,
    /// True if the node cannot write to its disk.
    pub storage_failed: bool,
    /// Null if the node has no place for checkpoints.
    pub checkpoints: Option<super::CheckpointStatus>,
    /// The firing alerts, as in `/v1/alerts`.
    pub alerts: Vec<super::AlertView>,
    /// The milliseconds since the node started.
    pub uptime_ms: u64,
}

impl ClusterView {
    /// True if both nodes have the same history and the same state.
    pub fn equals(&self, other: &Self) -> bool {
        self.clock_digest == other.clock_digest && self.state_digest == other.state_digest
    }

    /// True if the node has founded or reached a cluster.
    pub fn has_cluster(&self) -> bool {
        self.cluster_id.is_some()
    }

    /// The number of members in the state `alive`.
    pub fn alive(&self) -> usize {
        self.members.iter().filter(|member| member.state == "alive").count()
    }

    /// True if the cluster is so large that this node does not connect to every member.
    pub fn has_unlinked(&self) -> bool {
        self.members.iter().any(|member| member.state == "unlinked")
    }
}

/// The gate keeps a cluster from writing what its older members cannot read.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct GateView {
    /// True if the cluster uses the features of this version. The gate never closes again.
    pub open: bool,
    /// The names of the members that keep the gate closed. If there is none, a closed gate waits for a quorum.
    pub waits_for: Vec<String>,
}

/// The progress of a catch-up. Readers see none of its data before it is complete.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct CatchUpView {
    /// The name of the member that sends the data. Null while the catch-up waits for a link.
    pub from: Option<String>,
    /// The size of the data that has arrived, before compression.
    pub received_bytes: u64,
    /// The estimated size of the rest. Null until the sender has begun.
    pub left_bytes: Option<u64>,
    /// The estimated time for the rest.
    pub left_ms: Option<u64>,
    /// How much of the data the node has applied, from 0 to 100. Null until all of it has arrived. Readers see the data
    /// only at the end.
    pub applied_percent: Option<u8>,
}

/// An address that a node contacts to join a cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct JoiningView {
    /// The address that the node tries to reach.
    pub address: String,
    /// The error of the last attempt, if it failed.
    pub last_error: Option<String>,
}

/// A peer that a node refuses because of its version.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct IncompatiblePeer {
    /// The id of the peer.
    pub node: String,
    /// Its name, or its id if it is not a member.
    pub name: String,
    /// Why the node refuses it, and what helps.
    pub reason: String,
}

/// A member as one node sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct MemberView {
    /// The id of the node.
    pub node: String,
    /// The readable name of the node.
    pub name: String,
    /// `alive`, `suspect`, `down`, `left` or `unlinked`. In a large cluster, `unlinked` means that this node does not
    /// connect to the member.
    pub state: String,
    /// True for the node that answers.
    #[serde(rename = "self")]
    pub is_self: bool,
    /// Where other nodes can connect to it.
    pub addresses: Vec<String>,
    /// The address of its HTTP API.
    pub api: String,
    /// Its setting `region`. Empty if it has none.
    #[serde(default)]
    pub region: String,
    /// False if it is ephemeral or has `vote = "off"`. Null if this node has not heard that from the member itself.
    #[serde(default)]
    pub may_vote: Option<bool>,
    /// True if some members cannot dial it, because of a NAT or a firewall. Always false for a member that this node
    /// has had no link with.
    pub behind_nat: bool,
    /// True if it is ephemeral: it may end without notice, and then expires soon.
    #[serde(default)]
    pub ephemeral: bool,
    /// How many of this node's writes the member has on its disk.
    pub has_of_us: u64,
    /// How many of this node's writes the member has not confirmed.
    pub lacks_of_us: u64,
}

/// The writes that each member lacks, as far as this node knows. It cannot see new writes of unreachable members.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Lag {
    /// The number of writes that at least one member has.
    pub writes: u64,
    /// The current members, in the order of their ids.
    pub members: Vec<MemberLag>,
    /// The columns of `lacks`. Each is an index into `members`.
    pub writers: Vec<usize>,
    /// The reasons why this node is not ready, as in `/readyz`. If there is one, `members` may be incomplete or old.
    pub not_ready: Vec<String>,
    /// The progress of this node's running catch-up.
    pub catch_up: Option<CatchUpView>,
}

/// The writes that one member lacks. For a peer, this is what its disk lacked at its last report.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberLag {
    /// The id of the node.
    pub node: String,
    /// The readable name of the node.
    pub name: String,
    /// `alive`, `suspect` or `down`. `unlinked` if the cluster is so large that this node does not connect to it.
    pub state: String,
    /// True for the node that answers.
    #[serde(rename = "self")]
    pub is_self: bool,
    /// Where other nodes can connect to it.
    pub addresses: Vec<String>,
    /// Its setting `region`. Empty if it has none.
    #[serde(default)]
    pub region: String,
    /// The version of its program, as it was at its last start.
    pub version: String,
    /// True if it is one of the voters.
    pub voter: bool,
    /// The time since this node last heard from it, directly or through the voters. Null if neither this node nor a
    /// voter remembers a contact.
    pub last_contact_ms: Option<u64>,
    /// The number of writes that this member has made.
    pub written: u64,
    /// The number of all writes that it lacks. Null if this node has no report of the member.
    pub missing: Option<u64>,
    /// True if it lacks a write that is 3 s old or older. Newer writes may still be in transit.
    pub behind: bool,
    /// The missing writes of each of the `writers`. Null if this node has no report of the member. If this node reaches
    /// neither the member nor the writer, it knows of no missing write, and counts none.
    pub lacks: Option<Vec<u64>>,
    /// The missing writes of nodes that are no longer members.
    pub lacks_of_former: u64,
}

/// The activity of the cluster in the last 30 minutes, or since the start of the node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Trends {
    /// One sample for each 4 s, the oldest first.
    pub samples: Vec<TrendSample>,
}

/// The activity of the cluster at one time, as one node saw it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct TrendSample {
    /// The time since the node took this sample.
    pub age_ms: u64,
    /// The writes per second of all members, since the previous sample.
    pub write_rate: u64,
    /// The largest number of writes that a connected member lacked.
    pub lag: u64,
    /// The number of tasks that waited for a worker.
    pub pending_tasks: u64,
    /// The number of tasks that workers had claimed or started.
    pub running_tasks: u64,
}

/// The peers of a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Peers {
    /// One entry for each peer.
    pub peers: Vec<PeerView>,
}

/// A peer as the transport sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct PeerView {
    /// The id of the node.
    pub node: String,
    /// The readable name of the node.
    pub name: String,
    /// The version of the peer's program, as it was at the last connection. Null if the peer has not reported it.
    pub version: Option<String>,
    /// The protocol version of the last link. Null if there was none, or if the peer is incompatible.
    pub protocol: Option<u16>,
    /// `linked`, `dialling`, `waiting` or `idle`.
    pub link: String,
    /// The name of the member that relays the link. Null for a direct link.
    pub relay: Option<String>,
    /// `alive`, `suspect` or `down`.
    pub liveness: String,
    /// True if this node was told to refuse the peer.
    pub blocked: bool,
    /// Where other nodes can connect to it.
    pub addresses: Vec<String>,
    /// The bytes received from the peer.
    pub bytes_in: u64,
    /// The bytes sent to the peer.
    pub bytes_out: u64,
    /// The bytes that wait to be sent.
    pub queue_bytes: u64,
    /// The number of bytes that were sent to the peer, but are not yet confirmed to be on its disk.
    pub window_bytes: u64,
    /// True if the peer is too far behind to get new writes at once. It must catch up first.
    pub lagging: bool,
    /// The latest failure of the connection.
    pub last_error: Option<String>,
}

/// The id of a member that a quorum evicted from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Evicted {
    /// The member that was removed.
    pub evicted: String,
    /// The rotation of the cluster key that followed the eviction.
    pub rotation: Option<super::Rotation>,
    /// Why the rotation failed. The evicted member can then still connect.
    pub rotation_error: Option<String>,
}

/// The node has left its cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    /// True if the node is no longer a member.
    #[schemars(extend("const" = true))]
    pub left: bool,
    /// The id of the node.
    pub node: String,
    /// True if no permanent member with a disk remains. Keep the disk of this node, because it may have the only
    /// lasting copy of the data.
    #[serde(default)]
    pub last_copy: bool,
}

// This type is generic, because the API parses the ids into its own list type.
// The errors of that list type contain the index of the invalid id.
/// The faults of a node's links. They replace all earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Block {
    /// Node ids. The node closes and refuses the connections with these peers.
    #[schemars(length(max = BLOCKED_MAX))]
    pub peers: Vec<String>,
    /// Node ids. The node drops the messages from these peers, but still sends to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = BLOCKED_MAX))]
    pub muted: Vec<String>,
    /// For each node id, the milliseconds by which the messages from that peer are late. At most 60,000.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub delays_ms: BTreeMap<String, u64>,
}

/// The most peers in each list of a [`Block`].
pub const BLOCKED_MAX: usize = 1_000;
/// The longest delay of a link.
pub const DELAY_MS_MAX: u64 = 60_000;

/// The difference between a node's wall clock and the clock of its host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClockOffset {
    /// A positive value puts the node's clock ahead. 0 ends the fault.
    #[schemars(range(min = -CLOCK_OFFSET_MS_MAX, max = CLOCK_OFFSET_MS_MAX))]
    pub offset_ms: i64,
}

/// One year.
pub const CLOCK_OFFSET_MS_MAX: i64 = 365 * 24 * 3_600_000;

/// The ids of the peers that a node is now cut off from.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Blocked {
    /// The peers that this node refuses now.
    pub blocked: Vec<String>,
}

/// Asks a host that the cluster had forgotten to send the writes in its old store.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ResendRequest {
    /// Only report what would change.
    pub dry_run: bool,
    /// Go on without the increments of the `uncertain` counters.
    pub force: bool,
}

/// What the unsent writes of a forgotten host have changed, or would change. Each list has at most 1,000 entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ResendReport {
    /// The number of documents with unsent writes.
    pub documents: u64,
    /// What readers see differently. A write that loses against a newer one changes nothing.
    pub changes: Vec<DocumentDiff>,
    /// The documents in which the writes meet concurrent values or a deletion.
    pub conflicts: Vec<String>,
    /// The counters whose unsent increments cannot be told from the sent ones, as `collection/id field`. The cluster
    /// has compacted or removed them, and its history no longer has their earlier state.
    pub uncertain: Vec<String>,
}

/// The result of giving up the unsent writes of a forgotten host.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct UnsentDiscarded {
    /// The number of old stores that were deleted. A host has one for each time that the cluster has forgotten it.
    pub stores: u64,
}

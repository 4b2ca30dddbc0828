//! The main limits of the engine, and the reasons for their values. They bound the memory that a node spends on a slow
//! or hostile peer.
//!
//! A replica gets its [`Limits`] with its configuration. A node uses the defaults. The simulator uses small ones, so
//! that a state of a few kilobytes already reaches them.

use crate::crdt::value::VALUE_BYTES_MAX;
use crate::document::batch::OPS_MAX;

/// The interval between two heartbeats on a steady link, ms. If a peer with regular heartbeats becomes silent, it
/// counts as down within five intervals, which is two seconds. A person needs about as long to notice a failure.
pub const HEARTBEAT_MS: u64 = 400;

/// Local ops are grouped into one signed batch until it has this many bytes. Such a batch is one frame on a stream.
pub const GROUP_BYTES_MAX: usize = 16 << 10;

/// A message carries at most this many dots of a [frontier](super::frontier). They take up to 10 KB.
pub const FRONTIER_DOTS_MAX: usize = 1_024;

/// The time from a broken link until the peer counts as down, in ms. During this time, the peer is suspect.
pub const LINK_DOWN_MS: u64 = 800;

/// A transport reports a backlog when data has waited for a link this long, in ms.
pub const BACKLOG_MS: u64 = HEARTBEAT_MS / 2;

/// The delay in ms before the engine retries a failed write to the store.
pub const PERSIST_RETRY_MS: u64 = 1_000;

pub use folkmoot_base::session::TOKEN_REPLICAS_MAX;

/// A new member can join only while the cluster has had at most this many replicas. The newcomer receives about 60
/// bytes for each replica at once, and these must fit into the queue of a link. Existing members keep working until all
/// slots are taken.
pub const JOIN_REPLICAS_MAX: usize = 1 << 20;

const HOUR_MS: u64 = 3_600_000;

/// The bounds of a replica's memory, and its timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The time for which a node collects its ops into one signed batch, in µs. This time starts when the previous
    /// batch is sent.
    pub group_us: u64,
    /// A batch that reaches this size in bytes is sent at once, without waiting for `group_us`.
    pub group_bytes: usize,
    /// The maximum size of the live batches that a peer has not yet reported as durable. Above this limit, the peer
    /// gets no live batches and must catch up instead. The cost of a catch-up depends on the difference between the
    /// states, not on the number of ops. At 50 MB/s and a report every 100 ms, 5 MB are in flight.
    pub live_window_bytes: usize,
    /// The maximum number of ops in one batch. A larger transaction reaches the peers through a catch-up, see
    /// [`outgoing`](super::outgoing).
    pub batch_ops: usize,
    /// A receiver sends a report after this many bytes of live batches. The default is a quarter of the window, so that
    /// the window of a busy sender does not fill up.
    pub report_bytes: usize,
    /// The maximum total number of batches that wait for missing ops. Further batches are dropped, and a catch-up
    /// brings them later.
    pub parked_batches: usize,
    /// The maximum total size of the ops in parked batches.
    pub parked_bytes: usize,
    /// The maximum number of dependencies that a batch lists, up to the default. A batch with more reaches the peers
    /// through a catch-up, see [`frontier`](super::frontier).
    pub frontier_dots: usize,
    /// The maximum total number of quarantined batches. Further batches are dropped.
    pub quarantine_batches: usize,
    /// The maximum total size of the quarantined batches.
    pub quarantine_bytes: usize,
    /// The time to wait for an op that a peer has reported, in ms. After this time, the node requests the op.
    pub missing_ms: u64,
    /// The approximate size of a chunk of cells, bytes. Chunks are smaller on a slow link.
    pub chunk_bytes: usize,
    /// The maximum number of unacknowledged chunks in a session. By default, they take 4 MiB, which fills a link of
    /// 300 Mbit/s with a round trip of 100 ms. On a slower link, about one second of data is in flight.
    pub chunks_unacked: usize,
    /// The maximum number of bytes that a session buffers before it merges them into the state. If a peer sends more,
    /// its link is closed. A new member buffers the whole state, so a node sets this limit to its memory budget.
    pub staged_bytes: usize,
    /// The memory budget of the node. Indexes that do not fit into it are not built.
    pub memory_bytes: usize,
    /// The maximum number of catch-up sessions that a node serves at once. The snapshot of a session keeps old versions
    /// of changed pages in memory.
    pub serves: usize,
    /// The timeout for a session without progress, in ms. After the timeout, the node asks another peer. The
    /// timeout grows for a peer that has missed it.
    pub session_stall_ms: u64,
    /// The time limit for resuming a session after its link broke, in ms.
    pub session_resume_ms: u64,
    /// The maximum number of tombstones to keep for members that are away. Each takes about 90 bytes, so the default
    /// needs 90 MB. Above this limit, the collection floor rises, and such members compare their whole state when they
    /// return.
    ///
    /// Scenario files set this limit by its name.
    pub removal_records: usize,
    /// Up to this number of members, each member has a link to every other. With more members, batches travel along
    /// [`tree`](super::members::tree)s.
    pub mesh_members: usize,
    /// The approximate size of a group of members in a tree.
    pub group_members: usize,
    /// The interval between two self-checks, in ms. A self-check compares each shard with a peer, and transfers up to
    /// 17 KB.
    pub self_check_ms: u64,
    /// The interval between two clean-ups, in ms. A clean-up drops the tombstones that the members have.
    pub collect_ms: u64,
    /// The interval at which the fences of locks are deleted, in ms. After that, each holder asks the voters once more
    /// before it writes.
    pub lock_fence_ms: u64,
    /// Clean-ups stop waiting for a member that has lacked ops for this long, in ms. The member loses nothing, but its
    /// next catch-up compares the whole state. The default is longer than a reboot.
    pub away_ms: u64,
    /// The time for which an edit that has lost against a deletion is kept, in ms. The default is a week, so that a
    /// person can see its conflict.
    pub leftovers_ms: u64,
    /// A `text` or `json` field starts a new history when its snapshot is larger. No stored value can exceed the
    /// default.
    pub history_bytes_max: usize,
    /// The time for which the document of a departed member stays whole, a silent automatic worker stays drained, and a
    /// partition report is kept, in ms. The default is 30 days, which outlasts a long repair.
    pub departed_ms: u64,
    /// The time for which the counter shares of a start that has ended stay apart, in ms. After that they are folded,
    /// and later increments of that start on a copied disk no longer count. The default is a day.
    pub ended_ms: u64,
    /// A new link sends a clock with up to this many rows in full, at about 50 bytes for each row. For a larger clock,
    /// it first spends one and a half round trips to find the rows that the peer knows.
    pub whole_clock_rows: usize,
    /// Once the engine tracks this many peers (members and other linked nodes), it accepts no further link from an
    /// unknown node that is not a member.
    pub peers: usize,
    /// The maximum number of replicas in a session token, up to [`TOKEN_REPLICAS_MAX`].
    pub token_replicas: usize,
    /// The maximum number of documents to check for conflicts in one step. Each takes 20 to 40 µs, so a step takes up
    /// to 10 ms by default. A catch-up or a change of policy can affect more documents. These are checked in later
    /// steps, between other inputs. A step checks fewer documents if it finds many new conflicts.
    pub checked_at_once: usize,
    /// The maximum number of values to index in one step. Each takes 0.2 to 1 µs, so a step takes up to 2 ms by
    /// default. The default covers the largest batch of the API in a collection with two indexes.
    pub indexed_at_once: usize,
    /// Changed documents are indexed when there are this many, or when a search needs the indexes.
    pub indexed_together: usize,
    /// The maximum number of small documents that one step lists or hashes, such as for catch-ups. A clean-up changes a
    /// sixteenth of this number. With a lower value, a large catch-up begins later, and can reach `session_stall_ms`.
    pub visited_at_once: usize,
    /// The maximum number of incidents to keep.
    pub incidents: usize,
    /// The number of recent changes whose names are kept, once for watches and once for checkpoints. Each takes 24
    /// bytes. After more changes, a watch cannot resume, and a checkpoint compares the position of each document.
    pub recent_changes: usize,
    /// The maximum number of records in the audit, in memory and on disk. Each takes about 500 bytes.
    pub audit_records: usize,
    /// The maximum number of signed heads to keep for another node, at about 150 bytes each. Above it, half of the
    /// older ones are removed. A node publishes at most one a minute, so by default the last half hour has no gaps.
    pub signed_heads: usize,
    /// The target number of voters. It must be odd. A cluster with too few members uses the highest possible odd
    /// number.
    pub voters: usize,
    /// Above this number of registers, a voter frees the unused ones. Each takes about 500 bytes, and each full
    /// checkpoint contains it.
    pub registers: usize,
    /// The maximum number of registers that one voter keeps. The default needs half a gigabyte. During a change of
    /// voters, the limit is multiplied by `voters`, because a new voter must hold the registers of all old voters.
    pub registers_max: usize,
    /// A flush starts when the current log file has this size. At twice this size, commits wait for the running flush.
    /// Commits with votes wait at four times this size. A higher value saves writes to the store, but a start after a
    /// crash takes longer.
    pub flush_bytes: usize,
    /// The maximum time from a commit to its flush, in ms.
    pub flush_ms: u64,
    /// The maximum size of the batches and cells in one record of the log. A larger commit goes directly to the store.
    pub record_bytes: usize,
    /// The maximum size of the flushed log files that a node keeps because members may lack its batches. Above this
    /// limit, the oldest files are deleted. This is safe, because a catch-up does not need them.
    pub kept_log_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        let live_window_bytes = 8 << 20;
        Self {
            group_us: 1_000,
            group_bytes: GROUP_BYTES_MAX,
            live_window_bytes,
            batch_ops: OPS_MAX,
            report_bytes: live_window_bytes / 4,
            parked_batches: 16_384,
            parked_bytes: 32 << 20,
            frontier_dots: FRONTIER_DOTS_MAX,
            quarantine_batches: 4096,
            quarantine_bytes: 32 << 20,
            missing_ms: 1_000,
            chunk_bytes: 64 << 10,
            chunks_unacked: 64,
            staged_bytes: usize::MAX / 2,
            memory_bytes: usize::MAX,
            serves: 16,
            session_stall_ms: 3_000,
            session_resume_ms: 30_000,
            removal_records: 1 << 20,
            mesh_members: 32,
            group_members: 28,
            self_check_ms: 30_000,
            collect_ms: 5_000,
            lock_fence_ms: 600_000,
            away_ms: HOUR_MS,
            leftovers_ms: 7 * 24 * HOUR_MS,
            history_bytes_max: VALUE_BYTES_MAX,
            departed_ms: 30 * 24 * HOUR_MS,
            ended_ms: 24 * HOUR_MS,
            whole_clock_rows: 16,
            peers: 4096,
            token_replicas: TOKEN_REPLICAS_MAX,
            checked_at_once: 256,
            indexed_at_once: 2_048,
            indexed_together: 64,
            visited_at_once: 4_096,
            incidents: 64,
            recent_changes: 65_536,
            audit_records: 65_536,
            signed_heads: 64,
            voters: 5,
            registers: 1_024,
            registers_max: 1 << 20,
            flush_bytes: 8 << 20,
            flush_ms: 60_000,
            record_bytes: 24 << 20,
            kept_log_bytes: 64 << 20,
        }
    }
}

/// A node accepts this many connections of nodes that it does not know as members. So a thousand new hosts can join
/// through one seed at once.
pub const STRANGERS_MAX: usize = 1_024;

/// The maximum number of links of a node in a cluster of this size. A voter needs a link to each member, so a member
/// always gets one. All other nodes share [`STRANGERS_MAX`].
pub const fn links_max(members: usize) -> usize {
    members + STRANGERS_MAX
}

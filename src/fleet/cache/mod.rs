//! A cache for the results of tool calls, such as those of AI agents. Each node keeps its entries in memory, and evicts
//! the least recently used one.
//!
//! Two kinds of documents connect the caches of the nodes:
//!
//! | document | holds |
//! |---|---|
//! | `invalidations/<bucket>` | the last invalidation of the keys, tags or tools whose hash falls into this bucket |
//! | `cache/<tool>/<hash of the key>` | the copy of a replicated entry |
//!
//! **The invariant**: after a node has received an invalidation, it returns a matching value only if the computing node
//! had this invalidation when the computation began. The test compares dots, never times.
//!
//! Start reading at [`serving`]. `entries` is the LRU list. `fills` holds the leases of the callers that compute a
//! missing value. `invalidation` and `copies` read and write the two kinds of documents. `memory` combines these parts.

mod copies;
mod entries;
mod fills;
mod invalidation;
mod memory;
mod request;
pub(crate) mod serving;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use copies::is_copy;
pub use folkmoot_base::cache::TAGS_MAX;
pub use invalidation::{INVALIDATIONS, Invalidation};
pub use memory::{CacheMemory, CacheStatistics};
pub use request::{CacheError, CacheLimits, EntryOptions, FillLease, Hit, Key, Lookup, Stored, check_tool};
pub use serving::Cache;

/// The collection of the copies. A token needs access to `cache/<tool>/` to use the entries of a tool.
pub const COLLECTION: &str = folkmoot_core::document::collections::CACHE;

/// The maximum length of a key, in bytes. Use a hash for longer arguments.
pub const KEY_BYTES_MAX: usize = 1_024;
/// The maximum length of a value as JSON, in bytes. The default limit of a node has room for 64 such values.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The longest time to live.
pub const TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The longest lease for a computation, and the longest wait for the computation of another caller.
pub const LEASE_MAX: Duration = Duration::from_secs(600);
/// The maximum number of leases on one node. A lease holds a key and a clock, so all leases take a few MiB.
pub const FILLS_MAX: usize = 4_096;
/// The maximum number of copies in a cluster. Each cleanup reads the age of all copies.
pub const COPIES_MAX: usize = 1_000;
/// The maximum size of all copies. Each node holds them in memory, and each checkpoint contains them.
pub const COPIES_BYTES_MAX: usize = 32 << 20;
/// A node cleans up after it has written this many copies, or this many bytes. A cleanup in each write would hold the
/// replica's lock for most of the time. So each node can exceed the limits above by this much, for a few seconds.
const UNCHECKED_COPIES_MAX: usize = 64;
const UNCHECKED_BYTES_MAX: usize = 2 << 20;
/// A larger value is not replicated. A copy is written under the replica's lock, which takes a few ms at this size.
pub const COPY_BYTES_MAX: usize = 128 << 10;

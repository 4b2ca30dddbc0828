//! The outcomes and statistics of the cache.

use serde::{Deserialize, Serialize};

/// The statistics of the cache of one node. The counters start at 0 when the node starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct CacheStatistics {
    /// The number of kept entries.
    pub entries: usize,
    /// The most entries that the node keeps.
    pub entries_max: usize,
    /// The size of the kept entries.
    pub bytes: usize,
    /// The limit of that size.
    pub bytes_max: usize,
    /// The number of replicated entries that this node can read. Expired ones count until they are deleted.
    pub copies: usize,
    /// The number of values that are being computed.
    pub filling: usize,
    /// The lookups that found a value.
    pub hits: u64,
    /// The lookups that found none.
    pub misses: u64,
    /// The share of hits among all lookups, from 0 to 1. Null before the first lookup.
    pub hit_rate: Option<f64>,
    /// The hits that first waited for the computation of another caller.
    pub hits_after_wait: u64,
    /// The hits that came from a replicated entry, because the memory had no entry.
    pub hits_from_copies: u64,
    /// How often a value was stored.
    pub stored: u64,
    /// The values that were not stored, because they were outdated or too large, or their lease was lost.
    pub refused: u64,
    /// The entries that were removed to make room.
    pub evicted: u64,
    /// The entries that were removed after their time to live.
    pub expired: u64,
    /// The entries that an invalidation removed.
    pub invalidated: u64,
}

/// The result of storing a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[schemars(rename = "CacheOutcome")]
#[serde(rename_all = "snake_case")]
pub enum Stored {
    /// The value is on this node only.
    Local,
    /// The value is on this node, and spreads to the other nodes.
    Replicated,
    /// The value was dropped, because an invalidation arrived during its computation.
    Invalidated,
    /// The value was dropped, because a copy from another node arrived during its computation. The cache returns the
    /// copy.
    Superseded,
    /// The value was dropped, because this node does not know the lease anymore.
    LeaseLost,
}

/// The maximum number of tags of one entry. Each hit reads two more documents for each tag.
pub const TAGS_MAX: usize = 16;

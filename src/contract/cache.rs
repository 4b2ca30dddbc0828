//! `/v1/cache`: the cached results of tools.

use folkmoot_base::cache::{Stored, TAGS_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// A value from the cache.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CacheHit {
    /// The cached result.
    pub value: Value,
    /// The labels by which the entry can be invalidated.
    pub tags: Vec<String>,
    /// The milliseconds since the entry was stored.
    pub age_ms: u64,
    /// The milliseconds until the entry expires.
    pub expires_in_ms: u64,
}

/// Asks for a value. If it is missing, asks for the lease to compute it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheLookup {
    /// Identifies the entry among those of its tool.
    pub key: String,
    /// After this time without a value or a renewal, another caller takes over the computation.
    #[serde(default = "ten_seconds")]
    #[schemars(range(min = 100, max = 600_000))]
    pub lease_ms: u64,
    /// The longest wait for the computation of another caller.
    #[serde(default = "thirty_seconds")]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
}

impl CacheLookup {
    /// A lookup with the default lease and the default wait.
    pub fn of(key: impl Into<String>) -> Self {
        Self { key: key.into(), lease_ms: ten_seconds(), wait_ms: thirty_seconds() }
    }
}

/// The answer to a lookup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum CacheAnswer {
    /// The cache has the value.
    Hit(CacheHit),
    /// Compute the value, and store it at the same node with this lease.
    Fill {
        /// Send this back with the computed value.
        lease: String,
    },
    /// Another caller still computes the value. Ask again, or compute it without storing it.
    Busy,
    /// The node has no lease left. Compute the value without storing it.
    Full,
}

/// A value to store.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheEntry {
    /// Identifies the entry among those of its tool.
    pub key: String,
    /// The result to cache: any JSON value.
    pub value: Value,
    /// The lease from the lookup. With it, the node drops a value that was invalidated during its computation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// The time to live. The default is the node's setting `cache_ttl`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The groups of the entry. One invalidation removes all entries with a tag.
    #[serde(default)]
    #[schemars(length(max = TAGS_MAX))]
    pub tags: Vec<String>,
    /// If true, the other nodes get a copy.
    #[serde(default)]
    pub replicate: bool,
}

/// The answer to storing an entry.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct CacheStored {
    /// Whether the cache took the value.
    pub outcome: Stored,
}

/// The lease for the computation of a key.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheLease {
    /// Identifies the entry among those of its tool.
    pub key: String,
    /// The lease from the answer to the lookup.
    pub lease: String,
}

/// The answer to a request about a lease.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct CacheLeaseState {
    /// True if the caller has the lease after this request.
    pub held: bool,
}

/// Selects entries by their key or by a tag. An empty object selects all entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheSelection {
    /// Allowed only if the path names a tool.
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub key: Option<String>,
    /// Selects the entries with this tag.
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub tag: Option<String>,
}

/// `null` usually comes from an unset variable. It must not select all entries.
fn not_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    String::deserialize(deserializer).map(Some)
}

/// The answer to an invalidation.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct CacheInvalidated {
    /// The number of entries that were in the memory of this node. The invalidation also reaches the other nodes.
    pub removed: u64,
}

/// The entries of a tool in the memory of one node. The most recently used one comes first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CacheKeys {
    /// The entries, without their values.
    pub items: Vec<CacheKey>,
}

/// An entry of the cache without its value.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CacheKey {
    /// Identifies the entry among those of its tool.
    pub key: String,
    /// The labels by which the entry can be invalidated.
    pub tags: Vec<String>,
    /// The length of the value as JSON.
    pub bytes: usize,
    /// The milliseconds since the entry was stored.
    pub age_ms: u64,
    /// The milliseconds until the entry expires.
    pub expires_in_ms: u64,
}

fn ten_seconds() -> u64 {
    10_000
}

fn thirty_seconds() -> u64 {
    30_000
}

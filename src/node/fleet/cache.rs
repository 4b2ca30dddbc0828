//! The Rust API for the cache of tool results, which lets AI agents reuse the result of an earlier tool call.
//! [`folkmoot_fleet::cache`] explains how it works.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_fleet::cache;
use folkmoot_fleet::cache::{
    CacheLimits, CacheMemory, CacheStatistics, EntryOptions, FillLease, Hit, Invalidation, Key, Lookup, Stored,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::data::DataNode;

use crate::Error;
use crate::runtime::metrics::{Metric, counter, gauge, labelled};

/// A handle to this node's cache for the results of tool calls, such as those of AI agents. Entries live in the node's
/// memory and can be replicated, and an invalidation reaches all nodes.
#[derive(Clone, Debug)]
pub struct Cache(pub(crate) cache::Cache<DataNode>);

impl Cache {
    pub(crate) fn new(node: &DataNode, limits: CacheLimits) -> Self {
        Self(cache::Cache::on(node.clone(), Arc::new(CacheMemory::new(limits))))
    }

    /// Computes and stores each of these keys that is missing. Returns the number of computations. Stops at the first
    /// error.
    pub async fn warm<T, E, F>(
        &self,
        keys: impl IntoIterator<Item = Key>,
        options: &EntryOptions,
        mut compute: impl FnMut(Key) -> F,
    ) -> Result<usize, E>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T, E>>,
    {
        let mut computed = 0;
        for key in keys {
            let counted = || {
                computed += 1;
                compute(key.clone())
            };
            self.get_or_compute(&key, options, counted).await?;
        }
        Ok(computed)
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let now = self.statistics();
        let lookups = |result, count| {
            labelled(counter("folkmoot_cache_lookups", "Lookups in the cache, by result", count), [("result", result)])
        };
        let stores = |result, count| {
            labelled(counter("folkmoot_cache_stores", "Values offered to the cache", count), [("result", result)])
        };
        let removals = |reason, count| {
            labelled(counter("folkmoot_cache_removals", "Entries that left the cache", count), [("reason", reason)])
        };
        vec![
            gauge("folkmoot_cache_entries", "Entries in the cache of this node", now.entries as f64),
            gauge("folkmoot_cache_bytes", "Estimated memory of these entries", now.bytes as f64),
            gauge("folkmoot_cache_copies", "Replicated entries that this node has", now.copies as f64),
            gauge("folkmoot_cache_filling", "Missing values that callers compute now", now.filling as f64),
            lookups("hit", now.hits),
            lookups("miss", now.misses),
            stores("stored", now.stored),
            stores("refused", now.refused),
            removals("evicted", now.evicted),
            removals("expired", now.expired),
            removals("invalidated", now.invalidated),
        ]
    }
}

/// The workflows that the simulator runs too.
impl Cache {
    /// Returns the cached value, or computes and stores it. Concurrent calls at this node compute it once. If the
    /// computation fails or is cancelled, one of the waiting calls takes over. Errors are not cached.
    ///
    /// A cached value that is not a `T` counts as missing, and is replaced. The call computes a value without storing
    /// it if it has waited for ten minutes, or if the replacement from another caller is not a `T` either.
    pub async fn get_or_compute<T, E, F>(
        &self,
        key: &Key,
        options: &EntryOptions,
        compute: impl FnOnce() -> F,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T, E>>,
    {
        self.0.get_or_compute(key, options, compute).await
    }

    /// Returns the cached value. Does not wait for a running computation.
    pub fn get(&self, key: &Key) -> Option<Hit> {
        self.0.get(key)
    }

    /// Like [`Cache::lookup`], but returns `None` if another caller has the lease. That does not count as a miss.
    #[doc(hidden)]
    pub fn try_lookup(&self, key: &Key, lease: Duration) -> Option<Lookup> {
        self.0.try_lookup(key, lease)
    }

    /// Returns the cached value, or a lease of the length `lease` to compute it. If another caller has the lease, this
    /// call waits for at most `wait`. It takes over when that lease runs out. Both times are limited to ten minutes.
    #[doc(hidden)]
    pub async fn lookup(&self, key: &Key, lease: Duration, wait: Duration) -> Lookup {
        self.0.lookup(key, lease, wait).await
    }

    /// Stores a computed value, and ends the lease. The value is dropped if a matching invalidation arrived since the
    /// lookup.
    #[doc(hidden)]
    pub fn fill(
        &self,
        key: &Key,
        lease: FillLease,
        value: &impl Serialize,
        options: &EntryOptions,
    ) -> Result<Stored, Error> {
        Ok(self.0.fill(key, lease, value, options)?)
    }

    /// Stores a value without a lease. The cache cannot know when the value was computed, so only later invalidations
    /// remove it. A value that is not replicated deletes the copy of its key.
    pub fn put(&self, key: &Key, value: &impl Serialize, options: &EntryOptions) -> Result<Stored, Error> {
        self.0.host.check_has_data()?;
        Ok(self.0.put(key, value, options)?)
    }

    /// Extends a lease by its length, counted from now. Returns false if the caller has lost the lease.
    #[doc(hidden)]
    pub fn renew(&self, key: &Key, lease: FillLease) -> bool {
        self.0.renew(key, lease)
    }

    /// Releases a lease without storing a value, so that a waiting caller takes over at once.
    #[doc(hidden)]
    pub fn release(&self, key: &Key, lease: FillLease) {
        self.0.release(key, lease)
    }

    /// Invalidates entries on all nodes, and the running computations of these entries. Returns when the invalidation
    /// is on this node's disk. The result is the number of entries that were in this node's memory.
    pub async fn invalidate(&self, invalidation: &Invalidation) -> Result<u64, Error> {
        Ok(self.0.invalidate(invalidation).await?)
    }

    /// Lists the valid entries of a tool in this node's memory, the most recently used one first.
    pub fn list(&self, tool: &str, limit: usize) -> Vec<(Key, Hit)> {
        self.0.list(tool, limit)
    }

    /// The size and the counters of the cache on this node.
    pub fn statistics(&self) -> CacheStatistics {
        self.0.statistics()
    }

    /// Frees expired entries, and deletes the copies that expired more than `delay` ago. Call it every few seconds.
    /// Give each node a different delay, so that usually only one node deletes a copy.
    #[doc(hidden)]
    pub fn remove_expired(&self, delay: Duration) -> Result<(), Error> {
        Ok(self.0.remove_expired(delay)?)
    }
}

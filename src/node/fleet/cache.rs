//! The Rust API for the cache of tool results. [`folkmoot_fleet::cache`] explains how it works.

use std::time::Duration;

use folkmoot_fleet::cache;
use folkmoot_fleet::cache::{EntryOptions, Key};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::workflows::workflows_on_node;
use crate::runtime::handle::Node;
use crate::runtime::measurements::{Metric, counter, gauge, labelled};
use crate::runtime::sweep::turn;

/// The interval of the cleanup. An expired entry is never returned, so this only decides when its memory is freed.
const EVERY: Duration = Duration::from_secs(2);

workflows_on_node! {
    /// The cache of this node.
    Cache: cache::Cache<Node>
}

impl Node {
    /// The cache of tool results.
    pub fn cache(&self) -> Cache {
        Cache(cache::Cache::on(self.clone(), self.inner.apps.cache.clone()))
    }
}

impl Cache {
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

/// Removes expired entries and copies until the node stops.
pub(crate) async fn tend(node: Node) {
    let mut due = tokio::time::interval(EVERY);
    while node.tick(&mut due).await {
        let delay = 2 * EVERY * turn(&node.inner.replica.read()) as u32;
        if let Err(error) = node.cache().tend(delay) {
            tracing::debug!(%error, "expired copies of the cache stay for now");
        }
    }
}

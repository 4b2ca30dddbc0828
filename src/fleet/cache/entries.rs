//! The entries in the memory of one node, in the order of their last use.

use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use lru::LruCache;

use super::request::{CacheLimits, Hit, Key};

/// The approximate size of an entry without its texts: its fields, and its overhead in the map and the list.
const ENTRY_BYTES: usize = 256;

/// A cached value, with what is needed to tell whether it has expired or was invalidated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedValue {
    pub json: Arc<str>,
    pub tags: Arc<[String]>,
    /// The digest of the invalidations that the value takes into account. See [`super::invalidation::digest`].
    pub digest: u64,
    /// The version of the copy that this node last compared with the entry.
    pub copy_version: u64,
    /// The age of the value at the time `since_ms` of the monotonic clock. A copy is already old when a node reads it.
    pub age_ms: u64,
    pub since_ms: u64,
    pub ttl_ms: u64,
}

impl CachedValue {
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.age_at(now_ms) >= self.ttl_ms
    }

    pub fn hit(&self, now_ms: u64) -> Hit {
        let age_ms = self.age_at(now_ms);
        Hit {
            json: self.json.clone(),
            tags: self.tags.clone(),
            age_ms,
            expires_in_ms: self.ttl_ms.saturating_sub(age_ms),
        }
    }

    pub fn bytes(&self, key: &Key) -> usize {
        let tags: usize = self.tags.iter().map(String::len).sum();
        ENTRY_BYTES + key.tool().len() + key.text().len() + self.json.len() + tags
    }

    fn age_at(&self, now_ms: u64) -> u64 {
        self.age_ms.saturating_add(now_ms.saturating_sub(self.since_ms))
    }
}

/// The LRU list of a node's cache entries, which also tracks their total size.
#[derive(Debug)]
pub(super) struct LruEntries {
    /// The hasher has no random seed. Iteration and eviction follow the order of use, and never depend on the hashes.
    lru: LruCache<Key, CachedValue, BuildHasherDefault<DefaultHasher>>,
    bytes: usize,
}

impl Default for LruEntries {
    fn default() -> Self {
        // `insert` applies the limits, because the library cannot count bytes.
        Self { lru: LruCache::unbounded_with_hasher(BuildHasherDefault::new()), bytes: 0 }
    }
}

impl LruEntries {
    pub fn len(&self) -> usize {
        self.lru.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if another value has replaced `entry`.
    pub fn has_replaced(&self, key: &Key, entry: &CachedValue) -> bool {
        self.lru.peek(key).is_some_and(|present| !Arc::ptr_eq(&present.json, &entry.json))
    }

    /// Returns an entry, and makes it the most recently used one.
    pub fn touch(&mut self, key: &Key) -> Option<&mut CachedValue> {
        self.lru.get_mut(key)
    }

    /// Adds or replaces an entry. Returns the number of entries that were evicted to make room. An entry above the
    /// limit is not added, because it would evict all others.
    pub fn insert(&mut self, key: &Key, entry: CachedValue, limits: &CacheLimits) -> u64 {
        self.remove(key);
        if entry.bytes(key) > limits.bytes {
            return 0;
        }
        self.bytes += entry.bytes(key);
        self.lru.put(key.clone(), entry);
        let mut evicted = 0;
        while (self.len() > limits.entries || self.bytes > limits.bytes)
            && let Some((key, oldest)) = self.lru.pop_lru()
        {
            self.bytes -= oldest.bytes(&key);
            evicted += 1;
        }
        evicted
    }

    pub fn remove(&mut self, key: &Key) -> bool {
        let Some(entry) = self.lru.pop(key) else { return false };
        self.bytes -= entry.bytes(key);
        true
    }

    /// Removes the entries that `is_selected` selects, and returns their number.
    pub fn remove_matching(&mut self, is_selected: impl Fn(&Key, &CachedValue) -> bool) -> u64 {
        let selected = self.lru.iter().filter(|(key, entry)| is_selected(key, entry));
        let keys: Vec<Key> = selected.map(|(key, _)| key.clone()).collect();
        keys.iter().map(|key| u64::from(self.remove(key))).sum()
    }

    /// The entries, with the most recently used one first.
    pub fn most_recent_first(&self) -> impl Iterator<Item = (&Key, &CachedValue)> {
        self.lru.iter()
    }
}

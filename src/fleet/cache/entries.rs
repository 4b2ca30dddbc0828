//! The entries in the memory of one node, in the order of their last use.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::request::{CacheLimits, Hit, Key};

/// The approximate size of an entry without its texts: its fields, and its overhead in two maps.
const ENTRY_BYTES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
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

impl Entry {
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

#[derive(Debug, Default)]
pub(super) struct Entries {
    /// Each entry comes with the value of `uses` at its last use.
    by_key: BTreeMap<Key, (u64, Entry)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
}

impl Entries {
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if another value has replaced `entry`.
    pub fn has_replaced(&self, key: &Key, entry: &Entry) -> bool {
        self.by_key.get(key).is_some_and(|(_, present)| !Arc::ptr_eq(&present.json, &entry.json))
    }

    /// Returns an entry, and makes it the most recently used one.
    pub fn touch(&mut self, key: &Key) -> Option<&mut Entry> {
        let (used, entry) = self.by_key.get_mut(key)?;
        self.uses += 1;
        if let Some(key) = self.by_use.remove(&std::mem::replace(used, self.uses)) {
            self.by_use.insert(self.uses, key);
        }
        Some(entry)
    }

    /// Adds or replaces an entry. Returns the number of entries that were evicted to make room. An entry above the
    /// limit is not added, because it would evict all others.
    pub fn insert(&mut self, key: &Key, entry: Entry, limits: &CacheLimits) -> u64 {
        self.remove(key);
        if entry.bytes(key) > limits.bytes {
            return 0;
        }
        self.uses += 1;
        self.bytes += entry.bytes(key);
        self.by_use.insert(self.uses, key.clone());
        self.by_key.insert(key.clone(), (self.uses, entry));
        let mut evicted = 0;
        while (self.len() > limits.entries || self.bytes > limits.bytes)
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            evicted += u64::from(self.remove(&oldest));
        }
        evicted
    }

    pub fn remove(&mut self, key: &Key) -> bool {
        let Some((used, entry)) = self.by_key.remove(key) else { return false };
        self.by_use.remove(&used);
        self.bytes -= entry.bytes(key);
        true
    }

    /// Removes the entries that `is_selected` selects, and returns their number.
    pub fn remove_all(&mut self, is_selected: impl Fn(&Key, &Entry) -> bool) -> u64 {
        let selected = self.by_key.iter().filter(|(key, (_, entry))| is_selected(key, entry));
        let keys: Vec<Key> = selected.map(|(key, _)| key.clone()).collect();
        keys.iter().map(|key| u64::from(self.remove(key))).sum()
    }

    /// The entries, with the most recently used one first.
    pub fn recent(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        self.by_use.values().rev().filter_map(|key| Some((key, &self.by_key.get(key)?.1)))
    }
}

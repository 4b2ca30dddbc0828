//! The in-memory state of one node's cache, and the lookups and stores that change it. Each method runs as one atomic
//! step, while the caller holds the locks of the replica and of the cache.

use std::sync::Mutex;

pub use folkmoot_base::cache::CacheStatistics;
use folkmoot_core::engine::{Mutant, Now, Replica};

use super::entries::{CachedValue, LruEntries};
use super::fills::Fills;
use super::request::{CacheError, CacheLimits, EntryOptions, FillLease, Hit, Key, Stored};
use super::{UNCHECKED_BYTES_MAX, UNCHECKED_COPIES_MAX, VALUE_BYTES_MAX, copies, invalidation};

/// The entries, leases and counters of a node's cache, behind a mutex. All [`Cache`](super::Cache) handles of the node
/// share this state.
#[derive(Debug, Default)]
pub struct CacheMemory(pub(super) Mutex<CacheState>);

impl CacheMemory {
    /// An empty cache.
    pub fn new(limits: CacheLimits) -> Self {
        Self(Mutex::new(CacheState { limits, ..CacheState::default() }))
    }
}

#[derive(Debug, Default)]
pub(super) struct CacheState {
    pub limits: CacheLimits,
    pub entries: LruEntries,
    pub fills: Fills,
    /// The statistics. Only their counters are kept up to date here, and `statistics` adds the sizes.
    pub counters: CacheStatistics,
    /// The copies that this node has written since its last cleanup, and their size.
    pub written_since_cleanup: (usize, usize),
}

impl CacheState {
    /// Returns the valid value of a key. If the copy has changed since the last lookup, it replaces the entry in
    /// memory. If this copy is no longer valid, the key has no value: the older entry must not come back.
    pub fn find(&mut self, replica: &Replica, key: &Key, now: Now) -> Option<Hit> {
        let now_ms = now.mono_ms();
        let version = copies::version(replica, &key.document());
        let mut had_entry = false;
        if let Some(entry) = self.entries.touch(key) {
            if entry.is_expired(now_ms) && !replica.config().hooks.planted(Mutant::ExpiredEntryReturned) {
                self.counters.expired += 1;
            } else if is_invalidated(replica, key, entry) {
                self.counters.invalidated += 1;
            } else if version == 0 || version == entry.copy_version {
                return Some(entry.hit(now_ms));
            } else {
                had_entry = true;
            }
            self.entries.remove(key);
        }
        let copy = valid_copy(replica, key, now)?;
        let hit = copy.hit(now_ms);
        self.counters.hits_from_copies += u64::from(!had_entry);
        self.counters.evicted += self.entries.insert(key, copy, &self.limits);
        Some(hit)
    }

    /// Counts a copy that this node has written. Returns true if a cleanup is due.
    pub fn on_copy_written(&mut self, bytes: usize) -> bool {
        let unchecked = (self.written_since_cleanup.0 + 1, self.written_since_cleanup.1 + bytes);
        let is_due = unchecked.0 >= UNCHECKED_COPIES_MAX || unchecked.1 >= UNCHECKED_BYTES_MAX;
        self.written_since_cleanup = if is_due { (0, 0) } else { unchecked };
        is_due
    }

    /// Stores a value and ends the computation of its key. Returns the entry, or the reason why it was dropped.
    pub fn store(
        &mut self,
        replica: &Replica,
        key: &Key,
        lease: Option<FillLease>,
        json: &str,
        options: &EntryOptions,
        now: Now,
    ) -> Result<Result<CachedValue, Stored>, CacheError> {
        if let Some(lease) = lease {
            let Some(known) = self.fills.release(key, lease) else { return Ok(Err(Stored::LeaseLost)) };
            if invalidation::has_arrived_since(replica, key, &options.tags, &known)
                && !replica.config().hooks.planted(Mutant::StaleFillStored)
            {
                return Ok(Err(Stored::Invalidated));
            }
            // The computation may have read older data than the writer of the copy.
            if copies::has_arrived_since(replica, key, &known) && valid_copy(replica, key, now).is_some() {
                return Ok(Err(Stored::Superseded));
            }
        }
        let entry = CachedValue {
            json: json.into(),
            tags: options.tags.as_slice().into(),
            digest: invalidation::digest(replica, key, &options.tags),
            copy_version: copies::version(replica, &key.document()),
            age_ms: 0,
            since_ms: now.mono_ms(),
            ttl_ms: options.ttl.unwrap_or(self.limits.ttl).as_millis() as u64,
        };
        for (bytes, max) in [(json.len(), VALUE_BYTES_MAX), (entry.bytes(key), self.limits.bytes)] {
            if bytes > max {
                return Err(CacheError::TooLarge { bytes, max });
            }
        }
        // A value without a lease ends a running computation, because that computation may have read older data.
        self.fills.end(key);
        self.counters.evicted += self.entries.insert(key, entry.clone(), &self.limits);
        Ok(Ok(entry))
    }

    pub fn statistics(&self, replica: &Replica, now: Now) -> CacheStatistics {
        let lookups = self.counters.hits + self.counters.misses;
        CacheStatistics {
            entries: self.entries.len(),
            entries_max: self.limits.entries,
            bytes: self.entries.bytes(),
            bytes_max: self.limits.bytes,
            copies: copies::count(replica),
            filling: self.fills.running_count(now.mono_ms()),
            hit_rate: (lookups > 0).then(|| self.counters.hits as f64 / lookups as f64),
            ..self.counters
        }
    }
}

fn valid_copy(replica: &Replica, key: &Key, now: Now) -> Option<CachedValue> {
    let is_unchecked = replica.config().hooks.planted(Mutant::CopyOutlivesInvalidation);
    let copy = copies::read(replica, key, now).filter(|copy| !copy.is_expired(now.mono_ms()))?;
    (is_unchecked || !is_invalidated(replica, key, &copy)).then_some(copy)
}

/// A copy also counts as invalidated if its writer had an invalidation that this node lacks. That costs only a miss.
pub(super) fn is_invalidated(replica: &Replica, key: &Key, entry: &CachedValue) -> bool {
    entry.digest != invalidation::digest(replica, key, &entry.tags)
}

//! The operations that callers use on the cache of tool results: look up, compute, store and invalidate. None of them
//! needs a quorum.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::{Mutant, Now, Replica};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::entries::CachedValue;
use super::memory::{CacheMemory, CacheState, CacheStatistics, is_invalidated};
use super::request::{CacheError, EntryOptions, FillLease, Hit, Key, Lookup, Stored};
use super::{COPY_BYTES_MAX, Invalidation, LEASE_MAX, copies};
use crate::host::{Host, locked, timeout_at};

/// A handle to a node's cache of tool results, with which callers look up, store and invalidate values.
#[derive(Clone, Debug)]
pub struct Cache<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
    memory: Arc<CacheMemory>,
}

impl<H: Host> Cache<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H, memory: Arc<CacheMemory>) -> Self {
        Self { host, memory }
    }

    /// Returns the cached value, or computes and stores it. Concurrent calls at this node compute it once. If the
    /// computation fails or is cancelled, one of the waiting calls takes over. Errors are not cached.
    ///
    /// A cached value that is not a `T` counts as missing, and is replaced. The call computes a value without storing
    /// it if it has waited for [`LEASE_MAX`], or if the replacement from another caller is not a `T` either.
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
        let mut unusable = None;
        let lease = loop {
            let lookup = self.lookup_except(unusable.as_ref(), key, LEASE_MAX, LEASE_MAX).await;
            match lookup {
                Lookup::Hit(hit) => match serde_json::from_str(&hit.json) {
                    Ok(value) => return Ok(value),
                    Err(_) if unusable.is_none() => unusable = Some(hit.json.clone()),
                    Err(_) => break None,
                },
                Lookup::Fill(lease) => break Some(lease),
                Lookup::Busy | Lookup::Full => break None,
            }
        };
        let Some(lease) = lease else { return compute().await };
        let _release = OnDrop(|| self.release(key, lease));
        let value = compute().await?;
        // The caller has its value, even if the cache cannot keep it. The statistics count this case.
        let _ = self.fill(key, lease, &value, options);
        Ok(value)
    }

    /// Returns the cached value. Does not wait for a running computation.
    pub fn get(&self, key: &Key) -> Option<Hit> {
        self.with_state(|memory, replica, now| {
            let hit = self.find(memory, replica, key, now);
            memory.counters.hits += u64::from(hit.is_some());
            memory.counters.misses += u64::from(hit.is_none());
            hit
        })
    }

    /// Like [`Cache::lookup`], but returns `None` if another caller has the lease. That does not count as a miss.
    pub fn try_lookup(&self, key: &Key, lease: Duration) -> Option<Lookup> {
        self.lookup_once(None, key, lease).ok()
    }

    /// Returns the cached value, or a lease of the length `lease` to compute it. If another caller has the lease, this
    /// call waits for at most `wait`. It takes over when that lease runs out. Both times are limited to [`LEASE_MAX`].
    pub async fn lookup(&self, key: &Key, lease: Duration, wait: Duration) -> Lookup {
        self.lookup_except(None, key, lease, wait).await
    }

    /// Stores a computed value, and ends the lease. The value is dropped if a matching invalidation arrived since the
    /// lookup.
    pub fn fill(
        &self,
        key: &Key,
        lease: FillLease,
        value: &impl Serialize,
        options: &EntryOptions,
    ) -> Result<Stored, CacheError> {
        self.store(key, Some(lease), value, options)
    }

    /// Stores a value without a lease. The cache cannot know when the value was computed, so only later invalidations
    /// remove it. A value that is not replicated deletes the copy of its key.
    pub fn put(&self, key: &Key, value: &impl Serialize, options: &EntryOptions) -> Result<Stored, CacheError> {
        self.store(key, None, value, options)
    }

    /// Extends a lease by its length, counted from now. Returns false if the caller has lost the lease.
    pub fn renew(&self, key: &Key, lease: FillLease) -> bool {
        let now_ms = self.host.now().mono_ms();
        locked(&self.memory.0)
            .fills
            .get_if_held(key, lease)
            .map(|fill| fill.until_ms = now_ms + fill.length_ms)
            .is_some()
    }

    /// Releases a lease without storing a value, so that a waiting caller takes over at once.
    pub fn release(&self, key: &Key, lease: FillLease) {
        locked(&self.memory.0).fills.release(key, lease);
    }

    /// Invalidates entries on all nodes, and the running computations of these entries. Returns when the invalidation
    /// is on this node's disk. The result is the number of entries that were in this node's memory.
    pub async fn invalidate(&self, invalidation: &Invalidation) -> Result<u64, CacheError> {
        let removed = self.begin_invalidation(invalidation)?;
        self.host.wait_durable().await?;
        Ok(removed)
    }

    /// Like [`Cache::invalidate`], but does not wait for the disk.
    pub fn begin_invalidation(&self, invalidation: &Invalidation) -> Result<u64, CacheError> {
        invalidation.check()?;
        let writes = invalidation.writes(self.host.new_request_id().0);
        self.host.write_with(|_| writes)?;
        // The write has made the entries invalid. This step only frees their memory.
        let mut memory = locked(&self.memory.0);
        let removed = match invalidation {
            Invalidation::Key(key) => u64::from(memory.entries.remove(key)),
            _ => memory.entries.remove_matching(|key, entry| invalidation.selects(key, &entry.tags)),
        };
        memory.counters.invalidated += removed;
        Ok(removed)
    }

    /// Lists the valid entries of a tool in this node's memory, the most recently used one first.
    pub fn list(&self, tool: &str, limit: usize) -> Vec<(Key, Hit)> {
        self.with_state(|memory, replica, now| {
            let valid = memory.entries.most_recent_first().filter(|(key, entry)| {
                key.tool() == tool && !entry.is_expired(now.mono_ms()) && !is_invalidated(replica, key, entry)
            });
            valid.take(limit).map(|(key, entry)| (key.clone(), entry.hit(now.mono_ms()))).collect()
        })
    }

    /// The size and the counters of the cache on this node.
    pub fn statistics(&self) -> CacheStatistics {
        self.with_state(|memory, replica, now| memory.statistics(replica, now))
    }

    /// Frees expired entries, and deletes the copies that expired more than `delay` ago. Call it every few seconds.
    /// Give each node a different delay, so that usually only one node deletes a copy.
    pub fn remove_expired(&self, delay: Duration) -> Result<(), CacheError> {
        let now = self.host.now();
        {
            let mut memory = locked(&self.memory.0);
            let expired = memory.entries.remove_matching(|_, entry| entry.is_expired(now.mono_ms()));
            memory.counters.expired += expired;
        }
        self.clean_up(delay.as_millis() as u64)
    }

    /// Like [`Cache::lookup`], but the value `unusable` counts as missing.
    async fn lookup_except(&self, unusable: Option<&Arc<str>>, key: &Key, lease: Duration, wait: Duration) -> Lookup {
        let deadline = self.host.monotonic_now() + wait.min(LEASE_MAX);
        let mut has_waited = false;
        loop {
            let (other, left) = match self.lookup_once(unusable, key, lease) {
                Ok(lookup @ Lookup::Hit(_)) if has_waited => {
                    locked(&self.memory.0).counters.hits_after_wait += 1;
                    return lookup;
                }
                Ok(lookup) => return lookup,
                Err(running) => running,
            };
            let now = self.host.monotonic_now();
            if now >= deadline {
                locked(&self.memory.0).counters.misses += 1;
                return Lookup::Busy;
            }
            timeout_at(&self.host, deadline.min(now + left), self.wait_for_fill(key, other)).await;
            has_waited = true;
        }
    }

    /// If another caller computes the value, the error has its lease, and the time that this lease has left.
    fn lookup_once(
        &self,
        unusable: Option<&Arc<str>>,
        key: &Key,
        lease: Duration,
    ) -> Result<Lookup, (FillLease, Duration)> {
        let length_ms = lease.min(LEASE_MAX).as_millis() as u64;
        self.with_state(|memory, replica, now| {
            if let Some(hit) = self.find(memory, replica, key, now).filter(|hit| unusable != Some(&hit.json)) {
                memory.counters.hits += 1;
                return Ok(Lookup::Hit(hit));
            }
            if let Some(fill) = memory.fills.current(key, now.mono_ms())
                && !replica.config().hooks.planted(Mutant::FillLeaseIgnored)
            {
                return Err((fill.lease, Duration::from_millis(fill.until_ms - now.mono_ms())));
            }
            memory.counters.misses += 1;
            let lease = FillLease(self.host.new_request_id().0);
            let began = memory.fills.begin(key, lease, length_ms, replica.state().clock(), now.mono_ms());
            Ok(if began { Lookup::Fill(lease) } else { Lookup::Full })
        })
    }

    /// Deletes the copies that expired more than `delay_ms` ago, and those beyond the limits. The search does not block
    /// readers. A copy that changes meanwhile is not deleted.
    fn clean_up(&self, delay_ms: u64) -> Result<(), CacheError> {
        let selected = self.host.read_replica(|replica| copies::select_for_cleanup(replica, delay_ms, self.host.now()));
        if !selected.is_empty() {
            self.host.write_with(|replica| {
                let is_same = |(copy, version): &(Address, u64)| copies::version(replica, copy.as_str()) == *version;
                selected.into_iter().filter(is_same).map(|(copy, _)| (copy, Write::Delete)).collect()
            })?;
        }
        Ok(())
    }

    fn store(
        &self,
        key: &Key,
        lease: Option<FillLease>,
        value: &impl Serialize,
        options: &EntryOptions,
    ) -> Result<Stored, CacheError> {
        let json = folkmoot_base::json::check_finite(value).and_then(|()| serde_json::to_string(value));
        let json = json.map_err(|error| CacheError::NotJson(error.to_string()));
        let stored = self.with_state(|memory, replica, now| {
            let stored = json.and_then(|json| memory.store(replica, key, lease, &json, options, now));
            match stored {
                Ok(Ok(_)) => memory.counters.stored += 1,
                _ => memory.counters.refused += 1,
            }
            stored
        });
        let entry = match stored? {
            Ok(entry) if options.replicate && entry.json.len() <= COPY_BYTES_MAX => entry,
            Ok(entry) => {
                // Otherwise the older copy would come back when this entry leaves the memory.
                if lease.is_none() && entry.copy_version != 0 {
                    self.write_copy(key, &entry, Write::Delete);
                }
                return Ok(Stored::Local);
            }
            Err(dropped) => return Ok(dropped),
        };
        // An invalidation may arrive before this write. The copy has the older digest, so it is invalid at once.
        if !self.write_copy(key, &entry, copies::write(key, &entry, self.host.new_request_id().0)) {
            return Ok(Stored::Local);
        }
        let is_due = locked(&self.memory.0).on_copy_written(entry.bytes(key));
        if is_due {
            // If this fails, `remove_expired` tries again.
            let _ = self.clean_up(u64::MAX);
        }
        Ok(Stored::Replicated)
    }

    /// Changes the copy of `entry`, unless a newer value has replaced `entry`. Returns false if the node cannot write.
    fn write_copy(&self, key: &Key, entry: &CachedValue, write: Write) -> bool {
        let Ok(address) = Address::parse(&key.document()) else { return false };
        let is_overtaken = || locked(&self.memory.0).entries.has_replaced(key, entry);
        self.host.write_with(|_| if is_overtaken() { Vec::new() } else { vec![(address, write)] }).is_ok()
    }

    /// Waits until the computation with this lease ends.
    async fn wait_for_fill(&self, key: &Key, lease: FillLease) {
        let waiter = self.host.new_request_id().0;
        let _leave = OnDrop(|| {
            if let Some(fill) = locked(&self.memory.0).fills.get_if_held(key, lease) {
                fill.waiters.remove(&waiter);
            }
        });
        poll_fn(|context| match locked(&self.memory.0).fills.get_if_held(key, lease) {
            Some(fill) => {
                fill.waiters.insert(waiter, context.waker().clone());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }

    /// A broken node gets no invalidations, so it has no hits.
    fn find(&self, memory: &mut CacheState, replica: &Replica, key: &Key, now: Now) -> Option<Hit> {
        self.host.check_intact().ok().and_then(|()| memory.find(replica, key, now))
    }

    /// Locks the replica, and then the memory. No code takes these locks in the other order.
    fn with_state<R>(&self, step: impl FnOnce(&mut CacheState, &Replica, Now) -> R) -> R {
        self.host.read_replica(|replica| step(&mut locked(&self.memory.0), replica, self.host.now()))
    }
}

/// A guard that runs its function when it is dropped. So a cleanup happens even if the future that holds the guard is
/// cancelled, or panics.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

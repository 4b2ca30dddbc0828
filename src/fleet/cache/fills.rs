//! Tracks the cache misses that are being computed. The caller that computes a missing value (*fills* it) holds a lease
//! on its key, and other callers wait for the result.
//!
//! A lease solves two problems: concurrent misses compute a value once, and a value that was computed before an
//! invalidation is not stored (Nishtala et al., "Scaling Memcache at Facebook", 2013, section 3.2.1).

use std::collections::BTreeMap;
use std::task::Waker;

use folkmoot_core::clock::Clock;

use super::FILLS_MAX;
use super::request::{FillLease, Key};

/// A cache miss whose value one caller is computing. It has that caller's lease on the key, and the other callers,
/// which wait for the result instead of computing it again.
#[derive(Debug)]
pub(super) struct Fill {
    pub lease: FillLease,
    /// From this time on, another caller can take over. Until one does, the lease stays valid.
    pub until_ms: u64,
    pub length_ms: u64,
    /// The writes that the node had when the computation began.
    pub known: Clock,
    /// A waiter removes its waker when it stops waiting.
    pub waiters: BTreeMap<u128, Waker>,
}

#[derive(Debug, Default)]
pub(super) struct Fills(BTreeMap<Key, Fill>);

impl Fills {
    /// The number of leases that have not run out.
    pub fn running_count(&self, now_ms: u64) -> usize {
        self.0.values().filter(|fill| fill.until_ms > now_ms).count()
    }

    /// The computation of this key, unless its lease has run out.
    pub fn current(&self, key: &Key, now_ms: u64) -> Option<&Fill> {
        self.0.get(key).filter(|fill| fill.until_ms > now_ms)
    }

    /// Grants a lease, and ends the previous lease of the key. Returns false if the node has too many leases.
    pub fn begin(&mut self, key: &Key, lease: FillLease, length_ms: u64, known: &Clock, now_ms: u64) -> bool {
        self.end(key);
        if self.0.len() >= FILLS_MAX {
            // There is no need to wake the waiters of these leases, because their timers have expired.
            self.0.retain(|_, fill| fill.until_ms > now_ms);
        }
        let has_room = self.0.len() < FILLS_MAX;
        if has_room {
            let until_ms = now_ms + length_ms;
            let known = known.clone();
            self.0.insert(key.clone(), Fill { lease, until_ms, length_ms, known, waiters: BTreeMap::new() });
        }
        has_room
    }

    pub fn get_if_held(&mut self, key: &Key, lease: FillLease) -> Option<&mut Fill> {
        self.0.get_mut(key).filter(|fill| fill.lease == lease)
    }

    /// Ends the computation of a key, and wakes its waiters.
    pub fn end(&mut self, key: &Key) -> Option<Clock> {
        let fill = self.0.remove(key)?;
        fill.waiters.into_values().for_each(Waker::wake);
        Some(fill.known)
    }

    /// Like [`Fills::end`], but only for the holder of the lease.
    pub fn release(&mut self, key: &Key, lease: FillLease) -> Option<Clock> {
        self.get_if_held(key, lease)?;
        self.end(key)
    }
}

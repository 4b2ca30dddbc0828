//! Decides when the replica next commits its changes to the write-ahead log. A change that somebody waits for is
//! committed at once, while other changes wait a moment so that they share one sync of the disk.

use crate::engine::Now;

/// The least pause before a commit that nobody waits for, in µs.
const LAZY_US_MIN: u64 = 100_000;
/// In a larger cluster, the pause is this long for each member, in µs.
const LAZY_US_EACH: u64 = 35_000;
/// The longest such pause, in µs. Two syncs write about 16 KB.
const LAZY_US_MAX: u64 = 1_400_000;

/// Remembers whether there are changes to commit to the disk, and whether the commit must start at once or can wait
/// until a deadline.
#[derive(Debug, Default)]
pub(in crate::engine) struct CommitTimer {
    is_requested: bool,
    /// The time of the commit for the batches of peers that nobody waits for, in µs.
    lazy_due_us: Option<u64>,
    /// The time of the commit for votes that may wait a moment, in µs.
    votes_due_us: Option<u64>,
    /// The start of the last commit, in µs.
    committed_us: u64,
}

impl CommitTimer {
    /// Call this after a change that the disk must store.
    pub fn request(&mut self) {
        self.is_requested = true;
    }

    /// Call this after a change that the disk must begin to store at this time.
    pub fn request_by(&mut self, at_us: u64) {
        self.votes_due_us = Some(self.votes_due_us.map_or(at_us, |due_us| due_us.min(at_us)));
    }

    /// Call this after a change that nobody waits for. A sync for each batch of a peer would cost more than all the
    /// rest of its work, and wear the disk out. The authors have stored their batches already.
    pub fn request_lazily(&mut self, members: usize) {
        self.lazy_due_us = Some(self.committed_us + (members as u64 * LAZY_US_EACH).clamp(LAZY_US_MIN, LAZY_US_MAX));
    }

    /// Call this if somebody has begun to wait for the batches of peers.
    pub fn expedite(&mut self) {
        self.is_requested |= self.lazy_due_us.take().is_some();
    }

    /// The time of the next commit that needs a tick, in µs.
    pub fn due_us(&self) -> u64 {
        self.lazy_due_us.unwrap_or(u64::MAX).min(self.votes_due_us.unwrap_or(u64::MAX))
    }

    /// True if a commit should start as soon as the disk is ready.
    pub(in crate::engine) fn is_due(&mut self, now: Now) -> bool {
        if self.due_us() <= now.mono_us {
            self.is_requested = true;
            self.lazy_due_us = None;
            self.votes_due_us = None;
        }
        self.is_requested
    }

    pub(in crate::engine) fn on_commit(&mut self, now: Now) {
        *self = Self { committed_us: now.mono_us, ..Self::default() };
    }
}

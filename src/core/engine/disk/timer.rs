//! Remembers whether a commit is needed, and how soon.

use crate::engine::Now;

/// Up to this number of members, each batch of a peer starts a commit at once.
const EAGER_MEMBERS: usize = 5;
/// Each further member adds this much to the pause before a commit that nobody waits for, in µs.
const LAZY_US_EACH: u64 = 40_000;
/// With this many members, the pause reaches its maximum of 1.4 s. Two syncs write about 16 KB.
const LAZY_MEMBERS_MAX: usize = 40;

#[derive(Debug, Default)]
pub(in crate::engine) struct CommitTimer {
    is_touched: bool,
    /// The time of the commit for the batches of peers that nobody waits for, in µs.
    lazy_due_us: Option<u64>,
    /// The time of the commit for votes that may wait a moment, in µs.
    votes_due_us: Option<u64>,
    /// The start of the last commit, in µs.
    committed_us: u64,
}

impl CommitTimer {
    /// Call this after a change that the disk must store.
    pub fn touch(&mut self) {
        self.is_touched = true;
    }

    /// Call this after a change that the disk must begin to store at this time.
    pub fn touch_by(&mut self, at_us: u64) {
        self.votes_due_us = Some(self.votes_due_us.map_or(at_us, |due_us| due_us.min(at_us)));
    }

    /// Call this after a change that nobody waits for. Each member writes a little all the time. In a large cluster, a
    /// sync for each of these batches would wear the disk out. Their authors have stored them already.
    pub fn touch_lazily(&mut self, members: usize) {
        let further = members.min(LAZY_MEMBERS_MAX).saturating_sub(EAGER_MEMBERS) as u64;
        self.lazy_due_us = Some(self.committed_us + further * LAZY_US_EACH);
    }

    /// Call this if somebody has begun to wait for the batches of peers.
    pub fn hurry(&mut self) {
        self.is_touched |= self.lazy_due_us.take().is_some();
    }

    /// The time of the next commit that needs a tick, in µs.
    pub fn due_us(&self) -> u64 {
        self.lazy_due_us.unwrap_or(u64::MAX).min(self.votes_due_us.unwrap_or(u64::MAX))
    }

    /// True if a commit should start as soon as the disk is ready.
    pub(super) fn is_due(&mut self, now: Now) -> bool {
        if self.due_us() <= now.mono_us {
            (self.is_touched, self.lazy_due_us, self.votes_due_us) = (true, None, None);
        }
        self.is_touched
    }

    pub(super) fn on_commit(&mut self, now: Now) {
        *self = Self { committed_us: now.mono_us, ..Self::default() };
    }
}

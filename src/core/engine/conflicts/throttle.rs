//! A rate limit for conflict detection. It limits the share of the replica's time that goes into evaluating the
//! expressions in the rules and policies of one collection.
//!
//! The rules and policies may take 50 ms for each document. Without this limit, twenty writes a second would then stop
//! every node. A collection that has used up its share pauses, and its documents wait for their check.

use std::collections::BTreeMap;

use crate::conflict::variables::STEP_NS;
use crate::engine::Now;

/// The expressions for one collection get an eighth of the time.
const TIME_PER_WORK: u64 = 8;
/// A collection may be this far ahead of its share, in µs. This is enough for about 5,000 ordinary documents at once.
const AHEAD_US_MAX: u64 = 400_000;

/// The replica measures the real duration of a check whose steps predict at least this duration, in µs. On a host that
/// is eight times slower than the steps assume, such checks would otherwise follow each other without a pause, and
/// locks would time out.
const TIMED_US_MIN: u64 = 5_000;
/// A check counts for at most this many times its steps, because the whole process may have been frozen during it.
const SLOWDOWN_MAX: u64 = 32;

/// A rate limit that keeps expensive rules and policies from stalling the node. It tracks how much time their
/// evaluation has taken for each collection, and when a collection that has exceeded its share may be checked for
/// conflicts again.
#[derive(Debug, Default)]
pub(super) struct DetectionThrottle {
    /// The time up to which each collection has used its share, in µs.
    used_us: BTreeMap<Box<str>, u64>,
    timed: Option<TimedCheck>,
}

/// An expensive check for conflicts whose real duration is being measured, so that its collection can be charged for
/// it. The core reads no clock, so it learns the end of the check from the time of the next input.
#[derive(Debug)]
struct TimedCheck {
    collection: Box<str>,
    start_us: u64,
    expected_us: u64,
}

impl DetectionThrottle {
    pub fn spend(&mut self, collection: &str, steps: u64, now: Now) {
        if steps > 0 {
            let used_us = self.used_us.entry(collection.into()).or_default();
            *used_us = now.mono_us.max(*used_us) + steps * STEP_NS * TIME_PER_WORK / 1_000;
        }
        let expected_us = steps * STEP_NS / 1_000;
        if expected_us >= TIMED_US_MIN {
            self.timed = Some(TimedCheck { collection: collection.into(), start_us: now.mono_us, expected_us });
        }
    }

    /// The time at which [`DetectionThrottle::end_timing`] needs an input, in µs.
    pub fn timing_due_us(&self) -> u64 {
        self.timed.as_ref().map_or(u64::MAX, |check| check.start_us + 1)
    }

    /// Charges a collection for the time by which its last long check took longer than expected.
    pub fn end_timing(&mut self, now: Now) {
        let Some(check) = self.timed.take_if(|check| check.start_us < now.mono_us) else { return };
        let took_us = (now.mono_us - check.start_us).min(check.expected_us * SLOWDOWN_MAX);
        *self.used_us.entry(check.collection).or_default() += took_us.saturating_sub(check.expected_us) * TIME_PER_WORK;
    }

    /// The time from which documents of this collection may be checked, in µs.
    pub fn resume_us(&self, collection: &str) -> u64 {
        self.used_us.get(collection).map_or(0, |used_us| used_us.saturating_sub(AHEAD_US_MAX))
    }

    /// Forgets the collections that have their whole share again.
    pub fn forget_idle(&mut self, now: Now) {
        self.used_us.retain(|_, used_us| *used_us > now.mono_us);
    }
}

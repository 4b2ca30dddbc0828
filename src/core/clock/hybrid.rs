//! A hybrid logical clock: wall-clock milliseconds with a counter. The timestamps of one node always grow. Each new
//! timestamp is later than all timestamps that the node has observed (Kulkarni et al., "Logical Physical Clocks",
//! 2014).

use std::fmt;

/// A timestamp. The high 48 bits hold the milliseconds since the Unix epoch, and the low 16 bits hold a counter.
/// Timestamps order *concurrent* values only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct HybridTime(pub u64);

impl HybridTime {
    /// No stamp is later than this one.
    pub const MAX: Self = Self(u64::MAX);
    /// The highest bit of the counter.
    const RAISED: u64 = 1 << 15;

    /// The last timestamp of a millisecond.
    pub fn end_of_ms(ms: u64) -> Self {
        Self(ms.saturating_mul(1 << 16) | 0xffff)
    }

    /// True if the timestamp may have been raised by [`HybridClock::stamp_after`]. Such a timestamp says nothing about
    /// the clock of its writer.
    pub fn is_raised(self) -> bool {
        self.0 & Self::RAISED != 0
    }

    /// The first stamp of a millisecond since the Unix epoch.
    pub fn from_ms(ms: u64) -> Self {
        Self(ms << 16)
    }

    /// Milliseconds since the Unix epoch.
    pub fn ms(self) -> u64 {
        self.0 >> 16
    }

    /// Orders the stamps within one millisecond.
    pub fn counter(self) -> u16 {
        self.0 as u16
    }
}

impl fmt::Debug for HybridTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms+{}", self.ms(), self.counter())
    }
}

/// Creates the timestamps of this node.
#[derive(Debug, Clone)]
pub struct HybridClock {
    last: HybridTime,
    max_skew_ms: u64,
}

impl HybridClock {
    /// The clock ignores remote timestamps that are more than `max_skew_ms` ahead of the host's clock. A lower value
    /// detects a wrong clock sooner. A value below the normal skew between the hosts causes false alerts.
    pub fn new(max_skew_ms: u64) -> Self {
        Self { last: HybridTime::default(), max_skew_ms }
    }

    /// Returns a timestamp that is later than all timestamps created or observed so far. If the host's clock was set
    /// back, the timestamps continue from the last one until the host's clock has caught up.
    pub fn stamp(&mut self, now_ms: u64) -> HybridTime {
        self.last = HybridTime::from_ms(now_ms).max(HybridTime(self.last.0 + 1));
        self.last
    }

    /// Like [`HybridClock::stamp`], but the result is also later than `replaced`. If `replaced` is too far ahead, the
    /// result is *raised* above it, and this clock does not follow.
    pub fn stamp_after(&mut self, replaced: HybridTime, now_ms: u64) -> HybridTime {
        let _ = self.observe(replaced, now_ms);
        let stamp = self.stamp(now_ms);
        if stamp > replaced { stamp } else { HybridTime(replaced.0.saturating_add(1) | HybridTime::RAISED) }
    }

    /// True if all future timestamps of this clock are later than `stamp`.
    pub fn has_seen(&self, stamp: HybridTime) -> bool {
        stamp <= self.last
    }

    /// Returns how far the host's clock is behind the last timestamp, in ms. Returns `None` if the difference is within
    /// the allowed skew.
    pub fn behind_ms(&self, now_ms: u64) -> Option<u64> {
        Some(self.last.ms().saturating_sub(now_ms)).filter(|behind_ms| *behind_ms > self.max_skew_ms)
    }

    /// Advances this clock to a timestamp of another node. If the timestamp is further ahead than the allowed skew, the
    /// clock ignores it and returns false. The caller still applies the value that carries the timestamp. If the caller
    /// dropped the value, the state would depend on when each node received the value.
    #[must_use]
    pub fn observe(&mut self, stamp: HybridTime, now_ms: u64) -> bool {
        if stamp.ms() > now_ms + self.max_skew_ms {
            return false;
        }
        self.last = self.last.max(stamp);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_grow_after_the_host_clock_is_set_back() {
        let mut clock = HybridClock::new(500);
        let stamps = [10_000_000, 10_000_000, 9_999_990, 6_400_000, 6_400_001, 10_000_001].map(|now| clock.stamp(now));
        assert!(stamps.windows(2).all(|pair| pair[0] < pair[1]), "{stamps:?}");
        assert_eq!(clock.behind_ms(9_999_900), None);
        assert_eq!(clock.behind_ms(9_000_001), Some(1_000_000));
    }

    #[test]
    fn a_stamp_from_the_future_does_not_pull_this_clock_along() {
        let mut clock = HybridClock::new(500);
        assert!(!clock.observe(HybridTime::from_ms(60_000), 1_000));
        assert!(clock.observe(HybridTime::from_ms(1_400), 1_000));
        let stamp = clock.stamp(1_000);
        assert!(stamp > HybridTime::from_ms(1_400) && stamp.ms() < 1_500);
    }
}

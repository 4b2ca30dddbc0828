//! A hybrid logical clock: wall-clock milliseconds with a counter. The timestamps of one node always grow. Each new
//! timestamp is later than all timestamps that the node has observed (Kulkarni et al., "Logical Physical Clocks",
//! 2014).

pub use folkmoot_base::time::HybridTime;

/// This node's hybrid logical clock, which creates the timestamps of its ops.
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

    /// Like [`HybridClock::stamp`], but the result is also later than `replaced`, the timestamp of the value that the
    /// new op overwrites. If `replaced` is further ahead than the allowed skew, only this one result is *raised* above
    /// it. The clock itself does not jump ahead.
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

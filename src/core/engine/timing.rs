//! A histogram of durations. Its memory use is small and constant.
//!
//! The metrics need the exact count at each bound. `hdrhistogram` chooses its own bounds, and the histogram of
//! `prometheus-client` does not return its counts.

/// The upper bounds of the ranges, in microseconds. The ranges cover both fast decisions in memory and the longest
/// waits. Six ranges lie between 0.5 and 10 ms, because a quorum needs about that long to write a decision to disk.
pub const BOUNDS_US: [u64; 16] = [
    250,
    500,
    1_000,
    1_500,
    2_500,
    4_000,
    6_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    1_000_000,
    5_000_000,
    30_000_000,
    600_000_000,
];

/// A histogram of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurationHistogram {
    /// The number of durations in each range. The last range is for durations above all bounds.
    counts: [u64; BOUNDS_US.len() + 1],
    sum_us: u64,
}

impl DurationHistogram {
    /// Adds a duration in microseconds.
    pub fn record(&mut self, took_us: u64) {
        let range = BOUNDS_US.partition_point(|bound| *bound < took_us);
        self.counts[range] += 1;
        self.sum_us = self.sum_us.saturating_add(took_us);
    }

    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Their total, in microseconds.
    pub fn sum_us(&self) -> u64 {
        self.sum_us
    }

    /// Returns the upper bound of each range in microseconds, with the range's count. The last range has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        BOUNDS_US.iter().copied().map(Some).chain([None]).zip(self.counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_counted_in_the_first_range_that_holds_it() {
        let mut timing = DurationHistogram::default();
        for took_us in [0, 250, 251, 1_000, 600_000_000, u64::MAX] {
            timing.record(took_us);
        }
        let counted: Vec<_> = timing.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(counted, [(Some(250), 2), (Some(500), 1), (Some(1_000), 1), (Some(600_000_000), 1), (None, 1)]);
        assert_eq!((timing.count(), timing.sum_us()), (6, u64::MAX));
        assert!(BOUNDS_US.is_sorted());
    }
}

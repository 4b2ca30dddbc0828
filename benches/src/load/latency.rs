//! Counts operations and their latencies in a fixed amount of memory.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::figure::Figure;

/// Each bucket is 1 % wider than the previous one.
const BUCKETS_PER_E: f64 = 100.0;
/// The last bucket begins at e^21 µs, which is 22 minutes.
const BUCKETS: usize = 2_100;

#[derive(Debug, Clone, Default)]
pub struct Histogram {
    buckets: Vec<u64>,
    pub count: u64,
    pub max: Duration,
}

impl Histogram {
    fn add(&mut self, latency: Duration) {
        self.buckets.resize(BUCKETS, 0);
        let bucket = ((latency.as_micros() as f64).ln() * BUCKETS_PER_E) as usize;
        self.buckets[bucket.min(BUCKETS - 1)] += 1;
        self.count += 1;
        self.max = self.max.max(latency);
    }

    /// The result is at most 1 % too high. An empty histogram gives NaN, so every comparison fails.
    pub fn percentile_ms(&self, percent: u64) -> f64 {
        let (rank, mut seen) = ((self.count * percent).div_ceil(100), 0);
        let bucket = self.buckets.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        bucket.map_or(f64::NAN, |bucket| ((bucket + 1) as f64 / BUCKETS_PER_E).exp() / 1e3)
    }

    pub fn figure(&self, name: String) -> Figure {
        let median = Figure::once(name, self.percentile_ms(50), "ms p50");
        Figure { p99: Some(self.percentile_ms(99)), samples: self.count, ..median }
    }
}

/// A histogram for each kind of operation.
#[derive(Debug, Clone, Default)]
pub struct Latencies(pub BTreeMap<&'static str, Histogram>);

impl Latencies {
    pub fn add(&mut self, kind: &'static str, latency: Duration) {
        self.0.entry(kind).or_default().add(latency);
    }

    pub fn of(&self, kind: &str) -> Histogram {
        self.0.get(kind).cloned().unwrap_or_default()
    }
}

/// The clients add latencies, and the sampler takes them.
pub type Recent = Mutex<Latencies>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_at_most_one_percent_too_high() {
        let mut histogram = Histogram::default();
        assert!(histogram.percentile_ms(99).is_nan());
        (1..=1_000).for_each(|ms| histogram.add(Duration::from_millis(ms)));
        assert!((500.0..=505.1).contains(&histogram.percentile_ms(50)));
        assert!((990.0..=1_000.0).contains(&histogram.percentile_ms(99)));
    }
}

//! Counts operations and their latencies in a fixed amount of memory.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::measurement::Measurement;

/// A longer latency counts as one hour.
const LATENCY_US_MAX: u64 = 3_600_000_000;
const SIGNIFICANT_DIGITS: u8 = 2;

#[derive(Debug, Clone)]
pub struct Histogram(hdrhistogram::Histogram<u64>);

impl Histogram {
    fn add(&mut self, latency: Duration) {
        self.0.saturating_record(latency.as_micros() as u64);
    }

    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// The result is at most 1 % too high.
    pub fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }

    /// The result is at most 1 % too high. An empty histogram gives NaN, so every comparison fails.
    pub fn percentile_ms(&self, percent: u64) -> f64 {
        if self.0.is_empty() { f64::NAN } else { self.0.value_at_percentile(percent as f64) as f64 / 1e3 }
    }

    pub fn figure(&self, name: String) -> Measurement {
        let median = Measurement::once(name, self.percentile_ms(50), "ms p50");
        Measurement { p99: Some(self.percentile_ms(99)), samples: self.count(), ..median }
    }
}

impl Default for Histogram {
    fn default() -> Self {
        Self(hdrhistogram::Histogram::new_with_max(LATENCY_US_MAX, SIGNIFICANT_DIGITS).expect("the bounds are valid"))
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

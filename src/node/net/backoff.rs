//! Computes how long to wait before dialling a peer again.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The longest wait during a known partition.
pub(super) const URGENT_MS_MAX: u64 = 1_000;
/// The longest wait before the first attempt after a link was lost. The wait is random, so the two nodes rarely dial at
/// the same time.
pub(super) const FIRST_JITTER_MS: u64 = 50;

/// Exponential backoff with jitter.
#[derive(Debug)]
pub(super) struct Backoff {
    ms_min: u64,
    ms_max: u64,
    random: SmallRng,
}

impl Backoff {
    pub fn new(ms_min: u64, ms_max: u64, random: u64) -> Self {
        Self { ms_min, ms_max, random: SmallRng::seed_from_u64(random) }
    }

    /// The time to wait, in ms. `failures` is the number of consecutive failed attempts.
    pub fn wait(&mut self, failures: u32, urgent: bool) -> u64 {
        if failures == 0 {
            return self.random.random_range(0..FIRST_JITTER_MS);
        }
        let doubled = self.ms_min.saturating_mul(1 << (failures - 1).min(20)).min(self.ms_max);
        let capped = if urgent { doubled.min(URGENT_MS_MAX) } else { doubled };
        capped / 2 + self.random.random_range(0..=capped / 2)
    }
}

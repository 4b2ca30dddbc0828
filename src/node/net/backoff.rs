//! Computes how long to wait before dialling a peer again.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The longest wait in the first minutes of a known partition.
pub(super) const URGENT_MS_MAX: u64 = 1_000;
/// As a partition lasts, the longest wait grows by this much for each failure, up to `LASTING_MS_MAX`. A host may be
/// off for days, and there is no hurry to dial it, because it dials by itself when it starts.
const LASTING_MS_EACH: u64 = 2;
const LASTING_MS_MAX: u64 = 10_000;

/// How urgently this node needs a connection to a peer. An urgent peer has a lower cap on the backoff between two
/// dials.
#[derive(Clone, Copy, Debug)]
pub(super) enum Urgency {
    None,
    /// This node knows of a partition.
    Partition,
    /// The peer is a seed.
    Seed,
}
/// The longest wait before the first attempt after a link was lost. The wait is random, so the two nodes rarely dial at
/// the same time.
pub(super) const FIRST_JITTER_MS: u64 = 50;

/// Computes the wait before the next attempt to dial a peer: exponential backoff with jitter.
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
    pub fn next_delay_ms(&mut self, failures: u32, urgency: Urgency) -> u64 {
        if failures == 0 {
            return self.random.random_range(0..FIRST_JITTER_MS);
        }
        let doubled = self.ms_min.saturating_mul(1 << (failures - 1).min(20)).min(self.ms_max);
        let capped = doubled.min(match urgency {
            Urgency::None => u64::MAX,
            Urgency::Partition => (u64::from(failures) * LASTING_MS_EACH).clamp(URGENT_MS_MAX, LASTING_MS_MAX),
            Urgency::Seed => URGENT_MS_MAX,
        });
        capped / 2 + self.random.random_range(0..=capped / 2)
    }
}

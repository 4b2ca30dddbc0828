//! The circuit breaker of a service, which the results of its health checks drive (Nygard, "Release It!", 2007, chapter
//! 5).
//!
//! ```text
//! closed --5 failures in a row--> open --the backoff ends--> half-open --the next check passes--> closed
//!                                  ^---the next check fails: the backoff doubles---'
//! ```
//!
//! The checks continue at every interval while the breaker is open, so the health of a service is always current. The
//! breaker counts its backoff in checks. So it needs no clock, and another node can continue the count.

pub use folkmoot_base::services::BreakerState;
use serde::{Deserialize, Serialize};

use super::spec::{FAILURES, INTERVAL_MS, ServiceError, ServiceSpec, check_range};

/// The state of one circuit breaker, with the counts that decide when it opens and closes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Breaker {
    pub state: BreakerState,
    /// The number of failures in a row.
    pub failures: u32,
    /// The number of times that the breaker opened since the service was last stable.
    pub openings: u32,
    /// The remaining time of the backoff.
    pub wait_ms: u64,
    #[serde(skip)]
    passes: u32,
    /// False if the last result is missing or did not count. The state may then be outdated.
    #[serde(skip)]
    is_current: bool,
}

/// The settings of a circuit breaker, taken from the definition of a service or an instance: the interval of the
/// checks, the number of failures that opens the breaker, and the longest backoff.
#[derive(Clone, Copy, Debug)]
pub(super) struct BreakerSettings {
    pub interval_ms: u64,
    pub failures: u32,
    pub backoff_ms_max: u64,
}

impl BreakerSettings {
    pub fn validate(self) -> Result<(), ServiceError> {
        check_range("the interval in ms", self.interval_ms, INTERVAL_MS)?;
        check_range("the number of failures", self.failures.into(), FAILURES)?;
        check_range("the longest backoff in ms", self.backoff_ms_max, INTERVAL_MS)
    }
}

impl From<&ServiceSpec> for BreakerSettings {
    fn from(spec: &ServiceSpec) -> Self {
        Self { interval_ms: spec.interval_ms, failures: spec.failures, backoff_ms_max: spec.backoff_ms_max }
    }
}

impl Breaker {
    /// Resets the counts of consecutive passes and failures. Call this after a gap in the results, and when this node
    /// takes over the breaker of another node.
    pub fn reset_counts(&mut self) {
        self.failures = 0;
        self.passes = 0;
        self.is_current = false;
    }

    pub fn on_pass(&mut self, spec: impl Into<BreakerSettings>) {
        let spec = spec.into();
        self.failures = 0;
        self.passes = self.passes.saturating_add(1);
        // Only several passes in a row reset the backoff. So after repeated failures, the breaker stays open longer.
        let is_stable = self.passes >= spec.failures;
        if is_stable {
            self.openings = 0;
        }
        if self.state == BreakerState::Open && self.is_current && !is_stable {
            self.wait(spec);
        } else {
            self.state = BreakerState::Closed;
            self.wait_ms = 0;
        }
        self.is_current = true;
    }

    /// `is_recovering` is true if the check began before the recovery command had ended.
    pub fn on_failure(&mut self, spec: impl Into<BreakerSettings>, is_recovering: bool) {
        let spec = spec.into();
        self.failures = self.failures.saturating_add(1);
        self.passes = 0;
        self.is_current = true;
        match self.state {
            BreakerState::Closed if self.failures >= spec.failures => self.open(spec),
            BreakerState::HalfOpen if !is_recovering => self.open(spec),
            BreakerState::Open => self.wait(spec),
            BreakerState::Closed | BreakerState::HalfOpen => {}
        }
    }

    fn open(&mut self, spec: BreakerSettings) {
        let doubled_ms = spec.interval_ms.saturating_mul(2_u64.saturating_pow(self.openings));
        self.wait_ms = doubled_ms.min(spec.backoff_ms_max).max(spec.interval_ms);
        self.state = BreakerState::Open;
        self.openings = self.openings.saturating_add(1);
    }

    fn wait(&mut self, spec: BreakerSettings) {
        self.wait_ms = self.wait_ms.min(spec.backoff_ms_max).saturating_sub(spec.interval_ms);
        if self.wait_ms == 0 {
            self.state = BreakerState::HalfOpen;
        }
    }
}

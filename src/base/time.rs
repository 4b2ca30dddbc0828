//! The time of a write.

use std::fmt;

/// A timestamp. The high 48 bits hold the milliseconds since the Unix epoch, and the low 16 bits hold a counter.
/// Timestamps order *concurrent* values only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct HybridTime(pub u64);

impl HybridTime {
    /// No stamp is later than this one.
    pub const MAX: Self = Self(u64::MAX);
    /// The highest bit of the counter.
    pub const RAISED: u64 = 1 << 15;

    /// The last timestamp of a millisecond.
    pub fn end_of_ms(ms: u64) -> Self {
        Self(ms.saturating_mul(1 << 16) | 0xffff)
    }

    /// True if the timestamp may have been raised by `HybridClock::stamp_after`. Such a timestamp says nothing about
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

//! The clock of leases.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

#[cfg(target_os = "linux")]
const SINCE_BOOT: ClockId = ClockId::Boottime;
/// Unlike its namesake on Linux, this clock of macOS keeps counting while the host sleeps. `Instant` uses another one.
#[cfg(target_os = "macos")]
const SINCE_BOOT: ClockId = ClockId::Monotonic;

/// The time since this host has started. All processes of the host read the same value, and nobody can set it. Unlike
/// `Instant`, it includes the time in which the host was suspended.
pub fn boot_time() -> Duration {
    clock_gettime(SINCE_BOOT).try_into().unwrap_or_default()
}

//! The clock of leases.

use std::time::Duration;

/// The time since this host has started. All processes of the host read the same value, and nobody can set it. Unlike
/// `Instant`, it includes the time in which the host was suspended.
pub fn boot_time() -> Duration {
    #[cfg(target_os = "linux")]
    return rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().unwrap_or_default();
    // Unlike its namesake on Linux, this clock counts the sleep. `CLOCK_MONOTONIC` does too, but can step back after it.
    #[cfg(target_os = "macos")]
    nix::time::ClockId::from_raw(nix::libc::CLOCK_MONOTONIC_RAW).now().map(Duration::from).unwrap_or_default()
}

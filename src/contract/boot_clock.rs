//! The clock on which the holder of a lock counts its lease.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The timers of tokio stop while the host is suspended. So `sleep_until` reads the clock at least this often.
const LOOK: Duration = Duration::from_millis(100);

/// The time since this host has started. All processes of the host read the same value, and nobody can set it. Unlike
/// `Instant`, it includes the time in which the host was suspended.
pub fn boot_time() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Waits until [`boot_time`] reaches `at`.
pub async fn sleep_until(at: Duration) {
    while let Some(left) = at.checked_sub(boot_time()).filter(|left| !left.is_zero()) {
        tokio::time::sleep(left.min(LOOK)).await;
    }
}

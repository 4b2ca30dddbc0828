//! The clock on which the holder of a lock counts its lease.

use std::time::Duration;

pub use folkmoot_system::clock::boot_time;

/// The timers of tokio stop while the host is suspended. So `sleep_until` reads the clock at least this often.
const LOOK: Duration = Duration::from_millis(100);

/// Waits until [`boot_time`] reaches `at`.
pub async fn sleep_until(at: Duration) {
    while let Some(left) = at.checked_sub(boot_time()).filter(|left| !left.is_zero()) {
        tokio::time::sleep(left.min(LOOK)).await;
    }
}

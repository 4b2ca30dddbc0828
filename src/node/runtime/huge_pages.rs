//! Decides when this process uses transparent huge pages.
//!
//! The allocator asks Linux for huge pages. They make a large heap faster, but they would double the memory of an idle
//! node. So the process turns them off when it starts, and turns them on again when its heap has become large.

use std::time::{Duration, Instant};

use nix::sys::prctl::{get_thp_disable, set_thp_disable};
use parking_lot::Mutex;

/// Huge pages start at this heap size. A smaller heap wastes too much memory: they added 70 MB to a heap of 48 MiB.
const LARGE_KIB: u64 = 256 << 10;
/// A node loads its data when it starts, so the first checks of the heap follow each other quickly.
const CHECK_EVERY_MIN: Duration = Duration::from_millis(10);
const CHECK_EVERY_MAX: Duration = Duration::from_secs(10);

/// True while huge pages are off because of [`suspend`]. If the parent process has turned them off, they stay off.
static IS_SUSPENDED: Mutex<bool> = Mutex::new(false);

/// Call this first: the process keeps each huge page that it has already touched.
pub fn suspend() {
    *IS_SUSPENDED.lock() = get_thp_disable() == Ok(false) && set_thp_disable(true).is_ok();
}

/// Restores the setting that the process started with.
pub fn resume() {
    let mut is_suspended = IS_SUSPENDED.lock();
    if std::mem::take(&mut *is_suspended) {
        let _ = set_thp_disable(false);
    }
}

/// Restores the original setting while `spawn` starts another program, because that program inherits the setting.
pub fn restored_for<T>(spawn: impl FnOnce() -> T) -> T {
    // All threads share the setting, so the lock is held until the end.
    let is_suspended = IS_SUSPENDED.lock();
    if !*is_suspended {
        return spawn();
    }
    let _ = set_thp_disable(false);
    let spawned = spawn();
    let _ = set_thp_disable(true);
    spawned
}

/// Calls [`resume`] as soon as the heap is large.
pub async fn resume_when_large() {
    let start = Instant::now();
    while *IS_SUSPENDED.lock() {
        tokio::time::sleep((start.elapsed() / 8).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX)).await;
        if heap_kib().is_some_and(|kib| kib >= LARGE_KIB) {
            resume();
        }
    }
}

fn heap_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")?.trim().parse().ok())
}

//! Decides when this process uses transparent huge pages.
//!
//! Many hosts give huge pages to every process. They make a large heap faster, but they would double the memory of an
//! idle node. So the process turns them off when it starts, and turns them on again when its heap has become large.

use std::time::{Duration, Instant};

use folkmoot_system::memory::{allow_huge_pages, allows_huge_pages};
use folkmoot_system::process::Process;
use parking_lot::Mutex;

/// Huge pages start at this heap size. A smaller heap wastes too much memory: they added 70 MB to a heap of 48 MiB.
const LARGE_BYTES: u64 = 256 << 20;
/// A node loads its data when it starts, so the first checks of the heap follow each other quickly.
const CHECK_EVERY_MIN: Duration = Duration::from_millis(10);
const CHECK_EVERY_MAX: Duration = Duration::from_secs(10);

/// True while huge pages are off because of [`suspend`]. If the parent process has turned them off, they stay off.
static IS_SUSPENDED: Mutex<bool> = Mutex::new(false);

/// Call this first: the process keeps each huge page that it has already touched.
pub fn suspend() {
    *IS_SUSPENDED.lock() = allows_huge_pages() && allow_huge_pages(false);
}

/// Restores the setting that the process started with.
pub fn resume() {
    let mut is_suspended = IS_SUSPENDED.lock();
    if std::mem::take(&mut *is_suspended) {
        allow_huge_pages(true);
    }
}

/// Restores the original setting while `spawn` starts another program, because that program inherits the setting.
pub fn with_original_setting<T>(spawn: impl FnOnce() -> T) -> T {
    // All threads share the setting, so the lock is held until the end.
    let is_suspended = IS_SUSPENDED.lock();
    if !*is_suspended {
        return spawn();
    }
    allow_huge_pages(true);
    let spawned = spawn();
    allow_huge_pages(false);
    spawned
}

/// Calls [`resume`] as soon as the heap is large.
pub async fn resume_when_large() {
    let start = Instant::now();
    while *IS_SUSPENDED.lock() {
        tokio::time::sleep((start.elapsed() / 8).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX)).await;
        if Process::THIS.allocated_bytes().is_some_and(|bytes| bytes >= LARGE_BYTES) {
            resume();
        }
    }
}

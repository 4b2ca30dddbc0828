//! Transparent huge pages for the programs that this process starts.
//!
//! The allocator has turned off huge pages for this process, and children inherit that. The original setting is lost,
//! so the setting of the parent process counts.

use std::os::unix::process::parent_id;

use nix::sys::prctl::{get_thp_disable, set_thp_disable};
use parking_lot::Mutex;

/// Restores the setting while `spawn` starts a program. This process keeps its own setting.
pub fn restored_for<T>(spawn: impl FnOnce() -> T) -> T {
    // All threads share the setting.
    static CHANGING: Mutex<()> = Mutex::new(());
    let _changing = CHANGING.lock();
    if !get_thp_disable().unwrap_or(false) {
        return spawn();
    }
    restore_huge_pages();
    let spawned = spawn();
    let _ = set_thp_disable(true);
    spawned
}

/// Restores the setting for the rest of this process. Use this in a process whose main job is to run a user's command.
pub fn restore_huge_pages() {
    let parent = std::fs::read_to_string(format!("/proc/{}/status", parent_id())).unwrap_or_default();
    if !parent.lines().any(|line| line == "THP_enabled:\t0") {
        let _ = set_thp_disable(false);
    }
}

//! The allocator of the benchmarks, and of the program with the feature `production`. Using this crate installs it.
//!
//! It is a crate of its own, so that every profile can optimize it. Without optimization, the calls into jemalloc took
//! a quarter of the time of a node that checks rules.

use tikv_jemallocator::Jemalloc;

/// With the allocator of glibc, a busy node spends a fifth of its time on allocations. mimalloc is fast, but keeps
/// partly used pages for each thread, so a node's memory grew for hours. `.cargo/config.toml` has the settings.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Call this first in `main`.
pub fn configure() {
    // Each running task has a guard, which allocates almost nothing. It needs no thread that returns free memory.
    if std::env::args_os().nth(1).is_some_and(|command| command == "guard") {
        // This fails on systems where jemalloc has no such thread.
        let _ = tikv_jemalloc_ctl::background_thread::write(false);
    }
}

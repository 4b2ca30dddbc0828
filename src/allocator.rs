//! The allocator of the program. The benchmarks include this file, so that they measure with the same one.

use mimalloc::{MiMalloc, option_set, sys};

/// With the allocator of glibc, a busy node spends a fifth of its time on allocations.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Call this first in `main`.
pub fn configure() {
    // With the defaults of mimalloc, the heap of a lightly loaded node slowly doubles, although its data does not grow.
    // So each thread looks for its unused pages more often, and free ranges of 64 KiB or more go back to the system.
    option_set(sys::mi_option_generic_collect, 1_000);
    option_set(sys::mi_option_arena_purge_min_size, 64);
    // With the default delay, a burst of 140,000 writes peaked at 172 MiB instead of 120 MiB.
    option_set(sys::mi_option_purge_delay, 100);
    // mimalloc returns memory only while the process allocates. An idle node would keep the peak of its last burst.
    folkmoot_node::runtime::memory::release_with(|| mimalloc::collect(true));
}

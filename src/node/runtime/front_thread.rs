//! Support for a *front thread*: a thread that serves many clients and makes their writes itself. The HTTP API has one.
//!
//! Such a thread must not sleep on the replica's lock. It also finishes the commits that it starts. The replica then
//! stays in the cache of one processor, and the writers continue without a wake-up from another thread.

use std::cell::Cell;

use tokio::runtime::Handle;

thread_local! {
    static IS_FRONT: Cell<bool> = const { Cell::new(false) };
}

/// Marks the current thread. It must belong to a multi-threaded runtime.
pub fn mark_current() {
    IS_FRONT.set(true);
}

/// The runtime of the current thread, if this is a front thread.
pub(crate) fn runtime() -> Option<Handle> {
    IS_FRONT.get().then(Handle::try_current)?.ok()
}

/// Runs `wait`. On a front thread, another thread serves the clients meanwhile.
pub(crate) fn run_blocking_wait<R>(wait: impl FnOnce() -> R) -> R {
    if IS_FRONT.get() { tokio::task::block_in_place(wait) } else { wait() }
}

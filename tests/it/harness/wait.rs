//! Waits for conditions. Tests sleep only here.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The time limit for conditions whose time is not measured. It only guards against a hang. Keep it below 30 s: a long
/// poll ends by itself after that time, and many tests prove that a waiter is woken by not waiting so long.
pub const LIMIT: Duration = Duration::from_secs(20);
/// The argument of `timeout` that ends a script of the manual if it hangs. This is no check of speed: on a busy host, a
/// simulation takes minutes.
pub const SCRIPT_TIMEOUT: &str = "15m";

/// Calls `ask` until it returns `Ok`. After `limit`, the test fails with the last reason.
pub async fn until<T>(what: &str, limit: Duration, mut ask: impl AsyncFnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        let asked = start.elapsed();
        match ask().await {
            Ok(answer) => return answer,
            Err(reason) if asked > limit => panic!("{what}: not within {limit:?}: {reason}"),
            Err(_) => pause(start).await,
        }
    }
}

/// Calls `ask` until the answer is good, for at most [`LIMIT`].
pub async fn eventually<T: Debug>(what: &str, mut ask: impl AsyncFnMut() -> T, good: impl Fn(&T) -> bool) {
    until(what, LIMIT, async || {
        let answer = ask().await;
        if good(&answer) { Ok(()) } else { Err(format!("{answer:?}")) }
    })
    .await;
}

/// Calls `ask` again and again during `span`. For conditions that must not change.
pub async fn stays(span: Duration, mut ask: impl AsyncFnMut()) {
    let start = Instant::now();
    while start.elapsed() < span {
        ask().await;
        pause(start).await;
    }
}

/// Sleeps for a fifth of the time since `start`. So a short wait ends promptly, and a long wait leaves the cores to the
/// other tests.
async fn pause(start: Instant) {
    sleep((start.elapsed() / 5).clamp(PAUSE_MIN, PAUSE_MAX)).await;
}

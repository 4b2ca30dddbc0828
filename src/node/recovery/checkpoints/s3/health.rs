//! What the recent requests have shown about an S3 service: how fast it takes uploads, how long it wants to be left
//! alone, and whether a request is overdue.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::recovery::checkpoints::destination::PATIENCE;

/// A request that fails is repeated for this long. Its signature must stay valid meanwhile.
pub(super) const RETRY_FOR: Duration = Duration::from_secs(60);
/// The speed that is assumed until an upload has measured it.
const BYTES_PER_S_ASSUMED: u64 = 1 << 20;
/// The time of a smaller upload says more about the latency than about the speed.
const MEASURED_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct ServiceHealth {
    state: Mutex<State>,
    /// Each overdue request holds a clone, so a request that is cancelled stops counting by itself.
    overdue: Arc<()>,
}

#[derive(Debug, Default)]
struct State {
    bytes_per_s: Option<u64>,
    /// The end of the pause that the service has asked for.
    paused_until: Option<Instant>,
    /// The cause, if the last attempt has failed.
    failure: Option<String>,
    /// True if the last request has used up its retries.
    is_down: bool,
}

impl ServiceHealth {
    /// The time after which a request with this much content is overdue.
    pub fn patience(&self, bytes: u64) -> Duration {
        let bytes_per_s = self.state.lock().bytes_per_s.unwrap_or(BYTES_PER_S_ASSUMED);
        PATIENCE + Duration::from_secs(2 * bytes / bytes_per_s)
    }

    /// Waits for a request with all its retries, and counts it while it is overdue. If the retries run out, the error
    /// has the kind `TimedOut`.
    pub async fn watch<T>(&self, bytes: u64, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let started = Instant::now();
        // The alert must not pause between two requests to a service that is down.
        let was_down = self.state.lock().is_down;
        let patience = if was_down { Duration::ZERO } else { self.patience(bytes) };
        let mut request = pin!(request);
        let result = match timeout(patience, &mut request).await {
            Ok(result) => result,
            Err(_) => {
                let _overdue = self.overdue.clone();
                tracing::warn!(cause = self.cause(), "a request to S3 is overdue, and is being repeated");
                request.await
            }
        };
        let is_down = matches!(result, Err(object_store::Error::Generic { .. })) && started.elapsed() >= RETRY_FOR;
        self.state.lock().is_down = is_down;
        result.map_err(|error| if is_down { io::Error::new(ErrorKind::TimedOut, error) } else { error.into() })
    }

    /// The reason why a request is overdue, if one is.
    pub fn delay(&self) -> Option<String> {
        (Arc::strong_count(&self.overdue) > 1).then(|| self.cause())
    }

    fn cause(&self) -> String {
        self.state.lock().failure.clone().unwrap_or_else(|| "no answer so far".to_owned())
    }

    /// Waits as long as the service has asked for with `Retry-After`.
    pub async fn until_pause_ends(&self) {
        let paused_until = self.state.lock().paused_until;
        if let Some(end) = paused_until.filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
    }

    pub fn on_answer(&self, sent_bytes: u64, took: Duration) {
        let mut state = self.state.lock();
        state.failure = None;
        if sent_bytes >= MEASURED_BYTES_MIN {
            state.bytes_per_s = Some(((sent_bytes as f64 / took.as_secs_f64()) as u64).max(1));
        }
    }

    pub fn on_failure(&self, cause: String, retry_after: Option<Duration>) {
        let mut state = self.state.lock();
        state.failure = Some(cause);
        state.paused_until = state.paused_until.max(retry_after.map(|pause| Instant::now() + pause));
    }
}

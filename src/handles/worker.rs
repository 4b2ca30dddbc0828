//! The loop of a worker.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde_json::Value as Json;
use tokio::time::{sleep, timeout};

use crate::backend::End;
use crate::lease::REPORT_TIME;
use crate::queue::{PANICKED, failed};
use crate::{Claim, Error, Queue, WorkOptions};

/// After a stop, the handler has this time to finish. Docker kills a program after 10 s.
const FINISH_TIME: Duration = Duration::from_secs(5);
/// The stop of a service also ends the subprocesses of the handler. Its error can come this long before the stop.
const STOP_LAG: Duration = Duration::from_millis(50);

/// The reason why an attempt has failed. `?` turns any error into one that allows further attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptFailed {
    /// The cause, for people.
    pub error: String,
    /// If false, the task fails for good.
    pub retry: bool,
}

impl<E: std::error::Error> From<E> for AttemptFailed {
    fn from(error: E) -> Self {
        Self { error: error.to_string(), retry: true }
    }
}

impl Queue {
    /// Runs `handler` for one task at a time, until `stop` completes. The handler's result completes the task, and an
    /// error or a panic fails the attempt. Its future is dropped if the task is cancelled or the lease is lost.
    ///
    /// After `stop` has completed, the handler has 5 s to finish. Then the worker gives the task back, and that attempt
    /// does not count. Nor does one that fails meanwhile. The loop waits through outages, so it fails only if its
    /// request is refused or its embedded node stops.
    ///
    /// `Node::shutdown` drops the handler's future at once, and gives the task back without counting the attempt. If
    /// the handler has passed its claim on, for example to a thread, the task is given back only when that drops it.
    ///
    /// It is safe to cancel if the handler is: the task is given back in the background.
    pub async fn work<F: Future<Output = Result<Json, AttemptFailed>>>(
        &self,
        options: &WorkOptions,
        stop: impl Future<Output = ()>,
        handler: impl Fn(Arc<Claim>) -> F,
    ) -> Result<(), Error> {
        let stop = stop.shared();
        loop {
            let claimed = tokio::select! {
                biased;
                () = stop.clone() => break,
                claimed = self.claim(options, Duration::MAX) => claimed?,
            };
            let Some(claim) = claimed else { continue };
            let current = CurrentTask(Arc::new(claim));
            let mut end = tokio::select! {
                biased;
                end = attempt(&current.0, &handler) => end,
                () = stop.clone().then(|()| sleep(FINISH_TIME)) => current.0.unfinished(),
            };
            if current.0.lease.is_node_stopping() && matches!(end, End::Release | End::Failed { retry: true, .. }) {
                // The drop of the claim gives the task back, and the next request fails with the cause.
                continue;
            }
            if matches!(end, End::Failed { retry: true, .. }) && timeout(STOP_LAG, stop.clone()).await.is_ok() {
                end = End::Release;
            }
            let reported = tokio::select! {
                biased;
                reported = current.0.lease.end(end) => reported,
                () = stop.clone() => break,
            };
            if let Err(error) = reported {
                tracing::warn!(task = current.0.task().id, %error, "the report on a task was not accepted");
            }
        }
        // The program may end now, so the last report must arrive first.
        let _ = timeout(REPORT_TIME, self.backend.cleanups().wait_with_successors()).await;
        Ok(())
    }
}

/// Gives the task back when the loop is dropped, even if the handler has passed its claim on.
struct CurrentTask(Arc<Claim>);

impl Drop for CurrentTask {
    fn drop(&mut self) {
        // Whoever shares the claim has only just been told of the shutdown, and may still be working.
        if !self.0.lease.is_node_stopping() {
            drop(self.0.lease.end(self.0.unfinished()));
        }
    }
}

async fn attempt<F>(claim: &Arc<Claim>, handler: impl FnOnce(Arc<Claim>) -> F) -> End
where
    F: Future<Output = Result<Json, AttemptFailed>>,
{
    // The work has not begun, so a grant that has come too late costs no attempt.
    if claim.check().is_err() || claim.is_cancelled() {
        return claim.unfinished();
    }
    let working = AssertUnwindSafe(async { handler(claim.clone()).await }).catch_unwind();
    tokio::select! {
        biased;
        lost = claim.lost() => failed(lost.into()),
        outcome = working => match outcome {
            Ok(result) => result.map_or_else(failed, End::Done),
            Err(_) => End::Failed { error: PANICKED.to_owned(), retry: true },
        },
        () = claim.cancelled() => End::Cancelled,
    }
}

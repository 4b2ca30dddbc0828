//! The loop of a worker.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use serde_json::Value as Json;
use tokio::time::{sleep, timeout};

use crate::backend::{End, WantedTask};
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
    /// Runs `handler` for each task, until `stop` completes. The handler's result completes the task, and an error or
    /// a panic fails the attempt. Its future is dropped if the task is cancelled, its time limit is reached, or the
    /// lease is lost.
    ///
    /// Tasks that say what they need run side by side, as many as fit on the host. While any other task runs, the
    /// worker claims no further one.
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
        let mut running = FuturesUnordered::new();
        let wanted = Arc::new(self.wanted_by(options));
        // The task that came with the answer to the last report.
        let mut next: Option<Claim> = None;
        let ended = loop {
            let claim = async {
                match next.take() {
                    Some(claim) => Ok(Some(claim.delivered())),
                    None => self.claim(options, Duration::MAX).await,
                }
            };
            let claimed = tokio::select! {
                biased;
                () = stop.clone() => break Ok(()),
                claimed = beside(&mut running, claim) => claimed,
            };
            match claimed {
                Ok(Some(claim)) if claim.task().requires.needs.is_empty() => {
                    next = beside(&mut running, work_on(claim, Some(wanted.clone()), stop.clone(), &handler)).await;
                }
                // This loop asks for the next task meanwhile.
                Ok(Some(claim)) => running.push(work_on(claim, None, stop.clone(), &handler)),
                Ok(None) => {}
                Err(error) => break Err(error),
            }
        };
        drop(next);
        while running.next().await.is_some() {}
        ended?;
        // The program may end now, so the last report must arrive first.
        let _ = timeout(REPORT_TIME, self.backend.cleanups().wait_with_successors()).await;
        Ok(())
    }
}

/// Waits for `next`, while the tasks in `running` go on.
async fn beside<T>(running: &mut FuturesUnordered<impl Future>, next: impl Future<Output = T>) -> T {
    let go_on = async {
        while running.next().await.is_some() {}
        pending().await
    };
    tokio::select! {
        biased;
        never = go_on => never,
        outcome = next => outcome,
    }
}

/// Runs one attempt, and reports its end. Returns the next task, if that is `wanted` and ready.
async fn work_on<F>(
    claim: Claim,
    wanted: Option<Arc<WantedTask>>,
    stop: impl Future<Output = ()> + Clone,
    handler: &impl Fn(Arc<Claim>) -> F,
) -> Option<Claim>
where
    F: Future<Output = Result<Json, AttemptFailed>>,
{
    let current = CurrentTask(Arc::new(claim));
    let mut end = tokio::select! {
        biased;
        end = attempt(&current.0, handler) => end,
        () = stop.clone().then(|()| sleep(FINISH_TIME)) => current.0.unfinished(),
    };
    if current.0.lease.is_node_stopping() && matches!(end, End::Release | End::Failed { retry: true, .. }) {
        // The drop of the claim gives the task back, and the next request fails with the cause.
        return None;
    }
    if matches!(end, End::Failed { retry: true, .. }) && timeout(STOP_LAG, stop.clone()).await.is_ok() {
        end = End::Release;
    }
    // Only a cluster whose attempts have ids takes a claim with a report.
    let goes_on = current.0.attempt_id().is_some()
        && !current.0.lease.is_node_stopping()
        && stop.clone().now_or_never().is_none();
    let reported = tokio::select! {
        biased;
        reported = current.0.lease.end_and_claim(end, wanted.filter(|_| goes_on)) => reported,
        () = stop => return None,
    };
    reported.unwrap_or_else(|error| {
        tracing::warn!(task = current.0.task().id, %error, "the report on a task was not accepted");
        None
    })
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
    let limit_ms = claim.task().timeout_ms;
    let working = AssertUnwindSafe(async { handler(claim.clone()).await }).catch_unwind();
    tokio::select! {
        biased;
        lost = claim.lost() => failed(lost.into()),
        outcome = working => match outcome {
            Ok(result) => result.map_or_else(failed, End::Done),
            Err(_) => End::Failed { error: PANICKED.to_owned(), retry: true },
        },
        () = claim.cancelled() => End::Cancelled,
        () = sleep(Duration::from_millis(limit_ms.unwrap_or_default())), if limit_ms.is_some() => {
            let error = format!("the attempt has reached its time limit of {} ms", limit_ms.unwrap_or_default());
            End::Failed { error, retry: true }
        }
    }
}

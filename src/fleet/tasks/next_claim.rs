//! Ends an attempt and claims the worker's next task in one request. Both decisions go to the voters together, so a
//! busy worker needs one round trip and one sync for each task.
//!
//! The request is safe to repeat. Its [key](ClaimKey) leads a repeat to the task that the first try has claimed.

use std::time::Duration;

use folkmoot_core::engine::write::NEXT_COMMIT_US;
use futures::future::join;

use super::attempts::ClaimKey;
use super::queue::{Found, Search};
use super::{Claim, Ended, Hold, Queue, Task, TaskError, Tasks, offline};
use crate::host::Host;

/// The answer to the report waits for the claim, so that gives up after this many tasks that others have got.
const LOST_MAX: usize = 3;

/// The claim that a worker sends with its report.
#[derive(Clone, Copy, Debug)]
pub struct NextClaim<'a> {
    /// The worker that gets the lease.
    pub worker: &'a str,
    /// The length of the lease.
    pub lease: Duration,
}

/// The outcome of a report that came with a claim.
#[derive(Clone, Debug)]
pub struct Reported<T> {
    /// The task after the report.
    pub task: Task,
    /// The next task, if one was ready. [Undo](Tasks::undo_claim) its claim if it cannot reach the worker.
    pub next: Option<Claim<T>>,
}

impl<H: Host> Queue<H> {
    /// Reports as [`Tasks::end`] does, and claims a task of this queue if one is ready. Only the report can fail. A
    /// worker that gets no task learns the reason from its next [`Queue::claim`].
    pub async fn end_and_claim(
        &self,
        id: &str,
        hold: Hold,
        ended: &Ended,
        NextClaim { worker, lease }: NextClaim<'_>,
    ) -> Result<Reported<H::Time>, TaskError> {
        self.check_request(worker, lease)?;
        let tasks = self.tasks().allowing_provisional(self.allows_provisional);
        if !self.may_claim_with_report() {
            return Ok(Reported { task: tasks.end(id, hold, ended).await?, next: None });
        }
        let key = ClaimKey::of_report(id, &hold);
        if let Some(claimed) = tasks.with_index(|index| index.find_held(worker, |attempt_id| key.is_in(attempt_id))) {
            let task = tasks.end(id, hold, ended).await?;
            return Ok(Reported { task, next: tasks.claim_again(&claimed, &key).await.ok() });
        }

        let asked_ms = self.host.now().wall_ms;
        let tasks = Tasks { shares_commit: true, ..tasks };
        let search = Search {
            worker,
            lease,
            is_offline: false,
            can_wait: true,
            lost_max: LOST_MAX,
            key: Some(&key),
            finished: hold.attempt_id.as_deref(),
        };
        let reported = self.end_and_search(&tasks, id, &hold, ended, &search).await;
        // Until the commit, no other node has these writes. So they wait only for a worker that comes back at once.
        if !reported.as_ref().is_ok_and(|it| it.next.is_some() && was_quick(&it.task, asked_ms)) {
            self.host.commit_now();
        }
        reported
    }

    /// Before the gate has opened, attempts have no ids by which to recognize a repeat. And a node that is behind the
    /// worker's session may have missed a drain or a pause.
    fn may_claim_with_report(&self) -> bool {
        self.host.read_replica(|replica| {
            offline::check_gate(replica).is_ok()
                && replica.membership().has_quorum()
                && self.host.session().is_none_or(|session| replica.sessions().satisfies(session))
        })
    }

    async fn end_and_search(
        &self,
        tasks: &Tasks<H>,
        id: &str,
        hold: &Hold,
        ended: &Ended,
        search: &Search<'_>,
    ) -> Result<Reported<H::Time>, TaskError> {
        let report = tasks.end(id, hold.clone(), ended);
        // A failure, or the success of a prerequisite, can make a task ready that comes before all others.
        let is_independent = matches!(ended, Ended::Done { .. })
            && tasks.with_index(|index| index.is_held_and_unawaited(id, hold.attempt_id.as_deref()));
        if !is_independent {
            let task = report.await?;
            let next = if task.provisional { None } else { self.claim_if_ready(tasks, search).await };
            return Ok(Reported { task, next });
        }
        match join(report, self.claim_if_ready(tasks, search)).await {
            (Ok(task), next) => Ok(Reported { task, next }),
            (Err(refusal), next) => {
                if let Some(claim) = next {
                    // If this fails, a repeat gets the task, or else its lease ends.
                    _ = tasks.undo_claim(&claim.task.id, claim.grant.token).await;
                }
                Err(refusal)
            }
        }
    }

    async fn claim_if_ready(&self, tasks: &Tasks<H>, search: &Search<'_>) -> Option<Claim<H::Time>> {
        match self.claim_now(tasks, search).await {
            Ok(Found::Claim(claim)) => Some(*claim),
            Ok(Found::OthersTurn | Found::Nothing) | Err(_) => None,
        }
    }
}

/// True if the report, which has arrived at `asked_ms`, came before the writes of its claim had to be committed.
fn was_quick(task: &Task, asked_ms: u64) -> bool {
    let started_ms = task.latest_attempt().and_then(|attempt| attempt.started_ms);
    started_ms.is_some_and(|started_ms| asked_ms.abs_diff(started_ms) < NEXT_COMMIT_US / 1_000)
}

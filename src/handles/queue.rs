//! Task queues, and the guards of claimed tasks.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::attempts::shorten_error;
use folkmoot_contract::base::keeper::Lost;
use folkmoot_contract::base::lock::WRITES_MAY_BE_MISSING;
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::{QueueChange, Task, TaskSpec};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{QueueCancel, QueueCancelled, host_name};
use serde_json::Value as Json;

use crate::backend::{Backend, ClaimedTask, End, NextTask, WantedTask};
use crate::background::{detached, is_temporary, pause};
use crate::lease::{Kind, Lease};
use crate::{AttemptFailed, Error, FencingToken};

/// One request waits this long for a task. Each request also shows that the worker is alive.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
/// A node refuses a longer error.
const ERROR_BYTES_MAX: usize = 4_096;
pub(crate) const PANICKED: &str = "the handler has panicked";

/// A named task queue. Producers push tasks into it, and a majority of the voters gives each to one worker at a time.
#[derive(Clone)]
pub struct Queue {
    pub(crate) backend: Arc<dyn Backend>,
    name: String,
    /// The further queues from which a claim takes its task.
    others: Vec<String>,
}

/// The name and the lease of a worker.
#[derive(Debug, Clone)]
pub struct WorkOptions {
    /// The name in `folkmoot worker ls`.
    pub worker: String,
    /// The worker shares the capacity, the labels and the drain of this host, unless it is registered itself.
    pub host: Option<String>,
    /// If the worker dies, its task waits this long. The worker survives an outage of about half of this time.
    pub lease: Duration,
}

impl WorkOptions {
    /// A worker on this host, with a lease of 30 s.
    pub fn of(worker: &str) -> Self {
        Self { worker: worker.to_owned(), host: host_name().map(str::to_owned), lease: Duration::from_secs(30) }
    }
}

/// The outcome of one request for a task.
enum Offer {
    Claimed(Box<Claim>),
    Nothing,
    Drained(String),
}

impl Queue {
    pub(crate) fn new(backend: Arc<dyn Backend>, name: &str) -> Self {
        Self { backend, name: name.to_owned(), others: Vec::new() }
    }

    /// Lets [`Queue::claim`] and [`Queue::work`] also take the tasks of another queue, by priority and age as if all were
    /// in one. They can serve 64 queues. The other methods still concern only the first queue.
    #[must_use]
    pub fn and(mut self, other: &str) -> Self {
        self.others.push(other.to_owned());
        self
    }

    /// The name of the queue.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Adds a task, and returns its id. This needs no quorum.
    ///
    /// If you cancel it, the task is added once or not at all, and you do not learn which.
    pub async fn push(&self, spec: &TaskSpec) -> Result<String, Error> {
        self.backend.push(&self.name, spec).await
    }

    /// The number of tasks in each state that has any, as your node knows them. It is safe to cancel.
    pub async fn depth(&self) -> Result<BTreeMap<TaskState, u64>, Error> {
        let mut depth = self.backend.depth(&self.name).await?;
        depth.retain(|_, count| *count > 0);
        Ok(depth)
    }

    /// Stops handing out the tasks of this queue. Running tasks go on, and new ones can be added. This needs no quorum,
    /// and is safe to cancel and to repeat.
    pub async fn pause(&self) -> Result<(), Error> {
        self.backend.set_queue(&self.name, QueueChange { paused: Some(true), ..QueueChange::default() }).await
    }

    /// Ends a [pause](Queue::pause).
    pub async fn resume(&self) -> Result<(), Error> {
        self.backend.set_queue(&self.name, QueueChange { paused: Some(false), ..QueueChange::default() }).await
    }

    /// Cancels the unfinished tasks that `selection` selects, and tells their workers to stop. This needs no quorum.
    ///
    /// After an error, or if you cancel the call, some tasks may have been cancelled. It is safe to repeat.
    pub async fn cancel_tasks(&self, mut selection: QueueCancel) -> Result<QueueCancelled, Error> {
        let mut total = QueueCancelled::default();
        loop {
            total.add_page(self.backend.cancel_tasks(&self.name, &selection).await?);
            selection.after = total.next.take();
            if selection.after.is_none() {
                return Ok(total);
            }
        }
    }

    /// Claims the next task that fits the worker. Returns `None` if none becomes available within `wait`, or if the
    /// worker is drained for that long. It also waits for a node and for a quorum, and fails if they are still missing
    /// at the end. Offline tasks are handed out without a quorum, once that has been missing for 10 s.
    ///
    /// It is safe to cancel: a task that was already on its way is given back, and that attempt does not count.
    pub async fn claim(&self, options: &WorkOptions, wait: Duration) -> Result<Option<Claim>, Error> {
        let deadline = boot_time().saturating_add(wait);
        let left = || deadline.saturating_sub(boot_time());
        let mut has_warned = false;
        loop {
            let obstacle = match self.request_task(options, left().min(REQUEST_WAIT)).await {
                Ok(Offer::Claimed(claim)) => return Ok(Some(claim.delivered())),
                Ok(_) if left().is_zero() => return Ok(None),
                Ok(Offer::Nothing) => None,
                Ok(Offer::Drained(cause)) => Some(cause),
                Err(error) if is_temporary(&error) && !left().is_zero() => Some(error.to_string()),
                Err(error) => return Err(error),
            };
            let had_warned = std::mem::replace(&mut has_warned, obstacle.is_some());
            if let Some(cause) = obstacle {
                if !had_warned {
                    tracing::warn!(queue = self.name, cause, "the worker gets no tasks, and waits");
                }
                let _ = tokio::time::timeout(left(), pause()).await;
            }
        }
    }

    pub(crate) fn wanted_by(&self, options: &WorkOptions) -> WantedTask {
        WantedTask { queue: self.name.clone(), others: self.others.clone(), options: options.clone() }
    }

    async fn request_task(&self, options: &WorkOptions, wait: Duration) -> Result<Offer, Error> {
        let Self { backend, name, others } = self.clone();
        let options = options.clone();
        let request = |caller| async move {
            Ok(match backend.claim(&name, &others, &options, wait, caller).await? {
                NextTask::Claimed(claimed) => Offer::Claimed(Box::new(Claim::keep(backend, *claimed, options.lease))),
                NextTask::Nothing => Offer::Nothing,
                NextTask::Drained(cause) => Offer::Drained(cause),
            })
        };
        detached(&*self.backend, request).await
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queue").field(&self.name).finish()
    }
}

/// A task that you have claimed. A task in the background renews its lease, so do not block the runtime.
///
/// End it with [`Claim::complete`] or [`Claim::fail`]. Dropping the guard gives the task back, and that attempt does
/// not count, unless a panic has caused the drop. So call `fail` after an error that would come again. Each of these
/// ends waits for your pending writes, as the release of a [`LockGuard`](crate::LockGuard) does.
#[must_use = "the task is given back as soon as its claim is dropped"]
pub struct Claim {
    task: Task,
    results: BTreeMap<String, Json>,
    pub(crate) lease: Lease,
    /// False until the caller of [`Queue::claim`] has the guard.
    is_delivered: bool,
}

impl Claim {
    pub(crate) fn keep(backend: Arc<dyn Backend>, claimed: ClaimedTask, length: Duration) -> Self {
        let ClaimedTask { task, results, grant } = claimed;
        let kind = if task.offline { Kind::OfflineTask } else { Kind::Task };
        let lease = Lease::keep(backend, kind, &task.id, grant, length);
        Self { task, results, lease, is_delivered: false }
    }

    pub(crate) fn delivered(mut self) -> Self {
        self.is_delivered = true;
        if self.writes_may_be_missing() {
            tracing::warn!(task = self.task.id, "{WRITES_MAY_BE_MISSING}");
        }
        self
    }

    /// The task as it was just after the claim.
    pub fn task(&self) -> &Task {
        &self.task
    }

    /// The result of each prerequisite of the task, by its id.
    pub fn results(&self) -> &BTreeMap<String, Json> {
        &self.results
    }

    /// The fencing token, for the resources that the work writes to.
    ///
    /// An offline task that was claimed without a quorum has the token 0. After a partition, a renewal can give such a
    /// task a new token, so call this before each use.
    pub fn token(&self) -> FencingToken {
        self.lease.token()
    }

    /// The id of this attempt in [`Task::attempts`]. `None` until the whole cluster runs version 0.6.
    pub fn attempt_id(&self) -> Option<&str> {
        self.task.attempt_id.as_deref()
    }

    /// True while a node keeps this offline task going without a quorum. It may then run on the other side too.
    pub fn is_provisional(&self) -> bool {
        self.lease.is_provisional()
    }

    /// True if your node may lack writes of the task's creator or of earlier attempts.
    pub fn writes_may_be_missing(&self) -> bool {
        self.lease.writes_may_be_missing
    }

    /// Fails if the task is lost, or about to be lost. Call it between the steps of blocking work.
    pub fn check(&self) -> Result<(), Lost> {
        self.lease.check()
    }

    /// Completes when another worker has the task, or will soon be able to take it, and as soon as an embedded node
    /// stops. Stop your work and drop the guard. It is safe to cancel.
    ///
    /// An outage alone never ends the claim of an offline task.
    pub async fn lost(&self) -> Lost {
        self.lease.lost().await
    }

    /// True if you have been asked to cancel the task.
    pub fn is_cancelled(&self) -> bool {
        self.task.cancel || self.lease.is_cancelled()
    }

    /// Completes when you are asked to cancel the task. Stop your work and drop the guard, which then reports the task
    /// as cancelled. A client learns of the request at its next renewal, and an embedded node as soon as it arrives.
    ///
    /// It is safe to cancel.
    pub async fn cancelled(&self) {
        if !self.task.cancel {
            self.lease.cancelled().await;
        }
    }

    /// Shows the task as `running` instead of `claimed`. This is optional, and safe to cancel and to repeat.
    pub async fn start(&self) -> Result<(), Error> {
        self.lease.leased.start().await
    }

    /// Reports progress as any JSON value. It fails if you have lost the task, and needs a quorum to find that out,
    /// unless the task is an offline task. It is safe to cancel and to repeat.
    pub async fn progress(&self, progress: Json) -> Result<(), Error> {
        self.lease.leased.progress(progress).await
    }

    /// Reports that the task is done, after a node has confirmed your pending writes. It waits through an outage, and
    /// fails if another worker has got the task meanwhile. A result that cannot be stored fails the task for good.
    ///
    /// Without a quorum, a node saves the report. It counts after the heal, unless the task has gone on without you.
    ///
    /// It is safe to cancel once you have polled it: the report is then repeated in the background for up to 45 s.
    pub async fn complete(self, result: Json) -> Result<(), Error> {
        self.lease.end(End::Done(result)).await
    }

    /// Reports that this attempt has failed. It waits, and is safe to cancel, as [`Claim::complete`] is.
    pub async fn fail(self, failure: impl Into<AttemptFailed>) -> Result<(), Error> {
        self.lease.end(failed(failure.into())).await
    }

    /// Does what a drop does, and waits for the answer. It is safe to cancel.
    pub async fn give_back(self) -> Result<(), Error> {
        self.lease.end(self.unfinished()).await
    }

    /// The end of a task that was neither completed nor failed.
    pub(crate) fn unfinished(&self) -> End {
        if self.is_cancelled() { End::Cancelled } else { End::Release }
    }
}

pub(crate) fn failed(AttemptFailed { error, retry }: AttemptFailed) -> End {
    End::Failed { error: shorten_error(&error, ERROR_BYTES_MAX), retry }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let end = if !self.is_delivered {
            End::Unused
        } else if std::thread::panicking() {
            // Otherwise a task that makes its worker panic would come back for ever.
            End::Failed { error: PANICKED.to_owned(), retry: true }
        } else {
            self.unfinished()
        };
        drop(self.lease.end(end));
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim").field("task", &self.task.id).field("token", &self.token()).finish_non_exhaustive()
    }
}

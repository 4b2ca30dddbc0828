//! The Rust API for tasks and their queues. A quorum gives each task to one worker at a time. See
//! [`folkmoot_fleet::tasks`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::base::error::Error;
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_contract::{QueueDiscarded, QueueRetried};
use folkmoot_core::document::Address;

pub use folkmoot_fleet::tasks::queue_index::Depth;
use folkmoot_fleet::tasks::queue_index::{QueueActivity, QueueIndex};
use folkmoot_fleet::tasks::retention::DeletedFailures;
use folkmoot_fleet::tasks::workflow::address;
use folkmoot_fleet::tasks::{
    DECIDED_AT_ONCE, Hold, QueueChange, Retention, RetentionChange, Task, TaskError, TaskFilter, TaskSpec, TaskState,
    check_queue, is_task, offline, retention,
};
use folkmoot_fleet::{Host, tasks};
use folkmoot_handles::backend::guard_claim;
use folkmoot_handles::{Claim, WorkOptions};
use futures::FutureExt;
use futures::future::join_all;
use serde_json::Value as Json;

use super::embedded;
use super::unfit_tasks::FitCheck;
use crate::data::DataNode;
use crate::data::read::{paginate, resolve_copies};
use crate::data::requester::Requester;
use crate::data::snapshot::Snapshot;
use crate::data::write::decision::DecideError;
use crate::data::write::{
    Created, DocumentWrite, Durability, Missing, ReadyWrite, Receipt, SharedWrite, WriteError, WriteOrigin,
};

/// The number of tasks that one call retries or discards. It takes 8 rounds of decisions, so a few seconds on slow
/// links.
const RETRIED_MAX: usize = 8 * DECIDED_AT_ONCE;

/// A handle to the tasks of the cluster. It creates and lists them, and lets workers claim and finish them.
#[derive(Clone, Debug)]
pub struct Tasks(pub(crate) tasks::Tasks<DataNode>);

/// A queue whose caller keeps the tokens, and renews the leases itself. Programs use [`crate::Queue`].
#[derive(Clone, Debug)]
pub struct RawQueue(pub(crate) tasks::Queue<DataNode>);

/// A claimed task with its fencing token and its lease, which nothing renews.
pub type RawClaim = tasks::Claim<Instant>;

impl RawQueue {
    /// The queue with this name.
    pub fn of(node: &DataNode, name: &str) -> Self {
        Self(tasks::Queue::on(node.clone(), name))
    }

    /// Lets this node hand out offline tasks while it has no quorum.
    pub fn allowing_provisional(self, is_allowed: bool) -> Self {
        Self(self.0.allowing_provisional(is_allowed))
    }

    /// Lets a claim also take tasks from these queues.
    pub fn and(self, others: impl IntoIterator<Item = String>) -> Self {
        Self(self.0.and(others))
    }

    /// Says why a worker gets no tasks here, or not all that fit it.
    pub fn withheld(&self, worker: &str) -> Option<String> {
        self.0.withheld(worker).map(|reason| reason.to_string())
    }

    /// True if this queue hands out no tasks.
    pub fn is_paused(&self) -> bool {
        self.0.host.read_replica(|replica| retention::is_on(replica, &self.0.name, tasks::PAUSED))
    }

    /// Adds a new task to this queue, and returns its id.
    pub async fn push(&self, spec: &TaskSpec) -> Result<(String, Receipt), Error> {
        let id = random_id();
        self.0.host.record_created_id(&id);
        let creation = self.pushed_task(&id, spec.clone()).await?;
        let receipt = self.0.host.write_as_owner(vec![creation], Durability::Local).await?;
        Ok((id, receipt))
    }

    /// Like [`RawQueue::push`], as a write of a shared request. Returns `None` if the task is not valid, or would have
    /// to wait for a prerequisite.
    pub fn shared_push(&self, spec: TaskSpec) -> Option<SharedWrite> {
        let id = random_id();
        let creation = self.pushed_task(&id, spec).now_or_never()?.ok()?;
        Some(ReadyWrite::of_owner(vec![creation], Durability::Local, Some(Created { id, dropped: None })).into())
    }

    async fn pushed_task(&self, id: &str, spec: TaskSpec) -> Result<DocumentWrite, TaskError> {
        let spec = TaskSpec { queue: self.0.name.clone(), ..spec };
        let fields = Tasks::of(&self.0.host).0.new_fields_for_random_id(id, &spec).await?;
        Ok(DocumentWrite::creation(address(id)?, fields))
    }

    /// The counts of this queue, and how long its tasks have waited.
    pub fn activity(&self) -> Result<QueueActivity, TaskError> {
        let node = &self.0.host;
        Ok(node.if_intact(|| {
            Tasks::of(node).0.with_index(|index| index.activity_of(&self.0.name, node.now().mono_ms()))
        })?)
    }

    /// How long this queue keeps finished tasks.
    pub fn retention(&self) -> Result<Retention, TaskError> {
        Ok(self.0.host.if_intact(|| self.0.host.read_replica(|replica| retention::read(replica, &self.0.name)))?)
    }

    /// True if the new tasks of this queue go on without a quorum, unless they say otherwise.
    pub fn is_offline(&self) -> bool {
        self.0.host.read_replica(|replica| offline::is_default_of(replica, &self.0.name))
    }

    /// Changes the settings of this queue. This works without a quorum.
    pub async fn set(&self, change: QueueChange) -> Result<Receipt, TaskError> {
        check_queue(&self.0.name)?;
        if change.offline == Some(true) || change.paused == Some(true) {
            self.0.host.if_intact(|| self.0.host.read_replica(offline::check_gate))??;
        }
        let edit = DocumentWrite::edit(Address::new(retention::COLLECTION, &self.0.name)?, retention::edits(change)?);
        let write = DocumentWrite { missing: Missing::Create, ..edit };
        // Unchanged settings are written too. Otherwise a repeated pause would lose against an earlier, unseen resume.
        Ok(self.0.host.write_as(WriteOrigin::Owner, vec![write], Durability::Local).await?)
    }

    /// Retries up to 256 failed tasks, in the order of their ids. Pass the `next` of the result as `after`, until it is
    /// `None`. After an error, some tasks may have been retried.
    pub async fn retry_failed(&self, after: Option<&str>) -> Result<QueueRetried, TaskError> {
        self.0.host.check_intact().map_err(WriteError::from)?;
        let tasks = Tasks::of(&self.0.host);
        let filter = TaskFilter { queue: Some(&self.0.name), state: Some(TaskState::Failed), ..TaskFilter::default() };
        let (ids, next) = tasks.page_of_ids(filter, after, RETRIED_MAX);
        let mut outcome = QueueRetried { next, ..QueueRetried::default() };
        for ids in ids.chunks(DECIDED_AT_ONCE) {
            for result in join_all(ids.iter().map(|id| tasks.retry_unless_cancelled(id))).await {
                match result {
                    Ok(_) => outcome.retried += 1,
                    Err(
                        TaskError::State { .. }
                        | TaskError::Cancelled
                        | TaskError::Expired
                        | TaskError::NotFound(_)
                        | TaskError::Claimed { .. },
                    ) => {
                        outcome.skipped += 1;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(outcome)
    }

    /// Deletes up to 256 failed tasks, in pages like those of [`RawQueue::retry_failed`]. The last page also forgets
    /// the failed tasks that the retention has deleted, which ends the alert `task_failed`.
    pub async fn discard_failed(&self, after: Option<&str>) -> Result<QueueDiscarded, TaskError> {
        self.0.host.check_intact().map_err(WriteError::from)?;
        let tasks = Tasks::of(&self.0.host);
        let filter = TaskFilter { queue: Some(&self.0.name), state: Some(TaskState::Failed), ..TaskFilter::default() };
        let (ids, next) = tasks.page_of_ids(filter, after, RETRIED_MAX);
        let mut discarded = 0;
        for ids in ids.chunks(DECIDED_AT_ONCE) {
            for result in join_all(ids.iter().map(|id| retention::discard(&tasks.0, id))).await {
                match result {
                    Ok(()) => discarded += 1,
                    // Somebody else has retried or deleted the task.
                    Err(TaskError::State { .. } | TaskError::NotFound(_)) => {}
                    Err(TaskError::Decide(DecideError::Differs { .. } | DecideError::Held { .. })) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        if next.is_none() {
            discarded += DeletedFailures::discard(&self.0.host, &self.0.name)?;
        }
        self.0.host.wait_durable().await?;
        Ok(QueueDiscarded { discarded, next })
    }
}

fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl Tasks {
    pub(crate) fn of(node: &DataNode) -> Self {
        // A program that embeds a node has no other one to ask.
        Self(tasks::Tasks::on(node.clone()).allowing_provisional(true))
    }

    /// Creates a task. This works without a quorum, but a worker needs one to claim it, unless it is an offline task.
    pub async fn create(&self, id: &str, spec: &TaskSpec) -> Result<Receipt, Error> {
        if !is_task(id) {
            return Err(TaskError::NotATask(id.to_owned()).into());
        }
        let fields = self.0.new_fields(id, spec).await?;
        Ok(self.0.host.create_if_absent(address(id)?, fields).await?.ok_or_else(|| TaskError::Exists(id.to_owned()))?)
    }

    /// Like [`Tasks::create`], as a write of a shared request. Returns `None` if the task is not valid, or would have to
    /// wait for a prerequisite or for the voters.
    #[doc(hidden)]
    pub fn shared_creation(&self, id: &str, spec: &TaskSpec) -> Option<SharedWrite> {
        let address = address(id).ok().filter(|_| is_task(id))?;
        let fields = self.0.new_fields(id, spec).now_or_never()?.ok()?;
        Some(ReadyWrite::of_owner(vec![DocumentWrite::creation(address, fields)], Durability::Local, None).into())
    }

    /// Lists the tasks that `filter` selects, sorted by id. Starts after the id `after`, and also returns the value of
    /// `after` for the next page.
    pub fn list(
        &self,
        filter: TaskFilter<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Task>, Option<String>), Error> {
        Ok(self.0.host.if_intact(|| {
            // Whoever serves a request decides what its sender may see of each task.
            let node = &self.0.host.with_requester(Requester::default());
            let prefix = format!("{}/", tasks::COLLECTION);
            let mut snapshot = Snapshot::take(node, &format!("{prefix}{}", filter.prefix));
            let (ids, next) = self.page_of_ids(filter, after, limit);
            let mut names = BTreeSet::new();
            names.extend(ids.iter().map(|id| Arc::<str>::from(format!("{prefix}{id}"))));
            // The index can be newer than the snapshot, so it may have left out the tasks that have changed.
            if !filter.blocked {
                let is_on_page = |id: &str| Some(id) > after && next.as_deref().is_none_or(|last| id <= last);
                let changed = snapshot.copy_changed(node).into_iter().map(|(name, _)| name);
                names
                    .extend(changed.filter(|name| is_task(&name[prefix.len()..]) && is_on_page(&name[prefix.len()..])));
            }
            let copies = snapshot.copy(node, &names);
            let listed = resolve_copies(node, snapshot.rules.clone(), copies.into_iter())
                .map(|(name, resolved)| self.0.parse_task(&name[prefix.len()..], &resolved.view.fields, resolved.stale))
                .filter(|task| filter.state.is_none_or(|state| task.state == state))
                .filter(|task| filter.queue.is_none_or(|queue| task.queue == queue));
            let (page, last) = paginate(listed, limit, |task| &task.id);
            let mut check = FitCheck::of(node);
            (page.into_iter().map(|task| check.add_to(task)).collect(), last.or(next))
        })?)
    }

    fn with_fit(&self, task: Task) -> Task {
        FitCheck::of(&self.0.host.with_requester(Requester::default())).add_to(task)
    }

    async fn retry_unless_cancelled(&self, id: &str) -> Result<Task, TaskError> {
        if self.0.get(id)?.cancel { Err(TaskError::Cancelled) } else { self.0.retry(id).await }
    }

    fn page_of_ids(
        &self,
        filter: TaskFilter<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> (Vec<Arc<str>>, Option<String>) {
        paginate(self.0.with_index(|index| index.ids(filter, after, limit.saturating_add(1))), limit, |id| id)
    }

    /// The queues with tasks, and the number of tasks in each state, as this node knows them.
    pub fn queues(&self) -> Result<Vec<(String, Depth)>, Error> {
        let depths = |index: &mut QueueIndex| index.depths().map(|(queue, depth)| (queue.to_owned(), depth)).collect();
        Ok(self.0.host.if_intact(|| self.0.with_index(depths))?)
    }

    /// The activity of each queue that has tasks or settings, sorted by name.
    #[doc(hidden)]
    pub fn activity(&self) -> Result<Vec<QueueActivity>, TaskError> {
        Ok(self.0.host.if_intact(|| {
            let with_settings = self.0.host.documents(retention::COLLECTION, None);
            let empty = with_settings.map(|(queue, _)| QueueActivity { queue, ..QueueActivity::default() });
            let with_tasks = self.0.with_index(|index| index.activity(self.0.host.now().mono_ms()));
            let mut by_name = BTreeMap::new();
            by_name.extend(empty.chain(with_tasks).map(|activity| (activity.queue.clone(), activity)));
            by_name.into_values().collect()
        })?)
    }

    /// How long a queue keeps finished tasks.
    pub fn retention(&self, queue: &str) -> Result<Retention, Error> {
        Ok(RawQueue::of(&self.0.host, queue).retention()?)
    }

    /// Changes how long a queue keeps finished tasks. This works without a quorum.
    pub async fn set_retention(&self, queue: &str, change: RetentionChange) -> Result<Receipt, Error> {
        self.set_queue(queue, change.into()).await
    }

    /// Changes the settings of a queue, such as whether its new tasks are offline tasks. This works without a quorum.
    pub async fn set_queue(&self, queue: &str, change: QueueChange) -> Result<Receipt, Error> {
        Ok(RawQueue::of(&self.0.host, queue).set(change).await?)
    }

    /// Retries up to 256 failed tasks of a queue, in the order of their ids. Pass the `next` of the result as `after`,
    /// until it is `None`. After an error, or if you cancel the call, some tasks may have been retried.
    pub async fn retry_failed(&self, queue: &str, after: Option<&str>) -> Result<QueueRetried, Error> {
        Ok(RawQueue::of(&self.0.host, queue).retry_failed(after).await?)
    }

    /// Deletes up to 256 failed tasks of a queue. Pass the `next` of the result as `after`, until it is `None`. That
    /// ends the alert `task_failed`, also for the failed tasks that the retention has deleted.
    pub async fn discard_failed(&self, queue: &str, after: Option<&str>) -> Result<QueueDiscarded, Error> {
        Ok(RawQueue::of(&self.0.host, queue).discard_failed(after).await?)
    }

    /// Claims one particular task, where [`Queue::claim`](crate::Queue::claim) takes the next one. It does not wait.
    ///
    /// It is safe to cancel: a task that was already on its way is given back, and that attempt does not count.
    pub async fn claim(&self, id: &str, options: &WorkOptions) -> Result<Claim, Error> {
        self.0.host.check_has_data()?;
        let tasks = self.0.clone();
        let id = id.to_owned();
        let WorkOptions { worker, lease, host, .. } = options.clone();
        host.iter().chain([&worker]).try_for_each(|name| tasks::check_worker(name))?;
        embedded::note_contact(&tasks.host, &worker, host.as_deref());
        let request = async move { Ok(embedded::claimed(&tasks.host, tasks.claim(&id, &worker, lease).await?)) };
        guard_claim(embedded::handle(&self.0.host), lease, request).await
    }

    /// Reports the progress of a task, as any JSON value. With the `token` of the claim, this first asks a quorum, and
    /// fails if the worker has lost the task. Without one, it needs no quorum.
    pub async fn progress(&self, id: &str, token: Option<FencingToken>, progress: Json) -> Result<Receipt, Error> {
        self.progress_of(id, token.map(|token| token.get().into()), progress, true).await
    }

    /// Like [`Tasks::progress`], for the server.
    #[doc(hidden)]
    pub async fn progress_of(
        &self,
        id: &str,
        hold: Option<Hold>,
        progress: Json,
        allows_provisional: bool,
    ) -> Result<Receipt, Error> {
        self.get(id)?;
        let address = address(id)?;
        if let Some(hold) = hold {
            self.0.clone().allowing_provisional(allows_provisional).check_holds(id, hold).await?;
        }
        let write = DocumentWrite::edit(address, vec![Task::progress(progress)]);
        Ok(self.0.host.write_differences(vec![write], Durability::Local).await?)
    }
}

/// The workflows that the simulator runs too.
impl Tasks {
    /// The task as this node knows it.
    pub fn get(&self, id: &str) -> Result<Task, Error> {
        Ok(self.with_fit(self.0.get(id)?))
    }

    /// Like [`Tasks::get`], but if the task has just finished, waits up to 4 s for what its worker has written.
    pub async fn get_with_writes(&self, id: &str) -> Result<Task, Error> {
        Ok(self.with_fit(self.0.get_with_writes(id).await?))
    }

    /// Cancels a task. A pending task is cancelled at once, or as soon as a quorum is reachable. A claimed or running
    /// task is cancelled when its worker learns of the request, or when that worker is lost.
    pub async fn cancel(&self, id: &str) -> Result<Task, Error> {
        Ok(self.0.cancel(id).await?)
    }

    /// Puts a failed or cancelled task back into the queue, and resets its number of attempts.
    pub async fn retry(&self, id: &str) -> Result<Task, Error> {
        Ok(self.0.retry(id).await?)
    }
}

/// The workflows that the simulator runs too.
impl RawQueue {
    /// Waits for a task until `wait` has passed or `stop` completes. If you drop the future instead, the voters may
    /// still decide a claim, and the task stays taken for its lease.
    pub async fn claim_unless(
        &self,
        worker: &str,
        lease: Duration,
        wait: Duration,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Option<RawClaim>, TaskError> {
        self.0.claim_unless(worker, lease, wait, stop).await
    }
}

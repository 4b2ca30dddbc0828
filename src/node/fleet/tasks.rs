//! The Rust API for tasks and their queues. A quorum gives each task to one worker at a time. See
//! [`folkmoot_fleet::tasks`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use folkmoot_contract::QueueRetried;
use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::host::locked;
pub use folkmoot_fleet::tasks::TasksError;
pub use folkmoot_fleet::tasks::queue_index::Depth;
use folkmoot_fleet::tasks::queue_index::{QueueActivity, QueueIndex};
use folkmoot_fleet::tasks::working::address;
use folkmoot_fleet::tasks::{
    COLLECTION, Retention, RetentionChange, Task, TaskError, TaskFilter, TaskSpec, TaskState, check_queue, is_task,
    retention,
};
use folkmoot_fleet::{Host, tasks};
use futures::future::join_all;
use serde_json::Value as Json;

use super::workflows::workflows_on_node;
use crate::Broken;
use crate::cluster::lock::{LockGuard, keep};
use crate::data::read::page;
use crate::data::write::{DocumentWrite, Durability, Missing, Receipt, WriteError};
use crate::runtime::handle::Node;

/// The maximum number of tasks that a voter requeues or cancels in one round.
const TIDIED_MAX: usize = 64;
/// The number of tasks that a bulk operation puts to the voters at once. They share their writes to the disk.
pub(crate) const DECIDED_AT_ONCE: usize = 32;
/// The number of tasks that one call retries. It takes 8 rounds of decisions, so a few seconds on slow links.
const RETRIED_MAX: usize = 8 * DECIDED_AT_ONCE;

workflows_on_node! {
    /// The tasks of the cluster.
    Tasks: tasks::Tasks<Node>
}
workflows_on_node! {
    /// A task queue of the cluster.
    Queue: tasks::Queue<Node>
}
/// A task that a worker has claimed, with its fencing token and its lease.
pub type Claim = tasks::Claim<Instant>;
/// The result of renewing a claim.
pub type Renewed = tasks::Renewed<Instant>;

impl Node {
    /// The tasks of all queues.
    pub fn tasks(&self) -> Tasks {
        Tasks(tasks::Tasks::on(self.clone()))
    }

    /// The task queue with this name. You do not have to create it.
    pub fn queue(&self, name: &str) -> Queue {
        Queue(tasks::Queue::on(self.clone(), name))
    }
}

impl Queue {
    /// Adds a new task to this queue, and returns its id.
    pub async fn push(&self, spec: &TaskSpec) -> Result<(String, Receipt), TasksError> {
        let id = format!("{:032x}", rand::random::<u128>());
        self.host.remember_id(&id);
        let spec = TaskSpec { queue: self.name.clone(), ..spec.clone() };
        let receipt = self.host.tasks().create(&id, &spec).await?;
        Ok((id, receipt))
    }

    /// The number of tasks of this queue in each state, as this node knows them.
    pub fn depth(&self) -> Result<Depth, Broken> {
        Ok(self.activity()?.depth)
    }

    /// The counts of this queue, and how long its tasks have waited.
    pub fn activity(&self) -> Result<QueueActivity, Broken> {
        let node = &self.host;
        node.if_intact(|| node.tasks().with_index(|index| index.activity_of(&self.name, node.now().mono_ms())))
    }

    /// How long this queue keeps finished tasks.
    pub fn retention(&self) -> Result<Retention, Broken> {
        self.host.if_intact(|| self.host.look(|replica| retention::read(replica, &self.name)))
    }

    /// Changes how long this queue keeps finished tasks. This works without a quorum.
    pub async fn set_retention(&self, change: RetentionChange) -> Result<Receipt, TasksError> {
        check_queue(&self.name)?;
        let edit = DocumentWrite::edit(Address::new(retention::COLLECTION, &self.name)?, change.edits()?);
        Ok(self.host.keep_up(vec![DocumentWrite { missing: Missing::Create, ..edit }], Durability::Local).await?)
    }

    /// Retries up to 256 failed tasks, in the order of their ids. Pass the `next` of the result as `after`, until it is
    /// `None`. After an error, some tasks may have been retried.
    pub async fn retry_failed(&self, after: Option<&str>) -> Result<QueueRetried, TasksError> {
        self.host.check_intact().map_err(WriteError::from)?;
        let tasks = self.host.tasks();
        let filter = TaskFilter { queue: Some(&self.name), state: Some(TaskState::Failed), prefix: "" };
        let (ids, next) = tasks.page_of_ids(filter, after, RETRIED_MAX);
        let mut outcome = QueueRetried { next, ..QueueRetried::default() };
        for ids in ids.chunks(DECIDED_AT_ONCE) {
            for result in join_all(ids.iter().map(|id| tasks.retry(id))).await {
                match result {
                    Ok(_) => outcome.retried += 1,
                    Err(TasksError::Task(_) | TasksError::NotFound(_) | TasksError::Claimed { .. }) => {
                        outcome.skipped += 1;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(outcome)
    }
}

impl Tasks {
    /// Creates a task. This works without a quorum, but a worker needs a quorum to claim the task.
    pub async fn create(&self, id: &str, spec: &TaskSpec) -> Result<Receipt, TasksError> {
        if !is_task(id) {
            return Err(TaskError::NotATask(id.to_owned()).into());
        }
        let fields = spec.fields(self.host.now().wall_ms)?;
        self.host.create(address(id)?, fields).await?.ok_or_else(|| TasksError::Exists(id.to_owned()))
    }

    /// Lists the tasks that `filter` selects, sorted by id. Starts after the id `after`, and also returns the value of
    /// `after` for the next page.
    pub fn list(
        &self,
        filter: TaskFilter<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Task>, Option<String>), Broken> {
        self.host.if_intact(|| {
            let (ids, next) = self.page_of_ids(filter, after, limit);
            // A task may have changed since the index was read.
            let is_wanted = |task: &Task| filter.state.is_none_or(|state| task.state == state);
            (ids.iter().filter_map(|id| self.get(id).ok()).filter(is_wanted).collect(), next)
        })
    }

    fn page_of_ids(
        &self,
        filter: TaskFilter<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> (Vec<Arc<str>>, Option<String>) {
        page(self.with_index(|index| index.ids(filter, after, limit.saturating_add(1))), limit, |id| id)
    }

    /// The queues with tasks, and the number of tasks in each state, as this node knows them.
    pub fn queues(&self) -> Result<Vec<(String, Depth)>, Broken> {
        let depths = |index: &mut QueueIndex| index.depths().map(|(queue, depth)| (queue.to_owned(), depth)).collect();
        self.host.if_intact(|| self.with_index(depths))
    }

    /// The activity of each queue that has tasks or settings, sorted by name.
    pub fn activity(&self) -> Result<Vec<QueueActivity>, Broken> {
        self.host.if_intact(|| {
            let with_settings = self.host.documents(retention::COLLECTION, None);
            let empty = with_settings.map(|(queue, _)| QueueActivity { queue, ..QueueActivity::default() });
            let with_tasks = self.with_index(|index| index.activity(self.host.now().mono_ms()));
            let mut by_name = BTreeMap::new();
            by_name.extend(empty.chain(with_tasks).map(|activity| (activity.queue.clone(), activity)));
            by_name.into_values().collect()
        })
    }

    /// Updates the index, and reads it. This locks the replica, so the caller must not hold that lock.
    pub(crate) fn with_index<T>(&self, read: impl FnOnce(&mut QueueIndex) -> T) -> T {
        let mut index = locked(&self.host.inner.apps.queue_index);
        index.look(&self.host);
        read(&mut index)
    }

    /// Renews the lease until the returned guard is dropped. The guard reports when the work must stop.
    pub fn keep(&self, claim: &Claim) -> LockGuard {
        keep(&self.host, &claim.grant, claim.lease)
    }

    /// Reports the progress of a task, as any JSON value.
    pub async fn progress(&self, id: &str, progress: Json) -> Result<Receipt, TasksError> {
        self.get(id)?;
        let write = DocumentWrite::edit(address(id)?, vec![Task::progress(progress)]);
        Ok(self.host.keep_up(vec![write], Durability::Local).await?)
    }

    /// Requeues a task if this voter saw that its worker's lease ended. Also cancels an unclaimed task if somebody
    /// requested its cancellation.
    pub(crate) async fn tidy(&self) {
        for id in
            self.on_queue_index(|queue_index, _| queue_index.unwanted().take(TIDIED_MAX).map(str::to_owned).collect())
        {
            if let Err(error) = self.discard(&id).await {
                tracing::debug!(task = id, %error, "not cancelled yet");
            }
        }
        // Each voter does this, because the first one may be off. It is rare.
        let is_voter = self.host.look(|replica| replica.ballots().is_voter(&self.host.id()));
        let limit = if is_voter { DECIDED_AT_ONCE } else { 0 };
        let reused: Vec<_> = self.with_index(|index| index.with_leftovers().take(limit).map(str::to_owned).collect());
        // After a failure, the next round tries again.
        join_all(reused.iter().map(|id| retention::clear_leftovers(&self.0, id))).await;
        let mut lapsed: Vec<_> = self.host.quorum().lapsed(COLLECTION).into_iter().map(|(id, _)| id).collect();
        // A worker that released the lock no longer has the task, even if the document still names the worker.
        lapsed.extend(self.on_queue_index(|queue_index, replica| {
            let has_worker = |id: &&str| replica.ballots().is_lock_held(&format!("{COLLECTION}/{id}"));
            queue_index.held().filter(|id| !has_worker(id)).map(str::to_owned).collect()
        }));
        // Somebody may hold a lock with this name without having claimed the task.
        lapsed.retain(|id| self.get(id).is_ok_and(|task| task.state.is_held()));
        for id in lapsed.into_iter().take(TIDIED_MAX) {
            match self.take_back(&id).await {
                Ok(task) => tracing::warn!(task = id, state = %task.state, "the lease of the task's worker ran out"),
                // The worker renewed in time, another voter was faster, or the lock belongs to no task.
                Err(error) => tracing::debug!(task = id, %error, "left as it is"),
            }
        }
    }

    /// Runs `select` if this node is the first voter. Other nodes get an empty list, so only one node does the work.
    fn on_queue_index(&self, select: impl FnOnce(&QueueIndex, &Replica) -> Vec<String>) -> Vec<String> {
        self.with_index(|index| {
            let replica = self.host.inner.replica.read();
            let is_first = replica.ballots().place(&self.host.id()) == Some(0);
            if is_first { select(index, &replica) } else { Vec::new() }
        })
    }
}

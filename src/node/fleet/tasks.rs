//! The Rust API for tasks and their queues. A quorum gives each task to one worker at a time. See
//! [`folkmoot_fleet::tasks`].

use std::time::Instant;

use folkmoot_core::engine::Replica;
use folkmoot_fleet::host::locked;
pub use folkmoot_fleet::tasks::TasksError;
pub use folkmoot_fleet::tasks::queue_index::Depth;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::tasks::working::address;
use folkmoot_fleet::tasks::{COLLECTION, Task, TaskError, TaskSpec, TaskState, is_task};
use folkmoot_fleet::{Host, tasks};
use serde_json::Value as Json;

use super::workflows::workflows_on_node;
use crate::Broken;
use crate::cluster::lock::{LockGuard, keep};
use crate::data::read::page;
use crate::data::write::{DocumentWrite, Durability, Receipt};
use crate::runtime::handle::Node;

/// The maximum number of tasks that a voter requeues or cancels in one round.
const TIDIED_MAX: usize = 64;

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
        let depth = self.host.tasks().queues()?.into_iter().find(|(queue, _)| *queue == self.name);
        Ok(depth.map(|(_, depth)| depth).unwrap_or_default())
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

    /// Lists tasks as this node knows them, sorted by id. `queue` and `state` are optional filters. Starts after the id
    /// `after`, and also returns the value of `after` for the next page.
    pub fn list(
        &self,
        queue: Option<&str>,
        state: Option<TaskState>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Task>, Option<String>), Broken> {
        self.host.if_intact(|| {
            let documents = self.host.documents(COLLECTION, after).filter(|(id, _)| is_task(id));
            let tasks = documents.map(|(id, shown)| self.task(&id, &shown.view.fields, shown.stale));
            let is_wanted = |task: &Task| {
                queue.is_none_or(|queue| task.queue == queue) && state.is_none_or(|state| task.state == state)
            };
            page(tasks.filter(is_wanted), limit, |task| &task.id)
        })
    }

    /// The queues with tasks, and the number of tasks in each state, as this node knows them.
    pub fn queues(&self) -> Result<Vec<(String, Depth)>, Broken> {
        self.host.if_intact(|| {
            let mut queue_index = locked(&self.host.inner.apps.queue_index);
            queue_index.look(&self.host);
            queue_index.depths().map(|(queue, depth)| (queue.to_owned(), depth.clone())).collect()
        })
    }

    /// Renews the lease until the returned guard is dropped. The guard reports when the work must stop.
    pub fn keep(&self, claim: &Claim) -> LockGuard {
        keep(&self.host, &claim.grant, claim.lease)
    }

    /// Reports the progress of a task, as any JSON value.
    pub async fn progress(&self, id: &str, progress: Json) -> Result<Receipt, TasksError> {
        self.get(id)?;
        let write = DocumentWrite::edit(address(id)?, vec![Task::progress(progress)]);
        Ok(self.host.write(vec![write], Durability::Local).await?)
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
        let mut queue_index = locked(&self.host.inner.apps.queue_index);
        queue_index.look(&self.host);
        let replica = self.host.inner.replica.read();
        let is_first = replica.ballots().place(&self.host.id()) == Some(0);
        if is_first { select(&queue_index, &replica) } else { Vec::new() }
    }
}

//! Deals with the unfinished tasks of a queue as a whole: cancels many of them, and tells a worker whether any of them
//! can still come to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_contract::{OutOfReach, QueueCancel, QueueCancelled, UnfinishedState};
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::fit::{Offer, Unreachable};
use folkmoot_fleet::tasks::workflow::address;
use folkmoot_fleet::tasks::{DECIDED_AT_ONCE, Requirements, Task, TaskError, TaskFilter, TaskState, check_queue};
use futures::future::join_all;

use super::tasks::{RawQueue, Tasks};
use super::unfit_tasks::FitCheck;
use crate::data::read::paginate;
use crate::data::requester::Requester;
use crate::data::write::decision::DecideError;
use crate::data::write::{DocumentWrite, Durability, WriteError};

/// The number of cancellations that the voters decide at the same time, so that they share their syncs.
const CANCELLED_AT_ONCE: usize = 4 * DECIDED_AT_ONCE;
/// The number of tasks that one call cancels. It takes 8 rounds of decisions, so a few seconds on slow links.
const CANCELLED_MAX: usize = 8 * CANCELLED_AT_ONCE;

impl RawQueue {
    /// Cancels up to 1,024 unfinished tasks, in the order of their ids. Pass the `next` of the result as `after`, until
    /// it is `None`. This works without a quorum. After an error, some tasks may have been cancelled.
    pub async fn cancel(&self, request: &QueueCancel) -> Result<QueueCancelled, TaskError> {
        check_queue(&self.0.name)?;
        self.0.host.check_intact().map_err(WriteError::from)?;
        if request.dry_run {
            let asked = self.select(request, usize::MAX).len() as u64;
            return Ok(QueueCancelled { asked, ..QueueCancelled::default() });
        }
        let (ids, next) = paginate(self.select(request, CANCELLED_MAX + 1), CANCELLED_MAX, |id| id);
        let cancelled = self.cancel_pending(&ids).await;
        let asked = self.ask_to_cancel(&ids, request.state).await?;
        self.0.host.wait_durable().await?;
        Ok(QueueCancelled { cancelled, asked, next })
    }

    /// The first `limit` ids that the request selects in each state, in order.
    fn select(&self, request: &QueueCancel, limit: usize) -> BTreeSet<Arc<str>> {
        let filter = |state: &TaskState| TaskFilter {
            queue: Some(&self.0.name),
            state: Some(*state),
            blocked: request.state == Some(UnfinishedState::Blocked),
            prefix: request.prefix.as_deref().unwrap_or_default(),
        };
        let after = request.after.as_deref();
        Tasks::of(&self.0.host).0.with_index(|index| {
            states(request.state).iter().flat_map(|state| index.ids(filter(state), after, limit)).collect()
        })
    }

    /// Lets the voters cancel those of the tasks that are pending, for as long as they answer. Returns how many.
    async fn cancel_pending(&self, ids: &[Arc<str>]) -> u64 {
        let tasks = Tasks::of(&self.0.host).0;
        let mut cancelled = 0;
        for ids in ids.chunks(CANCELLED_AT_ONCE) {
            let mut pending = ids.to_vec();
            pending.retain(|id| tasks.get(id).is_ok_and(|task| task.state == TaskState::Pending));
            let outcomes = join_all(pending.iter().map(|id| tasks.cancel_pending(id))).await;
            cancelled += outcomes.iter().filter(|outcome| outcome.is_ok()).count() as u64;
            if outcomes.iter().any(|outcome| matches!(outcome, Err(TaskError::Decide(DecideError::Quorum(_))))) {
                break;
            }
        }
        cancelled
    }

    /// Asks, in one write, to cancel those of the tasks that are still in the `selected` state. Returns how many.
    async fn ask_to_cancel(&self, ids: &[Arc<str>], selected: Option<UnfinishedState>) -> Result<u64, TaskError> {
        let tasks = Tasks::of(&self.0.host).0;
        let left = ids.iter().filter_map(|id| tasks.get(id).ok()).filter(|task| states(selected).contains(&task.state));
        let mut asked = 0;
        let mut writes = Vec::new();
        for task in left {
            asked += 1;
            if !task.cancel {
                writes.push(DocumentWrite::edit(address(&task.id)?, vec![Task::ask_to_cancel()]));
            }
        }
        if !writes.is_empty() {
            self.0.host.without_locks().write_as_owner(writes, Durability::Local).await?;
        }
        Ok(asked)
    }

    /// `None` if some pending task of this queue can come to the worker within an hour, unless the queue is paused.
    pub fn out_of_reach(&self, worker: &str) -> Option<OutOfReach> {
        let node = &self.0.host.with_requester(Requester::default());
        let tasks = Tasks::of(node).0;
        // The check reads the index, so it cannot run while that is locked.
        let mut check = FitCheck::of(node);
        let mut unfit: BTreeSet<Requirements> = tasks.with_index(|index| index.requirements().cloned().collect());
        unfit.retain(|wanted| check.reason(wanted).is_some());
        let is_served =
            |queue: &str, wanted: &Requirements| !unfit.contains(wanted) && !Self::of(node, queue).is_paused();
        let offer = node.read_replica(|replica| Offer::of(replica, worker));
        let Unreachable { unfit, delayed, blocked } =
            tasks.with_index(|index| index.unreachable(&self.0.name, &offer, node.now().mono_ms(), is_served))?;
        Some(OutOfReach { unfit, delayed, blocked })
    }
}

fn states(selected: Option<UnfinishedState>) -> &'static [TaskState] {
    match selected {
        None => &[TaskState::Pending, TaskState::Claimed, TaskState::Running],
        Some(UnfinishedState::Pending | UnfinishedState::Blocked) => &[TaskState::Pending],
        Some(UnfinishedState::Claimed) => &[TaskState::Claimed],
        // Most workers never report their start.
        Some(UnfinishedState::Running) => &[TaskState::Claimed, TaskState::Running],
    }
}

//! Hands out the tasks of a queue. Of those that [fit](super::fit) the worker, higher priorities come first, then older
//! tasks.
//!
//! # Known limits
//!
//! - A node that has no quorum, and whose clock is behind, can create a task that counts as finished. For that, the
//!   task must reuse the id of one that was deleted at a later time than this clock shows, and whose tombstone is gone.
//! - Each claim of a blocked task by its id reads the prerequisite from the voters, in turns with the prerequisite's
//!   own worker. If ten programs keep trying at a node whose round trips take 300 ms, that worker can lose a lease of
//!   one second again and again. The workers of a queue do not try blocked tasks.

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use folkmoot_core::engine::paxos::QuorumError;
use folkmoot_core::engine::paxos::decision::check_lease;

use super::attempts::ClaimKey;
use super::offline::{self, TURN};
use super::queue_index::{Pick, Turn, Wish};
use super::{Claim, PAUSED, Task, TaskError, TaskState, Tasks, check_queue, check_worker, retention};
use crate::deciding::DecideError;
use crate::host::{Host, either, locked, timeout_at};
use crate::leases::LockError;
use crate::workers::{Withheld, admit, check_takes_work};
use crate::write::WriteError;

/// The maximum time that a request waits for a task.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// The number of queues that one claim can name.
pub const QUEUES_MAX: usize = 64;
/// The maximum number of failed claims in a row. At this limit, the request waits before it tries again.
const LOST_MAX: usize = 64;
/// A waiting request checks again after this time, even without a change.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// A request that leaves a task to another node checks this often whether that node has taken it.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How a request looks for a task.
pub(super) struct Search<'a> {
    pub worker: &'a str,
    pub lease: Duration,
    /// True if this node has no quorum, and hands out offline tasks by itself.
    pub is_offline: bool,
    /// True if the request leaves a new task to the node whose turn it is.
    pub can_wait: bool,
    pub lost_max: usize,
    pub key: Option<&'a ClaimKey>,
    /// An attempt whose report is under way, so that its resources are free.
    pub finished: Option<&'a str>,
}

/// The result of a [`Search`].
pub(super) enum Found<T> {
    Claim(Box<Claim<T>>),
    /// Another node is about to take the tasks that are ready.
    OthersTurn,
    Nothing,
}

/// A handle to one named task queue of the cluster, from which workers claim the next task that is ready.
#[derive(Clone, Debug)]
pub struct Queue<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
    /// The name of the queue.
    pub name: String,
    /// The queues from which a claim takes its task. The first one is `name`.
    names: Vec<String>,
    pub(super) allows_provisional: bool,
}

impl<H: Host> Queue<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H, name: &str) -> Self {
        Self { host, name: name.to_owned(), names: vec![name.to_owned()], allows_provisional: false }
    }

    /// Lets a claim also take tasks from these queues, as if all of them were one.
    pub fn and(mut self, others: impl IntoIterator<Item = String>) -> Self {
        self.names.extend(BTreeSet::from_iter(others).into_iter().filter(|other| *other != self.name));
        self
    }

    /// Lets this node hand out offline tasks while it has no quorum.
    pub fn allowing_provisional(self, allows_provisional: bool) -> Self {
        Self { allows_provisional, ..self }
    }

    /// The name of the queue.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Claims a task for this worker, for the duration `lease`. Returns `None` if no task becomes available within the
    /// duration `wait`. For a drained worker, no task is available.
    pub async fn claim(
        &self,
        worker: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<Option<Claim<H::Time>>, TaskError> {
        self.claim_unless(worker, lease, wait, pending()).await
    }

    /// Like [`Queue::claim`], but stops waiting when `stop` completes. If you drop the future instead, the voters may
    /// still decide a claim, and the task stays taken for its lease.
    pub async fn claim_unless(
        &self,
        worker: &str,
        lease: Duration,
        wait: Duration,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Option<Claim<H::Time>>, TaskError> {
        let mut stop = pin!(stop);
        self.check_request(worker, lease)?;
        let tasks = self.tasks();
        if !self.may_work_offline() {
            tasks.check_quorum()?;
        }
        let deadline = self.host.monotonic_now() + wait.min(WAIT_MAX);
        let of_tasks = format!("{}/", super::COLLECTION);
        loop {
            // Read the change counter before trying to claim, so that every later change wakes this request.
            let changes = self.host.change_count();
            let no_quorum = tasks.check_quorum().err().filter(|_| self.may_work_offline());
            let is_offline = no_quorum.is_some() && tasks.works_offline();
            let can_wait = self.host.monotonic_now() < deadline;
            let search = Search { worker, lease, is_offline, can_wait, lost_max: LOST_MAX, key: None, finished: None };
            let found =
                if no_quorum.is_none() || is_offline { self.claim_now(&tasks, &search).await? } else { Found::Nothing };
            let is_others_turn = match found {
                Found::Claim(claim) => return Ok(Some(*claim)),
                Found::OthersTurn => true,
                Found::Nothing => false,
            };
            let now = self.host.monotonic_now();
            // `None` would make a worker ask again at once, for ever.
            if self.host.is_stopping() {
                self.host.check_intact().map_err(WriteError::from)?;
                return Err(DecideError::ShuttingDown.into());
            }
            if now >= deadline && !is_others_turn {
                return no_quorum.filter(|_| !is_offline).map_or(Ok(None), Err);
            }
            // The turn of this node for a task comes without a change.
            let poll_interval = if is_others_turn {
                TURN_POLL_INTERVAL
            } else if is_offline && !self.with_ready_tasks().is_empty() {
                TURN / 2
            } else {
                POLL_INTERVAL
            };
            let look = (now + self.next_due_in().min(poll_interval)).min(deadline);
            // Other writes must not wake hundreds of idle workers. The next look finds a resumed queue, or new room.
            let changed = self.host.wait_for_change_in(changes, &of_tasks);
            if either(&mut stop, timeout_at(&self.host, look, changed)).await.is_ok() {
                return Ok(None);
            }
        }
    }

    /// Says why a worker gets no tasks here, or not all that fit it.
    pub fn withheld(&self, worker: &str) -> Option<Withheld> {
        let drained = self.host.read_replica(|replica| check_takes_work(replica, worker)).err();
        drained.or_else(|| self.tasks().with_index(|index| index.refers_elsewhere(&self.host, &self.names, worker)))
    }

    pub(super) fn check_request(&self, worker: &str, lease: Duration) -> Result<(), TaskError> {
        check_worker(worker)?;
        if self.names.len() > QUEUES_MAX {
            return Err(TaskError::TooMany { what: "queues", max: QUEUES_MAX });
        }
        self.names.iter().try_for_each(|name| check_queue(name))?;
        check_lease(lease).map_err(LockError::from)?;
        Ok(())
    }

    pub(super) fn tasks(&self) -> Tasks<H> {
        Tasks::on(self.host.clone())
    }

    /// True if the request allows a provisional claim, and a queue has offline tasks or will get them.
    fn may_work_offline(&self) -> bool {
        let is_offline = |name: &String| {
            self.tasks().with_index(|index| index.has_offline_tasks(name))
                || self.host.read_replica(|replica| offline::is_default_of(replica, name))
        };
        self.allows_provisional && self.names.iter().any(is_offline)
    }

    pub(super) async fn claim_now(&self, tasks: &Tasks<H>, search: &Search<'_>) -> Result<Found<H::Time>, TaskError> {
        let Search { worker, lease, is_offline, can_wait, lost_max, key, finished } = *search;
        if self.with_ready_tasks().is_empty() || admit(&self.host, worker).await.is_err() {
            return Ok(Found::Nothing);
        }
        let mut lost = BTreeSet::new();
        let mut has_yielded = false;
        while lost.len() < lost_max {
            let wish = Wish { queues: &self.with_ready_tasks(), worker, is_offline, shunned: &lost, finished };
            let Some(pick) = tasks.with_index(|index| index.pick(&self.host, &wish)) else { break };
            let picked = PickedTask { host: &self.host, pick: Pick { yields: pick.yields && can_wait, ..pick } };
            if can_wait && !is_offline && picked.pick.turn == Turn::Others {
                return Ok(Found::OthersTurn);
            }
            let asked_ms = self.host.now().mono_ms();
            let claimed = match is_offline {
                true => tasks.claim_offline(&picked.pick, worker, lease).await,
                false => tasks.claim_admitted(&picked.pick, worker, lease, key).await,
            };
            match claimed {
                Ok(claim) => {
                    let took_ms = self.host.now().mono_ms().saturating_sub(asked_ms);
                    locked(self.host.queue_index()).note_claim_time(&claim.task.queue, took_ms);
                    return Ok(Found::Claim(Box::new(claim)));
                }
                Err(TaskError::Withheld(_)) => break,
                Err(TaskError::Decide(DecideError::Quorum(QuorumError::Busy))) if picked.pick.yields => {
                    has_yielded = true;
                    self.note_lost(&picked.pick);
                }
                Err(TaskError::Claimed { .. } | TaskError::Contended(_)) => self.note_lost(&picked.pick),
                // A quick worker of another node may even have finished the task.
                Err(TaskError::State { state, .. }) if state.is_held() || state == TaskState::Done => {
                    self.note_lost(&picked.pick);
                }
                // The task was deleted or has ended.
                Err(TaskError::NotFound(_) | TaskError::Write(WriteError::NotFound { .. })) => {}
                Err(
                    TaskError::State { .. } | TaskError::Cancelled | TaskError::Early { .. } | TaskError::Blocked(_),
                ) => {}
                // Skip a task that cannot be claimed, and continue with the next.
                Err(TaskError::Decide(error @ (DecideError::TooLarge(_) | DecideError::Field { .. }))) => {
                    tracing::warn!(task = picked.pick.id, %error, "the task cannot be claimed");
                }
                Err(error) => return Err(error),
            }
            lost.insert(picked.pick.id.clone());
        }
        // The other node may only have prepared the task.
        Ok(if has_yielded { Found::OthersTurn } else { Found::Nothing })
    }

    /// The queues that have a task that is due, and that are not paused.
    fn with_ready_tasks(&self) -> Vec<String> {
        let now_ms = self.host.now().mono_ms();
        let mut names = self.names.clone();
        self.tasks().with_index(|index| names.retain(|name| index.has_ready(name, now_ms)));
        names.retain(|name| !self.host.read_replica(|replica| retention::is_on(replica, name, PAUSED)));
        names
    }

    fn note_lost(&self, pick: &Pick) {
        locked(self.host.queue_index()).note_lost(&self.host, &self.names, &pick.id);
    }

    /// The time until the next task is due.
    fn next_due_in(&self) -> Duration {
        let index = locked(self.host.queue_index());
        let at_ms = self.names.iter().filter_map(|name| index.next_due_ms(name)).min();
        let now_ms = self.host.now().mono_ms();
        at_ms.map_or(Duration::MAX, |at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms).max(1)))
    }
}

/// A task that this node is trying to claim. Until this value is dropped, the index hides the task from other requests,
/// and counts its resources as used.
pub(super) struct PickedTask<'a, H: Host> {
    host: &'a H,
    pub pick: Pick,
}

impl<'a, H: Host> PickedTask<'a, H> {
    /// Picks one particular task, if it fits the worker.
    pub fn of_task(host: &'a H, task: &Task, worker: &str) -> Result<Self, TaskError> {
        let pick = Tasks::on(host.clone()).with_index(|index| index.pick_task(host, task, worker))?;
        Ok(Self { host, pick })
    }
}

impl<H: Host> Drop for PickedTask<'_, H> {
    fn drop(&mut self) {
        locked(self.host.queue_index()).put_back(&self.pick.id);
    }
}

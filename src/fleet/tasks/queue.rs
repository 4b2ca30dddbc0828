//! Hands out the tasks of a queue. Higher priorities come first, then older tasks.

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use folkmoot_core::engine::paxos::decision::check_lease;

use super::attempts::own_name;
use super::offline::{self, TURN, reached_hosts};
use super::{Claim, TaskError, Tasks, check_queue, check_worker};
use crate::deciding::DecideError;
use crate::host::{Host, either, locked, timeout_at};
use crate::leases::LockError;
use crate::workers::admit;
use crate::write::WriteError;

/// The maximum time that a request waits for a task.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// The maximum number of failed claims in a row. At this limit, the request waits before it tries again.
const LOST_MAX: usize = 64;
/// A waiting request checks again after this time, even without a change.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// A handle to one named task queue of the cluster, from which workers claim the next task that is ready.
#[derive(Clone, Debug)]
pub struct Queue<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
    /// The name of the queue.
    pub name: String,
    allows_provisional: bool,
}

impl<H: Host> Queue<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H, name: &str) -> Self {
        Self { host, name: name.to_owned(), allows_provisional: false }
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
        check_worker(worker)?;
        check_queue(&self.name)?;
        check_lease(lease).map_err(LockError::from)?;
        let tasks = Tasks::on(self.host.clone());
        if !self.may_work_offline() {
            tasks.check_quorum()?;
        }
        let deadline = self.host.monotonic_now() + wait.min(WAIT_MAX);
        loop {
            // Read the change counter before trying to claim, so that every later change wakes this request.
            let changes = self.host.change_count();
            let no_quorum = tasks.check_quorum().err().filter(|_| self.may_work_offline());
            let is_offline = no_quorum.is_some() && tasks.works_offline();
            if (no_quorum.is_none() || is_offline)
                && let Some(claim) = self.claim_now(worker, lease, is_offline).await?
            {
                return Ok(Some(claim));
            }
            let now = self.host.monotonic_now();
            // `None` would make a worker ask again at once, for ever.
            if self.host.is_stopping() {
                self.host.check_intact().map_err(WriteError::from)?;
                return Err(DecideError::ShuttingDown.into());
            }
            if now >= deadline {
                return no_quorum.filter(|_| !is_offline).map_or(Ok(None), Err);
            }
            // The turn of this node for a task comes without a change.
            let poll_interval = if is_offline && self.has_ready() { TURN / 2 } else { POLL_INTERVAL };
            let look = (now + self.next_due_in().min(poll_interval)).min(deadline);
            if either(&mut stop, timeout_at(&self.host, look, self.host.wait_for_change(changes))).await.is_ok() {
                return Ok(None);
            }
        }
    }

    /// True if the request allows a provisional claim, and the queue has offline tasks or will get them.
    fn may_work_offline(&self) -> bool {
        self.allows_provisional
            && (Tasks::on(self.host.clone()).with_index(|index| index.has_offline_tasks(&self.name))
                || self.host.read_replica(|replica| offline::is_default_of(replica, &self.name)))
    }

    async fn claim_now(
        &self,
        worker: &str,
        lease: Duration,
        is_offline: bool,
    ) -> Result<Option<Claim<H::Time>>, TaskError> {
        if !self.has_ready() || admit(&self.host, worker).await.is_err() {
            return Ok(None);
        }
        let mut lost = BTreeSet::new();
        let tasks = Tasks::on(self.host.clone());
        let rank = self.rank();
        while lost.len() < LOST_MAX {
            let picked = if is_offline { self.pick_offline(&lost) } else { self.pick(rank, &lost) };
            let Some(picked) = picked else { return Ok(None) };
            let claimed = match is_offline {
                true => tasks.claim_offline(&picked.id, worker, lease, picked.is_own_turn).await,
                false => tasks.claim_admitted(&picked.id, worker, lease).await,
            };
            match claimed {
                Ok(claim) => return Ok(Some(claim)),
                Err(TaskError::Withheld(_)) => return Ok(None),
                Err(TaskError::Claimed { .. } | TaskError::Contended(_)) => self.mark_contended(),
                Err(TaskError::State { state, .. }) if state.is_held() => self.mark_contended(),
                // The task was deleted or has ended.
                Err(TaskError::NotFound(_) | TaskError::Write(WriteError::NotFound { .. })) => {}
                Err(
                    TaskError::State { .. } | TaskError::Cancelled | TaskError::Early { .. } | TaskError::Blocked(_),
                ) => {}
                // Skip a task that cannot be claimed, and continue with the next.
                Err(TaskError::Decide(error @ (DecideError::TooLarge(_) | DecideError::Field { .. }))) => {
                    tracing::warn!(task = picked.id, %error, "the task cannot be claimed");
                }
                Err(error) => return Err(error),
            }
            lost.insert(picked.id.clone());
        }
        Ok(None)
    }

    fn has_ready(&self) -> bool {
        let mut queue_index = locked(self.host.queue_index());
        queue_index.refresh(&self.host);
        queue_index.has_ready(&self.name, self.host.now().mono_ms())
    }

    fn pick(&self, rank: usize, lost: &BTreeSet<String>) -> Option<PickedTask<'_, H>> {
        let mut queue_index = locked(self.host.queue_index());
        queue_index.refresh(&self.host);
        let id = queue_index.pick(&self.name, rank, lost, self.host.now().mono_ms())?;
        Some(PickedTask { host: &self.host, id, is_own_turn: true })
    }

    fn pick_offline(&self, lost: &BTreeSet<String>) -> Option<PickedTask<'_, H>> {
        let (here, reached) = self.host.read_replica(|replica| (own_name(replica), reached_hosts(replica)));
        let mut queue_index = locked(self.host.queue_index());
        queue_index.refresh(&self.host);
        let (id, is_own_turn) =
            queue_index.pick_offline(&self.name, &here?, &reached, lost, self.host.now().mono_ms())?;
        Some(PickedTask { host: &self.host, id, is_own_turn })
    }

    fn mark_contended(&self) {
        locked(self.host.queue_index()).mark_contended(&self.name, self.host.now().mono_ms());
    }

    /// The time until the next task is due.
    fn next_due_in(&self) -> Duration {
        let at_ms = locked(self.host.queue_index()).next_due_ms(&self.name);
        let now_ms = self.host.now().mono_ms();
        at_ms.map_or(Duration::MAX, |at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms).max(1)))
    }

    /// The position of this node among the members that it sees. In a contended queue, the position decides which task
    /// the node tries first.
    fn rank(&self) -> usize {
        self.host.read_replica(|replica| {
            replica.peers().established_ids().filter(|other| *other < replica.id().node).count()
        })
    }
}

/// A task that this node is trying to claim. The index hides the task from other requests until this value is dropped.
struct PickedTask<'a, H: Host> {
    host: &'a H,
    id: String,
    /// False if another node without a quorum has more right to the task.
    is_own_turn: bool,
}

impl<H: Host> Drop for PickedTask<'_, H> {
    fn drop(&mut self) {
        locked(self.host.queue_index()).put_back(&self.id);
    }
}

//! The workflow of a task: claim, start, end, cancel. A quorum ensures that only one worker at a time holds the task.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::document::{Address, AddressError, Edit};
use folkmoot_core::engine::paxos::{Decision, Lock, QuorumError, Take};
use folkmoot_core::engine::session::{Dropped, SessionToken};
use serde_json::{Map, Value as Json};

use super::queue_index::QueueIndex;
use super::retention::creation_ms;
use super::task::{ENDED_CLOCK, PUSHED_CLOCK};
use super::{COLLECTION, EARLIER_RESULTS, Ended, Task, TaskError, TaskSpec, TaskState, fields_of, is_task, task};
use crate::deciding::{DecideError, Decided, decide, read_decided};
use crate::handover;
use crate::host::{Host, locked, read_fields};
use crate::leases::{Grant, lease_state, read_lock, renew};
use crate::workers::{admit, check_takes_work};
use crate::write::{WriteError, check_fence};

/// The maximum number of tries for one decision. A decision is retried if the task changed in the meantime.
const TRIES_MAX: usize = 4;

/// Creates, claims and finishes tasks.
#[derive(Clone, Debug)]
pub struct Tasks<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
}

/// A task that a worker has claimed, with its lease and its fencing token. Send the token with each write to an
/// external resource. The resource must refuse lower tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct Claim<T> {
    /// The task after the claim.
    pub task: Task,
    /// The result of each prerequisite, by its id.
    pub results: BTreeMap<String, Json>,
    /// The length of the lease.
    pub lease: Duration,
    /// The fencing token, and the time for which it is valid.
    pub grant: Grant<T>,
}

/// The result of renewing the lease of a claimed task. It also tells the worker whether somebody wants the task
/// cancelled.
#[derive(Clone, Debug, PartialEq)]
pub struct Renewed<T> {
    /// The fencing token, and the time for which it is valid.
    pub grant: Grant<T>,
    /// True if somebody asked to cancel the task. The worker must stop, and report the task as cancelled.
    pub cancel: bool,
}

impl<H: Host> Tasks<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H) -> Self {
        Self { host }
    }

    /// The task as this node knows it.
    pub fn get(&self, id: &str) -> Result<Task, TaskError> {
        let address = address(id)?;
        let shown = self
            .host
            .if_intact(|| read_fields(&self.host, &address).filter(|_| is_task(id)))
            .map_err(WriteError::from)?;
        let (fields, stale) = shown.ok_or_else(|| TaskError::NotFound(id.to_owned()))?;
        Ok(self.parse_task(id, &fields, stale))
    }

    /// Like [`Tasks::get`], but if the task has just finished, waits a few seconds for what its worker has written.
    pub async fn get_with_writes(&self, id: &str) -> Result<Task, TaskError> {
        let task = self.get(id)?;
        if !task.writes_may_be_missing {
            return Ok(task);
        }
        // Count from the end of the task, so that lost writes do not hold up every later reader.
        let name = address(id)?;
        let now = self.host.now();
        let age_ms = self
            .host
            .read_replica(|it| it.arrival_times().age_ms(it.state().document(name.as_str())?, ENDED_CLOCK, now));
        let left = handover::WAIT.saturating_sub(Duration::from_millis(age_ms.unwrap_or_default()));
        handover::wait_until(&self.host, self.host.monotonic_now() + left, || self.has_writes(&task)).await;
        self.get(id)
    }

    fn has_writes(&self, task: &Task) -> bool {
        self.host.read_replica(|replica| replica.sessions().missing_replica_count(&task.ended_clock) == 0)
    }

    /// The fields of a task that this node creates now. Waits a moment for prerequisites that have not arrived.
    pub async fn new_fields(&self, id: &str, spec: &TaskSpec) -> Result<Map<String, Json>, TaskError> {
        let exists = self.get(id).is_ok();
        let created_ms = if exists { self.host.now().wall_ms } else { creation_ms(&self.host, &address(id)?).await };
        let mut fields = fields_of(spec, created_ms)?;
        // If the task exists, its creator must learn that, also after the prerequisites have been deleted.
        if !spec.after.is_empty() && self.get(id).is_err() {
            let results = self.admit_prerequisites(id, &spec.after).await?;
            fields.extend((!results.is_empty()).then(|| (EARLIER_RESULTS.to_owned(), results.into())));
        }
        let mut writes = handover::session_token(&self.host, &SessionToken::default());
        // The writes of a replica arrive in order, so whoever has the task has the earlier ones.
        let own = self.host.read_replica(|replica| replica.id().key());
        writes.entries.retain(|entry| entry.key != own);
        fields.extend(text_of(&writes).map(|text| (PUSHED_CLOCK.to_owned(), text)));
        Ok(fields)
    }

    /// Adds the writes of an attempt to the decision that ends it. `ended` is `None` if the lease has run out.
    pub(super) fn with_writes(&self, task: &Task, ended: Option<&Ended>, mut decision: Decision) -> Decision {
        let mut earlier = task.ended_clock.clone();
        match ended {
            None => earlier.merge(&SessionToken::INCOMPLETE),
            // The worker may never have seen its claim, so a warning stays for the next one.
            Some(Ended::GivenBack) => {}
            Some(_) => earlier.dropped = earlier.dropped.min(Some(Dropped::Reads)),
        }
        decision.set.push((ENDED_CLOCK.to_owned(), text_of(&handover::session_token(&self.host, &earlier))));
        decision
    }

    /// Updates the index of the queues, and reads it. This locks the replica, so the caller must not hold that lock.
    pub fn with_index<T>(&self, read: impl FnOnce(&mut QueueIndex) -> T) -> T {
        let mut index = locked(self.host.queue_index());
        index.refresh(&self.host);
        read(&mut index)
    }

    /// Reads a task from the fields of its document. The caller must not hold the lock of the replica or the index.
    pub fn parse_task(&self, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Task {
        let mut task = read(&self.host, id, fields, stale);
        task.blocked_by = self.blockers(&task);
        task.lease = task.state.is_held().then(|| lease_state(&self.host, &format!("{COLLECTION}/{id}"), None));
        task.writes_may_be_missing = task.state.is_finished()
            && (task.ended_clock.dropped() == Some(Dropped::Writes) || !self.has_writes(&task));
        task
    }

    /// Asks a quorum to give the task to this worker for the duration `lease`. Start the work only after this call
    /// returns. Before the lease ends, either renew the lease or stop the work. A
    /// [`LeaseKeeper`](crate::leases::LeaseKeeper) warns you before the lease ends.
    pub async fn claim(&self, id: &str, worker: &str, lease: Duration) -> Result<Claim<H::Time>, TaskError> {
        admit(&self.host, worker).await?;
        self.refresh_prerequisites(id).await?;
        let claimed = self.claim_admitted(id, worker, lease).await;
        if let Err(TaskError::State { state, .. }) = &claimed
            && state.is_held()
            && let Lock { token, held: Some(held), .. } = read_lock(&self.host, address(id)?.as_str()).await?
        {
            return Err(TaskError::Claimed { id: id.to_owned(), worker: held.holder, token });
        }
        claimed
    }

    /// Claims a task for a worker that was admitted. If the task is already claimed, this does not look up its holder.
    pub(super) async fn claim_admitted(
        &self,
        id: &str,
        worker: &str,
        lease: Duration,
    ) -> Result<Claim<H::Time>, TaskError> {
        check_fence(&self.host)?;
        let request = self.host.new_request_id();
        let take = Take { holder: worker.to_owned(), lease, request };
        let (task, decided) = self.decide(id, |task| task::claim(task, take.clone(), self.host.now().wall_ms)).await?;
        let mut grant = decided.grant.ok_or(TaskError::Decide(QuorumError::Unknown.into()))?;
        grant.clock.merge(&task.pushed_clock);
        grant.clock.merge(&task.ended_clock);
        grant.clock.merge(&self.inputs(&task).writes);
        let grant = handover::wait_for_earlier_writes(&self.host, grant, decided.handover, lease).await;
        // A decision can take seconds, and the worker may have been drained meanwhile. And only now is this node sure
        // to see the prerequisites that the task's creator saw, and not older tasks with their ids.
        let inputs = self.inputs(&task);
        let refusal = match self.host.read_replica(|replica| check_takes_work(replica, worker)) {
            Err(withheld) => withheld.into(),
            // This node has claimed a deleted task, and has only now received the next one with its id.
            Ok(()) if self.get(id).is_ok_and(|now| now.created_ms != task.created_ms) => {
                TaskError::Contended(id.to_owned())
            }
            Ok(()) if !inputs.blockers.is_empty() => TaskError::Blocked(inputs.blockers),
            Ok(()) => return Ok(Claim { task, results: inputs.results, lease, grant }),
        };
        self.end(id, grant.token, &Ended::GivenBack).await?;
        Err(refusal)
    }

    /// Renews the lease.
    pub async fn renew(&self, id: &str, token: u64) -> Result<Renewed<H::Time>, TaskError> {
        let grant = renew(&self.host, address(id)?.as_str(), token).await?;
        let is_behind = |session: &SessionToken| self.host.read_replica(|it| !it.sessions().satisfies(session));
        let cancel = match self.get(id) {
            // The worker has moved to a node that the task has not reached yet. The voters have renewed the lease
            // anyway.
            Err(TaskError::NotFound(_)) if self.host.session().is_some_and(is_behind) => false,
            task => task?.cancel,
        };
        Ok(Renewed { grant, cancel })
    }

    /// Reports that the worker has started the task.
    pub async fn start(&self, id: &str, token: u64) -> Result<Task, TaskError> {
        let outcome = self.decide(id, |task| task::start(task, token)).await.map(|(task, _)| task);
        let outcome = self.or_refused(id, token, outcome).await;
        match outcome {
            // The worker repeats its request.
            Err(TaskError::State { state: TaskState::Running, .. }) => self.get(id),
            outcome => outcome,
        }
    }

    /// Reports that the worker has ended the task. A second report under the same token changes nothing.
    pub async fn end(&self, id: &str, token: u64, ended: &Ended) -> Result<Task, TaskError> {
        let plan = |task: &Task| {
            task::end(task, token, ended, self.host.now().wall_ms).map(|end| self.with_writes(task, Some(ended), end))
        };
        let error = match self.decide(id, plan).await {
            Ok((task, _)) => return Ok(task),
            Err(
                error @ (TaskError::State { .. }
                | TaskError::TooLong
                | TaskError::Decide(DecideError::NotHolder { .. })),
            ) => error,
            Err(error) => return Err(error),
        };
        let task = self.get(id)?;
        match task::has_ended(&task, token, ended) {
            true => Ok(task),
            false => self.or_refused(id, token, Err(error)).await,
        }
    }

    /// Cancels a task. A pending task is cancelled at once, or as soon as a quorum is reachable. A claimed or running
    /// task is cancelled when its worker learns of the request, or when that worker is lost.
    pub async fn cancel(&self, id: &str) -> Result<Task, TaskError> {
        let task = self.get(id)?;
        if !task.cancel && task.state.may_become(TaskState::Cancelled) {
            self.host.edit(&address(id)?, vec![Task::ask_to_cancel()])?;
            self.host.wait_durable().await?;
        }
        match self.decide(id, task::cancel).await {
            Ok((task, _)) => Ok(task),
            Err(TaskError::State { state, .. }) if state.is_held() => self.get(id),
            Err(TaskError::Claimed { .. } | TaskError::Decide(DecideError::Quorum(_))) => self.get(id),
            Err(TaskError::State { state: TaskState::Cancelled, .. }) => self.get(id),
            Err(error) => Err(error),
        }
    }

    /// Puts a failed or cancelled task back into the queue, and resets its number of attempts.
    pub async fn retry(&self, id: &str) -> Result<Task, TaskError> {
        if self.get(id)?.cancel {
            // The request to cancel goes first, or a voter would follow it again. It stays if the retry is refused.
            read_decided(&self.host, &address(id)?).await?;
            let mut wanted = self.get(id)?;
            wanted.cancel = false;
            task::retry(&wanted)?;
            self.host.edit(&address(id)?, vec![Edit::set("cancel", false)])?;
            self.host.wait_durable().await?;
        }
        Ok(self.decide(id, task::retry).await?.0)
    }

    /// If the worker no longer holds the task, replaces a `TaskError::State` with `NotHolder`.
    async fn or_refused(&self, id: &str, token: u64, outcome: Result<Task, TaskError>) -> Result<Task, TaskError> {
        let Err(TaskError::State { .. }) = &outcome else { return outcome };
        let address = address(id)?;
        match read_lock(&self.host, address.as_str()).await {
            Ok(lock) if lock.token != token || lock.held.is_none() => {
                Err(DecideError::NotHolder { address, token, now: lock.token }.into())
            }
            _ => outcome,
        }
    }

    /// Plans a decision from this node's copy of the task, and sends it to a quorum. Retries if the copy was outdated.
    pub(super) async fn decide(
        &self,
        id: &str,
        plan: impl Fn(&Task) -> Result<Decision, TaskError>,
    ) -> Result<(Task, Decided<H::Time>), TaskError> {
        let address = address(id)?;
        let mut is_fresh = false;
        for _ in 0..TRIES_MAX {
            let decision = match plan(&self.get(id)?) {
                // This node may not know the current state yet.
                Err(TaskError::State { .. }) if !is_fresh => {
                    read_decided(&self.host, &address).await?;
                    is_fresh = true;
                    continue;
                }
                planned => planned?,
            };
            // After a decision, the document on this node is current.
            is_fresh = true;
            match decide(&self.host, self.host.new_request_id(), &address, &decision).await {
                Ok(decided) => return Ok((self.get(id)?, decided)),
                Err(DecideError::Differs { .. }) => {}
                Err(DecideError::Held { holder, token, .. }) => {
                    return Err(TaskError::Claimed { id: id.to_owned(), worker: holder, token });
                }
                Err(error) => return Err(TaskError::Decide(error)),
            }
        }
        Err(TaskError::Contended(id.to_owned()))
    }

    /// Takes the task from its worker if this node has seen that the lease expired. The task returns to the queue if it
    /// has attempts left.
    pub async fn take_back(&self, id: &str) -> Result<Task, TaskError> {
        let holder = self.host.read_replica(|replica| replica.id().node.to_string());
        let take = Take { holder, lease: Duration::from_secs(1), request: self.host.new_request_id() };
        Ok(self.decide(id, |task| Ok(self.with_writes(task, None, task::take_back(task, take.clone())?))).await?.0)
    }

    /// Follows the request to cancel a pending task, unless a retry has taken it back.
    pub async fn cancel_if_requested(&self, id: &str) -> Result<Task, TaskError> {
        let plan = |task: &Task| if task.cancel { task::cancel(task) } else { Err(TaskError::Contended(id.into())) };
        Ok(self.decide(id, plan).await?.0)
    }
}

fn text_of(writes: &SessionToken) -> Option<Json> {
    (!writes.is_empty()).then(|| writes.to_string().into())
}

/// Reads a task. Its `not_before_ms` is converted to this node's clock.
pub(super) fn read<H: Host>(host: &H, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Task {
    let mut task = Task::of(id, fields, stale);
    if task.state == TaskState::Pending
        && let Some((field, delay_ms)) = task::delay(&task, fields)
    {
        let name = format!("{COLLECTION}/{id}");
        let now = host.now();
        let age_ms =
            host.read_replica(|replica| replica.arrival_times().age_ms(replica.state().document(&name)?, field, now));
        let left_ms = delay_ms.saturating_sub(age_ms.unwrap_or_default());
        task.not_before_ms = if left_ms > 0 { now.wall_ms + left_ms } else { task.not_before_ms.min(now.wall_ms) };
    }
    task
}

/// The address of a task's document.
pub fn address(id: &str) -> Result<Address, AddressError> {
    Address::new(COLLECTION, id)
}

//! Gives a task to a worker. A quorum ensures that only one worker at a time holds it.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::engine::paxos::decision::check_lease;
use folkmoot_core::engine::paxos::{Decision, Handover, Lock, QuorumError, Take};
use serde_json::Value as Json;

use super::attempts::ClaimKey;
use super::queue::PickedTask;
use super::queue_index::Pick;
use super::workflow::address;
use super::{
    Attempt, Ended, Hold, PAUSED, Task, TaskError, TaskState, Tasks, foreign_fields, offline, retention, task,
};
use crate::handover;
use crate::host::Host;
use crate::leases::{Grant, LockError, read_lock, renew};
use crate::workers::{admit, check_takes_work};
use crate::write::check_fence;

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

impl<T> Claim<T> {
    /// Names this attempt in further requests.
    pub fn hold(&self) -> Hold {
        Hold { token: self.grant.token, attempt_id: self.task.attempt_id.clone() }
    }
}

impl<H: Host> Tasks<H> {
    /// Asks a quorum to give the task to this worker for the duration `lease`. Start the work only after this call
    /// returns. Before the lease ends, either renew the lease or stop the work. A
    /// [`LeaseKeeper`](crate::leases::LeaseKeeper) warns you before the lease ends.
    pub async fn claim(&self, id: &str, worker: &str, lease: Duration) -> Result<Claim<H::Time>, TaskError> {
        admit(&self.host, worker).await?;
        let task = self.get(id)?;
        if self.host.read_replica(|replica| retention::is_on(replica, &task.queue, PAUSED)) {
            return Err(TaskError::Paused(task.queue));
        }
        let picked = (!task.requires.is_empty()).then(|| PickedTask::of_task(&self.host, &task, worker)).transpose();
        // If the task has a worker or has ended, that is the better reason to give.
        let picked = picked.map_err(|unfit| task::check_claim(&task, worker, u64::MAX).err().unwrap_or(unfit))?;
        let unpicked = Pick::named(id.to_owned());
        let pick = picked.as_ref().map_or(&unpicked, |picked| &picked.pick);
        if self.allows_provisional && self.works_offline() && task.offline {
            check_lease(lease).map_err(LockError::from)?;
            return self.claim_offline(pick, worker, lease).await;
        }
        self.refresh_prerequisites(id).await?;
        let claimed = self.claim_admitted(pick, worker, lease, None).await;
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
        Pick { id, pool, yields, .. }: &Pick,
        worker: &str,
        lease: Duration,
        key: Option<&ClaimKey>,
    ) -> Result<Claim<H::Time>, TaskError> {
        check_fence(&self.host)?;
        let request = self.host.new_request_id();
        let take = Take { holder: worker.to_owned(), lease, request };
        self.settle_before_claim(id).await?;
        let ready_since_ms = self.ready_since_ms(id);
        let mut attempt_id = self.host.read_replica(offline::check_gate).is_ok().then(|| self.new_attempt_id());
        if let Some(attempt_id) = &mut attempt_id {
            foreign_fields::set_aside(&self.host, id)?;
            if let Some(key) = key {
                key.write_into(attempt_id);
            }
        }
        let plan = |task: &Task| {
            let decision = task::claim(task, take.clone(), attempt_id.as_deref(), self.host.now().wall_ms)?;
            Ok(Decision { yields: *yields, ..decision })
        };
        let (mut task, decided) = self.decide_before_entry(id, plan).await?;
        let grant = decided.grant.ok_or(TaskError::Decide(QuorumError::Unknown.into()))?;
        let token = grant.token;
        if let Some(attempt_id) = &attempt_id {
            let Task { attempt: number, round, .. } = Task::of(id, &decided.fields, Vec::new());
            let attempt = self.next_attempt(&task, attempt_id.clone(), worker, lease);
            let mut attempt = Attempt { number, round, token, ..attempt };
            attempt.details.pool.clone_from(pool);
            if let Err(error) = self.record_claim(id, &attempt).await {
                _ = self.undo_claim(id, token).await;
                return Err(error);
            }
            task.attempts.retain(|other| other.id != attempt.id);
            task.attempts.push(attempt);
        } else {
            self.host.commit_now();
        }
        // If this node was paused after the decision, the document can name a later attempt.
        task.attempt_id = attempt_id;
        match self.hand_out(task, grant, decided.handover, lease).await {
            Ok(claim) => {
                self.count_wait(&claim.task.queue, ready_since_ms);
                Ok(claim)
            }
            Err(refusal) => self.undo_claim(id, token).await.and(Err(refusal)),
        }
    }

    /// Hands out a claim again whose first answer may be lost. The task then counts as running, which keeps the first
    /// request from [undoing](Tasks::undo_claim) the claim.
    pub(super) async fn claim_again(&self, id: &str, key: &ClaimKey) -> Result<Claim<H::Time>, TaskError> {
        let before = self.decided(id)?;
        // Only the entry of the claim has its token and its lease, and counts its resources.
        let attempt = before.latest_attempt().filter(|it| key.is_in(&it.id) && it.started_ms.is_some());
        let attempt = attempt.ok_or_else(|| TaskError::Superseded(id.to_owned()))?;
        let (mut task, decided) = self.decide(id, |task| task::keep_running(task, attempt.token)).await?;
        task.attempt_id = Some(attempt.id.clone());
        let mut grant = renew(&self.host, address(id)?.as_str(), attempt.token).await?;
        grant.clock.merge(&decided.handover.writes);
        self.hand_out(task, grant, decided.handover, Duration::from_millis(attempt.details.lease_ms)).await
    }

    /// Waits for the writes that the worker must see, and checks that it may still have the task.
    async fn hand_out(
        &self,
        task: Task,
        mut grant: Grant<H::Time>,
        handover: Handover,
        lease: Duration,
    ) -> Result<Claim<H::Time>, TaskError> {
        grant.clock.merge(&task.pushed_clock);
        grant.clock.merge(&task.ended_clock);
        grant.clock.merge(&self.inputs(&task).writes);
        let grant = handover::wait_for_earlier_writes(&self.host, grant, handover, lease).await;
        // A decision can take seconds, and the worker may have been drained meanwhile.
        self.host.read_replica(|replica| check_takes_work(replica, &grant.holder))?;
        // This node has claimed a deleted task, and has only now received the next one with its id.
        if self.with_index(|index| index.created_ms(&task.id)).is_some_and(|now| now != task.created_ms) {
            return Err(TaskError::Contended(task.id));
        }
        // Only now is this node sure to see the prerequisites that the task's creator saw, and not older tasks with
        // their ids.
        let inputs = self.inputs(&task);
        if !inputs.blockers.is_empty() {
            return Err(TaskError::Blocked(inputs.blockers));
        }
        Ok(Claim { task, results: inputs.results, lease, grant })
    }

    /// Gives back a task whose claim has not reached its worker. Fails if a repeated request has delivered it.
    pub async fn undo_claim(&self, id: &str, token: u64) -> Result<(), TaskError> {
        let worker = self.decided(id)?.worker;
        let plan = |task: &Task| {
            if task.state != TaskState::Claimed {
                return Err(TaskError::State { state: task.state, verb: "given back", wanted: "claimed" });
            }
            let decision = task::end(task, token, &Ended::GivenBack, self.host.now().wall_ms)?;
            Ok(self.with_writes(task, Some(&Ended::GivenBack), decision))
        };
        let (task, _) = self.decide_before_entry(id, plan).await?;
        self.record_end(task, worker, token, &Ended::GivenBack).await.map(drop)
    }

    /// A node that takes no writes still hands out tasks, unless it must remember their resources through a crash.
    async fn record_claim(&self, id: &str, attempt: &Attempt) -> Result<(), TaskError> {
        let recorded = self.record_settled(id, attempt.clone());
        if attempt.details.pool.is_some() {
            recorded?;
            self.wait_for_entries().await?;
        }
        Ok(())
    }

    /// Settles the reports that this node sees, and fails if an attempt goes on without the voters.
    async fn settle_before_claim(&self, id: &str) -> Result<(), TaskError> {
        if !self.with_index(|index| index.is_unsettled(id)) {
            return Ok(());
        }
        self.settle(id).await?;
        let task = self.get(id)?;
        match task.worker.filter(|_| task.state.is_held()) {
            _ if !task.provisional => Ok(()),
            Some(worker) => Err(TaskError::Claimed { id: id.to_owned(), worker, token: 0 }),
            None => Err(TaskError::Contended(id.to_owned())),
        }
    }
}

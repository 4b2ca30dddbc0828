//! What a worker does with the task that it holds: it renews the lease, reports its start, and ends the attempt.
//!
//! Each request goes to the voters first. If they cannot answer and the request allows it, this node saves a report as
//! a provisional entry, for the [settlement](super::settlement). It also keeps the attempt of an offline task going.

use std::time::Duration;

use folkmoot_base::attempts::Details;
use folkmoot_core::crdt::Value;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{Decision, FieldsChange, QuorumError, Take};
use folkmoot_core::engine::session::SessionToken;

use super::attempts::own_name;
use super::fit::Offer;
use super::settlement::may_go_on;
use super::workflow::address;
use super::{Attempt, ERROR_MAX, Ended, Outcome, Task, TaskError, TaskState, Tasks, task};
use crate::deciding::{DecideError, propose_fields};
use crate::handover;
use crate::host::{Host, locked};
use crate::leases::{Grant, LockError, read_lock, renew};

/// The size of a register. A result just below it may not fit either, which only its settlement finds out.
const RESULT_BYTES_MAX: usize = 64 << 10;

/// Names the attempt that a request is about. Either part is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// A fencing token that the attempt has had. 0 alone names the attempt that this node has begun without a quorum.
    pub token: u64,
    /// The id of the attempt.
    pub attempt_id: Option<String>,
}

impl From<u64> for Hold {
    fn from(token: u64) -> Self {
        Self { token, attempt_id: None }
    }
}

/// The result of renewing the lease of a claimed task. It also tells the worker whether somebody wants the task
/// cancelled.
#[derive(Clone, Debug, PartialEq)]
pub struct Renewed<T> {
    /// The fencing token, and the time for which it is valid. An offline task can get a new token after a partition.
    pub grant: Grant<T>,
    /// True if somebody asked to cancel the task. The worker must stop, and report the task as cancelled.
    pub cancel: bool,
    /// True if this node has renewed the lease without the voters.
    pub provisional: bool,
}

impl<H: Host> Tasks<H> {
    /// Renews the lease.
    pub async fn renew(&self, id: &str, hold: impl Into<Hold>) -> Result<Renewed<H::Time>, TaskError> {
        let asked = self.host.monotonic_now();
        let (attempt, token) = self.resolve(id, &hold.into()).await?;
        if let Some(attempt) = &attempt {
            self.check_time_limit(&self.decided(id)?, Some(attempt))?;
        }
        let offline_attempt = attempt.filter(|attempt| self.goes_on_offline(id, attempt));
        let mut renewed = renew(&self.host, address(id)?.as_str(), token).await.map_err(TaskError::from);
        if let Some(attempt) = &offline_attempt {
            renewed = self.with_lease_for(id, attempt, renewed).await;
        }
        let (grant, provisional) = match (renewed, offline_attempt) {
            (Err(error), Some(attempt)) if self.may_go_without_voters(&error) => {
                self.keep_offline(id, attempt.clone())?;
                let expires = asked + Duration::from_millis(attempt.details.lease_ms);
                (Grant::new(address(id)?.as_str(), &attempt.worker, token, expires), true)
            }
            (renewed, _) => (renewed?, false),
        };
        let is_behind = |session: &SessionToken| self.host.read_replica(|it| !it.sessions().satisfies(session));
        let cancel = match self.decided(id) {
            // The worker has moved to a node that the task has not reached yet. The voters have renewed the lease
            // anyway.
            Err(TaskError::NotFound(_)) if self.host.session().is_some_and(is_behind) => false,
            task => task?.cancel,
        };
        Ok(Renewed { grant, cancel, provisional })
    }

    /// Completes the renewal of an offline task. After a partition, its attempt gets the lease if nobody else has it.
    async fn with_lease_for(
        &self,
        id: &str,
        attempt: &Attempt,
        renewed: Result<Grant<H::Time>, TaskError>,
    ) -> Result<Grant<H::Time>, TaskError> {
        let attempt_with_inputs = self.with_settled_inputs(attempt);
        let grant = match renewed {
            Ok(grant) if !attempt.is_unsettled() && grant.token == attempt.token => return Ok(grant),
            // A dependent is settled after its prerequisites.
            Err(TaskError::Lock(LockError::NotHolder { .. })) if attempt_with_inputs.is_none() => {
                return Err(DecideError::Quorum(QuorumError::Behind).into());
            }
            Err(TaskError::Lock(LockError::NotHolder { .. })) => self.take_lease(id, attempt).await?,
            renewed => renewed?,
        };
        let mut attempt = attempt_with_inputs.unwrap_or_else(|| attempt.clone());
        attempt.details.first_token.get_or_insert(attempt.token);
        self.record_settled(id, Attempt { outcome: Outcome::Running, ended_ms: None, token: grant.token, ..attempt })?;
        Ok(grant)
    }

    async fn take_lease(&self, id: &str, attempt: &Attempt) -> Result<Grant<H::Time>, TaskError> {
        // The attempt may have got the lease through another node, or in a request whose answer was lost.
        if let Some(token) = self.token_at_voters(id, &attempt.id).await? {
            return Ok(renew(&self.host, address(id)?.as_str(), token).await?);
        }
        self.settle(id).await?;
        self.check_room_again(id, attempt)?;
        let lease = Duration::from_millis(attempt.details.lease_ms);
        let take = Take { holder: attempt.worker.clone(), lease, request: self.host.new_request_id() };
        let plan = |task: &Task| {
            // The report of this attempt may have reached the voters, but its entry not this node.
            let has_ended = task.attempt_id.as_ref() == Some(&attempt.id) && task.ended_under == Some(attempt.token);
            match may_go_on(task, attempt) && !task.state.is_held() && !has_ended {
                true => Ok(Decision { take: Some(take.clone()), ..task::assign(task, attempt) }),
                false => Err(TaskError::Superseded(id.to_owned())),
            }
        };
        match self.decide(id, plan).await {
            Ok((_, decided)) => decided.grant.ok_or(DecideError::Quorum(QuorumError::Unknown).into()),
            Err(TaskError::Superseded(_) | TaskError::Claimed { .. }) => {
                // Two renewals of this attempt can be under way at once.
                if let Some(token) = self.token_at_voters(id, &attempt.id).await? {
                    return Ok(renew(&self.host, address(id)?.as_str(), token).await?);
                }
                self.stop(id, attempt)
            }
            Err(error) => Err(error),
        }
    }

    /// Keeps the attempt of an offline task going without the voters, unless this node knows that it must stop.
    fn keep_offline(&self, id: &str, attempt: Attempt) -> Result<(), TaskError> {
        let task = self.get(id)?;
        // Two provisional attempts both go on, because nobody can choose between them.
        let has_other_holder = task.state.is_held()
            && !task.is_held_by(&attempt)
            && (!task.provisional || attempt.outcome == Outcome::Lost);
        if has_other_holder || !may_go_on(&task, &attempt) {
            return self.stop(id, &attempt);
        }
        self.check_room_again(id, &attempt)?;
        locked(self.host.offline_state()).note_contact(id, &attempt.id, self.host.now().mono_ms());
        let host = self.host.read_replica(own_name);
        let kept = Attempt { outcome: Outcome::Running, ended_ms: None, provisional: true, host, ..attempt };
        // The entry tells the other nodes that this one looks after the worker, so they leave the task alone.
        if task.attempt_with(&kept.id) != Some(&kept) {
            self.record_provisional(id, kept)?;
        }
        Ok(())
    }

    /// An attempt that was given up can go on only if no other task has got its resources meanwhile.
    fn check_room_again(&self, id: &str, attempt: &Attempt) -> Result<(), TaskError> {
        let Some(pool) = attempt.details.pool.as_ref().filter(|_| attempt.outcome == Outcome::Lost) else {
            return Ok(());
        };
        let used = self.with_index(|index| index.used_by_other_attempts(pool, &attempt.id));
        let free = self.host.read_replica(|replica| Offer::of(replica, pool)).room.less(&used);
        if free.covers(&self.decided(id)?.requires.needs) { Ok(()) } else { self.stop(id, attempt) }
    }

    /// Fails once an attempt has taken longer than its task allows. It keeps its lease, so its worker has time to stop.
    pub(super) fn check_time_limit(&self, task: &Task, attempt: Option<&Attempt>) -> Result<(), TaskError> {
        let Some((limit_ms, attempt)) = task.timeout_ms.zip(attempt) else { return Ok(()) };
        let now = self.host.now();
        // The arrival of the claim needs no wall clock. An attempt without such a claim is timed by the node that began it.
        let age_ms = match task.is_held_by(attempt) && !attempt.offline {
            true => self.host.read_replica(|replica| {
                let document = replica.state().document(address(&task.id).ok()?.as_str())?;
                replica.arrival_times().age_ms(document, task::ATTEMPT_ID, now)
            }),
            false => attempt.started_ms.map(|started_ms| now.wall_ms.saturating_sub(started_ms)),
        };
        if age_ms > Some(limit_ms) { Err(TaskError::TimedOut(limit_ms)) } else { Ok(()) }
    }

    /// Refuses the request of a worker that has lost its task to another attempt.
    fn stop<T>(&self, id: &str, attempt: &Attempt) -> Result<T, TaskError> {
        if attempt.outcome == Outcome::Running {
            let mut lost = self.lost(attempt);
            lost.details.was_refused = true;
            self.record_settled(id, lost)?;
        }
        Err(TaskError::Superseded(id.to_owned()))
    }

    /// Reports that the worker has started the task.
    pub async fn start(&self, id: &str, hold: impl Into<Hold>) -> Result<Task, TaskError> {
        let (attempt, token) = self.resolve(id, &hold.into()).await?;
        let started = self.decide(id, |task| task::start(task, token)).await.map(drop);
        match (self.or_refused(id, token, started).await, attempt) {
            // The worker repeats its request.
            (Ok(()) | Err(TaskError::State { state: TaskState::Running, .. }), _) => {}
            (Err(error), Some(mut attempt)) if self.may_answer_alone(id, &attempt, &error) => {
                attempt.details.has_started = true;
                self.keep_offline(id, attempt)?;
            }
            (Err(error), Some(attempt)) if self.may_trust_lease(id, &attempt, &error) => {}
            (Err(error), _) => return Err(error),
        }
        self.get(id)
    }

    /// Fails if the worker has lost the task. This node's copy cannot tell, because a worker usually loses its task
    /// when its node is cut off.
    pub async fn check_holds(&self, id: &str, hold: impl Into<Hold>) -> Result<(), TaskError> {
        let (attempt, token) = self.resolve(id, &hold.into()).await?;
        match (self.check_token(id, token).await, attempt) {
            (Err(error), Some(attempt)) if self.may_answer_alone(id, &attempt, &error) => {
                self.keep_offline(id, attempt)
            }
            (Err(error), Some(attempt)) if self.may_trust_lease(id, &attempt, &error) => Ok(()),
            (checked, _) => checked,
        }
    }

    /// Reports that the worker has ended the task. A second report of the same attempt changes nothing.
    ///
    /// The report of a success also counts after the end of the lease, unless the task has gone on without it.
    pub async fn end(&self, id: &str, hold: impl Into<Hold>, ended: &Ended) -> Result<Task, TaskError> {
        if matches!(ended, Ended::Failed { error, .. } if error.len() > ERROR_MAX) {
            return Err(TaskError::TooLong);
        }
        let (attempt, token) = self.resolve(id, &hold.into()).await?;
        let overdue = attempt.as_ref().and_then(|attempt| self.as_failure_if_overdue(id, attempt, ended));
        let ended = overdue.as_ref().unwrap_or(ended);
        if let Some(attempt) = attempt.as_ref().filter(|it| it.provisional || is_repeat(it, ended)) {
            return self.end_by_settlement(id, attempt, ended, None).await;
        }
        // Without an entry, only the decided fields name the worker, and the decision may remove that name.
        let worker = attempt.as_ref().map(|it| it.worker.clone()).or_else(|| self.decided(id).ok()?.worker);
        let refusal = match self.end_under_lease(id, token, ended).await {
            Ok(task) => return self.record_end(task, worker, token, ended).await,
            Err(refusal) => refusal,
        };
        let is_late_success = is_not_holder(&refusal) && matches!(ended, Ended::Done { .. });
        match attempt.filter(|_| is_late_success || self.may_go_without_voters(&refusal)) {
            Some(attempt) => self.end_by_settlement(id, &attempt, ended, Some(refusal)).await,
            None => Err(refusal),
        }
    }

    /// A task that is given back for its time limit would come again for ever.
    fn as_failure_if_overdue(&self, id: &str, attempt: &Attempt, ended: &Ended) -> Option<Ended> {
        if *ended != Ended::GivenBack || attempt.outcome == Outcome::GivenBack {
            return None;
        }
        let overdue = self.check_time_limit(&self.decided(id).ok()?, Some(attempt)).err()?;
        Some(Ended::Failed { error: overdue.to_string(), retry: true })
    }

    async fn end_under_lease(&self, id: &str, token: u64, ended: &Ended) -> Result<Task, TaskError> {
        let plan = |task: &Task| {
            task::end(task, token, ended, self.host.now().wall_ms).map(|end| self.with_writes(task, Some(ended), end))
        };
        let error = match self.decide_before_entry(id, plan).await {
            Ok((task, _)) => return Ok(task),
            Err(error @ (TaskError::State { .. } | TaskError::Decide(DecideError::NotHolder { .. }))) => error,
            Err(error) => return Err(error),
        };
        let task = self.decided(id)?;
        match task::has_ended(&task, token, ended) {
            true => Ok(task),
            false => self.or_refused(id, token, Err(error)).await,
        }
    }

    /// Writes the entry for a report that the voters have decided.
    pub(super) async fn record_end(
        &self,
        task: Task,
        worker: Option<String>,
        token: u64,
        ended: &Ended,
    ) -> Result<Task, TaskError> {
        let Some(attempt) = ended_attempt(&task, worker, token, ended) else { return Ok(task) };
        // The report counts, so the worker must hear that even if this node takes no writes.
        let recorded = self.record_settled(&task.id, Attempt { token, ..self.reported(&attempt, ended) });
        // The decided fields keep a success, but the next attempt overwrites any other outcome.
        if recorded.is_ok() && task.state != TaskState::Done {
            _ = self.wait_for_entries().await;
        }
        Ok(self.get(&task.id).unwrap_or(task))
    }

    /// Saves a report as a provisional entry, and settles it if that is possible. `refusal` says why the voters did
    /// not take the report, if they were asked.
    async fn end_by_settlement(
        &self,
        id: &str,
        attempt: &Attempt,
        ended: &Ended,
        refusal: Option<TaskError>,
    ) -> Result<Task, TaskError> {
        let superseded = || refusal.clone().unwrap_or_else(|| TaskError::Superseded(id.to_owned()));
        if !self.allows_provisional && attempt.provisional {
            self.check_quorum()?;
        }
        if !has_reported(attempt) {
            if matches!(ended, Ended::Done { result } if Value::encode_json(result).len() > RESULT_BYTES_MAX) {
                return Err(DecideError::TooLarge(address(id)?).into());
            }
            if !self.host.planted(Mutant::ReportUnsaved) || self.check_quorum().is_ok() {
                self.save_report(id, attempt, ended)?;
            }
        } else if !is_repeat(attempt, ended) {
            return Err(superseded());
        }
        self.wait_for_entries().await?;
        // Voters that have just not answered would keep the worker waiting once more.
        let may_settle = self.check_quorum().is_ok() && !refusal.as_ref().is_some_and(lacks_voters);
        let trouble = if may_settle { self.settle(id).await.err() } else { None };

        let task = self.get(id)?;
        let Some(saved) = task.attempt_with(&attempt.id) else { return Ok(task) };
        let is_other_result = matches!(ended, Ended::Done { result }
            if !saved.provisional && task.result.as_ref().unwrap_or_default() != result);
        if saved.overruled || is_other_result {
            return Err(superseded());
        }
        if saved.provisional && !self.allows_provisional {
            return Err(trouble.unwrap_or(DecideError::Quorum(QuorumError::Unknown).into()));
        }
        Ok(task)
    }

    fn save_report(&self, id: &str, attempt: &Attempt, ended: &Ended) -> Result<(), TaskError> {
        let mut report = self.reported(attempt, ended);
        // The voters have never heard of this attempt, and need not. So any number of these leaves a small document.
        if *ended == Ended::GivenBack && attempt.token == 0 {
            return self.record_settled(id, report);
        }
        report.details.clock = Some(handover::session_token(&self.host, &SessionToken::default()).to_string());
        self.record_provisional(id, report)
    }

    /// The attempt that a request names, if this node knows it, and its latest token.
    async fn resolve(&self, id: &str, hold: &Hold) -> Result<(Option<Attempt>, u64), TaskError> {
        let attempts = self.decided(id).map(|task| task.attempts).unwrap_or_default();
        let mut attempts = attempts.into_iter();
        let attempt = match hold {
            Hold { attempt_id: Some(wanted), .. } => attempts.find(|it| it.id == *wanted),
            Hold { token: 0, .. } => {
                let here = self.host.read_replica(own_name);
                attempts.filter(|it| it.offline).max_by_key(|it| (it.host == here, it.outcome == Outcome::Running))
            }
            Hold { token, .. } => attempts.rfind(|it| it.token == *token || it.details.first_token == Some(*token)),
        };
        let mut token = hold.token.max(attempt.as_ref().map_or(0, |attempt| attempt.token));
        if let Some(wanted) = &hold.attempt_id
            && token == 0
            && attempt.as_ref().is_none_or(|attempt| !attempt.offline)
        {
            token = self.token_at_voters(id, wanted).await?.unwrap_or_default();
        }
        Ok((attempt.map(|attempt| Attempt { token, ..attempt }), token))
    }

    /// The token of the lease, if the voters have given it to this attempt.
    async fn token_at_voters(&self, id: &str, attempt_id: &str) -> Result<Option<u64>, TaskError> {
        let register = propose_fields(&self.host, &address(id)?, FieldsChange::read(RequestId(0))).await?.register;
        let is_its = register.fields.get(task::ATTEMPT_ID) == Some(&Value::encode_json(&attempt_id.into()));
        Ok((is_its && register.lock.held.is_some()).then_some(register.lock.token))
    }

    async fn check_token(&self, id: &str, token: u64) -> Result<(), TaskError> {
        let address = address(id)?;
        let lock = read_lock(&self.host, address.as_str()).await?;
        if lock.token != token || lock.held.is_none() {
            return Err(DecideError::NotHolder { address, token, now: lock.token }.into());
        }
        Ok(())
    }

    /// If the worker no longer holds the task, replaces a `TaskError::State` with `NotHolder`.
    async fn or_refused<T>(&self, id: &str, token: u64, outcome: Result<T, TaskError>) -> Result<T, TaskError> {
        let Err(TaskError::State { .. }) = &outcome else { return outcome };
        match self.check_token(id, token).await {
            Err(refusal) if is_not_holder(&refusal) => Err(refusal),
            _ => outcome,
        }
    }

    /// True if a partition does not end this attempt.
    fn goes_on_offline(&self, id: &str, attempt: &Attempt) -> bool {
        let is_offline = self.decided(id).is_ok_and(|task| task.offline) || self.host.planted(Mutant::OrdinaryOffline);
        // Without the entry of its claim, this node does not know the length of the lease.
        is_offline && !attempt.outcome.is_report() && attempt.started_ms.is_some()
    }

    fn may_go_without_voters(&self, refusal: &TaskError) -> bool {
        self.allows_provisional && lacks_voters(refusal)
    }

    /// True if this node lets the worker of an ordinary task go on, because the voters have been silent for less than
    /// its lease. Otherwise a refused progress would end work that can still finish in time.
    fn may_trust_lease(&self, id: &str, attempt: &Attempt, refusal: &TaskError) -> bool {
        let silent_ms = locked(self.host.offline_state()).no_quorum_for_ms(self.host.now().mono_ms());
        self.may_go_without_voters(refusal)
            && attempt.outcome == Outcome::Running
            && silent_ms.unwrap_or_default() < attempt.details.lease_ms
            && self.decided(id).is_ok_and(|task| task.is_held_by(attempt))
    }

    /// True if this node accepts a start or a progress that the voters have not. After a partition, they know nothing
    /// of a provisional attempt until its next renewal.
    fn may_answer_alone(&self, id: &str, attempt: &Attempt, refusal: &TaskError) -> bool {
        let is_unknown_to_voters = attempt.provisional && is_not_holder(refusal);
        (self.may_go_without_voters(refusal) || is_unknown_to_voters) && self.goes_on_offline(id, attempt)
    }
}

/// The attempt that the voters have just ended under this token. `None` while the gate is closed.
fn ended_attempt(task: &Task, worker: Option<String>, token: u64, ended: &Ended) -> Option<Attempt> {
    // Another worker may have claimed the task already. And after an import, an old attempt can have the same token.
    let with_token = task.attempts.iter().rfind(|attempt| attempt.token == token);
    if with_token.is_some() || task.ended_under != Some(token) || task.state.is_held() {
        return with_token.cloned();
    }
    // The entry of the claim may still be on its way, or a crash may have lost it.
    let unlisted = Attempt {
        id: task.attempt_id.clone()?,
        number: task.attempt + u32::from(*ended == Ended::GivenBack),
        round: task.round,
        worker: worker.unwrap_or_default(),
        details: Details { task_ms: task.created_ms, ..Details::default() },
        ..Attempt::default()
    };
    Some(task.latest_attempt().cloned().unwrap_or(unlisted))
}

/// True if the entry has the worker's own word. An outcome that only follows from the decided fields has no time.
fn has_reported(attempt: &Attempt) -> bool {
    attempt.outcome.is_report() && attempt.ended_ms.is_some()
}

fn is_repeat(attempt: &Attempt, ended: &Ended) -> bool {
    let is_same = match ended {
        Ended::Done { result } => !attempt.provisional || attempt.result.as_ref().unwrap_or_default() == result,
        // A settled attempt keeps only the start of its error.
        Ended::Failed { error, .. } => attempt.error.as_ref().is_some_and(|kept| error.starts_with(kept)),
        Ended::GivenBack | Ended::Cancelled => true,
    };
    has_reported(attempt) && attempt.outcome == ended.outcome() && is_same
}

fn is_not_holder(error: &TaskError) -> bool {
    matches!(error, TaskError::Decide(DecideError::NotHolder { .. }))
}

/// True if the voters have not answered, and will get this node's writes when they do.
fn lacks_voters(error: &TaskError) -> bool {
    let (TaskError::Decide(DecideError::Quorum(cause)) | TaskError::Lock(LockError::Quorum(cause))) = error else {
        return false;
    };
    !matches!(cause, QuorumError::OldKey | QuorumError::NoVoters | QuorumError::Unreadable | QuorumError::Broken)
}

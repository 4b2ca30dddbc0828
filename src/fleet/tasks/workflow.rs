//! Reads, cancels and retries tasks, and puts each change of a task to the voters.

use std::time::Duration;

use folkmoot_core::document::{Address, AddressError, Edit};
use folkmoot_core::engine::paxos::{Decision, Take};
use folkmoot_core::engine::session::{Dropped, SessionToken};
use serde_json::{Map, Value as Json};

use super::queue_index::QueueIndex;
use super::retention::creation_ms;
use super::settlement::foresee;
use super::task::{ENDED_CLOCK, PUSHED_CLOCK};
use super::{
    ATTEMPTS, COLLECTION, EARLIER_RESULTS, Ended, OFFLINE, Task, TaskError, TaskSpec, TaskState, fields_of,
    foreign_fields, is_task, offline, task,
};
use crate::deciding::{DecideError, Decided, decide, read_decided};
use crate::handover;
use crate::host::{Host, locked, read_fields};
use crate::leases::lease_state;
use crate::write::WriteError;

/// The maximum number of tries for one decision. A decision is retried if the task changed in the meantime.
const TRIES_MAX: usize = 4;

/// Creates, claims and finishes tasks.
#[derive(Clone, Debug)]
pub struct Tasks<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
    pub(super) allows_provisional: bool,
    /// True if the writes of a claim or a report wait for the next commit. The caller may ask for that.
    pub(super) shares_commit: bool,
}

impl<H: Host> Tasks<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H) -> Self {
        Self { host, allows_provisional: false, shares_commit: false }
    }

    /// Lets this node answer without a quorum: it then saves reports, and hands out and renews offline tasks.
    pub fn allowing_provisional(self, allows_provisional: bool) -> Self {
        Self { allows_provisional, ..self }
    }

    /// The task as this node knows it. An offline task shows its provisional outcome.
    pub fn get(&self, id: &str) -> Result<Task, TaskError> {
        let (fields, stale) = self.fields(id)?;
        Ok(self.parse_task(id, &fields, stale))
    }

    /// The task as the voters have decided it, as far as this node knows.
    pub fn decided(&self, id: &str) -> Result<Task, TaskError> {
        let (fields, stale) = self.fields(id)?;
        let mut task = read_decided_part(&self.host, id, &fields, stale);
        task.blocked_by = self.blockers(&task);
        Ok(task)
    }

    fn fields(&self, id: &str) -> Result<(Map<String, Json>, Vec<String>), TaskError> {
        let address = address(id)?;
        let shown = self
            .host
            .if_intact(|| read_fields(&self.host, &address).filter(|_| is_task(id)))
            .map_err(WriteError::from)?;
        shown.ok_or_else(|| TaskError::NotFound(id.to_owned()))
    }

    pub(super) fn check_quorum(&self) -> Result<(), TaskError> {
        Ok(self.host.read_replica(|replica| replica.membership().check_quorum()).map_err(DecideError::from)?)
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
        let address = address(id)?;
        let exists = self.host.read_replica(|replica| replica.state().is_visible(address.as_str()));
        let created_ms = if exists { self.host.now().wall_ms } else { creation_ms(&self.host, &address).await };
        self.fields_created_at(created_ms, id, spec).await
    }

    /// Like [`Tasks::new_fields`], for a random id. No earlier task had it, so the voters are never asked.
    pub async fn new_fields_for_random_id(&self, id: &str, spec: &TaskSpec) -> Result<Map<String, Json>, TaskError> {
        self.fields_created_at(self.host.now().wall_ms, id, spec).await
    }

    async fn fields_created_at(
        &self,
        created_ms: u64,
        id: &str,
        spec: &TaskSpec,
    ) -> Result<Map<String, Json>, TaskError> {
        let mut fields = fields_of(spec, created_ms)?;
        if spec.offline == Some(true) || spec.timeout_ms.is_some() || !spec.requirements().is_empty() {
            self.host.read_replica(offline::check_gate)?;
        }
        if spec.offline.is_none() && self.host.read_replica(|replica| offline::is_default_of(replica, &spec.queue)) {
            fields.insert(OFFLINE.to_owned(), true.into());
        }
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
        // A provisional result is enough for an offline task.
        task.blocked_by.retain(|blocker| !task.offline || blocker.state != Some(TaskState::Done));
        task.lease = task.state.is_held().then(|| lease_state(&self.host, &format!("{COLLECTION}/{id}"), None));
        task.writes_may_be_missing = task.state.is_finished()
            && (task.ended_clock.dropped() == Some(Dropped::Writes) || !self.has_writes(&task));
        task
    }

    /// Cancels a task. A pending task is cancelled at once, or as soon as a quorum is reachable. A claimed or running
    /// task is cancelled when its worker learns of the request, or when that worker is lost.
    pub async fn cancel(&self, id: &str) -> Result<Task, TaskError> {
        let task = self.get(id)?;
        if task.provisional && task.state.is_finished() && task.state != TaskState::Cancelled {
            return Err(TaskError::State { state: task.state, verb: "cancelled", wanted: "pending" });
        }
        if !task.cancel && task.state.may_become(TaskState::Cancelled) {
            self.host.edit(&address(id)?, vec![Task::ask_to_cancel()])?;
            self.host.wait_durable().await?;
        }
        let cancelled = async {
            self.settle(id).await?;
            // An attempt that goes on without the voters is asked to stop, like any other.
            if self.get(id).is_ok_and(|task| task.provisional && task.state.is_held()) {
                return Ok(());
            }
            self.decide(id, task::cancel).await.map(drop)
        };
        match cancelled.await {
            Ok(()) => self.get(id),
            Err(TaskError::State { state, .. }) if state.is_held() => self.get(id),
            Err(TaskError::Claimed { .. } | TaskError::Decide(DecideError::Quorum(_))) => self.get(id),
            Err(TaskError::State { state: TaskState::Cancelled, .. }) => self.get(id),
            Err(error) => Err(error),
        }
    }

    /// Puts a failed or cancelled task back into the queue, and resets its number of attempts.
    pub async fn retry(&self, id: &str) -> Result<Task, TaskError> {
        self.settle(id).await?;
        if self.decided(id)?.cancel {
            // The request to cancel goes first, or a voter would follow it again. It stays if the retry is refused.
            read_decided(&self.host, &address(id)?).await?;
            let mut wanted = self.decided(id)?;
            wanted.cancel = false;
            task::retry(&wanted)?;
            self.host.edit(&address(id)?, vec![Edit::set("cancel", false)])?;
            self.host.wait_durable().await?;
        }
        Ok(self.decide(id, task::retry).await?.0)
    }

    /// Plans a decision from this node's copy of the task, and sends it to a quorum. Retries if the copy was outdated.
    pub(super) async fn decide(
        &self,
        id: &str,
        plan: impl Fn(&Task) -> Result<Decision, TaskError>,
    ) -> Result<(Task, Decided<H::Time>), TaskError> {
        let decided = self.decide_before_entry(id, plan).await;
        self.host.commit_now();
        decided
    }

    /// Like [`Tasks::decide`], but the decision goes to the disk and the peers together with the entry that follows.
    pub(super) async fn decide_before_entry(
        &self,
        id: &str,
        plan: impl Fn(&Task) -> Result<Decision, TaskError>,
    ) -> Result<(Task, Decided<H::Time>), TaskError> {
        let address = address(id)?;
        let mut is_fresh = false;
        for _ in 0..TRIES_MAX {
            let task = self.decided(id)?;
            // The next decision may erase the evidence.
            self.record_loss(&task);
            let decision = match plan(&task) {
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

    /// Waits until the disk has the entries that this node has written.
    pub(super) async fn wait_for_entries(&self) -> Result<(), WriteError> {
        if self.shares_commit {
            self.host.commit_now();
        }
        self.host.wait_durable().await
    }

    /// Takes the task from its worker if this node has seen that the lease expired. The task returns to the queue if it
    /// has attempts left.
    pub async fn take_back(&self, id: &str) -> Result<Task, TaskError> {
        let holder = self.host.read_replica(|replica| replica.id().node.to_string());
        let take = Take { holder, lease: Duration::from_secs(1), request: self.host.new_request_id() };
        self.settle(id).await?;
        let plan = |task: &Task| {
            let mut decision = task::take_back(task, take.clone())?;
            if let Err(overdue) = self.check_time_limit(task, task.latest_attempt()) {
                decision.set.push(("error".to_owned(), Some(overdue.to_string().into())));
            }
            Ok(self.with_writes(task, None, decision))
        };
        let (task, _) = self.decide(id, plan).await?;
        self.record_loss(&self.decided(id)?);
        Ok(task)
    }

    /// Cancels a pending task by a decision alone. So it fails without a quorum, and leaves no request behind.
    pub async fn cancel_pending(&self, id: &str) -> Result<(), TaskError> {
        // An attempt may go on without the voters.
        if self.with_index(|index| index.is_unsettled(id)) {
            return Err(TaskError::Contended(id.to_owned()));
        }
        self.decide(id, task::cancel).await.map(drop)
    }

    /// Follows the request to cancel a pending task, unless a retry has taken it back.
    pub async fn cancel_if_requested(&self, id: &str) -> Result<Task, TaskError> {
        self.settle(id).await?;
        let plan = |task: &Task| if task.cancel { task::cancel(task) } else { Err(TaskError::Contended(id.into())) };
        Ok(self.decide(id, plan).await?.0)
    }
}

fn text_of(writes: &SessionToken) -> Option<Json> {
    (!writes.is_empty()).then(|| writes.to_string().into())
}

/// Reads a task as it is shown. Its `not_before_ms` is converted to this node's clock.
pub(super) fn read<H: Host>(host: &H, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Task {
    let mut task = read_decided_part(host, id, fields, stale);
    if let Some(delay_ms) = foresee(&mut task) {
        task.not_before_ms = host.now().wall_ms;
        start_delay(host, &mut task, ATTEMPTS, delay_ms);
    }
    task
}

/// Like [`read`], but provisional attempts change nothing.
pub(super) fn read_decided_part<H: Host>(host: &H, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Task {
    let fields = &*host.read_replica(|replica| foreign_fields::without_foreign(replica, id, fields));
    let mut task = Task::of(id, fields, stale);
    if task.state == TaskState::Pending
        && let Some((field, delay_ms)) = task::delay(&task, fields)
    {
        start_delay(host, &mut task, field, delay_ms);
    }
    task
}

/// Counts a delay from the arrival of the last write to `field`.
fn start_delay<H: Host>(host: &H, task: &mut Task, field: &str, delay_ms: u64) {
    let name = format!("{COLLECTION}/{}", task.id);
    let now = host.now();
    let age_ms =
        host.read_replica(|replica| replica.arrival_times().age_ms(replica.state().document(&name)?, field, now));
    let left_ms = delay_ms.saturating_sub(age_ms.unwrap_or_default());
    task.not_before_ms = if left_ms > 0 { now.wall_ms + left_ms } else { task.not_before_ms.min(now.wall_ms) };
}

/// The address of a task's document.
pub fn address(id: &str) -> Result<Address, AddressError> {
    Address::new(COLLECTION, id)
}

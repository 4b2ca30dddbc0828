//! Submits requests that a quorum of the voters must decide, such as one for a lock, and passes each answer to the task
//! that waits for it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumError, QuorumRequest, QuorumRequestId, QuorumResult};
use folkmoot_core::engine::timing::DurationHistogram;
use folkmoot_core::engine::{Now, Replica};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast, oneshot};

use crate::runtime::handle::Runtime;

/// The capacity of the channel that announces lock grants. If a waiter misses an announcement because the channel
/// overflowed, it asks the voters for the lock again.
const PASSED_MAX: usize = 256;
/// The time that a starting node gets for its links to the voters. It dials again each second, so this allows for two
/// failed attempts.
const FIRST_LINKS_WAIT: Duration = Duration::from_secs(3);
const FIRST_LINKS_POLL: Duration = Duration::from_millis(20);

/// This node's open requests for a consensus decision, such as a lock, each with the channel on which its task waits
/// for the answer. It also tells waiting tasks that they got a lock. In a newly created cluster, it delays requests
/// until an existing cluster has had time to report that this host is one of its members.
#[derive(Debug)]
pub(crate) struct PendingQuorumRequests {
    waiting: Mutex<BTreeMap<QuorumRequestId, oneshot::Sender<QuorumResult>>>,
    gathered: Mutex<Gathered>,
    /// Announces the id of a waiting request when that request gets its lock.
    pub lock_grants: broadcast::Sender<RequestId>,
    /// See [`PendingQuorumRequests::polling_permit_of`].
    polling_permits: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    /// The time from the request of a lock to its grant, in microseconds.
    pub lock_waits: Mutex<DurationHistogram>,
    /// A new cluster decides nothing before this time, because it may turn out to be a second cluster.
    pub decides_from: OnceLock<Instant>,
    /// Set if it is a second cluster. The node then decides nothing, and must stop.
    pub stop_reason: OnceLock<String>,
}

/// What the next step of the replica asks of the voters. They store all of it with one sync.
#[derive(Debug, Default)]
struct Gathered {
    requests: Vec<GatheredRequest>,
    /// The documents to prepare ahead.
    upcoming: Vec<String>,
}

#[derive(Debug)]
struct GatheredRequest {
    author: Option<Arc<str>>,
    name: String,
    request: QuorumRequest,
    answer: oneshot::Sender<QuorumResult>,
}

impl Default for PendingQuorumRequests {
    fn default() -> Self {
        Self {
            waiting: Mutex::default(),
            gathered: Mutex::default(),
            lock_grants: broadcast::channel(PASSED_MAX).0,
            polling_permits: Mutex::default(),
            lock_waits: Mutex::default(),
            decides_from: OnceLock::new(),
            stop_reason: OnceLock::new(),
        }
    }
}

impl PendingQuorumRequests {
    pub fn on_lock_passed(&self, request: RequestId) {
        // There may be no waiter.
        let _ = self.lock_grants.send(request);
    }

    /// The one permit that the requests which wait for this lock share. Only its holder polls the voters: any answer
    /// wakes the request whose turn has come, and further polls would only delay that request.
    pub fn polling_permit_of(&self, lock: &str) -> Arc<Semaphore> {
        let mut permits = self.polling_permits.lock();
        permits.get(lock).and_then(Weak::upgrade).unwrap_or_else(|| {
            permits.retain(|_, permit| permit.strong_count() > 0);
            let permit = Arc::new(Semaphore::new(1));
            permits.insert(lock.to_owned(), Arc::downgrade(&permit));
            permit
        })
    }

    /// Replaces the documents that [`Runtime::request_quorum_with_others`] prepares next.
    pub fn prepare_with_next(&self, names: Vec<String>) {
        self.gathered.lock().upcoming = names;
    }

    pub fn lock_waits(&self) -> DurationHistogram {
        *self.lock_waits.lock()
    }

    pub fn on_answer(&self, id: QuorumRequestId, outcome: QuorumResult) {
        if let Some(waiter) = self.waiting.lock().remove(&id) {
            // The waiter may be gone.
            let _ = waiter.send(outcome);
        }
    }
}

impl Runtime {
    /// Sends a request and returns its outcome.
    pub async fn request_quorum(&self, ask: impl FnOnce(&mut Replica, Now) -> QuorumRequestId) -> QuorumResult {
        self.wait_until_may_decide().await?;
        let (answer, outcome) = oneshot::channel();
        // Delivering the answer also needs the replica's lock. So the waiter is always registered before the answer
        // arrives.
        let asked = self.with_replica(|replica, now| {
            let id = ask(replica, now);
            self.quorum_requests.waiting.lock().insert(id, answer);
        });
        asked.map_err(|_| QuorumError::Broken)?;
        self.outcome_of(outcome).await
    }

    /// Like [`Runtime::request_quorum`], but first lets the futures that are ready add their requests. A commit starts
    /// with the first request of a step, so one that comes a moment later would wait for two syncs.
    pub async fn request_quorum_with_others(
        &self,
        author: Option<Arc<str>>,
        name: &str,
        request: QuorumRequest,
    ) -> QuorumResult {
        self.wait_until_may_decide().await?;
        let (answer, outcome) = oneshot::channel();
        self.quorum_requests.gathered.lock().requests.push(GatheredRequest {
            author,
            name: name.to_owned(),
            request,
            answer,
        });
        tokio::task::yield_now().await;
        let Gathered { mut requests, upcoming } = std::mem::take(&mut *self.quorum_requests.gathered.lock());
        // A caller that has left long ago must not get a lease now.
        requests.retain(|it| !it.answer.is_closed());
        if !requests.is_empty() {
            let ask = |replica: &mut Replica, now| {
                for GatheredRequest { author, name, request, answer } in requests {
                    let id = replica.propose_as(author, &name, request, now);
                    self.quorum_requests.waiting.lock().insert(id, answer);
                }
                if !upcoming.is_empty() {
                    replica.prepare_ahead(&upcoming, now);
                }
            };
            let asked = self.with_replica(|replica, now| replica.write_together(now, |replica| ask(replica, now)));
            asked.map_err(|_| QuorumError::Broken)?;
        }
        self.outcome_of(outcome).await
    }

    async fn outcome_of(&self, outcome: oneshot::Receiver<QuorumResult>) -> QuorumResult {
        tokio::select! {
            outcome = outcome => outcome.unwrap_or(Err(QuorumError::Unknown)),
            _ = self.supervisor.until_broken() => Err(QuorumError::Broken),
        }
    }

    /// Waits for at most `wait` while this node lacks a quorum only because it has just started: until it has the data,
    /// and has had the time to dial the voters. A caller that is willing to wait must not fail for that reason.
    /// Returns the rest of `wait`.
    pub async fn wait_for_first_quorum(&self, wait: Duration) -> Duration {
        let is_starting = || self.has_data_since.get().is_none_or(|since| since.elapsed() < FIRST_LINKS_WAIT);
        let began = Instant::now();
        let has_quorum = || self.replica.read().membership().has_quorum();
        let mut left = wait;
        while !left.is_zero() && is_starting() && !self.is_stopping() && !has_quorum() {
            tokio::time::sleep(left.min(FIRST_LINKS_POLL)).await;
            left = wait.saturating_sub(began.elapsed());
        }
        left
    }

    /// Waits until the claims of another cluster had time to arrive. Fails if a claim has stopped this node.
    async fn wait_until_may_decide(&self) -> Result<(), QuorumError> {
        if self.is_locked_out() {
            return Err(QuorumError::OldKey);
        }
        let PendingQuorumRequests { decides_from, stop_reason: reason, .. } = &self.quorum_requests;
        if let Some(wait) = decides_from.get().and_then(|from| from.checked_duration_since(Instant::now())) {
            self.wait_until(wait, || reason.get().is_some() || !self.is_only_member(&self.replica.read())).await;
        }
        reason.get().map_or(Ok(()), |_| Err(QuorumError::NoVoters))
    }

    pub fn is_only_member(&self, replica: &Replica) -> bool {
        replica.membership().has_caught_up() && replica.members().present().all(|id| id == self.id.node)
    }
}

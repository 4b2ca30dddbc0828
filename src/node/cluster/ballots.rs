//! Requests to the quorum, the tasks that wait for their answers, and the duties of a voter.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

use folkmoot_contract::Voters;
use folkmoot_core::engine::consensus::lock::RequestId;
use folkmoot_core::engine::consensus::request::GUARD;
use folkmoot_core::engine::consensus::{Guard, QuorumError, QuorumRequestId, QuorumResult};
use folkmoot_core::engine::timing::Timing;
use folkmoot_core::engine::{Now, Replica};
use parking_lot::Mutex;
use tokio::sync::{broadcast, oneshot};

use super::lock::LockStatus;
use crate::data::read::page;
use crate::runtime::handle::{Inner, Node};

/// The capacity of the channel that announces lock grants. If a waiter misses an announcement because the channel
/// overflowed, it asks the voters for the lock again.
const PASSED_MAX: usize = 256;

/// Interval at which a voter checks for expired leases.
const EVERY: Duration = Duration::from_millis(500);
/// The first voter takes back an expired lock at once. Each further voter waits this much longer than the voter before
/// it.
const APART_US: u64 = 1_000_000;

/// The tasks that wait for answers.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    waiting: Mutex<BTreeMap<QuorumRequestId, oneshot::Sender<QuorumResult>>>,
    /// Announces the id of a waiting request when that request gets its lock.
    pub(super) passed: broadcast::Sender<RequestId>,
    /// The time from the request of a lock to its grant, in microseconds.
    pub(super) lock_waits: Mutex<Timing>,
}

impl Default for PendingRequests {
    fn default() -> Self {
        Self { waiting: Mutex::default(), passed: broadcast::channel(PASSED_MAX).0, lock_waits: Mutex::default() }
    }
}

impl PendingRequests {
    pub fn on_lock_passed(&self, request: RequestId) {
        // There may be no waiter.
        let _ = self.passed.send(request);
    }

    pub fn lock_waits(&self) -> Timing {
        *self.lock_waits.lock()
    }

    pub fn told(&self, id: QuorumRequestId, outcome: QuorumResult) {
        if let Some(waiter) = self.waiting.lock().remove(&id) {
            // The waiter may be gone.
            let _ = waiter.send(outcome);
        }
    }
}

impl Inner {
    /// Sends a request and returns its outcome.
    pub async fn ask(&self, ask: impl FnOnce(&mut Replica, Now) -> QuorumRequestId) -> QuorumResult {
        self.may_decide().await?;
        let (told, outcome) = oneshot::channel();
        // Delivering the answer also needs the replica's lock. So the waiter is always registered before the answer
        // arrives.
        let asked = self.with_replica(|replica, now| {
            let id = ask(replica, now);
            self.apps.asks.waiting.lock().insert(id, told);
        });
        asked.map_err(|_| QuorumError::Broken)?;
        tokio::select! {
            outcome = outcome => outcome.unwrap_or(Err(QuorumError::Unknown)),
            _ = self.supervisor.broken() => Err(QuorumError::Broken),
        }
    }
}

/// The voters of the cluster. A majority of them grants locks, and changes the fields of the type `quorum`.
#[derive(Clone, Debug)]
pub struct Quorum {
    pub(super) node: Node,
}

impl Node {
    /// The voters, and the fields that only a majority of them can change.
    pub fn quorum(&self) -> Quorum {
        Quorum { node: self.clone() }
    }
}

impl Quorum {
    /// The voters, and the role of this node.
    pub fn voters(&self) -> Voters {
        let replica = self.node.inner.replica.read();
        let voters = replica.ballots().voters();
        let name = |node| Some((node, replica.members().get(&node)?.name.clone()));
        let names = voters.iter().flat_map(|voters| &voters.set).filter_map(|voter| name(voter.node));
        Voters {
            names: names.map(|(node, name)| (node.to_string(), name)).collect(),
            version: voters.map_or(0, |voters| voters.version),
            changing: voters.is_some_and(|voters| voters.next.is_some()),
            voters: voters.iter().flat_map(|voters| &voters.set).map(|voter| voter.node.to_string()).collect(),
            is_voter: replica.ballots().is_voter(&self.node.inner.id.node),
            quorum: replica.has_quorum(),
        }
    }

    /// Returns a page of the held locks, sorted by name, and the cursor of the next page. Pass that cursor as `after`.
    /// The list shows the state that this node accepted as a voter. A node that is not a voter returns an empty list. A
    /// voter that was offline may return outdated locks. To ask a quorum, use [`Lock::read`].
    ///
    /// [`Lock::read`]: crate::Lock::read
    pub fn locks_held(
        &self,
        wanted: impl Fn(&str) -> bool,
        after: Option<&str>,
        limit: usize,
    ) -> (Vec<LockStatus>, Option<String>) {
        let replica = self.node.inner.replica.read();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let held = replica.ballots().locks_held().range::<str, _>((from, Bound::Unbounded));
        page(held.filter(|name| wanted(name)).filter_map(|name| self.lock_accepted(&replica, name)), limit, |lock| {
            &lock.name
        })
    }

    /// Returns the state of a lock, as this node last accepted it in a vote.
    pub(crate) fn lock_accepted(&self, replica: &Replica, name: &str) -> Option<LockStatus> {
        let accepted = replica.ballots().acceptor().get(&format!("{GUARD}{name}"))?.accepted.as_ref()?;
        let lock = Guard::decode(Some(&accepted.value)).ok()?.lock;
        Some(LockStatus::of(name, &lock, replica, self.node.now()))
    }

    /// Returns the earliest time at which another holder can take the lock. Returns `None` if this node does not watch
    /// the lease.
    pub(crate) fn lock_takeable(&self, name: &str) -> Option<Instant> {
        let at_us = self.node.inner.replica.read().ballots().watch().takeable_us(name)?;
        let now_us = self.node.now().mono_us;
        Some(Instant::now() + Duration::from_micros(at_us.saturating_sub(now_us)))
    }

    /// Finds the expired locks that this voter should take back now. Searches only `collection`. Returns the id of each
    /// locked document, and the length of its lease in milliseconds.
    pub(crate) fn lapsed(&self, collection: &str) -> Vec<(String, Option<u64>)> {
        let now_us = self.node.now().mono_us;
        let replica = self.node.inner.replica.read();
        let ballots = replica.ballots();
        let Some(place) = ballots.place(&self.node.id()) else { return Vec::new() };
        let (prefix, until_us) = (format!("{collection}/"), now_us.saturating_sub(APART_US * place as u64));
        let lapsed = |name: &str| {
            let lock = self.lock_accepted(&replica, name)?;
            Some((name.strip_prefix(&prefix)?.to_owned(), lock.lease_ms))
        };
        ballots.watch().all_expired(&prefix, until_us).filter_map(lapsed).collect()
    }
}

/// Takes tasks and VMs back from lost workers, so that other workers can get them. Runs until the node stops.
pub(crate) async fn tidy(node: Node) {
    let mut every = tokio::time::interval(EVERY);
    let mut quorum_since = Instant::now();
    while node.tick(&mut every).await {
        if !node.inner.replica.read().has_quorum() {
            quorum_since = Instant::now();
        }
        node.tasks().tidy().await;
        node.vms().tidy(quorum_since.elapsed()).await;
    }
}

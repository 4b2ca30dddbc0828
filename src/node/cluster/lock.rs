//! The single requests about a lock, on which the server and the guards of the Rust API build.

use std::future::{pending, ready};
use std::pin::pin;
use std::time::{Duration, Instant};

pub use folkmoot_contract::LockView as LockStatus;
use folkmoot_contract::boot_clock;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_core::engine::paxos::decision::{check_holder, check_lease, check_lock};
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict, RequestId, Waiter};
use folkmoot_core::engine::paxos::{LeaseState, QuorumError};
use folkmoot_core::engine::{Now, Replica, paxos};
use folkmoot_fleet::host::either;
use folkmoot_fleet::leases::{LeaseKeeper, NotRenewed, Renewer, held_error};
pub use folkmoot_fleet::leases::{LockError, Lost};
use folkmoot_fleet::{Host, handover, leases};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::cluster::quorum::Quorum;
use crate::data::{DataNode, reserved};

/// The maximum time to wait for a lock.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// One waiting request of each node checks the lock this often, in case the notification was lost.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The others check this often, without the voters, that they have a place in the queue and still have their client.
const PLACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After a call of [`RawLock::acquire_as`] is dropped, its request keeps its place in the queue for this long.
const RETRY_GRACE: Duration = Duration::from_secs(5);

/// A lock whose caller keeps the token, and renews the lease itself. Programs use [`crate::Lock`].
#[derive(Clone, Debug)]
pub struct RawLock {
    node: DataNode,
    name: String,
}

/// A granted lock: its fencing token, and the end of its lease.
pub type Grant = leases::Grant<Instant>;

impl RawLock {
    /// The lock with this name.
    pub fn of(node: &DataNode, name: &str) -> Self {
        Self { node: node.clone(), name: name.to_owned() }
    }

    /// The name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Acquires the lock. Waits in the queue for at most `wait`.
    ///
    /// It then waits up to 4 s until this node has what the earlier holders wrote. If that fails, or if the last lease
    /// ran out, the grant has `writes_may_be_missing`. So do the later grants, until the writes have arrived. If
    /// confirmed writes are missing, there is no grant, and the call fails with [`QuorumError::Behind`].
    pub async fn acquire(&self, holder: &str, lease: Duration, wait: Duration) -> Result<Grant, LockError> {
        acquire_for_client(self, None, holder, lease, wait, || ready(false), pending()).await
    }

    /// Like [`RawLock::acquire`], with the caller's own request id. A repeated request with the same id gets the same
    /// grant, even if the first answer was lost. A caller that stops waiting keeps its place in the queue for a few
    /// seconds, because it may repeat the request at another node.
    pub async fn acquire_as(
        &self,
        request: RequestId,
        holder: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<Grant, LockError> {
        acquire_for_client(self, Some(request), holder, lease, wait, || ready(false), pending()).await
    }

    async fn acquire_with_entry<F: Future<Output = bool>>(
        &self,
        mut place: LockQueueEntry<'_>,
        holder: &str,
        lease: Duration,
        wait: Duration,
        has_left: impl Fn() -> F,
        withdrawn: impl Future<Output = ()>,
    ) -> Result<Grant, LockError> {
        let mut withdrawn = pin!(withdrawn);
        check_lock(&self.name)?;
        reserved::check_lock(&self.name)?;
        let lease_ms = check_lease(lease)?;
        check_holder(holder)?;
        let begun = Instant::now();
        let deadline = begun + wait.min(WAIT_MAX);
        let waiter = Waiter { holder: holder.to_owned(), request: place.request, lease_ms };
        let asks = &self.node.inner.quorum_requests;
        let mut passed = asks.lock_grants.subscribe();
        let mut polling = None;
        loop {
            let asked = Instant::now();
            let waits = asked < deadline;
            let change = LockChange::Acquire { waiter: waiter.clone(), waits, expired: None };
            // Mark the place as taken first: the voters may queue the request even if this future is dropped.
            let was_taken = std::mem::replace(&mut place.is_queued, true);
            let verdict = self.propose(change).await;
            place.is_queued = match &verdict {
                Ok(verdict) => matches!(verdict, LockVerdict::Waits { .. }),
                Err(error) => was_taken || *error == QuorumError::Unknown,
            };
            let refusal = match verdict? {
                LockVerdict::Granted(lock) => {
                    drop(polling);
                    asks.lock_waits.lock().record(begun.elapsed().as_micros() as u64);
                    // If this future is dropped while it waits for the writes, the lock must pass on.
                    place.is_queued = true;
                    let grant = handover::complete_grant(&self.node, &self.name, lock, asked).await;
                    place.is_queued = false;
                    return Ok(grant?);
                }
                // The request waits outside the queue. If its client repeated it instead, that would be more polls.
                LockVerdict::Full(_) => LockError::Full,
                LockVerdict::Waits { lock, .. } if waits => held_error(&lock),
                verdict => return Err(held_error(verdict.lock())),
            };
            let given = async { while passed.recv().await.is_ok_and(|request| request != place.request) {} };
            let next = timeout_at(deadline.into(), either(given, self.until_poll(&waiter, &mut polling, &has_left)));
            let woken = either(&mut withdrawn, next).await;
            // The lock may have passed to other holders during the wait.
            let seen = self.last_seen().filter(|lock| refusal != LockError::Full && lock.keeps_waiting(&waiter));
            let refusal = seen.map_or(refusal, |lock| held_error(&lock));
            let Err(woken) = woken else {
                // The client will not repeat its request. So pass the lock on, if its turn has just come.
                place.may_retry = false;
                place.withdraw().await;
                return Err(refusal);
            };
            let is_given = woken == Ok(Ok(()));
            if !is_given && Instant::now() >= deadline {
                place.withdraw().await;
                return Err(refusal);
            }
            if has_left().await {
                return Err(refusal);
            }
        }
    }

    /// Returns when a waiting request should ask the voters again, or its client has left. `polling` is set while the
    /// request polls for the others.
    async fn until_poll<F: Future<Output = bool>>(
        &self,
        waiter: &Waiter,
        polling: &mut Option<OwnedSemaphorePermit>,
        has_left: &impl Fn() -> F,
    ) {
        let mut poll_at = Instant::now() + POLL_INTERVAL;
        while polling.is_none() {
            let permit = self.node.inner.quorum_requests.polling_permit_of(&self.name).acquire_owned();
            match timeout(PLACE_CHECK_INTERVAL, permit).await {
                Ok(permit) => *polling = permit.ok(),
                Err(_) if self.may_advance(waiter) || has_left().await => return,
                Err(_) => {}
            }
        }
        loop {
            let takeable_at = Quorum::of(&self.node).lock_available_at(&self.name);
            sleep_until(takeable_at.map_or(poll_at, |at| at.min(poll_at)).into()).await;
            if self.has_lease_ended() || !self.must_wait(waiter).await || has_left().await {
                return;
            }
            poll_at = Instant::now() + POLL_INTERVAL;
        }
    }

    /// True if the voters show that a request of this waiter would change nothing. That does not disturb the holder.
    async fn must_wait(&self, waiter: &Waiter) -> bool {
        let peeked = self.node.propose(&self.name, paxos::QuorumRequest::Peek).await;
        matches!(peeked, Ok(paxos::QuorumReply::Peeked(lock)) if lock.keeps_waiting(waiter))
    }

    /// True if the last answer of the voters showed that this waiter can get further, or a lease that has ended since.
    /// The request that polls may have stalled.
    fn may_advance(&self, waiter: &Waiter) -> bool {
        self.last_seen().is_some_and(|lock| !lock.keeps_waiting(waiter)) || self.has_lease_ended()
    }

    fn last_seen(&self) -> Option<paxos::Lock> {
        self.node.read_replica(|replica| replica.consensus().last_seen_lock(&self.name))
    }

    fn has_lease_ended(&self) -> bool {
        Quorum::of(&self.node).lock_available_at(&self.name).is_some_and(|at| at <= Instant::now())
    }

    /// Renews the lease. The new lease starts now.
    pub async fn renew(&self, token: u64) -> Result<Grant, LockError> {
        reserved::check_lock(&self.name)?;
        leases::renew(&self.node, &self.name, token).await
    }

    /// Releases the lock. The next holder will see what this node has now. A second release changes nothing.
    pub async fn release(&self, token: u64) -> Result<(), LockError> {
        check_lock(&self.name)?;
        reserved::check_lock(&self.name)?;
        check_released(self.propose(LockChange::Release { token }).await?, token)
    }

    /// Like [`RawLock::release`], and later holders are no longer warned of the writes that are missing now. Check the
    /// data before you call this.
    pub async fn release_and_dismiss_warning(&self, token: u64) -> Result<(), LockError> {
        check_lock(&self.name)?;
        reserved::check_lock(&self.name)?;
        check_released(handover::release_and_dismiss(&self.node, &self.name, token).await?, token)
    }

    /// Asks a quorum for the state of the lock. If somebody holds it, this node starts to watch its lease.
    pub async fn read(&self) -> Result<LockStatus, LockError> {
        let lock = leases::read_lock(&self.node, &self.name).await?;
        let replica = self.node.inner.replica.read();
        let now = self.node.now();
        let status = lock_status(&self.name, &lock, &replica, now);
        // A member that does not vote sees no renewals. But it knows the end once two reads, a lease apart, are equal.
        let has_ended = replica.consensus().lease_timers().expired(&self.name, now.mono_us).is_some();
        Ok(LockStatus {
            lease: status.lease.map(|lease| if has_ended { LeaseState::Expired } else { lease }),
            ..status
        })
    }

    async fn propose(&self, change: LockChange) -> Result<LockVerdict, QuorumError> {
        leases::propose_lock_change(&self.node, &self.name, change).await
    }
}

fn check_released(verdict: LockVerdict, token: u64) -> Result<(), LockError> {
    match verdict {
        LockVerdict::NotHolder(lock) => Err(LockError::NotHolder { token, now: lock.token }),
        _ => Ok(()),
    }
}

/// Like [`RawLock::acquire_as`], on behalf of a remote client. Stops asking for the lock once `has_left` says that the
/// client has gone. A grant for such a client would block others for a whole lease: the node must not release it,
/// because the client may have got the same grant at another node. When `withdrawn` completes, the request leaves the
/// queue at once.
pub async fn acquire_for_client<F: Future<Output = bool>>(
    lock: &RawLock,
    request: Option<RequestId>,
    holder: &str,
    lease: Duration,
    wait: Duration,
    has_left: impl Fn() -> F,
    withdrawn: impl Future<Output = ()>,
) -> Result<Grant, LockError> {
    let may_retry = request.is_some();
    let request = request.unwrap_or_else(|| lock.node.new_request_id());
    lock.acquire_with_entry(
        LockQueueEntry { lock, request, is_queued: false, may_retry },
        holder,
        lease,
        wait,
        has_left,
        withdrawn,
    )
    .await
}

/// Releases a grant that its client never got. A warning about missing writes stays for the next holder.
pub async fn release_undelivered(lock: RawLock, token: u64) -> Result<(), QuorumError> {
    lock.node.propose(&lock.name, paxos::QuorumRequest::Lock(LockChange::Release { token })).await.map(drop)
}

/// The place of one request in the queue of those that wait for a lock. A caller that stops waiting drops this value,
/// which withdraws the request. If the caller may repeat the request, the place is first kept for [`RETRY_GRACE`].
struct LockQueueEntry<'a> {
    lock: &'a RawLock,
    request: RequestId,
    is_queued: bool,
    /// True if the caller knows the request id and may repeat the request, also at another node.
    may_retry: bool,
}

impl LockQueueEntry<'_> {
    async fn withdraw(&mut self) {
        if std::mem::take(&mut self.is_queued) {
            // Without a quorum, the request stays in the queue. When its turn comes, nobody claims the lock. After a
            // second, the lock passes to the next request.
            // A caller that knows the id may have got the lock at another node, while this node was slow.
            let _ = self.lock.propose(LockChange::Withdraw { request: self.request, release: !self.may_retry }).await;
        }
    }
}

impl Drop for LockQueueEntry<'_> {
    fn drop(&mut self) {
        if self.is_queued && tokio::runtime::Handle::try_current().is_ok() {
            let lock = self.lock.clone();
            let request = self.request;
            let returns = self.may_retry;
            tokio::spawn(async move {
                if returns {
                    tokio::time::sleep(RETRY_GRACE).await;
                }
                // A caller that repeated its request may hold the lock by now. So do not release the lock if `returns`
                // is true. A caller that still waits rejoins the queue at its next check.
                lock.propose(LockChange::Withdraw { request, release: !returns }).await
            });
        }
    }
}

/// Renews the lease of a VM until this value is dropped. The drop does not release the VM, because it may still run:
/// report its stop with [`Vms::stop`](crate::Vms::stop).
#[must_use = "the lease is no longer renewed once its guard is dropped"]
#[derive(Debug)]
pub struct VmGuard {
    lost: watch::Receiver<Option<Lost>>,
    renewal_task: tokio::task::JoinHandle<()>,
}

/// Renews a lock until the returned guard is dropped. If the lease cannot be renewed, the guard reports the loss before
/// another holder can get the lock.
pub(crate) fn spawn_renewal<R>(renewer: R, grant: &Grant, lease: Duration) -> VmGuard
where
    R: Renewer<Time = Instant> + Send + Sync + 'static,
{
    let (report, lost) = watch::channel(None);
    let mut keeper = LeaseKeeper::of(SuspendAwareRenewer::of(renewer), grant, lease);
    let renewal_task = tokio::spawn(async move {
        loop {
            if let Err(lost) = keeper.renewed().await {
                return drop(report.send(Some(lost)));
            }
        }
    });
    VmGuard { lost, renewal_task }
}

/// Wraps a [`Renewer`] of leases, and gives it a clock that keeps running while the host is suspended. So a suspend
/// uses up the holder's lease, as it does for the voters. The clock begins at the present `Instant`.
struct SuspendAwareRenewer<R> {
    renewer: R,
    start: Instant,
    /// The [`boot_time`] at `start`.
    boot_start: Duration,
}

impl<R> SuspendAwareRenewer<R> {
    fn of(renewer: R) -> Self {
        Self { renewer, boot_start: boot_time(), start: Instant::now() }
    }
}

impl<R: Renewer<Time = Instant> + Sync> Renewer for SuspendAwareRenewer<R> {
    type Time = Instant;

    fn time(&self) -> Instant {
        self.start + boot_time().saturating_sub(self.boot_start)
    }

    fn wait_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        boot_clock::sleep_until(self.boot_start + at.saturating_duration_since(self.start))
    }

    async fn renew(&self, name: &str, token: u64) -> Result<Instant, NotRenewed> {
        // Measure this before the request. A suspend during the request uses up the new lease.
        let suspended = self.time().saturating_duration_since(Instant::now());
        Ok(self.renewer.renew(name, token).await? + suspended)
    }

    fn is_lasting(&self) -> bool {
        self.renewer.is_lasting()
    }
}

impl VmGuard {
    /// Returns when the lock is lost. If the lease cannot be renewed, this method returns before the lease ends. At
    /// least a fifth of the lease is left at that moment.
    pub async fn lost(&mut self) -> Lost {
        match self.lost.wait_for(Option::is_some).await.map(|lost| lost.clone()) {
            Ok(Some(lost)) => lost,
            // The node has stopped, so the task that renews the lease has ended too.
            _ => Lost::Taken(LockError::Invalid("the node was shut down".to_owned())),
        }
    }
}

impl Drop for VmGuard {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

/// Converts a lock to its API form, with its lease as this replica knows it.
pub(crate) fn lock_status(name: &str, lock: &paxos::Lock, replica: &Replica, now: Now) -> LockStatus {
    let held = lock.held.as_ref();
    let lease = replica.membership().lease_state(name, now);
    let left_ms = replica.consensus().lease_timers().remaining_ms(name, lock, now.mono_us);
    LockStatus {
        name: name.to_owned(),
        token: lock.token,
        holder: held.map(|held| held.holder.clone()),
        lease_ms: held.map(|held| held.lease_ms),
        lease: held.map(|_| lease),
        expires_in_ms: left_ms.filter(|_| lease == LeaseState::Held),
        waiting: lock.waiters.iter().map(|waiter| waiter.holder.clone()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::paxos::lock::WAITERS_MAX;
    use folkmoot_fleet::leases::HostRenewer;

    use super::*;
    use crate::Node;

    #[tokio::test]
    async fn a_guard_renews_its_lock_and_reports_the_loss_after_a_release() {
        let node = Node::builder().start().await.unwrap();
        let lock = RawLock::of(node.data(), "l");
        let lease = Duration::from_secs(600);
        let grant = lock.acquire("ada", lease, Duration::ZERO).await.unwrap();
        // A guard renews when two thirds of the given length are left. So this one renews every 100 ms, although a
        // late renewal cannot lose the lock.
        let mut kept =
            spawn_renewal(HostRenewer(node.data().clone()), &grant, (lease - Duration::from_millis(100)) * 3 / 2);
        let renewed = async {
            let mut leases_seen = std::collections::BTreeSet::new();
            while leases_seen.len() <= 3 {
                leases_seen.insert(leases::read_lock(node.data(), "l").await.unwrap().held.unwrap().renewal);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(lease / 10, renewed).await.expect("three renewals");
        let refused = lock.acquire("bob", lease, Duration::ZERO).await.unwrap_err();
        assert!(matches!(refused, LockError::Held { ref holder, .. } if holder == "ada"), "{refused}");
        lock.release(grant.token).await.unwrap();
        assert!(matches!(kept.lost().await, Lost::Taken(LockError::NotHolder { .. })));
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn only_one_holder_waits_for_lost_writes_and_its_lease_outlasts_the_wait() {
        let node = Node::builder().start().await.unwrap();
        let lock = RawLock::of(node.data(), "l");
        let lease = Duration::from_secs(3);
        let token = lock.acquire("ada", lease, Duration::ZERO).await.unwrap().token;
        let mut lost = paxos::HandoverChange::default();
        lost.next.writes = crate::SessionToken::of_write(7, 7);
        node.data().propose("l", paxos::QuorumRequest::Handover(LockChange::Release { token }, lost)).await.unwrap();
        for (is_warned, dismisses) in [(true, false), (true, true), (false, false)] {
            let grant = lock.acquire("bob", lease, Duration::ZERO).await.unwrap();
            assert_eq!(grant.writes_may_be_missing, is_warned);
            assert!(grant.expires > Instant::now());
            node.wait_for(&grant.clock, Duration::ZERO).await.unwrap();
            let handover = leases::read_lock(node.data(), "l").await.unwrap().handover;
            assert!(handover.writes.entries.iter().all(|entry| entry.key != 7), "the next holder would wait again");
            match dismisses {
                true => lock.release_and_dismiss_warning(grant.token).await.unwrap(),
                false => lock.release(grant.token).await.unwrap(),
            }
        }
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_suspend_of_the_host_uses_up_the_lease() {
        let node = Node::builder().start().await.unwrap();
        let lock = RawLock::of(node.data(), "l");
        let lease = Duration::from_secs(600);
        let grant = lock.acquire("ada", lease, Duration::ZERO).await.unwrap();
        let after_suspend = |suspend| {
            let holder = SuspendAwareRenewer::of(HostRenewer(node.data().clone()));
            LeaseKeeper::of(SuspendAwareRenewer { start: holder.start + suspend, ..holder }, &grant, lease)
        };
        assert!(matches!(after_suspend(lease).renewed().await, Err(Lost::RunsOut { left_ms: 0, .. })));

        // After half of the lease, the renewal is due at once. It gives a whole lease on the holder's clock.
        let mut keeper = after_suspend(lease / 2);
        tokio::time::timeout(lease / 10, keeper.renewed()).await.unwrap().unwrap();
        assert!(keeper.ends_at() > grant.expires + lease / 3);
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn more_requests_than_the_queue_holds_get_the_lock_one_after_the_other() {
        let node = Node::builder().start().await.unwrap();
        let lock = RawLock::of(node.data(), "l");
        let long = Duration::from_secs(600);
        let first = lock.acquire("ada", long, Duration::ZERO).await.unwrap();
        let count = WAITERS_MAX + 8;
        let take_turn = async |_| {
            let token = lock.acquire("bob", long, long).await.unwrap().token;
            lock.release(token).await.unwrap();
            token
        };
        let release = async {
            while lock.read().await.unwrap().waiting.len() < WAITERS_MAX {
                tokio::task::yield_now().await;
            }
            let late = lock.acquire("eve", long, Duration::from_millis(50)).await;
            assert!(matches!(late, Err(LockError::Full | LockError::Held { .. })), "{late:?}");
            lock.release(first.token).await.unwrap();
        };
        let (tokens, ()) = tokio::join!(futures::future::join_all((0..count).map(take_turn)), release);
        assert_eq!(std::collections::BTreeSet::from_iter(tokens).len(), count);
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn the_next_waiter_gets_the_lock_after_the_guard_is_dropped() {
        let node = Node::builder().start().await.unwrap();
        let lock = RawLock::of(node.data(), "l");
        let lease = Duration::from_millis(200);
        let grant = lock.acquire("ada", lease, Duration::ZERO).await.unwrap();
        drop(spawn_renewal(HostRenewer(node.data().clone()), &grant, lease));
        let bob = lock.acquire("bob", lease, Duration::from_secs(60)).await.unwrap();
        assert_eq!(bob.token, grant.token + 1);
        node.shutdown().await.unwrap();
    }
}

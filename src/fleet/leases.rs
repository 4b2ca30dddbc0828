//! Reads and renews the leases of locks, tasks and VMs through the voters, and tells when a lease has run out. The
//! fencing token is what makes a lock safe. The lease only frees the lock if its holder is lost.

use std::fmt::Debug;
use std::time::Duration;

pub use folkmoot_base::keeper::{LeaseKeeper, Lost, NotRenewed, Renewer};
pub use folkmoot_base::lock::{Grant, LockError, WRITES_MAY_BE_MISSING, not_held};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::decision::check_lock;
use folkmoot_core::engine::paxos::lock::{ExpiredGrant, LockChange, LockVerdict};
use folkmoot_core::engine::paxos::{LeaseState, Lock, QuorumError, QuorumReply};
use serde::{Deserialize, Serialize};

use super::handover;
use super::host::Host;
use super::partitions::evidence;

/// The first voter acts on an expired lease at once. Each further voter waits this much longer than the one before.
const VOTER_STAGGER_US: u64 = 1_000_000;

/// Identifies a lease that has run out, by its fencing token and its count of renewals. If the holder renews the lease
/// after all, the count rises, and this value no longer matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseEnd {
    /// The fencing token of the holder.
    pub token: u64,
    /// The number of renewals that the lease had.
    pub renewal: u64,
}

/// The error that names the current holder of a lock.
pub fn held_error(lock: &Lock) -> LockError {
    let holder = lock.held.as_ref().map_or_else(String::new, |held| held.holder.clone());
    LockError::Held { holder, token: lock.token }
}

/// Proposes a change of a lock, and waits for the decision.
pub async fn propose_lock_change<H: Host>(
    host: &H,
    name: &str,
    change: LockChange,
) -> Result<LockVerdict, QuorumError> {
    if matches!(change, LockChange::Acquire { .. }) {
        evidence::record_lost_lease(host, name).await;
    }
    match host.propose(name, handover::lock_request(host, name, change)).await? {
        QuorumReply::Lock(verdict) => Ok(verdict),
        _ => Err(QuorumError::Unknown),
    }
}

/// A log record of the state of a lease, taken from an answer of the voters about a lock, a task or a VM. Tests use
/// these records to reconstruct who held which lease, and when.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LeaseLogRecord {
    /// The name of the lock, or of the document.
    pub lock: String,
    /// The latest fencing token.
    pub token: u64,
    /// `None` if the lock is free.
    pub holder: Option<String>,
    /// The length of the lease.
    pub lease_ms: u64,
    /// Rises with each renewal.
    pub renewal: u64,
    /// True if the node that asked has got the lease.
    pub is_grant: bool,
}

impl LeaseLogRecord {
    /// The target of the lines in the log of a node. They have the level `debug`.
    pub const LOG_TARGET: &'static str = "folkmoot::leases";

    /// `takes` is true if the request was a change of fields that also takes their lock.
    pub fn of(name: &str, takes: bool, reply: &QuorumReply) -> Option<Self> {
        let (lock, is_grant) = match reply {
            QuorumReply::Lock(verdict) => (verdict.lock(), matches!(verdict, LockVerdict::Granted(_))),
            QuorumReply::Fields(verdict) => {
                (&verdict.register.lock, takes && verdict.outcome == folkmoot_core::engine::paxos::FieldsOutcome::Done)
            }
            _ => return None,
        };
        let holder = lock.held.as_ref().map(|held| held.holder.clone());
        let token = lock.token;
        let (lease_ms, renewal) = lock.held.as_ref().map_or((0, 0), |held| (held.lease_ms, held.renewal));
        (token > 0).then(|| Self { lock: name.to_owned(), token, holder, lease_ms, renewal, is_grant })
    }
}

/// Asks a quorum for the state of a lock. If somebody holds the lock, this node starts to watch its lease.
pub async fn read_lock<H: Host>(host: &H, name: &str) -> Result<Lock, LockError> {
    check_lock(name)?;
    Ok(propose_lock_change(host, name, LockChange::Read).await?.lock().clone())
}

/// Returns the state of a worker's lease, as far as this node knows. `name` is the document name of the task or VM, and
/// `recorded` is the end that a voter has written into that document.
///
/// Only voters see renewals. So when a lease ends, they change the document: they take the task or VM back, or else
/// they record the end. Any other member can rely on the document, but only while it has the latest writes.
pub fn lease_state<H: Host>(host: &H, name: &str, recorded: Option<LeaseEnd>) -> LeaseState {
    let now = host.now();
    let guesses = host.planted(Mutant::LeaseGuessed);
    host.read_replica(|replica| match (replica.consensus().is_voter(&replica.id().node), replica.membership()) {
        (_, membership) if !membership.has_quorum() => LeaseState::Unknown,
        (true, _) if lease_end(replica, name, recorded, now.mono_us).is_some() => LeaseState::Expired,
        (true, membership) => membership.lease_state(name, now),
        _ if guesses => LeaseState::Held,
        (false, membership) if !membership.is_up_to_date(now) => LeaseState::Unknown,
        _ if recorded.is_some() => LeaseState::Expired,
        _ => LeaseState::Held,
    })
}

/// Returns the end of the last lease that this node has seen on the lock. The lease counts as ended if this node's own
/// timer for it has run out, or if a voter has `recorded` its end. Right after [`read_lock`], this is the answer of the
/// voters, also at a member that does not vote.
pub fn lease_end(replica: &Replica, name: &str, recorded: Option<LeaseEnd>, now_us: u64) -> Option<LeaseEnd> {
    let ended_by = |at_us: u64| {
        let ExpiredGrant { token, renewal, .. } = replica.consensus().lease_timers().expired(name, at_us)?;
        Some(LeaseEnd { token, renewal })
    };
    ended_by(now_us).or_else(|| recorded.filter(|recorded| ended_by(u64::MAX) == Some(*recorded)))
}

/// The expired locks in `collection` on which this voter should act now: the id of each document, and the length of its
/// lease. Other members get an empty list.
pub fn expired_leases<H: Host>(host: &H, collection: &str) -> Vec<(String, Duration)> {
    let prefix = format!("{collection}/");
    let now_us = host.now().mono_us;
    host.read_replica(|replica| {
        let ballots = replica.consensus();
        let Some(place) = ballots.position(&replica.id().node) else { return Vec::new() };
        let lapsed = |name: &str| {
            let held = ballots.acceptor().document_register(name)?.lock.held?;
            Some((name.strip_prefix(&prefix)?.to_owned(), Duration::from_millis(held.lease_ms)))
        };
        let until_us = now_us.saturating_sub(VOTER_STAGGER_US * place as u64);
        ballots.lease_timers().all_expired(&prefix, until_us).filter_map(lapsed).collect()
    })
}

/// Renews the lease. The new lease starts at the time of this call.
pub async fn renew<H: Host>(host: &H, name: &str, token: u64) -> Result<Grant<H::Time>, LockError> {
    check_lock(name)?;
    let asked = host.monotonic_now();
    let lock = match propose_lock_change(host, name, LockChange::Renew { token }).await? {
        LockVerdict::Current(lock) => lock,
        LockVerdict::NotHolder(lock) => return Err(LockError::NotHolder { token, now: lock.token }),
        verdict => return Err(held_error(verdict.lock())),
    };
    let Some(held) = lock.held else { return Err(LockError::NotHolder { token, now: lock.token }) };
    let expires = asked + Duration::from_millis(held.lease_ms);
    Ok(Grant::new(name, &held.holder, token, expires))
}

/// The [`Renewer`] with which a [`LeaseKeeper`] runs inside a node: it takes the time from the [`Host`], and renews the
/// lease by asking the voters.
#[derive(Debug, Clone)]
pub struct HostRenewer<H>(pub H);

impl<H: Host> Renewer for HostRenewer<H> {
    type Time = H::Time;

    fn time(&self) -> H::Time {
        self.0.monotonic_now()
    }

    fn wait_until(&self, at: H::Time) -> impl Future<Output = ()> + Send {
        self.0.sleep_until(at)
    }

    async fn renew(&self, name: &str, token: u64) -> Result<H::Time, NotRenewed> {
        match renew(&self.0, name, token).await {
            Ok(grant) => Ok(grant.expires),
            Err(error @ (LockError::NotHolder { .. } | LockError::Held { .. })) => Err(NotRenewed::Refused(error)),
            Err(error) => Err(NotRenewed::Failed(error)),
        }
    }

    fn hides_loss(&self) -> bool {
        self.0.planted(Mutant::OwnerGoesOn)
    }
}

//! Locks from the holder's side. The token makes a lock safe. The lease frees the lock if its holder is lost.

use std::fmt::Debug;
use std::time::Duration;

pub use folkmoot_base::keeper::{LeaseKeeper, Lost, NotRenewed, Renewer};
pub use folkmoot_base::lock::{Grant, LockError, not_held};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::decision::check_lock;
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict};
use folkmoot_core::engine::paxos::{LeaseState, Lock, QuorumError, QuorumReply, QuorumRequest};

use super::host::Host;

/// The error that names the current holder of a lock.
pub fn held(lock: &Lock) -> LockError {
    let holder = lock.held.as_ref().map_or_else(String::new, |held| held.holder.clone());
    LockError::Held { holder, token: lock.token }
}

/// Proposes a change of a lock, and waits for the decision.
pub async fn ask_lock<H: Host>(host: &H, name: &str, change: LockChange) -> Result<LockVerdict, QuorumError> {
    match host.ask(name, QuorumRequest::Lock(change)).await? {
        QuorumReply::Lock(verdict) => Ok(verdict),
        _ => Err(QuorumError::Unknown),
    }
}

/// Asks a quorum for the state of a lock. If somebody holds the lock, this node starts to watch its lease.
pub async fn read_lock<H: Host>(host: &H, name: &str) -> Result<Lock, LockError> {
    check_lock(name)?;
    Ok(ask_lock(host, name, LockChange::Read).await?.lock().clone())
}

/// Returns the state of a worker's lease, as far as this node knows. `name` is the document name of the task or VM.
pub fn lease_of<H: Host>(host: &H, name: &str) -> LeaseState {
    let now = host.now();
    host.look(|replica| match replica.membership().has_quorum() && !replica.ballots().is_voter(&replica.id().node) {
        // If the lease had ended, the voters would have taken the task or VM back.
        true => LeaseState::Held,
        false => replica.membership().lease(name, now),
    })
}

/// Renews the lease. The new lease starts at the time of this call.
pub async fn renew<H: Host>(host: &H, name: &str, token: u64) -> Result<Grant<H::Time>, LockError> {
    check_lock(name)?;
    let asked = host.clock();
    let lock = match ask_lock(host, name, LockChange::Renew { token }).await? {
        LockVerdict::Is(lock) => lock,
        LockVerdict::NotHolder(lock) => return Err(LockError::NotHolder { token, now: lock.token }),
        verdict => return Err(held(verdict.lock())),
    };
    let Some(held) = lock.held else { return Err(LockError::NotHolder { token, now: lock.token }) };
    let expires = asked + Duration::from_millis(held.lease_ms);
    Ok(Grant { name: name.to_owned(), holder: held.holder, token, expires })
}

/// Renews a lease through the voters that this host reaches.
#[derive(Debug, Clone)]
pub struct HostRenewer<H>(pub H);

impl<H: Host> Renewer for HostRenewer<H> {
    type Time = H::Time;

    fn time(&self) -> H::Time {
        self.0.clock()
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

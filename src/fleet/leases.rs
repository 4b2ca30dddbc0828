//! Locks from the holder's side. The token makes a lock safe. The lease frees the lock if its holder is lost.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::ops::{Add, Sub};
use std::time::Duration;

use folkmoot_core::engine::consensus::decision::check_lock;
use folkmoot_core::engine::consensus::lock::{LockChange, LockVerdict};
use folkmoot_core::engine::consensus::{Duty, Lease, LeaseState, Lock, QuorumError, QuorumReply, QuorumRequest, Unfit};
use folkmoot_core::engine::hooks::Mutant;

use super::host::{Host, either};
use super::write::Reserved;

/// A lock that was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant<T> {
    /// The name of the lock.
    pub name: String,
    /// The name of the client that has the lock.
    pub holder: String,
    /// Increases whenever the holder changes. The protected resource rejects lower tokens.
    pub token: u64,
    /// After this time, others may get the lock. So renew the lease well before this time. The lease is measured from
    /// the moment just before the request was sent.
    pub expires: T,
}

/// The reason why an operation on a lock failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client has the lock.
    #[error("`{holder}` has the lock, under the token {token}")]
    Held {
        /// The name of that client.
        holder: String,
        /// Its fencing token.
        token: u64,
    },
    /// The caller does not have the lock.
    #[error("{}", not_held("the lock", *token, *now))]
    NotHolder {
        /// The fencing token in the request.
        token: u64,
        /// The latest fencing token of the lock.
        now: u64,
    },
    /// The queue of the lock is at its limit.
    #[error("the queue of this lock is full: try again later")]
    Full,
    /// The request is malformed. The text says how.
    #[error("{0}")]
    Invalid(String),
    /// The voters gave no decision.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// Only a built-in command may change the document.
    #[error(transparent)]
    Reserved(#[from] Reserved),
}

/// Explains why a token is refused. `now` is the newest token.
pub(crate) fn not_held(lock: &str, token: u64, now: u64) -> String {
    let ended = format!("{lock} is no longer held under the token {token}: it ran out or was released");
    match token.cmp(&now) {
        Ordering::Greater if now == 0 => format!("{lock} has never been held: check the name"),
        Ordering::Greater => {
            format!("{lock} was never held under the token {token}: the newest token is {now}")
        }
        Ordering::Equal => ended,
        Ordering::Less => format!("{ended}. Its token is now {now}"),
    }
}

impl From<Unfit> for LockError {
    fn from(unfit: Unfit) -> Self {
        Self::Invalid(unfit.to_string())
    }
}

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

/// Gives a [`LeaseKeeper`] the time, and sends its renewals. Each [`Host`] is a renewer, and so is a client of the API.
pub trait Renewer {
    /// The time of a monotonic clock.
    type Time: Copy
        + Ord
        + Debug
        + Add<Duration, Output = Self::Time>
        + Sub<Duration, Output = Self::Time>
        + Sub<Output = Duration>;

    /// The current monotonic time.
    fn time(&self) -> Self::Time;

    /// Completes when the monotonic time reaches `at`.
    fn wait_until(&self, at: Self::Time) -> impl Future<Output = ()> + Send;

    /// Asks once for a renewal. Returns the new end of the lease.
    fn renew(&self, name: &str, token: u64) -> impl Future<Output = Result<Self::Time, NotRenewed>> + Send;

    /// True if the simulator planted this bug.
    fn has_planted(&self, _mutant: Mutant) -> bool {
        false
    }
}

/// The reason why one renewal failed.
#[derive(Debug)]
pub enum NotRenewed {
    /// The lock is no longer held under this token.
    Refused(LockError),
    /// Another attempt may succeed.
    Failed(LockError),
}

impl<H: Host> Renewer for H {
    type Time = <H as Host>::Time;

    fn time(&self) -> <H as Host>::Time {
        self.clock()
    }

    fn wait_until(&self, at: <H as Host>::Time) -> impl Future<Output = ()> + Send {
        self.sleep_until(at)
    }

    async fn renew(&self, name: &str, token: u64) -> Result<<H as Host>::Time, NotRenewed> {
        match renew(self, name, token).await {
            Ok(grant) => Ok(grant.expires),
            Err(error @ (LockError::NotHolder { .. } | LockError::Held { .. })) => Err(NotRenewed::Refused(error)),
            Err(error) => Err(NotRenewed::Failed(error)),
        }
    }

    fn has_planted(&self, mutant: Mutant) -> bool {
        self.planted(mutant)
    }
}

/// Keeps a lock: renews its lease in time, and reports when the lock is lost.
#[derive(Debug)]
pub struct LeaseKeeper<H: Renewer> {
    host: H,
    name: String,
    token: u64,
    length: Duration,
    lease: Lease<H::Time>,
    /// Why the last renewal failed.
    cause: LockError,
}

/// The reason why a lock is lost. Do not use the protected resource any more.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Lost {
    /// The voters no longer accept the fencing token.
    #[error("the lock is not held under this token any more: {0}")]
    Taken(LockError),
    /// The lease is about to end, and could not be renewed.
    #[error("the lease ends in {left_ms} ms and could not be renewed: {cause}")]
    RunsOut {
        /// The milliseconds that remain to stop the work.
        left_ms: u64,
        /// Why the renewal failed.
        cause: LockError,
    },
}

impl<H: Renewer> LeaseKeeper<H> {
    /// `lease` is the lease duration that the holder requested.
    pub fn of(host: H, grant: &Grant<H::Time>, lease: Duration) -> Self {
        Self {
            host,
            name: grant.name.clone(),
            token: grant.token,
            length: lease,
            lease: Lease::begun(grant.expires - lease, lease),
            cause: LockError::Invalid("no renewal was answered in time".to_owned()),
        }
    }

    /// The time when the lease ends, unless it is renewed. Afterwards, others may get the lock.
    pub fn ends_at(&self) -> H::Time {
        self.lease.ends_at()
    }

    /// The time when the holder must stop its work, unless the lease is renewed.
    pub fn stop_at(&self) -> H::Time {
        self.lease.stop_at()
    }

    /// Waits until a renewal is due, and renews the lease once. Returns an error if the lock is lost. Also returns an
    /// error if no renewal has succeeded and only a fifth of the lease is left.
    pub async fn renewed(&mut self) -> Result<(), Lost> {
        self.renewed_from(self.lease.due()).await
    }

    /// Like [`LeaseKeeper::renewed`], but makes the first attempt at the time `first`, if that is earlier.
    pub async fn renewed_from(&mut self, first: H::Time) -> Result<(), Lost> {
        let mut first = Some(first.min(self.lease.due()));
        loop {
            if let Some(lost) = self.runs_out() {
                if self.host.has_planted(Mutant::OwnerGoesOn) {
                    std::future::pending::<()>().await;
                }
                return Err(lost);
            }
            self.host.wait_until(first.take().unwrap_or(self.lease.due())).await;
            match either(self.host.renew(&self.name, self.token), self.host.wait_until(self.lease.stop_at())).await {
                Ok(Ok(expires)) => {
                    self.lease.renewed(expires - self.length);
                    // If this process was paused, it may see the renewal only after the lease has ended.
                    if self.runs_out().is_none() {
                        return Ok(());
                    }
                    continue;
                }
                Ok(Err(NotRenewed::Refused(error))) => return Err(Lost::Taken(error)),
                Ok(Err(NotRenewed::Failed(error))) => self.cause = error,
                // The renewal timed out.
                Err(()) => {}
            }
            self.lease.not_renewed(self.host.time());
        }
    }

    /// Returns an error if the lock is lost or about to be lost. Call this function before you use the protected
    /// resource, because the grant may have arrived late.
    pub fn check(&self) -> Result<(), Lost> {
        self.runs_out().map_or(Ok(()), Err)
    }

    fn runs_out(&self) -> Option<Lost> {
        let (now, ends) = (self.host.time(), self.lease.ends_at());
        if self.lease.duty(now) != Duty::Stop {
            return None;
        }
        let left = if now < ends { ends - now } else { Duration::ZERO };
        Some(Lost::RunsOut { left_ms: left.as_millis() as u64, cause: self.cause.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_expired_tokens_get_different_errors() {
        let said = [9, 3, 2].map(|token| not_held("the lock", token, 3));
        assert!(said[0].ends_with("was never held under the token 9: the newest token is 3"), "{said:?}");
        assert!(said[1].ends_with("it ran out or was released") && said[2].ends_with("Its token is now 3"), "{said:?}");
    }
}

//! Locks from the holder's side. The token makes a lock safe. The lease frees the lock if its holder is lost.

use std::cmp::Ordering;
use std::time::Duration;

use super::host::{Host, by};
use crate::engine::consensus::decision::check_lock;
use crate::engine::consensus::lock::{LockChange, LockVerdict};
use crate::engine::consensus::{Ask, AskError, AskReply, Duty, Lease, LeaseState, Lock, Unfit};
use crate::engine::hooks::Mutant;

/// A lock that was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant<T> {
    pub name: String,
    pub holder: String,
    /// Increases whenever the holder changes. The protected resource rejects lower tokens.
    pub token: u64,
    /// After this time, others may get the lock. So renew the lease well before this time. The lease is measured from
    /// the moment just before the request was sent.
    pub expires: T,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    #[error("`{holder}` has the lock, under the token {token}")]
    Held { holder: String, token: u64 },
    #[error("{}", not_held("the lock", *token, *now))]
    NotHolder { token: u64, now: u64 },
    #[error("the queue of this lock is full: try again later")]
    Full,
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Ask(#[from] AskError),
}

/// Explains why a token is refused. `now` is the newest token.
pub(crate) fn not_held(lock: &str, token: u64, now: u64) -> String {
    let ended = format!("{lock} is no longer held under the token {token}: it ran out or was released");
    match token.cmp(&now) {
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

pub fn held(lock: &Lock) -> LockError {
    let holder = lock.held.as_ref().map_or_else(String::new, |held| held.holder.clone());
    LockError::Held { holder, token: lock.token }
}

pub async fn ask_lock<H: Host>(host: &H, name: &str, change: LockChange) -> Result<LockVerdict, AskError> {
    match host.ask(name, Ask::Lock(change)).await? {
        AskReply::Lock(verdict) => Ok(verdict),
        _ => Err(AskError::Unknown),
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
    host.look(|replica| match replica.has_quorum() && !replica.ballots().is_voter(&replica.id().node) {
        // If the lease had ended, the voters would have taken the task or VM back.
        true => LeaseState::Held,
        false => replica.lease(name, now),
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

/// Keeps a lock: renews its lease in time, and reports when the lock is lost.
#[derive(Debug)]
pub struct LeaseKeeper<H: Host> {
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
pub enum Lost {
    #[error("the lock is not held under this token any more: {0}")]
    Taken(LockError),
    #[error("the lease ends in {left_ms} ms and could not be renewed: {cause}")]
    RunsOut { left_ms: u64, cause: LockError },
}

impl<H: Host> LeaseKeeper<H> {
    /// `lease` is the lease duration that the holder requested.
    pub fn of(host: H, grant: &Grant<H::Time>, lease: Duration) -> Self {
        Self {
            host,
            name: grant.name.clone(),
            token: grant.token,
            length: lease,
            lease: Lease::begun(grant.expires - lease, lease),
            cause: LockError::Invalid("no renewal was tried".to_owned()),
        }
    }

    /// The time when the lease ends, unless it is renewed. Afterwards, others may get the lock.
    pub fn ends_at(&self) -> H::Time {
        self.lease.ends_at()
    }

    /// Waits until a renewal is due, and renews the lease once. Returns an error if the lock is lost. Also returns an
    /// error if no renewal has succeeded and only a fifth of the lease is left.
    pub async fn renewed(&mut self) -> Result<(), Lost> {
        loop {
            if let Some(lost) = self.runs_out() {
                if self.host.planted(Mutant::OwnerGoesOn) {
                    std::future::pending::<()>().await;
                }
                return Err(lost);
            }
            self.host.sleep_until(self.lease.due()).await;
            match by(&self.host, self.lease.stop_at(), renew(&self.host, &self.name, self.token)).await {
                Some(Ok(grant)) => {
                    self.lease.renewed(grant.expires - self.length);
                    // If this process was paused, it may see the renewal only after the lease has ended.
                    if self.runs_out().is_none() {
                        return Ok(());
                    }
                    continue;
                }
                Some(Err(error @ (LockError::NotHolder { .. } | LockError::Held { .. }))) => {
                    return Err(Lost::Taken(error));
                }
                Some(Err(error)) => self.cause = error,
                // The renewal timed out.
                None => {}
            }
            self.lease.not_renewed(self.host.clock());
        }
    }

    /// Returns an error if the lock is lost or about to be lost. Call this function before you use the protected
    /// resource, because the grant may have arrived late.
    pub fn check(&self) -> Result<(), Lost> {
        self.runs_out().map_or(Ok(()), Err)
    }

    fn runs_out(&self) -> Option<Lost> {
        let (now, ends) = (self.host.clock(), self.lease.ends_at());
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

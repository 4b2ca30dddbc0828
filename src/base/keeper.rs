//! Renews a lease for its holder. A node, a client and the simulator all use this keeper.

use std::fmt::Debug;
use std::future::{Future, poll_fn};
use std::ops::{Add, Sub};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use crate::lease::{Duty, Lease};
use crate::lock::{Grant, LockError};

/// Gives a [`LeaseKeeper`] the time, and sends its renewals. A node has a renewer, and so has a client.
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

    /// True if the grant or the last renewal has said that nobody takes the lock when its lease ends.
    fn is_lasting(&self) -> bool {
        false
    }

    /// True if the simulator planted the bug that the holder is not told of the end of its lease.
    #[doc(hidden)]
    fn hides_loss(&self) -> bool {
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
    Taken(#[doc(hidden)] LockError),
    /// The lease is about to end, and could not be renewed.
    #[error("the lease ends in {left_ms} ms and could not be renewed: {cause}")]
    RunsOut {
        /// The milliseconds that remain to stop the work.
        left_ms: u64,
        /// Why the renewal failed.
        #[doc(hidden)]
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

    /// True while the holder may go on beyond [`LeaseKeeper::stop_at`]. Only a renewal changes this.
    pub fn is_lasting(&self) -> bool {
        self.host.is_lasting()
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
                if self.host.hides_loss() {
                    std::future::pending::<()>().await;
                }
                return Err(lost);
            }
            let due = if self.is_lasting() { self.lease.renew_at() } else { self.lease.due() };
            self.host.wait_until(first.take().unwrap_or(due)).await;
            let give_up_at = if self.is_lasting() { self.host.time() + self.length / 2 } else { self.lease.stop_at() };
            match either(self.host.renew(&self.name, self.token), self.host.wait_until(give_up_at)).await {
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
        let now = self.host.time();
        let ends = self.lease.ends_at();
        if self.lease.duty(now) != Duty::Stop || self.is_lasting() {
            return None;
        }
        let left = if now < ends { ends - now } else { Duration::ZERO };
        Some(Lost::RunsOut { left_ms: left.as_millis() as u64, cause: self.cause.clone() })
    }
}

/// Waits until one of two futures finishes, and drops the other. Returns the result of `first` as `Ok`, or the result
/// of `second` as `Err`.
pub async fn either<A, B>(first: impl Future<Output = A>, second: impl Future<Output = B>) -> Result<A, B> {
    let mut first = pin!(first);
    let mut second = pin!(second);
    poll_fn(|context| match first.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(Ok(done)),
        Poll::Pending => second.as_mut().poll(context).map(Err),
    })
    .await
}

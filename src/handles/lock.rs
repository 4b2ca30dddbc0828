//! Locks and their guards.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::keeper::Lost;
use folkmoot_contract::base::lock::WRITES_MAY_BE_MISSING;

use crate::backend::{Backend, End};
use crate::background::detached;
use crate::lease::{Kind, Lease};
use crate::{Error, ErrorKind, FencingToken};

tokio::task_local! {
    /// The locks under which [`Lock::run`] runs the current future, each with the name of its backend.
    static HELD: Vec<(String, String)>;
    /// See [`lock_marks`].
    static MARKS: Option<Arc<str>>;
}

/// The marks of the locks that protect the writes of the current future, separated by commas. A backend calls this in
/// the task of its caller.
pub fn lock_marks() -> Option<Arc<str>> {
    MARKS.try_with(Clone::clone).ok().flatten()
}

/// A named, cluster-wide lock. A majority of the voters grants it to one holder at a time.
///
/// **Check the token.** A holder that was paused for longer than its lease does not know that somebody else may have
/// the lock. No lock service can prevent this. So pass the [`FencingToken`] to the protected resource, which must
/// refuse any token below the highest one that it has seen.
#[derive(Clone)]
pub struct Lock {
    backend: Arc<dyn Backend>,
    name: String,
}

/// The holder and the times of a request for a lock.
#[derive(Debug, Clone)]
pub struct LockOptions {
    /// The name that other users see.
    pub holder: String,
    /// If the holder dies, others wait this long. The holder survives an outage of about half of this time.
    pub lease: Duration,
    /// The longest wait for the lock, for a node, and for a quorum. With zero, the call asks only once.
    pub wait: Duration,
    /// If false, the writes under the lock do not wait for the voters, and the next holder may miss them. That suits a
    /// leader that writes much, and does not depend on what earlier leaders wrote. See [`LockGuard::protect`].
    pub protect_writes: bool,
}

impl LockOptions {
    /// A lease of 30 s, a wait without a limit, and protected writes.
    pub fn of(holder: &str) -> Self {
        Self { holder: holder.to_owned(), lease: Duration::from_secs(30), wait: Duration::MAX, protect_writes: true }
    }
}

impl Lock {
    pub(crate) fn new(backend: Arc<dyn Backend>, name: &str) -> Self {
        Self { backend, name: name.to_owned() }
    }

    /// The name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Waits for the lock, and returns a guard that keeps it. Fails with [`ErrorKind::Held`] if somebody else still has
    /// it after `options.wait`, and with [`ErrorKind::NoQuorum`] if there is still no quorum.
    ///
    /// You then read all that the earlier holders wrote under [`LockGuard::protect`], so use that for your own writes.
    /// You also read their other writes, unless [`LockGuard::writes_may_be_missing`] is true. Locks are not reentrant,
    /// so a second call waits for your own guard.
    ///
    /// It is safe to cancel: the request leaves the queue, and a grant that was already on its way is released.
    pub async fn acquire(&self, options: &LockOptions) -> Result<LockGuard, Error> {
        if HELD.try_with(|held| held.contains(&self.identity())).unwrap_or(false) {
            let name = &self.name;
            let message =
                format!("this code already runs under the lock {name}, and would wait for itself: pass its token on");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let Self { backend, name } = self.clone();
        let options = options.clone();
        let request = |caller| async move {
            let mut grant = backend.acquire(&name, &options, caller).await?;
            grant.mark.take_if(|_| !options.protect_writes);
            let mark = grant.mark.clone();
            let lease = Lease::keep(backend, Kind::Lock, &name, grant, options.lease);
            Ok(LockGuard { name, lease, mark, end: End::Unused })
        };
        let mut guard = detached(&*self.backend, request).await?;
        guard.end = End::Release;
        if guard.writes_may_be_missing() {
            tracing::warn!(lock = self.name, "{WRITES_MAY_BE_MISSING}");
        }
        Ok(guard)
    }

    /// Acquires the lock, runs `work` with its token, and releases it. If the lock is lost, the future of `work` is
    /// dropped, though not the tasks that it has spawned, and the call fails with [`ErrorKind::NotHolder`]. If `work`
    /// asks for the same lock, that request fails instead of waiting for ever.
    ///
    /// The lock [protects](LockGuard::protect) the writes of `work`, but not those of the tasks that it spawns.
    ///
    /// It is safe to cancel if `work` is: the lock is released in the background.
    pub async fn run<F: Future>(
        &self,
        options: &LockOptions,
        work: impl FnOnce(FencingToken) -> F,
    ) -> Result<F::Output, Error> {
        let guard = self.acquire(options).await?;
        let mut held = HELD.try_with(Vec::clone).unwrap_or_default();
        held.push(self.identity());
        let outcome = tokio::select! {
            biased;
            lost = guard.lost() => Err(lost.into()),
            output = guard.protect(HELD.scope(held, async { work(guard.token()).await })) => Ok(output),
        };
        // The work is done, so its result counts even if the release fails.
        if let Err(error) = guard.release().await
            && outcome.is_ok()
        {
            tracing::warn!(lock = self.name, %error, "could not release a lock: it is free when its lease has ended");
        }
        outcome
    }

    /// Asks a quorum who holds the lock, and who waits for it. It is safe to cancel.
    pub async fn read(&self) -> Result<folkmoot_contract::LockView, Error> {
        self.backend.read_lock(&self.name).await
    }

    fn identity(&self) -> (String, String) {
        (self.backend.name(), self.name.clone())
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Lock").field(&self.name).finish()
    }
}

/// A lock that you hold. A task in the background renews its lease, so do not block the runtime.
///
/// Dropping the guard releases the lock in the background. The release first waits for the pending writes of your
/// collections and queues, for as long as the lease is kept, or for 5 s if the lock protects no writes. If some are
/// still pending then, the next holder is told that writes may be missing.
#[must_use = "the lock is released as soon as its guard is dropped"]
pub struct LockGuard {
    name: String,
    lease: Lease,
    mark: Option<String>,
    end: End,
}

impl LockGuard {
    /// The fencing token, for the resource that the lock protects.
    pub fn token(&self) -> FencingToken {
        self.lease.token()
    }

    /// Runs `work`, and protects its writes: every later holder of the lock sees each one that succeeds. For that, a
    /// write waits for a majority of the voters, and fails with [`ErrorKind::NotHolder`] if the lock is lost. A read
    /// of a collection waits until its node has the earlier holders' writes, or fails with [`ErrorKind::Behind`].
    ///
    /// The locks that protect the caller protect `work` too. A task that you spawn needs its own call, as in
    /// `tokio::spawn(guard.protect(work))`.
    pub fn protect<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let marks = match (lock_marks(), self.mark()) {
            (Some(outer), Some(own)) => Some(format!("{outer},{own}").into()),
            (outer, own) => outer.or_else(|| own.map(Arc::from)),
        };
        MARKS.scope(marks, work)
    }

    /// The text that names this grant in the header `Folkmoot-Lock`, so that another program can write under the lock.
    /// `None` if the lock protects no writes, because of your options, or because an upgrade of the cluster is not
    /// complete.
    pub fn mark(&self) -> Option<&str> {
        self.mark.as_deref()
    }

    /// True if your node may lack unprotected writes of earlier holders, because one has died or its node is cut off.
    pub fn writes_may_be_missing(&self) -> bool {
        self.lease.writes_may_be_missing
    }

    /// Makes the release end the warning, so that later holders are no longer told of the writes that are missing now.
    /// Check the data before you call this.
    pub fn dismiss_warning(&mut self) {
        self.end = End::ReleaseAndDismissWarning;
    }

    /// Fails if the lock is lost, or about to be lost. Call it between the steps of blocking work.
    pub fn check(&self) -> Result<(), Lost> {
        self.lease.check()
    }

    /// Completes when you must stop your work. If the lease cannot be renewed, a fifth of it is still left at that
    /// moment. It also completes as soon as an embedded node stops. It is safe to cancel.
    pub async fn lost(&self) -> Lost {
        self.lease.lost().await
    }

    /// Releases the lock as a drop does, and waits for the voters. Fails with [`ErrorKind::NotHolder`] if somebody else
    /// has taken the lock meanwhile. Without a quorum, it gives up after some seconds, and the end of the lease frees
    /// the lock.
    ///
    /// It is safe to cancel: the release goes on in the background.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.end(self.end.clone()).await
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        drop(self.lease.end(self.end.clone()));
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("name", &self.name).field("token", &self.token()).finish_non_exhaustive()
    }
}

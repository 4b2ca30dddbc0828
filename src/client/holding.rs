//! A lock, a task or a VM that a client holds. A [`LeaseKeeper`] renews its lease over the API.

use std::time::Duration;

use folkmoot_contract::VmRenewal;
use folkmoot_contract::base::keeper::{LeaseKeeper, Lost, NotRenewed, Renewer};
use folkmoot_contract::base::lock::{Grant, LockError};
use folkmoot_contract::base::vms::FailoverMode;
use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use tokio::sync::watch;

use super::failover::DECISION_TIME;
use super::{Client, Error, Failover, HeldTask};

/// The only node of a client gets at least this time for a renewal, because its disk may be slow.
const ATTEMPT_TIME_MIN: Duration = Duration::from_secs(2);

/// Says whether a lease belongs to a lock or a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leased {
    /// The lease of a lock.
    Lock,
    /// The right to run a VM.
    Vm,
}

#[derive(Debug, Clone, Copy)]
enum Kind<'n> {
    Granted(Leased),
    Task(&'n HeldTask),
}

/// A lock, a task or a VM that you hold. Its [keeper](Holding::keeper) renews the lease through any node.
#[derive(Debug)]
pub struct Holding<'n> {
    nodes: &'n Failover,
    kind: Kind<'n>,
    grant: Grant<Duration>,
    lease: Duration,
    is_cancelled: watch::Sender<bool>,
    /// The mode of a supervised VM in the last answer.
    failover: watch::Sender<FailoverMode>,
}

impl<'n> Holding<'n> {
    /// `asked` is the [`boot_time`] just before the request that got the token.
    pub fn new(nodes: &'n Failover, kind: Leased, name: &str, token: u64, asked: Duration, lease: Duration) -> Self {
        Self::of(nodes, Kind::Granted(kind), name, token, asked, lease)
    }

    /// Like [`Holding::new`], for the claim of a task.
    pub fn of_task(task: &'n HeldTask, asked: Duration, lease: Duration) -> Self {
        Self::of(&task.nodes, Kind::Task(task), &task.id, task.token(), asked, lease)
    }

    fn of(nodes: &'n Failover, kind: Kind<'n>, name: &str, token: u64, asked: Duration, lease: Duration) -> Self {
        let grant = Grant::new(name, "", token, asked + lease);
        Self { nodes, kind, grant, lease, is_cancelled: watch::Sender::new(false), failover: watch::Sender::default() }
    }

    /// Follows the `failover` in the grant of a VM from the start, instead of from the first renewal.
    #[must_use]
    pub fn following(self, failover: FailoverMode) -> Self {
        Self { failover: watch::Sender::new(failover), ..self }
    }

    /// The mode of a supervised VM in the last answer.
    pub fn failover(&self) -> FailoverMode {
        *self.failover.borrow()
    }

    /// The fencing token of the grant.
    pub fn token(&self) -> u64 {
        match self.kind {
            Kind::Granted(_) => self.grant.token,
            Kind::Task(task) => task.token(),
        }
    }

    /// The length of the lease.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Renews the lease if more than a tenth of it may have passed. Call this before the work starts: if a request has
    /// waited for the grant, the client does not know when the lease began.
    pub async fn refresh(&mut self) -> Result<(), Error> {
        if self.grant.expires.saturating_sub(boot_time()) < self.lease - self.lease / 10 {
            let renew = |client| self.renew_at(client);
            let renewal = match self.offline_task() {
                Some(task) => task.send(Duration::MAX, renew).await,
                None => self.nodes.each(DECISION_TIME, renew).await,
            };
            self.grant.expires = renewal?;
        }
        Ok(())
    }

    /// Returns a keeper, which renews the lease while your work runs.
    pub fn keeper(&self) -> LeaseKeeper<&Self> {
        LeaseKeeper::of(self, &self.grant, self.lease)
    }

    /// Runs `work`, and renews the lease meanwhile. Drops its future if only a fifth of the lease is left and no
    /// renewal has succeeded. That does not stop the tasks or threads that it has spawned.
    pub async fn guard<F: Future>(&self, work: impl FnOnce() -> F) -> Result<F::Output, Lost> {
        let mut keeper = self.keeper();
        keeper.check()?;
        let keeping = async {
            loop {
                if let Err(lost) = keeper.renewed().await {
                    break lost;
                }
            }
        };
        tokio::select! {
            biased;
            lost = keeping => Err(lost),
            result = work() => Ok(result),
        }
    }

    /// True if a renewal has reported that the task must be cancelled.
    pub fn is_cancelled(&self) -> bool {
        *self.is_cancelled.borrow()
    }

    /// Waits until [`Holding::is_cancelled`] is true.
    pub async fn cancelled(&self) {
        let _ = self.is_cancelled.subscribe().wait_for(|is_cancelled| *is_cancelled).await;
    }

    fn offline_task(&self) -> Option<&HeldTask> {
        match self.kind {
            Kind::Task(task) if task.is_offline() => Some(task),
            _ => None,
        }
    }

    /// Returns the new end of the lease.
    async fn renew_at(&self, client: Client) -> Result<Duration, Error> {
        let asked = boot_time();
        let Grant { name, token, .. } = &self.grant;
        match self.kind {
            Kind::Granted(Leased::Lock) => drop(client.locks().renew(name, *token).await?),
            Kind::Granted(Leased::Vm) => {
                let renewal = VmRenewal { token: *token, failover: *self.failover.borrow() };
                self.failover.send_replace(client.vms().renew_following(name, &renewal).await?.failover);
            }
            Kind::Task(task) => {
                if task.renew_at(client).await? {
                    self.is_cancelled.send_replace(true);
                }
            }
        }
        Ok(asked + self.lease)
    }
}

impl Renewer for &Holding<'_> {
    type Time = Duration;

    fn time(&self) -> Duration {
        boot_time()
    }

    fn wait_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        sleep_until(at)
    }

    async fn renew(&self, _name: &str, _token: u64) -> Result<Duration, NotRenewed> {
        // The keeper has about half of the lease for all attempts. A node that hangs must leave time for the next node.
        // With one node, a new connection gets through sooner after a cut than the retransmissions of the old one.
        let limit = if self.nodes.has_several_nodes() { self.lease / 5 } else { ATTEMPT_TIME_MIN.max(self.lease / 5) };
        let limit = limit.min(DECISION_TIME);
        let renew = |client| self.renew_at(client);
        let Some(task) = self.offline_task() else { return Ok(self.nodes.once(limit, renew).await?) };
        task.send(limit, renew).await.map_err(|error| match error.status() {
            // No timeout stops this work, so a task that was deleted, or a token that was revoked, must do it.
            Some(401 | 403 | 404) => NotRenewed::Refused(LockError::Invalid(error.cause())),
            _ => error.into(),
        })
    }

    /// An offline task may run on each side of a partition, so only the word of a node stops its worker.
    fn is_lasting(&self) -> bool {
        self.offline_task().is_some() || *self.failover.borrow() == FailoverMode::Manual
    }
}

impl From<Error> for NotRenewed {
    fn from(error: Error) -> Self {
        let cause = LockError::Invalid(error.cause());
        if matches!(error.status(), Some(409 | 423)) { Self::Refused(cause) } else { Self::Failed(cause) }
    }
}

//! The lease behind a guard. One task renews it, and ends it when the guard says so or is dropped.
//!
//! That task exists from the start, so a drop only has to send a message. It needs no runtime, and never blocks.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use folkmoot_contract::base::keeper::{LeaseKeeper, Lost, NotRenewed, Renewer};
use folkmoot_contract::base::lock::{self, LockError};
use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use futures_util::TryFutureExt;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::backend::{Backend, End, Grant, Leased, WantedTask};
use crate::background::{InFlight, Operation, is_temporary, pause, runtime_stopped};
use crate::{Claim, Error, ErrorKind, FencingToken};

/// A holder waits this long for its pending writes before it gives up a lease without them.
const FLUSH_TIME: Duration = Duration::from_secs(5);
/// The release of a lock is repeated for this long. After that, the end of the lease frees it.
const RELEASE_TIME: Duration = Duration::from_secs(6);
/// The report on a task is repeated for this long after its caller has left.
pub(crate) const REPORT_TIME: Duration = Duration::from_secs(45);

/// Says whether a lease belongs to a lock or to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Lock,
    Task,
    /// It may run on each side of a partition, so only the word of a node stops its worker.
    OfflineTask,
}

/// The guard's side of a lease.
pub(crate) struct Lease {
    pub writes_may_be_missing: bool,
    pub leased: Arc<dyn Leased>,
    kind: Kind,
    length: Duration,
    state: watch::Sender<State>,
    cleanups: InFlight,
    /// `None` once the lease was told to end.
    orders: Mutex<Option<Orders>>,
}

struct Orders {
    sender: oneshot::Sender<EndOrder>,
    _shutdown_delay: Option<Operation>,
}

#[derive(Debug)]
struct State {
    token: FencingToken,
    is_provisional: bool,
    /// The end of the lease, as a [`boot_time`].
    expires: Duration,
    lost: Option<Lost>,
    is_cancelled: bool,
    is_node_stopping: bool,
}

struct EndOrder {
    end: End,
    wanted: Option<Arc<WantedTask>>,
    reply: oneshot::Sender<Result<Option<Claim>, Error>>,
    cleanup: Operation,
}

impl Lease {
    /// Starts to renew a grant whose lease has this `length`.
    pub(crate) fn keep(backend: Arc<dyn Backend>, kind: Kind, name: &str, grant: Grant, length: Duration) -> Self {
        let Grant { token, expires, writes_may_be_missing, mark, leased } = grant;
        // The tokens of the voters begin at 1.
        let is_provisional = token.get() == 0;
        let state = watch::Sender::new(State {
            token,
            is_provisional,
            expires,
            lost: None,
            is_cancelled: false,
            is_node_stopping: false,
        });
        let (sender, ordered) = oneshot::channel();
        let orders = Orders { sender, _shutdown_delay: backend.delay_shutdown() };
        let cleanups = backend.cleanups();
        let name = name.to_owned();
        let holder = Holder {
            backend,
            kind,
            name,
            length,
            protects_writes: mark.is_some(),
            leased: leased.clone(),
            state: state.clone(),
        };
        tokio::spawn(holder.run(ordered));
        Self { writes_may_be_missing, leased, kind, length, state, cleanups, orders: Mutex::new(Some(orders)) }
    }

    pub(crate) fn token(&self) -> FencingToken {
        self.state.borrow().token
    }

    pub(crate) fn is_provisional(&self) -> bool {
        self.state.borrow().is_provisional
    }

    pub(crate) fn check(&self) -> Result<(), Lost> {
        // The task reports a loss when a fifth of the lease is left. But after a pause of the process, or on a blocked
        // runtime, the holder may run before that task.
        self.state.send_if_modified(|state| {
            let left = state.expires.saturating_sub(boot_time());
            let is_overdue = state.lost.is_none() && left < self.length / 7 && self.kind != Kind::OfflineTask;
            if is_overdue {
                let cause = LockError::Invalid("this program was paused, or its runtime was blocked".to_owned());
                state.lost = Some(Lost::RunsOut { left_ms: left.as_millis() as u64, cause });
            }
            is_overdue
        });
        self.state.borrow().lost.clone().map_or(Ok(()), Err)
    }

    pub(crate) async fn lost(&self) -> Lost {
        let mut state = self.state.subscribe();
        let mut reported = pin!(async move { _ = state.wait_for(|state| state.lost.is_some()).await });
        poll_fn(|context| {
            if self.check().is_ok() {
                let _ = reported.as_mut().poll(context);
            }
            self.check().err().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.state.borrow().is_cancelled
    }

    pub(crate) fn is_node_stopping(&self) -> bool {
        self.state.borrow().is_node_stopping
    }

    pub(crate) async fn cancelled(&self) {
        let _ = self.state.subscribe().wait_for(|state| state.is_cancelled).await;
    }

    /// Orders the end at once. The future only waits for the result. Any later call does nothing.
    pub(crate) fn end(&self, end: End) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        self.end_and_claim(end, None).map_ok(drop)
    }

    /// Like [`Lease::end`], and asks for the worker's next task. If nobody takes the result, that task is given back.
    pub(crate) fn end_and_claim(
        &self,
        end: End,
        wanted: Option<Arc<WantedTask>>,
    ) -> impl Future<Output = Result<Option<Claim>, Error>> + Send + use<> {
        let (reply, replied) = oneshot::channel();
        if let Some(orders) = self.orders.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = orders.sender.send(EndOrder { end, wanted, reply, cleanup: self.cleanups.begin() });
        }
        async move { replied.await.unwrap_or_else(|_| Err(runtime_stopped())) }
    }
}

/// The task's side of a lease.
struct Holder {
    backend: Arc<dyn Backend>,
    kind: Kind,
    name: String,
    length: Duration,
    protects_writes: bool,
    leased: Arc<dyn Leased>,
    state: watch::Sender<State>,
}

impl Holder {
    async fn run(self, ordered: oneshot::Receiver<EndOrder>) {
        // The renewals go on during the wait for the writes.
        let flushed = async {
            let order = ordered.await.ok()?;
            let warns = !self.flush(&order.end).await;
            Some((order, warns))
        };
        let keeping = async {
            tokio::join!(self.renew_until_lost(), self.notice_cancellation(), self.notice_stop(), pending::<()>())
        };
        let flushed = tokio::select! {
            biased;
            flushed = flushed => flushed,
            _ = keeping => None,
        };
        let Some((EndOrder { end, wanted, mut reply, cleanup }, warns)) = flushed else { return };
        let given_up = async {
            match self.kind {
                Kind::Lock => sleep(RELEASE_TIME).await,
                // A node accepts a report until another worker has the task, so also after the end of the lease.
                Kind::Task | Kind::OfflineTask => {
                    reply.closed().await;
                    sleep(REPORT_TIME).await;
                }
            }
        };
        let ended = self.end(end, warns, wanted.as_deref(), given_up).await;
        if let Err(Err(error)) = reply.send(ended)
            && error.kind() != ErrorKind::NotHolder
        {
            tracing::warn!(name = self.name, %error, "could not release a lease: it is free when its time has ended");
        }
        drop(cleanup);
    }

    async fn renew_until_lost(&self) {
        let State { token, expires, .. } = *self.state.borrow();
        let grant = lock::Grant::new(&self.name, "", token.get(), expires);
        let mut keeper = LeaseKeeper::of(self, &grant, self.length);
        let lost = loop {
            match keeper.renewed().await {
                Ok(()) => self.state.send_modify(|state| state.expires = keeper.ends_at()),
                Err(lost) => break lost,
            }
        };
        self.state.send_modify(|state| _ = state.lost.get_or_insert(lost));
    }

    async fn notice_cancellation(&self) {
        self.leased.cancelled().await;
        self.state.send_modify(|state| state.is_cancelled = true);
    }

    /// Only tells the guard. The lease must not end before the guard says so, because its work may still be running.
    async fn notice_stop(&self) {
        let cause = LockError::Invalid(self.backend.stopping().await.to_string());
        self.state.send_modify(|state| {
            let left = state.expires.saturating_sub(boot_time());
            state.lost.get_or_insert(Lost::RunsOut { left_ms: left.as_millis() as u64, cause });
            state.is_node_stopping = true;
        });
    }

    /// Returns false if some writes are still pending.
    async fn flush(&self, end: &End) -> bool {
        let writes = self.backend.pending_writes();
        if matches!(end, End::Unused) {
            return true;
        }
        // A task that is done never runs again, and a protected write fails after the release. So these writes get as
        // long as the lease holds.
        let waits_long = self.protects_writes || matches!(end, End::Done(_));
        let too_late = async {
            if waits_long {
                let _ = self.state.subscribe().wait_for(|state| state.lost.is_some()).await;
            }
            sleep(FLUSH_TIME).await;
        };
        tokio::select! {
            biased;
            () = writes => true,
            () = too_late => false,
        }
    }

    /// Repeats the request after temporary errors, until `given_up` completes.
    async fn end(
        &self,
        mut end: End,
        warns: bool,
        wanted: Option<&WantedTask>,
        given_up: impl Future<Output = ()>,
    ) -> Result<Option<Claim>, Error> {
        let mut given_up = pin!(given_up);
        let was_held = self.state.borrow().lost.is_none() && boot_time() < self.state.borrow().expires;
        let mut unsaved = None;
        if warns && matches!(end, End::Done(_)) {
            let error = "the lease was lost before a node had confirmed the writes of this attempt".to_owned();
            unsaved = Some(Error::new(ErrorKind::NotHolder, error.as_str()));
            end = End::Failed { error, retry: true };
        }
        loop {
            // If the caller gets an error, it takes no next task.
            let error = match self.end_once(end.clone(), warns, wanted.filter(|_| unsaved.is_none())).await {
                Ok(next) => return unsaved.map_or(Ok(next), Err),
                Err(error) => error,
            };
            match (error.kind(), &end) {
                // Another attempt would only repeat the work.
                (ErrorKind::Invalid, End::Done(_)) => {
                    let cause = format!("the work is done, but its result cannot be stored: {error}");
                    unsaved = Some(Error::new(ErrorKind::Invalid, cause.as_str()));
                    end = End::Failed { error: cause, retry: false };
                }
                // An earlier attempt may have succeeded, and the lock has a new holder already.
                (ErrorKind::NotHolder, _) if self.kind == Kind::Lock && was_held => return Ok(None),
                _ if !is_temporary(&error) => return Err(error),
                _ => tokio::select! {
                    biased;
                    () = &mut given_up => return Err(error),
                    () = pause() => {}
                },
            }
        }
    }

    async fn end_once(&self, end: End, warns: bool, wanted: Option<&WantedTask>) -> Result<Option<Claim>, Error> {
        let Some(wanted) = wanted else { return self.leased.end(end, warns).await.map(|()| None) };
        let next = self.leased.end_and_claim(end, warns, wanted).await?;
        Ok(next.map(|next| Claim::keep(self.backend.clone(), next, wanted.options.lease)))
    }
}

/// The clock also runs while the host is suspended. So a suspend uses up the lease, as it does for the voters.
impl Renewer for &Holder {
    type Time = Duration;

    fn time(&self) -> Duration {
        boot_time()
    }

    fn wait_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        sleep_until(at)
    }

    async fn renew(&self, _name: &str, _token: u64) -> Result<Duration, NotRenewed> {
        let asked = boot_time();
        let renewal = self.leased.renew().await?;
        self.state.send_modify(|state| {
            state.token = renewal.token;
            state.is_provisional = renewal.is_provisional;
            state.is_cancelled |= renewal.is_cancelled;
        });
        Ok(asked + self.length)
    }

    fn is_lasting(&self) -> bool {
        self.kind == Kind::OfflineTask
    }
}

//! Work that outlives its caller.
//!
//! A request for a lease cannot simply be dropped, because its grant may be on the way. So it runs in a task of its
//! own. If the caller has left by then, that task drops the guard, which releases the lease.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{oneshot, watch};

use crate::backend::Backend;
use crate::{Error, ErrorKind};

/// The longest pause before a request is repeated. It is short, because a lease may be running out.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// Tells a request in the background whether somebody still waits for its answer.
#[derive(Clone, Debug)]
pub struct Caller(watch::Receiver<()>);

impl Caller {
    /// Returns a value whose drop means that the caller has left, and the `Caller` that sees this.
    pub fn present() -> (watch::Sender<()>, Self) {
        let (presence, receiver) = watch::channel(());
        (presence, Self(receiver))
    }

    /// True if the caller has dropped its future.
    pub fn has_left(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Completes when the caller drops its future.
    pub async fn left(mut self) {
        let _ = self.0.changed().await;
    }
}

/// A set of operations that have begun and not ended. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct InFlight(watch::Sender<Operations>);

#[derive(Debug, Default)]
struct Operations {
    next: u64,
    running: BTreeSet<u64>,
}

/// One operation of an [`InFlight`]. It ends when this value is dropped.
#[derive(Debug)]
pub struct Operation {
    all: InFlight,
    number: u64,
}

impl InFlight {
    /// Adds an operation.
    pub fn begin(&self) -> Operation {
        let mut number = 0;
        // Nobody waits for a beginning, so this wakes no task.
        self.0.send_if_modified(|operations| {
            number = operations.next;
            operations.next += 1;
            operations.running.insert(number);
            false
        });
        Operation { all: self.clone(), number }
    }

    /// Completes when the operations that run now have ended. It does not wait for later ones.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut operations = self.0.subscribe();
        let next = operations.borrow().next;
        async move {
            let _ = operations.wait_for(|it| it.running.first().is_none_or(|oldest| *oldest >= next)).await;
        }
    }

    /// Like [`InFlight::wait`], but also waits for the operations that those begin. A dropped request for a lease ends
    /// by beginning the release of its grant.
    pub async fn wait_with_successors(self) {
        self.wait().await;
        self.wait().await;
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.all.0.send_modify(|operations| _ = operations.running.remove(&self.number));
    }
}

/// Runs `request` to its end, even if this future is dropped, or fails because the node stops. The request then counts
/// among the cleanups of `backend`, and its result is dropped.
pub(crate) async fn detached<T, F>(backend: &dyn Backend, request: impl FnOnce(Caller) -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>> + Send + 'static,
    T: Send + 'static,
{
    // This is dropped last, so a shutdown sees the cleanup that the departure begins.
    let _delay = backend.delay_shutdown();
    let mut stopping = backend.stopping();
    if let Some(error) = tokio::task::coop::unconstrained(&mut stopping).now_or_never() {
        return Err(error);
    }
    let (_presence, caller) = Caller::present();
    let (reply, replied) = oneshot::channel();
    let departure = Departure { cleanups: backend.cleanups(), cleanup: Arc::default() };
    let cleanup = departure.cleanup.clone();
    let request = request(caller);
    tokio::spawn(async move {
        // The drop of a guard begins its own cleanup, so nobody must see this one end before that.
        drop(reply.send(request.await));
        drop(cleanup);
    });
    tokio::select! {
        biased;
        error = stopping => Err(error),
        reply = replied => reply.unwrap_or_else(|_| Err(runtime_stopped())),
    }
}

/// Begins a cleanup when the caller leaves. It lasts until the request has ended too.
struct Departure {
    cleanups: InFlight,
    cleanup: Arc<OnceLock<Operation>>,
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.cleanup.get_or_init(|| self.cleanups.begin());
    }
}

pub(crate) fn runtime_stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the tokio runtime of this request has stopped")
}

/// True if a request that is safe to repeat may succeed later. A full or failed disk can be repaired too.
pub fn is_temporary(error: &Error) -> bool {
    use ErrorKind::{Behind, NoQuorum, NotDurable, OutcomeUnknown, Storage, Unavailable};
    matches!(error.kind(), NoQuorum | Behind | Unavailable | Storage | NotDurable | OutcomeUnknown)
}

/// Waits before the next attempt. The jitter keeps clients from returning to a restarted node all at once.
pub async fn pause() {
    let pause = PAUSE_MAX.mul_f64(rand::random_range(0.5..=1.0));
    tokio::time::sleep(pause).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_covers_the_earlier_operations_and_no_later_one() {
        let all = InFlight::default();
        let earlier = all.begin();
        let mut wait = all.wait().boxed();
        let _later = all.begin();
        assert!((&mut wait).now_or_never().is_none());
        drop(earlier);
        assert!(wait.now_or_never().is_some());
    }
}

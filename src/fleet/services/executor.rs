//! A small executor that runs many futures, such as health checks, concurrently within one workflow. It needs no async
//! runtime, so the simulator can run it too.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use crate::host::locked;

/// A set of concurrent futures, each of which can be cancelled by its id. `FuturesUnordered` does not fit, because it
/// cannot drop a single future. The set polls only the futures that were woken, the oldest first.
pub(super) struct JobSet<T> {
    running: BTreeMap<JobId, Job<T>>,
    started: u64,
    woken: Arc<ReadyQueue>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JobId(u64);

struct Job<T> {
    future: Pin<Box<dyn Future<Output = T> + Send>>,
    waker: Waker,
}

/// The run queue of the small executor for health checks: the futures that were woken and must be polled again, and the
/// waker of the task that polls them.
#[derive(Default)]
struct ReadyQueue {
    jobs: Mutex<BTreeSet<JobId>>,
    workflow: Mutex<Option<Waker>>,
}

struct JobWaker(JobId, Arc<ReadyQueue>);

/// A notification for one waiting workflow, like tokio's `Notify` but without a runtime. A signal that is sent before
/// the wait begins is kept.
#[derive(Debug, Default)]
pub(super) struct Signal(Mutex<(bool, Option<Waker>)>);

impl<T> JobSet<T> {
    pub fn new() -> Self {
        Self { running: BTreeMap::new(), started: 0, woken: Arc::default() }
    }

    /// Adds a job. It begins in the next call of `next_done`.
    pub fn start(&mut self, future: impl Future<Output = T> + Send + 'static) -> JobId {
        self.started += 1;
        let id = JobId(self.started);
        let waker = Arc::new(JobWaker(id, self.woken.clone())).into();
        self.running.insert(id, Job { future: Box::pin(future), waker });
        locked(&self.woken.jobs).insert(id);
        id
    }

    pub fn cancel(&mut self, id: JobId) {
        self.running.remove(&id);
    }

    /// Waits until a job ends, and removes it.
    pub async fn next_done(&mut self) -> T {
        poll_fn(|context| {
            *locked(&self.woken.workflow) = Some(context.waker().clone());
            // Poll each job at most once. A job that wakes itself must not keep the thread.
            let mut from = JobId(0);
            while let Some(id) = self.take_woken(from) {
                from = JobId(id.0 + 1);
                let Some(job) = self.running.get_mut(&id) else { continue };
                if let Poll::Ready(done) = job.future.as_mut().poll(&mut Context::from_waker(&job.waker)) {
                    self.running.remove(&id);
                    return Poll::Ready(done);
                }
            }
            Poll::Pending
        })
        .await
    }

    fn take_woken(&self, from: JobId) -> Option<JobId> {
        let mut woken = locked(&self.woken.jobs);
        let id = *woken.range(from..).next()?;
        woken.take(&id)
    }
}

impl Wake for JobWaker {
    fn wake(self: Arc<Self>) {
        locked(&self.1.jobs).insert(self.0);
        let workflow = locked(&self.1.workflow).clone();
        workflow.into_iter().for_each(Waker::wake);
    }
}

impl Signal {
    pub fn send(&self) {
        let (_, waiting) = std::mem::replace(&mut *locked(&self.0), (true, None));
        waiting.into_iter().for_each(Waker::wake);
    }

    pub async fn wait(&self) {
        poll_fn(|context| {
            let mut state = locked(&self.0);
            let was_sent = state.0;
            *state = (false, (!was_sent).then(|| context.waker().clone()));
            if was_sent { Poll::Ready(()) } else { Poll::Pending }
        })
        .await
    }
}

/// Lets other tasks run. Many checks can end at once, and each result can be a write.
pub(super) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

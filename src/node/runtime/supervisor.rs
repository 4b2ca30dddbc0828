//! Starts the background tasks and threads of a node, and notices when one of them fails.
//!
//! A node is *broken* after such a failure, and after a panic under the replica's lock. It then acts as if it had
//! crashed: it stores and sends nothing more, and its callers get [`Broken`]. Only a new start repairs it.
//! A shutdown ends in the same state, so one rule ends all tasks, watches and waits.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::Broken;
use crate::runtime::callbacks;
use crate::runtime::handle::Runtime;

/// Starts the background tasks and threads of a node. If one of them panics or ends too early, it marks the node as
/// *broken*, and the node stores and sends nothing more.
#[derive(Clone, Debug, Default)]
pub struct Supervisor {
    /// The first failure. Each request reads it, so it has no lock.
    failure: Arc<OnceLock<Broken>>,
    /// True once the node was told to stop, has left, or is broken.
    pub(crate) stopping: watch::Sender<bool>,
}

/// Whether a supervised task or thread must run as long as the node, or may finish earlier without counting as a
/// failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskLifetime {
    /// An end before the node stops is a failure.
    UntilNodeStops,
    /// Only a panic is a failure.
    UntilDone,
}

impl Supervisor {
    /// Starts a task. It is cancelled when the node breaks.
    pub fn spawn(
        &self,
        name: &'static str,
        ends: TaskLifetime,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.spawn_boxed(name, ends, task.boxed())
    }

    /// Not generic, because Tokio compiles some 30 KB for each type of task.
    fn spawn_boxed(&self, name: &'static str, ends: TaskLifetime, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let supervisor = self.clone();
        #[cfg(debug_assertions)]
        let task = planted::in_task(name, task);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = supervisor.until_broken() => {}
                outcome = AssertUnwindSafe(task).catch_unwind() => supervisor.on_end("task", name, ends, outcome),
            }
        })
    }

    /// Starts a thread. `top -H` and profilers show the name.
    pub fn spawn_thread(
        &self,
        name: &'static str,
        ends: TaskLifetime,
        work: impl FnOnce() + Send + 'static,
    ) -> io::Result<thread::JoinHandle<()>> {
        self.spawn_boxed_thread(name, ends, Box::new(work))
    }

    fn spawn_boxed_thread(
        &self,
        name: &'static str,
        ends: TaskLifetime,
        work: Box<dyn FnOnce() + Send>,
    ) -> io::Result<thread::JoinHandle<()>> {
        let supervisor = self.clone();
        let run = move || supervisor.on_end("thread", name, ends, catch_unwind(AssertUnwindSafe(work)));
        thread::Builder::new().name(name.to_owned()).spawn(run)
    }

    /// Fails if the node is broken, has been shut down, or was dropped.
    pub fn check_intact(&self) -> Result<(), Broken> {
        callbacks::refuse_reentry();
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Fails if a bug has stopped the node.
    pub fn check_no_bug(&self) -> Result<(), Broken> {
        self.failure.get().filter(|failure| failure.is_bug()).cloned().map_or(Ok(()), Err)
    }

    /// Breaks the node, and returns its first failure. The caller may hold the replica's lock.
    pub(crate) fn mark_broken(&self, cause: String) -> Broken {
        let broken = self.failure.get_or_init(|| {
            tracing::error!(cause, "this node stops because of a bug");
            Broken { cause }
        });
        self.stopping.send_replace(true);
        broken.clone()
    }

    /// Like [`Supervisor::mark_broken`], for a node that its owner has shut down or dropped.
    pub(super) fn mark_stopped(&self, reason: Broken) {
        self.failure.get_or_init(|| reason);
        self.stopping.send_replace(true);
    }

    /// Returns only if the owner shuts the node down or drops it, while it is intact.
    pub(crate) async fn until_stopped_by_owner(&self) -> Broken {
        match self.until_broken().await {
            stopped if !stopped.is_bug() => stopped,
            _ => std::future::pending().await,
        }
    }

    /// Waits for `event`. Fails as soon as the node is broken or has stopped.
    pub(crate) async fn while_intact<T>(&self, event: impl Future<Output = T>) -> Result<T, Broken> {
        tokio::select! {
            biased;
            broken = self.until_broken() => Err(broken),
            value = event => Ok(value),
        }
    }

    pub(crate) async fn until_broken(&self) -> Broken {
        let mut stopping = self.stopping.subscribe();
        loop {
            if let Err(broken) = self.check_intact() {
                return broken;
            }
            // This cannot fail, because `self` has a sender.
            let _ = stopping.changed().await;
        }
    }

    fn on_end(&self, kind: &str, name: &str, ends: TaskLifetime, outcome: thread::Result<()>) {
        let how = match outcome {
            Err(panic) => format!("panicked ({})", panic_message(&*panic)),
            Ok(()) if ends == TaskLifetime::UntilDone || *self.stopping.borrow() => return,
            Ok(()) => "ended too early".to_owned(),
        };
        self.mark_broken(format!("the {kind} `{name}` {how}"));
    }
}

/// When the node breaks, wakes all who wait for it, and closes its links and its store.
pub(crate) fn close_when_broken(inner: &Arc<Runtime>) {
    let mut stopping = inner.stopping.subscribe();
    let failure = inner.supervisor.failure.clone();
    let inner = Arc::downgrade(inner);
    tokio::spawn(async move {
        // This also ends when the node is gone.
        let _ = stopping.wait_for(|_| failure.get().is_some()).await;
        let Some(inner) = inner.upgrade() else { return };
        inner.wake_all();
        inner.io.stop().await;
    });
}

/// Runs blocking work for a task. A panic continues in that task, so that its supervisor sees it.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down and will also end this task.
        Err(_) => std::future::pending().await,
    }
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// Panics for the tests of the daemon. A release build does not have this code.
#[cfg(debug_assertions)]
pub(crate) mod planted {
    use std::sync::LazyLock;
    use std::time::Duration;

    use folkmoot_core::engine::Replica;

    /// The name of a task, or of a document.
    static PLACE: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("PLANTED_FOLKMOOT_PANIC").ok());

    pub async fn in_task(name: &str, task: impl Future<Output = ()>) {
        if PLACE.as_deref() != Some(name) {
            return task.await;
        }
        let _ = tokio::time::timeout(Duration::from_secs(3), task).await;
        panic!("planted");
    }

    /// Panics in the step that creates the document.
    pub fn in_step(replica: &Replica) {
        assert!(PLACE.as_deref().is_none_or(|name| !replica.state().is_visible(name)), "planted");
    }
}

#[cfg(test)]
mod tests;

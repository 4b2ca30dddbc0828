//! Stops the runtime: at a shutdown, or when its owner is dropped.
//!
//! A drop cannot wait for tasks, because it may run on the only thread of their tokio runtime. So it waits only for the
//! threads of the disk. The transport is a task, and closes its ports a moment later.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use folkmoot_core::clock::Clock;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::state::JoinStage;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Broken;
use crate::runtime::handle::Runtime;
use crate::runtime::startup::RunError;
use crate::store::DataDir;

/// The time limit for each step of a stop.
pub(crate) const STEP_WAIT: Duration = Duration::from_secs(5);

/// The transports of dropped nodes that may still have their ports. Ports belong to the whole process.
static CLOSING: Mutex<Vec<watch::Receiver<bool>>> = Mutex::new(Vec::new());

/// The guard that owns a node's runtime, and stops it when the guard is dropped. Tasks and handles share the runtime
/// but never this guard, so they cannot keep a dropped node running.
pub(crate) struct RuntimeOwner {
    runtime: Arc<Runtime>,
    dir: Weak<DataDir>,
    is_closed: AtomicBool,
}

impl RuntimeOwner {
    pub fn new(runtime: Arc<Runtime>, dir: Weak<DataDir>) -> Self {
        Self { runtime, dir, is_closed: AtomicBool::new(false) }
    }

    /// Closes the network and the store, and then ends all watches and waits. A later drop does not wait again.
    pub async fn close(&self) {
        self.runtime.io.stop().await;
        self.is_closed.store(true, Ordering::Relaxed);
        self.runtime.supervisor.mark_stopped(Broken::shut_down());
        self.runtime.wake_all();
    }
}

impl Drop for RuntimeOwner {
    fn drop(&mut self) {
        let runtime = &self.runtime;
        let is_open = !*self.is_closed.get_mut();
        if is_open && let Ok(flush) = LastFlush::begin(runtime) {
            block_until(|| runtime.supervisor.check_intact().is_err() || flush.is_done());
            // Nobody can get the error, but the log has it.
            let _ = flush.check_saved();
        }
        runtime.supervisor.mark_stopped(Broken::dropped());
        runtime.wake_all();
        let _ = runtime.io.signed.try_send(None);
        if !is_open {
            return;
        }
        let mut closing = CLOSING.lock();
        closing.retain(|stopped| !*stopped.borrow() && stopped.has_changed().is_ok());
        closing.extend(runtime.io.net.as_ref().map(|net| net.begin_shutdown()));
        drop(closing);
        runtime.io.disk.begin_close();
        if !block_until(|| runtime.io.disk.is_closed() && self.dir.strong_count() == 0) {
            tracing::error!("the node was dropped, but its disk does not answer: its data directory stays locked");
        }
    }
}

/// Returns false if `holds` is still false after [`STEP_WAIT`].
fn block_until(holds: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !holds() && start.elapsed() < STEP_WAIT {
        std::thread::sleep(Duration::from_millis(1));
    }
    holds()
}

/// Waits until the nodes that this process has dropped have closed their ports.
pub(crate) async fn wait_for_closed_ports() {
    let closing = CLOSING.lock().clone();
    let all = async {
        for mut stopped in closing {
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    };
    let _ = tokio::time::timeout(STEP_WAIT, all).await;
}

/// The final flush of a node that stops. It moves everything written so far into the store, so that the next start has
/// no write-ahead log to replay.
struct LastFlush<'a> {
    runtime: &'a Runtime,
    commit: u64,
    clock: Clock,
}

impl<'a> LastFlush<'a> {
    /// The node refuses writes from now on. Fails if it is broken.
    fn begin(runtime: &'a Runtime) -> Result<Self, Broken> {
        runtime.stopping.send_replace(true);
        let begin = |replica: &mut Replica, now| (replica.flush_store(now), replica.state().clock().clone());
        // The node can give up a hidden join. Once readers see it, later writes may build on it.
        let is_revealed = runtime.replica.read().state().join_stage() == Some(JoinStage::Revealed);
        let started = if is_revealed { runtime.with_joined_replica(begin) } else { runtime.with_replica(begin) };
        started.map(|(commit, clock)| Self { runtime, commit, clock })
    }

    fn is_done(&self) -> bool {
        let replica = self.runtime.replica.read();
        // If the store fails or waits for a join, it is enough that the log has the writes.
        let cannot_flush = self.runtime.disk_failure().is_some() || replica.state().join_stage().is_some();
        replica.disk().is_flushed(self.commit) || cannot_flush && replica.disk().durable().covers_all(&self.clock)
    }

    /// Fails, and logs an error, if some writes are not even in the log, or if the store below the log is damaged.
    fn check_saved(&self) -> Result<(), RunError> {
        if self.runtime.rewrites.has_damage() {
            let text = "the node stops, but its store is still damaged: its next start says what to do";
            tracing::error!("{text}");
            return Err(RunError::Failed(text.to_owned()));
        }
        if self.runtime.replica.read().disk().durable().covers_all(&self.clock) {
            return Ok(());
        }
        tracing::error!("the node stops, but some writes are not on the disk");
        let cause = self.runtime.storage_trouble().map(|trouble| format!(" ({trouble})")).unwrap_or_default();
        Err(RunError::Failed(format!(
            "the disk did not take the last writes{cause}: check it before you start the node again. Writes that were \
             confirmed as saved are not affected"
        )))
    }
}

impl Runtime {
    /// Refuses writes from now on, and waits until the store has all earlier ones. Fails if some of them are not
    /// even in the log.
    pub async fn flush_before_stop(&self) -> Result<(), RunError> {
        let flush = LastFlush::begin(self)?;
        self.wait_until(STEP_WAIT, || flush.is_done()).await;
        flush.check_saved()
    }

    /// Lets all who wait see that the node has stopped.
    pub(super) fn wake_all(&self) {
        self.notify_progress();
        self.wake_writers();
        self.ring.wake_all();
        self.watchdog.wake_prober();
    }
}

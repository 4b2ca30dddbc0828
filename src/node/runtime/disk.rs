//! The two threads that write to the disk. The log thread makes commits durable. The store thread runs flushes, so that
//! commits do not wait for them. Between two flushes, it compacts the store.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use folkmoot_core::engine::past::archive_record;
use folkmoot_core::engine::rows::log::LogAppend;
use folkmoot_core::engine::rows::persist::{DiskWrite, Flush};
use folkmoot_core::engine::{DiskWriteId, Input, Replica};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::driver::FREE_BYTES_MIN;
use super::front_thread;
use super::handle::StorageTrouble;
use super::scrub::{CHECK_FILES_EVERY, Scrubber};
use super::supervisor::TaskLifetime;
use super::watchdog::{self, DiskOperation};
use crate::runtime::archive::{HistoryThread, HistoryThreadRequest};
use crate::runtime::handle::Runtime;
use crate::store::{DataDir, FlushStep, LogDir, LogWriter, STEP_BYTES, Store, StoreError, raise_format};

/// After a flush, a compaction may read this many times the size of that flush, even if the next one waits. So it ends
/// before the store has grown by a quarter, however fast the clients write.
const COMPACTION_FACTOR: u64 = 4;
/// A larger flush counts as this size. It comes from a catch-up, and the next flush must not wait for long.
const COUNTED_BYTES_MAX: usize = 64 << 20;

/// A disk write that is queued for the thread of the write-ahead log or that of the store, with the id under which its
/// result is reported. A thread's queue has at most one job, because the replica waits for the result.
struct DiskJob<T> {
    ticket: DiskWriteId,
    write: Arc<T>,
    /// The feature level that a program needs to read the write.
    required_level: u64,
    /// The runtime of the [`front_thread`] that started the write.
    front: Option<Handle>,
}

impl<T> DiskJob<T> {
    fn new(ticket: DiskWriteId, write: Arc<T>, required_level: u64) -> Self {
        Self { ticket, write, required_level, front: front_thread::runtime() }
    }

    fn run(self, node: &Arc<Runtime>, kind: WriteKind, write: impl FnOnce(&Arc<T>) -> Result<(), StoreError>) {
        let result = node.io.disk.raise_format_to(self.required_level).and_then(|()| write(&self.write));
        let done = WriteCompletionGuard { node: node.clone(), ticket: self.ticket, kind, result };
        match self.front {
            Some(front) => _ = front.spawn(async { drop(done) }),
            None => drop(done),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    Append,
    Flush,
    Rewrite,
}

/// A guard that reports the result of a disk write to the replica when it is dropped. So the result also arrives if the
/// tokio runtime that should run the reporting task has stopped.
struct WriteCompletionGuard {
    node: Arc<Runtime>,
    ticket: DiskWriteId,
    kind: WriteKind,
    result: Result<(), StoreError>,
}

impl Drop for WriteCompletionGuard {
    fn drop(&mut self) {
        self.node.on_written(self.ticket, self.kind, &self.result);
    }
}

/// The runtime's handle to the two disk threads. It queues commits for the thread of the write-ahead log, and flushes
/// for the thread of the store.
pub(crate) struct DiskHandle {
    queues: Mutex<Option<Queues>>,
    closed: watch::Receiver<bool>,
    uncompacted_bytes: AtomicU64,
    /// The data directory, if it has a store, and the feature level that the store's format is known to require.
    format: Mutex<Option<(PathBuf, u64)>>,
}

struct Queues {
    appends: mpsc::Sender<DiskJob<LogAppend>>,
    flushes: mpsc::Sender<DiskJob<Flush>>,
}

/// The ends of the channels in [`DiskHandle`] that belong to the log thread and the store thread. `DiskThreads::start`
/// takes them when it spawns these threads.
pub(crate) struct DiskThreads {
    appends: mpsc::Receiver<DiskJob<LogAppend>>,
    flushes: mpsc::Receiver<DiskJob<Flush>>,
    closed: watch::Sender<bool>,
}

impl DiskHandle {
    pub fn new() -> (Self, DiskThreads) {
        let appends = mpsc::channel();
        let flushes = mpsc::channel();
        let closed = watch::channel(false);
        let queues = Mutex::new(Some(Queues { appends: appends.0, flushes: flushes.0 }));
        let disk = Self { queues, closed: closed.1, uncompacted_bytes: AtomicU64::new(0), format: Mutex::default() };
        (disk, DiskThreads { appends: appends.1, flushes: flushes.1, closed: closed.0 })
    }

    /// Starts a write. Does nothing after [`DiskHandle::close`]. The store first gets a format that the programs
    /// below `required_level` refuse.
    pub fn write(&self, ticket: DiskWriteId, write: DiskWrite, required_level: u64) {
        let Some(queues) = &*self.queues.lock() else { return };
        match write {
            DiskWrite::Append(append) => drop(queues.appends.send(DiskJob::new(ticket, append, required_level))),
            DiskWrite::Flush(flush) => drop(queues.flushes.send(DiskJob::new(ticket, flush, required_level))),
        }
    }

    /// The lock makes the other disk thread wait until the new format is durable.
    fn raise_format_to(&self, level: u64) -> Result<(), StoreError> {
        if let Some((dir, known)) = &mut *self.format.lock()
            && *known < level
        {
            raise_format(dir, level)?;
            *known = level;
        }
        Ok(())
    }

    /// Lets the threads finish their writes and close the store.
    pub fn begin_close(&self) {
        drop(self.queues.lock().take());
    }

    /// Also true if the store thread has never started, or has panicked.
    pub fn is_closed(&self) -> bool {
        *self.closed.borrow() || self.closed.has_changed().is_err()
    }

    /// Waits until the threads have finished their writes and closed the store.
    pub async fn close(&self) {
        self.begin_close();
        let _ = tokio::time::timeout(Duration::from_secs(5), self.closed.clone().wait_for(|closed| *closed)).await;
    }
}

impl DiskThreads {
    /// Without `files`, every write succeeds at once.
    pub fn start(
        self,
        inner: &Arc<Runtime>,
        files: Option<(Store, LogWriter)>,
        dir: Option<Arc<DataDir>>,
        history: HistoryThread,
    ) -> io::Result<()> {
        let supervisor = &inner.supervisor;
        let store_dir = dir.as_ref().filter(|_| files.is_some());
        *inner.io.disk.format.lock() = store_dir.map(|dir| (dir.path().to_owned(), 0));
        if let Some(path) = dir.as_ref().map(|dir| dir.path().to_owned()) {
            let node = inner.clone();
            supervisor
                .spawn_thread("disk-probe", TaskLifetime::UntilNodeStops, move || watchdog::probe(&node, &path))?;
        }
        // Each thread keeps the directory locked while it can write, even if another thread has panicked.
        let node = inner.clone();
        let locked = dir.clone();
        let history_thread = supervisor.spawn_thread("history", TaskLifetime::UntilNodeStops, move || {
            history.run(&node);
            drop(locked);
        })?;
        inner.rewrites.record_file_bytes(files.as_ref().map_or(0, |(store, _)| store.file_bytes()));
        let (mut store, mut log) = files.map(|(store, log)| ((store, log.dir().clone()), log)).unzip();
        let node = inner.clone();
        let locked = dir.clone();
        let log_thread = supervisor.spawn_thread("log", TaskLifetime::UntilNodeStops, move || {
            while let Some(job) = next_job(&self.appends, || keep_log_files(&node, log.as_mut())) {
                let mut has_gap = false;
                job.run(&node, WriteKind::Append, |append| {
                    if let Some(log) = &mut log {
                        node.watchdog.run_timed(DiskOperation::Commit, append.bytes(), || log.append(append))?;
                    }
                    has_gap = archive_record(&node.io.history.archive, &append.record);
                    Ok(())
                });
                if has_gap {
                    _ = node.io.history.requests.try_send(HistoryThreadRequest::Gap);
                }
            }
            drop((log, locked));
        })?;
        let node = inner.clone();
        supervisor.spawn_thread("store", TaskLifetime::UntilNodeStops, move || {
            let mut scrubber = Scrubber::new();
            let mut wait_for_flush = |store: &mut Option<(Store, LogDir)>| {
                let (Some((store, _)), Some(dir)) = (store, &dir) else { return self.flushes.recv().ok() };
                scrubber.on_written(store, dir);
                next_job(&self.flushes, || scrubber.on_idle(&node, store, dir))
            };
            let mut next = wait_for_flush(&mut store);
            while let Some(job) = next {
                let ticket = job.ticket;
                let mut flushed = None;
                let kind = if job.write.is_rewrite { WriteKind::Rewrite } else { WriteKind::Flush };
                job.run(&node, kind, |flush| {
                    node.save_history(flush);
                    if let Some((store, log)) = &mut store {
                        flushed = Some(run_flush(&node, store, log, ticket, flush)?);
                    }
                    Ok(())
                });
                let waiting = match (&mut store, flushed) {
                    (Some((store, _)), Some(flushed)) => compact_until_next_flush(&node, store, flushed, &self.flushes),
                    _ => None,
                };
                next = waiting.or_else(|| wait_for_flush(&mut store));
            }
            let _ = node.io.history.requests.send(HistoryThreadRequest::Stop);
            let _ = (log_thread.join(), history_thread.join());
            // The directory stays locked until the log and the store are closed.
            drop((store, dir));
            self.closed.send_replace(true);
        })?;
        Ok(())
    }
}

/// Waits for a job, and calls `on_idle` now and then meanwhile. Returns `None` if the queue is closed.
fn next_job<T>(jobs: &mpsc::Receiver<T>, mut on_idle: impl FnMut()) -> Option<T> {
    loop {
        match jobs.recv_timeout(CHECK_FILES_EVERY) {
            Ok(job) => return Some(job),
            Err(mpsc::RecvTimeoutError::Timeout) => on_idle(),
            Err(mpsc::RecvTimeoutError::Disconnected) => return None,
        }
    }
}

fn keep_log_files(node: &Runtime, log: Option<&mut LogWriter>) {
    match log.map_or(Ok(()), LogWriter::keep_files) {
        Err(error) if error.is_damage() => {
            let _ = node.with_replica(|replica, now| node.rewrites.start_after(&error, node, replica, now));
        }
        // The commit of the flush fails for the same reason, and reports it.
        Err(_) if node.disk_failure().is_none() => _ = node.with_replica(Replica::flush_store),
        _ => {}
    }
}

/// The size of a successful flush to the store, and the size of the whole state at that flush. They decide how much
/// compaction follows.
#[derive(Clone, Copy)]
struct FlushSizes {
    bytes: usize,
    state_bytes: usize,
}

fn run_flush(
    node: &Runtime,
    store: &mut Store,
    log: &LogDir,
    ticket: DiskWriteId,
    flush: &Flush,
) -> Result<FlushSizes, StoreError> {
    let rows = flush.borrowed_rows();
    let bytes: usize = rows.iter().map(|row| row.bytes()).sum();
    let started = Instant::now();
    let mut since = Instant::now();
    let mut on_step = |step| {
        node.pressure.record_flush_running(started.elapsed());
        if step == FlushStep::Synced && flush.is_commit {
            node.handle_input(Input::RedoSynced { ticket });
            node.wake_writers();
            node.notify_progress();
        } else if !flush.is_commit && node.pressure.is_low() {
            node.pressure.throttle_background(since.elapsed());
        }
        since = Instant::now();
    };
    if flush.is_rewrite {
        let incomplete = node.watchdog.run_timed(DiskOperation::Flush, bytes, || store.rewrite(rows, &mut on_step))?;
        node.rewrites.on_rewritten(store.file_bytes(), &incomplete);
        node.disk_budget.shrunk.send_replace(());
    } else {
        let flushed = node.watchdog.run_timed(DiskOperation::Flush, bytes, || store.flush(rows, &mut on_step));
        // If the directory has gone in the middle of the flush, the system only says that a file is missing.
        flushed.map_err(|error| store.check_files().err().unwrap_or(error))?;
    }
    node.rewrites.record_file_bytes(store.file_bytes());
    node.pressure.record_flush_ended(started.elapsed());
    if let Err(error) = node.watchdog.run_timed(DiskOperation::Flush, bytes, || log.delete_below(flush.keep_from)) {
        tracing::warn!(%error, "cannot delete old files of the write-ahead log; the next flush tries again");
    }
    Ok(FlushSizes { bytes, state_bytes: flush.state_bytes })
}

/// Compacts the store, until nothing is left or the next flush must run. Returns that flush.
fn compact_until_next_flush(
    node: &Runtime,
    store: &mut Store,
    flushed: FlushSizes,
    flushes: &mpsc::Receiver<DiskJob<Flush>>,
) -> Option<DiskJob<Flush>> {
    if store.needs_full_compaction(flushed.state_bytes as u64) && node.rewrites.start_instead_of_compaction(node) {
        return None;
    }
    let mut steps_owed = (COMPACTION_FACTOR * flushed.bytes.min(COUNTED_BYTES_MAX) as u64).div_ceil(STEP_BYTES);
    let mut next = None;
    loop {
        if next.is_none() {
            match flushes.try_recv() {
                Err(mpsc::TryRecvError::Disconnected) => return None,
                received => next = received.ok(),
            }
        }
        // The file grows before a compaction frees anything, and the reserve of a full disk is for deletions.
        let is_full = node.watchdog.space().is_some_and(|(free, _)| free < FREE_BYTES_MIN);
        if node.is_stopping() || is_full || next.is_some() && steps_owed == 0 {
            return next;
        }
        let started = Instant::now();
        let step = || store.compact(flushed.state_bytes as u64);
        let stepped = node.watchdog.run_timed(DiskOperation::Flush, flushed.state_bytes.min(COUNTED_BYTES_MAX), step);
        node.io.disk.uncompacted_bytes.store(store.uncompacted_bytes(), Ordering::Relaxed);
        node.rewrites.record_file_bytes(store.file_bytes());
        match stepped {
            Ok(true) => steps_owed = steps_owed.saturating_sub(1),
            Ok(false) => return next,
            Err(error) => {
                if error.is_damage() {
                    let _ = node.with_replica(|replica, now| node.rewrites.start_after(&error, node, replica, now));
                } else {
                    tracing::warn!(%error, "cannot compact the store; the next flush tries again");
                }
                return next;
            }
        }
        if next.is_none() && node.pressure.is_low() {
            node.pressure.throttle_background(started.elapsed());
        }
    }
}

impl Runtime {
    /// The bytes that wait for each kind of background work.
    pub fn backlogs(&self) -> [(&'static str, u64); 3] {
        [
            ("flush", self.pressure.backlog_bytes() as u64),
            ("compaction", self.io.disk.uncompacted_bytes.load(Ordering::Relaxed)),
            ("history", self.io.history.unmerged_bytes.load(Ordering::Relaxed) as u64),
        ]
    }

    /// Saves the ops that the flush takes out of the log. A failure does not stop the flush.
    fn save_history(&self, flush: &Flush) {
        archive_record(&self.io.history.archive, &flush.record);
        let history = &self.io.history;
        let pause = || {
            if !flush.is_commit && self.pressure.is_low() {
                self.pressure.pause_background();
            }
        };
        let save = || history.save(self, &pause);
        self.watchdog.run_timed(DiskOperation::Flush, history.estimated_write_bytes() + flush.record.len(), save);
    }

    fn on_written(&self, ticket: DiskWriteId, kind: WriteKind, result: &Result<(), StoreError>) {
        let _ = self.with_replica(|replica, now| match result {
            Ok(()) => {
                if kind != WriteKind::Append && self.flush_error.lock().take().is_some() {
                    tracing::info!("flushes work again");
                }
                replica.handle(Input::Persisted { ticket }, now);
                *self.stable.write() = replica.membership().stable_clock();
            }
            Err(error) => {
                replica.handle(Input::PersistFailed { ticket, reason: error.cause() }, now);
                let may_rewrite = kind == WriteKind::Flush || kind == WriteKind::Append && error.is_damage();
                if may_rewrite && self.rewrites.start_after(error, self, replica, now) {
                    return;
                }
                let is_full = matches!(error, StoreError::Full { .. });
                let trouble = StorageTrouble { is_full, cause: self.rewrites.describe(error, self) };
                let failed = if replica.disk().has_commit_failed() { &self.store_error } else { &self.flush_error };
                *failed.lock() = Some(trouble);
            }
        });
        self.wake_writers();
        self.notify_progress();
    }
}

//! Defines `Runtime`, the core of a running node: the replica (the state machine with all data) behind its lock, its
//! disk and network, and the signals on which higher layers wait, for example until a write is durable.

use std::fmt;
use std::panic::Location;
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use folkmoot_core::clock::{Clock, NodeId, ReplicaId};
use folkmoot_core::engine::conflicts::DetectionProgress;
use folkmoot_core::engine::message::LinkRefusal;
use folkmoot_core::engine::{Now, Replica};
pub use folkmoot_fleet::write::StorageTrouble;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::bottleneck::BottleneckDetector;
use super::chaos::ChaosState;
use super::deadline::lazy_timeout;
use super::disk_budget::DiskBudget;
use super::driver::{ConflictListener, IoHandles};
use super::memory::MemoryBudget;
use super::pressure::Backpressure;
use super::replica_lock::{LockHolder, ReplicaLock};
use super::requests::PendingQuorumRequests;
use super::rewrites::StoreRewrites;
use super::ring::ChangeRing;
use super::supervisor::Supervisor;
use super::watchdog::{DiskOperation, DiskWatchdog};
use super::write_id::WriteId;
use super::writers::WaitingWriters;
use crate::Broken;

/// The time that other threads get for the replica between two slices of a join.
const SLICE_PAUSE: Duration = Duration::from_millis(1);

/// The core of a running node, which all its tasks and handles share. It holds the replica (the state machine with all
/// data) behind a lock, the disk and network that carry out the replica's outputs, and the signals on which tasks wait
/// for progress.
pub(crate) struct Runtime {
    pub id: ReplicaId,
    /// The id of this replica's first write. Later ids are derived from it, so that all share the printed replica id.
    pub first_write: WriteId,
    pub name: String,
    pub replica: ReplicaLock,
    pub supervisor: Supervisor,
    pub watchdog: DiskWatchdog,
    pub memory: MemoryBudget,
    pub disk_budget: DiskBudget,
    pub rewrites: StoreRewrites,
    pub pressure: Backpressure,
    pub bottleneck: BottleneckDetector,
    pub io: IoHandles,
    pub ring: ChangeRing,
    /// Changes whenever a waiter should check its condition again. For example, a clock has advanced, a disk write has
    /// finished, a peer has sent a report, or something has failed.
    pub progress: watch::Sender<()>,
    /// Changes when a write to the disk ends. Unlike `progress`, it does not change with every write of a client.
    written: watch::Sender<()>,
    writers: WaitingWriters,
    /// This replica's ops up to this seq are on the local disk.
    pub durable: AtomicU64,
    /// A recent copy of the stable clock. It covers the ops that every member has on its disk.
    pub stable: RwLock<Clock>,
    /// The ops on which the last acknowledged write without an op of its own has relied, and this replica's seq then.
    pub relied_on: Mutex<(u64, Clock)>,
    pub store_error: Mutex<Option<StorageTrouble>>,
    /// Why flushes fail. The log still takes commits then.
    pub(super) flush_error: Mutex<Option<StorageTrouble>>,
    pub disk_is_full: AtomicBool,
    /// True while this node has no cluster, or cannot reach some members.
    pub misses_members: AtomicBool,
    /// A copy of `MembershipView::has_data`. Every request reads this copy, so that it does not need the replica's
    /// lock.
    pub has_data: AtomicBool,
    /// When this start of the node first had the data, and so knew which voters to dial.
    pub(super) has_data_since: OnceLock<Instant>,
    pub stopping: watch::Sender<bool>,
    pub started: Instant,
    pub quorum_requests: PendingQuorumRequests,
    pub faults: ChaosState,
    /// How far the list of conflicts has followed the writes and the rules.
    pub conflict_progress: watch::Sender<DetectionProgress>,
    pub(super) conflict_listeners: Vec<ConflictListener>,
    /// Counts the changes of the members: of their documents, their links, their liveness, and the voters.
    pub members_changed: watch::Sender<u64>,
    /// The last reason for which this node was refused.
    pub refused: watch::Sender<Option<LinkRefusal>>,
    /// The first peer that has said that the cluster has forgotten this node. `refused` changes afterwards.
    pub forgotten_by: OnceLock<NodeId>,
    /// The number of calls that are in the last step of leaving the cluster. Writes are refused meanwhile.
    pub leave_calls: AtomicUsize,
}

impl Runtime {
    pub fn new(
        replica: Replica,
        io: IoHandles,
        conflict_listeners: Vec<ConflictListener>,
        faults: ChaosState,
        memory: MemoryBudget,
        disk_budget: DiskBudget,
    ) -> Self {
        let id = replica.id();
        let (low, _) = id.incarnation.0.split_first_chunk().unwrap_or((&[0; 4], &[]));
        let supervisor = Supervisor::default();
        Self {
            id,
            first_write: WriteId::new(id, 1),
            name: replica.config().name.clone(),
            has_data: AtomicBool::new(replica.membership().has_data()),
            has_data_since: OnceLock::new(),
            memory,
            disk_budget,
            pressure: Backpressure::new(replica.config().limits.flush_bytes),
            bottleneck: BottleneckDetector::default(),
            ring: ChangeRing::new(u32::from_le_bytes(*low), replica.config().limits.recent_changes),
            replica: ReplicaLock::new(replica, supervisor.clone()),
            watchdog: DiskWatchdog::default(),
            io,
            progress: watch::channel(()).0,
            written: watch::channel(()).0,
            writers: WaitingWriters::default(),
            durable: AtomicU64::new(0),
            stable: RwLock::default(),
            relied_on: Mutex::default(),
            store_error: Mutex::default(),
            flush_error: Mutex::default(),
            rewrites: StoreRewrites::default(),
            disk_is_full: AtomicBool::new(false),
            misses_members: AtomicBool::new(true),
            stopping: supervisor.stopping.clone(),
            supervisor,
            started: Instant::now(),
            quorum_requests: PendingQuorumRequests::default(),
            faults,
            conflict_progress: watch::Sender::default(),
            conflict_listeners,
            members_changed: watch::Sender::new(0),
            refused: watch::Sender::default(),
            forgotten_by: OnceLock::new(),
            leave_calls: AtomicUsize::new(0),
        }
    }

    pub fn now(&self) -> Now {
        let wall_ms = wall_ms().saturating_add_signed(self.faults.clock_offset_ms());
        Now { wall_ms, mono_us: self.started.elapsed().as_micros() as u64 }
    }

    /// Changes the replica in one step and carries out its outputs in order, all under one lock. This is the only way
    /// to change the replica. Fails if the node is broken. A background task can ignore this, because it is cancelled.
    #[track_caller]
    pub fn with_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Result<R, Broken> {
        self.with_replica_for(LockHolder::Code(Location::caller()), step)
    }

    /// Like [`Runtime::with_replica`], and records `holder` as the holder of the lock.
    pub fn with_replica_for<R>(
        &self,
        holder: LockHolder,
        step: impl FnOnce(&mut Replica, Now) -> R,
    ) -> Result<R, Broken> {
        self.replica.change(holder, |replica| {
            self.memory.before_step(replica);
            let result = step(replica, self.now());
            self.finish_step(replica);
            result
        })
    }

    /// Like [`Runtime::with_replica`], for a step that needs the state at rest. If a catch-up is being joined, this thread
    /// first does the remaining slices, and releases the lock between them. The timer may need this very thread, so
    /// waiting for it would not be enough.
    #[track_caller]
    pub fn with_joined_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Result<R, Broken> {
        let mut step = Some(step);
        loop {
            let result = self.with_replica(|replica, now| {
                replica.continue_join(now);
                step.take_if(|_| replica.state().join_stage().is_none()).map(|step| step(replica, now))
            })?;
            if let Some(result) = result {
                return Ok(result);
            }
            std::thread::sleep(SLICE_PAUSE);
        }
    }

    fn finish_step(&self, replica: &mut Replica) {
        #[cfg(debug_assertions)]
        super::supervisor::planted::in_step(replica);
        self.has_data.store(replica.membership().has_data(), Ordering::Relaxed);
        if replica.membership().has_data() && self.has_data_since.get().is_none() {
            self.has_data_since.get_or_init(Instant::now);
            self.notify_progress();
        }
        self.memory.after_step(replica);
        self.pressure.record_backlog(replica.disk().backlog_bytes(replica.state()));
        if let Some(write) = replica.take_disk_write() {
            self.carry_out(write, replica);
        }
        let outputs: Vec<_> = replica.drain().collect();
        for output in outputs {
            self.carry_out(output, replica);
        }
        let progress = replica.conflicts().progress();
        self.conflict_progress.send_if_modified(|old| std::mem::replace(old, progress) != progress);
    }

    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Returns when the node was told to stop, has left, or is broken.
    pub async fn until_stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    pub fn notify_progress(&self) {
        // This fails, at no cost, if nobody waits.
        let _ = self.progress.send(());
    }

    /// Waits until `holds()` returns true or the timeout `wait` expires. Returns the last result of `holds()`. The
    /// condition is checked again only when [`Runtime::progress`] changes, and at the timeout.
    pub async fn wait_until(&self, wait: Duration, holds: impl Fn() -> bool) -> bool {
        self.wait_on(&self.progress, wait, holds).await
    }

    /// Returns false at once if the node is broken.
    async fn wait_on(&self, signal: &watch::Sender<()>, wait: Duration, holds: impl Fn() -> bool) -> bool {
        let mut signal = signal.subscribe();
        let is_intact = || self.supervisor.check_intact().is_ok();
        let held = async { while is_intact() && !holds() && signal.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(wait, held).await;
        is_intact() && holds()
    }

    /// The current problem with the store. While there is one, writes are refused before they change anything.
    pub fn storage_trouble(&self) -> Option<StorageTrouble> {
        self.storage_failure().or_else(|| self.disk_shortage())
    }

    /// A problem that leaves no room even for deletions and essential writes.
    pub fn storage_failure(&self) -> Option<StorageTrouble> {
        let hung =
            || self.watchdog.describe_overdue(&[DiskOperation::Commit, DiskOperation::Flush, DiskOperation::Probe]);
        let failed = self.store_error.lock().clone();
        failed.or_else(|| hung().map(|cause| StorageTrouble { is_full: false, cause }))
    }

    /// Why commits or flushes fail.
    pub(super) fn disk_failure(&self) -> Option<StorageTrouble> {
        let of_commit = self.store_error.lock().clone();
        of_commit.or_else(|| self.flush_error.lock().clone())
    }

    /// The problem of a disk that takes only deletions and essential writes.
    pub fn disk_shortage(&self) -> Option<StorageTrouble> {
        let of_flush = self.flush_error.lock().clone();
        of_flush.or_else(|| self.disk_is_full.load(Ordering::Relaxed).then(|| self.describe_full_disk()))
    }

    fn describe_full_disk(&self) -> StorageTrouble {
        let limit = match self.disk_budget.usage().filter(|(used, max)| used >= max) {
            Some((_, max)) => format!("the data directory has reached the setting `disk_budget`, {} MiB", max >> 20),
            None => self.rewrites.describe_lack_of_space(self).unwrap_or_else(|| "the disk is full".to_owned()),
        };
        StorageTrouble { is_full: true, cause: format!("{limit}, but you can still delete documents to make room") }
    }

    /// True if this node has missed a rotation of the key, or its cluster was restored without it. Anybody with an old
    /// key can forge the notice. So this node believes the notice only while it cannot reach some members.
    pub fn is_locked_out(&self) -> bool {
        self.misses_members.load(Ordering::Relaxed) && self.io.net.as_ref().is_some_and(|net| net.is_key_retired())
    }

    /// True if this replica's ops up to `seq` are on this disk.
    pub fn is_durable(&self, seq: u64) -> bool {
        self.durable.load(Ordering::Acquire) >= seq
    }

    /// Waits until `is_durable()` returns true, or until the store fails.
    pub async fn wait_durable(&self, is_durable: impl Fn() -> bool, wait: Duration) -> Result<(), StorageTrouble> {
        self.wait_on(&self.written, wait, || is_durable() || self.store_error.lock().is_some()).await;
        self.outcome_of_wait(is_durable(), wait)
    }

    /// Like [`Runtime::wait_durable`], for this replica's ops up to `seq`.
    pub async fn wait_for_commit(&self, seq: u64, wait: Duration) -> Result<(), StorageTrouble> {
        let is_over = || self.is_durable(seq) || self.has_failed();
        let waiting = async {
            while !is_over() {
                let woken = self.writers.add(seq);
                // The commit may have ended just before the writer was added.
                if !is_over() {
                    let _ = woken.await;
                }
            }
        };
        lazy_timeout(wait, pin!(waiting)).await;
        self.outcome_of_wait(self.is_durable(seq), wait)
    }

    /// Call this when a write to the disk has ended, or the node has broken.
    pub fn wake_writers(&self) {
        self.written.send_replace(());
        self.writers.wake(if self.has_failed() { u64::MAX } else { self.durable.load(Ordering::Acquire) });
    }

    fn has_failed(&self) -> bool {
        self.store_error.lock().is_some() || self.supervisor.check_intact().is_err()
    }

    fn outcome_of_wait(&self, is_durable: bool, wait: Duration) -> Result<(), StorageTrouble> {
        if is_durable {
            return Ok(());
        }
        let cause = format!("the disk did not answer within {} s", wait.as_secs());
        Err(self.store_error.lock().clone().unwrap_or(StorageTrouble { is_full: false, cause }))
    }
}

/// The time of this host's clock, in milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({:?}, {})", self.id, self.name)
    }
}

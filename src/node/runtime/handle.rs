//! The handle through which programs use a node.

use std::fmt;
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use folkmoot_contract::{CATCHING_UP, LACKS_DATA, NO_CLUSTER, WriteId};
use folkmoot_core::clock::{Clock, NodeId, ReplicaId};
use folkmoot_core::engine::{Now, Replica};
pub use folkmoot_fleet::write::StorageTrouble;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Interval;

use super::applications::Applications;
use super::bottleneck::Bottleneck;
use super::disk_budget::DiskBudget;
use super::driver::{Effects, FREE_BYTES_MIN};
use super::memory::MemoryBudget;
use super::pressure::Pressure;
use super::shared::{Holder, Shared};
use super::supervisor::Supervisor;
use super::watchdog::{Operation, Watchdog};
use super::writers::WaitingWriters;
use crate::data::drafting::Drafting;
use crate::data::idempotency::KeyedRequest;
use crate::data::watch::Ring;
use crate::{Broken, SessionToken};

/// A running node. Cloning is cheap. The node runs until [`Node::shutdown`], or until the process ends.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
    /// Set in the handle of one request that has an idempotency key. See [`crate::data::idempotency::with_key`].
    pub(crate) keyed: Option<Arc<KeyedRequest>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({:?}, {})", self.inner.id, self.inner.name)
    }
}

/// The runtime: the replica, its disk and network, and the signals for those who wait.
pub(crate) struct Inner {
    pub id: ReplicaId,
    /// The ids of all writes share the text of this one.
    pub first_write: WriteId,
    pub name: String,
    pub replica: Shared,
    pub supervisor: Supervisor,
    pub watchdog: Watchdog,
    pub memory: MemoryBudget,
    pub disk_budget: DiskBudget,
    pub pressure: Pressure,
    pub bottleneck: Bottleneck,
    pub drafting: Drafting,
    pub effects: Effects,
    pub ring: Ring,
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
    pub trouble: Mutex<Option<StorageTrouble>>,
    pub disk_is_full: AtomicBool,
    /// A copy of [`Replica::has_data`]. Every request reads this copy, so that it does not need the replica's lock.
    pub has_data: AtomicBool,
    pub stopping: watch::Sender<bool>,
    pub started: Instant,
    pub apps: Applications,
}

impl Inner {
    pub fn new(
        replica: Replica,
        effects: Effects,
        apps: Applications,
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
            has_data: AtomicBool::new(replica.has_data()),
            memory,
            disk_budget,
            pressure: Pressure::new(replica.config().limits.flush_bytes),
            bottleneck: Bottleneck::default(),
            replica: Shared::new(replica, supervisor.clone()),
            watchdog: Watchdog::default(),
            drafting: Drafting::default(),
            effects,
            ring: Ring::new(u32::from_le_bytes(*low)),
            progress: watch::channel(()).0,
            written: watch::channel(()).0,
            writers: WaitingWriters::default(),
            durable: AtomicU64::new(0),
            stable: RwLock::default(),
            trouble: Mutex::default(),
            disk_is_full: AtomicBool::new(false),
            stopping: supervisor.stopping.clone(),
            supervisor,
            started: Instant::now(),
            apps,
        }
    }

    pub fn now(&self) -> Now {
        let wall_ms = wall_ms().saturating_add_signed(self.apps.faults.clock_offset_ms());
        Now { wall_ms, mono_us: self.started.elapsed().as_micros() as u64 }
    }

    /// Changes the replica in one step and carries out its outputs in order, all under one lock. This is the only way
    /// to change the replica. Fails if the node is broken. A background task can ignore this, because it is cancelled.
    #[track_caller]
    pub fn with_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Result<R, Broken> {
        self.with_replica_for(Holder::Code(Location::caller()), step)
    }

    /// Like [`Inner::with_replica`], and records `holder` as the holder of the lock.
    pub fn with_replica_for<R>(&self, holder: Holder, step: impl FnOnce(&mut Replica, Now) -> R) -> Result<R, Broken> {
        self.replica.change(holder, |replica| {
            self.memory.before_step(replica);
            let result = step(replica, self.now());
            self.finish_step(replica);
            result
        })
    }

    fn finish_step(&self, replica: &mut Replica) {
        #[cfg(debug_assertions)]
        super::supervisor::planted::in_step(replica);
        self.has_data.store(replica.has_data(), Ordering::Relaxed);
        self.memory.after_step(replica);
        self.pressure.note_backlog(replica.backlog_bytes());
        if let Some(write) = replica.take_disk_write() {
            self.carry_out(write, replica);
        }
        let outputs: Vec<_> = replica.drain().collect();
        for output in outputs {
            self.carry_out(output, replica);
        }
        self.apps.conflicts.on_step(replica);
    }

    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    pub fn moved(&self) {
        // This fails, at no cost, if nobody waits.
        let _ = self.progress.send(());
    }

    /// Waits until `holds()` returns true or the timeout `wait` expires. Returns the last result of `holds()`. The
    /// condition is checked again only when [`Inner::progress`] changes, and at the timeout.
    pub async fn wait_until(&self, wait: Duration, holds: impl Fn() -> bool) -> bool {
        self.wait_on(&self.progress, wait, holds).await
    }

    /// Returns false at once if the node is broken.
    async fn wait_on(&self, signal: &watch::Sender<()>, wait: Duration, holds: impl Fn() -> bool) -> bool {
        let (mut signal, is_intact) = (signal.subscribe(), || self.supervisor.check().is_ok());
        let held = async { while is_intact() && !holds() && signal.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(wait, held).await;
        is_intact() && holds()
    }

    /// The current problem with the store. While there is one, writes are refused before they change anything.
    pub fn storage_trouble(&self) -> Option<StorageTrouble> {
        let cause = || match self.disk_budget.usage().filter(|(used, max)| used >= max) {
            Some((_, max)) => format!("the data directory has reached the setting `disk_budget`, {} MiB", max >> 20),
            None => format!("less than {} MiB are free on the data directory's disk", FREE_BYTES_MIN >> 20),
        };
        let low =
            || self.disk_is_full.load(Ordering::Relaxed).then(|| StorageTrouble { is_full: true, cause: cause() });
        let hung = || self.watchdog.overdue(&[Operation::Commit, Operation::Flush, Operation::Probe]);
        let failed = self.trouble.lock().clone();
        failed.or_else(low).or_else(|| hung().map(|cause| StorageTrouble { is_full: false, cause }))
    }

    /// True if this replica's ops up to `seq` are on this disk.
    pub fn is_durable(&self, seq: u64) -> bool {
        self.durable.load(Ordering::Acquire) >= seq
    }

    /// Waits until `is_durable()` returns true, or until the store fails.
    pub async fn wait_durable(&self, is_durable: impl Fn() -> bool, wait: Duration) -> Result<(), StorageTrouble> {
        self.wait_on(&self.written, wait, || is_durable() || self.trouble.lock().is_some()).await;
        self.outcome_of_wait(is_durable(), wait)
    }

    /// Like [`Inner::wait_durable`], for this replica's ops up to `seq`.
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
        let _ = tokio::time::timeout(wait, waiting).await;
        self.outcome_of_wait(self.is_durable(seq), wait)
    }

    /// Call this when a write to the disk has ended, or the node has broken.
    pub fn wake_writers(&self) {
        self.written.send_replace(());
        self.writers.wake(if self.has_failed() { u64::MAX } else { self.durable.load(Ordering::Acquire) });
    }

    fn has_failed(&self) -> bool {
        self.trouble.lock().is_some() || self.supervisor.check().is_err()
    }

    fn outcome_of_wait(&self, is_durable: bool, wait: Duration) -> Result<(), StorageTrouble> {
        if is_durable {
            return Ok(());
        }
        let cause = format!("the disk did not answer within {} s", wait.as_secs());
        Err(self.trouble.lock().clone().unwrap_or(StorageTrouble { is_full: false, cause }))
    }
}

/// The time of this host's clock, in milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl Node {
    /// The id of this node. It stays the same as long as the node keeps its data directory.
    pub fn id(&self) -> NodeId {
        self.inner.id.node
    }

    /// The id of the current replica. Each start of the node creates a new replica.
    pub fn replica(&self) -> ReplicaId {
        self.inner.id
    }

    /// The human-readable name of this node.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The addresses where peers can reach this node, as multiaddrs that end in the node's id. These are the advertised
    /// addresses. Without any, they are those that it listens on, and those at which peers have reached it.
    pub fn addresses(&self) -> Vec<String> {
        self.inner.effects.net.as_ref().map(crate::net::Handle::addresses).unwrap_or_default()
    }

    /// The addresses that this node listens on, as multiaddrs that end in the node's id.
    pub fn listen_addresses(&self) -> Vec<String> {
        self.inner.effects.net.as_ref().map(crate::net::Handle::listen_addresses).unwrap_or_default()
    }

    pub(crate) fn now(&self) -> Now {
        self.inner.now()
    }

    /// The time of this node's clock, in milliseconds since 1970. It includes the offset that a test has set.
    pub fn wall_ms(&self) -> u64 {
        self.now().wall_ms
    }

    /// Shortens a token. An entry is removed if every member already has the writes that it covers. If the token is
    /// still too long, it drops the oldest writes: see [`SessionToken::dropped`].
    pub fn compact(&self, token: &mut SessionToken) {
        self.inner.replica.read().shorten_token(token, &self.inner.stable.read());
    }

    /// A warning for readers, until a new or rebuilt node has the data of its cluster.
    pub fn lacks_data(&self) -> Option<&'static str> {
        (!self.inner.has_data.load(Ordering::Relaxed)).then_some(LACKS_DATA)
    }

    /// The reasons why this node should not get requests yet. Empty if it is ready.
    pub fn readiness(&self) -> Vec<String> {
        let replica = match self.inner.replica.read_intact() {
            Ok(replica) => replica,
            Err(broken) => return vec![broken.to_string()],
        };
        let mut reasons = Vec::new();
        if self.keys().is_locked_out(&replica) {
            reasons.push(crate::KeysError::LockedOut.to_string());
        } else if replica.is_written_off() {
            reasons.push("this node is not a member: it was evicted, or it has left".to_owned());
        } else if replica.cluster().is_none() {
            reasons.push(NO_CLUSTER.to_owned());
        } else if !replica.has_data() {
            reasons.push(CATCHING_UP.to_owned());
        }
        reasons.extend(self.inner.apps.second_cluster.reason().cloned());
        if let Some(trouble) = self.inner.storage_trouble() {
            reasons.push(trouble.to_string());
        }
        if self.inner.is_stopping() {
            reasons.push("shutting down".to_owned());
        }
        reasons
    }

    /// Returns when the node was told to stop, has left, or is [broken](Node::broken).
    pub async fn stopping(&self) {
        let _ = self.inner.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Waits for the next tick. Returns false once the node stops.
    pub(crate) async fn tick(&self, due: &mut Interval) -> bool {
        // After a freeze, a burst of missed ticks would make a timer that counts them fire at once.
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tokio::select! {
            _ = due.tick() => true,
            () = self.stopping() => false,
        }
    }

    /// Stops the node within 10 s. Refuses new writes, and sends the already accepted writes to the disk and to the
    /// neighbours. Returns false if the disk may lack some of them, because it has failed or the node is broken. These
    /// are never writes that the node has confirmed as saved.
    pub async fn shutdown(&self) -> bool {
        self.inner.stopping.send_replace(true);
        let _ = self.inner.with_replica(|replica, now| replica.stop_counting(now));
        let limit = Duration::from_secs(5);
        let shipped_by = tokio::time::Instant::now() + limit;
        let (is_saved, _) = tokio::join!(
            self.inner.flush_to_disk(limit),
            tokio::time::timeout(limit, self.inner.apps.saving_ages.finished())
        );
        let _ = tokio::time::timeout_at(shipped_by, self.checkpoints().shipped()).await;
        self.inner.effects.stop().await;
        is_saved
    }
}

//! Shares the disk space of the data directory among the store, the write-ahead log, the history and the checkpoints.
//!
//! The store and the log take what they need. The history and the checkpoints leave a quarter of the budget and of the
//! disk free for those two, and room for the next full checkpoint. When space is short, old history is deleted first,
//! and then old checkpoints. The newest good checkpoint stays, even if the node must refuse writes.
//!
//! Deleted documents leave tombstones. So once space has been short, a [`SpaceReclaimer`] drops them each time that the
//! state has shrunk by half. A [rewrite](super::rewrites) then gives the space of the store back.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use folkmoot_core::engine::rows::persist::Reclaim;
use folkmoot_core::history::archive::ArchiveSpace;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::driver::FREE_BYTES_MIN;
use crate::RunError;
use crate::runtime::handle::Runtime;
use crate::store::{HistoryLimiter, durable};

/// Only this much of a disk counts. The last fifth of a large disk is far more than a node needs.
pub(crate) const DISK_BYTES_MAX: u64 = 5 << 30;
/// The smallest valid budget. The log alone can take half of it.
const BUDGET_BYTES_MIN: u64 = 64 << 20;
/// The newest history keeps this fraction of the space, even if old checkpoints must go.
const KEPT_FRACTION: u64 = 20;
/// While the free space hardly changes, the measurements take this fraction of the time.
const MEASURING_FRACTION: u32 = 1_000;
/// Space is reclaimed only after a state of at least this size has halved, because a smaller one frees too little.
const STATE_BYTES_MIN: usize = 1 << 20;
/// While space is short, a log of this size is freed at this interval.
const LOG_BYTES_MIN: usize = 4 << 20;
const FREE_LOG_EVERY: Duration = Duration::from_secs(10);

/// Measures the space that the data directory uses, and says how much the history and the checkpoints may still take.
#[derive(Debug)]
pub(crate) struct DiskBudget {
    dir: Option<PathBuf>,
    /// `None` if only the disk is the limit.
    bytes: Option<u64>,
    used_bytes: AtomicU64,
    /// The free bytes at the last measurement, and the time of the next one.
    measured: Mutex<(u64, Instant)>,
    checkpoint_bytes: AtomicU64,
    base_bytes: AtomicU64,
    /// Is sent each time that the history has nothing more to delete. True if space is still short.
    pub shortage: watch::Sender<bool>,
    rewrite_bytes: AtomicU64,
    /// Is sent after each rewrite of the store. The next checkpoint may then be much smaller.
    pub shrunk: watch::Sender<()>,
}

/// Reclaims the space of deleted documents once disk space or memory has been short. Each time that the state has
/// shrunk by half, it drops the tombstones. While space is short, it also frees the write-ahead log.
#[derive(Debug, Default)]
pub(super) struct SpaceReclaimer {
    /// The largest state since the last relief, in bytes. `None` until space has been short.
    peak_bytes: Option<usize>,
    log_freed: Option<Instant>,
}

impl SpaceReclaimer {
    /// Call this about once a second.
    pub fn step(&mut self, node: &Runtime, is_short: bool) {
        if self.peak_bytes.is_none() && !is_short && !node.memory.is_full() {
            return;
        }
        let (bytes, log_bytes) = {
            let replica = node.replica.read();
            (replica.state().bytes(), replica.disk().log_bytes())
        };
        let has_halved = self.peak_bytes.is_some_and(|peak| peak >= STATE_BYTES_MIN && bytes <= peak / 2);
        if has_halved {
            let _ = node.with_replica(|replica, now| replica.drop_tombstones(now));
        }
        self.peak_bytes = Some(if has_halved { bytes } else { self.peak_bytes.unwrap_or(0).max(bytes) });
        let is_log_due = self.log_freed.is_none_or(|at| at.elapsed() >= FREE_LOG_EVERY);
        if is_short && is_log_due && log_bytes >= LOG_BYTES_MIN {
            self.log_freed = Some(Instant::now());
            let _ = node.with_replica(|replica, now| replica.reclaim_disk(Reclaim { log: true, store: false }, now));
        }
    }
}

impl DiskBudget {
    pub fn new(dir: Option<PathBuf>, bytes: Option<u64>) -> Result<Self, RunError> {
        if bytes.is_some_and(|bytes| bytes < BUDGET_BYTES_MIN) {
            return Err(RunError::Settings(format!(
                "`disk_budget` is too small: give at least {}MiB",
                BUDGET_BYTES_MIN >> 20
            )));
        }
        let measured = Mutex::new((0, Instant::now()));
        Ok(Self {
            dir,
            bytes,
            used_bytes: AtomicU64::new(0),
            measured,
            checkpoint_bytes: AtomicU64::new(0),
            base_bytes: AtomicU64::new(0),
            shortage: watch::Sender::default(),
            rewrite_bytes: AtomicU64::new(0),
            shrunk: watch::Sender::default(),
        })
    }

    /// The size of the data directory at the last measurement, and the setting.
    pub fn usage(&self) -> Option<(u64, u64)> {
        Some((self.used_bytes.load(Relaxed), self.bytes?))
    }

    /// The size that the setting allows for a new base or checkpoint. The last eighth is only for writes.
    pub fn room_bytes(&self) -> u64 {
        self.usage().map_or(u64::MAX, |(used, max)| (max - max / 8).saturating_sub(used))
    }

    /// Keeps this much room on the disk for a rewrite of the store.
    pub(super) fn reserve_for_rewrite(&self, bytes: u64) {
        self.rewrite_bytes.store(bytes, Relaxed);
    }

    /// Keeps room for a checkpoint of this size.
    pub fn reserve_for_checkpoint(&self, bytes: u64) {
        self.checkpoint_bytes.store(bytes, Relaxed);
    }

    /// Keeps room for a base of this size.
    pub fn reserve_for_base(&self, bytes: u64) {
        self.base_bytes.store(bytes, Relaxed);
    }

    /// The space that history and checkpoints may still take. This call waits for the disk.
    pub fn space(&self) -> Option<ArchiveSpace> {
        let (free, size) = durable::free_and_total_bytes(self.dir.as_ref()?).ok()?;
        self.measure_if_due(free);
        // Nothing is deleted because of an old measurement.
        if self.space_with(free, size).spare_bytes < 0 {
            self.measure(free);
        }
        Some(self.space_with(free, size))
    }

    pub fn measure_if_due(&self, free: u64) {
        let (was_free, due) = *self.measured.lock();
        if self.bytes.is_some_and(|bytes| due <= Instant::now() || free.abs_diff(was_free) > bytes / 100) {
            self.measure(free);
        }
    }

    fn measure(&self, free: u64) {
        let (Some(dir), Some(_), started) = (&self.dir, self.bytes, Instant::now()) else { return };
        self.used_bytes.store(bytes_in(dir), Relaxed);
        *self.measured.lock() = (free, started + (started.elapsed() * MEASURING_FRACTION).min(Duration::from_secs(10)));
    }

    fn space_with(&self, free: u64, size: u64) -> ArchiveSpace {
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        // The store stays within the budget, so it needs no more of a larger disk.
        let size = size.min(DISK_BYTES_MAX).min(self.bytes.unwrap_or(u64::MAX));
        let for_store = (size / 4).max(2 * FREE_BYTES_MIN + self.rewrite_bytes.load(Relaxed));
        let of_disk = signed(free) - signed(FREE_BYTES_MIN + for_store);
        let of_setting = self.usage().map_or(i64::MAX, |(used, max)| signed(max - max / 4) - signed(used));
        let next = self.checkpoint_bytes.load(Relaxed).max(self.base_bytes.load(Relaxed));
        let kept_bytes = size / KEPT_FRACTION;
        ArchiveSpace { spare_bytes: of_disk.min(of_setting).saturating_sub(signed(next)), kept_bytes }
    }
}

impl HistoryLimiter for Weak<Runtime> {
    fn throttle(&self, worked: Duration) {
        self.upgrade().iter().for_each(|node| node.pressure.throttle_background(worked));
    }

    fn room_bytes(&self) -> u64 {
        self.upgrade().map_or(u64::MAX, |node| node.disk_budget.room_bytes())
    }
}

/// Like `du`. Skips files that disappear meanwhile.
fn bytes_in(dir: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| {
        entry.metadata().map_or(0, |file| if file.is_dir() { bytes_in(&entry.path()) } else { 512 * file.blocks() })
    };
    dir.read_dir().into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_a_budget_keeps_no_more_of_the_disk_free_than_its_store_can_use() {
        let is_short = |budget_mib: Option<u64>, free_mib: u64| {
            let budget = DiskBudget::new(None, budget_mib.map(|mib| mib << 20)).unwrap();
            budget.space_with(free_mib << 20, 252 << 30).spare_bytes < 0
        };
        let verdicts = |budget_mib| [100, 300, 1_000, 2_000].map(|free_mib| is_short(budget_mib, free_mib));
        assert_eq!(verdicts(Some(64)), [true, false, false, false]);
        assert_eq!(verdicts(Some(2_000)), [true, true, false, false]);
        assert_eq!(verdicts(None), [true, true, true, false]);
    }
}

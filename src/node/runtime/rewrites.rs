//! Decides when the node writes a new store from its memory. It does so in four cases:
//!
//! - The store or its log is damaged.
//! - The store is mostly garbage. The less space is left, the less garbage it may have.
//! - A compaction of all runs is due, and a rewrite writes less.
//! - A write has failed on a full disk, but a new store would fit.
//!
//! So that it does fit, the node refuses its clients' writes while a rewrite would not leave [`FREE_BYTES_MIN`].

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use folkmoot_core::engine::rows::persist::Reclaim;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::alerts::Condition;
use parking_lot::Mutex;

use super::driver::FREE_BYTES_MIN;
use super::handle::Runtime;
use crate::store::{StoreError, rewrite_bytes};

/// The least time between two attempts to get out of a full disk, or to shrink.
const ATTEMPT_EVERY: Duration = Duration::from_secs(5);
/// The node asks for this much more than its reserve, because the flush that waits would take the reserve away again.
const FLUSH_ROOM_BYTES: u64 = 32 << 20;
/// The sizes of a state for which a rewrite is better than a compaction. Below them, a compaction costs little. Above
/// them, the log has no room for all writes that come meanwhile.
const COMPACTED_BY_REWRITE: Range<usize> = 8 << 20..256 << 20;
/// The usual size of a record of the audit, or of a voter's register.
const RECORD_BYTES: usize = 512;

/// How much disk space is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Room {
    Ample,
    /// The history and the checkpoints must give way.
    Short,
    /// The node refuses its clients' writes.
    Full,
}

/// The [size of the data](data_bytes), and that of the file of its store.
#[derive(Clone, Copy, Debug, Default)]
struct Sizes {
    data_bytes: u64,
    file_bytes: u64,
}

impl Sizes {
    /// True if a rewrite frees enough. `rewritten` has the sizes after the last one. They show what the file needs beside
    /// the data, so the node never repeats a rewrite that has freed nothing.
    fn has_much_garbage(self, rewritten: Option<Self>, room: Room) -> bool {
        let by_last = rewritten.map_or(0, |last| {
            let remaining = (self.data_bytes as f64 / last.data_bytes as f64).min(1.0);
            (last.file_bytes as f64 * remaining) as u64
        });
        let needed_bytes = self.data_bytes.max(by_last);
        let garbage_bytes_max = match room {
            Room::Ample => 3 * needed_bytes + (32 << 20),
            Room::Short => needed_bytes + (8 << 20),
            Room::Full => needed_bytes / 4 + (4 << 20),
        };
        self.file_bytes > needed_bytes + garbage_bytes_max
    }
}

/// What the node knows about the garbage and the damage in its store, and about its rewrites.
#[derive(Debug, Default)]
pub(crate) struct StoreRewrites {
    data_bytes: AtomicU64,
    /// 0 if the node has no store.
    file_bytes: AtomicU64,
    status: Mutex<Status>,
}

#[derive(Debug, Default)]
struct Status {
    attempted: Option<Instant>,
    rewritten: Option<Sizes>,
    /// The damage that the next rewrite repairs.
    damage: Option<String>,
    /// Describes the last repair.
    repair: Option<String>,
}

impl StoreRewrites {
    /// The free space below which the node refuses its clients' writes.
    pub fn free_bytes_min(&self) -> u64 {
        FREE_BYTES_MIN + self.reserved_bytes()
    }

    /// The space that a rewrite needs because of the size of the data.
    pub fn reserved_bytes(&self) -> u64 {
        match self.file_bytes.load(Relaxed) {
            0 => 0,
            _ => rewrite_bytes(self.data_bytes.load(Relaxed)) - rewrite_bytes(0),
        }
    }

    pub(super) fn record_file_bytes(&self, bytes: u64) {
        self.file_bytes.store(bytes, Relaxed);
    }

    /// Starts a rewrite if one is due and fits. Call this after each measurement of the free space.
    pub(super) fn start_if_due(&self, node: &Runtime) {
        let Ok(replica) = node.replica.read_intact() else { return };
        let sizes = Sizes { data_bytes: data_bytes(&replica), file_bytes: self.file_bytes.load(Relaxed) };
        let can_start = !replica.disk().is_rewriting() && fits(node, &replica);
        drop(replica);
        self.data_bytes.store(sizes.data_bytes, Relaxed);
        node.disk_budget.reserve_for_rewrite(self.reserved_bytes());
        let is_stuck = node.disk_failure().is_some_and(|trouble| trouble.is_full);
        let room = if is_stuck { Room::Full } else { room(node) };
        let mut status = self.status.lock();
        let has_paused = status.attempted.is_none_or(|at| at.elapsed() >= ATTEMPT_EVERY);
        if can_start && has_paused && (is_stuck || sizes.has_much_garbage(status.rewritten, room)) {
            status.attempted = Some(Instant::now());
            drop(status);
            let reclaim = Reclaim { store: true, log: room != Room::Ample };
            let _ = node.with_replica(|replica, now| replica.reclaim_disk(reclaim, now));
        }
    }

    /// Starts a rewrite in the place of a compaction of all runs, which writes several times as much. Returns false if the
    /// compaction is the better choice.
    pub(super) fn start_instead_of_compaction(&self, node: &Runtime) -> bool {
        let start = |replica: &mut Replica, now| {
            let state_bytes = replica.state().bytes();
            let is_mostly_state = data_bytes(replica) <= 2 * state_bytes as u64;
            let is_better = COMPACTED_BY_REWRITE.contains(&state_bytes) && is_mostly_state && fits(node, replica);
            if is_better && !replica.disk().is_rewriting() {
                replica.reclaim_disk(Reclaim { store: true, log: false }, now);
            }
            is_better
        };
        !node.is_stopping() && node.with_replica(start).unwrap_or(false)
    }

    /// Starts a rewrite if it helps against this error of the disk. Returns true if it has.
    pub(super) fn start_after(&self, error: &StoreError, node: &Runtime, replica: &mut Replica, now: Now) -> bool {
        let is_full = matches!(error, StoreError::Full { .. });
        if error.is_damage() {
            tracing::error!(cause = error.cause(), "writing a new store from memory");
            self.status.lock().damage.get_or_insert_with(|| error.cause());
        } else if !is_full || !fits(node, replica) {
            return false;
        }
        replica.reclaim_disk(Reclaim { store: true, log: is_full }, now);
        true
    }

    /// `incomplete` names the trees of which some records were unreadable.
    pub(super) fn on_rewritten(&self, file_bytes: u64, incomplete: &[&str]) {
        tracing::debug!(file_bytes, "wrote a new store from memory");
        let mut status = self.status.lock();
        status.rewritten = Some(Sizes { data_bytes: self.data_bytes.load(Relaxed), file_bytes });
        let damage = status.damage.take();
        if damage.is_none() && incomplete.is_empty() {
            return;
        }
        let cause = damage.unwrap_or_else(|| "the store is damaged".to_owned());
        let lost = String::from_iter(incomplete.iter().map(|tree| match *tree {
            "audit" => " Some records of its audit are lost.",
            _ => " Some records of overruled values are lost.",
        }));
        let text = format!(
            "this node has written a new store from its memory, because {cause}. It has all documents and votes.{lost} \
             Check the disk"
        );
        tracing::warn!("{text}");
        status.repair = Some(text);
    }

    /// Says how much space lets this node take writes again. `None` if the disk has it.
    pub(super) fn describe_lack_of_space(&self, node: &Runtime) -> Option<String> {
        let (free, _) = node.watchdog.space()?;
        let missing_mib = (self.free_bytes_min() + FLUSH_ROOM_BYTES).checked_sub(free)?.div_ceil(1 << 20);
        Some(format!("the disk is full ({} MiB are free, and the node needs {missing_mib} MiB more)", free >> 20))
    }

    /// The cause of a failed write, with a warning if only the memory has all data now.
    pub(super) fn describe(&self, error: &StoreError, node: &Runtime) -> String {
        // The error tells only what this one write needs.
        let is_full = matches!(error, StoreError::Full { .. });
        let cause = self.describe_lack_of_space(node).filter(|_| is_full).unwrap_or_else(|| error.cause());
        match &self.status.lock().damage {
            Some(damage) => format!(
                "{damage}, so do not stop this node before `folkmoot export`. It cannot repair the store while {cause}"
            ),
            None => cause,
        }
    }

    /// True from the discovery of damage until the end of its repair.
    pub(super) fn has_damage(&self) -> bool {
        self.status.lock().damage.is_some()
    }

    pub fn alert_condition(&self) -> Option<Condition> {
        self.status.lock().repair.clone().map(|text| Condition::new("store_repaired", text))
    }
}

/// A high estimate of the size of all rows that a rewrite writes.
fn data_bytes(replica: &Replica) -> u64 {
    let records = replica.audit().records().len() + replica.consensus().acceptor().len();
    (replica.state().bytes() + replica.conflicts().ledger().bytes() + records * RECORD_BYTES) as u64
}

fn fits(node: &Runtime, replica: &Replica) -> bool {
    node.watchdog.space().is_some_and(|(free, _)| free >= rewrite_bytes(data_bytes(replica)))
}

fn room(node: &Runtime) -> Room {
    if node.disk_is_full.load(Relaxed) {
        return Room::Full;
    }
    if *node.disk_budget.shortage.borrow() { Room::Short } else { Room::Ample }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib(data: u64, file: u64) -> Sizes {
        Sizes { data_bytes: data << 20, file_bytes: file << 20 }
    }

    #[test]
    fn a_store_may_have_less_garbage_as_the_disk_fills() {
        let verdicts =
            |file| [Room::Ample, Room::Short, Room::Full].map(|room| mib(100, file).has_much_garbage(None, room));
        assert_eq!(verdicts(110), [false, false, false]);
        assert_eq!(verdicts(150), [false, false, true]);
        assert_eq!(verdicts(300), [false, true, true]);
        assert_eq!(verdicts(500), [true, true, true]);
    }

    #[test]
    fn a_rewrite_that_has_freed_nothing_is_repeated_only_after_deletions_or_growth() {
        let is_due = |data, file| mib(data, file).has_much_garbage(Some(mib(10, 60)), Room::Full);
        assert!(!is_due(10, 60) && !is_due(12, 64));
        assert!(is_due(5, 60) && is_due(10, 90));
    }
}

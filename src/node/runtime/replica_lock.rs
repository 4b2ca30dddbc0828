//! The replica behind the one read-write lock that all threads share. While somebody holds the lock, the whole node may
//! wait. So this module measures how long the lock is held, and logs a warning if that is too long. A panic under the
//! lock *breaks* the node, which then stores and sends nothing more.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use folkmoot_core::engine::timing::DurationHistogram;
use folkmoot_core::engine::{Input, Replica};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::supervisor::{Supervisor, panic_message};
use super::{callbacks, front_thread};
use crate::Broken;

/// Log when the lock is held for longer than this.
const LONG: Duration = Duration::from_millis(10);
/// A long hold starts an interval of this length. After it, one warning names its longest hold, and counts the others.
const INTERVAL: Duration = Duration::from_secs(1);
/// A search indexes at most this many portions before it scans instead. That takes up to 64 ms, and covers a whole
/// group of the largest fields.
const INDEX_PORTIONS_MAX: usize = 32;
const PANIC: &str = "a panic under the replica's lock, held by";

/// The replica behind its read-write lock, with measurements of how long the lock is held.
#[derive(Debug)]
pub struct ReplicaLock {
    replica: RwLock<Replica>,
    held: HoldTimes,
    supervisor: Supervisor,
}

#[derive(Debug, Default)]
struct HoldTimes {
    reading: Mutex<DurationHistogram>,
    writing: Mutex<DurationHistogram>,
    longest_us: AtomicU64,
    interval: Mutex<Option<LongHoldWindow>>,
    /// True while there is an interval. Other holds then need not lock it.
    has_interval: AtomicBool,
}

/// Collects the cases in which the replica's lock was held too long during one interval of a second. One warning then
/// names the longest hold and counts the others, so that the log is not flooded.
#[derive(Debug)]
struct LongHoldWindow {
    since: Instant,
    longest: LockHold,
    left_out: u64,
}

#[derive(Debug, Clone, Copy)]
struct LockHold {
    took: Duration,
    by: LockHolder,
    writes: bool,
}

/// The code or the input for which the replica's lock was taken. Warnings and panic reports name it.
#[derive(Debug, Clone, Copy)]
pub enum LockHolder {
    /// The line of code that took the lock.
    Code(&'static Location<'static>),
    Input {
        kind: &'static str,
        bytes: usize,
    },
}

impl LockHolder {
    pub fn of_input(input: &Input) -> Self {
        let (kind, bytes) = match input {
            Input::LinkUp { .. } => ("link up", 0),
            Input::LinkDown { .. } => ("link down", 0),
            Input::Message { bytes, .. } => ("message of a peer", bytes.len()),
            Input::Backlog { .. } => ("backlog", 0),
            Input::Persisted { .. } => ("persisted", 0),
            Input::RedoSynced { .. } => ("redo file synced", 0),
            Input::PersistFailed { .. } => ("persist failed", 0),
            Input::Forged { .. } => ("forged", 0),
            Input::Checked(_) => ("rules checked", 0),
            Input::Observed(_) => ("events observed", 0),
            Input::Tick => ("tick", 0),
        };
        Self::Input { kind, bytes }
    }
}

impl ReplicaLock {
    pub fn new(replica: Replica, supervisor: Supervisor) -> Self {
        Self { replica: RwLock::new(replica), held: HoldTimes::default(), supervisor }
    }

    #[track_caller]
    pub fn read(&self) -> ReplicaReadGuard<'_> {
        callbacks::refuse_reentry();
        let by = LockHolder::Code(Location::caller());
        let replica =
            self.replica.try_read_for(LONG).unwrap_or_else(|| front_thread::run_blocking_wait(|| self.replica.read()));
        self.access(replica, by, false)
    }

    /// Like [`ReplicaLock::read`], but fails if the node is broken. Use it for data that leaves the node.
    #[track_caller]
    pub fn read_intact(&self) -> Result<ReplicaReadGuard<'_>, Broken> {
        let reading = self.read();
        self.supervisor.check_intact().map(|()| reading)
    }

    /// Like [`ReplicaLock::read`], but first indexes the recent writes to a collection. It releases the lock after each
    /// portion. The indexes stay behind if too much work is left.
    #[track_caller]
    pub fn read_indexed(&self, collection: &str) -> ReplicaReadGuard<'_> {
        let mut reading = self.read();
        for _ in 0..INDEX_PORTIONS_MAX {
            if !reading.indexes().lacks_recent(collection, reading.documents()) {
                break;
            }
            drop(reading);
            let Ok(mut writing) = self.write(LockHolder::Code(Location::caller())) else { return self.read() };
            writing.index_recent(collection);
            let ReplicaGuard { _guard, replica, _watch } = writing;
            reading = ReplicaGuard { _guard, replica: RwLockWriteGuard::downgrade(replica), _watch };
        }
        reading
    }

    /// Runs `change` under the write lock. Fails if the node is broken, or if `change` panics.
    pub fn change<R>(&self, by: LockHolder, change: impl FnOnce(&mut Replica) -> R) -> Result<R, Broken> {
        let mut replica = self.write(by)?;
        catch_unwind(AssertUnwindSafe(|| change(&mut replica)))
            .map_err(|panic| self.supervisor.mark_broken(format!("{PANIC} {by} ({})", panic_message(&*panic))))
    }

    fn write(&self, by: LockHolder) -> Result<ReplicaWriteGuard<'_>, Broken> {
        callbacks::refuse_reentry();
        let replica = self
            .replica
            .try_write_for(LONG)
            .unwrap_or_else(|| front_thread::run_blocking_wait(|| self.replica.write()));
        self.supervisor.check_intact().map(|()| self.access(replica, by, true))
    }

    fn access<G>(&self, replica: G, by: LockHolder, writes: bool) -> ReplicaGuard<'_, G> {
        ReplicaGuard {
            _guard: PanicGuard { supervisor: &self.supervisor, by, was_panicking: std::thread::panicking() },
            replica,
            _watch: Stopwatch { held: &self.held, by, writes, since: Instant::now() },
        }
    }

    /// The time that readers and writers held the lock.
    pub fn hold_times(&self) -> [(&'static str, DurationHistogram); 2] {
        [("read", *self.held.reading.lock()), ("write", *self.held.writing.lock())]
    }

    /// The total time that writers held the lock.
    pub fn total_write_hold(&self) -> Duration {
        Duration::from_micros(self.held.writing.lock().sum_us())
    }

    /// The longest time that the lock was held since the start.
    pub fn longest_hold(&self) -> Duration {
        Duration::from_micros(self.held.longest_us.load(Ordering::Relaxed))
    }
}

/// Runs slow work so that it does not block other tasks of the runtime.
pub fn block_in_place<R>(work: impl FnOnce() -> R) -> R {
    let has_workers = Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    // Only a worker can pass its tasks on. A `LocalSet` runs on another thread, where tokio would panic.
    if has_workers && tokio::runtime::worker_index().is_some() { tokio::task::block_in_place(work) } else { work() }
}

/// A guard of the replica's lock, for reading or writing, that also measures how long the lock is held. Its fields are
/// dropped in order, so a panic marks the node as broken before the lock is released, and the time is recorded last.
#[derive(Debug)]
pub struct ReplicaGuard<'a, G> {
    _guard: PanicGuard<'a>,
    replica: G,
    _watch: Stopwatch<'a>,
}

pub type ReplicaReadGuard<'a> = ReplicaGuard<'a, RwLockReadGuard<'a, Replica>>;
pub type ReplicaWriteGuard<'a> = ReplicaGuard<'a, RwLockWriteGuard<'a, Replica>>;

impl<G: Deref<Target = Replica>> Deref for ReplicaGuard<'_, G> {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl<G: DerefMut<Target = Replica>> DerefMut for ReplicaGuard<'_, G> {
    fn deref_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }
}

#[derive(Debug)]
struct PanicGuard<'a> {
    supervisor: &'a Supervisor,
    by: LockHolder,
    /// A destructor can take the lock during a panic that began elsewhere.
    was_panicking: bool,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.was_panicking {
            self.supervisor.mark_broken(format!("{PANIC} {}", self.by));
        }
    }
}

#[derive(Debug)]
struct Stopwatch<'a> {
    held: &'a HoldTimes,
    by: LockHolder,
    writes: bool,
    since: Instant,
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        let took = self.since.elapsed();
        let took_us = took.as_micros() as u64;
        let timing = if self.writes { &self.held.writing } else { &self.held.reading };
        timing.lock().record(took_us);
        self.held.longest_us.fetch_max(took_us, Ordering::Relaxed);
        let hold = LockHold { took, by: self.by, writes: self.writes };
        if let Some(LongHoldWindow { longest, left_out, .. }) = self.held.record(hold, self.since + took) {
            let held_ms = longest.took.as_millis() as u64;
            let writes = longest.writes;
            tracing::warn!(held_ms, by = %longest.by, writes, left_out, "the replica's lock was held too long");
        }
    }
}

impl HoldTimes {
    /// Notes a hold that ended at `now`. Returns the interval if it is over. Each tick takes the lock, so that happens
    /// in an idle node, too.
    fn record(&self, hold: LockHold, now: Instant) -> Option<LongHoldWindow> {
        if hold.took <= LONG && !self.has_interval.load(Ordering::Relaxed) {
            return None;
        }
        let mut interval = self.interval.lock();
        match &mut *interval {
            _ if hold.took <= LONG => {}
            None => *interval = Some(LongHoldWindow { since: now, longest: hold, left_out: 0 }),
            Some(LongHoldWindow { longest, left_out, .. }) => {
                *longest = std::cmp::max_by_key(*longest, hold, |hold| hold.took);
                *left_out += 1;
            }
        }
        let over = interval.take_if(|interval| now >= interval.since + INTERVAL);
        self.has_interval.store(interval.is_some(), Ordering::Relaxed);
        over
    }
}

impl fmt::Display for LockHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(at) => write!(f, "{}:{}", at.file(), at.line()),
            Self::Input { kind, bytes: 0 } => f.write_str(kind),
            Self::Input { kind, bytes } => write!(f, "{kind} ({bytes} bytes)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_warning_names_the_longest_hold_of_its_interval_and_counts_the_others() {
        let held = HoldTimes::default();
        let start = Instant::now();
        let note = |(at_ms, took_ms, kind)| {
            let hold = LockHold {
                took: Duration::from_millis(took_ms),
                by: LockHolder::Input { kind, bytes: 0 },
                writes: true,
            };
            let LongHoldWindow { longest, left_out, .. } = held.record(hold, start + Duration::from_millis(at_ms))?;
            Some(format!("at {at_ms}: {} ms by {}, {left_out} left out", longest.took.as_millis(), longest.by))
        };
        let first = [(0, 11, "a"), (200, 170, "b"), (300, 1, "c"), (999, 20, "d"), (1_000, 1, "e")];
        let second = [(2_500, 1, "f"), (3_000, 12, "g"), (3_999, 1, "h"), (4_000, 1, "i"), (9_000, 1, "j")];
        let warnings = Vec::from_iter(first.into_iter().chain(second).filter_map(note));
        assert_eq!(warnings, ["at 1000: 170 ms by b, 2 left out", "at 4000: 12 ms by g, 0 left out"]);
    }
}

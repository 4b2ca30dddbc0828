//! Backpressure for writes, and pacing for background work.
//!
//! If the flushes to the store fall too far behind the write-ahead log, commits stop. Writers are slowed down gradually
//! before that, as in RocksDB, so that the last part of the log stays free for lease renewals and votes. Background
//! work pauses while clients write.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use folkmoot_fleet::write::WriteError;

/// Writers get the remaining room at a rate that would fill it in the time of one flush, but at least in this time.
const FILL_TIME_MIN: Duration = Duration::from_millis(250);
/// A waiting writer looks at the backlog again after this time.
const RECHECK: Duration = Duration::from_millis(5);
/// Timers are not more exact than this. Shorter delays add up until they reach it.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// After this time, a waiting write is refused. The watchdog gives a disk as long.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Background work pauses if clients have written within this time.
const BUSY_FOR: Duration = Duration::from_millis(10);
/// The maximum length of such a pause. A shutdown can wait for it.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The pause after one of the small portions into which the archive cuts its work.
const PORTION_PAUSE: Duration = Duration::from_micros(500);

/// Slows writers down as the backlog of unflushed changes grows, and makes background work pause while clients write.
#[derive(Debug)]
pub(crate) struct Backpressure {
    /// Above this backlog, writers are slowed down.
    slow_bytes: usize,
    /// At this backlog, writers wait. Commits stop a little later.
    stop_bytes: usize,
    backlog_bytes: AtomicUsize,
    /// Writers queue for this lock, which is fair. It holds the time until which earlier writes have used the rate.
    used_until: tokio::sync::Mutex<Instant>,
    started: Instant,
    /// Clients count as busy until this time after `started`. It has no lock, because background threads read it, and
    /// may lose their core at any moment.
    busy_until_us: AtomicU64,
    /// The time of the last flush, or of the running one if that is longer.
    flush_ms: AtomicU64,
    delayed_us: AtomicU64,
}

impl Backpressure {
    pub fn new(flush_bytes: usize) -> Self {
        Self {
            slow_bytes: flush_bytes / 2,
            stop_bytes: 2 * flush_bytes - flush_bytes / 4,
            backlog_bytes: AtomicUsize::new(0),
            used_until: Instant::now().into(),
            started: Instant::now(),
            busy_until_us: AtomicU64::new(0),
            flush_ms: AtomicU64::new(0),
            delayed_us: AtomicU64::new(0),
        }
    }

    pub fn record_backlog(&self, bytes: usize) {
        self.backlog_bytes.store(bytes, Relaxed);
    }

    /// The size of the changes that wait for the disk, up to the size at which writers stop.
    pub fn backlog_bytes(&self) -> usize {
        self.backlog_bytes.load(Relaxed).min(self.stop_bytes)
    }

    pub fn record_flush_running(&self, so_far: Duration) {
        self.flush_ms.fetch_max(so_far.as_millis() as u64, Relaxed);
    }

    pub fn record_flush_ended(&self, took: Duration) {
        self.flush_ms.store(took.as_millis() as u64, Relaxed);
    }

    /// True if the store can pause without delaying a writer.
    pub fn is_low(&self) -> bool {
        self.backlog_bytes.load(Relaxed) < self.slow_bytes - self.slow_bytes / 4
    }

    /// Waits until the log has room for a write of this size.
    pub async fn admit(&self, bytes: usize) -> Result<(), WriteError> {
        self.busy_until_us.store((self.started.elapsed() + BUSY_FOR).as_micros() as u64, Relaxed);
        if self.backlog_bytes.load(Relaxed) <= self.slow_bytes {
            return Ok(());
        }
        let busy = |_| WriteError::Busy { detail: "the store is far behind the writes".to_owned() };
        tokio::time::timeout(WAIT_MAX, self.wait(bytes)).await.map_err(busy)
    }

    async fn wait(&self, bytes: usize) {
        let mut used_until = self.used_until.lock().await;
        // Time without writes gives almost no credit.
        let start = (*used_until).max(Instant::now() - DELAY_MIN);
        loop {
            let end = start + self.delay(bytes);
            let now = Instant::now();
            if end < now + DELAY_MIN {
                *used_until = end;
                return;
            }
            tokio::time::sleep((end - now).min(RECHECK)).await;
            self.delayed_us.fetch_add(now.elapsed().as_micros() as u64, Relaxed);
        }
    }

    /// The time that a write of this size costs now. It rises from zero until no writer can wait that long.
    fn delay(&self, bytes: usize) -> Duration {
        let backlog = self.backlog_bytes.load(Relaxed).clamp(self.slow_bytes, self.stop_bytes);
        let fill = (backlog - self.slow_bytes) as f64 / (self.stop_bytes - self.slow_bytes) as f64;
        let fill_time = Duration::from_millis(self.flush_ms.load(Relaxed)).max(FILL_TIME_MIN);
        match self.stop_bytes - backlog {
            0 => 2 * WAIT_MAX,
            room => fill_time.mul_f64(fill * bytes as f64 / room as f64),
        }
    }

    /// The total time in which writers were held back.
    pub fn total_delay(&self) -> Duration {
        Duration::from_micros(self.delayed_us.load(Relaxed))
    }

    /// Call this after a portion of background work, without any lock. While clients write, the thread then sleeps for
    /// as long as it has worked.
    pub fn throttle_background(&self, worked: Duration) {
        if self.started.elapsed() < Duration::from_micros(self.busy_until_us.load(Relaxed)) {
            std::thread::sleep(worked.min(PAUSE_MAX));
        }
    }

    /// Like [`Backpressure::throttle_background`], for a portion of a fixed size. The pause does not grow while the
    /// cores are busy.
    pub fn pause_background(&self) {
        self.throttle_background(PORTION_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[test]
    fn the_delay_rises_with_the_backlog_and_stops_writers_before_the_log_does() {
        let pressure = Backpressure::new(8 << 20);
        let delays = [4, 5, 8, 11, 13, 14].map(|mib| {
            pressure.record_backlog(mib << 20);
            pressure.delay(1_000)
        });
        assert!(delays.is_sorted_by(|a, b| a < b), "{delays:?}");
        assert!(delays[0].is_zero() && delays[4] < DELAY_MIN && delays[5] > WAIT_MAX, "{delays:?}");
        pressure.record_backlog(8 << 20);
        pressure.record_flush_running(10 * FILL_TIME_MIN);
        assert!(pressure.delay(1_000) > 9 * delays[2], "a slow store gets fewer writes");
    }

    #[tokio::test]
    async fn a_stopped_writer_continues_when_the_flush_ends() {
        let pressure = Backpressure::new(8 << 20);
        pressure.record_backlog(usize::MAX);
        let mut write = pin!(pressure.admit(100));
        assert!(poll!(&mut write).is_pending());
        pressure.record_backlog(0);
        assert_eq!(write.await, Ok(()));
        assert!(!pressure.total_delay().is_zero());
    }
}

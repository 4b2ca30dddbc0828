//! Tells a stall of the machine from a stall of the measured system.
//!
//! At a fixed rate, requests keep arriving during a stall, so one stall of 0.1 s decides the 99th percentile of a whole
//! turn. At the highest rate it delays only the 64 requests that are on their way, and the percentile hides it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The systems sync thousands of times a second, so the probe adds little.
const PROBE_EVERY: Duration = Duration::from_millis(20);
const SECTOR: [u8; 512] = [0; 512];

/// A thread that shares nothing with the measured system but the machine. It syncs one sector again and again.
#[derive(Debug)]
pub(super) struct PauseProbe {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<io::Result<Duration>>,
}

impl PauseProbe {
    pub fn start(dir: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(dir)?;
        // Only the first write allocates a block.
        sync_sector(&file)?;
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || longest_pause(&stopped, || sync_sector(&file)));
        Ok(Self { stop, thread })
    }

    /// The longest time for which the probe had to wait for the disk or for a core.
    pub fn finish(self) -> io::Result<Duration> {
        drop(self.stop);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn longest_pause(stopped: &mpsc::Receiver<()>, mut probe: impl FnMut() -> io::Result<()>) -> io::Result<Duration> {
    let mut longest = Duration::ZERO;
    loop {
        let due = Instant::now() + PROBE_EVERY;
        let is_last = stopped.recv_timeout(PROBE_EVERY) != Err(RecvTimeoutError::Timeout);
        let began = due.min(Instant::now());
        probe()?;
        longest = longest.max(began.elapsed());
        if is_last {
            return Ok(longest);
        }
    }
}

fn sync_sector(file: &File) -> io::Result<()> {
    file.write_all_at(&SECTOR, 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_sync_among_quick_ones_is_the_result() {
        let slow = Duration::from_millis(60);
        let (stop, stopped) = mpsc::channel();
        let mut syncs = [Duration::ZERO, slow, Duration::ZERO].into_iter();
        let probe = || {
            match syncs.next() {
                Some(takes) => thread::sleep(takes),
                None => stop.send(()).unwrap(),
            }
            Ok(())
        };
        assert!(longest_pause(&stopped, probe).unwrap() >= slow);
    }
}

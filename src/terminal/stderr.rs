//! Writes log lines to stderr on a thread of its own.
//!
//! A full pipe or a paused terminal accepts no more output. In that case, this module drops log lines and counts them.
//! The node keeps running.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use tracing::Level;

use crate::json_log::{self, Record};

/// The maximum number of lines that wait to be written.
const LINES_MAX: usize = 4_096;
/// The maximum time to wait for unwritten lines when the process ends.
const FLUSH_WAIT: Duration = Duration::from_secs(1);
/// A log file is rotated when it has this size.
const FILE_BYTES_MAX: u64 = 4 << 20;

static FILE: OnceLock<PathBuf> = OnceLock::new();
static QUEUE: OnceLock<SyncSender<Job>> = OnceLock::new();
static LOST: AtomicU64 = AtomicU64::new(0);

enum Job {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// Treats each write as one line, and never waits.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if queue().try_send(Job::Line(line.to_vec())).is_err() {
            LOST.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until all lines are written, but at most a second. Call this at the end of the process.
pub fn flush() {
    let (done, written) = sync_channel(1);
    if QUEUE.get().is_some_and(|queue| queue.try_send(Job::Flush(done)).is_ok()) {
        let _ = written.recv_timeout(FLUSH_WAIT);
    }
}

/// Limits the size of the file that stderr appends to. Without a service manager, nobody else does this.
pub fn rotate(path: &Path) {
    rotate_if_full(FILE.get_or_init(|| path.to_owned()));
}

/// Moves the lines to `PATH.old`. It copies and empties the file, because stderr would follow a rename.
fn rotate_if_full(path: &Path) {
    if path.metadata().is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
        // If the disk is full, the copy fails. Emptying the file then frees space.
        let _ = std::fs::copy(path, path.with_added_extension("old"));
        let _ = OpenOptions::new().write(true).truncate(true).open(path);
    }
}

fn queue() -> &'static SyncSender<Job> {
    QUEUE.get_or_init(|| {
        let (queue, jobs) = sync_channel(LINES_MAX);
        // If the thread cannot start, all lines count as lost.
        let _ = thread::Builder::new().name("stderr".to_owned()).spawn(move || write_all(&jobs, io::stderr()));
        queue
    })
}

/// Ignores errors: the reader of stderr may have closed the pipe.
fn write_all(jobs: &Receiver<Job>, mut to: impl Write) {
    for job in jobs {
        if let Some(path) = FILE.get() {
            rotate_if_full(path);
        }
        match job {
            Job::Line(line) => _ = to.write_all(&line),
            Job::Flush(done) => _ = done.try_send(()),
        }
        let lost = LOST.swap(0, Ordering::Relaxed);
        if lost > 0 {
            let text = format!("{lost} log lines were lost because nobody read them");
            let line =
                if json_log::is_on() { Record::new(Level::WARN, &text).line() } else { format!("folkmoot: {text}\n") };
            let _ = to.write_all(line.as_bytes());
        }
    }
}

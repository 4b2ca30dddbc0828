//! Checks the files of a running node between two flushes. The node answers from its memory, so it would otherwise find
//! a deleted file or a damaged store only at its next start. By then it has lost the memory that could repair them.

use std::time::{Duration, Instant, SystemTime};

use folkmoot_core::engine::Replica;

use super::handle::Runtime;
use super::watchdog::DiskOperation;
use crate::store::{DataDir, Store, StoreError};

/// A thread of the disk that has had no work for this long checks that its files are still there.
pub(super) const CHECK_FILES_EVERY: Duration = Duration::from_secs(5);
/// The time between two readings of the whole store.
const VERIFY_EVERY: Duration = Duration::from_secs(24 * 3_600);
/// The pause after a reading that had to give way to writers.
const VERIFY_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// Knows when the whole store must be read next.
#[derive(Debug)]
pub(super) struct Scrubber {
    verify_at: Instant,
    /// When the store had been modified at the previous check. `None` if the node has written to it since.
    modified: Option<SystemTime>,
}

impl Scrubber {
    /// The start has just read the whole store.
    pub fn new() -> Self {
        Self { verify_at: Instant::now() + VERIFY_EVERY, modified: None }
    }

    /// Call this each time that the store thread has finished its work.
    pub fn on_written(&mut self, store: &Store, dir: &DataDir) {
        self.modified = None;
        keep_small_files(store, dir);
    }

    /// Call this when no flush has come for [`CHECK_FILES_EVERY`].
    pub fn on_idle(&mut self, node: &Runtime, store: &mut Store, dir: &DataDir) {
        if node.is_stopping() {
            return;
        }
        keep_small_files(store, dir);
        // The node is already trying to get out of these.
        if node.rewrites.has_damage() || node.disk_failure().is_some() {
            return;
        }
        match store.check_files().and_then(|()| self.verify_if_due(node, store)) {
            Ok(()) => {}
            Err(error) if error.is_damage() => {
                let _ = node.with_replica(|replica, now| node.rewrites.start_after(&error, node, replica, now));
            }
            // If the problem lasts, the flush fails too. That raises the alert, and makes the node refuse writes.
            Err(_) => _ = node.with_replica(Replica::flush_store),
        }
    }

    /// Reads the whole store once a day, and whenever another program has written to it.
    fn verify_if_due(&mut self, node: &Runtime, store: &mut Store) -> Result<(), StoreError> {
        let modified = store.modified();
        if std::mem::replace(&mut self.modified, modified).is_some_and(|before| Some(before) != modified) {
            self.verify_at = Instant::now();
        }
        // The backend needs space to open again.
        if Instant::now() < self.verify_at || node.disk_shortage().is_some() {
            return Ok(());
        }
        let may_go_on = || node.pressure.is_low() && !node.is_stopping();
        let bytes = usize::try_from(store.file_bytes()).unwrap_or(usize::MAX);
        let is_complete = node.watchdog.run_timed(DiskOperation::Flush, bytes, || store.verify(may_go_on));
        let pause = if matches!(is_complete, Ok(true)) { VERIFY_EVERY } else { VERIFY_RETRY_AFTER };
        self.verify_at = Instant::now() + pause;
        self.modified = None;
        is_complete.map(drop)
    }
}

fn keep_small_files(store: &Store, dir: &DataDir) {
    // Without the store's directory, the path may belong to another node by now.
    let is_own_dir = store.check_files().err().is_none_or(|error| error.is_damage());
    if is_own_dir && let Err(error) = dir.keep_small_files() {
        tracing::error!(%error, "a file in the data directory was deleted, and the node cannot write it again");
    }
}

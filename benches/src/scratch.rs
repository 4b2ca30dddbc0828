//! A temporary directory for the data of the processes that a benchmark starts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use folkmoot_lab::cluster::directory;
use folkmoot_terminal::exit::Error;
use tempfile::TempDir;

/// A killed process can still create files for a moment. So the removal is repeated, for up to 5 s.
const REMOVE_TRIES_MAX: usize = 500;
const REMOVE_PAUSE: Duration = Duration::from_millis(10);

/// Dropping this value removes the directory. Drop the processes first, and measure nothing afterwards: a disk that
/// discards the blocks delays each sync for a long time.
#[derive(Debug)]
pub struct Scratch(TempDir);

impl Scratch {
    /// Creates a new directory in `parent`, or in the system's temporary directory.
    pub fn new(parent: Option<PathBuf>) -> Result<Self, Error> {
        let (parent, _) = directory(Some(parent.unwrap_or_else(std::env::temp_dir)))?;
        let failed = |error| Error::Failed(format!("cannot create a directory in {}: {error}", parent.display()));
        tempfile::Builder::new().prefix("folkmoot-").tempdir_in(&parent).map(Self).map_err(failed)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

/// Waits until the disks have what earlier measurements left in the cache. Otherwise it delays the next syncs.
pub fn settle() {
    rustix::fs::sync();
}

impl Drop for Scratch {
    fn drop(&mut self) {
        for _ in 0..REMOVE_TRIES_MAX {
            if std::fs::remove_dir_all(self.path()).is_ok() || !self.path().exists() {
                return;
            }
            std::thread::sleep(REMOVE_PAUSE);
        }
    }
}

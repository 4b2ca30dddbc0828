//! Remembers when a check of this node's instances last passed, so that the next start knows for how long nobody has
//! checked them. The documents cannot tell, because an unchanged result is not written again.
//!
//! The record is the modification time of an empty file. It is never synced: a kill of the node does not lose it, and
//! after a power cut, all results are from before the boot anyway.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const FILE: &str = "checked";

/// The file with the time of the last passed check. A node without a data directory has none.
#[derive(Clone, Debug)]
pub(super) struct LastPass(Option<PathBuf>);

impl LastPass {
    pub fn new(data_dir: Option<&Path>) -> Self {
        Self(data_dir.map(|dir| dir.join(FILE)))
    }

    /// The time since the last pass. `None` without a record.
    pub fn elapsed(&self) -> Option<Duration> {
        let modified = fs::metadata(self.0.as_ref()?).ok()?.modified().ok()?;
        // If the clock was set back, any time may have passed.
        Some(modified.elapsed().unwrap_or(Duration::MAX))
    }

    pub fn record(&self) -> io::Result<()> {
        let Some(path) = &self.0 else { return Ok(()) };
        File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?.set_modified(SystemTime::now())
    }
}

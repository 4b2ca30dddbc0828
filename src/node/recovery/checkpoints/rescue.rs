//! Makes a checkpoint from a store whose log is damaged.
//!
//! The node must not continue on such a store. The lost records may contain its promises as a voter, so it could grant
//! a lock twice. A restore of the checkpoint starts a new cluster, with new voters and higher fencing tokens.

use std::path::{Path, PathBuf};

use folkmoot_core::engine::checkpoint::CheckpointSnapshot;
use folkmoot_core::engine::disk::replay::LogReplay;
use folkmoot_core::engine::rows::log::intact_prefix;

use crate::RunError;
use crate::runtime::handle::wall_ms;
use crate::runtime::open::read_store;
use crate::store::{self, Cipher, DataDir, LogDir, OpenError};

/// What could be rescued from a store whose write-ahead log is damaged: a snapshot of the readable state, and how many
/// commits it lacks at least.
#[derive(Debug)]
pub struct RescuedStore {
    /// The state that could be read.
    pub snapshot: CheckpointSnapshot,
    /// The snapshot lacks at least this many acknowledged commits. `None` if the watermark of the log is damaged.
    pub lost_commits: Option<u64>,
    /// False if the store never got the data of its cluster.
    pub has_data: bool,
    /// The damaged store that the rescued store has replaced.
    pub replaced: Option<PathBuf>,
}

/// Reads the store in `dir`, and its log up to the first damage that cannot be corrected. Changes nothing in `dir`.
/// The parent of `dir` must be the data directory. `key` is the encryption key of the node.
pub fn rescue(dir: &Path, key: Option<&[u8; 32]>) -> Result<RescuedStore, RunError> {
    let shown = dir.display();
    let unusable = |cause: &dyn std::fmt::Display| {
        RunError::Integrity(format!("{shown} cannot be rescued ({cause}): restore the last checkpoint instead"))
    };
    let unopened = |error| match error {
        OpenError::Damaged { reason } => unusable(&reason),
        error => RunError::Failed(error.to_string()),
    };
    let no_store =
        || RunError::Settings(format!("{shown} is not a store: name DATA_DIR/store or DATA_DIR/store.damaged-…"));
    let dir = dir.canonicalize().ok().filter(|dir| dir.join("FORMAT").exists()).ok_or_else(no_store)?;
    let kind = store::read_format(&dir).map_err(unopened)?.ok_or_else(no_store)?.kind;
    let data_dir = DataDir::lock(dir.parent().ok_or_else(no_store)?, key.map(Cipher::new).as_ref())?;
    let copy = store::open_copy(&dir, kind, data_dir.cipher()).map_err(unopened)?;
    let mut replay = read_store(&copy.0).map_err(|error| unopened(error.into()))?;
    let log = LogDir::of(&dir, data_dir.cipher());
    let flushed = replay.first_needed_file().saturating_sub(1);
    replay_until_damage(&mut replay, &log);
    let loaded = replay.finish(0).map_err(|error| unusable(&error))?;
    let lost_commits = log.read_watermark().map(|durable| durable.saturating_sub(flushed + loaded.log.replayed));
    let has_data = loaded.has_data();
    let snapshot =
        CheckpointSnapshot::of_store(loaded, "rescue", wall_ms()).map_err(|_| unusable(&"it has no data"))?;
    let replaced = store::quarantined_stores(data_dir.path()).into_iter().take_while(|damaged| *damaged != dir).last();
    Ok(RescuedStore { snapshot, lost_commits, has_data, replaced })
}

/// The replay refuses a file if earlier records are missing. So it never applies a record that follows a lost one.
fn replay_until_damage(replay: &mut LogReplay, log: &LogDir) {
    let needed_from = replay.first_needed_file();
    for first in log.file_numbers().unwrap_or_default().into_iter().filter(|first| *first >= needed_from) {
        if !log.read(first).is_ok_and(|file| replay.apply_file_with(first, &intact_prefix(&file), log.cipher()).is_ok())
        {
            return;
        }
    }
}

//! Makes a checkpoint from whatever is readable in a data directory.
//!
//! If the store and its log are complete, the checkpoint is a copy of them. Otherwise the rescue also reads the newest
//! checkpoint and the history, and [joins](Remains::rescue) all four.
//!
//! The node must not continue on such a state. The lost records may contain its promises as a voter, so it could grant
//! a lock twice, and its peers would take each lost value for a deleted one. A restore of the checkpoint starts a new
//! cluster, with new voters and higher fencing tokens.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use folkmoot_core::clock::ClusterId;
use folkmoot_core::engine::checkpoint::{Checkpoint, CheckpointSnapshot, DamagedStore, Remains, RescueLosses};
use folkmoot_core::engine::members::gate::FEATURE_LEVEL;
use folkmoot_core::engine::rows::keys::{CLUSTER, POSITION};
use folkmoot_core::engine::rows::log::{LogFileContents, LogFileHeader, intact_prefix};
use folkmoot_core::history::archive::{ArchiveError, ArchiveFiles};

use super::source::Source;
use crate::RunError;
use crate::runtime::handle::wall_ms;
use crate::store::{self, CheckpointKeys, Cipher, DataDir, HistoryDir, LogDir, OpenError, ReadableRows, StoreCopy};

/// What could be rescued from a data directory, and what is known to be lost.
#[derive(Debug)]
pub struct RescuedStore {
    /// The state that could be read.
    pub snapshot: CheckpointSnapshot,
    /// At least this many acknowledged commits of the log are unreadable. `None` if the damage hides where the data
    /// ended.
    pub lost_commits: Option<u64>,
    /// False if the store never got the data of its cluster.
    pub has_data: bool,
    /// The damaged store that the rescued store has replaced.
    pub replaced: Option<PathBuf>,
    /// `None` if the store and its log were complete.
    pub reassembly: Option<Reassembly>,
}

/// Describes a state that a rescue has put together from several sources.
#[derive(Debug)]
pub struct Reassembly {
    /// One sentence about each source.
    pub sources: Vec<String>,
    /// What the state may lack.
    pub losses: RescueLosses,
}

/// Reads the store in `dir`, which may be gone, and if necessary the history and the checkpoints beside it. Changes
/// none of them. The parent of `dir` must be the data directory. `key` is the encryption key of the node.
pub async fn rescue(dir: &Path, key: Option<&[u8; 32]>) -> Result<RescuedStore, RunError> {
    let (data_dir, dir) = find_data_dir(dir).ok_or_else(|| {
        RunError::Settings(format!("{} is not a store: name DATA_DIR/store or DATA_DIR/store.damaged-…", dir.display()))
    })?;
    let user_key = key.map(Cipher::new);
    let data_dir = DataDir::lock(&data_dir, user_key.as_ref())?;
    store::remove_temporary_files(data_dir.path());
    let copy = StoreCopy::of(&dir, data_dir.cipher()).map_err(|error| match error {
        OpenError::Full { cause } => RunError::Failed(format!(
            "the disk is too full for a temporary copy of the store ({cause}). Free some space, or copy the whole data \
             directory to a larger disk, and rescue it there"
        )),
        error => RunError::Failed(error.to_string()),
    })?;
    let rows = copy.read_rows();
    let log = copy.log();
    let replaced = store::quarantined_stores(data_dir.path()).into_iter().take_while(|damaged| *damaged != dir).last();
    let stored_cluster = rows.meta.rows.get(CLUSTER).and_then(|id| id.as_slice().try_into().ok()).map(ClusterId);
    let position = rows.meta.rows.get(POSITION).and_then(|row| LogFileHeader::decode(row).ok());
    let loaded = rows.load(Some(&log)).or_else(|| rows.load(None)).filter(|loaded| loaded.cluster.is_some());

    let mut remains = Remains::default();
    let replayed = loaded.as_ref().map_or(0, |loaded| loaded.log.replayed);
    let records = add_log(&mut remains, &log, stored_cluster, position.map_or(0, |it| it.first), replayed);
    let lost_commits = position
        .zip(log.read_watermark())
        .filter(|_| rows.is_current && (loaded.is_some() || rows.meta.is_whole))
        .map(|(position, durable)| durable.saturating_add(1).saturating_sub(position.first + records.usable));
    let mut sources = Vec::new();
    match loaded {
        Some(loaded) if lost_commits == Some(0) && records.readable == replayed => {
            let has_data = loaded.has_data() || !rows.quarantine.is_whole;
            let mut snapshot =
                CheckpointSnapshot::of_store(loaded, "rescue", wall_ms()).map_err(|_| nothing_left(&dir))?;
            if !rows.quarantine.is_whole {
                // The row with the feature level may be lost.
                snapshot.header.required_level = FEATURE_LEVEL;
            }
            return Ok(RescuedStore { snapshot, lost_commits, has_data, replaced, reassembly: None });
        }
        Some(loaded) => {
            sources.push("the store is readable, but may lack the newest writes".to_owned());
            remains.add_store(loaded).map_err(failed)?;
        }
        None if rows.cells.is_empty() && rows.meta.rows.is_empty() => {
            let other = replaced.as_ref().map(|other| format!(". Rescue {} too, which may have more", other.display()));
            sources.push(format!("nothing in the store is readable{}", other.unwrap_or_default()));
        }
        None => {
            sources.push(format!("the store is damaged. It has {} readable pages of documents", rows.cells.len()));
            let ReadableRows { meta, ballots, cells, holes, .. } = rows;
            let is_meta_whole = meta.is_whole;
            remains.add_damaged_store(DamagedStore {
                meta: meta.rows,
                is_meta_whole,
                cells,
                holes,
                ballots: ballots.rows,
            });
        }
    }
    sources.push(format!("the log has {} readable commits after the store's last flush", records.readable));

    // A forgotten node has set all three folders aside, with the same suffix.
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let suffix = name.strip_prefix("store").filter(|suffix| suffix.starts_with(".forgotten-")).unwrap_or_default();
    let noted_cluster = data_dir.noted_cluster();
    let mut cluster = records.cluster.or(noted_cluster);
    if suffix.is_empty() && noted_cluster.is_some() && noted_cluster != cluster {
        sources.push("the history belongs to another cluster".to_owned());
    } else {
        let files = HistoryDir::at(data_dir.path().join(format!("history{suffix}")), data_dir.cipher());
        sources.push(add_history(&mut remains, files));
    }
    let keys = CheckpointKeys::new(user_key, data_dir.cipher());
    match newest_checkpoint(&data_dir.path().join(format!("checkpoints{suffix}")), &keys, cluster).await {
        Some(checkpoint) => {
            sources.push(format!("the newest intact checkpoint is {}", checkpoint.header().id));
            cluster = Some(checkpoint.header().cluster);
            remains.add_checkpoint(&checkpoint).map_err(failed)?;
        }
        None => sources.push("the data directory has no intact checkpoint".to_owned()),
    }
    let cluster = cluster.unwrap_or_else(|| ClusterId(rand::random()));
    let (snapshot, losses) = remains.rescue(cluster, wall_ms()).map_err(failed)?.ok_or_else(|| nothing_left(&dir))?;
    let reassembly = Some(Reassembly { sources, losses });
    Ok(RescuedStore { snapshot, lost_commits, has_data: true, replaced, reassembly })
}

/// The data directory, and the store in it. The store may be a link to another disk, so only its parent is resolved.
fn find_data_dir(store: &Path) -> Option<(PathBuf, PathBuf)> {
    let store = std::path::absolute(store).ok()?;
    let data_dir = store.parent()?.canonicalize().ok()?;
    let name = store.file_name()?;
    let store = data_dir.join(name);
    let is_named_so = name == "store" || name.to_string_lossy().starts_with("store.") && store.is_dir();
    let has_had_node = ["lock", "node.key", "history"].iter().any(|file| data_dir.join(file).exists());
    (store.join("FORMAT").exists() || is_named_so && has_had_node).then_some((data_dir, store))
}

/// Counts the records of the log that the store lacks.
struct LogRecords {
    readable: u64,
    /// The readable records of which the rescue can use everything.
    usable: u64,
    /// The cluster that the store or its log names.
    cluster: Option<ClusterId>,
}

/// Adds all readable records, even those behind damage. The store lacks the files from `needed_from` on, and has got
/// the first `replayed` of their records in a replay.
fn add_log(
    remains: &mut Remains,
    log: &LogDir,
    cluster: Option<ClusterId>,
    needed_from: u64,
    replayed: u64,
) -> LogRecords {
    let mut counts = LogRecords { readable: 0, usable: 0, cluster };
    for first in log.file_numbers().unwrap_or_default() {
        let mut file = log.read(first).unwrap_or_default();
        let corrected = intact_prefix(&file);
        file[..corrected.len()].copy_from_slice(&corrected);
        let contents = LogFileContents::read_with(first, &file, log.cipher());
        if let Some(named) = contents.header.and_then(|header| header.cluster)
            && *counts.cluster.get_or_insert(named) != named
        {
            continue;
        }
        for record in &contents.records {
            let is_whole = remains.add_log_record(record);
            if first >= needed_from {
                counts.usable += u64::from(is_whole || counts.readable < replayed);
                counts.readable += 1;
            }
        }
    }
    counts
}

/// Returns a sentence for the report.
fn add_history(remains: &mut Remains, dir: HistoryDir) -> String {
    let files: Arc<dyn ArchiveFiles> = Arc::new(ReadOnlyHistory(dir));
    match files.list().and_then(|listed| Ok((listed.len(), remains.add_history(&files)?))) {
        Ok((0, _)) => "the data directory has no history".to_owned(),
        Ok((_, 0)) => "all files of the history are intact".to_owned(),
        Ok((all, damaged)) => format!("the history has damage in {damaged} of its {all} file(s)"),
        Err(error) => error.to_string(),
    }
}

/// Keeps the archive from setting a damaged file aside, which a second rescue would then miss.
#[derive(Debug)]
struct ReadOnlyHistory(HistoryDir);

impl ArchiveFiles for ReadOnlyHistory {
    fn list(&self) -> Result<Vec<(u64, usize)>, ArchiveError> {
        self.0.list()
    }

    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>, ArchiveError> {
        self.0.read(name, offset, len)
    }

    fn append(&self, _: u64, _: &[u8]) -> Result<(), ArchiveError> {
        Err(ArchiveError::Unavailable)
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), ArchiveError> {
        Err(ArchiveError::Unavailable)
    }

    fn delete(&self, _: u64) {}
}

/// Unlike a restore, a rescue may fall back to an older checkpoint, because it reports what is missing.
async fn newest_checkpoint(dir: &Path, keys: &CheckpointKeys, cluster: Option<ClusterId>) -> Option<Checkpoint> {
    let open = |location: &str| Source::open(location).ok().map(|source| source.with_keys(keys.clone()));
    let all = open(dir.to_str().filter(|_| dir.is_dir())?)?;
    let mut views = all.list().await.ok()?;
    // The list lacks the changes that were shipped after the last checkpoint.
    if let Ok(newest) = all.describe().await
        && views.first() != Some(&newest)
    {
        views.insert(0, newest);
    }
    for view in views.iter().filter(|view| cluster.is_none_or(|cluster| view.cluster == cluster.to_string())) {
        if let Ok((_, checkpoint)) = open(&view.file)?.load().await {
            return Some(checkpoint);
        }
    }
    None
}

fn nothing_left(dir: &Path) -> RunError {
    RunError::Integrity(format!(
        "no data is readable in {}, or in the history and the checkpoints beside it. If the node has saved its \
         checkpoints elsewhere, give its `checkpoint_to` to `folkmoot run --data-dir NEW_DIR --restore`",
        dir.display()
    ))
}

fn failed(error: ArchiveError) -> RunError {
    RunError::Integrity(format!(
        "the rescue has failed ({error}). Check the disk and try again, or restore the last checkpoint instead"
    ))
}

//! Opens a data directory. Checks the whole store, replays its log, and moves a damaged store aside.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use folkmoot_contract::base::shell;
use folkmoot_core::clock::{ClusterId, NodeId, ReplicaId};
use folkmoot_core::engine::disk::replay::LogReplay;
use folkmoot_core::engine::disk::salvage::{Salvage, SalvagedRowCounts, StoreLoss};
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::rows::persist::{StoreTree, WriteBatch};
use folkmoot_core::engine::{LoadError, LoadedDocuments, LoadedStore, PageReader, StoreLoader};

use super::startup::RunError;
use crate::store::{
    self, Cipher, DataDir, LogDir, LogWriter, OpenError, SalvageCounts, Store, StoreError, StoreKind, WriteEffect,
    durable,
};

/// The maximum number of bytes to recover from one tree of a damaged store.
const SALVAGED_BYTES_MAX: usize = 256 << 20;

/// This empty file marks a store that was set aside because its writes were discarded. They must not be recovered.
const DISCARDED: &str = "DISCARDED";

/// This empty file marks a store that was set aside. The node deletes the file when it has copied the cluster id and
/// the audit into the new store.
const UNREAD: &str = "UNREAD";

/// Each start reads the logs of at most this many damaged stores. A log usually has a few MiB.
const DAMAGED_LOGS_MAX: usize = 8;

/// A start passes documents from one thread to the other in groups of this size, and at most this many groups wait.
const GROUP_DOCUMENTS: usize = 1_024;
const GROUPS_MAX: usize = 64;

/// The result of opening a data directory: the store with its write-ahead log, and the state that was loaded from them.
/// The store is either the intact old one, or a new one that replaces a damaged store.
pub(crate) struct OpenedStore {
    /// `None` if the node keeps everything in memory.
    pub store: Option<(Store, LogWriter)>,
    pub loaded: LoadedStore,
    /// The new path of the damaged store.
    pub set_aside: Option<PathBuf>,
}

impl std::fmt::Debug for OpenedStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened").field("set_aside", &self.set_aside).finish_non_exhaustive()
    }
}

enum LoadFailure {
    Damaged(String),
    Fatal(RunError),
}

/// Refuses a data directory of another version. Call this before anything writes into the directory.
pub(crate) fn check_format(data_dir: &Path) -> Result<(), RunError> {
    match store::format_of(data_dir) {
        Err(error @ (OpenError::NewerFormat { .. } | OpenError::OlderFormat { .. })) => {
            Err(RunError::Denied(error.to_string()))
        }
        _ => Ok(()),
    }
}

/// Refuses a data directory whose store is gone. Call this before [`open`] creates a new store, unless peers or a
/// checkpoint will provide the data.
pub(crate) fn check_store_is_not_lost(data_dir: &DataDir) -> Result<(), RunError> {
    // Older versions have not noted their cluster. The history begins only after the store was created.
    let has_history =
        || std::fs::read_dir(data_dir.path().join("history")).is_ok_and(|mut files| files.next().is_some());
    let is_lost =
        matches!(store::format_of(data_dir.path()), Ok(None)) && (data_dir.has_had_cluster() || has_history());
    if is_lost { Err(lost_store_error(data_dir.path())) } else { Ok(()) }
}

pub(crate) fn lost_store_error(data_dir: &Path) -> RunError {
    RunError::Denied(format!(
        "this node has had data, but its store is empty or gone: {0}/store. If you have moved that folder, put it \
         back. {1}. To begin without the data, use an empty --data-dir",
        data_dir.display(),
        recovery_advice(data_dir)
    ))
}

/// For a former member that starts with an empty store, and has peers to ask.
pub(crate) fn warn_of_empty_store(data_dir: &Path) {
    tracing::warn!(
        "this node has had data, but its store is empty. It waits for a member, and creates no new cluster. {}. To \
         begin without the data, use an empty --data-dir",
        rescue_advice(data_dir)
    );
}

fn recovery_advice(data_dir: &Path) -> String {
    format!(
        "To rebuild the store from the cluster, start this node with --join and the join string that `folkmoot invite` \
         prints on another member. {}",
        rescue_advice(data_dir)
    )
}

fn rescue_advice(data_dir: &Path) -> String {
    format!(
        "If no other member has the data, save what is left with `folkmoot checkpoint rescue {} FILE`. Then start a \
         new cluster with `folkmoot run --data-dir NEW_DIR --restore FILE`",
        shell::path(data_dir.join("store"))
    )
}

/// `can_rebuild` is true if peers can provide the state. Without peers, a damaged store stays in place and the node
/// does not start. An empty store would make the data look deleted.
pub(crate) fn open(
    data_dir: &DataDir,
    kind: StoreKind,
    node: &NodeId,
    can_rebuild: bool,
) -> Result<OpenedStore, RunError> {
    let dir = data_dir.path();
    let cipher = data_dir.cipher();
    store::remove_temporary_files(dir);
    let repaired = store::repair_derived_files(dir, cipher).map_err(LoadFailure::from);
    let opened = match repaired.and_then(|()| open_and_load(data_dir, kind, &WriteBatch::default())) {
        // With peers, a rebuild is better, because it brings back whatever the store may have lost.
        Err(LoadFailure::Damaged(reason)) if !can_rebuild => open_with_new_watermarks(data_dir, kind, reason),
        opened => opened,
    };
    let (reason, discarded) = match opened {
        Ok((store, loaded)) => match loaded.discard_reason(node) {
            None => return resume_rebuild(data_dir, kind, node, store, loaded),
            Some(reason) => (reason, true),
        },
        Err(LoadFailure::Fatal(error)) => return Err(error),
        Err(LoadFailure::Damaged(reason)) => (reason, false),
    };
    let state = if discarded { "holds writes that were discarded" } else { "is damaged" };
    if !can_rebuild {
        return Err(RunError::Integrity(format!(
            "the store in {} {state} ({reason}), and was left in place. {}",
            dir.display(),
            recovery_advice(dir)
        )));
    }
    let failed = |error: std::io::Error| {
        let dir = dir.display();
        RunError::Integrity(format!("the store in {dir} {state} ({reason}) and could not be set aside: {error}"))
    };
    // Write the marker files before the rename, because the process can end at any time.
    if discarded {
        store::write_marker(dir, DISCARDED).map_err(failed)?;
    }
    if let Err(error) = store::write_marker(dir, UNREAD) {
        tracing::warn!(%error, "cannot write into the damaged store");
    }
    // The reason can name a document, and its file is not encrypted.
    let note =
        if cipher.is_some() { "the store is encrypted, so only the log of the node has the reason" } else { &reason };
    let set_aside = store::quarantine(dir, note).map_err(failed)?;
    tracing::error!(reason, set_aside = %set_aside.display(), "the store {state}: set aside, rebuilding from peers");
    replace_damaged_store(data_dir, kind, node, set_aside, reason)
}

/// Opens a store whose only damage is a lost watermark. Otherwise it fails with the `reason` of the first attempt.
fn open_with_new_watermarks(
    data_dir: &DataDir,
    kind: StoreKind,
    reason: String,
) -> Result<((Store, LogWriter), LoadedStore), LoadFailure> {
    let io = |cause| OpenError::from(StoreError::Io { cause, changed: WriteEffect::Nothing });
    let lost = store::renew_lost_watermarks(data_dir.path()).map_err(io)?;
    if lost.is_empty() {
        return Err(LoadFailure::Damaged(reason));
    }
    match open_and_load(data_dir, kind, &WriteBatch::default()) {
        Ok((store, loaded)) if loaded.cluster.is_some() => {
            tracing::error!(
                files = ?lost,
                "a watermark of the store was damaged or missing. All data that the node has found is intact, but it \
                 cannot tell whether its newest writes are lost. Check the disk. The node returns as a new voter. If \
                 it was the only one, locks need `folkmoot members recover`"
            );
            Ok((store, loaded))
        }
        failed => {
            store::remove_watermarks(&lost).map_err(io)?;
            failed.and(Err(LoadFailure::Damaged(reason)))
        }
    }
}

/// Continues the rebuilds of earlier starts.
fn resume_rebuild(
    data_dir: &DataDir,
    kind: StoreKind,
    node: &NodeId,
    store: (Store, LogWriter),
    mut loaded: LoadedStore,
) -> Result<OpenedStore, RunError> {
    let damaged = store::quarantined_stores(data_dir.path());
    if let Some(cluster) = loaded.cluster {
        loaded.salvaged = own_batches(&damaged, data_dir.cipher(), node, cluster);
    } else if let Some(unread) = damaged.into_iter().rfind(|dir| dir.join(UNREAD).exists()) {
        drop(store);
        tracing::warn!(set_aside = %unread.display(), "the rebuild continues");
        return replace_damaged_store(
            data_dir,
            kind,
            node,
            unread,
            "an earlier start found the damage, and logged it".to_owned(),
        );
    }
    Ok(OpenedStore { store: Some(store), loaded, set_aside: None })
}

/// Creates the new store, with the data from `set_aside` that peers cannot provide.
fn replace_damaged_store(
    data_dir: &DataDir,
    kind: StoreKind,
    node: &NodeId,
    set_aside: PathBuf,
    reason: String,
) -> Result<OpenedStore, RunError> {
    let mut salvage = Salvage::new(*node);
    let cipher = data_dir.cipher();
    let mut trees = Salvage::TREES.map(|tree| salvage_tree(&set_aside, kind, cipher, tree, &mut salvage)).to_vec();
    trees.push(salvage_log(&LogDir::of(&set_aside, cipher), &mut salvage));
    let (store, mut loaded) = open_and_load(data_dir, kind, &salvage.take_rows()).map_err(|failure| match failure {
        LoadFailure::Fatal(error) => error,
        LoadFailure::Damaged(again) => RunError::Integrity(format!(
            "the store was set aside as {} ({reason}), but a new store fails too: {again}. Check the disk",
            set_aside.display()
        )),
    })?;
    if let Err(error) = durable::remove_if_present(&set_aside.join(UNREAD)) {
        tracing::warn!(%error, "cannot write into the damaged store");
    }
    if !set_aside.join(DISCARDED).exists() {
        let mut older = store::quarantined_stores(data_dir.path());
        older.retain(|dir| *dir != set_aside);
        loaded.salvaged = loaded.cluster.map_or_else(Vec::new, |cluster| own_batches(&older, cipher, node, cluster));
        loaded.salvaged.extend(salvage.batches);
    }
    let name = set_aside.file_name().unwrap_or_default().to_string_lossy().into_owned();
    loaded.loss = Some(StoreLoss { reason, set_aside: name, trees });
    tracing::warn!(batches = loaded.salvaged.len(), "recovered this node's own batches from the damaged store");
    Ok(OpenedStore { store: Some(store), loaded, set_aside: Some(set_aside) })
}

/// The node's batches in the logs of damaged stores, oldest first. A batch may wait for a member that is away, so it
/// can exist only there for a long time. Leaves out batches that are older than a discard.
fn own_batches(
    damaged: &[PathBuf],
    cipher: Option<&Cipher>,
    node: &NodeId,
    cluster: ClusterId,
) -> Vec<(ReplicaId, Vec<u8>)> {
    let newest = damaged.iter().rev().take(DAMAGED_LOGS_MAX).take_while(|dir| !dir.join(DISCARDED).exists());
    let mut batches = Vec::new();
    for dir in &damaged[damaged.len() - newest.count()..] {
        let mut salvage = Salvage::new(*node);
        salvage_log(&LogDir::of(dir, cipher), &mut salvage);
        if salvage.belongs_to(cluster) {
            batches.extend(salvage.batches);
        }
    }
    batches
}

/// Opens the store, writes the `salvaged` rows into it, and reads everything.
fn open_and_load(
    dir: &DataDir,
    kind: StoreKind,
    salvaged: &WriteBatch,
) -> Result<((Store, LogWriter), LoadedStore), LoadFailure> {
    let mut store = store::open(dir.path(), kind, dir.cipher())?;
    if !salvaged.is_empty() {
        store.apply(salvaged).map_err(OpenError::from)?;
    }
    let log = LogWriter::open(dir.path(), dir.cipher()).map_err(OpenError::from)?;
    let loaded = load(&store, &log).map_err(OpenError::from)?;
    loaded.log.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if loaded.log.replayed > 0 {
        tracing::info!(records = loaded.log.replayed, "replayed the write-ahead log");
    }
    Ok(((store, log), loaded))
}

impl From<OpenError> for LoadFailure {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Damaged { reason } => Self::Damaged(reason),
            OpenError::NewerFormat { .. }
            | OpenError::OlderFormat { .. }
            | OpenError::WrongKind { .. }
            | OpenError::WrongKey { .. } => Self::Fatal(RunError::Denied(error.to_string())),
            error => Self::Fatal(RunError::Failed(error.to_string())),
        }
    }
}

fn load(store: &Store, log: &LogWriter) -> Result<LoadedStore, StoreError> {
    let mut replay = read_store(store)?;
    let cipher = log.dir().cipher();
    let durable = log.recover(replay.first_needed_file(), |first, bytes| {
        replay.apply_file_with(first, bytes, cipher).map_err(damaged)
    })?;
    replay.finish(durable).map_err(damaged)
}

fn damaged(error: LoadError) -> StoreError {
    StoreError::Damaged { what: error.to_string() }
}

/// Reads and checks all rows. The caller then passes the files of the log to the returned [`LogReplay`].
fn read_store(store: &Store) -> Result<LogReplay, StoreError> {
    let mut loader = StoreLoader::default();
    for tree in StoreTree::LOADED {
        if tree == StoreTree::Cells {
            read_cells(store, &mut loader)?;
            continue;
        }
        let mut taken = Ok(());
        let read = store.scan(tree, &mut |key, value| {
            taken = loader.load_row(tree, key, value);
            if taken.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        taken.map_err(damaged).and(read)?;
    }
    loader.into_replay(Hooks::default()).map_err(damaged)
}

/// This thread reads and checks the pages, while another one builds the tables of the state from them.
fn read_cells(store: &Store, loader: &mut StoreLoader) -> Result<(), StoreError> {
    let (sender, groups) = mpsc::sync_channel::<LoadedDocuments>(GROUPS_MAX);
    std::thread::scope(|scope| {
        let adopt = move || groups.into_iter().try_for_each(|group| loader.add_documents(group));
        let thread =
            std::thread::Builder::new().name("load".to_owned()).spawn_scoped(scope, adopt).map_err(|error| {
                let cause =
                    std::io::Error::other(format!("cannot start a thread: {error}. Raise the limit of processes"));
                StoreError::Io { cause, changed: WriteEffect::Nothing }
            })?;
        let read = send_cells(store, sender);
        let panicked = |_| StoreError::Damaged { what: "its documents caused a panic".to_owned() };
        thread.join().map_err(panicked)?.map_err(damaged).and(read)
    })
}

/// Ends early and without an error if the receiver has ended.
fn send_cells(store: &Store, sender: mpsc::SyncSender<LoadedDocuments>) -> Result<(), StoreError> {
    let mut reader = PageReader::default();
    let mut taken = Ok(());
    let read = store.scan(StoreTree::Cells, &mut |key, value| {
        taken = reader.read_row(key, value);
        let goes_on = taken.is_ok() && (reader.ready_count() < GROUP_DOCUMENTS || sender.send(reader.take()).is_ok());
        if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    taken.map_err(damaged).and(read)?;
    _ = sender.send(reader.finish().map_err(damaged)?);
    Ok(())
}

/// Reads the intact rows of a tree, at most [`SALVAGED_BYTES_MAX`] bytes.
fn salvage_tree(
    set_aside: &Path,
    kind: StoreKind,
    cipher: Option<&Cipher>,
    tree: StoreTree,
    salvage: &mut Salvage,
) -> SalvagedRowCounts {
    let mut rows = 0;
    let mut bytes = 0;
    let read = store::salvage(set_aside, kind, cipher, tree, &mut |key, value| {
        bytes += key.len() + value.len();
        if bytes <= SALVAGED_BYTES_MAX {
            salvage.add_row(tree, key, value);
            rows += 1;
        }
    });
    let read = read.unwrap_or_else(|error| {
        tracing::warn!(%error, tree = tree.name(), "nothing could be read back from the damaged store");
        SalvageCounts::default()
    });
    SalvagedRowCounts { tree: tree.name(), rows, bad: read.bad, whole: read.whole && rows == read.good }
}

fn salvage_log(log: &LogDir, salvage: &mut Salvage) -> SalvagedRowCounts {
    let files = log.file_numbers();
    salvage.log.whole = files.is_ok();
    for first in files.unwrap_or_default() {
        match log.read(first) {
            Ok(bytes) => salvage.add_file_with(first, &bytes, log.cipher()),
            Err(_) => salvage.log.whole = false,
        }
    }
    salvage.log
}

//! Opens a data directory. Checks the whole store, replays its log, and moves a damaged store aside.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::settings::RunError;
use crate::clock::NodeId;
use crate::engine::audit::{Loss, ReadBack};
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::engine::disk::replay::Replay;
use crate::engine::disk::rows::CLUSTER;
use crate::engine::disk::salvage::Salvage;
use crate::engine::hooks::Hooks;
use crate::engine::{LoadError, Loaded, Loader, Replica};
use crate::store::{
    self, Cipher, DataDir, Durability, Log, LogDir, OpenError, Salvaged, Store, StoreError, StoreKind, durable,
};

/// The maximum number of bytes to recover from one tree of a damaged store.
const SALVAGED_BYTES_MAX: usize = 256 << 20;

/// This empty file marks a store that was set aside because its writes were discarded. They must not be recovered.
const DISCARDED: &str = "DISCARDED";

/// An intact store, or a new one that replaces a damaged store.
pub(super) struct Opened {
    /// `None` if the node keeps everything in memory.
    pub store: Option<(Store, Log)>,
    pub loaded: Loaded,
    /// The new path of the damaged store.
    pub set_aside: Option<PathBuf>,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened").field("set_aside", &self.set_aside).finish_non_exhaustive()
    }
}

enum LoadFailure {
    Damaged(String),
    Fatal(RunError),
}

/// `can_rebuild` is true if peers can provide the state. Without peers, a damaged store stays in place and the node
/// does not start. An empty store would make the data look deleted.
pub(super) fn open(data_dir: &DataDir, kind: StoreKind, node: &NodeId, can_rebuild: bool) -> Result<Opened, RunError> {
    let (dir, cipher) = (data_dir.path(), data_dir.cipher());
    let (reason, discarded) = match open_and_load(data_dir, kind, &WriteBatch::default()) {
        Ok((store, loaded)) => match loaded.discarded(node) {
            None => return Ok(Opened { store: Some(store), loaded, set_aside: None }),
            Some(reason) => (reason, true),
        },
        Err(LoadFailure::Fatal(error)) => return Err(error),
        Err(LoadFailure::Damaged(reason)) => (reason, false),
    };
    let state = if discarded { "holds writes that were discarded" } else { "is damaged" };
    if !can_rebuild {
        return Err(RunError::Integrity(format!(
            "the store in {0} {state} ({reason}); nothing was changed. Start this node with --join and the string of \
             `folkmoot invite`. It then sets the store aside, and rebuilds it from the cluster. If no other member has \
             the data, save the readable data with `folkmoot checkpoint rescue {0}/store FILE`. Then start a new \
             cluster with `folkmoot run --data-dir NEW_DIR --restore FILE`. If the rescue fails, give {0}/checkpoints \
             or your `checkpoint_to` instead of FILE",
            dir.display()
        )));
    }
    let failed = |error: &dyn std::fmt::Display| {
        RunError::Integrity(format!(
            "the store in {} {state} ({reason}) and could not be set aside: {error}",
            dir.display()
        ))
    };
    // The reason can name a document, and its file is not encrypted.
    let note =
        if cipher.is_some() { "the store is encrypted, so only the log of the node has the reason" } else { &reason };
    let set_aside = store::quarantine(dir, note).map_err(|error| failed(&error))?;
    tracing::error!(reason, set_aside = %set_aside.display(), "the store {state}: set aside, rebuilding from peers");
    if discarded {
        durable::write_file(&set_aside.join(DISCARDED), b"", 0o600).map_err(|error| failed(&error))?;
    }
    let mut salvage = Salvage::new(*node);
    let mut trees = Salvage::TREES.map(|tree| salvage_tree(&set_aside, kind, cipher, tree, &mut salvage)).to_vec();
    trees.push(salvage_log(&LogDir::of(&set_aside, cipher), &mut salvage));
    let name = set_aside.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let loss = Loss { reason: reason.clone(), set_aside: name, trees };
    match open_and_load(data_dir, kind, &salvage.take_rows()) {
        Ok((store, mut loaded)) => {
            // Discarded writes must not be sent again.
            loaded.salvaged = if discarded { Vec::new() } else { salvage.batches };
            loaded.loss = Some(loss);
            tracing::warn!(batches = loaded.salvaged.len(), "recovered this node's own batches from the damaged store");
            Ok(Opened { store: Some(store), loaded, set_aside: Some(set_aside) })
        }
        Err(LoadFailure::Fatal(error)) => Err(error),
        Err(LoadFailure::Damaged(again)) => Err(failed(&format!("a new store fails too: {again}"))),
    }
}

/// Recovers the node's own batches from the newest damaged store again. Until the rebuild ends, they exist only there.
pub(super) fn resume_rebuild(data_dir: &DataDir, replica: &mut Replica) {
    let damaged = store::last_quarantined(data_dir.path()).filter(|dir| !dir.join(DISCARDED).exists());
    let (Some(damaged), Some(cluster)) = (damaged, replica.cluster()) else { return };
    let mut salvage = Salvage::new(replica.id().node);
    // The salvage then ignores the files of other clusters.
    salvage.row(Tree::Meta, CLUSTER, &cluster.0);
    salvage_log(&LogDir::of(&damaged, data_dir.cipher()), &mut salvage);
    tracing::warn!(batches = salvage.batches.len(), set_aside = %damaged.display(), "the rebuild continues");
    replica.resume_salvage(salvage.batches);
}

/// Opens the store, writes the `salvaged` rows into it, and reads everything.
fn open_and_load(dir: &DataDir, kind: StoreKind, salvaged: &WriteBatch) -> Result<((Store, Log), Loaded), LoadFailure> {
    let mut store = store::open(dir.path(), kind, dir.cipher())?;
    if !salvaged.is_empty() {
        store.apply(salvaged, Durability::Durable).map_err(OpenError::from)?;
    }
    let log = Log::open(dir.path(), dir.cipher()).map_err(OpenError::from)?;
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
            OpenError::NewerFormat { .. } | OpenError::WrongKind { .. } | OpenError::WrongKey { .. } => {
                Self::Fatal(RunError::Denied(error.to_string()))
            }
            error => Self::Fatal(RunError::Failed(error.to_string())),
        }
    }
}

fn load(store: &Store, log: &Log) -> Result<Loaded, StoreError> {
    let (mut replay, cipher) = (read_store(store)?, log.dir().cipher());
    let durable =
        log.recover(replay.needed_from(), |first, bytes| replay.file_with(first, bytes, cipher).map_err(damaged))?;
    replay.finish(durable).map_err(damaged)
}

fn damaged(error: LoadError) -> StoreError {
    StoreError::Damaged { what: error.to_string() }
}

/// Reads and checks all rows. The caller then passes the files of the log to the returned [`Replay`].
pub(super) fn read_store(store: &Store) -> Result<Replay, StoreError> {
    let mut loader = Loader::default();
    for tree in Tree::LOADED {
        let mut taken = Ok(());
        let read = store.scan(tree, &mut |key, value| {
            taken = loader.row(tree, key, value);
            if taken.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        taken.map_err(damaged).and(read)?;
    }
    loader.replay(Hooks::default()).map_err(damaged)
}

/// Reads the intact rows of a tree, at most [`SALVAGED_BYTES_MAX`] bytes.
fn salvage_tree(
    set_aside: &Path,
    kind: StoreKind,
    cipher: Option<&Cipher>,
    tree: Tree,
    salvage: &mut Salvage,
) -> ReadBack {
    let (mut rows, mut bytes) = (0, 0);
    let read = store::salvage(set_aside, kind, cipher, tree, &mut |key, value| {
        bytes += key.len() + value.len();
        if bytes <= SALVAGED_BYTES_MAX {
            salvage.row(tree, key, value);
            rows += 1;
        }
    });
    let read = read.unwrap_or_else(|error| {
        tracing::warn!(%error, tree = tree.name(), "nothing could be read back from the damaged store");
        Salvaged::default()
    });
    ReadBack { tree: tree.name(), rows, bad: read.bad, whole: read.whole && rows == read.good }
}

fn salvage_log(log: &LogDir, salvage: &mut Salvage) -> ReadBack {
    let files = log.files();
    salvage.log.whole = files.is_ok();
    for first in files.unwrap_or_default() {
        match log.read(first) {
            Ok(bytes) => salvage.file_with(first, &bytes, log.cipher()),
            Err(_) => salvage.log.whole = false,
        }
    }
    salvage.log
}

//! Opens a data directory. Checks the whole store, and moves a damaged store aside.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::settings::RunError;
use crate::clock::NodeId;
use crate::engine::audit::{Loss, ReadBack};
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::engine::disk::rows::{CLUSTER, CLUSTER_LEN, salvage_outbox};
use crate::engine::{LoadError, Loaded, Loader};
use crate::store::{self, Durability, OpenError, Salvaged, Store, StoreError, StoreKind};

/// The maximum number of bytes to recover from one tree of a damaged store. An outbox exceeds this only after days
/// without peers.
const SALVAGED_BYTES_MAX: usize = 256 << 20;

/// An intact store, or a new one that replaces a damaged store.
pub(super) struct Opened {
    /// `None` if the node keeps everything in memory.
    pub store: Option<Store>,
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
pub(super) fn open(dir: &Path, kind: StoreKind, node: &NodeId, can_rebuild: bool) -> Result<Opened, RunError> {
    let (reason, discarded) = match open_and_load(dir, kind) {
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
            "the store in {} {state} ({reason}). Start this node with --join and the address of a member to set the store \
             aside and rebuild it from the cluster; nothing was changed",
            dir.display()
        )));
    }
    let failed = |error: &dyn std::fmt::Display| {
        RunError::Integrity(format!(
            "the store in {} {state} ({reason}) and could not be set aside: {error}",
            dir.display()
        ))
    };
    let set_aside = store::quarantine(dir, &reason).map_err(|error| failed(&error))?;
    tracing::error!(reason, set_aside = %set_aside.display(), "the store {state}: set aside, rebuilding from peers");
    let mut trees = Vec::new();
    let [meta, outbox, audit] =
        [Tree::Meta, Tree::Outbox, Tree::Audit].map(|tree| salvage(&set_aside, kind, tree, &mut trees));
    let name = set_aside.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let loss = Loss { reason: reason.clone(), set_aside: name, trees };
    let mut kept = WriteBatch::default();
    audit.into_iter().for_each(|(key, row)| kept.put(Tree::Audit, key, row));
    // If the cluster id can still be read, the node remains a member.
    let cluster = meta.iter().find(|(key, id)| key == CLUSTER && id.len() == CLUSTER_LEN);
    cluster.into_iter().for_each(|(key, id)| kept.put(Tree::Meta, key.clone(), id.clone()));
    match open_with(dir, kind, &kept) {
        Ok((store, mut loaded)) => {
            // Discarded writes must not be sent again.
            loaded.salvaged = if discarded { Vec::new() } else { salvage_outbox(&meta, outbox) };
            loaded.loss = Some(loss);
            tracing::warn!(batches = loaded.salvaged.len(), "recovered this node's own batches from the damaged store");
            Ok(Opened { store: Some(store), loaded, set_aside: Some(set_aside) })
        }
        Err(LoadFailure::Fatal(error)) => Err(error),
        Err(LoadFailure::Damaged(again)) => Err(failed(&format!("a new store fails too: {again}"))),
    }
}

/// Opens a new store with the rows that were saved from the old one: the cluster id, and the readable part of the
/// audit. An audit with a gap is better than none.
fn open_with(dir: &Path, kind: StoreKind, kept: &WriteBatch) -> Result<(Store, Loaded), LoadFailure> {
    let (mut store, _) = open_and_load(dir, kind)?;
    store
        .apply(kept, Durability::Durable)
        .map_err(|error| LoadFailure::Fatal(RunError::Failed(format!("cannot write to the new store: {error}"))))?;
    let loaded = load(&store)?;
    Ok((store, loaded))
}

fn open_and_load(dir: &Path, kind: StoreKind) -> Result<(Store, Loaded), LoadFailure> {
    let store = store::open(dir, kind).map_err(|error| match error {
        OpenError::Damaged { reason } => LoadFailure::Damaged(reason),
        error @ (OpenError::NewerFormat { .. } | OpenError::WrongKind { .. }) => {
            LoadFailure::Fatal(RunError::Denied(error.to_string()))
        }
        error => LoadFailure::Fatal(RunError::Failed(error.to_string())),
    })?;
    let loaded = load(&store)?;
    Ok((store, loaded))
}

fn load(store: &Store) -> Result<Loaded, LoadFailure> {
    let mut loader = Loader::default();
    for tree in Tree::LOADED {
        let mut refused: Option<LoadError> = None;
        let read = store.scan(tree, &mut |key, value| match loader.row(tree, key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                refused = Some(error);
                ControlFlow::Break(())
            }
        });
        if let Some(error) = refused {
            return Err(LoadFailure::Damaged(error.to_string()));
        }
        read.map_err(|error| match error {
            StoreError::Damaged { what } => LoadFailure::Damaged(what),
            error => LoadFailure::Fatal(RunError::Failed(error.to_string())),
        })?;
    }
    loader.finish().map_err(|error| LoadFailure::Damaged(error.to_string()))
}

/// Reads the intact rows of a tree, at most [`SALVAGED_BYTES_MAX`] bytes. Adds the number of rows to `trees`.
fn salvage(set_aside: &Path, kind: StoreKind, tree: Tree, trees: &mut Vec<ReadBack>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let read = store::salvage(set_aside, kind, tree, &mut |key, value| {
        bytes += key.len() + value.len();
        if bytes <= SALVAGED_BYTES_MAX {
            rows.push((key.to_vec(), value.to_vec()));
        }
    });
    let read = read.unwrap_or_else(|error| {
        tracing::warn!(%error, tree = tree.name(), "nothing could be read back from the damaged store");
        Salvaged::default()
    });
    let kept = rows.len() as u64;
    trees.push(ReadBack { tree: tree.name(), rows: kept, bad: read.bad, whole: read.whole && kept == read.good });
    rows
}

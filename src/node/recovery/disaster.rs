//! Disaster recovery: starts a node from a checkpoint, as the first member of a new cluster. See [`Builder::restore`].
//!
//! [`Builder::restore`]: crate::Builder::restore

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::engine::checkpoint::{Checkpoint, CheckpointHeader};
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::engine::{Config, LoadedStore, Now, Replica};
use folkmoot_fleet::disaster;
use futures::future::join_all;

#[cfg(doc)]
use crate::Builder;
use crate::data::DataNode;
use crate::runtime::handle::wall_ms;
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::startup::RunError;
use crate::store::durable;
use crate::{JoinString, net};

/// The time limit for writing the restored state to the store.
const STORE_WAIT: Duration = Duration::from_secs(600);
/// An empty file in the data directory. It is outside the store, so it survives a rebuild of the store from peers.
const MARKER: &str = "restored";

/// True if a restore into this directory has finished. The node then needs no checkpoint to start.
pub fn was_restored(data_dir: &Path) -> bool {
    data_dir.join(MARKER).exists()
}

pub(crate) fn mark_restored(data_dir: &Path) {
    if let Err(error) = durable::write_file(&data_dir.join(MARKER), b"", 0o600) {
        tracing::warn!(%error, "cannot note that the restore is done: leave --restore out at the next start");
    }
}

/// Lets a restored node start as usual, unless it would create an empty cluster.
pub(crate) fn skip_restore(store: &LoadedStore, joins: bool) -> Result<(), RunError> {
    if store.cluster.is_none() && !joins {
        let why = "this data directory was restored before, but has lost its data: use an empty --data-dir";
        return Err(RunError::Denied(why.to_owned()));
    }
    tracing::warn!("--restore is ignored: this node is already restored. To restore again, use an empty --data-dir");
    Ok(())
}

/// Checks that the store is empty. Returns `None` if an earlier start has done the restore.
pub(crate) fn check_empty(checkpoint: Checkpoint, store: &LoadedStore) -> Result<Option<Checkpoint>, RunError> {
    if store.cluster.is_none() && store.state.replica_table().is_empty() {
        return Ok(Some(checkpoint));
    }
    match store.log.restored_from {
        // The node stopped before it wrote the marker.
        Some(_) => skip_restore(store, false).map(|()| None),
        None => Err(RunError::Denied(format!(
            "the data directory already holds data, so checkpoint {} was not restored: use an empty --data-dir, or \
             start without --restore",
            checkpoint.header().id
        ))),
    }
}

/// Fails if a node listens at an address of the lost cluster. Clients would trust both clusters, and both would grant
/// the same locks. Call this before this node listens.
pub(crate) async fn check_cluster_is_down(string: &JoinString) -> Result<(), RunError> {
    let answers = join_all(string.addresses().iter().map(|address| net::is_listening(address))).await;
    let Some((address, _)) = string.addresses().iter().zip(answers).find(|(_, listens)| *listens) else {
        return Ok(());
    };
    Err(RunError::Denied(format!(
        "a node still listens at {address}, an address in the join string. Nothing was restored. If that node has the \
         data, join it without --restore. If not, stop it first. To try a restore while the cluster runs, give no join \
         string"
    )))
}

pub(crate) fn log_client_advice(keeps_ca: bool) {
    match keeps_ca {
        true => tracing::info!("the restored cluster has the CA of the join string, so client strings stay valid"),
        false => tracing::warn!(
            "without a join string, clients may refuse the certificates of the restored cluster. To keep their client \
             strings valid, restore into an empty --data-dir again, with the lost cluster's string in --join-file"
        ),
    }
}

/// Moves the history of the lost cluster aside. That history does not record that the writes after the checkpoint were
/// lost, so its answers would be wrong, and look complete.
pub(crate) fn set_old_history_aside(data_dir: &Path) -> Result<(), RunError> {
    let failed =
        |error| format!("cannot move the old history in {} ({error}): use an empty --data-dir", data_dir.display());
    if let Some(path) = crate::store::set_history_aside(data_dir).map_err(|error| RunError::Failed(failed(error)))? {
        tracing::warn!(path = %path.display(), "moved the history of the old cluster aside; you can delete it");
    }
    Ok(())
}

pub(crate) async fn restore(
    checkpoint: Checkpoint,
    config: Config,
    keys: Arc<dyn NodeKeys>,
) -> Result<Replica, RunError> {
    let now = Now { wall_ms: wall_ms(), mono_us: 0 };
    // Fencing tokens start at a number that depends on this second. No later restore may begin in the same second.
    let next_second = tokio::time::sleep(Duration::from_millis(1_000 - now.wall_ms % 1_000));
    let CheckpointHeader { id, documents, quorum, missing, .. } = checkpoint.header();
    tracing::info!(id, documents, "restoring a checkpoint as a new cluster");
    if !quorum || !missing.is_empty() {
        tracing::warn!(quorum, ?missing, "this checkpoint may lack the last changes of members that did not answer");
    }
    let restored = block_in_place(|| disaster::restore(checkpoint, config, keys, now));
    next_second.await;
    restored.map_err(|error| RunError::Failed(format!("the restore failed ({error}): try an earlier checkpoint")))
}

/// Waits until the restored cluster is on the disk. Stops the node if the disk fails.
pub(crate) async fn wait_restored(node: &DataNode) -> Result<(), RunError> {
    let is_stored = || node.inner.replica.read().cluster().is_some();
    node.inner.wait_until(STORE_WAIT, || is_stored() || node.inner.replica.read().disk().has_storage_failed()).await;
    if is_stored() {
        node.history().begin_from_current_state().await;
        return Ok(());
    }
    let cause = node.inner.storage_trouble().map_or("the disk does not answer".to_owned(), |trouble| trouble.cause);
    Err(RunError::Failed(format!("the restored data cannot be stored ({cause}): check the disk, and start again")))
}

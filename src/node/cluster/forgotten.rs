//! Lets a forgotten node rejoin as a new member, without destroying its old data. The cluster *forgets* an ephemeral
//! member that has been gone for too long, and refuses its id from then on.
//!
//! When a peer refuses the node for this reason, the node stops taking writes, and leaves a marker file in
//! its data directory. The next start renames the store, the history, the checkpoints and the node key, and so gets a
//! new id. The key is renamed last, so that the following start finishes the work if this one is interrupted. The old
//! store stays until somebody sends or discards its [unsent](super::unsent) writes.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::keys::{Ed25519, NodeKeys};

use super::handle::MembershipHandle;
use crate::runtime::startup::RunError;
use crate::store::{DataDir, durable};

/// This file has the id of the forgotten node, and then the addresses of the member that refused it: one on each line.
const MARKER: &str = "forgotten";
const SET_ASIDE: [&str; 4] = ["store", "history", "checkpoints", "node.key"];
/// The name of an old store is this text and the short id of its node.
const OLD_STORE: &str = "store.forgotten-";

/// Waits until a peer says that this node is forgotten. Then writes the marker, and lets
/// [`MembershipHandle::wait_until_forgotten`] return.
pub(crate) async fn record_when_forgotten(members: MembershipHandle, data_dir: Option<PathBuf>) {
    let inner = &members.node.inner;
    let mut refusals = inner.refused.subscribe();
    let peer = loop {
        if let Some(peer) = inner.forgotten_by.get() {
            break *peer;
        }
        if !inner.unless_stopping(refusals.changed()).await {
            return;
        }
    };
    tracing::error!("{}", RunError::Forgotten);
    let mut lines = vec![members.node.id().to_string()];
    lines.extend(inner.replica.read().members().get(&peer).map(|member| member.addresses.clone()).unwrap_or_default());
    let write = move || {
        let Some(path) = data_dir.map(|dir| dir.join(MARKER)) else { return Ok(()) };
        durable::write_file(&path, lines.join("\n").as_bytes(), 0o600).map_err(|error| failure(&path, &error))
    };
    let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|panic| Err(panic.to_string()));
    members.state.forgotten.send_replace(Some(written));
}

impl MembershipHandle {
    /// Waits a moment at the start to learn whether the cluster has forgotten this node, and returns the error if so.
    /// Writes that a forgotten node accepted in the meantime would never reach the cluster.
    pub(crate) async fn check_forgotten_at_start(&self) -> Option<RunError> {
        const WAIT: Duration = Duration::from_secs(5);
        let inner = &self.node.inner;
        let is_forgotten = || inner.forgotten_by.get().is_some();
        inner.wait_until(WAIT, || is_forgotten() || inner.replica.read().membership().has_caught_up()).await;
        if is_forgotten() { Some(self.wait_until_forgotten().await) } else { None }
    }

    /// Returns when this node is forgotten, and can be started again.
    pub(super) async fn wait_until_forgotten(&self) -> RunError {
        let mut noted = self.state.forgotten.subscribe();
        match noted.wait_for(Option::is_some).await.ok().and_then(|written| written.clone()) {
            Some(Err(cause)) => RunError::Failed(cause),
            _ => RunError::Forgotten,
        }
    }
}

/// Sets the files of a forgotten node aside. Returns addresses to join, because the settings may name none.
pub(crate) fn prepare_rejoin(dir: &DataDir) -> Result<Vec<String>, RunError> {
    let Ok(note) = std::fs::read_to_string(dir.path().join(MARKER)) else { return Ok(Vec::new()) };
    let mut lines = note.lines();
    let own = Ed25519::from_seed(&*dir.node_key()?).node();
    if lines.next() == Some(own.to_string().as_str()) {
        set_aside(dir.path(), own).map_err(|error| RunError::Failed(failure(dir.path(), &error)))?;
    }
    Ok(lines.filter_map(|address| crate::net::parse_peer_address(address).ok()).collect())
}

fn set_aside(dir: &Path, node: NodeId) -> io::Result<()> {
    let aside = |name: &str| dir.join(format!("{name}.forgotten-{}", node.short()));
    for name in SET_ASIDE.into_iter().filter(|name| dir.join(name).exists()) {
        std::fs::rename(dir.join(name), aside(name))?;
        durable::sync_dir(dir)?;
    }
    if aside("store").exists() {
        tracing::warn!(
            "the cluster has forgotten the node {node}, so this host joins as a new member. Writes that it had not \
             sent are only in {}. To bring them back, run `folkmoot members resend`",
            aside("store").display()
        );
    }
    Ok(())
}

/// The stores that were set aside in this data directory.
pub(super) fn old_stores(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut stores = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(OLD_STORE) && entry.path().is_dir() {
            stores.push(entry.path());
        }
    }
    stores.sort();
    Ok(stores)
}

/// Deletes one of the [`old_stores`], with its history and its key. Checkpoints are backups, so they stay.
pub(super) fn delete_old_store(store: &Path) -> io::Result<()> {
    let name = store.file_name().unwrap_or_default().to_string_lossy();
    let beside = |other: &str| store.with_file_name(name.replacen("store", other, 1));
    // The store comes last, so that a repeat finds what an interrupted call has left.
    for path in [beside("history"), beside("node.key"), store.to_owned()].iter().filter(|path| path.exists()) {
        if path.is_dir() { std::fs::remove_dir_all(path)? } else { std::fs::remove_file(path)? }
    }
    store.parent().map_or(Ok(()), durable::sync_dir)
}

fn failure(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    format!(
        "the cluster has forgotten this node, but it cannot write to {path}: {error}. Check the disk, and start it again"
    )
}

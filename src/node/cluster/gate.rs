//! Shows [the gate](folkmoot_core::engine::members::gate), and lets an admin open it.

use std::sync::Weak;
use std::time::Duration;

use folkmoot_contract::GateView;
use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::{gate, member};

#[cfg(doc)]
use crate::Cluster;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::Members;
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, WriteError};
use crate::runtime::names::names_of;
use crate::store::{self, DataDir};

impl Members {
    /// See [`Cluster::open_gate`].
    pub async fn open_gate(&self) -> Result<GateView, ClusterError> {
        let before = view(&self.node.inner.replica.read()).ok_or(ClusterError::NoData)?;
        if !before.open {
            let own = Address::new(member::COLLECTION, &self.node.id().to_string());
            let own = own.map_err(|error| WriteError::of(&[], error.into()))?;
            self.node.write_as_owner(vec![DocumentWrite::edit(own, vec![gate::opening()])], Durability::Local).await?;
        }
        Ok(GateView { open: true, waits_for: Vec::new() })
    }
}

/// `None` until the node has the data of its cluster.
pub(crate) fn view(replica: &Replica) -> Option<GateView> {
    let waits_for = names_of(replica, replica.membership().gate_waits_for());
    replica.membership().has_data().then(|| GateView { open: replica.members().is_gate_open(), waits_for })
}

/// Raises the format of the store once the gate is open. Version 0.2 would otherwise open it, and show wrong values.
pub(crate) async fn raise_format(node: DataNode, dir: Weak<DataDir>) {
    let (mut due, mut has_warned) = (tokio::time::interval(Duration::from_millis(200)), false);
    while node.tick(&mut due).await {
        if !node.inner.replica.read().members().is_gate_open() {
            continue;
        }
        let Some(dir) = dir.upgrade() else { return };
        let Ok(Err(error)) = tokio::task::spawn_blocking(move || store::raise_format(dir.path())).await else { return };
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%error, "cannot mark the store for this version yet. Do not start version 0.2 with it");
        }
    }
}

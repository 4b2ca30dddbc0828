//! Shows whether [the gate](folkmoot_core::engine::members::gate) is open, and lets an admin open it early. The gate
//! serves rolling upgrades: while it is closed, nodes write nothing that members with an older version cannot read.

use folkmoot_contract::GateView;
use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::gate::{self, FEATURE_LEVEL};
use folkmoot_core::engine::members::member;

#[cfg(doc)]
use crate::Cluster;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::MembershipHandle;
use crate::data::write::{DocumentWrite, Durability, WriteError};
use crate::runtime::names::sorted_member_names;

impl MembershipHandle {
    /// See [`Cluster::open_gate`].
    pub async fn open_gate(&self) -> Result<GateView, ClusterError> {
        let before = gate_view(&self.node.inner.replica.read()).ok_or(ClusterError::NoData)?;
        if !before.open {
            let own = Address::new(member::COLLECTION, &self.node.id().to_string());
            let own = own.map_err(|error| WriteError::of(&[], error.into()))?;
            let record = DocumentWrite::edit(own, vec![gate::opening_edit(FEATURE_LEVEL)]);
            self.node.write_as_owner(vec![record], Durability::Local).await?;
        }
        Ok(GateView { open: true, waits_for: Vec::new() })
    }
}

/// `None` until the node has the data of its cluster.
pub(crate) fn gate_view(replica: &Replica) -> Option<GateView> {
    let waits_for = sorted_member_names(replica, replica.membership().gate_waits_for());
    replica.membership().has_data().then(|| GateView { open: replica.members().is_gate_open(FEATURE_LEVEL), waits_for })
}

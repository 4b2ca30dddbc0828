//! `MembershipHandle`, the internal handle for this node's membership in its cluster, and the state that goes with it.
//! The public handle [`Cluster`] passes its calls to `MembershipHandle`.

use std::sync::Arc;

use folkmoot_contract::base::error::Error;
use folkmoot_contract::{CATCHING_UP, Durability, NO_CLUSTER, SHOWS_DISCARDED};
use folkmoot_core::clock::NodeId;
use parking_lot::Mutex;

use super::keys::{KeyDistributor, Keys};
use super::lag::WriteTotals;
use super::membership::ApiUrl;
use super::second_cluster::SecondClusterEvidence;
use super::unsent::OldStores;
use crate::data::DataNode;
use crate::net::LinkId;
use crate::runtime::driver::NetworkListener;
#[cfg(doc)]
use crate::{Cluster, Node};

/// The internal handle for operations on the membership, such as joining, leaving, evicting and measuring replication
/// lag. It is behind the public [`Cluster`], and its methods are spread over the files of this folder.
#[derive(Clone, Debug)]
pub(crate) struct MembershipHandle {
    pub(super) node: DataNode,
    pub(super) state: Arc<LocalMemberState>,
    pub(super) key_distributor: Arc<KeyDistributor>,
}

/// What this node keeps in memory about its own membership, and does not replicate: the API address that it announced,
/// the totals for replication lag, and signs that it was dropped from its cluster or created a second one by accident.
/// All clones of [`MembershipHandle`] share it.
#[derive(Debug, Default)]
pub(super) struct LocalMemberState {
    /// The address of the API in this node's member document. It is `None` before the first announcement.
    pub announced_api: Mutex<Option<ApiUrl>>,
    pub lag_totals: Mutex<WriteTotals>,
    pub second_cluster: SecondClusterEvidence,
    /// Set when this node has learned that the cluster has forgotten it. The value says whether the node could record
    /// this fact in its data directory.
    pub forgotten: tokio::sync::watch::Sender<Option<Result<(), String>>>,
    pub old_stores: OldStores,
}

impl NetworkListener for MembershipHandle {
    fn intercept(&self, peer: NodeId, link: LinkId, bytes: &[u8]) -> bool {
        self.key_distributor.intercept(&self.node.inner, peer, link, bytes)
    }

    fn on_listening(&self) {
        self.announce_again();
    }
}

impl MembershipHandle {
    pub fn new(node: &DataNode, keeper: KeyDistributor) -> Self {
        Self { node: node.clone(), state: Arc::default(), key_distributor: Arc::new(keeper) }
    }

    /// The same handle, for the request that `node` belongs to.
    pub fn with_node(&self, node: &DataNode) -> Self {
        Self { node: node.clone(), state: self.state.clone(), key_distributor: self.key_distributor.clone() }
    }

    pub fn keys(&self) -> Keys {
        Keys { node: self.node.clone(), distributor: self.key_distributor.clone() }
    }

    /// See [`Node::readiness`].
    pub fn readiness(&self) -> Vec<String> {
        let replica = match self.node.inner.replica.read_intact() {
            Ok(replica) => replica,
            Err(broken) => return vec![broken.to_string()],
        };
        let mut reasons = Vec::new();
        if self.node.inner.is_locked_out() {
            reasons.push(crate::KeysError::LockedOut.to_string());
        } else if self.node.inner.forgotten_by.get().is_some() {
            reasons.push(crate::RunError::Forgotten.to_string());
        } else if replica.membership().is_marked_as_left() {
            reasons.push("this node is not a member: it was evicted, or it has left".to_owned());
        } else if replica.cluster().is_none() {
            reasons.push(NO_CLUSTER.to_owned());
        } else if !replica.membership().has_data() {
            reasons.push(CATCHING_UP.to_owned());
        } else if replica.fences().has_discarded_writes(replica.state()) {
            reasons.push(SHOWS_DISCARDED.to_owned());
        }
        reasons.extend(self.node.inner.quorum_requests.stop_reason.get().cloned());
        if let Some(trouble) = self.node.inner.storage_trouble() {
            reasons.push(trouble.to_string());
        }
        if self.node.inner.is_stopping() {
            reasons.push("shutting down".to_owned());
        }
        reasons
    }

    /// See [`Cluster::set_allowed`].
    pub fn set_allowed(&self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        self.node.inner.io.net.as_ref().is_some_and(|net| net.set_allowed(nodes.into_iter().collect()))
    }

    /// See [`Cluster::check_replicas`].
    pub fn check_replicas(&self, durability: Durability) -> Result<(), Error> {
        self.node.check_replicas(durability)
    }
}

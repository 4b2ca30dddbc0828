//! The handle for the members of the cluster.

use folkmoot_core::clock::NodeId;

use crate::Node;

/// The members of the cluster, as one node sees them.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) node: Node,
}

impl Node {
    /// The members of the cluster: their state, and how they leave.
    pub fn cluster(&self) -> Cluster {
        Cluster { node: self.clone() }
    }
}

impl Cluster {
    /// Replaces the list of nodes that may connect. Returns false and changes nothing if the node was started without
    /// such a list.
    pub fn set_allowed(&self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        self.node.inner.effects.net.as_ref().is_some_and(|net| net.set_allowed(nodes.into_iter().collect()))
    }

    /// The number of members, including this node. `None` until this node has caught up with its cluster.
    pub fn member_count(&self) -> Option<usize> {
        let replica = self.node.inner.replica.read();
        let others = replica.members().present().filter(|member| *member != self.node.inner.id.node);
        replica.has_caught_up().then(|| 1 + others.count())
    }
}

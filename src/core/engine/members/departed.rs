//! Shrinks the document of a member that has left the cluster. After
//! [`Limits::departed_ms`](crate::engine::Limits::departed_ms), the fields that only a running member needs, such as
//! its addresses, are removed.
//!
//! The document keeps the name, the status, the signed head of the audit, the recorded level of the feature gate and
//! the decision about an eviction. The document itself is not deleted, so that a node that returns with an old disk
//! learns that it has left. Only an ephemeral member loses its document, when it is [forgotten](super::forgetting).

use std::collections::{BTreeMap, BTreeSet};

use super::member::{ABSENT_MS, EXPIRE_AFTER_MS};
use super::{MembershipView, gate, member};
use crate::clock::NodeId;
use crate::document::{Address, Document, Edit, Write};
use crate::engine::Now;

/// The fields that only a running member needs. It writes them again if it returns.
const DROPPED: [&str; 9] =
    [ABSENT_MS, "acceptor", "addresses", "api", EXPIRE_AFTER_MS, gate::LEVEL, "region", "replica", "software"];
/// The number of documents in one write.
const REDUCED_AT_ONCE: usize = 64;

/// The members that have left the cluster, and whose documents still have fields that only a running member needs, such
/// as addresses. These fields are removed after a delay, which counts from the time of the document's last change, in
/// ms.
#[derive(Clone, Debug, Default)]
pub(super) struct ShrinkQueue {
    by_node: BTreeMap<NodeId, u64>,
    by_time: BTreeSet<(u64, NodeId)>,
}

impl ShrinkQueue {
    /// Call this after the member's document has changed. `document` is `None` unless the member has left.
    pub fn update(&mut self, node: NodeId, document: Option<&Document>) {
        let changed_ms = document.and_then(|document| {
            let written_ms =
                |field| document.cells_of(field).flat_map(|cell| cell.live_entries()).map(|it| it.at.ms()).max();
            let described_ms = DROPPED.into_iter().filter_map(written_ms).max()?;
            Some(written_ms("status")?.max(described_ms))
        });
        if let Some(earlier_ms) = self.by_node.remove(&node) {
            self.by_time.remove(&(earlier_ms, node));
        }
        self.by_node.extend(changed_ms.map(|ms| (node, ms)));
        self.by_time.extend(changed_ms.map(|ms| (ms, node)));
    }
}

/// The members whose documents this node must reduce now. Only an up-to-date node does this, because it must know
/// whether they have returned.
pub(in crate::engine) fn shrinking_due(view: MembershipView<'_>, now: Now) -> Option<Vec<NodeId>> {
    let is_old = |(ms, _): &&(u64, NodeId)| ms + view.config.limits.departed_ms <= now.wall_ms;
    let old = view.membership.members.shrink_queue.by_time.iter().take_while(is_old);
    let gone = old.map(|(_, node)| *node).filter(|node| view.peers.get(node).is_none());
    let due = Vec::from_iter(gone.take(REDUCED_AT_ONCE));
    let may_write = || view.is_member() && view.is_leader() && view.is_up_to_date_with_quorum(now);
    (!due.is_empty() && may_write()).then_some(due)
}

/// The writes that reduce the documents of these members.
pub(in crate::engine) fn plan_shrinking(nodes: &[NodeId]) -> Vec<(Address, Write)> {
    let edits = || Write::Edits(DROPPED.map(|field| Edit::Unset { field: field.into() }).into());
    nodes.iter().filter_map(|node| Some((member::address(*node).ok()?, edits()))).collect()
}

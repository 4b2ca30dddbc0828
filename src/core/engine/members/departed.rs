//! Reduces the document of a member 30 days after it has left.
//!
//! The document keeps the name, the status, the audit anchor, the record of the gate and the decision about an
//! eviction. It is never deleted: a node that returns with an old disk would then not learn that it has left.

use std::collections::{BTreeMap, BTreeSet};

use super::gate;
use crate::clock::NodeId;
use crate::document::{Edit, Write};
use crate::engine::{Awaited, Now, Replica};

/// The time for which the document of a departed member stays whole, in ms.
pub const WHOLE_MS: u64 = 30 * 24 * 3_600_000;
/// The fields that only a running member needs. It writes them again if it returns.
const DROPPED: [&str; 7] = ["acceptor", "addresses", "api", gate::LEVEL, "region", "replica", "software"];
/// The number of documents in one write.
const REDUCED_AT_ONCE: usize = 64;

/// The departed members whose documents are still whole, with the time of their last change in ms.
#[derive(Clone, Debug, Default)]
pub(super) struct Departures {
    by_node: BTreeMap<NodeId, u64>,
    by_time: BTreeSet<(u64, NodeId)>,
}

impl Replica {
    /// Call this after the member's document, which has this name, has changed.
    pub(super) fn note_departure(&mut self, node: NodeId, name: &str) {
        let has_left = self.members.get(&node).is_some_and(|member| member.left);
        let changed_ms = self.state.document(name).filter(|_| has_left).and_then(|document| {
            let written_ms = |field| document.cells_of(field).flat_map(|cell| cell.valued()).map(|it| it.at.ms()).max();
            let described_ms = DROPPED.into_iter().filter_map(written_ms).max()?;
            Some(written_ms("status")?.max(described_ms))
        });
        let Departures { by_node, by_time } = &mut self.members.departures;
        if let Some(earlier_ms) = by_node.remove(&node) {
            by_time.remove(&(earlier_ms, node));
        }
        by_node.extend(changed_ms.map(|ms| (node, ms)));
        by_time.extend(changed_ms.map(|ms| (ms, node)));
    }

    /// The members whose documents this node must reduce now. It must know whether they have returned.
    pub(in crate::engine) fn departures_due(&self, now: Now) -> Option<Vec<NodeId>> {
        let old = self.members.departures.by_time.iter().take_while(|(ms, _)| ms + WHOLE_MS <= now.wall_ms);
        let gone = old.map(|(_, node)| *node).filter(|node| !self.peers.contains_key(node));
        let due = Vec::from_iter(gone.take(REDUCED_AT_ONCE));
        let leads =
            || self.members.is_present(&self.id.node) && self.members.leads(&self.id.node, |it| self.liveness(it));
        (!due.is_empty() && leads() && self.has_quorum() && self.is_up_to_date(now)).then_some(due)
    }

    pub(in crate::engine) fn reduce_departed(&mut self, nodes: &[NodeId], now: Now) {
        let edits = || Write::Edits(DROPPED.map(|field| Edit::Unset { field: field.into() }).into());
        let writes = Vec::from_iter(nodes.iter().filter_map(|node| Some((self.member_address(*node).ok()?, edits()))));
        // The write fails if this node is fenced. The next tick tries again.
        let _ = self.write(&writes, Awaited::Here, now);
    }
}

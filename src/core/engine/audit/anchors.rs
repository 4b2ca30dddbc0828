//! Stores the anchors of all members, including this node. An anchor is the signed head of an audit chain. Many nodes
//! store each anchor, so no single node can change it.
//!
//! Each anchor is a row in the tree `audit`, with the key `01 | node (32) | index u64 BE | hash (32)`. These keys sort
//! after this node's chain and before the imported chains. If two anchors have the same index but different hashes,
//! both are kept, because they prove a fork.

use std::collections::BTreeMap;

use super::rows::Rows;
use crate::clock::NodeId;
use crate::history::audit::{Anchor, Hash};

const PREFIX: u8 = 1;
/// The maximum number of anchors to keep for another node. Above this limit, half of the older anchors are removed. A
/// node publishes at most one anchor per minute, so the last half hour has no gaps. An anchor takes about 150 bytes.
pub const ANCHORS_OF_NODE_MAX: usize = 64;
/// The maximum number of its own anchors that this node keeps. Together they take about 300 KB. The node can delete old
/// records only up to one of these anchors.
pub const OWN_ANCHORS_MAX: usize = 2_048;
/// The maximum number of nodes whose anchors are stored. An anchor takes about 300 bytes in memory. With 64 anchors for
/// each node, the total is about 80 MB.
pub const NODES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct Anchors {
    of: BTreeMap<NodeId, BTreeMap<(u64, Hash), Anchor>>,
}

pub(super) fn is_key(key: &[u8]) -> bool {
    key.first() == Some(&PREFIX)
}

fn key_of(anchor: &Anchor) -> Vec<u8> {
    [&[PREFIX][..], &anchor.node.0, &anchor.index.to_be_bytes(), &anchor.hash].concat()
}

impl Anchors {
    /// Anchors of a node, oldest first.
    pub fn of(&self, node: &NodeId) -> impl Iterator<Item = &Anchor> {
        self.of.get(node).into_iter().flat_map(BTreeMap::values)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Anchor> {
        self.of.values().flat_map(BTreeMap::values)
    }

    /// If the limit keeps a present member out, drops the anchors of a departed one. Its document still has the last.
    pub(super) fn make_room(&mut self, node: &NodeId, has_left: impl Fn(&NodeId) -> bool, rows: &mut Rows) {
        if self.of.len() >= NODES_MAX && !self.of.contains_key(node) && !has_left(node) {
            let departed = self.of.keys().copied().find(has_left);
            let dropped = departed.and_then(|departed| self.of.remove(&departed)).unwrap_or_default();
            dropped.values().for_each(|anchor| rows.remove(key_of(anchor)));
        }
    }

    /// Stores a new anchor. The caller must have checked its signature.
    pub(super) fn hold(&mut self, anchor: &Anchor, own: bool, rows: &mut Rows) {
        let is_one_too_many = !self.of.contains_key(&anchor.node) && self.of.len() >= NODES_MAX;
        if !own && (is_one_too_many || rows.is_full()) {
            return;
        }
        let held = self.of.entry(anchor.node).or_default();
        if held.insert((anchor.index, anchor.hash), *anchor).is_some() {
            return;
        }
        rows.put(key_of(anchor), anchor.encode());
        let most = if own { OWN_ANCHORS_MAX } else { ANCHORS_OF_NODE_MAX };
        if held.len() > most {
            let thinned: Vec<(u64, Hash)> = held.keys().take(most / 2).step_by(2).copied().collect();
            for gone in thinned.iter().filter_map(|key| held.remove(key)) {
                rows.remove(key_of(&gone));
            }
        }
    }

    /// Loads a row. Returns `None` if it is invalid.
    pub(super) fn load(&mut self, bytes: &[u8]) -> Option<()> {
        let anchor = Anchor::decode(bytes).ok()?;
        self.of.entry(anchor.node).or_default().insert((anchor.index, anchor.hash), anchor);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anchor(index: u64) -> Anchor {
        Anchor { node: NodeId([7; 32]), index, hash: [index as u8; 32], at_ms: index, signature: [0; 64] }
    }

    #[test]
    fn old_anchors_are_thinned_and_the_newest_all_kept() {
        let (mut anchors, mut rows) = (Anchors::default(), Rows::default());
        (0..1_000).for_each(|n| anchors.hold(&anchor(n), false, &mut rows));
        let held: Vec<u64> = anchors.of(&NodeId([7; 32])).map(|anchor| anchor.index).collect();
        assert!(held.len() <= ANCHORS_OF_NODE_MAX && held.ends_with(&[997, 998, 999]), "{held:?}");
        assert!(held[0] < 900, "some of the old ones stay: {held:?}");
        let kept: Vec<_> = rows.take().into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        assert_eq!(kept.len(), held.len());
        let mut read = Anchors::default();
        kept.iter().for_each(|(key, value)| assert!(is_key(key) && read.load(value).is_some()));
        assert_eq!(read.iter().collect::<Vec<_>>(), anchors.iter().collect::<Vec<_>>());
    }
}

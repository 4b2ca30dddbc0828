//! Stores the signed heads of all members, including this node. A *signed head* is a node's signature over the newest
//! record of its audit chain. Many nodes store each one, so no single node can rewrite its audit and replace the
//! signatures too.
//!
//! Each signed head is a row in the tree `audit`, with the key `01 | node (32) | index u64 BE | hash (32)`. These keys
//! sort after this node's chain and before the imported chains. If two signed heads have the same index but different
//! hashes, both are kept, because they prove a fork.

use std::collections::BTreeMap;

use super::rows::AuditWriteBuffer;
use crate::clock::NodeId;
use crate::history::audit::{Hash, SignedHead};

const PREFIX: u8 = 1;
/// The maximum number of its own signed heads that this node keeps. Together they take about 300 KB. The node can
/// delete old records only up to one of these signed heads.
pub const OWN_SIGNED_HEADS_MAX: usize = 2_048;
/// The maximum number of nodes whose signed heads are stored. A signed head takes about 300 bytes in memory. With 64
/// signed heads for each node, the total is about 80 MB.
pub const NODES_MAX: usize = 4_096;

/// The signed heads that this node stores, by signer. A signed head is a member's signature over the newest record of
/// its audit log, so a later change of that log can be detected.
#[derive(Debug)]
pub struct SignedHeads {
    of: BTreeMap<NodeId, BTreeMap<(u64, Hash), SignedHead>>,
    of_other_max: usize,
}

pub(super) fn is_key(key: &[u8]) -> bool {
    key.first() == Some(&PREFIX)
}

fn key_of(signed_head: &SignedHead) -> Vec<u8> {
    [&[PREFIX][..], &signed_head.node.0, &signed_head.index.to_be_bytes(), &signed_head.hash].concat()
}

impl SignedHeads {
    /// Keeps up to `of_other_max` signed heads of each other node.
    pub(super) fn new(of_other_max: usize) -> Self {
        Self { of: BTreeMap::new(), of_other_max }
    }

    /// Signed heads of a node, oldest first.
    pub fn of(&self, node: &NodeId) -> impl Iterator<Item = &SignedHead> {
        self.of.get(node).into_iter().flat_map(BTreeMap::values)
    }

    pub fn iter(&self) -> impl Iterator<Item = &SignedHead> {
        self.of.values().flat_map(BTreeMap::values)
    }

    /// If the limit on nodes keeps a present member out, drops the signed heads of a member that has left. That
    /// member's document still has its last signed head.
    pub(super) fn make_room(&mut self, node: &NodeId, has_left: impl Fn(&NodeId) -> bool, rows: &mut AuditWriteBuffer) {
        if self.of.len() >= NODES_MAX && !self.of.contains_key(node) && !has_left(node) {
            let departed = self.of.keys().copied().find(has_left);
            self.remove_nodes(|node| Some(*node) == departed, rows);
        }
    }

    pub(super) fn remove_nodes(&mut self, is_gone: impl Fn(&NodeId) -> bool, rows: &mut AuditWriteBuffer) {
        for (_, dropped) in self.of.extract_if(.., |node, _| is_gone(node)) {
            dropped.values().for_each(|signed_head| rows.remove(key_of(signed_head)));
        }
    }

    /// Stores a new signed head. The caller must have checked its signature.
    pub(super) fn insert(&mut self, signed_head: &SignedHead, own: bool, rows: &mut AuditWriteBuffer) {
        let is_one_too_many = !self.of.contains_key(&signed_head.node) && self.of.len() >= NODES_MAX;
        if !own && (is_one_too_many || rows.is_full()) {
            return;
        }
        let held = self.of.entry(signed_head.node).or_default();
        if held.insert((signed_head.index, signed_head.hash), *signed_head).is_some() {
            return;
        }
        rows.put(key_of(signed_head), signed_head.encode());
        let most = if own { OWN_SIGNED_HEADS_MAX } else { self.of_other_max };
        if held.len() > most {
            let thinned: Vec<(u64, Hash)> = held.keys().take(most / 2).step_by(2).copied().collect();
            for gone in thinned.iter().filter_map(|key| held.remove(key)) {
                rows.remove(key_of(&gone));
            }
        }
    }

    /// Loads a row. Returns `None` if it is invalid.
    pub(super) fn load(&mut self, bytes: &[u8]) -> Option<()> {
        let signed_head = SignedHead::decode(bytes).ok()?;
        self.of.entry(signed_head.node).or_default().insert((signed_head.index, signed_head.hash), signed_head);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signed_head(index: u64) -> SignedHead {
        SignedHead { node: NodeId([7; 32]), index, hash: [index as u8; 32], at_ms: index, signature: [0; 64] }
    }

    #[test]
    fn old_signed_heads_are_thinned_and_the_newest_all_kept() {
        let mut signed_heads = SignedHeads::new(64);
        let mut rows = AuditWriteBuffer::default();
        (0..1_000).for_each(|n| signed_heads.insert(&signed_head(n), false, &mut rows));
        let held: Vec<u64> = signed_heads.of(&NodeId([7; 32])).map(|signed_head| signed_head.index).collect();
        assert!(held.len() <= 64 && held.ends_with(&[997, 998, 999]), "{held:?}");
        assert!(held[0] < 900, "some of the old ones stay: {held:?}");
        let kept: Vec<_> = rows.take().into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        assert_eq!(kept.len(), held.len());
        let mut read = SignedHeads::new(64);
        kept.iter().for_each(|(key, value)| assert!(is_key(key) && read.load(value).is_some()));
        assert_eq!(read.iter().collect::<Vec<_>>(), signed_heads.iter().collect::<Vec<_>>());
    }
}

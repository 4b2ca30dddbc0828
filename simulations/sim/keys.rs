//! Fake signatures that take only nanoseconds to compute. The simulator decides who can sign, so it needs no
//! cryptography.

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::keys::NodeKeys;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The keys of one simulated node. Every node could compute the signatures of another node. Hostile members never do
/// this: they forge batches with invalid signatures.
#[derive(Clone, Debug)]
pub struct SimKeys(pub NodeId);

fn signature(node: &NodeId, message: &[u8; 32]) -> [u8; 64] {
    let mut signature = [0; 64];
    for (part, seed) in signature.chunks_exact_mut(16).zip(1..) {
        let node = xxh3_128_with_seed(&node.0, seed);
        part.copy_from_slice(&xxh3_128_with_seed(message, seed).wrapping_mul(node | 1).to_le_bytes());
    }
    signature
}

impl NodeKeys for SimKeys {
    fn node(&self) -> NodeId {
        self.0
    }

    fn sign(&self, message: &[u8; 32]) -> [u8; 64] {
        signature(&self.0, message)
    }

    fn verify(&self, node: &NodeId, message: &[u8; 32], given: &[u8; 64]) -> bool {
        signature(node, message) == *given
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_its_message_and_its_node_only() {
        let alice = SimKeys(NodeId([1; 32]));
        let bob = SimKeys(NodeId([2; 32]));
        let signature = alice.sign(&[7; 32]);
        assert!(bob.verify(&alice.node(), &[7; 32], &signature));
        assert!(!bob.verify(&alice.node(), &[8; 32], &signature));
        assert!(!bob.verify(&bob.node(), &[7; 32], &signature));
    }
}

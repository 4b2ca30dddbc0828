//! The keys with which a node signs its batches of ops, and verifies those of other nodes. [`NodeKeys`] is a trait
//! because a real node signs with its ed25519 key, while the simulator uses a cheaper method.

use std::fmt;
use std::sync::Arc;

use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};

use crate::clock::{NodeId, ReplicaId, Slot};

/// The id and the keys of this replica.
#[derive(Debug)]
pub(super) struct ReplicaIdentity {
    pub id: ReplicaId,
    pub slot: Slot,
    pub keys: Arc<dyn NodeKeys>,
    /// The wall clock when this process started.
    pub started_ms: u64,
}

/// Signs this node's batches and checks those of others.
pub trait NodeKeys: fmt::Debug + Send + Sync {
    /// The id of the node that signs.
    fn node(&self) -> NodeId;
    /// Signs a digest with the key of this node.
    fn sign(&self, message: &[u8; 32]) -> [u8; 64];
    /// True if `node` made this signature of the digest.
    fn verify(&self, node: &NodeId, message: &[u8; 32], signature: &[u8; 64]) -> bool;
}

/// The keys of a real node, which signs its batches of ops and verifies those of others with ed25519 (RFC 8032). A
/// node's id is its public key.
pub struct Ed25519 {
    key: SigningKey,
}

impl Ed25519 {
    /// Derives the key pair from a secret.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self { key: SigningKey::from_bytes(seed) }
    }
}

impl fmt::Debug for Ed25519 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ed25519({:?})", self.node())
    }
}

impl NodeKeys for Ed25519 {
    fn node(&self) -> NodeId {
        NodeId(self.key.verifying_key().to_bytes())
    }

    fn sign(&self, message: &[u8; 32]) -> [u8; 64] {
        self.key.sign(message).to_bytes()
    }

    fn verify(&self, node: &NodeId, message: &[u8; 32], signature: &[u8; 64]) -> bool {
        verify_signature(node, message, signature)
    }
}

/// Returns true if `node` signed `message`. Anyone can check this, because a node's id is its public key.
pub fn verify_signature(node: &NodeId, message: &[u8; 32], signature: &[u8; 64]) -> bool {
    let Ok(key) = VerifyingKey::from_bytes(&node.0) else { return false };
    key.verify_strict(message, &ed25519_dalek::Signature::from_bytes(signature)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_its_message_and_its_node_only() {
        let alice = Ed25519::from_seed(&[1; 32]);
        let bob = Ed25519::from_seed(&[2; 32]);
        let signature = alice.sign(&[7; 32]);
        assert!(bob.verify(&alice.node(), &[7; 32], &signature));
        assert!(!bob.verify(&alice.node(), &[8; 32], &signature));
        assert!(!bob.verify(&bob.node(), &[7; 32], &signature));
    }
}

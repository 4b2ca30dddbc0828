//! A cluster key, which is the shared secret that nodes need to connect, and the public id that names it.

use std::fmt;

use folkmoot_core::clock::NodeId;
use serde::{Deserialize, Serialize};

use crate::secret::Secret;

/// One generation of the cluster key, with the seed from which the API derives its certificate authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyGeneration {
    /// The first key of a cluster has the number 1. Each rotation takes a higher number.
    pub number: u64,
    /// The pre-shared key of the network.
    pub secret: Secret,
    pub ca_seed: Secret,
    /// The members at the start of the rotation, sorted. Only these nodes get the key over a link. So a node that was
    /// evicted does not get it, not even from a member that has not heard of the eviction yet.
    pub recipients: Vec<NodeId>,
}

/// Names a key without revealing it. Ids have a total order, so all nodes agree on which of two keys is the newer one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct KeyId {
    pub number: u64,
    fingerprint: [u8; 8],
}

impl KeyGeneration {
    /// The first key of a cluster.
    pub fn generate(ca_seed: Secret) -> Self {
        Self { number: 1, secret: Secret::random(), ca_seed, recipients: Vec::new() }
    }

    /// The first key of a cluster that was set up with a swarm key file. All its nodes derive the same CA seed.
    pub fn import(secret: Secret) -> Self {
        let ca_seed = Secret::derive("folkmoot 1 CA seed of a swarm key", &secret);
        Self { secret, ..Self::generate(ca_seed) }
    }

    pub fn id(&self) -> KeyId {
        let hash = blake3::derive_key("folkmoot 1 fingerprint of a cluster key", self.secret.as_slice());
        KeyId { number: self.number, fingerprint: std::array::from_fn(|index| hash[index]) }
    }

    pub fn has_recipient(&self, node: &NodeId) -> bool {
        self.recipients.binary_search(node).is_ok()
    }
}

/// Does not print the secrets, so that they cannot get into a log.
impl fmt::Debug for KeyGeneration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("number", &self.number).finish_non_exhaustive()
    }
}

impl KeyId {
    pub fn fingerprint(&self) -> String {
        hex::encode(self.fingerprint)
    }
}

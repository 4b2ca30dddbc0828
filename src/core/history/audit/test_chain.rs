//! A test node with an audit.

use std::collections::BTreeMap;

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use serde_json::json;

use super::chain::AppendedRecord;
use super::*;
use crate::clock::{Incarnation, NodeId};

#[derive(Clone, Debug)]
pub struct Signer(SigningKey);

impl Signer {
    pub fn new(seed: u8) -> Self {
        Self(SigningKey::from_bytes(&[seed; 32]))
    }

    pub fn node(&self) -> NodeId {
        NodeId(self.0.verifying_key().to_bytes())
    }

    pub fn sign(&self) -> impl Fn(&[u8; 32]) -> [u8; 64] + use<> {
        let key = self.0.clone();
        move |message| key.sign(message).to_bytes()
    }
}

pub fn check(node: &NodeId, message: &[u8; 32], signature: &[u8; 64]) -> bool {
    let Ok(key) = VerifyingKey::from_bytes(&node.0) else { return false };
    key.verify_strict(message, &Signature::from_bytes(signature)).is_ok()
}

/// A chain and its stored rows.
#[derive(Clone, Debug)]
pub struct TestChain {
    pub signer: Signer,
    pub chain: AuditHashChain,
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    pub signed_heads: Vec<SignedHead>,
}

impl TestChain {
    pub fn new() -> Self {
        Self::of(1)
    }

    pub fn of(seed: u8) -> Self {
        let signer = Signer::new(seed);
        Self { chain: AuditHashChain::new(signer.node()), signer, rows: BTreeMap::new(), signed_heads: Vec::new() }
    }

    pub fn with(records: u64) -> Self {
        let mut world = Self::new();
        (0..records).for_each(|n| world.append(entry(n)));
        world
    }

    pub fn node(&self) -> NodeId {
        self.signer.node()
    }

    pub fn append(&mut self, entry: AuditEntry) {
        let appended = self.chain.append(&entry);
        self.store(appended);
    }

    pub fn start(&mut self, incarnation: u8) {
        let appended = self.chain.append_started(&Incarnation([incarnation; 16]), 0);
        self.store(appended);
    }

    fn store(&mut self, appended: AppendedRecord) {
        self.rows.insert(appended.row.key, appended.row.bytes);
        self.chain.mark_durable(appended.head.index);
    }

    /// Signs the head and stores the result, as other nodes do.
    pub fn sign_head(&mut self) -> SignedHead {
        let signed_head = self.chain.sign_head(1_000, &self.signer.sign()).expect("something new is stored");
        self.signed_heads.push(signed_head);
        signed_head
    }

    /// Removes the records up to `signed_head`.
    pub fn cut(&mut self, signed_head: &SignedHead) {
        let row = self.rows[&row::key_of(signed_head.index)[..]].clone();
        let cut = self.chain.prune(signed_head, &row, "operator", 2_000, &self.signer.sign(), &check).expect("a cut");
        for key in cut.keys_to_remove() {
            self.rows.remove(&key[..]);
        }
        self.rows.insert(cut.base_row.key, cut.base_row.bytes);
        self.store(cut.record);
    }

    pub fn verify(&self) -> Report {
        verify(self.node(), &self.rows, &self.signed_heads, &check)
    }
}

/// Returns a test entry whose fields depend on `n`.
pub fn entry(n: u64) -> AuditEntry {
    let kind = Kind::ALL[1 + n as usize % 9];
    AuditEntry::new(kind, ["alice", "policy/vms", "bob"][n as usize % 3], 1_000 + n * 10)
        .document(format!("vms/vm-{}", n % 7))
        .field(["power_state", "owner"][n as usize % 2])
        .conflict(format!("c{}", n / 2))
        .detail(json!({ "n": n, "strategy": "last_writer" }))
}

//! A *signed head* is a node's signature over the index and the hash of one record of its chain. The HTTP API and
//! exports call it an anchor.
//!
//! ```text
//! head       version u8 | node (32) | index varint | hash (32) | at_ms varint | signature (64)
//! signed     blake3(tag of a signed head, node | index u64 BE | hash | at_ms u64 BE)
//! ```
//!
//! Other nodes store the signed head. So they can detect if the signer changes its chain later. This module does not
//! distribute signed heads.

use super::hash::{Hash, HashDomain, from_hex};
use super::row::INDEX_MAX;
use crate::clock::NodeId;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

const VERSION: u8 = 1;

/// A callback that signs a 32-byte hash with this node's private key. The audit uses it to sign the head of its chain.
pub type SignFn<'a> = &'a dyn Fn(&[u8; 32]) -> [u8; 64];
/// A callback that checks whether a signature over a 32-byte hash comes from the given node. The audit uses it to
/// verify the signed heads of a chain.
pub type VerifySignatureFn<'a> = &'a dyn Fn(&NodeId, &[u8; 32], &[u8; 64]) -> bool;

/// A node's signed statement that its audit chain has a record with this index and hash. Other nodes keep it, so that
/// the signer cannot change this record or an earlier one without being detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedHead {
    /// The node that wrote the chain.
    pub node: NodeId,
    /// The signed record. The signature also covers all records before it.
    pub index: u64,
    /// The hash of the record, which also covers all earlier ones.
    pub hash: Hash,
    /// The time of the signature, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Made with the key of the node.
    pub signature: [u8; 64],
}

impl SignedHead {
    /// Signs the record with this index and hash.
    pub fn sign(node: NodeId, index: u64, hash: Hash, at_ms: u64, sign: SignFn<'_>) -> Self {
        let mut signed_head = Self { node, index, hash, at_ms, signature: [0; 64] };
        signed_head.signature = sign(&signed_head.message());
        signed_head
    }

    /// Verifies the signature of the node.
    pub fn verify(&self, check: VerifySignatureFn<'_>) -> bool {
        self.index <= INDEX_MAX && check(&self.node, &self.message(), &self.signature)
    }

    fn message(&self) -> [u8; 32] {
        HashDomain::SignedHead.hash(&self.fields())
    }

    /// Encodes all fields except the signature. Each field has a fixed length.
    pub(super) fn fields(&self) -> [u8; 80] {
        let mut bytes = [0; 80];
        bytes[..32].copy_from_slice(&self.node.0);
        bytes[32..40].copy_from_slice(&self.index.to_be_bytes());
        bytes[40..72].copy_from_slice(&self.hash);
        bytes[72..].copy_from_slice(&self.at_ms.to_be_bytes());
        bytes
    }

    /// The bytes that are stored and sent.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = ByteWriter { bytes: Vec::with_capacity(150) };
        writer.u8(VERSION);
        writer.raw(&self.node.0);
        writer.varint(self.index);
        writer.raw(&self.hash);
        writer.varint(self.at_ms);
        writer.raw(&self.signature);
        writer.bytes
    }

    /// Decodes a signed head, without checking the signature. Check it with [`SignedHead::verify`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = ByteReader::new(bytes);
        reader.version(VERSION)?;
        let node = NodeId(reader.array()?);
        let index = reader.varint()?;
        let hash = reader.array()?;
        let at_ms = reader.varint()?;
        let signature = reader.array()?;
        reader.finish()?;
        Ok(Self { node, index, hash, at_ms, signature })
    }

    /// The encoded signed head in hex, for documents, files and people.
    pub fn to_hex(&self) -> String {
        hex::encode(self.encode())
    }

    /// Decodes a signed head from hexadecimal text.
    pub fn from_hex(text: &str) -> Result<Self, DecodeError> {
        // A signed head has at most 1 + 32 + 10 + 32 + 10 + 64 bytes. Each byte takes two hex digits.
        let bytes = Some(text).filter(|text| text.len() <= 2 * 149).and_then(from_hex);
        Self::decode(&bytes.ok_or(DecodeError::Bounds("a signed head's hex digits"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_chain::{Signer, check};
    use super::*;

    #[test]
    fn changing_any_field_invalidates_a_signed_head() {
        let alice = Signer::new(1);
        let bob = Signer::new(2);
        let signed_head = SignedHead::sign(alice.node(), 300, [7; 32], 5, &alice.sign());
        assert_eq!(SignedHead::decode(&signed_head.encode()), Ok(signed_head));
        assert_eq!(SignedHead::from_hex(&signed_head.to_hex()), Ok(signed_head));
        assert!(signed_head.verify(&check));
        for forged in [
            SignedHead { node: bob.node(), ..signed_head },
            SignedHead { index: 301, ..signed_head },
            SignedHead { hash: [8; 32], ..signed_head },
            SignedHead { at_ms: 6, ..signed_head },
        ] {
            assert!(!forged.verify(&check), "{forged:?}");
        }
        assert!(SignedHead::from_hex(&"0".repeat(1_000)).is_err());
    }

    /// The same key also signs other 32-byte hashes, such as batch hashes. These signatures must be invalid in signed
    /// heads.
    #[test]
    fn a_signature_without_the_signed_head_tag_is_invalid() {
        let alice = Signer::new(1);
        let mut signed_head = SignedHead::sign(alice.node(), 1, [7; 32], 5, &alice.sign());
        signed_head.signature = (alice.sign())(blake3::hash(&signed_head.fields()).as_bytes());
        assert!(!signed_head.verify(&check));
    }
}

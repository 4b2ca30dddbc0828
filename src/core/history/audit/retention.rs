//! Removes old records from an audit chain in such a way that the remaining records can still be verified.
//!
//! Records are only removed up to a signed head. That head becomes the *base* of the chain, and the first remaining
//! record refers to its hash. The node adds a second signature to the base, with a separate tag. Signed heads are
//! public. So without the second signature, anybody could turn a signed head into a base and hide old records.

use super::hash::HashDomain;
use super::signed_head::{SignFn, SignedHead, VerifySignatureFn};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

const VERSION: u8 = 1;

/// The starting point of an audit chain whose oldest records were removed. It holds the signed index and hash of the
/// last removed record, so that the remaining records can still be verified.
///
/// ```text
/// base       version u8 | signed head slice | cut_at_ms varint | signature (64)
/// signed     blake3(tag of a base, the head's fields | the head's signature | cut_at_ms u64 BE)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// The signed head of the last removed record.
    pub signed_head: SignedHead,
    /// The time when the old records were removed.
    pub cut_at_ms: u64,
    /// Made with the key of the node.
    pub signature: [u8; 64],
}

impl Base {
    pub(super) fn sign(signed_head: SignedHead, cut_at_ms: u64, sign: SignFn<'_>) -> Self {
        let mut base = Self { signed_head, cut_at_ms, signature: [0; 64] };
        base.signature = sign(&base.message());
        base
    }

    /// Verifies that the node signed both the head and the time of the pruning.
    pub fn verify(&self, check: VerifySignatureFn<'_>) -> bool {
        self.signed_head.verify(check) && check(&self.signed_head.node, &self.message(), &self.signature)
    }

    fn message(&self) -> [u8; 32] {
        let cut_at = self.cut_at_ms.to_be_bytes();
        HashDomain::Base.hash(&[&self.signed_head.fields()[..], &self.signed_head.signature, &cut_at].concat())
    }

    /// The bytes that are stored and sent.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = ByteWriter::new();
        writer.u8(VERSION);
        writer.slice(&self.signed_head.encode());
        writer.varint(self.cut_at_ms);
        writer.raw(&self.signature);
        writer.bytes
    }

    /// Decodes a base, without checking its signatures. Check them with [`Base::verify`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = ByteReader::new(bytes);
        reader.version(VERSION)?;
        let signed_head = SignedHead::decode(reader.slice()?)?;
        let cut_at_ms = reader.varint()?;
        let signature = reader.array()?;
        reader.finish()?;
        Ok(Self { signed_head, cut_at_ms, signature })
    }
}

/// Says how long the audit keeps its records, and how many of them at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditRetention {
    /// When a signed head reaches this age, the records that it covers are removed. Choose twice the age of the oldest
    /// events that people still ask about.
    pub keep_ms: u64,
    /// The maximum number of records. Above this limit, the oldest records are removed regardless of their age. A
    /// record takes 140 bytes plus its detail.
    pub records_max: u64,
}

impl Default for AuditRetention {
    /// Keeps records for a year, but at most two million of them. Two million records take about 500 MB.
    fn default() -> Self {
        Self { keep_ms: 365 * 24 * 3_600_000, records_max: 2_000_000 }
    }
}

impl AuditRetention {
    /// Returns the signed head up to which records should be removed. The age limit selects the newest one that is at
    /// least `keep_ms` old. The count limit selects the oldest one that leaves at most `records_max` records. The newer
    /// of the two is returned. Returns `None` if no limit is reached, or if no head is suitable. `signed_heads` must be
    /// this node's own, verified, and in any order.
    pub fn prune_point<'a>(&self, signed_heads: &'a [SignedHead], head: u64, now_ms: u64) -> Option<&'a SignedHead> {
        let written = || signed_heads.iter().filter(|signed_head| signed_head.index <= head);
        let old = written().filter(|a| a.at_ms.saturating_add(self.keep_ms) <= now_ms).max_by_key(|a| a.index);
        let excess = (head >= self.records_max)
            .then(|| written().filter(|a| head - a.index <= self.records_max).min_by_key(|a| a.index));
        old.into_iter().chain(excess.flatten()).max_by_key(|signed_head| signed_head.index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_chain::{Signer, check};
    use super::*;

    fn signed_head(index: u64) -> SignedHead {
        let alice = Signer::new(1);
        SignedHead::sign(alice.node(), index, [index as u8; 32], index * 100, &alice.sign())
    }

    #[test]
    fn a_signed_head_alone_is_not_enough_to_forge_a_base() {
        let alice = Signer::new(1);
        let mallory = Signer::new(2);
        let base = Base::sign(signed_head(5), 7, &alice.sign());
        assert_eq!(Base::decode(&base.encode()), Ok(base));
        assert!(base.verify(&check));
        assert!(!Base { signature: signed_head(5).signature, ..base }.verify(&check));
        assert!(!Base { signed_head: signed_head(6), ..base }.verify(&check));
        assert!(!Base { cut_at_ms: 8, ..base }.verify(&check));
        assert!(!Base::sign(signed_head(5), 7, &mallory.sign()).verify(&check));
        let unsigned = SignedHead { signature: [0; 64], ..signed_head(5) };
        assert!(!Base::sign(unsigned, 7, &alice.sign()).verify(&check));
    }

    #[test]
    fn the_age_and_count_limits_choose_the_signed_head_to_cut_at() {
        let signed_heads = [signed_head(10), signed_head(20), signed_head(30), signed_head(90)];
        let due = |keep_ms, records_max, head, now_ms| {
            AuditRetention { keep_ms, records_max }
                .prune_point(&signed_heads, head, now_ms)
                .map(|signed_head| signed_head.index)
        };
        assert_eq!(due(500, 1_000, 40, 1_400), None, "nothing is old");
        assert_eq!(due(500, 1_000, 40, 2_500), Some(20), "the newest signed head that is old enough");
        assert_eq!(due(u64::MAX, 25, 40, 0), Some(20), "no more than needed");
        assert_eq!(due(u64::MAX, 15, 60, 0), None, "90 is not written yet, and 30 would leave too many");
        assert_eq!(due(500, 5, 34, 1_600), Some(30), "whichever drops more");
    }
}

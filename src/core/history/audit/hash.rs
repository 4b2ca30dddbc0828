//! The hashes of the audit: blake3 with a separate tag for each purpose. So a hash for one purpose is never valid for
//! another.

use crate::clock::NodeId;

/// A blake3 hash.
pub type Hash = [u8; 32];

/// The purpose of a hash in the audit, for domain separation. The tag is hashed before the data, so a hash for one
/// purpose is never valid for another. Each tag ends with a zero byte, so no tag is a prefix of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HashDomain {
    /// The `previous` hash of a chain's first record.
    Genesis,
    Record,
    SignedHead,
    Base,
    /// The hash of a row that is not a valid record.
    InvalidRow,
}

impl HashDomain {
    fn bytes(self) -> &'static [u8] {
        match self {
            HashDomain::Genesis => b"folkmoot/audit/genesis/1\0",
            HashDomain::Record => b"folkmoot/audit/record/1\0",
            HashDomain::SignedHead => b"folkmoot/audit/anchor/1\0",
            HashDomain::Base => b"folkmoot/audit/base/1\0",
            HashDomain::InvalidRow => b"folkmoot/audit/debris/1\0",
        }
    }

    pub(super) fn hash(self, bytes: &[u8]) -> Hash {
        *blake3::Hasher::new().update(self.bytes()).update(bytes).finalize().as_bytes()
    }
}

/// The hash that the first record of `node` refers to. It depends on the node, so the chain of one node is never valid
/// for another node.
pub(super) fn genesis(node: &NodeId) -> Hash {
    HashDomain::Genesis.hash(&node.0)
}

/// Decodes lower-case hex. Returns `None` for any other text, so that each value has exactly one text.
pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok().filter(|_| !text.bytes().any(|digit| digit.is_ascii_uppercase()))
}

pub(super) fn hash_from_hex(text: &str) -> Option<Hash> {
    if text.len() != 64 {
        return None;
    }
    from_hex(text)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_has_one_text_for_each_value() {
        let bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(from_hex(&hex::encode(&bytes)), Some(bytes));
        for text in ["0", "0g", "AB", "é", " 0"] {
            assert_eq!(from_hex(text), None, "{text}");
        }
        assert_eq!(hash_from_hex("00"), None);
    }

    #[test]
    fn each_tag_gives_a_different_hash() {
        let mut hashes =
            [HashDomain::Genesis, HashDomain::Record, HashDomain::SignedHead, HashDomain::Base, HashDomain::InvalidRow]
                .map(|tag| tag.hash(b"x"));
        hashes.sort_unstable();
        assert!(hashes.windows(2).all(|pair| pair[0] != pair[1]));
    }
}

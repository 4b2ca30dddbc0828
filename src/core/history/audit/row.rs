//! The keys under which audit chains are stored.
//!
//! ```text
//! 00                         the base, once old records were dropped
//! index (8, big endian)      one record; its first byte is 0
//! ff | node (32) | key       the base or a record of another node's imported chain; `key` is one of the two above
//! ```
//!
//! The base comes before all records, and imported chains come after them. So reading a range returns a chain in order.

use crate::clock::NodeId;

/// The maximum index of a record. Up to this index, every key starts with the byte 0. At a million records per second,
/// a chain would reach this index after two thousand years.
pub const INDEX_MAX: u64 = (1 << 56) - 1;

/// The key of the base.
pub const BASE_KEY: &[u8] = &[0];

const IMPORTED: u8 = 0xff;

/// A key-value pair that the caller must write to the store for the audit log. It holds either one encoded record, or
/// the signed starting point of a chain whose oldest records were removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRow {
    pub key: Vec<u8>,
    pub bytes: Vec<u8>,
}

pub fn key_of(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// The index in a record's key. `None` if `key` is not the key of a record.
pub fn index_of(key: &[u8]) -> Option<u64> {
    let index = u64::from_be_bytes(key.try_into().ok()?);
    (index <= INDEX_MAX).then_some(index)
}

/// Returns the key range of this node's own chain. The end is exclusive.
pub fn own_key_range() -> (Vec<u8>, Vec<u8>) {
    (vec![0], vec![1])
}

/// Returns the store key for a row that was imported from `node`. `key` is the row's key in the original chain.
pub fn imported_key(node: &NodeId, key: &[u8]) -> Vec<u8> {
    [&[IMPORTED][..], &node.0, key].concat()
}

/// Splits the key of an imported row into the node and the key within its chain.
pub fn split_imported(key: &[u8]) -> Option<(NodeId, &[u8])> {
    let (node, key) = key.strip_prefix(&[IMPORTED])?.split_first_chunk::<32>()?;
    Some((NodeId(*node), key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_base_first_then_records_then_imported_chains() {
        let node = NodeId([0; 32]);
        let keys = [
            BASE_KEY.to_vec(),
            key_of(0).to_vec(),
            key_of(1).to_vec(),
            key_of(256).to_vec(),
            key_of(INDEX_MAX).to_vec(),
            imported_key(&node, BASE_KEY),
            imported_key(&node, &key_of(0)),
        ];
        assert!(keys.is_sorted());
        let (first, end) = own_key_range();
        assert!(keys[..5].iter().all(|key| *key >= first && *key < end) && keys[5] > end);
        assert_eq!(split_imported(&keys[6]), Some((node, &key_of(0)[..])));
        assert_eq!(split_imported(&keys[1]), None);
        assert_eq!(index_of(&key_of(INDEX_MAX)), Some(INDEX_MAX));
        assert_eq!(index_of(&key_of(INDEX_MAX + 1)), None);
    }
}

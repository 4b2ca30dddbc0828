//! Finds missing records.
//!
//! A checksum proves that a record is right, not that all records are there. One flipped bit in a sled file can remove
//! a page of records without an error. So each tree has a checksum of its own: the number of its records and the sum of
//! their checksums. It is written in the same batch as the records, and a scan of a whole tree checks it.
//!
//! ```text
//! key    0 · tag of the tree
//! value  xxh3-64 · count · sum (8 bytes each, little endian)
//! ```
//!
//! If a store has lost its last batches completely, the checksums of its trees still match. `watermark` detects such a
//! loss.

use folkmoot_core::engine::rows::persist::StoreTree;

use super::record::seal;

/// The number of records in one tree of the store, and the sum of their checksums. A scan compares them with what it
/// has read, to detect missing records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct TreeChecksum {
    pub count: u64,
    sum: u64,
}

impl TreeChecksum {
    pub fn add(&mut self, checksum: u64) {
        self.count = self.count.wrapping_add(1);
        self.sum = self.sum.wrapping_add(checksum);
    }

    pub fn subtract(&mut self, checksum: u64) {
        self.count = self.count.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(checksum);
    }

    pub fn to_bytes(self, tree: StoreTree) -> Vec<u8> {
        let body = [self.count.to_le_bytes(), self.sum.to_le_bytes()].concat();
        seal(tree, KEY, &body)
    }

    /// `None` when the bytes are not a checksum of this tree.
    pub fn from_bytes(tree: StoreTree, bytes: &[u8]) -> Option<Self> {
        let (count, sum) = super::record::unseal(tree, KEY, bytes)?.split_first_chunk()?;
        Some(Self { count: u64::from_le_bytes(*count), sum: u64::from_le_bytes(sum.try_into().ok()?) })
    }
}

/// The key with which a tree's checksum is sealed. No record can have this key, because it is too long.
const KEY: &[u8] = &[0; super::contract::KEY_BYTES_MAX + 1];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_changes_does_not_matter() {
        let mut one = TreeChecksum::default();
        let mut other = TreeChecksum::default();
        [3, u64::MAX, 9].into_iter().for_each(|sum| one.add(sum));
        [9, 5, 3, u64::MAX].into_iter().for_each(|sum| other.add(sum));
        assert_ne!(one, other);
        other.subtract(5);
        assert_eq!(one, other);
    }

    #[test]
    fn a_tree_checksum_round_trips_and_is_valid_only_for_its_tree() {
        let mut tree_checksum = TreeChecksum::default();
        tree_checksum.add(77);
        let bytes = tree_checksum.to_bytes(StoreTree::Cells);
        assert_eq!(TreeChecksum::from_bytes(StoreTree::Cells, &bytes), Some(tree_checksum));
        assert_eq!(TreeChecksum::from_bytes(StoreTree::Meta, &bytes), None);
        assert_eq!(TreeChecksum::from_bytes(StoreTree::Cells, &bytes[..23]), None);
    }
}

//! The format of a record on disk. The tree and the key together form one flat key. A checksum comes before the value.
//!
//! ```text
//! key    tag of the tree (1 byte) · key
//! value  xxh3-64 of tree name, key and value (8 bytes, little endian) · value
//! ```
//!
//! The checksum covers the key, so it also finds a record in the wrong place.

use folkmoot_core::engine::rows::persist::StoreTree;
use xxhash_rust::xxh3::Xxh3Default;

const CHECKSUM_LEN: usize = 8;

/// Tags stay below 128, because the sled backend uses the highest bit.
fn tag(tree: StoreTree) -> u8 {
    tree as u8
}

/// The flat key of a record.
pub(super) fn flat_key(tree: StoreTree, key: &[u8]) -> Vec<u8> {
    let mut flat = Vec::with_capacity(1 + key.len());
    flat.push(tag(tree));
    flat.extend_from_slice(key);
    flat
}

/// The first flat key after all keys of a tree.
pub(super) fn tree_end_key(tree: StoreTree) -> Vec<u8> {
    vec![tag(tree) + 1]
}

/// The number of the last batch is stored under this key. The number has eight bytes, little endian.
pub(super) const NUMBER_KEY: &[u8] = &[0, 0];

/// The key of a tree's checksum. It sorts before all trees.
pub(super) fn tree_checksum_key(tree: StoreTree) -> Vec<u8> {
    vec![0, tag(tree)]
}

/// The trees that can have records.
pub(super) fn stored_trees() -> impl Iterator<Item = StoreTree> {
    StoreTree::ALL.into_iter().chain([StoreTree::Runs])
}

pub(super) fn tree_of(flat: &[u8]) -> Option<StoreTree> {
    stored_trees().find(|tree| flat.first() == Some(&tag(*tree)))
}

/// Reads the checksum at the start of a stored value. Does not verify the checksum.
pub(super) fn checksum_of(sealed: &[u8]) -> Option<u64> {
    sealed.first_chunk().map(|sum| u64::from_le_bytes(*sum))
}

pub(super) fn seal(tree: StoreTree, key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(CHECKSUM_LEN + value.len());
    sealed.extend_from_slice(&checksum(tree, key, value));
    sealed.extend_from_slice(value);
    sealed
}

/// Returns a stored value without its checksum, or `None` if the checksum is wrong.
pub(super) fn unseal<'a>(tree: StoreTree, key: &[u8], sealed: &'a [u8]) -> Option<&'a [u8]> {
    let (sum, value) = sealed.split_first_chunk::<CHECKSUM_LEN>()?;
    (*sum == checksum(tree, key, value)).then_some(value)
}

fn checksum(tree: StoreTree, key: &[u8], value: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut hash = Xxh3Default::new();
    hash.update(tree.name().as_bytes());
    // The length keeps `a` + `bc` apart from `ab` + `c`.
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(value);
    hash.digest().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_breaks_the_seal() {
        let sealed = seal(StoreTree::Cells, b"key", b"value");
        assert_eq!(unseal(StoreTree::Cells, b"key", &sealed), Some(&b"value"[..]));
        for bit in 0..sealed.len() * 8 {
            let mut flipped = sealed.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unseal(StoreTree::Cells, b"key", &flipped), None, "bit {bit}");
        }
        assert_eq!(unseal(StoreTree::Cells, b"key", &sealed[..5]), None);
    }

    #[test]
    fn a_record_in_the_wrong_place_is_refused() {
        let sealed = seal(StoreTree::Cells, b"key", b"value");
        assert_eq!(unseal(StoreTree::Ballots, b"key", &sealed), None);
        assert_eq!(unseal(StoreTree::Cells, b"kez", &sealed), None);
        let shifted = seal(StoreTree::Cells, b"ab", b"c");
        assert_ne!(shifted[..8], seal(StoreTree::Cells, b"a", b"bc")[..8]);
    }

    #[test]
    fn trees_do_not_overlap() {
        for pair in StoreTree::ALL.windows(2) {
            assert!(flat_key(pair[0], &[0xff; 64]) < tree_end_key(pair[0]));
            assert!(tree_end_key(pair[0]) <= flat_key(pair[1], b""));
        }
        assert!(StoreTree::ALL.iter().all(|tree| tag(*tree) < 0x7f));
    }
}

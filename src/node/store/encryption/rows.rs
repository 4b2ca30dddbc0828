//! Encrypts the rows of a store. Keys contain the names of documents, so the real key moves into the value.
//!
//! ```text
//! key     the first 24 bytes of the keyed hash of: tag of the tree | real key
//! value   a message with: length of the real key u16 | real key | real value
//! ```
//!
//! The stored keys have no useful order. So a start sorts the rows in memory.

use folkmoot_core::engine::rows::persist::{StoreTree, StoreWrite};

use super::cipher::{Cipher, CipherContext};

/// Two of 2^40 rows have the same hash with a probability of 2^-113.
const KEY_BYTES: usize = 24;

/// The key of `write` must not be longer than [`KEY_BYTES_MAX`](crate::store::KEY_BYTES_MAX).
pub(in crate::store) fn encrypt(cipher: &Cipher, write: &StoreWrite) -> StoreWrite {
    let StoreWrite { tree, key, value } = write;
    let hidden = hide(cipher, *tree, key)[..KEY_BYTES].to_vec();
    let content = value.as_ref().map(|value| [&(key.len() as u16).to_le_bytes(), &key[..], value].concat());
    let value = content.map(|content| cipher.encrypt(CipherContext::Row(*tree, &hidden), &content));
    StoreWrite { tree: *tree, key: hidden, value }
}

/// Returns the real key and the real value.
pub(in crate::store) fn decrypt(
    cipher: &Cipher,
    tree: StoreTree,
    key: &[u8],
    value: &[u8],
) -> Option<(Vec<u8>, Vec<u8>)> {
    let content = cipher.decrypt(CipherContext::Row(tree, key), value)?;
    let (len, rest) = content.split_first_chunk()?;
    let (key, value) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
    Some((key.to_vec(), value.to_vec()))
}

/// A number that sorts like the beginning of the stored key.
pub(in crate::store) fn stored_key_prefix(cipher: &Cipher, tree: StoreTree, key: &[u8]) -> u32 {
    let [a, b, c, ..] = hide(cipher, tree, key);
    u32::from_be_bytes([tree as u8, a, b, c])
}

fn hide(cipher: &Cipher, tree: StoreTree, key: &[u8]) -> [u8; 32] {
    cipher.keyed_hash(&[&[tree as u8], key].concat())
}

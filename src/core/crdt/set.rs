//! Sets: `gset` and `orset`. Each element is a cell of its own, named by the element's encoded value. The element is in
//! the set while the cell has a live add. A remove supersedes only the entries that it saw. So a concurrent add wins.
//!
//! A field can contain a list that was written before the field became a set. The elements of this list also belong to
//! the set. To remove an element of the list, a node writes an entry that contains a hash of the list. This entry hides
//! the element only in this list. It has no effect on another list that is written concurrently.

use xxhash_rust::xxh3::xxh3_64;

use super::live::{Change, Live, State};

/// The value of an entry that adds the element. All other entries contain hashes of lists.
const ADDED: &[u8] = b"";

/// Returns true if the element was added to the set. Elements of an earlier list do not count.
pub fn has(state: &State<'_>) -> bool {
    state.live.iter().any(|entry| entry.value == ADDED)
}

/// Returns true if the element was removed from `list`.
pub fn is_hidden(state: &State<'_>, list: &Live<'_>) -> bool {
    let hash = hash(list.value);
    state.live.iter().any(|entry| entry.value.chunks(hash.len()).any(|hidden| hidden == hash))
}

fn hash(list: &[u8]) -> [u8; 8] {
    xxh3_64(list).to_le_bytes()
}

/// Adds the element, even if it is already in the set. Only a new entry survives a concurrent remove.
pub fn add(state: &State<'_>) -> Change {
    state.replace(ADDED.to_vec())
}

/// Adds the element only if it is missing. Grow-only sets use this function, and so do writes that replace the whole
/// set.
pub fn ensure(state: &State<'_>) -> Option<Change> {
    (!has(state)).then(|| add(state))
}

/// `None` if the element is not in the set.
pub fn remove(state: &State<'_>) -> Option<Change> {
    state.remove()
}

/// Removes the element from the set, and hides it in the encoded `lists`.
pub fn remove_from<'l>(state: &State<'_>, lists: impl Iterator<Item = &'l [u8]>) -> Change {
    state.replace(lists.flat_map(hash).collect())
}

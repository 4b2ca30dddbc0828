//! Sets: `gset` and `orset`. Each element is a cell of its own, named by the element's encoded value. The element is in
//! the set while the cell has a live add. A remove supersedes only the entries that it saw. So a concurrent add wins.
//!
//! A field can contain a list that was written before the field became a set. The elements of this list also belong to
//! the set. To remove an element of the list, a node writes an entry with the id of the list. This entry hides the
//! element only in this list. It has no effect on another list that is written concurrently.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::live::{Change, Live, State};

/// The value of an entry that adds the element. All other entries contain ids of lists.
const ADDED: &[u8] = b"";

/// Returns true if the element was added to the set. Elements of an earlier list do not count.
pub fn has(state: &State<'_>) -> bool {
    state.live.iter().any(|entry| entry.value == ADDED)
}

/// Names a list in which an element is hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListId([u8; 8]);

impl ListId {
    /// Names one write of a list.
    pub fn of_entry(list: &Live<'_>) -> Self {
        Self(xxh3_64_with_seed(&list.replica.to_bytes(), list.dot.seq()).to_le_bytes())
    }

    /// Names all equal lists. Several nodes can store the same default, and version 0.2 wrote only this form.
    pub fn of_value(list: &[u8]) -> Self {
        Self(xxh3_64(list).to_le_bytes())
    }
}

/// Returns true if the element was removed from the list.
pub fn is_hidden(state: &State<'_>, list: ListId) -> bool {
    state.live.iter().any(|entry| entry.value.as_chunks().0.contains(&list.0))
}

/// Adds the element, even if it is already in the set. Only a new entry survives a concurrent remove.
pub fn add(state: &State<'_>) -> Change {
    state.replace(ADDED.to_vec())
}

/// Adds the element only if it is missing.
pub fn ensure(state: &State<'_>) -> Option<Change> {
    (!has(state)).then(|| add(state))
}

/// Removes the element from the set, and hides it in `lists`. `None` if nothing changes.
pub fn remove(state: &State<'_>, lists: &[ListId]) -> Option<Change> {
    if lists.is_empty() {
        return state.remove();
    }
    let is_shown = has(state) || lists.iter().any(|list| !is_hidden(state, *list));
    is_shown.then(|| hide(state, lists))
}

/// Like [`remove`], also if the element is hidden already. `lists` must not be empty.
pub fn hide(state: &State<'_>, lists: &[ListId]) -> Change {
    state.replace(lists.iter().flat_map(|list| list.0).collect())
}

//! Adds a move operation to the lists of a `json` field, and works out the order in which readers see the elements.
//!
//! Automerge cannot move an element, and a copy would miss concurrent edits and removals. So a moved element stays
//! where it is stored, and the move inserts a *pointer*: bytes with the id of the element's value. Readers see the
//! element in the place of its first pointer, and skip pointers whose value is gone. The root of the document has a key
//! for each list with pointers, so that an edit of any other list need not read all its elements.

use std::collections::BTreeMap;

use automerge::transaction::Transactable;
use automerge::{AutoCommit, AutomergeError, ObjId, ROOT, ReadDoc, ScalarValue};

/// Where one element of a list is in the underlying Automerge list: the index at which its value is stored, and the
/// indexes of the pointers that moves have inserted for it. Readers see a moved element at its first pointer.
#[derive(Clone, Debug)]
pub struct ElementPosition {
    pub stored: usize,
    /// Sorted. Concurrent moves leave several.
    pub pointers: Vec<usize>,
}

impl ElementPosition {
    fn unmoved(stored: usize) -> Self {
        Self { stored, pointers: Vec::new() }
    }

    /// The index that decides where readers see the element.
    pub fn display_index(&self) -> usize {
        self.pointers.first().copied().unwrap_or(self.stored)
    }

    /// A new pointer to the present value of the element.
    pub fn new_pointer(&self, document: &mut AutoCommit, list: &ObjId) -> Result<ScalarValue, AutomergeError> {
        let (_, id) = document.get(list, self.stored)?.ok_or(AutomergeError::InvalidIndex(self.stored))?;
        document.put(ROOT, list.to_string(), true)?;
        Ok(ScalarValue::Bytes(id.to_string().into_bytes()))
    }

    /// Call this after the element may have got a new value, so that it keeps its place.
    pub fn update_pointer(&self, document: &mut AutoCommit, list: &ObjId) -> Result<(), AutomergeError> {
        let Some(first) = self.pointers.first() else { return Ok(()) };
        let pointer = self.new_pointer(document, list)?;
        document.put(list, *first, pointer)
    }
}

fn has_moves(document: &AutoCommit, list: &ObjId) -> bool {
    matches!(document.get(ROOT, list.to_string()), Ok(Some(_)))
}

/// The elements in the order in which readers see them.
pub fn elements(document: &AutoCommit, list: &ObjId) -> Vec<ElementPosition> {
    let indexes = 0..document.length(list);
    if !has_moves(document, list) {
        return indexes.map(ElementPosition::unmoved).collect();
    }
    let mut elements = Vec::new();
    let mut by_id = BTreeMap::new();
    let mut pointers = Vec::new();
    for index in indexes {
        let values = document.get_all(list, index).unwrap_or_default();
        if let Some(ScalarValue::Bytes(id)) = values.last().and_then(|(value, _)| value.as_scalar()) {
            pointers.push((index, id.clone()));
        } else {
            by_id.extend(values.iter().map(|(_, id)| (id.to_string().into_bytes(), elements.len())));
            elements.push(ElementPosition::unmoved(index));
        }
    }
    for (index, element) in pointers.iter().filter_map(|(index, id)| Some((*index, *by_id.get(id)?))) {
        elements[element].pointers.push(index);
    }
    elements.sort_by_key(ElementPosition::display_index);
    elements
}

/// The element that readers see at this index.
pub fn element(document: &AutoCommit, list: &ObjId, index: usize) -> Result<ElementPosition, AutomergeError> {
    match has_moves(document, list) {
        true => elements(document, list).into_iter().nth(index).ok_or(AutomergeError::InvalidIndex(index)),
        false => Ok(ElementPosition::unmoved(index)),
    }
}

/// Where to insert, so that readers see `count` elements before the new one. `None` stands for all of them.
pub fn insertion_index(document: &AutoCommit, list: &ObjId, count: Option<usize>) -> Result<usize, AutomergeError> {
    match count {
        None => Ok(document.length(list)),
        Some(0) => Ok(0),
        Some(count) => Ok(element(document, list, count - 1)?.display_index() + 1),
    }
}

/// Deletes what Automerge has at these indexes.
pub fn delete(
    document: &mut AutoCommit,
    list: &ObjId,
    indexes: impl Iterator<Item = usize>,
) -> Result<(), AutomergeError> {
    let mut indexes = Vec::from_iter(indexes);
    indexes.sort_unstable();
    indexes.into_iter().rev().try_for_each(|index| document.delete(list, index))
}

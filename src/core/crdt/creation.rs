//! Ties an edit to the document that it was made for. If the document is concurrently deleted and created again under
//! the same name, the edit does not show up in the new document.
//!
//! Each creation of a document has an id, which its existence entry (the entry that makes the document visible) stores.
//! A plain put passes on the ids of the entries that it replaces. Each value of an edit begins with the ids that its
//! writer saw, and the edit is *lost* (hidden from readers) while the document has none of these ids. The values of a
//! creation or a put need no ids, because a deletion that removes their existence entry has seen them too. The shares
//! of counters have none, because an increment counts in any document with the name.
//!
//! Versions up to 0.3 wrote no ids. Their edits count in any document, and any edit counts in a document that they have
//! put. Digests cover only the [plain](value_for_digest) form of a value.
//!
//! ```text
//! entry   id… | mark, if any | value
//! id      bits: 11 | hash 22       no kind of value, and no Automerge chunk, begins with these two bits
//! mark    ff ff ff                 versions 0.4 and 0.5 wrote it before some values. It means nothing
//! ```

use smallvec::SmallVec;

use super::cell::{CellKey, CellRef, EntryRef};
use super::kind::FieldKind;
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const EXISTENCE: KindRules = KindRules {
    family: Family::Existence,
    fits: |_| false,
    expected: "any JSON",
    overruling: Overruling::Unreported,
    restore: Restore::Exactly,
};

/// Identifies one creation of a document, to tell it from earlier and later documents with the same name. The id is a
/// hash of 22 bits, so two creations have the same id once in four million times. Their edits then merge.
pub type CreationId = [u8; 3];

const ID_BITS: u8 = 0b1100_0000;
const NEWER: CreationId = [0xff; 3];
/// An edit names at most this many concurrent creations. The edit loses against a deletion that has seen the creations
/// that it names.
const EDIT_IDS_MAX: usize = 4;
/// A put that would pass on more ids stores none, so that no edit is lost without a deletion.
const PUT_IDS_MAX: usize = 1_024;

#[inline]
fn may_have_ids(value: &[u8]) -> bool {
    value.first().is_some_and(|first| *first >= ID_BITS)
}

/// An encoded [`Value`] without its ids.
#[inline]
pub fn strip_creation_ids(mut value: &[u8]) -> &[u8] {
    while let [ID_BITS..=u8::MAX, _, _, rest @ ..] = value {
        value = rest;
    }
    value
}

/// Splits an entry of the cell with this key into its ids and its value.
#[inline]
pub fn split_creation_ids<'a>(key: &[u8], value: &'a [u8]) -> (&'a [CreationId], &'a [u8]) {
    if !may_have_ids(value) {
        return (&[], value);
    }
    let len = match CellKey::tag_of(key).and_then(FieldKind::from_tag).map(FieldKind::family) {
        // A decision can begin with any byte, and has no ids.
        Some(Family::Quorum) => 0,
        // So can the value of an element. Its length is a multiple of 8, which tells how many ids precede it.
        Some(Family::Set) => (0..=value.len()).step_by(3).find(|len| len % 8 == value.len() % 8).unwrap_or(0),
        Some(
            Family::Existence
            | Family::Counter
            | Family::Register(_)
            | Family::Map
            | Family::Collaborative(_)
            | Family::Object,
        )
        | None => value.len() - strip_creation_ids(value).len(),
    };
    let ids = value[..len].as_chunks().0;
    (ids.strip_suffix(&[NEWER]).unwrap_or(ids), &value[len..])
}

/// The value without its ids and its mark. An existence entry keeps them.
#[inline]
pub fn value_for_digest<'a>(key: &[u8], value: &'a [u8]) -> &'a [u8] {
    if may_have_ids(value) && CellKey::tag_of(key) != Some(FieldKind::Existence.tag()) {
        split_creation_ids(key, value).1
    } else {
        value
    }
}

/// The existence entry of a new document.
pub fn new_existence_entry(hash: u64) -> Vec<u8> {
    let [first, second, third, ..] = hash.to_le_bytes();
    let mut value = vec![first | ID_BITS, second, third.min(NEWER[2] - 1)];
    Value::Null.encode_into(&mut value);
    value
}

/// The ids of those creations of a document that no deletion has removed. There are several if nodes created the
/// document concurrently. An edit that names only other ids was made for a deleted document with the same name, and
/// readers ignore it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Creations {
    /// Sorted.
    ids: SmallVec<[CreationId; EDIT_IDS_MAX]>,
    /// True if an existence entry has no ids.
    has_unknown: bool,
}

impl Creations {
    /// Reads the existence cell of a document.
    pub fn of(existence: CellRef<'_>) -> Self {
        let mut all = Self::default();
        for (ids, _) in existence.entries().filter_map(|entry| Some(split_creation_ids(existence.key, entry.value?))) {
            all.has_unknown |= ids.is_empty();
            all.ids.extend_from_slice(ids);
        }
        if all.ids.len() > 1 {
            all.ids.sort_unstable();
            all.ids.dedup();
        }
        all
    }

    /// The existence entry of a plain put.
    pub fn existence_entry_for_put(&self) -> Vec<u8> {
        let ids = if self.has_unknown || self.ids.len() > PUT_IDS_MAX { &[] } else { self.ids.as_flattened() };
        let mut value = ids.to_vec();
        Value::Null.encode_into(&mut value);
        value
    }

    /// The ids with which the values of an edit begin.
    pub fn ids_for_edit(&self) -> &[CreationId] {
        if self.ids.is_empty() { &[[ID_BITS, 0, 0]] } else { &self.ids[..self.ids.len().min(EDIT_IDS_MAX)] }
    }

    /// True if an edit with these ids was made for another document of this name.
    pub fn excludes(&self, ids: &[CreationId]) -> bool {
        let are_known = !ids.is_empty() && !self.ids.is_empty() && !self.has_unknown;
        are_known && !ids.iter().any(|id| self.ids.contains(id))
    }

    /// Like [`Creations::excludes`], for an entry of the cell with this key.
    #[inline]
    pub fn is_lost(&self, key: &[u8], entry: &EntryRef<'_>) -> bool {
        entry.value.is_some_and(|value| may_have_ids(value) && self.excludes(split_creation_ids(key, value).0))
    }
}

/// False if no entry of the cell can be lost. This check is fast.
#[inline]
pub fn may_have_edits(cell: CellRef<'_>) -> bool {
    cell.entries().any(|entry| entry.value.is_some_and(may_have_ids))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_found_before_values_that_look_like_ids() {
        let key = |kind: FieldKind| CellKey { field: "f", tag: kind.tag(), sub: b"" }.encode();
        for count in 0..=EDIT_IDS_MAX {
            let ids = vec![[0xfe; 3]; count];
            for (kind, value) in
                [(FieldKind::OrSet, vec![]), (FieldKind::OrSet, vec![0xff; 16]), (FieldKind::Lww, vec![2, 0xff])]
            {
                assert_eq!(
                    split_creation_ids(&key(kind), &[ids.as_flattened(), &value].concat()),
                    (&ids[..], &value[..])
                );
            }
        }
        let marked = [0xfe, 0xfe, 0xfe, 0xff, 0xff, 0xff, 2, 7];
        assert_eq!(split_creation_ids(&key(FieldKind::Lww), &marked), (&[[0xfe; 3]][..], &[2, 7][..]));
        assert_eq!(split_creation_ids(&key(FieldKind::Quorum), &[0xff; 9]).1, [0xff; 9]);
        assert_eq!(split_creation_ids(&key(FieldKind::OrSet), &[0xff; 8]).1, [0xff; 8]);
    }
}

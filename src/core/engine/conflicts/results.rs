//! The cached results of checking documents for conflicts. They are sorted by document and register, so that a check
//! can replace the results of a few registers without visiting the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::packed::{
    ConflictByPlace, PackedConflict, document_place, register_place, split_place, whole_document_place,
};
use crate::conflict::detector::Correction;
use crate::document::excerpt::RegisterPaths;
use crate::document::path;

/// The part of a document that a check has looked at.
#[derive(Debug, Default)]
pub(super) enum CheckScope {
    #[default]
    WholeDocument,
    /// The path of a field stands for all its keys too.
    Registers(RegisterPaths),
}

impl CheckScope {
    /// The ranges of the places in this scope. Each includes its first place, and excludes its second.
    fn ranges(&self, document: &str) -> Vec<[Vec<u8>; 2]> {
        let Self::Registers(registers) = self else { return vec![with_prefix(document_place(document))] };
        let mut ranges = Vec::new();
        for register in registers {
            let place = register_place(document, register);
            if path::split(register).1.is_none() {
                ranges.push(with_prefix([&place[..], b"."].concat()));
            }
            let next = [&place[..], &[0]].concat();
            ranges.push([place, next]);
        }
        ranges
    }
}

/// The range of the places that begin with `prefix`, whose last byte is ASCII.
fn with_prefix(prefix: Vec<u8>) -> [Vec<u8>; 2] {
    let mut end = prefix.clone();
    end.last_mut().into_iter().for_each(|last| *last += 1);
    [prefix, end]
}

fn bounds([first, end]: &[Vec<u8>; 2]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(first), Bound::Excluded(end))
}

/// What the last checks have found within single documents.
#[derive(Debug, Default)]
pub(super) struct CheckResults {
    /// The documents that have siblings or conflicts, each with the number of its contested registers.
    documents: BTreeMap<Arc<str>, usize>,
    conflicts: BTreeSet<ConflictByPlace>,
    /// By place. Each contested register is in here or has a conflict, or both.
    corrections: BTreeMap<Box<[u8]>, Correction>,
}

impl CheckResults {
    pub fn has(&self, document: &str) -> bool {
        self.documents.contains_key(document)
    }

    pub fn documents_from(&self, from: Bound<&str>) -> impl Iterator<Item = &Arc<str>> + use<'_> {
        self.documents.range::<str, _>((from, Bound::Unbounded)).map(|(name, _)| name)
    }

    /// The number of registers with siblings in a document.
    pub fn contested_len(&self, document: &str) -> usize {
        self.documents.get(document).copied().unwrap_or(0)
    }

    /// The registers with siblings in a part of a document.
    pub fn contested_in(&self, document: &str, scope: &CheckScope) -> BTreeSet<&str> {
        let mut registers = BTreeSet::new();
        for range in scope.ranges(document) {
            let with_conflict = self.conflicts_in(&range).map(PackedConflict::place);
            let corrected = self.corrections.range::<[u8], _>(bounds(&range)).map(|(place, _)| &**place);
            registers.extend(with_conflict.chain(corrected).filter_map(|place| split_place(place).1));
        }
        registers
    }

    pub fn is_contested(&self, document: &str, register: &str) -> bool {
        let place = register_place(document, register);
        self.conflicts.contains(&*place) || self.corrections.contains_key(&*place)
    }

    /// True if the document has a conflict that belongs to none of its registers.
    pub fn has_conflict_of_whole(&self, document: &str) -> bool {
        let [_, end] = with_prefix(document_place(document));
        self.conflicts_in(&[whole_document_place(document, 0), end]).next().is_some()
    }

    pub fn conflicts(&self) -> impl Iterator<Item = &PackedConflict> {
        self.conflicts.iter().map(|conflict| &conflict.0)
    }

    pub fn conflicts_of(&self, document: &str) -> impl Iterator<Item = &PackedConflict> + use<'_> {
        self.conflicts_in(&with_prefix(document_place(document)))
    }

    pub fn conflicts_in_collection(&self, collection: &str) -> impl Iterator<Item = &PackedConflict> + use<'_> {
        self.conflicts_in(&with_prefix(format!("{collection}/").into_bytes()))
    }

    pub fn conflict_of_register(&self, document: &str, register: &str) -> Option<&PackedConflict> {
        self.conflicts.get(&*register_place(document, register)).map(|conflict| &conflict.0)
    }

    fn conflicts_in(&self, range: &[Vec<u8>; 2]) -> impl Iterator<Item = &PackedConflict> + use<'_> {
        self.conflicts.range::<[u8], _>(bounds(range)).map(|conflict| &conflict.0)
    }

    /// The corrections that a read of the document must apply, each with its register.
    pub fn corrections(&self, document: &str) -> impl Iterator<Item = (&str, &Correction)> + use<'_> {
        let corrections = self.corrections.range::<[u8], _>(bounds(&with_prefix(document_place(document))));
        corrections.filter_map(|(place, correction)| Some((split_place(place).1?, correction)))
    }

    /// Replaces the results for a part of a document, which has `contested` registers with siblings in all. Returns the
    /// earlier conflicts of that part, and whether its corrections have changed.
    pub fn replace(
        &mut self,
        document: &Arc<str>,
        scope: &CheckScope,
        conflicts: &[PackedConflict],
        corrections: Vec<(String, Correction)>,
        contested: usize,
    ) -> (Vec<PackedConflict>, bool) {
        let mut earlier_conflicts = Vec::new();
        let mut earlier_corrections = BTreeMap::new();
        for range in self.has(document).then(|| scope.ranges(document)).into_iter().flatten() {
            let conflicts = Vec::from_iter(self.conflicts_in(&range).cloned());
            conflicts.iter().for_each(|conflict| _ = self.conflicts.remove(conflict.place()));
            earlier_conflicts.extend(conflicts);
            let [first, end] = range.map(Vec::into_boxed_slice);
            earlier_corrections.extend(self.corrections.extract_if(first..end, |_, _| true));
        }
        let has_changed = !earlier_corrections
            .iter()
            .map(|(place, correction)| (split_place(place).1, correction))
            .eq(corrections.iter().map(|(register, correction)| (Some(register.as_str()), correction)));
        self.conflicts.extend(conflicts.iter().cloned().map(ConflictByPlace));
        for (register, correction) in corrections {
            self.corrections.insert(register_place(document, &register).into(), correction);
        }
        match contested > 0 || !conflicts.is_empty() {
            true => _ = self.documents.insert(document.clone(), contested),
            false => _ = self.documents.remove(document),
        }
        (earlier_conflicts, has_changed)
    }

    /// Removes one conflict that belongs to no register.
    pub fn remove(&mut self, document: &str, conflict: &PackedConflict) {
        self.conflicts.remove(conflict.place());
        if self.contested_len(document) == 0 && !self.has_conflict_of_whole(document) {
            self.documents.remove(document);
        }
    }
}

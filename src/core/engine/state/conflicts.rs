//! The state's bookkeeping for conflict detection. It tracks which documents have *siblings* (concurrent values of one
//! register), and which documents must be checked again after a change. To *check* a document means to find and resolve
//! its conflicts.

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

use super::State;
use crate::clock::{Dot, HybridTime};
use crate::crdt::collaborative::generations;
use crate::crdt::{FieldKind, ancestry, creation, map};
use crate::document::excerpt::{RegisterPaths, register_of};
use crate::document::kinds::{
    KindRelation, has_parts, is_collaborative_cell, kind_relation, may_have_edited_siblings, may_have_lost_edits,
};
use crate::document::view::EXISTENCE_KEY;
use crate::document::{CellKey, CellRef, Document, path};

/// A value that has just become a sibling: one of several concurrent values of a register. The state reports a copy of
/// it, so that the ledger of overruled values can record it even if a later write replaces it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::engine) struct NewSibling {
    pub document: Arc<str>,
    pub key: Box<[u8]>,
    pub dot: Dot,
    pub at: HybridTime,
    pub value: Vec<u8>,
}

impl NewSibling {
    /// All values of a cell, if they compete.
    pub fn all_of(document: &Arc<str>, cell: CellRef<'_>) -> Vec<Self> {
        if !competes(cell) || CellKey::decode(cell.key).and_then(|key| register_kind(&key)).is_none() {
            return Vec::new();
        }
        let siblings = cell.entries().filter_map(|entry| {
            let document = document.clone();
            let key = cell.key.into();
            Some(Self { document, key, dot: entry.dot, at: entry.at, value: entry.value?.to_vec() })
        });
        siblings.collect()
    }

    /// True if the value is in this version of its document, and still competes with another one.
    pub fn competes_in(&self, document: &Document) -> bool {
        document
            .cell(&self.key)
            .is_some_and(|cell| competes(cell) && cell.live_entries().any(|entry| entry.dot == self.dot))
    }
}

/// What the state tracks about one document for conflict detection: how many of its registers have concurrent values,
/// and whether the result of its last check is still valid. It is packed, because each document has one.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, packed)]
pub(super) struct ConflictState {
    /// The number of registers that have siblings now.
    contested: u32,
    flags: u8,
}

/// Some register has had values of several types, edits inside an object, or concurrent changes of a text or JSON
/// value. So each change may add or remove competing values.
const MIXED: u8 = 1;
/// The result of the document's last check is cached.
const CHECKED: u8 = 2;
/// The document must be checked again, because it or its rules changed. If the document itself changed, the feed
/// says so too.
const STALE: u8 = 4;

/// A catch-up can change millions of documents. Beyond this many, only those of several pages get a list of their stale
/// registers, because the others are quick to check as a whole.
const SMALL_DOCUMENTS_LISTED_MAX: usize = 1_024;

impl ConflictState {
    fn is(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub fn is_stale(self) -> bool {
        self.is(STALE)
    }
}

impl State {
    /// Counts the contested registers with siblings, and records the competing values.
    pub(super) fn track_siblings(&mut self, at: u32, old: CellRef<'_>, new: CellRef<'_>, (had, has): (bool, bool)) {
        let Some(kind) = CellKey::decode(new.key).and_then(|key| register_kind(&key)) else { return };
        // A schema can declare any register as contested later.
        self.count_contested(at, had && !is_unanimous(old), has && !is_unanimous(new));
        if had {
            let values = self.feed_entry(at).concurrent_values.get_or_insert_default();
            values.cells_with_earlier_siblings.push(old.key.into());
        }
        if has && competes(new) {
            let stored = &self.stored[at as usize];
            // Entries that had siblings before are listed already. JSON values are the exception: a version is listed
            // only if the merged value lacks a part of it, and each new version can change that.
            let had = had && competes(old) && !kind.can_lose_changes();
            let is_noted = |dot: Dot| had && old.entries().any(|entry| entry.dot == dot);
            let siblings = new.entries().filter(|entry| !is_noted(entry.dot)).filter_map(|entry| {
                let value = entry.value?.to_vec();
                let document = stored.name.clone();
                let key = new.key.into();
                Some(NewSibling { document, key, dot: entry.dot, at: entry.at, value })
            });
            self.feed.entry(&stored.name, at).concurrent_values.get_or_insert_default().siblings.extend(siblings);
        }
    }

    /// Updates which registers have values of several types. `gained` says that the cell got its first value. A cell
    /// that loses its last value matters only if some register already has several types.
    pub(super) fn track_mixed_types(&mut self, at: u32, key: &[u8], gained: bool) {
        if is_collaborative_cell(key) {
            let name = self.stored[at as usize].name.clone();
            self.edited_objects.extend(register_of(key).map(|register| (name, register.into())));
        } else if (gained || self.stored[at as usize].conflict.is(MIXED))
            && let Some(cell) = CellKey::decode(key)
            && key != EXISTENCE_KEY
        {
            let of_map = map::decode_key(cell.sub).filter(|_| cell.tag == FieldKind::Map.tag());
            if of_map.map_or(cell.tag, |(kind, _)| kind.tag()) == FieldKind::Object.tag() {
                self.stored[at as usize].conflict.flags |= MIXED;
            }
            self.track_kind_relation(at, cell.field, None);
            if let Some((_, key)) = of_map {
                self.track_kind_relation(at, cell.field, Some(key));
            }
        }
        self.report_mixed_types(at, || register_of(key));
    }

    /// Reports the registers with several types that a change can affect. `changed` gives `None` for all registers.
    fn report_mixed_types<'r>(&mut self, at: u32, changed: impl FnOnce() -> Option<Cow<'r, str>>) {
        let stored = &self.stored[at as usize];
        let Some(mixed) = self.mixed.get(&stored.name) else { return };
        let affected: Vec<Box<str>> = match changed().filter(|_| !stored.is_expiring) {
            None => mixed.iter().cloned().collect(),
            Some(register) => {
                let prefix = format!("{register}.");
                let from_prefix = mixed.range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
                let keys = from_prefix.take_while(|key| key.starts_with(&prefix));
                let own = [&register, path::without_key(&register)].map(|path| mixed.get(path));
                own.into_iter().flatten().chain(keys).cloned().collect()
            }
        };
        self.feed_entry(at).concurrent_values.get_or_insert_default().mixed_registers.extend(affected);
    }

    fn track_kind_relation(&mut self, at: u32, field: &str, key: Option<&str>) {
        let stored = &self.stored[at as usize];
        if stored.conflict.is(MIXED) && has_parts(&stored.document, field, key) {
            self.edited_objects.insert((stored.name.clone(), path::join(field, key).into()));
            return;
        }
        let kind_relation = kind_relation(&stored.document, field, key, &self.replica_table);
        if stored.conflict.is(MIXED) || kind_relation != KindRelation::None {
            let has_lost_edits = key.is_none() && may_have_lost_edits(&stored.document, field);
            self.set_mixed(at, field, key, kind_relation == KindRelation::Conflict || has_lost_edits);
        }
    }

    /// Finds out which of the changed objects, texts and JSON values may have siblings. That takes a visit to each of
    /// their edits, so it is done once for all ops of a step.
    pub(super) fn track_edited_objects(&mut self) {
        while let Some((name, register)) = self.edited_objects.pop_first() {
            let Some(at) = self.find(&name) else { continue };
            let (field, key) = path::split(&register);
            let document = &self.stored[at as usize].document;
            if has_parts(document, &field, key) {
                let has = may_have_edited_siblings(document, &field, key, &self.replica_table);
                self.set_mixed(at, &field, key, has);
            } else if key.is_none() && may_have_lost_edits(document, &field) {
                self.set_mixed(at, &field, key, true);
            } else {
                self.track_kind_relation(at, &field, key);
            }
            self.report_mixed_types(at, || Some(Cow::Borrowed(&register)));
            self.queue_for_detection(at, || Some(Cow::Borrowed(&register)));
        }
    }

    /// Notes whether a register has values in several cells that compete.
    fn set_mixed(&mut self, at: u32, field: &str, key: Option<&str>, has: bool) {
        let stored = &mut self.stored[at as usize];
        stored.conflict.flags |= MIXED;
        let register = path::join(field, key).into_owned();
        let name = stored.name.clone();
        let had = self.mixed.get(&name).is_some_and(|registers| registers.contains(register.as_str()));
        if has == had {
            return;
        }
        let registers = self.mixed.entry(name.clone()).or_default();
        if has {
            registers.insert(register.into())
        } else {
            registers.remove(register.as_str())
        };
        if registers.is_empty() {
            self.mixed.remove(&name);
        }
        self.count_contested(at, had, has);
    }

    fn count_contested(&mut self, at: u32, had: bool, has: bool) {
        let stored = &mut self.stored[at as usize];
        let before = stored.conflict.contested;
        stored.conflict.contested = (before + u32::from(has)).saturating_sub(u32::from(had));
        match (before, stored.conflict.contested) {
            (0, 1..) => _ = self.contested.insert(stored.name.clone()),
            (1.., 0) => _ = self.contested.remove(&stored.name),
            _ => {}
        }
    }

    /// The registers of a document that have values of several types. `None` if it has none.
    pub(in crate::engine) fn mixed_registers(&self, name: &str) -> Option<&RegisterPaths> {
        self.mixed.get(name)
    }

    /// True if a register of the document has had values of several types at once.
    pub(in crate::engine) fn had_mixed_types(&self, name: &str) -> bool {
        self.find(name).is_some_and(|at| self.stored[at as usize].conflict.is(MIXED))
    }

    /// Notes the field if a change of this cell may have overruled an edit of a text: see [`generations`].
    pub(super) fn track_overruled_edits(&mut self, at: u32, key: &[u8], is_removal: bool) {
        let stored = &self.stored[at as usize];
        let is_generation = key.last() == generations::GENERATIONS.last() || key.last() == generations::TIES.last();
        // An older value of another type can be the generation, too.
        if is_generation || stored.conflict.is(MIXED) && is_removal {
            let field = CellKey::decode(key).map(|key| Box::from(key.field));
            self.feed_entry(at).concurrent_values.get_or_insert_default().edited_fields.extend(field);
        }
    }

    /// Notes that a register of the document changed, so its last check for conflicts is outdated. `changed` gives `None`
    /// if the change concerns the whole document.
    pub(super) fn queue_for_detection<'r>(&mut self, at: u32, changed: impl FnOnce() -> Option<Cow<'r, str>>) {
        let conflict = self.stored[at as usize].conflict;
        if conflict.contested == 0 && !conflict.is(CHECKED) && !conflict.is(STALE) {
            return;
        }
        if !conflict.is(STALE) {
            self.stored[at as usize].conflict.flags |= STALE;
            self.feed_entry(at).is_stale = true;
            let stored = &self.stored[at as usize];
            if self.stale_registers.len() < SMALL_DOCUMENTS_LISTED_MAX || stored.document.pages().len() > 1 {
                self.stale_registers.insert(stored.name.clone(), RegisterPaths::new());
            }
        }
        let stored = &self.stored[at as usize];
        let Some(stale) = self.stale_registers.get_mut(&stored.name) else { return };
        // Any renewal can bring back a document that has an expiry mark.
        match changed().filter(|_| !stored.is_expiring) {
            Some(register) => _ = stale.insert(register.into()),
            None => _ = self.stale_registers.remove(&stored.name),
        }
    }

    /// Takes the registers that have changed since the document's last check. `None` if any of them may have.
    /// `has_result` says whether the caller has a cached result for this name, which may belong to an earlier document.
    pub(in crate::engine) fn take_stale_registers(&mut self, name: &str, has_result: bool) -> Option<RegisterPaths> {
        let stale = self.stale_registers.remove(name)?;
        (self.stored[self.find(name)? as usize].conflict.is(CHECKED) == has_result).then_some(stale)
    }

    /// Notes that these registers must be checked again, although none of their cells has changed.
    pub(in crate::engine) fn set_registers_stale(&mut self, name: &str, registers: RegisterPaths) {
        let Some(at) = self.find(name) else { return };
        let stored = &mut self.stored[at as usize];
        if !stored.conflict.is(STALE) {
            stored.conflict.flags |= STALE;
            self.stale_registers.insert(stored.name.clone(), registers);
        } else if let Some(stale) = self.stale_registers.get_mut(name) {
            stale.extend(registers);
        }
    }

    /// Notes that the document was checked. `kept` is true if a result was cached. In that case, the document must be
    /// checked again when it changes.
    pub(in crate::engine) fn set_checked(&mut self, name: &str, kept: bool) {
        self.stale_registers.remove(name);
        if let Some(at) = self.find(name) {
            let conflict = &mut self.stored[at as usize].conflict;
            conflict.flags = (conflict.flags & MIXED) | if kept { CHECKED } else { 0 };
        }
    }

    /// Cleans the feed after the replay of the log. The replayed changes were reported before the restart, and the
    /// ledger has recorded the conflicts that ended. So only the values that still compete stay in the feed.
    pub(in crate::engine) fn finish_replay(&mut self) {
        self.track_edited_objects();
        let mut feed = std::mem::take(&mut self.feed);
        for change in feed.read(&mut 0) {
            change.notifies_watchers = false;
            if std::mem::take(&mut change.is_stale) {
                self.set_checked(&change.name, false);
            }
            let Some(competition) = &mut change.concurrent_values else { continue };
            competition.cells_with_earlier_siblings = Vec::new();
            competition.siblings.retain(|sibling| {
                let cell = self.document(&sibling.document).and_then(|document| document.cell(&sibling.key));
                cell.is_some_and(|cell| {
                    cell.live_entries().count() > 1 && cell.live_entries().any(|entry| entry.dot == sibling.dot)
                })
            });
        }
        self.feed = feed;
    }

    /// Notes that the rules for this document changed.
    pub(in crate::engine) fn set_stale(&mut self, name: &str) {
        self.stale_registers.remove(name);
        if let Some(at) = self.find(name) {
            self.stored[at as usize].conflict.flags |= STALE;
        }
    }

    /// Returns true if the cached result of `name` is up to date and applies to `document`. It applies only to the
    /// stored document and its copies.
    pub(in crate::engine) fn is_checked(&self, name: &str, document: &Document) -> bool {
        let stored = self.find(name).map(|at| &self.stored[at as usize]);
        stored.is_some_and(|stored| {
            stored.conflict.is(CHECKED) && !stored.conflict.is(STALE) && stored.document.ptr_eq(document)
        })
    }

    /// Every document with a contested register that has siblings, in order of names. Schemas do not matter here.
    pub(in crate::engine) fn contested_from(&self, from: Bound<&str>) -> impl Iterator<Item = &Arc<str>> {
        self.contested.range::<str, _>((from, Bound::Unbounded))
    }
}

/// True if all entries with a value have the same bytes.
fn is_unanimous(cell: CellRef<'_>) -> bool {
    let mut values = cell.entries().filter_map(|entry| entry.value).map(creation::strip_creation_ids);
    values.next().is_none_or(|first| values.all(|value| value == first))
}

/// True if the cell has different values. Plain puts often write equal ones, and then nothing is overruled.
fn competes(cell: CellRef<'_>) -> bool {
    let mut values = cell.entries().filter_map(|entry| entry.value).map(ancestry::strip_ancestry);
    values.next().is_some_and(|first| values.any(|value| value != first))
}

/// Returns the kind of the cell if one of its values can overrule the others. Such a cell is a register, one key of a
/// map, or a whole JSON value.
fn register_kind(key: &CellKey<'_>) -> Option<FieldKind> {
    let mut kind = FieldKind::from_tag(key.tag)?;
    if kind == FieldKind::Map {
        kind = map::decode_key(key.sub)?.0;
    }
    let has_whole_versions = kind.can_lose_changes() && key.sub.is_empty();
    (kind.winner().is_some() || has_whole_versions).then_some(kind)
}

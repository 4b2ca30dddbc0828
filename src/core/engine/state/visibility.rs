//! Finds the documents that are *visible*, which means that they exist for readers and are neither deleted nor expired.
//! To that end it tracks each document's visibility, and which documents have an [expiry](crate::document::expiry)
//! mark.
//!
//! A reader can also look up a document by its *number*, which is its position in the state's table. The indexes for
//! searches store these small numbers instead of names. A document keeps its number while it exists. Later, another
//! document of any collection may get the number.

use std::collections::btree_map::Range;
use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

use super::State;
use super::slices::shown_table;
use crate::crdt::cell::is_removed_shares;
use crate::document::address::collection_of;
use crate::document::expiry::{MARK_KEY, marks};
use crate::document::view::EXISTENCE_KEY;
use crate::document::{Document, exists};

impl State {
    /// The documents with an expiry mark, in the order of their names.
    pub fn expiring_from<'a>(&'a self, from: Bound<&str>) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> {
        let names = self.marked.range::<str, _>((from, Bound::Unbounded));
        // During a join, the list also has the documents whose marks are still hidden.
        let documents = names.filter_map(|name| Some((name, self.document(name)?)));
        documents.filter(|(_, document)| marks(document).next().is_some())
    }

    /// The visible documents whose names start with `prefix` and come after `after`, in order. Deleted documents cost
    /// nothing.
    pub fn visible<'a>(
        &'a self,
        prefix: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> + use<'a> {
        self.numbers_with_prefix(prefix, after).filter_map(|(_, number)| self.visible_by_number(number))
    }

    /// Like [`State::visible`], for a whole collection.
    pub fn visible_in<'a>(&'a self, collection: &str) -> impl Iterator<Item = (&'a Arc<str>, &'a Document)> + use<'a> {
        self.visible(&format!("{collection}/"), None)
    }

    /// The document with this number, if readers see it.
    pub fn visible_by_number(&self, number: u32) -> Option<(&Arc<str>, &Document)> {
        let stored = shown_table(self).get(number as usize).filter(|stored| stored.visible)?;
        Some((&stored.name, &stored.document))
    }

    /// Loads the names and the first pages of these documents into the CPU's cache. The cache misses of this loop
    /// overlap. Without it, the copy of each document would wait for its own misses.
    pub fn prefetch(&self, numbers: &[u32]) {
        for (name, document) in numbers.iter().filter_map(|number| self.visible_by_number(*number)) {
            let page = document.pages().first().and_then(|page| page.bytes().first());
            black_box((name.bytes().next(), page.copied()));
        }
    }

    /// The names that start with `prefix` and come after `after`, in order, with their numbers. Leaves out deleted
    /// documents, but not all that readers cannot see, such as those whose creation is missing. The iterator reads no
    /// document, so it is fast.
    pub fn numbers_with_prefix<'a>(
        &'a self,
        prefix: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, u32)> + use<'a> {
        self.names_with_prefix(prefix, after).map(|(name, number)| (name, *number))
    }

    fn names_with_prefix(&self, prefix: &str, after: Option<&str>) -> Range<'_, Arc<str>, u32> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let Some(end) = end_of(prefix) else { return self.ordered.range::<str, _>((start, Bound::Unbounded)) };
        // `range` panics unless its start lies before its end.
        if after.is_some_and(|after| after >= end.as_str()) {
            return Range::default();
        }
        self.ordered.range::<str, _>((start, Bound::Excluded(end.as_str())))
    }

    /// Call this after the cell `key` has changed. Returns false if readers see no change. So watches report the
    /// deletion of a document only once.
    pub(super) fn on_cell_changed(&mut self, at: u32, key: &[u8]) -> bool {
        let was_visible = self.stored[at as usize].visible;
        let is_record = is_removed_shares(key);
        self.update_visibility(at, key);
        let stored = &self.stored[at as usize];
        let is_news = was_visible != stored.visible || was_visible && !is_record;
        if !stored.visible || is_record || !was_visible && self.leftovers.has(&stored.name) {
            self.queue_leftover_check(at);
        }
        is_news
    }

    pub(super) fn update_visibility(&mut self, at: u32, key: &[u8]) {
        if !self.stored[at as usize].is_expiring && key != EXISTENCE_KEY && key != MARK_KEY {
            return;
        }
        let stored = &mut self.stored[at as usize];
        let visible = exists(&stored.document);
        let has_mark = marks(&stored.document).next().is_some();
        if has_mark {
            self.marked.insert(stored.name.clone());
        } else if stored.is_expiring {
            self.marked.remove(&stored.name);
        }
        stored.is_expiring = has_mark;
        self.set_visible(at, visible);
    }

    fn set_visible(&mut self, at: u32, visible: bool) {
        let stored = &mut self.stored[at as usize];
        if std::mem::replace(&mut stored.visible, visible) != visible {
            let collection = collection_of(&stored.name);
            match self.visible.get_mut(collection) {
                Some(count) => *count = if visible { *count + 1 } else { count.saturating_sub(1) },
                None => _ = self.visible.insert(collection.into(), usize::from(visible)),
            }
        }
        self.relist(at);
    }

    /// Moves the name of a document to the map in which it belongs. During a join, it stays among the names that readers
    /// visit if it is visible in either version.
    pub(super) fn relist(&mut self, at: u32) {
        let stored = &self.stored[at as usize];
        let is_deleted = !stored.visible && self.visible_by_number(at).is_none();
        if stored.is_deleted == is_deleted {
            return;
        }
        let stored = &mut self.stored[at as usize];
        stored.is_deleted = is_deleted;
        let (from, to) =
            if is_deleted { (&mut self.ordered, &mut self.deleted) } else { (&mut self.deleted, &mut self.ordered) };
        from.remove(&stored.name);
        to.insert(stored.name.clone(), at);
    }
}

/// The first string that sorts after all strings with this prefix. `None` if there is no such string.
fn end_of(prefix: &str) -> Option<String> {
    let mut end = prefix.trim_end_matches(char::MAX).to_owned();
    let last = end.pop()?;
    end.push((last..=char::MAX).nth(1)?);
    Some(end)
}

//! Looks up documents by their *numbers*, which are their positions in the state's table. The indexes for searches
//! store these small numbers instead of names.
//!
//! A document keeps its number while it exists. Later, another document of any collection may get the number.

use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

use super::State;
use crate::document::Document;

impl State {
    /// The document with this number, if readers see it.
    pub fn visible_by_number(&self, number: u32) -> Option<(&Arc<str>, &Document)> {
        let stored = self.stored.get(number as usize).filter(|stored| stored.visible)?;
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
    /// documents, but not those whose creation is missing. The iterator reads no document, so it is fast.
    pub fn numbers_with_prefix<'a>(
        &'a self,
        prefix: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, u32)> + use<'a> {
        let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let end = end_of(prefix);
        let is_empty = after.zip(end.as_deref()).is_some_and(|(after, end)| after >= end);
        let bounds = (start, end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let range = (!is_empty).then(|| self.ordered.range::<str, _>(bounds));
        range.into_iter().flatten().map(|(name, number)| (name, *number))
    }

    /// Notes that readers may see other values of a document, although no cell has changed.
    pub(in crate::engine) fn mark_values_changed(&mut self, name: &str) {
        if let Some(number) = self.find(name) {
            self.feed_entry(number).has_new_values = true;
        }
    }
}

/// The first string that sorts after all strings with this prefix. `None` if there is no such string.
fn end_of(prefix: &str) -> Option<String> {
    let mut end = prefix.trim_end_matches(char::MAX).to_owned();
    let last = end.pop()?;
    end.push((last..=char::MAX).nth(1)?);
    Some(end)
}

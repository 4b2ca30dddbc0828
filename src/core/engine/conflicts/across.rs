//! Checks rules over whole collections.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::detection::emit_difference;
use super::{Conflicts, Context, Documents, Finding};
use crate::conflict::detect::across::{self, Collection};

/// The interval between checks of rules over whole collections, in ms. Each check reads all documents of these
/// collections.
const ACROSS_MS: u64 = 1_000;
/// Limits the checks to this number of documents per millisecond, on average. If a check reads more, the next one
/// starts later. At about 5 µs per document, the checks use at most a twentieth of a core.
const READ_A_MS: u64 = 10;

impl Conflicts {
    /// Marks all collections whose rules read the collection `changed`. These rules must be checked again.
    pub(super) fn note_due(&mut self, changed: &str, cx: &Context<'_>) {
        if across::has_rules(&cx.schemas.detector(changed)) {
            self.due.insert(changed.into());
        }
        let lookers = cx.schemas.collections_that_sum(changed);
        self.due.extend(lookers);
    }

    /// The time of the next check, in µs.
    pub(in crate::engine) fn across_due_us(&self) -> u64 {
        if self.due.is_empty() { u64::MAX } else { self.look_at_ms * 1_000 }
    }

    pub(in crate::engine) fn detect_across_if_due(&mut self, cx: &mut Context<'_>) {
        if cx.now.mono_us < self.across_due_us() {
            return;
        }
        let mut read = 0;
        for collection in std::mem::take(&mut self.due) {
            let detector = cx.schemas.detector(&collection);
            let own = self.reader(cx).collection(&collection);
            let others: BTreeMap<&str, Collection> =
                across::looks_at(&detector).map(|other| (other, self.reader(cx).collection(other))).collect();
            // Each rule reads all of these documents once.
            read += (own.len() + others.values().map(Collection::len).sum::<usize>()) * detector.rules().len().max(1);
            let found = across::across(&detector, &own, |other| others.get(other));
            let found = found.into_iter().map(Arc::new).collect();
            let difference = self.put_across(collection.clone(), found);
            emit_difference(&difference, cx.out);
            self.findings.push_back(Finding::Across(collection, difference));
        }
        self.looks += 1;
        self.look_at_ms = cx.now.mono_ms() + ACROSS_MS.max(read as u64 / READ_A_MS);
    }
}

impl<'a> Documents<'a> {
    fn collection(&self, collection: &str) -> Collection {
        let documents = self.state.visible_in(collection);
        let shown =
            documents.filter_map(|(name, document)| Some((name.to_string(), self.show(name, document)?.fields)));
        // Take one document more than the limit, so that the rules can detect that the collection is too large.
        shown.take(across::DOCUMENTS_MAX + 1).collect()
    }
}

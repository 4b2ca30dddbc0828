//! Checks rules over whole collections.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::conflict::detect::across::{self, Collection};
use crate::engine::{Now, Replica};

/// The interval between checks of rules over whole collections, in ms. Each check reads all documents of these
/// collections.
const ACROSS_MS: u64 = 1_000;
/// Limits the checks to this number of documents per millisecond, on average. If a check reads more, the next one
/// starts later. At about 5 µs per document, the checks use at most a twentieth of a core.
const READ_A_MS: u64 = 10;

impl Replica {
    /// Marks all collections whose rules read the collection `changed`. These rules must be checked again.
    pub(super) fn note_due(&mut self, changed: &str) {
        if across::has_rules(&self.schemas.detector(changed)) {
            self.conflicts.due.insert(changed.into());
        }
        let lookers = self.schemas.collections_that_sum(changed);
        self.conflicts.due.extend(lookers);
    }

    /// The time of the next check, in µs.
    pub(in crate::engine) fn across_due_us(&self) -> u64 {
        if self.conflicts.due.is_empty() { u64::MAX } else { self.conflicts.look_at_ms * 1_000 }
    }

    pub(in crate::engine) fn detect_across_if_due(&mut self, now: Now) {
        if now.mono_us < self.across_due_us() {
            return;
        }
        let mut read = 0;
        for collection in std::mem::take(&mut self.conflicts.due) {
            let detector = self.schemas.detector(&collection);
            let own = self.collection(&collection);
            let others: BTreeMap<&str, Collection> =
                across::looks_at(&detector).map(|other| (other, self.collection(other))).collect();
            // Each rule reads all of these documents once.
            read += (own.len() + others.values().map(Collection::len).sum::<usize>()) * detector.rules().len().max(1);
            let found = across::across(&detector, &own, |other| others.get(other));
            let found = found.into_iter().map(Arc::new).collect();
            let difference = self.conflicts.put_across(collection.clone(), found);
            self.record_across(&collection, &difference, now);
            self.tell_difference(difference);
        }
        self.conflicts.looks += 1;
        self.conflicts.look_at_ms = now.mono_ms() + ACROSS_MS.max(read as u64 / READ_A_MS);
    }

    fn collection(&self, collection: &str) -> Collection {
        let documents = self.state.visible_in(collection);
        let shown =
            documents.filter_map(|(name, document)| Some((name.to_string(), self.show(name, document)?.fields)));
        // Take one document more than the limit, so that the rules can detect that the collection is too large.
        shown.take(across::DOCUMENTS_MAX + 1).collect()
    }
}

//! Keeps the dirty set of conflict detection: reads the state's change feed, and collects the documents and the
//! concurrent values that the next check for conflicts must look at.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Conflicts;
use crate::document::excerpt::RegisterPaths;
use crate::engine::state::{JoinStage, NewSibling, State};

/// The dirty set of conflict detection: the documents that have changed since their last check for conflicts, and the
/// new concurrent values that the ledger has yet to record.
#[derive(Debug, Default)]
pub(super) struct DetectionDirtySet {
    position: u64,
    /// The documents whose last check no longer holds.
    pub stale: Vec<Arc<str>>,
    /// The entries that became siblings, and are neither deferred nor in the ledger yet.
    pub siblings: Vec<NewSibling>,
    /// The documents and fields in which an edit of a text may have lost against a removal.
    pub edited_fields: BTreeSet<(Arc<str>, Box<str>)>,
    /// The changed registers that have values of several types, by document.
    pub mixed: BTreeMap<Arc<str>, RegisterPaths>,
    /// The documents and cells that may have lost a sibling whose entry in the ledger was deferred.
    pub replaced: Vec<(Arc<str>, Box<[u8]>)>,
}

impl Conflicts {
    /// Returns true if the dirty set is not empty. A change that no reader sees can fill it too.
    pub(in crate::engine) fn has_dirty(&self) -> bool {
        let DetectionDirtySet { position: _, stale, siblings, edited_fields, mixed, replaced } = &self.dirty;
        !(stale.is_empty()
            && siblings.is_empty()
            && edited_fields.is_empty()
            && mixed.is_empty()
            && replaced.is_empty())
    }

    /// Reads the feed up to its end. Call this before [`Conflicts::detect_in_changed`].
    pub(in crate::engine) fn read_changes(&mut self, state: &mut State) {
        self.awaits_changes = state.join_stage() == Some(JoinStage::Revealed);
        let DetectionDirtySet { position, stale, siblings, edited_fields, mixed, replaced } = &mut self.dirty;
        for change in state.read_changes(position) {
            if change.is_stale {
                stale.push(change.name.clone());
            }
            // No other reader needs these values, so they are not copied.
            let Some(competition) = change.concurrent_values.take() else { continue };
            siblings.extend(competition.siblings);
            edited_fields.extend(competition.edited_fields.into_iter().map(|field| (change.name.clone(), field)));
            if !competition.mixed_registers.is_empty() {
                mixed.entry(change.name.clone()).or_default().extend(competition.mixed_registers);
            }
            if self.unrecorded.has(&change.name) {
                let cells = competition.cells_with_earlier_siblings.into_iter();
                replaced.extend(cells.map(|key| (change.name.clone(), key)));
            }
        }
    }
}

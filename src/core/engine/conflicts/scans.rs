//! Finds the documents that must be checked for conflicts again after a change of a schema or policy. There can be
//! millions, so a scan queues only a few of them in each step of the replica.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::{Conflicts, DetectionContext};
use crate::engine::work::{WorkBudget, count_visits};

/// To queue a document takes as long as to visit this many documents.
const NAME_COST: usize = 4;

/// Says which documents a scan queues for a new check of their conflicts, after a schema or policy has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScanTarget {
    /// The documents whose last check has found siblings or conflicts.
    Checked,
    /// The documents with siblings, which may not have counted as a conflict so far.
    Contested,
    WithLeftovers,
    All,
}

/// The running scans for documents whose conflicts must be checked again. The key of a scan is the kind of documents
/// that it looks for, with the prefix of their names. The value is its cursor: the last name that it has listed.
#[derive(Debug, Default)]
pub(super) struct DetectionScans(BTreeMap<(ScanTarget, String), Arc<str>>);

impl DetectionScans {
    /// Scans one collection, or all of them. An equal scan that is running starts again.
    pub fn start(&mut self, affected: ScanTarget, collection: Option<&str>) {
        let prefix = collection.map(|collection| format!("{collection}/")).unwrap_or_default();
        let after = prefix.as_str().into();
        self.0.insert((affected, prefix), after);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if a scan may still list this document.
    pub fn may_list(&self, name: &str) -> bool {
        self.0.iter().any(|((_, prefix), after)| name.starts_with(prefix) && name > &**after)
    }

    /// True if a scan may still list a document of the collection with this prefix.
    pub fn may_list_in(&self, prefix: &str) -> bool {
        self.may_list(prefix) || self.0.values().any(|after| after.starts_with(prefix))
    }
}

impl Conflicts {
    /// Continues the scans for one step. The documents that they list wait for their check.
    pub(super) fn scan(&mut self, cx: &mut DetectionContext<'_>) {
        let mut budget = WorkBudget::of_step(&cx.config.limits);
        while budget.has_remaining()
            && let Some(((affected, prefix), after)) = self.scans.0.pop_first()
        {
            let from = Bound::Excluded(&*after);
            let names: Box<dyn Iterator<Item = &Arc<str>>> = match affected {
                ScanTarget::Checked => Box::new(self.within.documents_from(from)),
                ScanTarget::Contested => Box::new(cx.state.contested_from(from)),
                ScanTarget::WithLeftovers => Box::new(cx.state.leftovers_from(from).map(|(name, _)| name)),
                ScanTarget::All => Box::new(cx.state.documents_from(from).map(|(name, _)| name)),
            };
            let mut listed = Vec::new();
            for name in names.take_while(|name| name.starts_with(&prefix)) {
                count_visits(1);
                listed.push(name.clone());
                budget.spend(NAME_COST);
                if !budget.has_remaining() {
                    break;
                }
            }
            let last = listed.last().filter(|_| !budget.has_remaining());
            self.scans.0.extend(last.map(|last| ((affected, prefix), last.clone())));
            if matches!(affected, ScanTarget::Checked | ScanTarget::Contested) {
                listed.iter().for_each(|name| cx.state.set_stale(name));
            }
            self.waiting.extend(listed);
        }
    }
}

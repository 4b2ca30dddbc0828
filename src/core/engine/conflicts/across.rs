//! Checks the rules of a schema that span many documents, such as a limit on a sum over a whole collection. A broken
//! rule is listed as a conflict.
//!
//! The replica copies the documents in slices, and keeps the copies up to date until it has all of them. So they show
//! one moment, and a value that moves between two documents is not seen twice. The caller then evaluates the rules
//! without the replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::detection::emit_difference;
use super::{Conflicts, DetectionContext, DetectionFinding, DocumentReader};
use crate::conflict::detect::cross_document::{self, BrokenRules, CrossDocumentCheck};
use crate::document::address::collection_of;
use crate::engine::work::{WorkBudget, cost_of, count_visits};
use crate::engine::{Now, Output};

/// The interval between checks of rules over whole collections, in ms. Each check reads all documents of these
/// collections.
const ACROSS_MS: u64 = 1_000;
/// Limits the checks to this number of documents per millisecond, on average. If a check reads more, the next one
/// starts later. At about 5 µs per document, the checks use at most a twentieth of a core.
const READS_PER_MS: u64 = 10;
/// To copy a document takes as long as to visit this many documents.
const COPY_COST: usize = 8;

/// A check of the rules over whole collections, while the replica is still copying the documents that these rules read.
/// It copies a few in each step, and then hands the check to its caller for evaluation.
#[derive(Debug, Default)]
pub(super) struct PendingRuleCheck {
    check: CrossDocumentCheck,
    /// The collections that are not copied completely, with the last name that was copied.
    unread: BTreeMap<Box<str>, Option<Arc<str>>>,
}

impl PendingRuleCheck {
    fn copy(&mut self, name: &str, documents: DocumentReader<'_>) {
        if self.check.has_room(collection_of(name)) {
            self.check.update_copy(name, documents.view(name).map(|view| view.fields));
        }
    }

    fn step(&mut self, documents: DocumentReader<'_>) {
        let mut budget = WorkBudget::of_step(&documents.config.limits);
        while budget.has_remaining()
            && let Some((collection, after)) = self.unread.pop_first()
        {
            for (name, document) in documents.state.visible(&format!("{collection}/"), after.as_deref()) {
                count_visits(1);
                self.copy(name, documents);
                budget.spend(COPY_COST * cost_of(document));
                if !budget.has_remaining() {
                    let has_room = self.check.has_room(&collection);
                    self.unread.extend(has_room.then(|| (collection, Some(name.clone()))));
                    break;
                }
            }
        }
    }
}

impl Conflicts {
    /// Marks all collections whose rules read the collection `changed`. These rules must be checked again.
    pub(super) fn mark_rules_dirty(&mut self, changed: &str, cx: &DetectionContext<'_>) {
        if cross_document::has_cross_document_rules(&cx.schemas.detector(changed)) {
            self.due.insert(changed.into());
        }
        let lookers = cx.schemas.collections_that_sum(changed);
        self.due.extend(lookers);
    }

    /// Brings the next check forward. Call this after a change of a schema or a policy.
    pub(super) fn expedite_rule_check(&mut self, now: Now) {
        self.has_new_schema = true;
        self.next_rule_check_ms = self.next_rule_check_ms.min(now.mono_ms() + ACROSS_MS);
    }

    /// Keeps the copies up to date.
    pub(super) fn refresh_copies(&mut self, changed: &[Arc<str>], cx: &DetectionContext<'_>) {
        let Some(mut copying) = self.pending_rule_check.take() else { return };
        changed.iter().for_each(|name| copying.copy(name, self.reader(cx)));
        self.pending_rule_check = Some(copying);
    }

    /// The time of the next step, in µs.
    pub(in crate::engine) fn rule_check_due_us(&self) -> u64 {
        match self.pending_rule_check {
            Some(_) => 0,
            None if self.due.is_empty() || self.checks_ended < self.checks_begun => u64::MAX,
            None => self.next_rule_check_ms * 1_000,
        }
    }

    pub(in crate::engine) fn detect_across_if_due(&mut self, cx: &mut DetectionContext<'_>) {
        if cx.now.mono_us < self.rule_check_due_us() {
            return;
        }
        let mut copying = self.pending_rule_check.take().unwrap_or_else(|| self.begin_check(cx));
        copying.step(self.reader(cx));
        match copying.unread.is_empty() {
            true => cx.out.push(Output::Check(Box::new(copying.check))),
            false => self.pending_rule_check = Some(copying),
        }
    }

    fn begin_check(&mut self, cx: &DetectionContext<'_>) -> PendingRuleCheck {
        let due = std::mem::take(&mut self.due).into_iter();
        let check = CrossDocumentCheck::new(
            due.map(|collection| (collection.clone(), cx.schemas.detector(&collection))).collect(),
        );
        self.checks_begun += 1;
        self.has_new_schema = false;
        PendingRuleCheck { unread: check.collections().map(|collection| (collection.into(), None)).collect(), check }
    }

    pub(in crate::engine) fn on_checked(&mut self, broken: BrokenRules, cx: &mut DetectionContext<'_>) {
        for (collection, found) in broken.by_collection {
            // The schema may have lost its rules during the check.
            let found = if cross_document::has_cross_document_rules(&cx.schemas.detector(&collection)) {
                found
            } else {
                Vec::new()
            };
            let difference = self.put_across(collection.clone(), found);
            emit_difference(&difference, cx.out);
            self.findings.push_back(DetectionFinding::Across(collection, difference));
        }
        self.checks_ended = self.checks_begun;
        let pause_ms = if self.has_new_schema { 0 } else { broken.reads as u64 / READS_PER_MS };
        self.next_rule_check_ms = cx.now.mono_ms() + ACROSS_MS.max(pause_ms);
    }
}

//! Checks the rules of a schema that span many documents, such as a limit on a sum over a whole collection. A broken
//! rule is listed as a conflict.
//!
//! The replica copies the documents in slices, and keeps the copies up to date until it has all of them. So they show
//! one moment, and a value that moves between two documents is not seen twice. The caller then evaluates the rules
//! without the replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::detection::emit_difference;
use super::{Conflicts, Context, Documents, Finding};
use crate::conflict::detect::across::{self, BrokenRules, RuleCheck};
use crate::document::address::collection_of;
use crate::engine::work::{Budget, cost_of, count_visits};
use crate::engine::{Now, Output};

/// The interval between checks of rules over whole collections, in ms. Each check reads all documents of these
/// collections.
const ACROSS_MS: u64 = 1_000;
/// Limits the checks to this number of documents per millisecond, on average. If a check reads more, the next one
/// starts later. At about 5 µs per document, the checks use at most a twentieth of a core.
const READ_A_MS: u64 = 10;
/// To copy a document takes as long as to visit this many documents.
const COPY_COST: usize = 8;

/// A check of the rules over whole collections, while the replica is still copying the documents that these rules read.
/// It copies a few in each step, and then hands the check to its caller for evaluation.
#[derive(Debug, Default)]
pub(super) struct Copying {
    check: RuleCheck,
    /// The collections that are not copied completely, with the last name that was copied.
    unread: BTreeMap<Box<str>, Option<Arc<str>>>,
}

impl Copying {
    fn copy(&mut self, name: &str, documents: Documents<'_>) {
        if self.check.has_room(collection_of(name)) {
            self.check.copy(name, documents.view(name).map(|view| view.fields));
        }
    }

    fn step(&mut self, documents: Documents<'_>) {
        let mut budget = Budget::of_step(&documents.config.limits);
        while budget.is_left()
            && let Some((collection, after)) = self.unread.pop_first()
        {
            for (name, document) in documents.state.visible(&format!("{collection}/"), after.as_deref()) {
                count_visits(1);
                self.copy(name, documents);
                budget.spend(COPY_COST * cost_of(document));
                if !budget.is_left() {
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
    pub(super) fn note_due(&mut self, changed: &str, cx: &Context<'_>) {
        if across::has_rules(&cx.schemas.detector(changed)) {
            self.due.insert(changed.into());
        }
        let lookers = cx.schemas.collections_that_sum(changed);
        self.due.extend(lookers);
    }

    /// Brings the next check forward. Call this after a change of a schema or a policy.
    pub(super) fn hasten_check(&mut self, now: Now) {
        self.has_new_schema = true;
        self.look_at_ms = self.look_at_ms.min(now.mono_ms() + ACROSS_MS);
    }

    /// Keeps the copies up to date.
    pub(super) fn copy_again(&mut self, changed: &[Arc<str>], cx: &Context<'_>) {
        let Some(mut copying) = self.copying.take() else { return };
        changed.iter().for_each(|name| copying.copy(name, self.reader(cx)));
        self.copying = Some(copying);
    }

    /// The time of the next step, in µs.
    pub(in crate::engine) fn across_due_us(&self) -> u64 {
        match self.copying {
            Some(_) => 0,
            None if self.due.is_empty() || self.checks_ended < self.checks_begun => u64::MAX,
            None => self.look_at_ms * 1_000,
        }
    }

    pub(in crate::engine) fn detect_across_if_due(&mut self, cx: &mut Context<'_>) {
        if cx.now.mono_us < self.across_due_us() {
            return;
        }
        let mut copying = self.copying.take().unwrap_or_else(|| self.begin_check(cx));
        copying.step(self.reader(cx));
        match copying.unread.is_empty() {
            true => cx.out.push(Output::Check(Box::new(copying.check))),
            false => self.copying = Some(copying),
        }
    }

    fn begin_check(&mut self, cx: &Context<'_>) -> Copying {
        let due = std::mem::take(&mut self.due).into_iter();
        let check =
            RuleCheck::new(due.map(|collection| (collection.clone(), cx.schemas.detector(&collection))).collect());
        self.checks_begun = self.checks_begun + 1;
        self.has_new_schema = false;
        Copying { unread: check.collections().map(|collection| (collection.into(), None)).collect(), check }
    }

    pub(in crate::engine) fn on_checked(&mut self, broken: BrokenRules, cx: &mut Context<'_>) {
        for (collection, found) in broken.by_collection {
            // The schema may have lost its rules during the check.
            let found = if across::has_rules(&cx.schemas.detector(&collection)) { found } else { Vec::new() };
            let difference = self.put_across(collection.clone(), found);
            emit_difference(&difference, cx.out);
            self.findings.push_back(Finding::Across(collection, difference));
        }
        self.checks_ended = self.checks_begun;
        let pause_ms = if self.has_new_schema { 0 } else { broken.reads as u64 / READ_A_MS };
        self.look_at_ms = cx.now.mono_ms() + ACROSS_MS.max(pause_ms);
    }
}

//! Finds the conflicts of documents. A document is checked when it changes, and when its schema or a policy changes.
//!
//! Most changes affect few documents, which are checked in the same step. A catch-up or a new policy can affect a
//! hundred thousand documents. They are checked in portions, between other inputs. Reads are still correct in the
//! meantime, because a read resolves the conflicts of a waiting document itself. Only the list of conflicts and the
//! ledger are out of date.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use super::list::{ConflictListDiff, Detection};
use super::scans::ScanTarget;
use super::throttle::DetectionThrottle;
use super::{Conflicts, DetectionContext, DetectionFinding, DocumentReader, escalation};
use crate::conflict::advice::attach_advice;
use crate::conflict::detect::cross_document::has_cross_document_rules;
use crate::conflict::detect::{conflicts_within, deletion_conflict};
use crate::conflict::detector::Escalations;
use crate::conflict::policy::Escalate;
use crate::conflict::variables::{STEPS_MAX, StepBudget};
use crate::conflict::{Conflict, Policies, knowledge};
use crate::document::Document;
use crate::document::address::collection_of;
use crate::document::collections::CollectionProperty;
use crate::document::leftovers::LostEdits;
use crate::engine::outbox::Outbox;
use crate::engine::schemas::Schemas;
use crate::engine::state::LeftoversSince;
use crate::engine::{Event, Mutant, Now};

/// The cost of merging one byte of siblings, in steps. A step takes about 200 ns, so 1 MB takes about half a second.
const STEPS_PER_BYTE: u64 = 2;
/// Each step of an expression counts this many times against the budget of a portion. So a portion ends after about 6
/// ms of expressions.
const EXPRESSION_WEIGHT: u64 = 8;
/// The cost of a conflict that begins or ends, and of an entry in the ledger. A portion so has about 140 new conflicts
/// of two values, however many fields of a document have one.
const RECORD_STEPS: u64 = STEPS_MAX / 512;
/// When a node starts, each collection gets this many [shares of time](DetectionThrottle) to check its documents with
/// siblings, which is about three seconds. Further documents are checked later, and the audit then records their
/// settled conflicts a second time.
const SHARES_AT_START: usize = 64;

impl Conflicts {
    /// Checks the documents that changed. This costs nothing if they have no siblings and no rule reads them.
    pub(in crate::engine) fn detect_in_changed(&mut self, changed: &[Arc<str>], cx: &mut DetectionContext<'_>) {
        let mut due = BTreeSet::new();
        if !self.dirty.stale.is_empty() || cx.state.has_unchecked_leftovers() {
            due = std::mem::take(&mut self.dirty.stale).into_iter().collect();
            due.extend(cx.state.check_leftovers(LeftoversSince::At(cx.now.mono_ms())));
        }
        for id in changed.iter().filter_map(|name| name.strip_prefix(escalation::COLLECTION)?.strip_prefix('/')) {
            // A note about a conflict changes the state of the conflict.
            let Some(conflict) = self.get(id) else { continue };
            let name: Arc<str> = conflict.document.as_str().into();
            if conflict.escalate.is_some_and(Escalate::is_timeout) {
                // It also changes what readers see, like a new policy.
                cx.schemas.count_rule_change();
                cx.state.set_stale(&name);
                self.mark_rules_dirty(collection_of(&name), cx);
                self.waiting.insert(name);
            } else {
                due.insert(name);
            }
        }
        for name in changed {
            let collection = collection_of(name);
            if collection == knowledge::DISPUTES || self.reader(cx).has_cells_under_other_names(name) {
                due.insert(name.clone());
            }
            if !cx.schemas.is_read_by_rules(collection) {
                continue;
            }
            if cx.schemas.detector(collection).has_single_document_rules() {
                due.insert(name.clone());
            }
            self.mark_rules_dirty(collection, cx);
        }
        // This runs after each write, and most writes have no siblings.
        if !self.unrecorded.is_empty() || !self.dirty.siblings.is_empty() {
            self.record_replaced(changed, cx);
            self.defer_siblings(&due, cx.state);
        }
        if !due.is_empty() {
            self.detect_in_due(due, cx);
        }
        self.list_counts(cx);
        self.refresh_copies(changed, cx);
        self.record_siblings(cx);
        self.finish_ledger_entries(cx);
    }

    /// Checks one portion of these documents. The others wait.
    fn detect_in_due(&mut self, due: BTreeSet<Arc<str>>, cx: &mut DetectionContext<'_>) {
        self.throttle.end_timing(cx.now);
        let mut due = due.into_iter();
        let mut portion = DetectionBudget::new(cx.config.limits.checked_at_once);
        while !portion.is_full()
            && let Some(name) = due.next()
        {
            match self.throttle.resume_us(collection_of(&name)) <= cx.now.mono_us {
                true => portion.add(self.detect_in_document(&name, cx)),
                false => drop(self.waiting.insert(name)),
            }
        }
        self.waiting.extend(due);
    }

    /// Queues the documents that are affected by a change of a schema or policy. They are checked later, in portions.
    pub(in crate::engine) fn queue_detection(&mut self, collection: Option<&str>, cx: &mut DetectionContext<'_>) {
        cx.schemas.count_rule_change();
        self.violations.forget_outdated(cx.schemas);
        self.scans.start(ScanTarget::Checked, collection);
        self.scans.start(ScanTarget::Contested, collection);
        // The schema says which leftovers are heartbeats. A policy does not matter for them.
        if collection.is_some() {
            self.scans.start(ScanTarget::WithLeftovers, collection);
        }
        let whole = collections_with_rules(cx.schemas).chain(cx.schemas.reshaped().iter().map(|name| &**name));
        for name in whole.filter(|name| collection.is_none_or(|own| own == *name)) {
            self.scans.start(ScanTarget::All, Some(name));
        }
        self.scan(cx);
        self.forget_reshaped_if_done(cx);
        self.mark_changed_rules_dirty(collection, cx);
        self.expedite_rule_check(cx.now);
    }

    fn forget_reshaped_if_done(&self, cx: &mut DetectionContext<'_>) {
        if !self.is_behind() {
            cx.schemas.forget_reshaped();
        }
    }

    /// Checks all documents after a start. If costly expressions use up the time, the remaining documents follow later,
    /// in portions.
    pub(in crate::engine) fn detect_in_all(&mut self, cx: &mut DetectionContext<'_>) {
        cx.schemas.forget_reshaped();
        let renamed = cx.schemas.with_renames().iter().flat_map(|collection| cx.state.collection(collection));
        let with_strays =
            renamed.map(|(name, _)| name).filter(|name| self.reader(cx).has_cells_under_other_names(name));
        let contested: Vec<Arc<str>> = cx.state.contested_from(Bound::Unbounded).chain(with_strays).cloned().collect();
        self.waiting.extend(contested);
        self.waiting.extend(cx.state.check_leftovers(LeftoversSince::BeforeStart));
        // The previous process may have ended before it had recorded all siblings.
        self.read_changes(cx.state);
        self.defer_siblings(&BTreeSet::new(), cx.state);
        for _ in 0..SHARES_AT_START {
            self.detect_without_auditing(cx);
        }
        collections_with_rules(cx.schemas).for_each(|name| self.scans.start(ScanTarget::All, Some(name)));
        self.mark_changed_rules_dirty(None, cx);
        self.detect_without_auditing(cx);
    }

    /// Checks the waiting documents until each collection has used one more share.
    fn detect_without_auditing(&mut self, cx: &mut DetectionContext<'_>) {
        self.throttle = DetectionThrottle::default();
        while self.waiting_due_us(cx.now) <= cx.now.mono_us {
            self.detect_in_waiting(cx);
            // An earlier process has recorded these conflicts.
            self.findings.clear();
        }
    }

    /// The time at which [`Conflicts::detect_in_waiting`] has work, in µs.
    pub(in crate::engine) fn waiting_due_us(&self, now: Now) -> u64 {
        let checks_us = match self.scans.is_empty() {
            true if self.waiting.is_empty() => u64::MAX,
            true => self.next_waiting(now).err().unwrap_or(0),
            false => 0,
        };
        checks_us.min(self.throttle.timing_due_us())
    }

    /// The first waiting document whose collection does not pause. Otherwise the time at which a pause ends, in µs.
    fn next_waiting(&self, now: Now) -> Result<Arc<str>, u64> {
        let mut from = String::new();
        let mut due_us = u64::MAX;
        while let Some(name) = self.waiting.range::<str, _>((Bound::Included(&*from), Bound::Unbounded)).next() {
            let resume_us = self.throttle.resume_us(collection_of(name));
            if resume_us <= now.mono_us {
                return Ok(name.clone());
            }
            // `0` is the character after `/`.
            from = format!("{}0", collection_of(name));
            due_us = due_us.min(resume_us);
        }
        Err(due_us)
    }

    /// Checks some of the waiting documents.
    pub(in crate::engine) fn detect_in_waiting(&mut self, cx: &mut DetectionContext<'_>) {
        self.scan(cx);
        self.throttle.end_timing(cx.now);
        self.throttle.forget_idle(cx.now);
        let mut read_anew = Vec::new();
        let mut portion = DetectionBudget::new(cx.config.limits.checked_at_once);
        while !portion.is_full()
            && let Ok(name) = self.next_waiting(cx.now)
        {
            self.waiting.remove(&name);
            let before = self.shown_for(&name);
            portion.add(self.detect_in_document(&name, cx));
            let is_reshaped = cx.schemas.reshaped().contains(collection_of(&name)) && cx.state.is_visible(&name);
            if is_reshaped || before != self.shown_for(&name) {
                read_anew.push(name);
            }
        }
        self.list_counts(cx);
        self.finish_ledger_entries(cx);
        self.forget_reshaped_if_done(cx);
        // The new policy or schema changed the values that clients read.
        if !read_anew.is_empty() {
            cx.out.emit(Event::Changed(read_anew));
        }
    }

    /// The values that the contested registers of a document show.
    fn shown_for(&self, name: &str) -> Vec<(String, Option<serde_json::Value>)> {
        let settlements = self.settlements(name).unwrap_or_default();
        settlements.iter().map(|settled| (settled.field.clone(), settled.verdict.value().cloned())).collect()
    }

    fn mark_changed_rules_dirty(&mut self, collection: Option<&str>, cx: &DetectionContext<'_>) {
        let collections: Vec<Box<str>> = match collection {
            Some(collection) => vec![collection.into()],
            None => cx.schemas.detectors().map(|(name, _)| name.into()).collect(),
        };
        collections.iter().for_each(|collection| self.mark_rules_dirty(collection, cx));
        // If a rule was removed, its conflicts must end.
        let is_under_rules = |name: &str| has_cross_document_rules(&cx.schemas.detector(name));
        let gone: Vec<Box<str>> =
            self.collections_with_broken_rules().filter(|name| !is_under_rules(name)).cloned().collect();
        self.due.extend(gone);
    }

    /// Checks a document. Returns the cost, in steps.
    fn detect_in_document(&mut self, name: &Arc<str>, cx: &mut DetectionContext<'_>) -> u64 {
        if cx.config.planted(Mutant::DetectedOnce) && !self.of(name).is_empty() {
            return 0;
        }
        self.waiting.remove(name);
        let mut detection = self.reader(cx).detect_uncached(name);
        let steps = detection.steps;
        self.throttle.spend(collection_of(name), detection.expression_steps, cx.now);
        let moves = self.violations.record(name, &mut detection.conflicts, cx.schemas);
        self.waiting.extend(moves.promoted);
        for (displaced, rule) in moves.displaced {
            let difference = self.unlist(&displaced, &rule);
            emit_difference(&difference, cx.out);
            self.findings.push_back(DetectionFinding::Unlisted(difference.ended));
        }
        cx.state.set_checked(name, !detection.is_empty());
        if !cx.config.planted(Mutant::IndexMissesResolution) {
            cx.state.mark_values_changed(name);
        }
        let difference = self.put_within(name, detection);
        let begun = difference.found.iter().filter(|(_, earlier)| earlier.is_none()).count();
        let changes = begun + difference.ended.len();
        self.report_within(difference, cx);
        if self.reader(cx).has_untracked_siblings(name) {
            self.record_untracked_siblings(name, cx);
        }
        steps + RECORD_STEPS * (changes + self.record_deferred(name, cx)) as u64
    }

    fn report_within(&mut self, difference: ConflictListDiff, cx: &mut DetectionContext<'_>) {
        if !difference.found.is_empty() || !difference.ended.is_empty() {
            emit_difference(&difference, cx.out);
            self.findings.push_back(DetectionFinding::Within(difference));
        }
    }

    /// Updates the conflicts that stand for the unlisted documents of a rule.
    fn list_counts(&mut self, cx: &mut DetectionContext<'_>) {
        while let Some((collection, counts)) = self.violations.next_overflow_summaries() {
            let difference = self.put_overflow_summaries(collection, counts);
            self.report_within(difference, cx);
        }
    }

    /// A planted bug: treats the ops on these documents as applied, although they still wait for other ops.
    pub(in crate::engine) fn plant_detection_beyond_clock(&mut self, names: &[String], cx: &DetectionContext<'_>) {
        for name in names {
            let Some(conflict) = self.reader(cx).detect_conflicts(name).into_iter().next() else { continue };
            let conflicts = vec![Arc::new(Conflict { id: format!("{:032}", 0), ..(*conflict).clone() })];
            self.put_within(&name.as_str().into(), Detection { conflicts, ..Detection::default() });
        }
    }
}

impl<'a> DocumentReader<'a> {
    /// True if the document has cells under another name of a renamed field. The state counts the siblings within each
    /// cell, so it does not see those between the two names.
    pub(super) fn has_cells_under_other_names(&self, name: &str) -> bool {
        let has = |document: &Document| self.schemas.of(collection_of(name)).0.stray_cells(document).next().is_some();
        !self.schemas.with_renames().is_empty()
            && self.schemas.with_renames().contains(collection_of(name))
            && self.state.document(name).is_some_and(has)
    }

    /// The conflicts within a document as it is now, also those that the list only counts.
    pub fn detect_conflicts(&self, name: &str) -> Vec<Arc<Conflict>> {
        self.detect_uncached(name).conflicts
    }

    fn detect_uncached(&self, name: &str) -> Detection {
        let document = self.state.document(name);
        let Some(mut view) = document.and_then(|document| self.merged(name, document)) else {
            return document.map(|document| self.detect_in_hidden(name, document)).unwrap_or_default();
        };
        let spent = StepBudget::default();
        let has_siblings = !view.siblings.is_empty();
        let settlements = self.resolve_view(name, &mut view, &spent);
        let mut found =
            conflicts_within(name, &view, &settlements, &self.schemas.detector(collection_of(name)), &spent);
        for conflict in &mut found {
            // Anybody can write an escalation note. So a note counts only if the policy demands the same action.
            let due = conflict.escalate.map(|escalate| escalate.to);
            if let Some(to) = due.filter(|to| self.escalation(&conflict.id) == Some(*to)) {
                conflict.escalate(to);
            }
        }
        attach_advice(self.schemas.advisor().map(Arc::as_ref), &mut found);
        let deletion = document.and_then(|document| self.detect_deletion(name, document));
        let is_slow = has_siblings || deletion.is_some();
        found.extend(deletion);
        let bytes = document.filter(|_| is_slow).map_or(0, Document::bytes) as u64;
        Detection {
            settlements,
            steps: EXPRESSION_WEIGHT * spent.total_steps() + STEPS_PER_BYTE * bytes,
            expression_steps: spent.total_steps(),
            conflicts: found.into_iter().map(Arc::new).collect(),
        }
    }

    fn detect_deletion(&self, name: &str, document: &Document) -> Option<Conflict> {
        let collection = collection_of(name);
        deletion_conflict(
            name,
            LostEdits::of(collection, document, self.schemas.of(collection).0, self.state.replica_table()),
        )
    }

    fn detect_in_hidden(&self, name: &str, document: &Document) -> Detection {
        let conflicts = self.detect_deletion(name, document).into_iter().map(Arc::new).collect();
        Detection { conflicts, steps: STEPS_PER_BYTE * document.live_bytes() as u64, ..Detection::default() }
    }

    /// What other policies would change in some documents after `after`.
    pub fn preview_policies(&self, policies: &Policies, after: Option<&str>) -> PolicyPreviewSlice {
        let mut slice = PolicyPreviewSlice::default();
        let mut portion = DetectionBudget::new(self.config.limits.checked_at_once);
        let names = self.conflicts.documents_from(after.map_or(Bound::Unbounded, Bound::Excluded));
        for name in names.filter(|name| !CollectionProperty::System.holds_for(collection_of(name))) {
            if portion.is_full() {
                return slice;
            }
            slice.last = Some(name.clone());
            slice.conflicts += self.conflicts.of(name).iter().filter(|conflict| conflict.field.is_some()).count();
            let detector = self.schemas.detector(collection_of(name));
            let Some(mut view) = self.state.document(name).and_then(|document| self.merged(name, document)) else {
                portion.add(0);
                continue;
            };
            let spent = StepBudget::default();
            let settlements = detector.resolve_registers(name, &mut view, self.in_force(policies, &spent));
            let mut then = conflicts_within(name, &view, &settlements, &detector, &spent);
            attach_advice(self.schemas.advisor().map(Arc::as_ref), &mut then);
            let now = self.conflicts.of(name).iter();
            let pairs = now.filter_map(|now| Some((&**now, then.iter().find(|then| then.id == now.id)?)));
            let changed = pairs.filter(|(now, then)| now != then);
            slice.changed.extend(changed.map(|(now, then)| (now.clone(), then.clone())));
            slice.steps += spent.total_steps();
            portion.add(EXPRESSION_WEIGHT * spent.total_steps());
        }
        PolicyPreviewSlice { last: None, ..slice }
    }
}

/// One batch of results from a dry run of new conflict policies: the conflicts that they would resolve differently,
/// within a range of documents.
#[derive(Debug, Default)]
pub struct PolicyPreviewSlice {
    /// Each pair holds a conflict before and after the change.
    pub changed: Vec<(Conflict, Conflict)>,
    /// The number of conflicts of fields in these documents.
    pub conflicts: usize,
    /// The cost of the expressions for these documents.
    pub steps: u64,
    /// The next slice begins after this document. `None` at the end.
    pub last: Option<Arc<str>>,
}

pub(super) fn emit_difference(difference: &ConflictListDiff, out: &mut Outbox) {
    for (conflict, earlier) in &difference.found {
        let has_escalated = earlier.as_ref().is_none_or(|earlier| earlier.escalated != conflict.escalated);
        match earlier {
            None => {
                out.statistics.conflicts_detected += 1;
                out.emit(Event::ConflictDetected(conflict.clone()));
            }
            Some(earlier) if earlier.has_changed(conflict) || has_escalated => {
                out.emit(Event::ConflictChanged(conflict.clone()));
            }
            Some(_) => {}
        }
        if conflict.escalated.is_some() && has_escalated {
            out.emit(Event::ConflictEscalated(conflict.clone()));
        }
    }
    for conflict in &difference.ended {
        out.emit(Event::ConflictEnded(conflict.clone()));
    }
}

/// The remaining budget for checking documents for conflicts in one step of the replica: a number of documents, and a
/// cost in evaluation steps. It keeps a large backlog from blocking other inputs.
struct DetectionBudget {
    documents: usize,
    steps: u64,
}

impl DetectionBudget {
    fn new(documents: usize) -> Self {
        Self { documents, steps: STEPS_MAX }
    }

    fn is_full(&self) -> bool {
        self.documents == 0 || self.steps == 0
    }

    fn add(&mut self, steps: u64) {
        self.documents -= 1;
        self.steps = self.steps.saturating_sub(steps);
    }
}

/// The collections whose schemas have rules for single documents, and the knowledge conflicts.
fn collections_with_rules(schemas: &Schemas) -> impl Iterator<Item = &str> {
    let detectors = schemas.detectors();
    detectors
        .filter(|(name, detector)| detector.has_single_document_rules() || *name == knowledge::DISPUTES)
        .map(|(name, _)| name)
}

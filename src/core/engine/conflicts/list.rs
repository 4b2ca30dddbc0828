//! The list of conflicts, indexed by id, by status, by document and by collection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::DocumentReader;
use super::across::PendingRuleCheck;
use super::dirty_set::DetectionDirtySet;
use super::scans::DetectionScans;
use super::siblings::UnrecordedSiblings;
use super::throttle::DetectionThrottle;
use super::violations::Violations;
use crate::conflict::detector::RegisterResolution;
use crate::conflict::{Conflict, Status, knowledge};
use crate::crdt::FieldKind;
use crate::engine::outbox::Outbox;
use crate::engine::rows::persist::{StoreTree, WriteBatch};
use crate::engine::schemas::Schemas;
use crate::engine::state::State;
use crate::engine::{Config, Now};
use crate::history::ledger::{Ledger, LedgerRowChanges};

type ById = BTreeMap<Box<str>, Arc<Conflict>>;

/// This node's list of current conflicts, which are concurrent values of a field and broken rules of a schema. It also
/// tracks the documents that still have to be checked for conflicts.
#[derive(Debug, Default)]
pub struct Conflicts {
    by_id: ById,
    /// The conflicts that wait for a decision. Alerts, metrics and `top` poll them, and must not visit all others.
    undecided: BTreeMap<Status, ById>,
    /// The result of checking each document that has siblings or broken rules.
    within: BTreeMap<Arc<str>, Detection>,
    pub(super) violations: Violations,
    /// The conflicts that stand for the unlisted documents of a rule, by collection.
    overflow_summaries: BTreeMap<Box<str>, Vec<Arc<Conflict>>>,
    pub(super) throttle: DetectionThrottle,
    /// Conflicts across documents, by collection.
    across: BTreeMap<Box<str>, Vec<Arc<Conflict>>>,
    /// Documents that will be checked later, in portions. Documents wait here if many of them changed at once, or if a
    /// schema or policy changed.
    pub(super) waiting: BTreeSet<Arc<str>>,
    /// The running scans for documents that a new schema or policy affects. They add these documents to `waiting`.
    pub(super) scans: DetectionScans,
    /// Collections that are affected by changed documents. Their rules across documents must be checked again.
    pub(super) due: BTreeSet<Box<str>>,
    /// The time of the next check of rules across documents.
    pub(super) next_rule_check_ms: u64,
    /// True if a schema or a policy has changed since the last check of rules across documents began. The next check
    /// then waits no longer than usual, however costly the old rules were.
    pub(super) has_new_schema: bool,
    pub(super) pending_rule_check: Option<PendingRuleCheck>,
    /// How many checks of rules across documents have begun and ended. At most one is running.
    pub(super) checks_begun: u64,
    pub(super) checks_ended: u64,
    /// The conflicts that a policy will escalate when they have waited for long enough.
    escalating: ById,
    /// The next search for overdue conflicts begins after this id.
    pub(super) escalated_until: Option<Box<str>>,
    /// The time of the last search for overdue conflicts, in ms.
    pub(super) escalated_ms: u64,
    pub(super) dirty: DetectionDirtySet,
    pub(super) ledger: Ledger,
    /// The siblings that enter the ledger when their document is checked. Between two steps, all these documents wait.
    pub(super) unrecorded: BTreeMap<Arc<str>, UnrecordedSiblings>,
    pub(super) findings: VecDeque<DetectionFinding>,
}

/// What the replica lends to conflict detection for one call. Detection marks documents as checked, and emits events,
/// but it changes no data.
pub(in crate::engine) struct DetectionContext<'a> {
    pub now: Now,
    pub config: &'a Config,
    pub schemas: &'a mut Schemas,
    pub state: &'a mut State,
    pub out: &'a mut Outbox,
}

/// A result of conflict detection, which the replica passes on to the audit and to the reports about network
/// partitions.
#[derive(Debug)]
pub(in crate::engine) enum DetectionFinding {
    /// The conflicts within one document have changed.
    Within(ConflictListDiff),
    /// These documents still break their rules, but are only counted now.
    Unlisted(Vec<Arc<Conflict>>),
    /// The rules over this collection were checked.
    Across(Box<str>, ConflictListDiff),
    /// Concurrent values of this type were merged.
    Merged(FieldKind),
}

/// How far conflict detection has caught up with the changes of the documents. A caller that needs an up-to-date list
/// of conflicts takes one value, and waits until a later one [covers](DetectionProgress::covers) it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DetectionProgress {
    /// See [`Conflicts::is_behind`].
    pub is_behind: bool,
    /// Rules across documents wait for their next check, or for its result.
    is_due: bool,
    checks_begun: u64,
    checks_ended: u64,
}

impl DetectionProgress {
    /// True if the list reflects all changes that were made before `earlier`, also for the rules across documents.
    pub fn covers(&self, earlier: &Self) -> bool {
        !self.is_behind && (!self.is_due || self.checks_ended > earlier.checks_begun)
    }
}

/// The cached result of checking one document for conflicts: how each register with concurrent values was resolved, and
/// which conflicts the document has. Reads use it instead of running the resolvers again.
#[derive(Debug, Default)]
pub(super) struct Detection {
    pub settlements: Vec<RegisterResolution>,
    /// The cost of checking the document.
    pub steps: u64,
    /// The steps of the expressions in rules and policies.
    pub expression_steps: u64,
    pub conflicts: Vec<Arc<Conflict>>,
}

impl Detection {
    pub fn is_empty(&self) -> bool {
        self.settlements.is_empty() && self.conflicts.is_empty()
    }
}

/// How one check has changed the list of conflicts: the conflicts that it found, whether new or known, and those that
/// have ended.
#[derive(Debug, Default)]
pub(in crate::engine) struct ConflictListDiff {
    /// The current conflicts. Each is paired with its previous version, if there is one.
    pub found: Vec<(Arc<Conflict>, Option<Arc<Conflict>>)>,
    pub ended: Vec<Arc<Conflict>>,
}

impl Conflicts {
    pub(in crate::engine) fn new(ledger: Ledger) -> Self {
        Self { ledger, ..Self::default() }
    }

    pub(super) fn reader<'a>(&'a self, cx: &'a DetectionContext<'_>) -> DocumentReader<'a> {
        DocumentReader { config: cx.config, state: cx.state, schemas: cx.schemas, conflicts: self }
    }

    /// Takes the oldest finding.
    pub(in crate::engine) fn next_finding(&mut self) -> Option<DetectionFinding> {
        self.findings.pop_front()
    }

    /// Adds the changed rows of the ledger.
    pub(in crate::engine) fn take_rows(&mut self, rows: &mut WriteBatch) {
        let LedgerRowChanges { put, remove } = self.ledger.take_rows();
        put.into_iter().for_each(|(key, row)| rows.put(StoreTree::History, key, row));
        remove.into_iter().for_each(|key| rows.remove(StoreTree::History, key));
    }

    /// All conflicts, sorted by document. Conflicts across documents come last.
    pub fn iter(&self) -> impl Iterator<Item = &Conflict> {
        let across = self.across.values().flatten().map(|conflict| &**conflict);
        self.in_single_documents().chain(self.overflow_summaries()).chain(across)
    }

    /// The conflicts that stand for the unlisted documents of a rule.
    pub(in crate::engine) fn overflow_summaries(&self) -> impl Iterator<Item = &Conflict> {
        self.overflow_summaries.values().flatten().map(|conflict| &**conflict)
    }

    /// All conflicts that concern a single document.
    pub fn in_single_documents(&self) -> impl Iterator<Item = &Conflict> {
        self.within.values().flat_map(|detection| &detection.conflicts).map(|conflict| &**conflict)
    }

    /// The conflicts that name other documents: those of knowledge, and broken rules across documents.
    pub(in crate::engine) fn involving_other_documents(&self) -> impl Iterator<Item = &Conflict> {
        let prefix = format!("{}/", knowledge::DISPUTES);
        let from_prefix = self.within.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let of_knowledge = from_prefix.take_while(move |(name, _)| name.starts_with(&prefix));
        let all = of_knowledge.flat_map(|(_, detection)| &detection.conflicts).chain(self.across.values().flatten());
        all.map(|conflict| &**conflict).filter(|conflict| !conflict.others.is_empty())
    }

    /// The conflicts with ids above `after`, sorted by id.
    pub fn iter_after<'a>(&'a self, after: Option<&str>) -> impl Iterator<Item = &'a Conflict> {
        above(&self.by_id, after)
    }

    /// Like [`Conflicts::iter_after`], for one status. If that status waits for a decision, no other conflict is
    /// visited.
    pub fn with_status<'a>(&'a self, status: Status, after: Option<&str>) -> impl Iterator<Item = &'a Conflict> {
        let index = if status.waits() { self.undecided.get(&status) } else { Some(&self.by_id) };
        index.map(|index| above(index, after)).into_iter().flatten().filter(move |conflict| conflict.status == status)
    }

    /// The conflicts that may become overdue, from where the last search has ended.
    pub(super) fn escalating(&self) -> impl Iterator<Item = &Conflict> {
        above(&self.escalating, self.escalated_until.as_deref())
    }

    /// The number of conflicts that wait for a decision.
    pub fn undecided_len(&self) -> usize {
        self.undecided.values().map(|index| index.len()).sum()
    }

    /// Finds a conflict by its id.
    pub fn get(&self, id: &str) -> Option<&Conflict> {
        self.by_id.get(id).map(|conflict| &**conflict)
    }

    /// The conflicts within a document.
    pub fn of(&self, document: &str) -> &[Arc<Conflict>] {
        self.within.get(document).map_or(&[], |detection| &detection.conflicts)
    }

    /// Returns true if documents still wait to be checked. Then the list and the ledger are not up to date.
    pub fn is_behind(&self) -> bool {
        !self.waiting.is_empty() || !self.scans.is_empty()
    }

    /// How far the checks have come.
    pub fn progress(&self) -> DetectionProgress {
        let checks_begun = self.checks_begun;
        let checks_ended = self.checks_ended;
        let is_due = !self.due.is_empty() || checks_ended < checks_begun;
        DetectionProgress { is_behind: self.is_behind(), is_due, checks_begun, checks_ended }
    }

    /// Like [`Conflicts::is_behind`], for the collection whose names start with `prefix`.
    pub(in crate::engine) fn is_behind_in(&self, prefix: &str) -> bool {
        let mut from_prefix = self.waiting.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from_prefix.next().is_some_and(|name| name.starts_with(prefix)) || self.scans.may_list_in(prefix)
    }

    /// Returns true if the document waits to be checked.
    pub(in crate::engine) fn is_waiting(&self, document: &str) -> bool {
        self.is_behind() && self.waiting.contains(document)
    }

    /// Like [`Conflicts::is_waiting`], but also true if a scan has not come to the document yet.
    pub(in crate::engine) fn may_need_check(&self, document: &str) -> bool {
        self.is_waiting(document) || self.scans.may_list(document)
    }

    /// The ledger of overruled values.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The outcome for each contested register of a document.
    pub(super) fn settlements(&self, document: &str) -> Option<&[RegisterResolution]> {
        self.within.get(document).map(|detection| detection.settlements.as_slice())
    }

    /// Documents that have siblings or conflicts.
    pub(super) fn documents_from(&self, from: Bound<&str>) -> impl Iterator<Item = &Arc<str>> {
        self.within.range::<str, _>((from, Bound::Unbounded)).map(|(name, _)| name)
    }

    pub(super) fn put_within(&mut self, document: &Arc<str>, detection: Detection) -> ConflictListDiff {
        let conflicts = detection.conflicts.clone();
        let before = match detection.is_empty() {
            true => self.within.remove(document),
            false => self.within.insert(document.clone(), detection),
        };
        self.reindex(before.unwrap_or_default().conflicts, conflicts)
    }

    pub(super) fn put_across(&mut self, collection: Box<str>, found: Vec<Arc<Conflict>>) -> ConflictListDiff {
        let before = match found.is_empty() {
            true => self.across.remove(&collection),
            false => self.across.insert(collection, found.clone()),
        };
        self.reindex(before.unwrap_or_default(), found)
    }

    pub(super) fn put_overflow_summaries(
        &mut self,
        collection: Box<str>,
        found: Vec<Arc<Conflict>>,
    ) -> ConflictListDiff {
        let before = match found.is_empty() {
            true => self.overflow_summaries.remove(&collection),
            false => self.overflow_summaries.insert(collection, found.clone()),
        };
        self.reindex(before.unwrap_or_default(), found)
    }

    /// Removes the conflict of a document with a rule.
    pub(super) fn unlist(&mut self, document: &str, rule: &str) -> ConflictListDiff {
        let Some(detection) = self.within.get_mut(document) else { return ConflictListDiff::default() };
        let before = detection.conflicts.extract_if(.., |conflict| conflict.rule.as_deref() == Some(rule)).collect();
        if detection.is_empty() {
            self.within.remove(document);
        }
        self.reindex(before, Vec::new())
    }

    /// Collections that have conflicts across documents.
    pub(super) fn collections_with_broken_rules(&self) -> impl Iterator<Item = &Box<str>> {
        self.across.keys()
    }

    fn reindex(&mut self, before: Vec<Arc<Conflict>>, found: Vec<Arc<Conflict>>) -> ConflictListDiff {
        let enter = |conflict: Arc<Conflict>| {
            let id = conflict.id.as_str();
            let earlier = self.by_id.insert(id.into(), conflict.clone());
            self.undecided.values_mut().chain([&mut self.escalating]).for_each(|index| drop(index.remove(id)));
            if conflict.escalate.is_some() && conflict.escalated.is_none() {
                self.escalating.insert(id.into(), conflict.clone());
            }
            if conflict.status.waits() {
                self.undecided.entry(conflict.status).or_default().insert(id.into(), conflict.clone());
            }
            (conflict, earlier)
        };
        let found = found.into_iter().map(enter).collect();
        // If a conflict was found again, the index has a newer entry under its id.
        let is_over = |conflict: &Arc<Conflict>| {
            let kept = self.by_id.get(conflict.id.as_str());
            kept.is_some_and(|kept| Arc::ptr_eq(kept, conflict))
        };
        let ended: Vec<Arc<Conflict>> = before.into_iter().filter(is_over).collect();
        for index in self.undecided.values_mut().chain([&mut self.by_id, &mut self.escalating]) {
            ended.iter().for_each(|conflict| drop(index.remove(conflict.id.as_str())));
        }
        ConflictListDiff { found, ended }
    }
}

fn above<'a>(index: &'a ById, after: Option<&str>) -> impl Iterator<Item = &'a Conflict> + use<'a> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    index.range::<str, _>((from, Bound::Unbounded)).map(|(_, conflict)| &**conflict)
}

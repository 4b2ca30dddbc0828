//! Tracks the members that this node has lost contact with (*away*), and those that have just come back, so that it can
//! report the network partition once it is over.
//!
//! A member is away once the failure detector reports it as down. Its absence counts from its last message, and ends
//! with its next heartbeat. Memory is bounded by the number of linked members and by [`CHANGED_MAX`].

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_set};
use std::sync::Arc;

use super::comparison::Comparison;
use super::observation::{ConflictRef, NAMES_MAX};
use crate::clock::{Clock, NodeId, ReplicaId};
use crate::conflict::Conflict;
use crate::engine::Now;
use crate::engine::conflicts::{Documents, Finding};
use crate::engine::members::MembershipView;
use crate::engine::paxos::Acceptor;
use crate::engine::state::Walk;
use crate::engine::work::{Budget, count_visits};

/// The maximum number of changed documents to remember for the report. Their names are shared with the state. Each
/// takes 64 bytes, so together they take 16 MB.
pub const CHANGED_MAX: usize = 1 << 18;
/// The delay between the return of the last member and the report. Because of this delay, a link that fails repeatedly
/// counts as one long partition.
pub const SETTLE_MS: u64 = 2_000;
/// Some changes of a member may never arrive, for instance those of a frozen replica. After this time, the report is
/// written without them.
pub const PATIENCE_MS: u64 = 30_000;
/// The delay before a refused write of the report is retried. For example, a fenced node refuses the write.
pub const AGAIN_MS: u64 = 1_000;
/// The maximum number of conflicts to remember for the report. Each takes 200 bytes, so together they take 1 MB.
pub const FOUND_MAX: usize = 4_096;

/// Tracks network partitions as this node sees them: which members are unreachable, which have come back, and what each
/// side changed meanwhile. The node writes its report of a partition from this.
#[derive(Debug, Default)]
pub struct Cuts {
    pub(super) away: BTreeMap<NodeId, Away>,
    pub(super) back: BTreeMap<NodeId, Back>,
    /// The searches that have not ended yet.
    pub(super) searches: VecDeque<Search>,
    /// `None` until the changes of all members in `back` are known.
    pub(super) comparison: Option<Comparison>,
    pub(super) unneeded: Unneeded,
    /// The tokens of locks when the partition began, as far as this voter knows them.
    pub(super) tokens: BTreeMap<Arc<str>, u64>,
    /// Conflicts found since a member came back, by id. They are kept here, because they may be resolved before the
    /// report.
    pub(super) found: BTreeMap<String, Found>,
    /// The earliest time for the next report, in ms.
    pub(super) not_before_ms: u64,
}

/// The fields of the replica that the tracking of partitions borrows for one call. All of them are read-only.
pub(in crate::engine) struct Context<'a> {
    pub now: Now,
    pub documents: Documents<'a>,
    pub membership: MembershipView<'a>,
    pub acceptor: &'a Acceptor,
}

/// A conflict that this node found after a partition healed. It is remembered for the report of the partition, because
/// the conflict may be resolved before the report is written.
#[derive(Debug)]
pub(super) struct Found {
    pub reference: ConflictRef,
    /// The documents of the conflict, at most [`NAMES_MAX`].
    pub documents: Vec<String>,
}

/// The record of a member that this node cannot reach now, for the later report of the partition.
#[derive(Debug)]
pub(super) struct Away {
    /// The time of its last message, ms.
    pub since_ms: u64,
    /// The process that sent the last message.
    pub replica: Option<ReplicaId>,
    /// The clock of this node when it marked the member as down.
    pub clock: Clock,
    /// False while the voters of a large cluster have reached the member all the time. Its link then has probably
    /// ended because the two nodes had different views of the tree.
    pub is_confirmed: bool,
    /// See [`Back::was_cut_before`].
    pub was_cut_before: bool,
    /// The changes that were found when the member was back briefly.
    pub changed: Changed,
}

/// The record of a member that was unreachable and has come back, until the partition is reported: when it was away,
/// and which documents each side changed meanwhile.
#[derive(Debug)]
pub(super) struct Back {
    pub since_ms: u64,
    pub until_ms: u64,
    pub restarted: bool,
    /// True if the absence was too short to break the link.
    pub kept_link: bool,
    /// True if this absence continues one that was neither a pause nor a restart. So it belongs into a report.
    pub was_cut_before: bool,
    /// The lower bound of the search for the other side's changes.
    pub low: Clock,
    /// The upper bound of the search: the clock that the member reported when it came back.
    pub high: Clock,
    /// True once the other side's changes have arrived and this node has found their documents.
    pub has_arrived: bool,
    /// True if this node has stopped waiting for them.
    pub is_overdue: bool,
    pub changed: Changed,
}

/// A search in progress for the documents that one side of a partition changed while a member was unreachable. It can
/// take several steps of the replica.
#[derive(Debug)]
pub(super) struct Search {
    pub node: NodeId,
    pub is_here: bool,
    pub walk: Walk,
}

/// The names of the documents that one side has changed during a partition.
pub(super) type Names = BTreeSet<Arc<str>>;

/// The documents that were changed during a partition.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Changed {
    /// Changed on this side.
    pub here: Names,
    /// Changed on the other side.
    pub there: Names,
}

/// Sets of document names that the report of a partition no longer needs. They are freed over several steps of the
/// replica, because freeing each name costs a cache miss.
#[derive(Debug, Default)]
pub(super) struct Unneeded(Vec<btree_set::IntoIter<Arc<str>>>);

impl Unneeded {
    pub fn take(&mut self, changed: &mut Changed) {
        let Changed { here, there } = std::mem::take(changed);
        self.0.extend([here, there].into_iter().filter(|names| !names.is_empty()).map(Names::into_iter));
    }

    pub fn free(&mut self, budget: &mut Budget) {
        while budget.is_left()
            && let Some(names) = self.0.last_mut()
        {
            count_visits(1);
            budget.spend(1);
            if names.next().is_none() {
                self.0.pop();
            }
        }
    }
}

impl Found {
    pub(super) fn of(conflict: &Conflict) -> Self {
        let documents = std::iter::once(&conflict.document).chain(&conflict.others);
        Self {
            documents: documents.take(NAMES_MAX).cloned().collect(),
            reference: ConflictRef {
                id: conflict.id.clone(),
                document: conflict.document.clone(),
                field: conflict.field.clone(),
            },
        }
    }
}

impl Changed {
    fn len(&self) -> usize {
        self.here.len() + self.there.len()
    }
}

impl Cuts {
    /// Returns true if the member is away, or if it came back and is not in a report yet.
    pub(super) fn is_apart(&self, node: &NodeId) -> bool {
        self.away.contains_key(node) || self.back.contains_key(node)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.away.is_empty() && self.back.is_empty()
    }

    /// Records that a member is away. If its last absence is not reported yet, both absences count as one.
    pub(super) fn lose(&mut self, node: NodeId, mut away: Away) {
        if let Some(back) = self.back.remove(&node) {
            away.was_cut_before = back.was_cut_before || !(back.restarted || back.kept_link);
            away.since_ms = back.since_ms;
            away.changed = back.changed;
            away.is_confirmed = true;
            self.comparison = None;
        }
        self.away.entry(node).or_insert(away);
    }

    /// Returns true if a member came back and is not in a report yet.
    pub fn has_unreported(&self) -> bool {
        !self.back.is_empty()
    }

    /// Remembers the conflicts of a finding if a member has just come back.
    pub(in crate::engine) fn note_finding(&mut self, finding: &Finding) {
        if let Finding::Within(difference) | Finding::Across(_, difference) = finding {
            difference.found.iter().for_each(|(conflict, _)| self.note_conflict(conflict));
        }
    }

    fn note_conflict(&mut self, conflict: &Conflict) {
        if !self.back.is_empty() && self.found.len() < FOUND_MAX {
            self.found.entry(conflict.id.clone()).or_insert_with(|| Found::of(conflict));
        }
    }

    /// The time at which the last member came back, in ms.
    fn last_return_ms(&self) -> Option<u64> {
        self.back.values().map(|back| back.until_ms).max()
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        self.last_return_ms().is_some_and(|last_ms| now_ms >= last_ms + PATIENCE_MS)
    }

    /// True if the changes of the members were received and checked for conflicts, or if `PATIENCE_MS` has passed.
    pub(super) fn has_seen_all(&self, detection: bool, now_ms: u64) -> bool {
        self.has_unreported() && detection && self.back.values().all(|back| back.has_arrived) || self.is_overdue(now_ms)
    }

    /// Returns true if the partition can be reported, once the changes are compared. The members must have been back
    /// for `SETTLE_MS`.
    pub(super) fn is_due(&self, detection: bool, now_ms: u64) -> bool {
        let has_settled = self.last_return_ms().is_some_and(|last_ms| now_ms >= last_ms + SETTLE_MS);
        now_ms >= self.not_before_ms && has_settled && self.has_seen_all(detection, now_ms)
    }

    /// True if work waits for the next tick.
    pub(in crate::engine) fn has_work(&self) -> bool {
        let is_comparing = self.comparison.as_ref().is_some_and(|comparison| !comparison.is_done);
        !self.searches.is_empty() || is_comparing || !self.unneeded.0.is_empty()
    }

    /// The number of further names that can be stored.
    pub(super) fn room(&self) -> usize {
        let back = self.back.values().map(|back| back.changed.len());
        let away = self.away.values().map(|away| away.changed.len());
        CHANGED_MAX.saturating_sub(back.chain(away).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    fn back(since_ms: u64, until_ms: u64) -> Back {
        let low = Clock::new();
        let high = Clock::new();
        let changed = Changed::default();
        Back {
            since_ms,
            until_ms,
            restarted: false,
            kept_link: false,
            was_cut_before: false,
            low,
            high,
            has_arrived: true,
            is_overdue: false,
            changed,
        }
    }

    #[test]
    fn a_partition_is_reported_once_the_returning_member_stays() {
        let mut cuts = Cuts::default();
        assert!(!cuts.is_due(true, u64::MAX));
        cuts.back.insert(NODE, back(1_000, 5_000));
        assert!(!cuts.is_due(true, 5_000 + SETTLE_MS - 1));
        assert!(cuts.is_due(true, 5_000 + SETTLE_MS));
        assert!(!cuts.is_due(false, 5_000 + SETTLE_MS), "the search for conflicts is not finished");
        let (clock, changed) = Default::default();
        cuts.lose(
            NODE,
            Away { since_ms: 5_500, replica: None, clock, is_confirmed: true, was_cut_before: false, changed },
        );
        assert!(!cuts.is_due(true, u64::MAX), "the member left again");
        assert_eq!(cuts.away[&NODE].since_ms, 1_000, "one long partition");
    }

    #[test]
    fn the_wait_for_missing_changes_times_out() {
        let mut cuts = Cuts::default();
        cuts.back.insert(NODE, Back { has_arrived: false, ..back(0, 1_000) });
        assert!(!cuts.is_due(true, 1_000 + PATIENCE_MS - 1));
        assert!(cuts.is_due(true, 1_000 + PATIENCE_MS));
    }
}

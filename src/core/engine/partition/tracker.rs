//! Tracks the members that this node has lost contact with (*away*), and those that have just come back, so that it can
//! report the network partition once it is over.
//!
//! A member is away once the failure detector reports it as down. Its absence counts from its last message, and ends
//! with its next heartbeat. Memory is bounded by the number of linked members and by [`CHANGED_MAX`].

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_set};
use std::ops::Range;
use std::sync::Arc;

use super::cause::{ConflictAfterHeal, ExchangedWrites};
use super::comparison::SideComparison;
use super::locks::LockSnapshots;
use super::observation::Moved;
use crate::clock::{Clock, NodeId, ReplicaId, ReplicaTable};
use crate::engine::Now;
use crate::engine::conflicts::{DetectionFinding, DocumentReader};
use crate::engine::members::MembershipView;
use crate::engine::paxos::Acceptor;
use crate::engine::state::DotIndexWalk;
use crate::engine::work::{WorkBudget, count_visits};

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
pub struct PartitionTracker {
    pub(super) away: BTreeMap<NodeId, AwayMember>,
    pub(super) returned: BTreeMap<NodeId, ReturnedMember>,
    /// The searches that have not ended yet.
    pub(super) searches: VecDeque<SideSearch>,
    /// `None` until the changes of all members in `back` are known.
    pub(super) comparison: Option<SideComparison>,
    pub(super) names_to_free: NamesToFree,
    pub(super) locks: LockSnapshots,
    /// The locks that had a higher token when the last member came back.
    pub(super) moved_locks: Vec<Moved>,
    /// Conflicts found since a member came back, by id. They are kept here, because they may be resolved before the
    /// report.
    pub(super) conflicts: BTreeMap<String, ConflictAfterHeal>,
    /// The earliest time for the next report, in ms.
    pub(super) not_before_ms: u64,
    /// The end of the last partition that this node has reported, in ms. The return of a restarted member is none.
    pub(super) reported_until_ms: u64,
    /// The last period in which this process was frozen for so long that its peers closed their links, in ms.
    pub(super) frozen: Range<u64>,
}

/// The fields of the replica that the tracking of partitions borrows for one call. All of them are read-only.
pub(in crate::engine) struct PartitionContext<'a> {
    pub now: Now,
    pub documents: DocumentReader<'a>,
    pub membership: MembershipView<'a>,
    pub acceptor: &'a Acceptor,
}

/// The record of a member that this node cannot reach now, for the later report of the partition.
#[derive(Debug)]
pub(super) struct AwayMember {
    /// The time of its last message, ms.
    pub since_ms: u64,
    /// The process that sent the last message.
    pub replica: Option<ReplicaId>,
    /// The clock of this node when it marked the member as down.
    pub clock: Clock,
    /// False while the voters of a large cluster have reached the member all the time. Its link then has probably
    /// ended because the two nodes had different views of the tree.
    pub is_confirmed: bool,
    /// See [`ReturnedMember::was_partitioned_before`].
    pub was_partitioned_before: bool,
    /// The changes that were found when the member was back briefly.
    pub changed: ChangesBySide,
    /// The writes that were exchanged then.
    pub exchanged: Option<ExchangedWrites>,
}

/// The record of a member that was unreachable and has come back, until the partition is reported: when it was away,
/// and which documents each side changed meanwhile.
#[derive(Debug)]
pub(super) struct ReturnedMember {
    pub since_ms: u64,
    pub until_ms: u64,
    pub restarted: bool,
    /// True if the absence was too short to break the link.
    pub kept_link: bool,
    /// True if this absence continues one that was neither a pause nor a restart. So it belongs into a report.
    pub was_partitioned_before: bool,
    /// The lower bound of the search for the other side's changes.
    pub low: Clock,
    /// The upper bound of the search: the clock that the member reported when it came back.
    pub high: Clock,
    /// True once the other side's changes have arrived and this node has found their documents.
    pub has_arrived: bool,
    /// True if this node has stopped waiting for them.
    pub is_overdue: bool,
    pub exchanged: ExchangedWrites,
    pub changed: ChangesBySide,
}

impl ReturnedMember {
    /// A member with which this node has not compared its changes. The member's own report has them.
    pub fn without_changes(absence: Range<u64>) -> Self {
        Self {
            since_ms: absence.start,
            until_ms: absence.end,
            restarted: false,
            kept_link: false,
            was_partitioned_before: false,
            low: Clock::new(),
            high: Clock::new(),
            has_arrived: true,
            is_overdue: false,
            exchanged: ExchangedWrites { merged: Some(Clock::new()), ..ExchangedWrites::default() },
            changed: ChangesBySide::default(),
        }
    }
}

/// A search in progress for the documents that one side of a partition changed while a member was unreachable. It can
/// take several steps of the replica.
#[derive(Debug)]
pub(super) struct SideSearch {
    pub node: NodeId,
    pub is_here: bool,
    pub walk: DotIndexWalk,
}

/// The names of the documents that one side has changed during a partition.
pub(super) type SideNames = BTreeSet<Arc<str>>;

/// The names of the documents that each side of a network partition changed, for the report of that partition.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ChangesBySide {
    /// Changed on this side.
    pub here: SideNames,
    /// Changed on the other side.
    pub there: SideNames,
}

/// Sets of document names that the report of a partition no longer needs. They are freed over several steps of the
/// replica, because freeing each name costs a cache miss.
#[derive(Debug, Default)]
pub(super) struct NamesToFree(Vec<btree_set::IntoIter<Arc<str>>>);

impl NamesToFree {
    pub fn push(&mut self, changed: &mut ChangesBySide) {
        let ChangesBySide { here, there } = std::mem::take(changed);
        self.0.extend([here, there].into_iter().filter(|names| !names.is_empty()).map(SideNames::into_iter));
    }

    pub fn free(&mut self, budget: &mut WorkBudget) {
        while budget.has_remaining()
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

impl ChangesBySide {
    fn len(&self) -> usize {
        self.here.len() + self.there.len()
    }
}

impl PartitionTracker {
    /// Returns true if the member is away, or if it came back and is not in a report yet.
    pub(super) fn is_away_or_unreported(&self, node: &NodeId) -> bool {
        self.away.contains_key(node) || self.returned.contains_key(node)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.away.is_empty() && self.returned.is_empty()
    }

    /// Records that a member is away. If its last absence is not reported yet, both absences count as one.
    pub(super) fn mark_away(&mut self, node: NodeId, mut away: AwayMember) {
        if let Some(back) = self.returned.remove(&node) {
            away.was_partitioned_before = back.was_partitioned_before || !(back.restarted || back.kept_link);
            away.since_ms = back.since_ms;
            away.changed = back.changed;
            away.exchanged = Some(back.exchanged);
            away.is_confirmed = true;
            self.comparison = None;
        }
        self.away.entry(node).or_insert(away);
    }

    /// Returns true if a member came back and is not in a report yet.
    pub fn has_unreported(&self) -> bool {
        !self.returned.is_empty()
    }

    /// Remembers the conflicts of a finding if a member has just come back.
    pub(in crate::engine) fn record_finding(&mut self, finding: &DetectionFinding, replica_table: &ReplicaTable) {
        let difference = match finding {
            _ if self.returned.is_empty() => return,
            DetectionFinding::Within(difference) | DetectionFinding::Across(_, difference) => difference,
            DetectionFinding::Unlisted(_) | DetectionFinding::Merged(_) => return,
        };
        // The comparison begins once the merged documents are checked. Only the rules across documents take longer.
        let is_late = self.comparison.is_some() && matches!(finding, DetectionFinding::Within(_));
        for (conflict, earlier) in &difference.found {
            let is_broken_by_later_write = is_late && conflict.rule.is_some();
            if self.conflicts.len() < FOUND_MAX && !is_broken_by_later_write {
                let found = || ConflictAfterHeal::of(conflict, earlier.is_none(), replica_table);
                self.conflicts.entry(conflict.id.clone()).or_insert_with(found);
            }
        }
    }

    /// The time at which the partition began, in ms. A member that has restarted may have been down long before, so it
    /// counts only if no other member came back.
    pub(super) fn began_ms(&self) -> Option<u64> {
        self.returned.values().min_by_key(|back| (back.restarted, back.since_ms)).map(|back| back.since_ms)
    }

    /// The time at which the last member came back, in ms.
    fn last_return_ms(&self) -> Option<u64> {
        self.returned.values().map(|back| back.until_ms).max()
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        self.last_return_ms().is_some_and(|last_ms| now_ms >= last_ms + PATIENCE_MS)
    }

    /// True if the changes of the members were received and checked for conflicts, or if `PATIENCE_MS` has passed.
    pub(super) fn has_seen_all(&self, detection: bool, now_ms: u64) -> bool {
        self.has_unreported() && detection && self.returned.values().all(|back| back.has_arrived)
            || self.is_overdue(now_ms)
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
        !self.searches.is_empty() || is_comparing || !self.names_to_free.0.is_empty()
    }

    /// The number of further names that can be stored.
    pub(super) fn room_for_names(&self) -> usize {
        let back = self.returned.values().map(|back| back.changed.len());
        let away = self.away.values().map(|away| away.changed.len());
        CHANGED_MAX.saturating_sub(back.chain(away).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    #[test]
    fn a_partition_is_reported_once_the_returning_member_stays() {
        let mut cuts = PartitionTracker::default();
        assert!(!cuts.is_due(true, u64::MAX));
        cuts.returned.insert(NODE, ReturnedMember::without_changes(1_000..5_000));
        assert!(!cuts.is_due(true, 5_000 + SETTLE_MS - 1));
        assert!(cuts.is_due(true, 5_000 + SETTLE_MS));
        assert!(!cuts.is_due(false, 5_000 + SETTLE_MS), "the search for conflicts is not finished");
        cuts.mark_away(
            NODE,
            AwayMember {
                since_ms: 5_500,
                replica: None,
                clock: Clock::default(),
                is_confirmed: true,
                was_partitioned_before: false,
                changed: ChangesBySide::default(),
                exchanged: None,
            },
        );
        assert!(!cuts.is_due(true, u64::MAX), "the member left again");
        assert_eq!(cuts.away[&NODE].since_ms, 1_000, "one long partition");
    }

    #[test]
    fn the_wait_for_missing_changes_times_out() {
        let mut cuts = PartitionTracker::default();
        cuts.returned.insert(NODE, ReturnedMember { has_arrived: false, ..ReturnedMember::without_changes(0..1_000) });
        assert!(!cuts.is_due(true, 1_000 + PATIENCE_MS - 1));
        assert!(cuts.is_due(true, 1_000 + PATIENCE_MS));
    }
}

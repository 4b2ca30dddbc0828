//! Writes the report of a partition once it is over. The same transaction removes the oldest of this node's own
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cause::{Cause, ConflictAfterHeal};
use super::comparison::SideComparison;
use super::observation::{self, ConflictRef, Lost, MEMBERS_MAX, NAMES_MAX, Observation};
use super::reconnection::is_cut_off;
use super::tracker::{AGAIN_MS, FOUND_MAX, ReturnedMember};
use super::{COLLECTION, FIELD, PartitionContext, PartitionTracker};
use crate::clock::NodeId;
use crate::document::address::collection_of;
use crate::document::{Address, Document, Write};
use crate::engine::conflicts::DocumentReader;
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::work::WorkBudget;
use crate::engine::{Mutant, Now};

/// The maximum number of reports to keep for each node. A report is rarely larger than 4 KB. In a full mesh of 32
/// members, the reports take 8 MB. That of a voter names all members, which takes 70 to 150 bytes each.
pub const OBSERVATIONS_MAX: usize = 64;
/// The number of ids to try for a report. If the clock was set back, an earlier report may already have the same id.
const IDS_TRIED: u64 = 64;
/// The collection in which a node registers its host at each start, before it has reached any peer.
const WRITTEN_AT_START: &str = "workers";

impl PartitionTracker {
    /// Runs on every tick. Finds the documents that members had changed before they came back, and forgets the members
    /// that cannot come back.
    pub(in crate::engine) fn on_tick(&mut self, cx: &PartitionContext<'_>) {
        let budget = &mut WorkBudget::of_step(&cx.documents.config.limits);
        self.names_to_free.free(budget);
        if self.is_empty() {
            self.searches.clear();
            return;
        }
        // A member that left or was evicted does not come back. Neither does a former neighbour that runs again.
        self.away.retain(|node, away| {
            let may_return = cx.membership.members().is_present(node) && !cx.membership.is_reached_elsewhere(node);
            if !may_return {
                self.names_to_free.push(&mut away.changed);
            }
            may_return
        });
        self.away.iter_mut().for_each(|(node, away)| away.is_confirmed = away.is_confirmed || is_cut_off(node, cx));
        self.find_remote_changes(budget, cx);
        if self.searches.is_empty() {
            self.forget_unchanged(cx);
        }
        self.compare(budget, cx);
    }

    /// If a member has no changes but those of its start, it was only down or paused. Do not report this as a
    /// partition: each of its peers would write a report. Wait a moment, because the first heartbeats after a pause are
    /// old.
    fn forget_unchanged(&mut self, cx: &PartitionContext<'_>) {
        self.returned.retain(|node, back| {
            let kept_link = back.kept_link && cx.membership.peers.established(node).is_some();
            let was_paused = kept_link && cx.now.mono_ms() >= back.until_ms + HEARTBEAT_MS;
            let is_due_to_start = |name: &Arc<str>| back.restarted && collection_of(name) == WRITTEN_AT_START;
            let is_unchanged = back.has_arrived && !back.is_overdue && back.changed.there.iter().all(is_due_to_start);
            let is_forgotten = (back.restarted || was_paused) && is_unchanged && !back.was_partitioned_before;
            if is_forgotten {
                self.names_to_free.push(&mut back.changed);
                self.comparison = None;
            }
            !is_forgotten
        });
        if self.is_empty() {
            self.conflicts.clear();
        }
    }

    /// Returns the id for this node's next partition report, or `None` if no report is due.
    pub(in crate::engine) fn observation_due(&self, cx: &PartitionContext<'_>) -> Option<String> {
        let may_write = || cx.membership.cluster().is_some() && cx.membership.is_member();
        self.comparison.as_ref().filter(|comparison| comparison.is_done)?;
        if !self.is_due(!cx.documents.conflicts.is_behind(), cx.now.mono_ms()) || !may_write() {
            return None;
        }
        let from_ms = wall_ms(self.began_ms()?, cx.now);
        let mut ids = (from_ms..from_ms + IDS_TRIED).map(|ms| observation::id(ms, &cx.membership.own.id.node));
        ids.find(|id| cx.documents.state.document(&format!("{COLLECTION}/{id}")).is_none())
    }

    /// The writes of the report that is due. Call [`PartitionTracker::on_reported`] afterwards.
    pub(in crate::engine) fn plan_report(&self, id: &str, cx: &PartitionContext<'_>) -> Option<Vec<(Address, Write)>> {
        let observation = self.observation(self.comparison.as_ref()?, cx);
        let report = (Address::new(COLLECTION, id).ok()?, Write::Put(observation.fields()));
        let outdated = outdated(cx).into_iter().filter_map(|name| Some((Address::parse(&name).ok()?, Write::Delete)));
        Some(outdated.chain([report]).collect())
    }

    /// The write fails if this node is fenced.
    pub(in crate::engine) fn on_reported(&mut self, is_written: bool, cx: &PartitionContext<'_>) {
        if !is_written {
            self.not_before_ms = cx.now.mono_ms() + AGAIN_MS;
            return;
        }
        let ends = self.returned.values().filter(|back| !back.restarted).map(|back| back.until_ms);
        self.reported_until_ms = ends.fold(self.reported_until_ms, u64::max);
        std::mem::take(&mut self.returned).values_mut().for_each(|back| self.names_to_free.push(&mut back.changed));
        self.comparison = None;
        self.conflicts.clear();
    }

    fn observation(&self, comparison: &SideComparison, cx: &PartitionContext<'_>) -> Observation {
        let lost = |(node, back): (&NodeId, &ReturnedMember)| Lost {
            node: node.to_string(),
            from_ms: wall_ms(back.since_ms, cx.now),
            until_ms: wall_ms(back.until_ms, cx.now),
            restarted: back.restarted,
        };
        let mut lost: Vec<Lost> = self.returned.iter().map(lost).take(MEMBERS_MAX).collect();
        if cx.documents.config.planted(Mutant::CutForgotten) && lost.len() > 1 {
            lost.pop();
        }
        let reached = self.reached(cx);
        // In a cluster too large for a full mesh, a member that is away may not be a neighbour any more.
        let away = cx.membership.unreachable().iter().filter(|node| self.away.contains_key(node));
        let away = Vec::from_iter(away.take(MEMBERS_MAX - lost.len()).map(NodeId::to_string));
        let between = self.conflicts_with(Cause::Partition, cx);
        let of_this_side = self.conflicts_with(Cause::ThisSide, cx);
        Observation {
            observer: cx.membership.own.id.node.to_string(),
            from_ms: self.began_ms().map_or(cx.now.wall_ms, |began_ms| wall_ms(began_ms, cx.now)),
            until_ms: lost.iter().map(|lost| lost.until_ms).max().unwrap_or(cx.now.wall_ms),
            reached: reached.iter().take(MEMBERS_MAX - lost.len() - away.len()).map(NodeId::to_string).collect(),
            away,
            quorum: had_quorum(&reached, cx),
            here: comparison.here,
            there: comparison.there,
            both: comparison.both.count,
            diverged: comparison.both.names.clone(),
            work: comparison.work.count,
            work_names: comparison.work.names.clone(),
            locks: self.moved_locks.clone(),
            conflicts: between.len() as u64 + comparison.further_conflicts,
            examples: between.into_values().take(NAMES_MAX).collect(),
            unrelated: of_this_side.into_keys().take(NAMES_MAX).collect(),
            overruled: comparison.overruled.count,
            overruled_names: comparison.overruled.names.clone(),
            lost,
        }
    }

    /// The members with which this node was in contact in the middle of the partition. That it did not lose a member is
    /// no proof, because the two may have got their link only after the heal. The edges prove nothing either: links
    /// break and return one by one.
    fn reached(&self, cx: &PartitionContext<'_>) -> BTreeSet<NodeId> {
        let last_loss_ms = self.returned.values().map(|back| back.since_ms).max().unwrap_or_default();
        let first_return_ms = self.returned.values().map(|back| back.until_ms).min().unwrap_or_default();
        let middle_ms = last_loss_ms.midpoint(first_return_ms);
        if self.frozen.contains(&middle_ms) {
            return BTreeSet::new();
        }
        let in_contact = cx.membership.peers.iter().filter(|(_, peer)| peer.contact.contains(middle_ms));
        let members = in_contact.map(|(node, _)| *node).filter(|node| cx.membership.members().is_present(node));
        members.filter(|node| !self.is_away_or_unreported(node)).collect()
    }

    /// The conflicts with this cause, by id. They include those that were resolved since the sides met again.
    fn conflicts_with(&self, cause: Cause, cx: &PartitionContext<'_>) -> BTreeMap<String, ConflictRef> {
        // The comparison has added only the conflicts of single documents.
        let listed = cx.documents.conflicts.involving_other_documents();
        let older = listed.filter(|conflict| !self.conflicts.contains_key(&conflict.id));
        let replica_table = cx.documents.state.replica_table();
        // A full list has no room for new conflicts either.
        let may_be_new = self.conflicts.len() >= FOUND_MAX;
        let older = Vec::from_iter(older.map(|conflict| ConflictAfterHeal::of(&conflict, may_be_new, replica_table)));
        let caused = self.conflicts.values().chain(&older).filter(|found| found.cause(self.returned.values()) == cause);
        caused.map(|found| (found.reference.id.clone(), found.reference.clone())).collect()
    }
}

/// The reports of all nodes, by their ids.
pub fn observations(documents: DocumentReader<'_>) -> Vec<(String, Observation)> {
    let report = |(name, document): (&Arc<str>, &Document)| {
        let view = documents.view_of(name, document).filter(|view| view.fields.contains_key(FIELD))?;
        Some((name[COLLECTION.len() + 1..].to_owned(), Observation::of(&view.fields)?))
    };
    documents.state.visible_in(COLLECTION).filter_map(report).collect()
}

/// The documents that the report changes.
pub(in crate::engine) fn documents_of_report(id: &str, cx: &PartitionContext<'_>) -> Vec<String> {
    let mut names = outdated(cx);
    names.push(format!("{COLLECTION}/{id}"));
    names
}

/// Returns true if this node and the members that it `reached` were a quorum.
fn had_quorum(reached: &BTreeSet<NodeId>, cx: &PartitionContext<'_>) -> bool {
    let is_on_this_side = |node: &NodeId| *node == cx.membership.own.id.node || reached.contains(node);
    cx.membership.electorate.voters.is_some_and(|voters| voters.is_quorum(|voter| is_on_this_side(&voter.node)))
}

/// The old reports that this node must delete so that its next report does not exceed the limit.
fn outdated(cx: &PartitionContext<'_>) -> Vec<String> {
    let names = cx.documents.state.visible_in(COLLECTION).map(|(name, _)| name);
    let own = names.filter(|name| observation::is_of(name, &cx.membership.own.id.node) && is_own(name, cx));
    let own: Vec<&Arc<str>> = own.collect();
    let beyond = (own.len() + 1).saturating_sub(OBSERVATIONS_MAX);
    own.into_iter().take(beyond).map(|name| name.to_string()).collect()
}

/// True if this node wrote the report. Compares the full node id, because the short ids of two nodes may be equal.
fn is_own(name: &str, cx: &PartitionContext<'_>) -> bool {
    let report = cx.documents.view(name).and_then(|view| Observation::of(&view.fields));
    report.is_some_and(|report| report.observer == cx.membership.own.id.node.to_string())
}

/// Converts a time of the monotonic clock to the wall clock.
pub(super) fn wall_ms(mono_ms: u64, now: Now) -> u64 {
    now.wall_ms.saturating_sub(now.mono_ms().saturating_sub(mono_ms))
}

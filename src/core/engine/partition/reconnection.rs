//! Finds out which documents each side of a network partition changed, when this node meets a lost member again.
//!
//! The first heartbeat on a new link reports everything that is on the peer's disk. The difference to this node's own
//! clock shows the changes of both sides: the peer lacks dots of this side, and this node lacks dots of the other side.
//! Once the missing dots have arrived here, this node finds their documents. The first two members that meet see all
//! changes. Members that meet later see only the changes that are still missing on one side.

use std::ops::Range;

use super::cause::ExchangedWrites;
use super::observation::Observation;
use super::report::wall_ms;
use super::tracker::{AwayMember, ChangesBySide, ReturnedMember, SideSearch};
use super::{PartitionContext, PartitionTracker};
use crate::clock::{Dot, NodeId};
use crate::document::address::collection_of;
use crate::document::collections::CollectionProperty;
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::work::WorkBudget;
use crate::engine::{Liveness, Mutant};

/// To add a name to a large set takes as long as to visit this many documents.
const NAME_COST: usize = 2;

impl PartitionTracker {
    /// Notes that a member cannot be reached any more.
    pub(in crate::engine) fn on_lost(&mut self, peer: NodeId, cx: &PartitionContext<'_>) {
        let Some(record) = cx.membership.peers.get(&peer).filter(|_| cx.membership.members().is_present(&peer)) else {
            return;
        };
        if self.away.contains_key(&peer) {
            return;
        }
        let since_ms = record.seen_ms(cx.now).min(cx.now.mono_ms());
        self.locks.take(since_ms, cx);
        // A voter has a link to each member. It is too costly to compare its changes with all of them.
        if !cx.membership.is_wanted_member(&peer) {
            return;
        }
        let away = AwayMember {
            since_ms,
            replica: record.replica,
            clock: cx.documents.state.clock().clone(),
            is_confirmed: is_cut_off(&peer, cx),
            was_partitioned_before: false,
            changed: ChangesBySide::default(),
            exchanged: None,
        };
        self.mark_away(peer, away);
    }

    /// Notes that this node was frozen since `since_ms`. Its peers have lost it, and their reports need its side. It
    /// may get new links so quickly that none of them is ever down here.
    pub(in crate::engine) fn on_frozen(&mut self, since_ms: u64, cx: &PartitionContext<'_>) {
        self.frozen = since_ms..cx.now.mono_ms();
        let is_quiet = |peer: &NodeId| cx.membership.peers.get(peer).is_some_and(|record| record.is_quiet());
        for peer in cx.membership.wanted_links().into_iter().filter(is_quiet) {
            self.on_lost(peer, cx);
            if let Some(away) = self.away.get_mut(&peer) {
                away.since_ms = away.since_ms.min(since_ms);
                away.is_confirmed = true;
            }
        }
    }

    /// Reads a new observation. If its observer had lost this node, the report needs this node's side too. But this
    /// node may have seen no reason to write one: it did not need that link, or the observer had written nothing.
    pub(in crate::engine) fn on_observation(&mut self, name: &str, cx: &PartitionContext<'_>) {
        let Some((observer, absence)) = self.unreported_absence(name, cx) else { return };
        if self.returned.is_empty() {
            self.moved_locks = self.locks.moved_since(absence.start, cx);
        }
        self.returned.entry(observer).or_insert_with(|| ReturnedMember::without_changes(absence));
    }

    /// The observer of an observation that lists this node as lost, and the time in which this node missed it too.
    fn unreported_absence(&self, name: &str, cx: &PartitionContext<'_>) -> Option<(NodeId, Range<u64>)> {
        let observation = Observation::of(&cx.documents.view(name)?.fields)?;
        let own = cx.membership.own.id.node.to_string();
        let lost = observation.lost.iter().find(|lost| lost.node == own && !lost.restarted)?;
        let observer = observation.observer.parse().ok().filter(|observer| !self.away.contains_key(observer))?;
        let gap = cx.membership.peers.get(&observer)?.contact.last_gap()?;
        let overlaps = lost.from_ms <= wall_ms(gap.end, cx.now) && wall_ms(gap.start, cx.now) <= lost.until_ms;
        // A quiet link may have had no message for long before it broke.
        let since_ms = gap.start.max(gap.end.saturating_sub(lost.until_ms - lost.from_ms));
        // An absence can have no length. If its report did not cover it, two nodes would answer each other for ever.
        let is_unreported = since_ms >= self.reported_until_ms && gap.end > self.reported_until_ms;
        (overlaps && is_unreported).then_some((observer, since_ms..gap.end))
    }

    /// Notes a heartbeat. `contact` is true for the first heartbeat on its link.
    pub(in crate::engine) fn on_heartbeat(&mut self, peer: NodeId, contact: bool, cx: &PartitionContext<'_>) {
        if self.is_empty() {
            return;
        }
        self.returned.entry(peer).and_modify(|back| back.kept_link &= !contact);
        if self.away.get(&peer).is_some_and(|away| !away.is_confirmed) {
            self.away.remove(&peer);
        } else if self.away.contains_key(&peer) {
            self.on_returned(peer, contact, cx);
        } else if let Some((back, record)) = self.returned.get_mut(&peer).zip(cx.membership.peers.get(&peer))
            && !back.has_arrived
            && cx.now.mono_ms() < back.until_ms + HEARTBEAT_MS
        {
            // Old heartbeats may arrive in one burst. The last one counts.
            back.high.join(&record.durable);
        }
        let budget = &mut WorkBudget::of_step(&cx.documents.config.limits);
        self.find_remote_changes(budget, cx);
        self.compare(budget, cx);
    }

    fn on_returned(&mut self, peer: NodeId, contact: bool, cx: &PartitionContext<'_>) {
        let Some((away, record)) = self.away.get(&peer).zip(cx.membership.peers.get(&peer)) else { return };
        let restarted = away.replica != record.replica;
        let high = record.durable.clone();
        // If the link survived the partition, batches may have arrived on it before this heartbeat.
        let mut low = if contact { cx.documents.state.clock().clone() } else { away.clock.clone() };
        let mut lacked = high.clone();
        let table = cx.documents.state.replica_table();
        // Later heartbeats can still raise the rows of running replicas.
        let running =
            cx.membership.peers.values().filter_map(|peer| table.slot(&peer.replica?)).chain([cx.membership.own.slot]);
        let differing =
            Vec::from_iter(high.above(&low).chain(cx.documents.state.clock().above(&high)).map(|(slot, _)| slot));
        for slot in differing.into_iter().chain(running) {
            match self.is_of_this_side(&table.id(slot).node, cx) {
                true => low.set(slot, Dot::SEQ_MAX),
                false => lacked.set(slot, Dot::SEQ_MAX),
            }
        }
        let Some(AwayMember { since_ms, was_partitioned_before, changed, exchanged: earlier, .. }) =
            self.away.remove(&peer)
        else {
            return;
        };
        let walk = cx.documents.state.walk(&lacked, cx.documents.state.clock());
        self.searches.push_back(SideSearch { node: peer, is_here: true, walk });
        let mut exchanged = ExchangedWrites { known_there: lacked, known_here: low.clone(), merged: None };
        if let Some(earlier) = earlier {
            exchanged.include(&earlier);
        }
        let until_ms = cx.now.mono_ms();
        let kept_link = !contact;
        let back = ReturnedMember {
            since_ms,
            until_ms,
            restarted,
            kept_link,
            was_partitioned_before,
            low,
            high,
            has_arrived: false,
            is_overdue: false,
            exchanged,
            changed,
        };
        self.returned.insert(peer, back);
        self.moved_locks = self.locks.moved_since(self.began_ms().unwrap_or(since_ms), cx);
        self.comparison = None;
    }

    /// Returns true if this node could reach `node` all the time. Unknown nodes belong to the other side.
    fn is_of_this_side(&self, node: &NodeId, cx: &PartitionContext<'_>) -> bool {
        let reached = || cx.membership.peers.get(node).is_some_and(|peer| peer.liveness != Liveness::Down);
        *node == cx.membership.own.id.node || (reached() && !self.is_away_or_unreported(node))
    }

    /// Finds the documents that each returning member had changed. Skips a member until all its changes have arrived,
    /// or are overdue.
    pub(super) fn find_remote_changes(&mut self, budget: &mut WorkBudget, cx: &PartitionContext<'_>) {
        let is_overdue = self.is_overdue(cx.now.mono_ms());
        for (node, back) in self.returned.iter_mut().filter(|(_, back)| !back.has_arrived) {
            let is_whole = cx.documents.state.clock().covers_all(&back.high);
            back.has_arrived = is_whole || is_overdue;
            back.is_overdue = !is_whole && is_overdue;
            back.exchanged.merged = back.has_arrived.then(|| cx.documents.state.clock().clone());
            if back.has_arrived && !cx.documents.config.planted(Mutant::OtherSideForgotten) {
                let walk = cx.documents.state.walk(&back.low, &back.high);
                self.searches.push_back(SideSearch { node: *node, is_here: false, walk });
            }
        }
        self.search(budget, cx);
    }

    /// Continues the searches until the budget ends.
    fn search(&mut self, budget: &mut WorkBudget, cx: &PartitionContext<'_>) {
        while budget.has_remaining()
            && let Some(mut search) = self.searches.pop_front()
        {
            let mut room = self.room_for_names();
            let away = self.away.get_mut(&search.node).map(|away| &mut away.changed);
            let Some(changed) = self.returned.get_mut(&search.node).map(|back| &mut back.changed).or(away) else {
                continue;
            };
            let names = if search.is_here { &mut changed.here } else { &mut changed.there };
            while room > 0
                && let Some(at) = search.walk.next()
            {
                let name = &cx.documents.state.stored(at).name;
                let is_per_node = CollectionProperty::PerNode.holds_for(collection_of(name));
                room -= usize::from(!is_per_node && names.insert(name.clone()));
                budget.spend(NAME_COST);
                if !budget.has_remaining() {
                    return self.searches.push_front(search);
                }
            }
        }
    }
}

/// See [`AwayMember::is_confirmed`].
pub(super) fn is_cut_off(node: &NodeId, cx: &PartitionContext<'_>) -> bool {
    !cx.membership.uses_tree() || cx.membership.voters_reach(node) != Some(true)
}

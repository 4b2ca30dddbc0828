//! Finds the starts of members that ended long ago, so that their counter shares can be
//! [folded](crate::crdt::counter::fold). Each start of a node is a new replica with a share of its own, so a counter
//! would otherwise grow with every restart, whether clean or not.
//!
//! A voter lists such starts in a [mark](super::forgetting). The mark only proposes the fold, which then waits until
//! every member has the same shares. So a wrong wall clock changes no count. The delay protects what that wait cannot
//! see: a copy of a disk, or a second process with the same identity. For the same reason, a start counts as ended only
//! if a later one has stopped counting too. A process that finds its own start in a mark refuses increments.
//!
//! A mark takes 17 bytes for each start, and lists only starts that have shares. That is a small part of the row that
//! each start has in the clock anyway. Without restarts, nothing is written.

use std::collections::{BTreeMap, BTreeSet};

use super::MembershipView;
use super::expiry::may_record_absences;
use super::forgetting::STARTS;
use crate::clock::{NodeId, ReplicaId};
use crate::crdt::counter::fold::share_authors;
use crate::document::{Address, Document, Write};
use crate::engine::{Mutant, Now};

/// One mark lists about this many starts at most, in 280 KB. The others wait for the next one.
const MARKED_AT_ONCE: usize = 16_384;

/// True if this node may mark starts as ended. It must know all earlier marks, because a fold takes the shares of a
/// mark with a lower number for folded.
pub fn may_mark(view: MembershipView<'_>, now: Now) -> bool {
    let is_announced = view.members().get(&view.own.id.node).is_some_and(|own| own.replica == Some(view.own.id));
    is_announced && may_record_absences(view, now)
}

/// Collects the starts that have counter shares and no mark yet, from all documents, and then chooses those that have
/// ended.
#[derive(Debug, Default)]
pub struct EndedStartSearch(BTreeMap<NodeId, BTreeMap<ReplicaId, SharesOfStart>>);

/// A summary of the shares that one start has in all counters.
#[derive(Debug, Default)]
struct SharesOfStart {
    /// One key for each type of counter.
    keys: BTreeSet<u64>,
    /// The wall time of the last increment, in ms.
    latest_ms: u64,
    may_have_inherited: bool,
}

impl EndedStartSearch {
    /// Notes the shares of a document.
    pub fn add(&mut self, view: MembershipView<'_>, document: &Document) {
        let marked = &view.members().forgotten().fold_marks().starts;
        let authors = document.live_cells().flat_map(|cell| share_authors(cell, view.state.replica_table()));
        for author in authors.filter(|author| !marked.contains_key(&author.key)) {
            let start = self.0.entry(author.replica.node).or_default().entry(author.replica).or_default();
            start.keys.insert(author.key);
            start.latest_ms = start.latest_ms.max(author.at.ms());
            start.may_have_inherited |= author.may_have_inherited;
        }
    }

    /// The write of the mark, if any start has ended. Call this after [`Self::add`] has seen all documents.
    pub fn plan_mark(&self, view: MembershipView<'_>, now: Now) -> Option<(Address, Write)> {
        if !may_mark(view, now) || view.config.planted(Mutant::EndedStartsKept) {
            return None;
        }
        let members = view.members();
        let old_ms = now.wall_ms.saturating_sub(view.config.limits.ended_ms);
        let mut keys = Vec::new();
        for (node, starts) in &self.0 {
            // Only a start that runs now shows that the others do not.
            let current = members.get(node).filter(|member| !member.left).and_then(|member| member.replica);
            let Some(current) = current.filter(|current| view.is_live(current)) else { continue };
            let room = MARKED_AT_ONCE.saturating_sub(keys.len());
            keys.extend(ended(starts, current, old_ms, room).into_iter().flat_map(|start| &start.keys).copied());
        }
        members.forgotten().plan_mark(STARTS, &keys)
    }
}

/// Chooses at most `room` of one node's starts: those without an increment after `old_ms`, except for the last of them.
fn ended(
    starts: &BTreeMap<ReplicaId, SharesOfStart>,
    current: ReplicaId,
    old_ms: u64,
    room: usize,
) -> Vec<&SharesOfStart> {
    let mut earlier = Vec::from_iter(starts.iter().filter(|(id, _)| **id != current).map(|(_, start)| start));
    earlier.sort_by_key(|start| start.latest_ms);
    let old = earlier.partition_point(|start| start.latest_ms <= old_ms);
    let staying = earlier.split_off(old.saturating_sub(1).min(room));
    // If an assignment has seen a share that is gone, readers look for it in the shares of its node that may have
    // inherited it. So no share may be folded while such a one stays.
    if staying.into_iter().chain(starts.get(&current)).any(|start| start.may_have_inherited) {
        earlier.clear();
    }
    earlier
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::*;
    use crate::clock::Incarnation;
    use crate::document::Edit;
    use crate::engine::test_cluster::TestCluster;
    use crate::engine::write::WriteError;
    use crate::engine::{AwaitedDurability, Limits};

    const NAME: &str = "hits/all";
    const ENDED_MS: u64 = 5_000;

    fn limits() -> Limits {
        Limits { ended_ms: ENDED_MS, ..Limits::default() }
    }

    /// The node 1 adds 1,000 and restarts, so many times.
    fn count_and_restart(world: &mut TestCluster, times: usize) {
        for _ in 0..times {
            world.incr(1, NAME, 1_000);
            world.settle();
            world.restart(1, None);
            world.announce(1);
            world.settle();
        }
    }

    fn due_mark(world: &TestCluster, node: usize) -> Option<(Address, Write)> {
        let replica = world.replica(node);
        let mut search = EndedStartSearch::default();
        for (_, document) in replica.state().documents_from(Bound::Unbounded) {
            search.add(replica.membership(), document);
        }
        search.plan_mark(replica.membership(), world.now)
    }

    fn voter(world: &TestCluster) -> usize {
        (0..world.nodes.len()).find(|node| may_mark(world.replica(*node).membership(), world.now)).unwrap()
    }

    #[test]
    fn the_shares_of_old_starts_are_folded_once_and_their_node_stays_a_member() {
        let world = &mut TestCluster::with_limits(2, limits());
        count_and_restart(world, 5);
        world.run(2 * ENDED_MS);
        let voter = voter(world);
        let (address, mark) = due_mark(world, voter).unwrap();
        world.write(voter, address.as_str(), mark);
        world.settle();
        let now = world.now;
        let settled = world.replica(voter).state().clock().clone();
        world.nodes[voter].replica.fold_shares(&[Address::parse(NAME).unwrap()], 1, &settled, now).unwrap();
        world.carry_out(voter);
        world.restart(1, None);
        world.announce(1);
        world.incr(1, NAME, 1);
        world.run(2 * ENDED_MS);
        assert_eq!(world.get(0, NAME)["n"], 5_001);
        let cell = world.replica(0).state().document(NAME).unwrap().cells_of("n").next().unwrap();
        assert_eq!(cell.live_entries().count(), 3, "the fold, the last old start and the current one");
        assert!(due_mark(world, voter).is_none());
    }

    #[test]
    fn a_removed_count_stays_removed_beside_the_first_increment_of_a_start() {
        let world = &mut TestCluster::new(2);
        count_and_restart(world, 3);
        world.partition(&[0], &[1]);
        world.edit(0, NAME, Edit::Unset { field: "n".into() });
        world.incr(1, NAME, 1);
        world.heal();
        world.settle();
        assert_eq!(world.get(0, NAME)["n"], 1);
    }

    #[test]
    fn a_process_whose_start_is_marked_refuses_increments_but_no_other_write() {
        let world = &mut TestCluster::new(2);
        world.incr(1, NAME, 1);
        world.settle();
        let state = world.replica(0).state();
        let cell = state.document(NAME).unwrap().cells_of("n").next().unwrap();
        let key = share_authors(cell, state.replica_table())[0].key;
        let (address, mark) = world.replica(0).members().forgotten().plan_mark(STARTS, &[key]).unwrap();
        world.write(0, address.as_str(), mark);
        world.settle();
        let writes = [(Address::parse(NAME).unwrap(), Write::Edits(vec![Edit::Incr { field: "n".into(), by: 1 }]))];
        let now = world.now;
        assert_eq!(world.nodes[1].replica.write(&writes, AwaitedDurability::Here, now), Err(WriteError::ReplicaEnded));
        world.set(1, NAME, "note", "kept");
        world.settle();
        assert_eq!(world.get(0, NAME)["note"], "kept");
    }

    #[test]
    fn young_starts_stay_and_those_from_before_the_upgrade_end_together() {
        let id = |n: u8| ReplicaId { node: NodeId([1; 32]), incarnation: Incarnation([n; 16]) };
        let ended_by = |old_ms, heir: Option<u8>| {
            let start = |n: u8| SharesOfStart {
                keys: BTreeSet::new(),
                latest_ms: n.into(),
                may_have_inherited: heir == Some(n),
            };
            let starts = BTreeMap::from_iter((1..=5).map(|n| (id(n), start(n))));
            Vec::from_iter(ended(&starts, id(5), old_ms, MARKED_AT_ONCE).into_iter().map(|start| start.latest_ms))
        };
        assert_eq!(ended_by(3, None), [1, 2]);
        assert_eq!(ended_by(9, None), [1, 2, 3]);
        assert!(ended_by(3, Some(3)).is_empty());
        assert_eq!(ended_by(4, Some(3)), [1, 2, 3]);
    }
}

//! The feature gate for rolling upgrades. It keeps a cluster from writing what its older members cannot read. It
//! governs writes, never reads.
//!
//! Each member announces its feature level in its member document: version 0.6 has level 4, 0.5 has level 3, and so on
//! down to 0.2, which announced none. The gate is open up to some level, and that level only rises. A voter with a
//! quorum opens it for this version when every member of 0.5 is upgraded or away. An admin can open it earlier, and a
//! new cluster starts open.
//!
//! A node records the level in its own member document, and the highest record counts. Clients cannot write these
//! documents, and exports leave them out. An older member reads a record above its own level as if it had its own
//! level.
//!
//! Once the gate is open for [`LEVEL_OF_0_6`], the nodes refuse version 0.5, which would misread the new entries. These
//! entries can reach a node before the record does, because another member wrote the record. So each node also tells
//! its peers the [level that its data requires](Members::required_level), ahead of any data, and stores that level in
//! the same commit as the data.
//!
//! This version writes at [`LEVEL_OF_0_5`] even without a record, so its data always requires that level. A node of 0.5
//! that is told so cuts off its peers of 0.4 for good. The transport therefore refuses a node that still offers their
//! protocol, unless the gate is known to be open for 0.5.

use std::collections::{BTreeMap, BTreeSet};

use super::MembershipView;
use super::member::{Member, Members};
use crate::clock::NodeId;
use crate::document::Edit;
use crate::engine::message::{PROTOCOL_OF_0_5, PROTOCOL_OF_0_6};
use crate::engine::{Config, Now};

/// The feature level of this version.
pub const FEATURE_LEVEL: u64 = LEVEL_OF_0_6;
/// The level of the entries that version 0.5 cannot read.
pub const LEVEL_OF_0_6: u64 = 4;
/// The level that this version always uses, because it cannot write in any older way.
pub const LEVEL_OF_0_5: u64 = 3;
/// The field of a member document with the member's feature level.
pub const LEVEL: &str = "feature_level";
/// The field of a member document with the level up to which the gate is open.
pub const OPENED: &str = "gate";
/// Why this node closes a link with version 0.5, and what helps.
pub const OUTDATED: &str = "it runs version 0.5, but the gate is open for a newer one: upgrade Folkmoot on that host";

/// This node's view of the feature gate: the feature level up to which the cluster may write, and the members that
/// still run an older version.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct FeatureGate {
    /// The highest level for which this process knows that somebody has opened the gate, or 0.
    pub(super) opened: u64,
    /// See [`Members::required_level`]. It is never below `opened`.
    pub(super) required: u64,
    /// The required level that this node has applied to its links.
    enforced: u64,
    /// The required level in the store.
    pub(super) stored: u64,
    /// The levels that member documents record, also those of members that have left.
    records: BTreeSet<(u64, NodeId)>,
    /// The present members below the feature level, with their levels.
    outdated: BTreeMap<NodeId, u64>,
}

/// The edit of a member document that opens the gate up to this level.
pub fn opening_edit(level: u64) -> Edit {
    Edit::Set { field: OPENED.into(), value: level.into() }
}

/// The feature level of this node. Only a test can make it lower than [`FEATURE_LEVEL`].
pub(super) fn own_level(config: &Config) -> u64 {
    FEATURE_LEVEL - config.hooks.levels_behind()
}

impl FeatureGate {
    /// Call this after the member's document has changed.
    pub(super) fn update(&mut self, node: NodeId, member: Option<&Member>) {
        (0..=FEATURE_LEVEL).for_each(|level| _ = self.records.remove(&(level, node)));
        self.outdated.remove(&node);
        let Some(member) = member else { return };
        if !member.left && member.feature_level < FEATURE_LEVEL {
            self.outdated.insert(node, member.feature_level);
        }
        self.records.insert((member.gate.min(FEATURE_LEVEL), node));
    }

    pub(super) fn recorded(&self) -> u64 {
        self.records.last().map_or(0, |(level, _)| *level)
    }

    /// True once after each rise of the required level.
    pub(super) fn take_rise(&mut self) -> bool {
        std::mem::replace(&mut self.enforced, self.required) < self.required
    }

    /// The required level, if the next commit must store it.
    pub(super) fn take_unstored(&mut self) -> Option<u64> {
        let stored = std::mem::replace(&mut self.stored, self.required);
        (stored < self.required).then_some(self.required)
    }
}

impl Members {
    /// True if this node may write what only members of this feature level understand. Once true, it stays true.
    ///
    /// A feature must pass a constant with its own level. If it passed [`FEATURE_LEVEL`], the upgrade to the next
    /// version would switch it off. Features up to [`LEVEL_OF_0_5`] do not ask.
    pub fn is_gate_open(&self, level: u64) -> bool {
        level <= self.gate.opened
    }

    /// The feature level that a program needs to read this node's data. It rises when the gate opens, or earlier if a
    /// peer says that its own data requires more.
    pub fn required_level(&self) -> u64 {
        self.gate.required
    }

    /// The oldest version of the protocol whose nodes can read this node's data.
    pub fn oldest_protocol(&self) -> u16 {
        if self.required_level() < LEVEL_OF_0_6 { PROTOCOL_OF_0_5 } else { PROTOCOL_OF_0_6 }
    }

    /// The present members that run an older version, in the order of their ids.
    pub fn outdated(&self) -> impl Iterator<Item = NodeId> {
        self.gate.outdated.keys().copied()
    }

    /// True if the gate was opened for a level that the node has not announced. Such a node must not become a voter,
    /// and must not choose the voters.
    pub(in crate::engine) fn is_barred_by_gate(&self, node: &NodeId) -> bool {
        self.get(node).map_or(0, |member| member.feature_level) < self.gate.opened
    }
}

impl<'a> MembershipView<'a> {
    /// The other members that keep the gate closed for this version. Those before 0.5 do not, because they are refused
    /// in any case.
    pub fn gate_waits_for(self) -> impl Iterator<Item = NodeId> {
        let is_closed = !self.members().is_gate_open(FEATURE_LEVEL);
        let outdated = self.members().gate.outdated.iter();
        let admitted = outdated.filter(|(_, level)| **level >= LEVEL_OF_0_5).map(|(node, _)| *node);
        admitted.filter(move |node| is_closed && *node != self.own.id.node && !self.is_away(node))
    }

    /// True if this node is a voter that knows all members, and waits for none of them.
    pub(in crate::engine) fn may_open_gate(&self, now: Now) -> bool {
        let decides = self.electorate.is_local_voter() && self.has_quorum();
        decides && self.gate_waits_for().next().is_none() && self.has_caught_up() && self.is_up_to_date(now)
    }

    /// The level that this node must record now. A record can also disappear: a member that goes back to an older
    /// version lowers its own.
    pub(in crate::engine) fn gate_record_due(&self, now: Now) -> Option<u64> {
        let gate = &self.members().gate;
        let own = own_level(self.config);
        let level = if gate.opened < own && self.may_open_gate(now) { own } else { gate.opened };
        (gate.recorded() < level && self.is_member()).then_some(level)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::Limits;
    use crate::engine::test_cluster::TestCluster;

    const AWAY_MS: u64 = 30_000;

    fn old(n: usize) -> TestCluster {
        TestCluster::of_previous_level(n, Limits { away_ms: AWAY_MS, ..Limits::default() })
    }

    fn open(world: &TestCluster) -> Vec<bool> {
        world.nodes.iter().map(|node| node.replica.members().is_gate_open(FEATURE_LEVEL)).collect()
    }

    fn voters(world: &TestCluster, node: usize) -> BTreeSet<NodeId> {
        world.replica(node).consensus().voters().unwrap().nodes()
    }

    fn open_early(world: &mut TestCluster, node: usize) {
        world.edit(node, &format!("members/{}", world.id(node)), opening_edit(FEATURE_LEVEL));
    }

    fn are_linked(world: &TestCluster, a: usize, b: usize) -> bool {
        world.replica(a).peers().established_ids().any(|id| id == world.id(b))
    }

    /// Three nodes of version 0.5, of which the first two are upgraded.
    fn partly_upgraded() -> TestCluster {
        let mut world = TestCluster::of_level(3, LEVEL_OF_0_5);
        [0, 1].into_iter().for_each(|node| world.upgrade(node));
        world.settle();
        assert!(are_linked(&world, 0, 2) && are_linked(&world, 1, 2));
        assert_eq!(open(&world), [false; 3]);
        world
    }

    #[test]
    fn an_open_gate_cuts_version_0_5_off_until_it_returns_upgraded_with_its_writes() {
        let mut world = partly_upgraded();
        open_early(&mut world, 0);
        world.put(0, "notes/new", json!({ "n": 1 }));
        world.settle();
        world.put(2, "notes/old", json!({ "n": 2 }));
        world.heal();
        world.settle();
        assert!(!are_linked(&world, 0, 2) && !are_linked(&world, 1, 2));
        assert!(world.get(2, "notes/new").is_null() && world.get(0, "notes/old").is_null());
        world.upgrade(2);
        world.settle();
        assert_eq!(open(&world), [true; 3]);
        assert!(world.has_converged());
        assert_eq!(world.get(0, "notes/old"), json!({ "n": 2 }));
    }

    #[test]
    fn a_node_that_lacks_the_record_refuses_version_0_5_also_after_a_restart() {
        let mut world = partly_upgraded();
        open_early(&mut world, 0);
        while are_linked(&world, 1, 2) {
            assert!(world.deliver(0, 1));
        }
        world.partition(&[0], &[1, 2]);
        world.put(1, "notes/a", json!({ "n": 1 }));
        world.run(1_000);
        world.restart(1, None);
        world.settle();
        assert_eq!(open(&world), [true, false, false]);
        assert!(!are_linked(&world, 1, 2) && world.get(2, "notes/a").is_null());
    }

    #[test]
    fn a_new_node_leaves_the_gate_of_version_0_5_closed_and_that_version_cannot_join_after_the_upgrade() {
        let mut world = TestCluster::of_level(1, LEVEL_OF_0_5);
        world.join_as("new");
        world.run(20_000);
        assert!(are_linked(&world, 1, 0));
        assert_eq!(open(&world), [false; 2]);
        world.upgrade(0);
        world.settle();
        assert_eq!(open(&world), [true; 2]);
        world.old_nodes.insert(2);
        let old = world.join_as("old");
        world.settle();
        assert_eq!(world.replica(old).cluster(), None);
    }

    #[test]
    fn the_gate_does_not_wait_for_a_member_before_0_5_which_returns_with_its_writes() {
        for level in 0..LEVEL_OF_0_5 {
            let mut world = TestCluster::of_level(3, level);
            world.run(20_000);
            world.partition(&[2], &[0, 1]);
            world.put(2, "notes/old", json!({ "n": 2 }));
            world.settle();
            world.upgrade(0);
            assert_eq!(world.replica(0).members().required_level(), LEVEL_OF_0_5);
            world.upgrade(1);
            world.run(20_000);
            assert_eq!(open(&world), [true, true, false]);
            world.upgrade(2);
            world.heal();
            world.run(20_000);
            assert_eq!(open(&world), [true; 3]);
            assert_eq!(world.get(0, "notes/old"), json!({ "n": 2 }));
            assert_eq!(voters(&world, 2).len(), 3);
        }
    }

    #[test]
    fn a_new_cluster_is_open_from_its_start_and_a_new_member_once_it_has_the_data() {
        let mut world = TestCluster::without_cluster(2);
        world.announce(0);
        assert_eq!(open(&world), [false, false]);
        let now = world.now;
        world.nodes[0].replica.found_cluster(crate::clock::ClusterId([7; 16]), now);
        world.carry_out(0);
        assert_eq!(open(&world), [true, false]);
        while !world.replica(1).membership().has_data() {
            assert!(world.now.wall_ms < now.wall_ms + 8_000);
            world.run(100);
        }
        assert_eq!(open(&world), [true, true]);
        assert_eq!(open(&TestCluster::new(3)), [true; 3]);
    }

    #[test]
    fn the_gate_opens_after_the_last_upgrade_and_stays_open_after_a_restart() {
        let mut world = old(3);
        for node in [0, 1] {
            world.upgrade(node);
            world.run(2 * AWAY_MS);
            assert_eq!(open(&world), [false; 3]);
        }
        assert_eq!(Vec::from_iter(world.replica(0).membership().gate_waits_for()), [world.id(2)]);
        world.upgrade(2);
        world.settle();
        assert_eq!(open(&world), [true; 3]);
        world.partition(&[0], &[1, 2]);
        (0..3).for_each(|node| world.restart(node, None));
        assert_eq!(open(&world), [true; 3]);
    }

    #[test]
    fn an_upgrade_closes_nothing_that_was_open() {
        let mut world = old(2);
        world.upgrade(0);
        world.settle();
        let members = world.replica(0).members();
        assert!(members.is_gate_open(FEATURE_LEVEL - 1) && !members.is_gate_open(FEATURE_LEVEL));
        assert_eq!(Vec::from_iter(members.outdated()), [world.id(1)]);
        assert_eq!(world.get(1, &format!("members/{}", world.id(0)))[OPENED], FEATURE_LEVEL - 1);
    }

    #[test]
    fn old_nodes_become_voters_while_the_gate_is_closed() {
        let mut world = old(2);
        world.upgrade(0);
        world.old_nodes.insert(2);
        world.join_as("old");
        world.run(20_000);
        assert_eq!(voters(&world, 0).len(), 3);
    }

    #[test]
    fn a_single_node_is_open_as_soon_as_it_is_upgraded() {
        let mut world = old(1);
        assert_eq!(open(&world), [false]);
        world.old_nodes.clear();
        world.restart(0, None);
        assert_eq!(open(&world), [true]);
    }

    #[test]
    fn an_old_member_keeps_the_gate_closed_until_it_is_away() {
        let mut world = old(3);
        [0, 1].into_iter().for_each(|node| world.upgrade(node));
        world.settle();
        world.partition(&[2], &[0, 1]);
        world.run(AWAY_MS / 2);
        assert_eq!(open(&world), [false; 3]);
        world.run(2 * AWAY_MS);
        assert_eq!(open(&world), [true, true, false]);
        world.heal();
        world.settle();
        assert_eq!(open(&world), [true, true, false]);
        assert_eq!(Vec::from_iter(world.replica(0).members().outdated()), [world.id(2)]);
        assert!(world.has_converged());
    }

    #[test]
    fn a_voter_without_a_quorum_does_not_open_the_gate() {
        let mut world = old(3);
        world.upgrade(0);
        world.settle();
        world.partition(&[0], &[1, 2]);
        world.run(3 * AWAY_MS);
        assert!(!world.replica(0).members().is_gate_open(FEATURE_LEVEL));
    }

    #[test]
    fn the_gate_stays_open_if_the_only_member_with_the_record_goes_back() {
        let mut world = old(3);
        [0, 1].into_iter().for_each(|node| world.upgrade(node));
        open_early(&mut world, 0);
        world.settle();
        assert_eq!(open(&world), [true, true, false]);
        world.old_nodes.insert(0);
        world.restart(0, None);
        world.announce(0);
        world.settle();
        assert_eq!(world.get(1, &format!("members/{}", world.id(0)))[OPENED], FEATURE_LEVEL - 1);
        world.restart(1, None);
        assert!(world.replica(1).members().is_gate_open(FEATURE_LEVEL));
    }

    #[test]
    fn an_old_node_becomes_a_voter_only_after_its_upgrade() {
        let mut world = TestCluster::new(2);
        world.old_nodes.insert(2);
        world.join_as("old");
        world.run(20_000);
        assert_eq!(voters(&world, 0), [world.id(0)].into());
        world.upgrade(2);
        world.run(20_000);
        assert_eq!(voters(&world, 0).len(), 3);
    }

    /// The voter with the lowest id leads the changes of the voters, and an old one would choose any member.
    #[test]
    fn an_old_voter_neither_adds_old_voters_nor_blocks_new_ones() {
        let mut world = old(3);
        world.run(20_000);
        let before = voters(&world, 0);
        assert_eq!(before.len(), 3);
        let new = Vec::from_iter((0..3).filter(|node| Some(&world.id(*node)) != before.first()));
        new.iter().for_each(|node| world.upgrade(*node));
        open_early(&mut world, new[0]);
        world.settle();
        world.old_nodes.extend([3, 4]);
        let joined = ["n3", "n4"].map(|name| world.join_as(name));
        world.run(30_000);
        assert_eq!(voters(&world, new[0]), before);
        joined.into_iter().for_each(|node| world.upgrade(node));
        world.run(30_000);
        assert_eq!(voters(&world, new[0]).len(), 5);
    }
}

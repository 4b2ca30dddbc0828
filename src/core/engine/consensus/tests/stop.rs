//! Tests: voters that stop in good order, and voters that are lost in a quiet cluster.

use super::settled;
use crate::engine::message::MemberAttributes;
use crate::engine::paxos::samples::acquire;
use crate::engine::test_cluster::TestCluster;

impl TestCluster {
    fn may_stop(&mut self, node: usize) -> bool {
        let may_stop = self.nodes[node].replica.prepare_stop(self.now);
        self.carry_out(node);
        may_stop
    }

    /// Stops these nodes at the same moment. Returns the time that the last one has waited, in ms.
    fn stop_in_order(&mut self, nodes: &[usize]) -> u64 {
        let mut waiting = nodes.to_vec();
        // An echo of the last round must not pass for an answer.
        self.now.mono_us += 1_000;
        nodes.iter().for_each(|node| _ = self.may_stop(*node));
        for waited_ms in (0..5_000).step_by(100) {
            self.drain_wires();
            for node in waiting.clone() {
                if self.may_stop(node) {
                    waiting.retain(|other| *other != node);
                    self.switch_off(node);
                }
            }
            if waiting.is_empty() {
                return waited_ms;
            }
            self.run(100);
        }
        panic!("the nodes {waiting:?} still wait");
    }

    fn switch_off(&mut self, node: usize) {
        let others = Vec::from_iter((0..self.nodes.len()).filter(|other| *other != node));
        self.partition(&[node], &others);
    }
}

#[test]
fn a_voter_that_stops_hands_its_vote_and_its_locks_to_a_spare_member() {
    for members in [2, 4, 6] {
        let mut world = settled(members);
        let (spare, voters) = world.spare();
        let token = world.granted(spare, acquire(1));
        world.stop_in_order(&voters[..1]);
        assert!(world.is_voter(spare) && !world.is_voter(voters[0]), "{members} members");
        assert_eq!(world.voters(spare).len(), members - 1);
        assert_eq!(world.refused(spare, acquire(2)), token);
    }
}

#[test]
fn without_a_member_that_may_vote_a_voter_stops_after_one_round_trip_and_keeps_its_vote() {
    let mut world = settled(4);
    let (spare, voters) = world.spare();
    world.nodes[spare].replica.set_attributes(MemberAttributes { abstains: true, ..MemberAttributes::ORDINARY });
    world.settle();
    let before = world.replica(spare).consensus().voters().cloned();
    for voter in voters {
        assert_eq!(world.stop_in_order(&[voter]), 0);
        world.run(2_000);
        world.restart(voter, None);
        world.heal();
        world.run(2_000);
    }
    assert_eq!(world.replica(spare).consensus().voters().cloned(), before);
}

#[test]
fn nodes_that_all_stop_at_once_neither_wait_nor_change_the_voters() {
    let mut world = settled(7);
    let before = world.voters(0);
    assert_eq!(world.stop_in_order(&[0, 1, 2, 3, 4, 5, 6]), 0);
    (0..7).for_each(|node| assert_eq!(world.voters(node), before));
}

#[test]
fn a_member_that_joins_after_the_stop_gets_the_vote_without_the_wait_for_a_lost_voter() {
    let mut world = settled(3);
    world.stop_in_order(&[0]);
    let new = world.join_as("new");
    world.switch_off(0);
    world.settle();
    assert!(world.is_voter(new));
    assert_eq!(world.voters(new).len(), 3);
}

#[test]
fn a_voter_that_has_restarted_no_longer_counts_as_stopped() {
    let mut world = settled(3);
    world.stop_in_order(&[0]);
    world.restart(0, None);
    world.heal();
    let new = world.join_as("new");
    world.settle();
    world.switch_off(0);
    world.settle();
    assert!(!world.is_voter(new));
}

#[test]
fn a_voter_waits_for_a_member_that_only_the_other_voters_reach() {
    let mut world = settled(4);
    let (spare, voters) = world.spare();
    world.partition(&[voters[0]], &[spare]);
    world.settle();
    world.may_stop(voters[0]);
    world.run(1_000);
    assert!(!world.may_stop(voters[0]));
    world.heal();
    world.stop_in_order(&voters[..1]);
    assert!(world.is_voter(spare));
}

#[test]
fn the_previous_version_takes_a_vote_and_gives_none_to_a_member_that_is_stopping() {
    let mut world = TestCluster::of_previous_level(4, Default::default());
    let (spare, voters) = world.spare();
    world.upgrade(voters[0]);
    world.settle();
    world.may_stop(voters[0]);
    world.settle();
    assert!(world.is_voter(spare) && world.may_stop(voters[0]));
    // The only member that could replace this voter is still running, but about to end.
    world.nodes[voters[1]].replica.set_attributes(MemberAttributes { abstains: true, ..MemberAttributes::ORDINARY });
    world.settle();
    assert!(!world.is_voter(voters[0]));
}

#[test]
fn a_quiet_cluster_drops_its_lost_voters_once_they_are_away_but_keeps_three() {
    let mut world = settled(5);
    for node in &mut world.nodes {
        node.replica.config.replace_voters_after_ms = 2_000;
        node.replica.config.limits.away_ms = 20_000;
    }
    world.settle();
    world.switch_off(3);
    world.switch_off(4);
    world.run(10_000);
    assert_eq!(world.voters(0).len(), 5);
    world.run(30_000);
    assert_eq!(world.voters(0).len(), 3);
    world.switch_off(2);
    world.run(40_000);
    assert_eq!(world.voters(0).len(), 3);
    world.granted(0, acquire(1));
}

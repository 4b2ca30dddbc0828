//! Contended locks, whose changes one voter proposes for all nodes.

use super::*;
use crate::engine::message::Message;
use crate::engine::paxos::{ConsensusMessage, Lock};

impl TestCluster {
    fn read_lock(&mut self, node: usize) -> Lock {
        self.lock(node, LockChange::Read).lock().clone()
    }
}

/// Node 0 holds the lock, and is the deputy.
fn held_at_first(mut world: TestCluster) -> TestCluster {
    world.settle();
    assert_eq!(world.granted(0, acquire(1)), 1);
    world.drain_wires();
    world
}

#[test]
fn the_waiters_of_all_nodes_share_decisions_and_lose_no_ballot() {
    let mut world = held_at_first(TestCluster::new(3));
    let lost = world.lost_ballots();
    let round = |world: &TestCluster| world.replica(0).consensus().acceptor().get("guard/l").unwrap().promised.round;
    let before = round(&world);
    let asked = Vec::from_iter((2..17).map(|n| (n % 3, world.ask_lock(n % 3, queue(n as u128)))));
    (0..6).for_each(|_| world.hop());
    for (node, id) in asked {
        assert!(matches!(world.answer(node, id), Some(Ok(QuorumReply::Lock(LockVerdict::Waits { .. })))));
    }
    assert_eq!((world.lost_ballots(), world.last_proposer(1)), (lost, 0));
    assert!(round(&world) <= before + 3, "15 changes took {} decisions", round(&world) - before);
    assert_eq!(world.read_lock(2).waiters.len(), 15);
}

#[test]
fn a_member_without_a_vote_uses_the_deputy_once_it_has_seen_the_queue() {
    let mut world = settled(4);
    let member = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    let voter = (member + 1) % 4;
    world.granted(voter, acquire(1));
    world.lock(member, queue(2));
    world.drain_wires();
    world.lock(voter, queue(3));
    for n in 4..8 {
        assert!(matches!(world.lock(member, queue(n)), LockVerdict::Waits { .. }));
    }
    assert_ne!(world.last_proposer(voter), member);
    assert_eq!(world.read_lock(voter).waiters.len(), 6);
}

#[test]
fn a_change_that_a_silent_deputy_proposes_too_late_is_not_applied() {
    let mut world = held_at_first(TestCluster::new(3));
    let waits = world.until_answered(1, "l", QuorumRequest::Lock(queue(2)), &[0]);
    assert!(matches!(waits, Ok(QuorumReply::Lock(LockVerdict::Waits { before: 0, .. }))), "{waits:?}");
    let withdrawal = LockChange::Withdraw { request: RequestId(2), release: true };
    world.until_answered(1, "l", QuorumRequest::Lock(withdrawal), &[0]).unwrap();
    // The deputy gets the forwarded request only now.
    world.settle();
    assert_eq!(world.read_lock(2).waiters, []);
}

#[test]
fn a_withdrawal_does_not_overtake_its_forwarded_request() {
    let mut world = held_at_first(TestCluster::new(3));
    world.ask_lock(1, queue(2));
    let withdrawal = LockChange::Withdraw { request: RequestId(2), release: true };
    world.until_answered(1, "l", QuorumRequest::Lock(withdrawal), &[0]).unwrap();
    world.settle();
    assert_eq!(world.read_lock(2).waiters, []);
}

#[test]
fn a_node_that_loses_its_deputy_goes_on_at_once() {
    let mut world = held_at_first(TestCluster::new(3));
    let asked = world.ask_lock(1, queue(2));
    world.partition(&[0], &[1, 2]);
    world.drain_wires();
    assert!(matches!(world.answer(1, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Waits { before: 0, .. })))));
}

#[test]
fn a_node_that_has_restarted_gets_no_answer_to_a_change_of_its_earlier_start() {
    for restarts in [false, true] {
        let mut world = held_at_first(TestCluster::new(3));
        world.ask_lock(1, queue(2));
        while world.deliver(1, 0) {}
        if restarts {
            world.restart(1, None);
        }
        let is_answer = |it: &Message<'_>| matches!(it, Message::Ballot(ConsensusMessage::Forwarded { .. }));
        assert_eq!(world.gets_message(1, is_answer), !restarts);
        assert_eq!(world.read_lock(2).waiters.len(), 1);
    }
}

#[test]
fn nothing_is_forwarded_while_a_member_has_the_previous_version() {
    let mut world = held_at_first(TestCluster::of_previous_level(3, Limits::default()));
    assert!(matches!(world.lock(1, queue(2)), LockVerdict::Waits { .. }));
    assert_eq!(world.last_proposer(1), 1);
}

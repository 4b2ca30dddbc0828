//! Reads of a lock without a ballot.

use super::*;
use crate::engine::paxos::Lock;

impl TestCluster {
    fn peek(&mut self, node: usize) -> Lock {
        match self.until_answered(node, "l", QuorumRequest::Peek, &[]) {
            Ok(QuorumReply::Peeked(lock)) => lock,
            answer => panic!("{answer:?}"),
        }
    }
}

#[test]
fn a_peek_leaves_the_promise_to_the_holder() {
    let mut world = settled(4);
    let holder = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    let token = world.granted(holder, acquire(1));
    for node in 0..4 {
        assert_eq!(world.peek(node).token, token);
        assert_eq!(world.round_trips_of(holder, LockChange::Read), 1);
    }
}

#[test]
fn a_voter_that_has_missed_a_release_sees_it_with_a_peek() {
    let mut world = settled(3);
    let token = world.granted(0, acquire(1));
    world.lock(2, queue(2));
    world.partition(&[0], &[2]);
    world.lock(0, LockChange::Release { token });
    let lock = world.peek(2);
    assert_eq!((lock.held.unwrap().request, lock.waiters), (RequestId(2), vec![]));
}

#[test]
fn a_member_without_a_vote_times_the_lease_by_its_peeks() {
    let mut world = settled(4);
    let member = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    let holder = (member + 1) % 4;
    let token = world.granted(holder, acquire_briefly(1));
    world.lock(member, queue(2));
    world.live(15);
    world.lock(holder, LockChange::Renew { token });
    world.peek(member);
    // The lease of 2 s, and a tenth more.
    world.live(23);
    assert_eq!(world.granted(member, queue(2)), token + 1);
}

#[test]
fn a_peek_fails_without_a_majority_and_while_a_member_has_the_previous_version() {
    let mut world = settled(3);
    assert_eq!(world.until_answered(0, "l", QuorumRequest::Peek, &[1, 2]), Err(QuorumError::Unknown));
    let mut world = TestCluster::of_previous_level(3, Limits::default());
    world.settle();
    assert_eq!(world.until_answered(0, "l", QuorumRequest::Peek, &[]), Err(QuorumError::Behind));
}

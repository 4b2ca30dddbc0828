//! The confirmation of writes under a lock.

use super::*;
use crate::engine::paxos::{Confirmation, ConfirmedWrite, ConfirmedWrites};

impl TestCluster {
    fn ask_confirmation(&mut self, node: usize, token: u64, seq: u64) -> QuorumRequestId {
        self.ask(node, "l", QuorumRequest::Confirm(Confirmation { token, seq: Some(seq), ..Confirmation::default() }))
    }

    fn is_confirmed(&self, node: usize, asked: QuorumRequestId) -> bool {
        matches!(self.answer(node, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Current(_)))))
    }
}

/// Three voters, of which the first holds a lock. Returns its token too.
fn with_holder() -> (TestCluster, u64) {
    let mut world = TestCluster::new(3);
    world.settle();
    assert_eq!(world.voters(0).len(), 3);
    let token = world.granted(0, acquire_briefly(1));
    world.drain_wires();
    (world, token)
}

#[test]
fn writes_that_wait_together_share_a_decision_and_need_no_timer() {
    let (mut world, token) = with_holder();
    let before = world.replica(0).consensus().statistics().decided;
    let write = |n| {
        world.set(0, "accounts/ada", "cents", n);
        world.ask_confirmation(0, token, world.replica(0).own_seq())
    };
    let asked = Vec::from_iter((0..10).map(write));
    world.drain_wires();
    assert!(asked.into_iter().all(|id| world.is_confirmed(0, id)));
    assert_eq!(world.replica(0).consensus().statistics().decided, before + 2, "the first one, and all others");
    for node in 0..3 {
        let replica = world.replica(node);
        let confirmed = replica.consensus().acceptor().document_register("l").unwrap().lock.confirmed;
        assert_eq!(Vec::from_iter(confirmed.entries().map(|entry| entry.seq)), [world.replica(0).own_seq()]);
        assert!(replica.missing_confirmed(&confirmed, replica.disk().durable(), world.now).is_empty());
    }
}

#[test]
fn a_write_that_never_arrives_holds_up_neither_a_renewal_nor_the_next_holder() {
    let (mut world, token) = with_holder();
    let confirmation = world.ask_confirmation(0, token, world.replica(0).own_seq() + 1_000);
    let renewal = world.ask_lock(0, LockChange::Renew { token });
    // That is the time from the start of a renewal until its holder must stop.
    world.live(9);
    assert!(world.is_confirmed(0, renewal));
    assert_eq!(world.answer(0, confirmation), None);

    world.partition(&[0], &[1, 2]);
    world.live(23);
    let LockVerdict::Granted(lock) = world.lock(1, acquire(2)) else { panic!("the lease has ended") };
    assert_eq!(lock.confirmed, ConfirmedWrites::default());
}

/// The holder has no vote, so it cannot be the deputy, and it is 100 ms away from the voters. One of them reads the
/// lock again as soon as it has an answer.
#[test]
fn a_node_that_keeps_reading_a_lock_does_not_starve_the_writes_of_its_distant_holder() {
    let mut world = settled(4);
    let holder = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    let reader = (holder + 1) % 4;
    let token = world.granted(holder, acquire(1));
    world.drain_wires();
    let mut read = world.ask_lock(reader, LockChange::Read);
    world.drain_wires();
    world.set(holder, "accounts/ada", "cents", 1);
    let confirmation = world.ask_confirmation(holder, token, world.replica(holder).own_seq());
    let mut step = 0;
    while world.answer(holder, confirmation).is_none() {
        step += 1;
        if let Some(outcome) = world.answer(reader, read) {
            outcome.unwrap();
            read = world.ask_lock(reader, LockChange::Read);
        }
        let is_due = |from, to| (from != holder || step % 20 == 0) && (to != holder || step % 20 == 10);
        for (from, to) in Vec::from_iter(world.wires.keys().copied()) {
            while is_due(from, to) && world.deliver(from, to) {}
        }
        world.advance_time(10);
    }
    assert!(world.is_confirmed(holder, confirmation), "{:?}", world.answer(holder, confirmation));
}

#[test]
fn a_recovery_of_the_majority_gives_up_the_confirmed_writes_that_are_lost() {
    let (mut world, _) = with_holder();
    let voters_version = world.replica(0).consensus().voters().unwrap().version;
    let lost = ConfirmedWrites { last: [(7, ConfirmedWrite { seq: 1, voters_version })].into(), are_stored: true };
    let missing =
        |world: &TestCluster| world.replica(0).missing_confirmed(&lost, world.replica(0).state().clock(), world.now);
    assert_eq!(missing(&world), [7]);
    world.partition(&[0], &[1, 2]);
    world.nodes[0].replica.recover_voters(world.now);
    assert!(missing(&world).is_empty());
}

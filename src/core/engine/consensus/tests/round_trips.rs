//! The round trips and the syncs that a decision takes.

use super::*;

impl TestCluster {
    /// Delivers the messages that are under way now, but not those that they cause.
    pub(super) fn hop(&mut self) {
        for ((from, to), len) in Vec::from_iter(self.wires.iter().map(|(pair, wire)| (*pair, wire.len()))) {
            (0..len).for_each(|_| _ = self.deliver(from, to));
        }
    }

    /// No time passes, so a request that waits for a timer fails the test.
    pub(super) fn round_trips_of(&mut self, node: usize, change: LockChange) -> usize {
        self.drain_wires();
        let asked = self.ask_lock(node, change);
        let is_answered = |_: &usize| {
            self.hop();
            self.hop();
            self.answer(node, asked).is_some()
        };
        let round_trips = (1..10).find(is_answered).expect("an answer without a timer");
        self.answer(node, asked).unwrap().unwrap();
        round_trips
    }

    pub(super) fn last_proposer(&self, voter: usize) -> usize {
        let ballot = self.replica(voter).consensus().acceptor().get("guard/l").unwrap().promised;
        (0..self.nodes.len()).find(|node| self.id(*node) == ballot.by.node).unwrap()
    }

    pub(super) fn lost_ballots(&self) -> u64 {
        self.nodes.iter().map(|node| node.replica.consensus().statistics().lost).sum()
    }
}

/// A flush would count as a commit.
fn without_flushes(nodes: usize) -> TestCluster {
    let mut world = TestCluster::with_limits(nodes, Limits::default());
    world.settle();
    world
}

#[test]
fn voters_that_take_turns_lose_no_ballot() {
    let mut world = settled(3);
    let lost = world.lost_ballots();
    for token in 1..=9 {
        let node = token as usize % 3;
        assert_eq!(world.round_trips_of(node, acquire(token.into())), 2);
        assert_eq!(world.round_trips_of(node, LockChange::Release { token }), 1);
    }
    assert_eq!(world.lost_ballots(), lost);
}

#[test]
fn a_member_without_a_vote_repeats_an_outdated_ballot_at_once() {
    let mut world = settled(4);
    let member = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    for n in 0..20 {
        let token = world.granted((member + 1) % 4, acquire(n));
        world.lock((member + 1) % 4, LockChange::Release { token });
    }
    assert_eq!(world.round_trips_of(member, acquire(99)), 3);
}

#[test]
fn registers_are_prepared_with_one_sync_and_then_take_one_round_trip() {
    let mut world = without_flushes(3);
    let names = Vec::from_iter(["a", "b", "c", "l"].map(str::to_owned));
    let commits = world.replica(0).statistics().commits;
    world.nodes[0].replica.prepare_ahead(&names, world.now);
    world.carry_out(0);
    world.drain_wires();
    assert_eq!(world.replica(0).statistics().commits, commits + 1);
    assert_eq!(world.round_trips_of(0, acquire(1)), 1);
}

#[test]
fn a_node_prepares_no_register_of_another_and_an_overtaken_promise_grants_nothing() {
    let mut world = settled(3);
    for node in [0, 1] {
        world.nodes[node].replica.prepare_ahead(&["l".to_owned()], world.now);
        world.carry_out(node);
        world.drain_wires();
    }
    assert_eq!(world.last_proposer(2), 0);

    world.partition(&[0], &[1, 2]);
    let token = world.granted(1, acquire(1));
    world.heal();
    world.settle();
    assert_eq!(world.refused(0, acquire(2)), token);
}

#[test]
fn a_sole_voter_answers_after_one_sync_and_not_before() {
    let mut world = without_flushes(1);
    world.slow_disks = true;
    let commits = world.replica(0).statistics().commits;
    let asked = world.ask_lock(0, acquire(1));
    assert_eq!(world.answer(0, asked), None);
    world.sync(0);
    assert!(matches!(world.answer(0, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Granted(_))))));
    assert_eq!(world.replica(0).statistics().commits, commits + 1);
}

#[test]
fn a_lock_is_granted_over_links_with_a_round_trip_of_800_ms() {
    let mut world = settled(3);
    let asked = world.ask_lock(0, acquire(1));
    for _ in 0..4 {
        (0..4).for_each(|_| world.advance_time(100));
        world.hop();
    }
    assert!(matches!(world.answer(0, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Granted(_))))));
}

//! Tests of the consensus between a few replicas.

mod away;
mod confirming;
mod distant_holders;
mod fields;
mod forwarding;
mod peeking;
mod round_trips;
mod stop;
mod sweep;
mod votes;

use std::collections::VecDeque;

use serde_json::json;

use crate::engine::Limits;
use crate::engine::incident::Incident;
use crate::engine::io::Event;
use crate::engine::message::MemberAttributes;
use crate::engine::paxos::lock::{LockChange, LockVerdict, RequestId, Waiter};
use crate::engine::paxos::samples::{acquire, queue, waiter};
use crate::engine::paxos::{
    FieldsChange, FieldsVerdict, QuorumError, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult, StoreId, Voter,
};
use crate::engine::rows::persist::StoreTree;
use crate::engine::test_cluster::TestCluster;

/// Acquires the lock for a lease of two seconds.
fn acquire_briefly(n: u128) -> LockChange {
    LockChange::Acquire { waiter: Waiter { lease_ms: 2_000, ..waiter(n) }, waits: false, expired: None }
}

impl TestCluster {
    fn ask(&mut self, node: usize, name: &str, ask: QuorumRequest) -> QuorumRequestId {
        let id = self.nodes[node].replica.propose(name, ask, self.now);
        self.carry_out(node);
        id
    }

    fn ask_lock(&mut self, node: usize, change: LockChange) -> QuorumRequestId {
        self.ask(node, "l", QuorumRequest::Lock(change))
    }

    fn answer(&self, node: usize, asked: QuorumRequestId) -> Option<QuorumResult> {
        self.nodes[node].events.iter().find_map(|event| match event {
            Event::Answered { id, outcome } if *id == asked => Some(outcome.as_ref().clone()),
            _ => None,
        })
    }

    /// Sends a request and lets time pass until its result comes. Messages to `deaf` stay queued.
    fn until_answered(&mut self, node: usize, name: &str, ask: QuorumRequest, deaf: &[usize]) -> QuorumResult {
        let id = self.ask(node, name, ask);
        for _ in 0..100 {
            if let Some(outcome) = self.answer(node, id) {
                return outcome;
            }
            self.drain_but(deaf);
            self.advance_time(100);
        }
        panic!("the request got no result");
    }

    /// Delivers all messages except those to `deaf`.
    pub(in crate::engine) fn drain_but(&mut self, deaf: &[usize]) {
        let waits = |((_, to), wire): &(&(usize, usize), &VecDeque<_>)| !wire.is_empty() && !deaf.contains(to);
        while let Some((from, to)) = self.wires.iter().find(waits).map(|(pair, _)| *pair) {
            self.deliver(from, to);
        }
    }

    fn lock(&mut self, node: usize, change: LockChange) -> LockVerdict {
        match self.until_answered(node, "l", QuorumRequest::Lock(change), &[]) {
            Ok(QuorumReply::Lock(verdict)) => verdict,
            answer => panic!("{answer:?}"),
        }
    }

    pub(crate) fn decide(&mut self, node: usize, name: &str, change: FieldsChange, deaf: &[usize]) -> FieldsVerdict {
        match self.until_answered(node, name, QuorumRequest::Fields(change), deaf) {
            Ok(QuorumReply::Fields(verdict)) => verdict,
            answer => panic!("{answer:?}"),
        }
    }

    /// Expects a grant, and returns its token.
    fn granted(&mut self, node: usize, change: LockChange) -> u64 {
        match self.lock(node, change) {
            LockVerdict::Granted(lock) => lock.token,
            other => panic!("{other:?}"),
        }
    }

    /// Expects that somebody else holds the lock, and returns the token.
    fn refused(&mut self, node: usize, change: LockChange) -> u64 {
        match self.lock(node, change) {
            LockVerdict::Held(lock) => lock.token,
            other => panic!("{other:?}"),
        }
    }

    /// Lets time pass, in steps of 100 ms, and delivers everything.
    fn live(&mut self, steps: usize) {
        for _ in 0..steps {
            self.drain_wires();
            self.advance_time(100);
        }
    }

    fn voters(&self, node: usize) -> Vec<Voter> {
        let voters = self.replica(node).consensus().voters().unwrap();
        assert_eq!(voters.next, None, "a change of voters is still pending");
        voters.set.clone()
    }

    fn store(&self, node: usize) -> StoreId {
        self.replica(node).consensus().store()
    }

    fn is_voter(&self, node: usize) -> bool {
        self.replica(node).consensus().is_voter(&self.id(node))
    }
}

/// A cluster of `n` nodes that has chosen its voters.
fn settled(n: usize) -> TestCluster {
    let mut world = TestCluster::new(n);
    world.settle();
    world
}

#[test]
fn members_become_voters_until_there_are_enough_and_their_number_is_odd() {
    for (members, wanted) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (7, 5)] {
        let mut world = TestCluster::new(members);
        let since = world.now;
        while world.voters(0).len() < wanted {
            world.drain_wires();
            world.advance_time(20);
            assert!(world.now.mono_us < since.mono_us + 5_000_000, "{members} members");
        }
        world.settle();
        let voters = world.voters(0);
        assert_eq!(voters.len(), wanted, "{members} members");
        assert!((1..members).all(|node| world.voters(node) == voters), "{members} members");
    }
}

/// The holder is 100 ms away from all other nodes. Two of them read the lock again as soon as they have an answer.
#[test]
fn nodes_that_keep_reading_a_lock_do_not_starve_its_distant_holder() {
    let mut world = settled(3);
    let token = world.granted(0, acquire(1));
    let mut reads = [1, 2].map(|node| (node, world.ask_lock(node, LockChange::Read)));
    world.drain_wires();
    let renewal = world.ask_lock(0, LockChange::Renew { token });
    for step in 1.. {
        if let Some(outcome) = world.answer(0, renewal) {
            assert!(matches!(outcome, Ok(QuorumReply::Lock(LockVerdict::Current(_)))), "{outcome:?}");
            break;
        }
        for (node, read) in &mut reads {
            if let Some(outcome) = world.answer(*node, *read) {
                outcome.unwrap();
                *read = world.ask_lock(*node, LockChange::Read);
            }
        }
        while world.deliver(1, 2) | world.deliver(2, 1) {}
        match step % 20 {
            0 => while world.deliver(0, 1) | world.deliver(0, 2) {},
            10 => while world.deliver(1, 0) | world.deliver(2, 0) {},
            _ => {}
        }
        world.advance_time(10);
    }
}

/// Without a full mesh, only the voters have links to all members.
#[test]
fn the_voters_grow_although_the_lowest_member_has_no_link_to_the_candidates() {
    let mut world = TestCluster::new(6);
    let mut by_id: Vec<usize> = (0..6).collect();
    by_id.sort_by_key(|node| world.id(*node));
    let lowest = by_id[0];
    let candidates = &by_id[4..];
    let abstain = |world: &mut TestCluster, nodes: &[usize], abstains| {
        nodes.iter().for_each(|node| {
            world.nodes[*node].replica.set_attributes(MemberAttributes { abstains, ..MemberAttributes::ORDINARY })
        });
        world.settle();
    };
    abstain(&mut world, &[lowest, candidates[0], candidates[1]], true);
    assert_eq!(world.voters(lowest).len(), 3);
    world.partition(&[lowest], candidates);
    abstain(&mut world, candidates, false);
    assert_eq!(world.voters(lowest).len(), 5);
}

#[test]
fn a_lock_has_one_holder_across_all_nodes_and_its_token_grows() {
    let mut world = TestCluster::new(3);
    assert_eq!(world.granted(0, acquire(1)), 1);
    let held = world.lock(1, acquire(2));
    assert!(matches!(&held, LockVerdict::Held(lock) if lock.held.as_ref().unwrap().holder == "h1"), "{held:?}");
    assert!(matches!(world.lock(2, LockChange::Renew { token: 1 }), LockVerdict::Current(_)));
    assert!(matches!(world.lock(1, LockChange::Release { token: 1 }), LockVerdict::Current(_)));
    assert_eq!(world.granted(2, acquire(3)), 2);
    // Nine requests at once: one gets the lock, and the others are told that it is held.
    world.lock(2, LockChange::Release { token: 2 });
    let asked: Vec<(usize, QuorumRequestId)> =
        (0..9).map(|n| (n % 3, world.ask_lock(n % 3, acquire(100 + n as u128)))).collect();
    world.settle();
    let answers: Vec<QuorumResult> =
        asked.iter().map(|(node, id)| world.answer(*node, *id).expect("answered")).collect();
    let granted = |outcome: &&QuorumResult| matches!(outcome, Ok(QuorumReply::Lock(LockVerdict::Granted(lock))) if lock.token == 3);
    let held = |outcome: &&QuorumResult| matches!(outcome, Ok(QuorumReply::Lock(LockVerdict::Held(_))));
    assert_eq!((answers.iter().filter(granted).count(), answers.iter().filter(held).count()), (1, 8), "{answers:?}");
}

#[test]
fn the_minority_is_refused_at_once_and_the_majority_continues() {
    let mut world = settled(5);
    assert_eq!(world.granted(0, acquire_briefly(1)), 1);
    world.partition(&[0, 1], &[2, 3, 4]);
    let asked = world.ask_lock(0, LockChange::Renew { token: 1 });
    world.advance_time(0);
    assert_eq!(world.answer(0, asked), Some(Err(QuorumError::NoQuorum { reached: 2, voters: 5 })));
    // The others wait until the lease ends, and take the lock.
    world.refused(3, acquire(2));
    world.live(25);
    assert_eq!(world.granted(3, acquire(2)), 2);
    world.heal();
    world.settle();
    assert!(matches!(world.lock(0, LockChange::Renew { token: 1 }), LockVerdict::NotHolder(lock) if lock.token == 2));
}

/// One voter accepts a request that is never decided, and starts to time the lease. The client repeats the request
/// later, and then counts its lease from the repeat.
#[test]
fn a_lease_is_not_timed_from_an_earlier_request_that_was_never_decided() {
    for is_renewal in [true, false] {
        let mut world = settled(4);
        let holder = (0..4).find(|node| !world.is_voter(*node)).unwrap();
        let [lone, others @ ..] = [1, 2, 3].map(|n| (holder + n) % 4);
        let token = world.granted(holder, acquire_briefly(1));
        let change = if is_renewal {
            LockChange::Renew { token }
        } else {
            world.lock(holder, LockChange::Release { token });
            acquire_briefly(2)
        };
        world.drain_wires();
        world.ask_lock(holder, change.clone());
        while world.deliver(holder, lone) {}
        world.partition(&[holder], &[lone, others[0], others[1]]);
        world.live(15);

        world.heal_but(&[(holder.min(lone), holder.max(lone))]);
        world.live(2);
        assert!(matches!(world.lock(holder, change), LockVerdict::Current(_) | LockVerdict::Granted(_)));
        world.live(10);
        world.refused(lone, acquire(3));
    }
}

#[test]
fn a_release_succeeds_if_the_ballot_of_a_waiter_completes_it() {
    // These nodes have no deputies, so the waiter uses a ballot of its own.
    let mut world = TestCluster::of_previous_level(3, Limits::default());
    world.settle();
    world.granted(0, acquire(1));
    world.lock(0, queue(2));
    // Requests for other locks raise the ballots of node 1.
    (10..30).for_each(|n| drop(world.until_answered(1, &n.to_string(), QuorumRequest::Lock(acquire(n)), &[])));
    world.drain_wires();
    // Only node 0 accepts the release. The waiter's later ballot finds it there, and claims the lock.
    let release = world.ask_lock(0, LockChange::Release { token: 1 });
    world.ask_lock(1, queue(2));
    world.deliver(1, 2);
    world.drain_but(&[2]);
    world.live(20);
    let answer = world.answer(0, release);
    let Some(Ok(QuorumReply::Lock(LockVerdict::Current(lock)))) = &answer else { panic!("{answer:?}") };
    assert!(lock.token == 2 && lock.held.as_ref().is_some_and(|held| !held.unclaimed), "{lock:?}");
    assert!(matches!(world.lock(0, LockChange::Release { token: 1 }), LockVerdict::NotHolder(_)), "a new request");
}

#[test]
fn only_the_first_waiter_is_woken_when_the_lock_is_released() {
    let mut world = TestCluster::new(3);
    world.granted(0, acquire(1));
    assert!(matches!(world.lock(2, queue(2)), LockVerdict::Waits { before: 0, .. }));
    assert!(matches!(world.lock(1, queue(3)), LockVerdict::Waits { before: 1, .. }));
    world.nodes.iter_mut().for_each(|node| node.events.clear());
    world.lock(0, LockChange::Release { token: 1 });
    world.drain_wires();
    for node in &world.nodes {
        let passed = node.events.iter().filter(|event| matches!(event, Event::LockPassed(_)));
        assert!(passed.eq([&Event::LockPassed(RequestId(2))]), "the first in the queue, once: {:?}", node.events);
    }
    assert_eq!(world.granted(2, queue(2)), 2);
}

#[test]
fn a_node_that_reads_a_lock_all_the_time_does_not_block_the_others() {
    let mut world = settled(3);
    world.granted(0, acquire(1));
    (0..20).for_each(|_| drop(world.lock(0, LockChange::Read)));
    let asked = world.ask_lock(2, queue(2));
    for _ in 0..500 {
        world.ask_lock(0, LockChange::Read);
        world.drain_wires();
        world.advance_time(3);
        if let Some(answer) = world.answer(2, asked) {
            assert!(matches!(answer, Ok(QuorumReply::Lock(LockVerdict::Waits { before: 0, .. }))), "{answer:?}");
            return;
        }
    }
    panic!("no answer within 1.5 s");
}

#[test]
fn a_voter_answers_only_after_its_disk_write() {
    let mut world = settled(3);
    world.slow_disks = true;
    let asked = world.ask_lock(0, acquire(1));
    for _ in 0..3 {
        world.drain_wires();
        world.advance_time(1);
    }
    assert_eq!(world.answer(0, asked), None);
    let accepted = |world: &TestCluster| {
        world.nodes.iter().filter(|node| node.replica.consensus().acceptor().get("guard/l").is_some()).count()
    };
    assert_eq!(accepted(&world), 3, "the voters promised, but have not answered yet");
    for _ in 0..6 {
        (0..3).for_each(|node| world.sync(node));
        world.drain_wires();
    }
    assert!(
        matches!(world.answer(0, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Granted(lock)))) if lock.token == 1)
    );
}

#[test]
fn a_lock_is_granted_during_a_commit_that_skips_the_log_and_survives_with_or_without_it() {
    for is_flush_done in [false, true] {
        let mut world = TestCluster::with_limits(1, Limits { record_bytes: 2_048, ..Limits::default() });
        world.settle();
        world.slow_disks = true;
        world.put(0, "a/large", json!({"v": "x".repeat(4_000)}));
        let (ticket, votes) = world.nodes[0].pending.pop_front().unwrap();
        world.complete(0, ticket, votes);
        let (ticket, flush) = world.nodes[0].pending.pop_front().unwrap();

        let asked = world.ask_lock(0, acquire(1));
        world.sync(0);
        assert!(matches!(world.answer(0, asked), Some(Ok(QuorumReply::Lock(LockVerdict::Granted(_))))));
        assert!(!world.replica(0).disk().durable().covers_all(world.replica(0).state().clock()));

        if is_flush_done {
            world.complete(0, ticket, flush);
        }
        world.slow_disks = false;
        world.restart(0, None);
        world.settle();
        assert_eq!(world.refused(0, acquire(2)), 1);
        assert_eq!(world.get(0, "a/large").is_object(), is_flush_done);
    }
}

#[test]
fn a_lock_survives_a_restart_of_all_nodes() {
    let mut world = settled(3);
    world.granted(0, acquire(1));
    (0..3).for_each(|node| world.restart(node, None));
    world.settle();
    assert_eq!(world.refused(1, acquire(2)), 1);
    assert_eq!(world.granted(2, acquire(1)), 1, "the repeated request gets the same grant");
}

#[test]
fn a_voter_with_a_new_store_is_admitted_again_and_learns_earlier_decisions() {
    let mut world = settled(3);
    let before = world.voters(0);
    world.granted(0, acquire(1));
    // Only the rows of the registers are lost.
    let mut disk = world.disk(1);
    disk.retain(|(tree, key), _| *tree != StoreTree::Ballots || key[0] != b'/');
    world.restart(1, Some(disk));
    world.nodes[1].replica.announce_self(&[], "", world.now).unwrap();
    assert!(!world.is_voter(1));
    world.settle();
    let after = world.voters(0);
    assert_eq!(after.len(), 3);
    assert_eq!(before.iter().filter(|voter| after.contains(voter)).count(), 2, "one voter has a new store");
    assert!(world.is_voter(1));
    world.partition(&[0], &[1, 2]);
    assert_eq!(world.refused(1, acquire(2)), 1);
}

#[test]
fn an_idle_voter_with_a_rolled_back_disk_resigns_too() {
    for restarted in [&[][..], &[0, 2]] {
        let mut world = settled(3);
        let old = world.disk(1);
        let store = world.store(1);
        let written = world.replica(1).own_seq();
        let token = world.granted(0, acquire(1));
        world.run(1_000);
        // The reports of the first vote go to the disks with the next one.
        world.until_answered(0, "l", QuorumRequest::Lock(LockChange::Renew { token }), &[]).unwrap();
        assert_eq!(world.replica(1).own_seq(), written);
        restarted.iter().for_each(|node| world.restart(*node, None));
        world.restart(1, Some(old));
        world.settle();
        assert_ne!(world.store(1), store, "a voter that forgot its promises needs a new store");
    }
}

#[test]
fn renewals_share_a_commit_and_wait_at_most_200_ms() {
    let mut world = settled(3);
    let names = Vec::from_iter((1..=20).map(|n| format!("l{n}")));
    for (name, n) in names.iter().zip(1..) {
        world.until_answered(0, name, QuorumRequest::Lock(acquire(n)), &[]).unwrap();
    }
    let mut commits_of = |names: &[String]| {
        world.settle();
        let commits = world.replica(1).statistics().commits;
        let mut asked = Vec::new();
        for step in 0..20 {
            if let Some(name) = names.get(step) {
                let token = world.replica(0).consensus().acceptor().document_register(name).unwrap().lock.token;
                asked.push(world.ask(0, name, QuorumRequest::Lock(LockChange::Renew { token })));
            }
            world.drain_wires();
            world.advance_time(10);
        }
        world.drain_wires();
        assert!(
            asked.iter().all(|id| matches!(world.answer(0, *id), Some(Ok(QuorumReply::Lock(LockVerdict::Current(_))))))
        );
        world.replica(1).statistics().commits - commits
    };
    assert_eq!(commits_of(&names), commits_of(&names[..1]));
}

#[test]
fn a_voter_with_a_rolled_back_disk_resigns_and_is_admitted_again() {
    // The others remember the voter's reports, even after a restart.
    for restarted in [&[][..], &[0, 2]] {
        let mut world = settled(3);
        let old = world.disk(1);
        world.granted(0, acquire(1));
        world.put(1, "k/1", json!({ "n": 1 }));
        world.settle();
        if !restarted.is_empty() {
            // Reports go to the disk with the next write.
            world.put(0, "k/2", json!({ "n": 2 }));
            world.settle();
        }
        let store = world.store(1);
        restarted.iter().for_each(|node| world.restart(*node, None));
        world.restart(1, Some(old));
        world.settle();
        assert_ne!(world.store(1), store, "a voter that forgot its promises needs a new store");
        assert!(world.is_voter(1), "the voter was admitted again");
        assert_eq!(world.voters(0).len(), 3);
        world.partition(&[0], &[1, 2]);
        assert!(world.replica(2).membership().has_quorum(), "the others know of its store");
        assert_eq!(world.refused(1, acquire(2)), 1);
    }
}

#[test]
fn a_returning_voter_receives_the_open_questions() {
    let mut world = settled(3);
    world.partition(&[0], &[2]);
    let now = world.now;
    let asked = world.ask_lock(0, acquire(1));
    // Node 1 goes away before it receives the question, and node 2 is back.
    world.heal();
    while world.deliver(0, 2) || world.deliver(2, 0) {}
    world.partition(&[0], &[1]);
    while world.deliver(0, 2) || world.deliver(2, 0) {}
    assert_eq!(world.now, now, "the request needed no timeout");
    assert!(matches!(world.answer(0, asked), Some(Ok(_))), "{:?}", world.nodes[0].events);
}

#[test]
fn a_voter_does_not_resign_if_a_power_cut_loses_only_unsynced_ops() {
    let mut world = settled(3);
    world.granted(0, acquire(1));
    let stores = [0, 1, 2].map(|node| world.store(node));
    let held = world.disk(1);
    world.slow_disks = true;
    world.put(1, "k/1", json!({ "n": 1 }));
    world.advance_time(20);
    world.drain_wires();
    world.sync(0);
    world.sync(2);
    assert_eq!(world.disk(1), held, "the write is on the disks of the other nodes, but not on the writer's");
    world.slow_disks = false;
    world.restart(1, None);
    world.settle();
    let rolled_back = |event: &Event| matches!(event, Event::Incident(Incident::RolledBack { .. }));
    assert!(world.nodes[1].events.iter().any(rolled_back), "{:?}", world.nodes[1].events);
    assert_eq!([0, 1, 2].map(|node| world.store(node)), stores);
    world.partition(&[0], &[1, 2]);
    assert_eq!(world.refused(1, acquire(2)), 1);
}

#[test]
fn a_lock_counts_as_held_until_its_release_even_after_a_restart() {
    let mut world = settled(3);
    let held = |world: &TestCluster, node: usize| -> Vec<String> {
        world.replica(node).consensus().locks_held().iter().map(|name| name.to_string()).collect()
    };
    world.granted(0, acquire(1));
    world.ask(0, "other", QuorumRequest::Lock(acquire(2)));
    world.settle();
    assert_eq!([0, 1, 2].map(|node| held(&world, node)), [["l", "other"]; 3]);
    world.restart(1, None);
    world.settle();
    assert_eq!(held(&world, 1), ["l", "other"]);
    world.lock(1, LockChange::Release { token: 1 });
    world.settle();
    assert_eq!([0, 1, 2].map(|node| held(&world, node)), [["other"]; 3]);
    world.lock(1, LockChange::Read);
    let ballots = world.replica(1).consensus();
    assert!(ballots.statistics().decided >= 2);
    assert_eq!(ballots.latency().count(), ballots.statistics().decided, "each decision took some time");
}

#[test]
fn tokens_keep_growing_after_an_operator_recovers_from_a_lost_majority() {
    let mut world = settled(5);
    world.granted(0, acquire(1));
    world.partition(&[0, 1], &[2, 3, 4]);
    let answer = world.until_answered(0, "l", QuorumRequest::Lock(LockChange::Read), &[]);
    assert_eq!(answer, Err(QuorumError::NoQuorum { reached: 2, voters: 5 }));
    let recovered = world.nodes[0].replica.recover_voters(world.now);
    world.carry_out(0);
    world.drain_wires();
    assert!(recovered.version > u64::from(u32::MAX) && recovered.set.len() == 1);
    // The voter still knows the lock. The next holder gets a token that was never used.
    world.lock(1, LockChange::Release { token: 1 });
    assert!(world.granted(1, acquire(2)) > u64::from(u32::MAX));
    // Nodes that come back accept the new voters.
    world.heal();
    world.settle();
    assert!((0..5).all(|node| world.replica(node).consensus().voters().unwrap().version > u64::from(u32::MAX)));
    assert!(world.refused(4, acquire(3)) > u64::from(u32::MAX));
    assert_eq!(world.voters(2).len(), 5);
}

#[test]
fn the_current_leader_finishes_an_interrupted_change_of_voters() {
    let mut world = settled(2);
    world.granted(0, acquire(1));
    let third = world.join_as("third");
    // Each round delivers one more message than the previous round. Then the links break.
    for lost in 0..60 {
        world.drain_some(lost);
        world.advance_time(50);
    }
    world.settle();
    assert_eq!(world.voters(third).len(), 3);
    assert_eq!(world.refused(third, acquire(2)), 1);
}

impl TestCluster {
    /// Delivers the given number of messages, then disconnects and reconnects the first node. Returns early if there
    /// are too few messages.
    fn drain_some(&mut self, messages: usize) {
        for _ in 0..messages {
            let Some(pair) = self.wires.iter().find(|(_, wire)| !wire.is_empty()).map(|(pair, _)| *pair) else {
                return;
            };
            self.deliver(pair.0, pair.1);
        }
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        let (first, rest) = all.split_first().unwrap();
        self.partition(&[*first], rest);
        self.heal();
    }
}

#[test]
fn a_request_times_out_if_linked_voters_do_not_answer() {
    // The links are up, but the voters do not answer. The request must end anyway.
    let mut world = settled(3);
    world.granted(0, acquire(1));
    let asked = world.ask_lock(1, acquire(2));
    let since_us = world.now.mono_us;
    while world.answer(1, asked).is_none() {
        world.wires.clear();
        world.advance_time(100);
        assert!(world.now.mono_us < since_us + 10_000_000);
    }
    assert!(world.answer(1, asked).unwrap().is_err());
}

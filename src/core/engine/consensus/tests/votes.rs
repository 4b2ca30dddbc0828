//! Tests of conflicts that the voters resolve.

use serde_json::{Value as Json, json};

use crate::conflict::policy::To;
use crate::document::{Edit, Write};
use crate::engine::Limits;
use crate::engine::test_cluster::TestCluster;
use crate::history::audit::Kind;

/// Creates three nodes and a field whose conflicts are resolved by a vote. `more` holds further settings of the field.
fn world(more: Json) -> TestCluster {
    let mut world = TestCluster::new(3);
    let mut field = json!({ "type": "contested", "resolver": "vote" });
    field.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    world.put(0, "schemas/things", json!({ "definition": { "fields": { "f": field } } }));
    world.put(0, "things/1", json!({ "f": 0 }));
    world.settle();
    world
}

/// Starts a partition, and writes the same field on both sides.
fn make_conflict(world: &mut TestCluster) {
    world.partition(&[0], &[1, 2]);
    world.edit(0, "things/1", Edit::Set { field: "f".into(), value: json!(9) });
    world.advance_time(10);
    world.edit(1, "things/1", Edit::Set { field: "f".into(), value: json!(4) });
}

fn id(world: &TestCluster, node: usize) -> Option<String> {
    world.replica(node).conflicts().of("things/1").first().map(|conflict| conflict.id.clone())
}

fn until_settled(world: &mut TestCluster) {
    for _ in 0..100 {
        if (0..3).all(|node| id(world, node).is_none()) {
            return world.settle();
        }
        world.drain_wires();
        world.advance_time(50);
    }
    panic!("the conflict was not resolved");
}

#[test]
fn voters_resolve_a_conflict_once_and_record_the_outcome() {
    for (more, wanted) in [(json!({}), 4), (json!({ "fallback": ["max"] }), 9)] {
        let mut world = world(more);
        make_conflict(&mut world);
        world.heal();
        world.drain_wires();
        let id = id(&world, 2).expect("listed");
        until_settled(&mut world);
        assert!((0..3).all(|node| world.get(node, "things/1")["f"] == wanted), "{}", world.get(0, "things/1"));
        let note = world.get(1, &format!("conflicts/{id}"));
        assert_eq!(
            (&note["status"], &note["by"], &note["value"]),
            (&json!("resolved"), &json!("vote"), &json!(wanted))
        );
        let outcome = world.replica(0).consensus().acceptor().document_register(&format!("conflicts/{id}"));
        assert!(outcome.is_some(), "a quorum decided it");
    }
}

#[test]
fn without_a_quorum_a_conflict_waits_and_the_last_writer_is_shown() {
    let mut world = world(json!({ "fallback": ["max"] }));
    make_conflict(&mut world);
    world.heal();
    world.drain_wires();
    assert!(id(&world, 0).is_some());
    world.partition(&[0], &[1]);
    world.partition(&[0, 1], &[2]);
    world.live(50);
    assert!((0..3).all(|node| id(&world, node).is_some() && world.get(node, "things/1")["f"] == 4));
    let status = world.replica(0).conflicts().of("things/1")[0].status;
    assert_eq!(status.name(), "no_quorum");
    world.heal();
    until_settled(&mut world);
    assert_eq!(world.get(0, "things/1")["f"], 9);
}

#[test]
fn a_vote_on_a_conflict_that_is_over_writes_nothing() {
    let mut world = world(json!({}));
    make_conflict(&mut world);
    world.heal();
    world.drain_wires();
    world.write(2, "things/1", Write::Edits(vec![Edit::Set { field: "f".into(), value: json!(7) }]));
    until_settled(&mut world);
    assert_eq!(world.get(0, "things/1")["f"], 7);
}

/// Lets 1 ms pass at a time. Disks and links take no time, so only a timer can delay a vote.
fn hurry(world: &mut TestCluster, ms: u64) {
    for _ in 0..ms {
        (0..3).for_each(|node| world.sync(node));
        world.drain_wires();
        world.advance_time(1);
    }
}

/// Writes conflicting values to each of these documents, and heals the partition.
fn make_conflicts(world: &mut TestCluster, writes: impl Iterator<Item = (String, [Json; 2])>) {
    world.partition(&[0], &[1, 2]);
    for (name, values) in writes {
        for (node, value) in values.into_iter().enumerate() {
            world.put(node, &name, json!({ "f": value }));
        }
    }
    world.heal();
    world.drain_wires();
}

#[test]
fn many_votes_wait_for_no_timer() {
    let due_us = |replica: &crate::engine::Replica| replica.votes.due_us(replica.conflicts(), replica.membership());
    let mut world = world(json!({ "fallback": ["max"] }));
    make_conflicts(&mut world, (0..300).map(|n| (format!("things/{n}"), [json!(n + 9), json!(4)])));
    assert!((0..3).any(|node| due_us(world.replica(node)) == 0), "the leader asks for a tick at once");
    hurry(&mut world, 90);
    for node in 0..3 {
        assert_eq!(world.replica(node).conflicts().undecided_len(), 0);
        assert!((0..300).all(|n| world.get(node, &format!("things/{n}"))["f"] == n + 9));
        assert_eq!(due_us(world.replica(node)), u64::MAX);
    }
}

#[test]
fn votes_without_nominations_do_not_starve_the_others() {
    let mut world = world(json!({ "fallback": ["max"] }));
    let values = |n| if n < 200 { [json!([1]), json!([2])] } else { [json!(9), json!(4)] };
    make_conflicts(&mut world, (0..220).map(|n| (format!("things/{n}"), values(n))));
    world.settle();
    assert_eq!(world.replica(0).conflicts().undecided_len(), 200);
    assert!((200..220).all(|n| world.get(2, &format!("things/{n}"))["f"] == 9));
}

/// The voters have 20 s. Then `fallback` decides.
fn timeout(fallback: &str) -> Json {
    let escalate = json!({ "to": "fallback", "after_ms": 20_000 });
    json!({ "definition": { "rules": [{ "name": "r", "resolver": "vote", "fallback": [fallback], "escalate": escalate }] } })
}

/// All nodes list the conflict between 9 and the later 4. Then each node is alone.
fn stalled_vote(fallback: &str) -> TestCluster {
    let mut world = world(json!({}));
    world.put(0, "policies/p", timeout(fallback));
    world.settle();
    make_conflict(&mut world);
    world.heal();
    world.drain_wires();
    world.partition(&[0], &[1]);
    world.partition(&[0, 1], &[2]);
    world
}

/// The status and the shown value. The list and a read must agree.
fn shown(world: &TestCluster, node: usize) -> (&'static str, Json) {
    let conflict = &world.replica(node).conflicts().of("things/1")[0];
    let value = &world.get(node, "things/1")["f"];
    assert_eq!(conflict.value.as_ref(), Some(value));
    (conflict.status.name(), value.clone())
}

#[test]
fn after_its_timeout_a_vote_ends_and_all_nodes_show_the_fallback() {
    let mut world = stalled_vote("max");
    world.run(19_000);
    assert!((0..3).all(|node| shown(&world, node) == ("no_quorum", json!(4))));
    let rule_changes = world.replica(0).schemas().rule_changes();
    world.run(4_000);
    assert!((0..3).all(|node| shown(&world, node) == ("settled", json!(9))));
    assert!(
        world.replica(0).schemas().rule_changes() > rule_changes,
        "whoever keeps a read of the document must read again"
    );
    assert_eq!(world.replica(0).audit().counts().took["max"].count(), 1);
    assert!((20_000_000..23_100_000).contains(&world.replica(0).audit().counts().took["max"].sum_us()));
    world.heal();
    world.settle();
    world.restart(1, None);
    world.settle();
    for node in 0..3 {
        let conflict = &world.replica(node).conflicts().of("things/1")[0];
        assert_eq!(shown(&world, node), ("settled", json!(9)));
        assert_eq!((conflict.resolver, conflict.escalated), (Some("max"), Some(To::Fallback)));
    }
}

#[test]
fn a_fallback_that_cannot_decide_says_why_and_the_vote_goes_on() {
    let mut world = stalled_vote("three_way");
    world.run(23_000);
    assert_eq!(shown(&world, 0), ("no_quorum", json!(4)));
    let cause = &world.replica(0).conflicts().of("things/1")[0].cause;
    assert!(cause.as_ref().is_some_and(|cause| cause.starts_with("three_way: ")), "{cause:?}");
}

#[test]
fn a_vote_on_the_other_side_replaces_the_fallback_and_the_audit_says_so() {
    let mut world = stalled_vote("max");
    world.run(3_000);
    // Only another policy makes the voters choose another value.
    (1..3).for_each(|node| world.put(node, "policies/p", timeout("min")));
    world.heal_but(&[(0, 1), (0, 2)]);
    world.run(20_000);
    assert_eq!((shown(&world, 0), id(&world, 1)), (("settled", json!(9)), None));
    world.heal();
    world.settle();
    assert!((0..3).all(|node| id(&world, node).is_none() && world.get(node, "things/1")["f"] == 4));
    assert_eq!(world.replica(0).audit().counts().records.get(&Kind::Overruled), Some(&1));
    assert_eq!(world.replica(1).audit().counts().took["vote"].count(), 1);
}

#[test]
fn an_escalation_that_a_catch_up_brings_counts_as_soon_as_readers_see_it() {
    let mut world = TestCluster::with_limits(5, Limits { visited_at_once: 16, ..Limits::default() });
    world.put(0, "policies/p", timeout("max"));
    world.put(0, "things/1", json!({ "f": 0 }));
    world.settle();
    // Two of five voters cannot decide.
    let from_majority = [(0, 2), (0, 3), (0, 4), (1, 2), (1, 3), (1, 4)];
    world.partition(&[0, 1], &[2, 3, 4]);
    make_conflict(&mut world);
    world.heal_but(&from_majority);
    world.run(2_000);
    world.partition(&[0], &[1]);
    // The wait of node 1 begins again, so it does not escalate by itself.
    world.run(15_000);
    world.restart(1, None);
    (0..300).for_each(|n| world.put(0, &format!("alpha/{n}"), json!({ "n": n })));
    world.run(8_000);
    assert_eq!((shown(&world, 0).1, shown(&world, 1).1), (json!(9), json!(4)));

    let note = format!("conflicts/{}", id(&world, 1).unwrap());
    world.heal_but(&from_majority);
    let deadline_ms = world.now.mono_ms() + 10_000;
    while world.get(1, &note) != world.get(0, &note) {
        assert!(world.now.mono_ms() < deadline_ms, "the escalation did not arrive");
        world.drain_wires();
        world.advance_time(1);
    }
    assert!(world.replica(1).state().join_stage().is_some());
    assert_eq!(world.get(1, "things/1")["f"], 9);
}

//! Tests of fields that a quorum decides.

use serde_json::{Value as Json, json};

use super::acquire_briefly;
use crate::crdt::Value;
use crate::document::{Edit, PlanError, Write};
use crate::engine::AwaitedDurability;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::samples::acquire;
use crate::engine::paxos::{FieldsChange, FieldsOutcome, QuorumError, QuorumReply, QuorumRequest, QuorumRequestId};
use crate::engine::test_cluster::TestCluster;
use crate::engine::write::WriteError;

const VM: &str = "vms/7";

/// Three nodes, and a document with a decided field.
fn world() -> TestCluster {
    let mut world = TestCluster::new(3);
    world.put(0, "schemas/vms", json!({ "definition": { "fields": { "host": { "type": "quorum" } } } }));
    world.put(0, VM, json!({ "cores": 2 }));
    world.settle();
    world
}

fn set(request: u128, host: &str) -> FieldsChange {
    let value = Some(Value::encode_json(&json!(host)));
    FieldsChange { set: vec![("host".to_owned(), value)], ..FieldsChange::read(RequestId(request)) }
}

fn if_host(host: Option<&str>, change: FieldsChange) -> FieldsChange {
    FieldsChange { tests: vec![("host".to_owned(), host.map(|host| Value::encode_json(&json!(host))))], ..change }
}

impl TestCluster {
    fn ask_fields(&mut self, node: usize, change: FieldsChange) -> QuorumRequestId {
        self.ask(node, VM, QuorumRequest::Fields(change))
    }

    fn outcome(&mut self, node: usize, change: FieldsChange) -> FieldsOutcome {
        self.decide(node, VM, change, &[]).outcome
    }

    fn host(&self, node: usize) -> Json {
        self.get(node, VM)["host"].clone()
    }
}

#[test]
fn a_decision_is_visible_at_once_on_the_asking_node_and_later_everywhere() {
    let mut world = world();
    let decided = world.decide(1, VM, set(1, "ash"), &[]);
    assert_eq!((decided.outcome, decided.register.fields.version), (FieldsOutcome::Done, 1));
    assert_eq!(world.host(1), "ash");
    world.settle();
    assert!((0..3).all(|node| world.host(node) == "ash"));
    // Two nodes read "ash" and want to change it. Only one succeeds.
    let first = world.ask_fields(0, if_host(Some("ash"), set(2, "oak")));
    let second = world.ask_fields(2, if_host(Some("ash"), set(3, "elm")));
    world.settle();
    let answer = [(0, first), (2, second)].map(|(node, id)| match world.answer(node, id) {
        Some(Ok(QuorumReply::Fields(verdict))) => verdict.outcome,
        answer => panic!("{answer:?}"),
    });
    assert!(
        answer.contains(&FieldsOutcome::Done) && answer.contains(&FieldsOutcome::Differs("host".into())),
        "{answer:?}"
    );
    let host = world.host(0);
    assert!(host != "ash" && (1..3).all(|node| world.host(node) == host));
    // There are no siblings.
    assert_eq!(world.replica(0).view(VM).unwrap().siblings.len(), 0);
}

#[test]
fn a_node_decides_again_after_others_decided_often() {
    let mut world = world();
    assert_eq!(world.outcome(0, set(1, "ash")), FieldsOutcome::Done);
    for n in 2..30 {
        assert_eq!(world.outcome(1, set(n, &format!("h{n}"))), FieldsOutcome::Done);
    }
    // Node 0 got a promise with its first decision. The later ballots of node 1 made this promise invalid.
    assert_eq!(world.outcome(0, set(30, "oak")), FieldsOutcome::Done);
}

#[test]
fn a_plain_write_cannot_change_a_decided_field() {
    let mut world = world();
    world.outcome(0, set(1, "ash"));
    let address = crate::document::Address::parse(VM).unwrap();
    let mut write =
        |write: Write| world.nodes[0].replica.write(&[(address.clone(), write)], AwaitedDurability::Here, world.now);
    let set = |value: Json| Write::Edits(vec![Edit::Set { field: "host".into(), value }]);
    let unset = Write::Edits(vec![Edit::Unset { field: "host".into() }]);
    let put = |fields: Json| Write::Put(fields.as_object().unwrap().clone());
    for refused in [set(json!("oak")), set(json!("ash")), unset, put(json!({ "host": "oak" }))] {
        let error = write(refused.clone()).unwrap_err();
        let by_ballot =
            matches!(&error, WriteError::Plan { cause: PlanError::ByBallot { field }, .. } if field == "host");
        assert!(by_ballot, "{refused:?}: {error}");
    }
    // A client may send back the value that it read. A write without the field leaves it unchanged.
    write(put(json!({ "host": "ash", "cores": 4 }))).unwrap();
    write(put(json!({ "cores": 8 }))).unwrap();
    world.settle();
    assert_eq!(world.get(2, VM), json!({ "cores": 8, "host": "ash" }));
}

#[test]
fn the_minority_decides_nothing_and_adopts_the_decisions_of_the_majority() {
    let mut world = world();
    world.outcome(0, set(1, "ash"));
    world.settle();
    world.partition(&[0], &[1, 2]);
    let answer = world.until_answered(0, VM, QuorumRequest::Fields(set(2, "oak")), &[]);
    assert_eq!(answer, Err(QuorumError::NoQuorum { reached: 1, voters: 3 }));
    assert_eq!(world.outcome(1, set(3, "elm")), FieldsOutcome::Done);
    world.edit(0, VM, Edit::Set { field: "cores".into(), value: json!(9) });
    assert_eq!((world.host(0), world.host(1)), (json!("ash"), json!("elm")));
    world.heal();
    world.settle();
    assert_eq!(world.get(0, VM), json!({ "cores": 9, "host": "elm" }));
    assert_eq!(world.get(2, VM), world.get(0, VM));
}

#[test]
fn a_decision_needs_the_token_while_the_document_is_locked() {
    let mut world = world();
    let taken = world.decide(0, VM, FieldsChange { take: Some(acquire_briefly(1)), ..set(1, "ash") }, &[]);
    assert_eq!((taken.outcome, taken.register.lock.token), (FieldsOutcome::Done, 1));
    assert_eq!(world.outcome(1, set(2, "oak")), FieldsOutcome::Held);
    assert_eq!(world.outcome(1, FieldsChange { token: Some(7), ..set(3, "oak") }), FieldsOutcome::NotHolder);
    assert_eq!(world.outcome(1, FieldsChange { token: Some(1), ..set(4, "oak") }), FieldsOutcome::Done);
    // Another node waits until the lease ends. The next holder makes the old token invalid.
    assert_eq!(world.outcome(2, FieldsChange { take: Some(acquire(2)), ..set(5, "elm") }), FieldsOutcome::Held);
    world.live(25);
    assert_eq!(world.outcome(2, FieldsChange { take: Some(acquire(2)), ..set(6, "elm") }), FieldsOutcome::Done);
    assert_eq!(world.outcome(0, FieldsChange { token: Some(1), ..set(7, "late") }), FieldsOutcome::NotHolder);
    world.settle();
    assert!((0..3).all(|node| world.host(node) == "elm"));
}

#[test]
fn a_voter_publishes_a_decision_if_the_asking_node_dies() {
    let mut world = world();
    world.outcome(0, set(1, "ash"));
    world.settle();
    let asked = world.ask_fields(1, set(2, "oak"));
    // A majority accepts. The node that asked dies before it gets the answers.
    while ![0, 2].iter().any(|node| accepted(&world, *node) == 2) {
        let pair = *world.wires.iter().find(|(_, wire)| !wire.is_empty()).expect("on its way").0;
        world.deliver(pair.0, pair.1);
    }
    assert_eq!(accepted(&world, 1), 2);
    assert_eq!(world.answer(1, asked), None);
    world.restart(1, None);
    assert_eq!(world.host(0), "ash", "the decision is not published yet");
    let mut waited_ms = 0;
    while world.host(0) != "oak" {
        world.drain_wires();
        world.advance_time(100);
        waited_ms += 100;
        assert!(waited_ms < 10_000);
    }
    world.settle();
    assert!((0..3).all(|node| world.host(node) == "oak"));
}

fn accepted(world: &TestCluster, node: usize) -> u64 {
    world.replica(node).consensus().acceptor().document_register(VM).map_or(0, |guard| guard.fields.version)
}

#[test]
fn decided_fields_survive_the_deletion_of_their_document() {
    let mut world = world();
    world.outcome(0, set(1, "ash"));
    world.write(0, VM, Write::Delete);
    world.settle();
    assert_eq!(world.get(1, VM), Json::Null);
    world.put(1, VM, json!({ "cores": 1 }));
    world.settle();
    assert_eq!(world.host(1), Json::Null, "nobody asked yet");
    assert_eq!(world.outcome(2, FieldsChange::read(RequestId(9))), FieldsOutcome::Done);
    world.settle();
    assert_eq!(world.host(1), "ash", "the register kept the decided value");
}

#[test]
fn requests_that_yield_leave_a_register_to_one_of_them_after_half_a_round_trip() {
    let mut world = world();
    let asked = [0, 1, 2].map(|node| {
        let change = FieldsChange { yields: true, take: Some(acquire(node as u128)), ..set(1 + node as u128, "ash") };
        (node, world.ask(node, VM, QuorumRequest::Fields(change)))
    });
    world.hop();
    let (yielded, running): (Vec<_>, Vec<_>) =
        asked.into_iter().partition(|(node, id)| world.answer(*node, *id) == Some(Err(QuorumError::Busy)));
    let [(winner, id)] = running[..] else { panic!("{running:?}") };
    let rivals = |world: &TestCluster| {
        let rivals = yielded.iter().map(|(node, _)| world.replica(*node).rival_for(VM).unwrap());
        Vec::from_iter(rivals.map(|rival| (rival.node, rival.has_won)))
    };
    assert_eq!(rivals(&world), [(world.id(winner), false); 2]);

    world.hop();
    world.hop();
    assert_eq!(rivals(&world), [(world.id(winner), true); 2]);
    world.hop();
    assert!(matches!(world.answer(winner, id), Some(Ok(QuorumReply::Fields(it))) if it.outcome == FieldsOutcome::Done));
    world.settle();
    assert_eq!(rivals(&world), [(world.id(winner), false); 2], "the document shows the decision");
}

#[test]
fn a_request_that_a_voter_may_have_accepted_no_longer_yields() {
    let mut world = world();
    let id = world.ask(0, VM, QuorumRequest::Fields(FieldsChange { yields: true, ..set(1, "ash") }));
    world.hop();
    world.hop();
    world.ask(1, VM, QuorumRequest::Fields(FieldsChange::read(RequestId(0))));
    world.deliver(1, 0);
    world.deliver(1, 2);
    world.live(20);
    assert!(matches!(world.answer(0, id), Some(Ok(QuorumReply::Fields(it))) if it.outcome == FieldsOutcome::Done));
}

//! Tests of a catch-up that node 1 joins in many slices. Each test looks at the node between them.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde_json::{Value as Json, json};

use crate::document::{Address, Edit, Write};
use crate::engine::checkpoint::CheckpointError;
use crate::engine::members::fence::{self, Fence, FenceState};
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::{FieldsChange, FieldsOutcome, QuorumReply};
use crate::engine::state::{JoinStage, State};
use crate::engine::test_cluster::{TestCluster, load_with};
use crate::engine::{Event, Limits};

const SIZE: usize = 30;

fn name(n: usize) -> String {
    format!("things/{n:03}")
}

/// The first three parts of the documents exist before the partition. Node 0 then deletes the first part, changes the
/// second, and creates a fourth. It has dropped its tombstones if `is_below_floor` is true.
fn partitioned(nodes: usize, is_below_floor: bool) -> TestCluster {
    let mut world = TestCluster::with_limits(nodes, Limits { visited_at_once: 16, ..Limits::default() });
    (0..3 * SIZE).for_each(|n| world.put(0, &name(n), json!({ "v": "old" })));
    world.run(60_000);
    world.partition(&[1], &Vec::from_iter((0..nodes).filter(|node| *node != 1)));
    (0..SIZE).for_each(|n| world.write(0, &name(n), Write::Delete));
    (SIZE..2 * SIZE).chain(3 * SIZE..4 * SIZE).for_each(|n| world.put(0, &name(n), json!({ "v": "new" })));
    world.run(5_000);
    if is_below_floor {
        let clock = world.replica(0).state().clock().clone();
        world.nodes[0].replica.state.raise_floor(&clock);
    }
    world
}

fn before_heal() -> BTreeMap<String, Json> {
    (0..3 * SIZE).map(|n| (name(n), json!({ "v": "old" }))).collect()
}

fn after_heal() -> BTreeMap<String, Json> {
    let value = |n| if n / SIZE == 2 { "old" } else { "new" };
    (SIZE..4 * SIZE).map(|n| (name(n), json!({ "v": value(n) }))).collect()
}

impl TestCluster {
    fn join_stage(&self) -> Option<JoinStage> {
        self.replica(1).state().join_stage()
    }

    fn next_slice(&mut self) {
        self.drain_wires();
        self.advance_time(1);
    }

    /// Heals the partition, and returns when the join is in this stage.
    fn heal_until(&mut self, stage: JoinStage) {
        self.heal();
        for _ in 0..10_000 {
            if self.join_stage() == Some(stage) {
                return;
            }
            self.next_slice();
        }
        panic!("the join did not reach {stage:?}");
    }

    /// The documents that a list returns. Reads by name and the count must agree with it.
    fn things(&self) -> BTreeMap<String, Json> {
        let state = self.replica(1).state();
        let listed = BTreeMap::from_iter(state.visible_in("things").map(|(it, _)| (it.to_string(), self.get(1, it))));
        for name in (0..5 * SIZE).map(name) {
            assert_eq!(state.is_visible(&name), listed.contains_key(&name), "{name}");
            assert_eq!(&self.get(1, &name), listed.get(&name).unwrap_or(&Json::Null), "{name}");
        }
        assert!(state.collections().any(|count| count == ("things", listed.len())));
        listed
    }

    /// The state with which node 1 would start after a crash.
    fn state_on_disk(&self) -> State {
        load_with(&self.nodes[1].disk, &self.nodes[1].log).unwrap().state
    }
}

#[test]
fn readers_see_nothing_of_a_join_and_then_all_of_it() {
    for is_below_floor in [false, true] {
        let mut world = partitioned(2, is_below_floor);
        world.heal_until(JoinStage::Hidden);
        world.nodes[1].events.clear();
        let before = world.replica(1).state().digests();
        let mut slices = 0;
        while world.join_stage() == Some(JoinStage::Hidden) {
            assert_eq!((world.things(), world.replica(1).state().digests()), (before_heal(), before));
            assert!(!world.nodes[1].events.iter().any(|event| matches!(event, Event::Changed(_))));
            world.next_slice();
            slices += 1;
        }
        assert!(slices > 10, "{slices} slices");
        let told = world.nodes[1].events.iter().filter_map(|event| match event {
            Event::Changed(names) => Some(names.iter().filter(|it| it.starts_with("things/")).map(|it| it.to_string())),
            _ => None,
        });
        assert_eq!(Vec::from_iter(told.flatten()), Vec::from_iter((0..2 * SIZE).chain(3 * SIZE..4 * SIZE).map(name)));
        while world.join_stage().is_some() {
            assert_eq!(world.things(), after_heal());
            world.next_slice();
        }
        world.run(60_000);
        assert!(world.has_converged());
        assert_eq!(world.replica(1).state().collection("things").count(), 3 * SIZE);
    }
}

#[test]
fn writes_are_read_and_committed_between_the_slices_and_survive_the_join() {
    for is_below_floor in [false, true] {
        let mut world = partitioned(2, is_below_floor);
        world.heal_until(JoinStage::Hidden);
        let mut shown = before_heal();
        let mut healed = after_heal();
        // The join has passed some of these documents when they are written, and comes to the others later.
        for n in [SIZE, 2 * SIZE - 1, 2 * SIZE, 3 * SIZE - 1].into_iter().chain(SIZE + 1..SIZE + 9) {
            world.edit(1, &name(n), Edit::Set { field: "w".into(), value: json!(n) });
            shown.get_mut(&name(n)).unwrap()["w"] = json!(n);
            healed.get_mut(&name(n)).unwrap()["w"] = json!(n);
            world.next_slice();
        }
        world.write(1, &name(2 * SIZE + 1), Write::Delete);
        world.put(1, &name(4 * SIZE), json!({ "v": "own" }));
        for documents in [&mut shown, &mut healed] {
            documents.remove(&name(2 * SIZE + 1));
            documents.insert(name(4 * SIZE), json!({ "v": "own" }));
        }
        assert_eq!(world.join_stage(), Some(JoinStage::Hidden));
        while world.join_stage() == Some(JoinStage::Hidden) {
            assert_eq!(world.things(), shown);
            let state = world.replica(1).state();
            assert_eq!(world.replica(1).disk().durable(), state.clock());
            assert_eq!(
                (world.state_on_disk().digests(), world.state_on_disk().counts()),
                (state.digests(), state.counts())
            );
            world.next_slice();
        }
        assert_eq!(world.things(), healed);
        world.run(10_000);
        assert!(world.has_converged());
        assert_eq!(world.state_on_disk().digests(), world.replica(0).state().digests());
    }
}

#[test]
fn a_voter_answers_in_both_stages_and_a_crash_loses_only_the_join() {
    for stage in [JoinStage::Hidden, JoinStage::Revealed] {
        let mut world = partitioned(3, false);
        world.put(0, "decided/a", json!({}));
        world.heal_until(stage);
        // Node 2 is deaf, so the quorum needs node 1. No time passes, so the join stands still.
        let change = FieldsChange { set: vec![("f".to_owned(), None)], ..FieldsChange::read(RequestId(1)) };
        let asked = world.nodes[0].replica.propose_fields_change("decided/a", change, world.now);
        world.carry_out(0);
        world.drain_but(&[2]);
        let is_done = |event: &Event| match event {
            Event::Answered { id, outcome } if *id == asked => {
                matches!(outcome.as_ref(), Ok(QuorumReply::Fields(verdict)) if verdict.outcome == FieldsOutcome::Done)
            }
            _ => false,
        };
        assert!(world.nodes[0].events.iter().any(is_done), "{stage:?}");
        assert_eq!(world.join_stage(), Some(stage));
        let votes = world.replica(1).consensus().written_votes();
        world.restart(1, None);
        assert_eq!(world.things(), before_heal());
        assert!(votes > 0 && world.replica(1).consensus().is_voter(&world.id(1)));
        world.run(60_000);
        assert_eq!(world.things(), after_heal());
    }
}

#[test]
fn a_document_is_not_listed_as_expired_while_its_mark_is_hidden() {
    let mut world = partitioned(2, false);
    let expired = [Address::parse(&name(2 * SIZE)).unwrap()];
    world.nodes[0].replica.expire(&expired, world.now).unwrap();
    world.carry_out(0);
    world.heal_until(JoinStage::Hidden);
    let listed = |world: &TestCluster| world.replica(1).state().expiring_from(Bound::Unbounded).count();
    while world.join_stage() == Some(JoinStage::Hidden) {
        assert_eq!(listed(&world), 0);
        world.next_slice();
    }
    assert_eq!(listed(&world), 1);
}

#[test]
fn a_half_joined_state_is_given_to_nobody() {
    for stage in [JoinStage::Hidden, JoinStage::Revealed] {
        let mut world = partitioned(2, false);
        world.heal_until(stage);
        let serves = world.replica(1).statistics().serves;
        let peer = world.id(1);
        world.nodes[0].replica.with_sync(world.now, |sync, cx| sync.queue_pull(peer, cx));
        let commit = world.nodes[1].replica.flush_store(world.now);
        (0..2).for_each(|node| world.carry_out(node));
        world.drain_wires();
        assert_eq!(world.replica(1).statistics().serves, serves);
        assert!(!world.replica(1).disk().is_flushed(commit));
        assert_eq!(world.nodes[1].replica.checkpoint(None, None, world.now).err(), Some(CheckpointError::Joining));
        world.run(60_000);
        assert!(world.replica(1).statistics().serves > serves && world.replica(1).disk().is_flushed(commit));
    }
}

#[test]
fn the_batches_of_peers_wait_for_the_join_and_need_no_second_catch_up() {
    let mut world = partitioned(2, false);
    world.heal_until(JoinStage::Hidden);
    let cells = |world: &TestCluster| world.replica(1).statistics().cells_pulled;
    for _ in 0..10 {
        world.incr(0, "counters/a", 1);
        world.next_slice();
    }
    assert_eq!(world.get(1, "counters/a"), Json::Null);
    while world.join_stage().is_some() {
        world.next_slice();
    }
    let joined = cells(&world);
    (0..10).for_each(|_| world.next_slice());
    assert_eq!((world.get(1, "counters/a"), cells(&world)), (json!({ "n": 10 }), joined));
}

#[test]
fn a_fence_on_the_sender_takes_effect_with_the_join_and_not_before() {
    let mut world = partitioned(2, false);
    world.heal_until(JoinStage::Hidden);
    let sender = world.replica(0).id();
    let slot = world.replica(1).state().replica_table().slot(&sender).unwrap();
    let seq = world.replica(1).state().clock().get(slot);
    let replica = sender.to_string();
    let fence = Fence {
        replica,
        version: 1,
        seq,
        state: FenceState::Fenced,
        by: "ann".into(),
        reason: String::new(),
        at_ms: 0,
    };
    let name = fence::address(&sender).unwrap();
    world.put(1, name.as_str(), json!({ "node": sender.node.to_string() }));
    let change = fence::change(RequestId(1), None, &fence);
    assert_eq!(world.decide(1, name.as_str(), change, &[]).outcome, FieldsOutcome::Done);
    assert_eq!(world.join_stage(), Some(JoinStage::Hidden));
    while world.join_stage() == Some(JoinStage::Hidden) {
        assert_eq!(world.replica(1).fences().get(slot), None);
        world.next_slice();
    }
    assert_eq!(world.replica(1).fences().get(slot), Some(&fence));
    assert_eq!(world.things(), after_heal());
}

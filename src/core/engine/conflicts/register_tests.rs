//! Tests that a check of some registers gives the same results as a check of their whole document.

use proptest::prelude::*;
use serde_json::{Value as Json, json};

use crate::conflict::Status;
use crate::conflict::detect::COUNTED_REGISTERS_MAX;
use crate::document::{Address, Edit, Write};
use crate::engine::test_cluster::TestCluster;
use crate::engine::{AwaitedDurability, Input, Limits};
use crate::history::ledger::LedgerOutcome;

const NAME: &str = "inventory/1";

fn set_key(key: usize, value: Json) -> Edit {
    Edit::SetKey { field: "seen_by".into(), key: format!("device-{key:04}"), value }
}

/// Both sides of a partition write `keys` keys of one map. Node 1 writes last. No tick has followed the heal yet.
fn heal_large_map(keys: usize) -> TestCluster {
    let mut world = TestCluster::new(2);
    world.put(0, NAME, json!({ "site": "north" }));
    world.settle();
    world.partition(&[0], &[1]);
    for node in 0..2 {
        world.advance_time(10);
        world.write(node, NAME, Write::Edits((0..keys).map(|key| set_key(key, json!(node))).collect()));
    }
    world.heal();
    world.drain_wires();
    world
}

#[track_caller]
fn assert_list_follows_from_state(world: &TestCluster, node: usize) {
    let replica = world.replica(node);
    let listed = replica.conflicts().of(NAME);
    assert_eq!(listed, replica.documents().detect_conflicts(NAME));
    assert_eq!(listed.len(), replica.conflicts().iter_after(None).count());
    let uncached = replica.state().document(NAME).and_then(|it| replica.documents().view_uncached(NAME, it));
    assert_eq!(replica.view(NAME), uncached);
    // The ledger has only those versions of a JSON value that have lost a change.
    for conflict in listed.iter().filter(|conflict| conflict.resolver != Some("json")) {
        let Some(field) = &conflict.field else { continue };
        assert!(conflict.siblings.iter().all(|it| replica.conflicts().ledger().contains(&it.dot, field)), "{field}");
    }
}

#[test]
fn the_conflicts_of_a_large_map_are_found_in_portions_while_clients_write_it() {
    const KEYS: usize = 1_000;
    let mut world = heal_large_map(KEYS);
    let portion = Limits::default().checked_at_once;
    let detected = |world: &TestCluster| world.replica(0).statistics().conflicts_detected as usize;
    assert!((1..=2 * portion).contains(&detected(&world)), "{} conflicts at once", detected(&world));
    assert_eq!(world.get(0, NAME)["seen_by"]["device-0999"], 1, "a read does not wait for the check");
    world.edit(0, NAME, set_key(KEYS - 1, json!("later")));
    while world.replica(0).conflicts().is_behind() {
        let before = detected(&world);
        world.input(0, Input::Tick);
        assert!(detected(&world) - before <= portion);
    }
    assert_list_follows_from_state(&world, 0);
    let conflicts = world.replica(0).conflicts();
    assert_eq!(conflicts.with_status(Status::Open, None).count(), KEYS - 1);
    let ledger = conflicts.ledger();
    let overruled = ledger.iter().filter(|(_, entry)| ledger.outcome(entry).0 == LedgerOutcome::Overruled);
    assert_eq!(Vec::from_iter(overruled.map(|(_, entry)| entry.value.as_str())), ["0"; KEYS]);
}

#[test]
fn the_scores_of_a_map_fall_as_its_conflicts_end() {
    const KEYS: usize = COUNTED_REGISTERS_MAX + 3;
    let mut world = heal_large_map(KEYS);
    world.settle();
    for ended in 0..KEYS {
        let left = KEYS - ended;
        let score = 2 + 3 * (left.min(COUNTED_REGISTERS_MAX) as u32 - 1);
        let status = if left > 8 { Status::Open } else { Status::Settled };
        let listed = world.replica(0).conflicts().of(NAME);
        assert_eq!(Vec::from_iter(listed.iter().map(|it| (it.score, it.status))), vec![(score, status); left]);
        world.edit(0, NAME, set_key(ended, json!("later")));
    }
    assert_eq!(world.replica(0).conflicts().iter().count(), 0);
}

#[derive(Clone, Debug)]
enum StoryStep {
    Write(usize, Write),
    Cut,
    Heal,
    Wait,
    Restart(usize),
    Policy(&'static str),
}

fn any_write() -> impl Strategy<Value = Write> {
    // `a-` sorts between `a` and the keys of `a`. The path of `a.b` needs quotes.
    let field = || prop::sample::select(&["a", "a-", "a.b", "json"][..]).prop_map(str::to_owned);
    let key = || prop::sample::select(&["", "b", "c"][..]).prop_map(str::to_owned);
    let values = [json!(1), json!(2), json!("x"), json!([1]), json!({ "b": 1 }), json!({ "b": { "c": 2 }, "c": 3 })];
    let value = || prop::sample::select(values.to_vec());
    let edit = prop_oneof![
        2 => (field(), value()).prop_map(|(field, value)| Edit::Set { field, value }),
        4 => (field(), key(), value()).prop_map(|(field, key, value)| Edit::SetKey { field, key, value }),
        1 => (field(), key()).prop_map(|(field, key)| Edit::UnsetKey { field, key }),
        1 => (field(), key()).prop_map(|(field, key)| Edit::IncrKey { field, key, by: 1 }),
        1 => field().prop_map(|field| Edit::Unset { field }),
        1 => field().prop_map(|field| Edit::Incr { field, by: 1 }),
        1 => (field(), value()).prop_map(|(field, value)| Edit::Add { field, value }),
    ];
    // The padding gives the document several pages.
    let put = |(field, value)| [(field, value), ("padding".to_owned(), json!("x".repeat(5_000)))].into_iter().collect();
    prop_oneof![
        12 => prop::collection::vec(edit, 1..4).prop_map(Write::Upsert),
        2 => (field(), value()).prop_map(put).prop_map(Write::Put),
        1 => Just(Write::Delete),
    ]
}

fn any_step() -> impl Strategy<Value = StoryStep> {
    prop_oneof![
        24 => (0..2usize, any_write()).prop_map(|(node, write)| StoryStep::Write(node, write)),
        6 => Just(StoryStep::Cut),
        4 => Just(StoryStep::Heal),
        2 => Just(StoryStep::Wait),
        1 => (0..2usize).prop_map(StoryStep::Restart),
        1 => prop::sample::select(&["max", "manual", "keep_all"][..]).prop_map(StoryStep::Policy),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn checks_of_a_few_registers_add_up_to_the_check_of_the_document(
        steps in prop::collection::vec(any_step(), 1..40),
        checked_at_once in 1..4usize,
    ) {
        let limits = Limits { flush_ms: 0, visited_at_once: usize::MAX, checked_at_once, ..Limits::default() };
        let mut world = TestCluster::with_limits(2, limits);
        world.put(0, "schemas/inventory", json!({ "definition": { "fields": { "json": { "type": "json" } } } }));
        world.put(0, NAME, json!({ "padding": "x".repeat(5_000) }));
        world.run(500);
        world.partition(&[0], &[1]);
        for step in steps.into_iter().chain([StoryStep::Heal, StoryStep::Wait]) {
            match step {
                StoryStep::Write(node, write) => {
                    // Some edits do not fit the type of their field.
                    let writes = [(Address::parse(NAME).unwrap(), write)];
                    _ = world.nodes[node].replica.write(&writes, AwaitedDurability::Here, world.now);
                    world.carry_out(node);
                }
                StoryStep::Cut => world.partition(&[0], &[1]),
                StoryStep::Heal => {
                    world.heal();
                    world.drain_wires();
                }
                StoryStep::Wait => world.run(2_500),
                StoryStep::Restart(node) => world.restart(node, None),
                StoryStep::Policy(resolver) => {
                    let rules = json!([{ "name": "r", "resolver": resolver }]);
                    world.put(0, "policies/p", json!({ "definition": { "rules": rules } }));
                }
            }
            for node in (0..2).filter(|node| !world.replica(*node).conflicts().is_behind()) {
                assert_list_follows_from_state(&world, node);
            }
        }
        prop_assert!(world.has_converged() && !world.replica(0).conflicts().is_behind());
    }
}

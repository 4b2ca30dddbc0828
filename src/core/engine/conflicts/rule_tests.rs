//! Tests that a wrong or slow rule stays small.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::conflict::Conflict;
use crate::document::Write;
use crate::engine::test_cluster::TestCluster;

/// With 64 rules, each lists this many documents.
const PLACES: usize = 64;

fn name(n: usize) -> String {
    format!("items/{n:03}")
}

fn declare(world: &mut TestCluster, rules: Json) {
    world.put(0, "schemas/items", json!({ "definition": { "rules": rules } }));
}

/// Checks the list of a node against the documents that break a rule.
#[track_caller]
fn assert_lists(world: &TestCluster, node: usize, rule: &str, breaking: &BTreeSet<String>) {
    let conflicts = world.replica(node).conflicts();
    let is_of_rule = |conflict: &Conflict| conflict.rule.as_deref() == Some(rule);
    let within = conflicts.in_single_documents().map(|listed| listed.unpack());
    let listed = Vec::from_iter(within.filter(is_of_rule).map(|conflict| conflict.document));
    assert_eq!(listed, Vec::from_iter(breaking.iter().take(PLACES).cloned()));
    let number = |conflict: Conflict| conflict.cause.as_ref().unwrap().split(' ').next().unwrap().parse().unwrap();
    let summaries = conflicts.overflow_summaries().map(|listed| listed.unpack());
    let counted: Vec<usize> = summaries.filter(is_of_rule).map(number).collect();
    assert_eq!(counted, Vec::from_iter(breaking.len().checked_sub(PLACES).filter(|further| *further > 0)));
    assert_eq!(conflicts.undecided_len(), conflicts.iter().count());
}

#[test]
fn each_node_lists_the_first_documents_that_break_a_rule_and_counts_the_others() {
    let mut world = TestCluster::new(2);
    let rule = |n: usize| json!({ "name": format!("r{n}"), "check": format!("doc.breaks != {n}") });
    declare(&mut world, (0..64).map(rule).collect());
    let mut breaking = [BTreeSet::new(), BTreeSet::new()];
    let mut random = 1_usize;
    // The number of documents that break `r0` crosses the limit in both directions.
    for tenths in [9, 9, 5, 1, 1, 1, 9, 9] {
        for _ in 0..150 {
            random = random * 48_271 % 2_147_483_647;
            let name = name(random % 200);
            let breaks = usize::from(random / 200 % 10 >= tenths);
            breaking.iter_mut().for_each(|names| _ = names.remove(&name));
            if !(random / 2_000).is_multiple_of(8) {
                world.put(0, &name, json!({ "breaks": breaks }));
                breaking[breaks].insert(name);
            } else if world.replica(0).view(&name).is_some() {
                world.write(0, &name, Write::Delete);
            }
        }
        world.settle();
        for node in 0..2 {
            assert_lists(&world, node, "r0", &breaking[0]);
            assert_lists(&world, node, "r1", &breaking[1]);
        }
    }
    world.restart(1, None);
    world.settle();
    assert!(breaking[0].len() > PLACES && world.replica(0).conflicts().iter().eq(world.replica(1).conflicts().iter()));
    declare(&mut world, json!([]));
    world.settle();
    assert_eq!([0, 1].map(|node| world.replica(node).conflicts().iter().count()), [0, 0]);
}

/// One node with 100 documents. The rules use all the steps that a document may take.
fn with_slow_rules() -> TestCluster {
    let mut world = TestCluster::new(1);
    let numbers = json!(Vec::from_iter(0..40));
    let check = format!("{numbers}.all(a, {numbers}.all(b, a + b >= 0)) && doc.size < 0");
    declare(&mut world, (0..64).map(|n| json!({ "name": format!("r{n}"), "check": check })).collect());
    (0..100).for_each(|n| world.put(0, &name(n), json!({ "size": n })));
    world
}

fn checked(world: &TestCluster) -> usize {
    (0..100).filter(|n| !world.replica(0).conflicts().of(&name(*n)).is_empty()).count()
}

#[test]
fn slow_rules_hold_up_neither_writes_nor_a_start_nor_the_checks_of_other_collections() {
    let mut world = with_slow_rules();
    // Each document takes about 50 ms, and the collection gets an eighth of the time.
    assert!((1..=2).contains(&checked(&world)), "{}", checked(&world));
    // A late tick would look like a slow check.
    (0..100).for_each(|_| world.advance_time(10));
    assert!((3..=5).contains(&checked(&world)), "{}", checked(&world));
    world.sync(0);
    world.restart(0, None);
    assert!(checked(&world) <= 2 && world.replica(0).conflicts().is_behind());
    world.put(0, "vms/1", json!({ "running_on": ["a", "b"] }));
    assert_eq!(world.replica(0).conflicts().of("vms/1").len(), 1);
    declare(&mut world, json!([]));
    world.run(1_000);
    assert!(checked(&world) == 0 && !world.replica(0).conflicts().is_behind());
}

#[test]
fn slow_rules_get_an_eighth_of_the_time_also_on_a_slow_host() {
    let mut world = with_slow_rules();
    // Each check takes 500 ms instead of 50, so one follows every four seconds.
    let first = checked(&world);
    let end_us = world.now.mono_us + 20_000_000;
    let mut timed = 0;
    while world.now.mono_us < end_us {
        let has_checked = std::mem::replace(&mut timed, checked(&world)) < timed;
        world.advance_time(if has_checked { 500 } else { 10 });
    }
    assert!((4..=6).contains(&(checked(&world) - first)), "{first} + {}", checked(&world) - first);
}

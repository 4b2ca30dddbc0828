//! Tests that the list of conflicts matches the state.

use serde_json::{Value as Json, json};

use crate::conflict::Conflict;
use crate::document::{Edit, Patch, Revision, Schema, Write};
use crate::engine::test_cluster::TestCluster;
use crate::engine::{AwaitedDurability, Input, Limits};
use crate::history::ledger::LedgerOutcome;

/// Activates a policy on both nodes.
fn policy(world: &mut TestCluster, rules: Json) {
    world.put(0, "policies/p", json!({ "definition": { "rules": rules } }));
    world.settle();
}

/// Like [`heal_contested`], and waits until all conflicts are listed.
fn contested(world: &mut TestCluster, n: usize) {
    heal_contested(world, n);
    world.settle();
}

/// During a partition, both sides write the state of `n` VMs. The node that writes "running" writes last.
fn heal_contested(world: &mut TestCluster, n: usize) {
    let vm = |n: usize| format!("vms/{n}");
    world.partition(&[0], &[1]);
    (0..n).for_each(|n| world.put(0, &vm(n), json!({ "power_state": "stopped" })));
    world.advance_time(10);
    (0..n).for_each(|n| world.put(1, &vm(n), json!({ "power_state": "running" })));
    world.heal();
}

/// The values of a document in the ledger of node 0, in alphabetical order.
fn outcomes<'a>(world: &'a TestCluster, name: &str) -> Vec<(&'a str, LedgerOutcome)> {
    let ledger = world.replica(0).conflicts().ledger();
    let entries = ledger.iter().map(|(_, entry)| entry).filter(|entry| entry.document == name);
    let mut all = Vec::from_iter(entries.map(|entry| (entry.value.trim_matches('"'), ledger.outcome(entry).0)));
    all.sort_by_key(|(value, _)| *value);
    all
}

fn listed(world: &TestCluster, node: usize) -> Vec<Conflict> {
    world.replica(node).conflicts().iter().collect()
}

#[test]
fn nodes_list_the_same_conflicts_after_an_escalation_note_is_changed_or_deleted() {
    let mut world = TestCluster::new(2);
    let rule = json!({ "name": "r", "resolver": "manual", "escalate": { "to": "freeze", "after_ms": 0 } });
    policy(&mut world, json!([rule]));
    contested(&mut world, 1);
    (0..4).for_each(|_| world.settle());
    let id = world.replica(0).conflicts().of("vms/0")[0].id.clone();
    let frozen = |world: &TestCluster| [0, 1].map(|node| world.replica(node).conflicts().of("vms/0")[0].is_frozen());
    assert_eq!(frozen(&world), [true, true]);
    // The note is changed: it is no longer an escalation, and it names another document.
    world.set(1, &format!("conflicts/{id}"), "document", "vms/elsewhere");
    world.set(1, &format!("conflicts/{id}"), "status", "void");
    world.settle();
    assert_eq!(listed(&world, 0), listed(&world, 1));
    world.write(1, &format!("conflicts/{id}"), Write::Delete);
    world.settle();
    // After a restart, the list depends only on the state.
    let before = listed(&world, 0);
    world.restart(0, None);
    assert_eq!(listed(&world, 0), before);
}

#[test]
fn a_map_key_with_two_types_is_still_a_conflict_after_a_restart() {
    let mut world = TestCluster::new(2);
    let set = |key: &str| Edit::SetKey { field: "m".into(), key: key.into(), value: json!("text") };
    world.put(0, "notes/n", json!({}));
    world.edit(0, "notes/n", set("a"));
    world.settle();
    world.partition(&[0], &[1]);
    world.edit(0, "notes/n", set("z"));
    world.edit(1, "notes/n", Edit::IncrKey { field: "m".into(), key: "z".into(), by: 1 });
    world.heal();
    world.settle();
    assert_eq!(listed(&world, 1).len(), 1);
    world.restart(0, None);
    assert_eq!(listed(&world, 0), listed(&world, 1));
}

#[test]
fn a_conflict_can_end_while_its_note_has_no_status() {
    let mut world = TestCluster::new(2);
    contested(&mut world, 1);
    let note = format!("conflicts/{}", listed(&world, 0)[0].id);
    world.set(0, &note, "document", "vms/0");
    world.set(0, "vms/0", "power_state", "paused");
    world.settle();
    assert_eq!(listed(&world, 1), []);
}

#[test]
fn a_new_policy_is_checked_in_portions_but_applies_to_reads_at_once() {
    let mut world = TestCluster::new(2);
    const MANY: usize = 1_000;
    contested(&mut world, MANY);
    // The first step lists only the first 300 documents.
    world.nodes[0].replica.config.limits.visited_at_once = 1_200;
    let priority = json!([{ "name": "r", "resolver": "priority", "order": ["stopped"] }]);
    assert_eq!(world.get(0, "vms/7"), json!({ "power_state": "running" }));
    let definition = json!({ "definition": { "rules": priority } }).as_object().unwrap().clone();
    let address = crate::document::Address::parse("policies/p").unwrap();
    let now = world.now;
    let replica = &mut world.nodes[0].replica;
    replica.write(&[(address, Write::Put(definition))], AwaitedDurability::Here, now).unwrap();
    assert!(replica.conflicts().is_behind(), "a thousand documents are not checked in one step");
    let by_policy = |replica: &crate::engine::Replica| {
        replica.conflicts().iter().filter(|conflict| conflict.policy.is_some()).count()
    };
    assert!(by_policy(replica) <= replica.config().limits.checked_at_once);
    for n in [0, 7, MANY - 1] {
        let view = replica.view(&format!("vms/{n}")).unwrap();
        assert_eq!(view.fields["power_state"], "stopped", "vms/{n} is settled by the policy, checked or not");
    }
    let ticks = (0..).take_while(|_| {
        replica.handle(Input::Tick, now);
        replica.conflicts().is_behind()
    });
    assert!(ticks.count() >= 2);
    assert_eq!(by_policy(replica), MANY);
}

#[test]
fn a_copy_of_a_document_is_read_with_the_kept_results_until_the_document_changes() {
    let mut world = TestCluster::new(2);
    contested(&mut world, 1);
    let state = world.replica(0).state();
    let copy = state.document("vms/0").unwrap().clone();
    assert!(state.is_checked("vms/0", &copy));
    world.set(0, "vms/0", "power_state", "paused");
    world.settle();
    assert!(!world.replica(0).state().is_checked("vms/0", &copy));
}

#[test]
fn a_waiting_document_is_checked_in_its_latest_state() {
    let mut world = TestCluster::new(2);
    contested(&mut world, 600);
    policy(&mut world, json!([{ "name": "r", "resolver": "manual" }]));
    world.set(0, "vms/599", "power_state", "paused");
    world.settle();
    assert!(world.replica(1).conflicts().of("vms/599").is_empty(), "the write replaces both siblings");
    assert_eq!(listed(&world, 0), listed(&world, 1));
    assert_eq!(listed(&world, 0).len(), 599);
}

#[test]
fn the_ledger_names_the_choice_of_the_resolver_also_for_documents_that_had_to_wait() {
    let mut world = TestCluster::new(2);
    policy(&mut world, json!([{ "name": "r", "resolver": "priority", "order": ["stopped"] }]));
    contested(&mut world, 600);
    let expected = [("running", LedgerOutcome::Overruled), ("stopped", LedgerOutcome::Stood)];
    (0..600).for_each(|n| assert_eq!(outcomes(&world, &format!("vms/{n}")), expected, "vms/{n}"));
}

#[test]
fn a_crash_during_a_heal_keeps_no_value_out_of_the_ledger_even_if_it_was_replaced() {
    for flush_ms in [0, 60_000] {
        let limits = Limits { flush_ms, visited_at_once: usize::MAX, ..Limits::default() };
        let mut world = TestCluster::with_limits(2, limits);
        heal_contested(&mut world, 600);
        world.drain_wires();
        assert!(world.replica(0).conflicts().is_waiting("vms/99") && outcomes(&world, "vms/99").is_empty());
        world.set(0, "vms/99", "power_state", "paused");
        world.write(0, "vms/98", Write::Delete);
        world.set(0, "vms/97", "note", "both values stay");
        world.restart(0, None);
        let expected = [("running", LedgerOutcome::Stood), ("stopped", LedgerOutcome::Overruled)];
        (0..600).for_each(|n| assert_eq!(outcomes(&world, &format!("vms/{n}")), expected, "vms/{n}, {flush_ms} ms"));
    }
}

#[test]
fn a_conflict_is_found_by_its_id_as_long_as_it_is_listed() {
    let mut world = TestCluster::new(2);
    contested(&mut world, 3);
    let conflicts = world.replica(0).conflicts();
    let ids: Vec<String> = conflicts.iter_after(None).map(|conflict| conflict.id()).collect();
    assert!(ids.len() == 3 && ids.is_sorted());
    assert_eq!(conflicts.iter_after(Some(&ids[0])).count(), 2);
    assert_eq!(["", &ids[0][..31], "g"].map(|after| conflicts.iter_after(Some(after)).count()), [3, 3, 0]);
    let [first] = &conflicts.of("vms/0")[..] else { panic!("one conflict") };
    assert_eq!(conflicts.get(&first.id).as_ref(), Some(first));
    let id = first.id.clone();
    world.set(0, "vms/0", "power_state", "running");
    world.settle();
    assert_eq!(world.replica(0).conflicts().get(&id), None);
    assert_eq!(world.replica(0).conflicts().iter_after(None).count(), 2);
}

#[test]
fn values_of_a_type_that_the_schema_does_not_declare_are_listed_beside_the_declared_one() {
    let mut world = TestCluster::new(3);
    world.put(0, "k/1", json!({ "f": 0, "o": 1 }));
    world.settle();
    let lww = json!({ "definition": { "fields": { "f": { "type": "lww" } } } });
    world.partition(&[0], &[1, 2]);
    world.partition(&[1], &[2]);
    world.put(0, "schemas/k", lww);
    world.set(0, "k/1", "f", 10);
    world.advance_time(10);
    world.set(1, "k/1", "f", 11);
    world.set(2, "k/1", "f", 12);
    world.heal();
    world.settle();
    assert_eq!(world.get(0, "k/1")["f"], 12, "the last writer wins, whatever type it wrote");
    let [conflict] = &world.replica(0).conflicts().of("k/1")[..] else { panic!("one conflict") };
    let values: Vec<_> = conflict.siblings.iter().map(|sibling| sibling.value.clone()).collect();
    assert_eq!((values, &conflict.value), (vec![json!(12), json!(11), json!(10)], &Some(json!(12))));
    assert!(conflict.cause.as_deref().is_some_and(|cause| cause.contains("lww")), "{:?}", conflict.cause);
    assert!((1..3).all(|node| listed(&world, node) == listed(&world, 0)));
    world.write(0, "schemas/k", Write::Delete);
    world.settle();
    assert_eq!(world.get(0, "k/1")["f"], 12, "without a schema the newest type shows");
    assert_eq!(listed(&world, 0).len(), 1);
    assert!((1..3).all(|node| listed(&world, node) == listed(&world, 0)));
}

#[test]
fn an_edit_of_a_removed_text_goes_to_the_ledger_and_equal_values_do_not() {
    let mut world = TestCluster::new(2);
    world.put(0, "schemas/notes", json!({ "definition": { "fields": { "body": { "type": "text" } } } }));
    world.put(0, "notes/1", json!({ "body": "old secret" }));
    world.settle();
    world.partition(&[0], &[1]);
    world.edit(0, "notes/1", Edit::Unset { field: "body".into() });
    world.put(0, "notes/1", json!({ "body": "new note" }));
    world.edit(1, "notes/1", Edit::Splice { field: "body".into(), at: 0, delete: 0, insert: "!".into() });
    (0..2).for_each(|node| world.put(node, "notes/2", json!({ "state": "open" })));
    world.heal();
    world.settle();
    for node in 0..2 {
        assert_eq!(world.get(node, "notes/1"), json!({ "body": "new note" }));
        let ledger = world.replica(node).conflicts().ledger().iter();
        let entries: Vec<_> = ledger.map(|(_, entry)| (entry.document.as_str(), entry.value.as_str())).collect();
        assert_eq!(entries, [("notes/1", "\"!old secret\"")]);
        assert_eq!(listed(&world, node), []);
    }
}

#[test]
fn equal_values_that_add_up_are_in_the_ledger_as_merged() {
    let mut world = TestCluster::new(2);
    let stock = json!({ "type": "contested", "resolver": "three_way", "merge": { "default": "sum_of_changes" } });
    world.put(0, "schemas/items", json!({ "definition": { "fields": { "stock": stock } } }));
    world.put(0, "items/1", json!({ "stock": 100 }));
    world.settle();
    world.partition(&[0], &[1]);
    (0..2).for_each(|node| world.set(node, "items/1", "stock", 99));
    world.heal();
    world.settle();
    assert_eq!(world.get(0, "items/1"), json!({ "stock": 98 }));
    let ledger = world.replica(0).conflicts().ledger();
    let entries: Vec<_> = ledger.iter().map(|(_, entry)| (entry.value.as_str(), ledger.outcome(entry).0)).collect();
    assert_eq!(entries, [("99", LedgerOutcome::Merged); 2]);
}

#[test]
fn a_document_that_is_too_large_for_one_write_can_be_put_back() {
    let mut world = TestCluster::new(1);
    let mut fields = serde_json::Map::new();
    for n in 0..17 {
        fields.insert(format!("f{n}"), "x".repeat(1_000_000).into());
        world.set(0, "files/1", &format!("f{n}"), fields[&format!("f{n}")].clone());
    }
    fields.insert("note".into(), "new".into());
    let put = [("files/1".parse().unwrap(), Write::Put(fields.clone()))];
    let written = world.nodes[0].replica.write(&put, crate::engine::AwaitedDurability::Here, world.now).unwrap();
    assert!(written.put_as_edit);
    assert!(world.get(0, "files/1") == Json::Object(fields));
}

#[test]
fn the_ledger_marks_the_hidden_value_of_a_json_field_as_overruled() {
    for values in [["aaa", "zzz"], ["zzz", "aaa"]] {
        let mut world = TestCluster::new(2);
        world.put(0, "schemas/c", json!({ "definition": { "fields": { "j": { "type": "json" } } } }));
        world.put(0, "c/1", json!({ "j": { "role": "dev" } }));
        world.settle();
        world.partition(&[0], &[1]);
        for (node, role) in values.into_iter().enumerate() {
            world.advance_time(10);
            world.set(node, "c/1", "j", json!({ "role": role }));
        }
        world.heal();
        world.settle();
        let lost = values.into_iter().find(|role| world.get(0, "c/1")["j"]["role"] != *role).unwrap();
        let ledger = world.replica(0).conflicts().ledger();
        let entries: Vec<_> = ledger.iter().map(|(_, entry)| (entry.value.clone(), ledger.outcome(entry).0)).collect();
        assert_eq!(entries, [(json!({ "role": lost }).to_string(), crate::history::ledger::LedgerOutcome::Overruled)]);
    }
}

#[test]
fn a_value_that_moves_during_a_check_is_not_seen_twice() {
    let mut world = TestCluster::with_limits(1, Limits { visited_at_once: 1, ..Limits::default() });
    world.put(0, "schemas/hosts", json!({ "definition": { "rules": [{ "name": "address", "exclusive": "ip" }] } }));
    world.run(3_000);
    (1..=4).for_each(|n| world.put(0, &format!("hosts/{n}"), json!({ "ip": n })));
    world.input(0, Input::Tick);
    assert!(world.replica(0).conflicts().pending_rule_check.is_some());
    world.put(0, "hosts/1", json!({ "ip": 5 }));
    world.put(0, "hosts/4", json!({ "ip": 1 }));
    world.run(3_000);
    assert_eq!(world.replica(0).statistics().conflicts_detected, 0);
    world.put(0, "hosts/2", json!({ "ip": 1 }));
    world.run(3_000);
    assert_eq!(Vec::from_iter(world.replica(0).conflicts().iter().flat_map(|it| it.others)), ["hosts/4"]);
}

#[test]
fn an_overdue_conflict_is_escalated_behind_thousands_that_still_wait() {
    let mut world = TestCluster::new(2);
    let rule = |field: &str, after_ms: u64| json!({ "name": field, "fields": [field], "resolver": "manual", "escalate": { "to": "freeze", "after_ms": after_ms } });
    world.put(0, "policies/p", json!({ "definition": { "rules": [rule("slow", 3_600_000), rule("fast", 5_000)] } }));
    world.settle();
    world.partition(&[0], &[1]);
    for (node, n) in (0..2).flat_map(|node| (0..2_520).map(move |n| (node, n))) {
        world.set(node, &format!("c/{n}"), if n < 20 { "fast" } else { "slow" }, node);
    }
    world.heal();
    world.run(20_000);
    let escalated = world.replica(0).conflicts().iter().filter(|conflict| conflict.escalated.is_some());
    assert_eq!(Vec::from_iter(escalated.map(|conflict| conflict.field.unwrap())), ["fast"; 20]);
}

fn patch_db(world: &mut TestCluster, node: usize, patch: Json) {
    let patch = Patch::Merge(json!({ "env": { "db": patch } }));
    let revision = Revision::new(patch, world.replica(node).view("apps/web"), &Schema::default(), false).unwrap();
    world.write(node, "apps/web", Write::Revision(revision));
}

/// The two nodes have `env.db`, and patch it during a partition. Node 1 is the later one.
fn patch_db_apart(world: &mut TestCluster, patches: [Json; 2]) {
    world.put(0, "apps/web", json!({ "env": { "db": { "host": "old", "port": 1 } } }));
    world.settle();
    world.partition(&[0], &[1]);
    for (node, patch) in patches.into_iter().enumerate() {
        patch_db(world, node, patch);
        world.advance_time(10);
    }
    world.heal();
    world.settle();
}

#[test]
fn a_conflict_inside_a_nested_object_is_listed_until_its_leaf_is_written() {
    let mut world = TestCluster::new(2);
    patch_db_apart(&mut world, [json!({ "host": "a", "port": 2 }), json!({ "host": "b" })]);
    let expected =
        [(r#"{"host":"a","port":2}"#, LedgerOutcome::Overruled), (r#"{"host":"b","port":2}"#, LedgerOutcome::Stood)];
    assert_eq!(outcomes(&world, "apps/web"), expected);
    world.restart(1, None);
    world.settle();
    assert_eq!(listed(&world, 0), listed(&world, 1));
    assert_eq!(Vec::from_iter(listed(&world, 1).into_iter().map(|it| it.field.unwrap())), ["env.db"]);
    patch_db(&mut world, 1, json!({ "host": "c" }));
    world.settle();
    assert!(listed(&world, 0).is_empty() && listed(&world, 1).is_empty());
}

#[test]
fn a_policy_chooses_among_complete_objects() {
    let mut world = TestCluster::new(2);
    policy(&mut world, json!([{ "name": "r", "resolver": "first_writer" }]));
    patch_db_apart(&mut world, [json!({ "host": "a" }), json!({ "host": "b", "port": 2 })]);
    assert_eq!(world.get(1, "apps/web")["env"]["db"], json!({ "host": "a", "port": 2 }));
}

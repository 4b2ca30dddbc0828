//! Tests the audit with a few replicas.

use serde_json::{Value as Json, json};

use crate::clock::NodeId;
use crate::document::{Edit, Write};
use crate::engine::fixture::Fixture;
use crate::engine::replica::lend;
use crate::engine::rows::persist::StoreTree;
use crate::engine::test_cluster::TestCluster;
use crate::engine::{AwaitedDurability, Limits};
use crate::history::audit::retention::AuditRetention;
use crate::history::audit::{AuditEntry, Kind, Query, Record};

pub(super) fn records(world: &TestCluster, node: usize, kinds: &[Kind]) -> Vec<Record> {
    let query = Query { kinds: kinds.to_vec(), ..Query::default() };
    world.replica(node).audit().page(&world.id(node), &query).unwrap().records
}

/// Creates a conflict that only a person can resolve. Each side of a partition writes a different host for the VM.
fn contested(world: &mut TestCluster) {
    let manual = json!({ "type": "contested", "resolver": "manual" });
    world.put(0, "schemas/vms", json!({ "definition": { "fields": { "place": manual } } }));
    world.put(0, "vms/1", json!({ "place": "h0" }));
    world.settle();
    world.partition(&[0], &[1]);
    world.set(0, "vms/1", "place", "h1");
    world.set(1, "vms/1", "place", "h2");
    world.heal();
    world.settle();
}

fn decide(world: &mut TestCluster, node: usize, status: &str) {
    let id = world.replica(node).conflicts().of("vms/1").first().map_or("c".to_owned(), |c| c.id.clone());
    let decision = json!({
        "status": status, "by": "alice", "reopened_by": "bob", "document": "vms/1", "field": "place", "value": "h1",
    });
    let decision = decision.as_object().unwrap().clone();
    let writes = [
        ("vms/1".to_owned(), Write::Edits(vec![Edit::Set { field: "place".into(), value: json!("h1") }])),
        (format!("conflicts/{id}"), Write::Put(decision)),
    ];
    let writes = writes.map(|(name, write)| (crate::document::Address::parse(&name).unwrap(), write));
    let now = world.now;
    world.nodes[node].replica.write(&writes, AwaitedDurability::Here, now).unwrap();
    world.settle();
}

#[test]
fn every_node_records_a_waiting_conflict_and_the_author_of_its_decision() {
    let mut world = TestCluster::new(2);
    contested(&mut world);
    let id = world.replica(0).conflicts().of("vms/1")[0].id.clone();
    decide(&mut world, 0, "resolved");
    for node in 0..2 {
        let found = records(&world, node, &[Kind::Detected]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((found[0].conflict.as_deref(), found[0].field.as_deref()), (Some(&*id), Some("place")));
        assert_eq!(found[0].detail["nodes"].as_array().unwrap().len(), 2);
        let resolved = records(&world, node, &[Kind::Resolved]);
        assert_eq!(resolved.len(), 1, "the end of the conflict adds no second record: {resolved:?}");
        assert_eq!((&*resolved[0].actor, resolved[0].conflict.as_deref()), ("alice", Some(&*id)));
        assert_eq!(resolved[0].detail["value"], "h1");
        let before = resolved[0].detail["before"]["clock"].as_object().unwrap();
        let writer = world.replica(0).id().to_string();
        assert!(before[&writer].as_u64().unwrap() < world.replica(0).own_seq(), "the clock from before the decision");
    }
    decide(&mut world, 1, "reopened");
    for node in 0..2 {
        assert_eq!(records(&world, node, &[Kind::Reopened])[0].actor, "bob");
    }
}

#[test]
fn the_record_names_the_writer_if_a_plain_write_resolves_a_conflict() {
    let mut world = TestCluster::new(2);
    contested(&mut world);
    world.set(1, "vms/1", "place", "h9");
    world.settle();
    let resolved = records(&world, 0, &[Kind::Resolved]);
    assert_eq!((&resolved[0].actor, &resolved[0].detail["value"]), (&world.id(1).to_string(), &json!("h9")));
}

#[test]
fn a_later_write_of_another_field_does_not_count_as_the_resolution() {
    let mut world = TestCluster::new(2);
    contested(&mut world);
    world.partition(&[0], &[1]);
    world.set(1, "vms/1", "place", "h9");
    world.advance_time(10);
    world.set(0, "vms/1", "note", "later");
    world.heal();
    world.settle();
    assert_eq!(records(&world, 0, &[Kind::Resolved])[0].actor, world.id(1).to_string());
}

#[test]
#[ignore = "slow"]
fn a_flood_of_automatically_resolved_conflicts_is_recorded_in_groups() {
    let mut world = TestCluster::new(2);
    world.partition(&[0], &[1]);
    for n in 0..2_000 {
        let name = format!("vms/{n}");
        world.put(0, &name, json!({ "power_state": "running" }));
        world.put(1, &name, json!({ "power_state": "stopped" }));
    }
    world.heal();
    world.settle();
    assert_eq!(world.replica(0).conflicts().iter().count(), 2_000);
    for node in 0..2 {
        let found = records(&world, node, &[Kind::Detected]);
        let grouped: u64 = found.iter().filter_map(|record| record.detail["grouped"].as_u64()).sum();
        let single = found.iter().filter(|record| record.conflict.is_some()).count() as u64;
        assert_eq!(grouped + single, 2_000, "none is left out");
        assert!(found.len() < 1_000 && grouped > 1_000, "{} records, {grouped} grouped", found.len());
        let counted: u64 = world.replica(node).audit().counts().detected.values().sum();
        assert_eq!(counted, 2_000);
    }
}

#[test]
fn a_restart_is_recorded_but_known_events_are_not_recorded_again() {
    let mut world = TestCluster::new(2);
    contested(&mut world);
    let before = records(&world, 1, &[]).len();
    world.restart(1, None);
    world.settle();
    let after = records(&world, 1, &[]);
    assert_eq!(after.len(), before + 1, "{after:?}");
    assert_eq!(after.last().unwrap().kind, Kind::Started);
    assert!(world.replica(1).audit().verify(&world.id(1)).unwrap().whole);
}

#[test]
fn a_node_signs_once_a_minute_and_is_silent_when_nothing_is_new() {
    let mut world = TestCluster::new(2);
    let seqs = |world: &TestCluster| [0, 1].map(|node| world.replica(node).own_seq());
    // Starting and joining both add records. Wait until the signed heads for these records are published.
    (0..12).for_each(|_| world.settle());
    let quiet = seqs(&world);
    (0..20).for_each(|_| world.settle());
    assert_eq!(seqs(&world), quiet, "160 quiet seconds");
    let signed_heads =
        |world: &TestCluster, of: usize| world.replica(1 - of).audit().signed_heads().of(&world.id(of)).count();
    let held = signed_heads(&world, 0);
    assert!(held >= 1, "the other node holds the first");
    for n in 0..10 {
        world.put(0, "policies/p", json!({ "definition": { "rules": [], "about": n.to_string() } }));
        world.settle();
    }
    let more = signed_heads(&world, 0) - held;
    assert!((1..=2).contains(&more), "80 s of changes: {more} more signed heads");
    assert!(world.has_converged());
}

#[test]
fn only_a_voter_signs_the_join_of_another_member_at_once() {
    let mut world = TestCluster::with_limits(2, Limits { voters: 1, flush_ms: 0, ..Limits::default() });
    let wait = |world: &mut TestCluster| (0..10).for_each(|_| world.settle());
    // The number of a node's records after its last signed head at the other node.
    let unproven = |world: &TestCluster, node: usize| {
        let signed_head = world.replica(1 - node).audit().signed_heads().of(&world.id(node)).last().unwrap().index;
        world.replica(node).audit().bounds().unwrap().1 - signed_head
    };
    wait(&mut world);
    let voter = (0..2).find(|node| world.replica(*node).consensus().is_voter(&world.id(*node))).unwrap();
    world.join_as("new");
    wait(&mut world);
    assert_eq!([unproven(&world, voter), unproven(&world, 1 - voter)], [0, 1]);
    world.put(0, "policies/p", json!({ "definition": { "rules": [] } }));
    wait(&mut world);
    assert_eq!([unproven(&world, 0), unproven(&world, 1)], [0, 0]);
}

#[test]
#[ignore = "slow"]
fn the_oldest_records_are_cut_at_a_signed_head_and_the_rest_still_verifies() {
    let mut world = TestCluster::new(1);
    for n in 0..Limits::default().audit_records + 5_000 {
        world.put(0, &format!("conflicts/c{}", n % 100), json!({ "status": "resolved", "by": "alice", "n": n }));
    }
    world.settle();
    let audit = world.replica(0).audit();
    assert!(audit.records().len() <= Limits::default().audit_records + 1, "{}", audit.records().len());
    assert!(audit.chain().index_range().0 > 0, "some records were removed");
    let on_disk = world.disk(0).keys().filter(|(tree, key)| *tree == StoreTree::Audit && key[0] == 0).count();
    assert_eq!(on_disk, audit.records().len());
    let verified = world.replica(0).audit().verify(&world.id(0)).unwrap();
    assert!(verified.whole && verified.now.base.is_some(), "{verified:?}");
    world.restart(0, None);
    assert!(world.replica(0).audit().verify(&world.id(0)).unwrap().whole);
}

#[test]
fn a_small_audit_stays_small_and_still_verifies() {
    let limits = Limits { audit_records: 32, signed_heads: 4, flush_ms: 0, ..Limits::default() };
    let mut world = TestCluster::with_limits(2, limits);
    for n in 0..80 {
        world.put(0, "policies/p", json!({ "definition": { "rules": [], "about": n.to_string() } }));
        world.run(7_500);
        // The base of the chain is one more row.
        assert!(world.replica(0).audit().records().len() <= 33);
        assert!(world.replica(1).audit().signed_heads().of(&world.id(0)).count() <= 4);
    }
    let own = world.replica(0).audit();
    let other = world.replica(1).audit();
    let signed_heads: Vec<_> = other.signed_heads().of(&world.id(0)).copied().collect();
    assert!(own.chain().index_range().0 > 48 && signed_heads.iter().any(|it| it.index >= own.chain().index_range().0));
    assert!(own.verify(&world.id(0)).unwrap().whole);
}

pub(super) fn rules(world: &mut TestCluster, collection: &str, definition: Json) {
    world.put(0, &format!("schemas/{collection}"), json!({ "definition": definition }));
    world.settle();
}

#[test]
fn every_node_records_an_escalation_with_its_writer() {
    let mut world = TestCluster::new(2);
    let rule = json!({ "name": "people", "resolver": "manual", "escalate": { "to": "freeze", "after_ms": 700 } });
    world.put(0, "policies/p", json!({ "definition": { "rules": [rule] } }));
    contested(&mut world);
    world.settle();
    let id = world.replica(0).conflicts().of("vms/1")[0].id.clone();
    let leader = world.id(0).min(world.id(1)).to_string();
    for node in 0..2 {
        let escalated = records(&world, node, &[Kind::Escalated]);
        assert_eq!(escalated.len(), 1, "{escalated:?}");
        assert_eq!((&escalated[0].actor, escalated[0].conflict.as_deref()), (&leader, Some(&*id)));
        assert_eq!((escalated[0].document.as_deref(), escalated[0].field.as_deref()), (Some("vms/1"), Some("place")));
        assert_eq!(escalated[0].detail["to"], "freeze");
        assert!(escalated[0].detail["policy"].as_str().unwrap().starts_with("p@"), "{escalated:?}");
    }
}

#[test]
fn a_restored_earlier_value_is_recorded_as_rolled_back() {
    let mut world = TestCluster::new(2);
    let fields = json!({ "f": { "type": "contested", "resolver": "rollback" } });
    let small = json!({ "name": "small", "class": "invariant", "check": "doc.f < 10" });
    rules(&mut world, "things", json!({ "fields": fields, "rules": [small] }));
    let both = |world: &mut TestCluster, values: [u64; 2]| {
        world.put(0, "things/1", json!({ "f": 5 }));
        world.settle();
        world.partition(&[0], &[1]);
        (0..2).for_each(|node| world.set(node, "things/1", "f", values[node]));
        world.heal();
        world.settle();
    };
    both(&mut world, [7, 20]);
    let settled = |world: &TestCluster| {
        let settled = records(world, 0, &[Kind::Resolved, Kind::RolledBack]);
        settled.into_iter().rfind(|record| record.field.as_deref() == Some("f")).unwrap()
    };
    let one = settled(&world);
    assert_eq!((one.kind, &one.detail["value"]), (Kind::Resolved, &json!(7)), "only 7 satisfies the rule");
    both(&mut world, [20, 30]);
    let none = settled(&world);
    assert_eq!((none.kind, &none.detail["value"]), (Kind::RolledBack, &json!(5)), "neither value does: {none:?}");
    assert_eq!(none.detail["strategy"], "rollback");
}

#[test]
fn old_records_are_removed_even_if_there_are_few() {
    let mut world = TestCluster::new(1);
    let policy = |world: &mut TestCluster, n: u64| {
        world.put(0, "policies/p", json!({ "definition": { "rules": [], "about": n.to_string() } }));
        (0..9).for_each(|_| world.settle());
    };
    let first = |world: &TestCluster| world.replica(0).audit().chain().index_range().0;
    policy(&mut world, 1);
    let year_ms = AuditRetention::default().keep_ms;
    world.advance_time(year_ms / 2);
    policy(&mut world, 2);
    world.now.wall_ms += 10 * year_ms;
    world.restart(0, None);
    (0..9).for_each(|_| world.settle());
    assert_eq!(first(&world), 0, "a start with a wrong clock removes nothing");
    world.now.wall_ms -= 10 * year_ms;
    world.advance_time(year_ms / 2 - 3_600_000);
    world.settle();
    assert_eq!(first(&world), 0, "no record is a year old");
    world.advance_time(2 * 3_600_000);
    world.settle();
    let kept = first(&world);
    let of_policy = records(&world, 0, &[Kind::PolicyChanged]);
    assert!(kept > 0 && of_policy.len() == 1, "only the older record was removed: {of_policy:?}");
    assert_eq!(records(&world, 0, &[Kind::Retained]).len(), 1);
    assert!(world.replica(0).audit().verify(&world.id(0)).unwrap().whole);
    world.restart(0, None);
    world.settle();
    assert!(world.replica(0).audit().verify(&world.id(0)).unwrap().whole);
    // Years later, only `Retained` records remain. They cause no further cuts.
    (0..6).for_each(|_| (world.advance_time(year_ms / 2), (0..9).for_each(|_| world.settle())).1);
    assert!(records(&world, 0, &[Kind::PolicyChanged]).is_empty());
    let quiet = (first(&world), records(&world, 0, &[]).len());
    (0..4).for_each(|_| (world.advance_time(year_ms), (0..9).for_each(|_| world.settle())).1);
    assert_eq!((first(&world), records(&world, 0, &[]).len()), quiet);
}

#[test]
fn a_tick_looks_for_old_records_once_a_minute_and_a_quiet_node_has_no_output() {
    let mut node = Fixture::new(1);
    node.add_member(node.own.id.node);
    let mut audit = super::Audit::load(node.own.keys.clone(), Default::default(), &Limits::default());
    audit.start_recording(None, 0, &mut lend!(audit, node, node.now));
    audit.on_stored(audit.head().unwrap(), &mut lend!(audit, node, node.now));
    node.pass(120_000);
    let first = audit.next_signed_head(&mut lend!(audit, node, node.now));
    audit.on_published(Some(first.unwrap()), node.now);
    audit.on_tick(&mut lend!(audit, node, node.now));
    audit.rows.take();
    let mut looks = Vec::new();
    for _ in 0..1_800 {
        let due_ms = audit.next_age_check_ms;
        node.pass(100);
        assert_eq!(audit.next_signed_head(&mut lend!(audit, node, node.now)), None);
        audit.on_tick(&mut lend!(audit, node, node.now));
        looks.extend((audit.next_age_check_ms != due_ms).then_some(audit.next_age_check_ms));
    }
    assert!((2..=3).contains(&looks.len()), "three minutes: {looks:?}");
    assert_eq!((node.out.drain().count(), audit.rows.take().len()), (0, 0));
}

#[test]
fn the_members_of_a_quiet_cluster_do_not_all_publish_at_once_after_the_same_event() {
    let delay_s = |n: u8| {
        let mut node = Fixture::new(n);
        node.add_member(node.own.id.node);
        (0..200).for_each(|other| node.add_member(NodeId([other; 32])));
        let mut audit = super::Audit::load(node.own.keys.clone(), Default::default(), &Limits::default());
        audit.start_recording(None, 0, &mut lend!(audit, node, node.now));
        audit.on_stored(audit.head().unwrap(), &mut lend!(audit, node, node.now));
        node.pass(120_000);
        let first = audit.next_signed_head(&mut lend!(audit, node, node.now));
        audit.on_published(Some(first.unwrap()), node.now);
        node.pass(600_000);
        audit.record(AuditEntry::new(Kind::PolicyChanged, "ada", node.now.wall_ms), &mut lend!(audit, node, node.now));
        audit.on_stored(audit.head().unwrap(), &mut lend!(audit, node, node.now));
        let is_due = |_: &u32| {
            node.pass(1_000);
            audit.next_signed_head(&mut lend!(audit, node, node.now)).is_some()
        };
        (1..=60).find(is_due).expect("a record is signed within a minute")
    };
    let delays = std::collections::BTreeSet::from_iter((1..=20).map(delay_s));
    assert!(delays.len() >= 5, "200 members take turns for 10 s: {delays:?}");
}

#[test]
fn many_ephemeral_members_share_a_record_but_a_permanent_one_has_its_own() {
    let mut world = TestCluster::new(1);
    let count = |world: &TestCluster| world.replica(0).audit().records().len();
    let before = count(&world);
    for n in 0..=300 {
        let member = json!({ "name": format!("host-{n}"), "status": "joined", "ephemeral": n < 300 });
        world.put(0, &format!("members/{}", NodeId(blake3::hash(format!("{n}").as_bytes()).into())), member);
    }
    assert_eq!(count(&world) - before, 256 + 1);
    world.advance_time(3_600_000);
    let mut rows = world.replica(0).audit().records().values().map(|row| Record::decode(row).unwrap());
    let shared = rows.find(|record| record.detail["change"] == "turnover").unwrap();
    assert_eq!((&shared.detail["counts"], &shared.detail["names"][0]), (&json!({ "joined": 44 }), &json!("host-256")));
}

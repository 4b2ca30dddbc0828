//! Tests the audit after a restart. The tests cover known conflicts, missed changes, lost rows and deleted records.

use serde_json::json;

use super::tests::{records, rules};
use crate::engine::LoadedStore;
use crate::engine::disk::salvage::{SalvagedRowCounts, StoreLoss};
use crate::engine::rows::persist::StoreTree;
use crate::engine::test_cluster::{TestCluster, load};
use crate::history::audit::Kind;
use crate::history::audit::row::{key_of, own_key_range};

/// Creates pairs of VMs. Both VMs of a pair have the same address.
fn shared(world: &mut TestCluster, pairs: std::ops::Range<usize>) {
    for n in pairs {
        world.put(0, &format!("vms/a{n}"), json!({ "ip": n }));
        world.put(0, &format!("vms/b{n}"), json!({ "ip": n }));
    }
}

const ADDRESS: &str = r#"{ "rules": [{ "name": "address", "exclusive": "ip" }] }"#;

/// The number of conflicts in records of this kind, including those in groups.
fn recorded(world: &TestCluster, node: usize, kind: Kind) -> u64 {
    let records = records(world, node, &[kind]);
    records.iter().map(|record| record.detail["grouped"].as_u64().unwrap_or(1)).sum()
}

#[test]
fn a_restart_records_only_new_and_ended_conflicts_across_documents() {
    let mut world = TestCluster::new(1);
    rules(&mut world, "vms", serde_json::from_str(ADDRESS).unwrap());
    shared(&mut world, 0..3);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (3, 0));
    world.restart(0, None);
    world.settle();
    assert_eq!(world.replica(0).conflicts().iter().count(), 3, "the conflicts still exist");
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (3, 0));
    assert!(world.replica(0).audit().counts().detected.is_empty(), "nothing was found since the start");

    // A conflict ends and another begins. The process dies before it checks either.
    world.set(0, "vms/b1", "ip", "other");
    shared(&mut world, 7..8);
    world.restart(0, None);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (4, 1));
    let over = &records(&world, 0, &[Kind::Resolved])[0];
    let first = &records(&world, 0, &[Kind::Detected])[1];
    assert_eq!((&over.conflict, over.document.as_deref()), (&first.conflict, Some("vms/a1")));
    assert_eq!(over.detail["missed"], true);

    // Removing the rule ends all its conflicts.
    rules(&mut world, "vms", json!({}));
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (4, 4));
    world.restart(0, None);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (4, 4));
    assert!(world.replica(0).audit().verify(&world.id(0)).unwrap().whole);
}

#[test]
fn the_next_process_records_changes_that_were_not_checked_before_a_crash() {
    let mut world = TestCluster::new(1);
    let rule = |check: &str| json!({ "rules": [{ "name": "small", "check": check }] });
    rules(&mut world, "vms", rule("doc.n < 10"));
    world.put(0, "vms/1", json!({ "n": 20 }));
    world.put(0, "vms/2", json!({ "n": 5 }));
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (1, 0));
    // With the new rule, the first document becomes valid and the second becomes invalid. After a schema change, the
    // node does not check the documents at once.
    world.put(0, "schemas/vms", json!({ "definition": rule("doc.n > 10") }));
    assert_eq!(recorded(&world, 0, Kind::Detected), 1, "nothing was checked yet");
    world.restart(0, None);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (2, 1));
    let over = &records(&world, 0, &[Kind::Resolved])[0];
    assert_eq!((over.document.as_deref(), &over.detail["missed"]), (Some("vms/1"), &json!(true)));
    world.restart(0, None);
    world.set(0, "vms/2", "n", 50);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (2, 2));
}

#[test]
#[ignore = "slow"]
fn thousands_of_conflicts_across_documents_are_recorded_once_in_groups() {
    let mut world = TestCluster::new(1);
    rules(&mut world, "vms", serde_json::from_str(ADDRESS).unwrap());
    shared(&mut world, 0..2_000);
    world.settle();
    world.restart(0, None);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (2_000, 0));
    for n in 0..2_000 {
        world.set(0, &format!("vms/b{n}"), "ip", ());
    }
    world.restart(0, None);
    world.settle();
    assert_eq!((recorded(&world, 0, Kind::Detected), recorded(&world, 0, Kind::Resolved)), (2_000, 2_000));
    let written = records(&world, 0, &[Kind::Detected, Kind::Resolved]).len();
    assert!(written < 700, "{written} records");
    let standing = world.disk(0).keys().filter(|(tree, key)| *tree == StoreTree::Audit && key[0] == 2).count();
    assert_eq!(standing, 0, "no conflict is remembered any more");
}

#[test]
fn a_rebuilt_store_records_its_loss_and_does_not_end_open_conflicts() {
    let mut world = TestCluster::new(2);
    rules(&mut world, "vms", serde_json::from_str(ADDRESS).unwrap());
    shared(&mut world, 0..3);
    world.settle();
    let mut disk = world.disk(1);
    disk.retain(|(tree, key), _| *tree == StoreTree::Audit && *key != key_of(1));
    let cluster = world.replica(0).cluster();
    let audit = load(&disk).unwrap().audit;
    let trees = vec![SalvagedRowCounts { tree: "audit", rows: 5, bad: 1, whole: false }];
    let loss = Some(StoreLoss { reason: "a page is zeros".into(), set_aside: "store.damaged-1".into(), trees });
    world.damaged = Some(LoadedStore { cluster, audit, loss, ..LoadedStore::default() });
    world.restart(1, Some(disk));
    world.settle();
    assert!(world.has_converged());
    let damage = records(&world, 1, &[Kind::Damage]);
    assert_eq!(damage.len(), 1, "{damage:?}");
    let detail = &damage[0].detail;
    assert_eq!((&detail["alarm"], &detail["reason"]), (&json!("store_rebuilt"), &json!("a page is zeros")));
    assert_eq!(detail["read_back"]["audit"], json!({ "rows": 5, "bad": 1, "whole": false }));
    assert_eq!((&detail["set_aside"], &detail["audit"]["missing"]), (&json!("store.damaged-1"), &json!(1)));
    assert_eq!((recorded(&world, 1, Kind::Detected), recorded(&world, 1, Kind::Resolved)), (3, 0));
}

#[test]
fn a_signed_head_at_another_node_reveals_deleted_records() {
    let mut world = TestCluster::new(2);
    world.put(0, "policies/p", json!({ "definition": { "rules": [] } }));
    (0..9).for_each(|_| world.settle());
    let own = world.id(0);
    assert!(world.replica(1).audit().signed_heads().of(&own).count() > 0);
    let mut disk = world.disk(0);
    let (first, end) = own_key_range();
    // An attacker who controls the disk also deletes the node's own signed heads.
    disk.retain(|(tree, key), _| *tree != StoreTree::Audit || (*key >= first && *key < end && *key != key_of(1)));
    world.restart(0, Some(disk));
    world.settle();
    let verified = world.replica(0).audit().verify(&own).unwrap();
    let texts: Vec<String> = verified.now.findings.iter().map(ToString::to_string).collect();
    assert!(!verified.whole && texts.iter().any(|text| text.contains("records 1 to 1 were deleted")), "{texts:?}");
}

#[test]
fn an_imported_chain_may_end_before_the_newest_signed_head_but_a_local_chain_may_not() {
    let mut world = TestCluster::new(2);
    let own = world.id(0);
    let now = world.now;
    world.put(0, "policies/p", json!({ "definition": { "rules": [] } }));
    (0..9).for_each(|_| world.settle());
    let older = world.replica(0).audit().export(&own).unwrap().unwrap().join("\n");
    for n in 0..9 {
        world.put(0, "policies/p", json!({ "definition": { "rules": [], "about": n.to_string() } }));
    }
    (0..9).for_each(|_| world.settle());
    let imported = world.nodes[1].replica.import_audit(&older, now).unwrap();
    assert!(imported.report.later > imported.report.last, "{imported:?}");
    let verified = world.replica(1).audit().verify(&own).unwrap();
    assert!(verified.whole && verified.now.later == imported.report.later, "{verified:?}");
    // Cut off the newest records of the node's own log.
    let mut disk = world.disk(0);
    let last = imported.report.last.unwrap();
    disk.retain(|(tree, key), _| *tree != StoreTree::Audit || key[0] != 0 || *key <= key_of(last).to_vec());
    world.restart(0, Some(disk));
    let verified = world.replica(0).audit().verify(&own).unwrap();
    for report in [verified.at_start.as_ref().unwrap(), &verified.now] {
        assert!(report.later.is_none() && report.findings[0].to_string().contains("is missing"), "{report:?}");
    }
}

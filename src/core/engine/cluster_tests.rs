//! Tests of a few replicas together.

use serde_json::json;

use super::message::LinkRefusal;
use super::rows::persist::StoreTree;
use super::test_cluster::{TestCluster, load};
use super::write::{PlannedWrite, WriteError};
use super::{AwaitedDurability, Event, Incident, LoadedStore, Replica};
use crate::clock::NodeId;
use crate::document::batch::OPS_MAX;
use crate::document::draft::EditDrafts;
use crate::document::{Address, Edit, PlanError, Write};

/// The number of set elements in the large test document. They do not fit into one batch.
const MANY: usize = 40;

/// Creates two nodes whose batches hold at most 8 ops. Writes a document with two fields. The field `seen` is a set of
/// `MANY` elements.
fn with_a_large_document() -> TestCluster {
    let mut world = TestCluster::new(2);
    (0..2).for_each(|node| world.nodes[node].replica.config.limits.batch_ops = 8);
    for n in 0..MANY {
        world.edit(0, "disks/1", Edit::Add { field: "seen".into(), value: json!(n) });
    }
    world.set(0, "disks/1", "state", 1);
    world.settle();
    world
}

/// Runs until the nodes agree. At each step, node 1 must see either the complete old or the complete new document.
fn follows_at_once(world: &mut TestCluster, before: &serde_json::Value) {
    let after = world.get(0, "disks/1");
    for _ in 0..100 {
        while world.deliver(0, 1) || world.deliver(1, 0) {
            let seen = world.get(1, "disks/1");
            assert!(seen == *before || seen == after, "a part of a transaction is visible: {seen}");
        }
        world.advance_time(100);
    }
    assert_eq!(world.get(1, "disks/1"), after);
    assert!(world.has_converged());
}

#[test]
fn a_document_larger_than_a_batch_is_deleted_emptied_and_replaced_atomically() {
    let unset = Write::Edits(vec![Edit::Unset { field: "seen".into() }]);
    let put = |fields: serde_json::Value| Write::Put(fields.as_object().unwrap().clone());
    let writes = [
        (Write::Delete, json!(null)),
        (unset, json!({"state": 1})),
        (put(json!({})), json!({})),
        (put(json!({"seen": [1], "new": 2})), json!({"seen": [1], "new": 2})),
    ];
    for (write, after) in writes {
        let mut world = with_a_large_document();
        let before = world.get(1, "disks/1");
        world.write(0, "disks/1", write);
        assert_eq!(world.get(0, "disks/1"), after);
        follows_at_once(&mut world, &before);
        // Later writes are sent as usual. A new document with the same name inherits no old fields.
        let before = world.get(1, "disks/1");
        world.put(0, "disks/1", json!({"fresh": true}));
        assert_eq!(world.get(0, "disks/1"), json!({"fresh": true}));
        follows_at_once(&mut world, &before);
        world.restart(0, None);
        world.settle();
        assert!(world.has_converged());
    }
}

/// One write can set at most `OPS_MAX` values, but it can remove any number of values.
#[test]
#[ignore = "slow"]
fn one_write_can_delete_more_values_than_it_can_set() {
    let mut world = TestCluster::new(1);
    let half = OPS_MAX / 2 + 1;
    for from in [0, half] {
        let add = |n: usize| Edit::Add { field: "seen".into(), value: json!(n) };
        world.write(0, "disks/1", Write::Upsert((from..from + half).map(add).collect()));
    }
    world.write(0, "disks/1", Write::Delete);
    assert_eq!(world.get(0, "disks/1"), json!(null));
}

#[test]
fn a_concurrent_write_survives_the_deletion_of_a_large_document() {
    let mut world = with_a_large_document();
    world.partition(&[0], &[1]);
    world.write(0, "disks/1", Write::Delete);
    let mut fields = world.get(1, "disks/1").as_object().unwrap().clone();
    fields.insert("note".into(), json!("kept"));
    world.write(1, "disks/1", Write::Put(fields.clone()));
    world.heal();
    world.settle();
    assert!(world.has_converged());
    assert!(world.get(0, "disks/1") == json!(fields), "the whole document that was put");
}

#[test]
fn a_new_node_cannot_join_with_a_name_that_is_in_use() {
    let mut world = TestCluster::new(2);
    let twin = world.join_as("n1");
    world.settle();
    let refused = |event: &Event| matches!(event, Event::Refused { refusal: LinkRefusal::NameTaken { .. }, .. });
    assert!(world.nodes[twin].events.iter().any(refused));
    assert_eq!(world.replica(twin).cluster(), None);
    assert_eq!(world.replica(0).members().iter().count(), 2);
}

/// Returns the nodes that would create a cluster. `lists[n]` contains the other nodes in the `--join` list of node `n`.
fn founders(world: &mut TestCluster, lists: &[&[usize]]) -> Vec<usize> {
    let mut founders = Vec::new();
    // Several rounds are needed, because each node must announce that it is ready before any node decides.
    for _ in 0..3 {
        let founds = |world: &mut TestCluster, node: usize| {
            let listed: Vec<NodeId> = lists[node].iter().map(|other| world.id(*other)).collect();
            let founds = world.nodes[node].replica.should_found_cluster(Some(&listed), world.now);
            world.carry_out(node);
            founds
        };
        founders = (0..lists.len()).filter(|node| founds(world, *node)).collect();
        world.settle();
    }
    founders
}

#[test]
fn one_of_the_hosts_with_the_same_join_list_creates_the_cluster() {
    let mut world = TestCluster::without_cluster(3);
    let founders = founders(&mut world, &[&[1, 2], &[0, 2], &[0, 1]]);
    let lowest = (0..3).min_by_key(|node| world.id(*node)).unwrap();
    assert_eq!(founders, [lowest]);
}

#[test]
fn hosts_whose_lists_differ_create_one_cluster() {
    let none: &[usize] = &[];
    for lists in [[&[1][..], &[0], &[0]], [&[1], &[2], &[0]], [&[1, 2], &[0], none], [none, &[0, 2], &[0, 1]]] {
        let founders = founders(&mut TestCluster::without_cluster(3), &lists);
        assert_eq!(founders.len(), 1, "{lists:?}: {founders:?}");
    }
    assert!(founders(&mut TestCluster::without_cluster(3), &[none, none, none]).is_empty());
}

/// The damaged store may have belonged to a cluster. The peers of the host may still be members of that cluster.
#[test]
fn a_host_with_a_damaged_store_creates_no_cluster_and_the_others_wait() {
    let mut world = TestCluster::without_cluster(2);
    world.damaged = Some(LoadedStore::default());
    world.restart(1, None);
    world.settle();
    assert!(founders(&mut world, &[&[1], &[0]]).is_empty());
}

#[test]
fn both_sides_of_a_partition_accept_writes_and_converge_afterwards() {
    let mut world = TestCluster::new(5);
    world.put(0, "disks/1", json!({"state": 0, "labels": ["a", "b"]}));
    world.settle();
    assert!((0..5).all(|node| world.get(node, "disks/1") == json!({"labels": ["a", "b"], "state": 0})));
    world.partition(&[0, 1], &[2, 3, 4]);
    for n in 0..20 {
        world.incr(0, "vms/c", 1);
        world.incr(3, "vms/c", 10);
        world.put(1, &format!("vms/left-{n}"), json!({"n": n}));
        world.put(4, &format!("vms/right-{n}"), json!({"n": n}));
    }
    world.set(0, "disks/1", "state", 1);
    world.set(2, "disks/1", "state", 2);
    world.settle();
    assert_eq!(world.replica(0).membership().unreachable().len(), 3);
    assert_eq!(world.replica(4).membership().unreachable().len(), 2);
    assert!(!world.has_converged());
    world.heal();
    world.settle();
    assert!(world.has_converged());
    assert_eq!(world.get(4, "vms/c"), json!({"n": 220}));
    assert_eq!(world.get(0, "vms/right-19"), json!({"n": 19}));
    assert_eq!(world.replica(3).view("disks/1").unwrap().siblings["state"].len(), 2);
    assert!(world.replica(0).membership().unreachable().is_empty());
}

#[test]
fn a_document_that_was_overwritten_many_times_is_sent_once() {
    let mut world = TestCluster::new(2);
    world.partition(&[0], &[1]);
    for n in 0..5_000 {
        world.set(0, "workers/w", "beat", n);
    }
    world.settle();
    world.heal();
    let before = world.sent_bytes;
    world.settle();
    assert!(world.has_converged());
    // The voter's first overview on the new link names both nodes.
    let heartbeats = 2 * 25 * 65;
    let reached = 2 * 32;
    assert!(world.sent_bytes - before < 2_500 + heartbeats + reached, "{} bytes", world.sent_bytes - before);
}

#[test]
fn tombstones_are_deleted_once_every_member_has_them() {
    let mut world = TestCluster::new(3);
    world.put(0, "disks/1", json!({"state": 0}));
    world.settle();
    world.partition(&[2], &[0, 1]);
    world.write(0, "disks/1", Write::Delete);
    world.settle();
    assert!(world.replica(0).state().counts().tombstones > 0, "node 2 has not seen the removal");
    world.heal();
    world.settle();
    world.settle();
    for node in 0..3 {
        assert_eq!(world.replica(node).state().counts().tombstones, 0, "node {node}");
    }
    assert!(world.has_converged());
}

#[test]
fn a_restored_disk_reuses_no_dot_and_is_noticed() {
    let mut world = TestCluster::new(3);
    world.incr(1, "vms/c", 1);
    world.settle();
    let old = world.disk(1);
    world.incr(1, "vms/c", 1);
    world.settle();
    world.restart(1, Some(old));
    world.incr(1, "vms/c", 1);
    world.settle();
    assert!(world.has_converged());
    assert_eq!(world.get(0, "vms/c"), json!({"n": 3}));
    let rolled_back = |event: &Event| matches!(event, Event::Incident(Incident::RolledBack { .. }));
    assert_eq!(world.nodes[1].events.iter().filter(|e| rolled_back(e)).count(), 1);
}

#[test]
fn a_crash_loses_only_what_was_not_durable() {
    let mut world = TestCluster::new(1);
    world.slow_disks = true;
    world.put(0, "disks/1", json!({"a": 1}));
    world.sync(0);
    world.put(0, "vms/2", json!({"a": 1}));
    world.restart(0, None);
    assert_eq!(world.get(0, "disks/1"), json!({"a": 1}));
    assert_eq!(world.get(0, "vms/2"), json!(null));
}

#[test]
fn a_missing_or_altered_row_is_found_at_the_next_start() {
    let mut world = TestCluster::new(1);
    for n in 0..50 {
        world.put(0, &format!("vms/{n}"), json!({"a": n}));
    }
    let disk = world.disk(0);
    assert!(load(&disk).is_ok());
    for key in disk.keys().filter(|(tree, _)| matches!(tree, StoreTree::Cells)) {
        let mut damaged = disk.clone();
        damaged.remove(key);
        assert!(load(&damaged).is_err(), "a missing page went unnoticed");
    }
}

#[test]
fn nodes_with_equal_states_send_only_heartbeats() {
    let mut world = TestCluster::new(2);
    for n in 0..100 {
        world.put(0, &format!("vms/{n}"), json!({"a": n}));
    }
    world.settle();
    let pulls = world.replica(0).statistics().pulls + world.replica(1).statistics().pulls;
    world.partition(&[0], &[1]);
    world.settle();
    let before = world.sent_bytes;
    world.heal();
    world.settle();
    assert_eq!(world.replica(0).statistics().pulls + world.replica(1).statistics().pulls, pulls, "nothing differs");
    // Each node sends one hello message. The message includes the id of the acceptor's store and the other node's last
    // report. These two fields take 57 bytes together.
    // A heartbeat has two timestamps of 3 bytes each, and a byte for the attributes. The empty base takes 21 bytes. The
    // voter's first overview names both nodes, with 32 bytes each.
    // Protocol 2 adds its kind and the count of votes to a heartbeat, and a new link gets a clock report at once.
    // Each node's report of the partition lists one dependency, in 3 bytes.
    // With protocol 4, the overview also counts the incarnations, and names each in 5 bytes.
    let bound = 600 + 1 + 2 * (57 + 21 + 32 + 25 + 3 + 5) + 2 * 25 * (48 + 6 + 1 + 2);
    assert!(world.sent_bytes - before < bound, "{}", world.sent_bytes - before);
}

#[test]
fn writes_that_are_made_together_see_each_other_and_share_a_commit() {
    let mut world = TestCluster::new(1);
    world.sync(0);
    let now = world.now;
    let replica = &mut world.nodes[0].replica;
    let address = Address::new("docs", "1").unwrap();
    replica.write_together(now, |replica| {
        let mut write = |write| replica.write(&[(address.clone(), write)], AwaitedDurability::Here, now).is_ok();
        let put = Write::Put(serde_json::Map::new());
        assert_eq!([write(Write::Delete), write(put), write(Write::Delete)], [false, true, true]);
        assert!(replica.take_disk_write().is_none());
    });
    assert!(replica.take_disk_write().is_some());
}

fn plan_apart(replica: &Replica, writes: &[(Address, Write)]) -> PlannedWrite {
    replica.write_snapshot(writes.iter().map(|(address, _)| address)).plan(writes).unwrap()
}

#[test]
fn a_write_that_was_planned_without_the_lock_is_applied_as_planned() {
    let mut world = TestCluster::new(2);
    world.put(0, "docs/1", json!({ "a": 1 }));
    world.settle();
    let docs = |id: &str| Address::new("docs", id).unwrap();
    let put = |value: i64| Write::Put(serde_json::Map::from_iter([("a".to_owned(), json!(value))]));
    let writes = [(docs("1"), put(2)), (docs("2"), put(3))];
    let replica = &world.nodes[1].replica;
    let planned = plan_apart(replica, &writes);
    let late = plan_apart(replica, &writes);
    // A write to another document does not make the plan stale.
    world.put(1, "docs/3", json!({ "a": 1 }));
    let now = world.now;
    let replica = &mut world.nodes[1].replica;
    assert!(replica.is_plan_current(&planned));
    let ops = replica.rebased_ops(planned);
    replica.write_ops(&writes, ops, None, AwaitedDurability::Here, now).unwrap();
    assert!(!replica.is_plan_current(&late));
    world.carry_out(1);
    world.settle();
    for node in 0..2 {
        assert_eq!((world.get(node, "docs/1"), world.get(node, "docs/2")), (json!({ "a": 2 }), json!({ "a": 3 })));
    }
}

#[test]
fn a_batch_that_writes_a_document_twice_is_applied_after_another_write() {
    let mut world = TestCluster::new(2);
    let address = Address::new("docs", "1").unwrap();
    let put = |value: i64| (address.clone(), Write::Put(serde_json::Map::from_iter([("a".to_owned(), json!(value))])));
    let twice = [put(1), put(2)];
    let planned = plan_apart(&world.nodes[0].replica, &twice);
    world.put(0, "docs/2", json!({ "a": 0 }));
    let now = world.now;
    let replica = &mut world.nodes[0].replica;
    assert!(replica.is_plan_current(&planned));
    let ops = replica.rebased_ops(planned);
    replica.write_ops(&twice, ops, None, AwaitedDurability::Here, now).unwrap();
    world.carry_out(0);
    world.settle();
    for node in 0..2 {
        let view = world.replica(node).view("docs/1").unwrap();
        // The second value replaces the first: the field has one value.
        assert_eq!((view.fields["a"].clone(), view.siblings.len()), (json!(2), 0));
    }
}

#[test]
fn a_write_is_planned_again_after_a_policy_changed() {
    let mut world = TestCluster::new(1);
    let writes = [(Address::new("docs", "1").unwrap(), Write::Delete)];
    world.put(0, "docs/1", json!({ "a": 1 }));
    let planned = plan_apart(&world.nodes[0].replica, &writes);
    world.put(0, "policies/1", json!({ "definition": { "rules": [] } }));
    assert!(!world.nodes[0].replica.is_plan_current(&planned));
}

#[test]
fn an_edit_of_a_large_text_is_prepared_in_advance_and_merges_with_concurrent_edits() {
    let mut world = TestCluster::new(2);
    let splice = |at, insert: &str| Edit::Splice { field: "notes".into(), at, delete: 0, insert: insert.into() };
    let text = (0..5_000).map(|n| format!("{n} ")).collect::<String>();
    world.edit(0, "disks/1", splice(0, &text));
    world.settle();
    let writes = [(Address::parse("disks/1").unwrap(), Write::Edits(vec![splice(0, "first "), splice(6, "second ")]))];
    let now = world.now;
    let replica = &mut world.nodes[0].replica;
    let before = replica.own_seq();
    let refused = replica.write_drafted(&writes, &EditDrafts::quick(), AwaitedDurability::Here, now).unwrap_err();
    assert!(matches!(refused, WriteError::Plan { cause: PlanError::Undrafted, .. }), "{refused}");
    assert_eq!(replica.own_seq(), before);

    let planned = plan_apart(replica, &writes);
    assert!(replica.is_plan_current(&planned));
    world.edit(1, "disks/1", splice(text.len(), "last"));
    world.settle();
    assert!(!world.nodes[0].replica.is_plan_current(&planned));
    let drafts = planned.into_drafts();
    world.nodes[0].replica.write_drafted(&writes, &drafts, AwaitedDurability::Here, now).unwrap();
    world.carry_out(0);
    world.settle();
    for node in 0..2 {
        assert_eq!(world.get(node, "disks/1"), json!({ "notes": format!("first second {text}last") }));
    }
}

#[test]
fn incidents_about_clocks_end_when_the_clocks_are_right_and_can_come_again() {
    let mut world = TestCluster::new(2);
    let mut written = 0;
    let mut incidents_after_write = |world: &mut TestCluster| {
        written += 1;
        world.put(0, "notes/n", json!({ "v": written }));
        world.settle();
        [0, 1].map(|node| world.replica(node).incidents().map(|(_, incident)| incident.kind()).collect::<Vec<_>>())
    };
    for _ in 0..2 {
        world.now.wall_ms -= 3_600_000;
        let [writer, reader] = incidents_after_write(&mut world);
        assert!(writer.contains(&"clock_behind") && reader.contains(&"skewed"), "{writer:?} {reader:?}");
        world.now.wall_ms += 3_600_000;
        let [writer, reader] = incidents_after_write(&mut world);
        assert!(!writer.contains(&"clock_behind") && !reader.contains(&"skewed"), "{writer:?} {reader:?}");
    }
}

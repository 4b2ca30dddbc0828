//! Tests of partitions between a few replicas.

use std::collections::BTreeSet;

use serde_json::json;

use super::Observation;
use super::observation::Lost;
use super::report::OBSERVATIONS_MAX;
use crate::clock::NodeId;
use crate::engine::Limits;
use crate::engine::test_cluster::TestCluster;

fn observations(world: &TestCluster, node: usize) -> Vec<Observation> {
    super::observations(world.replica(node).documents()).into_iter().map(|(_, report)| report).collect()
}

/// The last observation that a node wrote itself.
fn told_by(world: &TestCluster, node: usize) -> Observation {
    let id = world.id(node).to_string();
    observations(world, node).into_iter().rfind(|report| report.observer == id).unwrap()
}

fn ids(world: &TestCluster, nodes: &[usize]) -> Vec<String> {
    let mut ids: Vec<NodeId> = nodes.iter().map(|node| world.id(*node)).collect();
    ids.sort_unstable();
    ids.iter().map(NodeId::to_string).collect()
}

fn lost(report: &Observation) -> Vec<String> {
    report.lost.iter().map(|lost| lost.node.clone()).collect()
}

#[test]
fn each_node_reports_the_lost_members_and_the_changes_of_both_sides() {
    let mut world = TestCluster::new(5);
    for name in ["tasks/1", "tasks/2", "tasks/3", "notes/same"] {
        world.put(0, name, json!({ "stage": "new" }));
    }
    world.settle();
    let left = [0, 1];
    let right = [2, 3, 4];
    world.partition(&left, &right);
    world.set(0, "tasks/1", "stage", "left");
    world.set(3, "tasks/1", "stage", "right");
    world.set(1, "tasks/2", "stage", "left");
    world.set(4, "tasks/3", "stage", "right");
    world.settle();
    assert!(observations(&world, 0).is_empty(), "the partition is not over");
    world.heal();
    world.settle();
    assert!(world.has_converged());
    assert_eq!(observations(&world, 0).len(), 5, "one report for each node: {:?}", observations(&world, 0));
    for node in 0..5 {
        let own = told_by(&world, node);
        let (side, other) = if left.contains(&node) { (&left[..], &right[..]) } else { (&right[..], &left[..]) };
        let beside: Vec<usize> = side.iter().copied().filter(|peer| *peer != node).collect();
        assert_eq!((lost(&own), own.reached, own.away.len()), (ids(&world, other), ids(&world, &beside), 0));
        assert_eq!(own.quorum, right.contains(&node));
        let span_ms = own.until_ms - own.from_ms;
        assert!((8_000..8_500).contains(&span_ms), "{span_ms} ms");
    }
    // The first two nodes that meet see all changes.
    let seen: Vec<_> =
        observations(&world, 0).into_iter().map(|report| (report.here, report.there, report.both)).collect();
    assert!(seen.contains(&(2, 2, 1)), "{seen:?}");
    let first = observations(&world, 0).into_iter().find(|report| report.both == 1).unwrap();
    assert_eq!(
        (first.diverged, first.work_names),
        (vec!["tasks/1".into()], ["tasks/1", "tasks/2", "tasks/3"].map(String::from).into())
    );
    assert_eq!((first.conflicts, first.examples[0].document.as_str()), (1, "tasks/1"));
    assert_eq!(observations(&world, 0), observations(&world, 4));
}

#[test]
fn a_report_has_room_for_as_many_lost_members_as_a_node_can_have_peers() {
    let mut world = TestCluster::new(2);
    world.partition(&[0], &[1]);
    world.set(1, "notes/1", "by", 1);
    world.settle();
    world.heal();
    world.settle();
    let mut report = told_by(&world, 0);
    let member = |number: usize| {
        let mut id = [0; 32];
        id[..size_of::<usize>()].copy_from_slice(&number.to_be_bytes());
        Lost { node: NodeId(id).to_string(), ..report.lost[0].clone() }
    };
    report.lost = (0..Limits::default().peers).map(member).collect();
    world.put(0, "partitions/large", report.fields().into());
    world.settle();
    assert!(observations(&world, 1).contains(&report));
}

#[test]
fn a_pause_just_after_a_partition_does_not_hide_a_lost_member() {
    let mut world = TestCluster::new(5);
    world.run(20_000);
    world.partition(&[0, 1, 2], &[3, 4]);
    [0, 3].into_iter().for_each(|node| world.set(node, "notes/1", "by", node));
    world.settle();
    // Node 4 meets the other side last, so it finds no further changes.
    world.heal_but(&[(0, 4), (1, 4), (2, 4)]);
    world.run(3_000);
    world.heal();
    world.run(300);
    for _ in 0..16 {
        world.advance_time(100);
        let wires = Vec::from_iter(world.wires.keys().copied().filter(|(_, to)| *to != 4));
        wires.into_iter().for_each(|(from, to)| while world.deliver(from, to) {});
    }
    assert!(!world.replica(4).membership().has_quorum());
    world.settle();
    assert_eq!((lost(&told_by(&world, 4)), told_by(&world, 4).quorum), (ids(&world, &[0, 1, 2]), false));
}

#[test]
fn the_report_includes_conflicts_that_are_already_resolved() {
    let mut world = TestCluster::new(3);
    world.put(0, "notes/1", json!({ "stage": "new" }));
    world.settle();
    world.partition(&[0], &[1, 2]);
    world.set(0, "notes/1", "stage", "left");
    world.set(1, "notes/1", "stage", "right");
    world.settle();
    world.heal();
    while world.replica(0).conflicts().of("notes/1").is_empty() {
        world.drain_wires();
        world.advance_time(50);
    }
    let conflict = world.replica(0).conflicts().of("notes/1")[0].id.clone();
    assert!(observations(&world, 0).is_empty(), "the conflict is settled before the partition is reported");
    world.set(0, "notes/1", "stage", "agreed");
    world.settle();
    assert!((0..3).all(|node| world.replica(node).conflicts().iter().next().is_none()));
    let first = observations(&world, 2).into_iter().find(|report| report.both == 1).unwrap();
    assert_eq!((first.conflicts, first.examples[0].id.as_str()), (1, conflict.as_str()));
}

#[test]
fn the_report_omits_other_conflicts_of_the_documents_that_both_sides_changed() {
    let mut world = TestCluster::new(3);
    world.put(0, "notes/1", json!({ "stage": "new" }));
    world.settle();
    // No message is delivered between these two writes.
    let race = |world: &mut TestCluster, field: &str, nodes: [usize; 2]| {
        nodes.into_iter().for_each(|node| world.set(node, "notes/1", field, node));
    };
    race(&mut world, "before", [0, 1]);
    world.settle();
    world.partition(&[0], &[1, 2]);
    race(&mut world, "between", [0, 1]);
    race(&mut world, "within", [1, 2]);
    world.settle();
    world.heal();
    world.run(1_000);
    assert!(observations(&world, 0).is_empty(), "the next conflict begins before the report");
    race(&mut world, "after", [0, 1]);
    world.settle();
    assert_eq!(world.replica(0).conflicts().of("notes/1").len(), 4);
    let all = observations(&world, 0);
    let fields = BTreeSet::from_iter(all.iter().flat_map(|report| &report.examples).map(|it| it.field.as_deref()));
    assert_eq!(fields, [Some("between")].into());
    assert_eq!(all.iter().map(|report| report.conflicts).max(), Some(1));
}

#[test]
fn a_member_that_was_only_down_causes_no_report() {
    let mut world = TestCluster::new(3);
    world.partition(&[0], &[1, 2]);
    world.put(1, "notes/1", json!({ "n": 1 }));
    world.settle();
    world.restart(0, None);
    world.heal();
    world.settle();
    world.settle();
    assert!(world.has_converged());
    assert_eq!(observations(&world, 1), []);
}

#[test]
fn a_member_that_registers_its_host_at_its_start_causes_no_report() {
    for (written, reports) in [(&["workers/a"][..], 0), (&["workers/a", "notes/1"][..], 2)] {
        let mut world = TestCluster::new(3);
        world.partition(&[0], &[1, 2]);
        world.settle();
        world.restart(0, None);
        for name in written {
            world.put(0, name, json!({ "status": "active" }));
        }
        world.settle();
        world.heal();
        world.settle();
        world.settle();
        assert!(world.has_converged());
        let restarted = world.id(0).to_string();
        let of_peers = observations(&world, 1).into_iter().filter(|report| report.observer != restarted);
        assert_eq!(of_peers.count(), reports, "{written:?}");
    }
}

#[test]
fn a_restarted_member_is_reported_if_it_wrote_while_unreachable() {
    let mut world = TestCluster::new(3);
    world.partition(&[0], &[1, 2]);
    world.put(0, "notes/1", json!({ "n": 1 }));
    world.settle();
    world.restart(0, None);
    world.heal();
    world.settle();
    let all = observations(&world, 1);
    assert_eq!(all.len(), 2, "the restarted node writes no report: {all:?}");
    assert!(all.iter().all(|report| report.lost[0].restarted && report.observer != world.id(0).to_string()));
    assert!(all.iter().any(|report| report.there == 1));
}

#[test]
fn a_member_that_was_down_before_a_partition_does_not_move_its_start_or_its_quorum() {
    let mut world = TestCluster::new(5);
    world.run(20_000);
    world.partition(&[4], &[0, 1, 2, 3]);
    world.put(4, "notes/1", json!({ "n": 1 }));
    world.run(60_000);
    world.partition(&[0], &[1, 2, 3]);
    world.settle();
    world.restart(4, None);
    world.heal();
    world.settle();
    for node in 0..4 {
        let own = told_by(&world, node);
        assert!(own.until_ms - own.from_ms < 10_000, "{own:?}");
        assert_eq!(own.quorum, node != 0);
    }
}

#[test]
fn a_voter_that_this_process_has_never_met_does_not_count_for_its_quorum() {
    let mut world = TestCluster::new(3);
    world.run(20_000);
    world.partition(&[2], &[0, 1]);
    world.restart(0, None);
    world.heal_but(&[(0, 2), (1, 2)]);
    world.settle();
    world.partition(&[0], &[1]);
    world.settle();
    world.heal_but(&[(0, 2), (1, 2)]);
    world.settle();
    assert!(!told_by(&world, 0).quorum);
}

#[test]
fn in_a_large_cluster_each_lost_member_reports_and_none_claims_to_have_reached_the_other_side() {
    let limits = Limits { mesh_members: 4, group_members: 3, voters: 3, ..Limits::default() };
    let mut world = TestCluster::with_limits(12, limits);
    world.run(30_000);
    for left in [&[11][..], &[0, 5, 6], &[7, 8, 9, 10]] {
        let right = Vec::from_iter((0..12).filter(|node| !left.contains(node)));
        let earlier = observations(&world, 0);
        world.partition(left, &right);
        world.settle();
        world.heal();
        world.run(20_000);
        let all = Vec::from_iter(observations(&world, 0).into_iter().filter(|report| !earlier.contains(report)));
        let observers = BTreeSet::from_iter(all.iter().map(|report| report.observer.clone()));
        assert!(all.iter().flat_map(lost).all(|node| observers.contains(&node)), "{left:?}");
        let is_left = |node: &String| ids(&world, left).contains(node);
        for report in &all {
            assert!(report.reached.iter().all(|node| is_left(node) == is_left(&report.observer)), "{left:?}");
        }
        let named = BTreeSet::from_iter(all.iter().flat_map(|report| &report.reached).chain(&observers));
        assert_eq!(named.len(), 12, "{left:?}");
    }
}

#[test]
fn a_flapping_link_counts_as_one_long_partition() {
    let mut world = TestCluster::new(2);
    for _ in 0..5 {
        world.partition(&[0], &[1]);
        (0..15).for_each(|_| world.advance_time(100));
        world.heal();
        world.run(500);
    }
    world.settle();
    let all = observations(&world, 0);
    assert_eq!(all.len(), 2, "{all:?}");
    assert!(all.iter().all(|report| report.until_ms - report.from_ms > 7_000), "{all:?}");
}

#[test]
fn a_member_that_stays_away_does_not_delay_the_report() {
    let mut world = TestCluster::new(4);
    world.partition(&[0], &[1, 2, 3]);
    world.settle();
    world.partition(&[1], &[2, 3]);
    world.settle();
    world.heal_but(&[(0, 1), (0, 2), (0, 3)]);
    world.settle();
    let own = told_by(&world, 1);
    assert_eq!((lost(&own), own.away), (ids(&world, &[2, 3]), ids(&world, &[0])));
}

#[test]
fn an_observer_deletes_its_oldest_reports() {
    let mut world = TestCluster::new(2);
    for _ in 0..OBSERVATIONS_MAX + 3 {
        world.partition(&[0], &[1]);
        (0..12).for_each(|_| world.advance_time(100));
        world.heal();
        world.run(2_600);
    }
    world.settle();
    assert!(world.has_converged());
    for node in [0, 1] {
        let id = world.id(node).to_string();
        assert_eq!(observations(&world, 0).iter().filter(|report| report.observer == id).count(), OBSERVATIONS_MAX);
    }
}

#[test]
fn nodes_stop_answering_each_other_after_a_link_has_flapped() {
    let mut world = TestCluster::new(2);
    world.put(0, "notes/a", json!({ "n": 1 }));
    world.run(500);
    for cut_ms in [5_000, 0] {
        world.partition(&[0], &[1]);
        world.run(cut_ms);
        world.heal();
        world.drain_wires();
    }
    world.settle();
    let observations = world.replica(0).state().visible_in(super::COLLECTION).count();
    assert!(observations <= 4, "two nodes have made {observations} observations of two cuts");
    assert!(world.has_converged());
}

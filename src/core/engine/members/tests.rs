//! Tests: members without a link, members that are away, and nodes that are behind.

use std::collections::BTreeSet;

use serde_json::json;

use super::eviction::NotLost;
use crate::clock::HybridTime;
use crate::document::Write;
use crate::engine::message::{Lane, MemberAttributes, Message};
use crate::engine::paxos::lock::RequestId;
use crate::engine::test_cluster::TestCluster;
use crate::engine::{Event, Expiry, Input, Limits, Liveness};

const NODES: usize = 12;
const AWAY_MS: u64 = 30_000;

/// Returns a cluster with relay trees, and two members that are no voters and have no link to each other.
fn large() -> (TestCluster, usize, usize) {
    let limits = Limits { mesh_members: 4, group_members: 4, voters: 3, away_ms: AWAY_MS, ..Limits::default() };
    let mut world = TestCluster::with_limits(NODES, limits);
    world.run(12_000);
    let mut pairs = (0..NODES).flat_map(|a| (0..a).map(move |b| (a, b)));
    let (a, b) =
        pairs.find(|(a, b)| world.replica(*a).membership().link_liveness(&world.id(*b)) == Liveness::Down).unwrap();
    (world, a, b)
}

fn cut_off(world: &mut TestCluster, node: usize) -> Vec<usize> {
    let others: Vec<usize> = (0..world.nodes.len()).filter(|other| *other != node).collect();
    world.partition(&[node], &others);
    others
}

#[test]
fn a_member_without_a_link_is_alive_until_the_voters_lose_it() {
    let (mut world, a, b) = large();
    let id = world.id(b);
    let evict =
        |world: &TestCluster| world.replica(a).membership().plan_eviction(&id, "ada", RequestId(1), world.now).err();
    assert_eq!(evict(&world), Some(NotLost::Alive(id)));
    assert_eq!((0..NODES).filter(|node| world.replica(*node).membership().is_leader()).count(), 1);
    assert!((0..NODES).all(|node| world.replica(node).membership().unreachable().is_empty()));
    let others = cut_off(&mut world, b);
    world.run(4_000);
    assert_eq!(evict(&world), None);
    others.into_iter().for_each(|node| assert_eq!(world.replica(node).membership().unreachable(), [id], "n{node}"));
}

#[test]
fn a_new_voter_is_alive_while_its_links_open_and_down_if_they_never_do() {
    let (mut world, ..) = large();
    let voters = |world: &TestCluster| world.replica(0).consensus().voters().unwrap().nodes();
    let before = voters(&world);
    let ids = Vec::from_iter((0..NODES).map(|node| world.id(node)));
    let voter = (0..NODES).find(|node| before.contains(&ids[*node])).unwrap();
    let abstaining = MemberAttributes { abstains: true, ..MemberAttributes::ORDINARY };
    world.nodes[voter].replica.set_attributes(abstaining);
    let mut run_without_dialling = |ms: u64| {
        for _ in 0..ms / 100 {
            (0..NODES).for_each(|node| world.sync(node));
            world.drain_wires();
            world.advance_time(100);
        }
        let new = voters(&world).into_iter().find(|node| !before.contains(node)).unwrap();
        let views = (0..NODES).map(|node| world.replica(node).membership());
        let unlinked = views.filter(|view| view.link_liveness(&new) == Liveness::Down);
        BTreeSet::from_iter(
            unlinked.map(|view| (view.liveness(&new) == Liveness::Down, view.unreachable().contains(&new))),
        )
    };
    assert_eq!(run_without_dialling(3_000), [(false, false)].into());
    assert_eq!(run_without_dialling(6_000), [(true, true)].into());
}

#[test]
fn a_spare_link_stays_until_its_catch_up_has_ended() {
    let (mut world, source, receiver) = large();
    let id = world.id(source);
    let is_linked = |world: &TestCluster| world.replica(receiver).peers().established(&id).is_some();
    world.heal();
    world.run(9_000);
    let now = world.now;
    world.nodes[receiver].events.clear();
    world.nodes[receiver].replica.with_sync(now, |sync, cx| sync.queue_pull(id, cx));
    world.carry_out(receiver);
    // The chunks wait until the link is over ten seconds old, but not so long that the session stalls.
    let mut held = Vec::new();
    for _ in 0..20 {
        (0..NODES).for_each(|node| world.sync(node));
        while let Some((&(from, to), wire)) = world.wires.iter_mut().find(|(_, wire)| !wire.is_empty()) {
            if (from, to) == (source, receiver) && Message::lane(&wire[0].1) == Lane::Data {
                held.extend(wire.pop_front());
            } else {
                world.deliver(from, to);
            }
        }
        world.advance_time(100);
    }
    assert!(is_linked(&world) && !held.is_empty());
    held.into_iter().for_each(|(link, bytes)| world.input(receiver, Input::Message { peer: id, link, bytes }));
    world.run(1_000);
    let is_end = |event: &Event| matches!(event, Event::CaughtUp { peer, .. } if *peer == id);
    assert!(world.nodes[receiver].events.iter().any(is_end));
    assert!(!is_linked(&world));
}

#[test]
fn a_lost_member_stays_down_if_a_voter_does_not_know_it() {
    let (mut world, a, b) = large();
    let voter = cut_off(&mut world, b)
        .into_iter()
        .find(|node| world.replica(*node).consensus().electorate().is_local_voter())
        .unwrap();
    world.run(4_000);
    // A voter on a new host is in this state until it has caught up. So is one that learns of an eviction first.
    let lost = world.id(b);
    world.nodes[voter].replica.membership.members.set(lost, None);
    world.run(2_000);
    assert!(!world.replica(voter).members().is_present(&lost));
    assert_eq!(
        (world.replica(a).membership().liveness(&lost), world.replica(a).membership().unreachable()),
        (Liveness::Down, &[lost][..])
    );
}

#[test]
fn a_side_without_a_voter_knows_exactly_its_members() {
    let (mut world, ..) = large();
    let (voters, mut side): (Vec<_>, Vec<_>) =
        (0..NODES).partition(|node| world.replica(*node).consensus().electorate().is_local_voter());
    world.partition(&voters, &side);
    // Each round loses one more member, so the gateways change too.
    while side.len() > 1 {
        for _ in 0..20 {
            let wants =
                |a: usize, b: usize| side.contains(&a) && world.replica(a).membership().wants_link(&world.id(b));
            let pairs = (0..NODES).flat_map(|b| (0..b).map(move |a| (a, b)));
            let unwanted: Vec<_> = pairs.filter(|(a, b)| !(wants(*a, *b) && wants(*b, *a))).collect();
            world.heal_but(&unwanted);
            world.run(500);
        }
        for node in &side {
            let is_alive =
                |other: &usize| world.replica(*node).membership().liveness(&world.id(*other)) != Liveness::Down;
            assert_eq!(Vec::from_iter((0..NODES).filter(is_alive)), side, "n{node}");
        }
        cut_off(&mut world, side.remove(0));
    }
}

#[test]
fn only_the_clean_up_clock_skips_a_member_that_is_away() {
    let (mut world, a, b) = large();
    world.put(a, "c/x", json!({ "v": 1 }));
    world.run(12_000);
    assert!(
        world
            .replica(a)
            .membership()
            .stable_clock()
            .covers_all(&world.replica(a).membership().own_ops_clock(world.replica(a).own_seq()))
    );
    let others = cut_off(&mut world, b);
    world.write(a, "c/x", Write::Delete);
    world.put(b, "c/offline", json!({ "v": 2 }));
    let deletion = world.replica(a).membership().own_ops_clock(world.replica(a).own_seq());
    let has_tombstones = |world: &TestCluster, node: usize| world.replica(node).state().document("c/x").is_some();
    world.run(AWAY_MS - 10_000);
    assert!(others.iter().all(|node| has_tombstones(&world, *node)));
    world.run(25_000);
    assert!(!others.iter().any(|node| has_tombstones(&world, *node)));
    assert!(!world.replica(a).membership().stable_clock().covers_all(&deletion));
    world.heal();
    world.settle();
    for node in 0..NODES {
        assert_eq!((world.get(node, "c/x"), world.get(node, "c/offline")), (json!(null), json!({ "v": 2 })));
    }
}

#[test]
fn a_voter_that_restarts_learns_who_is_away() {
    let (mut world, _, b) = large();
    let voter = cut_off(&mut world, b)
        .into_iter()
        .find(|node| world.replica(*node).consensus().electorate().is_local_voter())
        .unwrap();
    world.run(AWAY_MS + 10_000);
    world.restart(voter, None);
    world.settle();
    assert_eq!(Vec::from_iter(&world.replica(voter).membership.overview().away), [&world.id(b)]);
}

#[test]
fn the_past_waits_only_for_the_member_that_is_off() {
    let (mut world, a, b) = large();
    let before = HybridTime::from_ms(world.now.wall_ms - 6_000);
    let off = (0..NODES)
        .find(|node| ![a, b].contains(node) && !world.replica(*node).consensus().electorate().is_local_voter())
        .unwrap();
    cut_off(&mut world, off);
    let after = HybridTime::from_ms(world.now.wall_ms + 1_000);
    world.run(15_000);
    assert_eq!(Vec::from_iter(world.replica(a).members_with_unknown_ops(before)), []);
    assert_eq!(Vec::from_iter(world.replica(a).members_with_unknown_ops(after)), [world.id(off)]);
}

#[test]
fn the_voters_count_the_copies_that_a_writer_cannot_see() {
    let (mut world, a, b) = large();
    let off = (0..NODES).find(|node| ![a, b].contains(node)).unwrap();
    cut_off(&mut world, off);
    world.put(a, "c/x", json!({ "v": 1 }));
    let seq = world.replica(a).own_seq();
    world.run(3_000);
    assert!(world.replica(a).membership().copies_of_own_ops(seq) < NODES - 1);
    let ops = world.replica(a).membership().own_ops_clock(seq);
    // A writer asks until it is satisfied. The first question makes the voters ask the members.
    for _ in 0..2 {
        world.nodes[a].replica.request_copy_count(&ops, world.now);
        world.run(300);
    }
    assert_eq!(world.replica(a).membership().copies_of_own_ops(seq), NODES - 1);
    world.put(a, "c/x", json!({ "v": 2 }));
    assert!(
        world.replica(a).membership().copies_of_own_ops(world.replica(a).own_seq()) <= 1,
        "the count is only about the first write"
    );
}

#[test]
fn all_ephemeral_members_together_count_as_one_copy() {
    let mut world = TestCluster::new(4);
    for node in [2, 3] {
        world.nodes[node].replica.config.expiry = Expiry::EPHEMERAL;
        world.announce(node);
    }
    world.settle();
    let copies = |world: &mut TestCluster, writer: usize| {
        world.put(writer, "c/x", json!({ "by": writer, "at": world.now.wall_ms }));
        world.run(3_000);
        world.replica(writer).membership().copies_of_own_ops(world.replica(writer).own_seq())
    };
    assert_eq!([0, 2].map(|writer| copies(&mut world, writer)), [3, 3]);
    assert_eq!([0, 2].map(|node| world.replica(node).membership().copies_max()), [3, 3]);
    world.partition(&[0, 1], &[2, 3]);
    assert_eq!([0, 2].map(|writer| copies(&mut world, writer)), [2, 1]);
}

#[test]
fn after_a_restart_a_node_waits_for_a_permanent_member_but_only_briefly_for_an_ephemeral_one() {
    for expiry in [Expiry::PERMANENT, Expiry::EPHEMERAL] {
        let mut world = TestCluster::new(2);
        world.nodes[1].replica.config.expiry = expiry;
        world.announce(1);
        world.run(5_000);
        world.partition(&[0], &[1]);
        world.restart(0, None);
        world.run(5_000);
        assert!(!world.replica(0).membership().has_caught_up(), "the other member may answer soon");
        world.run(7_000);
        assert!(world.replica(0).members().is_present(&world.id(1)));
        assert_eq!(world.replica(0).membership().has_caught_up(), expiry.is_ephemeral);
    }
}

/// Node 0 renews a document every 100 ms. The messages to the `late` nodes wait.
fn renew(world: &mut TestCluster, late: &[usize], are_frozen: bool, ms: u64) {
    for _ in 0..ms / 100 {
        world.now.wall_ms += 100;
        world.now.mono_us += 100_000;
        world.put(0, "c/session", json!({ "at": world.now.mono_ms() }));
        (0..3).filter(|node| !(are_frozen && late.contains(node))).for_each(|node| world.input(node, Input::Tick));
        world.drain_but(late);
    }
}

#[test]
fn a_node_never_counts_as_synced_beyond_the_renewals_that_it_has() {
    for (late, are_frozen) in [(&[2][..], true), (&[1, 2], true), (&[2], false)] {
        let mut world = TestCluster::new(3);
        renew(&mut world, &[], false, 1_000);
        renew(&mut world, late, are_frozen, if are_frozen { 25_000 } else { 4_000 });
        // The link from node 0 is slow. It brings old heartbeats at their usual rate.
        for _ in 0..150 {
            renew(&mut world, late, false, 100);
            late.iter().for_each(|node| _ = world.deliver(0, *node));
            while world.deliver(1, 2) || world.deliver(2, 1) {}
            let renewed_ms = world.get(2, "c/session")["at"].as_u64().unwrap();
            let synced_ms = world.replica(2).membership().synced_until(world.now).map_or(0, |then| then.mono_ms());
            assert!(synced_ms <= renewed_ms + 100, "{late:?}: synced to {synced_ms}, renewed at {renewed_ms}");
        }
        assert!(
            late.len() > 1 || world.replica(0).membership().is_up_to_date(world.now),
            "one slow peer stops no timer"
        );
        renew(&mut world, &[], false, 3_000);
        assert!(world.replica(2).membership().is_up_to_date(world.now));
    }
}

#[test]
fn the_timers_go_on_in_a_partition() {
    let mut world = TestCluster::new(3);
    cut_off(&mut world, 2);
    world.run(1_000);
    assert!((0..3).all(|node| world.replica(node).membership().is_up_to_date(world.now)));
    world.restart(2, None);
    world.run(5_000);
    assert!(world.replica(2).membership().synced_until(world.now).is_none(), "its peers may answer soon");
    world.run(6_000);
    assert!(world.replica(2).membership().is_up_to_date(world.now));
}

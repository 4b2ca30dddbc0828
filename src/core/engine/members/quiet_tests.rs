//! Tests: quiet links, the metrics of hosts, and who is live.

use std::collections::BTreeSet;

use serde_json::json;

use crate::clock::{Clock, HybridTime};
use crate::engine::message::Message;
use crate::engine::partition::observations;
use crate::engine::test_cluster::TestCluster;
use crate::engine::{Limits, Liveness};

/// Ten members in groups of about four, with three voters. Returns two other members that have no link.
fn large() -> (TestCluster, usize, usize) {
    let mut world =
        TestCluster::with_limits(10, Limits { mesh_members: 4, group_members: 4, voters: 3, ..Limits::default() });
    world.run(20_000);
    let pairs = (0..10).flat_map(|a| (0..a).map(move |b| (a, b)));
    let is_unlinked = |(a, b): &(usize, usize)| world.replica(*a).peers().established(&world.id(*b)).is_none();
    let (a, b) = pairs.into_iter().find(is_unlinked).unwrap();
    (world, a, b)
}

fn members(world: &TestCluster) -> Vec<usize> {
    (0..world.nodes.len()).filter(|node| !world.replica(*node).consensus().is_voter(&world.id(*node))).collect()
}

/// Lets time pass, and returns the number of heartbeats that each node sent. A `frozen` node does nothing.
fn run(world: &mut TestCluster, ms: u64, frozen: Option<usize>) -> Vec<usize> {
    let mut heartbeats = vec![0; world.nodes.len()];
    for _ in 0..ms / 100 {
        let is_due = |((_, to), wire): (&(usize, usize), &std::collections::VecDeque<_>)| {
            Some(*to) != frozen && !wire.is_empty()
        };
        while let Some((&(from, to), wire)) = world.wires.iter().find(|wire| is_due(*wire)) {
            heartbeats[from] += usize::from(Message::kind(&wire[0].1) == "heartbeat");
            world.deliver(from, to);
        }
        world.now.wall_ms += 100;
        world.now.mono_us += 100_000;
        let running = (0..world.nodes.len()).filter(|node| Some(*node) != frozen);
        running.for_each(|node| world.input(node, crate::engine::Input::Tick));
    }
    heartbeats
}

#[test]
fn an_idle_member_sends_under_three_heartbeats_a_second_and_is_up_to_date() {
    let mut world = TestCluster::new(12);
    world.run(10_000);
    for _ in 0..4 {
        let heartbeats = run(&mut world, 10_000, None);
        assert!(members(&world).iter().all(|node| (10..30).contains(&heartbeats[*node])), "{heartbeats:?}");
        assert!(world.nodes.iter().all(|node| node.replica.membership().is_up_to_date(world.now)));
    }
}

#[test]
fn all_notice_a_pause_and_nobody_reports_it() {
    let mut world = TestCluster::new(12);
    world.run(10_000);
    let paused = members(&world)[0];
    let written = |world: &TestCluster| observations(world.replica(0).documents()).len();
    run(&mut world, 6_500, Some(paused));
    let others = (0..12).filter(|node| *node != paused);
    assert!(others.into_iter().all(|node| world.replica(node).membership().unreachable() == [world.id(paused)]));
    world.put(0, "c/1", json!({ "n": 1 }));
    world.settle();
    assert!(world.nodes.iter().all(|node| node.replica.membership().unreachable().is_empty()));
    assert_eq!(written(&world), 0);
}

#[test]
fn a_member_that_was_frozen_for_long_reports_its_side() {
    let mut world = TestCluster::new(8);
    world.run(10_000);
    let frozen = members(&world)[0];
    let from_ms = world.now.wall_ms;
    run(&mut world, 20_000, Some(frozen));
    world.input(frozen, crate::engine::Input::Tick);
    // The peers have closed their links.
    world.partition(&[frozen], &Vec::from_iter(0..8));
    world.heal();
    world.run(10_000);
    let mut reports = observations(world.replica(0).documents()).into_iter().map(|(_, report)| report);
    let own = reports.find(|report| report.observer == world.id(frozen).to_string()).unwrap();
    assert!(own.lost.len() == 7 && own.from_ms <= from_ms, "{own:?}");
}

#[test]
fn a_suspicion_alone_makes_nobody_down() {
    let mut world = TestCluster::new(8);
    world.run(10_000);
    let from = world.id(0);
    let suspects = BTreeSet::from([world.id(2)]);
    let link = world.replica(1).peers().established(&from).unwrap().id;
    world.input(1, crate::engine::Input::Message { peer: from, link, bytes: Message::Suspicion(suspects).encode() });
    world.run(5_000);
    assert_eq!(world.replica(1).membership().liveness(&world.id(2)), Liveness::Alive);
}

#[test]
fn only_a_member_that_asks_gets_the_metrics_of_all_hosts() {
    let (mut world, reader, host) = large();
    let now = world.now;
    world.nodes[host].replica.set_host_metrics(b"load", now);
    world.run(6_000);
    let read = |world: &TestCluster| world.replica(reader).membership().host_metrics(&world.id(host), world.now);
    assert_eq!(read(&world), None);
    let now = world.now;
    world.nodes[reader].replica.request_host_metrics(now);
    world.carry_out(reader);
    assert!(world.replica(reader).membership().awaits_host_metrics());
    world.drain_wires();
    let metrics = read(&world).unwrap();
    assert_eq!(&*metrics.values, b"load");
    // The age leaves out the time in the network, which is one step of this test.
    assert!((5_900..=6_000).contains(&metrics.age_ms), "{metrics:?}");
}

#[test]
fn a_start_is_at_work_until_it_cannot_write_or_ends() {
    let (mut world, reader, writer) = large();
    let first = world.replica(writer).id();
    let at_work = |world: &TestCluster| world.nodes.iter().filter(|it| it.replica.membership().is_live(&first)).count();
    assert_eq!(at_work(&world), 10);
    for (cannot_write, expected) in [(true, 0), (false, 10)] {
        world.nodes[writer].replica.set_cannot_write(cannot_write);
        world.run(2_000);
        assert_eq!(at_work(&world), expected);
    }
    world.restart(writer, None);
    world.announce(writer);
    world.run(10_000);
    assert_eq!(at_work(&world), 0);
    let view = world.replica(reader).membership();
    assert!(view.is_live(&world.replica(writer).id()));
    assert!((8_000..=10_000).contains(&view.not_live_for_ms(&first, world.now).unwrap()));
}

/// Reboots `host`, and delays its first write. The nodes in `side` must learn that the host is back, but none of them
/// may trust what it wrote before the reboot.
fn check_reboot(world: &mut TestCluster, host: usize, side: &[usize]) {
    let old = world.replica(host).id();
    let cut = world.cut.clone();
    world.partition(&[host], side);
    world.run(15_000);
    world.restart(host, None);
    world.cut = cut;
    for _ in 0..150 {
        world.run(100);
        for node in side {
            let view = world.replica(*node).membership();
            assert!(!view.is_live(&old), "n{node}");
            assert!(view.liveness(&old.node) == Liveness::Down || view.is_unannounced(&old.node), "n{node}");
        }
    }
    let views = || side.iter().map(|node| world.replica(*node).membership());
    assert!(views().all(|view| view.liveness(&old.node) == Liveness::Alive));
    assert!(views().any(|view| view.link_liveness(&old.node) == Liveness::Down));

    world.announce(host);
    world.run(3_000);
    let new = world.replica(host).id();
    for node in side {
        let view = world.replica(*node).membership();
        assert!(view.is_live(&new) && !view.is_unannounced(&new.node), "n{node}");
    }
}

#[test]
fn the_voters_do_not_bring_the_old_start_of_a_rebooted_host_back() {
    let (mut world, _, host) = large();
    check_reboot(&mut world, host, &Vec::from_iter((0..10).filter(|node| *node != host)));
}

#[test]
fn the_neighbours_do_not_bring_the_old_start_of_a_rebooted_host_back() {
    let (mut world, _, host) = large();
    let mut side = members(&world);
    let voters = Vec::from_iter((0..10).filter(|node| !side.contains(node)));
    world.partition(&voters, &side);
    world.run(20_000);
    side.retain(|node| *node != host);
    check_reboot(&mut world, host, &side);
}

#[test]
fn a_start_stays_at_work_behind_one_broken_link() {
    let mut world = TestCluster::new(8);
    world.run(10_000);
    let reader = members(&world)[0];
    let writer = members(&world)[1];
    let is_at_work = |world: &TestCluster| world.replica(reader).membership().is_live(&world.replica(writer).id());
    world.partition(&[reader], &[writer]);
    world.run(60_000);
    assert!(is_at_work(&world));
    world.partition(&[writer], &Vec::from_iter((0..8).filter(|node| *node != writer)));
    world.run(10_000);
    assert!(!is_at_work(&world));
}

#[test]
fn who_waits_for_copies_or_for_a_final_time_does_not_wait_for_the_probes() {
    let (mut world, asker, _) = large();
    world.put(asker, "c/1", json!({ "n": 1 }));
    world.run(500);
    let clock: Clock = world.replica(asker).state().clock().clone();
    let at = HybridTime::from_ms(world.now.wall_ms);
    let now = world.now;
    world.nodes[asker].replica.request_clock_reports(at, now);
    for _ in 0..6 {
        let now = world.now;
        world.nodes[asker].replica.request_copy_count(&clock, now);
        world.carry_out(asker);
        world.run(300);
    }
    assert_eq!(world.replica(asker).membership().copies_of_clock(&clock), 10);
    assert_eq!(world.replica(asker).members_with_unknown_ops(at).count(), 0);
}

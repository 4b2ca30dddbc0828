//! Tests catch-ups on links that are slow, or that break.

use serde_json::json;

use crate::document::Write;
use crate::engine::message::Message;
use crate::engine::test_cluster::TestCluster;

const DOCUMENTS: usize = 300;
const BYTES: u64 = DOCUMENTS as u64 * 1_000;

/// The nodes in `informed` get many documents that the `others` miss. Then node 2 gets half of them from node 0.
fn half_way(informed: &[usize], others: &[usize]) -> TestCluster {
    let mut world = TestCluster::new(3);
    world.put(0, "things/old", json!({"text": ""}));
    world.settle();
    world.partition(informed, others);
    send_half(world)
}

fn send_half(mut world: TestCluster) -> TestCluster {
    for n in 0..DOCUMENTS {
        world.put(0, &format!("things/{n:03}"), json!({"text": "x".repeat(1_000)}));
    }
    world.settle();
    world.heal_but(&[(0, 1), (1, 2)]);
    while received(&world) < BYTES / 2 {
        assert!(world.deliver(0, 2) | world.deliver(2, 0));
    }
    world
}

fn received(world: &TestCluster) -> u64 {
    world.replica(2).sync().puller().progress(world.now).map_or(0, |progress| progress.received_bytes)
}

#[test]
fn another_peer_continues_a_catch_up_although_staged_documents_have_changed() {
    for is_below_floor in [false, true] {
        let mut world = half_way(&[0, 1], &[2]);
        world.partition(&[0], &[1, 2]);
        world.set(1, "things/001", "text", "changed");
        world.put(1, "things/001a", json!({"text": "new"}));
        ["things/002", "things/old"].into_iter().for_each(|name| world.write(1, name, Write::Delete));
        world.run(40_000);
        if is_below_floor {
            let clock = world.replica(1).state().clock().clone();
            world.nodes[1].replica.state.raise_floor(&clock);
        }
        assert_eq!(world.get(2, "things/000"), json!(null));
        let before = world.sent_bytes;
        let kept = received(&world);
        world.heal_but(&[(0, 1), (0, 2)]);
        world.drain_wires();
        assert_eq!(world.replica(2).state().digests(), world.replica(1).state().digests());
        assert_eq!(world.get(2, "things/002"), json!(null));
        let sent = (world.sent_bytes - before) as u64;
        assert!(kept >= BYTES / 2 && kept + sent < BYTES * 12 / 10, "{kept} bytes were kept, and {sent} were sent");
    }
}

#[test]
fn a_session_with_a_peer_that_lacks_the_staged_cells_keeps_them() {
    let mut world = half_way(&[0], &[1, 2]);
    world.partition(&[0], &[1, 2]);
    let peer = world.id(1);
    let now = world.now;
    world.nodes[2].replica.with_sync(now, |sync, cx| sync.queue_pull(peer, cx));
    world.settle();
    assert!(world.replica(2).sync().puller().current().is_none());
    assert_eq!(world.get(2, "things/000"), json!(null));
    world.heal();
    world.settle();
    assert!(world.has_converged() && world.replica(2).statistics().bytes_reused > BYTES * 4 / 10);
}

/// Links node 2 to node 0 or 1. The link breaks before it has brought more than `bytes` to node 2.
fn link_briefly(world: &mut TestCluster, peer: usize, bytes: usize) {
    world.heal_but(&[(1 - peer, 2)]);
    let mut carried = 0;
    loop {
        while world.deliver(2, peer) {}
        let next = world.wires.get(&(peer, 2)).and_then(|wire| wire.front());
        carried += next.map_or(0, |(_, message)| message.len());
        if carried > bytes || !world.deliver(peer, 2) {
            break;
        }
    }
    world.partition(&[0, 1], &[2]);
    world.run(100);
}

#[test]
fn a_member_returns_although_no_link_lives_long_enough_for_the_comparison() {
    let mut world = TestCluster::new(3);
    let fields = serde_json::Value::Object((0..100).map(|n| (format!("f{n}"), json!(n))).collect());
    (0..50).for_each(|n| world.put(0, &format!("things/{n}"), fields.clone()));
    world.settle();
    world.partition(&[0, 1], &[2]);
    (10..50).for_each(|n| world.write(0, &format!("things/{n}"), Write::Delete));
    world.settle();
    let clock = world.replica(0).state().clock().clone();
    world.nodes[0].replica.state.raise_floor(&clock);
    (0..10).for_each(|_| link_briefly(&mut world, 0, 30_000));
    assert_eq!((world.get(2, "things/9"), world.get(2, "things/10")), (fields, json!(null)));
}

#[test]
fn a_large_value_arrives_although_no_link_lives_long_enough_for_it() {
    // The same peer resumes its session. Another peer starts a new one.
    for peers in [[0, 0], [0, 1]] {
        let mut world = TestCluster::new(3);
        world.settle();
        world.partition(&[0, 1], &[2]);
        let large = json!({"text": (0..150_000).map(|n| n.to_string()).collect::<String>()});
        world.put(0, "things/large", large.clone());
        world.settle();
        for (round, peer) in peers.into_iter().cycle().take(10).enumerate() {
            world.put(peer, "things/earlier", json!({"text": round.to_string().repeat(20_000)}));
            link_briefly(&mut world, peer, 300_000);
        }
        assert!(world.get(2, "things/large") == large, "{peers:?}");
        assert_eq!(world.replica(2).statistics().malformed, 0);
    }
}

#[test]
fn the_estimate_of_the_rest_is_close() {
    assert_estimate_is_close(half_way(&[0, 1], &[2]));
}

#[test]
fn the_estimate_of_the_rest_leaves_out_the_values_that_the_receiver_has() {
    let mut world = TestCluster::new(3);
    (0..10).for_each(|n| world.put(0, &format!("vms/{n}"), json!({"text": "x".repeat(30_000), "state": "on"})));
    world.settle();
    world.partition(&[0, 1], &[2]);
    (0..10).for_each(|n| world.set(0, &format!("vms/{n}"), "state", "off"));
    assert_estimate_is_close(send_half(world));
}

fn assert_estimate_is_close(mut world: TestCluster) {
    let progress = world.replica(2).sync().puller().progress(world.now).unwrap();
    let before = world.replica(2).statistics();
    world.drain_wires();
    let left = world.replica(2).statistics().bytes_pulled - before.bytes_pulled - progress.received_bytes;
    assert!(progress.left_bytes.unwrap().abs_diff(left) < left / 10, "{progress:?}, but {left} bytes were left");
}

#[test]
fn a_slow_session_does_not_stall_but_gives_way_to_another_peer() {
    let mut world = half_way(&[0, 1], &[2]);
    world.congest(&[0], 2, 60_000);
    world.heal_but(&[(0, 1)]);
    while world.deliver(2, 1) | world.deliver(1, 2) {}
    assert_eq!(world.replica(2).sync().puller().current().map(|(peer, _)| peer), Some(world.id(0)));
    world.deliver(0, 2);
    while world.deliver(2, 1) | world.deliver(1, 2) {}
    assert_ne!(world.get(2, "things/299"), json!(null));
}

#[test]
fn ops_that_wait_for_a_busy_link_are_not_pulled() {
    let mut world = TestCluster::new(3);
    world.settle();
    let pulls = world.replica(2).statistics().pulls;
    world.put(0, "things/late", json!({"text": ""}));
    world.advance_time(10);
    world.congest(&[0], 2, 10_000);
    assert_eq!(world.replica(2).statistics().pulls, pulls);
    // The batch never comes, and the link is not busy any more.
    world.wires.entry((0, 2)).or_default().retain(|(_, bytes)| Message::kind(bytes) != "batch");
    world.settle();
    assert!(world.has_converged());
}

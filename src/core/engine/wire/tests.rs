use serde_json::json;

use crate::clock::{Incarnation, NodeId, ReplicaId};

use crate::engine::message::PROTOCOL;
use crate::engine::test_cluster::{TestCluster, load};
use crate::engine::{Input, Limits, LinkId};

/// Three members. So many earlier replicas have written ops, which were all replaced since.
fn aged(starts: u128) -> TestCluster {
    let mut world = TestCluster::new(3);
    let mut loaded = load(&world.disk(0)).unwrap();
    for start in 0..starts {
        let id = ReplicaId { node: NodeId([77; 32]), incarnation: Incarnation(start.to_le_bytes()) };
        let slot = loaded.state.intern(id).unwrap();
        loaded.state.advance_clock(slot, 3);
    }
    world.damaged = Some(loaded);
    for node in 0..3 {
        restart(&mut world, node);
        world.settle();
    }
    // Each link carries each kind of message once.
    world.run(70_000);
    assert!(world.has_converged());
    world
}

fn restart(world: &mut TestCluster, node: usize) {
    world.restart(node, None);
    world.set(node, "starts/last", "at", world.now.wall_ms);
    world.run(1_000);
}

fn bytes_of(world: &mut TestCluster, act: impl FnOnce(&mut TestCluster)) -> usize {
    let before = world.sent_bytes;
    act(world);
    world.sent_bytes - before
}

#[test]
#[ignore = "slow"]
fn an_old_cluster_sends_about_as_much_as_a_young_one() {
    // The first catch-up of the old cluster needs several parts.
    let [young, old] = [0, 70_000].map(|starts| {
        let world = &mut aged(starts);
        let idle = bytes_of(world, |world| world.run(60_000));
        let writes = bytes_of(world, |world| {
            for n in 0..100 {
                world.set(n % 3, "vms/1", "n", n);
                world.run(100);
            }
        });
        let restart = bytes_of(world, |world| restart(world, 2));
        assert!(world.has_converged());
        [idle, writes, restart]
    });
    println!("bytes of an idle minute, of 100 writes, and of a restart: young {young:?}, old {old:?}");
    assert!(young.iter().zip(old).all(|(young, old)| 10 * old <= 12 * young), "{young:?}, {old:?}");
}

#[test]
fn a_member_with_an_old_disk_pays_only_for_the_starts_that_it_lacks() {
    let world = &mut aged(5_000);
    let disk = world.disk(2);
    (0..20).for_each(|_| restart(world, 1));
    let bytes = bytes_of(world, |world| {
        world.restart(2, Some(disk));
        world.run(1_000);
    });
    assert!(world.has_converged() && bytes < 30_000, "{bytes} B");
    assert_eq!(&world.replica(0).peers().get(&world.id(2)).unwrap().durable, world.replica(0).disk().durable());
}

#[test]
fn nodes_that_came_and_went_leave_room_for_others() {
    let mut world = TestCluster::with_limits(2, Limits { peers: 4, ..Limits::default() });
    world.partition(&[0], &[1]);
    for n in 0..20 {
        let peer = NodeId([n; 32]);
        let link = LinkId(1_000 + u64::from(n));
        world.input(0, Input::LinkUp { peer, link, protocol: PROTOCOL });
        world.input(0, Input::LinkDown { peer, link });
    }
    world.run(61_000);
    assert_eq!(Vec::from_iter(world.replica(0).peers().iter().map(|(node, _)| *node)), [world.id(1)]);
}

#[test]
fn a_departed_member_keeps_only_its_name_and_status_after_a_month() {
    let mut world = TestCluster::new(3);
    let name = format!("members/{}", NodeId([77; 32]));
    let whole = json!({ "name": "gone", "status": "left", "api": "http://gone", "software": "old" });
    world.put(0, &name, whole.clone());
    world.now.wall_ms += crate::engine::Limits::default().departed_ms - 10_000;
    world.settle();
    assert_eq!(world.get(1, &name), whole);
    world.settle();
    assert_eq!(world.get(1, &name), json!({ "name": "gone", "status": "left" }));
}

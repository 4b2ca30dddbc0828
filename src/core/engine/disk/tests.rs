//! Tests of commits, flushes and the replay of the log.

use serde_json::json;

use super::salvage::Salvage;
use crate::clock::ClusterId;
use crate::document::{Address, Write};
use crate::engine::paxos::ConsensusMessage;
use crate::engine::rows::keys::POSITION;
use crate::engine::rows::persist::{DiskWrite, Reclaim, StoreTree};
use crate::engine::state::State;
use crate::engine::test_cluster::{TestCluster, load, load_with};
use crate::engine::{AwaitedDurability, Input, Limits, LoadedStore};

fn cluster(nodes: usize) -> TestCluster {
    TestCluster::with_limits(nodes, Limits::default())
}

#[test]
fn a_write_is_one_append_and_reaches_the_store_within_a_minute() {
    let mut world = cluster(1);
    world.slow_disks = true;
    world.put(0, "vms/1", json!({"a": 1}));
    assert!(matches!(world.nodes[0].pending.make_contiguous(), [(_, DiskWrite::Append(_))]));
    world.sync(0);
    assert_eq!(world.replica(0).disk().durable(), world.replica(0).state().clock());
    assert!(!load(&world.disk(0)).unwrap().state.is_visible("vms/1"));
    world.run(60_200);
    assert!(load(&world.disk(0)).unwrap().state.is_visible("vms/1"));
}

#[test]
fn a_replay_restores_batches_catch_ups_and_the_collection_floor() {
    let mut world = cluster(2);
    (0..3).for_each(|n| world.put(0, &format!("vms/{n}"), json!({"a": n})));
    world.settle();
    world.partition(&[0], &[1]);
    world.write(0, "vms/0", Write::Delete);
    (0..2).for_each(|node| world.set(node, "vms/1", "a", node + 7));
    world.heal();
    world.settle();
    let live = world.replica(1).state();
    let loaded = load_with(&world.disk(1), &world.nodes[1].log).unwrap();
    assert!(loaded.log.replayed > 0 && !live.floor().is_empty());
    let state = loaded.state;
    let kept = state.feed().after(0);
    assert!(
        !kept.is_empty() && kept.iter().all(|change| &*change.name == "vms/1"),
        "only its values compete: {kept:?}"
    );
    let heads = |state: &State| Vec::from_iter(state.replica_table().iter().map(|(slot, _)| state.head(slot)));
    assert_eq!((state.checksum(), heads(&state), state.floor()), (live.checksum(), heads(live), live.floor()));
}

#[test]
fn a_log_is_refused_by_every_other_store() {
    let world = cluster(3);
    for other in [Default::default(), world.disk(2)] {
        let error = load_with(&other, &world.nodes[1].log).unwrap_err().to_string();
        assert!(error.contains("belongs to another"), "{error}");
    }
}

#[test]
fn a_stuck_store_limits_the_log_and_the_journal() {
    let mut world =
        TestCluster::with_limits(1, Limits { flush_bytes: 4_096, record_bytes: 8_192, ..Limits::default() });
    world.slow_disks = true;
    for _ in 0..500 {
        world.incr(0, "vms/1", 1);
        world.advance_time(2);
        let is_append = |(_, write): &(_, DiskWrite)| matches!(write, DiskWrite::Append(_));
        while let Some(at) = world.nodes[0].pending.iter().position(is_append) {
            let (ticket, write) = world.nodes[0].pending.remove(at).unwrap();
            world.complete(0, ticket, write);
        }
        assert!(world.replica(0).state().journal().bytes() <= 8_192);
    }
    assert!(world.nodes[0].log.values().map(Vec::len).sum::<usize>() <= 5 * 4_096);
    world.sync(0);
    world.restart(0, None);
    assert_eq!(world.get(0, "vms/1"), json!({"n": 500}));
}

#[test]
fn commits_use_the_log_again_as_soon_as_the_redo_file_is_synced() {
    let mut world = TestCluster::with_limits(1, Limits { record_bytes: 2_048, ..Limits::default() });
    world.slow_disks = true;
    let is_durable =
        |world: &TestCluster| world.replica(0).disk().durable().covers_all(world.replica(0).state().clock());
    world.put(0, "a/large", json!({"v": "x".repeat(4_000)}));
    let (ticket, votes) = world.nodes[0].pending.pop_front().unwrap();
    world.complete(0, ticket, votes);
    let (ticket, flush) = world.nodes[0].pending.pop_front().unwrap();
    assert!(matches!(flush, DiskWrite::Flush(_)) && !is_durable(&world));
    world.input(0, Input::RedoSynced { ticket });
    assert!(is_durable(&world));
    world.put(0, "a/small", json!({"v": 1}));
    world.sync(0);
    assert!(is_durable(&world));
    world.put(0, "a/second", json!({"v": "x".repeat(4_000)}));
    assert!(world.nodes[0].pending.is_empty(), "only one flush runs at a time");
    world.complete(0, ticket, flush);
    world.restart(0, None);
    assert_eq!(world.get(0, "a/small"), json!({"v": 1}));
}

fn rewrite(world: &mut TestCluster, node: usize) {
    world.nodes[node].replica.reclaim_disk(Reclaim { store: true, log: false }, world.now);
    world.input(node, Input::Tick);
}

#[test]
fn a_rewrite_has_all_rows_that_the_flushes_have_written() {
    let mut world = cluster(3);
    world.run(20_000);
    (0..3).for_each(|n| world.put(0, &format!("vms/{n}"), json!({"a": n})));
    world.restart(0, None);
    world.write(0, "vms/0", Write::Delete);
    world.run(70_000);
    world.nodes[0].replica.flush_store(world.now);
    world.input(0, Input::Tick);
    let rows = |world: &TestCluster| {
        let mut rows = world.disk(0);
        rows.remove(&(StoreTree::Meta, POSITION.to_vec()));
        rows
    };
    let flushed = rows(&world);
    assert!(flushed.keys().any(|(tree, _)| *tree == StoreTree::Ballots));
    world.nodes[0].disk.retain(|(tree, _), _| StoreTree::KEPT_IN_REWRITE.contains(tree));
    rewrite(&mut world, 0);
    assert_eq!(rows(&world), flushed);
}

#[test]
fn a_rewrite_takes_the_place_of_a_failed_flush_and_a_failed_commit() {
    for commit_fails in [false, true] {
        let mut world = cluster(1);
        world.put(0, "a/flushed", json!({"v": 1}));
        world.slow_disks = true;
        world.nodes[0].replica.flush_store(world.now);
        world.input(0, Input::Tick);
        let (ticket, append) = world.nodes[0].pending.pop_front().unwrap();
        world.complete(0, ticket, append);
        world.put(0, "a/logged", json!({"v": 2}));
        for (ticket, write) in std::mem::take(&mut world.nodes[0].pending) {
            match write {
                DiskWrite::Append(_) if !commit_fails => world.complete(0, ticket, write),
                _ => world.input(0, Input::PersistFailed { ticket, reason: "full".into() }),
            }
        }
        assert!(world.replica(0).disk().has_storage_failed());
        assert_eq!(world.replica(0).disk().has_commit_failed(), commit_fails);
        rewrite(&mut world, 0);
        world.sync(0);
        let disk = world.replica(0).disk();
        assert!(!disk.has_storage_failed() && !disk.has_commit_failed() && !disk.is_rewriting());
        assert_eq!(disk.durable(), world.replica(0).state().clock());
        let state = load(&world.disk(0)).unwrap().state;
        assert!(state.is_visible("a/flushed") && state.is_visible("a/logged"));
    }
}

#[test]
fn the_size_of_the_state_follows_its_changes() {
    let mut world = cluster(1);
    let before = world.replica(0).state().bytes();
    for n in 0..30 {
        world.put(0, &format!("a/{}", n % 20), json!({"v": "x".repeat(10_000 + n)}));
    }
    (0..10).for_each(|n| world.write(0, &format!("a/{n}"), Write::Delete));
    world.run(20_000);
    let bytes = world.replica(0).state().bytes();
    let loaded = load_with(&world.disk(0), &world.nodes[0].log).unwrap();
    assert!((100_000..120_000).contains(&(bytes - before)), "{before} -> {bytes}");
    assert_eq!(loaded.state.bytes(), bytes);
}

#[test]
fn own_writes_that_nobody_else_has_survive_a_damaged_store() {
    let mut world = TestCluster::with_limits(3, Limits { parked_batches: 4, flush_ms: 1_000, ..Limits::default() });
    world.put(1, "vms/1", json!({"a": 1}));
    world.settle();
    world.partition(&[1], &[0, 2]);
    (0..20).for_each(|_| world.incr(1, "vms/1", 1));
    world.put(0, "vms/3", json!({"a": 3}));
    world.settle();
    world.nodes[1].log.values_mut().for_each(|file| file[600] ^= 1);
    let mut salvage = Salvage::new(world.id(1));
    world.nodes[1].log.iter().for_each(|(first, file)| salvage.add_file(*first, file));
    world.damaged =
        Some(LoadedStore { cluster: world.replica(0).cluster(), salvaged: salvage.batches, ..LoadedStore::default() });
    world.restart(1, Some(Default::default()));
    world.heal();
    world.settle();
    assert!(world.has_converged());
    assert_eq!((world.get(0, "vms/1"), world.get(1, "vms/3")), (json!({"a": 1, "n": 20}), json!({"a": 3})));
}

#[test]
fn the_only_voter_does_not_take_its_new_writes_for_the_data_of_its_cluster() {
    let mut world = cluster(2);
    world.put(0, "vms/1", json!({"a": 1}));
    world.settle();
    let voters = world.replica(1).consensus().voters().cloned().unwrap();
    assert_eq!(Vec::from_iter(voters.nodes()), [world.id(0)]);
    world.partition(&[0], &[1]);
    world.damaged = Some(LoadedStore { cluster: world.replica(1).cluster(), ..LoadedStore::default() });
    world.restart(0, Some(Default::default()));
    // The voters arrive before the catch-up ends.
    let peer = world.id(1);
    let now = world.now;
    world.nodes[0]
        .replica
        .with_consensus(now, |consensus, cx| consensus.handle_message(peer, ConsensusMessage::Voters(voters), cx));
    world.put(0, "vms/2", json!({"a": 2}));
    world.restart(0, None);
    assert!(world.replica(0).consensus().voters().is_some() && !world.replica(0).membership().has_data());
    assert!(!world.replica(0).membership().has_caught_up(), "it knows no other member, but it is not the only one");
    // A new node learns the voters from node 0, and each of the two gets the ops of the other.
    world.partition(&[2], &[1]);
    let new = world.join_as("new");
    world.put(new, "vms/3", json!({"a": 3}));
    world.settle();
    assert_eq!((world.get(new, "vms/2"), world.get(0, "vms/3")), (json!({"a": 2}), json!({"a": 3})));
    assert!(world.replica(new).consensus().voters().is_some());
    assert_eq!([0, new].map(|node| world.replica(node).membership().has_data()), [false; 2]);
    // After a second rebuild, the voter gets the ops of its first rebuild back.
    world.damaged = Some(LoadedStore { cluster: world.replica(1).cluster(), ..LoadedStore::default() });
    world.restart(0, Some(Default::default()));
    world.settle();
    assert_eq!(world.get(0, "vms/2"), json!({"a": 2}));
    assert_eq!([0, new].map(|node| world.replica(node).membership().has_data()), [false; 2]);
    // The new node gets the data through node 0.
    world.heal_but(&[(1, new)]);
    world.run(3_000);
    assert_eq!([0, 1, new].map(|node| world.replica(node).membership().has_caught_up()), [true; 3]);
    world.partition(&[0], &[1, new]);
    world.restart(0, None);
    assert!(world.replica(0).membership().has_data());
}

#[test]
fn a_node_keeps_its_data_if_it_stores_newer_voters_and_restarts_alone() {
    let mut world = cluster(2);
    world.partition(&[1], &[0, 2, 3]);
    ["ash", "elm"].into_iter().for_each(|name| _ = world.join_as(name));
    world.run(30_000);
    let voters = world.replica(0).consensus().voters().cloned().unwrap();
    assert_eq!(voters.nodes().len(), 3);
    let peer = world.id(0);
    let now = world.now;
    world.nodes[1].replica.with_consensus(now, |consensus, cx| {
        consensus.handle_message(peer, ConsensusMessage::Voters(voters.clone()), cx)
    });
    world.put(1, "vms/1", json!({"a": 1}));
    world.restart(1, None);
    assert_eq!(world.replica(1).consensus().voters(), Some(&voters));
    assert!(world.replica(1).membership().has_data());
}

#[test]
fn the_creator_of_a_cluster_has_the_data_after_a_crash_before_its_first_op() {
    let mut world = TestCluster::without_cluster(1);
    assert!(!world.replica(0).membership().has_data());
    let now = world.now;
    world.nodes[0].replica.found_cluster(ClusterId([7; 16]), now);
    world.carry_out(0);
    let loaded = load_with(&world.disk(0), &world.nodes[0].log).unwrap();
    assert!(loaded.state.clock().is_empty() && loaded.has_data());
}

#[test]
fn log_files_of_earlier_starts_stay_until_every_member_has_their_batches() {
    let mut world = TestCluster::new(2);
    world.partition(&[0], &[1]);
    world.put(0, "vms/1", json!({"a": 1}));
    let file = *world.nodes[0].log.keys().last().unwrap();
    world.restart(0, None);
    world.put(0, "vms/1", json!({"a": 2}));
    assert!(world.nodes[0].log.contains_key(&file));
    world.heal();
    world.settle();
    world.put(0, "vms/1", json!({"a": 3}));
    assert!(!world.nodes[0].log.contains_key(&file));
}

#[test]
fn a_burst_of_writes_that_nobody_awaits_shares_one_commit_but_a_single_write_does_not_wait() {
    let mut world = cluster(1);
    world.put(0, "vms/0", json!({"a": 1}));
    let commits = world.replica(0).statistics().commits;
    for n in 1..10 {
        let write = (Address::new("vms", &n.to_string()).unwrap(), Write::Put(Default::default()));
        let now = world.now;
        world.nodes[0].replica.write(&[write], AwaitedDurability::No, now).unwrap();
        world.carry_out(0);
    }
    assert_eq!(world.replica(0).statistics().commits, commits);
    world.advance_time(1);
    assert_eq!(world.replica(0).statistics().commits, commits + 1);
    world.restart(0, None);
    assert_eq!(world.get(0, "vms/9"), json!({}));

    world.put(0, "vms/0", json!({"a": 2}));
    world.now.mono_us += 200;
    let write = (Address::parse("vms/0").unwrap(), Write::Delete);
    let now = world.now;
    let commits = world.replica(0).statistics().commits;
    world.nodes[0].replica.write(&[write], AwaitedDurability::No, now).unwrap();
    world.carry_out(0);
    assert_eq!(world.replica(0).statistics().commits, commits + 1);
}

#[test]
fn a_peer_reports_an_awaited_batch_that_arrived_during_a_commit() {
    let mut world = cluster(2);
    world.slow_disks = true;
    world.put(1, "vms/1", json!({"a": 1}));
    let write = (Address::parse("vms/2").unwrap(), Write::Put(Default::default()));
    let now = world.now;
    let seq = world.nodes[0].replica.write(&[write], AwaitedDurability::Members, now).unwrap().seq.unwrap();
    world.carry_out(0);
    for node in 0..2 {
        world.sync(node);
        world.drain_wires();
    }
    assert_eq!(world.replica(0).membership().copies_of_own_ops(seq), 2);
}

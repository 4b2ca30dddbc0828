//! Stories in which a session has seen writes that are lost, or only seem to be.

use super::SessionToken;
use crate::document::Write;
use crate::engine::Limits;
use crate::engine::members::member::{self, DepartureKind};
use crate::engine::message::Message;
use crate::engine::test_cluster::TestCluster;

/// Writes at the node, and returns the token of the write.
fn write_at(world: &mut TestCluster, node: usize) -> SessionToken {
    world.set(node, &format!("notes/{node}"), "n", world.now.wall_ms);
    SessionToken::of_write(world.replica(node).id().key(), world.replica(node).own_seq())
}

/// Restarts the node from what its disk had before the write, and returns the token of the write. Call this while the
/// node is cut off, unless others shall have the write.
fn lose_write_at(world: &mut TestCluster, node: usize) -> SessionToken {
    let disk = world.disk(node);
    let token = write_at(world, node);
    world.restart(node, Some(disk));
    token
}

fn cut_off(world: &mut TestCluster, node: usize) {
    let others = Vec::from_iter((0..world.nodes.len()).filter(|other| *other != node));
    world.partition(&[node], &others);
}

fn heal_all_but(world: &mut TestCluster, off: usize) {
    let others = (0..world.nodes.len()).filter(|other| *other != off);
    world.heal_but(&Vec::from_iter(others.map(|other| (other.min(off), other.max(off)))));
}

/// Asks as a node does for its client. No time passes, so no catch-up starts.
fn is_lost_at(world: &mut TestCluster, node: usize, token: &SessionToken) -> bool {
    world.nodes[node].replica.inquire_about(token, world.now);
    world.carry_out(node);
    world.drain_wires();
    let sessions = world.replica(node).sessions();
    assert!(!sessions.is_inquiring(token));
    let Some(surviving) = sessions.surviving_part(token) else { return false };
    assert!(sessions.satisfies(&surviving));
    true
}

fn depart(world: &mut TestCluster, node: usize, kind: DepartureKind) {
    world.write(0, &member::name(world.id(node)), Write::Edits(kind.edits()));
    world.run(2_000);
}

#[test]
fn every_node_knows_that_the_writes_of_several_crashed_nodes_are_lost() {
    let mut world = TestCluster::new(3);
    let mut token = write_at(&mut world, 2);
    world.run(1_000);
    for node in [0, 1] {
        cut_off(&mut world, node);
        token.merge(&lose_write_at(&mut world, node));
    }
    world.heal();
    world.run(3_000);
    for node in 0..3 {
        assert!(is_lost_at(&mut world, node, &token), "{node}");
    }
    let surviving = world.replica(0).sessions().surviving_part(&token).unwrap();
    let saved = token.writes().find(|entry| entry.key == world.replica(2).id().key()).unwrap();
    assert!(surviving.entries.contains(saved), "the session keeps the write that was saved");
}

#[test]
fn a_crashed_node_waits_a_moment_for_a_member_that_is_off() {
    let mut world = TestCluster::new(4);
    cut_off(&mut world, 3);
    cut_off(&mut world, 1);
    let token = lose_write_at(&mut world, 1);
    heal_all_but(&mut world, 3);
    world.run(10_000);
    assert_eq!([0, 1].map(|node| is_lost_at(&mut world, node, &token)), [false; 2]);
    world.run(11_000);
    assert_eq!([0, 1].map(|node| is_lost_at(&mut world, node, &token)), [true; 2]);
}

#[test]
fn the_writes_of_a_former_member_are_lost_although_another_member_is_off() {
    for kind in [DepartureKind::Lost, DepartureKind::Expired] {
        let mut world = TestCluster::new(5);
        cut_off(&mut world, 4);
        cut_off(&mut world, 3);
        let token = write_at(&mut world, 3);
        world.run(5_000);
        assert!(!is_lost_at(&mut world, 1, &token), "the writer may come back");
        depart(&mut world, 3, kind);
        assert!(is_lost_at(&mut world, 1, &token), "{kind:?}");
        cut_off(&mut world, 2);
        world.run(5_000);
        assert!(!is_lost_at(&mut world, 2, &token), "the majority may have the write");
    }
}

#[test]
fn the_writes_of_an_unknown_start_wait_for_a_member_that_is_cut_off() {
    let limits = Limits { flush_ms: 0, away_ms: 10_000, collect_ms: 100, ..Limits::default() };
    let mut world = TestCluster::with_limits(3, limits);
    cut_off(&mut world, 2);
    world.restart(2, None);
    let token = write_at(&mut world, 2);
    world.run(5_000);
    assert!(!is_lost_at(&mut world, 0, &token));
    world.set(0, "notes/later", "n", 1);
    world.run(25_000);
    assert!(is_lost_at(&mut world, 0, &token), "a member that is away does not hold up the session");
}

#[test]
fn a_start_that_no_disk_remembers_has_lost_its_writes() {
    let mut world = TestCluster::new(3);
    cut_off(&mut world, 2);
    let disk = world.disk(2);
    world.restart(2, None);
    let token = write_at(&mut world, 2);
    world.restart(2, Some(disk));
    world.heal();
    world.run(3_000);
    assert_eq!([0, 2].map(|node| is_lost_at(&mut world, node, &token)), [true; 2]);
}

#[test]
fn a_write_is_not_lost_while_a_member_has_it_only_in_memory() {
    let mut world = TestCluster::new(3);
    world.slow_disks = true;
    world.partition(&[2], &[0]);
    let token = write_at(&mut world, 2);
    world.advance_time(50);
    world.drain_wires();
    assert!(world.replica(1).sessions().satisfies(&token));
    cut_off(&mut world, 2);
    world.write(0, &member::name(world.id(2)), Write::Edits(DepartureKind::Lost.edits()));
    assert!(world.replica(0).sessions().question_about(&token).is_some());
    assert!(!is_lost_at(&mut world, 0, &token));
}

#[test]
fn a_node_that_does_not_vote_asks_the_members_through_the_voters() {
    let limits = Limits { flush_ms: 0, mesh_members: 4, group_members: 2, voters: 3, ..Limits::default() };
    let mut world = TestCluster::with_limits(8, limits);
    world.run(15_000);
    let pairs = (0..8).flat_map(|a| (0..8).map(move |b| (a, b)));
    let mut strangers = pairs.filter(|(a, b)| a != b && world.replica(*a).peers().established(&world.id(*b)).is_none());
    let (asker, writer) = strangers.next().unwrap();

    // The write has not left its node yet.
    let token = write_at(&mut world, writer);
    world.wires.retain(|(from, _), _| *from != writer);
    assert!(!is_lost_at(&mut world, asker, &token));
    world.run(6_000);
    assert!(world.replica(asker).sessions().satisfies(&token));

    cut_off(&mut world, writer);
    let token = lose_write_at(&mut world, writer);
    world.heal();
    world.run(15_000);
    assert!(world.replica(asker).peers().established(&world.id(writer)).is_none());
    assert!(is_lost_at(&mut world, asker, &token));
}

#[test]
fn a_node_that_has_restarted_gets_no_answer_to_an_inquiry_of_its_earlier_start() {
    for restarts in [false, true] {
        let mut world = TestCluster::new(3);
        world.settle();
        cut_off(&mut world, 2);
        let token = lose_write_at(&mut world, 2);
        world.heal();
        world.settle();
        world.nodes[1].replica.inquire_about(&token, world.now);
        world.carry_out(1);
        // The voter forwards the question, and waits for node 2.
        while world.deliver(1, 0) | world.deliver(0, 1) {}
        if restarts {
            world.restart(1, None);
        }
        assert_eq!(world.gets_message(1, |it| matches!(it, Message::Lacking { .. })), !restarts);
    }
}

#[test]
fn a_token_that_names_no_write_still_shows_that_it_is_of_another_cluster() {
    let mut world = TestCluster::new(2);
    let replica = world.replica(0);
    let stable = replica.membership().stable_clock();
    let mut token = replica.sessions().token_of(None, &stable);
    assert!(token.writes().next().is_none() && world.replica(1).sessions().satisfies(&token));
    token.entries.iter_mut().for_each(|mark| mark.key ^= 1);
    assert!(!replica.sessions().satisfies(&token));

    // A request that does not wait for its session must not hide the loss from the next one.
    let mut answered = token.clone();
    answered.merge(&replica.sessions().token_of_all(&stable));
    replica.sessions().shorten_token(&mut answered, &stable);
    assert!(is_lost_at(&mut world, 1, &token) && is_lost_at(&mut world, 1, &answered));
}

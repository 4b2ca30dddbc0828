//! Tests of causal delivery. In most, node 0 writes a cause, node 1 writes its effect, and node 2 reads.

use serde_json::json;

use crate::engine::hooks::Hooks;
use crate::engine::test_cluster::TestCluster;
use crate::engine::{Input, Limits, Mutant};

const CAUSE: &str = "notes/cause";
const EFFECT: &str = "notes/effect";

impl TestCluster {
    /// Writes, and delivers the batch only to these nodes. It stays on the wires to the others.
    fn send_to(&mut self, writer: usize, document: &str, receivers: &[usize]) {
        self.advance_time(1);
        self.put(writer, document, json!({ "n": 1 }));
        receivers.iter().for_each(|to| while self.deliver(writer, *to) {});
    }

    fn shows(&self, node: usize) -> [bool; 2] {
        [CAUSE, EFFECT].map(|name| self.replica(node).state().is_visible(name))
    }

    fn pulls(&self, node: usize) -> u64 {
        self.replica(node).statistics().pulls
    }

    /// Like `run`, but nothing from `slow` reaches node 2, whose transport reports that data waits on that link.
    fn run_with_busy_link(&mut self, slow: usize, ms: u64) {
        for _ in 0..ms / 100 {
            let peer = self.id(slow);
            let link = self.replica(2).peers().established(&peer).unwrap().id;
            self.input(2, Input::Backlog { peer, link });
            let others = Vec::from_iter((0..9).map(|n| (n / 3, n % 3)).filter(|wire| *wire != (slow, 2)));
            while others.iter().any(|(from, to)| self.deliver(*from, *to)) {}
            self.advance_time(100);
        }
    }
}

#[test]
fn an_effect_waits_for_its_cause_without_a_pull() {
    let mut world = TestCluster::new(3);
    let pulls = world.pulls(2);
    world.send_to(0, CAUSE, &[1]);
    world.send_to(1, EFFECT, &[2]);
    world.send_to(1, "notes/later", &[2]);
    world.advance_time(300);
    assert_eq!(world.shows(2), [false, false]);
    while world.deliver(0, 2) {}
    assert_eq!(world.shows(2), [true, true]);
    assert!(world.replica(2).parked_batches().is_empty());
    assert_eq!(world.pulls(2), pulls);
}

#[test]
fn a_cause_behind_a_dead_link_is_pulled_from_the_writer_of_the_effect() {
    let mut world = TestCluster::new(3);
    world.partition(&[0], &[2]);
    world.send_to(0, CAUSE, &[1]);
    world.send_to(1, EFFECT, &[2]);
    assert_eq!(world.shows(2), [false, false]);
    world.run(200);
    assert_eq!(world.shows(2), [true, true]);
}

#[test]
fn a_dead_link_costs_at_most_five_pulls_a_second_and_delays_no_write_by_a_second() {
    let mut world = TestCluster::new(3);
    world.partition(&[0], &[2]);
    let pulls = world.pulls(2);
    for n in 0..100 {
        world.send_to(0, &format!("causes/{n}"), &[1]);
        world.send_to(1, &format!("effects/{n}"), &[2]);
        world.run(100);
        assert!(n < 9 || world.replica(2).state().is_visible(&format!("effects/{}", n - 9)), "{n}");
    }
    assert!(world.pulls(2) - pulls <= 50, "{}", world.pulls(2) - pulls);
}

#[test]
fn a_catch_up_with_a_slow_host_does_not_hold_up_the_writes_of_another() {
    let mut world = TestCluster::new(3);
    world.send_to(0, CAUSE, &[1]);
    let slow = world.id(0);
    let now = world.now;
    world.nodes[2].replica.with_sync(now, |sync, cx| sync.queue_pull(slow, cx));
    world.carry_out(2);
    world.send_to(1, EFFECT, &[2]);
    world.run_with_busy_link(0, 1_000);
    assert_eq!(world.shows(2), [true, true]);
}

#[test]
fn a_cause_that_came_by_a_catch_up_or_from_the_disk_is_a_dependency() {
    for restarts in [false, true] {
        let mut world = TestCluster::new(3);
        world.partition(&[0], &[1, 2]);
        world.send_to(0, CAUSE, &[]);
        world.heal_but(&[(0, 2)]);
        world.drain_wires();
        if restarts {
            world.restart(1, None);
            // Only the handshake. The catch-up that follows a heartbeat would bring the cause.
            while world.replica(2).peers().established(&world.id(1)).is_none() {
                assert!(world.deliver(1, 2) | world.deliver(2, 1));
            }
        }
        assert_eq!(world.shows(1), [true, false]);
        world.send_to(1, EFFECT, &[2]);
        assert_eq!((world.shows(2), world.replica(2).parked_batches().len()), ([false, false], 1));
        world.run(1_000);
        assert_eq!(world.shows(2), [true, true]);
    }
}

#[test]
fn a_batch_with_too_many_dependencies_arrives_by_a_catch_up() {
    let mut world = TestCluster::with_limits(4, Limits { frontier_dots: 1, ..Limits::default() });
    world.send_to(1, "notes/first", &[0, 2, 3]);
    world.settle();
    world.send_to(0, "notes/other", &[1, 2]);
    world.send_to(3, CAUSE, &[1]);
    world.send_to(1, EFFECT, &[2]);
    assert_eq!(world.shows(2), [false, false]);
    while world.deliver(2, 1) | world.deliver(1, 2) {}
    assert_eq!(world.shows(2), [true, true]);
}

#[test]
fn a_batch_whose_cause_is_lost_is_dropped_after_a_few_pulls() {
    let mut world = TestCluster::new(3);
    let disks = [0, 1].map(|node| world.disk(node));
    world.send_to(0, CAUSE, &[1]);
    world.send_to(1, EFFECT, &[2]);
    world.partition(&[0], &[1, 2]);
    world.partition(&[1], &[2]);
    disks.into_iter().enumerate().for_each(|(node, disk)| world.restart(node, Some(disk)));
    world.heal();
    let pulls = world.pulls(2);
    world.run(30_000);
    assert_eq!(world.shows(2), [false, false]);
    assert!(world.replica(2).parked_batches().is_empty());
    assert!(world.pulls(2) - pulls <= 10, "{}", world.pulls(2) - pulls);
}

#[test]
fn a_health_result_does_not_wait_but_the_next_write_does() {
    let mut world = TestCluster::new(3);
    world.set(1, "services/web", "port", 80);
    world.settle();
    world.send_to(0, CAUSE, &[1]);
    world.set(1, "services/web", "health_reports", json!({ "n1": "failing" }));
    world.send_to(1, EFFECT, &[2]);
    assert_eq!(world.get(2, "services/web")["health_reports"], json!({ "n1": "failing" }));
    assert_eq!(world.shows(2), [false, false]);
}

#[test]
fn a_write_after_a_catch_up_is_stamped_after_what_that_has_brought() {
    let mut world = TestCluster::new(2);
    world.partition(&[0], &[1]);
    // The clock of node 0 is ahead, but within the allowed skew.
    world.now.wall_ms += 400;
    world.send_to(0, CAUSE, &[]);
    world.now.wall_ms -= 401;
    world.heal();
    world.drain_wires();
    world.put(1, EFFECT, json!({}));
    let stamp = |name| {
        let cells = world.replica(1).state().document(name).unwrap().cells();
        cells.flat_map(|cell| cell.entries()).map(|entry| entry.at).max().unwrap()
    };
    assert!(stamp(EFFECT) > stamp(CAUSE));
}

#[test]
fn a_batch_without_dependencies_still_waits_for_the_creation_of_a_document() {
    let mut world = TestCluster::new(3);
    world.nodes[1].replica.config.hooks = Hooks::new(Some(Mutant::FrontierNotSent), 0, 0);
    world.send_to(0, CAUSE, &[1]);
    world.send_to(1, EFFECT, &[2]);
    assert_eq!(world.shows(2), [false, true]);
    world.advance_time(1);
    world.set(1, CAUSE, "other", 2);
    while world.deliver(1, 2) {}
    assert_eq!(world.replica(2).parked_batches().len(), 1);
    world.settle();
    assert_eq!(world.get(2, CAUSE), json!({ "n": 1, "other": 2 }));
}

//! Tests a node that returns after an outage, while two others keep its link busy with their writes.

use std::collections::VecDeque;

use serde_json::json;

use crate::engine::message::{Lane, Message};
use crate::engine::test_cluster::TestCluster;
use crate::engine::{Input, Limits};

const FAR: usize = 2;
const STEP_MS: u64 = 100;
/// Each writer makes one write in a step. With the headers and the heartbeats, it takes about this much of the link.
const WRITE_BYTES: usize = 4_200;

/// A cluster in which the links to the node `FAR` share one line.
struct BusyLine {
    world: TestCluster,
    bytes_per_step: usize,
    /// The bytes that the line can still carry in this step. It is negative while a large message is on its way.
    credit: isize,
    steps: u64,
    /// The number of requests to pause that `FAR` has sent.
    pauses: usize,
}

impl BusyLine {
    /// The writes take `percent` of the line.
    fn new(world: TestCluster, percent: usize) -> Self {
        Self { world, bytes_per_step: 2 * WRITE_BYTES * 100 / percent, credit: 0, steps: 0, pauses: 0 }
    }

    fn step(&mut self) {
        self.steps += 1;
        for writer in [0, 1] {
            self.world.put(writer, &format!("events/{writer}-{}", self.steps), json!({ "text": "x".repeat(4_000) }));
            self.deliver_control();
        }
        self.credit = self.credit.min(0) + self.bytes_per_step as isize;
        let mut turns = VecDeque::from(if self.steps.is_multiple_of(2) { [0, 1] } else { [1, 0] });
        while self.credit > 0
            && let Some(from) = turns.pop_front()
        {
            let Some((_, message)) = self.world.wires.get(&(from, FAR)).and_then(VecDeque::front) else { continue };
            self.credit -= message.len() as isize;
            self.world.deliver(from, FAR);
            self.deliver_control();
            turns.push_back(from);
            turns.extend(Some(1 - from).filter(|other| !turns.contains(other)));
        }
        self.world.advance_time(STEP_MS);
    }

    /// Delivers all messages but the data that waits for the line.
    fn deliver_control(&mut self) {
        loop {
            let mut has_delivered = false;
            for near in [0, 1] {
                let sent = self.world.wires.get(&(FAR, near)).into_iter().flatten();
                self.pauses += sent.filter(|(_, bytes)| *bytes == Message::PauseGossip(true).encode()).count();
                while self.world.deliver(FAR, near) | self.world.deliver(near, 1 - near) {
                    has_delivered = true;
                }
                let wire = self.world.wires.remove(&(near, FAR)).unwrap_or_default();
                let (data, control): (VecDeque<_>, _) =
                    wire.into_iter().partition(|(_, bytes)| Message::lane(bytes) == Lane::Data);
                self.world.wires.insert((near, FAR), data);
                let peer = self.world.id(near);
                for (link, bytes) in control {
                    self.world.input(FAR, Input::Message { peer, link, bytes });
                    has_delivered = true;
                }
            }
            if !has_delivered {
                return;
            }
        }
    }

    fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    fn cut_off_for(&mut self, ms: u64) {
        self.world.partition(&[0, 1], &[FAR]);
        self.run(ms);
        self.world.heal();
    }

    /// True if `FAR` shows the writes of half a second ago.
    fn is_current(&self) -> bool {
        let state = self.world.replica(FAR).state();
        [0, 1].iter().all(|writer| state.is_visible(&format!("events/{writer}-{}", self.steps - 5)))
    }

    fn is_paused(&self) -> bool {
        [0, 1].iter().any(|near| {
            let link = self.world.replica(*near).peers().established(&self.world.id(FAR));
            link.is_some_and(|link| !link.takes_live_batches())
        })
    }
}

/// The parked batches are those of five seconds.
fn cluster() -> TestCluster {
    TestCluster::with_limits(3, Limits { parked_batches: 100, visited_at_once: usize::MAX, ..Limits::default() })
}

#[test]
fn the_spare_part_of_a_busy_link_is_enough_to_catch_up() {
    let mut line = BusyLine::new(cluster(), 60);
    line.cut_off_for(10_000);
    // The spare 40 % bring the missed writes in 15 s. Twice that time allows for the first and the last round.
    line.run(30_000);
    let pulls = line.world.replica(FAR).statistics().pulls;
    for _ in 0..30 {
        assert!(line.is_current() && !line.is_paused(), "step {}", line.steps);
        line.step();
    }
    assert_eq!(line.world.replica(FAR).statistics().pulls, pulls);
    assert!(!line.world.replica(FAR).sync().needs_link());
}

#[test]
fn a_link_with_much_room_needs_no_pause() {
    let mut line = BusyLine::new(cluster(), 10);
    line.cut_off_for(10_000);
    line.run(4_000);
    assert!(line.is_current());
    assert_eq!(line.pauses, 0);
}

#[test]
fn the_gossip_resumes_if_the_catch_up_breaks_off() {
    let mut line = BusyLine::new(cluster(), 60);
    line.cut_off_for(10_000);
    line.run(3_000);
    assert!(line.is_paused());
    let (source, _) = line.world.replica(FAR).sync().puller().current().unwrap();
    let source = usize::from(source == line.world.id(1));
    line.world.partition(&[source], &[FAR]);
    line.world.settle();
    assert!(line.world.has_converged() && !line.is_paused());
}

#[test]
fn a_peer_of_version_0_5_is_not_asked_to_pause() {
    let mut line = BusyLine::new(TestCluster::of_level(3, 3), 60);
    line.cut_off_for(6_000);
    line.run(3_000);
    assert_eq!(line.pauses, 0);
}

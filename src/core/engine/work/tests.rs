//! Counts the visits of documents, dots and hashes in each step, at two sizes of the state.

use std::cell::Cell;
use std::ops::Range;

use serde_json::json;

use crate::document::{Address, Edit, Write};
use crate::engine::test_cluster::TestCluster;
use crate::engine::{Awaited, Input, Limits};

thread_local! {
    pub(super) static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// A cluster, and the most visits that one step has made.
struct Meter {
    world: TestCluster,
    most: usize,
    /// The steps of this node do not count.
    ignored: Option<usize>,
    /// The most visits in each part of the story.
    parts: Vec<(&'static str, usize)>,
}

impl Meter {
    fn new() -> Self {
        // The test cluster completes a commit within the step. So the flushes must be small.
        let limits =
            Limits { flush_ms: 0, visited_at_once: 128, chunk_bytes: 1_024, chunks_unacked: 4, ..Limits::default() };
        Self { world: TestCluster::with_limits(1, limits), most: 0, ignored: None, parts: Vec::new() }
    }

    /// The last step of a catch-up does not count.
    fn step<T>(&mut self, node: usize, step: impl FnOnce(&mut TestCluster) -> T) -> T {
        let pulled = |world: &TestCluster| world.replica(node).tally().cells_pulled;
        let (visits, before) = (VISITS.get(), pulled(&self.world));
        let result = step(&mut self.world);
        if pulled(&self.world) == before && self.ignored != Some(node) {
            self.most = self.most.max(VISITS.get() - visits);
        }
        result
    }

    fn end_part(&mut self, name: &'static str) {
        self.parts.push((name, std::mem::take(&mut self.most)));
    }

    /// Writes on node 0, ten documents in each step.
    fn write(&mut self, documents: Range<usize>, write: &Write) {
        let writes = Vec::from_iter(documents.map(|n| (Address::parse(&name(n)).unwrap(), write.clone())));
        for writes in writes.chunks(10) {
            self.step(0, |world| {
                world.nodes[0].replica.write(writes, Awaited::Here, world.now).unwrap();
                world.carry_out(0);
            });
        }
    }

    /// Delivers at most one message on each wire. If there is none, each node gets a tick.
    fn advance(&mut self, tick_ms: u64) {
        let wires = Vec::from_iter(self.world.wires.iter().filter(|(_, wire)| !wire.is_empty()).map(|(pair, _)| *pair));
        for (from, to) in &wires {
            self.step(*to, |world| world.deliver(*from, *to));
        }
        if wires.is_empty() {
            self.world.now.wall_ms += tick_ms;
            self.world.now.mono_us += tick_ms * 1_000;
            (0..self.world.nodes.len()).for_each(|node| self.step(node, |world| world.input(node, Input::Tick)));
        }
    }

    #[track_caller]
    fn run_until(&mut self, tick_ms: u64, is_done: impl Fn(&TestCluster) -> bool) {
        for _ in 0..20_000 {
            if is_done(&self.world) {
                return;
            }
            self.advance(tick_ms);
        }
        panic!("no end after {:?}", self.parts);
    }
}

/// The order of the names differs from the order of the writes.
fn name(n: usize) -> String {
    format!("things/{}-{n}", n * 7_919 % 1_000)
}

fn set(value: usize) -> Write {
    Write::Upsert(vec![Edit::Set { field: "v".into(), value: json!(value) }])
}

fn is_clean(world: &TestCluster) -> bool {
    world.agree() && world.nodes.iter().all(|node| node.replica.state().counts().removal_records == 0)
}

fn is_half_way(world: &TestCluster) -> bool {
    let progress = world.replica(1).sync().puller().progress(world.now);
    progress.is_some_and(|progress| progress.left_bytes.is_some_and(|left| left < progress.received_bytes))
}

/// The most visits of one step, in each part of the life of a cluster with this many documents.
fn story(size: usize) -> Vec<(&'static str, usize)> {
    let mut meter = Meter::new();
    meter.write(0..size, &set(0));
    meter.end_part("new documents");

    // This leaves more dead dots than live ones.
    (1..size / 4 + 120).for_each(|round| meter.write(0..10, &set(round)));
    meter.end_part("overwrites");

    meter.write(0..1, &Write::Delete);
    meter.run_until(100, is_clean);
    meter.end_part("one deletion");

    let take = |world: &mut TestCluster, since: Option<&_>| world.nodes[0].replica.checkpoint(since, None, world.now);
    let full = meter.step(0, |world| take(world, None)).unwrap();
    let base = meter.step(0, |world| world.replica(0).base_snapshot());
    let before = meter.world.replica(0).state().snapshot().finish();
    meter.end_part("full snapshots");
    meter.write(0..size, &set(1));
    let (full, base) = (full.finish(), base.finish().documents);
    assert!(base.len() == before.len() && base.iter().zip(&before).all(|(a, b)| a.0 == b.0 && a.1.is_same(&b.1)));
    assert!(base.is_sorted_by_key(|(name, _)| name) && full.header.changed == base.len() as u64);
    meter.end_part("writes beside snapshots");
    let changes = meter.step(0, |world| take(world, Some(&full.mark()))).unwrap();
    assert_eq!(changes.finish().header.changed, size as u64);
    meter.end_part("incremental checkpoint");

    meter.world.join_as("n1");
    meter.run_until(1, |world| !world.replica(0).sync().server().is_empty());
    meter.write(size - 10..size, &Write::Delete);
    meter.run_until(1, is_half_way);
    meter.end_part("start of a join");

    // The session cannot be resumed, so both sides compare the kept cells. The receiver does that in one step.
    meter.world.partition(&[0], &[1]);
    meter.world.restart(0, None);
    meter.ignored = Some(1);
    meter.world.heal();
    meter.run_until(1, TestCluster::agree);
    assert!(meter.world.replica(1).tally().bytes_reused > 0);
    meter.ignored = None;
    meter.end_part("rest of a join");

    meter.world.run(20_000);
    meter.world.partition(&[0], &[1]);
    meter.write(1..2, &Write::Delete);
    let clock = meter.world.replica(0).state().clock.clone();
    meter.world.nodes[0].replica.state.raise_floor(&clock);
    let compared = meter.world.replica(1).tally().compared;
    meter.world.heal();
    meter.run_until(1, TestCluster::agree);
    assert!(meter.world.replica(1).tally().compared > compared && meter.world.get(1, &name(1)).is_null());
    meter.end_part("return below the floor");

    meter.world.run(20_000);
    meter.world.partition(&[0], &[1]);
    meter.world.run(5_000);
    meter.write(2..size - 10, &set(2));
    meter.world.heal();
    meter.run_until(1, TestCluster::agree);
    meter.end_part("return after many changes");
    // The report of the partition reads all names that the peers have found.
    meter.world.run(20_000);

    meter.ignored = Some(1);
    meter.write(2..size - 10, &Write::Delete);
    meter.run_until(100, is_clean);
    assert_eq!(meter.world.replica(0).state().collection("things").count(), 1);
    meter.end_part("all deletions");
    meter.parts
}

#[test]
fn no_step_grows_with_the_state() {
    // Some steps grow up to a fixed size, which the small state has reached.
    let (small, large) = (story(1_100), story(4_400));
    let grown = Vec::from_iter(small.iter().zip(&large).filter(|(small, large)| large.1 > 2 * small.1));
    assert!(grown.is_empty(), "{grown:?}");
}

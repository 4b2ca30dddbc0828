//! More nodes with workers must not make a queue slower. These tests measure that in virtual time, which counts round
//! trips and syncs, and does not depend on the speed of the host.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot_core::document::plan::Write;
use folkmoot_fleet::Host;
use folkmoot_fleet::host::locked;
use folkmoot_fleet::tasks::workflow::address;
use folkmoot_fleet::tasks::{Ended, NextClaim, Queue, TaskSpec, Tasks};
use serde_json::json;

use super::flows::SimHost;
use super::plan::Plan;
use super::scenario::Scenario;
use super::simulation::Simulation;
use super::trace::Trace;
use super::world::HookChoice;

const ROUND_TRIP_MS: u64 = 20;
const LEASE: Duration = Duration::from_secs(60);

/// A cluster with one queue, whose nodes are all equally far apart.
pub(super) struct Site {
    pub simulation: Simulation,
    pushed: usize,
    /// The node of each task that is done.
    done: Arc<Mutex<Vec<usize>>>,
}

impl Site {
    pub fn new(nodes: usize, round_trip_ms: u64, seed: u64) -> Self {
        let delay_ms = round_trip_ms / 2;
        let text = format!(
            "version = 1\nname = 'queue'\nextra_faults = false\ncluster.nodes = {nodes}\nworkload.rate = 0\n\
             network = {{ delay_ms = [{delay_ms}, {delay_ms}], jitter_ms = 0.5 }}\ndisk.sync_ms = [0.2, 0.5]"
        );
        let plan = Plan::new(&Scenario::parse(&text).unwrap(), seed);
        let simulation = Simulation::new(plan, HookChoice { mutant: None, rare: 0 }, Trace::default());
        let mut site = Self { simulation, pushed: 0, done: Arc::default() };
        site.pass_ms(10_000);
        site
    }

    pub fn pass_ms(&mut self, ms: u64) {
        self.simulation.run_until(self.simulation.driver.world.now_us + ms * 1_000);
        assert!(self.simulation.driver.world.finding.is_none(), "{:?}", self.simulation.driver.world.finding);
    }

    fn is_voter(&self, node: usize) -> bool {
        let replica = self.simulation.driver.world.hosts[node].replica().unwrap();
        replica.consensus().is_voter(&replica.id().node)
    }

    /// Pushes tasks at the first node.
    pub fn push(&mut self, count: usize) {
        let numbers = self.pushed..self.pushed + count;
        self.pushed += count;
        self.simulation.driver.world.begin_flow(0, None, move |host| async move {
            for id in numbers.map(|n| format!("job-{n}")) {
                let spec = TaskSpec { queue: "q".into(), ..TaskSpec::default() };
                let fields = Tasks::on(host.clone()).new_fields(&id, &spec).await.unwrap();
                host.write(&[(address(&id).unwrap(), Write::Put(fields))]).unwrap();
            }
        });
    }

    /// Starts so many workers in all, at these nodes in turn.
    fn start(&mut self, workers: usize, nodes: &[usize]) {
        for (n, &node) in nodes.iter().cycle().take(workers).enumerate() {
            let done = self.done.clone();
            self.simulation.driver.world.begin_flow(node, None, move |host| work(host, format!("w{node}-{n}"), done));
        }
    }

    /// The time until all tasks are done.
    fn finish_ms(&mut self) -> u64 {
        let is_finished = |_: &u64| {
            self.pass_ms(1);
            locked(&self.done).len() == self.pushed
        };
        (1..60_000).find(is_finished).expect("each task must be done, and only once")
    }
}

async fn work(host: SimHost, worker: String, done: Arc<Mutex<Vec<usize>>>) {
    let queue = Queue::on(host.clone(), "q");
    loop {
        let mut next = queue.claim(&worker, LEASE, Duration::from_secs(30)).await.unwrap();
        while let Some(claim) = next {
            host.sleep(Duration::from_millis(1)).await;
            let (ended, wanted) = (Ended::Done { result: json!(1) }, NextClaim { worker: &worker, lease: LEASE });
            next = queue.end_and_claim(&claim.task.id, claim.hold(), &ended, wanted).await.unwrap().next;
            locked(&done).push(host.index());
        }
    }
}

/// The time for a backlog, and the number of tasks that each of the workers' nodes has done.
fn backlog(mut site: Site, tasks: usize, workers: usize, nodes: &[usize]) -> (u64, Vec<usize>) {
    site.push(tasks);
    site.pass_ms(2_000);
    site.start(workers, nodes);
    let took_ms = site.finish_ms();
    (took_ms, nodes.iter().map(|node| locked(&site.done).iter().filter(|it| *it == node).count()).collect())
}

/// Nodes that start at the same moment cannot know of each other. A loser needs a round trip to find other tasks, and two
/// to take over the last ones of a slower node. This does not grow with the queue.
const ROUND_TRIPS_LOST_MAX: u64 = 3;

#[test]
fn the_same_workers_are_as_fast_at_three_nodes_as_at_one() {
    for (round_trip_ms, tasks, workers) in [(ROUND_TRIP_MS, 45, 3), (ROUND_TRIP_MS, 60, 12), (200, 45, 3)] {
        let (alone_ms, _) = backlog(Site::new(3, round_trip_ms, 1), tasks, workers, &[0]);
        let (spread_ms, shares) = backlog(Site::new(3, round_trip_ms, 1), tasks, workers, &[0, 1, 2]);
        let allowed_ms = alone_ms + ROUND_TRIPS_LOST_MAX * round_trip_ms;
        assert!(spread_ms <= allowed_ms, "{workers} workers: {spread_ms} ms against {alone_ms}");
        assert!(shares.iter().all(|share| *share >= tasks / 6), "a node starves: {shares:?}");
    }
}

/// The times for a backlog if one, two or three nodes have so many workers each. They are all voters, or none is.
fn times_with_more_nodes(are_voters: bool, tasks: usize, workers: usize, seed: u64) -> [u64; 3] {
    [1, 2, 3].map(|count| {
        let members = if are_voters { 3 } else { 8 };
        let site = Site::new(members, ROUND_TRIP_MS, seed);
        let nodes = Vec::from_iter((0..members).filter(|node| site.is_voter(*node) == are_voters).take(count));
        assert_eq!(nodes.len(), count);
        backlog(site, tasks, count * workers, &nodes).0
    })
}

#[test]
#[ignore = "slow"]
fn each_further_node_with_workers_makes_a_queue_faster() {
    for are_voters in [true, false] {
        for (seed, workers) in (1..).zip([1, 1, 2]) {
            let times = times_with_more_nodes(are_voters, 60 * workers, workers, seed);
            assert!(times.is_sorted_by(|fewer, more| more < fewer), "voters: {are_voters}, seed {seed}: {times:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn further_members_without_a_vote_lose_only_their_first_round_trips_in_a_short_queue() {
    for (seed, workers) in (1..).zip([1, 1, 4]) {
        let times = times_with_more_nodes(false, 20 * workers, workers, seed);
        let is_as_fast = |fewer: &u64, more: &u64| *more <= fewer + ROUND_TRIPS_LOST_MAX * ROUND_TRIP_MS;
        assert!(times.is_sorted_by(is_as_fast), "seed {seed}: {times:?}");
    }
}

/// The first node leaves ballots behind, for the tasks that it has prepared. They look like those of a rival.
#[test]
#[ignore = "slow"]
fn a_member_without_a_vote_keeps_the_order_of_a_queue_that_another_node_has_left() {
    let mut site = Site::new(8, ROUND_TRIP_MS, 1);
    site.push(20);
    let claimed = Arc::new(Mutex::new(Vec::new()));
    for node in Vec::from_iter((0..8).filter(|node| !site.is_voter(*node)).take(2)) {
        site.pass_ms(2_000);
        let claimed = claimed.clone();
        site.simulation.driver.world.begin_flow(node, None, move |host| async move {
            for _ in 0..10 {
                let claim = Queue::on(host.clone(), "q").claim("w", LEASE, LEASE).await.unwrap().unwrap();
                locked(&claimed).push(claim.task.id);
            }
        });
        site.pass_ms(2_000);
    }
    assert_eq!(*locked(&claimed), Vec::from_iter((0..20).map(|n| format!("job-{n}"))));
}

#[test]
fn idle_workers_at_other_nodes_do_not_delay_a_new_task() {
    let wait_ms = |nodes: &[usize]| {
        let mut site = Site::new(3, ROUND_TRIP_MS, 1);
        site.start(nodes.len(), nodes);
        let one_task = |_| {
            site.pass_ms(1_500);
            site.push(1);
            site.finish_ms()
        };
        (0..8).map(one_task).max().unwrap()
    };
    let (alone_ms, spread_ms) = (wait_ms(&[0]), wait_ms(&[0, 1, 2]));
    // Another node may get the task, which first has to travel there. But nobody pays for a lost ballot.
    assert!(spread_ms < alone_ms + ROUND_TRIP_MS, "{spread_ms} ms against {alone_ms}");
}

//! A steady stream of tasks, and workers at each host that behave like `queue work`. Each region is a site with a queue
//! of its own, and all sites share one more queue.
//!
//! These workers keep their leases and never fail, so a run can expect that no task runs twice, or that each side of a
//! partition gets its offline tasks done.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_fleet::tasks::{Ended, QUEUE_DEFAULT, TaskSpec};

use super::fault::Fault;
use super::oracle::attempts::Attempts;
use super::rng::Rng;
use super::task_workers::{Client, Fate, Reach, Shift, Wanted, Workers};
use super::world::World;

const LEASE: Duration = Duration::from_secs(6);
/// The numbers of a host's workers begin here, above those of the other clients.
const FIRST_WORKER: usize = 1_000;
/// A side that is cut off must be at work again after this time, in µs.
const RESUMED_US: u64 = 15_000_000;
/// It then has this long for each task, in µs, which allows for the lease of a worker that dies.
const DONE_US: u64 = 11_000_000;

#[derive(Debug, Default)]
pub(super) struct Queues {
    rng: Rng,
    /// The offline tasks in the queues of the sites.
    of_sites: BTreeMap<String, Creation>,
    /// For each host and queue, the last offline task that it has created there, unless that has a prerequisite.
    last: BTreeMap<(usize, String), (String, u64)>,
}

#[derive(Debug)]
struct Creation {
    host: usize,
    at_us: u64,
    /// The creation of its prerequisite, or else its own.
    first_us: u64,
}

fn site_of(world: &World, host: usize) -> String {
    format!("site-{}", world.network.region(host))
}

impl Queues {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "queues"), ..Self::default() }
    }

    /// The next task that a client at this host creates.
    pub fn next_task(&mut self, world: &World, home: usize, id: &str, may_be_offline: bool) -> TaskSpec {
        let is_shared = self.rng.happens(0.4);
        let queue = if is_shared { QUEUE_DEFAULT.to_owned() } else { site_of(world, home) };
        let is_offline = may_be_offline && self.rng.happens(0.7);
        let prerequisite = self.last.remove(&(home, queue.clone())).filter(|_| self.rng.happens(0.6));
        if is_offline && prerequisite.is_none() {
            self.last.insert((home, queue.clone()), (id.to_owned(), world.now_us));
        }
        if is_offline && !is_shared {
            let first_us = prerequisite.as_ref().map_or(world.now_us, |(_, at_us)| *at_us);
            self.of_sites.insert(id.to_owned(), Creation { host: home, at_us: world.now_us, first_us });
        }
        TaskSpec {
            queue,
            after: prerequisite.into_iter().map(|(id, _)| id).collect(),
            offline: Some(is_offline),
            backoff_ms: 100,
            // A task that waits when a partition begins runs on both sides.
            delay_ms: if is_shared { self.rng.between(0, 4_000) } else { 0 },
            ..TaskSpec::default()
        }
    }

    /// Lets each idle worker ask for its next task. A host has two workers for its site, and one for the shared queue.
    pub fn keep_working(&mut self, world: &mut World, workers: &mut Workers) {
        for (host, number) in (0..world.hosts.len()).flat_map(|host| (0..3).map(move |number| (host, number))) {
            let id = (host, FIRST_WORKER + number);
            if workers.is_busy(id) {
                continue;
            }
            let is_shared = number == 2;
            let queue = if is_shared { QUEUE_DEFAULT.to_owned() } else { site_of(world, host) };
            let work_ms = if is_shared && self.rng.happens(0.25) { 8_000 } else { 300 };
            let shift = Shift {
                pool: None,
                client: if number == 1 && host % 2 == 0 { Client::Previous } else { Client::Current },
                reach: if number == 0 { Reach::OwnNode } else { Reach::OwnSide },
                wanted: Wanted::Next(queue, Duration::from_secs(1)),
                lease: LEASE,
                work: Duration::from_millis(self.rng.between(0, work_ms)),
                timeout: Duration::from_millis(1_500),
                starts: self.rng.happens(0.5),
                renews: true,
                is_stubborn: false,
                fate: if self.rng.happens(0.05) { Fate::Dies } else { Fate::Succeeds },
            };
            workers.begin(world, id, shift);
        }
    }

    /// Finds an offline task that the side of its creator should have done during a partition. It is a mistake of the
    /// scenario if there is no task to check.
    pub fn undone_offline_work(&self, world: &World, attempts: &Attempts) -> Option<String> {
        let mut has_checked = false;
        for Fault { at, heal, groups, .. } in &world.plan.scenario.faults {
            let Some((groups, heal)) = groups.as_ref().zip(*heal) else { continue };
            let side = |host: usize| groups.iter().position(|group| group.contains(&host));
            for (id, creation) in self.of_sites.iter().filter(|(_, it)| it.first_us > at.as_us()) {
                let due_us = creation.at_us.max(at.as_us() + RESUMED_US) + DONE_US;
                if due_us > heal.as_us() {
                    continue;
                }
                has_checked = true;
                let runs = attempts.runs.iter().filter(|run| run.task.id == *id);
                let mut receipts =
                    runs.filter(|run| matches!(run.report, Some(Ended::Done { .. }))).filter_map(|it| it.receipt);
                if !receipts.any(|it| it.at_us <= due_us && side(it.host) == side(creation.host)) {
                    return Some(format!("the offline task {id} was not done in time on the side that created it"));
                }
            }
        }
        (!has_checked).then(|| "no offline task of the kind `queue` was created early in a long partition".to_owned())
    }
}

/// Finds a task that was handed out again although its worker lived. It is a mistake of the scenario if none has run.
pub(super) fn task_that_ran_twice(attempts: &Attempts) -> Option<String> {
    let mut living = BTreeMap::new();
    for (number, run) in attempts.runs.iter().enumerate().filter(|(_, run)| !run.has_died) {
        if let Some(first) = living.insert(&run.task.id, number) {
            return Some(format!("the task {} was handed out twice, as run {first} and as run {number}", run.task.id));
        }
    }
    living.is_empty().then(|| "no task has run".to_owned())
}

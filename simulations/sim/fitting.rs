//! Tasks that need CPUs, and VMs that reserve them. Each host has one registered worker, which runs several tasks at
//! once through the host's own node.
//!
//! The checks count what the workers really run, and not what the nodes believe: tasks and VMs together never exceed a
//! host's capacity, small tasks do not pass a large one for ever, and nothing stays taken in the end.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::document::{Address, Write};
use folkmoot_fleet::capacity::{Amounts, Capacities};
use folkmoot_fleet::tasks::{QUEUE_DEFAULT, TaskSpec, Tasks};
use folkmoot_fleet::workers::{self, Resources, WorkerSpec};

use super::flows::SimHost;
use super::oracle::{Verdict, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::task_workers::{Client, Fate, Reach, Shift, Wanted, Workers};
use super::workload::Kind;
use super::world::World;

pub(super) const CPUS: &str = "cpus";
const CAPACITY: u64 = 8;
/// The numbers of the slots in which a host runs tasks.
const SLOTS: std::ops::Range<usize> = 2_000..2_006;
const VM: &str = "guests/only";
/// The task with this number needs a whole host. By then, the hosts are busy.
const LARGE_TASK: u64 = 24;
/// A host keeps room for one task at a time, once that has been first in line for 30 s. It must have made room after
/// this time, in µs.
const LARGE_WAIT_US: u64 = 42_000_000;

#[derive(Debug, Default)]
pub(super) struct Fitting {
    rng: Rng,
    /// When the large task was created, in µs.
    large_us: Option<u64>,
}

/// The CPUs of the VM that runs on each host.
pub(super) type Guests = BTreeMap<usize, u64>;

/// The name of the registered worker of a host.
pub(super) fn pool_of(host: usize) -> String {
    format!("pool-{host}")
}

fn cpus(amount: u64) -> Resources {
    Resources([(CPUS.to_owned(), amount)].into())
}

impl Fitting {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "fitting"), large_us: None }
    }

    pub fn next_task(&mut self, world: &World, number: u64) -> TaskSpec {
        // A VM would leave no room for a large task, and a fault would delay it.
        let scenario = &world.plan.scenario;
        let is_calm = scenario.faults.is_empty() && !scenario.workload.mix.contains_key(&Kind::Reserve);
        let is_large = is_calm && number == LARGE_TASK;
        if is_large {
            self.large_us = Some(world.now_us);
        }
        TaskSpec {
            payload: number.into(),
            needs: cpus(if is_large { CAPACITY } else { self.rng.between(1, 4) }),
            offline: Some(self.rng.happens(0.6)),
            backoff_ms: 100,
            ..TaskSpec::default()
        }
    }

    /// Lets each host ask for tasks in all of its idle slots at once.
    pub fn keep_working(&mut self, world: &mut World, workers: &mut Workers) {
        for host in 0..world.hosts.len() {
            register(world, host);
            for slot in SLOTS {
                let shift = Shift {
                    pool: Some(pool_of(host)),
                    client: Client::Current,
                    reach: Reach::OwnNode,
                    wanted: Wanted::Next(QUEUE_DEFAULT.to_owned(), Duration::from_millis(500)),
                    lease: Duration::from_secs(2),
                    work: Duration::from_millis(self.rng.between(500, 3_000)),
                    timeout: Duration::from_secs(1),
                    starts: false,
                    renews: true,
                    is_stubborn: false,
                    fate: if self.rng.happens(0.1) { Fate::Dies } else { Fate::Succeeds },
                };
                workers.begin(world, (host, slot), shift);
            }
        }
    }

    /// Starts the VM of a host once its node has reserved room for it, or stops it.
    pub fn start_or_stop_vm(&mut self, world: &mut World, host: usize, workers: &mut Workers) {
        if world.flows.is_busy(host, VM) {
            return;
        }
        if workers.guests.remove(&host).is_some() {
            return world.begin_flow(host, Some(VM.to_owned()), move |node| async move {
                _ = Capacities::on(node).release(&pool_of(host), VM).await;
            });
        }
        let size = self.rng.between(1, 3);
        world.begin_flow(host, Some(VM.to_owned()), move |node| async move {
            let amounts: Amounts = [(CPUS, size)].into_iter().collect();
            if Capacities::on(node.clone()).place(&pool_of(host), VM, &amounts).await.is_ok() {
                node.report(move |programs, world| {
                    let workers = &mut programs.tasks.workers;
                    workers.guests.insert(host, size);
                    world.probes.reached(Probe::PlacedBesideTasks);
                    let verdict = check_capacity(host, workers.cpus_in_use(world, host));
                    world.record_verdict(host, verdict);
                });
            }
        });
    }

    pub fn check_large_task(&self, world: &World, workers: &Workers) -> Verdict {
        let Some(created_us) = self.large_us else { return Ok(()) };
        let runs = &workers.attempts.runs;
        let of_older_tasks = runs.iter().filter(|run| run.task.payload.as_u64() < Some(LARGE_TASK));
        let first_in_line_us = of_older_tasks.map(|run| run.claimed_us).fold(created_us, u64::max);
        if world.now_us < first_in_line_us + LARGE_WAIT_US || runs.iter().any(|run| run.task.payload == LARGE_TASK) {
            return Ok(());
        }
        wrong("fit", "small tasks keep passing the large one")
    }
}

fn register(world: &mut World, host: usize) {
    let Ok(address) = Address::new(workers::COLLECTION, &pool_of(host)) else { return };
    let spec = WorkerSpec { capacity: Some(cpus(CAPACITY)), ..WorkerSpec::default() };
    if !world.is_visible(host, address.as_str())
        && let Ok(edits) = workers::update(None, &spec)
    {
        world.begin_flow(host, None, move |node| async move { _ = node.write(&[(address, Write::Upsert(edits))]) });
    }
}

pub(super) fn check_capacity(host: usize, used: u64) -> Verdict {
    if used <= CAPACITY {
        return Ok(());
    }
    wrong("fit", format!("the tasks and the VM on {} use {used} of its {CAPACITY} CPUs", pool_of(host)))
}

/// Checks a node once no worker is left.
pub(super) fn check_nothing_taken(node: &SimHost) -> Verdict {
    Tasks::on(node.clone()).with_index(|index| match index.resources_in_use().find(|(_, used)| used.get(CPUS) > 0) {
        Some((pool, used)) => wrong("fit", format!("no task runs, but {} CPUs of {pool} stay taken", used.get(CPUS))),
        None => Ok(()),
    })
}

//! Clients that create tasks, and workers that do them. Both use the same workflows as a real node.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::paxos::DocumentRegister;
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::{
    COLLECTION, Ended, QUEUE_DEFAULT, Queue, Task, TaskError, TaskSpec, TaskState, Tasks as Workflows, fields_of,
};
use serde_json::{Value as Json, json};

use super::deletion::delete;
use super::driver::Driver;
use super::flows::SimHost;
use super::oracle::decisions::DecisionHistory;
use super::oracle::fence::Resources;
use super::oracle::tasks::Prerequisites;
use super::oracle::{Verdict, tasks, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::simulation::Simulation;
use super::workload::Transaction;
use super::world::World;

/// Maximum number of tasks in a run.
const TASKS_MAX: usize = 24;
/// After the faults are healed, all tasks must end within this time. The limit allows for leases of up to 1.5 s, for
/// backoffs, and for requests to the voters.
const END_US: u64 = 60_000_000;
/// Maximum number of attempts to report how a task ended.
const TRIES_MAX: usize = 5;
/// The start of the subject of a workflow that retries a task.
const RETRY: &str = "retry-";

#[derive(Debug, Default)]
pub struct Tasks {
    rng: Rng,
    made: usize,
    resources: Resources,
    prerequisites: Prerequisites,
}

/// How a worker does a task.
#[derive(Clone, Debug)]
struct Shift {
    client: usize,
    /// The task to claim. If it is `None`, the worker claims the next task from the queue.
    task: Option<usize>,
    lease: Duration,
    /// The durations of two pauses: one before the worker starts the task, and one before it ends the task. A pause can
    /// be longer than the lease.
    naps: [Duration; 2],
    starts: bool,
    end: Ended,
}

fn id(task: usize) -> String {
    format!("t{task}")
}

fn name(task: usize) -> String {
    format!("{COLLECTION}/t{task}")
}

impl Tasks {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "tasks"), ..Self::default() }
    }

    fn new_task(&mut self, world: &mut World, home: usize) -> Option<(Address, Write)> {
        let task = self.made;
        let count = self.rng.below(3).min(self.made as u64);
        self.made += 1;
        let spec = TaskSpec {
            after: (0..count).map(|_| id(self.rng.index(task))).collect(),
            payload: json!(task),
            max_attempts: self.rng.between(1, 4) as u32,
            backoff_ms: self.rng.between(0, 300),
            ..TaskSpec::default()
        };
        let address = Address::parse(&name(task)).ok()?;
        if spec.after.is_empty() {
            return Some((address, Write::Put(fields_of(&spec, world.now(home).wall_ms).ok()?)));
        }
        self.prerequisites.of.insert(id(task), spec.after.clone());
        world.begin_flow(home, None, move |host| async move {
            if let Ok(fields) = Workflows::on(host.clone()).new_fields(&id(task), &spec).await {
                _ = host.write(&[(address, Write::Put(fields))]);
            }
        });
        None
    }

    fn shift(&mut self, client: usize, task: Option<usize>) -> Shift {
        let rng = &mut self.rng;
        let mut nap = || Duration::from_millis(rng.between(0, 600));
        let naps = [nap(), nap()];
        let end = match rng.below(10) {
            0..6 => Ended::Done { result: json!(rng.below(1_000)) },
            6..9 => Ended::Failed { error: "no luck".to_owned(), retry: rng.happens(0.8) },
            _ => Ended::GivenBack,
        };
        let lease = Duration::from_millis(rng.between(100, 1_500));
        Shift { client, task, lease, naps, starts: rng.happens(0.5), end }
    }

    /// Checks a decision that a quorum made about a task.
    pub fn decided(&mut self, task: &str, guard: &DocumentRegister, history: &DecisionHistory) -> Verdict {
        tasks::check(task, history)?;
        self.resources.held("tasks", task, &guard.lock)
    }

    /// Lets a client take one random action: create a task, work on a task, change a task, or retry one.
    pub(super) fn act(&mut self, world: &mut World, home: usize, client: usize, transaction: &mut Transaction) {
        if self.made == 0 || self.made < TASKS_MAX && self.rng.happens(0.15) {
            transaction.writes.extend(self.new_task(world, home));
            return;
        }
        let task = self.rng.index(self.made);
        match self.rng.below(12) {
            10.. => transaction.writes.extend(self.change_task(world, home, task)),
            0 => {
                let edit = Write::Edits(vec![Task::ask_to_cancel()]);
                let open = task_at(world, home, task).is_some_and(|task| task.state.may_become(TaskState::Cancelled));
                let wanted = open && self.rng.happens(0.3);
                transaction.writes.extend(Address::parse(&name(task)).ok().filter(|_| wanted).map(|at| (at, edit)));
            }
            1..5 if task_at(world, home, task).is_some_and(|task| can_be_retried(&task)) => retry(world, home, task),
            _ => {
                let task = Some(task).filter(|_| self.rng.happens(0.5));
                let shift = self.shift(client, task);
                Self::begin_shift(world, home, shift);
            }
        }
    }

    /// Deletes some of the tasks, mostly finished ones, and puts the others again with a new priority. A node that is cut
    /// off may put a task that the others have finished and deleted.
    fn change_task(&mut self, world: &mut World, home: usize, task: usize) -> Option<(Address, Write)> {
        let mut fields = world.hosts[home].replica()?.view(&name(task))?.fields;
        let address = Address::parse(&name(task)).ok()?;
        let is_done = task_at(world, home, task)?.state == TaskState::Done;
        if task % 2 == 1 && (is_done || self.rng.happens(0.1)) {
            world.begin_flow(home, None, move |host| async move { _ = delete(&host, &address).await });
            return None;
        }
        fields.insert("priority".into(), json!(self.rng.below(100)));
        Some((address, Write::Put(fields)))
    }

    fn begin_shift(world: &mut World, home: usize, shift: Shift) {
        // At each host, a client works on one task at a time.
        world.begin_flow(home, Some(format!("client-{}", shift.client)), |sim_host| work(sim_host, shift));
    }

    fn end_task(world: &mut World, home: usize, task: usize) {
        if task_at(world, home, task).is_some_and(|task| can_be_retried(&task)) {
            return retry(world, home, task);
        }
        // Like the workers of a queue, this one leaves a task alone until its prerequisites are done.
        let is_done = |id: &str| task_with_id(world, home, id).is_some_and(|it| it.state == TaskState::Done);
        let is_free = |task: Task| task.state == TaskState::Pending && !task.cancel && task.awaited().all(is_done);
        // The voters take back or cancel the other tasks.
        if !task_at(world, home, task).is_some_and(is_free) {
            return;
        }
        // Use a separate client for each task, because a client works on one task at a time.
        let client = usize::MAX - task;
        let end = Ended::Done { result: Json::Null };
        let lease = Duration::from_secs(1);
        let naps = [Duration::ZERO; 2];
        Self::begin_shift(world, home, Shift { client, task: Some(task), lease, naps, starts: false, end });
    }
}

fn can_be_retried(task: &Task) -> bool {
    matches!(task.state, TaskState::Failed | TaskState::Cancelled)
}

fn retry(world: &mut World, home: usize, task: usize) {
    let subject = Some(format!("{RETRY}{task}"));
    world.begin_flow(home, subject, move |host| async move { _ = Workflows::on(host).retry(&id(task)).await });
}

/// Checks each document that the retention decides about or deletes.
pub(super) fn check_deletion(host: &SimHost, name: &str) {
    if host.subject() == "retention" {
        let index = host.index();
        let verdict = host.read_replica(|replica| tasks::check_unneeded(replica, name, host.now()));
        host.report(move |_, world| world.record_verdict(index, verdict));
    }
}

/// A worker claims a task, does it, and reports how it ended.
async fn work(host: SimHost, shift: Shift) {
    let tasks = Workflows::on(host.clone());
    let worker = format!("client-{}", shift.client);
    let claimed = match shift.task {
        Some(task) => tasks.claim(&id(task), &worker, shift.lease).await.ok(),
        None => {
            let queue = Queue::on(host.clone(), QUEUE_DEFAULT);
            queue.claim(&worker, shift.lease, shift.naps[0]).await.ok().flatten()
        }
    };
    if let Some(claim) = claimed {
        let id = claim.task.id;
        let token = claim.grant.token;
        host.reached(Probe::TaskClaimed);
        let started = id.clone();
        let results = claim.results;
        let index = host.index();
        host.report(move |programs, world| {
            world.probes.reached_if(Probe::TaskFollowed, !results.is_empty());
            world.record_verdict(index, programs.tasks.prerequisites.check_start(&started, &results));
        });
        host.sleep(shift.naps[0]).await;
        write(&host, &id, token);
        if shift.starts {
            let _ = tasks.start(&id, token).await;
        }
        host.sleep(shift.naps[1]).await;
        write(&host, &id, token);
        end(&host, &id, token, shift.end).await;
    }
}

/// A worker writes to the resource that its token protects.
fn write(host: &SimHost, task: &str, token: u64) {
    let name = format!("{COLLECTION}/{task}");
    host.report(move |programs, world| {
        let overtaken = programs.tasks.resources.write(&name, token);
        world.probes.reached_if(Probe::TaskLost, overtaken);
    });
}

async fn end(host: &SimHost, id: &str, token: u64, ended: Ended) {
    let tasks = Workflows::on(host.clone());
    let is_cancelled = tasks.get(id).is_ok_and(|task| task.cancel);
    let ended = if is_cancelled { Ended::Cancelled } else { ended };
    if let Ended::Done { result } = ended.clone() {
        let id = id.to_owned();
        host.report(move |programs, _| programs.tasks.prerequisites.reported.entry(id).or_default().push(result));
    }
    for _ in 0..TRIES_MAX {
        match tasks.end(id, token, &ended).await {
            Ok(task) => {
                return host.reached(match task.state {
                    TaskState::Cancelled => Probe::TaskCancelled,
                    TaskState::Failed => Probe::TaskFailed,
                    _ => Probe::TaskDone,
                });
            }
            // The voters could not decide. Try again.
            Err(TaskError::Decide(_) | TaskError::Lock(_)) => host.sleep(Duration::from_millis(200)).await,
            Err(_) => return,
        }
    }
}

impl Simulation {
    /// Lets one host finish all open tasks after the faults are healed. This check finds tasks that are lost or stuck.
    pub(super) fn end_all_tasks(&mut self) {
        let Some(home) = self.driver.world.home_with_quorum().filter(|_| self.driver.programs.tasks.made > 0) else {
            return;
        };
        let open = |driver: &Driver| open_tasks(&driver.world, home, driver.programs.tasks.made);
        // A retry that is under way opens its task again.
        let have_ended = |driver: &Driver| open(driver).is_empty() && !driver.world.flows.is_any_busy(RETRY);
        let in_time = self.pursue(self.driver.world.now_us + END_US, 300_000, have_ended, |driver| {
            open(driver).into_iter().for_each(|task| Tasks::end_task(&mut driver.world, home, task));
        });
        if !in_time {
            let open = open(&self.driver);
            let text = format!("{} tasks have still not ended long after the last fault: {open:?}", open.len());
            return self.driver.world.record_verdict(home, wrong("tasks", text));
        }
        let world = &mut self.driver.world;
        if world.finding.is_none() {
            world.decided.complete.push(COLLECTION);
        }
    }
}

/// The tasks that must still end, and the failed or cancelled ones that they wait for. A task with a deleted
/// prerequisite can never start. Prerequisites have lower numbers than their dependents.
fn open_tasks(world: &World, home: usize, made: usize) -> Vec<usize> {
    let mut can_end = BTreeSet::new();
    let mut tasks = Vec::new();
    for (number, task) in (0..made).filter_map(|number| Some((number, task_at(world, home, number)?))) {
        let can_start = task.awaited().all(|other| can_end.contains(other));
        if !task.is_expired() && (can_start || task.state == TaskState::Done) {
            can_end.insert(task.id.clone());
        }
        tasks.push((number, task));
    }
    let mut needed = BTreeSet::new();
    let mut open = Vec::new();
    for (number, task) in tasks.iter().rev() {
        let must_end = !task.state.is_finished() || can_be_retried(task) && needed.contains(task.id.as_str());
        if task.state.is_held() || must_end && can_end.contains(&task.id) {
            needed.extend(task.awaited().filter(|_| can_end.contains(&task.id)));
            open.push(*number);
        }
    }
    open
}

fn task_at(world: &World, host: usize, task: usize) -> Option<Task> {
    task_with_id(world, host, &id(task))
}

fn task_with_id(world: &World, host: usize, id: &str) -> Option<Task> {
    let view = world.hosts[host].replica()?.view(&format!("{COLLECTION}/{id}"))?;
    Some(Task::of(id, &view.fields, Vec::new()))
}

//! Clients that create, change, cancel and retry tasks, and that send [workers](super::task_workers) to them. They use
//! the same workflows as a real node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::paxos::DocumentRegister;
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::{
    COLLECTION, QUEUE_DEFAULT, Task, TaskError, TaskSpec, TaskState, Tasks as Workflows, fields_of, is_task, offline,
};
use serde_json::json;

use super::deletion::delete;
use super::driver::Driver;
use super::fitting::{Fitting, check_nothing_taken, pool_of};
use super::flows::SimHost;
use super::oracle::tasks::{Uses, decided_task};
use super::oracle::{Verdict, attempts, tasks, wrong};
use super::probe::Probe;
use super::queues::Queues;
use super::rng::Rng;
use super::simulation::Simulation;
use super::task_workers::{Client, Fate, Reach, Shift, Wanted, WorkerId, Workers};
use super::workload::{Kind, Transaction};
use super::world::World;

/// Maximum number of tasks in a run, for each client.
const TASKS_PER_CLIENT: usize = 4;
/// After the faults are healed, all tasks must end within this time. The limit allows for leases of up to 1.5 s, for
/// backoffs, and for requests to the voters.
pub(super) const END_US: u64 = 60_000_000;
/// The numbers of the workers that end the last tasks begin here.
const FIRST_LAST_WORKER: usize = 1_000_000;
/// The start of the subject of a workflow that retries a task.
const RETRY: &str = "retry-";

#[derive(Debug, Default)]
pub struct Tasks {
    rng: Rng,
    /// The tasks, by their numbers.
    made: Vec<(TaskSpec, Uses)>,
    /// What the user's actors have done with each task, by the name of its document.
    of_actors: BTreeMap<String, Uses>,
    pub(super) workers: Workers,
    pub(super) queues: Queues,
    pub(super) fitting: Fitting,
}

fn id(task: usize) -> String {
    format!("t{task}")
}

fn name(task: usize) -> String {
    format!("{COLLECTION}/t{task}")
}

impl Tasks {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Rng::of(seed, "tasks"),
            made: Vec::new(),
            of_actors: BTreeMap::new(),
            workers: Workers::new(seed),
            queues: Queues::new(seed),
            fitting: Fitting::new(seed),
        }
    }

    fn new_task(&mut self, world: &mut World, home: usize) -> Option<(Address, Write)> {
        let task = self.made.len();
        let count = self.rng.below(3).min(task as u64);
        let spec = TaskSpec {
            after: (0..count).map(|_| id(self.rng.index(task))).collect(),
            payload: json!(task),
            max_attempts: self.rng.between(1, 4) as u32,
            backoff_ms: self.rng.between(0, 300),
            offline: Some(self.rng.happens(0.5) && is_gate_open(world, home)),
            ..TaskSpec::default()
        };
        self.note_new(&spec);
        if spec.after.is_empty() {
            let fields = fields_of(&spec, world.now(home).wall_ms).ok()?;
            return Some((Address::parse(&name(task)).ok()?, Write::Put(fields)));
        }
        create(world, home, task, spec);
        None
    }

    fn note_new(&mut self, spec: &TaskSpec) {
        self.workers.prerequisites.of.insert(id(self.made.len()), spec.after.clone());
        self.made.push((spec.clone(), Uses { is_offline: spec.offline == Some(true), ..Uses::default() }));
    }

    /// Adds a task to the steady stream of the [`Queues`].
    pub(super) fn add_to_queue(&mut self, world: &mut World, home: usize) {
        let task = self.made.len();
        let spec = self.queues.next_task(world, home, &id(task), is_gate_open(world, home));
        self.note_new(&spec);
        create(world, home, task, spec);
        self.queues.keep_working(world, &mut self.workers);
    }

    /// Adds a task that must fit the capacity of a host.
    pub(super) fn add_with_needs(&mut self, world: &mut World, home: usize) {
        let task = self.made.len();
        let spec = self.fitting.next_task(world, task as u64);
        self.note_new(&spec);
        create(world, home, task, spec);
        self.fitting.keep_working(world, &mut self.workers);
        let verdict = self.fitting.check_large_task(world, &self.workers);
        world.record_verdict(home, verdict);
    }

    /// Creates a task again that this node does not have. It may still exist on the other side of a partition.
    pub(super) fn reuse_id(&mut self, world: &mut World, home: usize) {
        let missing = Vec::from_iter((0..self.made.len()).filter(|task| !world.is_visible(home, &name(*task))));
        let Some(task) = self.rng.pick(&missing).copied() else { return };
        let (spec, uses) = &mut self.made[task];
        if self.rng.happens(0.5) {
            spec.offline = Some(spec.offline != Some(true) && is_gate_open(world, home));
        }
        uses.is_offline |= spec.offline == Some(true);
        uses.reuses += 1;
        world.probes.reached(Probe::TaskIdReused);
        create(world, home, task, spec.clone());
    }

    fn shift(&mut self, task: usize) -> Shift {
        let rng = &mut self.rng;
        let next = Wanted::Next(QUEUE_DEFAULT.to_owned(), Duration::from_millis(rng.between(0, 600)));
        let renews = rng.happens(0.4);
        let work_ms = if renews && rng.happens(0.4) { 6_000 } else { 1_200 };
        let fates =
            [(Fate::Succeeds, 12), (Fate::Fails { retry: rng.happens(0.8) }, 5), (Fate::GivesBack, 2), (Fate::Dies, 1)];
        Shift {
            pool: None,
            client: rng
                .weighted(&[(Client::Current, 4), (Client::Script, 1), (Client::Previous, 1)])
                .unwrap_or(Client::Current),
            reach: rng
                .weighted(&[(Reach::OwnNode, 2), (Reach::OwnSide, 1), (Reach::Anywhere, 1)])
                .unwrap_or(Reach::OwnNode),
            wanted: if rng.happens(0.5) { Wanted::Task(id(task)) } else { next },
            lease: Duration::from_millis(rng.between(100, 1_500)),
            work: Duration::from_millis(rng.between(0, work_ms)),
            // The longer time lets a node find out that its voters do not answer.
            timeout: Duration::from_secs(if rng.happens(0.5) { 1 } else { 8 }),
            starts: rng.happens(0.5),
            renews,
            is_stubborn: rng.happens(0.4),
            fate: rng.weighted(&fates).unwrap_or(Fate::Succeeds),
        }
    }

    /// Checks a decision that a quorum made about a task.
    pub fn decided(&mut self, world: &World, name: &str, guard: &DocumentRegister) -> Verdict {
        let Workers { attempts, resources, .. } = &mut self.workers;
        attempts.on_decided(&decided_task(&guard.fields), world.now_us);
        let number = name.strip_prefix("tasks/t").and_then(|number| number.parse::<usize>().ok());
        let uses = match number.and_then(|number| self.made.get_mut(number)) {
            Some((_, uses)) => uses,
            None => self.of_actors.entry(name.to_owned()).or_default(),
        };
        let reports = attempts.runs.iter().filter(|run| run.report.is_some() && name.ends_with(&run.task.id));
        uses.reported.extend(reports.filter_map(|run| run.task.attempt_id.clone()));
        tasks::check(name, &world.decided, uses)?;
        resources.held("tasks", name, &guard.lock)
    }

    pub(super) fn on_changed(&mut self, world: &World, host: usize, names: &[Arc<str>]) {
        for id in names.iter().filter_map(|name| name.strip_prefix("tasks/")) {
            if self.made.is_empty() {
                // The spec does not tell, because the setting of the queue can also make a task an offline task.
                let is_offline = task_with_id(world, host, id).is_some_and(|task| task.offline);
                self.of_actors.entry(format!("{COLLECTION}/{id}")).or_default().is_offline |= is_offline;
            } else {
                self.workers.attempts.on_changed(world, host, id);
            }
        }
    }

    /// Call this before the node reports the new document, which is how a reused id differs from a new one.
    pub(super) fn on_creation_by_actor(&mut self, name: &str) {
        if let Some(uses) = self.of_actors.get_mut(name) {
            uses.reuses += 1;
        }
    }

    /// `task` is the task as its claim showed it.
    pub(super) fn on_report_of_actor(&mut self, task: &Task) {
        let uses = self.of_actors.entry(format!("{COLLECTION}/{}", task.id)).or_default();
        uses.reported.extend(task.attempt_id.clone());
    }

    pub(super) fn ids_of_actors(&self) -> Vec<String> {
        self.of_actors.keys().filter_map(|name| name.strip_prefix("tasks/")).map(str::to_owned).collect()
    }

    pub(super) fn on_timer(&mut self, world: &mut World, worker: WorkerId, turn: u64) {
        self.workers.on_timer(world, worker, turn);
        let workload = &world.plan.scenario.workload;
        if workload.mix.contains_key(&Kind::Queue) && world.now_us < workload.until.as_us() {
            self.queues.keep_working(world, &mut self.workers);
        }
    }

    /// Lets a client take one random action: create a task, work on a task, change a task, or retry one.
    pub(super) fn act(&mut self, world: &mut World, home: usize, client: usize, transaction: &mut Transaction) {
        let has_room = self.made.len() < TASKS_PER_CLIENT * world.plan.scenario.workload.clients;
        if self.made.is_empty() || has_room && self.rng.happens(0.15) {
            transaction.writes.extend(self.new_task(world, home));
            return;
        }
        let task = self.rng.index(self.made.len());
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
                // At each host, a client works on one task at a time.
                let shift = self.shift(task);
                self.workers.begin(world, (home, client), shift);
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
            self.workers.attempts.withdrawn.insert(id(task));
            world.begin_flow(home, None, move |host| async move { _ = delete(&host, &address).await });
            return None;
        }
        fields.insert("priority".into(), json!(self.rng.below(100)));
        Some((address, Write::Put(fields)))
    }

    fn end_task(&mut self, world: &mut World, home: usize, task: usize) {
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
        let shift = Shift {
            pool: (!self.made[task].0.needs.is_empty()).then(|| pool_of(home)),
            client: Client::Previous,
            reach: Reach::OwnNode,
            wanted: Wanted::Task(id(task)),
            lease: Duration::from_secs(1),
            work: Duration::ZERO,
            timeout: Duration::from_secs(8),
            starts: false,
            renews: false,
            is_stubborn: false,
            fate: Fate::Succeeds,
        };
        self.workers.begin(world, (home, FIRST_LAST_WORKER + task), shift);
    }
}

fn is_gate_open(world: &World, host: usize) -> bool {
    world.hosts[host].replica().is_some_and(|replica| offline::check_gate(replica).is_ok())
}

fn create(world: &mut World, home: usize, task: usize, spec: TaskSpec) {
    world.begin_flow(home, None, move |host| async move { _ = create_if_absent(&host, &id(task), &spec).await });
}

/// Creates a task as a real node does for its client, but does not wait for the disk.
pub(super) async fn create_if_absent(host: &SimHost, id: &str, spec: &TaskSpec) -> Result<(), TaskError> {
    if !is_task(id) {
        return Err(TaskError::NotATask(id.to_owned()));
    }
    let tasks = Workflows::on(host.clone());
    let fields = tasks.new_fields(id, spec).await?;
    if tasks.get(id).is_ok() {
        return Err(TaskError::Exists(id.to_owned()));
    }
    Ok(host.write(&[(Address::new(COLLECTION, id)?, Write::Put(fields))])?)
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
        let name = name.to_owned();
        host.report(move |_, world| {
            world.decided.on_deleted(&name);
            world.record_verdict(index, verdict);
        });
    }
}

impl Simulation {
    /// Waits until the voters have settled all attempts, and then checks what has become of the reports. No further
    /// worker may run before this, because it would make up for a report that was thrown away.
    pub(super) fn check_attempts(&mut self) {
        let made = self.driver.programs.tasks.made.len();
        let Some(home) = self.driver.world.home_with_quorum().filter(|_| made > 0) else { return };
        let deadline_us = self.driver.world.now_us + END_US;
        self.pursue(deadline_us, 300_000, |driver| driver.programs.tasks.workers.are_idle(), |_| ());
        let verdict = self.await_settlement(&Vec::from_iter((0..made).map(id)), END_US);
        let Driver { world, programs, .. } = &mut self.driver;
        let verdict = verdict.and_then(|()| programs.tasks.workers.attempts.check_runs(world, home));
        world.record_verdict(home, verdict);
    }

    /// Runs until all nodes show these tasks alike, with no attempt open and no resources taken.
    pub(super) fn await_settlement(&mut self, ids: &[String], within_us: u64) -> Verdict {
        let (_, verdict) = self.until_passed(within_us, 300_000, |driver| {
            let shown = |host: &SimHost| {
                let tasks = Workflows::on(host.clone());
                Vec::from_iter(ids.iter().filter_map(|id| tasks.get(id).ok()))
            };
            let hosts = driver.world.stayers();
            let all = Vec::from_iter(hosts.iter().filter_map(|host| driver.lend(*host, None, shown)));
            let is_free = |host: &usize| driver.lend(*host, None, check_nothing_taken).unwrap_or(Ok(()));
            (0, attempts::check_settled(&all).and_then(|()| hosts.iter().try_for_each(is_free)))
        });
        verdict
    }

    /// Lets one host finish all open tasks after the faults are healed. This check finds tasks that are lost or stuck.
    pub(super) fn end_all_tasks(&mut self) {
        let Some(home) = self.driver.world.home_with_quorum().filter(|_| !self.driver.programs.tasks.made.is_empty())
        else {
            return;
        };
        let open = |driver: &Driver| open_tasks(&driver.world, home, driver.programs.tasks.made.len());
        // A retry that is under way opens its task again.
        let have_ended = |driver: &Driver| open(driver).is_empty() && !driver.world.flows.is_any_busy(RETRY);
        let in_time = self.pursue(self.driver.world.now_us + END_US, 300_000, have_ended, |driver| {
            open(driver).into_iter().for_each(|task| driver.programs.tasks.end_task(&mut driver.world, home, task));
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

/// The task as the voters have decided it, as far as this host knows.
pub(super) fn task_with_id(world: &World, host: usize, id: &str) -> Option<Task> {
    let view = world.hosts[host].replica()?.view(&format!("{COLLECTION}/{id}"))?;
    Some(Task::of(id, &view.fields, Vec::new()))
}

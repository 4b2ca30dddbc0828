//! The workers of tasks. Each is a program beside the nodes, so it outlives the process of its node, and can take its
//! claim to another one. Every request runs at a node as the workflow that serves it there.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_fleet::deciding::DecideError;
use folkmoot_fleet::leases::LockError;
use folkmoot_fleet::tasks::{Claim, Ended, Hold, NextClaim, Queue, Renewed, Reported, TaskError, TaskState, Tasks};
use serde_json::json;

use super::fitting::{CPUS, Guests, check_capacity};
use super::flows::SimHost;
use super::oracle::attempts::Attempts;
use super::oracle::fence::Resources;
use super::oracle::tasks::Prerequisites;
use super::probe::Probe;
use super::rng::Rng;
use super::tasks::task_with_id;
use super::trace::What;
use super::world::{Next, World};

/// The time from an answer to the next request, in µs.
const NEXT_US: u64 = 1_000;
/// The pause after all of a worker's nodes have refused, in µs.
pub(super) const RETRY_US: u64 = 200_000;
/// A worker gives up its task after this many refusals in a row.
pub(super) const REFUSALS_MAX: usize = 40;

/// The host of a worker, and its number there.
pub(super) type WorkerId = (usize, usize);

/// The program through which a worker talks to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// One of our clients. It names its attempt, and allows a provisional answer once its nodes have refused.
    Current,
    /// A script that knows only tokens, and allows provisional answers except to its claim.
    Script,
    /// A client of version 0.5, which knows only tokens.
    Previous,
}

/// The nodes that a worker uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    OwnNode,
    /// After a refusal, it tries another node that its host can reach.
    OwnSide,
    /// It moves at any time, also to the other side of a partition.
    Anywhere,
}

#[derive(Clone, Debug)]
pub(super) enum Wanted {
    Task(String),
    /// The next task of this queue, and how long to wait for one.
    Next(String, Duration),
}

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Succeeds,
    Fails {
        retry: bool,
    },
    GivesBack,
    /// The worker is killed, and reports nothing.
    Dies,
}

/// How a worker does one task.
#[derive(Clone, Debug)]
pub(super) struct Shift {
    /// The registered worker in whose name it claims the task.
    pub pool: Option<String>,
    pub client: Client,
    pub reach: Reach,
    pub wanted: Wanted,
    pub lease: Duration,
    /// The time of the work, which can be longer than the lease.
    pub work: Duration,
    /// How long the worker waits for an answer.
    pub timeout: Duration,
    pub starts: bool,
    pub renews: bool,
    /// True if the worker finishes and reports although it was told to stop.
    pub is_stubborn: bool,
    pub fate: Fate,
}

#[derive(Clone, Debug)]
enum Request {
    Claim(Wanted, Duration),
    Start(String, Hold),
    Renew(String, Hold),
    End(String, Hold, Ended),
    /// Also claims the next task of this queue, with this lease.
    EndAndClaim(String, Hold, Ended, String, Duration),
}

#[derive(Debug)]
enum Answer {
    Claimed(Box<Claim<Duration>>),
    Started,
    Renewed(Box<Renewed<Duration>>),
    Ended(Box<Reported<Duration>>),
    /// No node would answer otherwise.
    Refused,
    /// Another node may serve the request, or this one later.
    Unavailable,
}

#[derive(Debug)]
struct Worker {
    shift: Shift,
    /// The host of the node that it asks next.
    node: usize,
    /// The number of its present request or pause. An answer or a timer with another number comes too late.
    turn: u64,
    /// When it sent the request that is under way, in µs.
    asked_us: Option<u64>,
    refusals: usize,
    /// True if the last answer was provisional.
    is_offline: bool,
    job: Option<Job>,
}

/// The task that a worker has.
#[derive(Debug)]
struct Job {
    /// Its number in [`Attempts`], which is also its result.
    run: usize,
    task: String,
    hold: Hold,
    cpus: u64,
    /// The end of its lease, on the monotonic clocks.
    expires: Duration,
    renews_us: u64,
    ends_us: u64,
    /// Once it has been sent, a report stays the same.
    report: Option<Ended>,
    /// True if the report also asks for the next task.
    claims_next: bool,
}

#[derive(Debug, Default)]
pub(super) struct Workers {
    rng: Rng,
    all: BTreeMap<WorkerId, Worker>,
    turns: u64,
    pub resources: Resources,
    pub prerequisites: Prerequisites,
    pub attempts: Attempts,
    pub guests: Guests,
}

impl Workers {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "task workers"), ..Self::default() }
    }

    pub fn is_busy(&self, id: WorkerId) -> bool {
        self.all.contains_key(&id)
    }

    pub fn are_idle(&self) -> bool {
        self.all.is_empty()
    }

    /// The CPUs that the VM of a host uses, and the tasks that run there under a lease.
    pub fn cpus_in_use(&self, world: &World, host: usize) -> u64 {
        let jobs = self.all.range((host, 0)..(host + 1, 0)).filter_map(|(_, worker)| worker.job.as_ref());
        let running = jobs.filter(|job| job.report.is_none() && job.expires > world.clock(host));
        running.map(|job| job.cpus).chain(self.guests.get(&host).copied()).sum()
    }

    /// Does nothing if the worker is busy.
    pub fn begin(&mut self, world: &mut World, id: WorkerId, shift: Shift) {
        if !self.is_busy(id) {
            let worker =
                Worker { shift, node: id.0, turn: 0, asked_us: None, refusals: 0, is_offline: false, job: None };
            self.all.insert(id, worker);
            self.wait(world, id, NEXT_US);
        }
    }

    /// A pause has ended, or a request has timed out.
    pub fn on_timer(&mut self, world: &mut World, id: WorkerId, turn: u64) {
        match self.all.get(&id).filter(|worker| worker.turn == turn).map(|worker| worker.asked_us) {
            Some(Some(_)) => self.on_answer(world, id, turn, Answer::Unavailable),
            Some(None) => self.go_on(world, id),
            None => {}
        }
    }

    /// Begins the next turn of a worker, which ends after this time at the latest.
    fn wait(&mut self, world: &mut World, id: WorkerId, us: u64) -> u64 {
        self.turns += 1;
        self.all.get_mut(&id).into_iter().for_each(|worker| worker.turn = self.turns);
        world.after(us, Next::Worker { worker: id, turn: self.turns });
        self.turns
    }

    fn go_on(&mut self, world: &mut World, id: WorkerId) {
        let Some(Worker { shift, node, job, .. }) = self.all.get_mut(&id) else { return };
        let Some(job) = job else {
            let claim = Request::Claim(shift.wanted.clone(), shift.lease);
            return self.send(world, id, claim);
        };
        let is_overtaken = job.hold.token > 0 && self.resources.write(&job.task, job.hold.token);
        world.probes.reached_if(Probe::TaskLost, is_overtaken);
        let (task, hold) = (job.task.clone(), job.hold.clone());
        if world.now_us < job.ends_us {
            if shift.starts {
                return self.send(world, id, Request::Start(task, hold));
            }
            if shift.renews && world.now_us >= job.renews_us {
                return self.send(world, id, Request::Renew(task, hold));
            }
            let next_us = if shift.renews { job.ends_us.min(job.renews_us) } else { job.ends_us };
            self.wait(world, id, next_us - world.now_us);
            return;
        }

        let is_cancelled = task_with_id(world, *node, &task).is_some_and(|task| task.cancel);
        let outcome = match shift.fate {
            Fate::Dies => {
                self.attempts.on_death(job.run);
                self.all.remove(&id);
                return;
            }
            _ if is_cancelled && !shift.is_stubborn => Ended::Cancelled,
            Fate::Succeeds => Ended::Done { result: json!(job.run) },
            Fate::Fails { retry } => Ended::Failed { error: format!("no luck in run {}", job.run), retry },
            Fate::GivesBack => Ended::GivenBack,
        };
        let report = job.report.get_or_insert(outcome).clone();
        self.attempts.on_report(job.run, &report);
        if let Ended::Done { result } = &report {
            self.prerequisites.reported.entry(task.clone()).or_default().push(result.clone());
        }
        let request = match &shift.wanted {
            Wanted::Next(queue, _)
                if job.claims_next && matches!(report, Ended::Done { .. } | Ended::Failed { .. }) =>
            {
                Request::EndAndClaim(task, hold, report, queue.clone(), shift.lease)
            }
            _ => Request::End(task, hold, report),
        };
        self.send(world, id, request);
    }

    fn send(&mut self, world: &mut World, id: WorkerId, request: Request) {
        let Some(worker) = self.all.get_mut(&id) else { return };
        if worker.shift.reach == Reach::Anywhere && worker.job.is_some() && self.rng.happens(0.3) {
            worker.node = self.rng.index(world.hosts.len());
        }
        worker.asked_us = Some(world.now_us);
        let (node, allows_provisional) = (worker.node, worker.allows_provisional());
        let name = worker.shift.pool.clone().unwrap_or_else(|| format!("client-{}", id.1));
        let is_cut = worker.shift.reach != Reach::Anywhere && world.network.faults.is_cut(id.0, node);
        let is_served = world.hosts[node].process.is_some() && world.hosts[node].attack.is_none() && !is_cut;
        let timeout_us = if is_served { worker.shift.timeout.as_micros() as u64 } else { NEXT_US };
        let turn = self.wait(world, id, timeout_us);
        if is_served {
            world.begin_flow(node, None, move |host| async move {
                let answer = serve(&host, &name, request, allows_provisional).await.unwrap_or_else(answer_of);
                host.report(move |programs, world| {
                    let workers = &mut programs.tasks.workers;
                    if workers.all.get(&id).is_none_or(|worker| worker.turn != turn) {
                        undo_next_claim(world, node, &answer);
                    }
                    workers.on_answer(world, id, turn, answer);
                });
            });
        }
    }

    fn on_answer(&mut self, world: &mut World, id: WorkerId, turn: u64, answer: Answer) {
        let Some(worker) = self.all.get_mut(&id).filter(|worker| worker.turn == turn) else { return };
        let Some(asked_us) = worker.asked_us.take() else { return };
        let node = worker.node;
        let renews_us = asked_us + worker.shift.lease.as_micros() as u64 / 3;
        worker.refusals = if matches!(answer, Answer::Unavailable) { worker.refusals + 1 } else { 0 };
        let mut pause_us = NEXT_US;
        let mut first_asked_us = asked_us;
        let answer = match (answer, &worker.job) {
            (Answer::Ended(reported), Some(job)) => {
                let Reported { task, next } = *reported;
                self.attempts.on_acknowledged(world, node, job.run);
                world.note(node, None, What::Write, || {
                    format!("run {} has reported on <{}>: {:?}", job.run, job.task, job.report)
                });
                world.probes.reached(match task.state {
                    _ if task.provisional => Probe::ReportSaved,
                    TaskState::Cancelled => Probe::TaskCancelled,
                    TaskState::Failed => Probe::TaskFailed,
                    _ => Probe::TaskDone,
                });
                let Some(claim) = next else {
                    self.all.remove(&id);
                    return;
                };
                world.probes.reached(Probe::TaskClaimedWithReport);
                if claim.task.state == TaskState::Running {
                    world.probes.reached(Probe::TaskClaimRepeated);
                    // An earlier try of the report has made this claim.
                    first_asked_us = job.ends_us;
                }
                Answer::Claimed(claim.into())
            }
            (answer, _) => answer,
        };
        match (answer, &mut worker.job) {
            (Answer::Claimed(claim), _) => {
                let Claim { task, results, grant, .. } = &*claim;
                let (run, verdict) = self.attempts.on_claim(world, node, first_asked_us, &claim);
                world.record_verdict(node, verdict.and(self.prerequisites.check_start(&task.id, results)));
                world.note(node, None, What::Write, || format!("run {run} claims <{}>: {:?}", task.id, claim.hold()));
                world.probes.reached(Probe::TaskClaimed);
                world.probes.reached_if(Probe::TaskFollowed, !results.is_empty());
                world.probes.reached_if(Probe::TaskClaimedOffline, grant.token == 0);
                worker.is_offline = grant.token == 0;
                // The check that a side gets its work done allows for one death in each chain of tasks.
                if worker.shift.fate == Fate::Dies && (task.attempt > 1 || !results.is_empty()) {
                    worker.shift.fate = Fate::Succeeds;
                }
                let attempt_id = task.attempt_id.clone().filter(|_| worker.shift.client == Client::Current);
                let claims_next = attempt_id.is_some() && self.rng.happens(0.6);
                let hold = Hold { token: grant.token, attempt_id };
                let ends_us = world.now_us + worker.shift.work.as_micros() as u64;
                let (cpus, expires) = (task.requires.needs.get(CPUS), grant.expires);
                let task = task.id.clone();
                worker.job =
                    Some(Job { run, task, hold, cpus, expires, renews_us, ends_us, report: None, claims_next });
            }
            (Answer::Started, _) => worker.shift.starts = false,
            (Answer::Renewed(renewed), Some(job)) => {
                let verdict = self.attempts.on_renewal(world, node, job.run, &renewed);
                world.record_verdict(node, verdict);
                world.probes.reached_if(Probe::TaskRenewedOffline, renewed.provisional);
                world.probes.reached_if(Probe::TaskLeasedAfterHeal, renewed.grant.token > job.hold.token);
                worker.is_offline = renewed.provisional;
                (job.hold.token, job.expires, job.renews_us) = (renewed.grant.token, renewed.grant.expires, renews_us);
            }
            (Answer::Refused, Some(job)) if worker.shift.is_stubborn && job.report.is_none() => {
                (worker.shift.starts, worker.shift.renews) = (false, false);
            }
            (Answer::Unavailable, job) => {
                let has_job = job.is_some();
                let has_tried_all = worker.refusals > worker.addresses();
                if has_tried_all && !has_job || worker.refusals > REFUSALS_MAX {
                    self.all.remove(&id);
                    return;
                }
                // As in our clients, the first request that allows a provisional answer goes to the worker's own node.
                let stays = worker.shift.reach == Reach::OwnNode || worker.refusals.is_multiple_of(2);
                worker.node = if stays { id.0 } else { self.rng.index(world.hosts.len()) };
                pause_us = if has_tried_all { RETRY_US } else { NEXT_US };
            }
            _ => {
                self.all.remove(&id);
                return;
            }
        }
        let verdict = check_capacity(id.0, self.cpus_in_use(world, id.0));
        world.record_verdict(node, verdict);
        self.wait(world, id, pause_us);
    }
}

impl Worker {
    /// The number of nodes that it tries before it allows a provisional answer.
    fn addresses(&self) -> usize {
        if self.shift.reach == Reach::OwnNode { 1 } else { 2 }
    }

    fn allows_provisional(&self) -> bool {
        let has_no_choice = self.is_offline || self.refusals >= self.addresses();
        match self.shift.client {
            Client::Current => has_no_choice,
            Client::Script => self.job.is_some(),
            Client::Previous => false,
        }
    }
}

async fn serve(host: &SimHost, worker: &str, request: Request, allows_provisional: bool) -> Result<Answer, TaskError> {
    let tasks = Tasks::on(host.clone()).allowing_provisional(allows_provisional);
    Ok(match request {
        Request::Claim(Wanted::Task(id), lease) => Answer::Claimed(tasks.claim(&id, worker, lease).await?.into()),
        Request::Claim(Wanted::Next(queue, wait), lease) => {
            let queue = Queue::on(host.clone(), &queue).allowing_provisional(allows_provisional);
            queue.claim(worker, lease, wait).await?.map_or(Answer::Refused, |claim| Answer::Claimed(claim.into()))
        }
        Request::Start(id, hold) => tasks.start(&id, hold).await.map(|_| Answer::Started)?,
        Request::Renew(id, hold) => Answer::Renewed(tasks.renew(&id, hold).await?.into()),
        Request::End(id, hold, ended) => {
            Answer::Ended(Reported { task: tasks.end(&id, hold, &ended).await?, next: None }.into())
        }
        Request::EndAndClaim(id, hold, ended, queue, lease) => {
            let queue = Queue::on(host.clone(), &queue).allowing_provisional(allows_provisional);
            Answer::Ended(queue.end_and_claim(&id, hold, &ended, NextClaim { worker, lease }).await?.into())
        }
    })
}

/// Does what a server does if its client has left. The worker may be repeating its request meanwhile.
fn undo_next_claim(world: &mut World, node: usize, answer: &Answer) {
    if let Answer::Ended(reported) = answer
        && let Some(claim) = &reported.next
        && world.hosts[node].process.is_some()
    {
        let (id, token) = (claim.task.id.clone(), claim.grant.token);
        world.begin_flow(node, None, move |host| async move { _ = Tasks::on(host).undo_claim(&id, token).await });
    }
}

fn answer_of(error: TaskError) -> Answer {
    if is_temporary(&error) { Answer::Unavailable } else { Answer::Refused }
}

/// True if another node may serve the request, or the same one later.
pub(super) fn is_temporary(error: &TaskError) -> bool {
    match error {
        TaskError::Decide(DecideError::NotHolder { .. }) | TaskError::Lock(LockError::NotHolder { .. }) => false,
        TaskError::Decide(_) | TaskError::Lock(_) | TaskError::Write(_) => true,
        TaskError::NotFound(_) | TaskError::Contended(_) => true,
        _ => false,
    }
}

//! Runs the actors that create and claim tasks. A worker behaves like `Queue::work` in a program that embeds its node:
//! it accepts provisional answers, stops its work when it loses the task, and dies with the node.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use folkmoot_fleet::Host;
use folkmoot_fleet::deciding::DecideError;
use folkmoot_fleet::host::either;
use folkmoot_fleet::leases::{LeaseKeeper, LockError, NotRenewed, Renewer};
use folkmoot_fleet::tasks::{COLLECTION, Claim, Ended, Queue, TaskError, TaskSpec, Tasks};
use folkmoot_fleet::upkeep::workers::record_implicit_heartbeat;
use folkmoot_fleet::workers::automatic::ImplicitHeartbeat;
use serde_json::{Value as Json, json};

use super::{Acting, ActorCopy, Halt, Held, SUBJECT, perform};
use crate::flows::SimHost;
use crate::invariant::Documents;
use crate::names::node_name;
use crate::simulation::Simulation;
use crate::task_workers::{REFUSALS_MAX, RETRY_US, is_temporary};
use crate::tasks::{END_US, create_if_absent};
use crate::trace::What;
use crate::world::World;

/// One request waits this long for a task, as in our clients.
const REQUEST_WAIT: Duration = Duration::from_secs(1);

/// One turn of a worker.
struct WorkerTurn {
    host: SimHost,
    copy: usize,
    worker: String,
    queue: String,
    lease: Duration,
    renews: bool,
    /// The parts of the work before and after the actor reads and writes.
    work: (Duration, Duration),
}

/// A claimed task, with what the renewals have said about it.
#[derive(Clone)]
struct Attempt {
    tasks: Tasks<SimHost>,
    claim: Arc<Claim<Duration>>,
    /// An offline task can get a new token after a partition.
    token: Arc<AtomicU64>,
    is_cancelled: Arc<AtomicBool>,
}

impl Acting {
    /// Begins the turn of an actor that has a `claim`.
    pub(super) fn begin_work(&mut self, world: &mut World, copy: usize) {
        let ActorCopy { actor, host, .. } = self.copies[copy];
        let actor = &world.plan.scenario.actors[actor];
        let Some(claim) = actor.claim.clone() else { return };
        let worker = actor.worker_name(host);
        let before_us = self.copies[copy].rng.between(0, claim.work.as_us());
        let work = (Duration::from_micros(before_us), Duration::from_micros(claim.work.as_us() - before_us));
        let lease = Duration::from_millis(claim.lease.0);
        self.note_attempt(world);
        world.begin_flow(host, Some(format!("{SUBJECT}{copy}")), |host| async move {
            let turn = WorkerTurn { host, copy, worker, queue: claim.queue, lease, renews: claim.renew, work };
            if let Err(halt) = turn.run().await {
                halt.report(&turn.host, copy);
            }
        });
    }

    /// Replaces the documents of tasks by the tasks as the API shows them, which includes provisional outcomes.
    pub(super) fn show_tasks(&self, world: &mut World, host: usize, documents: &mut Documents) {
        if !self.uses_tasks {
            return;
        }
        world.read_as_workflow(host, |sim_host| {
            let tasks = Tasks::on(sim_host.clone());
            for (name, fields) in documents.iter_mut() {
                if let Some((COLLECTION, id)) = name.split_once('/')
                    && let Ok(Json::Object(task)) = tasks.get(id).map(|task| json!(task))
                {
                    *fields = task;
                }
            }
        });
    }
}

impl WorkerTurn {
    async fn run(&self) -> Result<(), Halt> {
        let attempt = self.claim().await?;
        let ended = match either(self.interruption(&attempt), self.handle(&attempt)).await {
            Ok(ended) | Err(Ok(ended)) => ended,
            // A real handler would pass this error on.
            Err(Err(Halt::Stopped(error))) => {
                Halt::Stopped(error.clone()).report(&self.host, self.copy);
                Ended::Failed { error, retry: true }
            }
            Err(Err(failed)) => return Err(failed),
        };
        self.report(&attempt, &ended).await
    }

    async fn claim(&self) -> Result<Attempt, Halt> {
        // This makes it an automatic worker, which shares the capacity and the labels of its node.
        let node = node_name(self.host.index());
        let heartbeat = ImplicitHeartbeat { worker: &self.worker, host: Some(&node), node: None, may_write: true };
        record_implicit_heartbeat(&self.host, heartbeat);

        let queue = Queue::on(self.host.clone(), &self.queue).allowing_provisional(true);
        let claim = match queue.claim(&self.worker, self.lease, REQUEST_WAIT).await {
            Ok(Some(claim)) => claim,
            Ok(None) => return Err(Halt::Stopped(format!("the queue `{}` had no task for it", self.queue))),
            Err(error) => return Err(Halt::Stopped(format!("it got no task: {error}"))),
        };
        let (index, token) = (self.host.index(), claim.grant.token);
        let text = format!("{} claims {COLLECTION}/{} with the token {token}", self.worker, claim.task.id);
        self.host.report(move |_, world| world.note(index, None, What::Event, || text));
        Ok(Attempt {
            tasks: Tasks::on(self.host.clone()).allowing_provisional(true),
            token: Arc::new(AtomicU64::new(token)),
            is_cancelled: Arc::new(AtomicBool::new(false)),
            claim: Arc::new(claim),
        })
    }

    /// Keeps the lease. Completes when the work must stop, with the report for that case.
    async fn interruption(&self, attempt: &Attempt) -> Ended {
        if !self.renews {
            return pending().await;
        }
        let keeper = LeaseKeeper::of(attempt.clone(), &attempt.claim.grant, self.lease);
        // The work has not begun, so a grant that has come too late costs no attempt.
        if keeper.check().is_err() {
            return Ended::GivenBack;
        }
        let Some(limit_ms) = attempt.claim.task.timeout_ms else { return attempt.keep(keeper).await };
        let kept = either(attempt.keep(keeper), self.host.sleep(Duration::from_millis(limit_ms))).await;
        kept.unwrap_or_else(|()| Ended::Failed { error: TaskError::TimedOut(limit_ms).to_string(), retry: true })
    }

    /// Does the actor's work, and returns its report.
    async fn handle(&self, attempt: &Attempt) -> Result<Ended, Halt> {
        self.host.sleep(self.work.0).await;
        let (copy, claim) = (self.copy, attempt.claim.clone());
        let token = attempt.token.load(Ordering::Relaxed);
        let decided = self.host.query(move |programs, world| {
            let held = Held { token, writes_may_be_missing: claim.grant.writes_may_be_missing, claim: Some(&claim) };
            Some(programs.acting.decide_turn(world, copy, Some(held)))
        });
        let steps = decided.await.unwrap_or(Ok(None)).map_err(Halt::Failed)?;
        let mut report = None;
        if let Some(mut steps) = steps {
            report = steps.action.report.take();
            perform(&self.host, copy, steps).await?;
        }
        self.host.sleep(self.work.1).await;
        Ok(report.unwrap_or(Ended::Done { result: Json::Null }))
    }

    async fn report(&self, attempt: &Attempt, ended: &Ended) -> Result<(), Halt> {
        let (copy, id) = (self.copy, &attempt.claim.task.id);
        let claim = attempt.claim.clone();
        self.host.report(move |programs, _| programs.tasks.on_report_of_actor(&claim.task));
        let mut refusals = 0;
        while let Err(error) = attempt.tasks.end(id, attempt.claim.hold(), ended).await {
            let cause = format!("its report on the task `{id}` was refused: {error}");
            if matches!(error, TaskError::TooLong | TaskError::Decide(DecideError::TooLarge(_))) {
                return Err(Halt::Failed(cause));
            }
            refusals += 1;
            if !is_temporary(&error) || refusals > REFUSALS_MAX {
                return Err(Halt::Stopped(cause));
            }
            self.host.sleep(Duration::from_micros(RETRY_US)).await;
        }
        let (document, change) = (format!("{COLLECTION}/{id}"), describe(ended));
        self.host.report(move |programs, world| {
            // A worker that has a document to write is tested only once it has written that.
            let actor = &world.plan.scenario.actors[programs.acting.copies[copy].actor];
            let is_main = actor.document.is_none() && actor.create.is_empty();
            programs.acting.actor_wrote(world, copy, document, change, is_main);
        });
        Ok(())
    }
}

fn describe(ended: &Ended) -> String {
    match ended {
        Ended::Done { result } => format!("complete with {result}"),
        Ended::Failed { error, .. } => format!("fail with {}", json!(error)),
        Ended::GivenBack => "give back".to_owned(),
        Ended::Cancelled => "stop, because it is cancelled".to_owned(),
    }
}

impl Attempt {
    async fn keep(&self, mut keeper: LeaseKeeper<Self>) -> Ended {
        while !self.is_cancelled.load(Ordering::Relaxed) {
            if let Err(lost) = keeper.renewed().await {
                return Ended::Failed { error: lost.to_string(), retry: true };
            }
        }
        Ended::Cancelled
    }
}

impl Renewer for Attempt {
    type Time = Duration;

    fn time(&self) -> Duration {
        self.tasks.host.monotonic_now()
    }

    fn wait_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        self.tasks.host.sleep_until(at)
    }

    async fn renew(&self, _name: &str, _token: u64) -> Result<Duration, NotRenewed> {
        let renewed = self.tasks.renew(&self.claim.task.id, self.claim.hold()).await.map_err(not_renewed)?;
        self.token.store(renewed.grant.token, Ordering::Relaxed);
        self.is_cancelled.store(renewed.cancel, Ordering::Relaxed);
        Ok(renewed.grant.expires)
    }

    fn is_lasting(&self) -> bool {
        self.claim.task.offline
    }
}

fn not_renewed(error: TaskError) -> NotRenewed {
    let cause = LockError::Invalid(error.to_string());
    if is_temporary(&error) { NotRenewed::Failed(cause) } else { NotRenewed::Refused(cause) }
}

/// Creates a task for an actor, and waits for the disk.
pub(super) async fn create(host: &SimHost, copy: usize, id: &str, spec: &TaskSpec) -> Result<(), Halt> {
    let cause = |error: TaskError| format!("it could not create the task `{id}`: {error}");
    match create_if_absent(host, id, spec).await {
        Ok(()) => {
            let (document, change) = (format!("{COLLECTION}/{id}"), format!("create in the queue `{}`", spec.queue));
            host.report(move |programs, world| {
                programs.tasks.on_creation_by_actor(&document);
                programs.acting.actor_wrote(world, copy, document, change, true);
            });
            host.wait_durable().await.map_err(|error| Halt::Stopped(error.to_string()))
        }
        // The turn goes on, so that it can create the tasks that an earlier turn has not reached.
        Err(error @ TaskError::Exists(_)) => {
            Halt::Stopped(cause(error)).report(host, copy);
            Ok(())
        }
        Err(error @ (TaskError::NoPrerequisite(_) | TaskError::GateClosed | TaskError::Write(_))) => {
            Err(Halt::Stopped(cause(error)))
        }
        Err(error) => Err(Halt::Failed(cause(error))),
    }
}

impl Simulation {
    /// Lets the actors finish their last tasks, and the voters settle all attempts. The invariants about the healed
    /// cluster would otherwise see work that is half done.
    pub(crate) fn settle_tasks_of_actors(&mut self) {
        if !self.driver.programs.acting.uses_tasks {
            return;
        }
        let claims = self.driver.world.plan.scenario.actors.iter().filter_map(|actor| actor.claim.as_ref());
        // The voters take the task of a dead worker back somewhat after the end of its lease.
        let longest_us = claims.map(|claim| claim.work.as_us() + 2 * claim.lease.as_us()).max();
        let within_us = longest_us.unwrap_or_default() + END_US;
        let deadline_us = self.driver.world.now_us + within_us;
        self.pursue(deadline_us, 100_000, |driver| !Acting::actors_are_busy(&driver.world), |_| ());
        if let Some(home) = self.driver.world.home_with_quorum() {
            let ids = self.driver.programs.tasks.ids_of_actors();
            let verdict = self.await_settlement(&ids, within_us);
            self.driver.world.record_verdict(home, verdict);
        }
    }
}

//! `queue work`: runs a command for each task of a queue.

use std::cell::Cell;
use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Client, DECISION_TIME, Deadline, Failover, HeldTask, Holding};
use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use folkmoot_contract::{NextClaimRequest, ProblemKind, QueueClaim, QueueClaimRequest, TaskClaim, TaskReported};
use folkmoot_fleet::tasks::{Ended, Task, TaskError};
use folkmoot_guards::protocol::{Ending, Order};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use folkmoot_terminal::signals::Relay;
use futures::TryFutureExt;
use futures::future::{Either, join_all, select};
use tokio::net::unix::pipe;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use super::holder::{
    ATTEMPT, ATTEMPT_ID, Connection, Job, JobOutcome, QUEUE, REPORT_TIME, RESULTS_FILE, TASK, TASK_CPUS,
    TASK_FENCING_TOKEN, TASK_MEMORY_MB, TASK_NEEDS, cannot_start, own_name, parse_lease, writes_variable,
};
use super::leftovers::{Leftovers, count_if_all_need_quorum};
use super::result::{Captured, payload_file, results_file, unstorable};
use crate::attempt::saved_report;
use crate::config::host_name;
use crate::lock::warn_of_writes;
use crate::queues::QueueList;
use crate::task::line;

/// Each job has a connection to the node, and a guard.
const JOBS_MAX: u32 = 128;
/// One request waits this long for a task. A stopping worker still waits for the answer, which may contain a task.
const CLAIM_WAIT: Duration = Duration::from_millis(500);
/// The time to read the rest of the output. A process outside the command may keep the pipe open.
const OUTPUT_WAIT: Duration = Duration::from_secs(1);
/// The stop of a service can end a command this long before the worker sees its own signal.
const STOP_LAG: Duration = Duration::from_millis(50);
/// The same, if the exit status shows a signal. That is rare, so a longer wait costs little.
const SIGNAL_LAG: Duration = Duration::from_secs(1);

/// Run a command for each task of a queue
///
/// The command gets the payload on stdin, as one line of JSON. It also gets $FOLKMOOT_TASK, $FOLKMOOT_ATTEMPT,
/// $FOLKMOOT_ATTEMPT_ID and $FOLKMOOT_FENCING_TOKEN. If the task has prerequisites, $FOLKMOOT_RESULTS_FILE names a JSON
/// file with their results. $FOLKMOOT_TASK_CPUS and $FOLKMOOT_TASK_MEMORY_MB say what the task needs, and
/// $FOLKMOOT_TASK_NEEDS has all its resources as JSON.
///
/// If the command exits with 0, the task is done, and its stdout is the result. Otherwise the attempt has failed. An
/// output above 64 KiB, or not in UTF-8, fails the task. The worker renews the lease. It stops the command if the lease
/// is lost, the task is cancelled, or its time limit is reached.
///
/// Without a quorum, the node saves the reports, which count after the heal. The worker also goes on with offline
/// tasks, and gives those that it starts then the token 0.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot queue work mail -- ./send.sh  # runs until you stop it
  folkmoot queue work mail --jobs 4 --until-empty -- ./send.sh
  folkmoot queue work mail,sms -- ./send.sh  # $FOLKMOOT_QUEUE tells which

After SIGTERM or Ctrl-C, the worker finishes its tasks and exits.
It gives back those that fail meanwhile.
After a second signal, it stops the commands and gives their tasks back.
After `folkmoot worker drain`, it finishes its tasks and waits. With --until-empty, it then exits
with 4 if tasks are pending, as it does if their queue is paused.
If the program cannot be started, the worker gives the task back, and exits with 126 or 127.")]
pub struct WorkArgs {
    /// The names of the queues, separated by commas. Write `\,` for a comma within a name
    queues: QueueList,
    /// The number of commands that may run at the same time [default: as many as fit on this host if their tasks say
    /// what they need, and otherwise 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(JOBS_MAX)))]
    jobs: Option<u32>,
    /// Exit when no task is left for this worker. It waits for further attempts and for prerequisites, but not for
    /// tasks that it does not fit, that are due in over an hour, or whose prerequisites cannot go on
    #[arg(long)]
    until_empty: bool,
    /// Do not try a task again if the command exits with this code. You can repeat this option
    #[arg(long, value_name = "CODE")]
    no_retry_on: Vec<u8>,
    /// The length of the lease. A command survives an outage of about half of this time. After SIGTERM, it has a
    /// tenth of this time to end
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_lease)]
    lease: Duration,
    /// The worker's name [default: the name of this host's node]
    #[arg(long)]
    worker: Option<String>,
    /// The program and its arguments. No shell reads them
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Working,
    /// The worker claims no more tasks.
    Finishing,
    /// The worker stops its commands.
    Stopping,
}

/// The time limit of an attempt, which counts from its claim.
#[derive(Debug, Clone, Copy)]
struct TimeLimit {
    ms: u64,
    /// `None` if the task has no limit.
    end: Option<Duration>,
}

impl TimeLimit {
    fn of(task: &Task) -> Self {
        let end = task.timeout_ms.map(|ms| boot_time() + Duration::from_millis(ms));
        Self { ms: task.timeout_ms.unwrap_or_default(), end }
    }

    fn is_reached(self) -> bool {
        self.end.is_some_and(|end| boot_time() >= end)
    }

    async fn reached(self) {
        match self.end {
            Some(end) => sleep_until(end).await,
            None => std::future::pending().await,
        }
    }
}

/// A task that the worker has got.
struct Assignment {
    claim: Box<TaskClaim>,
    /// The address of the node that has handed it out.
    api: String,
    /// The boot time before the request for it.
    asked: Duration,
}

pub async fn work(args: WorkArgs, api: &ApiArg, client: &Client, output: Output) -> Result<(), Error> {
    let mut signals = Relay::listen()?;
    let nodes = client.failover();
    let name = match args.worker.clone() {
        Some(name) => name,
        None => tokio::select! {
            name = own_name(&nodes, Deadline::after(Duration::MAX), output) => name?,
            _ = signals.end() => return Ok(()),
        },
    };
    args.queues.check_is_unambiguous(&nodes).await?;
    let request = QueueClaimRequest {
        worker: name,
        lease_ms: args.lease.as_millis() as u64,
        wait_ms: CLAIM_WAIT.as_millis() as u64,
        host: Some(host_name()),
        other_queues: args.queues.others.clone(),
    };
    let connection = Connection { flags: api, client };
    let stage = watch::Sender::new(Stage::Working);
    let worker = Worker {
        turns: Semaphore::new(args.jobs.unwrap_or(1) as usize),
        args,
        request,
        nodes,
        connection,
        stage,
        busy: Cell::new(0),
        failing_since: Cell::new(None),
        idle_since: Cell::new(boot_time()),
        has_saved_report: Cell::new(false),
        awaits_voters: Cell::new(false),
        is_offline: Cell::new(false),
        is_drained: Cell::new(false),
        has_named_leftovers: Cell::new(false),
        has_looked_for_pauses: Cell::new(false),
        output,
    };
    let listen = async {
        signals.end().await;
        worker.enter(Stage::Finishing);
        if worker.busy.get() > 0 {
            output.say("finishing the running tasks. Send the signal again to stop them and give them back");
        }
        signals.end().await;
        worker.enter(Stage::Stopping);
        std::future::pending::<Result<(), Error>>().await
    };
    let jobs = (0..worker.args.jobs.unwrap_or(JOBS_MAX))
        .map(|_| worker.serve().inspect_err(|_| worker.enter(Stage::Finishing)));
    tokio::select! {
        ends = join_all(jobs) => ends.into_iter().collect(),
        never = listen => never,
    }
}

struct Worker<'a> {
    args: WorkArgs,
    request: QueueClaimRequest,
    nodes: Failover,
    connection: Connection<'a>,
    stage: watch::Sender<Stage>,
    /// A job needs a turn to claim a task, and keeps it while it works. Without `--jobs`, there is only one turn, which
    /// a job passes on if its task has needs. The capacity of the host then limits the number of jobs.
    turns: Semaphore,
    /// The number of tasks that this worker has.
    busy: Cell<u32>,
    /// The boot time of the first failed claim since the last success.
    failing_since: Cell<Option<Duration>>,
    /// The boot time of the last task's end, or of the last check that further ones can come.
    idle_since: Cell<Duration>,
    /// True if the last report was saved without a quorum.
    has_saved_report: Cell<bool>,
    /// True if a task is pending again as soon as the voters have settled a saved report.
    awaits_voters: Cell<bool>,
    /// True if the last claim was provisional.
    is_offline: Cell<bool>,
    is_drained: Cell<bool>,
    has_named_leftovers: Cell<bool>,
    has_looked_for_pauses: Cell<bool>,
    output: Output,
}

impl Worker<'_> {
    /// Works on one task after the other.
    async fn serve(&self) -> Result<(), Error> {
        let queue = self.args.queues.first.as_str();
        while let Ok(turn) = self.turns.acquire().await
            && self.stage() == Stage::Working
        {
            let asked = boot_time();
            let (claimed, api) = match self.nodes.claim_from(queue, &self.request, std::future::pending::<()>).await {
                Ok(claimed) => claimed,
                Err(error) if self.args.until_empty && self.has_finished_despite(&error).await? => break,
                Err(error) => {
                    self.wait_after(error).await?;
                    continue;
                }
            };
            if self.failing_since.take().is_some() {
                self.output.say("the node accepts claims again");
            }
            match claimed {
                QueueClaim::Claimed(claim) => {
                    self.note_drain(None);
                    self.busy.update(|busy| busy + 1);
                    let worked = self.work_from(Assignment { claim, api, asked }, turn).await;
                    self.busy.update(|busy| busy - 1);
                    self.idle_since.set(boot_time());
                    worked?;
                }
                QueueClaim::Nothing { .. } if self.args.until_empty && self.has_finished().await? => break,
                QueueClaim::Nothing { drained: Some(reason), .. } if self.args.until_empty && self.busy.get() == 0 => {
                    return Err(Error::Nothing(reason));
                }
                QueueClaim::Nothing { drained, .. } => {
                    self.note_drain(drained);
                    self.note_pauses().await;
                    self.check_work_can_come().await?;
                }
            }
        }
        Ok(())
    }

    /// Works on a task, and on those that come with the answers to the reports.
    async fn work_from(&self, first: Assignment, turn: SemaphorePermit<'_>) -> Result<(), Error> {
        let mut turn = Some(turn);
        let mut next = Some(first);
        while let Some(assignment) = next {
            self.note_claim(&assignment.claim);
            if self.args.jobs.is_none() && !assignment.claim.task.requires.needs.is_empty() {
                drop(turn.take());
            }
            next = self.work_on(&assignment, turn.is_some()).await?;
        }
        Ok(())
    }

    /// Says when a drain begins, and when it ends.
    fn note_drain(&self, reason: Option<String>) {
        if self.is_drained.replace(reason.is_some()) != reason.is_some() {
            self.output.say(reason.unwrap_or_else(|| "the worker gets tasks again".to_owned()));
        }
    }

    /// Says why a worker is idle if it has started on a paused queue.
    async fn note_pauses(&self) {
        if !self.has_looked_for_pauses.replace(true) {
            self.args.queues.pauses(&self.nodes).await.into_iter().for_each(|pause| self.output.say(pause));
        }
    }

    /// Says when the work without a quorum begins, and when it ends.
    fn note_claim(&self, claim: &TaskClaim) {
        let is_offline = claim.token == 0;
        if !is_offline {
            self.awaits_voters.set(false);
        }
        match (self.is_offline.replace(is_offline), is_offline) {
            (false, true) => {
                self.output.say("no quorum: going on with offline tasks, whose results count after the heal")
            }
            (true, false) => self.output.say("the voters hand out the tasks again"),
            _ => {}
        }
    }

    /// True if the quorum went while this worker did the last tasks of its queue. A worker that has saved nothing keeps
    /// waiting, because its node may have been cut off before any task arrived.
    async fn has_finished_despite(&self, error: &folkmoot_client::Error) -> Result<bool, Error> {
        Ok(error.kind() == Some(ProblemKind::NoQuorum)
            && self.has_saved_report.get()
            && !self.awaits_voters.get()
            && self.has_finished().await?)
    }

    /// With `--until-empty`, fails if all tasks that are left have waited long for a quorum. In a queue that also has
    /// offline tasks, the node does not refuse the claims, but only has nothing to hand out.
    async fn check_work_can_come(&self) -> Result<(), Error> {
        if !self.args.until_empty || self.busy.get() > 0 || boot_time() < self.idle_since.get() + REPORT_TIME {
            return Ok(());
        }
        self.idle_since.set(boot_time());
        let queues = self.nodes.each(DECISION_TIME, |client| async move { client.queues().list().await }).await;
        if !queues.is_ok_and(|queues| queues.stale) {
            return Ok(());
        }
        let Some(need_quorum) = count_if_all_need_quorum(&self.nodes, &self.args.queues).await else { return Ok(()) };
        let (left, queues) = (many(need_quorum, "task"), &self.args.queues);
        Err(Error::NoQuorum(format!("the node reaches no quorum, so it cannot hand out the {left} left in {queues}")))
    }

    /// Returns the error if waiting cannot help. With `--until-empty`, the worker does not wait forever.
    async fn wait_after(&self, error: folkmoot_client::Error) -> Result<(), Error> {
        let since = self.failing_since.get();
        let now = boot_time();
        if !error.is_temporary() || self.args.until_empty && since.is_some_and(|since| now >= since + REPORT_TIME) {
            return Err(error.into());
        }
        if since.is_none() {
            self.failing_since.set(Some(now));
            self.output.say(format!("cannot claim a task, trying again: {}", error.cause()));
        }
        self.nodes.pause().await;
        Ok(())
    }

    /// True if no further task can come to this worker. Fails if only a pause keeps tasks from it.
    async fn has_finished(&self) -> Result<bool, Error> {
        // A running command may add tasks, or fail.
        if self.busy.get() > 0 {
            return Ok(false);
        }
        let Some(left) = Leftovers::of(&self.nodes, &self.args.queues, &self.request.worker).await else {
            return Ok(false);
        };
        if !left.notes.is_empty() && !self.has_named_leftovers.replace(true) {
            left.notes.into_iter().for_each(|note| self.output.say(note));
        }
        // All other jobs wait for this one's turn, and would each ask the node again.
        if self.args.jobs.is_none() {
            self.turns.close();
        }
        left.pause.map_or(Ok(true), |pause| Err(Error::Nothing(pause)))
    }

    /// Returns the next task, if the job `has_turn` to claim one, and one is ready.
    async fn work_on(&self, assignment: &Assignment, has_turn: bool) -> Result<Option<Assignment>, Error> {
        let Assignment { claim, api, asked } = assignment;
        let id = claim.task.id.as_str();
        let held = &HeldTask::new(&self.nodes, api, claim);
        let limit = TimeLimit::of(&claim.task);
        warn_of_writes(claim.writes_may_be_missing, self.output);
        let mut holding = Holding::of_task(held, *asked, self.args.lease);
        // The state `running` only informs people, so an error does not matter.
        let _ = tokio::time::timeout(DECISION_TIME, held.start()).await;
        let mut captured = Captured::default();
        let (ended, result) = match holding.refresh().await.is_ok() && self.stage() == Stage::Working {
            false => (Ended::GivenBack, Ok(())),
            true => match self.run_command(claim, api, &holding, limit, &mut captured).await {
                Ok(outcome) if !holding.is_cancelled() && self.has_failed_in_stop(&outcome.ending).await => {
                    (Ended::GivenBack, Ok(()))
                }
                Ok(outcome) => self.evaluate(&outcome, &holding, limit, &captured),
                Err(error) => (Ended::GivenBack, Err(error)),
            },
        };
        if result.is_err() {
            self.enter(Stage::Finishing);
        }
        let wanted = (has_turn && self.stage() == Stage::Working).then(|| self.next_request());
        let asked = boot_time();
        let mut answer = self.report(held, &ended, wanted.as_ref()).await;
        if let (Ended::Done { .. }, Err(refusal)) = (&ended, &answer)
            && matches!(refusal.status(), Some(400 | 413 | 422))
        {
            answer = self.report(held, &unstorable(&refusal.cause()), None).await;
        }
        match answer {
            Ok((TaskReported { task, next }, api)) => {
                self.note_report(&task, &ended);
                let next = self.print_before(task, next.map(|claim| Assignment { claim, api, asked })).await;
                result.and(next)
            }
            Err(error) => {
                self.output.say(format!("cannot report the end of task {id}, so it may run again: {}", error.cause()));
                result.map(|()| None)
            }
        }
    }

    fn next_request(&self) -> NextClaimRequest {
        let QueueClaimRequest { worker, lease_ms, host, other_queues, .. } = self.request.clone();
        NextClaimRequest { queue: self.args.queues.first.clone(), other_queues, worker, lease_ms, host }
    }

    /// Prints a finished task. Nothing renews the lease of the `next` one meanwhile, so that is given back if nobody
    /// reads stdout.
    async fn print_before(&self, task: Task, next: Option<Assignment>) -> Result<Option<Assignment>, Error> {
        let mut printing = pin!(self.print(task));
        let printed = tokio::time::timeout(self.args.lease / 3, &mut printing).await;
        if matches!(printed, Ok(Ok(()))) {
            return Ok(next);
        }
        if let Some(Assignment { claim, api, .. }) = next {
            // If this fails, the end of the lease frees the task.
            _ = HeldTask::new(&self.nodes, &api, &claim).give_back(false).await;
        }
        match printed {
            Ok(printed) => printed?,
            Err(_) => printing.await?,
        }
        Ok(None)
    }

    fn note_report(&self, task: &Task, ended: &Ended) {
        self.has_saved_report.set(task.provisional);
        if task.provisional && !task.offline && !matches!(ended, Ended::Done { .. }) {
            self.awaits_voters.set(true);
        }
        // A worker that claims without a quorum has said so once, for all its offline tasks.
        if task.provisional && !(task.offline && self.is_offline.get()) {
            self.output.say(saved_report(task));
        }
    }

    /// Prints in another thread. If nobody reads stdout, the other jobs must still renew their leases.
    async fn print(&self, task: Task) -> Result<(), Error> {
        let output = self.output;
        let printed = tokio::task::spawn_blocking(move || output.either(&task, || line(&task))).await;
        printed.map_err(|error| Error::Failed(format!("cannot print a task: {error}")))?
    }

    async fn run_command(
        &self,
        TaskClaim { task, results, writes_may_be_missing, .. }: &TaskClaim,
        api: &str,
        holding: &Holding<'_>,
        limit: TimeLimit,
        captured: &mut Captured,
    ) -> Result<JobOutcome, Error> {
        let stdout = pipe::pipe().map_err(cannot_start)?;
        let stderr = pipe::pipe().map_err(cannot_start)?;
        let results = (!results.is_empty()).then(|| results_file(results)).transpose().map_err(cannot_start)?;
        let node = self.connection.variables(&self.nodes, api);
        let needs = &task.requires.needs;
        let amount = |resource: &str| needs.0.get(resource).map(u64::to_string).unwrap_or_default();
        let job = Job {
            command: &self.args.command,
            variables: vec![
                (QUEUE, task.queue.clone()),
                (TASK, task.id.clone()),
                (TASK_FENCING_TOKEN, holding.token().to_string()),
                (ATTEMPT, task.attempt.to_string()),
                (ATTEMPT_ID, task.attempt_id.clone().unwrap_or_default()),
                (TASK_NEEDS, serde_json::json!(needs).to_string()),
                (TASK_CPUS, amount("cpus")),
                (TASK_MEMORY_MB, amount("memory_mb")),
                (RESULTS_FILE, results.as_ref().map(|path| path.display().to_string()).unwrap_or_default()),
                writes_variable(*writes_may_be_missing),
            ],
            node: &node,
            stdin: payload_file(&task.payload).map_err(cannot_start)?,
            stdout: stdout.0.into_blocking_fd().map_err(cannot_start)?.into(),
            stderr: stderr.0.into_blocking_fd().map_err(cannot_start)?.into(),
            uses_terminal: false,
            vm: None,
        };
        let stop = futures::stream::once(async {
            tokio::select! {
                () = holding.cancelled() => Order::Stop,
                () = self.stopping() => Order::Stop,
                () = limit.reached() => Order::Stop,
            }
        });
        let run = pin!(job.run(holding, stop, self.output));
        let read = pin!(captured.read(stdout.1, stderr.1, self.output));
        match select(run, read).await {
            Either::Left((outcome, read)) => {
                let _ = tokio::time::timeout(OUTPUT_WAIT, read).await;
                outcome
            }
            Either::Right(((), run)) => run.await,
        }
    }

    /// By default, systemd sends SIGTERM to each process of a service. That must not use up an attempt.
    async fn has_failed_in_stop(&self, ending: &Ending) -> bool {
        let lag = match ending {
            Ending::Exited(code) if self.args.no_retry_on.contains(code) => return false,
            Ending::Signalled(_) | Ending::Exited(128..) => SIGNAL_LAG.min(self.args.lease / 10),
            Ending::Exited(1..) => STOP_LAG,
            _ => return false,
        };
        tokio::time::timeout(lag, self.stage.subscribe().wait_for(|stage| *stage != Stage::Working)).await.is_ok()
    }

    /// Returns the report for the task, and the error if the worker cannot go on.
    fn evaluate(
        &self,
        outcome: &JobOutcome,
        holding: &Holding<'_>,
        limit: TimeLimit,
        captured: &Captured,
    ) -> (Ended, Result<(), Error>) {
        let failed = |error: String| Ended::Failed { error, retry: true };
        let ended = match &outcome.ending {
            Ending::Exited(0) => match captured.result() {
                Ok(result) => Ended::Done { result },
                Err(cause) => unstorable(&cause),
            },
            _ if holding.is_cancelled() => Ended::Cancelled,
            Ending::Exited(code) => {
                let error = captured.error(format!("exit code {code}"));
                Ended::Failed { error, retry: !self.args.no_retry_on.contains(code) }
            }
            Ending::Signalled(signal) => failed(captured.error(format!("ended by signal {signal}"))),
            Ending::Stopped if limit.is_reached() => failed(captured.error(TaskError::TimedOut(limit.ms).to_string())),
            Ending::Stopped if self.stage() == Stage::Stopping => Ended::GivenBack,
            Ending::Stopped => failed(format!("stopped: {}", outcome.loss())),
            Ending::NotStarted => {
                self.output.say("gave a task back, because its command did not start in time: choose a longer --lease");
                Ended::GivenBack
            }
            Ending::Unusable { .. } => Ended::GivenBack,
            Ending::GuardDied => failed("killed, because its guard died".to_owned()),
        };
        let result = match &outcome.ending {
            Ending::Unusable { code, cause } => {
                self.output.say(format!("folkmoot: {cause}"));
                Err(Error::Exited(*code))
            }
            Ending::GuardDied => Err(Error::Failed("killed all commands, because a guard died".to_owned())),
            _ => Ok(()),
        };
        (ended, result)
    }

    /// A repeated report under the same token changes nothing. A worker that is stopping tries only once more.
    async fn report(
        &self,
        held: &HeldTask,
        ended: &Ended,
        next: Option<&NextClaimRequest>,
    ) -> Result<(TaskReported, String), folkmoot_client::Error> {
        let report = || async move {
            match ended.clone() {
                Ended::Done { result } => held.complete_and_claim(result, next).await,
                Ended::Failed { error, retry } => held.fail_and_claim(error, retry, next).await,
                other => {
                    let task = held.give_back(other == Ended::Cancelled).await?;
                    Ok((TaskReported { task, next: None }, String::new()))
                }
            }
        };
        tokio::select! {
            biased;
            () = self.stopping() => report().await,
            answer = self.nodes.repeat(boot_time() + REPORT_TIME, &report) => answer,
        }
    }

    fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    fn enter(&self, stage: Stage) {
        self.stage.send_modify(|current| *current = stage.max(*current));
    }

    async fn stopping(&self) {
        let _ = self.stage.subscribe().wait_for(|stage| *stage == Stage::Stopping).await;
    }
}

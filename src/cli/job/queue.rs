//! `queue work`: runs a command for each task of a queue.

use std::cell::Cell;
use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Client, DECISION_TIME, Deadline, Failover, HeldTask, Holding, Route};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{ProblemKind, QueueClaim, QueueClaimRequest, TaskClaim};
use folkmoot_fleet::tasks::{Ended, Task, TaskState};
use folkmoot_guards::protocol::{Ending, Order};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, each, many};
use folkmoot_terminal::signals::Relay;
use futures::TryFutureExt;
use futures::future::{Either, join_all, select};
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::holder::{
    ATTEMPT, ATTEMPT_ID, Connection, Job, JobOutcome, QUEUE, REPORT_TIME, RESULTS_FILE, TASK, TASK_FENCING_TOKEN,
    cannot_start, own_name, parse_lease, writes_variable,
};
use super::result::{Captured, payload_file, results_file, unstorable};
use crate::attempt::saved_report;
use crate::config::host_name;
use crate::lock::warn_of_writes;
use crate::task::line;

/// Each job has a connection to the node, and a guard.
const JOBS_MAX: i64 = 64;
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
/// file with their results.
///
/// If the command exits with 0, the task is done, and its stdout is the result. Otherwise the attempt has failed. An
/// output above 64 KiB, or not in UTF-8, fails the task. The worker renews the lease. It stops the command if the lease
/// is lost or the task is cancelled.
///
/// Without a quorum, the node saves the reports, which count after the heal. The worker also goes on with offline
/// tasks, and gives those that it starts then the token 0.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot queue work mail -- ./send.sh  # runs until you stop it
  folkmoot queue work mail --jobs 4 --until-empty -- ./send.sh

After SIGTERM or Ctrl-C, the worker finishes its tasks and exits.
It gives back those that fail meanwhile.
After a second signal, it stops the commands and gives their tasks back.
After `folkmoot worker drain`, it finishes its tasks and waits. With --until-empty, it then exits
with 4 if tasks are pending.
If the program cannot be started, the worker gives the task back, and exits with 126 or 127.")]
pub struct WorkArgs {
    /// The queue's name
    queue: String,
    /// The number of commands that may run at the same time
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=JOBS_MAX))]
    jobs: u32,
    /// Exit when no task is pending. The worker waits for further attempts and for prerequisites, unless a prerequisite
    /// has failed or is cancelled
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
    let request = QueueClaimRequest {
        worker: name,
        lease_ms: args.lease.as_millis() as u64,
        wait_ms: CLAIM_WAIT.as_millis() as u64,
        host: Some(host_name()),
        other_queues: Vec::new(),
    };
    let connection = Connection { flags: api, client };
    let stage = watch::Sender::new(Stage::Working);
    let worker = Worker {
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
        has_named_stuck: Cell::new(false),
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
    let jobs = (0..worker.args.jobs).map(|_| worker.serve().inspect_err(|_| worker.enter(Stage::Finishing)));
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
    has_named_stuck: Cell<bool>,
    output: Output,
}

impl Worker<'_> {
    /// Works on one task after the other.
    async fn serve(&self) -> Result<(), Error> {
        let queue = self.args.queue.as_str();
        let request = &self.request;
        let claim = |client: Client| async move {
            let claimed = client.queues().claim(queue, request).await;
            claimed.map(|claimed| (claimed, client.api().to_owned()))
        };
        while self.stage() == Stage::Working {
            let asked = boot_time();
            let (claimed, api) = match self.nodes.or_provisional(Route::within(CLAIM_WAIT + DECISION_TIME), claim).await
            {
                Ok(claimed) => claimed,
                Err(error) if self.args.until_empty && self.has_finished_despite(&error).await => break,
                Err(error) => {
                    self.wait_after(error).await?;
                    continue;
                }
            };
            if self.failing_since.take().is_some() {
                self.output.say("the node hands out tasks again");
            }
            match claimed {
                QueueClaim::Claimed(claim) => {
                    self.note_drain(None);
                    self.note_claim(&claim);
                    self.busy.update(|busy| busy + 1);
                    let worked = self.work_on(&claim, &api, asked).await;
                    self.busy.update(|busy| busy - 1);
                    self.idle_since.set(boot_time());
                    worked?;
                }
                QueueClaim::Nothing { .. } if self.args.until_empty && self.is_empty().await => break,
                QueueClaim::Nothing { drained: Some(reason), .. } if self.args.until_empty && self.busy.get() == 0 => {
                    return Err(Error::Nothing(reason));
                }
                QueueClaim::Nothing { drained, .. } => {
                    self.note_drain(drained);
                    self.check_work_can_come().await?;
                }
            }
        }
        Ok(())
    }

    /// Says when a drain begins, and when it ends.
    fn note_drain(&self, reason: Option<String>) {
        if self.is_drained.replace(reason.is_some()) != reason.is_some() {
            self.output.say(reason.unwrap_or_else(|| "the worker gets tasks again".to_owned()));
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
    async fn has_finished_despite(&self, error: &folkmoot_client::Error) -> bool {
        error.kind() == Some(ProblemKind::NoQuorum)
            && self.has_saved_report.get()
            && !self.awaits_voters.get()
            && self.is_empty().await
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
        let queue = &self.args.queue;
        let page = async |after: Option<String>| {
            let after = &after;
            let list = |client: Client| async move {
                client.tasks().list(Some(queue.clone()), Some(TaskState::Pending.to_string()), after.clone()).await
            };
            self.nodes.each(DECISION_TIME, list).await
        };
        let (mut need_quorum, mut can_come) = (0_u64, 0_u64);
        let count = |task: Task| {
            if !task.offline {
                need_quorum += 1;
            } else if !task.blocked_by.iter().any(|blocker| blocker.stuck) {
                can_come += 1;
            }
            Ok(())
        };
        if each(page, count).await.is_err() || need_quorum == 0 || can_come > 0 {
            return Ok(());
        }
        let left = many(need_quorum, "task");
        Err(Error::NoQuorum(format!(
            "the node reaches no quorum, so it cannot hand out the {left} left in queue {queue}"
        )))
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

    async fn is_empty(&self) -> bool {
        let queue = self.args.queue.as_str();
        let count = |client: Client| async move { client.queues().get(queue).await };
        // A running command may add tasks, or fail.
        if self.busy.get() > 0 {
            return false;
        }
        let Ok(counted) = self.nodes.each(DECISION_TIME, count).await else { return false };
        let is_empty = counted.tasks.get(&TaskState::Pending).is_none_or(|pending| *pending == counted.stuck);
        if is_empty && counted.stuck > 0 && !self.has_named_stuck.replace(true) {
            let advice = format!("`folkmoot task ls --queue {queue} --state blocked` says why");
            self.output.say(format!("{} cannot go on: {advice}", many(counted.stuck, "blocked task")));
        }
        is_empty
    }

    /// `api` is the address of the node that handed out the task.
    async fn work_on(&self, claim: &TaskClaim, api: &str, asked: Duration) -> Result<(), Error> {
        let id = claim.task.id.as_str();
        let held = &HeldTask::new(&self.nodes, api, claim);
        warn_of_writes(claim.writes_may_be_missing, self.output);
        let mut holding = Holding::of_task(held, asked, self.args.lease);
        // The state `running` only informs people, so an error does not matter.
        let _ = tokio::time::timeout(DECISION_TIME, held.start()).await;
        let mut captured = Captured::default();
        let (ended, result) = match holding.refresh().await.is_ok() && self.stage() == Stage::Working {
            false => (Ended::GivenBack, Ok(())),
            true => match self.run_command(claim, api, &holding, &mut captured).await {
                Ok(outcome) if !holding.is_cancelled() && self.has_failed_in_stop(&outcome.ending).await => {
                    (Ended::GivenBack, Ok(()))
                }
                Ok(outcome) => self.evaluate(&outcome, &holding, &captured),
                Err(error) => (Ended::GivenBack, Err(error)),
            },
        };
        if result.is_err() {
            self.enter(Stage::Finishing);
        }
        let mut answer = self.report(held, &ended).await;
        if let (Ended::Done { .. }, Err(refusal)) = (&ended, &answer)
            && matches!(refusal.status(), Some(400 | 413 | 422))
        {
            answer = self.report(held, &unstorable(&refusal.cause())).await;
        }
        match answer {
            Ok(task) => {
                self.note_report(&task, &ended);
                result.and(self.print(task).await)
            }
            Err(error) => {
                self.output.say(format!("cannot report the end of task {id}, so it may run again: {}", error.cause()));
                result
            }
        }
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
        captured: &mut Captured,
    ) -> Result<JobOutcome, Error> {
        let stdout = pipe::pipe().map_err(cannot_start)?;
        let stderr = pipe::pipe().map_err(cannot_start)?;
        let results = (!results.is_empty()).then(|| results_file(results)).transpose().map_err(cannot_start)?;
        let node = self.connection.variables(&self.nodes, api);
        let job = Job {
            command: &self.args.command,
            variables: vec![
                (QUEUE, task.queue.clone()),
                (TASK, task.id.clone()),
                (TASK_FENCING_TOKEN, holding.token().to_string()),
                (ATTEMPT, task.attempt.to_string()),
                (ATTEMPT_ID, task.attempt_id.clone().unwrap_or_default()),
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
    fn evaluate(&self, outcome: &JobOutcome, holding: &Holding<'_>, captured: &Captured) -> (Ended, Result<(), Error>) {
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
    async fn report(&self, held: &HeldTask, ended: &Ended) -> Result<Task, folkmoot_client::Error> {
        let report = || async move {
            match ended.clone() {
                Ended::Done { result } => held.complete(result).await,
                Ended::Failed { error, retry } => held.fail(error, retry).await,
                other => held.give_back(other == Ended::Cancelled).await,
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

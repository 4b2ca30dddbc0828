//! `task` and `queue`: manages tasks. A task has one worker at a time.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use folkmoot_client::{Client, Deadline, Problem, ProblemKind, QueueClient};
use folkmoot_contract::base::shell;
use folkmoot_contract::{
    AWAIT_ROUND_MS, AwaitedTasks, QueueClaim, QueueClaimRequest, QueueDiscarded, QueueRetried, QueueView, StallReports,
    TaskClaim, TaskClaimRequest, TaskFailure, TaskGivenBack, TaskHold, TaskProgress, TaskResult,
};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::tasks::{Blocker, QueueChange, Requirements, Retention, Task, TaskSpec, TaskState};
use folkmoot_fleet::workers::Selector;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, many};
use jiff::Timestamp;

use crate::attempt::{self, AttemptArgs};
use crate::config::host_name;
use crate::lock::warn_of_writes;
use crate::queues::{CancelArgs, QueueList, escape_commas};
use crate::shared_args::{ClaimArgs, IdempotencyKeyArg, RemoteArgs, describe_id};
use crate::worker::ResourceArgs;
use crate::{input, job, queues, shared_args};

/// The description of a new task.
#[derive(Debug, Args)]
pub struct TaskSpecArgs {
    /// The work to do, as JSON
    #[arg(long, value_name = "JSON", default_value = "null")]
    payload: String,
    /// Tasks with a higher priority are handed out first
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    priority: i64,
    /// The task fails permanently after this many attempts
    #[arg(long, value_name = "N", default_value_t = 5)]
    max_attempts: u32,
    /// The pause before the second attempt. The pause doubles with each further attempt
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    backoff: Millis,
    /// The delay before a worker can claim the new task, at most 366d
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    delay: Millis,
    /// The time limit of each attempt. An attempt that takes longer is stopped, and has failed
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Millis>,
    #[command(flatten)]
    needs: ResourceArgs,
    /// Only a worker with these labels can take the task
    #[arg(long, value_name = "NAME=VALUE,…")]
    labels: Option<Selector>,
    /// Only this worker can take the task. The name of a host also stands for the workers on it
    #[arg(long)]
    worker: Option<String>,
    /// Tasks that must be done first, separated by commas. The worker gets their results
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    after: Vec<String>,
    /// Start and finish the task also without a quorum. It may then run on each side of a partition [default: as
    /// `queue set --offline` says]
    #[arg(long)]
    offline: bool,
    /// Let the task wait for a quorum, although its queue is offline
    #[arg(long, conflicts_with = "offline")]
    no_offline: bool,
}

impl TaskSpecArgs {
    fn of(self, queue: String, output: Output) -> Result<TaskSpec, Error> {
        Ok(TaskSpec {
            queue,
            payload: input::value(&self.payload)?,
            priority: self.priority,
            max_attempts: self.max_attempts,
            backoff_ms: self.backoff.0,
            delay_ms: self.delay.0,
            after: self.after,
            offline: (self.offline || self.no_offline).then_some(self.offline),
            needs: self.needs.named(output),
            labels: self.labels.unwrap_or_default(),
            worker: self.worker,
            timeout_ms: self.timeout.map(|limit| limit.0),
        })
    }
}

/// Create, claim and complete tasks. A task has one worker at a time
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot task create --queue mail --payload '{\"to\":\"ada\"}'  # prints the id of the new task
  folkmoot task create t1 --queue mail                # with an id that you choose
  folkmoot task create t2 --after t1                  # blocked until t1 is done
  folkmoot task create t3 --offline                   # goes on in a partition
  folkmoot task create t4 --cpus 4 --resource gpus=1  # waits for a worker that has room for it
  folkmoot task create t5 --delay 2d --timeout 10m
  folkmoot task claim t1 --worker ash --lease 30s     # prints the token; exit code 6: it is taken
  folkmoot task claim --queue mail --worker ash       # prints the id, the token and the payload
  folkmoot task progress t1 --token 5                 # the task is running
  folkmoot task progress t1 60 --token 5
  folkmoot task renew t1 --token 5                    # reports if the task has to be cancelled
  folkmoot task complete t1 --token 5 --result '{\"sent\":true}'
  folkmoot task fail t1 --token 5 --error 'no route'  # it is tried again if attempts are left
  folkmoot task give-back t1 --token 5
  folkmoot task cancel t1
  folkmoot task cancel --queue mail 'night-*'         # many at once; it asks first
  folkmoot task ls --queue mail --state failed        # the tasks that failed permanently
  folkmoot task retry t1
  folkmoot task retry --queue mail                    # retries all its failed tasks
  folkmoot task discard --queue mail                  # deletes them instead

Without a quorum, the node saves the reports of `complete`, `fail` and `give-back`, which count
after the heal. Only offline tasks can then be claimed and renewed. For others, the exit code is 7.
`folkmoot queue work` claims tasks, runs a command for each, and reports the results.")]
#[command(mut_subcommands = describe_id("ID", "The task's id"))]
pub enum TaskCommand {
    /// Add a task to a queue
    Create {
        /// The new task's id. Without it, the command makes an id and prints it
        id: Option<String>,
        /// The queue of the new task
        #[arg(long, default_value = "default")]
        queue: String,
        #[command(flatten)]
        spec: TaskSpecArgs,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    /// Claim a task for a worker, or the next task of a queue, and print the token
    ///
    /// With --queue, it prints the task's id, the token and the payload. If the queue has no task to hand out, or the
    /// worker is drained, it prints nothing and exits with 4. Unless the worker is registered, it shares the capacity
    /// and the labels of this host.
    ///
    /// After 10 s without a quorum, the node hands out offline tasks by itself, with the token 0.
    Claim {
        /// The task's id
        #[arg(required_unless_present = "queue", conflicts_with_all = ["queue", "wait"])]
        id: Option<String>,
        /// Claim the next task of these queues, separated by commas: of those that fit the worker, the oldest with the
        /// highest priority
        #[arg(long, value_name = "QUEUES")]
        queue: Option<QueueList>,
        #[command(flatten)]
        claim: ClaimArgs,
        /// The maximum time to wait for a task of the queue
        #[arg(long, value_name = "DURATION", default_value = "0s")]
        wait: Millis,
    },
    /// Renew the lease, and show whether the task has to be cancelled
    Renew(AttemptArgs),
    /// Report that the worker has started the task, or how far it has come
    Progress {
        /// The task's id
        id: String,
        /// The progress, as any JSON value. Without it, the command reports the start of the task
        #[arg(value_name = "JSON", required_unless_present_any = ["token", "attempt_id"])]
        progress: Option<String>,
        /// The token of the claim. With it, the node refuses the report if the worker has lost the task [default:
        /// the token of the surrounding `queue work`]
        #[arg(long)]
        token: Option<u64>,
        /// The id of the attempt, in place of the token
        #[arg(long, value_name = "ID")]
        attempt_id: Option<String>,
    },
    /// Report that the task is done
    Complete {
        #[command(flatten)]
        held: AttemptArgs,
        /// The result of the work
        #[arg(long, value_name = "JSON", default_value = "null")]
        result: String,
    },
    /// Report that the attempt failed
    Fail {
        #[command(flatten)]
        held: AttemptArgs,
        /// The reason why the attempt failed
        #[arg(long, value_name = "TEXT")]
        error: String,
        /// Do not try the task again
        #[arg(long)]
        no_retry: bool,
    },
    /// Give the task back, as if nobody had claimed it
    GiveBack {
        #[command(flatten)]
        held: AttemptArgs,
        /// Report that the worker stopped because somebody asked to cancel the task
        #[arg(long)]
        cancelled: bool,
    },
    /// Cancel a task, or many tasks of a queue. A worker that has one is asked to stop
    Cancel(CancelArgs),
    /// Put a failed or cancelled task back into its queue, or all failed tasks of a queue
    Retry {
        /// The task's id
        #[arg(required_unless_present = "queue", conflicts_with = "queue")]
        id: Option<String>,
        /// Retry all failed tasks of this queue. `folkmoot task ls --queue QUEUE --state failed` lists them
        #[arg(long)]
        queue: Option<String>,
    },
    /// Give up the failed tasks of a queue: delete them, and end the alert `task_failed`
    ///
    /// This also ends the alert for the failed tasks that the retention has deleted. To delete one task, use
    /// `folkmoot rm tasks/ID`.
    Discard {
        /// The queue's name
        #[arg(long)]
        queue: String,
        /// Do not ask if the queue has several failed tasks
        #[arg(long, visible_alias = "yes")]
        force: bool,
    },
    /// Show a task and its attempts
    ///
    /// The task goes to stdout as JSON, and a table of its attempts goes to stderr.
    Show {
        /// The task's id
        id: String,
        /// Wait up to this long until the task has finished. The exit code is 0 if it is done, 11 if it has failed or
        /// is cancelled, and 10 if the time has run out. Without a quorum, the provisional outcome of an offline task counts
        #[arg(long, value_name = "DURATION")]
        wait: Option<Millis>,
    },
    /// List tasks
    Ls {
        /// Only tasks of this queue
        #[arg(long)]
        queue: Option<String>,
        /// Only tasks in this state: pending, blocked (pending, and waiting for another task), claimed, running, done,
        /// failed or cancelled
        #[arg(long)]
        state: Option<String>,
    },
}

pub async fn task(RemoteArgs { api, command }: RemoteArgs<TaskCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let tasks = client.tasks();
    let tell = |task: Task| output.either(&task, || format!("task {} is {}", task.id, state(&task)));
    match command {
        TaskCommand::Create { id, queue, spec, key } => {
            create(&client.with_idempotency_key(key.idempotency_key), id, &spec.of(queue, output)?, output).await
        }
        TaskCommand::Claim { queue: Some(list), claim, wait, .. } => {
            claim_next(&client, &list, claim, wait, output).await
        }
        TaskCommand::Claim { id, claim, .. } => claim_by_id(&client, &id.unwrap_or_default(), claim, output).await,
        TaskCommand::Renew(held) => renew(&client, held, output).await,
        TaskCommand::Progress { id, progress: None, token, attempt_id } => {
            let (id, hold) = AttemptArgs { id, token, attempt_id }.into_parts();
            tell(tasks.start_attempt(&id, &hold).await?)
        }
        TaskCommand::Progress { id, progress: Some(progress), token, attempt_id } => {
            report_progress(&client, AttemptArgs { id, token, attempt_id }, &progress, output).await
        }
        TaskCommand::Complete { held, result } => {
            let (id, TaskHold { token, attempt_id }) = held.into_parts();
            reported(
                &tasks
                    .complete(&id, &TaskResult { token, attempt_id, result: input::value(&result)?, next: None })
                    .await?,
                output,
            )
        }
        TaskCommand::Fail { held, error, no_retry } => {
            let (id, TaskHold { token, attempt_id }) = held.into_parts();
            reported(
                &tasks.fail(&id, &TaskFailure { token, attempt_id, error, retry: !no_retry, next: None }).await?,
                output,
            )
        }
        TaskCommand::GiveBack { held, cancelled } => {
            let (id, TaskHold { token, attempt_id }) = held.into_parts();
            reported(&tasks.give_back(&id, &TaskGivenBack { token, attempt_id, cancelled }).await?, output)
        }
        TaskCommand::Cancel(args) => queues::cancel(&client, args, output).await,
        TaskCommand::Retry { id: Some(id), .. } => tell(tasks.retry(&id).await?),
        TaskCommand::Retry { id: None, queue } => {
            retry_failed(client.queues(), &queue.unwrap_or_default(), output).await
        }
        TaskCommand::Discard { queue, force } => discard_failed(client.queues(), &queue, force, output).await,
        TaskCommand::Show { id, wait: Some(wait) } => {
            let task = finished(&client, &id, wait, output).await?;
            show(&task, output)?;
            outcome(&task)
        }
        TaskCommand::Show { id, wait: None } => show(&tasks.get(&id).await?, output),
        TaskCommand::Ls { queue, state } => {
            let page = async |after| tasks.list(queue.clone(), state.clone(), after).await;
            let table = Table::new(["ID", "QUEUE", "STATE", "ATTEMPT", "WORKER", "ERROR", "NOTE"]).wrap(&[5, 6]);
            output.list(table.if_empty("no tasks"), page, |task| !task.stale.is_empty(), cells).await
        }
    }
}

fn warn_of_claim(claim: &TaskClaim, output: Output) {
    warn_of_writes(claim.writes_may_be_missing, output);
    if claim.token == 0 {
        let id = &claim.task.id;
        output.say(format!("no quorum: the claim is provisional, so task {id} may run on the other side too"));
    }
}

async fn renew(client: &Client, held: AttemptArgs, output: Output) -> Result<(), Error> {
    let given = held.token;
    let (id, hold) = held.into_parts();
    let renewed = client.tasks().renew_attempt(&id, &hold).await?;
    if renewed.provisional {
        output.say(format!("no quorum: the renewal is provisional, so task {id} may run on the other side too"));
    } else if given.is_some_and(|given| given != renewed.token) {
        output.say(format!("the voters have given this attempt the token {}", renewed.token));
    }
    let cancel = if renewed.cancel { "; stop, because the task has to be cancelled" } else { "" };
    output.either(&renewed, || format!("renewed for {} ms{cancel}", renewed.expires_in_ms))
}

async fn report_progress(client: &Client, held: AttemptArgs, progress: &str, output: Output) -> Result<(), Error> {
    let is_named = held.token.is_some() || held.attempt_id.is_some();
    let (id, named) = held.into_parts();
    let hold = if is_named { Some(named) } else { attempt::inherited(&id) };
    let (token, attempt_id) = hold.map_or((None, None), |hold| (hold.token, hold.attempt_id));
    let request = TaskProgress { token, attempt_id, progress: input::value(progress)? };
    match client.tasks().progress(&id, &request).await {
        // A script with `set -e` must not fail its task because the voters were away for a moment.
        Err(error) if !is_named && token.is_some() && error.is_temporary() => {
            output.say(format!("warning: dropped a progress report: {error}"));
            Ok(())
        }
        receipt => output.either(&receipt?, || format!("task {id} is at {progress}")),
    }
}

/// Prints the answer to the report that ends an attempt.
fn reported(task: &Task, output: Output) -> Result<(), Error> {
    if task.provisional {
        output.say(attempt::saved_report(task));
    }
    output.either(task, || format!("task {} is {}", task.id, state(task)))
}

fn state(task: &Task) -> String {
    match provisional_note(task) {
        Some(note) => format!("{} ({note})", task.state),
        None => task.state.to_string(),
    }
}

/// An ordinary task keeps its state until the voters have settled its report.
fn provisional_note(task: &Task) -> Option<&'static str> {
    task.provisional.then_some(if task.offline { "provisional" } else { "with a provisional report" })
}

fn show(task: &Task, output: Output) -> Result<(), Error> {
    output.pretty(task)?;
    attempt::explain(task, output);
    warn_if_unfit(task, output);
    Ok(())
}

fn warn_if_unfit(task: &Task, output: Output) {
    if let Some(reason) = &task.unfit {
        output.say(format!("warning: task {} waits, because {reason}", task.id));
    }
}

async fn finished(client: &Client, id: &str, wait: Millis, output: Output) -> Result<Task, Error> {
    let nodes = client.failover();
    let end = Deadline::after(Duration::from_millis(wait.0));
    let mut reports = StallReports::default();
    // The first round does not wait, so that a task that is stalled already is reported at once.
    let mut round_ms = 0;
    loop {
        let ask = move |client: Client, wait_ms: u64| async move {
            client.tasks().finished(&AwaitedTasks { ids: vec![id.to_owned()], wait_ms: wait_ms.min(round_ms) }).await
        };
        let mut answer = match nodes.waiting(end, ask).await {
            Err(error) if error.is_temporary() && !end.has_passed() => {
                nodes.pause().await;
                continue;
            }
            Err(folkmoot_client::Error::NoAnswer { api, cause, .. }) => {
                return Err(folkmoot_client::Error::NoAnswer { api, cause, is_write: false }.into());
            }
            answer => answer?,
        };
        if let Some(problem) = answer.refused.remove(id) {
            let problem: Problem = serde_json::from_value(problem).unwrap_or_default();
            return Err(folkmoot_client::Error::Refused(problem).into());
        }
        if let Some(task) = answer.items.pop() {
            return Ok(task);
        }
        if end.has_passed() {
            // This fails with "not found" if the task has not appeared in all that time.
            let task = nodes.within(end, |client: Client| async move { client.tasks().get(id).await }).await?;
            if task.state.is_finished() && task.stale.is_empty() {
                return Ok(task);
            }
            let reason = answer.stalled.remove(id).unwrap_or_else(|| format!("it is {}", task.state));
            return Err(Error::TimedOut(format!("task {id} has not finished within {wait}: {reason}")));
        }
        for warning in reports.news(answer.stalled, answer.unknown, folkmoot_client::boot_time()) {
            output.say(format!("warning: {warning}"));
        }
        round_ms = AWAIT_ROUND_MS;
    }
}

/// Fails unless a finished task is done.
fn outcome(Task { id, state, error, .. }: &Task) -> Result<(), Error> {
    let end = match (state, error) {
        (TaskState::Done, _) => return Ok(()),
        (TaskState::Failed, Some(error)) => format!("has failed: {}", attempt::gist(error)),
        _ => format!("is {state}"),
    };
    let task = shell::operand(id);
    Err(Error::TaskFailed(format!("task {id} {end}. `folkmoot task retry {task}` puts it back into its queue")))
}

fn cells(task: &Task) -> [String; 7] {
    let state = task.state.name();
    let attempt = format!("{}/{}", task.attempt, task.max_attempts);
    let [worker, error] = [&task.worker, &task.error].map(|text| text.as_deref().unwrap_or_default());
    let notes = [condition(task), attempt::repeats(task), requirements(&task.requires)];
    let note = Vec::from_iter(notes.into_iter().filter(|note| !note.is_empty())).join("; ");
    [&task.id, &task.queue, state, &attempt, worker, &attempt::gist(error), &note].map(str::to_owned)
}

/// Says what the state of a task does not tell. It is empty for most tasks.
fn condition(task: &Task) -> String {
    if task.cancel && !task.state.is_finished() {
        return "being cancelled".to_owned();
    }
    if let Some(reason) = &task.unfit {
        return format!("unfit: {reason}");
    }
    if !task.blocked_by.is_empty() {
        return format!("blocked by {}", Blocker::summary(&task.blocked_by));
    }
    let is_delayed = task.state == TaskState::Pending && task.attempt == 0 && task.not_before_ms > task.created_ms;
    let due = Timestamp::from_second((task.not_before_ms / 1_000).cast_signed()).ok();
    match due.filter(|due| is_delayed && *due > Timestamp::now()) {
        Some(due) => format!("due at {due}"),
        None => provisional_note(task).unwrap_or(shared_args::lease(task.lease)).to_owned(),
    }
}

/// Formats what a task requires, as in `needs cpus=4, zone=eu, worker ash`.
fn requirements(Requirements { needs, labels, worker }: &Requirements) -> String {
    let needs = needs.0.iter().map(|(resource, amount)| format!("{resource}={amount}"));
    let labels = labels.0.iter().map(|(label, value)| format!("{label}={value}"));
    let all = Vec::from_iter(needs.chain(labels).chain(worker.iter().map(|name| format!("worker {name}"))));
    if all.is_empty() { String::new() } else { format!("needs {}", all.join(", ")) }
}

/// The line that `queue work` prints when an attempt has ended.
pub(super) fn line(task: &Task) -> String {
    let Task { id, queue, state, attempt, max_attempts, .. } = task;
    let [worker, error] = [&task.worker, &task.error].map(|text| text.as_deref().unwrap_or("-"));
    format!("{id}\t{queue}\t{state}\t{attempt}/{max_attempts}\t{worker}\t{error}")
}

/// Run a command for the tasks of a queue, and manage queues
///
/// A queue exists as soon as it has a task. Tasks with a higher priority come first. Among tasks of equal priority, the
/// oldest comes first.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot queue work mail -- ./send.sh  # runs the command for each task
  folkmoot queue pause mail              # until `folkmoot queue resume mail`
  folkmoot queue ls
  folkmoot queue ls mail
  folkmoot queue set mail --retention 1h --failed-retention 30d
  folkmoot queue set west --offline on   # its new tasks go on in a partition

To add, claim, cancel and retry the tasks of a queue, see `folkmoot task --help`.")]
pub enum QueueCommand {
    Work(job::WorkArgs),
    /// List the queues, with their tasks and their settings
    Ls {
        /// Show only how many tasks of this queue are in each state
        queue: Option<String>,
    },
    /// Stop handing out the tasks of a queue
    ///
    /// Running tasks go on, and new tasks can be added. In a partition, the other side learns of it after the heal.
    Pause {
        /// The names of the queues, separated by commas
        queues: QueueList,
    },
    /// Hand out the tasks of a paused queue again
    Resume {
        /// The names of the queues, separated by commas
        queues: QueueList,
    },
    /// Set how long a queue keeps finished tasks, and whether its tasks go on without a quorum
    ///
    /// The retention also applies to tasks that have already finished, and --offline only to new tasks.
    Set {
        /// The queue's name
        queue: String,
        /// Delete done and cancelled tasks after this time. A new queue has 1d
        #[arg(long, value_name = "DURATION", required_unless_present_any = ["failed_retention", "offline"])]
        retention: Option<Millis>,
        /// Delete failed tasks after this time. A new queue has 7d
        #[arg(long, value_name = "DURATION")]
        failed_retention: Option<Millis>,
        /// Whether new tasks are started and finished also without a quorum. They may then run on each side of a
        /// partition. A new queue has off
        #[arg(long)]
        offline: Option<Switch>,
        /// Do not ask if a shorter time applies to several finished tasks
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

pub async fn queue(RemoteArgs { api, command }: RemoteArgs<QueueCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let queues = client.queues();
    match command {
        QueueCommand::Work(args) => job::work(args, &api, &client, output).await,
        QueueCommand::Pause { queues: list } => queues::set_paused(&client, &list, true, output).await,
        QueueCommand::Resume { queues: list } => queues::set_paused(&client, &list, false, output).await,
        QueueCommand::Ls { queue: Some(id) } => output.answer(queues.get(&id).await?, |queue| {
            format!("{}{}", counts(queue), if queue.offline { "; new tasks are offline tasks" } else { "" })
        }),
        QueueCommand::Set { queue, retention, failed_retention, offline, force } => {
            let [retention_ms, failed_retention_ms] = [retention, failed_retention].map(|time| Some(time?.0));
            let change = QueueChange {
                retention_ms,
                failed_retention_ms,
                offline: offline.map(|it| it == Switch::On),
                paused: None,
            };
            if !force {
                confirm_retention(&queues.get(&queue).await?, &change, output)?;
            }
            queues.set(&queue, &change).await?;
            output.answer(queues.get(&queue).await?, |now| changed_settings(now, &change))
        }
        QueueCommand::Ls { queue: None } => {
            let queues = queues.list().await?;
            let table =
                Table::new(["QUEUE", "TASKS", "RETENTION", "OFFLINE"]).wrap(&[1]).if_empty("no queue has a task");
            output.rows(table, &queues.items, |queue| {
                let offline = if queue.offline { "on" } else { "off" };
                [queue.queue.clone(), counts(queue), retentions(queue.retention).join(", failed "), offline.to_owned()]
            })?;
            output.say_if_stale(queues.stale);
            Ok(())
        }
    }
}

async fn create(client: &Client, id: Option<String>, spec: &TaskSpec, output: Output) -> Result<(), Error> {
    let id = match id {
        Some(id) => {
            output.either(&client.tasks().create(&id, spec).await?, || format!("created task {id}"))?;
            id
        }
        None => {
            let pushed = client.queues().push(&spec.queue, spec).await?;
            output.either(&pushed, || pushed.id.clone())?;
            pushed.id
        }
    };
    if !spec.requirements().is_empty()
        && let Ok(task) = client.clone().with_idempotency_key(None).tasks().get(&id).await
    {
        warn_if_unfit(&task, output);
    }
    Ok(())
}

async fn claim_by_id(client: &Client, id: &str, claim: ClaimArgs, output: Output) -> Result<(), Error> {
    let ClaimArgs { worker, lease } = claim;
    let request = TaskClaimRequest { worker, lease_ms: lease.0, host: Some(host_name()) };
    let claim = match client.tasks().claim(id, &request).await {
        // A node of 0.5 refuses `host` here.
        Err(error) if error.kind() == Some(ProblemKind::BadJson) => {
            client.tasks().claim(id, &TaskClaimRequest { host: None, ..request.clone() }).await
        }
        answer => answer,
    };
    let claim = claim.inspect_err(|error| {
        if error.status() == Some(404) && !output.json {
            let from_queue = shell::option("--queue", &escape_commas(id));
            output.say(format!("for the next task of a queue, run `folkmoot task claim {from_queue}`"));
        }
    })?;
    warn_of_claim(&claim, output);
    output.say(format!("{} has task {id} for {lease}, with this token", request.worker));
    output.either(&claim, || claim.token.to_string())
}

async fn claim_next(
    client: &Client,
    list: &QueueList,
    claim: ClaimArgs,
    wait: Millis,
    output: Output,
) -> Result<(), Error> {
    list.check_is_unambiguous(&client.failover()).await?;
    let ClaimArgs { worker, lease } = claim;
    let other_queues = list.others.clone();
    let request = QueueClaimRequest { worker, lease_ms: lease.0, wait_ms: 0, host: Some(host_name()), other_queues };
    let end = crate::wait::deadline(wait);
    let ask = async |wait_ms| match client
        .queues()
        .claim(&list.first, &QueueClaimRequest { wait_ms, ..request.clone() })
        .await
    {
        // The quorum has only just gone. A task that was claimed anyway returns after its lease, and holds up no other.
        Err(error) if error.kind() == Some(ProblemKind::Undecided) && !end.has_passed() => {
            Ok(QueueClaim::Nothing { task: (), drained: None })
        }
        answer => answer,
    };
    let is_final = |answer: &QueueClaim| !matches!(answer, QueueClaim::Nothing { drained: None, .. });
    let claim = match crate::wait::in_rounds(end, output, ask, is_final).await? {
        QueueClaim::Claimed(claim) => claim,
        QueueClaim::Nothing { drained: Some(reason), .. } => return Err(Error::Nothing(reason)),
        QueueClaim::Nothing { .. } => {
            let mut reasons = vec![format!("{list} has no task to hand out")];
            reasons.extend(list.pauses(&client.failover()).await);
            return Err(Error::Nothing(reasons.join(": ")));
        }
    };
    warn_of_claim(&claim, output);
    output.either(&claim, || format!("{}\t{}\t{}", claim.task.id, claim.token, claim.task.payload))
}

/// Goes through the ids once. So a task that fails again meanwhile is not retried twice.
async fn retry_failed(queues: QueueClient<'_>, queue: &str, output: Output) -> Result<(), Error> {
    if !queues::has_tasks(&queues.get(queue).await?) {
        return Err(Error::Nothing(format!("queue {queue} has no tasks: `folkmoot queue ls` lists the queues")));
    }
    let mut total = queues.retry_failed(queue, None).await?;
    while let Some(after) = total.next.take() {
        let page = queues.retry_failed(queue, Some(after)).await.inspect_err(|_| {
            output.say(format!("retried at least {}. Repeat the command for the rest", many(total.retried, "task")));
        })?;
        total = QueueRetried { retried: total.retried + page.retried, skipped: total.skipped + page.skipped, ..page };
    }
    if total.skipped > 0 {
        output.say(format!("skipped {} that somebody else retried, deleted or cancelled", many(total.skipped, "task")));
    }
    output.either(&total, || format!("retried {} of queue {queue}", many(total.retried, "failed task")))
}

async fn discard_failed(queues: QueueClient<'_>, queue: &str, force: bool, output: Output) -> Result<(), Error> {
    let failed = queues.get(queue).await?.tasks.get(&TaskState::Failed).copied().unwrap_or_default();
    if failed > 1 && !force {
        let plan = format!("this would delete {failed} failed tasks. Tasks that wait for one of them stay blocked");
        crate::deletion::confirm(&plan, "To delete them, add --force", output)?;
    }
    let mut total = queues.discard_failed(queue, None).await?;
    while let Some(after) = total.next.take() {
        let page = queues.discard_failed(queue, Some(after)).await?;
        total = QueueDiscarded { discarded: total.discarded + page.discarded, ..page };
    }
    output.either(&total, || format!("discarded {} of queue {queue}", many(total.discarded, "failed task")))
}

/// Asks if a shorter retention applies to several finished tasks. Only the voters know how old these are.
fn confirm_retention(queue: &QueueView, change: &QueueChange, output: Output) -> Result<(), Error> {
    let is_shortened = |state: TaskState| match state {
        TaskState::Done | TaskState::Cancelled => {
            change.retention_ms.is_some_and(|ms| ms < queue.retention.retention_ms)
        }
        TaskState::Failed => change.failed_retention_ms.is_some_and(|ms| ms < queue.retention.failed_retention_ms),
        _ => false,
    };
    let count: u64 = queue.tasks.iter().filter(|(state, _)| is_shortened(**state)).map(|(_, count)| count).sum();
    if count <= 1 {
        return Ok(());
    }
    let plan = format!("this would delete {count} finished tasks sooner, and at once if they are old enough");
    crate::deletion::confirm(&plan, "To shorten the retention, add --force", output)
}

/// Describes the settings that `change` names, as they are now.
fn changed_settings(now: &QueueView, change: &QueueChange) -> String {
    let mut clauses = Vec::new();
    if change.retention_ms.is_some() || change.failed_retention_ms.is_some() {
        let [done, failed] = retentions(now.retention);
        clauses.push(format!("keeps done and cancelled tasks for {done}, and failed tasks for {failed}"));
    }
    if change.offline.is_some() {
        clauses.push(format!(
            "lets new tasks {}",
            if now.offline { "go on without a quorum" } else { "wait for a quorum" }
        ));
    }
    format!("queue {} {}", now.queue, clauses.join(". It "))
}

/// Formats the retention of done tasks and of failed tasks, each in the largest unit that is exact.
fn retentions(Retention { retention_ms, failed_retention_ms }: Retention) -> [String; 2] {
    [retention_ms, failed_retention_ms].map(|ms| {
        let unit = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000)].into_iter().find(|it| ms.is_multiple_of(it.1));
        unit.map_or_else(|| Millis(ms).to_string(), |(name, unit_ms)| format!("{}{name}", ms / unit_ms))
    })
}

/// Formats the number of tasks in each state, as in `3 pending (2 blocked), 1 running`. Omits states without tasks.
fn counts(queue: &QueueView) -> String {
    let mut some: Vec<_> = queue.tasks.iter().filter(|(_, count)| **count > 0).collect();
    some.sort_by_key(|(state, _)| state.name());
    let describe = |(state, count): (&TaskState, &u64)| match (state, queue.blocked, queue.stuck) {
        (TaskState::Pending, blocked @ 1.., 0) => format!("{count} pending ({blocked} blocked)"),
        (TaskState::Pending, blocked @ 1.., stuck) => format!("{count} pending ({blocked} blocked, {stuck} stuck)"),
        _ => format!("{count} {state}"),
    };
    let some: Vec<String> = some.into_iter().map(describe).collect();
    let counts = if some.is_empty() { "no task".to_owned() } else { some.join(", ") };
    if queue.paused { format!("paused: {counts}") } else { counts }
}

//! `task` and `queue`: manages tasks. A task has one worker at a time.

use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_client::{Client, Deadline, Problem, QueueClient};
use folkmoot_contract::{
    AWAIT_ROUND_MS, AwaitedTasks, QueueClaim, QueueClaimRequest, QueueRetried, QueueView, StallReports,
    TaskClaimRequest, TaskFailure, TaskGivenBack, TaskProgress, TaskResult,
};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::tasks::{Blocker, Retention, RetentionChange, Task, TaskSpec, TaskState};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::variable;
use folkmoot_terminal::output::{Output, Table, brief, many};

use crate::lock::warn_of_writes;
use crate::shared_args::{ClaimArgs, HoldArgs, Id, IdempotencyKeyArg, RemoteArgs, describe_id};
use crate::{input, job, shared_args};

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
    /// The delay before a worker can claim the new task
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    delay: Millis,
    /// Tasks that must be done first, separated by commas. The worker gets their results
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    after: Vec<String>,
}

impl TaskSpecArgs {
    fn of(self, queue: String) -> Result<TaskSpec, Error> {
        let Self { payload, priority, max_attempts, backoff, delay, after } = self;
        let payload = input::value(&payload)?;
        Ok(TaskSpec { queue, payload, priority, max_attempts, backoff_ms: backoff.0, delay_ms: delay.0, after })
    }
}

/// Create, claim and complete tasks. A task has one worker at a time
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot task create t1 --queue mail --payload '{\"to\":\"ada\"}'
  folkmoot task create t2 --after t1                  # blocked until t1 is done
  folkmoot task claim t1 --worker ash --lease 30s     # prints the token; exit code 6: it is taken
  folkmoot task start t1 --token 5
  folkmoot task progress t1 60 --token 5
  folkmoot task renew t1 --token 5                    # reports if the task has to be cancelled
  folkmoot task complete t1 --token 5 --result '{\"sent\":true}'
  folkmoot task fail t1 --token 5 --error 'no route'  # it is tried again if attempts are left
  folkmoot task give-back t1 --token 5
  folkmoot task cancel t1
  folkmoot task ls --queue mail --state failed        # the tasks that failed permanently
  folkmoot task retry t1                              # `queue retry` retries all of a queue

Without a quorum, no worker can claim a task, and the exit code is 7.
`folkmoot queue claim` hands out the next task of a queue.")]
#[command(mut_subcommands = describe_id("ID", "The task's id"))]
pub enum TaskCommand {
    /// Create a task
    Create {
        /// The new task's id
        id: String,
        /// The queue of the new task
        #[arg(long, default_value = "default")]
        queue: String,
        #[command(flatten)]
        spec: TaskSpecArgs,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    /// Claim a task for a worker, and print the token
    Claim {
        /// The task's id
        id: String,
        #[command(flatten)]
        claim: ClaimArgs,
    },
    /// Renew the lease, and show whether the task has to be cancelled
    Renew(HoldArgs),
    /// Report that the worker has started the task
    Start(HoldArgs),
    /// Report the worker's progress, as JSON
    Progress {
        /// The task's id
        id: String,
        /// The progress, as any JSON value
        #[arg(value_name = "JSON")]
        progress: String,
        /// The token of the claim. With it, a quorum refuses the report if the worker has lost the task [default:
        /// the token of the surrounding `queue work`]
        #[arg(long)]
        token: Option<u64>,
    },
    /// Report that the task is done
    Complete {
        #[command(flatten)]
        held: HoldArgs,
        /// The result of the work
        #[arg(long, value_name = "JSON", default_value = "null")]
        result: String,
    },
    /// Report that the attempt failed
    Fail {
        #[command(flatten)]
        held: HoldArgs,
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
        held: HoldArgs,
        /// Report that the worker stopped because somebody asked to cancel the task
        #[arg(long)]
        cancelled: bool,
    },
    /// Cancel a task. If a worker has claimed the task, the worker is asked to stop
    Cancel(Id),
    /// Put a failed or cancelled task back into its queue
    Retry(Id),
    /// Show a task
    Show {
        /// The task's id
        id: String,
        /// Wait up to this long until the task is done, failed or cancelled. Otherwise exit with 4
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
    let tell = |task: Task| output.either(&task, || format!("task {} is {}", task.id, task.state));
    match command {
        TaskCommand::Create { id, queue, spec, key } => {
            let client = client.with_idempotency_key(key.idempotency_key);
            output.either(&client.tasks().create(&id, &spec.of(queue)?).await?, || format!("created task {id}"))
        }
        TaskCommand::Claim { id, claim: ClaimArgs { worker, lease } } => {
            let request = TaskClaimRequest { worker, lease_ms: lease.0 };
            let claim = tasks.claim(&id, &request).await?;
            warn_of_writes(claim.writes_may_be_missing, output);
            output.say(format!("{} has task {id} for {lease}, with this token", request.worker));
            output.either(&claim, || claim.token.to_string())
        }
        TaskCommand::Renew(HoldArgs { id, token }) => output.answer(tasks.renew(&id, token).await?, |renewed| {
            let cancel = if renewed.cancel { "; stop, because the task has to be cancelled" } else { "" };
            format!("renewed for {} ms{cancel}", renewed.expires_in_ms)
        }),
        TaskCommand::Start(HoldArgs { id, token }) => tell(tasks.start(&id, token).await?),
        TaskCommand::Progress { id, progress, token } => {
            let inherited = variable(job::TASK_FENCING_TOKEN).filter(|_| variable(job::TASK).as_ref() == Some(&id));
            let inherited = inherited.filter(|_| token.is_none()).and_then(|token| token.parse().ok());
            let request = TaskProgress { token: token.or(inherited), progress: input::value(&progress)? };
            match tasks.progress(&id, &request).await {
                // A script with `set -e` must not fail its task because the voters were away for a moment.
                Err(error) if inherited.is_some() && error.is_temporary() => {
                    output.say(format!("warning: dropped a progress report: {error}"));
                    Ok(())
                }
                receipt => output.either(&receipt?, || format!("task {id} is at {progress}")),
            }
        }
        TaskCommand::Complete { held: HoldArgs { id, token }, result } => {
            tell(tasks.complete(&id, &TaskResult { token, result: input::value(&result)? }).await?)
        }
        TaskCommand::Fail { held: HoldArgs { id, token }, error, no_retry } => {
            tell(tasks.fail(&id, &TaskFailure { token, error, retry: !no_retry }).await?)
        }
        TaskCommand::GiveBack { held: HoldArgs { id, token }, cancelled } => {
            tell(tasks.give_back(&id, &TaskGivenBack { token, cancelled }).await?)
        }
        TaskCommand::Cancel(Id { id }) => output.answer(tasks.cancel(&id).await?, |task| match task.state {
            TaskState::Cancelled => format!("task {id} is cancelled"),
            TaskState::Pending => {
                format!("task {id} is no longer handed out; it is cancelled as soon as a quorum is reached")
            }
            state => format!("task {id} is {state}; it is cancelled when its worker learns of it"),
        }),
        TaskCommand::Retry(Id { id }) => tell(tasks.retry(&id).await?),
        TaskCommand::Show { id, wait: Some(wait) } => output.pretty(&finished(&client, &id, wait, output).await?),
        TaskCommand::Show { id, wait: None } => output.pretty(&tasks.get(&id).await?),
        TaskCommand::Ls { queue, state } => {
            let page = async |after| tasks.list(queue.clone(), state.clone(), after).await;
            let table = Table::new(["ID", "QUEUE", "STATE", "ATTEMPT", "WORKER", "ERROR", "NOTE"]).wrap(&[5]);
            output.list(table.if_empty("no tasks"), page, |task| !task.stale.is_empty(), cells).await
        }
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
            let advice = format!("`folkmoot task show {id}` tells whether it exists");
            let reason = answer.stalled.remove(id).unwrap_or(advice);
            return Err(Error::Nothing(format!("task {id} has not finished within {wait}: {reason}")));
        }
        for warning in reports.news(answer.stalled) {
            output.say(format!("warning: {warning}"));
        }
        round_ms = AWAIT_ROUND_MS;
    }
}

fn cells(task: &Task) -> [String; 7] {
    let state = task.state.name();
    let attempt = format!("{}/{}", task.attempt, task.max_attempts);
    let [worker, error] = [&task.worker, &task.error].map(|text| text.as_deref().unwrap_or_default());
    let note = match task.blocked_by.as_slice() {
        _ if task.cancel && !task.state.is_finished() => "being cancelled".to_owned(),
        [] => shared_args::lease(task.lease).to_owned(),
        blockers => format!("blocked by {}", Blocker::summary(blockers)),
    };
    [&task.id, &task.queue, state, &attempt, worker, &brief(error), &note].map(str::to_owned)
}

/// The line that `queue work` prints when an attempt has ended.
pub(super) fn line(task: &Task) -> String {
    let Task { id, queue, state, attempt, max_attempts, .. } = task;
    let [worker, error] = [&task.worker, &task.error].map(|text| text.as_deref().unwrap_or("-"));
    format!("{id}\t{queue}\t{state}\t{attempt}/{max_attempts}\t{worker}\t{error}")
}

/// Add tasks to queues, and claim the next task. Tasks with a higher priority come first. Among tasks of equal
/// priority, the oldest comes first
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot queue push mail --payload '{\"to\":\"ada\"}'  # prints the id of the new task
  folkmoot queue claim mail --worker ash --wait 10s  # prints the task's id, token and payload
  folkmoot queue work mail -- ./send.sh              # runs the command for each task
  folkmoot queue show mail
  folkmoot queue ls
  folkmoot queue retry mail                          # retries all its failed tasks
  folkmoot queue set mail --retention 1h --failed-retention 30d

Report the result of a claimed task with `folkmoot task complete`, `fail` or `give-back`. If the
queue has no task to hand out, or the worker is drained, `claim` prints nothing and exits with 4.")]
#[command(mut_subcommands = describe_id("QUEUE", "The queue's name"))]
pub enum QueueCommand {
    /// Add a task to a queue, and print the task's id
    Push {
        /// The queue's name
        queue: String,
        #[command(flatten)]
        spec: TaskSpecArgs,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    /// Get the next task for a worker
    Claim {
        /// The queue's name
        queue: String,
        #[command(flatten)]
        claim: ClaimArgs,
        /// The maximum time to wait for a task (up to 30s)
        #[arg(long, value_name = "DURATION", default_value = "0s")]
        wait: Millis,
    },
    Work(job::WorkArgs),
    /// Show how many tasks are in each state
    Show(Id),
    /// List the queues, with their tasks and their retention
    Ls,
    /// Put all failed tasks of a queue back into it
    ///
    /// `folkmoot task ls --queue QUEUE --state failed` lists them, with their errors.
    Retry(Id),
    /// Set how long a queue keeps finished tasks
    ///
    /// This also applies to tasks that have already finished.
    Set {
        /// The queue's name
        queue: String,
        /// Delete done and cancelled tasks after this time. A new queue has 1d
        #[arg(long, value_name = "DURATION", required_unless_present = "failed_retention")]
        retention: Option<Millis>,
        /// Delete failed tasks after this time. A new queue has 7d
        #[arg(long, value_name = "DURATION")]
        failed_retention: Option<Millis>,
    },
}

pub async fn queue(RemoteArgs { api, command }: RemoteArgs<QueueCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let queues = client.queues();
    match command {
        QueueCommand::Push { queue, spec, key } => {
            let client = client.with_idempotency_key(key.idempotency_key);
            output.answer(client.queues().push(&queue, &spec.of(queue.clone())?).await?, |pushed| pushed.id.clone())
        }
        QueueCommand::Claim { queue, claim: ClaimArgs { worker, lease }, wait } => {
            let request = QueueClaimRequest { worker, lease_ms: lease.0, wait_ms: wait.0, host: None };
            let claim = match queues.claim(&queue, &request).await? {
                QueueClaim::Claimed(claim) => claim,
                QueueClaim::Nothing { drained, .. } => {
                    let reason = drained.unwrap_or_else(|| format!("queue {queue} has no task to hand out"));
                    return Err(Error::Nothing(reason));
                }
            };
            warn_of_writes(claim.writes_may_be_missing, output);
            output.either(&claim, || format!("{}\t{}\t{}", claim.task.id, claim.token, claim.task.payload))
        }
        QueueCommand::Work(args) => job::work(args, &api, &client, output).await,
        QueueCommand::Show(Id { id }) => output.answer(queues.get(&id).await?, counts),
        QueueCommand::Retry(Id { id }) => retry_failed(queues, &id, output).await,
        QueueCommand::Set { queue, retention, failed_retention } => {
            let [retention_ms, failed_retention_ms] = [retention, failed_retention].map(|time| Some(time?.0));
            queues.set_retention(&queue, &RetentionChange { retention_ms, failed_retention_ms }).await?;
            output.answer(queues.get(&queue).await?, |now| {
                let [done, failed] = retentions(now.retention);
                format!("queue {queue} keeps done and cancelled tasks for {done}, and failed tasks for {failed}")
            })
        }
        QueueCommand::Ls => {
            let queues = queues.list().await?;
            let table = Table::new(["QUEUE", "TASKS", "RETENTION"]).wrap(&[1]).if_empty("no queue has a task");
            output.rows(table, &queues.items, |queue| {
                [queue.queue.clone(), counts(queue), retentions(queue.retention).join(", failed ")]
            })?;
            output.say_if_stale(queues.stale);
            Ok(())
        }
    }
}

/// Goes through the ids once. So a task that fails again meanwhile is not retried twice.
async fn retry_failed(queues: QueueClient<'_>, queue: &str, output: Output) -> Result<(), Error> {
    if queues.get(queue).await?.tasks.values().all(|count| *count == 0) {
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
    if some.is_empty() { "no task".to_owned() } else { some.join(", ") }
}

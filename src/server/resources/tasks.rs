//! `/v1/tasks` and `/v1/queues`: manages tasks. A task has one worker at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_contract::{
    AWAITED_TASKS_MAX, AwaitedTasks, FinishedTasks, NextClaimRequest, PROVISIONAL, QueueCancel, QueueCancelled,
    QueueClaim, QueueClaimRequest, QueueDiscarded, QueueRetried, QueueRetry, QueueView, Queues, Role, TaskClaim,
    TaskClaimRequest, TaskFailure, TaskGivenBack, TaskHold, TaskPage, TaskProgress, TaskPushed, TaskRenewed,
    TaskReported, TaskResult,
};
use folkmoot_core::document::address::ID_BYTES_MAX;
use folkmoot_fleet::host::{Host, either};
use folkmoot_fleet::leases::LockError;
use folkmoot_fleet::tasks::queue_index::QueueActivity;
use folkmoot_fleet::tasks::workflow::address;
use folkmoot_fleet::tasks::{
    Ended, Hold, NAME_MAX, NextClaim, QUEUE_DEFAULT, QueueChange, Reported, Task, TaskError, TaskFilter, TaskSpec,
    TaskState, check_worker,
};
use folkmoot_fleet::workers::automatic::ImplicitHeartbeat;
use folkmoot_fleet::{tasks, workers};
use folkmoot_node::data::DataNode;
use folkmoot_node::data::write::SharedWrite;
use folkmoot_node::fleet::tasks::{RawClaim, RawQueue};
use folkmoot_node::{DecideError, Grant, Receipt, record_implicit_heartbeat};
use futures::FutureExt;
use tokio::sync::oneshot;

use super::locks::left_ms;
use super::waits::{WAIT, withdrawn};
use crate::http::operation::{ApiRequest, HandlerResult, OnlyRead, Operations, ParsedRequest, Raw, answer};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

const WRITES: &[&[Kind]] = &[
    OF_WRITES,
    &[Kind::NotFound, Kind::BadTask, Kind::WrongState, Kind::PreconditionFailed, Kind::Frozen, Kind::DoesNotFit],
];
const DECIDES: &[&[Kind]] = &[
    OF_WRITES,
    OF_QUORUMS,
    &[Kind::NotFound, Kind::BadTask, Kind::WrongState, Kind::Held, Kind::NotHolder, Kind::DoesNotFit, Kind::Frozen],
];

/// While a claim waits, the node checks this often whether a heartbeat of the worker is due.
const CONTACT_EVERY: Duration = Duration::from_secs(1);
/// An answer with finished tasks ends when it has this size.
const FINISHED_BYTES_MAX: usize = 1 << 20;

const ALLOW_PROVISIONAL: (&str, &str) = (
    PROVISIONAL.0,
    "With the value `allow`, a node without a quorum saves a report, and hands out and renews offline tasks. Its answer \
     is then `provisional`. Send it when your other nodes have refused.",
);

const BLOCKED: &str = "blocked";

static PREFIX: Parameter = Parameter::text("prefix", ID_BYTES_MAX, "Only tasks whose id starts with this text.");
static QUEUE: Parameter = Parameter::text("queue", NAME_MAX, "Only tasks of this queue.");
static WORKER: Parameter =
    Parameter::text("worker", NAME_MAX, "Sets `out_of_reach` if no pending task can come to this worker soon.");
static STATE: Parameter = Parameter::one_of(
    "state",
    &["pending", BLOCKED, "claimed", "running", "done", "failed", "cancelled"],
    "Only tasks in this state. `blocked` selects the pending tasks that wait for a prerequisite.",
);

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/tasks", "listTasks", list)
        .needs(Role::Read, Subject::Collection(tasks::COLLECTION))
        .description("Lists tasks, in the order of their ids.")
        .takes(&[&QUEUE, &STATE, &PREFIX, &AFTER, &LIMIT]);
    api.on("GET /v1/tasks/{id}", "readTask", read)
        .needs(Role::Read, Subject::Item(tasks::COLLECTION))
        .description("Shows a task: its state, as a quorum decided it, and its data.")
        .problems(&[Kind::NotFound]);
    api.on("POST /v1/results", "awaitTasks", finished)
        .needs(Role::Read, Subject::Handler)
        .needs_no_key()
        .description(
            "Waits until one of up to 1,000 tasks is done, has failed for good, or is cancelled, for at most \
             `wait_ms`. `stalled` says why a task cannot finish. The request changes nothing.",
        )
        .headers(&[WAIT])
        .gives::<FinishedTasks>()
        .problems(&[Kind::ShuttingDown]);
    api.on("POST /v1/tasks/{id}", "createTask", create)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .hands_over()
        .honours_key()
        .description(
            "Creates a task. This needs no quorum. But on a side of a partition that has none, only `offline` tasks \
             can be claimed.",
        )
        .problems_of(WRITES);
    api.on("POST /v1/tasks/{id}/claim", "claimTask", claim)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .description(
            "Claims a task for a worker, for a lease. A quorum decides. Start the work after the answer, and stop \
             before the lease ends unless you renew it. Pass the token to every system that the work writes to. \
             That system must reject any token lower than the highest one it has seen.",
        )
        .problems(&[Kind::Drained, Kind::NoRoom])
        .problems_of(DECIDES);
    api.on("PUT /v1/tasks/{id}/claim", "renewTask", renew)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .hands_over_at_once()
        .description("Renews the lease of a claimed task. If `cancel` is true, the worker must stop.")
        .problems_of(DECIDES);
    api.on("DELETE /v1/tasks/{id}/claim", "giveTaskBack", give_back)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .hands_over_at_once()
        .description(
            "Gives a task back, as if nobody had claimed it. If the worker stopped because the task has to be \
             cancelled, set `cancelled`.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/tasks/{id}/start", "startTask", start)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .description("Reports that the worker has started.")
        .problems_of(DECIDES);
    api.on("POST /v1/tasks/{id}/progress", "progressTask", progress)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .honours_key()
        .description(
            "Reports the worker's progress, as any JSON value. With `token`, the node first asks a quorum, and \
             refuses the report of a worker that has lost the task. Without it, the request needs no quorum.",
        )
        .problems_of(WRITES)
        .problems_of(&[OF_QUORUMS, &[Kind::NotHolder]]);
    api.on("POST /v1/tasks/{id}/complete", "completeTask", complete)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .hands_over_at_once()
        .needs_no_key()
        .description(
            "Reports that the task is done. With `next`, it also claims the worker's next task, which saves a round \
             trip among the voters. Repeating the request with the same token is safe, and gives the same next task.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/tasks/{id}/fail", "failTask", fail)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .headers(&[ALLOW_PROVISIONAL])
        .hands_over_at_once()
        .description(
            "Reports that the attempt failed. If attempts are left, the task is handed out again after a pause. If \
             none is left, or `retry` is false, the task fails permanently and waits for an operator. `next` \
             works as it does for a success.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/tasks/{id}/cancel", "cancelTask", cancel)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .description(
            "Cancels a task. A worker that has it is told to stop. If no worker has it and a quorum is reachable, the \
             task is cancelled at once.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/tasks/{id}/retry", "retryTask", retry)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .description("Puts a failed or cancelled task back into its queue.")
        .problems_of(DECIDES);
    api.on("GET /v1/queues", "listQueues", queues)
        .needs(Role::Read, Subject::Collection(tasks::COLLECTION))
        .description("Lists the queues that have tasks or settings, in the order of their names.");
    api.on("GET /v1/queues/{queue}", "readQueue", queue)
        .needs(Role::Read, Subject::Collection(tasks::COLLECTION))
        .description("Counts the tasks of a queue in each state, as this node knows them.")
        .takes(&[&WORKER]);
    api.on("PATCH /v1/queues/{queue}", "updateQueue", update_queue)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .honours_key()
        .description(
            "Sets how long the queue keeps finished tasks, which also applies to those that have already finished, \
             whether its new tasks are offline tasks, and whether it is paused.",
        )
        .problems_of(WRITES);
    api.on("POST /v1/queues/{queue}/retry", "retryQueue", retry_queue)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .description(
            "Puts up to 256 failed tasks back into the queue. Repeat the request with `after` until `next` is null. \
             After an error, some tasks may have been retried.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/queues/{queue}/cancel", "cancelQueue", cancel_queue)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .description(
            "Cancels up to 1,024 unfinished tasks, and tells their workers to stop. Repeat the request with `after` \
             until `next` is null. It needs no quorum. After an error, some tasks may have been cancelled.",
        )
        .problems_of(WRITES);
    api.on("POST /v1/queues/{queue}/discard", "discardFailedTasks", discard_failed)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .description(
            "Deletes up to 256 failed tasks. Repeat the request with `after` until `next` is null. That ends the alert \
             `task_failed`, also for the failed tasks that the retention has deleted.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/queues/{queue}", "pushTask", push)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .hands_over()
        .honours_key_with(|req, first| Box::pin(async move { Ok(pushed(&req, first.created_id, first.receipt)) }))
        .description("Creates a task in this queue, with a generated id.")
        .gives::<TaskPushed>()
        .problems_of(WRITES);
    api.on("POST /v1/queues/{queue}/claim", "claimFromQueue", claim_next)
        .needs(Role::Write, Subject::Collection(tasks::COLLECTION))
        .description(
            "Claims the next task of a queue for a worker, for a lease. Of those that fit the worker, high \
             priorities come first, then old tasks. \
             The request waits for at most `wait_ms`. If there is no task, or if the worker is drained, `task` is \
             null. The request adds the worker to the list of workers, and counts as its heartbeat.",
        )
        .headers(&[WAIT, ALLOW_PROVISIONAL])
        .problems_of(DECIDES);
}

async fn list(req: ApiRequest) -> HandlerResult<TaskPage> {
    let state = req.params.text(&STATE).and_then(|name| name.parse().ok());
    let queue = req.params.text(&QUEUE);
    let prefix = req.params.text(&PREFIX).unwrap_or_default();
    let filter = TaskFilter { queue, state, blocked: req.params.text(&STATE) == Some(BLOCKED), prefix };
    Ok(req.node.tasks().list(filter, req.params.after(), req.params.limit())?.into())
}

async fn read(req: ApiRequest) -> HandlerResult<Task> {
    Ok(shown(&req, req.node.tasks().get_with_writes(req.name()).await?))
}

/// Leaves out the states of the prerequisites that the caller may not read, and whether their results were overruled.
fn shown(req: &ApiRequest, mut task: Task) -> Task {
    if task.attempts.iter().any(|attempt| attempt.input_lost) && check_readable(req, &task.after).is_err() {
        task.attempts.iter_mut().for_each(|attempt| attempt.input_lost = false);
    }
    task.blocked_by.retain(|blocker| check_readable(req, [&blocker.id]).is_ok());
    task
}

fn check_readable<'a>(req: &ParsedRequest, ids: impl IntoIterator<Item = &'a String>) -> HandlerResult<()> {
    ids.into_iter().try_for_each(|id| req.caller.check_document(&format!("{}/{id}", tasks::COLLECTION)))
}

async fn finished(req: ApiRequest, AwaitedTasks { ids, wait_ms }: AwaitedTasks) -> HandlerResult {
    if !(1..=AWAITED_TASKS_MAX).contains(&ids.len()) {
        return Err(Problem::new(Kind::BadJson, format!("give 1 to {AWAITED_TASKS_MAX} `ids` in each request")));
    }
    // The waits of a whole program share this request, so one bad id must not fail the others.
    let mut allowed = BTreeSet::new();
    let mut refused = BTreeMap::new();
    for id in ids {
        match address(&id).map_err(Problem::from).and_then(|it| req.caller.check_document(it.as_str())) {
            Ok(()) => _ = allowed.insert(id),
            Err(problem) => {
                _ = refused.insert(id, serde_json::from_str(&problem.body("/v1/results")).unwrap_or_default())
            }
        }
    }
    let tasks = req.node.tasks();
    let withdrawn = withdrawn(&req);
    let wait = req.wait(if refused.is_empty() { wait_ms } else { 0 }).await?;
    let ids = tokio::select! {
        biased;
        () = req.node.stopping() => return Err(Problem::new(Kind::ShuttingDown, "this node stops: ask another one")),
        ids = tasks.finished_silently(&allowed) => ids?,
        () = tokio::time::sleep(wait) => Vec::new(),
        () = withdrawn => Vec::new(),
    };
    req.caller.check_current(&req.node)?;
    let mut items = Vec::new();
    let mut bytes = 0;
    for id in &ids {
        // These waits do not add up, because each counts from the end of its task.
        let Some(task) = tasks.get_with_writes(id).await.ok().filter(|task| task.state.is_finished()) else { continue };
        bytes += serde_json::to_vec(&task).map_or(0, |text| text.len());
        items.push(task);
        if bytes >= FINISHED_BYTES_MAX {
            break;
        }
    }
    let stalled = tasks.stalled(&allowed, |id| check_readable(&req, [id]).is_ok());
    let unknown = tasks.unknown(&allowed);
    let mut answer = answer(&req.clock_now(), &FinishedTasks { items, refused, stalled, unknown });
    answer.0.extensions_mut().insert(OnlyRead);
    Ok(answer)
}

async fn create(req: ApiRequest, spec: TaskSpec) -> HandlerResult<Receipt> {
    admit_prerequisites(&req, &spec.after).await?;
    Ok(req.node.tasks().create(req.name(), &spec).await?)
}

/// [`create`] as a write of a shared request. Returns `None` if the task must be sent alone.
pub(super) fn shared_creation(req: &ParsedRequest, id: &str, spec: &TaskSpec) -> Option<SharedWrite> {
    req.caller.check_document(&format!("{}/{id}", tasks::COLLECTION)).ok()?;
    check_readable(req, &spec.after).ok()?;
    req.node.tasks().shared_creation(id, spec)
}

/// A task passes on the results of its prerequisites, so the token must cover them. The request may also have to wait
/// for them.
async fn admit_prerequisites(req: &ApiRequest, after: &[String]) -> HandlerResult<()> {
    check_readable(req, after)?;
    if after.is_empty() { Ok(()) } else { req.wait_for_others().await }
}

async fn claim(
    req: ApiRequest,
    TaskClaimRequest { worker, lease_ms, host }: TaskClaimRequest,
) -> HandlerResult<TaskClaim> {
    req.wait_for_others().await?;
    admit_prerequisites(&req, &req.node.tasks().get(req.name())?.after).await?;
    // A worker must be known before its claim, to share the capacity and the labels of its host.
    if let Some(host) = &host {
        [host, &worker].into_iter().try_for_each(|name| check_worker(name))?;
        note_contact(&req, &worker, Some(host));
    }
    // The voters may decide the claim after its client has disconnected, and then somebody has to give the task back.
    // The claim owns the request, whose permit limits how many run at once.
    let host = req.node.data().clone();
    host.run_to_completion(async move {
        let outcome = workflows(&req).claim(req.name(), &worker, Duration::from_millis(lease_ms)).await;
        // The task may have got other prerequisites since the check above, so check those that the answer shows.
        if let Err(TaskError::Blocked(blockers)) = &outcome {
            check_readable(&req, blockers.iter().map(|blocker| &blocker.id))?;
        }
        let claim = outcome?;
        let readable = check_readable(&req, &claim.task.after);
        if let Err(problem) = readable {
            _ = workflows(&req).end(req.name(), claim.hold(), &Ended::GivenBack).await;
            return Err(problem);
        }
        undo_if_left(&req, &claim).await?;
        note_contact(&req, &worker, None);
        Ok(claimed(claim))
    })
    .await
}

pub(super) fn note_contact(req: &ApiRequest, worker: &str, host: Option<&str>) {
    let may_write = req.caller.has_document(&format!("{}/{worker}", workers::COLLECTION));
    // A program in a container can reach the node's socket, and still names another host.
    let node = req.own_node().filter(|_| host.is_some() && host == folkmoot_contract::host_name());
    record_implicit_heartbeat(req.node.data(), ImplicitHeartbeat { worker, host, node, may_write });
}

/// The steps of a claim as single calls, because the client keeps the lease.
fn workflows(req: &ApiRequest) -> tasks::Tasks<DataNode> {
    tasks::Tasks::on(req.node.data().clone()).allowing_provisional(allows_provisional(req))
}

fn allows_provisional(req: &ApiRequest) -> bool {
    req.headers.get(PROVISIONAL.0).is_some_and(|value| value == PROVISIONAL.1)
}

/// Refuses a request that names no attempt. The token 0 is not nothing: it names one that began without a quorum.
fn hold_of(token: Option<u64>, attempt_id: Option<String>) -> HandlerResult<Hold> {
    if token.is_none() && attempt_id.is_none() {
        return Err(Problem::new(Kind::BadJson, "missing field `token`: give that of the claim, or its `attempt_id`"));
    }
    Ok(Hold { token: token.unwrap_or_default(), attempt_id })
}

async fn undo_if_left(req: &ApiRequest, claim: &RawClaim) -> HandlerResult<()> {
    let tasks = workflows(req);
    let id = claim.task.id.clone();
    let hold = claim.hold();
    let undo = async move {
        // The voters know nothing of a provisional claim.
        if hold.token == 0 {
            _ = tasks.end(&id, hold, &Ended::GivenBack).await;
        } else {
            _ = tasks.undo_claim(&id, hold.token).await;
        }
    };
    req.undo_if_left(undo).await
}

fn claimed(claim: RawClaim) -> TaskClaim {
    let Grant { token, expires, clock, writes_may_be_missing, .. } = claim.grant;
    TaskClaim {
        task: claim.task,
        results: claim.results,
        token,
        expires_in_ms: left_ms(expires),
        clock: clock.to_string(),
        writes_may_be_missing,
    }
}

async fn wait_for_task(req: &ApiRequest) -> HandlerResult<()> {
    let name = address(req.name())?;
    req.wait_for_document(|| req.node.data().read_replica(|replica| replica.state().is_visible(name.as_str()))).await
}

async fn renew(req: ApiRequest, TaskHold { token, attempt_id }: TaskHold) -> HandlerResult<TaskRenewed> {
    req.wait_for_others().await?;
    let renewed = match workflows(&req).renew(req.name(), hold_of(token, attempt_id)?).await {
        // Unlike the lock's error, this one names the task.
        Err(TaskError::Lock(LockError::NotHolder { token, now })) => {
            Err(DecideError::NotHolder { address: address(req.name())?, token, now }.into())
        }
        renewed => renewed,
    }?;
    note_contact(&req, &renewed.grant.holder, None);
    let expires_in_ms = left_ms(renewed.grant.expires);
    Ok(TaskRenewed {
        token: renewed.grant.token,
        expires_in_ms,
        cancel: renewed.cancel,
        provisional: renewed.provisional,
    })
}

async fn give_back(
    req: ApiRequest,
    TaskGivenBack { token, attempt_id, cancelled }: TaskGivenBack,
) -> HandlerResult<Task> {
    end(req, hold_of(token, attempt_id)?, if cancelled { Ended::Cancelled } else { Ended::GivenBack }).await
}

async fn complete(
    req: ApiRequest,
    TaskResult { token, attempt_id, result, next }: TaskResult,
) -> HandlerResult<TaskReported> {
    report(req, hold_of(token, attempt_id)?, Ended::Done { result }, next).await
}

async fn fail(
    req: ApiRequest,
    TaskFailure { token, attempt_id, error, retry, next }: TaskFailure,
) -> HandlerResult<TaskReported> {
    report(req, hold_of(token, attempt_id)?, Ended::Failed { error, retry }, next).await
}

async fn end(req: ApiRequest, hold: Hold, ended: Ended) -> HandlerResult<Task> {
    wait_for_task(&req).await?;
    Ok(shown(&req, workflows(&req).end(req.name(), hold, &ended).await?))
}

async fn report(
    req: ApiRequest,
    hold: Hold,
    ended: Ended,
    next: Option<NextClaimRequest>,
) -> HandlerResult<TaskReported> {
    let Some(NextClaimRequest { queue, other_queues, worker, lease_ms, host }) = next else {
        return Ok(TaskReported { task: end(req, hold, ended).await?, next: None });
    };
    req.caller.check_all(&format!("{}/", tasks::COLLECTION))?;
    host.iter().chain([&worker]).try_for_each(|name| check_worker(name))?;
    wait_for_task(&req).await?;
    note_contact(&req, &worker, host.as_deref());
    // As in `claim`, the decision outlives its client.
    let node = req.node.data().clone();
    let queue = tasks::Queue::on(node.clone(), &queue).and(other_queues).allowing_provisional(allows_provisional(&req));
    node.run_to_completion(async move {
        let wanted = NextClaim { worker: &worker, lease: Duration::from_millis(lease_ms) };
        let Reported { task, next } = queue.end_and_claim(req.name(), hold, &ended, wanted).await?;
        if let Some(claim) = &next {
            undo_if_left(&req, claim).await?;
        }
        Ok(TaskReported { task: shown(&req, task), next: next.map(|claim| Box::new(claimed(claim))) })
    })
    .await
}

async fn start(req: ApiRequest, TaskHold { token, attempt_id }: TaskHold) -> HandlerResult<Task> {
    req.wait_for_others().await?;
    Ok(shown(&req, workflows(&req).start(req.name(), hold_of(token, attempt_id)?).await?))
}

async fn progress(
    req: ApiRequest,
    TaskProgress { token, attempt_id, progress }: TaskProgress,
) -> HandlerResult<Receipt> {
    let hold = hold_of(token, attempt_id).ok();
    if hold.is_some() {
        wait_for_task(&req).await?;
    }
    Ok(req.node.tasks().progress_of(req.name(), hold, progress, allows_provisional(&req)).await?)
}

async fn cancel(req: ApiRequest) -> HandlerResult<Task> {
    req.wait_for_others().await?;
    Ok(shown(&req, req.node.tasks().cancel(req.name()).await?))
}

async fn retry(req: ApiRequest) -> HandlerResult<Task> {
    req.wait_for_others().await?;
    Ok(shown(&req, req.node.tasks().retry(req.name()).await?))
}

fn counted(req: &ApiRequest, activity: QueueActivity) -> HandlerResult<QueueView> {
    let QueueActivity { queue, depth, blocked, stuck, waiting_ms, .. } = activity;
    let count = |state| (state, depth.get(&state).copied().unwrap_or_default());
    let settings = RawQueue::of(req.node.data(), &queue);
    let (offline, paused, retention) = (settings.is_offline(), settings.is_paused(), settings.retention()?);
    Ok(QueueView {
        queue,
        tasks: TaskState::ALL.map(count).into(),
        blocked,
        stuck,
        waiting_ms,
        offline,
        paused,
        out_of_reach: None,
        retention,
    })
}

async fn queues(req: ApiRequest) -> HandlerResult<Queues> {
    let items = req.node.tasks().activity()?.into_iter().map(|it| counted(&req, it)).collect::<Result<_, _>>()?;
    Ok(Queues { items, stale: !req.node.quorum().voters().quorum })
}

async fn queue(req: ApiRequest) -> HandlerResult<QueueView> {
    let queue = RawQueue::of(req.node.data(), req.name());
    let out_of_reach = req.params.text(&WORKER).and_then(|worker| queue.out_of_reach(worker));
    Ok(QueueView { out_of_reach, ..counted(&req, queue.activity()?)? })
}

async fn update_queue(req: ApiRequest, change: QueueChange) -> HandlerResult<Receipt> {
    Ok(RawQueue::of(req.node.data(), req.name()).set(change).await?)
}

async fn retry_queue(req: ApiRequest, QueueRetry { after }: QueueRetry) -> HandlerResult<QueueRetried> {
    req.wait_for_others().await?;
    Ok(RawQueue::of(req.node.data(), req.name()).retry_failed(after.as_deref()).await?)
}

async fn cancel_queue(req: ApiRequest, request: QueueCancel) -> HandlerResult<QueueCancelled> {
    req.wait_for_others().await?;
    Ok(RawQueue::of(req.node.data(), req.name()).cancel(&request).await?)
}

async fn discard_failed(req: ApiRequest, QueueRetry { after }: QueueRetry) -> HandlerResult<QueueDiscarded> {
    req.wait_for_others().await?;
    Ok(RawQueue::of(req.node.data(), req.name()).discard_failed(after.as_deref()).await?)
}

async fn push(req: ApiRequest, spec: TaskSpec) -> HandlerResult {
    check_same_queue(&spec, req.name())?;
    admit_prerequisites(&req, &spec.after).await?;
    let (id, receipt) = RawQueue::of(req.node.data(), req.name()).push(&spec).await?;
    Ok(pushed(&req, id, receipt))
}

/// [`push`] as a write of a shared request. Returns `None` if the task must be sent alone.
pub(super) fn shared_push(req: &ParsedRequest, queue: &str, spec: TaskSpec) -> Option<SharedWrite> {
    // This covers the prerequisites too.
    req.caller.check_all(&format!("{}/", tasks::COLLECTION)).ok()?;
    check_same_queue(&spec, queue).ok()?;
    RawQueue::of(req.node.data(), queue).shared_push(spec)
}

fn check_same_queue(spec: &TaskSpec, path: &str) -> HandlerResult<()> {
    let named = &spec.queue;
    if named == QUEUE_DEFAULT || named == path {
        return Ok(());
    }
    let detail = format!("the body names the queue `{named}`, but the path names `{path}`; nothing was written");
    Err(Problem::new(Kind::BadTask, detail))
}

fn pushed(req: &ApiRequest, id: String, receipt: Receipt) -> Raw {
    req.written_with(receipt, |receipt| TaskPushed { id, clock: receipt.clock })
}

async fn claim_next(req: ApiRequest, request: QueueClaimRequest) -> HandlerResult<QueueClaim> {
    // As in `claim`, a decision outlives its client. But a disconnect drops the sender, which ends the wait for a task.
    let (_connected, disconnected) = oneshot::channel::<()>();
    let stop = either(withdrawn(&req), disconnected).map(drop);
    let host = req.node.data().clone();
    host.run_to_completion(claim_next_unless(req, request, stop)).await
}

async fn claim_next_unless(
    req: ApiRequest,
    QueueClaimRequest { worker, lease_ms, wait_ms, host, other_queues }: QueueClaimRequest,
    stop: impl Future<Output = ()> + Send,
) -> HandlerResult<QueueClaim> {
    let lease = Duration::from_millis(lease_ms);
    let wait = req.wait(wait_ms).await?;
    host.iter().chain([&worker]).try_for_each(|name| check_worker(name))?;
    let queue =
        RawQueue::of(req.node.data(), req.name()).and(other_queues).allowing_provisional(allows_provisional(&req));
    let mut claiming = std::pin::pin!(queue.claim_unless(&worker, lease, wait, stop));
    let claim = loop {
        note_contact(&req, &worker, host.as_deref());
        if let Ok(claim) = tokio::time::timeout(CONTACT_EVERY, &mut claiming).await {
            break claim?;
        }
    };
    let Some(claim) = claim else {
        let drained = queue.withheld(&worker);
        return Ok(QueueClaim::Nothing { task: (), drained });
    };
    undo_if_left(&req, &claim).await?;
    Ok(QueueClaim::Claimed(Box::new(claimed(claim))))
}

impl From<TaskError> for Problem {
    fn from(error: TaskError) -> Self {
        let said = error.to_string();
        let unchanged = |kind| Self::new(kind, format!("{said}; nothing was changed"));
        match error {
            TaskError::NotFound(_) => {
                let advice = "check the id. `folkmoot task ls` lists the tasks";
                Self::new(Kind::NotFound, format!("{said}: {advice}. Finished tasks are deleted after their retention"))
            }
            TaskError::Exists(_) => Self::new(Kind::PreconditionFailed, format!("{said}: take another id")),
            TaskError::Claimed { worker, token, .. } => {
                Self::new(Kind::Held, said).with("holder", worker).with("token", token)
            }
            TaskError::Withheld(_) => Self::new(Kind::Drained, said),
            TaskError::Superseded(_) | TaskError::TimedOut(_) => Self::new(Kind::NotHolder, said),
            TaskError::NoRoom { resource, needed, free, .. } => {
                unchanged(Kind::NoRoom).with("resource", resource).with("needed", needed).with("free", free)
            }
            TaskError::Unfit { .. } | TaskError::Paused(_) => unchanged(Kind::WrongState),
            TaskError::Contended(_) => Self::new(Kind::Busy, said),
            TaskError::State { state, .. } => unchanged(Kind::WrongState).with("state", state.name()),
            TaskError::Cancelled
            | TaskError::GateClosed
            | TaskError::Expired
            | TaskError::Early { .. }
            | TaskError::Blocked(_) => unchanged(Kind::WrongState),
            TaskError::Address(error) => error.into(),
            TaskError::Decide(DecideError::NotHolder { address, token: 1.., now: 0 }) => {
                let said = format!("nobody has claimed task `{}`: check the name", address.id());
                Self::new(Kind::NotHolder, said).with("token", 0)
            }
            TaskError::Decide(DecideError::NotHolder { address, now, .. }) => {
                let said = said.replacen(&format!("the lock of {address}"), &format!("task `{}`", address.id()), 1);
                Self::new(Kind::NotHolder, said).with("token", now)
            }
            TaskError::Decide(error) => error.into(),
            TaskError::Lock(error) => error.into(),
            TaskError::Write(error) => error.into(),
            _ => unchanged(Kind::BadTask),
        }
    }
}

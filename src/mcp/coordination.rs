//! The tools for tasks, locks and messages.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_contract::{
    InboxItem, InboxPage, LockGrant, LockView, QueueClaim, QueueClaimRequest, Sent, TaskPage, TaskPushed, TaskRenewed,
    host_name,
};
use folkmoot_fleet::leases::WRITES_MAY_BE_MISSING;
use folkmoot_fleet::runs::document_of_lock;
use folkmoot_fleet::tasks::{Blocker, Task, TaskSpec, TaskState};
use folkmoot_fleet::workers::{Resources, Selector};
use http::Method;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::call::{Call, Failure, segment};
use crate::leases::{Held, KeptAttempt};
use crate::tool::{
    EXCERPT_BYTES_MAX, PAGE_LEN_DEFAULT, RESULT_BYTES_MAX, ToolResult, check_writable, page_len, wait_ms,
};

/// Without a connection, an agent can renew a lease only between two steps of its work, and a step can take minutes.
const LEASE_SECONDS: u64 = 300;
/// The lease that the server renews. It matters only if the server is killed or cut off.
const KEPT_LEASE_SECONDS: u64 = 60;
const MAY_RUN_TWICE: &str =
    "no quorum: go on with this offline task, but an agent on the other side of the partition may do it too";
const REPORT_SAVED: &str = "no quorum: your report is saved, so do not repeat it or the work. It counts once the network \
                            has healed, unless the task has gone on without you";

/// Adds a task to a queue, for one agent to claim.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateTask {
    queue: String,
    /// The work: text or any JSON
    payload: Value,
    /// Higher comes first
    priority: Option<i64>,
    /// The ids of tasks that must be done first
    after: Option<Vec<String>>,
    /// Goes on in a network partition, but may then run twice
    offline: Option<bool>,
    /// Of its worker, as {"gpus":1}
    needs: Option<BTreeMap<String, u64>>,
    labels: Option<BTreeMap<String, String>>,
    worker: Option<String>,
    delay_seconds: Option<u64>,
    timeout_seconds: Option<u64>,
}

pub(crate) async fn create_task(call: Call, create: CreateTask) -> ToolResult {
    let CreateTask { queue, payload, priority, after, offline, needs, labels, worker, delay_seconds, timeout_seconds } =
        create;
    let [delay_ms, timeout_ms] = [delay_seconds, timeout_seconds].map(|seconds| Some(seconds?.saturating_mul(1_000)));
    let task = json!(TaskSpec {
        queue: queue.clone(),
        payload,
        priority: priority.unwrap_or_default(),
        after: after.unwrap_or_default(),
        offline,
        needs: Resources(needs.unwrap_or_default()),
        labels: Selector(labels.unwrap_or_default()),
        worker,
        delay_ms: delay_ms.unwrap_or_default(),
        timeout_ms,
        ..TaskSpec::default()
    });
    let pushed: TaskPushed = call.post(&format!("/v1/queues/{}", segment(&queue)?), task).await?;
    Ok(json!({ "id": pushed.id }).into())
}

/// Lists tasks, with their workers, their results, and the tasks that block them.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListTasks {
    queue: Option<String>,
    /// pending (includes blocked), blocked, claimed, running, done, failed or cancelled
    state: Option<String>,
    /// The `next` of the last page
    after: Option<String>,
    limit: Option<usize>,
}

pub(crate) async fn list_tasks(call: Call, ListTasks { queue, state, after, limit }: ListTasks) -> ToolResult {
    let parameters = json!({ "queue": queue, "state": state, "after": after, "limit": page_len(limit) });
    let page: TaskPage = call.get("/v1/tasks", parameters).await?;
    if page.items.iter().any(|task| !task.stale.is_empty()) {
        call.warn("this node reaches no quorum, so the states may be out of date".to_owned());
    }
    Ok(json!({ "tasks": Vec::from_iter(page.items.into_iter().map(|task| listed(&call, task))), "next": page.next })
        .into())
}

/// Leaves out what a task does not have, and shortens large values.
fn listed(call: &Call, task: Task) -> Value {
    let own_token = call.leases.as_ref().and_then(|leases| leases.token_of(&Held::Task(task.id.clone())));
    let mut listed = json!({ "id": task.id, "queue": task.queue, "state": task.state });
    let blockers = task.blocked_by.iter().take(PAGE_LEN_DEFAULT).map(Blocker::to_string);
    let more = task.blocked_by.len().checked_sub(PAGE_LEN_DEFAULT).filter(|more| *more > 0);
    let blockers = Vec::from_iter(blockers.chain(more.map(|more| format!("and {more} more"))));
    for (name, value) in [
        ("offline", task.offline.then_some(true.into())),
        ("provisional", task.provisional.then_some(true.into())),
        ("requires", (!task.requires.is_empty()).then(|| json!(task.requires))),
        ("unfit", task.unfit.map(Value::from)),
        ("payload", Some(task.payload)),
        ("worker", task.worker.map(Value::from)),
        ("token", own_token.map(Value::from)),
        ("progress", task.progress.filter(|_| task.state.is_held())),
        ("result", task.result),
        ("error", task.error.map(Value::from)),
    ] {
        let Some(value) = value.filter(|value| !value.is_null()) else { continue };
        let text = value.to_string();
        listed[name] = match text.len() > EXCERPT_BYTES_MAX {
            true => {
                format!("{}… (read_document has the rest)", &text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)]).into()
            }
            false => value,
        };
    }
    if !blockers.is_empty() {
        listed["blocked_by"] = json!(blockers);
    }
    listed
}

/// Takes the next task of a queue, or returns null. You get the results of the tasks that it has waited for. No other
/// agent gets it during your lease. Keep the token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClaimTask {
    queue: String,
    other_queues: Option<Vec<String>>,
    /// Your name
    worker: String,
    /// Rarely needed
    lease_seconds: Option<u64>,
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(crate) async fn claim_task(call: Call, claim: ClaimTask) -> ToolResult {
    let ClaimTask { queue, other_queues, worker, lease_seconds, wait_seconds } = claim;
    let lease_ms = lease_ms(&call, lease_seconds);
    let wait_ms = wait_ms(wait_seconds)?;
    // Only an agent with a connection is sure to run on the host of this process.
    let host = host_name().filter(|_| call.leases.is_some()).map(str::to_owned);
    let other_queues = other_queues.unwrap_or_default();
    let has_other_queues = !other_queues.is_empty();
    let request = json!(QueueClaimRequest { worker, lease_ms, wait_ms, host, other_queues });
    let path = format!("/v1/queues/{}/claim", segment(&queue)?);
    let answer = match call.send_as_worker(Method::POST, &path, request).await? {
        nothing @ QueueClaim::Nothing { .. } => json!(nothing),
        QueueClaim::Claimed(claim) => {
            let Task { id, queue, payload, attempt, attempt_id, offline, progress, error, timeout_ms, .. } = claim.task;
            let mut task =
                json!({ "id": id, "payload": payload, "attempt": attempt, "progress": progress, "error": error });
            if has_other_queues {
                task["queue"] = queue.into();
            }
            if let Some(timeout_ms) = timeout_ms {
                task["timeout_ms"] = timeout_ms.into();
            }
            if json!(claim.results).to_string().len() > RESULT_BYTES_MAX / 2 {
                task["after"] = json!(Vec::from_iter(claim.results.keys()));
                task["results"] = "too large to show: read_document has each, as tasks/ID".into();
            } else if !claim.results.is_empty() {
                task["results"] = json!(claim.results);
            }
            let held = Held::Task(id);
            let mut answer = keep(
                &call,
                held.clone(),
                claim.token,
                claim.expires_in_ms,
                json!({ "task": task, "token": claim.token }),
            );
            if let Some(leases) = &call.leases {
                leases.follow(held, KeptAttempt { id: attempt_id, token: claim.token, is_offline: offline });
            }
            if claim.writes_may_be_missing {
                call.warn(WRITES_MAY_BE_MISSING.to_owned());
            }
            if claim.token == 0 {
                mark_provisional(&mut answer, MAY_RUN_TWICE);
            }
            answer
        }
    };
    Ok(answer.into())
}

/// Reports progress on your task, and renews its lease. Stop if `cancel` is true.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReportProgress {
    id: String,
    token: u64,
    /// Text or any JSON
    progress: Value,
}

pub(crate) async fn report_progress(call: Call, ReportProgress { id, token, progress }: ReportProgress) -> ToolResult {
    let path = format!("/v1/tasks/{}", segment(&id)?);
    let held = Held::Task(id);
    let (first_token, mut hold) = hold_of(&call, &held, token);
    let renewed: TaskRenewed = call.send_as_worker(Method::PUT, &format!("{path}/claim"), hold.clone()).await?;
    let mut answer = keep(&call, held.clone(), first_token, renewed.expires_in_ms, json!({ "cancel": renewed.cancel }));
    if let Some(leases) = &call.leases {
        leases.on_renewed(held, first_token, renewed.token);
    }
    if renewed.token != token {
        answer["token"] = renewed.token.into();
    }
    if renewed.provisional {
        mark_provisional(&mut answer, MAY_RUN_TWICE);
    }
    hold["token"] = renewed.token.into();
    if !renewed.cancel && call.get::<Task>(&path, Value::Null).await?.state == TaskState::Claimed {
        call.send_as_worker::<IgnoredAny>(Method::POST, &format!("{path}/start"), hold.clone()).await?;
    }
    hold["progress"] = progress;
    call.send_as_worker::<IgnoredAny>(Method::POST, &format!("{path}/progress"), hold).await?;
    Ok(answer.into())
}

/// Ends your task with a result, or with an error. After an error, it may be tried again.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CompleteTask {
    id: String,
    token: u64,
    /// Text or any JSON
    result: Option<Value>,
    error: Option<String>,
}

pub(crate) async fn complete_task(call: Call, CompleteTask { id, token, result, error }: CompleteTask) -> ToolResult {
    let path = format!("/v1/tasks/{}", segment(&id)?);
    let held = Held::Task(id);
    let (first_token, mut report) = hold_of(&call, &held, token);
    let (verb, member, value) = match (result, error) {
        (result, None) => ("complete", "result", json!(result)),
        (None, Some(error)) => ("fail", "error", json!(error)),
        _ => return Err(Failure::new("give either `result` or `error`; nothing was changed")),
    };
    report[member] = value;
    let task: Task = call.send_as_worker(Method::POST, &format!("{path}/{verb}"), report).await?;
    forget(&call, held, first_token);
    // No worker gets such a task again, and a voter cancels it shortly.
    let state = if task.cancel && task.state == TaskState::Pending { TaskState::Cancelled } else { task.state };
    let mut answer = json!({ "state": state });
    if task.provisional {
        mark_provisional(&mut answer, REPORT_SAVED);
    }
    Ok(answer.into())
}

/// Puts a failed or cancelled task back into its queue. The tasks that wait for it then go on.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetryTask {
    id: String,
}

pub(crate) async fn retry_task(call: Call, RetryTask { id }: RetryTask) -> ToolResult {
    let task: Task = call.exchange(Method::POST, format!("/v1/tasks/{}/retry", segment(&id)?), None).await?.parse()?;
    Ok(json!({ "state": task.state }).into())
}

/// Takes a lock that only one agent can hold, until its lease ends. Keep the token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct AcquireLock {
    name: String,
    /// Your name
    holder: String,
    /// Rarely needed
    lease_seconds: Option<u64>,
    /// 0 to 30
    wait_seconds: Option<u64>,
    /// Renews your lease. The lease keeps its original length
    token: Option<u64>,
}

pub(crate) async fn acquire_lock(call: Call, acquire: AcquireLock) -> ToolResult {
    let AcquireLock { name, holder, lease_seconds, wait_seconds, token } = acquire;
    let lease_ms = lease_ms(&call, lease_seconds);
    let wait_ms = wait_ms(wait_seconds)?;
    let (method, request) = match token {
        Some(token) => (Method::PUT, json!({ "token": token })),
        None => (Method::POST, json!({ "holder": holder, "lease_ms": lease_ms, "wait_ms": wait_ms })),
    };
    let path = lock_path(&name)?;
    // The voters keep the length with the grant, and a renewal cannot change it.
    let granted_ms = match token.and(lease_seconds) {
        Some(_) => call.get::<LockView>(&path, Value::Null).await?.lease_ms,
        None => None,
    };
    let grant: LockGrant = call.send(method, &path, request).await?;
    if let Some(granted_ms) = granted_ms.filter(|granted_ms| *granted_ms != lease_ms) {
        call.warn(format!(
            "the lease is renewed, but keeps its length of {} s. For another length, call release_lock, and then \
             acquire_lock without a token",
            granted_ms as f64 / 1e3
        ));
    }
    let lock = Held::Lock(name);
    let mut answer = keep(&call, lock.clone(), grant.token, grant.expires_in_ms, json!({ "token": grant.token }));
    match (grant.mark, &call.leases) {
        (Some(mark), Some(leases)) => leases.protect_writes(&call, lock, grant.token, mark),
        // Without a connection, only the agent can say which writes are its own.
        (Some(mark), None) => answer["mark"] = json!(mark),
        (None, _) => {}
    }
    if grant.writes_may_be_missing {
        call.warn(WRITES_MAY_BE_MISSING.to_owned());
    }
    Ok(answer.into())
}

/// Frees a lock that you hold.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleaseLock {
    name: String,
    token: u64,
}

pub(crate) async fn release_lock(call: Call, ReleaseLock { name, token }: ReleaseLock) -> ToolResult {
    call.send::<IgnoredAny>(Method::DELETE, &lock_path(&name)?, json!({ "token": token })).await?;
    forget(&call, Held::Lock(name), token);
    Ok(json!({ "released": true }).into())
}

/// Sends a message to another agent. It waits up to 7 days for its reader.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SendMessage {
    /// Your name
    from: String,
    /// A name, group:NAME, or all
    to: String,
    /// Text or any JSON
    body: Value,
}

pub(crate) async fn send_message(call: Call, SendMessage { from, to, body }: SendMessage) -> ToolResult {
    let sent: Sent = call.post("/v1/messages", json!({ "from": from, "to": to, "body": body })).await?;
    if !sent.dropped.is_empty() {
        call.warn(format!("the mailbox is full, and has dropped these messages: {}", sent.dropped.join(", ")));
    }
    Ok(json!({ "id": sent.id }).into())
}

/// Reads your messages, or waits for one. They come again until you acknowledge them.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReadMessages {
    /// Your name
    name: String,
    groups: Option<Vec<String>>,
    /// The `next` of the messages that you have handled
    acknowledge: Option<String>,
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(crate) async fn read_messages(call: Call, read: ReadMessages) -> ToolResult {
    let ReadMessages { name, groups, acknowledge, wait_seconds } = read;
    let wait_ms = Some(wait_ms(wait_seconds)?).filter(|wait_ms| *wait_ms > 0);
    let path = format!("/v1/inboxes/{}", segment(&name)?);
    if let Some(position) = acknowledge {
        call.post::<IgnoredAny>(&format!("{path}/acknowledge"), json!({ "position": position })).await?;
    }
    let groups = groups.map(|groups| groups.join(","));
    let parameters = json!({ "groups": groups, "limit": PAGE_LEN_DEFAULT, "message_wait_ms": wait_ms });
    let page: InboxPage = call.get(&path, parameters).await?;
    let shown = |item| match item {
        InboxItem::Message(it) => {
            let mut shown = json!({ "from": it.from, "to": it.to, "body": it.body, "at_ms": it.at_ms });
            // A sender chooses `from`, but cannot forge `kind` or `token`.
            for (key, value) in [("kind", it.kind), ("token", it.token)] {
                if let Some(value) = value {
                    shown[key] = json!(value);
                }
            }
            shown
        }
        InboxItem::Dropped(it) => json!({ "to": it.to, "notice": "the full mailbox has dropped messages" }),
    };
    let messages: Vec<_> = page.items.into_iter().map(shown).collect();
    Ok(json!({ "messages": messages, "next": page.next, "more": page.more }).into())
}

/// The nodes use locks in system collections, for example to rotate the cluster key.
fn lock_path(name: &str) -> ToolResult<String> {
    check_writable(&document_of_lock(name))?;
    Ok(format!("/v1/locks/{}", segment(name)?))
}

fn lease_ms(call: &Call, seconds: Option<u64>) -> u64 {
    seconds.unwrap_or(if call.leases.is_some() { KEPT_LEASE_SECONDS } else { LEASE_SECONDS }).saturating_mul(1_000)
}

/// Has the lease renewed if the agent has a connection. Adds to `answer` how long the agent can rely on it.
fn keep(call: &Call, held: Held, token: u64, expires_in_ms: u64, mut answer: Value) -> Value {
    let lease = Duration::from_millis(expires_in_ms);
    let lasts = call.leases.as_ref().map_or(lease, |leases| leases.keep(call, held, token, lease));
    answer["expires_in_ms"] = json!(lasts.as_millis() as u64);
    answer
}

/// The token under which the task is kept, and the members of a request that name the agent's attempt.
fn hold_of(call: &Call, task: &Held, token: u64) -> (u64, Value) {
    let kept = call.leases.as_ref().and_then(|leases| leases.find(task, token));
    kept.unwrap_or_else(|| (token, json!({ "token": token })))
}

/// The note is part of the answer, because a call keeps only its first warning.
fn mark_provisional(answer: &mut Value, note: &str) {
    answer["provisional"] = true.into();
    answer["note"] = note.into();
}

fn forget(call: &Call, held: Held, token: u64) {
    if let Some(leases) = &call.leases {
        leases.forget(held, token);
    }
}

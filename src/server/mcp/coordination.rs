//! The tools for tasks, locks and messages.

use axum::http::Method;
use folkmoot_contract::{InboxItem, InboxPage, LockGrant, QueueClaim, Sent, TaskPushed, TaskRenewed};
use folkmoot_fleet::leases::WRITES_MAY_BE_MISSING;
use folkmoot_fleet::tasks::{Task, TaskState};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::call::{Call, Failure, segment};
use super::tool::{PAGE_LEN_DEFAULT, ToolResult, check_writable, wait_ms};
use crate::http::permission::document_of_lock;

/// An agent can renew a lease only between two steps of its work, and a step can take minutes.
const LEASE_SECONDS_DEFAULT: u64 = 300;

/// Adds a task to a queue, for one agent to claim.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateTask {
    queue: String,
    /// The work: text or any JSON
    payload: Value,
    /// Higher comes first
    priority: Option<i64>,
}

pub(super) async fn create_task(call: Call, CreateTask { queue, payload, priority }: CreateTask) -> ToolResult {
    let task = json!({ "payload": payload, "priority": priority.unwrap_or(0) });
    let pushed: TaskPushed = call.post(&format!("/v1/queues/{}", segment(&queue)?), task).await?;
    Ok(json!({ "id": pushed.id }).into())
}

/// Takes the next task of a queue, or returns null. No other agent gets it during your lease. Keep the token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ClaimTask {
    queue: String,
    /// Your name
    worker: String,
    /// Default 300
    lease_seconds: Option<u64>,
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(super) async fn claim_task(call: Call, claim: ClaimTask) -> ToolResult {
    let ClaimTask { queue, worker, lease_seconds, wait_seconds } = claim;
    let request = json!({ "worker": worker, "lease_ms": lease_ms(lease_seconds), "wait_ms": wait_ms(wait_seconds)? });
    let answer = match call.post(&format!("/v1/queues/{}/claim", segment(&queue)?), request).await? {
        nothing @ QueueClaim::Nothing { .. } => json!(nothing),
        QueueClaim::Claimed(claim) => {
            if claim.writes_may_be_missing {
                call.warn(WRITES_MAY_BE_MISSING.to_owned());
            }
            let Task { id, payload, attempt, progress, error, .. } = claim.task;
            let task =
                json!({ "id": id, "payload": payload, "attempt": attempt, "progress": progress, "error": error });
            json!({ "task": task, "token": claim.token, "expires_in_ms": claim.expires_in_ms })
        }
    };
    Ok(answer.into())
}

/// Reports progress on your task, and renews its lease. Stop if `cancel` is true.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReportProgress {
    id: String,
    token: u64,
    /// Text or any JSON
    progress: Value,
}

pub(super) async fn report_progress(call: Call, ReportProgress { id, token, progress }: ReportProgress) -> ToolResult {
    let (path, token) = (format!("/v1/tasks/{}", segment(&id)?), json!({ "token": token }));
    // Renew first, so that an agent that has lost its task reports nothing.
    let renewed: TaskRenewed = call.send(Method::PUT, &format!("{path}/claim"), token.clone()).await?;
    if !renewed.cancel && call.get::<Task>(&path, Value::Null).await?.state == TaskState::Claimed {
        call.post::<IgnoredAny>(&format!("{path}/start"), token).await?;
    }
    call.post::<IgnoredAny>(&format!("{path}/progress"), json!({ "progress": progress })).await?;
    Ok(json!({ "expires_in_ms": renewed.expires_in_ms, "cancel": renewed.cancel }).into())
}

/// Ends your task with a result, or with an error. After an error, it may be tried again.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CompleteTask {
    id: String,
    token: u64,
    /// Text or any JSON
    result: Option<Value>,
    error: Option<String>,
}

pub(super) async fn complete_task(call: Call, CompleteTask { id, token, result, error }: CompleteTask) -> ToolResult {
    let (verb, report) = match (result, error) {
        (result, None) => ("complete", json!({ "token": token, "result": result })),
        (None, Some(error)) => ("fail", json!({ "token": token, "error": error })),
        _ => return Err(Failure::new("give either `result` or `error`; nothing was changed")),
    };
    let task: Task = call.post(&format!("/v1/tasks/{}/{verb}", segment(&id)?), report).await?;
    // No worker gets such a task again, and a voter cancels it shortly.
    let state = if task.cancel && task.state == TaskState::Pending { TaskState::Cancelled } else { task.state };
    Ok(json!({ "state": state }).into())
}

/// Takes a lock that only one agent can hold, until its lease ends. Keep the token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AcquireLock {
    name: String,
    /// Your name
    holder: String,
    /// Default 300
    lease_seconds: Option<u64>,
    /// 0 to 30
    wait_seconds: Option<u64>,
    /// Renews your lease. The lease keeps its original length
    token: Option<u64>,
}

pub(super) async fn acquire_lock(call: Call, acquire: AcquireLock) -> ToolResult {
    let AcquireLock { name, holder, lease_seconds, wait_seconds, token } = acquire;
    let (lease_ms, wait_ms) = (lease_ms(lease_seconds), wait_ms(wait_seconds)?);
    let (method, request) = match token {
        Some(token) => (Method::PUT, json!({ "token": token })),
        None => (Method::POST, json!({ "holder": holder, "lease_ms": lease_ms, "wait_ms": wait_ms })),
    };
    let grant: LockGrant = call.send(method, &lock_path(&name)?, request).await?;
    if grant.writes_may_be_missing {
        call.warn(WRITES_MAY_BE_MISSING.to_owned());
    }
    Ok(json!({ "token": grant.token, "expires_in_ms": grant.expires_in_ms }).into())
}

/// Frees a lock that you hold.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReleaseLock {
    name: String,
    token: u64,
}

pub(super) async fn release_lock(call: Call, ReleaseLock { name, token }: ReleaseLock) -> ToolResult {
    call.send::<IgnoredAny>(Method::DELETE, &lock_path(&name)?, json!({ "token": token })).await?;
    Ok(json!({ "released": true }).into())
}

/// Sends a message to another agent. It waits up to 7 days for its reader.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SendMessage {
    /// Your name
    from: String,
    /// A name, group:NAME, or all
    to: String,
    /// Text or any JSON
    body: Value,
}

pub(super) async fn send_message(call: Call, SendMessage { from, to, body }: SendMessage) -> ToolResult {
    let sent: Sent = call.post("/v1/messages", json!({ "from": from, "to": to, "body": body })).await?;
    if !sent.dropped.is_empty() {
        call.warn(format!("the mailbox is full, and has dropped these messages: {}", sent.dropped.join(", ")));
    }
    Ok(json!({ "id": sent.id }).into())
}

/// Reads your messages. They come again until you acknowledge them.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadMessages {
    /// Your name
    name: String,
    groups: Option<Vec<String>>,
    /// The `next` of the messages that you have handled
    acknowledge: Option<String>,
}

pub(super) async fn read_messages(call: Call, ReadMessages { name, groups, acknowledge }: ReadMessages) -> ToolResult {
    let path = format!("/v1/inboxes/{}", segment(&name)?);
    if let Some(position) = acknowledge {
        call.post::<IgnoredAny>(&format!("{path}/acknowledge"), json!({ "position": position })).await?;
    }
    let parameters = json!({ "groups": groups.map(|groups| groups.join(",")), "limit": PAGE_LEN_DEFAULT });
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

fn lease_ms(seconds: Option<u64>) -> u64 {
    seconds.unwrap_or(LEASE_SECONDS_DEFAULT).saturating_mul(1_000)
}

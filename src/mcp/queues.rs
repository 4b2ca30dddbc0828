//! The tools that operate a whole queue.

use folkmoot_contract::QueueCancelled;
use http::Method;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::call::{Call, segment};
use crate::tool::ToolResult;

/// Stops or resumes handing out the tasks of a queue. Running tasks go on.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PauseQueue {
    queue: String,
    /// false resumes
    paused: bool,
}

pub(crate) async fn pause_queue(call: Call, PauseQueue { queue, paused }: PauseQueue) -> ToolResult {
    let change = json!({ "paused": paused });
    call.send::<IgnoredAny>(Method::PATCH, &format!("/v1/queues/{}", segment(&queue)?), change.clone()).await?;
    Ok(change.into())
}

/// Cancels unfinished tasks of a queue. `asked` counts those that must still stop.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CancelTasks {
    queue: String,
    /// Only ids that begin with this. Empty for all
    prefix: String,
    /// Only pending, blocked, claimed or running
    state: Option<String>,
}

pub(crate) async fn cancel_tasks(call: Call, CancelTasks { queue, prefix, state }: CancelTasks) -> ToolResult {
    let path = format!("/v1/queues/{}/cancel", segment(&queue)?);
    let mut total = QueueCancelled::default();
    loop {
        let page = json!({ "after": total.next, "prefix": prefix, "state": state });
        total.add_page(call.post(&path, page).await?);
        if total.next.is_none() {
            return Ok(json!({ "cancelled": total.cancelled, "asked": total.asked }).into());
        }
    }
}

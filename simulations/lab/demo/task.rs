//! The node elm takes a task before the partition, and finishes it while it is cut off. After the heal, the result
//! counts.
//!
//! The task is an ordinary one. An offline task could also be claimed during the partition, but only after 10 s.

use std::time::Duration;

use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::{TaskClaim, TaskClaimRequest, TaskResult};
use folkmoot_terminal::exit::Error;
use serde_json::{Value, json};

use crate::demo::acts::{STEP_TIMEOUT, read_all};
use crate::demo::report::Check;
use crate::demo::script::{ELM, OAK};
use crate::driver::Driver;
use crate::processes::{until, wait_for_voters};

const TASK: &str = "render";
const RESULT: &str = "240 frames";
/// Longer than the slowest demo, so that elm needs no renewal.
const LEASE_MS: u64 = 3_600_000;

pub async fn claim(cluster: &Driver) -> Result<TaskClaim, Error> {
    let clients = cluster.clients();
    wait_for_voters(&clients).await?;
    let spec = TaskSpec { queue: "films".to_owned(), payload: json!("scene 7"), ..TaskSpec::default() };
    clients[OAK].tasks().create(TASK, &spec).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let request = TaskClaimRequest { worker: "elm".to_owned(), lease_ms: LEASE_MS, host: None };
    let claim =
        until("elm has the task", STEP_TIMEOUT, async || match clients[ELM].tasks().claim(TASK, &request).await {
            Err(error) if error.may_retry() => Ok(None),
            claim => Ok(Some(claim?)),
        })
        .await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    Ok(claim)
}

/// Call this while elm is cut off.
pub async fn finish(cluster: &Driver, claim: TaskClaim) -> Result<Vec<Check>, Error> {
    let elm = cluster.node(ELM)?.client;
    let has_noticed = async || Ok((!elm.members().voters().await?.quorum).then_some(()));
    until("elm knows that it has no quorum", STEP_TIMEOUT, has_noticed).await?;
    let report =
        TaskResult { token: Some(claim.token), attempt_id: claim.task.attempt_id, result: json!(RESULT), next: None };
    let task = elm.tasks().complete(TASK, &report).await?;
    let delivery = elm.delivery(Duration::ZERO).await?;
    let saved = format!("elm finishes the task {TASK} while it is cut off, and saves the result without a quorum");
    let undelivered = "`folkmoot delivery` says that elm still has the only copy of this report".to_owned();
    Ok(vec![Check::new(saved, task.provisional), Check::new(undelivered, !delivery.delivered && delivery.reports == 1)])
}

/// Call this after the heal.
pub async fn check_result(cluster: &Driver) -> Result<Vec<Check>, Error> {
    let clients = cluster.clients();
    let delivery = clients[ELM].delivery(STEP_TIMEOUT).await?;
    let delivered = "after the partition, `folkmoot delivery --wait` says that the voters have elm's work".to_owned();
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let counts = format!("all three nodes show the task as done, with elm's result \"{RESULT}\": it has run only once");
    let is_done_once = |task: &Value| {
        let is_done = task["state"] == json!(TaskState::Done) && task["provisional"] != true;
        is_done && task["result"] == RESULT && task["worker"] == "elm" && task["attempt"] == 1
    };
    let tasks = read_all(&clients, &format!("/v1/tasks/{TASK}")).await?;
    Ok(vec![Check::new(delivered, delivery.delivered), Check::on_each(counts, &tasks, is_done_once)])
}

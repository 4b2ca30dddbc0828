//! The leases of an agent follow its connection to `folkmoot mcp`.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::agent::{request, succeeded};
use super::launch::Agent;
use crate::harness::{Cluster, Http, stays};

/// Returns an agent that holds the task `t` and the lock `l`.
async fn holder(http: &Http, lease_seconds: u64) -> Agent {
    let mut agent = Agent::start("FOLKMOOT_API", &http.base).await;
    let claim = json!({ "queue": "q", "worker": "ada", "lease_seconds": lease_seconds });
    assert_eq!(succeeded(agent.ask(request("claim_task", claim)).await)["task"]["id"], "t");
    let lock = json!({ "name": "l", "holder": "ada", "lease_seconds": lease_seconds });
    succeeded(agent.ask(request("acquire_lock", lock)).await);
    agent
}

fn signal(agent: &Agent, signal: Signal) {
    kill_process(Pid::from_raw(agent.child.id().unwrap() as i32).unwrap(), signal).unwrap();
}

async fn with_task() -> Cluster {
    let cluster = Cluster::voting(1).await;
    cluster[0].http.post("/v1/tasks/t", json!({ "queue": "q" })).await.ok();
    cluster
}

#[tokio::test]
async fn the_task_and_the_lock_are_free_as_soon_as_the_agent_has_left() {
    let cluster = with_task().await;
    let http = &cluster[0].http;
    // Each round can take them only because the one before has given them back.
    for is_signalled in [false, true, false] {
        let mut agent = holder(http, 3_600).await;
        if is_signalled {
            signal(&agent, Signal::TERM)
        } else {
            drop(agent.child.stdin.take())
        }
        let _stdin = agent.child.stdin.take();
        assert!(agent.child.wait().await.unwrap().success());
        let task = http.get("/v1/tasks/t").await.ok();
        assert_eq!(json!([task["state"], task["attempt"]]), json!(["pending", 0]));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_silent_agent_keeps_its_leases_and_learns_of_their_loss() {
    let cluster = with_task().await;
    let http = &cluster[0].http;
    let mut agent = holder(http, 6).await;
    let is_held = async || assert_eq!(http.get("/v1/tasks/t").await.ok()["state"], "claimed");
    stays(Duration::from_secs(9), is_held).await;
    let bobs = json!({ "holder": "bob", "lease_ms": 60_000 });
    assert_eq!(http.post("/v1/locks/l", bobs).await.json()["holder"], "ada");
    let list = request("list_tasks", json!({}));
    assert_eq!(succeeded(agent.ask(list.clone()).await)["warnings"], Value::Null);

    signal(&agent, Signal::STOP);
    http.shows("/v1/tasks/t", |task| task["state"] == "pending").await;
    http.post("/v1/locks/l", json!({ "holder": "bob", "lease_ms": 60_000, "wait_ms": 30_000 })).await.ok();
    signal(&agent, Signal::CONT);
    let said = agent.ask(list.clone()).await["result"]["content"].to_string();
    assert!(said.contains("lost the task `t`") && said.contains("lost the lock `l`"), "{said}");
    assert_eq!(succeeded(agent.ask(list).await)["warnings"], Value::Null);
}

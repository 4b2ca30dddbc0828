//! The leases of an agent follow its connection to `folkmoot mcp`.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::agent::{call, failed, request, succeeded};
use super::launch::Agent;
use crate::harness::{Cluster, Http, stays};

/// Returns an agent that holds the task `t` and the lock `l`.
async fn holder(http: &Http, lease_seconds: u64) -> Agent {
    let mut agent = Agent::start("FOLKMOOT_API", &http.base).await;
    let claim = json!({ "queue": "q", "worker": "ada", "lease_seconds": lease_seconds, "wait_seconds": 30 });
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
    cluster[0].http.post("/v1/tasks/t", json!({ "queue": "q", "max_attempts": 3, "backoff_ms": 1 })).await.ok();
    cluster
}

#[tokio::test]
async fn an_agent_that_leaves_frees_its_lock_and_uses_up_an_attempt_of_its_task() {
    let cluster = with_task().await;
    let http = &cluster[0].http;
    // Each round can take them only because the one before has freed them.
    for (is_signalled, state, attempt) in [(false, "pending", 1), (true, "pending", 2), (false, "failed", 3)] {
        let mut agent = holder(http, 3_600).await;
        if is_signalled {
            signal(&agent, Signal::TERM)
        } else {
            drop(agent.child.stdin.take())
        }
        let _stdin = agent.child.stdin.take();
        assert!(agent.child.wait().await.unwrap().success());
        let task = http.get("/v1/tasks/t").await.ok();
        assert_eq!(json!([task["state"], task["attempt"]]), json!([state, attempt]));
        assert!(task["error"].as_str().unwrap().contains("the agent has exited"), "{task}");
    }
}

#[tokio::test]
async fn an_agent_that_has_lost_its_lock_writes_nothing() {
    let cluster = with_task().await;
    let http = &cluster[0].http;
    let write = |cents: u64| json!({ "document": "accounts/ada", "set": { "cents": cents } });
    let mut agent = holder(http, 3_600).await;
    let token = http.get("/v1/locks/l").await.ok()["token"].clone();
    succeeded(agent.ask(request("acquire_lock", json!({ "name": "l", "holder": "ada", "token": token }))).await);
    succeeded(agent.ask(request("write_document", write(1))).await);
    http.ask("DELETE", "/v1/locks/l", &[], json!({ "token": token })).await.ok();

    // The next holder has no connection, so it names its lock.
    let grant = call(http, "acquire_lock", json!({ "name": "l", "holder": "bob", "lease_seconds": 3_600 })).await;
    let marked = |cents| json!({ "document": "accounts/ada", "set": { "cents": cents }, "marks": [grant["mark"]] });
    call(http, "write_document", marked(2)).await;
    assert!(failed(agent.ask(request("write_document", write(3))).await).contains("the lock `l` is not held"));
    assert_eq!(http.fields("accounts/ada").await["cents"], 2);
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

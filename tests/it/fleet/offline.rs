//! Tasks without a quorum: their attempts, provisional reports, and offline tasks.

use std::time::Duration;

use folkmoot::tasks::{Outcome, TaskSpec, TaskState, WorkOptions};
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Reply, eventually, until};

const LONG_MS: u64 = 600_000;

/// Sends a request about a task, and allows a provisional answer.
async fn alone(http: &Http, method: &str, path: &str, body: Value) -> Reply {
    http.ask(method, &format!("/v1/tasks/{path}"), &[("folkmoot-provisional", "allow")], body).await
}

/// Claims a task as soon as that is possible.
async fn claim(http: &Http, id: &str, worker: &str, lease_ms: u64) -> Value {
    until("a claim", 3 * LIMIT, async || {
        let reply =
            alone(http, "POST", &format!("{id}/claim"), json!({ "worker": worker, "lease_ms": lease_ms })).await;
        if reply.status == 200 { Ok(reply.json()) } else { Err(format!("{reply:?}")) }
    })
    .await
}

async fn complete(http: &Http, claim: &Value, result: Value) -> Reply {
    let path = format!("{}/complete", claim["task"]["id"].as_str().unwrap());
    alone(http, "POST", &path, json!({ "attempt_id": claim["task"]["attempt_id"], "result": result })).await
}

/// One member of each attempt.
fn of_attempts(task: &Value, member: &str) -> Value {
    task["attempts"].as_array().unwrap().iter().map(|attempt| attempt[member].clone()).collect()
}

/// The attempt of a worker.
fn attempt_of<'a>(task: &'a Value, worker: &str) -> &'a Value {
    task["attempts"].as_array().unwrap().iter().find(|attempt| attempt["worker"] == worker).unwrap_or(&Value::Null)
}

/// Waits until all nodes show the task as done, with nothing left to settle.
async fn settled(cluster: &Cluster, id: &str, attempts: usize) -> Value {
    let is_settled =
        |task: &Value| task["state"] == "done" && of_attempts(task, "provisional") == json!(vec![(); attempts]);
    for node in cluster.running() {
        node.http.shows(&format!("/v1/tasks/{id}"), is_settled).await;
    }
    cluster[0].http.get(&format!("/v1/tasks/{id}")).await.ok()
}

async fn cut_off_last(cluster: &Cluster) {
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[2].without_quorum().await;
}

#[tokio::test]
async fn a_task_remembers_who_tried_it_where_and_when_and_a_success_keeps_the_earlier_errors() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/tasks/t", json!({ "backoff_ms": 0 })).await.ok();
    let first = claim(http, "t", "ash", LONG_MS).await;
    http.post("/v1/tasks/t/fail", json!({ "token": first["token"], "error": "no disk" })).await.ok();
    let second = claim(http, "t", "elm", LONG_MS).await;
    http.ask("DELETE", "/v1/tasks/t/claim", &[], json!({ "attempt_id": second["task"]["attempt_id"] })).await.ok();
    let third = claim(http, "t", "oak", LONG_MS).await;
    http.post("/v1/tasks/t/complete", json!({ "result": 1 })).await.refused(400, "bad-json");
    complete(http, &first, json!("stale")).await.refused(409, "not-holder");
    let task = complete(http, &third, json!(7)).await.ok();

    assert_eq!((&task["state"], &task["result"], &task["provisional"]), (&json!("done"), &json!(7), &json!(false)));
    let outcomes = ["ash", "elm", "oak"].map(|worker| &attempt_of(&task, worker)["outcome"]);
    assert_eq!(outcomes, ["failed", "given_back", "done"]);
    assert_eq!(attempt_of(&task, "ash")["error"], "no disk");
    assert_eq!(of_attempts(&task, "number"), json!([1, 2, 2]));
    assert_eq!(of_attempts(&task, "host"), json!(["node-0", "node-0", "node-0"]));
    for attempt in task["attempts"].as_array().unwrap() {
        assert!(attempt["started_ms"].as_u64().unwrap() <= attempt["ended_ms"].as_u64().unwrap(), "{attempt}");
    }
    complete(http, &third, json!(7)).await.ok();
    complete(http, &third, json!(8)).await.refused(409, "not-holder");
}

#[tokio::test]
async fn a_report_without_a_quorum_survives_a_crash_and_counts_after_the_heal() {
    let mut cluster = Cluster::voting(3).await;
    let http = cluster[2].http.clone();
    for id in ["done", "failed", "huge"] {
        http.post(&format!("/v1/tasks/{id}"), json!({})).await.ok();
    }
    let [done, failed] = [claim(&http, "done", "ash", LONG_MS).await, claim(&http, "failed", "ash", LONG_MS).await];
    let huge = claim(&http, "huge", "ash", LONG_MS).await;
    cut_off_last(&cluster).await;

    // Work that can still finish within its lease is not held up.
    alone(&http, "POST", "done/start", json!({ "token": done["token"] })).await.ok();
    alone(&http, "POST", "done/progress", json!({ "token": done["token"], "progress": 50 })).await.ok();
    // The second result fits a register by itself, but not beside the other fields.
    assert!(complete(&http, &huge, json!("y".repeat(66_000))).await.json()["detail"].to_string().contains("64 KiB"));
    complete(&http, &huge, json!("y".repeat(65_500))).await.ok();
    let report = json!({ "token": done["token"], "result": 7 });
    http.post("/v1/tasks/done/complete", report.clone()).await.refused(503, "no-quorum");
    alone(&http, "PUT", "done/claim", json!({ "token": done["token"] })).await.refused(503, "no-quorum");
    alone(&http, "POST", "done/complete", json!({ "token": u32::MAX, "result": 1 })).await.refused(503, "no-quorum");
    for _ in 0..2 {
        let saved = alone(&http, "POST", "done/complete", report.clone()).await.ok();
        assert_eq!((&saved["state"], &saved["provisional"]), (&json!("claimed"), &json!(true)));
    }
    alone(&http, "DELETE", "done/claim", json!({ "token": done["token"] })).await.refused(409, "not-holder");
    alone(&http, "POST", "failed/fail", json!({ "token": failed["token"], "error": "no", "retry": false })).await.ok();
    cluster[2].kill();
    cluster.restart(2).await;
    cluster.heal().await;
    cluster.all_have_quorum().await;

    let task = settled(&cluster, "done", 1).await;
    assert_eq!((&task["result"], &task["attempt"], &task["provisional"]), (&json!(7), &json!(1), &json!(false)));
    cluster[0].http.shows("/v1/tasks/failed", |task| task["state"] == "failed" && task["error"] == "no").await;
    let says_why = |task: &Value| task["state"] == "failed" && task["error"].to_string().contains("64 KiB");
    cluster[0].http.shows("/v1/tasks/huge", says_why).await;
}

#[tokio::test]
async fn a_success_counts_after_its_lease_has_ended_unless_a_later_attempt_has_begun() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/tasks/free", json!({ "max_attempts": 1 })).await.ok();
    http.post("/v1/tasks/taken", json!({})).await.ok();
    let [free, taken] = [claim(http, "free", "ash", 3_000).await, claim(http, "taken", "ash", 3_000).await];
    http.shows("/v1/tasks/free", |task| task["state"] == "failed" && task["attempts"][0]["lease_lost"] == true).await;
    let task = complete(http, &free, json!(1)).await.ok();
    assert_eq!((&task["state"], &task["result"], &task["error"]), (&json!("done"), &json!(1), &Value::Null));
    assert_eq!(of_attempts(&task, "lease_lost"), json!([true]));

    let later = claim(http, "taken", "oak", LONG_MS).await;
    complete(http, &taken, json!(1)).await.refused(409, "not-holder");
    let task = complete(http, &later, json!(2)).await.ok();
    assert_eq!((&task["result"], of_attempts(&task, "outcome")), (&json!(2), json!(["done", "done"])));
    assert_eq!(of_attempts(&task, "overruled"), json!([true, null]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_offline_task_gets_its_lease_back_after_the_heal_unless_another_worker_has_it() {
    let cluster = Cluster::voting(3).await;
    let [majority, http] = [0, 2].map(|node| cluster[node].http.clone());
    for id in ["kept", "taken"] {
        http.post(&format!("/v1/tasks/{id}"), json!({ "offline": true })).await.ok();
    }
    let [kept, taken] = [claim(&http, "kept", "ash", 8_000).await, claim(&http, "taken", "ash", 8_000).await];
    cut_off_last(&cluster).await;
    // A worker of 0.5 knows only its first token.
    let renew = async |id: &str, claim: &Value| {
        alone(&http, "PUT", &format!("{id}/claim"), json!({ "token": claim["token"] })).await
    };
    let state = async || {
        assert_eq!(
            [renew("kept", &kept).await, renew("taken", &taken).await].map(|it| it.ok()["provisional"].take()),
            [true; 2]
        );
        majority.get("/v1/tasks/kept").await.ok()["state"].take()
    };
    eventually("the end of the lease at the voters", state, |state| state == "pending").await;
    let other = claim(&majority, "taken", "oak", LONG_MS).await;
    cluster.heal().await;

    eventually("a real lease", async || renew("kept", &kept).await.ok(), |it| it["provisional"] == false).await;
    assert!(renew("kept", &kept).await.ok()["token"].as_u64() > kept["token"].as_u64());
    alone(&http, "POST", "kept/complete", json!({ "token": kept["token"], "result": 1 })).await.ok();
    assert_eq!(settled(&cluster, "kept", 1).await["attempt"], 1);

    eventually("a refusal", async || renew("taken", &taken).await.status, |status| *status == 409).await;
    complete(&majority, &other, json!(2)).await.ok();
    assert_eq!(of_attempts(&settled(&cluster, "taken", 2).await, "outcome"), json!(["lost", "done"]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_cut_off_works_through_a_graph_and_the_voters_settle_it() {
    let cluster = Cluster::voting(3).await;
    let [majority, http] = [0, 2].map(|node| cluster[node].http.clone());
    http.ask("PATCH", "/v1/queues/default", &[], json!({ "offline": true })).await.ok();
    let specs = [
        ("both", json!({})),
        ("uses-both", json!({ "after": ["both"] })),
        ("flaky", json!({ "backoff_ms": 10 })),
        ("unwanted", json!({})),
        ("ordinary", json!({ "offline": false })),
        ("careful", json!({ "offline": false, "after": ["flaky"] })),
    ];
    for (id, spec) in specs {
        http.post(&format!("/v1/tasks/{id}"), spec).await.ok();
    }
    cut_off_last(&cluster).await;
    complete(&majority, &claim(&majority, "both", "oak", LONG_MS).await, json!("east")).await.ok();
    majority.post("/v1/tasks/unwanted/cancel", json!({})).await.ok();

    let both = claim(&http, "both", "ash", LONG_MS).await;
    assert_eq!((&both["token"], &both["task"]["provisional"]), (&json!(0), &json!(true)));
    let request = json!({ "worker": "elm", "lease_ms": LONG_MS });
    alone(&http, "POST", "both/claim", request.clone()).await.refused(423, "held");
    alone(&http, "POST", "ordinary/claim", request.clone()).await.refused(503, "no-quorum");
    http.post("/v1/tasks/flaky/claim", request).await.refused(503, "no-quorum");
    complete(&http, &both, json!("west")).await.ok();
    let waited = http.post("/v1/results", json!({ "ids": ["both"], "wait_ms": 0 })).await.ok()["items"][0].take();
    assert_eq!((&waited["result"], &waited["provisional"]), (&json!("west"), &json!(true)));
    let dependent = claim(&http, "uses-both", "ash", LONG_MS).await;
    assert_eq!(dependent["results"], json!({ "both": "west" }));
    complete(&http, &dependent, json!(1)).await.ok();
    complete(&http, &claim(&http, "unwanted", "ash", LONG_MS).await, json!(1)).await.ok();

    // The first worker fails, and the second one dies.
    claim(&http, "flaky", "ash", LONG_MS).await;
    alone(&http, "POST", "flaky/fail", json!({ "token": 0, "error": "no disk" })).await.ok();
    claim(&http, "flaky", "elm", 3_000).await;
    complete(&http, &claim(&http, "flaky", "fir", LONG_MS).await, json!(3)).await.ok();
    assert_eq!(http.get("/v1/tasks/careful").await.ok()["blocked_by"][0]["id"], "flaky");
    assert_eq!(http.get("/v1/queues/default").await.ok()["tasks"]["done"], 4);
    cluster.heal().await;

    let both = settled(&cluster, "both", 2).await;
    assert_eq!((&both["result"], &attempt_of(&both, "ash")["overruled"]), (&json!("east"), &json!(true)));
    assert_eq!(of_attempts(&settled(&cluster, "uses-both", 1).await, "input_lost"), json!([true]));
    let flaky = settled(&cluster, "flaky", 3).await;
    assert_eq!((&flaky["attempt"], of_attempts(&flaky, "outcome")), (&json!(3), json!(["failed", "lost", "done"])));
    assert_eq!(claim(&majority, "careful", "oak", LONG_MS).await["results"], json!({ "flaky": 3 }));
    http.shows("/v1/tasks/unwanted", |task| task["state"] == "cancelled" && task["attempts"][0]["overruled"] == true)
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_embedded_node_that_is_cut_off_takes_a_task_of_its_own() {
    let cluster = folkmoot::testing::TestCluster::start(3).await.unwrap();
    let [a, b, laptop] = cluster.nodes() else { panic!("not three nodes") };
    let cut = cluster.partition(&[&[a, b], &[laptop]]);
    let queue = laptop.queue("mine");
    let id = queue.push(&TaskSpec { offline: Some(true), ..TaskSpec::default() }).await.unwrap();
    let options = WorkOptions { lease: Duration::from_secs(600), ..WorkOptions::of("ada") };
    let claim = queue.claim(&options, 3 * LIMIT).await.unwrap().unwrap();
    claim.start().await.unwrap();
    claim.progress(json!(50)).await.unwrap();
    assert_eq!(laptop.tasks().get(&id).unwrap().state, TaskState::Running);
    claim.complete(json!(7)).await.unwrap();
    assert_eq!(laptop.tasks().finished(&[id.clone()].into()).await.unwrap(), [id.as_str()]);
    assert!(laptop.tasks().get(&id).unwrap().provisional);
    drop(cut);

    a.tasks().finished(&[id.clone()].into()).await.unwrap();
    let task = a.tasks().get(&id).unwrap();
    assert_eq!((task.state, task.result, task.provisional), (TaskState::Done, Some(json!(7)), false));
    assert_eq!(Vec::from_iter(task.attempts.iter().map(|it| (it.outcome, it.offline))), [(Outcome::Done, true)]);
}

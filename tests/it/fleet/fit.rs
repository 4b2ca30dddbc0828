//! Tasks go to the workers that fit them, and queues can be paused, combined and limited in time.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, eventually, until};

const LONG_MS: u64 = 600_000;

async fn create(http: &Http, id: &str, spec: Value) {
    http.post(&format!("/v1/tasks/{id}"), spec).await.ok();
}

/// The answer to an automatic worker on the host of the first node.
async fn ask(http: &Http, worker: &str) -> Value {
    let request = json!({ "worker": worker, "host": "node-0", "lease_ms": LONG_MS });
    http.ask_voters("POST", "/v1/queues/default/claim", request).await.ok()
}

async fn next(http: &Http, worker: &str) -> Value {
    ask(http, worker).await["task"]["id"].take()
}

async fn complete(http: &Http, id: &str) {
    let attempt_id = http.get(&format!("/v1/tasks/{id}")).await.ok()["attempt_id"].take();
    http.ask_voters("POST", &format!("/v1/tasks/{id}/complete"), json!({ "attempt_id": attempt_id })).await.ok();
}

/// A cluster whose first host has 8 CPUs and a label.
async fn with_host(nodes: usize) -> (Cluster, Http) {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").with("--host-report=on")).await;
    for _ in 1..nodes {
        cluster.add("sled").await;
    }
    cluster.voters(nodes).await;
    let http = cluster[0].http.clone();
    http.shows("/v1/workers/node-0", |worker| worker["alive"] == true).await;
    cluster[0].cli(&["worker", "update", "node-0", "--cpus", "8", "--label", "zone=eu"]).await.ok();
    (cluster, http)
}

#[tokio::test]
async fn the_workers_of_a_host_share_its_capacity_and_each_gets_the_best_task_that_fits() {
    let (cluster, http) = with_host(1).await;
    let specs = [
        ("giant", json!({ "needs": { "cpus": 9 } })),
        ("abroad", json!({ "labels": { "zone": "us" } })),
        ("for-oak", json!({ "worker": "oak" })),
        ("large", json!({ "needs": { "cpus": 6 }, "labels": { "zone": "eu" } })),
        ("medium", json!({ "needs": { "cpus": 4 } })),
        ("small", json!({ "needs": { "cpus": 2, "gpus": 0 }, "worker": "node-0" })),
        ("plain", json!({})),
    ];
    for (place, (id, mut spec)) in specs.into_iter().enumerate() {
        spec["priority"] = json!(10 - place);
        create(&http, id, spec).await;
    }
    for (worker, id) in
        [("ash", json!("large")), ("elm", json!("small")), ("fir", json!("plain")), ("yew", json!(null))]
    {
        assert_eq!(next(&http, worker).await, id);
    }
    let by_id = async |id: &str| {
        http.post(&format!("/v1/tasks/{id}/claim"), json!({ "worker": "new", "host": "node-0", "lease_ms": LONG_MS }))
            .await
    };
    assert!(by_id("medium").await.refused(409, "no-room").contains("only 0 are free"));
    assert!(by_id("abroad").await.refused(409, "wrong-state").contains("zone=us"));
    cluster[0].cli(&["worker", "capacity", "place", "node-0", "job", "cpus=1"]).await.failed(5);
    assert!(cluster[0].cli(&["worker", "assign", "--cpus", "1"]).await.stderr.contains("full"));

    let capacity = http.get("/v1/capacity/node-0").await.ok();
    assert_eq!(
        [&capacity["tasks"], &capacity["used"], &capacity["free"]],
        [&json!({ "cpus": 8 }), &json!({ "cpus": 8 }), &json!({ "cpus": 0 })]
    );
    assert!(cluster[0].cli(&["worker", "update", "ash", "--cpus", "8"]).await.stderr.contains("worker update node-0"));

    complete(&http, "large").await;
    cluster[0].cli(&["worker", "capacity", "place", "node-0", "job", "cpus=3"]).await.ok();
    assert_eq!(next(&http, "ash").await, Value::Null, "the reservation leaves 3");
    cluster[0].cli(&["worker", "capacity", "release", "node-0", "job"]).await.ok();
    assert_eq!([next(&http, "ash").await, next(&http, "oak").await], ["medium", "for-oak"]);
}

#[tokio::test]
async fn the_limits_of_a_host_count_even_if_its_node_does_not_report_it() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    cluster[0].cli(&["worker", "capacity", "set", "node-0", "gpus=1"]).await.ok();
    for id in ["first", "second"] {
        create(http, id, json!({ "needs": { "gpus": 1 } })).await;
    }
    assert_eq!([next(http, "ash").await, next(http, "elm").await], [json!("first"), json!(null)]);
}

#[tokio::test]
async fn concurrent_claims_a_crash_and_another_node_overbook_no_host() {
    let (mut cluster, http) = with_host(3).await;
    for n in 0..12 {
        create(&http, &format!("t{n}"), json!({ "needs": { "cpus": 3 } })).await;
    }
    let workers = Vec::from_iter((0..10).map(|n| format!("w{n}")));
    let claimed = join_all(workers.iter().map(|worker| next(&http, worker))).await;
    assert_eq!(claimed.iter().filter(|id| id.is_string()).count(), 2);

    cluster.agree().await;
    let elsewhere = ask(&cluster[1].http, "w0").await;
    assert!(elsewhere["task"].is_null() && elsewhere["drained"].as_str().unwrap().contains("`node-0`"), "{elsewhere}");
    cluster[0].kill();
    cluster.restart(0).await;
    cluster.all_have_quorum().await;
    assert_eq!(next(&http, "w0").await, Value::Null);
    complete(&http, claimed.iter().find_map(Value::as_str).unwrap()).await;
    assert!(next(&http, "w0").await.is_string());
}

#[tokio::test]
async fn a_task_that_no_live_worker_could_take_says_so_in_its_list_and_to_its_waiter() {
    let (cluster, http) = with_host(1).await;
    create(&http, "a", json!({ "needs": { "cpus": 9 } })).await;
    create(&http, "b", json!({ "labels": { "zone": "us" } })).await;
    create(&http, "c", json!({ "worker": "oak" })).await;
    assert_eq!(http.metric_where("folkmoot_queue_oldest_ready_seconds", "default").await, 0.0);
    create(&http, "d", json!({ "needs": { "cpus": 8 }, "labels": { "zone": "eu" } })).await;
    let reasons = async || {
        let tasks = http.get("/v1/tasks").await.ok()["items"].take();
        Value::from_iter(tasks.as_array().unwrap().iter().map(|task| task["unfit"].clone()))
    };
    let expected = [
        "no live worker has a capacity of cpus=9",
        "no live worker has the labels zone=us",
        "its worker `oak` is not alive",
    ];
    assert_eq!(reasons().await, json!([expected[0], expected[1], expected[2], null]));
    let stalled = http.post("/v1/results", json!({ "ids": ["a", "d"], "wait_ms": 0 })).await.ok()["stalled"].take();
    assert!(stalled["a"].as_str().unwrap().starts_with(expected[0]) && stalled["d"].is_null(), "{stalled}");

    cluster[0].cli(&["worker", "update", "node-0", "--cpus", "9"]).await.ok();
    assert_eq!(reasons().await[0], Value::Null);
}

#[tokio::test]
#[ignore = "slow"]
async fn small_tasks_do_not_pass_a_large_one_for_ever() {
    let (_cluster, http) = with_host(1).await;
    let small = json!({ "needs": { "cpus": 2 } });
    create(&http, "s0", small.clone()).await;
    let mut running = next(&http, "ash").await;
    create(&http, "large", json!({ "needs": { "cpus": 8 }, "priority": 1 })).await;
    // Each small task begins before the one before it ends, so the host never gets empty by chance.
    until("the turn of the large task", Duration::from_secs(120), async || {
        http.post("/v1/queues/default", small.clone()).await.ok();
        let following = next(&http, "ash").await;
        complete(&http, running.as_str().unwrap()).await;
        running = following;
        if running.is_null() { Ok(()) } else { Err(format!("the host has taken {running}")) }
    })
    .await;
    assert_eq!(next(&http, "ash").await, "large");
    complete(&http, "large").await;
    assert!(next(&http, "ash").await.is_string());
}

#[tokio::test]
async fn one_claim_serves_several_queues_by_priority_and_skips_a_paused_one() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for (id, queue, priority) in [("low", "a", 0), ("high", "b", 1), ("highest", "c", 2), ("foreign", "d", 3)] {
        create(http, id, json!({ "queue": queue, "priority": priority })).await;
    }
    create(http, "later", json!({ "queue": "a", "priority": 9, "delay_ms": 30 * 86_400_000_u64 })).await;
    let pause =
        async |is_paused: bool| http.ask("PATCH", "/v1/queues/c", &[], json!({ "paused": is_paused })).await.ok();
    let request = json!({ "worker": "ash", "lease_ms": LONG_MS, "other_queues": ["b", "c"] });
    let next = async || http.post("/v1/queues/a/claim", request.clone()).await.ok()["task"]["id"].take();
    pause(true).await;
    assert_eq!([next().await, next().await, next().await], [json!("high"), json!("low"), json!(null)]);
    http.post("/v1/tasks/highest/claim", json!({ "worker": "ash", "lease_ms": LONG_MS }))
        .await
        .refused(409, "wrong-state");
    let stalled = http.post("/v1/results", json!({ "ids": ["highest"], "wait_ms": 0 })).await.ok()["stalled"].take();
    assert!(stalled["highest"].as_str().unwrap().contains("paused"), "{stalled}");
    pause(false).await;
    assert_eq!(next().await, "highest");
}

#[tokio::test]
async fn an_attempt_beyond_its_time_limit_is_not_renewed_and_has_failed_even_if_it_is_given_back() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/tasks/t", json!({ "timeout_ms": 30 })).await.refused(422, "bad-task");
    create(http, "t", json!({ "timeout_ms": 100, "max_attempts": 1 })).await;
    let hold = json!({ "token": ask(http, "ash").await["token"] });
    let renew = async || http.ask("PUT", "/v1/tasks/t/claim", &[], hold.clone()).await;
    eventually("a refusal", async || renew().await.status, |status| *status != 200).await;
    assert!(renew().await.refused(409, "not-holder").contains("time limit of 100 ms"));
    let task = http.ask("DELETE", "/v1/tasks/t/claim", &[], hold.clone()).await.ok();
    assert!(task["state"] == "failed" && task["error"].as_str().unwrap().contains("time limit"), "{task}");
}

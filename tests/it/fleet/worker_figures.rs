//! How many tasks a worker has started, finished, failed and lost.

use serde_json::{Value, json};

use super::drain::cli;
use super::retention::{claim, create, finish};
use crate::harness::{Cluster, Http, eventually};

/// The tasks that have started, finished, failed and were lost.
async fn figures(http: &Http, worker: &str) -> Value {
    let worker = http.get(&format!("/v1/workers/{worker}")).await.json();
    json!(["started", "finished", "failed", "lost"].map(|name| &worker[format!("tasks_{name}")]))
}

async fn list_running(http: &Http, tasks: &[&str]) {
    http.post("/v1/workers/w/heartbeat", json!({ "running_tasks": tasks })).await.ok();
}

#[tokio::test]
async fn each_node_counts_the_attempts_of_the_tasks_that_it_has() {
    let mut cluster = Cluster::start(2).await;
    let http = &cluster[0].http.clone();
    http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    for id in ["done", "failed", "given-back", "held", "lost"] {
        create(http, "q", id).await;
    }
    finish(http, "done", None).await;
    finish(http, "failed", Some("no disk")).await;
    let token = claim(http, "given-back").await.ok()["token"].take();
    http.ask("DELETE", "/v1/tasks/given-back/claim", &[], json!({ "token": token })).await.ok();
    claim(http, "held").await.ok();
    http.post("/v1/tasks/lost/claim", json!({ "worker": "w", "lease_ms": 3_000 })).await.ok();
    for node in cluster.running() {
        eventually("the figures", || figures(&node.http, "w"), |it| *it == json!([4, 2, 1, 1])).await;
    }
    assert!(cli(&cluster[1], "worker ls").await.rows().contains("\t1\t-\t4\t2\t1\t1\t-\n"));

    http.delete("tasks/failed").await.ok();
    assert_eq!(figures(http, "w").await, json!([3, 1, 0, 1]));
    cluster[1].stop().await;
    cluster.restart(1).await;
    eventually("the figures", || figures(&cluster[1].http, "w"), |it| *it == json!([3, 1, 0, 1])).await;
}

#[tokio::test]
async fn a_task_that_is_claimed_and_listed_in_heartbeats_counts_once_and_for_good() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    cli(&cluster[0], "worker register w").await.ok();
    for id in ["listed", "short"] {
        create(http, "q", id).await;
    }
    let token = claim(http, "listed").await.ok()["token"].take();
    list_running(http, &["listed", "own"]).await;
    assert_eq!(figures(http, "w").await, json!([2, 0, 0, 0]));
    http.post("/v1/tasks/listed/complete", json!({ "token": token })).await.ok();
    assert_eq!(figures(http, "w").await, json!([2, 1, 0, 0]));
    list_running(http, &[]).await;
    assert_eq!(figures(http, "w").await, json!([2, 2, 0, 0]));
    finish(http, "short", None).await;
    assert_eq!(figures(http, "w").await, json!([3, 3, 0, 0]));

    for id in ["listed", "short"] {
        http.delete(&format!("tasks/{id}")).await.ok();
    }
    assert_eq!(figures(http, "w").await, json!([2, 2, 0, 0]));
}

#[tokio::test]
async fn a_host_has_the_work_of_its_automatic_workers_also_after_their_removal() {
    let mut cluster = Cluster::empty().await;
    let launch = cluster.next("sled").with("--host-report=on");
    cluster.launch(launch).await;
    cluster.voters(1).await;
    let http = &cluster[0].http;
    let host = &cluster[0].launch.name;
    http.shows(&format!("/v1/workers/{host}"), |worker| worker["node"].is_string()).await;
    let fields = http.fields(&format!("workers/{host}")).await;
    let hostname = fields["hostname"].as_str().unwrap_or(host);
    let process = format!("{hostname}-4242");
    for (id, worker, on) in [("a", &*process, hostname), ("b", "named", hostname), ("c", "remote", "elsewhere")] {
        create(http, "q", id).await;
        let request = json!({ "worker": worker, "host": on, "lease_ms": 600_000, "wait_ms": 20_000 });
        let token = http.post("/v1/queues/q/claim", request).await.ok()["token"].take();
        if id == "a" {
            http.post("/v1/tasks/a/complete", json!({ "token": token })).await.ok();
        }
    }
    assert_eq!(figures(http, host).await, json!([2, 1, 0, 0]));
    let listed = http.get("/v1/workers").await.ok();
    let row = listed["items"].as_array().unwrap().iter().find(|worker| worker["id"] == **host).unwrap();
    assert_eq!((&row["running_tasks"], &row["tasks_started"]), (&json!(["b"]), &json!(2)));

    http.delete(&format!("workers/{process}")).await.ok();
    assert_eq!(figures(http, host).await, json!([2, 1, 0, 0]));
}

#[tokio::test]
async fn a_query_of_the_documents_never_silently_misses_the_claims_of_a_worker() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    create(&node.http, "q", "t").await;
    claim(&node.http, "t").await.ok();
    for query in [
        "--where size(running_tasks)>0",
        "--where tasks_lost==0",
        "--sort tasks_finished",
        "--select tasks_failed",
        "--count-by tasks_started",
    ] {
        assert!(cli(node, &format!("ls workers {query}")).await.failed(2).contains("`folkmoot worker ls --json`"));
    }
    assert!(cli(node, "watch workers --where tasks_started>0").await.failed(2).contains("worker ls --json"));
    assert_eq!(cli(node, "worker ls --json").await.json_lines()[0]["running_tasks"], json!(["t"]));

    let stored = node.http.get("/v1/docs/workers?where=doc.running_tasks%20!%3D%20null").await.ok();
    assert!(stored["warning"].as_str().unwrap().contains("lacks the tasks that it has claimed"), "{stored}");
    node.http.put("mine/a", json!({ "tasks_started": 1 })).await.ok();
    assert!(cli(node, "ls mine --where tasks_started>0").await.ok().contains('a'));
}

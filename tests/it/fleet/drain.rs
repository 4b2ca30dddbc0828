//! A drained worker gets no work on any path. Workers that claim tasks are listed, and removed after a long silence.

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http, Node, eventually};

pub(super) async fn cli(node: &Node, line: &str) -> Ended {
    node.cli(&line.split(' ').collect::<Vec<_>>()).await
}

async fn claim(http: &Http, worker: &str, host: Option<&str>, wait_ms: u64) -> Value {
    let body = json!({ "worker": worker, "host": host, "lease_ms": 600_000, "wait_ms": wait_ms });
    http.post("/v1/queues/q/claim", body).await.ok()
}

async fn status(http: &Http, worker: &str) -> Value {
    http.get(&format!("/v1/workers/{worker}")).await.json()["status"].clone()
}

#[tokio::test]
async fn a_drained_worker_gets_no_work_on_any_path_until_it_is_undrained() {
    let cluster = Cluster::voting(1).await;
    cluster[0].http.keep_workers_alive().await;
    let node = &cluster[0];
    for line in [
        "worker register w",
        "worker capacity set w cpus=8",
        "worker capacity place w old cpus=1",
        "task create t1 --queue q",
        "task create t2",
        "vm create a --cpus 1 --memory-mb 1",
        "vm create b --cpus 1 --memory-mb 1",
        "worker drain w",
    ] {
        cli(node, line).await.ok();
    }
    let run = cli(node, "vm run b --worker other --lease 10m").await;
    let migrate = format!("vm migrate b --token {} --to w", run.ok().trim());
    let paths = [
        ("task claim --queue q --worker w", 4),
        ("queue work q --worker w --until-empty -- true", 4),
        ("task claim t2 --worker w", 5),
        ("vm run a --worker w", 5),
        (&migrate, 5),
        ("worker capacity place w new cpus=1", 5),
    ];
    for (step, remedy) in [("heartbeat", "drain w --undo"), ("leave", "register w"), ("register", "drain w --undo")] {
        cli(node, &format!("worker {step} w")).await.ok();
        for (line, code) in paths {
            assert!(cli(node, line).await.failed(code).contains(&format!("worker {remedy}")), "{step}: {line}");
        }
    }
    cli(node, "worker capacity place w old cpus=1").await.ok();
    cli(node, "worker drain w --undo").await.ok();
    for (line, _) in paths {
        cli(node, line).await.ok();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_drain_reaches_a_waiting_claim_and_a_node_that_was_off() {
    let mut cluster = Cluster::voting(3).await;
    let waiting = cluster[1].http.clone();
    let waiting = tokio::spawn(async move { claim(&waiting, "w", None, 30_000).await });
    eventually("the worker", async || status(&cluster[0].http, "w").await, |it| it == "active").await;
    cli(&cluster[0], "task create known").await.ok();
    cluster.agree().await;
    cluster[2].stop().await;
    cli(&cluster[0], "worker drain w").await.ok();
    cli(&cluster[0], "task create first --queue q").await.ok();
    cluster.restart(2).await;
    let body = json!({ "worker": "w", "lease_ms": 60_000 });
    let ask = async || cluster[2].http.post("/v1/tasks/known/claim", body.clone()).await;
    eventually("the refusal", ask, |reply| {
        assert_ne!(reply.status, 200);
        reply.status == 409
    })
    .await;
    assert_eq!(claim(&cluster[0].http, "other", None, 5_000).await["task"]["id"], "first");
    cli(&cluster[0], "task create second --queue q").await.ok();
    cli(&cluster[0], "worker drain --undo w").await.ok();
    assert_eq!(waiting.await.unwrap()["task"]["id"], "second");
}

#[tokio::test]
async fn a_drain_waits_for_the_vms_of_a_host_and_the_tasks_of_its_workers() {
    let cluster = Cluster::voting(1).await;
    cluster[0].http.keep_workers_alive().await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    for line in ["task create t --queue q", "vm create a --cpus 1 --memory-mb 1"] {
        cli(node, line).await.ok();
    }
    let task = claim(http, "h-1", Some("h"), 0).await;
    assert!(cli(node, "worker ls").await.rows().contains("h-1\tactive\t1"));
    let run = cli(node, "vm run a --worker h --lease 10m").await;
    assert!(cli(node, "worker drain h --wait 0s").await.failed(10).contains("still has 1 task and 1 VM"));
    cli(node, "task create --queue q").await.ok();
    assert_eq!(claim(http, "h-2", Some("h"), 0).await["task"], Value::Null, "the worker has restarted");
    assert_eq!(status(http, "h-2").await, "draining");
    assert!(cli(node, "worker drain --undo h-2").await.failed(2).contains("worker drain h --undo`"));
    cli(node, &format!("task renew t --token {}", task["token"])).await.ok();
    cli(node, &format!("task complete t --token {}", task["token"])).await.ok();
    assert!(cli(node, "worker drain h --wait 0s").await.failed(10).contains("0 tasks and 1 VM"));
    let stop = format!("vm stop a --worker h --token {}", run.ok().trim());
    let (drained, stopped) = tokio::join!(cli(node, "worker drain --wait h"), cli(node, &stop));
    stopped.ok();
    assert!(drained.ok().contains("no work left"));
}

#[tokio::test]
async fn a_silent_automatic_worker_is_removed_unless_it_is_busy_drained_or_registered() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    cli(node, "task create --queue q").await.ok();
    for worker in ["busy", "drained", "registered", "silent"] {
        claim(http, worker, None, 0).await;
    }
    cli(node, "worker drain drained").await.ok();
    cli(node, "worker register registered").await.ok();
    claim(http, "youngest", None, 0).await;
    let assigned = cli(node, "worker assign").await.rows();
    assert!(assigned.contains("registered") && !assigned.contains("youngest"), "{assigned}");
    let schema = json!({ "fields": { "heartbeat": { "type": "lww", "ttl_ms": 50 } } });
    http.ask("PUT", "/v1/schemas/workers", &[], schema).await.ok();
    eventually("the removal", async || http.get("/v1/workers/youngest").await.status, |it| *it == 404).await;
    http.get("/v1/workers/silent").await.refused(404, "not-found");
    assert!(cli(node, "worker ls").await.rows().contains("drained\tsilent, drained"));
    claim(http, "silent", None, 0).await;
    for (worker, wanted) in
        [("busy", "active"), ("drained", "draining"), ("registered", "active"), ("silent", "active")]
    {
        assert_eq!(status(http, worker).await, wanted, "{worker}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_declared_capacity_and_a_drain_win_over_a_concurrent_claim() {
    let cluster = Cluster::voting(3).await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cli(&cluster[0], "worker register w --cpus 1").await.ok();
    cli(&cluster[0], "worker drain w").await.ok();
    claim(&cluster[1].http, "w", None, 0).await;
    assert_eq!(cluster[1].http.get("/v1/workers/w").await.ok()["automatic"], true);
    cluster.heal().await;
    cluster[1].http.shows("/v1/workers/w", |it| it["automatic"] == false && it["status"] == "draining").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_repeated_order_wins_over_an_earlier_one_from_the_other_side_of_a_partition() {
    let cluster = Cluster::voting(3).await;
    let run = async |node: usize, lines: &[&str]| {
        for line in lines {
            cli(&cluster[node], line).await.ok();
        }
    };
    run(0, &["worker register drained", "worker register gone"]).await;
    let orders = [
        "worker drain drained",
        "worker leave gone",
        "worker register registered --cpus 2 --label zone=eu",
        "worker update drained --cpus 2 --label zone=eu",
        "queue pause q",
        "queue set q --retention 2h",
    ];
    run(0, &orders).await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    let opposites = [
        "worker drain drained --undo",
        "worker register gone",
        "worker register registered --cpus 1 --label zone=us",
        "worker update drained --cpus 1 --label zone=us",
        "queue resume q",
        "queue set q --retention 1m",
    ];
    run(2, &opposites).await;
    run(0, &orders).await;
    cluster.heal().await;
    cluster.agree().await;
    let http = &cluster[2].http;
    assert_eq!([status(http, "drained").await, status(http, "gone").await], ["draining", "gone"]);
    for id in ["drained", "registered"] {
        let worker = http.get(&format!("/v1/workers/{id}")).await.ok();
        assert_eq!((&worker["capacity"], &worker["labels"]), (&json!({ "cpus": 2 }), &json!({ "zone": "eu" })), "{id}");
    }
    let queue = http.get("/v1/docs/queues/q").await.ok();
    assert_eq!((&queue["fields"]["paused"], &queue["fields"]["retention_ms"]), (&json!(true), &json!(7_200_000)));
}

#[tokio::test]
async fn a_drain_of_a_node_covers_the_workers_of_its_host_and_a_vm_without_a_lease() {
    let mut cluster = Cluster::empty().await;
    let mut launch = cluster.next("memory");
    launch.name = "ash".to_owned();
    cluster.launch(launch.with("--host-report=on")).await;
    let node = &cluster[0];
    eventually("the report", async || status(&node.http, "ash").await, |it| it == "active").await;
    for line in ["task create --queue q", "vm create a --cpus 1 --memory-mb 1", "vm run a --worker ash --lease 1s"] {
        cli(node, line).await.ok();
    }
    node.http.shows("/v1/vms/a", |vm| vm["host"].is_null()).await;
    assert!(cli(node, "worker drain ash --wait 0s").await.failed(10).contains("1 VM"));
    assert!(
        cli(node, "queue work q --worker named --until-empty -- true").await.failed(4).contains("drain ash --undo")
    );
}

#[tokio::test]
async fn a_drain_of_a_host_covers_a_worker_that_claims_by_id() {
    let cluster = Cluster::voting(1).await;
    cluster[0].http.keep_workers_alive().await;
    let node = &cluster[0];
    let host = folkmoot_contract::host_name().unwrap();
    for line in ["task create first", "task create second", "task claim first --worker w --lease 10m"] {
        cli(node, line).await.ok();
    }
    assert_eq!(node.http.get("/v1/workers/w").await.ok()["host"], host);
    assert!(cli(node, &format!("worker drain {host} --wait 0s")).await.failed(10).contains("still has 1 task"));
    assert!(cli(node, "task claim second --worker w").await.failed(5).contains("is drained"));
}

//! The metrics say which queue is backed up, and how long its tasks wait and run.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, eventually};

const PAUSE: Duration = Duration::from_millis(300);

async fn claim(http: &Http, id: &str) -> Value {
    let asked = json!({ "worker": "ash", "lease_ms": 600_000 });
    http.ask_voters("POST", &format!("/v1/tasks/{id}/claim"), asked).await.ok()
}

async fn sum(cluster: &Cluster, name: &str) -> f64 {
    let mut sum = 0.0;
    for node in cluster.running() {
        sum += node.http.metric_where(name, r#"queue="q""#).await;
    }
    sum
}

#[tokio::test]
async fn each_queue_has_its_own_series_and_its_name_stays_text() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let odd = r#"a"} 9 {b\ policy="#;
    for (id, queue) in [("t1", "training"), ("t2", "training"), ("t3", odd)] {
        node.cli(&["task", "create", id, "--queue", queue]).await.ok();
    }
    node.cli(&["task", "create", "t4", "--queue", "later", "--after", "t1"]).await.ok();
    tokio::time::sleep(PAUSE).await;
    let of = async |name: &str, labels: &str| node.http.metric_where(name, labels).await;
    assert_eq!(of("folkmoot_queue_tasks", r#"{queue="training",state="pending"}"#).await, 2.0);
    assert_eq!(of("folkmoot_queue_tasks", r#"{queue="a\"} 9 {b\\ policy=",state="pending"}"#).await, 1.0);
    assert_eq!(of("folkmoot_queue_depth", r#"{state="pending"}"#).await, 4.0);
    assert_eq!(of("folkmoot_queue_blocked_tasks", "later").await, 1.0);
    assert_eq!(of("folkmoot_queue_oldest_ready_seconds", "later").await, 0.0);
    assert!(of("folkmoot_queue_oldest_ready_seconds", "training").await > 0.0);

    for (collections, sees_queues) in [("services,workers", false), ("services,workers,tasks", true)] {
        let created =
            node.cli(&["token", "create", "t", "--role", "read", "--collections", collections, "--bearer"]).await;
        let bearer = format!("Bearer {}", created.ok().trim());
        let text = node.http.open("/metrics", &[("authorization", &bearer)]).await.text().await.unwrap();
        assert_eq!([text.contains("training"), text.contains("} 9 {b")], [sees_queues; 2], "{text}");
        assert!(text.contains(r#"folkmoot_queue_depth{state="pending"} 4"#), "{text}");
    }
}

#[tokio::test]
async fn the_sum_over_all_nodes_has_each_wait_and_each_run_once() {
    let cluster = Cluster::voting(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| &cluster[node].http);
    let start = Instant::now();
    for id in ["moved", "returned"] {
        cluster[0].cli(&["task", "create", id, "--queue", "q"]).await.ok();
    }
    cluster.agree().await;
    tokio::time::sleep(PAUSE).await;
    a.post("/v1/chaos/clock", json!({ "offset_ms": -3_600_000 })).await.ok();
    let token = claim(a, "moved").await["token"].clone();
    cluster.agree().await;
    tokio::time::sleep(PAUSE).await;
    // The worker reports at a node with another clock, and then repeats its report.
    for http in [b, b, c] {
        http.ask_voters("POST", "/v1/tasks/moved/complete", json!({ "token": token })).await.ok();
        cluster.agree().await;
    }
    let token = claim(c, "returned").await["token"].clone();
    c.ask_voters("DELETE", "/v1/tasks/returned/claim", json!({ "token": token })).await.ok();
    cluster.agree().await;

    assert_eq!(sum(&cluster, "folkmoot_queue_wait_seconds_count").await, 2.0);
    assert_eq!(sum(&cluster, "folkmoot_queue_run_seconds_count").await, 1.0);
    let waited = sum(&cluster, "folkmoot_queue_wait_seconds_sum").await;
    let ran = sum(&cluster, "folkmoot_queue_run_seconds_sum").await;
    assert!(waited > 0.0 && ran > 0.0 && ran < start.elapsed().as_secs_f64(), "{waited} and {ran}");
}

#[tokio::test]
#[ignore = "slow: waits until the node hands out offline tasks"]
async fn an_offline_attempt_counts_once_although_the_voters_settle_it_later() {
    let cluster = Cluster::voting(3).await;
    cluster[0].cli(&["task", "create", "t", "--queue", "q", "--offline"]).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[2].without_quorum().await;
    let post = async |action: &str, body: Value| {
        cluster[2].http.ask("POST", &format!("/v1/tasks/t/{action}"), &[("folkmoot-provisional", "allow")], body).await
    };
    let claim = async || post("claim", json!({ "worker": "ash", "lease_ms": 600_000 })).await;
    eventually("an offline claim", claim, |reply| reply.status == 200).await;
    post("complete", json!({ "token": 0 })).await.ok();
    cluster.heal().await;
    cluster[0].http.shows("/v1/tasks/t", |task| task["state"] == "done" && task["provisional"] == false).await;
    cluster.agree().await;
    assert_eq!(sum(&cluster, "folkmoot_queue_wait_seconds_count").await, 1.0);
    assert_eq!(sum(&cluster, "folkmoot_queue_run_seconds_count").await, 1.0);
}

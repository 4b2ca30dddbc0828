//! Finished tasks are deleted after the retention of their queue. Failed tasks are listed and retried together.

use futures::future::join_all;
use serde_json::{Value, json};

use super::drain::cli;
use crate::harness::{Cluster, Http, Reply, eventually};

pub async fn create(http: &Http, queue: &str, id: &str) {
    http.post(&format!("/v1/tasks/{id}"), json!({ "queue": queue, "max_attempts": 1 })).await.ok();
}

pub async fn claim(http: &Http, id: &str) -> Reply {
    http.post(&format!("/v1/tasks/{id}/claim"), json!({ "worker": "w", "lease_ms": 600_000 })).await
}

/// Returns the fencing token.
pub async fn finish(http: &Http, id: &str, error: Option<&str>) -> u64 {
    let token = claim(http, id).await.ok()["token"].as_u64().unwrap();
    let (verb, report) = match error {
        Some(error) => ("fail", json!({ "token": token, "error": error })),
        None => ("complete", json!({ "token": token, "result": 7 })),
    };
    http.post(&format!("/v1/tasks/{id}/{verb}"), report).await.ok();
    token
}

pub async fn only_these_stay(http: &Http, ids: &[&str]) {
    let list = async || http.list("tasks").await.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    eventually("the deletions", list, |listed| listed == ids).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_finished_tasks_are_deleted_and_their_ids_can_be_used_again() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    for id in ["cancelled", "done", "failed", "held", "pending"] {
        create(http, "q", id).await;
    }
    create(http, "other", "other").await;
    finish(http, "other", None).await;
    claim(http, "held").await.ok();
    let tokens =
        [("failed", finish(http, "failed", Some("no disk")).await), ("done", finish(http, "done", None).await)];
    http.ask("PUT", "/v1/tasks/done/agents/ada", &[], json!({})).await.ok();
    cli(node, "task cancel cancelled").await.ok();
    cli(node, "queue set q --retention 0s").await.failed(2);
    assert!(cli(node, "queue set q --retention 1s").await.failed(2).contains("delete 2 finished tasks"));
    assert!(cli(node, "queue set q --retention 1s --force").await.ok().contains("for 1s, and failed tasks for 7d"));
    only_these_stay(http, &["failed", "held", "other", "pending"]).await;
    cli(node, "queue set q --failed-retention 1s").await.ok();
    only_these_stay(http, &["held", "other", "pending"]).await;

    // The refused request copies the old decisions into the new document. A voter removes them.
    create(http, "other", "cancelled").await;
    assert!(cli(node, "task retry cancelled").await.failed(5).contains("is pending"));
    eventually("a clean document", async || http.fields("tasks/cancelled").await, |it| it["state"].is_null()).await;
    for (id, old) in tokens {
        create(http, "other", id).await;
        let new = claim(http, id).await.ok();
        assert_eq!(json!(["attempt", "result", "error"].map(|field| &new["task"][field])), json!([1, null, null]));
        assert!(new["token"].as_u64() > Some(old), "{new}");
        http.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": old })).await.refused(409, "not-holder");
        http.post(&format!("/v1/tasks/{id}/fail"), json!({ "token": new["token"], "error": "x" })).await.ok();
        cli(node, &format!("task retry {id}")).await.ok();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_was_cut_off_neither_revives_nor_reruns_a_deleted_task() {
    let cluster = Cluster::voting(3).await;
    // The first voter is absent, so another one has to delete.
    let mut order = [0, 1, 2];
    order.sort_by_key(|index| cluster[*index].id());
    let absent = &cluster[order[0]].http;
    let http = &cluster[order[1]].http;
    create(http, "q", "done").await;
    create(http, "q", "failed").await;
    finish(http, "failed", Some("no disk")).await;
    cluster.agree().await;
    cluster.partition(&[&order[..1], &order[1..]]).await;
    create(http, "q", "twice").await;
    finish(http, "twice", None).await;
    create(absent, "q", "twice").await;
    finish(http, "done", None).await;
    cli(&cluster[order[1]], "queue set q --retention 1s --failed-retention 1s --force").await.ok();
    only_these_stay(http, &[]).await;
    absent.post("/v1/tasks/done/progress", json!({ "progress": 1 })).await.ok();
    cluster.heal().await;
    let revive = async || {
        let (claim, retry) = tokio::join!(claim(absent, "done"), absent.post("/v1/tasks/failed/retry", Value::Null));
        assert!(claim.status != 200 && retry.status != 200, "{claim:?} {retry:?}");
        claim.status == 404 && retry.status == 404
    };
    eventually("the catch-up", revive, |are_gone| *are_gone).await;
    let refusal = async || claim(absent, "twice").await.status;
    eventually("the refusal of the second copy", refusal, |status| [404, 409].contains(status)).await;
    cluster.agree().await;
    only_these_stay(http, &[]).await;
}

#[tokio::test]
async fn the_failed_tasks_of_a_queue_are_listed_and_retried_together() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    // One request retries 256 tasks.
    let ids: Vec<_> = (0..270).map(|n| format!("t{n:03}")).collect();
    let fail = async |id: &String| {
        create(http, if id == "t101" { "other" } else { "q" }, id).await;
        finish(http, id, (id != "t102").then_some("no disk")).await;
    };
    for ids in ids.chunks(30) {
        join_all(ids.iter().map(&fail)).await;
    }
    for (query, wanted, next) in [
        ("prefix=t10&limit=3", vec!["t100", "t101", "t102"], Some("t102")),
        ("prefix=t10&after=t107&limit=2", vec!["t108", "t109"], None),
        ("queue=q&state=failed&after=t099&limit=2", vec!["t100", "t103"], Some("t103")),
    ] {
        let page = http.get(&format!("/v1/tasks?{query}")).await.ok();
        let listed: Vec<_> =
            page["items"].as_array().unwrap().iter().map(|task| task["id"].as_str().unwrap()).collect();
        assert_eq!((listed, page["next"].as_str()), (wanted, next), "{query}");
    }
    assert_eq!(cli(node, "task ls --queue q --state failed").await.rows().lines().count(), 268);
    assert!(http.get("/v1/queues/q").await.ok()["waiting_ms"].is_null());
    assert_eq!(cli(node, "task retry --queue q").await.ok().trim(), "retried 268 failed tasks of queue q");
    assert!(http.get("/v1/queues/q").await.ok()["waiting_ms"].is_u64());
    cli(node, "task retry --queue typo").await.failed(4);
    let queues = cli(node, "queue ls").await.rows();
    assert_eq!(queues, "other\t1 failed\t1d, failed 7d\toff\nq\t1 done, 268 pending\t1d, failed 7d\toff\n");
}

//! The decisions about a deleted task, VM, job or capacity do not apply to the next one with its name.

use std::time::Instant;

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Reply, eventually};

async fn claim(http: &Http, id: &str) -> Reply {
    http.post(&format!("/v1/tasks/{id}/claim"), json!({ "worker": "ash", "lease_ms": 600_000 })).await
}

async fn complete(http: &Http, id: &str, claim: &Value) -> Reply {
    http.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": claim["token"], "result": "old" })).await
}

async fn create(http: &Http, id: &str, payload: &str) {
    http.post(&format!("/v1/tasks/{id}"), json!({ "payload": payload })).await.ok();
}

/// Claims the task, checks that it is the new one in its first attempt, and returns its fencing token.
async fn claim_new(http: &Http, id: &str) -> u64 {
    let token = claim(http, id).await.ok()["token"].as_u64().unwrap();
    let task = http.get(&format!("/v1/tasks/{id}")).await.ok();
    assert_eq!(json!([task["payload"], task["attempt"], task["result"]]), json!(["new", 1, null]), "{task}");
    token
}

/// Cuts off the last of three nodes, and waits until it knows that.
async fn cut_off_last(cluster: &Cluster) -> &Http {
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    let http = &cluster[2].http;
    let read = async || http.get("/v1/locks/probe").await.json().to_string();
    eventually("the loss of the quorum", read, |answer| answer.contains("no-quorum")).await;
    http
}

#[tokio::test]
async fn a_task_is_not_deleted_without_a_quorum() {
    let cluster = Cluster::voting(3).await;
    let majority = &cluster[0].http;
    create(majority, "t", "old").await;
    let cut_off = cut_off_last(&cluster).await;
    let old = claim(majority, "t").await.ok();
    complete(majority, "t", &old).await.ok();
    assert!(cut_off.delete("tasks/t").await.refused(503, "no-quorum").contains("tasks/t was not deleted"));
    cluster.heal().await;
    cluster.agree().await;
    cut_off.delete("tasks/t").await.ok();
    create(cut_off, "t", "new").await;
    assert!(claim_new(cut_off, "t").await > old["token"].as_u64().unwrap());
}

#[tokio::test]
async fn a_task_that_is_deleted_while_a_worker_claims_or_ends_it_leaves_nothing() {
    let cluster = Cluster::voting(3).await;
    let worker = &cluster[0].http;
    let operator = &cluster[1].http;
    for round in 0..10 {
        let id = &format!("t{round}");
        create(operator, id, "old").await;
        cluster.agree().await;
        let early = if round % 2 == 0 { Some(claim(worker, id).await.ok()) } else { None };
        let work = async {
            let claim = if let Some(claim) = early { claim } else { claim(worker, id).await.json() };
            complete(worker, id, &claim).await;
        };
        let document = format!("tasks/{id}");
        tokio::join!(work, operator.delete(&document)).1.ok();
        create(operator, id, "new").await;
        claim_new(operator, id).await;
    }
}

#[tokio::test]
async fn a_node_that_returns_does_not_hand_out_a_deleted_task_in_place_of_the_new_one() {
    let cluster = Cluster::voting(3).await;
    let majority = &cluster[0].http;
    create(majority, "t", "old").await;
    let cut_off = cut_off_last(&cluster).await;
    majority.delete("tasks/t").await.ok();
    create(majority, "t", "new").await;
    majority.shows("/v1/docs/tasks/t", |task| task["fields"]["expired"].is_null()).await;
    // Much data makes the catch-up slower than a claim.
    for n in 0..20 {
        majority.put(&format!("things/{n}"), json!({ "text": "x".repeat(200_000) })).await.ok();
    }
    let first_claim = async {
        let deadline = Instant::now() + LIMIT;
        // No pause, because the claim must reach the voters before the node has caught up.
        loop {
            let reply = claim(cut_off, "t").await;
            if reply.status == 200 || Instant::now() > deadline {
                return reply.ok();
            }
        }
    };
    let (claim, ()) = tokio::join!(first_claim, cluster.heal());
    assert_eq!(claim["task"]["payload"], "new", "{claim}");
}

#[tokio::test]
async fn a_task_that_both_sides_have_created_does_not_run_again_after_its_deletion() {
    let cluster = Cluster::voting(3).await;
    let majority = &cluster[0].http;
    let cut_off = cut_off_last(&cluster).await;
    create(majority, "t", "old").await;
    complete(majority, "t", &claim(majority, "t").await.ok()).await.ok();
    create(cut_off, "t", "old").await;
    majority.delete("tasks/t").await.ok();
    cluster.heal().await;
    cluster.agree().await;
    assert!(claim(majority, "t").await.json()["token"].is_null());
    assert_eq!(majority.get("/v1/tasks/t").await.ok()["state"], "done");
}

#[tokio::test]
async fn a_task_is_new_although_the_clock_of_its_creator_is_behind_or_a_put_creates_it() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    for node in 0..2 {
        let http = &cluster[node].http;
        let id = &format!("t{node}");
        let document = &format!("tasks/{id}");
        // The old task comes from a clock in the year 2100, so each clock here is behind its deletion.
        http.put(document, json!({ "payload": "old", "created_ms": 4_102_444_800_000_u64 })).await.ok();
        complete(http, id, &claim(http, id).await.ok()).await.ok();
        http.delete(document).await.ok();
        create(http, id, "new").await;
        claim_new(http, id).await;
        http.delete(document).await.ok();
        http.put(document, json!({ "payload": "new" })).await.ok();
        claim_new(http, id).await;
    }
}

#[tokio::test]
async fn a_task_that_a_plain_write_creates_without_a_quorum_is_new() {
    let cluster = Cluster::voting(3).await;
    let majority = &cluster[0].http;
    let ids = ["put", "put-twice", "merged", "patched", "edited"];
    for id in ids {
        create(majority, id, "old").await;
        complete(majority, id, &claim(majority, id).await.ok()).await.ok();
        majority.delete(&format!("tasks/{id}")).await.ok();
    }
    let cut_off = cut_off_last(&cluster).await;
    let fields = json!({ "payload": "new" });
    for id in ["put", "put-twice", "put-twice"] {
        cut_off.put(&format!("tasks/{id}"), fields.clone()).await.ok();
    }
    let merge_patch = [("content-type", "application/merge-patch+json")];
    cut_off.ask("PATCH", "/v1/docs/tasks/merged?upsert=true", &merge_patch, fields).await.ok();
    let json_patch = [("content-type", "application/json-patch+json")];
    let steps = json!([{ "op": "add", "path": "/payload", "value": "new" }]);
    cut_off.ask("PATCH", "/v1/docs/tasks/patched?upsert=true", &json_patch, steps).await.ok();
    cut_off.ops("tasks/edited", json!([{ "field": "payload", "set": "new" }])).await.ok();
    cluster.heal().await;
    cluster.agree().await;
    for id in ids {
        claim_new(majority, id).await;
    }
}

#[tokio::test]
async fn a_refused_deletion_cancels_nothing_and_an_import_undoes_a_deletion() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &node.http;
    create(http, "t", "new").await;
    let delete_if = async |tag: &str| http.ask("DELETE", "/v1/docs/tasks/t", &[("if-match", tag)], Value::Null).await;
    delete_if("\"0000000000000000\"").await.refused(412, "precondition-failed");
    assert_eq!(http.get("/v1/tasks/t").await.ok()["state"], "pending");
    let backup = cluster.dir().join("tasks.jsonl");
    std::fs::write(&backup, node.cli(&["export", "tasks"]).await.ok()).unwrap();
    delete_if(http.get("/v1/docs/tasks/t").await.header("etag")).await.ok();
    node.cli(&["import", backup.to_str().unwrap()]).await.ok();
    claim_new(http, "t").await;
}

#[tokio::test]
async fn a_vm_that_is_created_again_without_a_quorum_has_none_of_the_old_orders() {
    let cluster = Cluster::voting(3).await;
    let majority = &cluster[0].http;
    let run = |worker: &str| json!({ "worker": worker, "lease_ms": 600_000, "supervisor": true });
    for id in ["7", "8"] {
        majority.post(&format!("/v1/vms/{id}"), json!({ "cpus": 1, "memory_mb": 1, "failover": "manual" })).await.ok();
    }
    let token = majority.post("/v1/vms/7/run", run("ash")).await.ok()["token"].as_u64().unwrap();
    let report = json!({ "worker": "ash", "token": token, "supervisor": true });
    majority.ask("DELETE", "/v1/vms/7/run", &[], report).await.ok();
    cluster[0].cli(&["vm", "stop", "7"]).await.ok();
    majority.delete("vms/7").await.ok();

    let cut_off = cut_off_last(&cluster).await;
    cut_off.post("/v1/vms/7", json!({ "cpus": 1, "memory_mb": 1 })).await.ok();
    let refused = cut_off.delete("vms/8").await;
    cluster.heal().await;
    cluster.agree().await;
    assert!(cut_off.post("/v1/vms/7/run", run("oak")).await.ok()["token"].as_u64().unwrap() > token);
    assert_eq!(cut_off.get("/v1/vms/7").await.ok()["failover"], "auto");
    refused.refused(503, "no-quorum");
}

#[tokio::test]
async fn the_runs_of_a_job_and_the_limits_of_a_capacity_end_with_their_documents() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &node.http;
    for _ in 0..2 {
        let job = node.cli(&["lock", "run", "j", "--once", "1", "--", "echo", "it runs"]).await;
        assert!(job.ok().contains("it runs"));
        http.delete("locks/j").await.ok();
    }
    node.cli(&["worker", "capacity", "set", "ash", "cpus=8"]).await.ok();
    node.cli(&["worker", "capacity", "place", "ash", "things/a", "cpus=6"]).await.ok();
    http.delete("capacity/ash").await.ok();
    node.cli(&["worker", "capacity", "set", "ash", "cpus=2"]).await.ok();
    node.cli(&["worker", "capacity", "place", "ash", "things/b", "cpus=3"]).await.failed(5);
    node.cli(&["worker", "capacity", "place", "ash", "things/b", "cpus=2"]).await.ok();
}

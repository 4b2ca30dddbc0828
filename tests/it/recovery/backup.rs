//! `export` and `import`: a backup is restored in a new cluster, and in the cluster that it came from.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http, Node, run_with_input};

const LIMIT: Duration = Duration::from_secs(30);

async fn at(node: &Node, args: &[&str], input: &str) -> Ended {
    run_with_input(args, &[("FOLKMOOT_API", &node.ready.api)], input, LIMIT).await
}

async fn post(http: &Http, path: &str, body: Value) -> Value {
    http.ask("POST", path, &[], body).await.ok()
}

async fn upsert(http: &Http, document: &str, patch: Value) {
    let media = [("content-type", "application/merge-patch+json")];
    http.ask("PATCH", &format!("/v1/docs/{document}?upsert=true"), &media, patch).await.ok();
}

/// A node that founds its own cluster.
async fn stranger(cluster: &mut Cluster) -> usize {
    let mut other = cluster.next("sled");
    other.join.clear();
    cluster.launch(other).await
}

const SCHEMA: &str = r#"{ "fields": {
    "hits": { "type": "gcounter" }, "left": { "type": "pncounter" }, "tags": { "type": "gset" }, "best": { "type": "max" },
    "least": { "type": "min" }, "first": { "type": "fww" }, "text": { "type": "text" }, "tree": { "type": "json" },
    "many": { "type": "mv" }, "on": { "type": "flag" }, "sizes": { "type": "map", "inner": "max" }, "owner": { "type": "quorum" }
} }"#;

/// A value for every field, except the one that a quorum decides.
fn thing(n: i64) -> Value {
    json!({
        "hits": n, "left": -n, "tags": ["a", "b"], "best": n, "least": -n, "first": "ada", "text": format!("{n} ü\n"),
        "tree": { "a": [1, { "b": null }] }, "many": ["x", "y"], "on": true, "sizes": { "root": n }, "plain": "last",
    })
}

/// Writes a document of each kind that a quorum decides about. Returns the token of its running VM.
async fn fill(http: &Http) -> u64 {
    http.ask("PUT", "/v1/schemas/things", &[], serde_json::from_str(SCHEMA).unwrap()).await.ok();
    http.put("things/a", thing(5)).await.ok();
    let decided = http.ask("PATCH", "/v1/docs/things/a?durability=quorum", &[], json!({ "owner": { "at": 1 } })).await;
    decided.ok();
    for task in ["claimed", "done", "failed", "new"] {
        post(http, &format!("/v1/tasks/{task}"), json!({ "payload": task, "max_attempts": 1 })).await;
    }
    for task in ["claimed", "done", "failed"] {
        let claim = json!({ "worker": "ash", "lease_ms": 600_000 });
        let token = post(http, &format!("/v1/tasks/{task}/claim"), claim).await["token"].clone();
        match task {
            "done" => post(http, "/v1/tasks/done/complete", json!({ "token": token, "result": [1] })).await,
            "failed" => post(http, "/v1/tasks/failed/fail", json!({ "token": token, "error": "no disk" })).await,
            _ => Value::Null,
        };
    }
    post(http, "/v1/vms/7", json!({ "cpus": 1, "memory_mb": 64 })).await;
    post(http, "/v1/vms/7/run", json!({ "worker": "ash", "lease_ms": 600_000 })).await["token"].as_u64().unwrap()
}

async fn states(http: &Http) -> Vec<String> {
    let tasks = http.get("/v1/tasks").await.ok();
    tasks["items"].as_array().unwrap().iter().map(|task| task["state"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_backup_restores_documents_and_quorum_fields_in_a_new_cluster() {
    let mut cluster = Cluster::start(1).await;
    fill(&cluster[0].http).await;
    cluster[0].http.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 512 })).await.ok();
    let exported = at(&cluster[0], &["export"], "").await;
    // The schema comes last, one line is not a document, and one document is from before its schema.
    let mut lines: Vec<&str> = exported.ok().lines().rev().collect();
    assert!(lines.last().unwrap().contains("\"schemas\""), "{lines:?}");
    lines.insert(2, "{ \"collection\": \"things\", \"id\":");
    lines.insert(3, r#"{"collection":"things","id":"bad","fields":{"hits":"many"}}"#);
    let other = stranger(&mut cluster).await;
    let imported = at(&cluster[other], &["import", "-", "--json"], &lines.join("\n")).await;
    let said = imported.failed(2);
    assert!(said.contains("line 3: it is not a document"), "{said}");
    let summary: Value = serde_json::from_str(&imported.stdout).unwrap();
    assert_eq!((&summary["documents"], &summary["refused"]), (&json!(lines.len() - 1), &json!(1)), "{summary}");
    assert_eq!(summary["kept"], json!([]));

    let http = &cluster[other].http;
    assert_eq!(http.fields("things/bad").await, json!({ "hits": "many" }));
    let mut whole = thing(5);
    whole["owner"] = json!({ "at": 1 });
    assert_eq!(http.fields("things/a").await, whole);
    http.incr("things/a", "hits", 2).await.ok();
    assert_eq!(http.fields("things/a").await["hits"], 7, "it is a counter, because its schema was written first");
    assert_eq!(states(http).await, ["pending", "done", "failed", "pending"]);
    let done = http.get("/v1/tasks/done").await.ok();
    assert_eq!((&done["result"], &done["worker"]), (&json!([1]), &json!("ash")));
    let vm = http.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["power"], &vm["host"], &vm["running_on"]), (&json!("stopped"), &Value::Null, &json!([])));
    assert_eq!(http.get("/v1/locks/vms/7").await.ok()["holder"], Value::Null);
    assert_eq!(http.get("/v1/capacity/ash").await.ok()["limits"], json!({ "memory_mb": 512 }));
    post(http, "/v1/vms/7/run", json!({ "worker": "oak", "lease_ms": 1_000 })).await;
    post(http, "/v1/tasks/claimed/claim", json!({ "worker": "oak", "lease_ms": 1_000 })).await;
}

#[tokio::test]
async fn an_imported_vm_keeps_its_manual_failover_its_worker_and_its_order_to_stay_stopped() {
    let mut cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let run = |worker: &str| json!({ "worker": worker, "lease_ms": 600_000 });
    post(http, "/v1/vms/db", json!({ "cpus": 1, "memory_mb": 1, "failover": "manual" })).await;
    post(http, "/v1/vms/db/run", run("ash")).await;
    post(http, "/v1/vms/off", json!({ "cpus": 1, "memory_mb": 1 })).await;
    at(&cluster[0], &["vm", "stop", "off"], "").await.ok();
    let exported = at(&cluster[0], &["export", "vms"], "").await;
    let other = stranger(&mut cluster).await;
    for _ in 0..2 {
        let imported = at(&cluster[other], &["import", "-", "--json"], exported.ok()).await;
        assert_eq!(imported.json()["kept"], json!([]));
    }
    let http = &cluster[other].http;
    assert!(http.post("/v1/vms/db/run", run("oak")).await.refused(423, "held").contains("only `ash` may start it"));
    post(http, "/v1/vms/db/run", run("ash")).await;
    assert_eq!(http.get("/v1/vms/off").await.ok()["keep_stopped"], true);
}

#[tokio::test]
async fn a_removed_task_leaves_nothing_to_the_next_one_with_its_id_but_returns_whole_from_an_export() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    fill(http).await;
    let exported = at(&cluster[0], &["export", "tasks/done", "tasks/failed"], "").await;
    at(&cluster[0], &["rm", "tasks/done"], "").await.ok();
    at(&cluster[0], &["rm", "tasks/failed"], "").await.ok();
    at(&cluster[0], &["import", "-"], exported.ok()).await.ok();
    assert_eq!(states(http).await, ["claimed", "done", "failed", "pending"]);
    assert_eq!(http.get("/v1/tasks/done").await.ok()["result"], json!([1]));
    at(&cluster[0], &["task", "retry", "failed"], "").await.ok();
    at(&cluster[0], &["task", "cancel", "failed"], "").await.ok();

    for id in ["claimed", "done", "failed"] {
        http.delete(&format!("tasks/{id}")).await.ok();
        post(http, &format!("/v1/tasks/{id}"), json!({ "payload": "again" })).await;
        post(http, &format!("/v1/tasks/{id}/claim"), json!({ "worker": "oak", "lease_ms": 600_000 })).await;
        let task = http.get(&format!("/v1/tasks/{id}")).await.ok();
        assert_eq!(json!([task["state"], task["attempt"], task["result"]]), json!(["claimed", 1, null]));
    }
}

#[tokio::test]
async fn an_imported_document_shares_no_quorum_field_with_an_earlier_or_later_one() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let schema = json!({ "fields": { "host": { "type": "quorum" }, "rack": { "type": "quorum" } } });
    http.ask("PUT", "/v1/schemas/machines", &[], schema).await.ok();
    http.put("machines/7", json!({})).await.ok();
    http.ask("PATCH", "/v1/docs/machines/7?durability=quorum", &[], json!({ "host": "oak", "rack": 1 })).await.ok();
    let read = async || http.get("/v1/docs/machines/7?consistency=quorum").await.ok()["fields"].take();

    http.delete("machines/7").await.ok();
    let backup = json!({ "collection": "machines", "id": "7", "fields": { "host": "ash" } });
    at(&cluster[0], &["import", "-"], &backup.to_string()).await.ok();
    assert_eq!(read().await, json!({ "host": "ash" }));

    http.delete("machines/7").await.ok();
    http.put("machines/7", json!({ "cores": 4 })).await.ok();
    assert_eq!(read().await, json!({ "cores": 4 }));
}

#[tokio::test]
async fn an_import_keeps_vms_running_and_completed_tasks_done() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let token = fill(http).await;
    let exported = at(&cluster[0], &["export", "vms", "things", "tasks", "schemas"], "").await;
    // Changes since the export: a counter grew, a VM was resized, a task was completed.
    http.incr("things/a", "hits", 3).await.ok();
    http.ask("PATCH", "/v1/docs/vms/7", &[], json!({ "size": { "cpus": 9, "memory_mb": 9 } })).await.ok();
    let claimed = http.get("/v1/locks/tasks/claimed").await.ok()["token"].clone();
    post(http, "/v1/tasks/claimed/complete", json!({ "token": claimed })).await;
    for _ in 0..2 {
        let imported = at(&cluster[0], &["import", "-"], exported.ok()).await;
        imported.ok();
        assert!(imported.stderr.contains("things/a was written, but keeps its current hits"), "{imported:?}");
        let vm = http.get("/v1/vms/7").await.ok();
        assert_eq!((&vm["power"], &vm["host"], &vm["running_on"]), (&json!("running"), &json!("ash"), &json!(["ash"])));
        assert_eq!(vm["size"], json!({ "cpus": 1, "memory_mb": 64 }), "the size is restored while the VM runs");
        assert_eq!(http.fields("things/a").await["hits"], 8);
        assert_eq!(states(http).await, ["done", "done", "failed", "pending"], "completed tasks do not start again");
    }
    http.ask("PUT", "/v1/vms/7/run", &[], json!({ "token": token })).await.ok();
}

/// Each document is larger than one request or one transaction, or has values from before a type was declared.
#[tokio::test]
#[ignore = "slow"]
async fn large_documents_and_values_of_the_wrong_type_are_restored() {
    let mut cluster = Cluster::busy().await;
    cluster.add("sled").await;
    let http = &cluster[0].http;
    let schema = json!({ "fields": { "seen": { "type": "gset" }, "tags": { "type": "orset" } } });
    http.ask("PUT", "/v1/schemas/big", &[], schema.clone()).await.ok();
    for n in 0..10 {
        let fields = (n * 150..(n + 1) * 150).map(|n| (format!("f{n}"), json!(n))).collect::<serde_json::Map<_, _>>();
        upsert(http, "big/fields", fields.into()).await;
        upsert(http, "big/text", json!({ format!("t{n}"): "x".repeat(1_000_000) })).await;
    }
    for n in 0..14 {
        let keys = (n * 5_000..(n + 1) * 5_000).map(|n| (format!("k{n}"), json!(n))).collect::<serde_json::Map<_, _>>();
        upsert(http, "big/keys", json!({ "map": keys })).await;
    }
    let elements = |from: usize, to: usize| (from..to).map(|n| json!(format!("e{n}"))).collect::<Vec<_>>();
    http.put("big/set", json!({ "tags": elements(0, 60_000), "seen": [1, 2] })).await.ok();
    let more: Vec<_> = elements(60_000, 61_000).into_iter().map(|e| json!({ "field": "tags", "add": e })).collect();
    for _ in 0..6 {
        http.ops("big/set", json!(more)).await.ok();
    }
    http.put("later/1", json!({ "attempts": "three", "owner": "ada" })).await.ok();
    http.ask("PUT", "/v1/schemas/later", &[], json!({ "fields": { "attempts": { "type": "pncounter" } } })).await.ok();

    let exported = at(&cluster[0], &["export"], "").await;
    let other = stranger(&mut cluster).await;
    let there = &cluster[other].http;
    there.ask("PUT", "/v1/schemas/big", &[], schema).await.ok();
    there.put("big/set", json!({ "seen": [2, 3] })).await.ok();
    let imported = at(&cluster[other], &["import", "-"], exported.ok()).await;
    imported.ok();
    for document in ["big/fields", "big/text", "big/keys", "later/1"] {
        let here = cluster[0].http.fields(document).await;
        let there = there.fields(document).await;
        assert!(here == there, "{document} differs");
    }
    let set = there.fields("big/set").await;
    assert_eq!((set["tags"].as_array().unwrap().len(), &set["seen"]), (61_000, &json!([1, 2, 3])));

    // serde_json uses this key internally. The node must still treat it as an ordinary key.
    let key = "$serde_json::private::RawValue";
    let odd = json!({ "alone": { key: "[1,2]" }, "first": { key: "1", "b": 2 }, "last": [{ "$a": 1, key: "1" }] });
    cluster[0].http.put("odd/1", odd.clone()).await.ok();
    let exported = at(&cluster[0], &["export", "odd"], "").await;
    at(&cluster[other], &["import", "-"], exported.ok()).await.ok();
    assert_eq!((cluster[0].http.fields("odd/1").await, there.fields("odd/1").await), (odd.clone(), odd));

    let rounded = r#"{"collection":"n","id":"1","fields":{"n":12345678901234567890123}}"#;
    let refused = at(&cluster[other], &["import", "-"], rounded).await;
    assert!(refused.failed(2).contains("line 1: `fields.n`"), "{refused:?}");
}

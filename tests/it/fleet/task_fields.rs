//! No plain write, import or restore changes the attempts of a task, or whether it is an offline task.

use serde_json::{Value, json};

use super::drain::cli;
use super::prerequisites::{backup, limited_bearer};
use super::retention::{claim, create, finish};
use crate::harness::{Cluster, Http};

const JSON_PATCH: (&str, &str) = ("content-type", "application/json-patch+json");

async fn task(http: &Http, id: &str) -> Value {
    http.get(&format!("/v1/tasks/{id}")).await.ok()
}

fn outcomes(task: &Value) -> Value {
    task["attempts"].as_array().unwrap().iter().map(|attempt| attempt["outcome"].clone()).collect()
}

/// An offline task that is pending again after one failure.
async fn create_with_failure(http: &Http, id: &str) {
    http.post(&format!("/v1/tasks/{id}"), json!({ "queue": "q", "offline": true, "backoff_ms": 0 })).await.ok();
    finish(http, id, Some("no disk")).await;
}

fn forged() -> Value {
    json!({ "f00d.done": { "worker": "w", "provisional": true, "result": "forged" } })
}

#[tokio::test]
async fn no_plain_write_changes_the_attempts_or_the_mark_of_an_offline_task() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    create_with_failure(http, "t").await;
    let before = http.fields("tasks/t").await;
    let key = before["attempts"].as_object().unwrap().keys().next().unwrap();

    for fields in [
        json!({ "attempts": forged() }),
        json!({ "attempts": { key: { "error": "other" } } }),
        json!({ "attempts": { key: null } }),
        json!({ "attempts": null }),
        json!({ "offline": false }),
        json!({ "offline": null }),
    ] {
        http.ask("PATCH", "/v1/docs/tasks/t", &[], fields.clone()).await.refused(422, "does-not-fit");
        let batch = json!({ "writes": [{ "op": "patch", "collection": "tasks", "id": "t", "fields": fields }] });
        http.post("/v1/batch", batch).await.refused(422, "does-not-fit");
    }
    for field in ["attempts", "offline"] {
        let removal = json!([{ "op": "remove", "path": format!("/{field}") }]);
        http.ask("PATCH", "/v1/docs/tasks/t", &[JSON_PATCH], removal).await.refused(422, "does-not-fit");
    }
    http.ops("tasks/t", json!([{ "field": "attempts", "set": {} }])).await.refused(422, "does-not-fit");
    http.put("tasks/t", json!({ "queue": "q", "offline": false })).await.refused(422, "does-not-fit");
    let own = http.put("tasks/t", json!({ "queue": "q", "attempts": 3 })).await;
    assert!(own.refused(422, "does-not-fit").contains("another name"));
    assert_eq!(http.fields("tasks/t").await, before);

    let creation = json!({ "queue": "q", "attempts": forged() });
    http.ask("PATCH", "/v1/docs/tasks/new?upsert=true", &[], creation.clone()).await.refused(422, "does-not-fit");
    http.put("tasks/new", creation).await.ok();
    assert_eq!(outcomes(&task(http, "new").await), json!([]));
    http.ask("PATCH", "/v1/docs/tasks/new", &[], json!({ "offline": true })).await.refused(422, "does-not-fit");
}

#[tokio::test]
async fn a_put_leaves_the_attempts_and_the_mark_as_they_are() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    create_with_failure(http, "t").await;
    let before = http.fields("tasks/t").await;
    let mut outdated = before.clone();
    outdated["attempts"] = forged();
    for (priority, mut fields) in (1..).zip([before.clone(), outdated, json!({ "queue": "q", "backoff_ms": 0 })]) {
        fields["priority"] = json!(priority);
        let path = if priority == 2 { "/v1/docs/tasks/t?diff=true" } else { "/v1/docs/tasks/t" };
        http.ask("PUT", path, &[], fields).await.ok();
        let after = http.fields("tasks/t").await;
        assert_eq!(after["priority"], priority);
        assert_eq!((&after["attempts"], &after["offline"]), (&before["attempts"], &json!(true)));
    }
    finish(http, "t", None).await;
    assert_eq!(outcomes(&task(http, "t").await), json!(["failed", "done"]));
}

#[tokio::test]
async fn a_task_that_a_plain_write_creates_gets_the_default_of_its_queue() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let in_queue = json!({ "queue": "q" });
    for id in ["earlier", "replaced"] {
        http.put(&format!("tasks/{id}"), in_queue.clone()).await.ok();
    }
    http.ask("PATCH", "/v1/queues/q", &[], json!({ "offline": true })).await.ok();

    for id in ["earlier", "put"] {
        http.put(&format!("tasks/{id}"), in_queue.clone()).await.ok();
    }
    http.ask("PATCH", "/v1/docs/tasks/merged?upsert=true", &[], in_queue.clone()).await.ok();
    let steps = json!([{ "op": "add", "path": "/queue", "value": "q" }]);
    http.ask("PATCH", "/v1/docs/tasks/patched?upsert=true", &[JSON_PATCH], steps).await.ok();
    let ops = ("content-type", "application/vnd.folkmoot.ops+json");
    http.ask("PATCH", "/v1/docs/tasks/edited?upsert=true", &[ops], json!([{ "field": "queue", "set": "q" }]))
        .await
        .ok();
    let delete = json!({ "op": "delete", "collection": "tasks", "id": "replaced" });
    let put = json!({ "op": "put", "collection": "tasks", "id": "replaced", "fields": in_queue });
    http.post("/v1/batch", json!({ "writes": [delete, put] })).await.ok();
    http.put("tasks/declined", json!({ "queue": "q", "offline": false })).await.ok();
    http.post("/v1/tasks/ordinary", json!({ "queue": "q", "offline": false })).await.ok();
    http.put("tasks/other", json!({ "queue": "other" })).await.ok();

    let offline = cli(&cluster[0], "ls tasks --where offline --json").await.json_lines();
    let ids = Vec::from_iter(offline.iter().map(|document| document["id"].as_str().unwrap()));
    assert_eq!(ids, ["edited", "merged", "patched", "put", "replaced"]);
    assert_eq!(cli(&cluster[0], "ls tasks --where !offline&&round==0 --json").await.json_lines().len(), 4);
}

#[tokio::test]
async fn an_import_brings_the_attempts_but_changes_none_that_a_task_has() {
    let source = Cluster::voting(1).await;
    let http = &source[0].http;
    http.post("/v1/tasks/t", json!({ "queue": "q", "offline": true, "backoff_ms": 1 })).await.ok();
    finish(http, "t", Some("no disk")).await;
    let exported = http.fields("tasks/t").await;
    let attempts = task(http, "t").await["attempts"].take();

    let target = Cluster::voting(1).await;
    let http = &target[0].http;
    assert_eq!(http.post("/v1/import", backup("t", exported.clone())).await.ok()["documents"], 1);
    let imported = task(http, "t").await;
    assert_eq!((&imported["attempts"], &imported["offline"]), (&attempts, &json!(true)));
    http.shows("/v1/tasks/t", |task| task["not_before_ms"] == exported["not_before_ms"]).await;
    // The new cluster gives the next attempt the token of the first one.
    finish(http, "t", None).await;
    for fields in [exported, json!({ "queue": "q" })] {
        http.post("/v1/import", backup("t", fields)).await.ok();
        let task = task(http, "t").await;
        assert_eq!((outcomes(&task), &task["offline"]), (json!(["failed", "done"]), &json!(true)));
    }
}

#[tokio::test]
async fn an_import_settles_a_saved_report_and_frees_a_task_that_was_running() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    // The import moves the time of the creation, because the delay has passed.
    let entry = json!({ "worker": "w", "number": 1, "provisional": true, "task_ms": 5, "lease_ms": 600_000 });
    let fields = |key: &str| json!({ "offline": true, "created_ms": 5, "from_ms": 9, "attempts": { key: entry } });
    http.post("/v1/import", backup("reported", fields("a.done"))).await.ok();
    http.post("/v1/import", backup("running", fields("a.running"))).await.ok();
    http.shows("/v1/tasks/reported", |task| task["state"] == "done" && task["provisional"] == false).await;
    finish(http, "running", None).await;
    assert_eq!(outcomes(&task(http, "running").await).as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn a_restore_keeps_the_attempts_and_the_list_of_changes_leaves_them_out() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &node.http;
    create_with_failure(http, "t").await;
    let versions = http.get("/v1/history/tasks/t").await.ok();
    let created = versions["items"].as_array().unwrap().iter().map(|it| it["at"].as_str().unwrap()).min().unwrap();
    http.ask("PATCH", "/v1/docs/tasks/t", &[], json!({ "priority": 3 })).await.ok();
    let attempts = http.fields("tasks/t").await["attempts"].take();

    node.cli(&["restore", "tasks/t", "--at", created]).await.ok();
    let fields = http.fields("tasks/t").await;
    assert_eq!((&fields["priority"], &fields["attempts"]), (&json!(0), &attempts));
    let changes = http.get("/v1/changes?documents=tasks&from=-1h").await.ok().to_string();
    assert!(changes.contains("no disk") && !changes.contains("attempt_id") && !changes.contains("started_ms"));
}

#[tokio::test]
async fn a_limited_token_does_not_learn_what_an_attempt_got_from_a_foreign_prerequisite() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let bearer = limited_bearer(http).await;
    let limited = [("authorization", &*bearer)];
    let get = async |path: &str| http.ask("GET", path, &limited, Value::Null).await.ok();
    let entry = json!({ "worker": "w", "inputs": { "b-1": "PRIVATE" }, "input_lost": true });
    let fields = json!({ "queue": "q", "after": ["b-1"], "attempts": { "a.failed": entry } });
    http.post("/v1/import", backup("a-1", fields)).await.ok();

    for path in ["/v1/docs/tasks/a-1", "/v1/docs/tasks?prefix=a-", "/v1/history/tasks/a-1", "/v1/tasks/a-1"] {
        assert!(http.get(path).await.ok().to_string().contains("input_lost"), "{path}");
        let shown = get(path).await.to_string();
        assert!(!shown.contains("PRIVATE") && !shown.contains("input_lost"), "{path}");
    }
    assert_eq!(outcomes(&get("/v1/tasks/a-1").await), json!(["failed"]));
    let search = "/v1/docs/tasks?prefix=a-&where=attempts%5B%22a.failed%22%5D.input_lost";
    assert_eq!(http.get(search).await.ok()["items"][0]["id"], "a-1");
    assert_eq!(get(search).await["items"], json!([]));

    // The right guess fails like a wrong one, and a put keeps what the token cannot see.
    let stored = http.fields("tasks/a-1").await["attempts"].take();
    let guess = json!({ "attempts": stored });
    http.ask("PATCH", "/v1/docs/tasks/a-1?diff=true", &limited, guess).await.refused(422, "does-not-fit");
    let ops = [limited[0], ("content-type", "application/vnd.folkmoot.ops+json")];
    let guess = json!([{ "field": "attempts", "set": stored }]);
    http.ask("PATCH", "/v1/docs/tasks/a-1?diff=true", &ops, guess).await.refused(422, "does-not-fit");
    http.ask("PUT", "/v1/docs/tasks/a-1", &limited, get("/v1/docs/tasks/a-1").await["fields"].take()).await.ok();
    assert_eq!(http.fields("tasks/a-1").await["attempts"], stored);

    // The node still records the attempts of such a worker.
    http.post("/v1/tasks/a-2", json!({})).await.ok();
    let request = json!({ "worker": "w", "lease_ms": 600_000 });
    let token = http.ask("POST", "/v1/tasks/a-2/claim", &limited, request).await.ok()["token"].take();
    http.ask("POST", "/v1/tasks/a-2/fail", &limited, json!({ "token": token, "error": "no disk" })).await.ok();
    assert_eq!(outcomes(&get("/v1/tasks/a-2").await), json!(["failed"]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_report_that_both_sides_of_a_partition_have_saved_is_no_conflict() {
    let cluster = Cluster::voting(3).await;
    create(&cluster[0].http, "q", "t").await;
    let report = json!({ "token": claim(&cluster[0].http, "t").await.ok()["token"], "result": 7 });
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[2].without_quorum().await;
    for side in [0, 2] {
        let http = &cluster[side].http;
        http.ask("PATCH", "/v1/docs/tasks/t", &[], json!({ "progress": side })).await.ok();
        let allow = [("folkmoot-provisional", "allow")];
        http.ask("POST", "/v1/tasks/t/complete", &allow, report.clone()).await.ok();
    }
    cluster.heal().await;

    for node in cluster.running() {
        node.http.shows("/v1/ledger", |ledger| ledger.to_string().contains("progress")).await;
    }
    cluster.agree().await;
    for node in cluster.running() {
        assert!(!node.http.get("/v1/ledger").await.ok().to_string().contains("attempts"));
        assert_eq!(node.http.get("/v1/conflicts").await.ok()["items"], json!([]));
    }
}

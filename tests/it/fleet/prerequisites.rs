//! Tasks that wait for other tasks.

use serde_json::{Value, json};

use super::drain::cli;
use super::retention::{claim, create, finish, only_these_stay};
use crate::harness::{Cluster, Http, Reply};

async fn create_after(http: &Http, id: &str, after: &[&str]) -> Reply {
    http.post(&format!("/v1/tasks/{id}"), json!({ "queue": "q", "after": after })).await
}

#[tokio::test]
async fn a_task_waits_through_a_failure_and_a_cancellation_and_gets_the_results() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    create(http, "other", "a").await;
    create(http, "other", "b").await;
    cli(node, "task create c --queue q --after a,b").await.ok();
    create_after(http, "d", &["c"]).await.ok();
    assert!(claim(http, "c").await.refused(409, "wrong-state").contains("blocked by a (pending) and 1 more"));
    cli(node, "task claim --queue q --worker w").await.failed(4);

    finish(http, "a", Some("no disk")).await;
    cli(node, "task cancel b").await.ok();
    let reasons = json!(
        ["a", "b"]
            .map(|id| { json!({ "id": id, "state": if id == "a" { "failed" } else { "cancelled" }, "stuck": true }) })
    );
    assert_eq!(http.get("/v1/tasks/c").await.ok()["blocked_by"], reasons);
    let listed = cli(node, "task ls --state blocked").await;
    assert!(listed.ok().contains("blocked by a (failed)") && listed.ok().contains("blocked by c (stuck)"));
    assert_eq!(cli(node, "queue ls q").await.ok().trim(), "2 pending (2 blocked, 2 stuck)");
    assert_eq!(cli(node, "queue work q --until-empty -- true").await.ok(), "");

    for id in ["a", "b"] {
        cli(node, &format!("task retry {id}")).await.ok();
        finish(http, id, None).await;
    }
    let work = ["queue", "work", "q", "--until-empty", "--", "sh", "-c", "cat $FOLKMOOT_RESULTS_FILE"];
    node.cli(&work).await.ok();
    assert_eq!(http.get("/v1/tasks/d").await.ok()["result"], json!({ "c": { "a": 7, "b": 7 } }));
}

#[tokio::test]
async fn unknown_circular_and_changed_prerequisites_are_refused() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    assert!(create_after(http, "a", &["typo"]).await.refused(422, "bad-task").contains("`typo` does not exist"));
    assert!(create_after(http, "a", &["a"]).await.refused(422, "bad-task").contains("itself"));
    create(http, "q", "a").await;
    create_after(http, "b", &["a"]).await.ok();
    create_after(http, "c", &["b"]).await.ok();
    http.delete("tasks/a").await.ok();
    assert_eq!(http.get("/v1/tasks/b").await.ok()["blocked_by"], json!([{ "id": "a", "state": null, "stuck": true }]));
    assert!(create_after(http, "a", &["c"]).await.refused(422, "bad-task").contains("itself"));
    create_after(http, "b", &["a"]).await.refused(412, "precondition-failed");

    let mut fields = http.fields("tasks/b").await;
    fields["priority"] = json!(3);
    http.put("tasks/b", fields).await.ok();
    for (id, change) in
        [("b", json!({ "after": Value::Null })), ("b", json!({ "from_ms": 0 })), ("c", json!({ "after": [] }))]
    {
        http.ask("PATCH", &format!("/v1/docs/tasks/{id}"), &[], change).await.refused(422, "does-not-fit");
    }
    http.put("tasks/b", json!({ "payload": 1 })).await.refused(422, "does-not-fit");
    http.put("tasks/new", json!({ "after": ["b"] })).await.refused(422, "does-not-fit");
}

/// The header of a token that may write the tasks `a-*`.
pub(super) async fn limited_bearer(http: &Http) -> String {
    let issued = http.post("/v1/tokens", json!({ "name": "a", "role": "write", "collections": ["tasks/a-*"] })).await;
    format!("Bearer {}", issued.ok()["secret"].as_str().unwrap())
}

pub(super) fn backup(id: &str, fields: Value) -> Value {
    json!({ "documents": [{ "collection": "tasks", "id": id, "fields": fields }] })
}

#[tokio::test]
async fn no_form_of_write_gives_a_task_a_foreign_prerequisite_or_an_invented_clock() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let bearer = limited_bearer(http).await;
    let limited = [("authorization", &*bearer)];
    for id in ["a-1", "a-2", "b-1"] {
        create(http, "q", id).await;
    }
    // The clock names a write of an unknown replica.
    for fields in [json!({ "after": ["b-1"] }), json!({ "pushed_clock": "AQkJCQkJBw" })] {
        let root = json!([{ "op": "replace", "path": "", "value": fields }]);
        let headers = [limited[0], ("content-type", "application/json-patch+json")];
        http.ask("PATCH", "/v1/docs/tasks/a-1", &headers, root).await.refused(422, "does-not-fit");
        http.ask("PUT", "/v1/docs/tasks/a-new", &limited, fields.clone()).await.refused(422, "does-not-fit");
        let batch = json!({ "writes": [{ "op": "patch", "collection": "tasks", "id": "a-1", "fields": fields }] });
        http.ask("POST", "/v1/batch", &limited, batch).await.refused(422, "does-not-fit");
    }
    for id in ["a-1", "a-new"] {
        let imported = http.ask("POST", "/v1/import", &limited, backup(id, json!({ "after": ["b-1"] }))).await.ok();
        assert_eq!(imported["documents"], 0, "{imported}");
    }
    assert_eq!(http.fields("tasks/a-1").await["after"], Value::Null);

    // An import may name the prerequisites that its token covers.
    http.ask("POST", "/v1/import", &limited, backup("a-3", json!({ "after": ["a-2"] }))).await.ok();
    http.post("/v1/import", backup("a-4", json!({ "after": ["b-1"] }))).await.ok();
    assert_eq!(http.fields("tasks/a-3").await["after"], json!(["a-2"]));
    assert_eq!(http.fields("tasks/a-4").await["after"], json!(["b-1"]));
}

#[tokio::test]
async fn a_limited_token_sees_neither_the_state_nor_the_result_of_a_foreign_prerequisite() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let bearer = limited_bearer(http).await;
    let limited = [("authorization", &*bearer)];
    let get = async |path: &str| http.ask("GET", path, &limited, Value::Null).await.ok();
    create(http, "q", "b-done").await;
    create(http, "q", "b-open").await;
    let token = claim(http, "b-done").await.ok()["token"].clone();
    http.post("/v1/tasks/b-done/complete", json!({ "token": token, "result": "PRIVATE" })).await.ok();
    create_after(http, "a-1", &["b-done", "b-open"]).await.ok();

    assert_eq!(get("/v1/tasks/a-1").await["blocked_by"], Value::Null);
    let worker = json!({ "worker": "w", "lease_ms": 60_000 });
    http.ask("POST", "/v1/tasks/a-1/claim", &limited, worker).await.refused(403, "forbidden");
    for path in ["/v1/docs/tasks/a-1", "/v1/docs/tasks?prefix=a-", "/v1/history/tasks/a-1"] {
        assert!(http.get(path).await.ok().to_string().contains("PRIVATE"), "{path}");
        assert!(!get(path).await.to_string().contains("PRIVATE"), "{path}");
    }
    let search = "/v1/docs/tasks?prefix=a-&where=earlier_results%20!%3D%20null";
    assert_eq!(http.get(search).await.ok()["items"][0]["id"], "a-1");
    assert_eq!(get(search).await["items"], json!([]));
    let copy = json!([{ "op": "copy", "from": "/earlier_results", "path": "/payload" }]);
    let headers = [limited[0], ("content-type", "application/json-patch+json")];
    http.ask("PATCH", "/v1/docs/tasks/a-1", &headers, copy).await.refused(409, "patch-conflict");
    let guess = json!({ "earlier_results": { "b-done": "PRIVATE" } });
    http.ask("PATCH", "/v1/docs/tasks/a-1?diff=true", &limited, guess).await.refused(422, "does-not-fit");

    // The token can write back what it has read, and the copy stays.
    let mut fields = get("/v1/docs/tasks/a-1").await["fields"].clone();
    fields["priority"] = json!(3);
    http.ask("PUT", "/v1/docs/tasks/a-1", &limited, fields).await.ok();
    assert_eq!(http.fields("tasks/a-1").await["earlier_results"], json!({ "b-done": "PRIVATE" }));
}

#[tokio::test]
async fn neither_a_command_nor_plain_http_creates_a_task_without_the_fields_of_a_task() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let refused = node.cli(&["put", "tasks/buy-milk", r#"{"title":"x"}"#]).await;
    assert!(refused.stderr.contains("another collection"), "{refused:?}");
    node.http.put("tasks/buy-milk", json!({ "title": "x" })).await.refused(422, "does-not-fit");
    let put = json!({ "op": "put", "collection": "tasks", "id": "buy-milk", "fields": { "title": "x" } });
    node.http.post("/v1/batch", json!({ "writes": [put] })).await.refused(422, "does-not-fit");
    node.http.get("/v1/docs/tasks/buy-milk").await.refused(404, "not-found");
    node.http.put("tasks/buy-milk", json!({ "payload": 1, "title": "x" })).await.ok();
    node.cli(&["put", "tasks/buy-milk", r#"{"title":"y"}"#]).await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn the_retention_takes_no_result_from_a_task_that_needs_it() {
    let cluster = Cluster::voting(3).await;
    let absent = &cluster[2].http;
    let http = &cluster[0].http;
    create(http, "q", "kept").await;
    create(http, "q", "copied").await;
    create_after(http, "early", &["kept"]).await.ok();
    finish(http, "kept", None).await;
    finish(http, "copied", None).await;
    cluster.agree().await;
    cluster.partition(&[&[2], &[0, 1]]).await;
    create_after(absent, "late", &["copied"]).await.ok();
    cli(&cluster[0], "queue set q --retention 1s --force").await.ok();
    only_these_stay(http, &["early", "kept"]).await;
    cluster.heal().await;
    cluster.agree().await;
    for (id, prerequisite) in [("early", "kept"), ("late", "copied")] {
        let claimed = claim(http, id).await.ok();
        assert_eq!(claimed["results"], json!({ prerequisite: 7 }));
        http.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": claimed["token"] })).await.ok();
    }
    only_these_stay(http, &[]).await;
}

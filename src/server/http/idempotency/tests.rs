use std::collections::BTreeSet;

use super::super::routes;
use super::*;
use crate::test_server::{Answer, Server};

async fn send(server: &Server, key: &str, route: &str, body: Value) -> Answer {
    let (method, path) = route.split_once(' ').unwrap();
    let (media, body) = match body {
        Value::Null => ("application/json", String::new()),
        Value::String(lines) => ("application/x-ndjson", lines),
        body => ("application/json", body.to_string()),
    };
    let headers = [("content-type", media), ("idempotency-key", key)];
    server.ask(method, path, &headers, body.as_bytes()).await
}

fn without_clock(answer: &Answer) -> Value {
    let mut body = answer.value();
    body.as_object_mut().unwrap().remove("clock");
    body
}

/// One request for each operation that honours keys, in an order in which all succeed.
fn writes() -> Vec<(&'static str, Value)> {
    let increment = json!({ "op": "patch", "collection": "jobs", "id": "1", "ops": [{ "field": "n", "incr": 1 }] });
    let head = json!({ "method": "PUT", "path": "/v1/docs/jobs/2", "content-type": "application/json" });
    vec![
        ("PUT /v1/services/db", json!({ "check": { "tcp": "127.0.0.1:1" } })),
        ("DELETE /v1/services/db", Value::Null),
        ("PUT /v1/docs/jobs/1", json!({ "n": 1 })),
        ("PATCH /v1/docs/jobs/1", json!({ "owner": "ada" })),
        ("POST /v1/batch", json!({ "writes": [increment] })),
        ("POST /v1/writes", format!("{head}\n{{}}\n").repeat(2).into()),
        ("DELETE /v1/docs/jobs/1", Value::Null),
        ("PUT /v1/schemas/jobs", json!({ "fields": { "n": { "type": "pncounter" } } })),
        ("PUT /v1/policies/p", json!({ "rules": [{ "name": "r", "resolver": "last_writer" }] })),
        ("POST /v1/knowledge", json!({ "type": "fact", "content": "The port is 80" })),
        ("POST /v1/vms/7", json!({ "cpus": 1, "memory_mb": 1 })),
        ("POST /v1/vms/7/disks", json!({ "disk": "root", "size_mb": 9 })),
        ("POST /v1/vms/7/snapshots", json!({ "name": "before" })),
        ("POST /v1/tasks/t", json!({})),
        ("POST /v1/tasks/t/progress", json!({ "progress": 60 })),
        ("POST /v1/queues/mail", json!({})),
        ("PATCH /v1/queues/mail", json!({ "retention_ms": 60_000 })),
        ("PUT /v1/tasks/t/agents/ada", json!({})),
        ("PATCH /v1/tasks/t/agents/ada", json!({ "state": "testing" })),
        ("POST /v1/messages", json!({ "task": "t", "from": "ada", "to": "all", "body": "hi" })),
        ("DELETE /v1/tasks/t/agents/ada?forget=true", Value::Null),
        ("POST /v1/messages", json!({ "to": "ash", "body": "hi" })),
        ("PUT /v1/workers/ash", json!({})),
        ("PATCH /v1/workers/ash", json!({ "labels": { "zone": "eu" } })),
        ("POST /v1/workers/ash/heartbeat", json!({ "running_tasks": ["t"] })),
        ("POST /v1/workers/ash/drain", Value::Null),
        ("DELETE /v1/workers/ash/drain", Value::Null),
        ("DELETE /v1/workers/ash", Value::Null),
    ]
}

#[tokio::test]
async fn every_operation_that_honours_keys_replays_its_first_answer_and_writes_nothing() {
    let server = Server::start().await;
    let mut answers = Vec::new();
    let mut tested = BTreeSet::new();
    for (n, (route, body)) in writes().into_iter().enumerate() {
        let first = send(&server, &n.to_string(), route, body).await;
        assert_eq!((first.status, first.header("idempotent-replayed")), (200, ""), "{route}: {}", first.value());
        answers.push(without_clock(&first));
        let (method, path) = route.split('?').next().unwrap().split_once(' ').unwrap();
        tested.insert(routes::Route::of(path).operation(&method.parse().unwrap()).unwrap().id);
    }
    let state = || server.node.cluster().status().state_digest;
    let before = state();
    for (n, (route, body)) in writes().into_iter().enumerate() {
        let repeat = send(&server, &format!("\"{n}\""), route, body).await;
        assert_eq!(repeat.header("idempotent-replayed"), "true", "{route}");
        assert_eq!(without_clock(&repeat), answers[n], "{route}");
    }
    assert_eq!(state(), before);
    let honouring = routes::operations().filter(|operation| matches!(operation.key_use, KeyUse::Honoured(_)));
    assert_eq!(tested, honouring.map(|operation| operation.id).collect::<BTreeSet<_>>());
}

#[tokio::test]
async fn a_key_belongs_to_one_request_but_a_repeat_may_wait_differently() {
    let server = Server::start().await;
    assert_eq!(send(&server, "k", "PUT /v1/docs/jobs/1?durability=memory", json!({ "n": 1 })).await.status, 200);
    for (route, n) in [("PUT /v1/docs/jobs/1", 2), ("PUT /v1/docs/jobs/2", 1), ("PATCH /v1/docs/jobs/1", 1)] {
        send(&server, "k", route, json!({ "n": n })).await.problem("idempotency-key-reused");
    }
    let conditional = [("content-type", "application/json"), ("idempotency-key", "k"), ("if-match", "*")];
    server.ask("PUT", "/v1/docs/jobs/1", &conditional, b"{\"n\":1}").await.problem("idempotency-key-reused");
    let repeat = send(&server, "k", "PUT /v1/docs/jobs/1?wait_ms=5", json!({ "n": 1 })).await;
    assert_eq!((repeat.header("idempotent-replayed"), &repeat.value()["durability"]), ("true", &json!("local")));
}

#[tokio::test]
async fn a_refused_request_does_not_use_up_its_key() {
    let server = Server::start().await;
    send(&server, "k", "PATCH /v1/docs/jobs/1", json!({ "n": 1 })).await.problem("not-found");
    let other = send(&server, "k", "PATCH /v1/docs/jobs/1?upsert=true", json!({ "n": 1 })).await;
    assert_eq!((other.status, other.header("idempotent-replayed")), (200, ""));
}

#[tokio::test]
async fn a_write_that_changed_nothing_uses_up_its_key() {
    let server = Server::start().await;
    server.json("PUT", "/v1/docs/jobs/1", json!({ "owner": "ada" })).await;
    send(&server, "k", "PUT /v1/docs/jobs/1", json!({ "owner": "ada" })).await;
    server.json("PUT", "/v1/docs/jobs/1", json!({ "owner": "bob" })).await;
    send(&server, "k", "PUT /v1/docs/jobs/1", json!({ "owner": "ada" })).await;
    assert_eq!(server.get("/v1/docs/jobs/1").await.value()["fields"]["owner"], "bob");
}

#[tokio::test]
async fn a_key_that_is_malformed_or_would_have_no_effect_is_refused() {
    let server = Server::start().await;
    for key in ["", "a b", "\"a", "ü", &"k".repeat(256)] {
        send(&server, key, "PUT /v1/docs/jobs/1", json!({})).await.problem("bad-idempotency-key");
    }
    let twice = [("idempotency-key", "a"), ("idempotency-key", "a")];
    server.ask("DELETE", "/v1/docs/jobs/1", &twice, b"").await.problem("bad-idempotency-key");
    for route in ["PATCH /v1/docs/jobs/1?durability=quorum", "POST /v1/locks/a", "POST /v1/queues/mail/claim"] {
        send(&server, "k", route, json!({})).await.problem("idempotency-key-unsupported");
    }
    assert_eq!(send(&server, "k", "POST /v1/assign", json!({})).await.status, 200);
    send(&server, "k", "GET /v1/docs/jobs/1", Value::Null).await.problem("not-found");
}

#[tokio::test]
async fn a_key_changes_neither_the_limit_of_a_batch_nor_the_index_of_its_error() {
    let server = Server::start().await;
    let put = |n: usize| json!({ "op": "put", "collection": "jobs", "id": n.to_string(), "fields": {} });
    let missing = json!({ "op": "delete", "collection": "jobs", "id": "gone" });
    let refused = send(&server, "k", "POST /v1/batch", json!({ "writes": [put(0), missing] })).await;
    assert_eq!((refused.status, &refused.value()["index"]), (404, &json!(1)));
    let writes: Vec<_> = (0..1_000).map(put).collect();
    assert_eq!(send(&server, "k", "POST /v1/batch", json!({ "writes": writes })).await.status, 200);
}

#[tokio::test]
async fn clients_cannot_change_records() {
    let server = Server::start().await;
    send(&server, "k", "PUT /v1/docs/jobs/1", json!({})).await;
    let id = server.node.list("idempotency", "", None, 1).unwrap().0.remove(0).0;
    server.ask("DELETE", &format!("/v1/docs/idempotency/{id}"), &[], b"").await.problem("does-not-fit");
    server.json("PUT", "/v1/docs/idempotency/x", json!({})).await.problem("does-not-fit");
}

#[tokio::test]
async fn the_description_lists_the_header_only_where_it_has_an_effect() {
    let paths = Server::start().await.get("/openapi.json").await.value()["paths"].take();
    let [batch, lock] = ["/v1/batch", "/v1/locks/{id}"].map(|path| paths[path]["post"].to_string());
    assert!(["\"Idempotency-Key\"", "Idempotent-Replayed", "key-reused"].iter().all(|text| batch.contains(text)));
    assert!(!lock.contains("\"Idempotency-Key\"") && lock.contains("idempotency-key-unsupported"));
}

use folkmoot_contract::{NewToken, SHARED_WRITE_BYTES_MAX};
use serde_json::{Value, json};

use super::*;
use crate::test_server::{Answer, Server};

const OPS: &str = "application/vnd.folkmoot.ops+json";

/// The head of a write, and its body.
type Write = (Value, String);

fn request(route: &str, media: &str, body: Value) -> Write {
    let (method, path) = route.split_once(' ').unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    (json!({ "method": method, "path": path, "content-type": media }), body)
}

fn put(name: &str, fields: Value) -> Write {
    request(&format!("PUT /v1/docs/{name}"), JSON, fields)
}

fn incr(name: &str) -> Write {
    request(&format!("PATCH /v1/docs/{name}"), OPS, json!([{ "field": "n", "incr": 1 }]))
}

fn with((mut head, body): Write, name: &str, value: &str) -> Write {
    head[name] = value.into();
    (head, body)
}

async fn share(server: &Server, headers: &[(&str, &str)], writes: &[Write]) -> Answer {
    let body: String = writes.iter().map(|(head, body)| format!("{head}\n{body}\n")).collect();
    server.ask("POST", "/v1/writes", headers, body.as_bytes()).await
}

async fn alone(server: &Server, (head, body): &Write) -> Answer {
    let text = |name: &str| head[name].as_str();
    let names = ["content-type", "if-match", "if-none-match"];
    let headers: Vec<_> = names.into_iter().filter_map(|name| Some((name, text(name)?))).collect();
    server.ask(text("method").unwrap(), text("path").unwrap(), &headers, body.as_bytes()).await
}

fn results(answer: &Answer) -> Vec<Value> {
    assert_eq!(answer.status, 200, "{}", answer.value());
    answer.value()["results"].as_array().unwrap().clone()
}

/// For each result, `ok`, `alone`, or the status of its problem.
fn summary(answer: &Answer) -> String {
    let word = |result: &Value| match result.get("problem") {
        Some(problem) => problem["status"].to_string(),
        None if result.is_null() => "alone".to_owned(),
        None => "ok".to_owned(),
    };
    Vec::from_iter(results(answer).iter().map(word)).join(" ")
}

async fn fields(server: &Server, name: &str) -> Value {
    server.get(&format!("/v1/docs/{name}")).await.value()["fields"].clone()
}

async fn bearer(server: &Server, token: Value) -> String {
    let token: NewToken = serde_json::from_value(token).unwrap();
    format!("Bearer {}", server.node.access_tokens().create(token, "ada").await.unwrap().secret)
}

#[tokio::test]
async fn each_write_gets_its_own_dot_or_the_problem_of_a_separate_request() {
    let server = Server::start().await;
    let missing = json!({ "writes": [{ "op": "delete", "collection": "jobs", "id": "gone" }] });
    let test = json!([{ "op": "test", "path": "/owner", "value": "bob" }]);
    let refused = [
        incr("jobs/gone"),
        request("DELETE /v1/docs/jobs/gone", JSON, Value::Null),
        with(put("jobs/a%20b/c", json!({})), "if-none-match", "*"),
        with(put("jobs/a%20b/c", json!({})), "if-match", "\"old\""),
        request("PATCH /v1/docs/jobs/a%20b/c", "application/json-patch+json", test),
        request("POST /v1/batch", JSON, missing),
    ];
    let first = [put("jobs/a%20b/c", json!({ "owner": "ada" }))];
    let last = [incr("jobs/count?upsert=true"), incr("jobs/count")];
    let answer = share(&server, &[], &[&first[..], &refused[..], &last[..]].concat()).await;
    assert_eq!(summary(&answer), "ok 404 404 412 412 409 404 ok ok");
    let results = results(&answer);
    assert!(results[0]["dot"].is_string() && results[0]["dot"] != results[7]["dot"]);
    assert_ne!(results[7]["dot"], results[8]["dot"]);
    assert_eq!(fields(&server, "jobs/count").await, json!({ "n": 2 }));

    let metrics = String::from_utf8(server.get("/metrics").await.body).unwrap();
    let counted = r#"folkmoot_http_requests_total{route="/v1/docs/{collection}/{*id}",method="PUT",status="412"} 2"#;
    assert!(metrics.contains(counted), "{metrics}");
    for (write, result) in refused.iter().zip(&results[1..]) {
        assert_eq!(result["problem"], alone(&server, write).await.value());
    }
}

#[tokio::test]
async fn a_slow_malformed_or_unusual_write_is_returned_and_the_others_are_applied() {
    let server = Server::start().await;
    server.json("PUT", "/v1/docs/jobs/large", json!({ "text": "x".repeat(SHARED_WRITE_BYTES_MAX) })).await;
    for returned in [
        put("jobs/large", json!({})),
        put("jobs/x?durability=memory", json!({})),
        put("jobs/x?wait_ms=0", json!({})),
        put("jobs/x?upsert=true", json!({})),
        put("jobs/x", json!([])),
        put("JOBS/x", json!({})),
        put("schemas/jobs", json!({ "definition": { "fields": {} } })),
        put("repeats/x", json!({})),
        with(put("jobs/x", json!({})), "idempotency-key", "k"),
        with(put("jobs/x", json!({})), "if-match", "unquoted"),
        with(put("jobs/x", json!({})), "content-type", "text/plain"),
        (put("jobs/x", Value::Null).0, r#"{"n":717897987691852588770249}"#.to_owned()),
        request("POST /v1/leave", JSON, json!({})),
    ] {
        let writes = [put("jobs/a", json!({})), returned, put("jobs/b", json!({}))];
        assert_eq!(summary(&share(&server, &[], &writes).await), "ok alone ok", "{:?}", writes[1]);
    }
    server.get("/v1/docs/jobs/x").await.problem("not-found");
    assert!(fields(&server, "jobs/large").await["text"].is_string());
}

#[tokio::test]
async fn a_write_beyond_a_limit_or_without_its_last_line_break_is_not_tried() {
    let server = Server::start().await;
    let writes = vec![incr("jobs/a?upsert=true"); SHARED_WRITES_MAX + 1];
    assert_eq!(results(&share(&server, &[], &writes).await).len(), SHARED_WRITES_MAX);
    assert_eq!(fields(&server, "jobs/a").await["n"], SHARED_WRITES_MAX);
    let deletion = request("DELETE /v1/docs/jobs/a", JSON, Value::Null);
    let beyond = [put("jobs/b", json!({ "text": "x".repeat(SHARED_BYTES_MAX) })), deletion.clone()];
    assert_eq!(summary(&share(&server, &[], &beyond).await), "");
    assert_eq!(summary(&server.ask("POST", "/v1/writes", &[], format!("{}\n", deletion.0).as_bytes()).await), "");
}

#[tokio::test]
async fn a_numbered_request_ends_at_a_refusal_and_its_repeat_applies_nothing() {
    let server = Server::start().await;
    let ticket = server.get("/v1/ticket").await.value();
    assert_eq!(ticket["shared_writes"], true);
    let [one, two] = [1, 2].map(|number| format!("{}:{number}", ticket["ticket"].as_str().unwrap()));
    let same = put("jobs/same?diff=true", json!({}));
    alone(&server, &put("jobs/same", json!({}))).await;
    let writes = [incr("jobs/a?upsert=true"), same, incr("jobs/a"), incr("jobs/b"), incr("jobs/a")];
    let first = share(&server, &[("folkmoot-write", &*one)], &writes).await;
    assert_eq!(summary(&first), "ok ok ok 404");
    // The refused write would succeed now.
    alone(&server, &put("jobs/b", json!({}))).await;
    let repeat = share(&server, &[("folkmoot-write", &*one)], &writes).await;
    assert_eq!(results(&repeat), results(&first)[..3]);

    // A late copy of a request must not apply what the client has meanwhile sent again.
    let writes = [incr("jobs/c"), incr("jobs/a")];
    assert_eq!(summary(&share(&server, &[("folkmoot-write", &*two)], &writes).await), "404");
    alone(&server, &put("jobs/c", json!({}))).await;
    assert_eq!(summary(&share(&server, &[("folkmoot-write", &*two)], &writes).await), "");
    assert_eq!([fields(&server, "jobs/a").await, fields(&server, "jobs/b").await], [json!({ "n": 2 }), json!({})]);
}

#[tokio::test]
async fn each_write_needs_the_scope_of_its_token_and_a_turn_of_its_rate() {
    let server = Server::start().await;
    let scoped = bearer(&server, json!({ "name": "scoped", "role": "write", "collections": ["open"] })).await;
    let closed = json!({ "writes": [{ "op": "put", "collection": "closed", "id": "a", "fields": {} }] });
    let writes = [put("closed/a", json!({})), request("POST /v1/batch", JSON, closed), put("open/a", json!({}))];
    assert_eq!(summary(&share(&server, &[("authorization", &*scoped)], &writes).await), "alone alone ok");
    server.get("/v1/docs/closed/a").await.problem("not-found");

    let slow = bearer(&server, json!({ "name": "slow", "role": "write", "rate": 3 })).await;
    let started = Instant::now();
    let tried = results(&share(&server, &[("authorization", &*slow)], &vec![incr("open/a"); 200]).await).len();
    let allowed = 3 + (3.0 * started.elapsed().as_secs_f64()) as usize;
    assert!((3..=allowed).contains(&tried), "{tried} writes");
    assert_eq!(fields(&server, "open/a").await["n"], tried);
}

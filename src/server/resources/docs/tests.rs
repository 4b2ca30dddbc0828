use serde_json::json;

use crate::test_server::Server;

#[tokio::test]
async fn a_field_that_expired_is_named_in_documents_and_lists() {
    let server = Server::start().await;
    let schema = json!({"fields": {"seen": {"type": "lww", "ttl_ms": 60_000}, "beat": {"type": "lww", "ttl_ms": 1}}});
    assert_eq!(server.json("PUT", "/v1/schemas/hosts", schema).await.status, 200);
    assert_eq!(server.json("PUT", "/v1/docs/hosts/a", json!({"seen": 1, "beat": 1})).await.status, 200);
    let first = server.get("/v1/docs/hosts/a").await;
    let mut document = first.value();
    while document["expired"] == false {
        document = server.get("/v1/docs/hosts/a").await.value();
    }
    let listed = server.get("/v1/docs/hosts").await.value()["items"][0].clone();
    for shown in [document, listed] {
        assert_eq!((&shown["expired"], &shown["expired_fields"]), (&json!(true), &json!(["beat"])));
        assert_eq!(shown["fields"], json!({"seen": 1, "beat": 1}), "an expired field keeps its value");
    }
    let known = [("if-none-match", first.header("etag"))];
    let again = server.ask("GET", "/v1/docs/hosts/a", &known, b"").await;
    assert_eq!(again.status, 200, "a client that read it before the expiry gets the full answer");
}

#[tokio::test]
async fn a_repeated_write_makes_a_new_version_unless_it_is_a_diff() {
    let server = Server::start().await;
    let fields = json!({"state": "open", "env": {"zone": "eu"}});
    let writes = async |method: &str, path: &str, headers: &[(&str, &str)], body: &serde_json::Value| {
        let answer = server.ask(method, path, headers, body.to_string().as_bytes()).await;
        assert_eq!(answer.status, 200, "{method} {path}");
        !answer.value()["dot"].is_null()
    };
    let put = [("content-type", "application/json")];
    assert!(writes("PUT", "/v1/docs/doors/1?diff=true", &put, &fields).await);
    for (method, media, body) in [
        ("PUT", "application/json", fields.clone()),
        ("PATCH", "application/merge-patch+json", fields.clone()),
        ("PATCH", "application/json-patch+json", json!([{"op": "replace", "path": "/env/zone", "value": "eu"}])),
        ("PATCH", "application/vnd.folkmoot.ops+json", json!([{"field": "env", "set": {"zone": "eu"}}])),
    ] {
        assert!(writes(method, "/v1/docs/doors/1", &[("content-type", media)], &body).await, "{media}");
        assert!(!writes(method, "/v1/docs/doors/1?diff=true", &[("content-type", media)], &body).await, "{media}");
    }
    assert!(!writes("PUT", "/v1/docs/doors/1", &[put[0], ("if-match", "*")], &fields).await);
    let write = json!({"op": "put", "collection": "doors", "id": "1", "fields": fields, "diff": true});
    assert!(!writes("POST", "/v1/batch", &put, &json!({ "writes": [write] })).await);
}

#[tokio::test]
async fn an_update_writes_only_what_differs_and_refuses_a_counter() {
    let server = Server::start().await;
    let schema = json!({"fields": {"visits": {"type": "pncounter"}}});
    assert_eq!(server.json("PUT", "/v1/schemas/doors", schema).await.status, 200);
    assert_eq!(server.json("PUT", "/v1/docs/doors/1", json!({"state": "open", "visits": 1})).await.status, 200);
    let media = "application/vnd.folkmoot.update+json";
    let update = async |steps: serde_json::Value| {
        server.ask("PATCH", "/v1/docs/doors/1", &[("content-type", media)], steps.to_string().as_bytes()).await
    };
    let step = json!({"op": "add", "path": "/state", "value": "open"});
    let unchanged = update(vec![step; folkmoot_contract::PATCH_OPS_MAX + 1].into()).await;
    assert!(unchanged.status == 200 && unchanged.value()["dot"].is_null());
    update(json!([{"op": "add", "path": "/visits", "value": 2}])).await.problem("does-not-fit");
    update(json!([{"op": "copy", "from": "/state", "path": "/copy"}])).await.problem("bad-json");
    update(json!([{"op": "add", "path": "", "value": {}}])).await.problem("bad-json");
    let head = json!({"method": "PATCH", "path": "/v1/docs/doors/1", "content-type": media});
    let shared = format!("{head}\n{}\n", json!([{"op": "remove", "path": "/state"}]));
    assert_eq!(server.ask("POST", "/v1/writes", &[], shared.as_bytes()).await.status, 200);
    assert_eq!(server.get("/v1/docs/doors/1").await.value()["fields"], json!({"visits": 1}));
}

#[tokio::test]
async fn ids_may_hold_slashes_and_any_utf8_but_no_control_characters() {
    let server = Server::start().await;
    for (path, id) in
        [("a/b//c", "a/b//c"), ("a%2Fb", "a/b"), ("caf%C3%A9", "café"), ("x+y", "x+y"), ("...", "..."), ("%25", "%")]
    {
        let path = format!("/v1/docs/jobs/{path}");
        assert_eq!(server.json("PUT", &path, json!({})).await.status, 200, "{path}");
        assert_eq!(server.get(&path).await.value()["id"], id);
    }
    for path in ["a%0a", "%ff", "%", "..", "a/%2e/b", &"x".repeat(513)] {
        server.get(&format!("/v1/docs/jobs/{path}")).await.problem("bad-name");
    }
    for collection in ["Vms", "9", "v%20", &"x".repeat(65)] {
        server.get(&format!("/v1/docs/{collection}/a")).await.problem("bad-name");
        server.get(&format!("/v1/docs/{collection}")).await.problem("bad-name");
    }
}

#[tokio::test]
async fn an_oversized_body_is_refused_with_or_without_a_content_length() {
    let server = Server::start().await;
    let announced = format!(
        "PUT /v1/docs/jobs/a HTTP/1.1\r\nhost: {}\r\nconnection: close\r\ncontent-length: 8388609\r\n\r\n",
        server.address
    );
    let mut bytes = announced.into_bytes();
    bytes.resize(bytes.len() + 8_388_609, b' ');
    server.send(&bytes).await.unwrap().problem("body-too-large");
    let mut bytes = format!(
        "PUT /v1/docs/jobs/a HTTP/1.1\r\nhost: {}\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n",
        server.address
    )
    .into_bytes();
    for _ in 0..129 {
        bytes.extend(b"10000\r\n");
        bytes.resize(bytes.len() + 0x10000, b' ');
        bytes.extend(b"\r\n");
    }
    bytes.extend(b"0\r\n\r\n");
    server.send(&bytes).await.unwrap().problem("body-too-large");
    let mut largest = "{\"a\":1}".to_owned();
    largest.push_str(&" ".repeat((8 << 20) - largest.len()));
    assert_eq!(server.ask("PUT", "/v1/docs/jobs/a", &[], largest.as_bytes()).await.status, 200);
}

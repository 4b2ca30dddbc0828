//! The HTTP contract of one real node: conditions, refusals, bounds.

use serde_json::{Value, json};

use crate::harness::{Cluster, Http};

#[tokio::test]
async fn if_match_writes_only_if_the_etag_is_current() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.put("machines/vm-1", json!({ "n": 1 })).await.ok();
    let read = http.get("/v1/docs/machines/vm-1").await;
    let etag = read.header("etag").to_owned();
    let put = async |etag: &str, n: u64| {
        http.ask("PUT", "/v1/docs/machines/vm-1", &[("if-match", etag)], json!({ "n": n })).await
    };
    put("bare", 2).await.refused(400, "bad-request");
    put(&etag, 2).await.ok();
    put(&format!("W/{etag}"), 3).await.refused(412, "precondition-failed");
    let detail = put(&etag, 3).await.refused(412, "precondition-failed");
    assert!(detail.contains("machines/vm-1") && detail.contains("nothing was written"), "{detail}");
    assert_eq!(http.fields("machines/vm-1").await, json!({ "n": 2 }));
    let now = http.get("/v1/docs/machines/vm-1").await.header("etag").to_owned();
    for method in ["GET", "DELETE"] {
        let stale = http.ask(method, "/v1/docs/machines/vm-1", &[("if-match", &etag)], Value::Null).await;
        stale.refused(412, "precondition-failed");
        assert_eq!(stale.json()["etag"], now, "{method}");
    }
    http.ask("PUT", "/v1/docs/machines/vm-2", &[("if-match", "*")], json!({}))
        .await
        .refused(412, "precondition-failed");
    let create = [("if-none-match", "*")];
    http.ask("PUT", "/v1/docs/machines/vm-1", &create, json!({})).await.refused(412, "precondition-failed");
    http.ask("PUT", "/v1/docs/machines/vm-2", &create, json!({})).await.ok();
    for tag in ["*", &now] {
        let unchanged = http.ask("GET", "/v1/docs/machines/vm-1", &[("if-none-match", tag)], Value::Null).await;
        assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
    }
}

#[tokio::test]
async fn an_identical_put_writes_nothing_and_a_put_removes_omitted_fields() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let fields = json!({ "power_state": "running", "restarts": 5, "labels": ["eu", "gpu"], "deep": { "a": 1 } });
    let written = http.put("vms/vm-1", fields.clone()).await;
    assert_eq!(written.ok()["clock"], written.header("folkmoot-clock"));
    let again = http.put("vms/vm-1", fields).await.ok();
    assert_eq!(again["dot"], Value::Null);
    http.put("vms/vm-1", json!({ "restarts": 7, "labels": ["eu"] })).await.ok();
    let document = http.document("vms/vm-1").await;
    assert_eq!(document["fields"], json!({ "restarts": 7, "labels": ["eu"] }));
    assert_eq!((&document["collection"], &document["id"]), (&json!("vms"), &json!("vm-1")));
    assert!(document["clock"].is_string() && document["siblings"] == json!({}), "{document}");
    http.incr("vms/vm-1", "restarts", -2).await.ok();
    let read = http.get("/v1/docs/vms/vm-1").await;
    assert_eq!(
        (&read.ok()["fields"]["restarts"], &read.ok()["clock"]),
        (&json!(5), &json!(read.header("folkmoot-clock")))
    );
    let head = http.ask("HEAD", "/v1/docs/vms/vm-1", &[], Value::Null).await;
    assert_eq!((head.status, head.body.len(), head.header("etag")), (200, 0, read.header("etag")));
    http.delete("vms/vm-1").await.ok();
    http.get("/v1/docs/vms/vm-1").await.refused(404, "not-found");
    assert_eq!(http.ask("HEAD", "/v1/docs/vms/vm-1", &[], Value::Null).await.status, 404);
    let again = http.delete("vms/vm-1").await.refused(404, "not-found");
    assert!(again.contains("lists what exists") && !again.contains("PUT"), "{again}");
}

#[tokio::test]
async fn all_three_kinds_of_patch_are_applied() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let patch = async |media: &str, path: &str, body: Value| {
        http.ask("PATCH", &format!("/v1/docs/{path}"), &[("content-type", media)], body).await
    };
    patch("application/merge-patch+json", "machines/vm-1", json!({ "n": 1 })).await.refused(404, "not-found");
    patch("application/merge-patch+json", "machines/vm-1?upsert=true", json!({ "n": 1, "note": "x" })).await.ok();
    patch("application/merge-patch+json", "machines/vm-1", json!({ "note": null })).await.ok();
    assert_eq!(http.fields("machines/vm-1").await, json!({ "n": 1 }));
    let replace = json!([{ "op": "test", "path": "/n", "value": 1 }, { "op": "replace", "path": "/n", "value": 2 }]);
    patch("application/json-patch+json", "machines/vm-1", replace.clone()).await.ok();
    patch("application/json-patch+json", "machines/vm-1", replace).await.refused(409, "patch-conflict");
    let half = json!([{ "op": "add", "path": "/half", "value": 1 }, { "op": "test", "path": "/n", "value": 3 }]);
    let conflict = patch("application/json-patch+json", "machines/vm-1", half).await.refused(409, "patch-conflict");
    assert!(conflict.contains("operation 1"), "{conflict}");
    let ops = json!([{ "field": "labels", "add": "gpu" }, { "field": "labels", "add": "old" },
                     { "field": "labels", "remove": "old" }, { "field": "at", "key": "zone", "set": "eu" }]);
    patch("application/vnd.folkmoot.ops+json", "machines/vm-1", ops).await.ok();
    patch("application/json", "machines/vm-1", json!({ "status": "idle" })).await.ok();
    let fields = json!({ "n": 2, "labels": ["gpu"], "at": { "zone": "eu" }, "status": "idle" });
    assert_eq!(http.fields("machines/vm-1").await, fields);
    let detail = http.ops("machines/vm-1", json!([{ "field": "n", "add": 1 }])).await.refused(422, "does-not-fit");
    assert!(detail.contains("`n`"), "{detail}");
    let list = patch("application/merge-patch+json", "machines/vm-1", json!([1])).await.refused(400, "bad-json");
    assert!(list.contains("line 1"), "{list}");
    patch("text/plain", "machines/vm-1", json!({})).await.refused(415, "media-type");
    let untyped = http.send("PATCH", "/v1/docs/machines/vm-1", &[], "{}").await.unwrap().refused(415, "media-type");
    assert!(untyped.contains("application/vnd.folkmoot.ops+json"), "a patch without a type is ambiguous: {untyped}");
}

#[tokio::test]
async fn a_batch_is_written_whole_or_not_at_all() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let put = |id: &str| json!({ "op": "put", "collection": "machines", "id": id, "fields": { "n": 1 } });
    let missing = json!({ "op": "delete", "collection": "machines", "id": "nobody" });
    let batch = async |writes: Value| http.ask("POST", "/v1/batch", &[], json!({ "writes": writes })).await;
    let detail = batch(json!([put("a"), put("b"), missing])).await.refused(404, "not-found");
    assert!(detail.contains("write 2"), "{detail}");
    assert_eq!(http.list("machines").await, []);
    let receipt = batch(json!([put("a"), put("b")])).await.ok();
    assert!(receipt["dot"].is_string() && receipt["durability"] == "local", "{receipt}");
    let pages = http.get("/v1/docs/machines?limit=1").await.ok();
    assert_eq!((&pages["items"][0]["id"], &pages["next"]), (&json!("a"), &json!("a")));
    let rest = http.get("/v1/docs/machines?limit=1&after=a").await.ok();
    assert_eq!((&rest["items"][0]["id"], &rest["next"]), (&json!("b"), &Value::Null));
    let prefixed = http.get("/v1/docs/machines?prefix=b").await.ok();
    assert_eq!((&prefixed["items"][0]["id"], prefixed["items"].as_array().unwrap().len()), (&json!("b"), 1));
    let ops = json!({ "op": "patch", "collection": "machines", "id": "a", "ops": [{ "field": "seen", "incr": 2 }] });
    let new = json!({ "op": "patch", "collection": "machines", "id": "c", "fields": { "x": true }, "upsert": true });
    batch(json!([put("a"), ops, new])).await.ok();
    assert_eq!(http.fields("machines/a").await, json!({ "n": 1, "seen": 2 }));
    assert_eq!(http.fields("machines/c").await, json!({ "x": true }));
}

#[tokio::test]
async fn a_schema_is_replicated_and_enforced() {
    let cluster = Cluster::start(2).await;
    let schema = json!({ "fields": { "restarts": { "type": "gcounter" }, "best": { "type": "max" } } });
    assert_eq!(cluster[0].http.get("/v1/schemas/jobs").await.ok()["origin"], "inferred");
    let declared = cluster[0].http.ask("PUT", "/v1/schemas/jobs", &[], schema).await;
    declared.ok();
    let clock = declared.header("folkmoot-clock").to_owned();
    let there = cluster[1].http.ask("GET", "/v1/schemas/jobs", &[("folkmoot-clock", &clock)], Value::Null).await.ok();
    assert_eq!((&there["fields"]["best"]["type"], &there["origin"]), (&json!("max"), &json!("declared")), "{there}");
    let list = cluster[1].http.get("/v1/schemas").await.ok();
    let has = |name: &str, origin: &str| {
        let mut items = list["items"].as_array().unwrap().iter();
        items.any(|item| item["collection"] == name && item["origin"] == origin)
    };
    assert!(has("jobs", "declared") && has("workers", "builtin"), "{list}");
    let http = &cluster[1].http;
    http.put("jobs/j-1", json!({ "restarts": 2, "best": 10 })).await.ok();
    http.ops("jobs/j-1", json!([{ "field": "best", "set": 7 }])).await.ok();
    assert_eq!(http.fields("jobs/j-1").await, json!({ "restarts": 2, "best": 10 }));
    for ops in [json!([{ "field": "restarts", "set": "many" }]), json!([{ "field": "restarts", "incr": -1 }])] {
        let detail = http.ops("jobs/j-1", ops).await.refused(422, "does-not-fit");
        assert!(detail.contains("restarts"), "{detail}");
    }
    let toml = "[fields.a]\ntype = \"nonsense\"\n";
    let bad = http.send("PUT", "/v1/schemas/jobs", &[("content-type", "application/toml")], toml).await.unwrap();
    let detail = bad.refused(422, "bad-schema");
    assert!(detail.contains("line 2"), "the line is named: {detail}");
}

#[tokio::test]
async fn malformed_oversized_and_foreign_requests_get_specific_errors() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let raw = async |path: &str, headers: &[(&str, &str)], body: Vec<u8>| {
        let headers = [&[("content-type", "application/json")], headers].concat();
        http.send("PUT", path, &headers, body).await.unwrap()
    };
    let broken = raw("/v1/docs/machines/a", &[], b"{\"a\":1,\n\"b\":}".to_vec()).await;
    assert!(broken.refused(400, "bad-json").contains("line 2 column 5"));
    assert_eq!((&broken.json()["line"], &broken.json()["column"]), (&json!(2), &json!(5)));
    raw("/v1/docs/machines/a", &[], b"[".repeat(100_000)).await.refused(400, "bad-json");
    for body in ["", "[]", "1", "null", "{} {}", "{\"a\":\"\u{1}\"}", "{\"a\":1e999}"] {
        let detail = raw("/v1/docs/machines/a", &[], body.into()).await.refused(400, "bad-json");
        assert!(detail.contains("line "), "{detail}");
    }
    raw("/v1/docs/machines/a", &[("content-encoding", "gzip")], b"{}".to_vec()).await.refused(415, "media-type");
    raw("/v1/docs/Vms/a", &[], b"{}".to_vec()).await.refused(400, "bad-name");
    for query in
        ["durability=x", "durability=", "durability=replicas:0", "durability=replicas:9", "colour=red", "wait_ms=30001"]
    {
        raw(&format!("/v1/docs/machines/a?{query}"), &[], b"{}".to_vec()).await.refused(400, "bad-parameter");
    }
    raw("/v1/docs/machines/a", &[("folkmoot-clock", "nonsense")], b"{}".to_vec()).await.refused(400, "bad-clock");
    raw("/v1/docs/machines/a", &[("host", "evil.example")], b"{}".to_vec()).await.refused(403, "foreign-host");
    raw("/v1/docs/machines/a", &[("origin", "http://evil.example")], b"{}".to_vec())
        .await
        .refused(403, "foreign-origin");
    let large = json!({ "text": "x".repeat((8 << 20) + 1) }).to_string().into_bytes();
    raw("/v1/docs/machines/a", &[], large).await.refused(413, "body-too-large");
    for query in ["limit=0", "limit=1001", "limit=x", "limit=1&limit=2", "limits=1", "durability=local"] {
        let detail = http.get(&format!("/v1/docs/machines?{query}")).await.refused(400, "bad-parameter");
        assert!(detail.contains(query.split('=').next().unwrap()), "{detail}");
    }
    http.get("/v1/nothing").await.refused(404, "no-such-path");
    assert_eq!(http.list("machines").await, [], "nothing was written");
    let long = "i".repeat(512);
    http.put(&format!("machines/{long}"), json!({ "n": 1 })).await.ok();
    http.put("machines/a/b%20c/%C3%BC", json!({ "n": 2 })).await.ok();
    let ids: Vec<String> = http.list("machines").await.into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["a/b c/ü", &long]);
}

#[tokio::test]
async fn without_chaos_no_partition_can_be_made_over_the_api() {
    let mut cluster = Cluster::empty().await;
    let mut launch = cluster.next("memory");
    launch.more.retain(|flag| flag != "--chaos");
    let node = cluster.launch(launch).await;
    let http: &Http = &cluster[node].http;
    http.ask("POST", "/v1/chaos/block", &[], json!({ "peers": [] })).await.refused(404, "chaos-disabled");
    http.ask("DELETE", "/v1/chaos/block", &[], Value::Null).await.refused(404, "chaos-disabled");
}

#[tokio::test]
async fn a_node_describes_itself() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let openapi = http.get("/openapi.json").await.ok();
    assert!(openapi["openapi"].as_str().unwrap().starts_with("3."));
    for path in ["/v1/docs/{collection}/{id}", "/v1/batch", "/v1/watch", "/v1/cluster", "/metrics"] {
        assert!(openapi["paths"][path].is_object(), "{path} is missing in {:?}", openapi["paths"]);
    }
    assert_eq!(http.get("/healthz").await.status, 200);
    let lag = json!({ "behind_ms": 0, "missing_writes": 0, "unreachable_members": 0 });
    assert_eq!(http.get("/readyz").await.ok(), json!({ "ready": true, "reasons": [], "lag": lag }));
    let before = http.metric("folkmoot_ops_written_total").await;
    http.put("machines/vm-1", json!({ "n": 1 })).await.ok();
    assert!(http.metric("folkmoot_ops_written_total").await > before);
}

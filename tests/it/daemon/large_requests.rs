//! The memory of large requests and answers. Parsed JSON can take a hundred times the size of its text.

use std::time::Duration;

use folkmoot_system::process::Process;
use futures::future::join_all;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Node, Reply, until};

const MIB: usize = 1 << 20;
const JSON: [(&str, &str); 1] = [("content-type", "application/json")];
const LINES: [(&str, &str); 1] = [("content-type", "application/x-ndjson")];
const POINT: &str = r#"{"t":1799000000,"v":7}"#;

/// A list of copies of `item` with just under this many bytes.
fn list(item: &str, bytes: usize) -> String {
    format!("[{}]", vec![item; (bytes - 8) / (item.len() + 1)].join(","))
}

fn nested_objects() -> String {
    format!("{}0{}", r#"{"":"#.repeat(60), "}".repeat(60))
}

async fn start(budget_mib: usize) -> Cluster {
    let mut cluster = Cluster::empty().await;
    let mut launch = cluster.next("sled").with(format!("--memory-budget={budget_mib}MiB"));
    // Like the allocator of the packages, that of glibc then lets a thread use the memory that another has freed.
    launch.variables.push(("MALLOC_ARENA_MAX", "1".to_owned()));
    cluster.launch(launch).await;
    cluster
}

/// `None` on a system that does not tell.
fn peak_bytes(node: &Node) -> Option<usize> {
    Process::of(node.pid()).peak_allocated_bytes().map(|bytes| bytes as usize)
}

/// Repeats a request while the node is busy.
async fn patiently(http: &Http, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    until(path, Duration::from_secs(600), async || match http.send(method, path, headers, body.to_owned()).await {
        Ok(reply) if reply.status == 503 => Err(String::from_utf8_lossy(&reply.body).into_owned()),
        Err(error) if error.is_timeout() => Err(error.to_string()),
        answer => Ok(answer.unwrap()),
    })
    .await
}

/// Counts the documents on all pages, without parsing them.
async fn count(http: &Http, path: &str) -> usize {
    #[derive(Deserialize)]
    struct Page {
        items: Vec<IgnoredAny>,
        next: Option<String>,
    }
    let mut count = 0;
    let mut after = String::new();
    loop {
        let reply = patiently(http, "GET", &format!("{path}{after}"), &[], "").await;
        assert_eq!(reply.status, 200, "{}", String::from_utf8_lossy(&reply.body));
        let page: Page = serde_json::from_slice(&reply.body).unwrap();
        count += page.items.len();
        let Some(next) = page.next else { return count };
        after = format!("&after={next}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sixteen_clients_with_documents_of_the_worst_shapes_stay_within_half_a_budget_more() {
    const BUDGET_MIB: usize = 300;
    let cluster = start(BUDGET_MIB).await;
    let http = &cluster[0].http;
    let items = [POINT, r#"{"a":1}"#, "[[0]]", &nested_objects()];
    let oversized = format!(r#"{{"values":{}}}"#, list(r#"{"a":1}"#, 7 * MIB));
    let client = async |n: usize| {
        let values = list(items[n % items.len()], MIB);
        let path = format!("/v1/docs/shapes/{n:02}");
        patiently(http, "PUT", &path, &JSON, &format!(r#"{{"values":{values}}}"#)).await.ok();
        let read = patiently(http, "GET", &path, &[], "").await;
        assert!(String::from_utf8(read.body).unwrap().contains(&values), "{path} has changed");
        assert!(count(http, "/v1/docs/shapes?limit=1000").await >= 1);
        assert_eq!(count(http, &format!("/v1/docs/shapes?where=id==%22{n:02}%22")).await, 1);
        patiently(http, "PUT", &path, &JSON, &oversized).await.refused(413, "body-too-large");
    };
    join_all((0..16).map(client)).await;
    assert_eq!(count(http, "/v1/docs/shapes?limit=1000").await, 16);
    let export = http.get("/v1/export?collections=shapes").await.body;
    assert_eq!(export.iter().filter(|byte| **byte == b'\n').count(), 16);
    let peak_mib = peak_bytes(&cluster[0]).unwrap_or(0) / MIB;
    eprintln!("peak: {peak_mib} MiB");
    assert!(peak_mib <= BUDGET_MIB * 3 / 2, "the node took {peak_mib} MiB");
}

#[tokio::test]
async fn an_oversized_request_is_refused_before_it_is_parsed() {
    let cluster = start(400).await;
    let node = &cluster[0];
    let before = peak_bytes(node).unwrap_or(0);
    let send =
        async |method, path, headers: &[_], body: String| node.http.send(method, path, headers, body).await.unwrap();

    // Parsed, these fields would take 45 MiB.
    let long = list(POINT, MIB + MIB / 4);
    let fields = format!(r#"{{"points":{long}}}"#);
    let too_long = format!("field `points`: a value has {} bytes", long.len() + 1);
    let batch = format!(r#"{{"writes":[{{"op":"put","collection":"c","id":"a","fields":{fields}}}]}}"#);
    for (method, path, body) in [("PUT", "/v1/docs/c/a", fields.clone()), ("POST", "/v1/batch", batch)] {
        let said = send(method, path, &JSON, body).await.refused(422, "does-not-fit");
        assert!(said.contains(&too_long), "{said}");
    }
    let line = |id: &str, fields: &str| format!("{{\"collection\":\"c\",\"id\":\"{id}\",\"fields\":{fields}}}\n");
    let imported = send("POST", "/v1/import", &LINES, line("a", &fields) + &line("b", "{}")).await.ok();
    assert_eq!((&imported["documents"], &imported["refused"][0]["document"]), (&json!(1), &json!("c/a")));
    assert!(imported["refused"][0]["cause"].as_str().unwrap().contains(&too_long), "{imported}");

    // This would take 131 MiB, and the node makes copies.
    let task = format!(r#"{{"payload":{}}}"#, list(&nested_objects(), MIB));
    let said = send("POST", "/v1/queues/q", &JSON, task).await.refused(413, "body-too-large");
    assert!(said.contains("`memory_budget`"), "{said}");
    let growth = peak_bytes(node).unwrap_or(0).saturating_sub(before);
    assert!(growth < 30 * MIB, "the node grew by {growth} bytes");
}

#[tokio::test]
async fn a_declared_set_may_be_longer_than_one_value() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.ask("PUT", "/v1/schemas/c", &[], json!({ "fields": { "names": { "type": "orset" } } })).await.ok();
    let names = Vec::from_iter((0..300).map(|n| format!("{n:04000}")));
    http.put("c/a", json!({ "names": names })).await.ok();
    assert_eq!(http.fields("c/a").await["names"], json!(names));
}

#[tokio::test]
async fn a_json_patch_cannot_multiply_small_objects_beyond_the_memory() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let item: Value = serde_json::from_str(&nested_objects()).unwrap();
    http.put("c/a", json!({ "items": vec![item; 100] })).await.ok();
    let copies = (0..30).map(|n| json!({ "op": "copy", "from": "/items", "path": format!("/copy{n}") }));
    let media = [("content-type", "application/json-patch+json")];
    let said = http.ask("PATCH", "/v1/docs/c/a", &media, copies.collect()).await.refused(409, "patch-conflict");
    assert!(said.contains("copy or move too much"), "{said}");
}

/// The values of the documents `c/small` and `c/large` in each way to read them, without the field `padding`.
async fn assert_read_alike(http: &Http) -> Value {
    let without_padding = |mut fields: Value| {
        fields.as_object_mut().unwrap().remove("padding");
        fields
    };
    let expected = without_padding(http.fields("c/small").await);
    let read = http.document("c/large").await;
    let listed = http.get("/v1/docs/c?prefix=large").await.ok()["items"][0].take();
    let found = http.get("/v1/docs/c?where=id==%22large%22").await.ok()["items"][0].take();
    let export = http.get("/v1/export?collections=c").await.body;
    let exported: Value = serde_json::from_slice(export.split(|byte| *byte == b'\n').next().unwrap()).unwrap();
    for document in [&read, &listed, &found, &exported] {
        assert_eq!(without_padding(document["fields"].clone()), expected);
    }
    // A condition decodes the whole document.
    let unchanged = [("if-match", read["etag"].as_str().unwrap())];
    http.ask("PATCH", "/v1/docs/c/large", &unchanged, json!({})).await.ok();
    expected
}

/// The node sends the lists and objects of a large document as they are stored, and decodes those of a small one.
#[tokio::test]
async fn a_large_document_reads_like_a_small_one() {
    let cluster = Cluster::start(2).await;
    let [a, b] = [&cluster[0].http, &cluster[1].http];
    let both = [("c/small", String::new()), ("c/large", "x".repeat(100_000))];
    let fields = |padding: &str| {
        json!({
            "padding": padding, "list": [1.5, "\"\n]", { "b": null, "a": [] }], "text": "[1]", "set": [2, 1],
            "map": { "list": [[]], "object": { "n": 1 } }, "edited": { "object": { "n": 1 } },
        })
    };
    for (name, padding) in &both {
        a.put(name, fields(padding)).await.ok();
        a.ops(name, json!([{ "field": "set", "add": 3 }, { "field": "added", "set": [4] }])).await.ok();
        a.ask("PATCH", &format!("/v1/docs/{name}"), &[], json!({ "edited": { "object": { "m": [2] } } })).await.ok();
    }
    cluster.agree().await;
    assert_eq!(assert_read_alike(b).await["edited"], json!({ "object": { "m": [2], "n": 1 } }));

    // An edit of a document that is deleted and created again meanwhile stays hidden.
    cluster.partition(&[&[0], &[1]]).await;
    for (name, padding) in &both {
        b.ops(name, json!([{ "field": "lost", "set": [5] }])).await.ok();
        a.delete(name).await.ok();
        a.put(name, fields(padding)).await.ok();
    }
    cluster.heal().await;
    cluster.agree().await;
    assert_eq!(assert_read_alike(a).await["lost"], Value::Null);

    cluster.partition(&[&[0], &[1]]).await;
    for (http, value) in [(a, 6), (b, 7)] {
        for (name, _) in &both {
            http.ops(name, json!([{ "field": "list", "set": [value] }])).await.ok();
        }
    }
    cluster.heal().await;
    cluster.agree().await;
    assert_read_alike(a).await;
    assert_eq!(a.document("c/large").await["siblings"]["list"].as_array().unwrap().len(), 2);
}

//! A path means the same value in every place that takes one.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde_json::{Value, json};

use crate::conflicts::embeddings::{endpoint, gets_vector};
use crate::harness::{Cluster, Node};

/// All paths with up to one step, and some with up to four.
fn seeds() -> impl Iterator<Item = usize> {
    (0..5).chain((7..341).step_by(37))
}

/// Wraps a value in the lists and objects that the digits of `seed` choose. Also returns the path that leads back to it.
fn nest(mut seed: usize, value: impl Into<Value>) -> (Value, String) {
    let (field, start) = [("top", "top"), ("top", "doc.top"), ("top.level", "doc[\"top.level\"]")][seed % 3];
    let mut nested = value.into();
    let mut steps = String::new();
    while seed > 0 {
        seed -= 1;
        let (outer, step) = match seed % 4 {
            0 => (json!({ "plain": nested, "other": 1 }), ".plain"),
            1 => (json!([0, nested]), "[1]"),
            2 => (json!({ "example.org/a,b": nested, "example": { "org/a,b": 1 } }), "[\"example.org/a,b\"]"),
            _ => (json!({ "1": nested }), "['1']"),
        };
        nested = outer;
        steps.insert_str(0, step);
        seed /= 4;
    }
    (json!({ field: nested }), format!("{start}{steps}"))
}

#[tokio::test]
async fn every_place_finds_the_same_value_at_a_path() {
    let mut cluster = Cluster::empty().await;
    let url = endpoint(Arc::new(AtomicBool::new(true))).await;
    cluster.launch(cluster.next("redb").with(format!("--embeddings={url}#one"))).await;
    let node = &cluster[0];
    for seed in seeds() {
        let collection = format!("c{seed}");
        let path = nest(seed, 0).1;
        let in_check = if path.starts_with("doc") { path.clone() } else { format!("doc.{path}") };
        let rules = json!([
            { "name": "small", "check": format!("{in_check} < 100") },
            { "name": "unique", "exclusive": path },
            { "name": "sum", "check": "id != 'a' || total != 25", "over": { "collection": collection, "where": "true", "sum": path } },
        ]);
        let schema = json!({ "index": [path], "rules": rules });
        node.http.ask("PUT", &format!("/v1/schemas/{collection}"), &[], schema).await.ok();
        for (id, value) in [("a", 7), ("b", 11), ("c", 7)] {
            node.http.put(&format!("{collection}/{id}"), nest(seed, value).0).await.ok();
        }
        node.http.put(&format!("{collection}/d"), nest(seed, 100).0).await.refused(422, "does-not-fit");
        check_searches(node, &collection, &path).await;
        let has_both = |page: &Value| page["items"].as_array().unwrap().len() == 2;
        node.http.shows(&format!("/v1/conflicts?collection={collection}"), has_both).await;
        check_incr(node, &format!("{collection}/b"), seed).await;

        node.http.ask("PUT", &format!("/v1/schemas/texts{seed}"), &[], json!({ "embed": path })).await.ok();
        node.http.put(&format!("texts{seed}/a"), nest(seed, "x".repeat(seed + 1)).0).await.ok();
    }
    for seed in seeds() {
        gets_vector(&node.http, &format!("texts{seed}/a"), &"x".repeat(seed + 1), "one").await;
    }

    node.http.ask("PUT", "/v1/schemas/flat", &[], json!({ "embed": "a.b" })).await.ok();
    node.http.put("flat/a", json!({ "a.b": "the field", "a": { "b": "key" } })).await.ok();
    gets_vector(&node.http, "flat/a", "the field", "one").await;
}

/// The documents have 7, 11 and 7 at this path.
async fn check_searches(node: &Node, collection: &str, path: &str) {
    let ls = async |args: &[&str]| {
        let ended = node.cli(&[&["--json", "ls", collection], args].concat()).await;
        assert_eq!(ended.stderr, "", "{args:?}");
        ended.json_lines()
    };
    let filter = format!("{path} == 11");
    let found = ls(&["--where", &filter, "--select", path]).await;
    let selected = found.iter().flat_map(|it| it["fields"].as_object().unwrap().values());
    assert_eq!(Vec::from_iter(selected), [11], "{path}");
    assert_eq!(ls(&["--sort", &format!("-{path}")]).await[0]["id"], "b", "{path}");
    assert_eq!(ls(&["--count-by", path]).await[0], json!({ "value": 7, "count": 2 }), "{path}");
    assert_eq!(ls(&["--sum", path]).await[0]["sum"], 25, "{path}");
}

/// Only a field or one of its keys can be a counter. Any other path must be refused, and never count elsewhere.
async fn check_incr(node: &Node, document: &str, seed: usize) {
    let path = nest(seed, 0).1;
    let can_count = seed < 5 && !path.ends_with("[1]");
    let ended = node.cli(&["incr", document, &path, "2"]).await;
    if can_count {
        ended.ok();
    } else {
        assert!(ended.failed(2).contains("lies deeper"), "{path}");
    }
    assert_eq!(node.http.fields(document).await, nest(seed, if can_count { 13 } else { 11 }).0, "{path}");
}

#[tokio::test]
async fn a_dry_run_reports_the_paths_of_a_schema_that_name_nothing() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("pods/a", json!({ "spec": { "ip": "a", "cpus": 1, "note": "b" } })).await.ok();
    let dry_run = async |ip: &str, cpus: &str, note: &str| {
        let over = json!({ "collection": "pods", "where": "true", "sum": cpus });
        let rules = json!([{ "name": "a", "exclusive": ip }, { "name": "b", "check": "total < 9", "over": over }]);
        let file = tempfile::NamedTempFile::new().unwrap();
        let schema = json!({ "rules": rules, "embed": note, "fields": { "spec.ip": { "type": "lww" } } });
        std::fs::write(&file, schema.to_string()).unwrap();
        node.cli(&["schema", "put", "pods", file.path().to_str().unwrap(), "--dry-run"]).await.stderr
    };
    let said = dry_run("spec.ip", "spec.cpus", "spec.note").await;
    assert!(!said.contains("no document has") && said.contains("`spec.ip` is declared as one field"), "{said}");
    let said = dry_run("spec.pi", "spec.cpu", "spec.notes").await;
    for path in ["spec.pi", "spec.cpu", "spec.notes"] {
        assert!(said.contains(&format!("`{path}`. Check its name")), "{said}");
    }
}

#[tokio::test]
async fn a_path_that_names_nothing_is_reported() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("pods/a", json!({ "labels": { "example.org/team": "blue" }, "ports": [80] })).await.ok();
    for flag in ["--sort", "--select", "--count-by", "--sum"] {
        for path in ["labels.example.org/team", "ports[1]"] {
            let said = node.cli(&["ls", "pods", flag, path]).await.stderr;
            assert!(said.contains(&format!("no document has a value at `{path}`")), "{flag} {path}: {said}");
        }
        assert!(node.cli(&["ls", "pods", flag, "ports[*]"]).await.failed(2).contains("is not a path"));
    }
    assert!(node.cli(&["ls", "pods", "--where", "labels.tema != 'red'"]).await.stderr.contains("`labels.tema`"));
}

#[tokio::test]
async fn incr_takes_a_path_and_never_splits_a_counter() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.incr("stats/a", "example.org", 1).await.ok();
    for path in ["env.count", "env['a.b']", "doc[\"example.org\"]"] {
        node.cli(&["incr", "stats/a", path]).await.ok();
    }
    assert!(node.cli(&["incr", "stats/a", "example.org"]).await.failed(2).contains("doc[\"example.org\"]"));
    node.http.incr("stats/a", "env.count", 1).await.refused(422, "does-not-fit");
    assert_eq!(node.http.fields("stats/a").await, json!({ "env": { "count": 1, "a.b": 1 }, "example.org": 2 }));
}

//! A path means the same value in every place that takes one.

use serde_json::{Value, json};

use crate::harness::Cluster;

/// Wraps a value in the lists and objects that the digits of `seed` choose, and returns the path that leads back to it.
fn nest(mut seed: usize, value: u64) -> (Value, String) {
    let mut nested = json!(value);
    let mut path = String::new();
    while seed > 0 {
        let (outer, step) = match seed % 4 {
            0 => (json!({ "plain": nested, "other": 1 }), ".plain"),
            1 => (json!([0, nested]), "[1]"),
            2 => (json!({ "example.org/a,b": nested, "example": { "org/a,b": 1 } }), "[\"example.org/a,b\"]"),
            _ => (json!({ "1": nested }), "['1']"),
        };
        nested = outer;
        path.insert_str(0, step);
        seed /= 4;
    }
    (json!({ "top": nested }), format!("top{path}"))
}

#[tokio::test]
async fn every_place_finds_the_same_value_at_a_path() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for seed in (0..256).step_by(23) {
        let collection = format!("c{seed}");
        let path = nest(seed, 0).1;
        let rules = json!([
            { "name": "small", "check": format!("doc.{path} < 100") },
            { "name": "unique", "exclusive": path },
            { "name": "sum", "check": "id != 'a' || total != 25", "over": { "collection": collection, "where": "true", "sum": path } },
        ]);
        let schema = json!({ "index": [path], "rules": rules });
        node.http.ask("PUT", &format!("/v1/schemas/{collection}"), &[], schema).await.ok();
        for (id, value) in [("a", 7), ("b", 11), ("c", 7)] {
            node.http.put(&format!("{collection}/{id}"), nest(seed, value).0).await.ok();
        }
        node.http.put(&format!("{collection}/d"), nest(seed, 100).0).await.refused(422, "does-not-fit");

        let ls = async |args: &[&str]| {
            let ended = node.cli(&[&["--json", "ls", &collection], args].concat()).await;
            assert_eq!(ended.stderr, "", "{args:?}");
            ended.json_lines()
        };
        let found = ls(&["--where", &format!("{path} == 11"), "--select", &path]).await;
        assert_eq!(Vec::from_iter(found.iter().map(|it| &it["fields"][&path])), [11], "{path}");
        assert_eq!(ls(&["--sort", &format!("-{path}")]).await[0]["id"], "b", "{path}");
        assert_eq!(ls(&["--count-by", &path]).await[0], json!({ "value": 7, "count": 2 }), "{path}");
        assert_eq!(ls(&["--sum", &path]).await[0]["sum"], 25, "{path}");
        let has_both = |page: &Value| page["items"].as_array().unwrap().len() == 2;
        node.http.shows(&format!("/v1/conflicts?collection={collection}"), has_both).await;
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

//! Commands that handle many documents or read files: their cost, and their limits.

use std::fs::{self, File};

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http};

async fn import(cluster: &Cluster, documents: impl IntoIterator<Item = (&str, String, Value)>) -> Ended {
    let line = |(collection, id, fields)| json!({ "collection": collection, "id": id, "fields": fields }).to_string();
    let file = cluster.dir().join("documents.jsonl");
    fs::write(&file, Vec::from_iter(documents.into_iter().map(line)).join("\n")).unwrap();
    cluster[0].cli(&["import", file.to_str().unwrap(), "--json"]).await
}

async fn requests(http: &Http, route: &str) -> f64 {
    http.metric_where("folkmoot_http_requests_total", &format!("route=\"{route}\"")).await
}

#[tokio::test]
async fn import_and_rm_need_one_request_for_a_thousand_documents() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let documents = (0..1_500).map(|n| ("c", format!("{n:04}"), json!({ "n": n })));
    assert_eq!(import(&cluster, documents).await.json()["documents"], 1_500);
    assert_eq!(requests(http, "/v1/import").await, 2.0);
    let written_at = async |id: &str| http.get(&format!("/v1/history/c/{id}")).await.ok()["items"][0]["at"].take();
    assert_eq!(written_at("0000").await, written_at("0099").await, "the documents share a write");

    assert_eq!(cluster[0].cli(&["rm", "c/*", "--force", "--json"]).await.json()["deleted"], 1_500);
    assert_eq!((requests(http, "/v1/batch").await, requests(http, "/v1/writes").await), (2.0, 0.0));
    assert_eq!(http.list("c").await, []);
}

#[tokio::test]
async fn an_import_goes_on_beside_a_refused_document_and_reports_what_a_type_keeps() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.ask("PUT", "/v1/schemas/peaks", &[], json!({ "fields": { "most": { "type": "max" } } })).await.ok();
    http.put("peaks/a", json!({ "most": 9, "old": true })).await.ok();
    let report = import(&cluster, [("peaks", "a".to_owned(), json!({ "most": 1 }))]).await.json();
    assert_eq!(report["kept"], json!([{ "line": 1, "document": "peaks/a", "fields": ["most"] }]));
    assert_eq!(http.fields("peaks/a").await, json!({ "most": 9 }));

    let too_deep = (0..115).fold(json!(0), |inner, _| json!([inner]));
    let values = [json!(0), json!({ "k".repeat(5_000): 1 }), json!(2), too_deep, json!(4)];
    let documents = values.into_iter().enumerate().map(|(n, value)| ("c", n.to_string(), json!({ "v": value })));
    let ended = import(&cluster, documents).await;
    assert!(
        ended.failed(1).contains("line 2: c/1 was not") && ended.stderr.contains("line 4: c/3 was not"),
        "{ended:?}"
    );
    assert_eq!(Vec::from_iter(http.list("c").await.into_iter().map(|(id, _)| id)), ["0", "2", "4"]);

    import(&cluster, [1, 2].map(|n| ("c", "twice".to_owned(), json!({ "v": n })))).await.ok();
    assert_eq!(http.fields("c/twice").await, json!({ "v": 2 }));
}

#[tokio::test]
async fn rm_deletes_documents_whose_values_exceed_one_batch() {
    let cluster = Cluster::start(1).await;
    let keys = Value::from_iter((0..1_000).map(|n| (n.to_string(), 0)));
    for id in 0..66 {
        cluster[0].http.put(&format!("c/{id}?durability=memory"), json!({ "keys": keys })).await.ok();
    }
    assert_eq!(cluster[0].cli(&["rm", "c/*", "--force", "--json"]).await.json()["deleted"], 66);
}

#[tokio::test]
async fn a_command_refuses_a_file_that_is_far_too_large() {
    let cluster = Cluster::start(1).await;
    let path = cluster.dir().join("huge");
    File::create(&path).unwrap().set_len(65 << 20).unwrap();
    let huge = path.to_str().unwrap();
    let out = format!("{huge}.out");
    for (args, bytes_max) in [
        (&["timeline", "import", huge][..], 64 << 20),
        (&["template", huge, &out, "--once"], 1 << 20),
        (&["config", "show", "--config", huge], 1 << 20),
    ] {
        let ended = cluster[0].cli(args).await;
        let said = format!("it has more than {bytes_max} bytes");
        assert!(ended.code != Some(0) && ended.stderr.contains(&said), "{args:?}: {:.300}", ended.stderr);
    }
}

async fn render(cluster: &Cluster, template: &str) -> Ended {
    let [input, out] = ["in", "out"].map(|name| cluster.dir().join(name));
    fs::write(&input, template).unwrap();
    cluster[0].cli(&["template", input.to_str().unwrap(), out.to_str().unwrap(), "--once"]).await
}

#[tokio::test]
async fn a_template_that_runs_away_fails_and_keeps_the_file() {
    let cluster = Cluster::start(1).await;
    render(&cluster, "old").await.ok();
    let large = "{% set text = 'x' * 1000000 %}{% for _ in range(700) %}";
    for (template, said) in [
        (format!("{large}{{{{ text }}}}{{% endfor %}}"), "more than 64 MiB"),
        (format!("{large}{{% set copy = text ~ 'y' %}}{{% endfor %}}"), "more than 10000000 steps"),
        ("{% macro again() %}{{ again() }}{% endmacro %}{{ again() }}".to_owned(), "recursion limit"),
    ] {
        let ended = render(&cluster, &template).await;
        assert!(ended.failed(1).contains(said), "{template}: {ended:?}");
    }
    assert_eq!(fs::read_to_string(cluster.dir().join("out")).unwrap(), "old");
}

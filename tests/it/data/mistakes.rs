//! A wrong schema or policy is refused, stays small if it is forced, and can be taken back.

use std::process::Command;

use folkmoot::schemas::Schema;
use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, WEST, next_millisecond};
use crate::harness::{Cluster, Http, LIMIT, eventually, program_path, run_with_input};

const MISSPELLED: &str = r#"{"rules": [{"name": "positive", "check": "doc.sise > 0"}]}"#;
const TOO_SHORT: &str = r#"{"ttl_delete": true, "fields": {"size": {"type": "lww", "ttl_ms": 86400}}}"#;
const SHARED: &str = r#"{"rules": [{"name": "unique", "exclusive": "size"}]}"#;

async fn load(http: &Http, count: usize) {
    let put =
        |n: usize| json!({ "op": "put", "collection": "items", "id": format!("{n:02}"), "fields": { "size": 1 } });
    http.post("/v1/batch", json!({ "writes": Vec::from_iter((0..count).map(put)) })).await.ok();
    for _ in 0..4 {
        next_millisecond().await;
    }
}

#[tokio::test]
async fn each_way_to_write_a_schema_refuses_one_that_deletes_documents_or_breaks_many() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    load(http, 11).await;
    let api = [("FOLKMOOT_API", http.base.as_str())];
    for (text, effect) in [
        (MISSPELLED, "11 of 11 documents would break a rule: items/00 breaks `positive`"),
        (SHARED, "11 of 11 documents would break a rule: items/00 breaks `unique`"),
        (TOO_SHORT, "delete 11 of 11 documents at once or within 15 minutes, such as items/00, items/01, items/02"),
    ] {
        let definition: Value = serde_json::from_str(text).unwrap();
        let document = json!({ "collection": "schemas", "id": "items", "fields": { "definition": definition } });
        let mut write = document.clone();
        write["op"] = json!("put");
        let imported = http.post("/v1/import", json!({ "documents": [document] })).await.ok();
        for said in [
            run_with_input(&["schema", "put", "--dry-run", "items", "-"], &api, text, LIMIT).await.failed(1).to_owned(),
            run_with_input(&["schema", "put", "items", "-"], &api, text, LIMIT).await.stderr,
            http.ask("PUT", "/v1/schemas/items", &[], definition.clone()).await.refused(422, "bad-schema"),
            http.put("schemas/items", document["fields"].clone()).await.refused(422, "bad-schema"),
            http.post("/v1/batch", json!({ "writes": [write] })).await.refused(422, "bad-schema"),
            imported["refused"][0]["cause"].to_string(),
        ] {
            assert!(said.contains(effect) && said.contains("--force"), "{said}");
        }
    }
    assert_eq!(http.get("/v1/schemas/items").await.ok()["origin"], "inferred");

    let forced = run_with_input(&["schema", "put", "items", "-", "--force", "--json"], &api, MISSPELLED, LIMIT).await;
    // What the documents break already does not stop the next change.
    let mut wider: Value = serde_json::from_str(MISSPELLED).unwrap();
    wider["fields"] = json!({ "zone": { "type": "lww", "default": "eu" } });
    http.ask("PUT", "/v1/schemas/items", &[], wider).await.ok();
    node.cli(&["schema", "rm", "items"]).await.ok();
    let restore = |force: bool| json!({ "documents": "schemas/items", "at": forced.json()["dot"], "force": force });
    let report = http.post("/v1/restore", restore(false)).await.ok();
    assert!(report["left_alone"][0]["reason"].to_string().contains("11 of 11 documents"), "{report}");
    assert_eq!(http.post("/v1/restore", restore(true)).await.ok()["created"], 1);

    node.cli(&["schema", "rm", "items"]).await.ok();
    http.delete("items/10").await.ok();
    run_with_input(&["schema", "put", "items", "-"], &api, MISSPELLED, LIMIT).await.ok();
}

#[tokio::test]
async fn an_embedded_node_takes_such_a_schema_only_by_force() {
    let node = folkmoot::Node::builder().start().await.unwrap();
    for n in 0..11 {
        node.collection("items").unwrap().put(&n.to_string(), &json!({ "size": 1 })).await.unwrap();
    }
    let schema = Schema::parse(MISSPELLED).unwrap();
    assert_eq!(node.schemas().effect("items", &schema).await.unwrap().broken, 11);
    assert!(node.schemas().set("items", &schema).await.unwrap_err().to_string().contains("11 of 11 documents"));
    node.schemas().force("items", &schema).await.unwrap();
    assert_eq!(node.schemas().get("items").0, schema);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_schema_that_would_make_each_read_or_expiry_costly_is_not_valid() {
    let cluster = Cluster::start(1).await;
    for (field, cause) in [
        (json!({ "type": "lww", "default": "x".repeat(1_000) }), "the defaults take more than 8 KiB"),
        (json!({ "type": "contested", "resolver": "expr", "expr": "1".repeat(200) }), "have 20000 bytes together"),
        (json!({ "type": "lww", "renamed_from": ["a#", "b#", "c#"] }), "more than 256 former names"),
        (json!({ "type": "lww", "ttl_ms": 1_000 }), "too many fields have `ttl_ms`"),
    ] {
        let declare =
            |n: usize| serde_json::from_str::<Value>(&field.to_string().replace('#', &n.to_string())).unwrap();
        let fields: Value = (0..100).map(|n| (format!("f{n}"), declare(n))).collect();
        let schema = json!({ "ttl_delete": field["ttl_ms"].is_u64(), "fields": fields });
        let refused = cluster[0].http.ask("PUT", "/v1/schemas/c?force=true", &[], schema).await;
        assert!(refused.refused(422, "bad-schema").contains(cause), "{refused:?}");
    }
}

#[tokio::test]
async fn a_policy_that_changes_many_values_needs_force() {
    let world = ConflictCluster::start().await;
    let names = Vec::from_iter((0..11).map(|n| format!("jobs/{n:02}?upsert=true")));
    world.both(&Vec::from_iter(names.iter().map(|name| (&**name, json!({ "f": 1 }), json!({ "f": 2 }))))).await;
    let http = world.http(WEST);
    let policy = |resolver| json!({ "rules": [{ "name": "r", "resolver": resolver }] });
    http.ask("PUT", "/v1/policies/p", &[], policy("max")).await.ok();
    let refused = http.put("policies/p", json!({ "definition": policy("min") })).await.refused(422, "bad-policy");
    assert!(
        refused.contains("11 of 11 conflicts") && refused.contains("`f` of jobs/00 from 2 (settled) to 1"),
        "{refused}"
    );
    // The policy `p` comes first, so this one changes nothing.
    http.ask("PUT", "/v1/policies/q", &[], policy("min")).await.ok();
    assert_eq!(world.reads("jobs/00", "f").await, 2);
    let file = world.0.dir().join("policy.json");
    std::fs::write(&file, policy("min").to_string()).unwrap();
    world.cli(&["conflicts", "policy", "put", "p", file.to_str().unwrap(), "--force"]).await.ok();
    assert_eq!(world.reads("jobs/00", "f").await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_alert_names_the_document_that_has_cut_the_history_short() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").with("--history-size=1MiB")).await;
    let http = &cluster[0].http;
    let write_and_look = async || {
        let noise: String = (0..10_000).map(|_| format!("{:016x}", rand::random::<u64>())).collect();
        http.put("status/busy", json!({ "data": noise })).await.ok();
        http.cluster().await["alerts"].to_string()
    };
    eventually("the alert", write_and_look, |it| it.contains("history_short") && it.contains("from status/busy")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_keeps_working_with_the_worst_valid_value_of_each_definition() {
    // The worst schema stops a node for 0.15 s. With a tenth of a core, its peer would rightly count it as down.
    let _room = Cluster::start_alone(0).await;
    let documents = std::env::var("FOLKMOOT_DOCUMENTS").unwrap_or_else(|_| "5000".to_owned());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mistakes.py");
    let output = Command::new("python3").args(["-B", script]).arg(program_path()).arg(documents).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

//! A rule of a schema refuses the writes that would break it.

use serde_json::{Value, json};

use crate::harness::{Cluster, Node};

async fn declare(node: &Node, collection: &str, rule: Value) {
    node.http.ask("PUT", &format!("/v1/schemas/{collection}"), &[], json!({ "rules": [rule] })).await.ok();
}

fn percent() -> Value {
    json!({ "name": "percent is 0 to 100", "check": "doc.percent >= 0 && doc.percent <= 100" })
}

#[tokio::test]
async fn no_form_of_write_breaks_a_rule() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    declare(node, "flags", percent()).await;
    node.http.put("flags/a", json!({ "percent": 10 })).await.ok();
    for args in [
        ["put", "flags/a", r#"{"percent":500}"#],
        ["put", "flags/a", r#"{"percent":"1OO"}"#],
        ["put", "flags/a", "{}"],
        ["put", "flags/new", r#"{"percent":-1}"#],
        ["patch", "flags/a", r#"{"percent":101}"#],
        ["patch", "flags/a", r#"{"percent":null}"#],
    ] {
        let ended = node.cli(&args).await;
        assert!(ended.stderr.contains("would break the rule `percent is 0 to 100`"), "{args:?}: {}", ended.stderr);
    }
    node.http.incr("flags/a", "percent", 91).await.refused(422, "does-not-fit");
    let put =
        |id: &str, percent: u64| json!({"op": "put", "collection": "flags", "id": id, "fields": {"percent": percent}});
    node.http.post("/v1/batch", json!({ "writes": [put("b", 1), put("c", 500)] })).await.refused(422, "does-not-fit");
    assert_eq!(node.http.list("flags").await, [("a".to_owned(), json!({ "percent": 10 }))]);

    // Only the end of a batch counts.
    node.http.post("/v1/batch", json!({ "writes": [put("a", 500), put("a", 50)] })).await.ok();
    node.http.delete("flags/a").await.ok();
}

#[tokio::test]
async fn a_restore_may_break_a_rule_and_a_write_may_leave_that_alone() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    declare(node, "flags", percent()).await;
    let backup = json!({ "documents": [{ "collection": "flags", "id": "a", "fields": { "percent": 500 } }] });
    assert_eq!(node.http.post("/v1/import?new_data=true", backup.clone()).await.ok()["documents"], 0);
    assert_eq!(node.http.post("/v1/import", backup).await.ok()["documents"], 1);
    node.cli(&["patch", "flags/a", r#"{"owner":"ada"}"#]).await.ok();
    node.http.put("flags/a", json!({ "percent": 500, "owner": "bob" })).await.ok();
    node.http.put("flags/a", json!({ "percent": 600 })).await.refused(422, "does-not-fit");
    node.http.put("flags/a", json!({ "percent": 60 })).await.ok();
}

#[tokio::test]
async fn a_merge_that_breaks_a_rule_is_a_conflict() {
    let cluster = Cluster::start(2).await;
    declare(&cluster[0], "pools", json!({ "name": "ordered", "check": "doc.min <= doc.max" })).await;
    cluster[0].http.put("pools/a", json!({ "min": 1, "max": 9 })).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[0].cli(&["patch", "pools/a", r#"{"min":6}"#]).await.ok();
    cluster[1].cli(&["patch", "pools/a", r#"{"max":4}"#]).await.ok();
    cluster.heal().await;
    cluster[1].http.shows("/v1/conflicts", |page| page["items"][0]["rule"] == "ordered").await;
}

#[tokio::test]
async fn a_rule_that_is_not_enforced_only_reports() {
    let cluster = Cluster::start(1).await;
    let mut rule = percent();
    rule["enforce"] = json!(false);
    declare(&cluster[0], "flags", rule).await;
    cluster[0].http.put("flags/a", json!({ "percent": 500 })).await.ok();
    cluster[0].http.shows("/v1/conflicts", |page| page["items"][0]["document"] == "flags/a").await;
}

#[tokio::test]
async fn a_built_in_rule_refuses_no_report() {
    let cluster = Cluster::start(1).await;
    cluster[0].http.put("vms/a", json!({ "power_state": "running", "running_on": ["ash", "elm"] })).await.ok();
}

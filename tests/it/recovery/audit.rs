//! The audit of a cluster: every node records the effects of a partition, and later changes of the records are found.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, run, until};

const COMMAND: Duration = Duration::from_secs(20);

async fn records(cluster: &Cluster, node: usize, query: &str) -> Vec<Value> {
    let page = cluster[node].http.get(&format!("/v1/audit?{query}")).await.ok();
    page["items"].as_array().unwrap().clone()
}

#[tokio::test]
async fn every_node_records_a_conflict_and_a_changed_record_is_detected() {
    let cluster = Cluster::start(2).await;
    let early = run(&["timeline", "export", "--api", &cluster[0].http.base], COMMAND).await.ok().to_owned();
    let schema = json!({ "fields": { "place": { "type": "contested", "resolver": "manual" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/machines", &[], schema).await.ok();
    cluster[0].http.put("machines/vm-1", json!({ "place": "h0" })).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[0].http.put("machines/vm-1", json!({ "place": "h1" })).await.ok();
    cluster[1].http.put("machines/vm-1", json!({ "place": "h2" })).await.ok();
    cluster.heal().await;
    cluster.agree().await;

    let open = cluster[0].http.get("/v1/conflicts?status=open").await.ok();
    let id = open["items"][0]["id"].as_str().unwrap().to_owned();
    for node in 0..2 {
        let found = records(&cluster, node, &format!("conflict={id}&kind=detected")).await;
        assert_eq!((found.len(), &found[0]["document"]), (1, &json!("machines/vm-1")), "{found:?}");
        assert!(cluster[node].http.metric("folkmoot_conflicts_open").await >= 1.0);
        // A series exists before its first event.
        assert_eq!(cluster[node].http.metric(r#"folkmoot_audit_events_total{kind="undone"}"#).await, 0.0);
        assert_eq!(cluster[node].http.metric(r#"folkmoot_ws_closed_total{reason="slow"}"#).await, 0.0);
    }
    let body = json!({ "value": "h1", "by": "alice" });
    cluster[0].http.ask("POST", &format!("/v1/conflicts/{id}/resolve"), &[], body).await.ok();
    cluster.agree().await;
    for node in 0..2 {
        let resolved = records(&cluster, node, &format!("conflict={id}&kind=resolved")).await;
        assert_eq!((resolved.len(), &resolved[0]["actor"]), (1, &json!("alice")), "{resolved:?}");
        assert_eq!(cluster[node].http.metric_where("folkmoot_conflicts_resolutions_total", "decided").await, 1.0);
        let points = cluster[node].http.get("/v1/audit/rollback-points").await.ok();
        assert_eq!(points["items"][0]["actor"], "alice", "{points}");
    }
    verifies(&cluster).await;
    goes_on(&cluster, &early).await;
}

/// Each node's chain is complete. The other node's signed head reveals a single changed byte in it.
async fn verifies(cluster: &Cluster) {
    let first = &cluster[0].http.base;
    let second = &cluster[1].http.base;
    until("a signed head of the first node at the second", Duration::from_secs(30), async || {
        let signed_heads = cluster[1].http.get(&format!("/v1/audit/anchors?node={}", cluster[0].id())).await.ok();
        if signed_heads["items"].as_array().is_some_and(|items| !items.is_empty()) {
            Ok(())
        } else {
            Err(signed_heads.to_string())
        }
    })
    .await;
    for api in [first, second] {
        assert!(run(&["timeline", "verify", "--api", api], COMMAND).await.ok().contains("no errors found"));
    }
    let export = run(&["timeline", "export", "--api", first], COMMAND).await.ok().to_owned();
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let whole = file("whole.jsonl", &export);
    let verified = run(&["timeline", "verify", &whole, "--api", second, "--json"], COMMAND).await.json();
    assert_eq!(verified["whole"], true, "{verified}");
    assert!(verified["anchors_of_others"].as_u64().unwrap() > 0, "{verified}");

    let edited = file("edited.jsonl", &export.replacen("alice", "alicf", 1));
    assert_ne!(export.replacen("alice", "alicf", 1), export);
    let found = run(&["timeline", "verify", &edited, "--api", second], COMMAND).await;
    found.failed(8);
    assert!(found.stdout.contains("its hash does not match its content"), "{found:?}");

    // Remove the first record and keep all others. The chain then has a gap.
    let mut lines: Vec<&str> = export.lines().collect();
    let place = lines.iter().position(|line| line.contains("\"record\"")).unwrap();
    lines.remove(place);
    let cut = file("cut.jsonl", &lines.join("\n"));
    run(&["timeline", "verify", &cut, "--offline"], COMMAND).await.failed(8);

    run(&["timeline", "import", &whole, "--api", second], COMMAND).await.ok();
    let imported = run(&["timeline", "verify", "--node", cluster[0].id(), "--api", second], COMMAND).await;
    assert!(imported.ok().contains("no errors found") && !imported.stdout.contains("Some("), "{imported:?}");
    let imported = run(&["timeline", "--node", cluster[0].id(), "--actor", "alice", "--api", second], COMMAND).await;
    assert!(imported.ok().contains("resolved"), "{imported:?}");
    assert!(run(&["timeline", "--newest", "--limit", "10", "--api", first], COMMAND).await.ok().contains("alice"));
    assert!(run(&["timeline", "patterns", "--api", first], COMMAND).await.ok().contains("machines/vm-1"));
}

/// Checks an export that is older than the last records. It is valid up to its end, and the command says that later
/// signed heads exist.
async fn goes_on(cluster: &Cluster, early: &str) {
    let first = &cluster[0].http.base;
    let second = &cluster[1].http.base;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("early.jsonl");
    std::fs::write(&path, early).unwrap();
    let file = path.to_str().unwrap();
    let early = run(&["timeline", "verify", file, "--offline", "--json"], COMMAND).await.json();
    let last = early["last"].as_u64().unwrap();
    until("a signed head newer than the export", Duration::from_secs(90), async || {
        let signed_heads = cluster[1].http.get(&format!("/v1/audit/anchors?node={}", cluster[0].id())).await.ok();
        let mut indexes =
            signed_heads["items"].as_array().into_iter().flatten().filter_map(|item| item["index"].as_u64());
        if indexes.any(|index| index > last) { Ok(()) } else { Err(signed_heads.to_string()) }
    })
    .await;
    let older = run(&["timeline", "verify", file, "--api", second], COMMAND).await;
    assert!(older.ok().contains(&format!("up to record {last}, no errors found")), "{older:?}");
    assert!(older.stdout.contains("To make this an error, use --complete"), "{older:?}");
    let complete = run(&["timeline", "verify", file, "--complete", "--api", second], COMMAND).await;
    complete.failed(8);
    assert!(complete.stdout.contains(&format!("the records after {last} are missing")), "{complete:?}");
    run(&["timeline", "verify", "--complete", "--api", first], COMMAND).await.ok();
}

#[tokio::test]
async fn a_restart_keeps_the_audit_and_is_recorded() {
    let mut cluster = Cluster::start(1).await;
    let definition = json!({ "rules": [{ "name": "r", "resolver": "max" }] });
    cluster[0].http.ask("PUT", "/v1/policies/p", &[], definition).await.ok();
    let kinds = records(&cluster, 0, "kind=policy_changed,started").await;
    assert_eq!((&kinds[0]["kind"], &kinds[1]["kind"]), (&json!("started"), &json!("policy_changed")));
    assert_eq!(records(&cluster, 0, "document=policies/p").await, kinds[1..]);
    let points = cluster[0].http.get("/v1/audit/rollback-points").await.ok();
    assert_eq!((&points["items"][0]["before"], &points["items"][0]["exact"]), (&json!("policy_changed"), &json!(true)));
    let verified = cluster[0].http.get("/v1/audit/verify").await.ok();
    assert_eq!((&verified["whole"], &verified["says"]), (&json!(true), &json!([])), "{verified}");
    // A complete audit may be larger than any other request body.
    for wrong in [b"{".to_vec(), vec![b'x'; 12 << 20]] {
        let imported = cluster[0].http.send("POST", "/v1/audit/import", &[], wrong).await.unwrap();
        imported.refused(422, "bad-audit");
    }
    let before = records(&cluster, 0, "").await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    let after = records(&cluster, 0, "").await;
    assert_eq!(after[..before.len()], before[..]);
    assert_eq!(after[before.len()]["kind"], "started");
    assert_eq!(cluster[0].http.get("/v1/audit/verify").await.ok()["whole"], true);
}

//! `folkmoot schema`, and collections with `ttl_delete`.

use std::time::Duration;

use serde_json::json;

use crate::harness::{Cluster, Ended, Events, LIMIT, Node, eventually, run_with_input, until};

/// Runs `folkmoot schema VERB COLLECTION -`.
async fn schema(node: &Node, verb: &str, collection: &str, text: &str) -> Ended {
    let words = Vec::from_iter(["schema"].into_iter().chain(verb.split(' ')).chain([collection, "-"]));
    run_with_input(&words, &[("FOLKMOOT_API", &node.http.base)], text, LIMIT).await
}

const JOBS: &str = r#"
index = ["owner"]
[fields.attempts]
type = "pncounter"
[fields.state]
type = "contested"
resolver = "priority"
order = ["done", "new"]
[[rules]]
name = "few attempts"
check = "!has(doc.limit) || doc.limit < 10"
"#;

#[tokio::test]
async fn a_check_covers_new_rules_across_documents_and_its_advice_works() {
    let cluster = Cluster::start(1).await;
    for name in ["hosts/a", "hosts/b"] {
        cluster[0].http.put(name, json!({ "ip": 1 })).await.ok();
    }
    let text = json!({ "rules": [{ "name": "ip", "exclusive": "ip" }] }).to_string();
    let checked = schema(&cluster[0], "put --dry-run", "hosts", &text).await;
    assert!(checked.failed(1).contains("2 of 2 documents would break a rule: hosts/a breaks `ip`"), "{checked:?}");
    schema(&cluster[0], "put", "hosts", &text).await.ok();
    let checked = schema(&cluster[0], "put --dry-run", "hosts", &text).await;
    assert!(checked.stderr.contains("the rule `ip` spans documents, and is active already"), "{checked:?}");
    let listed = async || cluster[0].cli(&["conflicts", "ls"]).await.stdout;
    crate::harness::eventually("the conflict", listed, |listed| listed.contains("hosts/a")).await;
    let refused = cluster[0].cli(&["conflicts", "resolve", "hosts/a", "--choose", "1"]).await;
    assert!(refused.stderr.contains("hosts/a, hosts/b"), "{refused:?}");
}

#[tokio::test]
async fn a_schema_can_be_checked_put_shown_and_put_again() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for (id, fields) in
        [("a", json!({ "attempts": "many" })), ("b", json!({ "attempts": 1 })), ("c", json!({ "limit": 99 }))]
    {
        node.http.put(&format!("jobs/{id}"), fields).await.ok();
    }
    let checked = schema(node, "put --dry-run", "jobs", JOBS).await;
    assert!(checked.failed(1).contains("do not fit: 2 of 3"), "{checked:?}");
    assert!(checked.stderr.contains("no document has the indexed field `owner`"), "{checked:?}");
    assert!(
        checked.stdout.starts_with("jobs/a\t`attempts` is \"many\"") && checked.stdout.contains("jobs/c\tthe rule")
    );
    node.cli(&["schema", "show", "jobs"]).await.failed(4);

    schema(node, "put", "jobs", JOBS).await.ok();
    let json = node.cli(&["schema", "show", "jobs", "--json"]).await;
    for (copy, shown) in [("as-toml", node.cli(&["schema", "show", "jobs"]).await.ok()), ("as-json", json.ok())] {
        schema(node, "put", copy, shown).await.ok();
        assert_eq!(node.cli(&["schema", "show", copy, "--json"]).await.ok(), json.ok());
    }
    schema(node, "put", "vms", node.cli(&["schema", "show", "vms"]).await.ok()).await.ok();
    assert!(node.cli(&["schema", "ls"]).await.rows().contains("jobs\tdeclared\t2 fields, 1 rule, index on owner\n"));
    assert!(schema(node, "put", "jobs", "").await.failed(2).contains("stdin is empty"));
    assert!(schema(node, "put", "jobs", "[fields.a]\n\ntype = \"lwx\"").await.failed(2).contains("stdin:3:"));
    assert!(schema(node, "put", "jobs", "index = [\"a,b\"]").await.failed(2).contains("an index has one field"));
    node.cli(&["schema", "rm", "jobs"]).await.ok();
    assert!(node.cli(&["schema", "rm", "jobs"]).await.failed(4).contains("jobs has no schema"));
    assert!(node.cli(&["schema", "rm", "tasks"]).await.failed(4).contains("only its built-in schema"));
    node.cli(&["schema", "show", "jobs"]).await.failed(4);

    let timed = json!({ "type": "lww", "ttl_ms": 1 });
    let decided = json!({ "type": "quorum" });
    for (collection, fields, cause) in [
        ("jobs", json!({ "a": { "type": "lww" } }), "needs a field with `ttl_ms`"),
        ("jobs", json!({ "a": timed, "b": decided }), "which a quorum decides"),
        ("workers", json!({ "a": timed }), "the built-in commands need"),
    ] {
        let text = json!({ "ttl_delete": true, "fields": fields });
        assert!(schema(node, "put --dry-run", collection, &text.to_string()).await.failed(2).contains(cause));
        let refused = node.http.ask("PUT", &format!("/v1/schemas/{collection}"), &[], text).await;
        assert!(refused.refused(422, "bad-schema").contains(cause));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn each_side_of_a_partition_deletes_and_a_renewed_document_comes_back_whole() {
    let cluster = Cluster::start(3).await;
    let whole = json!({ "user": "ada", "env": { "zone": "eu" }, "visits": 3, "roles": ["admin"] });
    for id in ["sessions/idle", "sessions/live"] {
        cluster[0].http.put(id, json!({ "user": "ada", "env": { "zone": "eu" } })).await.ok();
        cluster[1].http.shows(&format!("/v1/docs/{id}"), |document| document["fields"].is_object()).await;
        cluster[1]
            .http
            .ops(id, json!([{ "field": "visits", "incr": 3 }, { "field": "roles", "add": "admin" }]))
            .await
            .ok();
    }
    // The documents have no `beats` yet, so their time has not begun.
    let text = "ttl_delete = true\n[fields.beats]\ntype = \"gcounter\"\nttl_ms = 3000";
    schema(&cluster[0], "put", "sessions", text).await.ok();
    cluster.agree().await;
    // The member that would delete is the one that gets cut off and renews. So another member must take over.
    let first = (0..3).min_by_key(|n| cluster[*n].id().parse::<folkmoot_core::clock::NodeId>().unwrap()).unwrap();
    let others: Vec<usize> = (0..3).filter(|n| *n != first).collect();
    let mut events = Events::open(&cluster[first].http, "/v1/watch?prefix=sessions&where=true", None).await;
    while events.next().await.name != "synced" {}
    let renew = async |id: &str| cluster[first].http.incr(id, "beats", 1).await.ok();
    let renewing = async {
        let never = async || Err::<(), _>(renew("sessions/live").await.to_string());
        until("the end of the test", Duration::MAX, never).await;
    };
    let story = async {
        renew("sessions/idle").await;
        for n in &others {
            for id in ["idle", "live"] {
                let path = format!("/v1/docs/sessions/{id}");
                let read = async || cluster[*n].http.get(&path).await.json();
                eventually("a beat", read, |it| it["fields"]["beats"].is_u64() || it["status"] == 404).await;
            }
        }
        cluster.partition(&[&[first], &others]).await;
        for (n, left) in [(others[0], 0), (others[1], 0), (first, 1)] {
            eventually("the deletions", async || cluster[n].http.list("sessions").await, |it| it.len() == left).await;
        }
        cluster.heal().await;
        for n in 0..3 {
            eventually("the renewal", async || cluster[n].http.list("sessions").await, |it| it.len() == 1).await;
            let mut fields = cluster[n].http.fields("sessions/live").await;
            assert!(fields.as_object_mut().unwrap().remove("beats").is_some());
            assert_eq!(fields, whole);
        }
    };
    tokio::select! {
        () = renewing => {}
        () = story => {}
    }
    cluster[first].http.put("sessions/last", json!({})).await.ok();
    let mut left = Vec::new();
    while let event = events.next().await
        && event.data["id"] != "last"
    {
        left.extend((event.name == "leave").then(|| (event.data["id"].clone(), event.data["deleted"].clone())));
    }
    assert_eq!(left, [(json!("idle"), json!(true))], "the renewing side never loses its document");
}

#[tokio::test]
async fn an_edit_with_diff_does_not_write_a_default() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let defaults = json!({
        "lww": "a", "contested": 1, "pncounter": 2, "max": 3, "flag": true, "orset": ["a"], "text": "a",
        "json": { "a": 1 },
    });
    let mut fields = json!({});
    let mut edits = vec![json!({ "field": "orset", "add": "a" })];
    for (kind, default) in defaults.as_object().unwrap() {
        fields[kind] = json!({ "type": kind, "default": default });
        edits.push(json!({ "field": kind, "set": default }));
    }
    http.ask("PUT", "/v1/schemas/hosts", &[], json!({ "fields": fields })).await.ok();
    http.put("hosts/a", json!({})).await.ok();
    let media = [("content-type", "application/vnd.folkmoot.ops+json")];
    for edit in edits {
        let receipt = http.ask("PATCH", "/v1/docs/hosts/a?diff=true", &media, json!([edit])).await.ok();
        assert!(receipt["dot"].is_null(), "{edit}");
    }
}

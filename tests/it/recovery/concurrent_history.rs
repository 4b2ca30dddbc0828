//! The history of a document marks concurrent writes, shows the values that lost, and names each version.

use serde_json::{Value, json};

use crate::harness::conflict::{merge, next_millisecond};
use crate::harness::{Cluster, LIMIT, Node, until};

/// The versions, the oldest first, once the node has fetched all of them.
async fn versions(node: &Node, name: &str, count: usize) -> Vec<Value> {
    until("all versions", LIMIT, async || {
        let page = node.http.get(&format!("/v1/history/{name}")).await.ok();
        let from_the_start = page["coverage"]["complete_from"].as_str().is_some_and(|from| from.starts_with("1970"));
        let items = Vec::from_iter(page["items"].as_array().unwrap().iter().rev().cloned());
        if from_the_start && items.len() == count { Ok(items) } else { Err(page.to_string()) }
    })
    .await
}

fn each(versions: &[Value], key: &str) -> Value {
    versions.iter().map(|version| version[key].clone()).collect()
}

#[tokio::test]
async fn concurrent_writes_are_marked_and_no_overruled_value_is_missing() {
    let cluster = Cluster::start(2).await;
    let east = &cluster[0];
    let west = &cluster[1];
    let fields = json!({
        "state": { "type": "contested", "resolver": "priority", "order": ["running", "stopped"] },
        "peak": { "type": "max" }, "owner": { "type": "fww" }, "n": { "type": "pncounter" },
        "all": { "type": "contested", "resolver": "keep_all" }, "spec": { "type": "json" },
    });
    east.http.ask("PUT", "/v1/schemas/apps", &[], json!({ "fields": fields })).await.ok();
    for name in ["apps/a", "apps/gone", "apps/counted"] {
        east.http.put(name, json!({ "state": "new" })).await.ok();
    }
    east.http.put("apps/json", json!({ "spec": { "port": 0 } })).await.ok();
    cluster.agree().await;
    let write = async |node: &Node, name: &str, patch: Value| {
        next_millisecond().await;
        merge(&node.http, name, patch).await;
    };
    write(west, "apps/a", json!({ "state": "seen" })).await;
    cluster.agree().await;

    cluster.partition(&[&[0], &[1]]).await;
    write(east, "apps/a", json!({ "state": "starting" })).await;
    write(east, "apps/a", json!({ "state": "running", "peak": 9, "owner": "ada", "all": 1 })).await;
    write(west, "apps/a", json!({ "state": "stopped", "peak": 5, "owner": "bob", "all": 2, "note": "repair" })).await;
    east.http.delete("apps/gone").await.ok();
    write(west, "apps/gone", json!({ "state": "stopped" })).await;
    write(east, "apps/json", json!({ "spec": { "port": 1 } })).await;
    write(west, "apps/json", json!({ "spec": { "port": 2 } })).await;
    for node in [east, west] {
        next_millisecond().await;
        node.http.incr("apps/counted", "n", 1).await.ok();
    }
    cluster.heal().await;
    cluster.agree().await;
    write(east, "apps/a", json!({ "state": "after" })).await;

    let all = versions(west, "apps/a", 6).await;
    assert_eq!(each(&all, "concurrent_with"), json!([null, null, ["node-1"], ["node-1"], ["node-0"], null]));
    let lost = |field: &str, value: Value| json!({ "field": field, "by": "node-1", "value": value });
    let lost = [lost("owner", json!("bob")), lost("peak", json!(5)), lost("state", json!("stopped"))];
    assert_eq!(each(&all, "overruled"), json!([null, null, null, null, lost, null]));
    assert_eq!(each(&all, "name"), each(&versions(east, "apps/a", 6).await, "name"));
    let printed = west.cli(&["history", "apps/a"]).await;
    for text in [
        "changed by node-1 (user ",
        "), concurrently with node-0",
        r#"state: node-1 wrote "stopped", which was overruled"#,
    ] {
        assert!(printed.ok().contains(text), "{printed:?}");
    }
    // A page sees the writes of other pages.
    let page = west.http.get(&format!("/v1/history/apps/a?limit=1&before={}", all[3]["at"].as_str().unwrap())).await;
    assert_eq!(page.ok()["items"][0], all[2]);

    let gone = versions(east, "apps/gone", 3).await;
    assert_eq!(each(&gone, "concurrent_with"), json!([null, ["node-1"], ["node-0"]]));
    assert_eq!(gone[2]["overruled"][0]["value"], "stopped");
    let edits = versions(east, "apps/json", 3).await;
    assert_eq!(each(&edits, "concurrent_with"), json!([null, ["node-1"], ["node-0"]]));
    let counted = versions(east, "apps/counted", 3).await;
    assert!(counted.iter().all(|it| it["concurrent_with"].is_null() && it["overruled"].is_null()), "{counted:?}");
}

#[tokio::test]
async fn a_put_that_has_seen_a_better_value_is_not_concurrent_with_it() {
    let cluster = Cluster::start(2).await;
    let fields = json!({ "peak": { "type": "max" }, "low": { "type": "min" } });
    cluster[0].http.ask("PUT", "/v1/schemas/apps", &[], json!({ "fields": fields })).await.ok();
    for (node, fields) in [(0, json!({ "peak": 9, "low": 1, "n": 1 })), (1, json!({ "peak": 5, "low": 5, "n": 2 }))] {
        next_millisecond().await;
        cluster[node].http.put("apps/a", fields).await.ok();
        cluster.agree().await;
    }
    assert_eq!(each(&versions(&cluster[1], "apps/a", 2).await, "concurrent_with"), json!([null, null]));
}

#[tokio::test]
async fn get_and_restore_take_the_name_of_a_version_and_refuse_a_mistyped_one() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for n in 1..=3 {
        node.http.put("notes/a", json!({ "n": n })).await.ok();
    }
    let printed = node.cli(&["history", "notes/a"]).await;
    let names = Vec::from_iter(printed.ok().lines().filter_map(|line| line.split('\t').nth(1)));
    assert_eq!(names.len(), 3, "{printed:?}");
    for (name, n) in names.iter().zip([3, 2, 1]) {
        assert_eq!(node.cli(&["get", "notes/a", "--at", name]).await.json(), json!({ "n": n }));
        assert_eq!(node.http.document(&format!("notes/a?at={name}")).await["fields"], json!({ "n": n }));
    }
    let cut = &names[1][..7];
    assert!(node.cli(&["restore", "notes/a", "--at", cut]).await.failed(2).contains("`folkmoot history`"));
    node.cli(&["restore", "notes/a", "--at", names[1]]).await.ok();
    assert_eq!(node.cli(&["get", "notes/a"]).await.json(), json!({ "n": 2 }));
}

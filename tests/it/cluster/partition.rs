//! The network splits, and both sides continue. When it heals, all nodes soon have the same correct state.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Cluster, LIMIT, stays, until};

/// The documented time until all nodes are equal after the network heals. It does not depend on the length of the
/// partition.
const HEAL_MAX: Duration = Duration::from_secs(2);
/// The documented time until both sides report that they are cut off.
const NOTICE_MAX: Duration = Duration::from_secs(3);

#[tokio::test]
#[ignore = "slow: takes 90 s"]
async fn after_a_cut_of_ninety_seconds_all_nodes_are_equal_within_two() {
    let span = Duration::from_secs(90);
    let cluster = Cluster::start_alone(3).await;
    // An undeclared array is one value, and would not merge.
    let schema = json!({ "fields": { "labels": { "type": "orset" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/machines", &[], schema).await.ok();
    let before = json!({ "power_state": "running", "note": "new", "restarts": 1, "labels": ["eu", "old"] });
    cluster[0].http.put("machines/vm-1", before.clone()).await.ok();
    cluster[0].http.put("machines/vm-2", before.clone()).await.ok();
    cluster[0].http.put("machines/vm-3", before).await.ok();
    cluster.agree().await;

    cluster.partition(&[&[0], &[1, 2]]).await;
    all_say_partitioned(&cluster, true, NOTICE_MAX).await;
    write_on_both_sides(&cluster).await;
    let written = write_for(&cluster, span).await;
    let views = cluster.views().await;
    assert_ne!(views[0]["state_digest"], views[1]["state_digest"], "the partition has no effect");
    cluster[0].http.get("/v1/docs/chores/c1-0").await.refused(404, "not-found");

    cluster.heal().await;
    let took = cluster.agree_within(HEAL_MAX).await;
    eprintln!("cut for {span:?}, {written} writes meanwhile: equal {took:?} after the network was back");
    all_say_partitioned(&cluster, false, NOTICE_MAX).await;
    let first = cluster[0].http.document("machines/vm-1").await;
    for node in &cluster.nodes {
        let vm_1 = node.http.document("machines/vm-1").await;
        let vm_2 = node.http.document("machines/vm-2").await;
        assert_eq!((&vm_1["fields"], &vm_1["siblings"]), (&first["fields"], &first["siblings"]), "another winner");
        assert_conflict(&vm_1, "power_state", &["paused", "stopped"]);
        assert_conflict(&vm_1, "note", &["east", "west"]);
        assert_eq!(vm_1["fields"]["restarts"], 1 + 3 + 4);
        assert_eq!(sorted(&vm_1["fields"]["labels"]), ["east", "eu", "west"], "`old` was removed on one side");
        assert_eq!(sorted(&vm_2["fields"]["labels"]), ["eu", "old"], "an add wins over a concurrent remove");
        assert_eq!(vm_2["siblings"], json!({}));
        node.http.get("/v1/docs/machines/vm-3").await.refused(404, "not-found");
        assert_eq!(node.http.list("chores").await.len(), written);
        assert_eq!(node.http.fields("fleet/totals").await["requests"], written);
        assert_eq!(node.http.cluster().await["alerts"], json!([]), "a partition leaves no alert");
    }
    // The next write resolves the conflict.
    cluster[2].http.ops("machines/vm-1", json!([{ "field": "power_state", "set": "running" }])).await.ok();
    cluster.agree().await;
    for node in &cluster.nodes {
        let settled = node.http.document("machines/vm-1").await;
        assert_eq!(settled["fields"]["power_state"], "running");
        assert_eq!(settled["siblings"].get("power_state"), None, "{settled}");
    }
}

async fn write_on_both_sides(cluster: &Cluster) {
    let west = &cluster[0].http;
    let east = &cluster[2].http;
    let set = |power: &str, note: &str| {
        let set = |field: &str, value: &str| json!({ "field": field, "set": value });
        json!([set("power_state", power), set("note", note), { "field": "labels", "add": note }])
    };
    west.ops("machines/vm-1", set("stopped", "west")).await.ok();
    east.ops("machines/vm-1", set("paused", "east")).await.ok();
    west.incr("machines/vm-1", "restarts", 3).await.ok();
    east.incr("machines/vm-1", "restarts", 4).await.ok();
    west.ops("machines/vm-1", json!([{ "field": "labels", "remove": "old" }])).await.ok();
    west.ops("machines/vm-2", json!([{ "field": "labels", "remove": "old" }])).await.ok();
    let again = json!([{ "field": "labels", "remove": "old" }]);
    east.ops("machines/vm-2", again).await.ok();
    east.ops("machines/vm-2", json!([{ "field": "labels", "add": "old" }])).await.ok();
    // The west deletes the document, and the east only increments a counter in it. The document must not come back with
    // the counter alone.
    west.delete("machines/vm-3").await.ok();
    east.incr("machines/vm-3", "restarts", 1).await.ok();
}

/// Creates documents and increments a counter on both sides, until `span` is over. Returns the number of each.
async fn write_for(cluster: &Cluster, span: Duration) -> usize {
    let start = Instant::now();
    let mut written = 0;
    while start.elapsed() < span || written < 30 {
        for (side, node) in [(0, 0), (1, 1), (1, 2)] {
            let id = format!("chores/c{side}-{written}");
            cluster[node].http.put(&id, json!({ "payload": "mail" })).await.ok();
            cluster[node].http.incr("fleet/totals", "requests", 1).await.ok();
            written += 1;
        }
    }
    written
}

async fn all_say_partitioned(cluster: &Cluster, expected: bool, limit: Duration) {
    until(&format!("`partitioned` is {expected} everywhere"), limit, async || {
        let views = cluster.views().await;
        let said: Vec<&Value> = views.iter().map(|view| &view["partitioned"]).collect();
        if said.iter().all(|said| **said == expected) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

fn sorted(array: &Value) -> Vec<&str> {
    let mut items: Vec<&str> = array.as_array().unwrap().iter().map(|item| item.as_str().unwrap()).collect();
    items.sort_unstable();
    items
}

/// Checks that both values are siblings, and that the shown value is one of them.
fn assert_conflict(document: &Value, field: &str, values: &[&str]) {
    let siblings =
        document["siblings"][field].as_array().unwrap_or_else(|| panic!("no siblings of {field}: {document}"));
    let mut found: Vec<&str> = siblings.iter().map(|sibling| sibling["value"].as_str().unwrap()).collect();
    found.sort_unstable();
    assert_eq!(found, values, "{document}");
    for sibling in siblings {
        assert!(sibling["dot"].is_string() && sibling["replica"].is_string(), "{sibling}");
        assert!(!sibling["at"].is_null(), "{sibling}");
    }
    assert!(values.contains(&document["fields"][field].as_str().unwrap()), "{document}");
}

#[tokio::test]
async fn a_frozen_node_is_noticed_and_catches_up_when_it_thaws() {
    freeze_and_thaw(Cluster::start(3).await, LIMIT).await;
}

#[tokio::test]
#[ignore = "deep timed: it checks the documented 3 s"]
async fn a_frozen_node_is_noticed_within_three_seconds() {
    freeze_and_thaw(Cluster::start_alone(3).await, NOTICE_MAX).await;
}

async fn freeze_and_thaw(cluster: Cluster, notice_max: Duration) {
    cluster[2].freeze();
    let start = Instant::now();
    for index in [0, 1] {
        until("the others say that it cannot be reached", notice_max, async || {
            let view = cluster[index].http.cluster().await;
            match view["partitioned"] == true && view["unreachable"] == json!([cluster[2].id()]) {
                true => Ok(()),
                false => Err(format!("{} {}", view["partitioned"], view["unreachable"])),
            }
        })
        .await;
    }
    eprintln!("a frozen node was noticed after {:?}", start.elapsed());
    for n in 0..100 {
        cluster[n % 2].http.put(&format!("machines/vm-{n}"), json!({ "n": n })).await.ok();
    }
    cluster[2].thaw();
    cluster.all_joined().await;
    cluster.agree().await;
    assert_eq!(cluster[2].http.list("machines").await.len(), 100);
}

#[tokio::test]
async fn a_blocked_peer_stays_blocked_until_it_is_let_in() {
    block_and_heal(Cluster::start(2).await, LIMIT, LIMIT).await;
}

#[tokio::test]
#[ignore = "deep timed: it checks how soon the nodes react"]
async fn a_block_on_one_side_is_noticed_and_healed_within_seconds() {
    block_and_heal(Cluster::start_alone(2).await, NOTICE_MAX, HEAL_MAX * 2).await;
}

async fn block_and_heal(cluster: Cluster, notice_max: Duration, heal_max: Duration) {
    // A block on one side is enough for a partition.
    let block = json!({ "peers": [cluster[1].id()] });
    cluster[0].http.ask("POST", "/v1/chaos/block", &[], block).await.ok();
    all_say_partitioned(&cluster, true, notice_max).await;
    cluster[0].http.put("machines/vm-1", json!({})).await.ok();
    stays(Duration::from_secs(2), async || {
        cluster[1].http.get("/v1/docs/machines/vm-1").await.refused(404, "not-found");
        assert_eq!(cluster[1].http.cluster().await["partitioned"], true);
    })
    .await;
    cluster.heal().await;
    cluster.agree_within(heal_max).await;
    assert_eq!(cluster[1].http.fields("machines/vm-1").await, json!({}));
}

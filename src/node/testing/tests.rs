use std::panic::AssertUnwindSafe;
use std::time::Duration;

use folkmoot_core::document::Schema;
use futures::FutureExt;
use serde_json::{Value, json};

use super::*;
use crate::data::past::tests::put;
use crate::{LinkFaults, Node};

fn get(node: &Node, name: &str) -> Option<Value> {
    node.read(&name.parse().unwrap()).unwrap().document.map(|resolved| Value::Object(resolved.view.fields))
}

/// The lines of the failure, with `T` for each time.
async fn failure(cluster: &TestCluster) -> Vec<String> {
    let panic = AssertUnwindSafe(cluster.assert_no_conflicts()).catch_unwind().await.unwrap_err();
    let without_times = |line: &str| {
        let is_time = |word: &str| word.contains('.') && word.parse::<f64>().is_ok();
        Vec::from_iter(line.split_whitespace().map(|word| if is_time(word) { "T" } else { word })).join(" ")
    };
    panic.downcast::<String>().unwrap().lines().map(without_times).collect()
}

/// Writes in different milliseconds have a fixed order in a story.
async fn put_later(node: &Node, name: &str, fields: Value) {
    tokio::time::sleep(Duration::from_millis(2)).await;
    put(node, name, fields).await;
}

#[tokio::test]
async fn a_conflict_is_told_with_its_writes_and_only_the_partition_that_separated_them() {
    let cluster = TestCluster::start(3).await.unwrap();
    let [a, b, c] = cluster.nodes() else { unreachable!() };
    {
        let _cut = cluster.partition(&[&[a]]);
        put(a, "apps/db", json!({ "host": "ash" })).await;
        put(b, "apps/mail", json!({ "host": "oak" })).await;
    }
    cluster.assert_no_conflicts().await;
    assert_eq!(get(c, "apps/db"), Some(json!({ "host": "ash" })));
    {
        let _cut = cluster.partition(&[&[a, b], &[c]]);
        put_later(a, "apps/web", json!({ "host": "ash" })).await;
        put_later(c, "apps/web", json!({ "host": "oak" })).await;
    }
    let expected = [
        "the cluster has 1 conflict",
        "",
        r#"apps/web: the field `host` has concurrent values (settled). Readers see "oak""#,
        "The writes:",
        r#"T s node-1 apps/web "ash""#,
        r#"T s node-3 apps/web "oak""#,
        "What separated them:",
        "T s to T s the network is cut: node-1, node-2 | node-3",
    ];
    assert_eq!(failure(&cluster).await, expected);
}

/// Two nodes overbook a host during a partition, which has just ended.
async fn overbooked() -> TestCluster {
    let cluster = TestCluster::start(2).await.unwrap();
    let a = &cluster.nodes()[0];
    let b = &cluster.nodes()[1];
    let over = json!({ "collection": "apps", "where": "item.host == id", "sum": "cpus" });
    let schema = json!({ "rules": [{ "name": "room", "over": over, "check": "total <= doc.cpus" }] });
    a.schemas().set("hosts", &Schema::from_json(&schema.to_string()).unwrap()).await.unwrap();
    put(a, "hosts/ash", json!({ "cpus": 8 })).await;
    put(a, "apps/old", json!({ "host": "oak" })).await;
    cluster.settle().await.unwrap();
    let cut = cluster.partition(&[&[b]]);
    put_later(a, "apps/db", json!({ "cpus": 5, "host": "ash" })).await;
    put_later(b, "apps/web", json!({ "cpus": 5, "host": "ash" })).await;
    drop(cut);
    cluster
}

async fn assert_overbooking_is_told(cluster: &TestCluster) {
    let lines = failure(cluster).await;
    assert!(lines[2].starts_with("hosts/ash: the rule `room` is broken (open)"), "{lines:?}");
    let expected = [
        "The last writes, each merged with all earlier ones, which its node may not have had:",
        r#"T s node-1 hosts/ash {"cpus":8}"#,
        r#"T s node-1 apps/db {"cpus":5,"host":"ash"}"#,
        r#"T s node-2 apps/web {"cpus":5,"host":"ash"}"#,
        "What separated them:",
        "T s to T s the network is cut: node-2 | node-1",
    ];
    assert_eq!(lines[3..], expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_across_documents_is_checked_before_the_verdict() {
    assert_overbooking_is_told(&overbooked().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_story_has_all_writes_even_if_a_cut_has_lost_the_request_for_their_history() {
    let cluster = overbooked().await;
    let a = &cluster.nodes()[0];
    let b = &cluster.nodes()[1];
    // The delay keeps the request on its way until the second cut.
    let delays = [(a.id(), Duration::from_millis(300))].into();
    b.chaos().set_link_faults(LinkFaults { delays, ..LinkFaults::default() });
    a.wait_for(&b.written_token(), Duration::from_secs(30)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(cluster.partition(&[&[b]]));
    assert_overbooking_is_told(&cluster).await;
}

#[tokio::test]
async fn one_direction_stays_open_and_an_inner_partition_leaves_the_outer_one() {
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    let _outer = cluster.partition_one_way(&[a], &[b]);
    put(a, "c/lost", json!({})).await;
    put(b, "c/passes", json!({})).await;
    a.wait_for(&b.written_token(), Duration::from_secs(30)).await.unwrap();
    drop(cluster.partition(&[&[a]]));
    assert!(b.wait_for(&a.written_token(), Duration::from_millis(500)).await.is_err());
    assert!(
        failure(&cluster).await[0].starts_with("the nodes cannot settle while the network is cut: node-1 > node-2")
    );
    cluster.heal();
    cluster.settle().await.unwrap();
    assert_eq!(get(b, "c/lost"), Some(json!({})));
}

#[tokio::test]
#[should_panic = "the partition needs a node on each side"]
async fn a_partition_that_cuts_nothing_is_refused() {
    let cluster = TestCluster::start(1).await.unwrap();
    let _cut = cluster.partition(&[&[&cluster.nodes()[0]]]);
}

//! Large texts: edited on both sides of a partition, by many splices, and across a restart, without blocking the node.

use serde_json::json;

use crate::harness::Cluster;

/// Hex numbers that do not repeat. Such texts are the hardest to compare.
fn text(seed: u64, len: usize) -> String {
    let mut n = seed;
    let word = || {
        n = n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        format!("{:x} ", n >> 40)
    };
    let text: String = std::iter::repeat_with(word).take(len / 5).collect();
    text[..len].to_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn large_texts_merge_without_blocking_the_node() {
    let mut cluster = Cluster::start(2).await;
    let schema = json!({ "fields": { "body": { "type": "text" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
    let old = text(1, 100_000);
    cluster[0].http.put("notes/1", json!({ "body": old })).await.ok();
    cluster.agree().await;

    // Replaces the whole text. Nothing of the old text remains, and no request waits for long.
    let body = text(2, 100_000);
    cluster[0].http.put("notes/1", json!({ "body": body })).await.ok();
    cluster.agree().await;
    assert_eq!(cluster[1].http.fields("notes/1").await, json!({ "body": body }));

    cluster.partition(&[&[0], &[1]]).await;
    let splices: Vec<_> =
        (0..1_000).map(|_| json!({ "field": "body", "splice": { "at": 0, "delete": 0, "insert": "x" } })).collect();
    cluster[0].http.ops("notes/1", json!(splices)).await.ok();
    cluster[1]
        .http
        .put("notes/1", json!({ "body": format!("{}middle{}end", &body[..50_000], &body[50_000..]) }))
        .await
        .ok();
    cluster.heal().await;
    cluster.agree().await;
    let merged = json!({ "body": format!("{}{}middle{}end", "x".repeat(1_000), &body[..50_000], &body[50_000..]) });
    for node in &cluster.nodes {
        assert!(node.http.fields("notes/1").await == merged, "{} has a different merged text", node.address());
        let longest = node.http.metric("folkmoot_replica_lock_longest_seconds").await;
        assert!(longest < 1.0, "the lock was held for {longest} s\n{}", node.stderr());
    }

    cluster[1].stop().await;
    cluster.restart(1).await;
    assert!(cluster[1].http.fields("notes/1").await == merged, "the restart changed the text");
    let replace = json!([{ "field": "body", "splice": { "at": 0, "delete": 1_000, "insert": "" } }]);
    cluster[1].http.ops("notes/1", replace).await.ok();
    let last = cluster[1].http.fields("notes/1").await;
    assert_eq!(last["body"].as_str().unwrap().len(), 100_009);
}

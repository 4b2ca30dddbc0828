//! `Idempotency-Key`: a repeated write counts once, also after a crash and at another node.

use futures::future::join_all;
use serde_json::{Value, json};

use crate::harness::{Cluster, Node, Reply, eventually};

async fn incr_with(node: &Node, key: &str, query: &str) -> Reply {
    let headers = [("content-type", "application/vnd.folkmoot.ops+json"), ("idempotency-key", key)];
    let path = format!("/v1/docs/stats/today?upsert=true{query}");
    node.http.ask("PATCH", &path, &headers, json!([{ "field": "n", "incr": 1 }])).await
}

async fn incr(node: &Node, key: &str) -> Reply {
    incr_with(node, key, "").await
}

fn is_replay(reply: &Reply) -> bool {
    reply.ok();
    reply.headers.contains_key("idempotent-replayed")
}

async fn counter(node: &Node) -> Value {
    node.http.fields("stats/today").await["n"].take()
}

async fn keys(node: &Node) -> f64 {
    node.http.metric("folkmoot_idempotency_keys").await
}

#[tokio::test]
async fn fifty_concurrent_repeats_count_once_and_the_key_survives_kill_9() {
    let mut cluster = Cluster::start(1).await;
    let replies = join_all((0..50).map(|_| incr(&cluster[0], "k"))).await;
    assert_eq!(replies.iter().filter(|reply| !is_replay(reply)).count(), 1);
    let dot = replies[0].ok()["dot"].take();
    assert!(replies.iter().all(|reply| reply.ok()["dot"] == dot));

    cluster[0].kill();
    cluster.restart(0).await;
    let repeat = incr(&cluster[0], "k").await;
    assert_eq!((is_replay(&repeat), &repeat.ok()["dot"], counter(&cluster[0]).await), (true, &dot, json!(1)));
}

#[tokio::test]
async fn another_node_recognises_a_repeat_once_it_has_the_write() {
    let cluster = Cluster::start(2).await;
    let first = incr(&cluster[0], "a").await;
    cluster.agree().await;
    let repeat = incr(&cluster[1], "a").await;
    assert_eq!((is_replay(&repeat), &repeat.ok()["dot"]), (true, &first.ok()["dot"]));
    assert_eq!(counter(&cluster[1]).await, 1);

    // The documented limit: the other side of a partition applies the repeat again.
    cluster.partition(&[&[0], &[1]]).await;
    incr(&cluster[0], "b").await.ok();
    let replay = incr(&cluster[0], "b").await;
    let session = [("folkmoot-clock", replay.header("folkmoot-clock"))];
    cluster[1].http.ask("GET", "/v1/docs/stats/today?wait_ms=0", &session, Value::Null).await.refused(503, "behind");
    assert!(!is_replay(&incr(&cluster[1], "b").await));
    cluster.heal().await;
    cluster.agree().await;
    for node in cluster.running() {
        assert_eq!((is_replay(&incr(node, "b").await), counter(node).await), (true, json!(3)));
        assert_eq!(node.http.get("/v1/conflicts").await.ok()["items"], json!([]));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn neither_a_write_nor_its_repeat_claims_more_durability_than_it_has() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    incr(&cluster[0], "k").await.ok();
    // Each of them waits 10 s for the other node.
    let write = cluster[0].http.put("machines/alone?durability=replicas:2", json!({ "n": 1 }));
    let (write, repeat) = tokio::join!(write, incr_with(&cluster[0], "k", "&durability=replicas:2"));
    for reply in [write, repeat] {
        let detail = reply.refused(504, "not-replicated");
        assert!(detail.contains("only 1 of 2 replicas"), "{detail}");
    }
    assert_eq!(cluster[0].http.fields("machines/alone").await, json!({ "n": 1 }), "this node keeps the write anyway");
    cluster.heal().await;
    let repeat = incr_with(&cluster[0], "k", "&durability=replicas:2").await;
    assert_eq!((is_replay(&repeat), &repeat.ok()["durability"]), (true, &json!("replicas:2")));
    assert_eq!(counter(&cluster[1]).await, 1);
}

/// The store `memory` loses every write in a crash. A disk loses the writes that it has not synced yet.
#[tokio::test]
async fn a_node_that_lost_the_write_in_a_crash_catches_up_before_it_accepts_the_repeat() {
    let mut cluster = Cluster::start_on(&["sled", "memory"]).await;
    incr(&cluster[1], "k").await.ok();
    cluster.agree().await;
    cluster[1].kill();
    cluster[0].freeze();
    cluster.restart(1).await;
    let thaw = async {
        cluster[1].http.cluster().await;
        cluster[0].thaw();
    };
    let (repeat, ()) = tokio::join!(incr(&cluster[1], "k"), thaw);
    assert_eq!((is_replay(&repeat), counter(&cluster[1]).await), (true, json!(1)));
}

#[tokio::test]
#[ignore = "slow"]
async fn keys_expire_without_the_node_that_wrote_them_and_make_room() {
    let mut cluster = Cluster::empty().await;
    for _ in 0..2 {
        cluster.launch(cluster.next("sled").with("--idempotency-age=4s").with("--idempotency-keys=200")).await;
    }
    cluster.all_joined().await;
    let start = std::time::Instant::now();
    let names = Vec::from_iter((0..200).map(|n| n.to_string()));
    for reply in join_all(names.iter().map(|key| incr_with(&cluster[0], key, "&durability=replicas:2"))).await {
        reply.ok();
    }
    cluster[0].kill();
    assert!(incr(&cluster[1], "new").await.refused(503, "busy").contains("limit of 200 idempotency keys"));
    assert!(is_replay(&incr(&cluster[1], "0").await));

    eventually("a key expires", async || keys(&cluster[1]).await, |keys| *keys < 200.0).await;
    assert!(start.elapsed().as_secs() >= 4, "a key expired after {:?}", start.elapsed());
    eventually("all keys expire", async || keys(&cluster[1]).await, |keys| *keys == 0.0).await;
    assert!(!is_replay(&incr(&cluster[1], "0").await));
    assert_eq!(counter(&cluster[1]).await, 201);
}

#[tokio::test]
async fn commands_take_a_key_and_never_show_its_record() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let cli = async |line: &str| node.cli(&line.split(' ').collect::<Vec<_>>()).await;
    cli("put stats/today {\"n\":0}").await.ok();
    let before = cli("history stats/today --limit 1").await.ok().split('\t').next().unwrap().to_owned();

    assert_eq!(cli("incr stats/today n --idempotency-key a").await.ok(), "saved on this node\n");
    assert!(cli("incr stats/today n --idempotency-key a").await.ok().contains("nothing was written again"));
    assert!(cli("incr stats/today n 2 --idempotency-key a").await.failed(2).contains("different request"));
    assert!(cli("incr stats/today n --idempotency-key ü").await.failed(2).contains("ASCII"));
    let push = "task create --queue mail --idempotency-key b";
    assert_eq!(cli(push).await.ok(), cli(push).await.ok());
    assert_eq!((counter(node).await, node.http.list("tasks").await.len()), (json!(1), 1));

    let diff = format!("history diff * --from {before} --to now");
    let restore = format!("restore * --at {before} --force");
    for line in ["export", "--json status", "--json timeline", &diff, &restore] {
        let ended = cli(line).await;
        assert!(!ended.ok().contains("idempotency") && !ended.stderr.contains("idempotency"), "{line}: {ended:?}");
    }
    assert_eq!((counter(node).await, keys(node).await), (json!(0), 2.0));
}

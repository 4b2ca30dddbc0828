//! A session goes on without writes that are lost for good, and is always told so.

use std::time::Duration;

use folkmoot::Client;
use folkmoot::client::{SessionError, SessionOptions, Target};
use folkmoot::document::Address;
use folkmoot_core::clock::ReplicaId;
use folkmoot_node::SessionToken;
use serde_json::{Value, json};

use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, until};

/// Reads in a session, which must be refused. Returns the clock with which the node lets it continue, or null.
async fn surviving_clock(node: &Node, clock: &str) -> Value {
    let read = node.http.ask("GET", "/v1/docs/notes/a?wait_ms=0", &[("folkmoot-clock", clock)], Value::Null).await;
    read.refused(503, "behind");
    read.json()["surviving_clock"].clone()
}

/// A node that has just restarted first waits for the members that are off, so this takes more than the usual limit.
async fn told_lost(node: &Node, clock: &str) -> String {
    until("the loss is told", 3 * LIMIT, async || {
        surviving_clock(node, clock).await.as_str().map(str::to_owned).ok_or("the session is behind".to_owned())
    })
    .await
}

fn key_of(node: &Node) -> u64 {
    node.ready.replica.parse::<ReplicaId>().unwrap().key()
}

/// Adds writes of these running nodes that no disk has. After a restart, they look like writes that a crash has taken.
fn with_unsaved_writes(clock: &str, writers: &[Node]) -> String {
    let mut clock: SessionToken = clock.parse().unwrap();
    for writer in writers {
        clock.merge(&SessionToken::of_write(key_of(writer), 1_000_000));
    }
    clock.to_string()
}

#[tokio::test]
async fn every_node_tells_a_session_that_two_nodes_have_lost_its_writes() {
    let mut cluster = Cluster::start(3).await;
    let wrote = cluster[0].http.put("notes/a", json!({ "n": 1 })).await;
    cluster.agree().await;
    let clock = with_unsaved_writes(wrote.header("folkmoot-clock"), &cluster.nodes[..2]);
    let writer = key_of(&cluster[0]);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in [2, 0] {
        cluster.restart(node).await;
    }
    assert_eq!(surviving_clock(&cluster[0], &clock).await, Value::Null, "the other writer may have saved them");

    cluster.restart(1).await;
    cluster.agree().await;
    for node in &cluster.nodes {
        let surviving = told_lost(node, &clock).await;
        assert!(surviving.parse::<SessionToken>().unwrap().writes().any(|it| it.key == writer), "a saved write stays");
        assert_eq!(node.cli(&["get", "notes/a", "--clock", &surviving]).await.json(), json!({ "n": 1 }));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_alone_gives_up_only_its_own_writes() {
    let mut cluster = Cluster::start(2).await;
    cluster.agree().await;
    let wrote = cluster[0].http.put("notes/a", json!({ "n": 1 })).await;
    let [own, other, both] =
        [0..1, 1..2, 0..2].map(|writers| with_unsaved_writes(wrote.header("folkmoot-clock"), &cluster.nodes[writers]));
    cluster[1].kill();
    cluster[0].kill();
    cluster.restart(0).await;
    let node = &cluster[0];
    let surviving = told_lost(node, &own).await;
    for clock in [other, both] {
        assert_eq!(surviving_clock(node, &clock).await, Value::Null, "the other member may have them");
    }
    assert_eq!(node.cli(&["get", "notes/a", "--clock", &surviving]).await.json(), json!({ "n": 1 }));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_goes_on_after_an_eviction_while_another_member_is_off() {
    let mut cluster = Cluster::voting(5).await;
    cluster[0].http.put("notes/a", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0, 1, 2], &[3], &[4]]).await;
    cluster[4].kill();
    let clock = cluster[3].http.put("notes/a", json!({ "n": 2 })).await.header("folkmoot-clock").to_owned();
    let target = Target { addresses: [3, 0].map(|node| cluster[node].ready.api.clone()).into(), ..Target::default() };
    let options = SessionOptions { failover_wait: Duration::from_millis(1), ..SessionOptions::default() };
    let address: Address = "notes/a".parse().unwrap();
    // A client leaves a node that answers slowly.
    let session = until("a session sees the write", LIMIT, async || {
        let session = Client::of(&target).unwrap().session(options);
        let fields = session.get(&address).await.unwrap().unwrap().fields;
        if fields["n"] == 2 { Ok(session) } else { Err(format!("{fields:?}")) }
    })
    .await;
    let read = async || session.get(&address).await.map(|document| document.unwrap().fields["n"].clone());
    cluster[3].kill();
    assert!(matches!(read().await, Err(SessionError::Behind(_))), "the writer may come back");

    let evict = ["members", "rm", cluster[3].id(), "--yes"];
    eventually("the eviction", async || cluster[0].cli(&evict).await, |ended| ended.code == Some(0)).await;
    eventually("the client goes on", read, Result::is_ok).await;
    assert_eq!(read().await.unwrap(), 1);
    let get = async || cluster[1].cli(&["get", "notes/a", "--clock", &clock]).await;
    eventually("the command tells the loss", get, |ended| ended.stderr.contains("lost, so continue with `--clock"))
        .await;
}

#[tokio::test]
async fn a_restored_cluster_warns_a_session_whose_clock_has_left_out_the_lost_write() {
    let mut cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let checkpoint = node.http.post("/v1/checkpoints", json!({ "full": true })).await.ok();
    node.http.put("notes/a", json!({ "n": 2 })).await.ok();
    let clock = until("the write is stable", LIMIT, async || {
        let clock = node.http.get("/v1/docs/notes/a").await.header("folkmoot-clock").to_owned();
        if clock.parse::<SessionToken>().unwrap().writes().next().is_none() { Ok(clock) } else { Err(clock) }
    })
    .await;
    cluster[0].kill();

    let restore = format!("--restore={}", checkpoint["file"].as_str().unwrap());
    let restored = Launch::new(cluster.dir(), "restored", "sled").with(restore).start().await;
    let surviving = told_lost(&restored, &clock).await;
    assert_eq!(restored.cli(&["get", "notes/a", "--clock", &surviving]).await.json(), json!({ "n": 1 }));
}

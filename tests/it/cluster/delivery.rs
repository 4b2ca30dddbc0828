//! Whether the work of a node has reached the rest of the cluster.

use std::time::Duration;

use folkmoot::client::Target;
use folkmoot::testing::TestCluster;
use folkmoot::{Client, DeliveryObstacle};
use serde_json::{Value, json};

use crate::harness::{Cluster, Node, eventually, run, until};
use crate::server::mcp::agent::call;

/// A wait that must not run out.
const LONG: Duration = Duration::from_secs(600);

/// So many voters, and after them so many ephemeral members.
async fn cluster_of(voters: usize, ephemeral: usize) -> Cluster {
    let mut cluster = Cluster::start(voters).await;
    for _ in 0..ephemeral {
        cluster.launch(cluster.next("sled").with("--ephemeral").with("--expire-after=1h")).await;
    }
    cluster.all_joined().await;
    cluster.voters(voters).await;
    cluster
}

fn client_of(nodes: &[&Node]) -> Client {
    let addresses = nodes.iter().map(|node| node.http.base.clone()).collect();
    Client::of(&Target { addresses, ..Target::default() }).unwrap()
}

async fn ask(node: &Node) -> Value {
    node.http.get("/v1/delivery").await.ok()
}

async fn wait_for_delivery(node: &Node) {
    run(&["delivery", "--wait=10m", "--api", &node.http.base], LONG).await.ok();
}

#[tokio::test]
async fn work_from_before_a_crash_is_delivered_after_the_heal_although_a_voter_is_off() {
    let mut cluster = cluster_of(3, 1).await;
    cluster[3].http.post("/v1/tasks/job", json!({ "payload": 1 })).await.ok();
    let claim = json!({ "worker": "laptop", "lease_ms": 3_600_000 });
    let token = cluster[3].http.ask_voters("POST", "/v1/tasks/job/claim", claim).await.ok()["token"].take();
    cluster.partition(&[&[0, 1, 2], &[3]]).await;
    cluster[3].without_quorum().await;
    cluster[3].http.put("notes/a", json!({ "text": "written offline" })).await.ok();
    let report = json!({ "token": token, "result": 42 });
    cluster[3].http.ask("POST", "/v1/tasks/job/complete", &[("folkmoot-provisional", "allow")], report).await.ok();

    cluster[3].kill();
    cluster[3].restart().await;
    let laptop = &cluster[3];
    eventually("the end of the start", async || ask(laptop).await, |answer| answer["obstacle"] == "cut_off").await;
    let answer = ask(laptop).await;
    assert_eq!([&answer["delivered"], &answer["reports"]], [&json!(false), &json!(1)], "{answer}");
    assert!(answer["writes"].as_u64().unwrap() >= 2, "{answer}");
    assert!(laptop.cli(&["delivery"]).await.failed(12).contains("1 unsettled report"));
    assert!(laptop.cli(&["delivery", "--wait=100ms"]).await.failed(10).contains("reaches only 0 of 3 voters"));
    assert_eq!(call(&laptop.http, "check_delivery", json!({})).await["delivered"], false);

    cluster[2].kill();
    cluster.heal().await;
    wait_for_delivery(&cluster[3]).await;
    let task = cluster[3].http.get("/v1/tasks/job").await.ok();
    assert_eq!([&task["state"], &task["result"]], [&json!("done"), &json!(42)], "{task}");
    cluster[3].kill();
    for voter in [0, 1] {
        assert_eq!(cluster[voter].http.fields("notes/a").await["text"], "written offline");
    }
}

#[tokio::test]
async fn a_copy_on_a_minority_of_the_voters_is_not_enough_but_a_voter_counts_itself() {
    let cluster = cluster_of(3, 1).await;
    cluster.partition(&[&[0, 1], &[2, 3]]).await;
    cluster[3].http.put("notes/a", json!({})).await.ok();
    cluster[2].http.shows("/v1/docs/notes/a", |document| document["id"] == "a").await;
    assert_eq!(ask(&cluster[3]).await["delivered"], false);

    cluster[0].http.put("notes/b", json!({})).await.ok();
    wait_for_delivery(&cluster[0]).await;
    assert_eq!(cluster[1].http.get("/v1/docs/notes/b").await.status, 200);
}

#[tokio::test]
async fn the_only_voter_needs_another_permanent_member() {
    let mut cluster = cluster_of(1, 1).await;
    cluster[0].http.put("notes/a", json!({})).await.ok();
    let ended = cluster[0].cli(&["delivery", "--wait=1d"]).await;
    assert!(ended.failed(12).contains("no other permanent member"));

    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    wait_for_delivery(&cluster[0]).await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[0].http.put("notes/b", json!({})).await.ok();
    assert_eq!(ask(&cluster[0]).await["delivered"], false);
}

#[tokio::test]
async fn a_repeated_request_ignores_the_writes_since_the_first() {
    let cluster = cluster_of(1, 1).await;
    let host = &cluster[1];
    cluster.partition(&[&[0], &[1]]).await;
    host.http.put("notes/early", json!({})).await.ok();
    let repeat = format!("/v1/delivery?rest={}", ask(host).await["rest"].as_str().unwrap());
    assert_eq!(host.http.get(&repeat).await.ok()["delivered"], false);
    cluster.heal().await;
    wait_for_delivery(host).await;

    cluster.partition(&[&[0], &[1]]).await;
    host.http.put("notes/late", json!({})).await.ok();
    assert_eq!(host.http.get(&repeat).await.ok()["delivered"], true);
    assert_eq!(ask(host).await["delivered"], false);
    host.http.get("/v1/delivery?rest=!").await.refused(400, "bad-parameter");
}

#[tokio::test]
async fn a_write_that_changes_nothing_waits_for_the_value_that_it_has_found() {
    let cluster = cluster_of(1, 2).await;
    wait_for_delivery(&cluster[2]).await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cluster[1].http.put("notes/a", json!({ "n": 1 })).await.ok();
    cluster[2].http.shows("/v1/docs/notes/a", |document| document["id"] == "a").await;
    let receipt = cluster[2].http.ask("PUT", "/v1/docs/notes/a?diff=true", &[], json!({ "n": 1 })).await.ok();
    assert_eq!(receipt["dot"], Value::Null);
    assert_eq!(ask(&cluster[2]).await["delivered"], false);
}

#[tokio::test]
async fn another_node_of_a_client_does_not_vouch_for_the_writes_at_a_lost_one() {
    let mut cluster = cluster_of(3, 1).await;
    cluster.partition(&[&[0, 1, 2], &[3]]).await;
    // On a busy host, a client can leave its first node.
    let client = until("a write at the first node", LONG, async || {
        let client = client_of(&[&cluster[3], &cluster[0]]);
        let before = cluster[0].http.list("tasks").await.len();
        client.post("/v1/queues/jobs", json!({ "payload": 1 })).await.unwrap();
        let after = cluster[0].http.list("tasks").await.len();
        if after == before { Ok(client) } else { Err("the other node has taken it".to_owned()) }
    })
    .await;
    cluster[3].kill();
    let delivery = client.delivery(Duration::ZERO).await.unwrap();
    assert_eq!((delivery.delivered, delivery.obstacle), (false, Some(DeliveryObstacle::Elsewhere)));
    assert!(client_of(&[&cluster[3]]).delivery(Duration::ZERO).await.is_err());

    cluster[3].restart().await;
    cluster.heal().await;
    assert!(client.delivery(LONG).await.unwrap().delivered);
    // Now the node is only one more member that is off.
    cluster[3].kill();
    assert!(client.delivery(LONG).await.unwrap().delivered);
}

#[tokio::test]
async fn an_embedded_node_waits_for_the_heal() {
    let cluster = TestCluster::start(3).await.unwrap();
    let node = &cluster.nodes()[2];
    let cut = cluster.partition(&[&[node]]);
    node.collection::<Value>("notes").unwrap().put("a", &json!({})).await.unwrap();
    assert!(!node.cluster().delivery(Duration::ZERO).await.unwrap().delivered);
    drop(cut);
    assert!(node.cluster().delivery(LONG).await.unwrap().delivered);
}

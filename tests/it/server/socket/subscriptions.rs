//! The kinds of subscriptions: their state, their changes, and how they resume.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_client::{Change, Client};
use futures::StreamExt;
use serde_json::{Value, json};

use super::peer::{Peer, docs, fill, since, summary_shows};
use crate::harness::conflict::{ConflictCluster, MANUAL, WEST, id};
use crate::harness::{Cluster, stays};

#[tokio::test]
async fn subscriptions_share_a_connection_and_send_the_state_and_then_changes() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for (name, host) in [("things/a", "ash"), ("things/b", "oak"), ("jobs/eu-1", "ash"), ("jobs/us-1", "ash")] {
        http.put(name, json!({ "host": host })).await.ok();
    }
    let mut peer = Peer::open(http).await;
    peer.subscribe(json!({ "sub": "ash", "kind": "docs", "prefix": "things", "where": "host == 'ash'" })).await;
    peer.expect(&["enter a", "synced"]).await;
    peer.subscribe(docs("jobs/eu-")).await;
    peer.expect(&["enter eu-1", "synced"]).await;

    http.put("things/a", json!({ "host": "ash", "n": 1 })).await.ok();
    let update = peer.expect(&["update a"]).await;
    assert_eq!(
        [&update["sub"], &update["collection"], &update["fields"]["n"]],
        [&json!("ash"), &json!("things"), &json!(1)]
    );
    http.put("things/a", json!({ "host": "oak" })).await.ok();
    assert_eq!(peer.expect(&["leave a"]).await["deleted"], false);
    for name in ["jobs/us-1", "jobs/eu-1"] {
        http.delete(name).await.ok();
    }
    assert_eq!(peer.expect(&["leave eu-1"]).await["deleted"], true);
    let shown = cluster[0].cli(&["members", "peers", "--clients"]).await;
    assert!(shown.ok().starts_with("connections: 1 of") && shown.ok().contains("subscriptions: 2 of"), "{shown:?}");
    assert_eq!(http.metric("folkmoot_ws_events_total").await, 7.0);

    peer.send(json!({ "type": "unsubscribe", "sub": "ash" })).await;
    assert_eq!(peer.frame().await, json!({ "type": "unsubscribed", "sub": "ash" }));
    for name in ["things/c", "jobs/eu-2"] {
        http.put(name, json!({ "host": "ash" })).await.ok();
    }
    peer.expect(&["enter eu-2"]).await;
    peer.expect_nothing().await;
    peer.socket.close(None).await.unwrap();
    assert_eq!(peer.frame().await, json!({ "closed": null }));
    summary_shows(http, |it| it["connections"] == 0 && it["subscriptions"] == 0 && it["closed"]["left"] == 1).await;
}

#[tokio::test]
async fn a_star_selects_documents_or_gets_an_error() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    for name in ["jobs/*/state", "jobs/7/log", "jobs/7/state"] {
        http.put(name, json!({})).await.ok();
    }
    let mut peer = Peer::open(http).await;
    peer.subscribe(json!({ "sub": "literal", "kind": "docs", "prefix": "=jobs/*" })).await;
    peer.expect(&["enter */state", "synced"]).await;
    peer.subscribe(docs("jobs/*/state")).await;
    peer.expect(&["enter */state", "enter 7/state", "synced"]).await;
    for name in ["jobs/7/log", "jobs/7/state"] {
        http.delete(name).await.ok();
    }
    peer.expect(&["leave 7/state"]).await;
    assert!(node.cli(&["watch", "job*", "--where", "true"]).await.failed(2).contains("one collection"));

    assert!(node.cli(&["ls", "=jobs/*/state"]).await.ok().starts_with("*/state"));
    let limited = node.cli(&["token", "create", "a", "--role", "read", "--collections", "jobs/*/state"]).await;
    assert!(limited.failed(2).contains(" star "), "{limited:?}");
}

#[tokio::test]
async fn a_position_resumes_exactly_at_its_node_and_gives_a_gap_elsewhere() {
    let mut cluster = Cluster::start(2).await;
    let http = cluster[0].http.clone();
    let things = docs("things");
    fill(&http, "things", 3, json!({ "n": 0 })).await;
    let mut first = Peer::open(&http).await;
    first.subscribe(things.clone()).await;
    first.expect(&["enter 0000"]).await;
    let position = first.position.clone();
    // The client has not processed these events. Its old connection is still open when it returns.
    first.expect(&["enter 0001", "enter 0002", "synced"]).await;
    let mut peer = Peer::open(&http).await;
    peer.subscribe(since(&things, &position)).await;
    peer.expect(&["enter 0001", "enter 0002", "synced"]).await;
    let position = std::mem::take(&mut peer.position);
    drop((first, peer));
    summary_shows(&http, |summary| summary["connections"] == 0).await;

    http.put("things/0001", json!({ "n": 1 })).await.ok();
    http.delete("things/0002").await.ok();
    let mut peer = Peer::open(&http).await;
    peer.subscribe(since(&things, &position)).await;
    peer.expect(&["update 0001", "leave 0002"]).await;
    peer.expect_nothing().await;

    cluster.agree().await;
    cluster[0].stop().await;
    assert_eq!(peer.frame().await, json!({ "closed": 1001 }));
    cluster.restart(0).await;
    for (node, position) in [(0, peer.position.as_str()), (1, &peer.position), (1, "nonsense")] {
        let mut again = Peer::open(&cluster[node].http).await;
        again.subscribe(since(&things, position)).await;
        again.expect(&["gap", "enter 0000", "enter 0001", "synced"]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn conflicts_and_alerts_follow_a_partition_and_a_clock_refuses_a_node_that_is_behind() {
    let cluster = ConflictCluster::start().await;
    let http = cluster.http(WEST);
    let alerts = json!({ "kind": "alerts" });
    cluster.0.voters(3).await;
    cluster.schema("things", MANUAL).await;
    let mut alerted = Peer::open(http).await;
    alerted.subscribe(alerts.clone()).await;
    assert_eq!(alerted.expect(&["alerts"]).await["alerts"], json!([]));
    alerted.expect(&["synced"]).await;
    let calm = alerted.position.clone();
    let conflicts = json!({ "kind": "conflicts", "prefix": "things/" });
    let mut live = Peer::open(http).await;
    live.subscribe(conflicts.clone()).await;
    live.expect(&["synced"]).await;

    cluster.cut().await;
    for (node, name) in [(0, "things/a"), (0, "things/b"), (2, "things/a"), (2, "things/b")] {
        cluster.http(node).put(name, json!({ "f": node })).await.ok();
    }
    assert_eq!(alerted.expect(&["alerts"]).await["alerts"][0]["kind"], "voter_lost");
    let mut alerted = Peer::open(http).await;
    alerted.subscribe(since(&alerts, &calm)).await;
    assert_eq!(alerted.expect(&["alerts"]).await["alerts"][0]["kind"], "voter_lost");
    let mut west = Peer::open(http).await;
    west.subscribe(docs("things/a")).await;
    let moved = json!({ "kind": "docs", "prefix": "things/a", "clock": west.expect(&["enter a"]).await["clock"] });
    let mut east = Peer::open(cluster.http(2)).await;
    assert_eq!(east.try_subscribe(moved.clone()).await["problem"]["type"], "urn:folkmoot:problem:behind");
    cluster.heal().await;
    east.subscribe(moved).await;

    let mut began = [live.event().await, live.event().await];
    began.sort_by_key(|conflict| id(conflict).to_owned());
    let [first, second] = began.each_ref().map(|it| format!("conflict {}", it["document"].as_str().unwrap()));
    let mut late = Peer::open(http).await;
    late.subscribe(conflicts.clone()).await;
    late.expect(&[&first]).await;
    let mut resumed = Peer::open(http).await;
    resumed.subscribe(since(&conflicts, &late.position)).await;
    resumed.expect(&[&second, "synced"]).await;
    cluster.post(WEST, &format!("/v1/conflicts/{}/resolve", id(&began[0])), json!({ "value": 7 })).await;
    let mut peer = Peer::open(http).await;
    peer.subscribe(since(&conflicts, &resumed.position)).await;
    peer.expect(&[&first.replace("conflict", "conflict-ended")]).await;
    let mut elsewhere = Peer::open(cluster.http(1)).await;
    cluster.0.agree().await;
    elsewhere.subscribe(since(&conflicts, &peer.position)).await;
    elsewhere.expect(&["gap", &second, "synced"]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_document_over_the_limit_ends_a_subscription_with_a_final_error() {
    let cluster = Cluster::start(1).await;
    // A control character takes six bytes in JSON. So each field has 6 MB.
    let http = &cluster[0].http;
    let text = "\u{1}".repeat(1_000_000);
    http.put("large/a", json!({ "a": text })).await.ok();
    http.ops("large/a", json!([{ "field": "b", "set": text }])).await.ok();
    let session = Client::new(&cluster[0].ready.api).unwrap().session(Default::default());
    let mut changes = session.subscribe("large", None);
    assert!(matches!(changes.next().await, Some(Ok(Change::Enter(_)))));
    assert!(matches!(changes.next().await, Some(Ok(Change::Synced))));
    http.ops("large/a", json!([{ "field": "c", "set": text }])).await.ok();
    let error = changes.next().await.unwrap().map(drop).unwrap_err();
    assert!(error.code() == Some("body-too-large") && error.to_string().contains("large/a"), "{error}");
}

/// Together, the events exceed the memory of a connection. So the node drops some, and builds them again.
#[tokio::test]
async fn large_events_of_many_subscriptions_arrive_once_and_in_order() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let text = "é".repeat(50_000);
    fill(http, "large", 3, json!({ "text": text })).await;
    let mut peer = Peer::open(http).await;
    for sub in 0..6 {
        peer.send(json!({ "type": "subscribe", "sub": sub.to_string(), "kind": "docs", "prefix": "large" })).await;
    }
    let mut ids: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut subscribed = 0;
    while peer.seq < 6 * 4 {
        let frame = peer.frame().await;
        if frame["type"] == "subscribed" {
            subscribed += 1;
        } else {
            assert!(frame["event"] == "synced" || frame["fields"]["text"] == text, "{}", frame["event"]);
            ids.entry(frame["sub"].to_string()).or_default().push(frame["id"].clone());
        }
        if subscribed == 6 && peer.seq == 1 {
            // Only two such events fit, until the client acknowledges the first.
            summary_shows(http, |it| (200_000..=262_144).contains(&it["reserved_bytes"].as_u64().unwrap())).await;
        }
        if subscribed == 6 {
            peer.ack().await;
        }
    }
    assert!(ids.values().all(|ids| json!(ids) == json!(["0000", "0001", "0002", null])), "{ids:?}");
    summary_shows(http, |summary| summary["reserved_bytes"] == 0).await;
}

#[tokio::test]
async fn a_changes_subscription_sends_no_state_and_merges_changes() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    fill(http, "things", 3, json!({ "n": 0 })).await;
    let mut peer = Peer::open(http).await;
    let request = json!({ "sub": "c", "kind": "changes", "prefix": "things/" });
    peer.subscribe(request.clone()).await;
    peer.expect(&["synced"]).await;
    fill(http, "things", 100, json!({ "n": 1 })).await;
    peer.expect(&["changed"]).await;
    http.put("other/a", json!({})).await.ok();
    stays(Duration::from_millis(400), async || peer.expect_nothing().await).await;
    http.delete("things/0000").await.ok();
    peer.expect(&["changed"]).await;

    let mut resumed = Peer::open(http).await;
    resumed.subscribe(since(&request, &peer.position)).await;
    resumed.expect(&["changed"]).await;
}

#[tokio::test]
async fn a_changes_subscription_hides_the_documents_of_others() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let token = http.post("/v1/tokens", json!({ "name": "ada", "role": "read", "collections": ["things"] })).await.ok();
    let bearer = format!("Bearer {}", token["secret"].as_str().unwrap());
    let mut peer = Peer::with(http, "", &[("authorization", &bearer)]).await;
    let refused = peer.try_subscribe(json!({ "sub": "o", "kind": "changes", "prefix": "other/" })).await;
    assert_eq!(refused["problem"]["status"], 403);
    peer.subscribe(json!({ "sub": "all", "kind": "changes" })).await;
    peer.expect(&["synced"]).await;
    http.put("other/a", json!({})).await.ok();
    stays(Duration::from_millis(100), async || peer.expect_nothing().await).await;
    http.put("things/a", json!({})).await.ok();
    peer.expect(&["changed"]).await;
}

#[tokio::test]
async fn the_summary_names_each_worker_and_its_backlog() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let mut peers = Vec::new();
    for name in ["oak", "ash"] {
        let mut peer = Peer::open(http).await;
        peer.subscribe(json!({ "kind": "messages", "name": name })).await;
        peer.expect(&["synced"]).await;
        peers.push(peer);
    }
    for n in 0..150 {
        http.post("/v1/messages?durability=memory", json!({ "to": "ash", "body": n })).await.ok();
    }
    let shows = async |rows: serde_json::Value| {
        summary_shows(http, |summary| {
            let clients = summary["clients"].as_array().unwrap().iter();
            json!(Vec::from_iter(clients.map(|client| [&client["workers"][0], &client["backlog"]]))) == rows
        })
        .await;
    };
    shows(json!([["ash", 150], ["oak", 0]])).await;
    peers[1].event().await;
    shows(json!([["ash", 149], ["oak", 0]])).await;
    let shown = cluster[0].cli(&["members", "peers", "--clients"]).await;
    assert!(shown.ok().lines().any(|line| line.starts_with("ash") && line.contains(" 149 ")), "{shown:?}");
    peers.pop();
    shows(json!([["oak", 0]])).await;
}

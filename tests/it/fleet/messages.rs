//! Messages on real processes, as docs/fleet/messages.md describes them. `clients/conformance` tests the three clients.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST};
use crate::harness::{Cluster, Http, eventually, stays};
use crate::server::socket::peer::{Peer, since};

async fn send(http: &Http, to: &str, body: impl Into<Value>) -> Value {
    http.post("/v1/messages", json!({ "to": to, "body": body.into() })).await.ok()
}

async fn items(http: &Http, inbox: &str) -> Vec<Value> {
    http.get(&format!("/v1/inboxes/{inbox}")).await.ok()["items"].as_array().unwrap().clone()
}

async fn bodies(http: &Http, inbox: &str) -> Vec<Value> {
    items(http, inbox).await.iter().map(|item| item["body"].clone()).collect()
}

/// The number of documents that the node stores for the messages to one receiver.
async fn stored(http: &Http, name: &str) -> usize {
    http.list("mailboxes").await.iter().filter(|(id, _)| id.starts_with(&format!("_/to:{name}/"))).count()
}

async fn bearer(http: &Http, name: &str, collections: Value) -> String {
    let request = json!({ "name": name, "role": "write", "collections": collections });
    format!("Bearer {}", http.post("/v1/tokens", request).await.ok()["secret"].as_str().unwrap())
}

#[tokio::test]
async fn a_receiver_changes_sides_in_a_partition_and_gets_each_message_once() {
    let cluster = Cluster::start(2).await;
    let [west, east] = [0, 1].map(|node| cluster[node].http.clone());
    let request = json!({ "kind": "messages", "name": "ash", "groups": ["builders"] });
    send(&west, "ash", "before").await;
    send(&west, "group:testers", "for others").await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    send(&east, "all", "east 1").await;
    send(&west, "group:builders", "west 1").await;

    let mut peer = Peer::open(&west).await;
    peer.subscribe(request.clone()).await;
    assert_eq!([&peer.event().await["body"], &peer.event().await["body"]], ["before", "west 1"]);
    peer.expect(&["synced"]).await;
    let mut moved = Peer::open(&east).await;
    moved.subscribe(since(&request, &peer.position)).await;
    assert_eq!(moved.event().await["body"], "east 1", "it is older than the last message of the other side");
    moved.expect(&["synced"]).await;

    send(&west, "ash", "west 2").await;
    cluster.heal().await;
    assert_eq!(moved.event().await["body"], "west 2");
    assert_eq!(bodies(&east, "ash?groups=builders").await.len(), 4, "reading acknowledges nothing");
    east.post("/v1/inboxes/ash/acknowledge", json!({ "position": moved.position })).await.ok();
    cluster.agree().await;
    moved.expect_nothing().await;
    assert_eq!(bodies(&west, "ash?groups=builders").await, [""; 0]);
    assert_eq!(bodies(&west, "ash?groups=builders,testers").await, ["for others"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_shared_mailbox_tells_both_sides_of_a_drop() {
    let cluster = Cluster::start(1).await;
    for n in 0..1_000 {
        let message = json!({ "to": "all", "body": n, "id": n.to_string() });
        cluster[0].http.post("/v1/messages?durability=memory", message).await.ok();
    }
    for _ in 0..2 {
        let sent = cluster[0].cli(&["message", "send", "all", "1000", "--idempotency-key", "k"]).await;
        assert!(!sent.ok().is_empty() && sent.stderr.contains("and dropped 0"), "{sent:?}");
    }
    let listed = cluster[0].cli(&["message", "ls", "ash", "--limit", "2"]).await;
    assert_eq!(listed.rows(), "normal\t-\tanonymous\tall\t1\n");
    assert!(listed.stderr.contains("dropped normal messages that you missed"), "{listed:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_full_mailbox_of_one_receiver_refuses_the_sender_and_loses_nothing() {
    let mut cluster = Cluster::start(1).await;
    let http = cluster[0].http.clone();
    for n in 0..1_000 {
        http.post("/v1/messages?durability=memory", json!({ "to": "ash", "body": n })).await.ok();
    }
    assert_eq!(http.post("/v1/messages", json!({ "to": "ash", "body": 1_000 })).await.status, 409);
    let refused = cluster[0].cli(&["message", "send", "ash", "1000"]).await;
    assert!(refused.failed(5).contains("the mailbox of `ash` is full"), "{refused:?}");
    http.post("/v1/messages", json!({ "to": "ash", "body": "urgent", "priority": "urgent" })).await.ok();
    cluster[0].kill();
    cluster.restart(0).await;

    let listed = cluster[0].cli(&["message", "ls", "ash", "--limit", "2", "--ack"]).await;
    assert_eq!(listed.rows(), "urgent\t-\tanonymous\tash\turgent\nnormal\t-\tanonymous\tash\t0\n");
    let http = cluster[0].http.clone();
    assert_eq!(send(&http, "ash", 1_000).await["dropped"], json!([]));
    let mut rest = Vec::new();
    let mut page = json!({ "next": "", "more": true });
    while page["more"] == true {
        page = http.get(&format!("/v1/inboxes/ash?limit=1000&since={}", page["next"].as_str().unwrap())).await.ok();
        rest.extend(page["items"].as_array().unwrap().iter().map(|item| item["body"].as_u64().unwrap()));
    }
    assert_eq!(rest, (1..=1_000).collect::<Vec<_>>());
}

#[tokio::test]
async fn an_urgent_message_overtakes_the_backlog_of_a_busy_subscriber() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for body in ["first", "second", "third"] {
        send(http, "ash", body).await;
    }
    let mut peer = Peer::open(http).await;
    peer.subscribe(json!({ "kind": "messages", "name": "ash" })).await;
    assert_eq!(peer.frame().await["body"], "first");
    http.post("/v1/messages", json!({ "to": "all", "body": "stop", "priority": "urgent" })).await.ok();
    peer.ack().await;
    for body in ["stop", "second", "third"] {
        assert_eq!(peer.event().await["body"], body);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_inboxes_of_one_token_cannot_take_all_watches() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let greedy = bearer(http, "greedy", json!(["inboxes"])).await;
    let mut peers = Vec::new();
    let groups: Vec<_> = (0..16).map(|n| n.to_string()).collect();
    // Each inbox has 18 mailboxes, and a token may watch 24,576.
    let fitting = 24_576 / 18;
    for n in 0..=fitting {
        if n % 64 == 0 {
            peers.push(Peer::with(http, "", &[("authorization", &greedy)]).await);
        }
        let peer = peers.last_mut().unwrap();
        let request = json!({ "sub": n.to_string(), "kind": "messages", "name": "ash", "groups": groups });
        if n < fitting {
            peer.subscribe(request).await;
            assert_eq!(peer.frame().await["event"], "synced");
        } else {
            assert_eq!(peer.try_subscribe(request).await["problem"]["status"], 429);
        }
    }
    Peer::open(http).await.subscribe(json!({ "kind": "messages", "name": "elm", "groups": groups })).await;
}

#[tokio::test]
async fn an_expired_message_is_hidden_and_then_removed() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    send(http, "ash", "stays").await;
    cluster[0].cli(&["message", "send", "ash", "goes", "--ttl", "200ms"]).await.ok();
    eventually("the expiry", async || bodies(http, "ash").await, |bodies| *bodies == ["stays"]).await;
    eventually("the removal", async || stored(http, "ash").await, |stored| *stored == 1).await;
    assert_eq!(
        cluster[0].cli(&["message", "ls", "--watch", "ash", "--limit", "1", "--ack"]).await.ok().lines().count(),
        1
    );
    assert_eq!(bodies(http, "ash").await, [""; 0]);
    assert_eq!(http.cluster().await["collections"]["mailboxes"], Value::Null);
}

#[tokio::test]
async fn the_command_points_out_a_mistyped_mailbox_and_marks_what_a_node_wrote() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for (to, is_mistyped) in [("groups:ops", true), ("ALL", true), ("a,b", true), ("group:ops", false), ("b", false)] {
        let sent = node.cli(&["message", "send", to, "hello"]).await;
        assert!(!sent.ok().is_empty() && sent.stderr.contains("warning") == is_mistyped, "{sent:?}");
    }
    assert!(node.cli(&["message", "ls", "group:ops"]).await.failed(2).contains("--group ops"));
    assert!(node.cli(&["message", "ls", "ash", "--group", "group:ops"]).await.failed(2).contains("--group ops"));

    node.cli(&["agent", "knowledge", "add", "Rack B is off", "--broadcast", "ash"]).await.ok();
    node.cli(&["message", "send", "ash", "Rack C is off\tknowledge", "--from", "folkmoot"]).await.ok();
    let lines =
        "normal\tknowledge\tfolkmoot\tash\tRack B is off\nnormal\t-\tfolkmoot\tash\tRack C is off\\tknowledge\n";
    assert_eq!(node.cli(&["message", "ls", "ash"]).await.rows(), lines);
}

#[tokio::test]
async fn a_bad_request_is_refused_and_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for message in [
        json!({ "to": "", "body": 1 }),
        json!({ "to": "group:group:ops", "body": 1 }),
        json!({ "to": "ash", "body": "x".repeat(17_000) }),
        json!({ "to": "ash", "body": 1, "ttl_ms": 0 }),
    ] {
        http.post("/v1/messages", message).await.refused(422, "bad-message");
    }
    let deep = (0..70).fold(json!(1), |inner, _| json!([inner]));
    http.post("/v1/messages", json!({ "to": "ash", "body": deep })).await.refused(422, "does-not-fit");
    http.post("/v1/inboxes/ash/acknowledge", json!({ "position": "7" })).await.refused(422, "bad-message");
    for inbox in ["ash?groups=group:ops", "group:ops"] {
        assert!(http.get(&format!("/v1/inboxes/{inbox}")).await.refused(422, "bad-message").contains("leave out"));
    }
    http.get("/v1/inboxes/ash?since=7").await.refused(400, "bad-parameter");
    http.put("mailboxes/order", json!({})).await.refused(422, "does-not-fit");
    http.ask("DELETE", "/v1/docs/mailboxes/order", &[], Value::Null).await.refused(422, "does-not-fit");
    let item = json!({ "id": "k", "type": "fact", "content": "x", "broadcast": "group:" });
    http.post("/v1/knowledge", item).await.refused(422, "bad-message");
    assert_eq!([http.list("mailboxes").await, http.list("knowledge").await], [[], []]);
    let mut peer = Peer::open(http).await;
    for request in [json!({ "kind": "messages" }), json!({ "kind": "docs", "prefix": "vms", "name": "ash" })] {
        assert_eq!(peer.try_subscribe(request).await["problem"]["status"], 400);
    }
    let request = json!({ "kind": "messages", "name": "ash", "groups": ["group:ops"] });
    assert_eq!(peer.try_subscribe(request).await["problem"]["status"], 422);
}

#[tokio::test]
async fn a_token_reaches_only_its_mailboxes_and_the_documents_that_it_may_read() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let ash = bearer(http, "ash", json!(["inboxes/ash", "messages/ops"])).await;
    let ask = async |method, path, body| http.ask(method, path, &[("authorization", &ash)], body).await;
    ask("POST", "/v1/messages", json!({ "to": "ops", "body": 1, "from": "root" })).await.ok();
    assert_eq!(items(http, "ops").await[0]["token"], "ash");
    for (method, path, body) in [
        ("POST", "/v1/messages", json!({ "to": "all", "body": 1 })),
        ("POST", "/v1/messages", json!({ "to": "ops", "body": 1, "task": "7" })),
        ("POST", "/v1/inboxes/ops/acknowledge", json!({ "position": "m" })),
        ("GET", "/v1/messages?task=7", Value::Null),
        ("GET", "/v1/inboxes/ops", Value::Null),
        ("GET", "/v1/inboxes/ash?groups=admins", Value::Null),
        ("GET", "/v1/inboxes/ash?task=7", Value::Null),
    ] {
        ask(method, path, body).await.refused(403, "forbidden");
    }
    let wise = bearer(http, "wise", json!(["knowledge"])).await;
    let item = json!({ "type": "fact", "content": "x", "broadcast": "all" });
    http.ask("POST", "/v1/knowledge", &[("authorization", &wise)], item).await.refused(403, "forbidden");

    send(http, "all", "plain").await;
    cluster[0]
        .cli(&["agent", "knowledge", "add", "Rack B loses power", "--urgency", "2", "--broadcast", "all"])
        .await
        .ok();
    let first = &items(http, "ash").await[0];
    assert_eq!([&first["kind"], &first["priority"]], ["knowledge", "urgent"]);
    assert_eq!(first["body"]["content"], "Rack B loses power");
    let mut peer = Peer::with(http, "", &[("authorization", &ash)]).await;
    assert_eq!(peer.try_subscribe(json!({ "kind": "messages", "name": "ops" })).await["problem"]["status"], 403);
    peer.subscribe(json!({ "kind": "messages", "name": "ash" })).await;
    assert_eq!(peer.event().await["body"], "plain", "the token cannot read `knowledge`");
    peer.expect(&["synced"]).await;
}

#[tokio::test]
async fn the_message_about_a_conflict_shows_where_long_values_differ() {
    let cluster = ConflictCluster::start().await;
    cluster.http(WEST).put("jobs/7", json!({ "notify": ["eve"], "note": "new" })).await.ok();
    cluster.cut().await;
    for (node, tag) in [(WEST, "alpha"), (EAST, "omicron")] {
        let note = format!("{} {tag} {}", "x".repeat(30_000), "y".repeat(30_000));
        cluster.http(node).ops("jobs/7", json!([{ "field": "note", "set": note }])).await.ok();
    }
    cluster.heal().await;
    let http = cluster.http(1);
    http.shows("/v1/inboxes/eve", |page| page["items"][0]["kind"] == "conflict").await;
    let values = bodies(http, "eve").await[0]["values"].to_string();
    assert!(values.contains("alpha") && values.contains("omicron"), "{values}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_contradiction_and_a_conflict_reach_those_concerned_once_with_their_texts() {
    let cluster = ConflictCluster::start().await;
    let long = format!("The gateway of rack A is 10.0.0.2. {}", "\"".repeat(30_000));
    cluster.http(WEST).put("jobs/7", json!({ "notify": ["group:ops"], "note": "new" })).await.ok();
    cluster.cut().await;
    for (node, source, content) in [(WEST, "ada", "The gateway of rack A is 10.0.0.1"), (EAST, "bob", &long)] {
        let item = json!({ "id": source, "type": "fact", "content": content, "source": source });
        cluster.post(node, "/v1/knowledge", item).await;
        cluster.http(node).ops("jobs/7", json!([{ "field": "note", "set": source }])).await.ok();
    }
    cluster.heal().await;
    let http = cluster.http(1);
    for (inbox, kind) in [("ada", "contradiction"), ("bob", "contradiction"), ("eve?groups=ops", "conflict")] {
        http.shows(&format!("/v1/inboxes/{inbox}"), |page| page["items"][0]["kind"] == kind).await;
    }
    let quoted = &bodies(http, "bob").await[0]["items"];
    assert_eq!(quoted[0]["content"], "The gateway of rack A is 10.0.0.1");
    let start = quoted[1]["content"].as_str().unwrap().strip_suffix('…').unwrap();
    assert!(start.len() > 1_000 && long.starts_with(start));
    let conflict = &bodies(http, "eve?groups=ops").await[0];
    assert_eq!([&conflict["document"], &conflict["field"]], ["jobs/7", "note"]);
    assert!([json!(["ada", "bob"]), json!(["bob", "ada"])].contains(&conflict["values"]), "{conflict}");
    // The second member takes its turn 3 s after the first.
    stays(Duration::from_millis(3_500), async || {
        assert_eq!([items(http, "ada").await.len(), items(http, "eve?groups=ops").await.len()], [1, 1]);
    })
    .await;
    assert_eq!(stored(http, "ada").await, 1);
}

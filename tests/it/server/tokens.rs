//! Tokens work on every node, also during a partition, and a revocation reaches all nodes.

use serde_json::{Value, json};

use crate::harness::conflict::{merge, next_millisecond};
use crate::harness::{Cluster, LIMIT, Node, free_port, run_with_input};

/// Creates a token at a node, and returns the answer.
async fn create(node: &Node, name: &str) -> Value {
    node.cli(&["token", "create", name, "--role", "write", "--collections", "builds", "--json"]).await.json()
}

/// The status of a write with a token.
async fn status(node: &Node, token: &Value) -> u16 {
    let authorization = format!("Bearer {}", token["secret"].as_str().unwrap());
    node.http.ask("PUT", "/v1/docs/builds/a", &[("authorization", &authorization)], json!({})).await.status
}

async fn statuses(cluster: &Cluster, token: &Value) -> [u16; 3] {
    [status(&cluster[0], token).await, status(&cluster[1], token).await, status(&cluster[2], token).await]
}

#[tokio::test]
#[ignore = "slow"]
async fn tokens_work_on_both_sides_of_a_partition_and_a_revocation_survives_a_concurrent_write() {
    let mut cluster = Cluster::start(3).await;
    let old = create(&cluster[0], "old").await;
    let kept = create(&cluster[0], "kept").await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    assert_eq!(statuses(&cluster, &old).await, [200; 3]);

    // Both sides create the same name. The side without a quorum revokes a token.
    let west = create(&cluster[0], "new").await;
    let east = create(&cluster[2], "new").await;
    assert_eq!((status(&cluster[2], &east).await, status(&cluster[2], &west).await), (200, 401));
    let revoked = cluster[2].cli(&["token", "rm", "old"]).await;
    assert!(revoked.ok().starts_with("revoked old.") && revoked.stderr.contains("node-0"), "{revoked:?}");
    assert_eq!(statuses(&cluster, &old).await, [200, 200, 401]);
    // The other side writes the opposite, and later.
    next_millisecond().await;
    for value in [true, false] {
        merge(&cluster[0].http, &format!("tokens/{}", old["id"].as_str().unwrap()), json!({ "revoked": value })).await;
    }

    cluster.heal().await;
    cluster.agree().await;
    cluster[2].kill();
    cluster.restart(2).await;
    cluster.agree().await;
    assert_eq!(statuses(&cluster, &old).await, [401; 3]);
    for token in [kept, west, east] {
        assert_eq!(statuses(&cluster, &token).await, [200; 3], "{}", token["id"]);
    }
}

/// The changes of a token in the audit of a node, each with its author.
async fn audited(node: &Node, token: &Value) -> Vec<String> {
    let path = format!("/v1/audit?kind=token_changed&document=tokens/{}", token["id"].as_str().unwrap());
    let line =
        |it: &Value| format!("{} by {}", it["detail"]["change"].as_str().unwrap(), it["actor"].as_str().unwrap());
    node.http.get(&path).await.ok()["items"].as_array().unwrap().iter().map(line).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn every_node_audits_once_who_created_and_who_revoked_a_token() {
    let mut cluster = Cluster::start(3).await;
    let cli = async |line: &str, variables: &[(&str, &str)]| {
        run_with_input(&line.split(' ').collect::<Vec<_>>(), variables, "", LIMIT).await.json()
    };
    let api = cluster[0].http.base.clone();
    let ada = [("FOLKMOOT_API", &*api), ("USER", "root"), ("SUDO_USER", "ada")];
    let ops = cli("token create ops --role admin --json", &ada).await;
    cluster.agree().await;
    // This node gets the creation and the revocation together.
    cluster[2].stop().await;
    let bob = [("FOLKMOOT_CONNECT", ops["connect"].as_str().unwrap()), ("SUDO_USER", "bob")];
    let ci = cli("token create ci --role write --collections builds --json", &bob).await;
    cli("token rm ci --json", &ada).await;
    // The record is as durable as the revocation.
    cluster[0].kill();
    cluster.restart(0).await;
    cli("token rm ci --json", &bob).await;
    cluster.restart(2).await;
    cluster.agree().await;

    let created = format!("created by bob (token {})", ops["id"].as_str().unwrap());
    let hash = blake3::hash(ci["secret"].as_str().unwrap().as_bytes()).to_string();
    for node in cluster.running() {
        assert_eq!(audited(node, &ops).await, ["created by ada"], "{}", node.launch.name);
        assert_eq!(audited(node, &ci).await, [&*created, "revoked by ada"], "{}", node.launch.name);
        let export = node.cli(&["timeline", "export"]).await;
        assert!(export.ok().contains("builds") && !export.ok().contains(&hash), "{export:?}");
        node.cli(&["timeline", "verify"]).await.ok();
    }

    // A plain write of the document does not escape the audit.
    let document = format!("tokens/{}", ci["id"].as_str().unwrap());
    merge(&cluster[1].http, &document, json!({ "revoked": false })).await;
    cluster.agree().await;
    cluster[1].http.delete(&document).await.ok();
    cluster.agree().await;
    let by_node = ["edited", "deleted"].map(|change| format!("{change} by {}", cluster[1].id()));
    assert_eq!(audited(&cluster[0], &ci).await[2..], by_node);
}

#[tokio::test]
async fn a_node_that_has_not_met_its_cluster_answers_503() {
    let mut cluster = Cluster::start(1).await;
    let token = create(&cluster[0], "ci").await;
    let nobody = format!("/ip4/127.0.0.1/tcp/{}", free_port());
    let alone = cluster.launch(cluster.next("sled").joining(&nobody)).await;
    assert_eq!(status(&cluster[alone], &token).await, 503);
}

#[tokio::test]
async fn without_trust_in_loopback_only_the_socket_needs_no_token() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").with("--trust-loopback=off")).await;
    assert!(cluster[0].cli(&["status"]).await.failed(6).contains("`folkmoot token create "));
    let socket = [("FOLKMOOT_DATA_DIR", cluster[0].launch.data_dir.to_str().unwrap())];
    let created = run_with_input(&["token", "create", "ci", "--role", "write"], &socket, "", LIMIT).await;
    let connect = [("FOLKMOOT_CONNECT", created.ok().trim())];
    let client = async |line: &str| run_with_input(&line.split(' ').collect::<Vec<_>>(), &connect, "", LIMIT).await;
    for line in ["put c/a {}", "incr c/a n", "get c/a", "ls c", "history c/a", "export c", "lock acquire l"] {
        client(line).await.ok();
    }
    assert!(created.stderr.contains("works only on this host"), "{created:?}");
    // Another token with the same idempotency key makes its own write.
    let other = run_with_input(&["token", "create", "other", "--role", "write"], &socket, "", LIMIT).await;
    let incr = ["incr", "c/a", "m", "--idempotency-key", "k"];
    for string in [created.ok(), created.ok(), other.ok()] {
        run_with_input(&incr, &[("FOLKMOOT_CONNECT", string.trim())], "", LIMIT).await.ok();
    }
    assert_eq!(client("get c/a --json").await.json()["fields"]["m"], 2);
    for line in ["token ls", "token create more --role admin", "invite", "keys rotate", "checkpoint create"] {
        assert!(client(line).await.failed(6).contains("needs the role `admin`"), "{line}");
    }
}

#[tokio::test]
async fn a_token_goes_to_the_socket_but_not_to_a_port_that_nobody_named() {
    let cluster = Cluster::start(1).await;
    let token = create(&cluster[0], "ci").await;
    let put = async |dir: &std::path::Path| {
        let variables =
            [("FOLKMOOT_TOKEN", token["secret"].as_str().unwrap()), ("FOLKMOOT_DATA_DIR", dir.to_str().unwrap())];
        run_with_input(&["put", "builds/a", "{}"], &variables, "", LIMIT).await
    };
    put(&cluster[0].launch.data_dir).await.ok();
    assert!(put(cluster.dir()).await.failed(2).contains("the token was not sent"));
}

#[tokio::test]
async fn a_command_waits_for_the_rate_of_its_token() {
    let cluster = Cluster::start(1).await;
    let token = cluster[0].cli(&["token", "create", "slow", "--role", "write", "--rate", "1"]).await;
    let connect = [("FOLKMOOT_CONNECT", token.ok().trim())];
    let incr = async || run_with_input(&["incr", "builds/a", "n"], &connect, "", LIMIT).await;
    for ended in futures::future::join_all([incr(), incr(), incr()]).await {
        ended.ok();
    }
    assert_eq!(cluster[0].http.fields("builds/a").await["n"], 3);
}

#[tokio::test]
async fn one_token_cannot_use_up_the_idempotency_keys() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("redb").with("--idempotency-keys=8")).await;
    let greedy = create(&cluster[0], "greedy").await;
    let other = create(&cluster[0], "other").await;
    let put = async |token: &Value, key: usize| {
        let authorization = format!("Bearer {}", token["secret"].as_str().unwrap());
        let key = key.to_string();
        let headers = [("authorization", &*authorization), ("idempotency-key", &*key)];
        cluster[0].http.ask("PUT", "/v1/docs/builds/a", &headers, json!({})).await
    };
    // A repeat uses no key, and works at the limit, too.
    for key in [0, 0, 1, 2, 3, 3] {
        put(&greedy, key).await.ok();
    }
    assert!(put(&greedy, 4).await.refused(503, "busy").contains("this token holds 4"));
    put(&other, 4).await.ok();
}

#[tokio::test]
async fn a_clock_that_is_far_ahead_deletes_only_tokens_that_have_really_expired() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let valid = create(node, "valid").await;
    let mut fields = http.list("tokens").await.remove(0).1;
    let put = |n| json!({ "op": "put", "collection": "tokens", "id": format!("copy.{n}"), "fields": fields });
    http.post("/v1/batch", json!({ "writes": (0..1_000).map(put).collect::<Vec<_>>() })).await.ok();
    fields["grant"]["expires_ms"] = 1.into();
    http.put("tokens/expired.0", fields).await.ok();
    http.post("/v1/chaos/clock", json!({ "offset_ms": 100 * 86_400_000_u64 })).await.ok();
    for name in ["first", "second"] {
        create(node, name).await;
    }
    http.post("/v1/chaos/clock", json!({ "offset_ms": 0 })).await.ok();
    assert!((200..300).contains(&status(node, &valid).await));
    http.get("/v1/docs/tokens/expired.0").await.refused(404, "not-found");
}

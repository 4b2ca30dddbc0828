//! Nodes that are not allowed into a cluster stay outside, no matter how often they try.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::harness::{Cluster, JOIN_TIMEOUT, Node, free_port, until};

fn swarm_key(cluster: &Cluster, name: &str, digit: char) -> PathBuf {
    let path = cluster.dir().join(name);
    let key: String = std::iter::repeat_n(digit, 64).collect();
    std::fs::write(&path, format!("/key/swarm/psk/1.0.0/\n/base16/\n{key}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    path
}

async fn is_outside(stranger: &Node) {
    let view = stranger.http.cluster().await;
    assert_eq!(view["cluster_id"], Value::Null, "{view}");
    let reasons = stranger.http.get("/readyz").await.refused(503, "not-ready");
    assert!(reasons.contains("no cluster yet"), "{reasons}");
}

#[tokio::test]
async fn only_nodes_with_the_right_pre_shared_key_join() {
    let mut cluster = Cluster::empty().await;
    let psk = |path: PathBuf| format!("--psk={}", path.display());
    let right = psk(swarm_key(&cluster, "right.key", 'a'));
    let wrong = psk(swarm_key(&cluster, "wrong.key", 'b'));
    cluster.launch(cluster.next("sled").with(&right)).await;
    cluster[0].http.put("machines/secret", json!({ "n": 1 })).await.ok();
    let wrong = cluster.launch(cluster.next("sled").with(wrong)).await;
    let none = cluster.launch(cluster.next("sled")).await;
    for stranger in [wrong, none] {
        tried_and_failed(&cluster[stranger]).await;
    }
    assert!(cluster[0].http.metric("folkmoot_net_refused_total").await >= 1.0, "nobody was turned away");

    let joined = cluster.launch(cluster.next("sled").with(&right)).await;
    until("the node with the right key holds the document", JOIN_TIMEOUT, async || {
        let reply = cluster[joined].http.get("/v1/docs/machines/secret").await;
        if reply.status == 200 { Ok(()) } else { Err(reply.status.to_string()) }
    })
    .await;
    for stranger in [wrong, none] {
        is_outside(&cluster[stranger]).await;
        cluster[stranger].http.get("/v1/docs/machines/secret?wait_ms=0").await.refused(503, "not-ready");
    }
    let members = cluster[0].http.cluster().await["members"].as_array().unwrap().len();
    assert_eq!(members, 2, "only the two nodes with the key are members");

    // With the right key, the node gets in.
    cluster[wrong].stop().await;
    cluster[wrong].launch.more.retain(|flag| !flag.starts_with("--psk"));
    cluster[wrong].launch.more.push(right);
    cluster.restart(wrong).await;
    cluster[none].stop().await;
    cluster.all_joined().await;
    cluster.agree().await;
    assert_eq!(cluster[wrong].http.fields("machines/secret").await, json!({ "n": 1 }));
}

/// Waits until the stranger has dialled and failed. Otherwise the test could pass before the first attempt.
async fn tried_and_failed(stranger: &Node) {
    until("the stranger dialled and failed", JOIN_TIMEOUT * 2, async || {
        let failed = stranger.http.metric("folkmoot_net_dials_failed_total").await;
        if failed >= 1.0 { Ok(()) } else { Err(format!("{failed} dials failed")) }
    })
    .await;
    is_outside(stranger).await;
}

#[tokio::test]
async fn an_allow_list_admits_only_the_listed_nodes() {
    let mut cluster = Cluster::empty().await;
    // A node gets its id together with its data directory. So the guests start first, and the host later.
    let port = free_port();
    let host = format!("/ip4/127.0.0.1/tcp/{port}");
    for _ in 0..2 {
        let guest = cluster.next("sled");
        let guest = crate::harness::Launch { join: vec![host.clone()], ..guest };
        cluster.launch(guest).await;
    }
    let named = 0;
    let stranger = 1;
    let mut launch = cluster.next("sled").with(format!("--allow={}", cluster[named].id()));
    launch.join.clear();
    launch.listen = host;
    let host = cluster.launch(launch).await;
    cluster[host].http.put("machines/secret", json!({ "n": 1 })).await.ok();
    until("the named node holds the document", JOIN_TIMEOUT, async || {
        let reply = cluster[named].http.get("/v1/docs/machines/secret").await;
        if reply.status == 200 { Ok(()) } else { Err(reply.status.to_string()) }
    })
    .await;
    until("the stranger was turned away", JOIN_TIMEOUT, async || {
        let refused = cluster[host].http.metric("folkmoot_net_refused_total").await;
        if refused >= 2.0 { Ok(()) } else { Err(format!("{refused} refused")) }
    })
    .await;
    is_outside(&cluster[stranger]).await;
    let members = cluster[host].http.cluster().await["members"].as_array().unwrap().len();
    assert_eq!(members, 2);
}

//! An old data directory comes back: from a backup, or as a copy that runs beside its original.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, DIGESTS_TIMEOUT, Node, until};

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            // Like most backup tools, this skips the socket of a running node.
            false if entry.file_name() == "api.sock" => {}
            true => copy(&entry.path(), &target),
            // `fs::copy` also copies the mode, which the key file needs.
            false => drop(fs::copy(entry.path(), target).unwrap()),
        }
    }
}

/// Makes ten increments and writes ten documents. Returns their dots.
async fn write(node: &Node, part: &str) -> Vec<String> {
    let mut dots = Vec::new();
    for n in 0..10 {
        let put = node.http.put(&format!("chores/{part}-{n}"), json!({ "part": part })).await.ok();
        let count = node.http.incr("fleet/totals", "requests", 1).await.ok();
        dots.extend([put, count].map(|receipt| receipt["dot"].as_str().unwrap().to_owned()));
    }
    dots
}

async fn alert_of(node: &Node, kind: &str) -> Value {
    until(&format!("the alert {kind} of {}", node.launch.name), DIGESTS_TIMEOUT, async || {
        let view = node.http.cluster().await;
        let found = view["alerts"].as_array().unwrap().iter().find(|alert| alert["kind"] == kind).cloned();
        found.ok_or_else(|| view["alerts"].to_string())
    })
    .await
}

#[tokio::test]
async fn a_rolled_back_node_raises_an_alert_reuses_no_dot_and_loses_nothing() {
    for store in ["sled", "redb"] {
        let mut cluster = Cluster::start_on(&["sled", store]).await;
        let mut dots = write(&cluster[1], "before").await;
        let data = cluster[1].launch.data_dir.clone();
        let backup = cluster.dir().join("backup");
        cluster[1].stop().await;
        copy(&data, &backup);
        cluster.restart(1).await;
        dots.extend(write(&cluster[1], "lost").await);
        cluster.all_joined().await;
        cluster.agree().await;
        cluster[1].kill();
        fs::remove_dir_all(&data).unwrap();
        copy(&backup, &data);

        cluster.restart(1).await;
        dots.extend(write(&cluster[1], "after").await);
        let alert = alert_of(&cluster[1], "rolled_back").await;
        assert_eq!((&alert["ours"], &alert["peer"]), (&json!(0), &json!(cluster[0].id())), "{alert}");
        assert!(alert["text"].as_str().unwrap().contains("rolled back or copied"), "{alert}");
        cluster[1].logs("rolled back or copied").await;

        cluster.all_joined().await;
        cluster.agree().await;
        let distinct: BTreeSet<&String> = dots.iter().collect();
        assert_eq!(distinct.len(), 60, "{store}: a dot was reused");
        for node in &cluster.nodes {
            assert_eq!(node.http.fields("fleet/totals").await, json!({ "requests": 30 }), "{store}");
            assert_eq!(node.http.list("chores").await.len(), 30, "{store}");
        }
    }
}

#[tokio::test]
#[ignore = "slow: waits until the tombstones are freed"]
async fn an_old_disk_brings_no_deleted_data_back_after_the_tombstones_are_freed() {
    let mut cluster = Cluster::start(2).await;
    cluster[1].http.put("notes/deleted", json!({ "text": "old" })).await.ok();
    cluster[1].http.put("notes/edited", json!({ "kept": 1, "removed": 2 })).await.ok();
    cluster.agree().await;
    let data = cluster[1].launch.data_dir.clone();
    let backup = cluster.dir().join("backup");
    cluster[1].stop().await;
    copy(&data, &backup);
    // While a member is off, the tombstones stay.
    cluster[0].http.delete("notes/deleted").await.ok();
    cluster[0].http.ops("notes/edited", json!([{ "field": "removed", "unset": true }])).await.ok();
    assert!(cluster[0].http.cluster().await["removal_records"].as_u64().unwrap() > 0);
    cluster.restart(1).await;
    until("the tombstones are freed", Duration::from_secs(120), async || {
        let left = cluster[0].http.cluster().await["removal_records"].clone();
        if left == 0 { Ok(()) } else { Err(left.to_string()) }
    })
    .await;

    cluster[1].kill();
    fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    cluster.restart(1).await;
    cluster.all_joined().await;
    cluster.agree().await;
    for node in &cluster.nodes {
        assert_eq!(node.http.list("notes").await, [("edited".to_owned(), json!({ "kept": 1 }))]);
    }
}

#[tokio::test]
async fn a_node_and_its_copy_run_in_turn_and_lose_no_writes() {
    let mut cluster = Cluster::start(2).await;
    write(&cluster[1], "before").await;
    cluster.agree().await;
    cluster[1].stop().await;
    let mut twin = cluster[1].launch.clone();
    twin.data_dir = cluster.dir().join("twin");
    copy(&cluster[1].launch.data_dir, &twin.data_dir);
    cluster.restart(1).await;
    cluster.all_joined().await;
    // Two processes have the same key, so the network admits only one of them at a time. The writes of both must
    // survive.
    write(&cluster[1], "original").await;
    cluster.agree().await;
    cluster[1].kill();
    let twin = cluster.launch(twin).await;
    write(&cluster[twin], "twin").await;
    cluster.agree().await;
    cluster[twin].kill();
    cluster.restart(1).await;
    cluster.agree().await;
    for index in [0, 1] {
        assert_eq!(cluster[index].http.fields("fleet/totals").await, json!({ "requests": 30 }));
        assert_eq!(cluster[index].http.list("chores").await.len(), 30);
    }
}

/// A clock token leaves out everything that every member has. So a node with an old disk cannot tell from the token
/// that it lags behind.
#[tokio::test]
async fn a_node_on_an_old_disk_answers_no_session_before_it_has_met_a_member() {
    let mut cluster = Cluster::start(2).await;
    cluster[0].http.put("notes/n", json!({ "v": "old" })).await.ok();
    cluster.agree().await;
    cluster[1].stop().await;
    let data = cluster[1].launch.data_dir.clone();
    let kept = data.with_extension("kept");
    copy(&data, &kept);
    cluster.restart(1).await;
    let body = json!({ "v": "new" });
    cluster[0].http.ask("PUT", "/v1/docs/notes/n?durability=replicas:2", &[], body).await.ok();
    cluster.agree().await;
    // Once every member has the write, the token names none.
    let nothing = until("a token without writes", DIGESTS_TIMEOUT, async || {
        let clock = cluster[0].http.ask("GET", "/v1/docs/notes/n", &[], Value::Null).await;
        let clock = clock.header("folkmoot-clock").to_owned();
        let token: folkmoot_node::SessionToken = clock.parse().unwrap();
        if token.writes().count() == 0 { Ok(clock) } else { Err(clock) }
    })
    .await;
    cluster[0].stop().await;
    cluster[1].stop().await;
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&kept, &data).unwrap();
    cluster.restart(1).await;
    let read = async |cluster: &Cluster| {
        cluster[1].http.ask("GET", "/v1/docs/notes/n", &[("folkmoot-clock", &nothing)], Value::Null).await
    };
    // By the second request, the node knows that it is cut off. It then serves only the sessions that it served before.
    for _ in 0..2 {
        read(&cluster).await.refused(503, "behind");
    }
    let local = cluster[1].http.ask("GET", "/v1/docs/notes/n?consistency=local", &[], Value::Null).await;
    assert_eq!(local.ok()["fields"], json!({ "v": "old" }), "a local read does not wait for the session");
    cluster.restart(0).await;
    cluster.agree().await;
    assert_eq!(read(&cluster).await.ok()["fields"], json!({ "v": "new" }));
}

#[tokio::test]
async fn clients_cannot_write_member_documents() {
    let cluster = Cluster::start(2).await;
    let path = format!("/v1/docs/members/{}", cluster[1].id());
    for (method, body) in [("DELETE", Value::Null), ("PUT", json!({ "status": "left" }))] {
        let refused = cluster[0].http.ask(method, &path, &[], body).await;
        assert!(refused.refused(422, "does-not-fit").contains("folkmoot members leave"));
    }
    cluster.all_joined().await;
}

#[tokio::test]
async fn a_node_gets_its_name_back_after_its_copy_has_stopped() {
    let mut cluster = Cluster::start(2).await;
    cluster[1].stop().await;
    let twin = crate::harness::Launch::new(cluster.dir(), "twin", "sled").joining(cluster[0].address());
    copy(&cluster[1].launch.data_dir, &twin.data_dir);
    cluster.restart(1).await;
    cluster.all_joined().await;
    let member = format!("/v1/docs/members/{}", cluster[1].id());
    cluster[1].freeze();
    let mut twin = twin.start().await;
    cluster[0].http.shows(&member, |member| member["fields"]["name"] == "twin").await;
    twin.kill();
    cluster[1].thaw();
    cluster[0].http.shows(&member, |member| member["fields"]["name"] == cluster[1].launch.name).await;
}

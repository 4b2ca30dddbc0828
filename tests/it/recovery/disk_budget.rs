//! The order in which a node gives up its files when the disk budget runs out.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Launch, Node, eventually, files, stays};

/// Adds a file, so that the directory takes this share of 64 MiB.
fn fill_to(dir: &Path, percent: f64, name: &str) {
    let du = std::process::Command::new("du").arg("-sk").arg(dir).output().unwrap().stdout;
    let used_kib: usize = String::from_utf8(du).unwrap().split('\t').next().unwrap().parse().unwrap();
    let mut noise = vec![0; (percent / 100.0 * f64::from(64 << 20)) as usize - (used_kib << 10)];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    fs::write(dir.join(name), noise).unwrap();
}

fn history_bytes(dir: &Path) -> u64 {
    files::below(&dir.join("history")).iter().flat_map(fs::metadata).map(|it| it.len()).sum()
}

/// The ids of the full checkpoints, the oldest first.
async fn full_checkpoints(node: &Node) -> Vec<Value> {
    let all = node.http.get("/v1/checkpoints").await.ok()["items"].as_array().unwrap().clone();
    Vec::from_iter(all.iter().rev().filter(|view| view["parent"] == Value::Null).map(|view| view["id"].clone()))
}

/// Starts a node with much history, a manual checkpoint and two scheduled ones. Also returns their ids.
async fn with_history_and_checkpoints(cluster: &Cluster) -> (Node, Vec<Value>) {
    let mut node = cluster.next("redb").with("--disk-budget=64MiB").start().await;
    let noise = String::from_iter((0..25_000).map(|_| format!("{:016x}", rand::random::<u64>())));
    for n in 0..24 {
        node.http.put("notes/a", json!({ "text": format!("{n}{noise}") })).await.ok();
    }
    let mut ids = vec![node.http.post("/v1/checkpoints", json!({})).await.ok()["id"].clone()];
    // The first scheduled checkpoint after a start is a full one.
    node.launch.more.push("--checkpoint-every=1s".to_owned());
    for _ in 0..2 {
        node.stop().await;
        node.restart().await;
        eventually("a scheduled checkpoint", async || full_checkpoints(&node).await, |now| now.len() > ids.len()).await;
        ids = full_checkpoints(&node).await;
    }
    node.stop().await;
    node.launch.more.pop();
    node.restart().await;
    assert!(history_bytes(&node.launch.data_dir) > 8 << 20);
    (node, ids)
}

/// Takes so much space that the history must shrink, and checks that this is enough.
async fn only_the_history_yields(node: &Node, ids: &[Value]) {
    let dir = &node.launch.data_dir;
    fill_to(dir, 78.0, "first");
    eventually("less history", async || history_bytes(dir), |bytes| *bytes < 4 << 20).await;
    stays(Duration::from_millis(500), async || assert_eq!(full_checkpoints(node).await, ids)).await;
}

#[tokio::test]
async fn old_history_yields_first_then_old_checkpoints_and_never_the_newest_or_a_manual_one() {
    let cluster = Cluster::empty().await;
    let (node, mut ids) = with_history_and_checkpoints(&cluster).await;
    let dir = node.launch.data_dir.clone();
    only_the_history_yields(&node, &ids).await;
    fill_to(&dir, 90.0, "second");
    ids.remove(1);
    eventually("fewer checkpoints", async || full_checkpoints(&node).await, |now| *now == ids).await;
    node.http.put("notes/b", json!({})).await.ok();

    fill_to(&dir, 105.0, "third");
    let put = async || node.http.put("notes/b", json!({})).await;
    eventually("a refused write", async || put().await.status, |status| *status == 507).await;
    assert!(put().await.refused(507, "storage-full").contains("has reached the setting `disk_budget`"));
    node.cli(&["worker", "register", "ash"]).await.ok();
    node.cli(&["worker", "drain", "ash"]).await.ok();
    assert_eq!(node.http.get("/readyz").await.json()["serves_reads"], true);
    assert_eq!(node.http.metric_where("folkmoot_bottleneck", "disk").await, 1.0);
    for id in &ids {
        node.cli(&["checkpoint", "verify", id.as_str().unwrap()]).await.ok();
    }
    fs::remove_file(dir.join("third")).unwrap();
    eventually("an accepted write", async || put().await.status, |status| *status < 300).await;
}

#[tokio::test]
#[ignore = "slow: waits until the node is idle"]
async fn the_history_of_an_idle_node_yields_first_too() {
    let cluster = Cluster::empty().await;
    let (node, ids) = with_history_and_checkpoints(&cluster).await;
    stays(Duration::from_secs(25), async || assert!(history_bytes(&node.launch.data_dir) > 8 << 20)).await;
    only_the_history_yields(&node, &ids).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_only_base_of_the_history_yields_to_writes() {
    let cluster = Cluster::start(1).await;
    crate::daemon::memory::load(&cluster[0].http, 0..128).await;
    let saved = cluster[0].http.post("/v1/checkpoints", json!({})).await.ok();
    // The history of a restored node is one base.
    let launch = Launch::new(cluster.dir(), "new", "redb").with("--disk-budget=64MiB");
    let mut node = launch.with(format!("--restore={}", saved["file"].as_str().unwrap())).start().await;
    node.stop().await;
    node.restart().await;
    let dir = &node.launch.data_dir;
    let bytes = async || history_bytes(dir);
    assert!(bytes().await > 6 << 20);
    fill_to(dir, 103.0, "other");
    eventually("less history", &bytes, |bytes| *bytes < 1 << 20).await;
    let put = async || node.http.put("notes/a", json!({})).await.status;
    eventually("an accepted write", put, |status| *status < 300).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn deleting_documents_at_the_budget_makes_room_again_while_a_member_is_off() {
    for store in ["sled", "redb"] {
        let mut cluster = Cluster::empty().await;
        cluster.launch(cluster.next(store).with("--disk-budget=64MiB")).await;
        cluster.add(store).await;
        cluster.all_joined().await;
        cluster[1].kill();
        let http = cluster[0].http.clone();
        let put = async |n: usize| {
            let noise = String::from_iter((0..5_000).map(|_| format!("{:016x}", rand::random::<u64>())));
            http.put(&format!("items/{n}"), json!({ "noise": noise })).await.status
        };
        let mut count = 0;
        while put(count).await != 507 {
            count += 1;
        }
        for n in 0..count {
            http.ask("DELETE", &format!("/v1/docs/items/{n}"), &[], json!(null)).await.ok();
        }
        let dir = &cluster[0].launch.data_dir;
        let bytes = async || files::below(dir).iter().flat_map(fs::metadata).map(|it| it.len()).sum::<u64>();
        eventually("a small store", async || bytes().await < 48 << 20 && put(0).await < 300, |is_so| *is_so).await;
        cluster[0].kill();
        cluster.restart(0).await;
        assert_eq!(http.list("items").await.len(), 1);
    }
}

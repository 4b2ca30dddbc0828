//! The order in which a node gives up its files when the disk budget runs out.

use std::fs;

use serde_json::json;

use crate::harness::{Cluster, eventually, files};

#[tokio::test]
async fn old_history_yields_first_then_old_checkpoints_and_never_the_newest() {
    let cluster = Cluster::empty().await;
    let mut node = cluster.next("redb").with("--disk-budget=64MiB").start().await;
    let dir = node.launch.data_dir.clone();
    let bytes =
        |part: &str| files::below(&dir.join(part)).iter().flat_map(fs::metadata).map(|it| it.len()).sum::<u64>();
    let noise = String::from_iter((0..25_000).map(|_| format!("{:016x}", rand::random::<u64>())));
    let mut ids = Vec::new();
    for n in 0..24 {
        node.http.put("notes/a", json!({ "text": format!("{n}{noise}") })).await.ok();
        if n % 8 == 7 {
            ids.push(node.http.post("/v1/checkpoints", json!({ "full": true })).await.ok()["id"].clone());
        }
    }
    node.stop().await;
    node.restart().await;
    assert!(bytes("history") > 8 << 20);
    let fill_to = |percent: f64, name: &str| {
        let du = std::process::Command::new("du").arg("-sk").arg(&dir).output().unwrap().stdout;
        let used_kib: usize = String::from_utf8(du).unwrap().split('\t').next().unwrap().parse().unwrap();
        let len = (percent / 100.0 * f64::from(64 << 20)) as usize - (used_kib << 10);
        fs::write(dir.join(name), &noise.repeat(len / noise.len() + 1)[..len]).unwrap();
    };
    let checkpoints = async || node.http.get("/v1/checkpoints").await.ok()["items"].as_array().unwrap().len();

    fill_to(78.0, "first");
    eventually("less history", async || bytes("history"), |bytes| *bytes < 4 << 20).await;
    assert_eq!(checkpoints().await, 3);
    fill_to(90.0, "second");
    eventually("fewer checkpoints", &checkpoints, |count| *count == 1).await;
    node.http.put("notes/b", json!({})).await.ok();

    fill_to(105.0, "third");
    let put = async || node.http.put("notes/b", json!({})).await;
    eventually("a refused write", async || put().await.status, |status| *status == 507).await;
    assert!(put().await.refused(507, "storage-full").contains("disk_budget"));
    node.cli(&["checkpoint", "verify", ids[2].as_str().unwrap()]).await.ok();
    fs::remove_file(dir.join("third")).unwrap();
    eventually("an accepted write", async || put().await.status, |status| *status < 300).await;
}

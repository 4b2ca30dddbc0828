//! All nodes of a cluster are deleted, and a new cluster starts from its last checkpoint.
//!
//! For the full size, set `FOLKMOOT_DISASTER_DOCUMENTS=100000` and `FOLKMOOT_DISASTER_ROUNDS=100`, and run the test
//! with `--release` and `--nocapture`. It prints the slowest restore.

use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Launch};

const RESTORE_LIMIT: Duration = Duration::from_secs(30);

pub fn setting(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

async fn fill(http: &Http, documents: usize) {
    let put = |n: usize| {
        let fields = json!({ "n": n, "owner": format!("customer-{}", n % 97), "tags": ["a", "b"], "paid": true });
        json!({ "op": "put", "collection": "orders", "id": n.to_string(), "fields": fields })
    };
    for first in (0..documents).step_by(500) {
        let writes: Vec<Value> = (first..documents.min(first + 500)).map(put).collect();
        http.post("/v1/batch", json!({ "writes": writes })).await.ok();
    }
    // The VM needs the whole worker. So it can run again only if its old reservation is gone.
    http.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 64 })).await.ok();
    http.post("/v1/vms/7", json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    for task in ["done", "unfinished"] {
        http.post(&format!("/v1/tasks/{task}"), json!({ "max_attempts": 1 })).await.ok();
    }
    let token = take(http, "/v1/tasks/done/claim", "worker").await;
    http.post("/v1/tasks/done/complete", json!({ "token": token, "result": [1] })).await.ok();
}

async fn take(http: &Http, path: &str, role: &str) -> u64 {
    http.post(path, json!({ role: "ash", "lease_ms": 3_600_000 })).await.ok()["token"].as_u64().unwrap()
}

/// Acquires a lock, claims a task and runs a VM. Returns their tokens.
async fn take_all(http: &Http) -> [u64; 3] {
    [
        take(http, "/v1/locks/nightly", "holder").await,
        take(http, "/v1/tasks/unfinished/claim", "worker").await,
        take(http, "/v1/vms/7/run", "worker").await,
    ]
}

async fn check_idle(http: &Http) {
    let done = http.get("/v1/tasks/done").await.ok();
    assert_eq!((&done["state"], &done["result"]), (&json!("done"), &json!([1])));
    assert_eq!(http.get("/v1/tasks/unfinished").await.ok()["state"], "pending");
    let vm = http.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["power"], &vm["host"], &vm["running_on"]), (&json!("stopped"), &Value::Null, &json!([])));
    assert_eq!(http.cluster().await["partitioned"], false, "the old members have left");
}

fn delete_all(cluster: &mut Cluster) {
    for mut node in cluster.nodes.drain(..) {
        node.kill();
        std::fs::remove_dir_all(&node.launch.data_dir).unwrap();
    }
}

fn restoring(launch: Launch, from: &Path) -> Launch {
    launch.with(format!("--restore={}", from.display()))
}

/// Kills a restore, if possible while it writes to the store. It begins to write at the next full second, or later.
async fn interrupt(launch: Launch, usual: Duration) {
    let second = Duration::from_secs(1);
    let to_full_second = second - Duration::from_nanos(UNIX_EPOCH.elapsed().unwrap().subsec_nanos().into());
    let writing = usual.saturating_sub(second).max(Duration::from_millis(30));
    drop(tokio::time::timeout(to_full_second + writing.mul_f64(rand::random()), launch.start()).await);
}

#[tokio::test]
async fn a_lost_cluster_is_restored_from_its_last_checkpoint() {
    let documents = setting("FOLKMOOT_DISASTER_DOCUMENTS", 500);
    let rounds = setting("FOLKMOOT_DISASTER_ROUNDS", 2);
    let mut cluster = Cluster::empty().await;
    let backups = cluster.dir().join("backups");
    cluster
        .launch(
            cluster.next("sled").with(format!("--checkpoint-to={}", backups.display())).with("--checkpoint-every=off"),
        )
        .await;
    cluster.add("sled").await;
    cluster.add("sled").await;
    cluster.voters(3).await;
    let http = cluster[1].http.clone();
    fill(&http, documents).await;
    cluster[0].cli(&["checkpoint", "create"]).await.ok();
    let mut tokens = take_all(&http).await;
    http.delete("orders/0").await.ok();
    http.put("orders/1", json!({ "paid": false })).await.ok();
    cluster[0].cli(&["checkpoint", "create"]).await.ok();
    let orders = http.list("orders").await;
    let lost_id = http.cluster().await["cluster_id"].clone();
    assert_eq!(orders.len(), documents - 1);
    // The checkpoint does not know this token.
    http.ask("DELETE", "/v1/locks/nightly", &[], json!({ "token": tokens[0] })).await.ok();
    tokens[0] = take(&http, "/v1/locks/nightly", "holder").await;

    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        delete_all(&mut cluster);
        let launch = restoring(cluster.next("sled"), &backups);
        if round % 2 == 1 {
            interrupt(launch.clone(), slowest).await;
        }
        let start = Instant::now();
        cluster.launch(launch).await;
        slowest = slowest.max(start.elapsed());
        let http = &cluster[0].http;
        assert!(http.list("orders").await == orders, "round {round}: the documents differ");
        assert_ne!(http.cluster().await["cluster_id"], lost_id);
        check_idle(http).await;
        let before = std::mem::replace(&mut tokens, take_all(http).await);
        assert!(before.iter().max() < tokens.iter().min(), "round {round}: {before:?}, then {tokens:?}");
    }
    println!("{rounds} restores of {documents} documents; the slowest took {slowest:.2?}");
    assert!(slowest < RESTORE_LIMIT);
    check_restart_and_growth(&mut cluster).await;
}

/// A restart with the same flags restores nothing. New hosts can join under the names of the lost ones.
async fn check_restart_and_growth(cluster: &mut Cluster) {
    cluster[0].http.put("orders/late", json!({ "n": 1 })).await.ok();
    cluster[0].kill();
    cluster.restart(0).await;
    cluster.add("sled").await;
    cluster.add("sled").await;
    cluster.voters(3).await;
    cluster.agree().await;
    assert_eq!(cluster[2].http.fields("orders/late").await, json!({ "n": 1 }));
    assert_eq!(cluster[2].http.get("/v1/locks/nightly").await.ok()["holder"], "ash");
}

#[tokio::test]
async fn a_restore_refuses_other_data_and_a_damaged_file() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.dir().join("saved.checkpoint");
    let created = cluster[0].cli(&["checkpoint", "create"]).await;
    cluster[0].cli(&["checkpoint", "export", created.ok().trim(), file.to_str().unwrap()]).await.ok();
    cluster[0].stop().await;
    let refused = restoring(cluster[0].launch.clone(), &file).refused().await;
    assert!(refused.failed(6).contains("already holds data"), "{refused:?}");

    let launch = restoring(Launch::new(cluster.dir(), "new", "redb"), &file);
    let intact = std::fs::read(&file).unwrap();
    std::fs::write(&file, &intact[..intact.len() - 1]).unwrap();
    launch.refused().await.failed(8);
    std::fs::write(&file, intact).unwrap();
    cluster.launch(launch).await;
}

//! No host is overbooked during an upgrade, while both versions compete for its capacity.

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{PROGRESS_LIMIT, previous, restart_with};
use crate::harness::{Cluster, Http, program_path};

const HOSTS: usize = 3;
/// Each reservation and each task needs one of these.
const CPUS: usize = 24;
const CAPACITY: &str = "/v1/capacity/node-0";

/// Makes reservations at one node until it refuses. Returns the acknowledged ones.
async fn reserve_until_refused(http: &Http, prefix: String) -> Vec<String> {
    let mut reserved = Vec::new();
    while reserved.len() <= CPUS {
        let thing = format!("jobs/{prefix}-{}", reserved.len());
        let reply = http.ask_voters("PUT", &format!("{CAPACITY}/placements/{thing}"), json!({ "cpus": 1 })).await;
        if reply.status != 200 {
            reply.refused(409, "no-room");
            break;
        }
        reserved.push(thing);
    }
    reserved
}

/// Lets all nodes reserve at once until the host is full, and then releases every second reservation. The others live
/// through the next step of the upgrade.
async fn fill_and_halve(cluster: &Cluster, step: usize, held: &mut Vec<String>) {
    // A node may refuse while the free capacity is still in the right of another one, so one round may not be enough.
    let fill = async {
        while held.len() < CPUS {
            let at = |host: usize| reserve_until_refused(&cluster[host].http, format!("{step}-{}-{host}", held.len()));
            let reserved = join_all((0..HOSTS).map(at)).await;
            held.extend(reserved.concat());
        }
    };
    timeout(PROGRESS_LIMIT, fill).await.expect("some capacity can no longer be reserved");
    assert_eq!(held.len(), CPUS, "overbooked in step {step}: {held:?}");
    all_count(cluster, CPUS).await;

    for (index, thing) in std::mem::take(held).into_iter().enumerate() {
        if index.is_multiple_of(2) {
            held.push(thing);
        } else {
            let path = format!("{CAPACITY}/placements/{thing}");
            cluster[index % HOSTS].http.ask_voters("DELETE", &path, Value::Null).await.ok();
        }
    }
    all_count(cluster, held.len()).await;
}

async fn all_count(cluster: &Cluster, cpus: usize) {
    for node in &cluster.nodes {
        node.http.shows(CAPACITY, |shown| shown["used"]["cpus"] == cpus && shown["void"] == json!([])).await;
    }
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn reservations_of_both_versions_and_later_tasks_overbook_no_host() {
    let mut cluster = Cluster::empty().await;
    for _ in 0..HOSTS {
        cluster.launch(previous(cluster.next("sled"))).await;
    }
    cluster.voters(HOSTS).await;
    cluster[0].http.ask_voters("PUT", CAPACITY, json!({ "cpus": CPUS })).await.ok();
    cluster.agree().await;

    let task = json!({ "needs": { "cpus": 1 } });
    let mut held = Vec::new();
    for host in 0..HOSTS {
        fill_and_halve(&cluster, host, &mut held).await;
        if host > 0 {
            // A node of the previous version would hand out this task without counting what it needs.
            let refused = cluster[0].http.post("/v1/tasks/early", task.clone()).await;
            assert!(refused.refused(409, "wrong-state").contains("finish the upgrade"));
        }
        restart_with(&mut cluster, host, program_path()).await;
    }
    let http = &cluster[0].http;
    http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    fill_and_halve(&cluster, HOSTS, &mut held).await;

    for id in 0..CPUS {
        http.post(&format!("/v1/tasks/{id}"), task.clone()).await.ok();
    }
    let claim = async |worker: usize| {
        let request = json!({ "worker": format!("w{worker}"), "host": "node-0", "lease_ms": 600_000 });
        http.ask_voters("POST", "/v1/queues/default/claim", request).await.ok()["task"].is_object()
    };
    let running = join_all((0..CPUS).map(claim)).await.into_iter().filter(|has_task| *has_task).count();
    assert_eq!(running + held.len(), CPUS);
}

//! Stops a cluster of the version before the previous one, and starts its data directories with this version.

use serde_json::json;

use super::workload::{CYCLE, Workload};
use super::{is_told_to_upgrade, outdated_cluster, start_upgraded};
use crate::harness::{Cluster, program_at};

const HOSTS: usize = 3;
const ABSENT: usize = 2;

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn the_directories_of_an_outdated_cluster_open_all_at_once() {
    let mut cluster = outdated_cluster().await;
    let workload = Workload::new(&cluster).await;
    write_cycle(&workload, 0..HOSTS, 0).await;
    let token = grant(&cluster, 0).await;
    for host in 0..HOSTS {
        cluster[host].stop().await;
    }

    for host in 0..HOSTS {
        start_upgraded(&mut cluster, host).await;
    }
    until_the_gate_is_open(&cluster).await;
    cluster.voters(HOSTS).await;
    assert!(grant(&cluster, 1).await > token);
    write_cycle(&workload, 0..HOSTS, 1).await;
    workload.check(&cluster).await;
}

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn the_directories_of_an_outdated_cluster_open_with_one_member_absent() {
    let mut cluster = outdated_cluster().await;
    let workload = Workload::new(&cluster).await;
    write_cycle(&workload, 0..HOSTS, 0).await;
    let first_token = grant(&cluster, ABSENT).await;
    cluster.agree().await;
    for host in 0..ABSENT {
        cluster[host].stop().await;
    }
    // Only the absent member has these writes.
    workload.write(ABSENT, CYCLE).await;
    cluster[ABSENT].stop().await;

    for host in 0..ABSENT {
        start_upgraded(&mut cluster, host).await;
    }
    until_the_gate_is_open(&cluster).await;
    let second_token = grant(&cluster, 0).await;
    assert!(second_token > first_token);
    write_cycle(&workload, 0..ABSENT, 1).await;

    // It first returns with its old version, and is refused.
    cluster.restart(ABSENT).await;
    is_told_to_upgrade(&cluster[ABSENT], "this").await;
    workload.write(ABSENT, CYCLE + 1).await;
    cluster[ABSENT].stop().await;
    start_upgraded(&mut cluster, ABSENT).await;
    until_the_gate_is_open(&cluster).await;
    cluster.voters(HOSTS).await;
    assert!(grant(&cluster, ABSENT).await > second_token);
    for host in [0, ABSENT] {
        assert_eq!(cluster[host].http.fields(&format!("notes/{ABSENT}-{CYCLE}")).await, json!({ "round": CYCLE }));
    }
    workload.check(&cluster).await;
}

/// Makes each kind of write at each of these hosts.
async fn write_cycle(workload: &Workload, hosts: std::ops::Range<usize>, cycle: usize) {
    for host in hosts {
        for round in cycle * CYCLE..(cycle + 1) * CYCLE {
            workload.write(host, round).await;
        }
    }
}

/// Takes and releases a lock with the program of this host, and returns the fencing token.
async fn grant(cluster: &Cluster, host: usize) -> u64 {
    let node = &cluster[host];
    let mut command = program_at(&node.launch.program);
    command.args(["lock", "run", "job", "--wait", "60s", "--api", &node.http.base]);
    command.args(["--", "sh", "-c", "echo $FOLKMOOT_FENCING_TOKEN"]);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
}

async fn until_the_gate_is_open(cluster: &Cluster) {
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    }
}

//! Upgrades a cluster that is busy with writes, locks, tasks and a VM, host by host, as the manual says.

use serde_json::{Value, json};

use super::workload::{CYCLE, Workload};
use super::{PROGRESS_LIMIT, command, is_told_to_upgrade, lines, previous, restart_with};
use crate::harness::{Cluster, Http, Node, eventually, process, program_path, until};

const HOSTS: usize = 5;
/// The host that is off during the upgrade.
const OFF: usize = HOSTS;
/// After each host, every kind of work must succeed this often again.
const ROUNDS: usize = 5;
const LOG: &str = "commands.log";

/// The commands of the hosts. They run in one folder, and note there what they do.
const VM: &str = "echo $$ >> vm-starts; exec sleep 3600";
const JOB: &str = "mkdir held || echo twice >> overlaps; echo $FOLKMOOT_FENCING_TOKEN >> grants; sleep 0.2; rmdir held";
const TASK: &str = r#"echo "$(cat)" >> task-runs"#;

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn a_working_cluster_is_upgraded_host_by_host() {
    let mut cluster = Cluster::busy().await;
    for host in 0..=OFF {
        let launch = cluster.next("sled").with("--host-report=on");
        cluster.launch(previous(launch)).await;
        if host + 1 == HOSTS {
            cluster.voters(HOSTS).await;
        }
    }
    let dir = cluster.dir().to_owned();
    let workload = Workload::new(&cluster).await;
    cluster[0].http.put("notes/deleted", json!({})).await.ok();
    cluster[0].cli(&["vm", "create", "web", "--cpus", "1", "--memory-mb", "64"]).await.ok();
    cluster.agree().await;
    cluster.partition(&[&Vec::from_iter(0..HOSTS), &[OFF]]).await;
    for round in 0..ROUNDS {
        workload.write(OFF, CYCLE * round).await;
    }
    assert_eq!(workload.tasks.borrow().len(), ROUNDS);
    cluster[OFF].stop().await;
    cluster.heal().await;

    let supervise = |node: &Node| format!("vm run web --standby --lease 30s --worker {}", node.launch.name);
    let mut commands = Vec::from_iter(cluster.running().map(|node| command(node, &dir, LOG, &supervise(node), VM)));
    commands.extend(cluster.running().map(|node| command(node, &dir, LOG, "queue work work", TASK)));
    eventually("the VM", async || lines(&dir, "vm-starts").len(), |starts| *starts > 0).await;
    let upgrades = async {
        work_goes_on(&cluster, &workload).await;
        // A host can go back.
        restart_with(&mut cluster, 0, program_path()).await;
        work_goes_on(&cluster, &workload).await;
        let older = cluster[1].launch.program.clone();
        restart_with(&mut cluster, 0, older).await;
        for host in 0..HOSTS {
            restart_with(&mut cluster, host, program_path()).await;
            work_goes_on(&cluster, &workload).await;
        }
        // The gate would wait an hour for the host that is off.
        let closed = json!({ "open": false, "waits_for": [cluster[OFF].launch.name] });
        cluster[0].http.shows("/v1/cluster", |view| view["gate"] == closed).await;
        cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
        cluster[0].http.delete("notes/deleted").await.ok();
        work_goes_on(&cluster, &workload).await;
    };
    workload.during(HOSTS, upgrades).await;
    let merged = merges_follow_their_laws(&cluster).await;

    let tasks = workload.tasks.borrow().clone();
    cluster.restart(OFF).await;
    is_told_to_upgrade(&cluster[OFF], "this").await;
    restart_with(&mut cluster, OFF, program_path()).await;
    for task in &tasks {
        cluster[0].http.shows(&format!("/v1/tasks/{task}"), |task| task["state"] == "done").await;
    }
    workload.check(&cluster).await;
    for node in &cluster.nodes {
        assert_eq!(node.http.get("/v1/docs/notes/deleted").await.status, 404);
        for (name, fields) in &merged {
            assert_eq!(&node.http.fields(name).await, fields, "{name} at {}", node.launch.name);
        }
    }

    let starts = lines(&dir, "vm-starts");
    let log = lines(&dir, LOG);
    assert!(starts.len() == 1 && process::runs(starts[0].parse().unwrap()), "{starts:?} {log:#?}");
    assert!(commands.iter_mut().all(|command| command.0.try_wait().unwrap().is_none()), "{log:#?}");
    let tokens = Vec::from_iter(lines(&dir, "grants").iter().map(|token| token.parse::<u64>().unwrap()));
    assert!(tokens.is_sorted_by(|a, b| a < b) && lines(&dir, "overlaps").is_empty(), "{tokens:?}");
    let runs = Vec::from_iter(lines(&dir, "task-runs").iter().filter_map(|run| serde_json::from_str(run).ok()));
    let never = Vec::from_iter(tasks.iter().filter(|task| !runs.contains(*task)));
    assert!(never.is_empty(), "{never:?} are done, but have not run");
    println!("{} runs of tasks, {} grants of the lock, one start of the VM", runs.len(), tokens.len());
}

/// Waits until each host has taken more writes and has held a lock, and several more tasks have run.
async fn work_goes_on(cluster: &Cluster, workload: &Workload) {
    workload.goes_on(cluster).await;
    let dir = cluster.dir();
    let runs = lines(dir, "task-runs").len();
    let job = |node| command(node, dir, LOG, "lock run job --wait 60s", JOB);
    for mut job in Vec::from_iter(cluster.running().map(job)) {
        let ended = async || job.0.try_wait().unwrap().ok_or_else(|| "it still runs".to_owned());
        assert!(until("a job", PROGRESS_LIMIT, ended).await.success(), "{:#?}", lines(dir, LOG));
    }
    let has_run = async || (lines(dir, "task-runs").len() >= runs + ROUNDS).then_some(()).ok_or_else(String::new);
    until("further tasks", PROGRESS_LIMIT, has_run).await;
}

/// The expected values are those of docs/data/merges.md.
async fn merges_follow_their_laws(cluster: &Cluster) -> [(&'static str, Value); 3] {
    let left = &cluster[0].http;
    let right = &cluster[HOSTS - 1].http;
    let set = async |http: &Http, name, field, value: i64| {
        http.ops(name, json!([{ "field": field, "set": value }])).await.ok();
    };
    for name in ["merges/twice", "merges/busy"] {
        right.incr(name, "n", 100).await.ok();
    }
    left.put("merges/whole", json!({ "a": 1, "b": 1 })).await.ok();
    cluster.agree().await;
    left.ask("POST", "/v1/chaos/block", &[], json!({ "peers": peers(cluster, 1..HOSTS) })).await.ok();
    for host in 1..HOSTS {
        cluster[host].http.ask("POST", "/v1/chaos/block", &[], json!({ "peers": peers(cluster, 0..1) })).await.ok();
    }
    for (http, name) in [(left, "merges/twice"), (right, "merges/twice"), (left, "merges/busy")] {
        set(http, name, "n", 0).await;
    }
    right.incr("merges/busy", "n", 4).await.ok();
    left.delete("merges/whole").await.ok();
    right.put("merges/whole", json!({ "a": 1, "b": 2 })).await.ok();
    cluster.heal().await;
    [
        ("merges/twice", json!({ "n": 0 })),
        ("merges/busy", json!({ "n": 4 })),
        ("merges/whole", json!({ "a": 1, "b": 2 })),
    ]
}

fn peers(cluster: &Cluster, hosts: std::ops::Range<usize>) -> Vec<&str> {
    hosts.map(|host| cluster[host].id()).collect()
}

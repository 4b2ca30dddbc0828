//! Replays a cluster trace on real nodes, through the command line. At the end, their digests are equal, and the
//! counts match the trace. `FOLKMOOT_REPLAY_NODES=40` makes the cluster of the last test larger.

use std::path::{Path, PathBuf};

use folkmoot_client::view::{ClusterView, read_all};
use folkmoot_lab::documents::read;
use folkmoot_lab::driver::{Driver, Fault};
use folkmoot_lab::processes::Plan;
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

use crate::harness::{Ended, LIMIT, run};
use crate::openb::{Trace, files, generate};

async fn start(nodes: usize) -> (TempDir, Driver) {
    let dir = tempdir().unwrap();
    let names = (1..=nodes).map(|n| format!("node-{n}")).collect();
    let program = Some(env!("CARGO_BIN_EXE_folkmoot-bench").into());
    let cluster = Driver::start(Plan { names, dir: dir.path().into(), program, ..Plan::default() }).await.unwrap();
    cluster.wait_until("all nodes know all members", LIMIT, |views| know_all(views, nodes)).await.unwrap();
    (dir, cluster)
}

/// In a large cluster, a node has no link to most members. So it does not see them alive.
fn know_all(views: &[ClusterView], members: usize) -> bool {
    views.iter().all(|view| view.members.len() == members)
}

async fn replay(cluster: &Driver, workers: &Path, tasks: &Path) -> Ended {
    let (workers, tasks) = (workers.display().to_string(), tasks.display().to_string());
    let mut args = vec!["replay", "--json", "--workers", &workers, "--tasks", &tasks];
    let nodes = cluster.running();
    for node in &nodes {
        args.extend(["--api", &node.ready.api]);
    }
    run(&args, &[]).await
}

#[tokio::test]
async fn a_small_trace_gives_equal_digests_and_correct_counts_on_three_nodes() {
    let (dir, cluster) = start(3).await;
    let (workers, tasks, trace) = generate(dir.path());
    let summary = replay(&cluster, &workers, &tasks).await.json();
    let counts = Trace {
        workers: number(&summary["trace"]["workers"]),
        tasks: number(&summary["trace"]["tasks"]),
        never_scheduled: number(&summary["trace"]["never_scheduled"]),
        unplaceable: number(&summary["trace"]["unplaceable"]),
        deleted: number(&summary["trace"]["deleted"]),
        finished: number(&summary["trace"]["finished"]),
    };
    assert_eq!(counts, trace, "{summary}");
    assert_eq!(summary["agrees"], true, "{summary}");
    cluster.wait_equal(LIMIT).await.unwrap();
    // Count again, without the program's own summary.
    for node in &cluster.clients() {
        let tasks = read(node, "pods").await.unwrap();
        let workers = read(node, "workers").await.unwrap();
        let state = |state: &str| tasks.values().filter(|fields| fields["state"] == state).count() as u64;
        assert_eq!((workers.len() as u64, tasks.len() as u64), (trace.workers, trace.tasks));
        assert_eq!(state("deleted"), trace.deleted);
        let sum = |field: &str| workers.values().map(|fields| number(&fields[field])).sum::<u64>();
        let started = trace.tasks - trace.never_scheduled - trace.unplaceable;
        assert_eq!((sum("tasks_started"), sum("tasks_finished")), (started, trace.finished));
        let running = workers.values().map(|fields| fields["running_tasks"].as_array().map_or(0, Vec::len));
        assert_eq!(running.sum::<usize>() as u64, started - trace.finished);
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

#[tokio::test]
async fn a_trace_with_a_wrong_row_is_a_usage_error_and_writes_nothing() {
    let (dir, cluster) = start(1).await;
    let (workers, tasks, _) = generate(dir.path());
    let text = std::fs::read_to_string(&tasks).unwrap();
    assert!(text.contains("\nt-007,500,"), "{text}");
    std::fs::write(&tasks, text.replace("\nt-007,500,", "\nt-007,many,")).unwrap();
    let ended = replay(&cluster, &workers, &tasks).await;
    assert_eq!(ended.code, Some(2), "{ended:?}");
    let words = ended.stderr;
    assert!(words.contains("tasks.csv:9") && words.contains("cpu_milli"), "{words}");
    assert!(read(&cluster.clients()[0], "workers").await.unwrap().is_empty());
}

#[tokio::test]
#[ignore = "needs the openb trace in $FOLKMOOT_TRACES"]
async fn the_openb_trace_gives_equal_digests_and_correct_counts_on_three_nodes() {
    let dir = PathBuf::from(std::env::var_os("FOLKMOOT_TRACES").expect("FOLKMOOT_TRACES must name a folder"));
    let (_data, cluster) = start(3).await;
    let (workers, tasks) = (dir.join("openb_nodes.csv"), dir.join("openb_pods.csv"));
    let summary = replay(&cluster, &workers, &tasks).await.json();
    eprintln!("{summary}");
    assert_eq!(summary["agrees"], true, "{summary}");
    let counts = ["workers", "tasks", "never_scheduled", "deleted"].map(|key| summary["trace"][key].clone());
    assert_eq!(counts, [json!(1_523), json!(8_152), json!(897), json!(8_152)]);
    cluster.wait_equal(LIMIT).await.unwrap();
    for node in &cluster.clients() {
        assert_eq!(read(node, "pods").await.unwrap().len(), 8_152);
        assert_eq!(json!(node.cluster_view().await.unwrap().alerts), json!([]));
    }
}

#[tokio::test]
async fn a_trace_gives_correct_counts_on_every_running_node_while_a_member_is_off() {
    let size: usize = std::env::var("FOLKMOOT_REPLAY_NODES").map_or(3, |size| size.parse().unwrap());
    let (dir, cluster) = start(size).await;
    cluster.apply(&Fault::Kill(1)).await.unwrap();
    let (workers, tasks) = files(dir.path());
    let summary = replay(&cluster, &workers, &tasks).await.json();
    eprintln!("{summary}");
    let (trace, nodes) = (&summary["trace"], summary["nodes"].as_array().unwrap());
    let rows = |path: &Path| std::fs::read_to_string(path).unwrap().lines().count() as u64 - 1;
    let (started, finished) = (number(&trace["scheduled"]) - number(&trace["unplaceable"]), number(&trace["finished"]));
    assert_eq!((&summary["agrees"], nodes.len()), (&json!(true), size - 1));
    for node in nodes {
        let counts = ["workers", "tasks", "tasks_started", "tasks_finished", "running"].map(|key| number(&node[key]));
        assert_eq!(counts, [rows(&workers), rows(&tasks), started, finished, started - finished], "{node}");
    }
    let clients: Vec<_> = cluster.running().into_iter().map(|node| node.client).collect();
    assert!(know_all(&read_all(&clients).await.unwrap(), size));
}

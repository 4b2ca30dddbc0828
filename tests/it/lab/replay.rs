//! Replays a cluster trace on real nodes, through the command line. At the end, their digests are equal, and the
//! counts match the trace.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, run, until};

/// The numbers in the generated trace, counted while it is written.
#[derive(Debug, Default, PartialEq)]
struct Trace {
    workers: u64,
    tasks: u64,
    never_scheduled: u64,
    unplaceable: u64,
    deleted: u64,
    /// Tasks that were placed, and deleted later.
    finished: u64,
}

/// 24 workers and 300 tasks in the columns of the openb traces. The workers have room for all tasks except the giant
/// ones. One file starts with a byte order mark.
fn generate(dir: &Path) -> (PathBuf, PathBuf, Trace) {
    let mut trace = Trace::default();
    let mut workers = String::from("\u{feff}sn,cpu_milli,memory_mib,gpu,model\n");
    for n in 0..24 {
        let (gpus, model) = if n % 3 == 0 { (4, "V100") } else { (0, "") };
        workers.push_str(&format!("w-{n:02},64000,262144,{gpus},{model}\n"));
        trace.workers += 1;
    }
    let mut tasks = String::from(
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n",
    );
    for n in 0..300u64 {
        let giant = n % 50 == 49;
        let (cpu, gpus) = (if giant { 100_000 } else { 500 + n % 7 * 250 }, u64::from(n % 20 == 0));
        let created = n * 10;
        let scheduled = (n % 9 != 4).then_some(created + n % 5);
        let deleted = (n % 4 != 3).then_some(created + 500 + n % 11);
        let text = |time: Option<u64>| time.map(|time| time.to_string()).unwrap_or_default();
        let phase = if n % 6 == 0 { "Failed" } else { "Succeeded" };
        tasks.push_str(&format!(
            "t-{n:03},{cpu},1024,{gpus},500,,LS,{phase},{created},{},{}\n",
            text(deleted),
            text(scheduled)
        ));
        trace.tasks += 1;
        trace.never_scheduled += u64::from(scheduled.is_none());
        trace.unplaceable += u64::from(scheduled.is_some() && giant);
        trace.deleted += u64::from(deleted.is_some());
        trace.finished += u64::from(scheduled.is_some() && !giant && deleted.is_some());
    }
    let paths = (dir.join("workers.csv"), dir.join("tasks.csv"));
    std::fs::write(&paths.0, workers).unwrap();
    std::fs::write(&paths.1, tasks).unwrap();
    (paths.0, paths.1, trace)
}

/// The workers and the tasks of the openb trace, or else of a generated one.
fn files(scratch: &Path) -> (PathBuf, PathBuf) {
    match std::env::var_os("FOLKMOOT_TRACES").map(PathBuf::from) {
        Some(dir) => (dir.join("openb_nodes.csv"), dir.join("openb_pods.csv")),
        None => {
            eprintln!("a generated trace, since FOLKMOOT_TRACES does not name the folder of the openb traces");
            let (workers, tasks, _) = generate(scratch);
            (workers, tasks)
        }
    }
}

async fn replay(cluster: &Cluster, workers: &Path, tasks: &Path, limit: Duration) -> Ended {
    let (workers, tasks) = (workers.display().to_string(), tasks.display().to_string());
    let mut args = vec!["cluster", "replay", "--json", "--workers", &workers, "--tasks", &tasks];
    for node in cluster.running() {
        args.extend(["--api", &node.ready.api]);
    }
    run(&args, limit).await
}

#[tokio::test]
async fn a_small_trace_gives_equal_digests_and_correct_counts_on_three_nodes() {
    let cluster = Cluster::start(3).await;
    let (workers, tasks, trace) = generate(cluster.dir());
    let summary = replay(&cluster, &workers, &tasks, Duration::from_secs(60)).await.json();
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
    cluster.agree().await;
    // Count again, without the program's own summary.
    for node in &cluster.nodes {
        let tasks = node.http.list("pods").await;
        let workers = node.http.list("workers").await;
        let state = |state: &str| tasks.iter().filter(|(_, fields)| fields["state"] == state).count() as u64;
        assert_eq!((workers.len() as u64, tasks.len() as u64), (trace.workers, trace.tasks));
        assert_eq!(state("deleted"), trace.deleted);
        let sum = |field: &str| workers.iter().map(|(_, fields)| number(&fields[field])).sum::<u64>();
        let started = trace.tasks - trace.never_scheduled - trace.unplaceable;
        assert_eq!((sum("tasks_started"), sum("tasks_finished")), (started, trace.finished));
        let running = workers.iter().map(|(_, fields)| fields["running_tasks"].as_array().map_or(0, Vec::len));
        assert_eq!(running.sum::<usize>() as u64, started - trace.finished);
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

#[tokio::test]
async fn a_trace_with_a_wrong_row_is_a_usage_error_and_writes_nothing() {
    let cluster = Cluster::start_on(&["memory"]).await;
    let (workers, tasks, _) = generate(cluster.dir());
    let text = std::fs::read_to_string(&tasks).unwrap();
    assert!(text.contains("\nt-007,500,"), "{text}");
    std::fs::write(&tasks, text.replace("\nt-007,500,", "\nt-007,many,")).unwrap();
    let ended = replay(&cluster, &workers, &tasks, Duration::from_secs(20)).await;
    let words = ended.failed(2);
    assert!(words.contains("tasks.csv:9") && words.contains("cpu_milli"), "{words}");
    assert_eq!(cluster[0].http.list("workers").await, []);
}

#[tokio::test]
#[ignore = "needs the openb trace in $FOLKMOOT_TRACES"]
async fn the_openb_trace_gives_equal_digests_and_correct_counts_on_three_nodes() {
    let dir = PathBuf::from(std::env::var_os("FOLKMOOT_TRACES").expect("FOLKMOOT_TRACES must name a folder"));
    let cluster = Cluster::start(3).await;
    let (workers, tasks) = (dir.join("openb_nodes.csv"), dir.join("openb_pods.csv"));
    let summary = replay(&cluster, &workers, &tasks, Duration::from_secs(240)).await.json();
    eprintln!("{summary}");
    assert_eq!(summary["agrees"], true, "{summary}");
    let counts = ["workers", "tasks", "never_scheduled", "deleted"].map(|key| summary["trace"][key].clone());
    assert_eq!(counts, [json!(1_523), json!(8_152), json!(897), json!(8_152)]);
    cluster.agree().await;
    for node in &cluster.nodes {
        assert_eq!(node.http.list("pods").await.len(), 8_152);
        assert_eq!(node.http.cluster().await["alerts"], json!([]));
    }
}

#[tokio::test]
async fn a_trace_gives_correct_counts_on_every_running_node_while_a_member_is_off() {
    let size: usize = std::env::var("FOLKMOOT_REPLAY_NODES").map_or(3, |size| size.parse().unwrap());
    let (mut cluster, limit) = (Cluster::empty().await, Duration::from_secs(200 + 20 * size as u64));
    for _ in 0..size {
        cluster.add("sled").await;
    }
    // In a large cluster, a node has no link to most members. So it does not see them alive.
    let all_are_members = async |cluster: &Cluster| {
        let members = |view: &Value| view["members"].as_array().unwrap().len();
        let known: Vec<usize> = cluster.views().await.iter().map(members).collect();
        if known.iter().all(|known| *known == size) { Ok(()) } else { Err(format!("{known:?}")) }
    };
    until("all nodes know all members", limit, async || all_are_members(&cluster).await).await;
    cluster[1].kill();
    let (workers, tasks) = files(cluster.dir());
    let summary = replay(&cluster, &workers, &tasks, limit).await.json();
    eprintln!("{summary}");
    let (trace, nodes) = (&summary["trace"], summary["nodes"].as_array().unwrap());
    let rows = |path: &Path| std::fs::read_to_string(path).unwrap().lines().count() as u64 - 1;
    let (started, finished) = (number(&trace["scheduled"]) - number(&trace["unplaceable"]), number(&trace["finished"]));
    assert_eq!((&summary["agrees"], nodes.len()), (&json!(true), size - 1));
    for node in nodes {
        let counts = ["workers", "tasks", "tasks_started", "tasks_finished", "running"].map(|key| number(&node[key]));
        assert_eq!(counts, [rows(&workers), rows(&tasks), started, finished, started - finished], "{node}");
    }
    all_are_members(&cluster).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_trace_replays_in_the_simulator_while_everything_goes_wrong() {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/simulations/trace/cluster-trace.toml");
    let words = ["sim", "run", scenario, "--seeds", "1..4", "--json"];
    assert!(run(&words, Duration::from_secs(20)).await.failed(2).contains("--workers"));
    let dir = tempfile::tempdir().unwrap();
    let (workers, tasks) = files(dir.path());
    let (workers, tasks) = (workers.display().to_string(), tasks.display().to_string());
    let words = [&words[..], &["--workers", &workers, "--tasks", &tasks]].concat();
    let ended = run(&words, Duration::from_secs(120)).await;
    eprintln!("{}", ended.ok());
}

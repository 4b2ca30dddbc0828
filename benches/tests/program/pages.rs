//! The benchmarks that write pages, with tiny sizes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use crate::harness::{Ended, run};

/// Runs a benchmark with its page in `dir/out`. Checks that it leaves no data behind.
async fn bench(name: &str, dir: &Path, variables: &[(&str, &str)]) -> Ended {
    let out = format!("--out={}/out", dir.display());
    let data = format!("--dir={}/data", dir.display());
    let args = ["--json", name, "--tiny", &out, &data];
    let ended = run(&args, variables).await;
    assert_eq!(fs::read_dir(dir.join("data")).unwrap().count(), 0, "{ended:?}");
    ended
}

/// Returns the page, and checks that it shows this many plots.
fn page(dir: &Path, name: &str, plots: usize) -> String {
    let page = fs::read_to_string(dir.join(format!("out/{name}.md"))).unwrap();
    let files = page.lines().filter(|line| line.starts_with("![")).map(|line| line.rsplit_once("](").unwrap().1);
    let read = |file: &str| fs::read_to_string(dir.join("out").join(file.trim_end_matches(')'))).unwrap();
    assert_eq!(files.map(read).filter(|svg| svg.trim_end().ends_with("</svg>")).count(), plots, "{page}");
    page
}

#[tokio::test]
#[ignore = "needs `etcd` and `nats-server`"]
async fn the_comparison_measures_every_system_and_names_a_broken_peer() {
    let dir = tempfile::tempdir().unwrap();
    // This program hides the real Redis.
    let broken = dir.path().join("redis-server");
    fs::write(&broken, "#!/bin/sh\nexit 1\n").unwrap();
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let results = bench("peers", dir.path(), &[("PATH", &path)]).await.json()["results"].take();

    let list = |value: &Value| value.as_array().unwrap().clone();
    let systems = list(&results["systems"]).len();
    assert_eq!(list(&results["left_out"]).len(), 1, "only Redis may be left out: {}", results["left_out"]);
    assert_eq!((list(&results["comparisons"]).len(), list(&results["memory"]).len()), (6, systems));
    for comparison in list(&results["comparisons"]) {
        let rows = list(&comparison["rows"]);
        assert!(rows.len() >= systems && rows.iter().all(|row| row["one"]["p50_ms"].as_f64() > Some(0.0)), "{rows:?}");
    }
    assert!(page(dir.path(), "peers", 12).contains("Redis is left out: `redis-server --version` prints no version"));
}

#[tokio::test]
#[ignore = "needs `etcd`, `redis-server`, Node and `.ci/install npm bullmq`"]
async fn locks_and_tasks_are_measured_for_each_system_in_each_setup() {
    let dir = tempfile::tempdir().unwrap();
    let results = bench("tasks", dir.path(), &[]).await.json()["results"].take();
    let rows = results["rows"].as_array().unwrap();
    // One node has no rows that need three.
    assert_eq!(rows.len(), 4 + 9 + 9, "{results}");
    for row in rows {
        let systems = row["systems"].as_array().unwrap();
        let recipes = if row["setup"] != "one-node" && row["row"].as_str().unwrap().contains("worker") { 2 } else { 1 };
        assert_eq!(systems.len(), 1 + recipes, "{row}");
        assert!(systems.iter().all(|system| system["figures"]["per_s"].as_f64() > Some(0.0)), "{row}");
    }
    assert!(page(dir.path(), "tasks", 0).contains("| time of a task, in round trips | "));
}

#[tokio::test]
#[ignore = "needs `etcd`"]
async fn a_heal_is_measured_with_and_without_conflicts_and_for_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let results = bench("heal", dir.path(), &[]).await.json()["results"].take();
    let heals = results["heals"].as_array().unwrap();
    assert_eq!(heals.len(), 2 * 3, "{results}");
    for figure in ["equal_s", "read_ms", "renewal_ms", "write_ms", "peak_mb"] {
        assert!(heals.iter().all(|heal| heal[figure].as_f64() > Some(0.0)), "{figure}: {results}");
    }
    page(dir.path(), "heal", 5);
}

#[tokio::test]
async fn an_interrupted_run_keeps_the_earlier_page() {
    let dir = tempfile::tempdir().unwrap();
    // `peers` asks etcd for its version first. This fake etcd then sends it SIGINT, like Ctrl-C.
    let etcd = dir.path().join("etcd");
    fs::write(&etcd, "#!/bin/sh\nkill -INT $PPID\nexec sleep 60\n").unwrap();
    fs::set_permissions(&etcd, fs::Permissions::from_mode(0o755)).unwrap();
    let earlier = dir.path().join("out/peers.md");
    fs::create_dir(dir.path().join("out")).and_then(|()| fs::write(&earlier, "earlier")).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let ended = bench("peers", dir.path(), &[("PATH", &path)]).await;
    assert_eq!((ended.code, fs::read_to_string(earlier).unwrap().as_str()), (Some(1), "earlier"), "{ended:?}");
    assert!(page(dir.path(), "peers-incomplete", 0).contains("stopped before the end"));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_headline_has_a_figure_for_each_goal() {
    let dir = tempfile::tempdir().unwrap();
    let rows = bench("headline", dir.path(), &[]).await.json()["results"].take();
    assert_eq!(rows.as_array().unwrap().iter().filter(|row| row["value"].is_number()).count(), 16, "{rows}");
    let beside =
        |case: &str| Vec::from_iter(rows.as_array().unwrap().iter().filter_map(|it| it["beside"][case].as_f64()));
    assert_eq!((beside("with ascending ids").len(), beside("in gossip").len()), (5, 1), "{rows}");
    // Bytes do not depend on the machine. A large document must come as a delta, and a small one whole.
    let partial = rows.as_array().unwrap().iter().find(|row| row["beside"]["in gossip"].is_number()).unwrap();
    assert!(partial["value"].as_f64() > Some(50.0) && beside("for a small document")[0].abs() < 5.0, "{partial}");
    assert!(page(dir.path(), "headline", 0).contains("| a vote | "));
}

//! Runs scenarios of the simulator on real processes, with their workload. Most tests drop packets, which needs root.

use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::harness::{Cluster, run};

const SCENARIO: &str = r#"
version = 1
name = "three-in-namespaces"

[cluster]
nodes = 3

[workload]
rate = 120
until = "6s"

[network]
delay_ms = [20, 20]
jitter_ms = 5

[[fault]]
at = "500ms"
kind = "partition"
groups = [[0], [1, 2]]
heal = "5s"

[[fault]]
at = "2s"
kind = "kill"
node = 1
heal = "3s"

[[fault]]
at = "3500ms"
kind = "pause"
node = 2
heal = "4500ms"

[[fault]]
at = "5s"
kind = "slow"
factor = 3
heal = "6s"

[[expect]]
oracle = "converged"
within = "10s"
after = "heal"
"#;

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn a_scenario_passes_on_real_processes() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let scenario = dir.path().join("scenario.toml");
    let page = dir.path().join("run.html");
    std::fs::write(&scenario, SCENARIO).unwrap();
    let words = ["chaos", "--json", scenario.to_str().unwrap(), "--report", page.to_str().unwrap()];
    let ended = run(&words, Duration::from_secs(90)).await;
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.stdout, ended.stderr);
    let report: serde_json::Value = serde_json::from_str(&ended.stdout).unwrap();
    assert!(report["acknowledged"].as_u64().unwrap() > 200, "{report}");
    // The command has checked the scenario's deadline. Within it, the time depends on when TCP sends again.
    assert!(report["equal_after_ms"].is_u64(), "{report}");
    for verdict in report["verdicts"].as_array().unwrap() {
        assert_eq!(verdict["wrong"], serde_json::json!([]), "{verdict}");
    }
    // A write that waits for another disk needs 20 ms in each direction. One in five writes does so.
    assert!(report["write_p99_ms"].as_f64().unwrap() >= 40.0, "{report}");
    assert!(report["packets"]["passed"].as_u64().unwrap() > 500 && report["packets"]["cut"].as_u64().unwrap() > 0);
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.starts_with("<!doctype html>"));
    for held in ["three-in-namespaces", "acknowledged", "\"what\":\"fault\"", "\"what\":\"healed\"", "slow x3"] {
        assert!(page.contains(held), "{held}");
    }
}

/// Runs one of the lab's contests once.
async fn contest(name: &str) -> serde_json::Value {
    let _room = Cluster::busy().await;
    let scenario = format!("{}/simulations/chaos/{name}.toml", env!("CARGO_MANIFEST_DIR"));
    let ended = run(&["chaos", "--json", &scenario], Duration::from_secs(180)).await;
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.stdout, ended.stderr);
    let report: serde_json::Value = serde_json::from_str(&ended.stdout).unwrap();
    let checked = |oracle: &str| {
        let verdicts = report["verdicts"].as_array().unwrap();
        let verdict = verdicts.iter().find(|verdict| verdict["oracle"] == oracle).unwrap();
        verdict["checked"].as_u64().unwrap()
    };
    assert_eq!(checked("one holder at a time"), 2, "{report}");
    assert_eq!(checked("another worker takes over in time"), 1, "{report}");
    assert!(checked("stale writes are refused") > 20, "{report}");
    report["contest"].clone()
}

/// For a lease of 5 s, other nodes wait half a second longer than the holder.
#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn an_owner_in_the_minority_is_told_to_stop_before_its_vm_is_taken_over() {
    let contest = contest("vm-owner-is-cut-off").await;
    assert!(contest["told_before_end_ms"].as_f64().unwrap() > 0.0, "{contest}");
    assert!(contest["end_to_takeover_ms"].as_f64().unwrap() >= 400.0, "{contest}");
    assert_eq!((&contest["late_refused"], &contest["late_taken"]), (&0.into(), &0.into()), "{contest}");
}

#[tokio::test]
#[ignore = "slow: a lease must end"]
async fn the_fence_refuses_a_holder_that_was_paused_beyond_its_lease() {
    let contest = contest("holder-stands-still").await;
    assert!(contest["told_before_end_ms"].as_f64().unwrap() < 0.0, "told before its lease ended: {contest}");
    assert!(contest["end_to_takeover_ms"].as_f64().unwrap() >= 400.0, "{contest}");
    assert!(contest["late_refused"].as_u64().unwrap() >= 1, "{contest}");
    assert_eq!(contest["late_taken"], 0, "{contest}");
}

/// `--clean` removes the devices and namespaces that a killed lab leaves behind.
#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn a_killed_lab_is_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let scenario = dir.path().join("scenario.toml");
    std::fs::write(&scenario, SCENARIO).unwrap();
    let first = run(&["chaos", "--clean"], Duration::from_secs(30)).await;
    assert_eq!(first.code, Some(0), "{}", first.stderr);
    let mut lab = std::process::Command::new(env!("CARGO_BIN_EXE_folkmoot"));
    let lab = lab.args(["chaos", scenario.to_str().unwrap(), "--dir", dir.path().to_str().unwrap()]);
    let mut lab = lab.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let id = lab.id();
    let deadline = Instant::now() + Duration::from_secs(30);
    let ip = |words: &[&str]| {
        let said = std::process::Command::new("ip").args(words).output().unwrap();
        String::from_utf8_lossy(&said.stdout).into_owned()
    };
    let space = format!("fm{id}n0");
    // The lab makes the link to the outside last, and then starts the first node.
    while !(ip(&["link"]).contains(&format!("fmo{id}")) && dir.path().join("node-1.log").exists()) {
        assert!(Instant::now() < deadline, "the lab does not start");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    lab.kill().unwrap();
    lab.wait().unwrap();
    assert!(ip(&["netns", "list"]).contains(&space), "the namespace of a killed lab is still there");
    let ended = run(&["chaos", "--clean"], Duration::from_secs(30)).await;
    assert!(ended.code == Some(0) && ended.stderr.contains(&space), "{}", ended.stderr);
    assert!(!ip(&["netns", "list"]).contains(&format!("fm{id}n")) && !ip(&["link"]).contains(&id.to_string()));
}

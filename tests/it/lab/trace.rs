//! A cluster trace in the simulator.

use std::time::Duration;

use super::openb::files;
use crate::harness::run;

#[tokio::test]
#[ignore = "slow"]
async fn a_trace_replays_in_the_simulator_while_everything_goes_wrong() {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/simulations/trace/cluster-trace.toml");
    let words = ["sim", "run", scenario, "--seeds", "1..4", "--json"];
    assert!(run(&words, Duration::from_secs(20)).await.failed(2).contains("--workers"));
    let dir = tempfile::tempdir().unwrap();
    let (workers, tasks) = files(dir.path());
    let workers = workers.display().to_string();
    let tasks = tasks.display().to_string();
    let words = [&words[..], &["--workers", &workers, "--tasks", &tasks]].concat();
    let ended = run(&words, Duration::from_secs(900)).await;
    eprintln!("{}", ended.ok());
}

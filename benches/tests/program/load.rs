//! The tiny forms of `bench load` and `bench soak`. They are too short to judge speed or growth. `just load` and
//! `just soak-nodes` run the long forms.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{Cluster, Http, Reaped, program, run, until};

const LIMIT: Duration = Duration::from_secs(120);

/// Returns whether a criterion of the saved report held, and what the run found.
fn criterion(out: &Path, name: &str) -> (bool, String) {
    let report: Value = serde_json::from_slice(&std::fs::read(out.join("report.json")).unwrap()).unwrap();
    let found = report["criteria"].as_array().unwrap().iter().find(|criterion| criterion["name"] == name);
    let found = found.unwrap_or_else(|| panic!("`{name}` is not in {report}"));
    (found["held"] == true, found["found"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn the_load_test_finds_exactly_the_one_write_that_was_taken_away() {
    let place = Cluster::empty().await;
    let out = place.dir().join("out");
    let mut command = program();
    command.args(["bench", "load", "--minutes=0.02", "--documents=5", "--connections=8", "--out"]).arg(&out);
    let mut bench = Reaped(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let mut messages = BufReader::new(bench.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let api = messages.find_map(|line| line.strip_prefix("the first node serves ").map(str::to_owned)).unwrap();
    // The command is paused, so it cannot end before this write. The nodes keep running.
    kill_process(Pid::from_child(&bench.0), Signal::STOP).unwrap();
    Http::new(&api).incr("load/0", "n", -1).await.ok();
    kill_process(Pid::from_child(&bench.0), Signal::CONT).unwrap();
    let ended = until("the end of the command", LIMIT, async || bench.0.try_wait().unwrap().ok_or(String::new())).await;
    assert_eq!(ended.code(), Some(9), "{:?}", messages.collect::<Vec<_>>());
    for name in ["no acknowledged write is lost", "no acknowledged write is lost after kill -9 of all"] {
        let (held, found) = criterion(&out, name);
        assert!(!held && found.ends_with(" 0 unknown; by node: lost [1, 1, 1], extra [0, 0, 0]"), "{found}");
    }
    let (held, found) = criterion(&out, "80 %: every write succeeds");
    assert!(held, "{found}");
    for file in ["memory.svg", "latency-by-load.svg", "samples.jsonl", "node-1.log"] {
        assert!(std::fs::metadata(out.join(file)).unwrap().len() > 0, "{file}");
    }
}

#[tokio::test]
async fn a_tiny_soak_loses_nothing_in_a_partition_a_crash_and_a_clock_step() {
    let place = Cluster::empty().await;
    let out = place.dir().join("out");
    let earlier = out.join("latency-by-load.svg");
    std::fs::create_dir(&out).and_then(|()| std::fs::write(&earlier, "")).unwrap();
    let ended =
        run(&["bench", "soak", "--minutes=0.06", "--fault-every=0.02", "--out", out.to_str().unwrap()], LIMIT).await;
    assert!(matches!(ended.code, Some(0 | 9)) && ended.stderr.contains("fault 3 of 3: clock step"), "{ended:?}");
    for name in [
        "the nodes become equal",
        "no acknowledged write is lost",
        "each grant of the lock has a higher token",
        "each task is done, and not claimed again",
        "each message comes once",
        "each watch ends with the documents of its node",
        "each running node reads and writes documents",
        "no alert fires without its fault",
    ] {
        let (held, found) = criterion(&out, name);
        assert!(held, "{name}: {found}");
    }
    assert!(!earlier.exists(), "a plot of an earlier run is left");
}

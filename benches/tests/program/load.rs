//! The tiny form of `load`. It is too short to evaluate speed or growth.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use folkmoot_client::{Body, Client, RequestOptions};
use folkmoot_lab::processes::signal;
use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::harness::{LIMIT, RUNNING, program};

/// Returns whether a criterion of the saved report held, and what the run found.
fn criterion(out: &Path, name: &str) -> (bool, String) {
    let report: Value = serde_json::from_slice(&std::fs::read(out.join("report.json")).unwrap()).unwrap();
    let found = report["criteria"].as_array().unwrap().iter().find(|criterion| criterion["name"] == name);
    let found = found.unwrap_or_else(|| panic!("`{name}` is not in {report}"));
    (found["held"] == true, found["found"].as_str().unwrap().to_owned())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_load_test_finds_exactly_the_one_write_that_was_taken_away() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let mut command = program();
    command.args(["load", "--minutes=0.02", "--documents=5", "--connections=8", "--out"]).arg(&out);
    let _permit = RUNNING.acquire().await.unwrap();
    let mut bench = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let stderr = File::from(bench.stderr.take().unwrap().into_owned_fd().unwrap());
    let mut messages = BufReader::new(stderr).lines().map(Result::unwrap);
    let api = messages.find_map(|line| line.strip_prefix("the first node serves ").map(str::to_owned)).unwrap();
    // The command is paused, so it cannot end before this write. The nodes keep running.
    signal(&bench, Signal::STOP);
    let decrement = Body::operations(json!([{ "field": "n", "incr": -1 }]));
    let client = Client::new(&api).unwrap();
    client
        .send(Method::PATCH, "/v1/docs/load/0?upsert=true", Some(decrement), &RequestOptions::default())
        .await
        .unwrap();
    signal(&bench, Signal::CONT);
    let ended = timeout(LIMIT, bench.wait()).await.unwrap().unwrap();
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

//! Runs `benches/breadth`, which checks the answer of each of its calls.

use std::process::Stdio;

use tokio::process::Command;
use tokio::time::timeout;

use crate::harness::{LIMIT, RUNNING};

#[tokio::test]
#[ignore = "needs `etcd`, `etcdctl`, `redis-server`, Node and `.ci/install python npm`"]
async fn each_interface_and_each_peer_gives_the_right_answers() {
    let _permit = RUNNING.acquire().await.unwrap();
    let mut command = Command::new("python3");
    // This program can stand in for `folkmoot`, because each command of the benchmark begins with `run` or `--api`.
    command.args(["-B", "-m", "benches.breadth", env!("CARGO_BIN_EXE_folkmoot-bench"), "--check"]);
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(3 * LIMIT, command.output()).await.expect("the check did not end in time").unwrap();
    let messages = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{messages}");
    assert!(!messages.contains("left out"), "{messages}");
}

//! Runs the scripts in `tests/mcp`, which use the official SDK and the reference memory server.

use std::process::Command;

use crate::harness::Cluster;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mcp");

#[tokio::test]
#[ignore = "needs Node and the packages of .ci/install"]
async fn the_memory_tools_answer_like_the_reference_server() {
    run("reference.js").await;
}

#[tokio::test]
#[ignore = "needs Node and the packages of .ci/install"]
async fn the_official_client_calls_every_tool_over_both_transports() {
    run("tools.js").await;
}

#[tokio::test]
#[ignore = "needs Node and the packages of .ci/install"]
async fn the_official_conformance_suite_passes_where_it_applies() {
    run("conformance.js").await;
}

async fn run(script: &str) {
    let cluster = Cluster::voting(1).await;
    let args = [script, env!("CARGO_BIN_EXE_folkmoot"), &cluster[0].http.base];
    let output = Command::new("node").current_dir(SCRIPTS).args(args).output().expect("this test needs `node`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

//! Runs the scripts in `tests/mcp`, which use the official SDK and the reference memory server. They run only with
//! `FOLKMOOT_LONG=1`, after `just mcp` has installed their packages.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use crate::harness::Cluster;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mcp");

#[tokio::test]
async fn the_memory_tools_answer_like_the_reference_server() {
    run("reference.js").await;
}

#[tokio::test]
async fn the_official_client_calls_every_tool_over_both_transports() {
    run("tools.js").await;
}

async fn run(script: &str) {
    if std::env::var_os("FOLKMOOT_LONG").is_none() || !Path::new(SCRIPTS).join("node_modules").exists() {
        return report(&format!(
            "skipped tests/mcp/{script}: it is slow, and needs packages from npm. Run `just mcp`\n"
        ));
    }
    let cluster = Cluster::voting(1).await;
    let args = [script, env!("CARGO_BIN_EXE_folkmoot"), &cluster[0].http.base];
    let output = Command::new("node").current_dir(SCRIPTS).args(args).output().unwrap();
    report(&String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The test harness would hide the output of `eprintln!`, and with it the reason for a skip.
fn report(text: &str) {
    std::io::stderr().write_all(text.as_bytes()).unwrap();
}

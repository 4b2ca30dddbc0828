//! Runs the scripts in `tests/mcp`, which use the official SDK and the reference memory server.

use std::path::Path;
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

#[tokio::test]
#[ignore = "needs Node and the packages of .ci/install"]
async fn six_agents_work_through_a_graph_of_tasks_despite_faults() {
    let room = Cluster::busy().await;
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/task_board");
    for file in ["agent.js", "board.js", "package.json"] {
        std::fs::copy(example.join(file), room.dir().join(file)).unwrap();
    }
    std::os::unix::fs::symlink(Path::new(SCRIPTS).join("node_modules"), room.dir().join("node_modules")).unwrap();
    let output =
        Command::new("node").current_dir(room.dir()).args(["board.js", env!("CARGO_BIN_EXE_folkmoot")]).output();
    let output = output.expect("this test needs `node`");
    let story = String::from_utf8_lossy(&output.stdout);
    print!("{story}");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(story.matches("  yes  ").count(), 4);
}

async fn run(script: &str) {
    let cluster = Cluster::voting(1).await;
    let args = [script, env!("CARGO_BIN_EXE_folkmoot"), &cluster[0].http.base];
    let output = Command::new("node").current_dir(SCRIPTS).args(args).output().expect("this test needs `node`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

//! The tests of the Python package.

use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, program};

const FOR_LANGGRAPH: [&str; 4] = ["any_store", "folkmoot_store", "saver", "manual"];
/// These need nginx, so they are [deep tests](super::proxy).
pub(super) const BEHIND_NGINX: &str = "proxy";

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_client_passes_its_unit_tests() {
    let others = FOR_LANGGRAPH.into_iter().chain([BEHIND_NGINX]);
    passes(pytest().arg("clients/python/tests").args(others.map(|name| format!("--ignore={}", file(name))))).await;
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_store_and_the_checkpointer_for_langgraph_pass_their_tests() {
    passes(pytest().args(FOR_LANGGRAPH.map(file))).await;
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_check_of_causal_histories_passes_its_unit_tests() {
    passes(pytest().arg("clients/conformance/test_history.py")).await;
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_wheel_alone_runs_its_readme_three_agents_and_its_fixture() {
    passes(Command::new("bash").arg("packaging/checks/wheel").arg(program().get_program())).await;
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn agents_on_laptops_go_offline_crash_and_end_with_the_same_state() {
    let agent = Path::new(env!("CARGO_BIN_EXE_folkmoot")).with_file_name("examples/laptop");
    assert!(agent.exists(), "first build the Rust agent, with `cargo test --no-run` or `cargo build --example laptop`");
    passes(python().arg("examples/laptops/trip.py").arg(agent)).await;
}

pub(super) fn file(name: &str) -> String {
    format!("clients/python/tests/test_{name}.py")
}

pub(super) fn pytest() -> Command {
    let mut command = python();
    command.args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"]);
    command
}

fn python() -> Command {
    let mut command = Command::new("python3");
    command.arg("-B").env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python"));
    command
}

pub(super) async fn passes(command: &mut Command) {
    let _room = Cluster::busy().await;
    command.current_dir(env!("CARGO_MANIFEST_DIR")).env("FOLKMOOT_PROGRAM", program().get_program());
    let output = command.output().expect("this test needs `python3` and `bash`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

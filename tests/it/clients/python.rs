//! The Python package. The conformance script runs its other tests.

use std::process::Command;

use crate::harness::{Cluster, program};

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_store_and_the_checkpointer_for_langgraph_pass_their_tests() {
    let files =
        ["any_store", "folkmoot_store", "saver", "manual"].map(|it| format!("clients/python/tests/test_{it}.py"));
    passes(Command::new("python3").args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"]).args(files)).await;
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn the_wheel_alone_runs_its_readme_three_agents_and_its_fixture() {
    passes(Command::new("bash").arg("packaging/checks/wheel").arg(program().get_program())).await;
}

async fn passes(command: &mut Command) {
    let _room = Cluster::busy().await;
    command.current_dir(env!("CARGO_MANIFEST_DIR")).env("FOLKMOOT_PROGRAM", program().get_program());
    let output = command.output().expect("this test needs `python3` and `bash`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

//! Runs `examples/on_call.py`, whose agents bring their own nodes, under `folkmoot chaos`.

use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, SCRIPT_TIMEOUT, program};

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn chaos_finds_the_bug_of_the_agents_on_call_and_passes_their_fix() {
    let _room = Cluster::busy().await;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folkmoot = program().get_program().to_owned();
    let run = |version: &str| {
        let mut command = Command::new("timeout");
        command.arg(SCRIPT_TIMEOUT).arg(&folkmoot).current_dir(root);
        command.args(["chaos", "examples/on_call.toml", "--", "python3", "-B", "examples/on_call.py", version]);
        command.env("FOLKMOOT_PROGRAM", &folkmoot).env("PYTHONPATH", root.join("clients/python"));
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (code, said) = run("faulty");
    assert_eq!(code, Some(9), "{said}");
    for part in ["each ticket has one answer", "These writes collided", "partition node-1 | node-2 node-3"] {
        assert!(said.contains(part), "{part}:\n{said}");
    }
    let (code, said) = run("fixed");
    assert!(code == Some(0) && said.contains("node-2 | answers ticket"), "{said}");
}

//! The example `two_agents.py` checks its own outcome.

use std::io::Write;
use std::process::Command;

use crate::harness::Cluster;

#[tokio::test]
async fn two_agents_share_tasks_and_memory_through_a_partition() {
    let _room = Cluster::empty().await;
    let has_python = Command::new("python3").args(["-c", "import sys; sys.exit(sys.version_info < (3, 11))"]).status();
    if !has_python.is_ok_and(|status| status.success()) {
        // The test harness would hide the output of `eprintln!`.
        return std::io::stderr().write_all(b"skipped examples/two_agents.py: it needs Python 3.11\n").unwrap();
    }
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/two_agents.py");
    let output = Command::new("python3").args([example, env!("CARGO_BIN_EXE_folkmoot")]).output().unwrap();
    let story = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{story}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(story.matches("  yes  ").count(), 7, "{story}");
}

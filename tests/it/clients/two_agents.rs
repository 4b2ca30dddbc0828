//! The example `two_agents.py` checks its own outcome.

use std::process::Command;

use crate::harness::Cluster;

#[tokio::test]
#[ignore = "needs Python 3.11"]
async fn two_agents_share_tasks_and_memory_through_a_partition() {
    let _room = Cluster::busy().await;
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/two_agents.py");
    let output = Command::new("python3").args([example, env!("CARGO_BIN_EXE_folkmoot")]).output();
    let output = output.expect("this test needs `python3`");
    let story = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{story}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(story.matches("  yes  ").count(), 7, "{story}");
}

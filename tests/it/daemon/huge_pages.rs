//! A node uses transparent huge pages only if its heap is large.

use serde_json::json;

use crate::harness::{Cluster, LIMIT, until};

fn may_use_huge_pages(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().lines().any(|line| line == "THP_enabled:\t1")
}

#[tokio::test]
#[ignore = "needs transparent huge pages"]
async fn a_node_turns_huge_pages_on_when_its_heap_has_grown() {
    assert!(may_use_huge_pages(std::process::id()), "huge pages are turned off for this process");
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    assert!(!may_use_huge_pages(node.pid()));
    let text = "x".repeat(900_000);
    for n in 0..300 {
        if may_use_huge_pages(node.pid()) {
            return;
        }
        node.http.put(&format!("large/{n}"), json!({ "text": text })).await.ok();
    }
    until("huge pages", LIMIT, async || may_use_huge_pages(node.pid()).then_some(()).ok_or("off".to_owned())).await;
}

//! Runs the first command of the README.

use std::time::{Duration, Instant};

use crate::harness::{Cluster, run};

/// The documented limit.
const DEMO_MAX: Duration = Duration::from_secs(60);

#[tokio::test]
async fn the_demo_converges_and_says_what_happened() {
    run_demo(10 * DEMO_MAX).await;
}

#[tokio::test]
#[ignore = "deep timed: it checks the documented minute"]
async fn the_demo_ends_within_a_minute() {
    assert!(run_demo(DEMO_MAX).await.contains("before the end of its lease that it cannot renew"));
}

async fn run_demo(limit: Duration) -> String {
    // The demo starts three nodes, so it counts as a cluster.
    let _room = Cluster::empty().await;
    let start = Instant::now();
    let ended = run(&["demo"], limit).await;
    eprintln!("the demo took {:?}", start.elapsed());
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.stdout, ended.stderr);
    let conflict = [
        "yes  elm finishes the task render while it is cut off",
        "yes  all three nodes show the task as done",
        "by priority",
        "demo@",
        "oak's ledger",
        "an undo on elm",
        "oak takes over the VM",
        "after elm reports the stop",
        "yes  after `restore vms/ --at TIME`",
        "yes  a task that ash created after the mistake",
    ];
    for word in ["oak", "ash", "elm"].into_iter().chain(conflict) {
        assert!(ended.stdout.contains(word), "`{word}` is missing in:\n{}", ended.stdout);
    }
    ended.stdout
}

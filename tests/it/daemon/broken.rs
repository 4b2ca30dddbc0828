//! A node with a hung disk or a panic says so.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, stays, until};

/// While the file `$STALL` exists, this library stalls the syncs of the paths that contain `$STALLED`.
const STALL: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
static int late(long call, int fd) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("STALLED")))
        while (!access(getenv("STALL"), F_OK)) usleep(50000);
    return syscall(call, fd);
}
int fsync(int fd) { return late(SYS_fsync, fd); }
int fdatasync(int fd) { return late(SYS_fdatasync, fd); }
"#;

fn build_library(dir: &Path) -> PathBuf {
    let source = dir.join("stall.c");
    let library = dir.join("stall.so");
    std::fs::write(&source, STALL).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap().success());
    library
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hung_disk_is_reported_until_it_answers_and_a_freeze_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let library = build_library(dir.path());
    let stall = dir.path().join("stall");
    let start = async |name: &str, stalled: &str| {
        let variables = [("LD_PRELOAD", &library), ("STALL", &stall), ("STALLED", &PathBuf::from(stalled))];
        let variables = variables.map(|(name, path)| (name, path.display().to_string())).to_vec();
        Launch { variables, ..Launch::new(dir.path(), name, "sled") }.start().await
    };
    let idle = start("a", "/").await;
    let frozen = start("b", "/").await;
    let log = start("c", "/store/log").await;
    let store = start("d", "/db").await;
    let status = async |node: &Node| node.http.get("/readyz").await.status;
    std::fs::write(&stall, "").unwrap();
    for node in [&frozen, &log] {
        node.http.put("notes/a?durability=memory", json!({})).await.ok();
    }
    stays(Duration::from_secs(1), async || assert_eq!(status(&frozen).await, 200)).await;
    frozen.freeze();
    // A flush starts when the log has 8 MiB.
    for digit in 0..10 {
        store.http.put("notes/a", json!({ "v": digit.to_string().repeat(900_000) })).await.ok();
    }

    for (node, cause) in [(&log, "a commit"), (&idle, "the disk does not answer"), (&store, "a flush")] {
        let is_reported = async || (status(node).await == 503).then_some(()).ok_or("it is ready".to_owned());
        until(cause, Duration::from_secs(45), is_reported).await;
        let list = node.http.get("/v1/alerts").await.ok();
        let alert = list["alerts"].as_array().unwrap().iter().find(|alert| alert["kind"] == "storage_failed").unwrap();
        assert!(alert["text"].as_str().unwrap().contains(cause), "{alert}");
        assert_eq!(list["health"]["score"], 86);
        assert!(node.http.put("notes/b", json!({})).await.refused(500, "storage").contains("nothing was written"));
    }
    // The commit of this node is as old as the others, but the node has waited for only a second.
    frozen.thaw();
    stays(Duration::from_secs(3), async || assert_eq!(status(&frozen).await, 200)).await;

    std::fs::remove_file(&stall).unwrap();
    for node in [&log, &idle, &store] {
        eventually("the node is ready again", async || status(node).await, |status| *status == 200).await;
        node.http.put("notes/b", json!({})).await.ok();
        node.http.shows("/v1/alerts", |list| list["health"]["score"] == 100).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hung_disk_does_not_keep_a_stopped_node_alive() {
    let dir = tempfile::tempdir().unwrap();
    let library = build_library(dir.path());
    let stall = dir.path().join("stall");
    let variables = [("LD_PRELOAD", &library), ("STALL", &stall), ("STALLED", &PathBuf::from("/"))];
    let variables = variables.map(|(name, path)| (name, path.display().to_string())).to_vec();
    let mut node = Launch { variables, ..Launch::new(dir.path(), "a", "sled") }.start().await;
    // With this schema, a background task saves the ages of the writes.
    let schema = json!({ "ttl_delete": true, "fields": { "beat": { "type": "lww", "ttl_ms": 4_000 } } });
    node.http.ask("PUT", "/v1/schemas/sessions", &[], schema).await.ok();
    std::fs::write(&stall, "").unwrap();
    stays(Duration::from_secs(3), async || {
        node.http.put("sessions/a?durability=memory", json!({ "beat": 1 })).await.ok();
    })
    .await;
    node.signal(rustix::process::Signal::TERM);
    assert_eq!(node.ended(Duration::from_secs(30)).await, Some(1), "the last writes are not saved");
}

/// Starts a node that panics in this task, or in the step that creates this document.
async fn add_with_panic(cluster: &mut Cluster, place: &str) {
    let variables = vec![("PLANTED_FOLKMOOT_PANIC", place.to_owned())];
    cluster.launch(Launch { variables, ..cluster.next("sled") }).await;
}

async fn assert_exits(node: &mut Node, cause: &str) {
    assert_eq!(node.ended(LIMIT).await, Some(1));
    assert!(node.stderr().contains(&format!("this node has stopped because of a bug: {cause}")));
}

#[tokio::test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no planted panics")]
async fn the_daemon_exits_after_a_panic_of_a_background_task() {
    let mut cluster = Cluster::empty().await;
    add_with_panic(&mut cluster, "expiry").await;
    assert_exits(&mut cluster[0], "the task `expiry` panicked (planted)").await;
}

#[tokio::test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no planted panics")]
async fn the_daemon_exits_after_a_panic_under_the_lock_and_neither_stores_nor_sends_the_change() {
    let mut cluster = Cluster::start(1).await;
    add_with_panic(&mut cluster, "notes/half").await;
    cluster.all_joined().await;
    cluster[1].http.put("notes/kept", json!({})).await.ok();
    cluster[1].http.put("notes/half", json!({})).await.refused(500, "internal");
    assert_exits(&mut cluster[1], "a panic under the replica's lock").await;
    cluster.restart(1).await;
    cluster.agree().await;
    for node in &cluster.nodes {
        assert_eq!(node.http.list("notes").await, [("kept".to_owned(), json!({}))]);
    }

    cluster[0].http.put("notes/half", json!({})).await.ok();
    assert_exits(&mut cluster[1], "a panic under the replica's lock, held by message of a peer").await;
}

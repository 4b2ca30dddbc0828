//! The memory budget, and the memory that a large state needs.

use std::ops::Range;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, program, stays, until};

/// A document of 64 KiB that does not compress.
fn document(n: usize) -> Value {
    let mut bytes = vec![0; 48 << 10];
    blake3::Hasher::new().update(&n.to_le_bytes()).finalize_xof().fill(&mut bytes);
    json!({ "v": STANDARD.encode(bytes) })
}

/// Writes documents of 64 KiB into the collection `large`.
pub async fn load(http: &Http, numbers: Range<usize>) {
    for n in numbers {
        http.put(&format!("large/{n:07}?durability=memory"), document(n)).await.ok();
    }
}

/// The settings come from a variable of the build. If a new version of jemalloc ignored them, nothing else would fail.
#[test]
#[ignore = "needs the feature production"]
fn the_allocator_has_our_settings() {
    let output = program().arg("--version").env("_RJEM_MALLOC_CONF", "confirm_conf:true").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    for setting in env!("JEMALLOC_SYS_WITH_MALLOC_CONF").split(',') {
        assert!(said.contains(&format!("Set conf value: {setting}\n")), "{setting} is not in {said}");
    }
}

#[tokio::test]
async fn a_node_at_its_budget_refuses_growth_but_reads_deletes_votes_and_replicates() {
    let mut cluster = Cluster::start(2).await;
    cluster.launch(cluster.next("sled").with("--memory-budget=1MiB")).await;
    cluster.voters(3).await;
    let full = cluster[2].http.clone();
    for name in ["a/1", "a/2"] {
        cluster[0].http.put(name, json!({ "text": "x".repeat(100), "n": 1 })).await.ok();
    }
    cluster.agree().await;
    cluster[1].kill();
    for (name, len) in [("a/new", 1), ("a/1", 200), ("knowledge/new", 1)] {
        let said =
            full.put(name, json!({ "text": "y".repeat(len), "n": 1, "source": "x" })).await.refused(507, "memory-full");
        assert!(said.contains("nothing was written") && said.contains("`memory_budget`"), "{said}");
    }
    full.post("/v1/queues/q", json!({})).await.refused(507, "memory-full");
    assert_eq!(full.fields("a/1").await["text"], "x".repeat(100));
    full.put("a/1", json!({ "text": "y".repeat(100), "n": 1_000_000 })).await.ok();
    full.ask("DELETE", "/v1/docs/a/2", &[("idempotency-key", "delete-the-second")], Value::Null).await.ok();
    full.post("/v1/locks/l", json!({ "holder": "ada", "lease_ms": 60_000 })).await.ok();
    cluster[0].http.put("a/3?durability=replicas:2", json!({ "n": 3 })).await.ok();
    cluster[0].http.post("/v1/messages", json!({ "to": "fir", "body": 1, "from": "ops" })).await.ok();
    full.shows("/v1/inboxes/fir", |page| page["items"][0]["body"] == 1).await;
    let position = full.get("/v1/inboxes/fir").await.ok()["next"].clone();
    full.post("/v1/inboxes/fir/acknowledge", json!({ "position": position })).await.ok();
    assert_eq!(full.get("/readyz").await.status, 200);
    assert_eq!(full.metric_where("folkmoot_bottleneck", "memory").await, 1.0);
    full.shows("/v1/alerts", |alerts| alerts.to_string().contains("bytes of the memory budget")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn deletions_make_room_in_the_budget() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("memory").with("--memory-budget=48MiB").with("--history=off")).await;
    let http = &cluster[0].http;
    let mut written = 0;
    while http.put(&format!("large/{written}"), document(written)).await.status != 507 {
        written += 1;
        assert!(written < 48 * 16, "the documents alone exceed the budget");
    }
    assert!(written > 0);
    for n in 0..written {
        http.delete(&format!("large/{n}")).await.ok();
    }
    load(http, 0..written / 4).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_whose_budget_is_too_small_says_so_and_pauses() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("memory").with("--history=off")).await;
    load(&cluster[0].http, 0..66 * 16).await;
    let small = cluster.next("memory").with("--memory-budget=64MiB").start().await;
    small.http.shows("/v1/alerts", |alerts| alerts.to_string().contains("this node cannot catch up")).await;
    let pulls = async || small.http.metric("folkmoot_pulls_total").await;
    let so_far = pulls().await;
    stays(Duration::from_secs(1), async || assert_eq!(pulls().await, so_far)).await;
}

/// `FOLKMOOT_JOIN_MIB=3072` runs this with 3 GiB.
#[tokio::test]
#[ignore = "needs a release build, and minutes"]
async fn a_new_node_joins_without_a_second_copy_of_the_state() {
    let mib: usize = std::env::var("FOLKMOOT_JOIN_MIB").map_or(512, |text| text.parse().expect("FOLKMOOT_JOIN_MIB"));
    let mut cluster = Cluster::start_on(&["sled"]).await;
    let limit = Duration::from_secs(60 + mib as u64);
    load(&cluster[0].http, 0..mib * 16).await;
    let start = Instant::now();
    cluster.add("sled").await;
    cluster.agree_within(limit).await;
    let new = &cluster[1];
    let joined = start.elapsed();
    new.http.put("next/write", json!({})).await.ok();
    let written = start.elapsed();
    let redo = new.launch.data_dir.join("store/REDO");
    until("the end of the flush", limit, async || if redo.exists() { Err("it runs".into()) } else { Ok(()) }).await;
    let peak = folkmoot_system::process::Process::of(new.pid()).peak_allocated_bytes().unwrap() as usize >> 20;
    eprintln!("joined: {joined:.1?}; first write: {written:.1?}; flushed: {:.1?}; peak: {peak} MiB", start.elapsed());
    assert!(peak <= mib * 3 / 2 + 256);
}

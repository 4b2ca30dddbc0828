//! The write-ahead log: a node finds damage, ignores a torn tail, and keeps the log small.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::harness::files::{self, FLUSH_BYTES};
use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, run};

const INTEGRITY: i32 = 8;
const SECTOR_BYTES: usize = 512;
const STORES: [&str; 2] = ["sled", "redb"];
const NOTES: [&str; 3] = ["early", "middle", "newest"];

/// The text repeats the id, so that a search finds it even if the text spans two sectors.
fn note(id: &str) -> Value {
    json!({ "text": format!("<{id}>").repeat(2) })
}

async fn write(node: &Node, ids: &[&str]) {
    for id in ids {
        node.http.put(&format!("notes/{id}"), note(id)).await.ok();
    }
}

async fn has_all_notes(node: &Node) {
    let all = NOTES.map(|id| (id.to_owned(), note(id)));
    eventually("all notes", async || node.http.list("notes").await, |notes| *notes == all).await;
}

/// A copy of the newest log file and of the log's watermark.
#[derive(Clone)]
struct Log {
    /// `None` if the file is deleted.
    name: Option<PathBuf>,
    bytes: Vec<u8>,
    watermark: Vec<u8>,
}

type Fault<'a> = &'a dyn Fn(&mut Log);

impl Log {
    fn read(data_dir: &Path) -> Self {
        let file = files::newest_log(data_dir).expect("a log file");
        let watermark = fs::read(file.with_file_name("WATERMARK")).unwrap();
        Self { name: file.file_name().map(PathBuf::from), bytes: fs::read(file).unwrap(), watermark }
    }

    /// Replaces the whole log of a node with this copy, changed by `fault`.
    fn install(&self, data_dir: &Path, fault: Fault<'_>) {
        let mut log = self.clone();
        let dir = files::log_dir(data_dir);
        fault(&mut log);
        files::below(&dir).into_iter().for_each(|file| fs::remove_file(file).unwrap());
        fs::write(dir.join("WATERMARK"), log.watermark).unwrap();
        if let Some(name) = log.name {
            fs::write(dir.join(name), log.bytes).unwrap();
        }
    }

    /// The offset of the sector that contains a note.
    fn sector_of(&self, id: &str) -> usize {
        let text = format!("<{id}>");
        let at = self.bytes.windows(text.len()).position(|bytes| bytes == text.as_bytes());
        at.expect("the note is in the log") / SECTOR_BYTES * SECTOR_BYTES
    }

    /// The offset behind the last record.
    fn end(&self) -> usize {
        (self.bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(SECTOR_BYTES)
    }

    fn flip(&mut self, sector: usize) {
        self.bytes[sector + 40] ^= 4;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_damaged_or_foreign_log_without_peers_is_refused() {
    for store in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let mut stranger = Launch::new(cluster.dir(), "stranger", store).start().await;
        write(&stranger, &NOTES).await;
        stranger.kill();
        let foreign = Log::read(&stranger.launch.data_dir);
        // Move the store's position past all records of the foreign log, so that they look flushed.
        for _ in 0..30 {
            cluster[0].http.incr("fleet/totals", "count", 1).await.ok();
        }
        cluster[0].stop().await;
        let dir = cluster[0].launch.data_dir.clone();
        let old = fs::read(files::log_dir(&dir).join("WATERMARK")).unwrap();
        cluster.restart(0).await;
        write(&cluster[0], &NOTES).await;
        cluster[0].kill();

        let good = Log::read(&dir);
        let middle = good.sector_of("middle");
        let newest = good.sector_of("newest");
        let last = good.end() - SECTOR_BYTES;
        let flip_after_power_cut = |log: &mut Log| {
            log.flip(last);
            log.watermark.clone_from(&old);
        };
        let faults: [(&str, Fault<'_>, &str); 10] = [
            ("bit in the header", &|log| log.flip(0), "flipped bit"),
            ("bit in a middle record", &|log| log.flip(middle), "flipped bit"),
            ("bit in the last record", &|log| log.flip(last), "flipped bit"),
            ("bit in the last record, old watermark", &flip_after_power_cut, "flipped bit"),
            ("middle record zeroed", &|log| log.bytes[middle..][..SECTOR_BYTES].fill(0), "later ones follow"),
            ("last record zeroed", &|log| log.bytes[newest..].fill(0), "was durable"),
            ("file truncated", &|log| log.bytes.truncate(newest + 100), "was durable"),
            ("file deleted", &|log| log.name = None, "was durable"),
            ("file of another node", &|log| log.bytes.clone_from(&foreign.bytes), "belongs to another"),
            ("whole log of another node", &|log| log.clone_from(&foreign), "belongs to another"),
        ];
        for (name, fault, reason) in faults {
            eprintln!("{store}: {name}");
            good.install(&dir, fault);
            let ended = cluster[0].launch.refused().await;
            assert!(ended.failed(INTEGRITY).contains(reason), "{ended:?}");
            assert!(ended.stdout.is_empty() && files::set_aside(&dir).is_empty(), "{ended:?}");
        }
        good.install(&dir, &|_| ());
        cluster.restart(0).await;
        has_all_notes(&cluster[0]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_damaged_log_is_set_aside_with_its_store_and_unsent_writes_survive() {
    let faults: [(&str, Fault<'_>); 4] = [
        ("sled", &|log| log.flip(0)),
        ("sled", &|log| log.flip(log.sector_of("middle"))),
        ("redb", &|log| log.flip(log.sector_of("middle"))),
        ("redb", &|log| log.watermark[0] ^= 1),
    ];
    for (store, fault) in faults {
        let mut cluster = Cluster::start_on(&["sled", store]).await;
        write(&cluster[1], &NOTES[..2]).await;
        cluster.agree().await;
        cluster[0].stop().await;
        write(&cluster[1], &NOTES[2..]).await;
        cluster[1].kill();
        let dir = cluster[1].launch.data_dir.clone();
        let log = Log::read(&dir);
        log.install(&dir, fault);

        cluster.restart(0).await;
        assert_eq!(cluster[0].http.get("/v1/docs/notes/newest").await.status, 404);
        cluster.restart(1).await;
        let aside = files::set_aside(&dir);
        assert_eq!(aside.len(), 1, "{aside:?}");
        assert!(aside[0].join("FORMAT").exists() && aside[0].join("log").join(log.name.unwrap()).exists());
        for node in &cluster.nodes {
            has_all_notes(node).await;
        }
        cluster[1].kill();
        cluster.restart(1).await;
        assert_eq!(files::set_aside(&dir), aside, "the new log fits the new store");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_single_node_with_a_damaged_log_is_rescued() {
    let mut cluster = Cluster::start(1).await;
    write(&cluster[0], &NOTES[..1]).await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    write(&cluster[0], &NOTES[1..]).await;
    let dir = cluster[0].launch.data_dir.clone();
    let rescue = async |store: &Path, file: &Path| {
        run(&["checkpoint", "rescue", store.to_str().unwrap(), file.to_str().unwrap()], LIMIT).await
    };
    assert!(rescue(&dir.join("store"), &dir.join("no")).await.failed(6).contains("is in use"));
    assert!(rescue(&dir, &dir.join("no")).await.failed(2).contains("is not a store"));
    cluster[0].kill();

    let good = Log::read(&dir);
    let middle = good.sector_of("middle");
    let newest = good.sector_of("newest");
    let flip_and_lose_watermark = |log: &mut Log| {
        log.flip(middle);
        log.watermark[0] ^= 1;
    };
    let faults: [(Fault<'_>, &str, &[&str]); 4] = [
        (&|log| log.flip(middle), "no acknowledged write", &NOTES),
        (&flip_and_lose_watermark, "does not tell", &NOTES),
        (&|log| log.bytes[newest..][..SECTOR_BYTES].fill(0xa5), "the log has lost at least", &["early", "middle"]),
        (&|log| log.bytes[middle..][..SECTOR_BYTES].fill(0), "the log has lost at least", &["early", "newest"]),
    ];
    for (n, (fault, verdict, kept)) in faults.into_iter().enumerate() {
        good.install(&dir, fault);
        assert!(cluster[0].launch.refused().await.failed(INTEGRITY).contains("folkmoot checkpoint rescue"));
        let file = cluster.dir().join(format!("{n}.checkpoint"));
        let rescued = rescue(&dir.join("store"), &file).await;
        assert!(rescued.ok().starts_with("wrote") && rescued.stderr.contains(verdict), "{rescued:?}");
        let launch = Launch::new(cluster.dir(), &format!("new-{n}"), "sled");
        let node = launch.with(format!("--restore={}", file.display())).start().await;
        assert_eq!(node.http.list("notes").await, Vec::from_iter(kept.iter().map(|id| (id.to_string(), note(id)))));
    }

    // With `--join`, the node sets the store aside. Its new store is intact, but empty.
    cluster[0].launch.join = vec!["/ip4/127.0.0.1/tcp/1".to_owned()];
    cluster.restart(0).await;
    cluster[0].stop().await;
    let damaged = files::set_aside(&dir).remove(0);
    let file = cluster.dir().join("last.checkpoint");
    let warning = rescue(&dir.join("store"), &file).await.stderr;
    assert!(warning.contains(&format!("{} instead", damaged.file_name().unwrap().display())), "{warning}");
    fs::remove_file(&file).unwrap();
    assert!(!rescue(&damaged, &file).await.stderr.contains("never got"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rebuild_outlasts_a_restart_and_a_peer_that_is_empty_too() {
    let mut cluster = Cluster::voting(3).await;
    write(&cluster[0], &NOTES[..2]).await;
    cluster[0].http.put("notes/newest", json!({ "text": "a draft" })).await.ok();
    cluster.agree().await;
    cluster[0].stop().await;
    cluster[2].stop().await;
    // Only node 1 has this write, and it replaces a value of node 0.
    write(&cluster[1], &NOTES[2..]).await;
    cluster[1].kill();
    cluster[2].launch.join = vec![cluster[1].address().to_owned()];
    for node in [1, 2] {
        fs::write(files::log_dir(&cluster[node].launch.data_dir).join("WATERMARK"), "damaged").unwrap();
    }
    let knows_that_it_is_empty = async |node: &Node| {
        assert!(node.cli(&["members", "recover", "--version", "0"]).await.failed(5).contains("checkpoint rescue"));
        assert_eq!(node.http.get("/readyz").await.status, 503);
        node.http.get("/v1/docs/notes?wait_ms=0").await.refused(503, "not-ready");
        node.http.get("/v1/docs/notes?at=-0s&wait_ms=0").await.refused(503, "not-ready");
        assert!(node.cli(&["export"]).await.failed(1).contains("has not received the data"));
        assert!(node.cli(&["status"]).await.ok().contains("NO DATA yet"));
    };
    cluster.restart(1).await;
    cluster[1].stop().await;
    cluster.restart(1).await;
    knows_that_it_is_empty(&cluster[1]).await;
    cluster.restart(2).await;
    cluster.all_joined_of(2).await;
    cluster.agree().await;
    knows_that_it_is_empty(&cluster[1]).await;
    knows_that_it_is_empty(&cluster[2]).await;

    cluster.restart(0).await;
    for node in &cluster.nodes {
        has_all_notes(node).await;
        eventually("a ready node", async || node.http.get("/readyz").await.status, |status| *status == 200).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn recovered_writes_outlast_a_failed_start_and_wait_for_the_member_that_they_need() {
    let mut cluster = Cluster::voting(3).await;
    write(&cluster[0], &NOTES[..2]).await;
    cluster.agree().await;
    cluster[2].stop().await;
    // Node 2 misses this value, and the replica that writes it.
    cluster[0].stop().await;
    cluster.restart(0).await;
    cluster[0].http.put("notes/newest", json!({ "text": "a draft" })).await.ok();
    eventually("the draft", async || cluster[1].http.list("notes").await, |notes| notes.len() == 3).await;
    cluster[0].stop().await;
    write(&cluster[1], &NOTES[2..]).await;
    cluster[1].kill();
    let dir = cluster[1].launch.data_dir.clone();
    fs::write(files::log_dir(&dir).join("WATERMARK"), "damaged").unwrap();
    // The start fails after the rename, because it cannot write this file.
    fs::create_dir(dir.join("store/REASON.txt")).unwrap();
    cluster[1].launch.refused().await.failed(INTEGRITY);
    assert!(!dir.join("store").exists());

    cluster.restart(2).await;
    cluster[1].launch.join = vec![cluster[2].address().to_owned()];
    cluster.restart(1).await;
    eventually("a ready node", async || cluster[1].http.get("/readyz").await.status, |status| *status == 200).await;
    assert!(cluster[1].cli(&["timeline", "--json"]).await.ok().contains("store_rebuilt"));
    let waits = async |node: &Node| node.cli(&["status"]).await.ok().contains("only in its directory store.damaged");
    assert!(waits(&cluster[1]).await);
    cluster[1].stop().await;
    cluster.restart(1).await;
    cluster.restart(0).await;
    for node in &cluster.nodes {
        has_all_notes(node).await;
    }
    eventually("the end of the alert", async || waits(&cluster[1]).await, |waits| !waits).await;
}

#[tokio::test]
async fn garbage_behind_the_last_record_is_ignored_with_a_warning() {
    let mut cluster = Cluster::start(1).await;
    write(&cluster[0], &NOTES[..2]).await;
    cluster[0].kill();
    let dir = cluster[0].launch.data_dir.clone();
    Log::read(&dir).install(&dir, &|log| {
        let end = log.end();
        log.bytes.truncate(end);
        log.bytes.extend([0xa5; 700]);
    });
    cluster.restart(0).await;
    cluster[0].logs("behind the last complete record").await;
    write(&cluster[0], &NOTES[2..]).await;
    cluster[0].kill();
    cluster.restart(0).await;
    has_all_notes(&cluster[0]).await;
}

#[tokio::test]
async fn an_unreadable_file_stops_the_start_only_if_the_store_needs_it() {
    let mut cluster = Cluster::start(1).await;
    write(&cluster[0], &NOTES).await;
    cluster[0].kill();
    let dir = files::log_dir(&cluster[0].launch.data_dir);
    // A link to a directory cannot be read, even by root.
    let [flushed, needed] = [0, 1_000_000].map(|first| dir.join(format!("{first:016}.log")));
    std::os::unix::fs::symlink(&dir, &needed).unwrap();
    assert!(cluster[0].launch.refused().await.failed(1).contains("1000000.log"));
    fs::rename(needed, flushed).unwrap();
    cluster.restart(0).await;
    cluster[0].logs("cannot read an old file of the write-ahead log").await;
    has_all_notes(&cluster[0]).await;
}

#[tokio::test]
async fn a_store_without_its_log_is_damaged() {
    for store in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        write(&cluster[0], &NOTES[..2]).await;
        cluster[0].stop().await;
        fs::remove_dir_all(files::log_dir(&cluster[0].launch.data_dir)).unwrap();
        assert!(cluster[0].launch.refused().await.failed(INTEGRITY).contains("is missing"));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_log_stays_bounded_while_60_mib_are_written() {
    // The log has two files during a flush. Each can reach twice the flush size, plus a record and some zeros.
    const LOG_BYTES_MAX: u64 = 2 * (2 * FLUSH_BYTES + (1 << 20));
    for store in STORES {
        let cluster = Cluster::start_on(&[store]).await;
        let dir = files::log_dir(&cluster[0].launch.data_dir);
        for n in 0..120 {
            cluster[0].http.put("notes/large", json!({ "text": format!("{n:08}").repeat(64 << 10) })).await.ok();
            let bytes: u64 = files::below(&dir).iter().map(|file| files::size(file)).sum();
            assert!(bytes <= LOG_BYTES_MAX, "{store}: the log has {bytes} bytes after write {n}");
        }
    }
}

#[tokio::test]
async fn a_node_acknowledges_no_write_that_is_only_in_a_deleted_file() {
    let mut cluster = Cluster::start_on(&["sled"]).await;
    let data_dir = cluster[0].launch.data_dir.clone();
    write(&cluster[0], &NOTES[..2]).await;
    fs::remove_file(files::newest_log(&data_dir).unwrap()).unwrap();
    write(&cluster[0], &NOTES[2..]).await;
    fs::remove_dir_all(files::log_dir(&data_dir)).unwrap();
    cluster[0].http.put("other/next", json!({ "n": 1 })).await.ok();
    cluster[0].kill();
    cluster.restart(0).await;
    has_all_notes(&cluster[0]).await;

    fs::rename(data_dir.join("store"), data_dir.join("moved")).unwrap();
    let refused = cluster[0].cli(&["put", "other/late", r#"{"n":1}"#]).await;
    assert!(refused.failed(1).contains("was deleted, moved or replaced"), "{}", refused.stderr);
    assert_eq!(cluster[0].http.get("/readyz").await.status, 503);
    assert!(cluster[0].cli(&["export"]).await.ok().contains("<newest>"), "the advice of the error works");
}

#[tokio::test]
async fn a_single_node_does_not_start_after_its_log_was_emptied() {
    let mut cluster = Cluster::start_on(&["sled"]).await;
    write(&cluster[0], &NOTES).await;
    cluster[0].kill();
    files::below(&files::log_dir(&cluster[0].launch.data_dir)).iter().for_each(|file| fs::remove_file(file).unwrap());
    assert!(cluster[0].launch.refused().await.failed(INTEGRITY).contains("folkmoot checkpoint rescue"));
}

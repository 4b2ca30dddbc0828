//! A running node writes a new store from its memory, to get out of damage and of a full disk.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use super::crash::{Mounted, fill, run};
use crate::harness::{Cluster, Http, Launch, Node, Reply, eventually, files, until};

const STORES: [(&str, &str); 2] = [("sled", "db"), ("redb", "records.redb")];
const LIMIT: Duration = Duration::from_secs(90);
/// A group of documents has about 1 MB.
const GROUP: usize = 50;

fn noise() -> String {
    let mut bytes = [0; 10_000];
    blake3::Hasher::new().update(&rand::random::<[u8; 16]>()).finalize_xof().fill(&mut bytes);
    String::from_iter(bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| char::from(b'a' + digit)))
}

async fn batch(http: &Http, group: usize, write: impl Fn(String) -> Value) -> Reply {
    let writes = Vec::from_iter((0..GROUP).map(|n| write(format!("{group}-{n}"))));
    http.post("/v1/batch", json!({ "writes": writes })).await
}

async fn put(http: &Http, group: usize) -> Reply {
    batch(http, group, |id| json!({ "op": "put", "collection": "items", "id": id, "fields": { "text": noise() } }))
        .await
}

async fn delete(http: &Http, groups: Range<usize>) {
    for group in groups {
        batch(http, group, |id| json!({ "op": "delete", "collection": "items", "id": id })).await.ok();
    }
}

async fn count(http: &Http) -> usize {
    http.cluster().await["collections"]["items"].as_u64().unwrap_or_default() as usize
}

/// Waits until the node takes a write, and checks that the write and everything else survive a kill.
async fn recovers(node: &mut Node) {
    until("an accepted write", LIMIT, async || {
        let reply = node.http.put("notes/after", json!({ "n": 1 })).await;
        if reply.status < 300 { Ok(()) } else { Err(String::from_utf8_lossy(&reply.body).into_owned()) }
    })
    .await;
    let before = count(&node.http).await;
    node.kill();
    node.restart().await;
    assert_eq!(node.http.fields("notes/after").await, json!({ "n": 1 }));
    assert_eq!(count(&node.http).await, before);
    node.kill();
}

fn volume(dir: &Path, mib: u64) -> Mounted {
    Mounted::new(&dir.join("volume"), &["-t", "tmpfs", "-o", &format!("size={mib}m")], "tmpfs")
}

/// Does what a refusal says about the free space: makes the volume larger by that much.
fn free_what_is_asked(refusal: &str, volume: &Mounted, mib: &mut u64) {
    let (before, _) = refusal.split_once(" MiB more").unwrap_or_else(|| panic!("no figure in: {refusal}"));
    *mib += before.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    run("mount", &["-o", &format!("remount,size={mib}m"), volume.0.to_str().unwrap()]);
}

#[tokio::test]
async fn a_node_repairs_a_store_whose_file_is_deleted_and_says_so() {
    for (store, file) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        fs::remove_file(cluster[0].launch.data_dir.join("store").join(file)).unwrap();
        // The node finds out at its next flush, at the latest.
        let groups = (files::FLUSH_BYTES >> 20) as usize + 1;
        for group in 0..groups {
            put(&cluster[0].http, group).await.ok();
        }
        cluster[0].http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "store_repaired").await;
        assert_eq!(count(&cluster[0].http).await, groups * GROUP);
        recovers(&mut cluster[0]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_node_survives_an_overwritten_or_truncated_store() {
    let damages: [fn(&Path); 2] = [
        |file| fs::File::options().write(true).open(file).unwrap().set_len(4_096).unwrap(),
        |file| {
            let garbage = vec![0xa5; files::size(file) as usize];
            std::io::Write::write_all(&mut fs::File::options().write(true).open(file).unwrap(), &garbage).unwrap();
        },
    ];
    for ((store, file), damage) in STORES.into_iter().flat_map(|store| damages.map(|damage| (store, damage))) {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        for group in 0..12 {
            put(&node.http, group).await.ok();
        }
        node.stop().await;
        node.restart().await;
        damage(&node.launch.data_dir.join("store").join(file));
        // Overwrites lead to a compaction, which reads the whole store.
        until("a repair", LIMIT, async || {
            put(&node.http, 0).await.ok();
            let alerts = node.http.cluster().await["alerts"].to_string();
            if alerts.contains("store_repaired") { Ok(()) } else { Err(format!("{store}: {alerts}")) }
        })
        .await;
        assert_eq!(count(&node.http).await, 12 * GROUP);
        recovers(node).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_node_writes_its_deleted_files_again() {
    for (store, file) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        let id = node.id().to_owned();
        let dir = node.launch.data_dir.clone();
        put(&node.http, 0).await.ok();
        for deleted in [dir.join("node.key"), files::newest_log(&dir).unwrap(), dir.join("store").join(file)] {
            fs::remove_file(&deleted).unwrap();
            eventually("the deleted file", async || deleted.exists(), |exists| *exists).await;
        }
        node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "store_repaired").await;
        node.kill();
        node.restart().await;
        assert_eq!(node.id(), id);
        assert_eq!(count(&node.http).await, GROUP);

        fs::remove_dir_all(&dir).unwrap();
        node.http.shows("/v1/cluster", |view| view["alerts"].to_string().contains("folkmoot export")).await;
        assert!(!dir.exists());
    }
}

/// Kills the node, and checks that it starts with these notes, and as the voter that it was.
async fn restarts_with(node: &mut Node, notes: &[&str]) {
    node.kill();
    node.restart().await;
    assert_eq!(Vec::from_iter(node.http.list("notes").await.into_iter().map(|(id, _)| id)), notes);
    node.http.post("/v1/locks/l", json!({ "holder": "ada", "lease_ms": 100, "wait_ms": 5_000 })).await.ok();
}

/// Writes a note, and returns what each file of the store has contained before.
async fn write_after_backup(node: &Node, id: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = files::below(&node.launch.data_dir.join("store"));
    let backup = Vec::from_iter(paths.into_iter().filter_map(|path| Some((path.clone(), fs::read(path).ok()?))));
    node.http.put(&format!("notes/{id}"), json!({})).await.ok();
    backup
}

#[tokio::test]
async fn a_write_after_the_truncation_of_the_log_saves_the_earlier_ones_too() {
    for (store, _) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        node.http.put("notes/a", json!({})).await.ok();
        fs::write(files::newest_log(&node.launch.data_dir).unwrap(), "").unwrap();
        node.http.put("notes/b", json!({})).await.ok();
        node.http.put("notes/c", json!({})).await.ok();
        restarts_with(node, &["a", "b", "c"]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_node_repairs_a_store_that_an_old_copy_has_overwritten() {
    for ((store, _), has_flushed) in STORES.into_iter().flat_map(|store| [(store, false), (store, true)]) {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        node.http.put("notes/a", json!({})).await.ok();
        let backup = write_after_backup(node, "b").await;
        if has_flushed {
            for group in 0..2 * (files::FLUSH_BYTES >> 20) as usize + 2 {
                put(&node.http, group).await.ok();
            }
        }
        backup.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
        node.http.shows("/v1/cluster", |view| view["alerts"].to_string().contains("store_repaired")).await;
        restarts_with(node, &["a", "b"]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_node_survives_the_loss_of_all_its_files_as_a_voter() {
    let losses: [fn(&Path); 2] = [|file| fs::remove_file(file).unwrap(), |file| fs::write(file, "").unwrap()];
    for ((store, _), lose) in STORES.into_iter().flat_map(|store| losses.map(|lose| (store, lose))) {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        let id = node.id().to_owned();
        let dir = node.launch.data_dir.clone();
        node.http.put("notes/a", json!({})).await.ok();
        files::below(&dir).iter().filter(|file| file.is_file()).for_each(|file| lose(file));
        node.http.shows("/v1/cluster", |view| view["alerts"].to_string().contains("store_repaired")).await;
        node.http.put("notes/b", json!({})).await.ok();
        assert!(fs::File::open(dir.join("lock")).unwrap().try_lock().is_err(), "the directory is still locked");
        assert!(files::size(&dir.join("cluster.id")) > 0);
        restarts_with(node, &["a", "b"]).await;
        assert_eq!(node.id(), id);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_node_finds_damage_in_its_store_and_repairs_it() {
    for (store, file) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        put(&node.http, 0).await.ok();
        node.stop().await;
        node.restart().await;
        let path = node.launch.data_dir.join("store").join(file);
        let damaged = fs::File::options().write(true).open(&path).unwrap();
        let garbage = vec![0xa5; files::size(&path) as usize / 2];
        damaged.write_all_at(&garbage, garbage.len() as u64 / 2).unwrap();
        until("a repair", LIMIT, async || {
            // The node would otherwise read its store only after a day.
            damaged.set_modified(SystemTime::now()).unwrap();
            let alerts = node.http.cluster().await["alerts"].to_string();
            if alerts.contains("store_repaired") { Ok(()) } else { Err(format!("{store}: {alerts}")) }
        })
        .await;
        node.kill();
        node.restart().await;
        assert_eq!(count(&node.http).await, GROUP);
    }
}

#[tokio::test]
#[ignore = "needs root and `mount`"]
async fn a_lock_fails_with_the_cause_if_its_voter_has_no_room_for_votes() {
    let mut cluster = Cluster::empty().await;
    let volume = volume(cluster.dir(), 100);
    cluster.launch(Launch::new(&volume.0, "full", "sled")).await;
    cluster.add("sled").await;
    cluster.all_joined().await;
    let token = cluster[1].cli(&["lock", "acquire", "before", "--lease", "10m"]).await;
    fill(&volume.0.join("ballast"));
    // These writes use up the space that the voter's log has reserved.
    put(&cluster[1].http, 0).await.ok();
    cluster[0].http.shows("/v1/voters", |voters| voters["refusing_writes"] == voters["voters"]).await;
    cluster[1].http.shows("/v1/voters", |voters| voters["refusing_writes"] == voters["voters"]).await;
    // This node still has the voter's promise for that lock.
    let failed = cluster[1].cli(&["lock", "renew", "before", "--token", token.ok().trim()]).await;
    assert!(failed.failed(7).contains("its disk is full"), "{}", failed.stderr);
    for node in &cluster.nodes {
        let failed = node.cli(&["lock", "acquire", "during"]).await;
        assert!(failed.failed(7).contains("its disk is full"), "{}", failed.stderr);
        assert!(node.cli(&["members", "ls", "--voters"]).await.ok().contains("refuses writes"));
    }
    fs::remove_file(volume.0.join("ballast")).unwrap();
    cluster[1].cli(&["lock", "acquire", "after", "--wait", "25s"]).await.ok();
    cluster[0].kill();
}

#[tokio::test]
async fn a_node_repairs_a_truncated_store_when_it_stops() {
    for (store, file) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        put(&node.http, 0).await.ok();
        node.stop().await;
        node.restart().await;
        fs::File::create(node.launch.data_dir.join("store").join(file)).unwrap();
        node.stop().await;
        node.restart().await;
        assert_eq!(count(&node.http).await, GROUP, "{store}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn kills_during_a_repair_lose_no_write_and_no_vote() {
    for (store, file) in STORES {
        let mut cluster = Cluster::start_on(&[store]).await;
        let node = &mut cluster[0];
        let dir = node.launch.data_dir.join("store");
        let mut groups = 0;
        for round in 0..4 {
            let lock = format!("/v1/locks/round-{round}");
            let grant = node.http.post(&lock, json!({ "holder": "test", "lease_ms": 600_000 })).await.ok();
            // The node takes a copy in the place of its file for damage, but a start can read it.
            fs::copy(dir.join(file), dir.join("other")).unwrap();
            let inode_of = |name: &str| fs::metadata(dir.join(name)).unwrap().ino();
            let damaged = inode_of("other");
            fs::rename(dir.join("other"), dir.join(file)).unwrap();
            // A small store can be rewritten during one request. Its file is then another one.
            while !dir.join("copy").exists() && inode_of(file) == damaged {
                put(&node.http, groups).await.ok();
                groups += 1;
                assert!(groups < 100, "{store}: no rewrite");
            }
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..300))).await;
            node.kill();
            node.restart().await;
            assert_eq!(count(&node.http).await, groups * GROUP);
            let held = node.http.get(&lock).await.ok();
            assert!(grant["token"].is_u64() && held["token"] == grant["token"], "{held} after {grant}");
            assert!(files::set_aside(&node.launch.data_dir).is_empty());
            node.stop().await;
            node.restart().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs root and `mount`"]
async fn a_node_that_has_filled_its_volume_takes_writes_after_it_deletes_half() {
    for ((store, _), mib) in STORES.into_iter().flat_map(|store| [(store, 90), (store, 130), (store, 260)]) {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(dir.path(), mib);
        let mut node = Launch::new(&volume.0, "n", store).start().await;
        let mut groups = 0;
        let refusal = loop {
            match put(&node.http, groups).await {
                reply if reply.status < 300 => groups += 1,
                reply => break reply.refused(507, "storage-full"),
            }
        };
        assert!(refusal.contains("delete documents"), "{store}, {mib} MiB: {refusal}");
        delete(&node.http, groups / 2..groups).await;
        assert_eq!(count(&node.http).await, groups / 2 * GROUP);
        recovers(&mut node).await;
    }
}

#[tokio::test]
#[ignore = "needs root and `mount`"]
async fn a_volume_that_a_peer_has_filled_recovers_when_the_peer_deletes() {
    for (store, _) in STORES {
        let mut cluster = Cluster::start_on(&["memory"]).await;
        let volume = volume(cluster.dir(), 90);
        let small = cluster.launch(Launch::new(&volume.0, "small", store).joining(cluster[0].address())).await;
        cluster.all_joined().await;
        for group in 0..70 {
            put(&cluster[0].http, group).await.ok();
        }
        let has = |groups: usize| move |view: &Value| view["collections"]["items"] == groups * GROUP;
        cluster[small].http.shows("/v1/cluster", has(70)).await;
        cluster[small].http.put("notes/after", json!({})).await.refused(507, "storage-full");
        delete(&cluster[0].http, 3..70).await;
        cluster[small].http.shows("/v1/cluster", has(3)).await;
        cluster[0].freeze();
        recovers(&mut cluster[small]).await;
    }
}

#[tokio::test]
#[ignore = "needs root and `mount`"]
async fn a_node_says_how_much_to_free_on_a_volume_that_another_program_has_filled() {
    for (store, _) in STORES {
        let dir = tempfile::tempdir().unwrap();
        let mut mib = 200;
        let volume = volume(dir.path(), mib);
        let mut node = Launch::new(&volume.0, "n", store).start().await;
        for group in 0..15 {
            put(&node.http, group).await.ok();
        }
        // The program also takes the space that the node frees by itself.
        let filling = Instant::now();
        let refusal = until("a refused write", LIMIT, async || {
            fill(&volume.0.join("ballast"));
            let reply = put(&node.http, 0).await;
            let is_refused = reply.status == 507 && filling.elapsed() > Duration::from_secs(5);
            if is_refused { Ok(reply.refused(507, "storage-full")) } else { Err(reply.status.to_string()) }
        });
        free_what_is_asked(&refusal.await, &volume, &mut mib);
        recovers(&mut node).await;
    }
}

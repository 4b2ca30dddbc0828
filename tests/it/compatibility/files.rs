//! Recorded data directories and checkpoints. Those of redb are encrypted, and those of sled are not.
//!
//! The node was killed at the end of the recording. So its last writes are only in the log and in the shipped changes.

use std::fs::{self, File};
use std::io::Write;
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use folkmoot_core::clock::NodeId;
use folkmoot_core::document::codec::decode_serde;
use folkmoot_core::engine::StoreLoader;
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::paxos::acceptor::RegisterRecord;
use folkmoot_core::engine::paxos::{DocumentRegister, Warning};
use folkmoot_core::engine::rows::persist::StoreTree;
use folkmoot_node::store::{self, LogWriter, StoreKind};
use serde_json::{Value, json};

use super::fixtures;
use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, files, run};

/// Lists of requests: a method, a path, a body, and the parts of the answer that matter. A media type may follow the
/// method after a space. A request for the collection `locked` is made under the last lock that its list has taken.
/// People write this file.
pub const REQUESTS: &str = "requests.json";

#[tokio::test]
async fn recorded_files_of_sled_have_the_right_values() {
    check("sled").await;
}

#[tokio::test]
async fn recorded_encrypted_files_of_redb_have_the_right_values() {
    check("redb").await;
}

/// No start has converted this store.
#[tokio::test]
async fn the_rescue_reads_the_layout_of_version_0_3() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir();
    let folder = Path::new(fixtures::ROOT).join("0.3");
    unpack(&folder, "sled", dir);
    // The history has all writes too, and would make up for pages that the rescue misses.
    fs::remove_dir_all(dir.join("ash/history")).unwrap();
    let [store, file] = ["ash/store", "rescued"].map(|name| dir.join(name).display().to_string());
    run(&["checkpoint", "rescue", &store, &file], LIMIT).await.ok();
    assert_eq!(fs::read_to_string(dir.join("ash/store/FORMAT")).unwrap(), "folkmoot-store 7 sled\n");
    let restored = launch(dir, "oak", "sled").with(format!("--restore={file}")).start().await;
    send(&restored, &folder, "expected everywhere").await;
}

/// A node does not vote from a copy of its directory, so it cannot open the gate by itself.
#[tokio::test]
async fn a_directory_of_version_0_2_gets_the_new_format_at_once_and_an_open_gate_from_an_admin() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir();
    let gate = async |node: &Node| node.http.get("/v1/cluster").await.ok()["gate"].clone();
    let mut node = of_version("0.2", dir).start().await;
    assert_eq!(gate(&node).await, json!({ "open": false, "waits_for": [] }));
    // Version 0.2 would ignore this policy, so it must refuse the store.
    let escalate = json!({ "to": "fallback", "after_ms": 1 });
    let policy = json!({ "rules": [{ "name": "r", "resolver": "vote", "fallback": ["max"], "escalate": escalate }] });
    node.http.ask("PUT", "/v1/policies/timeout", &[], policy).await.ok();
    assert_eq!(fs::read_to_string(dir.join("ash/store/FORMAT")).unwrap(), "folkmoot-store 9 sled\n");
    node.http.post("/v1/cluster/open-gate", json!({})).await.ok();
    assert_eq!(fs::read_to_string(dir.join("ash/store/FORMAT")).unwrap(), "folkmoot-store 10 sled\n");
    node.stop().await;
    let mut node = launch(dir, "ash", "sled").start().await;
    assert_eq!(gate(&node).await["open"], true);
    node.stop().await;
    let restored = launch(dir, "oak", "sled").with(format!("--restore={}/backups", dir.display())).start().await;
    assert_eq!(gate(&restored).await["open"], true);
}

/// A node of 0.4.0 decided `host` and `rack` of two documents, deleted both, and created them again. Then a node of
/// 0.3.0 joined, and took the old fields over: it read `machines/read` with a quorum, and decided the `host` of
/// `machines/moved`. The archive has the directory of the first node.
#[tokio::test]
async fn quorum_fields_that_version_0_3_has_adopted_keep_their_values() {
    let cluster = Cluster::empty().await;
    unpack(Path::new(fixtures::ROOT), "adopted-by-0.3", cluster.dir());
    let node = launch(cluster.dir(), "ash", "sled").start().await;
    let voters = node.http.get("/v1/voters").await.ok();
    node.http.post("/v1/voters/recover", json!({ "version": voters["version"] })).await.ok();
    node.http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    for (name, host) in [("machines/read", "ash"), ("machines/moved", "oak")] {
        let shows = async |rack: &str| {
            for query in ["", "?consistency=quorum"] {
                let document = node.http.get(&format!("/v1/docs/{name}{query}")).await.ok();
                assert_eq!(document["fields"], json!({ "cores": 4, "host": host, "rack": rack }), "{name}{query}");
            }
        };
        shows("r1").await;
        node.http.ask("PATCH", &format!("/v1/docs/{name}?durability=quorum"), &[], json!({ "rack": "r2" })).await.ok();
        shows("r2").await;
    }
}

/// Neither node can open the gate, because a node does not vote from a copy of its directory.
#[tokio::test]
async fn a_node_joins_one_that_has_skipped_a_version_while_the_gate_is_closed() {
    for version in ["0.2", "0.3"] {
        let cluster = Cluster::empty().await;
        let skipped = of_version(version, cluster.dir()).start().await;
        skipped.http.put("notes/new", json!({ "n": 1 })).await.ok();
        let invitation = skipped.cli(&["invite"]).await;
        let joined = launch(cluster.dir(), "oak", "sled").joining(invitation.ok().trim()).start().await;
        eventually("the document", async || joined.http.get("/v1/docs/notes/new").await.status, |it| *it == 200).await;
        assert_eq!(joined.http.cluster().await["gate"]["open"], false);
    }
}

/// A node discards the votes in a copy of its directory, so this test reads their rows itself.
#[test]
fn recorded_votes_name_the_holders_of_locks() {
    for folder in fixtures::all() {
        let dir = tempfile::tempdir().unwrap();
        unpack(&folder, "sled", dir.path());
        let data_dir = dir.path().join("ash");
        let mut loader = StoreLoader::default();
        let store = store::open(&data_dir, StoreKind::Sled, None).unwrap();
        for tree in StoreTree::LOADED {
            store
                .scan(tree, &mut |key, row| loader.load_row(tree, key, row).map(ControlFlow::Continue).unwrap())
                .unwrap();
        }
        let log = LogWriter::open(&data_dir, None).unwrap();
        let mut replay = loader.into_replay(Hooks::default()).unwrap();
        let cipher = log.dir().cipher();
        let durable = log.recover(replay.first_needed_file(), |first, bytes| {
            replay.apply_file_with(first, bytes, cipher).map(Ok).unwrap()
        });
        let rows = replay.finish(durable.unwrap()).unwrap().ballots;
        let read = |name: &str| {
            let (_, row) = rows.iter().find(|(key, _)| key.ends_with(name.as_bytes())).unwrap();
            let accepted = decode_serde::<RegisterRecord>(row).unwrap().accepted.unwrap();
            DocumentRegister::decode(Some(&accepted.value[..])).unwrap().lock
        };
        // From 0.4 on, a renewal stores the holder's writes, and a takeover notes that some may be missing.
        let has_handovers = !folder.ends_with("0.2") && !folder.ends_with("0.3");
        // From 0.5 on, a lock also names the node of its holder.
        let holder_nodes = usize::from(has_handovers && !folder.ends_with("0.4"));
        for (name, holder) in [("stored", "ada"), ("logged", "bob")] {
            let lock = read(name);
            let held = lock.held.unwrap();
            assert_eq!((lock.token, held.holder.as_str(), held.lease_ms), (1, holder, 86_400_000));
            assert_eq!(!lock.handover.writes.is_empty(), has_handovers, "{folder:?}: {name}");
            assert!(!lock.handover.is_incomplete, "{folder:?}: {name}");
            assert_eq!(lock.handover.holder_nodes.len(), holder_nodes, "{folder:?}: {name}");
        }
        assert!(!has_handovers || read("expired").handover.is_incomplete, "{folder:?}");
        // From 0.6 on, a lock names the writes that were confirmed under it.
        if holder_nodes > 0 && !folder.ends_with("0.5") {
            for name in ["stored-account", "logged-account"] {
                assert_eq!(read(name).confirmed.last.len(), 1, "{folder:?}: {name}");
            }
        }
    }
}

/// On a single node, a warning ends before it can be recorded. These are the bytes of docs/internals/formats.md.
#[test]
fn the_bytes_of_a_warning_of_missing_writes_stay() {
    let warning = Warning { nodes: [NodeId([5; 32])].into(), writes: [(7, 9)].into(), is_anywhere: false };
    let mut register = DocumentRegister::default();
    let unused = register.encode();
    register.lock.handover.is_incomplete = true;
    register.lock.handover.holder_nodes = vec![NodeId([3; 32])];
    register.lock.handover.warning = Some(Box::new(warning));
    let parts: [&[u8]; 8] = [
        &[1 + 4 + 8],
        &unused[1..], // as in every version
        b"\x02AQ",    // the text of an empty session token
        &[1],         // one node of the holder
        &[3; 32],
        &[1, 1], // a warning, with one node
        &[5; 32],
        &[1, 7, 9, 0], // one write, and no other suspects
    ];
    assert_eq!(register.encode(), parts.concat());
    assert_eq!(DocumentRegister::decode(Some(&parts.concat())), Ok(register));
}

/// Five starts of a node, whose clock was three days behind, added 1, 10, 100, 1,000 and 10,000 to three counters. The
/// second then set `reset` to 7, and removed `removed`. A sixth start with the right clock marked the first four as
/// ended, and folded their shares.
#[tokio::test]
async fn counters_with_the_folded_shares_of_ended_starts_keep_their_values() {
    let cluster = Cluster::empty().await;
    unpack(Path::new(fixtures::ROOT), "folded-by-0.5", cluster.dir());
    let node = launch(cluster.dir(), "ash", "sled").start().await;
    assert_eq!(node.http.fields("hits/all").await, json!({ "total": 11_111, "reset": 11_107, "removed": 11_100 }));
    node.http.ask("PATCH", "/v1/docs/hits/all", &[], json!({ "reset": 0, "removed": null })).await.ok();
    for field in ["total", "reset", "removed"] {
        node.http.incr("hits/all", field, 1).await.ok();
    }
    assert_eq!(node.http.fields("hits/all").await, json!({ "total": 11_112, "reset": 1, "removed": 1 }));
}

/// A node with the recorded directory of this version. Its gate is not open for any later one.
pub fn of_version(version: &str, dir: &Path) -> Launch {
    unpack(&Path::new(fixtures::ROOT).join(version), "sled", dir);
    launch(dir, "ash", "sled")
}

fn unpack(folder: &Path, store: &str, to: &Path) {
    let archive = File::open(folder.join(format!("{store}.tar.gz"))).unwrap();
    tar::Archive::new(GzDecoder::new(archive)).unpack(to).unwrap();
    // A node knows a copy by the inode of this file, which can be the recorded one by chance. Further bytes change the
    // disk's id too.
    for entry in fs::read_dir(to).unwrap() {
        if let Ok(mut watermark) = File::options().append(true).open(entry.unwrap().path().join("store/WATERMARK")) {
            watermark.write_all(b"unpacked").unwrap();
        }
    }
}

async fn check(store: &str) {
    for folder in fixtures::all() {
        let cluster = Cluster::empty().await;
        let dir = cluster.dir();
        unpack(&folder, store, dir);

        let mut node = launch(dir, "ash", store).start().await;
        assert_eq!(identity(&node).await, fs::read_to_string(dir.join("identity")).unwrap());
        // A node does not vote from a copy of its directory, until the operator allows it.
        let voters = node.http.get("/v1/voters").await.ok();
        node.http.post("/v1/voters/recover", json!({ "version": voters["version"] })).await.ok();
        send(&node, &folder, "expected everywhere").await;
        send(&node, &folder, "expected in the data directory").await;
        node.stop().await;
        assert!(files::set_aside(&node.launch.data_dir).is_empty());

        let restored = launch(dir, "oak", store).with(format!("--restore={}/backups", dir.display())).start().await;
        send(&restored, &folder, "expected everywhere").await;
    }
}

pub async fn record(folder: &Path, store: &str) {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir();
    let [key, backups] = ["key", "backups"].map(|name| dir.join(name).display().to_string());
    if store == "redb" {
        run(&["config", "new-key", &key], LIMIT).await.ok();
    }
    // A node that listens for other hosts creates a cluster key. It must not record the addresses of this host.
    let mut first = launch(dir, "ash", store).with("--advertise=127.0.0.1:7118");
    first.listen = first.listen.replace("127.0.0.1", "0.0.0.0");
    let mut node = first.clone().start().await;
    send(&node, folder, "before the checkpoint").await;
    node.stop().await;
    let mut node = first.with(format!("--checkpoint-to={backups}")).start().await;
    node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"].is_object()).await;
    send(&node, folder, "after the checkpoint").await;
    fs::write(dir.join("identity"), identity(&node).await).unwrap();
    let mut show = vec!["checkpoint", "show", &backups, "--json"];
    show.extend(["--encryption-key-file", &key].into_iter().filter(|_| store == "redb"));
    let written_ms = jiff::Timestamp::now().as_millisecond();
    let shipped_ms = async || {
        // Without a change, nothing is shipped.
        node.http.incr("recording/end", "n", 1).await.ok();
        run(&show, LIMIT).await.json()["at_ms"].as_i64().unwrap()
    };
    eventually("the shipped changes", shipped_ms, |at_ms| *at_ms > written_ms).await;
    node.kill();
    pack(dir, &folder.join(format!("{store}.tar.gz")));
}

fn launch(dir: &Path, name: &str, store: &str) -> Launch {
    // The recorded history must not expire.
    let launch = Launch::new(dir, name, store).with("--history-age=36500d");
    match dir.join("key").exists() {
        true => launch.with(format!("--encryption-key-file={}/key", dir.display())),
        false => launch,
    }
}

async fn identity(node: &Node) -> String {
    json!([node.id(), node.http.cluster().await["cluster_id"]]).to_string()
}

async fn send(node: &Node, folder: &Path, list: &str) {
    node.http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    node.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    let lists: Value = serde_json::from_slice(&fs::read(folder.join(REQUESTS)).unwrap()).unwrap();
    let requests: Vec<(String, String, Value, Value)> = serde_json::from_value(lists[list].clone()).unwrap();
    let mut mark = String::new();
    for (method, path, body, expected) in requests {
        let usual = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let (method, media) = method.split_once(' ').unwrap_or((&method, usual));
        let mut headers = vec![("content-type", media)];
        if path.starts_with("/v1/docs/locked/") {
            headers.push(("folkmoot-lock", &mark));
        }
        let answer = node.http.ask(method, &path, &headers, body).await.ok();
        if let Some(granted) = answer["mark"].as_str() {
            mark = granted.to_owned();
        }
        for (pointer, value) in expected.as_object().unwrap() {
            assert_eq!(answer.pointer(pointer), Some(value), "{folder:?}: {pointer} of {path}: {answer}");
        }
    }
}

/// The archive has no owners and no times.
fn pack(dir: &Path, to: &Path) {
    let mut paths = files::below(dir);
    paths.retain(|path| path.is_file() && !path.ends_with("ash.log") && !path.ends_with("lock"));
    paths.sort();
    for kind in ["log", "seg", "checkpoint", "changes"] {
        assert!(paths.iter().any(|path| path.extension().is_some_and(|it| it == kind)), "no {kind} in {paths:?}");
    }
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(to).unwrap(), Compression::best()));
    for path in paths {
        let mut header = tar::Header::new_gnu();
        header.set_size(files::size(&path));
        header.set_mode(path.metadata().unwrap().permissions().mode());
        archive.append_data(&mut header, path.strip_prefix(dir).unwrap(), File::open(&path).unwrap()).unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap();
}

//! Encryption at rest: no file shows the data, and a wrong key never looks like damage.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::harness::{Cluster, Ended, LIMIT, Launch, Node, eventually, files, run, run_with_input};

const USAGE: i32 = 2;
const DENIED: i32 = 6;
const INTEGRITY: i32 = 8;
const VARIABLE: &str = "FOLKMOOT_ENCRYPTION_KEY";

// The markers have no common parts, so compression leaves most of them as they are.
const ID: &str = "qZ7xK2mW9vB4";
const FIELD: &str = "hT5nR8cJ3yL6";
const VALUE: &str = "pD1gF0sXuE7a";
const LOCK: &str = "wM4bY6kVzN2r";
const NODE_KEY: &str = "folkmoot-node-key";
const CLUSTER_KEYS: &str = "folkmoot-cluster-keys";

/// Makes a key file. Returns its path.
async fn new_key(dir: &Path, name: &str) -> String {
    let file = dir.join(name).display().to_string();
    run(&["config", "new-key", &file], LIMIT).await.ok();
    file
}

fn flag(key: &str) -> String {
    format!("--encryption-key-file={key}")
}

async fn plant(node: &Node, round: u8) {
    node.http.put(&format!("notes/{ID}"), json!({ FIELD: format!("{VALUE}{round}") })).await.ok();
    node.http.post(&format!("/v1/locks/{LOCK}{round}"), json!({ "holder": "ash", "lease_ms": 60_000 })).await.ok();
}

async fn value(node: &Node, query: &str) -> serde_json::Value {
    node.http.fields(&format!("notes/{ID}{query}")).await[FIELD].take()
}

/// The contents of all files, except the file with the process id.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = files::below(dir).into_iter().filter(|file| file.is_file() && !file.ends_with("lock"));
    files.map(|file| (file.strip_prefix(dir).unwrap().to_owned(), fs::read(&file).unwrap())).collect()
}

/// The markers that can be read, each with the directory that has it. Half of a marker is enough, because the end of a
/// sector can split it, and compression can remove its first or last letters.
fn readable(data_dir: &Path) -> BTreeSet<(String, &'static str)> {
    let mut found = BTreeSet::new();
    for (file, bytes) in contents(data_dir) {
        let dir = file.parent().unwrap().display().to_string();
        let text = String::from_utf8_lossy(&bytes);
        let data = [ID, FIELD, VALUE, LOCK].into_iter().filter(|m| text.contains(&m[..6]) || text.contains(&m[6..]));
        let keys = [NODE_KEY, CLUSTER_KEYS].into_iter().filter(|marker| text.contains(marker));
        found.extend(data.chain(keys).map(|marker| (dir.clone(), marker)));
    }
    found
}

/// Leaves the markers in the store, the history, a checkpoint and the log. Returns a time between the two writes.
async fn fill_and_kill(node: &mut Node) -> String {
    plant(node, 1).await;
    let past = node.http.get("/v1/docs/none?at=now").await.ok()["coverage"]["at"].as_str().unwrap().to_owned();
    node.cli(&["checkpoint", "create"]).await.ok();
    node.stop().await;
    node.restart().await;
    plant(node, 2).await;
    node.kill();
    past
}

#[tokio::test]
async fn no_file_shows_the_data_and_a_killed_node_loses_nothing() {
    for store in ["sled", "redb"] {
        let cluster = Cluster::empty().await;
        let mut plain = Launch::new(cluster.dir(), "plain", store).start().await;
        fill_and_kill(&mut plain).await;
        let found = readable(&plain.launch.data_dir);
        for dir in ["store", "store/log", "history", "checkpoints"] {
            // Locks have no history.
            for marker in [ID, FIELD, VALUE].into_iter().chain((dir != "history").then_some(LOCK)) {
                assert!(found.contains(&(dir.to_owned(), marker)), "the search misses {marker} in {dir}: {found:?}");
            }
        }
        assert!([NODE_KEY, CLUSTER_KEYS].into_iter().all(|marker| found.contains(&(String::new(), marker))));

        let key = new_key(cluster.dir(), "key").await;
        let mut node = Launch::new(cluster.dir(), "encrypted", store).with(flag(&key)).start().await;
        let past = fill_and_kill(&mut node).await;
        assert_eq!(readable(&node.launch.data_dir), BTreeSet::new(), "{store}");
        node.restart().await;
        assert_eq!(value(&node, "").await, format!("{VALUE}2"));
        assert_eq!(value(&node, &format!("?at={past}")).await, format!("{VALUE}1"));
        let versions = node.http.get(&format!("/v1/history/notes/{ID}")).await.ok();
        assert_eq!(versions["items"].as_array().unwrap().len(), 2, "{versions}");
        assert_eq!(node.http.get(&format!("/v1/locks/{LOCK}2")).await.ok()["holder"], "ash");
    }
}

#[tokio::test]
async fn a_key_that_does_not_fit_changes_no_file() {
    let mut cluster = Cluster::start(1).await;
    let key = new_key(cluster.dir(), "key").await;
    let other = new_key(cluster.dir(), "other").await;
    // With peers, a node would set a damaged store aside.
    let keyless = cluster.next("sled");
    cluster.launch(keyless.clone().with(flag(&key))).await;
    cluster.agree().await;
    cluster[1].http.put("notes/a", json!({ "n": 1 })).await.ok();
    cluster[1].cli(&["checkpoint", "create"]).await.ok();
    cluster[1].stop().await;
    cluster[0].stop().await;
    let plain = cluster[0].launch.clone().joining(cluster[1].address());
    for (launch, reason) in [
        (keyless.clone(), "no key was given"),
        (keyless.with(flag(&other)), "encrypted with another key"),
        (plain.with(flag(&key)), "is not encrypted"),
    ] {
        let before = contents(&launch.data_dir);
        let ended = launch.refused().await;
        assert!(ended.failed(DENIED).contains(reason), "{ended:?}");
        assert!(contents(&launch.data_dir) == before, "{reason}: a file was changed");
    }
}

#[tokio::test]
async fn a_flipped_bit_is_found_and_unsent_writes_are_salvaged() {
    let mut cluster = Cluster::start(1).await;
    let key = new_key(cluster.dir(), "key").await;
    cluster.launch(cluster.next("redb").with(flag(&key))).await;
    cluster.agree().await;
    cluster[0].stop().await;
    cluster[1].http.put(&format!("notes/{ID}"), json!({ FIELD: VALUE })).await.ok();
    cluster[1].kill();
    let dir = cluster[1].launch.data_dir.clone();
    let file = files::newest_log(&dir).unwrap();
    let mut log = fs::read(&file).unwrap();
    let last = log.iter().rposition(|byte| *byte != 0).unwrap();
    log[last] ^= 4;
    fs::write(file, log).unwrap();
    let alone = Launch { join: Vec::new(), ..cluster[1].launch.clone() };
    assert!(alone.refused().await.failed(INTEGRITY).contains("flipped bit"));

    cluster.restart(0).await;
    cluster.restart(1).await;
    let read = async || cluster[0].http.get(&format!("/v1/docs/notes/{ID}")).await.json();
    eventually("the unsent write", read, |document| document["fields"][FIELD] == VALUE).await;
    cluster[1].stop().await;
    assert_eq!(files::set_aside(&dir).len(), 1);
    assert_eq!(readable(&dir), BTreeSet::new());
}

#[tokio::test]
async fn the_users_key_alone_restores_a_checkpoint() {
    let cluster = Cluster::empty().await;
    let key = new_key(cluster.dir(), "key").await;
    let other = new_key(cluster.dir(), "other").await;
    let [backups, copy] = ["backups", "copy"].map(|name| cluster.dir().join(name).display().to_string());
    let launch = Launch::new(cluster.dir(), "lost", "sled").with(flag(&key)).with(format!("--checkpoint-to={backups}"));
    let mut lost = launch.start().await;
    for round in [1, 2] {
        plant(&lost, round).await;
        lost.cli(&["checkpoint", "create"]).await.ok();
    }
    let id = lost.cli(&["checkpoint", "create"]).await.ok().trim().to_owned();
    assert!(lost.cli(&["checkpoint", "export", &id, &format!("{copy}.plain")]).await.stderr.contains("copy is not"));
    lost.kill();
    fs::remove_dir_all(&lost.launch.data_dir).unwrap();

    run(&["checkpoint", "export", &backups, &copy, &flag(&key)], LIMIT).await.ok();
    for (command, location) in [("verify", &backups), ("show", &backups), ("verify", &copy)] {
        assert!(run(&["checkpoint", command, location], LIMIT).await.failed(DENIED).contains("give its key"));
        assert!(run(&["checkpoint", command, location, &flag(&key)], LIMIT).await.ok().contains("encrypted"));
    }
    let mut damaged = fs::read(&copy).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(&copy, damaged).unwrap();
    run(&["checkpoint", "verify", &copy, &flag(&key)], LIMIT).await.failed(INTEGRITY);

    let launch = Launch::new(cluster.dir(), "new", "redb").with(format!("--restore={backups}"));
    assert!(launch.refused().await.failed(DENIED).contains("give its key"));
    assert!(launch.clone().with(flag(&other)).refused().await.failed(DENIED).contains("another key"));
    assert!(!launch.data_dir.exists());
    let mut restored = launch.with(flag(&key)).start().await;
    assert_eq!(value(&restored, "").await, format!("{VALUE}2"));
    restored.stop().await;
    assert_eq!(readable(&restored.launch.data_dir), BTreeSet::new());
}

#[tokio::test]
async fn a_node_keeps_its_data_and_its_checkpoints_after_a_change_of_the_key() {
    let cluster = Cluster::empty().await;
    let old = new_key(cluster.dir(), "old").await;
    let new = new_key(cluster.dir(), "new").await;
    let keyless = Launch::new(cluster.dir(), "node", "sled");
    let mut node = keyless.clone().with(flag(&old)).start().await;
    plant(&node, 1).await;
    let before = node.cli(&["checkpoint", "create"]).await.ok().trim().to_owned();
    let dir = format!("--data-dir={}", keyless.data_dir.display());
    let change = async || run(&["config", "change-key", &new, &dir, &flag(&old)], LIMIT).await;
    assert!(change().await.failed(DENIED).contains("in use"));
    let elsewhere = format!("{dir}-typo");
    assert!(
        run(&["config", "change-key", &new, &elsewhere, &flag(&old)], LIMIT).await.failed(DENIED).contains("no key")
    );
    node.stop().await;
    change().await.ok();
    assert!(node.launch.refused().await.failed(DENIED).contains("another key"));

    node.launch = keyless.with(flag(&new));
    node.restart().await;
    assert_eq!(value(&node, "").await, format!("{VALUE}1"));
    node.cli(&["checkpoint", "verify", &before]).await.ok();
    let after = node.cli(&["checkpoint", "create", "--json"]).await.json();
    let file = after["file"].as_str().unwrap();
    run(&["checkpoint", "verify", file, &flag(&new)], LIMIT).await.ok();
    run(&["checkpoint", "verify", file, &flag(&old)], LIMIT).await.failed(DENIED);
}

#[tokio::test]
async fn a_key_comes_from_a_file_a_variable_or_a_credential_and_is_never_shown() {
    let cluster = Cluster::empty().await;
    let file = new_key(cluster.dir(), "folkmoot.key").await;
    let key = fs::read_to_string(&file).unwrap().trim().to_owned();
    run(&["config", "new-key", &file], LIMIT).await.failed(USAGE);
    let keyless = Launch::new(cluster.dir(), "node", "redb");
    let with = |name, text: &str| Launch { variables: vec![(name, text.to_owned())], ..keyless.clone() };
    let credential = with("CREDENTIALS_DIRECTORY", cluster.dir().to_str().unwrap());
    let chmod = |mode| fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
    let hides_key = |ended: &Ended| assert!(!format!("{ended:?}").contains(&key[8..24]), "{ended:?}");

    chmod(0o444);
    assert!(credential.refused().await.failed(DENIED).contains("chmod 600"));
    chmod(0o440);
    for (launch, code, reason) in [
        (keyless.clone().with(flag(&file)), DENIED, "chmod 600"),
        // A join file may be a credential too. So the node reads this file, and refuses only its content.
        (credential.clone().with(format!("--join-file={file}")), USAGE, "not a join string"),
        (keyless.clone().with(flag(&key)), USAGE, "not the key"),
        (with(VARIABLE, &key[1..]), USAGE, "64 hex digits"),
        (with(VARIABLE, "correct horse battery staple"), USAGE, "not a passphrase"),
        (with(VARIABLE, ""), USAGE, "64 hex digits"),
        (with(VARIABLE, &key).with(flag(&file)), USAGE, "not both"),
        (Launch { data_dir: cluster.dir().into(), ..keyless.clone() }.with(flag(&file)), USAGE, "inside the data"),
    ] {
        let ended = launch.refused().await;
        assert!(ended.failed(code).contains(reason), "{ended:?}");
        hides_key(&ended);
    }
    let shown = run_with_input(&["config", "show", "--origin"], &[(VARIABLE, &key)], "", LIMIT).await;
    assert!(shown.ok().contains("encryption_key_file"));
    hides_key(&shown);

    let mut node = credential.start().await;
    node.stop().await;
    keyless.refused().await.failed(DENIED);
    node.launch = with(VARIABLE, &key);
    node.restart().await;
    node.logs("are encrypted").await;
    assert!(!node.stderr().contains(&key[8..24]));
}

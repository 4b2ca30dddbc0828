//! This version meets real nodes of the previous one. `just deep compatibility` builds that version, and names it in
//! `FOLKMOOT_PREVIOUS`. `FOLKMOOT_OUTDATED` names the version before it, which is refused.
//!
//! This file tests who may join whom. [`rolling`], [`tasks`], [`vms`] and [`capacity`] upgrade a working cluster
//! host by host, and [`directories`] skips a version.

mod capacity;
mod directories;
mod rolling;
mod tasks;
mod vms;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use super::files;
use crate::harness::{Cluster, Http, Launch, Node, Reaped, eventually, program_at, program_path};

const PROGRESS_LIMIT: Duration = Duration::from_secs(90);

/// Starts a command of the host's present version. It keeps running while its node is upgraded. It runs in `dir`, and
/// appends its messages to the file `log` there.
fn command(node: &Node, dir: &Path, log: &str, words: &str, script: &str) -> Reaped {
    let log = fs::File::options().create(true).append(true).open(dir.join(log)).unwrap();
    let mut command = program_at(&node.launch.program);
    command.args(words.split(' ')).args(["--api", &node.http.base, "--", "sh", "-c", script]).current_dir(dir);
    Reaped(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
}

fn lines(dir: &Path, file: &str) -> Vec<String> {
    fs::read_to_string(dir.join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
}

async fn restart_with(cluster: &mut Cluster, host: usize, program: PathBuf) {
    cluster[host].stop().await;
    cluster[host].launch.program = program;
    cluster.restart(host).await;
    cluster[host].http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
}

fn previous(launch: Launch) -> Launch {
    Launch { program: PathBuf::from(std::env::var_os("FOLKMOOT_PREVIOUS").expect("set FOLKMOOT_PREVIOUS")), ..launch }
}

fn outdated(launch: Launch) -> Launch {
    Launch { program: PathBuf::from(std::env::var_os("FOLKMOOT_OUTDATED").expect("set FOLKMOOT_OUTDATED")), ..launch }
}

async fn joining(member: &Node, dir: &Path, name: &str) -> Launch {
    Launch::new(dir, name, "sled").joining(member.cli(&["invite"]).await.ok().trim())
}

/// Two hosts that began with the previous version. The first is upgraded, and is the only voter.
async fn upgraded_beside_previous() -> Cluster {
    let mut cluster = Cluster::empty().await;
    for _ in 0..2 {
        cluster.launch(previous(cluster.next("sled"))).await;
    }
    cluster.agree().await;
    restart_with(&mut cluster, 0, program_path()).await;
    cluster.agree().await;
    cluster
}

/// Three voters of the version before the previous one.
async fn outdated_cluster() -> Cluster {
    let mut cluster = Cluster::empty().await;
    for _ in 0..3 {
        cluster.launch(outdated(cluster.next("sled"))).await;
    }
    cluster.voters(3).await;
    cluster
}

/// Starts a stopped host with this version.
async fn start_upgraded(cluster: &mut Cluster, host: usize) {
    cluster[host].launch.program = program_path();
    cluster.restart(host).await;
}

/// `host` is `this` or `that`.
async fn is_told_to_upgrade(node: &Node, host: &str) {
    let advice = format!("upgrade Folkmoot on {host} host");
    node.http.shows("/v1/cluster", |view| view["incompatible"].to_string().contains(&advice)).await;
}

/// Waits until each node has a write of the other.
async fn exchange_writes(one: &Node, other: &Node) {
    for (from, to) in [(one, other), (other, one)] {
        let name = format!("greetings/{}", from.launch.name);
        from.http.put(&name, json!({ "n": 1 })).await.ok();
        eventually(&name, async || to.http.get(&format!("/v1/docs/{name}")).await.status, |it| *it == 200).await;
    }
}

#[tokio::test]
#[ignore = "needs the two previous versions: run `just deep compatibility`"]
async fn the_previous_version_is_refused_until_its_gate_is_open() {
    let mut cluster = outdated_cluster().await;
    let middle = previous(cluster[0].launch.clone()).program;
    restart_with(&mut cluster, 0, middle.clone()).await;
    cluster[1].stop().await;
    start_upgraded(&mut cluster, 1).await;
    let advice = "`folkmoot members open-gate --yes`";
    cluster[1].http.shows("/v1/cluster", |view| view["incompatible"].to_string().contains(advice)).await;
    let refused = cluster.next("sled").refused().await;
    assert!(refused.failed(6).contains(advice));
    // The host that was upgraded too early does not disturb the others.
    cluster[1].http.put("notes/early", json!({ "n": 1 })).await.ok();
    exchange_writes(&cluster[0], &cluster[2]).await;
    assert_eq!(cluster[0].http.get("/v1/docs/notes/early").await.status, 404);

    restart_with(&mut cluster, 2, middle).await;
    cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
    cluster[1].http.shows("/v1/cluster", |view| view["incompatible"] == json!([])).await;
    cluster.agree().await;
    assert_eq!(cluster[2].http.fields("notes/early").await, json!({ "n": 1 }));
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_joins_only_while_the_gate_is_closed() {
    let cluster = Cluster::start(1).await;
    let refused = previous(cluster.next("sled")).refused().await;
    assert!(refused.failed(6).contains("upgrade Folkmoot on this host"));
    is_told_to_upgrade(&cluster[0], "that").await;

    let upgraded = files::of_version("0.5", cluster.dir()).start().await;
    let joined = previous(joining(&upgraded, cluster.dir(), "oak").await).start().await;
    joined.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    exchange_writes(&joined, &upgraded).await;
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn an_open_gate_cuts_the_previous_version_off_until_it_is_upgraded() {
    let mut cluster = upgraded_beside_previous().await;
    cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
    cluster[0].http.put("notes/new", json!({ "n": 1 })).await.ok();
    is_told_to_upgrade(&cluster[0], "that").await;
    is_told_to_upgrade(&cluster[1], "this").await;
    assert_eq!(cluster[1].http.get("/v1/docs/notes/new").await.status, 404);
    cluster[1].http.put("notes/old", json!({ "n": 2 })).await.ok();

    restart_with(&mut cluster, 1, program_path()).await;
    cluster.agree().await;
    assert_eq!(cluster[0].http.fields("notes/old").await, json!({ "n": 2 }));
    assert_eq!(cluster[1].http.fields("notes/new").await, json!({ "n": 1 }));
    cluster[1].stop().await;
    let refused = previous(cluster[1].launch.clone()).refused().await;
    assert!(refused.failed(6).contains("has the format 10"));
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_reads_all_edits_while_the_gate_is_closed() {
    let mut cluster = upgraded_beside_previous().await;
    let new = cluster[0].http.clone();
    let types = [("body", "text"), ("spec", "json"), ("top", "max"), ("host", "quorum")];
    let schema = json!({ "fields": Value::from_iter(types.map(|(name, kind)| (name, json!({ "type": kind })))) });
    new.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
    let first = json!({ "body": "one", "spec": { "a": 1 }, "top": 1, "tags": ["x", "y"], "n": 1, "labels": {} });
    new.put("notes/1", first).await.ok();
    let large = "x".repeat(900_000);
    let merge = async |http: &Http, path: &str, patch: Value| {
        http.ask("PATCH", &format!("/v1/docs/{path}"), &[], patch).await.ok();
    };
    merge(&new, "notes/1", json!({ "body": "one two", "spec": { "b": 2 }, "top": 5, "labels": { "k": "v" } })).await;
    merge(&new, "notes/1", json!({ "large": large })).await;
    merge(&new, "notes/1", json!({ "env": { "db": { "host": "a", "port": 1 } } })).await;
    merge(&new, "notes/1", json!({ "env": { "db": { "port": 2 } } })).await;
    merge(&new, "notes/1?durability=quorum", json!({ "host": "ash" })).await;
    let edits = json!([
        { "field": "tags", "remove": "x" }, { "field": "tags", "add": "z" },
        { "field": "n", "incr": 4 }, { "field": "n", "set": 10 }, { "field": "n", "incr": 2 },
    ]);
    new.ops("notes/1", edits).await.ok();
    let mut expected = json!({
        "body": "one two", "spec": { "a": 1, "b": 2 }, "top": 5, "tags": ["y", "z"], "n": 12, "labels": { "k": "v" },
        "large": large, "host": "ash", "env": { "db": { "host": "a", "port": 2 } },
    });
    let lock = async |node: &Node| node.cli(&["lock", "run", "job", "--", "true"]).await;
    lock(&cluster[0]).await.ok();

    cluster.agree().await;
    let old = cluster[1].http.clone();
    let mut read = old.get("/v1/docs/notes/1?consistency=quorum").await.ok()["fields"].take();
    assert!(read == expected, "{:?}", read.as_object().map(|fields| Vec::from_iter(fields.keys())));
    lock(&cluster[1]).await.ok();
    read["seen"] = json!(true);
    expected["seen"] = json!(true);
    old.put("notes/1", read).await.ok();
    cluster.agree().await;
    assert!(new.fields("notes/1").await == expected);

    // The gate is closed, so the upgraded host can go back.
    let older = cluster[1].launch.program.clone();
    restart_with(&mut cluster, 0, older).await;
    assert!(cluster[0].http.fields("notes/1").await == expected);
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn a_lock_protects_writes_once_the_gate_is_open() {
    let mut cluster = upgraded_beside_previous().await;
    // The command of this version, at a node of either version.
    let deposit = async |node: &Node| {
        let incr = format!("'{}' incr accounts/ada cents --api {}", program_path().display(), node.http.base);
        node.cli(&["lock", "run", "ledger", "--wait", "60s", "--", "sh", "-c", &incr]).await.ok();
    };
    let mark = async |node: &Node, lock: &str| {
        let request = json!({ "holder": "ada", "lease_ms": 60_000 });
        node.http.post(&format!("/v1/locks/{lock}"), request).await.ok()["mark"].take()
    };
    for host in [0, 1, 0] {
        deposit(&cluster[host]).await;
    }
    assert_eq!(mark(&cluster[0], "before").await, Value::Null);

    restart_with(&mut cluster, 1, program_path()).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
        deposit(node).await;
    }
    assert!(mark(&cluster[1], "after").await.is_string());
    assert_eq!(cluster[1].http.fields("accounts/ada").await, json!({ "cents": 5 }));
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_never_hands_out_a_blocked_task() {
    let cluster = upgraded_beside_previous().await;
    cluster[0].http.post("/v1/tasks/a", json!({ "queue": "other" })).await.ok();
    cluster[0].http.post("/v1/tasks/b", json!({ "queue": "q", "after": ["a"] })).await.ok();
    cluster.agree().await;
    let old = &cluster[1].http;
    let claim = json!({ "worker": "w", "lease_ms": 60_000 });
    let next = async |queue: &str| old.post(&format!("/v1/queues/{queue}/claim"), claim.clone()).await;
    eventually("a claim of the free task", async || next("other").await.json(), |it| it["task"]["id"] == "a").await;
    assert_eq!(next("q").await.ok()["task"], Value::Null);
    old.post("/v1/tasks/b/claim", claim.clone()).await.refused(409, "wrong-state");
}

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn an_outdated_version_cannot_join_and_is_told_to_upgrade() {
    let cluster = Cluster::start(1).await;
    let refused = outdated(cluster.next("sled")).refused().await;
    assert!(refused.failed(6).contains("upgrade Folkmoot on this host"));
    is_told_to_upgrade(&cluster[0], "that").await;
}

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn an_outdated_cluster_works_again_once_all_hosts_are_upgraded() {
    let mut cluster = outdated_cluster().await;
    cluster[0].http.put("notes/old", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    for host in 0..3 {
        cluster[host].stop().await;
        start_upgraded(&mut cluster, host).await;
        if host == 0 {
            is_told_to_upgrade(&cluster[1], "this").await;
            cluster[1].http.put("notes/meanwhile", json!({ "n": 2 })).await.ok();
        }
    }
    cluster.agree().await;
    cluster[0].http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    assert_eq!(cluster[0].http.fields("notes/old").await, json!({ "n": 1 }));
    assert_eq!(cluster[0].http.fields("notes/meanwhile").await, json!({ "n": 2 }));

    cluster[0].stop().await;
    let refused = outdated(cluster[0].launch.clone()).refused().await;
    assert!(refused.failed(6).contains("has the format 10"));
}

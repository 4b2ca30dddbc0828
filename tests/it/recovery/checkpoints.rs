//! Checkpoints: the schedule, retention, damaged files, crashes, and the restore of a lost cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};

use super::s3::S3;
use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, files, run, run_with_input, until};

/// The id and the file of a new checkpoint.
async fn create(node: &Node, full: bool) -> [String; 2] {
    let view = node.http.post("/v1/checkpoints", json!({ "full": full })).await.ok();
    ["id", "file"].map(|key| view[key].as_str().unwrap().to_owned())
}

async fn ids(node: &Node) -> Vec<String> {
    let page = node.http.get("/v1/checkpoints").await.ok();
    page["items"].as_array().unwrap().iter().map(|view| view["id"].as_str().unwrap().to_owned()).collect()
}

fn damage(file: &str) {
    let mut bytes = fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
}

fn restoring(cluster: &Cluster, name: &str, from: &str) -> Launch {
    Launch::new(cluster.dir(), name, "sled").with(format!("--restore={from}"))
}

#[tokio::test]
#[ignore = "slow"]
async fn nodes_and_successive_clusters_share_a_destination() {
    let mut cluster = Cluster::empty().await;
    let shared = format!("{}/shared", cluster.dir().display());
    let flags = [
        &format!("--checkpoint-to={shared}"),
        "--checkpoint-every=off",
        "--keep-last=1",
        "--keep-hourly=0",
        "--keep-daily=0",
    ];
    let sharing = |launch| flags.into_iter().fold(launch, Launch::with);
    for _ in 0..3 {
        cluster.launch(sharing(cluster.next("sled"))).await;
    }
    cluster.voters(3).await;
    let [other, _] = create(&cluster[1], false).await;
    let [oldest, _] = create(&cluster[0], false).await;
    let [full, _] = create(&cluster[0], true).await;
    cluster.nodes[2].kill();
    cluster[1].http.put("notes/a", json!({ "n": 1 })).await.ok();
    let last = cluster[0].cli(&["checkpoint", "create", "--json", "--wait=2s"]).await.json();
    assert_eq!((&last["missing"], &last["parent"]), (&json!(["node-2"]), &json!(full)));
    assert_eq!(json!(ids(&cluster[1]).await), json!([last["id"], full, oldest, other]));
    cluster.nodes[..2].iter_mut().for_each(Node::kill);

    cluster.restart(2).await;
    cluster[2].http.post("/v1/checkpoints", json!({ "wait_ms": 0 })).await.refused(503, "not-ready");
    cluster.nodes[2].kill();

    let listed = run(&["checkpoint", "ls", &shared], LIMIT).await;
    // The note may wrap.
    assert!(listed.rows().replace('\n', " ").contains("may lack writes of node-2"), "{listed:?}");
    assert_eq!(run(&["checkpoint", "show", &shared, "--json"], LIMIT).await.json(), last);
    // The steps of the manual: restore one host, stop it, and start all hosts with their usual settings.
    let mut first = restoring(&cluster, "first", &shared).start().await;
    first.stop().await;
    let second = Launch::new(cluster.dir(), "second", "sled").joining(first.address());
    first.launch = sharing(first.launch.clone()).joining(&second.listen);
    first.restart().await;
    let second = second.start().await;
    eventually("the restored document", async || second.http.get("/v1/docs/notes/a").await.status, |s| *s == 200).await;

    let [id, file] = create(&first, false).await;
    assert_eq!(json!(ids(&first).await), json!([id, last["id"], full, oldest, other]));
    let unclear = restoring(&cluster, "third", &shared).refused().await;
    assert!(unclear.failed(2).contains(&file) && unclear.stderr.contains(last["file"].as_str().unwrap()));

    // The first node still has --restore among its flags, and needs no checkpoint to start.
    first.kill();
    fs::remove_dir_all(&shared).unwrap();
    first.restart().await;
    assert_eq!(first.http.fields("notes/a").await, json!({ "n": 1 }));
}

#[tokio::test]
async fn the_schedule_reports_failures_and_a_restarted_node_knows_its_last_checkpoint() {
    let mut cluster = Cluster::empty().await;
    let place = cluster.dir().join("place");
    fs::write(&place, "not a directory").unwrap();
    let launch = cluster.next("sled").with(format!("--checkpoint-to={}", place.display()));
    cluster.launch(launch.with("--checkpoint-every=1s")).await;
    let node = &mut cluster.nodes[0];
    node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "checkpoint_failed").await;
    assert!(node.http.metric("folkmoot_checkpoint_failures_total").await >= 1.0);
    fs::remove_file(place).unwrap();
    node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"].is_object()).await;
    node.http.put("notes/a", json!({})).await.ok();
    node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"]["parent"].is_string()).await;
    node.http.shows("/v1/cluster", |view| view["alerts"] == json!([])).await;
    node.kill();
    node.launch.more.pop();
    node.launch.more.push("--checkpoint-every=off".to_owned());
    node.restart().await;
    let newest = ids(node).await.remove(0);
    node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"]["id"] == newest).await;
    assert!(node.cli(&["status"]).await.ok().contains(" s ago, in "));
    assert!(node.http.metric("folkmoot_checkpoint_age_seconds").await > 0.0);
    assert_eq!(node.http.post("/v1/checkpoints", json!({})).await.ok()["parent"], Value::Null);
}

#[tokio::test]
async fn a_damaged_checkpoint_is_an_error_that_names_an_intact_one() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let [_, intact] = create(node, false).await;
    let [_, middle] = create(node, false).await;
    let [newest, _] = create(node, false).await;
    damage(&middle);
    node.cli(&["checkpoint", "verify", &newest]).await.failed(8);
    let dir = Path::new(&intact).parent().unwrap().to_str().unwrap();
    let launch = restoring(&cluster, "new", dir);
    assert!(launch.refused().await.failed(8).contains(&intact));
    assert!(!launch.data_dir.exists());
    let next = node.http.post("/v1/checkpoints", json!({})).await.ok();
    assert_eq!(next["parent"], Value::Null, "the node does not continue a broken chain");
    fs::write(next["file"].as_str().unwrap(), "").unwrap();
    assert!(run(&["checkpoint", "verify", dir], LIMIT).await.failed(8).contains(&intact));
}

#[tokio::test]
async fn forget_keeps_chains_whole_and_one_checkpoint_intact() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let forget = async |args: &[&str]| node.cli(&[&["checkpoint", "rm"], args].concat()).await;
    let [full, _] = create(node, false).await;
    let [child, _] = create(node, false).await;
    assert!(forget(&[&full]).await.failed(5).contains(&child));
    forget(&[&full, &child]).await.failed(5);
    forget(&["../node.key"]).await.failed(4);
    forget(&[]).await.failed(2);
    damage(&create(node, true).await[1]);
    forget(&["--manual", "--keep-last=1"]).await.failed(5);
    let [last, _] = create(node, true).await;
    assert_eq!(forget(&["--keep-last=0"]).await.ok(), "", "a rule spares the manual checkpoints");
    assert_eq!(forget(&["--manual", "--keep-last=0", "--dry-run"]).await.ok().lines().count(), 3);
    assert_eq!(ids(node).await.len(), 4);
    forget(&["--manual", "--keep-last=0"]).await.ok();
    assert_eq!(ids(node).await, [last]);
}

#[tokio::test]
async fn the_checkpoints_of_another_node_are_deleted_only_with_force() {
    let mut cluster = Cluster::empty().await;
    let shared = format!("--checkpoint-to={}/shared", cluster.dir().display());
    for _ in 0..2 {
        cluster.launch(cluster.next("sled").with(&shared).with("--checkpoint-every=off")).await;
    }
    cluster.all_joined().await;
    cluster.agree().await;
    let mut all = Vec::new();
    for node in [0, 1, 0, 1] {
        all.insert(0, create(&cluster[node], true).await[0].clone());
    }
    let node = &cluster[0];
    let rule = ["checkpoint", "rm", "--manual", "--keep-last=1"];
    for args in [&rule[..], &["checkpoint", "rm", &all[2]]] {
        let refused = node.cli(args).await;
        assert!(refused.failed(2).contains("node-1") && refused.stderr.contains("--force"), "{refused:?}");
    }
    node.http.post("/v1/checkpoints/forget", json!({ "ids": [all[2]] })).await.refused(409, "needs-force");
    assert_eq!(node.cli(&[&rule[..], &["--dry-run"]].concat()).await.ok().lines().count(), 2);
    assert_eq!(ids(node).await, all);
    node.cli(&[&rule[..], &["--force"]].concat()).await.ok();
    assert_eq!(ids(node).await, all[..2]);
}

#[tokio::test]
async fn an_export_needs_no_other_file_and_a_diff_lists_only_changes() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for name in ["notes/changed", "notes/gone", "notes/same"] {
        node.http.put(name, json!({ "n": 1 })).await.ok();
    }
    let [before, file] = create(node, false).await;
    node.http.delete("notes/gone").await.ok();
    for name in ["notes/changed", "notes/new", "other/new"] {
        node.http.put(name, json!({ "n": 2 })).await.ok();
    }
    let [after, _] = create(node, false).await;
    let export = format!("{}/export", cluster.dir().display());
    node.cli(&["checkpoint", "export", &after, &export]).await.ok();
    node.cli(&["checkpoint", "export", &before, &export]).await.failed(1);
    assert_eq!([&file, &export].map(|file| fs::metadata(file).unwrap().permissions().mode() & 0o777), [0o600; 2]);
    let diff = node.cli(&["checkpoint", "diff", &before, &export, "notes/", "--json"]).await;
    let names = diff.ok().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["document"].clone());
    assert_eq!(names.collect::<Vec<_>>(), ["notes/changed", "notes/gone", "notes/new"]);
    let restored = restoring(&cluster, "new", &export).start().await;
    assert_eq!(restored.http.list("notes").await, node.http.list("notes").await);
    restored.http.delete("notes/same").await.ok();
    let history = restored.cli(&["history", "notes/same"]).await;
    assert!(history.ok().contains("n: 1 -> (none)"), "the history begins with the restored state: {history:?}");
}

#[tokio::test]
async fn kill_9_while_a_checkpoint_is_written_leaves_the_earlier_ones_usable() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    for n in 0..32 {
        node.http.put(&format!("notes/{n}"), json!({ "text": "x".repeat(60_000) })).await.ok();
    }
    create(node, true).await;
    let dir = node.launch.data_dir.join("checkpoints");
    let has_partial = || files::below(&dir).iter().any(|file| file.extension().unwrap() == "partial");
    // The node may finish the file just before the signal arrives.
    for attempt in 0.. {
        assert!(attempt < 50, "no kill happened during a write");
        tokio::select! {
            _ = create(node, true) => continue,
            () = async { while !has_partial() { tokio::task::yield_now().await } } => {}
        }
        node.kill();
        let was_writing = has_partial();
        let mut newest = run(&["checkpoint", "verify", dir.to_str().unwrap(), "--json"], LIMIT).await.json();
        // The API has the time only as a number.
        newest["at"] = newest.as_object_mut().unwrap().remove("at_ms").unwrap();
        assert!(newest["file"].as_str().unwrap().ends_with(".checkpoint") && newest["documents"].as_u64() >= Some(32));
        node.restart().await;
        node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"] == newest).await;
        assert!(!has_partial(), "the node deletes the unfinished file");
        if was_writing {
            break;
        }
    }
    create(node, false).await;
}

#[cfg(not(feature = "s3"))]
#[tokio::test]
async fn a_build_without_s3_says_so() {
    let cluster = Cluster::empty().await;
    for flag in ["--checkpoint-to=s3://bucket/a", "--restore=s3://bucket/a"] {
        assert!(cluster.next("sled").with(flag).refused().await.failed(2).contains("--features production"));
    }
}

#[tokio::test]
#[ignore = "needs the feature s3, and `moto_server`"]
async fn a_lost_cluster_is_restored_from_s3() {
    let cluster = Cluster::empty().await;
    let server = S3::start().await;
    let s3 = &server.http;
    let variables = server.variables();
    let with_s3 = |launch| server.give_to(launch);
    let flags = [
        "--checkpoint-to=s3://backups/a/b",
        "--checkpoint-every=off",
        "--keep-last=1",
        "--keep-hourly=0",
        "--keep-daily=0",
    ];
    let mut node = flags.into_iter().fold(with_s3(cluster.next("sled")), Launch::with).start().await;
    let [first, _] = create(&node, true).await;
    let [full, full_url] = create(&node, true).await;
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let [last, last_url] = create(&node, false).await;
    node.cli(&["checkpoint", "rm", &first]).await.ok();
    assert_eq!(ids(&node).await, [last, full]);
    node.http.get("/v1/checkpoints/cp-1-a").await.refused(404, "not-found");
    node.kill();

    let restored = with_s3(restoring(&cluster, "new", "s3://backups/a/b")).start().await;
    assert_eq!(restored.http.fields("notes/a").await, json!({ "n": 1 }));
    assert_eq!(s3.send("PUT", "/backups/a/b/cp-9999999999999-a.checkpoint", &[], "").await.unwrap().status, 200);
    let verify = async |url: &str| run_with_input(&["checkpoint", "verify", url], &variables, "", LIMIT).await;
    assert!(verify("s3://backups/a/b/").await.failed(8).contains(&last_url));
    verify(&full_url).await.ok();
}

#[tokio::test]
async fn a_node_stops_while_its_destination_hangs() {
    use rustix::fs::{Mode, OFlags};
    let mut cluster = Cluster::start_on(&["sled"]).await;
    let [_, file] = create(&cluster[0], true).await;
    cluster[0].stop().await;
    // A read of an empty pipe blocks, like a read from a file server that is away.
    fs::remove_file(&file).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&file).status().unwrap().success());
    cluster.restart(0).await;
    let open = async || rustix::fs::open(&file, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    let _pipe = until("the node reads the pipe", LIMIT, async || open().await.map_err(|error| error.to_string())).await;
    cluster[0].stop().await;
}

#[tokio::test]
async fn a_chain_with_a_torn_file_is_not_continued() {
    let cluster = Cluster::start(1).await;
    let [_, full] = create(&cluster[0], false).await;
    create(&cluster[0], false).await;
    fs::write(&full, &fs::read(&full).unwrap()[..300]).unwrap();
    assert_eq!(cluster[0].http.post("/v1/checkpoints", json!({})).await.ok()["parent"], Value::Null);
}

//! The changes between checkpoints reach the destination, and a restore takes them.
//!
//! `FOLKMOOT_LOSSES=20` runs the total losses at their full size. They print how much was lost.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::disaster::setting;
use super::s3::S3;
use crate::harness::{Cluster, Http, LIMIT, Launch, Node, eventually, files, run};

fn shipping(launch: Launch, to: &Path) -> Launch {
    launch.with(format!("--checkpoint-to={}", to.display()))
}

fn restoring(cluster: &Cluster, name: &str, from: &Path) -> Launch {
    Launch::new(cluster.dir(), name, "sled").with(format!("--restore={}", from.display()))
}

/// The files of changes, the oldest first.
fn changes(dir: &Path) -> Vec<PathBuf> {
    let mut all = if dir.is_dir() { files::below(dir) } else { Vec::new() };
    all.retain(|file| file.extension().unwrap() == "changes");
    all.sort();
    all
}

/// Writes a document, and waits until the destination has a later state. Returns the description of that state.
async fn put_and_ship(node: &Node, dir: &Path, name: &str) -> Value {
    node.http.put(name, json!({ "n": 1 })).await.ok();
    let documents = node.http.cluster().await["documents"].as_u64();
    let last = RefCell::new(Value::Null);
    let show = async || {
        let shown = run(&["checkpoint", "show", dir.to_str().unwrap(), "--json"], LIMIT).await;
        last.replace(serde_json::from_str(&shown.stdout).unwrap_or_default());
        (last.borrow()["documents"].as_u64(), shown)
    };
    eventually("the shipped write", show, |(shipped, _)| *shipped >= documents).await;
    last.take()
}

async fn shipper(node: &Node) -> Value {
    node.http.cluster().await["checkpoints"]["shipper"].clone()
}

/// Batch number n creates an entry, deletes an older one, and writes n into two accounts.
async fn write_batches(http: Http, writer: usize, acknowledged: &RefCell<Vec<Instant>>) {
    for n in 1u64.. {
        let collection = format!("w{writer}");
        let put = |id: String| json!({ "op": "put", "collection": collection, "id": id, "fields": { "n": n } });
        let mut writes = vec![put("a".into()), put(format!("e{n:09}")), put("z".into())];
        writes.extend(
            (n > 5).then(|| json!({ "op": "delete", "collection": collection, "id": format!("e{:09}", n - 5) })),
        );
        http.post("/v1/batch", json!({ "writes": writes })).await.ok();
        acknowledged.borrow_mut().push(Instant::now());
    }
}

/// Checks that the documents are those after a whole number of batches, and returns this number.
async fn restored_batches(http: &Http, writer: usize) -> usize {
    let documents = http.list(&format!("w{writer}")).await;
    let n = documents.first().map_or(0, |(_, fields)| fields["n"].as_u64().unwrap());
    let entries = (n.saturating_sub(5) + 1..=n).map(|n| (format!("e{n:09}"), n));
    let expected = [("a".to_owned(), n)].into_iter().chain(entries).chain([("z".to_owned(), n)]);
    assert_eq!(documents, Vec::from_iter(expected.map(|(id, n)| (id, json!({ "n": n })))));
    n as usize
}

/// Returns the age of the oldest lost write, and the time until the new cluster has taken a write.
async fn lose_all_hosts(mut cluster: Cluster, to: &str, prepare: impl Fn(Launch) -> Launch) -> [Duration; 2] {
    for _ in 0..3 {
        cluster.launch(prepare(shipping(cluster.next("sled"), to.as_ref()))).await;
    }
    cluster.voters(3).await;
    for node in &cluster.nodes {
        node.http.shows("/v1/cluster", |view| view["checkpoints"]["last"].is_object()).await;
    }
    let acknowledged: [RefCell<Vec<Instant>>; 3] = Default::default();
    let writers = [0, 1, 2].map(|n| write_batches(cluster[n].http.clone(), n, &acknowledged[n]));
    let disaster = async {
        let counts = async || acknowledged.each_ref().map(|times| times.borrow().len());
        eventually("the first writes", counts, |counts| !counts.contains(&0)).await;
        cluster[rand::random_range(0..3usize)].http.post("/v1/checkpoints", json!({})).await.ok();
        tokio::time::sleep(Duration::from_millis(rand::random_range(500..5_000))).await;
        cluster.nodes.iter().for_each(|node| node.signal(rustix::process::Signal::KILL));
    };
    tokio::select! {
        _ = futures::future::join_all(writers) => unreachable!(),
        () = disaster => {}
    }
    let lost_at = Instant::now();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let restored = prepare(restoring(&cluster, "new", to.as_ref())).start().await;
    restored.http.put("notes/a", json!({})).await.ok();
    let outage = lost_at.elapsed();
    let mut lost = Duration::ZERO;
    for (writer, times) in acknowledged.map(RefCell::into_inner).iter().enumerate() {
        let first_lost = times.get(restored_batches(&restored.http, writer).await);
        lost = lost.max(first_lost.map_or(Duration::ZERO, |at| lost_at - *at));
    }
    [lost, outage]
}

async fn total_losses(s3: Option<S3>) {
    let rounds = setting("FOLKMOOT_LOSSES", 1);
    let mut worst = [Duration::ZERO; 2];
    for _ in 0..rounds {
        let cluster = Cluster::empty().await;
        let place = if s3.is_some() { "s3://backups".to_owned() } else { cluster.dir().display().to_string() };
        let prepare = |launch| s3.iter().fold(launch, |launch, s3| s3.give_to(launch));
        let [lost, outage] = lose_all_hosts(cluster, &format!("{place}/{}", rand::random::<u64>()), prepare).await;
        worst = [worst[0].max(lost), worst[1].max(outage)];
    }
    println!("{rounds} total losses: at most {:.2?} of writes lost, and {:.2?} without service", worst[0], worst[1]);
}

#[tokio::test]
#[ignore = "slow"]
async fn total_losses_under_load_restore_whole_batches_from_a_directory() {
    total_losses(None).await;
}

#[tokio::test]
#[ignore = "needs the feature s3, and `moto_server`"]
async fn total_losses_under_load_restore_whole_batches_from_s3() {
    total_losses(Some(S3::start().await)).await;
}

#[tokio::test]
async fn a_restore_at_a_time_skips_what_was_saved_with_a_clock_that_was_behind() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    let mut node = shipping(cluster.next("sled"), &dir).start().await;
    put_and_ship(&node, &dir, "notes/before").await;
    let at = jiff::Timestamp::now();
    node.http.post("/v1/chaos/clock", json!({ "offset_ms": -86_400_000 })).await.ok();
    put_and_ship(&node, &dir, "notes/after").await;
    node.stop().await;
    let (newest, earlier) = tokio::join!(
        restoring(&cluster, "newest", &dir).start(),
        restoring(&cluster, "earlier", &dir).with(format!("--at={at}")).start()
    );
    assert_eq!([newest.http.list("notes").await.len(), earlier.http.list("notes").await.len()], [2, 1]);
}

#[tokio::test]
async fn merged_changes_restore_each_time_and_a_torn_or_missing_file_is_named() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    let mut node = shipping(cluster.next("sled"), &dir).with("--host-report=on").start().await;
    let mut states = Vec::new();
    for n in 0..10 {
        states.push(put_and_ship(&node, &dir, &format!("notes/{n}")).await);
    }
    // Soon after its start, a node publishes the signed head of its audit.
    node.http.shows(&format!("/v1/docs/members/{}", node.id()), |it| it["fields"]["audit"].is_string()).await;
    put_and_ship(&node, &dir, "other/a").await;
    eventually("the merge", async || changes(&dir), |files| files.len() <= 8).await;
    // The host reports every 2 s, so this pause would never come if its reports were shipped.
    let mut first_seen = BTreeMap::new();
    let pause = async || first_seen.entry(changes(&dir).pop()).or_insert_with(Instant::now).elapsed();
    eventually("a pause in the shipping", pause, |pause| *pause > Duration::from_millis(2_500)).await;
    node.http.put("notes/last", json!({})).await.ok();
    node.stop().await;

    assert!(!Path::new(states[3]["file"].as_str().unwrap()).exists());
    let at = states[3]["at"].as_str().unwrap();
    let (newest, earlier) = tokio::join!(
        restoring(&cluster, "newest", &dir).start(),
        restoring(&cluster, "earlier", &dir).with(format!("--at={at}")).start()
    );
    assert_eq!([newest.http.list("notes").await.len(), earlier.http.list("notes").await.len()], [11, 4]);
    assert!(restoring(&cluster, "early", &dir).with("--at=-1h").refused().await.failed(4).contains("oldest state"));

    let files = changes(&dir);
    let launch = restoring(&cluster, "refused", &dir);
    for file in [files.last().unwrap(), &files[0]] {
        let name = file.file_name().unwrap().to_str().unwrap();
        let intact = fs::read(file).unwrap();
        fs::write(file, &intact[..intact.len() - 20]).unwrap();
        let refused = launch.refused().await;
        assert!(refused.failed(8).split_once("that is intact").unwrap().0.contains(name), "{refused:?}");
        fs::write(file, intact).unwrap();
    }
    fs::remove_file(&files[0]).unwrap();
    assert!(launch.refused().await.failed(8).contains(files[0].file_name().unwrap().to_str().unwrap()));
}

#[tokio::test]
#[ignore = "slow"]
async fn one_member_ships_and_the_others_take_over_down_to_the_last() {
    let mut cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    for _ in 0..3 {
        cluster.launch(shipping(cluster.next("sled"), &dir)).await;
    }
    cluster.voters(3).await;
    for round in 0..2 {
        let shippers = async || {
            cluster[0].http.put("busy/a", json!({ "n": rand::random::<u32>() })).await.ok();
            futures::future::join_all(cluster.nodes.iter().map(shipper)).await
        };
        let is_running = |name: &Value| cluster.nodes.iter().any(|node| *name == node.launch.name);
        eventually("one shipper", shippers, |all| is_running(&all[0]) && all.iter().all(|name| *name == all[0])).await;
        let name = shipper(&cluster[0]).await;
        let position = cluster.nodes.iter().position(|node| name == node.launch.name).unwrap();
        cluster.nodes.remove(position).kill();
        put_and_ship(&cluster[0], &dir, &format!("notes/{round}")).await;
    }
    cluster[0].kill();
    assert_eq!(restoring(&cluster, "new", &dir).start().await.http.list("notes").await.len(), 2);
}

#[tokio::test]
async fn a_lost_destination_raises_an_alert_and_is_filled_again() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    let mut node = shipping(cluster.next("sled"), &dir).start().await;
    put_and_ship(&node, &dir, "notes/before").await;
    node.freeze();
    fs::rename(&dir, dir.with_extension("lost")).unwrap();
    fs::write(&dir, "not a directory").unwrap();
    node.thaw();
    node.http.put("notes/meanwhile", json!({})).await.ok();
    node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "checkpoint_failed").await;
    fs::remove_file(&dir).unwrap();
    let verify = async || run(&["checkpoint", "verify", dir.to_str().unwrap()], LIMIT).await.stdout;
    eventually("a new checkpoint", verify, |said| said.starts_with("intact")).await;
    node.http.shows("/v1/cluster", |view| view["alerts"] == json!([])).await;
    node.stop().await;
    assert_eq!(restoring(&cluster, "new", &dir).start().await.http.list("notes").await.len(), 2);
}

#[tokio::test]
async fn changes_are_shipped_after_a_manual_checkpoint_and_do_not_need_it() {
    let cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    let mut node = shipping(cluster.next("sled"), &dir).start().await;
    put_and_ship(&node, &dir, "notes/before").await;
    let manual = node.cli(&["checkpoint", "create"]).await;
    put_and_ship(&node, &dir, "notes/after").await;
    node.cli(&["checkpoint", "rm", manual.ok().trim()]).await.ok();
    node.kill();
    assert_eq!(restoring(&cluster, "new", &dir).start().await.http.list("notes").await.len(), 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_restarts_while_the_other_member_is_off_ships_without_a_quorum() {
    let mut cluster = Cluster::empty().await;
    let dir = cluster.dir().join("backups");
    cluster.launch(shipping(cluster.next("sled"), &dir)).await;
    cluster.add("sled").await;
    cluster.agree().await;
    cluster[1].kill();
    cluster[0].stop().await;
    cluster[0].restart().await;
    cluster[0].http.shows("/v1/cluster", |view| view["checkpoints"]["shipper"].is_string()).await;
    assert_eq!(put_and_ship(&cluster[0], &dir, "notes/alone").await["quorum"], false);
    cluster[0].kill();
    assert_eq!(restoring(&cluster, "new", &dir).start().await.http.list("notes").await.len(), 1);
}

//! The writes that a host had not sent when the cluster forgot it.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http, Node, eventually, stays};

/// A voter with these flags, and `hosts` members that it forgets ten seconds after it has lost them.
async fn with_ephemeral(hosts: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::empty().await;
    cluster.launch(flags.iter().fold(cluster.next("sled"), |launch, flag| launch.with(*flag))).await;
    for _ in 0..hosts {
        let launch = cluster.next("sled").with("--ephemeral").with("--expire-after=5s").with("--forget-after=5s");
        cluster.launch(launch.with("--host-report=on")).await;
    }
    cluster.all_joined().await;
    cluster
}

async fn cli(node: &Node, line: &str) -> Ended {
    node.cli(&Vec::from_iter(line.split(' '))).await
}

async fn run(node: &Node, lines: &[&str]) {
    for line in lines {
        cli(node, line).await.ok();
    }
}

/// Waits until the hosts are forgotten and their shares of `stats/all` are folded. Then lets them join again.
async fn forget_and_heal(cluster: &Cluster) {
    let voter = &cluster[0].http;
    let etag = async || voter.get("/v1/docs/stats/all").await.header("etag").to_owned();
    let unfolded = etag().await;
    for host in &cluster.nodes[1..] {
        let member = format!("/v1/docs/members/{}", host.id());
        eventually("it is forgotten", async || voter.get(&member).await.status, |status| *status == 404).await;
    }
    eventually("the fold", etag, |etag| *etag != unfolded).await;
    // Hosts that returned together would exchange their writes before they learn that they are forgotten.
    let all = Vec::from_iter(0..cluster.nodes.len());
    for (index, host) in cluster.nodes.iter().enumerate().skip(1) {
        let (back, away) = all.split_at(index + 1);
        cluster.partition(&Vec::from_iter([back].into_iter().chain(away.chunks(1)))).await;
        host.logs("joins as a new member").await;
        let write = async || cli(host, "put notes/back {}").await;
        eventually("it takes writes again", write, |ended| ended.code == Some(0)).await;
    }
}

async fn alerts(http: &Http) -> Vec<Value> {
    let mut alerts = http.get("/v1/alerts").await.ok()["alerts"].as_array().unwrap().clone();
    alerts.retain(|alert| alert["kind"] == "writes_unsent");
    alerts
}

async fn the_alert(node: &Node) -> Value {
    eventually("the alert", async || alerts(&node.http).await, |alerts| alerts.len() == 1).await;
    alerts(&node.http).await.remove(0)
}

async fn no_alert(node: &Node) {
    eventually("the end of the alert", async || alerts(&node.http).await, Vec::is_empty).await;
}

async fn documents(http: &Http) -> Value {
    let mut all = json!({});
    for collection in ["notes", "stats"] {
        for (id, fields) in http.list(collection).await {
            all[format!("{collection}/{id}")] = fields;
        }
    }
    all
}

#[tokio::test]
#[ignore = "slow: waits until a member is forgotten"]
async fn one_command_merges_the_unsent_writes_as_after_a_partition() {
    let mut cluster = with_ephemeral(1, &[]).await;
    for name in ["both", "edited", "untouched", "dropped", "newer"] {
        cluster[1].http.put(&format!("notes/{name}"), json!({ "a": 0, "b": 0 })).await.ok();
    }
    run(&cluster[1], &["incr stats/all n 5", "incr stats/deleted n 7", "incr stats/set n 9", "incr stats/own n 3"])
        .await;
    let incr_key = |by: u32| json!([{ "field": "by", "key": "eu", "incr": by }]);
    cluster[1].http.ops("stats/all", incr_key(20)).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    run(&cluster[1], &["put notes/new {\"a\":1}", "patch notes/both {\"a\":1}", "patch notes/edited {\"a\":1}"]).await;
    run(&cluster[1], &["rm notes/dropped", "incr stats/all n 100", "incr stats/all fresh 4"]).await;
    run(&cluster[1], &["incr stats/deleted n 2", "incr stats/set n 2"]).await;
    run(&cluster[1], &["incr stats/own n 5", "patch stats/own {\"n\":50}", "incr stats/own n 1"]).await;
    cluster[1].http.ops("stats/all", incr_key(2)).await.ok();
    run(&cluster[0], &["patch notes/both {\"a\":2,\"b\":2}", "patch notes/newer {\"a\":2}"]).await;
    run(&cluster[0], &["rm notes/edited", "rm notes/untouched", "incr stats/all n 1000"]).await;
    run(&cluster[0], &["rm stats/deleted", "incr stats/deleted n 1", "patch stats/set {\"n\":30}"]).await;
    forget_and_heal(&cluster).await;

    the_alert(&cluster[1]).await;
    cluster[1].ready.node = cluster[1].http.cluster().await["node"].as_str().unwrap().to_owned();
    cluster[1].kill();
    cluster[1].restart().await;
    let (voter, host) = (&cluster[0], &cluster[1]);
    let alert = the_alert(host).await;
    assert!(cli(host, "members leave --yes").await.failed(5).contains("members resend"));
    assert!(cli(host, "delivery").await.failed(12).contains("members resend"));
    let before = documents(&host.http).await;
    let plan = cli(host, "members resend --dry-run").await.ok().to_owned();
    assert!(plan.contains("notes/new\tcreated") && plan.contains("n: 1005 -> 1105"), "{plan}");
    let report = host.http.post("/v1/unsent/resend", json!({ "dry_run": true })).await.ok();
    assert_eq!(report["conflicts"], json!(["notes/both", "notes/edited"]));
    assert_eq!(documents(&host.http).await, before);

    let advice = alert["advice"].as_str().unwrap().split('`').nth(1).unwrap().strip_prefix("folkmoot ").unwrap();
    assert!(cli(host, advice).await.ok().contains("sent the writes of 8 documents"));
    cli(host, "delivery --wait=10m").await.ok();
    let merged = json!({
        "notes/back": {}, "notes/new": { "a": 1 }, "notes/both": { "a": 2, "b": 2 }, "notes/newer": { "a": 2, "b": 0 },
        "stats/all": { "n": 1105, "fresh": 4, "by": { "eu": 22 } },
        "stats/deleted": { "n": 3 }, "stats/set": { "n": 32 }, "stats/own": { "n": 51 },
    });
    assert_eq!(documents(&voter.http).await, merged, "the voter has the writes when the command ends");
    assert!(cli(voter, "conflicts ls").await.ok().contains("notes/both"));
    let history = async || voter.http.get("/v1/history/notes/dropped").await.ok();
    let is_whole = |history: &Value| history["coverage"]["complete"] == true && history.to_string().contains("deleted");
    eventually("the history of the unsent writes", history, is_whole).await;
    no_alert(host).await;
    assert!(cli(host, advice).await.ok().contains("no unsent writes"));
    // The voter folds again, because it has got new ops of a forgotten writer.
    stays(Duration::from_secs(4), async || assert_eq!(documents(&voter.http).await, merged)).await;
    cluster[1].kill();
    cluster[1].restart().await;
    cluster.agree().await;
    assert_eq!(documents(&cluster[1].http).await, merged);
    assert!(cli(&cluster[1], "worker show node-1").await.ok().contains(cluster[1].id()));
}

#[tokio::test]
#[ignore = "slow: waits until a member is forgotten"]
async fn hosts_that_were_cut_off_together_add_each_increment_once() {
    let cluster = with_ephemeral(2, &[]).await;
    for host in [1, 2] {
        cli(&cluster[host], "incr stats/all n 1").await.ok();
    }
    cluster.agree().await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    for (host, by) in [(1, 10), (2, 100)] {
        cluster[host].http.incr("stats/all", "n", by).await.ok();
    }
    for host in [1, 2] {
        cluster[host].http.shows("/v1/docs/stats/all", |document| document["fields"]["n"] == 112).await;
    }
    forget_and_heal(&cluster).await;
    let (first, second) = tokio::join!(cli(&cluster[1], "members resend"), cli(&cluster[2], "members resend"));
    first.ok();
    second.ok();
    cluster.agree().await;
    assert_eq!(cluster[0].http.fields("stats/all").await, json!({ "n": 112 }));
}

#[tokio::test]
#[ignore = "slow: waits until a member is forgotten"]
async fn without_a_history_no_increment_is_guessed_and_only_a_discard_deletes_writes() {
    let cluster = with_ephemeral(3, &["--history=off"]).await;
    let [voter, counting, discarding, idle] = [0, 1, 2, 3].map(|index| &cluster[index]);
    cli(counting, "incr stats/all n 5").await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1], &[2], &[3]]).await;
    run(counting, &["incr stats/all n 100", "put notes/kept {}"]).await;
    cli(discarding, "put notes/discarded {}").await.ok();
    forget_and_heal(&cluster).await;

    assert!(cli(counting, "members resend").await.failed(5).contains("stats/all n"));
    the_alert(counting).await;
    let forced = cli(counting, "members resend --force").await;
    assert!(forced.code == Some(0) && forced.stderr.contains("stats/all n"), "{forced:?}");
    no_alert(counting).await;

    cli(discarding, "members resend --discard").await.failed(2);
    assert!(the_alert(discarding).await["text"].as_str().unwrap().contains("notes/discarded"));
    cli(discarding, "members resend --discard --force").await.ok();
    no_alert(discarding).await;
    assert!(cli(discarding, "members resend").await.ok().contains("no unsent writes"));

    assert!(cli(idle, "members resend --dry-run").await.ok().contains("no unsent writes"));
    assert_eq!(alerts(&idle.http).await, [Value::Null; 0]);
    assert_eq!(documents(&voter.http).await, json!({ "notes/back": {}, "notes/kept": {}, "stats/all": { "n": 5 } }));
}

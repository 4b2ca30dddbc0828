//! Contradictions, duplicates and overlaps are conflicts like any other.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, id, listed, next_millisecond, put_text};
use crate::harness::{Cluster, Http, LIMIT, eventually, stays, until};

const OLD: &str = "The port is 8080";
const NEW: &str = "The port is 9090";
const THIRD: &str = "The port is 7070";
const MERGED: &str = "The port is 8080 (according to ada). Or: The port is 9090 (according to bob).";

/// The source is also the id. Ada is more confident, and all others are more urgent.
pub async fn add(http: &Http, source: &str, content: &str) -> Value {
    next_millisecond().await;
    let (confidence, urgency) = if source == "ada" { (0.9, 0) } else { (0.5, 1) };
    let mut item = json!({ "id": source, "type": "fact", "content": content, "source": source });
    item["confidence"] = json!(confidence);
    item["urgency"] = json!(urgency);
    http.post("/v1/knowledge", item).await.ok()
}

pub async fn items(http: &Http, query: &str) -> Vec<Value> {
    http.get(&format!("/v1/knowledge{query}")).await.ok()["items"].as_array().unwrap().clone()
}

async fn texts(http: &Http) -> Vec<Value> {
    items(http, "").await.into_iter().map(|mut item| item["content"].take()).collect()
}

async fn all_read(cluster: &Cluster, expected: &[&str]) {
    for node in cluster.running() {
        eventually("the statements", async || texts(&node.http).await, |texts| texts == expected).await;
    }
}

/// Waits until all nodes list the same `N` conflicts.
async fn conflicts<const N: usize>(cluster: &Cluster) -> [Value; N] {
    until("the conflicts", LIMIT, async || {
        let mut lists = Vec::new();
        for node in cluster.running() {
            lists.push(listed(&node.http, "&collection=knowledge").await);
        }
        lists.dedup();
        lists[0].clone().try_into().ok().filter(|_| lists.len() == 1).ok_or_else(|| json!(lists).to_string())
    })
    .await
}

async fn resolve(http: &Http, conflict: &Value, how: Value) {
    http.post(&format!("/v1/conflicts/{}/resolve", id(conflict)), how).await.ok();
}

async fn policy(http: &Http, rule: &str) {
    put_text(http, "/v1/policies/p", &format!("[[rules]]\nname = 'r'\ncollections = ['disputes']\n{rule}")).await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn statements_from_two_sides_make_one_conflict_and_opposite_decisions_hide_neither() {
    let mut cluster = ConflictCluster::start().await;
    cluster.cut().await;
    add(cluster.http(WEST), "ada", OLD).await;
    add(cluster.http(EAST), "bob", NEW).await;
    cluster.heal().await;
    let [mut conflict] = conflicts(&cluster.0).await;
    assert_eq!([&conflict["class"], &conflict["status"]], ["contradiction", "open"]);
    for node in 0..3 {
        cluster.0[node].stop().await;
    }
    for node in 0..3 {
        cluster.0.restart(node).await;
        assert_eq!(listed(cluster.http(node), "").await, [conflict.clone()]);
    }
    cluster.0.all_joined().await;
    for (west, east) in [
        (json!({ "choose": "ada" }), json!({ "choose": "bob" })),
        (json!({ "resolver": "merge" }), json!({ "value": THIRD })),
    ] {
        cluster.cut().await;
        for (node, how) in [(WEST, west), (EAST, east)] {
            resolve(cluster.http(node), &conflict, how).await;
            assert_eq!(texts(cluster.http(node)).await.len(), 1);
        }
        cluster.heal().await;
        for node in 0..3 {
            assert_eq!(texts(cluster.http(node)).await, [OLD, NEW]);
        }
        let [again] = conflicts(&cluster.0).await;
        assert!(again["status"] == "open" && again["id"] != conflict["id"], "{again}");
        conflict = again;
    }
    cluster.cut().await;
    for node in [WEST, EAST] {
        resolve(cluster.http(node), &conflict, json!({ "resolver": "merge" })).await;
    }
    cluster.heal().await;
    all_read(&cluster.0, &[MERGED]).await;
    conflicts::<0>(&cluster.0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_decision_by_hand_is_audited_and_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    add(http, "ada", OLD).await;
    let added = add(http, "bob", NEW).await;
    let [first] = conflicts(&cluster).await;
    assert_eq!(added["findings"][0]["conflict"], first["id"]);
    for bad in [json!({ "value": [] }), json!({ "value": " " }), json!({ "value": null }), json!({ "resolver": "max" })]
    {
        http.post(&format!("/v1/conflicts/{}/resolve", id(&first)), bad).await.refused(422, "not-settled");
    }
    let ways: [(&[&str], &[&str]); 9] = [
        (&["--choose=bob"], &[NEW]),
        (&["--resolver=merge"], &[MERGED]),
        (&["--resolver=discard"], &[OLD]),
        (&["--resolver=keep_all"], &[OLD, NEW]),
        (&["--value", THIRD], &[THIRD]),
        (&["--resolver=prioritize", "--criteria=confidence"], &[OLD]),
        (&["--resolver=prioritize", "--criteria=urgency,confidence"], &[NEW]),
        (&["--resolver=prioritize", "--criteria=source", "--order=eve,ada,bob"], &[OLD]),
        (&["--resolver=prioritize", "--criteria=recency"], &[NEW]),
    ];
    for (how, expected) in ways {
        for (back, kind) in [(&["undo", "--decision"][..], "reopened"), (&["undo"], "undone")] {
            let [conflict] = conflicts(&cluster).await;
            assert!(items(http, "").await.iter().all(|item| item["disputed"] == json!([id(&conflict)])));
            node.cli(&[&["conflicts", "resolve", id(&conflict), "--by=eve"], how].concat()).await.ok();
            assert_eq!(texts(http).await, expected, "{how:?}");
            let item = items(http, "").await.remove(0);
            assert!(item["disputed"].is_null() && listed(http, "").await.is_empty(), "{item}");
            assert_eq!(item["sources"] == json!(["ada", "bob"]), [MERGED, THIRD].contains(&expected[0]), "{item}");
            node.cli(&[&["conflicts"], back, &[id(&conflict), "--by=eve"]].concat()).await.ok();
            assert_eq!(texts(http).await, [OLD, NEW], "{back:?} of {how:?}");
            http.shows(&format!("/v1/audit?conflict={}", id(&conflict)), |page| {
                let has = |kind| {
                    page["items"].as_array().unwrap().iter().any(|it| it["kind"] == kind && it["actor"] == "eve")
                };
                has("resolved") && has(kind)
            })
            .await;
        }
    }
    eventually("no replacement is left", async || http.list("knowledge").await, |all| all.len() == 2).await;
}

#[tokio::test]
async fn a_policy_applies_only_if_it_names_the_collection_and_can_be_undone() {
    let cluster = Cluster::start(2).await;
    let http = &cluster[0].http;
    put_text(http, "/v1/policies/all", "[[rules]]\nname = 'all'\nresolver = 'last_writer'").await.ok();
    add(http, "ada", OLD).await;
    add(http, "bob", NEW).await;
    assert_eq!(conflicts::<1>(&cluster).await[0]["status"], "open");
    for (rule, expected) in [
        ("resolver = 'discard'", OLD),
        ("resolver = 'prioritize'\nby = ['urgency', 'confidence']", NEW),
        ("resolver = 'prioritize'\nby = ['source']\norder = ['ada']", OLD),
        ("resolver = 'merge'", MERGED),
    ] {
        policy(http, rule).await;
        all_read(&cluster, &[expected]).await;
    }
    let [conflict] = conflicts(&cluster).await;
    http.post(&format!("/v1/conflicts/{}/undo", id(&conflict)), json!({})).await.ok();
    all_read(&cluster, &[OLD, NEW]).await;
    assert_eq!(conflicts::<1>(&cluster).await[0]["status"], "open");
}

#[tokio::test]
async fn many_duplicates_merge_into_one_and_return_without_the_policy() {
    let cluster = Cluster::start(2).await;
    let http = &cluster[0].http;
    let sources = ["a", "b", "c", "d", "e", "f"];
    for source in sources {
        add(http, source, OLD).await;
    }
    assert_eq!(texts(http).await, [OLD; 6]);
    assert!(listed(http, "&status=open").await.is_empty());
    policy(http, "fields = ['duplicate']\nresolver = 'merge'").await;
    all_read(&cluster, &[OLD]).await;
    stays(Duration::from_millis(300), async || assert_eq!(items(http, "").await[0]["sources"], json!(sources))).await;
    http.delete("policies/p").await.ok();
    all_read(&cluster, &[OLD; 6]).await;
    eventually("no replacement is left", async || http.list("knowledge").await, |all| all.len() == 6).await;
}

#[tokio::test]
async fn conflicts_follow_plain_writes_and_a_deleted_winner_frees_the_loser() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    add(http, "ada", OLD).await;
    for (content, class) in
        [(OLD, "duplicate"), ("The port is 8080. The disk is full", "overlap"), (NEW, "contradiction")]
    {
        http.put("knowledge/bob", json!({ "type": "fact", "content": content })).await.ok();
        eventually(class, async || listed(http, "").await, |all| all.len() == 1 && all[0]["class"] == class).await;
    }
    let [conflict] = conflicts(&cluster).await;
    add(http, "eve", THIRD).await;
    conflicts::<3>(&cluster).await;
    resolve(http, &conflict, json!({ "choose": "bob" })).await;
    assert_eq!(conflicts::<1>(&cluster).await[0]["others"], json!(["knowledge/eve", "knowledge/bob"]));
    assert_eq!(items(http, "?superseded=true").await[0]["superseded_by"], "bob");
    http.delete("knowledge/bob").await.ok();
    assert_eq!(texts(http).await, [OLD, THIRD]);
    let others = json!(["knowledge/eve", "knowledge/ada"]);
    eventually("the pair returns", async || listed(http, "").await, |all| all.len() == 1 && all[0]["others"] == others)
        .await;

    resolve(http, &conflicts::<1>(&cluster).await[0], json!({ "value": NEW })).await;
    for name in ["knowledge/ada", "knowledge/eve"] {
        http.delete(name).await.ok();
        assert_eq!(texts(http).await, [NEW]);
    }
}

#[tokio::test]
async fn an_escalation_lets_the_voters_decide() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    policy(http, "resolver = 'manual'\nfallback = ['merge']\nescalate = { to = 'vote', after_ms = 1 }").await;
    add(http, "ada", OLD).await;
    add(http, "bob", NEW).await;
    all_read(&cluster, &[MERGED]).await;
}

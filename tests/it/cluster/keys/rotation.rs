//! The cluster key is replaced while the cluster runs.

use std::cell::Cell;
use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use super::{invite, is_told_to_join_again, key_number, keyed, open, restart};
use crate::harness::{Cluster, Node, eventually, stays};

async fn links_lost(node: &Node) -> f64 {
    node.http.metric("folkmoot_net_links_down_total").await
}

async fn sees_down(node: &Node, members: usize) {
    let count = |view: &Value| view["unreachable"].as_array().unwrap().len();
    node.http.shows("/v1/cluster", |view| count(view) == members).await;
}

#[tokio::test]
async fn a_rotation_under_load_refuses_no_write_and_an_away_node_is_told_how_to_come_back() {
    let (mut cluster, old) = keyed(3).await;
    cluster[2].stop().await;
    sees_down(&cluster[0], 1).await;
    sees_down(&cluster[1], 1).await;
    let lost = (links_lost(&cluster[0]).await, links_lost(&cluster[1]).await);
    let is_done = Cell::new(false);
    let written = Cell::new(0);
    let write = async |node: &Node| {
        while !is_done.get() {
            // This write fails unless the other node confirms it.
            let path = format!("/v1/docs/load/{}?durability=replicas:2", written.replace(written.get() + 1));
            node.http.ask("PUT", &path, &[], json!({ "n": 1 })).await.ok();
        }
    };
    let rotate = async {
        let forced = ["keys", "rotate", "--force"];
        let both = tokio::join!(cluster[0].cli(&forced), cluster[1].cli(&forced));
        is_done.set(true);
        both.0.ok().to_owned() + both.1.ok()
    };
    let (answer, (), ()) = tokio::join!(rotate, write(&cluster[0]), write(&cluster[1]));
    assert!(answer.contains("uses key 2") && answer.contains("uses key 3"), "{answer}");
    assert!(answer.contains("node-2 missed the rotation") && !answer.contains("node-1 missed"), "{answer}");
    assert!(answer.contains("write the output of `folkmoot invite` into it"), "{answer}");
    assert_eq!((links_lost(&cluster[0]).await, links_lost(&cluster[1]).await), lost);
    assert!(written.get() > 10);

    restart(&mut cluster[2], &[&old]).await;
    is_told_to_join_again(&cluster[2]).await;
    let has_alert = |list: &Value| list["alerts"][0]["kind"] == "key_rotated";
    cluster[2].http.shows("/v1/alerts", has_alert).await;
    // It cannot tell a rotation from a restore of its cluster, after which its writes would be lost.
    assert!(cluster[2].http.put("machines/away", json!({})).await.refused(503, "fenced").contains("old cluster key"));
    assert!(cluster[2].cli(&["lock", "acquire", "job"]).await.failed(7).contains("old cluster key"));
    let names_it = |list: &Value| list["alerts"].as_array().unwrap().iter().any(|alert| alert["kind"] == "old_key");
    cluster[0].http.shows("/v1/alerts", names_it).await;
    cluster[2].http.get("/v1/docs/load/0").await.refused(404, "not-found");
    cluster[2].stop().await;
    let new = invite(&cluster[1]).await;
    restart(&mut cluster[2], &[&new]).await;
    cluster.all_joined().await;
    cluster.agree().await;
    cluster[2].http.shows("/v1/alerts", |list| !has_alert(list)).await;
    cluster[2].http.put("machines/away", json!({})).await.ok();
    assert_eq!(cluster[2].http.list("load").await.len(), written.get());
    let all_have_3 = |keys: &Value| keys["members"].as_array().unwrap().iter().all(|member| member["number"] == 3);
    cluster[0].http.shows("/v1/keys", all_have_3).await;
}

#[tokio::test]
async fn a_stranger_without_the_key_or_with_a_retired_key_learns_nothing() {
    let (mut cluster, old) = keyed(1).await;
    cluster[0].http.post("/v1/keys/rotate", Value::Null).await.ok();
    let id = cluster[0].http.cluster().await["cluster_id"].as_str().unwrap().to_owned();
    let keyless = cluster.next("memory").joining(&format!("/ip4/127.0.0.1/tcp/{}", cluster[0].peer_port()));
    let keyless = cluster.launch(keyless.with("--log=debug")).await;
    let outdated = cluster.launch(open(cluster.next("memory")).joining(&old)).await;
    is_told_to_join_again(&cluster[outdated]).await;
    cluster[keyless].http.shows("/v1/cluster", |view| view["joining"][0]["last_error"].is_string()).await;
    for stranger in [keyless, outdated] {
        let view = cluster[stranger].http.cluster().await;
        let peers = cluster[stranger].http.get("/v1/peers").await.ok();
        let known = format!("{view} {peers} {}", cluster[stranger].stderr());
        assert!(!known.contains(&id) && !known.contains(cluster[0].id()), "{known}");
    }
    assert!(!cluster[keyless].stderr().contains("was rotated"));
    assert_eq!(cluster[0].http.metric("folkmoot_net_links_up_total").await, 0.0);
}

/// Cuts the connection between two nodes, and leaves all other connections alone.
async fn cut(cluster: &Cluster, one: usize, other: usize) {
    cluster[one].http.post("/v1/chaos/block", json!({ "peers": [cluster[other].id()] })).await.ok();
    sees_down(&cluster[one], 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_key_takes_a_detour_to_a_member_but_never_to_an_evicted_node() {
    let (cluster, _) = keyed(3).await;
    cut(&cluster, 0, 2).await;
    let rotation = cluster[0].http.post("/v1/keys/rotate", Value::Null).await.ok();
    assert_eq!((&rotation["missed"], key_number(&cluster[2]).await), (&json!([]), json!(2)));

    // The evicted node still runs, and has a link with node 1. It announces itself as soon as it hears of its eviction.
    let evicted = cluster[0].cli(&["members", "rm", "node-2", "--yes"]).await;
    assert!(evicted.ok().contains("the cluster now uses key 3"), "{evicted:?}");
    is_told_to_join_again(&cluster[2]).await;
    assert_eq!((key_number(&cluster[1]).await, key_number(&cluster[2]).await), (json!(3), json!(2)));
    sees_down(&cluster[2], 2).await;
    assert_eq!(cluster[0].http.get("/v1/keys").await.ok()["members"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn a_forced_eviction_locks_out_a_member_that_still_runs() {
    let (cluster, _) = keyed(3).await;
    assert!(cluster[0].cli(&["members", "rm", "node-2", "--yes"]).await.failed(5).contains("--force"));
    cluster[0].cli(&["members", "rm", "node-2", "--yes", "--force"]).await.ok();
    is_told_to_join_again(&cluster[2]).await;
    let numbers = [key_number(&cluster[0]).await, key_number(&cluster[1]).await, key_number(&cluster[2]).await];
    assert_eq!(numbers, [2, 2, 1]);
    let has_left = |member: &Value| member["name"] == "node-2" && member["state"] == "left";
    cluster[1].http.shows("/v1/cluster", |view| view["members"].as_array().unwrap().iter().any(has_left)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_minority_cannot_rotate_and_an_eviction_locks_no_other_member_out() {
    let (mut cluster, _) = keyed(5).await;
    cluster.partition(&[&[0, 1, 2], &[3, 4]]).await;
    cluster[3].without_quorum().await;
    cluster[3].cli(&["keys", "rotate"]).await.failed(7);
    cluster[4].kill();
    sees_down(&cluster[0], 2).await;
    let evicted = cluster[0].cli(&["members", "rm", "node-4", "--yes"]).await;
    assert!(evicted.ok().contains("did not answer: node-3\nRun `folkmoot keys rotate`"), "{evicted:?}");
    let kept = cluster[0].cli(&["members", "rm", "node-3", "--yes", "--keep-key"]).await;
    assert_eq!(kept.ok(), "node-3 is removed from the cluster\n");
    assert_eq!(key_number(&cluster[0]).await, 1);

    // A member that has come back takes part in the next rotation.
    cluster.heal().await;
    cluster.all_joined().await;
    cluster[0].cli(&["keys", "rotate"]).await.ok();
    assert_eq!(key_number(&cluster[3]).await, 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_confirms_a_key_only_from_its_disk_and_an_interrupted_rotation_does_no_harm() {
    let (mut cluster, _) = keyed(3).await;
    // A directory with the name of the temporary file makes every write of the keys fail.
    let obstacle = cluster[2].launch.data_dir.join("cluster.keys.tmp");
    fs::create_dir(&obstacle).unwrap();
    let http = cluster[0].http.clone();
    let has_next = |keys: &Value| keys.to_string().contains(r#""next":2"#);
    let rotating = tokio::spawn(async move { http.send("POST", "/v1/keys/rotate", &[], "").await });
    eventually("the failed write", async || cluster[2].stderr(), |log| log.contains("was not stored")).await;
    cluster[1].http.shows("/v1/keys", has_next).await;
    cluster[0].kill();
    assert!(rotating.await.unwrap().is_err(), "the rotation waited for node 2");
    restart(&mut cluster[0], &[]).await;
    cluster.all_joined().await;
    assert_eq!(key_number(&cluster[0]).await, 1);

    // The crashed rotation still has the lock. The next one waits for the end of that lease.
    fs::remove_dir(&obstacle).unwrap();
    let rotation = cluster[1].cli(&["keys", "rotate", "--json"]).await.json();
    assert_eq!((&rotation["number"], &rotation["missed"]), (&json!(3), &json!([])));
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        restart(node, &[]).await;
        assert_eq!(key_number(node).await, 3);
    }
    cluster.all_joined().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_crashes_between_the_offer_and_the_switch_needs_no_new_string() {
    let (mut cluster, _) = keyed(3).await;
    // Node 1 cannot store the key at first, so the rotation waits.
    let obstacle = cluster[1].launch.data_dir.join("cluster.keys.tmp");
    fs::create_dir(&obstacle).unwrap();
    let http = cluster[0].http.clone();
    let id = cluster[2].id().to_owned();
    let rotating = tokio::spawn(async move { http.post("/v1/keys/rotate", Value::Null).await.ok() });
    let has_next = |member: &Value| member["node"] == id.as_str() && member["next"] == 2;
    cluster[0].http.shows("/v1/keys", |keys| keys["members"].as_array().unwrap().iter().any(has_next)).await;
    cluster[2].kill();
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(rotating.await.unwrap()["missed"], json!(["node-2"]));
    restart(&mut cluster[2], &[]).await;
    cluster[2].http.shows("/v1/keys", |keys| keys["number"] == 2).await;
    cluster.all_joined().await;
}

/// Starts one voter, and one further member for each list of flags.
async fn keyed_with(members: &[&[&str]]) -> Cluster {
    let (mut cluster, string) = keyed(1).await;
    for flags in members {
        let launch = open(cluster.next("sled")).joining(&string);
        cluster.launch(flags.iter().fold(launch, |launch, flag| launch.with(*flag))).await;
    }
    cluster.all_joined().await;
    cluster.agree().await;
    cluster
}

#[tokio::test]
async fn a_rotation_locks_out_no_absent_member_without_force() {
    let mut cluster = keyed_with(&[&["--vote=off"], &["--ephemeral"]]).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    sees_down(&cluster[0], 2).await;
    let node = &cluster[0];
    let before = node.http.get("/v1/keys").await.ok();
    for args in [&["keys", "rotate"][..], &["keys", "rotate", "--ca"]] {
        let refused = node.cli(args).await;
        assert!(refused.failed(2).contains("node-1, node-2") && refused.stderr.contains("--force"), "{refused:?}");
    }
    assert!(node.http.post("/v1/keys/rotate", Value::Null).await.refused(409, "needs-force").contains("node-1"));
    assert_eq!(node.http.get("/v1/keys").await.ok(), before);
    let forced = node.cli(&["keys", "rotate", "--ca", "--force", "--json"]).await.json();
    assert_eq!((&forced["missed"], &forced["ca_replaced"]), (&json!(["node-1", "node-2"]), &json!(true)));
}

/// Checks that a new write of the first node does not reach this node.
async fn gets_no_more_data(cluster: &Cluster, node: usize) {
    cluster[node].logs("the cluster key was rotated").await;
    cluster[0].http.put("secrets/new", json!({})).await.ok();
    let is_missing = async || assert_eq!(cluster[node].http.get("/v1/docs/secrets/new").await.status, 404);
    stays(Duration::from_secs(2), is_missing).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_without_a_vote_locks_out_a_stolen_host_while_others_are_off() {
    let spot = 1;
    let off = 2;
    let stolen = 3;
    let asked = 4;
    let mut cluster = keyed_with(&[&["--ephemeral"], &["--vote=off"], &["--vote=off"], &["--vote=off"]]).await;
    cluster[off].kill();
    sees_down(&cluster[asked], 1).await;
    // Nobody has noticed this end when the rotation begins.
    cluster[spot].kill();
    let removed = cluster[asked].cli(&["members", "rm", "node-3", "--yes", "--force"]).await;
    assert!(removed.ok().contains("\nnode-2 missed the rotation: write the new string"), "{removed:?}");
    assert!(removed.ok().contains("\nnode-1 missed the rotation: an ephemeral host that has ended"), "{removed:?}");
    gets_no_more_data(&cluster, stolen).await;
    cluster[stolen].kill();

    // The advice works, also for an ephemeral host that has not ended after all.
    restart(&mut cluster[spot], &[]).await;
    cluster[spot].logs("the cluster key was rotated").await;
    cluster[spot].stop().await;
    let new = invite(&cluster[asked]).await;
    for node in [spot, off] {
        restart(&mut cluster[node], &[&new]).await;
        cluster[node].http.shows("/v1/docs/secrets/new", |_| true).await;
    }
}

#[tokio::test]
#[ignore = "slow: waits for the expiry"]
async fn an_eviction_rotates_the_key_beside_an_ended_ephemeral_host_and_names_an_expired_member() {
    let mut cluster = keyed_with(&[&["--ephemeral"], &["--vote=off", "--expire-after=5s"], &["--vote=off"]]).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let has_expired = |view: &Value| view["members"].as_array().unwrap().iter().all(|it| it["name"] != "node-2");
    cluster[0].http.shows("/v1/cluster", has_expired).await;
    sees_down(&cluster[0], 2).await;
    let evicted = cluster[0].cli(&["members", "rm", "node-3", "--yes", "--json"]).await.json();
    assert_eq!(evicted["rotation"]["missed"], json!(["node-1", "node-2"]), "{evicted}");
    assert_eq!(evicted["rotation"]["missed_ephemeral"], json!(["node-1"]));
    assert_eq!(key_number(&cluster[0]).await, 2);
    let unlisted = cluster[0].cli(&["members", "rm", "node-2", "--yes", "--force"]).await;
    assert!(unlisted.stderr.contains("run `folkmoot keys rotate --ca`"), "{unlisted:?}");
    assert!(cluster[0].cli(&["keys", "rotate"]).await.failed(2).contains("node-2"), "an expired member may return");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_cannot_store_the_new_key_passes_no_data_to_a_stolen_host() {
    let cluster = keyed_with(&[&["--ephemeral"], &["--vote=off"]]).await;
    fs::create_dir(cluster[1].launch.data_dir.join("cluster.keys.tmp")).unwrap();
    let evicted = cluster[0].cli(&["members", "rm", "node-2", "--yes", "--force", "--json"]).await.json();
    assert_eq!(evicted["rotation"]["missed"], json!(["node-1"]), "{evicted}");
    gets_no_more_data(&cluster, 2).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_forced_eviction_that_would_cost_the_quorum_names_the_voters_and_works_when_one_is_back() {
    let (mut cluster, _) = keyed(3).await;
    cluster[1].stop().await;
    sees_down(&cluster[0], 1).await;
    let command = ["members", "rm", "node-2", "--yes", "--force"];
    assert!(cluster[0].cli(&command).await.failed(5).contains("without these voters: node-1, node-2. Bring back"));
    assert_eq!(key_number(&cluster[0]).await, 1);
    restart(&mut cluster[1], &[]).await;
    cluster.all_joined().await;
    cluster[0].cli(&command).await.ok();
    gets_no_more_data(&cluster, 2).await;
}

//! Hosts start with the same `--join` list, and new hosts replace lost ones.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, JOIN_TIMEOUT, LIMIT, Launch, Node, eventually, run, stays, until};

/// Removes the disk of a dead node and starts a new node with the same name.
async fn replace(cluster: &mut Cluster, index: usize) {
    std::fs::remove_dir_all(&cluster[index].launch.data_dir).unwrap();
    cluster.nodes[index] = cluster[index].launch.clone().start().await;
}

/// Starts a host with a new name. As soon as it is ready, the node `old` gets SIGTERM.
async fn retire(cluster: &mut Cluster, old: usize) {
    let name = format!("node-{}", cluster.nodes.len());
    let newest = cluster[cluster.nodes.len() - 1].address().to_owned();
    let new = cluster.launch(Launch::new(cluster.dir(), &name, "sled").joining(&newest)).await;
    let readiness = async || cluster[new].http.get("/readyz").await.status;
    eventually("a ready node", readiness, |status| *status == 200).await;
    cluster.nodes[old].stop().await;
}

#[tokio::test]
async fn a_new_host_gets_the_vote_of_one_that_stops() {
    let mut cluster = Cluster::voting(3).await;
    retire(&mut cluster, 0).await;
    cluster[3].http.shows("/v1/voters", |view| view["is_voter"] == true && view["changing"] == false).await;
    cluster.nodes[1].kill();
    cluster[3].http.post("/v1/locks/deploy", json!({ "holder": "h", "lease_ms": 5_000 })).await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lock_stays_held_while_all_hosts_are_replaced_in_turn() {
    for hosts in [1, 3] {
        let mut cluster = Cluster::voting(hosts).await;
        cluster[0].http.post("/v1/locks/deploy", json!({ "holder": "first", "lease_ms": 600_000 })).await.ok();
        for old in 0..hosts {
            retire(&mut cluster, old).await;
        }
        cluster.voters(hosts).await;
        let lock = cluster[hosts].http.get("/v1/locks/deploy").await.ok();
        assert_eq!(lock["holder"], "first", "{hosts} hosts: {lock}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn hosts_with_the_same_join_list_form_only_one_cluster_even_after_a_disk_loss() {
    let mut cluster = Cluster::empty().await;
    let mut hosts: Vec<Launch> = (0..3).map(|n| Launch::new(cluster.dir(), &format!("node-{n}"), "sled")).collect();
    let list: Vec<String> = hosts.iter().map(|host| host.listen.clone()).collect();
    hosts.iter_mut().for_each(|host| host.join.clone_from(&list));
    for host in hosts {
        cluster.launch(host).await;
    }
    cluster.all_joined().await;
    cluster[2].http.put("notes/n", json!({ "v": 1 })).await.ok();
    cluster.agree().await;
    let id = cluster[1].http.cluster().await["cluster_id"].clone();

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    replace(&mut cluster, 0).await;
    stays(Duration::from_secs(3), async || {
        assert_eq!(cluster[0].http.cluster().await["cluster_id"], Value::Null, "node 0 waits for the others");
    })
    .await;
    cluster.restart(1).await;
    cluster.restart(2).await;
    cluster[0].http.shows("/v1/cluster", |view| view["cluster_id"] == id).await;
    cluster[0].http.shows("/v1/docs/notes/n", |note| note["fields"]["v"] == 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn locks_are_granted_while_the_first_host_is_reported_as_lost_and_replaced() {
    let mut cluster = Cluster::voting(3).await;
    cluster.nodes[0].kill();
    let is_lost = |alert: &Value| alert["kind"] == "voter_lost" && alert["host"] == "node-0";
    let shows = |lost: bool| {
        move |view: &Value| view["alerts"].as_array().is_some_and(|alerts| alerts.iter().any(is_lost) == lost)
    };
    cluster[1].http.shows("/v1/cluster", shows(true)).await;
    let logged = "name=\"node-0\" liveness=Down";
    eventually("the name in the log", async || cluster[1].stderr(), |log| log.contains(logged)).await;
    // An address is not enough to join a cluster with a key.
    assert!(cluster[1].cli(&["status"]).await.ok().contains("the join string that `folkmoot invite` prints"));
    let lock = json!({ "holder": "h", "lease_ms": 5_000 });
    cluster[1].http.post("/v1/locks/while-it-is-gone", lock.clone()).await.ok();
    cluster.nodes[0].launch.join = vec![cluster[1].address().to_owned()];
    replace(&mut cluster, 0).await;
    cluster.voters(3).await;
    cluster[1].http.shows("/v1/cluster", shows(false)).await;
    cluster[0].http.post("/v1/locks/at-the-new-host", lock).await.ok();
    // The lost host is no longer a member.
    cluster.all_joined().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_replaced_host_can_come_back_only_under_another_name() {
    let mut cluster = Cluster::voting(3).await;
    cluster[1].http.put("notes/of-the-old-host", json!({ "v": 1 })).await.ok();
    cluster.agree().await;
    let next = cluster[0].address().to_owned();
    let old_launch = cluster[1].launch.clone();
    cluster.nodes[1].kill();
    let lost = |view: &Value| view["unreachable"].as_array().is_some_and(|lost| !lost.is_empty());
    cluster[0].http.shows("/v1/cluster", lost).await;
    let new = Launch { data_dir: cluster.dir().join("new"), ..Launch::new(cluster.dir(), "node-1", "sled") };
    let mut old = std::mem::replace(&mut cluster.nodes[1], new.joining(&next).start().await);
    let has_left = |member: &Value| member["node"] == old.id() && member["state"] == "left";
    until("the eviction of the old host", Duration::from_secs(40), async || {
        let members = cluster[0].http.cluster().await["members"].clone();
        if members.as_array().unwrap().iter().any(has_left) { Ok(()) } else { Err(members.to_string()) }
    })
    .await;

    old.restart().await;
    let code = old.ended(JOIN_TIMEOUT).await;
    assert_eq!(code, Some(6), "{}", old.stderr());
    assert!(old.stderr().contains("the name `node-1` is taken"), "{}", old.stderr());

    cluster.launch(Launch { name: "node-3".to_owned(), ..old_launch }.joining(&next)).await;
    cluster.all_joined().await;
    cluster.agree().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn one_of_two_founding_hosts_with_the_same_name_is_refused() {
    let mut cluster = Cluster::empty().await;
    let launches = ["oak", "ash", "elm"].map(|name| Launch::new(cluster.dir(), name, "redb"));
    let string = run(&["invite", "--new", &launches[0].listen, &launches[1].listen, &launches[2].listen], LIMIT).await;
    for (launch, name) in launches.into_iter().zip(["oak", "clone", "clone"]) {
        let mut launch = launch.joining(string.ok().trim());
        launch.name = name.to_owned();
        // The clones meet only after both have started, so that neither ends before it is ready.
        cluster.nodes.iter().skip(1).for_each(|node| node.freeze());
        cluster.launch(launch).await;
    }
    cluster[1].thaw();
    let loser = until("a refusal", JOIN_TIMEOUT, async || {
        (1..3).find(|index| cluster[*index].stderr().contains("the name `clone` is taken")).ok_or_else(String::new)
    })
    .await;
    assert_eq!(cluster.nodes[loser].ended(LIMIT).await, Some(6));
    assert!(cluster[0].http.cluster().await["cluster_id"].is_null());

    cluster.nodes[loser].launch.name = "renamed".to_owned();
    cluster.restart(loser).await;
    cluster.all_joined().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn live_members_with_the_same_name_are_reported_and_do_not_replace_each_other() {
    let mut cluster = Cluster::voting(3).await;
    cluster[2].stop().await;
    cluster.nodes[2].launch.name = "node-1".to_owned();
    cluster.restart(2).await;
    let has_alert = |view: &Value| view["alerts"].as_array().unwrap().iter().any(|it| it["kind"] == "name_shared");
    cluster[0].http.shows("/v1/cluster", has_alert).await;
    let logs = async |node: &Node, words: &str| {
        let look = async || if node.stderr().contains(words) { Ok(()) } else { Err(node.stderr()) };
        until(words, Duration::from_secs(40), look).await;
    };
    logs(&cluster[1], "another live member has the name").await;
    cluster.nodes[2].kill();
    // The node remembers the other member, also after a restart.
    cluster[1].stop().await;
    cluster.restart(1).await;
    logs(&cluster[1], "does not replace it").await;
    let has_all = |view: Value| view["members"].as_array().unwrap().iter().all(|it| it["state"] != "left");
    stays(Duration::from_secs(1), async || assert!(has_all(cluster[0].http.cluster().await))).await;
}

/// The node that created the cluster has no `--join` list. It finds the new nodes, because they have the addresses of
/// its lost members.
#[tokio::test]
#[ignore = "slow"]
async fn hosts_with_empty_disks_rejoin_a_member_that_is_not_in_their_join_list() {
    let mut cluster = Cluster::start(3).await;
    cluster.all_joined().await;
    let id = cluster[0].http.cluster().await["cluster_id"].clone();
    let list: Vec<String> = cluster.nodes[1..].iter().map(|node| node.launch.listen.clone()).collect();
    for index in [1, 2] {
        cluster.nodes[index].kill();
        std::fs::remove_dir_all(&cluster[index].launch.data_dir).unwrap();
        cluster.nodes[index].launch.join.clone_from(&list);
    }
    let lost = |view: &Value| view["unreachable"].as_array().is_some_and(|lost| lost.len() == 2);
    cluster[0].http.shows("/v1/cluster", lost).await;
    for index in [1, 2] {
        cluster.nodes[index] = cluster[index].launch.clone().start().await;
    }
    for index in [1, 2] {
        cluster[index].http.shows("/v1/cluster", |view| view["cluster_id"] != Value::Null).await;
        assert_eq!(cluster[index].http.cluster().await["cluster_id"], id);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_host_is_admitted_before_the_others_have_noticed_the_loss_of_the_old_one() {
    let mut cluster = Cluster::voting(3).await;
    cluster.nodes[1].kill();
    replace(&mut cluster, 1).await;
    cluster[1].http.shows("/v1/cluster", |view| view["cluster_id"] != Value::Null).await;
}

#[tokio::test]
async fn a_lost_majority_is_recovered_only_at_the_voter_that_is_left() {
    let mut cluster = Cluster::voting(3).await;
    let lock = |holder| json!({ "holder": holder, "lease_ms": 600_000 });
    // Node 0 is now a part of every majority, so it knows the holder.
    cluster.nodes[2].kill();
    cluster[0].http.post("/v1/locks/l", lock("first")).await.ok();
    cluster.nodes[1].kill();
    replace(&mut cluster, 1).await;
    let version = cluster[0].http.get("/v1/voters").await.ok()["version"].clone();
    cluster[1].http.shows("/v1/voters", |voters| voters["version"] == version).await;
    cluster[1].http.post("/v1/voters/recover", json!({ "version": version })).await.refused(409, "not-lost");
    cluster[0].http.post("/v1/voters/recover", json!({ "version": version })).await.ok();
    cluster[0].http.post("/v1/locks/l", lock("second")).await.refused(423, "held");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_leaves_does_not_take_the_majority_with_it() {
    let lock = json!({ "holder": "ada", "lease_ms": 600_000 });
    // Of two nodes, only the first one votes. Of three, two voters leave at the same time.
    for nodes in [2, 3] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.voters(if nodes == 2 { 1 } else { 3 }).await;
        cluster[0].http.post("/v1/locks/old", lock.clone()).await.ok();
        let leave = async |node: usize| cluster[node].http.post("/v1/leave", json!({})).await.ok();
        futures::future::join_all((0..nodes - 1).map(leave)).await;
        for node in 0..nodes - 1 {
            assert_eq!(cluster.nodes[node].ended(LIMIT).await, Some(0));
        }
        let last = &cluster[nodes - 1].http;
        last.post("/v1/locks/new", lock.clone()).await.ok();
        last.post("/v1/locks/old", json!({ "holder": "bob", "lease_ms": 1_000 })).await.refused(423, "held");
    }
    for (nodes, voters) in [(2, 1), (3, 3)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.voters(voters).await;
        cluster.nodes[1].kill();
        cluster[0].http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
        let refusal = cluster[0].http.post("/v1/leave", json!({})).await.refused(503, "no-quorum");
        assert!(refusal.contains("still a member"), "{refusal}");
        cluster[0].http.post("/v1/locks/new", lock.clone()).await.ok();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_leaves_only_when_a_member_has_all_its_writes() {
    let mut cluster = Cluster::start(2).await;
    cluster.voters(1).await;
    let leave = async |cluster: &Cluster| cluster[1].http.post("/v1/leave", json!({})).await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[1].http.put("orders/a", json!({})).await.ok();
    cluster[1].http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    assert!(leave(&cluster).await.refused(503, "no-quorum").contains("still a member"));
    cluster.heal().await;
    cluster.agree().await;
    cluster[1].http.shows("/v1/cluster", |view| view["partitioned"] == false).await;

    // A paused member counts as alive only for a moment. If `leave` comes too late, try again.
    let begin = async || {
        cluster[0].signal(Signal::CONT);
        cluster[1].http.shows("/v1/cluster", |view| view["partitioned"] == false).await;
        cluster[0].signal(Signal::STOP);
        cluster[1].http.put("orders/b", json!({})).await.ok();
        let refusal = leave(&cluster).await.refused(503, "no-quorum");
        if refusal.contains("has begun to leave") { Ok(()) } else { Err(refusal) }
    };
    until("the start of the departure", JOIN_TIMEOUT, begin).await;
    cluster[1].http.put("orders/c", json!({})).await.ok();
    // The repeat waits for the paused member, and the node refuses writes meanwhile.
    let is_refused = async || {
        let status = cluster[1].http.put("orders/c", json!({})).await.status;
        (status == 503).then_some(()).ok_or(format!("the write got {status}"))
    };
    let (repeat, ()) = tokio::join!(leave(&cluster), until("a refused write", LIMIT, is_refused));
    assert!(repeat.refused(503, "no-quorum").contains("has begun to leave"));
    cluster[0].signal(Signal::CONT);
    let has_left = async || (leave(&cluster).await.status == 200).then_some(()).ok_or("refused".to_owned());
    until("the departure", JOIN_TIMEOUT, has_left).await;
    assert_eq!(cluster.nodes[1].ended(LIMIT).await, Some(0));
    for id in ["a", "b", "c"] {
        cluster[0].http.get(&format!("/v1/docs/orders/{id}")).await.ok();
    }
}

#[tokio::test]
async fn a_member_continues_if_another_cluster_gets_the_address_of_its_only_peer() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].launch.name = "stranger".to_owned();
    replace(&mut cluster, 0).await;
    let has_alert = |view: &Value| view["alerts"].as_array().unwrap().iter().any(|it| it["kind"] == "second_cluster");
    cluster[0].http.shows("/v1/cluster", has_alert).await;
    cluster[0].http.post("/v1/locks/l", json!({ "holder": "h", "lease_ms": 1_000 })).await.ok();
    let logged = || Some(cluster[1].stderr()).filter(|log| !log.contains("OtherCluster")).map_or(Ok(()), Err);
    until("the refusal", JOIN_TIMEOUT, async || logged()).await;
    stays(Duration::from_secs(1), async || drop(cluster[1].http.put("notes/n", json!({})).await.ok())).await;
}

#[tokio::test]
async fn a_member_without_a_disk_counts_as_no_copy() {
    let cluster = Cluster::start_on(&["sled", "memory"]).await;
    cluster.agree().await;
    for writer in 0..2 {
        let refused = cluster[writer].cli(&["put", "notes/a", "{}", "--durability", "replicas:2"]).await;
        assert!(refused.stderr.contains("members without a disk do not count"), "{}", refused.stderr);
    }
    cluster[1].http.put("notes/a?durability=replicas:1", json!({})).await.ok();
    cluster[0].http.get("/v1/docs/notes/a").await.ok();
    let left = cluster[0].cli(&["members", "leave", "--yes"]).await;
    assert!(left.ok().contains("has left") && left.stderr.contains("Keep its disk"), "{}", left.stderr);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_without_a_disk_confirms_no_write_in_the_place_of_one_that_is_cut_off() {
    let cluster = Cluster::start_on(&["sled", "sled", "memory"]).await;
    cluster.voters(3).await;
    cluster.partition(&[&[0, 2], &[1]]).await;
    let write = async |writer: usize| cluster[writer].http.put("notes/a?durability=replicas:2", json!({})).await.status;
    assert_eq!(tokio::join!(write(0), write(2)), (504, 504));
    cluster.heal().await;
    cluster.agree().await;
    cluster[0].http.put("notes/b?durability=replicas:2", json!({})).await.ok();
    assert_eq!(cluster[0].http.post("/v1/leave", json!({})).await.ok()["last_copy"], false);
}

#[tokio::test]
async fn one_of_the_last_two_members_is_warned_if_they_leave_at_once() {
    let cluster = Cluster::start(2).await;
    cluster.agree().await;
    let leave = async |node: usize| cluster[node].http.post("/v1/leave", json!({})).await.json();
    let (first, second) = tokio::join!(leave(0), leave(1));
    // A node that is refused keeps running, and so keeps the data.
    let keeps_data = |answer: &Value| answer["last_copy"] == true || answer["left"] != true;
    assert!(keeps_data(&first) || keeps_data(&second), "{first} {second}");
}

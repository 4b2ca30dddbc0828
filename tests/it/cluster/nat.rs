//! Hosts that can only dial out, advertised addresses, and nodes that do not vote.

use folkmoot_contract::ClientString;
use folkmoot_lab::driver::{Hosts, obstacle};
use folkmoot_sim::scenario::Network;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Launch, Node, eventually, free_port};

fn count(list: &Value, holds: impl Fn(&Value) -> bool) -> usize {
    list.as_array().unwrap().iter().filter(|item| holds(item)).count()
}

/// Waits until exactly these nodes vote.
async fn voters_are(http: &Http, nodes: &[&str]) {
    let is_wanted = |voter: &Value| nodes.contains(&voter.as_str().unwrap());
    let counts = |voters: &Value| [count(voters, |_| true), count(voters, is_wanted)];
    http.shows("/v1/voters", |view| view["changing"] == false && counts(&view["voters"]) == [nodes.len(); 2]).await;
}

/// Each of these nodes gets a lock, misses only the lost member, and gets the writes of the others.
async fn all_work(nodes: &[&Http], lost: &str, round: usize) {
    for (number, http) in nodes.iter().enumerate() {
        http.shows("/v1/cluster", |view| view["unreachable"] == json!([lost])).await;
        http.put(&format!("round{round}/n{number}"), json!({})).await.ok();
        let path = format!("/v1/locks/l{round}-{number}");
        let lock = async || http.post(&path, json!({ "holder": "test", "lease_ms": 5_000 })).await.json();
        eventually("a lock", lock, |answer| answer["token"].is_u64()).await;
    }
    for http in nodes {
        let documents = async || http.list(&format!("round{round}")).await.len();
        eventually("all writes", documents, |count| *count == nodes.len()).await;
    }
}

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn with_four_of_seven_members_behind_nat_the_loss_of_one_stops_nothing() {
    assert_eq!(obstacle(), None);
    // The names of the namespaces contain the id of this process. So no other test may use them now.
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(7, Network { behind_nat: vec![1, 2, 3, 4], ..Network::default() }, 1).unwrap();
    let mut nodes: Vec<Node> = Vec::new();
    for (number, host) in hosts.seats().iter().enumerate() {
        let join = Vec::from_iter(nodes.first().map(|first| first.address().to_owned()));
        let launch = Launch::new(room.dir(), &format!("n{number}"), "sled").open_on(host);
        nodes.push(Launch { join, ..launch }.start().await);
    }
    let apis: Vec<Http> = nodes.iter().map(|node| node.http.clone()).collect();
    for http in &apis {
        http.shows("/v1/cluster", |view| count(&view["members"], |member| member["behind_nat"] == true) == 4).await;
        voters_are(http, &[0, 5, 6].map(|number| nodes[number].ready.node.as_str())).await;
    }
    apis[1].shows("/v1/peers", |view| count(&view["peers"], |peer| peer["relay"].is_string()) == 3).await;

    let faults = [(0, Signal::STOP), (5, Signal::STOP), (6, Signal::STOP), (1, Signal::STOP), (0, Signal::KILL)];
    for (round, (lost, signal)) in faults.into_iter().enumerate() {
        nodes[lost].signal(signal);
        let others: Vec<&Http> = (0..7).filter(|number| *number != lost).map(|number| &apis[number]).collect();
        all_work(&others, &nodes[lost].ready.node, round).await;
        nodes[lost].signal(Signal::CONT);
    }
}

#[tokio::test]
async fn a_node_that_must_not_vote_hands_its_vote_over_and_still_gets_locks() {
    let mut cluster = Cluster::empty().await;
    for vote in ["off", "off", "on"] {
        cluster.launch(cluster.next("memory").with(format!("--vote={vote}"))).await;
    }
    cluster.all_joined().await;
    for node in cluster.running() {
        voters_are(&node.http, &[cluster[2].id()]).await;
    }
    cluster[0].http.post("/v1/locks/a", json!({ "holder": "test", "lease_ms": 5_000 })).await.ok();
    let refused = cluster[2].cli(&["members", "leave", "--yes"]).await;
    assert!(refused.code != Some(0) && refused.stderr.contains("--vote on"), "{}", refused.stderr);
}

#[tokio::test]
#[ignore = "needs curl"]
async fn join_strings_client_strings_and_certificates_have_the_advertised_host() {
    let mut cluster = Cluster::empty().await;
    let port = free_port();
    let launch = Launch { api: format!("0.0.0.0:{port}"), ..cluster.next("memory") };
    cluster.launch(launch.with("--advertise=oak.example").with("--advertise=203.0.113.7:9")).await;
    let node = &cluster[0];
    let url = format!("https://oak.example:{port}");
    // A tunnel exposes even a listener on loopback, so the node has created a cluster key.
    let addresses = json!([format!("/dns/oak.example/tcp/{}", node.peer_port()), "/ip4/203.0.113.7/tcp/9"]);
    assert_eq!(node.cli(&["invite", "--json"]).await.json()["addresses"], addresses);
    let member = &node.http.cluster().await["members"][0];
    assert_eq!((count(&member["addresses"], |_| true), &member["api"]), (2, &json!(url)));

    let printed = node.cli(&["token", "create", "reader", "--role", "read"]).await;
    assert_eq!(printed.ok().trim().parse::<ClientString>().unwrap().addresses[0], url);
    let ca = cluster.dir().join("ca.pem");
    std::fs::write(&ca, node.cli(&["keys", "show", "--ca"]).await.ok()).unwrap();
    let mut curl = std::process::Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--connect-to", "::127.0.0.1:", &format!("{url}/healthz"), "--cacert"]);
    let answer = curl.arg(ca).output().unwrap();
    assert!(answer.status.success(), "{answer:?}");
}

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn two_members_that_reach_only_the_voter_link_through_it() {
    assert_eq!(obstacle(), None);
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(3, Network::default(), 1).unwrap();
    let seats = hosts.seats();
    for (from, to) in [(&seats[1], &seats[2]), (&seats[2], &seats[1])] {
        let route = ["-n", &from.namespace, "route", "add", "unreachable", &to.address.to_string()];
        assert!(std::process::Command::new("ip").args(route).status().unwrap().success());
    }
    let launch = |number: usize| Launch::new(room.dir(), &format!("n{number}"), "sled").open_on(&seats[number]);
    let hub = launch(0).start().await;
    let ash = launch(1).with("--vote=off").joining(hub.address()).start().await;
    let oak = launch(2).with("--vote=off").joining(hub.address()).start().await;
    ash.http.shows("/v1/peers", |view| count(&view["peers"], |peer| peer["relay"].is_string()) == 1).await;
    oak.http.shows("/v1/cluster", |view| view["unreachable"] == json!([])).await;
}

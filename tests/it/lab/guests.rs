//! The nodes that programs bring into `folkmoot cluster` and `folkmoot chaos`, and the settings of a local cluster.

use std::os::unix::net::UnixListener as BlockingListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use folkmoot::{Builder, Node};
use folkmoot_lab::processes::FAULTS_FILE_VARIABLE;
use folkmoot_node::monitoring::guest::socket_name;
use folkmoot_system::sockets::SocketName;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::cluster::{Local, PATIENCE, QUIET, ask};
use super::command::{assert_failures, chaos};
use crate::harness::{Cluster, Reaped, program, stays, until};

/// Runs `folkmoot run` with the copy's own directory and name, and points the commands after it at that node.
const OWN_NODE: &str = r#"dir=$(mktemp -d); trap 'wait; rm -r "$dir"; exit' TERM
    "$F" run --data-dir "$dir" --name "own-$FOLKMOOT_NODE" --api 127.0.0.1:0 --listen 127.0.0.1:0 --vote off \
        --config /dev/null > /dev/null 2>&1 &
    export FOLKMOOT_API="unix:$dir/api.sock""#;

async fn start(builder: Builder) -> Node {
    Box::pin(builder.vote(false).join_wait(PATIENCE).start()).await.unwrap()
}

async fn invite(login: &Path, node: &str) -> String {
    ask(login, &format!("invite {node}")).await.ok().trim().to_owned()
}

async fn put(node: &Node, id: &str) {
    node.collection::<Value>("notes").unwrap().put(id, &json!({ "n": 1 })).await.unwrap();
}

async fn has(node: &Node, id: &str) -> bool {
    node.collection::<Value>("notes").unwrap().get(id).await.unwrap().is_some()
}

async fn gets(node: &Node, id: &str) {
    until(id, PATIENCE, async || has(node, id).await.then_some(()).ok_or(String::new())).await;
}

async fn never_gets(node: &Node, id: &str) {
    stays(QUIET, async || assert!(!has(node, id).await, "{id} has passed the cut")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: embedded nodes go through cuts and restarts"]
async fn an_embedded_node_bridges_no_cut_whenever_it_joins_or_restarts() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let login = dir.path();
    let local = Local::start(login, &login.join("cluster"), 2).await;
    let (first, second) = (invite(login, "node-1").await, invite(login, "node-2").await);
    let ada = start(Node::builder().name("ada").join(&first)).await;

    // One guest was there before the cut. The other comes during it, and knows the addresses of both sides.
    local.prints("cut node-1 node-2", "cut node-1,ada from node-2\n").await;
    local.http(0).put("notes/west", json!({ "n": 1 })).await.ok();
    local.http(1).put("notes/east", json!({ "n": 1 })).await.ok();
    let bob = start(Node::builder().name("bob").join(&first).join(&second)).await;
    gets(&ada, "west").await;
    until("bob has a side", PATIENCE, async || {
        (has(&bob, "west").await || has(&bob, "east").await).then_some(()).ok_or(String::new())
    })
    .await;
    tokio::join!(local.never_gets(0, "notes/east"), local.never_gets(1, "notes/west"), never_gets(&ada, "east"));
    assert!(has(&bob, "west").await != has(&bob, "east").await);
    local.prints("cut node-1 node-2 --undo", "ended this cut").await;
    local.prints("settle --wait 80s", "settled after").await;
    assert!(has(&ada, "east").await && has(&bob, "east").await && has(&bob, "west").await);

    // The cut begins while the guest is away. It returns with a new id, because it has no directory.
    ada.shutdown().await.unwrap();
    local.prints("cut ada", "cut ada from node-1,node-2,bob\n").await;
    let ada = Box::pin(Node::builder().name("ada").join(&first).join_wait(Duration::ZERO).start()).await.unwrap();
    stays(2 * QUIET, async || assert!(!ada.cluster().status().has_cluster(), "ada has passed the cut")).await;
    assert!(ask(login, "settle").await.failed(1).contains("is cut from ada"));
    assert!(ask(login, "kill ada").await.failed(2).contains("the node of another program"));
    assert!(ask(login, "cut adda").await.failed(2).contains("It has node-1, node-2, ada, bob"));
    local.prints("heal", "ended all cuts").await;
    local.prints("settle --wait 80s", "settled after").await;
    assert!(has(&ada, "west").await);
    assert_eq!(local.end(Signal::INT).await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: embedded nodes go through cuts and restarts"]
async fn two_guests_are_cut_from_each_other_while_no_other_node_runs() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let login = dir.path();
    let local = Local::start(login, &login.join("cluster"), 1).await;
    let join = invite(login, "node-1").await;
    let guest = async |name: &str| start(Node::builder().name(name).data_dir(login.join(name)).join(&join)).await;
    let (ada, bob) = (guest("ada").await, guest("bob").await);
    local.prints("settle --wait 80s", "settled after").await;
    local.prints("kill node-1", "killed").await;
    put(&ada, "before").await;
    gets(&bob, "before").await;

    local.prints("cut ada", "cut ada from node-1,bob\n").await;
    put(&ada, "during").await;
    never_gets(&bob, "during").await;
    ada.shutdown().await.unwrap();
    bob.shutdown().await.unwrap();
    let (ada, bob) = (guest("ada").await, guest("bob").await);
    never_gets(&bob, "during").await;
    local.prints("heal", "ended all cuts").await;
    gets(&bob, "during").await;

    // No fault outlives its test.
    local.prints("cut bob", "cut bob").await;
    put(&ada, "after").await;
    local.end(Signal::KILL).await;
    gets(&bob, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for a member that never reports"]
async fn a_member_that_follows_no_faults_prevents_a_cut_and_cannot_join_during_one() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let login = dir.path();
    let mut local = Local::start(login, &login.join("cluster"), 2).await;
    local.prints("cut node-2", "cut node-2 from node-1\n").await;
    // With a file of faults of its own, a node behaves like one of an older version.
    let mut command = program();
    command.args(["run", "--chaos", "--name=old", "--api=127.0.0.1:0", "--listen=127.0.0.1:0", "--vote=off"]);
    command.args(["--join", &invite(login, "node-1").await, "--join", &invite(login, "node-2").await]);
    command.arg("--data-dir").arg(login.join("old")).env(FAULTS_FILE_VARIABLE, login.join("none"));
    let _old = Reaped(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    local.http(0).put("notes/west", json!({ "n": 1 })).await.ok();
    stays(4 * QUIET, async || assert!(!local.has(1, "notes/west").await)).await;

    local.prints("heal", "ended all cuts").await;
    local.shows(|nodes| nodes[0]["alive"] == 3).await;
    assert!(ask(login, "cut node-2").await.failed(1).contains("nothing was cut, because the member old"));
    local.prints("settle --wait 80s", "settled after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_real_cluster_never_looks_for_a_test() {
    let dir = tempfile::tempdir().unwrap();
    let first = Box::pin(Node::builder().name("first").listen("127.0.0.1:0").start()).await.unwrap();
    let joining = || Node::builder().name("second").data_dir(dir.path()).join(&first.listen_addresses()[0]);
    let second = start(joining()).await;
    let ids = [first.cluster().status().cluster_id.unwrap(), first.id().to_string(), second.id().to_string()];
    second.shutdown().await.unwrap();
    let names = ids.map(|id| SocketName::new(&socket_name(&id)));
    let mut listeners = Vec::new();
    for name in &names {
        listeners.push(tokio::net::UnixListener::bind(name.address()).unwrap().into_std().unwrap());
    }
    let second = start(joining()).await;
    put(&first, "later").await;
    gets(&second, "later").await;
    assert!(listeners.iter().map(BlockingListener::accept).all(|accepted| accepted.is_err()));
}

#[tokio::test]
#[ignore = "slow: starts four nodes"]
async fn a_team_has_its_names_and_only_the_server_votes() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let flags = "--names ada,server,bob,cy --set vote=off --set server:vote=on --set cy:ephemeral=on --store sled \
                 --set ada,bob:region=home --set bob:store=redb --set host-report=off";
    let mut local = Local::spawn(dir.path(), &Vec::from_iter(flags.split(' ')));
    local.nodes = local.shows(|_| true).await;
    let voters = local.http(0).get("/v1/voters").await.ok();
    assert_eq!(voters["voters"], json!([local.nodes[1]["node"]]));
    let view = local.http(1).get("/v1/cluster").await.ok();
    for (name, region, is_ephemeral) in [("ada", "home", false), ("server", "", false), ("cy", "", true)] {
        let member = view["members"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
        assert!(member["region"] == region && member["ephemeral"] == is_ephemeral, "{member}");
    }
    local.prints("cut server", "cut server from ada,bob,cy\n").await;
    assert_eq!(local.end(Signal::INT).await, Some(0));
}

#[tokio::test]
async fn bad_names_and_settings_are_refused_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, advice) in [
        ("--names a,A", "give each its own name"),
        ("--names a,../b", "begin with a letter or a digit"),
        ("--names a,,b", "cannot name a node"),
        ("--set vote", "--set node-1:region=eu"),
        ("--set node-4:vote=off", "It has node-1, node-2, node-3"),
        ("--set vot=off", "did you mean `vote`?"),
        ("--set node-1:vote=maybe", "neither `on` nor `off`"),
        ("--set node-1:name=ash", "--names"),
        ("--set listen=127.0.0.1:0", "folkmoot cluster invite"),
        ("--nodes 2 --set node-1:vote=no --set node-2:ephemeral=on", "no node may vote"),
        ("--set vote=off heal", "acts on a running cluster"),
    ] {
        let ended = ask(dir.path(), flags).await;
        assert!(ended.failed(2).contains(advice), "{flags}: {}", ended.stderr);
    }
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn chaos_does_not_take_the_own_writes_of_an_idle_guest_for_work() {
    let scenario = r#"fault = [{ at = "1s", kind = "isolate", node = "node-1", heal = "6s" }]"#;
    let report = chaos(scenario, &[], &format!("{OWN_NODE}; wait")).await.1;
    assert_failures(&report, &["no node accepted a write during a fault"]);
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn chaos_cuts_off_a_leader_that_has_its_own_node() {
    let scenario = include_str!("../../../simulations/builtin/leader.toml").split_once("[cluster]").unwrap().1;
    let faulty = format!(
        r#"{OWN_NODE}; until token=$("$F" lock acquire cron --lease 4s --wait 20s); do sleep 1; done
        while sleep 1; do "$F" lock renew cron --token $token; done > /dev/null 2>&1 &
        while sleep 0.3; do "$F" put "bills/$FOLKMOOT_NODE" {{\"n\":1}} 2> /dev/null; done"#
    );
    let report = chaos(&format!("[cluster]{scenario}"), &[], &faulty).await.1;
    assert_failures(&report, &["after its lease of `cron`"]);
}

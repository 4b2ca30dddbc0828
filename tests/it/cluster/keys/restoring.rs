//! A restore with the join string of the lost cluster keeps its client strings valid.

use serde_json::json;

use super::{invite, is_told_to_join_again, keyed, open, restart, secret_part};
use crate::harness::{Ended, LIMIT, Launch, Node, run_with_input};

const DENIED: i32 = 6;

async fn client_string(node: &Node, name: &str) -> String {
    node.cli(&["token", "create", name, "--role", "write"]).await.ok().trim().to_owned()
}

async fn read(connect: &str) -> Ended {
    run_with_input(&["get", "notes/a"], &[("FOLKMOOT_CONNECT", connect)], "", LIMIT).await
}

/// Writes a checkpoint. Returns the flags that restore it on a new disk, at the addresses of this node.
async fn save(node: &Node) -> Launch {
    node.http.put("notes/a", json!({})).await.ok();
    node.cli(&["checkpoint", "create"]).await.ok();
    let old = &node.launch.data_dir;
    let more = vec![format!("--restore={}", old.join("checkpoints").display())];
    Launch { data_dir: format!("{}-new", old.display()).into(), join: Vec::new(), more, ..node.launch.clone() }
}

#[tokio::test]
#[ignore = "slow"]
async fn client_strings_survive_two_restores_with_a_join_string_from_before_a_rotation() {
    let (mut cluster, string) = keyed(1).await;
    let kept = client_string(&cluster[0], "kept").await;
    let revoked = client_string(&cluster[0], "revoked").await;
    cluster[0].cli(&["token", "rm", "revoked"]).await.ok();
    cluster[0].cli(&["keys", "rotate"]).await.ok();
    for _ in 0..2 {
        let launch = save(&cluster[0]).await;
        cluster.nodes.clear();
        cluster.launch(launch.joining(&string)).await;
        read(&kept).await.ok();
        assert!(read(&revoked).await.failed(DENIED).contains("was revoked"));
    }
    // The old string may stay in the settings, with and without --restore.
    for _ in 0..2 {
        cluster[0].kill();
        restart(&mut cluster[0], &[&string]).await;
        read(&kept).await.ok();
        cluster[0].http.shows("/readyz", |answer| answer["ready"] == true).await;
        cluster[0].launch.more.clear();
    }

    // The old key admits no host. A host with the new key has the old CA, too.
    let new = invite(&cluster[0]).await;
    assert_ne!(secret_part(&new), secret_part(&string));
    cluster.launch(open(cluster.next("sled")).joining(&string)).await;
    is_told_to_join_again(&cluster[1]).await;
    cluster[1].stop().await;
    restart(&mut cluster[1], &[&new]).await;
    cluster.all_joined().await;
    cluster.agree().await;
    cluster[0].kill();
    let api = cluster[1].http.base.replace("http:", "https:");
    run_with_input(&["get", "notes/a"], &[("FOLKMOOT_CONNECT", &kept), ("FOLKMOOT_API", &api)], "", LIMIT).await.ok();
}

#[tokio::test]
async fn a_restore_keeps_the_ca_of_its_join_string_and_no_other() {
    let (mut cluster, _) = keyed(1).await;
    let early = client_string(&cluster[0], "early").await;
    cluster[0].cli(&["keys", "rotate", "--ca"]).await.ok();
    let late = client_string(&cluster[0], "late").await;
    let string = invite(&cluster[0]).await;
    let launch = save(&cluster[0]).await;
    cluster.nodes.clear();
    cluster.launch(launch.joining(&string)).await;
    read(&late).await.ok();
    assert!(read(&early).await.failed(DENIED).contains("not the CA in the client string"));

    let launch = save(&cluster[0]).await;
    cluster.nodes.clear();
    cluster.launch(launch).await;
    assert!(read(&late).await.failed(DENIED).contains("restored without its join string"));
}

#[tokio::test]
async fn a_restore_refuses_the_join_string_of_another_cluster_and_of_a_running_one() {
    let (mut cluster, string) = keyed(1).await;
    let launch = Launch { more: save(&cluster[0]).await.more, ..open(cluster.next("sled")) };
    let other = cluster[0].cli(&["invite", "--new", "127.0.0.1:1", "127.0.0.1:2"]).await;
    for (join, code, cause) in [
        (other.ok().trim(), DENIED, "the join string is for another cluster"),
        (&string, DENIED, "a node still listens"),
        (cluster[0].address(), 2, "cannot join an address"),
    ] {
        assert!(launch.clone().joining(join).refused().await.failed(code).contains(cause), "{cause}");
    }
    cluster[0].kill();
    launch.joining(&string).start().await.http.fields("notes/a").await;
}

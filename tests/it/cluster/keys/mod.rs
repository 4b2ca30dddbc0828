//! Join strings, and the rotation of the cluster key.

mod discovery;
mod hosts;
mod joining;
mod restoring;
mod rotation;

use serde_json::Value;

use crate::harness::{Cluster, Launch, Node, eventually};

/// The flags of a node that other hosts can reach. Such a node creates a cluster key.
pub(super) fn open(launch: Launch) -> Launch {
    Launch { listen: launch.listen.replace("127.0.0.1", "0.0.0.0"), join: Vec::new(), ..launch }
}

pub(super) async fn invite(node: &Node) -> String {
    node.cli(&["invite"]).await.ok().trim().to_owned()
}

/// Starts a cluster with a key, and waits until all nodes vote. Returns the cluster and its join string.
async fn keyed(nodes: usize) -> (Cluster, String) {
    let mut cluster = Cluster::empty().await;
    cluster.launch(open(cluster.next("sled"))).await;
    let string = invite(&cluster[0]).await;
    for _ in 1..nodes {
        cluster.launch(open(cluster.next("sled")).joining(&string)).await;
    }
    cluster.all_joined().await;
    cluster.voters(nodes).await;
    (cluster, string)
}

/// Restarts a node that has stopped, with these values for `--join`.
pub(super) async fn restart(node: &mut Node, join: &[&str]) {
    node.launch.join = join.iter().map(|join| join.to_string()).collect();
    // A restart listens on the first address of the ready line. Keep the open listener.
    node.ready.listen = vec![node.launch.listen.clone()];
    node.restart().await;
}

async fn key_number(node: &Node) -> Value {
    node.http.get("/v1/keys").await.ok()["number"].take()
}

/// Waits until the node says in its status and in its log how it can join again.
async fn is_told_to_join_again(node: &Node) {
    let advice = "the cluster key was rotated, and this node has an old key. Run `folkmoot invite` on another member";
    eventually("the advice in the log", async || node.stderr(), |log| log.contains(advice)).await;
    let status = node.cli(&["status"]).await;
    assert!(status.ok().contains(advice) && !status.ok().contains("members recover"), "{status:?}");
    assert!(status.ok().contains("join file"), "{status:?}");
    assert!(node.http.get("/readyz").await.refused(503, "not-ready").contains(advice));
}

/// A part of a join string that lies within its key.
fn secret_part(string: &str) -> &str {
    &string[30..60]
}

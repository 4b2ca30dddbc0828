//! The history and the conflicts name the access token or the local user behind each write.

use serde_json::{Value, json};

use crate::harness::{Cluster, Node};

async fn token(node: &Node, name: &str) -> String {
    format!("Bearer {}", node.cli(&["token", "create", name, "--role", "write", "--bearer"]).await.ok().trim())
}

async fn put_as(node: &Node, token: &str, percent: u64) {
    let fields = json!({ "percent": percent });
    node.http.ask("PUT", "/v1/docs/flags/checkout", &[("authorization", token)], fields).await.ok();
}

/// `token ada.5f2a` becomes `token ada`, and any local user becomes `user`.
fn short(author: &Value) -> &str {
    let author = author.as_str().unwrap_or("nobody");
    if author.starts_with("user ") { "user" } else { author.split('.').next().unwrap() }
}

#[tokio::test]
async fn each_version_names_its_author_also_at_a_node_that_catches_up_and_restarts() {
    let mut cluster = Cluster::start(2).await;
    let [ada, bob] = [token(&cluster[0], "ada").await, token(&cluster[0], "bob").await];
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    for (token, percent) in [(&ada, 1), (&ada, 2), (&bob, 3), (&ada, 4)] {
        put_as(&cluster[0], token, percent).await;
    }
    cluster[0].cli(&["rm", "flags/checkout"]).await.ok();
    cluster.heal().await;
    cluster.agree().await;
    cluster[1].stop().await;
    cluster.restart(1).await;
    cluster.agree().await;
    for node in [&cluster[0], &cluster[1]] {
        let versions = node.cli(&["--json", "history", "flags/checkout"]).await.json_lines();
        let authors = Vec::from_iter(versions.iter().map(|version| short(&version["authors"][0])));
        assert_eq!(authors, ["user", "token ada", "token bob", "token ada", "token ada"]);
    }
    assert!(cluster[0].cli(&["history", "flags/checkout"]).await.ok().contains(" (token bob."));
    assert!(!cluster[0].cli(&["ls"]).await.ok().contains("write_authors"));
}

#[tokio::test]
async fn each_value_of_a_conflict_names_its_author() {
    let cluster = Cluster::start(2).await;
    let [ada, bob] = [token(&cluster[0], "ada").await, token(&cluster[0], "bob").await];
    put_as(&cluster[0], &bob, 0).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    put_as(&cluster[0], &ada, 10).await;
    put_as(&cluster[1], &bob, 100).await;
    cluster.heal().await;
    let names_both = |page: &Value| {
        let siblings = page["items"][0]["siblings"].as_array().into_iter().flatten();
        siblings
            .map(|it| (it["value"].as_u64(), short(&it["author"])))
            .eq([(Some(100), "token bob"), (Some(10), "token ada")])
    };
    for node in [&cluster[0], &cluster[1]] {
        node.http.shows("/v1/conflicts", names_both).await;
    }
}

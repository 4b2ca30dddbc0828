//! The history and the conflicts name the access token or the local user behind each write.

use serde_json::{Value, json};

use crate::harness::{Cluster, Node, eventually};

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
async fn each_value_of_a_conflict_names_its_author_in_the_list_in_a_read_and_in_the_timeline() {
    let mut cluster = Cluster::start(2).await;
    let [ada, bob] = [token(&cluster[0], "ada").await, token(&cluster[0], "bob").await];
    let schema = json!({ "fields": { "percent": { "type": "contested", "resolver": "manual" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/flags", &[], schema).await.ok();
    put_as(&cluster[0], &bob, 0).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    put_as(&cluster[0], &ada, 10).await;
    put_as(&cluster[1], &bob, 100).await;
    cluster.heal().await;
    let names_both = |siblings: &Value| {
        let siblings = siblings.as_array().into_iter().flatten();
        siblings
            .map(|it| (it["value"].as_u64(), short(&it["author"])))
            .eq([(Some(100), "token bob"), (Some(10), "token ada")])
    };
    for node in [&cluster[0], &cluster[1]] {
        node.http.shows("/v1/conflicts", |page: &Value| names_both(&page["items"][0]["siblings"])).await;
        node.http.shows("/v1/docs/flags/checkout", |read: &Value| names_both(&read["siblings"]["percent"])).await;
    }

    // The records keep their authors after the siblings are gone, and after a restart.
    put_as(&cluster[1], &ada, 50).await;
    cluster.agree().await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    for node in [&cluster[0], &cluster[1]] {
        let told =
            ["node-0 (token ada) wrote 10 and node-1 (token bob) wrote 100", "a write of node-1 (token ada) ended"];
        eventually("the authors", async || timeline(node).await, |text| told.iter().all(|it| text.contains(it))).await;
        let detected = node.cli(&["--json", "timeline", "--kind", "detected"]).await.json_lines();
        let authors = detected[0]["authors"].as_array().unwrap().iter().map(|it| short(&it["author"]));
        assert_eq!(Vec::from_iter(authors), ["token ada", "token bob"]);
        node.cli(&["timeline", "verify"]).await.ok();
    }
}

/// The printed timeline in one line, with `(token ada)` for `(token ada.5f2a)`.
async fn timeline(node: &Node) -> String {
    let ended = node.cli(&["timeline"]).await;
    let shorten = |word: &str| match word.split_once('.') {
        Some((name, rest)) if rest.ends_with(')') => format!("{name})"),
        _ => word.to_owned(),
    };
    Vec::from_iter(ended.ok().split_whitespace().map(shorten)).join(" ")
}

#[tokio::test]
async fn a_decision_of_the_voters_names_who_asked_for_it() {
    let cluster = Cluster::voting(3).await;
    let [ada, bob] = [token(&cluster[0], "ada").await, token(&cluster[0], "bob").await];
    let schema = json!({ "fields": { "owner": { "type": "quorum" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/flags", &[], schema).await.ok();
    put_as(&cluster[0], &ada, 1).await;
    for (node, token, owner) in [(0, &bob, "x"), (1, &ada, "y"), (1, &bob, "z")] {
        cluster.agree().await;
        let headers = [("authorization", token.as_str())];
        let path = "/v1/docs/flags/checkout?durability=quorum";
        cluster[node].http.ask("PATCH", path, &headers, json!({ "owner": owner })).await.ok();
    }
    cluster.agree().await;
    let versions = async || cluster[2].cli(&["--json", "history", "flags/checkout"]).await.json_lines();
    eventually("the authors", versions, |versions| {
        let authors = versions.iter().filter(|it| it["authors"][0].is_string()).map(|it| short(&it["authors"][0]));
        authors.eq(["token bob", "token ada", "token bob", "token ada"])
    })
    .await;
}

//! A search by meaning says so if it lacks vectors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::embeddings::{endpoint, gets_vector};
use super::knowledge::add;
use crate::harness::Cluster;
use crate::harness::conflict::{merge, put_text};
use crate::server::mcp::agent::{post, request};

#[tokio::test]
async fn a_search_says_which_vectors_it_lacks() {
    let mut cluster = Cluster::empty().await;
    let is_up = Arc::new(AtomicBool::new(true));
    cluster.launch(cluster.next("memory").with(format!("--embeddings={}#one", endpoint(is_up.clone()).await))).await;
    let node = &cluster[0];
    let http = &node.http;
    let warning = async |query: Value| http.post("/v1/nearest/notes", query).await.ok()["warning"].take();
    let through_mcp =
        async |tool: &str, arguments: Value| post(http, &[], request(tool, arguments)).await.ok().to_string();
    put_text(http, "/v1/schemas/notes", "embed = 'text'").await.ok();
    for (id, text) in [("good", "Tea"), ("odd", "poison"), ("plain", " ")] {
        http.put(&format!("notes/{id}"), json!({ "text": text })).await.ok();
    }
    gets_vector(http, "notes/good", "Tea", "one").await;
    let lack = "the text of notes/odd has no vector yet";
    assert!(warning(json!({ "text": "x" })).await.to_string().contains(lack));
    assert!(node.cli(&["nearest", "notes", "x"]).await.stderr.contains(lack));
    assert!(through_mcp("find_documents", json!({ "collection": "notes", "near": "x" })).await.contains(lack));
    // The search for other documents is complete.
    assert_eq!(warning(json!({ "text": "x", "prefix": "g" })).await, Value::Null);
    assert_eq!(warning(json!({ "text": "x", "where": "text == 'Tea'" })).await, Value::Null);

    // The vector of an earlier text does not count.
    merge(http, "notes/good", json!({ "text": "poison" })).await;
    assert!(warning(json!({ "text": "x" })).await.to_string().contains("2 texts have no vector yet"));
    http.delete("notes/odd").await.ok();
    merge(http, "notes/good", json!({ "text": "Coffee" })).await;
    gets_vector(http, "notes/good", "Coffee", "one").await;
    assert_eq!(warning(json!({ "text": "x" })).await, Value::Null);
    http.put("notes/old", json!({ "embedding": [100, 1], "embedding_model": "zero" })).await.ok();
    assert!(warning(json!({ "text": "x" })).await.to_string().contains("notes/old is left out"));

    add(http, "a", "Tea").await;
    http.shows("/v1/knowledge?text=tea", |page| page.get("warning").is_none()).await;
    add(http, "p", "poison").await;
    http.shows("/v1/knowledge?text=tea", |page| page["warning"].to_string().contains("1 statement has no")).await;
    is_up.store(false, Ordering::Relaxed);
    let lack = "compared only words";
    assert!(node.cli(&["agent", "knowledge", "ls", "--text", "tea"]).await.stderr.contains(lack));
    assert!(through_mcp("search_knowledge", json!({ "text": "tea" })).await.contains(lack));
    assert!(through_mcp("search_nodes", json!({ "query": "who likes tea?" })).await.contains(lack));
    assert_eq!(http.get("/v1/knowledge").await.ok().get("warning"), None);
}

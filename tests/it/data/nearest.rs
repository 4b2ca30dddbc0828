//! The search by embeddings is exact, and follows writes, catch-ups, conflicts and expiry.

use std::collections::BTreeMap;

use folkmoot_client::{Client, SessionOptions};
use folkmoot_contract::{Durability, Embedding, NearestQuery};
use folkmoot_node::{DocumentWrite, WriteBody};
use serde_json::{Value, json};

use crate::harness::{Cluster, Node, eventually};

const PATH: &str = "/v1/nearest/notes";

/// The ids of the results, separated by spaces.
async fn ids(node: &Node, query: Value) -> String {
    let found = node.http.post(PATH, query).await.ok();
    found["items"].as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

/// Vectors that are so close to each other that one byte for each dimension cannot tell their order.
fn close_vector(n: usize) -> Vec<f32> {
    let noise = |at: usize| xxhash_rust::xxh3::xxh3_64(&(n * 8 + at).to_le_bytes()) as u16 as f32 / 65_536.0;
    (0..8).map(|at| 1.0 + 0.3 * noise(at)).collect()
}

fn cosine(a: &[f32], b: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum::<f64>();
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
}

#[tokio::test]
async fn the_results_equal_those_of_brute_force_while_documents_change() {
    let node = folkmoot_node::Node::builder().history(None).start().await.unwrap();
    let id = |n: usize| format!("{}/{n}", n % 3);
    let mut stored = BTreeMap::new();
    // The first round writes more documents than a search reads in the order of their bounds.
    for (round, step) in [(0, 1), (1, 47), (2, 61)] {
        let mut writes = Vec::new();
        for n in (0..2_600).step_by(step) {
            let vector = close_vector(round * 10_000 + n);
            let embedding = if n % 2 == 0 { json!(vector) } else { json!(Embedding::pack(&vector)) };
            let mut body = WriteBody::Put(json!({ "embedding": embedding, "n": n }).as_object().unwrap().clone());
            stored.insert(n, vector);
            if round == 1 && n % 2 == 1 {
                body = WriteBody::Delete;
                _ = stored.remove(&n);
            }
            writes.push(DocumentWrite::new(format!("notes/{}", id(n)).parse().unwrap(), body));
        }
        for writes in writes.chunks(1_000) {
            node.write(writes.to_vec(), Durability::Memory).await.unwrap();
        }
        type Matches = fn(usize) -> bool;
        let cases: [(_, _, Matches); 3] =
            [("", None, |_| true), ("1/", None, |n| n % 3 == 1), ("", Some("n < 25"), |n| n < 25)];
        for (prefix, filter, matches) in cases {
            let vector = close_vector(round * 10_000 + 2 * step);
            let candidates = stored.iter().filter(|(n, _)| matches(**n));
            let mut best: Vec<_> = candidates.map(|(n, other)| (cosine(&vector, other), id(*n))).collect();
            best.sort_by(|a, b| b.0.total_cmp(&a.0));
            let prefix = prefix.to_owned();
            let filter = filter.map(str::to_owned);
            let query = NearestQuery { limit: 24, prefix, filter, ..NearestQuery::of(Embedding::pack(&vector)) };
            let found = node.nearest("notes", query.clone()).await.unwrap();
            assert_eq!((found.items.len(), found.warning), (24, None));
            for ((score, id, _), wanted) in found.items.iter().zip(best) {
                assert!(*id == wanted.1 && (score - wanted.0).abs() < 1e-9, "{id} {score}, {wanted:?}: {query:?}");
            }
        }
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_search_follows_a_catch_up_a_conflict_a_schema_and_an_expiry() {
    let cluster = Cluster::start(2).await;
    let here = &cluster[0];
    let there = &cluster[1];
    let east = json!({ "vector": [1, 0] });
    for (id, embedding) in [("a", [1, 0]), ("b", [2, 1]), ("c", [1, 1]), ("d", [0, 1])] {
        here.http.put(&format!("notes/{id}"), json!({ "embedding": embedding })).await.ok();
    }
    cluster.agree().await;
    assert_eq!(ids(here, east.clone()).await, "a b c d");
    cluster.partition(&[&[0], &[1]]).await;
    here.http.put("notes/b", json!({ "embedding": [-1, 0] })).await.ok();
    assert_eq!(ids(here, east.clone()).await, "a c d b");
    there.http.delete("notes/a").await.ok();
    there.http.put("notes/b", json!({ "embedding": [1, 2] })).await.ok();
    there.http.put("notes/e", json!({ "embedding": [[-1, 0], [3, 0]], "alive": true })).await.ok();
    cluster.heal().await;
    cluster.agree().await;
    // With one result, a wrong bound would hide the best document.
    assert_eq!(ids(here, json!({ "vector": [1, 2], "limit": 1 })).await, "b");
    assert_eq!(ids(here, east.clone()).await, "e c b d");

    let schema = json!({ "ttl_delete": true, "fields": { "alive": { "type": "lww", "ttl_ms": 1 } } });
    here.http.delete("notes/c").await.ok();
    here.http.ask("PUT", "/v1/schemas/notes?force=true", &[], schema).await.ok();
    eventually("the document expires", async || ids(here, east.clone()).await, |ids| ids == "b d").await;
}

#[tokio::test]
async fn wrong_vectors_are_refused_and_wrong_documents_are_named() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let warning = async |query| node.http.post(PATH, query).await.ok()["warning"].as_str().unwrap().to_owned();
    node.http.put("notes/good", json!({ "embedding": [3, 4], "text": "hello" })).await.ok();
    for (query, words) in [
        (json!({ "vector": [1, 2, 3] }), "has 3 dimensions, but the embedding of notes/good has 2"),
        (json!({ "vector": [0, 0] }), "only zeros"),
        (json!({ "vector": [] }), "has 0 dimensions"),
        (json!({ "vector": Embedding::pack(&[1.0, f32::NAN]) }), "NaN or infinity at index 1"),
        (json!({ "vector": "AAA=" }), "is not an embedding"),
        (json!({ "vector": [1, 2], "limit": 0 }), "`limit` must be from 1 to 1000"),
        (json!({ "vector": [1, 2], "field": "f".repeat(300) }), "`field` must be from 1 to 128"),
    ] {
        let reply = node.http.post(PATH, query).await;
        assert!(reply.status == 400 && reply.json()["detail"].as_str().unwrap().contains(words), "{}", reply.json());
    }
    node.http.post(PATH, json!({ "vector": [1, 2], "where": "txet == 1" })).await.refused(400, "bad-query");
    assert!(warning(json!({ "vector": [1, 2], "field": "typo" })).await.contains("no document has an embedding"));
    for (embedding, words) in [
        (json!([1, 2, 3]), "has 3 dimensions"),
        (json!([0, 0]), "only zeros"),
        (json!([[1, 2], [1]]), "with 2 and with 1 dimensions"),
        (json!({ "a": 1 }), "is not an embedding"),
    ] {
        node.http.put("notes/bad", json!({ "embedding": embedding })).await.ok();
        let warning = warning(json!({ "vector": [1, 2] })).await;
        assert!(warning.starts_with("notes/bad is left out") && warning.contains(words), "{warning}");
    }
    let printed = node.cli(&["nearest", "notes", "[4e300, 3e300]"]).await;
    assert_eq!(printed.ok(), "0.9600\tgood\t{\"text\":\"hello\"}\n");
    assert!(printed.stderr.contains("notes/bad is left out"), "{printed:?}");

    // A token learns nothing about the documents outside its prefix.
    let token = node.cli(&["token", "create", "t", "--role", "read", "--collections", "notes/g*", "--bearer"]).await;
    let client = Client::new(&node.http.base).unwrap().with_token(token.ok().trim()).unwrap();
    let session = client.session(SessionOptions::default());
    let all = NearestQuery::of(Embedding::pack(&[1.0, 2.0]));
    assert_eq!(session.nearest("notes", &all).await.unwrap_err().code(), Some("forbidden"));
    let own = NearestQuery { prefix: "g".into(), select: Some("embedding".into()), ..all };
    let found = session.nearest("notes", &own).await.unwrap();
    assert_eq!((found.items.len(), found.warning), (1, None));
    assert_eq!(json!(found.items[0].document.fields), json!({ "embedding": [3, 4] }));

    node.http.delete("notes/bad").await.ok();
    assert_eq!(node.http.post(PATH, json!({ "vector": [1, 2] })).await.ok()["warning"], Value::Null);
}

//! A node with an embeddings endpoint compares and finds plain texts by their meaning.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, StatusCode};
use folkmoot_contract::Embedding;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::knowledge::{add, items};
use crate::daemon::alerts::with_file;
use crate::harness::conflict::{listed, merge, put_text};
use crate::harness::{Cluster, Http, eventually};
use crate::server::mcp::agent::{call, entity};

/// The vector of a text is `[100, its length]`. Refuses the text `poison`, and any key but `secret`.
pub async fn endpoint(is_up: Arc<AtomicBool>) -> String {
    let answer = move |headers: HeaderMap, body: String| async move {
        let request: Value = serde_json::from_str(&body).unwrap();
        let texts = request["input"].as_array().unwrap();
        if !is_up.load(Ordering::Relaxed)
            || texts.contains(&json!("poison"))
            || headers["authorization"] != "Bearer secret"
        {
            return Err(StatusCode::INTERNAL_SERVER_ERROR);
        }
        let data: Value =
            texts.iter().map(|text| json!({ "embedding": [100, text.as_str().unwrap().len()] })).collect();
        Ok(json!({ "data": data }).to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://:secret@{}/v1", listener.local_addr().unwrap());
    let router = axum::Router::new().route("/v1/embeddings", axum::routing::post(answer));
    tokio::spawn(async { axum::serve(listener, router).await });
    url
}

pub async fn gets_vector(http: &Http, document: &str, text: &str, model: &str) {
    let vector = json!(Embedding::pack(&[100.0, text.len() as f32]));
    let has_it = |fields: &Value| fields["embedding"] == vector && fields["embedding_model"] == model;
    eventually("the vector", async || http.fields(document).await, has_it).await;
}

#[tokio::test]
async fn writes_succeed_while_the_endpoint_is_down_and_get_their_vectors_later() {
    let mut cluster = Cluster::empty().await;
    let is_up = Arc::new(AtomicBool::new(false));
    let url = endpoint(is_up.clone()).await;
    let launch = cluster.next("redb");
    cluster.launch(launch.clone().with(format!("--embeddings={url}#one"))).await;
    let http = &cluster[0].http;
    for (id, text) in
        [("p", "poison"), ("a", "The box died"), ("b", "Our machine has passed away"), ("c", "The port is 1")]
    {
        assert_eq!(add(http, id, text).await["findings"], json!([]));
    }
    assert_eq!(add(http, "d", "The port is 2").await["findings"][0]["class"], "contradiction");
    http.post("/v1/nearest/knowledge", json!({ "text": "x" })).await.refused(502, "no-embeddings");
    http.put("knowledge/own", json!({ "type": "other", "content": "x", "embedding": [1, 2] })).await.ok();

    is_up.store(true, Ordering::Relaxed);
    gets_vector(http, "knowledge/a", "The box died", "one").await;
    eventually("the duplicate", async || listed(http, "").await, |all| all.iter().any(|it| it["class"] == "duplicate"))
        .await;
    merge(http, "knowledge/a", json!({ "content": "Tea" })).await;
    gets_vector(http, "knowledge/a", "Tea", "one").await;
    cluster[0].logs("endpoint failed").await;
    assert!(!cluster[0].stderr().contains(":secret"));

    cluster[0].stop().await;
    let node = launch.with(format!("--embeddings={url}#two")).start().await;
    gets_vector(&node.http, "knowledge/a", "Tea", "two").await;
    assert_eq!(node.http.fields("knowledge/own").await["embedding"], json!([1, 2]));
}

#[tokio::test]
async fn an_endpoint_that_is_down_raises_an_alert_that_ends_without_a_request() {
    let mut cluster = Cluster::empty().await;
    let is_up = Arc::new(AtomicBool::new(false));
    let (launch, _) = with_file(&cluster, "sample_every = '200ms'\n[rules]\nembeddings_failed = { for = '0s' }");
    cluster.launch(launch.with(format!("--embeddings={}#one", endpoint(is_up.clone()).await))).await;
    let alerts = async || cluster[0].http.get("/v1/alerts").await.ok()["alerts"].to_string();
    // The node finds the first failure at its start, and the second one through a search.
    for _ in 0..2 {
        eventually("the alert", alerts, |all| all.contains("embeddings_failed") && all.contains("answered 500")).await;
        is_up.store(true, Ordering::Relaxed);
        eventually("its end", alerts, |all| !all.contains("embeddings_failed")).await;
        is_up.store(false, Ordering::Relaxed);
        items(&cluster[0].http, "?text=tea").await;
    }
}

#[tokio::test]
async fn equal_words_and_vectors_make_no_duplicate_if_roles_or_signs_differ() {
    let cluster = Cluster::start(1).await;
    for (one, other, class) in [
        ("The store is at -5 degrees", "The store is at 5 degrees", "contradiction"),
        ("Ada prefers tea over coffee", "Ada prefers coffee over tea", "contradiction"),
        ("Ada owes Bob 50 dollars", "Bob owes Ada 50 dollars", "overlap"),
        ("Move the VM from ash to oak", "Move the VM from oak to ash", "overlap"),
        ("The min is 3 and the max is 5", "The min is 5 and the max is 3", "overlap"),
        ("Ada flies to Rome", "Ada flies from Rome", "overlap"),
        ("All hosts are patched", "Some hosts are patched", "overlap"),
        ("You must restart the node", "You may restart the node", "overlap"),
        ("Ada likes C++", "Ada likes C#", "overlap"),
        ("The load is > 5", "The load is < 5", "overlap"),
        ("The plan costs $50", "The plan costs €50", "overlap"),
        ("The store is at about -20 degrees", "The store is at -21 degrees", "duplicate"),
        ("Ada calls Bob", "Bob is called by Ada", "duplicate"),
        ("Ada likes tea and coffee", "Ada likes coffee and tea", "duplicate"),
        ("Ada is the leader", "The leader is Ada", "duplicate"),
    ] {
        let [first, second] = [one, other].map(|text| json!({ "type": one, "content": text, "embedding": [1] }));
        cluster[0].http.post("/v1/knowledge", first).await.ok();
        let answer = cluster[0].http.post("/v1/knowledge/similar", second).await.ok();
        assert_eq!(answer["findings"][0]["class"], class, "{one} / {other}");
    }
}

#[tokio::test]
async fn another_member_adds_the_vector_for_a_node_without_an_endpoint() {
    let mut cluster = Cluster::start(1).await;
    let url = endpoint(Arc::new(AtomicBool::new(true))).await;
    let launch = cluster.next("memory").joining(cluster[0].address()).with(format!("--embeddings={url}#one"));
    cluster.launch(launch).await;
    add(&cluster[0].http, "a", "Tea").await;
    gets_vector(&cluster[0].http, "knowledge/a", "Tea", "one").await;
    let refusal = cluster[0].http.post("/v1/nearest/knowledge", json!({ "text": "Tea" })).await;
    assert!(refusal.refused(400, "bad-vector").contains("--embeddings"));
}

#[tokio::test]
#[ignore = "needs all-MiniLM-L6-v2: run .ci/install minilm"]
async fn the_real_minilm_finds_other_wordings_but_takes_no_opposite_for_a_duplicate() {
    let folder = std::env::var("CI_TOOLS").expect("run `source .ci/env`") + "/minilm";
    let mut command = tokio::process::Command::new(format!("{folder}/bin/python"));
    command.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/embeddings/endpoint.py"), &folder]);
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let url = BufReader::new(server.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("memory").with(format!("--embeddings={url}#minilm"))).await;
    let http = &cluster[0].http;

    for (id, one, other, is_duplicate) in [
        ("meeting", "The meeting was postponed until next week", "The meeting has been delayed to next week", true),
        ("peak", "Makalu is the fifth highest mountain", "Makalu is the second highest mountain", false),
        ("gold", "The central bank buys gold every year", "The central bank sells gold every year", false),
        ("cache", "The cache of the proxy is on", "The cache of the proxy is off", false),
    ] {
        add(http, id, one).await;
        let mut question = json!({ "type": "fact", "content": other });
        let compare = async |question: &Value| {
            http.post("/v1/knowledge/similar", question.clone()).await.ok()["findings"][0].take()
        };
        let fits =
            |found: &Value| found["cosine"].as_f64() > Some(0.8) && (found["class"] == "duplicate") == is_duplicate;
        eventually(other, async || compare(&question).await, fits).await;
        question["cosine"] = json!(1);
        assert_ne!(compare(&question).await["class"], "duplicate", "the words alone");
    }
    eventually(
        "a statement",
        async || items(http, "?text=tallest%20peaks").await,
        |all| all.len() == 1 && all[0]["id"] == "peak",
    )
    .await;

    http.put("notes/disk", json!({ "text": "the disk is full" })).await.ok();
    put_text(http, "/v1/schemas/notes", "embed = 'text'").await.ok();
    http.put("notes/cat", json!({ "text": "the cat sleeps" })).await.ok();
    for (text, id) in [("no storage space left", "disk"), ("a napping kitten", "cat")] {
        let nearest = async || cluster[0].cli(&["nearest", "notes", text]).await.ok().to_owned();
        eventually(text, nearest, |rows| rows.lines().count() == 2 && rows.split('\t').nth(1) == Some(id)).await;
        assert_eq!(
            call(http, "find_documents", json!({ "collection": "notes", "near": text })).await["items"][0]["id"],
            id
        );
    }

    let bob = entity("Bob", &["repairs bicycles"]);
    call(http, "create_entities", json!({ "entities": [entity("Ada", &["prefers green tea"]), bob] })).await;
    let search = async || call(http, "search_nodes", json!({ "query": "who can fix my bike?" })).await;
    eventually("the entity", search, |graph| graph["entities"] == json!([bob])).await;
    call(http, "delete_entities", json!({ "entityNames": ["Bob"] })).await;
    eventually("its vector goes too", async || http.list("observation_vectors").await.len(), |left| *left == 1).await;
}

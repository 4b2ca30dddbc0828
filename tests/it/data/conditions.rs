//! Each answer gives a document its ETag, and no condition that has lost its value passes for no condition.

use folkmoot_client::{Address, Change, Client, Document, ProblemKind, RequestOptions, SessionOptions, WriteOptions};
use futures::StreamExt;
use serde_json::{Map, Value, json};

use crate::harness::{Cluster, Http};
use crate::server::mcp::agent::{call, failed, post, request};
use crate::server::socket::peer::Peer;

const NOTE: &str = "/v1/docs/notes/a";

async fn current_etag(http: &Http) -> Value {
    json!(http.get(NOTE).await.header("etag"))
}

/// Reads server-sent events up to the first one with this name, and returns its data.
async fn sent_event(mut stream: reqwest::Response, name: &str) -> Value {
    let mut text = String::new();
    loop {
        text += str::from_utf8(&stream.chunk().await.unwrap().unwrap()).unwrap();
        let Some((_, event)) = text.split_once(&format!("event: {name}\n")) else { continue };
        let Some((event, _)) = event.split_once("\n\n") else { continue };
        return serde_json::from_str(event.split_once("data: ").unwrap().1).unwrap();
    }
}

#[tokio::test]
async fn each_event_and_each_answer_has_the_etag_of_its_document() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let watch = http.open("/v1/watch?prefix=notes/", &[]).await;
    let mut peer = Peer::open(http).await;
    peer.subscribe(json!({ "sub": "s", "kind": "watch", "prefix": "notes/", "deltas": true })).await;
    peer.expect(&["synced"]).await;
    let since = call(http, "watch_documents", json!({ "prefix": "notes/" })).await["next"].clone();

    // The document is large enough to travel as a delta.
    http.put("notes/a", json!({ "n": 1, "embedding": [1, 0], "text": "x".repeat(2_000) })).await.ok();
    let etag = current_etag(http).await;
    assert_eq!(sent_event(watch, "put").await["etag"], etag);
    assert_eq!(peer.expect(&["put a"]).await["etag"], etag);
    peer.subscribe(json!({ "sub": "docs", "kind": "docs", "prefix": "notes" })).await;
    assert_eq!(peer.expect(&["enter a"]).await["etag"], etag);
    let filtered = http.open("/v1/watch?prefix=notes&where=n%3D%3D1", &[]).await;
    assert_eq!(sent_event(filtered, "enter").await["etag"], etag);

    assert_eq!(http.get(NOTE).await.ok()["etag"], etag);
    for query in ["", "?where=n%3D%3D1", "?select=n", "?sort=n"] {
        assert_eq!(http.get(&format!("/v1/docs/notes{query}")).await.ok()["items"][0]["etag"], etag, "{query}");
    }
    assert_eq!(http.post("/v1/nearest/notes", json!({ "vector": [1, 0] })).await.ok()["items"][0]["etag"], etag);

    let unquoted = etag.as_str().unwrap().trim_matches('"');
    assert_eq!(call(http, "read_document", json!({ "document": "notes/a" })).await["etag"], unquoted);
    for search in [json!({ "collection": "notes" }), json!({ "collection": "notes", "near": [1, 0] })] {
        assert_eq!(call(http, "find_documents", search).await["items"][0]["etag"], unquoted);
    }
    let watched =
        call(http, "watch_documents", json!({ "prefix": "notes/", "since": since, "wait_seconds": 30 })).await;
    assert_eq!(watched["changes"][0]["etag"], unquoted);
}

#[tokio::test]
async fn a_past_version_has_an_etag_that_each_write_refuses() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let at = http.put("notes/a", json!({ "n": 1 })).await.ok()["dot"].as_str().unwrap().to_owned();
    http.put("notes/a", json!({ "n": 2 })).await.ok();

    assert_eq!(http.get(&format!("{NOTE}?at={at}")).await.ok()["etag"], "");
    for query in ["", "&where=n%3D%3D1"] {
        assert_eq!(http.get(&format!("/v1/docs/notes?at={at}{query}")).await.ok()["items"][0]["etag"], "");
    }
    assert_eq!(sent_event(http.open("/v1/watch?prefix=notes/&from=-1h", &[]).await, "put").await["etag"], "");
    let past = call(http, "read_document", json!({ "document": "notes/a", "at": at })).await;
    let write =
        request("write_document", json!({ "document": "notes/a", "set": { "n": 3 }, "if_match": past["etag"] }));
    assert!(failed(post(http, &[], write).await.ok()).contains("is empty"));
    assert_eq!(http.fields("notes/a").await, json!({ "n": 2 }));
}

#[tokio::test]
async fn a_condition_without_a_value_or_at_the_wrong_operation_is_refused() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.put("notes/a", json!({ "n": 1 })).await.ok();

    for empty in ["", "\"\"", "null", "undefined"] {
        for name in ["if-match", "if-none-match"] {
            http.ask("PUT", NOTE, &[(name, empty)], json!({})).await.refused(400, "bad-request");
        }
    }
    for empty in ["", "null"] {
        assert!(cluster[0].cli(&["put", "notes/a", "{}", "--if-match", empty]).await.failed(2).contains("no ETag"));
        cluster[0].cli(&["rm", "notes/a", "--if-match", empty]).await.failed(2);
    }
    for empty in [json!(null), json!("")] {
        let write = json!({ "op": "delete", "collection": "notes", "id": "a", "if_match": empty });
        http.post("/v1/batch", json!({ "writes": [write] })).await.refused(400, "bad-json");
        let head = json!({ "method": "PUT", "path": NOTE, "content-type": "application/json", "if-match": empty });
        let lines = [("content-type", "application/x-ndjson")];
        let shared = http.send("POST", "/v1/writes", &lines, format!("{head}\n{{}}\n")).await.unwrap();
        assert_eq!(shared.ok()["results"], json!([null]));
    }
    let batch = json!({ "writes": [{ "op": "delete", "collection": "notes", "id": "a" }] });
    http.ask("POST", "/v1/batch", &[("if-match", "\"old\"")], batch).await.refused(400, "bad-request");
    assert_eq!(http.fields("notes/a").await, json!({ "n": 1 }));

    let report = json!({ "token": null, "progress": 1 });
    assert!(http.post("/v1/tasks/t/progress", report).await.refused(400, "bad-json").contains("is null"));
}

#[tokio::test]
async fn in_rust_the_etag_of_any_document_guards_a_write() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let client = Client::new(&format!("127.0.0.1:{}", cluster[0].ready.api_port())).unwrap();
    let session = client.session(SessionOptions::default());
    let note = Address::new("notes", "a").unwrap();
    let based_on = |read: &Document| {
        let request = RequestOptions { if_match: read.etag.clone(), ..RequestOptions::default() };
        WriteOptions { request, ..WriteOptions::default() }
    };
    let put = async |read: &Document| session.put(&note, Map::new(), &based_on(read)).unwrap().await;
    let at = http.put("notes/a", json!({ "n": 1 })).await.ok()["dot"].as_str().unwrap().to_owned();
    let mut changes = session.subscribe("notes", None);
    let Some(Ok(Change::Enter(outdated))) = changes.next().await else { panic!("the document does not enter") };
    assert_eq!(changes.next().await.unwrap().unwrap(), Change::Synced);
    http.put("notes/a", json!({ "n": 2 })).await.ok();
    let Some(Ok(Change::Update(current))) = changes.next().await else { panic!("the update is missing") };

    assert_eq!(put(&outdated).await.unwrap_err().kind(), Some(ProblemKind::PreconditionFailed));
    let past = client.history().get(&note, &at).await.unwrap();
    let from_an_older_node = serde_json::from_value(json!({ "id": "a", "fields": {}, "siblings": {} })).unwrap();
    for read in [past, from_an_older_node] {
        assert!(put(&read).await.unwrap_err().to_string().contains("`if_match` is empty"));
        let direct = client.documents().delete(&note, &based_on(&read)).await;
        assert!(direct.unwrap_err().to_string().contains("`if_match` is empty"));
    }
    assert_eq!(http.fields("notes/a").await, json!({ "n": 2 }));
    put(&current).await.unwrap();
}

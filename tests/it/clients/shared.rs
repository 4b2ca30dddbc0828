//! The concurrent writes of one Rust `Client` share requests. The conformance script checks the same for sessions.

use std::collections::BTreeSet;

use folkmoot_client::{Address, Body, Client, ProblemKind, RequestOptions, WriteOptions};
use futures::future::join_all;
use serde_json::{Map, json};

use crate::harness::Cluster;

const WRITERS: usize = 64;

#[tokio::test]
async fn concurrent_writes_of_one_client_share_requests_and_keep_their_own_results() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let address = |id: &str| Address::new("jobs", id).unwrap();
    let client = Client::new(&format!("127.0.0.1:{}", node.ready.api_port())).unwrap();
    node.http.put("jobs/large", json!({ "text": "x".repeat(100_000) })).await.ok();
    let documents = client.documents();
    let usual = WriteOptions::default();
    let upsert = WriteOptions { upsert: true, ..WriteOptions::default() };
    let request = RequestOptions { create_only: true, ..RequestOptions::default() };
    let create = WriteOptions { request, ..WriteOptions::default() };
    let count = address("count");
    let race = address("race");
    let large = address("large");

    let increment = || documents.patch(&count, Body::operations(json!([{ "field": "n", "incr": 1 }])), &upsert);
    let (counted, slow, created) = tokio::join!(
        join_all((0..WRITERS).map(|_| increment())),
        documents.put(&large, Map::new(), &usual),
        join_all((0..WRITERS).map(|_| documents.put(&race, Map::new(), &create))),
    );
    let dots = BTreeSet::from_iter(counted.into_iter().map(|receipt| receipt.unwrap().dot.unwrap()));
    assert_eq!(dots.len(), WRITERS);
    assert_eq!(node.http.fields("jobs/count").await, json!({ "n": WRITERS }));
    slow.unwrap();
    assert_eq!(node.http.fields("jobs/large").await, json!({}));
    let refusals = Vec::from_iter(created.into_iter().filter_map(Result::err).map(|error| error.kind()));
    assert_eq!(refusals, [Some(ProblemKind::PreconditionFailed); WRITERS - 1]);

    let requests = async |label: &str| node.http.metric_where("folkmoot_http_requests_total", label).await;
    assert_eq!(requests("method=\"PATCH\",status=\"200\"").await, WRITERS as f64);
    let shared = requests("/v1/writes").await;
    assert!((1.0..=16.0).contains(&shared), "{shared} shared requests");
}

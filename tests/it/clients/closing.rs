//! The writes and releases that are still on their way when a Rust client ends.

use std::time::Duration;

use folkmoot::Client;
use folkmoot::client::{Session, SessionError, SessionOptions, WriteOptions};
use folkmoot::quorum::LockOptions;
use folkmoot_client::Address;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::harness::Cluster;

fn count(session: &Session, times: usize) {
    for _ in 0..times {
        session.incr(&Address::new("stats", "a").unwrap(), "n", 1, &WriteOptions::default()).unwrap();
    }
}

#[tokio::test]
async fn close_sends_the_queued_writes_and_the_releases_of_dropped_guards() {
    let cluster = Cluster::voting(1).await;
    let client = Client::new(&cluster[0].ready.api).unwrap();
    let session = client.session(SessionOptions::default());
    let options = LockOptions { lease: Duration::from_secs(600), ..LockOptions::of("ash") };
    let guard = session.lock("backup").acquire(&options).await.unwrap();
    count(&session, 300);
    drop(guard);
    session.close().await.unwrap();
    assert_eq!(json!(client.locks().get("backup").await.unwrap())["holder"], json!(null));
    assert_eq!(cluster[0].http.fields("stats/a").await, json!({ "n": 300 }));
    let late = session.delete(&Address::new("stats", "a").unwrap(), &WriteOptions::default());
    assert!(matches!(late, Err(SessionError::Unavailable(_))));
}

#[tokio::test]
#[ignore = "deep timed: a drop waits only 2 s for an answer"]
async fn the_drop_of_a_session_waits_for_its_writes() {
    let cluster = Cluster::start_alone(1).await;
    count(&Client::new(&cluster[0].ready.api).unwrap().session(SessionOptions::default()), 300);
    assert_eq!(cluster[0].http.fields("stats/a").await, json!({ "n": 300 }));
}

#[tokio::test]
async fn close_counts_the_writes_that_no_node_has_confirmed() {
    // This server hands out a ticket, takes the first write, and never answers again.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = SessionOptions { timeout: Duration::from_secs(2), ..SessionOptions::default() };
    let session = Client::new(&listener.local_addr().unwrap().to_string()).unwrap().session(options);
    count(&session, 3);
    let mut links = Vec::new();
    loop {
        let (mut link, _) = listener.accept().await.unwrap();
        let mut head = [0; 4096];
        if link.read(&mut head).await.unwrap() > 0 && head.starts_with(b"PATCH") {
            links.push(link);
            break;
        }
        let _ = link.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{\"ticket\":\"t\"}").await;
    }
    let error = session.close().await.unwrap_err();
    assert!(matches!(error, SessionError::OutcomeUnknown(_)), "{error}");
    assert!(error.to_string().contains("2 not sent, 1 with an unknown outcome"), "{error}");
    session.close().await.unwrap();
}

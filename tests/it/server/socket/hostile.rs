//! Clients that are slow, silent, too fast or wrong harm only themselves.

use std::time::{Duration, Instant};

use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_tungstenite::tungstenite::Message;

use super::peer::{Peer, docs, fill, summary_shows};
use crate::harness::{Cluster, LIMIT};

const WINDOW_BYTES: usize = 65_536;

#[tokio::test]
#[ignore = "slow"]
async fn a_slow_reader_of_a_huge_subscription_gets_one_window_and_loses_nothing() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    fill(http, "many", 1_000, json!({ "n": 0 })).await;
    // This filter needs one of the four turns for each step. The slow readers must not keep these turns.
    let costly = |prefix| json!({ "kind": "docs", "prefix": prefix, "where": "n + 1 > 0" });
    let mut slow = Vec::new();
    for _ in 0..5 {
        let mut peer = Peer::open(http).await;
        peer.subscribe(costly("many")).await;
        slow.push(peer);
    }
    summary_shows(http, |summary| summary["waiting"] == 5).await;
    let mut other = Peer::open(http).await;
    other.subscribe(costly("many/0999")).await;
    other.expect(&["enter 0999", "synced"]).await;
    http.put("many/0999", json!({ "n": 1 })).await.ok();
    other.expect(&["update 0999"]).await;

    let mut peer = slow.remove(0);
    let mut bytes = 0;
    while bytes < WINDOW_BYTES {
        let event = peer.frame().await;
        assert_eq!(event["id"], format!("{:04}", peer.seq - 1));
        bytes += event.to_string().len();
    }
    peer.expect_nothing().await;
    peer.ack().await;
    let mut last = Value::Null;
    while peer.seq < 1_000 {
        last = peer.expect(&[&format!("enter {:04}", peer.seq)]).await;
    }
    assert_eq!(last["fields"]["n"], 1, "a late event has the newest state");
    peer.expect(&["synced"]).await;
}

#[tokio::test]
async fn silent_and_stalled_clients_are_closed_and_an_idle_one_stays() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let short = "?timeout_ms=1000";
    fill(http, "large", 2, json!({ "text": "x".repeat(WINDOW_BYTES) })).await;
    let mut idle = Peer::with(http, "?timeout_ms=4000", &[]).await;
    let silent = Peer::with(http, short, &[]).await;
    // This client answers pings while it waits, but acknowledges nothing.
    let mut stalled = Peer::with(http, "?timeout_ms=3000", &[]).await;
    stalled.subscribe(docs("large")).await;
    let pinged = async {
        for _ in 0..3 {
            assert!(matches!(idle.socket.next().await, Some(Ok(Message::Ping(_)))));
        }
    };
    let closed = async {
        assert_eq!(stalled.frame().await["id"], "0000");
        assert_eq!(stalled.frame().await, json!({ "closed": 4408 }));
    };
    tokio::time::timeout(LIMIT, futures::future::join(pinged, closed)).await.unwrap();
    idle.expect_nothing().await;
    drop(idle);
    summary_shows(http, |it| it["connections"] == 0 && it["subscriptions"] == 0 && it["reserved_bytes"] == 0).await;
    summary_shows(http, |summary| summary["closed"] == json!({ "left": 1, "silent": 1, "slow": 1 })).await;
    drop(silent);
}

#[tokio::test]
async fn a_flood_is_slowed_down_and_bad_frames_close_their_connection() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let mut flooder = Peer::open(http).await;
    let start = Instant::now();
    for _ in 0..300 {
        flooder.socket.feed(Message::Ping(Default::default())).await.unwrap();
    }
    flooder.expect_nothing().await;
    assert!(start.elapsed() >= Duration::from_millis(900), "200 frames at once, and then 100 per second");

    let subscribe = r#"{"type": "subscribe", "sub": "s", "kind": "alerts", "filter": "n > 1"}"#;
    for (message, cause) in [
        (Message::text("{"), "not valid"),
        (Message::text(r#"{"type": "put"}"#), "`put`"),
        (Message::text(subscribe), "`filter`"),
        (Message::text(r#"{"type": "subscribe", "sub": "", "kind": "alerts"}"#), "1 to 64 bytes"),
        (Message::text(r#"{"type": "ack", "seq": 1}"#), "has sent 0"),
        (Message::binary(vec![1]), "binary"),
    ] {
        let mut peer = Peer::open(http).await;
        peer.socket.send(message).await.unwrap();
        let error = peer.frame().await;
        assert!(error["problem"]["detail"].as_str().unwrap().contains(cause), "{error}");
        assert_eq!(peer.frame().await, json!({ "closed": 4400 }));
    }
    // A header that announces exabytes, and a message of endless empty fragments.
    let exabytes = [[0x81, 0xff].as_slice(), &[0x7f; 12]].concat();
    let fragments = [vec![0x01, 0x80, 0, 0, 0, 0], [0, 0x80, 0, 0, 0, 0].repeat(18_000)].concat();
    for bytes in [exabytes, fragments] {
        let mut peer = Peer::open(http).await;
        peer.socket.get_mut().write_all(&bytes).await.unwrap();
        assert_eq!(peer.frame().await["problem"]["status"], 413);
        assert_eq!(peer.frame().await, json!({ "closed": 1009 }));
    }
}

#[tokio::test]
async fn the_longest_names_position_and_clock_fit_into_one_frame() {
    use base64::Engine;
    use folkmoot_contract::base::session::TOKEN_REPLICAS_MAX;
    use folkmoot_fleet::messages::{GROUPS_MAX, PAGE_MAX};

    let cluster = Cluster::start(1).await;
    let mut peer = Peer::open(&cluster[0].http).await;
    // Each replica has a key of 5 bytes, and the longest number.
    let entry = |replica: usize| [&replica.to_le_bytes()[..5], &[0xff; 9], &[1]].concat();
    let empty = folkmoot::SessionToken::default().to_string();
    let base64 = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    let mut clock = base64.decode(empty).unwrap();
    clock.extend((0..TOKEN_REPLICAS_MAX).flat_map(entry));
    let request = json!({
        "kind": "messages",
        "name": "n".repeat(128),
        "groups": Vec::from_iter((0..GROUPS_MAX).map(|group| format!("{group:0128}"))),
        "task": "t".repeat(512),
        "since": format!("m{}", String::from_iter((0..PAGE_MAX).map(|stream| format!("{stream:08}AAAAAAAB")))),
        "clock": base64.encode(clock),
    });
    // The node has read the frame, and has none of these replicas.
    let answer = peer.try_subscribe(request).await;
    assert_eq!(answer["problem"]["type"], "urn:folkmoot:problem:behind", "{answer}");
}

#[tokio::test]
async fn a_wrong_subscription_gets_an_error_and_the_connection_stays() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.put("things/a", json!({ "host": "ash" })).await.ok();
    let mut peer = Peer::open(http).await;
    for (request, cause) in [
        (json!({ "kind": "mail" }), "use `docs`"),
        (json!({ "kind": "docs" }), "one collection"),
        (json!({ "kind": "docs", "prefix": "things", "where": "hots == 1" }), "host"),
        (json!({ "kind": "conflicts", "where": "true" }), "only `docs` takes a filter"),
        (docs(&"x".repeat(1_000)), "longer"),
    ] {
        let problem = peer.try_subscribe(request).await["problem"].take();
        assert!(problem["status"] == 400 && problem["detail"].as_str().unwrap().contains(cause), "{problem}");
    }
    for sub in 0..64 {
        peer.subscribe(json!({ "sub": sub.to_string(), "kind": "docs", "prefix": "none" })).await;
        peer.expect(&["synced"]).await;
    }
    let refusal = peer.try_subscribe(docs("none")).await;
    assert!(refusal["problem"]["detail"].as_str().unwrap().contains("64 subscriptions"), "{refusal}");
    assert_eq!(peer.try_subscribe(json!({ "sub": "0", "kind": "alerts" })).await["type"], "error");
    assert_eq!(peer.frame().await, json!({ "closed": 4400 }), "the name is in use");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn a_watch_keeps_its_connection_while_its_caller_is_busy() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = folkmoot::Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let mut node = tokio::net::TcpStream::connect(http.base.trim_start_matches("http://")).await.unwrap();
    // This proxy shortens the timeout, and accepts only one connection.
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        drop(listener);
        client.read_exact(&mut [0; "GET /v1/ws".len()]).await.unwrap();
        node.write_all(b"GET /v1/ws?timeout_ms=2000").await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut node).await
    });
    let mut watch =
        client.watch(folkmoot::client::WatchOptions { prefix: Some("jobs/".to_owned()), ..Default::default() });
    watch.step().await.unwrap();
    let _silent = Peer::with(http, "?timeout_ms=3000", &[]).await;
    summary_shows(http, |summary| summary["closed"]["silent"].as_u64() > Some(0)).await;
    http.put("jobs/late", json!({})).await.ok();
    while !format!("{:?}", watch.step().await.unwrap()).contains("late") {}
}

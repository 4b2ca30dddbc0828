//! Sends garbage to every port. The node counts it and closes the connection, and nothing else happens.

use std::time::Duration;

use folkmoot_core::clock::{ClusterId, Incarnation, NodeId, ReplicaId};
use folkmoot_core::engine::message::{FoundingReadiness, Hello, Message};
use folkmoot_core::engine::paxos::StoreId;
use folkmoot_node::net;
use folkmoot_node::secret::Secret;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{Cluster, HTTP_TIMEOUT, until};

const FRAMES: usize = 10_000;
const REQUESTS: usize = 1_000;
/// A third of the frames claim a length of 64 KiB. If the node kept buffers of this length, its memory would grow by
/// more than 200 MB. An allocator varies by much less than this limit.
const GROWTH_BYTES_MAX: u64 = 96 << 20;
const SEED: u64 = 0xf01d;

/// Checks that a cluster of two is unharmed after an attack on its first node.
async fn unharmed(cluster: &Cluster, memory_before: u64) {
    let node = &cluster[0];
    let grown = node.memory_bytes().saturating_sub(memory_before);
    eprintln!("memory: {} KiB before, {} KiB more after", memory_before >> 10, grown >> 10);
    assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes more");
    let words = node.stderr();
    assert!(!words.contains("panicked"), "{words}");
    assert_eq!(node.http.metric("folkmoot_net_restarts_total").await, 0.0, "the transport failed");
    cluster.all_joined().await;
    node.http.put("machines/after", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    assert_eq!(cluster[1].http.fields("machines/after").await, json!({ "n": 1 }));
    node.http.shows("/v1/cluster", |view| view["alerts"] == json!([])).await;
}

fn noise(dice: &mut StdRng, bytes_max: usize) -> Vec<u8> {
    let length = dice.random_range(1..=bytes_max);
    (0..length).map(|_| dice.random()).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn ten_thousand_frames_of_garbage_on_the_peer_port_harm_nothing() {
    let cluster = Cluster::start(2).await;
    let memory = cluster[0].memory_bytes();
    let lost_links = async || cluster[0].http.metric("folkmoot_net_links_down_total").await;
    let lost_before = lost_links().await;
    let address = ("127.0.0.1", cluster[0].peer_port());
    let attackers = (0..8).map(|attacker| async move {
        let mut dice = StdRng::seed_from_u64(SEED + attacker);
        let mut sent = 0;
        while sent < FRAMES / 8 {
            // If the node closes the connection at once because it has too many, count one frame. Otherwise this loop
            // could run forever.
            let Ok(mut stream) = TcpStream::connect(address).await else { panic!("nobody listens after {sent}") };
            sent += attack(&mut stream, &mut dice, FRAMES / 8 - sent).await.max(1);
        }
    });
    timeout(Duration::from_secs(60), join_all(attackers)).await.expect("the node does not hang up on garbage");
    until("the garbage was counted", HTTP_TIMEOUT, async || {
        let refused = cluster[0].http.metric("folkmoot_net_refused_total").await;
        if refused >= 8.0 { Ok(()) } else { Err(format!("{refused} refused")) }
    })
    .await;
    assert_eq!(lost_links().await, lost_before, "the link with the other node stays");
    unharmed(&cluster, memory).await;
}

/// Sends up to fifty frames on one connection, some of them after a valid greeting. Returns the number of frames sent.
async fn attack(stream: &mut TcpStream, dice: &mut StdRng, left: usize) -> usize {
    let frames = left.min(dice.random_range(1..=50));
    let greeting: &[u8] = match dice.random_range(0..4) {
        0 => b"\x13/multistream/1.0.0\n",
        1 => b"\x13/multistream/1.0.0\n\x07/noise\n",
        2 => b"\x13/multistream",
        _ => b"",
    };
    if stream.write_all(greeting).await.is_err() {
        return 0;
    }
    for sent in 0..frames {
        let frame = match dice.random_range(0..3) {
            // The length claims more bytes than follow.
            0 => [&[0xff, 0xff], noise(dice, 64).as_slice()].concat(),
            1 => noise(dice, 4096),
            _ => noise(dice, 16),
        };
        if stream.write_all(&frame).await.is_err() {
            return sent;
        }
    }
    frames
}

#[tokio::test]
#[ignore = "slow"]
async fn garbage_from_a_peer_is_counted_and_closes_its_link() {
    let cluster = Cluster::start(2).await;
    let memory = cluster[0].memory_bytes();
    let id = cluster[0].http.cluster().await["cluster_id"].as_str().unwrap().to_owned();
    let id = ClusterId(u128::from_str_radix(&id, 16).unwrap().to_be_bytes());
    let target: NodeId = cluster[0].id().parse().unwrap();
    for first in (0..100).step_by(10) {
        let liars = (first..first + 10).map(|n| liar(n, id, target, cluster[0].address().to_owned()));
        timeout(Duration::from_secs(30), join_all(liars)).await.expect("in time");
    }
    let malformed = cluster[0].http.metric("folkmoot_messages_malformed_total").await;
    assert_eq!(malformed, 100.0, "the node reads nothing after the first malformed message of a link");
    assert_eq!(cluster[0].http.cluster().await["members"].as_array().unwrap().len(), 2, "no hostile peer joined");
    unharmed(&cluster, memory).await;
}

/// Acts as a hostile peer that sends garbage until the node closes its link. It uses only one link, because a second
/// one could open on the connection that the node is closing, and end before its garbage arrives.
async fn liar(n: u8, cluster: ClusterId, target: NodeId, address: String) {
    let mut dice = StdRng::seed_from_u64(SEED + u64::from(n));
    let config = net::Config { seeds: vec![address], ..net::Config::loopback(Secret::new(&[n + 1; 32])) };
    let (handle, mut events) = net::start(config).unwrap();
    let replica = ReplicaId { node: handle.local_id(), incarnation: Incarnation([n; 16]) };
    let name = format!("liar-{n}");
    let software = "garbage/1".to_owned();
    let cluster = Some(cluster);
    let store = StoreId([5; 16]);
    let hello = Message::Hello(Hello {
        replica,
        cluster,
        name,
        software,
        store,
        evidence: None,
        founding: FoundingReadiness::Never,
    })
    .encode();
    let link = link_up(&mut events, target).await;
    // Send a valid hello first, so that the node listens. Then send only garbage, some of it cut from valid messages.
    let _ = handle.send(target, link, hello.clone());
    let heard = message(&mut events, link).await.expect("the link stays open after a valid hello");
    for _ in 0..100 {
        let lie = match dice.random_range(0..3) {
            0 => noise(&mut dice, 256),
            1 => hello[..dice.random_range(0..hello.len())].to_vec(),
            _ => heard[..dice.random_range(0..heard.len().max(1))].to_vec(),
        };
        let _ = handle.send(target, link, lie);
    }
    link_down(&mut events, link).await;
    handle.shutdown().await;
}

async fn link_up(events: &mut net::EventReceiver, target: NodeId) -> net::LinkId {
    loop {
        match events.recv().await.expect("the transport runs") {
            net::Event::LinkUp { peer, link, .. } if peer == target => return link,
            _ => {}
        }
    }
}

/// The first message of a link. `None` if the link goes down before it.
async fn message(events: &mut net::EventReceiver, of: net::LinkId) -> Option<Vec<u8>> {
    loop {
        match events.recv().await.expect("the transport runs") {
            net::Event::Message { link, bytes, .. } if link == of => return Some(bytes),
            net::Event::LinkDown { link, .. } if link == of => return None,
            _ => {}
        }
    }
}

async fn link_down(events: &mut net::EventReceiver, of: net::LinkId) {
    loop {
        match events.recv().await.expect("the transport runs") {
            net::Event::LinkDown { link, .. } if link == of => return,
            _ => {}
        }
    }
}

#[tokio::test]
async fn a_thousand_malformed_requests_are_refused_and_counted() {
    let cluster = Cluster::start(2).await;
    let memory = cluster[0].memory_bytes();
    let documents = cluster[0].http.cluster().await["documents"].clone();
    let address = cluster[0].ready.api.trim_start_matches("http://").to_owned();
    let mut dice = StdRng::seed_from_u64(SEED);
    let mut refused = 0;
    let mut hung_up = 0;
    for n in 0..REQUESTS {
        let request = malformed_request(n, &mut dice, &address);
        match answer_to(&address, &request).await {
            None => hung_up += 1,
            Some(status) if (400..500).contains(&status) => refused += 1,
            Some(status) => panic!("{status} for {:?}", String::from_utf8_lossy(&request)),
        }
    }
    let counted = cluster[0].http.metric_where("folkmoot_http_requests_total", "status=\"4").await;
    eprintln!("{refused} refused, {hung_up} hung up on; {counted} counted");
    // Data that is not HTTP is answered before it counts as a request. All other requests are counted.
    assert!(refused >= REQUESTS * 3 / 5 && counted >= REQUESTS as f64 / 2.0, "{refused} refused, {counted} counted");
    assert_eq!(cluster[0].http.cluster().await["documents"], documents, "nothing was written");
    unharmed(&cluster, memory).await;
}

/// Returns one of many kinds of malformed requests. None of them may write.
fn malformed_request(n: usize, dice: &mut StdRng, host: &str) -> Vec<u8> {
    let json = |method: &str, path: &str, host: &str, body: &[u8]| {
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n"
        );
        [head.as_bytes(), body].concat()
    };
    let cut = dice.random_range(1..30);
    let with = |header: &str| json("PUT", "/v1/docs/vms/x", &format!("{host}\r\n{header}"), b"{}");
    match n % 19 {
        0 => [noise(dice, 400).as_slice(), b"\r\n\r\n"].concat(),
        1 => json("PUT", "/v1/docs/vms/x", host, &br#"{"power_state":"running","n":12345}"#[..cut]),
        2 => json("PUT", "/v1/docs/Vms/x", host, b"{}"),
        3 => json("PUT", "/v1/docs/vms/x%00y", host, b"{}"),
        4 => json("PUT", &format!("/v1/docs/vms/{}", "x".repeat(513)), host, b"{}"),
        5 => json("PUT", "/v1/docs/vms/x?durability=sometimes", host, b"{}"),
        6 => json("PUT", "/v1/docs/vms/x", "evil.example", b"{}"),
        7 => json("POST", "/v1/batch", host, br#"{"writes":[{"op":"put","collection":"vms"}]}"#),
        8 => json("PUT", "/v1/docs/vms/x", host, &noise(dice, 300)),
        9 => json("BREW", "/v1/docs/vms/x", host, b"{}"),
        10 => json("PUT", "/v1/docs/vms/x", host, &[b"[".repeat(5_000), b"]".repeat(5_000)].concat()),
        11 => with("Folkmoot-Clock: garbage"),
        12 => with("If-Match: garbage"),
        13 => with("Content-Encoding: gzip"),
        14 => json("GET", "/v1/watch?since=%00", host, b""),
        15 => json("PUT", "/v1/docs/vms/%zz", host, b"{}"),
        16 => json("PUT", "/v1/schemas/things", host, br#"{"fields":{"a":{"type":"nonsense"}}}"#),
        17 => json("TRACE", "*", host, b""),
        _ => json("GET", &format!("/v1/docs/vms?limit={}", n * 1_000), host, b""),
    }
}

/// The status of the answer. `None` if the connection ended without one. Every answer must be a problem.
async fn answer_to(address: &str, request: &[u8]) -> Option<u16> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(request).await;
    let _ = stream.shutdown().await;
    let mut answer = Vec::new();
    let _ = timeout(HTTP_TIMEOUT, stream.read_to_end(&mut answer)).await.expect("it hangs up or answers");
    let text = String::from_utf8_lossy(&answer);
    // A slow node may first send `100 Continue`.
    let (head, body) = text.trim_start_matches("HTTP/1.1 100 Continue\r\n\r\n").split_once("\r\n\r\n")?;
    let status: u16 = head.strip_prefix("HTTP/1.1 ")?.split(' ').next()?.parse().ok()?;
    let problem: Value = serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {text}"));
    assert!(head.contains("application/problem+json"), "{text}");
    let is_http = !problem["detail"].as_str().unwrap().contains("not valid HTTP");
    assert_eq!(head.contains("folkmoot-clock: "), is_http, "{text}");
    assert!(problem["type"].as_str().unwrap().starts_with("urn:folkmoot:problem:"), "{text}");
    assert_eq!(problem["status"], status, "{text}");
    Some(status)
}

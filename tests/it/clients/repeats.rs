//! Numbered writes: a client can write for ever, and each write counts at most once.
//!
//! `FOLKMOOT_INCREMENTS=1000000` makes the long test longer. `FOLKMOOT_SESSIONS` sets the number of its clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use folkmoot_client::{Body, Client, Session, SessionError, SessionOptions, WriteOptions};
use futures::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Cluster, Node, Reply, eventually, until};

/// The proxy loses one of this many answers.
const LOST_EVERY: u64 = 100;
const LIMIT: Duration = Duration::from_secs(600);

async fn ticket(node: &Node, previous: Option<&str>) -> String {
    let query = previous.map(|ticket| format!("?previous={ticket}")).unwrap_or_default();
    node.http.get(&format!("/v1/ticket{query}")).await.ok()["ticket"].as_str().unwrap().to_owned()
}

async fn incr_with(node: &Node, write: &str, by: u64, more: &[(&str, &str)]) -> Reply {
    let headers = [&[("content-type", "application/vnd.folkmoot.ops+json"), ("folkmoot-write", write)], more].concat();
    node.http.ask("PATCH", "/v1/docs/stats/today?upsert=true", &headers, json!([{ "field": "n", "incr": by }])).await
}

async fn incr(node: &Node, ticket: &str, number: u64) -> Reply {
    incr_with(node, &format!("{ticket}:{number}"), 1, &[]).await
}

async fn token(node: &Node) -> String {
    node.cli(&["token", "create", "counter", "--role=write", "--bearer"]).await.ok().trim().to_owned()
}

#[tokio::test]
async fn a_number_counts_once_and_only_at_the_node_of_its_ticket() {
    let cluster = Cluster::start(2).await;
    let node = &cluster[0];
    let other = &cluster[1];
    let first = ticket(node, None).await;
    for number in 1..=2 {
        let replies = join_all((0..20).map(|_| incr(node, &first, number))).await;
        assert!(replies.iter().all(|reply| reply.ok()["dot"] == replies[0].ok()["dot"]));
    }
    assert!(incr(node, &first, 1).await.refused(410, "stale-ticket").contains("later write"));
    incr_with(node, &format!("{first}:2"), 5, &[]).await.refused(410, "stale-ticket");
    // A copy of the client makes an equal write with the same number. It must not get the receipt of the original.
    incr_with(node, &format!("{first}:2:copy"), 1, &[]).await.refused(410, "stale-ticket");
    incr_with(node, &first, 1, &[]).await.refused(400, "bad-ticket");
    let forged = format!("ffffffffffffffff-{}", first.split_once('-').unwrap().1);
    incr(node, &forged, 1).await.refused(410, "stale-ticket");

    cluster.agree().await;
    assert!(incr(other, &first, 3).await.refused(410, "stale-ticket").contains("another node"));
    incr(other, &ticket(other, Some(&first)).await, 3).await.ok();
    assert_eq!(other.http.metric("folkmoot_client_records").await, 1.0);

    // Another token has its own record, even with the same ticket.
    let authorization = format!("Bearer {}", token(node).await);
    incr_with(node, &format!("{first}:2"), 10, &[("authorization", &authorization)]).await.ok();
    cluster.agree().await;
    assert_eq!(node.http.fields("stats/today").await["n"], 13);
}

#[tokio::test]
#[ignore = "slow"]
async fn short_lived_clients_replace_each_other_and_a_forgotten_one_cannot_repeat() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").with("--idempotency-keys=1000")).await;
    let node = &cluster[0];
    let first = ticket(node, None).await;
    incr(node, &first, 1).await.ok();
    let mut entries = Vec::new();
    for _ in 0..2 {
        for _ in 0..150 {
            incr(node, &ticket(node, None).await, 1).await.ok();
        }
        assert_eq!(node.http.metric("folkmoot_client_records").await, 100.0);
        let removals = async || node.http.metric("folkmoot_removal_records").await;
        eventually("the tombstones go away", removals, |count| *count == 0.0).await;
        entries.push(node.http.metric("folkmoot_entries").await);
    }
    assert!(entries[1] < entries[0] + 50.0, "150 more clients have left entries behind: {entries:?}");
    assert!(incr(node, &first, 1).await.refused(410, "stale-ticket").contains("expired"));
    incr(node, &ticket(node, Some(&first)).await, 2).await.ok();
    assert_eq!(node.http.fields("stats/today").await["n"], 302);
}

/// The store `memory` loses every write in a crash. A disk loses the writes that it has not synced yet.
#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_node_does_not_apply_a_repeat_that_an_absent_member_may_have() {
    let mut cluster = Cluster::start_on(&["sled", "memory", "sled"]).await;
    cluster.agree().await;
    cluster[0].kill();
    let old = ticket(&cluster[1], None).await;
    incr(&cluster[1], &old, 1).await.ok();
    cluster[2].http.shows("/v1/docs/stats", |page| page["items"][0]["fields"]["n"] == 1).await;
    cluster[2].freeze();
    cluster[1].kill();
    cluster.restart(0).await;
    cluster.restart(1).await;
    let status = async |number| incr(&cluster[1], &old, number).await.status;
    eventually("the node stops waiting", async || status(1).await, |status| *status != 503).await;
    assert!(incr(&cluster[1], &old, 1).await.refused(410, "stale-ticket").contains("restarted"));
    incr(&cluster[1], &ticket(&cluster[1], None).await, 1).await.ok();

    cluster[2].thaw();
    eventually("the repeat is recognised", async || status(1).await, |status| *status == 200).await;
    eventually("the ticket is valid again", async || status(2).await, |status| *status == 200).await;
    assert_eq!(cluster[1].http.fields("stats/today").await["n"], 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_token_keeps_counting_through_lost_answers_and_restarts() {
    let setting = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let total = setting("FOLKMOOT_INCREMENTS", 3_000);
    let clients = setting("FOLKMOOT_SESSIONS", 32);
    let restarts = (total / 50_000).max(2);
    let mut cluster = Cluster::start(3).await;
    let client = Client::new(&lossy_proxy(cluster[0].ready.api_port()).await).unwrap();
    let client = client.with_token(&token(&cluster[0]).await).unwrap();
    let begun = AtomicU64::new(0);
    let start = Instant::now();
    let counting = (0..clients).map(|id| count(client.session(SessionOptions::default()), id, &begun, total));
    let faults = async {
        let before = cluster[1].http.metric("folkmoot_entries").await;
        for round in 1..=restarts {
            let due = total * round / (restarts + 1);
            let progress = async || Some(begun.load(Ordering::Relaxed)).filter(|n| *n >= due).ok_or_else(String::new);
            let done = until("the clients go on", LIMIT, progress).await;
            match round % 3 {
                2 => _ = cluster[0].stop().await,
                _ => cluster[0].kill(),
            }
            cluster.restart(0).await;
            let entries = cluster[1].http.metric("folkmoot_entries").await;
            let memory = cluster[1].memory_bytes();
            println!("{done} increments after {:.0?}: {entries} entries, {} MiB", start.elapsed(), memory >> 20);
        }
        before
    };
    let (outcomes, before) = tokio::join!(join_all(counting), faults);
    cluster.agree().await;

    let unknown: u64 = outcomes.iter().map(|(_, unknown)| unknown).sum();
    println!("{total} increments after {:.0?}: {restarts} restarts, {unknown} unknown outcomes", start.elapsed());
    assert!(unknown <= restarts, "the node came back each time, but {unknown} outcomes are unknown");
    for node in cluster.running() {
        for (id, (receipts, unknown)) in outcomes.iter().enumerate() {
            let counted = node.http.fields(&format!("stats/{id}")).await["n"].as_u64().unwrap();
            assert!((*receipts..=receipts + unknown).contains(&counted), "{counted} for {receipts} + {unknown}");
        }
        assert_eq!(node.http.metric("folkmoot_client_records").await, clients as f64);
        assert_eq!(node.http.metric("folkmoot_idempotency_keys").await, 0.0);
        // The entries include tombstones. Each start adds a share to each counter, and some system entries.
        let growth = node.http.metric("folkmoot_entries").await - before;
        assert!(growth <= ((clients + 100) * (restarts + 4)) as f64, "the state has grown by {growth} entries");
    }
}

/// Increments a counter until all clients together have made `total` writes. Returns the numbers of receipts and of
/// unknown outcomes.
async fn count(session: Session, id: u64, begun: &AtomicU64, total: u64) -> (u64, u64) {
    let address = format!("stats/{id}").parse().unwrap();
    let options = WriteOptions { upsert: true, ..WriteOptions::default() };
    let increment = Body::operations(json!([{ "field": "n", "incr": 1 }]));
    let mut receipts = 0;
    let mut unknown = 0;
    while begun.fetch_add(1, Ordering::Relaxed) < total {
        let pending = session.patch(&address, increment.clone(), &options).unwrap();
        match tokio::time::timeout(LIMIT, pending).await.expect("a write is blocked") {
            Ok(_) => receipts += 1,
            Err(SessionError::OutcomeUnknown(_)) => unknown += 1,
            Err(error) => panic!("{error}"),
        }
    }
    (receipts, unknown)
}

/// Starts a proxy that closes some connections instead of passing on an answer. Returns its address.
async fn lossy_proxy(port: u16) -> String {
    static ANSWERS: AtomicU64 = AtomicU64::new(1);
    async fn pass(mut client: TcpStream, port: u16) -> std::io::Result<()> {
        let mut node = TcpStream::connect(("127.0.0.1", port)).await?;
        client.set_nodelay(true).and(node.set_nodelay(true))?;
        let (mut requests, mut to_client) = client.split();
        let (mut answers, mut to_node) = node.split();
        let mut buffer = [0; 4096];
        let answering = async {
            while let len @ 1.. = answers.read(&mut buffer).await?
                && !ANSWERS.fetch_add(1, Ordering::Relaxed).is_multiple_of(LOST_EVERY)
            {
                to_client.write_all(&buffer[..len]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = tokio::io::copy(&mut requests, &mut to_node) => ended.map(drop),
            ended = answering => ended,
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(pass(client, port));
        }
    });
    address
}

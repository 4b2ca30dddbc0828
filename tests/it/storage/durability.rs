//! Acknowledged writes and a voter's promises survive if the process is killed or stopped.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join_all, select_all};
use serde_json::{Value, json};

use crate::harness::files::{self, FLUSH_BYTES};
use crate::harness::{Cluster, Http, Launch, Node};

const ROUNDS: usize = 20;
const CLIENTS: usize = 8;
/// The node is killed after this many acknowledged writes, or a few more. So kills happen early and late in a group
/// commit.
const ACKNOWLEDGED_PER_ROUND: [usize; 5] = [1, 9, 40, 120, 250];
/// The large writes go to this many documents in turn. So their flushes need a redo file, and cause compactions.
const LARGE_DOCUMENTS: usize = 12;

/// The writes that the clients tried, and the answers that they got.
#[derive(Default)]
struct Ledger {
    /// The acknowledged value of each document.
    written: BTreeMap<String, u64>,
    /// For documents that are overwritten: the last acknowledged value, and the last value that a client tried to
    /// write.
    overwritten: BTreeMap<String, (u64, u64)>,
    counted: u64,
    tried_to_count: u64,
    dots: BTreeSet<String>,
}

fn rounds() -> usize {
    std::env::var("FOLKMOOT_KILL_ROUNDS").ok().map_or(ROUNDS, |text| text.parse().expect("FOLKMOOT_KILL_ROUNDS"))
}

#[tokio::test]
async fn three_kills_lose_no_acknowledged_write() {
    killed_again_and_again("sled", 3).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn kill_minus_nine_loses_no_acknowledged_write_on_sled() {
    killed_again_and_again("sled", rounds()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn kill_minus_nine_loses_no_acknowledged_write_on_redb() {
    killed_again_and_again("redb", rounds()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_killed_receiver_keeps_the_writes_that_it_confirmed() {
    for store in ["sled", "redb"] {
        let mut cluster = Cluster::start_on(&[store]).await;
        let mut workload = Workload::default();
        workload.receive_until_killed(&mut cluster[0]).await;
        cluster.restart(0).await;
        verify(&cluster[0].http, 0, &workload.ledger).await;
    }
}

async fn killed_again_and_again(store: &str, rounds: usize) {
    let mut cluster = Cluster::start_on(&[store]).await;
    let mut workload = Workload::default();
    for round in 0..rounds {
        workload.run_until_killed(&mut cluster[0], round % 4 == 1).await;
        if round % 3 == 2 {
            // This kill can interrupt the flush of the replayed log.
            cluster.restart(0).await;
            cluster[0].kill();
        }
        cluster.restart(0).await;
        workload.verify(&cluster[0]).await;
    }
    eprintln!("{store}: {} acknowledged writes survived {rounds} rounds of kills", workload.acknowledged());
}

/// Writes documents and takes locks on a single node, and remembers the answers. The power cuts in `crash` use it too.
#[derive(Default)]
pub struct Workload {
    round: usize,
    ledger: Ledger,
    /// The number of writes to the large documents.
    large: usize,
    /// This lock is held at every kill.
    kept: LockState,
    /// A client acquires and releases this lock until the kill.
    busy: LockState,
}

impl Workload {
    /// With `fills_log`, the kill comes at about the time of a flush and a change of the log file.
    pub async fn run_until_killed(&mut self, node: &mut Node, fills_log: bool) {
        self.round += 1;
        let Self { round, ledger, large, kept, busy } = self;
        let round = *round;
        let http = node.http.clone();
        let dir = node.launch.data_dir.clone();
        is_voter(&http).await;
        if kept.is_held {
            kept.toggle(&http, "kept").await.expect("a release");
        }
        kept.toggle(&http, "kept").await.expect("a grant");
        // Fill most of the file before the other clients start, so that the state stays small.
        let file_bytes = || files::newest_log(&dir).map_or(0, |file| files::size(&file));
        let nearly_full = FLUSH_BYTES - (1 << 20)..=FLUSH_BYTES;
        while fills_log && !nearly_full.contains(&file_bytes()) {
            write_large(&http, large).await;
        }
        let last_writes = async {
            if fills_log {
                while nearly_full.contains(&file_bytes()) {
                    write_large(&http, large).await;
                }
                // Small writes move the kill through the flush in short steps.
                for _ in 0..round % 7 {
                    http.incr("fleet/steps", "count", 1).await.ok();
                }
            }
        };
        let enough = if fills_log { 1 } else { ACKNOWLEDGED_PER_ROUND[round % ACKNOWLEDGED_PER_ROUND.len()] };
        let locks = async { while busy.toggle(&http, "busy").await.is_some() {} };
        tokio::join!(write_until_killed(node, round, enough, ledger, last_writes), locks);
    }

    /// A second node takes writes with `replicas:2`. Then both are killed, and only `node` may start again.
    pub async fn receive_until_killed(&mut self, node: &mut Node) {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Launch::new(dir.path(), "writer", "sled").joining(node.address()).start().await;
        let http = &writer.http.clone();
        let written = &RefCell::new(&mut self.ledger.written);
        crate::harness::until("a write on both nodes", Duration::from_secs(60), async || {
            let reply = http.put("notes/joined?durability=replicas:2", json!({ "n": 1 })).await;
            if reply.status == 200 { Ok(()) } else { Err(String::from_utf8_lossy(&reply.body).into_owned()) }
        })
        .await;
        let client = async |client: usize| {
            for n in 0..20 {
                let id = format!("received-c{client}-{n}");
                http.put(&format!("chores/{id}?durability=replicas:2"), json!({ "value": n })).await.ok();
                written.borrow_mut().insert(id, n);
            }
        };
        // The kill follows an answer at once, while the other clients still write.
        let _others = select_all((0..CLIENTS).map(|n| Box::pin(client(n)))).await;
        node.kill();
        writer.kill();
    }

    /// Call this after each run, when the node has started again.
    pub async fn verify(&mut self, node: &Node) {
        let http = &node.http;
        let round = self.round;
        verify(http, round, &self.ledger).await;
        for n in (1..=self.large).rev().take(LARGE_DOCUMENTS) {
            assert!(http.fields(&large_name(n)).await == large_fields(n), "round {round}: lost a large write");
        }
        is_voter(http).await;
        assert_eq!(LockState::read(http, "kept").await, self.kept, "round {round}");
        http.post("/v1/locks/kept", json!({ "holder": "eve", "lease_ms": 1_000 })).await.refused(423, "held");
        // The last request got no answer, so it may have taken effect.
        let busy = LockState::read(http, "busy").await;
        assert!([self.busy, self.busy.toggled()].contains(&busy), "round {round}: {busy:?} after {:?}", self.busy);
        self.busy = busy;
        assert!(!node.stderr().contains("panicked"), "{}", node.stderr());
    }

    pub fn acknowledged(&self) -> usize {
        self.ledger.dots.len() + self.large
    }
}

async fn is_voter(http: &Http) {
    http.shows("/v1/voters", |view| view["is_voter"] == true && view["quorum"] == true).await;
}

async fn write_large(http: &Http, count: &mut usize) {
    *count += 1;
    http.put(&large_name(*count), large_fields(*count)).await.ok();
}

fn large_name(n: usize) -> String {
    format!("notes/large-{}", n % LARGE_DOCUMENTS)
}

/// A text of 256 KiB.
fn large_fields(n: usize) -> Value {
    json!({ "text": format!("{n:08}").repeat(32 << 10) })
}

#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct LockState {
    token: u64,
    is_held: bool,
}

impl LockState {
    async fn read(http: &Http, name: &str) -> Self {
        let lock = http.get(&format!("/v1/locks/{name}")).await.ok();
        Self { token: lock["token"].as_u64().unwrap(), is_held: lock["holder"] == "ada" }
    }

    fn toggled(self) -> Self {
        Self { token: self.token + u64::from(!self.is_held), is_held: !self.is_held }
    }

    /// Releases a held lock, or acquires a free lock. `None` if the node was killed.
    async fn toggle(&mut self, http: &Http, name: &str) -> Option<()> {
        let (method, body) = match self.is_held {
            true => ("DELETE", json!({ "token": self.token })),
            false => ("POST", json!({ "holder": "ada", "lease_ms": 3_600_000 })),
        };
        let headers = [("content-type", "application/json")];
        let answer = http.send(method, &format!("/v1/locks/{name}"), &headers, body.to_string()).await.ok()?.ok();
        *self = self.toggled();
        assert!(!self.is_held || answer["token"] == self.token, "expected the token {}: {answer}", self.token);
        Some(())
    }
}

/// The acknowledged and tried writes of one client in one round.
#[derive(Default)]
struct ClientWrites {
    written: Vec<(String, u64)>,
    overwritten: (u64, u64),
    counted: u64,
    tried_to_count: u64,
    dots: Vec<String>,
}

/// Kills the node when `enough` writes are acknowledged and `before_kill` has run.
async fn write_until_killed(
    node: &mut Node,
    round: usize,
    enough: usize,
    ledger: &mut Ledger,
    before_kill: impl Future<Output = ()>,
) {
    let acknowledged = std::sync::atomic::AtomicUsize::new(0);
    let http = node.http.clone();
    let first = |client| ledger.overwritten.get(&own_document(client)).map_or(0, |(_, tried)| *tried);
    let clients = (0..CLIENTS).map(|client| {
        let http = &http;
        let acknowledged = &acknowledged;
        let first = first(client);
        async move {
            let mut reported = ClientWrites { overwritten: (0, first), ..ClientWrites::default() };
            for n in 0.. {
                let sent = write(http, round, client, n, &mut reported).await;
                match sent {
                    Some(()) => acknowledged.fetch_add(1, Ordering::Relaxed),
                    None => break,
                };
            }
            reported
        }
    });
    let clients = join_all(clients);
    tokio::pin!(clients);
    let reached = async {
        crate::harness::until("acknowledged writes", Duration::from_secs(30), async || {
            let count = acknowledged.load(Ordering::Relaxed);
            if count >= enough { Ok(()) } else { Err(format!("{count} of {enough}")) }
        })
        .await;
        before_kill.await;
    };
    tokio::select! {
        _ = &mut clients => panic!("all clients ended before the kill: {}", node.stderr()),
        () = reached => {}
    }
    node.kill();
    for (client, reported) in clients.await.into_iter().enumerate() {
        ledger.note(client, reported);
    }
}

fn own_document(client: usize) -> String {
    format!("own-{client}")
}

/// Makes one of four kinds of writes. `None` if the node was killed. Then the outcome is unknown.
async fn write(http: &Http, round: usize, client: usize, n: u64, reported: &mut ClientWrites) -> Option<()> {
    let value = (round as u64) << 32 | n;
    let json = [("content-type", "application/json")];
    match n % 4 {
        0 => {
            let id = format!("r{round}-c{client}-{n}");
            let path = format!("/v1/docs/chores/{id}");
            let sent = http.send("PUT", &path, &json, json!({ "value": value }).to_string());
            reported.acknowledged(sent.await.ok()?.ok());
            reported.written.push((id, value));
        }
        1 => {
            let value = reported.overwritten.1 + 1;
            reported.overwritten.1 = value;
            let path = format!("/v1/docs/writers/{}", own_document(client));
            let sent = http.send("PUT", &path, &json, json!({ "value": value }).to_string());
            reported.acknowledged(sent.await.ok()?.ok());
            reported.overwritten.0 = value;
        }
        2 => {
            let ids = ["a", "b"].map(|part| format!("r{round}-c{client}-{n}{part}"));
            let put = |id| json!({ "op": "put", "collection": "chores", "id": id, "fields": { "value": value } });
            let sent = http.send("POST", "/v1/batch", &json, json!({ "writes": ids.each_ref().map(put) }).to_string());
            reported.acknowledged(sent.await.ok()?.ok());
            reported.written.extend(ids.map(|id| (id, value)));
        }
        _ => {
            reported.tried_to_count += 1;
            let ops = [("content-type", "application/vnd.folkmoot.ops+json")];
            let body = json!([{ "field": "count", "incr": 1 }]).to_string();
            let sent = http.send("PATCH", "/v1/docs/fleet/totals?upsert=true", &ops, body);
            reported.acknowledged(sent.await.ok()?.ok());
            reported.counted += 1;
        }
    }
    Some(())
}

impl ClientWrites {
    fn acknowledged(&mut self, receipt: Value) {
        assert_eq!(receipt["durability"], "local", "the default");
        self.dots.push(receipt["dot"].as_str().expect("a write that changed something has a dot").to_owned());
    }
}

impl Ledger {
    fn note(&mut self, client: usize, reported: ClientWrites) {
        self.written.extend(reported.written);
        let own = self.overwritten.entry(own_document(client)).or_default();
        *own = (own.0.max(reported.overwritten.0), own.1.max(reported.overwritten.1));
        self.counted += reported.counted;
        self.tried_to_count += reported.tried_to_count;
        for dot in reported.dots {
            assert!(self.dots.insert(dot.clone()), "the dot {dot} was given twice");
        }
    }
}

async fn verify(http: &Http, round: usize, ledger: &Ledger) {
    let there: BTreeMap<String, Value> = http.list("chores").await.into_iter().collect();
    let lost: Vec<_> = ledger.written.iter().filter(|(id, n)| there.get(*id) != Some(&json!({ "value": n }))).collect();
    assert!(lost.is_empty(), "round {round}: {} of {} lost: {lost:?}", lost.len(), ledger.written.len());
    let own: BTreeMap<String, Value> = http.list("writers").await.into_iter().collect();
    for (id, (acknowledged, tried)) in &ledger.overwritten {
        let value = own.get(id).map_or(0, |fields| fields["value"].as_u64().unwrap());
        assert!(
            (*acknowledged..=*tried).contains(&value),
            "round {round}: {id} is {value} of {acknowledged}..={tried}"
        );
    }
    if ledger.counted > 0 {
        let count = http.fields("fleet/totals").await["count"].as_u64().unwrap();
        let range = ledger.counted..=ledger.tried_to_count;
        assert!(range.contains(&count), "round {round}: counted {count}, acknowledged and tried {range:?}");
    }
}

#[tokio::test]
async fn sigterm_ends_within_ten_seconds_with_every_acknowledged_write_on_disk() {
    for store in ["sled", "redb"] {
        let mut cluster = Cluster::start_on(&[store]).await;
        let http = cluster[0].http.clone();
        let clients = (0..CLIENTS).map(|client| write_in_memory(&http, client));
        let clients = join_all(clients);
        tokio::pin!(clients);
        let stopped = async {
            crate::harness::until("some writes", Duration::from_secs(20), async || {
                let written = http.cluster().await["documents"].as_u64().unwrap();
                if written > 200 { Ok(()) } else { Err(format!("{written} documents")) }
            })
            .await;
            cluster[0].stop().await
        };
        let (acknowledged, took) = tokio::join!(clients, stopped);
        assert!(took < Duration::from_secs(10), "{took:?}");
        cluster.restart(0).await;
        let there: BTreeSet<String> = cluster[0].http.list("chores").await.into_iter().map(|(id, _)| id).collect();
        let lost: Vec<_> = acknowledged.iter().flatten().filter(|id| !there.contains(*id)).collect();
        assert!(lost.is_empty(), "{store}: {} of {} lost", lost.len(), there.len());
    }
}

/// Makes writes that do not wait for the disk, until the node accepts no more.
async fn write_in_memory(http: &Http, client: usize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        let id = format!("c{client}-{n}");
        let path = format!("/v1/docs/chores/{id}?durability=memory");
        let sent = http.send("PUT", &path, &[("content-type", "application/json")], r#"{"payload":"mail"}"#);
        match sent.await {
            Ok(reply) if reply.status == 200 => {
                assert_eq!(reply.ok()["durability"], "memory");
                acknowledged.push(id);
            }
            Ok(reply) => {
                reply.refused(503, "shutting-down");
                break;
            }
            Err(_) => break,
        }
    }
    acknowledged
}

/// Like some CIFS and FUSE mounts, `/proc` reports no size and cannot sync a directory.
#[test]
#[cfg_attr(portable, ignore = "needs Linux: it uses /proc as a file system")]
fn a_file_system_needs_no_size_and_no_sync_for_directories() {
    use folkmoot_node::store::durable::{free_bytes, sync_dir};
    sync_dir("/proc".as_ref()).unwrap();
    assert_eq!(free_bytes("/proc".as_ref()).unwrap(), u64::MAX);
}

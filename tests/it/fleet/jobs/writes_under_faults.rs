//! Holders read, change and write a document under one lock, while their nodes are cut off, killed, paused and
//! replaced as voters. Each holder must see every write that was acknowledged under an earlier token.
//!
//! A holder adds its token to the list that it has read. The write of a former holder can still arrive as a concurrent
//! value, so a holder reads the siblings too. `FOLKMOOT_SEED` chooses other faults, and `FOLKMOOT_FAULTS` their number.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_client::{Address, Client, RequestOptions, WriteOptions};
use folkmoot_contract::{Consistency, LockRequest};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use crate::harness::{Cluster, program_path, run_with_input, until};

/// Three voters, and a member that gets the vote of one that stops.
const NODES: usize = 4;
const LEASE_MS: u64 = 2_000;
const PATIENCE: Duration = Duration::from_secs(180);
const FAULTS: [Fault; 5] = [Fault::Partition, Fault::Kill, Fault::Partition, Fault::Pause, Fault::ReplaceVoter];

/// Prints the token and the document. Exits with 0 only if the write was acknowledged.
const SCRIPT: &str = r#"echo $FOLKMOOT_FENCING_TOKEN; "$0" --json get turns/all > "$1" || exit; cat "$1"; sleep 0.3
    lists="[.fields.tokens, .siblings.tokens[]?.value, [$FOLKMOOT_FENCING_TOKEN]]"
    "$0" put turns/all "$(jq -c "{tokens: ($lists | add | unique)}" "$1")" >&2"#;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Partition,
    Kill,
    Pause,
    ReplaceVoter,
}

#[derive(Debug)]
struct Turn {
    token: u64,
    seen: BTreeSet<u64>,
    is_acknowledged: bool,
}

#[derive(Default)]
struct History {
    turns: RefCell<Vec<Turn>>,
    is_over: Cell<bool>,
}

#[tokio::test]
#[ignore = "needs `jq`"]
async fn each_holder_sees_every_acknowledged_write_of_the_earlier_ones() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let seed = number("FOLKMOOT_SEED", 1);
    let mut cluster = Cluster::busy().await;
    for _ in 0..NODES {
        cluster.add("sled").await;
    }
    cluster.all_joined().await;
    cluster.voters(3).await;
    cluster[0].http.put("turns/all", json!({ "tokens": [] })).await.ok();
    cluster.agree().await;

    let history = &History::default();
    let apis = Vec::from_iter(cluster.nodes.iter().map(|node| node.http.base.clone()));
    let commands = join_all(apis.iter().map(|api| hold_with_commands(api, history)));
    let sleepers = join_all(apis.iter().zip(seed..).map(|(api, seed)| hold_and_oversleep(api, seed, history)));
    let faults = async {
        let mut rng = StdRng::seed_from_u64(seed);
        for fault in FAULTS.into_iter().cycle().take(number("FOLKMOOT_FAULTS", 10) as usize) {
            history.advances().await;
            cause(fault, &mut cluster, &mut rng, history).await;
        }
        history.advances().await;
        history.is_over.set(true);
    };
    tokio::join!(commands, sleepers, faults);

    cluster.agree().await;
    let seen = tokens_in(&cluster[0].http.document("turns/all").await);
    history.turns.borrow_mut().push(Turn { token: u64::MAX, seen, is_acknowledged: false });
    let acknowledged = history.acknowledged();
    let turns = history.turns.borrow();
    for turn in turns.iter() {
        let missed = Vec::from_iter(acknowledged.range(..turn.token).filter(|token| !turn.seen.contains(token)));
        assert!(missed.is_empty(), "seed {seed}: the holder {} has missed the writes of {missed:?}", turn.token);
    }
    println!("{} holders have read, and {} writes were acknowledged", turns.len() - 1, acknowledged.len());
}

impl History {
    fn acknowledged(&self) -> BTreeSet<u64> {
        self.turns.borrow().iter().filter(|turn| turn.is_acknowledged).map(|turn| turn.token).collect()
    }

    /// Waits for some more writes, so that the lock must fail over in each fault.
    async fn advances(&self) {
        let wanted = self.acknowledged().len() + 3;
        let has_advanced = async || match self.acknowledged().len() {
            count if count >= wanted => Ok(()),
            count => Err(format!("{count} of {wanted}")),
        };
        until("further acknowledged writes", PATIENCE, has_advanced).await;
    }
}

/// Hurts the node of the present holder, or a voter, until the others have made progress. Then it repairs that node.
async fn cause(fault: Fault, cluster: &mut Cluster, rng: &mut StdRng, history: &History) {
    let mut victim = node_of_holder(cluster).await;
    match fault {
        Fault::Partition => {
            let others = Vec::from_iter((0..NODES).filter(|node| *node != victim));
            cluster.partition(&[&[victim], &others]).await;
            history.advances().await;
            cluster.heal().await;
        }
        Fault::Kill => {
            cluster.nodes[victim].kill();
            // A quick restart meets the holders that still have their grant from this node.
            if rng.random() {
                history.advances().await;
            }
            cluster.restart(victim).await;
        }
        Fault::Pause => {
            cluster[victim].freeze();
            history.advances().await;
            cluster[victim].thaw();
        }
        Fault::ReplaceVoter => {
            let before = cluster.voters(3).await.remove(0);
            let voter = before["voters"].as_array().unwrap().choose(rng).unwrap();
            victim = cluster.nodes.iter().position(|node| voter == node.id()).unwrap();
            cluster.nodes[victim].stop().await;
            let other = &cluster[(victim + 1) % NODES].http;
            let is_replaced = async || {
                let after = other.get("/v1/voters").await.ok();
                if after["voters"].as_array().unwrap().contains(voter) { Err(after.to_string()) } else { Ok(()) }
            };
            until("a change of the voters", PATIENCE, is_replaced).await;
            history.advances().await;
            cluster.restart(victim).await;
        }
    }
    cluster.all_joined().await;
}

/// Each holder has the name of its node's API.
async fn node_of_holder(cluster: &Cluster) -> usize {
    let find = async || {
        let lock = cluster[0].http.get("/v1/locks/l").await.json();
        cluster.nodes.iter().position(|node| lock["holder"] == node.http.base).ok_or_else(|| lock.to_string())
    };
    until("a holder", PATIENCE, find).await
}

async fn hold_with_commands(api: &str, history: &History) {
    let program = program_path();
    let file = tempfile::NamedTempFile::new().unwrap();
    let lease = format!("--lease={LEASE_MS}ms");
    let command = ["sh", "-c", SCRIPT, program.to_str().unwrap(), file.path().to_str().unwrap()];
    let args = [&["lock", "run", "l", "--holder", api, "--wait=5s", &lease, "--"], &command[..]].concat();
    while !history.is_over.get() {
        let ended = run_with_input(&args, &[("FOLKMOOT_API", api)], "", 5 * PATIENCE).await;
        let mut values = serde_json::Deserializer::from_str(&ended.stdout).into_iter::<Value>();
        if let (Some(Ok(token)), Some(Ok(document))) = (values.next(), values.next()) {
            let token = token.as_u64().unwrap();
            let turn = Turn { token, seen: tokens_in(&document), is_acknowledged: ended.code == Some(0) };
            history.turns.borrow_mut().push(turn);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Never renews its lease, and sometimes sleeps beyond it, like a process that is paused.
async fn hold_and_oversleep(api: &str, seed: u64, history: &History) {
    let client = Client::new(api).unwrap();
    let address = Address::new("turns", "all").unwrap();
    let mut rng = StdRng::seed_from_u64(seed);
    let request = LockRequest { holder: api.to_owned(), lease_ms: LEASE_MS, wait_ms: 5_000, request: None };
    while !history.is_over.get() {
        sleep(Duration::from_millis(100)).await;
        let Ok(grant) = client.locks().acquire("l", &request).await else { continue };
        let read = client.documents().get(&address, Consistency::default(), &RequestOptions::default()).await;
        let Ok(document) = read else { continue };
        let seen = tokens_in(&json!(document));
        sleep(Duration::from_millis(*[0, 0, 100, 300, 2 * LEASE_MS].choose(&mut rng).unwrap())).await;

        let tokens = Vec::from_iter(seen.iter().chain([&grant.token]));
        let fields = Map::from_iter([("tokens".to_owned(), json!(tokens))]);
        let request = RequestOptions { lock_marks: Some(grant.mark.unwrap().into()), ..RequestOptions::default() };
        let written =
            client.documents().put(&address, fields, &WriteOptions { request, ..WriteOptions::default() }).await;
        history.turns.borrow_mut().push(Turn { token: grant.token, seen, is_acknowledged: written.is_ok() });
        let _ = client.locks().release("l", grant.token).await;
    }
}

fn tokens_in(document: &Value) -> BTreeSet<u64> {
    let siblings = document["siblings"]["tokens"].as_array().into_iter().flatten().map(|sibling| &sibling["value"]);
    let lists = siblings.chain([&document["fields"]["tokens"]]);
    lists.flat_map(|list| list.as_array().unwrap()).map(|token| token.as_u64().unwrap()).collect()
}

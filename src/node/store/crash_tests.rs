//! Kills a process while it writes. Afterwards every batch must be either complete or absent. No durable batch may be
//! missing.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use folkmoot_core::engine::rows::persist::{StoreTree, WriteBatch};

use super::conformance_tests::{Random, get};
use super::{Store, StoreKind, open};

#[test]
fn a_killed_sled_store_keeps_whole_batches() {
    kill_often(StoreKind::Sled);
}

#[test]
fn a_killed_redb_store_keeps_whole_batches() {
    kill_often(StoreKind::Redb);
}

/// To run more rounds, set `FOLKMOOT_CRASH_ROUNDS=100`.
fn kill_often(kind: StoreKind) {
    let rounds = std::env::var("FOLKMOOT_CRASH_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(5);
    let dir = tempfile::tempdir().unwrap();
    let mut random = Random(rounds);
    let mut durable = 0;
    let mut beyond = 0;
    for round in 0..rounds {
        let acknowledged = run_and_kill(dir.path(), kind, random.below(60), random.below(5000) as u64);
        durable = acknowledged.unwrap_or(durable);
        let found = generation(&open(dir.path(), kind, None).unwrap());
        assert!(found >= durable, "{kind}, round {round}: {found} on disk, {durable} acknowledged");
        beyond += u64::from(found > durable);
    }
    assert!(durable > 0);
    println!("{kind}: {rounds} kills, {durable} batches acknowledged, in {beyond} rounds a later one was on disk too");
}

/// Lets a child write until it has acknowledged some batches, then kills it. Returns the number of the last
/// acknowledged batch. The child compacts the store between its batches.
fn run_and_kill(dir: &Path, kind: StoreKind, batches: usize, delay_us: u64) -> Option<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "store::crash_tests::writes_until_killed", "--ignored", "--nocapture"])
        .env(CHILD, dir)
        .env(CHILD_KIND, kind.name())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut lines = lines.map_while(Result::ok).filter_map(|line| line.strip_prefix("durable ")?.parse().ok());
    let mut last = (&mut lines).take(batches + 1).last();
    // Kill the child at a random moment of one of its next writes.
    std::thread::sleep(Duration::from_micros(delay_us));
    child.kill().unwrap();
    // Lines that the child printed before it died count, too.
    last = lines.last().or(last);
    child.wait().unwrap();
    last
}

const CHILD: &str = "FOLKMOOT_CRASH_CHILD_DIR";
const CHILD_KIND: &str = "FOLKMOOT_CRASH_CHILD_KIND";

/// Runs in the child process.
#[test]
#[ignore = "run by the tests above in a process of its own"]
fn writes_until_killed() {
    let (Ok(dir), Ok(kind)) = (std::env::var(CHILD), std::env::var(CHILD_KIND)) else {
        panic!("only `run_and_kill` starts this test");
    };
    let mut store = open(Path::new(&dir), kind.parse().unwrap(), None).unwrap();
    let mut out = std::io::stdout();
    for n in generation(&store) + 1.. {
        store.apply(&batch(n)).unwrap();
        writeln!(out, "\ndurable {n}").unwrap();
        out.flush().unwrap();
        store.compact(0).unwrap();
    }
}

const KEYS: u64 = 40;

/// Writes the number of the batch into [`KEYS`] records, some of them long. Also adds one record for this batch, and
/// removes the record of the previous batch.
fn batch(n: u64) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for key in 0..KEYS {
        batch.put(tree(key), key.to_be_bytes(), value(n, key));
    }
    batch.put(StoreTree::History, n.to_be_bytes(), n.to_be_bytes());
    batch.remove(StoreTree::History, (n - 1).to_be_bytes());
    batch
}

fn tree(key: u64) -> StoreTree {
    [StoreTree::Cells, StoreTree::Ballots, StoreTree::Meta, StoreTree::Audit, StoreTree::Checkpoints][key as usize % 5]
}

fn value(n: u64, key: u64) -> Vec<u8> {
    let len = match (n + key) % 20 {
        0 => 50_000,
        rest => 8 + rest as usize * 10,
    };
    n.to_be_bytes().into_iter().cycle().take(len).collect()
}

/// The number of the last batch on disk. Asserts that the batch is whole, and that nothing is left of the previous
/// batch.
fn generation(store: &Store) -> u64 {
    let Some(first) = get(store, tree(0), &0u64.to_be_bytes()).unwrap() else { return 0 };
    let n = u64::from_be_bytes(first[..8].try_into().unwrap());
    for key in 0..KEYS {
        let found = get(store, tree(key), &key.to_be_bytes()).unwrap();
        assert!(found == Some(value(n, key)), "batch {n} is torn at key {key}");
    }
    assert!(get(store, StoreTree::History, &n.to_be_bytes()).unwrap().is_some());
    assert!(get(store, StoreTree::History, &(n - 1).to_be_bytes()).unwrap().is_none());
    n
}

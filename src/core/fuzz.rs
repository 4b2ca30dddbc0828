//! Entry points for the fuzzer in `tests/fuzz/`. They call all readers of untrusted bytes. Ordinary tests also run them
//! on the inputs in `tests/fuzz/corpus/`.
//!
//! No reader may panic, or take more memory than its input and the engine's limits allow.

use std::sync::Arc;

use crate::clock::{ClusterId, Incarnation, NodeId, ReplicaId};
use crate::document::batch::{OwnSlots, PeerSlots};
use crate::document::page::CellPage;
use crate::engine::hooks::Hooks;
use crate::engine::keys::{Ed25519, NodeKeys};
use crate::engine::message::chunk::read_cells;
use crate::engine::message::{FoundingReadiness, Hello, Message, PROTOCOL};
use crate::engine::paxos::StoreId;
use crate::engine::rows::keys::POSITION;
use crate::engine::rows::log::{LogAppend, LogFileHeader};
use crate::engine::rows::persist::StoreTree;
use crate::engine::{Config, Input, Limits, LinkId, LoadedStore, Now, Output, Replica, StoreLoader};

/// Reads a message, and the cells of a chunk.
pub fn message(bytes: &[u8]) {
    let table = PeerSlots::identity(3);
    if let Ok(message) = Message::decode(bytes, &table) {
        // The slots are the same on both sides, so the message can be encoded and decoded again.
        let again = message.encode();
        assert!(Message::decode(&again, &table).is_ok(), "{message:?}");
        if let Message::SyncChunk { body, .. } = message {
            read_cells(body, OwnSlots).for_each(drop);
        }
    }
    read_cells(bytes, OwnSlots).for_each(drop);
}

/// Passes a series of messages from a member to a replica. In `bytes`, each message has a two-byte length prefix.
pub fn conversation(bytes: &[u8]) {
    let now = Now { wall_ms: 1_700_000_000_000, mono_us: 1_000_000 };
    let link = LinkId(1);
    let cluster = ClusterId([9; 16]);
    let mut replica = replica(cluster, now);
    let peer = NodeId([7; 32]);
    let hello = Hello {
        replica: ReplicaId { node: peer, incarnation: Incarnation([7; 16]) },
        cluster: Some(cluster),
        founding: FoundingReadiness::Never,
        name: "other".into(),
        software: String::new(),
        store: StoreId([7; 16]),
        evidence: None,
    };
    replica.handle(Input::LinkUp { peer, link, protocol: PROTOCOL }, now);
    replica.handle(Input::Message { peer, link, bytes: Message::Hello(hello).encode() }, now);
    let mut rest = bytes;
    let mut mono_us = now.mono_us;
    while let Some((len, after)) = rest.split_first_chunk::<2>() {
        let (message, after) = after.split_at(usize::from(u16::from_le_bytes(*len)).min(after.len()));
        rest = after;
        mono_us += 100_000;
        let now = Now { mono_us, ..now };
        replica.handle(Input::Message { peer, link, bytes: message.to_vec() }, now);
        replica.handle(Input::Tick, now);
        replica.drain().for_each(drop);
    }
}

fn replica(cluster: ClusterId, now: Now) -> Replica {
    let keys: Arc<dyn NodeKeys> = Arc::new(Ed25519::from_seed(&[1; 32]));
    let config = Config {
        name: "fuzzed".into(),
        incarnation: Incarnation([1; 16]),
        cluster_to_create: Some(cluster),
        joins: false,
        rebuilt: false,
        disk_id: 0,
        has_disk: true,
        max_clock_skew_ms: 500,
        replace_voters_after_ms: 120_000,
        expiry: Default::default(),
        region: String::new(),
        software: String::new(),
        limits: Limits { parked_batches: 16, parked_bytes: 1 << 16, staged_bytes: 1 << 20, ..Limits::default() },
        hooks: Hooks::default(),
        custom_resolvers: crate::conflict::CustomResolvers::default(),
    };
    let mut replica = Replica::new(config, keys, LoadedStore::default(), now);
    // The replica answers only after its cluster id is on the disk.
    let outputs: Vec<Output> = replica.drain().collect();
    for output in outputs {
        if let Output::Persist { ticket, .. } = output {
            replica.handle(Input::Persisted { ticket }, now);
        }
    }
    let _ = replica.announce_self(&[], "", now);
    replica
}

/// Reads the rows of a store. Each row has a tree, the length of the key, the length of the value, the key and the
/// value. A length takes two bytes. A row without a tree is a record of the log.
pub fn store(bytes: &[u8]) {
    let file = LogFileHeader { store: [0; 16], acceptor: [0; 16], first: 1, cluster: None };
    let mut loader = StoreLoader::default();
    let mut records = Vec::new();
    for (tree, key, value) in rows(bytes).chain([(Some(StoreTree::Meta), POSITION, &*file.encode())]) {
        let Some(tree) = tree else {
            records.push(value.to_vec());
            continue;
        };
        if loader.load_row(tree, key, value).is_err() {
            break;
        }
    }
    let mut log = Vec::new();
    for (number, record) in (1..).zip(records) {
        log.extend(LogAppend { file, number, record }.sectors());
    }
    if let Ok(mut replay) = loader.into_replay(Hooks::default()) {
        let _ = replay.apply_file(1, &log).and_then(|()| replay.finish(0));
    }
}

fn rows(mut rest: &[u8]) -> impl Iterator<Item = (Option<StoreTree>, &[u8], &[u8])> {
    std::iter::from_fn(move || {
        let ([tree, k0, k1, v0, v1], after) = rest.split_first_chunk::<5>()?;
        let (key, after) = after.split_at_checked(usize::from(u16::from_le_bytes([*k0, *k1])))?;
        let (value, after) = after.split_at_checked(usize::from(u16::from_le_bytes([*v0, *v1])))?;
        rest = after;
        let tree = [Some(StoreTree::Meta), Some(StoreTree::Cells), None][usize::from(*tree) % 3];
        Some((tree, key, value))
    })
}

/// Reads a page of a document.
pub fn page(bytes: &[u8]) {
    if let Ok(page) = CellPage::from_bytes(1, bytes) {
        page.cells().flat_map(|cell| cell.entries()).for_each(drop);
    }
}

/// Passes 100 damaged copies of `seed` to `target`.
pub fn mutate(seed: &[u8], target: fn(&[u8])) {
    let mut state = seed.len() as u64 + 1;
    for _ in 0..100 {
        let mut bytes = seed.to_vec();
        for _ in 0..3 {
            state = state.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(1);
            let at = (state >> 33) as usize % bytes.len().max(1);
            let how = (state >> 20) as u8;
            match how % 4 {
                0 if !bytes.is_empty() => bytes.truncate(at),
                1 if !bytes.is_empty() => bytes.insert(at, how),
                _ if !bytes.is_empty() => {
                    let at = at % bytes.len();
                    bytes[at] ^= 1 << (how % 8);
                }
                _ => bytes.push(how),
            }
        }
        target(&bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use serde_json::json;

    use super::*;
    use crate::document::plan::Write;
    use crate::engine::test_cluster::TestCluster;

    type Target = fn(&[u8]);

    const TARGETS: &[(&str, Target)] =
        &[("message", message), ("conversation", conversation), ("store", store), ("page", page)];

    fn corpus(target: &str) -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/fuzz/corpus").join(target)
    }

    fn seeds(target: &str) -> Vec<(String, Vec<u8>)> {
        let files = fs::read_dir(corpus(target)).unwrap().map(|file| file.unwrap().path());
        let mut seeds: Vec<_> = files.map(|path| (path.display().to_string(), fs::read(&path).unwrap())).collect();
        seeds.sort();
        seeds
    }

    #[test]
    fn corpus_inputs_and_their_mutations_cause_no_panic() {
        for (name, target) in TARGETS {
            let seeds = seeds(name);
            assert!(!seeds.is_empty(), "{name} has no corpus");
            for (_, seed) in &seeds {
                target(seed);
                mutate(seed, *target);
            }
        }
    }

    /// Generates the corpora from real messages and stores. Run it with `cargo test -- --ignored corpora_are_made`. The
    /// corpus of `scenario` is not generated: its files are copies from `simulations/`.
    #[test]
    #[ignore = "writes into fuzz/corpus"]
    fn corpora_are_made() {
        let mut world = TestCluster::new(3);
        world.put(0, "vms/1", json!({"state": "on", "labels": ["a", "b"], "cpu": 4, "note": "some words"}));
        world.settle();
        world.partition(&[2], &[0, 1]);
        world.write(0, "vms/1", Write::Delete);
        world.put(1, "vms/2", json!({"state": "off"}));
        world.settle();
        let clock = world.replica(0).state().clock().clone();
        world.nodes[0].replica.state.raise_floor(&clock);
        world.heal();
        world.put(1, "vms/3", json!({"n": 1}));
        let mut said = std::collections::BTreeMap::new();
        let mut conversation = Vec::new();
        for _ in 0..60 {
            let pairs: Vec<(usize, usize)> = world.wires.keys().copied().collect();
            for pair in pairs {
                while let Some((_, bytes)) = world.wires.get(&pair).and_then(|wire| wire.front()).cloned() {
                    if pair.1 == 2 && bytes.len() < 60_000 {
                        conversation.extend((bytes.len() as u16).to_le_bytes());
                        conversation.extend(&bytes);
                    }
                    said.entry(Message::kind(&bytes)).or_insert(bytes);
                    world.deliver(pair.0, pair.1);
                }
            }
            world.advance_time(500);
        }
        let keep = |target: &str, name: &str, bytes: &[u8]| {
            fs::create_dir_all(corpus(target)).unwrap();
            fs::write(corpus(target).join(name), bytes).unwrap();
        };
        said.iter().for_each(|(kind, bytes)| keep("message", &kind.replace(' ', "-"), bytes));
        keep("conversation", "catch-up", &conversation);
        let mut rows = Vec::new();
        for ((tree, key), value) in world.disk(0) {
            let Some(number) = [StoreTree::Meta, StoreTree::Cells].iter().position(|other| *other == tree) else {
                continue;
            };
            rows.push(number as u8);
            rows.extend((key.len() as u16).to_le_bytes());
            rows.extend((value.len() as u16).to_le_bytes());
            rows.extend(&key);
            rows.extend(&value);
            if tree == StoreTree::Cells {
                keep("page", &format!("{}", key.len()), &value);
            }
        }
        keep("store", "three-nodes", &rows);
    }
}

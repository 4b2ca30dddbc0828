//! Flips bits anywhere in a store's files. The store must report missing records. It must never panic or return a wrong
//! value.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use folkmoot_core::engine::rows::persist::{StoreTree, WriteBatch};

use super::conformance_tests::{Random, cipher, write};
use super::quarantine::copy_files;
use super::{Cipher, OpenError, StoreError, StoreKind, open, quarantine, salvage};

const RECORDS: u32 = 3000;
const BATCH: u32 = 100;

#[test]
#[ignore = "slow"]
fn flipped_bits_never_make_a_wrong_value_in_sled() {
    hurt(StoreKind::Sled, None);
}

#[test]
#[ignore = "slow"]
fn flipped_bits_never_make_a_wrong_value_in_redb() {
    hurt(StoreKind::Redb, None);
}

#[test]
#[ignore = "slow"]
fn flipped_bits_never_make_a_wrong_value_in_an_encrypted_store() {
    hurt(StoreKind::Sled, cipher(true).as_ref());
}

#[test]
fn an_open_store_finds_damage_behind_its_cache_and_reports_none_before() {
    for (kind, file) in [(StoreKind::Sled, super::sled::FILE), (StoreKind::Redb, super::redb::FILE)] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path(), kind, None).unwrap();
        for key in 1..3_u32 {
            write(&mut store, |batch| batch.put(StoreTree::Cells, key.to_be_bytes(), value(key)));
            assert!(store.verify(|| true).unwrap());
            assert!(!store.verify(|| false).unwrap());
        }
        let path = dir.path().join("store").join(file);
        let mut bytes = fs::read(&path).unwrap();
        let stored = value(2);
        let copies = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(&stored)));
        assert!(!copies.is_empty());
        copies.into_iter().for_each(|at| bytes[at] ^= 1);
        fs::write(&path, bytes).unwrap();
        assert!(store.verify(|| true).unwrap_err().is_damage(), "{kind}");
    }
}

/// To run more seeds, set `FOLKMOOT_DAMAGE_SEEDS=300`.
fn hurt(kind: StoreKind, cipher: Option<&Cipher>) {
    let seeds = std::env::var("FOLKMOOT_DAMAGE_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(30);
    let template = tempfile::tempdir().unwrap();
    fill(template.path(), kind, cipher);
    let mut noticed = 0;
    for seed in 0..seeds {
        let dir = tempfile::tempdir().unwrap();
        copy_files(template.path(), dir.path()).unwrap();
        flip(&dir.path().join("store"), seed);
        // A backend may loop forever on a damaged store. Then the test must fail, and not hang.
        let (sender, receiver) = mpsc::channel();
        let path = dir.path().to_owned();
        let cipher = cipher.cloned();
        let reader = std::thread::spawn(move || sender.send(read(&path, kind, cipher.as_ref())));
        match receiver.recv_timeout(Duration::from_secs(120)) {
            Ok(is_noticed) => noticed += u64::from(is_noticed),
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("seed {seed} on {kind}: no end"),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                std::panic::resume_unwind(reader.join().unwrap_err());
            }
        }
    }
    println!("{kind}: {noticed} of {seeds} seeds noticed");
    assert!(noticed > 0, "the store noticed no damage with any seed");
}

fn value(key: u32) -> Vec<u8> {
    let len = if key.is_multiple_of(500) { 40_000 } else { 100 };
    blake3::hash(&key.to_be_bytes()).as_bytes().iter().copied().cycle().take(len).collect()
}

fn tree(key: u32) -> StoreTree {
    StoreTree::ALL[key as usize % StoreTree::ALL.len()]
}

fn fill(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) {
    let mut store = open(data_dir, kind, cipher).unwrap();
    for first in (0..RECORDS).step_by(BATCH as usize) {
        write(&mut store, |batch| {
            (first..first + BATCH).for_each(|key| batch.put(tree(key), key.to_be_bytes(), value(key)));
        });
    }
}

/// Opens the store, reads all records, and then writes a batch. Asserts that each record that it reads is correct.
/// Returns true if the store noticed damage.
fn read(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) -> bool {
    let mut store = match open(data_dir, kind, cipher) {
        Ok(store) => store,
        Err(OpenError::Damaged { .. } | OpenError::NewerFormat { .. } | OpenError::OlderFormat { .. }) => {
            check_salvage(data_dir, kind, cipher);
            return true;
        }
        // The flip has changed the fingerprint in `FORMAT`.
        Err(OpenError::WrongKey { .. }) if cipher.is_some() => return true,
        Err(error) => panic!("{error}"),
    };
    let mut is_noticed = false;
    let mut found = 0;
    let mut damaged = |error: StoreError| match error {
        StoreError::Damaged { .. } => is_noticed = true,
        error => panic!("{error}"),
    };
    for tree in StoreTree::ALL {
        let ranged = store.scan(tree, &mut |key, value| {
            found += 1;
            check(tree, key, value);
            ControlFlow::Continue(())
        });
        ranged.unwrap_or_else(&mut damaged);
    }
    let mut batch = WriteBatch::default();
    (0..RECORDS).step_by(7).for_each(|key| batch.put(tree(key), key.to_be_bytes(), value(key)));
    store.apply(&batch).unwrap_or_else(&mut damaged);
    drop(store);
    match is_noticed {
        true => check_salvage(data_dir, kind, cipher),
        false => assert_eq!(found, RECORDS, "records are missing, but the store reported no damage"),
    }
    is_noticed
}

fn check(found_in: StoreTree, key: &[u8], found: &[u8]) {
    let key = u32::from_be_bytes(key.try_into().unwrap());
    assert!(found_in == tree(key) && found == value(key), "record {key} is wrong");
}

/// Asserts that a salvage returns only correct records, or reports that the store is damaged.
fn check_salvage(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) {
    let aside = quarantine(data_dir, "bits flipped").unwrap();
    for tree in StoreTree::ALL {
        let mut good = 0;
        let salvaged = salvage(&aside, kind, cipher, tree, &mut |key, value| {
            good += 1;
            check(tree, key, value);
        });
        match salvaged {
            Ok(salvaged) => assert_eq!(salvaged.good, good),
            Err(OpenError::Damaged { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Flips one to four bits, or clears a page, somewhere in the files.
fn flip(store: &Path, seed: u64) {
    let mut random = Random(seed);
    let files = files(store);
    let total: usize = files.iter().map(|file| fs::metadata(file).unwrap().len() as usize).sum();
    for _ in 0..1 + random.below(4) {
        // Small files hold the most important data, so hit them often enough.
        let file = if random.below(4) == 0 {
            &files[random.below(files.len())]
        } else {
            let at = random.below(total);
            let mut end = 0;
            let holds = |file: &&PathBuf| {
                end += fs::metadata(file).unwrap().len() as usize;
                at < end
            };
            files.iter().find(holds).unwrap()
        };
        let mut bytes = fs::read(file).unwrap();
        if bytes.is_empty() {
            continue;
        }
        // Most of a file can be empty space, where damage has no effect.
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = if used.is_empty() { random.below(bytes.len()) } else { used[random.below(used.len())] };
        if random.below(8) == 0 {
            let page = at / 4096 * 4096;
            let end = bytes.len().min(page + 4096);
            bytes[page..end].fill(0);
        } else {
            bytes[at] ^= 1 << random.below(8);
        }
        fs::write(file, bytes).unwrap();
    }
}

pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(self::files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

//! Interrupts large flushes, rewrites and compactions. A copy of the files is what a killed process leaves behind. A
//! copy of the disk's image is what a power cut leaves behind: see [`super::crash`].

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree, WriteBatch};
use folkmoot_node::store::FlushStep::{self, Applied, Synced, Written};
use folkmoot_node::store::{Cipher, OpenError, Store, StoreCopy, StoreError, StoreKind, open};
use serde_json::json;

use super::crash::{Mounted, fill, run};
use crate::daemon::memory::load;
use crate::harness::Cluster;

const KINDS: [StoreKind; 2] = [StoreKind::Sled, StoreKind::Redb];
const STEPS: [FlushStep; 7] = [Written, Written, Written, Synced, Applied, Applied, Applied];

/// Rows for three batches. Each generation adds, replaces and removes rows, and writes some keys twice.
fn rows(generation: u8) -> WriteBatch {
    let mut rows = WriteBatch::default();
    (0..70).for_each(|key| rows.remove(StoreTree::Cells, [key]));
    (generation..generation + 60).for_each(|key| rows.put(StoreTree::Cells, [key], vec![b'a' + generation; 40_000]));
    rows.put(StoreTree::Meta, "generation", [generation]);
    rows
}

fn flush(store: &mut Store, generation: u8, mut on_step: impl FnMut(FlushStep)) -> Result<(), StoreError> {
    store.flush(rows(generation).writes.iter().map(RowRef::Write).collect(), &mut on_step)
}

/// Asserts that the store has exactly the rows of one generation, and returns it.
fn generation(store: &Store) -> u8 {
    let mut found = BTreeMap::new();
    let mut expected = BTreeMap::new();
    for tree in StoreTree::ALL {
        let mut visit = |key: &[u8], value: &[u8]| {
            found.insert((tree, key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        };
        store.scan(tree, &mut visit).unwrap();
    }
    let generation = found[&(StoreTree::Meta, b"generation".to_vec())][0];
    rows(generation).writes.iter().for_each(|write| write.apply_to(&mut expected));
    assert!(found == expected, "generation {generation} is torn");
    generation
}

/// Flushes two generations. Copies `source` after each step of the second flush, and at its end. Returns the copies,
/// each with the generation that it must have.
fn interrupt(mut store: Store, source: &Path) -> Vec<(PathBuf, u8)> {
    flush(&mut store, 1, drop).unwrap();
    let mut steps = Vec::new();
    let mut copies = Vec::new();
    let mut copy = |steps: &[FlushStep]| {
        let copy = source.with_extension(copies.len().to_string());
        run("cp", &["-a", "--sparse=always", source.to_str().unwrap(), copy.to_str().unwrap()]);
        copies.push((copy, if steps.contains(&Synced) { 2 } else { 1 }));
    };
    let on_step = |step| {
        steps.push(step);
        copy(&steps);
    };
    flush(&mut store, 2, on_step).unwrap();
    copy(&steps);
    assert_eq!(steps, STEPS);
    copies
}

/// Flushes one generation, and rewrites the store with the next. Copies `source` after each step of the rewrite, and at
/// its end. Returns the copies, each with the generation that it must have.
fn interrupt_rewrite(mut store: Store, source: &Path) -> Vec<(PathBuf, u8)> {
    flush(&mut store, 1, drop).unwrap();
    let mut copies = Vec::new();
    let mut copy = |generation: u8| {
        let copy = source.with_extension(format!("rewrite-{}", copies.len()));
        run("cp", &["-a", "--sparse=always", source.to_str().unwrap(), copy.to_str().unwrap()]);
        copies.push((copy, generation));
    };
    store.rewrite(rows(2).writes.iter().map(RowRef::Write).collect(), &mut |_| copy(1)).unwrap();
    copy(2);
    assert!(copies.len() > 3);
    copies
}

/// Flushes two generations, and compacts the store. Copies `source` after each step. Returns the copies, each with the
/// generation that it must have.
fn interrupt_upkeep(data_dir: &Path, kind: StoreKind, source: &Path) -> Vec<(PathBuf, u8)> {
    let mut copies = Vec::new();
    let mut copy = |generation: u8| {
        let copy = source.with_extension(format!("upkeep-{}", copies.len()));
        run("cp", &["-a", "--sparse=always", source.to_str().unwrap(), copy.to_str().unwrap()]);
        copies.push((copy, generation));
    };
    let mut store = open(data_dir, kind, None).unwrap();
    flush(&mut store, 1, drop).unwrap();
    flush(&mut store, 2, drop).unwrap();
    let mut steps = 0;
    while store.compact(0).unwrap() {
        steps += 1;
        copy(2);
    }
    assert!(steps > 2, "{steps} steps");
    copies
}

/// Also checks that the store can finish its work.
fn check_upkeep(data_dir: &Path, kind: StoreKind, expected: u8) {
    let mut store = open(data_dir, kind, None).unwrap();
    assert_eq!(generation(&store), expected, "{kind}");
    while store.compact(2 << 20).unwrap() {}
    assert_eq!(generation(&store), expected, "{kind}");
}

fn redo(data_dir: &Path) -> PathBuf {
    data_dir.join("store/REDO")
}

#[test]
#[ignore = "slow"]
fn a_kill_in_each_phase_of_a_large_flush_loses_nothing() {
    let key = Cipher::new(&[7; 32]);
    for (kind, cipher) in [(StoreKind::Sled, None), (StoreKind::Redb, None), (StoreKind::Sled, Some(&key))] {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let copies = interrupt(open(&data, kind, cipher).unwrap(), &data);
        let half_applied = &copies[4].0;
        let is_readable = fs::read(redo(half_applied)).unwrap().chunks(64).any(|bytes| bytes == [b'c'; 64]);
        assert_eq!(is_readable, cipher.is_none());
        assert_eq!(
            generation(&StoreCopy::of(&half_applied.join("store"), cipher).unwrap().open().unwrap()),
            2,
            "a rescue"
        );
        for (copy, expected) in copies {
            assert_eq!(generation(&open(&copy, kind, cipher).unwrap()), expected, "{kind}, {copy:?}");
            assert!(!redo(&copy).exists() && !redo(&copy).with_extension("tmp").exists());
        }
    }
}

#[test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
fn a_power_cut_in_each_phase_of_a_large_flush_loses_nothing() {
    for kind in KINDS {
        let dir = tempfile::tempdir().unwrap();
        let image = new_image(dir.path());
        let mounted = mount(&image);
        let copies = interrupt(open(&mounted.0, kind, None).unwrap(), &image);
        drop(mounted);
        for (copy, expected) in copies {
            let mounted = mount(&copy);
            assert_eq!(generation(&open(&mounted.0, kind, None).unwrap()), expected, "{kind}, {copy:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_kill_in_each_step_of_a_compaction_loses_nothing() {
    for kind in KINDS {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        interrupt_upkeep(&data, kind, &data).iter().for_each(|(copy, expected)| check_upkeep(copy, kind, *expected));
    }
}

#[test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
fn a_power_cut_in_each_step_of_a_compaction_loses_nothing() {
    for kind in KINDS {
        let dir = tempfile::tempdir().unwrap();
        let image = new_image(dir.path());
        let mounted = mount(&image);
        let copies = interrupt_upkeep(&mounted.0, kind, &image);
        drop(mounted);
        for (copy, expected) in copies {
            let mounted = mount(&copy);
            check_upkeep(&mounted.0, kind, expected);
        }
    }
}

#[test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
fn a_power_cut_in_each_step_of_a_rewrite_loses_nothing_and_leaves_no_litter() {
    for kind in KINDS {
        let dir = tempfile::tempdir().unwrap();
        let image = new_image(dir.path());
        let mounted = mount(&image);
        let copies = interrupt_rewrite(open(&mounted.0, kind, None).unwrap(), &image);
        drop(mounted);
        for (copy, expected) in copies {
            let mounted = mount(&copy);
            assert_eq!(generation(&open(&mounted.0, kind, None).unwrap()), expected, "{kind}, {copy:?}");
            assert!(!mounted.0.join("store/copy").exists());
        }
    }
}

#[test]
#[ignore = "needs root and `mount`"]
fn a_rewrite_that_fills_the_disk_changes_nothing_and_one_after_a_broken_flush_succeeds() {
    for kind in KINDS {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Mounted::new(dir.path(), &["-t", "tmpfs", "-o", "size=96m"], "tmpfs");
        let ballast = mounted.0.join("ballast");
        let rewrite = |store: &mut Store, on_step: &mut dyn FnMut(FlushStep)| {
            store.rewrite(rows(3).writes.iter().map(RowRef::Write).collect(), on_step)
        };
        let mut store = open(&mounted.0, kind, None).unwrap();
        flush(&mut store, 1, drop).unwrap();
        assert!(matches!(rewrite(&mut store, &mut |_| fill(&ballast)), Err(StoreError::Full { .. })), "{kind}");
        assert_eq!(generation(&store), 1);
        fs::remove_file(&ballast).unwrap();
        flush(&mut store, 2, |step| _ = (step == Applied).then(|| fill(&ballast))).unwrap_err();
        fs::remove_file(&ballast).unwrap();
        rewrite(&mut store, &mut |_| {}).unwrap();
        drop(store);
        assert_eq!(generation(&open(&mounted.0, kind, None).unwrap()), 3);
    }
}

fn new_image(dir: &Path) -> PathBuf {
    let image = dir.join("image");
    fs::File::create(&image).unwrap().set_len(128 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-F", "-b", "4096", image.to_str().unwrap()]);
    image
}

fn mount(image: &Path) -> Mounted {
    Mounted::new(&image.with_file_name("disk"), &["-o", "loop,commit=600,noinit_itable"], image.to_str().unwrap())
}

#[test]
#[ignore = "needs root and `mount`"]
fn a_full_disk_in_a_large_flush_only_delays_it() {
    for (kind, step) in KINDS.into_iter().flat_map(|kind| [(kind, Written), (kind, Applied)]) {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Mounted::new(dir.path(), &["-t", "tmpfs", "-o", "size=64m"], "tmpfs");
        let mut store = open(&mounted.0, kind, None).unwrap();
        let ballast = mounted.0.join("ballast");
        let failed = flush(&mut store, 1, |now| _ = (now == step).then(|| fill(&ballast)));
        assert!(matches!(failed, Err(StoreError::Full { .. })), "{failed:?}");
        fs::remove_file(&ballast).unwrap();
        flush(&mut store, 1, drop).unwrap();
        drop(store);
        assert_eq!(generation(&open(&mounted.0, kind, None).unwrap()), 1);
    }
}

#[test]
fn an_old_redo_file_is_ignored_and_a_lost_damaged_or_foreign_one_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let kind = StoreKind::Redb;
    let [data, other] = ["data", "other"].map(|name| dir.path().join(name));
    let (synced, _) = interrupt(open(&data, kind, None).unwrap(), &data).remove(3);
    let file = fs::read(redo(&synced)).unwrap();
    for dir in [&data, &other] {
        flush(&mut open(dir, kind, None).unwrap(), 3, drop).unwrap();
        fs::write(redo(dir), &file).unwrap();
    }
    let is_damaged = |dir| matches!(open(dir, kind, None), Err(OpenError::Damaged { .. }));
    assert_eq!(generation(&open(&data, kind, None).unwrap()), 3);
    assert!(is_damaged(&other));
    fs::remove_file(redo(&synced)).unwrap();
    assert!(is_damaged(&synced));
    for at in [3, 38, file.len() - 1] {
        for bad in [[&file[..at], &[!file[at]], &file[at + 1..]].concat(), file[..at].to_vec()] {
            fs::write(redo(&synced), bad).unwrap();
            assert!(is_damaged(&synced), "byte {at}");
        }
    }
    assert_eq!(generation(&StoreCopy::of(&synced.join("store"), None).unwrap().open().unwrap()), 1, "a rescue");
}

/// The catch-up is too large for the log. The kill usually comes while the store takes the rows of the redo file.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_killed_after_a_large_catch_up_keeps_it_and_its_next_write() {
    const DOCUMENTS: usize = 450;
    let mut cluster = Cluster::start_on(&["memory"]).await;
    load(&cluster[0].http, 0..DOCUMENTS).await;
    for store in ["sled", "redb"] {
        let new = cluster.add(store).await;
        let start = Instant::now();
        while cluster[new].http.get("/readyz").await.status != 200 {
            assert!(start.elapsed() < Duration::from_secs(120), "no catch-up");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster[0].freeze();
        cluster[new].http.put("next/write", json!({ "at": store })).await.ok();
        cluster[new].kill();
        eprintln!("{store}: the kill left a redo file: {}", redo(&cluster[new].launch.data_dir).exists());
        cluster.restart(new).await;
        assert_eq!(cluster[new].http.cluster().await["collections"]["large"], DOCUMENTS);
        assert_eq!(cluster[new].http.fields("next/write").await["at"], store);
        cluster[new].kill();
        cluster[0].thaw();
    }
}

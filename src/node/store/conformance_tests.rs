//! Tests that run on every backend.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree, StoreWrite, WriteBatch};

use super::checked::{Backend, FlatWrites, ScanDirection};
use super::contract::ScanVisitor;
use super::encryption::rows;
use super::open::{open_raw_backend, store_dir};
use super::record::{flat_key, tree_end_key};
use super::{Cipher, KEY_BYTES_MAX, Store, StoreError, StoreKind, WriteEffect, open};

/// A disk that outlives the stores opened on it.
struct Disk {
    kind: StoreKind,
    cipher: Option<Cipher>,
    dir: tempfile::TempDir,
}

impl Disk {
    fn new(kind: StoreKind, is_encrypted: bool) -> Self {
        Self { kind, cipher: cipher(is_encrypted), dir: tempfile::tempdir().unwrap() }
    }

    fn open(&self) -> Store {
        open(self.dir.path(), self.kind, self.cipher.as_ref()).unwrap()
    }

    /// The keys of the backend that belong to a tree.
    fn raw_keys(&self, tree: StoreTree) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        let mut visit = |key: &[u8], _: &[u8]| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        };
        self.raw().scan(&flat_key(tree, b""), &tree_end_key(tree), ScanDirection::Up, &mut visit).unwrap();
        keys
    }

    /// The backend, without the checks of [`Store`].
    fn raw(&self) -> Box<dyn Backend> {
        open_raw_backend(&store_dir(self.dir.path()), self.kind).unwrap()
    }

    /// The key of a record in the backend.
    fn flat_key(&self, tree: StoreTree, key: &[u8]) -> Vec<u8> {
        let write = StoreWrite { tree, key: key.to_vec(), value: None };
        flat_key(tree, &self.cipher.as_ref().map_or(key.to_vec(), |cipher| rows::encrypt(cipher, &write).key))
    }

    /// Flips a bit of a stored value, directly in the backend.
    fn flip(&self, tree: StoreTree, key: &[u8]) {
        let mut backend = self.raw();
        let key = self.flat_key(tree, key);
        let mut sealed = backend.read(&key).unwrap().unwrap();
        sealed[8] ^= 1;
        backend.write(&[(key, Some(sealed))].into()).unwrap();
    }
}

pub(super) fn cipher(is_encrypted: bool) -> Option<Cipher> {
    is_encrypted.then(|| Cipher::new(&[7; 32]))
}

type Records = Vec<(Vec<u8>, Vec<u8>)>;

fn all(store: &Store, tree: StoreTree) -> Records {
    let mut records = Vec::new();
    store
        .scan(tree, &mut |key, value| {
            records.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
    records
}

pub(super) fn get(store: &Store, tree: StoreTree, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
    let mut found = None;
    store.scan(tree, &mut |at, value| {
        found = (at == key).then(|| value.to_vec());
        if at < key { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(found)
}

/// Writes a durable batch.
pub(super) fn write(store: &mut Store, fill: impl FnOnce(&mut WriteBatch)) {
    let mut batch = WriteBatch::default();
    fill(&mut batch);
    store.apply(&batch).unwrap();
}

/// Writes records in which the value equals the key.
fn put(store: &mut Store, tree: StoreTree, keys: &[&str]) {
    write(store, |batch| keys.iter().for_each(|key| batch.put(tree, *key, *key)));
}

fn pairs(pairs: &[(&str, &str)]) -> Records {
    pairs.iter().map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
}

fn a_batch_spans_trees_and_its_last_write_counts(disk: &Disk) {
    let mut store = disk.open();
    write(&mut store, |batch| {
        StoreTree::ALL.into_iter().for_each(|tree| batch.put(tree, "key", tree.name()));
        batch.put(StoreTree::Meta, "twice", vec![1; 100_000]);
        batch.put(StoreTree::Meta, "twice", "last");
        batch.put(StoreTree::Meta, "gone", "x");
        batch.remove(StoreTree::Meta, "gone");
    });
    assert_eq!(all(&store, StoreTree::Meta), pairs(&[("key", "meta"), ("twice", "last")]));
    for tree in StoreTree::ALL.into_iter().filter(|tree| *tree != StoreTree::Meta) {
        assert_eq!(all(&store, tree), pairs(&[("key", tree.name())]));
    }
    write(&mut store, |_| ());
}

fn scans_are_in_key_order_and_stop_when_told(disk: &Disk) {
    let mut store = disk.open();
    assert_eq!(all(&store, StoreTree::Cells), []);
    put(&mut store, StoreTree::Ballots, &["b", "", "a", "ab", "b\0", "\u{ff}"]);
    put(&mut store, StoreTree::Cells, &["other"]);
    write(&mut store, |batch| batch.put(StoreTree::Ballots, [0xff, 0xff], "ff"));
    let sorted: [&[u8]; 7] = [b"", b"a", b"ab", b"b", b"b\0", "\u{ff}".as_bytes(), &[0xff, 0xff]];
    assert!(all(&store, StoreTree::Ballots).iter().map(|(key, _)| key).eq(sorted));
    let mut seen = 0;
    let stop_at_two = &mut |_: &[u8], _: &[u8]| {
        seen += 1;
        if seen == 2 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    store.scan(StoreTree::Ballots, stop_at_two).unwrap();
    assert_eq!(seen, 2);
}

fn sizes_from_nothing_to_a_mebibyte(disk: &Disk) {
    let mut store = disk.open();
    let sizes = [0usize, 1, 16_375, 16_376, 16_377, 32_768, 65_535, 1 << 20, (1 << 20) + 1];
    let value = |size: usize| (0..size).map(|i| (i * 31 + size) as u8).collect::<Vec<u8>>();
    for size in sizes {
        write(&mut store, |batch| batch.put(StoreTree::Checkpoints, size.to_be_bytes(), value(size)));
    }
    write(&mut store, |batch| {
        batch.put(StoreTree::Meta, "", "");
        batch.put(StoreTree::Meta, vec![9; KEY_BYTES_MAX], "long key");
    });
    drop(store);
    let store = disk.open();
    let ranged = all(&store, StoreTree::Checkpoints);
    assert!(ranged == sizes.map(|size| (size.to_be_bytes().to_vec(), value(size))));
    let meta = [(Vec::new(), Vec::new()), (vec![9; KEY_BYTES_MAX], b"long key".to_vec())];
    assert_eq!(all(&store, StoreTree::Meta), meta);
}

fn a_key_too_long_is_refused_with_its_whole_batch(disk: &Disk) {
    let mut store = disk.open();
    let mut batch = WriteBatch::default();
    batch.put(StoreTree::Meta, "short", "1");
    batch.put(StoreTree::Meta, vec![9; KEY_BYTES_MAX + 1], "2");
    let error = store.apply(&batch).unwrap_err();
    assert!(matches!(error, StoreError::KeyTooLong { len } if len == KEY_BYTES_MAX + 1));
    assert_eq!(all(&store, StoreTree::Meta), []);
}

/// Makes the same random writes in a store and in a plain map. Reopens the store after every 50 batches.
fn a_store_agrees_with_a_map(disk: &Disk) {
    let mut store = disk.open();
    let mut model: BTreeMap<(StoreTree, Vec<u8>), Vec<u8>> = BTreeMap::new();
    let mut random = Random(7);
    for step in 0..300u32 {
        let mut batch = WriteBatch::default();
        for _ in 0..random.below(20) {
            let tree = StoreTree::ALL[random.below(StoreTree::ALL.len())];
            let key = format!("key-{}", random.below(500)).into_bytes();
            if random.below(3) == 0 {
                model.remove(&(tree, key.clone()));
                batch.remove(tree, key);
            } else {
                // Some values are so long that sled must split them into parts.
                let len = if random.below(30) == 0 { random.below(60_000) } else { random.below(200) };
                let value = vec![step as u8; len];
                model.insert((tree, key.clone()), value.clone());
                batch.put(tree, key, value);
            }
        }
        store.apply(&batch).unwrap();
        store.compact(0).unwrap();
        if step % 50 == 49 {
            drop(store);
            store = disk.open();
        }
    }
    for tree in StoreTree::ALL {
        let expected: Records = model
            .iter()
            .filter(|((t, _), _)| *t == tree)
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect();
        assert!(all(&store, tree) == expected, "{}", tree.name());
        assert!(!expected.is_empty());
    }
}

fn many_keys_come_back_in_order(disk: &Disk) {
    let mut store = disk.open();
    for chunk in 0..20u32 {
        write(&mut store, |batch| {
            (0..1000u32).for_each(|n| batch.put(StoreTree::Cells, (n * 20 + chunk).to_be_bytes(), n.to_le_bytes()));
        });
    }
    drop(store);
    let expected = (0..20_000u32).map(|key| (key.to_be_bytes().to_vec(), (key / 20).to_le_bytes().to_vec()));
    assert!(all(&disk.open(), StoreTree::Cells) == expected.collect::<Records>());
}

fn rewrite(store: &mut Store, fill: impl FnOnce(&mut WriteBatch)) -> Vec<&'static str> {
    let mut batch = WriteBatch::default();
    fill(&mut batch);
    store.rewrite(batch.writes.iter().map(RowRef::Write).collect(), &mut |_| {}).unwrap()
}

fn keys(store: &Store, tree: StoreTree) -> Vec<String> {
    all(store, tree).into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

fn a_rewrite_drops_the_garbage_and_keeps_the_audit(disk: &Disk) {
    let large = vec![7; 100_000];
    let mut store = disk.open();
    write(&mut store, |batch| (0..200_u8).for_each(|key| batch.put(StoreTree::Cells, [key], large.clone())));
    put(&mut store, StoreTree::Ballots, &["old"]);
    put(&mut store, StoreTree::Audit, &["kept", "removed"]);
    let before = store.file_bytes();
    let incomplete = rewrite(&mut store, |batch| {
        (0..20_u8).for_each(|key| batch.put(StoreTree::Cells, [key], large.clone()));
        batch.put(StoreTree::Ballots, "new", "");
        batch.remove(StoreTree::Audit, "removed");
    });
    assert!(incomplete.is_empty() && store.file_bytes() < before / 3, "{} of {before} bytes", store.file_bytes());
    put(&mut store, StoreTree::Audit, &["later"]);
    drop(store);
    let store = disk.open();
    assert!(all(&store, StoreTree::Cells) == Vec::from_iter((0..20).map(|key| (vec![key], large.clone()))));
    assert_eq!(keys(&store, StoreTree::Ballots), ["new"]);
    assert_eq!(keys(&store, StoreTree::Audit), ["kept", "later"]);
}

fn a_rewrite_repairs_a_damaged_store_and_says_what_is_lost(disk: &Disk) {
    put(&mut disk.open(), StoreTree::Audit, &["a", "b", "c"]);
    put(&mut disk.open(), StoreTree::Meta, &["m"]);
    disk.flip(StoreTree::Audit, b"b");
    disk.flip(StoreTree::Meta, b"m");
    assert_eq!(rewrite(&mut disk.open(), |batch| batch.put(StoreTree::Meta, "m", "")), ["audit"]);
    let store = disk.open();
    assert_eq!(keys(&store, StoreTree::Audit), ["a", "c"]);
    assert_eq!(keys(&store, StoreTree::Meta), ["m"]);
}

fn a_rewrite_replaces_deleted_files(disk: &Disk) {
    let records = if disk.kind == StoreKind::Sled { super::sled::FILE } else { super::redb::FILE };
    for name in [records, "WATERMARK"] {
        let mut store = disk.open();
        put(&mut store, StoreTree::Audit, &["a"]);
        std::fs::remove_file(store_dir(disk.dir.path()).join(name)).unwrap();
        assert!(store.apply(&WriteBatch::default()).unwrap_err().is_damage());
        assert!(rewrite(&mut store, |batch| batch.put(StoreTree::Meta, name, "")).is_empty());
        drop(store);
        let store = disk.open();
        assert_eq!(keys(&store, StoreTree::Audit), ["a"]);
        assert_eq!(keys(&store, StoreTree::Meta), [name]);
    }
}

fn a_flipped_bit_in_a_record_is_damage(disk: &Disk) {
    let mut store = disk.open();
    write(&mut store, |batch| {
        ["a", "b", "c"].into_iter().for_each(|key| batch.put(StoreTree::Audit, key, vec![1; 20_000]))
    });
    drop(store);
    disk.flip(StoreTree::Audit, b"b");
    let store = disk.open();
    if disk.cipher.is_some() {
        let error = get(&store, StoreTree::Audit, b"a").unwrap_err();
        return assert!(matches!(&error, StoreError::Damaged { what } if what.contains("wrong checksum")), "{error}");
    }
    assert!(get(&store, StoreTree::Audit, b"a").is_ok_and(|value| value.is_some()));
    let error = get(&store, StoreTree::Audit, b"b").unwrap_err();
    assert!(matches!(&error, StoreError::Damaged { what } if what.contains("`b` of audit")), "{error}");
    let mut seen = Vec::new();
    let result = store.scan(StoreTree::Audit, &mut |key, _| {
        seen.push(key.to_vec());
        ControlFlow::Continue(())
    });
    assert!(matches!(result, Err(StoreError::Damaged { .. })));
    assert_eq!(seen, [b"a"]);
}

fn a_record_that_is_missing_is_damage(disk: &Disk) {
    let mut store = disk.open();
    [StoreTree::Audit, StoreTree::Meta].into_iter().for_each(|tree| put(&mut store, tree, &["a", "b", "c"]));
    drop(store);
    disk.raw().write(&[(disk.flat_key(StoreTree::Audit, b"b"), None)].into()).unwrap();
    let store = disk.open();
    assert_eq!(all(&store, StoreTree::Meta).len(), 3);
    let result = store.scan(StoreTree::Audit, &mut |_, _| ControlFlow::Continue(()));
    assert!(matches!(&result, Err(StoreError::Damaged { what }) if what.contains("2 records")), "{result:?}");
}

fn a_changed_or_missing_record_of_a_run_is_damage(disk: &Disk) {
    write(&mut disk.open(), |batch| (0..2u8).for_each(|key| batch.put(StoreTree::Cells, [key], vec![1; 5_000])));
    let keys = disk.raw_keys(StoreTree::Runs);
    assert_eq!(keys.len(), 3, "the catalog and two packs");
    for key in keys {
        let good = disk.raw().read(&key).unwrap().unwrap();
        let mut flipped = good.clone();
        flipped[20] ^= 1;
        for (value, is_good) in [(Some(flipped), false), (None, false), (Some(good), true)] {
            disk.raw().write(&[(key.clone(), value)].into()).unwrap();
            let result = disk.open().scan(StoreTree::Cells, &mut |_, _| ControlFlow::Continue(()));
            assert!(if is_good { result.is_ok() } else { matches!(result, Err(StoreError::Damaged { .. })) });
        }
    }
}

/// A wrong estimate must not make the store rewrite its rows for ever.
fn a_compaction_ends_even_if_the_estimate_is_too_low(disk: &Disk) {
    let mut store = disk.open();
    write(&mut store, |batch| (0..15u8).for_each(|key| batch.put(StoreTree::Cells, [key], vec![key; 100_000])));
    let steps = (0..20).take_while(|_| store.compact(0).unwrap()).count();
    assert!((1..20).contains(&steps) && all(&store, StoreTree::Cells).len() == 15, "{steps} steps");
}

#[test]
fn an_encrypted_record_under_another_key_is_damage_even_with_a_correct_checksum() {
    let disk = Disk::new(StoreKind::Redb, true);
    put(&mut disk.open(), StoreTree::Audit, &["a"]);
    let stored = disk.raw().read(&disk.flat_key(StoreTree::Audit, b"a")).unwrap().unwrap();
    // A store without a key keeps the tree checksum correct, as an attacker would.
    let mut forger = super::open::open_files(&store_dir(disk.dir.path()), disk.kind, None).unwrap();
    write(&mut forger, |batch| batch.put(StoreTree::Audit, "b", &stored[8..]));
    drop(forger);
    let error = get(&disk.open(), StoreTree::Audit, b"a").unwrap_err();
    assert!(matches!(&error, StoreError::Damaged { what } if what.contains("cannot be decrypted")), "{error}");
}

/// A backend whose next write can fail.
struct Faulty {
    backend: Box<dyn Backend>,
    fails: Arc<AtomicBool>,
}

impl Backend for Faulty {
    fn write(&mut self, writes: &FlatWrites) -> Result<(), StoreError> {
        if self.fails.swap(false, Relaxed) {
            let cause = std::io::Error::other("fault of a test");
            return Err(StoreError::Io { cause, changed: WriteEffect::Nothing });
        }
        self.backend.write(writes)
    }

    fn checksums(&self, keys: &mut dyn Iterator<Item = &Vec<u8>>) -> Result<Vec<Option<u64>>, StoreError> {
        self.backend.checksums(keys)
    }

    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.backend.read(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], order: ScanDirection, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        self.backend.scan(from, to, order, visit)
    }
}

fn reads_and_writes_work_after_a_failed_write(disk: &Disk) {
    let dir = disk.dir.path().to_owned();
    let kind = disk.kind;
    let fails = Arc::new(AtomicBool::new(false));
    let fault = fails.clone();
    let opener = move || -> Result<Box<dyn Backend>, StoreError> {
        Ok(Box::new(Faulty { backend: open_raw_backend(&dir, kind)?, fails: fault.clone() }))
    };
    let mut store = Store::open(Box::new(opener), None, disk.cipher.as_ref()).unwrap();
    put(&mut store, StoreTree::Cells, &["a"]);
    fails.store(true, Relaxed);
    let mut batch = WriteBatch::default();
    batch.put(StoreTree::Cells, "b", "b");
    let error = store.apply(&batch).unwrap_err();
    assert!(matches!(error, StoreError::Io { changed: WriteEffect::Nothing, .. }), "{error}");
    assert_eq!(all(&store, StoreTree::Cells), pairs(&[("a", "a")]));
    store.apply(&batch).unwrap();
    assert_eq!(all(&store, StoreTree::Cells), pairs(&[("a", "a"), ("b", "b")]));
}

/// Generates pseudo-random numbers from a seed (splitmix64).
pub(super) struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % bound as u64) as usize
    }
}

macro_rules! conformance {
    ($($claim:ident)*) => {
        conformance!(@ sled Sled false $($claim)*);
        conformance!(@ redb Redb false $($claim)*);
        conformance!(@ encrypted_sled Sled true $($claim)*);
        conformance!(@ encrypted_redb Redb true $($claim)*);
    };
    (@ $name:ident $kind:ident $is_encrypted:literal $($claim:ident)*) => {
        mod $name {
            $(#[test] fn $claim() { super::$claim(&super::Disk::new(super::StoreKind::$kind, $is_encrypted)); })*
        }
    };
}

conformance! {
    a_batch_spans_trees_and_its_last_write_counts
    scans_are_in_key_order_and_stop_when_told
    sizes_from_nothing_to_a_mebibyte
    a_key_too_long_is_refused_with_its_whole_batch
    a_store_agrees_with_a_map
    many_keys_come_back_in_order
    a_flipped_bit_in_a_record_is_damage
    a_record_that_is_missing_is_damage
    a_changed_or_missing_record_of_a_run_is_damage
    a_compaction_ends_even_if_the_estimate_is_too_low
    reads_and_writes_work_after_a_failed_write
    a_rewrite_drops_the_garbage_and_keeps_the_audit
    a_rewrite_repairs_a_damaged_store_and_says_what_is_lost
    a_rewrite_replaces_deleted_files
}

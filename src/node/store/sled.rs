//! The sled backend (0.34.7). It adds what sled lacks for durability.
//!
//! **One tree.** A batch on one sled tree is atomic and cheap. A transaction over several trees is slower: a test
//! measured 1,600 transactions per second, but 6,700 batches per second. So all records are in the default tree.
//!
//! **Durable.** sled's `flush` ends in `sync_file_range`, which does not protect from a power cut. So the backend syncs
//! the file through a second handle after every flush.
//!
//! **No blobs.** sled puts a page larger than a quarter of a segment into a separate file, and never syncs that file.
//! So the backend cuts long values into parts. sled splits a data page that has more than 16 records, and an index page
//! that has more than 256 keys. A page can exceed these limits a little before it is split. Even with 20 records of 16
//! KiB or 320 keys of 1 KiB, a page is smaller than a quarter of a segment.
//!
//! **Cleaning.** sled reuses a segment only after it has moved the remaining pages out of it. Its own thread for that
//! is off, because it would write at any time, even to a full disk. Otherwise sled moves one page each time that it
//! consolidates another, which is too rare: the file would grow to dozens of times its records. So the backend causes
//! more consolidations, with tiny writes to a second tree.
//!
//! **Bulk loads.** sled writes a page again each time that it splits it, so a record would take three times its size. A
//! bulk load therefore inserts the keys first, without their values.
//!
//! ```text
//! head   key → number of further parts (u32, little endian) · first part
//! parts  key with the top bit of its first byte set · index from 1 (u32, big endian) → part
//! ```

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::{Duration, Instant};

use sled::{Batch, Db, IVec};

use super::checked::{Backend, FlatWrites, ScanDirection, bytes_of, ordered};
use super::contract::{ScanVisitor, StoreError, WriteEffect};
use super::durable;
use super::record::checksum_of;

/// The file with the records. sled chooses this name.
pub(super) const FILE: &str = "db";
/// The file of a finished rewrite, until it takes the place of [`FILE`].
const COPY_FILE: &str = "db.copy";
pub(super) const SEGMENT_BYTES: usize = 2 << 20;
const PART_BYTES: usize = 16 << 10;
const HEAD_LEN: usize = 4;
/// This bit is set in the first byte of a key if the record is a part of a long value. So all parts sort after all
/// heads.
const PART_BIT: u8 = 0x80;
/// The cache is small, because only a start and a compaction read much, and they read each page once.
const CACHE_BYTES: u64 = 4 << 20;
/// See [`Sled::count_use`]. The cache then exceeds its size by at most 16,384 times this size.
const USE_BYTES: usize = 512;
/// The tree for the writes of [`Backend::reclaim_space`]. It has one record, which means nothing.
const CLEANING_TREE: &str = "cleaning";
/// sled consolidates a page after this many writes.
const WRITES_PER_CONSOLIDATION: usize = 10;
/// One step moves at most this many pages, which fit into one segment. So the moved pages are synced before sled can
/// overwrite their old place.
const MOVED_PAGES_MAX: usize = 8;
/// A step without pages to move writes half of this. One that moves only empty pages writes hardly more.
const IDLE_STEP_BYTES: usize = 3_000;
/// A step is due if [`Sled::cleaning_bytes`] is in this range. It never exceeds the range.
const CLEANING_BYTES: RangeInclusive<usize> = 128 << 10..=64 << 20;
/// The threads of a database that was just closed can keep its file locked for a while.
const UNLOCK_WAIT: Duration = Duration::from_secs(5);

pub(super) struct Sled {
    db: Db,
    /// A second handle to sled's file. sled does not give access to its own handle. `sync_all` works through any
    /// handle.
    file: File,
    is_bulk_load: bool,
    /// The length of the file after the last write.
    len: u64,
    /// The bytes that cleaning may still write: as much as the batches did. It needs a limit, because sled always finds
    /// more pages to move once its file has shrunk by half.
    cleaning_bytes: usize,
}

impl Sled {
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let io = |cause| StoreError::from_io(cause, WriteEffect::Nothing);
        forget_unfinished_snapshots(dir).and_then(|()| take_copy(dir)).map_err(io)?;
        let deadline = Instant::now() + UNLOCK_WAIT;
        let db = loop {
            match config(dir).open() {
                Err(sled::Error::Io(error)) if is_locked(&error) && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(10));
                }
                other => break other.map_err(sled_error)?,
            }
        };
        let file = File::options().read(true).write(true).open(dir.join(FILE)).map_err(io)?;
        // Opening may have created the log, the configuration and a snapshot. Make their names durable.
        file.sync_all().map_err(io)?;
        File::open(dir.join("conf")).and_then(|conf| conf.sync_all()).map_err(io)?;
        durable::sync_dir(&dir.join("blobs")).and_then(|()| durable::sync_dir(dir)).map_err(io)?;
        let len = file.metadata().map_err(io)?.len();
        Ok(Self { db, file, is_bulk_load: false, len, cleaning_bytes: 0 })
    }

    fn join(&self, key: &[u8], head: &[u8]) -> Result<Vec<u8>, StoreError> {
        let Some((count, first)) = head.split_first_chunk::<HEAD_LEN>() else { return Ok(Vec::new()) };
        let mut value = first.to_vec();
        for index in 1..=u32::from_le_bytes(*count) {
            // If a part is missing, return the incomplete value. Its checksum then shows the damage.
            let Some(part) = self.db.get(part_key(key, index)).map_err(sled_error)? else { break };
            self.count_use(&part_key(key, index), part.len())?;
            value.extend_from_slice(&part);
        }
        Ok(value)
    }

    /// sled evicts from each of the 256 shards of its cache only after 64 uses of that shard. So it would keep 16,384
    /// pages of any size, which can be a copy of the whole state. These reads make a page count by its size.
    fn count_use(&self, key: &[u8], bytes: usize) -> Result<(), StoreError> {
        (0..bytes / USE_BYTES).try_for_each(|_| self.db.contains_key(key).map(drop)).map_err(sled_error)
    }

    /// The number of parts that follow the head of the value under `key`. `partless` is a range of keys without a
    /// record. Few values have parts, and a batch is sorted. So one search for the next part usually serves the whole
    /// batch.
    fn parts(&self, key: &[u8], partless: &mut Range<Vec<u8>>) -> Result<u32, StoreError> {
        let first = part_key(key, 1);
        if !partless.contains(&first) {
            let next = self.db.range(&*first..).keys().next().transpose().map_err(sled_error)?;
            *partless = first.clone()..next.map_or(vec![u8::MAX], |next| next.to_vec());
        }
        if partless.contains(&first) {
            return Ok(0);
        }
        let head = self.db.get(key).map_err(sled_error)?;
        Ok(head.and_then(|head| head.first_chunk().map(|count| u32::from_le_bytes(*count))).unwrap_or(0))
    }

    /// Call this before each write, because sled would go on writing behind the end of a file that was truncated. sled
    /// itself cuts off only whole segments, which it does in the background.
    fn check_length_before_write(&mut self) -> Result<(), StoreError> {
        self.check_length(|len| len > 0 && len.is_multiple_of(SEGMENT_BYTES as u64))
    }

    /// During a write, sled can cut off segments and then begin a new one. But it never cuts off the first.
    fn check_length_after_write(&mut self) -> Result<(), StoreError> {
        self.check_length(|len| len >= SEGMENT_BYTES as u64)
    }

    fn check_length(&mut self, may_be_cut_by_sled: impl FnOnce(u64) -> bool) -> Result<(), StoreError> {
        let len = self.file.metadata().map_err(|cause| StoreError::from_io(cause, WriteEffect::Unknown))?.len();
        if len < self.len && !may_be_cut_by_sled(len) {
            return Err(StoreError::Damaged { what: format!("its file was truncated to {len} bytes") });
        }
        self.len = len;
        Ok(())
    }

    /// Makes all writes durable. Returns about the size of those that were still in memory.
    fn sync(&self) -> Result<usize, StoreError> {
        let bytes = self.db.flush().map_err(sled_error)?;
        self.file.sync_all().map_err(|cause| StoreError::from_io(cause, WriteEffect::Unknown))?;
        Ok(bytes)
    }

    /// Lets the pages split while they are still small. The batch then replaces all these empty values.
    fn insert_keys(&self, writes: &FlatWrites) -> sled::Result<()> {
        for (key, value) in writes.iter().filter_map(|(key, value)| Some((key, value.as_ref()?))) {
            self.db.insert(key.as_slice(), IVec::default())?;
            for index in 1..value.len().div_ceil(PART_BYTES) as u32 {
                self.db.insert(part_key(key, index), IVec::default())?;
            }
        }
        Ok(())
    }

    fn split(batch: &mut Batch, key: &[u8], value: Option<&[u8]>, old_parts: u32) {
        let mut parts = 0;
        if let Some(value) = value {
            let (first, rest) = value.split_at(value.len().min(PART_BYTES));
            for part in rest.chunks(PART_BYTES) {
                parts += 1;
                batch.insert(part_key(key, parts), part);
            }
            let mut head = Vec::with_capacity(HEAD_LEN + first.len());
            head.extend_from_slice(&parts.to_le_bytes());
            head.extend_from_slice(first);
            batch.insert(key, head);
        } else {
            batch.remove(key);
        }
        (parts + 1..=old_parts).for_each(|index| batch.remove(part_key(key, index)));
    }
}

/// sled writes a snapshot under a temporary name, and renames it once it is complete. If the disk was too full to
/// complete the snapshot, sled would report damage at the next start. The log still contains everything, so the
/// unfinished snapshot can be deleted.
fn forget_unfinished_snapshots(dir: &Path) -> std::io::Result<()> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(".generating") {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Puts the closed database in `new` in the place of the one in `dir`.
pub(super) fn adopt(new: &Path, dir: &Path) -> io::Result<()> {
    let file = File::open(new.join(FILE))?;
    // The threads of a database have ended when its lock is free.
    file.lock()?;
    file.sync_all()?;
    drop(file);
    std::fs::rename(new.join(FILE), dir.join(COPY_FILE))?;
    durable::sync_dir(dir)?;
    take_copy(dir)
}

/// Puts a finished copy in the place of the old file. After a crash, this function runs again.
fn take_copy(dir: &Path) -> io::Result<()> {
    if !dir.join(COPY_FILE).try_exists()? {
        return Ok(());
    }
    // A snapshot describes the old file. Without one, sled reads the whole file.
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("snap.") {
            std::fs::remove_file(entry.path())?;
        }
    }
    durable::sync_dir(dir)?;
    std::fs::rename(dir.join(COPY_FILE), dir.join(FILE))?;
    durable::sync_dir(dir)
}

impl Backend for Sled {
    fn reclaim_space(&mut self) -> Result<bool, StoreError> {
        if !CLEANING_BYTES.contains(&self.cleaning_bytes) {
            return Ok(false);
        }
        self.check_length_before_write()?;
        let tree = self.db.open_tree(CLEANING_TREE).map_err(sled_error)?;
        // sled skips a write that changes nothing.
        for value in [[0], [1]].iter().cycle().take(MOVED_PAGES_MAX * WRITES_PER_CONSOLIDATION) {
            tree.insert([], value).map_err(sled_error)?;
        }
        let bytes = self.sync()?;
        self.check_length_after_write()?;
        let spent = if bytes < IDLE_STEP_BYTES { self.cleaning_bytes / 2 } else { bytes };
        self.cleaning_bytes = self.cleaning_bytes.saturating_sub(spent);
        Ok(true)
    }

    fn begin_bulk_load(&mut self) {
        self.is_bulk_load = true;
    }

    fn write(&mut self, writes: &FlatWrites) -> Result<(), StoreError> {
        self.check_length_before_write()?;
        let mut batch = Batch::default();
        let mut partless = Range::default();
        for (key, value) in writes {
            Self::split(&mut batch, key, value.as_deref(), self.parts(key, &mut partless)?);
        }
        if self.is_bulk_load {
            self.insert_keys(writes).map_err(sled_error)?;
        }
        self.db.apply_batch(batch).map_err(sled_error)?;
        for (key, value) in writes {
            let mut parts = value.iter().flat_map(|value| value.chunks(PART_BYTES));
            self.count_use(key, parts.next().map_or(0, <[u8]>::len))?;
            parts.zip(1..).try_for_each(|(part, index)| self.count_use(&part_key(key, index), part.len()))?;
        }
        self.cleaning_bytes = (self.cleaning_bytes + bytes_of(writes)).min(*CLEANING_BYTES.end());
        self.sync()?;
        self.check_length_after_write()
    }

    fn checksums(&self, keys: &mut dyn Iterator<Item = &Vec<u8>>) -> Result<Vec<Option<u64>>, StoreError> {
        let one = |key| {
            let head = self.db.get(key).map_err(sled_error)?;
            Ok(head.and_then(|head| checksum_of(head.get(HEAD_LEN..)?)))
        };
        keys.map(one).collect()
    }

    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let head = self.db.get(key).map_err(sled_error)?;
        head.map(|head| self.join(key, &head)).transpose()
    }

    fn scan(&self, from: &[u8], to: &[u8], order: ScanDirection, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        let mut uncounted = 0;
        for record in ordered(self.db.range(from..to), order) {
            let (key, head): (IVec, IVec) = record.map_err(sled_error)?;
            uncounted = uncounted % USE_BYTES + key.len() + head.len();
            self.count_use(&key, uncounted)?;
            if visit(&key, &self.join(&key, &head)?).is_break() {
                break;
            }
        }
        Ok(())
    }
}

fn config(dir: &Path) -> sled::Config {
    // The flush timer is off, because `write` flushes each batch.
    sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).flush_every_ms(None).segment_size(SEGMENT_BYTES)
}

fn part_key(key: &[u8], index: u32) -> Vec<u8> {
    let mut part = Vec::with_capacity(key.len() + 4);
    part.extend_from_slice(key);
    if let Some(tag) = part.first_mut() {
        *tag |= PART_BIT;
    }
    part.extend_from_slice(&index.to_be_bytes());
    part
}

fn is_locked(error: &io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

fn sled_error(error: sled::Error) -> StoreError {
    match error {
        sled::Error::Io(cause) => StoreError::from_io(cause, WriteEffect::Unknown),
        error => StoreError::Damaged { what: format!("sled: {error}") },
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::rows::persist::StoreTree;

    use super::*;
    use crate::store::conformance_tests::write;
    use crate::store::{KEY_BYTES_MAX, StoreKind, open};

    /// sled never syncs blobs.
    #[test]
    fn no_page_becomes_a_blob() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path(), StoreKind::Sled, None).unwrap();
        for round in 0..3u8 {
            write(&mut store, |batch| {
                for key in 0..40u32 {
                    batch.put(StoreTree::Checkpoints, key.to_be_bytes(), vec![round; 300_000]);
                }
                // The index pages are largest with long keys that have no common prefix, because sled cannot shorten
                // such keys.
                for key in 0..6000u32 {
                    let mut long = blake3::hash(&key.to_be_bytes()).as_bytes().to_vec();
                    long.resize(KEY_BYTES_MAX, round);
                    batch.put(StoreTree::Audit, long, vec![round; 10]);
                }
            });
        }
        drop(store);
        let blobs = std::fs::read_dir(dir.path().join("store/blobs")).unwrap().count();
        assert_eq!(blobs, 0);
    }

    /// Runs come and go, while small records such as those of the audit stay.
    #[test]
    #[ignore = "slow"]
    fn the_file_stops_growing_when_the_data_does() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path(), StoreKind::Sled, None).unwrap();
        write(&mut store, |batch| {
            (0..4_000u32).for_each(|key| batch.put(StoreTree::Audit, key.to_be_bytes(), [1; 200]))
        });
        let mut flush = |round: u32| {
            write(&mut store, |batch| {
                let keys = (0..300).map(|row| (round * 300 + row) * 7 % 3_600);
                keys.for_each(|key| batch.put(StoreTree::Cells, key.to_be_bytes(), [round as u8; 1_000]));
                (0..10).for_each(|row| {
                    batch.put(StoreTree::Audit, ((round + row * 37) * 11 % 4_000).to_be_bytes(), [2; 200])
                });
            });
            while store.compact(4 << 20).unwrap() {}
            store.file_bytes()
        };
        let [_, middle, last] = [0, 60, 120].map(|first| (first..first + 60).map(&mut flush).max().unwrap());
        // Even without a rewrite, the file must stay within ten times the size of the data, which is 4.4 MB.
        assert!(last <= middle + middle / 4 && last <= 44_000_000, "{middle} bytes, and then {last}");
    }

    #[test]
    #[ignore = "slow"]
    fn a_file_that_sled_has_cut_and_extended_in_one_write_is_not_damaged() {
        // sled frees its segments in the background, so not every attempt has such a write.
        assert!((0..200).any(|_| shrinks_to_within_a_segment()));
    }

    /// Writes and deletes large values in a new store. Returns true if a write has left the file shorter, but not at
    /// the end of a segment.
    fn shrinks_to_within_a_segment() -> bool {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = Sled::open(dir.path()).unwrap();
        let len = || dir.path().join(FILE).metadata().unwrap().len();
        let steps = [(100, true), (100, false), (33, true)].into_iter().cycle();
        steps.take(12).enumerate().any(|(step, (count, is_put))| {
            while backend.reclaim_space().unwrap() {}
            let before = len();
            let value = is_put.then(|| vec![step as u8; 100_000]);
            backend.write(&(0..count).map(|key| (vec![key], value.clone())).collect()).unwrap();
            len() < before && !len().is_multiple_of(SEGMENT_BYTES as u64)
        })
    }

    #[test]
    fn nothing_is_written_to_a_file_that_another_program_has_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = Sled::open(dir.path()).unwrap();
        let writes = FlatWrites::from([(vec![1], Some(vec![7; 2 * SEGMENT_BYTES]))]);
        backend.write(&writes).unwrap();
        for len in [SEGMENT_BYTES as u64 + 4_096, 4_096, 0] {
            backend.file.set_len(len).unwrap();
            assert!(backend.reclaim_space().is_err_and(|error| error.is_damage()), "{len}");
            assert!(backend.write(&writes).is_err_and(|error| error.is_damage()), "{len}");
            assert_eq!(backend.file.metadata().unwrap().len(), len);
        }
    }

    #[test]
    fn a_shrinking_value_leaves_no_parts_behind() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = Sled::open(dir.path()).unwrap();
        let key = b"\x01key".to_vec();
        for len in [200_000, 40_000, 10, 100_000] {
            backend.write(&[(key.clone(), Some(vec![7; len]))].into()).unwrap();
            assert_eq!(backend.read(&key).unwrap(), Some(vec![7; len]));
            assert_eq!(backend.db.len(), 1 + (len - 1) / PART_BYTES);
        }
        backend.write(&[(key, None)].into()).unwrap();
        assert!(backend.db.is_empty());
    }
}

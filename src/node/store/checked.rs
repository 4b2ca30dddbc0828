//! The store on disk: the part that all storage backends (sled and redb) share.
//!
//! A backend is one flat ordered map, and [`Store`] keeps all its *trees* (separate ordered maps) in that map. It adds
//! a checksum to each record, and keeps a checksum of each tree: the number of records and the sum of their checksums.
//! It also turns a panic inside the backend into `Damaged`, keeps a reserve of free space, and reopens the backend
//! after a write has failed, for example on a full disk.

mod cells;
pub(super) mod conversion;
pub(super) mod flush;
pub(super) mod rewrite;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fmt, io};

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree, StoreWrite, WriteBatch};

use self::cells::CompactionState;
use self::rewrite::StoreFiles;
use super::contract::{KEY_BYTES_MAX, ScanVisitor, StoreError, WriteEffect};
use super::durable;
use super::encryption::{Cipher, rows};
use super::record::{
    NUMBER_KEY, checksum_of, flat_key, seal, stored_trees, tree_checksum_key, tree_end_key, tree_of, unseal,
};
use super::runs::RunWriter;
use super::tree_checksum::TreeChecksum;
use super::watermark::Watermark;

/// The interface to a storage engine, sled or redb: one flat ordered map on a disk. Its methods may panic, and the
/// caller catches these panics.
pub(super) trait Backend: Send {
    /// Applies all writes or none, and syncs them. The value `None` removes a key.
    fn write(&mut self, writes: &FlatWrites) -> Result<(), StoreError>;

    /// Returns the first 8 bytes of each key's value. The result is `None` if the value is missing or too short.
    fn checksums(&self, keys: &mut dyn Iterator<Item = &Vec<u8>>) -> Result<Vec<Option<u64>>, StoreError>;

    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Visits the keys in `from..to`, in ascending or descending order, until `visit` returns `Break`.
    fn scan(&self, from: &[u8], to: &[u8], order: ScanDirection, visit: ScanVisitor<'_>) -> Result<(), StoreError>;

    /// Takes one step towards reusing the space of old records, and syncs it. Returns false if no step was due.
    fn reclaim_space(&mut self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Says that the writes from now on fill a new file, which nobody reads after a crash. They need not be atomic.
    fn begin_bulk_load(&mut self) {}
}

pub(super) type FlatWrites = BTreeMap<Vec<u8>, Option<Vec<u8>>>;
pub(super) type BackendOpener = Box<dyn Fn() -> Result<Box<dyn Backend>, StoreError> + Send>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScanDirection {
    Up,
    Down,
}

pub(super) fn bytes_of(writes: &FlatWrites) -> usize {
    writes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum()
}

/// Iterates over `records` in the direction that `order` gives.
pub(super) fn ordered<I: DoubleEndedIterator>(mut records: I, order: ScanDirection) -> impl Iterator<Item = I::Item> {
    std::iter::from_fn(move || match order {
        ScanDirection::Up => records.next(),
        ScanDirection::Down => records.next_back(),
    })
}

/// A store leaves this much space free on its disk, because a backend needs space to open again after a crash. sled
/// writes a snapshot and segments of 2 MiB. redb writes the state of its allocator. sled once took 18 MB for one small
/// batch after a failure. A sled store that cannot finish its snapshot does not open.
pub const RESERVE_BYTES: u64 = 32 << 20;
/// A start needs this much of the reserve. So a node that has filled its disk still starts if others take a little more.
const OPEN_BYTES: u64 = 24 << 20;
/// Multiply the size of a batch by this factor to get the maximum disk space that the batch needs. A batch needs extra
/// space because whole pages are rewritten.
const GROWTH_MAX: u64 = 4;

/// A node's durable key-value store: several ordered maps (*trees*) on top of sled or redb, with checksums and optional
/// encryption. It has one writer. A batch of writes is atomic over all trees, and batches take effect in their order.
pub struct Store {
    backend: Option<Box<dyn Backend>>,
    opener: BackendOpener,
    /// Rows are encrypted before they get their checksums. So a checksum says nothing about the content.
    cipher: Option<Cipher>,
    /// The store checks the free space in this directory. It is `None` in some tests.
    dir: Option<PathBuf>,
    /// The checksum of each tree; `None` if it is damaged.
    tree_checksums: TreeChecksums,
    /// The number of the last batch.
    number: u64,
    runs: CompactionState,
    watermark: Option<Watermark>,
    /// The last batch of the redo file, while the backend lacks it. The watermark has this number already.
    redo_end: Option<u64>,
    /// `None` for a store that nobody will open again, such as a copy.
    files: Option<StoreFiles>,
    /// True if a write failed inside the backend. The backend must be reopened before the next write. Until it is
    /// reopened, the tree checksums may lack the last batch.
    stopped: bool,
    /// The first damage that was found, for example a panic. After that, the backend is not used any more, because its
    /// answers could be wrong.
    damaged: OnceLock<String>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("dir", &self.dir).finish_non_exhaustive()
    }
}

type TreeChecksums = BTreeMap<StoreTree, Option<TreeChecksum>>;

impl Store {
    pub(super) fn open(
        opener: BackendOpener,
        dir: Option<PathBuf>,
        cipher: Option<&Cipher>,
    ) -> Result<Self, StoreError> {
        if let Some(dir) = &dir {
            check_free_space(dir, OPEN_BYTES)?;
        }
        let (backend, tree_checksums, number) = open_backend(&opener)?;
        let backend = Some(backend);
        let damaged = OnceLock::new();
        let cipher = cipher.cloned();
        let watermark = None;
        Ok(Self {
            backend,
            opener,
            cipher,
            dir,
            tree_checksums,
            number,
            runs: CompactionState::default(),
            watermark,
            redo_end: None,
            files: None,
            stopped: false,
            damaged,
        })
    }

    /// Refuses a store that has lost its last durable batch. `watermark` contains the number of that batch. The check
    /// runs now and whenever the store is reopened.
    pub(super) fn attach_watermark(&mut self, watermark: Watermark) -> Result<(), StoreError> {
        self.watermark = Some(watermark);
        self.check_watermark()
    }

    fn check_watermark(&self) -> Result<(), StoreError> {
        let Some(watermark) = &self.watermark else { return Ok(()) };
        match watermark.read() {
            Ok(Some(durable)) if durable <= self.redo_end.unwrap_or(self.number) => Ok(()),
            Ok(Some(durable)) => {
                let number = self.number;
                Err(self.mark_damaged(format!("it ends at batch {number}, but batch {durable} was durable")))
            }
            Ok(None) => Err(self.mark_damaged("its watermark has a wrong checksum".to_owned())),
            Err(cause) => Err(StoreError::from_io(cause, WriteEffect::Nothing)),
        }
    }

    /// Writes all of a batch or nothing. Once this returns, the batch survives a power cut. If a batch writes a key
    /// twice, the last write counts.
    pub fn apply(&mut self, batch: &WriteBatch) -> Result<(), StoreError> {
        let mut rows = Vec::from_iter(batch.writes.iter().map(RowRef::Write));
        let mut run = self.sort_and_begin_run(&mut rows)?;
        self.write(self.flatten(&rows, &mut run)?)
    }

    /// Turns rows into the records of the backend. [`Store::sort_and_begin_run`] gives their order, and `run`.
    fn flatten(&self, rows: &[RowRef<'_>], run: &mut RunWriter) -> Result<FlatWrites, StoreError> {
        let mut writes = FlatWrites::new();
        for row in rows {
            let key = row.key();
            if key.len() > KEY_BYTES_MAX {
                return Err(StoreError::KeyTooLong { len: key.len() });
            }
            match row.tree() {
                StoreTree::Cells => _ = run.push(&key, row.value()),
                tree => self.add_record(&mut writes, tree, key, row.value()),
            }
        }
        writes.extend(self.seal_runs(run.take_records()));
        Ok(writes)
    }

    /// Adds a row as a record of its own.
    fn add_record(&self, writes: &mut FlatWrites, tree: StoreTree, key: Vec<u8>, value: Option<&[u8]>) {
        let mut insert = |key: &[u8], value: Option<&[u8]>| {
            writes.insert(flat_key(tree, key), value.map(|value| seal(tree, key, value)));
        };
        match &self.cipher {
            Some(cipher) => {
                let hidden = rows::encrypt(cipher, &StoreWrite { tree, key, value: value.map(<[u8]>::to_vec) });
                insert(&hidden.key, hidden.value.as_deref());
            }
            None => insert(&key, value),
        }
    }

    /// Checks that the store can take this many bytes. Reopens the backend if it has failed.
    fn prepare_write(&mut self, bytes: usize) -> Result<(), StoreError> {
        self.check_undamaged()?;
        self.check_files()?;
        self.check_space(bytes as u64)?;
        if self.stopped || self.backend.is_none() { self.reopen() } else { Ok(()) }
    }

    fn write(&mut self, mut writes: FlatWrites) -> Result<(), StoreError> {
        self.prepare_write(bytes_of(&writes))?;
        let tree_checksums = self.tree_checksums_after(&writes)?;
        for (tree, tree_checksum) in &tree_checksums {
            writes.insert(tree_checksum_key(*tree), tree_checksum.map(|tree_checksum| tree_checksum.to_bytes(*tree)));
        }
        let number = self.number + 1;
        writes.insert(NUMBER_KEY.to_vec(), Some(number.to_le_bytes().to_vec()));
        self.write_backend(|backend| backend.write(&writes))?;
        self.tree_checksums.extend(tree_checksums);
        self.number = number;
        if let Some(watermark) = &self.watermark {
            watermark
                .raise(self.redo_end.unwrap_or(number))
                .map_err(|cause| StoreError::from_io(cause, WriteEffect::Unknown))?;
        }
        Ok(())
    }

    /// Visits the records of a tree in key order, until `visit` returns `Break`. Returns `Damaged` at the first damaged
    /// record; the records before it were good. At the end of the tree, it also returns `Damaged` if records are
    /// missing. If a cipher hides the order of the keys, it reads all records before it visits the first one.
    pub fn scan(&self, tree: StoreTree, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        if tree == StoreTree::Cells {
            return self.scan_runs(visit);
        }
        if self.cipher.is_none() {
            return self.scan_stored(tree, visit);
        }
        let mut records = Vec::new();
        self.scan_records(tree, &mut |key, value| {
            records.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        records.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        let _ = records.into_iter().try_for_each(|(key, value)| visit(&key, &value));
        Ok(())
    }

    /// Visits the rows that have a record of their own, in the order of the backend.
    fn scan_records(&self, tree: StoreTree, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        let Some(cipher) = &self.cipher else { return self.scan_stored(tree, visit) };
        let mut is_authentic = true;
        self.scan_stored(tree, &mut |key, value| {
            let record = rows::decrypt(cipher, tree, key, value);
            is_authentic = record.is_some();
            record.map_or(ControlFlow::Break(()), |(key, value)| visit(&key, &value))
        })?;
        if !is_authentic {
            return Err(undecryptable(tree));
        }
        Ok(())
    }

    /// Like [`Store::scan_records`], but does not decrypt the records.
    pub(super) fn scan_stored(&self, tree: StoreTree, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        let mut bad = None;
        let mut seen = TreeChecksum::default();
        let mut to_the_end = true;
        self.scan_sealed(tree, ScanDirection::Up, &mut |key, sealed| {
            let Some(value) = unseal(tree, key, sealed) else {
                bad = Some(wrong_checksum(tree, key));
                return ControlFlow::Break(());
            };
            checksum_of(sealed).into_iter().for_each(|sum| seen.add(sum));
            let flow = visit(key, value);
            to_the_end = flow.is_continue();
            flow
        })?;
        if let Some(error) = bad {
            return Err(error);
        }
        if to_the_end && !self.stopped {
            self.verify_tree_checksum(tree, seen)?;
        }
        Ok(())
    }

    /// Reads all records of a tree, including damaged ones. A value is `None` if its checksum is wrong. Does not
    /// decrypt the records.
    pub(super) fn scan_including_damaged(
        &self,
        tree: StoreTree,
        order: ScanDirection,
        visit: SalvageVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.scan_sealed(tree, order, &mut |key, sealed| visit(key, unseal(tree, key, sealed)))
    }

    fn scan_sealed(&self, tree: StoreTree, order: ScanDirection, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        self.scan_between(&flat_key(tree, b""), &tree_end_key(tree), order, visit)
    }

    /// Refuses keys that are out of order, because a damaged page can make a scan loop forever.
    fn scan_between(
        &self,
        from: &[u8],
        to: &[u8],
        order: ScanDirection,
        visit: ScanVisitor<'_>,
    ) -> Result<(), StoreError> {
        let mut last: Option<Vec<u8>> = None;
        let mut astray = false;
        self.read_backend(|backend| {
            backend.scan(from, to, order, &mut |flat, sealed| {
                let forward = last.as_deref().is_none_or(|last| match order {
                    ScanDirection::Up => last < flat,
                    ScanDirection::Down => last > flat,
                });
                let (true, Some((_, key))) = (forward && from <= flat && flat < to, flat.split_first()) else {
                    astray = true;
                    return ControlFlow::Break(());
                };
                last = Some(flat.to_vec());
                visit(key, sealed)
            })
        })?;
        if astray {
            return Err(self.mark_damaged("keys come out of order".to_owned()));
        }
        Ok(())
    }

    fn read_backend<T>(&self, ask: impl FnOnce(&dyn Backend) -> Result<T, StoreError>) -> Result<T, StoreError> {
        self.check_undamaged()?;
        let Some(backend) = &self.backend else { return Err(closed()) };
        catch(|| ask(backend.as_ref())).map_err(|error| self.record_if_damaged(error))
    }

    fn write_backend<T>(
        &mut self,
        change: impl FnOnce(&mut dyn Backend) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Some(backend) = &mut self.backend else { return Err(closed()) };
        let result = catch(|| change(backend.as_mut())).map_err(|error| self.record_if_damaged(error));
        self.stopped = result.is_err();
        result
    }

    fn check_undamaged(&self) -> Result<(), StoreError> {
        self.damaged.get().map_or(Ok(()), |what| Err(StoreError::Damaged { what: what.clone() }))
    }

    fn record_if_damaged(&self, error: StoreError) -> StoreError {
        match error {
            StoreError::Damaged { what } => self.mark_damaged(what),
            error => error,
        }
    }

    fn mark_damaged(&self, what: String) -> StoreError {
        let _ = self.damaged.set(what.clone());
        StoreError::Damaged { what }
    }

    /// The new checksums of the trees that these writes change.
    fn tree_checksums_after(&self, writes: &FlatWrites) -> Result<TreeChecksums, StoreError> {
        let mut tree_checksums = TreeChecksums::new();
        let old = self.read_backend(|backend| backend.checksums(&mut writes.keys()))?;
        for ((key, value), old) in writes.iter().zip(old) {
            let Some(tree) = tree_of(key) else { continue };
            let tree_checksum = match tree_checksums.entry(tree) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(Some(self.trusted_checksum(tree)?)),
            };
            let Some(tree_checksum) = tree_checksum else { continue };
            old.into_iter().for_each(|old| tree_checksum.subtract(old));
            value.as_deref().and_then(checksum_of).into_iter().for_each(|new| tree_checksum.add(new));
        }
        Ok(tree_checksums)
    }

    fn verify_tree_checksum(&self, tree: StoreTree, seen: TreeChecksum) -> Result<(), StoreError> {
        let expected = self.trusted_checksum(tree)?;
        if seen == expected {
            return Ok(());
        }
        let name = tree.name();
        let seen = seen.count;
        let expected = expected.count;
        Err(self.mark_damaged(format!("{name} has {seen} records, but not the {expected} that were written")))
    }

    fn trusted_checksum(&self, tree: StoreTree) -> Result<TreeChecksum, StoreError> {
        let damaged = || self.mark_damaged(format!("the checksum of the tree {} is damaged", tree.name()));
        self.tree_checksums.get(&tree).copied().unwrap_or(Some(TreeChecksum::default())).ok_or_else(damaged)
    }

    /// Refuses a batch if the disk has too little free space. A disk that fills up during a write would stop the
    /// backend.
    fn check_space(&self, batch_bytes: u64) -> Result<(), StoreError> {
        self.dir.as_ref().map_or(Ok(()), |dir| check_free_space(dir, RESERVE_BYTES + GROWTH_MAX * batch_bytes))
    }

    fn reopen(&mut self) -> Result<(), StoreError> {
        self.check_space(0)?;
        // The old backend holds the file lock, so drop it first.
        drop_backend(self.backend.take());
        let (backend, tree_checksums, number) =
            open_backend(&self.opener).map_err(|error| self.record_if_damaged(error))?;
        self.tree_checksums = tree_checksums;
        self.number = number;
        self.check_watermark()?;
        self.watch_new_records_file()?;
        self.backend = Some(backend);
        self.stopped = false;
        Ok(())
    }
}

pub(super) type SalvageVisitor<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()>;

impl Drop for Store {
    fn drop(&mut self) {
        drop_backend(self.backend.take());
    }
}

pub(super) fn check_free_space(dir: &Path, needed_bytes: u64) -> Result<(), StoreError> {
    let free_bytes = durable::free_bytes(dir).map_err(|cause| StoreError::from_io(cause, WriteEffect::Nothing))?;
    if free_bytes < needed_bytes {
        let cause = format!("{} MiB are free, {} MiB are needed", free_bytes >> 20, needed_bytes.div_ceil(1 << 20));
        return Err(StoreError::Full { cause, changed: WriteEffect::Nothing });
    }
    Ok(())
}

fn open_backend(opener: &BackendOpener) -> Result<(Box<dyn Backend>, TreeChecksums, u64), StoreError> {
    catch(|| {
        let backend = opener()?;
        let mut tree_checksums = TreeChecksums::new();
        for tree in stored_trees() {
            // A tree that was never written has no checksum, and should have no records.
            let Some(bytes) = backend.read(&tree_checksum_key(tree))? else { continue };
            tree_checksums.insert(tree, TreeChecksum::from_bytes(tree, &bytes));
        }
        // A damaged number reads as 0, and is older than any watermark.
        let number = backend.read(NUMBER_KEY)?.and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        Ok((backend, tree_checksums, number.unwrap_or(0)))
    })
}

/// A backend flushes when it is dropped. This flush can panic.
fn drop_backend(backend: Option<Box<dyn Backend>>) {
    let _ = catch_unwind(AssertUnwindSafe(move || drop(backend)));
}

fn catch<T>(ask: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(ask)).unwrap_or_else(|panic| {
        let words = panic.downcast_ref::<String>().map(String::as_str);
        let words = words.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        // A backend prints whole pages into its panic messages.
        let words: String = words.chars().take(200).collect();
        Err(StoreError::Damaged { what: format!("the backend panicked: {words}") })
    })
}

fn wrong_checksum(tree: StoreTree, key: &[u8]) -> StoreError {
    let key: String = key.iter().take(32).flat_map(|byte| byte.escape_ascii()).map(char::from).collect();
    StoreError::Damaged { what: format!("record `{key}` of {} has a wrong checksum", tree.name()) }
}

fn undecryptable(tree: StoreTree) -> StoreError {
    StoreError::Damaged { what: format!("a record of {} cannot be decrypted", tree.name()) }
}

fn closed() -> StoreError {
    let cause = io::Error::other("the store could not be reopened after a failed write");
    StoreError::Io { cause, changed: WriteEffect::Nothing }
}

//! Writes a whole new store, and switches to it. This is how a store shrinks, and how a running node repairs it.
//!
//! The new store grows in the directory `store/copy`, and the old one stays as it is until the new one is durable. One
//! rename then makes the switch, so after a crash, a start finds either of them complete. The log is not touched, and
//! commits go on meanwhile.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::sync::OnceLock;
use std::time::SystemTime;

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree};
use folkmoot_system::files::drop_cache;

use super::cells::CompactionState;
use super::flush::{BATCH_BYTES, FlushStep, batches, bytes_of_rows, unchanged, unknown};
use super::{FlatWrites, ScanDirection, Store, bytes_of, check_free_space, drop_backend, open_backend};
use crate::store::durable::FileIdentity;
use crate::store::open::open_raw_backend;
use crate::store::record::{flat_key, seal, stored_trees};
use crate::store::redo::{self, RedoReader};
use crate::store::watermark::{self, Watermark, disk_id};
use crate::store::{StoreError, StoreKind, redb, sled};

/// The directory of an unfinished new store.
const COPY_DIR: &str = "copy";
/// An empty store needs up to this much. A rewrite may take it from the reserve of the disk, because it frees more.
const EMPTY_BYTES: u64 = 12 << 20;
/// A new store takes up to this many times the size of its rows, because redb rounds each page up to a power of two.
const GROWTH_MAX: u64 = 2;

/// The free space that a rewrite needs for rows of this size.
pub fn rewrite_bytes(row_bytes: u64) -> u64 {
    EMPTY_BYTES + GROWTH_MAX * row_bytes
}

/// Frees the space of a rewrite that has not finished.
pub(in crate::store) fn remove_unfinished(dir: &Path) {
    let _ = fs::remove_dir_all(dir.join(COPY_DIR));
}

/// The files of a store that a start will open again. They stay open, so that no new file can get their inodes.
#[derive(Debug)]
pub(super) struct StoreFiles {
    kind: StoreKind,
    dir: (File, FileIdentity),
    /// The backend's file with the records. `None` while a new one takes its place.
    records: Option<(File, FileIdentity)>,
}

impl Store {
    /// Refuses all writes while the paths do not lead to the files that the backend has open. A flush into a deleted
    /// file would succeed, and the node would then delete its log.
    pub(in crate::store) fn watch_files(&mut self, dir: &Path, kind: StoreKind) -> Result<(), StoreError> {
        self.files = Some(StoreFiles { kind, dir: FileIdentity::open(dir).map_err(unchanged)?, records: None });
        self.watch_new_records_file()
    }

    pub(super) fn watch_new_records_file(&mut self) -> Result<(), StoreError> {
        if let Some(files) = self.files.as_mut().filter(|files| files.records.is_none()) {
            let name = if files.kind == StoreKind::Redb { redb::FILE } else { sled::FILE };
            files.records = Some(FileIdentity::open(&files.dir.1.path.join(name)).map_err(unchanged)?);
        }
        Ok(())
    }

    /// A lost file is damage, which a rewrite repairs. A lost directory is not: another process may use its path.
    pub fn check_files(&self) -> Result<(), StoreError> {
        let Some(files) = &self.files else { return Ok(()) };
        files.dir.1.check().map_err(unchanged)?;
        let records = files.records.iter().map(|(_, identity)| identity);
        for identity in records.chain(self.watermark.iter().map(|watermark| &watermark.open_path)) {
            if !identity.is_in_place().map_err(unchanged)? {
                return Err(self.mark_damaged(format!("{} was deleted or replaced", identity.path.display())));
            }
        }
        // This also reveals an older copy of the whole store, which is intact in itself.
        if let Some(watermark) = &self.watermark
            && !(watermark.is_intact().map_err(unchanged)? && watermark.disk_id == disk_id(&files.dir.1.path))
        {
            return Err(self.mark_damaged(format!("{} was overwritten", watermark.open_path.path.display())));
        }
        Ok(())
    }

    /// Reads the whole store from the disk, and checks all its checksums. Returns false if it has given up, because
    /// `may_go_on` was false. After an error, call [`Store::flush`] or [`Store::rewrite`] next.
    pub fn verify(&mut self, may_go_on: impl Fn() -> bool) -> Result<bool, StoreError> {
        self.prepare_write(0)?;
        // The caches of the backend and of the kernel would hide what is on the disk.
        self.stopped = true;
        drop_backend(self.backend.take());
        self.records_file().into_iter().for_each(drop_cache);
        self.reopen()?;
        let mut has_given_up = false;
        for tree in stored_trees() {
            self.scan_stored(tree, &mut |_, _| {
                has_given_up = !may_go_on();
                if has_given_up { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            if has_given_up {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The time at which any program has last written to the file with the records.
    pub fn modified(&self) -> Option<SystemTime> {
        self.records_file()?.metadata().ok()?.modified().ok()
    }

    fn records_file(&self) -> Option<&File> {
        self.files.as_ref()?.records.as_ref().map(|(file, _)| file)
    }

    /// The space that the file with the records takes on the disk, or 0 if there is none.
    pub fn file_bytes(&self) -> u64 {
        self.records_file().and_then(|file| file.metadata().ok()).map_or(0, |file| 512 * file.blocks())
    }

    /// Replaces the store by one with these rows, on top of the readable records of [`StoreTree::KEPT_IN_REWRITE`]. It
    /// works on a damaged store too, and after a flush that has failed halfway. Returns the names of the trees of which
    /// some records were unreadable.
    pub fn rewrite(
        &mut self,
        rows: Vec<RowRef<'_>>,
        on_step: &mut dyn FnMut(FlushStep),
    ) -> Result<Vec<&'static str>, StoreError> {
        let files = self.files.as_ref().ok_or_else(|| unchanged(io::Error::other("a copy cannot be rewritten")))?;
        files.dir.1.check().map_err(unchanged)?;
        let kind = files.kind;
        let dir = files.dir.1.path.clone();
        remove_unfinished(&dir);
        check_free_space(&dir, rewrite_bytes(bytes_of_rows(&rows)))?;
        let result = self.write_copy(&dir, kind, rows, on_step).and_then(|incomplete| {
            self.switch_to_copy(&dir, kind)?;
            Ok(incomplete)
        });
        remove_unfinished(&dir);
        result
    }

    fn write_copy(
        &mut self,
        dir: &Path,
        kind: StoreKind,
        mut rows: Vec<RowRef<'_>>,
        on_step: &mut dyn FnMut(FlushStep),
    ) -> Result<Vec<&'static str>, StoreError> {
        let mut kept = FlatWrites::new();
        let mut incomplete = Vec::new();
        for tree in StoreTree::KEPT_IN_REWRITE {
            if !self.read_intact(tree, &mut kept)? {
                incomplete.push(tree.name());
            }
        }
        check_free_space(dir, rewrite_bytes(bytes_of_rows(&rows) + bytes_of(&kept) as u64))?;
        let copy_dir = dir.join(COPY_DIR);
        // This fails if an earlier copy is still there, whose records would come back.
        DirBuilder::new().mode(0o700).create(&copy_dir).map_err(unchanged)?;
        let mut copy = Self::open(Box::new(move || open_raw_backend(&copy_dir, kind)), None, self.cipher.as_ref())?;
        copy.backend.iter_mut().for_each(|backend| backend.begin_bulk_load());
        copy.number = self.highest_number(dir);
        while !kept.is_empty() {
            copy.write(take_batch(&mut kept))?;
        }
        let mut run = copy.sort_and_begin_run(&mut rows)?;
        copy.sort_by_stored_key(&mut rows);
        for batch in batches(&rows) {
            copy.write(copy.flatten(batch, &mut run)?)?;
            on_step(FlushStep::Written);
        }
        Ok(incomplete)
    }

    /// Adds the intact records of a tree. Returns false if some are damaged or missing.
    fn read_intact(&mut self, tree: StoreTree, records: &mut FlatWrites) -> Result<bool, StoreError> {
        if self.backend.is_none() {
            match open_backend(&self.opener) {
                Ok((backend, ..)) => self.backend = Some(backend),
                Err(StoreError::Damaged { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        // The checksums tell which answers of a damaged backend are right.
        let damage = self.damaged.take();
        let before = records.len();
        let mut read = |order| {
            self.damaged = OnceLock::new();
            self.scan_including_damaged(tree, order, &mut |key, value| {
                records.extend(value.map(|value| (flat_key(tree, key), Some(seal(tree, key, value)))));
                ControlFlow::Continue(())
            })
        };
        // A scan ends at an unreadable page, so the second one comes from the other end.
        let has_ended = read(ScanDirection::Up).or_else(|_| read(ScanDirection::Down)).is_ok();
        let expected = self.trusted_checksum(tree).map(|checksum| checksum.count);
        damage.into_iter().for_each(|what| _ = self.mark_damaged(what));
        Ok(has_ended && expected.is_ok_and(|count| (records.len() - before) as u64 >= count))
    }

    /// The batches of the new store must come after this one. Otherwise a start would miss batches that the watermark
    /// names, or apply an old redo file.
    fn highest_number(&self, dir: &Path) -> u64 {
        let of_watermark = self.watermark.as_ref().and_then(|watermark| watermark.read().ok().flatten());
        let of_redo = RedoReader::open(dir).ok().flatten().map(|reader| reader.header.end());
        [of_watermark, of_redo, self.redo_end].into_iter().flatten().fold(self.number, Ord::max)
    }

    fn switch_to_copy(&mut self, dir: &Path, kind: StoreKind) -> Result<(), StoreError> {
        // From here on, only a backend that is opened again knows which store is in place.
        self.stopped = true;
        drop_backend(self.backend.take());
        self.files.iter_mut().for_each(|files| files.records = None);
        let adopt = if kind == StoreKind::Redb { redb::adopt } else { sled::adopt };
        adopt(&dir.join(COPY_DIR), dir).map_err(unknown)?;
        redo::remove(dir);
        self.redo_end = None;
        self.runs = CompactionState::default();
        self.damaged = OnceLock::new();
        self.watch_new_records_file()?;
        self.repair_watermark(dir).map_err(unknown)?;
        match self.reopen() {
            // The new store is in place, and the next write opens it.
            Err(StoreError::Full { .. }) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => self.watermark.iter().try_for_each(|watermark| watermark.raise(self.number)).map_err(unknown),
        }
    }

    /// A watermark may be lower than the last batch, so a new one can begin at zero. It keeps the disk id, because the
    /// new store has all votes.
    fn repair_watermark(&mut self, dir: &Path) -> io::Result<()> {
        let Some(old) = &self.watermark else { return Ok(()) };
        if !old.open_path.is_in_place()? || old.disk_id != disk_id(dir) {
            watermark::create_with_disk_id(dir, old.disk_id)?;
            self.watermark = Some(Watermark::open(dir)?);
        } else if !old.is_intact()? {
            old.raise(0)?;
        }
        Ok(())
    }
}

fn take_batch(records: &mut FlatWrites) -> FlatWrites {
    let mut batch = FlatWrites::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some((key, value)) = records.pop_first()
    {
        bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        batch.insert(key, value);
    }
    batch
}

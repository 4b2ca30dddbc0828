//! Writes a *flush* (the changes of many commits) to the store atomically, with little memory however large it is. A
//! large flush first goes into the [redo file](crate::store::redo), and from there into the store in small batches.

use std::io;
use std::path::Path;

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree};
use xxhash_rust::xxh3::xxh3_64;

use super::{RESERVE_BYTES, Store, check_free_space};
use crate::store::encryption::rows;
use crate::store::redo::{self, RedoReader, RedoWriter};
use crate::store::runs::RunWriter;
use crate::store::{StoreError, WriteEffect, durable};

/// The approximate maximum size of a batch.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// A smaller row counts as this size. Outside a run, sled copies a page for each row, and frees the copies only after
/// the batch.
const ROW_BYTES_MIN: usize = 512;
/// A flush needs this many times its size on the disk: once for the redo file, and up to three times for the backend.
const DISK_COPIES: u64 = 4;
/// A flush leaves this much for the log, so that a node with a full disk can still commit deletions.
const LOG_ROOM_BYTES: u64 = 8 << 20;

/// The progress of a large flush, which writes the changes of many commits to the store, as reported to the caller
/// after each step. To be atomic, such a flush is first written to a journal (the redo file), which is then synced, and
/// applied to the store batch by batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStep {
    /// One more batch is in the redo file.
    Written,
    /// The redo file is complete. From now on, the flush survives a power cut.
    Synced,
    /// One more batch is in the store.
    Applied,
}

impl Store {
    /// Writes the rows durably. After a crash, the store opens with all of them or none. If a key comes twice, its last
    /// row counts. After an error, the next write must be the same flush.
    pub fn flush(&mut self, mut rows: Vec<RowRef<'_>>, on_step: &mut dyn FnMut(FlushStep)) -> Result<(), StoreError> {
        let mut run = self.sort_and_begin_run(&mut rows)?;
        if let Some(dir) = self.dir.as_ref().filter(|_| self.redo_end.is_none()) {
            check_free_space(dir, RESERVE_BYTES + LOG_ROOM_BYTES + DISK_COPIES * bytes_of_rows(&rows))?;
        }
        let dir = match &self.dir {
            Some(dir) if batches(&rows).nth(1).is_some() => dir.clone(),
            _ => return self.write(self.flatten(&rows, &mut run)?),
        };
        if self.redo_end.is_none() {
            self.sort_by_stored_key(&mut rows);
            self.write_redo(&dir, &rows, run, on_step)?;
        }
        drop(rows);
        on_step(FlushStep::Synced);
        self.apply_redo(&dir, on_step)
    }

    /// In the order of the stored keys, each page of the backend is written only once. The rows of a run keep their
    /// order.
    pub(super) fn sort_by_stored_key(&self, rows: &mut [RowRef<'_>]) {
        let Some(cipher) = &self.cipher else { return };
        rows.sort_by_cached_key(|row| match row.tree() {
            StoreTree::Cells => 0,
            tree => rows::stored_key_prefix(cipher, tree, &row.key()),
        });
    }

    /// Finishes the flush that a crash has interrupted. A damaged redo file changes nothing.
    pub(in crate::store) fn finish_flush(&mut self, dir: &Path) -> Result<(), StoreError> {
        let Some(mut reader) = RedoReader::open(dir).map_err(unchanged)? else { return Ok(()) };
        let header = reader.header;
        if header.end() <= self.number {
            redo::remove(dir);
            return Ok(());
        }
        if header.base > self.number || header.base == self.number && header.store != self.hash() {
            let what = format!("its file REDO does not follow its last batch, which has the number {}", self.number);
            return Err(StoreError::Damaged { what });
        }
        tracing::info!(batches = header.end() - self.number, "finishing an interrupted flush");
        reader.try_for_each(|batch| batch.map(drop)).map_err(unchanged)?;
        // The process may have ended before it synced the name of the file.
        durable::sync_dir(dir).map_err(unchanged)?;
        self.apply_redo(dir, &mut |_| {})
    }

    fn write_redo(
        &mut self,
        dir: &Path,
        rows: &[RowRef<'_>],
        mut run: RunWriter,
        on_step: &mut dyn FnMut(FlushStep),
    ) -> Result<(), StoreError> {
        let mut writer = RedoWriter::create(dir, self.number, self.hash()).map_err(unchanged)?;
        for batch in batches(rows) {
            writer.push(&self.flatten(batch, &mut run)?).map_err(unchanged)?;
            on_step(FlushStep::Written);
        }
        let end = writer.finish().map_err(unknown)?;
        self.redo_end = Some(end);
        // With this watermark, a start notices if the file gets lost.
        match &self.watermark {
            Some(watermark) => watermark.raise(end).map_err(unknown),
            None => Ok(()),
        }
    }

    fn apply_redo(&mut self, dir: &Path, on_step: &mut dyn FnMut(FlushStep)) -> Result<(), StoreError> {
        // After a failure, only the reopened backend knows its last batch.
        self.prepare_write(0)?;
        let lost = || StoreError::Damaged { what: "its file REDO was deleted during a flush".to_owned() };
        for batch in RedoReader::open(dir).map_err(unknown)?.ok_or_else(lost)? {
            let (number, batch) = batch.map_err(unknown)?;
            if number > self.number + 1 {
                return Err(self.mark_damaged(format!("it lost the batches after {} during a flush", self.number)));
            }
            if number > self.number {
                // Each batch needs its sync. Otherwise sled could reuse the space of a page before the disk has the new
                // version of this page.
                self.write(batch)?;
                on_step(FlushStep::Applied);
            }
        }
        self.redo_end = None;
        redo::remove(dir);
        Ok(())
    }

    /// A hash of all records. One of them has the random id of the store.
    fn hash(&self) -> u64 {
        let tree_checksums = self
            .tree_checksums
            .iter()
            .flat_map(|(tree, tree_checksum)| tree_checksum.unwrap_or_default().to_bytes(*tree));
        xxh3_64(&tree_checksums.collect::<Vec<u8>>())
    }
}

pub(super) fn bytes_of_rows(rows: &[RowRef<'_>]) -> u64 {
    rows.iter().map(|row| row.bytes() as u64).sum()
}

pub(super) fn batches<'a, 'b>(rows: &'a [RowRef<'b>]) -> impl Iterator<Item = &'a [RowRef<'b>]> {
    let mut bytes = 0;
    rows.split_inclusive(move |row| {
        bytes += row.bytes().max(ROW_BYTES_MIN);
        let is_last = bytes >= BATCH_BYTES;
        if is_last {
            bytes = 0;
        }
        is_last
    })
}

pub(super) fn unchanged(cause: io::Error) -> StoreError {
    StoreError::from_io(cause, WriteEffect::Nothing)
}

pub(super) fn unknown(cause: io::Error) -> StoreError {
    StoreError::from_io(cause, WriteEffect::Unknown)
}

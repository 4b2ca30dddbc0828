//! Reads, writes and compacts the tree `cells`, the part of the store that has the documents. Its rows are kept in
//! sorted [runs](crate::store::runs), as in a log-structured merge tree.

use std::ops::ControlFlow;

use folkmoot_core::engine::rows::persist::{RowRef, StoreTree};

use super::{FlatWrites, ScanDirection, Store, undecryptable, wrong_checksum};
use crate::store::encryption::CipherContext;
use crate::store::record::{checksum_of, flat_key, seal, unseal};
use crate::store::runs::{CATALOG_KEY, Compaction, MergedRow, Packs, RunCatalog, RunMerger, RunRecord, RunWriter};
use crate::store::tree_checksum::TreeChecksum;
use crate::store::{ScanVisitor, StoreError};

/// The progress of the compaction of the store's sorted runs. A restart may safely lose all of it.
#[derive(Debug, Default)]
pub(super) struct CompactionState {
    /// The running compaction, with the estimate of the live rows at its start.
    compaction: Option<(Compaction, u64)>,
    /// The last full compaction found this much more than that estimate. Another one would not free it either.
    excess_bytes: u64,
}

impl Store {
    /// Takes one step towards fewer runs and fewer hidden rows, or else towards reusing their space. Returns false if
    /// no step was due. `live_bytes` is a high estimate of the size of the rows in `cells`. Neither an error nor a
    /// crash changes what a scan finds.
    pub fn compact(&mut self, live_bytes: u64) -> Result<bool, StoreError> {
        Ok(self.merge_runs(live_bytes)?
            || self.redo_end.is_none() && self.write_backend(|backend| backend.reclaim_space())?)
    }

    /// True if [`Store::compact`] would begin to write all rows again.
    pub fn needs_full_compaction(&self, live_bytes: u64) -> bool {
        let live_bytes = live_bytes.saturating_add(self.runs.excess_bytes);
        let is_due = |catalog: RunCatalog| catalog.has_many_hidden_rows(live_bytes);
        self.runs.compaction.is_none() && self.catalog(&mut TreeChecksum::default()).is_ok_and(is_due)
    }

    fn merge_runs(&mut self, live_bytes: u64) -> Result<bool, StoreError> {
        if self.redo_end.is_some() {
            return Ok(false);
        }
        self.prepare_write(0)?;
        let running = self.runs.compaction.take();
        let mut seen = TreeChecksum::default();
        let catalog = self.catalog(&mut seen)?;
        let mut read = |from: &[u8], to: &[u8]| self.read_runs(from, to, &mut seen);
        let due = catalog.first_to_merge(live_bytes.saturating_add(self.runs.excess_bytes));
        let (mut compaction, live_bytes) = match (running, due) {
            (Some(running), _) => running,
            (None, Some(first)) => (Compaction::new(&catalog, first, self.number + 1, &mut read)?, live_bytes),
            (None, None) => return Ok(false),
        };
        let records = compaction.step(catalog, &mut read)?;
        self.write(self.seal_runs(records))?;
        if !compaction.is_done() {
            self.runs.compaction = Some((compaction, live_bytes));
        } else if let Some(bytes) = compaction.live_bytes() {
            self.runs.excess_bytes = bytes.saturating_sub(live_bytes);
        }
        Ok(true)
    }

    /// The size of the rows that the running compaction has not read yet.
    pub fn uncompacted_bytes(&self) -> u64 {
        self.runs.compaction.as_ref().map_or(0, |(compaction, _)| compaction.unread_bytes())
    }

    /// Sorts the rows, and keeps the last one of each key. Returns the writer of a new run.
    pub(super) fn sort_and_begin_run(&mut self, rows: &mut Vec<RowRef<'_>>) -> Result<RunWriter, StoreError> {
        rows.sort_by(|a, b| a.cmp_by_key(*b));
        rows.dedup_by(|later, kept| {
            let is_same = later.cmp_by_key(*kept).is_eq();
            if is_same {
                *kept = *later;
            }
            is_same
        });
        // After a failure, only the reopened backend knows its runs and its last batch.
        self.prepare_write(0)?;
        Ok(RunWriter::new(self.catalog(&mut TreeChecksum::default())?, self.number + 1))
    }

    /// Visits the rows of all runs in key order, until `visit` returns `Break`.
    pub(super) fn scan_runs(&self, visit: ScanVisitor<'_>) -> Result<(), StoreError> {
        let mut seen = TreeChecksum::default();
        let catalog = self.catalog(&mut seen)?;
        let mut read = |from: &[u8], to: &[u8]| self.read_runs(from, to, &mut seen);
        let mut merge = RunMerger::new(&catalog, 0, &mut read)?;
        while let Some(MergedRow { key, value, .. }) = merge.next_row(&mut read)? {
            if value.is_some_and(|value| visit(key, value).is_break()) {
                return Ok(());
            }
        }
        if !self.stopped {
            self.verify_tree_checksum(StoreTree::Runs, seen)?;
        }
        Ok(())
    }

    pub(super) fn seal_runs(&self, records: Vec<RunRecord>) -> FlatWrites {
        let sealed = |key: &[u8], value: Vec<u8>| match &self.cipher {
            Some(cipher) => {
                seal(StoreTree::Runs, key, &cipher.encrypt(CipherContext::Row(StoreTree::Runs, key), &value))
            }
            None => seal(StoreTree::Runs, key, &value),
        };
        let flat = |(key, value): RunRecord| (flat_key(StoreTree::Runs, &key), value.map(|value| sealed(&key, value)));
        records.into_iter().map(flat).collect()
    }

    fn catalog(&self, seen: &mut TreeChecksum) -> Result<RunCatalog, StoreError> {
        let found = self.read_runs(CATALOG_KEY, &[CATALOG_KEY, &[0]].concat(), seen)?;
        found.first().map_or_else(|| Ok(RunCatalog::default()), |(_, catalog)| RunCatalog::decode(catalog))
    }

    /// Checks and decrypts the records in `from..to`, and adds their checksums to `seen`.
    fn read_runs(&self, from: &[u8], to: &[u8], seen: &mut TreeChecksum) -> Result<Packs, StoreError> {
        let unsealed = |key: &[u8], sealed: &[u8]| -> Result<Vec<u8>, StoreError> {
            let value = unseal(StoreTree::Runs, key, sealed).ok_or_else(|| wrong_checksum(StoreTree::Runs, key))?;
            let Some(cipher) = &self.cipher else { return Ok(value.to_vec()) };
            cipher
                .decrypt(CipherContext::Row(StoreTree::Runs, key), value)
                .ok_or_else(|| undecryptable(StoreTree::Runs))
        };
        let mut records = Vec::new();
        self.scan_between(
            &flat_key(StoreTree::Runs, from),
            &flat_key(StoreTree::Runs, to),
            ScanDirection::Up,
            &mut |key, sealed| {
                checksum_of(sealed).into_iter().for_each(|sum| seen.add(sum));
                records.push(unsealed(key, sealed).map(|value| (key.to_vec(), value)));
                ControlFlow::Continue(())
            },
        )?;
        records.into_iter().collect()
    }
}

//! Reads every intact row of a store that may be damaged, for a rescue. Unlike [`Store`], it goes on after an error.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use folkmoot_core::engine::checkpoint::NameRange;
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::rows::keys::POSITION;
use folkmoot_core::engine::rows::log::{LogFileHeader, intact_prefix};
use folkmoot_core::engine::rows::persist::StoreTree;
use folkmoot_core::engine::{LoadedStore, PageReader, StoreLoader};
use tempfile::TempDir;

use super::checked::{Backend, ScanDirection, Store};
use super::contract::{StoreError, WriteEffect};
use super::encryption::{Cipher, CipherContext, rows};
use super::log::LogDir;
use super::open::{OpenError, StoreKind, open_files, open_raw_backend, read_format, repair_format};
use super::quarantine::{copy_aside, finish_flush};
use super::record::{NUMBER_KEY, checksum_of, flat_key, tree_checksum_key, tree_end_key, unseal};
use super::runs::{self, CATALOG_KEY};
use super::sled_repair::{self, Purpose};
use super::tree_checksum::TreeChecksum;
use super::watermark::Watermark;
use super::{redb, sled};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A temporary copy of a store with its log. A backend writes to the files that it opens, so only a copy is opened.
#[derive(Debug)]
pub struct StoreCopy {
    dir: TempDir,
    /// `None` if the file with the records is gone.
    kind: Option<StoreKind>,
    cipher: Option<Cipher>,
}

/// The intact rows of one tree.
#[derive(Debug, Default)]
pub(crate) struct TreeRows {
    pub rows: Rows,
    /// True if the checksum of the tree proves that no row is missing.
    pub is_whole: bool,
}

/// The rows that a rescue needs.
#[derive(Debug, Default)]
pub(crate) struct ReadableRows {
    pub meta: TreeRows,
    pub ballots: TreeRows,
    pub quarantine: TreeRows,
    pub cells: Rows,
    /// The documents whose rows may be missing or old.
    pub holes: Vec<NameRange>,
    /// True if the watermark proves that the store has its last batch.
    pub is_current: bool,
}

impl StoreCopy {
    /// Copies the store in `dir`, which may be gone. Fails for a store of a version that this program cannot read.
    pub fn of(dir: &Path, cipher: Option<&Cipher>) -> Result<Self, OpenError> {
        let io = |cause| OpenError::from(StoreError::from_io(cause, WriteEffect::Nothing));
        if let Err(error @ (OpenError::NewerFormat { .. } | OpenError::OlderFormat { .. })) = read_format(dir) {
            return Err(error);
        }
        let copy = copy_aside(dir).map_err(io)?;
        repair_format(copy.path(), cipher).map_err(io)?;
        if let Err(OpenError::NewerFormat { found, .. }) = read_format(copy.path()) {
            return Err(OpenError::NewerFormat { dir: dir.to_owned(), found });
        }
        let has = |name| fs::metadata(copy.path().join(name)).is_ok_and(|file| file.len() > 0);
        let files = [(sled::FILE, StoreKind::Sled), (redb::FILE, StoreKind::Redb)];
        let kind = files.into_iter().find(|(name, _)| has(*name)).map(|(_, kind)| kind);
        sled_repair::repair(copy.path(), Purpose::Rescue).map_err(io)?;
        if let Some(kind) = kind
            && let Err(error @ OpenError::Full { .. }) = finish_flush(copy.path(), kind, cipher)
        {
            return Err(error);
        }
        Ok(Self { dir: copy, kind, cipher: cipher.cloned() })
    }

    /// Opens the copy, and ignores its watermark. Drop the store before the copy.
    pub fn open(&self) -> Result<Store, OpenError> {
        let kind = self.kind.ok_or_else(|| OpenError::Damaged { reason: "its records are gone".to_owned() })?;
        open_files(self.dir.path(), kind, self.cipher.as_ref())
    }

    pub(crate) fn log(&self) -> LogDir {
        LogDir::of(self.dir.path(), self.cipher.as_ref())
    }

    /// Reads the store and its log. `None` if damage may hide an acknowledged write.
    pub(crate) fn load_intact(&self) -> Option<LoadedStore> {
        let rows = self.read_rows();
        let log = self.log();
        let position = LogFileHeader::decode(rows.meta.rows.get(POSITION)?).ok()?;
        let loaded = rows.load(Some(&log)).filter(|_| rows.is_current)?;
        (log.read_watermark()? < position.first + loaded.log.replayed).then_some(loaded)
    }

    pub(crate) fn read_rows(&self) -> ReadableRows {
        let mut reader = TolerantReader { copy: self, backend: None, may_open: true };
        let loose = reader.tree(StoreTree::Cells);
        let packs = reader.tree(StoreTree::Runs);
        let mut cells = loose.rows;
        let gaps = runs::read_damaged_runs(packs.rows, &mut cells);
        let between = |(before, after): runs::RowGap| NameRange::between_rows(before.as_deref(), after.as_deref());
        let holes = match (loose.is_whole, packs.is_whole) {
            (true, true) => Vec::new(),
            (true, false) if !gaps.is_empty() => gaps.into_iter().map(between).collect(),
            _ => vec![NameRange::default()],
        };
        let number = reader.ask(|backend| backend.read(NUMBER_KEY)).flatten();
        let number = number.and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
        let durable = Watermark::open(self.dir.path()).and_then(|watermark| watermark.read()).ok().flatten();
        ReadableRows {
            meta: reader.tree(StoreTree::Meta),
            ballots: reader.tree(StoreTree::Ballots),
            quarantine: reader.tree(StoreTree::Quarantine),
            cells,
            holes,
            is_current: number.zip(durable).is_some_and(|(number, durable)| durable <= number),
        }
    }
}

impl ReadableRows {
    /// Makes the checks of a start, and replays the log up to the first damage that cannot be corrected.
    pub fn load(&self, log: Option<&LogDir>) -> Option<LoadedStore> {
        let mut loader = StoreLoader::default();
        let trees = [
            (StoreTree::Meta, &self.meta),
            (StoreTree::Ballots, &self.ballots),
            (StoreTree::Quarantine, &self.quarantine),
        ];
        for (tree, found) in trees {
            found.rows.iter().try_for_each(|(key, value)| loader.load_row(tree, key, value)).ok()?;
        }
        let mut pages = PageReader::default();
        self.cells.iter().try_for_each(|(key, value)| pages.read_row(key, value)).ok()?;
        loader.add_documents(pages.finish().ok()?).ok()?;
        let mut replay = loader.into_replay(Hooks::default()).ok()?;
        if let Some(log) = log {
            let needed_from = replay.first_needed_file();
            // The replay refuses a file if earlier records are missing. So it never applies a record that follows a
            // lost one.
            for first in log.file_numbers().unwrap_or_default().into_iter().filter(|first| *first >= needed_from) {
                let Ok(file) = log.read(first) else { break };
                if replay.apply_file_with(first, &intact_prefix(&file), log.cipher()).is_err() {
                    break;
                }
            }
        }
        replay.finish(0).ok()
    }
}

struct TolerantReader<'a> {
    copy: &'a StoreCopy,
    backend: Option<Box<dyn Backend>>,
    /// False once the backend has failed to open.
    may_open: bool,
}

impl TolerantReader<'_> {
    fn tree(&mut self, tree: StoreTree) -> TreeRows {
        let mut sealed = Rows::new();
        if !self.read_range(tree, &flat_key(tree, b""), &tree_end_key(tree), &mut sealed) && tree == StoreTree::Runs {
            self.read_runs_in_parts(&mut sealed);
        }
        let mut seen = TreeChecksum::default();
        let mut rows = Rows::new();
        for (key, record) in sealed {
            if let Some((key, value)) = self.decode(tree, key, &record) {
                checksum_of(&record).into_iter().for_each(|checksum| seen.add(checksum));
                rows.insert(key, value);
            }
        }
        // A tree that was never written has no checksum.
        let stored = self.ask(|backend| backend.read(&tree_checksum_key(tree)));
        let expected = stored.and_then(|stored| match stored {
            Some(bytes) => TreeChecksum::from_bytes(tree, &bytes),
            None => Some(TreeChecksum::default()),
        });
        TreeRows { rows, is_whole: expected == Some(seen) }
    }

    /// A scan cannot pass an unreadable page, but the catalog tells where to begin again behind it.
    fn read_runs_in_parts(&mut self, sealed: &mut Rows) {
        let tree = StoreTree::Runs;
        let catalog = sealed.get(CATALOG_KEY).and_then(|record| self.decode(tree, CATALOG_KEY.to_vec(), record));
        for part in catalog.iter().flat_map(|(_, catalog)| runs::parts_of_runs(catalog)) {
            self.read_range(tree, &flat_key(tree, &part.start), &flat_key(tree, &part.end), sealed);
        }
    }

    /// Adds the records with a correct checksum. Returns false if the scan has failed in both directions.
    fn read_range(&mut self, tree: StoreTree, from: &[u8], to: &[u8], sealed: &mut Rows) -> bool {
        [ScanDirection::Up, ScanDirection::Down].into_iter().any(|order| {
            // A damaged page can make a scan loop forever, but one damaged key must not end it.
            let mut last: Option<Vec<u8>> = None;
            let mut strays = 0;
            let mut visit = |flat: &[u8], record: &[u8]| {
                let key = flat.get(1..).unwrap_or_default();
                let is_next =
                    last.as_deref().is_none_or(|last| last != key && (last < key) == (order == ScanDirection::Up));
                if is_next && unseal(tree, key, record).is_some() {
                    last = Some(key.to_vec());
                    sealed.insert(key.to_vec(), record.to_vec());
                } else {
                    strays += 1;
                }
                if strays < STRAY_RECORDS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            self.ask(|backend| backend.scan(from, to, order, &mut visit)).is_some() && strays == 0
        })
    }

    /// The real key and the real value of a record.
    fn decode(&self, tree: StoreTree, key: Vec<u8>, record: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let value = unseal(tree, &key, record)?;
        match &self.copy.cipher {
            None => Some((key, value.to_vec())),
            Some(cipher) if tree == StoreTree::Runs => {
                let value = cipher.decrypt(CipherContext::Row(tree, &key), value)?;
                Some((key, value))
            }
            Some(cipher) => rows::decrypt(cipher, tree, &key, value),
        }
    }

    /// `None` after an error or a panic. A backend that has panicked is opened again, because its locks may be
    /// poisoned.
    fn ask<T>(&mut self, question: impl FnOnce(&dyn Backend) -> Result<T, StoreError>) -> Option<T> {
        if self.backend.is_none() && self.may_open {
            let kind = self.copy.kind?;
            let dir = self.copy.dir.path();
            self.backend = catch_unwind(|| open_raw_backend(dir, kind).ok()).ok().flatten();
            self.may_open = self.backend.is_some();
        }
        let backend = self.backend.as_deref()?;
        match catch_unwind(AssertUnwindSafe(|| question(backend).ok())) {
            Ok(answer) => answer,
            Err(_) => {
                self.close();
                None
            }
        }
    }

    /// A backend flushes when it is dropped, and that can panic too.
    fn close(&mut self) {
        let backend = self.backend.take();
        let _ = catch_unwind(AssertUnwindSafe(move || drop(backend)));
    }
}

impl Drop for TolerantReader<'_> {
    fn drop(&mut self) {
        self.close();
    }
}

/// A scan gives up after this many records that are damaged or out of order, which are some hundred pages.
const STRAY_RECORDS_MAX: usize = 10_000;

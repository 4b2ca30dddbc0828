//! The write-ahead log on a real disk. [`folkmoot_core::engine::rows::log`] defines the contents of its files.
//!
//! ```text
//! <data dir>/store/log/<number of the first record>.log
//! <data dir>/store/log/WATERMARK    the last durable record (see `watermark`)
//! ```
//!
//! The log is inside the store's directory, so a quarantine moves both in one step.
//!
//! # Known limits
//!
//! - A node that commits more than 100 times a second can miss that somebody copies an older version of its log file
//!   over the current one. If it crashes before its next flush, it finds the damage only at its start.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use folkmoot_core::engine::rows::log::{LogAppend, RecordCipher, SECTOR_BYTES};

use super::checked::{RESERVE_BYTES, check_free_space};
use super::contract::{StoreError, WriteEffect};
use super::durable::{self, FileIdentity};
use super::encryption::Cipher;
use super::open::store_dir;
use super::watermark::{self, Watermark};

pub(super) const DIR: &str = "log";
/// A file grows by this many zeros at a time. Most appends then overwrite zeros. Their sync is faster, because the file
/// system has no new size or block to record.
const GROWTH_BYTES: u64 = 256 << 10;
/// Zeros are written one page at a time. After a larger write, Linux caches the file in larger units, and each sync
/// takes about 40 µs longer.
const PAGE_BYTES: usize = 4 << 10;
/// An append after a pause of this length first reads the last sector back. That finds an older copy of the file, which
/// can have the same length. Appends in quick succession save the system call.
const READ_BACK_AFTER: Duration = Duration::from_millis(10);

/// The directory with the files of a write-ahead log, and their cipher if they are encrypted. It lists, reads and
/// deletes these files.
#[derive(Clone, Debug)]
pub struct LogDir {
    path: PathBuf,
    cipher: Option<Cipher>,
    /// The node no longer needs the files with lower numbers. All clones share this.
    needed_from: Arc<AtomicU64>,
}

impl LogDir {
    /// `store` is the directory of a store. It may be quarantined.
    pub fn of(store: &Path, cipher: Option<&Cipher>) -> Self {
        Self { path: store.join(DIR), cipher: cipher.cloned(), needed_from: Arc::default() }
    }

    /// Readers of an encrypted log need this cipher.
    pub fn cipher(&self) -> Option<&dyn RecordCipher> {
        self.cipher.as_ref().map(|cipher| cipher as _)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        durable::create_dir(&self.path, 0o700)?;
        watermark::create(&self.path)
    }

    fn path(&self, first: u64) -> PathBuf {
        self.path.join(format!("{first:016}.log"))
    }

    /// The numbers in the names of the files, in order.
    pub fn file_numbers(&self) -> io::Result<Vec<u64>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            let first = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            files.extend(first.filter(|first| self.path(*first) == path));
        }
        files.sort_unstable();
        Ok(files)
    }

    /// Reads a whole file of the log.
    pub fn read(&self, first: u64) -> io::Result<Vec<u8>> {
        let path = self.path(first);
        fs::read(&path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// The number of a record that was synced. `None` if the watermark is missing or damaged.
    pub fn read_watermark(&self) -> Option<u64> {
        Watermark::open(&self.path).and_then(|watermark| watermark.read()).ok().flatten()
    }

    /// Deletes the files whose commits the store already has.
    pub fn delete_below(&self, keep_from: u64) -> io::Result<()> {
        self.needed_from.store(keep_from, Ordering::SeqCst);
        let mut old = self.file_numbers()?.into_iter().take_while(|first| *first < keep_from);
        old.try_for_each(|first| fs::remove_file(self.path(first)))
    }
}

/// The writer of the write-ahead log, which appends and syncs the record of each commit. Each process starts a new
/// file, so it never appends after a torn record.
#[derive(Debug)]
pub struct LogWriter {
    dir: LogDir,
    /// The directory of the store. It stays open, so that no new one can get its inode.
    store_dir: (File, FileIdentity),
    watermark: Watermark,
    current: Option<OpenFile>,
    /// Set if the current file has lost records. No append succeeds until a flush has begun the next file.
    damage: Option<String>,
    appended_at: Instant,
}

#[derive(Debug)]
struct OpenFile {
    /// The number of its first record.
    first: u64,
    file: File,
    open_path: FileIdentity,
    /// The end of the last durable record.
    end: u64,
    /// The length of the file, including the zeros at its end.
    len: u64,
    /// The sector that ends at `end`.
    last_sector: [u8; SECTOR_BYTES],
}

impl LogWriter {
    /// Opens the log of a store that is already open.
    pub fn open(data_dir: &Path, cipher: Option<&Cipher>) -> Result<Self, StoreError> {
        let dir = LogDir::of(&store_dir(data_dir), cipher);
        let watermark = Watermark::open(&dir.path).map_err(|cause| match cause.kind() {
            io::ErrorKind::NotFound => StoreError::Damaged { what: "its log/WATERMARK is missing".to_owned() },
            _ => unchanged(cause),
        })?;
        let store_dir = FileIdentity::open(&store_dir(data_dir)).map_err(unchanged)?;
        Ok(Self { dir, store_dir, watermark, current: None, damage: None, appended_at: Instant::now() })
    }

    /// The files of this log.
    pub fn dir(&self) -> &LogDir {
        &self.dir
    }

    /// Passes the name and the bytes of each file to `visit`, oldest first. Returns the number of a record that is
    /// known to have been synced. Afterwards, everything that `visit` saw is durable. A file with a name below
    /// `needed_from` is skipped if it cannot be read.
    pub fn recover(
        &self,
        needed_from: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Result<(), StoreError>,
    ) -> Result<u64, StoreError> {
        let files = self.dir.file_numbers().map_err(unchanged)?;
        for first in &files {
            let bytes = match self.dir.read(*first) {
                Err(error) if *first < needed_from => {
                    tracing::warn!(%error, "cannot read an old file of the write-ahead log. The store has its records");
                    continue;
                }
                read => read.map_err(unchanged)?,
            };
            visit(*first, &bytes)?;
            if Some(first) == files.last() {
                self.rewrite(*first, &bytes).map_err(unchanged)?;
            }
        }
        let damaged = || StoreError::Damaged { what: "its log/WATERMARK has a wrong checksum".to_owned() };
        self.watermark.read().map_err(unchanged)?.ok_or_else(damaged)
    }

    /// Makes the last file durable by writing it again. The last record of a killed process may be only in the page
    /// cache. A sync alone is not enough: after a failed sync, Linux marks the pages as clean although the disk lacks
    /// them.
    fn rewrite(&self, first: u64, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).open(self.dir.path(first))?;
        file.write_all_at(bytes, 0)?;
        file.sync_data()?;
        durable::sync_dir(&self.dir.path)
    }

    /// Writes a record and syncs it. After an error, the next call must pass the same record. After
    /// [`StoreError::Damaged`], the log lacks earlier records, so the caller must rewrite the store instead.
    pub fn append(&mut self, append: &LogAppend) -> Result<(), StoreError> {
        // If the directory has gone in the middle of the write, the system only says that a file is missing.
        self.write_record(append).map_err(|error| self.store_dir.1.check().err().map_or(error, unchanged))
    }

    fn write_record(&mut self, append: &LogAppend) -> Result<(), StoreError> {
        if append.starts_file() {
            self.start_file(append.number).map_err(unchanged)?;
        }
        if let Some(what) = self.damage.clone() {
            return Err(StoreError::Damaged { what });
        }
        self.keep_current_file(self.appended_at.elapsed() >= READ_BACK_AFTER)?;
        let current = self.current.as_mut().ok_or_else(|| unchanged(io::Error::other("no log file is open")))?;
        let bytes = append.sectors_with(self.dir.cipher());
        let end = current.end + bytes.len() as u64;
        let mut len = current.len;
        let unknown = |cause| StoreError::from_io(cause, WriteEffect::Unknown);
        if end > len {
            check_free_space(&self.dir.path, RESERVE_BYTES + (bytes.len() + PAGE_BYTES) as u64 + GROWTH_BYTES)?;
            // Only a page of zeros gives the file this length, so there must be at least one.
            len = (end + PAGE_BYTES as u64).next_multiple_of(GROWTH_BYTES);
            let mut pages = (end.next_multiple_of(PAGE_BYTES as u64)..len).step_by(PAGE_BYTES);
            pages.try_for_each(|at| current.file.write_all_at(&[0; PAGE_BYTES], at)).map_err(unknown)?;
        }
        current.file.write_all_at(&bytes, current.end).map_err(unknown)?;
        current.file.sync_data().map_err(unknown)?;
        self.watermark.raise(append.number).map_err(unknown)?;
        current.end = end;
        current.len = len;
        current.last_sector = *bytes.last_chunk().unwrap_or(&current.last_sector);
        self.appended_at = Instant::now();
        Ok(())
    }

    /// Writes the open files again if somebody has deleted them. Call this now and then in a pause between appends.
    /// Returns [`StoreError::Damaged`] once if the log has lost records, which a rewrite of the store makes up for.
    pub fn keep_files(&mut self) -> Result<(), StoreError> {
        // A flush can delete the current file before the next one has begun.
        let needed_from = self.dir.needed_from.load(Ordering::SeqCst);
        self.current.take_if(|current| current.first < needed_from);
        self.keep_watermark().map_err(unchanged)?;
        self.keep_current_file(true)
    }

    fn keep_current_file(&mut self, reads_back: bool) -> Result<(), StoreError> {
        let Some(current) = &self.current else { return Ok(()) };
        let len = current.open_path.len_in_place().unwrap_or(None);
        let is_cut = len.is_some_and(|len| len < current.len);
        if is_cut || (reads_back || len.is_none()) && !current.has_last_sector().map_err(unchanged)? {
            let what = format!("{} was truncated or overwritten", current.open_path.path.display());
            self.damage = Some(what.clone());
            self.current = None;
            return Err(StoreError::Damaged { what });
        }
        if len.is_some() {
            return Ok(());
        }
        self.keep_watermark().map_err(unchanged)?;
        self.current.as_mut().map_or(Ok(()), OpenFile::write_again).map_err(unchanged)
    }

    fn keep_watermark(&mut self) -> io::Result<()> {
        // If the directory was replaced, its files may belong to another process.
        self.store_dir.1.check()?;
        if !self.watermark.open_path.is_in_place()? {
            self.dir.create()?;
            self.watermark = Watermark::open(&self.dir.path)?;
        }
        self.watermark.repair()
    }

    fn start_file(&mut self, first: u64) -> io::Result<()> {
        // The previous file stays deleted or damaged, because a flush has its records.
        self.current.take_if(|previous| previous.open_path.check().is_err());
        self.damage = None;
        self.keep_watermark()?;
        if let Some(previous) = self.current.take() {
            previous.file.set_len(previous.end)?;
        }
        // A crash or a failed write can leave a file with this name. It contains no durable record.
        let path = self.dir.path(first);
        durable::remove_if_present(&path)?;
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        durable::sync_dir(&self.dir.path)?;
        let open_path = FileIdentity::of(&file, path)?;
        self.current = Some(OpenFile { first, open_path, file, end: 0, len: 0, last_sector: [0; SECTOR_BYTES] });
        Ok(())
    }
}

impl OpenFile {
    fn has_last_sector(&self) -> io::Result<bool> {
        let Some(at) = self.end.checked_sub(SECTOR_BYTES as u64) else { return Ok(true) };
        let mut sector = [0; SECTOR_BYTES];
        match self.file.read_exact_at(&mut sector, at) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            read => read.map(|()| sector == self.last_sector),
        }
    }

    /// Writes the file again after it was deleted, for example by a script that cleans up `*.log`.
    fn write_again(&mut self) -> io::Result<()> {
        let path = self.open_path.path.clone();
        let mut bytes = vec![0; self.end as usize];
        self.file.read_exact_at(&mut bytes, 0)?;
        durable::write_file(&path, &bytes, 0o600)?;
        tracing::warn!(path = %path.display(), "a file of the write-ahead log was deleted. The node wrote it again");
        let file = File::options().read(true).write(true).open(&path)?;
        self.open_path = FileIdentity::of(&file, path)?;
        self.file = file;
        self.len = self.end;
        Ok(())
    }
}

fn unchanged(cause: io::Error) -> StoreError {
    StoreError::from_io(cause, WriteEffect::Nothing)
}

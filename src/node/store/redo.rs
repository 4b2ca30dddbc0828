//! The redo file, which makes a large flush atomic although the backend gets it in small batches. All batches are first
//! synced to this file, so the next start can finish a flush that a crash has interrupted.
//!
//! ```text
//! <data dir>/store/REDO   header, then the batches
//! header                  number of the store's last batch · hash of its tree checksums · number of batches
//!                         · xxh3-64 of these
//! batch                   length · xxh3-64 of the records, with the batch's number as the seed · records
//! record                  length of the key u32 · key · length of the value u32 (0 removes the key) · value
//! ```
//!
//! Numbers are little endian, and have 8 bytes unless stated. The records are those of the backend, so they are
//! encrypted if the store is. A deleted redo file can come back after a power cut. That is harmless, because the
//! numbers in its header then show that the store already has all its batches.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use tempfile::TempPath;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::checked::FlatWrites;
use super::durable;

const NAME: &str = "REDO";
const UNFINISHED: &str = "REDO.tmp";
const HEADER_BYTES: usize = 32;
/// The file is synced in parts of this size. One large sync would hold up the syncs of the log.
const SYNC_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct RedoHeader {
    /// The first batch follows the batch with this number.
    pub base: u64,
    /// Identifies the store, as it was before the first batch.
    pub store: u64,
    pub batches: u64,
}

impl RedoHeader {
    /// The number of the last batch.
    pub fn end(&self) -> u64 {
        self.base.saturating_add(self.batches)
    }

    fn checksum(&self) -> u64 {
        xxh3_64([self.base, self.store, self.batches].map(u64::to_le_bytes).as_flattened())
    }
}

pub(super) struct RedoWriter<'a> {
    dir: &'a Path,
    file: File,
    /// Deletes the file after a failure, which is often a full disk.
    path: TempPath,
    header: RedoHeader,
    unsynced_bytes: usize,
}

impl<'a> RedoWriter<'a> {
    pub fn create(dir: &'a Path, base: u64, store: u64) -> io::Result<Self> {
        let path = TempPath::try_from_path(dir.join(UNFINISHED))?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        file.write_all(&[0; HEADER_BYTES])?;
        Ok(Self { dir, file, path, header: RedoHeader { base, store, batches: 0 }, unsynced_bytes: 0 })
    }

    pub fn push(&mut self, batch: &FlatWrites) -> io::Result<()> {
        let mut records = Vec::new();
        for part in batch.iter().flat_map(|(key, value)| [key.as_slice(), value.as_deref().unwrap_or_default()]) {
            records.extend_from_slice(&(part.len() as u32).to_le_bytes());
            records.extend_from_slice(part);
        }
        self.header.batches += 1;
        let head = [records.len() as u64, xxh3_64_with_seed(&records, self.header.end())];
        self.file.write_all(head.map(u64::to_le_bytes).as_flattened())?;
        self.file.write_all(&records)?;
        self.unsynced_bytes += records.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Makes the file durable, and returns the number of its last batch.
    pub fn finish(self) -> io::Result<u64> {
        let RedoHeader { base, store, batches } = self.header;
        let header = [base, store, batches, self.header.checksum()].map(u64::to_le_bytes);
        self.file.write_all_at(header.as_flattened(), 0)?;
        self.file.sync_all()?;
        self.path.persist(self.dir.join(NAME))?;
        durable::sync_dir(self.dir).map(|()| self.header.end())
    }
}

/// Reads the redo file, a journal that makes a large write to the store atomic, so that its batches can be applied,
/// also after a crash. It yields each batch with its number, after it has verified the checksum.
pub(super) struct RedoReader {
    file: File,
    pub header: RedoHeader,
    number: u64,
}

impl RedoReader {
    /// Returns `None` if the store has no redo file.
    pub fn open(dir: &Path) -> io::Result<Option<Self>> {
        let mut file = match File::open(dir.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let [base, store, batches, checksum] = read_numbers(&mut file)?;
        let header = RedoHeader { base, store, batches };
        if checksum == header.checksum() { Ok(Some(Self { file, header, number: base })) } else { Err(damaged()) }
    }

    fn read_batch(&mut self) -> io::Result<FlatWrites> {
        let [len, checksum] = read_numbers(&mut self.file)?;
        let mut records = Vec::new();
        (&self.file).take(len).read_to_end(&mut records)?;
        let is_intact = checksum == xxh3_64_with_seed(&records, self.number);
        is_intact.then(|| decode(&records)).flatten().ok_or_else(damaged)
    }
}

impl Iterator for RedoReader {
    type Item = io::Result<(u64, FlatWrites)>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.number < self.header.end()).then(|| {
            self.number += 1;
            self.read_batch().map(|batch| (self.number, batch))
        })
    }
}

/// Call this when the store has all batches. If the file stays, the next large flush replaces it.
pub(super) fn remove(dir: &Path) {
    let _ = fs::remove_file(dir.join(NAME));
}

/// Frees the space of a file that a crash left incomplete.
pub(super) fn remove_unfinished(dir: &Path) {
    let _ = fs::remove_file(dir.join(UNFINISHED));
}

fn read_numbers<const N: usize>(file: &mut File) -> io::Result<[u64; N]> {
    let mut numbers = [[0; 8]; N];
    match file.read_exact(numbers.as_flattened_mut()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged()),
        read => read.map(|()| numbers.map(u64::from_le_bytes)),
    }
}

fn decode(mut records: &[u8]) -> Option<FlatWrites> {
    let mut batch = Vec::new();
    while !records.is_empty() {
        let (key, rest) = split_part(records)?;
        let (value, rest) = split_part(rest)?;
        // A stored value is never empty, because it begins with its checksum.
        batch.push((key.to_vec(), (!value.is_empty()).then(|| value.to_vec())));
        records = rest;
    }
    Some(batch.into_iter().collect())
}

fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its file REDO is cut off, or has a wrong checksum")
}

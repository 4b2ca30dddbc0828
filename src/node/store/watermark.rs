//! Detects that a store has lost its last batches.
//!
//! If the last commit is damaged, both backends assume that a crash left it unfinished. They open
//! an earlier state, without the last batches, although these batches were acknowledged. So every batch has a number,
//! and a small file beside the backend contains the number of the last durable batch. The file is written after the
//! batch, and it is not synced. So after a power cut, the file may be older than the store, but it is never newer.
//! The write-ahead log has such a file too, with the number of its last durable record.
//!
//! ```text
//! WATERMARK    number of a durable batch · xxh3-64 of it (8 bytes each, little endian) · 8 random bytes, if the
//!              file replaces a lost one or a deleted one · 8 bytes that keep the disk id of the deleted one
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use xxhash_rust::xxh3::xxh3_64;

use super::durable::{self, FileIdentity};

pub(super) const NAME: &str = "WATERMARK";
const LEN: usize = 16;

/// Called before the store's first batch.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    durable::write_file(&dir.join(NAME), &to_bytes(0), 0o600)
}

/// Replaces the file, and makes sure that [`disk_id`] changes. A new file could get the inode number of a deleted one.
pub(super) fn create_with_new_disk_id(dir: &Path, number: u64) -> io::Result<()> {
    let bytes = [to_bytes(number).as_slice(), &rand::random::<[u8; 8]>()].concat();
    durable::write_file(&dir.join(NAME), &bytes, 0o600)
}

/// Replaces the file by one that has this [`disk_id`], although its inode is new. Only a node that has all its votes in
/// memory may do this. A copy of the new file has another id, as always.
pub(super) fn create_with_disk_id(dir: &Path, id: u64) -> io::Result<()> {
    durable::write_file_with(&dir.join(NAME), 0o600, |mut file| {
        let random = rand::random::<[u8; 8]>();
        let mask = id ^ hash_of(file.metadata()?.ino(), &random);
        file.write_all(&[to_bytes(0).as_slice(), &random, &mask.to_le_bytes()].concat())
    })
}

/// An id that differs between this directory and a copy of it. The id is a hash of the watermark file's inode number
/// and of its random bytes. Neither changes, because the file is only rewritten in place.
pub(super) fn disk_id(dir: &Path) -> u64 {
    let path = dir.join(NAME);
    let Ok(metadata) = std::fs::metadata(&path) else { return 0 };
    let word_at = |at: usize| {
        let mut word = [0; 8];
        File::open(&path).and_then(|file| file.read_exact_at(&mut word, at as u64)).ok().map(|()| word)
    };
    let random = word_at(LEN).map_or_else(Vec::new, Vec::from);
    hash_of(metadata.ino(), &random) ^ word_at(LEN + 8).map_or(0, u64::from_le_bytes)
}

fn hash_of(inode: u64, random: &[u8]) -> u64 {
    xxh3_64(&[&inode.to_le_bytes(), random].concat())
}

/// A small file with the number of the last durable batch or log record. It reveals that a store or a log has lost its
/// end.
#[derive(Debug)]
pub(super) struct Watermark {
    file: File,
    pub open_path: FileIdentity,
    /// The [`disk_id`] at the time of opening.
    pub disk_id: u64,
    /// The number that this process has written last, or 0.
    written: AtomicU64,
}

impl Watermark {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(dir.join(NAME))?;
        let open_path = FileIdentity::of(&file, dir.join(NAME))?;
        Ok(Self { file, open_path, disk_id: disk_id(dir), written: AtomicU64::new(0) })
    }

    /// False if another program has damaged the file, or has put an older number into it.
    pub fn is_intact(&self) -> io::Result<bool> {
        Ok(self.read()?.is_some_and(|number| number >= self.written.load(Relaxed)))
    }

    /// Writes the last number again, unless the file [is intact](Self::is_intact).
    pub fn repair(&self) -> io::Result<()> {
        if self.is_intact()? { Ok(()) } else { self.raise(self.written.load(Relaxed)) }
    }

    /// The number of a batch that is durable; `None` when the file is damaged.
    pub fn read(&self) -> io::Result<Option<u64>> {
        let mut bytes = [0; LEN];
        match self.file.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            other => other?,
        }
        let number = bytes.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        Ok((to_bytes(number) == bytes).then_some(number))
    }

    /// Overwrites the file within one sector, so it needs no space on a full disk.
    pub fn raise(&self, number: u64) -> io::Result<()> {
        self.file.write_all_at(&to_bytes(number), 0)?;
        self.written.store(number, Relaxed);
        Ok(())
    }
}

fn to_bytes(number: u64) -> [u8; LEN] {
    let number = number.to_le_bytes();
    let mut bytes = [0; LEN];
    bytes[..8].copy_from_slice(&number);
    bytes[8..].copy_from_slice(&xxh3_64(&number).to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_can_keep_the_disk_id_but_its_copy_has_another() {
        let dir = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        create_with_disk_id(dir.path(), 77).unwrap();
        Watermark::open(dir.path()).unwrap().raise(7).unwrap();
        assert_eq!(disk_id(dir.path()), 77);
        std::fs::copy(dir.path().join(NAME), copy.path().join(NAME)).unwrap();
        assert_ne!(disk_id(copy.path()), 77);
    }

    #[test]
    fn a_watermark_persists_and_its_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path()).unwrap();
        assert_eq!(Watermark::open(dir.path()).unwrap().read().unwrap(), Some(0));
        Watermark::open(dir.path()).unwrap().raise(7).unwrap();
        assert_eq!(Watermark::open(dir.path()).unwrap().read().unwrap(), Some(7));
        let path = dir.path().join(NAME);
        let good = std::fs::read(&path).unwrap();
        for bit in 0..LEN * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, bad).unwrap();
            assert_eq!(Watermark::open(dir.path()).unwrap().read().unwrap(), None);
        }
        std::fs::write(&path, &good[..9]).unwrap();
        assert_eq!(Watermark::open(dir.path()).unwrap().read().unwrap(), None);
    }
}

//! The files of the [`archive`](folkmoot_core::history::archive) on a real disk: `<data dir>/history/<number>.seg`. They are
//! outside the store's directory, so the history survives when a damaged store is rebuilt.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use folkmoot_core::history::archive::{ArchiveError, Files};

use super::checked::{RESERVE_BYTES, check_free};
use super::durable;
use super::encryption::{Cipher, chunks};

/// The history leaves this much space free, so that it does not stop writes.
const FREE_BYTES_MIN: u64 = 4 * RESERVE_BYTES;
/// A smaller file needs only the store's reserve. The retention writes such a file before it frees space.
const SMALL_FILE_BYTES: usize = 64 << 10;
/// The number of damaged files that stay for an inspection. The retention does not delete them.
const DAMAGED_FILES_MAX: usize = 8;

/// The files of the history.
#[derive(Debug)]
pub struct HistoryDir(PathBuf, Option<Cipher>);

impl HistoryDir {
    /// The history in this data directory.
    pub fn of(data_dir: &Path, cipher: Option<&Cipher>) -> Self {
        Self(data_dir.join("history"), cipher.cloned())
    }

    fn path(&self, name: u64) -> PathBuf {
        self.0.join(format!("{name:010}.seg"))
    }

    fn failed(&self, error: io::Error) -> ArchiveError {
        ArchiveError::Disk(format!("{}: {error}", self.0.display()))
    }

    fn keep_damaged(&self, name: u64) -> io::Result<()> {
        fs::rename(self.path(name), self.path(name).with_added_extension("damaged"))?;
        let mut kept = fs::read_dir(&self.0)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        kept.retain(|path| path.extension().is_some_and(|extension| extension == "damaged"));
        kept.sort_unstable();
        kept.iter().rev().skip(DAMAGED_FILES_MAX).try_for_each(fs::remove_file)
    }

    /// Also deletes the temporary files that a crash left.
    fn scan(&self) -> io::Result<Vec<(u64, usize)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let path = entry?.path();
            match path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) {
                Some(name) if self.path(name) == path => files.push((name, path.metadata()?.len() as usize)),
                _ if path.extension().is_some_and(|extension| extension == "tmp") => fs::remove_file(path)?,
                _ => {}
            }
        }
        if self.1.is_some() {
            files.iter_mut().for_each(|(_, bytes)| *bytes = chunks::content_bytes(*bytes));
        }
        files.sort_unstable();
        Ok(files)
    }

    fn read_part(&self, name: u64, offset: usize, len: usize) -> io::Result<Vec<u8>> {
        let file = File::open(self.path(name))?;
        let read = |offset: usize, len: usize| {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset as u64).map(|()| bytes)
        };
        let Some(cipher) = &self.1 else { return read(offset, len) };
        let file_bytes = file.metadata()?.len() as usize;
        let range = chunks::stored_range(offset, len, file_bytes);
        let content = chunks::decrypt(cipher, name, file_bytes, offset, &read(range.start, range.len())?);
        let mut content =
            content.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it cannot be decrypted"))?;
        content.truncate(len);
        if content.len() == len { Ok(content) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

impl Files for HistoryDir {
    fn list(&self) -> Result<Vec<(u64, usize)>, ArchiveError> {
        if self.0.exists() { self.scan().map_err(|error| self.failed(error)) } else { Ok(Vec::new()) }
    }

    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>, ArchiveError> {
        self.read_part(name, offset, len).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                ArchiveError::Damaged(error.to_string())
            }
            _ => self.failed(error),
        })
    }

    fn write(&self, name: u64, bytes: &[u8]) -> Result<(), ArchiveError> {
        let mut encrypted = Vec::new();
        self.1.iter().for_each(|cipher| chunks::encrypt(cipher, name, bytes, &mut encrypted));
        let bytes = if self.1.is_some() { &encrypted } else { bytes };
        durable::create_dir(&self.0, 0o700).map_err(|error| self.failed(error))?;
        let reserve = if bytes.len() < SMALL_FILE_BYTES { RESERVE_BYTES } else { FREE_BYTES_MIN };
        check_free(&self.0, reserve + bytes.len() as u64).map_err(|error| ArchiveError::Disk(error.cause()))?;
        durable::write_file(&self.path(name), bytes, 0o600).map_err(|error| {
            let _ = fs::remove_file(self.path(name).with_added_extension("tmp"));
            self.failed(error)
        })
    }

    fn check_space(&self) -> Result<(), ArchiveError> {
        // The directory does not exist before the first file.
        let dir = self.0.parent().filter(|_| !self.0.exists()).unwrap_or(&self.0);
        check_free(dir, FREE_BYTES_MIN).map_err(|error| ArchiveError::Disk(error.cause()))
    }

    fn set_aside(&self, name: u64) {
        if let Err(error) = self.keep_damaged(name) {
            tracing::warn!(%error, file = name, "cannot set a damaged file of the history aside");
        }
    }

    fn delete(&self, name: u64) {
        if let Err(error) = durable::remove_if_present(&self.path(name)) {
            tracing::warn!(%error, file = name, "cannot delete a file of the history");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: usize = 16 << 10;

    fn encrypted(dir: &Path, len: usize) -> (HistoryDir, Vec<u8>) {
        let files = HistoryDir::of(dir, Some(&Cipher::new(&[1; 32])));
        let content: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
        files.write(1, &content).unwrap();
        (files, content)
    }

    #[test]
    fn any_part_of_an_encrypted_file_can_be_read() {
        for len in [1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let dir = tempfile::tempdir().unwrap();
            let (files, content) = encrypted(dir.path(), len);
            assert_eq!(files.list().unwrap(), [(1, len)]);
            let edges = [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK, len - 1, len, len + 1];
            for (from, to) in edges.into_iter().flat_map(|from| edges.map(|to| (from, to))).filter(|(a, b)| a < b) {
                assert!(
                    files.read(1, from, to - from).ok().as_deref() == content.get(from..to),
                    "{from}..{to} of {len}"
                );
            }
        }
    }

    #[test]
    fn a_changed_moved_or_shortened_encrypted_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = encrypted(dir.path(), 2 * CHUNK);
        let good = fs::read(files.path(1)).unwrap();
        let ((first, second), mut flipped) = (good.split_at(good.len() / 2), good.clone());
        flipped[100] ^= 1;
        for (name, bad) in [(1, flipped), (1, [second, first].concat()), (1, first.to_vec()), (2, good.clone())] {
            fs::write(files.path(name), bad).unwrap();
            assert!(matches!(files.read(name, 0, 10), Err(ArchiveError::Damaged(_))));
        }
    }
}

//! The files of the [`archive`](crate::history::archive) on a real disk: `<data dir>/history/<number>.seg`. They are
//! outside the store's directory, so the history survives when a damaged store is rebuilt.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::checked::{RESERVE_BYTES, check_free};
use super::durable;
use crate::history::archive::{ArchiveError, Files};

/// The history leaves this much space free, so that it does not stop writes.
const FREE_BYTES_MIN: u64 = 4 * RESERVE_BYTES;
/// A smaller file needs only the store's reserve. The retention writes such a file before it frees space.
const SMALL_FILE_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct HistoryDir(PathBuf);

impl HistoryDir {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("history"))
    }

    fn path(&self, name: u64) -> PathBuf {
        self.0.join(format!("{name:010}.seg"))
    }

    fn failed(&self, error: io::Error) -> ArchiveError {
        ArchiveError::Disk(format!("{}: {error}", self.0.display()))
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
        files.sort_unstable();
        Ok(files)
    }
}

impl Files for HistoryDir {
    fn list(&self) -> Result<Vec<(u64, usize)>, ArchiveError> {
        if self.0.exists() { self.scan().map_err(|error| self.failed(error)) } else { Ok(Vec::new()) }
    }

    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>, ArchiveError> {
        let mut bytes = vec![0; len];
        let read = File::open(self.path(name)).and_then(|file| file.read_exact_at(&mut bytes, offset as u64));
        read.map(|()| bytes).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => ArchiveError::Damaged(error.to_string()),
            _ => self.failed(error),
        })
    }

    fn write(&self, name: u64, bytes: &[u8]) -> Result<(), ArchiveError> {
        durable::create_dir(&self.0, 0o700).map_err(|error| self.failed(error))?;
        let reserve = if bytes.len() < SMALL_FILE_BYTES { RESERVE_BYTES } else { FREE_BYTES_MIN };
        check_free(&self.0, reserve + bytes.len() as u64).map_err(|error| ArchiveError::Disk(error.cause()))?;
        durable::write_file(&self.path(name), bytes, 0o600).map_err(|error| {
            let _ = fs::remove_file(self.path(name).with_added_extension("tmp"));
            self.failed(error)
        })
    }

    fn delete(&self, name: u64) {
        if let Err(error) = durable::remove_if_present(&self.path(name)) {
            tracing::warn!(%error, file = name, "cannot delete a file of the history");
        }
    }
}

//! The files of an archive. The node keeps them in a directory, and the simulator in memory.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::segment::{Segment, SegmentSource};
use crate::document::codec::DecodeError;

/// The storage of the archive of past ops: a set of files that are written once and never changed. Each has a number as
/// its name.
pub trait ArchiveFiles: fmt::Debug + Send + Sync {
    /// The name and the length of each file.
    fn list(&self) -> Result<Vec<(u64, usize)>>;
    /// Returns `len` bytes of a file, from `offset`.
    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>>;
    /// Adds bytes to an unfinished file. [`ArchiveFiles::write`] finishes it, and [`ArchiveFiles::delete`] discards it.
    fn append(&self, name: u64, bytes: &[u8]) -> Result<()>;
    /// Writes a file, or its last bytes. After a crash, the file is complete or absent.
    fn write(&self, name: u64, bytes: &[u8]) -> Result<()>;
    /// Removes a file for good.
    fn delete(&self, name: u64);
    /// Takes a damaged file out of the list. A disk keeps its bytes under another name.
    fn set_aside(&self, name: u64) {
        self.delete(name);
    }
    /// Fails if the disk has too little space for a large file.
    fn check_space(&self) -> Result<()> {
        Ok(())
    }
}

pub(super) type Result<T> = std::result::Result<T, ArchiveError>;

/// The reason why the archive of past ops cannot be read or written. The live state is never affected by these errors.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// A file of the history fails a check.
    #[error("a file of the history is damaged ({0}). The node asks its peers for the contents: try again")]
    Damaged(String),
    /// A newer version wrote a file of the history.
    #[error("a file of the history has the format of a newer version")]
    NewerFormat,
    /// Reading or writing a file failed.
    #[error("the files of the history cannot be used: {0}. Check the disk")]
    Disk(String),
    /// This node keeps no history, and no peer provided it.
    #[error(
        "this node keeps no history, and no peer provided it. Ask a node that keeps history, or ask for fewer documents"
    )]
    Unavailable,
    /// Like `Unavailable`, with the name of a permanent member to ask instead. Such a member keeps history unless its
    /// setting says otherwise.
    #[error(
        "this node keeps no history, and no peer provided it. Ask a member that keeps history, as {0} does by default, \
         or ask for fewer documents"
    )]
    KeptElsewhere(String),
}

impl From<DecodeError> for ArchiveError {
    fn from(error: DecodeError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// Keeps the files of an archive in memory instead of on a disk, for the simulator and for tests.
#[derive(Debug, Default)]
pub struct MemoryFiles {
    finished: Mutex<BTreeMap<u64, Vec<u8>>>,
    unfinished: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl ArchiveFiles for MemoryFiles {
    fn list(&self) -> Result<Vec<(u64, usize)>> {
        Ok(locked(&self.finished).iter().map(|(name, bytes)| (*name, bytes.len())).collect())
    }

    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>> {
        copy_range(locked(&self.finished).get(&name).map_or(&[], Vec::as_slice), offset, len)
    }

    fn append(&self, name: u64, bytes: &[u8]) -> Result<()> {
        locked(&self.unfinished).entry(name).or_default().extend_from_slice(bytes);
        Ok(())
    }

    fn write(&self, name: u64, bytes: &[u8]) -> Result<()> {
        let mut file = locked(&self.unfinished).remove(&name).unwrap_or_default();
        file.extend_from_slice(bytes);
        locked(&self.finished).insert(name, file);
        Ok(())
    }

    fn delete(&self, name: u64) {
        locked(&self.unfinished).remove(&name);
        locked(&self.finished).remove(&name);
    }
}

/// A file of the archive of past ops (a *segment*) while it is being written. It is written in pieces, because it can
/// be as large as the state. Dropping this value before the file is finished deletes the file.
#[derive(Debug)]
pub(super) struct UnfinishedSegment {
    files: Arc<dyn ArchiveFiles>,
    name: u64,
    pub len: usize,
    is_finished: bool,
}

impl UnfinishedSegment {
    pub fn new(files: Arc<dyn ArchiveFiles>, name: u64) -> Self {
        Self { files, name, len: 0, is_finished: false }
    }

    pub fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.len += bytes.len();
        self.files.append(self.name, bytes)
    }

    pub fn finish(mut self, rest: &[u8]) -> Result<Arc<Segment>> {
        self.files.write(self.name, rest)?;
        let segment = Segment::open(SegmentSource::File {
            files: self.files.clone(),
            name: self.name,
            len: self.len + rest.len(),
        })?;
        self.is_finished = true;
        Ok(segment)
    }
}

impl Drop for UnfinishedSegment {
    fn drop(&mut self) {
        if !self.is_finished {
            self.files.delete(self.name);
        }
    }
}

pub(super) fn copy_range(bytes: &[u8], offset: usize, len: usize) -> Result<Vec<u8>> {
    Ok(bytes.get(offset..).and_then(|rest| rest.get(..len)).ok_or(DecodeError::Truncated)?.to_vec())
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

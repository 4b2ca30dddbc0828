//! The *destination* of checkpoints: a directory or an S3 bucket, behind one interface that lists, reads, writes,
//! renames and deletes files. This module does not know what the files contain.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use folkmoot_system::files::drop_cache;
use futures::StreamExt;
use futures::stream::BoxStream;

use super::error::{CheckpointsError, Result};
use super::mount::check_mount;
use super::threads::{FileIoPool, LONG_TIMEOUT, SHORT_TIMEOUT};
use crate::runtime::driver::FREE_BYTES_MIN;
use crate::store::location::{self, Base};
use crate::store::{CheckpointKeys, durable};

/// A checkpoint leaves a quarter of its disk free, within these limits, because the store may be on the same disk.
const RESERVE_BYTES: Range<u64> = 2 * FREE_BYTES_MIN..4 * FREE_BYTES_MIN;
/// The size of one write to a file.
const WRITE_BYTES: usize = 2 << 20;
/// A small upload that takes longer raises the alert, and is repeated.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// [`Destination::replace`] adds this to the name of an unfinished file.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";

/// The content of a file that is being written, as a stream of chunks, so that the whole file is never in memory.
pub(super) type ContentStream<'a> = BoxStream<'a, io::Result<Vec<u8>>>;
/// The files in a checkpoint directory or bucket by their names, each with its size and modification time.
pub(super) type FileListing = BTreeMap<String, FileMetadata>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FileMetadata {
    pub bytes: u64,
    pub modified: Option<SystemTime>,
}

/// The place where checkpoints are stored: a directory, or a prefix in an S3 bucket.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    storage: Storage,
    /// The keys of the files. [`Destination::read`] and [`Destination::write`] do not use them.
    pub keys: CheckpointKeys,
}

#[derive(Clone, Debug)]
enum Storage {
    Directory(PathBuf, FileIoPool),
    #[cfg(feature = "s3")]
    S3(super::s3::Bucket),
}

impl Destination {
    pub fn directory(path: PathBuf) -> Self {
        Self { storage: Storage::Directory(path, FileIoPool::default()), keys: CheckpointKeys::default() }
    }

    /// Takes a path or `s3://BUCKET/PREFIX`, as the user has written it. Creates nothing.
    pub fn parse(written: &str) -> Result<Self> {
        let location = location::destination(written, &Base::WorkingDir).map_err(CheckpointsError::Location)?;
        let wrong = |cause: &str| CheckpointsError::Location(format!("{location}: {cause}"));
        let storage = match location.split_once("://") {
            None => Ok(Storage::Directory(PathBuf::from(&location), FileIoPool::default())),
            #[cfg(feature = "s3")]
            Some(("s3", rest)) => super::s3::Bucket::new(rest).map(Storage::S3).map_err(|cause| wrong(&cause)),
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => Err(wrong(
                "this build has no S3; build the program with `--features production`, or the library with `s3`",
            )),
            Some(_) => Err(wrong("give a path, or a URL of the form s3://BUCKET/PREFIX")),
        };
        Ok(Self { storage: storage?, keys: CheckpointKeys::default() })
    }

    /// The path or URL of a file.
    pub fn location_of(&self, name: &str) -> String {
        format!("{}/{name}", self.to_string().trim_end_matches('/'))
    }

    /// True if the destination is `dir`, or a directory below it.
    pub fn is_within(&self, dir: &Path) -> bool {
        let [own, dir] = [Path::new(&self.to_string()), dir].map(|path| std::path::absolute(path).ok());
        matches!(self.storage, Storage::Directory(..)) && own.zip(dir).is_some_and(|(own, dir)| own.starts_with(dir))
    }

    /// True if the destination repeats a request that gets no answer, so that a caller needs no time limit of its own.
    pub fn repeats_requests(&self) -> bool {
        !matches!(self.storage, Storage::Directory(..))
    }

    /// The reason why a request that is being repeated is overdue, if one is.
    pub fn delay(&self) -> Option<String> {
        match &self.storage {
            Storage::Directory(..) => None,
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.delay(),
        }
    }

    /// Fails if the directory was on a mounted file system that is gone now. Its files would then be on this host's own
    /// disk. `file` remembers the mount point.
    pub async fn check_mount(&self, file: &Path) -> Result<()> {
        let checked = match &self.storage {
            Storage::Directory(dir, threads) => {
                let dir = dir.clone();
                let file = file.to_owned();
                threads.run(SHORT_TIMEOUT, move || check_mount(&dir, &file)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(_) => Ok(()),
        };
        checked.map_err(self.failed("use", ""))
    }

    /// The files whose names sort after `after`. A directory that does not exist has none. Files of other programs may
    /// be missing.
    pub async fn list(&self, after: &str) -> Result<FileListing> {
        let names = match &self.storage {
            Storage::Directory(dir, threads) => {
                let dir = dir.clone();
                let after = after.to_owned();
                threads.run(SHORT_TIMEOUT, move || files_in(&dir, &after)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.list(after).await,
        };
        names.map_err(self.failed("list", ""))
    }

    /// Reads a part of a file. Also returns the size of the whole file.
    pub async fn read(&self, name: &str, range: Range<u64>) -> Result<(Vec<u8>, u64)> {
        let read = match &self.storage {
            Storage::Directory(dir, threads) => {
                let path = dir.join(name);
                threads.run(SHORT_TIMEOUT, move || read_file(&path, range)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.read(name, range).await,
        };
        read.map_err(|error| match error.kind() {
            ErrorKind::NotFound => CheckpointsError::NotFound(format!(
                "{} does not exist: check the path or the id. `folkmoot checkpoint ls [DIR]` lists the checkpoints",
                self.location_of(name)
            )),
            _ => self.failed("read", name)(error),
        })
    }

    /// Creates a file, and makes its content durable. Returns its size.
    pub async fn write(&self, name: &str, pieces: ContentStream<'_>) -> Result<u64> {
        let mut bytes = 0;
        let pieces = pieces.inspect(|piece| bytes += piece.as_ref().map_or(0, Vec::len) as u64).fuse().boxed();
        let written = match &self.storage {
            Storage::Directory(dir, threads) => write_file(threads, dir, name, pieces).await,
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.write(name, pieces).await,
        };
        written.map(|()| bytes).map_err(self.failed("write to", ""))
    }

    /// Like [`Destination::write`], but the file appears at once, and takes the place of a file with the same name.
    pub async fn replace(&self, name: &str, pieces: ContentStream<'_>) -> Result<u64> {
        #[cfg(feature = "s3")]
        if let Storage::S3(_) = self.storage {
            return self.write(name, pieces).await;
        }
        let temporary = format!("{name}{TEMPORARY_SUFFIX}");
        let written = match self.write(&temporary, pieces).await {
            Ok(bytes) => self.rename(&temporary, name).await.map(|()| bytes),
            failed => failed,
        };
        if written.is_err() {
            let _ = self.delete(&temporary).await;
        }
        written
    }

    pub async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let renamed = match &self.storage {
            Storage::Directory(dir, threads) => {
                let from = dir.join(from);
                let to = dir.join(to);
                let dir = dir.clone();
                threads.run(SHORT_TIMEOUT, move || fs::rename(from, to).and_then(|()| durable::sync_dir(&dir))).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.rename(from, to).await,
        };
        renamed.map_err(self.failed("rename", from))
    }

    /// Deletes a file if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let deleted = match &self.storage {
            Storage::Directory(dir, threads) => {
                let path = dir.join(name);
                threads.run(SHORT_TIMEOUT, move || durable::remove_if_present(&path)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.delete(name).await,
        };
        deleted.map_err(self.failed("delete", name))
    }

    fn failed(&self, action: &'static str, name: &str) -> impl FnOnce(io::Error) -> CheckpointsError {
        move |error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => CheckpointsError::Full(format!("{self}: {error}")),
            ErrorKind::TimedOut => {
                CheckpointsError::NoAnswer(format!("cannot {action} {}: {error}", self.location_of(name)))
            }
            ErrorKind::ReadOnlyFilesystem => CheckpointsError::ReadOnly(self.location_of(name)),
            _ => CheckpointsError::Io { action, place: self.location_of(name), cause: error.to_string() },
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.storage {
            Storage::Directory(dir, _) => dir.display().fmt(f),
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => f.write_str(&bucket.url),
        }
    }
}

/// Joins pieces until they have at least `len` bytes. The result is shorter only at the end.
pub(super) async fn read_at_least(pieces: &mut ContentStream<'_>, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while bytes.len() < len
        && let Some(piece) = pieces.next().await
    {
        bytes.extend(piece?);
    }
    Ok(bytes)
}

fn files_in(dir: &Path, after: &str) -> io::Result<FileListing> {
    let mut files = FileListing::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.as_str() > after {
            // A read of the file reports the error.
            let listed =
                entry.metadata().map(|file| FileMetadata { bytes: file.len(), modified: file.modified().ok() });
            files.insert(name, listed.unwrap_or_default());
        }
    }
    Ok(files)
}

fn read_file(path: &Path, range: Range<u64>) -> io::Result<(Vec<u8>, u64)> {
    let mut file = File::open(path)?;
    let size = file.metadata()?.len();
    let len = range.end - range.start;
    if range.start > 0 {
        file.seek(SeekFrom::Start(range.start))?;
    }
    let mut bytes = Vec::with_capacity(len.min(size) as usize);
    file.take(len).read_to_end(&mut bytes)?;
    Ok((bytes, size))
}

async fn write_file(threads: &FileIoPool, dir: &Path, name: &str, mut pieces: ContentStream<'_>) -> io::Result<()> {
    let place = Arc::new((dir.to_owned(), dir.join(name)));
    let mut file = None;
    loop {
        let bytes = read_at_least(&mut pieces, WRITE_BYTES).await?;
        let place = place.clone();
        file = threads.run(LONG_TIMEOUT, move || write_piece(&place.0, &place.1, file, &bytes)).await?;
        if file.is_none() {
            return Ok(());
        }
    }
}

/// Creates the file for the first piece. Returns it, unless this is the last piece.
fn write_piece(dir: &Path, path: &Path, file: Option<File>, bytes: &[u8]) -> io::Result<Option<File>> {
    durable::create_dir(dir, 0o700)?;
    check_reserve(durable::free_and_total_bytes(dir)?, bytes.len() as u64)?;
    let file = file.map_or_else(|| File::options().write(true).create_new(true).mode(0o600).open(path), Ok)?;
    durable::write_behind(&file, bytes)?;
    if bytes.len() >= WRITE_BYTES {
        return Ok(Some(file));
    }
    file.sync_all()?;
    // The verification should read the disk, not the cache of the operating system.
    drop_cache(&file);
    Ok(None)
}

fn check_reserve((free, size): (u64, u64), len: u64) -> io::Result<()> {
    let reserve = (size / 4).clamp(RESERVE_BYTES.start, RESERVE_BYTES.end);
    if free.saturating_sub(len) >= reserve {
        return Ok(());
    }
    Err(io::Error::new(
        ErrorKind::StorageFull,
        format!("a checkpoint would leave less than {} MiB free", reserve >> 20),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_does_not_use_the_reserve() {
        assert_eq!(check_reserve((193 << 20, 1 << 30), 2 << 20).unwrap_err().kind(), ErrorKind::StorageFull);
        check_reserve((194 << 20, 1 << 30), 2 << 20).unwrap();
        check_reserve((100 << 20, 256 << 20), 2 << 20).unwrap();
    }
}

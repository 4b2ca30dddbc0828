//! Files in a directory or in an S3 bucket. This module does not know what the files contain.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::error::{CheckpointsError, Result};
use super::threads::{LONG, SHORT, Threads};
use crate::runtime::driver::FREE_BYTES_MIN;
use crate::store::{CheckpointKeys, durable};

/// A checkpoint leaves this much of its disk free, because the store may be on the same disk.
const RESERVE_BYTES: u64 = 4 * FREE_BYTES_MIN;

#[derive(Debug)]
pub(super) struct Destination {
    storage: Storage,
    /// The keys of the files. [`Destination::read`] and [`Destination::write`] do not use them.
    pub keys: CheckpointKeys,
}

#[derive(Debug)]
enum Storage {
    Directory(PathBuf, Threads),
    #[cfg(feature = "s3")]
    S3(super::s3::Bucket),
}

impl Destination {
    pub fn directory(path: PathBuf) -> Self {
        Self { storage: Storage::Directory(path, Threads::default()), keys: CheckpointKeys::default() }
    }

    /// Takes a path or `s3://BUCKET/PREFIX`. Does no I/O.
    pub fn parse(location: &str) -> Result<Self> {
        let wrong = |cause: &str| CheckpointsError::Location(format!("{location}: {cause}"));
        let storage = match location.split_once("://") {
            None => Ok(Storage::Directory(location.into(), Threads::default())),
            #[cfg(feature = "s3")]
            Some(("s3", rest)) => super::s3::Bucket::new(rest).map(Storage::S3).map_err(|cause| wrong(&cause)),
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => {
                Err(wrong("this program was built without S3; build it with `cargo build --release --features s3`"))
            }
            Some(_) => Err(wrong("give a path, or a URL of the form s3://BUCKET/PREFIX")),
        };
        Ok(Self { storage: storage?, keys: CheckpointKeys::default() })
    }

    /// The path or URL of a file.
    pub fn place(&self, name: &str) -> String {
        format!("{}/{name}", self.to_string().trim_end_matches('/'))
    }

    /// The names of all files. A directory that does not exist has none.
    pub async fn names(&self) -> Result<Vec<String>> {
        let names = match &self.storage {
            Storage::Directory(dir, threads) => {
                let dir = dir.clone();
                threads.run(SHORT, move || names_in(&dir)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.names().await,
        };
        names.map_err(self.failed("list", ""))
    }

    /// Reads a file, or only its first `limit` bytes. Also returns the size of the whole file.
    pub async fn read(&self, name: &str, limit: Option<u64>) -> Result<(Vec<u8>, u64)> {
        let read = match &self.storage {
            Storage::Directory(dir, threads) => {
                let path = dir.join(name);
                threads.run(if limit.is_some() { SHORT } else { LONG }, move || read_file(&path, limit)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.read(name, limit).await,
        };
        read.map_err(|error| match error.kind() {
            ErrorKind::NotFound => CheckpointsError::NotFound(format!(
                "{} does not exist: check the path or the id. `folkmoot checkpoint ls [DIR]` lists the checkpoints",
                self.place(name)
            )),
            _ => self.failed("read", name)(error),
        })
    }

    /// Creates a file, and makes its content durable.
    pub async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        let written = match &self.storage {
            Storage::Directory(dir, threads) => {
                let (dir, name) = (dir.clone(), name.to_owned());
                threads.run(LONG, move || write_file(&dir, &name, &bytes, RESERVE_BYTES)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.write(name, bytes).await,
        };
        written.map_err(self.failed("write to", ""))
    }

    pub async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let renamed = match &self.storage {
            Storage::Directory(dir, threads) => {
                let (from, to, dir) = (dir.join(from), dir.join(to), dir.clone());
                threads.run(SHORT, move || fs::rename(from, to).and_then(|()| durable::sync_dir(&dir))).await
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
                threads.run(SHORT, move || durable::remove_if_present(&path)).await
            }
            #[cfg(feature = "s3")]
            Storage::S3(bucket) => bucket.delete(name).await,
        };
        deleted.map_err(self.failed("delete", name))
    }

    fn failed(&self, action: &'static str, name: &str) -> impl FnOnce(io::Error) -> CheckpointsError {
        move |error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => CheckpointsError::Full(format!("{self}: {error}")),
            ErrorKind::TimedOut => CheckpointsError::NoAnswer(format!("cannot {action} {}: {error}", self.place(name))),
            ErrorKind::ReadOnlyFilesystem => CheckpointsError::ReadOnly(self.place(name)),
            _ => CheckpointsError::Io { action, place: self.place(name), cause: error.to_string() },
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

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

fn read_file(path: &Path, limit: Option<u64>) -> io::Result<(Vec<u8>, u64)> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    let size = file.metadata()?.len();
    let wanted = limit.unwrap_or(size);
    bytes.try_reserve_exact(wanted as usize)?;
    file.take(wanted).read_to_end(&mut bytes)?;
    Ok((bytes, size))
}

fn write_file(dir: &Path, name: &str, bytes: &[u8], reserve: u64) -> io::Result<()> {
    durable::create_dir(dir, 0o700)?;
    if durable::free_bytes(dir)?.saturating_sub(bytes.len() as u64) < reserve {
        let cause = format!("a checkpoint of {} bytes would leave less than {} MiB free", bytes.len(), reserve >> 20);
        return Err(io::Error::new(ErrorKind::StorageFull, cause));
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(dir.join(name))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    // The verification should read the disk, not the cache of the operating system.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_not_started_if_it_would_use_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(write_file(dir.path(), "a", b"x", u64::MAX).unwrap_err().kind(), ErrorKind::StorageFull);
        write_file(dir.path(), "b", b"x", 1).unwrap();
        assert_eq!(names_in(dir.path()).unwrap(), ["b"]);
    }
}

//! Writes files so that they survive a power cut. Also measures the free space on a disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use folkmoot_system::files::{drop_cache, inode_and_len_at};
use rustix::io::Errno;

/// Replaces a file. After a power cut, the file has either its complete old content or its complete new content.
pub fn write_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_file_with(path, mode, |mut file| file.write_all(bytes))
}

/// Like [`write_file`], for a content that depends on the new file.
pub(super) fn write_file_with(path: &Path, mode: u32, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut tmp = path.as_os_str().to_owned();
    tmp.push(".tmp");
    // A crash may have left a file with another mode. `mode` below applies only to a new file.
    remove_if_present(tmp.as_ref())?;
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&tmp)?;
    fill(&file)?;
    file.sync_all()?;
    fs::rename(&tmp, path)?;
    sync_dir(dir)
}

/// Adds a piece to a large file. The kernel begins to write it at once, and keeps little of the file in its cache.
/// Otherwise the final sync would hold up the commits on the same disk.
pub fn write_behind(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    drop_cache(file);
    Ok(())
}

/// Removes a path. It is no error if the path does not exist.
pub fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Makes the names in a directory durable. The sync of a file does not cover its name.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all().or_else(|error| match Errno::from_io_error(&error) {
        // Some network file systems have no sync for directories.
        Some(Errno::INVAL | Errno::NOTSUP) => Ok(()),
        _ => Err(error),
    })
}

/// Creates a directory and makes its name durable. Does not change an existing one.
pub fn create_dir(dir: &Path, mode: u32) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.is_dir() {
        create_dir(parent, mode)?;
    }
    let mut builder = fs::DirBuilder::new();
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, mode);
    match builder.create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        other => other?,
    }
    sync_dir(parent)
}

/// The space that an ordinary user can still use on the disk that holds `path`. Some file systems report no size at
/// all. Their space counts as unlimited.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(free_and_total_bytes(path)?.0)
}

/// The [`free_bytes`] and the size of the disk that holds `path`.
pub fn free_and_total_bytes(path: &Path) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| if disk.f_blocks == 0 { u64::MAX } else { blocks.saturating_mul(disk.f_frsize) };
    Ok((bytes(disk.f_bavail), bytes(disk.f_blocks)))
}

/// The path and the inode of an open file, kept to detect that the file was deleted or replaced. Writes to a deleted
/// file succeed, but the next start does not find them.
#[derive(Debug)]
pub(super) struct FileIdentity {
    pub path: PathBuf,
    inode: (u64, u64),
}

impl FileIdentity {
    /// Keep `file` open. Otherwise a new file can get its inode.
    pub fn of(file: &File, path: PathBuf) -> io::Result<Self> {
        file.metadata().map(|file| Self { path, inode: (file.dev(), file.ino()) })
    }

    /// Opens a file or a directory, and returns it with its identity.
    pub fn open(path: &Path) -> io::Result<(File, Self)> {
        let file = File::open(path)?;
        let identity = Self::of(&file, path.to_owned())?;
        Ok((file, identity))
    }

    /// True if the path still leads to the file.
    pub fn is_in_place(&self) -> io::Result<bool> {
        Ok(self.len_in_place()?.is_some())
    }

    /// The length of the file, or `None` if the path no longer leads to it.
    pub fn len_in_place(&self) -> io::Result<Option<u64>> {
        match inode_and_len_at(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(|(inode, len)| (inode == self.inode).then_some(len)),
        }
    }

    /// Fails if the path no longer leads to the file.
    pub fn check(&self) -> io::Result<()> {
        if self.is_in_place()? {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{} was deleted, moved or replaced while the node ran. If no other member has the data, save it now with \
             `folkmoot export`. Then restart the node",
            self.path.display()
        )))
    }
}

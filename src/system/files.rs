//! Caches, inodes, mounts, and the limits of open files and of reads.
//!
//! Syncs need nothing here: on macOS, `sync_all` and `sync_data` of the standard library use `F_FULLFSYNC`. Never call
//! `fsync` directly, because it leaves the data in the cache of the drive there.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[cfg(not(portable))]
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::IS_PORTABLE;
use crate::process::Process;

/// The hard limit of macOS is usually "unlimited", but a soft limit above `OPEN_MAX` may be refused or have no effect.
const OPEN_FILES_MAX: Option<u64> = if IS_PORTABLE { Some(10_240) } else { None };

/// The maximum size of a file that somebody writes by hand, such as settings or a template.
pub const HANDWRITTEN_BYTES_MAX: u64 = 1 << 20;

/// Reads a whole text, and fails if it has more than `bytes_max`. A wrong path can name a disk image or `/dev/zero`.
pub fn read_text(source: impl Read, bytes_max: u64) -> io::Result<String> {
    let bytes = read_bytes(source, bytes_max)?;
    String::from_utf8(bytes).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-8"))
}

pub(crate) fn read_bytes(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Raises the limit of open files to `wanted`, or as far as the system allows. Never lowers it.
pub fn raise_open_limit(wanted: u64) -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.into_iter().chain(OPEN_FILES_MAX).fold(wanted, u64::min);
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })?;
    }
    Ok(())
}

pub fn open_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The number of files that this process has open.
pub fn open_count() -> Option<u64> {
    match fs::read_dir(Process::THIS.kernel_file("fd").unwrap_or_else(|| "/dev/fd".into())) {
        // One of the descriptors reads the directory.
        Ok(entries) => Some(entries.skip(1).count() as u64),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => open_limit(),
        Err(_) => None,
    }
}

/// Asks the kernel to write the file, and to drop it from its cache. Only Linux can do this.
pub fn drop_cache(file: &File) {
    #[cfg(not(portable))]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(portable)]
    let _ = file;
}

/// A file without a name. On Linux it is in memory, so it needs no writable directory.
pub fn scratch() -> io::Result<File> {
    #[cfg(not(portable))]
    return Ok(rustix::fs::memfd_create("scratch", rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(portable)]
    tempfile::tempfile()
}

/// The device and the inode of a file, and its length. Do not read the file's timestamps here. If a program reads them,
/// Linux 6.13 and later give the next write a new timestamp. The sync must then also write the inode, which took 60 µs
/// longer.
pub fn inode_and_len_at(path: &Path) -> io::Result<((u64, u64), u64)> {
    #[cfg(not(portable))]
    match statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::SIZE) {
        Ok(file) => {
            let device = rustix::fs::makedev(file.stx_dev_major, file.stx_dev_minor);
            return Ok(((device, file.stx_ino), file.stx_size));
        }
        Err(Errno::NOSYS) => {}
        Err(error) => return Err(error.into()),
    }
    fs::metadata(path).map(|file| ((file.dev(), file.ino()), file.len()))
}

/// The mount point and the type of the file system that has `dir`. `None` if no mount has it, as in a chroot.
pub fn mount_of(dir: &Path) -> io::Result<Option<(PathBuf, String)>> {
    #[cfg(target_os = "linux")]
    return Ok(find_mount(&fs::canonicalize(dir)?, &String::from_utf8_lossy(&fs::read("/proc/self/mounts")?)));
    #[cfg(target_os = "macos")]
    {
        let text = |field: &[std::ffi::c_char]| {
            let bytes = Vec::from_iter(field.iter().map(|byte| *byte as u8).take_while(|byte| *byte != 0));
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let mount = rustix::fs::statfs(dir)?;
        Ok(Some((text(&mount.f_mntonname).into(), text(&mount.f_fstypename))))
    }
}

/// The current path of an open file, without links. Only Linux tells.
pub fn path_of(file: &File) -> Option<PathBuf> {
    fs::read_link(Process::THIS.kernel_file(&format!("fd/{}", file.as_raw_fd()))?).ok()
}

/// True if the file is on a `tmpfs` of Linux.
pub fn is_in_memory(file: &File) -> bool {
    // See `statfs(2)`.
    !IS_PORTABLE && rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type == 0x0102_1994)
}

/// A later mount hides an earlier one.
#[cfg(any(target_os = "linux", test))]
fn find_mount(dir: &Path, mounts: &str) -> Option<(PathBuf, String)> {
    let parse = |line: &str| {
        let mut columns = line.split(' ').skip(1);
        Some((PathBuf::from(columns.next()?.replace("\\040", " ")), columns.next()?.to_owned()))
    };
    let above = mounts.lines().filter_map(parse).filter(|(point, _)| dir.starts_with(point));
    above.max_by_key(|(point, _)| point.as_os_str().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_and_latest_mount_counts() {
        let mounts =
            "/dev/a / ext4 rw 0 0\nx /my\\040data autofs rw 0 0\nh:/ /my\\040data nfs4 rw 0 0\nt /my tmpfs rw 0 0";
        let kind = |dir: &str| find_mount(Path::new(dir), mounts).unwrap().1;
        assert_eq!([kind("/my data/node"), kind("/my/node"), kind("/mystery")], ["nfs4", "tmpfs", "ext4"]);
    }
}

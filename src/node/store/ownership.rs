//! Refuses paths that another user of the host controls.
//!
//! In a shared place such as `/tmp`, anybody can create our directory before we do, and fill it with links or with a
//! socket that poses as a node. So below a directory that others can write to, each part of a path must belong to us or
//! to root. The owners above that directory are trusted too, because an administrator has chosen them: `/srv/app` may
//! belong to the user who deploys the program.
//!
//! The Python package has the same rules in `ownership.py`.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::{DataDirError, durable};

/// The system refuses a path with more links.
const LINKS_MAX: usize = 40;
pub(super) const GROUP_WRITES: u32 = 0o020;
pub(super) const ALL_WRITE: u32 = 0o002;
/// In such a directory, only the owner of a file can replace it.
const STICKY: u32 = 0o1000;

/// Checks the parts of a path that exist, and the targets of its links.
pub fn check_path(path: &Path) -> Result<(), DataDirError> {
    let parts = |path: PathBuf| Vec::from_iter(path.iter().rev().map(PathBuf::from));
    let mut rest = parts(std::path::absolute(path).map_err(failed("find", path))?);
    let mut at = PathBuf::new();
    let mut trusted = vec![0, geteuid().as_raw()];
    let mut is_shared = false;
    let mut links = 0;
    while let Some(part) = rest.pop().filter(|_| links <= LINKS_MAX) {
        at.push(part);
        let Ok(file) = at.symlink_metadata() else { break };
        if is_shared && !trusted.contains(&file.uid()) {
            return Err(DataDirError::Foreign { path: at, owner: file.uid() });
        }
        trusted.push(file.uid());
        if file.is_symlink() {
            rest.extend(parts(at.read_link().map_err(failed("read", &at))?));
            at.pop();
            links += 1;
        } else if file.is_dir() {
            if file.mode() & (ALL_WRITE | STICKY) == ALL_WRITE && !is_volume(&at, &file) {
                return Err(DataDirError::Replaceable { path: at });
            }
            is_shared |= file.mode() & (GROUP_WRITES | ALL_WRITE) != 0;
        }
    }
    Ok(())
}

/// Fails if another user controls this data directory, or has put a file into it. The directory may be missing.
pub fn check_dir(dir: &Path) -> Result<(), DataDirError> {
    let check_owner = |path: PathBuf| match path.symlink_metadata().map(|file| file.uid()) {
        Ok(owner) if owner != 0 && owner != geteuid().as_raw() => Err(DataDirError::Foreign { path, owner }),
        _ => Ok(()),
    };
    check_path(dir)?;
    // A slash at the end would hide a link.
    check_owner(dir.components().collect())?;
    let Ok(real) = dir.canonicalize() else { return Ok(()) };
    check_owner(real)?;
    if dir.metadata().is_ok_and(|file| file.mode() & (ALL_WRITE | STICKY) == ALL_WRITE | STICKY) {
        return Err(DataDirError::Shared { path: dir.to_owned() });
    }
    let entries = fs::read_dir(dir).map_err(failed("read", dir))?;
    entries.flatten().try_for_each(|entry| check_owner(entry.path()))
}

/// Creates a data directory if it is missing, and makes sure that other users have no part in it.
pub fn create_secure_dir(dir: &Path) -> Result<(), DataDirError> {
    check_dir(dir)?;
    durable::create_dir(dir, 0o700).map_err(failed("create", dir))?;
    // Another user may have been faster.
    check_path(dir)?;
    let file = dir.metadata().map_err(failed("read", dir))?;
    // With the common umask 002, `mkdir` gives the group this right unasked.
    if file.uid() == geteuid().as_raw() && file.mode() & (GROUP_WRITES | ALL_WRITE) == GROUP_WRITES {
        let closed = Permissions::from_mode(file.mode() & !GROUP_WRITES);
        fs::set_permissions(dir, closed).map_err(failed("protect", dir))?;
    }
    check_dir(dir)
}

/// Kubernetes mounts an `emptyDir` with the mode 777, which the user of the container cannot change.
fn is_volume(dir: &Path, file: &Metadata) -> bool {
    file.uid() == 0 && dir.join("..").metadata().is_ok_and(|parent| parent.dev() != file.dev())
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |cause| DataDirError::Io { what, path: path.to_owned(), cause }
}

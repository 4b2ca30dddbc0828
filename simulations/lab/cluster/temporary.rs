//! A temporary directory that the next run removes if this process is killed.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tempfile::TempDir;

const PREFIX: &str = "folkmoot-";
/// A directory with this file belongs to a process that holds the lock of the directory, or that was killed.
const MARK: &str = "removed-after-the-run";

/// Dropping it removes the directory.
#[derive(Debug)]
pub struct Temporary {
    dir: TempDir,
    _lock: File,
}

impl Temporary {
    /// Only this user can open it, because the logs and reports of a run show its data.
    pub(crate) fn create_in(parent: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                // Another run may be removing it too.
                let _ = remove_if_abandoned(&entry.path());
            }
        }
        let dir =
            tempfile::Builder::new().prefix(PREFIX).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        File::create(dir.path().join(MARK))?;
        Ok(Self { dir, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Leaves the directory to the user.
    pub fn keep(self) -> PathBuf {
        let _ = fs::remove_file(self.path().join(MARK));
        self.dir.keep()
    }
}

fn remove_if_abandoned(dir: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(dir)?;
    if found.is_dir() && found.uid() == geteuid().as_raw() && dir.join(MARK).exists() {
        let lock = File::open(dir)?;
        lock.try_lock()?;
        // Its process may have kept it meanwhile.
        if dir.join(MARK).exists() {
            fs::remove_dir_all(dir)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directory_of_a_killed_run_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let create = || Temporary::create_in(parent.path()).unwrap();
        let running = create();
        let kept = create().keep();
        let killed = parent.path().join("folkmoot-killed");
        fs::create_dir(&killed).unwrap();
        File::create(killed.join(MARK)).unwrap();
        create();
        assert_eq!([running.path().exists(), kept.exists(), killed.exists()], [true, true, false]);
    }
}

//! Notices that the directory for checkpoints has lost its mount, so that backups do not go to this host's own disk.
//!
//! Only a change of the device counts as a mount. systemd's sandbox binds the directory onto itself if it exists when
//! the node starts, so the presence of such a mount says nothing about the share below it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use crate::store::durable;

/// Fails if `dir` was on a file system that is gone now. `file` remembers its mount point, with a slash at the end.
pub(super) fn check_mount(dir: &Path, file: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let mount = mount_point(&dir);
    let record = mount.join("");
    let record = record.as_os_str().as_bytes();
    let known = fs::read(file).unwrap_or_else(|_| b"/".to_vec());
    if known == record {
        return Ok(());
    }
    // A record without the slash is from version 0.5, and may name the sandbox's mount. The files then have to decide.
    let is_outdated = !known.ends_with(b"/") && fs::read_dir(&dir).is_ok_and(|mut files| files.next().is_some());
    let known = Path::new(OsStr::from_bytes(&known));
    if known != mount && known.starts_with(mount) && dir.starts_with(known) && !is_outdated {
        return Err(io::Error::other(format!(
            "{} is no longer mounted. Mount it again. If it is now meant to be a plain directory, delete {}",
            known.components().as_path().display(),
            file.display()
        )));
    }
    durable::write_file(file, record, 0o600)
}

/// The top of the file system that has `dir`, or that will have it once it is created.
fn mount_point(dir: &Path) -> &Path {
    let mut existing = dir.ancestors().filter_map(|path| Some((path, fs::metadata(path).ok()?.dev())));
    let Some((nearest, device)) = existing.next() else { return dir };
    existing.take_while(|(_, other)| *other == device).last().map_or(nearest, |(path, _)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_has_lost_its_mount_is_refused_until_the_operator_accepts_it() {
        let dir = tempfile::tempdir().unwrap();
        let mounted = dir.path().join("backup");
        let file = dir.path().join("mount");
        fs::create_dir_all(mounted.join("cluster/left-over")).unwrap();
        fs::write(&file, mounted.join("").as_os_str().as_bytes()).unwrap();
        assert!(check_mount(&mounted.join("cluster"), &file).unwrap_err().to_string().contains("no longer mounted"));
        check_mount(&dir.path().join("elsewhere"), &file).unwrap();
        check_mount(&mounted.join("cluster"), &file).unwrap();
        check_mount(Path::new("/dev/backup"), &file).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "/dev/");
    }

    #[test]
    fn a_mount_that_version_0_5_recorded_counts_as_lost_only_if_the_files_are_gone() {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");
        let file = dir.path().join("mount");
        fs::create_dir(&backup).unwrap();
        fs::write(&file, backup.as_os_str().as_bytes()).unwrap();
        check_mount(&backup, &file).unwrap_err();
        fs::write(backup.join("cp-1-a.checkpoint"), "").unwrap();
        check_mount(&backup, &file).unwrap();
    }
}
